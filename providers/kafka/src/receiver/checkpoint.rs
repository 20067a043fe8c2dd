//! What the owner of a partition commits: an offset, and metadata for the next owner.
//!
//! The metadata is `corriere:JSON SETTLED RETRIES`. The two lists are [gamma codes](super::bits) in
//! Base64, and any start of one is valid too. The ledger [reserves](reserved_bits) room for the
//! first, and the second gets the rest.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};

use super::bits::{self, BitReader, BitWriter};

/// The maximum size of the lists of settled ranges and of retries together. With the JSON, they
/// stay within the default of a broker's `offset.metadata.max.bytes`, 4,096.
const LIST_BYTES: usize = 2_880;
/// The part of `LIST_BYTES` that the ledger may reserve, in bits. The last record and range can
/// exceed it by their own codes.
pub(super) const MAX_RESERVED_BITS: usize = 21_000;
/// The units in seconds to which the times of retries are rounded up. A commit uses the first unit
/// with which all retries fit.
const TIME_UNITS: [i64; 3] = [1, 10, 60];
const METADATA_PREFIX: &str = "corriere:";

/// Checkpoints by partition.
pub(super) type Commit = Vec<(i32, Checkpoint)>;

/// Returns the commit for partitions that start at these offsets.
pub(super) fn initial_commit(starts: Vec<(i32, i64)>) -> Commit {
    let at = |offset| Checkpoint {
        offset,
        ..Checkpoint::default()
    };
    starts
        .into_iter()
        .map(|(id, offset)| (id, at(offset)))
        .collect()
}

/// Returns the number of bits that an unsettled record needs at `distance` from the previous one.
/// The sum over all of them bounds the list of settled ranges, and does not grow when any of them
/// is settled.
pub(super) fn reserved_bits(distance: i64) -> usize {
    bits::length(distance.unsigned_abs()) + 1
}

/// The retry state of an unsettled record that has failed or been postponed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Retry {
    /// The number of failed attempts.
    pub(super) failures: u32,
    /// The end of the record's delay in seconds since 1970, or 0.
    pub(super) due: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Checkpoint {
    /// The offset below which every record is settled.
    pub(super) offset: i64,
    /// The settled ranges from `offset` on. They ascend, are not empty and do not touch.
    #[serde(skip)]
    pub(super) settled: Vec<Range<i64>>,
    /// The records from `offset` on that have failed or been postponed, by ascending offset.
    #[serde(skip)]
    pub(super) retries: Vec<(i64, Retry)>,
    /// The offset below which the owner may deliver without another commit. `None` after a clean
    /// release.
    pub(super) claim: Option<i64>,
    /// The record that the owner is delivering alone.
    pub(super) attempt: Option<i64>,
    /// The number of owners that vanished before `offset` reached `suspect_end`.
    pub(super) crashes: u32,
    /// The offset below which a record may have caused the crashes.
    pub(super) suspect_end: i64,
    /// The offset below which an earlier owner may have delivered a record.
    pub(super) delivered_end: i64,
    /// The latest timestamp of any record that an owner has fetched. A later record is not one of
    /// the `settled` ones, even if it has the offset of one.
    pub(super) latest_timestamp: u64,
}

impl Checkpoint {
    /// Reads a commit. Ignores the metadata if another client has written it, or if a tool has
    /// moved the offset.
    pub(super) fn parse(offset: i64, metadata: &str) -> Self {
        match Self::from_metadata(metadata) {
            Some(checkpoint) if checkpoint.offset == offset => checkpoint,
            _ => Self {
                offset,
                ..Self::default()
            },
        }
    }

    pub(super) fn from_metadata(metadata: &str) -> Option<Self> {
        let mut parts = metadata.strip_prefix(METADATA_PREFIX)?.split(' ');
        let mut checkpoint: Self = serde_json::from_str(parts.next()?).ok()?;
        if checkpoint.offset < 0 {
            return None;
        }

        let mut next_list = || {
            BASE64
                .decode(parts.next().unwrap_or_default())
                .ok()
                .map(BitReader::new)
        };
        let mut settled = next_list()?;
        let mut retries = next_list()?;
        while let Some(range) = checkpoint.read_range(&mut settled) {
            checkpoint.settled.push(range);
        }

        let unit = retries.take().unwrap_or(1);
        while let Some(retry) = checkpoint.read_retry(&mut retries, unit) {
            checkpoint.retries.push(retry);
        }
        Some(checkpoint)
    }

    fn read_range(&self, list: &mut BitReader) -> Option<Range<i64>> {
        let start = self
            .settled
            .last()
            .map_or(self.offset - 1, |last| last.end)
            .checked_add(list.take()?)?;
        Some(start..start.checked_add(list.take()?)?)
    }

    fn read_retry(&self, list: &mut BitReader, unit: i64) -> Option<(i64, Retry)> {
        let (offset, previous) = self
            .retries
            .last()
            .copied()
            .unwrap_or((self.offset - 1, Retry::default()));
        let offset = offset.checked_add(list.take()?)?;
        let failures = (i64::from(previous.failures) + list.take_signed()?)
            .try_into()
            .ok()?;
        let due = previous
            .due
            .checked_add(list.take_signed()?.checked_mul(unit)?)?;
        Some((offset, Retry { failures, due }))
    }

    /// Returns `true` if this provider has written the metadata of a commit.
    pub(super) fn is_own(metadata: &str) -> bool {
        metadata.starts_with(METADATA_PREFIX)
    }

    /// Adds a range that lies behind all settled ones. Ignores any part of it that does not.
    pub(super) fn settle(&mut self, range: Range<i64>) {
        let range = range.start.max(self.offset)..range.end;
        match self.settled.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
            _ => self.settled.push(range),
        }
    }

    /// Returns how many of the offsets in `log` are not settled.
    pub(super) fn count_open(&self, log: Range<i64>) -> u64 {
        let start = log.start.max(self.offset);
        let length = |range: Range<i64>| {
            (range.end.min(log.end) - range.start.max(start))
                .max(0)
                .cast_unsigned()
        };
        length(start..log.end).saturating_sub(self.settled.iter().cloned().map(length).sum())
    }

    /// Returns `true` if the next owner would skip the record at `offset`.
    pub(super) fn covers(&self, offset: i64) -> bool {
        let stored = Self::parse(self.offset, &self.to_metadata());
        offset < stored.offset || stored.settled.iter().any(|range| range.contains(&offset))
    }

    /// Returns the commit's metadata. The retries that do not fit begin again at the next owner.
    pub(super) fn to_metadata(&self) -> String {
        let mut settled = self.write_settled();
        if settled.len() > LIST_BYTES {
            tracing::warn!(
                offset = self.offset,
                "a commit cannot list all finished records; some may be redelivered"
            );
            settled.truncate(LIST_BYTES);
        }

        let room = LIST_BYTES - settled.len();
        let mut retries = Vec::new();
        for unit in TIME_UNITS {
            retries = self.write_retries(unit);
            if retries.len() <= room {
                break;
            }
        }

        let mut delivered_end = self.delivered_end;
        if retries.len() > room {
            retries.truncate(room);
            // The next owner must still flag the records that have a retry as redelivered.
            delivered_end =
                delivered_end.max(self.retries.last().map_or(0, |(offset, _)| offset + 1));
        }

        let numbers = Self {
            settled: Vec::new(),
            retries: Vec::new(),
            delivered_end,
            ..*self
        };
        let json = serde_json::to_string(&numbers).expect("a checkpoint contains only numbers");
        format!(
            "{METADATA_PREFIX}{json} {} {}",
            BASE64.encode(settled),
            BASE64.encode(retries)
        )
    }

    /// Writes each range as its distance from the previous one, and its length.
    fn write_settled(&self) -> Vec<u8> {
        let mut list = BitWriter::default();
        let mut previous_end = self.offset - 1;
        for range in &self.settled {
            list.put(range.start.abs_diff(previous_end));
            list.put(range.end.abs_diff(range.start));
            previous_end = range.end;
        }
        list.into_bytes()
    }

    /// Writes `unit`, and each retry as its differences from the previous one.
    fn write_retries(&self, unit: i64) -> Vec<u8> {
        let mut list = BitWriter::default();
        list.put(unit.unsigned_abs());
        let mut previous_offset = self.offset - 1;
        let mut previous_failures = 0;
        let mut previous_due = 0;
        for &(offset, retry) in &self.retries {
            let failures = i64::from(retry.failures);
            let due = retry.due.max(0).saturating_add(unit - 1) / unit;
            list.put(offset.abs_diff(previous_offset));
            list.put_signed(failures - previous_failures);
            list.put_signed(due - previous_due);
            previous_offset = offset;
            previous_failures = failures;
            previous_due = due;
        }
        list.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with_retries(count: i64) -> Checkpoint {
        const FAR: i64 = i64::MAX / 2;
        let retry = |index: i64| Retry {
            failures: 4 + (index % 2) as u32,
            due: 1_800_000_000 + index * 37 % 90,
        };
        Checkpoint {
            offset: FAR,
            settled: (0..count)
                .map(|index| FAR + 2 * index + 1..FAR + 2 * index + 2)
                .collect(),
            retries: (0..count)
                .map(|index| (FAR + 2 * index, retry(index)))
                .collect(),
            claim: Some(FAR),
            attempt: Some(FAR),
            crashes: 3,
            suspect_end: FAR,
            delivered_end: FAR,
            latest_timestamp: u64::MAX,
        }
    }

    #[test]
    fn metadata_applies_only_to_its_own_offset() {
        let checkpoint = with_retries(1_000);
        assert_eq!(
            Checkpoint::parse(checkpoint.offset, &checkpoint.to_metadata()),
            checkpoint
        );
        assert_eq!(
            Checkpoint::parse(0, &checkpoint.to_metadata()),
            Checkpoint::default()
        );
        assert_eq!(
            [-1, 0, 1, 5_001].map(|it| checkpoint.covers(checkpoint.offset + it)),
            [true, false, true, false]
        );
    }

    #[test]
    fn retries_are_rounded_up_and_then_omitted_to_make_room_for_finished_records() {
        for (count, do_all_fit) in [(2_000, true), (5_000, false)] {
            let written = with_retries(count);
            let metadata = written.to_metadata();
            assert!(metadata.len() <= 4_096);
            let read = Checkpoint::parse(written.offset, &metadata);
            assert_eq!(read.settled, written.settled);
            assert_eq!(read.retries.len() == written.retries.len(), do_all_fit);
            for ((offset, read), (written_offset, written)) in
                read.retries.iter().zip(&written.retries)
            {
                assert_eq!((offset, read.failures), (written_offset, written.failures));
                assert!((0..60).contains(&(read.due - written.due)));
            }
        }
    }

    proptest! {
        #[test]
        fn damaged_lists_are_read_as_ones_that_can_be_written(settled: Vec<u8>, retries: Vec<u8>) {
            let read = Checkpoint::parse(0, &format!("corriere:{{}} {} {}", BASE64.encode(settled), BASE64.encode(retries)));
            prop_assert_eq!(Checkpoint::parse(0, &read.to_metadata()).settled, read.settled);
        }
    }
}
