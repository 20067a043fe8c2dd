//! Decides which thread executes the state machine's queued effects, such as store writes and deliveries.
//!
//! Only one thread, the *executor*, runs effects at a time. The broker lock guards both the executor's thread
//! id and the effect queue. If the executor stops before the queue is empty, it wakes the timer task or the
//! I/O thread to run the remaining effects.

use std::sync::{Weak, mpsc};

use parking_lot::MutexGuard;
use tokio::runtime::Handle;

use super::BrokerRuntime;
use super::effect_queue::{EffectQueue, QueueGuard};
use super::state::{State, Work};

/// Maximum number of effects that one `run_effects` call executes. Without a limit, the call might never
/// return while other threads keep queueing effects.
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
    /// Executes the queued effects, unless another thread is already doing so. A tokio thread must not block,
    /// so it stops before the first effect that writes to a file and leaves the rest to the I/O thread.
    pub(super) fn run_effects(&self, state: &mut MutexGuard<'_, State>) {
        self.run_effects_with(state, || Handle::try_current().is_err());
    }

    pub(super) fn run_effects_with(&self, state: &mut MutexGuard<'_, State>, may_block: impl Fn() -> bool) {
        let may_run = |work: &Work| !matches!(work, Work::Record(..)) || may_block();
        if !state.try_execute(MAX_EFFECTS_PER_CALL, may_run, |work| self.execute_catching_panic(work)) {
            return;
        }
        match state.work.pending.front() {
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
