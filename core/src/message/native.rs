//! The details of a Kafka record or NATS message that the JMS message model cannot represent.

use std::fmt;
use std::sync::Arc;

use super::key::group_of_key;
use super::{GROUP_ID, Message, RECEIVED_EXCHANGE, RECEIVED_ROUTING_KEY, Value};
use crate::internal::DestinationInternals;
use crate::time::Timestamp;

/// The length that marks a header without a value.
const NULL_LENGTH: u32 = u32::MAX;
/// Room for the headers that a template writes, so that most records need one allocation.
const USUAL_HEADER_BYTES: usize = 384;

/// The position, key and raw headers of a Kafka record or a NATS message. To read them, add a
/// `NativeRecord` argument to your handler.
///
/// On any other broker, the record has no partition and no position, and its headers are the
/// message's properties.
///
/// ```
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "payments")]
/// async fn audit_payment(amount: u64, record: NativeRecord) {
///     let hops = record.headers().filter(|(name, _)| *name == "hop").count();
///     println!(
///         "{amount} at offset {:?} of {}, after {hops} hops",
///         record.offset(),
///         record.topic()
///     );
/// }
///
/// fn main() {}
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct NativeRecord {
    topic: Arc<str>,
    partition: Option<i32>,
    position: Option<u64>,
    timestamp: Option<Timestamp>,
    key_length: Option<usize>,
    /// The key, followed by the name and the value of each header. Each name and each value has a
    /// length prefix.
    bytes: Vec<u8>,
}

impl NativeRecord {
    /// Creates a record without headers. `position` is its offset or its sequence number. Intended
    /// for providers.
    #[must_use]
    pub fn new(
        topic: Arc<str>,
        partition: Option<i32>,
        position: u64,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
    ) -> Self {
        let mut bytes = Vec::new();
        if let Some(key) = key {
            bytes.reserve(key.len() + USUAL_HEADER_BYTES);
            bytes.extend_from_slice(key);
        }

        Self {
            topic,
            partition,
            position: Some(position),
            timestamp,
            key_length: key.map(<[u8]>::len),
            bytes,
        }
    }

    /// Appends a header, even if the record already has a header with this name. Intended for
    /// providers.
    pub fn push_header(&mut self, name: &str, value: Option<&[u8]>) {
        if self.bytes.is_empty() {
            self.bytes.reserve(USUAL_HEADER_BYTES);
        }
        for field in [Some(name.as_bytes()), value] {
            let length = field.map_or(NULL_LENGTH, |field| field.len() as u32);
            self.bytes.extend_from_slice(&length.to_le_bytes());
            self.bytes.extend_from_slice(field.unwrap_or_default());
        }
    }

    /// Returns the Kafka topic or the NATS subject. On other brokers, returns the name of the
    /// message's destination.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the NATS subject, which is the same as [`Self::topic`].
    #[must_use]
    pub fn subject(&self) -> &str {
        &self.topic
    }

    /// Returns the RabbitMQ exchange to which the message was sent. Returns `None` if the message
    /// was sent to a queue or a plain topic.
    #[must_use]
    pub fn exchange(&self) -> Option<&str> {
        str::from_utf8(self.header(RECEIVED_EXCHANGE)?).ok()
    }

    /// Returns the RabbitMQ routing key. If the message has no [exchange](Self::exchange), the
    /// routing key is the same as [`Self::topic`].
    #[must_use]
    pub fn routing_key(&self) -> &str {
        self.header(RECEIVED_ROUTING_KEY)
            .and_then(|key| str::from_utf8(key).ok())
            .unwrap_or(&self.topic)
    }

    /// Returns the Kafka partition.
    #[must_use]
    pub fn partition(&self) -> Option<i32> {
        self.partition
    }

    /// Returns the record's offset in its Kafka partition.
    ///
    /// The offset is the same value as [`Self::sequence`], but has the signed type that Kafka uses.
    #[must_use]
    pub fn offset(&self) -> Option<i64> {
        self.position.map(u64::cast_signed)
    }

    /// Returns the sequence number in the NATS stream.
    #[must_use]
    pub fn sequence(&self) -> Option<u64> {
        self.position
    }

    /// Returns the time that the broker has stored with the record.
    #[must_use]
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.timestamp
    }

    /// Returns the record's key, or `None` if the record has no key.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.key_length.map(|length| &self.bytes[..length])
    }

    /// Returns the headers in their original order.
    ///
    /// A name can occur more than once. On Kafka, a value can be null, which is returned as `None`.
    pub fn headers(&self) -> impl Iterator<Item = (&str, Option<&[u8]>)> {
        let mut rest = &self.bytes[self.key_length.unwrap_or(0)..];
        std::iter::from_fn(move || {
            let name = str::from_utf8(take_field(&mut rest)?).ok()?;
            Some((name, take_field(&mut rest)))
        })
    }

    /// Returns the value of the last header named `name`. Returns `None` if there is no such
    /// header, or if its value is null.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers().filter(|(other, _)| *other == name).last()?.1
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }
}

/// Removes and returns the first field of `bytes`. Returns `None` if the field is null, or if no
/// field is left.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    match u32::from_le_bytes(*length) {
        NULL_LENGTH => None,
        length => bytes.split_off(..length as usize),
    }
}

impl From<&Message> for NativeRecord {
    /// Returns the message's [native record](Message::native_record).
    ///
    /// If the broker has no native records, a record is derived from the message.
    fn from(message: &Message) -> Self {
        if let Some(record) = message.native_record() {
            return record.clone();
        }

        let headers = message.headers();
        let topic = headers
            .destination
            .as_ref()
            .map_or_default(crate::Destination::shared_name);
        let mut record = Self::new(
            topic,
            None,
            0,
            Some(headers.timestamp),
            message.key().as_deref(),
        );
        record.position = None;

        for (name, value) in message
            .properties()
            .iter()
            .filter(|(name, _)| *name != GROUP_ID)
        {
            match value {
                Value::Null => record.push_header(name, None),
                Value::Bytes(bytes) => record.push_header(name, Some(&bytes[..])),
                Value::String(text) => record.push_header(name, Some(text.as_bytes())),
                other => record.push_header(name, Some(other.to_string().as_bytes())),
            }
        }

        record
    }
}

impl fmt::Debug for NativeRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers = self
            .headers()
            .map(|(name, value)| (name, value.map(String::from_utf8_lossy)));
        f.debug_struct("NativeRecord")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("position", &self.position)
            .field("timestamp", &self.timestamp)
            .field("key", &self.key().map(group_of_key))
            .field("headers", &Vec::from_iter(headers))
            .finish_non_exhaustive()
    }
}
