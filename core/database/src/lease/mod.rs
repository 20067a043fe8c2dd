//! The rules for leases, which the PostgreSQL provider and the data sources share. The rules do no
//! I/O.
//!
//! A *lease* is a database row that its holder renews regularly. The lease ends only when somebody
//! deletes the row, so only the database knows whether the lease is still valid. The rules decide
//! what a holder may do between two answers from the database, and when another instance may delete
//! the row.
//!
//! The rules do not distinguish between kinds of failure. A lost socket, for example, matters only
//! if it delays the next renewal. The database's clock can jump, so each instance measures time
//! with its own monotonic clock.

#[cfg(test)]
mod simulation;
mod thread;

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

pub use self::thread::run_on_own_thread;

const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a holder keeps starting work without a successful renewal.
///
/// Without this limit, a long lease would hide an outage from the health checks.
const MAX_TIME_UNTIL_DOUBT: Duration = Duration::from_secs(6);
const MAX_MISSED_LEASES: u32 = 6;

/// Returns the time between two renewals of a lease.
#[must_use]
pub fn renewal_interval(length: Duration) -> Duration {
    (length / 5).min(MAX_RENEWAL_INTERVAL)
}

/// Returns how long a renewal may go unanswered before a second renewal starts in parallel, on a
/// new connection.
#[must_use]
pub fn patience(length: Duration) -> Duration {
    2 * renewal_interval(length)
}

/// Returns the longest gap between renewals that still counts as on time.
///
/// The gap is measured from sending one renewal to receiving the answer to the next renewal. After
/// an outage, a live instance also renews within this time.
#[must_use]
pub fn max_gap(length: Duration) -> Duration {
    renewal_interval(length) + patience(length)
}

/// Returns how long a lease must be overdue (see [`LeaseRow::missed_for`]) before any instance may
/// end it.
///
/// Normally, an instance must watch a lease for the lease's whole length before ending it.
/// Instances that keep crashing never live that long, so without this limit they would never take
/// over from each other.
#[must_use]
pub fn max_missed(length: Duration) -> Duration {
    length.saturating_mul(MAX_MISSED_LEASES)
}

/// A holder's latest successful renewal of its own lease.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    /// The length of the lease.
    pub length: Duration,
    /// When the latest successful renewal was sent. No other instance can have seen the renewal
    /// before this time.
    pub sent_at: Instant,
}

impl Renewal {
    /// Returns the time from which the holder must not start new work. This time is well before any
    /// other instance can end the lease.
    #[must_use]
    pub fn in_doubt_from(&self) -> Instant {
        self.sent_at + (self.length * 4 / 5).min(MAX_TIME_UNTIL_DOUBT)
    }

    /// Returns whether `now` has reached [`Self::in_doubt_from`].
    #[must_use]
    pub fn is_in_doubt(&self, now: Instant) -> bool {
        now >= self.in_doubt_from()
    }

    /// Returns the time at which the holder cancels work that must never run on two instances at
    /// once.
    ///
    /// The last tenth of the lease is left for the cancellation to complete.
    #[must_use]
    pub fn expiring_from(&self) -> Instant {
        self.sent_at + self.length / 10 * 9
    }
}

/// The row of a lease. An instance reads the rows of the other instances each time that it renews
/// its own lease.
#[derive(Clone, Debug)]
pub struct LeaseRow<Id> {
    /// The row's key.
    pub id: Id,
    /// A value that changes with each renewal. End the lease only if it still has this value.
    pub version: i64,
    /// The length of the lease.
    pub length: Duration,
    /// How long the lease has been known to be overdue, by the database's clock.
    ///
    /// The time starts when an instance first notices that a whole lease length has passed without
    /// a renewal. An outage that has prevented the renewal does not count.
    pub missed_for: Duration,
}

/// Tracks the renewals of an instance's own lease, and watches the leases of the other instances.
///
/// Call [`Self::on_renewed`] after each successful renewal.
#[derive(Debug)]
pub struct LeaseMonitor<Id> {
    own: Renewal,
    /// The time since which every renewal of this instance has been on time.
    on_time_since: Instant,
    /// The leases of the other instances, each with the time at which its current version was first
    /// seen.
    others: HashMap<Id, (LeaseRow<Id>, Instant)>,
}

impl<Id: Clone + Eq + Hash> LeaseMonitor<Id> {
    /// Creates the monitor for an instance that has just acquired a lease of the given `length`.
    #[must_use]
    pub fn new(length: Duration, now: Instant) -> Self {
        Self {
            own: Renewal {
                length,
                sent_at: now,
            },
            on_time_since: now,
            others: HashMap::new(),
        }
    }

    /// Returns the instance's latest renewal.
    #[must_use]
    pub fn own(&self) -> Renewal {
        self.own
    }

    /// Returns whether any other holder had a lease at the time of the latest renewal.
    #[must_use]
    pub fn has_others(&self) -> bool {
        !self.others.is_empty()
    }

    /// Records a successful renewal that was sent at `sent_at`.
    ///
    /// `others` contains the leases of the other instances, as listed in the database's answer.
    pub fn on_renewed(&mut self, sent_at: Instant, now: Instant, others: Vec<LeaseRow<Id>>) {
        if !self.is_on_time(now) {
            self.on_time_since = now;
        }
        self.own.sent_at = self.own.sent_at.max(sent_at);

        let previous = std::mem::take(&mut self.others);
        for row in others {
            let since = match previous.get(&row.id) {
                Some((known, since)) if known.version == row.version => *since,
                _ => now,
            };
            self.others.insert(row.id.clone(), (row, since));
        }
    }

    /// Returns the leases that this instance may end.
    ///
    /// A missing renewal does not prove that the holder is dead, because nobody can renew during an
    /// outage or while a connection pooler is full. This instance therefore ends a lease only if
    /// its own renewals have been on time for the whole length of that lease. Those renewals prove
    /// that the database was available. The proof is not needed once a lease has been overdue for
    /// [`max_missed`].
    #[must_use]
    pub fn lapsed(&self, now: Instant) -> Vec<LeaseRow<Id>> {
        let mut lapsed = Vec::new();
        for (row, unchanged_since) in self.others.values() {
            let has_witnessed = self.is_on_time(now)
                && self.own.sent_at >= self.on_time_since + row.length
                && now >= *unchanged_since + row.length;
            if has_witnessed || row.missed_for >= max_missed(row.length) {
                lapsed.push(row.clone());
            }
        }
        lapsed
    }

    fn is_on_time(&self, now: Instant) -> bool {
        now <= self.own.sent_at + max_gap(self.own.length)
    }
}
