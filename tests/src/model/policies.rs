//! Models destination policies. The most specific matching policy applies, with the broker
//! configuration as fallback.

use corriere_broker::{DeadLetterStrategy, DestinationPolicy};
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::{Destination, RedeliveryPolicy};

use super::Model;
use super::entry::QueueKey;

impl Model {
    fn policy_for(&self, destination: &Destination) -> Option<&DestinationPolicy> {
        let matching = || {
            self.config
                .policies
                .iter()
                .filter(|policy| policy.pattern.matches(destination))
        };
        matching().find(|policy| {
            matching().all(|other| {
                other.pattern == policy.pattern
                    || policy.pattern.is_more_specific_than(&other.pattern)
            })
        })
    }

    /// Returns two coverage counters, which count how often a destination policy overrode:
    /// - the broker's redelivery policy
    /// - the broker's dead-letter strategy
    #[must_use]
    pub fn policy_coverage(&self) -> [u64; 2] {
        self.policy_coverage
    }

    /// Returns the default redelivery policy for subscriptions to `destination`.
    pub(super) fn redelivery_for(&self, destination: &Destination) -> RedeliveryPolicy {
        let broker = &self.config.redelivery;
        self.policy_for(destination).map_or_else(
            || broker.clone(),
            |policy| policy.redelivery.apply_to(broker),
        )
    }

    /// Returns the prefetch that the broker assigns to consumers of `destination` that did not set
    /// their own. A value set through the admin API takes precedence over the destination policy.
    pub(super) fn prefetch_for(&self, destination: &Destination) -> Option<u32> {
        let admin_override = self
            .prefetches
            .iter()
            .rev()
            .find(|(queue, _)| queue == destination);
        admin_override
            .map(|(_, prefetch)| *prefetch)
            .or_else(|| self.policy_for(destination)?.prefetch)
    }

    pub(super) fn dead_letter_strategy_for(&self, source: &Destination) -> DeadLetterStrategy {
        let policy = self
            .policy_for(source)
            .and_then(|policy| policy.dead_letter_strategy);
        policy.unwrap_or(self.config.dead_letter_strategy)
    }

    /// Returns whether a non-persistent message from `source` is dead-lettered when it fails, or
    /// else when it expires.
    pub(super) fn dead_letters_non_persistent(
        &self,
        source: &Destination,
        has_failed: bool,
    ) -> bool {
        let policy = self
            .policy_for(source)
            .and_then(|policy| policy.dead_letter_non_persistent);
        policy
            .or(self.config.dead_letter_non_persistent)
            .unwrap_or(has_failed)
    }

    /// Returns whether the queue's name marks it as a DLQ under any of the configured dead-letter
    /// strategies.
    pub(super) fn is_dlq(&self, queue_key: &QueueKey) -> bool {
        let QueueKey::Queue(queue) = queue_key else {
            return false;
        };
        let overrides = self
            .config
            .policies
            .iter()
            .filter_map(|policy| policy.dead_letter_strategy);
        let mut all = overrides.chain([self.config.dead_letter_strategy]);
        !queue.is_temporary()
            && match queue.name() {
                "ActiveMQ.DLQ" => all.any(|strategy| strategy != DeadLetterStrategy::Discard),
                name => {
                    name.starts_with("DLQ.")
                        && all.any(|strategy| strategy == DeadLetterStrategy::Individual)
                }
            }
    }
}
