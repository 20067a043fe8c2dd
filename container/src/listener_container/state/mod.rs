//! What a container's handles, workers and background tasks share.
//!
//! Each component owns its locks. This folder may use `connection` and `retries`, and calls neither a handler nor the broker.

pub(super) mod chain;
mod loss_record;
#[cfg(feature = "metrics")]
mod metrics;
pub(super) mod pool;
pub(super) mod recorder;
pub(super) mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use corriere_core::JmsError;
use corriere_core::client::OwnedSession;
use corriere_core::panic::catch_panic_sync;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::chain::Chain;
use self::loss_record::LossRecord;
use self::pool::{Pool, Summary};
use self::recorder::Recorder;
use super::connection::connector::Connector;
use super::retries::pending::Offers;
use super::{ContainerSettings, ContainerState, StopReport};
use crate::hold::Hold;
use crate::listener::current::ContainerId;
use crate::listener::{ListenerDef, Shutdown};

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) id: ContainerId,
    pub(super) listener: ListenerDef,
    pub(super) settings: ContainerSettings,
    pub(super) connector: Connector,
    pub(super) counters: Counters,
    pub(super) recorder: Recorder,
    pub(super) offers: Offers,
    /// The task that offers the stored retries, while the container runs.
    pub(super) stored_retry_task: Mutex<Option<AbortOnDropHandle<()>>>,
    pub(super) losses: LossRecord,
    #[cfg(feature = "metrics")]
    pub(super) metrics: metrics::ListenerMetrics,
    /// The container's lifecycle state. The channel is also used to wake the workers when the concurrency
    /// limits change.
    pub(super) state: watch::Sender<ContainerState>,
    /// The service's pause of the listener, which also applies when a stopped container starts.
    pub(super) pause: Mutex<Option<Hold>>,
    /// The worker counts, published when a worker starts, stops or subscribes.
    pub(super) summary: watch::Sender<Summary>,
    /// Whether the pool [has spare capacity](Pool::has_spare_capacity). Every running handler's worker waits for that, so
    /// it is published only when it changes.
    pub(super) spare_capacity: watch::Sender<bool>,
    /// The channel that publishes the `StopReport` when the container has stopped. A restart creates a new
    /// channel instead of resetting this one, so that tasks still waiting for the previous report receive it.
    pub(super) report: Mutex<watch::Sender<Option<StopReport>>>,
    /// Tells the handlers that the container is stopping. A restart replaces it.
    pub(super) shutdown: Mutex<Shutdown>,
    /// The sessions of stopped `manual` workers. The application can acknowledge their messages until the connection
    /// closes.
    pub(super) manual_sessions: Mutex<Vec<OwnedSession>>,
    /// Whether the container has been stopped permanently and cannot be restarted.
    pub(super) is_closed: AtomicBool,
    /// Number of connection failures since a worker last subscribed.
    pub(super) connection_failures: AtomicU32,
    pub(super) reply_warning_given: AtomicBool,
    /// Whether a worker has received a message with a group.
    pub(super) has_groups: AtomicBool,
    runtime: Handle,
    pool: Mutex<Pool>,
    /// The beans and middleware. They are released at shutdown, so that a container handle that outlives the
    /// shutdown does not keep the beans alive.
    chain: Mutex<Arc<Chain>>,
}

/// Counters of the handler invocations made since the container started.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) handled: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) panicked: AtomicU64,
}

impl Shared {
    /// Creates the shared state of a container, which is initially stopped.
    pub(super) fn new(
        listener: ListenerDef,
        settings: ContainerSettings,
        chain: Chain,
        runtime: Handle,
    ) -> Self {
        let connector = Connector::new(listener.id, &settings);
        Self {
            id: ContainerId::unique(),
            #[cfg(feature = "metrics")]
            metrics: metrics::ListenerMetrics::new(listener.id),
            listener,
            connector,
            counters: Counters::default(),
            recorder: Recorder::new(settings.clock.clone()),
            offers: Offers::default(),
            stored_retry_task: Mutex::default(),
            losses: LossRecord::default(),
            state: watch::Sender::new(ContainerState::Stopped),
            pause: Mutex::new(settings.pause.clone()),
            summary: watch::Sender::new(Summary::default()),
            spare_capacity: watch::Sender::new(true),
            report: Mutex::new(watch::Sender::new(Some(StopReport::default()))),
            shutdown: Mutex::default(),
            manual_sessions: Mutex::default(),
            is_closed: AtomicBool::new(false),
            connection_failures: AtomicU32::new(0),
            reply_warning_given: AtomicBool::new(false),
            has_groups: AtomicBool::new(false),
            runtime,
            pool: Mutex::new(Pool::new(settings.concurrency)),
            chain: Mutex::new(Arc::new(chain)),
            settings,
        }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(super) fn chain(&self) -> Arc<Chain> {
        Arc::clone(&self.chain.lock())
    }

    /// Releases the beans if the container has been stopped permanently. Called after the workers have
    /// stopped.
    pub(super) fn drop_beans_if_closed(&self) {
        if self.is_closed.load(Ordering::SeqCst) {
            let chain = std::mem::take(&mut *self.chain.lock());
            // Drop outside the lock, because this may run user `Drop` code.
            drop(chain);
        }
    }

    /// Passes a container error, such as a lost connection, to the listener's error handler, if it has one.
    pub(super) fn report_error(&self, error: &JmsError) {
        let listener = self.listener.id;
        if let Some(handler) = &self.chain().error_handler
            && let Err(panic) = catch_panic_sync(|| handler.on_container_error(Some(listener), error))
        {
            tracing::error!(listener, panic, "error handler panicked");
        }
    }

    /// Returns the connection error that currently prevents the container from receiving. Returns `None` if
    /// the container was paused or stopped explicitly, even if the broker was unreachable at the time.
    pub(super) fn connection_error(&self) -> Option<String> {
        let is_running = self.state() == ContainerState::Running;
        let failures = self.connection_failures.load(Ordering::Relaxed);
        let has_given_up =
            self.settings.options.maximum_recovery_attempts.is_some_and(|limit| failures > limit);
        let failure = self.connector.failure();
        if is_running || has_given_up { failure } else { None }
    }

    pub(super) fn state(&self) -> ContainerState {
        *self.state.borrow()
    }

    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.state(), ContainerState::Stopping | ContainerState::Stopped)
    }

    /// Waits until the application's other listeners have subscribed, so that none misses what this one publishes.
    pub(super) async fn wait_for_startup(&self) {
        if let Some(started) = &self.settings.started {
            started.run_until_cancelled(self.wait_for_stop()).await;
        }
    }

    /// Waits until shutdown begins.
    pub(super) async fn wait_for_stop(&self) {
        let mut state = self.state.subscribe();
        // The watch sender is owned by `self`, so the channel cannot close during this wait.
        let _ =
            state.wait_for(|state| matches!(state, ContainerState::Stopping | ContainerState::Stopped)).await;
    }

    /// Waits until the container has been paused or stopping for `duration` of real time.
    pub(super) async fn wait_for_suspension(&self, duration: Duration) {
        let mut state = self.state.subscribe();
        loop {
            // The watch sender is owned by `self`, so the channel cannot close during these waits.
            let _ = state.wait_for(|state| *state != ContainerState::Running).await;
            let resumed = state.wait_for(|state| *state == ContainerState::Running);
            if tokio::time::timeout(duration, resumed).await.is_err() {
                return;
            }
        }
    }

    /// Locks the worker pool. Use `update` instead for changes that affect the published worker counts.
    pub(super) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    /// Modifies the worker pool and publishes the new worker counts.
    pub(super) fn update<R>(&self, update: impl FnOnce(&mut Pool) -> R) -> R {
        let mut pool = self.pool();
        let result = update(&mut pool);
        // Publish while holding the pool lock, so that an older summary never replaces a newer one.
        self.summary.send_replace(pool.summary());
        let has_spare = pool.has_spare_capacity();
        self.spare_capacity
            .send_if_modified(|published| std::mem::replace(published, has_spare) != has_spare);
        result
    }
}

impl Counters {
    pub(super) fn increment(count: &AtomicU64) {
        count.fetch_add(1, Ordering::Relaxed);
    }
}
