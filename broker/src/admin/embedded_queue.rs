//! Gives a service's console access to the waiting and the retrying messages of a queue.
//!
//! The positions of [`EmbeddedQueue`] are one above those of the machine, so that 0 comes before
//! all of them.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{
    EmbeddedCounts, EmbeddedMessage, EmbeddedQueue, ProviderError, QueueChange, QueuePart,
};
use corriere_core::{Destination, Message};

use super::browse::{PAGE_SIZE, PendingMessage, QueueCursor};
use super::queue_admin::QueueAdmin;
use crate::internal::QueueCursorInternals;
use crate::machine::{AdminAction, MessageKey};

#[derive(Debug)]
pub(crate) struct EmbeddedQueueAdmin(pub(crate) QueueAdmin);

impl EmbeddedQueueAdmin {
    /// Returns the keys for the valid `ids` after the position `after`, in delivery order.
    fn keys_of(&self, ids: &[String], after: u64) -> Vec<MessageKey> {
        let mut keys = self.0.parse_entries(ids);
        keys.retain(|key| key.position >= after);
        keys
    }

    fn retry_keys(&self, after: u64, limit: usize) -> Vec<MessageKey> {
        let QueueAdmin {
            runtime, source, ..
        } = &self.0;
        runtime.query(|machine| machine.retry_keys(source, after, limit))
    }

    fn cursor_over(&self, keys: Vec<MessageKey>) -> QueueCursor {
        QueueCursor::over_keys(Arc::clone(&self.0.runtime), self.0.source.clone(), keys)
    }

    fn describe(&self, pending: PendingMessage) -> EmbeddedMessage {
        let key = pending.location.key();
        EmbeddedMessage {
            position: key.position + 1,
            id: self.0.format_entry(key),
            failures: pending.failed_deliveries,
            has_failed: pending.retry.has_failed,
            due_at: pending
                .retry
                .due_at
                .map(|time| self.0.runtime.now().to_wall(time)),
            message: pending.message,
        }
    }
}

#[async_trait]
impl EmbeddedQueue for EmbeddedQueueAdmin {
    fn counts(&self) -> EmbeddedCounts {
        let QueueAdmin {
            runtime, source, ..
        } = &self.0;
        runtime.probe_ages(runtime.query(|machine| machine.age_probes_of(source)));
        let now = runtime.now().steady;
        runtime.query(|machine| machine.counts_by_part(source, now))
    }

    fn topics(&self) -> Vec<Destination> {
        let QueueAdmin {
            runtime, source, ..
        } = &self.0;
        runtime.query(|machine| machine.topics_of(source))
    }

    fn retry_ids(&self, after: u64, limit: usize) -> Vec<(u64, String)> {
        let keys = self.retry_keys(after, limit).into_iter();
        keys.map(|key| (key.position + 1, self.0.format_entry(key)))
            .collect()
    }

    async fn scan(
        &self,
        part: QueuePart,
        ids: Option<&[String]>,
        after: u64,
        visit: &mut (dyn FnMut(EmbeddedMessage) -> bool + Send),
    ) -> u64 {
        let QueueAdmin {
            runtime, source, ..
        } = &self.0;
        let mut unreadable = 0;
        // The index of retries is read in pages, each with its own cursor.
        let mut next_page = Some(after);
        while let Some(after) = next_page.take() {
            let cursor = match (ids, part) {
                (Some(ids), _) => self.cursor_over(self.keys_of(ids, after)),
                (None, QueuePart::Retries) => {
                    let keys = self.retry_keys(after, PAGE_SIZE);
                    next_page = keys.last().map(|key| key.position + 1);
                    self.cursor_over(keys)
                }
                (None, QueuePart::Waiting) => {
                    let start = runtime.query(|machine| machine.browse_cursor(source));
                    let start = start.and_then(|cursor| cursor.starting_at(after));
                    QueueCursor::at(Arc::clone(runtime), source.clone(), start)
                }
            };

            let mut cursor = cursor.only(part);
            while let Some(result) = cursor.next_with_state().await {
                match result.map(|pending| visit(self.describe(pending))) {
                    Ok(true) => {}
                    Ok(false) => return unreadable,
                    Err(_) => unreadable += 1,
                }
            }
            if part == QueuePart::Waiting {
                unreadable += cursor.unreachable();
            }
        }
        unreadable
    }

    async fn apply(
        &self,
        change: QueueChange,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError> {
        let (part, action) = match change {
            QueueChange::Delete(part) => (part, AdminAction::PurgePart(part)),
            QueueChange::EndDelay => (QueuePart::Retries, AdminAction::EndDelay),
        };
        let cursor = self.cursor_over(self.keys_of(ids, 0)).only(part);
        Ok(self.0.apply_from(cursor, action, filter).await?.done)
    }
}
