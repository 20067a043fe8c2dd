//! The message deliveries and events that a provider pushes to a client connection.

use std::sync::Arc;

use super::ProviderError;
use crate::destination::Destination;
use crate::id::{SubscriptionId, Xid};
use crate::message::Message;

/// A message dispatched to a consumer.
#[derive(Clone, Debug)]
pub struct Dispatch {
    /// The subscription that the message is dispatched to.
    pub subscription: SubscriptionId,
    /// The delivery's sequence number within its subscription, starting at 1.
    ///
    /// A redelivery gets a new number. A `failover:` connection skips numbers after it has
    /// reconnected.
    pub number: u64,
    /// A generation counter for detecting stale dispatches.
    ///
    /// The provider and the consumer each increment their epoch whenever the subscription's
    /// prefetched messages are requeued. If this value differs from the consumer's epoch, the
    /// consumer must discard the dispatch, because the message has already been requeued.
    pub epoch: u32,
    /// The message, shared by all recipients.
    pub message: Arc<Message>,
    /// The delivery count, normally the number of failed attempts plus one.
    ///
    /// If an application may already have seen the message, the count is at least 2, so that
    /// `JMSRedelivered` is set.
    pub delivery_count: u32,
    /// Whether the message has no redeliveries left, so that it will be dead-lettered or discarded
    /// after one more counted failure.
    ///
    /// This cannot be derived from the delivery count. The count may include an attempt that did
    /// not count towards the limit, and the limit may be known only to the broker.
    pub is_last_attempt: bool,
}

/// A problem that keeps a consumer from working although its connection is open. Each variant
/// contains the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsumerProblem {
    /// The consumer cannot receive messages.
    Down(Arc<str>),
    /// The consumer cannot receive messages, and its prefetched messages are withheld from the
    /// application.
    ///
    /// Another consumer may have received these messages by now.
    Suspended(Arc<str>),
    /// Some messages are stuck, but the other messages are still delivered.
    Degraded(Arc<str>),
}

/// An asynchronous notification from the provider.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The connection was lost. No further deliveries or events follow.
    ConnectionLost {
        /// The cause of the failure.
        error: ProviderError,
    },
    /// A `failover:` connection lost contact with the broker and is reconnecting.
    ///
    /// Messages delivered before this event can no longer be acknowledged.
    Interrupted {
        /// The subscriptions that must discard their prefetched messages, because the broker will
        /// dispatch those messages again.
        ///
        /// The subscriptions' epochs (`Dispatch::epoch`) do not change.
        requeued: Vec<SubscriptionId>,
        /// The highest [`Dispatch::number`] so far. Every later delivery has a higher number,
        /// regardless of its subscription.
        last_number: u64,
    },
    /// A `failover:` connection has reconnected after [`Event::Interrupted`].
    Resumed,
    /// A remote broker rejected a command that no caller is waiting for, such as an asynchronous
    /// send or a one-way acknowledgement.
    ///
    /// The provider also emits this event if the connection is lost after an asynchronous send,
    /// because the message may not have arrived.
    CommandFailed {
        /// The broker's error.
        error: ProviderError,
    },
    /// The provider closed a subscription.
    SubscriptionEnded {
        /// The closed subscription.
        subscription: SubscriptionId,
        /// The reason the subscription was closed.
        error: ProviderError,
    },
    /// The broker has taken messages back, for example in a rebalance.
    ///
    /// Another consumer may now have these messages. The client must still settle them, although
    /// settling has no effect on the broker.
    Revoked {
        /// The subscription, which may be closed.
        subscription: SubscriptionId,
        /// The delivery numbers of all revoked messages of the subscription that are not settled
        /// yet.
        numbers: Vec<u64>,
    },
    /// A queue browser has received every message in its snapshot of the queue.
    BrowseEnded {
        /// The browser's subscription id.
        subscription: SubscriptionId,
    },
    /// The broker changed a subscription's prefetch because of a policy or an admin request.
    PrefetchChanged {
        /// The subscription whose prefetch size changed.
        subscription: SubscriptionId,
        /// The new prefetch size.
        prefetch: u32,
    },
    /// A consumer has stalled: messages are waiting, but its prefetch window is full of
    /// unacknowledged messages. Sent once per stall.
    SlowConsumer {
        /// The stalled subscription.
        subscription: SubscriptionId,
        /// The consumer's destination.
        destination: Destination,
        /// The number of unacknowledged messages.
        unacknowledged: u64,
    },
    /// A listener's prefetch window has filled up with retries, or has room again.
    ///
    /// A message that waits in this process for its retry keeps its place in the window. While the
    /// window is full, all other messages wait behind the retries. The event is sent on each
    /// change.
    RetryWindowChanged {
        /// The listener's subscription.
        subscription: SubscriptionId,
        /// Whether the window is full now.
        is_full: bool,
    },
    /// The provider has started or stopped holding messages back to isolate a suspect message.
    ///
    /// A message that may have crashed a process must run alone, so other messages have to wait.
    /// The event is sent on each change.
    IsolationChanged {
        /// The consumer's subscription.
        subscription: SubscriptionId,
        /// Whether messages wait now.
        is_isolating: bool,
    },
    /// A consumer has a new problem, or is healthy again. While a problem lasts, the provider keeps
    /// trying to recover.
    HealthChanged {
        /// The consumer's subscription.
        subscription: SubscriptionId,
        /// The problem, or `None` if the consumer is healthy again.
        problem: Option<ConsumerProblem>,
    },
    /// An XA branch that this connection took part in was committed or rolled back, possibly on
    /// another connection.
    ///
    /// Only the embedded broker sends this event, which its protocol acceptors use.
    BranchCompleted {
        /// The id of the branch.
        xid: Xid,
        /// `true` after a commit, `false` after a rollback.
        is_committed: bool,
    },
    /// A remote broker listed the brokers of its network. A `failover:` connection consumes this
    /// event.
    BrokersListed {
        /// The URLs as the broker sent them, separated by commas.
        urls: Arc<str>,
    },
    /// A temporary destination was created or deleted.
    DestinationChanged {
        /// The temporary destination.
        destination: Destination,
        /// `true` if the destination was created, `false` if it was deleted.
        exists: bool,
    },
}
