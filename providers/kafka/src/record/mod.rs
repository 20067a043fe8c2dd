//! Converts between messages and Kafka records.

mod spring;

use std::panic::catch_unwind;

use bytes::Bytes;
use corriere_core::message::{BINARY_KEY, GROUP_ID};
use corriere_core::{Body, Destination, Message, MessageId, Timestamp, Value};
use corriere_provider_kit::{Incoming, plain};
use rdkafka::Message as _;
use rdkafka::message::{BorrowedMessage, Header, Headers, OwnedHeaders};

use crate::names;

/// The position of a received record, and the key that its dead letter keeps.
#[derive(Debug)]
pub(crate) struct Tag {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    key: Option<Vec<u8>>,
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
    /// The value, or `None` for a tombstone.
    pub(crate) payload: Option<Bytes>,
    /// The headers, until the producer takes them.
    pub(crate) headers: Option<OwnedHeaders>,
    /// The size of the key, the value and the headers.
    pub(crate) bytes: usize,
}

impl Record {
    /// Encodes `message`. If it is a dead letter, `original` is the record that failed.
    pub(crate) fn new(destination: &Destination, message: &Message, original: Option<&Tag>) -> Self {
        let encoded = plain::encode(message);
        let properties = message.properties();
        let key = match (original, message.group_id(), properties.get(BINARY_KEY)) {
            (Some(tag), ..) => tag.key.clone(),
            (None, Some(group), _) => Some(Vec::from(group)),
            (None, None, Some(Value::Bytes(key))) => Some(key.to_vec()),
            (None, None, _) => None,
        };
        let mut bytes = key.as_ref().map_or(0, Vec::len) + encoded.payload.len();
        let mut headers = OwnedHeaders::new_with_capacity(encoded.headers.len());
        for (name, value) in &encoded.headers {
            if name == GROUP_ID || name == BINARY_KEY {
                continue;
            }
            let value: &[u8] = match properties.get(name) {
                // A header can be binary, so only the bytes that could be mistaken for text stay escaped.
                Some(Value::Bytes(binary)) if str::from_utf8(binary).is_err() => binary,
                _ => value.as_bytes(),
            };
            bytes += name.len() + value.len();
            headers = headers.insert(Header { key: name, value: Some(value) });
        }
        for (name, value) in spring::headers(message) {
            bytes += name.len() + value.len();
            headers = headers.insert(Header { key: name, value: Some(&value) });
        }
        let envelope = Envelope {
            destination: destination.clone(),
            topic: names::topic(destination),
            message_id: message.headers().message_id.clone(),
        };
        let payload = if matches!(message.body(), Body::Empty) { None } else { Some(encoded.payload) };
        Self { envelope, key, payload, headers: Some(headers), bytes }
    }
}

pub(crate) fn decode(destination: &Destination, record: &BorrowedMessage<'_>) -> Incoming<Tag> {
    let (partition, offset) = (record.partition(), record.offset());
    let payload = record.payload().unwrap_or_default();
    let mut message = plain::decode(destination.clone(), read_headers(record), payload);
    spring::adopt_headers(&mut message);
    if record.payload().is_none()
        && let Ok(body) = message.body_mut()
    {
        *body = Body::Empty;
    }
    if let Some(key) = record.key() {
        let properties = message.properties_mut_unchecked();
        match str::from_utf8(key) {
            Ok(group) => properties.set_unchecked(GROUP_ID, group.into()),
            Err(_) => properties.set_unchecked(BINARY_KEY, key.to_vec().into()),
        }
    }

    let headers = message.headers_mut();
    let millis = record.timestamp().to_millis().unwrap_or(0).max(0) as u64;
    if headers.timestamp == Timestamp(0) {
        headers.timestamp = Timestamp(millis);
    }
    if headers.message_id.is_none() {
        // An inbox needs the same id for each delivery. The time distinguishes the records of a recreated topic.
        let producer = format!("ID:KAFKA:{}:{millis}:{partition}", record.topic()).into();
        headers.message_id = Some(MessageId { producer, sequence: offset as u64 });
    }

    let incoming = Incoming::new(Tag { partition, offset, key: record.key().map(Vec::from) }, message);
    match record.key() {
        Some(key) => incoming.with_key(key),
        None => incoming,
    }
}

fn read_headers<'a>(record: &'a BorrowedMessage<'_>) -> Vec<(&'a str, &'a [u8])> {
    let Some(headers) = record.headers() else { return Vec::new() };
    let mut entries = Vec::with_capacity(headers.count());
    for index in 0..headers.count() {
        // `rdkafka` panics if a name is not UTF-8. One such record must not stop its partition forever.
        if let Ok(header) = catch_unwind(move || headers.get(index)) {
            entries.push((header.key, header.value.unwrap_or_default()));
        }
    }
    entries
}
