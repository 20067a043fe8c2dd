//! OpenWire identifier types, and their conversion to and from strings.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use corriere_core::text::Escaped;
use thiserror::Error;

use super::Text;
use crate::codec::loose::describe;

describe! {
    /// A connection id, typically `ID:<host>-<port>-<milliseconds>-<n>:<m>`.
    #[derive(Hash)]
    structure 120 ConnectionId {
        /// The id string.
        value: Arc<str>,
    }

    /// A session id, displayed as `<connection>:<session>`. Every connection has an implicit
    /// session with the number -1.
    #[derive(Hash)]
    structure 121 SessionId {
        /// The id of the owning connection.
        connection_id: Arc<str>,
        /// The session's number within the connection.
        value: i64,
    }

    /// A consumer id: `<connection>:<session>:<consumer>`.
    #[derive(Hash)]
    structure 122 ConsumerId {
        /// The id of the owning connection.
        connection_id: Arc<str>,
        /// The number that identifies the consumer's session within the connection.
        session_id: i64,
        /// The consumer's number within the session.
        value: i64,
    }

    /// A producer id, displayed as `<connection>:<session>:<producer>`. The wire encoding uses a
    /// different order: connection, producer, session.
    #[derive(Hash)]
    structure 123 ProducerId {
        /// The id of the owning connection.
        connection_id: Arc<str>,
        /// The producer's number within the session.
        value: i64,
        /// The number that identifies the producer's session within the connection.
        session_id: i64,
    }

    /// A broker id.
    #[derive(Hash)]
    structure 124 BrokerId {
        /// The id string.
        value: Arc<str>,
    }

    /// A message id, displayed as `<producer>:<sequence>`. This string is the `JMSMessageID`, and
    /// does not include `broker_sequence_id`.
    #[derive(Hash)]
    structure 110 MessageId {
        /// The string form of an id that is not in ActiveMQ's format. Usually `None`.
        text_view: Text [10..],
        /// The producer that sent the message.
        producer_id: Option<ProducerId>,
        /// The sequence number assigned by the producer.
        producer_sequence_id: i64,
        /// The sequence number assigned by the broker.
        broker_sequence_id: i64,
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.value)
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.connection_id, self.value)
    }
}

impl fmt::Display for ConsumerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}:{}",
            Escaped(&self.connection_id),
            self.session_id,
            self.value
        )
    }
}

impl fmt::Display for ProducerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}:{}",
            self.connection_id, self.session_id, self.value
        )
    }
}

impl fmt::Display for BrokerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.value)
    }
}

impl fmt::Display for MessageId {
    /// Formats the id as the `JMSMessageID` string that the Java client would return.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.text_view, &self.producer_id) {
            (Some(text), _) if text.starts_with("ID:") => f.write_str(text),
            (Some(text), _) => write!(f, "ID:{text}"),
            (None, Some(producer)) => write!(f, "{producer}:{}", self.producer_sequence_id),
            (None, None) => write!(f, "null:{}", self.producer_sequence_id),
        }
    }
}

impl FromStr for ProducerId {
    type Err = IdentifierError;

    /// Parses `<connection>:<session>:<producer>`. Numbers such as `+7` or `007` are rejected, so
    /// that a parsed id always formats back to the same string.
    fn from_str(text: &str) -> Result<Self, IdentifierError> {
        let ProducerIdRef {
            connection_id,
            value,
            session_id,
        } = ProducerIdRef::parse(text).ok_or(IdentifierError {
            expected: "<connection>:<session>:<producer>",
        })?;
        Ok(Self {
            connection_id: connection_id.into(),
            value,
            session_id,
        })
    }
}

/// A [`ProducerId`] that borrows from its string form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerIdRef<'a> {
    pub(crate) connection_id: &'a str,
    pub(crate) value: i64,
    pub(crate) session_id: i64,
}

impl<'a> ProducerIdRef<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (session, value) = split_number(text)?;
        let (connection_id, session_id) = split_number(session)?;
        Some(Self {
            connection_id,
            value,
            session_id,
        })
    }
}

impl FromStr for MessageId {
    type Err = IdentifierError;

    /// Parses `<producer>:<sequence>`. Numbers such as `+7` or `007` are rejected, so that a parsed
    /// id always formats back to the same string.
    fn from_str(text: &str) -> Result<Self, IdentifierError> {
        let parts = split_number(text).and_then(|(producer, producer_sequence_id)| {
            Some(Self {
                producer_id: Some(producer.parse().ok()?),
                producer_sequence_id,
                ..Self::default()
            })
        });
        parts.ok_or(IdentifierError {
            expected: "<producer>:<sequence>",
        })
    }
}

/// Splits `<prefix>:<number>`.
fn split_number(text: &str) -> Option<(&str, i64)> {
    let colon = text.bytes().rposition(|byte| byte == b':')?;
    Some((&text[..colon], parse_canonical(&text[colon + 1..])?))
}

/// Parses a decimal integer, rejecting non-canonical forms such as `+7`, `007` and `-0`.
fn parse_canonical(text: &str) -> Option<i64> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    // Reject `+7`, `007` and `-0`.
    let is_canonical = text == "0" || !digits.starts_with(['+', '0']);
    if is_canonical {
        text.parse().ok()
    } else {
        None
    }
}

/// The error returned when a string is not a valid OpenWire identifier.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("invalid identifier: expected {expected}")]
#[non_exhaustive]
pub struct IdentifierError {
    /// The expected format.
    pub expected: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ids_generated_by_the_java_client() {
        let producer: ProducerId = "ID:host-40123-1700000000000-1:1:-1:3".parse().unwrap();
        assert_eq!(&*producer.connection_id, "ID:host-40123-1700000000000-1:1");
        assert_eq!((producer.session_id, producer.value), (-1, 3));
        let producer: ProducerId = "a:-9223372036854775808:0".parse().unwrap();
        assert_eq!((producer.session_id, producer.value), (i64::MIN, 0));
        let id: MessageId = "ID:host-1:1:1:1:42".parse().unwrap();
        assert_eq!(
            (id.producer_sequence_id, id.to_string()),
            (42, "ID:host-1:1:1:1:42".to_owned())
        );
        let with_text_view = MessageId {
            text_view: Some("amqp-7".into()),
            ..id
        };
        assert_eq!(with_text_view.to_string(), "ID:amqp-7");
    }

    #[test]
    fn parsing_a_non_canonical_id_fails() {
        for text in [
            "",
            "a",
            "a:1",
            "a:1:",
            "a::1",
            "a:01:1",
            "a:1:+1",
            "a:1:-01",
            "a:-0:1",
            "a:1:9223372036854775808",
        ] {
            assert!(text.parse::<ProducerId>().is_err(), "`{text}`");
        }
        for text in ["a:1:1", "a:1:1:", "a:1:1:x", ""] {
            assert!(text.parse::<MessageId>().is_err(), "`{text}`");
        }
    }
}
