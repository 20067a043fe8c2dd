//! Decides whether a message meets a condition. The same predicate is used wherever the message is
//! stored.

use std::collections::HashMap;
use std::fmt;

use corriere_core::schedule::JOB_ID;
use corriere_core::{Body, Message, Value, identity};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::{Result, ServiceError};

const MAX_SEARCH_BYTES: usize = 1_000;
/// The maximum number of segments in a JSON Pointer. The limit is needed because the payload is
/// parsed again for each segment.
const MAX_POINTER_STEPS: usize = 32;

/// A condition on the content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Condition {
    /// The text is the message id, the correlation id, the group, or any part of the payload.
    Search(String),
    /// The message has exactly this group.
    Group(String),
    /// A property has exactly this value.
    Property {
        /// The name of the property.
        name: String,
        /// The value as text, whatever the type of the property.
        text: String,
    },
    /// The payload is JSON, and one of its fields has exactly this scalar value.
    Field {
        /// The location of the field, as a JSON Pointer (RFC 6901).
        pointer: String,
        /// The value as JSON text. It is kept as text because parsing a number could lose digits.
        json: String,
    },
}

impl Condition {
    pub(super) fn field(pointer: String, value: impl Serialize) -> Self {
        // An empty text is not JSON, so a value that cannot be serialised is rejected later.
        let json = serde_json::to_string(&value).unwrap_or_default();
        Self::Field { pointer, json }
    }

    /// Checks that the condition is well-formed.
    ///
    /// # Errors
    /// Returns [`ServiceError::Invalid`], which says what is expected.
    pub fn check(&self) -> Result<()> {
        let problem = match self {
            Self::Search(text)
                if text.is_empty() || text.len() > MAX_SEARCH_BYTES || text.contains('\0') =>
            {
                format!("a search must have 1 to {MAX_SEARCH_BYTES} bytes, and no NUL")
            }
            Self::Field { pointer, .. } if !is_pointer(pointer) => format!(
                "the field `{pointer:.200}` must be a JSON Pointer with up to {MAX_POINTER_STEPS} \
                 steps, such as `/customer/id`"
            ),
            Self::Field { pointer, json } if Scalar::parse(json).is_none() => format!(
                "the value for the field `{pointer:.200}` must be a JSON string, number, boolean \
                 or null"
            ),
            _ => return Ok(()),
        };
        Err(ServiceError::Invalid(problem))
    }

    /// Returns whether `message` meets the condition.
    #[must_use]
    pub fn matches(&self, message: &Message) -> bool {
        match self {
            Self::Search(text) => is_found_by(message, text),
            Self::Group(group) => message.group_id() == Some(group),
            Self::Property { name, text } => property_text(message, name).as_ref() == Some(text),
            Self::Field { pointer, json } => {
                let found = scalar_at(message, pointer);
                found.is_some() && found == Scalar::parse(json)
            }
        }
    }
}

impl fmt::Display for Condition {
    /// Writes the condition as a clause that can follow the words "the messages". Long values are
    /// truncated.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Search(text) => write!(f, "that contain `{text:.200}`"),
            Self::Group(group) => write!(f, "whose group is `{group:.200}`"),
            Self::Property { name, text } => {
                write!(f, "whose property `{name:.200}` is `{text:.200}`")
            }
            Self::Field { pointer, json } => {
                write!(f, "whose field `{pointer:.200}` is `{json:.200}`")
            }
        }
    }
}

/// A coarse filter that a database can apply, so that this process need not read every message.
#[derive(Clone, Copy, Debug)]
pub struct Prefilter<'a> {
    /// A text that each wanted message has in its payload, its ids or its group.
    pub text: &'a str,
    /// Whether a payload may have the text in JSON's `\u00` escapes.
    pub may_be_escaped: bool,
}

impl<'a> Prefilter<'a> {
    /// Returns the most selective filter that every message passes which meets `conditions`.
    #[must_use]
    pub fn of(conditions: &'a [Condition]) -> Option<Self> {
        let filters = conditions.iter().filter_map(Self::of_one);
        filters.max_by_key(|it| it.text.len())
    }

    fn of_one(condition: &'a Condition) -> Option<Self> {
        let is_plain =
            |character: char| character.is_ascii_alphanumeric() || "-_.:@".contains(character);
        let (text, may_be_escaped) = match condition {
            Condition::Search(text) => (text.as_str(), false),
            Condition::Group(text) if text.chars().all(is_plain) => (text.as_str(), false),
            Condition::Field { json, .. } if !json.contains('\\') => {
                let parts = json.split(|it| !is_plain(it));
                (parts.max_by_key(|part| part.len())?, true)
            }
            _ => return None,
        };
        Some(Self {
            text,
            may_be_escaped,
        })
    }
}

/// Returns the text that [`Condition::Property`] compares, if the message has the property.
#[must_use]
pub fn property_text(message: &Message, name: &str) -> Option<String> {
    message.properties().get(name).map(ToString::to_string)
}

fn is_found_by(message: &Message, text: &str) -> bool {
    let is_in_payload = match message.body() {
        Body::Text(Some(payload)) => payload.contains(text),
        Body::Bytes(payload) => String::from_utf8_lossy(payload.as_bytes()).contains(text),
        _ => false,
    };
    is_in_payload
        || message.group_id() == Some(text)
        || message.headers().correlation_id.as_deref() == Some(text)
        || message.headers().jms_message_id().as_deref() == Some(text)
        || (text.starts_with("ID:") && was_sent_as(message, text))
}

/// Returns whether the send of `message` has returned `id`. An outbox and the listing of a
/// scheduler show the message under another id.
fn was_sent_as(message: &Message, id: &str) -> bool {
    message.properties().get(JOB_ID).and_then(Value::as_str) == Some(id)
        || identity::history_key(message).as_deref() == Some(id)
}

/// A JSON value that is neither an object nor an array.
#[derive(PartialEq)]
enum Scalar<'a> {
    /// A string with its escape sequences decoded, because different senders escape different
    /// characters.
    String(String),
    /// A number, a boolean or null, as it is written.
    Literal(&'a str),
}

impl<'a> Scalar<'a> {
    fn parse(json: &'a str) -> Option<Self> {
        let json = serde_json::from_str::<&RawValue>(json).ok()?.get();
        match json.chars().next()? {
            '{' | '[' => None,
            '"' => serde_json::from_str(json).ok().map(Self::String),
            _ => Some(Self::Literal(json)),
        }
    }
}

fn is_pointer(text: &str) -> bool {
    let has_valid_escapes = text
        .split('~')
        .skip(1)
        .all(|rest| rest.starts_with(['0', '1']));
    (text.is_empty() || text.starts_with('/'))
        && has_valid_escapes
        && text.matches('/').count() <= MAX_POINTER_STEPS
}

/// Returns the scalar at `pointer` in the payload.
///
/// This function avoids `serde_json::Value`, because that type rounds large numbers. After
/// rounding, two different ids could compare as equal.
fn scalar_at<'a>(message: &'a Message, pointer: &str) -> Option<Scalar<'a>> {
    let mut json: &str = match message.body() {
        Body::Text(Some(payload)) => payload,
        Body::Bytes(payload) => str::from_utf8(payload.as_bytes()).ok()?,
        _ => return None,
    };

    for step in pointer.split('/').skip(1) {
        json = child(json, &step.replace("~1", "/").replace("~0", "~"))?.get();
    }
    Scalar::parse(json)
}

/// Returns the field `key` of an object, or the element of an array at the index `key`.
fn child<'a>(json: &'a str, key: &str) -> Option<&'a RawValue> {
    if json.trim_start().starts_with('[') {
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return elements.get(key.parse::<usize>().ok()?).copied();
    }
    serde_json::from_str::<HashMap<String, &RawValue>>(json)
        .ok()?
        .remove(key)
}
