//! The listener keys that reach the running container unchanged, as `ContainerSettings::options`.

use std::time::Duration;

use corriere_core::RedeliveryOverrides;

use crate::Setting;
use crate::reader::TableReader;
use crate::table::Table;

/// The lifecycle, batching and failure handling settings of a listener.
#[derive(Clone, Debug, Table)]
#[table(default, finish)]
#[non_exhaustive]
pub struct ListenerOptions {
    /// Whether the listener starts with the application. If `false`, start it later by its id.
    #[key(default = true, equivalent = "`autoStartup`")]
    pub auto_start: bool,
    /// At shutdown, a listener keeps running until all listeners with a higher phase have stopped. With a
    /// negative phase, it also outlasts the `run_with` service.
    #[key(default = 0, equivalent = "`phase`")]
    pub phase: i32,
    /// Whether a topic listener skips messages that were published on its own connection.
    #[key(default = false, equivalent = "`pubSubNoLocal`")]
    pub no_local: bool,
    /// Whether a returned message gets its input's message group or Kafka key, unless it has its own or answers a
    /// request.
    #[key(default = true)]
    pub inherit_group: bool,
    /// Number of consecutive failed reconnect attempts after which the listener stops. By default, it retries
    /// indefinitely.
    #[key(positive, equivalent = "`FixedBackOff.maxAttempts`")]
    pub maximum_recovery_attempts: Option<u32>,
    /// Time after which a handler is cancelled and its delivery fails. `"0s"` means no limit.
    #[key(default = "0s")]
    pub timeout: Option<Duration>,
    /// Time after which a running handler, or a retry that holds up the queue, causes a warning and degrades the
    /// listener's health.
    #[key(default = "60s", positive)]
    pub stall_threshold: Duration,
    /// The bean that decides what happens to failed messages. By default, the bean named `error_handler` is used
    /// if it exists.
    #[key(refers_to = "an error handler bean", equivalent = "`errorHandler`, `exceptionListener`")]
    pub error_handler: Option<Setting<String>>,
    /// The middleware beans around the handler, outermost first. Replaces an inherited list.
    #[key(expects = "a list of middleware bean names")]
    pub middleware: Option<Setting<Vec<String>>>,
    /// Overrides the redelivery policy of the connection URL, the destination and the broker. `"patient"` in place of
    /// the table retries for about a day, without blocking.
    #[key(inherited)]
    pub redelivery: RedeliveryOverrides,
    /// The queue for the messages that the listener gives up on, instead of the broker's dead-letter queue.
    /// `{destination}` and `{listener}` stand for the name of the listener's destination and for its id.
    #[key(expects = "a queue name", equivalent = "`DeadLetterPublishingRecoverer`")]
    pub dead_letter_queue: Option<Setting<String>>,
    /// Whether the listener rejects what it gives up on, so that RabbitMQ passes it to the queue's dead-letter exchange.
    /// **A queue without one destroys the message.** `dead_letter_queue` then only says where the letters arrive. Other
    /// brokers refuse it.
    #[key(equivalent = "`RejectAndDontRequeueRecoverer`")]
    pub use_dead_letter_exchange: Option<Setting<bool>>,
    /// Whether nobody else's letters are in the dead-letter queue, so that it may be read although RabbitMQ limits its
    /// deliveries. If unset, this is assumed if its name adds one word to that of the listener's queue.
    pub owns_dead_letter_queue: Option<bool>,
    /// The Kafka consumer group or the NATS consumer of a queue or a named subscription. It can contain `{destination}`
    /// and `{listener}`. Other brokers refuse it.
    #[key(expects = "a name", equivalent = "`@KafkaListener(groupId)`")]
    pub consumer_group: Option<Setting<String>>,
    /// Where a new Kafka consumer group or NATS consumer starts: `"earliest"`, `"latest"` or a time such as
    /// `"2026-01-31T08:00:00Z"`. Other brokers refuse it.
    #[key(expects = "\"earliest\", \"latest\" or a time", equivalent = "`auto.offset.reset`")]
    pub start_position: Option<Setting<String>>,
    /// The most handlers of the listener that run at once in all instances together. Requires a data source. By default,
    /// only `concurrency` limits each instance.
    #[key(positive)]
    pub shared_concurrency: Option<u32>,
    /// Limits the message rate of a listener, across all of its workers.
    pub rate_limit: Option<RateLimitSettings>,
    /// Pauses a listener after consecutive failures.
    pub circuit_breaker: Option<CircuitBreakerSettings>,
    /// Skips messages whose key the listener has already processed.
    pub idempotent: Option<IdempotentSettings>,
    /// Controls the batches of a listener that has a `Batch<T>` argument.
    pub batch: BatchSettings,
}

impl ListenerOptions {
    fn finish(mut self, _: &TableReader<'_>) -> Option<Self> {
        self.timeout.take_if(|timeout| timeout.is_zero());
        Some(self)
    }
}

/// The `rate_limit` table of a listener.
#[derive(Clone, Copy, Debug, Table)]
#[table(default)]
pub struct RateLimitSettings {
    /// Number of messages per period.
    #[key(default = 1, positive)]
    pub messages: u32,
    /// Length of the period.
    #[key(default = "1s", positive)]
    pub per: Duration,
    /// Whether the limit is for all instances together, instead of for each. Requires a data source.
    #[key(default = false)]
    pub shared: bool,
    #[key(flatten)]
    _switch: Switch,
}

/// The `circuit_breaker` table of a listener.
#[derive(Clone, Copy, Debug, Table)]
#[table(default)]
pub struct CircuitBreakerSettings {
    /// Number of consecutive failures that open the circuit.
    #[key(default = 5, positive)]
    pub failures: u32,
    /// Pause before the next trial message.
    #[key(default = "30s", positive)]
    pub open_for: Duration,
    /// Whether a failed trial counts as a delivery attempt. The default is `false` on a queue and `true` on a
    /// topic.
    pub count_trials: Option<bool>,
    #[key(flatten)]
    _switch: Switch,
}

/// The `idempotent` table of a listener.
#[derive(Clone, Debug, Table)]
#[table(default)]
pub struct IdempotentSettings {
    /// The source of the key: `JMSMessageID`, `JMSCorrelationID` or a property name. `JMSMessageID` recognises a
    /// duplicate as the inbox does, by its id, destination, group and body.
    #[key(default = "JMSMessageID", expects = "a header or property name")]
    pub key: String,
    /// The bean that stores processed keys. By default, the keys are stored in memory.
    #[key(refers_to = "a key store bean")]
    pub store: Option<Setting<String>>,
    /// Number of keys in the default store.
    #[key(default = 100_000, positive)]
    pub capacity: u32,
    #[key(flatten)]
    _switch: Switch,
}

/// The `batch` table of a listener.
#[derive(Clone, Copy, Debug, Table)]
#[non_exhaustive]
pub struct BatchSettings {
    /// Maximum number of messages in a batch.
    #[key(default = 100, positive)]
    pub size: u32,
    /// How long to wait for more messages after the first one.
    #[key(default = "50ms")]
    pub linger: Duration,
}

/// The `enabled` key of an optional feature. A table that is switched off reads as `None`.
#[derive(Clone, Copy, Debug, Table)]
#[table(finish)]
struct Switch {
    /// Setting any key of this table enables the feature. Set `false` to disable an inherited setting.
    enabled: Option<bool>,
}

impl Switch {
    fn finish(self, table: &TableReader<'_>) -> Option<Self> {
        // A listener that has the table itself does not inherit `enabled = false` from its container.
        let is_off = self.enabled == Some(false) && table.get("enabled").is_some();
        if is_off { None } else { Some(self) }
    }
}
