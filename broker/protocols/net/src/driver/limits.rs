//! The limits of a connection, which are the same for all protocols.

use std::time::Duration;

use corriere_socket::SMALL_FRAME_BYTES;

use crate::stream::CLOSE_LINGER;

/// The limits of each connection. The broker stops reading from a connection while it exceeds a
/// size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum total size of the pending sends that nothing but TCP can slow, because the client
    /// neither waits for a response nor has a flow control window. Default: 2 MiB.
    pub max_async_send_bytes: usize,
    /// Maximum total size of all other pending commands. Default: 32 MiB.
    pub max_request_bytes: usize,
    /// Maximum size of the output that waits behind the write in progress. Default: 1 MiB.
    pub max_output_bytes: usize,
    /// Time without progress after which the broker closes a connection that is deadlocked, or that
    /// holds memory for which other connections wait. Default: 30 s.
    pub stall_timeout: Duration,
    /// How long a socket stays open after a fatal error, so that the client can read the error.
    /// Default: 2 s.
    pub close_linger: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_async_send_bytes: 2 * 1024 * 1024,
            max_request_bytes: 32 * 1024 * 1024,
            max_output_bytes: 1024 * 1024,
            stall_timeout: Duration::from_secs(30),
            close_linger: CLOSE_LINGER,
        }
    }
}

/// Parses the URL option `wireFormat.maxFrameSize`, which is a number of bytes.
///
/// # Errors
/// Returns a description of the valid values unless `value` is a number of at least
/// [`SMALL_FRAME_BYTES`].
pub fn parse_max_frame_size(value: &str) -> Result<usize, &'static str> {
    value
        .parse()
        .ok()
        .filter(|size| *size >= SMALL_FRAME_BYTES)
        .ok_or("at least 65536 bytes")
}
