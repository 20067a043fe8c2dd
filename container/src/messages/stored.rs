//! The retries that wait in a data source, because their broker cannot keep them.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{DiscardReason, Timestamp};

use super::model::{Count, MessagePage, Operation, QueuedMessage};
use super::source::{Query, Source};
use crate::retry_table::{RetryTable, StoredRetry};

const BATCH_MESSAGES: usize = 500;

#[derive(Debug)]
pub(super) struct StoredRetries {
    pub(super) table: Arc<dyn RetryTable>,
    pub(super) owner: String,
}

impl StoredRetries {
    pub(super) async fn count(&self, now: Timestamp) -> Result<Count> {
        let messages = self.table.recent_count(&self.owner).await?;
        let first = if messages > 0 { self.table.list(&self.owner, 0, 1).await?.pop() } else { None };
        let sent_at = first.and_then(|retry| describe(retry).enqueued_at);
        // Short and grouped retries wait in the processes.
        Ok(Count { messages, is_complete: false, oldest: sent_at.map(|time| now.since(time)) })
    }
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
