//! Decides which thread executes the queued effects.
//!
//! One thread at a time, the *executor*, runs effects. The role is a field of the broker state, so it changes
//! under the same lock as the queue of effects. The executor leaves effects in the queue only after it has
//! woken the timer task or the I/O thread to continue.

use std::sync::{Weak, mpsc};
use std::thread;

use parking_lot::MutexGuard;
use tokio::runtime::Handle;

use super::BrokerRuntime;
use super::state::{State, Work};

/// Maximum number of effects that one call executes, so that other threads cannot keep the caller busy.
const MAX_EFFECTS_PER_CALL: usize = 256;

impl BrokerRuntime {
    /// Executes the queued effects, unless another thread is already doing so. A thread that belongs to a
    /// tokio runtime stops at the first effect that writes to a file.
    pub(super) fn run_effects(&self, state: &mut MutexGuard<'_, State>) {
        self.run_effects_with(state, || Handle::try_current().is_err());
    }

    pub(super) fn run_effects_with(&self, state: &mut MutexGuard<'_, State>, may_block: impl Fn() -> bool) {
        if state.executor.is_some() || state.work_queue.is_empty() {
            return;
        }
        state.executor = Some(thread::current().id());
        let (mut batch, mut budget) = (std::mem::take(&mut state.work_buffer), MAX_EFFECTS_PER_CALL);
        loop {
            let queued = state.work_queue.iter().take(budget);
            let count = queued.take_while(|work| !matches!(work, Work::Record(..)) || may_block()).count();
            if count == 0 {
                break;
            }
            budget -= count;
            batch.extend(state.work_queue.drain(..count));
            MutexGuard::unlocked(state, || {
                batch.drain(..).for_each(|work| self.execute_catching_panic(work));
            });
        }
        state.work_buffer = batch;
        state.executor = None;
        match state.work_queue.front() {
            // If the channel is full, a wakeup is already pending.
            Some(Work::Record(..)) => _ = self.io_wakeup.try_send(()),
            Some(_) => self.timer_wakeup.notify_one(),
            None => {}
        }
        if state.stopped.is_some() {
            self.shutdown_progress.notify_all();
            self.timer_wakeup.notify_one();
        }
    }

    /// Runs the I/O thread until the broker is dropped.
    pub(super) fn run_io_thread(weak_self: &Weak<Self>, wakeups: &mpsc::Receiver<()>) {
        for runtime in wakeups.iter().map_while(|()| weak_self.upgrade()) {
            runtime.run_effects(&mut runtime.lock());
        }
    }
}
