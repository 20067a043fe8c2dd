//! Reads the gauges that describe the whole service, whether or not its listeners run in this process.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_core::future::BoxFuture;
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::dead_letters::Letters;
use super::messages::{CatalogProvider, QueueSummary};
use super::model::State;
use super::parts::Parts;
use crate::controls::{Kind, Reading, ServiceStore};
use crate::listener_container::ContainerState;
use crate::observability::{ComponentHealth, GaugeValue, Health, HealthIndicator, Probe};

const FIRST_DELAY: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(15);
/// The instances share one count for this long.
const MAX_COUNT_AGE: Duration = Duration::from_secs(10);
/// How long a scrape waits for new values, before it takes the previous ones.
const SCRAPE_WAIT: Duration = Duration::from_secs(3);
/// Counting dead letters at a broker transfers them.
const DEAD_LETTER_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps the load of an idle instance from growing with the number of its listeners.
const LISTENER_PAUSE: Duration = Duration::from_secs(5);

/// The name and the description of a gauge.
type Metric = (&'static str, &'static str);
type Labels = Vec<(&'static str, String)>;

const MESSAGES: Metric = ("corriere_queue_messages", "Messages of all instances, by their state.");
const OLDEST: Metric =
    ("corriere_queue_oldest_seconds", "Time since the oldest message in a state was sent.");
const DUE: Metric = ("corriere_queue_due_messages", "Messages that wait for a worker, and for no delay.");
const DUE_FOR: Metric =
    ("corriere_queue_due_seconds", "Longest time for which a message has waited for a worker.");
const UNCONSUMED: Metric =
    ("corriere_queue_unconsumed_messages", "Messages that wait in a queue that has no listener or consumer.");
const INSTANCES: Metric =
    ("corriere_listener_instances", "Instances of the service in which the listener receives.");
const DEAD_LETTERS: Metric = ("corriere_dead_letters", "Dead letters of a listener.");

#[derive(Clone, Debug)]
pub(super) struct Gauges {
    parts: Weak<Parts>,
    /// The values of the latest reading that has ended. Those that it could not read are missing.
    latest: Arc<Mutex<Vec<GaugeValue>>>,
    /// Held during a reading. It says whether the previous one has failed.
    reading: Arc<tokio::sync::Mutex<bool>>,
}

impl Gauges {
    pub(super) fn new(parts: Weak<Parts>) -> Self {
        Self { parts, latest: Arc::default(), reading: Arc::default() }
    }

    /// Renews the values, or waits for the reading that is in progress.
    async fn renew(self) {
        let Ok(mut has_failed) = self.reading.try_lock() else { return drop(self.reading.lock().await) };
        let Ok(parts) = Parts::of(&self.parts) else { return self.latest.lock().clear() };
        let mut values = Vec::new();
        let results = [read_instances(&parts, &mut values).await, read_queues(&parts, &mut values).await];
        let error = results.into_iter().find_map(Result::err);
        if let Some(error) = &error
            && !*has_failed
        {
            tracing::warn!(%error, "cannot count the queues or the instances, so their metrics are missing");
        }
        *has_failed = error.is_some();
        *self.latest.lock() = values;
    }

    /// Writes the gauges into the application's own recorder, if it has one and no endpoint asks for them.
    pub(super) async fn publish(self, health: Health) {
        sleep(FIRST_DELAY).await;
        let mut previous = Vec::<GaugeValue>::new();
        loop {
            // The recorder that stands for "none" has no state. Nothing else tells it from a real one.
            let has_recorder = metrics::with_recorder(|recorder| size_of_val(recorder) > 0);
            if has_recorder && !health.is_scraped() {
                self.clone().renew().await;
                let latest = self.latest.lock().clone();
                let mut ended: HashMap<_, _> =
                    previous.iter().map(|it| ((it.name, &it.labels), it)).collect();
                for gauge in &latest {
                    ended.remove(&(gauge.name, &gauge.labels));
                    gauge.record();
                }
                // A recorder cannot remove a series. This is its last value, so the recorder's idle timeout can.
                for gauge in ended.into_values() {
                    GaugeValue { value: f64::NAN, ..gauge.clone() }.record();
                }
                previous = latest;
            }
            sleep(INTERVAL).await;
        }
    }
}

impl HealthIndicator for Gauges {
    fn check(&self, _probe: Probe<'_>, _is_running: bool) -> Vec<(String, ComponentHealth)> {
        Vec::new()
    }

    fn read_gauges(&self) -> BoxFuture<'_, Vec<GaugeValue>> {
        Box::pin(async {
            // In a task, so that a slow count still ends, and serves the next scrape.
            _ = timeout(SCRAPE_WAIT, tokio::spawn(self.clone().renew())).await;
            self.latest.lock().clone()
        })
    }
}

fn value_of((name, description): Metric, labels: Labels, value: f64) -> GaugeValue {
    GaugeValue { name, description, labels, value }
}

async fn read_instances(parts: &Parts, values: &mut Vec<GaugeValue>) -> anyhow::Result<()> {
    let instances = parts.member.instances().await?;
    for container in parts.member.listeners.all() {
        let settings = container.settings();
        let is_left_to_others = container.status().state == ContainerState::Stopped
            && (settings.is_send_only || !settings.options.auto_start);
        // Without a data source, this process cannot know whether another one runs the listener.
        if is_left_to_others && parts.member.store.is_none() {
            continue;
        }
        let receiving =
            instances.iter().filter_map(|it| it.listener(&container)).filter(|it| it.is_receiving).count();
        values.push(value_of(
            INSTANCES,
            vec![("listener", container.listener().id.to_owned())],
            receiving as f64,
        ));
    }
    Ok(())
}

async fn read_queues(parts: &Parts, values: &mut Vec<GaugeValue>) -> anyhow::Result<()> {
    for queue in parts.queues.all(MAX_COUNT_AGE).await? {
        describe(&queue, values);
    }
    Ok(())
}

fn describe(queue: &QueueSummary, values: &mut Vec<GaugeValue>) {
    let destination = queue.destination.as_ref().map_or_else(|| queue.name.clone(), ToString::to_string);
    let labels =
        vec![("destination", destination), ("subscription", queue.subscription.clone().unwrap_or_default())];
    let counts =
        Vec::from_iter(State::ALL.into_iter().filter_map(|state| Some((state, queue.count(state)?))));
    for &(state, count) in &counts {
        let shown = if queue.is_dead_letter_queue && state == State::Waiting { State::Dead } else { state };
        let mut with_state = labels.clone();
        with_state.push(("state", shown.name().to_owned()));
        values.extend(count.oldest.map(|oldest| value_of(OLDEST, with_state.clone(), oldest.as_secs_f64())));
        values.push(value_of(MESSAGES, with_state, count.messages as f64));
    }
    if queue.is_unconsumed {
        let stranded = counts.iter().filter(|(state, _)| matches!(state, State::Waiting | State::Retrying));
        let messages: u64 = stranded.map(|(_, count)| count.messages).sum();
        values.push(value_of(UNCONSUMED, labels.clone(), messages as f64));
    }
    if queue.is_dead_letter_queue || queue.count(State::Waiting).is_none() {
        return;
    }
    let due: u64 = counts.iter().map(|(_, count)| count.due).sum();
    let due_for = counts.iter().filter_map(|(_, count)| count.due_for).max();
    values.extend(due_for.map(|time| value_of(DUE_FOR, labels.clone(), time.as_secs_f64())));
    values.push(value_of(DUE, labels, due as f64));
}

/// Counts the letters that are not in the queues of a catalog.
pub(super) async fn publish_dead_letters(parts: Arc<Parts>) {
    let are_collected = parts.letters.table.is_some();
    loop {
        sleep(DEAD_LETTER_INTERVAL).await;
        describe_gauge!(DEAD_LETTERS.0, DEAD_LETTERS.1);
        let mut listeners = Vec::new();
        for container in parts.member.listeners.all() {
            let settings = container.settings();
            if are_collected || CatalogProvider::catalog_of(&settings.factory).is_none() {
                // Each embedded broker has letters of its own.
                let is_shared = are_collected || !settings.factory.is_embedded();
                let controls = if is_shared { settings.controls.clone() } else { None };
                listeners.push((container.listener().id, controls));
            }
        }
        for (listener, controls) in listeners {
            let count = match (&parts.member.store, controls) {
                (Some(store), Some(controls)) => {
                    count_for_all(&**store, &controls.key, &parts.letters, listener).await
                }
                _ => count_letters(&parts.letters, listener).await,
            };
            gauge!(DEAD_LETTERS.0, "listener" => listener).set(count.map_or(f64::NAN, |count| count as f64));
            sleep(LISTENER_PAUSE).await;
        }
    }
}

/// Counts only if no other instance has done so lately, or the store is away.
async fn count_for_all(
    store: &dyn ServiceStore,
    key: &str,
    letters: &Arc<Letters>,
    listener: &str,
) -> Option<u64> {
    if let Ok(Reading { content: Some(count), .. }) = store.read(Kind::Count, key).await {
        return count.parse().ok();
    }
    let count = count_letters(letters, listener).await?;
    _ = store.put(Kind::Count, key, &count.to_string(), Some(DEAD_LETTER_INTERVAL)).await;
    Some(count)
}

async fn count_letters(letters: &Arc<Letters>, listener: &str) -> Option<u64> {
    let causes = letters.recent_causes(listener).await.ok()?;
    (causes.is_complete || causes.messages > 0).then_some(causes.messages)
}
