//! The rules of a lease, which the queues in PostgreSQL and the work in a data source share. The rules do no I/O.
//!
//! A lease is a row that its holder renews. It ends only when somebody deletes that row, so the database alone knows whether
//! it stands. These rules decide what a holder may do between two answers, and when another instance may delete the row. No
//! failure appears in them: a lost socket matters only if it delays the next renewal. They measure with each instance's own
//! monotonic clock, because the database's clock can step.

#[cfg(test)]
mod simulation;
mod thread;

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

pub use self::thread::run_on_own_thread;

const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time after which a holder without a renewal stops starting work. It keeps a long lease from hiding an
/// outage from the health checks.
const MAX_TIME_UNTIL_DOUBT: Duration = Duration::from_secs(6);
const MAX_MISSED_LEASES: u32 = 6;

/// Returns the time between two renewals of a lease.
#[must_use]
pub fn renewal_interval(length: Duration) -> Duration {
    (length / 5).min(MAX_RENEWAL_INTERVAL)
}

/// Returns how long a renewal may go unanswered before another one starts beside it, on a new connection.
#[must_use]
pub fn patience(length: Duration) -> Duration {
    2 * renewal_interval(length)
}

/// Returns the longest time from one renewal to the answer of the next that is still on time. A living instance also
/// renews within this time after an outage.
#[must_use]
pub fn max_gap(length: Duration) -> Duration {
    renewal_interval(length) + patience(length)
}

/// Returns the time after which any instance may end a lease that has been missed. Without this limit, instances that keep
/// crashing would never take over from each other.
#[must_use]
pub fn max_missed(length: Duration) -> Duration {
    length.saturating_mul(MAX_MISSED_LEASES)
}

/// What a holder knows of its own lease.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    /// The length of the lease.
    pub length: Duration,
    /// When the latest successful renewal was sent. Nobody can have seen it earlier.
    pub sent_at: Instant,
}

impl Renewal {
    /// Returns the time from which the holder must start no new work, well before anybody can end its lease.
    #[must_use]
    pub fn in_doubt_from(&self) -> Instant {
        self.sent_at + (self.length * 4 / 5).min(MAX_TIME_UNTIL_DOUBT)
    }

    /// Returns whether [`Self::in_doubt_from`] has come.
    #[must_use]
    pub fn is_in_doubt(&self, now: Instant) -> bool {
        now >= self.in_doubt_from()
    }

    /// Returns the time at which work that must never overlap is cancelled. The last tenth of the lease is left for the
    /// cancellation.
    #[must_use]
    pub fn expiring_from(&self) -> Instant {
        self.sent_at + self.length / 10 * 9
    }
}

/// The row of a lease, as a renewal has read it.
#[derive(Clone, Debug)]
pub struct LeaseRow<Id> {
    /// The row's key.
    pub id: Id,
    /// A value that changes with each renewal. End the lease only if it still has this value.
    pub version: i64,
    /// The length of the lease.
    pub length: Duration,
    /// The time since some instance first noticed that a whole lease has passed without a renewal, by the database's
    /// clock. The time of an outage that has prevented the renewal does not count.
    pub missed_for: Duration,
}

/// An instance's own renewals, and what they have shown of the other leases. Call [`Self::on_renewed`] for each that succeeds.
#[derive(Debug)]
pub struct LeaseMonitor<Id> {
    own: Renewal,
    /// The time since which every renewal of this instance has been on time.
    on_time_since: Instant,
    /// The other leases, each with the time since which it has had its version.
    others: HashMap<Id, (LeaseRow<Id>, Instant)>,
}

impl<Id: Clone + Eq + Hash> LeaseMonitor<Id> {
    /// Creates the monitor of an instance whose own lease has `length`, and has just begun.
    #[must_use]
    pub fn new(length: Duration, now: Instant) -> Self {
        Self { own: Renewal { length, sent_at: now }, on_time_since: now, others: HashMap::new() }
    }

    /// Returns the instance's latest renewal.
    #[must_use]
    pub fn own(&self) -> Renewal {
        self.own
    }

    /// Returns whether the latest renewal has shown a lease of another holder.
    #[must_use]
    pub fn has_others(&self) -> bool {
        !self.others.is_empty()
    }

    /// Records a renewal that was sent at `sent_at`, and whose answer lists the leases of the `others`.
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

    /// Returns the leases that this instance may end. Its own renewals must prove that their holders could have renewed,
    /// which nobody can during an outage or behind a full pooler.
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
