//! Flow control for asynchronous sends.
//!
//! The producer window is the number of bytes that a producer may send without waiting for the
//! broker. It starts at zero, so the first send is synchronous. The broker's response refills the
//! window, and later sends are asynchronous until the window is exhausted again.
//!
//! The broker accepts a producer's messages in order, so a response also proves that no earlier
//! send is still blocked.

use parking_lot::Mutex;

/// The minimum number of window bytes that a message consumes. This minimum limits how many small
/// messages can be in flight.
const MIN_MESSAGE_BYTES: usize = 1024;

/// The number of bytes that a producer may still send without waiting for the broker.
#[derive(Debug, Default)]
pub(super) struct ProducerWindow(Mutex<usize>);

impl ProducerWindow {
    pub(super) fn open(&self, bytes: usize) {
        *self.0.lock() = bytes;
    }

    /// Deducts a message's size from the window. If too few bytes remain, sets the window to zero
    /// and returns `false`.
    pub(super) fn try_reserve(&self, bytes: usize) -> bool {
        let mut available = self.0.lock();
        let remaining = available.checked_sub(bytes.max(MIN_MESSAGE_BYTES));
        *available = remaining.unwrap_or(0);
        remaining.is_some()
    }
}
