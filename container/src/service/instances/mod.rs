//! Coordinates this process with the other instances of the service.
//!
//! The process applies the stored pauses, and publishes a summary of itself. It also sends and
//! carries out orders, which are requests from one instance to another.
//!
//! The instances communicate only through the [`ServiceStore`]. Without a store, this process is
//! the whole service. This folder may touch that store, the listeners' containers and their tables
//! of stored retries. It opens no connection to a broker.

mod actions;
mod local_retries;
mod orders;
mod stranded;
mod summary;

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{ConnectionId, Timestamp};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::actions::ActionLog;
pub use self::actions::ActionSummary;
pub(super) use self::actions::LoggedAction;
pub(super) use self::local_retries::EncodedListing;
pub(super) use self::orders::Command;
use self::orders::Order;
use self::stranded::StrandedRetries;
use self::summary::Summarizer;
pub use self::summary::{Instance, ListenerSummary, RecentError, RunningMessage};
use crate::controls::{Controls, EntryKind, ServiceStore, service_of};
use crate::hold::Hold;
use crate::internal::ListenerContainerInternals;
use crate::listener::ListenerDef;
use crate::listener_container::{ListenerContainer, WeakContainerSet};
use crate::observability::HealthIndicator;

/// How often the pauses and the orders are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a summary that changes is published.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a summary that has not changed is published.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const SUMMARY_LIFETIME: Duration = Duration::from_secs(15);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// How long a summary waits for a connection to count its retries. The wait needs a limit, because
/// a connection does not answer while it is subscribing.
const RETRY_COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// Retries dead letters for another instance. Only the implementation knows the format of the
/// request, the progress and the result.
#[async_trait]
pub(super) trait RetryExecutor: Debug + Send + Sync {
    async fn execute(
        &self,
        listener: &str,
        request: Value,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Value;
}

/// The content of an [`EntryKind::Pause`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredPause {
    pub(super) key: String,
    /// The id and the crate of the listener that was paused.
    pub(super) listener: String,
    pub(super) service: String,
    #[serde(default)]
    pub(super) author: String,
    #[serde(default)]
    pub(super) since: Timestamp,
    /// The destination and the subscription, if the pause stops all work on a queue in PostgreSQL.
    /// The function `queue_demand` reads this field.
    #[serde(default)]
    pub(super) database_queue: Option<Value>,
}

impl StoredPause {
    /// Returns whether the pause applies to `listener`, which has these `controls`.
    fn applies_to(&self, controls: &Controls, listener: &ListenerDef) -> bool {
        self.key == controls.key
            || (controls.former_keys.contains(&self.key) && self.is_from_service_of(listener))
    }

    fn is_from_service_of(&self, listener: &ListenerDef) -> bool {
        // An earlier release has stored the file of a closure instead of its crate.
        self.service == listener.crate_name() || self.service == service_of(listener)
    }

    pub(super) async fn save(&self, store: &dyn ServiceStore) -> Result<()> {
        let content = json!(self).to_string();
        store.put(EntryKind::Pause, &self.key, &content, None).await
    }
}

/// A listener in another instance.
pub(super) struct Counterpart {
    pub(super) instance: String,
    pub(super) instance_name: String,
    /// The listener's id in that instance.
    pub(super) listener: String,
}

/// This process as one of the service's instances.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) name: String,
    version: Option<String>,
    pub(super) store: Option<Arc<dyn ServiceStore>>,
    pub(super) listeners: WeakContainerSet,
    pub(super) retries: OnceLock<Box<dyn RetryExecutor>>,
    pub(super) actions: ActionLog,
    stranded_retries: Arc<StrandedRetries>,
    /// The pauses of all services in the data source.
    pauses: Mutex<Vec<StoredPause>>,
    /// The lock that keeps an older reading of the pauses from being applied after a newer one.
    refreshing: tokio::sync::Mutex<()>,
    summarizer: Mutex<Summarizer>,
    published_at: Mutex<Instant>,
    /// Notified to publish this instance's summary at once.
    pub(super) state_changed: Notify,
    /// The orders (requests from other instances) that this instance has not answered yet.
    pub(super) open_orders: TaskTracker,
}

/// Returns the [`Instance::name`] of this process.
#[must_use]
pub fn instance_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .ok()
        .or_else(|| {
            ["HOSTNAME", "COMPUTERNAME"]
                .into_iter()
                .find_map(|name| std::env::var(name).ok())
        });
    format!(
        "{}:{}",
        host.as_deref().map_or("localhost", str::trim),
        std::process::id()
    )
}

impl Member {
    pub(super) fn new(
        store: Option<Arc<dyn ServiceStore>>,
        listeners: WeakContainerSet,
        version: Option<String>,
    ) -> Self {
        Self {
            id: ConnectionId::unique().to_string(),
            name: instance_name(),
            version,
            store,
            listeners,
            retries: OnceLock::new(),
            actions: ActionLog::default(),
            stranded_retries: Arc::default(),
            pauses: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            summarizer: Mutex::default(),
            published_at: Mutex::new(Instant::now()),
            state_changed: Notify::new(),
            open_orders: TaskTracker::new(),
        }
    }

    /// Returns the check for stored retries that no listener will run.
    pub(super) fn health_indicator(&self) -> Arc<dyn HealthIndicator> {
        Arc::clone(&self.stranded_retries) as _
    }

    /// Returns the pause that applied to `listener` when the pauses were last read.
    pub(super) fn pause_of(&self, controls: &Controls, listener: &ListenerDef) -> Option<Hold> {
        let pauses = self.pauses.lock();
        let applying = pauses.iter().filter(|it| it.applies_to(controls, listener));
        let pause = applying.max_by_key(|pause| pause.since)?;
        Some(Hold::paused_by(&pause.author, pause.since))
    }

    /// Deletes the pauses that apply to `listener`. Returns whether there were any.
    ///
    /// A pause under a former key can cover several listeners. The others each get a pause of their
    /// own first, so that they stay paused.
    pub(super) async fn end_pauses(
        &self,
        store: &dyn ServiceStore,
        controls: &Controls,
        listener: &ListenerDef,
    ) -> Result<bool> {
        self.load_pauses().await?;
        let mut pauses = self.pauses.lock().clone();
        pauses.retain(|pause| pause.applies_to(controls, listener));

        for pause in &pauses {
            for other in self.listeners.all() {
                if let Some(theirs) = &other.settings().controls
                    && theirs.key != controls.key
                    && theirs.key != pause.key
                    && pause.applies_to(theirs, other.listener())
                {
                    let inherited = StoredPause {
                        key: theirs.key.clone(),
                        listener: other.listener().id.to_owned(),
                        service: other.listener().crate_name().to_owned(),
                        database_queue: None,
                        ..pause.clone()
                    };
                    inherited.save(store).await?;
                }
            }
            store.remove(EntryKind::Pause, &pause.key).await?;
        }
        Ok(!pauses.is_empty())
    }

    pub(super) fn report_unmatched_pauses(&self) {
        let containers = self.listeners.all();
        for pause in &*self.pauses.lock() {
            let is_own = containers
                .iter()
                .any(|it| pause.is_from_service_of(it.listener()));
            let is_matched = containers.iter().any(|it| {
                let controls = it.settings().controls.as_ref();
                controls.is_some_and(|controls| pause.applies_to(controls, it.listener()))
            });
            if is_own && !is_matched {
                tracing::warn!(
                    listener = pause.listener,
                    key = pause.key,
                    "a stored pause matches no listener of this process, because none consumes what the paused one did; \
                     pause its successor if it should wait, and delete the pause's row from `corriere_service`"
                );
            }
        }
    }

    async fn summary(&self) -> Instance {
        let containers = self.listeners.all();
        let retries = join_all(containers.iter().map(count_waiting_retries)).await;

        let mut summarizer = self.summarizer.lock();
        let listeners = containers
            .iter()
            .zip(retries)
            .map(|(container, count)| summarizer.summarize(container, count));
        Instance {
            id: self.id.clone(),
            name: self.name.clone(),
            version: self.version.clone(),
            is_current: true,
            listeners: listeners.collect(),
            actions: self.actions.summaries(),
        }
    }

    /// Returns this instance and every instance that has a listener in common with it, ordered by
    /// name.
    pub(super) async fn instances(&self) -> Result<Vec<Instance>> {
        let containers = self.listeners.all();
        let mut instances = self.all_instances().await?;
        instances.retain(|other| {
            containers.is_empty() || containers.iter().any(|it| other.listener(it).is_some())
        });
        Ok(instances)
    }

    /// Returns every instance that has this data source, ordered by name.
    pub(super) async fn all_instances(&self) -> Result<Vec<Instance>> {
        let mut instances = vec![self.summary().await];
        let Some(store) = &self.store else {
            return Ok(instances);
        };

        let entries = store.list(&[EntryKind::Instance]).await?;
        for (_, content) in entries {
            if let Ok(other) = serde_json::from_str::<Instance>(&content)
                && other.id != self.id
            {
                instances.push(other);
            }
        }

        instances.sort_by(|one, other| (&one.name, &one.id).cmp(&(&other.name, &other.id)));
        Ok(instances)
    }

    /// Returns the time since this instance has last published its summary.
    pub(super) fn silent_for(&self) -> Duration {
        self.published_at.lock().elapsed()
    }

    /// Returns the last summaries of the instances that have fallen silent without stopping.
    pub(super) async fn silent_instances(&self) -> Result<Vec<Instance>> {
        let Some(store) = &self.store else {
            return Ok(Vec::new());
        };
        let summaries = store.list_silent_instances().await?;
        let instances = summaries.iter().flat_map(|it| serde_json::from_str(it));
        Ok(instances.collect())
    }

    /// Finds another instance that has the same `listener`, possibly under another id, and in which
    /// that listener satisfies `matches`.
    pub(super) async fn find_other(
        &self,
        listener: &str,
        matches: impl Fn(&ListenerSummary) -> bool,
    ) -> Result<Option<Counterpart>> {
        let instances = self.instances().await?;
        let container = self.listeners.get(listener)?;

        for other in instances.iter().filter(|instance| !instance.is_current) {
            if let Some(counterpart) = other.listener(&container)
                && matches(counterpart)
            {
                return Ok(Some(Counterpart {
                    instance: other.id.clone(),
                    instance_name: other.name.clone(),
                    listener: counterpart.id.clone(),
                }));
            }
        }

        Ok(None)
    }

    /// Asks an instance to carry out a short command, and returns the answer.
    ///
    /// The instance may be this process. Returns `None` if the instance has left the service.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        instance: &str,
        command: Command,
    ) -> Result<Option<T>> {
        let never = CancellationToken::new();
        let answer = if instance == self.id {
            Some(self.execute(command, watch::Sender::default(), never).await)
        } else {
            self.send_order(instance, command, drop, &never).await?
        };

        // An instance that no longer has the listener answers with null.
        Ok(serde_json::from_value(answer.unwrap_or_default())?)
    }

    /// Asks another instance to carry out `command`. Returns `None` if that instance has left the
    /// service without taking the order.
    pub(super) async fn send_order(
        &self,
        instance: &str,
        command: Command,
        report: impl Fn(Value),
        stop: &CancellationToken,
    ) -> Result<Option<Value>> {
        let Some(store) = &self.store else {
            return Ok(None);
        };
        Order::new(instance.to_owned(), &command)
            .send(&**store, report, stop)
            .await
    }

    /// Reads the pauses, and applies those that have begun or ended.
    pub(super) async fn load_pauses(&self) -> Result<()> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        self.refresh(&**store).await.map(drop)
    }

    /// Applies the pauses that have begun or ended, and returns the orders for this instance.
    async fn refresh(&self, store: &dyn ServiceStore) -> Result<Vec<Order>> {
        let _guard = self.refreshing.lock().await;

        let mut pauses = Vec::<StoredPause>::new();
        let mut orders = Vec::new();
        for (kind, content) in store.list(&[EntryKind::Pause, EntryKind::Order]).await? {
            if kind == EntryKind::Pause {
                pauses.extend(serde_json::from_str(&content).ok());
            } else if let Ok(order) = serde_json::from_str::<Order>(&content)
                && order.recipient == self.id
            {
                orders.push(order);
            }
        }

        *self.pauses.lock() = pauses;
        for container in self.listeners.all() {
            let Some(controls) = &container.settings().controls else {
                continue;
            };
            let pause = self.pause_of(controls, container.listener());
            if pause != container.service_pause() {
                container.set_service_pause(pause);
                self.state_changed.notify_one();
            }
        }

        Ok(orders)
    }

    /// Polls for pauses and orders, publishes the summary, and checks the stored retries. Never
    /// returns.
    ///
    /// During an outage of the data source, the pauses stay as they were. The data source reports
    /// the outage itself.
    pub(super) async fn run(self: Arc<Self>, store: Arc<dyn ServiceStore>) {
        let clean = async {
            loop {
                _ = store.remove_expired().await;
                sleep(CLEANUP_INTERVAL).await;
            }
        };
        let check = self.stranded_retries.watch(&self.listeners, &*store);
        tokio::join!(self.follow(&store), self.publish(&*store), clean, check);
    }

    async fn follow(self: &Arc<Self>, store: &Arc<dyn ServiceStore>) {
        let mut taken = HashMap::<String, DropGuard>::new();
        let mut tasks = JoinSet::new();
        // Poll immediately the first time. Someone may have paused a listener while this instance
        // was starting, and could not wait for a confirmation from an instance that was not listed
        // yet.
        let mut polls = interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            polls.tick().await;
            let Ok(orders) = self.refresh(&**store).await else {
                continue;
            };

            while tasks.try_join_next().is_some() {}
            taken.retain(|id, _| orders.iter().any(|order| order.id == *id));

            for order in orders {
                taken.entry(order.id.clone()).or_insert_with(|| {
                    let stop = CancellationToken::new();
                    let work = Arc::clone(self).carry_out(Arc::clone(store), order, stop.clone());
                    tasks.spawn(self.open_orders.track_future(work));
                    stop.drop_guard()
                });
            }
        }
    }

    async fn carry_out(
        self: Arc<Self>,
        store: Arc<dyn ServiceStore>,
        order: Order,
        stop: CancellationToken,
    ) {
        let (progress, reported) = watch::channel(Value::Null);
        let answered = match serde_json::from_value(order.command) {
            Ok(command) => {
                let work = self.execute(command, progress, stop);
                orders::answer(&*store, &order.id, reported, work).await
            }
            Err(_) => orders::refuse(&*store, &order.id).await,
        };

        if let Err(error) = answered {
            tracing::warn!(%error, "cannot answer another instance");
        }
    }

    async fn execute(
        &self,
        command: Command,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Value {
        match command {
            Command::Cancel {
                listener,
                message_id,
            } => {
                let Ok(container) = self.listeners.get(&listener) else {
                    return Value::Null;
                };
                json!(container.cancel(&message_id).await)
            }
            Command::RetryDeadLetters { listener, request } => match self.retries.get() {
                Some(retries) => retries.execute(&listener, request, progress, stop).await,
                None => Value::Null,
            },
            Command::SelectRetries { listener, query } => {
                let Ok(container) = self.listeners.get(&listener) else {
                    return Value::Null;
                };
                json!(local_retries::list(&container, &query).await)
            }
            Command::ChangeRetries {
                listener,
                operation,
                ids,
            } => {
                let Ok(container) = self.listeners.get(&listener) else {
                    return Value::Null;
                };
                json!(local_retries::apply(&container, operation, ids).await)
            }
            Command::StopAction { id } => json!(self.actions.stop(id)),
        }
    }

    async fn publish(&self, store: &dyn ServiceStore) {
        let mut published = String::new();
        loop {
            let summary = json!(self.summary().await).to_string();
            if (summary != published || self.silent_for() >= RENEWAL_INTERVAL)
                && store
                    .put(
                        EntryKind::Instance,
                        &self.id,
                        &summary,
                        Some(SUMMARY_LIFETIME),
                    )
                    .await
                    .is_ok()
            {
                published = summary;
                *self.published_at.lock() = Instant::now();
            }
            _ = timeout(SUMMARY_INTERVAL, self.state_changed.notified()).await;
        }
    }
}

async fn count_waiting_retries(container: &ListenerContainer) -> u64 {
    if !container.can_keep_retries() {
        return 0;
    }
    timeout(RETRY_COUNT_TIMEOUT, container.waiting_retries(None, None))
        .await
        .map_or(0, |retries| retries.len() as u64)
}
