//! Writes checkpoints and reclaims obsolete journal files.
//!
//! For crash safety, each checkpoint runs three steps in order: sync the journal, durably write the
//! checkpoint, and reclaim the obsolete files.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corriere_broker_store::fs::is_full;
use corriere_broker_store::{StoreError, StoredId};

use super::reserve::CheckpointReserve;
use super::{Checkpoint, CheckpointPosition};
use crate::format::lsn::Lsn;
use crate::index::shared::SharedIndex;
use crate::index::{Changes, SizeEstimate};
use crate::segments::Segments;
use crate::status::Status;

/// Writes checkpoints and reclaims the journal files that they make obsolete.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) position: CheckpointPosition,
    pub(crate) segments: Arc<Segments>,
    pub(crate) index: Arc<SharedIndex>,
    pub(crate) reserve: Arc<CheckpointReserve>,
    pub(crate) status: Arc<Status>,
    pub(crate) archive: Option<PathBuf>,
    /// The IDs of removed large messages. Their files are deleted once the next checkpoint is
    /// durable.
    pub(crate) dead_large: Vec<StoredId>,
    /// Each [`Export`](crate::replica::Export) holds a clone.
    pub(crate) exports: Arc<()>,
}

impl Checkpointer {
    /// Writes a checkpoint containing the index changes made since the previous checkpoint, then
    /// reclaims obsolete files.
    ///
    /// `sync_journal` must make the journal durable up to the given LSN. If writing the checkpoint
    /// fails, `on_error` converts the I/O error into the returned error.
    pub(crate) fn checkpoint(
        &mut self,
        sync_journal: impl FnOnce(Lsn) -> Result<(), StoreError>,
        on_error: impl Fn(&io::Error) -> StoreError,
    ) -> Result<(), StoreError> {
        let (mut changes, tail) = {
            let mut state = self.index.lock_purged();
            state.index.check().inspect_err(|error| {
                if !matches!(error, StoreError::Full { .. }) {
                    self.status.fail(error);
                }
            })?;
            let changes = state.index.take_changes();
            self.reserve.begin_checkpoint(changes.size);
            (changes, state.end)
        };
        let size = changes.size;
        self.dead_large.append(&mut changes.dead_large);
        let dead_segments = std::mem::take(&mut changes.dead_segments);

        // The checkpoint must not refer to records that a power failure could lose.
        sync_journal(tail)?;
        if tail != self.position.tail || !changes.is_empty() || self.checkpoint.has_unwritten() {
            self.position = CheckpointPosition {
                tail,
                durable: tail,
                ..self.position
            };
            let min_spares = Segments::RESERVED_SPARES;
            let written = write_checkpoint(
                &mut self.checkpoint,
                &self.segments,
                min_spares,
                changes,
                self.position,
            );
            written.map_err(|error| on_error(&error))?;
            self.status.checkpointed.store(tail.0, Ordering::Relaxed);
            self.reserve.finish_checkpoint(size, None);
        }

        self.reclaim(&dead_segments);
        if let Err(error) = self.adjust_reserve(size) {
            tracing::debug!(%error, "cannot resize the checkpoint file");
        }
        Ok(())
    }

    /// Shrinks the checkpoint file if it has more preallocated space than it needs.
    ///
    /// The required space is normally estimated. An overestimate can block sends needlessly on a
    /// nearly full disk. In that case, this method first measures the database and corrects the
    /// estimate.
    fn adjust_reserve(&mut self, size: SizeEstimate) -> io::Result<()> {
        let reserve_is_short = self.status.full().is_some() && !self.reserve.has_space();
        if reserve_is_short && self.segments.has_space() && !self.reserve.is_measured() {
            self.reserve
                .finish_checkpoint(size, Some(self.checkpoint.measure()?));
        }
        if let Some(length) = self.reserve.shrink_target(self.status.full().is_some()) {
            self.checkpoint.compact()?;
            self.reserve.trim(length)?;
        }
        Ok(())
    }

    /// Returns whether a checkpoint would now keep the file of an obsolete segment as a spare.
    pub(crate) fn reuses_segments(&self) -> bool {
        self.archive.is_none() && !self.has_exports()
    }

    fn has_exports(&self) -> bool {
        Arc::strong_count(&self.exports) > 1
    }

    /// Recycles the journal segments that had no live records when the checkpoint was taken. Also
    /// deletes the files of large messages that have been removed.
    pub(crate) fn reclaim(&mut self, dead_segments: &[Lsn]) {
        if self.has_exports() {
            return;
        }
        let live = self.segments.live();
        // Skip the active segment.
        let dead = live.iter().rev().skip(1).filter(|segment| {
            segment.end() <= self.position.tail
                && dead_segments.binary_search(&segment.base).is_ok()
        });
        for segment in dead {
            match self.segments.recycle(segment.base, self.archive.as_deref()) {
                Ok(()) => self.index.forget_segment(segment.base),
                Err(error) => {
                    tracing::warn!(file = %segment.path.display(), %error, "cannot reclaim segment; retrying at the next checkpoint");
                }
            }
        }

        self.dead_large.retain(|stored| {
            let removed = self.segments.remove_large(*stored);
            if let Err(error) = &removed {
                let file = self.segments.large_path(*stored);
                tracing::warn!(file = %file.display(), %error, "cannot remove large message file; retrying at the next checkpoint");
            }
            removed.is_err()
        });
    }
}

/// Writes a checkpoint, with retries if the disk is full.
///
/// The first retry reopens the database so that redb can use the space preallocated in its file.
/// The second first releases the pages of the previous checkpoint. Each further retry first deletes
/// a spare journal segment to free disk space. At least `min_spares` spare segments are kept.
pub(crate) fn write_checkpoint(
    checkpoint: &mut Checkpoint,
    segments: &Segments,
    min_spares: usize,
    changes: Changes,
    position: CheckpointPosition,
) -> io::Result<()> {
    let mut written = checkpoint.write(changes, position);
    if written.as_ref().is_err_and(is_full) {
        written = checkpoint.retry_write();
    }
    if written.as_ref().is_err_and(is_full) {
        written = checkpoint
            .release_freed_pages()
            .and_then(|()| checkpoint.retry_write());
    }
    while written.as_ref().is_err_and(is_full) && segments.delete_spare(min_spares)? {
        written = checkpoint.retry_write();
    }
    written
}
