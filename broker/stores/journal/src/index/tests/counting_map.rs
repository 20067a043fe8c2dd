//! Lets a test count the index's work, instead of measuring its time.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};

use corriere_broker_store::StoredId;

use crate::index::Reference;

type Map = BTreeMap<StoredId, Reference>;

/// A map that counts an insert or a removal as one unit of work. Any other access counts as a scan
/// of all entries.
#[derive(Debug, Default)]
pub(in crate::index) struct CountingMap {
    map: Map,
    work: AtomicUsize,
}

impl CountingMap {
    pub(super) fn work(&self) -> usize {
        self.work.load(Ordering::Relaxed)
    }

    fn count(&self, entries: usize) {
        self.work.fetch_add(entries, Ordering::Relaxed);
    }

    pub(in crate::index) fn insert(&mut self, id: StoredId, reference: Reference) {
        self.count(1);
        self.map.insert(id, reference);
    }

    pub(in crate::index) fn remove(&mut self, id: &StoredId) -> Option<Reference> {
        self.count(1);
        self.map.remove(id)
    }
}

impl FromIterator<(StoredId, Reference)> for CountingMap {
    fn from_iter<I: IntoIterator<Item = (StoredId, Reference)>>(entries: I) -> Self {
        Self {
            map: Map::from_iter(entries),
            work: AtomicUsize::default(),
        }
    }
}

impl Deref for CountingMap {
    type Target = Map;

    fn deref(&self) -> &Map {
        self.count(self.map.len());
        &self.map
    }
}

impl DerefMut for CountingMap {
    fn deref_mut(&mut self) -> &mut Map {
        self.count(self.map.len());
        &mut self.map
    }
}
