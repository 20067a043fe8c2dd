//! `[broker.forwards.NAME]` and `[broker.virtual_topics.NAME]`

use corriere_core::{Destination, DestinationPattern, Selector};

use super::PatternConfig;
use corriere_config::reader::TableReader;
use corriere_config::table::Table;
use corriere_config::{Location, Setting};

/// A rule that copies the messages sent to some destinations to others.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct ForwardConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The destinations whose messages are forwarded.
    #[key(flatten)]
    pub pattern: PatternConfig,
    /// The destinations that get a copy. A name without a scheme is a queue. `{name}` stands for
    /// the name of the source.
    #[key(equivalent = "`forwardTo`")]
    pub to: Vec<Destination>,
    /// The message selector that limits the rule to some messages.
    #[key(equivalent = "`filteredDestination`")]
    pub selector: Option<Selector>,
    /// Whether a forwarded message bypasses its source. A message that no rule selects always stays
    /// in the source.
    #[key(default = true, equivalent = "`forwardOnly`")]
    pub forward_only: bool,
}

/// Virtual topics in addition to `VirtualTopic.>`, or the settings of those.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct VirtualTopicConfig {
    /// The topics whose messages are copied to consumer queues.
    #[key(equivalent = "`name`")]
    pub topic: DestinationPattern,
    /// What precedes the topic in the name of a consumer queue. `*` stands for the consumer group.
    #[key(default = "Consumer.*.", equivalent = "`prefix`")]
    pub prefix: Setting<String>,
    /// Whether a consumer queue gets only the messages that match the selector of one of its past
    /// or present consumers.
    #[key(
        default = false,
        equivalent = "`selectorAware` with `virtualSelectorCacheBrokerPlugin`"
    )]
    pub selector_aware: bool,
}
