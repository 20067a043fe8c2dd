//! Starts and stops the components behind the `Service` API together with the application.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Connection, ConnectionFactory};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::components::ServiceComponents;
use super::dead_letters::remote::Executor;
use super::dead_letters::{LetterTable, Letters, collector};
use super::error::{Result, unavailable};
use super::handles::Service;
use super::instances::Member;
use super::messages::{LocalBroker, QueueFinder, blockers};
use super::{missing, presence};
use crate::beans::{Bean, Beans};
use crate::controls::{ControlKeys, Controls, EntryKind, ServiceStore};
#[cfg(feature = "metrics")]
use crate::internal::HealthInternals;
use crate::internal::{BeanInternals, BeansInternals, ListenerContainerInternals};
use crate::listener::{Concurrency, ListenerDef};
use crate::listener_container::{ContainerSet, ContainerSettings, WeakContainerSet};
use crate::observability::HealthIndicator;

/// How long a stopping instance tries to remove its entries, which otherwise expire.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Represents an application as one of the service's instances. The membership begins before the
/// listeners start. If this value is simply dropped, the other instances see that as a crash.
#[derive(Debug)]
pub(crate) struct Membership {
    member: Arc<Member>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Membership {
    pub(crate) fn new(
        store: Option<Arc<dyn ServiceStore>>,
        containers: &ContainerSet,
        version: Option<String>,
    ) -> Self {
        Self {
            member: Arc::new(Member::new(
                store,
                WeakContainerSet::new(containers),
                version,
            )),
            task: Mutex::default(),
        }
    }

    /// Returns the check for stored retries that no listener will run.
    pub(crate) fn health_indicator(&self) -> Arc<dyn HealthIndicator> {
        self.member.health_indicator()
    }

    /// Reads the pauses. Call it before any listener starts.
    pub(crate) async fn load(&self) -> Result<()> {
        self.member
            .load_pauses()
            .await
            .map_err(|error| unavailable(format!("cannot read the service's pauses: {error}")))
    }

    /// Warns about the pauses of this service that no longer apply. Call it when the first
    /// listeners have started.
    pub(crate) fn report_unmatched_pauses(&self) {
        self.member.report_unmatched_pauses();
    }

    /// Gives `listener` the pause and the shared limits that are stored under `keys`.
    pub(crate) fn apply_controls(
        &self,
        keys: ControlKeys,
        listener: &ListenerDef,
        settings: &mut ContainerSettings,
    ) {
        settings.controls = self
            .member
            .store
            .as_ref()
            .map(|store| Arc::new(Controls::new(store, keys, &settings.options)));
        settings.pause = settings
            .controls
            .as_ref()
            .and_then(|controls| self.member.pause_of(controls, listener));
        // Only a test can have a shared limit without a store. The test is the only instance, so
        // limiting its workers has the same effect as the shared limit.
        if let (None, Some(limit)) = (&settings.controls, settings.options.shared_concurrency) {
            let capped = |workers: usize| workers.min(limit as usize);
            settings.concurrency = Concurrency::new(
                capped(settings.concurrency.lower()),
                capped(settings.concurrency.upper()),
            );
        }
    }

    /// Starts to publish this instance's summary, and to poll for pauses and orders from the other
    /// instances.
    fn start(&self, retries: Executor) {
        self.member.retries.get_or_init(|| Box::new(retries));
        if let Some(store) = self.member.store.clone() {
            *self.task.lock() = Some(AbortOnDropHandle::new(tokio::spawn(
                Arc::clone(&self.member).run(store),
            )));
        }
    }

    /// Leaves the service: answers the open orders, returns the permits, and removes this
    /// instance's summary.
    ///
    /// This takes roughly `limit` at most. Call it after the listeners have stopped.
    pub(crate) async fn leave(&self, limit: Duration) {
        // An instance that has asked for a retry would otherwise wait in vain for its result.
        self.member.open_orders.close();
        _ = timeout(limit.min(LEAVE_TIMEOUT) / 2, self.member.open_orders.wait()).await;
        self.task.lock().take();

        let Some(store) = &self.member.store else {
            return;
        };
        let left = async {
            for container in self.member.listeners.all() {
                if let Some(controls) = &container.settings().controls {
                    controls.wait_until_released().await;
                }
            }
            store.remove(EntryKind::Instance, &self.member.id).await
        };
        _ = timeout(limit.min(LEAVE_TIMEOUT), left).await;
    }
}

#[cfg(test)]
impl Default for Membership {
    fn default() -> Self {
        Self::new(None, &ContainerSet::default(), None)
    }
}

/// The operators' API of a running application. Dropping it ends the actions and the background
/// work.
#[derive(Debug)]
pub(crate) struct RunningService {
    components: Arc<ServiceComponents>,
    _stop_when_dropped: DropGuard,
}

impl RunningService {
    /// Joins the other instances, and collects dead letters if a data source asks for it. Call it
    /// when the listeners have started.
    pub(crate) fn start(
        membership: &Membership,
        beans: &Beans,
        factories: &[(String, ConnectionFactory)],
        local_broker: Option<LocalBroker>,
    ) -> Self {
        let member = &membership.member;
        let locks = Arc::default();
        let table = beans.all::<dyn LetterTable>().next().map(Bean::into_arc);
        let components = Arc::new(ServiceComponents {
            member: Arc::clone(member),
            queues: Arc::new(QueueFinder::new(
                Arc::clone(member),
                Arc::clone(&locks),
                factories,
                local_broker,
            )),
            letters: Arc::new(Letters::new(
                Arc::clone(member),
                Arc::clone(&locks),
                table.clone(),
            )),
            locks,
            schedules: beans.all().map(Bean::into_arc).collect(),
            tracked: beans.all().map(Bean::into_arc).collect(),
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
        });

        if let Some(table) = table {
            let letters = Arc::clone(&components.letters);
            components.spawn(async move { collector::collect(&letters, &*table).await });
        }
        membership.start(Executor {
            letters: Arc::downgrade(&components.letters),
            tasks: components.tasks.clone(),
            stopping: components.stopping.clone(),
        });

        Self {
            _stop_when_dropped: components.stopping.clone().drop_guard(),
            components,
        }
    }

    /// Warns about the recovered messages for which the application declares no listener.
    pub(crate) fn warn_about_abandoned_backlogs(&self) {
        if let Some(broker) = &self.components.queues.local_broker {
            broker.warn_about_abandoned(&self.components.member.listeners.all());
        }
    }

    /// Starts a task that detects when a worker is waiting for a retry that has been deleted.
    pub(crate) fn watch_deleted_retries(&self) {
        self.components.spawn(blockers::forget_deleted(Arc::clone(
            &self.components.queues,
        )));
    }

    /// Starts the tasks that find the tracked messages that have left their queue.
    pub(crate) fn watch_missing_messages(&self) {
        let components = &self.components;
        if components.tracked.is_empty() {
            return;
        }
        components.spawn(missing::watch(Arc::clone(components)));
        let member = Arc::clone(&components.member);
        components.spawn(presence::show(member, presence::SILENCE));
    }

    /// Publishes the gauges of the whole service. Counting dead letters can burden a broker, so
    /// they are counted only if `has_endpoint` is set.
    #[cfg(feature = "metrics")]
    pub(crate) fn publish_gauges(&self, health: &crate::observability::Health, has_endpoint: bool) {
        let gauges = super::gauges::Gauges::new(Arc::downgrade(&self.components));
        health.add_indicator(Arc::new(gauges));
        self.components
            .spawn(super::gauges::publish(health.clone()));
        if has_endpoint {
            self.components
                .spawn(super::gauges::publish_dead_letters(Arc::clone(
                    &self.components,
                )));
        }
    }

    pub(crate) fn handle(&self) -> Service {
        Service(Arc::downgrade(&self.components))
    }

    /// Waits up to `limit` for the actions to remove the dead letters that have been handled, and
    /// disconnects.
    pub(crate) async fn stop(&self, limit: Duration) {
        self.components.stopping.cancel();
        self.components.tasks.close();
        let stopped = async {
            self.components.tasks.wait().await;
            let connections = self.components.letters.take_connections();
            join_all(connections.iter().map(Connection::close)).await;
        };
        if timeout(limit, stopped).await.is_err() {
            tracing::warn!(
                "an action on messages did not end before the deadline (`shutdown_timeout`)"
            );
        }
    }
}
