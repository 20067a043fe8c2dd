//! Tracks the owners of the names of temporary destinations. A name belongs to the first user who
//! creates it.
//!
//! These names are visible to other users. Without an owner, an attacker could recreate the
//! temporary queue of a disconnected client and receive that client's replies.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

/// Maximum number of names tracked for each user. The limit is per user so that one user cannot
/// evict another user's entries.
const MAX_NAMES_PER_USER: usize = 10_000;

type Owner = Option<Arc<str>>;

/// Maps the names of recent temporary destinations to the users who own them. Only a keyed hash
/// of each name is stored, so that clients cannot exhaust memory with long names.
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
