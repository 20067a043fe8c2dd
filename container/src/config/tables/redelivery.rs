//! Schema and parser for `redelivery` tables, which can appear under the broker, a destination policy or a
//! listener.

use corriere_core::RedeliveryOverrides;

use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::value;

/// The keys of `[broker.redelivery]`.
pub(super) const KEYS: &[KeySchema] = &[
    MAXIMUM_REDELIVERIES.default("6"),
    INITIAL_DELAY.default("\"1s\""),
    DELAY.default("\"1s\""),
    BACKOFF_MULTIPLIER,
    MAXIMUM_DELAY,
    JITTER_PERCENT.default("0"),
    NON_BLOCKING.default("false"),
];

/// The keys of a policy's or listener's `redelivery` table. They have no defaults, because unset keys are
/// inherited from `[broker.redelivery]`.
pub(super) const OVERRIDES: &[KeySchema] = &[
    MAXIMUM_REDELIVERIES,
    INITIAL_DELAY,
    DELAY,
    BACKOFF_MULTIPLIER,
    MAXIMUM_DELAY,
    JITTER_PERCENT,
    NON_BLOCKING,
];

const MAXIMUM_REDELIVERIES: KeySchema = KeySchema::new(
    "maximum_redeliveries",
    Kind::Integer { min: -1, max: u32::MAX as i64 },
    "Number of redeliveries before a message is dead-lettered, not counting the first delivery. `-1` \
     means no limit.",
)
.expecting("a non-negative integer, or -1 for no limit")
.equivalent("`jms.redeliveryPolicy.maximumRedeliveries`");

const INITIAL_DELAY: KeySchema = KeySchema::new(
    "initial_delay",
    Kind::Duration { may_be_zero: true },
    "Delay before the first redelivery.",
)
.equivalent("`jms.redeliveryPolicy.initialRedeliveryDelay`");

const DELAY: KeySchema = KeySchema::new(
    "delay",
    Kind::Duration { may_be_zero: true },
    "Delay before each later redelivery, unless `backoff_multiplier` is set.",
)
.equivalent("`jms.redeliveryPolicy.redeliveryDelay`");

const BACKOFF_MULTIPLIER: KeySchema = KeySchema::new(
    "backoff_multiplier",
    Kind::Factor,
    "Enables exponential backoff: each delay is the previous delay multiplied by this factor.",
)
.equivalent("`jms.redeliveryPolicy.backOffMultiplier`, `useExponentialBackOff`");

const MAXIMUM_DELAY: KeySchema = KeySchema::new(
    "maximum_delay",
    Kind::Duration { may_be_zero: true },
    "Maximum delay before a redelivery.",
)
.equivalent("`jms.redeliveryPolicy.maximumRedeliveryDelay`");

const JITTER_PERCENT: KeySchema = KeySchema::new(
    "jitter_percent",
    Kind::Integer { min: 0, max: 100 },
    "Maximum variation of each delay in either direction, in percent. Spreads out the \
         redeliveries of messages that failed together.",
)
.equivalent("`jms.redeliveryPolicy.useCollisionAvoidance`, `collisionAvoidancePercent`");

const NON_BLOCKING: KeySchema = KeySchema::new(
    "non_blocking",
    Kind::Boolean,
    "Whether a consumer continues with later messages while a failed message waits for redelivery.",
)
.equivalent("`spring.activemq.non-blocking-redelivery`, `jms.nonBlockingRedelivery`");

/// Reads the `redelivery` table nested in `outer`.
pub(super) fn read(outer: &TableReader<'_>) -> RedeliveryOverrides {
    let Some(table) = outer.table("redelivery") else { return RedeliveryOverrides::default() };
    RedeliveryOverrides {
        maximum_redeliveries: table.value("maximum_redeliveries", |value| match value::integer(value)? {
            -1 => Some(None),
            number => u32::try_from(number).ok().map(Some),
        }),
        initial_delay: table.value("initial_delay", value::duration),
        delay: table.value("delay", value::duration),
        backoff_multiplier: table.value("backoff_multiplier", |value| {
            let factor = value::number(value).filter(|factor| factor.is_finite() && *factor >= 1.0);
            factor.map(Some)
        }),
        maximum_delay: table.value("maximum_delay", |value| value::duration(value).map(Some)),
        jitter_percent: table.value("jitter_percent", |value| {
            u8::try_from(value::integer(value)?).ok().filter(|percent| *percent <= 100)
        }),
        non_blocking: table.value("non_blocking", value::boolean),
    }
}
