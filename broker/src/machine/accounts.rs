//! Divides a resource that is short among the users, so that no user can block another.
//!
//! Memory and the store have one [`SpaceAccount`] each. Nothing is charged while the resource has
//! room. A [`Debit`] travels with its message, also to another queue and after its sender has
//! disconnected.

use std::sync::Arc;

use corriere_core::collections::LookupMap;
use parking_lot::Mutex;

/// The multiple of a limit that a send may use if a consumer is waiting for it.
pub(crate) const OVERDRAFT_FACTOR: u64 = 2;

/// The number of users whose shares of the store's reserve are guaranteed.
const STORE_SHARES: u64 = 16;
/// Bounds the memory for the debits of a very large store.
const MAX_STORE_SHARE_BYTES: u64 = 64 << 20;

/// The space that is left of one resource, and who has taken it. In-process and anonymous clients
/// count as the user with the empty name.
#[derive(Debug, Default)]
pub(crate) struct SpaceAccount {
    /// `None` while the resource is not divided.
    terms: Option<Terms>,
    balances: Arc<Mutex<Balances>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    /// The bytes that all users may take together.
    pub(crate) limit: u64,
    /// The bytes that one user may take.
    pub(crate) share: u64,
    /// The share of the user with the empty name, who stands for every client on a broker without
    /// users.
    pub(crate) unnamed_share: u64,
}

impl Terms {
    /// Returns the terms for a store that has `reserve` bytes left. The store enforces its limit
    /// itself.
    pub(crate) fn for_store(reserve: u64) -> Self {
        let share = (reserve / STORE_SHARES).min(MAX_STORE_SHARE_BYTES);
        Self {
            limit: u64::MAX,
            share,
            unnamed_share: share,
        }
    }

    pub(crate) fn share_of(self, user: &str) -> u64 {
        if user.is_empty() {
            self.unnamed_share
        } else {
            self.share
        }
    }
}

#[derive(Debug, Default)]
struct Balances {
    by_user: LookupMap<Arc<str>, u64>,
    total: u64,
}

impl SpaceAccount {
    pub(crate) fn new(terms: Terms) -> Self {
        Self {
            terms: Some(terms),
            ..Self::default()
        }
    }

    pub(crate) fn set_terms(&mut self, terms: Option<Terms>) {
        self.terms = terms;
    }

    /// Returns the size of a share in bytes, or `None` while the resource is not divided.
    pub(crate) fn share(&self) -> Option<u64> {
        self.terms.map(|terms| terms.share)
    }

    pub(crate) fn used(&self, user: &str) -> u64 {
        self.balances.lock().by_user.get(user).copied().unwrap_or(0)
    }

    /// Returns how many more bytes `user` may take, which is `u64::MAX` while the resource is not
    /// divided.
    pub(crate) fn remaining(&self, user: &str) -> u64 {
        let Some(terms) = self.terms else {
            return u64::MAX;
        };
        let own = terms.share_of(user).saturating_sub(self.used(user));
        own.min(terms.limit.saturating_sub(self.balances.lock().total))
    }

    /// Charges `bytes` to `user` without checking the share.
    pub(crate) fn debit(&self, user: &Arc<str>, bytes: u64) -> Arc<Debit> {
        let mut balances = self.balances.lock();
        *balances.by_user.entry(Arc::clone(user)).or_default() += bytes;
        balances.total += bytes;
        Arc::new(Debit {
            balances: Arc::clone(&self.balances),
            user: Arc::clone(user),
            bytes,
        })
    }
}

/// Bytes that count towards a user's share until this value is dropped.
#[derive(Debug)]
pub(crate) struct Debit {
    balances: Arc<Mutex<Balances>>,
    user: Arc<str>,
    bytes: u64,
}

impl Debit {
    pub(crate) fn amount(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Debit {
    fn drop(&mut self) {
        let mut balances = self.balances.lock();
        balances.total -= self.bytes;
        let left = balances.by_user.remove(&self.user).unwrap_or(0) - self.bytes;
        if left > 0 {
            balances.by_user.insert(Arc::clone(&self.user), left);
        }
    }
}

/// What an admitted message owes. `Machine::charge` attaches it to the message once that is routed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ticket {
    pub(crate) memory: Option<Arc<Debit>>,
    /// The debit of a message that was accepted earlier.
    pub(crate) store: Option<Arc<Debit>>,
    /// The user who pays for storing a new message. The amount depends on its recipients.
    pub(crate) store_payer: Option<Arc<str>>,
}

/// Returns the usage of a shared `limit` up to which the overdraft admits sends to a destination
/// that has `held` of it.
///
/// A destination leaves as much of the overdraft unused as it holds, so the next stage of a
/// pipeline finds room. The cap leaves some overdraft to a handler that sends to its own, full
/// queue.
pub(crate) fn overdraft_ceiling(limit: u64, held: u64) -> u64 {
    limit.saturating_mul(OVERDRAFT_FACTOR) - held.min(limit / 2)
}
