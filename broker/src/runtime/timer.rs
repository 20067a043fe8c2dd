//! The background task that fires the state machine's timers. The task also runs effects that were
//! postponed by `defer_effects`, or left over when another thread reached `MAX_EFFECTS_PER_CALL`.

use std::pin::pin;
use std::sync::{Arc, Weak};

use corriere_core::internal::ClockInternals;
use corriere_core::time::Moment;
use corriere_core::{Clock, Timestamp};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;

use super::BrokerRuntime;
use crate::machine::Input;

impl BrokerRuntime {
    /// Runs the timer task until the broker stops or is dropped.
    pub(crate) async fn run_timer(weak_self: Weak<Self>) {
        let Some((wakeup, clock)) = weak_self
            .upgrade()
            .map(|it| (Arc::clone(&it.timer_wakeup), it.clock()))
        else {
            return;
        };

        // Every burst of sends wakes this task, but few change its deadline.
        let mut alarm = pin!(sleep_until(&clock, None, Moment::default()));
        let mut alarm_setting = None;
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
                let has_leftovers =
                    state.work.executor().is_none() && !state.work.pending.is_empty();
                (state.timer_deadline, state.last_step, has_leftovers)
            };
            // A sleeping task must not keep the broker alive.
            drop(runtime);
            // Yield only when busy. A task that yields can move to another worker, where it would
            // compete with the sender for the lock and deliver tiny batches.
            if has_leftovers {
                yield_now().await;
            } else {
                consume_budget().await;
            }
            let setting = Some((deadline, last_step.skew_millis));
            if alarm_setting != setting {
                alarm.set(sleep_until(&clock, deadline, last_step));
                alarm_setting = setting;
            }
            tokio::select! {
                () = wakeup.notified() => {}
                () = &mut alarm => {
                    alarm_setting = None;
                    Self::post_to(&weak_self, Input::Tick);
                    // During a long scan, the next deadline is already due.
                    yield_now().await;
                }
            }
        }
    }
}

/// Waits until the steady time `deadline`, or until the wall clock has been set after `since`.
/// Waits forever if there is no deadline.
async fn sleep_until(clock: &Clock, deadline: Option<Timestamp>, since: Moment) {
    match deadline {
        Some(deadline) => clock.sleep_until_steady_or_set(deadline, since).await,
        None => std::future::pending().await,
    }
}
