//! Why a login fails.

use corriere_core::provider::ProviderError;
use thiserror::Error;

/// The error returned when a client cannot be authenticated.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum AuthenticationError {
    /// The credentials are missing or wrong. The error does not reveal whether the user exists.
    #[error("user name or password is invalid")]
    Invalid,
    /// The login was rejected without checking the password, because this user has had too many
    /// failed logins from the same IP address.
    #[error(
        "too many failed authentication attempts; check the user name and password, and retry later"
    )]
    Throttled,
    /// A token or a certificate was rejected for the given reason.
    #[error("{0}")]
    Rejected(&'static str),
    /// The credentials could not be verified, because too many logins are waiting, or because the
    /// directory or the OIDC provider is unreachable. The client should retry.
    #[error("{0}")]
    Unavailable(&'static str),
}

impl From<AuthenticationError> for ProviderError {
    fn from(error: AuthenticationError) -> Self {
        match error {
            // Clients give up after a security error, but an outage is temporary.
            AuthenticationError::Unavailable(reason) => Self::LoginUnavailable {
                reason: reason.to_owned(),
            },
            _ => Self::Security {
                reason: error.to_string(),
            },
        }
    }
}
