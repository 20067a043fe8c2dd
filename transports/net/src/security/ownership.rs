//! Records which user first used a name that clients choose themselves.
//!
//! Such names are visible to other users. An attacker could recreate the temporary queue of a disconnected
//! client to receive its replies, or send under another producer's id so that the broker discards that
//! producer's next messages as duplicates.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

/// The number of names remembered for each user. The limit applies per user, so that one user cannot displace
/// the names of another.
const MAX_NAMES_PER_USER: usize = 10_000;

type Owner = Option<Arc<str>>;

/// The owners of recently used names. Names are stored as keyed hashes, because clients control their length.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    owners: HashMap<u64, Owner>,
    names: HashMap<Owner, VecDeque<u64>>,
}

impl Ownership {
    /// Assigns `name` to `user`. Returns `false` if the name belongs to another user.
    pub(super) fn claim(&mut self, name: &str, user: Option<&Arc<str>>) -> bool {
        let name = self.owners.hasher().hash_one(name);
        if let Some(owner) = self.owners.get(&name) {
            return owner.as_ref() == user;
        }
        self.owners.insert(name, user.cloned());
        let names = self.names.entry(user.cloned()).or_default();
        names.push_back(name);
        if names.len() > MAX_NAMES_PER_USER
            && let Some(oldest) = names.pop_front()
        {
            self.owners.remove(&oldest);
        }
        true
    }
}
