//! Tests that a running store detects when its files are deleted or replaced externally.

use super::*;
use crate::fs::{Disk, OpenMode};

/// Makes the store check whether its files were deleted or replaced, by forcing either a checkpoint or a
/// segment rollover.
fn trigger_ownership_check(store: &TestStore, by_checkpoint: bool) {
    if by_checkpoint {
        store.store.checkpoint().unwrap_err();
    } else {
        (2..=30).find(|stored| store.run(send(*stored)).is_err()).expect("a send should fail");
    }
}

/// Asserts that the store has failed and returns the error message.
fn failure_message(store: &TestStore, events: &mpsc::Receiver<StoreEvent>) -> String {
    let Ok(StoreEvent::Failed(error)) = events.try_recv() else { panic!("expected a `Failed` event") };
    assert!(matches!(store.run(send(900)), Err(StoreError::Failed { .. })));
    assert!(matches!(store.store.checkpoint(), Err(StoreError::Failed { .. })));
    error.to_string()
}

#[test]
fn lock_is_reacquired_if_the_lock_file_is_removed() {
    let store = TestStore::new();
    let events = watch(&store.store);
    store.ok(send(1));
    store.files.remove_now(path("lock"));
    store.store.checkpoint().unwrap();
    let second = TestStore::open(store.files.clone(), options()).map(drop);
    assert!(matches!(second, Err(OpenError::Locked { .. })), "{second:?}");

    // Starting a segment also reacquires the lock.
    store.files.remove_now(path("lock"));
    let before = store.segments();
    for stored in 2..=20 {
        store.ok(send(stored));
    }
    assert!(store.segments() > before);
    let second = TestStore::open(store.files.clone(), options()).map(drop);
    assert!(matches!(second, Err(OpenError::Locked { .. })), "{second:?}");
    assert!(events.try_recv().is_err());
    let _ = store.store.close();
    drop(store.store);
    let next = TestStore::with_files(store.files);
    assert_eq!(stored_ids(&next.store.recover()), (1..=20).collect::<Vec<_>>());
}

#[test]
fn store_stops_writing_after_another_process_takes_the_directory_lock() {
    for by_checkpoint in [true, false] {
        let store = TestStore::new();
        let events = watch(&store.store);
        store.ok(send(1));
        store.files.remove_now(path("lock"));
        let second = TestStore::with_files(store.files.clone());
        trigger_ownership_check(&store, by_checkpoint);
        let error = failure_message(&store, &events);
        let expected = "data/broker/lock was removed or replaced while in use: another process may be using";
        assert!(error.contains(expected), "{error}");
        let before = store.files.operations();
        store.store.record_attempt(AttemptSlot(0), None);
        store.store.housekeep();
        let _ = store.store.close();
        drop(store.store);
        assert_eq!(
            store.files.operations(),
            before,
            "the failed store should not modify any file: {:?}",
            store.files.log()
        );
        if by_checkpoint {
            second.ok(send(100));
            assert_eq!(stored_ids(&second.crash(CrashMode::OnlySynced).store.recover()), [1, 100]);
        }
    }
}

#[test]
fn store_fails_if_a_required_file_is_removed() {
    for (removed, by_checkpoint) in [
        (vec!["journal/0000000000000000.journal"], true),
        (vec!["kr-store/state"], true),
        (vec![], true),
        (vec![], false),
    ] {
        let store = TestStore::new();
        let events = watch(&store.store);
        store.ok(send(1));
        let all = store.files.paths();
        let removed: Vec<_> = removed.into_iter().map(path).collect();
        let (removed, reported) = match removed.first().cloned() {
            Some(reported) => (removed, reported),
            None => (all, PathBuf::from(DIRECTORY)),
        };
        removed.iter().for_each(|path| store.files.remove_now(path));
        trigger_ownership_check(&store, by_checkpoint);
        let error = failure_message(&store, &events);
        let expected = format!("{} was removed or replaced while in use: further writes", reported.display());
        assert!(error.contains(&expected), "{error}");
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
    store.files.open(&state, OpenMode::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    store.store.checkpoint().unwrap_err();
    assert!(failure_message(&store, &events).contains("kr-store/state was removed or replaced"));
}

#[test]
fn idle_store_detects_removed_directory() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("broker");
    let options =
        JournalOptions { cleanup_interval: Duration::from_millis(20), ..JournalOptions::new(&root) };
    let store = JournalStore::open(Arc::new(Disk), options).unwrap();
    let events = watch(&store);
    // Retry, because the housekeeper may be creating spares concurrently.
    let started = Instant::now();
    while std::fs::remove_dir_all(&root).is_err() && root.exists() {
        assert!(started.elapsed() < TIMEOUT, "cannot remove the directory");
    }
    let event = events.recv_timeout(TIMEOUT).expect("the store should detect the removal");
    let StoreEvent::Failed(error) = event else { panic!("{event:?}") };
    // The removal is not atomic, so the store may report a file inside the directory.
    let text = error.to_string();
    assert!(
        text.contains(root.to_str().unwrap()) && text.contains("was removed or replaced while in use"),
        "{text}"
    );
    let _ = store.close();
    assert!(!root.exists(), "the directory should not be recreated");
}
