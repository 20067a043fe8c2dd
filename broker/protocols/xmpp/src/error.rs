//! The errors that the broker reports to a client.

use corriere_broker_net::driver;
use corriere_core::provider::ProviderError;
use corriere_core::text::Escaped;

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// An error that ends the stream.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
// The text may quote the client, and this form is logged.
#[error("{}", Escaped(.text))]
pub(crate) struct Error {
    /// The stream error condition of RFC 6120. `None` closes the socket without a word, because the
    /// client has gone or because it should reconnect.
    pub(crate) condition: Option<&'static str>,
    pub(crate) text: String,
}

impl Error {
    pub(crate) fn new(condition: &'static str, text: impl Into<String>) -> Self {
        Self {
            condition: Some(condition),
            text: text.into(),
        }
    }

    pub(crate) fn silent(text: impl Into<String>) -> Self {
        Self {
            condition: None,
            text: text.into(),
        }
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        if error.ends_connection() {
            Self::silent(error.to_string())
        } else {
            Self::new("undefined-condition", error.to_string())
        }
    }
}

impl From<driver::Error> for Error {
    fn from(error: driver::Error) -> Self {
        match error {
            driver::Error::Closed | driver::Error::Read(_) | driver::Error::Write(_) => {
                Self::silent(error.to_string())
            }
            driver::Error::Truncated => Self::new("not-well-formed", error.to_string()),
            _ => Self::new("policy-violation", error.to_string()),
        }
    }
}

/// An error that rejects one stanza and leaves the stream open.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// The stanza error condition of RFC 6120.
    pub(crate) condition: &'static str,
    pub(crate) text: String,
}

impl Rejection {
    pub(crate) fn new(condition: &'static str, text: impl Into<String>) -> Self {
        Self {
            condition,
            text: text.into(),
        }
    }

    /// Converts the broker's response to a stanza. Fails if the error ends the whole connection.
    pub(crate) fn from_provider(error: ProviderError) -> Result<Self> {
        let condition = match &error {
            ProviderError::Security { .. } => "forbidden",
            _ if error.ends_connection() => return Err(error.into()),
            _ if error.is_resource_exhausted() => "resource-constraint",
            _ => "not-allowed",
        };
        Ok(Self::new(condition, error.to_string()))
    }

    /// Returns the error type, which tells the client whether to retry.
    pub(crate) fn kind(&self) -> &'static str {
        match self.condition {
            "forbidden" => "auth",
            "resource-constraint" => "wait",
            "jid-malformed" => "modify",
            _ => "cancel",
        }
    }
}
