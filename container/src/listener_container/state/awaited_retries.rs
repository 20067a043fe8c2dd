//! Remembers the retries that hold a listener back.
//!
//! The next attempt can go to another worker, so the record belongs to the whole listener. The
//! attempt can also go to another instance of the service, and this instance would never find out.
//! A retry is therefore no longer reported once it is overdue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::provider::CauseKind;
use corriere_core::{Clock, Delivery, Timestamp};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::recorder::DUE_RETRY_LIFETIME;
use crate::listener_container::retries::attempt::NextAttempt;

/// The retries that hold a listener back.
///
/// Call [`Self::on_started`] when a worker takes messages from its consumer. When a handler call
/// has an outcome, call [`Self::on_released`], [`Self::on_requeued`] or [`Self::on_finished`].
#[derive(Debug)]
pub(crate) struct AwaitedRetries {
    clock: Clock,
    /// Whether `state` has a retry. Each message reads this flag instead of taking the lock.
    is_set: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The messages that later messages must wait for.
    blocking: Vec<AwaitedRetry>,
    /// The latest message that has run into back pressure. Cleared when any handler call has a
    /// different outcome.
    back_pressure: Option<AwaitedRetry>,
}

#[derive(Clone, Debug)]
pub(crate) struct AwaitedRetry {
    pub(crate) message_id: String,
    /// The worker that has made the latest attempt.
    pub(crate) worker: u64,
    /// The time of the first failure.
    pub(crate) since: Instant,
    /// The steady time of the next attempt, or `None` if only the broker knows it.
    pub(crate) due_at: Option<Timestamp>,
    pub(crate) is_back_pressure: bool,
    /// The time at which the broker removes the message, which ends the wait.
    expiration: Option<Timestamp>,
    /// How much later than `due_at` the next attempt can come.
    pub(crate) max_jitter: Duration,
    /// Whether the next attempt has begun.
    pub(crate) is_running: bool,
}

impl AwaitedRetry {
    fn is_among(&self, deliveries: &[Delivery]) -> bool {
        deliveries
            .iter()
            .any(|it| it.headers().jms_message_id().as_ref() == Some(&self.message_id))
    }

    fn is_pending(&self, clock: &Clock) -> bool {
        let has_expired = self
            .expiration
            .is_some_and(|expiration| expiration <= clock.now());
        let lateness = self
            .due_at
            .map_or(Duration::ZERO, |due_at| clock.steady().since(due_at));
        self.is_running
            || (!has_expired && lateness.saturating_sub(self.max_jitter) <= DUE_RETRY_LIFETIME)
    }
}

impl AwaitedRetries {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            is_set: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Records that `worker` has received `deliveries` from its consumer.
    #[inline]
    pub(crate) fn on_started(&self, worker: u64, deliveries: &[Delivery]) {
        self.update_if_set(|state| {
            state.blocking.retain_mut(|retry| {
                if retry.is_among(deliveries) {
                    retry.worker = worker;
                    retry.is_running = true;
                    return true;
                }
                // A worker that gets another message no longer waits for its retry.
                retry.worker != worker && retry.is_pending(&self.clock)
            });

            if let Some(retry) = &mut state.back_pressure {
                retry.worker = worker;
                retry.is_running = retry.is_pending(&self.clock);
            }
        });
    }

    /// Records that `deliveries` get the `next` attempt.
    pub(crate) fn on_released(&self, worker: u64, deliveries: &[Delivery], next: NextAttempt) {
        let headers = deliveries[0].headers();
        let Some(message_id) = headers.jms_message_id() else {
            return self.on_finished(deliveries);
        };
        let is_back_pressure = matches!(next.cause, CauseKind::Resource | CauseKind::Overtaken);
        let successor_of = |previous: Option<AwaitedRetry>| AwaitedRetry {
            message_id: message_id.clone(),
            worker,
            since: previous.map_or_else(Instant::now, |previous| previous.since),
            due_at: next
                .is_delay_known
                .then(|| self.clock.steady().saturating_add(next.delay)),
            is_back_pressure,
            expiration: headers.expiration,
            max_jitter: next.max_jitter,
            is_running: false,
        };

        self.update(|state| {
            let previous = state
                .blocking
                .extract_if(.., |retry| retry.is_among(deliveries))
                .last();
            if next.blocks_worker {
                state.blocking.push(successor_of(previous));
            }
            let previous = state.back_pressure.take();
            if is_back_pressure {
                state.back_pressure = Some(successor_of(previous));
            }
        });
    }

    /// Records that the messages of `worker` have gone back to the broker without an outcome.
    pub(crate) fn on_requeued(&self, worker: u64) {
        self.update_if_set(|state| {
            let retries = state.blocking.iter_mut().chain(&mut state.back_pressure);
            for retry in retries.filter(|retry| retry.is_running && retry.worker == worker) {
                retry.is_running = false;
                retry.due_at.get_or_insert(self.clock.steady());
            }
        });
    }

    /// Records that `deliveries` get no further attempt.
    #[inline]
    pub(crate) fn on_finished(&self, deliveries: &[Delivery]) {
        self.update_if_set(|state| {
            state.blocking.retain(|retry| !retry.is_among(deliveries));
            state.back_pressure = None;
        });
    }

    pub(crate) fn forget(&self, is_gone: impl Fn(&AwaitedRetry) -> bool) {
        self.update_if_set(|state| {
            state.blocking.retain(|retry| !is_gone(retry));
            state.back_pressure.take_if(|retry| is_gone(retry));
        });
    }

    /// Returns the retry that has held the listener back for the longest time.
    pub(crate) fn oldest(&self) -> Option<AwaitedRetry> {
        let state = self.state.lock();
        let retries = state.blocking.iter().chain(&state.back_pressure);
        retries
            .filter(|retry| retry.is_pending(&self.clock))
            .min_by_key(|retry| retry.since)
            .cloned()
    }

    #[inline]
    fn update_if_set(&self, change: impl FnOnce(&mut State)) {
        if self.is_set.load(Ordering::Relaxed) {
            self.update(change);
        }
    }

    #[cold]
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.is_set.store(
            !state.blocking.is_empty() || state.back_pressure.is_some(),
            Ordering::Relaxed,
        );
    }
}
