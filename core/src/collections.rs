//! A map and a set for lookups by key, where the order of the keys does not matter.
//!
//! Each instantiation of a B-tree generates several times as much code as these types do. Use a
//! B-tree only for keys that need ordering or range queries. Unlike the standard hash tables, these
//! types also suit the broker's state machine:
//!
//! - The order of iteration depends only on the insertions and removals, so a replay gives the same
//!   result. It is the order of insertion until something is removed.
//! - They give their memory back after a burst.
//!
//! Keys are hashed with the standard library's randomly keyed function, so a client cannot choose
//! keys that collide.

use std::hash::Hash;
use std::ops::{Deref, DerefMut};

use indexmap::{Equivalent, IndexMap, IndexSet};

/// The capacity, in entries, that a collection may keep even if it is empty.
const IDLE_CAPACITY: usize = 16;

/// Returns the capacity to which a mostly empty collection should shrink.
///
/// Without this, one entry that is never removed would keep the memory of the largest burst
/// allocated.
#[inline]
pub fn reduced_capacity(len: usize, capacity: usize) -> Option<usize> {
    let reduced = IDLE_CAPACITY.max(2 * len);
    (len <= capacity / 8 && reduced < capacity).then_some(reduced)
}

/// A hash map with a deterministic order of iteration.
#[derive(Clone, Debug)]
pub struct LookupMap<K, V>(IndexMap<K, V>);

impl<K, V> LookupMap<K, V> {
    pub fn new() -> Self {
        Self(IndexMap::new())
    }

    /// Removes the value of `key` in amortized constant time. The last entry takes its place.
    pub fn remove<Q: Hash + Equivalent<K> + ?Sized>(&mut self, key: &Q) -> Option<V> {
        let value = self.0.swap_remove(key)?;
        self.shrink_if_sparse();
        Some(value)
    }

    pub fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain(keep);
        self.shrink_if_sparse();
    }

    /// Removes all entries, and frees the map's memory.
    pub fn clear(&mut self) {
        self.0 = IndexMap::with_hasher(self.0.hasher().clone());
    }

    /// Call this method after removing entries with a method of [`IndexMap`].
    pub fn shrink_if_sparse(&mut self) {
        if let Some(capacity) = reduced_capacity(self.0.len(), self.0.capacity()) {
            self.0.shrink_to(capacity);
        }
    }

    pub fn into_values(self) -> indexmap::map::IntoValues<K, V> {
        self.0.into_values()
    }
}

impl<K, V> Default for LookupMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Deref for LookupMap<K, V> {
    type Target = IndexMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K, V> DerefMut for LookupMap<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<K: Hash + Eq, V> FromIterator<(K, V)> for LookupMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(IndexMap::from_iter(entries))
    }
}

impl<K, V> IntoIterator for LookupMap<K, V> {
    type Item = (K, V);
    type IntoIter = indexmap::map::IntoIter<K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// A hash set with a deterministic order of iteration.
#[derive(Clone, Debug)]
pub struct LookupSet<T>(IndexSet<T>);

impl<T> LookupSet<T> {
    pub fn new() -> Self {
        Self(IndexSet::new())
    }

    /// Removes `value` in amortized constant time, and returns whether it was present. The last
    /// value takes its place.
    pub fn remove<Q: Hash + Equivalent<T> + ?Sized>(&mut self, value: &Q) -> bool {
        if !self.0.swap_remove(value) {
            return false;
        }
        if let Some(capacity) = reduced_capacity(self.0.len(), self.0.capacity()) {
            self.0.shrink_to(capacity);
        }
        true
    }
}

impl<T> Default for LookupSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for LookupSet<T> {
    type Target = IndexSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for LookupSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<T: Hash + Eq> FromIterator<T> for LookupSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        Self(IndexSet::from_iter(values))
    }
}

impl<T> IntoIterator for LookupSet<T> {
    type Item = T;
    type IntoIter = indexmap::set::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_a_burst() -> (LookupMap<u32, ()>, LookupSet<u32>) {
        let mut map: LookupMap<_, _> = (0..10_000).map(|key| (key, ())).collect();
        let mut set: LookupSet<_> = (0..10_000).collect();
        for key in (0..10_000).filter(|key| key % 500 != 0) {
            assert_eq!(map.remove(&key), Some(()));
            assert!(set.remove(&key));
        }
        (map, set)
    }

    #[test]
    fn same_operations_give_the_same_order_although_the_hash_keys_differ() {
        let first = after_a_burst();
        let second = after_a_burst();
        assert!(first.0.keys().eq(second.0.keys()));
        assert!(first.1.iter().eq(second.1.iter()));
    }

    #[test]
    fn memory_of_a_burst_is_released() {
        let (map, set) = after_a_burst();
        assert!(map.capacity() <= 8 * map.len(), "{}", map.capacity());
        assert!(set.capacity() <= 8 * set.len(), "{}", set.capacity());
    }
}
