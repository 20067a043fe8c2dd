//! Schema and parser for the configuration keys of [`ListenerOptions`]. These keys are accepted in
//! `[listener_containers.NAME]`, `#[jms_listener]` and `[listeners.ID]`.

use std::time::Duration;

use config::Value;
use corriere_core::RedeliveryOverrides;

use super::redelivery;
use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{CircuitBreakerSettings, IdempotentSettings, ListenerOptions, Location, Setting, value};

const COUNT: Kind = Kind::Integer { min: 1, max: u32::MAX as i64 };
const PERIOD: Kind = Kind::Duration { may_be_zero: false };
const ENABLED: KeySchema = KeySchema::new(
    "enabled",
    Kind::Boolean,
    "Setting any key of this table enables the feature. Set `false` to disable an inherited setting.",
);

pub(super) const AUTO_START: KeySchema = KeySchema::new(
    "auto_start",
    Kind::Boolean,
    "Whether the listener starts with the application. If `false`, start it later by its id.",
)
.equivalent("`autoStartup`");

pub(super) const PHASE: KeySchema = KeySchema::new(
    "phase",
    Kind::Integer { min: i32::MIN as i64, max: i32::MAX as i64 },
    "At shutdown, a listener keeps running until all listeners with a higher phase have stopped.",
)
.equivalent("`phase`");

pub(super) const NO_LOCAL: KeySchema = KeySchema::new(
    "no_local",
    Kind::Boolean,
    "Whether a topic listener skips messages that were published on its own connection.",
)
.equivalent("`pubSubNoLocal`");

pub(super) const POLL: KeySchema = KeySchema::new(
    "poll",
    Kind::Boolean,
    "Whether a worker requests each message only when it is ready for it. Overrides `prefetch`.",
)
.equivalent("`consumer.prefetchSize=0`");

pub(super) const MAXIMUM_RECOVERY_ATTEMPTS: KeySchema = KeySchema::new(
    "maximum_recovery_attempts",
    COUNT,
    "Number of consecutive failed reconnect attempts after which the listener stops. By default, it \
     retries indefinitely.",
)
.equivalent("`FixedBackOff.maxAttempts`");

pub(super) const TIMEOUT: KeySchema = KeySchema::new(
    "timeout",
    Kind::Duration { may_be_zero: true },
    "Time after which a handler is cancelled and its delivery fails. `\"0s\"` means no limit.",
);

pub(super) const STALL_THRESHOLD: KeySchema = KeySchema::new(
    "stall_threshold",
    PERIOD,
    "Time after which a running handler causes a warning and degrades the listener's health.",
);

pub(super) const ERROR_HANDLER: KeySchema = KeySchema::new(
    "error_handler",
    Kind::Name("an error handler bean"),
    "The bean that decides what happens to failed messages. By default, the bean named `error_handler` \
     is used if it exists.",
)
.equivalent("`errorHandler`, `exceptionListener`");

pub(super) const MIDDLEWARE: KeySchema = KeySchema::new(
    "middleware",
    Kind::List("middleware bean names"),
    "The middleware beans around the handler, outermost first. Replaces an inherited list.",
);

pub(super) const REDELIVERY: KeySchema = KeySchema::new(
    "redelivery",
    Kind::Table(redelivery::OVERRIDES),
    "Overrides the redelivery policy of the connection URL, the destination and the broker.",
);

pub(super) const RATE_LIMIT: KeySchema = KeySchema::new(
    "rate_limit",
    Kind::Table(&[
        KeySchema::new("messages", COUNT, "Number of messages per period. The default is 1."),
        KeySchema::new("per", PERIOD, "Length of the period. The default is `\"1s\"`."),
        ENABLED,
    ]),
    "Limits the message rate of a listener, across all of its workers.",
);

pub(super) const CIRCUIT_BREAKER: KeySchema = KeySchema::new(
    "circuit_breaker",
    Kind::Table(&[
        KeySchema::new(
            "failures",
            COUNT,
            "Number of consecutive failures that open the circuit. The default is 5.",
        ),
        KeySchema::new("open_for", PERIOD, "Pause before the next trial message. The default is `\"30s\"`."),
        KeySchema::new(
            "count_trials",
            Kind::Boolean,
            "Whether a failed trial counts as a delivery attempt. The default is `false` on a queue and \
             `true` on a topic.",
        ),
        ENABLED,
    ]),
    "Pauses a listener after consecutive failures.",
);

pub(super) const IDEMPOTENT: KeySchema = KeySchema::new(
    "idempotent",
    Kind::Table(&[
        KeySchema::new(
            "key",
            Kind::Text("a header or property name"),
            "The source of the key: `JMSMessageID` (the default), `JMSCorrelationID` or a property name.",
        ),
        KeySchema::new(
            "store",
            Kind::Name("a key store bean"),
            "The bean that stores processed keys. By default, the keys are stored in memory.",
        ),
        KeySchema::new("capacity", COUNT, "Number of keys in the default store. The default is 100,000."),
        ENABLED,
    ]),
    "Skips messages whose key the listener has already processed.",
);

pub(super) const BATCH: KeySchema = KeySchema::new(
    "batch",
    Kind::Table(&[
        KeySchema::new("size", COUNT, "Maximum number of messages in a batch. The default is 100."),
        KeySchema::new(
            "linger",
            Kind::Duration { may_be_zero: true },
            "How long to wait for more messages after the first one. The default is `\"50ms\"`.",
        ),
    ]),
    "Controls the batches of a listener that has a `Batch<T>` argument.",
);

/// The listener options from one configuration table. `None` means that the option is unset, so the
/// container's value or the default applies.
#[derive(Clone, Debug, Default)]
pub(crate) struct OptionsConfig {
    auto_start: Option<bool>,
    phase: Option<i32>,
    poll: Option<bool>,
    pub(crate) no_local: Option<Setting<bool>>,
    maximum_recovery_attempts: Option<u32>,
    timeout: Option<Duration>,
    stall_threshold: Option<Duration>,
    pub(crate) error_handler: Option<Setting<String>>,
    pub(crate) middleware: Option<Setting<Vec<String>>>,
    redelivery: RedeliveryOverrides,
    rate_limit: Option<bool>,
    rate_messages: Option<u32>,
    rate_period: Option<Duration>,
    circuit_breaker: Option<bool>,
    failures: Option<u32>,
    open_for: Option<Duration>,
    count_trials: Option<bool>,
    idempotent: Option<bool>,
    key: Option<String>,
    pub(crate) key_store: Option<Setting<String>>,
    key_capacity: Option<u32>,
    pub(crate) batch: Option<Location>,
    batch_size: Option<u32>,
    batch_linger: Option<Duration>,
}

impl OptionsConfig {
    pub(super) fn read(table: &TableReader<'_>) -> Self {
        let count = |value: &Value| value::count(value).filter(|count| *count > 0);
        let period = |value: &Value| value::duration(value).filter(|period| !period.is_zero());
        let enabled = |table: &TableReader<'_>| table.value("enabled", value::boolean).or(Some(true));
        let mut config = Self {
            auto_start: table.value("auto_start", value::boolean),
            phase: table.value("phase", |value| value::integer(value)?.try_into().ok()),
            poll: table.value("poll", value::boolean),
            no_local: table.setting("no_local", value::boolean),
            maximum_recovery_attempts: table.value("maximum_recovery_attempts", count),
            timeout: table.value("timeout", value::duration),
            stall_threshold: table.value("stall_threshold", period),
            error_handler: table.setting("error_handler", value::string),
            middleware: table.setting("middleware", value::strings),
            redelivery: redelivery::read(table),
            ..Self::default()
        };
        if let Some(table) = table.table("rate_limit") {
            config.rate_limit = enabled(&table);
            config.rate_messages = table.value("messages", count);
            config.rate_period = table.value("per", period);
        }
        if let Some(table) = table.table("circuit_breaker") {
            config.circuit_breaker = enabled(&table);
            config.failures = table.value("failures", count);
            config.open_for = table.value("open_for", period);
            config.count_trials = table.value("count_trials", value::boolean);
        }
        if let Some(table) = table.table("idempotent") {
            config.idempotent = enabled(&table);
            config.key = table.value("key", value::string);
            config.key_store = table.setting("store", value::string);
            config.key_capacity = table.value("capacity", count);
        }
        if let Some(table) = table.table("batch") {
            config.batch = Some(table.table_location());
            config.batch_size = table.value("size", count);
            config.batch_linger = table.value("linger", value::duration);
        }
        config
    }

    /// Returns these options, with every unset option inherited from `base`.
    pub(crate) fn or(self, base: Self) -> Self {
        Self {
            auto_start: self.auto_start.or(base.auto_start),
            phase: self.phase.or(base.phase),
            poll: self.poll.or(base.poll),
            no_local: self.no_local.or(base.no_local),
            maximum_recovery_attempts: self.maximum_recovery_attempts.or(base.maximum_recovery_attempts),
            timeout: self.timeout.or(base.timeout),
            stall_threshold: self.stall_threshold.or(base.stall_threshold),
            error_handler: self.error_handler.or(base.error_handler),
            middleware: self.middleware.or(base.middleware),
            rate_limit: self.rate_limit.or(base.rate_limit),
            rate_messages: self.rate_messages.or(base.rate_messages),
            rate_period: self.rate_period.or(base.rate_period),
            circuit_breaker: self.circuit_breaker.or(base.circuit_breaker),
            failures: self.failures.or(base.failures),
            open_for: self.open_for.or(base.open_for),
            count_trials: self.count_trials.or(base.count_trials),
            idempotent: self.idempotent.or(base.idempotent),
            key: self.key.or(base.key),
            key_store: self.key_store.or(base.key_store),
            key_capacity: self.key_capacity.or(base.key_capacity),
            batch: self.batch.or(base.batch),
            batch_size: self.batch_size.or(base.batch_size),
            batch_linger: self.batch_linger.or(base.batch_linger),
            redelivery: self.redelivery.or(&base.redelivery),
        }
    }

    /// Returns the effective options, using the default value for every unset option.
    pub(crate) fn resolve(self) -> ListenerOptions {
        let default = ListenerOptions::default();
        let (breaker, idempotent) = (CircuitBreakerSettings::default(), IdempotentSettings::default());
        let interval = self.rate_period.unwrap_or(Duration::from_secs(1)) / self.rate_messages.unwrap_or(1);
        ListenerOptions {
            auto_start: self.auto_start.unwrap_or(default.auto_start),
            phase: self.phase.unwrap_or(default.phase),
            poll: self.poll.unwrap_or(default.poll),
            no_local: self.no_local.is_some_and(|setting| setting.value),
            maximum_recovery_attempts: self.maximum_recovery_attempts,
            timeout: self.timeout.filter(|timeout| !timeout.is_zero()),
            stall_threshold: self.stall_threshold.unwrap_or(default.stall_threshold),
            error_handler: self.error_handler.map(|setting| setting.value),
            middleware: self.middleware.map(|setting| setting.value).unwrap_or_default(),
            redelivery: self.redelivery,
            rate_limit: (self.rate_limit == Some(true)).then_some(interval),
            circuit_breaker: (self.circuit_breaker == Some(true)).then(|| CircuitBreakerSettings {
                failures: self.failures.unwrap_or(breaker.failures),
                open_for: self.open_for.unwrap_or(breaker.open_for),
                count_trials: self.count_trials,
            }),
            idempotent: (self.idempotent == Some(true)).then(|| IdempotentSettings {
                key: self.key.unwrap_or(idempotent.key),
                store: self.key_store.map(|setting| setting.value),
                capacity: self.key_capacity.unwrap_or(idempotent.capacity),
            }),
            batch_size: self.batch_size.unwrap_or(default.batch_size),
            batch_linger: self.batch_linger.unwrap_or(default.batch_linger),
        }
    }
}
