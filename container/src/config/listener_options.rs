//! The resolved lifecycle, batching and failure handling settings of a listener.

use std::time::Duration;

use corriere_core::RedeliveryOverrides;

/// The lifecycle, batching and failure handling settings of a listener.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListenerOptions {
    /// Whether the container receives messages as soon as it is created. Default: `true`.
    pub auto_start: bool,
    /// The shutdown phase, which determines the order in which listeners stop. Higher phases stop first.
    /// Default: 0.
    pub phase: i32,
    /// Whether workers pull each message on demand instead of prefetching. Default: `false`.
    pub poll: bool,
    /// Whether a topic listener skips messages that were published on its own connection. Default: `false`.
    pub no_local: bool,
    /// Number of consecutive failed reconnect attempts after which the container stops. Default: no limit.
    pub maximum_recovery_attempts: Option<u32>,
    /// The time after which a handler is cancelled. Default: no limit.
    pub timeout: Option<Duration>,
    /// The time after which a running handler is reported as stalled. Default: 60 s.
    pub stall_threshold: Duration,
    /// The name of the error handler bean. Default: the bean `error_handler`, if it exists.
    pub error_handler: Option<String>,
    /// The names of the middleware beans, outermost first.
    pub middleware: Vec<String>,
    /// The listener's own redelivery settings. They override the redelivery policies of the connection, the
    /// destination and the broker.
    pub redelivery: RedeliveryOverrides,
    /// The rate limit, expressed as the minimum interval between two messages. All workers of the listener
    /// share the limit. Default: no limit.
    pub rate_limit: Option<Duration>,
    /// The settings of the circuit breaker, which pauses the listener after consecutive failures. Default:
    /// disabled.
    pub circuit_breaker: Option<CircuitBreakerSettings>,
    /// The settings for skipping duplicate messages (the idempotent consumer pattern). Default: disabled.
    pub idempotent: Option<IdempotentSettings>,
    /// Maximum number of messages that a batch listener receives in one call. Default: 100.
    pub batch_size: u32,
    /// How long a batch listener waits for more messages after the first one. Default: 50 ms.
    pub batch_linger: Duration,
}

impl Default for ListenerOptions {
    fn default() -> Self {
        Self {
            auto_start: true,
            phase: 0,
            poll: false,
            no_local: false,
            maximum_recovery_attempts: None,
            timeout: None,
            stall_threshold: Duration::from_mins(1),
            error_handler: None,
            middleware: Vec::new(),
            redelivery: RedeliveryOverrides::default(),
            rate_limit: None,
            circuit_breaker: None,
            idempotent: None,
            batch_size: 100,
            batch_linger: Duration::from_millis(50),
        }
    }
}

/// The settings of a listener's circuit breaker.
#[derive(Clone, Copy, Debug)]
pub struct CircuitBreakerSettings {
    /// Number of consecutive failures that open the circuit. Default: 5.
    pub failures: u32,
    /// How long the circuit stays open, with the listener paused, before a trial message is let through.
    /// Default: 30 s.
    pub open_for: Duration,
    /// Whether a trial delivery that fails while the circuit is half-open counts towards the message's
    /// redelivery limit. Default: `true` for topics and `false` for queues.
    pub count_trials: Option<bool>,
}

impl Default for CircuitBreakerSettings {
    fn default() -> Self {
        Self { failures: 5, open_for: Duration::from_secs(30), count_trials: None }
    }
}

/// The settings of an idempotent consumer.
#[derive(Clone, Debug)]
pub struct IdempotentSettings {
    /// The header or property whose value identifies duplicates: `JMSMessageID` (the default),
    /// `JMSCorrelationID` or a property name.
    pub key: String,
    /// The name of the bean that stores the keys of processed messages. Default: an in-memory store.
    pub store: Option<String>,
    /// Maximum number of idempotency keys that the default in-memory store retains. Default: 100,000.
    pub capacity: u32,
}

impl Default for IdempotentSettings {
    fn default() -> Self {
        Self { key: "JMSMessageID".to_owned(), store: None, capacity: 100_000 }
    }
}
