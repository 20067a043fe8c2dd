//! Gives a service's console access to the scheduled messages of a destination.
//!
//! The positions of [`EmbeddedSchedule`] are one above those of the machine, so that 0 comes before
//! all of them.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Message;
use corriere_core::provider::{EmbeddedMessage, EmbeddedSchedule, ProviderError};

use super::browse::{PendingMessage, QueueCursor};
use super::queue_admin::QueueAdmin;
use super::queue_admin::QueueAdminInternals;
use crate::internal::QueueCursorInternals;
use crate::machine::{AdminAction, job};

/// The most ids that a scan looks up in the index. The index has no order, so all their messages
/// are in memory at once.
const MAX_LOOKUPS: usize = 32;

#[derive(Debug)]
pub(crate) struct EmbeddedScheduleAdmin(pub(crate) QueueAdmin);

impl EmbeddedScheduleAdmin {
    fn with_ids(&self, ids: &[String]) -> QueueAdmin {
        self.0.clone().with_ids(ids.iter().cloned())
    }

    /// Returns the messages that may have one of `ids`, in the order of their positions, and the
    /// number of messages that the store could not read.
    async fn look_up(&self, ids: &[String]) -> (Vec<EmbeddedMessage>, u64) {
        let mut cursor = self.with_ids(ids).candidates();
        let mut found = Vec::new();
        let mut unreadable = 0;
        while let Some(result) = cursor.next_with_state().await {
            match result {
                Ok(pending) => found.push(describe(pending)),
                Err(_) => unreadable += 1,
            }
        }
        found.sort_unstable_by_key(|message| message.position);
        (found, unreadable + cursor.unreachable())
    }

    async fn apply(
        &self,
        action: AdminAction,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError> {
        let jobs = self.with_ids(ids);
        let counts = jobs.apply_from(jobs.candidates(), action, filter).await?;
        Ok(counts.done)
    }
}

fn describe(pending: PendingMessage) -> EmbeddedMessage {
    EmbeddedMessage {
        position: pending.location.key().position + 1,
        id: job::id(&pending.message).unwrap_or_default(),
        failures: 0,
        has_failed: false,
        due_at: job::listed_time(&pending.message),
        message: pending.message,
    }
}

#[async_trait]
impl EmbeddedSchedule for EmbeddedScheduleAdmin {
    fn count(&self) -> u64 {
        self.0.counts().pending
    }

    async fn scan(
        &self,
        ids: Option<&[String]>,
        after: u64,
        visit: &mut (dyn FnMut(EmbeddedMessage) -> bool + Send),
    ) -> u64 {
        if let Some(ids) = ids
            && ids.len() <= MAX_LOOKUPS
        {
            let (found, unreadable) = self.look_up(ids).await;
            for message in found {
                if message.position > after && !visit(message) {
                    break;
                }
            }
            return unreadable;
        }

        let QueueAdmin {
            runtime, source, ..
        } = &self.0;
        let start = runtime.query(|machine| machine.browse_cursor(source));
        let start = start.and_then(|cursor| cursor.starting_at(after));
        let mut cursor = QueueCursor::at(Arc::clone(runtime), source.clone(), start);
        let mut unreadable = 0;
        while let Some(result) = cursor.next_with_state().await {
            match result.map(|pending| visit(describe(pending))) {
                Ok(true) => {}
                Ok(false) => return unreadable,
                Err(_) => unreadable += 1,
            }
        }
        unreadable + cursor.unreachable()
    }

    async fn run_now(
        &self,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError> {
        self.apply(AdminAction::EndDelay, ids, filter).await
    }

    async fn cancel(
        &self,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError> {
        self.apply(AdminAction::Purge, ids, filter).await
    }
}
