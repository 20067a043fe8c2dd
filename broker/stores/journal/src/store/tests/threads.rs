//! Tests that run the store with its background threads enabled.

use std::sync::mpsc::{Receiver, RecvTimeoutError};

use corriere_broker_simulation::{Fault, Operation};
use corriere_broker_store::fs::Disk;

use super::*;

fn disk_options(directory: &tempfile::TempDir) -> JournalOptions {
    JournalOptions {
        max_file_length: 64 << 10,
        ..JournalOptions::new(directory.path().join("broker"))
    }
}

fn open(options: &JournalOptions) -> JournalStore {
    JournalStore::open(Arc::new(Disk), options.clone()).unwrap()
}

fn wait<T>(receiver: &Receiver<T>) -> T {
    receiver.recv_timeout(TIMEOUT).expect("timed out")
}

pub(super) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until {description}"
        );
        thread::sleep(Duration::from_millis(5));
    }
}

fn load(store: &JournalStore, ids: &[u64]) -> Vec<(StoredId, Result<Arc<Message>, StoreError>)> {
    let (sender, receiver) = mpsc::channel();
    let ids = ids.iter().copied().map(StoredId).collect();
    store.load(ids, Box::new(move |loaded| drop(sender.send(loaded))));
    wait(&receiver)
}

/// Returns whether a busy store has its two reserved spares, and one more for each of its first two
/// live segments.
fn has_all_spares(store: &JournalStore) -> bool {
    store.core.segments.spares() >= 2 + store.core.segments.live().len().min(2)
}

/// Uses `/dev/shm`, so that the archive is on a different file system.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs `/dev/shm`")]
fn segments_can_be_archived_to_a_different_file_system() {
    let directory = tempfile::tempdir().unwrap();
    let archive = tempfile::tempdir_in("/dev/shm").unwrap();
    let options = JournalOptions {
        archive: Some(archive.path().to_owned()),
        ..disk_options(&directory)
    };
    let store = open(&options);
    for stored in 1..=400 {
        wait(&submit(&store, send(stored))).unwrap();
        wait(&submit(&store, remove(stored))).unwrap();
    }

    store.checkpoint().unwrap();
    assert_eq!(store.core.segments.live().len(), 1);
    store.close().unwrap();
    let archived = std::fs::read_dir(archive.path())
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len());
    let archived: Vec<_> = archived.collect();
    assert!(
        archived.len() >= 4 && archived.iter().all(|length| *length == 64 << 10),
        "{archived:?}"
    );
}

#[test]
fn concurrent_writes_are_recovered_whether_the_store_is_closed_or_dropped() {
    for close in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&disk_options(&directory));
        thread::scope(|scope| {
            for sender in 0..8_u64 {
                let store = &store;
                scope.spawn(move || {
                    for number in 0..50 {
                        let stored = 1 + sender * 1_000 + number;
                        wait(&submit(store, send(stored))).unwrap();
                        if number % 2 == 0 {
                            wait(&submit(store, remove(stored))).unwrap();
                        }
                        let loaded = load(store, &[stored]).remove(0).1;
                        assert_eq!(loaded.is_ok(), number % 2 == 1, "{loaded:?}");
                    }
                });
            }
        });
        if close {
            store.close().unwrap();
        }
        drop(store);
        let store = open(&disk_options(&directory));
        let recovered = store.recover();
        let mut ids = stored_ids(&recovered);
        assert_eq!(recovered.queues[0].totals.enqueued, 400);
        assert_eq!(recovered.queues[0].totals.acknowledged, 200);
        for sender in 0..8 {
            let from_sender = ids.iter().filter(|stored| (*stored - 1) / 1_000 == sender);
            let expected = (0..25).map(|number| 1 + sender * 1_000 + number * 2 + 1);
            assert_eq!(
                from_sender.copied().collect::<Vec<_>>(),
                expected.collect::<Vec<_>>()
            );
        }
        ids.truncate(40);
        for (stored, loaded) in load(&store, &ids) {
            assert_eq!(*loaded.unwrap(), *message(stored.0, 300));
        }
    }
}

#[test]
fn completion_callbacks_run_in_the_order_the_writes_were_submitted() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&disk_options(&directory));
    let (sender, receiver) = mpsc::channel();
    for stored in 1..=2_000 {
        let sender = sender.clone();
        store.write(
            send(stored).into(),
            Completion::new(move |outcome| drop(sender.send((stored, outcome)))),
        );
        if stored % 97 == 0 {
            thread::sleep(Duration::from_millis(1));
        }
    }
    for stored in 1..=2_000 {
        assert_eq!(wait(&receiver), (stored, Ok(())));
    }
}

#[test]
fn unsynced_writes_are_eventually_synced() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&disk_options(&directory));
    wait(&submit(
        &store,
        vec![append_op(1, 100, Some(local(1)), EnqueueReason::Sent)],
    ))
    .unwrap();
    wait(&submit(&store, send(2))).unwrap();
    wait(&submit(&store, remove(2))).unwrap();
    wait_until("all writes are synced", || {
        !store.core.write_queue.is_unsynced()
    });
}

#[test]
fn delivery_state_updates_are_not_reordered() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&disk_options(&directory));
    wait(&submit(&store, send(1))).unwrap();
    let failed = |failed_deliveries| StoreOperation::DeliveryState {
        stored: StoredId(1),
        state: DeliveryState {
            failed_deliveries,
            ..DeliveryState::default()
        },
    };
    let (sender, outcomes) = mpsc::channel();

    // The first update is queued together with a dead letter.
    for operations in [
        vec![append_op(2, 10, None, EnqueueReason::MovedIn), failed(1)],
        vec![failed(2)],
    ] {
        let sender = sender.clone();
        store.write(
            operations.into(),
            Completion::new(move |outcome| drop(sender.send(outcome))),
        );
    }

    for _ in 0..2 {
        wait(&outcomes).unwrap();
    }
    drop(store);
    let recovered = open(&disk_options(&directory)).recover();
    assert_eq!(recovered.queues[0].messages[0].state.failed_deliveries, 2);
}

#[test]
fn messages_can_still_be_loaded_after_a_load_callback_panics() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&disk_options(&directory));
    wait(&submit(&store, send(1))).unwrap();
    store.load(vec![StoredId(1)], Box::new(|_| panic!("on purpose")));
    load(&store, &[1]).remove(0).1.unwrap();
}

#[test]
fn automatic_checkpoints_reclaim_segments() {
    let directory = tempfile::tempdir().unwrap();
    for options in [
        JournalOptions {
            cleanup_interval: Duration::from_millis(20),
            ..disk_options(&directory)
        },
        JournalOptions {
            checkpoint_size: 100 << 10,
            ..disk_options(&directory)
        },
    ] {
        let store = open(&options);
        let from = 1 + store.recover().last_id.0;
        for stored in from..from + 1_000 {
            drop(submit(&store, send(stored)));
        }
        wait(&submit(&store, vec![StoreOperation::Commit(local(1))])).unwrap();
        for stored in from..from + 1_000 {
            drop(submit(&store, remove(stored)));
        }
        wait_until("obsolete segments are reclaimed", || {
            // Keep writing, to trigger the size-based checkpoint.
            wait(&submit(&store, send(from + 2_000))).unwrap();
            wait(&submit(&store, remove(from + 2_000))).unwrap();
            store.core.segments.live().len() <= 3
        });
        wait_until("spares are preallocated", || has_all_spares(&store));
        store.close().unwrap();
    }
}

#[test]
fn busy_store_reuses_obsolete_segments_before_a_checkpoint_is_due() {
    let directory = tempfile::tempdir().unwrap();
    let options = disk_options(&directory);
    let segment_bytes = options.max_file_length;
    let store = open(&JournalOptions {
        checkpoint_size: 8 * segment_bytes,
        cleanup_interval: Duration::from_hours(1),
        ..options
    });
    let segments = &store.core.segments;
    for stored in 1..2_000 {
        wait(&submit(&store, send(stored))).unwrap();
        wait(&submit(&store, remove(stored))).unwrap();
        let filled_segments = segments.live().last().unwrap().base.0 / segment_bytes;
        if filled_segments > 0 {
            wait_until("the used spare is replaced", || has_all_spares(&store));
        }
        if filled_segments == 6 {
            break;
        }
    }
    assert_ne!(segments.live()[0].base.0, 0);
    store.close().unwrap();
}

#[test]
fn fsync_error_fails_all_pending_writes_but_does_not_prevent_closing_the_store() {
    let files = SimFileSystem::new();
    let store = JournalStore::open(Arc::new(files.clone()), options()).unwrap();
    wait(&submit(&store, send(1))).unwrap();
    let events = watch(&store);
    files.fail(Fault {
        operation: Operation::SyncData,
        nth: 1,
        error: io::ErrorKind::Other,
        persistent: true,
    });
    let outcomes: Vec<_> = (2..100)
        .map(|stored| submit(&store, send(stored)))
        .collect();
    for outcome in outcomes {
        wait(&outcome).unwrap_err();
    }

    assert!(matches!(wait(&events), StoreEvent::Failed(_)));
    store.close().unwrap_err();
    drop(store);
    let store =
        JournalStore::open(Arc::new(files.crash(CrashMode::OnlySynced)), options()).unwrap();
    assert_eq!(stored_ids(&store.recover()), [1]);
}

#[test]
fn full_store_accepts_sends_again_after_messages_are_acknowledged() {
    let limited = limited(4_096, 2 * 4_096);
    let store = JournalStore::open(Arc::new(SimFileSystem::new()), limited).unwrap();
    let events = watch(&store);
    let mut confirmed = Vec::new();
    let mut ids = 1..100;

    // The store can also be full for a moment while its background thread prepares a segment.
    for attempt in 1.. {
        confirmed.extend(
            ids.by_ref()
                .take_while(|stored| wait(&submit(&store, send(*stored))).is_ok()),
        );
        assert!(matches!(wait(&events), StoreEvent::Full { .. }));
        match events.recv_timeout(Duration::from_millis(50)) {
            Err(RecvTimeoutError::Timeout) => break,
            Ok(StoreEvent::SpaceAvailable) if attempt < 3 => store.resume_appends(),
            other => panic!("the store should stay full, but reported {other:?}"),
        }
    }

    for stored in confirmed {
        wait(&submit(&store, remove(stored))).unwrap();
    }
    assert_eq!(wait(&events), StoreEvent::SpaceAvailable);
    store.resume_appends();
    wait(&submit(&store, send(200))).unwrap();
}

#[test]
fn data_directory_is_locked_while_the_store_is_open_and_can_be_moved_after_close() {
    let directory = tempfile::tempdir().unwrap();
    let options = disk_options(&directory);
    let store = open(&options);
    wait(&submit(&store, send(1))).unwrap();
    let error = JournalStore::open(Arc::new(Disk), options.clone())
        .expect_err("the directory should be locked")
        .to_string();
    assert!(
        error.contains(&format!(
            "is in use: locked by process {}",
            std::process::id()
        )),
        "{error}"
    );
    drop(store);

    let moved = directory.path().join("elsewhere");
    std::fs::rename(&options.directory, &moved).unwrap();
    let store = open(&JournalOptions {
        max_file_length: 64 << 10,
        ..JournalOptions::new(moved)
    });
    assert_eq!(stored_ids(&store.recover()), [1]);
    assert_eq!(*load(&store, &[1]).remove(0).1.unwrap(), *message(1, 300));
}

#[test]
fn dropping_the_store_in_a_completion_callback_does_not_deadlock() {
    let directory = tempfile::tempdir().unwrap();
    let store = Arc::new(open(&disk_options(&directory)));
    let (sender, receiver) = mpsc::channel();
    let (release, gate) = mpsc::channel::<()>();
    let last = Arc::clone(&store);
    store.write(
        send(1).into(),
        Completion::new(move |_| {
            let _ = gate.recv();
            drop(last);
            let _ = sender.send(());
        }),
    );
    drop(store);
    drop(release);
    wait(&receiver);
}

#[test]
fn synchronous_ack_completes_while_the_writer_thread_is_blocked_in_fsync() {
    let directory = tempfile::tempdir().unwrap();
    let store = Arc::new(open(&disk_options(&directory)));
    let (sender, outcome) = mpsc::channel();
    let shared = Arc::clone(&store);
    // The callback runs on the writer thread and imitates an fsync that lasts until the ack
    // completes.
    let slow_sync = move |_| {
        drop(
            sender.send(
                shared
                    .core
                    .write_queue
                    .while_syncing(|| wait(&submit(&shared, remove(1)))),
            ),
        );
    };
    store.write(send(1).into(), Completion::new(slow_sync));
    wait(&outcome).unwrap();
    store.close().unwrap();
}
