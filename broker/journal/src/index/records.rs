//! The keyed records. Like subscriptions, they are kept in memory and in the checkpoint, so they pin no segment.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_store::{Record, StoredId};

use super::size_estimate;

#[derive(Debug, Default)]
pub(super) struct Records {
    by_key: BTreeMap<Arc<str>, Record>,
    /// The keys that have changed since the last checkpoint, each with whether the checkpoint has a row for it.
    changed: BTreeMap<Arc<str>, bool>,
    /// The estimated size in a checkpoint, in bytes.
    size: u64,
}

impl Records {
    pub(super) fn restore(records: Vec<Record>) -> Self {
        let size = records.iter().map(size_estimate::of_record).sum();
        let by_key = records.into_iter().map(|record| (Arc::clone(&record.key), record)).collect();
        Self { by_key, changed: BTreeMap::new(), size }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn to_vec(&self) -> Vec<Record> {
        self.by_key.values().cloned().collect()
    }

    pub(super) fn message_of(&self, key: &str) -> Option<StoredId> {
        self.by_key.get(key)?.message
    }

    /// Adds a record whose key is not in use.
    pub(super) fn insert(&mut self, record: Record) {
        self.size += size_estimate::of_record(&record);
        self.changed.entry(Arc::clone(&record.key)).or_insert(false);
        self.by_key.insert(Arc::clone(&record.key), record);
    }

    /// Removes a record, and returns its message.
    pub(super) fn remove(&mut self, key: &str) -> Option<StoredId> {
        let record = self.by_key.remove(key)?;
        self.size -= size_estimate::of_record(&record);
        let has_row = *self.changed.entry(record.key).or_insert(true);
        if !has_row {
            self.changed.remove(key);
        }
        record.message
    }

    pub(super) fn take_changes(&mut self) -> Vec<(Arc<str>, Option<Record>)> {
        let keys = std::mem::take(&mut self.changed).into_keys();
        keys.map(|key| (Arc::clone(&key), self.by_key.get(&key).cloned())).collect()
    }
}
