//! Tests that the offline tools ignore stale batches.
//!
//! Recovery discards all batches that follow a torn write, but does not erase them. New writes
//! normally overwrite these stale batches. If the writer starts a new segment first, the stale
//! batches remain on disk.

use super::*;

/// Returns the offsets of the batches in the first segment.
fn batch_offsets(files: &SimFileSystem) -> Vec<u64> {
    let bytes = files.contents(&segments(files, DIRECTORY)[0]);
    let sectors = (0..).step_by(512).zip(bytes.chunks(512));
    sectors
        .filter(|(_, sector)| sector.starts_with(b"CRJB"))
        .map(|(offset, _)| offset)
        .collect()
}

/// Corrupts the journal batch at index `batch` to simulate a torn write, then reopens the store.
fn tear_and_reopen(files: &SimFileSystem, batch: usize) -> JournalStore {
    let (first, offset) = (
        segments(files, DIRECTORY)[0].clone(),
        batch_offsets(files)[batch],
    );
    files.flip(&first, offset + 70, 1);
    open(files, DIRECTORY).unwrap_or_else(|error| panic!("{error}"))
}

/// Writes a batch that is large enough to start a new segment, then writes two more messages.
fn write_to_next_segment(store: &JournalStore) {
    run(
        store,
        (11..=15).map(|stored| append(stored, 560, None)).collect(),
    );
    send(store, 16);
    send(store, 17);
}

/// Builds a crashed store with two messages and two unsynced acks.
fn store_with_two_acks() -> SimFileSystem {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    send(&store, 1);
    send(&store, 2);
    acknowledge(&store, 1);
    acknowledge(&store, 2);
    kill(store, &files)
}

#[test]
fn repair_ignores_stale_acks_even_if_the_checkpoint_is_missing() {
    let files = store_with_two_acks();
    let store = tear_and_reopen(&files, 2);
    write_to_next_segment(&store);
    let files = kill(store, &files);
    assert_eq!(
        batch_offsets(&files).len(),
        4,
        "the stale batches should not be overwritten"
    );
    let all = recovery_order([1, 2].into_iter().chain(11..=17));
    let verification = verify(&as_dyn(&files), Path::new(DIRECTORY)).unwrap();
    assert_eq!(
        verification.findings,
        [],
        "stale batches are not corruption"
    );
    assert_eq!(stored_ids(&recover_and_load(&files, DIRECTORY).0), all);

    let files = files.crash(CrashMode::Process);
    files.remove_now(file("kr-store/state"));
    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(stored_ids(&recovered), all);
    assert_eq!(
        Vec::from_iter(report.lost.iter().map(|it| &it.file)),
        [&file("kr-store/state")]
    );
}

#[test]
fn repair_ignores_a_partially_written_batch_even_without_a_checkpoint() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    send(&store, 1);
    send(&store, 2);
    // The first batch fills this segment. The second never reaches the disk.
    run(
        &store,
        (3..=10).map(|stored| append(stored, 560, None)).collect(),
    );
    let files = kill(store, &files);
    files.remove_now(&segments(&files, DIRECTORY)[1]);
    let before = files.contents(&segments(&files, DIRECTORY)[0]);
    let store = open(&files, DIRECTORY).unwrap();
    assert_eq!(stored_ids(&store.recover()), [1, 2]);
    write_to_next_segment(&store);
    let files = kill(store, &files);
    assert_eq!(
        files.contents(&segments(&files, DIRECTORY)[0]),
        before,
        "the stale batch should not be overwritten"
    );
    let all = recovery_order([1, 2].into_iter().chain(11..=17));
    assert_eq!(
        verify(&as_dyn(&files), Path::new(DIRECTORY))
            .unwrap()
            .findings,
        []
    );

    files.remove_now(file("kr-store/state"));
    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(stored_ids(&recovered), all);
    assert_eq!(
        Vec::from_iter(report.lost.iter().map(|it| &it.file)),
        [&file("kr-store/state")]
    );
}

/// Repair normally uses the header of a later batch to recognize that a batch is stale. This test
/// corrupts that later header, so repair must recognize the stale batch by its outdated epoch.
#[test]
fn repair_does_not_salvage_stale_batches_from_a_corrupt_byte_range() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    send(&store, 1);
    acknowledge(&store, 9);
    acknowledge(&store, 9);
    acknowledge(&store, 1);
    let files = kill(store, &files);
    let store = tear_and_reopen(&files, 1);
    acknowledge(&store, 9);
    let files = kill(store, &files);
    let store = open(&files, DIRECTORY).unwrap();
    write_to_next_segment(&store);
    let files = kill(store, &files);
    assert_eq!(
        batch_offsets(&files).len(),
        4,
        "the stale batch from the first epoch should remain"
    );

    files.flip(&segments(&files, DIRECTORY)[1], 20, 1);
    files.remove_now(file("kr-store/state"));
    let (report, recovered) = repair_and_recover(&files);
    assert_eq!(
        stored_ids(&recovered),
        recovery_order([1].into_iter().chain(11..=17))
    );

    let [_checkpoint, finding] = &*report.lost else {
        panic!("{report:?}")
    };
    assert!(
        finding.description.contains("contains 5 intact records"),
        "{finding}"
    );
}
