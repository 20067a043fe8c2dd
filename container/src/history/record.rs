//! The encoded form of an attempt, which the rings and the table share.

use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_core::codec::message::{decode_message, encode_message};
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Message, Timestamp};
use corriere_templates::send_middleware::{Certainty, SentMessage};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

/// The size of the largest payload that is kept, with its properties.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// The length of the longest id that is kept without its payload, and of the longest error.
const MAX_TEXT_BYTES: usize = 1 << 10;
/// The memory of a record besides its `details` and `message`, with its place in a ring.
const OVERHEAD_BYTES: usize = 256;

/// One attempt at a message, or a [`Gap`]. Each field is a column of the table.
#[derive(Debug)]
pub struct Record {
    /// The name of the listener's service and the listener's id, separated by a space.
    pub listener: Arc<str>,
    /// The time at which the attempt got its outcome.
    pub ended_at: Timestamp,
    /// The time after which the record is no longer shown.
    pub expires_at: Timestamp,
    /// The hash of the message's key, or 0 if it has none. A gap has a negative hash.
    pub key_hash: i64,
    /// The size of the payload if it was too large to keep, and otherwise 0.
    pub dropped_bytes: i64,
    /// The other facts about the attempt, as JSON.
    pub details: Vec<u8>,
    /// The message in the journal's encoding. A copy pins neither a session nor a network buffer.
    pub message: Bytes,
}

/// The content of [`Record::details`]. Other releases read it too, so only add optional fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    pub(crate) key: Option<String>,
    /// The `JMSMessageID`, if it differs from the key. A database cannot search the encoded message
    /// for it.
    pub(crate) message_id: Option<String>,
    pub(crate) instance: String,
    pub(crate) attempt: u32,
    pub(crate) duration_us: u64,
    pub(crate) outcome: String,
    pub(crate) error: Option<String>,
    pub(crate) is_dead_letter: bool,
    pub(crate) batch_size: usize,
    pub(crate) outputs: Vec<Output>,
    pub(crate) omitted_outputs: u64,
}

/// A message that an attempt has sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Output {
    pub(crate) destination: String,
    pub(crate) key: String,
    /// Whether the send belongs to a part of the call that has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_doubtful: bool,
}

impl From<&SentMessage> for Output {
    fn from(sent: &SentMessage) -> Self {
        Self {
            destination: sent.destination.to_string(),
            key: sent.kept_key.clone().unwrap_or_else(|| sent.id.to_string()),
            is_doubtful: sent.certainty == Certainty::Doubtful,
        }
    }
}

/// A period for which the history of a listener lacks records.
///
/// The records were dropped because the listener's buffer was full, or because the database did not
/// accept them. Other records of the same period may exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The id of the listener.
    pub listener: &'static str,
    /// The end of the first attempt whose record was dropped.
    pub from: Timestamp,
    /// The end of the last attempt whose record was dropped.
    pub until: Timestamp,
    /// The number of dropped records.
    pub records: u64,
}

/// The content of [`Record::details`] for a gap, which ends at [`Record::ended_at`].
#[derive(Serialize, Deserialize)]
struct GapDetails {
    from: u64,
    records: u64,
}

impl Gap {
    /// Extends the gap, so that it also covers `other`.
    pub(crate) fn merge(&mut self, other: Self) {
        self.from = self.from.min(other.from);
        self.until = self.until.max(other.until);
        self.records = self.records.saturating_add(other.records);
    }
}

impl Record {
    pub(super) fn of_attempt(
        listener: &Arc<str>,
        ended_at: Timestamp,
        retention: Duration,
        message: &Message,
        mut details: Details,
    ) -> Self {
        details.key.take_if(|key| !is_short(key));
        details.message_id.take_if(|id| !is_short(id));
        if let Some(error) = &mut details.error {
            error.truncate(error.floor_char_boundary(MAX_TEXT_BYTES));
        }

        let payload_bytes = message.body().size() + message.properties().size();
        let (encoded, dropped_bytes) = match encode_whole(message, payload_bytes) {
            Some(encoded) => (encoded, 0),
            None => (
                encode_ids(message, details.key.as_deref()),
                payload_bytes.max(1) as i64,
            ),
        };
        Self {
            listener: Arc::clone(listener),
            ended_at,
            expires_at: ended_at.saturating_add(retention),
            key_hash: details.key.as_deref().map_or(0, hash),
            dropped_bytes,
            details: to_json(&details),
            message: encoded.into_boxed_slice().into(),
        }
    }

    pub(super) fn of_gap(listener: &Arc<str>, retention: Duration, gap: Gap) -> Self {
        Self {
            listener: Arc::clone(listener),
            ended_at: gap.until,
            expires_at: gap.until.saturating_add(retention),
            key_hash: gap_hash(listener),
            dropped_bytes: 0,
            details: to_json(&GapDetails {
                from: gap.from.0,
                records: gap.records,
            }),
            message: Bytes::new(),
        }
    }

    /// Returns the attempt, or `None` if the record is a gap or is damaged.
    pub(crate) fn attempt(&self) -> Option<(Details, Message)> {
        let message = decode_message(&self.message)?;
        Some((self.parse_details()?, message))
    }

    /// Returns the gap of the listener `id`, or `None` if the record is no gap.
    pub(crate) fn gap(&self, id: &'static str) -> Option<Gap> {
        let GapDetails { from, records } = self.parse_details()?;
        Some(Gap {
            listener: id,
            from: Timestamp(from),
            until: self.ended_at,
            records,
        })
    }

    pub(super) fn size(&self) -> usize {
        OVERHEAD_BYTES + self.details.len() + self.message.len()
    }

    fn parse_details<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_slice(&self.details).ok()
    }
}

/// Returns the positive hash of a key. The table stores it, so it must be the same in every
/// release.
pub(crate) fn hash(text: &str) -> i64 {
    let mut hasher = SipHasher24::new();
    hasher.write(text.as_bytes());
    (hasher.finish() >> 1) as i64 | 1
}

/// Returns the [`Record::key_hash`] of the gaps of `listener`, which no message has.
pub(super) fn gap_hash(listener: &str) -> i64 {
    -hash(listener)
}

fn is_short(text: &str) -> bool {
    text.len() <= MAX_TEXT_BYTES
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::to_vec(value).expect("the details are strings and numbers");
    json.shrink_to_fit();
    json
}

/// Encodes `message`, unless it is too large. A payload is never shortened, because a redactor
/// could not find the secrets in a part of it.
fn encode_whole(message: &Message, payload_bytes: usize) -> Option<Vec<u8>> {
    if payload_bytes > MAX_PAYLOAD_BYTES {
        return None;
    }
    let mut encoded = Vec::with_capacity(payload_bytes + OVERHEAD_BYTES);
    encode_message(&mut encoded, message)?;
    // The sender can also make the headers large.
    (encoded.len() <= 2 * MAX_PAYLOAD_BYTES).then_some(encoded)
}

/// Encodes an empty message that has the ids, the destination and the time of `message`.
fn encode_ids(message: &Message, key: Option<&str>) -> Vec<u8> {
    let original = message.headers();
    let mut empty = Message::new(Body::Empty);
    let headers = empty.headers_mut();
    headers.destination.clone_from(&original.destination);
    headers.timestamp = original.timestamp;
    headers.delivery_mode = original.delivery_mode;
    headers.priority = original.priority;
    headers.correlation_id = original.correlation_id.clone().filter(|id| is_short(id));
    let id = original.jms_message_id().filter(|id| is_short(id));
    headers.preserved_id = id.map(Into::into);
    if let Some(key) = key
        && headers.preserved_id.as_deref() != Some(key)
    {
        let properties = empty.properties_mut_unchecked();
        properties.set_unchecked(MESSAGE_KEY, key.into());
    }

    let mut encoded = Vec::new();
    encode_message(&mut encoded, &empty).expect("the ids are short");
    encoded
}
