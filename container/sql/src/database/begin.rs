//! Begins transactions that can write on every supported database.

use corriere_database::Dialect;
use corriere_database::internal::DialectInternals;
use sqlx::{Pool, Transaction};

use super::driver::Driver;
use super::failover::in_time;

/// Chooses the statement that begins a transaction, or `None` for the driver's default.
pub(crate) type BeginStatement = fn(Dialect) -> Option<&'static str>;

/// The statement of [`BeginWrite::begin_write`].
pub(crate) const BEGIN_WRITE: BeginStatement =
    |dialect| (dialect == Dialect::Sqlite).then_some("BEGIN IMMEDIATE");

/// Begins transactions that write.
pub trait BeginWrite<DB: Driver> {
    /// Begins a transaction that can read and then write. Cancel safe.
    ///
    /// On SQLite, this method waits up to 30 s for the write lock (`BEGIN IMMEDIATE`). A transaction from
    /// [`Pool::begin`] takes that lock at its first write instead, and fails with `database is locked` if another
    /// connection has written since its first read. On other databases, the two methods are equivalent.
    ///
    /// # Errors
    /// Fails if the pool has no connection within its timeout, or if the database rejects the transaction.
    fn begin_write(&self) -> impl Future<Output = sqlx::Result<Transaction<'static, DB>>> + Send;
}

impl<DB: Driver> BeginWrite<DB> for Pool<DB> {
    async fn begin_write(&self) -> sqlx::Result<Transaction<'static, DB>> {
        begin(self, BEGIN_WRITE).await
    }
}

/// Begins a transaction with the statement that `statement` returns, or with the driver's default. Cancel safe.
pub(crate) async fn begin<DB: Driver>(
    pool: &Pool<DB>,
    statement: BeginStatement,
) -> sqlx::Result<Transaction<'static, DB>> {
    let connection = pool.acquire().await?;
    // If it were cancelled, the MySQL driver would return a connection with an open transaction to the pool.
    let begin = tokio::spawn(async move {
        let dialect = DB::dialect(&connection);
        in_time(Transaction::begin(connection, statement(dialect).map(|statement| dialect.sql(statement))))
            .await
    });
    begin.await.map_err(|_| sqlx::Error::WorkerCrashed)?
}
