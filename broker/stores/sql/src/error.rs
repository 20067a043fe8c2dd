//! The errors of the SQL store.

use std::path::PathBuf;

use corriere_database::{SqlError, is_unavailable};
use thiserror::Error;

pub(super) type Result<T, E = SqlStoreError> = std::result::Result<T, E>;

/// An error that prevents a [`SqlStore`](super::SqlStore) from opening, or that stops it. The text
/// never contains the password.
// thiserror does not return an `r#source` field from `source()`. The message already includes it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SqlStoreError {
    /// The database is unreachable, has rejected a statement or has a newer schema.
    #[error(transparent)]
    Database(#[from] SqlError),
    /// Another broker is using the database.
    #[error(
        "database `{database}` is in use by {holder}; set `broker.standby = true` to wait for its lease"
    )]
    LeaseHeld {
        /// The database URL without credentials and options.
        database: String,
        /// A description of the broker that holds the lease.
        holder: String,
    },
    /// Another broker has taken over the database, or may have done so.
    #[error("lost the database lease: {0}")]
    LeaseLost(String),
    /// The contents of the database do not match the store's state or its local journal.
    #[error("database `{database}` {problem}")]
    Inconsistent {
        /// The database URL without credentials and options.
        database: String,
        /// The problem and its remedy.
        problem: String,
    },
    /// The local journal cannot be used.
    #[error("cannot use the journal in {}: {source}", directory.display())]
    Journal {
        /// The journal's directory.
        directory: PathBuf,
        /// The underlying error.
        r#source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The options are invalid.
    #[error("{0}")]
    InvalidOptions(&'static str),
    /// The store's thread could not be started or has stopped.
    #[error("the SQL store's thread has stopped: {0}")]
    Stopped(String),
}

impl SqlStoreError {
    pub(super) fn is_timeout(&self) -> bool {
        let Self::Database(SqlError::Database {
            source: sqlx::Error::Io(error),
            ..
        }) = self
        else {
            return false;
        };
        error.kind() == std::io::ErrorKind::TimedOut
    }

    /// Returns whether the database is unreachable, has no free connection or is read-only.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Database(SqlError::Database { source, .. }) if is_unavailable(source))
    }

    /// Returns whether the error may disappear by itself, for example when a database has finished
    /// restarting.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        const SQLITE_BUSY: u16 = 5;
        const SQLITE_FULL: u16 = 13;
        /// The SQLSTATE classes of errors that a retry cannot fix: invalid data, constraint
        /// violations, invalid credentials, missing objects and missing privileges.
        const PERMANENT_CLASSES: [&str; 5] = ["22", "23", "28", "3D", "42"];
        let Self::Database(SqlError::Database { source, .. }) = self else {
            return false;
        };

        match source {
            // MySQL reports its per-user connection limit with the SQLSTATE of a missing privilege.
            sqlx::Error::Database(error) if error.message().contains("max_user_connections") => {
                true
            }
            sqlx::Error::Database(error) => {
                error.code().is_none_or(|code| match code.parse::<u16>() {
                    // An SQLSTATE has five characters, and SQLite's extended result codes have
                    // fewer.
                    Ok(number) if code.len() < 5 => {
                        matches!(number & 0xff, SQLITE_BUSY | SQLITE_FULL)
                    }
                    _ => !PERMANENT_CLASSES
                        .iter()
                        .any(|class| code.starts_with(class)),
                })
            }
            other => matches!(
                other,
                sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::Protocol(_)
            ),
        }
    }
}
