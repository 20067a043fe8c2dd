//! Maps errors to Java exception classes that all OpenWire clients recognise.

use std::fmt;
use std::fmt::Display;

use corriere_activemq::conversion::ConversionError;
use corriere_activemq::durable;
use corriere_activemq::extensions::{ExtensionError, FULL_PREFIX, truncate};
use corriere_activemq::structures::{JavaException, Throwable};
use corriere_core::DestinationError;
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::text::Escaped;

/// The exception sent to a client whose command was rejected.
#[derive(Clone, Debug)]
pub(super) struct Rejection(Throwable);

impl Rejection {
    pub(super) fn new(class: JavaException, reason: impl Display) -> Self {
        Self(Throwable::new(class, truncate(&reason.to_string())))
    }

    /// Creates a `JMSException` with the message "`feature` are not supported". `feature` must
    /// therefore be a plural noun.
    pub(super) fn unsupported(feature: &str) -> Self {
        Self::new(
            JavaException::Jms,
            format_args!("{feature} are not supported"),
        )
    }

    /// Creates a rejection that the client receives as an `IllegalStateException`.
    pub(super) fn illegal_state(reason: impl Display) -> Self {
        Self::new(JavaException::IllegalState, reason)
    }

    /// Creates the `XAException` for a failed XA request.
    pub(super) fn xa(error: &ProviderError) -> Self {
        let reason = match error {
            ProviderError::Xa { reason, .. } => reason.clone(),
            other => other.to_string(),
        };
        Self(Throwable::xa_error(
            error.xa_code() as i32,
            truncate(&reason),
        ))
    }

    pub(super) fn into_throwable(self) -> Throwable {
        self.0
    }
}

impl Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The reason may quote the client, and this form is logged.
        Escaped(self.0.message.as_deref().unwrap_or(&self.0.class)).fmt(f)
    }
}

impl From<ProviderError> for Rejection {
    fn from(error: ProviderError) -> Self {
        if let Some((class, message)) = durable::to_exception(&error) {
            return Self::new(class, message);
        }
        let class = match &error {
            ProviderError::Security { reason } => {
                return Self::new(JavaException::Security, reason);
            }
            ProviderError::Unsupported(Capability::Authentication) => JavaException::Security,
            ProviderError::Unsupported(Capability::Selectors) => JavaException::InvalidSelector,
            ProviderError::ConnectionLost
            | ProviderError::Stopped { .. }
            | ProviderError::Unreachable { .. } => JavaException::ConnectionFailed,
            ProviderError::NotFound { .. }
            | ProviderError::AlreadyExists { .. }
            | ProviderError::NotPrepared { .. } => JavaException::IllegalState,
            ProviderError::InvalidDestination { .. } => JavaException::InvalidDestination,
            ProviderError::InvalidMessage(_) => JavaException::MessageFormat,
            ProviderError::ClientIdInUse { .. } => JavaException::InvalidClientId,
            _ if error.is_resource_exhausted() => JavaException::ResourceAllocation,
            ProviderError::RolledBack { is_full: true, .. } => {
                return Self::new(
                    JavaException::TransactionRolledBack,
                    format_args!("{FULL_PREFIX}{error}"),
                );
            }
            ProviderError::RolledBack { .. } => JavaException::TransactionRolledBack,
            _ => JavaException::Jms,
        };
        Self::new(class, error)
    }
}

impl From<DestinationError> for Rejection {
    fn from(error: DestinationError) -> Self {
        Self::new(JavaException::InvalidDestination, error)
    }
}

impl From<ConversionError> for Rejection {
    fn from(error: ConversionError) -> Self {
        let class = match &error {
            ConversionError::Destination { .. } => JavaException::InvalidDestination,
            _ => JavaException::MessageFormat,
        };
        Self::new(class, error)
    }
}

impl From<ExtensionError> for Rejection {
    fn from(error: ExtensionError) -> Self {
        Self::new(JavaException::Jms, error)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn provider_errors_map_to_jms_exception_classes() {
        let class = |error: ProviderError| Rejection::from(error).into_throwable().exception();
        let full = ProviderError::StoreFull {
            message_id: "ID:p:1".to_owned(),
            destination: "queue://orders".to_owned(),
            waited: Duration::ZERO,
            reason: "40 of 40 segments are in use".to_owned(),
        };
        let in_use = ProviderError::ClientIdInUse {
            client_id: "a".to_owned(),
            holder: "b".to_owned(),
        };
        assert_eq!(class(full), Some(JavaException::ResourceAllocation));
        assert_eq!(class(in_use), Some(JavaException::InvalidClientId));
        assert_eq!(
            class(ProviderError::Unsupported(Capability::Selectors)),
            Some(JavaException::InvalidSelector)
        );
        assert_eq!(
            class(ProviderError::Unsupported(Capability::Authentication)),
            Some(JavaException::Security)
        );
        assert_eq!(
            class(ProviderError::Unsupported(Capability::Browse)),
            Some(JavaException::Jms)
        );
        assert_eq!(
            class(ProviderError::ConnectionLost),
            Some(JavaException::ConnectionFailed)
        );
    }

    #[test]
    fn long_exception_message_is_truncated() {
        let rejection = Rejection::illegal_state("é".repeat(60_000));
        assert!(rejection.into_throwable().message.unwrap().len() <= 16_000);
    }
}
