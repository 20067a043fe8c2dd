//! Begins transactions that can write on every supported database.

use corriere_database::Dialect;
use corriere_database::internal::DialectInternals;
use sqlx::{Pool, Transaction};

use super::driver::Driver;
use super::failover::in_time;

/// Chooses the statement that begins a transaction, or `None` for the driver's default.
pub(crate) type BeginStatement = fn(Dialect) -> Option<&'static str>;

/// The statement with which [`BeginWrite::begin_write`] begins a transaction.
pub(crate) const BEGIN_WRITE: BeginStatement =
    |dialect| (dialect == Dialect::Sqlite).then_some("BEGIN IMMEDIATE");

/// Extends a `sqlx` pool with a method that begins a read-write transaction on any supported
/// database.
pub trait BeginWrite<DB: Driver> {
    /// Begins a transaction that can read first and write afterwards.
    ///
    /// Prefer this method to [`Pool::begin`] on SQLite. A transaction from `Pool::begin` takes
    /// SQLite's write lock only at its first write. That write fails with `database is locked` if
    /// another connection has written since the transaction's first read. This method takes the
    /// lock at the start instead (`BEGIN IMMEDIATE`), and waits up to 30 s for it. On other
    /// databases, the two methods are equivalent.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the pool cannot provide a connection within its timeout, or if the database rejects
    /// the transaction.
    fn begin_write(&self) -> impl Future<Output = sqlx::Result<Transaction<'static, DB>>> + Send;
}

impl<DB: Driver> BeginWrite<DB> for Pool<DB> {
    async fn begin_write(&self) -> sqlx::Result<Transaction<'static, DB>> {
        begin(self, BEGIN_WRITE).await
    }
}

/// Begins a transaction with the statement that `statement` returns, or with the driver's default.
/// Cancel safe.
pub(crate) async fn begin<DB: Driver>(
    pool: &Pool<DB>,
    statement: BeginStatement,
) -> sqlx::Result<Transaction<'static, DB>> {
    let connection = pool.acquire().await?;
    // The transaction begins on its own task, so that the caller cannot cancel it halfway. After
    // such a cancellation, the MySQL driver would return a connection with an open transaction to
    // the pool.
    let begin = tokio::spawn(async move {
        let dialect = DB::dialect(&connection);
        in_time(Transaction::begin(
            connection,
            statement(dialect).map(|statement| dialect.sql(statement)),
        ))
        .await
    });
    begin.await.map_err(|_| sqlx::Error::WorkerCrashed)?
}
