//! Limits the rate of password guesses.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::error::AuthenticationError;

/// Number of logins that may fail in quick succession before further attempts are throttled.
const MAX_BURST: u32 = 10;
/// Interval at which the failed-login count decreases by one.
const FAILURE_DECAY: Duration = Duration::from_secs(5);
/// Number of wrong passwords that are remembered for each key.
const MAX_WRONG_PASSWORDS: usize = 16;

/// A leaky bucket that tracks the recent failed logins for one throttle key, such as an IP address
/// and user name.
#[derive(Debug)]
pub(super) struct Failures {
    /// The time at which the failed-login count will have decayed to zero.
    until: Instant,
    /// The fingerprints of the latest wrong passwords.
    wrong: VecDeque<u64>,
    /// The fingerprints of the latest passwords that the broker was too busy to verify.
    turned_away: VecDeque<u64>,
}

impl Failures {
    fn new(now: Instant) -> Self {
        Self {
            until: now,
            wrong: VecDeque::new(),
            turned_away: VecDeque::new(),
        }
    }

    /// Charges a login whose password has the given `fingerprint`, and returns an error if the
    /// password must not be checked. Repeating a wrong password is not a guess, so it is free.
    pub(super) fn begin_attempt(
        &mut self,
        fingerprint: u64,
        now: Instant,
    ) -> Result<(), AuthenticationError> {
        // The limit comes first. Otherwise the error would let a throttled client search for the
        // wrong passwords.
        if !self.charge(now) {
            return Err(AuthenticationError::Throttled);
        }
        if self.wrong.contains(&fingerprint) {
            self.refund();
            return Err(AuthenticationError::Invalid);
        }
        Ok(())
    }

    /// Ends an attempt that the broker was too busy to verify. Retrying the same password is not a
    /// guess, so it is free.
    pub(super) fn turn_away(&mut self, fingerprint: u64) {
        if self.turned_away.contains(&fingerprint) {
            self.refund();
        } else {
            self.turned_away.truncate(MAX_WRONG_PASSWORDS - 1);
            self.turned_away.push_front(fingerprint);
        }
    }

    pub(super) fn remember_wrong(&mut self, fingerprint: u64) {
        self.wrong.truncate(MAX_WRONG_PASSWORDS - 1);
        self.wrong.push_front(fingerprint);
    }

    /// Records a login attempt as failed before its password is checked. If the login succeeds, the
    /// caller must call `refund`. Returns `false` and records nothing if the failure limit has been
    /// reached.
    fn charge(&mut self, now: Instant) -> bool {
        let until = self.until.max(now) + FAILURE_DECAY;
        let is_allowed = until <= now + FAILURE_DECAY * MAX_BURST;
        if is_allowed {
            self.until = until;
        }
        is_allowed
    }

    /// Removes the failure that `charge` recorded in advance for a login that has now succeeded.
    /// Earlier failures stay recorded, so that a legitimate login does not reset the limit for an
    /// attacker at the same address.
    pub(super) fn refund(&mut self) {
        self.until -= FAILURE_DECAY;
    }
}

/// Serializes login attempts that have the same key, so that parallel attempts cannot bypass the
/// failure limit.
#[derive(Debug)]
pub(super) struct Throttle<K>(parking_lot::Mutex<HashMap<K, Arc<Mutex<Failures>>>>);

impl<K: Eq + Hash> Throttle<K> {
    pub(super) fn new() -> Self {
        Self(parking_lot::Mutex::default())
    }

    /// Waits for earlier login attempts with the same `key` to finish, then returns a lock guard
    /// for that key's failure record.
    pub(super) fn lock(&self, key: K) -> impl Future<Output = OwnedMutexGuard<Failures>> + use<K> {
        Self::failures(&mut self.0.lock(), key, Instant::now()).lock_owned()
    }

    /// Records a failure for `key`, unless the failure limit has been reached. Returns whether it
    /// has done so. Do not use this method and [`Self::lock`] on the same throttle.
    pub(super) fn charge(&self, key: K, now: Instant) -> bool {
        let mut keys = self.0.lock();
        Self::failures(&mut keys, key, now)
            .try_lock_owned()
            .is_ok_and(|mut failures| failures.charge(now))
    }

    fn failures(
        keys: &mut HashMap<K, Arc<Mutex<Failures>>>,
        key: K,
        now: Instant,
    ) -> Arc<Mutex<Failures>> {
        if keys.len() == keys.capacity() {
            keys.retain(|_, failures| {
                Arc::strong_count(failures) > 1
                    || failures
                        .try_lock()
                        .is_ok_and(|failures| failures.until > now)
            });
            // Leave enough free capacity to amortize the scan.
            let retained = keys.len();
            keys.reserve(retained);
        }
        Arc::clone(
            keys.entry(key)
                .or_insert_with(|| Arc::new(Mutex::new(Failures::new(now)))),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_failures_is_limited_for_its_own_key_only() {
        let (throttle, start) = (Throttle::new(), Instant::now());
        assert_eq!(
            (0..100).filter(|_| throttle.charge("flood", start)).count(),
            10
        );
        assert!(throttle.charge("other", start));
        assert!(throttle.charge("flood", start + FAILURE_DECAY));
    }

    #[test]
    fn throttled_client_cannot_tell_a_remembered_password_from_any_other() {
        let now = Instant::now();
        let mut failures = Failures::new(now);
        for guess in 0..10 {
            failures.begin_attempt(guess, now).unwrap();
            failures.remember_wrong(guess);
        }
        assert_eq!(
            [0, 99].map(|guess| failures.begin_attempt(guess, now)),
            [Err(AuthenticationError::Throttled); 2]
        );
    }

    #[test]
    fn failed_login_count_decays_over_time_and_is_not_reset_by_a_successful_login() {
        let start = Instant::now();
        let mut failures = Failures::new(start);
        assert_eq!((0..100).filter(|_| failures.charge(start)).count(), 10);
        let later = start + FAILURE_DECAY;
        assert!(failures.charge(later));
        failures.refund();
        assert_eq!((0..100).filter(|_| failures.charge(later)).count(), 1);
    }
}
