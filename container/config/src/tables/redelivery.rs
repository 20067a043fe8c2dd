//! The `redelivery` table of the broker, of a destination policy and of a listener.

use std::time::Duration;

use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::{RedeliveryOverrides, RedeliveryPolicy};

use crate::reader::TableReader;
use crate::schema::KeySchema;
use crate::table::Table;

#[derive(Table)]
struct RedeliveryConfig {
    /// How many times a failed message is retried before it moves to the dead-letter queue. The
    /// first delivery does not count. `-1` means no limit.
    #[key(default = 6, min = -1, max = u32::MAX as i64)]
    #[key(expects = "a non-negative integer, or -1 for no limit")]
    #[key(equivalent = "`jms.redeliveryPolicy.maximumRedeliveries`")]
    maximum_redeliveries: Option<i64>,
    /// Delay before the first redelivery.
    #[key(
        default = "1s",
        equivalent = "`jms.redeliveryPolicy.initialRedeliveryDelay`"
    )]
    initial_delay: Option<Duration>,
    /// Delay before each redelivery after the first, unless `backoff_multiplier` is set. If you set
    /// neither `delay` nor `backoff_multiplier`, a retry that does not block its listener uses
    /// exponential backoff. Its delay starts at `initial_delay` and triples each time, up to five
    /// minutes.
    #[key(default = "1s", equivalent = "`jms.redeliveryPolicy.redeliveryDelay`")]
    delay: Option<Duration>,
    /// Enables exponential backoff: each delay is the previous delay multiplied by this factor.
    #[key(equivalent = "`jms.redeliveryPolicy.backOffMultiplier`, `useExponentialBackOff`")]
    backoff_multiplier: Option<f64>,
    /// Maximum delay before a redelivery.
    #[key(equivalent = "`jms.redeliveryPolicy.maximumRedeliveryDelay`")]
    maximum_delay: Option<Duration>,
    /// Maximum variation of each delay in either direction, in percent. Spreads out the
    /// redeliveries of messages that failed together.
    #[key(default = 0, max = 100)]
    #[key(
        equivalent = "`jms.redeliveryPolicy.useCollisionAvoidance`, `collisionAvoidancePercent`"
    )]
    jitter_percent: Option<u8>,
    /// Whether a consumer continues with later messages while a failed message waits for
    /// redelivery. In a listener, this setting applies only to messages that belong to no message
    /// group. If no table sets this key, it is `true` for a listener with several workers, and
    /// `false` otherwise. It is always `true` for a recurring job.
    #[key(equivalent = "`spring.activemq.non-blocking-redelivery`, `jms.nonBlockingRedelivery`")]
    non_blocking: Option<bool>,
}

impl Table for RedeliveryOverrides {
    const KEYS: &'static [KeySchema] = RedeliveryConfig::KEYS;

    fn read(table: &TableReader<'_>) -> Option<Self> {
        let config = RedeliveryConfig::read(table)?;

        let mut overrides = RedeliveryOverrides::default();
        overrides.maximum_redeliveries = config
            .maximum_redeliveries
            .map(|maximum| u32::try_from(maximum).ok());
        overrides.initial_delay = config.initial_delay;
        overrides.delay = config.delay;
        overrides.backoff_multiplier = config.backoff_multiplier.map(Some);
        overrides.maximum_delay = config.maximum_delay.map(Some);
        overrides.jitter_percent = config.jitter_percent;
        overrides.non_blocking = config.non_blocking;

        Some(overrides)
    }
}

impl Table for RedeliveryPolicy {
    const KEYS: &'static [KeySchema] = RedeliveryConfig::KEYS;

    fn read(table: &TableReader<'_>) -> Option<Self> {
        Some(RedeliveryOverrides::read(table)?.apply_to(&Self::default()))
    }
}
