//! The listener under test, which follows the scripts and reports its calls to the model.

use std::sync::{Arc, Mutex, MutexGuard};

use corriere::core::Clock;
use corriere::prelude::*;
use corriere_container::internal::ListenerErrorInternals;
use tokio::time::{Instant, sleep};

use super::model::{BACK_PRESSURE_DELAY, Model};
use super::scenario::{LISTENER, Outcome};

/// The model, and the two clocks that give it its time.
pub(super) struct Simulation {
    model: Mutex<Model>,
    started_at: Instant,
    clock: Clock,
}

impl Simulation {
    pub(super) fn new(model: Model, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            model: Mutex::new(model),
            started_at: Instant::now(),
            clock,
        })
    }

    /// Advances the manual clock and the model to the runtime's time, and locks the model.
    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        let mut model = self.model.lock().unwrap();
        let now = self.started_at.elapsed();
        if now > model.now {
            self.clock.advance(now - model.now);
            model.now = now;
        }
        model
    }
}

pub(super) fn listener(simulation: Arc<Simulation>, instance: usize) -> ListenerDef {
    let is_batch = simulation.model().settings.batch_size.is_some();
    let definition = if is_batch {
        ListenerDef::new(LISTENER, move |batch: Batch<usize>| {
            handle(
                Arc::clone(&simulation),
                instance,
                batch.to_vec(),
                batch.deliveries()[0].clone(),
            )
        })
    } else {
        ListenerDef::new(LISTENER, move |id: String, delivery: Delivery| {
            handle(
                Arc::clone(&simulation),
                instance,
                vec![id.parse().unwrap()],
                delivery,
            )
        })
    };
    definition.queue("in")
}

async fn handle(
    simulation: Arc<Simulation>,
    instance: usize,
    messages: Vec<usize>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    let (id, duration, outcome) = simulation.model().on_call_started(instance, messages);
    let mut call = RunningCall {
        simulation: &simulation,
        id,
        outcome: None,
    };
    if !duration.is_zero() {
        sleep(duration).await;
    }
    call.outcome = Some(outcome);

    let is_manual = simulation.model().settings.ack == "manual";
    let reason = "scripted";
    Err(match outcome {
        Outcome::Success => {
            if is_manual {
                // This fails only after a lost connection, which the model knows about.
                _ = delivery.acknowledge().await;
            }
            return Ok(());
        }
        Outcome::Error => ListenerError::redeliver(reason),
        // Unlike `panic!`, this prints no backtrace.
        Outcome::Panic => std::panic::resume_unwind(Box::new(reason)),
        Outcome::RetryAfter(delay) => ListenerError::retry_after(delay, reason),
        Outcome::Postpone(delay) => ListenerError::postpone(delay, reason),
        Outcome::RateLimited(delay) => ListenerError::rate_limited(delay, reason),
        Outcome::DeadLetter => ListenerError::dead_letter(reason),
        Outcome::Discard => ListenerError::discard(reason),
        Outcome::BackPressure => ListenerError::postpone(BACK_PRESSURE_DELAY, reason).into_outage(),
    })
}

/// Reports the end of a call, also if the call is cancelled.
struct RunningCall<'a> {
    simulation: &'a Simulation,
    id: usize,
    outcome: Option<Outcome>,
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.simulation.model().on_call_ended(self.id, self.outcome);
    }
}
