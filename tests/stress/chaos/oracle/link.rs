//! The oracle's view of one client connection.

use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

/// One connection between a client and a broker instance.
#[derive(Debug)]
pub(crate) struct Link {
    /// The name that identifies the client in violation reports.
    pub(crate) label: String,
    /// Identifies the broker instance that accepted the connection. The generation increases with
    /// every broker restart.
    pub(crate) generation: u64,
    status: AtomicU8,
}

const OPEN: u8 = 0;
/// The connection closed gracefully, so the broker received all of its commands.
const CLOSED: u8 = 1;
/// The connection was lost, so the broker may not have received its last commands.
const LOST: u8 = 2;

impl Link {
    pub(crate) fn new(label: String, generation: u64) -> Self {
        Self {
            label,
            generation,
            status: AtomicU8::new(OPEN),
        }
    }

    /// Records that the connection is about to close gracefully.
    pub(crate) fn mark_closed(&self) {
        // A lost link stays lost.
        _ = self
            .status
            .compare_exchange(OPEN, CLOSED, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Records that the connection is about to be killed.
    pub(crate) fn mark_lost(&self) {
        self.status.store(LOST, Ordering::SeqCst);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.status.load(Ordering::SeqCst) == OPEN
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.status.load(Ordering::SeqCst) == LOST
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = if self.is_lost() { ", lost" } else { "" };
        write!(
            f,
            "{} in generation {}{status}",
            self.label, self.generation
        )
    }
}
