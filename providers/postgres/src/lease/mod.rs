//! The rules of an instance's lease. This module does no I/O.
//!
//! The database alone knows whether a lease stands. These rules decide what an instance may do between two answers. No
//! failure appears in them: a lost socket matters only if it delays the next renewal.

#[cfg(test)]
mod simulation;

use std::time::{Duration, Instant};

const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps a long lease from hiding an outage from the health checks.
const MAX_TIME_UNTIL_DOUBT: Duration = Duration::from_secs(6);
/// The number of its leases after which any instance may end a client that has been missed. Without this limit, instances
/// that keep crashing would never take over from each other.
const MAX_MISSED_LEASES: u32 = 6;

/// Returns the time between two renewals of a lease.
pub(crate) fn renewal_interval(length: Duration) -> Duration {
    (length / 5).min(MAX_RENEWAL_INTERVAL)
}

/// Returns how long a renewal may go unanswered before another one starts beside it, on a new connection.
pub(crate) fn patience(length: Duration) -> Duration {
    2 * renewal_interval(length)
}

/// Returns the longest time from one renewal to the answer of the next that is still on time. A living instance also
/// renews within this time after an outage.
pub(crate) fn max_gap(length: Duration) -> Duration {
    renewal_interval(length) + patience(length)
}

/// A client that has not renewed for a whole lease, by the database's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lapse {
    /// The length of that client's lease.
    pub(crate) length: Duration,
    /// The time since some instance first noticed. It excludes an outage that has caused the lapse.
    pub(crate) missed_for: Duration,
}

/// What an instance knows of its renewals. Call [`Self::on_renewed`] for each that succeeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    length: Duration,
    /// When the latest successful renewal was sent. The database has recorded a time that is not earlier.
    renewed_at: Instant,
    /// Since when every renewal has been on time.
    on_time_since: Instant,
}

impl Lease {
    pub(crate) fn new(length: Duration, now: Instant) -> Self {
        Self { length, renewed_at: now, on_time_since: now }
    }

    pub(crate) fn on_renewed(&mut self, sent_at: Instant, now: Instant) {
        if !self.is_on_time(now) {
            self.on_time_since = now;
        }
        self.renewed_at = sent_at;
    }

    /// Returns the time from which the instance must start no new work, well before anybody can end its lease.
    pub(crate) fn in_doubt_from(&self) -> Instant {
        self.renewed_at + (self.length * 4 / 5).min(MAX_TIME_UNTIL_DOUBT)
    }

    pub(crate) fn is_in_doubt(&self, now: Instant) -> bool {
        now >= self.in_doubt_from()
    }

    /// Returns whether this instance may end another's lease. Its own renewals must prove that the other could have
    /// renewed, which nobody can during an outage or behind a full pooler.
    pub(crate) fn may_end(&self, other: Lapse, now: Instant) -> bool {
        let is_witness = self.is_on_time(now) && self.renewed_at >= self.on_time_since + other.length;
        is_witness || other.missed_for >= other.length * MAX_MISSED_LEASES
    }

    fn is_on_time(&self, now: Instant) -> bool {
        now <= self.renewed_at + max_gap(self.length)
    }
}
