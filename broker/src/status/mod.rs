//! Snapshots of the broker's state, for monitoring.

pub(crate) mod metrics;
pub(crate) mod operation_counts;
pub(crate) mod problem;
pub(crate) mod stats;
pub(crate) mod subscriptions;
pub(crate) mod traffic;

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{DiskUsage, ScrubStatus};
use corriere_core::provider::RemotePeer;
use corriere_core::{ConnectionId, Destination, Selector, Timestamp, Xid};

use self::stats::DestinationStats;
use self::traffic::MessageCounter;

/// A consistent snapshot of the broker and its destinations.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BrokerStatus {
    /// The total size of the messages in memory, in bytes.
    pub memory_used: u64,
    /// The configured memory limit, in bytes.
    pub memory_limit: u64,
    /// Whether the broker has a store that keeps its persistent messages, rather than only memory.
    pub has_store: bool,
    /// The reason why the store is rejecting new messages, if it is full.
    pub store_full: Option<String>,
    /// The disk space of the journal, or `None` if the messages are in memory or in a database.
    pub store: Option<DiskUsage>,
    /// What the background verification of the journal has found, or `None` if there is no journal.
    pub scrub: Option<ScrubStatus>,
    /// The disk space of the spilled messages, or `None` if the broker has no temporary storage.
    pub temp_storage: Option<DiskUsage>,
    /// The number of open connections.
    pub connections: usize,
    /// All destinations, sorted by kind and name.
    pub destinations: Vec<DestinationStatus>,
}

/// The state of a queue or topic.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DestinationStatus {
    /// The queue or topic.
    pub destination: Destination,
    /// The message counters.
    pub stats: DestinationStats,
    /// Whether the destination is a dead-letter queue.
    pub is_dead_letter_queue: bool,
    /// The number of open consumers.
    pub consumers: usize,
    /// The total size of the destination's messages in memory, in bytes.
    pub memory_used: u64,
    /// The number of sends that flow control is blocking.
    pub blocked_sends: usize,
    /// Whether an operator has paused the queue.
    pub is_paused: bool,
    /// The time since the oldest pending message arrived, or `None` if there is no message. It can
    /// be too high by a second or by 5 %.
    ///
    /// For a message that was recovered at startup, this is the time since its `JMSTimestamp`. A
    /// status request starts reading that header in the background, so only later requests reflect
    /// it.
    pub oldest_message_age: Option<Duration>,
    /// The reasons why messages or sends are currently waiting, without duplicates. A non-empty
    /// list does not imply a fault, because messages also wait on a healthy but busy destination.
    pub wait_reasons: Vec<WaitReason>,
}

impl DestinationStatus {
    /// Returns whether this dead-letter queue holds no failures, but messages that ActiveMQ's Java
    /// client rejected after a failover because it had already received them.
    #[must_use]
    pub fn holds_suppressed_duplicates(&self) -> bool {
        self.is_dead_letter_queue
            && self
                .destination
                .name()
                .ends_with(crate::policy::DUPLICATES_SUFFIX)
    }
}

/// The reason why the broker cannot dispatch or accept a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WaitReason {
    /// The queue or subscription has no consumer.
    NoConsumer,
    /// Every consumer that could receive the message has a full prefetch window.
    PrefetchFull,
    /// A delivery of the message failed, and the redelivery delay has not yet elapsed.
    RedeliveryDelay {
        /// The time of the next redelivery.
        until: Timestamp,
    },
    /// The next message to be dispatched does not match any consumer's selector.
    UnmatchedSelector,
    /// An operator has paused the queue.
    Paused,
    /// The next message belongs to a group whose consumer is busy, or whose earlier message awaits
    /// redelivery.
    BlockedGroup,
    /// A transaction has received messages, and has neither committed nor rolled back.
    OpenTransaction,
    /// A prepared XA branch has received messages, and awaits its transaction manager.
    PreparedBranch,
    /// Consumers have received messages and have not acknowledged them. Reported only if no other
    /// reason applies.
    Unacknowledged,
    /// Flow control is blocking a send.
    FlowControl {
        /// A description of the limit that was reached.
        limit: String,
    },
}

/// The state of a connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionStatus {
    /// The number that the broker assigned to the connection. Each run of the broker starts at a
    /// random number, so a number from before a restart does not name another client.
    pub number: u64,
    /// The connection id that the client chose.
    pub id: ConnectionId,
    /// The JMS client id.
    pub client_id: Option<Arc<str>>,
    /// The remote client, or `None` for an in-process connection.
    pub peer: Option<RemotePeer>,
    /// The time at which the connection was opened.
    pub connected_at: Timestamp,
    /// The number of sessions.
    pub sessions: usize,
    /// The number of producers.
    pub producers: usize,
    /// The number of open consumers.
    pub consumers: usize,
    /// The messages that the client has sent.
    pub sent: MessageCounter,
    /// The messages that the broker has dispatched to the client.
    pub dispatched: MessageCounter,
}

/// The state of an open consumer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The [`number`](ConnectionStatus::number) of the consumer's connection.
    pub connection: u64,
    /// The id of the consumer within its connection.
    pub id: u64,
    /// The queue or topic that the consumer receives from.
    pub destination: Destination,
    /// The name of the consumer's durable or shared subscription.
    pub subscription_name: Option<Arc<str>>,
    /// The message selector.
    pub selector: Option<Selector>,
    /// The size of the prefetch window in messages, or `None` if the consumer pulls messages.
    pub prefetch: Option<u64>,
    /// The number of additional messages that the broker may dispatch now.
    pub credit: u64,
    /// The number of messages that were dispatched to the consumer and are not yet acknowledged.
    pub unacknowledged: u64,
    /// The number of messages dispatched since the consumer was opened.
    pub dispatched: u64,
}

/// An XA branch that is waiting for its transaction manager.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BranchStatus {
    /// The id that the transaction manager assigned to the branch.
    pub xid: Xid,
    /// The state of the branch.
    pub state: BranchState,
    /// The time at which the branch was prepared, or `None` if it was prepared before the broker
    /// started.
    pub prepared_at: Option<Timestamp>,
    /// The number of messages sent in the branch. They become visible when the branch commits.
    pub sent: usize,
    /// The number of messages received in the branch. They are acknowledged when the branch
    /// commits.
    pub received: usize,
}

/// The state of an in-doubt XA branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchState {
    /// The branch is prepared. Its messages are not available to consumers.
    Prepared,
    /// An operator has committed the branch.
    HeuristicCommit,
    /// An operator has rolled back the branch.
    HeuristicRollback,
}

/// An operator's decision about an in-doubt XA branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Commits a prepared branch.
    Commit,
    /// Rolls back a prepared branch.
    Rollback,
    /// Deletes the record of an earlier commit or rollback by an operator.
    Forget,
}

/// The delivery state of a pending message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// The message is available to consumers.
    Ready,
    /// The message has been dispatched but not acknowledged.
    InFlight,
    /// The message is awaiting its scheduled time, redelivery or dead-lettering.
    Delayed,
    /// The broker does not dispatch the message. Either its delivery failed when it was already in
    /// a dead-letter queue, or it was quarantined because it could not be loaded.
    Parked,
}
