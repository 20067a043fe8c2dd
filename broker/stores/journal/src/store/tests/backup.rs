//! Tests of backups and their restoration.

use super::*;
use crate::backup::check;
use crate::{RestoreError, restore};

/// Returns a store with the messages `ids`. Every fifth one has a file of its own.
fn store_with(ids: std::ops::RangeInclusive<u64>) -> TestStore {
    let store = TestStore::new();
    for id in ids {
        store.ok(vec![append_op(
            id,
            if id.is_multiple_of(5) { 2_000 } else { 300 },
            None,
            EnqueueReason::Sent,
        )]);
    }
    store
}

pub(super) fn download(backup: Box<dyn Backup>) -> Vec<u8> {
    let expected = backup.remaining_bytes();
    let bytes = backup.collect::<io::Result<Vec<_>>>().unwrap().concat();
    assert_eq!(bytes.len() as u64, expected);
    bytes
}

pub(super) fn restore_on(files: &SimFileSystem, backup: &[u8]) -> Result<u64, RestoreError> {
    let files: Arc<dyn FileSystem> = Arc::new(files.clone());
    restore(&files, backup, Path::new(DIRECTORY))
}

/// Returns the disk of a crashed broker that has the messages 1 and 2, and was delivering the
/// first.
fn old_disk() -> SimFileSystem {
    let store = store_with(1..=2);
    store.store.record_attempt(
        AttemptSlot(0),
        Some(Attempt {
            stored: StoredId(1),
            delivery: 3,
        }),
    );
    store.files.crash(CrashMode::Process)
}

/// Replaces the checksum of a backup that has been changed.
fn forge(mut backup: Vec<u8>) -> Vec<u8> {
    backup.truncate(backup.len() - 4);
    backup.extend(crc32c::crc32c(&backup).to_le_bytes());
    backup
}

#[test]
fn backup_keeps_its_point_in_time_and_holds_space_only_until_it_is_dropped() {
    let store = store_with(1..=30);
    let backup = store.store.backup().unwrap();
    for id in 1..=30 {
        store.ok(remove(id));
        store.ok(send(100 + id));
        store.ok(remove(100 + id));
        store.store.checkpoint().unwrap();
    }
    let (pinned, bytes) = (store.segments(), download(backup));
    store.store.checkpoint().unwrap();
    assert!(store.segments() < pinned);

    let files = SimFileSystem::new();
    assert_eq!(restore_on(&files, &bytes).unwrap(), 30);
    let restored = TestStore::with_files(files.crash(CrashMode::OnlySynced));
    assert_eq!(
        stored_ids(&restored.store.recover()),
        Vec::from_iter(1..=30)
    );
    assert_eq!(restored.load(5), Ok(message(5, 2_000)));
}

#[test]
fn backup_of_a_store_that_closes_meanwhile_is_never_completed() {
    let store = store_with(1..=3);
    let backup = store.store.backup().unwrap();
    store.store.close().unwrap();
    assert!(backup.last().unwrap().is_err());
}

#[test]
fn empty_store_can_be_backed_up_and_restored() {
    let (empty, files) = (TestStore::new(), old_disk());
    assert_eq!(
        restore_on(&files, &download(empty.store.backup().unwrap())).unwrap(),
        0
    );
    let restored = TestStore::with_files(files);
    assert!(restored.store.recover().queues.is_empty());
    restored.ok(send(1));
}

#[test]
fn crash_during_a_restore_leaves_the_old_or_the_new_store() {
    let (source, original) = (store_with(1..=10), old_disk());
    let backup = download(source.store.backup().unwrap());
    let total = {
        let files = original.crash(CrashMode::Process);
        restore_on(&files, &backup).unwrap();
        files.operations()
    };
    let mut counts = Vec::new();

    // The last operations replace the store. The others only write the copy.
    for operation in (0..=total).filter(|it| it + 48 >= total || it.is_multiple_of(32)) {
        let files = original.crash(CrashMode::Process);
        files.crash_at(operation, operation);
        let is_restored = restore_on(&files, &backup).is_ok();
        for mode in [CrashMode::Process, CrashMode::PowerCut { seed: operation }] {
            let store = TestStore::with_files(files.crash(mode));
            let recovered = store.store.recover();
            let ids = stored_ids(&recovered);
            if is_restored || ids != [1, 2] {
                assert_eq!(
                    ids,
                    Vec::from_iter(1..=10),
                    "operation {operation}, {mode:?}"
                );
                assert_eq!(
                    recovered.queues[0].messages[0].state,
                    DeliveryState::default()
                );
                assert_eq!(store.load(10), Ok(message(10, 2_000)));
            }
            assert!(
                store
                    .files
                    .paths()
                    .iter()
                    .all(|it| !it.starts_with(path("unfinished-restore")))
            );
            counts.push(ids.len());
        }
    }
    assert_eq!((counts.first(), counts.last()), (Some(&2), Some(&10)));
}

#[test]
fn corrupt_or_hostile_backup_changes_nothing() {
    let source = store_with(1..=10);
    let backup = download(source.store.backup().unwrap());
    check(&backup[..]).unwrap();
    let changed = |offset: usize| {
        let mut bytes = backup.clone();
        bytes[offset] ^= 0x40;
        bytes
    };
    let with_entries = |entries: &[(&str, u64)]| {
        let mut bytes = backup[..20].to_vec();
        for (name, length) in entries {
            bytes.push(name.len() as u8);
            bytes.extend_from_slice(name.as_bytes());
            bytes.extend([0; 8]);
            bytes.extend(length.to_le_bytes());
        }
        bytes.extend([0; 5]);
        forge(bytes)
    };
    let body = backup
        .windows(300)
        .rposition(|window| window == [7_u8; 300])
        .unwrap();
    let padded = [1, 2, 3].map(|number| format!("journal/{number:016x}.journal"));
    for (bytes, reason) in [
        (changed(0), "not a backup"),
        (changed(16), "is not supported"),
        (changed(body + 10), "checksum mismatch"),
        (forge(changed(body + 10)), "cannot verify"),
        (backup[..backup.len() - 1].to_vec(), "truncated"),
        (
            [&backup[..], &backup[..1]].concat(),
            "followed by other data",
        ),
        (with_entries(&[]), "no checkpoint"),
        (
            with_entries(&[("journal/../../../lock", 0)]),
            "unexpected file",
        ),
        (with_entries(&[("/etc/passwd", 0)]), "unexpected file"),
        (
            with_entries(&[("attempts", 0), ("attempts", 0)]),
            "already exists",
        ),
        (
            with_entries(&[("kr-store/state", u64::MAX)]),
            "invalid length",
        ),
        (
            with_entries(&padded.each_ref().map(|name| (name.as_str(), 4_096))),
            "invalid length",
        ),
    ] {
        let files = old_disk();
        let contents = || {
            let paths = files.paths().into_iter().filter(|it| !it.ends_with("lock"));
            Vec::from_iter(paths.map(|it| (files.contents(&it), it)))
        };
        let before = contents();
        let error = restore_on(&files, &bytes).unwrap_err().to_string();
        assert!(error.contains(reason), "expected `{reason}` in: {error}");
        assert!(contents() == before, "{reason}");
    }
}

#[test]
fn restore_refuses_a_directory_that_it_cannot_replace() {
    let source = store_with(1..=3);
    let backup = download(source.store.backup().unwrap());
    assert!(matches!(
        restore_on(&source.files, &backup),
        Err(RestoreError::Open(OpenError::Locked { .. }))
    ));

    let files = old_disk();
    files.create_directory(&path("replication")).unwrap();
    assert!(matches!(
        restore_on(&files, &backup),
        Err(RestoreError::Member(_))
    ));

    let files = old_disk();
    files.mount_device(path("journal"));
    assert!(matches!(
        restore_on(&files, &backup),
        Err(RestoreError::Rejected(_))
    ));
    assert_eq!(
        stored_ids(&TestStore::with_files(files).store.recover()),
        [1, 2]
    );
}
