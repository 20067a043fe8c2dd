//! Reserves disk space for the checkpoint, which must be writable even when the disk is full.

use std::io;
use std::sync::Arc;

use corriere_broker_store::fs::is_full;
use parking_lot::Mutex;

use super::{Checkpoint, Extent};
use crate::index::SizeEstimate;
use crate::index::shared::SharedIndex;
use crate::segments::Segments;

/// Keeps the checkpoint file large enough for the worst-case size of the next checkpoint.
///
/// redb keeps the previous checkpoint's pages until the new checkpoint is durable, so the file must
/// have space for two checkpoints. The journal writer reserves checkpoint space before it writes
/// any record that adds index entries.
#[derive(Debug)]
pub(crate) struct CheckpointReserve {
    extent: Arc<Extent>,
    segments: Arc<Segments>,
    index: Arc<SharedIndex>,
    state: Mutex<State>,
    /// The number of preallocated bytes that are still available to sends. When this budget runs
    /// out, the required file size is recomputed.
    ///
    /// The mutex is also held while the checkpoint file is truncated, so that truncation cannot
    /// race with a reservation.
    budget: Mutex<u64>,
}

#[derive(Debug)]
struct State {
    /// Upper bound on the size of the checkpoint's `references` table (one row per index entry), in
    /// bytes.
    page_bytes: u64,
    /// Whether `page_bytes` was measured rather than estimated.
    is_measured: bool,
    /// Size in bytes of all checkpoint data other than the `references` table.
    other_bytes: u64,
    /// Size in bytes of the index entries that the current checkpoint has yet to write.
    unwritten_bytes: u64,
}

/// The fixed space overhead of the checkpoint file, in bytes.
const BASE_BYTES: u64 = 172 << 10;

/// Minimum growth step, so that the file is not extended for every message.
const MIN_GROWTH_BYTES: u64 = 64 << 10;

const MAX_GROWTH_BYTES: u64 = 64 << 20;

impl CheckpointReserve {
    /// Creates the reserve. `page_bytes` is the measured size of the checkpoint's `references`
    /// table, which holds the index entries.
    pub(crate) fn new(
        extent: Arc<Extent>,
        page_bytes: u64,
        segments: Arc<Segments>,
        index: Arc<SharedIndex>,
    ) -> Self {
        let size = index.max_size();
        segments.set_checkpoint_bytes(extent.physical_len());
        let state = State {
            page_bytes,
            is_measured: true,
            other_bytes: size.others,
            unwritten_bytes: 0,
        };
        Self {
            extent,
            segments,
            index,
            state: Mutex::new(state),
            budget: Mutex::new(0),
        }
    }

    /// Reserves enough space in the checkpoint file for the index to grow by `added`.
    ///
    /// A send (`is_send`) is admitted only if the file also has extra headroom. Sends therefore
    /// fail first when the disk fills up, while transacted acknowledgements and dead-lettering can
    /// continue by using the headroom.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] if the file cannot grow. Other I/O errors are
    /// propagated.
    pub(crate) fn admit(&self, added: SizeEstimate, is_send: bool) -> io::Result<()> {
        let requested = max_growth(added);
        if requested == 0 {
            return Ok(());
        }
        let mut budget = self.budget.lock();
        if is_send && requested <= *budget {
            *budget -= requested;
            return Ok(());
        }

        let target = |size| {
            let needed = self.required_bytes(size) + requested;
            needed + if is_send { headroom(needed) } else { 0 }
        };
        // Try the cheap upper bound first. Getting the actual size requires applying all queued
        // records to the index.
        let mut needed = target(self.index.max_size());
        if self.extent.physical_len() < needed {
            needed = target(self.index_size());
            self.grow(needed, is_send)?;
        }

        // Only a send may refresh the budget, because other writes do not account for the headroom.
        *budget = if is_send {
            self.extent.physical_len().saturating_sub(needed)
        } else {
            budget.saturating_sub(requested)
        };
        Ok(())
    }

    /// Grows the checkpoint file to make space for index entries that are about to be loaded back
    /// into memory. `added` is their estimated size. Half of the `headroom` stays free for
    /// transacted acks, so that consumers can drain a full store.
    pub(crate) fn prepare_page_ins(&self, added: SizeEstimate) -> io::Result<()> {
        let needed = self.required_bytes(self.index_size()) + max_growth(added);
        self.grow(needed + headroom(needed) / 2, false)
    }

    /// Preallocates space in the checkpoint file for the index entries of future messages.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let needed = self.required_bytes(self.index_size());
        self.grow(
            needed + headroom(needed) + growth_step(&self.segments, needed) / 2,
            true,
        )
    }

    /// Returns `true` if enough disk space is reserved for the checkpoint that the store can accept
    /// new sends.
    pub(crate) fn has_space(&self) -> bool {
        let needed = self.required_bytes(self.index_size());
        self.extent.physical_len() >= needed + headroom(needed) + MIN_GROWTH_BYTES / 2
    }

    /// Returns `true` if the tracked checkpoint size comes from a scan of the database rather than
    /// from an estimate.
    pub(crate) fn is_measured(&self) -> bool {
        self.state.lock().is_measured
    }

    /// Records the size of the index changes that a checkpoint is about to write, so that their
    /// space stays reserved during the write. The caller must hold the index lock.
    pub(crate) fn begin_checkpoint(&self, size: SizeEstimate) {
        self.state.lock().unwritten_bytes += size.unwritten;
    }

    /// Updates the size estimates after a checkpoint completes. `page_bytes` is the measured size
    /// of the message reference table, or `None` if the table was not measured.
    pub(crate) fn finish_checkpoint(&self, size: SizeEstimate, page_bytes: Option<u64>) {
        let mut state = self.state.lock();
        state.is_measured = page_bytes.is_some();
        state.page_bytes = page_bytes.unwrap_or_else(|| {
            max_page_bytes(state.page_bytes, state.unwritten_bytes, size.references)
        });
        state.other_bytes = size.others;
        state.unwritten_bytes = 0;
        self.report_length();
    }

    /// Returns the length to which the checkpoint file should be shrunk, or `None` if the file is
    /// not oversized. If the store is full (`is_full`), the threshold for shrinking is lower, so
    /// that disk space is freed sooner.
    pub(crate) fn shrink_target(&self, is_full: bool) -> Option<u64> {
        let needed = self.required_bytes(self.index_size());
        let target = needed
            + headroom(needed)
            + if is_full {
                MIN_GROWTH_BYTES
            } else {
                growth_step(&self.segments, needed)
            };
        let max = if is_full {
            target + target / 2
        } else {
            4 * target
        };
        (self.extent.physical_len() > max).then_some(target)
    }

    /// Truncates the checkpoint file to `bytes` bytes, but not below the length that the redb
    /// database is using.
    pub(crate) fn trim(&self, bytes: u64) -> io::Result<()> {
        let mut budget = self.budget.lock();
        *budget = 0;
        self.extent.trim(bytes).inspect(|()| self.report_length())
    }

    fn report_length(&self) {
        self.segments
            .set_checkpoint_bytes(self.extent.physical_len());
    }

    fn index_size(&self) -> SizeEstimate {
        let state = self.index.lock_current();
        if state.index.check().is_ok() {
            state.index.size()
        } else {
            self.index.max_size()
        }
    }

    /// Returns the file length needed for the next two checkpoints.
    fn required_bytes(&self, size: SizeEstimate) -> u64 {
        self.state.lock().required_bytes(size)
    }

    /// Grows the checkpoint file to at least `target` bytes, and preallocates extra space if
    /// possible. If `is_send` is set, the growth is also subject to the store's size limit.
    ///
    /// If the disk is full, deletes spare journal segments to make room, but keeps at least
    /// `RESERVED_SPARES` of them.
    fn grow(&self, target: u64, is_send: bool) -> io::Result<()> {
        if self.extent.physical_len() >= target {
            return Ok(());
        }
        // Deleting spares does not help against the store limit.
        if is_send {
            self.segments.admit_checkpoint(target)?;
        }

        let reserve = |bytes| {
            if is_send {
                self.segments.admit_checkpoint(bytes)?;
            }
            self.extent
                .reserve(bytes)
                .inspect(|()| self.report_length())
        };
        loop {
            let mut result = reserve(target + growth_step(&self.segments, target));
            if result.as_ref().is_err_and(is_full) {
                result = reserve(target);
            }
            match result {
                Err(error)
                    if is_full(&error)
                        && self.segments.delete_spare(Segments::RESERVED_SPARES)? => {}
                result => return result,
            }
        }
    }
}

impl State {
    fn required_bytes(&self, size: SizeEstimate) -> u64 {
        let next = max_page_bytes(
            self.page_bytes,
            self.unwritten_bytes + size.unwritten,
            size.references,
        );
        let references = next + next.max(self.page_bytes);
        let other_bytes = max_growth(SizeEstimate {
            others: size.others.max(self.other_bytes),
            ..SizeEstimate::default()
        });
        BASE_BYTES + references + references / 32 + other_bytes
    }
}

/// Grows the checkpoint file during recovery, so that it can hold an index of the given `size`.
/// Returns `false` if that would take the space that consumers need to drain the store: the
/// reserved segments and half of the `headroom`.
pub(crate) fn reserve_at_startup(
    checkpoint: &Checkpoint,
    segments: &Segments,
    size: SizeEstimate,
) -> io::Result<bool> {
    let page_bytes = checkpoint.measure()?;
    let state = State {
        page_bytes,
        is_measured: true,
        other_bytes: size.others,
        unwritten_bytes: 0,
    };
    let needed = state.required_bytes(size);
    while let Err(error) = checkpoint.extent().reserve(needed + headroom(needed) / 2) {
        if !is_full(&error) {
            return Err(error);
        }
        if !segments.delete_spare(Segments::RESERVED_SPARES)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the worst-case size of the message reference table after inserting `added` bytes.
/// `page_bytes` is the table's current size, and `total` is the size of all live references.
///
/// The bound assumes that sequential inserts fill redb's pages completely, and that removals leave
/// each page at least one-third full.
fn max_page_bytes(page_bytes: u64, added: u64, total: u64) -> u64 {
    (page_bytes + added + added / 8).min(3 * total)
}

/// Returns an upper bound, in bytes, on how much the checkpoint file grows when rows with a total
/// size of `size` are added.
fn max_growth(size: SizeEstimate) -> u64 {
    3 * size.references + 6 * size.others
}

/// Returns how many bytes to reserve in the checkpoint file, beyond the `needed` length, for writes
/// such as dead-lettering. Sends may not use this space.
fn headroom(needed: u64) -> u64 {
    MIN_GROWTH_BYTES + needed / 8
}

/// Returns how many extra bytes to preallocate when the checkpoint file grows. The amount scales
/// with the journal's segment size, because larger segments suggest a higher write volume.
fn growth_step(segments: &Segments, needed: u64) -> u64 {
    (needed.max(segments.max_file_length()) / 4).clamp(MIN_GROWTH_BYTES, MAX_GROWTH_BYTES)
}
