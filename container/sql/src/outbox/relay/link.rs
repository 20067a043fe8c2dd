//! The relay's connection to its broker.

use corriere_core::internal::{ConnectionFactoryInternals, ConnectionInternals};
use corriere_core::provider::{Capability, Profile};
use corriere_core::{AcknowledgeMode, Connection, ConnectionFactory, JmsError, Producer, Session};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// The number of producers, and of transacted sessions, that stay open between batches. Opening one
/// can take a round trip.
const MAX_IDLE: usize = 16;

/// A connection, which closes when the last lane that uses it has ended.
pub(super) struct Link {
    connection: Connection,
    session: Session,
    idle_producers: Mutex<Vec<Producer>>,
    idle_sessions: Mutex<Vec<Session>>,
    for_blocked_sends: OnceCell<Box<Self>>,
}

impl Link {
    pub(super) async fn open(factory: &ConnectionFactory) -> Result<Self, JmsError> {
        // Only one connection at a time can use a client id, so the relay must not take the
        // application's id.
        let factory = factory.clone().without_client_id();
        let connection = factory.create_connection().await?;
        Ok(Self {
            session: connection.create_session(AcknowledgeMode::Auto).await?,
            connection,
            idle_producers: Mutex::default(),
            idle_sessions: Mutex::default(),
            for_blocked_sends: OnceCell::new(),
        })
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(super) fn profile(&self) -> &Profile {
        self.connection.factory().profile()
    }

    pub(super) fn is_embedded(&self) -> bool {
        self.connection.factory().is_embedded()
    }

    pub(super) fn is_open(&self) -> bool {
        self.session.is_open() && self.for_blocked_sends.get().is_none_or(|it| it.is_open())
    }

    /// Returns whether even the heartbeats of an open connection are missing.
    pub(super) fn is_out_of_touch(&self) -> bool {
        let second = self.for_blocked_sends.get();
        self.connection.is_unresponsive() || second.is_some_and(|it| it.is_out_of_touch())
    }

    /// Returns whether the broker has announced that it holds back all sends.
    pub(super) fn has_alarm(&self) -> bool {
        let provider = self.connection.factory().provider();
        provider.is_ok_and(|provider| provider.alarm().is_some())
    }

    /// Returns whether the rows of a group should go in transactions.
    ///
    /// ActiveMQ executes the commands of a connection one at a time, so a commit there would delay
    /// other destinations. Its transactions can also stall at a destination's `memoryLimit`.
    pub(super) fn prefers_transactions(&self) -> bool {
        let capabilities = self.connection.capabilities();
        self.profile().has_atomic_transactions
            && !capabilities.has(Capability::CommitsAcrossConnections)
    }

    /// Returns a second connection, for sends that are likely to block. A broker stops reading from
    /// a connection that has too many blocked bytes.
    pub(super) async fn for_blocked_sends(&self) -> Result<&Self, JmsError> {
        let open = async || Self::open(self.connection.factory()).await.map(Box::new);
        Ok(self.for_blocked_sends.get_or_try_init(open).await?)
    }

    /// Returns a producer that nobody else uses.
    pub(super) async fn producer(&self) -> Result<Producer, JmsError> {
        let idle = self.idle_producers.lock().pop();
        match idle {
            Some(producer) => Ok(producer),
            None => self.session.create_producer(None).await,
        }
    }

    /// Takes back a producer whose sends have all been answered.
    pub(super) fn keep_producer(&self, producer: Producer) {
        keep(&self.idle_producers, producer);
    }

    /// Returns a session that nobody else uses. Dropping it rolls its transaction back.
    pub(super) async fn transacted_session(&self) -> Result<Session, JmsError> {
        let idle = self.idle_sessions.lock().pop();
        match idle {
            Some(session) => Ok(session),
            None => {
                self.connection
                    .create_session(AcknowledgeMode::Transacted)
                    .await
            }
        }
    }

    /// Takes back a session that has committed.
    pub(super) fn keep_session(&self, session: Session) {
        keep(&self.idle_sessions, session);
    }
}

fn keep<T>(idle: &Mutex<Vec<T>>, resource: T) {
    let mut idle = idle.lock();
    if idle.len() < MAX_IDLE {
        idle.push(resource);
    }
}
