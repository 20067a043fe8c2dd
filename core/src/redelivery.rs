//! Redelivery limits and delays.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;

use crate::dead_letter_hook::DeadLetterHook;
use crate::destination::Destination;
use crate::setters::setters;
use crate::time::Timestamp;

const DEFAULT_DELAY: Duration = Duration::from_secs(1);
/// The multiplier of the default exponential backoff.
///
/// The six resulting delays add up to about six minutes, which is long enough for another service
/// to restart.
const BACKOFF_MULTIPLIER: f64 = 3.0;
const BACKOFF_MAXIMUM_DELAY: Duration = Duration::from_mins(5);
const BACKOFF_JITTER_PERCENT: u8 = 10;

/// The redelivery policy of a subscription, destination or broker. The broker enforces it.
///
/// The defaults match ActiveMQ: six redeliveries (seven deliveries in total), one second apart.
///
/// Some listeners continue with other messages while the failed message waits. Such a listener
/// defaults to exponential backoff instead: the delay starts at `initial_delay` and triples each
/// time, up to five minutes. Setting `delay` or `backoff_multiplier` replaces this default backoff.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RedeliveryPolicy {
    /// Number of redeliveries before a message is dead-lettered, or `None` for no limit.
    /// Default: 6.
    pub maximum_redeliveries: Option<u32>,
    /// Delay before the first redelivery. Default: 1 s.
    pub initial_delay: Duration,
    /// Delay before the second and subsequent redeliveries. Ignored if `backoff_multiplier` is set.
    /// Default: 1 s.
    pub delay: Duration,
    /// Multiplier for exponential backoff, starting from `initial_delay`.
    ///
    /// NaN and values below 1 are treated as 1. Default: `None` (fixed delay).
    pub backoff_multiplier: Option<f64>,
    /// Upper limit for the delay. Default: `None` (unlimited).
    pub maximum_delay: Option<Duration>,
    /// Maximum variation of each delay in percent, from 0 to 100.
    ///
    /// Spreads out the redelivery of messages that failed together (ActiveMQ's collision
    /// avoidance). Default: 0.
    pub jitter_percent: u8,
    /// Whether later messages may overtake a message that is waiting for redelivery. Default:
    /// `false`.
    ///
    /// In a listener, a message group always keeps its order, so this setting applies only to
    /// messages without a group.
    pub non_blocking: bool,
    /// Determines which messages wait behind a failed message, and thus which ordering guarantee
    /// the consumer has.
    pub scope: RetryScope,
    /// Whether `non_blocking` was explicitly set to `false`.
    ///
    /// Blocking applies to a listener with several workers only if it was chosen explicitly.
    pub is_blocking_chosen: bool,
    /// Where the delays come from.
    pub delay_origin: DelayOrigin,
    /// Whether `jitter_percent` has been set, possibly to 0.
    pub is_jitter_chosen: bool,
    /// The consumer's own dead-letter queue.
    pub dead_letter_queue: Option<Arc<Destination>>,
    /// The listener that the consumer belongs to.
    pub listener: Option<Arc<str>>,
    /// The service of `listener`, if the consumer's dead letters must name it.
    pub service: Option<Arc<str>>,
}

/// Determines which messages wait behind a failed message.
///
/// The variants are ordered from the widest scope to the narrowest. A listener container chooses
/// the scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryScope {
    /// All messages of the consumer wait, as in ActiveMQ's client. This scope applies to every
    /// consumer that is not a listener.
    #[default]
    Consumer,
    /// The messages of the same group wait. A message without a group holds back the whole
    /// consumer, even if the message is only postponed.
    Exclusive,
    /// The messages of the same group wait. A message without a group holds back the whole consumer
    /// if the message has failed.
    GroupOrConsumer,
    /// The messages of the same group wait. A message without a group holds back nothing, unless
    /// blocking was chosen explicitly.
    Group,
}

/// The source of a policy's delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayOrigin {
    /// No override has set `delay` or `backoff_multiplier`.
    Unset,
    /// An override has set `delay` or `backoff_multiplier`, possibly to its default.
    Chosen,
    /// The delays come from the default exponential backoff. See
    /// [`RedeliveryPolicy::with_default_backoff`].
    DefaultBackoff,
}

impl Default for RedeliveryPolicy {
    fn default() -> Self {
        Self {
            maximum_redeliveries: Some(6),
            initial_delay: DEFAULT_DELAY,
            delay: DEFAULT_DELAY,
            backoff_multiplier: None,
            maximum_delay: None,
            jitter_percent: 0,
            non_blocking: false,
            scope: RetryScope::Consumer,
            is_blocking_chosen: false,
            delay_origin: DelayOrigin::Unset,
            is_jitter_chosen: false,
            dead_letter_queue: None,
            listener: None,
            service: None,
        }
    }
}

/// Per-subscription or per-destination overrides for a [`RedeliveryPolicy`].
///
/// A field that is `None` inherits its value from the base policy.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RedeliveryOverrides {
    /// The number of redeliveries before a message is dead-lettered.
    ///
    /// `Some(None)` allows unlimited redeliveries. See [`RedeliveryPolicy::maximum_redeliveries`].
    pub maximum_redeliveries: Option<Option<u32>>,
    /// The delay before the first redelivery. See [`RedeliveryPolicy::initial_delay`].
    pub initial_delay: Option<Duration>,
    /// The delay before the second and subsequent redeliveries. See [`RedeliveryPolicy::delay`].
    pub delay: Option<Duration>,
    /// The multiplier for exponential backoff. `Some(None)` selects a fixed delay. See
    /// [`RedeliveryPolicy::backoff_multiplier`].
    pub backoff_multiplier: Option<Option<f64>>,
    /// The upper limit for the delay. `Some(None)` removes the limit. See
    /// [`RedeliveryPolicy::maximum_delay`].
    pub maximum_delay: Option<Option<Duration>>,
    /// The maximum variation of each delay in percent, from 0 to 100. See
    /// [`RedeliveryPolicy::jitter_percent`].
    pub jitter_percent: Option<u8>,
    /// Whether later messages may overtake a message that is waiting for redelivery. See
    /// [`RedeliveryPolicy::non_blocking`].
    pub non_blocking: Option<bool>,
    /// Narrows the scope of the base policy.
    #[doc(hidden)]
    pub scope: RetryScope,
    /// See [`RedeliveryOverrides::with_dead_letter_queue`].
    #[doc(hidden)]
    pub dead_letter_queue: Option<Arc<Destination>>,
    /// The listener that the consumer belongs to.
    #[doc(hidden)]
    pub listener: Option<Arc<str>>,
    /// The service of `listener`, if the consumer's dead letters must name it.
    #[doc(hidden)]
    pub service: Option<Arc<str>>,
    /// Runs before a dead letter, if the provider applies the policy in this process.
    #[doc(hidden)]
    pub dead_letter_hook: Option<DeadLetterHook>,
}

impl RedeliveryOverrides {
    setters! {
        with_maximum_redeliveries(maximum_redeliveries: Option<u32>);
        with_initial_delay(initial_delay: Duration);
        with_delay(delay: Duration);
        with_backoff_multiplier(backoff_multiplier: Option<f64>);
        with_maximum_delay(maximum_delay: Option<Duration>);
        with_jitter_percent(jitter_percent: u8);
        with_non_blocking(non_blocking: bool);
    }

    /// Sets the dead-letter queue, which receives the messages that the consumer gives up on.
    ///
    /// By default, such a message goes to the broker's dead-letter queue for the message's
    /// destination.
    ///
    /// `queue` must be a single queue that is not temporary. Otherwise, opening the consumer fails.
    #[must_use]
    pub fn with_dead_letter_queue(self, queue: Destination) -> Self {
        Self {
            dead_letter_queue: Some(Arc::new(queue)),
            ..self
        }
    }

    /// Returns these overrides, with every unset field taken from `base`.
    #[must_use]
    pub fn or(&self, base: &Self) -> Self {
        Self {
            maximum_redeliveries: self.maximum_redeliveries.or(base.maximum_redeliveries),
            initial_delay: self.initial_delay.or(base.initial_delay),
            delay: self.delay.or(base.delay),
            backoff_multiplier: self.backoff_multiplier.or(base.backoff_multiplier),
            maximum_delay: self.maximum_delay.or(base.maximum_delay),
            jitter_percent: self.jitter_percent.or(base.jitter_percent),
            non_blocking: self.non_blocking.or(base.non_blocking),
            scope: self.scope.max(base.scope),
            dead_letter_queue: self
                .dead_letter_queue
                .as_ref()
                .or(base.dead_letter_queue.as_ref())
                .cloned(),
            listener: self.listener.as_ref().or(base.listener.as_ref()).cloned(),
            service: self.service.as_ref().or(base.service.as_ref()).cloned(),
            dead_letter_hook: self
                .dead_letter_hook
                .as_ref()
                .or(base.dead_letter_hook.as_ref())
                .cloned(),
        }
    }
}

/// The methods of [`RedeliveryOverrides`] that only Corriere's own crates call.
#[ext(RedeliveryOverridesInternals)]
#[doc(hidden)]
pub impl RedeliveryOverrides {
    /// Returns a copy of `policy` with these overrides applied.
    fn apply_to(&self, policy: &RedeliveryPolicy) -> RedeliveryPolicy {
        let sets_growth = self.delay.is_some() || self.backoff_multiplier.is_some();
        RedeliveryPolicy {
            maximum_redeliveries: self
                .maximum_redeliveries
                .unwrap_or(policy.maximum_redeliveries),
            initial_delay: self.initial_delay.unwrap_or(policy.initial_delay),
            delay: self.delay.unwrap_or(policy.delay),
            backoff_multiplier: self.backoff_multiplier.unwrap_or(policy.backoff_multiplier),
            maximum_delay: self.maximum_delay.unwrap_or(policy.maximum_delay),
            jitter_percent: self.jitter_percent.unwrap_or(policy.jitter_percent),
            non_blocking: self.non_blocking.unwrap_or(policy.non_blocking),
            scope: self.scope.max(policy.scope),
            is_blocking_chosen: self
                .non_blocking
                .map_or(policy.is_blocking_chosen, |it| !it),
            delay_origin: if sets_growth {
                DelayOrigin::Chosen
            } else {
                policy.delay_origin
            },
            is_jitter_chosen: self.jitter_percent.is_some() || policy.is_jitter_chosen,
            dead_letter_queue: self
                .dead_letter_queue
                .as_ref()
                .or(policy.dead_letter_queue.as_ref())
                .cloned(),
            listener: self.listener.as_ref().or(policy.listener.as_ref()).cloned(),
            service: self.service.as_ref().or(policy.service.as_ref()).cloned(),
        }
    }
}

impl From<RedeliveryPolicy> for RedeliveryOverrides {
    fn from(policy: RedeliveryPolicy) -> Self {
        Self {
            maximum_redeliveries: Some(policy.maximum_redeliveries),
            initial_delay: Some(policy.initial_delay),
            delay: Some(policy.delay),
            backoff_multiplier: Some(policy.backoff_multiplier),
            maximum_delay: Some(policy.maximum_delay),
            jitter_percent: Some(policy.jitter_percent),
            non_blocking: Some(policy.non_blocking),
            scope: policy.scope,
            dead_letter_queue: policy.dead_letter_queue,
            listener: policy.listener,
            service: policy.service,
            ..Self::default()
        }
    }
}

impl RedeliveryPolicy {
    setters! {
        with_maximum_redeliveries(maximum_redeliveries: Option<u32>);
        with_initial_delay(initial_delay: Duration);
        with_delay(delay: Duration);
        with_backoff_multiplier(backoff_multiplier: Option<f64>);
        with_maximum_delay(maximum_delay: Option<Duration>);
        with_jitter_percent(jitter_percent: u8);
        with_non_blocking(non_blocking: bool);
    }

    /// Returns this policy with the default exponential backoff.
    ///
    /// If `delay` or `backoff_multiplier` has been configured, the policy is returned unchanged.
    #[must_use]
    pub fn with_default_backoff(&self) -> Cow<'_, Self> {
        // Check the values as well as `delay_origin`, because code can assign the fields directly.
        let has_own_growth = self.delay != DEFAULT_DELAY || self.backoff_multiplier.is_some();
        if self.delay_origin != DelayOrigin::Unset || has_own_growth {
            return Cow::Borrowed(self);
        }

        // The default jitter and the default maximum must not shorten an initial delay that the
        // user has chosen.
        let keeps_jitter =
            self.is_jitter_chosen || self.jitter_percent > 0 || self.initial_delay != DEFAULT_DELAY;
        let default_maximum = BACKOFF_MAXIMUM_DELAY.max(self.initial_delay);

        Cow::Owned(Self {
            backoff_multiplier: Some(BACKOFF_MULTIPLIER),
            maximum_delay: self.maximum_delay.or(Some(default_maximum)),
            jitter_percent: if keeps_jitter {
                self.jitter_percent
            } else {
                BACKOFF_JITTER_PERCENT
            },
            delay_origin: DelayOrigin::DefaultBackoff,
            ..self.clone()
        })
    }

    /// Returns `true` if a message that failed `failed_deliveries` times has no redeliveries left.
    #[must_use]
    pub fn is_exhausted(&self, failed_deliveries: u32) -> bool {
        self.maximum_redeliveries
            .is_some_and(|maximum| failed_deliveries > maximum)
    }

    /// Returns the redelivery delay, without jitter, for a message that has failed
    /// `failed_deliveries` times (at least once).
    ///
    /// Backoff is computed per message, so a poison message does not increase the delay for other
    /// messages (see AMQ-8617).
    #[must_use]
    pub fn delay_after(&self, failed_deliveries: u32) -> Duration {
        let repeats = failed_deliveries.saturating_sub(1);
        let delay = match self.backoff_multiplier {
            _ if repeats == 0 => self.initial_delay,
            None => self.delay,
            Some(factor) if !self.initial_delay.is_zero() => {
                multiply(self.initial_delay, factor, repeats)
            }
            // An initial delay of zero cannot grow by multiplication. After the immediate first
            // retry, the default backoff therefore starts from `delay`.
            Some(factor) if self.delay_origin == DelayOrigin::DefaultBackoff => {
                multiply(self.delay, factor, repeats - 1)
            }
            Some(_) => Duration::ZERO,
        };

        self.maximum_delay
            .map_or(delay, |maximum| delay.min(maximum))
    }

    /// Returns the redelivery delay with jitter applied, capped at `maximum_delay`.
    ///
    /// The jitter is derived deterministically from `seed`, so pass a different seed for each
    /// message.
    #[must_use]
    pub fn delay_with_jitter(&self, failed_deliveries: u32, seed: u64) -> Duration {
        let delay = self.delay_after(failed_deliveries);
        let max_spread = f64::from(self.jitter_percent.min(100)) / 100.0;
        if max_spread == 0.0 {
            return delay;
        }

        let maximum = match self.delay_origin {
            // Jitter may only shorten a default delay, because a test that advances its clock by
            // the documented delay must get the retry.
            DelayOrigin::DefaultBackoff => delay,
            DelayOrigin::Unset | DelayOrigin::Chosen => self.maximum_delay.unwrap_or(Duration::MAX),
        };

        let spread = max_spread * (2.0 * hash_to_fraction(seed, failed_deliveries) - 1.0);
        let delay = Duration::try_from_secs_f64(delay.as_secs_f64() * (1.0 + spread))
            .unwrap_or(Duration::MAX);
        // If the delay exceeds the maximum, subtract the excess from the maximum. Clamping would
        // give half of the messages the same delay.
        delay.min(maximum.saturating_sub(delay.saturating_sub(maximum)))
    }

    /// Returns the redelivery time, including jitter, of a message that failed at `now`.
    #[must_use]
    pub fn next_delivery(&self, now: Timestamp, failed_deliveries: u32, seed: u64) -> Timestamp {
        now.saturating_add(self.delay_with_jitter(failed_deliveries, seed))
    }
}

/// Multiplies the non-zero `delay` by `factor` to the power of `times`. Saturates on overflow.
fn multiply(delay: Duration, factor: f64, times: u32) -> Duration {
    let exponent = i32::try_from(times).unwrap_or(i32::MAX);
    let seconds = delay.as_secs_f64() * factor.max(1.0).powi(exponent);
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

/// Hashes `seed` and `count` to a number between 0 and 1 using `SplitMix64`.
fn hash_to_fraction(seed: u64, count: u32) -> f64 {
    let mut mixed = seed.wrapping_add(u64::from(count).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    // Use the upper 32 bits, which an `f64` represents exactly.
    f64::from(((mixed ^ (mixed >> 31)) >> 32) as u32) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_capped_and_never_overflows() {
        let policy = RedeliveryPolicy {
            initial_delay: Duration::from_millis(100),
            backoff_multiplier: Some(10.0),
            maximum_delay: Some(Duration::from_secs(1)),
            maximum_redeliveries: Some(40),
            ..RedeliveryPolicy::default()
        };
        let delays: Vec<_> = (1..=4)
            .map(|count| policy.delay_after(count).as_millis())
            .collect();
        assert_eq!(delays, [100, 1_000, 1_000, 1_000]);
        assert_eq!(policy.delay_after(u32::MAX), Duration::from_secs(1));
        let unbounded = RedeliveryPolicy {
            maximum_delay: None,
            ..policy
        };
        assert_eq!(
            unbounded.next_delivery(Timestamp(5), u32::MAX, 7),
            Timestamp(u64::MAX)
        );
    }

    #[test]
    fn zero_delay_stays_zero_with_backoff() {
        let policy = RedeliveryPolicy {
            initial_delay: Duration::ZERO,
            backoff_multiplier: Some(10.0),
            ..RedeliveryPolicy::default()
        };
        assert_eq!(policy.delay_after(1_000), Duration::ZERO);
    }

    #[test]
    fn default_policy_allows_seven_deliveries() {
        let policy = RedeliveryPolicy::default();
        assert!(!policy.is_exhausted(6));
        assert!(policy.is_exhausted(7));
        assert!(
            !RedeliveryPolicy {
                maximum_redeliveries: None,
                ..policy
            }
            .is_exhausted(u32::MAX)
        );
    }

    fn with_jitter() -> RedeliveryPolicy {
        RedeliveryPolicy {
            initial_delay: Duration::from_secs(1),
            backoff_multiplier: Some(2.0),
            maximum_delay: Some(Duration::from_secs(8)),
            jitter_percent: 15,
            ..RedeliveryPolicy::default()
        }
    }

    #[test]
    fn jitter_spreads_delays_within_the_configured_percentage() {
        let policy = with_jitter();
        let delays: Vec<_> = (0..1_000)
            .map(|seed| policy.delay_with_jitter(2, seed).as_secs_f64())
            .collect();
        assert!(
            delays.iter().all(|delay| (1.7..=2.3).contains(delay)),
            "{delays:?}"
        );
        // The delays cover the whole range, above and below the base delay.
        for (from, to) in [(1.7, 1.8), (1.9, 2.0), (2.0, 2.1), (2.2, 2.3)] {
            let count = delays
                .iter()
                .filter(|delay| (from..to).contains(*delay))
                .count();
            assert!((100..240).contains(&count), "{count} from {from} to {to}");
        }
    }

    #[test]
    fn jitter_is_deterministic() {
        let policy = with_jitter();
        for seed in 0..100 {
            assert_eq!(
                policy.delay_with_jitter(3, seed),
                policy.delay_with_jitter(3, seed)
            );
            assert_ne!(
                policy.delay_with_jitter(3, seed),
                policy.delay_with_jitter(3, seed + 1),
                "{seed}"
            );
        }
    }

    #[test]
    fn jittered_delays_are_spread_out_below_the_maximum_delay() {
        let policy = RedeliveryPolicy {
            jitter_percent: u8::MAX,
            ..with_jitter()
        };
        let delays: Vec<_> = (0..1_000)
            .map(|seed| policy.delay_with_jitter(9, seed))
            .collect();
        assert!(
            delays.iter().all(|delay| *delay <= Duration::from_secs(8)),
            "{delays:?}"
        );

        let at_the_maximum = delays
            .iter()
            .filter(|delay| **delay == Duration::from_secs(8))
            .count();
        assert!(at_the_maximum < 10, "{at_the_maximum}");

        let unbounded = RedeliveryPolicy {
            maximum_delay: None,
            ..policy.clone()
        };
        assert!(
            unbounded.delay_with_jitter(u32::MAX, 1) > Duration::from_secs(u64::from(u32::MAX))
        );

        let none = RedeliveryPolicy {
            initial_delay: Duration::ZERO,
            ..policy
        };
        assert_eq!(
            none.delay_with_jitter(5, 1),
            Duration::ZERO,
            "a zero delay has no jitter"
        );
    }
}
