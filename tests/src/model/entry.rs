//! The model's representation of queued messages.

use std::sync::Arc;

use corriere_broker::machine::ConnectionKey;
use corriere_broker_store::{DeliveryState, Recipient, StoredId, SubscriptionName};
use corriere_core::provider::Cause;
use corriere_core::{Destination, Message, MessageId, SubscriptionId, Timestamp, TransactionId};

/// A broker-wide subscription identifier.
pub type SubscriptionKey = (ConnectionKey, SubscriptionId);

/// A broker-wide transaction identifier. A local transaction is paired with its connection, and an
/// XA branch with the placeholder `ConnectionKey(0)`.
pub type TransactionKey = (ConnectionKey, TransactionId);

/// Returns a key that identifies a transaction across the whole broker. The key of a local
/// transaction includes `connection`. The key of an XA transaction does not, because XA transaction
/// ids are global.
#[must_use]
pub fn transaction_key(connection: ConnectionKey, id: &TransactionId) -> TransactionKey {
    match id {
        TransactionId::Local(_) => (connection, id.clone()),
        TransactionId::Xa(_) => (ConnectionKey(0), id.clone()),
    }
}

/// Identifies a queue in the model: either a JMS queue or the internal queue of a topic
/// subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueKey {
    /// A JMS queue.
    Queue(Destination),
    /// The private queue of a non-durable topic subscription.
    Private {
        /// The topic.
        topic: Destination,
        /// The owning subscription.
        subscription: SubscriptionKey,
    },
    /// A durable subscription, which outlives its consumers.
    Durable {
        /// The topic.
        topic: Destination,
        /// The subscription name.
        name: SubscriptionName,
        /// Distinguishes this subscription from a later one with the same name. See
        /// [`super::DurableSub::generation`].
        generation: u64,
    },
}

impl QueueKey {
    /// Returns the queue or topic under which the broker reports statistics for this queue's
    /// messages.
    #[must_use]
    pub fn destination(&self) -> &Destination {
        match self {
            Self::Queue(destination)
            | Self::Private {
                topic: destination, ..
            }
            | Self::Durable {
                topic: destination, ..
            } => destination,
        }
    }

    /// Returns the store's name for this queue, or `None` if its messages are never stored.
    #[must_use]
    pub fn recipient(&self) -> Option<Recipient> {
        match self {
            Self::Queue(queue) if queue.is_temporary() => None,
            Self::Queue(queue) => Some(Recipient::Queue(queue.clone())),
            Self::Durable { name, .. } => Some(Recipient::Subscription(name.clone())),
            Self::Private { .. } => None,
        }
    }
}

/// A message in one queue. A topic message has one entry per subscription, and these entries share
/// the in-memory message.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The queue that contains the entry.
    pub queue_key: QueueKey,
    /// The message.
    pub message: Arc<Message>,
    /// Identifies the in-memory copy of the message. Entries with the same `instance` share that
    /// copy, so its size counts towards memory usage only once.
    pub instance: u64,
    /// The entry's sort key within its queue, as `(priority band, enqueue order)`.
    pub position: (u8, u64),
    /// The number of failed attempts to deliver the message.
    pub failed_deliveries: u32,
    /// Whether message conversion has failed before. The first conversion failure does not
    /// increment the delivery count.
    pub conversion_failed: bool,
    /// Whether an application may have received the message even though no delivery attempt was
    /// recorded.
    pub possibly_delivered: bool,
    /// The earliest redelivery time.
    pub not_before: Option<Timestamp>,
    /// The end of the latest delay for back pressure. Such a delay is not stored, and ends with its
    /// consumer.
    pub backoff_until: Option<Timestamp>,
    /// Whether the message has ever been delayed or postponed in this queue.
    pub was_delayed: bool,
    /// Whether the latest release was a postponement. A restart forgets that.
    pub is_postponed: bool,
    /// Whether that postponement has let other messages pass, which may then also pass the message
    /// once it is due.
    pub takes_turns: bool,
    /// The subscription that the message is reserved for during blocking redelivery. No other
    /// subscription may receive the message.
    pub reserved_for: Option<SubscriptionKey>,
    /// The current delivery, or `None` if the message is not in flight.
    pub holder: Option<Holder>,
    /// The expected dead-letter properties, if this is a dead letter.
    pub dead_letter: Option<DeadLetter>,
    /// The id under which the message is persisted, or `None` if it is not in the store.
    pub stored: Option<StoredId>,
    /// Whether the entry was recovered from the store and has not yet been dispatched.
    pub is_recovered: bool,
    /// The dead-letter cause and delivery count of a message that is waiting to be dead-lettered.
    /// The move to the DLQ is deferred until the message body has been loaded from the store.
    pub pending_dead_letter: Option<(DeadLetterCause, u32)>,
    /// Whether the entry is excluded from dispatch because its body could not be loaded from the
    /// store.
    pub is_quarantined: bool,
}

impl Entry {
    /// Returns the message id.
    #[must_use]
    pub fn id(&self) -> MessageId {
        id_of(&self.message)
    }

    /// Returns whether the entry must be in the store. This is the case if both the message and its
    /// queue are persistent.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.queue_key.recipient().is_some() && self.message.headers().is_persistent()
    }

    /// Returns whether the entry is in flight to `subscription` and unacknowledged. Returns `false`
    /// if the entry was acknowledged in an open transaction.
    #[must_use]
    pub fn is_unacked_by(&self, subscription: &SubscriptionKey) -> bool {
        self.holder.as_ref().is_some_and(|holder| {
            holder.subscription == *subscription && holder.locked_by.is_none()
        })
    }

    /// Returns whether the entry was acknowledged in `transaction`, which has not ended yet.
    #[must_use]
    pub fn is_locked_by(&self, transaction: &TransactionKey) -> bool {
        self.holder
            .as_ref()
            .is_some_and(|holder| holder.locked_by.as_ref() == Some(transaction))
    }

    /// Returns whether the entry is waiting for dispatch. Returns `false` if it is in flight,
    /// awaiting dead-lettering or quarantined.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.holder.is_none() && self.pending_dead_letter.is_none() && !self.is_quarantined
    }

    /// Returns whether the message is parked, meaning that it stays in its queue but is no longer
    /// dispatched. A message is parked when it reaches the redelivery limit in a dead-letter queue.
    #[must_use]
    pub fn is_parked(&self) -> bool {
        self.not_before == Some(DeliveryState::PARKED)
    }

    /// Returns whether an operator sees the message as a retry.
    #[must_use]
    pub fn is_retry(&self) -> bool {
        let failed_deliveries = match &self.pending_dead_letter {
            Some((_, deliveries)) => *deliveries,
            None => self.failed_deliveries,
        };
        let has_failed = failed_deliveries > 0 || self.conversion_failed || self.was_delayed;
        has_failed && self.holder.is_none() && !self.is_parked() && !self.is_quarantined
    }

    /// Returns the earliest redelivery time that applies once the consumer has closed or the broker
    /// has restarted.
    pub(super) fn lasting_delay(&self) -> Option<Timestamp> {
        if self.not_before == self.backoff_until {
            None
        } else {
            self.not_before
        }
    }

    /// Returns the expected `JMSXDeliveryCount` of the next delivery.
    #[must_use]
    pub fn delivery_count(&self) -> u32 {
        if self.failed_deliveries == 0 && self.possibly_delivered {
            2
        } else {
            self.failed_deliveries + 1
        }
    }

    /// Returns whether the redelivery delay is still running at `now`.
    #[must_use]
    pub fn is_delayed(&self, now: Timestamp) -> bool {
        self.not_before.is_some_and(|not_before| now < not_before)
    }
}

/// Describes the delivery of an in-flight message, including the subscription that it was
/// dispatched to.
#[derive(Clone, Debug)]
pub struct Holder {
    /// The subscription that the message was dispatched to. It may already be closed, because a
    /// received message stays in flight while its session is open.
    pub subscription: SubscriptionKey,
    /// The sequence number of this delivery among all deliveries to the subscription.
    pub number: u64,
    /// Whether this is a blocking redelivery, for which the message was reserved for this
    /// subscription.
    pub was_reserved: bool,
    /// The uncommitted transaction in which the message was acknowledged, if any.
    pub locked_by: Option<TransactionKey>,
}

/// The expected properties of a dead letter.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    /// The original message.
    pub original: Arc<Message>,
    /// The original destination.
    pub source: Destination,
    /// The reason for dead-lettering.
    pub cause: DeadLetterCause,
    /// The number of delivery attempts.
    pub deliveries: u32,
    /// The time at which the message was dead-lettered.
    pub at: Timestamp,
}

/// The reason a message was dead-lettered.
#[derive(Clone, Debug)]
pub enum DeadLetterCause {
    /// The message expired.
    Expired,
    /// The application repeatedly failed to process the message, or rejected it as poison.
    Failure(Cause),
    /// The message reached the redelivery limit because its consumers kept closing or disconnecting
    /// without acknowledging it.
    Abandoned,
}

/// Returns the message id.
///
/// # Panics
/// Panics if the message has no id. Every message sent through the provider SPI has one.
#[must_use]
pub fn id_of(message: &Message) -> MessageId {
    message
        .headers()
        .message_id
        .clone()
        .expect("a sent message has an id")
}
