//! Publishes the counts of the queues and the dead letters, whether or not their listeners are running.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use tokio::time::{sleep, timeout};

use super::model::State;
use super::service::Service;
use super::source::QueueSummary;
use crate::controls::{Kind, Reading, ServiceStore};
use crate::dead_letters::DeadLetters;

const FIRST_DELAY: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(15);
/// Counting dead letters at a broker transfers them.
const DEAD_LETTER_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps the load of an idle instance from growing with the number of its listeners.
const LISTENER_PAUSE: Duration = Duration::from_secs(5);

const MESSAGES: &str = "corriere_queue_messages";
const OLDEST: &str = "corriere_queue_oldest_seconds";
const UNCONSUMED: &str = "corriere_queue_unconsumed_messages";
const DEAD_LETTERS: &str = "corriere_dead_letters";

/// The name and the labels of a gauge.
type Series = (&'static str, Vec<(&'static str, String)>);

pub(super) async fn publish_queues(service: Arc<Service>) {
    sleep(FIRST_DELAY).await;
    describe_gauge!(MESSAGES, "Messages of all instances, by their state.");
    describe_gauge!(OLDEST, "Age of the oldest message in a state.");
    describe_gauge!(UNCONSUMED, "Messages that wait in a queue that has no listener or consumer.");
    // A recorder cannot remove a series, so each keeps getting a value.
    let mut values = HashMap::<Series, f64>::new();
    loop {
        let queues = timeout(4 * INTERVAL, service.queues(false)).await.ok().and_then(Result::ok);
        for value in values.values_mut() {
            *value = if queues.is_some() { 0.0 } else { f64::NAN };
        }
        for queue in queues.unwrap_or_default() {
            record(&queue, &mut values);
        }
        for ((name, labels), value) in &values {
            gauge!(*name, labels).set(*value);
        }
        sleep(INTERVAL).await;
    }
}

fn record(queue: &QueueSummary, values: &mut HashMap<Series, f64>) {
    let destination = queue.destination.as_ref().map_or_else(|| queue.name.clone(), ToString::to_string);
    let labels =
        vec![("destination", destination), ("subscription", queue.subscription.clone().unwrap_or_default())];
    for state in State::ALL {
        let name = if queue.has_dead_letters && state == State::Waiting { "dead" } else { state.name() };
        let mut with_state = labels.clone();
        with_state.push(("state", name.to_owned()));
        let Some(count) = queue.count(state) else {
            values.entry((MESSAGES, with_state)).and_modify(|value| *value = f64::NAN);
            continue;
        };
        if let Some(oldest) = count.oldest {
            values.insert((OLDEST, with_state.clone()), oldest.as_secs_f64());
        }
        if queue.is_unconsumed && matches!(state, State::Waiting | State::Retrying) {
            *values.entry((UNCONSUMED, labels.clone())).or_default() += count.messages as f64;
        }
        values.insert((MESSAGES, with_state), count.messages as f64);
    }
}

/// Counts the letters that are not in the queues of a catalog.
pub(super) async fn publish_dead_letters(
    service: Arc<Service>,
    letters: DeadLetters,
    are_collected: bool,
    store: Option<Arc<dyn ServiceStore>>,
) {
    loop {
        sleep(DEAD_LETTER_INTERVAL).await;
        describe_gauge!(DEAD_LETTERS, "Dead letters of a listener.");
        let mut listeners = Vec::new();
        for container in service.listeners.all() {
            let (id, settings) = (container.listener().id, container.settings());
            if are_collected || service.add_catalog(&settings.factory).is_none() {
                // Each embedded broker has letters of its own.
                let is_shared = are_collected || !settings.factory.is_embedded();
                let controls = if is_shared { settings.controls.clone() } else { None };
                listeners.push((id, controls));
            }
        }
        for (listener, controls) in listeners {
            let count = match (&store, controls) {
                (Some(store), Some(controls)) => {
                    count_for_all(&**store, &controls.key, &letters, listener).await
                }
                _ => count_letters(&letters, listener).await,
            };
            gauge!(DEAD_LETTERS, "listener" => listener).set(count.map_or(f64::NAN, |count| count as f64));
            sleep(LISTENER_PAUSE).await;
        }
    }
}

/// Counts only if no other instance has done so lately, or the store is away.
async fn count_for_all(
    store: &dyn ServiceStore,
    key: &str,
    letters: &DeadLetters,
    listener: &str,
) -> Option<u64> {
    if let Ok(Reading { content: Some(count), .. }) = store.read(Kind::Count, key).await {
        return count.parse().ok();
    }
    let count = count_letters(letters, listener).await?;
    _ = store.put(Kind::Count, key, &count.to_string(), Some(DEAD_LETTER_INTERVAL)).await;
    Some(count)
}

async fn count_letters(letters: &DeadLetters, listener: &str) -> Option<u64> {
    let summary = Box::pin(letters.recent_summary(listener)).await.ok()?;
    (summary.is_complete || summary.count > 0).then_some(summary.count)
}
