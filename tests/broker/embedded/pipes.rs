//! Tests that the store returns an error if one of its files has been replaced by a FIFO. Opening
//! the FIFO could otherwise block forever.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use corriere_broker_journal::{JournalOptions, JournalStore, inspect};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::{Disk, FileSystem, OpenMode};

/// The test's time limit. It is long enough to be exceeded only if the test hangs.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn store_returns_an_error_instead_of_hanging_if_a_file_is_replaced_by_a_fifo() {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let names = [
            "lock",
            "attempts",
            "unfinished-repair",
            "kr-store/state",
            "kr-store/state.doubtful",
            "journal/0000000000000000.journal",
            "journal/0000000002000000.journal",
            "journal/spare-7.journal",
            "journal/spare-room",
            "journal/0000000000000001.large",
        ];
        for name in names {
            let errors = errors_with_fifo(name);
            assert!(
                errors
                    .iter()
                    .any(|error| error.contains("a pipe, a socket or a device")),
                "{name}: {errors:?}"
            );
        }
        sender.send(()).unwrap();
    });
    match receiver.recv_timeout(TIMEOUT) {
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("blocked while opening a FIFO"),
        outcome => outcome.expect("the test thread panicked"),
    }
}

/// Replaces the store file `name` with a FIFO, then tries to inspect and open the store. Returns
/// the resulting error messages.
fn errors_with_fifo(name: &str) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("local");
    let files: Arc<dyn FileSystem> = Arc::new(Disk);
    JournalStore::open_stepwise(Arc::clone(&files), JournalOptions::new(&root))
        .unwrap()
        .close()
        .unwrap();
    let path = root.join(name);
    drop(std::fs::remove_file(&path));
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    for mode in [
        OpenMode::Existing,
        OpenMode::ReadOnly,
        OpenMode::CreateNew,
        OpenMode::OpenOrCreate,
    ] {
        assert!(files.open(&path, mode).is_err(), "{name} {mode:?}");
    }

    assert!(
        files.lock(&path, "holder").is_err() && files.lock_read_only(&path).is_err(),
        "{name}"
    );
    assert!(
        files.create_directory(&path.join("below")).is_err(),
        "{name}"
    );

    let results = [
        inspect::verify(&files, &root)
            .map(drop)
            .map_err(|error| error.to_string()),
        inspect::dump(&files, &root, &mut Vec::new())
            .map(drop)
            .map_err(|error| error.to_string()),
        inspect::explain(&files, &root, &mut Vec::new()).map_err(|error| error.to_string()),
        inspect::repair(&files, &root, Path::new(&directory.path().join("into")))
            .map(drop)
            .map_err(|error| error.to_string()),
        JournalStore::open_stepwise(files, JournalOptions::new(&root))
            .map(drop)
            .map_err(|error| error.to_string()),
    ];
    results.into_iter().filter_map(Result::err).collect()
}
