//! Divides a listener's permits among the instances of the service.
//!
//! A *permit* is the right to run one handler under the `shared_concurrency` limit. Each instance
//! has an *account* in the ledger, which records how many permits the instance holds and wants.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How often the order of the instances rotates, in seconds.
///
/// If the permits do not divide evenly, the first instances in the order get the extra permits.
/// Rotating the order gives every instance a turn.
const ROTATION_SECONDS: u64 = 5;

/// The accounts of the instances that hold or want permits. Each account is keyed by the id of its
/// instance's lease.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub(super) accounts: BTreeMap<String, Account>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) held: u32,
    pub(super) wanted: u32,
}

impl Ledger {
    /// Returns the number of permits that are still unassigned.
    pub(super) fn free(&self, limit: u32) -> u32 {
        self.accounts
            .values()
            .fold(limit, |free, account| free.saturating_sub(account.held))
    }

    /// Returns the number of permits that `instance` is entitled to. The caller must have removed
    /// that instance's own account from the ledger.
    pub(super) fn share(&self, instance: &str, wanted: u32, limit: u32, now: Duration) -> u32 {
        let others = self
            .accounts
            .iter()
            .map(|(id, account)| (id.as_str(), account.wanted));
        let mut claims: Vec<_> = others.chain([(instance, wanted)]).collect();
        claims.sort_unstable();
        let first = (now.as_secs() / ROTATION_SECONDS) as usize % claims.len();
        claims.rotate_left(first);
        // Each round gives one permit to every instance that wants another.
        let rounds =
            (0..wanted).flat_map(|round| claims.iter().filter(move |(_, wanted)| *wanted > round));
        rounds
            .take(limit as usize)
            .filter(|(id, _)| *id == instance)
            .count() as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn share(demands: &[u32], own: usize, limit: u32, rotation: usize) -> u32 {
        let account = |wanted| Account { held: 0, wanted };
        let others = demands
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != own);
        let ledger = Ledger {
            accounts: others
                .map(|(index, wanted)| (index.to_string(), account(*wanted)))
                .collect(),
        };
        ledger.share(
            &own.to_string(),
            demands[own],
            limit,
            Duration::from_secs(rotation as u64 * ROTATION_SECONDS),
        )
    }

    proptest! {
        #[test]
        fn shares_add_up_and_nobody_starves(demands in prop::collection::vec(1..9_u32, 1..6), limit in 1..20_u32) {
            for rotation in 0..demands.len() {
                let total: u32 = (0..demands.len()).map(|own| share(&demands, own, limit, rotation)).sum();
                prop_assert_eq!(total, limit.min(demands.iter().sum()));
                prop_assert!(share(&demands, rotation, limit, rotation) > 0);
            }
        }
    }
}
