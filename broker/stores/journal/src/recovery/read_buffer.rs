//! Buffered reading of segments.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use corriere_broker_store::codec::fields::DecodeError;
use corriere_broker_store::fs::DataFile;

use crate::error::ScanError;
use crate::format::batch::{self, BatchHeader, BatchProbe};
use crate::format::change::Entry;
use crate::format::lsn::Lsn;
use crate::format::record;
use crate::segments::{Segment, Segments};

/// A read-ahead buffer for scanning a segment sequentially.
pub(crate) struct ReadBuffer {
    pub(crate) segment: Segment,
    file: Arc<dyn DataFile>,
    /// The buffered bytes, beginning at file offset `start`.
    bytes: Vec<u8>,
    start: u64,
    /// The offsets of the blocks that the disk could not read, or `None` if such a block is an
    /// error.
    bad_blocks: Option<BTreeSet<u64>>,
}

impl ReadBuffer {
    const READ_AHEAD_BYTES: u64 = 1024 * 1024;
    pub(crate) const BLOCK_BYTES: u64 = 4_096;

    pub(crate) fn open(segments: &Segments, segment: Segment) -> Result<Self, ScanError> {
        let opened = segments.file(segment.base);
        let file = opened.map_err(|error| ScanError::Io {
            path: segment.path.clone(),
            error,
        })?;
        Ok(Self {
            segment,
            file,
            bytes: Vec::new(),
            start: 0,
            bad_blocks: None,
        })
    }

    /// Like [`Self::open`], but reads zeros in place of the blocks that the disk cannot read.
    pub(crate) fn open_tolerant(segments: &Segments, segment: Segment) -> Result<Self, ScanError> {
        Ok(Self {
            bad_blocks: Some(BTreeSet::new()),
            ..Self::open(segments, segment)?
        })
    }

    /// Returns the offsets of the blocks that were replaced with zeros.
    pub(crate) fn bad_blocks(&self) -> impl Iterator<Item = u64> {
        self.bad_blocks.iter().flatten().copied()
    }

    /// Checks whether a valid batch starts at `lsn`.
    pub(crate) fn probe(&mut self, lsn: Lsn) -> Result<BatchProbe, ScanError> {
        let header = self.bytes(lsn, batch::HEADER_BYTES as u64)?.first_chunk();
        let Some(length) = header.and_then(|header| batch::length_at(header, lsn)) else {
            return Ok(BatchProbe::Absent);
        };
        Ok(batch::probe(self.bytes(lsn, length.into())?, lsn))
    }

    /// Visits the records of a valid batch in this segment.
    pub(crate) fn read(
        &mut self,
        batch: &BatchHeader,
        mut visit: impl FnMut(Entry),
    ) -> Result<(), ScanError> {
        let bytes = self.bytes(batch.lsn, batch.length.into())?;
        let mut position = batch::HEADER_BYTES;
        let mut next = || {
            let lsn = Lsn(batch.lsn.0 + position as u64);
            let record =
                record::record_at(&bytes[position..], lsn).map_err(|error| (lsn, error))?;
            let change = record::read_change(record).map_err(|error| (lsn, error))?;
            position += record.len();
            visit(Entry {
                lsn,
                length: record.len() as u32,
                change,
            });
            Ok(())
        };
        let read = (0..batch.count).try_for_each(|_| next());
        let read = read.and_then(|()| match bytes.len() - position {
            0 => Ok(()),
            _ => Err((batch.lsn, "batch has trailing bytes after its records")),
        });
        read.map_err(|(lsn, error): (Lsn, DecodeError)| {
            let (file, offset) = self.location(lsn);
            ScanError::Corrupt {
                file,
                offset,
                reason: error.to_owned(),
            }
        })
    }

    /// Returns the file path and offset of `lsn`.
    pub(crate) fn location(&self, lsn: Lsn) -> (PathBuf, u64) {
        (self.segment.path.clone(), lsn.0 - self.segment.base.0)
    }

    /// Returns `length` bytes starting at `lsn`. The slice is shorter if the segment ends first.
    pub(crate) fn bytes(&mut self, lsn: Lsn, length: u64) -> Result<&[u8], ScanError> {
        let offset = lsn.0 - self.segment.base.0;
        let length = length.min(self.segment.length.saturating_sub(offset));
        let buffered = self.start..self.start + self.bytes.len() as u64;
        if offset < buffered.start || offset + length > buffered.end {
            let read_length = length
                .max(Self::READ_AHEAD_BYTES)
                .min(self.segment.length.saturating_sub(offset));
            self.bytes.resize(read_length as usize, 0);
            self.start = offset;
            self.fill()?;
        }
        let from = (offset - self.start) as usize;
        Ok(&self.bytes[from..from + length as usize])
    }

    fn fill(&mut self) -> Result<(), ScanError> {
        let Err(error) = self.file.read_exact_at(&mut self.bytes, self.start) else {
            return Ok(());
        };
        let Some(bad_blocks) = &mut self.bad_blocks else {
            return Err(ScanError::Io {
                path: self.segment.path.clone(),
                error,
            });
        };

        let (mut offset, end) = (self.start, self.start + self.bytes.len() as u64);
        while offset < end {
            let block = offset - offset % Self::BLOCK_BYTES;
            let next = end.min(block + Self::BLOCK_BYTES);
            let part =
                &mut self.bytes[(offset - self.start) as usize..(next - self.start) as usize];
            // A failing disk takes seconds for each attempt.
            if bad_blocks.contains(&block) || self.file.read_exact_at(part, offset).is_err() {
                part.fill(0);
                bad_blocks.insert(block);
            }
            offset = next;
        }
        Ok(())
    }
}
