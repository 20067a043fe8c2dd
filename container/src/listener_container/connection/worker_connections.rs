//! Spreads the workers of a transacted listener over several connections, if that makes its broker
//! faster.
//!
//! ActiveMQ executes all commands of a connection on one thread, and that thread waits for the disk
//! at each commit. Workers that share a connection therefore commit one after another. Workers on
//! different connections can share an fsync.

use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_core::Connection;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::Capability;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{sleep, timeout};

use super::source::ConnectionSource;
use crate::listener::AckMode;
use crate::listener_container::ContainerSettings;

/// The maximum number of connections of one listener. Each connection costs ActiveMQ a thread, and
/// ActiveMQ accepts 1,000 connections by default.
const MAX_CONNECTIONS: usize = 8;
/// The time limit for opening an additional connection. If the broker accepts no more connections,
/// a `failover:` URL would otherwise keep trying forever.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A listener's connections besides its main one. Each connection is opened by the first worker
/// that uses it.
#[derive(Debug)]
pub(crate) struct WorkerConnections {
    slots: Vec<ConnectionSlot>,
    recovery_interval: Duration,
}

#[derive(Debug, Default)]
struct ConnectionSlot {
    connection: AsyncMutex<Option<Arc<Connection>>>,
    /// A weak reference to `connection`, so that status checks need not wait for a worker that is
    /// connecting.
    observed: Mutex<Weak<Connection>>,
}

impl WorkerConnections {
    pub(crate) fn new(settings: &ContainerSettings) -> Self {
        let ContainerSettings {
            destination,
            factory,
            ..
        } = settings;

        // Some listeners must stay on one connection. Only one connection can use a given client
        // id. Also, with a `failover:` URL, each connection could reach a different broker.
        let can_spread = settings.acknowledge == AckMode::Transacted
            && factory.client_id().is_none()
            && !destination.is_topic()
            && !destination.consumer_exclusive();
        let connections = if can_spread {
            settings.concurrency.upper().min(MAX_CONNECTIONS)
        } else {
            1
        };
        let slots = (1..connections)
            .map(|_| ConnectionSlot::default())
            .collect();
        Self {
            slots,
            recovery_interval: settings.recovery_interval,
        }
    }

    /// Returns the connection for the worker with the id `worker`. Ids begin at 1. Returns `main`
    /// if the broker refuses another connection.
    pub(crate) async fn choose(
        &self,
        worker: u64,
        main: Connection,
        source: &ConnectionSource,
    ) -> Connection {
        let position = (worker as usize - 1) % (self.slots.len() + 1);
        if position == 0
            || !main
                .capabilities()
                .has(Capability::CommitsAcrossConnections)
        {
            return main;
        }

        let slot = &self.slots[position - 1];
        let mut current = slot.connection.lock().await;
        match current.as_deref() {
            Some(connection) if connection.is_open() => return connection.clone(),
            // Wait before reopening the connection. The main connection may still be open, in which
            // case no other backoff keeps the worker from reconnecting in a tight loop.
            Some(_) => sleep(self.recovery_interval).await,
            None => {}
        }

        let error = match timeout(CONNECT_TIMEOUT, source.open()).await {
            Ok(Ok(opened)) => {
                *slot.observed.lock() = Arc::downgrade(&opened);
                return Connection::clone(current.insert(opened));
            }
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            worker,
            error,
            "cannot open a further connection; the worker shares its listener's"
        );
        main
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        self.slots
            .iter()
            .filter_map(|slot| slot.observed.lock().upgrade())
    }

    /// Removes the connections, so that the caller can close them.
    pub(crate) fn take(&self) -> impl Iterator<Item = Connection> {
        self.slots.iter().filter_map(|slot| {
            slot.connection
                .try_lock()
                .ok()?
                .take()
                .map(Arc::unwrap_or_clone)
        })
    }
}
