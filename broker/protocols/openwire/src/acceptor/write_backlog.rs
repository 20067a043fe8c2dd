//! Measures the responses that wait for the writer task, so that the reader task can apply
//! backpressure.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The estimated size of a response or an advisory in the outbox, without the text of an exception.
pub(super) const ITEM_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct WriteBacklog {
    bytes: AtomicUsize,
    written: Notify,
}

impl WriteBacklog {
    pub(super) fn add(&self, bytes: usize) {
        if bytes > 0 {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, bytes: usize) {
        if bytes > 0 {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.written.notify_one();
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the backlog is so large that the client must have stopped reading.
    pub(super) fn is_overflowing(&self) -> bool {
        const MAX_ITEMS: usize = 65_536;
        self.bytes() > MAX_ITEMS * ITEM_BYTES
    }

    /// Waits for the writer task to write an item. Returns immediately if an item has been written
    /// since the last call.
    pub(super) async fn changed(&self) {
        self.written.notified().await;
    }
}
