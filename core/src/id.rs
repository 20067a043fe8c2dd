//! Identifiers for connections, sessions, producers, subscriptions, messages and transactions.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::process;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use easy_ext::ext;
use thiserror::Error;

use crate::text::sanitize;

/// A connection id, unique across hosts and restarts: `ID:<process>-<random>-<number>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(Arc<str>);

impl ConnectionId {
    /// Generates a new unique and unpredictable id in ActiveMQ's format.
    #[must_use]
    pub fn unique() -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        // The operating system supplies the key of the hash, so one id reveals nothing about the
        // next.
        Self(
            format!(
                "ID:{}-{:016x}-{number}",
                process::id(),
                KEY.hash_one(number)
            )
            .into(),
        )
    }

    /// Returns the id as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The methods of [`ConnectionId`] that only Corriere's own crates call.
#[ext(ConnectionIdInternals)]
#[doc(hidden)]
pub impl ConnectionId {
    /// Wraps an id chosen by a remote peer.
    fn from_peer(text: &str) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

macro_rules! connection_scoped_ids {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    )*};
}

connection_scoped_ids! {
    /// A session id, unique within its connection.
    SessionId;
    /// A producer id, unique within its connection.
    ProducerId;
    /// The id of a subscription (the provider's view of a consumer), unique within its connection.
    SubscriptionId;
}

/// The prefix that turns an AMQP string id into a `JMSMessageID`.
///
/// It is added if the id does not start with `ID:` (AMQP JMS Mapping, section 3.2.1.1).
pub const AMQP_NO_PREFIX: &str = "ID:AMQP_NO_PREFIX:";

/// The id of one send, consisting of a producer id and a sequence number.
///
/// It is also the `JMSMessageID`, unless the message has a
/// [preserved id](crate::Headers::preserved_id).
///
/// The string form follows ActiveMQ:
/// `ID:<process>-<random>-<connection>:<session>:<producer>:<sequence>`. Everything before the last
/// colon identifies the producer.
///
/// ```
/// use corriere::core::MessageId;
///
/// fn main() -> Result<(), corriere::core::MessageIdError> {
///     let id: MessageId = "ID:4711-18c2-1:1:1:42".parse()?;
///     assert_eq!((&*id.producer, id.sequence), ("ID:4711-18c2-1:1:1", 42));
///     assert_eq!(id.to_string(), "ID:4711-18c2-1:1:1:42");
///     Ok(())
/// }
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct MessageId {
    /// The producer id, unique across hosts and restarts.
    pub producer: Arc<str>,
    /// The sequence number that the producer assigned to this message, starting at 1.
    pub sequence: u64,
}

impl MessageId {
    /// The bit in a session number that marks a resend.
    ///
    /// In a marked session number, bits 0 to 31 hold the session number of the first send, and bits
    /// 32 to 61 hold the salt that was passed to `resend_id`. Clients count their sessions from 1,
    /// so a real session number is never large enough to set this bit.
    ///
    /// The mark is part of the id rather than a property for two reasons. First, a sender cannot
    /// forge the mark if the broker assigns that sender's ids. Second, the mark cannot be copied to
    /// another message.
    const RESEND_BIT: u64 = 1 << 62;

    /// Creates the id of a producer's send with the number `sequence`.
    #[must_use]
    #[inline]
    pub fn new(producer: Arc<str>, sequence: u64) -> Self {
        Self { producer, sequence }
    }

    /// Returns the id of the first send if this id is the result of [`resend_id`].
    pub(crate) fn before_resend(&self) -> Option<Self> {
        let (connection, session, producer) = self.producer_parts()?;
        if session / Self::RESEND_BIT != 1 {
            return None;
        }
        let producer = format!("{connection}:{}:{producer}", session & u64::from(u32::MAX));
        Some(Self {
            producer: producer.into(),
            sequence: self.sequence,
        })
    }

    /// Splits the producer id into its connection id, session number and producer number.
    fn producer_parts(&self) -> Option<(&str, u64, &str)> {
        let (rest, producer) = self.producer.rsplit_once(':')?;
        let (connection, session) = rest.rsplit_once(':')?;
        Some((connection, session.parse().ok()?, producer))
    }
}

/// Returns a new id for repeating the send `id` to a broker that must not see the same id twice.
///
/// The low 30 bits of `salt` must differ for each repetition. If `id` has the usual form, both
/// sends have the same [original id](crate::Message::original_id). Intended for providers.
#[must_use]
pub fn resend_id(id: &MessageId, salt: u64) -> MessageId {
    let mark = MessageId::RESEND_BIT | ((salt << 32) % MessageId::RESEND_BIT);
    let producer = match id.producer_parts() {
        Some((connection, session, producer)) if u32::try_from(session).is_ok() => {
            format!("{connection}:{}:{producer}", mark | session)
        }
        _ => format!("{}:{mark}:1", id.producer),
    };
    MessageId {
        producer: producer.into(),
        sequence: id.sequence,
    }
}

/// Returns whether `id` has the producer of an id that [`resend_id`] has returned. A send never
/// returns such an id.
#[must_use]
pub fn is_resend_id(id: &MessageId) -> bool {
    id.before_resend().is_some()
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.producer, self.sequence)
    }
}

impl fmt::Debug for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for MessageId {
    type Err = MessageIdError;

    fn from_str(text: &str) -> Result<Self, MessageIdError> {
        let parts = text.rsplit_once(':').and_then(|(producer, sequence)| {
            producer
                .strip_prefix("ID:")
                .filter(|rest| !rest.is_empty())?;
            // Reject non-canonical numbers such as `007`, which would not round-trip.
            if sequence.starts_with(['+', '0']) && sequence != "0" {
                return None;
            }
            Some(Self {
                producer: producer.into(),
                sequence: sequence.parse().ok()?,
            })
        });
        parts.ok_or_else(|| MessageIdError {
            text: sanitize(text),
        })
    }
}

/// An error from parsing a [`MessageId`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("invalid message id `{text}`: expected `ID:<producer>:<sequence>`")]
#[non_exhaustive]
pub struct MessageIdError {
    /// The rejected input, possibly truncated.
    pub text: String,
}

/// The id of an XA transaction branch, assigned by the transaction manager (X/Open XA, section
/// 4.2).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Xid {
    /// The XA format identifier.
    pub format: i32,
    /// The global transaction id, at most 64 bytes.
    pub global: Bytes,
    /// The branch qualifier, at most 64 bytes.
    pub branch: Bytes,
}

/// The id of a local transaction or an XA transaction branch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransactionId {
    /// A local transaction, identified by a number that is unique within its connection.
    Local(u64),
    /// A branch of an XA transaction. A prepared branch remains after its connection closes.
    Xa(Xid),
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(number) => write!(f, "TX:{number}"),
            Self::Xa(xid) => write!(f, "{xid}"),
        }
    }
}

impl fmt::Display for Xid {
    /// Formats the id as `XID:<format>:<global>:<branch>`, with the byte strings in hexadecimal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "XID:{}:{:x}:{:x}", self.format, self.global, self.branch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_id_round_trips() {
        for text in [
            "ID:1-18c2-1:1:1:42",
            "ID:host-33-1:-1:1:1:0",
            "ID:a:18446744073709551615",
            "ID:名:1",
        ] {
            let id: MessageId = text.parse().unwrap();
            assert_eq!(id.to_string(), text);
        }
    }

    #[test]
    fn non_canonical_message_id_fails_to_parse() {
        for text in [
            "", "ID:", "ID::1", "ID:a", "ID:a:", "ID:a:007", "ID:a:+1", "ID:a:-1", "a:1", "id:a:1",
        ] {
            assert!(text.parse::<MessageId>().is_err(), "`{text}`");
        }
        assert!("ID:a:18446744073709551616".parse::<MessageId>().is_err());
        assert_eq!(
            "order 7".parse::<MessageId>().unwrap_err().to_string(),
            "invalid message id `order 7`: expected `ID:<producer>:<sequence>`"
        );
    }

    #[test]
    fn connection_ids_differ_in_more_than_a_counter() {
        let [first, second] = [ConnectionId::unique(), ConnectionId::unique()];
        assert_ne!(
            first.as_str().split('-').nth(1),
            second.as_str().split('-').nth(1)
        );
    }
}
