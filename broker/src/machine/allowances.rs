//! The memory that each user may fill while the broker's memory is full, so that no user can block another.
//!
//! Only messages that are accepted during a shortage are recorded, so other sends cost nothing. A message counts
//! until its body leaves memory, even if its sender has disconnected.

use std::sync::Arc;

use corriere_core::collections::LookupMap;

use super::errors::Expected;

/// An allowance is `1 / LIMIT_DIVISOR` of the broker's memory limit.
const LIMIT_DIVISOR: u64 = 16;
/// The number of whole allowances that can be in use at once. This bounds the memory for any number of users.
const MAX_ALLOWANCES: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct Allowances {
    bytes_per_user: u64,
    /// A user can exceed the allowance with sends that the reserve or the overdraft has admitted.
    used_by_user: LookupMap<Arc<str>, u64>,
    /// The sum of `used_by_user`, without what exceeds a user's allowance.
    used: u64,
    /// The user and the bytes that were charged for each body, keyed by the body's address.
    bodies: LookupMap<usize, (Arc<str>, u64)>,
}

impl Allowances {
    pub(crate) fn new(memory_limit: u64) -> Self {
        Self { bytes_per_user: memory_limit / LIMIT_DIVISOR, ..Self::default() }
    }

    pub(crate) fn bytes_per_user(&self) -> u64 {
        self.bytes_per_user
    }

    /// Returns how many more bytes `user` may send.
    pub(crate) fn remaining(&self, user: &str) -> u64 {
        let own = self.bytes_per_user.saturating_sub(self.used_by(user));
        own.min((self.bytes_per_user * MAX_ALLOWANCES).saturating_sub(self.used))
    }

    /// Charges `bytes` to `user` until the body at `address` is released. Does not check the allowance.
    pub(crate) fn charge(&mut self, user: &Arc<str>, address: usize, bytes: u64) {
        // Equal messages can share a body.
        let (user, charged) = self.bodies.entry(address).or_insert_with(|| (Arc::clone(user), 0));
        *charged += bytes;
        let user = Arc::clone(user);
        let used = self.used_by(&user) + bytes;
        self.set_used(user, used);
    }

    /// Releases what was charged for the body at `address`, if anything.
    pub(crate) fn release(&mut self, address: usize) {
        if self.bodies.is_empty() {
            return;
        }
        if let Some((user, bytes)) = self.bodies.remove(&address)
            && let Some(used) = self.used_by(&user).checked_sub(bytes).expected()
        {
            self.set_used(user, used);
        }
    }

    fn used_by(&self, user: &str) -> u64 {
        self.used_by_user.get(user).copied().unwrap_or(0)
    }

    fn set_used(&mut self, user: Arc<str>, bytes: u64) {
        let before =
            if bytes == 0 { self.used_by_user.remove(&user) } else { self.used_by_user.insert(user, bytes) };
        self.used -= before.unwrap_or(0).min(self.bytes_per_user);
        self.used += bytes.min(self.bytes_per_user);
    }
}
