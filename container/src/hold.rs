//! Describes what holds a listener back: a pause, a limit, a retry or a fault.

use std::fmt;
use std::time::Duration;

use corriere_core::internal::ClockInternals;
use corriere_core::{Clock, Timestamp};
use serde::{Deserialize, Serialize};

use crate::display;

/// The longest wait for a limit that counts as short.
///
/// A worker that must wait longer returns its prefetched messages to the broker, provided that
/// returning them has no side effects, such as using up an attempt or changing their order.
pub(crate) const MAX_SHORT_HOLD: Duration = Duration::from_secs(5);

/// Describes what keeps a listener from starting more messages, and until when.
///
/// A *hold* can be intended, such as a pause or a rate limit. It can also be a fault, such as a
/// lost connection.
///
/// ```
/// use corriere::Application;
///
/// fn print_holds(app: &Application) {
///     for container in app.listener_registry().all() {
///         if let Some(hold) = container.status().hold {
///             println!("{}: {hold}", container.listener().id);
///         }
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hold {
    /// The kind of the hold.
    pub reason: HoldReason,
    /// A description for an operator. It names the message or the setting that causes the hold.
    ///
    /// The health checks show the description without a login. It therefore never has a payload, a
    /// property, a group or a handler's error.
    pub description: String,
    /// The wall-clock time at which the listener was paused, or `None` if the hold is not a pause.
    #[serde(default)]
    pub since: Option<Timestamp>,
    /// The wall-clock time at which the listener continues, or `None` if that is unknown.
    pub until: Option<Timestamp>,
    /// Whether the hold degrades the listener's health.
    ///
    /// This is `false` for a pause, for a limit and for a short wait for a retry.
    pub is_fault: bool,
}

/// The kinds of [`Hold`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HoldReason {
    /// An operator or the application has paused the listener.
    Paused,
    /// The listener cannot receive from its broker.
    Disconnected,
    /// The `circuit_breaker` is open.
    CircuitBreaker,
    /// The handler has returned [`rate_limited`](crate::listener::ListenerError::rate_limited).
    RateLimited,
    /// The listener has reached its configured `rate_limit`, and waits until it may start another
    /// message.
    RateLimitReached,
    /// The service already runs as many handlers as the listener's `shared_concurrency` allows.
    SharedConcurrency,
    /// A failed or postponed message is waiting for its next attempt, and later messages are
    /// waiting behind it.
    BlockingRetry,
    /// So many messages are waiting for a retry in this process that the provider takes no more
    /// messages from the broker.
    RetryWindowFull,
    /// A destination that the listener sends to is full, or another resource that every message
    /// needs is unavailable.
    BackPressure,
    /// Every worker has a handler that has run for longer than `stall_threshold`.
    Stalled,
    /// A message is suspected of having crashed a process. That message must run alone, so free
    /// workers stay idle.
    CrashSuspect,
    /// The application's own middleware has paused the listener.
    ///
    /// This variant also stands for any unknown reason that a later release of Corriere reports.
    #[serde(other)]
    Other,
}

impl Hold {
    pub(crate) fn new(reason: HoldReason, description: impl Into<String>) -> Self {
        Self {
            reason,
            description: description.into(),
            since: None,
            until: None,
            is_fault: false,
        }
    }

    pub(crate) fn paused_by(author: &str, since: Timestamp) -> Self {
        Self {
            since: Some(since),
            ..Self::new(HoldReason::Paused, format!("paused by {author}"))
        }
    }

    pub(crate) fn into_fault(self) -> Self {
        Self {
            is_fault: true,
            ..self
        }
    }

    /// Sets `until` to the wall-clock time that corresponds to `end`, or to `None` if `end` has
    /// passed.
    ///
    /// `end` is measured in the steady time of `clock`.
    pub(crate) fn ending_at(self, end: Timestamp, clock: &Clock) -> Self {
        let now = clock.moment();
        let until = (now.steady < end).then(|| now.wall().saturating_add(end.since(now.steady)));
        Self { until, ..self }
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)?;
        if let Some(since) = self.since {
            write!(f, " (since {})", display::time(since))?;
        }
        if let Some(until) = self.until {
            write!(f, " (until {})", display::time(until))?;
        }
        Ok(())
    }
}

impl fmt::Display for HoldReason {
    /// Writes the name that the log, the console's API and the metric use, such as
    /// `circuit_breaker`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
