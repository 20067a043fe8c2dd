//! Results of admin operations on a queue.

/// The number of messages affected by a purge, retry, move or copy, by outcome.
///
/// `matched` is the sum of `done`, `skipped`, `without_destination` and `rejected_full`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OperationCounts {
    /// Messages that were in the queue when the operation started and matched the filter.
    pub matched: u64,
    /// Number of messages that were purged, moved or copied.
    pub done: u64,
    /// Messages that were skipped because they had been dispatched to a consumer, were part of an
    /// open transaction, were waiting to be dead-lettered, or had already been removed.
    pub skipped: u64,
    /// Messages left in the queue because there was nowhere to send them. This happens if a dead
    /// letter has no original destination, if the target topic has no subscribers, or if the target
    /// is a deleted temporary destination.
    pub without_destination: u64,
    /// Messages left in place because the store or memory was full.
    pub rejected_full: u64,
    /// Messages that could not be read from the store, so the filter was not applied to them.
    pub unreadable: u64,
}

impl OperationCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.matched += other.matched;
        self.done += other.done;
        self.skipped += other.skipped;
        self.without_destination += other.without_destination;
        self.rejected_full += other.rejected_full;
        self.unreadable += other.unreadable;
    }
}
