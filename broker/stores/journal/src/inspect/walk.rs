//! Traverses the journal, continuing past corrupt or missing data.

use std::path::PathBuf;

use corriere_broker_store::StoredId;

use crate::error::ScanError;
use crate::format::batch::{self, BatchHeader, BatchProbe, SECTOR_BYTES};
use crate::format::change::Entry;
use crate::format::lsn::Lsn;
use crate::format::record;
use crate::recovery::read_buffer::ReadBuffer;
use crate::recovery::scan::invalid_reason;
use crate::segments::{Segment, Segments};

#[derive(Clone, Copy, Debug)]
pub(super) struct WalkStart {
    pub(super) lsn: Lsn,
    /// The minimum epoch of a valid batch. Batches from earlier epochs are stale.
    pub(super) epoch: u64,
    /// The LSN up to which the journal is durable, as recorded in the checkpoint.
    pub(super) durable: Lsn,
}

/// A contiguous range of the journal, classified by whether its data is intact.
#[derive(Debug)]
pub(super) enum Piece {
    /// The records of intact batches.
    Intact(Vec<Entry>),
    Corrupt(CorruptRange),
    /// An LSN range whose segment file does not exist. Missing ranges are expected in the part of
    /// the journal that the checkpoint covers, because obsolete segments are reclaimed.
    Missing {
        file: PathBuf,
        from: Lsn,
        to: Lsn,
    },
}

/// A corrupt byte range and the records salvaged from it.
#[derive(Debug)]
pub(super) struct CorruptRange {
    pub(super) file: PathBuf,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) reason: &'static str,
    /// Intact records in the range.
    pub(super) entries: Vec<Entry>,
    /// Byte sequences that look like records but fail validation.
    pub(super) lost: Vec<LostRecord>,
}

/// A record with a checksum mismatch.
#[derive(Clone, Copy, Debug)]
pub(super) struct LostRecord {
    pub(super) offset: u64,
    pub(super) length: u32,
    /// The stored id read from the record. The id is unreliable because the record failed
    /// validation.
    pub(super) stored: Option<StoredId>,
}

/// Calls `visit` for each intact, corrupt or missing piece of the journal, starting at `from`.
/// Stops at the end of the journal or at a torn final write. Returns the epoch of the last batch.
pub(super) fn walk(
    segments: &Segments,
    from: WalkStart,
    mut visit: impl FnMut(Piece),
) -> Result<u64, ScanError> {
    let mut walk = Walk::prepare(segments, from, &mut visit)?;
    let mut reached = from.lsn;
    // Buffers a multi-batch submission until it is complete.
    let mut submission = Vec::new();
    'segments: for segment in segments
        .live()
        .into_iter()
        .filter(|segment| segment.end() > from.lsn)
    {
        let mut lsn = segment.base.max(from.lsn);
        let end = segment.end();
        let mut buffer = ReadBuffer::open_tolerant(segments, segment)?;
        while lsn < end {
            let batch = match buffer.probe(lsn)? {
                BatchProbe::Valid(batch) if !walk.is_stale(&batch) => batch,
                BatchProbe::UnsupportedFormat(version) => {
                    let (file, offset) = buffer.location(lsn);
                    return Err(ScanError::UnsupportedFormat {
                        file,
                        offset,
                        version,
                    });
                }
                BatchProbe::Valid(_) | BatchProbe::Torn { .. } | BatchProbe::Absent => {
                    lsn.0 += SECTOR_BYTES;
                    continue;
                }
            };
            if batch.previous > reached {
                if reached >= walk.durable {
                    break 'segments;
                }
                visit(Piece::Intact(std::mem::take(&mut submission)));
                walk.salvage_gap(reached, batch.previous, &mut visit)?;
            }
            walk.read(&mut buffer, &batch, &mut submission, &mut visit)?;
            if !batch.continues {
                visit(Piece::Intact(std::mem::take(&mut submission)));
            }
            lsn = batch.end();
            reached = batch.end();
            walk.epoch = batch.epoch;
        }
    }

    if reached < walk.durable {
        visit(Piece::Intact(submission));
        walk.salvage_gap(reached, walk.durable, &mut visit)?;
    }
    Ok(walk.epoch)
}

struct Walk<'a> {
    segments: &'a Segments,
    /// The highest LSN known to be durable.
    durable: Lsn,
    /// Unused LSN ranges between consecutive batches, as (start, end, epoch of the batch after the
    /// range).
    gaps: Vec<(Lsn, Lsn, u64)>,
    /// The epoch of the last batch visited.
    epoch: u64,
}

impl<'a> Walk<'a> {
    /// Creates a `Walk` by scanning all batch headers. The scan finds the highest durable LSN, and
    /// the LSN ranges that the journal writer skipped between batches. It reports the blocks that
    /// the disk cannot read.
    fn prepare(
        segments: &'a Segments,
        from: WalkStart,
        visit: &mut impl FnMut(Piece),
    ) -> Result<Self, ScanError> {
        let mut walk = Self {
            segments,
            durable: from.durable,
            gaps: Vec::new(),
            epoch: from.epoch,
        };
        for segment in segments
            .live()
            .into_iter()
            .filter(|segment| segment.end() > from.lsn)
        {
            let mut lsn = segment.base.max(from.lsn);
            let end = segment.end();
            let mut buffer = ReadBuffer::open_tolerant(segments, segment)?;
            while lsn < end {
                if let BatchProbe::Valid(batch) = buffer.probe(lsn)? {
                    walk.durable = walk.durable.max(batch.known_durable());
                    // Only a segment's first batch can follow a gap, so this list stays short.
                    if batch.previous < batch.lsn {
                        walk.gaps.push((batch.previous, batch.lsn, batch.epoch));
                    }
                    lsn = batch.end();
                } else {
                    lsn.0 += SECTOR_BYTES;
                }
            }
            for offset in buffer.bad_blocks() {
                visit(Piece::Corrupt(CorruptRange {
                    file: buffer.segment.path.clone(),
                    offset,
                    bytes: ReadBuffer::BLOCK_BYTES,
                    reason: "the disk cannot read it",
                    entries: Vec::new(),
                    lost: Vec::new(),
                }));
            }
        }
        Ok(walk)
    }

    /// Returns `true` if an earlier recovery discarded `batch`. This check works without a
    /// checkpoint.
    ///
    /// A batch was discarded if either condition holds:
    /// - A preceding batch has a higher epoch.
    /// - The batch lies in an LSN range that the journal writer skipped in a later epoch.
    fn is_stale(&self, batch: &BatchHeader) -> bool {
        let mut gaps = self
            .gaps
            .iter()
            .filter(|(from, to, _)| (*from..*to).contains(&batch.lsn));
        batch.epoch < self.epoch || gaps.any(|(_, _, epoch)| batch.epoch < *epoch)
    }

    /// Decodes the records of `batch` and appends them to `submission`, which collects the records
    /// of one atomic write. If a record cannot be decoded, reports the batch to `visit` as a
    /// corrupt range instead.
    fn read(
        &self,
        buffer: &mut ReadBuffer,
        batch: &BatchHeader,
        submission: &mut Vec<Entry>,
        visit: &mut impl FnMut(Piece),
    ) -> Result<(), ScanError> {
        let before = submission.len();
        match buffer.read(batch, |entry| submission.push(entry)) {
            Err(ScanError::Corrupt { .. }) => {
                submission.truncate(before);
                self.salvage_gap(batch.lsn, batch.end(), visit)
            }
            other => other,
        }
    }

    /// Examines the unreadable part of the journal between `from` and `to`, and calls `visit` for
    /// each corrupt or missing range in it.
    fn salvage_gap(
        &self,
        from: Lsn,
        to: Lsn,
        visit: &mut impl FnMut(Piece),
    ) -> Result<(), ScanError> {
        let segments = self.segments;
        let mut expected = from;
        for segment in segments
            .live()
            .into_iter()
            .filter(|segment| segment.end() > from && segment.base < to)
        {
            if segment.base > expected {
                visit(Piece::Missing {
                    file: missing_path(segments, expected, from),
                    from: expected,
                    to: segment.base,
                });
            }
            expected = segments.nominal_end(&segment);
            // The writer may have rolled to the next segment and left the rest of this one unused.
            let may_be_unused = segment.base <= from && to > segments.nominal_end(&segment);
            let begin = segment.base.max(from);
            let end = segment.end().min(to);
            if let Some(range) = self.salvage(segment, begin, end, may_be_unused)? {
                visit(Piece::Corrupt(range));
            }
        }

        if expected < to {
            visit(Piece::Missing {
                file: missing_path(segments, expected, from),
                from: expected,
                to,
            });
        }
        Ok(())
    }

    /// Scans the corrupt range `begin..end` of `segment` for records with valid checksums.
    ///
    /// If `may_be_unused` is set, the range may be space that was never written. In that case,
    /// returns `None` if the range has no torn batch at its start and no records.
    fn salvage(
        &self,
        segment: Segment,
        begin: Lsn,
        end: Lsn,
        may_be_unused: bool,
    ) -> Result<Option<CorruptRange>, ScanError> {
        let mut buffer = ReadBuffer::open_tolerant(self.segments, segment)?;
        let probe = buffer.probe(begin)?;
        let (file, offset) = buffer.location(begin);
        let bytes = buffer.bytes(begin, end.0 - begin.0)?;
        let mut range = CorruptRange {
            file,
            offset,
            bytes: bytes.len() as u64,
            reason: invalid_reason(probe),
            entries: Vec::new(),
            lost: Vec::new(),
        };

        // Beyond the damaged batch, stale records of a reused segment could be corrected by chance.
        let correctable = if let BatchProbe::Torn { length, .. } = probe {
            length as usize
        } else {
            0
        };
        let mut cursor = 0;
        while cursor < bytes.len() {
            let lsn = Lsn(begin.0 + cursor as u64);
            let rest = &bytes[cursor..];
            if (offset + cursor as u64).is_multiple_of(SECTOR_BYTES)
                && let BatchProbe::Valid(batch) = batch::probe(rest, lsn)
                && self.is_stale(&batch)
            {
                cursor += batch.length as usize;
            } else if let Ok(record) = record::record_at(rest, lsn)
                && let Ok(change) = record::read_change(record)
            {
                range.entries.push(Entry {
                    lsn,
                    length: record.len() as u32,
                    change,
                });
                cursor += record.len();
            } else if cursor < correctable
                && let Some(record) = record::correct(rest, lsn)
                && let Ok(change) = record::read_change(&record)
            {
                range.entries.push(Entry {
                    lsn,
                    length: record.len() as u32,
                    change,
                });
                cursor += record.len();
            } else if let Some((length, stored)) =
                record::peek_unchecked(rest).filter(|(length, _)| ends_at_boundary(rest, *length))
            {
                // The length may be what is damaged, and must not hide the records that follow.
                let is_intact = |at: &u32| {
                    record::record_at(&rest[*at as usize..], Lsn(lsn.0 + u64::from(*at))).is_ok()
                };
                let length = (1..length).find(is_intact).unwrap_or(length);
                range.lost.push(LostRecord {
                    offset: offset + cursor as u64,
                    length,
                    stored,
                });
                cursor += length as usize;
            } else {
                cursor += 1;
            }
        }
        let is_empty = range.entries.is_empty() && range.lost.is_empty();
        let is_used = matches!(probe, BatchProbe::Torn { .. }) || !is_empty;
        Ok((is_used || !may_be_unused).then_some(range))
    }
}

fn missing_path(segments: &Segments, expected: Lsn, from: Lsn) -> PathBuf {
    if expected == from {
        segments.expected_path(expected)
    } else {
        segments.path(expected.0)
    }
}

/// Checks whether the `length` read from a corrupt record is plausible. Returns `true` if another
/// record starts, or the batch ends, at offset `length` in `bytes`.
fn ends_at_boundary(bytes: &[u8], length: u32) -> bool {
    let after = bytes.get(length as usize..).unwrap_or_default();
    after.first().is_none_or(|first| *first == 0)
        || record::peek_unchecked(after).is_some()
        || batch::has_magic(after)
}
