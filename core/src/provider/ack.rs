//! The acknowledgements that a client sends to a provider, and the failure causes that they can
//! carry.

use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;

use crate::destination::Destination;
use crate::id::{SubscriptionId, TransactionId};
use crate::setters::setters;

/// An acknowledgement for a range of a subscription's deliveries.
///
/// The range may include deliveries that are already settled, such as expired or individually
/// acknowledged messages. The provider ignores those deliveries.
#[derive(Clone, Debug)]
pub struct Ack {
    /// The subscription that received the deliveries.
    pub subscription: SubscriptionId,
    /// The sequence number of the first delivery that this ack covers.
    pub first: u64,
    /// The number of the last delivery that this ack covers (inclusive).
    pub last: u64,
    /// The ack type, which tells the broker what to do with the messages.
    pub kind: AckKind,
    /// The transaction that the acknowledgement belongs to, if any.
    pub transaction: Option<TransactionId>,
}

/// The type of an acknowledgement. Most variants correspond to an OpenWire `MessageAck` type.
#[derive(Clone, Debug, PartialEq)]
pub enum AckKind {
    /// The application received the messages but has not settled them (OpenWire ack type 0).
    ///
    /// The provider records a delivery attempt and extends the prefetch window.
    Delivered,
    /// Dead-letters the messages (OpenWire ack type 1).
    ///
    /// Messages that are already in a dead-letter queue are parked: they stay in that queue but are
    /// not dispatched.
    Poison {
        /// The reason for the failure.
        cause: Cause,
    },
    /// Tells the broker that the messages were consumed and can be removed (OpenWire ack type 2).
    Standard,
    /// Settles a single message like [`Self::Standard`], but completes only when the ack is stored
    /// well enough to survive a crash of the broker's process.
    ///
    /// It cannot be transacted, and needs
    /// [`Capability::DurableAcknowledge`](super::Capability::DurableAcknowledge).
    Durable,
    /// Releases the messages for redelivery (OpenWire ack type 3).
    ///
    /// The provider also requeues the subscription's prefetched messages and increments
    /// [`Dispatch::epoch`](super::Dispatch::epoch). With a blocking redelivery policy, the released
    /// messages return to the same subscription, ahead of all other messages.
    ///
    /// With [`Capability::IndependentRelease`](super::Capability::IndependentRelease), a listener's
    /// cause can ask to leave the prefetched messages and the epoch as they are.
    Redelivered {
        /// The redelivery delay. If `None`, the redelivery policy determines the delay.
        delay: Option<Duration>,
        /// The reason for the failure.
        cause: Cause,
    },
    /// Settles a single message, so `first` equals `last` (OpenWire ack type 4).
    Individual,
    /// The messages did not match the subscription's selector (OpenWire ack type 5).
    Unmatched,
    /// The consumer skipped the message because it had expired (OpenWire ack type 6).
    ///
    /// If the message in fact has no expiration time, the provider requeues it with its delivery
    /// count unchanged.
    Expired,
    /// Reports that the message could not be delivered because encoding or decoding it failed.
    ///
    /// The provider dead-letters the message. If the message is already in a dead-letter queue, the
    /// provider instead dispatches it again after the initial redelivery delay.
    ///
    /// Because the application never saw the message, the delivery count is not incremented. A pull
    /// consumer also regains the credit that it spent on the message.
    ///
    /// This ack is not cumulative: it does not imply that earlier messages reached the application.
    Undeliverable {
        /// The reason, stored in the `dlqDeliveryFailureCause` property.
        reason: Arc<str>,
    },
    /// The consumer keeps the message and redelivers it locally, as ActiveMQ's Java client does.
    /// The provider increments the delivery count.
    Retained,
    /// The application may have seen the messages, so future deliveries must have `JMSRedelivered`
    /// set.
    ///
    /// The provider does not record a delivery attempt or release the messages.
    ///
    /// An acceptor (the part of the broker that serves remote clients) sends this ack when it
    /// removes a consumer without knowing which messages reached the application.
    PossiblyDelivered,
}

impl AckKind {
    /// Returns whether the provider requeues the prefetched messages, and starts a new epoch.
    #[must_use]
    pub fn recalls_prefetch(&self) -> bool {
        matches!(self, Self::Redelivered { cause, .. } if !cause.keeps_prefetch)
    }
}

/// The reason why a message was returned to the broker for redelivery or was dead-lettered.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cause {
    /// The failure category.
    pub kind: CauseKind,
    /// A description, stored in the `dlqDeliveryFailureCause` property of a dead letter.
    pub text: Arc<str>,
    /// The listener that failed, stored in the `dlqListener` property of a dead letter.
    pub listener: Option<Arc<str>>,
    /// Whether this process has already logged the failure and its consequence.
    ///
    /// If so, a provider does not need to log the dead letter again, or to tell the consumer about
    /// it. This flag is never sent to a server.
    pub is_logged: bool,
    /// Whether a [partial send](super::ProviderError::PartialSend) has caused the failure. This
    /// flag is never sent to a server.
    #[doc(hidden)]
    pub is_partial_send: bool,
    /// Whether a recurring job must wait for its lease or for its store. This flag is never
    /// sent to a server.
    #[doc(hidden)]
    pub is_job_wait: bool,
    /// Whether the consumer has kept its prefetched messages. See [`AckKind::recalls_prefetch`].
    #[doc(hidden)]
    pub keeps_prefetch: bool,
    /// The consumer's own dead-letter queue. Only a provider sets it, from the consumer's
    /// redelivery policy.
    #[doc(hidden)]
    pub dead_letter_queue: Option<Arc<Destination>>,
    /// The service of `listener`, stored in the `dlqService` property of a dead letter. Only a
    /// provider sets it, from the consumer's redelivery policy.
    #[doc(hidden)]
    pub service: Option<Arc<str>>,
}

impl Cause {
    setters! {
        with_kind(kind: CauseKind);
        with_listener(listener: Option<Arc<str>>);
    }

    /// Creates a cause of kind [`CauseKind::Failure`].
    #[must_use]
    pub fn failure(text: impl Into<Arc<str>>) -> Self {
        Self {
            kind: CauseKind::Failure,
            text: text.into(),
            listener: None,
            is_logged: false,
            is_partial_send: false,
            is_job_wait: false,
            keeps_prefetch: false,
            dead_letter_queue: None,
            service: None,
        }
    }
}

/// The methods of [`Cause`] that only Corriere's own crates call.
#[ext(CauseInternals)]
pub impl Cause {
    /// Creates the cause for the messages of a transaction that could not commit.
    ///
    /// The messages are flagged as redelivered. `is_blameless` means that no single message is at
    /// fault, because a destination or the broker is full, or because a batch has failed. The
    /// failure then does not count as a delivery attempt.
    fn failed_commit(text: impl Into<Arc<str>>, is_blameless: bool) -> Self {
        let kind = if is_blameless {
            CauseKind::Overtaken
        } else {
            CauseKind::Failure
        };
        Self {
            kind,
            ..Self::failure(text)
        }
    }

    /// Sets whether the failure is a partial send.
    fn with_partial_send(self, is_partial_send: bool) -> Self {
        Self {
            is_partial_send,
            ..self
        }
    }

    /// Sets whether the failure is a wait of a recurring job.
    fn with_job_wait(self, is_job_wait: bool) -> Self {
        Self {
            is_job_wait,
            ..self
        }
    }
}

/// The category of a failure. Determines whether the failure counts towards the redelivery limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CauseKind {
    /// The application failed to process the message. Counts towards the redelivery limit.
    Failure,
    /// An auto-acknowledging receive could not convert the message body to the requested type.
    ///
    /// After a message's first conversion failure, the provider requeues it immediately, with its
    /// delivery count and redelivered flag unchanged. Further conversion failures count towards the
    /// redelivery limit.
    Conversion,
    /// Processing failed because a resource was unavailable, not because the message is faulty.
    ///
    /// For example, the handler tried to send while the broker was full.
    ///
    /// The message is redelivered after the delay that the consumer requested, which defaults to
    /// the initial redelivery delay. The failure does not count towards the redelivery limit.
    ///
    /// With blocking redelivery, the delay only slows the consumer down. The delay ends when the
    /// consumer closes, so that later messages cannot overtake the failed message.
    Resource,
    /// The application has asked to get the message again later.
    ///
    /// This does not count towards the redelivery limit. The delay continues even if the consumer
    /// closes.
    Postponed,
    /// The application may have processed the message, but the message must be delivered again.
    ///
    /// There are three possible reasons:
    ///
    /// - An earlier message must be redelivered first.
    /// - A full destination has prevented the commit.
    /// - A graceful stop has interrupted the handler.
    ///
    /// The message is flagged as redelivered. The failure does not count towards the redelivery
    /// limit. A delay ends when the consumer closes, as for [`Self::Resource`].
    Overtaken,
}
