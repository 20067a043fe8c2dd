//! `[broker.policies.NAME]`

use std::time::Duration;

use corriere_core::RedeliveryOverrides;

use super::PatternConfig;
use corriere_config::MAXIMUM_PREFETCH;
use corriere_config::Setting;
use corriere_config::field::choice;
use corriere_config::table::Table;

/// Overrides of broker settings for matching destinations.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct PolicyConfig {
    /// The destinations to which the policy applies.
    #[key(flatten)]
    pub pattern: PatternConfig,
    /// The prefetch size to use if neither the consumer nor its connection factory sets one.
    #[key(min = 1, max = MAXIMUM_PREFETCH, equivalent = "`queuePrefetch`, `topicPrefetch` of a `policyEntry`")]
    pub prefetch: Option<u32>,
    /// Memory use at which each matching destination is full. Messages on disk do not count.
    #[key(positive, equivalent = "`memoryLimit` of a `policyEntry`")]
    pub memory_limit: Option<u64>,
    /// Number of messages at which each matching queue or topic subscription is full.
    #[key(positive)]
    pub max_messages: Option<u32>,
    /// The action for a send to a full destination.
    #[key(
        default = "block",
        equivalent = "`producerFlowControl`, `sendFailIfNoSpace`"
    )]
    pub full_policy: FullPolicyConfig,
    /// Number of recent messages that each matching topic keeps in memory for retroactive
    /// consumers.
    #[key(default = 0)]
    #[key(
        equivalent = "`fixedCountSubscriptionRecoveryPolicy`, `lastImageSubscriptionRecoveryPolicy`"
    )]
    pub retained_messages: u32,
    /// Number of messages kept for a non-durable topic subscriber in addition to its prefetch.
    /// Older messages are dropped.
    #[key(equivalent = "`constantPendingMessageLimitStrategy`")]
    pub pending_limit: Option<u32>,
    /// Whether the broker closes a subscriber that exceeds `pending_limit` instead of dropping
    /// messages.
    #[key(default = false, equivalent = "`abortSlowConsumerStrategy`")]
    pub disconnect_slow_subscribers: bool,
    /// Overrides `broker.dead_letter_strategy`.
    #[key(equivalent = "`deadLetterStrategy`")]
    pub dead_letter_strategy: Option<DeadLetterConfig>,
    /// Overrides `broker.dead_letter_non_persistent`.
    #[key(equivalent = "`processNonPersistent`")]
    pub dead_letter_non_persistent: Option<bool>,
    /// Overrides `broker.dead_letter_queue`.
    #[key(expects = DEAD_LETTER_QUEUE, equivalent = "`deadLetterQueue`, `queuePrefix`, `queueSuffix`")]
    pub dead_letter_queue: Option<Setting<String>>,
    /// Overrides `broker.dead_letter_expiration`.
    #[key(equivalent = "`expiration` of a `deadLetterStrategy`")]
    pub dead_letter_expiration: Option<Duration>,
    /// The queue for expired messages, instead of the dead-letter queue. `{name}` stands for the
    /// source, as in `dead_letter_queue`.
    #[key(expects = DEAD_LETTER_QUEUE, equivalent = "Artemis's `expiry-address`")]
    pub expiry_queue: Option<Setting<String>>,
    /// Makes each matching queue or topic subscription keep only the newest waiting message for
    /// each value of this property.
    #[key(non_empty, expects = "a property name")]
    pub last_value_key: Option<String>,
    /// Whether a duplicate id (`_AMQ_DUPL_ID`) that one user has sent also suppresses the sends of
    /// other users. If `false`, each user has its own ids.
    #[key(default = false)]
    pub share_duplicate_ids: bool,
    /// Overrides the redelivery policy. Accepts the keys of `[broker.redelivery]` and inherits
    /// unset keys from it.
    #[key(inherited, equivalent = "`redeliveryPolicyMap`")]
    pub redelivery: RedeliveryOverrides,
}

/// Selects what the broker does when a producer sends to a full destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullPolicyConfig {
    /// The producer waits until the destination has free capacity.
    Block,
    /// The send is rejected.
    Fail,
    /// The broker drops the oldest messages to make room for the new message.
    DropOldest,
}

choice!(FullPolicyConfig { "block" => Block, "fail" => Fail, "drop_oldest" => DropOldest });

pub(super) const DEAD_LETTER_QUEUE: &str = "a queue name such as \"errors\" or \"failed.{name}\"";

/// The configured strategy for undeliverable messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadLetterConfig {
    /// One dead-letter queue per destination.
    Individual,
    /// One dead-letter queue for all destinations.
    Shared,
    /// Undeliverable messages are dropped instead of being sent to a dead-letter queue.
    Discard,
}

choice!(DeadLetterConfig { "individual" => Individual, "shared" => Shared, "discard" => Discard });
