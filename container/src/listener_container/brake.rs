//! Slows down a listener that postpones every message.
//!
//! Other messages pass a postponed one, so a service that answers "too many requests" would otherwise be called once for
//! each message of the backlog.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use corriere_core::{Clock, Timestamp};
use parking_lot::Mutex;

use crate::middleware::Pause;

/// The number of consecutive postponing calls at which the brake engages.
const THRESHOLD_CALLS: u32 = 10;
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the memory, and a stretched delay to an hour.
const MAX_TRACKED_MESSAGES: u32 = 1_800;

/// The brake that all workers of a listener share.
#[derive(Debug, Default)]
pub(super) struct Brake {
    /// The number of consecutive postponing calls. It changes only while `streak` is locked.
    calls: AtomicU32,
    streak: Mutex<Streak>,
}

#[derive(Debug, Default)]
struct Streak {
    next_call: Timestamp,
    /// Whether each postponed message has come back and been postponed again, by its id.
    has_returned: HashMap<String, bool>,
    /// The number of messages that have, or may have.
    returning: u32,
}

impl Brake {
    #[inline]
    pub(super) fn is_engaged(&self) -> bool {
        self.calls.load(Ordering::Relaxed) >= THRESHOLD_CALLS
    }

    pub(super) fn pause(&self) -> Option<Pause> {
        self.is_engaged().then(|| Pause::until(self.streak.lock().next_call))
    }

    /// Records that a worker has taken a message.
    #[inline]
    pub(super) fn on_call(&self, clock: &Clock) {
        if self.is_engaged() {
            let mut streak = self.streak.lock();
            streak.next_call = streak.next_call.max(clock.steady()).saturating_add(CALL_INTERVAL);
        }
    }

    /// Records that a call has postponed its message by `delay`, and returns the delay to apply.
    ///
    /// A message comes back at its old place, so a few of them could take all of the rationed calls. Their delays are
    /// stretched until they need only half, which leaves the rest to the messages behind them.
    pub(super) fn on_postponed(&self, id: Option<String>, delay: Duration, now: Timestamp) -> Duration {
        let mut streak = self.streak.lock();
        streak.track(id);
        if !self.is_engaged() {
            self.calls.fetch_add(1, Ordering::Relaxed);
            streak.next_call = now.saturating_add(CALL_INTERVAL);
            return delay;
        }
        delay.max(CALL_INTERVAL * 2 * streak.returning)
    }

    /// Records that a call has ended in any other way.
    #[inline]
    pub(super) fn release(&self) {
        if self.calls.load(Ordering::Relaxed) > 0 {
            let mut streak = self.streak.lock();
            *streak = Streak::default();
            self.calls.store(0, Ordering::Relaxed);
        }
    }
}

impl Streak {
    fn track(&mut self, id: Option<String>) {
        if let Some(id) = id {
            let has_room = self.has_returned.len() < MAX_TRACKED_MESSAGES as usize;
            match self.has_returned.get_mut(&id) {
                Some(true) => return,
                Some(has_returned) => *has_returned = true,
                None if has_room => {
                    self.has_returned.insert(id, false);
                    return;
                }
                None => {}
            }
        }
        self.returning = MAX_TRACKED_MESSAGES.min(self.returning + 1);
    }
}
