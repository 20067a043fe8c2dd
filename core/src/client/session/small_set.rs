//! An ordered set that is optimized for a single element.

use std::collections::{BTreeSet, btree_set};
use std::iter::Chain;
use std::ops::Range;
use std::option;

/// An ordered set that stores a lone element inline. A listener usually has one unsettled delivery at a time, so
/// it never needs the tree.
#[derive(Debug)]
pub(super) struct SmallSet<T> {
    /// Always `None` while `many` has elements.
    only: Option<T>,
    many: BTreeSet<T>,
}

impl<T> Default for SmallSet<T> {
    fn default() -> Self {
        Self { only: None, many: BTreeSet::new() }
    }
}

impl<T: Copy + Ord> SmallSet<T> {
    pub(super) fn len(&self) -> usize {
        usize::from(self.only.is_some()) + self.many.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.only.is_none() && self.many.is_empty()
    }

    pub(super) fn contains(&self, value: T) -> bool {
        self.only == Some(value) || self.many.contains(&value)
    }

    pub(super) fn has_any_in(&self, range: Range<T>) -> bool {
        match self.only {
            Some(only) => range.contains(&only),
            None => !self.many.is_empty() && self.many.range(range).next().is_some(),
        }
    }

    /// Returns the lowest and the highest element.
    pub(super) fn bounds(&self) -> Option<(T, T)> {
        match self.only {
            Some(only) => Some((only, only)),
            None => Some((*self.many.first()?, *self.many.last()?)),
        }
    }

    pub(super) fn insert(&mut self, value: T) {
        if self.is_empty() || self.only == Some(value) {
            self.only = Some(value);
            return;
        }
        if let Some(only) = self.only.take() {
            self.many.insert(only);
        }
        self.many.insert(value);
    }

    /// Removes `value`, and returns whether it was in the set.
    pub(super) fn remove(&mut self, value: T) -> bool {
        if self.only == Some(value) {
            self.only = None;
            return true;
        }
        self.many.remove(&value)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        match self.only {
            Some(only) => self.only = keep(&only).then_some(only),
            None => self.many.retain(keep),
        }
    }
}

impl<T> IntoIterator for SmallSet<T> {
    type Item = T;
    type IntoIter = Chain<option::IntoIter<T>, btree_set::IntoIter<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.only.into_iter().chain(self.many)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_set_matches_a_btree_set_after_any_four_operations() {
        const OPERATIONS: u32 = 9;
        for history in 0..OPERATIONS.pow(4) {
            let (mut set, mut model) = (SmallSet::<u32>::default(), BTreeSet::<u32>::new());
            for step in 0..4 {
                let operation = history / OPERATIONS.pow(step) % OPERATIONS;
                let value = operation % 3;
                match operation / 3 {
                    0 => {
                        set.insert(value);
                        model.insert(value);
                    }
                    1 => assert_eq!(set.remove(value), model.remove(&value)),
                    _ => {
                        set.retain(|it| *it != value);
                        model.retain(|it| *it != value);
                    }
                }
            }
            assert_eq!((set.len(), set.is_empty()), (model.len(), model.is_empty()));
            assert_eq!(set.bounds(), model.first().copied().zip(model.last().copied()));
            for value in 0..3 {
                assert_eq!(set.contains(value), model.contains(&value));
                assert_eq!(set.has_any_in(value..2), model.range(value..2).next().is_some());
            }
            assert!(set.into_iter().eq(model));
        }
    }
}
