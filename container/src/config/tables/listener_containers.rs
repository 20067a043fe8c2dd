//! Schema and parser of the `[listener_containers.NAME]` tables.

use std::time::Duration;

use config::Value;
use linkme::distributed_slice;

use super::Named;
use super::listener_options::{self, OptionsConfig};
use crate::config::reader::{ConfigReader, TableReader};
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{AckMode, Concurrency, ConfigError, Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "listener_containers",
    shape: Shape::Named,
    description: "Settings shared by a group of listeners. A listener uses the `default` container unless it sets \
         `container`.",
    keys: &[
        KeySchema::new(
            "enabled",
            Kind::Boolean,
            "Whether the container's listeners are started. The destinations and beans of a disabled \
             listener need not exist.",
        )
        .default("true")
        .equivalent("`spring.jms.listener.auto-startup`"),
        KeySchema::new(
            "connection_factory",
            Kind::Name("a connection factory"),
            "The connection factory to use. Optional if only one is defined.",
        )
        .equivalent("`DefaultJmsListenerContainerFactory`"),
        KeySchema::new(
            "concurrency",
            Kind::Concurrency,
            "Minimum and maximum number of workers per listener, such as `\"2-8\"`. A single number \
             sets the maximum. Topic listeners always have one worker.",
        )
        .default("\"1\"")
        .equivalent("`spring.jms.listener.min-concurrency`, `max-concurrency`"),
        KeySchema::new(
            "prefetch",
            PREFETCH,
            "Number of messages prefetched by each worker. The destination's `consumer.prefetchSize` \
             option overrides it. By default, each worker adapts its prefetch to the speed of the handler.",
        )
        .expecting(PREFETCH_EXPECTED)
        .equivalent("`consumer.prefetchSize`"),
        KeySchema::new(
            "message_converter",
            Kind::Name("a message converter"),
            "The converter for payloads and replies: a key of `[message_converters]` or a converter \
             type name.",
        )
        .default("\"json\"")
        .equivalent("`MessageConverter`"),
        KeySchema::new(
            "ack",
            ACKNOWLEDGE,
            "The acknowledge mode. `\"auto\"` acknowledges when the handler returns `Ok`. \
             `\"client\"` and `\"individual\"` do the same unless the handler has already \
             acknowledged. `\"dups_ok\"` is like `\"auto\"` but batches acks on topics. \
             `\"transacted\"` commits when the handler returns `Ok`. `\"manual\"` leaves \
             acknowledgement to the application.",
        )
        .default("\"auto\"")
        .equivalent("`spring.jms.listener.session.acknowledge-mode`"),
        KeySchema::new(
            "transacted",
            Kind::Boolean,
            "If `true`, equivalent to `ack = \"transacted\"`. Any other `ack` setting is ignored \
             with a warning.",
        )
        .equivalent("`spring.jms.listener.session.transacted`"),
        KeySchema::new(
            "shutdown_timeout",
            Kind::Duration { may_be_zero: true },
            "How long shutdown waits for running handlers.",
        )
        .default("\"20s\"")
        .equivalent("`spring.lifecycle.timeout-per-shutdown-phase`"),
        KeySchema::new(
            "idle_timeout",
            Kind::Duration { may_be_zero: false },
            "How long a worker above the minimum concurrency may stay idle before it stops.",
        )
        .default("\"10s\"")
        .equivalent("`idleReceivesPerTaskLimit`"),
        KeySchema::new(
            "recovery_interval",
            Kind::Duration { may_be_zero: false },
            "Delay before the first reconnect attempt. It doubles after each failure, up to \
             `maximum_recovery_interval`.",
        )
        .default("\"500ms\"")
        .equivalent("`recoveryInterval`, `backOff`"),
        KeySchema::new(
            "maximum_recovery_interval",
            Kind::Duration { may_be_zero: false },
            "Maximum delay between reconnect attempts.",
        )
        .default("\"30s\"")
        .equivalent("`backOff`"),
        listener_options::AUTO_START.default("true"),
        listener_options::PHASE.default("0"),
        listener_options::NO_LOCAL.default("false"),
        listener_options::POLL.default("false"),
        listener_options::MAXIMUM_RECOVERY_ATTEMPTS,
        listener_options::TIMEOUT.default("\"0s\""),
        listener_options::STALL_THRESHOLD.default("\"60s\""),
        listener_options::ERROR_HANDLER,
        listener_options::MIDDLEWARE,
        listener_options::REDELIVERY,
        listener_options::RATE_LIMIT,
        listener_options::CIRCUIT_BREAKER,
        listener_options::IDEMPOTENT,
        listener_options::BATCH,
    ],
};

pub(super) const ACKNOWLEDGE: Kind =
    Kind::OneOf(&["auto", "client", "dups_ok", "individual", "transacted", "manual"]);
pub(super) const PREFETCH_EXPECTED: &str = "a message count of at least 1";
/// The valid range of a listener's prefetch size. Zero (pull mode) cannot be configured for a listener.
pub(super) const PREFETCH: Kind = Kind::Integer { min: 1, max: u32::MAX as i64 };

/// `[listener_containers.NAME]`: default settings for the container's listeners.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ListenerContainerConfig {
    /// Whether the container's listeners are started.
    pub enabled: Option<Setting<bool>>,
    /// The connection factory name.
    pub connection_factory: Option<Setting<String>>,
    /// Minimum and maximum number of workers per listener.
    pub concurrency: Option<Concurrency>,
    /// How long shutdown waits for running handlers to finish.
    pub shutdown_timeout: Option<Duration>,
    /// How long a worker may stay idle before the container stops it. The container never scales below the
    /// minimum concurrency.
    pub idle_timeout: Option<Duration>,
    /// Delay before the first reconnect attempt.
    pub recovery_interval: Option<Duration>,
    /// Maximum delay between reconnect attempts.
    pub maximum_recovery_interval: Option<Duration>,
    /// Prefetch size per worker, in messages.
    pub prefetch: Option<u32>,
    /// The name of the message converter that decodes payloads and encodes replies.
    pub message_converter: Option<Setting<String>>,
    /// The acknowledge mode.
    pub acknowledge: Option<Setting<AckMode>>,
    /// Whether sessions are transacted. If `true`, the `acknowledge` mode is ignored.
    pub transacted: Option<Setting<bool>>,
    pub(crate) options: OptionsConfig,
}

impl ListenerContainerConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        reader
            .named("listener_containers")
            .into_iter()
            .map(|(name, table)| {
                let positive_duration =
                    |key| table.value(key, |value| value::duration(value).filter(|time| !time.is_zero()));
                let parsed = Self {
                    enabled: table.setting("enabled", value::boolean),
                    connection_factory: table.setting("connection_factory", value::string),
                    concurrency: table.parsed("concurrency"),
                    shutdown_timeout: table.value("shutdown_timeout", value::duration),
                    idle_timeout: positive_duration("idle_timeout"),
                    recovery_interval: positive_duration("recovery_interval"),
                    maximum_recovery_interval: positive_duration("maximum_recovery_interval"),
                    prefetch: table.value("prefetch", prefetch),
                    message_converter: table.setting("message_converter", value::string),
                    options: OptionsConfig::read(&table),
                    acknowledge: acknowledge(&table),
                    transacted: table.setting("transacted", value::boolean),
                };
                reject_transacted_conflict(&table, parsed.transacted.as_ref(), parsed.acknowledge.as_ref());
                (name.to_owned(), parsed)
            })
            .collect()
    }
}

/// Parses a prefetch size. Returns `None` unless the value is an integer of at least 1.
pub(super) fn prefetch(value: &Value) -> Option<u32> {
    value::count(value).filter(|count| *count > 0)
}

pub(super) fn acknowledge(table: &TableReader<'_>) -> Option<Setting<AckMode>> {
    table.parsed("ack").map(|value| Setting { value, location: table.location("ack") })
}

pub(super) fn reject_transacted_conflict(
    table: &TableReader<'_>,
    transacted: Option<&Setting<bool>>,
    acknowledge: Option<&Setting<AckMode>>,
) {
    if let (Some(transacted), Some(acknowledge)) = (transacted, acknowledge)
        && let Some(error) = transacted_conflict(transacted, acknowledge)
    {
        table.report(error);
    }
}

/// Returns an error if `transacted = false` is combined with `ack = "transacted"`.
pub(crate) fn transacted_conflict(
    transacted: &Setting<bool>,
    acknowledge: &Setting<AckMode>,
) -> Option<ConfigError> {
    (!transacted.value && acknowledge.value == AckMode::Transacted).then(|| ConfigError::Value {
        location: transacted.location.clone(),
        found: format!("in conflict with {}, which is \"transacted\"", acknowledge.location),
        expected: "`transacted = true` or a different ack mode".to_owned(),
    })
}
