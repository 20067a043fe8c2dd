//! The index that finds a scheduled message (a *job*) by its id.
//!
//! The index must stay small with millions of jobs, so it packs a part of the id's hash and the
//! job's position into eight bytes. A search therefore returns candidates, whose ids the caller
//! must compare.
//!
//! The index is not persisted. After a restart it is rebuilt from the store's index pages, which
//! contain the hash.

use std::collections::BTreeSet;

use corriere_core::message::Priority;
use corriere_core::quota::Charge;

use super::job_charges::JobCharges;
use crate::machine::ids::Position;

/// The number of low bits of a position's sequence number that the index keeps.
const SEQUENCE_BITS: u32 = 36;
const SEQUENCE_MASK: u64 = (1 << SEQUENCE_BITS) - 1;
const PRIORITY_BITS: u32 = 4;
const POSITION_BITS: u32 = SEQUENCE_BITS + PRIORITY_BITS;
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;

#[derive(Debug, Default)]
pub(crate) struct JobIds {
    /// For each job, from the highest bit to the lowest: the hash, the priority and the sequence
    /// number.
    jobs: BTreeSet<u64>,
    /// The highest sequence number that was ever indexed.
    last_sequence: u64,
    /// The keys of the recovered pages whose jobs have not been indexed yet.
    unread_pages: BTreeSet<Position>,
    pub(crate) charges: JobCharges,
}

impl JobIds {
    pub(crate) fn insert(&mut self, key: u32, position: Position) {
        self.last_sequence = self.last_sequence.max(position.sequence());
        self.jobs.insert(pack(key, position));
    }

    pub(super) fn remove(&mut self, key: u32, position: Position) {
        self.jobs.remove(&pack(key, position));
        self.charges.remove(position.sequence());
    }

    pub(crate) fn contains(&self, key: u32, position: Position) -> bool {
        self.jobs.contains(&pack(key, position))
    }

    /// Keeps `charge` until the job that was enqueued last is removed.
    pub(crate) fn charge_newest(&mut self, charge: Charge) {
        self.charges.insert(self.last_sequence, charge);
    }

    /// Returns the positions at which a job with the hash `key` may be. Some of them may be vacant.
    pub(crate) fn candidates(&self, key: u32) -> impl Iterator<Item = Position> {
        let first = u64::from(key) << POSITION_BITS;
        self.jobs
            .range(first..=first | POSITION_MASK)
            .flat_map(|packed| {
                let level = ((packed & POSITION_MASK) >> SEQUENCE_BITS) as u8;
                let priority = Priority::new(level).unwrap_or_default();
                let high_bits = 0..=self.last_sequence >> SEQUENCE_BITS;
                high_bits.map(move |high| {
                    Position::new(priority, high << SEQUENCE_BITS | packed & SEQUENCE_MASK)
                })
            })
    }

    pub(super) fn add_unread_pages(&mut self, pages: impl Iterator<Item = Position>) {
        self.unread_pages.extend(pages);
    }

    /// Returns a page that must be read before the index is complete.
    pub(crate) fn unread_page(&self) -> Option<Position> {
        self.unread_pages.first().copied()
    }

    /// Records that a page has been read. Returns `true` if the caller must insert its jobs.
    pub(crate) fn mark_read(&mut self, page: Position) -> bool {
        self.unread_pages.remove(&page)
    }
}

fn pack(key: u32, position: Position) -> u64 {
    let level = u64::from(position.priority().unwrap_or_default().level());
    u64::from(key) << POSITION_BITS | level << SEQUENCE_BITS | position.sequence() & SEQUENCE_MASK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_found_at_any_priority_and_sequence_number() {
        let mut ids = JobIds::default();
        for (key, level, sequence) in [
            (0, 0, 0),
            (7, 9, SEQUENCE_MASK),
            (u32::MAX, 4, 3 << SEQUENCE_BITS | 5),
        ] {
            let position = Position::new(Priority::new(level).unwrap(), sequence);
            ids.insert(key, position);
            assert!(ids.candidates(key).any(|candidate| candidate == position));
            assert_eq!(ids.candidates(key ^ 1).count(), 0);
            ids.remove(key, position);
            assert_eq!(ids.candidates(key).count(), 0);
        }
    }
}
