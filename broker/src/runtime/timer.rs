//! The background task that fires the state machine's timers. The task also processes any inputs and effects
//! that are left over when a calling thread reaches its work limit.

use std::sync::{Arc, Weak};

use corriere_core::Timestamp;

use super::BrokerRuntime;
use crate::machine::Input;

#[derive(Debug)]
enum TimerAction {
    /// Yield to other tasks, then process more queued work.
    Yield,
    /// Sleep until the task is notified or the state machine's next timer is due.
    Wait(Option<Timestamp>),
}

impl BrokerRuntime {
    /// Runs the timer task until the broker stops or is dropped.
    pub(crate) async fn run_timer(weak_self: Weak<Self>) {
        let Some((wakeup, clock)) =
            weak_self.upgrade().map(|runtime| (Arc::clone(&runtime.timer_wakeup), runtime.clock.clone()))
        else {
            return;
        };
        while let Some(action) = weak_self.upgrade().and_then(|runtime| runtime.next_action()) {
            match action {
                TimerAction::Yield => tokio::task::yield_now().await,
                TimerAction::Wait(None) => wakeup.notified().await,
                TimerAction::Wait(Some(wake_at)) => tokio::select! {
                    () = wakeup.notified() => {}
                    () = clock.sleep_until(wake_at) => {
                        if let Some(runtime) = weak_self.upgrade() {
                            runtime.tick();
                        }
                        // During a long scan, the next deadline is already due.
                        tokio::task::yield_now().await;
                    }
                },
            }
        }
    }

    /// Processes any inbox events and effects that other threads left unfinished. Returns what the timer task
    /// should do next, or `None` if it should exit.
    fn next_action(&self) -> Option<TimerAction> {
        self.try_combine();
        self.flush_if_needed();
        let mut state = self.lock();
        let has_combiner = self.inbox.combiner().is_some();
        let has_work = self.inbox.len() > 0 || !state.work_queue.is_empty();
        if has_work && !has_combiner {
            return Some(TimerAction::Yield);
        }
        if state.stopped.is_some() && !has_work && !has_combiner {
            return None;
        }
        state.timer_deadline = state.wake_at;
        Some(TimerAction::Wait(state.wake_at.filter(|_| state.stopped.is_none())))
    }

    /// Fires the timers that are due. Bypasses the inbox, because the timer task needs the next deadline
    /// immediately.
    fn tick(&self) {
        let mut state = self.lock();
        self.drain_inbox(&mut state);
        self.step(&mut state, [Input::Tick]);
        drop(state);
        self.try_combine();
    }
}
