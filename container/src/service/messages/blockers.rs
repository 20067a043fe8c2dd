//! Detects that an operator has deleted the retry for which a listener's only worker is waiting.
//!
//! The worker itself notices the deletion only when its next message arrives. On a quiet queue, it
//! would keep reporting that it is held up.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use corriere_core::provider::Capability;
use tokio::time::Instant;

use super::queues::QueueFinder;
use crate::internal::ListenerContainerInternals;
use crate::service::model::{Operation, State};
use crate::service::source::Query;

const INTERVAL: Duration = Duration::from_secs(5);
/// The maximum age of the cached message counts. The check reads the queue summaries only to find
/// where the messages are stored, so stale counts do no harm.
const MAX_COUNT_AGE: Duration = Duration::from_hours(24);

pub(in crate::service) async fn forget_deleted(queues: Arc<QueueFinder>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut blocked = Vec::new();
        for container in queues.member.listeners.all() {
            // On other brokers the retry waits in this process, where no tool can delete it.
            if container.has_awaited_retry()
                && (queues.add_catalog(&container.settings().factory).is_some()
                    || !container.broker_lacks(Capability::BrokerRedelivery))
            {
                blocked.push(container.listener().id);
            }
        }

        for listener in blocked {
            let checked_at = Instant::now();
            if has_empty_queue(&queues, listener).await.unwrap_or(false)
                && let Ok(container) = queues.member.listeners.get(listener)
            {
                container.forget_awaited_retries(checked_at);
            }
        }
    }
}

/// Returns whether the listener's queue has no waiting, retrying or running message. This function
/// lists the messages, because the cached counts may date from before the retry.
async fn has_empty_queue(queues: &Arc<QueueFinder>, listener: &'static str) -> Result<bool> {
    let all = queues.all(MAX_COUNT_AGE).await?;
    let Some(queue) = all.iter().find(|queue| queue.listeners.contains(&listener)) else {
        return Ok(false);
    };

    // A broker that cannot list the queue says nothing about the retry.
    if queue.sources(State::Waiting, Operation::List).is_empty() {
        return Ok(false);
    }

    // This is no count, because a count of a browsed queue leaves out the retries.
    let first = Query {
        limit: 1,
        ..Query::default()
    };
    // The states are checked in the order in which a retry passes through them, so that a message
    // that gets another attempt meanwhile is still found.
    for state in [
        State::Retrying,
        State::Waiting,
        State::Running,
        State::Retrying,
    ] {
        for source in queue.sources(state, Operation::List).values() {
            if queues.locks.list(source, first.clone()).await?.examined > 0 {
                return Ok(false);
            }
        }
    }

    Ok(true)
}
