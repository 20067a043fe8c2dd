//! An ordered set of numbers that are mostly added and removed in sequence.

use std::collections::BTreeSet;
use std::ops::Range;

/// An ordered set that stores its latest run of consecutive numbers as a range.
///
/// Earlier numbers are stored in a B-tree, which stays empty if a consumer settles its deliveries
/// in order.
#[derive(Debug, Default)]
pub(super) struct NumberSet {
    /// The numbers below `run.start`.
    earlier: BTreeSet<u64>,
    run: Range<u64>,
}

impl NumberSet {
    #[inline]
    pub(super) fn len(&self) -> u64 {
        self.earlier.len() as u64 + (self.run.end - self.run.start)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.run.is_empty() && self.earlier.is_empty()
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.run.contains(&number) || self.earlier.contains(&number)
    }

    pub(super) fn has_any_in(&self, range: Range<u64>) -> bool {
        range.start.max(self.run.start) < range.end.min(self.run.end)
            || self.earlier.range(range).next().is_some()
    }

    /// Returns the numbers as ascending, non-empty ranges, which may be adjacent.
    pub(super) fn ranges(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let earlier = self.earlier.iter().map(|&number| number..number + 1);
        earlier
            .chain(std::iter::once(self.run.clone()))
            .filter(|range| !range.is_empty())
    }

    /// Returns the lowest and the highest number.
    pub(super) fn bounds(&self) -> Option<(u64, u64)> {
        Some((
            self.ranges().next()?.start,
            self.ranges().next_back()?.end - 1,
        ))
    }

    #[inline]
    pub(super) fn insert(&mut self, number: u64) {
        if number == self.run.end {
            self.run.end += 1;
        } else if self.is_empty() {
            self.run = number..number + 1;
        } else {
            self.insert_out_of_sequence(number);
        }
    }

    fn insert_out_of_sequence(&mut self, number: u64) {
        if number > self.run.end {
            self.earlier.extend(self.run.clone());
            self.run = number..number + 1;
        } else if number < self.run.start {
            self.earlier.insert(number);
        }
    }

    /// Removes `number`, and returns whether it was in the set.
    #[inline]
    pub(super) fn remove(&mut self, number: u64) -> bool {
        if number == self.run.start && !self.run.is_empty() {
            self.run.start += 1;
            return true;
        }
        self.remove_out_of_sequence(number)
    }

    /// Removes and returns the lowest number in `range`. The cost does not depend on the length of
    /// the range.
    #[inline]
    pub(super) fn pop_first_in(&mut self, range: Range<u64>) -> Option<u64> {
        let earlier = if self.earlier.is_empty() {
            None
        } else {
            self.earlier.range(range.clone()).next()
        };
        let number = earlier.copied().unwrap_or(range.start.max(self.run.start));
        (number < range.end && self.remove(number)).then_some(number)
    }

    fn remove_out_of_sequence(&mut self, number: u64) -> bool {
        if !self.run.contains(&number) {
            return self.earlier.remove(&number);
        }
        self.earlier.extend(self.run.start..number);
        self.run.start = number + 1;
        true
    }

    pub(super) fn clear(&mut self) {
        // Clearing a B-tree is slow even if the tree is empty, so skip the call in that case.
        if !self.earlier.is_empty() {
            self.earlier.clear();
        }
        self.run.start = self.run.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_set_matches_a_btree_set_after_any_five_operations() {
        const OPERATIONS: u64 = 7;
        for history in 0..OPERATIONS.pow(5) {
            let mut set = NumberSet::default();
            let mut model = BTreeSet::new();
            for step in 0..5 {
                let operation = history / OPERATIONS.pow(step) % OPERATIONS;
                let number = operation % 3;
                match operation / 3 {
                    0 => {
                        set.insert(number);
                        model.insert(number);
                    }
                    1 => assert_eq!(set.remove(number), model.remove(&number)),
                    _ => {
                        set.clear();
                        model.clear();
                    }
                }
            }
            assert_eq!(
                (set.len(), set.is_empty()),
                (model.len() as u64, model.is_empty())
            );
            assert_eq!(
                set.bounds(),
                model.first().copied().zip(model.last().copied())
            );
            for number in 0..3 {
                assert_eq!(set.contains(number), model.contains(&number));
                assert_eq!(
                    set.has_any_in(number..2),
                    model.range(number..2).next().is_some()
                );
            }
            assert!(set.ranges().flatten().eq(model));
        }
    }
}
