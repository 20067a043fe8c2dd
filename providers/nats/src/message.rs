//! Converts between JMS messages and NATS messages.

use std::borrow::Cow;
use std::sync::Arc;

use async_nats::header::{NATS_MESSAGE_ID, NATS_SCHEDULE, NATS_SCHEDULE_TARGET};
use async_nats::{HeaderMap, HeaderName, HeaderValue, Subject};
use bytes::Bytes;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::message::{DUPLICATE_ID, NativeRecord};
use corriere_core::provider::ProviderError;
use corriere_core::schedule::DELAY;
use corriere_core::{Clock, Destination, Message, MessageId, Schedule, Timestamp};
use corriere_provider_kit::plain::{self, Amendment};

use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::error::rejected;
use crate::names;

/// The prefix of the headers that instruct the server. They apply to one send, so a forwarded
/// message must not keep them.
const SERVER_HEADER_PREFIX: &str = "Nats-";
/// The prefix under which a dead letter keeps those headers.
const SAVED_HEADER_PREFIX: &str = "dlq-";
/// The header that tells other clients where to publish a reply.
const REPLY_SUBJECT: &str = "jms-reply-subject";
/// The header of a dead letter that has [`Original::encoded_headers`].
const ORIGINAL_HEADERS: &str = "dlqOriginalHeaders";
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
    pub(crate) is_dead_letter: bool,
    /// The headers for a dead letter that is too large with those that describe its failure.
    fallback_headers: Option<HeaderMap>,
    /// A wildcard whose one stream should store a dead letter, so that a listener does not create
    /// one for each subject.
    pub(crate) wildcard: Option<Destination>,
}

/// What a dead letter needs of the message that it replaces.
pub(crate) struct Original {
    pub(crate) message: Arc<Message>,
    /// The wildcard that the message has matched.
    pub(crate) wildcard: Option<Destination>,
    /// The headers in Base64, if the message has them only in a repaired form.
    pub(crate) encoded_headers: Option<String>,
}

impl Record {
    pub(crate) fn encode(
        connection: &Connection,
        destination: &Destination,
        message: &Message,
    ) -> Result<Self, ProviderError> {
        let record = Self::for_send(
            &connection.endpoint,
            connection.unique_id(),
            destination,
            message,
        )?;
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
        let mut headers =
            kept_headers(destination, message).unwrap_or_else(|| encode_headers(message));
        if let Some(reply_to) = &message.headers().reply_to {
            headers.insert(REPLY_SUBJECT, endpoint.subjects.of(reply_to));
        }

        let mut record = Self::new(endpoint, unique_id, destination, message, headers);
        if let Some(id) = record.headers.get(DUPLICATE_ID) {
            // A duplicate id applies to one destination, but a stream can hold several.
            let id = format!("{} {id}", record.subject);
            record.headers.insert(NATS_MESSAGE_ID, id);
        }

        if let Some(due) = due_time(message)? {
            if destination.is_temporary() {
                return Err(rejected(
                    "a message to a temporary destination cannot be delayed",
                ));
            }
            record.headers.insert(NATS_SCHEDULE, format!("@at {due}"));
            record
                .headers
                .insert(NATS_SCHEDULE_TARGET, record.subject.as_str());
            record.is_delayed = true;
        }
        Ok(record)
    }

    /// Encodes a dead letter, which keeps the raw headers of its `original`.
    pub(crate) fn dead_letter(
        connection: &Connection,
        destination: &Destination,
        letter: &Message,
        original: &Original,
    ) -> Result<Self, ProviderError> {
        let native = NativeRecord::from(&*original.message);
        let raw = text_headers(&native).unwrap_or_default();
        let amendment = plain::amend(application_headers(&raw), &original.message, letter);
        let mut headers = amended(&raw, amendment);
        let mut fallback = HeaderMap::new();
        for &(name, value) in &raw {
            if name.starts_with(SERVER_HEADER_PREFIX) {
                headers.append(format!("{SAVED_HEADER_PREFIX}{name}"), value);
            } else if name != plain::EXPIRATION {
                fallback.append(name, value);
            }
        }

        if let Some(encoded) = &original.encoded_headers {
            headers.insert(ORIGINAL_HEADERS, encoded.as_str());
        }
        let mut record = Self::new(
            &connection.endpoint,
            connection.unique_id(),
            destination,
            letter,
            headers,
        );
        record.fallback_headers = Some(fallback);
        if let Some(Ok(queues)) = original
            .wildcard
            .as_ref()
            .map(Destination::default_dead_letter_queue)
            && names::covers(queues.name(), destination.name())
        {
            record.wildcard = Some(queues);
        }

        let limit = connection.client.max_payload();
        if record.check_size(limit, 0).is_err() && record.shrink() {
            record.check_size(limit, 0)?;
        }
        Ok(record)
    }

    /// Removes the description of the failure from a dead letter. Returns `false` if there is
    /// nothing to remove.
    pub(crate) fn shrink(&mut self) -> bool {
        let Some(headers) = self.fallback_headers.take() else {
            return false;
        };
        tracing::warn!(destination = %self.destination, "omitting the `dlq` headers of a dead letter that is too large");
        self.headers = headers;
        true
    }

    fn new(
        endpoint: &Endpoint,
        unique_id: String,
        destination: &Destination,
        message: &Message,
        mut headers: HeaderMap,
    ) -> Self {
        // The id makes it safe to repeat a send that was not confirmed.
        if headers.get(NATS_MESSAGE_ID).is_none() {
            headers.insert(NATS_MESSAGE_ID, unique_id);
        }
        Self {
            destination: destination.clone(),
            message_id: message.headers().message_id.clone(),
            subject: endpoint.subjects.of(destination).into(),
            headers,
            payload: plain::payload(message.body()),
            is_delayed: false,
            is_dead_letter: false,
            fallback_headers: None,
            wildcard: None,
        }
    }

    fn check_size(&self, limit: usize, spare_bytes: usize) -> Result<(), ProviderError> {
        let lines =
            entries(&self.headers).map(|(name, value)| name.len() + value.len() + ": \r\n".len());
        let frame = if self.headers.is_empty() {
            ""
        } else {
            "NATS/1.0\r\n\r\n"
        };
        let header_bytes = frame.len() + lines.sum::<usize>() + spare_bytes;
        let bytes = header_bytes + self.payload.len();
        let excess = if header_bytes > MAX_HEADER_BYTES {
            format!("{header_bytes} bytes of headers, but JetStream allows {MAX_HEADER_BYTES}")
        } else if bytes > limit {
            format!("{bytes} bytes, but the server's `max_payload` is {limit}")
        } else {
            return Ok(());
        };
        Err(rejected(format!(
            "the message to {} has {excess}",
            self.destination
        )))
    }
}

fn encode_headers(message: &Message) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in plain::encode(message).headers {
        match name {
            // A listener that forwards the message must not delay it again.
            _ if name == DELAY => {}
            Cow::Borrowed(name) => headers.insert(HeaderName::from_static(name), value),
            Cow::Owned(name) => headers.insert(name, value),
        }
    }
    headers
}

/// Returns the headers for a message on which `keep_native_record` was called.
fn kept_headers(destination: &Destination, message: &Message) -> Option<HeaderMap> {
    let mut raw = text_headers(message.native_record()?)?;
    raw.retain(|(name, _)| ![REPLY_SUBJECT, plain::DESTINATION].contains(name));
    let original = plain::decode(
        destination.clone(),
        application_headers(&raw),
        &plain::payload(message.body()),
    );
    let mut amendment = plain::amend(application_headers(&raw), &original, message);
    amendment
        .added
        .retain(|(name, _)| name != DELAY && name != plain::DESTINATION);
    let mut headers = amended(&raw, amendment);
    headers.insert(plain::DESTINATION, destination.name());
    Some(headers)
}

/// Returns the headers of `record`, unless it comes from another broker and has one that NATS
/// cannot represent.
fn text_headers(record: &NativeRecord) -> Option<Vec<(&str, &str)>> {
    let headers = record.headers().map(|(name, value)| {
        let value = str::from_utf8(value?).ok()?;
        (name.parse::<HeaderName>().is_ok() && !value.contains('\n')).then_some((name, value))
    });
    headers.collect()
}

fn amended(raw: &[(&str, &str)], Amendment { removed, added }: Amendment) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for &(name, value) in raw {
        if !name.starts_with(SERVER_HEADER_PREFIX) && !removed.iter().any(|other| other == name) {
            headers.append(name, value);
        }
    }
    for (name, value) in added {
        headers.append(&*name, value);
    }
    headers
}

/// Returns the time of the delivery, or `None` if it is immediate.
fn due_time(message: &Message) -> Result<Option<jiff::Timestamp>, ProviderError> {
    let Some(schedule) = Schedule::of(message)? else {
        return Ok(None);
    };
    if schedule.is_recurring() {
        return Err(rejected(
            "the NATS provider can delay a message, but cannot repeat it; use a recurring job",
        ));
    }
    let now = Clock::system().now();
    let due = schedule
        .start
        .unwrap_or(now)
        .saturating_add(schedule.delay.unwrap_or_default());
    if due <= now {
        return Ok(None);
    }
    server_time(due).map(Some)
}

/// Converts a time that the server must be able to represent.
pub(crate) fn server_time(time: Timestamp) -> Result<jiff::Timestamp, ProviderError> {
    let millis = i64::try_from(time.0).unwrap_or(i64::MAX);
    match jiff::Timestamp::from_millisecond(millis) {
        Ok(time) if millis <= MAX_DUE_MILLIS => Ok(time),
        _ => Err(rejected("NATS cannot represent a time after the year 2261")),
    }
}

pub(crate) fn decode(destination: Destination, headers: &HeaderMap, payload: &[u8]) -> Message {
    let headers = entries(headers).filter(|(name, _)| is_for_application(name));
    plain::decode(
        destination,
        headers.map(|(name, value)| (name, value.as_bytes())),
        payload,
    )
}

fn application_headers<'a>(
    raw: &[(&'a str, &'a str)],
) -> impl Iterator<Item = (&'a str, &'a [u8])> {
    raw.iter()
        .filter(|(name, _)| is_for_application(name))
        .map(|&(name, value)| (name, value.as_bytes()))
}

fn is_for_application(name: &str) -> bool {
    !name
        .strip_prefix(SAVED_HEADER_PREFIX)
        .unwrap_or(name)
        .starts_with(SERVER_HEADER_PREFIX)
        && name != REPLY_SUBJECT
}

fn entries(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    headers.iter().flat_map(|(name, values)| {
        let name: &str = name.as_ref();
        values
            .iter()
            .map(HeaderValue::as_str)
            .map(move |value| (name, value))
    })
}

/// What JetStream says about a delivery in the subject for its acknowledgement.
#[derive(Debug, PartialEq)]
pub(crate) struct Metadata {
    /// The number of deliveries, including this one.
    pub(crate) deliveries: u32,
    /// The position in the stream.
    pub(crate) sequence: u64,
    /// The number of this delivery among all deliveries of the consumer.
    pub(crate) consumer_sequence: u64,
    pub(crate) stored_at_nanos: u64,
}

impl Metadata {
    /// Parses
    /// `$JS.ACK.[DOMAIN.ACCOUNT.]STREAM.CONSUMER.DELIVERIES.SEQUENCE.CONSUMER_SEQUENCE.TIME.PENDING`.
    pub(crate) fn parse(subject: &str) -> Option<Self> {
        let segments = Vec::from_iter(subject.strip_prefix("$JS.ACK.")?.split('.'));
        let ([_, _, deliveries, sequence, number, time, _]
        | [_, _, _, _, deliveries, sequence, number, time, _, ..]) = segments.as_slice()
        else {
            return None;
        };
        Some(Self {
            deliveries: deliveries.parse().ok()?,
            sequence: sequence.parse().ok()?,
            consumer_sequence: number.parse().ok()?,
            stored_at_nanos: time.parse().ok()?,
        })
    }

    /// Gives a message its native record. Another client's message also gets a timestamp and an id,
    /// which are the same in each delivery.
    pub(crate) fn complete(
        &self,
        message: &mut Message,
        stream: &str,
        subject: &str,
        raw: &HeaderMap,
    ) {
        let stored_at = Timestamp(self.stored_at_nanos / 1_000_000);
        let mut record =
            NativeRecord::new(subject.into(), None, self.sequence, Some(stored_at), None);
        for (name, value) in entries(raw) {
            record.push_header(name, Some(value.as_bytes()));
        }
        message.set_native_record(record);
        let headers = message.headers_mut();
        if headers.message_id.is_none() {
            // The sequence starts again if the stream is recreated, so it does not suffice for an
            // inbox.
            let producer = format!("ID:NATS:{stream}-{}", self.stored_at_nanos).into();
            headers.message_id = Some(MessageId::new(producer, self.sequence));
        }
        if headers.timestamp == Timestamp(0) {
            headers.timestamp = stored_at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_read_with_and_without_a_domain() {
        for subject in [
            "$JS.ACK.s.c.1.2.3.4.5",
            "$JS.ACK._.account.s.c.1.2.3.4.5.extra",
        ] {
            assert_eq!(
                Metadata::parse(subject),
                Some(Metadata {
                    deliveries: 1,
                    sequence: 2,
                    consumer_sequence: 3,
                    stored_at_nanos: 4
                })
            );
        }
    }
}
