//! Executes SQL statements through a common interface for all supported `sqlx` drivers.

use corriere_database::Dialect;
use futures_util::future::BoxFuture;
use sqlx::Database;

/// A `sqlx` driver that the outbox and the inbox support: `Postgres`, `MySql`, `Sqlite` or `Any`.
pub trait Driver: Database {
    /// Returns the kind of database that `connection` is connected to.
    #[doc(hidden)]
    fn dialect(connection: &Self::Connection) -> Dialect;

    /// Binds `texts` and then `blob`, runs the statement, and returns the number of affected rows.
    #[doc(hidden)]
    fn execute<'a>(
        connection: &'a mut Self::Connection,
        statement: &str,
        texts: &[&str],
        blob: Option<Vec<u8>>,
    ) -> BoxFuture<'a, sqlx::Result<u64>>;
}

macro_rules! driver {
    ($driver:ty, $dialect:expr) => {
        impl Driver for $driver {
            fn dialect(connection: &Self::Connection) -> Dialect {
                let dialect: fn(&Self::Connection) -> Dialect = $dialect;
                dialect(connection)
            }

            fn execute<'a>(
                connection: &'a mut Self::Connection,
                statement: &str,
                texts: &[&str],
                blob: Option<Vec<u8>>,
            ) -> BoxFuture<'a, sqlx::Result<u64>> {
                let mut query = sqlx::query::<Self>(Self::dialect(connection).sql(statement));
                for text in texts {
                    query = query.bind(*text);
                }
                if let Some(blob) = blob {
                    query = query.bind(blob);
                }
                Box::pin(async move { Ok(query.execute(connection).await?.rows_affected()) })
            }
        }
    };
}

#[cfg(feature = "postgres")]
driver!(sqlx::Postgres, |_| Dialect::Postgres);
#[cfg(feature = "mysql")]
driver!(sqlx::MySql, |_| Dialect::MySql);
#[cfg(feature = "sqlite")]
driver!(sqlx::Sqlite, |_| Dialect::Sqlite);
driver!(sqlx::Any, |connection| match connection.backend_name() {
    "PostgreSQL" => Dialect::Postgres,
    "MySQL" => Dialect::MySql,
    _ => Dialect::Sqlite,
});
