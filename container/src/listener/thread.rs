//! Tells the container whether a blocking handler is still running.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// Tracks whether a blocking handler is running.
#[derive(Debug, Default)]
pub(crate) struct ListenerThread(AtomicBool);

impl ListenerThread {
    pub(crate) fn is_running(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Takes the pending handler call and marks it as running, or returns `None` if it was
    /// cancelled. Both steps happen under one lock, so a concurrent cancellation can tell whether
    /// the call has started.
    pub(super) fn begin<F>(&self, pending: &Mutex<Option<F>>) -> Option<(F, RunningGuard<'_>)> {
        let mut pending = pending.lock();
        let call = pending.take()?;
        self.0.store(true, Ordering::Release);
        Some((call, RunningGuard(self)))
    }
}

pub(super) struct RunningGuard<'a>(&'a ListenerThread);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Release);
    }
}
