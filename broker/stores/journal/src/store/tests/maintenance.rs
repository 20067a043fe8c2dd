//! Tests journal compaction and index paging, including their effect on disk usage.

use corriere_broker_simulation::{Fault, Operation};
use corriere_broker_store::{CompletionHint, RecoveredMessage};

use super::threads::wait_until;
use super::*;
use crate::inspect;
use crate::tests::TestRng;

fn paged(files: SimFileSystem, resident_messages: usize) -> TestStore {
    TestStore::open(
        files,
        JournalOptions {
            resident_messages,
            ..options()
        },
    )
    .unwrap()
}

pub(super) fn scan(store: &JournalStore) -> Result<Vec<RecoveredMessage>, StoreError> {
    let range = ScanRange {
        recipient: queue("orders").into(),
        priority: None,
        sequences: 0..=u64::MAX,
    };
    store.core.shared_index.lock_current().index.scan(&range)
}

fn disk_use(files: &SimFileSystem) -> u64 {
    let entries = [path("journal"), path("kr-store")].map(|it| files.list(&it).unwrap());
    entries.iter().flatten().map(|entry| entry.length).sum()
}

impl TestStore {
    fn clean_up(&self) {
        for _ in 0..3 {
            self.store.compact();
            self.store.step();
            let _ = self.store.checkpoint();
        }
    }

    /// Returns the ids of the queued messages, after checking each message's sequence number and
    /// body.
    fn contents(&self) -> Vec<u64> {
        let check = |it: RecoveredMessage| {
            assert_eq!(self.load(it.stored.0), Ok(message(it.sequence, 300)));
            it.stored.0
        };
        scan(&self.store).unwrap().into_iter().map(check).collect()
    }
}

const SURVIVORS: [u64; 4] = [10, 20, 30, 40];

/// Builds a store with several nearly empty segments. Each segment holds one live message, whose
/// index entry is paged out.
fn sparse_store() -> TestStore {
    let store = paged(SimFileSystem::new(), 0);
    (1..=40).for_each(|id| store.ok(send(id)));
    store.store.compact();
    store.ok((1..=40)
        .filter(|id| !SURVIVORS.contains(id))
        .flat_map(remove)
        .collect());
    store.store.checkpoint().unwrap();
    assert!(store.segments() >= 5);
    store
}

#[test]
fn crash_during_compaction_neither_loses_nor_resurrects_messages() {
    let sparse = sparse_store();
    let open = || paged(sparse.files.crash(CrashMode::Process), 0);
    let store = open();
    let before = store.files.operations();
    store.clean_up();
    assert!(store.segments() <= 2);

    for point in before + 1..=store.files.operations() + 1 {
        let store = open();
        store.files.crash_at(point, point);
        store.clean_up();
        for mode in [
            CrashMode::Process,
            CrashMode::OnlySynced,
            CrashMode::PowerCut { seed: point },
        ] {
            assert_eq!(
                paged(store.files.crash(mode), 0).contents(),
                SURVIVORS,
                "{point}, {mode:?}"
            );
        }
    }
}

/// Builds a store in which each of the `SURVIVORS` belongs to a prepared branch, and is alone in
/// its segment.
fn store_with_forgotten_branch() -> TestStore {
    let store = paged(SimFileSystem::new(), 0);
    for id in 1..=50 {
        if SURVIVORS.contains(&id) {
            store.ok(vec![append_op(
                id,
                300,
                Some(StoreTransaction::Xa(xid())),
                EnqueueReason::Sent,
            )]);
        } else {
            store.ok(send(id));
            store.ok(remove(id));
        }
    }
    store.ok(vec![StoreOperation::Prepare(xid())]);
    store.store.checkpoint().unwrap();
    assert!(store.segments() >= 5);
    store
}

fn assert_branch_is_committed(store: &TestStore) {
    assert_eq!(
        scan(&store.store)
            .unwrap()
            .iter()
            .map(|it| it.stored.0)
            .collect::<Vec<_>>(),
        SURVIVORS
    );
    for id in SURVIVORS {
        assert_eq!(store.load(id), Ok(message(id, 300)));
    }
}

#[test]
fn prepared_branch_is_compacted_and_stays_in_doubt_through_a_crash_at_any_point() {
    let sparse = store_with_forgotten_branch();
    let open = || paged(sparse.files.crash(CrashMode::Process), 0);
    let store = open();
    let before = store.files.operations();
    store.clean_up();
    assert!(store.segments() <= 2);
    for point in before + 1..=store.files.operations() + 1 {
        let store = open();
        store.files.crash_at(point, point);
        store.clean_up();
        let store = paged(store.files.crash(CrashMode::PowerCut { seed: point }), 0);
        assert!(scan(&store.store).unwrap().is_empty(), "{point}");
        store.ok(vec![StoreOperation::Commit(StoreTransaction::Xa(xid()))]);
        assert_branch_is_committed(&store);
    }
}

#[test]
fn branch_can_end_between_its_compaction_and_the_next_checkpoint() {
    let end_with = |operation| {
        let store = store_with_forgotten_branch();
        store.store.compact();
        store.store.compact();
        store.ok(vec![operation]);
        store.store.checkpoint().unwrap();
        assert!(store.segments() <= 2);
        store.restart()
    };
    assert_branch_is_committed(&end_with(StoreOperation::Commit(StoreTransaction::Xa(
        xid(),
    ))));
    let rolled_back = end_with(StoreOperation::Rollback(StoreTransaction::Xa(xid())));
    assert!(scan(&rolled_back.store).unwrap().is_empty());
    assert_eq!(rolled_back.segments(), 1);
}

/// Exercises stale maintenance records. Compaction and paging build their records while other
/// writes are still queued, so the index has often changed by the time the records are applied.
#[test]
fn store_matches_the_model_when_writes_are_interleaved_with_compaction_and_paging() {
    for seed in 1..=6 {
        let (mut rng, mut store) = (TestRng(seed), paged(SimFileSystem::new(), 4));
        let (mut expected, mut last) = (Vec::<(u64, u32)>::new(), 0);
        for _ in 0..500 {
            let index = rng.below(expected.len() as u64 + 1) as usize;
            match (rng.below(40), expected.get_mut(index)) {
                (0, _) => {
                    store.store.step();
                    store = paged(store.files.crash(CrashMode::Process), rng.below(7) as usize);
                    let count = |it: &RecoveredQueue| {
                        it.messages.len()
                            + it.pages
                                .iter()
                                .map(|page| page.count as usize)
                                .sum::<usize>()
                    };
                    assert_eq!(
                        store
                            .store
                            .recover()
                            .queues
                            .iter()
                            .map(count)
                            .sum::<usize>(),
                        expected.len()
                    );
                    assert_eq!(store.contents().len(), expected.len());
                }
                (1..3, _) => store.store.checkpoint().unwrap(),
                (3..9, _) => store.store.compact(),
                (9..17, _) => {
                    store.store.step();
                    let found = scan(&store.store)
                        .unwrap()
                        .into_iter()
                        .map(|it| (it.stored.0, it.state.failed_deliveries));
                    assert_eq!(found.collect::<Vec<_>>(), expected, "seed {seed}");
                }
                (17..19, Some((id, failed))) => {
                    *failed += 1;
                    let state = DeliveryState {
                        failed_deliveries: *failed,
                        ..DeliveryState::default()
                    };
                    submit(
                        &store.store,
                        vec![StoreOperation::DeliveryState {
                            stored: StoredId(*id),
                            state,
                        }],
                    );
                }
                (19..28, Some(_)) => drop(submit(&store.store, remove(expected.remove(index).0))),
                _ => {
                    last += 1;
                    expected.push((last, 0));
                    submit(&store.store, send(last));
                }
            }
        }
        store.ok(vec![StoreOperation::RemoveQueue(queue("orders"))]);
        store.store.checkpoint().unwrap();
        assert_eq!(store.segments(), 1, "seed {seed}");
    }
}

#[test]
fn repair_recovers_messages_after_compaction_and_index_paging() {
    let store = sparse_store();
    store.clean_up();
    let page = store
        .store
        .core
        .shared_index
        .lock_current()
        .index
        .pages()
        .next()
        .unwrap()
        .1
        .lsn;
    let segment = store.store.core.segments.locate(page).unwrap();
    for is_corrupt in [false, true] {
        let files = store.files.crash(CrashMode::Process);
        if is_corrupt {
            files.flip(&segment.path, page.0 - segment.base.0 + 20, 0);
            let store = paged(files.crash(CrashMode::Process), 0);
            assert!(matches!(
                scan(&store.store),
                Err(StoreError::Corrupt { .. })
            ));
            store.ok(SURVIVORS.into_iter().flat_map(remove).collect());
            assert!(
                store.store.checkpoint().is_err(),
                "a checkpoint must not skip the removal"
            );
        }
        let files = files.crash(CrashMode::Process);
        let shared: Arc<dyn FileSystem> = Arc::new(files.clone());
        assert_eq!(
            inspect::verify(&shared, DIRECTORY.as_ref())
                .unwrap()
                .findings
                .is_empty(),
            !is_corrupt
        );
        inspect::repair(&shared, DIRECTORY.as_ref(), "repaired".as_ref()).unwrap();
        let repaired = TestStore::open(
            files,
            JournalOptions {
                directory: "repaired".into(),
                ..options()
            },
        )
        .unwrap();
        SURVIVORS
            .into_iter()
            .for_each(|id| assert_eq!(repaired.load(id), Ok(message(id, 300))));
    }
}

#[test]
fn repair_of_a_corrupt_page_keeps_the_rest_of_the_checkpoint() {
    let store = paged(SimFileSystem::new(), 4);
    store.ok(vec![StoreOperation::CreateSubscription {
        subscription: SubscriptionName {
            client_id: "c".into(),
            name: "d".into(),
        },
        topic: Destination::topic("prices").unwrap(),
        no_local: false,
        selector: Some("price > 1".into()),
        shared: false,
    }]);
    (1..=40).for_each(|id| store.ok(send(id)));
    store.store.compact();
    store.ok((1..=13).chain([15]).flat_map(remove).collect());
    store.store.checkpoint().unwrap();
    let page = store
        .store
        .core
        .shared_index
        .lock_current()
        .index
        .pages()
        .next()
        .unwrap()
        .1
        .lsn;
    let segment = store.store.core.segments.locate(page).unwrap();
    let files = store.files.crash(CrashMode::Process);
    files.flip(&segment.path, page.0 - segment.base.0 + 20, 0);

    let shared: Arc<dyn FileSystem> = Arc::new(files.clone());
    let report = inspect::repair(&shared, DIRECTORY.as_ref(), "repaired".as_ref()).unwrap();
    let ([], [note]) = (&*report.lost, &*report.notes) else {
        panic!("{report:?}")
    };
    assert!(
        note.description
            .contains("index page with 2 messages of queue://orders"),
        "{note:?}"
    );
    let repaired = TestStore::open(
        files,
        JournalOptions {
            directory: "repaired".into(),
            ..options()
        },
    )
    .unwrap();
    assert_eq!(
        repaired.contents(),
        [14].into_iter().chain(16..=40).collect::<Vec<_>>()
    );
    assert_eq!(
        repaired.store.recover().subscriptions[0]
            .selector
            .as_deref(),
        Some("price > 1")
    );
}

#[test]
fn large_backlog_is_paged_out_in_the_background() {
    let options = JournalOptions {
        max_file_length: 1 << 20,
        resident_messages: 1_024,
        ..options()
    };
    let files = SimFileSystem::new();
    let store = JournalStore::open(Arc::new(files.clone()), options.clone()).unwrap();
    let mut last = 0;
    wait_until("most of the index is paged", || {
        let batch = (last + 1..=last + 5_000).map(|id| append_op(id, 1, None, EnqueueReason::Sent));
        submit(&store, batch.collect()).recv().unwrap().unwrap();
        last += 5_000;
        store.core.shared_index.lock_current().index.pages().count() as u64 * 1_024 > last / 4 * 3
    });
    store.close().unwrap();
    let store = TestStore::open(files, options).unwrap().store;
    assert!((stored_ids(&store.recover()).len() as u64) < last / 4);
    assert!(
        scan(&store)
            .unwrap()
            .iter()
            .map(|it| it.stored.0)
            .eq(1..=last)
    );
}

#[test]
fn segments_are_reclaimed_even_if_each_holds_a_few_live_messages() {
    const SEGMENT: u64 = 512 << 10;
    let options = JournalOptions {
        cleanup_interval: Duration::from_millis(100),
        ..limited(SEGMENT, 3 * SEGMENT)
    };
    let files = SimFileSystem::new();
    let store = JournalStore::open(Arc::new(files.clone()), options.clone()).unwrap();
    for id in 1..=128 {
        let is_retained = id % 4 == 0;
        wait_until("the send is accepted", || {
            store.resume_appends();
            let append = append_op(
                id,
                if is_retained { 100 } else { 100_000 },
                None,
                EnqueueReason::Sent,
            );
            submit(&store, vec![append]).recv().unwrap().is_ok()
        });
        if !is_retained {
            submit(&store, remove(id)).recv().unwrap().unwrap();
        }
        assert!(Some(disk_use(&files)) <= options.store_limit);
    }

    wait_until("at most four segments remain", || {
        files.list(&path("journal")).unwrap().len() <= 4
    });
    assert!(
        scan(&store)
            .unwrap()
            .iter()
            .map(|it| it.stored.0)
            .eq((4..=128).step_by(4))
    );
}

#[test]
fn spare_segments_large_messages_and_the_checkpoint_count_towards_the_store_limit() {
    // The rows of a large transaction take more space than its messages.
    for (bytes, transaction) in [(200_000, None), (1, Some(local(1)))] {
        let options = limited(512 << 10, 3 << 20);
        let store = TestStore::open(SimFileSystem::new(), options.clone()).unwrap();
        (0..8).for_each(|_| store.store.core.segments.prepare_spare().unwrap());
        let append = |id| append_op(id, bytes, transaction.clone(), EnqueueReason::Sent);
        let error = (1..)
            .find_map(|id| store.run(vec![append(id)]).err())
            .unwrap();
        assert!(error.to_string().contains("`store_limit`"), "{error}");
        store.store.checkpoint().unwrap();
        store.store.housekeep();
        assert!(
            Some(disk_use(&store.files)) <= options.store_limit,
            "{:?}",
            store.files
        );
    }
}

#[test]
fn store_fails_to_open_if_its_size_limit_is_below_the_minimum() {
    let opened = TestStore::open(SimFileSystem::new(), limited(4_096, 2 * 4_096 - 1));
    assert!(matches!(
        opened,
        Err(OpenError::LimitTooSmall {
            minimum: 2_121_728,
            ..
        })
    ));
}

#[test]
fn compaction_does_not_delay_the_confirmation_of_a_send() {
    let store = sparse_store();
    store.store.compact();
    let (sender, hints) = mpsc::channel();
    store.store.write(
        send(41).into(),
        Completion::with_hint(move |_, hint| sender.send(hint).unwrap()),
    );
    store.store.compact();
    store.store.step();
    assert_eq!(hints.try_recv(), Ok(CompletionHint::Last));
}

#[test]
fn compaction_does_not_double_count_a_record_shared_by_several_subscriptions() {
    for is_shared in [true, false] {
        let store = paged(SimFileSystem::new(), 0);
        let topic = Destination::topic("prices").unwrap();
        let names = ["a", "b", "c", "d"].map(|it| SubscriptionName {
            client_id: "c".into(),
            name: it.into(),
        });
        let create = |subscription| StoreOperation::CreateSubscription {
            subscription,
            topic: topic.clone(),
            no_local: false,
            selector: None,
            shared: false,
        };
        store.ok(names.clone().map(create).into());
        // In both cases, each subscription holds two records of the same size.
        let mut next = 1;
        for recipients in names
            .chunks(if is_shared { 4 } else { 1 })
            .flat_map(|it| [it, it])
        {
            store.ok(vec![StoreOperation::Append {
                stored: StoredId(next),
                recipients: recipients
                    .iter()
                    .map(|name| Addressee::subscription(topic.clone(), name.clone()))
                    .collect(),
                reason: EnqueueReason::Sent,
                message: message(1, 150),
                transaction: None,
                delivery_time: None,
            }]);
            next += recipients.len() as u64;
        }
        (100..120).for_each(|id| store.ok([send(id), remove(id)].concat()));
        let first_segment = || store.store.core.segments.live()[0].base;
        let before = first_segment();
        store.store.core.maintenance.page_out();
        store.store.step();
        assert_eq!(
            store
                .store
                .core
                .shared_index
                .lock_current()
                .index
                .pages()
                .count(),
            4
        );
        store.clean_up();
        assert_eq!(first_segment() != before, is_shared);
        (1..=8).for_each(|id| assert_eq!(store.load(id), Ok(message(1, 150))));
    }
}

#[test]
fn queue_can_be_drained_even_if_the_disk_is_too_full_to_store_delivery_counts() {
    let options = JournalOptions {
        max_file_length: 256 << 10,
        resident_messages: 1_024,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), options.clone()).unwrap();
    let batches = || (0..300).map(|batch| batch * 200 + 1..=batch * 200 + 200);
    for ids in batches() {
        store.ok(ids
            .map(|id| append_op(id, 1, None, EnqueueReason::Sent))
            .collect());
        store.store.core.maintenance.page_out();
    }
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    store.files.fill();
    let state = DeliveryState {
        failed_deliveries: 1,
        not_before: Some(Timestamp(7)),
        ..Default::default()
    };
    for ids in batches() {
        store.ok(ids
            .map(|id| StoreOperation::DeliveryState {
                stored: StoredId(id),
                state,
            })
            .collect());
    }
    store.store.checkpoint().unwrap();

    let store = TestStore::open(store.files.crash(CrashMode::Process), options).unwrap();
    let counts: Vec<_> = scan(&store.store)
        .unwrap()
        .iter()
        .map(|it| it.state.failed_deliveries)
        .collect();
    // The early updates fit in the checkpoint, and the tail of the queue is resident.
    assert_eq!(
        (counts.len(), counts[1_000], counts[50_000], counts[59_999]),
        (60_000, 1, 0, 1)
    );
    for ids in batches() {
        let ack = |id| StoreOperation::Remove {
            stored: StoredId(id),
            reason: RemoveReason::Acknowledged,
            transaction: Some(local(1)),
        };
        store.ok(ids
            .map(ack)
            .chain([StoreOperation::Commit(local(1))])
            .collect());
    }
    store.store.checkpoint().unwrap();
    assert_eq!(store.segments(), 1);
}

#[test]
fn index_pages_are_not_read_from_disk_when_messages_with_a_ttl_are_removed() {
    const MESSAGES: u64 = 1_000;
    let options = JournalOptions {
        resident_messages: 0,
        max_file_length: 1 << 20,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), options).unwrap();
    for stored in 1..=MESSAGES {
        let mut append = append_op(stored, 1, None, EnqueueReason::Sent);
        if let StoreOperation::Append { message, .. } = &mut append {
            Arc::make_mut(message).headers_mut().expiration = Some(Timestamp(stored));
        }
        store.ok(vec![append]);
        if stored % 100 == 0 {
            store.store.compact();
        }
    }
    (1..=MESSAGES).for_each(|stored| drop(store.load(stored).unwrap()));
    let index = || store.store.core.shared_index.lock_current();
    assert!(
        index().index.pages().count() > 128,
        "the pages must not fit in the page cache"
    );

    store.files.fail(Fault {
        operation: Operation::Read,
        nth: 1,
        error: io::ErrorKind::Other,
        persistent: true,
    });
    (0..MESSAGES).for_each(|number| store.ok(remove(1 + number * 221 % MESSAGES)));
    assert_eq!(index().index.check(), Ok(()));
    assert_eq!(index().index.messages(), 0);
}
