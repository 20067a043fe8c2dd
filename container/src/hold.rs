//! Describes what holds a listener back: a pause, a limit, a retry or a fault.

use std::fmt;
use std::time::Duration;

use corriere_core::internal::ClockInternals;
use corriere_core::{Clock, Timestamp};
use serde::{Deserialize, Serialize};

use crate::display;

/// A worker that must wait longer for a limit releases its messages, where that costs nothing.
pub(crate) const MAX_SHORT_HOLD: Duration = Duration::from_secs(5);

/// What keeps a listener from starting more messages, and until when.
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
    /// A sentence for an operator, which names the message, the error or the setting.
    pub description: String,
    /// The wall-clock time at which a pause has begun. `None` for the other reasons.
    #[serde(default)]
    pub since: Option<Timestamp>,
    /// The wall-clock time at which the listener continues, or `None` if that is unknown.
    pub until: Option<Timestamp>,
    /// Whether the hold degrades the listener's health. A pause, a limit and a short wait for a retry do not.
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
    /// The listener waits for its `rate_limit`.
    RateLimitReached,
    /// The listener waits for its `shared_concurrency`.
    SharedConcurrency,
    /// A failed or postponed message waits for its next attempt, and the later ones wait behind it.
    BlockingRetry,
    /// So many messages wait for a retry in this process that the provider takes no others.
    RetryWindowFull,
    /// A destination of the listener's sends is full, or something else that every message needs is unavailable.
    BackPressure,
    /// Every worker has a handler that has run for longer than `stall_threshold`.
    Stalled,
    /// A message that may have crashed a process must run alone, so free workers stay idle.
    CrashSuspect,
    /// The application's own middleware has paused the listener, or a later release has given a reason that this one lacks.
    #[serde(other)]
    Other,
}

impl Hold {
    pub(crate) fn new(reason: HoldReason, description: impl Into<String>) -> Self {
        Self { reason, description: description.into(), since: None, until: None, is_fault: false }
    }

    pub(crate) fn paused_by(author: &str, since: Timestamp) -> Self {
        Self { since: Some(since), ..Self::new(HoldReason::Paused, format!("paused by {author}")) }
    }

    pub(crate) fn into_fault(self) -> Self {
        Self { is_fault: true, ..self }
    }

    /// Sets `until` to the wall-clock time of `end`, which is in the steady time of `clock`, unless `end` has passed.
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
    /// Writes the name that the log, the console's API and the metric use, such as `circuit_breaker`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
