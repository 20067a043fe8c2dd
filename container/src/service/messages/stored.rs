//! The retries that wait in a data source, because their broker cannot keep them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{DiscardReason, Timestamp};

use super::summary::QueueSummary;
use crate::internal::{ListenerContainerInternals, QueueSummaryInternals, QueuedMessageInternals};
use crate::listener_container::ListenerContainer;
use crate::service::model::{Count, Operation, QueuedMessage, State};
use crate::service::source::{
    Backend, Listing, ListingBuilder, MAX_PAGE_BYTES, Query, Source, row_ids,
};
use crate::stored_retries::{RetryState, RetryStore, StoredRetry};

const BATCH_MESSAGES: usize = 500;
/// If a stored retry is overdue by this long, it is assumed that no application is running it.
const UNCONSUMED_AFTER: Duration = Duration::from_secs(300);
const NO_LISTENER: &str = "no listener of this application runs these retries; if its destination, subscription, group or \
    selector has changed, update their `source` in `corriere_retries`";

#[derive(Debug)]
pub(super) struct StoredRetries {
    pub(super) table: Arc<dyn RetryStore>,
    pub(super) owner: String,
}

impl StoredRetries {
    /// Adds the stored retries to `queue` as its retrying messages. The caller has already set the
    /// queue's listeners.
    pub(super) async fn add_to(self, queue: &mut QueueSummary, now: Timestamp) -> Result<()> {
        let messages = self.table.recent_count(&self.owner).await?;
        let first = if messages > 0 {
            self.table.list(&self.owner, 0, None, 1).await?.pop()
        } else {
            None
        };
        queue.is_unconsumed = queue.listeners.is_empty()
            && first
                .as_ref()
                .is_some_and(|retry| now.since(retry.due_at) > UNCONSUMED_AFTER);
        let sent_at = first.and_then(|retry| describe(retry).enqueued_at);
        // Further retries can wait at the broker, where they cannot be counted.
        let count = Count {
            messages,
            oldest: sent_at.map(|time| now.since(time)),
            ..Count::default()
        };
        queue.set(State::Retrying, Some(count), Some(Arc::new(self)));
        Ok(())
    }
}

/// Describes the stored retries that are in the tables of `containers`, but belong to none of these
/// listeners.
pub(super) async fn without_listener(
    containers: &[ListenerContainer],
) -> Result<Vec<QueueSummary>> {
    let mut tables = BTreeMap::new();
    for container in containers {
        let Some((table, owner)) = container.stored_retries() else {
            continue;
        };
        let name = container.settings().retry_data_source.clone();
        let now = container.settings().clock.now();
        let (.., known) = tables
            .entry(name)
            .or_insert((table, now, Vec::<String>::new()));
        known.push(owner);
    }

    let mut queues = Vec::new();
    for (table, now, known) in tables.into_values() {
        for owner in table.other_owners(&known).await? {
            let mut queue = QueueSummary::new(format!("{owner} (stored retries)"), None);
            queue.advice = Some(NO_LISTENER.to_owned());
            StoredRetries {
                table: Arc::clone(&table),
                owner,
            }
            .add_to(&mut queue, now)
            .await?;
            queues.push(queue);
        }
    }

    Ok(queues)
}

#[async_trait]
impl Source for StoredRetries {
    fn backend(&self) -> Backend {
        Backend::Database
    }

    fn operations(&self) -> &'static [Operation] {
        &[Operation::List, Operation::RunNow, Operation::Delete]
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
        let wanted = query.row_ids();
        let mut after = query.after;

        loop {
            // Each statement asks for the next batch of the ids that the query selects.
            let ids = wanted
                .as_deref()
                .map(|ids| &ids[ids.partition_point(|id| *id <= after)..]);
            let ids = ids.map(|ids| &ids[..ids.len().min(BATCH_MESSAGES)]);
            if ids.is_some_and(<[u64]>::is_empty) {
                return Ok(builder.finish());
            }

            let batch = self
                .table
                .list(&self.owner, after, ids, BATCH_MESSAGES)
                .await?;
            let last_wanted = ids.and_then(<[u64]>::last).copied();
            let Some(last) = batch.last().map(|retry| retry.id).or(last_wanted) else {
                return Ok(builder.finish());
            };
            after = last;

            for retry in batch {
                if !builder.examine(retry.id, describe(retry)) {
                    return Ok(builder.finish());
                }
            }
        }
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let ids = row_ids(ids);
        if ids.is_empty() {
            return Ok(0);
        }
        if operation == Operation::RunNow {
            return self.table.run_now(&self.owner, &ids).await;
        }

        let count = self.table.delete(&self.owner, &ids).await?;
        if count > 0 {
            DiscardReason::Purged.record(&self.owner, count);
        }
        Ok(count)
    }
}

fn describe(retry: StoredRetry) -> QueuedMessage {
    let error = match retry.state {
        RetryState::Retrying => retry.error,
        RetryState::DeadLettering => format!("waits for its dead-letter queue: {}", retry.error),
    };
    QueuedMessage {
        attempts: Some(retry.failures),
        last_error: Some(error),
        due_at: Some(retry.due_at),
        ..QueuedMessage::new(retry.id.to_string(), retry.message)
    }
}
