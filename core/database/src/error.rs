//! The error type of this crate.

use std::io::ErrorKind;

use corriere_core::cargo_feature;
use sqlx::error::DatabaseError;
use thiserror::Error;

/// An error from opening or using a database. The text never contains the password.
// thiserror does not return an `r#source` field from `source()`. The message already includes it.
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
    #[error("cannot {operation} database `{database}`: {source}{}", pooler_advice(.source))]
    Database {
        /// The operation as it appears in the error message, such as `connect to`.
        operation: &'static str,
        /// The database URL without credentials and options.
        database: String,
        /// The driver's error.
        r#source: sqlx::Error,
    },
    /// The tables have a version that this release can neither use nor migrate.
    #[error(
        "the {component} tables in database `{database}` have schema version {found}, which a program \
         of schema version {supported} cannot use; nothing was changed; use the release of Corriere \
         that wrote them"
    )]
    UnsupportedSchema {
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

/// Returns advice to append to an error message if a setting of a PostgreSQL pooler has caused
/// `error`.
///
/// The advice names the setting. For any other error, the result is empty.
#[must_use]
pub fn pooler_advice(error: &sqlx::Error) -> &'static str {
    let Some(error) = error.as_database_error() else {
        return "";
    };
    match error.code().as_deref() {
        // A prepared statement exists already, or does not exist.
        Some("42P05" | "26000") => {
            "; a pooler in transaction mode must track prepared statements: set `max_prepared_statements = 200` in \
             PgBouncer 1.21 or later, or use session mode"
        }
        Some("08P01") if error.message().contains("extra_float_digits") => {
            "; set `ignore_startup_parameters = extra_float_digits` in PgBouncer"
        }
        _ => "",
    }
}

/// Returns whether a statement has failed because the server is read-only.
///
/// MySQL has no specific error code for this case, so the error message is checked too.
#[must_use]
pub fn is_read_only(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return false;
    };
    error.code().as_deref() == Some("25006")
        || ["--read-only", "--super-read-only"]
            .iter()
            .any(|option| error.message().contains(option))
}

/// Returns whether a statement has failed because the server is shutting down, has crashed, is
/// still starting or has been taken offline.
#[must_use]
pub fn is_shutdown(error: &sqlx::Error) -> bool {
    const MYSQL_OFFLINE_MODE: u16 = 3032;
    let Some(error) = error.as_database_error() else {
        return false;
    };
    matches!(error.code().as_deref(), Some("57P01" | "57P02" | "57P03"))
        || error.message().contains("Server shutdown in progress")
        || mysql_number(error) == Some(MYSQL_OFFLINE_MODE)
}

/// Returns whether a statement has failed because the database lacks disk space or memory, or has
/// had an I/O error.
#[must_use]
pub fn is_resource_failure(error: &sqlx::Error) -> bool {
    const MYSQL_NUMBERS: [u16; 10] = [
        1021, // ER_DISK_FULL
        1024, // ER_ERROR_ON_READ
        1026, // ER_ERROR_ON_WRITE
        1030, // ER_GET_ERRNO
        1037, // ER_OUTOFMEMORY
        1041, // ER_OUT_OF_RESOURCES
        1114, // ER_RECORD_FILE_FULL
        1180, // ER_ERROR_DURING_COMMIT
        1598, // ER_BINLOG_LOGGING_IMPOSSIBLE
        3675, // ER_DISK_FULL_NOWAIT
    ];
    /// `SQLITE_NOMEM`, `SQLITE_IOERR`, `SQLITE_FULL` and `SQLITE_CANTOPEN`.
    const SQLITE_CODES: [u16; 4] = [7, 10, 13, 14];

    let Some(error) = error.as_database_error() else {
        return false;
    };
    // MySQL gives most of these errors the same general SQLSTATE.
    if let Some(number) = mysql_number(error) {
        return MYSQL_NUMBERS.contains(&number);
    }
    let code = error.code().unwrap_or_default();
    match code.parse::<u16>() {
        // An SQLSTATE has five characters, and SQLite's extended result codes have fewer.
        Ok(extended) if code.len() < 5 => SQLITE_CODES.contains(&(extended & 0xff)),
        _ => code.starts_with("53") || code.starts_with("58"),
    }
}

#[cfg(feature = "mysql")]
fn mysql_number(error: &dyn DatabaseError) -> Option<u16> {
    let error: &sqlx::mysql::MySqlDatabaseError = error.try_downcast_ref()?;
    Some(error.number())
}

#[cfg(not(feature = "mysql"))]
fn mysql_number(_: &dyn DatabaseError) -> Option<u16> {
    None
}

/// Returns whether `error` may be temporary. This is the case if the server is unreachable, has no
/// free connection or is read-only.
#[must_use]
pub fn is_unavailable(error: &sqlx::Error) -> bool {
    /// The messages with which MySQL, MariaDB and PgBouncer report that they have no free
    /// connection.
    ///
    /// The messages are compared because the error codes are too general.
    const FULL: [&str; 3] = [
        "Too many connections",
        "max_user_connections",
        "no more connections allowed",
    ];
    match error {
        // These error kinds mean that a certificate is missing, unreadable or rejected. Waiting
        // would not help.
        sqlx::Error::Io(error) => !matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidData
        ),
        // If a proxy closes the connection while the driver is requesting TLS, the driver reports a
        // protocol error instead of an I/O error.
        sqlx::Error::Protocol(text) => text.contains("SSLRequest: 0x00"),
        sqlx::Error::Database(refusal) => {
            let is_full = refusal.code().as_deref() == Some("53300")
                || FULL.iter().any(|text| refusal.message().contains(text));
            is_full || is_shutdown(error) || is_read_only(error)
        }
        _ => false,
    }
}
