//! Tests of a node's storage, on a simulated disk.

use corriere_broker_journal::inspect::repair;
use corriere_broker_journal::replica::{MOVING_MARKER, encode_operations};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::OpenMode;
use corriere_broker_store::{Addressee, EnqueueReason, StoreOperation, StoreTransaction, StoredId};
use corriere_core::{ConnectionId, Destination, Message};
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};

use super::*;
use crate::types::{Entry, Proposal};

fn options() -> JournalOptions {
    let mut options = JournalOptions::new("/data");
    options.max_file_length = 64 << 10;
    options
}

async fn open(files: &SimFileSystem) -> Result<Storage, Error> {
    Storage::open(Arc::new(files.clone()), options(), &Failure::default()).await
}

/// Returns the storage of a cluster with one member. Its next entry has the index 1.
async fn founded(files: &SimFileSystem) -> Storage {
    let storage = open(files).await.unwrap();
    storage.claim("a").await.unwrap();
    let id = storage.log.state().id;
    storage
        .found([id].into(), [(id, "a=127.0.0.1:1".parse().unwrap())].into())
        .await
        .unwrap();
    storage
}

fn entry(index: u64, operation: StoreOperation) -> Entry {
    let mut operations = Vec::new();
    encode_operations(&mut operations, &[operation], options().max_file_length).unwrap();
    let payload = EntryPayload::Normal(Proposal {
        operations: operations.into(),
        ..Proposal::default()
    });
    Entry {
        log_id: LogId::new(
            LeaderId {
                term: 2,
                node_id: 0,
            },
            index,
        ),
        payload,
    }
}

/// Every fifth message is large enough for a file of its own.
fn send(id: u64, transaction: Option<StoreTransaction>) -> Entry {
    let append = StoreOperation::Append {
        stored: StoredId(id),
        recipients: [Addressee::queue(Destination::queue("orders").unwrap())].into(),
        reason: EnqueueReason::Sent,
        message: Arc::new(Message::from_bytes(vec![
            id as u8;
            if id.is_multiple_of(5) {
                20_000
            } else {
                9_000
            }
        ])),
        delivery_time: None,
        transaction,
    };
    entry(id, append)
}

async fn apply(storage: &Storage, entries: impl IntoIterator<Item = Entry>) {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    storage
        .machine
        .clone()
        .apply(futures_util::stream::iter(entries))
        .await
        .unwrap();
}

async fn message_count(storage: &Storage) -> usize {
    storage
        .machine
        .recovered()
        .await
        .unwrap()
        .queues
        .iter()
        .map(|queue| queue.messages.len())
        .sum()
}

struct Builder;

impl StoreBuilder<Types, Log, Machine> for Builder {
    async fn build(&self) -> Result<((), Log, Machine), StorageError<Types>> {
        let Storage { log, machine } = open(&SimFileSystem::new()).await.unwrap();
        Ok(((), log, machine))
    }
}

#[tokio::test]
async fn storage_passes_the_openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn open_transaction_survives_a_restart_and_commits_afterwards() {
    let (files, transaction) = (
        SimFileSystem::new(),
        StoreTransaction::Local(ConnectionId::unique(), 1),
    );
    let storage = founded(&files).await;
    apply(&storage, [send(1, Some(transaction.clone()))]).await;
    let storage = open(&files.crash(CrashMode::Process)).await.unwrap();
    assert_eq!(message_count(&storage).await, 0);
    apply(&storage, [entry(2, StoreOperation::Commit(transaction))]).await;
    assert_eq!(message_count(&storage).await, 1);
}

#[tokio::test]
async fn power_failure_during_a_snapshot_leaves_the_old_or_the_new_store() {
    let leader = founded(&SimFileSystem::new()).await;
    let install_on = async |storage: &Storage| {
        let snapshot = leader
            .machine
            .clone()
            .get_current_snapshot()
            .await
            .unwrap()
            .unwrap();
        storage
            .machine
            .clone()
            .install_snapshot(&snapshot.meta, snapshot.snapshot)
            .await
    };
    let original = SimFileSystem::new();
    let follower = open(&original).await.unwrap();
    follower
        .log
        .update(|state| state.cluster = leader.log.state().cluster)
        .await
        .unwrap();
    apply(&leader, (1..=5).map(|id| send(id, None))).await;
    install_on(&follower).await.unwrap();
    follower.close().unwrap();
    apply(&leader, (6..=20).map(|id| send(id, None))).await;

    for crash_after in (0..5_000).step_by(7) {
        let files = original.crash(CrashMode::Process);
        let follower = open(&files).await.unwrap();
        files.crash_at(files.operations() + crash_after, crash_after);
        let is_installed = install_on(&follower).await.is_ok();
        let restarted = open(&files.crash(CrashMode::PowerCut { seed: crash_after }))
            .await
            .unwrap();
        match message_count(&restarted).await {
            20 if is_installed => return,
            count => {
                assert!(
                    !is_installed && [5, 20].contains(&count),
                    "{count} messages, crash {crash_after}"
                );
            }
        }
    }
    panic!("the snapshot was never installed");
}

#[tokio::test]
async fn next_snapshot_does_not_replace_the_files_of_an_unfinished_installation() {
    let files = SimFileSystem::new();
    let storage = founded(&files).await;
    drop(storage.machine.receive().await.unwrap());
    let marker = options()
        .directory
        .join(REPLICATION_DIRECTORY)
        .join(MOVING_MARKER);
    files.open(&marker, OpenMode::OpenOrCreate).unwrap();
    assert!(storage.machine.receive().await.is_err());
}

#[tokio::test]
async fn promotion_keeps_the_entries_that_were_not_known_to_be_committed() {
    let files = SimFileSystem::new();
    let mut storage = founded(&files).await;
    storage
        .log
        .blocking_append([send(1, None), send(2, None)])
        .await
        .unwrap();
    apply(&storage, [send(1, None)]).await;
    let (old, files) = (
        storage.log.state().cluster.unwrap(),
        files.crash(CrashMode::OnlySynced),
    );
    promote(Arc::new(files.clone()), options()).await.unwrap();
    let promoted = open(&files.crash(CrashMode::OnlySynced)).await.unwrap();
    assert_eq!(message_count(&promoted).await, 2);
    assert!(promoted.log.state().cluster.unwrap().supersedes(&old));
}

#[tokio::test]
async fn promotion_keeps_the_length_of_the_segments() {
    let files = SimFileSystem::new();
    founded(&files).await.close().unwrap();
    let files = files.crash(CrashMode::Process);
    promote(Arc::new(files.clone()), JournalOptions::new("/data"))
        .await
        .unwrap();
    assert_eq!(
        segment_length(&files, Path::new("/data")),
        Some(options().max_file_length)
    );
}

#[tokio::test]
async fn repaired_store_founds_a_cluster_only_after_a_promotion() {
    let files = SimFileSystem::new();
    let storage = founded(&files).await;
    apply(&storage, [send(1, None), send(2, None)]).await;
    storage.close().unwrap();
    let old = storage.log.state().cluster.unwrap();
    let (files, mut repaired) = (files.crash(CrashMode::Process), options());
    repaired.directory = "/repaired".into();
    let shared: Arc<dyn FileSystem> = Arc::new(files.clone());
    repair(&shared, &options().directory, &repaired.directory).unwrap();
    let refused = Storage::open(shared, repaired.clone(), &Failure::default())
        .await
        .err();
    assert!(
        matches!(refused, Some(Error::Damaged { .. })),
        "{refused:?}"
    );

    let files = files.crash(CrashMode::Process);
    assert_eq!(
        promote(Arc::new(files.clone()), repaired.clone())
            .await
            .unwrap(),
        ["a"]
    );
    let files = Arc::new(files.crash(CrashMode::OnlySynced));
    let promoted = Storage::open(files, repaired, &Failure::default())
        .await
        .unwrap();
    assert!(promoted.claim("b").await.is_err());
    promoted.claim("a").await.unwrap();
    assert_eq!(message_count(&promoted).await, 2);
    assert!(promoted.log.state().cluster.unwrap().supersedes(&old));
}

#[tokio::test]
async fn corrupt_or_missing_files_are_found_at_startup() {
    let original = SimFileSystem::new();
    let mut storage = founded(&original).await;
    storage
        .log
        .blocking_append((1..=20).map(|id| send(id, None)))
        .await
        .unwrap();
    apply(&storage, (1..=20).map(|id| send(id, None))).await;
    storage.close().unwrap();
    let assert_damaged = async |files: &SimFileSystem, what: &str| {
        let error = open(files)
            .await
            .and_then(|storage| storage.require_intact())
            .err();
        assert!(
            matches!(error, Some(Error::Damaged { .. })),
            "{what}: {error:?}"
        );
    };

    let mut flipped = 0;
    for path in original.paths() {
        let contents = original.contents(&path);
        let is_body =
            |window: &[u8]| window[0] != 0 && window.iter().all(|byte| *byte == window[0]);
        let is_data = path
            .extension()
            .is_some_and(|it| it == "journal" || it == "large");
        if is_data && let Some(offset) = contents.windows(64).position(is_body) {
            let files = original.crash(CrashMode::Process);
            files.flip(&path, offset as u64 + 32, 0);
            assert_damaged(&files, &format!("flipped bit in {}", path.display())).await;
            let files = original.crash(CrashMode::Process);
            files.remove_now(&path);
            assert_damaged(&files, &format!("missing {}", path.display())).await;
            flipped += 1;
        }
    }
    assert!(flipped > 10, "only {flipped} files hold messages");
    for directories in [
        &["/data/replication"][..],
        &["/data/journal", "/data/kr-store"],
    ] {
        let files = original.crash(CrashMode::Process);
        let lost = original
            .paths()
            .into_iter()
            .filter(|path| directories.iter().any(|it| path.starts_with(it)));
        lost.for_each(|path| files.remove_now(path));
        assert_damaged(&files, &format!("missing {directories:?}")).await;
    }
}

#[tokio::test]
async fn log_may_lack_applied_entries_but_not_acknowledged_ones() {
    for (acknowledged, is_damaged) in [(2, false), (3, true)] {
        let files = SimFileSystem::new();
        let mut storage = founded(&files).await;
        storage.log.blocking_append([send(1, None)]).await.unwrap();
        let registers = vec![(registers::of_member(storage.log.state().id), acknowledged)];
        let payload = EntryPayload::Normal(Proposal {
            registers,
            ..Proposal::default()
        });
        apply(
            &storage,
            [
                send(1, None),
                send(2, None),
                Entry {
                    payload,
                    ..send(3, None)
                },
            ],
        )
        .await;
        match open(&files.crash(CrashMode::Process)).await {
            Ok(_) => assert!(!is_damaged),
            Err(error) => assert!(
                is_damaged && error.to_string().contains("had fsynced 3"),
                "{error}"
            ),
        }
    }
}

#[tokio::test]
async fn history_survives_a_restart() {
    let files = SimFileSystem::new();
    let storage = founded(&files).await;
    let blank = |term| Entry {
        log_id: LogId::new(LeaderId { term, node_id: 0 }, term),
        payload: EntryPayload::Blank,
    };
    apply(&storage, (1..=50).map(blank)).await;
    let before = storage.machine.summary().history;
    let after = open(&files.crash(CrashMode::Process))
        .await
        .unwrap()
        .machine
        .summary()
        .history;
    assert_eq!((after.hash(), after.marks), (before.hash(), before.marks));
}

#[tokio::test]
async fn power_failure_while_files_are_set_aside_moves_all_or_none() {
    let original = SimFileSystem::new();
    let storage = founded(&original).await;
    apply(&storage, (1..=10).map(|id| send(id, None))).await;
    storage.close().unwrap();
    for crash_after in (0..200).step_by(2) {
        let files = original.crash(CrashMode::Process);
        files.crash_at(files.operations() + crash_after, crash_after);
        let is_finished = damaged::set_aside(&files, &options().directory, "test").is_ok();
        let files = files.crash(CrashMode::PowerCut { seed: crash_after });
        let mut kept = open(&files).await.unwrap();
        if is_finished || !kept.has_cluster_data() {
            assert_eq!(
                (message_count(&kept).await, kept.log.state().id),
                (0, 0),
                "crash {crash_after}"
            );
            let mut moved = options();
            moved.directory.push("damaged-1");
            kept = Storage::open(Arc::new(files), moved, &Failure::default())
                .await
                .unwrap();
        }
        assert_eq!(message_count(&kept).await, 10, "crash {crash_after}");
        if is_finished {
            return;
        }
    }
    panic!("the files were never set aside");
}
