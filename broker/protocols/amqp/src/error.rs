//! The errors that the acceptor reports to clients.

use std::fmt::Display;

use corriere_core::provider::ProviderError;
use fe2o3_amqp_types::definitions::{self, ErrorCondition};
use serde_amqp::primitives::Symbol;

/// Maximum length of an error description. Longer descriptions are truncated, so that the error
/// fits in AMQP's minimum frame size.
const MAX_DESCRIPTION_BYTES: usize = 384;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// An AMQP error. Depending on where it occurs, it rejects a message, detaches a link or closes the
/// connection.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{description} ({})", condition.0)]
pub(crate) struct Error {
    pub(crate) condition: Condition,
    description: String,
}

/// A standard error condition (AMQP 1.0, sections 2.8.15 to 2.8.18 and 4.5.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Condition(&'static str);

impl Condition {
    pub(crate) const CONNECTION_FORCED: Self = Self("amqp:connection:forced");
    pub(crate) const DECODE_ERROR: Self = Self("amqp:decode-error");
    pub(crate) const FRAME_SIZE_TOO_SMALL: Self = Self("amqp:frame-size-too-small");
    pub(crate) const FRAMING_ERROR: Self = Self("amqp:connection:framing-error");
    pub(crate) const HANDLE_IN_USE: Self = Self("amqp:session:handle-in-use");
    pub(crate) const ILLEGAL_STATE: Self = Self("amqp:illegal-state");
    pub(crate) const INTERNAL_ERROR: Self = Self("amqp:internal-error");
    pub(crate) const INVALID_FIELD: Self = Self("amqp:invalid-field");
    pub(crate) const MESSAGE_SIZE_EXCEEDED: Self = Self("amqp:link:message-size-exceeded");
    pub(crate) const NOT_ALLOWED: Self = Self("amqp:not-allowed");
    pub(crate) const NOT_FOUND: Self = Self("amqp:not-found");
    pub(crate) const NOT_IMPLEMENTED: Self = Self("amqp:not-implemented");
    pub(crate) const RESOURCE_LIMIT_EXCEEDED: Self = Self("amqp:resource-limit-exceeded");
    pub(crate) const RESOURCE_LOCKED: Self = Self("amqp:resource-locked");
    pub(crate) const TRANSACTION_ROLLBACK: Self = Self("amqp:transaction:rollback");
    pub(crate) const TRANSFER_LIMIT_EXCEEDED: Self = Self("amqp:link:transfer-limit-exceeded");
    pub(crate) const UNATTACHED_HANDLE: Self = Self("amqp:session:unattached-handle");
    pub(crate) const UNAUTHORIZED_ACCESS: Self = Self("amqp:unauthorized-access");
    pub(crate) const UNKNOWN_TRANSACTION: Self = Self("amqp:transaction:unknown-id");

    /// Creates an error with this condition.
    #[cold]
    pub(crate) fn error(self, description: impl Display) -> Error {
        // The description may quote the client's input, and it is written to the log.
        let mut description = description.to_string().replace(char::is_control, " ");
        description.truncate(description.floor_char_boundary(MAX_DESCRIPTION_BYTES));
        Error {
            condition: self,
            description,
        }
    }
}

impl Error {
    /// Separates the error of a broker that has stopped, which must close the connection. A
    /// failover client reconnects after that, but passes a rejected message or a refused link on to
    /// the application.
    pub(crate) fn unless_fatal<T>(result: Result<T>) -> Result<Result<T>> {
        match result {
            Err(error) if error.condition == Condition::CONNECTION_FORCED => Err(error),
            result => Ok(result),
        }
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        let condition = match &error {
            ProviderError::Security { .. } => Condition::UNAUTHORIZED_ACCESS,
            ProviderError::Unsupported(_) => Condition::NOT_IMPLEMENTED,
            ProviderError::NotFound { .. }
            | ProviderError::InvalidDestination { .. }
            | ProviderError::UnknownSubscription { .. } => Condition::NOT_FOUND,
            ProviderError::ClientIdInUse { .. } | ProviderError::SubscriptionInUse { .. } => {
                Condition::RESOURCE_LOCKED
            }
            ProviderError::NoClientId { .. } => {
                return Condition::RESOURCE_LOCKED.error(
                    "a durable subscription requires a container id that no other connection uses",
                );
            }
            ProviderError::RolledBack { .. } => Condition::TRANSACTION_ROLLBACK,
            ProviderError::Store { .. } | ProviderError::LoginUnavailable { .. } => {
                Condition::INTERNAL_ERROR
            }
            _ if error.is_resource_exhausted() => Condition::RESOURCE_LIMIT_EXCEEDED,
            _ if error.ends_connection() => Condition::CONNECTION_FORCED,
            _ => Condition::NOT_ALLOWED,
        };
        condition.error(error)
    }
}

impl From<Error> for definitions::Error {
    fn from(error: Error) -> Self {
        let condition = ErrorCondition::Custom(Symbol::from(error.condition.0));
        Self {
            condition,
            description: Some(error.description),
            info: None,
        }
    }
}
