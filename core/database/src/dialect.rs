//! The differences between the supported databases.

use std::fmt::Write;

use corriere_core::Timestamp;
use easy_ext::ext;
use sqlx::{AssertSqlSafe, SqlSafeStr, SqlStr};

use crate::error::SqlError;

/// A supported database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// This enum is exhaustive on purpose. When a database is added, the compiler finds each statement
// in the outbox and the SQL store that must be written for it.
pub enum Dialect {
    /// PostgreSQL, selected by a `postgres://` URL.
    Postgres,
    /// MySQL or MariaDB, selected by a `mysql://` or `mariadb://` URL.
    MySql,
    /// SQLite, selected by a `sqlite:` URL.
    Sqlite,
}

impl Dialect {
    pub(crate) fn replace_tokens(self, mut sql: String) -> String {
        let replacements = match self {
            Self::Postgres => [
                "CAST(EXTRACT(EPOCH FROM statement_timestamp()) * 1000 AS BIGINT)",
                "BYTEA",
                "TEXT",
                "TEXT",
                "BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
            ],
            Self::MySql => [
                "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000)",
                "LONGBLOB",
                "LONGTEXT",
                "VARBINARY(255)",
                "BIGINT AUTO_INCREMENT PRIMARY KEY",
            ],
            Self::Sqlite => [
                "CAST(unixepoch('subsec') * 1000 AS INTEGER)",
                "BLOB",
                "TEXT",
                "TEXT",
                "INTEGER PRIMARY KEY AUTOINCREMENT",
            ],
        };

        for (token, replacement) in ["{now}", "{blob}", "{text}", "{key}", "{serial}"]
            .into_iter()
            .zip(replacements)
        {
            sql = sql.replace(token, replacement);
        }
        sql
    }
}

/// The methods of [`Dialect`] that only Corriere's own crates call.
#[ext(DialectInternals)]
pub impl Dialect
where
    Self: Sized,
{
    /// Returns the database that the scheme of `url` selects.
    ///
    /// # Errors
    /// Fails if the scheme is unknown, or if the Cargo feature for the database is not enabled.
    fn from_url(url: &str) -> Result<Self, SqlError> {
        let (dialect, feature, is_enabled) = match url.split_once(':').unwrap_or_default().0 {
            "postgres" | "postgresql" => (Self::Postgres, "postgres", cfg!(feature = "postgres")),
            "mysql" | "mariadb" => (Self::MySql, "mysql", cfg!(feature = "mysql")),
            "sqlite" => (Self::Sqlite, "sqlite", cfg!(feature = "sqlite")),
            _ => {
                let reason =
                    "expected `postgres://`, `mysql://`, `mariadb://` or `sqlite:` at the start";
                return Err(SqlError::InvalidUrl(reason.to_owned()));
            }
        };
        if is_enabled {
            Ok(dialect)
        } else {
            Err(SqlError::FeatureDisabled(feature))
        }
    }

    /// Translates a portable statement, which must not contain untrusted text.
    ///
    /// | Token | Meaning |
    /// |---|---|
    /// | `?` | A bind parameter |
    /// | `{now}` | The database's time, in milliseconds since the Unix epoch |
    /// | `{blob}` | The type of a binary column |
    /// | `{text}` | The type of a long text |
    /// | `{key}` | The type of a case-sensitive, indexable string of up to 255 bytes |
    /// | `{serial}` | The type of an increasing primary key whose values are not reused |
    fn sql(self, statement: &str) -> SqlStr {
        let mut sql = String::with_capacity(statement.len());
        for (index, part) in statement.split('?').enumerate() {
            match (index, self) {
                (0, _) => {}
                (_, Self::Postgres) => _ = write!(sql, "${index}"),
                (_, Self::MySql | Self::Sqlite) => sql.push('?'),
            }
            sql.push_str(part);
        }
        AssertSqlSafe(self.replace_tokens(sql)).into_sql_str()
    }
}

/// Converts a time to the value of a `BIGINT` column.
pub fn column(time: Timestamp) -> i64 {
    i64::try_from(time.0).unwrap_or(i64::MAX)
}
