//! The handle through which the outbox, sagas, jobs, stored retries, dead letters and shared
//! controls use a data source.
//!
//! This module may access the data source's connections and the table `corriere_service`. It never
//! contacts the broker. The other tables belong to the features that use them.
//!
//! A data source has three kinds of connections:
//!
//! - This handle has a small pool for all of Corriere's own statements. It is separate from the
//!   application's pools, because handlers can exhaust those pools.
//! - One connection renews the `leases`, so that a renewal never waits for other work. It also
//!   detects connections that have died silently.
//! - The application's pools run the transactions of handlers. The `failover` module guards these
//!   pools.

pub(crate) mod begin;
mod bound;
mod cancel;
pub(crate) mod columns;
mod driver;
pub(crate) mod failover;
mod handler_transaction;
mod handover;
mod leases;
mod message_statements;
mod service_store;
mod startup;
mod write_lock;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_database::{
    ConnectionPool, DataSource, Dialect, Namespace, PooledConnection, Schema, SqlError,
};
use futures_util::TryStreamExt;
use sqlx::any::{AnyArguments, AnyRow};
use sqlx::query::Query;
use sqlx::{Any, AnyConnection, Connection, Executor, Pool, SqlStr};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::begin::BeginStatement;
pub use self::begin::BeginWrite;
pub(crate) use self::bound::{Bound, literal, placeholders};
pub(crate) use self::cancel::Session;
pub(crate) use self::driver::Argument;
pub use self::driver::{Driver, SqlConnection};
use self::failover::{Failover, PING_TIMEOUT, in_time};
use self::handler_transaction::HandlerShares;
pub(crate) use self::handler_transaction::HandlerTransaction;
use self::handover::Handover;
use self::leases::HeldLeases;
pub(crate) use self::leases::LEASE_ROWS;
pub(crate) use self::service_store::FOREVER_MILLIS;
pub(crate) use self::write_lock::HeldWriteLock;
use self::write_lock::WriteLock;

/// How long a statement waits for a busy connection before the pool opens another connection.
const WAIT_BEFORE_CONNECTING: Duration = Duration::from_millis(100);
/// A connection that has been unused for longer than this is pinged before its use, so that a dead
/// connection delays a statement by two seconds instead of a minute.
const MAX_UNTESTED_IDLE: Duration = Duration::from_millis(100);

/// A statement with its arguments.
pub(crate) type Statement<'q> = Query<'q, Any, AnyArguments>;

/// A data source's database. Cloning is cheap. Each method is cancel safe and has a time limit.
#[derive(Clone, Debug)]
pub(crate) struct Database(Arc<DatabaseInner>);

#[derive(Debug)]
struct DatabaseInner {
    source: DataSource,
    pool: ConnectionPool<AnyConnection>,
    failover: Arc<Failover>,
    /// The length of a lease, from the data source's setting `lease`.
    lease: Duration,
    leases: HeldLeases,
    handler_shares: HandlerShares,
    handover: Arc<Handover>,
    write_lock: Arc<WriteLock>,
    /// The token whose cancellation ends the background tasks.
    closed: CancellationToken,
}

impl Database {
    /// Creates the handle without connecting. Its background tasks end when the returned guard is
    /// dropped.
    pub(crate) fn new(source: DataSource, lease: Duration, has_queues: bool) -> (Self, DropGuard) {
        let size = match source.dialect() {
            // SQLite gets a larger pool. Its connections are cheap, and readers must still find a
            // free connection while others wait for the write lock.
            Dialect::Sqlite => 16,
            // The queues have their own connections, and leave little work for this pool.
            _ if has_queues => 2,
            _ => 6,
        };

        let closed = CancellationToken::new();
        let failover = Arc::new(Failover::new(source.clone()));
        let activity = Arc::clone(failover.activity());
        let shared = DatabaseInner {
            source,
            pool: ConnectionPool::new(size, MAX_UNTESTED_IDLE, activity, Handle::current()),
            failover,
            lease,
            leases: HeldLeases::default(),
            handler_shares: HandlerShares::default(),
            handover: Arc::default(),
            write_lock: Arc::default(),
            closed: closed.clone(),
        };

        (Self(Arc::new(shared)), closed.drop_guard())
    }

    pub(crate) fn source(&self) -> &DataSource {
        &self.0.source
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.source().dialect()
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        self.source().namespace()
    }

    pub(crate) fn handover(&self) -> &Arc<Handover> {
        &self.0.handover
    }

    pub(crate) fn failover(&self) -> &Arc<Failover> {
        &self.0.failover
    }

    pub(crate) fn handler_shares(&self) -> &HandlerShares {
        &self.0.handler_shares
    }

    /// Returns the length of a lease, which is the data source's setting `lease`.
    pub(crate) fn lease_length(&self) -> Duration {
        self.0.lease
    }

    /// Translates a portable statement. See [`Namespace::sql`].
    pub(crate) fn sql(&self, statement: &str) -> SqlStr {
        self.namespace().sql(statement)
    }

    /// Creates a query from a portable statement. The caller can bind arguments to the query.
    pub(crate) fn statement(&self, statement: &str) -> Statement<'static> {
        sqlx::query(self.sql(statement))
    }

    /// Runs a statement, and returns the number of affected rows.
    pub(crate) async fn execute(&self, statement: Statement<'_>) -> sqlx::Result<u64> {
        in_time(async {
            let mut connection = self.connection().await?;
            let result = statement.execute(&mut *connection).await?;
            connection.release();
            Ok(result.rows_affected())
        })
        .await
    }

    pub(crate) async fn fetch_all(&self, statement: Statement<'_>) -> sqlx::Result<Vec<AnyRow>> {
        in_time(async {
            let mut connection = self.connection().await?;
            let rows = statement.fetch_all(&mut *connection).await?;
            connection.release();
            Ok(rows)
        })
        .await
    }

    pub(crate) async fn fetch_optional(
        &self,
        statement: Statement<'_>,
    ) -> sqlx::Result<Option<AnyRow>> {
        Ok(self.fetch_all(statement).await?.pop())
    }

    pub(crate) async fn fetch_one(&self, statement: Statement<'_>) -> sqlx::Result<AnyRow> {
        self.fetch_optional(statement)
            .await?
            .ok_or(sqlx::Error::RowNotFound)
    }

    /// Decodes the rows of a statement until they add up to `max_bytes`. `decode` returns a value
    /// with its size.
    pub(crate) async fn fetch_page<T>(
        &self,
        statement: Statement<'_>,
        max_bytes: usize,
        decode: impl Fn(&AnyRow) -> sqlx::Result<(T, usize)>,
    ) -> sqlx::Result<Vec<T>> {
        in_time(async {
            let mut connection = self.connection().await?;
            let mut rows = statement.fetch(&mut *connection);

            let mut page = Vec::new();
            let mut bytes = 0;
            while bytes < max_bytes
                && let Some(row) = rows.try_next().await?
            {
                let (value, size) = decode(&row)?;
                page.push(value);
                bytes += size;
            }
            drop(rows);

            // If the page is full, the ping drains the remaining rows from the connection.
            if bytes < max_bytes || connection.ping().await.is_ok() {
                connection.release();
            }
            Ok(page)
        })
        .await
    }

    /// Begins a transaction. The caller limits the time of its statements.
    pub(crate) async fn begin(
        &self,
        statement: BeginStatement,
    ) -> sqlx::Result<OwnTransaction<'_>> {
        in_time(async {
            let mut connection = self.connection().await?;
            connection
                .execute(statement(self.dialect()).unwrap_or("BEGIN"))
                .await?;
            Ok(OwnTransaction(connection))
        })
        .await
    }

    /// Creates or upgrades the tables of a component. It may wait for the migration of another
    /// process.
    pub(crate) async fn migrate(&self, schema: &Schema<'_>) -> Result<(), SqlError> {
        let mut connection = self
            .connection()
            .await
            .map_err(self.source().error("connect to"))?;
        schema.migrate_on(&mut connection, self.source()).await?;
        connection.release();
        Ok(())
    }

    async fn connection(&self) -> sqlx::Result<PooledConnection<'_, AnyConnection>> {
        loop {
            if self.is_closed() {
                return Err(sqlx::Error::PoolClosed);
            }

            let this = self.clone();
            let reservation = self.0.pool.reserve().await;
            let connection = reservation
                .connection(WAIT_BEFORE_CONNECTING, async move { this.connect().await })
                .await?;

            // The pool has replaced a connection that did not answer. If no renewer is running, no
            // handler has a transaction that could be ended by mistake. It is then safe to declare
            // the other connections dead too.
            if let Some(asked_at) = connection.replaces_silent()
                && !self.0.leases.has_renewer()
            {
                self.failover().replace_connections(asked_at);
            }

            if self.failover().trusts(connection.opened_at().elapsed()) {
                return Ok(connection);
            }
        }
    }

    async fn connect(&self) -> sqlx::Result<AnyConnection> {
        let mut connection = self.source().connect_read_committed().await?;
        self.failover()
            .examine(self.dialect(), &mut connection)
            .await?;
        Ok(connection)
    }

    /// Returns whether a connection of the pool that was open at `time` still answers.
    async fn has_working_connection_from(&self, time: Instant) -> bool {
        let ping = async {
            let mut connection = self.connection().await.ok()?;
            connection.ping().await.ok()?;
            let opened_at = connection.opened_at();
            connection.release();
            Some(opened_at)
        };
        matches!(timeout(PING_TIMEOUT, ping).await, Ok(Some(opened_at)) if opened_at < time)
    }

    /// Runs `task` until the database is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0
            .pool
            .runtime()
            .spawn(self.0.closed.clone().run_until_cancelled_owned(task));
    }

    /// Makes the recovery from a failover include `pool`, which the application uses.
    pub(crate) fn watch_pool<DB: sqlx::Database>(&self, pool: &Pool<DB>) {
        self.spawn(Arc::clone(self.failover()).restore(pool.clone()));
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed.is_cancelled()
    }

    /// Releases the leases that are no longer used, ends the background tasks, and disconnects.
    pub(crate) async fn close(&self) {
        // The statement of an aborted handler would outlast the process, together with its locks.
        let cancelled = self.failover().canceller().wait_until_idle();
        let finished = async { tokio::join!(self.delete_released_leases(), cancelled) };
        _ = timeout(PING_TIMEOUT, finished).await;
        self.0.closed.cancel();
        self.failover()
            .activity()
            .give_up_connections(Instant::now());
        self.0.pool.close_idle().await;
    }

    /// Ends every lease. Only the test kit may do this, because it knows that the holders of the
    /// leases have crashed.
    pub(crate) async fn end_all_leases(&self) -> sqlx::Result<()> {
        // Wait for the running statements first. A job that was aborted may still be inserting its
        // lease.
        let is_quiet = async {
            while !self.0.pool.is_idle() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        _ = timeout(PING_TIMEOUT, is_quiet).await;
        self.execute(self.statement(&format!("DELETE {LEASE_ROWS}")))
            .await
            .map(drop)
    }
}

/// A transaction on a connection of Corriere's own pool. Dropping the value closes the connection,
/// which rolls the transaction back.
#[derive(Debug)]
pub(crate) struct OwnTransaction<'a>(PooledConnection<'a, AnyConnection>);

impl OwnTransaction<'_> {
    pub(crate) async fn commit(self) -> sqlx::Result<()> {
        self.end("COMMIT").await
    }

    pub(crate) async fn rollback(self) -> sqlx::Result<()> {
        self.end("ROLLBACK").await
    }

    async fn end(mut self, statement: &'static str) -> sqlx::Result<()> {
        in_time(self.0.execute(statement)).await?;
        self.0.release();
        Ok(())
    }
}

impl Deref for OwnTransaction<'_> {
    type Target = AnyConnection;

    fn deref(&self) -> &AnyConnection {
        &self.0
    }
}

impl DerefMut for OwnTransaction<'_> {
    fn deref_mut(&mut self) -> &mut AnyConnection {
        &mut self.0
    }
}

/// Builds an `INSERT` that skips a row whose key already exists. A skipped row does not count as
/// affected.
///
/// `rest` is the text of the statement from `INTO` onwards.
pub(crate) fn insert_if_new(dialect: Dialect, rest: &str) -> String {
    match dialect {
        Dialect::MySql => format!("INSERT IGNORE {rest}"),
        Dialect::Postgres | Dialect::Sqlite => format!("INSERT {rest} ON CONFLICT DO NOTHING"),
    }
}
