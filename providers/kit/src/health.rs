//! Decides whether the consumers of a receiver are healthy, and notifies them of changes. Also ends
//! a connection whose broker no longer answers.
//!
//! Time is counted in ticks of the watchdog task, and is not read from the clock. Otherwise, a
//! process that was itself frozen or starved would blame its broker before the receiver had a
//! chance to contact it.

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
/// A receiver's consumers are reported as down after this many ticks without a call to
/// `Health::confirm`, or when a single call to the receiver takes this many ticks.
const TICKS_UNTIL_DOWN: u32 = 10;
/// The ticks without an answer from the broker after which the kit ends the connection.
const TICKS_UNTIL_RECONNECT: u32 = 30;

/// A handle through which a receiver reports whether it can work.
///
/// The kit derives the listener's health from these reports. A listener is *down* if it cannot
/// receive, and *degraded* if some messages are stuck. Clones share their state, and can be used
/// from any task.
///
/// The kit detects two problems by itself: a dead letter that cannot be sent, and a method of the
/// receiver that takes more than 10 s. An idle destination or a slow handler does not make a
/// listener unhealthy.
#[derive(Clone)]
pub struct Health(Arc<Shared>);

struct Shared {
    context: Arc<Context>,
    destination: Destination,
    /// A counter that the source's task increments before and after its work. The value is
    /// therefore odd while the task is calling the receiver.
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
    /// The reason why the receiver's latest health check has failed.
    doubt: Option<String>,
    /// The error that ended the previous receiver. It is reported until the current receiver
    /// confirms its health.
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
        let refusal = context
            .take_refusal(destination)
            .filter(|_| expects_confirmations);
        Self(Arc::new(Shared {
            context: Arc::clone(context),
            destination: destination.clone(),
            steps: AtomicU64::new(0),
            state: Mutex::new(State {
                refusal,
                ..State::default()
            }),
        }))
    }

    /// Reports that the receiver has just verified, on its own channel to the broker, that it can
    /// receive.
    ///
    /// A receiver that sets [`CONFIRMS_HEALTH`](crate::Receiver::CONFIRMS_HEALTH) must call this
    /// method every few seconds.
    pub fn confirm(&self) {
        self.update(|state| {
            state.unconfirmed_ticks = 0;
            state.unanswered_ticks = 0;
            state.doubt = None;
            state.refusal = None;
        });
    }

    /// Records why a health check has failed.
    ///
    /// If no later check succeeds, this reason appears in the report that the listener is down.
    pub fn doubt(&self, reason: impl Into<String>) {
        self.update(|state| state.doubt = Some(reason.into()));
    }

    /// Reports that the broker answers, but does not let the receiver work yet.
    ///
    /// The kit ends a connection whose broker is silent, but never because of this kind of wait.
    pub fn wait(&self, reason: impl Into<String>) {
        self.update(|state| (state.unanswered_ticks, state.doubt) = (0, Some(reason.into())));
    }

    /// Sets or clears the reason why the broker may have given the receiver's messages to another
    /// consumer.
    ///
    /// While a reason is set, the listener is down, and starts none of its prefetched messages.
    /// Handlers that are already running continue.
    pub fn set_suspended(&self, reason: Option<String>) {
        self.update(|state| state.suspended = reason);
    }

    /// Sets or clears the reason why some messages cannot be received or settled.
    ///
    /// While a reason is set, the listener is degraded.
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
                self.0.context.notify(Event::HealthChanged {
                    subscription,
                    problem: state.reported.clone(),
                });
            }
        });
    }

    pub(crate) fn remove_consumer(&self, subscription: SubscriptionId) {
        self.0
            .state
            .lock()
            .consumers
            .retain(|other| *other != subscription);
    }

    /// Marks the beginning or the end of the source task's calls to the receiver. Waiting for
    /// messages does not count as a call.
    pub(crate) fn step(&self) {
        // Only the source's task writes the counter, so a separate load and store are enough.
        self.0
            .steps
            .store(self.0.steps.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Runs the watchdog, which counts the ticks. Returns only after it has ended the connection.
    pub(crate) async fn watch(self, expects_confirmations: bool) {
        let mut previous_steps = 0;
        loop {
            sleep(TICK).await;
            let steps = self.0.steps.load(Ordering::Relaxed);
            let is_in_same_call = steps % 2 == 1 && steps == previous_steps;
            previous_steps = steps;

            let mut silence = None;
            self.update(|state| {
                state.ticks_in_call = if is_in_same_call {
                    state.ticks_in_call.saturating_add(1)
                } else {
                    0
                };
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
        // A problem is not logged again if only the wording of its reason has changed.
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
            self.0.context.notify(Event::HealthChanged {
                subscription,
                problem: problem.clone(),
            });
        }
        state.reported = problem;
    }

    fn problem(&self, state: &State) -> Option<ConsumerProblem> {
        if let Some(reason) = &state.suspended {
            return Some(ConsumerProblem::Suspended(
                self.cannot_receive(Some(reason)).into(),
            ));
        }

        let outage = if let Some(reason) = state.refusal.as_deref() {
            Some(reason)
        } else if state.unconfirmed_ticks >= TICKS_UNTIL_DOWN
            || state.ticks_in_call >= TICKS_UNTIL_DOWN
        {
            state.doubt.as_deref()
        } else {
            let stuck = || Some(ConsumerProblem::Degraded(state.stuck.as_deref()?.into()));
            return state.dead_letters.clone().or_else(stuck);
        };
        Some(ConsumerProblem::Down(self.cannot_receive(outage).into()))
    }

    fn cannot_receive(&self, reason: Option<&str>) -> String {
        let Shared {
            context,
            destination,
            ..
        } = &*self.0;
        match reason {
            Some(reason) => format!("cannot receive from `{destination}`: {reason}"),
            None => format!(
                "cannot receive from `{destination}`: {} does not answer",
                context.broker
            ),
        }
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Health")
            .field("problem", &self.0.state.lock().reported)
            .finish_non_exhaustive()
    }
}
