//! The interface through which a broker limits the memory of the large messages that it writes.

use std::task::{Context, Poll};

/// A memory limit that several [`Writer`](crate::Writer)s share.
pub trait OutputBudget: Send + Sync {
    /// Creates the meter of one writer. The writer calls this method before its first large
    /// message.
    fn meter(&self) -> Box<dyn OutputMeter>;
}

/// The memory that one writer holds in an [`OutputBudget`]. Dropping the meter frees it.
///
/// The writer *reserves* bytes before a message is encoded, and may have to wait for them. It then
/// reports the encoded output as *buffered* and frees the reservation.
pub trait OutputMeter: Send + Sync {
    /// Completes when `bytes` are reserved in total. Until then, the meter has a place in the queue
    /// of waiters.
    fn poll_reserve(&mut self, cx: &Context<'_>, bytes: usize) -> Poll<()>;

    /// Leaves the queue of waiters.
    fn stop_waiting(&mut self);

    /// Replaces the reservation and the buffered bytes by `bytes` buffered bytes.
    fn settle(&mut self, bytes: usize);

    /// Returns the number of reserved bytes.
    fn reserved(&self) -> usize;

    /// Returns the number of buffered bytes.
    fn buffered(&self) -> usize;

    /// Returns whether another connection is waiting for memory.
    fn is_contended(&self) -> bool;
}
