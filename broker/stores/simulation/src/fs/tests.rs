//! Tests of crash simulation and fault injection.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_store::fs::{DataFile, FileSystem, LockError, OpenMode};

use super::{CrashMode, Fault, Operation, SimFileSystem};

const DIRECTORY: &str = "/data";
const FILE: &str = "/data/file";

/// Creates and syncs a file that is `sectors` sectors long. Every byte has the value 1.
fn synced_file(sectors: usize) -> (SimFileSystem, Arc<dyn DataFile>) {
    let files = SimFileSystem::new();
    files.create_directory(Path::new(DIRECTORY)).unwrap();
    let file = files.open(Path::new(FILE), OpenMode::CreateNew).unwrap();
    file.write_all_at(&vec![1; sectors * 512], 0).unwrap();
    file.sync_data().unwrap();
    files.sync_directory(Path::new(DIRECTORY)).unwrap();
    (files, file)
}

/// Simulates 100 power failures with different seeds. Returns the distinct contents that `FILE` has
/// afterwards.
fn survivors(files: &SimFileSystem) -> BTreeSet<Vec<u8>> {
    let cut = |seed| files.crash(CrashMode::PowerCut { seed });
    (0..100).map(|seed| cut(seed).contents(FILE)).collect()
}

#[test]
fn unsynced_write_survives_process_crash_but_may_not_survive_power_cut() {
    let (files, file) = synced_file(1);
    file.write_all_at(&[2; 512], 0).unwrap();
    assert_eq!(files.crash(CrashMode::Process).contents(FILE), [2; 512]);
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), [1; 512]);
    assert_eq!(
        survivors(&files),
        BTreeSet::from([vec![1; 512], vec![2; 512]])
    );
}

#[test]
fn process_crash_preserves_unsynced_data_but_does_not_make_it_durable() {
    let (files, file) = synced_file(1);
    file.write_all_at(&[2; 512], 0).unwrap();
    files
        .rename(Path::new(FILE), Path::new("/data/renamed"))
        .unwrap();
    let next = files.crash(CrashMode::Process);
    assert_eq!(next.contents("/data/renamed"), [2; 512]);
    assert_eq!(next.crash(CrashMode::OnlySynced).contents(FILE), [1; 512]);

    let next = files.crash(CrashMode::Process);
    next.open(Path::new("/data/renamed"), OpenMode::Existing)
        .unwrap()
        .sync_data()
        .unwrap();
    assert_eq!(next.crash(CrashMode::OnlySynced).contents(FILE), [2; 512]);
}

#[test]
fn power_cut_can_leave_a_sector_with_the_contents_of_any_unsynced_write() {
    let (files, file) = synced_file(1);
    for version in 2..=4 {
        file.write_all_at(&[version; 512], 0).unwrap();
    }
    let versions: BTreeSet<_> = (1..=4).map(|version| vec![version; 512]).collect();
    assert_eq!(survivors(&files), versions);
}

#[test]
fn sector_writes_are_atomic_under_a_power_cut() {
    let (files, file) = synced_file(2);
    file.write_all_at(&[2; 1024], 0).unwrap();
    let mixed = |one: u8, other: u8| [[one; 512], [other; 512]].concat();
    assert_eq!(
        survivors(&files),
        BTreeSet::from([mixed(1, 1), mixed(1, 2), mixed(2, 1), mixed(2, 2)])
    );
}

#[test]
fn fsync_makes_the_file_contents_and_length_durable() {
    let (files, file) = synced_file(1);
    file.write_all_at(&[2; 1000], 100).unwrap();
    file.sync_data().unwrap();
    let content = [vec![1; 100], vec![2; 1000]].concat();
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), content);
    assert_eq!(survivors(&files), BTreeSet::from([content]));
}

#[test]
fn power_cut_can_persist_the_new_file_length_without_the_new_data() {
    let (files, file) = synced_file(0);
    file.write_all_at(&[2; 600], 0).unwrap();
    let survivors = survivors(&files);
    assert!(survivors.contains(&vec![]), "missing outcome: empty file");
    assert!(
        survivors.contains(&vec![0; 600]),
        "missing outcome: length without data"
    );
    assert!(
        survivors.contains(&vec![2; 600]),
        "missing outcome: complete write"
    );
    assert!(
        survivors.contains(&[vec![0; 512], vec![2; 88]].concat()),
        "missing outcome: partial write"
    );
}

#[test]
fn extending_a_truncated_file_fills_it_with_zeros() {
    let (files, file) = synced_file(3);
    file.set_len(700).unwrap();
    file.sync_data().unwrap();
    file.set_len(1536).unwrap();
    file.sync_data().unwrap();
    let content = [vec![1; 700], vec![0; 836]].concat();
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), content);
}

#[test]
fn data_must_be_rewritten_to_become_durable_after_a_failed_sync() {
    for (rewritten, expected) in [(false, 1), (true, 2)] {
        let (files, file) = synced_file(1);
        file.write_all_at(&[2; 512], 0).unwrap();
        files.fail(Fault {
            operation: Operation::SyncData,
            nth: 1,
            error: io::ErrorKind::Other,
            persistent: false,
        });
        assert!(file.sync_data().is_err());
        if rewritten {
            file.write_all_at(&[2; 512], 0).unwrap();
        }
        file.sync_data().unwrap();
        assert_eq!(
            files.crash(CrashMode::OnlySynced).contents(FILE),
            [expected; 512]
        );
    }
}

#[test]
fn power_cut_can_lose_a_synced_file_if_its_directory_was_not_synced() {
    let files = SimFileSystem::new();
    files.create_directory(Path::new(DIRECTORY)).unwrap();
    let file = files.open(Path::new(FILE), OpenMode::CreateNew).unwrap();
    file.write_all_at(b"content", 0).unwrap();
    file.sync_data().unwrap();
    assert!(files.crash(CrashMode::OnlySynced).paths().is_empty());
    assert_eq!(files.crash(CrashMode::Process).contents(FILE), b"content");
    let cut = |seed| files.crash(CrashMode::PowerCut { seed }).paths().len();
    assert_eq!(
        (0..50).map(cut).collect::<BTreeSet<_>>(),
        BTreeSet::from([0, 1])
    );
}

#[test]
fn directory_sync_does_not_make_file_contents_durable() {
    let files = SimFileSystem::new();
    files.create_directory(Path::new(DIRECTORY)).unwrap();
    let file = files.open(Path::new(FILE), OpenMode::CreateNew).unwrap();
    file.write_all_at(b"content", 0).unwrap();
    files.sync_directory(Path::new(DIRECTORY)).unwrap();
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), b"");
}

#[test]
fn power_cut_persists_a_prefix_of_the_unsynced_directory_changes() {
    let (files, _) = synced_file(1);
    let path = |name: &str| Path::new(DIRECTORY).join(name);
    files.rename(Path::new(FILE), &path("a")).unwrap();
    files.open(&path("b"), OpenMode::CreateNew).unwrap();
    files.remove(&path("a")).unwrap();
    let names = |files: SimFileSystem| {
        let paths = files.paths();
        paths
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    let found: BTreeSet<_> = (0..100)
        .map(|seed| names(files.crash(CrashMode::PowerCut { seed })))
        .map(|n| n.join(" "))
        .collect();
    assert_eq!(
        found.iter().map(String::as_str).collect::<Vec<_>>(),
        ["a", "a b", "b", "file"]
    );
}

#[test]
fn directory_sync_does_not_affect_other_directories() {
    let (files, _) = synced_file(1);
    for name in ["/data/journal", "/data/archive"] {
        files.create_directory(Path::new(name)).unwrap();
    }
    files
        .open(Path::new("/data/journal/other"), OpenMode::CreateNew)
        .unwrap();
    files
        .open(Path::new("/data/journal/moved"), OpenMode::CreateNew)
        .unwrap();
    files
        .rename(
            Path::new("/data/journal/moved"),
            Path::new("/data/archive/moved"),
        )
        .unwrap();
    files.sync_directory(Path::new("/data/archive")).unwrap();
    let paths = files.crash(CrashMode::OnlySynced).paths();
    assert_eq!(paths, [Path::new("/data/archive/moved"), Path::new(FILE)]);
}

#[test]
fn all_operations_fail_after_crash() {
    let (files, file) = synced_file(1);
    let guard = files.lock(Path::new("/data/lock"), "this process").unwrap();
    let next = files.crash(CrashMode::Process);
    file.len().unwrap_err();
    file.read_exact_at(&mut [0], 0).unwrap_err();
    file.write_all_at(&[2], 0).unwrap_err();
    file.set_len(0).unwrap_err();
    file.sync_data().unwrap_err();
    files.list(Path::new(DIRECTORY)).unwrap_err();
    files.open(Path::new(FILE), OpenMode::Existing).unwrap_err();
    files.create_directory(Path::new("/other")).unwrap_err();
    files
        .rename(Path::new(FILE), Path::new("/data/other"))
        .unwrap_err();
    files.remove(Path::new(FILE)).unwrap_err();
    files.sync_directory(Path::new(DIRECTORY)).unwrap_err();
    assert!(matches!(
        files.lock(Path::new("/data/lock"), "again"),
        Err(LockError::Io(_))
    ));

    drop(
        next.lock(Path::new("/data/lock"), "the next process")
            .unwrap(),
    );
    drop(guard);
    assert_eq!(next.contents(FILE), [1; 512]);
}

#[test]
fn crash_during_a_write_leaves_a_torn_write_determined_by_the_seed() {
    let torn = |seed| {
        let (files, file) = synced_file(4);
        let before = files.operations();
        files.crash_at(before + 2, seed);
        file.write_all_at(&[2; 2048], 0).unwrap();
        file.write_all_at(&[3; 2048], 0).unwrap_err();
        file.sync_data().unwrap_err();
        file.read_exact_at(&mut [0], 0).unwrap_err();
        assert_eq!(files.operations(), before + 2, "{:?}", files.log());
        files.crash(CrashMode::Process).contents(FILE)
    };
    let found: BTreeSet<_> = (0..200).map(torn).collect();
    assert_eq!(found.len(), 16, "every combination of sectors should occur");
    assert_eq!(torn(7), torn(7));
}

#[test]
fn sync_or_rename_interrupted_by_crash_has_no_effect() {
    let (files, file) = synced_file(1);
    file.write_all_at(&[2; 512], 0).unwrap();
    files.crash_at(files.operations() + 1, 0);
    file.sync_data().unwrap_err();
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), [1; 512]);

    let (files, _) = synced_file(1);
    files.crash_at(files.operations() + 1, 0);
    files
        .rename(Path::new(FILE), Path::new("/data/other"))
        .unwrap_err();
    assert_eq!(files.crash(CrashMode::Process).paths(), [Path::new(FILE)]);
}

#[test]
fn injected_fault_fails_the_specified_operation() {
    let (files, file) = synced_file(4);
    let error = io::ErrorKind::TimedOut;
    files.fail(Fault {
        operation: Operation::Write,
        nth: 2,
        error,
        persistent: false,
    });
    file.write_all_at(&[2; 2048], 0).unwrap();
    assert_eq!(file.write_all_at(&[3; 2048], 0).unwrap_err().kind(), error);
    assert_eq!(
        files.contents(FILE),
        [[3; 1024], [2; 1024]].concat(),
        "half of the write should be applied"
    );
    file.write_all_at(&[4; 2048], 0).unwrap();

    files.fail(Fault {
        operation: Operation::Read,
        nth: 1,
        error,
        persistent: true,
    });
    for _ in 0..3 {
        assert_eq!(file.read_exact_at(&mut [0], 0).unwrap_err().kind(), error);
    }
    assert!(
        files
            .log()
            .iter()
            .any(|line| line.contains("fails: timed out")),
        "{:?}",
        files.log()
    );
}

#[test]
fn retrying_failed_sync_does_not_make_data_durable() {
    let (files, file) = synced_file(2);
    files.fail(Fault {
        operation: Operation::SyncData,
        nth: 1,
        error: io::ErrorKind::Other,
        persistent: false,
    });
    file.write_all_at(&[2; 1024], 0).unwrap();
    file.sync_data().unwrap_err();
    file.write_all_at(&[3; 512], 0).unwrap();
    file.sync_data().unwrap();
    // The second sector was not rewritten.
    assert_eq!(
        files.crash(CrashMode::OnlySynced).contents(FILE),
        [[3; 512], [1; 512]].concat()
    );
}

#[test]
fn growing_a_file_beyond_the_disk_capacity_fails_with_storage_full() {
    let (files, file) = synced_file(2);
    files.limit(Some(2048));
    let other = files
        .open(Path::new("/data/other"), OpenMode::CreateNew)
        .unwrap();
    other.write_all_at(&[1; 1000], 0).unwrap();
    assert_eq!(
        other.write_all_at(&[1; 25], 1000).unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    assert_eq!(
        file.set_len(1049).unwrap_err().kind(),
        io::ErrorKind::StorageFull
    );
    file.write_all_at(&[2; 1024], 0).unwrap();
    files.remove(Path::new("/data/other")).unwrap();
    file.set_len(2048).unwrap();
}

#[test]
fn injected_corruption_survives_a_crash() {
    let (files, file) = synced_file(2);
    file.write_all_at(&[2; 1024], 0).unwrap();
    files.flip(FILE, 3, 0);
    let survived = files.crash(CrashMode::OnlySynced);
    assert_eq!(survived.contents(FILE)[..5], [2, 2, 2, 3, 2]);
    assert_eq!(survived.contents(FILE)[512..], [1; 512]);

    let (files, file) = synced_file(2);
    file.write_all_at(&[2; 1024], 0).unwrap();
    files.truncate(FILE, 100);
    assert_eq!(files.contents(FILE), [2; 100]);
    assert_eq!(files.crash(CrashMode::OnlySynced).contents(FILE), [2; 100]);

    let (files, _) = synced_file(2);
    files.remove_now(FILE);
    assert!(files.crash(CrashMode::Process).paths().is_empty());
}

#[test]
fn zero_filled_sectors_use_no_memory() {
    let (files, file) = synced_file(1);
    file.write_all_at(&vec![0; 32 << 20], 512).unwrap();
    file.sync_data().unwrap();
    file.write_all_at(&[5; 512], 16 << 20).unwrap();
    let node = files.node(Path::new(FILE));
    assert_eq!(node.lock().sectors_in_memory(), 2);
    assert_eq!(
        files.crash(CrashMode::OnlySynced).contents(FILE).len(),
        (32 << 20) + 512
    );
}
