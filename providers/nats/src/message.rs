//! Converts between JMS messages and NATS messages.

use std::borrow::Cow;

use async_nats::header::{NATS_MESSAGE_ID, NATS_SCHEDULE, NATS_SCHEDULE_TARGET};
use async_nats::{HeaderMap, HeaderName, HeaderValue, Subject};
use bytes::Bytes;
use corriere_core::message::DUPLICATE_ID;
use corriere_core::provider::ProviderError;
use corriere_core::schedule::DELAY;
use corriere_core::{Clock, Destination, Message, MessageId, Schedule, Timestamp};
use corriere_provider_kit::plain;

use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::error::rejected;

/// The prefix of the headers that instruct the server. They apply to one send, so a forwarded message must not keep them.
const SERVER_HEADER_PREFIX: &str = "Nats-";
/// The header that tells other clients where to publish a reply.
const REPLY_SUBJECT: &str = "jms-reply-subject";
/// The limit of JetStream for the headers of a message.
const MAX_HEADER_BYTES: usize = 65_535;
/// The latest time that the server's nanosecond clock can hold, in the year 2262.
const MAX_DUE_MILLIS: i64 = i64::MAX / 1_000_000;

/// A message that is ready to be published.
pub(crate) struct Record {
    pub(crate) destination: Destination,
    pub(crate) message_id: Option<MessageId>,
    pub(crate) subject: Subject,
    pub(crate) headers: HeaderMap,
    pub(crate) payload: Bytes,
    pub(crate) is_delayed: bool,
}

impl Record {
    pub(crate) fn encode(
        connection: &Connection,
        destination: &Destination,
        message: &Message,
    ) -> Result<Self, ProviderError> {
        let record = Self::for_send(&connection.endpoint, connection.unique_id(), destination, message)?;
        record.check_size(connection.client.max_payload(), 0)?;
        Ok(record)
    }

    /// Checks what [`Self::encode`] would, without a connection.
    pub(crate) fn check(
        endpoint: &Endpoint,
        destination: &Destination,
        message: &Message,
        spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        let record = Self::for_send(endpoint, String::new(), destination, message)?;
        record.check_size(endpoint.last_max_payload(), spare_bytes)
    }

    fn for_send(
        endpoint: &Endpoint,
        unique_id: String,
        destination: &Destination,
        message: &Message,
    ) -> Result<Self, ProviderError> {
        let mut record = Self::new(endpoint, unique_id, destination, message);
        if let Some(id) = record.headers.get(DUPLICATE_ID) {
            // A duplicate id applies to one destination, but a stream can hold several.
            let id = format!("{} {id}", record.subject);
            record.headers.insert(NATS_MESSAGE_ID, id);
        }
        if let Some(due) = due_time(message)? {
            if destination.is_temporary() {
                return Err(rejected("a message to a temporary destination cannot be delayed"));
            }
            record.headers.insert(NATS_SCHEDULE, format!("@at {due}"));
            record.headers.insert(NATS_SCHEDULE_TARGET, record.subject.as_str());
            record.is_delayed = true;
        }
        Ok(record)
    }

    /// Encodes a dead letter. If the failure's description does not fit, the letter gets the `original` headers.
    pub(crate) fn dead_letter(
        connection: &Connection,
        destination: &Destination,
        letter: &Message,
        original: &HeaderMap,
    ) -> Self {
        let mut record = Self::new(&connection.endpoint, connection.unique_id(), destination, letter);
        if let Err(error) = record.check_size(connection.client.max_payload(), 0) {
            tracing::warn!(%destination, %error, "omitting the `dlq` properties of a dead letter");
            record.headers = HeaderMap::new();
            for (name, value) in application_headers(original) {
                record.headers.append(name, value);
            }
        }
        record
    }

    fn new(endpoint: &Endpoint, unique_id: String, destination: &Destination, message: &Message) -> Self {
        let encoded = plain::encode(message);
        let mut headers = HeaderMap::new();
        for (name, value) in encoded.headers {
            // A listener that forwards the message must not delay it again.
            if name.starts_with(SERVER_HEADER_PREFIX) || name == DELAY {
                continue;
            }
            match name {
                Cow::Borrowed(name) => headers.insert(HeaderName::from_static(name), value),
                Cow::Owned(name) => headers.insert(name, value),
            }
        }
        if let Some(reply_to) = &message.headers().reply_to {
            headers.insert(REPLY_SUBJECT, endpoint.subjects.of(reply_to));
        }
        // The id makes it safe to repeat a send that was not confirmed.
        headers.insert(NATS_MESSAGE_ID, unique_id);
        Self {
            destination: destination.clone(),
            message_id: message.headers().message_id.clone(),
            subject: endpoint.subjects.of(destination).into(),
            headers,
            payload: encoded.payload,
            is_delayed: false,
        }
    }

    fn check_size(&self, limit: usize, spare_bytes: usize) -> Result<(), ProviderError> {
        let lines = entries(&self.headers).map(|(name, value)| name.len() + value.len() + ": \r\n".len());
        let header_bytes = "NATS/1.0\r\n\r\n".len() + lines.sum::<usize>() + spare_bytes;
        let bytes = header_bytes + self.payload.len();
        let excess = if header_bytes > MAX_HEADER_BYTES {
            format!("{header_bytes} bytes of headers, but JetStream allows {MAX_HEADER_BYTES}")
        } else if bytes > limit {
            format!("{bytes} bytes, but the server's `max_payload` is {limit}")
        } else {
            return Ok(());
        };
        Err(rejected(format!("the message to {} has {excess}", self.destination)))
    }
}

/// Returns the time of the delivery, or `None` if it is immediate.
fn due_time(message: &Message) -> Result<Option<jiff::Timestamp>, ProviderError> {
    let Some(schedule) = Schedule::of(message)? else { return Ok(None) };
    if schedule.is_recurring() {
        return Err(rejected(
            "the NATS provider can delay a message, but cannot repeat it; use a recurring job",
        ));
    }
    let now = Clock::system().now();
    let due = schedule.start.unwrap_or(now).saturating_add(schedule.delay.unwrap_or_default());
    if due <= now {
        return Ok(None);
    }
    let millis = i64::try_from(due.0).unwrap_or(i64::MAX);
    match jiff::Timestamp::from_millisecond(millis) {
        Ok(time) if millis <= MAX_DUE_MILLIS => Ok(Some(time)),
        _ => Err(rejected("the delivery time is after the year 2261")),
    }
}

pub(crate) fn decode(destination: Destination, headers: &HeaderMap, payload: &[u8]) -> Message {
    let headers = application_headers(headers).map(|(name, value)| (name, value.as_bytes()));
    plain::decode(destination, headers, payload)
}

fn application_headers(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    entries(headers).filter(|(name, _)| !name.starts_with(SERVER_HEADER_PREFIX) && *name != REPLY_SUBJECT)
}

fn entries(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    headers.iter().flat_map(|(name, values)| {
        let name: &str = name.as_ref();
        values.iter().map(HeaderValue::as_str).map(move |value| (name, value))
    })
}

/// What JetStream says about a delivery in the subject for its acknowledgement.
#[derive(Debug, PartialEq)]
pub(crate) struct Metadata {
    /// The number of deliveries, including this one.
    pub(crate) deliveries: u32,
    /// The position in the stream.
    pub(crate) sequence: u64,
    stored_at_nanos: u64,
}

impl Metadata {
    /// Parses `$JS.ACK.[DOMAIN.ACCOUNT.]STREAM.CONSUMER.DELIVERIES.SEQUENCE.CONSUMER_SEQUENCE.TIME.PENDING`.
    pub(crate) fn parse(subject: &str) -> Option<Self> {
        let segments = Vec::from_iter(subject.strip_prefix("$JS.ACK.")?.split('.'));
        let ([_, _, deliveries, sequence, _, time, _] | [_, _, _, _, deliveries, sequence, _, time, _, ..]) =
            segments.as_slice()
        else {
            return None;
        };
        Some(Self {
            deliveries: deliveries.parse().ok()?,
            sequence: sequence.parse().ok()?,
            stored_at_nanos: time.parse().ok()?,
        })
    }

    /// Gives another client's message a timestamp and an id, which are the same in each delivery.
    pub(crate) fn complete(&self, message: &mut Message, stream: &str) {
        let headers = message.headers_mut();
        if headers.message_id.is_none() {
            // The sequence starts again if the stream is recreated, so it does not suffice for an inbox.
            let producer = format!("ID:NATS:{stream}-{}", self.stored_at_nanos).into();
            headers.message_id = Some(MessageId { producer, sequence: self.sequence });
        }
        if headers.timestamp == Timestamp(0) {
            headers.timestamp = Timestamp(self.stored_at_nanos / 1_000_000);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_read_with_and_without_a_domain() {
        for subject in ["$JS.ACK.s.c.1.2.3.4.5", "$JS.ACK._.account.s.c.1.2.3.4.5.extra"] {
            assert_eq!(
                Metadata::parse(subject),
                Some(Metadata { deliveries: 1, sequence: 2, stored_at_nanos: 4 })
            );
        }
    }
}
