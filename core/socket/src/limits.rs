//! The sizes and times that are the same for all connections.

use std::time::Duration;

/// The size up to which a frame needs no memory from its user's budget, so that acks and other
/// small commands never wait. It is also the frame size limit until a client has authenticated.
pub const SMALL_FRAME_BYTES: usize = 64 * 1024;

/// The size up to which a connection's pending commands, or its unwritten responses, are not
/// charged to its user. Ordinary traffic therefore takes no shared lock, and is not slowed when the
/// user's budget is full.
pub const UNMETERED_BYTES: usize = 256 * 1024;

/// The time without traffic after which a connection frees its buffers. Freeing them at once would
/// cost an allocation per request.
pub(super) const BUFFER_RETENTION: Duration = Duration::from_secs(1);

/// Returns the amount to charge for `bytes`. It is rounded so that it rarely changes, because each
/// change takes the budget's lock.
#[must_use]
pub fn metered(bytes: usize) -> usize {
    if bytes <= UNMETERED_BYTES {
        0
    } else {
        bytes.next_multiple_of(SMALL_FRAME_BYTES)
    }
}
