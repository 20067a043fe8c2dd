//! Parses configuration tables that must set either the `queue` key or the `topic` key, but not both.

use corriere_core::{DestinationPattern, PatternError};

use crate::config::reader::TableReader;
use crate::config::{ConfigError, Setting, value};

#[derive(Debug)]
pub(super) enum QueueOrTopic {
    Queue(Setting<String>),
    Topic(Setting<String>),
}

/// Error message fragments for a table that sets both `queue` and `topic`, or neither.
#[derive(Debug)]
pub(super) struct ErrorMessages {
    pub(super) both: &'static str,
    pub(super) none: &'static str,
    /// The hint shown if neither `queue` nor `topic` is set.
    pub(super) expected: &'static str,
}

impl QueueOrTopic {
    pub(super) fn read(table: &TableReader<'_>, messages: &ErrorMessages) -> Option<Self> {
        let queue = table.setting("queue", value::string);
        let topic = table.setting("topic", value::string);
        let (found, expected) = match (queue, topic) {
            (Some(queue), None) => return Some(Self::Queue(queue)),
            (None, Some(topic)) => return Some(Self::Topic(topic)),
            (Some(_), Some(_)) => (messages.both, "only one of them"),
            // A key is present but invalid, which has already been reported.
            (None, None) if ["queue", "topic"].iter().any(|key| table.values().contains_key(*key)) => {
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

/// Reads the table's `queue` or `topic` key as a wildcard pattern.
pub(super) fn pattern(table: &TableReader<'_>) -> Option<Setting<DestinationPattern>> {
    let messages = ErrorMessages {
        both: "configured with both a queue and a topic",
        none: "missing a destination pattern",
        expected: "queue = \"…\" or topic = \"…\", such as \"orders.>\"",
    };
    let (result, location): (Result<_, PatternError>, _) = match QueueOrTopic::read(table, &messages)? {
        QueueOrTopic::Queue(queue) => (DestinationPattern::queue(&queue.value), queue.location),
        QueueOrTopic::Topic(topic) => (DestinationPattern::topic(&topic.value), topic.location),
    };
    match result {
        Ok(value) => Some(Setting { value, location }),
        Err(error) => {
            let expected =
                || "a queue or topic name, optionally with `*` or `>` wildcard segments".to_owned();
            table.report(
                location
                    .error(expected, |location| ConfigError::Pattern { location, reason: error.to_string() }),
            );
            None
        }
    }
}
