//! The types that describe dead letters, and the parameters of an action on them.

use std::collections::HashSet;

use corriere_core::internal::MessageInternals;
use corriere_core::message::{MAX_HEADER_BYTES, amqp_sections, set_amqp_sections};
use corriere_core::{Body, Destination, Message, Timestamp, Value};
use easy_ext::ext;

use super::error::{Problem, Result};

/// A listener's dead letters, counted and grouped by their cause.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Causes {
    /// The number of dead letters.
    ///
    /// If the letters [cannot be listed](Self::can_list), the number includes other listeners'
    /// letters in the same queue.
    pub messages: u64,
    /// Whether all letters have been examined. If not, `messages` and `groups` are lower bounds.
    pub is_complete: bool,
    /// Up to 100 causes, the most frequent first. Empty unless the letters can be listed.
    pub groups: Vec<CauseGroup>,
    /// Whether the letters can be listed, searched and selected. If they cannot, an action can only
    /// take them in order, starting with the oldest.
    pub can_list: bool,
    /// The dead-letter queues that are searched for the letters.
    pub queues: Vec<Destination>,
    /// Whether the application moves the letters from `queues` into its data source.
    pub is_collected: bool,
    /// Advice on what to configure or repair, so that more letters can be shown or more actions
    /// become possible.
    pub advice: Option<String>,
}

/// What can be done with the letters of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// The letters can be counted, listed, searched, and retried or deleted in any order.
    Full,
    /// The broker cannot be browsed. The letters can be counted, but can only be retried or deleted
    /// in order, starting with the oldest.
    Ordered,
}

/// The dead letters of one listener that have the same cause.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CauseGroup {
    /// The first line of the error, with `#` in the place of each number or id.
    pub cause: String,
    /// The number of letters.
    pub messages: u64,
    /// The time of the latest failure, or `None` if the broker does not record it.
    pub last_failed_at: Option<Timestamp>,
}

impl CauseGroup {
    /// The maximum number of groups in [`Causes`].
    #[doc(hidden)]
    pub const LIMIT: usize = 100;
}

/// The methods of [`CauseGroup`] that only Corriere's own crates call.
#[ext(CauseGroupInternals)]
pub impl CauseGroup {
    /// Creates a group.
    fn new(cause: String, messages: u64, last_failed_at: Option<Timestamp>) -> Self {
        Self {
            cause,
            messages,
            last_failed_at,
        }
    }
}

/// The result of counting dead letters.
#[derive(Clone, Debug, Default)]
pub struct LetterCounts {
    /// The number of letters that were examined.
    pub count: u64,
    /// Whether all letters were examined.
    pub is_complete: bool,
    /// The most frequent causes, in descending order.
    pub groups: Vec<CauseGroup>,
}

/// The dead letters that an action applies to.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(in crate::service) struct LetterSelection {
    pub(in crate::service) filter: Filter,
    /// The maximum number of letters that the action takes, starting with the oldest.
    pub(in crate::service) limit: u64,
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(in crate::service) enum Filter {
    All,
    Cause(String),
    Ids(HashSet<String>),
}

impl Filter {
    /// Returns the most specific filter. If both `ids` and `cause` are given, the filter uses only
    /// `ids`, and the caller must check the cause.
    pub(in crate::service) fn new(ids: Option<HashSet<String>>, cause: Option<String>) -> Self {
        match (ids, cause) {
            (Some(ids), _) => Self::Ids(ids),
            (None, Some(cause)) => Self::Cause(cause),
            (None, None) => Self::All,
        }
    }
}

/// The changes to apply to a dead letter before it is retried.
///
/// The rest of the message stays as it is.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Edit {
    pub(super) body: Option<Body>,
    /// The new value of each property, or `None` to remove it.
    pub(super) properties: Vec<(String, Option<Value>)>,
}

impl Edit {
    /// Replaces the body.
    pub fn body(self, body: Body) -> Self {
        Self {
            body: Some(body),
            ..self
        }
    }

    /// Adds or replaces a property.
    pub fn set_property(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.properties.push((name.to_owned(), Some(value.into())));
        self
    }

    /// Removes a property.
    pub fn remove_property(mut self, name: &str) -> Self {
        self.properties.push((name.to_owned(), None));
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.body.is_none() && self.properties.is_empty()
    }

    /// Changes `letter`, which must be writable.
    pub(super) fn apply(&self, letter: &mut Message) -> Result<()> {
        let invalid = |error: corriere_core::MessageError| Problem::Invalid(error.to_string());
        if amqp_sections(letter).is_some() && !self.is_empty() {
            // Remove the original AMQP encoding. Otherwise an AMQP consumer would get the message
            // as it was before the edit.
            set_amqp_sections(letter, None);
        }

        if let Some(body) = &self.body {
            *letter.body_mut().map_err(invalid)? = body.clone();
        }

        // The description of its failure can already have taken a letter over the limit.
        let limit = MAX_HEADER_BYTES.max(letter.header_size());
        for (name, value) in &self.properties {
            // These properties must not be edited. The `dlq` properties identify the listener that
            // owns the letter. A listener may rely on `JMSXUserID` having been set by the broker.
            if name.starts_with("dlq") || name == "JMSXUserID" {
                return Err(Problem::Invalid(format!(
                    "property `{}` cannot be edited",
                    name.escape_debug()
                )));
            }
            match value {
                Some(value) => _ = letter.set_header(name, value.clone()).map_err(invalid)?,
                None => _ = letter.properties_mut_unchecked().remove(name),
            }
        }

        let size = letter.header_size();
        if size > limit {
            return Err(Problem::Invalid(format!(
                "the edited headers and properties take {size} bytes, and the limit is \
                 {MAX_HEADER_BYTES}; put large values in the body"
            )));
        }
        Ok(())
    }
}
