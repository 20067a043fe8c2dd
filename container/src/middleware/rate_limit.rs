//! Middleware that limits how many messages a listener processes per second.

use std::time::Duration;

use async_trait::async_trait;
use corriere_core::{Clock, Timestamp};
use parking_lot::Mutex;

use super::layer::{Middleware, Next, Pause};
use crate::hold::{HoldReason, MAX_SHORT_HOLD};
use crate::internal::ListenerErrorInternals;
use crate::listener::{Invocation, ListenerError, Outcome};

/// The maximum timer lateness that the rate limiter compensates for. Without this compensation,
/// late timers would push the actual rate below the configured rate.
const TIMER_TOLERANCE: Duration = Duration::from_millis(10);

/// Middleware that limits a listener's rate by starting to process at most one message per
/// `interval`.
pub(crate) struct RateLimit {
    interval: Duration,
    clock: Clock,
    /// The earliest time at which the next message may be processed, measured from the Unix epoch.
    /// This is a `Duration` because `Timestamp` has only millisecond resolution.
    next_slot: Mutex<Duration>,
}

impl RateLimit {
    pub(crate) fn new(interval: Duration, clock: Clock) -> Self {
        Self {
            interval,
            clock,
            next_slot: Mutex::default(),
        }
    }

    /// Reserves one time slot per message. Returns how long the caller must wait until the first
    /// reserved slot begins, or `None` if that would take longer than [`MAX_SHORT_HOLD`].
    fn reserve(&self, messages: usize) -> Option<Duration> {
        let now = self.clock.steady();
        let elapsed = now.since(Timestamp(0));
        let mut next_slot = self.next_slot.lock();
        let slot = if elapsed.saturating_sub(*next_slot) > TIMER_TOLERANCE {
            elapsed
        } else {
            *next_slot
        };
        let wait = Timestamp(0).saturating_add(slot).since(now);
        if wait > MAX_SHORT_HOLD {
            return None;
        }

        *next_slot = slot.saturating_add(
            self.interval
                .saturating_mul(messages.try_into().unwrap_or(u32::MAX)),
        );
        Some(wait)
    }
}

#[async_trait]
impl Middleware for RateLimit {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        // The slot is in the future only if several workers received a message at the same time.
        let Some(wait) = self.reserve(invocation.deliveries().len()) else {
            // Return the message instead of waiting. A long wait here would look like a stalled
            // handler, and pausing the listener would not end the wait.
            let error = ListenerError::redeliver("another call has reached the `rate_limit`");
            return Outcome::Failed(error.into_interruption());
        };

        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        next.run(invocation).await
    }

    fn pause(&self) -> Option<Pause> {
        let next_slot = Timestamp(0).saturating_add(*self.next_slot.lock());
        Some(Pause::until(next_slot).because_of(HoldReason::RateLimitReached))
    }
}
