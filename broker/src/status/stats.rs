//! Per-destination message statistics.

use easy_ext::ext;

/// The message counters of a destination since the broker started.
///
/// The counters of a topic are the sums over its subscriptions.
///
/// The counters always balance: [`Self::total_in`] = [`Self::total_out`] + `pending`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DestinationStats {
    /// Messages recovered from the store at startup.
    pub recovered: u64,
    /// Messages sent to the destination.
    pub enqueued: u64,
    /// Messages moved to this destination from another destination, such as dead letters. A
    /// scheduled message is also counted here when it is delivered.
    pub moved_in: u64,
    /// Messages acknowledged by consumers.
    pub acknowledged: u64,
    /// Messages that expired.
    pub expired: u64,
    /// Messages dead-lettered after a delivery failure.
    pub dead_lettered: u64,
    /// Messages that were dropped by policy, or that were still unconsumed when their topic
    /// subscription closed.
    pub discarded: u64,
    /// Messages dropped by the `drop_oldest` policy or a subscriber's pending limit.
    pub evicted: u64,
    /// Messages purged by an operator.
    pub purged: u64,
    /// Messages moved to another destination by an operator.
    pub moved_out: u64,
    /// The number of messages that the destination holds now. This includes messages that are
    /// dispatched to a consumer or are waiting for redelivery.
    pub pending: u64,
    /// Pending messages that are currently dispatched to a consumer.
    pub in_flight: u64,
    /// Number of redeliveries. Not included in [`Self::total_in`] or [`Self::total_out`].
    pub redelivered: u64,
    /// Messages dropped on arrival as duplicates. Not included in [`Self::total_in`] or
    /// [`Self::total_out`].
    pub duplicates: u64,
}

impl DestinationStats {
    /// Returns the number of messages that entered the destination.
    #[must_use]
    pub fn total_in(&self) -> u64 {
        self.recovered + self.enqueued + self.moved_in
    }

    /// Returns the number of messages that left the destination.
    #[must_use]
    pub fn total_out(&self) -> u64 {
        self.acknowledged
            + self.expired
            + self.dead_lettered
            + self.discarded
            + self.evicted
            + self.purged
            + self.moved_out
    }

    /// Marks all pending messages as discarded.
    pub(crate) fn discard_all(&mut self) {
        self.discarded += std::mem::take(&mut self.pending);
        self.in_flight = 0;
    }

    /// Adds each count in `other` to the corresponding count in `self`.
    pub(crate) fn add(&mut self, other: &Self) {
        self.recovered += other.recovered;
        self.enqueued += other.enqueued;
        self.moved_in += other.moved_in;
        self.acknowledged += other.acknowledged;
        self.expired += other.expired;
        self.dead_lettered += other.dead_lettered;
        self.discarded += other.discarded;
        self.evicted += other.evicted;
        self.purged += other.purged;
        self.moved_out += other.moved_out;
        self.pending += other.pending;
        self.in_flight += other.in_flight;
        self.redelivered += other.redelivered;
        self.duplicates += other.duplicates;
    }
}

/// The methods of [`DestinationStats`] that only Corriere's own crates call.
#[ext(DestinationStatsInternals)]
pub impl DestinationStats {
    /// Returns `true` if the counters balance: every message that entered the destination has
    /// either left or is still pending.
    fn are_conserved(&self) -> bool {
        self.total_in() == self.total_out() + self.pending
    }
}
