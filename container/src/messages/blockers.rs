//! Notices that the retry for which a single worker waits is gone, because an operator has deleted it.
//!
//! The worker learns of that only from its next message, so on a quiet queue it would go on reporting that it is held up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::model::{Operation, State};
use super::service::Service;
use super::source::Query;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn forget_deleted(service: Arc<Service>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut blocked = Vec::new();
        for container in service.listeners.all() {
            if container.has_blocking_retry() && service.add_catalog(&container.settings().factory).is_some()
            {
                blocked.push(container.listener().id);
            }
        }
        for listener in blocked {
            let checked_at = Instant::now();
            if has_empty_queue(&service, listener).await.unwrap_or(false)
                && let Ok(container) = service.listeners.get(listener)
            {
                container.forget_blocking_retries(checked_at);
            }
        }
    }
}

/// Looks at the messages themselves, because the counts can be older than the retry.
async fn has_empty_queue(service: &Service, listener: &'static str) -> Result<bool> {
    let queues = service.queues(false).await?;
    let Some(queue) = queues.iter().find(|queue| queue.listeners.contains(&listener)) else {
        return Ok(false);
    };
    // This order follows a message that gets another attempt meanwhile.
    for state in [State::Retrying, State::Waiting, State::Running, State::Retrying] {
        let Some(source) = queue.source(state, Operation::List) else { return Ok(false) };
        if source.list(Query { search: None, after: 0, limit: 1 }).await?.examined > 0 {
            return Ok(false);
        }
    }
    Ok(true)
}
