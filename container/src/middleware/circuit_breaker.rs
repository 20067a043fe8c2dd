//! Circuit breaker middleware, which pauses a listener that keeps failing.

use std::time::Duration;

use async_trait::async_trait;
use corriere_core::{Clock, Timestamp};
use parking_lot::Mutex;

use super::layer::{Middleware, Next, Pause};
use crate::config::CircuitBreakerSettings;
use crate::hold::HoldReason;
use crate::listener::{Disposition, Invocation, Outcome};

/// Maximum redelivery delay for a message that fails while the circuit is half-open, as a multiple
/// of `open_for`.
const MAX_POSTPONED_PERIODS: u32 = 10;

/// Pauses a listener after consecutive transient failures.
pub(crate) struct CircuitBreaker {
    threshold: u32,
    open_for: Duration,
    count_trials: bool,
    clock: Clock,
    state: Mutex<State>,
}

#[derive(Clone, Copy)]
enum State {
    Closed {
        failures: u32,
    },
    /// The circuit is open, and becomes half-open at `until`. A delivery to a half-open circuit is
    /// called a *trial*. A successful trial closes the circuit, and a failed trial reopens it.
    /// `periods` is the number of times in a row that the circuit has opened.
    Open {
        until: Timestamp,
        periods: u32,
    },
}

impl CircuitBreaker {
    pub(crate) fn new(settings: &CircuitBreakerSettings, is_topic: bool, clock: Clock) -> Self {
        Self {
            threshold: settings.failures,
            open_for: settings.open_for,
            // On a topic, a failed trial uses up an attempt by default. A topic consumer stays open
            // and waits for its failed message, so no other message could be used for the next
            // trial.
            count_trials: settings.count_trials.unwrap_or(is_topic),
            clock,
            state: Mutex::new(State::Closed { failures: 0 }),
        }
    }

    fn on_success(&self, listener: &str) {
        let mut state = self.state.lock();
        match *state {
            // This invocation started before the circuit opened, so it is not a trial.
            State::Open { until, .. } if self.clock.steady() < until => return,
            State::Open { .. } => tracing::info!(listener, "circuit breaker closed"),
            State::Closed { .. } => {}
        }
        *state = State::Closed { failures: 0 };
    }

    /// Records a handler failure. Returns `Some(delay)` if the message should be redelivered after
    /// `delay` without counting towards its redelivery limit. Returns `None` if normal failure
    /// handling applies.
    fn on_failure(&self, listener: &str) -> Option<Duration> {
        let now = self.clock.steady();
        let until = now.saturating_add(self.open_for);

        let mut state = self.state.lock();
        match *state {
            State::Closed { failures } if failures + 1 < self.threshold => {
                *state = State::Closed {
                    failures: failures + 1,
                };
                None
            }
            State::Closed { .. } => {
                *state = State::Open { until, periods: 1 };
                tracing::warn!(listener, open_for = ?self.open_for, "circuit breaker opened; the listener is paused");
                None
            }
            State::Open {
                until: end,
                mut periods,
            } => {
                if now >= end {
                    periods = MAX_POSTPONED_PERIODS.min(periods + 1);
                    *state = State::Open { until, periods };
                }
                // Postpone the message beyond the next trial. Otherwise a poison message would be
                // used for every trial and keep the circuit open forever.
                (!self.count_trials).then(|| self.open_for.saturating_mul(periods))
            }
        }
    }
}

#[async_trait]
impl Middleware for CircuitBreaker {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let outcome = next.run(invocation).await;
        let Outcome::Failed(error) = outcome else {
            self.on_success(invocation.listener());
            return outcome;
        };

        // Ignore permanent errors, because they indicate a bad message rather than a failing
        // dependency. A failed batch is split until a single message fails, and only that failure
        // counts.
        if matches!(error.disposition(), Disposition::Redeliver { .. })
            && invocation.deliveries().len() == 1
            && !invocation.is_interrupted_by(&error)
            && let Some(delay) = self.on_failure(invocation.listener())
        {
            return Outcome::Failed(error.with_disposition(Disposition::Postpone { delay }));
        }

        Outcome::Failed(error)
    }

    fn pause(&self) -> Option<Pause> {
        match *self.state.lock() {
            State::Open { until, .. } => Some(
                Pause::until(until)
                    .with_fault("the circuit breaker is open")
                    .because_of(HoldReason::CircuitBreaker),
            ),
            State::Closed { .. } => None,
        }
    }
}
