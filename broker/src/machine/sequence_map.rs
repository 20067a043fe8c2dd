//! An ordered map for keys that are mostly consecutive, such as queue positions and delivery
//! numbers.
//!
//! A `BTreeMap` that gains keys at one end and loses them at the other rebalances all the time.
//! This map groups the keys into blocks of 64, so only one operation in 64 changes its tree.
//! Missing keys take no memory, and every operation on a single key takes logarithmic time, however
//! the keys are spread.

use std::collections::{BTreeMap, VecDeque};
use std::marker::PhantomData;
use std::mem::replace;

const BLOCK_KEYS: u64 = 64;
/// The number of values for which an emptied map keeps room.
const IDLE_CAPACITY: usize = 8;

/// Keys are ordered by their `u64` value, which must be less than `u64::MAX`.
#[derive(Debug)]
pub(crate) struct SequenceMap<K, V> {
    /// Allocated on first use, because every queue has several maps and most queues are unused.
    blocks: Option<Box<Blocks<V>>>,
    len: usize,
    key: PhantomData<K>,
}

#[derive(Debug)]
struct Blocks<V> {
    /// The blocks before `newest`, by their start. None of them is empty.
    older: BTreeMap<u64, Block<V>>,
    /// The block with the highest keys, which may be empty. A short queue needs no other block.
    newest: Block<V>,
}

#[derive(Debug)]
struct Block<V> {
    /// The lowest key that belongs to the block.
    start: u64,
    /// Bit `n` is set if the key `start + n` is present.
    present: u64,
    /// The values of the keys that are present, in key order.
    values: VecDeque<V>,
}

impl<K, V> Default for SequenceMap<K, V> {
    fn default() -> Self {
        Self {
            blocks: None,
            len: 0,
            key: PhantomData,
        }
    }
}

impl<K: From<u64> + Into<u64>, V> SequenceMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all values and frees the map's memory.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn contains_key(&self, key: K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: K) -> Option<&V> {
        let key: u64 = key.into();
        self.blocks.as_ref()?.block_of(key)?.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        self.blocks.as_mut()?.get_mut(key.into())
    }

    /// Inserts a value, replacing any previous value of `key`.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let key: u64 = key.into();
        let start = start_of(key);
        let blocks = self.blocks.get_or_insert_with(|| {
            Box::new(Blocks {
                older: BTreeMap::new(),
                newest: Block::new(start, 0),
            })
        });
        if self.len == 0 || start > blocks.newest.start {
            blocks.begin_block(start);
        }
        let block = if start == blocks.newest.start {
            &mut blocks.newest
        } else {
            blocks
                .older
                .entry(start)
                .or_insert_with(|| Block::new(start, 1))
        };
        self.len += usize::from(block.insert(key, value));
    }

    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let (blocks, key): (_, u64) = (self.blocks.as_mut()?, key.into());
        let value = blocks.edit(key, |block| block.remove(key)).flatten()?;
        self.len -= 1;
        if self.len == 0 {
            blocks.newest.values.shrink_to(IDLE_CAPACITY);
        }
        Some(value)
    }

    /// Returns the lowest key that is at least `from`.
    pub(crate) fn next_key(&self, from: K) -> Option<K> {
        let (blocks, from): (_, u64) = (self.blocks.as_deref()?, from.into());
        let key = blocks
            .first()
            .next_key(from)
            .or_else(|| blocks.next_block(from).next_key(from))?;
        Some(K::from(key))
    }

    /// Returns the keys that are at least `from`, in order and with their values.
    pub(crate) fn iter_from(&self, from: K) -> impl Iterator<Item = (K, &V)> {
        let mut from: u64 = from.into();
        let blocks = self.blocks.as_deref();
        let mut current = blocks.map(Blocks::first);
        std::iter::from_fn(move || {
            if current?.next_key(from).is_none() {
                current = Some(blocks?.next_block(from));
            }
            let block = current?;
            let key = block.next_key(from)?;
            from = key + 1;
            Some((K::from(key), block.get(key)?))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.iter_from(K::from(0_u64))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        let blocks = self
            .blocks
            .iter()
            .flat_map(|it| it.older.values().chain([&it.newest]));
        blocks.flat_map(|block| &block.values)
    }

    /// Calls `update` on the keys in `first..=last` and their values, in order. The range may be
    /// empty.
    pub(crate) fn update_range(&mut self, first: K, last: K, mut update: impl FnMut(K, &mut V)) {
        self.retain_range(first, last, |key, value| {
            update(key, value);
            true
        });
    }

    /// Like [`Self::update_range`], but removes the keys for which `keep` returns `false`.
    pub(crate) fn retain_range(
        &mut self,
        first: K,
        last: K,
        mut keep: impl FnMut(K, &mut V) -> bool,
    ) {
        let Some(blocks) = &mut self.blocks else {
            return;
        };
        let (mut from, last): (u64, u64) = (first.into(), last.into());
        while from <= last
            && let Some(key) = blocks.next_block(from).next_key(from)
            && key <= last
        {
            blocks.edit(key, |block| {
                let before = block.values.len();
                block.retain_range(key, last, |key, value| keep(K::from(key), value));
                self.len -= before - block.values.len();
            });
            from = start_of(key).saturating_add(BLOCK_KEYS);
        }
        if self.len == 0 {
            blocks.newest.values.shrink_to(IDLE_CAPACITY);
        }
    }
}

impl<V> Blocks<V> {
    fn first(&self) -> &Block<V> {
        self.older
            .first_key_value()
            .map_or(&self.newest, |(_, block)| block)
    }

    fn block_of(&self, key: u64) -> Option<&Block<V>> {
        let start = start_of(key);
        if start == self.newest.start {
            Some(&self.newest)
        } else {
            self.older.get(&start)
        }
    }

    fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        let start = start_of(key);
        let block = if start == self.newest.start {
            &mut self.newest
        } else {
            self.older.get_mut(&start)?
        };
        let index = block.index_of(key)?;
        block.values.get_mut(index)
    }

    /// Returns the first block that has a key of at least `from`, or `newest` if there is none.
    fn next_block(&self, from: u64) -> &Block<V> {
        if from >= self.newest.start {
            return &self.newest;
        }
        match self.older.get(&start_of(from)) {
            Some(block) if block.next_key(from).is_some() => block,
            _ => self
                .older
                .range(from..)
                .next()
                .map_or(&self.newest, |(_, block)| block),
        }
    }

    /// Makes the block at `start` the newest. All existing keys must be less than `start`.
    fn begin_block(&mut self, start: u64) {
        if self.newest.values.is_empty() {
            self.newest.start = start;
            return;
        }
        // The next block is likely to fill up as far as this one.
        let next = Block::new(start, self.newest.values.len().next_power_of_two());
        let mut previous = replace(&mut self.newest, next);
        previous.shrink_if_sparse();
        self.older.insert(previous.start, previous);
    }

    /// Lets `change` remove values from the block of `key`, and frees their memory. Returns `None`
    /// if there is no block.
    #[inline]
    fn edit<T>(&mut self, key: u64, change: impl FnOnce(&mut Block<V>) -> T) -> Option<T> {
        let start = start_of(key);
        if start == self.newest.start {
            return Some(change(&mut self.newest));
        }
        let block = self.older.get_mut(&start)?;
        let result = change(block);
        if !block.values.is_empty() {
            block.shrink_if_sparse();
        } else if self.older.len() == 1 {
            // Unlike `remove`, this frees the tree's last node.
            self.older.clear();
        } else {
            self.older.remove(&start);
        }
        Some(result)
    }
}

impl<V> Block<V> {
    fn new(start: u64, capacity: usize) -> Self {
        Self {
            start,
            present: 0,
            values: VecDeque::with_capacity(capacity),
        }
    }

    /// Returns the number of keys before `key`, which must belong to this block.
    fn count_before(&self, key: u64) -> usize {
        (self.present & (bit_of(key) - 1)).count_ones() as usize
    }

    fn index_of(&self, key: u64) -> Option<usize> {
        if self.present & bit_of(key) == 0 {
            None
        } else {
            Some(self.count_before(key))
        }
    }

    fn get(&self, key: u64) -> Option<&V> {
        self.values.get(self.index_of(key)?)
    }

    /// Returns the block's lowest key that is at least `from`, which may lie outside the block.
    fn next_key(&self, from: u64) -> Option<u64> {
        let skipped = from.saturating_sub(self.start);
        let rest = if skipped < BLOCK_KEYS {
            self.present >> skipped
        } else {
            0
        };
        if rest == 0 {
            None
        } else {
            Some(self.start + skipped + u64::from(rest.trailing_zeros()))
        }
    }

    /// Returns `true` if the key is new.
    fn insert(&mut self, key: u64, value: V) -> bool {
        let bit = bit_of(key);
        let is_new = self.present & bit == 0;
        if bit > self.present {
            self.values.push_back(value);
        } else if is_new {
            self.values.insert(self.count_before(key), value);
        } else {
            let index = self.count_before(key);
            self.values[index] = value;
        }
        self.present |= bit;
        is_new
    }

    fn remove(&mut self, key: u64) -> Option<V> {
        self.remove_at(key, self.index_of(key)?)
    }

    #[inline]
    fn remove_at(&mut self, key: u64, index: usize) -> Option<V> {
        self.present &= !bit_of(key);
        if index == 0 {
            self.values.pop_front()
        } else {
            self.values.remove(index)
        }
    }

    /// `from` must belong to this block.
    fn retain_range(
        &mut self,
        mut from: u64,
        last: u64,
        mut keep: impl FnMut(u64, &mut V) -> bool,
    ) {
        let mut index = self.count_before(from);
        while let Some(key) = self.next_key(from)
            && key <= last
        {
            if keep(key, &mut self.values[index]) {
                index += 1;
            } else {
                self.remove_at(key, index);
            }
            from = key + 1;
        }
    }

    /// Keeps the memory in proportion to the values, even if only one key of each block remains.
    fn shrink_if_sparse(&mut self) {
        if self.values.len() <= self.values.capacity() / 4 {
            self.values.shrink_to_fit();
        }
    }
}

fn start_of(key: u64) -> u64 {
    key - key % BLOCK_KEYS
}

fn bit_of(key: u64) -> u64 {
    1 << (key % BLOCK_KEYS)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::SequenceMap;

    #[test]
    fn behaves_like_a_btree_map() {
        let mut state = 1_u64;
        let mut random = |bound: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % bound
        };
        let (mut map, mut model) = (
            SequenceMap::<u64, u64>::default(),
            BTreeMap::<u64, u64>::new(),
        );
        for step in 0..12_000_u64 {
            // The map grows and drains in turns, and its keys drift upwards in two distant bands.
            let is_growing = step % 1_000 < 300;
            let key = (random(2) << 60) + step / 16 + random(200);
            if random(8) == 0 {
                assert_eq!(map.remove(key), model.remove(&key));
            } else if is_growing {
                map.insert(key, step);
                model.insert(key, step);
            } else if let Some(next) = map.next_key(key).or_else(|| map.next_key(0)) {
                assert_eq!(map.remove(next), model.remove(&next));
            }

            let from = (random(2) << 60) + step / 16 + random(200);
            let last = from + random(100);
            map.update_range(from, last, |key, value| *value ^= key);
            for (key, value) in model.range_mut(from..=last) {
                *value ^= *key;
            }

            if random(16) == 0 {
                map.retain_range(from, last, |key, _| key.is_multiple_of(7));
                model.retain(|key, _| !(from..=last).contains(key) || key.is_multiple_of(7));
            }

            assert_eq!(map.len(), model.len());
            assert_eq!(map.get(from), model.get(&from));
            assert_eq!(map.get_mut(last), model.get_mut(&last));
            assert_eq!(
                map.next_key(from),
                model.range(from..).next().map(|(key, _)| *key)
            );
            assert!(
                map.iter_from(from)
                    .eq(model.range(from..).map(|(key, value)| (*key, value)))
            );
            assert!(map.values().eq(model.values()));
            assert!(map.iter_from(u64::MAX).next().is_none());
        }
    }

    #[test]
    fn removed_keys_take_no_memory() {
        let mut map = SequenceMap::<u64, u64>::default();
        for key in 0..=64_000_u64 {
            map.insert(key, key);
        }
        for key in 0..=64_000_u64 {
            if !key.is_multiple_of(640) {
                assert_eq!(map.remove(key), Some(key));
            }
        }
        let older = &map.blocks.as_ref().unwrap().older;
        assert_eq!(older.len(), 100);
        assert!(older.values().all(|block| block.values.capacity() < 4));
    }
}
