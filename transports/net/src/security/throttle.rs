//! Limits the rate of password guesses.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// The number of attempts that may fail in quick succession.
const MAX_BURST: u32 = 10;
/// The time after which one failure is forgotten.
const FAILURE_DECAY: Duration = Duration::from_secs(5);

/// The recent failures of one key, as a leaky bucket.
#[derive(Debug)]
pub(super) struct Failures {
    /// The time at which all failures are forgotten.
    until: Instant,
}

impl Failures {
    /// Counts an attempt as failed until it is refunded. Returns `false` if the attempt is not allowed.
    pub(super) fn charge(&mut self, now: Instant) -> bool {
        let until = self.until.max(now) + FAILURE_DECAY;
        let is_allowed = until <= now + FAILURE_DECAY * MAX_BURST;
        if is_allowed {
            self.until = until;
        }
        is_allowed
    }

    /// Reverses the last charge. Earlier failures remain, so a legitimate client does not reset the limit for
    /// an attacker at the same address.
    pub(super) fn refund(&mut self) {
        self.until -= FAILURE_DECAY;
    }
}

/// Runs the attempts of each key one at a time, so that parallel attempts cannot bypass the failure limit.
#[derive(Debug)]
pub(super) struct Throttle<K>(parking_lot::Mutex<HashMap<K, Arc<Mutex<Failures>>>>);

impl<K: Eq + Hash> Throttle<K> {
    pub(super) fn new() -> Self {
        Self(parking_lot::Mutex::default())
    }

    /// Waits for the earlier attempts of `key` to finish.
    pub(super) fn lock(&self, key: K) -> impl Future<Output = OwnedMutexGuard<Failures>> + use<K> {
        let now = Instant::now();
        let mut keys = self.0.lock();
        if keys.len() == keys.capacity() {
            keys.retain(|_, failures| {
                Arc::strong_count(failures) > 1
                    || failures.try_lock().is_ok_and(|failures| failures.until > now)
            });
            // Leave enough free capacity to amortize the scan.
            let retained = keys.len();
            keys.reserve(retained);
        }
        Arc::clone(keys.entry(key).or_insert_with(|| Arc::new(Mutex::new(Failures { until: now }))))
            .lock_owned()
    }
}

/// Returns the address under which a client is throttled. An IPv6 host usually controls a whole /64 network.
pub(super) fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_decay_over_time_and_successes_do_not_reset_them() {
        let start = Instant::now();
        let mut failures = Failures { until: start };
        assert_eq!((0..100).filter(|_| failures.charge(start)).count(), 10);
        let later = start + FAILURE_DECAY;
        assert!(failures.charge(later));
        failures.refund();
        assert_eq!((0..100).filter(|_| failures.charge(later)).count(), 1);
    }
}
