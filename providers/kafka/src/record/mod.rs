//! Converts between messages and Kafka records.

mod spring;

use std::panic::catch_unwind;
use std::sync::Arc;

use bytes::Bytes;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{GROUP_ID, group_of_key, keep_in_broker};
use corriere_core::{Body, Destination, Message, MessageId, NativeRecord, Timestamp, Value};
use corriere_provider_kit::{Incoming, plain};
use rdkafka::Message as _;
use rdkafka::message::{BorrowedHeaders, BorrowedMessage, Header, Headers, OwnedHeaders};

use crate::names;

/// The position of a received record.
#[derive(Debug)]
pub(crate) struct Tag {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    unusual: Option<Box<Unusual>>,
}

/// The parts of a record that its dead letter could not rebuild from the message.
#[derive(Debug)]
struct Unusual {
    /// All headers, if a name is not UTF-8.
    headers: Option<OwnedHeaders>,
    /// The value, if the message's body has another encoding too.
    payload: Option<Bytes>,
}

/// What an error says about a sent record.
pub(crate) struct Envelope {
    pub(crate) destination: Destination,
    pub(crate) topic: String,
    pub(crate) message_id: Option<MessageId>,
}

/// A record that is ready to be sent.
pub(crate) struct Record {
    pub(crate) envelope: Envelope,
    pub(crate) key: Option<Vec<u8>>,
    /// The partition, unless the key chooses it.
    pub(crate) partition: Option<i32>,
    /// The value, or `None` for a tombstone.
    pub(crate) payload: Option<Bytes>,
    /// The headers, until the producer takes them.
    pub(crate) headers: Option<OwnedHeaders>,
    /// The size of the key, the value and the headers.
    pub(crate) bytes: usize,
    pub(crate) is_dead_letter: bool,
}

impl Record {
    pub(crate) fn new(destination: &Destination, message: &Message) -> Self {
        if let Some(native) = message.native_record() {
            return Self::copy(destination, message, native, None);
        }
        let encoded = plain::encode_verbatim(message);
        let mut record = Self::without_headers(
            destination,
            message,
            message.key().as_deref(),
            encoded.payload,
        );
        for (name, text) in encoded.headers.iter().filter(|(name, _)| name != GROUP_ID) {
            match message.properties().get(name) {
                Some(Value::Bytes(bytes)) => record.add_header(name, Some(&bytes[..])),
                _ => record.add_header(name, Some(text.as_bytes())),
            }
        }
        for (name, value) in spring::headers(message) {
            record.add_header(name, Some(value.as_slice()));
        }
        record
    }

    /// Encodes `letter`, the dead letter of the record `original`.
    pub(crate) fn dead_letter(
        destination: &Destination,
        letter: &Message,
        original: Option<&Tag>,
    ) -> Self {
        let record = match letter.native_record() {
            Some(native) => Self::copy(
                destination,
                letter,
                native,
                original.and_then(|tag| tag.unusual.as_deref()),
            ),
            None => Self::new(destination, letter),
        };
        Self {
            is_dead_letter: true,
            ..record
        }
    }

    /// Encodes `message` as the `native` record that it was received as, with only the changes that
    /// it has had since.
    fn copy(
        destination: &Destination,
        message: &Message,
        native: &NativeRecord,
        unusual: Option<&Unusual>,
    ) -> Self {
        let payload = plain::payload(message.body());
        let raw = Vec::from_iter(
            native
                .headers()
                .map(|(name, value)| (name, value.unwrap_or_default())),
        );
        let source = Destination::queue(native.topic()).unwrap_or_else(|_| destination.clone());
        let mut original = plain::decode(source, raw.iter().copied(), &payload);
        complete(&mut original, native, matches!(message.body(), Body::Empty));

        let key = if original.group_id() == message.group_id() {
            native.key().map(Into::into)
        } else {
            message.key()
        };
        let mut record = Self::without_headers(destination, message, key.as_deref(), payload);
        if let Some(payload) = unusual.and_then(|unusual| unusual.payload.as_ref()) {
            record.payload = Some(payload.clone());
        }
        let mut amendment = plain::amend(raw, &original, message);
        let old_spring = spring::headers(&original);
        let new_spring = spring::headers(message);
        let stale = old_spring
            .iter()
            .filter(|header| !new_spring.contains(header));
        amendment
            .removed
            .extend(stale.map(|(name, _)| (*name).to_owned()));

        if let Some(headers) = unusual.and_then(|unusual| unusual.headers.as_ref()) {
            // None can be removed from these, but the last header with a name is the one that
            // counts.
            record.headers = Some(headers.clone());
        } else {
            for (name, value) in native.headers() {
                if !amendment.removed.iter().any(|removed| removed == name) {
                    record.add_header(name, value);
                }
            }
        }
        for (name, text) in amendment.added.iter().filter(|(name, _)| name != GROUP_ID) {
            record.add_header(name, Some(text.as_bytes()));
        }
        for (name, value) in new_spring
            .iter()
            .filter(|header| !old_spring.contains(header))
        {
            record.add_header(name, Some(value.as_slice()));
        }
        record
    }

    fn without_headers(
        destination: &Destination,
        message: &Message,
        key: Option<&[u8]>,
        payload: Bytes,
    ) -> Self {
        Self {
            envelope: Envelope {
                destination: destination.clone(),
                topic: names::topic(destination),
                message_id: message.headers().message_id.clone(),
            },
            key: key.map(Vec::from),
            partition: None,
            bytes: key.map_or(0, <[u8]>::len) + payload.len(),
            payload: if matches!(message.body(), Body::Empty) {
                None
            } else {
                Some(payload)
            },
            headers: None,
            is_dead_letter: false,
        }
    }

    fn add_header(&mut self, name: &str, value: Option<&[u8]>) {
        self.bytes += name.len() + value.map_or(0, <[u8]>::len);
        self.headers = Some(
            self.headers
                .take()
                .unwrap_or_default()
                .insert(Header { key: name, value }),
        );
    }
}

/// Decodes the records of one partition.
pub(crate) struct Decoder {
    destination: Destination,
    topic: Arc<str>,
    plain: plain::Decoder,
}

impl Decoder {
    pub(crate) fn new(destination: &Destination) -> Self {
        Self {
            destination: destination.clone(),
            topic: names::topic(destination).into(),
            plain: plain::Decoder::default(),
        }
    }

    pub(crate) fn decode(&mut self, record: &BorrowedMessage<'_>) -> Incoming<Tag> {
        let partition = record.partition();
        let offset = record.offset();
        let key = record.key();
        let payload = record.payload();
        let timestamp = record
            .timestamp()
            .to_millis()
            .and_then(|millis| millis.try_into().ok())
            .map(Timestamp);
        let mut native = NativeRecord::new(
            Arc::clone(&self.topic),
            Some(partition),
            offset.cast_unsigned(),
            timestamp,
            key,
        );
        let headers = record.headers();
        let (mut raw, is_complete) = read_headers(headers, &mut native);
        // As a header, the key takes the place of the previous one, which is cheaper than adding a
        // property.
        raw.extend(
            key.filter(|key| str::from_utf8(key).is_ok())
                .map(|key| (GROUP_ID, key)),
        );
        let mut message = self
            .plain
            .decode(&self.destination, &raw, payload.unwrap_or_default());
        complete(&mut message, &native, payload.is_none());
        message.set_native_record(native);
        if !is_complete {
            keep_in_broker(&mut message);
        }

        let is_ambiguous = matches!(message.body(), Body::Empty | Body::Map(_) | Body::Stream(_));
        let payload = payload.filter(|_| is_ambiguous).map(Bytes::copy_from_slice);
        let headers = headers
            .filter(|_| !is_complete)
            .map(BorrowedHeaders::detach);
        let unusual = (headers.is_some() || payload.is_some())
            .then(|| Box::new(Unusual { headers, payload }));
        let incoming = Incoming::new(
            Tag {
                partition,
                offset,
                unusual,
            },
            message,
        );
        match key {
            Some(key) => incoming.with_key(key),
            None => incoming,
        }
    }
}

/// Adds the headers to `native`. Returns them, and whether all could be read.
fn read_headers<'a>(
    headers: Option<&'a BorrowedHeaders>,
    native: &mut NativeRecord,
) -> (Vec<(&'a str, &'a [u8])>, bool) {
    let Some(headers) = headers else {
        return (Vec::new(), true);
    };
    let count = headers.count();
    let mut entries = Vec::with_capacity(count + 1);
    for index in 0..count {
        // `rdkafka` panics if a name is not UTF-8. One such record must not stop its partition
        // forever.
        if let Ok(Header { key, value }) = catch_unwind(move || headers.get(index)) {
            native.push_header(key, value);
            entries.push((key, value.unwrap_or_default()));
        }
    }
    let is_complete = entries.len() == count;
    (entries, is_complete)
}

/// Gives a decoded message what its record has outside the headers and the value.
fn complete(message: &mut Message, record: &NativeRecord, is_tombstone: bool) {
    spring::adopt_headers(message);
    if is_tombstone && let Ok(body) = message.body_mut() {
        *body = Body::Empty;
    }
    if let Some(group) = record.key().map(group_of_key)
        && message.group_id() != Some(&*group)
    {
        message
            .properties_mut_unchecked()
            .set_unchecked(GROUP_ID, (&*group).into());
    }

    let headers = message.headers_mut();
    let stored_at = record.timestamp().unwrap_or_default();
    if headers.timestamp == Timestamp(0) {
        headers.timestamp = stored_at;
    }

    if headers.message_id.is_none() {
        // An inbox needs the same id for each delivery. The time distinguishes the records of a
        // recreated topic.
        let topic = record.topic();
        let partition = record.partition().unwrap_or(0);
        let producer = format!("ID:KAFKA:{topic}:{}:{partition}", stored_at.0).into();
        headers.message_id = Some(MessageId::new(producer, record.sequence().unwrap_or(0)));
    }
}
