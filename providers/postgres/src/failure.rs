//! Classifies the errors of the database.

use std::borrow::Cow;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_database::{is_unavailable, pooler_advice};
use thiserror::Error;

/// The broker's name in errors and logs.
pub(crate) const NAME: &str = "PostgreSQL";

/// The SQLSTATE with which our functions report that a lease has ended.
pub(crate) const LEASE_ENDED: &str = "CQ001";
const READ_ONLY: &str = "25006";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

#[derive(Debug, Error)]
pub(crate) enum Failure {
    #[error("{}{}", .0, pooler_advice(.0))]
    Sql(#[from] sqlx::Error),
    #[error("the database did not answer within {0:?}")]
    Timeout(Duration),
    #[error("the database accepts only read-only sessions")]
    ReadOnly,
    /// The database is not one that the provider can use.
    #[error("{0}")]
    Unusable(String),
    #[error(transparent)]
    Login(ProviderError),
}

impl Failure {
    fn code(&self) -> Option<Cow<'_, str>> {
        if let Self::Sql(sqlx::Error::Database(error)) = self {
            error.code()
        } else {
            None
        }
    }

    fn has_code(&self, prefixes: &[&str]) -> bool {
        self.code()
            .is_some_and(|code| prefixes.iter().any(|prefix| code.starts_with(prefix)))
    }

    /// Returns whether the database connection has become unusable. In that case, it is unknown
    /// whether the statement has taken effect.
    pub(crate) fn ends_session(&self) -> bool {
        match self {
            Self::Sql(sqlx::Error::Encode(_)) => false,
            // These SQLSTATE classes concern connections, logins, missing databases, shutdowns and
            // prepared statements. 53300 is "too many connections".
            Self::Sql(sqlx::Error::Database(_)) => {
                self.has_code(&["08", "28", "3D", "57P", "26", "42P05", "53300", READ_ONLY])
            }
            _ => true,
        }
    }

    /// Returns whether a pooler lacks a setting.
    pub(crate) fn is_pooler_misconfigured(&self) -> bool {
        matches!(self, Self::Sql(error) if !pooler_advice(error).is_empty())
    }

    /// Returns whether the database may accept the same request later, without a change to the
    /// configuration.
    pub(crate) fn is_unavailable(&self) -> bool {
        match self {
            Self::Sql(error) => is_unavailable(error),
            Self::Timeout(_) | Self::ReadOnly => true,
            Self::Unusable(_) | Self::Login(_) => false,
        }
    }

    /// Returns whether the database has confirmed that this client's lease has ended, or that the
    /// schema, a table or a function has been dropped. The client then no longer owns the messages
    /// that it had claimed.
    pub(crate) fn ends_lease(&self) -> bool {
        // The other codes mean that the schema, a table or a function has been dropped.
        self.has_code(&[LEASE_ENDED, "3F", "42P01", "42883"])
    }

    /// Returns whether the database connection or the lease has ended. Neither is the fault of a
    /// message.
    ///
    /// If only the database connection has ended, the caller can retry the statement on another
    /// connection of the pool. A caller that gives up instead must end the provider connection, so
    /// that the application reconnects. `Client::error` does this.
    pub(crate) fn is_outage(&self) -> bool {
        self.ends_session() || self.ends_lease()
    }

    /// Returns whether the statement was rolled back to resolve a deadlock.
    pub(crate) fn is_conflict(&self) -> bool {
        self.has_code(&["40001", "40P01"])
    }

    /// Returns whether the statement was rolled back for lack of space or time, or by an I/O error,
    /// so that it may succeed later.
    pub(crate) fn is_back_pressure(&self) -> bool {
        self.is_conflict() || self.has_code(&["53", "58", "55P03", "57014"])
    }

    pub(crate) fn is_claim_lost(&self) -> bool {
        self.has_code(&[LEASE_ENDED])
    }

    pub(crate) fn is_lock_timeout(&self) -> bool {
        self.has_code(&["55P03"])
    }

    pub(crate) fn is_denied(&self) -> bool {
        self.has_code(&["28", INSUFFICIENT_PRIVILEGE])
    }

    /// Converts the failure of an attempt to connect to `url`.
    pub(crate) fn into_connect_error(self, url: &str) -> ProviderError {
        match self {
            Self::Login(error) => error,
            _ if self.is_denied() => ProviderError::Security {
                reason: format!("`{url}`: {self}"),
            },
            _ => ProviderError::Unreachable {
                url: url.to_owned(),
                reason: self.to_string(),
            },
        }
    }
}

/// Creates the error for a request that can never succeed.
pub(crate) fn rejected(reason: impl Into<String>) -> ProviderError {
    ProviderError::Remote {
        exception: NAME.to_owned(),
        reason: reason.into(),
    }
}
