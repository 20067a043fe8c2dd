//! Spreads the workers of a transacted listener over several connections, if its broker is faster that way.
//!
//! ActiveMQ executes the commands of a connection on one thread, which waits for the disk at each commit. Workers that share
//! a connection therefore commit in turn, whereas those on different connections share an fsync.

use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_core::Connection;
use corriere_core::provider::Capability;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{sleep, timeout};

use super::source::ConnectionSource;
use crate::listener::AckMode;
use crate::listener_container::ContainerSettings;

/// The most connections of one listener. Each costs the broker a thread, and it accepts 1,000 by default.
const MAX_CONNECTIONS: usize = 8;
/// A `failover:` URL would wait for ever for a broker that accepts no further connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A listener's connections besides its main one. Each is opened by its first worker.
#[derive(Debug)]
pub(crate) struct Lanes {
    lanes: Vec<Lane>,
    recovery_interval: Duration,
}

#[derive(Debug, Default)]
struct Lane {
    connection: AsyncMutex<Option<Arc<Connection>>>,
    /// A weak reference to `connection`, so that status checks need not wait for a worker that is connecting.
    observed: Mutex<Weak<Connection>>,
}

impl Lanes {
    pub(crate) fn new(settings: &ContainerSettings) -> Self {
        let ContainerSettings { destination, factory, .. } = settings;
        // A client id belongs to one connection, and a `failover:` URL can lead each connection to another broker.
        let can_spread = settings.acknowledge == AckMode::Transacted
            && factory.client_id().is_none()
            && !destination.is_topic()
            && !destination.consumer_exclusive();
        let connections = if can_spread { settings.concurrency.upper().min(MAX_CONNECTIONS) } else { 1 };
        let lanes = (1..connections).map(|_| Lane::default()).collect();
        Self { lanes, recovery_interval: settings.recovery_interval }
    }

    /// Returns the connection for `worker`, whose ids begin at 1. That is `main` if the broker refuses another.
    pub(crate) async fn choose(
        &self,
        worker: u64,
        main: Connection,
        source: &ConnectionSource,
    ) -> Connection {
        let turn = (worker as usize - 1) % (self.lanes.len() + 1);
        if turn == 0 || !main.capabilities().has(Capability::CommitsAcrossConnections) {
            return main;
        }
        let lane = &self.lanes[turn - 1];
        let mut current = lane.connection.lock().await;
        match current.as_deref() {
            Some(connection) if connection.is_open() => return connection.clone(),
            // The main connection may have lasted, so nothing else keeps this one from failing in a tight loop.
            Some(_) => sleep(self.recovery_interval).await,
            None => {}
        }
        let error = match timeout(CONNECT_TIMEOUT, source.open()).await {
            Ok(Ok(opened)) => {
                *lane.observed.lock() = Arc::downgrade(&opened);
                return Connection::clone(current.insert(opened));
            }
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(worker, error, "cannot open a further connection; the worker shares its listener's");
        main
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = Arc<Connection>> {
        self.lanes.iter().filter_map(|lane| lane.observed.lock().upgrade())
    }

    /// Removes the connections, so that the caller can close them.
    pub(crate) fn take(&self) -> impl Iterator<Item = Connection> {
        self.lanes.iter().filter_map(|lane| lane.connection.try_lock().ok()?.take().map(Arc::unwrap_or_clone))
    }
}
