use std::sync::atomic::Ordering;

use bytes::Bytes;
use corriere_broker_simulation::{CrashMode, Fault, Operation as FileOperation, SimFileSystem};
use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, Fact, Recovered, RemoveReason, StoreTransaction,
    StoredId, SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::message::Priority;
use corriere_core::{ConnectionId, Destination, Timestamp};
use redb::ReadableTable;

use super::tables::META;
use super::*;
use crate::format::change::{AppendMeta, Change, Entry, LargeFile};
use crate::index::{Counters, Index};
use crate::tests::short_or_full;

const PATH: &str = "broker/kr-store/state";

fn shared(files: &SimFileSystem) -> Arc<dyn FileSystem> {
    Arc::new(files.clone())
}

fn create(files: &SimFileSystem) -> Checkpoint {
    files
        .create_directory(Path::new("broker/kr-store"))
        .unwrap();
    Checkpoint::create(&shared(files), Path::new(PATH), &Arc::default()).unwrap()
}

fn open(
    files: &SimFileSystem,
) -> Result<(Checkpoint, Snapshot, CheckpointPosition), CheckpointError> {
    Checkpoint::open(&shared(files), Path::new(PATH), &Arc::default())
}

fn position(epoch: u64, tail: u64) -> CheckpointPosition {
    CheckpointPosition {
        epoch,
        tail: Lsn(tail),
        durable: Lsn(tail),
        segment_bytes: 4_096,
    }
}

fn local() -> StoreTransaction {
    StoreTransaction::Local(ConnectionId::from_peer("ID:c"), 3)
}

fn xid() -> Xid {
    Xid {
        format: -1,
        global: Bytes::from_static(b"global"),
        branch: Bytes::from_static(b"branch"),
    }
}

fn append(stored: u64, transaction: Option<StoreTransaction>) -> Change {
    Change::Append(AppendMeta {
        stored: StoredId(stored),
        recipients: [Addressee::queue(Destination::queue("orders").unwrap())].into(),
        enqueue_reason: if stored == 3 {
            EnqueueReason::MovedIn
        } else {
            EnqueueReason::Sent
        },
        priority: Priority::new(9).unwrap(),
        expiration: (stored == 2).then_some(Timestamp(77)),
        size: 1_000 + stored,
        producer: (stored != 2).then(|| ("ID:p".into(), stored)),
        transaction,
        large: (stored == 1).then_some(LargeFile {
            id: StoredId(stored),
            length: 5_000,
        }),
        delivery_time: None,
        group: None,
    })
}

fn subscription(name: &str) -> SubscriptionName {
    SubscriptionName {
        client_id: "client".into(),
        name: name.into(),
    }
}

fn create_subscription(name: &str) -> Change {
    let (subscription, topic) = (subscription(name), Destination::topic("prices").unwrap());
    Change::CreateSubscription {
        subscription,
        topic,
        no_local: name == "b",
        selector: None,
        shared: false,
    }
}

fn publish(stored: u64, to: &[&str], transaction: Option<StoreTransaction>) -> Change {
    let Change::Append(appended) = append(1, transaction) else {
        unreachable!()
    };
    let topic = Destination::topic("prices").unwrap();
    let to = to
        .iter()
        .map(|name| Addressee::subscription(topic.clone(), subscription(name)))
        .collect();
    let (stored, large) = (
        StoredId(stored),
        Some(LargeFile {
            id: StoredId(stored),
            length: 7,
        }),
    );
    Change::Append(AppendMeta {
        stored,
        recipients: to,
        large,
        ..appended
    })
}

fn remove(stored: u64, reason: RemoveReason, transaction: Option<StoreTransaction>) -> Change {
    Change::Remove {
        stored: StoredId(stored),
        reason,
        transaction,
    }
}

/// Creates a checkpoint that contains one message and covers the journal up to LSN 100.
fn checkpoint_with_one_message(files: &SimFileSystem) -> (Checkpoint, Index) {
    let mut checkpoint = create(files);
    let mut index = Index::default();
    index.apply(Entry {
        lsn: Lsn(0),
        length: 100,
        change: append(1, None),
    });
    checkpoint
        .write(index.take_changes(), position(1, 100))
        .unwrap();
    (checkpoint, index)
}

/// Returns a sequence of index changes that touches every checkpoint table.
fn history() -> Vec<Change> {
    let distributed = || Some(StoreTransaction::Xa(xid()));
    let state = DeliveryState {
        failed_deliveries: 4,
        not_before: Some(Timestamp(99)),
        since: Timestamp(98),
        conversion_failed: true,
        possibly_delivered: true,
        hold: None,
    };
    vec![
        append(1, None),
        append(2, None),
        create_subscription("a"),
        create_subscription("b"),
        publish(20, &["a", "b"], None),
        publish(22, &["b", "a"], Some(local())),
        Change::RemoveSubscription(subscription("a")),
        append(3, Some(local())),
        remove(1, RemoveReason::DeadLettered, Some(local())),
        append(4, distributed()),
        Change::DeliveryState {
            stored: StoredId(2),
            state,
        },
        remove(2, RemoveReason::Acknowledged, distributed()),
        Change::Prepare(xid()),
        Change::Commit(local()),
        append(5, None),
        remove(5, RemoveReason::Expired, None),
        append(6, distributed()),
    ]
}

fn debug_string(recovered: &Recovered) -> String {
    format!("{recovered:?}")
}

#[test]
fn full_index_can_be_restored_after_each_incremental_checkpoint() {
    let files = SimFileSystem::new();
    drop(create(&files));
    let mut index = Index::default();
    let mut files = files.crash(CrashMode::OnlySynced);
    for (number, change) in (1..).zip(history()) {
        index.apply(Entry {
            lsn: Lsn(number * 100),
            length: 100,
            change,
        });
        let (mut checkpoint, _, _) = open(&files).unwrap();
        checkpoint
            .write(index.take_changes(), position(number, number * 100 + 100))
            .unwrap();

        files = files.crash(CrashMode::OnlySynced);
        let (_, snapshot, found) = open(&files).unwrap();
        assert_eq!(found, position(number, number * 100 + 100));
        let restored = Index::restore(snapshot, []);
        assert_eq!(
            debug_string(&restored.recovered()),
            debug_string(&index.recovered()),
            "after record {number}"
        );
        for (stored, reference) in index.live() {
            assert_eq!(restored.find(stored), Some(reference));
        }
        assert_eq!(restored.live().count(), index.live().count());
        assert_eq!(restored.size(), index.size(), "after record {number}");
        files = files.crash(CrashMode::OnlySynced);
    }
}

#[test]
fn checkpoint_is_atomic_under_power_cut() {
    for operation in 1.. {
        let files = SimFileSystem::new();
        let (mut checkpoint, mut index) = checkpoint_with_one_message(&files);
        index.apply(Entry {
            lsn: Lsn(100),
            length: 100,
            change: append(2, None),
        });

        let seed = operation * 7_919;
        files.crash_at(files.operations() + operation, seed);
        let written = checkpoint.write(index.take_changes(), position(1, 200));
        let survivors = files.crash(CrashMode::PowerCut { seed });
        let (_, snapshot, found) =
            open(&survivors).unwrap_or_else(|error| panic!("operation {operation}: {error}"));
        assert_eq!(
            snapshot.references.len() as u64,
            found.tail.0 / 100,
            "operation {operation}"
        );
        if written.is_ok() {
            assert_eq!(found.tail, Lsn(200));
            break;
        }
    }
}

#[test]
fn changes_from_a_failed_checkpoint_are_included_in_the_next_checkpoint() {
    for kind in [FileOperation::Write, FileOperation::SyncData] {
        let files = SimFileSystem::new();
        let mut checkpoint = create(&files);
        let mut index = Index::default();
        index.apply(Entry {
            lsn: Lsn(0),
            length: 100,
            change: append(1, None),
        });
        files.fail(Fault {
            operation: kind,
            nth: 1,
            error: io::ErrorKind::StorageFull,
            persistent: false,
        });
        let failed = checkpoint
            .write(index.take_changes(), position(1, 100))
            .unwrap_err();
        assert_eq!(failed.kind(), io::ErrorKind::StorageFull, "{kind:?}");

        index.apply(Entry {
            lsn: Lsn(100),
            length: 100,
            change: append(2, None),
        });
        checkpoint
            .write(index.take_changes(), position(1, 200))
            .unwrap();
        let (_, snapshot, _) = open(&files.crash(CrashMode::OnlySynced)).unwrap();
        assert_eq!(snapshot.references.len(), 2, "{kind:?}");
    }
}

#[test]
fn retrying_a_failed_checkpoint_write_persists_the_journal_position_and_id_counters() {
    let files = SimFileSystem::new();
    let mut checkpoint = create(&files);
    let mut index = Index::default();
    index.apply(Entry {
        lsn: Lsn(0),
        length: 100,
        change: append(7, None),
    });
    files.fail(Fault {
        operation: FileOperation::Write,
        nth: 1,
        error: io::ErrorKind::StorageFull,
        persistent: false,
    });
    checkpoint
        .write(index.take_changes(), position(3, 100))
        .unwrap_err();
    checkpoint.retry_write().unwrap();

    // Nothing is left to write.
    checkpoint.retry_write().unwrap();
    let (_, snapshot, found) = open(&files.crash(CrashMode::OnlySynced)).unwrap();
    assert_eq!((found, snapshot.references.len()), (position(3, 100), 1));
    assert_eq!(
        (
            snapshot.counters.last_id,
            snapshot.queues[0].2.last_sequence
        ),
        (StoredId(7), 1)
    );
}

#[test]
fn only_a_changed_subscription_raises_the_version() {
    let files = SimFileSystem::new();
    let checkpoint = create(&files);
    let database = checkpoint.database.as_ref().unwrap();
    let version_after = |key: &str| {
        let changes = Changes {
            facts: vec![(key.into(), Some(Fact::new(key, Bytes::new())))],
            ..Changes::default()
        };
        let unwritten = [(changes, position(1, 0))];
        tables::write(database, &unwritten, Counters::default(), position(1, 0)).unwrap();
        let meta = database.begin_read().unwrap().open_table(META).unwrap();
        meta.get("version").unwrap().unwrap().value()
    };

    assert_eq!(version_after("will 1"), 6);
    assert_eq!(version_after("subscription 1 cd"), 7);
    drop(checkpoint);
    assert_eq!(open(&files).unwrap().1.facts.len(), 2);
}

#[test]
fn opening_a_checkpoint_with_a_newer_format_version_fails() {
    let files = SimFileSystem::new();
    let checkpoint = create(&files);
    let transaction = checkpoint.database.as_ref().unwrap().begin_write().unwrap();
    transaction
        .open_table(META)
        .unwrap()
        .insert("version", crate::format::CHECKPOINT_VERSION + 1)
        .unwrap();
    transaction.commit().unwrap();
    drop(checkpoint);
    let error = open(&files).unwrap_err();
    assert!(
        matches!(error, CheckpointError::UnsupportedFormat { found } if found == crate::format::CHECKPOINT_VERSION + 1),
        "{error}"
    );
    assert_eq!(
        error.to_string(),
        "checkpoint format 8 is not supported (newest supported: 7); use the release of Corriere that wrote it"
    );
}

#[test]
fn open_returns_distinct_errors_for_missing_file_corrupt_file_and_io_failure() {
    let files = SimFileSystem::new();
    files
        .create_directory(Path::new("broker/kr-store"))
        .unwrap();
    assert!(matches!(
        open(&files).unwrap_err(),
        CheckpointError::Missing
    ));
    drop(create(&files));
    let length = files.contents(PATH).len() as u64;

    for truncated_len in [0, 1, 100, 4_096, length / 2, length - 1] {
        let truncated = files.crash(CrashMode::Process);
        truncated.truncate(PATH, truncated_len);
        let error = open(&truncated).unwrap_err();
        assert!(
            matches!(error, CheckpointError::Unreadable(_)),
            "truncated to {truncated_len}: {error}"
        );
    }

    let files = files.crash(CrashMode::Process);
    files.fail(Fault {
        operation: FileOperation::Read,
        nth: 1,
        error: io::ErrorKind::Other,
        persistent: true,
    });
    assert!(matches!(open(&files).unwrap_err(), CheckpointError::Io(_)));
}

#[test]
fn checkpoint_does_not_write_on_drop_after_a_crash() {
    let files = SimFileSystem::new();
    files
        .create_directory(Path::new("broker/kr-store"))
        .unwrap();
    let crashed = Arc::new(AtomicBool::new(false));
    let checkpoint = Checkpoint::create(&shared(&files), Path::new(PATH), &crashed).unwrap();
    crashed.store(true, Ordering::Release);
    let before = files.operations();
    drop(checkpoint);
    assert_eq!(files.operations(), before);
    assert!(open(&files).is_ok());
}

#[test]
fn checkpoint_uses_reserved_space_when_the_disk_is_full() {
    let files = SimFileSystem::new();
    let mut checkpoint = create(&files);
    checkpoint.extent().reserve(1 << 20).unwrap();
    files.limit(Some(0));
    let mut index = Index::default();
    let state = DeliveryState {
        failed_deliveries: 1,
        not_before: Some(Timestamp(9)),
        since: Timestamp(8),
        conversion_failed: false,
        possibly_delivered: false,
        hold: None,
    };
    (1..=3_000).for_each(|stored| {
        index.apply(Entry {
            lsn: Lsn(stored),
            length: 1,
            change: append(stored, None),
        });
    });
    let mut write = |index: &mut Index, tail| {
        let written = checkpoint.write(index.take_changes(), position(1, tail));
        // redb tries to double the file, which fails. After reopening, it sees the reserved space.
        written.or_else(|_| checkpoint.retry_write()).unwrap();
        checkpoint.measure().unwrap()
    };
    let pages = write(&mut index, 100);
    assert!(
        pages <= index.size().references * 9 / 8,
        "{pages}, {:?}",
        index.size()
    );

    for stored in 1..=3_000 {
        let change = Change::DeliveryState {
            stored: StoredId(stored),
            state,
        };
        index.apply(Entry {
            lsn: Lsn(stored),
            length: 1,
            change,
        });
    }

    assert_eq!(
        write(&mut index, 200),
        pages,
        "updating delivery state should not grow any row"
    );

    (1..=3_000).for_each(|stored| {
        let change = remove(stored, RemoveReason::Acknowledged, None);
        index.apply(Entry {
            lsn: Lsn(stored),
            length: 1,
            change,
        });
    });
    write(&mut index, 300);
    checkpoint.compact().unwrap();
    checkpoint.extent().trim(0).unwrap();
    assert!(
        checkpoint.extent().physical_len() < 256 << 10,
        "{}",
        checkpoint.extent().physical_len()
    );
    let (_, snapshot, found) = open(&files.crash(CrashMode::OnlySynced)).unwrap();
    assert_eq!((snapshot.references.len(), found), (0, position(1, 300)));
}

#[test]
fn checkpoint_survives_a_power_cut_during_a_file_resize() {
    for operation in 1.. {
        let files = SimFileSystem::new();
        let (mut checkpoint, _) = checkpoint_with_one_message(&files);
        files.crash_at(files.operations() + operation, operation);
        let changed = checkpoint.extent().reserve(3 << 20).and_then(|()| {
            checkpoint.compact()?;
            checkpoint.extent().trim(0)
        });
        for seed in 0..short_or_full(1, 4) {
            let survivors = files.crash(CrashMode::PowerCut {
                seed: operation * 4 + seed,
            });
            let (_, snapshot, found) =
                open(&survivors).unwrap_or_else(|error| panic!("operation {operation}: {error}"));
            assert_eq!(
                (snapshot.references.len(), found),
                (1, position(1, 100)),
                "operation {operation}"
            );
        }
        if changed.is_ok() {
            assert!(operation > 3, "{operation}");
            break;
        }
    }
}
