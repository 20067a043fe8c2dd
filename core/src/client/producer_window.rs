//! Flow control for asynchronous sends.
//!
//! A producer's window starts closed, so its first send waits for the broker. Each confirmed send opens the
//! window, and the following sends return without waiting until they have used it up. The broker accepts a
//! producer's messages in order, so a confirmation also shows that no earlier message is still blocked.

use parking_lot::Mutex;

/// The least that a message counts against the window, which also bounds the number of small messages.
const MIN_MESSAGE_BYTES: usize = 1024;

/// The number of bytes that a producer may still send without waiting for the broker.
#[derive(Debug, Default)]
pub(super) struct ProducerWindow(Mutex<usize>);

impl ProducerWindow {
    pub(super) fn open(&self, bytes: usize) {
        *self.0.lock() = bytes;
    }

    /// Reserves space for a message. If the message does not fit, closes the window and returns `false`.
    pub(super) fn try_reserve(&self, bytes: usize) -> bool {
        let mut available = self.0.lock();
        let remaining = available.checked_sub(bytes.max(MIN_MESSAGE_BYTES));
        *available = remaining.unwrap_or(0);
        remaining.is_some()
    }
}
