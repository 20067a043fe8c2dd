//! Appends batches to the journal.
//!
//! A few segments are reserved for writing acks and other bookkeeping records when the disk is
//! full. They hold no messages, except for a [`WriteClass::ReserveCopy`], which frees another
//! segment in exchange. A checkpoint can therefore always refill the reserve. This lets consumers
//! drain the store even if the disk stays full.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use corriere_broker_store::fs::{DataFile, is_full, is_out_of_handles, rewrite};

use super::submission::Submission;
use crate::error::io_hint;
use crate::format::batch::{self, BatchHeader, SECTOR_BYTES};
use crate::format::change::{Change, Entry};
use crate::format::lsn::Lsn;
use crate::segments::{Segment, Segments, Spare};

/// The journal's single writer.
#[derive(Debug)]
pub(crate) struct Writer {
    segments: Arc<Segments>,
    epoch: u64,
    /// End LSN of the last batch written.
    end: Lsn,
    durable: Lsn,
    /// Whether the writer is partway through a submission that spans several batches.
    mid_submission: bool,
    active: Option<(Segment, Arc<dyn DataFile>)>,
    /// The LSN up to which the journal is known to have space for messages. Before writing a
    /// message beyond this LSN, the writer must check that the target segment is not reserved for
    /// acks.
    messages_until: Lsn,
    buffer: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct WriteResult {
    /// The written records, in LSN order.
    pub(crate) entries: Vec<Entry>,
    /// End LSN of the last batch written.
    pub(crate) end: Lsn,
}

/// An unsynced range of the active segment. It can be synced without locking the writer.
#[derive(Debug)]
pub(crate) struct SyncRange {
    segment: Segment,
    file: Arc<dyn DataFile>,
    from: Lsn,
    end: Lsn,
}

/// Classifies a journal write. The class determines whether the write may exceed the store limit or
/// use the reserved segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteClass {
    /// New messages. They are subject to the store limit and must leave
    /// [`Segments::RESERVED_SPARES`] spare segments unused.
    Send,
    /// Messages that move between queues. They are exempt from the store limit, but may not use the
    /// reserved segments.
    Move,
    /// Records that contain no message, such as acknowledgements. They are exempt from the store
    /// limit and may use the reserved segments.
    Removal,
    /// The copies of all live records of one segment. They may use the reserved segments, because
    /// the next checkpoint adds the emptied segment to the spares.
    ReserveCopy,
}

impl WriteClass {
    fn may_use_reserve(self) -> bool {
        matches!(self, Self::Removal | Self::ReserveCopy)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// There is no space or file descriptor for a new file. Nothing was written, and the writer
    /// remains usable.
    #[error("{}: {error}", path.display())]
    Full { path: PathBuf, error: io::Error },
    /// A write or fsync failed. The writer must not be used again, because it is unknown which data
    /// reached the disk.
    #[error("{}, offset {offset}: {error}{}", path.display(), io_hint(error))]
    Io {
        path: PathBuf,
        offset: u64,
        error: io::Error,
    },
}

/// The records assigned to one batch.
#[derive(Debug, Default)]
struct PlannedBatch {
    /// Whether the batch starts a new segment.
    in_new_segment: bool,
    parts: Vec<(usize, Range<usize>)>,
    /// The total size of the batch's records, in bytes.
    bytes: usize,
    /// Whether this batch is one fragment of a submission that was too large to fit in a single
    /// segment.
    is_split: bool,
    continues: bool,
}

impl Writer {
    /// Maximum size of a batch. A batch may be larger only if it holds a single submission.
    const MAX_BATCH_BYTES: u64 = 4 * 1024 * 1024;

    /// Creates a writer that appends at `end`, the end of the recovered journal. Removes any
    /// segments after `end` and pads the last segment to its full size. Data after `durable` may
    /// not have reached the disk, so it is rewritten and fsynced.
    pub(crate) fn resume(
        segments: Arc<Segments>,
        end: Lsn,
        epoch: u64,
        durable: Lsn,
    ) -> io::Result<Self> {
        for segment in segments.live() {
            if segment.base >= end {
                segments.retire(segment.base)?;
            }
        }

        let mut active = None;
        if let Some(segment) = segments.containing(end)
            && end <= segments.nominal_end(&segment)
        {
            let segment = segments.restore_length(segment)?;
            let file = segments.file(segment.base)?;
            if durable < end {
                // Only the last segment can hold unsynced data, because each is synced before the
                // next starts. Rewrite that data: if an earlier fsync failed, another fsync alone
                // would not persist it.
                let from = durable.0.saturating_sub(segment.base.0);
                rewrite(&*file, from..end.0 - segment.base.0)?;
                file.sync_data()?;
            }
            active = Some((segment, file));
        }

        let mut writer = Self {
            segments,
            epoch,
            end,
            durable: end,
            mid_submission: false,
            active,
            messages_until: Lsn(0),
            buffer: Vec::new(),
        };
        writer.messages_until = writer.messages_until();
        Ok(writer)
    }

    /// Appends the submissions in `parts` to the journal, without an fsync. `class` determines
    /// which disk space limits apply. If the result is [`WriteError::Full`], nothing was written.
    pub(crate) fn write(
        &mut self,
        parts: &[Submission],
        class: WriteClass,
    ) -> Result<WriteResult, WriteError> {
        let plan = plan(parts, self.remaining(), self.segments.max_file_length());
        let segments = plan.iter().filter(|batch| batch.in_new_segment).count();
        let large = large_bytes(parts);
        if class == WriteClass::Send {
            let allowed = self.segments.admit(segments, large);
            allowed
                .map_err(|error| self.classify_error(self.segments.directory().into(), error))?;
        }

        // The journal's first segment can be used before the reserved segments are allocated.
        let reserved = if class.may_use_reserve() || self.active.is_none() {
            0
        } else {
            Segments::RESERVED_SPARES
        };
        let mut spares = Vec::new();
        let must_check_reserve =
            self.end >= self.messages_until && parts.iter().any(Submission::has_message);

        // Large message files must not use the disk space that the reserved segments need.
        if segments > 0
            || (!class.may_use_reserve() && (must_check_reserve || (large > 0 && reserved > 0)))
        {
            let taken = self.segments.take_spares(segments, reserved);
            spares = taken
                .map_err(|error| self.classify_error(self.segments.directory().into(), error))?;
        }
        if let Err(error) = self.write_large(parts) {
            self.segments.return_spares(spares);
            return Err(error);
        }

        let mut entries = Vec::with_capacity(parts.iter().map(Submission::records).sum());
        for batch in &plan {
            let spare = if batch.in_new_segment {
                spares.pop()
            } else {
                None
            };
            if let Err(error) = self.write_batch(batch, spare, parts, &mut entries) {
                self.segments.return_spares(spares);
                if let WriteError::Full { .. } = error {
                    self.remove_large(parts);
                }
                return Err(error);
            }
        }

        if segments > 0 || must_check_reserve {
            self.messages_until = self.messages_until();
        }
        Ok(WriteResult {
            entries,
            end: self.end,
        })
    }

    /// Rolls over to a new segment by writing an empty batch, so that the old segment can be
    /// reclaimed.
    ///
    /// Returns `None` if a rollover is not possible, or would not help the submissions in `parts`
    /// fit within the store limit.
    pub(crate) fn roll_segment(
        &mut self,
        parts: &[Submission],
    ) -> Result<Option<WriteResult>, WriteError> {
        let plan = plan(parts, self.remaining(), self.segments.max_file_length());
        let large = large_bytes(parts);
        let needs_new_segment = matches!(&*plan, [batch] if batch.in_new_segment);
        let rolling_helps =
            self.segments.check_limit(1, large).is_err() && self.segments.check_limit(1, 0).is_ok();
        if self.active.is_none() || !needs_new_segment || !rolling_helps {
            return Ok(None);
        }
        let Ok(mut spares) = self.segments.take_spares(1, Segments::RESERVED_SPARES) else {
            return Ok(None);
        };

        let mut entries = Vec::new();
        let empty = PlannedBatch {
            in_new_segment: true,
            ..PlannedBatch::default()
        };
        match self.write_batch(&empty, spares.pop(), &[], &mut entries) {
            // Too many files are open. The spare segment has been returned to the pool.
            Err(WriteError::Full { .. }) => return Ok(None),
            written => written?,
        }

        self.messages_until = self.messages_until();
        // Record that the rejected write no longer needs a new segment.
        let _ = self.segments.admit(0, large);
        Ok(Some(WriteResult {
            entries,
            end: self.end,
        }))
    }

    fn messages_until(&self) -> Lsn {
        match &self.active {
            _ if self.segments.spares() >= Segments::RESERVED_SPARES => Lsn(u64::MAX),
            // The reserved segments are allocated while the first segment fills. In case that
            // fails, leave space in this segment for acks. An ack can take a whole sector, five
            // times the size of the smallest message.
            Some((segment, _)) if segment.base == Lsn(0) => Lsn(segment.length / 8),
            _ => Lsn(0),
        }
    }

    /// Syncs all writes and returns the LSN up to which the journal is now durable.
    pub(crate) fn sync(&mut self) -> Result<Lsn, WriteError> {
        if self.durable < self.end
            && let Some((segment, file)) = &self.active
        {
            let offset = self.durable.0.saturating_sub(segment.base.0);
            file.sync_data().map_err(|error| WriteError::Io {
                path: segment.path.clone(),
                offset,
                error,
            })?;
        }
        // Recovery drops an incomplete submission, so it must not be recorded as durable.
        if !self.mid_submission {
            self.durable = self.end;
        }
        Ok(self.durable)
    }

    /// Returns the journal range that has been written but not yet fsynced. Returns `None` if there
    /// is no such range, or if a submission is only partly written.
    ///
    /// Other writes may continue while the caller syncs the range, but only if they fit in the
    /// active segment (see [`Writer::fits_active_segment`]).
    pub(crate) fn unsynced(&self) -> Option<SyncRange> {
        let (segment, file) = self.active.as_ref()?;
        (self.durable < self.end && !self.mid_submission).then(|| SyncRange {
            segment: segment.clone(),
            file: Arc::clone(file),
            from: self.durable,
            end: self.end,
        })
    }

    pub(crate) fn advance_durable(&mut self, up_to: Lsn) {
        self.durable = self.durable.max(up_to);
    }

    /// Returns `true` if the submissions in `parts` fit in the active segment as one batch.
    pub(crate) fn fits_active_segment(&self, parts: &[Submission]) -> bool {
        let bytes = parts.iter().map(|part| part.bytes(0..part.records())).sum();
        padded_size(bytes) <= self.remaining().min(Self::MAX_BATCH_BYTES)
    }

    /// Returns the end LSN of the last batch written.
    pub(crate) fn end(&self) -> Lsn {
        self.end
    }

    /// Returns the path and file handle of the segment currently being written.
    pub(crate) fn active(&self) -> Option<(PathBuf, Arc<dyn DataFile>)> {
        self.active
            .as_ref()
            .map(|(segment, file)| (segment.path.clone(), Arc::clone(file)))
    }

    #[cfg(test)]
    pub(crate) fn durable(&self) -> Lsn {
        self.durable
    }

    /// Returns the number of free bytes in the active segment.
    fn remaining(&self) -> u64 {
        self.active.as_ref().map_or(0, |(segment, _)| {
            segment.base.0 + segment.length - self.end.0
        })
    }

    /// Writes each large payload in `parts` to its own file and fsyncs the file. Call this before
    /// writing the journal records, so that a record never refers to a missing file.
    fn write_large(&self, parts: &[Submission]) -> Result<(), WriteError> {
        let mut written = false;
        for payload in parts.iter().flat_map(Submission::large) {
            if let Err(error) = self.segments.write_large(payload.stored, &payload.bytes) {
                self.remove_large(parts);
                return Err(self.classify_error(self.segments.large_path(payload.stored), error));
            }
            written = true;
        }
        if written && let Err(error) = self.segments.sync_directory() {
            self.remove_large(parts);
            return Err(self.classify_error(self.segments.directory().into(), error));
        }
        Ok(())
    }

    /// Deletes the large message files created by a failed write. Errors are ignored, because
    /// recovery deletes orphaned files.
    fn remove_large(&self, parts: &[Submission]) {
        for payload in parts.iter().flat_map(Submission::large) {
            let _ = self.segments.remove_large(payload.stored);
        }
    }

    fn write_batch(
        &mut self,
        planned: &PlannedBatch,
        spare: Option<Spare>,
        parts: &[Submission],
        entries: &mut Vec<Entry>,
    ) -> Result<(), WriteError> {
        let previous = self.end;
        let mut lsn = previous;
        if let Some(spare) = spare {
            self.sync()?;
            let base = self
                .active
                .as_ref()
                .map_or(previous.0.next_multiple_of(SECTOR_BYTES), |(segment, _)| {
                    segment.base.0 + segment.length
                });
            let path = self.segments.path(base);
            let activated = self.segments.activate(spare, Lsn(base));
            self.active = Some(activated.map_err(|error| match error {
                // The write can be retried, because `activate` returned the spare segment to the
                // pool.
                error if is_out_of_handles(&error) && entries.is_empty() => {
                    self.classify_error(path, error)
                }
                error => WriteError::Io {
                    path,
                    offset: 0,
                    error,
                },
            })?);
            lsn = Lsn(base);
        }

        let first = entries.len();
        self.buffer.clear();
        self.buffer.resize(batch::HEADER_BYTES, 0);
        for (part, records) in &planned.parts {
            parts[*part].write_records(records.clone(), lsn, &mut self.buffer, entries);
        }

        let changes_subscription = entries[first..].iter().any(
            |entry| matches!(&entry.change, Change::PutFact(fact) if fact.is_subscription_change()),
        );
        let batch = BatchHeader {
            version: if changes_subscription {
                batch::VERSION
            } else {
                batch::BASE_VERSION
            },
            epoch: self.epoch,
            lsn,
            previous,
            durable: self.durable,
            // Cannot overflow: a batch is never larger than a segment.
            length: self.buffer.len() as u32,
            count: (entries.len() - first) as u32,
            continues: planned.continues,
        };
        batch.seal(&mut self.buffer);
        let Some((segment, file)) = &self.active else {
            return Ok(());
        };

        let offset = lsn.0 - segment.base.0;
        file.write_all_at(&self.buffer, offset)
            .map_err(|error| WriteError::Io {
                path: segment.path.clone(),
                offset,
                error,
            })?;
        self.end = batch.end();
        self.mid_submission = planned.continues;
        self.buffer.shrink_to(Self::MAX_BATCH_BYTES as usize);
        Ok(())
    }

    fn classify_error(&self, path: PathBuf, error: io::Error) -> WriteError {
        if is_out_of_handles(&error) {
            let error = io::Error::other(format!("{error}{}", io_hint(&error)));
            WriteError::Full { path, error }
        } else if is_full(&error) {
            WriteError::Full { path, error }
        } else {
            WriteError::Io {
                path,
                offset: 0,
                error,
            }
        }
    }
}

impl SyncRange {
    /// Syncs the range and returns the new durable LSN.
    pub(crate) fn sync(&self) -> Result<Lsn, WriteError> {
        let offset = self.from.0.saturating_sub(self.segment.base.0);
        let io = |error| WriteError::Io {
            path: self.segment.path.clone(),
            offset,
            error,
        };
        self.file.sync_data().map_err(io)?;
        Ok(self.end)
    }
}

/// Plans how to pack the submissions in `parts` into on-disk batches. A submission is split only if
/// it is larger than a segment. `remaining` is the free space in the active segment, and `capacity`
/// is the size of a new segment.
fn plan(parts: &[Submission], remaining: u64, capacity: u64) -> Vec<PlannedBatch> {
    let mut plan = Plan {
        batches: Vec::new(),
        remaining,
        capacity,
    };
    for (index, part) in parts
        .iter()
        .enumerate()
        .filter(|(_, part)| part.records() > 0)
    {
        let bytes = part.bytes(0..part.records());
        if padded_size(bytes) > capacity {
            plan.split(index, part);
        } else {
            if !plan.fits_last_batch(bytes) {
                plan.begin(bytes);
            }
            plan.add(index, 0..part.records(), bytes);
        }
    }
    plan.batches
}

struct Plan {
    batches: Vec<PlannedBatch>,
    /// The number of bytes from the start of the last planned batch to the end of its segment.
    remaining: u64,
    capacity: u64,
}

impl Plan {
    fn fits_last_batch(&self, bytes: usize) -> bool {
        self.batches.last().is_some_and(|last| {
            let size = padded_size(last.bytes + bytes);
            !last.is_split && size <= self.remaining.min(Writer::MAX_BATCH_BYTES)
        })
    }

    fn begin(&mut self, bytes: usize) {
        let after_last = self.remaining
            - self
                .batches
                .last()
                .map_or(0, |last| padded_size(last.bytes));
        let in_new_segment = padded_size(bytes) > after_last;
        self.remaining = if in_new_segment {
            self.capacity
        } else {
            after_last
        };
        self.batches.push(PlannedBatch {
            in_new_segment,
            ..PlannedBatch::default()
        });
    }

    fn add(&mut self, part: usize, records: Range<usize>, bytes: usize) {
        if let Some(last) = self.batches.last_mut() {
            last.parts.push((part, records));
            last.bytes += bytes;
        }
    }

    fn split(&mut self, index: usize, part: &Submission) {
        for record in 0..part.records() {
            let bytes = part.bytes(record..record + 1);
            let fits = record > 0
                && self
                    .batches
                    .last()
                    .is_some_and(|last| padded_size(last.bytes + bytes) <= self.remaining);
            if !fits {
                if let Some(last) = self.batches.last_mut().filter(|_| record > 0) {
                    last.continues = true;
                }
                self.begin(bytes);
            }
            self.add(index, record..record + 1, bytes);
            if let Some(last) = self.batches.last_mut() {
                last.is_split = true;
            }
        }
    }
}

/// Returns the total size of the large payloads in `parts`.
fn large_bytes(parts: &[Submission]) -> u64 {
    parts
        .iter()
        .flat_map(Submission::large)
        .map(|payload| payload.bytes.len() as u64)
        .sum()
}

/// Returns the on-disk size of a batch with `bytes` bytes of records.
fn padded_size(bytes: usize) -> u64 {
    ((batch::HEADER_BYTES + bytes) as u64).next_multiple_of(SECTOR_BYTES)
}
