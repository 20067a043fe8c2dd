//! Executes SQL statements through a common interface for all supported `sqlx` drivers.

use corriere_database::Dialect;
use futures_util::future::BoxFuture;
use sqlx::pool::PoolConnection;
use sqlx::{Database, Executor, Row, SqlStr, Transaction};

use super::failover::in_time;

/// A `sqlx` driver that the outbox and the inbox support: `Postgres`, `MySql`, `Sqlite` or `Any`.
pub trait Driver: Database {
    /// Returns the kind of database that `connection` is connected to.
    #[doc(hidden)]
    fn dialect(connection: &Self::Connection) -> Dialect;

    /// Binds `texts` and then `blob`, runs the statement, and returns the number of affected rows.
    #[doc(hidden)]
    fn execute<'a>(
        connection: &'a mut Self::Connection,
        statement: SqlStr,
        texts: &[&str],
        blob: Option<&[u8]>,
    ) -> BoxFuture<'a, sqlx::Result<u64>>;

    /// Runs statements in one round trip, without preparing them, and returns the sum of their
    /// affected rows.
    #[doc(hidden)]
    fn execute_script(
        connection: &mut Self::Connection,
        script: SqlStr,
    ) -> BoxFuture<'_, sqlx::Result<u64>>;

    /// Runs a query without preparing it, and returns the two integers of its only row.
    #[doc(hidden)]
    fn fetch_pair(
        connection: &mut Self::Connection,
        query: SqlStr,
    ) -> BoxFuture<'_, sqlx::Result<(i64, i64)>>;
}

/// A `sqlx` transaction, connection or pooled connection that can be used to send a message.
#[diagnostic::on_unimplemented(
    note = "for another driver, or another version of `sqlx` than 0.9, use `SendStatement`"
)]
pub trait SqlConnection {
    /// The driver of the connection.
    type Driver: Driver;

    #[doc(hidden)]
    fn as_connection(&mut self) -> &mut <Self::Driver as Database>::Connection;
}

impl<DB: Driver> SqlConnection for Transaction<'_, DB> {
    type Driver = DB;

    fn as_connection(&mut self) -> &mut DB::Connection {
        self
    }
}

impl<DB: Driver> SqlConnection for PoolConnection<DB> {
    type Driver = DB;

    fn as_connection(&mut self) -> &mut DB::Connection {
        self
    }
}

macro_rules! driver {
    ($driver:ty, $connection:ty, $dialect:expr) => {
        impl SqlConnection for $connection {
            type Driver = $driver;

            fn as_connection(&mut self) -> &mut Self {
                self
            }
        }

        impl Driver for $driver {
            fn dialect(connection: &Self::Connection) -> Dialect {
                let dialect: fn(&Self::Connection) -> Dialect = $dialect;
                dialect(connection)
            }

            fn execute<'a>(
                connection: &'a mut Self::Connection,
                statement: SqlStr,
                texts: &[&str],
                blob: Option<&[u8]>,
            ) -> BoxFuture<'a, sqlx::Result<u64>> {
                let mut query = sqlx::query::<Self>(statement);
                for text in texts {
                    query = query.bind(*text);
                }
                if let Some(blob) = blob {
                    query = query.bind(blob);
                }

                Box::pin(
                    async move { Ok(in_time(query.execute(connection)).await?.rows_affected()) },
                )
            }

            fn execute_script(
                connection: &mut Self::Connection,
                script: SqlStr,
            ) -> BoxFuture<'_, sqlx::Result<u64>> {
                Box::pin(
                    async move { Ok(in_time(connection.execute(script)).await?.rows_affected()) },
                )
            }

            fn fetch_pair(
                connection: &mut Self::Connection,
                query: SqlStr,
            ) -> BoxFuture<'_, sqlx::Result<(i64, i64)>> {
                Box::pin(async move {
                    let rows = in_time(connection.fetch_all(query)).await?;
                    let row = rows.first().ok_or(sqlx::Error::RowNotFound)?;
                    Ok((row.try_get(0)?, row.try_get(1)?))
                })
            }
        }
    };
}

#[cfg(feature = "postgres")]
driver!(sqlx::Postgres, sqlx::PgConnection, |_| Dialect::Postgres);
#[cfg(feature = "mysql")]
driver!(sqlx::MySql, sqlx::MySqlConnection, |_| Dialect::MySql);
#[cfg(feature = "sqlite")]
driver!(sqlx::Sqlite, sqlx::SqliteConnection, |_| Dialect::Sqlite);
driver!(
    sqlx::Any,
    sqlx::AnyConnection,
    |connection| match connection.backend_name() {
        "PostgreSQL" => Dialect::Postgres,
        "MySQL" => Dialect::MySql,
        _ => Dialect::Sqlite,
    }
);
