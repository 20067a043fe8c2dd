//! Decides whether a message meets a condition. The same predicate is used wherever the message is
//! stored.

use std::collections::HashMap;
use std::fmt;

use corriere_core::{Body, Message};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::{Result, ServiceError};
use super::free_text;

const MAX_SEARCH_BYTES: usize = 1_000;
/// The maximum number of segments in a JSON Pointer. The limit is needed because the payload is
/// parsed again for each segment.
const MAX_POINTER_STEPS: usize = 32;

/// A condition on the content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Condition {
    /// The text is an id of the message, its group, or any part of its payload. Letter case and
    /// JSON's escapes make no difference.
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
            Self::Search(text) => free_text::is_in(message, text),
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
    /// Whether the text is a part of free text. It can then be in either letter case, and can be
    /// only a part of an id or a group.
    pub is_free_text: bool,
}

impl<'a> Prefilter<'a> {
    /// Returns the most selective filter that every message passes which meets `conditions`, for a
    /// database that compares bytes. Of free text, it therefore uses no letter.
    #[must_use]
    pub fn of(conditions: &'a [Condition]) -> Option<Self> {
        Self::choose(conditions, |it| is_plain(it) && !it.is_ascii_alphabetic())
    }

    /// Like [`Self::of`], for a database that can ignore the case of ASCII letters.
    #[must_use]
    pub fn ignoring_case(conditions: &'a [Condition]) -> Option<Self> {
        Self::choose(conditions, is_plain)
    }

    /// `is_comparable` says which characters of free text the database can look for.
    fn choose(conditions: &'a [Condition], is_comparable: fn(char) -> bool) -> Option<Self> {
        let of_one = |condition: &'a Condition| {
            let (text, may_be_escaped) = match condition {
                Condition::Search(text) => (longest_run(text, is_comparable)?, true),
                Condition::Group(text) if text.chars().all(is_plain) => (text.as_str(), false),
                Condition::Field { json, .. } if !json.contains('\\') => {
                    (longest_run(json, is_plain)?, true)
                }
                _ => return None,
            };
            Some(Self {
                text,
                may_be_escaped,
                is_free_text: matches!(condition, Condition::Search(_)),
            })
        };
        let filters = conditions.iter().filter_map(of_one);
        filters.max_by_key(|it| it.text.len())
    }
}

/// Returns whether headers store `character` as it is, and JSON can escape it only with `\u00`.
fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.:@".contains(character)
}

fn longest_run(text: &str, belongs: fn(char) -> bool) -> Option<&str> {
    let runs = text.split(|it| !belongs(it)).filter(|run| !run.is_empty());
    runs.max_by_key(|run| run.len())
}

/// Returns the text that [`Condition::Property`] compares, if the message has the property.
#[must_use]
pub fn property_text(message: &Message, name: &str) -> Option<String> {
    message.properties().get(name).map(ToString::to_string)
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
