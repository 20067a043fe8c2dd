//! The transactional outbox.

pub(crate) mod begin;
pub(crate) mod broker_record;
mod delay;
mod delay_store;
mod driver;
mod entry;
pub(crate) mod failover;
mod handler_transaction;
mod holds;
mod install;
mod job;
pub(crate) mod keys;
mod operations;
mod publish;
#[cfg_attr(not(feature = "postgres"), path = "no_queues.rs")]
mod queues;
mod recipient;
mod relay;
mod route;
pub(crate) mod row;
mod send;
mod send_target;
mod sentinel;
mod service_store;
mod statement;
pub(crate) mod tables;
mod withdraw;

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use corriere_container::application::Error;
use corriere_core::id::ConnectionId;
use corriere_core::{Clock, ConnectionFactory, Destination};
use corriere_database::{DataSource, Dialect, SqlError};
use corriere_templates::outboxes;
use parking_lot::Mutex;
use sqlx::pool::PoolOptions;
use sqlx::{Any, Database, Pool};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use self::begin::BeginWrite;
use self::broker_record::{BrokerName, BrokerRecord};
pub use self::driver::{Driver, SqlConnection};
use self::failover::{Failover, PING_TIMEOUT, in_time};
use self::handler_transaction::HandlerShares;
pub(crate) use self::handler_transaction::HandlerTransaction;
pub use self::keys::MESSAGE_KEY;
pub use self::operations::FailingRow;
pub(crate) use self::queues::Queues;
pub(crate) use self::relay::OutboxOptions;
use self::relay::Relay;
pub(crate) use self::route::Route;
pub use self::send::SendInTransaction;
use self::send_target::SendTarget;
pub use self::statement::SendStatement;
pub use self::tables::OutboxStatus;
use self::tables::Tables;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The broker that an outbox feeds.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) factory: ConnectionFactory,
    /// The queues of `factory`, if transactions insert into them directly.
    pub(crate) queues: Option<Queues>,
    /// What the database records about the broker, or `None` under the test kit.
    pub(crate) name: Option<BrokerName>,
}

/// Publishes the messages that committed transactions have written to a database.
///
/// An application creates this bean for each `[data_sources.NAME]` table. Every row is published at least once,
/// and the rows of a message group are published in order. Any number of processes can share the database.
/// If the queues are in the same PostgreSQL database, transactions insert their messages there, and the outbox stays empty.
///
/// Dropping the outbox stops the relay immediately. All async methods are cancel safe.
#[derive(Debug)]
pub struct Outbox {
    relay: Arc<Relay>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
    /// The tasks that find and replace dead connections, and renew their login.
    watchers: Mutex<JoinSet<()>>,
    pub(crate) handler_shares: HandlerShares,
}

impl Outbox {
    /// Creates or upgrades the outbox and inbox tables, and starts the relay, a background task that
    /// publishes the outbox's messages to `target`. The relay has two database connections of its own,
    /// so that a busy application cannot starve it. It publishes nothing until [`Outbox::open`].
    ///
    /// # Errors
    /// Fails if the database is unreachable or feeds another broker, a privilege is missing, or the schema was created by a
    /// newer version of Corriere.
    pub(crate) async fn start(
        source: DataSource,
        target: Target,
        failover: Arc<Failover>,
        options: OutboxOptions,
        clock: Clock,
    ) -> Result<Self, Box<dyn StdError + Send + Sync>> {
        let queue_schema = target.queues.as_ref().map(Queues::schema);
        install::tables(&source, queue_schema).await?;
        let pool =
            |size| source.pool(failover.guard(&source, PoolOptions::<Any>::new().max_connections(size)));
        let (own, writers) = (pool(2)?, pool(4)?);
        let tables = Tables {
            pool: own,
            namespace: source.namespace().clone(),
            clock,
            holder: ConnectionId::unique().to_string(),
            average_size: AtomicUsize::new(0),
        };
        tables.check_privileges().await.map_err(source.error("use the outbox and inbox tables in"))?;
        if let Some(queues) = &target.queues {
            queues.migrate().await?;
        }
        let broker = match target.name {
            Some(name) => {
                Some(BrokerRecord::register(name, &target.factory, source.clone(), writers.clone()).await?)
            }
            None => None,
        };
        let name = broker.as_ref().map_or_else(|| target.factory.url().to_owned(), BrokerRecord::expected);
        let send_target = SendTarget::record(&tables, &name, &target.factory, queue_schema).await;
        let send_target = send_target.map_err(source.error("write to"))?;
        let relay = Arc::new(Relay {
            route: Route::new(source.namespace().clone(), target.factory, target.queues),
            source,
            tables,
            writers,
            broker,
            send_target,
            failover,
            options,
            wakeup: Notify::new(),
            stop: CancellationToken::new(),
            last_status: Mutex::default(),
        });
        relay.route.factory.add_delay_store(Arc::<Relay>::downgrade(&relay));
        outboxes::register(Arc::<Relay>::downgrade(&relay));
        let task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&relay).run()));
        let mut watchers = JoinSet::new();
        sentinel::start(Arc::clone(&relay), &mut watchers).await.map_err(relay.source.error("connect to"))?;
        Ok(Self {
            relay,
            task: Mutex::new(Some(task)),
            watchers: Mutex::new(watchers),
            handler_shares: HandlerShares::default(),
        })
    }

    pub(crate) fn failover(&self) -> &Arc<Failover> {
        &self.relay.failover
    }

    /// Makes the data source's recovery from a failover include `pool`, which the application uses.
    pub(crate) fn watch_pool<DB: Database>(&self, pool: &Pool<DB>) {
        self.watchers.lock().spawn(Arc::clone(self.failover()).restore(pool.clone()));
    }

    /// Keeps `task` running until the outbox stops.
    #[cfg(feature = "postgres")]
    pub(crate) fn adopt(&self, task: AbortOnDropHandle<()>) {
        self.watchers.lock().spawn(async { _ = task.await });
    }

    /// Lets the relay publish. Call this method once the application's subscriptions exist.
    pub(crate) fn open(&self) {
        self.relay.route.opened.cancel();
    }

    /// Treats the rows that `listener` would receive from `source` as rejected, until [`Outbox::release_rows_for`].
    pub(crate) fn hold_rows_for(&self, listener: &'static str, source: &Destination) {
        self.relay.route.holds.add(listener, source);
    }

    /// Lets the rows that were held for `listener` succeed at their next retry.
    pub(crate) fn release_rows_for(&self, listener: &str) {
        self.relay.route.holds.remove(listener);
    }

    pub(crate) fn route(&self) -> &Arc<Route> {
        &self.relay.route
    }

    /// Call this method after the commit of a transaction that has used [`Route::send`].
    pub(crate) fn announce_sends(&self) {
        self.relay.announce_sends();
    }

    /// Fails if the database is unreachable or read-only.
    pub(crate) async fn probe(&self) -> Result<(), SqlError> {
        self.relay.probe().await.map_err(self.relay.source.error("write to"))
    }

    /// Returns the broker to which another application has moved the database.
    pub(crate) fn succeeding_broker(&self) -> Option<String> {
        self.relay.broker.as_ref()?.successor()
    }

    /// Returns the connection factory that the relay publishes through.
    #[must_use]
    pub fn connection_factory(&self) -> &ConnectionFactory {
        &self.relay.route.factory
    }

    /// Returns the kind of database.
    #[doc(hidden)]
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.relay.source.dialect()
    }

    /// Makes the relay check for rows now. Call this method after a commit to avoid waiting for the next poll.
    pub fn wake(&self) {
        self.relay.wakeup.notify_one();
    }

    /// Queries the database for the backlog of messages that have not been published yet.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn status(&self) -> Result<OutboxStatus, Error> {
        in_time(self.relay.tables.status()).await.map_err(|error| self.query_error(error))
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
    pub async fn is_idle(&self) -> Result<bool, Error> {
        Ok(!in_time(self.relay.tables.has_due_rows()).await.map_err(|error| self.query_error(error))?)
    }

    fn query_error(&self, error: sqlx::Error) -> Error {
        Error::Database(self.relay.source.error("query")(error).into())
    }

    /// Stops the relay after its current batch. The remaining rows are published by another instance or after
    /// the next start.
    pub async fn stop(&self) {
        self.stop_relay().await;
        self.watchers.lock().abort_all();
        if let Some(broker) = &self.relay.broker {
            broker.release().await;
        }
        for pool in [&self.relay.tables.pool, &self.relay.writers] {
            // A dead connection may never return to its pool.
            _ = timeout(PING_TIMEOUT, pool.close()).await;
        }
    }

    /// Gives the relay a moment to publish the rows that are due. A command would otherwise exit before the next poll.
    pub(crate) async fn flush(&self) {
        self.open();
        let flushed = async {
            while !self.is_idle().await.unwrap_or(true) {
                self.wake();
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }

    pub(crate) async fn stop_relay(&self) {
        self.relay.stop.cancel();
        let task = self.task.lock().take();
        if let Some(task) = task {
            _ = task.await;
        }
    }

    /// Makes the data source's pools discard their open connections.
    pub(crate) fn replace_connections(&self) {
        self.relay.failover.replace_connections(std::time::Instant::now());
    }

    /// Ends the lease of every job. Only the test kit may do this, because it knows that no job is running.
    pub(crate) async fn expire_job_leases(&self) -> sqlx::Result<()> {
        let pool = &self.relay.writers;
        // An aborted job's request for its lease may still be on its way.
        let is_quiet = async {
            while pool.num_idle() < pool.size() as usize {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        _ = timeout(PING_TIMEOUT, is_quiet).await;
        let expire = self.relay.tables.namespace.sql("UPDATE corriere_jobs SET expires_at = 0");
        sqlx::query(expire).execute(&self.relay.tables.pool).await.map(drop)
    }
}
