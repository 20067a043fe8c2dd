//! Divides the permits of a listener among its instances. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long an instance has the first pick, which matters if the permits do not divide evenly.
const TURN_SECONDS: u64 = 5;

/// The account of each instance that holds or wants permits, by the id of its lease.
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
    /// Returns how many permits no account holds.
    pub(super) fn free(&self, limit: u32) -> u32 {
        self.accounts.values().fold(limit, |free, account| free.saturating_sub(account.held))
    }

    /// Returns how many permits are due to `instance`, whose own account has been taken out.
    pub(super) fn share(&self, instance: &str, wanted: u32, limit: u32, now: Duration) -> u32 {
        let others = self.accounts.iter().map(|(id, account)| (id.as_str(), account.wanted));
        let mut claims: Vec<_> = others.chain([(instance, wanted)]).collect();
        claims.sort_unstable();
        let first = (now.as_secs() / TURN_SECONDS) as usize % claims.len();
        claims.rotate_left(first);
        // The permits are dealt out one at a time.
        let rounds = (0..wanted).flat_map(|round| claims.iter().filter(move |(_, wanted)| *wanted > round));
        rounds.take(limit as usize).filter(|(id, _)| *id == instance).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn share(wishes: &[u32], own: usize, limit: u32, turn: usize) -> u32 {
        let account = |wanted| Account { held: 0, wanted };
        let others = wishes.iter().enumerate().filter(|(index, _)| *index != own);
        let ledger = Ledger {
            accounts: others.map(|(index, wanted)| (index.to_string(), account(*wanted))).collect(),
        };
        ledger.share(&own.to_string(), wishes[own], limit, Duration::from_secs(turn as u64 * TURN_SECONDS))
    }

    proptest! {
        #[test]
        fn shares_add_up_and_nobody_starves(wishes in prop::collection::vec(1..9_u32, 1..6), limit in 1..20_u32) {
            for turn in 0..wishes.len() {
                let total: u32 = (0..wishes.len()).map(|own| share(&wishes, own, limit, turn)).sum();
                prop_assert_eq!(total, limit.min(wishes.iter().sum()));
                prop_assert!(share(&wishes, turn, limit, turn) > 0);
            }
        }
    }
}
