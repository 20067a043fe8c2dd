//! Applies a backoff to a message whose handler has made a *partial send*: a send that only some
//! subscribers have accepted.
//!
//! A RabbitMQ exchange refuses a send if one of its queues is full, but its other queues keep the
//! message. Every retry gives those queues another copy. The backoff belongs to the message, so the
//! success of another message neither resets the delay nor hides the fault.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::{Clock, Delivery, Timestamp};
use parking_lot::Mutex;

use super::recorder::DUE_RETRY_LIFETIME;
use crate::hold::{Hold, HoldReason};

const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_mins(1);
/// How long a message's backoff is remembered after its retry was due. Other instances may be
/// retrying the message meanwhile.
const BACKOFF_LIFETIME: Duration = Duration::from_mins(10);

/// The messages of a listener whose latest attempt has ended with a partial send.
#[derive(Debug)]
pub(crate) struct PartialSends {
    clock: Clock,
    first_delay: Duration,
    /// Whether `backoffs` has an entry. Each message reads this flag instead of taking the lock.
    is_set: AtomicBool,
    /// The backoff of each message id.
    backoffs: Mutex<HashMap<String, Backoff>>,
}

#[derive(Debug)]
struct Backoff {
    delay: Duration,
    /// The steady time of the next attempt.
    due_at: Timestamp,
}

impl PartialSends {
    pub(super) fn new(clock: Clock, initial_delay: Duration) -> Self {
        let first_delay = initial_delay.max(MIN_DELAY);
        Self {
            clock,
            first_delay,
            is_set: AtomicBool::new(false),
            backoffs: Mutex::default(),
        }
    }

    /// Returns how long `deliveries` wait if their call ends with a partial send.
    pub(crate) fn next_delay(&self, deliveries: &[Delivery]) -> Duration {
        if !self.is_set.load(Ordering::Relaxed) {
            return self.first_delay;
        }

        let backoffs = self.backoffs.lock();
        let previous = ids(deliveries)
            .filter_map(|id| Some(backoffs.get(&id)?.delay))
            .max();
        self.delay_after(previous.unwrap_or_default())
    }

    fn delay_after(&self, previous: Duration) -> Duration {
        previous
            .saturating_mul(2)
            .min(MAX_DELAY)
            .max(self.first_delay)
    }

    /// Records that `deliveries` wait for `delay` after a partial send.
    pub(crate) fn record(&self, deliveries: &[Delivery], delay: Duration) {
        let due_at = self.clock.steady().saturating_add(delay);
        let mut backoffs = self.backoffs.lock();
        backoffs.extend(ids(deliveries).map(|id| (id, Backoff { delay, due_at })));
        self.is_set.store(true, Ordering::Relaxed);
    }

    /// Records that the handler call for `deliveries` has ended without a partial send.
    #[inline]
    pub(crate) fn forget(&self, deliveries: &[Delivery]) {
        if !self.is_set.load(Ordering::Relaxed) {
            return;
        }

        let mut backoffs = self.backoffs.lock();
        for id in ids(deliveries) {
            backoffs.remove(&id);
        }
    }

    /// Returns a hold if a message with a partial send is waiting for its retry or is among the
    /// `running` messages.
    ///
    /// Also drops the backoffs of messages that have not been redelivered to this listener.
    pub(crate) fn hold(&self, running: &[Delivery]) -> Option<Hold> {
        let now = self.clock.steady();
        let mut backoffs = self.backoffs.lock();
        backoffs.retain(|_, backoff| now.since(backoff.due_at) <= BACKOFF_LIFETIME);
        self.is_set.store(!backoffs.is_empty(), Ordering::Relaxed);

        let waiting = backoffs
            .iter()
            .find(|(_, backoff)| now.since(backoff.due_at) <= DUE_RETRY_LIFETIME);
        let (id, backoff) =
            waiting.or_else(|| ids(running).find_map(|id| backoffs.get_key_value(&id)))?;
        let description = format!(
            "each retry of message {id} can send another copy, because only some subscribers \
             accept its send; see the log for the error"
        );
        Some(
            Hold::new(HoldReason::BackPressure, description)
                .into_fault()
                .ending_at(backoff.due_at, &self.clock),
        )
    }
}

fn ids(deliveries: &[Delivery]) -> impl Iterator<Item = String> {
    deliveries
        .iter()
        .filter_map(|delivery| delivery.headers().jms_message_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_a_minute_and_never_undercuts_the_policy() {
        for (initial, previous, expected) in
            [(0, 0, 1), (1, 4, 8), (1, 32, 60), (5, 0, 5), (90, 90, 90)]
        {
            let sends = PartialSends::new(Clock::system(), Duration::from_secs(initial));
            assert_eq!(
                sends.delay_after(Duration::from_secs(previous)).as_secs(),
                expected
            );
        }
    }
}
