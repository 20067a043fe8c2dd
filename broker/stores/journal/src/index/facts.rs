//! The facts. Like subscriptions, they are kept in memory and in the checkpoint, so they pin no
//! segment.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::{Fact, StoredId};

use super::size_estimate;

#[derive(Debug, Default)]
pub(super) struct Facts {
    by_key: BTreeMap<Arc<str>, Fact>,
    /// The keys that have changed since the last checkpoint, each with whether the checkpoint has a
    /// row for it.
    changed: BTreeMap<Arc<str>, bool>,
    /// The estimated size in a checkpoint, in bytes.
    size: u64,
}

impl Facts {
    pub(super) fn restore(facts: Vec<Fact>) -> Self {
        let size = facts.iter().map(size_estimate::of_fact).sum();
        let by_key = facts
            .into_iter()
            .map(|fact| (Arc::clone(&fact.key), fact))
            .collect();
        Self {
            by_key,
            changed: BTreeMap::new(),
            size,
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn to_vec(&self) -> Vec<Fact> {
        self.by_key.values().cloned().collect()
    }

    pub(super) fn message_of(&self, key: &str) -> Option<StoredId> {
        self.by_key.get(key)?.message
    }

    /// Adds a fact whose key is not in use.
    pub(super) fn insert(&mut self, fact: Fact) {
        self.size += size_estimate::of_fact(&fact);
        self.changed.entry(Arc::clone(&fact.key)).or_insert(false);
        self.by_key.insert(Arc::clone(&fact.key), fact);
    }

    /// Removes a fact, and returns its message.
    pub(super) fn remove(&mut self, key: &str) -> Option<StoredId> {
        let fact = self.by_key.remove(key)?;
        self.size -= size_estimate::of_fact(&fact);
        let has_row = *self.changed.entry(fact.key).or_insert(true);
        if !has_row {
            self.changed.remove(key);
        }
        fact.message
    }

    pub(super) fn take_changes(&mut self) -> Vec<(Arc<str>, Option<Fact>)> {
        let keys = std::mem::take(&mut self.changed).into_keys();
        keys.map(|key| (Arc::clone(&key), self.by_key.get(&key).cloned()))
            .collect()
    }
}
