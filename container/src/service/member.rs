//! This process's part in the service: it follows the pauses, publishes its summary and carries out orders.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::ConnectionId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::orders::{self, Command, Order, Recipient};
use super::stranded::StrandedRetries;
use super::summary::{Instance, Summarizer};
use crate::config::ListenerOptions;
use crate::controls::{Controls, Kind, ServiceStore, service_of};
use crate::listener_container::WeakContainerSet;

/// How often the pauses and the orders are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a summary that changes is published.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a summary that has not changed is published.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
const SUMMARY_LIFETIME: Duration = Duration::from_secs(15);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// Retries dead letters for another instance. The values are the implementation's own.
#[async_trait]
pub(crate) trait RetryExecutor: Debug + Send + Sync {
    async fn execute(
        &self,
        listener: &str,
        request: Value,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Value;
}

/// The content of a [`Kind::Pause`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredPause {
    pub(super) key: String,
    /// The id and the [service](service_of) of the listener that was paused.
    pub(super) listener: String,
    pub(super) service: String,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) id: String,
    name: String,
    version: Option<String>,
    pub(super) store: Option<Arc<dyn ServiceStore>>,
    pub(super) listeners: WeakContainerSet,
    pub(super) retries: OnceLock<Box<dyn RetryExecutor>>,
    pub(super) stranded_retries: Arc<StrandedRetries>,
    /// The pauses of all services in the data source.
    pauses: Mutex<Vec<StoredPause>>,
    /// Keeps an older reading from being applied after a newer one.
    refreshing: tokio::sync::Mutex<()>,
    summarizer: Mutex<Summarizer>,
    state_changed: Notify,
}

/// Returns the [`Instance::name`] of this process.
#[must_use]
pub fn instance_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .ok()
        .or_else(|| ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok()));
    format!("{}:{}", host.as_deref().map_or("localhost", str::trim), std::process::id())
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
            stranded_retries: Arc::default(),
            pauses: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            summarizer: Mutex::default(),
            state_changed: Notify::new(),
        }
    }

    pub(super) fn controls(&self, key: String, options: &ListenerOptions) -> Option<Controls> {
        let is_paused = self.pauses.lock().iter().any(|pause| pause.key == key);
        Some(Controls::new(self.store.as_ref()?, key, options, is_paused))
    }

    pub(super) fn report_unmatched_pauses(&self) {
        let containers = self.listeners.all();
        for StoredPause { key, listener, service } in &*self.pauses.lock() {
            let is_own = containers.iter().any(|it| service_of(it.listener()) == service);
            let mut controls = containers.iter().filter_map(|it| it.settings().controls.as_ref());
            if is_own && !controls.any(|controls| controls.key == *key) {
                tracing::warn!(
                    listener,
                    key,
                    "a stored pause matches no listener of this process, because none consumes what the paused one did; \
                     pause its successor if it should wait, and delete the pause's row from `corriere_service`"
                );
            }
        }
    }

    pub(super) fn summary(&self) -> Instance {
        let (containers, mut summarizer) = (self.listeners.all(), self.summarizer.lock());
        let listeners = containers.iter().map(|container| summarizer.summarize(container)).collect();
        Instance {
            id: self.id.clone(),
            name: self.name.clone(),
            version: self.version.clone(),
            is_current: true,
            listeners,
        }
    }

    /// Applies the pauses that have begun or ended, and returns the orders for this instance.
    pub(super) async fn refresh(&self, store: &dyn ServiceStore) -> Result<Vec<Order>> {
        let _turn = self.refreshing.lock().await;
        let mut pauses = Vec::<StoredPause>::new();
        let mut orders = Vec::new();
        for (kind, content) in store.list(&[Kind::Pause, Kind::Order]).await? {
            if kind == Kind::Pause {
                pauses.extend(serde_json::from_str(&content).ok());
            } else if let Ok(order) = serde_json::from_str::<Order>(&content)
                && order.recipient.instance == self.id
            {
                orders.push(order);
            }
        }
        for container in self.listeners.all() {
            let Some(controls) = &container.settings().controls else { continue };
            let is_paused = pauses.iter().any(|pause| pause.key == controls.key);
            if controls.is_paused.swap(is_paused, Ordering::SeqCst) != is_paused {
                // A stopped listener looks at the flag when it starts.
                _ = if is_paused { container.pause() } else { container.resume() };
                self.state_changed.notify_one();
            }
        }
        *self.pauses.lock() = pauses;
        Ok(orders)
    }

    /// Never returns. During an outage, which the data source reports, everything stays as it was.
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
        let (mut taken, mut tasks) = (HashMap::<String, DropGuard>::new(), JoinSet::new());
        // The first poll is due at once, because a pause during startup could not wait for this instance.
        let mut polls = interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            polls.tick().await;
            let Ok(orders) = self.refresh(&**store).await else { continue };
            while tasks.try_join_next().is_some() {}
            taken.retain(|id, _| orders.iter().any(|order| order.id == *id));
            for order in orders {
                taken.entry(order.id.clone()).or_insert_with(|| {
                    let stop = CancellationToken::new();
                    tasks.spawn(Arc::clone(self).carry_out(Arc::clone(store), order, stop.clone()));
                    stop.drop_guard()
                });
            }
        }
    }

    async fn carry_out(self: Arc<Self>, store: Arc<dyn ServiceStore>, order: Order, stop: CancellationToken) {
        let Order { id, recipient: Recipient { listener, .. }, command } = order;
        let (progress, reported) = watch::channel(Value::Null);
        let work = async {
            match (command, self.retries.get()) {
                (Command::Cancel { message_id }, _) => json!(self.cancel(&listener, &message_id)),
                (Command::RetryDeadLetters(request), Some(retries)) => {
                    retries.execute(&listener, request, progress, stop).await
                }
                (Command::RetryDeadLetters(_), None) => Value::Null,
            }
        };
        if let Err(error) = orders::answer(&*store, &id, reported, work).await {
            tracing::warn!(listener, %error, "cannot answer another instance");
        }
    }

    /// Returns whether the message was running here, or why it cannot be cancelled.
    pub(super) fn cancel(&self, listener: &str, message_id: &str) -> Result<bool, String> {
        let container = self.listeners.get(listener).map_err(|error| error.to_string())?;
        container.cancel(message_id).map_err(str::to_owned)
    }

    async fn publish(&self, store: &dyn ServiceStore) {
        let (mut published, mut published_at) = (String::new(), Instant::now());
        loop {
            let summary = json!(self.summary()).to_string();
            if (summary != published || published_at.elapsed() >= RENEWAL_INTERVAL)
                && store.put(Kind::Instance, &self.id, &summary, Some(SUMMARY_LIFETIME)).await.is_ok()
            {
                (published, published_at) = (summary, Instant::now());
            }
            _ = timeout(SUMMARY_INTERVAL, self.state_changed.notified()).await;
        }
    }
}
