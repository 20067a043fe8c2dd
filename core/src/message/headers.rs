//! The headers of a message (Jakarta Messaging 3.1, section 3.4).

use std::fmt;
use std::sync::Arc;

use easy_ext::ext;

use super::MessageError;
use crate::destination::Destination;
use crate::id::MessageId;
use crate::time::Timestamp;

/// Whether a message survives a broker restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DeliveryMode {
    /// The message is written to the broker's store. This is the default.
    #[default]
    Persistent,
    /// The message does not survive a broker restart.
    NonPersistent,
}

/// A message priority from 0 (lowest) to 9 (highest). Default: 4.
#[derive(Clone, Copy)]
pub struct Priority(u8);

impl Priority {
    const DEFAULT_LEVEL: u8 = 4;
    /// The value for a priority that the sender has not chosen. It behaves like the default level.
    const UNSET: u8 = u8::MAX;

    /// Creates a priority.
    ///
    /// # Errors
    /// Returns [`MessageError::Priority`] if `level` is greater than 9.
    pub fn new(level: u8) -> Result<Self, MessageError> {
        if level > 9 {
            return Err(MessageError::Priority { level });
        }
        Ok(Self(level))
    }

    /// Returns the priority as a number from 0 to 9.
    #[must_use]
    pub fn level(self) -> u8 {
        self.chosen_level().unwrap_or(Self::DEFAULT_LEVEL)
    }
}

/// The methods of [`Priority`] that only Corriere's own crates call.
#[ext(PriorityInternals)]
pub impl Priority {
    /// Returns the level that the sender has chosen, or `None` for [`Priority::default`].
    ///
    /// The difference matters because a broker may rank a message without a priority differently.
    fn chosen_level(self) -> Option<u8> {
        (self.0 != Self::UNSET).then_some(self.0)
    }
}

impl Default for Priority {
    fn default() -> Self {
        Self(Self::UNSET)
    }
}

impl fmt::Debug for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Priority").field(&self.level()).finish()
    }
}

impl PartialEq for Priority {
    fn eq(&self, other: &Self) -> bool {
        self.level() == other.level()
    }
}

impl Eq for Priority {}

impl PartialOrd for Priority {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Priority {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.level().cmp(&other.level())
    }
}

impl std::hash::Hash for Priority {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.level().hash(state);
    }
}

/// The JMS headers.
///
/// Applications set `correlation_id`, `reply_to` and `message_type`. The other headers are set
/// automatically when the message is sent or delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Headers {
    /// `JMSDestination`: the destination the message was sent to.
    pub destination: Option<Destination>,
    /// `JMSDeliveryMode`: whether the message survives a broker restart.
    pub delivery_mode: DeliveryMode,
    /// `JMSPriority`: the message priority, from 0 (lowest) to 9 (highest).
    pub priority: Priority,
    /// The unique id of the send that brought the message to its broker.
    ///
    /// Brokers use it for duplicate detection and acknowledgements. Applications read
    /// [`Headers::jms_message_id`] instead.
    pub message_id: Option<MessageId>,
    /// The `JMSMessageID`, if it differs from `message_id`.
    ///
    /// The two ids differ if the message came from an AMQP client or over a bridge. The preserved
    /// id is not necessarily unique, so never use it for deduplication.
    ///
    /// Sending the message through a session clears this field. The provider SPI passes it on.
    pub preserved_id: Option<Arc<str>>,
    /// `JMSTimestamp`: the time the message was sent.
    pub timestamp: Timestamp,
    /// `JMSExpiration`, or `None` if the message never expires.
    pub expiration: Option<Timestamp>,
    /// `JMSCorrelationID`: an id that links related messages, such as a reply and its request.
    pub correlation_id: Option<Arc<str>>,
    /// `JMSReplyTo`: the destination to send replies to.
    pub reply_to: Option<Destination>,
    /// `JMSType`: an application-defined message type.
    pub message_type: Option<Arc<str>>,
    /// `JMSXDeliveryCount`: 1 on the first delivery, 0 if the message has not been delivered.
    pub delivery_count: u32,
}

impl Headers {
    /// Returns `JMSMessageID`: the id that the sender knows the message by, or `None` for an unsent
    /// message.
    ///
    /// ```
    /// use corriere::core::Message;
    ///
    /// fn reply_to(request: &Message) -> Message {
    ///     let mut reply = Message::from_text("pong");
    ///     reply.headers_mut().correlation_id =
    ///         request.headers().jms_message_id().map(Into::into);
    ///     reply
    /// }
    /// ```
    #[must_use]
    pub fn jms_message_id(&self) -> Option<String> {
        self.display_id().map(ToString::to_string)
    }

    /// Returns [`JMSMessageID`](Self::jms_message_id) for formatting, without allocating.
    #[must_use]
    pub fn display_id(&self) -> Option<&(dyn fmt::Display + Sync)> {
        match (&self.preserved_id, &self.message_id) {
            (Some(id), _) => Some(id),
            (None, Some(id)) => Some(id),
            (None, None) => None,
        }
    }

    /// Returns `JMSRedelivered`: whether an application may already have seen this message.
    #[must_use]
    pub fn redelivered(&self) -> bool {
        self.delivery_count > 1
    }

    /// Returns `true` if the message has expired as of `now`.
    #[must_use]
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expiration.is_some_and(|expiration| now >= expiration)
    }

    /// Returns `true` if the delivery mode is persistent.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.delivery_mode == DeliveryMode::Persistent
    }
}
