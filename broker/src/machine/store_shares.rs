//! The space that each user may fill while the store is nearly full, so that no user can block another.
//!
//! Sends are charged only during a shortage, and replayed retained messages always. The charge travels with
//! the message, and is released when the last queue that stores it lets go of it.

use std::sync::Arc;

use corriere_core::quota::{Charge, Ledger, Quotas, Resource};

/// A share is `1 / RESERVE_DIVISOR` of the store's reserve.
const RESERVE_DIVISOR: u64 = 16;
/// Bounds the memory for the charges of a very large store.
const MAX_SHARE_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub(crate) struct StoreShares {
    /// `None` unless the store is using its reserve.
    bytes_per_user: Option<u64>,
    /// Serves only as a byte counter per user. It is not the ledger of the configured quotas.
    ledger: Ledger,
}

impl StoreShares {
    pub(crate) fn new() -> Self {
        Self { bytes_per_user: None, ledger: Ledger::new(Quotas::default()) }
    }

    pub(crate) fn set_reserve(&mut self, bytes: Option<u64>) {
        self.bytes_per_user = bytes.map(|bytes| (bytes / RESERVE_DIVISOR).min(MAX_SHARE_BYTES));
    }

    pub(crate) fn is_enforced(&self) -> bool {
        self.bytes_per_user.is_some()
    }

    /// Returns the size of a share if `bytes` more would exceed the share of `user`.
    pub(crate) fn exceeded(&self, user: Option<&str>, bytes: u64) -> Option<u64> {
        let share = self.bytes_per_user?;
        (self.used(user) + bytes > share).then_some(share)
    }

    /// Returns how many more bytes `user` can store, which is `u64::MAX` unless the store is nearly full.
    pub(crate) fn remaining(&self, user: Option<&str>) -> u64 {
        self.bytes_per_user.map_or(u64::MAX, |share| share.saturating_sub(self.used(user)))
    }

    pub(crate) fn used(&self, user: Option<&str>) -> u64 {
        self.ledger.account(user.unwrap_or_default()).used(Resource::BufferedBytes)
    }

    /// Charges `bytes` to `user` without checking the share.
    pub(crate) fn charge(&self, user: Option<&str>, bytes: u64) -> Arc<Charge> {
        Arc::new(
            self.ledger.account(user.unwrap_or_default()).charge_unchecked(Resource::BufferedBytes, bytes),
        )
    }
}
