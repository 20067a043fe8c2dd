//! The effective policy of a queue, resolved when the queue is created.
//!
//! A destination policy overrides the broker-wide configuration. If several destination policies match the
//! queue, only the most specific policy applies.

use std::sync::Arc;

use corriere_core::{Destination, RedeliveryPolicy};

use crate::config::BrokerConfig;
use crate::policy::{DeadLetterStrategy, DestinationLimits};

/// The queue used by ActiveMQ's shared dead-letter strategy.
const SHARED_DLQ: &str = "ActiveMQ.DLQ";
const INDIVIDUAL_DLQ_PREFIX: &str = "DLQ.";

#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) redelivery: Arc<RedeliveryPolicy>,
    /// The default prefetch limit, used for consumers that do not specify a limit.
    pub(crate) prefetch: Option<u32>,
    /// Whether the queue is a dead-letter queue. Its messages are never dead-lettered again.
    pub(crate) is_dlq: bool,
    pub(crate) limits: DestinationLimits,
    strategy: DeadLetterStrategy,
    dead_letter_non_persistent: bool,
}

impl Policy {
    pub(crate) fn resolve(config: &BrokerConfig, destination: &Destination) -> Self {
        let matching = config.policies.iter().filter(|policy| policy.pattern.matches(destination));
        let policy = matching.reduce(|a, b| if b.pattern.is_more_specific_than(&a.pattern) { b } else { a });
        let redelivery = policy.map(|policy| policy.redelivery.apply_to(&config.redelivery));
        Self {
            redelivery: Arc::new(redelivery.unwrap_or_else(|| config.redelivery.clone())),
            prefetch: policy.and_then(|policy| policy.prefetch),
            limits: policy.map(|policy| policy.limits).unwrap_or_default(),
            is_dlq: !destination.is_topic()
                && !destination.is_temporary()
                && is_dlq(config, destination.name()),
            strategy: policy
                .and_then(|policy| policy.dead_letter_strategy)
                .unwrap_or(config.dead_letter_strategy),
            dead_letter_non_persistent: policy
                .and_then(|policy| policy.dead_letter_non_persistent)
                .unwrap_or(config.dead_letter_non_persistent),
        }
    }

    /// Returns the name of the dead-letter queue for a message from `source`, or `None` to discard the message.
    pub(crate) fn dlq_name(&self, source: &Destination, is_persistent: bool) -> Option<String> {
        if self.is_dlq || source.is_temporary() || !(is_persistent || self.dead_letter_non_persistent) {
            return None;
        }
        // These prefixes do not count towards the name length limit, so every destination can have its own DLQ.
        let kind = if source.is_topic() { "topic." } else { "" };
        match self.strategy {
            DeadLetterStrategy::Individual => Some(format!("{INDIVIDUAL_DLQ_PREFIX}{kind}{}", source.name())),
            DeadLetterStrategy::Shared => Some(SHARED_DLQ.to_owned()),
            DeadLetterStrategy::Discard => None,
        }
    }
}

impl BrokerConfig {
    /// Returns the name of the dead-letter queue for persistent messages from `source`, or `None` if such
    /// messages are never dead-lettered.
    #[must_use]
    pub fn dead_letter_queue(&self, source: &Destination) -> Option<String> {
        Policy::resolve(self, source).dlq_name(source, true)
    }
}

/// Returns whether any configured strategy treats `name` as a dead-letter queue.
fn is_dlq(config: &BrokerConfig, name: &str) -> bool {
    let overrides = config.policies.iter().filter_map(|policy| policy.dead_letter_strategy);
    overrides.chain([config.dead_letter_strategy]).any(|strategy| match strategy {
        DeadLetterStrategy::Individual => name.starts_with(INDIVIDUAL_DLQ_PREFIX) || name == SHARED_DLQ,
        DeadLetterStrategy::Shared => name == SHARED_DLQ,
        DeadLetterStrategy::Discard => false,
    })
}
