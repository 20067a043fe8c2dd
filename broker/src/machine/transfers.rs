//! Tracks messages that are being dead-lettered, moved or copied.
//!
//! A move uses a dedicated store batch, which removes the original message and appends a copy. While the
//! batch is in flight, the message is in neither queue. If the store rejects the batch, the original is
//! restored to its previous position.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::collections::LookupMap;
use corriere_core::message::DUPLICATE_ID;
use corriere_core::provider::Cause;
use corriere_core::{Destination, Message, Timestamp, Value};
use corriere_store::{RemoveReason, StoreOperation};

use super::cache::RoutedMessage;
use super::errors::Expected;
use super::ids::{ConsumerKey, EntryKey, RequestId};
use super::queue::Entry;
use super::timers::{Timer, Timers};
use super::usage::UsageToken;
use crate::status::operation_counts::OperationCounts;

/// How long to wait before retrying dead-letter moves that the store rejected. The retry happens even if the
/// store has not reported free space.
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
    /// Prevents the source queue from being deleted during the move, so that the entry can be restored if the
    /// store rejects the move.
    pub(crate) _usage: UsageToken,
}

impl RemovedEntry {
    /// Returns the operation that removes the message from the store, if it is stored.
    pub(crate) fn store_operation(&self) -> Option<StoreOperation> {
        let (stored, reason) = (self.entry.message().id(), self.reason);
        self.is_stored.then(|| StoreOperation::Remove { stored, reason, transaction: None })
    }
}

/// A move to a dead-letter queue that must be retried because the store rejected the write.
#[derive(Debug)]
pub(crate) enum Deferred {
    /// The original message was restored to its queue, so the retry dead-letters that message again.
    Source(EntryKey),
    /// Retry from the copy that was built for the dead-letter queue. The original message was not persisted
    /// and no longer exists.
    Copy(RoutedMessage),
}

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    deferred: Vec<Deferred>,
    /// The unfinished retries. The last one goes first, because it holds what the store has rejected again, which is
    /// older than what the others have left.
    retries: Vec<std::vec::IntoIter<Deferred>>,
    /// The rejected messages that must be paged in before they can be dead-lettered, and the acks that wait for them.
    pub(crate) awaiting_page_in: BTreeMap<EntryKey, RequestId>,
    /// The partial results of admin requests in progress.
    requests: LookupMap<RequestId, OperationCounts>,
}

impl Transfers {
    /// Schedules another attempt to dead-letter a message after the store rejected the write. Starts the
    /// retry timer if it is not already running.
    pub(crate) fn defer(&mut self, dead_letter: Deferred, timers: &mut Timers, now: Timestamp) {
        if self.deferred.is_empty() {
            timers.insert(now.saturating_add(RETRY_INTERVAL), Timer::RetryDeadLetters);
        }
        self.deferred.push(dead_letter);
    }

    /// Makes the deferred moves available to [`Self::next_retry`].
    pub(crate) fn begin_retry(&mut self) {
        if !self.deferred.is_empty() {
            self.retries.push(std::mem::take(&mut self.deferred).into_iter());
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

    /// Stops tracking an admin request and returns its message counters. Returns `None` if `request` is not
    /// an admin request.
    pub(crate) fn finish_request(&mut self, request: RequestId) -> Option<OperationCounts> {
        self.requests.remove(&request)
    }
}

/// Copies a message and adds the dead-letter properties. Returns `None` if the message is paged out.
///
/// `failure` is `None` for an expired message. The copy has no expiration.
pub(crate) fn to_dead_letter(
    entry: &Entry,
    source: &Destination,
    failure: Option<&Cause>,
    now: Timestamp,
) -> Option<Message> {
    let mut copy = Message::clone(entry.body()?);
    let expiration = copy.headers_mut().expiration.take();
    let cause = match (failure, expiration.unwrap_or_default()) {
        (Some(failure), _) => Arc::clone(&failure.text),
        (None, time) if time <= now => format!("expired {:?} ago", now.since(time)).into(),
        (None, time) => {
            format!("expired at the consumer, {:?} early by the broker's clock", time.since(now)).into()
        }
    };
    let millis = |time: Timestamp| Value::Long(i64::try_from(time.0).unwrap_or(i64::MAX));
    let deliveries = i32::try_from(entry.failed_deliveries()).unwrap_or(i32::MAX);
    // A dead letter that was resent still has the properties of its previous failure.
    remove_dead_letter_properties(&mut copy);
    let properties = copy.properties_mut_unchecked();
    // An application that resends the dead letter must not have it dropped as a duplicate.
    properties.remove(DUPLICATE_ID);
    properties.set_unchecked("dlqDeliveryFailureCause", Value::String(cause));
    properties.set_unchecked("dlqOriginalDestination", Value::String(source.to_string().into()));
    properties.set_unchecked("dlqTime", millis(now));
    properties.set_unchecked("JMSXDeliveryCount", Value::Int(deliveries));
    if let Some(listener) = failure.and_then(|failure| failure.listener.clone()) {
        properties.set_unchecked("dlqListener", Value::String(listener));
    }
    if let Some(expiration) = expiration {
        properties.set_unchecked("dlqOriginalExpiration", millis(expiration));
        properties.set_unchecked("originalExpiration", millis(expiration));
    }
    Some(copy)
}

pub(crate) fn remove_dead_letter_properties(message: &mut Message) {
    for name in [
        "dlqDeliveryFailureCause",
        "dlqOriginalDestination",
        "dlqOriginalExpiration",
        "originalExpiration",
        "dlqListener",
        "dlqTime",
        "JMSXDeliveryCount",
    ] {
        message.properties_mut_unchecked().remove(name);
    }
}
