//! Schema and parser of the `[broker.policies.NAME]` tables.

use std::time::Duration;

use corriere_core::{DestinationPattern, RedeliveryOverrides};

use super::broker::{self, DeadLetterConfig};
use super::queue_or_topic::pattern;
use super::redelivery;
use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{ConfigError, Setting, value};

pub(super) const KEYS: &[KeySchema] = &[
    KeySchema::new(
        "queue",
        Kind::Text("a queue name, optionally with `*` or `>` wildcard segments"),
        "The queues to which the policy applies. `*` matches one dot-separated segment, and a \
         trailing `>` matches zero or more.",
    )
    .equivalent("`queue` of a `policyEntry`"),
    KeySchema::new(
        "topic",
        Kind::Text("a topic name, optionally with `*` or `>` wildcard segments"),
        "The topics to which the policy applies. Set exactly one of `queue` and `topic`.",
    )
    .equivalent("`topic` of a `policyEntry`"),
    KeySchema::new(
        "prefetch",
        Kind::Integer { min: 1, max: u16::MAX as i64 / 2 },
        "The prefetch size to use if neither the consumer nor its connection factory sets one.",
    )
    .equivalent("`queuePrefetch`, `topicPrefetch` of a `policyEntry`"),
    KeySchema::new(
        "memory_limit",
        Kind::Size { min: 1, max: None },
        "Memory use at which each matching destination is full. Messages on disk do not count.",
    )
    .equivalent("`memoryLimit` of a `policyEntry`"),
    KeySchema::new(
        "max_messages",
        Kind::Integer { min: 1, max: u32::MAX as i64 },
        "Number of messages at which each matching queue or topic subscription is full.",
    ),
    KeySchema::new(
        "full_policy",
        Kind::OneOf(&["block", "fail", "drop_oldest"]),
        "The action for a send to a full destination. If unset, the send blocks.",
    )
    .equivalent("`producerFlowControl`, `sendFailIfNoSpace`"),
    KeySchema::new(
        "retained_messages",
        Kind::Integer { min: 0, max: u32::MAX as i64 },
        "Number of recent messages that each matching topic keeps in memory for retroactive consumers.",
    )
    .equivalent("`fixedCountSubscriptionRecoveryPolicy`, `lastImageSubscriptionRecoveryPolicy`"),
    KeySchema::new(
        "pending_limit",
        Kind::Integer { min: 0, max: u32::MAX as i64 },
        "Number of messages kept for a non-durable topic subscriber in addition to its prefetch. \
         Older messages are dropped.",
    )
    .equivalent("`constantPendingMessageLimitStrategy`"),
    KeySchema::new(
        "disconnect_slow_subscribers",
        Kind::Boolean,
        "Whether the broker closes a subscriber that exceeds `pending_limit` instead of dropping messages.",
    )
    .equivalent("`abortSlowConsumerStrategy`"),
    broker::DEAD_LETTER_STRATEGY,
    broker::DEAD_LETTER_NON_PERSISTENT,
    broker::DEAD_LETTER_QUEUE,
    broker::DEAD_LETTER_EXPIRATION,
    KeySchema::new(
        "last_value_key",
        Kind::Text("a property name"),
        "Makes each matching queue or topic subscription keep only the newest waiting message for each \
         value of this property.",
    ),
    KeySchema::new(
        "share_duplicate_ids",
        Kind::Boolean,
        "Whether a duplicate id (`_AMQ_DUPL_ID`) that one user has sent also suppresses the sends of other \
         users. If unset, each user has its own ids.",
    ),
    KeySchema::new(
        "redelivery",
        Kind::Table(redelivery::OVERRIDES),
        "Overrides the redelivery policy. Accepts the keys of `[broker.redelivery]` and inherits \
         unset keys from it.",
    )
    .equivalent("`redeliveryPolicyMap`"),
];

/// `[broker.policies.NAME]`: overrides of broker settings for matching destinations.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PolicyConfig {
    /// The destinations to which the policy applies.
    pub pattern: DestinationPattern,
    /// The default prefetch size, in messages. Applies to consumers that do not specify a prefetch size.
    pub prefetch: Option<u32>,
    /// Where undeliverable messages go.
    pub dead_letter_strategy: Option<DeadLetterConfig>,
    /// Whether non-persistent messages are also dead-lettered.
    pub dead_letter_non_persistent: Option<bool>,
    /// The name of the dead-letter queue.
    pub dead_letter_queue: Option<Setting<String>>,
    /// How long a dead letter stays in the dead-letter queue before it expires.
    pub dead_letter_expiration: Option<Duration>,
    /// The name of the key property of a last-value queue. For each value of this property, only the newest
    /// waiting message is kept.
    pub last_value_key: Option<String>,
    /// Whether all users share the duplicate ids of each matching destination.
    pub share_duplicate_ids: Option<bool>,
    /// Overrides of the broker's redelivery policy.
    pub redelivery: RedeliveryOverrides,
    /// The memory limit of each matching destination, in bytes. A destination is full when it reaches this
    /// limit.
    pub memory_limit: Option<u64>,
    /// Number of messages at which a queue or subscription is full.
    pub max_messages: Option<u32>,
    /// The action that the broker takes when a producer sends to a full destination.
    pub full_policy: Option<FullPolicyConfig>,
    /// Number of recent messages that a topic keeps for retroactive consumers.
    pub retained_messages: Option<u32>,
    /// The maximum number of messages buffered for a non-durable subscriber, in addition to its prefetched
    /// messages.
    pub pending_limit: Option<u32>,
    /// Whether a subscriber that exceeds `pending_limit` is closed.
    pub disconnect_slow_subscribers: Option<bool>,
}

/// Selects what the broker does when a producer sends to a full destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FullPolicyConfig {
    /// The producer waits until the destination has free capacity.
    Block,
    /// The send is rejected.
    Fail,
    /// The broker drops the oldest messages to make room for the new message.
    DropOldest,
}

/// Reads the `[broker.policies.NAME]` tables and returns the policies, sorted by name.
pub(super) fn read(broker: &TableReader<'_>) -> Vec<PolicyConfig> {
    let mut policies: Vec<(&str, PolicyConfig)> = Vec::new();
    let mut tables = broker.tables("policies");
    tables.sort_unstable_by_key(|(name, _)| *name);
    for (name, table) in tables {
        // Read the other keys first, so that their errors are reported even if the pattern is invalid.
        let (prefetch, dead_letter_strategy, dead_letter_non_persistent, redelivery) = (
            table.value("prefetch", |value| {
                value::count(value).filter(|prefetch| (1..=32_767).contains(prefetch))
            }),
            broker::dead_letter_strategy(&table),
            table.value("dead_letter_non_persistent", value::boolean),
            redelivery::read(&table),
        );
        let dead_letter_queue = table.setting("dead_letter_queue", value::string);
        let dead_letter_expiration = table.value("dead_letter_expiration", value::duration);
        let last_value_key =
            table.value("last_value_key", |value| value::string(value).filter(|it| !it.is_empty()));
        let share_duplicate_ids = table.value("share_duplicate_ids", value::boolean);
        let memory_limit = table.value("memory_limit", |value| value::size(value).filter(|size| *size > 0));
        let max_messages =
            table.value("max_messages", |value| value::count(value).filter(|count| *count > 0));
        let full_policy = table.value("full_policy", |value| match value::string(value)?.as_str() {
            "block" => Some(FullPolicyConfig::Block),
            "fail" => Some(FullPolicyConfig::Fail),
            "drop_oldest" => Some(FullPolicyConfig::DropOldest),
            _ => None,
        });
        let retained_messages = table.value("retained_messages", value::count);
        let pending_limit = table.value("pending_limit", value::count);
        let disconnect_slow_subscribers = table.value("disconnect_slow_subscribers", value::boolean);
        let Some(Setting { value: pattern, location }) = pattern(&table) else { continue };
        if let Some((other, _)) = policies.iter().find(|(_, policy)| policy.pattern == pattern) {
            let reason = format!("pattern `{pattern}` is already used by `broker.policies.{other}`");
            table.report(ConfigError::Pattern { location, reason });
            continue;
        }
        let policy = PolicyConfig {
            pattern,
            prefetch,
            dead_letter_strategy,
            dead_letter_non_persistent,
            dead_letter_queue,
            dead_letter_expiration,
            last_value_key,
            share_duplicate_ids,
            redelivery,
            memory_limit,
            max_messages,
            full_policy,
            retained_messages,
            pending_limit,
            disconnect_slow_subscribers,
        };
        policies.push((name, policy));
    }
    policies.into_iter().map(|(_, policy)| policy).collect()
}
