//! Decides whether the consumers of a receiver are healthy, tells them, and ends a connection that has fallen silent.
//!
//! Time is counted in ticks of the watchdog. A process that was itself frozen or starved would otherwise blame its broker
//! before the receiver had a chance to ask.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_core::provider::{ConsumerProblem, Event};
use corriere_core::{Destination, SubscriptionId};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::context::Context;

const TICK: Duration = Duration::from_secs(1);
/// The ticks without a confirmation, or inside one call of the receiver, after which its consumers are down.
const TICKS_UNTIL_DOWN: u32 = 10;
/// The ticks without an answer from the broker after which the kit ends the connection.
const TICKS_UNTIL_RECONNECT: u32 = 30;

/// What a receiver knows about its ability to work. The kit turns it into the health of the listener, which is *down* if
/// it cannot receive, and *degraded* if some messages are stuck. Clones share the state, and any task may use them.
///
/// The kit itself reports a dead letter that cannot be sent, and a method of the receiver that takes more than 10 s. An
/// idle destination and a slow handler are healthy.
#[derive(Clone)]
pub struct Health(Arc<Shared>);

struct Shared {
    context: Arc<Context>,
    destination: Destination,
    /// Counts the beginnings and the ends of the task's work, so it is odd while the receiver is being called.
    steps: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    consumers: Vec<SubscriptionId>,
    /// What the consumers have last been told.
    reported: Option<ConsumerProblem>,
    unconfirmed_ticks: u32,
    unanswered_ticks: u32,
    ticks_in_call: u32,
    /// Why the latest check has not confirmed the receiver.
    doubt: Option<String>,
    /// The error that ended the previous receiver. It stands until this one has been confirmed.
    refusal: Option<String>,
    suspended: Option<String>,
    stuck: Option<String>,
    dead_letters: Option<ConsumerProblem>,
}

impl Health {
    pub(crate) fn new(
        context: &Arc<Context>,
        destination: &Destination,
        expects_confirmations: bool,
    ) -> Self {
        let refusal = context.take_refusal(destination).filter(|_| expects_confirmations);
        Self(Arc::new(Shared {
            context: Arc::clone(context),
            destination: destination.clone(),
            steps: AtomicU64::new(0),
            state: Mutex::new(State { refusal, ..State::default() }),
        }))
    }

    /// Reports that the receiver's own channel to the broker has just proved that it can receive. If the receiver
    /// [promises](crate::Receiver::CONFIRMS_HEALTH) to, it must call this every few seconds.
    pub fn confirm(&self) {
        self.update(|state| {
            state.unconfirmed_ticks = 0;
            state.unanswered_ticks = 0;
            state.doubt = None;
            state.refusal = None;
        });
    }

    /// Gives the reason why a check has failed, for the report that follows if no later one succeeds.
    pub fn doubt(&self, reason: impl Into<String>) {
        self.update(|state| state.doubt = Some(reason.into()));
    }

    /// Reports that the broker answers, but does not let the receiver work yet. Unlike silence, this never makes the kit
    /// reconnect.
    pub fn wait(&self, reason: impl Into<String>) {
        self.update(|state| (state.unanswered_ticks, state.doubt) = (0, Some(reason.into())));
    }

    /// Sets or clears the reason why the broker may have given the receiver's messages to another consumer. The listener
    /// is down meanwhile, and starts no message that it has prefetched. Running handlers continue.
    pub fn set_suspended(&self, reason: Option<String>) {
        self.update(|state| state.suspended = reason);
    }

    /// Sets or clears the reason why some messages cannot be received or settled. The listener is degraded meanwhile.
    pub fn set_stuck(&self, reason: Option<String>) {
        self.update(|state| state.stuck = reason);
    }

    pub(crate) fn set_dead_letters(&self, problem: Option<ConsumerProblem>) {
        self.update(|state| state.dead_letters = problem);
    }

    pub(crate) fn add_consumer(&self, subscription: SubscriptionId) {
        self.update(|state| {
            state.consumers.push(subscription);
            if state.reported.is_some() {
                self.0.context.notify(Event::HealthChanged { subscription, problem: state.reported.clone() });
            }
        });
    }

    pub(crate) fn remove_consumer(&self, subscription: SubscriptionId) {
        self.0.state.lock().consumers.retain(|other| *other != subscription);
    }

    /// Marks the beginning or the end of the task's calls to the receiver, other than its wait for messages.
    pub(crate) fn step(&self) {
        // Only that task writes.
        self.0.steps.store(self.0.steps.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Counts the time. Returns only after it has ended the connection.
    pub(crate) async fn watch(self, expects_confirmations: bool) {
        let mut previous_steps = 0;
        loop {
            sleep(TICK).await;
            let steps = self.0.steps.load(Ordering::Relaxed);
            let is_in_same_call = steps % 2 == 1 && steps == previous_steps;
            previous_steps = steps;
            let mut silence = None;
            self.update(|state| {
                state.ticks_in_call = if is_in_same_call { state.ticks_in_call.saturating_add(1) } else { 0 };
                if expects_confirmations {
                    state.unconfirmed_ticks = state.unconfirmed_ticks.saturating_add(1);
                    state.unanswered_ticks += 1;
                }
                if state.unanswered_ticks >= TICKS_UNTIL_RECONNECT {
                    silence = Some(self.cannot_receive(state.doubt.as_deref()));
                }
            });
            if let Some(reason) = silence {
                return self.0.context.fail(&reason);
            }
        }
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.state.lock();
        change(&mut state);
        let problem = self.problem(&state);
        if problem == state.reported {
            return;
        }
        let destination = &self.0.destination;
        // A reason that only changes its wording is not worth another line.
        match (&state.reported, &problem) {
            (None, Some(ConsumerProblem::Degraded(reason)))
            | (
                None | Some(ConsumerProblem::Degraded(_)),
                Some(ConsumerProblem::Down(reason) | ConsumerProblem::Suspended(reason)),
            ) => {
                tracing::warn!(%destination, reason = &**reason, "a consumer is not healthy");
            }
            (_, None) => tracing::info!(%destination, "a consumer has recovered"),
            _ => {}
        }
        for &subscription in &state.consumers {
            self.0.context.notify(Event::HealthChanged { subscription, problem: problem.clone() });
        }
        state.reported = problem;
    }

    fn problem(&self, state: &State) -> Option<ConsumerProblem> {
        if let Some(reason) = &state.suspended {
            return Some(ConsumerProblem::Suspended(self.cannot_receive(Some(reason)).into()));
        }
        let outage = if let Some(reason) = state.refusal.as_deref() {
            Some(reason)
        } else if state.unconfirmed_ticks >= TICKS_UNTIL_DOWN || state.ticks_in_call >= TICKS_UNTIL_DOWN {
            state.doubt.as_deref()
        } else {
            let stuck = || Some(ConsumerProblem::Degraded(state.stuck.as_deref()?.into()));
            return state.dead_letters.clone().or_else(stuck);
        };
        Some(ConsumerProblem::Down(self.cannot_receive(outage).into()))
    }

    fn cannot_receive(&self, reason: Option<&str>) -> String {
        let Shared { context, destination, .. } = &*self.0;
        match reason {
            Some(reason) => format!("cannot receive from `{destination}`: {reason}"),
            None => format!("cannot receive from `{destination}`: {} does not answer", context.broker),
        }
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Health").field("problem", &self.0.state.lock().reported).finish_non_exhaustive()
    }
}
