//! The inputs and outputs of the state machine.

use std::sync::Arc;

use corriere_broker_store::{
    Attempt, AttemptSlot, DispatchMark, Recipient, RecoveredMessage, ScanRange, StoreError,
    StoreOperation, StoredId, SubscriptionName,
};
use corriere_core::id::ConnectionId;
use corriere_core::provider::{
    Command, Confirmation, Dispatch, Event, ProviderError, QueuePart, RemotePeer,
};
use corriere_core::{Destination, DiscardReason, Message, Timestamp};

use super::ids::{BatchId, ConnectionKey, ConsumerKey, Location, PageKey, RequestId};
use super::queue::BrowseCursor;
use crate::status::operation_counts::OperationCounts;

/// An event for the machine to process.
#[derive(Debug)]
pub enum Input {
    /// A client connected.
    Connect {
        /// The key that later inputs and effects use for this connection.
        connection: ConnectionKey,
        /// The connection id that the client uses.
        identity: ConnectionId,
        /// The JMS client id. The caller must ensure that it is unique among open connections.
        client_id: Option<Arc<str>>,
        /// The remote client, or `None` for an in-process connection.
        peer: Option<Box<RemotePeer>>,
    },
    /// A client submitted a command.
    Command {
        /// The client's connection.
        connection: ConnectionKey,
        /// Correlates the command with its response in [`Effects::confirmations`].
        request_id: RequestId,
        /// The command to execute.
        command: Command,
    },
    /// A connection was lost without a `Close` command. The machine releases its resources.
    Disconnected {
        /// The lost connection.
        connection: ConnectionKey,
    },
    /// The store completed a batch from [`Effects::store`].
    Stored {
        /// The completed batch.
        batch: BatchId,
        /// The result of the write. If it is [`StoreError::Full`], a non-transacted send in the
        /// batch is retried when the store has space again.
        outcome: Result<(), StoreError>,
    },
    /// The store finished reading messages requested in [`Effects::load`].
    Loaded {
        /// The id of each requested message, paired with the loaded message or the read error.
        messages: Vec<(StoredId, Result<Arc<Message>, StoreError>)>,
    },
    /// The store finished reading the index page requested in [`Effects::scan`].
    Scanned {
        /// The requested page.
        page: PageKey,
        /// The messages listed in the index page, or the read error.
        result: Result<Vec<RecoveredMessage>, StoreError>,
    },
    /// The write requested in [`Effects::spill`] has finished.
    Spilled {
        /// The number of messages that were written successfully. These are always the first
        /// messages in the request.
        written: usize,
        /// The error that prevented the remaining messages from being written, if any. Unwritten
        /// messages stay in memory.
        error: Option<String>,
    },
    /// The store is full. Persistent sends block until it has space again.
    StoreFull {
        /// A description of the limit that was reached.
        reason: Arc<str>,
    },
    /// The store has free space again.
    StoreSpaceAvailable,
    /// The store has started or stopped using its reserve, of which each user may fill only a
    /// share.
    StoreReserve {
        /// The size of the reserve, or `None` if the store no longer uses it.
        bytes: Option<u64>,
    },
    /// An administrator requested an operation.
    Admin {
        /// Correlates the request with its result in `Effects::admin_results`.
        request_id: RequestId,
        /// The operation to perform.
        request: AdminRequest,
    },
    /// An administrator requested the deletion of a queue or topic.
    DeleteDestination {
        /// Correlates the request with its result in `Effects::admin_results`.
        request_id: RequestId,
        /// The destination to delete.
        destination: Destination,
    },
    /// Starts the periodic cleanup of idle destinations and offline durable subscriptions. Sent
    /// once the broker has started.
    StartCleanup,
    /// An administrator changed a queue's default prefetch. Consumers that set their own prefetch
    /// are not affected.
    SetPrefetch {
        /// The queue whose default prefetch was changed.
        queue: Destination,
        /// The new prefetch, in messages. 0 is treated as 1.
        prefetch: u32,
    },
    /// The answers of the schedule guard may have changed.
    ResumeSchedules,
    /// The time in [`Effects::wake_at`] was reached.
    Tick,
}

/// The side effects that the runtime must perform after a state machine step.
///
/// Perform the effects in the order in which the fields are declared, because clients expect to
/// receive the messages dispatched for a request before the response to that request. The runtime
/// reuses this value, so it must empty every field.
#[derive(Debug, Default)]
pub struct Effects {
    /// Whether a store that was full should accept appends again. If `true`, the runtime must set
    /// `WriteBatch::resumes_appends` on the next batch that it submits.
    pub resume_appends: bool,
    /// Batches to submit to the store. Report each result with [`Input::Stored`].
    pub store: Vec<Batch>,
    /// Changes to the recorded delivery attempts. The caller must pass them to
    /// `OpenedStore::attempts`.
    pub attempts: Vec<SlotUpdate>,
    /// The changed bitmaps that record which messages were dispatched. Each is paired with the
    /// number of the store slot to write it to. The caller must pass them to
    /// `OpenedStore::dispatches`.
    pub marks: Vec<(u32, DispatchMark)>,
    /// The consumers that depend on `attempts` and `marks`, including those of earlier steps. Their
    /// deliveries, events and responses must wait until these are recorded. A consumer may be
    /// listed more than once.
    pub await_delivery_log: Vec<ConsumerKey>,
    /// Messages to page in. Report the results with [`Input::Loaded`].
    pub load: Vec<StoredId>,
    /// Index pages to read from the store, each with the range of messages that it covers. Report
    /// each result with [`Input::Scanned`].
    pub scan: Vec<(PageKey, ScanRange)>,
    /// The destination and error for each index page that could not be read from the store. The
    /// runtime should log these errors.
    pub quarantined_pages: Vec<(Destination, StoreError)>,
    /// Messages to spill to temporary storage so that they can be paged out. Report the result with
    /// [`Input::Spilled`].
    pub spill: Vec<SpillRequest>,
    /// Messages to remove from temporary storage.
    pub remove_spilled: Vec<StoredId>,
    /// Flow control events, to be logged.
    pub flow_warnings: Vec<FlowWarning>,
    /// Messages that were dropped without being consumed or dead-lettered. The runtime should count
    /// and log them.
    pub discards: Vec<Discard>,
    /// Messages that were moved to a dead-letter queue after failed delivery. The runtime should
    /// log them.
    pub dead_letters: Vec<Arc<Message>>,
    /// Messages that were quarantined in this step because they could not be read from the store.
    /// The runtime should log them.
    pub quarantined: Vec<QuarantinedMessage>,
    /// Client notifications, for example about temporary destinations. They are sent before
    /// deliveries, so that a client already knows a message's reply-to destination when the message
    /// arrives.
    pub notifications: Vec<(ConnectionKey, Event)>,
    /// Messages to deliver, grouped by connection.
    pub deliveries: Vec<(ConnectionKey, Vec<Dispatch>)>,
    /// Browsers that reached the end of their queue.
    pub browse_ends: Vec<ConsumerKey>,
    /// Slow-consumer notifications.
    pub slow_consumers: Vec<(ConnectionKey, Event)>,
    /// Responses to client commands.
    pub confirmations: Vec<(RequestId, Result<Confirmation, ProviderError>)>,
    /// Responses to admin requests.
    pub admin_results: Vec<(RequestId, Result<OperationCounts, ProviderError>)>,
    /// The steady time at which the runtime must next send [`Input::Tick`], or `None` if no timer
    /// is set. This deadline supersedes any deadline returned by an earlier step.
    pub wake_at: Option<Timestamp>,
}

/// Operations that the store applies atomically.
#[derive(Debug)]
pub struct Batch {
    /// The id to report in [`Input::Stored`].
    pub id: BatchId,
    /// The operations, in the order in which to apply them.
    pub operations: Vec<StoreOperation>,
    /// Whether a client response or further work in the state machine is waiting for this batch to
    /// complete.
    pub is_awaited: bool,
}

/// An update to a consumer's attempt slot, which is the store's record of the message that the
/// consumer is processing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotUpdate {
    /// The store slot that records the consumer's delivery attempt.
    pub slot: AttemptSlot,
    /// The delivery attempt to record, or `None` to clear the consumer's recorded attempt.
    pub attempt: Option<Attempt>,
}

/// A request to write one recipient's copy of a message to temporary storage.
#[derive(Clone, Debug)]
pub struct SpillRequest {
    /// The id with which the copy is loaded and removed.
    pub id: StoredId,
    /// The copy.
    pub message: Arc<Message>,
    /// The same `Arc` in the requests of all copies that differ only in `JMSDestination`, which
    /// need to be written only once.
    pub shared: Arc<Message>,
}

/// A report of messages that were dropped without being consumed or dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discard {
    /// Why the messages were dropped.
    pub reason: DiscardReason,
    /// The destination of the messages.
    pub destination: Destination,
    /// The durable subscription that held the messages, if any.
    pub subscription: Option<SubscriptionName>,
    /// The number of messages.
    pub count: u64,
}

/// A report that flow control has started to block, reject, spill or drop messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlowWarning {
    /// The affected destination.
    pub destination: Destination,
    /// A description of the consumer that is furthest behind.
    pub consumer: String,
    /// The warning text, which describes what happened and names the relevant configuration
    /// setting.
    pub text: String,
}

/// A message that was quarantined because it could not be paged in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedMessage {
    /// The destination that holds the message.
    pub queue: Destination,
    /// The message's id in the store.
    pub stored: StoredId,
    /// The read error.
    pub error: StoreError,
}

/// An operation that an administrator requested.
#[derive(Debug)]
pub enum AdminRequest {
    /// Purges, retries, moves or copies messages.
    Apply(MessageOperation),
    /// Retries a dead letter with other content.
    RetryEdited {
        /// The queue that holds the dead letter.
        source: Recipient,
        /// The place of the dead letter in that queue.
        location: Location,
        /// The dead letter as it is stored.
        original: Arc<Message>,
        /// The message that replaces it.
        edited: Arc<Message>,
    },
    /// Loads the index page that follows the cursor, so that browsing can continue.
    LoadPage(Recipient, BrowseCursor),
    /// Reads one more index page of a queue of scheduled messages, unless all of their ids are
    /// indexed.
    IndexJobs(Recipient),
    /// Appends imported messages to a queue or durable subscription, without modifying them. A
    /// message with a duplicate id counts as done if the recipient has already imported that id.
    /// The import stops at the first message that does not fit in memory or in the store, or whose
    /// duplicate id is still being stored.
    Import(Recipient, Vec<(Arc<Message>, Option<Arc<str>>)>),
    /// Makes each topic retain its message without publishing it, unless the topic retains one
    /// already. Stops at the first message that does not fit.
    ImportRetained(Vec<(Destination, Message)>),
    /// Creates a queue or topic if it does not exist.
    CreateDestination(Destination),
    /// Creates the missing queues and topics that a destination names, and charges them to the
    /// account.
    CreateCharged(Destination, corriere_core::quota::Account),
    /// Stores an existing queue, so that it survives a restart even if it has never held a message.
    KeepQueue(Destination),
    /// Pauses (`true`) or resumes the dispatch of a queue's messages.
    SetPaused(Destination, bool),
    /// Completes or forgets an in-doubt XA branch.
    ResolveBranch(corriere_core::Xid, crate::status::Resolution),
    /// Deletes an inactive durable subscription and its messages.
    DeleteSubscription(SubscriptionName),
    /// Gives an inactive durable subscription the second name, which must be unused.
    RenameSubscription(SubscriptionName, SubscriptionName),
    /// Closes a connection as if it had been lost, and notifies its client.
    CloseConnection(ConnectionKey),
}

/// A request to purge, retry, move or copy messages of one queue.
#[derive(Debug)]
pub struct MessageOperation {
    /// The queue or durable subscription that holds the messages.
    pub source: Recipient,
    /// The action to apply to each message.
    pub action: AdminAction,
    /// The messages to which the action applies. The caller must first load any paged-out messages
    /// from the store.
    pub messages: Vec<(Location, Arc<Message>)>,
}

/// The action that an admin request applies to a message.
#[derive(Clone, Debug)]
pub enum AdminAction {
    /// Delete the message.
    Purge,
    /// Delete the message if it is still in this part of its queue.
    PurgePart(QueuePart),
    /// End the delay of a retry, which keeps its place and its attempts, or make a scheduled
    /// message due.
    EndDelay,
    /// Move a dead-lettered message back to its original destination.
    Retry,
    /// Move the message to the given destination.
    Move(Destination),
    /// Copy the message to the given destination.
    Copy(Destination),
}
