//! Browsing the pending messages of a queue.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use corriere_broker_store::{Recipient, StoreError, StoredId};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::{ProviderError, QueuePart};
use corriere_core::schedule::SUSPENDED;
use corriere_core::{Message, Value, identity};
use easy_ext::ext;
use tokio::sync::oneshot;

use crate::machine::{
    AdminRequest, BrowseCursor, BrowsedMessage, JobCandidate, Location, Machine, MessageKey,
    RetryState, job,
};
use crate::runtime::BrokerRuntime;
use crate::status::MessageState;

/// Maximum number of messages fetched per acquisition of the broker lock.
pub(super) const PAGE_SIZE: usize = 256;
/// Maximum number of messages loaded in one store read. A read also has a size limit in bytes, but
/// always loads at least one message.
const MAX_LOAD_MESSAGES: usize = 16;
const MAX_LOAD_BYTES: u64 = 1024 * 1024;

/// A cursor over a queue's pending messages, in delivery order.
///
/// The cursor includes in-flight and delayed messages, but not messages that arrive after the
/// cursor was created. The cursor keeps the broker alive.
#[derive(Debug)]
pub struct QueueCursor {
    runtime: Arc<BrokerRuntime>,
    source: Recipient,
    cursor: Option<BrowseCursor>,
    /// The hashes of the job ids that remain to be looked up, for a cursor that searches scheduled
    /// messages.
    job_keys: BTreeSet<u32>,
    /// The newest message that such a search may find. A later message can have the same job id.
    last_job: StoredId,
    /// The messages that remain to be looked up, for a cursor over chosen messages.
    keys: VecDeque<MessageKey>,
    /// The part of the queue to which the cursor is limited. No other body is read.
    part: Option<QueuePart>,
    entries: VecDeque<BrowsedMessage>,
    loaded: VecDeque<Result<PendingMessage, StoreError>>,
}

/// A message in a queue, together with its delivery state.
#[derive(Clone, Debug)]
pub struct PendingMessage {
    /// The message.
    pub message: Arc<Message>,
    /// The delivery state at the time the message was browsed.
    pub state: MessageState,
    /// The number of failed delivery attempts in this queue.
    pub failed_deliveries: u32,
    pub(crate) location: Location,
    pub(crate) retry: RetryState,
}

impl PendingMessage {
    /// Returns a copy that becomes a new message if the application sends it.
    fn into_listed(mut self) -> Arc<Message> {
        let message = Arc::make_mut(&mut self.message);
        if self.state == MessageState::Delayed && self.failed_deliveries == 0 {
            identity::mark_listed_as_scheduled(message);
        } else {
            identity::mark_listed(message);
        }
        self.message
    }

    fn new(entry: &BrowsedMessage, message: Arc<Message>, runtime: &BrokerRuntime) -> Self {
        let message = message.unreceived();
        if let Some((target, due)) = &entry.job {
            let mut listing = job::listing(&message, target, *due, entry.failed_deliveries);
            if let (Some(guard), Some(owner)) = (runtime.schedule_guard(), job::owner(&message))
                && !guard.permits(owner, target)
            {
                listing
                    .properties_mut_unchecked()
                    .set_unchecked(SUSPENDED, Value::Boolean(true));
            }
            return Self {
                message: Arc::new(listing),
                state: MessageState::Delayed,
                failed_deliveries: 0,
                location: entry.location,
                retry: entry.retry,
            };
        }

        Self {
            message,
            state: entry.state,
            failed_deliveries: entry.failed_deliveries,
            location: entry.location,
            retry: entry.retry,
        }
    }
}

impl QueueCursor {
    pub(crate) fn new(runtime: Arc<BrokerRuntime>, source: Recipient) -> Self {
        let cursor = runtime.query(|machine| machine.browse_cursor(&source));
        Self::at(runtime, source, cursor)
    }

    pub(super) fn at(
        runtime: Arc<BrokerRuntime>,
        source: Recipient,
        cursor: Option<BrowseCursor>,
    ) -> Self {
        Self {
            runtime,
            source,
            cursor,
            job_keys: BTreeSet::new(),
            last_job: StoredId::default(),
            keys: VecDeque::new(),
            part: None,
            entries: VecDeque::new(),
            loaded: VecDeque::new(),
        }
    }

    /// Creates a cursor over the scheduled messages that have one of the job `ids`, and possibly a
    /// few others.
    pub(super) fn over_jobs(
        runtime: Arc<BrokerRuntime>,
        source: Recipient,
        ids: &HashSet<String>,
    ) -> Self {
        Self {
            job_keys: ids.iter().map(|id| job::key(id)).collect(),
            last_job: runtime.query(Machine::last_stored_id),
            ..Self::at(runtime, source, None)
        }
    }

    /// Creates a cursor over those of `keys` that are still in the queue.
    pub(super) fn over_keys(
        runtime: Arc<BrokerRuntime>,
        source: Recipient,
        keys: Vec<MessageKey>,
    ) -> Self {
        Self {
            keys: keys.into(),
            ..Self::at(runtime, source, None)
        }
    }

    pub(super) fn only(self, part: QueuePart) -> Self {
        Self {
            part: Some(part),
            ..self
        }
    }

    /// Returns the number of messages that cannot be browsed because the store could not read their
    /// index page.
    ///
    /// Call this method once the cursor is exhausted, to check whether any messages were missed.
    #[must_use]
    pub fn unreachable(&self) -> u64 {
        self.runtime
            .query(|machine| machine.unreachable(&self.source))
    }

    /// Returns the next message, or `None` at the end of the queue.
    ///
    /// Messages that were removed from the queue during browsing are skipped. If a message cannot
    /// be loaded, this method returns the error and the next call continues with the following
    /// message.
    ///
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Arc<Message>, ProviderError>> {
        Some(match self.next_with_state().await? {
            Ok(pending) => Ok(pending.into_listed()),
            Err(error) => Err(ProviderError::Store {
                reason: error.to_string(),
            }),
        })
    }

    /// Fetches the entries of the scheduled messages whose job ids have the hash `key`. If the ids
    /// have not been indexed since the restart, advances the indexing instead.
    async fn fetch_jobs(&mut self, key: u32) {
        tokio::task::coop::consume_budget().await;
        let Some(candidates) = self
            .runtime
            .query(|machine| machine.find_jobs(&self.source, key))
        else {
            if self
                .runtime
                .run_admin_request(AdminRequest::IndexJobs(self.source.clone()))
                .await
                .is_err()
            {
                self.job_keys.clear();
                self.loaded.push_back(Err(StoreError::Closed));
            }
            return;
        };

        let mut entries = VecDeque::new();
        for candidate in candidates {
            match candidate {
                JobCandidate::Resident(entry) => entries.push_back(entry),
                JobCandidate::Unloaded(range, job) => {
                    let (sender, receiver) = oneshot::channel();
                    self.runtime
                        .scan(range, Box::new(move |result| drop(sender.send(result))));
                    match receiver.await.unwrap_or(Err(StoreError::Closed)) {
                        Ok(listed) => {
                            entries.extend(listed.iter().map(|metadata| job.browsed(metadata)));
                        }
                        Err(error) => self.loaded.push_back(Err(error)),
                    }
                }
            }
        }
        entries.retain(|entry| entry.location.stored() <= self.last_job);
        self.entries = entries;
        self.job_keys.remove(&key);
    }

    /// Fetches the next page of entries into `self.entries`. Returns `None` at the end of the
    /// queue.
    async fn fetch_page(&mut self) -> Option<()> {
        tokio::task::coop::consume_budget().await;
        let (mut entries, unloaded) = if self.keys.is_empty() {
            let cursor = self.cursor?;
            let (entries, next) = self
                .runtime
                .query(|machine| machine.browse(&self.source, cursor, PAGE_SIZE))?;
            self.cursor = Some(next);
            (entries, Some(next))
        } else {
            self.runtime
                .query(|machine| machine.browse_keys(&self.source, &mut self.keys, PAGE_SIZE))?
        };

        if let Some(page) = unloaded
            && entries.is_empty()
        {
            let request = AdminRequest::LoadPage(self.source.clone(), page);
            if self.runtime.run_admin_request(request).await.is_err() {
                self.cursor = None;
                self.keys.clear();
                self.loaded.push_back(Err(StoreError::Closed));
            }
        }
        entries.retain(|entry| self.part.is_none_or(|part| entry.retry.part == part));
        self.entries = entries.into();
        Some(())
    }

    /// Reads the paged-out bodies of the next few messages from the store.
    async fn load_bodies(&mut self) {
        let mut bytes = 0;
        let mut ids: Vec<StoredId> = Vec::new();
        for entry in self.entries.iter().take(MAX_LOAD_MESSAGES) {
            bytes += entry.size;
            if entry.body.is_some() || (!ids.is_empty() && bytes > MAX_LOAD_BYTES) {
                break;
            }
            ids.push(entry.location.stored());
        }

        let count = ids.len();
        let (sender, receiver) = oneshot::channel();
        // The send only fails if the caller dropped the future.
        self.runtime
            .load(ids, Box::new(move |messages| drop(sender.send(messages))));
        let messages = receiver.await.unwrap_or_else(|_| {
            self.loaded.push_back(Err(StoreError::Closed));
            Vec::new()
        });

        // The store returns results in request order.
        let results = self.entries.drain(..count).zip(messages);
        let results = results
            .map(|(entry, (_, outcome))| Ok(PendingMessage::new(&entry, outcome?, &self.runtime)));
        self.loaded
            .extend(results.filter(|outcome| !matches!(outcome, Err(StoreError::NotFound { .. }))));
    }
}

/// The methods of [`QueueCursor`] that only Corriere's own crates call.
#[ext(QueueCursorInternals)]
pub impl QueueCursor {
    /// Returns a pagination token for the position after `message`. Pass the token to
    /// [`browse_from`](crate::internal::QueueAdminInternals::browse_from) to resume browsing from
    /// that position. The token is valid until the broker restarts.
    ///
    /// Returns `None` if the broker has stopped.
    fn token_after(&self, message: &PendingMessage) -> Option<String> {
        self.cursor
            .map(|cursor| cursor.token_after(message.location))
    }

    /// Like [`QueueCursor::next`], but also returns the message's delivery state.
    async fn next_with_state(&mut self) -> Option<Result<PendingMessage, StoreError>> {
        // A long backlog that is entirely in memory would otherwise occupy the worker thread.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(loaded) = self.loaded.pop_front() {
                return Some(loaded);
            }
            match self.entries.front() {
                Some(
                    entry @ BrowsedMessage {
                        body: Some(message),
                        ..
                    },
                ) => {
                    let found = Ok(PendingMessage::new(
                        entry,
                        Arc::clone(message),
                        &self.runtime,
                    ));
                    self.entries.pop_front();
                    return Some(found);
                }
                Some(_) => self.load_bodies().await,
                None => match self.job_keys.first() {
                    Some(&key) => self.fetch_jobs(key).await,
                    None => self.fetch_page().await?,
                },
            }
        }
    }
}
