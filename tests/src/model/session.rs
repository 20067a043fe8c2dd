//! The model's representation of connections and their resources.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker::machine::{BatchId, ConnectionKey, RequestId};
use corriere_broker_store::{EnqueueReason, StoredId};
use corriere_core::provider::Credit;
use corriere_core::{
    ConnectionId, Destination, Message, ProducerId, RedeliveryPolicy, SessionId, Timestamp,
    TransactionId,
};

use super::entry::{QueueKey, SubscriptionKey, TransactionKey};

/// The model's state for a client connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The connection's key in the state machine.
    pub key: ConnectionKey,
    /// The connection id. The store combines it with a local transaction id to identify a
    /// transaction.
    pub identity: ConnectionId,
    /// The JMS client id. Together with a subscription name, it identifies a durable subscription.
    pub client_id: Option<Arc<str>>,
    /// Whether the connection is open. Becomes `false` when the client closes it or disconnects.
    pub is_open: bool,
}

/// Identifies a session across all connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The owning connection.
    pub connection: ConnectionKey,
    /// The session id.
    pub id: SessionId,
}

/// A producer and the session that owns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The owning session.
    pub session: Session,
    /// The producer id.
    pub id: ProducerId,
}

/// The model's state for a consumer's subscription. A closed subscription is kept until its session
/// closes, because the session can still acknowledge the messages that the consumer received.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// The subscription key.
    pub key: SubscriptionKey,
    /// The owning session.
    pub session: Session,
    /// The queue that the subscription consumes from.
    pub queue_key: QueueKey,
    /// Whether the subscription skips messages that were published on its own connection.
    pub no_local: bool,
    /// Whether the subscription can still receive messages.
    pub is_open: bool,
    /// The flow control mode.
    pub credit: Credit,
    /// Whether the client left the prefetch at its default, which allows the broker to override it.
    pub has_default_credit: bool,
    /// Whether the consumer has already been reported as slow. Reset when the consumer regains
    /// credit.
    pub is_reported_slow: bool,
    /// The number of messages that may still be dispatched with the credit that the consumer has
    /// granted.
    pub granted: u64,
    /// The portion of `granted` that the broker revokes when the pending drain request completes.
    pub draining: u64,
    /// The effective redelivery policy.
    pub policy: RedeliveryPolicy,
    /// How many times the consumer has requested a redelivery.
    pub epoch: u32,
    /// The delivery number of the latest dispatch.
    pub last_dispatched: u64,
    /// The delivery number up to which the application is known to have received every delivery
    /// (inclusive).
    pub last_delivered: u64,
    /// The sequence numbers of deliveries that the application is known to have received, because
    /// an individual ack referred to them.
    pub individually_delivered: BTreeSet<u64>,
}

/// The model's state for a local or XA transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The transaction key.
    pub key: TransactionKey,
    /// The connection that owns the transaction. `None` for a prepared XA transaction, which any
    /// connection may complete.
    pub owner: Option<ConnectionKey>,
    /// The connection that sent the transaction's messages.
    pub origin: ConnectionKey,
    /// Whether the client has sent an XA `end`, which dissociates its connection from the
    /// transaction.
    pub is_dissociated: bool,
    /// The uncommitted sends, in order.
    pub sends: Vec<TransactedSend>,
    /// Whether an operation in the transaction has failed.
    pub is_rollback_only: bool,
    /// Whether the first failure was for lack of space.
    pub is_full: bool,
    /// The pending commit or prepare request.
    pub completion: Option<(RequestId, CommitPhase)>,
    /// The store batch that writes the pending commit or prepare.
    pub completion_batch: Option<BatchId>,
    /// Whether the transaction was recovered after a restart. A recovered transaction exists in the
    /// store even if it has no operations.
    pub is_recovered: bool,
    /// The logical time at which the transaction was prepared, or `None` if it is not prepared.
    pub prepared: Option<u64>,
}

/// Whether the client asked to prepare or to commit a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitPhase {
    /// The first phase of a two-phase commit.
    Prepare,
    /// A one-phase commit, or the second phase of a two-phase commit.
    Commit,
}

/// A message sent in a transaction. Consumers cannot receive it until the transaction commits.
#[derive(Clone, Debug)]
pub struct TransactedSend {
    /// The message that was sent.
    pub message: Arc<Message>,
    /// The durable subscriptions that receive the message.
    pub durable_targets: Vec<QueueKey>,
    /// Whether the message is delivered only to the durable subscriptions in `durable_targets`,
    /// skipping non-durable subscribers. Set if the send was recovered from the store after a
    /// restart.
    pub is_durable_targets_only: bool,
    /// Identifies the in-memory copy of the message. See [`super::Entry::instance`].
    pub instance: u64,
    /// The id under which the message is persisted, or `None` if it is not in the store.
    pub stored: Option<StoredId>,
    /// Whether the store has completed the write.
    pub is_written: bool,
    /// The non-durable subscriptions that receive the message, if the broker chose them before the
    /// commit in order to page the message out.
    pub bound_targets: Option<Vec<QueueKey>>,
}

/// A send that is waiting either for producer flow control to unblock it or for its store write to
/// complete.
#[derive(Clone, Debug)]
pub struct PendingSend {
    /// A sequence number that orders the sends by their arrival at the broker.
    pub number: u64,
    /// The sending connection.
    pub connection: ConnectionKey,
    /// The sending producer.
    pub producer: ProducerId,
    /// The id of the send request.
    pub request_id: RequestId,
    /// The message.
    pub message: Arc<Message>,
    /// The enclosing transaction.
    pub transaction: Option<TransactionId>,
    /// The time at which the send times out.
    pub deadline: Timestamp,
    /// Whether the send is blocked on store space instead of memory.
    pub is_blocked_on_store: bool,
    /// Whether the message must be written to the store.
    pub needs_store: bool,
    /// Whether the sending session had unacknowledged deliveries when the send arrived. The broker
    /// then assumes that a message handler is sending.
    pub is_from_handler: bool,
}

/// A message that is enqueued once its store write completes.
#[derive(Clone, Debug)]
pub struct PendingEnqueue {
    /// The target queue or topic.
    pub queue: Destination,
    /// The durable subscriptions that receive the message.
    pub durable_targets: Vec<QueueKey>,
    /// The message to enqueue.
    pub message: Arc<Message>,
    /// Identifies the in-memory copy of the message. See [`super::Entry::instance`].
    pub instance: u64,
    /// The operation that caused the enqueue.
    pub origin: Origin,
    /// The store batch that writes the message. `None` until the model has found the write in the
    /// broker's effects.
    pub batch: Option<BatchId>,
    /// Resends of this message that arrived during the store write. They are answered when the
    /// write completes.
    pub resent: Vec<PendingSend>,
    /// The message's original queue entry, if this send moves or dead-letters a message. The model
    /// puts the entry back in the source queue if the send cannot proceed, either because the store
    /// is full or because the message body is not in memory.
    pub source_entry: Option<Box<super::Entry>>,
    /// Whether the write is waiting to be retried because the store was full. Until the retry, the
    /// model does not expect to find the write in a store batch.
    pub is_deferred: bool,
}

/// The operation that caused a message to be enqueued.
#[derive(Clone, Debug)]
pub enum Origin {
    /// A non-transacted send. The broker responds once the message is durable.
    Sent(Box<PendingSend>),
    /// The message was moved to the dead-letter queue.
    DeadLettered(Box<super::DeadLetter>),
    /// An admin request moved or copied the message.
    /// The flag says whether a topic's non-durable subscribers get the message too.
    Transferred(RequestId, EnqueueReason, bool),
}
