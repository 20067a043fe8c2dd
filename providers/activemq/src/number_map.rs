//! An ordered map for delivery numbers and other keys that come from a counter.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};

use corriere_core::collections::reduced_capacity;

/// An ordered map in a ring buffer. Appending an entry, removing the oldest one and finding one
/// among consecutive numbers take constant time. Only an insertion between two entries takes linear
/// time.
#[derive(Debug)]
pub struct NumberMap<V> {
    /// The entries, sorted by number. A removed entry leaves a hole. The first and last slots are
    /// never holes, and at most half of the slots are.
    slots: VecDeque<(u64, Option<V>)>,
    holes: usize,
}

impl<V> Default for NumberMap<V> {
    fn default() -> Self {
        Self {
            slots: VecDeque::new(),
            holes: 0,
        }
    }
}

impl<V> NumberMap<V> {
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn get(&self, number: u64) -> Option<&V> {
        let index = self.position(number).ok()?;
        self.slots[index].1.as_ref()
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut V> {
        let index = self.position(number).ok()?;
        self.slots[index].1.as_mut()
    }

    /// Adds an entry, or replaces the one with the same number.
    pub fn insert(&mut self, number: u64, value: V) {
        if self.slots.back().is_none_or(|(last, _)| *last < number) {
            self.slots.push_back((number, Some(value)));
            return;
        }
        match self.position(number) {
            Ok(index) => {
                if self.slots[index].1.replace(value).is_none() {
                    self.holes -= 1;
                }
            }
            Err(index) => self.slots.insert(index, (number, Some(value))),
        }
    }

    /// Like [`Self::insert`] for each entry, but moves the existing entries only once.
    pub(crate) fn insert_all(&mut self, entries: impl IntoIterator<Item = (u64, V)>) {
        let existing = self
            .slots
            .drain(..)
            .filter_map(|(number, slot)| Some((number, slot?)));
        let mut merged: BTreeMap<u64, V> = existing.collect();
        merged.extend(entries);
        self.slots.extend(
            merged
                .into_iter()
                .map(|(number, value)| (number, Some(value))),
        );
        self.holes = 0;
    }

    pub fn remove(&mut self, number: u64) {
        let Ok(index) = self.position(number) else {
            return;
        };
        let slot = &mut self.slots[index].1;
        if slot.is_some() {
            *slot = None;
            self.holes += 1;
            self.close_holes();
        }
    }

    /// Calls `is_removed` for each entry in `numbers`, in ascending order, and removes those for
    /// which it returns `true`.
    pub fn remove_where(
        &mut self,
        numbers: RangeInclusive<u64>,
        mut is_removed: impl FnMut(u64, &mut V) -> bool,
    ) {
        let indexes = self.indexes(numbers);
        for (number, slot) in self.slots.range_mut(indexes) {
            if slot
                .as_mut()
                .is_some_and(|value| is_removed(*number, value))
            {
                *slot = None;
                self.holes += 1;
            }
        }
        self.close_holes();
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &V)> {
        self.slots
            .iter()
            .filter_map(|(number, slot)| Some((*number, slot.as_ref()?)))
    }

    pub fn range(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, &V)> {
        self.slots
            .range(self.indexes(numbers))
            .filter_map(|(number, slot)| Some((*number, slot.as_ref()?)))
    }

    pub fn range_mut(
        &mut self,
        numbers: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, &mut V)> {
        let indexes = self.indexes(numbers);
        self.slots
            .range_mut(indexes)
            .filter_map(|(number, slot)| Some((*number, slot.as_mut()?)))
    }

    /// Returns the index of the slot for `number`, or else the index at which that slot belongs.
    fn position(&self, number: u64) -> Result<usize, usize> {
        let first = self.slots.front().map_or(0, |(first, _)| *first);
        let offset = usize::try_from(number.saturating_sub(first)).unwrap_or(usize::MAX);
        if self
            .slots
            .get(offset)
            .is_some_and(|(found, _)| *found == number)
        {
            return Ok(offset);
        }
        self.slots
            .binary_search_by_key(&number, |(found, _)| *found)
    }

    fn indexes(&self, numbers: RangeInclusive<u64>) -> Range<usize> {
        let (first, last) = numbers.into_inner();
        let (Ok(start) | Err(start)) = self.position(first);
        let end = match self.position(last) {
            Ok(index) => index + 1,
            Err(index) => index,
        };
        start..end.max(start)
    }

    /// Restores the invariants of `slots` after a removal.
    fn close_holes(&mut self) {
        while self.slots.front().is_some_and(|(_, slot)| slot.is_none()) {
            self.slots.pop_front();
            self.holes -= 1;
        }
        while self.slots.back().is_some_and(|(_, slot)| slot.is_none()) {
            self.slots.pop_back();
            self.holes -= 1;
        }
        if self.holes > self.slots.len() / 2 {
            self.slots.retain(|(_, slot)| slot.is_some());
            self.holes = 0;
        }
        if let Some(capacity) = reduced_capacity(self.slots.len(), self.slots.capacity()) {
            self.slots.shrink_to(capacity);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn remaining_entries_do_not_keep_the_memory_of_a_burst() {
        let mut map = NumberMap::<u64>::default();
        for number in 1..=10_000 {
            map.insert(number, number);
        }
        for number in 2..10_000 {
            map.remove(number);
        }
        assert_eq!(
            map.iter().map(|(number, _)| number).collect::<Vec<_>>(),
            [1, 10_000]
        );
        assert!(map.slots.capacity() < 100, "{}", map.slots.capacity());
    }

    proptest! {
        #[test]
        fn behaves_like_a_b_tree_map(steps in prop::collection::vec((0..8_u8, 0..24_u64, 0..24_u64), 0..200)) {
            let mut map = NumberMap::<u64>::default();
            let mut model = BTreeMap::<u64, u64>::new();
            for (operation, first, last) in steps {
                match operation {
                    0 | 1 => {
                        map.remove(first);
                        model.remove(&first);
                    }
                    2 => {
                        map.remove_where(first..=last, |_, value| *value < 16);
                        model.retain(|number, value| !(first..=last).contains(number) || *value >= 16);
                    }
                    _ => {
                        map.insert(first, last);
                        model.insert(first, last);
                    }
                }
                let mut expected: Vec<_> = model.iter().map(|(number, value)| (*number, value)).collect();
                assert_eq!(map.iter().collect::<Vec<_>>(), expected);
                expected.retain(|(number, _)| (first..=last).contains(number));
                assert_eq!(map.range(first..=last).collect::<Vec<_>>(), expected);
                assert_eq!((map.get(last), map.is_empty()), (model.get(&last), model.is_empty()));
                assert_eq!(map.slots.len(), model.len() + map.holes);
                assert!(map.holes <= model.len());
            }
        }
    }
}
