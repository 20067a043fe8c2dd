//! Tables that must set either the `queue` key or the `topic` key, but not both.

use crate::reader::TableReader;
use crate::{ConfigError, Setting};

/// The key by which a table names its destination.
#[derive(Debug)]
pub enum QueueOrTopic {
    /// The value of `queue`.
    Queue(Setting<String>),
    /// The value of `topic`.
    Topic(Setting<String>),
}

/// Error message fragments for a table that sets both `queue` and `topic`, or neither.
#[derive(Debug)]
pub struct ErrorMessages {
    /// The error for a table that has both keys.
    pub both: &'static str,
    /// The error for a table that has neither key.
    pub none: &'static str,
    /// The hint shown if neither `queue` nor `topic` is set.
    pub expected: &'static str,
}

impl QueueOrTopic {
    /// Returns whichever of `queue` and `topic` is set. If both keys or neither key is set, reports
    /// an error and returns `None`.
    pub fn select(
        table: &TableReader<'_>,
        queue: Option<Setting<String>>,
        topic: Option<Setting<String>>,
        messages: &ErrorMessages,
    ) -> Option<Self> {
        let (found, expected) = match (queue, topic) {
            (Some(queue), None) => return Some(Self::Queue(queue)),
            (None, Some(topic)) => return Some(Self::Topic(topic)),
            (Some(_), Some(_)) => (messages.both, "only one of them"),
            // A key is present but invalid, which has already been reported.
            (None, None) if table.get("queue").is_some() || table.get("topic").is_some() => {
                return None;
            }
            (None, None) => (messages.none, messages.expected),
        };

        table.report(ConfigError::Value {
            location: table.table_location(),
            found: found.to_owned(),
            expected: expected.to_owned(),
        });
        None
    }
}
