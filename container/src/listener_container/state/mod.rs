//! The state that a container's handles, workers and background tasks share.
//!
//! Each component owns its locks. This folder may use `connection` and `retries`, and never calls a
//! listener's handler. Only `window` uses a session, to submit retained sends and to requeue
//! messages.

pub(super) mod awaited_retries;
pub(super) mod chain;
mod handler_acks;
pub(super) mod lifecycle;
mod loss_record;
#[cfg(feature = "metrics")]
mod metrics;
mod non_blocking_retries;
mod partial_sends;
pub(super) mod pool;
pub(super) mod recorder;
pub(super) mod statistics;
pub(super) mod window;
mod workers;

use std::sync::Arc;

use corriere_core::JmsError;
use corriere_core::panic::catch_panic_sync;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use self::awaited_retries::AwaitedRetries;
use self::chain::Chain;
use self::lifecycle::Lifecycle;
use self::non_blocking_retries::NonBlockingRetries;
use self::partial_sends::PartialSends;
use self::statistics::Statistics;
use self::workers::Workers;
use super::connection::connector::Connector;
use super::retries::pending::PendingRetries;
use super::{ContainerSettings, ContainerState};
use crate::listener::ListenerDef;
use crate::listener::current::ContainerId;

/// One listener, and the components of its container.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) id: ContainerId,
    pub(super) listener: ListenerDef,
    pub(super) settings: ContainerSettings,
    pub(super) lifecycle: Lifecycle,
    pub(super) workers: Workers,
    pub(super) connector: Connector,
    pub(super) pending_retries: PendingRetries,
    pub(super) awaited_retries: AwaitedRetries,
    pub(super) non_blocking_retries: NonBlockingRetries,
    pub(super) partial_sends: PartialSends,
    pub(super) statistics: Statistics,
    runtime: Handle,
    /// The beans and middleware. They are released at shutdown, so that a container handle that
    /// outlives the shutdown does not keep the beans alive.
    chain: Mutex<Arc<Chain>>,
}

impl Shared {
    /// Creates the shared state of a container, which is initially stopped.
    pub(super) fn new(
        listener: ListenerDef,
        settings: ContainerSettings,
        chain: Chain,
        runtime: Handle,
    ) -> Self {
        Self {
            id: ContainerId::unique(),
            lifecycle: Lifecycle::new(settings.pause.clone()),
            workers: Workers::new(settings.concurrency),
            connector: Connector::new(listener.id, &settings),
            pending_retries: PendingRetries::default(),
            awaited_retries: AwaitedRetries::new(settings.clock.clone()),
            non_blocking_retries: NonBlockingRetries::new(settings.clock.clone()),
            partial_sends: PartialSends::new(
                settings.clock.clone(),
                settings.redelivery_policy().initial_delay,
            ),
            statistics: Statistics::new(listener.id, settings.clock.clone()),
            runtime,
            chain: Mutex::new(Arc::new(chain)),
            listener,
            settings,
        }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(super) fn chain(&self) -> Arc<Chain> {
        Arc::clone(&self.chain.lock())
    }

    /// Releases the beans if the container has been stopped permanently. Called after the workers
    /// have stopped.
    pub(super) fn drop_beans_if_closed(&self) {
        if self.lifecycle.is_closed() {
            let chain = std::mem::take(&mut *self.chain.lock());
            // Drop outside the lock, because this may run user `Drop` code.
            drop(chain);
        }
    }

    /// Passes a container error, such as a lost connection, to the listener's error handler, if it
    /// has one.
    pub(super) fn report_error(&self, error: &JmsError) {
        let listener = self.listener.id;
        if let Some(handler) = &self.chain().error_handler
            && let Err(panic) =
                catch_panic_sync(|| handler.on_container_error(Some(listener), error))
        {
            tracing::error!(listener, panic, "error handler panicked");
        }
    }

    /// Returns the connection error that currently prevents the container from receiving. Returns
    /// `None` if the container was paused or stopped explicitly, even if the broker was unreachable
    /// at the time.
    pub(super) fn connection_error(&self, state: ContainerState) -> Option<String> {
        let is_running = state == ContainerState::Running;
        let failures = self.connector.failure_count();
        let has_given_up = self
            .settings
            .options
            .maximum_recovery_attempts
            .is_some_and(|limit| failures > limit);
        let failure = self.connector.failure();
        if is_running || has_given_up {
            failure
        } else {
            None
        }
    }

    /// Waits until the application's other listeners have subscribed, so that they miss no message
    /// that this listener publishes.
    pub(super) async fn wait_for_startup(&self) {
        if let Some(started) = &self.settings.started {
            started
                .run_until_cancelled(self.lifecycle.wait_for_stop())
                .await;
        }
    }
}
