//! Tests that a full store rejects sends, uses its reserved space for other writes, and reports
//! when space is available again.

use corriere_broker_simulation::{Fault, Operation};
use corriere_broker_store::DispatchMark;
use corriere_core::internal::ConnectionIdInternals;

use super::*;
use crate::index::SizeEstimate;
use crate::tests::short_or_full;
use crate::write::writer::WriteClass;

/// Sends messages with consecutive ids, starting at `from`, until the store is full. Returns the
/// ids of the stored messages.
fn fill(store: &TestStore, from: u64) -> Vec<u64> {
    let mut confirmed = Vec::new();
    for stored in from..from + 5_000 {
        match store.run(send(stored)) {
            Ok(()) => confirmed.push(stored),
            Err(StoreError::Full { .. }) => return confirmed,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("the store never became full");
}

fn acknowledge_all(store: &TestStore, messages: &[u64]) {
    let outcomes: Vec<_> = messages
        .iter()
        .map(|stored| submit(&store.store, remove(*stored)))
        .collect();
    store.store.step();
    for outcome in outcomes {
        assert_eq!(outcome.try_recv().unwrap(), Ok(()));
    }
}

#[test]
fn store_rejects_sends_but_accepts_acks_when_the_disk_is_full() {
    let longer = JournalOptions {
        max_file_length: 128 << 10,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), longer.clone()).unwrap();
    store.store.housekeep();
    let events = watch(&store.store);
    let used: u64 = store
        .files
        .paths()
        .iter()
        .map(|path| store.files.contents(path).len() as u64)
        .sum();
    store.files.limit(Some(used + 350_000));
    let confirmed = fill(&store, 1);
    let Ok(StoreEvent::Full { reason }) = events.try_recv() else {
        panic!("expected a `Full` event")
    };
    assert!(reason.starts_with("data/broker/journal"), "{reason}");
    assert!(confirmed.len() > 20, "{}", confirmed.len());

    // The `Full` event is not repeated, and a transaction with a rejected send cannot commit.
    store.store.housekeep();
    store
        .run(vec![append_op(
            9_600,
            10,
            Some(local(1)),
            EnqueueReason::Sent,
        )])
        .unwrap_err();
    let error = store
        .run(vec![StoreOperation::Commit(local(1))])
        .unwrap_err();
    assert!(matches!(error, StoreError::Full { .. }), "{error}");
    assert!(events.try_recv().is_err());

    // Acknowledging the messages frees space.
    acknowledge_all(&store, &confirmed);
    store.ok(vec![append_op(9_700, 10, None, EnqueueReason::MovedIn)]);
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    assert_eq!(events.try_recv(), Ok(StoreEvent::SpaceAvailable));
    store.run(send(9_799)).unwrap_err();
    // Sends are rejected until this call, so that none overtakes a rejected one.
    store.store.resume_appends();
    store.ok(send(9_800));
    let store = TestStore::open(store.files.crash(CrashMode::OnlySynced), longer).unwrap();
    assert_eq!(stored_ids(&store.store.recover()), [9_700, 9_800]);
}

/// The checkpoint file doubles in size when it grows. Large message files must leave enough disk
/// space for that growth, or the store could not restart.
#[test]
fn store_can_restart_after_large_messages_fill_the_disk() {
    let options = || JournalOptions {
        max_file_length: 16 << 10,
        ..options()
    };
    let mut store = TestStore::open(SimFileSystem::new(), options()).unwrap();
    store.files.limit(Some(1 << 20));
    let large = |stored| vec![append_op(stored, 8_000, None, EnqueueReason::Sent)];
    let mut confirmed = Vec::new();
    for stored in 1..=1_000 {
        if stored % 16 == 1 {
            drop(store.store.checkpoint());
            store.store.housekeep();
            store.store.resume_appends();
        }
        match store.run(large(stored)) {
            Ok(()) => confirmed.push(stored),
            Err(StoreError::Full { .. }) => {}
            Err(other) => panic!("{other}"),
        }
    }

    assert!(confirmed.len() > 60, "{}", confirmed.len());
    for _ in 0..3 {
        store = TestStore::open(store.files.crash(CrashMode::Process), options()).unwrap();
        assert_eq!(stored_ids(&store.store.recover()), confirmed);
        acknowledge_all(&store, &confirmed.split_off(confirmed.len() - 10));
        store.store.checkpoint().unwrap();
    }

    acknowledge_all(&store, &confirmed);
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    store.ok(large(2_000));
}

#[test]
fn store_can_write_its_startup_checkpoint_on_a_full_disk() {
    let store = TestStore::new();
    for stored in 1..=3_000 {
        store.ok(send(stored));
    }
    let files = store.files.crash(CrashMode::Process);
    files.limit(Some(0));
    let store = TestStore::with_files(files);
    assert_eq!(stored_ids(&store.store.recover()).len(), 3_000);
    assert!(store.store.core.segments.spares() >= Segments::RESERVED_SPARES);
}

#[test]
fn store_restarts_on_a_full_disk_with_a_paged_backlog_in_flight() {
    let options = JournalOptions {
        max_file_length: 256 << 10,
        resident_messages: 1_024,
        ..options()
    };
    let mut store = TestStore::open(SimFileSystem::new(), options.clone()).unwrap();
    let batches = || (0..300).map(|batch| batch * 200 + 1..=batch * 200 + 200);
    for ids in batches() {
        store.ok(ids
            .map(|id| append_op(id, 1, None, EnqueueReason::Sent))
            .collect());
        store.store.core.maintenance.page_out();
    }
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    // All messages except the last 96 are in flight.
    for slot in 0..468_u32 {
        let mark = DispatchMark {
            first: StoredId(u64::from(slot) * 128 + 1),
            bits: u128::MAX,
        };
        store.store.core.attempts.mark(slot, mark);
    }
    store.files.fill();

    let range = ScanRange {
        recipient: queue("orders").into(),
        priority: None,
        sequences: 0..=u64::MAX,
    };
    for restart in 1..=2 {
        store = TestStore::open(store.files.crash(CrashMode::Process), options.clone()).unwrap();
        let messages = store
            .store
            .core
            .shared_index
            .lock_current()
            .index
            .scan(&range)
            .unwrap();
        assert_eq!(messages.len(), 60_000);
        let flagged = messages
            .iter()
            .filter(|it| it.state.possibly_delivered)
            .map(|it| it.stored.0);
        assert!(flagged.eq(1..=468 * 128), "restart {restart}");
    }
    for ids in batches() {
        store.ok(ids.flat_map(remove).collect());
    }
    store.store.checkpoint().unwrap();
    assert_eq!(store.segments(), 1);
}

#[test]
fn startup_reports_disk_full_if_checkpoint_write_fails() {
    let store = TestStore::new();
    store.ok(send(1));
    let files = store.files.crash(CrashMode::Process);
    files.fail(Fault {
        operation: Operation::Write,
        nth: 1,
        error: io::ErrorKind::StorageFull,
        persistent: true,
    });
    let Err(error) = TestStore::open(files.clone(), options()) else {
        panic!("open should fail")
    };

    assert!(matches!(error, OpenError::DiskFull { .. }), "{error}");
    assert!(
        error
            .to_string()
            .contains("kr-store/state: not enough space to write the startup checkpoint"),
        "{error}"
    );
    let store = TestStore::with_files(files.crash(CrashMode::Process));
    assert_eq!(stored_ids(&store.store.recover()), [1]);
}

#[test]
fn store_at_its_size_limit_rejects_sends_until_space_is_freed() {
    let limited = limited(4_096, 3 * 4_096);
    let store = TestStore::open(SimFileSystem::new(), limited).unwrap();
    let events = watch(&store.store);
    for round in 0..5 {
        let confirmed = fill(&store, 1 + round * 1_000);
        assert!((10..40).contains(&confirmed.len()), "{}", confirmed.len());
        let Ok(StoreEvent::Full { reason }) = events.try_recv() else {
            panic!("expected a `Full` event")
        };
        assert!(reason.contains("the store limit is 2125824"), "{reason}");
        store.store.housekeep();
        assert!(events.try_recv().is_err());
        acknowledge_all(&store, &confirmed);
        store.store.checkpoint().unwrap();
        store.store.housekeep();
        assert_eq!(events.try_recv(), Ok(StoreEvent::SpaceAvailable));
        store.store.resume_appends();
    }
    // Large message files also count against the limit.
    let large = vec![append_op(9_000, 20_000, None, EnqueueReason::Sent)];
    assert!(matches!(store.run(large), Err(StoreError::Full { .. })));
}

/// A message moves to a subscription when an operator retries a dead letter whose original topic
/// has only durable subscribers.
#[test]
fn full_store_allows_moving_a_message_to_a_subscription() {
    let limited = limited(4_096, 3 * 4_096);
    let store = TestStore::open(SimFileSystem::new(), limited.clone()).unwrap();
    let topic = Destination::topic("prices").unwrap();
    let name = SubscriptionName {
        client_id: "c".into(),
        name: "d".into(),
    };
    store.ok(vec![StoreOperation::CreateSubscription {
        subscription: name.clone(),
        topic: topic.clone(),
        no_local: false,
        selector: None,
        shared: false,
    }]);
    let confirmed = fill(&store, 1);
    let publish = |enqueue_reason| {
        let mut message = Message::clone(&message(9_000, 300));
        message.headers_mut().message_id = Some(MessageId::new("ID:gone".into(), 1));
        StoreOperation::Append {
            stored: StoredId(9_000),
            recipients: [Addressee::subscription(topic.clone(), name.clone())].into(),
            reason: enqueue_reason,
            message: Arc::new(message),
            transaction: None,
            delivery_time: None,
        }
    };
    assert!(matches!(
        store.run(vec![publish(EnqueueReason::Sent)]),
        Err(StoreError::Full { .. })
    ));

    let dead_letter = confirmed[0];
    store.ok([remove(dead_letter), vec![publish(EnqueueReason::MovedIn)]].concat());
    let files = store.files.crash(CrashMode::OnlySynced);
    let recovered = TestStore::open(files, limited).unwrap().store.recover();
    let [subscription] = &*recovered.subscriptions else {
        panic!("{recovered:?}")
    };

    assert_eq!(
        (subscription.messages.len(), subscription.totals.enqueued),
        (1, 0)
    );
    assert_eq!(stored_ids(&recovered), confirmed[1..]);

    let producers: Vec<_> = recovered
        .producers
        .iter()
        .map(|(producer, _)| &**producer)
        .collect();
    assert_eq!(producers, ["ID:p"]);
}

#[test]
fn store_preallocates_extra_segments_only_when_the_write_volume_grows() {
    let longer = JournalOptions {
        max_file_length: 64 << 10,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), longer).unwrap();
    store.store.housekeep();
    store.ok(send(1));
    store.store.housekeep();
    let segments = &store.store.core.segments;
    assert_eq!(
        (segments.live().len(), segments.spares()),
        (1, Segments::RESERVED_SPARES)
    );

    // With more writes, extra segments are preallocated.
    (2..=20).for_each(|stored| store.ok(send(stored)));
    store.store.housekeep();
    assert_eq!(
        (segments.live().len(), segments.spares()),
        (1, Segments::RESERVED_SPARES + 1)
    );
    (21..=140).for_each(|stored| store.ok(send(stored)));
    store.store.housekeep();
    assert_eq!(segments.spares(), Segments::RESERVED_SPARES + 2);
}

#[test]
fn rejected_sends_do_not_fail_other_writes_in_the_same_group_commit() {
    let store = TestStore::new();
    store.store.housekeep();
    store.files.fill();
    store.ok(send(1));
    let mut outcomes = Vec::new();
    for stored in 2..=60 {
        outcomes.push(submit(&store.store, send(stored)));
    }

    let acknowledged = submit(&store.store, remove(1));
    store.store.step();
    let outcomes: Vec<_> = outcomes
        .iter()
        .map(|outcome| outcome.try_recv().unwrap())
        .collect();

    // The first sends fill the existing segment.
    let written = outcomes
        .iter()
        .take_while(|outcome| outcome.is_ok())
        .count();
    assert!((1..20).contains(&written), "{written}");
    assert!(
        outcomes[written..]
            .iter()
            .all(|outcome| matches!(outcome, Err(StoreError::Full { .. })))
    );
    assert_eq!(acknowledged.try_recv().unwrap(), Ok(()));
}

#[test]
fn disk_full_error_never_loses_a_confirmed_message() {
    for (operation, faults) in [(Operation::Write, 90), (Operation::SetLen, 10)] {
        for nth in (1..=faults).step_by(short_or_full(3, 1)) {
            let store = TestStore::new();
            let events = watch(&store.store);
            store.files.fail(Fault {
                operation,
                nth,
                error: io::ErrorKind::StorageFull,
                persistent: false,
            });
            let mut confirmed = Vec::new();
            for stored in 1..=40 {
                match store.run(send(stored)) {
                    Ok(()) => confirmed.push(stored),
                    Err(
                        StoreError::Full { .. } | StoreError::Io(_) | StoreError::Failed { .. },
                    ) => {}
                    Err(other) => panic!("{operation:?} {nth}: {other}"),
                }
                if stored % 10 == 0 {
                    let failed = store.store.checkpoint().is_err();
                    store.store.housekeep();
                    store.store.resume_appends();
                    if failed
                        && !events
                            .try_iter()
                            .any(|event| matches!(event, StoreEvent::Failed(_)))
                    {
                        drop(store.store.checkpoint());
                    }
                }
            }
            let store = store.crash(CrashMode::OnlySynced);
            assert_eq!(
                stored_ids(&store.store.recover()),
                confirmed,
                "{operation:?} {nth}"
            );
        }
    }
}

#[test]
fn store_can_be_opened_and_emptied_on_a_full_disk() {
    let store = TestStore::new();
    store.store.housekeep();
    for stored in 1..=60 {
        store.ok(send(stored));
        store.store.housekeep();
    }
    let files = store.files.crash(CrashMode::OnlySynced);
    drop(store);
    files.fill();
    let store = TestStore::with_files(files);
    assert_eq!(stored_ids(&store.store.recover()).len(), 60);
    acknowledge_all(&store, &(1..=60).collect::<Vec<_>>());
    store.store.checkpoint().unwrap();
    assert_eq!(store.segments(), 1);
}

#[test]
fn transaction_id_can_be_reused_after_a_commit_fails_on_a_full_disk() {
    for is_prepared in [false, true] {
        let store = TestStore::new();
        store.store.housekeep();
        let transaction = || StoreTransaction::Xa(xid());
        let sent = |stored| {
            vec![append_op(
                stored,
                300,
                Some(transaction()),
                EnqueueReason::Sent,
            )]
        };
        store.ok(sent(1));
        if is_prepared {
            store.ok(vec![StoreOperation::Prepare(xid())]);
        }
        let sent_before = exhaust_space_from(&store.files, &store.store, 10);
        // Because the send is rejected, the commit becomes a rollback. There is no space for the
        // rollback record either.
        store.run(sent(2)).unwrap_err();
        store
            .run(vec![StoreOperation::Commit(transaction())])
            .unwrap_err();
        assert!(
            !store
                .store
                .core
                .committer
                .lock()
                .has_no_failed_transactions()
        );

        store.files.limit(None);
        store.store.housekeep();
        store.store.resume_appends();
        store.ok(send(3));
        assert_eq!(
            store.load(1).unwrap_err(),
            StoreError::NotFound {
                stored: StoredId(1)
            }
        );
        store.ok(sent(4));
        store.ok(vec![StoreOperation::Commit(transaction())]);
        assert!(
            store
                .store
                .core
                .committer
                .lock()
                .has_no_failed_transactions(),
            "the failed transaction should be cleared"
        );
        let recovered = store.crash(CrashMode::OnlySynced).store.recover();
        assert_eq!(stored_ids(&recovered), [sent_before, vec![3, 4]].concat());
        assert_eq!(recovered.prepared, []);
    }
}

#[test]
fn oversized_transaction_id_is_rejected_without_leaking_transaction_state() {
    let store = TestStore::new();
    let long = || StoreTransaction::Local(ConnectionId::from_peer(&"x".repeat(2_000)), 1);
    store
        .run(vec![append_op(1, 10, Some(long()), EnqueueReason::Sent)])
        .unwrap_err();
    store
        .run(vec![StoreOperation::Rollback(long())])
        .unwrap_err();
    assert!(
        store
            .store
            .core
            .committer
            .lock()
            .has_no_failed_transactions()
    );

    store.ok(send(2));
    assert_eq!(
        stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()),
        [2]
    );
}

#[test]
fn commit_of_a_prepared_transaction_can_be_retried_after_a_disk_full_error() {
    let store = TestStore::new();
    let transaction = StoreTransaction::Xa(xid());
    store.ok(send(1));
    store.ok(vec![append_op(
        2,
        10,
        Some(transaction.clone()),
        EnqueueReason::Sent,
    )]);
    store.ok(vec![StoreOperation::Remove {
        stored: StoredId(1),
        reason: RemoveReason::Acknowledged,
        transaction: Some(transaction.clone()),
    }]);
    store.ok(vec![StoreOperation::Prepare(xid())]);
    // Simulate another process using up the reserved space.
    while store.store.core.segments.delete_spare(0).unwrap() {}
    store.files.fill();
    let filled = fill(&store, 3);
    // Fill the rest of the segment with commits of unknown transactions.
    let error =
        (1..100).find_map(|number| store.run(vec![StoreOperation::Commit(local(number))]).err());
    assert!(matches!(error, Some(StoreError::Full { .. })), "{error:?}");
    for _ in 0..2 {
        let error = store
            .run(vec![StoreOperation::Commit(transaction.clone())])
            .unwrap_err();
        assert!(matches!(error, StoreError::Full { .. }), "{error}");
    }

    store.files.limit(None);
    store.store.housekeep();
    store.ok(vec![StoreOperation::Commit(transaction)]);
    let store = store.crash(CrashMode::OnlySynced);
    assert_eq!(
        stored_ids(&store.store.recover()),
        [filled, vec![2]].concat()
    );
}

/// Sends 20 messages, then fills the disk and the store's reserved segments. Returns the ids of the
/// 20 messages.
fn exhaust_space(files: &SimFileSystem, store: &JournalStore) -> Vec<u64> {
    exhaust_space_from(files, store, 1)
}

/// Like `exhaust_space`, but the ids of the sent messages start at `from`.
fn exhaust_space_from(files: &SimFileSystem, store: &JournalStore, from: u64) -> Vec<u64> {
    let run = |operations| {
        let outcome = submit(store, operations);
        store.step();
        outcome.recv_timeout(TIMEOUT).expect("timed out")
    };
    let sent: Vec<u64> = (from..from + 20).collect();
    sent.iter().for_each(|stored| run(send(*stored)).unwrap());
    let error = (1..1_000).find_map(|number| {
        // Delete the spare segments on every iteration, because the housekeeper may have created
        // another.
        while store.core.segments.delete_spare(0).unwrap() {}
        files.fill();
        run(vec![StoreOperation::Commit(local(number))]).err()
    });
    assert!(matches!(error, Some(StoreError::Full { .. })), "{error:?}");
    sent
}

#[test]
fn ack_waits_for_disk_space_when_the_reserved_segments_are_used_up() {
    let store = TestStore::new();
    let sent = exhaust_space(&store.files, &store.store);
    let outcomes: Vec<_> = sent
        .iter()
        .map(|stored| submit(&store.store, remove(*stored)))
        .collect();
    store.store.step();
    assert!(
        outcomes.iter().all(|outcome| outcome.try_recv().is_err()),
        "the acks should still be pending"
    );
    assert!(matches!(store.run(send(100)), Err(StoreError::Full { .. })));
    store.files.limit(None);
    store.store.step();
    for outcome in outcomes {
        assert_eq!(outcome.try_recv().unwrap(), Ok(()));
    }
    let store = store.crash(CrashMode::Process);
    assert_eq!(stored_ids(&store.store.recover()), [0; 0]);
}

#[test]
fn ack_that_is_waiting_for_disk_space_fails_when_the_store_closes() {
    let store = TestStore::new();
    let sent = exhaust_space(&store.files, &store.store);
    let outcome = submit(&store.store, remove(1));
    store.store.step();
    store.store.close().unwrap();
    assert!(matches!(
        outcome.try_recv().unwrap(),
        Err(StoreError::Full { .. })
    ));
    let store = TestStore::with_files(store.files.crash(CrashMode::OnlySynced));
    assert_eq!(stored_ids(&store.store.recover()), sent);
}

#[test]
fn blocked_ack_completes_when_disk_space_becomes_available() {
    let files = SimFileSystem::new();
    let store = JournalStore::open(Arc::new(files.clone()), options()).unwrap();
    let outcomes: Vec<_> = exhaust_space(&files, &store)
        .into_iter()
        .map(|stored| submit(&store, remove(stored)))
        .collect();
    files.limit(None);
    for outcome in outcomes {
        assert_eq!(outcome.recv_timeout(TIMEOUT).expect("timed out"), Ok(()));
    }
    store.close().unwrap();
}

#[test]
fn sends_cannot_use_disk_space_reserved_for_checkpoints() {
    let largest_send = |after_removal: bool| {
        let store = TestStore::new();
        store.store.housekeep();
        store.files.fill();
        let core = &store.store.core;
        let admits = |others, class| {
            core.reserve
                .admit(
                    SizeEstimate {
                        others,
                        ..SizeEstimate::default()
                    },
                    class == WriteClass::Send,
                )
                .is_ok()
        };
        assert!(!after_removal || admits(1, WriteClass::Removal));
        (1..1_000)
            .rev()
            .map(|kib| kib << 10)
            .find(|others| admits(*others, WriteClass::Send))
            .unwrap_or(0)
    };
    assert_eq!(largest_send(true), largest_send(false));
}

#[test]
fn queue_is_removed_only_after_an_earlier_move_that_is_waiting_for_disk_space() {
    let store = TestStore::new();
    store.store.housekeep();
    store.ok(send(1));
    store.files.fill();
    let moved = submit(
        &store.store,
        vec![append_op(2, 50_000, None, EnqueueReason::MovedIn)],
    );
    let removed = submit(
        &store.store,
        vec![StoreOperation::RemoveQueue(queue("orders"))],
    );
    let core = &store.store.core;
    core.commit_group(&mut core.write_queue.take(WriteGroup::default()), false);
    assert!(moved.try_recv().is_err(), "the move should be deferred");

    store.files.limit(None);
    store.store.step();
    assert_eq!(
        (moved.try_recv(), removed.try_recv()),
        (Ok(Ok(())), Ok(Ok(())))
    );
    assert_eq!(stored_ids(&store.restart().store.recover()), [0; 0]);
}
