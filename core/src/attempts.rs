//! Decides which failures count as a delivery attempt. The broker, every provider and the sagas use
//! this one rule.

use std::borrow::Cow;
use std::time::Duration;

use crate::message::Message;
use crate::provider::{Cause, CauseKind};
use crate::redelivery::{RedeliveryPolicy, RetryScope};
use crate::time::Clock;

/// The memory limit for the messages that wait in a consumer's process because their broker cannot
/// delay them.
pub const MAX_WAITING_BYTES: usize = 64 * 1024 * 1024;
/// The minimum size with which a waiting message counts towards the memory limit.
///
/// It accounts for the state that the provider and its client library keep for each message.
pub const MIN_WAITING_MESSAGE_BYTES: usize = 1024;

/// How long a delay continues after its message has expired.
///
/// Without this margin, the message would get another attempt if the timer ran ahead of the wall
/// clock.
const EXPIRY_MARGIN: Duration = Duration::from_millis(100);

/// Returns the longest useful delay for `message`.
///
/// The delay ends shortly after the message expires, so that an expired message does not keep other
/// messages waiting.
#[must_use]
pub fn longest_delay(message: &Message) -> Duration {
    match message.headers().expiration {
        Some(expiration) => expiration.since(Clock::system().now()) + EXPIRY_MARGIN,
        None => Duration::MAX,
    }
}

/// The failed delivery attempts of one message, counted by the rules of [`CauseKind`].
///
/// This type performs no I/O and reads no clock. The caller keeps the message, calls
/// [`Self::record_failure`] when a consumer releases it, and then redelivers or dead-letters it as
/// the result says.
#[derive(Debug)]
pub struct Attempts {
    failures: u32,
    has_failed_conversion: bool,
    /// Whether the message is flagged as redelivered even if `failures` is 0.
    is_redelivered: bool,
}

/// What a provider must do with a message after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureOutcome {
    /// Redeliver the message after this delay. The failure counts towards the redelivery limit.
    Counted(Duration),
    /// Redeliver the message after this delay. The failure does not count towards the redelivery
    /// limit.
    NotCounted(Duration),
    /// Dead-letter the message.
    Exhausted,
}

impl FailureOutcome {
    /// Returns the redelivery delay, or `None` if the message has no redeliveries left.
    #[must_use]
    pub fn delay(self) -> Option<Duration> {
        match self {
            Self::Counted(delay) | Self::NotCounted(delay) => Some(delay),
            Self::Exhausted => None,
        }
    }
}

impl Attempts {
    /// Starts from the number of `failures` that the broker reported with the message.
    #[must_use]
    pub fn new(failures: u32) -> Self {
        Self {
            failures,
            has_failed_conversion: false,
            is_redelivered: false,
        }
    }

    /// Restores the count from its parts, for a caller that stores the count in its own format.
    #[must_use]
    pub fn resume(failures: u32, has_failed_conversion: bool, is_redelivered: bool) -> Self {
        Self {
            failures,
            has_failed_conversion,
            is_redelivered,
        }
    }

    /// Returns whether the message has already had a conversion failure.
    ///
    /// A message's first conversion failure does not count towards the redelivery limit, but every
    /// later conversion failure does.
    #[must_use]
    pub fn has_failed_conversion(&self) -> bool {
        self.has_failed_conversion
    }

    /// Returns the number of failures that count towards the redelivery limit.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the [`delivery_count`](crate::provider::Dispatch::delivery_count) of the next
    /// delivery.
    #[must_use]
    pub fn delivery_count(&self) -> u32 {
        self.failures
            .max(u32::from(self.is_redelivered))
            .saturating_add(1)
    }

    /// Counts a failure whatever its cause.
    pub fn count_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Records a failed attempt. `delay` replaces the policy's delay, and `seed` determines the
    /// jitter.
    pub fn record_failure(
        &mut self,
        kind: CauseKind,
        delay: Option<Duration>,
        policy: &RedeliveryPolicy,
        seed: u64,
    ) -> FailureOutcome {
        let delay_after =
            |failures| delay.unwrap_or_else(|| policy.delay_with_jitter(failures, seed));

        match kind {
            CauseKind::Conversion if !self.has_failed_conversion => {
                self.has_failed_conversion = true;
                FailureOutcome::NotCounted(Duration::ZERO)
            }
            CauseKind::Resource | CauseKind::Postponed => {
                FailureOutcome::NotCounted(delay_after(1))
            }
            CauseKind::Overtaken => {
                self.is_redelivered = true;
                FailureOutcome::NotCounted(delay_after(1))
            }
            CauseKind::Conversion | CauseKind::Failure => {
                self.count_failure();
                if policy.is_exhausted(self.failures) {
                    return FailureOutcome::Exhausted;
                }
                FailureOutcome::Counted(delay_after(self.failures))
            }
        }
    }
}

impl RedeliveryPolicy {
    /// Returns a copy of `cause` that names this policy's listener, service and dead-letter queue.
    #[must_use]
    pub fn attribute(&self, cause: &Cause) -> Cause {
        Cause {
            listener: cause.listener.as_ref().or(self.listener.as_ref()).cloned(),
            service: self.service.clone(),
            dead_letter_queue: self.dead_letter_queue.clone(),
            ..cause.clone()
        }
    }

    /// Returns whether a message that waits for its redelivery blocks its whole consumer.
    ///
    /// A blocked consumer receives no other messages. If the result is `false`, a listener's
    /// message holds back only its own group. Every provider follows this rule.
    #[must_use]
    pub fn blocks_consumer(&self, cause: CauseKind, is_grouped: bool) -> bool {
        if self.non_blocking {
            return false;
        }

        // Back pressure blocks the worker, because the next message would run into the same back
        // pressure. A saga also relies on this rule to keep the messages of a saga instance in
        // order while its database is unavailable.
        if cause == CauseKind::Resource {
            return true;
        }

        match self.scope {
            RetryScope::Consumer => true,
            _ if is_grouped => false,
            RetryScope::Exclusive => true,
            // A handler often postpones a message until a later message in the same queue has been
            // handled. Blocking the consumer would keep that later message from arriving.
            RetryScope::GroupOrConsumer => self.is_blocking_chosen || cause != CauseKind::Postponed,
            RetryScope::Group => self.is_blocking_chosen || cause == CauseKind::Overtaken,
        }
    }

    /// Returns whether the consumer is a listener that is guaranteed to get its ungrouped messages
    /// in order.
    #[must_use]
    pub fn orders_ungrouped(&self) -> bool {
        matches!(
            self.scope,
            RetryScope::Exclusive | RetryScope::GroupOrConsumer
        ) && !self.non_blocking
    }

    /// Returns the policy that determines the retry delays of one message.
    ///
    /// Some listeners continue with other messages while a failed message waits. If a service that
    /// the handler needs is down, every message in such a listener's backlog fails in turn.
    /// ActiveMQ's default retries last only six seconds, so the whole backlog would be
    /// dead-lettered. Such a listener therefore gets the default exponential backoff, unless
    /// `delay` or `backoff_multiplier` is set.
    #[must_use]
    pub fn for_message(&self, is_grouped: bool) -> Cow<'_, Self> {
        if self.scope == RetryScope::Consumer
            || self.blocks_consumer(CauseKind::Failure, is_grouped)
        {
            return Cow::Borrowed(self);
        }
        self.with_default_backoff()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::RedeliveryOverridesInternals;
    use crate::redelivery::RedeliveryOverrides;

    fn overrides(scope: RetryScope) -> RedeliveryOverrides {
        RedeliveryOverrides {
            scope,
            ..RedeliveryOverrides::default()
        }
    }

    #[test]
    fn delays_grow_only_if_the_listener_continues_and_nobody_has_set_one() {
        let fixed = [1; 7];
        let growing = [1, 3, 9, 27, 81, 243, 300];
        let concurrent = || overrides(RetryScope::Group);
        for (overrides, is_grouped, expected) in [
            (concurrent(), false, growing),
            (concurrent().with_non_blocking(false), false, fixed),
            (
                concurrent().with_delay(Duration::from_secs(1)),
                false,
                fixed,
            ),
            (
                concurrent().with_maximum_delay(Some(Duration::from_secs(5))),
                false,
                [1, 3, 5, 5, 5, 5, 5],
            ),
            (overrides(RetryScope::GroupOrConsumer), false, fixed),
            (overrides(RetryScope::GroupOrConsumer), true, growing),
            (
                overrides(RetryScope::Exclusive).with_non_blocking(true),
                false,
                growing,
            ),
            (
                overrides(RetryScope::Consumer).with_non_blocking(true),
                true,
                fixed,
            ),
        ] {
            let policy = overrides.apply_to(&RedeliveryPolicy::default());
            let policy = policy.for_message(is_grouped);
            for (failures, nominal) in (1..).zip(expected.map(Duration::from_secs)) {
                let delay = policy.delay_with_jitter(failures, 7);
                assert!(
                    (nominal * 9 / 10..=nominal).contains(&delay),
                    "{delay:?} for {overrides:?}"
                );
                assert_eq!(
                    delay == nominal,
                    expected == fixed,
                    "jitter of {overrides:?}"
                );
            }
        }
    }

    #[test]
    fn initial_delay_alone_keeps_the_growth_of_the_default() {
        for (scope, expected) in [
            (RetryScope::Group, [5, 15, 45, 135, 300, 300]),
            (RetryScope::Group, [0, 1, 3, 9, 27, 81]),
            (RetryScope::Group, [600; 6]),
            (RetryScope::GroupOrConsumer, [5, 1, 1, 1, 1, 1]),
        ] {
            let expected = expected.map(Duration::from_secs);
            let policy = overrides(scope)
                .with_initial_delay(expected[0])
                .apply_to(&RedeliveryPolicy::default());
            let delays = [1, 2, 3, 4, 5, 6]
                .map(|count| policy.for_message(false).delay_with_jitter(count, 7));
            assert_eq!(delays, expected);
        }
    }

    #[test]
    fn back_pressure_holds_back_other_groups_but_a_failure_does_not() {
        for scope in [RetryScope::GroupOrConsumer, RetryScope::Group] {
            let policy = RedeliveryPolicy {
                scope,
                ..RedeliveryPolicy::default()
            };
            assert!(policy.blocks_consumer(CauseKind::Resource, true));
            assert!(!policy.blocks_consumer(CauseKind::Failure, true));
        }
    }

    #[test]
    fn only_failures_of_the_message_count_towards_the_limit() {
        let policy = RedeliveryPolicy {
            maximum_redeliveries: Some(2),
            ..RedeliveryPolicy::default()
        };
        let requested = Duration::from_secs(7);
        let mut attempts = Attempts::new(0);
        for (kind, delay, outcome, delivery_count) in [
            (
                CauseKind::Conversion,
                Some(requested),
                FailureOutcome::NotCounted(Duration::ZERO),
                1,
            ),
            (
                CauseKind::Resource,
                None,
                FailureOutcome::NotCounted(policy.initial_delay),
                1,
            ),
            (
                CauseKind::Overtaken,
                Some(requested),
                FailureOutcome::NotCounted(requested),
                2,
            ),
            (
                CauseKind::Conversion,
                None,
                FailureOutcome::Counted(policy.initial_delay),
                2,
            ),
            (
                CauseKind::Failure,
                Some(requested),
                FailureOutcome::Counted(requested),
                3,
            ),
            (CauseKind::Failure, None, FailureOutcome::Exhausted, 4),
        ] {
            assert_eq!(
                attempts.record_failure(kind, delay, &policy, 0),
                outcome,
                "{kind:?}"
            );
            assert_eq!(attempts.delivery_count(), delivery_count, "{kind:?}");
        }
    }
}
