//! Opens the connections of listener containers.
//!
//! A broker accepts only one connection per client id, so containers with the same factory and
//! client id share a connection. The last container to stop closes the shared connection. A
//! container without a client id has its own connection.

use std::sync::{Arc, Weak};

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{Connection, ConnectionFactory, Destination, JmsError, SlowConsumer};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use crate::listener_container::{ContainerSettings, DeliveryObserver, SlowListener};

/// The `ConnectionSource` of every container that has a client id. A new container searches this
/// list for a connection to share.
static SOURCES: Mutex<Vec<Weak<ConnectionSource>>> = Mutex::new(Vec::new());

/// Supplies one listener container with a connection, which may be shared with other containers.
#[derive(Debug)]
pub(crate) struct ConnectionSource {
    listener: &'static str,
    destination: Destination,
    observer: Option<Arc<dyn DeliveryObserver>>,
    factory: ConnectionFactory,
    slot: Arc<Slot>,
}

/// A connection and the list of containers that share it.
#[derive(Debug, Default)]
struct Slot {
    /// The current connection. A container holds the lock while it connects, so the other
    /// containers wait.
    connection: AsyncMutex<Weak<Connection>>,
    users: Mutex<Vec<Weak<ConnectionSource>>>,
}

impl ConnectionSource {
    pub(crate) fn new(listener: &'static str, settings: &ContainerSettings) -> Arc<Self> {
        let ContainerSettings {
            factory,
            destination,
            observer,
            ..
        } = settings.clone();
        let mut sources = SOURCES.lock();
        let mut others = sources.iter().filter_map(Weak::upgrade);
        let peer = others.find(|other| {
            other.factory.is_same(&factory) && other.factory.client_id() == factory.client_id()
        });
        let slot = peer.map_or_default(|peer| Arc::clone(&peer.slot));

        let source = Arc::new(Self {
            listener,
            destination,
            observer,
            factory,
            slot,
        });
        source.add_to(&mut source.slot.users.lock());
        if source.factory.client_id().is_some() {
            source.add_to(&mut sources);
        }

        source
    }

    fn add_to(self: &Arc<Self>, list: &mut Vec<Weak<Self>>) {
        list.retain(|source| source.strong_count() > 0);
        list.push(Arc::downgrade(self));
    }

    /// Returns the shared connection if it is already open, and otherwise opens a new connection.
    /// The caller that releases the last `Arc` must close the connection.
    pub(crate) async fn connect(&self) -> Result<Arc<Connection>, JmsError> {
        let mut current = self.slot.connection.lock().await;
        if let Some(open) = current.upgrade().filter(|connection| connection.is_open()) {
            return Ok(open);
        }
        let connection = self.open().await?;
        *current = Arc::downgrade(&connection);
        Ok(connection)
    }

    /// Opens and starts a new connection.
    pub(crate) async fn open(&self) -> Result<Arc<Connection>, JmsError> {
        let connection = Arc::new(self.factory.create_connection().await?);
        let slot = Arc::clone(&self.slot);
        connection.on_slow_consumer(move |slow| slot.report(slow))?;
        connection.start()?;
        Ok(connection)
    }
}

impl Slot {
    /// Forwards a slow-consumer event to the observer of each listener that consumes from the
    /// affected destination.
    fn report(&self, slow: &SlowConsumer) {
        let users: Vec<_> = self.users.lock().iter().filter_map(Weak::upgrade).collect();
        for user in users
            .iter()
            .filter(|user| user.destination.name() == slow.destination.name())
        {
            if let Some(observer) = &user.observer {
                let SlowConsumer {
                    destination,
                    unacknowledged,
                    ..
                } = slow.clone();
                observer.slow(&SlowListener {
                    listener: user.listener,
                    destination,
                    unacknowledged,
                });
            }
        }
    }
}
