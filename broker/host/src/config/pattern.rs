//! The `queue` or `topic` pattern that selects the destinations of a table.

use corriere_core::DestinationPattern;

use corriere_config::internal::{ConfigErrorInternals, LocationErrorInternals};
use corriere_config::reader::TableReader;
use corriere_config::schema::KeySchema;
use corriere_config::table::Table;
use corriere_config::{ConfigError, ErrorMessages, Location, Named, QueueOrTopic, Setting};

#[derive(Table)]
struct PatternKeys {
    /// The queues to which this table applies. `*` matches one dot-separated segment, and a
    /// trailing `>` matches zero or more.
    #[key(
        expects = "a queue name, optionally with `*` or `>` wildcard segments",
        equivalent = "`queue`"
    )]
    queue: Option<Setting<String>>,
    /// The topics to which this table applies. Set exactly one of `queue` and `topic`.
    #[key(
        expects = "a topic name, optionally with `*` or `>` wildcard segments",
        equivalent = "`topic`"
    )]
    topic: Option<Setting<String>>,
}

/// The `queue` or `topic` pattern of a policy or a permission rule.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternConfig {
    /// The pattern.
    pub value: DestinationPattern,
    /// Where the pattern was set.
    pub location: Location,
}

impl Table for PatternConfig {
    const KEYS: &'static [KeySchema] = PatternKeys::KEYS;

    fn read(table: &TableReader<'_>) -> Option<Self> {
        let messages = ErrorMessages {
            both: "configured with both a queue and a topic",
            none: "missing a destination pattern",
            expected: "queue = \"…\" or topic = \"…\", such as \"orders.>\"",
        };
        let PatternKeys { queue, topic } = PatternKeys::read(table)?;
        let (result, location) = match QueueOrTopic::select(table, queue, topic, &messages)? {
            QueueOrTopic::Queue(queue) => (DestinationPattern::queue(&queue.value), queue.location),
            QueueOrTopic::Topic(topic) => (DestinationPattern::topic(&topic.value), topic.location),
        };
        match result {
            Ok(value) => Some(Self { value, location }),
            Err(error) => {
                let expected = || {
                    "a queue or topic name, optionally with `*` or `>` wildcard segments".to_owned()
                };
                let reason = error.to_string();
                table.report(
                    location.error(expected, |location| ConfigError::invalid(location, reason)),
                );
                None
            }
        }
    }
}

/// Reports and removes each of the tables in `broker.KEY` that has the same pattern as an earlier
/// one.
pub(super) fn remove_duplicate_patterns<T>(
    broker: &TableReader<'_>,
    key: &str,
    tables: &mut Named<T>,
    pattern_of: fn(&T) -> &PatternConfig,
) {
    for (name, table) in std::mem::take(&mut tables.0) {
        let PatternConfig { value, location } = pattern_of(&table);
        match tables
            .0
            .iter()
            .find(|(_, earlier)| pattern_of(earlier).value == *value)
        {
            Some((earlier, _)) => broker.report(ConfigError::invalid(
                location.clone(),
                format!("pattern `{value}` is already used by `broker.{key}.{earlier}`"),
            )),
            None => tables.0.push((name, table)),
        }
    }
}
