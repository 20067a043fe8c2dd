//! The error type of this crate.

use corriere_core::cargo_feature;
use thiserror::Error;

/// An error from opening or using a database. The text never contains the password.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SqlError {
    /// The database URL is invalid.
    #[error("invalid database URL: {0}")]
    InvalidUrl(String),
    /// The name of a PostgreSQL schema is invalid.
    #[error(
        "invalid schema name: expected 1 to 63 lower-case letters, digits and `_`, starting with no digit"
    )]
    InvalidSchema,
    /// The driver for the database is not compiled in.
    #[error("this database URL {}", cargo_feature::required(.0))]
    FeatureDisabled(&'static str),
    /// The database is unreachable or rejected an operation.
    #[error("cannot {operation} database `{database}`: {source}")]
    Database {
        /// The operation as it appears in the error message, such as `connect to`.
        operation: &'static str,
        /// The database URL without credentials and options.
        database: String,
        /// The driver's error.
        source: sqlx::Error,
    },
    /// An earlier version of Corriere has created tables that cannot be migrated.
    #[error(
        "the tables in database `{database}` have an older store format that this version cannot read; nothing was \
         changed; run `corriere export` with the version that wrote them, and `corriere import` with this version on \
         a new database"
    )]
    OlderSchema {
        /// The database URL without credentials and options.
        database: String,
    },
    /// A later release of Corriere has changed the tables in a way that this one cannot follow.
    #[error(
        "the {component} tables in database `{database}` have schema version {found}, which a program \
         of schema version {supported} can no longer use; upgrade Corriere"
    )]
    NewerSchema {
        /// The owner of the tables, such as `outbox`.
        component: &'static str,
        /// The database URL without credentials and options.
        database: String,
        /// The version in the database.
        found: usize,
        /// The latest version that this program supports.
        supported: usize,
    },
}
