//! Records which stored messages have been dispatched, so that crash recovery can flag them as
//! redelivered.
//!
//! Message ids are divided into *blocks* of 128 consecutive ids. A block's *dispatch mark* is a
//! bitmap of its dispatched messages. Each bitmap is saved in a fixed-size *slot* in the store, at
//! most once per state machine step. A high-water mark per queue would not be enough, because
//! selectors, priorities and message groups cause out-of-order dispatch.
//!
//! Acknowledging a message does not update the bitmap, because recovery ignores messages that have
//! been removed. Instead, an occasional *sweep* finds the blocks that have no unacknowledged
//! messages and frees their slots. A large sweep takes several steps. Each step does a part of it,
//! so it needs no timer: without steps, no slots are needed either.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corriere_broker_store::{DispatchMark, StoredId};

use super::Clients;
use crate::machine::ids::{BatchId, ConsumerKey};

const BLOCK_IDS: u64 = u128::BITS as u64;

/// The minimum number of new bitmap blocks that must be allocated before the next sweep for unused
/// blocks.
const MIN_BLOCKS_PER_SWEEP: usize = 16;

/// Each multiple of this many consumers adds one to the number of blocks that triggers a sweep for
/// unused blocks. A sweep scans every consumer, so it should run less often when there are many.
const CONSUMERS_PER_BLOCK: usize = 16;

/// The most consumers, deliveries and blocks that one step of a sweep visits together.
const MAX_VISITS_PER_STEP: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct DispatchMarks {
    blocks: BTreeMap<u64, Block>,
    /// The blocks for which the current sweep has found no use so far. They are not in `blocks`.
    unused: BTreeMap<u64, Block>,
    /// The consumers that the current sweep has yet to visit, each with the first and last delivery
    /// to visit.
    ///
    /// Later deliveries need no visit. A first delivery sets its mark, which keeps the block. A
    /// redelivery has its delivery count in the store.
    unvisited: Vec<(ConsumerKey, u64, u64)>,
    /// The blocks of message ids whose dispatch bitmaps changed in the current state machine step
    /// and must be written to the store. Each entry is a key of `blocks`.
    dirty: Vec<u64>,
    /// The store slots whose bitmaps are obsolete but that cannot be reused yet. Each slot is
    /// paired with the store batch that must complete first.
    ///
    /// Until that batch completes, the acks for the messages in the bitmap may not be on disk, so
    /// crash recovery may still need the bitmap.
    retired: VecDeque<(BatchId, u32)>,
    free: BTreeSet<u32>,
    allocated: u32,
    /// The number of bitmap blocks that remained after the last sweep for unused blocks. Used to
    /// decide when the next sweep is due.
    retained: usize,
    /// The consumers that depend on the marks written up to the end of the current step.
    waiting: Vec<ConsumerKey>,
}

#[derive(Debug)]
struct Block {
    slot: u32,
    bits: u128,
    is_dirty: bool,
}

impl DispatchMarks {
    /// Sets or clears a message's dispatched bit. Callers clear the bit if a dispatched message
    /// never reached the application.
    pub(crate) fn set(&mut self, id: StoredId, is_dispatched: bool) {
        let (number, bit) = (id.0 / BLOCK_IDS, 1 << (id.0 % BLOCK_IDS));
        let block = self.blocks.entry(number).or_insert_with(|| {
            if let Some(block) = self.unused.remove(&number) {
                return block;
            }
            let slot = self.free.pop_first().unwrap_or_else(|| {
                self.allocated += 1;
                self.allocated - 1
            });
            Block {
                slot,
                bits: 0,
                is_dirty: false,
            }
        });
        block.bits = if is_dispatched {
            block.bits | bit
        } else {
            block.bits & !bit
        };
        if !std::mem::replace(&mut block.is_dirty, true) {
            self.dirty.push(number);
        }
    }

    /// Makes a consumer's deliveries and responses wait until all marks so far are recorded.
    pub(crate) fn hold(&mut self, consumer: ConsumerKey) {
        if self.waiting.last() != Some(&consumer) {
            self.waiting.push(consumer);
        }
    }

    pub(crate) fn take_waiting(&mut self) -> Vec<ConsumerKey> {
        std::mem::take(&mut self.waiting)
    }

    /// Returns the bitmaps that changed since the last call, as `(slot, bitmap)` pairs to write to
    /// the store.
    pub(crate) fn take_updates(&mut self) -> Vec<(u32, DispatchMark)> {
        let mut updates = Vec::new();
        for number in &self.dirty {
            let Some(block) = self.blocks.get_mut(number) else {
                continue;
            };
            block.is_dirty = false;
            updates.push((
                block.slot,
                DispatchMark {
                    first: StoredId(number * BLOCK_IDS),
                    bits: block.bits,
                },
            ));
        }
        self.dirty.clear();
        updates
    }

    /// Begins a sweep if one is due, and does one step's part of it. The sweep removes each block
    /// that contains no unacknowledged message. Its slot can be reused once `last_batch`, the most
    /// recently submitted store batch, has completed.
    ///
    /// Call this after [`Self::take_updates`].
    pub(crate) fn sweep(&mut self, clients: &Clients, last_batch: BatchId) {
        if self.unused.is_empty() && self.unvisited.is_empty() {
            let consumers = clients.all_consumers();
            if self.blocks.len()
                < 2 * self.retained + MIN_BLOCKS_PER_SWEEP + consumers.len() / CONSUMERS_PER_BLOCK
            {
                return;
            }
            self.unused = std::mem::take(&mut self.blocks);
            let busy = consumers.filter(|it| it.unacked_count() > 0);
            self.unvisited = busy.map(|it| (it.key(), 0, it.last_number())).collect();
        }

        let mut visits = 0;
        while visits < MAX_VISITS_PER_STEP {
            visits += 1;
            if let Some((key, first, last)) = self.unvisited.pop() {
                let Some(consumer) = clients.consumer(key) else {
                    continue;
                };
                for (delivery, id) in consumer.unacked_ids(first, last) {
                    if visits == MAX_VISITS_PER_STEP {
                        self.unvisited.push((key, delivery, last));
                        break;
                    }
                    visits += 1;
                    if let Some((number, block)) = self.unused.remove_entry(&(id.0 / BLOCK_IDS)) {
                        self.blocks.insert(number, block);
                    }
                }
            } else if let Some((_, block)) = self.unused.pop_first() {
                self.retired.push_back((last_batch, block.slot));
            } else {
                break;
            }
        }
        self.retained = self.blocks.len();
    }

    /// Frees the store slots that held the bitmaps of removed blocks. A slot is freed only after
    /// the store has completed every batch that was submitted before the block was removed.
    pub(crate) fn reclaim(&mut self, is_complete_through: impl Fn(BatchId) -> bool) {
        while self
            .retired
            .front()
            .is_some_and(|(batch, _)| is_complete_through(*batch))
        {
            self.free
                .extend(self.retired.pop_front().map(|(_, slot)| slot));
        }
    }
}
