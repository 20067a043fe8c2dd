//! What the dead-letter API takes and returns.

use std::collections::HashSet;

use corriere_core::message::{amqp_sections, set_amqp_sections};
use corriere_core::{Body, Destination, Message, Timestamp, Value};

use super::error::{Problem, Result};

/// A listener's dead letters at a glance.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Summary {
    /// What can be done with the letters on this broker and with this configuration.
    pub access: Access,
    /// The dead-letter queues in which they are sought.
    pub queues: Vec<Destination>,
    /// Whether the application moves them from there into its data source.
    pub is_collected: bool,
    /// The number of letters. With [`Access::Ordered`], it includes those of other listeners in the same queue.
    pub count: u64,
    /// Whether all letters have been examined. If not, `count` and `groups` are lower bounds.
    pub is_complete: bool,
    /// Up to 100 causes, the most frequent first. Empty without [`Access::Full`].
    pub groups: Vec<CauseGroup>,
    /// What to configure or repair in order to see or do more.
    pub advice: Option<String>,
}

/// What can be done with a listener's dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Everything.
    Full,
    /// The broker cannot be browsed. The letters can be counted, and retried or discarded from the oldest on, with
    /// [`Selection::all`] and an optional limit.
    Ordered,
    /// Nothing, because the letters are not in a known queue.
    None,
}

/// The dead letters of one listener that have the same cause.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CauseGroup {
    /// The first line of the error, with `#` in the place of each number or id.
    pub cause: String,
    /// The number of letters.
    pub count: u64,
    /// The time of the latest failure, unless the broker does not record it.
    pub last_failed_at: Option<Timestamp>,
}

impl CauseGroup {
    /// The most groups that a [`Summary`] has.
    #[doc(hidden)]
    pub const LIMIT: usize = 100;

    /// Creates a group.
    #[doc(hidden)]
    #[must_use]
    pub fn new(cause: String, count: u64, last_failed_at: Option<Timestamp>) -> Self {
        Self { cause, count, last_failed_at }
    }
}

/// The result of counting dead letters.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// The number of letters that were examined.
    pub count: u64,
    /// Whether there are no others.
    pub is_complete: bool,
    /// The most frequent causes, in descending order.
    pub groups: Vec<CauseGroup>,
}

/// Some dead letters, oldest first.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page {
    /// The letters. Large ones make a page shorter than its limit.
    pub letters: Vec<DeadLetter>,
    /// The number of letters that were read. A search returns only those that match.
    pub examined: u64,
    /// The cursor of the next page, or `None` on the last. Start again after a retry or a discard, which moves the others up.
    pub next: Option<String>,
}

/// A message on which a listener has given up.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The id with which to select the letter. It can change when a retry fails.
    pub id: String,
    /// The error with its chain of causes, up to 4 KiB.
    pub cause: String,
    /// The time of the last failure, unless the broker does not record it.
    pub failed_at: Option<Timestamp>,
    /// The number of failed deliveries, unless the broker does not record it.
    pub attempts: Option<u32>,
    /// The queue or topic from which the listener received the message.
    pub origin: Destination,
    /// The message as a retry gives it to the listener.
    pub message: Message,
}

/// The dead letters that an action applies to.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
#[must_use]
pub struct Selection {
    pub(super) filter: Filter,
    pub(super) limit: u64,
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) enum Filter {
    All,
    Cause(String),
    Ids(HashSet<String>),
}

impl Selection {
    /// Selects all letters of the listener.
    pub fn all() -> Self {
        Self { filter: Filter::All, limit: u64::MAX }
    }

    /// Selects the letters of the [`CauseGroup`] with this `cause`.
    pub fn cause(cause: impl Into<String>) -> Self {
        Self { filter: Filter::Cause(cause.into()), ..Self::all() }
    }

    /// Selects letters by their [`DeadLetter::id`].
    pub fn ids(ids: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let ids: HashSet<String> = ids.into_iter().map(Into::into).collect();
        // The limit ends the search as soon as all have been found.
        Self { limit: ids.len() as u64, filter: Filter::Ids(ids) }
    }

    /// Keeps only the oldest `limit` of the selected letters. Default: no limit.
    pub fn limit(self, limit: u64) -> Self {
        Self { limit: limit.min(self.limit), ..self }
    }
}

/// Changes to a dead letter before its retry. Whatever is not named stays as it is.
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
        Self { body: Some(body), ..self }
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

    /// Changes `letter`, which must be writable.
    pub(super) fn apply(&self, letter: &mut Message) -> Result<()> {
        let invalid = |error: corriere_core::MessageError| Problem::Invalid(error.to_string());
        if amqp_sections(letter).is_some() && (self.body.is_some() || !self.properties.is_empty()) {
            // An AMQP consumer would get the message as it was before the edit.
            set_amqp_sections(letter, None);
        }
        if let Some(body) = &self.body {
            *letter.body_mut().map_err(invalid)? = body.clone();
        }
        for (name, value) in &self.properties {
            // The first say whose letter it is, and the listener may trust the broker to have set the last.
            if name.starts_with("dlq") || name == "JMSXUserID" {
                return Err(Problem::Invalid(format!("property `{}` cannot be edited", name.escape_debug())));
            }
            match value {
                Some(value) => _ = letter.set_header(name, value.clone()).map_err(invalid)?,
                None => _ = letter.properties_mut_unchecked().remove(name),
            }
        }
        Ok(())
    }
}

/// What an action has done, so far or in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The letters that the listener has now handled, and that are gone.
    pub handled: u64,
    /// The letters that have failed again, and are still dead letters.
    pub failed: u64,
    /// The letters that were discarded.
    pub discarded: u64,
    /// The letters that were left as they are, because another consumer had them or the handler did not settle them.
    pub skipped: u64,
    /// Whether the action has ended, and has reached every selected letter. If not, repeat it later.
    pub is_complete: bool,
}
