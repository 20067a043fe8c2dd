//! The retries that wait in a data source, because their broker cannot keep them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{DiscardReason, Timestamp};

use super::model::{Count, MessagePage, Operation, QueuedMessage, State};
use super::source::{Query, QueueSummary, Source};
use crate::listener_container::ListenerContainer;
use crate::retry_table::{RetryTable, StoredRetry};

const BATCH_MESSAGES: usize = 500;
/// How long a retry must be overdue to show that no other application runs it either.
const UNCONSUMED_AFTER: Duration = Duration::from_secs(300);
const NO_LISTENER: &str = "no listener of this application runs these retries; if its destination, subscription, group or \
    selector has changed, update their `source` in `corriere_retries`";

#[derive(Debug)]
pub(super) struct StoredRetries {
    pub(super) table: Arc<dyn RetryTable>,
    pub(super) owner: String,
}

impl StoredRetries {
    /// Makes these the retrying messages of `queue`, which has its listeners.
    pub(super) async fn add_to(self, queue: &mut QueueSummary, now: Timestamp) -> Result<()> {
        let messages = self.table.recent_count(&self.owner).await?;
        let first = if messages > 0 { self.table.list(&self.owner, 0, 1).await?.pop() } else { None };
        queue.is_unconsumed = queue.listeners.is_empty()
            && first.as_ref().is_some_and(|retry| now.since(retry.due_at) > UNCONSUMED_AFTER);
        let sent_at = first.and_then(|retry| describe(retry).enqueued_at);
        // Short and grouped retries wait in the processes.
        let count = Count { messages, is_complete: false, oldest: sent_at.map(|time| now.since(time)) };
        queue.set(State::Retrying, Some(count), Some(Arc::new(self)));
        Ok(())
    }
}

/// Describes the retries in the tables of `containers` that belong to none of them.
pub(super) async fn without_listener(containers: &[ListenerContainer]) -> Result<Vec<QueueSummary>> {
    let mut tables = BTreeMap::new();
    for container in containers {
        let Some((table, owner)) = container.stored_retries() else { continue };
        let (name, now) = (container.settings().retry_data_source.clone(), container.settings().clock.now());
        let (.., known) = tables.entry(name).or_insert((table, now, Vec::<String>::new()));
        known.push(owner);
    }
    let mut queues = Vec::new();
    for (table, now, known) in tables.into_values() {
        for owner in table.other_owners(&known).await? {
            let mut queue = QueueSummary::new(format!("{owner} (stored retries)"), None);
            queue.advice = Some(NO_LISTENER.to_owned());
            StoredRetries { table: Arc::clone(&table), owner }.add_to(&mut queue, now).await?;
            queues.push(queue);
        }
    }
    Ok(queues)
}

#[async_trait]
impl Source for StoredRetries {
    fn operations(&self) -> &'static [Operation] {
        &[Operation::List, Operation::RunNow, Operation::Delete, Operation::Purge]
    }

    async fn list(&self, query: Query<'_>) -> Result<MessagePage> {
        let (mut page, mut after) = (MessagePage::default(), query.after);
        loop {
            let batch = self.table.list(&self.owner, after, BATCH_MESSAGES).await?;
            let Some(last) = batch.last() else { return Ok(page) };
            after = last.id;
            for retry in batch {
                if !query.examine(&mut page, retry.id, describe(retry)) {
                    return Ok(page);
                }
            }
        }
    }

    async fn get(&self, id: &str) -> Result<Option<QueuedMessage>> {
        let Ok(id @ 1..) = id.parse::<u64>() else { return Ok(None) };
        Ok(self.table.list(&self.owner, id - 1, 1).await?.into_iter().find(|it| it.id == id).map(describe))
    }

    async fn delete(&self, id: &str) -> Result<bool> {
        let Ok(id) = id.parse() else { return Ok(false) };
        let is_deleted = self.table.delete(&self.owner, id).await?;
        if is_deleted {
            DiscardReason::Purged.record(&self.owner, 1);
        }
        Ok(is_deleted)
    }

    async fn purge(&self) -> Result<u64> {
        let count = self.table.purge(&self.owner).await?;
        if count > 0 {
            DiscardReason::Purged.record(&self.owner, count);
        }
        Ok(count)
    }

    async fn run_now(&self, id: &str) -> Result<bool> {
        let Ok(id) = id.parse() else { return Ok(false) };
        self.table.run_now(&self.owner, id).await
    }
}

fn describe(retry: StoredRetry) -> QueuedMessage {
    QueuedMessage {
        attempts: retry.failures,
        last_error: Some(retry.error),
        due_at: Some(retry.due_at),
        ..QueuedMessage::new(retry.id.to_string(), retry.message)
    }
}
