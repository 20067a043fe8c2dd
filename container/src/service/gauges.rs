//! Reads the gauges that describe the whole service, whether or not its listeners run in this
//! process.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use futures_core::future::BoxFuture;
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::components::ServiceComponents;
use super::dead_letters::Letters;
use super::messages::{CatalogProvider, QueueSummary, subscription_of};
use super::model::State;
use crate::controls::{EntryKind, Reading, ServiceStore};
use crate::internal::ListenerContainerInternals;
use crate::listener_container::ContainerState;
use crate::observability::{ComponentHealth, GaugeValue, Health, HealthIndicator, HealthProbe};

const FIRST_DELAY: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(15);
/// How long the instances reuse one count of the queues.
const MAX_COUNT_AGE: Duration = Duration::from_secs(10);
/// How long a scrape waits for new values, before it falls back to the previous values.
const SCRAPE_WAIT: Duration = Duration::from_secs(3);
/// The pause between two rounds of counting dead letters. It is long because the letters have to be
/// downloaded from the broker to be counted.
const DEAD_LETTER_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after counting one listener's dead letters. It keeps the load of an idle instance from
/// growing with the number of its listeners.
const LISTENER_PAUSE: Duration = Duration::from_secs(5);

/// The name and the description of a gauge.
type Metric = (&'static str, &'static str);
type Labels = Vec<(&'static str, String)>;

const MESSAGES: Metric = (
    "corriere_queue_messages",
    "Messages of all instances, by their state.",
);
const OLDEST: Metric = (
    "corriere_queue_oldest_seconds",
    "Time since the oldest message in a state was sent.",
);
const DUE: Metric = (
    "corriere_queue_due_messages",
    "Messages that wait for a worker, and for no delay.",
);
const DUE_FOR: Metric = (
    "corriere_queue_due_seconds",
    "Longest time for which a message has waited for a worker.",
);
const UNCONSUMED: Metric = (
    "corriere_queue_unconsumed_messages",
    "Messages that wait in a queue that has no listener or consumer.",
);
const INSTANCES: Metric = (
    "corriere_listener_instances",
    "Instances of the service in which the listener receives.",
);
const HELD_INSTANCES: Metric = (
    "corriere_listener_held_instances",
    "Instances of the service in which the listener is held back.",
);
const DEAD_LETTERS: Metric = ("corriere_dead_letters", "Dead letters of a listener.");

#[derive(Clone, Debug)]
pub(super) struct Gauges {
    components: Weak<ServiceComponents>,
    /// The values from the most recently completed reading. The gauges that could not be read are
    /// missing.
    latest: Arc<Mutex<Vec<GaugeValue>>>,
    /// The lock that is held during a reading. Its value says whether the previous reading has
    /// failed.
    reading: Arc<tokio::sync::Mutex<bool>>,
}

impl Gauges {
    pub(super) fn new(components: Weak<ServiceComponents>) -> Self {
        Self {
            components,
            latest: Arc::default(),
            reading: Arc::default(),
        }
    }

    /// Renews the values, or waits for the reading that is in progress.
    async fn renew(self) {
        let Ok(mut has_failed) = self.reading.try_lock() else {
            return drop(self.reading.lock().await);
        };
        let Ok(components) = ServiceComponents::of(&self.components) else {
            return self.latest.lock().clear();
        };

        let mut values = Vec::new();
        let results = [
            read_instances(&components, &mut values).await,
            read_queues(&components, &mut values).await,
        ];

        let error = results.into_iter().find_map(Result::err);
        if let Some(error) = &error
            && !*has_failed
        {
            tracing::warn!(%error, "cannot count the queues or the instances, so their metrics are missing");
        }

        *has_failed = error.is_some();
        *self.latest.lock() = values;
    }
}

/// Periodically writes the gauges to the application's own metrics recorder. Writes nothing if the
/// application has no recorder, or if an endpoint reads the gauges on each scrape.
pub(super) async fn publish(health: Health) {
    sleep(FIRST_DELAY).await;
    let mut previous = Vec::<GaugeValue>::new();
    loop {
        // The no-op recorder of `metrics` has a size of zero. There is no other way to distinguish
        // it from an installed recorder.
        let has_recorder = metrics::with_recorder(|recorder| size_of_val(recorder) > 0);
        if has_recorder && !health.is_scraped() {
            let latest = health.read_gauges().await;
            let mut ended: HashMap<_, _> = previous
                .iter()
                .map(|it| ((it.name, &it.labels), it))
                .collect();
            for gauge in &latest {
                ended.remove(&(gauge.name, &gauge.labels));
                gauge.record();
            }

            // A recorder cannot be told to remove a series. An ended series is set to NaN once, and
            // then left to the recorder's idle timeout.
            for gauge in ended.into_values() {
                GaugeValue {
                    value: f64::NAN,
                    ..gauge.clone()
                }
                .record();
            }
            previous = latest;
        }

        sleep(INTERVAL).await;
    }
}

impl HealthIndicator for Gauges {
    fn check(&self, _probe: HealthProbe<'_>, _is_running: bool) -> Vec<(String, ComponentHealth)> {
        Vec::new()
    }

    fn read_gauges(&self) -> BoxFuture<'_, Vec<GaugeValue>> {
        Box::pin(async {
            // The reading runs in its own task. A count that is too slow for this scrape can then
            // still finish, and the next scrape uses its result.
            _ = timeout(SCRAPE_WAIT, tokio::spawn(self.clone().renew())).await;
            self.latest.lock().clone()
        })
    }
}

fn value_of((name, description): Metric, labels: Labels, value: f64) -> GaugeValue {
    GaugeValue {
        name,
        description,
        labels,
        value,
    }
}

async fn read_instances(
    components: &ServiceComponents,
    values: &mut Vec<GaugeValue>,
) -> anyhow::Result<()> {
    let instances = components.member.instances().await?;
    for container in components.member.listeners.all() {
        let settings = container.settings();
        let is_left_to_others = container.status().state == ContainerState::Stopped
            && (settings.is_send_only || !settings.options.auto_start);
        // Without a data source, this process cannot know whether another one runs the listener.
        if is_left_to_others && components.member.store.is_none() {
            continue;
        }

        let receiving = instances
            .iter()
            .filter_map(|it| it.listener(&container))
            .filter(|it| it.is_receiving)
            .count();
        values.push(value_of(
            INSTANCES,
            vec![("listener", container.listener().id.to_owned())],
            receiving as f64,
        ));

        let mut holds = HashMap::<_, u32>::new();
        for hold in instances
            .iter()
            .filter_map(|it| it.listener(&container)?.hold.as_ref())
        {
            *holds.entry(hold.reason).or_default() += 1;
        }
        for (reason, count) in holds {
            // Include the queue's labels, so that an alert can match this hold to the queue's
            // backlog. The alert can then distinguish a deliberate backlog from an outage.
            let labels = vec![
                ("listener", container.listener().id.to_owned()),
                ("destination", settings.destination.to_string()),
                (
                    "subscription",
                    subscription_of(settings).unwrap_or_default().to_owned(),
                ),
                ("reason", reason.to_string()),
            ];
            values.push(value_of(HELD_INSTANCES, labels, count.into()));
        }
    }

    Ok(())
}

async fn read_queues(
    components: &ServiceComponents,
    values: &mut Vec<GaugeValue>,
) -> anyhow::Result<()> {
    let mut used = HashSet::new();
    for queue in components.queues.all(MAX_COUNT_AGE).await? {
        let destination = queue.destination.as_ref().map(ToString::to_string);
        let mut labels = labels_of(&queue, destination.unwrap_or_else(|| queue.name.clone()));
        // Two clients can have subscriptions of the same name, but the name of a row is unique. A
        // listener's row keeps its labels, because the alerts match them to the listener's holds.
        if !used.insert(labels.clone()) && queue.listeners.is_empty() {
            labels = labels_of(&queue, queue.name.clone());
        }
        describe(&queue, labels, values);
    }
    Ok(())
}

fn labels_of(queue: &QueueSummary, destination: String) -> Labels {
    let subscription = queue.subscription.clone().unwrap_or_default();
    vec![("destination", destination), ("subscription", subscription)]
}

fn describe(queue: &QueueSummary, labels: Labels, values: &mut Vec<GaugeValue>) {
    let counts = Vec::from_iter(
        State::ALL
            .into_iter()
            .filter_map(|state| Some((state, queue.count(state)?))),
    );

    for &(state, count) in &counts {
        let shown = if queue.is_dead_letter_queue && state == State::Waiting {
            State::Dead
        } else {
            state
        };
        let mut with_state = labels.clone();
        with_state.push(("state", shown.name().to_owned()));
        values.extend(
            count
                .oldest
                .map(|oldest| value_of(OLDEST, with_state.clone(), oldest.as_secs_f64())),
        );
        values.push(value_of(MESSAGES, with_state, count.messages as f64));
    }

    if queue.is_unconsumed {
        let stranded = counts
            .iter()
            .filter(|(state, _)| matches!(state, State::Waiting | State::Retrying));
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

/// Keeps publishing each listener's number of dead letters, unless a catalog already counts them as
/// the messages of a queue.
pub(super) async fn publish_dead_letters(components: Arc<ServiceComponents>) {
    let are_collected = components.letters.table.is_some();
    loop {
        sleep(DEAD_LETTER_INTERVAL).await;
        describe_gauge!(DEAD_LETTERS.0, DEAD_LETTERS.1);

        let mut listeners = Vec::new();
        for container in components.member.listeners.all() {
            let settings = container.settings();
            if are_collected || CatalogProvider::catalog_of(&settings.factory).is_none() {
                // Each embedded broker has letters of its own.
                let is_shared = are_collected || !settings.factory.is_embedded();
                let controls = if is_shared {
                    settings.controls.clone()
                } else {
                    None
                };
                listeners.push((container.listener().id, controls));
            }
        }

        for (listener, controls) in listeners {
            let count = match (&components.member.store, controls) {
                (Some(store), Some(controls)) => {
                    count_for_all(&**store, &controls.key, &components.letters, listener).await
                }
                _ => count_letters(&components.letters, listener).await,
            };
            gauge!(DEAD_LETTERS.0, "listener" => listener)
                .set(count.map_or(f64::NAN, |count| count as f64));
            sleep(LISTENER_PAUSE).await;
        }
    }
}

/// Returns the number of a listener's dead letters, and shares that number among the instances.
///
/// A count that any instance has recently stored is reused. If there is no such count, or the store
/// is unavailable, this function counts the letters and stores the result.
async fn count_for_all(
    store: &dyn ServiceStore,
    key: &str,
    letters: &Arc<Letters>,
    listener: &str,
) -> Option<u64> {
    if let Ok(Reading {
        content: Some(count),
        ..
    }) = store.read(EntryKind::Count, key).await
    {
        return count.parse().ok();
    }
    let count = count_letters(letters, listener).await?;
    _ = store
        .put(
            EntryKind::Count,
            key,
            &count.to_string(),
            Some(DEAD_LETTER_INTERVAL),
        )
        .await;
    Some(count)
}

async fn count_letters(letters: &Arc<Letters>, listener: &str) -> Option<u64> {
    let causes = letters.recent_causes(listener).await.ok()?;
    (causes.is_complete || causes.messages > 0).then_some(causes.messages)
}
