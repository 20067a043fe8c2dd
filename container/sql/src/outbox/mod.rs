//! The transactional outbox.

pub(crate) mod begin;
mod delay;
mod delay_store;
mod driver;
mod holds;
mod job;
pub(crate) mod keys;
mod publish;
mod relay;
pub(crate) mod send;
mod tables;
mod withdraw;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use corriere_core::id::ConnectionId;
use corriere_core::{Clock, ConnectionFactory, Destination};
use corriere_database::{DataSource, Dialect, SqlError};
use corriere_templates::outboxes;
use parking_lot::Mutex;
use sqlx::pool::PoolOptions;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use self::begin::BeginWrite;
pub use self::driver::Driver;
use self::holds::Holds;
pub use self::keys::MESSAGE_KEY;
pub use self::relay::OutboxOptions;
use self::relay::Relay;
pub use self::send::SendInTransaction;
pub use self::tables::OutboxStatus;
use self::tables::{SCHEMA, Tables};

/// Publishes the messages that committed transactions have written to a database.
///
/// An application creates this bean for each `[data_sources.NAME]` table. Every row is published at least once,
/// and the rows of a message group are published in order. Any number of processes can share the database.
///
/// Dropping the outbox stops the relay immediately. All async methods are cancel safe.
#[derive(Debug)]
pub struct Outbox {
    relay: Arc<Relay>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Outbox {
    /// Creates or upgrades the outbox and inbox tables, and starts the relay, a background task that
    /// publishes the outbox's messages through `factory`. The relay has two database connections of its own,
    /// so that a busy application cannot starve it. It publishes nothing until [`Outbox::open`].
    ///
    /// # Errors
    /// Fails if the database is unreachable, a privilege is missing, or the schema was created by a newer
    /// version of Corriere.
    pub(crate) async fn start(
        source: DataSource,
        factory: ConnectionFactory,
        options: OutboxOptions,
        clock: Clock,
    ) -> Result<Self, SqlError> {
        SCHEMA.migrate(&source).await?;
        let tables = Tables {
            pool: source.pool(PoolOptions::new().max_connections(2))?,
            dialect: source.dialect(),
            clock,
            holder: ConnectionId::unique().to_string(),
            average_size: AtomicUsize::new(0),
        };
        tables.check_privileges().await.map_err(source.error("use the outbox and inbox tables in"))?;
        let relay = Arc::new(Relay {
            writers: source.pool(PoolOptions::new().max_connections(4))?,
            source,
            tables,
            factory,
            options,
            wakeup: Notify::new(),
            opened: CancellationToken::new(),
            holds: Holds::default(),
            stop: CancellationToken::new(),
            last_status: Mutex::default(),
        });
        relay.factory.add_delay_store(Arc::<Relay>::downgrade(&relay));
        outboxes::register(Arc::<Relay>::downgrade(&relay));
        let task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&relay).run()));
        Ok(Self { relay, task: Mutex::new(Some(task)) })
    }

    /// Lets the relay publish. Call this method once the application's subscriptions exist.
    pub(crate) fn open(&self) {
        self.relay.opened.cancel();
    }

    /// Treats the rows that `listener` would receive from `source` as rejected, until [`Outbox::release_rows_for`].
    pub(crate) fn hold_rows_for(&self, listener: &'static str, source: &Destination) {
        self.relay.holds.add(listener, source);
    }

    /// Lets the rows that were held for `listener` succeed at their next retry.
    pub(crate) fn release_rows_for(&self, listener: &str) {
        self.relay.holds.remove(listener);
    }

    /// Returns the connection factory that the relay publishes through.
    #[must_use]
    pub fn connection_factory(&self) -> &ConnectionFactory {
        &self.relay.factory
    }

    /// Returns the kind of database.
    #[doc(hidden)]
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.relay.tables.dialect
    }

    /// Makes the relay check for rows now. Call this method after a commit to avoid waiting for the next poll.
    pub fn wake(&self) {
        self.relay.wakeup.notify_one();
    }

    /// Queries the database for the backlog of messages that have not been published yet.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn status(&self) -> Result<OutboxStatus, SqlError> {
        self.relay.tables.status().await.map_err(self.relay.source.error("query"))
    }

    /// Returns the backlog as of the relay's last successful measurement. The relay measures it every 5 s.
    #[must_use]
    pub fn last_status(&self) -> OutboxStatus {
        *self.relay.last_status.lock()
    }

    /// Returns whether every committed row has been published or is waiting for its due time or a retry.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn is_idle(&self) -> Result<bool, SqlError> {
        Ok(!self.relay.tables.has_due_rows().await.map_err(self.relay.source.error("query"))?)
    }

    /// Stops the relay after its current batch. The remaining rows are published by another instance or after
    /// the next start.
    pub async fn stop(&self) {
        self.relay.stop.cancel();
        let task = self.task.lock().take();
        if let Some(task) = task {
            _ = task.await;
        }
        self.relay.tables.pool.close().await;
        self.relay.writers.close().await;
    }
}
