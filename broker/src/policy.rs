//! Per-destination policies.

use std::time::Duration;

use corriere_core::{DestinationPattern, RedeliveryOverrides};

/// The placeholder for the source destination in the name of a dead-letter queue.
pub(crate) const SOURCE_PLACEHOLDER: &str = "{name}";
/// The suffix that turns the name of a dead-letter queue into that of its queue for suppressed
/// duplicates.
pub(crate) const DUPLICATES_SUFFIX: &str = ".suppressed-duplicates";

/// Settings for the queues or topics that match a pattern. Unset fields fall back to the broker's
/// configuration.
///
/// If several policies match, only the most specific one applies; see [`DestinationPattern`]. A
/// subscription's own redelivery settings override the policy.
#[derive(Clone, Debug, PartialEq)]
pub struct DestinationPolicy {
    /// The destinations this policy applies to.
    pub pattern: DestinationPattern,
    /// Overrides for the broker's redelivery policy.
    pub redelivery: RedeliveryOverrides,
    /// The prefetch limit to use if neither the consumer nor its connection factory specifies a
    /// limit. A value of 0 is treated as 1.
    pub prefetch: Option<u32>,
    /// Strategy for undeliverable messages.
    pub dead_letter_strategy: Option<DeadLetterStrategy>,
    /// Whether non-persistent messages are also dead-lettered.
    pub dead_letter_non_persistent: Option<bool>,
    /// The name of the dead-letter queue. `{name}` expands to the name of the source destination.
    ///
    /// If the source is itself a dead-letter queue, this setting applies only if it does not
    /// contain `{name}`. Use such a fixed name to chain dead-letter queues.
    pub dead_letter_queue: Option<String>,
    /// How long a message stays in its dead-letter queue before it expires. Zero means no expiry.
    pub dead_letter_expiration: Option<Duration>,
    /// The queue for expired messages, instead of the dead-letter queue. `{name}` expands to the
    /// name of the source. It counts as a dead-letter queue, and this setting does not apply to
    /// dead-letter queues.
    pub expiry_queue: Option<String>,
    /// If set, each matching queue or subscription is a last-value queue keyed by this message
    /// property. A new message replaces the waiting message that has the same property value.
    pub last_value_key: Option<String>,
    /// Whether a duplicate id that one user has sent also suppresses the sends of other users.
    /// Default: `false`.
    pub share_duplicate_ids: bool,
    /// Limits that apply to each matching destination separately.
    pub limits: DestinationLimits,
}

/// The limits of one destination. By default only the broker's limits apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DestinationLimits {
    /// Memory use at which the destination is full, in bytes. Paged-out and spilled messages do not
    /// count.
    pub memory_limit: Option<u64>,
    /// The maximum number of messages in a queue, or in each subscription of a topic.
    ///
    /// The limit normally includes unacknowledged and uncommitted messages. With
    /// [`FullPolicy::DropOldest`], it excludes them.
    pub max_messages: Option<u64>,
    /// The action to take when a send reaches one of these limits or the broker's memory limit.
    pub full_policy: FullPolicy,
    /// The maximum number of messages buffered for a non-durable subscriber, in addition to its
    /// prefetched messages. When the limit is exceeded, the oldest messages are dropped.
    pub pending_limit: Option<u64>,
    /// Whether to close a subscriber that exceeds `pending_limit`, instead of dropping its oldest
    /// messages.
    pub disconnect_slow_subscribers: bool,
    /// The number of recent messages that a topic keeps in memory for retroactive consumers.
    /// Default: 0.
    pub retained_messages: u32,
}

/// The action that the broker takes for a send to a full destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum FullPolicy {
    /// Block the send, up to its timeout. A session with unacknowledged deliveries may exceed the
    /// destination's limits by 50%, so that consumers that send to each other's queues do not
    /// deadlock.
    #[default]
    Block,
    /// Reject the send.
    Fail,
    /// Make room by dropping messages from the head of the queue. The statistics report dropped
    /// messages as evicted.
    ///
    /// In-flight and uncommitted messages cannot be dropped. If only such messages remain, the send
    /// blocks.
    DropOldest,
}

impl DestinationPolicy {
    /// Creates a policy with no overrides.
    #[must_use]
    pub fn new(pattern: DestinationPattern) -> Self {
        Self {
            pattern,
            redelivery: RedeliveryOverrides::default(),
            prefetch: None,
            dead_letter_strategy: None,
            dead_letter_non_persistent: None,
            dead_letter_queue: None,
            dead_letter_expiration: None,
            expiry_queue: None,
            last_value_key: None,
            share_duplicate_ids: false,
            limits: DestinationLimits::default(),
        }
    }
}

/// How the broker handles undeliverable messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterStrategy {
    /// Use one dead-letter queue per destination: `DLQ.<queue>` or `DLQ.topic.<topic>`.
    #[default]
    Individual,
    /// Use the shared queue `ActiveMQ.DLQ`.
    Shared,
    /// Discard the messages. Each discard is recorded in the destination's statistics.
    Discard,
}
