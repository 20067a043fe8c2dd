//! Replays all journal records written after the last checkpoint.

use std::path::PathBuf;

use super::read_buffer::ReadBuffer;
use crate::checkpoint::CheckpointPosition;
use crate::error::ScanError;
use crate::format::batch::{BatchHeader, BatchProbe, SECTOR_BYTES};
use crate::format::change::Entry;
use crate::format::lsn::Lsn;
use crate::segments::{Segment, Segments};

/// The starting point for replay, as recorded in the checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail {
    /// The LSN at which replay starts: the end of the last batch covered by the checkpoint.
    pub(crate) from: Lsn,
    /// The LSN up to which the journal is known to be durable. Never less than `from`.
    pub(crate) durable: Lsn,
    /// The epoch in which the checkpoint was written. Replay ignores batches with a lower epoch,
    /// because an earlier recovery discarded them.
    pub(crate) epoch: u64,
}

#[derive(Debug)]
pub(crate) struct ScanResult {
    /// End of the last valid batch, where writing resumes.
    pub(crate) end: Lsn,
    /// The LSN up to which the journal is known to be durable. Never greater than `end`.
    pub(crate) durable: Lsn,
    /// The highest epoch found in the checkpoint or in any scanned batch.
    pub(crate) epoch: u64,
    /// Number of records visited.
    pub(crate) records: u64,
    /// Invalid data found after `end`.
    pub(crate) torn_tail: Option<TornTail>,
}

/// An incomplete write at the end of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TornTail {
    pub(crate) file: PathBuf,
    pub(crate) offset: u64,
    /// Estimated size in bytes of the incomplete write, which recovery discards.
    pub(crate) bytes: u64,
    pub(crate) reason: String,
}

/// Calls `visit` for each journal record after the checkpoint, in order. The records of an atomic
/// write are visited only if the whole write is intact.
///
/// # Errors
/// Fails if data that was known to be durable cannot be read. Some records may already have been
/// visited.
pub(crate) fn scan(
    segments: &Segments,
    tail: Tail,
    mut visit: impl FnMut(Entry),
) -> Result<ScanResult, ScanError> {
    let mut chain = BatchChain::new(segments, tail);
    let mut scanned = ScanResult {
        end: tail.from,
        durable: tail.durable,
        epoch: tail.epoch,
        records: 0,
        torn_tail: None,
    };
    let mut submission = Vec::new();
    while let Some(batch) = chain.next(|entry| submission.push(entry))? {
        scanned.durable = scanned.durable.max(batch.known_durable());
        if !batch.continues {
            scanned.end = batch.end();
            scanned.epoch = batch.epoch;
            scanned.records += submission.len() as u64;
            submission.drain(..).for_each(&mut visit);
        }
    }

    let trailing = TrailingData::inspect(segments, scanned.end, chain.position, scanned.epoch)?;
    scanned.durable = scanned.durable.max(trailing.durable);
    if scanned.durable > scanned.end {
        return Err(corruption_error(
            segments,
            chain.position,
            scanned.durable,
            &trailing,
        ));
    }

    scanned.epoch = scanned.epoch.max(trailing.epoch);
    scanned.torn_tail = trailing.first.map(|(file, offset)| {
        let reason = match trailing.at_position {
            _ if chain.position > scanned.end => "multi-batch submission is incomplete",
            probe => invalid_reason(probe),
        };
        TornTail {
            file,
            offset,
            bytes: trailing.written_bytes,
            reason: reason.to_owned(),
        }
    });
    Ok(scanned)
}

/// Checks that none of the segment files that extend beyond the checkpoint is truncated. Without
/// this check, replay would mistake the truncation for a torn write and discard durable records.
///
/// # Errors
/// Returns [`ScanError::Corrupt`] if a segment has an invalid length.
pub(crate) fn check_lengths(
    segments: &Segments,
    position: CheckpointPosition,
) -> Result<(), ScanError> {
    for segment in segments.live() {
        let end = segments
            .nominal_end(&segment)
            .0
            .max(segment.base.0.saturating_add(position.segment_bytes));
        if end > position.tail.0
            && let Some(reason) = length_error(segments, &segment, position)
        {
            return Err(ScanError::Corrupt {
                file: segment.path,
                offset: segment.length,
                reason,
            });
        }
    }
    Ok(())
}

/// Returns an error message if `segment` has an impossible length, or is shorter than the
/// checkpoint says.
pub(crate) fn length_error(
    segments: &Segments,
    segment: &Segment,
    position: CheckpointPosition,
) -> Option<String> {
    if let Some(reason) = segment.length_error() {
        return Some(reason);
    }
    // The segments before the checkpoint may date from a smaller `max_file_length`.
    let is_older = segments
        .containing(position.tail)
        .is_some_and(|current| segment.base < current.base);
    if is_older || segment.length >= position.segment_bytes {
        return None;
    }
    Some(format!(
        "segment was truncated to {} bytes: expected at least {}",
        segment.length, position.segment_bytes
    ))
}

/// A cursor over consecutive valid batches.
struct BatchChain<'a> {
    segments: &'a Segments,
    position: Lsn,
    epoch: u64,
    buffer: Option<ReadBuffer>,
}

impl<'a> BatchChain<'a> {
    fn new(segments: &'a Segments, tail: Tail) -> Self {
        Self {
            segments,
            position: tail.from,
            epoch: tail.epoch,
            buffer: None,
        }
    }

    /// Visits the records of the next batch and returns its header, or `None` if no valid batch
    /// follows.
    fn next(&mut self, visit: impl FnMut(Entry)) -> Result<Option<BatchHeader>, ScanError> {
        let current = self
            .segments
            .containing(self.position)
            .filter(|current| current.contains(self.position));
        let next = self.segments.first_from(Lsn(current
            .as_ref()
            .map_or(self.position.0, |current| current.base.0 + 1)));
        let candidates = [
            current.map(|current| (current, self.position)),
            next.map(|next| (next.clone(), next.base)),
        ];
        for (segment, lsn) in candidates.into_iter().flatten() {
            let position = self.position;
            let buffer = match &mut self.buffer {
                Some(buffer) if buffer.segment.base == segment.base => buffer,
                buffer => buffer.insert(ReadBuffer::open(self.segments, segment)?),
            };
            match buffer.probe(lsn)? {
                BatchProbe::Valid(batch)
                    if batch.previous == position && batch.epoch >= self.epoch =>
                {
                    buffer.read(&batch, visit)?;
                    self.position = batch.end();
                    self.epoch = batch.epoch;
                    return Ok(Some(batch));
                }
                BatchProbe::UnsupportedFormat(version) => {
                    let (file, offset) = buffer.location(lsn);
                    return Err(ScanError::UnsupportedFormat {
                        file,
                        offset,
                        version,
                    });
                }
                BatchProbe::Valid(_) | BatchProbe::Torn { .. } | BatchProbe::Absent => {}
            }
        }
        Ok(None)
    }
}

/// Describes the data beyond the last replayed batch. Recovery uses it to distinguish a torn write
/// from corruption.
struct TrailingData {
    /// The result of trying to read a batch at the LSN where replay stopped.
    at_position: BatchProbe,
    /// The highest LSN that a trailing batch reports as already fsynced.
    durable: Lsn,
    epoch: u64,
    /// The file and offset of the first batch beyond the point where replay stopped. Stale batches
    /// from earlier epochs are ignored.
    first: Option<(PathBuf, u64)>,
    /// Total size of the trailing batches in bytes, ignoring stale batches from earlier epochs.
    written_bytes: u64,
    /// The header of the first batch after the point where replay stopped, ignoring stale batches
    /// from earlier epochs. If that batch is torn, this field is `None` and `first_torn` is set
    /// instead.
    first_valid: Option<BatchHeader>,
    first_torn: Option<(Lsn, BatchProbe)>,
}

impl TrailingData {
    /// Scans the rest of the journal for batches that were not replayed. The scan starts at `end`,
    /// the end of the replayed data. `position` is the LSN at which replay expected the next batch.
    /// Batches with an epoch lower than `epoch` are treated as stale.
    fn inspect(
        segments: &Segments,
        end: Lsn,
        position: Lsn,
        epoch: u64,
    ) -> Result<Self, ScanError> {
        let mut trailing = Self {
            at_position: BatchProbe::Absent,
            durable: Lsn(0),
            epoch,
            first: None,
            written_bytes: 0,
            first_valid: None,
            first_torn: None,
        };
        for segment in segments
            .live()
            .into_iter()
            .filter(|segment| segment.end() > end)
        {
            let (base, segment_end) = (segment.base, segment.end());
            let mut buffer = ReadBuffer::open(segments, segment)?;
            let mut lsn = base.max(end);
            while lsn < segment_end {
                let probe = buffer.probe(lsn)?;
                if lsn == position {
                    trailing.at_position = probe;
                }
                let (batch_epoch, length) = match probe {
                    BatchProbe::Valid(batch) => {
                        trailing.durable = trailing.durable.max(batch.known_durable());
                        trailing.epoch = trailing.epoch.max(batch.epoch);
                        (batch.epoch, batch.length)
                    }
                    BatchProbe::Torn { epoch, length } => (epoch, length),
                    BatchProbe::UnsupportedFormat(_) | BatchProbe::Absent => (0, 0),
                };
                if length > 0 && batch_epoch >= epoch {
                    if lsn >= position
                        && trailing.first_valid.is_none()
                        && trailing.first_torn.is_none()
                    {
                        match probe {
                            BatchProbe::Valid(batch) => trailing.first_valid = Some(batch),
                            _ => trailing.first_torn = Some((lsn, probe)),
                        }
                    }
                    trailing.written_bytes += u64::from(length).min(segment_end.0 - lsn.0);
                    trailing.first.get_or_insert_with(|| buffer.location(lsn));
                }
                lsn = match probe {
                    BatchProbe::Valid(batch) => batch.end(),
                    _ => Lsn(lsn.0 + SECTOR_BYTES),
                };
            }
        }
        Ok(trailing)
    }
}

/// Builds the corruption error for a replay that stopped at `position` even though the journal was
/// known to be fsynced up to `durable`.
fn corruption_error(
    segments: &Segments,
    position: Lsn,
    durable: Lsn,
    trailing: &TrailingData,
) -> ScanError {
    let context = format!("the journal was durable up to {durable}");
    let corrupt = |segment: Segment, lsn: Lsn, probe: BatchProbe| ScanError::Corrupt {
        file: segment.path,
        offset: lsn.0 - segment.base.0,
        reason: format!("{}, but {context}", invalid_reason(probe)),
    };
    if let Some((lsn, probe)) = trailing.first_torn
        && let Some(segment) = segments.containing(lsn)
    {
        return corrupt(segment, lsn, probe);
    }

    // The unreadable batch ends at the next valid batch's `previous` LSN.
    let lost = trailing.first_valid.map_or(position, |next| {
        Lsn(next.previous.0.saturating_sub(1)).max(position)
    });
    if let Ok(segment) = segments.locate(lost) {
        let lsn = segment.base.max(position);
        return corrupt(segment, lsn, trailing.at_position);
    }

    let file = match segments.locate(position) {
        Ok(current) => segments.path(segments.nominal_end(&current).0),
        Err(expected) => expected,
    };
    ScanError::Missing {
        file,
        reason: format!("{context}, but the data after {position} was not found"),
    }
}

/// Returns an error message that explains why a batch cannot be replayed. `probe` describes the
/// data found where the next batch should start.
pub(crate) fn invalid_reason(probe: BatchProbe) -> &'static str {
    match probe {
        BatchProbe::Valid(_) => "batch does not follow the previous one",
        BatchProbe::Torn { .. } => "batch checksum mismatch",
        BatchProbe::UnsupportedFormat(_) | BatchProbe::Absent => "no batch header found",
    }
}
