//! Decides which thread executes the state machine's queued effects, such as store writes and
//! deliveries.
//!
//! Only one thread, the *executor*, runs effects at a time. The broker lock guards both the
//! executor's thread id and the effect queue. If the executor stops before the queue is empty, it
//! wakes the timer task to run the remaining effects.

use std::sync::{Weak, mpsc};

use parking_lot::MutexGuard;

use super::BrokerRuntime;
use super::effect_queue::{EffectQueue, QueueGuard};
use super::state::State;
use super::work::Work;

/// Maximum number of effects that one `run_effects` call executes. Without a limit, the call might
/// never return while other threads keep queueing effects.
const MAX_EFFECTS_PER_CALL: usize = 256;

impl QueueGuard<Work> for MutexGuard<'_, State> {
    fn queue(&mut self) -> &mut EffectQueue<Work> {
        &mut self.work
    }

    fn with_lock_released(&mut self, work: impl FnOnce()) {
        MutexGuard::unlocked(self, work);
    }
}

impl BrokerRuntime {
    /// Executes the queued effects, unless another thread is already doing so. Leaves the writing
    /// of records to the I/O thread, because the caller must not block.
    pub(super) fn run_effects(&self, state: &mut MutexGuard<'_, State>) {
        if state.recorder.is_due() {
            // If the channel is full, a wakeup is already pending.
            _ = self.io_wakeup.try_send(());
        }
        self.execute_queue(state);
    }

    /// Executes the queued effects, and writes one group of records on the calling thread.
    pub(super) fn run_effects_and_record(&self, state: &mut MutexGuard<'_, State>) {
        // The queued effects must not wait for the write.
        self.execute_queue(state);
        if let Some(records) = state.recorder.begin_write() {
            MutexGuard::unlocked(state, || self.record_catching_panic(&records));
            let State { recorder, work, .. } = &mut **state;
            recorder.end_write(&mut work.pending);
            if state.stopped.is_some() {
                self.shutdown_progress.notify_all();
            }
            self.run_effects(state);
        }
    }

    fn execute_queue(&self, state: &mut MutexGuard<'_, State>) {
        if !state.try_execute(MAX_EFFECTS_PER_CALL, |work| {
            self.execute_catching_panic(work);
        }) {
            return;
        }
        if state.stopped.is_some() {
            self.shutdown_progress.notify_all();
        }
        if state.stopped.is_some() || !state.work.pending.is_empty() {
            self.timer_wakeup.notify_one();
        }
    }

    /// Runs the I/O thread until the broker is dropped.
    pub(super) fn run_io_thread(weak_self: &Weak<Self>, wakeups: &mpsc::Receiver<()>) {
        for runtime in wakeups.iter().map_while(|()| weak_self.upgrade()) {
            runtime.run_effects_and_record(&mut runtime.lock());
        }
    }
}
