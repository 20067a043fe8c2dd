//! Admin operations on a queue of the embedded broker.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{LifetimeStats, Recipient, StoredId};
use corriere_core::collections::LookupSet;
use corriere_core::error::QueueError;
use corriere_core::provider::ProviderError;
use corriere_core::quota::Account;
use corriere_core::{Destination, Message};
use easy_ext::ext;

use super::browse::{PendingMessage, QueueCursor};
use crate::internal::QueueCursorInternals;
use crate::machine::{AdminAction, AdminRequest, BrowseCursor, MessageKey, MessageOperation, job};
use crate::reserved_names;
use crate::runtime::BrokerRuntime;
use crate::status::operation_counts::OperationCounts;
use crate::status::stats::DestinationStats;

/// Maximum number of messages in one batch of an admin operation. A batch also has a size limit in
/// bytes, but always contains at least one message.
const MAX_BATCH_MESSAGES: usize = 128;
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// The maximum number of consecutive retries when an import finds the broker's memory or store
/// full. Retrying gives the broker time to free memory by writing messages to disk.
const MAX_IMPORT_RETRIES: u32 = 250;
const IMPORT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// An admin handle to a queue or durable subscription of an in-process broker.
///
/// Use the handle to browse, purge, retry, move or copy messages. The handle keeps the broker
/// alive.
///
/// # Which messages an operation covers
///
/// Each operation covers only the messages that were in the queue when the operation started.
/// [`QueueAdmin::retry`] therefore terminates even if the retried messages are dead-lettered again.
/// Messages that are in flight (dispatched to a consumer) or in an open transaction are reported as
/// skipped. Message bodies that the broker has paged out of memory are loaded in small batches.
///
/// The `filter` argument of an operation is called for each message in delivery order, including
/// messages that are awaiting redelivery. No lock is held during the call. Use [`all`] to match
/// every message.
///
/// # Durability and cancellation
///
/// Each message is purged or moved atomically, even across a crash. A completed purge has the same
/// durability guarantee as an acknowledgement. The other operations have the same guarantee as a
/// send.
///
/// Dropping an operation's future cancels the remaining work, but the current batch of up to 128
/// messages may still be applied.
#[derive(Clone, Debug)]
pub struct QueueAdmin {
    pub(super) runtime: Arc<BrokerRuntime>,
    pub(super) source: Recipient,
    destination: Destination,
    limit: u64,
    ids: Option<HashSet<String>>,
    entries: Option<Vec<MessageKey>>,
    payer: Option<Account>,
}

/// A filter that matches every message: `queue.purge(all)`.
#[must_use]
pub fn all(_: &Message) -> bool {
    true
}

impl QueueAdmin {
    pub(crate) fn new(
        runtime: Arc<BrokerRuntime>,
        source: Recipient,
        destination: Destination,
    ) -> Self {
        Self {
            runtime,
            source,
            destination,
            limit: u64::MAX,
            ids: None,
            entries: None,
            payer: None,
        }
    }

    pub(crate) fn scheduled(
        runtime: Arc<BrokerRuntime>,
        target: Destination,
    ) -> Result<Self, ProviderError> {
        Ok(Self::new(
            runtime,
            reserved_names::job_queue(&target)?.into(),
            target,
        ))
    }

    /// Returns a handle whose operations stop after `limit` messages have matched the filter.
    #[must_use]
    pub fn with_limit(self, limit: u64) -> Self {
        Self { limit, ..self }
    }

    /// Returns a handle whose operations apply only to the messages with one of these ids.
    ///
    /// The broker finds [scheduled](crate::Broker::scheduled) messages through an index of their
    /// ids. Other queues have no such index, so an operation reads all their messages in order. Use
    /// [`QueueAdmin::with_limit`] to stop the operation as soon as it has found the last match.
    #[must_use]
    pub fn with_ids(self, ids: impl IntoIterator<Item = String>) -> Self {
        Self {
            ids: Some(ids.into_iter().collect()),
            ..self
        }
    }

    /// Returns the `Destination` that identifies this queue, or the topic of a durable
    /// subscription.
    #[must_use]
    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Returns the queue's statistics since broker startup.
    #[must_use]
    pub fn counts(&self) -> DestinationStats {
        self.runtime
            .query(|machine| machine.queue_stats(&self.source))
            .0
    }

    /// Returns the queue's lifetime statistics, which cover all persistent messages since the store
    /// was created.
    #[must_use]
    pub fn totals(&self) -> LifetimeStats {
        self.runtime
            .query(|machine| machine.queue_stats(&self.source))
            .1
    }

    /// Returns a cursor that reads the pending messages without consuming them.
    #[must_use]
    pub fn browse(&self) -> QueueCursor {
        QueueCursor::new(Arc::clone(&self.runtime), self.source.clone())
    }

    /// Appends `messages` to the queue in order, keeping their ids, timestamps and properties.
    ///
    /// Use this method to restore a backup. An import bypasses duplicate detection, subscription
    /// selectors and any destination limit that would block a normal send.
    ///
    /// Returns the number of imported messages. The import stops early if the store or memory stays
    /// full for five seconds.
    ///
    /// # Errors
    /// Fails without importing anything if a message has no id. Also fails for the same reasons as
    /// [`QueueAdmin::purge`].
    pub async fn import(&self, messages: Vec<Message>) -> Result<usize, QueueError> {
        self.import_with_ids(
            messages
                .into_iter()
                .map(|message| (message, None))
                .collect(),
        )
        .await
    }

    /// Removes the messages that match `filter`.
    ///
    /// # Errors
    /// Returns [`QueueError::Broker`] if the broker or its store stops. The operation may have been
    /// partly applied.
    pub async fn purge(
        &self,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, QueueError> {
        self.apply(AdminAction::Purge, filter).await
    }

    /// Moves the dead letters that match `filter` back to their original destination.
    ///
    /// Each message is added to the end of its destination. Its delivery count is reset, and its
    /// dead-letter properties and original expiration are removed.
    ///
    /// If the original destination is a topic, the message goes only to the durable subscription in
    /// which it failed. If there is no such subscription, the message stays in this queue.
    ///
    /// A message with no original destination stays in this queue and is reported in the result. If
    /// such a message was parked (withheld from consumers), it becomes deliverable again.
    ///
    /// # Errors
    /// See [`QueueAdmin::purge`].
    pub async fn retry(
        &self,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, QueueError> {
        self.apply(AdminAction::Retry, filter).await
    }

    /// Moves the messages that match `filter` to another queue or topic. A target queue is created
    /// if it does not exist.
    ///
    /// Each message is enqueued at the tail. Only its destination header changes.
    ///
    /// # Errors
    /// See [`QueueAdmin::purge`].
    pub async fn move_to(
        &self,
        destination: &Destination,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, QueueError> {
        self.apply(AdminAction::Move(destination.clone()), filter)
            .await
    }

    /// Copies the messages that match `filter` to another queue or topic.
    ///
    /// This method works like [`QueueAdmin::move_to`], but leaves the original messages in place.
    /// It also copies messages that are in flight to a consumer. The copies are subject to the
    /// broker's memory limit, as ordinary sends are.
    ///
    /// # Errors
    /// See [`QueueAdmin::purge`].
    pub async fn copy_to(
        &self,
        destination: &Destination,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, QueueError> {
        self.apply(AdminAction::Copy(destination.clone()), filter)
            .await
    }

    /// Stops dispatching the queue's messages until [`QueueAdmin::resume`] is called.
    ///
    /// The queue stays paused even if the broker restarts. Consumers stay open and keep the
    /// messages that they have prefetched. Sends, browsing, expiry and the other operations of this
    /// handle continue to work. Pausing a paused queue does nothing.
    ///
    /// # Errors
    /// Fails if this handle refers to a temporary queue, a subscription or scheduled messages. Also
    /// fails if the queue was deleted, the store is full or the broker stops.
    pub async fn pause(&self) -> Result<(), QueueError> {
        self.set_paused(true).await
    }

    /// Ends a [pause](QueueAdmin::pause). Does nothing if the queue is not paused.
    ///
    /// # Errors
    /// See [`QueueAdmin::pause`]. A full store does not cause an error.
    pub async fn resume(&self) -> Result<(), QueueError> {
        self.set_paused(false).await
    }

    async fn set_paused(&self, is_paused: bool) -> Result<(), QueueError> {
        let queue = match &self.source {
            Recipient::Queue(queue) => queue,
            Recipient::Subscription(_) => &self.destination,
        };
        self.runtime
            .run_admin_request(AdminRequest::SetPaused(queue.clone(), is_paused))
            .await?;
        Ok(())
    }

    /// Sets the default prefetch for the queue's current and future consumers. A prefetch set on a
    /// consumer or its connection factory takes precedence.
    ///
    /// A value of 0 is treated as 1. If the value is lowered, consumers keep the messages that they
    /// have already prefetched. The setting is not persisted, and it does not apply to durable
    /// subscriptions.
    pub fn set_prefetch(&self, prefetch: u32) {
        self.runtime
            .set_prefetch(self.destination.clone(), prefetch);
    }

    async fn apply(
        &self,
        action: AdminAction,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, QueueError> {
        Ok(self.apply_from(self.candidates(), action, filter).await?)
    }

    pub(super) fn format_entry(&self, key: MessageKey) -> String {
        format!(
            "{:x}-{:x}-{:x}",
            self.runtime.run_id, key.position, key.stored.0
        )
    }

    /// Returns the keys of those `entries` that come from this run of the broker, in delivery
    /// order.
    pub(super) fn parse_entries(&self, entries: &[String]) -> Vec<MessageKey> {
        let parse = |entry: &String| {
            let mut numbers = entry.split('-').map(|it| u64::from_str_radix(it, 16).ok());
            let key = MessageKey {
                position: numbers.nth(1)??,
                stored: StoredId(numbers.next()??),
            };
            (self.format_entry(key) == *entry).then_some(key)
        };
        let mut keys = Vec::from_iter(entries.iter().filter_map(parse));
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    fn has_selected_id(&self, message: &Message) -> bool {
        self.ids
            .as_ref()
            .is_none_or(|ids| job::id(message).is_some_and(|id| ids.contains(&id)))
    }

    pub(super) async fn apply_from(
        &self,
        mut cursor: QueueCursor,
        action: AdminAction,
        filter: impl Fn(&Message) -> bool,
    ) -> Result<OperationCounts, ProviderError> {
        let mut outcome = OperationCounts::default();
        let mut exhausted = self.limit == 0;

        while !exhausted {
            let (mut messages, mut bytes) = (Vec::new(), 0);
            while !exhausted && messages.len() < MAX_BATCH_MESSAGES && bytes < MAX_BATCH_BYTES {
                match cursor.next_with_state().await {
                    Some(Ok(PendingMessage {
                        location, message, ..
                    })) => {
                        if self.has_selected_id(&message) && filter(&message) {
                            bytes += message.size();
                            messages.push((location, message));
                            exhausted = outcome.matched + messages.len() as u64 == self.limit;
                        }
                    }
                    Some(Err(_)) => outcome.unreadable += 1,
                    None => exhausted = true,
                }
            }

            if let (AdminAction::Retry, Some(payer)) = (&action, &self.payer) {
                let mut origins: LookupSet<_> = messages
                    .iter()
                    .filter_map(|(_, it)| it.original_destination())
                    .collect();
                origins.retain(|origin| !reserved_names::is_internal(origin));
                for origin in origins {
                    self.runtime
                        .run_admin_request(AdminRequest::CreateCharged(origin, payer.clone()))
                        .await?;
                }
            }

            if !messages.is_empty() {
                let operation = MessageOperation {
                    source: self.source.clone(),
                    action: action.clone(),
                    messages,
                };
                outcome.add(
                    &self
                        .runtime
                        .run_admin_request(AdminRequest::Apply(operation))
                        .await?,
                );
            }
        }

        outcome.unreadable += cursor.unreachable();
        Ok(outcome)
    }
}

/// The methods of [`QueueAdmin`] that only Corriere's own crates call.
#[ext(QueueAdminInternals)]
pub impl QueueAdmin {
    /// Returns the name of a browsed message's *entry*, which no other message of this queue has.
    /// The name is valid until the message leaves the queue or the broker restarts.
    fn entry_of(&self, pending: &PendingMessage) -> String {
        self.format_entry(pending.location.key())
    }

    /// Returns a handle whose operations apply only to these [entries](Self::entry_of). An invalid
    /// name selects nothing.
    fn with_entries(self, entries: &[String]) -> Self {
        Self {
            entries: Some(self.parse_entries(entries)),
            ..self
        }
    }

    /// Returns a cursor that includes all messages to which an operation can apply.
    fn candidates(&self) -> QueueCursor {
        let (runtime, source) = (Arc::clone(&self.runtime), self.source.clone());
        if let Some(keys) = &self.entries {
            return QueueCursor::over_keys(runtime, source, keys.clone());
        }
        match (&self.ids, &self.source) {
            (Some(ids), Recipient::Queue(queue)) if reserved_names::is_job_queue(queue) => {
                QueueCursor::over_jobs(runtime, source, ids)
            }
            _ => self.browse(),
        }
    }

    /// Returns a handle that charges `payer` for the destinations that [`QueueAdmin::retry`]
    /// creates.
    fn with_payer(self, payer: Option<Account>) -> Self {
        Self { payer, ..self }
    }

    /// Returns a cursor that resumes browsing at the position encoded in `token`. Returns `None` if
    /// `token` was not produced by
    /// [`token_after`](crate::internal::QueueCursorInternals::token_after).
    fn browse_from(&self, token: &str) -> Option<QueueCursor> {
        let cursor = BrowseCursor::from_token(token)?;
        Some(QueueCursor::at(
            Arc::clone(&self.runtime),
            self.source.clone(),
            Some(cursor),
        ))
    }

    /// Like [`QueueAdmin::import`], but skips a message if its duplicate id has been imported into
    /// this queue before. A skipped message counts as imported.
    async fn import_with_ids(
        &self,
        messages: Vec<(Message, Option<Arc<str>>)>,
    ) -> Result<usize, QueueError> {
        let mut prepared = Vec::with_capacity(messages.len());
        for (mut message, duplicate_id) in messages {
            if message.headers().message_id.is_none() {
                return Err(QueueError::NoMessageId);
            }
            // The messages of a wildcard subscription keep the topic to which they were published.
            if !message
                .headers()
                .destination
                .as_ref()
                .is_some_and(|it| self.destination.includes(it))
            {
                message.headers_mut().destination = Some(self.destination.clone());
            }
            message.headers_mut().delivery_count = 0;
            prepared.push((Arc::new(message), duplicate_id));
        }

        let mut imported = 0;
        let mut retries = 0;
        let mut progress = 0;
        while imported < prepared.len() && retries < MAX_IMPORT_RETRIES {
            let (first, first_id) = &prepared[imported];
            // A non-persistent message would overtake the persistent messages of its batch.
            let mode = first.headers().delivery_mode;
            let has_ids = first_id.is_some();
            let batch: Vec<_> = prepared[imported..]
                .iter()
                .take_while(|(message, id)| {
                    message.headers().delivery_mode == mode && id.is_some() == has_ids
                })
                .take(MAX_BATCH_MESSAGES)
                .cloned()
                .collect();
            let count = batch.len();
            let request = AdminRequest::Import(self.source.clone(), batch);
            let done = self.runtime.run_admin_request(request).await?.done as usize;
            if imported + done > progress {
                (progress, retries) = (imported + done, 0);
            } else {
                retries += 1;
                tokio::time::sleep(IMPORT_RETRY_DELAY).await;
            }
            // A duplicate is done even if the store rejects an earlier message, so such a batch is
            // repeated whole.
            if done == count || !has_ids {
                imported += done;
            }
        }
        Ok(imported)
    }

    /// Like [`QueueAdmin::retry`] for one browsed message, which is replaced by `edited` in the
    /// same atomic step. `edited` must keep the headers and the dead-letter properties of the
    /// original.
    ///
    /// # Errors
    /// Fails if the properties of `edited` are too large. See also [`QueueAdmin::purge`].
    async fn retry_edited(
        &self,
        pending: PendingMessage,
        edited: Message,
    ) -> Result<OperationCounts, QueueError> {
        let request = AdminRequest::RetryEdited {
            source: self.source.clone(),
            location: pending.location,
            original: pending.message,
            edited: Arc::new(edited),
        };
        Ok(self.runtime.run_admin_request(request).await?)
    }
}
