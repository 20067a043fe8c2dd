//! The `[destinations]` table.

use corriere_core::Destination;

use super::queue_or_topic::{ErrorMessages, QueueOrTopic};
use crate::internal::{DestinationsInternals, LocationErrorInternals};
use crate::reader::TableReader;
use crate::table::Table;
use crate::{ConfigError, Destinations, Setting};

/// Maps a logical name, used in code and configuration, to a physical queue or topic.
#[derive(Table)]
#[table(name = "destinations", shape = Named)]
struct DestinationConfig {
    /// The physical name of the queue, which is its name on the broker. You can append
    /// `?consumer.prefetchSize=N` to set the prefetch.
    #[key(expects = "the physical name of a queue")]
    #[key(equivalent = "`DestinationResolver`, `new ActiveMQQueue(…)`")]
    queue: Option<Setting<String>>,
    /// The physical name of the topic, which is its name on the broker. On RabbitMQ, the name can
    /// have the form `EXCHANGE/KEY`. Set exactly one of `queue` and `topic`.
    #[key(expects = "the physical name of a topic")]
    #[key(equivalent = "`spring.jms.pub-sub-domain`, `new ActiveMQTopic(…)`")]
    topic: Option<Setting<String>>,
}

pub(super) fn read(root: &TableReader<'_>) -> Destinations {
    if root.table("destinations").is_none() {
        return Destinations::default();
    }
    let tables = root.tables("destinations");
    Destinations::from_table(
        tables
            .iter()
            .filter_map(|table| Some((table.name(), destination(table)?)))
            .collect(),
    )
}

fn destination(table: &TableReader<'_>) -> Option<Destination> {
    let messages = ErrorMessages {
        both: "both a queue and a topic",
        none: "missing a physical name",
        expected: "{ queue = \"…\" } or { topic = \"…\" }",
    };

    let DestinationConfig { queue, topic } = DestinationConfig::read(table)?;
    let (result, location) = match QueueOrTopic::select(table, queue, topic, &messages)? {
        QueueOrTopic::Queue(queue) => (Destination::queue(&queue.value), queue.location),
        QueueOrTopic::Topic(topic) => (Destination::topic(&topic.value), topic.location),
    };

    result
        .map_err(|source| {
            let expected = || "the physical name of a queue or a topic".to_owned();
            table.report(
                location.error(expected, |location| ConfigError::Destination {
                    location,
                    source,
                }),
            );
        })
        .ok()
}
