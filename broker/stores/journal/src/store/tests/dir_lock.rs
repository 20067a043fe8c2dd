//! Tests that a running store detects when its files are deleted or replaced externally.

use corriere_broker_store::fs::{Disk, OpenMode};

use super::*;

/// Asserts that the store has failed and returns the error message.
fn failure_message(store: &TestStore, events: &mpsc::Receiver<StoreEvent>) -> String {
    let Ok(StoreEvent::Failed(error)) = events.try_recv() else {
        panic!("expected a `Failed` event")
    };
    assert!(matches!(
        store.run(send(900)),
        Err(StoreError::Failed { .. })
    ));
    assert!(matches!(
        store.store.checkpoint(),
        Err(StoreError::Failed { .. })
    ));
    error.to_string()
}

/// The simulated file system cannot lock directories, like NFS between two machines.
#[test]
fn deleting_the_lock_file_admits_no_second_writer_on_another_machine() {
    let store = TestStore::new();
    store.ok(send(1));
    store.files.remove_now(path("lock"));
    let second = TestStore::open(store.files.clone(), options()).map(drop);
    assert!(
        matches!(second, Err(OpenError::Locked { .. })),
        "{second:?}"
    );
    let files: Arc<dyn FileSystem> = Arc::new(store.files.clone());
    let error = crate::inspect::verify(&files, Path::new(DIRECTORY)).unwrap_err();
    assert!(error.to_string().contains("is in use"), "{error}");
    store.ok(send(2));
    store.store.close().unwrap();
    assert_eq!(
        stored_ids(&TestStore::with_files(store.files.clone()).store.recover()),
        [1, 2]
    );
}

/// Runs a shell command in the parent of a running store's directory, `broker`. Returns whether a
/// second store can then open that path, and whether the first store still confirms a send.
fn writers_after(command: &str, sync_on_write: bool) -> (bool, bool) {
    let directory = tempfile::tempdir().unwrap();
    let options = JournalOptions {
        max_file_length: 64 << 10,
        sync_on_write,
        ..JournalOptions::new(directory.path().join("broker"))
    };
    let open = || JournalStore::open_stepwise(Arc::new(Disk), options.clone());
    let first = open().unwrap();
    let confirms = |stored| {
        let (sender, result) = mpsc::channel();
        first.write(
            send(stored).into(),
            Completion::new(move |it| sender.send(it).unwrap()),
        );
        first.step();
        result.try_recv().unwrap().is_ok()
    };
    assert!(confirms(1));

    // From now on, the store relies on the timestamps of the directories.
    thread::sleep(Duration::from_millis(25));
    assert!(confirms(2));
    let shell = std::process::Command::new("sh")
        .args(["-c", command])
        .current_dir(&directory)
        .status();
    assert!(shell.unwrap().success());
    let second = open();
    (second.is_ok(), confirms(3))
}

#[test]
#[cfg_attr(windows, ignore = "Windows refuses to delete the lock file")]
fn store_has_one_writer_whatever_is_deleted_or_replaced() {
    let (first, second, neither) = ((false, true), (true, false), (false, false));
    for (command, expected) in [
        ("rm broker/lock", first),
        ("cp broker/lock copy && mv copy broker/lock", first),
        ("rm broker/attempts", first),
        (
            "mv broker old && mkdir broker && mv old/journal old/kr-store broker",
            first,
        ),
        ("mv broker old", second),
        ("rm -r broker", second),
        (
            "cp -R broker copy && mv broker old && mv copy broker",
            second,
        ),
        ("rm -r broker/*", neither),
        ("rm broker/journal/0*", neither),
        (
            "cp broker/journal/0* copy && mv copy broker/journal/0*",
            neither,
        ),
        (
            "cp -R broker/journal copy && rm -r broker/journal && mv copy broker/journal",
            neither,
        ),
        (
            "rm broker/lock && cp broker/kr-store/state copy && mv copy broker/kr-store/state",
            neither,
        ),
    ] {
        for sync_on_write in [true, false] {
            assert_eq!(writers_after(command, sync_on_write), expected, "{command}");
        }
    }
}

#[test]
fn store_fails_and_modifies_no_file_if_a_required_file_is_removed() {
    for removed in ["journal/0000000000000000.journal", "kr-store/state"].map(path) {
        for by_checkpoint in [true, false] {
            let store = TestStore::new();
            let events = watch(&store.store);
            store.ok(send(1));
            store.files.remove_now(&removed);
            let result = if by_checkpoint {
                store.store.checkpoint()
            } else {
                store.run(send(2))
            };
            result.unwrap_err();
            let error = failure_message(&store, &events);
            let expected = format!("{} was removed or replaced while in use", removed.display());
            assert!(error.contains(&expected), "{error}");
            let before = store.files.operations();
            store.store.record_attempt(AttemptSlot(0), None);
            store.store.housekeep();
            store.store.close().unwrap_err();
            drop(store.store);
            assert_eq!(store.files.operations(), before, "{:?}", store.files.log());
        }
    }
}

#[test]
fn store_fails_if_the_checkpoint_file_is_replaced_with_a_copy() {
    let store = TestStore::new();
    let events = watch(&store.store);
    store.ok(send(1));
    let state = path("kr-store/state");
    let bytes = store.files.contents(&state);
    store.files.remove_now(&state);
    store
        .files
        .open(&state, OpenMode::CreateNew)
        .unwrap()
        .write_all_at(&bytes, 0)
        .unwrap();
    store.store.checkpoint().unwrap_err();
    assert!(failure_message(&store, &events).contains("kr-store/state was removed or replaced"));
}

#[test]
#[cfg_attr(windows, ignore = "Windows refuses to delete the lock file")]
fn idle_store_detects_removed_directory() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("broker");
    let options = JournalOptions {
        cleanup_interval: Duration::from_millis(20),
        ..JournalOptions::new(&root)
    };
    let store = JournalStore::open(Arc::new(Disk), options).unwrap();
    let events = watch(&store);

    // Retry, because the housekeeper may be creating spares concurrently.
    let started = Instant::now();
    while std::fs::remove_dir_all(&root).is_err() && root.exists() {
        assert!(started.elapsed() < TIMEOUT, "cannot remove the directory");
    }

    let event = events
        .recv_timeout(TIMEOUT)
        .expect("the store should detect the removal");
    let StoreEvent::Failed(error) = event else {
        panic!("{event:?}")
    };

    // The removal is not atomic, so the store may report a file inside the directory.
    let text = error.to_string();
    assert!(
        text.contains(root.to_str().unwrap())
            && text.contains("was removed or replaced while in use"),
        "{text}"
    );
    let _ = store.close();
    assert!(!root.exists(), "the directory should not be recreated");
}
