//! Checks that the real and simulated file systems agree on the behaviour the store relies on.

use std::io;
use std::path::Path;

use corriere_broker_store::fs::{DataFile, Disk, FileSystem, LockError, OpenMode};

use crate::SimFileSystem;

#[test]
fn simulated_and_real_file_systems_behave_identically() {
    let directory = tempfile::tempdir().unwrap();
    let on_disk = script(&Disk, directory.path());
    let simulated = script(&SimFileSystem::new(), Path::new("/somewhere"));
    for (number, (disk, simulated)) in on_disk.iter().zip(&simulated).enumerate() {
        assert_eq!(disk, simulated, "step {number}");
    }
    assert_eq!(on_disk.len(), simulated.len());
}

#[test]
fn create_directory_creates_parents_of_relative_path() {
    let files = SimFileSystem::new();
    files
        .create_directory(Path::new("data/local/journal"))
        .unwrap();
    files
        .open(Path::new("data/local/lock"), OpenMode::CreateNew)
        .unwrap();
    files.sync_directory(Path::new("data")).unwrap();
    assert_eq!(files.paths(), [Path::new("data/local/lock")]);
}

/// Runs a fixed sequence of operations and returns the result of each.
fn script(files: &dyn FileSystem, root: &Path) -> Vec<String> {
    let mut steps = Vec::new();
    let mut step = |outcome: String| steps.push(outcome);
    let data = root.join("data/local");
    let (one, other) = (data.join("one"), data.join("other"));

    step(outcome(files.list(&data)));
    step(outcome(files.open(&one, OpenMode::OpenOrCreate)));
    step(outcome(files.sync_directory(&data)));
    step(outcome(files.create_directory(&data)));
    step(outcome(files.create_directory(&data)));
    step(outcome(files.list(&data)));
    step(outcome(files.open(&one, OpenMode::Existing)));
    let file = files.open(&one, OpenMode::CreateNew).unwrap();
    step(outcome(files.open(&one, OpenMode::CreateNew)));
    step(outcome(files.open(&data, OpenMode::Existing)));

    step(outcome(file.write_all_at(b"across a sector's end", 500)));
    step(bytes(&*file, 0));
    step(outcome(file.write_all_at(&[7; 3000], 2000)));
    step(bytes(&*file, 0));
    step(bytes(&*file, 1999));
    step(outcome(file.set_len(2049)));
    step(bytes(&*file, 400));
    step(outcome(file.set_len(9000)));
    step(bytes(&*file, 400));
    step(outcome(file.write_all_at(&[0; 4000], 600)));
    step(outcome(file.write_all_at(b"", 20_000)));
    step(bytes(&*file, 0));
    step(outcome(file.read_exact_at(&mut [0; 2], 8999)));
    step(outcome(file.read_exact_at(&mut [0; 1], u64::MAX / 4)));
    step(outcome(file.sync_data()));
    step(format!(
        "{:?} {:?}",
        file.len().unwrap(),
        file.is_empty().unwrap()
    ));

    step(outcome(files.rename(&one, &other)));
    step(outcome(files.rename(&one, &other)));
    step(outcome(files.rename(&other, &root.join("nowhere/other"))));
    step(outcome(files.rename(&other, &other)));
    step(outcome(files.list(&data)));
    // An open file remains usable after it is renamed or removed.
    step(outcome(file.write_all_at(b"renamed", 0)));
    let reopened = files.open(&other, OpenMode::OpenOrCreate).unwrap();
    step(bytes(&*reopened, 0));
    let replacement = files.open(&one, OpenMode::OpenOrCreate).unwrap();
    step(outcome(replacement.write_all_at(b"replacing", 0)));
    step(outcome(files.rename(&one, &other)));
    step(bytes(&*reopened, 8990));
    step(bytes(&*files.open(&other, OpenMode::Existing).unwrap(), 0));
    step(outcome(files.remove(&other)));
    step(outcome(files.remove(&other)));
    step(bytes(&*replacement, 0));
    step(outcome(replacement.sync_data()));
    step(outcome(files.sync_directory(&data)));
    step(outcome(files.list(&data)));
    step(outcome(files.list(root)));

    files.create_directory(&data.join("within")).unwrap();
    step(outcome(files.list_non_files(&data)));
    step(outcome(files.list_non_files(&data.join("nowhere"))));
    step(outcome(
        files.open(&data.join("nowhere"), OpenMode::ReadOnly),
    ));
    step(outcome(
        files.open(&data.join("within"), OpenMode::ReadOnly),
    ));
    let this = files.open(&one, OpenMode::CreateNew).unwrap();
    step(outcome(this.write_all_at(b"this", 0)));
    let read_only = files.open(&one, OpenMode::ReadOnly).unwrap();
    step(bytes(&*read_only, 0));
    step(read_only.write_all_at(b"no", 0).is_err().to_string());
    step(read_only.set_len(0).is_err().to_string());
    step(format!(
        "{:?} {:?}",
        this.is_at(&one).unwrap(),
        read_only.is_at(&one).unwrap()
    ));
    step(outcome(this.is_at(&other)));
    step(outcome(files.rename(&one, &other)));
    step(format!(
        "{:?} {:?}",
        this.is_at(&one).unwrap(),
        read_only.is_at(&other).unwrap()
    ));
    files.open(&one, OpenMode::CreateNew).unwrap();
    step(outcome(this.is_at(&one)));
    step(outcome(files.create_directory(&one)));
    step(outcome(files.create_directory(&one.join("below/it"))));
    step(outcome(this.is_at(&one.join("below"))));

    let open = || files.open(&one, OpenMode::Existing).unwrap();
    let file = open();
    let guard = std::sync::Arc::clone(&file).try_lock().unwrap();
    step(outcome(open().try_lock().map(drop)));
    drop(guard);
    step(outcome(open().try_lock().map(drop)));

    let lock = data.join("lock");
    step(holder(files.lock_read_only(&lock)));
    let guard = files
        .lock(&lock, "the first, which has a long name")
        .unwrap();
    step(holder(files.lock(&lock, "another")));
    step(holder(files.lock_read_only(&lock)));
    drop(guard);
    let guard = files.lock_read_only(&lock).unwrap();
    step(holder(files.lock(&lock, "another")));
    if cfg!(unix) {
        files.remove(&lock).unwrap();
        let _next = files.lock(&lock, "the next one").unwrap();
        drop(guard);
        step(holder(files.lock(&lock, "another")));
    } else {
        drop(guard);
    }
    step(holder(files.lock(&lock, "another")));
    step(outcome(files.list(&data)));
    step(bytes(&*files.open(&lock, OpenMode::Existing).unwrap(), 0));
    steps
}

/// Formats a result for comparison. Prints only the `ErrorKind` of an error, because the real and
/// simulated file systems use different error messages.
fn outcome<T: std::fmt::Debug>(result: io::Result<T>) -> String {
    match result {
        Ok(value) if std::any::type_name::<T>().contains("DataFile") => {
            drop(value);
            "a file".to_owned()
        }
        Ok(value) => format!("{value:?}"),
        Err(error) => format!("{:?}", error.kind()),
    }
}

fn bytes(file: &dyn DataFile, from: u64) -> String {
    let length = file.len().unwrap();
    let mut bytes = vec![1; usize::try_from(length - from).unwrap()];
    file.read_exact_at(&mut bytes, from).unwrap();
    format!("{length} {bytes:?}")
}

fn holder<T>(result: Result<T, LockError>) -> String {
    match result {
        Ok(_) => "taken".to_owned(),
        Err(LockError::Held { holder }) => holder,
        Err(LockError::Io(error)) => format!("{:?}", error.kind()),
    }
}
