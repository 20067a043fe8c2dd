//! Tracks messages that are being dead-lettered, moved or copied.
//!
//! A move uses a dedicated store batch, which removes the original message and appends a copy.
//! While the batch is in flight, the message is in neither queue. If the store rejects the batch,
//! the original is restored to its previous position.

use std::collections::BTreeMap;
use std::time::Duration;

use corriere_broker_store::{RemoveReason, StoreOperation};
use corriere_core::collections::LookupMap;
use corriere_core::provider::Cause;
use corriere_core::{Destination, Message, Timestamp, dead_letter};

use super::cache::RoutedMessage;
use super::errors::Expected;
use super::ids::{ConsumerKey, EntryKey, RequestId};
use super::queue::Entry;
use super::timers::{Timer, Timers};
use super::usage::UsageToken;
use crate::status::operation_counts::OperationCounts;

/// How long to wait before retrying dead-letter moves that the store rejected. The retry happens
/// even if the store has not reported free space.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An entry that has left its queue, with the state needed to restore it.
#[derive(Debug)]
pub(crate) struct RemovedEntry {
    pub(crate) at: EntryKey,
    pub(crate) entry: Entry,
    pub(crate) reason: RemoveReason,
    pub(crate) is_stored: bool,
    /// The delivery failure that caused the message to be dead-lettered, if any.
    pub(crate) cause: Option<Cause>,
    pub(crate) reserved_for: Option<ConsumerKey>,
    /// Prevents the source queue from being deleted during the move, so that the entry can be
    /// restored if the store rejects the move.
    pub(crate) _usage: UsageToken,
}

impl RemovedEntry {
    /// Returns the operation that removes the message from the store, if it is stored.
    pub(crate) fn store_operation(&self) -> Option<StoreOperation> {
        let (stored, reason) = (self.entry.message().id(), self.reason);
        self.is_stored.then(|| StoreOperation::Remove {
            stored,
            reason,
            transaction: None,
        })
    }
}

/// A move to a dead-letter queue that must be retried because the store rejected the write.
#[derive(Debug)]
pub(crate) enum Deferred {
    /// The original message was restored to its queue, so the retry dead-letters that message
    /// again.
    Source(EntryKey),
    /// Retry from the copy that was built for the dead-letter queue. The original message was not
    /// persisted and no longer exists.
    Copy(RoutedMessage),
}

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    deferred: Vec<Deferred>,
    /// The unfinished retries. The last one goes first, because it holds what the store has
    /// rejected again, which is older than what the others have left.
    retries: Vec<std::vec::IntoIter<Deferred>>,
    /// The rejected messages that must be paged in before they can be dead-lettered, and the acks
    /// that wait for them.
    pub(crate) awaiting_page_in: BTreeMap<EntryKey, RequestId>,
    /// The partial results of admin requests in progress.
    requests: LookupMap<RequestId, OperationCounts>,
}

impl Transfers {
    /// Schedules another attempt to dead-letter a message after the store rejected the write.
    /// Starts the retry timer if it is not already running.
    pub(crate) fn defer(&mut self, dead_letter: Deferred, timers: &mut Timers, now: Timestamp) {
        if self.deferred.is_empty() {
            timers.insert(now.saturating_add(RETRY_INTERVAL), Timer::RetryDeadLetters);
        }
        self.deferred.push(dead_letter);
    }

    /// Makes the deferred moves available to [`Self::next_retry`].
    pub(crate) fn begin_retry(&mut self) {
        if !self.deferred.is_empty() {
            self.retries
                .push(std::mem::take(&mut self.deferred).into_iter());
        }
    }

    pub(crate) fn next_retry(&mut self) -> Option<Deferred> {
        let retry = self.retries.last_mut()?;
        let next = retry.next();
        if retry.as_slice().is_empty() {
            self.retries.pop();
        }
        next
    }

    pub(crate) fn is_retrying(&self) -> bool {
        !self.retries.is_empty()
    }

    pub(crate) fn begin_request(&mut self, request: RequestId) {
        self.requests.insert(request, OperationCounts::default());
    }

    /// Applies `update` to the message counters of an admin request in progress.
    pub(crate) fn count(&mut self, request: RequestId, update: impl FnOnce(&mut OperationCounts)) {
        if let Some(counts) = self.requests.get_mut(&request).expected() {
            update(counts);
        }
    }

    /// Stops tracking an admin request and returns its message counters. Returns `None` if
    /// `request` is not an admin request.
    pub(crate) fn finish_request(&mut self, request: RequestId) -> Option<OperationCounts> {
        self.requests.remove(&request)
    }
}

/// Copies a message and adds the dead-letter properties. Returns `None` if the message is paged
/// out.
///
/// `failure` is `None` for an expired message. The copy has no expiration.
pub(crate) fn to_dead_letter(
    entry: &Entry,
    source: &Destination,
    failure: Option<&Cause>,
    now: Timestamp,
) -> Option<Message> {
    let message = entry.body()?;
    let cause = match (failure, message.headers().expiration.unwrap_or_default()) {
        (Some(failure), _) => failure.clone(),
        (None, time) if time <= now => Cause::failure(format!("expired {:?} ago", now.since(time))),
        (None, time) => Cause::failure(format!(
            "expired at the consumer, {:?} early by the broker's clock",
            time.since(now)
        )),
    };
    Some(dead_letter::build(
        message,
        source,
        &cause,
        entry.failed_deliveries(),
        now,
    ))
}
