//! Tests how replay handles corrupt data. Corruption in the fsynced part of the journal is an
//! error. Corruption in the unsynced tail is discarded as a torn write.

use std::ops::Range;

use corriere_broker_store::StoreError;
use corriere_broker_store::fs::{FileSystem, OpenMode};
use proptest::prelude::*;

use super::*;
use crate::format::batch;
use crate::index::Reference;
use crate::index::reader::read_message;

const LENGTH: u64 = 4_096;

/// A journal of a few small segments, with the LSN range and message ids of each batch.
struct Fixture {
    journal: Journal,
    batches: Vec<(Range<u64>, Vec<u64>)>,
    /// The LSN up to which the journal was fsynced, according to the header of the last batch.
    known_durable: u64,
    /// The LSN up to which the journal was actually synced.
    confirmed: u64,
}

fn write_fixture() -> Fixture {
    let mut journal = Journal::new(LENGTH);
    let mut batches = Vec::new();
    let mut known_durable = 0;
    let mut stored = 0;
    for batch in 0..10 {
        let previous_end = journal.writer.end().0;
        let records = (0..batch % 3 + 1).map(|_| {
            stored += 1;
            append(stored, 60 + 97 * (stored as usize % 5))
        });
        let records = records.collect::<Vec<_>>();
        known_durable = journal.writer.durable().0;
        let result = journal.write(&[records]).unwrap();
        let first = result.entries[0].lsn.0 - batch::HEADER_BYTES as u64;
        assert!(first == previous_end || first.is_multiple_of(LENGTH));
        // Exclude the padding, where corruption is harmless.
        let end = result
            .entries
            .last()
            .map(|entry| entry.lsn.0 + u64::from(entry.length))
            .unwrap();
        batches.push((first..end, appended_ids(&result.entries)));
        if batch % 2 == 0 || batch < 6 {
            journal.writer.sync().unwrap();
        }
    }

    let confirmed = journal.writer.durable().0;
    assert!(known_durable < confirmed || confirmed < journal.writer.end().0);
    Fixture {
        journal,
        batches,
        known_durable,
        confirmed,
    }
}

impl Fixture {
    /// Replays the journal and returns whether replay reported corruption. If replay succeeds,
    /// asserts that every batch before `corrupt_lsn` was recovered in order.
    fn check(&self, corrupt_lsn: u64, tail: Tail, context: &str) -> bool {
        self.check_read(self.journal.read(tail), corrupt_lsn, tail, context)
    }

    fn check_read(
        &self,
        read: Result<(Vec<Entry>, ScanResult), ScanError>,
        corrupt_lsn: u64,
        tail: Tail,
        context: &str,
    ) -> bool {
        let (start, intact) = self.batches_before(corrupt_lsn);
        match read {
            Ok((entries, scanned)) => {
                let found = appended_ids(&entries);
                let all = self
                    .batches
                    .iter()
                    .flat_map(|(_, stored)| stored)
                    .copied()
                    .collect::<Vec<_>>();
                assert!(all.starts_with(&found), "{context}: {found:?}");
                assert!(found.len() >= intact.len(), "{context}: {found:?}");
                assert!(scanned.durable <= scanned.end, "{context}");
                false
            }
            Err(ScanError::Corrupt { file, offset, .. }) => {
                let limit = self.known_durable.max(tail.durable.0);
                assert!(
                    start < limit,
                    "{context}: error at offset {offset}, but no durable data was lost"
                );
                assert_eq!(
                    (file, offset),
                    (segment(segment_of(start)), start % LENGTH),
                    "{context}"
                );
                true
            }
            Err(other) => panic!("{context}: {other}"),
        }
    }

    /// Finds the first batch that ends after `lsn`. Returns the start LSN of that batch and the ids
    /// of all messages written before the batch.
    fn batches_before(&self, lsn: u64) -> (u64, Vec<u64>) {
        let intact = self.batches.iter().filter(|(range, _)| range.end <= lsn);
        let containing = self.batches.iter().find(|(range, _)| range.end > lsn);
        let start = containing.map_or(lsn, |(range, _)| range.start);
        (
            start,
            intact.flat_map(|(_, stored)| stored).copied().collect(),
        )
    }
}

fn segment_of(lsn: u64) -> u64 {
    lsn - lsn % LENGTH
}

#[test]
fn replay_treats_a_bit_flip_in_the_journal_tail_as_corruption_or_a_torn_write() {
    check_bit_flips(1);
}

#[test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
fn replay_handles_a_flip_of_every_bit_in_the_journal_tail() {
    check_bit_flips(8);
}

/// Flips `bits_per_byte` bits of each byte in the journal's tail, one at a time.
fn check_bit_flips(bits_per_byte: u32) {
    let fixture = write_fixture();
    let end = fixture.journal.writer.end().0;
    let tail = Tail::default();
    let mut rejections = 0;
    for lsn in end - 4_096..end {
        for bit in (0..8)
            .cycle()
            .skip((lsn % 8) as usize)
            .take(bits_per_byte as usize)
        {
            let flip = || {
                fixture
                    .journal
                    .files
                    .flip(segment(segment_of(lsn)), lsn % LENGTH, bit);
            };
            flip();
            // Reuse the open segments, because the set of files does not change.
            let mut entries = Vec::new();
            let read = scan(&fixture.journal.segments, tail, |entry| entries.push(entry));
            let read = read.map(|scanned| (entries, scanned));
            rejections +=
                u32::from(fixture.check_read(read, lsn, tail, &format!("bit {bit} of {lsn:#x}")));
            flip();
        }
    }

    assert!(
        rejections > 125 * bits_per_byte,
        "only {rejections} flips were reported"
    );
    assert!(!fixture.check(end, tail, "restored"));
}

#[test]
fn replay_of_a_truncated_journal_recovers_the_intact_batches_or_reports_corruption() {
    // The step is odd, so the lengths still cover every alignment within a sector.
    check_truncations(7);
}

#[test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
fn replay_handles_a_truncation_at_every_byte_of_the_journal_tail() {
    check_truncations(1);
}

/// Truncates the journal at every `step`th byte of its tail.
fn check_truncations(step: u32) {
    let mut rejections = 0;
    let end = write_fixture().journal.writer.end().0;
    for lsn in (end - 4_096..end).step_by(step as usize) {
        let fixture = write_fixture();
        let tail = Tail::default();
        // Check with the later segments present, and then without them.
        fixture
            .journal
            .files
            .truncate(segment(segment_of(lsn)), lsn % LENGTH);
        rejections += u32::from(fixture.check(lsn, tail, &format!("truncated at {lsn:#x}")));
        for later in (segment_of(lsn)..end).step_by(LENGTH as usize).skip(1) {
            fixture.journal.files.remove_now(segment(later));
        }
        fixture.check(lsn, tail, &format!("everything removed from {lsn:#x}"));
        if lsn % 61 < u64::from(step) {
            assert_writing_resumes(&fixture, lsn);
        }
    }

    assert!(
        rejections > 100 / step,
        "only {rejections} truncations were reported"
    );
}

/// Recovers the truncated journal and writes more records. Asserts that a second replay returns the
/// new records and none of the records that recovery discarded.
fn assert_writing_resumes(fixture: &Fixture, truncated_at: u64) {
    let Ok((entries, _)) = fixture.journal.read(Tail::default()) else {
        return;
    };
    let files = fixture.journal.files.clone();
    let (mut next, ..) = Journal::resume(files, LENGTH, Tail::default());
    next.write(&[vec![append(100, 10)]]).unwrap();
    next.writer.sync().unwrap();
    let expected = [appended_ids(&entries), vec![100]].concat();
    assert_eq!(
        appended_ids(&next.read(Tail::default()).unwrap().0),
        expected,
        "truncated at {truncated_at:#x}"
    );
}

#[test]
fn corrupt_last_batch_is_an_error_if_it_is_known_to_be_durable() {
    let fixture = write_fixture();
    let (last, _) = fixture.batches.last().unwrap();
    let end = fixture.journal.writer.end();
    let tail = Tail {
        durable: end,
        ..Tail::default()
    };
    assert!(!fixture.check(end.0, tail, "intact"));
    fixture
        .journal
        .files
        .flip(segment(segment_of(last.start)), last.start % LENGTH + 70, 0);
    let error = fixture.journal.read(tail).unwrap_err().to_string();
    let file = segment(segment_of(last.start)).display().to_string();
    let expected = format!(
        "{file}, offset {}: batch checksum mismatch",
        last.start % LENGTH
    );
    assert!(error.starts_with(&expected), "{error}");
    assert!(error.contains(&format!("durable up to {end}")), "{error}");

    let (_, scanned) = fixture.journal.read(Tail::default()).unwrap();
    let torn = scanned.torn_tail.unwrap();
    assert_eq!(
        (scanned.end.0, torn.offset),
        (last.start, last.start % LENGTH)
    );
    assert!(fixture.confirmed >= last.start);
}

#[test]
fn replay_fails_if_a_segment_is_missing() {
    let count = write_fixture().journal.segments.live().len();
    for missing in 0..count - 1 {
        let fixture = write_fixture();
        let path = fixture.journal.segments.live()[missing].path.clone();
        fixture.journal.files.remove_now(&path);
        let error = fixture.journal.read(Tail::default()).unwrap_err();
        assert!(
            matches!(&error, ScanError::Missing { file, .. } if *file == path),
            "{error}"
        );
    }

    let fixture = write_fixture();
    let last = fixture.journal.segments.live()[count - 1].clone();
    fixture.journal.files.remove_now(&last.path);
    let tail = Tail {
        durable: fixture.journal.writer.end(),
        ..Tail::default()
    };
    let error = fixture.journal.read(tail).unwrap_err().to_string();
    assert!(
        error.contains("missing") || error.contains("no batch header found"),
        "{error}"
    );
}

#[test]
fn batch_with_a_newer_format_version_is_not_reported_as_corrupt() {
    let mut journal = Journal::new(LENGTH);
    journal.write(&[vec![append(1, 10)]]).unwrap();
    let mut bytes = journal.files.contents(segment(0));
    let length = u32::from_le_bytes(bytes[48..52].try_into().unwrap()) as usize;
    bytes[4] = 4;
    let file = journal.files.open(&segment(0), OpenMode::Existing).unwrap();
    file.write_all_at(&bytes, 0).unwrap();
    let (entries, scanned) = journal.read(Tail::default()).unwrap();
    assert!(
        entries.is_empty() && scanned.torn_tail.is_some(),
        "a bad checksum should be treated as a torn write"
    );
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[..56]), &bytes[60..length]);
    bytes[56..60].copy_from_slice(&checksum.to_le_bytes());
    file.write_all_at(&bytes, 0).unwrap();
    let error = journal.read(Tail::default()).unwrap_err().to_string();
    assert!(
        error.contains("journal format 4 is not supported (newest supported: 3)"),
        "{error}"
    );
}

#[test]
fn corrupt_length_fields_are_rejected_without_a_huge_allocation() {
    let mut journal = Journal::new(LENGTH);
    let result = journal.write(&[vec![append(1, 10)]]).unwrap();
    journal.writer.sync().unwrap();
    let entry = &result.entries[0];
    let file = journal.files.open(&segment(0), OpenMode::Existing).unwrap();
    let is_corrupt = |error| matches!(error, StoreError::Corrupt { .. });

    // Trusting any of these lengths would allocate 4 GiB.
    let reference = reference(entry);
    let long = Reference {
        length: u32::MAX,
        ..reference
    };
    let read = read_message(&journal.segments, StoredId(1), &long);
    assert!(is_corrupt(read.unwrap_err()));

    file.write_all_at(&u32::MAX.to_le_bytes(), entry.lsn.0 + 4)
        .unwrap();
    let read = read_message(&journal.segments, StoredId(1), &reference);
    assert!(is_corrupt(read.unwrap_err()));
    file.write_all_at(&u32::MAX.to_le_bytes(), 48).unwrap();
    let (entries, scanned) = journal.read(Tail::default()).unwrap();
    assert!(entries.is_empty());
    assert_eq!(
        scanned.torn_tail.unwrap().bytes,
        LENGTH,
        "the size should be capped at the file length"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// The random batch headers are given valid checksums, so that the scanner parses their fields
    /// instead of rejecting them immediately.
    #[test]
    fn scan_does_not_panic_on_arbitrary_bytes(
        mut bytes in prop::collection::vec(any::<u8>(), 0..6_000),
        base in prop_oneof![Just(0_u64), Just(1), Just(4_096), any::<u64>()],
        headers in prop::collection::vec((0_usize..12, any::<u64>(), any::<u64>(), 0_u32..4_000, any::<u32>(), any::<bool>()), 0..4),
        from in prop_oneof![Just(0_u64), any::<u64>()],
    ) {
        for (sector, previous, durable, length, count, is_chained) in headers {
            let offset = sector * 512;
            let Some(batch) = bytes.get_mut(offset..) else { continue };
            let batch_len = length as usize;
            if batch.len() < batch_len || batch_len < batch::HEADER_BYTES {
                continue;
            }
            batch[..6].copy_from_slice(b"CRJB\x01\0");
            batch[24..32].copy_from_slice(&base.wrapping_add(offset as u64).to_le_bytes());
            batch[32..40].copy_from_slice(&if is_chained { base.wrapping_add(offset as u64) } else { previous }.to_le_bytes());
            batch[40..48].copy_from_slice(&durable.to_le_bytes());
            batch[48..52].copy_from_slice(&length.to_le_bytes());
            batch[52..56].copy_from_slice(&count.to_le_bytes());
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&batch[..56]), &batch[60..batch_len]);
            batch[56..60].copy_from_slice(&checksum.to_le_bytes());
        }
        let files = SimFileSystem::new();
        files.create_directory(directory()).unwrap();
        let file = files.open(&segment(base), OpenMode::CreateNew).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        // Lengths are checked against the file size, so no allocation can exceed it.
        for tail in [Tail::default(), Tail { from: Lsn(from), ..Tail::default() }, Tail { from: Lsn(base), ..Tail::default() }] {
            let _ = open(&files, LENGTH, tail);
        }
    }

    /// The random records have valid checksums, so that their arbitrary fields reach the decoder.
    #[test]
    fn decoding_does_not_panic_on_arbitrary_record(
        kind in 0_u8..8,
        fields in prop::collection::vec(prop_oneof![3 => 0_u8..4, 1 => any::<u8>()], 0..120),
    ) {
        let mut record = [b"r:".as_slice(), &[kind, 0], &(12 + fields.len() as u32).to_le_bytes(), &[0; 4], &fields].concat();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&record[..8]), &fields);
        record[8..12].copy_from_slice(&checksum.to_le_bytes());
        let lsn = Lsn(64);
        crate::format::record::bind_to_lsn(&mut record, lsn);
        if let Ok(record) = crate::format::record::record_at(&record, lsn) {
            let _ = crate::format::record::read_change(record);
            let read = crate::format::record::StoredMessage::read(&bytes::Bytes::copy_from_slice(record));
            if let Ok(message) = read {
                let _ = message.meta();
                let _ = message.message(|_, _| Err::<Vec<u8>, &str>("no file"));
            }
        }
    }
}
