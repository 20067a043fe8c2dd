//! Connection-level errors.

use std::io;
use std::time::Duration;

use thiserror::Error;

use crate::codec::negotiation::NegotiationError;
use crate::codec::{DecodeError, EncodeError, FrameError};

/// An error that ends a connection.
#[derive(Debug, Error)]
pub enum LinkError {
    /// The peer closed the connection between two frames.
    #[error("connection closed by peer")]
    Closed,
    /// The peer closed the connection in the middle of a frame.
    #[error("connection closed by peer in the middle of a frame")]
    Truncated,
    /// The peer has missed a deadline.
    #[error("{0}")]
    Timeout(corriere_socket::Error),
    #[error("peer did not send its wire format (WireFormatInfo) within {limit:?}")]
    HandshakeTimeout { limit: Duration },
    #[error("expected WireFormatInfo as the first command, got {found}")]
    NotWireFormat { found: &'static str },
    #[error("peer is not using OpenWire; this looks like {protocol}")]
    OtherProtocol { protocol: &'static str },
    #[error(transparent)]
    Negotiation(#[from] NegotiationError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<corriere_socket::Error> for LinkError {
    fn from(error: corriere_socket::Error) -> Self {
        match error {
            corriere_socket::Error::Closed => Self::Closed,
            corriere_socket::Error::Truncated => Self::Truncated,
            corriere_socket::Error::Read(error) | corriere_socket::Error::Write(error) => {
                Self::Io(error)
            }
            error => Self::Timeout(error),
        }
    }
}
