//! The resolved lifecycle, batching and failure handling settings of a listener.

use std::time::Duration;

use corriere_core::RedeliveryOverrides;

/// The lifecycle, batching and failure handling settings of a listener.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListenerOptions {
    /// Whether the container receives messages as soon as it is created. Default: `true`.
    pub auto_start: bool,
    /// The listener's position in the application's shutdown. Higher phases stop first. Default: 0.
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
    /// Overrides for the redelivery policy of the connection, the destination and the broker.
    pub redelivery: RedeliveryOverrides,
    /// The minimum interval between two messages, across all workers. Default: no limit.
    pub rate_limit: Option<Duration>,
    /// The circuit breaker. Default: none.
    pub circuit_breaker: Option<CircuitBreakerSettings>,
    /// The idempotent consumer. Default: none.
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
    /// How long the listener pauses before it tries another message. Default: 30 s.
    pub open_for: Duration,
    /// Whether a failed trial counts as a delivery attempt. Default: only on a topic.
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
    /// The source of the key: `JMSMessageID` (the default), `JMSCorrelationID` or the name of a property.
    pub key: String,
    /// The name of the key store bean. Default: a store in memory.
    pub store: Option<String>,
    /// Number of keys that the default store retains. Default: 100,000.
    pub capacity: u32,
}

impl Default for IdempotentSettings {
    fn default() -> Self {
        Self { key: "JMSMessageID".to_owned(), store: None, capacity: 100_000 }
    }
}
