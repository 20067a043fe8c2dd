//! The errors that the broker reports in an `ERROR` frame.

use corriere_broker_net::mapping::MappingError;
use corriere_core::provider::ProviderError;
use corriere_core::text::Escaped;
use corriere_core::{DestinationError, SelectorError};

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// An error that is reported to the client in an `ERROR` frame.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
// The message may quote the client, and this form is logged.
#[error("{}", Escaped(.message))]
pub(crate) struct Error {
    pub(crate) message: String,
    /// The `receipt` header of the frame that caused the error.
    pub(crate) receipt: Option<String>,
    /// The STOMP versions that the broker supports, if the client offered none of them.
    pub(crate) versions: Option<&'static str>,
    /// Whether the broker is stopping or has failed. No `ERROR` frame is sent then, because clients
    /// reconnect after a closed socket but take that frame for a rejection.
    pub(crate) is_silent: bool,
}

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            receipt: None,
            versions: None,
            is_silent: false,
        }
    }

    pub(crate) fn silent(message: impl Into<String>) -> Self {
        Self {
            is_silent: true,
            ..Self::new(message)
        }
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        match error {
            ProviderError::NoClientId { .. } => {
                Self::new("a durable subscription requires the `client-id` header in CONNECT")
            }
            error if error.ends_connection() => Self::silent(error.to_string()),
            error => Self::new(error.to_string()),
        }
    }
}

macro_rules! error_from {
    ($($source:ty),*) => {$(
        impl From<$source> for Error {
            fn from(error: $source) -> Self {
                Self::new(error.to_string())
            }
        }
    )*};
}

error_from!(DestinationError, MappingError, SelectorError);
