//! Tests how the journal lays out batches across segments, archives old segments and handles a full
//! disk.

use std::io;

use corriere_broker_simulation::{CrashMode, Fault, Operation};
use corriere_broker_store::StoreError;
use corriere_core::internal::ConnectionIdInternals;

use super::*;
use crate::format::change::AppendMeta;
use crate::index::reader::read_message;

#[test]
fn transaction_spanning_segments_is_replayed() {
    let mut journal = Journal::new(4_096);
    let transaction = local(1);
    for stored in 1..=30 {
        journal
            .write(&[vec![append_in(&transaction, stored, 500)]])
            .unwrap();
    }

    journal
        .write(&[vec![StoreOperation::Commit(transaction.clone())]])
        .unwrap();
    journal.writer.sync().unwrap();
    assert!(
        journal.segments.live().len() >= 5,
        "{:?}",
        journal.segments.live()
    );

    let (entries, scanned) = journal.read(Tail::default()).unwrap();
    assert_eq!(appended_ids(&entries), (1..=30).collect::<Vec<_>>());
    assert_eq!(
        entries.last().map(|entry| &entry.change),
        Some(&Change::Commit(transaction))
    );
    assert_eq!((scanned.records, scanned.end), (31, journal.writer.end()));
}

#[test]
fn write_that_fits_in_one_segment_is_not_split_across_segments() {
    let mut journal = Journal::new(4_096);
    journal
        .write(&[
            vec![append(1, 600)],
            vec![append(2, 600)],
            vec![append(3, 600)],
        ])
        .unwrap();
    assert_eq!(
        journal.segments.live().len(),
        1,
        "the three submissions should share one batch"
    );

    let submission = (4..8).map(|stored| append(stored, 700)).collect::<Vec<_>>();
    let written = journal.write(&[submission]).unwrap();
    assert!(
        written
            .entries
            .iter()
            .all(|entry| (0x1000..0x2000).contains(&entry.lsn.0)),
        "{written:?}"
    );
    assert_eq!(
        appended_ids(&journal.read(Tail::default()).unwrap().0),
        (1..8).collect::<Vec<_>>()
    );
}

#[test]
fn write_that_spans_several_segments_is_atomic_across_a_crash() {
    let crash_points = {
        let mut journal = Journal::new(4_096);
        journal.write(&[vec![append(1, 100)]]).unwrap();
        journal.writer.sync().unwrap();
        let before = journal.files.operations();
        let submission = (2..40)
            .map(|stored| append(stored, 700))
            .collect::<Vec<_>>();
        journal
            .write(&[vec![append(100, 1)], submission, vec![append(101, 1)]])
            .unwrap();
        journal.writer.sync().unwrap();
        assert!(journal.segments.live().len() > 5);
        before..journal.files.operations()
    };
    let mut seen = Vec::new();
    for crash in crash_points {
        let mut journal = Journal::new(4_096);
        journal.write(&[vec![append(1, 100)]]).unwrap();
        journal.writer.sync().unwrap();
        journal.files.crash_at(crash, 7);
        let submission = (2..40)
            .map(|stored| append(stored, 700))
            .collect::<Vec<_>>();
        let written = journal.write(&[vec![append(100, 1)], submission, vec![append(101, 1)]]);
        assert!(written.is_err() || journal.writer.sync().is_err());
        for mode in [CrashMode::Process, CrashMode::PowerCut { seed: crash }] {
            let files = journal.files.crash(mode);
            let (mut next, entries, _) = Journal::resume(files, 4_096, Tail::default());
            let found = appended_ids(&entries);
            assert_eq!(found[0], 1, "crash at {crash}");
            let recovered = found
                .iter()
                .filter(|stored| (2..40).contains(*stored))
                .count();
            assert!(
                recovered == 0 || recovered == 38,
                "crash at {crash}: {found:?}"
            );
            seen.push(found.len());
            next.write(&[vec![append(200, 10)]]).unwrap();
            next.writer.sync().unwrap();
            let replayed = appended_ids(&next.read(Tail::default()).unwrap().0);
            assert_eq!(replayed, [found, vec![200]].concat(), "crash at {crash}");
        }
    }

    seen.sort_unstable();
    seen.dedup();
    assert!(
        seen.len() >= 3,
        "expected at least 3 distinct outcomes: {seen:?}"
    );
}

#[test]
fn large_body_is_stored_in_its_own_file_and_verified_when_read() {
    let mut journal = Journal::new(4_096);
    let written = journal
        .write(&[vec![append(1, 100_000), append(2, 10)]])
        .unwrap();
    let entry = &written.entries[0];
    let Change::Append(AppendMeta {
        large: Some(large), ..
    }) = entry.change
    else {
        panic!("{entry:?}")
    };

    assert!(entry.length < 200);
    assert_eq!(
        journal.segments.large_files(),
        [(StoredId(1), large.length)]
    );

    let read = || read_message(&journal.segments, StoredId(1), &reference(entry));
    assert_eq!(
        read().unwrap().as_text().unwrap().map(str::len),
        Some(100_000)
    );

    let file = journal.segments.large_path(StoredId(1));
    journal.files.flip(&file, 70_000, 3);
    assert_eq!(
        read().unwrap_err(),
        StoreError::Corrupt {
            location: "/data/journal/0000000000000001.large, offset 0".to_owned(),
            reason: "large message file checksum mismatch".to_owned(),
        }
    );

    journal.files.truncate(&file, 9);
    assert!(matches!(read(), Err(StoreError::Corrupt { .. })));
    journal.segments.remove_large(StoredId(1)).unwrap();
    assert!(matches!(read(), Err(StoreError::Corrupt { .. })));
    assert_eq!(journal.segments.large_files(), []);
}

/// Encoding must not make extra copies of a large body. Only the original message and one encoded
/// buffer should be in memory.
#[test]
fn encoder_copies_a_large_message_body_only_once() {
    const BODY_BYTES: usize = 20 << 20;
    let mut bytes = Vec::new();
    let (_, large) =
        crate::format::record::put_record(&mut bytes, &append(1, BODY_BYTES), 1_024).unwrap();
    let payload = large.unwrap().bytes;
    assert!(payload.len() > BODY_BYTES);
    assert!(
        payload.capacity() < BODY_BYTES + BODY_BYTES / 8,
        "{} bytes are reserved for {BODY_BYTES}",
        payload.capacity()
    );
    assert!(
        bytes.capacity() < 4_096,
        "{} bytes are reserved for the record",
        bytes.capacity()
    );
}

#[test]
fn encoding_fails_if_the_transaction_id_is_too_long() {
    let long = StoreTransaction::Local(ConnectionId::from_peer(&"c".repeat(2_000)), 1);
    let error = Submission::new(&[StoreOperation::Commit(long)], 1_024).unwrap_err();
    assert!(error.to_string().contains("bytes (limit 1024)"), "{error}");
}

#[test]
fn full_disk_rejects_sends_but_keeps_reserved_segments_for_acks() {
    let mut journal = Journal::new(4_096);
    for _ in 0..3 {
        journal.segments.prepare_spare().unwrap();
    }
    journal.files.limit(Some(3 * 4_096));
    let send = |stored| [Submission::new(&[append(stored, 900)], 1_024).unwrap()];
    let mut sent = 0;
    let full = loop {
        match journal.writer.write(&send(sent), WriteClass::Send) {
            Ok(_) => sent += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(full, WriteError::Full { .. }), "{full}");
    assert_eq!(
        (sent, journal.segments.spares()),
        (2, Segments::RESERVED_SPARES)
    );
    let before = journal.writer.end();
    let large = [Submission::new(&[append(98, 10), append(99, 5_000)], 1_024).unwrap()];
    assert!(matches!(
        journal.writer.write(&large, WriteClass::Removal),
        Err(WriteError::Full { .. })
    ));
    assert_eq!(
        (journal.writer.end(), journal.segments.large_files()),
        (before, vec![])
    );

    let acknowledge = StoreOperation::DeliveryState {
        stored: StoredId(0),
        state: Default::default(),
    };
    let mut settled = 0;
    while let Ok(_written) = journal.write(&[vec![acknowledge.clone(); 20]]) {
        settled += 20;
    }
    assert_eq!(journal.segments.spares(), 0);
    journal.writer.sync().unwrap();
    let (entries, _) = journal.read(Tail::default()).unwrap();
    assert_eq!(
        entries.len(),
        sent as usize + settled,
        "only accepted records should be written"
    );
    journal.files.limit(None);
    journal.writer.write(&send(7), WriteClass::Send).unwrap();
    assert_eq!(journal.segments.spares(), Segments::RESERVED_SPARES);
    assert_eq!(
        appended_ids(&journal.read(Tail::default()).unwrap().0),
        [0, 1, 7]
    );
}

#[test]
fn incomplete_spare_segment_is_deleted_after_preallocation_fails() {
    let journal = Journal::new(4_096);
    journal.files.fail(Fault {
        operation: Operation::Write,
        nth: 1,
        error: io::ErrorKind::StorageFull,
        persistent: false,
    });
    assert_eq!(
        journal.segments.prepare_spare().unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    assert_eq!(journal.files.paths(), Vec::<PathBuf>::new());
    assert!(journal.segments.live().is_empty() && journal.segments.spares() == 0);

    journal.segments.prepare_spare().unwrap();
    journal.files.crash_at(journal.files.operations() + 2, 1);
    assert!(journal.segments.prepare_spare().is_err());
    let files = journal.files.crash(CrashMode::Process);
    assert_eq!(files.paths().len(), 2);
    let (next, ..) = Journal::resume(files, 4_096, Tail::default());
    assert_eq!((next.files.paths().len(), next.segments.spares()), (1, 1));
}

#[test]
fn write_and_sync_errors_include_the_file_and_offset() {
    for operation in [Operation::Write, Operation::SyncData] {
        let mut journal = Journal::new(4_096);
        journal.write(&[vec![append(1, 10)]]).unwrap();
        journal.writer.sync().unwrap();
        journal.files.fail(Fault {
            operation,
            nth: 1,
            error: io::ErrorKind::Other,
            persistent: false,
        });
        let failed = match journal.write(&[vec![append(2, 10)]]) {
            Ok(_) => journal.writer.sync().unwrap_err(),
            Err(error) => error,
        };
        let WriteError::Io { path, offset, .. } = failed else {
            panic!("{failed}")
        };
        assert_eq!((path, offset), (segment(0), 512));
    }
}

#[test]
fn journal_can_be_reopened_and_written_with_a_different_segment_size() {
    let mut journal = Journal::new(4_096);
    for stored in 1..=12 {
        journal.write(&[vec![append(stored, 900)]]).unwrap();
    }
    journal.writer.sync().unwrap();
    let (mut longer, entries, _) = Journal::resume(journal.files, 16_384, Tail::default());
    assert_eq!(appended_ids(&entries), (1..=12).collect::<Vec<_>>());

    for stored in 13..=40 {
        longer.write(&[vec![append(stored, 900)]]).unwrap();
    }
    longer.writer.sync().unwrap();
    let (mut shorter, entries, _) = Journal::resume(longer.files, 4_096, Tail::default());
    assert_eq!(appended_ids(&entries), (1..=40).collect::<Vec<_>>());

    for stored in 41..=60 {
        shorter.write(&[vec![append(stored, 900)]]).unwrap();
    }
    shorter.writer.sync().unwrap();
    assert_eq!(
        appended_ids(&shorter.read(Tail::default()).unwrap().0),
        (1..=60).collect::<Vec<_>>()
    );
}

#[test]
fn only_inactive_segments_can_be_recycled_or_archived() {
    let mut journal = Journal::new(4_096);
    for stored in 1..=12 {
        journal.write(&[vec![append(stored, 900)]]).unwrap();
    }
    let live = journal.segments.live();
    let last = live.last().unwrap().base;
    assert_eq!(
        journal.segments.recycle(last, None).unwrap_err().kind(),
        io::ErrorKind::InvalidInput
    );

    let spares = journal.segments.spares();
    journal.segments.recycle(live[0].base, None).unwrap();
    assert_eq!(journal.segments.spares(), spares + 1);
    let archive = Path::new("/data/archive");
    let before = journal.files.contents(&live[1].path);
    journal
        .segments
        .recycle(live[1].base, Some(archive))
        .unwrap();
    assert_eq!(
        journal
            .files
            .contents(archive.join(live[1].path.file_name().unwrap())),
        before
    );
    assert_eq!(journal.segments.live(), live[2..]);
}

/// No matter when a crash interrupts archiving, a complete copy of the segment must exist in the
/// journal directory or in the archive.
#[test]
fn crash_while_archiving_to_another_device_does_not_lose_the_segment() {
    let archive = Path::new("/archive");
    let setup = || {
        let mut journal = Journal::new(4_096);
        for stored in 1..=6 {
            journal.write(&[vec![append(stored, 900)]]).unwrap();
        }
        journal.writer.sync().unwrap();
        journal.files.mount_device(archive);
        journal
    };
    let exists =
        |files: &SimFileSystem, path: &Path| files.paths().iter().any(|existing| existing == path);
    let to = archive.join(segment(0).file_name().unwrap());
    for crash in 1.. {
        let journal = setup();
        let expected = journal.files.contents(segment(0));
        journal
            .files
            .crash_at(journal.files.operations() + crash, crash);
        let archived = journal.segments.recycle(Lsn(0), Some(archive));
        for mode in [
            CrashMode::Process,
            CrashMode::PowerCut { seed: crash },
            CrashMode::OnlySynced,
        ] {
            let files = journal.files.crash(mode);
            let copies = [segment(0), to.clone()]
                .into_iter()
                .filter(|path| exists(&files, path));
            let copies: Vec<_> = copies.map(|path| files.contents(path)).collect();
            assert!(
                !copies.is_empty(),
                "crash at {crash}, {mode:?}: segment lost"
            );
            assert!(
                copies.iter().all(|copy| *copy == expected),
                "crash at {crash}, {mode:?}"
            );
            if exists(&files, &segment(0)) {
                let (next, ..) = Journal::resume(files, 4_096, Tail::default());
                next.segments.recycle(Lsn(0), Some(archive)).unwrap();
                assert!(!exists(&next.files, &segment(0)));
                assert_eq!(next.files.contents(&to), expected);
                assert!(
                    next.files
                        .paths()
                        .iter()
                        .all(|path| path.extension().unwrap() == "journal")
                );
            }
        }
        if archived.is_ok() {
            assert!(crash > 5, "{crash}");
            break;
        }
    }
}

#[test]
fn segment_is_kept_for_a_retry_if_it_cannot_be_archived() {
    let archive = Path::new("/archive");
    for is_other_device in [true, false] {
        for operation in [
            Operation::Write,
            Operation::SyncData,
            Operation::SyncDirectory,
            Operation::Remove,
        ] {
            let mut journal = Journal::new(4_096);
            for stored in 1..=6 {
                journal.write(&[vec![append(stored, 900)]]).unwrap();
            }
            if is_other_device {
                journal.files.mount_device(archive);
            }
            let expected = journal.files.contents(segment(0));
            let error = io::ErrorKind::StorageFull;
            journal.files.fail(Fault {
                operation,
                nth: 1,
                error,
                persistent: false,
            });
            if journal.segments.recycle(Lsn(0), Some(archive)).is_err() {
                assert_eq!(journal.segments.live()[0].base, Lsn(0), "{operation:?}");
                journal.segments.recycle(Lsn(0), Some(archive)).unwrap();
            }
            assert_eq!(journal.segments.live()[0].base, Lsn(4_096), "{operation:?}");
            assert_eq!(
                journal
                    .files
                    .contents(archive.join(segment(0).file_name().unwrap())),
                expected
            );
            let archived = journal
                .files
                .paths()
                .into_iter()
                .filter(|path| path.starts_with(archive))
                .count();
            assert_eq!(archived, 1, "{operation:?}");
        }
    }
}

#[test]
fn segment_size_is_capped_so_that_it_fits_in_a_u32() {
    let files = SimFileSystem::new();
    let segments = Segments::open(Arc::new(files), directory(), u64::MAX).unwrap();
    assert!(u32::try_from(segments.max_file_length()).is_ok());
}
