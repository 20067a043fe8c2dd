//! Acknowledgement modes for listeners.

use std::fmt;
use std::str::FromStr;

use corriere_core::AcknowledgeMode;
use thiserror::Error;

/// Determines when a listener's message is acknowledged.
///
/// The container never acknowledges a message before the handler returns `Ok`. If the handler
/// returns `Err` or panics, an unacknowledged message is released for redelivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckMode {
    /// `ack = "auto"`: the container acknowledges when the handler returns `Ok`.
    #[default]
    Auto,
    /// `ack = "client"`: like `auto`, but the handler may acknowledge early by calling
    /// `Delivery::acknowledge`. The call acknowledges only the current message.
    Client,
    /// `ack = "dups_ok"`: like `auto`, but messages from topics are acknowledged in batches. The
    /// most recently processed messages may therefore be redelivered after a crash.
    DupsOk,
    /// `ack = "individual"`: like `client`, but uses a session in individual acknowledge mode.
    Individual,
    /// `ack = "transacted"`: the container commits when the handler returns `Ok`. The transaction
    /// includes all sends on the session.
    Transacted,
    /// `ack = "manual"`: the application must call `Delivery::acknowledge` for each message. The
    /// call may be made after the handler has returned.
    Manual,
}

impl AckMode {
    /// Returns the JMS acknowledge mode of the listener's session.
    #[must_use]
    pub fn session_mode(self) -> AcknowledgeMode {
        match self {
            Self::Auto => AcknowledgeMode::Auto,
            Self::Client | Self::Manual => AcknowledgeMode::Client,
            Self::DupsOk => AcknowledgeMode::DupsOk,
            Self::Individual => AcknowledgeMode::Individual,
            Self::Transacted => AcknowledgeMode::Transacted,
        }
    }
}

impl fmt::Display for AckMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Client => "client",
            Self::DupsOk => "dups_ok",
            Self::Individual => "individual",
            Self::Transacted => "transacted",
            Self::Manual => "manual",
        })
    }
}

impl FromStr for AckMode {
    type Err = AckModeError;

    fn from_str(text: &str) -> Result<Self, AckModeError> {
        match text {
            "auto" => Ok(Self::Auto),
            "client" => Ok(Self::Client),
            "dups_ok" => Ok(Self::DupsOk),
            "individual" => Ok(Self::Individual),
            "transacted" => Ok(Self::Transacted),
            "manual" => Ok(Self::Manual),
            _ => Err(AckModeError {
                found: text.to_owned(),
            }),
        }
    }
}

/// An error from parsing an [`AckMode`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error(
    "`{found}` is not an acknowledge mode; expected `auto`, `client`, `dups_ok`, `individual`, `transacted` or `manual`"
)]
#[non_exhaustive]
pub struct AckModeError {
    /// The invalid input.
    pub found: String,
}
