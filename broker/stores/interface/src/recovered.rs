//! The state that a store recovers at startup.

use std::ops::RangeInclusive;
use std::sync::Arc;

use corriere_core::id::Xid;
use corriere_core::message::Priority;
use corriere_core::{Destination, MessageId, Timestamp};
use easy_ext::ext;

use super::{DeliveryState, Fact, Recipient, Sequences, StoredId, SubscriptionName};

/// The contents of a store when it was opened, without message bodies.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// All queues known to the store, sorted by name. A queue is known from its first stored
    /// message until the queue is deleted.
    pub queues: Vec<RecoveredQueue>,
    /// All durable subscriptions, in creation order.
    pub subscriptions: Vec<RecoveredSubscription>,
    /// All facts, sorted by key.
    pub facts: Vec<Fact>,
    /// In-doubt transactions, in the order they were prepared.
    pub prepared: Vec<PreparedTransaction>,
    /// The [`send_id`](super::send_id)s of the committed sends of recently active producers, for
    /// duplicate detection, in the order of
    /// [`RecentProducers::iter`](super::RecentProducers::iter).
    pub producers: Vec<(Arc<str>, Sequences)>,
    /// The highest id ever assigned to a stored message.
    pub last_id: StoredId,
}

/// A recovered queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredQueue {
    /// The `Destination` that identifies the queue.
    pub destination: Destination,
    /// Statistics since the store was created.
    pub totals: LifetimeStats,
    /// The sequence number of the latest message, or 0 if there was none.
    pub last_sequence: u64,
    /// The messages that are listed individually rather than summarized in `pages`, in ascending
    /// order of sequence number. A message is always listed here if it has redelivery state or was
    /// acknowledged in a prepared transaction.
    pub messages: Vec<RecoveredMessage>,
    /// Summaries of the index pages that hold the queue's remaining messages, which are not listed
    /// in `messages`. The pages are in ascending order of sequence number.
    pub pages: Vec<PageSummary>,
}

/// A recovered durable subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredSubscription {
    /// The subscription's client id and name.
    pub subscription: SubscriptionName,
    /// The subscribed topic.
    pub topic: Destination,
    /// Whether the subscription excludes messages published under its own client id.
    pub no_local: bool,
    /// The message selector, if any.
    pub selector: Option<Arc<str>>,
    /// Whether several consumers may share the subscription.
    pub shared: bool,
    /// Whether a repair may have lost or outdated the subscription's settings, and no subscriber
    /// has supplied them since. The next
    /// [`CreateSubscription`](super::StoreOperation::CreateSubscription) for the same topic does
    /// that.
    pub is_rescued: bool,
    /// When the last consumer closed, or `None` if a consumer was active.
    pub offline_since: Option<Timestamp>,
    /// Statistics since the subscription was created.
    pub totals: LifetimeStats,
    /// The sequence number of the last message that was added to the subscription, or 0 if none was
    /// ever added.
    pub last_sequence: u64,
    /// The messages that are listed individually rather than summarized in `pages`, in ascending
    /// order of sequence number. A message is always listed here if it has redelivery state or was
    /// acknowledged in a prepared transaction.
    pub messages: Vec<RecoveredMessage>,
    /// Summaries of the messages that are not listed in `messages`, in ascending order of sequence
    /// number.
    pub pages: Vec<PageSummary>,
}

/// A summary of a range of stored messages with the same priority. Use
/// [`scan`](super::MessageStore::scan) to list the individual messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageSummary {
    /// The priority shared by all messages in the page.
    pub priority: Priority,
    /// The range of the messages' sequence numbers. Within a queue or subscription, the ranges of
    /// any two pages are either identical or disjoint.
    pub sequences: RangeInclusive<u64>,
    /// The number of messages in the page.
    pub count: u32,
    /// A lower bound on the messages' expiration times, or `None` if the messages never expire.
    pub earliest_expiration: Option<Timestamp>,
}

/// The metadata of a recovered message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredMessage {
    /// The message's id in the store.
    pub stored: StoredId,
    /// The message's sequence number in its queue or subscription, or 0 if the message was sent in
    /// a transaction that has not committed.
    pub sequence: u64,
    /// The message's [`group_key`](super::group_key).
    pub group: Option<u32>,
    /// The message priority.
    pub priority: Priority,
    /// The expiration time, if any.
    pub expiration: Option<Timestamp>,
    /// In-memory size once loaded, in bytes; see [`Message::size`](corriere_core::Message::size).
    pub size: u64,
    /// The redelivery state. A delivery that was interrupted by a crash is treated as failed.
    pub state: DeliveryState,
}

/// A prepared transaction that is awaiting commit or rollback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedTransaction {
    /// The transaction id.
    pub xid: Xid,
    /// The uncommitted sends and their recipients, in order. A message appears once per recipient.
    pub sends: Vec<(Recipient, RecoveredMessage)>,
    /// The [`send_id`](super::send_id) of each entry in `sends`, for duplicate detection.
    pub ids: Vec<Option<MessageId>>,
    /// The messages acknowledged in the transaction. They stay in their queues until the
    /// transaction commits.
    pub acknowledged: Vec<StoredId>,
}

/// Counts of a queue's persistent messages since the store was created.
///
/// The counts are persisted atomically with the messages, so they stay accurate across crashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LifetimeStats {
    /// Messages sent to the queue.
    pub enqueued: u64,
    /// Messages acknowledged by consumers.
    pub acknowledged: u64,
    /// Messages dead-lettered after a delivery failure.
    pub dead_lettered: u64,
}

/// The methods of [`LifetimeStats`] that only Corriere's own crates call.
#[ext(LifetimeStatsInternals)]
pub impl LifetimeStats {
    /// Creates the statistics from their counts of messages.
    fn new(enqueued: u64, acknowledged: u64, dead_lettered: u64) -> Self {
        Self {
            enqueued,
            acknowledged,
            dead_lettered,
        }
    }
}
