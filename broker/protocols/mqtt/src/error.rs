//! Errors, with the MQTT 5 reason code that reports each to the client.

use corriere_broker_net::driver;
use corriere_core::provider::ProviderError;
use rmqtt_codec::error::DecodeError;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// The reason codes of MQTT 5, section 2.4. Each packet type allows only some of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Code {
    Unspecified = 0x80,
    MalformedPacket = 0x81,
    ProtocolError = 0x82,
    UnsupportedVersion = 0x84,
    InvalidClientId = 0x85,
    BadCredentials = 0x86,
    NotAuthorized = 0x87,
    Unavailable = 0x88,
    Busy = 0x89,
    BadAuthenticationMethod = 0x8C,
    KeepAliveTimeout = 0x8D,
    TakenOver = 0x8E,
    InvalidFilter = 0x8F,
    InvalidTopic = 0x90,
    InvalidAlias = 0x94,
    PacketTooLarge = 0x95,
    QuotaExceeded = 0x97,
    InvalidPayload = 0x99,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) text: String,
    /// Whether to close the socket without an answer, so that the client tries again or fails over.
    pub(crate) is_silent: bool,
}

impl Error {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            is_silent: false,
        }
    }

    pub(crate) fn silent(text: impl Into<String>) -> Self {
        Self {
            is_silent: true,
            ..Self::new(Code::Unavailable, text)
        }
    }

    /// Returns the code as a reason of one packet type, or `fallback` if that type does not allow
    /// it.
    pub(crate) fn reason<T: TryFrom<u8>>(&self, fallback: T) -> T {
        T::try_from(self.code as u8).unwrap_or(fallback)
    }
}

impl From<ProviderError> for Error {
    fn from(error: ProviderError) -> Self {
        let code = match &error {
            _ if error.ends_connection() => return Self::silent(error.to_string()),
            _ if error.is_resource_exhausted() => Code::QuotaExceeded,
            ProviderError::Security { .. } => Code::NotAuthorized,
            ProviderError::ClientIdInUse { .. } => Code::InvalidClientId,
            ProviderError::InvalidDestination { .. } => Code::InvalidTopic,
            ProviderError::LoginUnavailable { .. }
            | ProviderError::SubscriptionInUse { .. }
            | ProviderError::Store { .. } => Code::Unavailable,
            _ => Code::Unspecified,
        };
        Self::new(code, error.to_string())
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        let code = match error {
            DecodeError::InvalidProtocol | DecodeError::UnsupportedProtocolLevel => {
                Code::UnsupportedVersion
            }
            DecodeError::InvalidClientId => Code::InvalidClientId,
            _ => Code::MalformedPacket,
        };
        Self::new(code, format!("invalid packet: {error}"))
    }
}

impl From<driver::Error> for Error {
    fn from(error: driver::Error) -> Self {
        match error {
            driver::Error::Closed
            | driver::Error::Truncated
            | driver::Error::Read(_)
            | driver::Error::Write(_) => Self::silent(error.to_string()),
            driver::Error::Inactive(_) => Self::new(Code::KeepAliveTimeout, error.to_string()),
            _ => Self::new(Code::QuotaExceeded, error.to_string()),
        }
    }
}
