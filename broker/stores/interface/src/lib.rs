//! The message store interface. The broker submits batches of operations and receives one
//! completion per batch.
//!
//! This interface is exempt from semver: any release may change it.

mod fact;
pub mod fs;
#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod job_id;
mod memory;
#[doc(hidden)]
pub mod producers;
mod recovered;

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::io;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::id::{ConnectionId, Xid};
use corriere_core::message::{Priority, Value};
use corriere_core::provider::SHARED_CLIENT_ID;
use corriere_core::{Destination, Message, Timestamp};
use thiserror::Error;

pub use corriere_core::codec;
pub use corriere_core::codec::message::{decode_message, encode_message};
pub use fact::{Fact, REPLICA_PREFIX, RETAINED_QUEUE, SUBSCRIPTION_PREFIX};
pub use memory::MemoryStore;
pub use producers::{RecentProducers, Sequences, send_id};
pub use recovered::{
    LifetimeStats, PageSummary, PreparedTransaction, Recovered, RecoveredMessage, RecoveredQueue,
    RecoveredSubscription,
};

/// Storage for persistent messages, their delivery state and [`Fact`]s.
///
/// Messages in a queue or durable subscription (a [`Recipient`]) are ordered by priority and
/// sequence number. Each recipient numbers its messages consecutively as they become visible to
/// consumers: the n-th message has sequence number n. Transacted messages become visible at commit,
/// in the order in which they were sent.
///
/// Only `open`, `backup` and `close` may block. A method that takes a completion callback must
/// invoke the callback exactly once. The callback may run on any thread, even before the method
/// returns.
pub trait MessageStore: Debug + Send + Sync {
    /// Opens the store, returns its recovered state and registers `watcher` for status changes. The
    /// broker calls this method once, before any other method.
    ///
    /// # Errors
    /// Fails if the stored state cannot be read.
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError>;

    /// Applies a batch atomically. Calls `completion` when the batch has reached its required
    /// [`Durability`] or has failed.
    ///
    /// Batches are applied in submission order, and [`Durability::Durable`] batches also complete
    /// in that order.
    ///
    /// If a batch fails with [`StoreError::Failed`], its changes may or may not survive a restart.
    /// After any other error, they do not survive. A [`StoreOperation::Commit`] fails if an earlier
    /// operation in the same transaction failed.
    ///
    /// A non-transacted message removal may overtake batches that are still queued. Before removing
    /// a message, the caller must therefore wait for the completion of the batch that enqueued or
    /// committed the message.
    fn write(&self, batch: WriteBatch, completion: Completion);

    /// Loads messages by id and passes them to `completion` in the order of `ids`. The batches that
    /// wrote the messages must have completed. Each message has the [`Addressee::header`] of its
    /// recipient.
    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback);

    /// Lists the metadata of the messages in `range`, in ascending order of sequence number. The
    /// result reflects every completed batch, but excludes uncommitted sends. It is empty if the
    /// queue or subscription does not exist.
    fn scan(&self, range: ScanRange, completion: ScanCallback);

    /// Asks the store to send [`StoreEvent::Reserve`] from now on. The broker calls this once,
    /// after `open`. A store without a size limit need not implement it.
    fn report_reserve(&self) {}

    /// Returns the space that the store uses on a local disk, without doing I/O. A store that keeps
    /// its messages elsewhere need not implement it.
    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }

    /// Returns what the store's background verification has found, without doing I/O. A store that
    /// has no files of its own need not implement it.
    fn scrub_status(&self) -> Option<ScrubStatus> {
        None
    }

    /// Begins a backup that contains every completed batch. Writes continue while the backup is
    /// read.
    ///
    /// # Errors
    /// Fails if the store has failed, or has no files to back up, which is the default.
    fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        Err(BackupError::Unsupported(
            "the broker keeps its messages in memory; use `corriere export`, or set `broker.data_directory`",
        ))
    }

    /// Closes the store, blocking until all submitted batches are durable.
    ///
    /// # Errors
    /// Fails if the store has failed, in which case unconfirmed batches may be lost.
    fn close(&self) -> Result<(), StoreError>;
}

/// A backup that is being read from a running store, as an iterator over its chunks. `next` blocks.
///
/// The store keeps the data that the backup needs until this value is dropped.
pub trait Backup: Iterator<Item = io::Result<Bytes>> + Debug + Send {
    /// Returns the total size of the remaining chunks, in bytes.
    fn remaining_bytes(&self) -> u64;
}

/// The reason why a backup cannot begin.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The store cannot be backed up this way. The text names the alternative.
    #[error("{0}")]
    Unsupported(&'static str),
    /// The store has failed or is closed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The disk space that the message store or the temporary storage uses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    /// The directory that holds the files.
    pub directory: PathBuf,
    /// The space that counts towards `limit`, in bytes. It includes space that is reserved but not
    /// yet written.
    pub used: u64,
    /// The configured limit in bytes, or `None` if only the size of the disk limits the space.
    pub limit: Option<u64>,
}

impl DiskUsage {
    /// Creates the usage of `directory`, in bytes.
    #[must_use]
    pub fn new(directory: PathBuf, used: u64, limit: Option<u64>) -> Self {
        Self {
            directory,
            used,
            limit,
        }
    }
}

/// The findings of scrubbing, which rereads a store's live data in the background.
///
/// A finding remains until a complete pass no longer makes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// The number of complete passes since the store was opened.
    pub passes: u64,
    /// The location and the nature of the first damage, or `None` if none was found.
    pub damage: Option<String>,
    /// The number of unreadable messages in each affected destination. Those of a durable
    /// subscription count for its topic.
    pub damaged_messages: BTreeMap<Destination, u64>,
}

impl ScrubStatus {
    /// Describes the damage and the affected destinations in one line, or returns `None` if there
    /// is no damage.
    #[must_use]
    pub fn describe_damage(&self) -> Option<String> {
        const MAX_LISTED_DESTINATIONS: usize = 20;
        let mut parts = vec![self.damage.clone()?];
        for (destination, count) in self.damaged_messages.iter().take(MAX_LISTED_DESTINATIONS) {
            parts.push(format!("unreadable messages in {destination}: {count}"));
        }
        if self.damaged_messages.len() > MAX_LISTED_DESTINATIONS {
            parts.push(format!(
                "{} destinations are affected",
                self.damaged_messages.len()
            ));
        }
        Some(parts.join("; "))
    }
}

/// The result of [`MessageStore::open`]: the recovered state and the store's optional capabilities.
/// The default value describes a store that persists nothing.
#[derive(Default)]
pub struct OpenedStore {
    /// The state that the store recovered when it was opened.
    pub recovered: Recovered,
    /// Whether the store can read back the messages that it has written. The broker pages messages
    /// out of memory only if this is `true`.
    pub can_load: bool,
    /// The callback that records deliveries in progress. If `None`, a broker crash does not
    /// increment the delivery count of the messages that were being processed.
    pub attempts: Option<AttemptLog>,
    /// The callback that records which messages were dispatched. If `None`, messages that were
    /// dispatched before a broker crash are not flagged as redelivered after the restart.
    pub dispatches: Option<DispatchLog>,
}

impl Debug for OpenedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedStore")
            .field("can_load", &self.can_load)
            .finish_non_exhaustive()
    }
}

/// Callback that records which redelivered message a consumer is processing, so that the message's
/// delivery count can be incremented after a crash. The log holds one entry per consumer,
/// identified by an `AttemptSlot`. Passing `None` clears the consumer's entry.
///
/// The entry must survive a process crash, but need not survive a power failure. The callback may
/// block, which delays only the consumers that depend on the entry, but must not call into the
/// broker. It runs on the broker's I/O thread, or within a [`Completion`] that the store invokes
/// outside a tokio runtime.
pub type AttemptLog = Box<dyn Fn(AttemptSlot, Option<Attempt>) + Send + Sync>;

/// Callback that records which messages were dispatched. It writes each [`DispatchMark`] (a bitmap
/// of dispatched messages) to a numbered slot in the store, replacing the slot's previous contents.
///
/// The durability and blocking rules of [`AttemptLog`] also apply to this callback. The two logs do
/// not share slots.
pub type DispatchLog = Box<dyn Fn(&[(u32, DispatchMark)]) + Send + Sync>;

/// A group of operations that the store applies atomically.
#[derive(Clone, Debug)]
pub struct WriteBatch {
    /// The operations, in order.
    pub operations: Vec<StoreOperation>,
    /// Whether a client is waiting for the result.
    pub is_awaited: bool,
    /// Tells a store that was full to accept new messages again, starting with this batch.
    ///
    /// After rejecting an append with [`StoreError::Full`], a store must keep rejecting new
    /// messages until it receives a batch with this flag set. Otherwise, a producer's later message
    /// could overtake the rejected message. Only appends with [`EnqueueReason::Sent`] or
    /// [`EnqueueReason::Copied`] are considered new messages.
    ///
    /// The broker sets the flag after it has processed every earlier rejection.
    pub resumes_appends: bool,
}

impl From<Vec<StoreOperation>> for WriteBatch {
    fn from(operations: Vec<StoreOperation>) -> Self {
        Self {
            operations,
            is_awaited: true,
            resumes_appends: false,
        }
    }
}

/// A range of messages in one queue or durable subscription, selected by priority and sequence
/// number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The queue or durable subscription.
    pub recipient: Recipient,
    /// The message priority to scan, or `None` to scan all priorities.
    pub priority: Option<Priority>,
    /// The range of sequence numbers to scan.
    pub sequences: RangeInclusive<u64>,
}

impl ScanRange {
    /// Returns whether the message's priority and sequence number are in this range.
    #[must_use]
    pub fn contains(&self, message: &RecoveredMessage) -> bool {
        self.sequences.contains(&message.sequence)
            && self.priority.is_none_or(|it| it == message.priority)
    }
}

/// Callback that receives the result of [`MessageStore::scan`].
pub type ScanCallback = Box<dyn FnOnce(Result<Vec<RecoveredMessage>, StoreError>) + Send>;

/// Returns a stable hash of a message's `JMSXGroupID`, or `None` if the message has no group.
/// Hashes of different groups may collide.
///
/// A scheduled message belongs to no group until it is delivered. Its key is the hash of its job id
/// instead, so that the broker can index the ids after a restart without loading the messages.
#[must_use]
pub fn group_key(message: &Message) -> Option<u32> {
    if let Some(key) = job_id::key_of(message) {
        return Some(key);
    }
    let Value::String(group) = message.properties().get("JMSXGroupID")? else {
        return None;
    };
    Some(crc32c::crc32c(group.as_bytes()))
}

/// A callback that the store invokes with the result of writing a batch.
pub struct Completion {
    callback: HintedCallback,
    /// Whether the callback takes a [`CompletionHint`]. Such a callback may defer its work when it
    /// receives [`CompletionHint::More`]. When several writes complete together, the last of these
    /// callbacks must therefore receive [`CompletionHint::Last`].
    uses_hint: bool,
}

type HintedCallback = Box<dyn FnOnce(Result<(), StoreError>, CompletionHint) + Send>;

impl Completion {
    /// Creates a completion that calls `callback`.
    pub fn new(callback: impl FnOnce(Result<(), StoreError>) + Send + 'static) -> Self {
        Self {
            callback: Box::new(|result, _| callback(result)),
            uses_hint: false,
        }
    }

    /// Creates a completion whose `callback` also learns whether more results follow at once.
    pub fn with_hint(
        callback: impl FnOnce(Result<(), StoreError>, CompletionHint) + Send + 'static,
    ) -> Self {
        Self {
            callback: Box::new(callback),
            uses_hint: true,
        }
    }

    /// Reports the batch's result.
    pub fn complete(self, result: Result<(), StoreError>) {
        Self::complete_all([(self, result)]);
    }

    /// Reports the results of several batches in order, which lets the broker process them in one
    /// step.
    pub fn complete_all(results: impl IntoIterator<Item = (Self, Result<(), StoreError>)>) {
        let mut results = results.into_iter().peekable();
        while let Some((Self { callback, .. }, result)) = results.next() {
            let has_more = results.peek().is_some_and(|(next, _)| next.uses_hint);
            let hint = if has_more {
                CompletionHint::More
            } else {
                CompletionHint::Last
            };
            // A panicking callback must not kill the store's thread.
            if catch_unwind(AssertUnwindSafe(|| callback(result, hint))).is_err() {
                tracing::error!("completion callback of a store write panicked");
            }
        }
    }
}

impl Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Completion").finish_non_exhaustive()
    }
}

/// Indicates whether more store completions will follow immediately, so that the broker can process
/// them together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionHint {
    /// The store will invoke another completion callback on this thread immediately after this one.
    More,
    /// This is the last completion callback that is ready to run on this thread.
    Last,
}

/// Callback that receives the results of [`MessageStore::load`].
pub type LoadCallback = Box<dyn FnOnce(Vec<(StoredId, Result<Arc<Message>, StoreError>)>) + Send>;

/// Callback that receives [`StoreEvent`]s.
pub type StoreWatcher = Box<dyn Fn(StoreEvent) + Send + Sync>;

/// Identifies a transaction in the store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StoreTransaction {
    /// A local transaction, scoped to its connection.
    Local(ConnectionId, u64),
    /// An XA transaction branch, which outlives its connection once prepared.
    Xa(Xid),
}

/// Identifies a durable subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionName {
    /// The client id of the subscription's owner.
    pub client_id: Arc<str>,
    /// The subscription name, unique per client id.
    pub name: Arc<str>,
}

/// The queue or durable subscription that holds a stored message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Recipient {
    /// A queue.
    Queue(Destination),
    /// A durable topic subscription.
    Subscription(SubscriptionName),
}

/// One of the queues or durable subscriptions that a message is appended to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addressee {
    /// The queue, or the topic or topic pattern of the subscription.
    pub destination: Destination,
    /// The durable subscription, or `None` for a queue. A subscription is skipped if it does not
    /// exist, is not subscribed to `destination`, or is removed before the commit.
    pub subscription: Option<SubscriptionName>,
    /// The `JMSDestination` of this recipient's copy, or `None` to keep the header of the appended
    /// message.
    pub header: Option<Destination>,
}

/// Identifies a message in one queue or durable subscription. The broker assigns ids sequentially
/// and never reuses them. Each recipient's copy of a message has its own id, so the copies stay
/// distinct even if they reach the same dead-letter queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoredId(pub u64);

/// A change to the stored state. Transacted operations take effect at [`StoreOperation::Commit`].
#[derive(Clone, Debug)]
pub enum StoreOperation {
    /// Appends a message to queues and durable subscriptions. The store keeps one body for all of
    /// them, until the last copy is removed.
    Append {
        /// The id of the first copy. The copy for `recipients[i]` gets the id `stored + i`.
        stored: StoredId,
        /// The queues and durable subscriptions that each get a copy.
        recipients: Arc<[Addressee]>,
        /// How the message arrived, for the recipients' statistics.
        reason: EnqueueReason,
        /// The message to append.
        message: Arc<Message>,
        /// The earliest time at which the message may be delivered. After a restart, the store
        /// reports it as [`DeliveryState::not_before`].
        delivery_time: Option<Timestamp>,
        /// The enclosing transaction, if any.
        transaction: Option<StoreTransaction>,
    },
    /// Creates a durable subscription. Any existing subscription with the same name is removed
    /// along with its messages, unless it [is rescued](RecoveredSubscription::is_rescued) and has
    /// the same topic. Then only its settings change.
    CreateSubscription {
        /// The subscription to create.
        subscription: SubscriptionName,
        /// The subscribed topic.
        topic: Destination,
        /// Whether the subscription excludes messages published under its own client id. The store
        /// only persists this flag; the broker applies it.
        no_local: bool,
        /// The message selector, if any. The store only persists the selector; the broker evaluates
        /// it.
        selector: Option<Arc<str>>,
        /// Whether several consumers may share the subscription.
        shared: bool,
    },
    /// Records whether a durable subscription has a consumer.
    SubscriptionOffline {
        /// The subscription to update.
        subscription: SubscriptionName,
        /// When the last consumer closed, or `None` if a consumer is active.
        since: Option<Timestamp>,
    },
    /// Removes a queue with its messages, uncommitted sends and statistics. A later append creates
    /// a new queue.
    RemoveQueue(Destination),
    /// Removes a durable subscription and all its messages.
    RemoveSubscription(SubscriptionName),
    /// Permanently removes a message.
    Remove {
        /// The message to remove.
        stored: StoredId,
        /// Why the message is removed, for the queue's statistics.
        reason: RemoveReason,
        /// The enclosing transaction, if any.
        transaction: Option<StoreTransaction>,
    },
    /// Updates a message's delivery state. Does nothing if the message has been removed.
    DeliveryState {
        /// The message to update.
        stored: StoredId,
        /// The new state.
        state: DeliveryState,
    },
    /// Stores a fact, and replaces any fact with the same key. A full store accepts this for as
    /// long as its disk has room. To make a fact depend on a transaction, put it in the batch of
    /// the commit.
    PutFact(Fact),
    /// Deletes the fact with this key, if there is one.
    DeleteFact(Arc<str>),
    /// Prepares an XA transaction, which then survives restarts until it is committed or rolled
    /// back.
    Prepare(Xid),
    /// Commits a transaction.
    Commit(StoreTransaction),
    /// Rolls back a transaction. If the store rejects this operation, the rollback still takes
    /// effect and is persisted later.
    Rollback(StoreTransaction),
}

/// The durability guarantee of a completed batch. The variants are ordered from weakest to
/// strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// The store has accepted the batch and will write it before the batch's transaction commits.
    Staged,
    /// The batch survives a process crash, but not yet a power failure.
    Written,
    /// The batch survives a power failure.
    Durable,
}

/// Why a message entered a queue or durable subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EnqueueReason {
    /// Sent by a producer.
    Sent,
    /// Moved from another destination, either as a dead letter or by an operator.
    MovedIn,
    /// Copied by an operator. A copy increments the `moved_in` counter. Unlike a move, a copy is
    /// subject to the store's size limit.
    Copied,
}

/// Why a message left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RemoveReason {
    /// Acknowledged by a consumer.
    Acknowledged,
    /// Dead-lettered after a delivery failure.
    DeadLettered,
    /// Removed because its time to live elapsed.
    Expired,
    /// Dropped without being consumed or dead-lettered, for example because the queue was full or a
    /// newer value replaced the message.
    Discarded,
    /// Purged by an operator.
    Purged,
    /// Moved to another destination by an operator.
    MovedOut,
}

/// The persisted redelivery state of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryState {
    /// Number of failed deliveries.
    pub failed_deliveries: u32,
    /// Earliest time of the next delivery.
    pub not_before: Option<Timestamp>,
    /// The time at which `not_before` was set, or 0 if that time is unknown.
    pub since: Timestamp,
    /// Whether a listener has already failed to convert the message. This is tracked because the
    /// first conversion failure does not increment `failed_deliveries`.
    pub conversion_failed: bool,
    /// Whether an application may already have seen the message, even if `failed_deliveries` is
    /// zero.
    pub possibly_delivered: bool,
    /// Why the message is not delivered at all, if that is so.
    pub hold: Option<Hold>,
}

/// The reason why a stored message is not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hold {
    /// The message has exhausted its redeliveries in a dead-letter queue, and waits for an
    /// operator.
    Parked,
    /// A newer value replaced the message in its last-value queue while it was in flight. Recovery
    /// discards the message, even if the newer value has been consumed.
    Superseded,
}

impl Addressee {
    /// Addresses a queue.
    #[must_use]
    pub fn queue(queue: Destination) -> Self {
        Self {
            destination: queue,
            subscription: None,
            header: None,
        }
    }

    /// Addresses a durable subscription to `topic`.
    #[must_use]
    pub fn subscription(topic: Destination, name: SubscriptionName) -> Self {
        Self {
            destination: topic,
            subscription: Some(name),
            header: None,
        }
    }

    /// Returns the name of the queue or subscription.
    #[must_use]
    pub fn recipient(&self) -> Recipient {
        match &self.subscription {
            Some(name) => Recipient::Subscription(name.clone()),
            None => Recipient::Queue(self.destination.clone()),
        }
    }
}

/// Returns `message` with `header` as its `JMSDestination`, or unchanged if `header` is `None`. The
/// result shares its body and properties with `message`.
#[must_use]
pub fn readdress(message: &Arc<Message>, header: Option<&Destination>) -> Arc<Message> {
    if header.is_none() || header == message.headers().destination.as_ref() {
        return Arc::clone(message);
    }
    let mut copy = Message::clone(message);
    copy.headers_mut().destination = header.cloned();
    Arc::new(copy)
}

impl StoredId {
    /// Returns this id plus `index`. A message has a separate id for each of its recipients, and
    /// this method derives those ids from the first.
    #[must_use]
    pub fn nth(self, index: usize) -> Self {
        Self(self.0.saturating_add(index as u64))
    }
}

impl SubscriptionName {
    /// Creates the name of a shared subscription, which has no client id.
    pub fn shared(name: &Arc<str>) -> Self {
        Self {
            client_id: SHARED_CLIENT_ID.into(),
            name: Arc::clone(name),
        }
    }

    /// Returns whether this names a shared subscription.
    pub fn is_shared(&self) -> bool {
        &*self.client_id == SHARED_CLIENT_ID
    }
}

impl fmt::Display for SubscriptionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "durable subscription `{}` of client `{}`",
            self.name, self.client_id
        )
    }
}

impl From<Destination> for Recipient {
    fn from(queue: Destination) -> Self {
        Self::Queue(queue)
    }
}

impl DeliveryState {
    /// The time that [`Self::not_before_from`] returns for a parked message. It is never stored.
    pub const PARKED: Timestamp = Timestamp(u64::MAX);

    /// Returns the two booleans and the hold as the bits that stores persist.
    #[must_use]
    pub fn flags(&self) -> u8 {
        let hold = match self.hold {
            None => 0,
            Some(Hold::Parked) => 4,
            Some(Hold::Superseded) => 8,
        };
        u8::from(self.conversion_failed) | u8::from(self.possibly_delivered) << 1 | hold
    }

    /// Returns the state that has only the given [`Self::flags`], or `None` if they are invalid.
    #[must_use]
    pub fn from_flags(flags: u8) -> Option<Self> {
        let hold = match flags & !3 {
            0 => None,
            4 => Some(Hold::Parked),
            8 => Some(Hold::Superseded),
            _ => return None,
        };
        Some(Self {
            conversion_failed: flags & 1 != 0,
            possibly_delivered: flags & 2 != 0,
            hold,
            ..Self::default()
        })
    }

    /// Returns the message's earliest delivery time, or `None` if the message is not delayed. The
    /// broker calls this during recovery, with the current time as `now`.
    ///
    /// The result is normally `not_before`. If `now` is earlier than the start of the delay
    /// (`since`), the system clock has been set back, so the delay is measured from `now` instead.
    #[must_use]
    pub fn not_before_from(&self, now: Timestamp) -> Option<Timestamp> {
        match (self.hold, self.not_before) {
            (Some(Hold::Parked), _) => Some(Self::PARKED),
            (Some(Hold::Superseded), _) | (None, None) => None,
            (None, Some(time)) if self.since > now => {
                Some(now.saturating_add(time.since(self.since)))
            }
            (None, Some(time)) => Some(time),
        }
    }
}

/// Index of the `AttemptLog` slot that holds a consumer's [`Attempt`]. Each consumer has its own
/// slot, which is reused after the consumer closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptSlot(pub u32);

/// A delivery attempt that is in progress. It is recorded so that recovery can count it as failed
/// after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The delivered message.
    pub stored: StoredId,
    /// The delivery count, starting at 1. After a crash, recovery uses this value as the number of
    /// failed deliveries.
    pub delivery: u32,
}

/// A set of messages that were dispatched to consumers. During recovery, the store sets
/// [`DeliveryState::possibly_delivered`] on these messages. It skips messages that were removed or
/// that already have a failed delivery on record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DispatchMark {
    /// The id that bit 0 of `bits` represents.
    pub first: StoredId,
    /// A bitmap in which bit `n` is set if message `first + n` was dispatched.
    pub bits: u128,
}

impl DispatchMark {
    /// Returns the ids of the dispatched messages in ascending order.
    pub fn ids(self) -> impl Iterator<Item = StoredId> {
        (0..u128::BITS as usize)
            .filter(move |bit| (self.bits >> bit) & 1 == 1)
            .map(move |bit| self.first.nth(bit))
    }
}

/// A change in a store's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// The store is full and rejects new messages. It still accepts removals and updates.
    Full {
        /// A description of the exhausted resource.
        reason: Arc<str>,
    },
    /// The store cannot reach its storage. New messages must wait as for [`StoreEvent::Full`], and
    /// the batches in flight complete only when the outage ends.
    Unavailable {
        /// A description of the outage.
        reason: Arc<str>,
    },
    /// The store has free space again, or its outage has ended.
    SpaceAvailable,
    /// The store has started or stopped using its *reserve*, the last part of its space, which the
    /// broker divides between its users. See [`MessageStore::report_reserve`].
    Reserve {
        /// The size of the reserve, or `None` if the store no longer uses it.
        bytes: Option<u64>,
    },
    /// The store has failed permanently. No further batch will succeed.
    Failed(StoreError),
}

/// Error returned by a message store.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreError {
    /// Writing, syncing or reading failed.
    #[error("{0}")]
    Io(String),
    /// There is no space for new messages.
    #[error("the store is full: {reason}")]
    Full {
        /// A description of the exhausted resource.
        reason: Arc<str>,
    },
    /// The store has failed permanently. Unconfirmed batches may or may not be recovered at the
    /// next startup.
    #[error("the store has failed: {reason}")]
    Failed {
        /// A description of the original error that caused the store to fail.
        reason: Arc<str>,
    },
    /// The store is replicated, and this member has stopped leading. This is a part of normal
    /// operation, and is reported only by [`StoreEvent::Failed`] and [`MessageStore::close`].
    /// Batches fail with [`StoreError::Failed`].
    #[error("this member no longer leads the cluster")]
    Deposed,
    /// The store was closed or dropped.
    #[error("the store is closed")]
    Closed,
    /// The message is not in the store.
    #[error("message {} not found in the store", stored.0)]
    NotFound {
        /// The requested id.
        stored: StoredId,
    },
    /// Stored data is corrupt.
    #[error("{location}: {reason}")]
    Corrupt {
        /// The file and byte offset of the corrupt data.
        location: String,
        /// A description of the corruption.
        reason: String,
    },
}

impl StoreOperation {
    /// Returns the reason why this operation enqueues a message, or `None` if it is not an append.
    #[must_use]
    pub fn enqueue_reason(&self) -> Option<EnqueueReason> {
        match self {
            Self::Append { reason, .. } => Some(*reason),
            _ => None,
        }
    }

    /// Returns the durability that a batch must reach before it completes.
    #[must_use]
    pub fn durability(batch: &[Self]) -> Durability {
        batch
            .iter()
            .map(Self::required_durability)
            .max()
            .unwrap_or(Durability::Staged)
    }

    fn required_durability(&self) -> Durability {
        match self {
            Self::Append {
                transaction: None, ..
            }
            | Self::CreateSubscription { .. }
            | Self::RemoveSubscription(_)
            | Self::RemoveQueue(_)
            | Self::PutFact(_)
            | Self::DeleteFact(_)
            | Self::Prepare(_)
            | Self::Commit(_) => Durability::Durable,
            Self::Remove {
                transaction: None, ..
            }
            | Self::DeliveryState { .. }
            | Self::SubscriptionOffline { .. }
            | Self::Rollback(_) => Durability::Written,
            Self::Append { .. } | Self::Remove { .. } => Durability::Staged,
        }
    }
}
