//! Records which stored messages have been dispatched, so that recovery can flag them as redelivered.
//!
//! Message ids are divided into *blocks* of 128. Each block with a dispatched message has a bitmap in a slot
//! of the store, which is written at most once per step. Unlike a single high-water mark per queue, a bitmap
//! does not cover the messages that a selector, a priority or a message group caused the dispatcher to skip.
//!
//! An acknowledgement costs nothing here, because recovery ignores the marks of removed messages. Instead, an
//! occasional sweep frees the slots of the blocks that have no unacknowledged message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::ids::BatchId;
use crate::store::{DispatchMark, StoredId};

const BLOCK_IDS: u64 = u128::BITS as u64;

/// The minimum number of blocks that are added between two sweeps.
const MIN_BLOCKS_PER_SWEEP: usize = 16;

/// A sweep is postponed by one block for this many consumers, because it visits all of them.
const CONSUMERS_PER_BLOCK: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct DispatchMarks {
    blocks: BTreeMap<u64, Block>,
    /// The numbers of the blocks that changed during the current step.
    dirty: Vec<u64>,
    /// Swept slots, each with the last store batch that may hold an acknowledgement of its messages. Until
    /// that batch completes, a crash recovers those messages and needs their marks.
    retired: VecDeque<(BatchId, u32)>,
    free: BTreeSet<u32>,
    allocated: u32,
    /// The number of blocks that the last sweep retained.
    retained: usize,
}

#[derive(Debug)]
struct Block {
    slot: u32,
    bits: u128,
    is_dirty: bool,
}

impl DispatchMarks {
    /// Marks a message as dispatched, or removes the mark of a message that never reached the application.
    pub(crate) fn set(&mut self, id: StoredId, is_dispatched: bool) {
        let (number, bit) = (id.0 / BLOCK_IDS, 1 << (id.0 % BLOCK_IDS));
        let block = self.blocks.entry(number).or_insert_with(|| {
            let slot = self.free.pop_first().unwrap_or_else(|| {
                self.allocated += 1;
                self.allocated - 1
            });
            Block { slot, bits: 0, is_dirty: false }
        });
        block.bits = if is_dispatched { block.bits | bit } else { block.bits & !bit };
        if !std::mem::replace(&mut block.is_dirty, true) {
            self.dirty.push(number);
        }
    }

    /// Returns the slot and the new mark of each block that changed since the last call.
    pub(crate) fn take_updates(&mut self) -> Vec<(u32, DispatchMark)> {
        let update = |number| {
            let block = self.blocks.get_mut(&number)?;
            block.is_dirty = false;
            Some((block.slot, DispatchMark { first: StoredId(number * BLOCK_IDS), bits: block.bits }))
        };
        self.dirty.drain(..).filter_map(update).collect()
    }

    pub(crate) fn is_sweep_due(&self, consumers: usize) -> bool {
        self.blocks.len() >= 2 * self.retained + MIN_BLOCKS_PER_SWEEP + consumers / CONSUMERS_PER_BLOCK
    }

    /// Retires the blocks that contain none of the `unacked` messages. `last_batch` is the most recently
    /// submitted store batch.
    pub(crate) fn sweep(&mut self, unacked: impl Iterator<Item = StoredId>, last_batch: BatchId) {
        let mut unused = std::mem::take(&mut self.blocks);
        self.blocks.extend(unacked.filter_map(|id| unused.remove_entry(&(id.0 / BLOCK_IDS))));
        self.retired.extend(unused.into_values().map(|block| (last_batch, block.slot)));
        self.retained = self.blocks.len();
    }

    /// Frees each retired slot whose store batches have all completed.
    pub(crate) fn reclaim(&mut self, is_complete_through: impl Fn(BatchId) -> bool) {
        while self.retired.front().is_some_and(|(batch, _)| is_complete_through(*batch)) {
            self.free.extend(self.retired.pop_front().map(|(_, slot)| slot));
        }
    }
}
