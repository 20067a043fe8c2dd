//! Schedules the journal's background maintenance.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::status::Status;

/// The interval between maintenance attempts while the store is out of space.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Decides when the journal's maintenance thread writes checkpoints and preallocates segments.
#[derive(Debug, Default)]
pub(crate) struct Housekeeper {
    state: Mutex<Requests>,
    wake: Condvar,
    /// Whether the journal's write volume is high enough to justify preallocating extra segments.
    pub(crate) is_write_heavy: AtomicBool,
}

#[derive(Debug, Default)]
struct Requests {
    spares: bool,
    last_heavy_write: Option<Instant>,
    checkpoint: bool,
    stopped: bool,
}

impl Housekeeper {
    /// Wakes the maintenance thread. Called when a new spare segment is needed or the store becomes
    /// full. If `is_write_heavy` is `true`, the thread also preallocates extra spare segments.
    pub(crate) fn wake(&self, is_write_heavy: bool) {
        self.is_write_heavy
            .fetch_or(is_write_heavy, Ordering::Relaxed);
        let mut state = self.state.lock();
        state.spares = true;
        state.last_heavy_write = is_write_heavy.then(Instant::now).or(state.last_heavy_write);
        self.wake.notify_one();
    }

    pub(crate) fn request_checkpoint(&self) {
        let mut state = self.state.lock();
        if !state.checkpoint {
            state.checkpoint = true;
            drop(state);
            self.wake.notify_one();
        }
    }

    pub(crate) fn stop(&self) {
        self.state.lock().stopped = true;
        self.wake.notify_all();
    }

    /// Sleeps for `duration`. If the housekeeper is stopped in the meantime, wakes early and
    /// returns `false`.
    pub(crate) fn pause(&self, duration: Duration) -> bool {
        let mut state = self.state.lock();
        self.wake
            .wait_while_for(&mut state, |state| !state.stopped, duration);
        !state.stopped
    }

    /// Returns `true` if the journal has not been under heavy write load during the last `period`.
    pub(crate) fn is_idle(&self, period: Duration) -> bool {
        self.state
            .lock()
            .last_heavy_write
            .is_none_or(|time| time.elapsed() >= period)
    }

    /// Runs the maintenance loop until stopped. Calls `housekeep` after each wakeup. Calls
    /// `checkpoint` every `interval`, and sooner if a checkpoint is requested or the store is full.
    pub(crate) fn run(
        &self,
        status: &Status,
        interval: impl Fn() -> Duration,
        housekeep: impl Fn(),
        checkpoint: impl Fn(),
    ) {
        let mut last_checkpoint = Instant::now();
        loop {
            housekeep();
            let (started, interval) = (Instant::now(), interval());
            let mut state = self.state.lock();
            let mut is_full;
            loop {
                // The store may have filled up during the wait.
                is_full = status.full().is_some();
                if state.stopped || state.checkpoint || (state.spares && !is_full) {
                    break;
                }
                let deadline = if is_full {
                    started + RETRY_INTERVAL
                } else {
                    last_checkpoint + interval
                };
                let remaining = deadline.saturating_duration_since(Instant::now());
                if remaining.is_zero() {
                    break;
                }
                self.wake.wait_for(&mut state, remaining);
            }
            if state.stopped {
                return;
            }
            state.spares = false;
            let is_due = state.checkpoint || is_full || last_checkpoint.elapsed() >= interval;
            drop(state);
            if !is_due {
                continue;
            }
            last_checkpoint = Instant::now();
            checkpoint();
            // Discard requests made during this checkpoint. The writer asks again if another is
            // needed.
            self.state.lock().checkpoint = false;
        }
    }
}
