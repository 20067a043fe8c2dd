//! Tests recovery after clean shutdowns, crashes and power failures.

use std::sync::Mutex;

use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{LifetimeStats, RecoveredMessage};
use corriere_core::Timestamp;

use super::*;

const CRASH_MODES: [CrashMode; 2] = [CrashMode::Process, CrashMode::OnlySynced];

#[test]
fn new_store_stays_empty_across_restarts() {
    let mut store = TestStore::new();
    for _ in 0..3 {
        let recovered = store.store.recover();
        assert!(recovered.queues.is_empty() && recovered.producers.is_empty());
        assert_eq!(recovered.last_id, StoredId(0));
        store = store.restart().crash(CrashMode::OnlySynced);
    }
}

#[test]
fn effects_of_every_kind_of_store_operation_survive_a_restart() {
    let state = DeliveryState {
        failed_deliveries: 2,
        not_before: Some(Timestamp(50)),
        since: Timestamp(40),
        conversion_failed: true,
        possibly_delivered: true,
        hold: None,
    };
    let run = || {
        let store = TestStore::new();
        for stored in 1..=6 {
            store.ok(send(stored));
        }
        store.ok(remove(2));
        store.ok(vec![StoreOperation::DeliveryState {
            stored: StoredId(3),
            state,
        }]);
        // Dead-letter a message by moving it in one batch.
        store.ok(vec![
            StoreOperation::Append {
                stored: StoredId(7),
                recipients: [Addressee::queue(queue("DLQ.orders"))].into(),
                reason: EnqueueReason::MovedIn,
                message: message(4, 10),
                transaction: None,
                delivery_time: None,
            },
            StoreOperation::Remove {
                stored: StoredId(4),
                reason: RemoveReason::DeadLettered,
                transaction: None,
            },
        ]);
        store.ok(vec![append_op(8, 20, Some(local(1)), EnqueueReason::Sent)]);
        store.ok(vec![StoreOperation::Remove {
            stored: StoredId(5),
            reason: RemoveReason::Acknowledged,
            transaction: Some(local(1)),
        }]);
        store.ok(vec![append_op(9, 20, Some(local(2)), EnqueueReason::Sent)]);
        store.ok(vec![StoreOperation::Rollback(local(2))]);
        store.ok(vec![StoreOperation::Commit(local(1))]);
        store
    };
    let check = |recovered: &Recovered| {
        assert_eq!(stored_ids(recovered), [7, 1, 3, 6, 8]);
        assert_eq!(recovered.queues[0].destination, queue("DLQ.orders"));
        assert_eq!(recovered.queues[0].totals, LifetimeStats::default());
        let totals = LifetimeStats::new(7, 2, 1);
        assert_eq!(recovered.queues[1].totals, totals);
        let third = RecoveredMessage {
            stored: StoredId(3),
            sequence: 3,
            priority: message(3, 300).headers().priority,
            expiration: None,
            size: message(3, 300).size() as u64,
            state,
            group: None,
        };
        assert_eq!(recovered.queues[1].messages[1], third);
        assert_eq!(
            recovered.producers,
            [("ID:p".into(), (1..=6).chain([8]).collect())]
        );
        assert_eq!(recovered.last_id, StoredId(9));
    };
    for mode in CRASH_MODES {
        let store = run().crash(mode);
        check(&store.store.recover());
        for reopen in [TestStore::restart as fn(_) -> _, |store: TestStore| {
            store.crash(CrashMode::OnlySynced)
        }] {
            let store = reopen(run().crash(mode));
            check(&store.store.recover());
            assert_eq!(*store.load(3).unwrap(), *message(3, 300));
        }
    }
    check(&run().restart().store.recover());
    check(&run().restart().restart().store.recover());
}

#[test]
fn statistics_and_message_order_survive_repeated_checkpoints_and_crashes() {
    let mut store = TestStore::new();
    let (mut expected, mut totals) = (Vec::new(), LifetimeStats::default());
    for round in 0_u64..60 {
        for stored in round * 3 + 1..=round * 3 + 3 {
            store.ok(send(stored));
            totals.enqueued += 1;
            expected.push(stored);
        }
        let acked = expected.remove((round as usize * 7) % expected.len());
        store.ok(remove(acked));
        totals.acknowledged += 1;
        if round % 3 == 0 {
            store.store.checkpoint().unwrap();
        }
        store.store.housekeep();
        store = match round % 5 {
            0 => store.restart(),
            1 => store.crash(CrashMode::Process),
            // Sync the ack first, or the power failure could lose it.
            2 => {
                store.store.step();
                store.crash(CrashMode::PowerCut { seed: round })
            }
            _ => continue,
        };
        let recovered = store.store.recover();
        assert_eq!(stored_ids(&recovered), expected, "round {round}");
        assert_eq!(recovered.queues[0].totals, totals, "round {round}");
    }
}

#[test]
fn unsynced_ack_survives_a_process_crash_but_not_a_power_cut() {
    let run = |also_sync: bool| {
        let store = TestStore::new();
        store.ok(send(1));
        store.ok(remove(1));
        if also_sync {
            store.store.step();
        }
        store
    };
    assert!(stored_ids(&run(false).crash(CrashMode::Process).store.recover()).is_empty());
    assert_eq!(
        stored_ids(&run(false).crash(CrashMode::OnlySynced).store.recover()),
        [1]
    );
    assert!(stored_ids(&run(true).crash(CrashMode::OnlySynced).store.recover()).is_empty());

    let synced = JournalOptions {
        ack_sync: true,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), synced).unwrap();
    store.ok(send(1));
    store.ok(remove(1));
    assert!(stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()).is_empty());
}

#[test]
fn send_survives_a_process_crash_when_sync_on_write_is_disabled() {
    let unsynced = JournalOptions {
        sync_on_write: false,
        ack_sync: true,
        ..options()
    };
    let run = || {
        let store = TestStore::open(SimFileSystem::new(), unsynced.clone()).unwrap();
        store.ok(send(1));
        store
    };
    assert_eq!(
        stored_ids(&run().crash(CrashMode::Process).store.recover()),
        [1]
    );
    assert!(stored_ids(&run().crash(CrashMode::OnlySynced).store.recover()).is_empty());

    let store = run();
    store.store.step();
    assert_eq!(
        stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()),
        [1]
    );
}

#[test]
fn recovery_makes_unsynced_data_durable() {
    let store = TestStore::open(
        SimFileSystem::new(),
        JournalOptions {
            sync_on_write: false,
            ..options()
        },
    )
    .unwrap();
    for stored in 1..=30 {
        store.ok(send(stored));
    }
    let store = store.crash(CrashMode::Process).crash(CrashMode::OnlySynced);
    assert_eq!(
        stored_ids(&store.store.recover()),
        (1..=30).collect::<Vec<_>>()
    );
    for stored in 1..=30 {
        assert_eq!(*store.load(stored).unwrap(), *message(stored, 300));
    }
}

#[test]
fn crash_during_delivery_increments_the_delivery_count() {
    let store = TestStore::new();
    for stored in 1..=3 {
        store.ok(send(stored));
    }
    let attempt = |stored, delivery| {
        Some(Attempt {
            stored: StoredId(stored),
            delivery,
        })
    };
    store.store.record_attempt(AttemptSlot(0), attempt(1, 1));
    store.store.record_attempt(AttemptSlot(5), attempt(2, 4));
    store.store.record_attempt(AttemptSlot(7), attempt(3, 1));
    store.store.record_attempt(AttemptSlot(7), None);
    store.store.record_attempt(AttemptSlot(8), attempt(99, 1));
    let counts = |recovered: &Recovered| {
        let messages = recovered.queues[0].messages.iter();
        messages
            .map(|message| message.state.failed_deliveries)
            .collect::<Vec<_>>()
    };
    let store = store.crash(CrashMode::Process);
    assert_eq!(counts(&store.store.recover()), [1, 4, 0]);
    // The counts are durable and are not incremented again.
    let store = store.crash(CrashMode::OnlySynced);
    assert_eq!(counts(&store.store.recover()), [1, 4, 0]);
}

#[test]
fn recovery_restores_only_the_most_recently_active_producers() {
    let mut store = TestStore::open(
        SimFileSystem::new(),
        JournalOptions {
            max_file_length: 1 << 20,
            ..options()
        },
    )
    .unwrap();
    for stored in 1..=1_100 {
        let mut message = Message::from_text("x");
        message.headers_mut().message_id = Some(MessageId::new(format!("ID:{stored}").into(), 5));
        drop(submit(
            &store.store,
            vec![StoreOperation::Append {
                stored: StoredId(stored),
                recipients: [Addressee::queue(queue("orders"))].into(),
                reason: EnqueueReason::Sent,
                message: Arc::new(message),
                transaction: None,
                delivery_time: None,
            }],
        ));
    }

    store.store.step();
    for _ in 0..2 {
        store = store.restart();
        let producers = store.store.recover().producers;
        assert_eq!(producers.len(), 1_024);
        assert_eq!(producers[0], ("ID:77".into(), [5].into_iter().collect()));
    }
}

#[test]
fn only_segments_without_live_messages_are_recycled() {
    let mut store = TestStore::new();
    store.ok(send(1));
    for stored in 2..=100 {
        store.ok(send(stored));
        store.ok(remove(stored));
        if stored % 10 == 0 {
            store.store.checkpoint().unwrap();
            // Only the pinned first segment and the most recent ones remain.
            assert!(
                store.segments() <= 3,
                "{} segments after message {stored}",
                store.segments()
            );
            store.store.housekeep();
        }
        if stored % 25 == 0 {
            store = store.crash(CrashMode::Process);
            assert_eq!(stored_ids(&store.store.recover()), [1]);
            assert_eq!(*store.load(1).unwrap(), *message(1, 300));
        }
    }

    assert_eq!(
        store.load(50).unwrap_err(),
        StoreError::NotFound {
            stored: StoredId(50)
        }
    );
}

#[test]
fn loads_and_writes_fail_after_the_store_is_closed() {
    let store = TestStore::new();
    store.ok(send(1));
    store.store.close().unwrap();
    assert_eq!(store.load(1).unwrap_err(), StoreError::Closed);
    assert_eq!(store.run(send(2)).unwrap_err(), StoreError::Closed);
    let store = store.restart();
    assert_eq!(*store.load(1).unwrap(), *message(1, 300));
}

#[test]
fn segment_is_reclaimed_only_after_checkpoint_is_durable() {
    for operation in 1..60 {
        let store = TestStore::new();
        for stored in 1..=30 {
            store.ok(send(stored));
        }
        store.store.checkpoint().unwrap();
        for stored in 1..=25 {
            store.ok(remove(stored));
        }
        store.store.step();
        store
            .files
            .crash_at(store.files.operations() + operation, operation);
        let crashed = store.store.checkpoint().is_err();
        let store = store.crash(CrashMode::PowerCut { seed: operation });
        assert_eq!(
            stored_ids(&store.store.recover()),
            [26, 27, 28, 29, 30],
            "operation {operation}"
        );
        for stored in 26..=30 {
            assert_eq!(*store.load(stored).unwrap(), *message(stored, 300));
        }
        if !crashed && operation > 40 {
            return;
        }
    }
}

#[test]
fn archived_segments_are_not_reused() {
    let archive = path("archive");
    let options = JournalOptions {
        archive: Some(archive.clone()),
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), options).unwrap();
    for stored in 1..=30 {
        store.ok(send(stored));
        store.ok(remove(stored));
    }
    store.store.checkpoint().unwrap();
    assert_eq!(store.segments(), 1);
    let archived = store
        .files
        .paths()
        .into_iter()
        .filter(|path| path.starts_with(&archive))
        .count();
    assert!(archived >= 3, "{archived}");
}

#[test]
fn large_message_file_is_kept_until_its_message_is_removed() {
    let large = |files: &SimFileSystem| {
        files
            .paths()
            .iter()
            .filter(|path| path.extension().is_some_and(|kind| kind == "large"))
            .count()
    };
    let mut store = TestStore::new();
    for stored in 1..=3 {
        store.ok(vec![append_op(stored, 50_000, None, EnqueueReason::Sent)]);
    }
    store.ok(vec![append_op(
        4,
        50_000,
        Some(local(1)),
        EnqueueReason::Sent,
    )]);
    assert_eq!(large(&store.files), 4);
    store.ok(remove(2));
    store.store.checkpoint().unwrap();
    assert_eq!(large(&store.files), 3);
    // Recovery rolls back the open transaction.
    store = store.crash(CrashMode::OnlySynced);
    assert_eq!(large(&store.files), 2);
    assert_eq!(stored_ids(&store.store.recover()), [1, 3]);
    for stored in [1, 3] {
        assert_eq!(*store.load(stored).unwrap(), *message(stored, 50_000));
    }

    store.store.close().unwrap();
    let files = store.files.crash(CrashMode::OnlySynced);
    files.remove_now(path("journal/0000000000000003.large"));
    let error = TestStore::open(files, options())
        .err()
        .expect("open should fail without the large message file")
        .to_string();
    assert!(
        error.starts_with("data/broker/journal/0000000000000003.large: file is missing"),
        "{error}"
    );
    assert!(
        error.contains("`corriere store repair data/broker DEST`"),
        "{error}"
    );
}

#[test]
fn open_fails_if_a_segment_with_live_messages_is_missing() {
    let store = TestStore::new();
    for stored in 1..=40 {
        store.ok(send(stored));
    }
    store.store.close().unwrap();
    let files = store.files.crash(CrashMode::OnlySynced);
    files.remove_now(path("journal/0000000000001000.journal"));
    let journal = || {
        files
            .paths()
            .into_iter()
            .filter(|path| path.starts_with(self::path("journal")))
            .collect::<Vec<_>>()
    };
    let before = journal();
    let error = TestStore::open(files.clone(), options())
        .err()
        .expect("open should fail without the segment");
    assert!(matches!(error, OpenError::Missing { .. }), "{error}");

    let error = error.to_string();
    assert!(
        error.starts_with("data/broker/journal/0000000000001000.journal: file is missing"),
        "{error}"
    );
    assert_eq!(journal(), before);
}

#[test]
fn error_for_a_missing_checkpoint_suggests_running_repair() {
    for truncated_len in [None, Some(0), Some(5_000)] {
        let store = TestStore::new();
        store.ok(send(1));
        store.store.close().unwrap();
        let files = store.files.crash(CrashMode::OnlySynced);
        let checkpoint = path("kr-store/state");
        match truncated_len {
            None => files.remove_now(&checkpoint),
            Some(length) => files.truncate(&checkpoint, length),
        }
        let before = files.contents(path("journal/0000000000000000.journal"));
        let error = TestStore::open(files.clone(), options())
            .err()
            .expect("open should fail without the checkpoint");
        assert!(matches!(error, OpenError::Missing { .. }), "{error}");
        let error = error.to_string();
        assert!(
            error.starts_with("data/broker/kr-store/state: cannot open the journal's checkpoint"),
            "{error}"
        );
        assert!(
            error.contains("`corriere store repair data/broker DEST`"),
            "{error}"
        );
        assert_eq!(
            files.contents(path("journal/0000000000000000.journal")),
            before
        );
    }
}

#[test]
fn store_can_be_opened_after_a_crash_during_store_creation() {
    for operation in 1..40 {
        let files = SimFileSystem::new();
        files.crash_at(operation, operation);
        let opened = TestStore::open(files.clone(), options());
        let done = opened.is_ok();
        let survivors = files.crash(CrashMode::PowerCut { seed: operation });
        drop(opened);
        let store = TestStore::with_files(survivors);
        store.ok(send(1));
        assert_eq!(
            stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()),
            [1],
            "operation {operation}"
        );
        if done {
            return;
        }
    }
    panic!("creating a store should take fewer than 40 operations");
}

#[test]
fn segment_size_can_change_between_restarts() {
    let mut store = TestStore::new();
    let mut expected = Vec::new();
    for (round, length) in [4_096, 16_384, 8_192, 4_096].into_iter().enumerate() {
        for stored in round as u64 * 40 + 1..=round as u64 * 40 + 40 {
            store.ok(send(stored));
            expected.push(stored);
        }
        for acked in expected.drain(..10) {
            store.ok(remove(acked));
        }
        store.store.step();
        let files = store.files.crash(CrashMode::OnlySynced);
        store = TestStore::open(
            files,
            JournalOptions {
                max_file_length: length,
                ..options()
            },
        )
        .unwrap();
        assert_eq!(stored_ids(&store.store.recover()), expected);
        for stored in &expected {
            assert_eq!(*store.load(*stored).unwrap(), *message(*stored, 300));
        }
    }
}

#[test]
fn second_open_fails_while_directory_is_locked() {
    let store = TestStore::new();
    let error = TestStore::open(store.files.clone(), options())
        .err()
        .expect("the directory should be locked");
    let OpenError::Locked { holder, .. } = &error else {
        panic!("{error}")
    };
    assert!(
        holder.contains(&format!("process {}", std::process::id())),
        "{holder}"
    );
    assert!(
        error
            .to_string()
            .starts_with("data/broker is in use: locked by process"),
        "{error}"
    );
    drop(store.store);
    drop(TestStore::with_files(store.files));
}

#[test]
fn closing_the_store_completes_pending_batches_in_order() {
    let store = TestStore::new();
    let seen = Arc::new(Mutex::new(Vec::new()));
    for stored in 1..=50 {
        let seen = Arc::clone(&seen);
        store.store.write(
            send(stored).into(),
            Completion::new(move |outcome| seen.lock().unwrap().push((stored, outcome))),
        );
    }
    assert_eq!(seen.lock().unwrap().len(), 0);
    store.store.close().unwrap();
    assert_eq!(
        *seen.lock().unwrap(),
        (1..=50).map(|stored| (stored, Ok(()))).collect::<Vec<_>>()
    );
    store.store.close().unwrap();
    let error = submit(&store.store, send(51)).try_recv().unwrap();
    assert_eq!(error, Err(StoreError::Closed));
    let store = TestStore::with_files(store.files.crash(CrashMode::OnlySynced));
    assert_eq!(stored_ids(&store.store.recover()).len(), 50);
}

#[test]
fn dropping_the_store_fails_pending_batches_without_writing_them() {
    let store = TestStore::new();
    let outcome = submit(&store.store, send(1));
    let before = store.files.operations();
    drop(store.store);
    assert_eq!(store.files.operations(), before);
    assert_eq!(outcome.try_recv(), Ok(Err(StoreError::Closed)));
}

#[test]
fn load_error_for_a_corrupt_message_includes_the_file_and_offset() {
    let store = TestStore::new();
    store.ok(send(1));
    store.ok(send(2));
    store
        .files
        .flip(path("journal/0000000000000000.journal"), 300, 1);
    let error = store.load(1).unwrap_err();
    let StoreError::Corrupt { location, .. } = &error else {
        panic!("{error}")
    };
    assert!(
        location.starts_with("data/broker/journal/0000000000000000.journal, offset "),
        "{location}"
    );
    assert_eq!(*store.load(2).unwrap(), *message(2, 300));
}

#[test]
fn segment_cut_at_a_page_boundary_is_told_from_a_changed_segment_size() {
    let open = |files, max_file_length| {
        TestStore::open(
            files,
            JournalOptions {
                max_file_length,
                ..options()
            },
        )
    };
    let store = open(SimFileSystem::new(), 16_384).unwrap();
    (1..=20).for_each(|id| store.ok(send(id)));
    for max_file_length in [4_096, 16_384, 65_536] {
        let intact = open(store.files.crash(CrashMode::OnlySynced), max_file_length).unwrap();
        assert_eq!(stored_ids(&intact.store.recover()).len(), 20);
        let files = store.files.crash(CrashMode::OnlySynced);
        files.truncate(path("journal/0000000000000000.journal"), 4_096);
        let error = open(files, max_file_length)
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("truncated to 4096 bytes: expected at least 16384"),
            "{error}"
        );
    }
}
