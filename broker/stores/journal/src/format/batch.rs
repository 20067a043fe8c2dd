//! The on-disk format of a batch: a header followed by records. Each batch is appended to the
//! journal in a single write.

use super::lsn::Lsn;

/// The disk sector size. Batches are aligned to sectors because a power failure can tear a write at
/// any sector boundary.
pub(crate) const SECTOR_BYTES: u64 = 512;

pub(crate) const HEADER_BYTES: usize = 64;

/// Maximum segment size in bytes. The limit exists because a batch can be as long as a segment, and
/// the batch length is stored as a `u32`.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 1 << 30;
pub(crate) const MIN_SEGMENT_BYTES: u64 = 8 * SECTOR_BYTES;
const MAGIC: [u8; 4] = *b"CRJB";
/// The version of most batches.
pub(crate) const BASE_VERSION: u8 = 2;
/// The version of a batch that changes a subscription. See
/// [`SUBSCRIPTION_PREFIX`](corriere_broker_store::SUBSCRIPTION_PREFIX).
pub(crate) const VERSION: u8 = 3;
const FLAG_CONTINUES: u8 = 1;
const CHECKSUM_OFFSET: usize = 56;
const CHECKSUM_END: usize = 60;

/// The decoded header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) version: u8,
    pub(crate) epoch: u64,
    pub(crate) lsn: Lsn,
    /// End LSN of the previous batch.
    pub(crate) previous: Lsn,
    /// The LSN up to which the journal had been fsynced when this batch was written.
    pub(crate) durable: Lsn,
    /// Length of the header and records, in bytes.
    pub(crate) length: u32,
    /// Number of records.
    pub(crate) count: u32,
    /// Whether an atomic write was split across batches and continues in the next batch.
    pub(crate) continues: bool,
}

/// The result of checking whether a valid batch is stored at a given LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchProbe {
    /// A complete batch that has the expected LSN and a valid checksum.
    Valid(BatchHeader),
    /// A complete batch with an unknown format version.
    UnsupportedFormat(u8),
    /// The header has the expected LSN, but the batch is corrupt or only partly written.
    Torn { epoch: u64, length: u32 },
    /// No batch was written for this LSN.
    Absent,
}

impl BatchHeader {
    /// Returns the LSN at which the batch ends, rounded up to a sector boundary.
    pub(crate) fn end(&self) -> Lsn {
        Lsn(self.lsn.0 + u64::from(self.length).next_multiple_of(SECTOR_BYTES))
    }

    /// Returns the LSN up to which the journal was durable when this batch was written. The result
    /// never exceeds the batch's own LSN.
    pub(crate) fn known_durable(&self) -> Lsn {
        self.durable.min(self.lsn)
    }

    /// Finalizes an encoded batch. Writes the header and checksum into the space reserved at the
    /// start of `bytes`, then pads `bytes` to a sector boundary.
    pub(crate) fn seal(&self, bytes: &mut Vec<u8>) {
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&MAGIC);
        header[4] = self.version;
        header[5] = if self.continues { FLAG_CONTINUES } else { 0 };
        header[8..16].copy_from_slice(&self.epoch.to_le_bytes());
        header[24..32].copy_from_slice(&self.lsn.0.to_le_bytes());
        header[32..40].copy_from_slice(&self.previous.0.to_le_bytes());
        header[40..48].copy_from_slice(&self.durable.0.to_le_bytes());
        header[48..52].copy_from_slice(&self.length.to_le_bytes());
        header[52..56].copy_from_slice(&self.count.to_le_bytes());
        bytes[..HEADER_BYTES].copy_from_slice(&header);
        let checksum = checksum(bytes);
        bytes[CHECKSUM_OFFSET..CHECKSUM_END].copy_from_slice(&checksum.to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(SECTOR_BYTES as usize), 0);
    }
}

/// Rounds the `requested` segment size to a size that the journal supports.
pub(crate) fn segment_bytes(requested: u64) -> u64 {
    requested
        .clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES)
        .next_multiple_of(SECTOR_BYTES)
}

/// Returns the batch length if `header` belongs to a batch written at `lsn`.
pub(crate) fn length_at(header: &[u8; HEADER_BYTES], lsn: Lsn) -> Option<u32> {
    let is_match = header[..4] == MAGIC && read_u64(header, 24) == lsn.0;
    Some(read_u32(header, 48)).filter(|length| is_match && *length as usize >= HEADER_BYTES)
}

pub(crate) fn has_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Checks whether `bytes` holds a valid batch written at `lsn`. `bytes` must have the length that
/// [`length_at`] reported, unless the file ends before the batch does.
pub(crate) fn probe(bytes: &[u8], lsn: Lsn) -> BatchProbe {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
        return BatchProbe::Absent;
    };
    let Some(length) = length_at(header, lsn) else {
        return BatchProbe::Absent;
    };

    let epoch = read_u64(header, 8);
    let complete = bytes
        .get(..length as usize)
        .filter(|complete| checksum(complete) == read_u32(header, CHECKSUM_OFFSET));
    if complete.is_none() {
        return BatchProbe::Torn { epoch, length };
    }
    if !(BASE_VERSION..=VERSION).contains(&header[4]) {
        return BatchProbe::UnsupportedFormat(header[4]);
    }

    BatchProbe::Valid(BatchHeader {
        version: header[4],
        epoch,
        lsn,
        previous: Lsn(read_u64(header, 32)),
        durable: Lsn(read_u64(header, 40)),
        length,
        count: read_u32(header, 52),
        continues: header[5] & FLAG_CONTINUES != 0,
    })
}

/// Computes the CRC of a batch, skipping the checksum field. `bytes` must include the header.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(
        crc32c::crc32c(&bytes[..CHECKSUM_OFFSET]),
        &bytes[CHECKSUM_END..],
    )
}

fn read_u64(header: &[u8; HEADER_BYTES], offset: usize) -> u64 {
    header[offset..]
        .first_chunk()
        .map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn read_u32(header: &[u8; HEADER_BYTES], offset: usize) -> u32 {
    header[offset..]
        .first_chunk()
        .map_or(0, |bytes| u32::from_le_bytes(*bytes))
}
