//! The background task that fires the state machine's timers. The task also runs effects that were postponed
//! by `defer_effects`, or left over when another thread reached `MAX_EFFECTS_PER_CALL`.

use std::sync::{Arc, Weak};

use tokio::task::coop::consume_budget;
use tokio::task::yield_now;

use super::BrokerRuntime;
use crate::machine::Input;

impl BrokerRuntime {
    /// Runs the timer task until the broker stops or is dropped.
    pub(crate) async fn run_timer(weak_self: Weak<Self>) {
        while let Some(runtime) = weak_self.upgrade() {
            let (deadline, last_step, has_leftovers) = {
                let mut state = runtime.lock();
                if state.deferred_sends > 0 {
                    runtime.step(&mut state, Input::Tick);
                }
                runtime.run_effects(&mut state);
                if state.stopped.is_some() && state.is_idle() {
                    return;
                }
                state.timer_deadline = state.wake_at.filter(|_| state.stopped.is_none());
                let has_leftovers = state.work.executor().is_none() && !state.work.pending.is_empty();
                (state.timer_deadline, state.last_step, has_leftovers)
            };
            let (wakeup, clock) = (Arc::clone(&runtime.timer_wakeup), runtime.clock());
            // A sleeping task must not keep the broker alive.
            drop(runtime);
            // Yield only when busy. A task that yields can move to another worker, where it would compete with
            // the sender for the lock and deliver tiny batches.
            if has_leftovers {
                yield_now().await;
            } else {
                consume_budget().await;
            }
            match deadline {
                None => wakeup.notified().await,
                Some(deadline) => tokio::select! {
                    () = wakeup.notified() => {}
                    () = clock.sleep_until_steady_or_set(deadline, last_step) => {
                        Self::post_to(&weak_self, Input::Tick);
                        // During a long scan, the next deadline is already due.
                        yield_now().await;
                    }
                },
            }
        }
    }
}
