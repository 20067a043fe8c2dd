//! The reasons why a connection ends.

use std::io;
use std::time::Duration;

/// The configuration key that limits a user's memory budget, for use in error messages.
pub const BUFFERED_BYTES_SETTING: &str = "broker.quotas.buffered_bytes";

/// An error that ends a connection.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The peer closed the connection, and the read buffer is empty.
    #[error("connection closed by peer")]
    Closed,
    /// The peer closed the connection, and the read buffer is not empty.
    #[error("connection closed by peer in the middle of a frame")]
    Truncated,
    /// Reading from the socket failed.
    #[error(transparent)]
    Read(io::Error),
    /// Writing to the socket failed. The writer discards all later output, but the protocol may go
    /// on to read what the peer has already sent.
    #[error(transparent)]
    Write(io::Error),
    /// The peer was silent for its [`IdleTimeout`](super::IdleTimeout).
    #[error("inactivity timeout: no data received for {0:?}")]
    Inactive(Duration),
    /// The peer missed the transfer deadline of a frame.
    #[error(
        "frame is arriving too slowly: received {received} bytes; expected at least {rate} bytes per second"
    )]
    SlowFrame {
        /// The number of bytes of the frame that have arrived.
        received: usize,
        /// The minimum rate in bytes per second.
        rate: usize,
    },
    /// The acks that could unblock the connection's sends are behind those sends on the socket.
    #[error(
        "sends have been blocked by flow control for {0:?} and prevent this connection's acknowledgements \
         from being read; use separate connections for sending and receiving"
    )]
    Deadlock(Duration),
    /// Blocked sends leave no memory for a frame, and the connection's acks are behind that frame.
    #[error(
        "blocked sends exceed the limit of {0} bytes ({BUFFERED_BYTES_SETTING}) and prevent this \
         connection's acknowledgements from being read"
    )]
    BudgetFull(usize),
    /// The peer sends requests but does not read the responses.
    #[error("the client has not read its responses for {0:?}")]
    ResponsesNotRead(Duration),
    /// The peer does not read a large message, and the user's other consumers wait for its memory.
    #[error(
        "the client has not read a large message for {0:?}, and other consumers are waiting for its memory \
         ({BUFFERED_BYTES_SETTING})"
    )]
    MessageNotRead(Duration),
}
