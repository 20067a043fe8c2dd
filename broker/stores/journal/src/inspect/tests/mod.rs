//! Tests the offline tools on intact data directories and on directories with torn writes, corrupt
//! data or missing files.

mod corrupt;
mod intact;
mod read_only;
mod stale_batches;

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{
    Addressee, Attempt, AttemptSlot, Completion, DeliveryState, EnqueueReason, MessageStore,
    Recovered, RemoveReason, StoreOperation, StoreTransaction, StoredId,
};
use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::{ConnectionId, Destination, Message, MessageId, Timestamp};
use serde_json::{Value as Json, json};

use super::*;
use crate::{JournalOptions, JournalStore};

const DIRECTORY: &str = "data/local";
const DEST: &str = "data/repaired";
const SEGMENT_BYTES: u64 = 4_096;

fn open(files: &SimFileSystem, directory: &str) -> Result<JournalStore, OpenError> {
    let options = JournalOptions {
        max_file_length: SEGMENT_BYTES,
        ..JournalOptions::new(directory)
    };
    JournalStore::open_stepwise(Arc::new(files.clone()), options)
}

fn run(store: &JournalStore, operations: Vec<StoreOperation>) {
    let (sender, receiver) = mpsc::channel();
    store.write(
        operations.into(),
        Completion::new(move |outcome| drop(sender.send(outcome))),
    );
    store.step();
    receiver.try_recv().unwrap().unwrap();
}

fn message(stored: u64, bytes: usize) -> Arc<Message> {
    let mut message = Message::from_text(format!("{stored}: {}", "x".repeat(bytes)));
    message.set_property("table", 7).unwrap();
    message.headers_mut().message_id = Some(MessageId::new("ID:p".into(), stored));
    Arc::new(message)
}

fn append(stored: u64, bytes: usize, transaction: Option<StoreTransaction>) -> StoreOperation {
    StoreOperation::Append {
        stored: StoredId(stored),
        recipients: [Addressee::queue(
            Destination::queue(if stored.is_multiple_of(5) {
                "emails"
            } else {
                "orders"
            })
            .unwrap(),
        )]
        .into(),
        reason: EnqueueReason::Sent,
        message: message(stored, bytes),
        transaction,
        delivery_time: None,
    }
}

fn send(store: &JournalStore, stored: u64) {
    run(store, vec![append(stored, 300, None)]);
}

fn acknowledge(store: &JournalStore, stored: u64) {
    let (stored, reason) = (StoredId(stored), RemoveReason::Acknowledged);
    run(
        store,
        vec![StoreOperation::Remove {
            stored,
            reason,
            transaction: None,
        }],
    );
}

fn local() -> StoreTransaction {
    StoreTransaction::Local(ConnectionId::from_peer("ID:c"), 1)
}

fn kill(store: JournalStore, files: &SimFileSystem) -> SimFileSystem {
    let survivors = files.crash(CrashMode::Process);
    drop(store);
    survivors
}

/// Builds a crashed store with acks, transactions, large messages and delivery state.
fn mixed_store() -> SimFileSystem {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    for stored in 1..=30 {
        send(&store, stored);
    }

    (1..=9)
        .chain(20..=25)
        .for_each(|stored| acknowledge(&store, stored));
    let xid = Xid {
        format: 7,
        global: Bytes::from_static(b"g"),
        branch: Bytes::from_static(b"b"),
    };
    let distributed = StoreTransaction::Xa(xid.clone());
    run(
        &store,
        vec![
            append(31, 100, Some(distributed.clone())),
            append(32, 5_000, Some(distributed.clone())),
        ],
    );
    store.checkpoint().unwrap();
    let removal = StoreOperation::Remove {
        stored: StoredId(10),
        reason: RemoveReason::Acknowledged,
        transaction: Some(distributed),
    };
    run(&store, vec![removal, StoreOperation::Prepare(xid)]);
    run(&store, vec![append(33, 9_000, None)]);
    let state = DeliveryState {
        failed_deliveries: 2,
        not_before: Some(Timestamp(1_000_000)),
        since: Timestamp(999_000),
        conversion_failed: true,
        possibly_delivered: true,
        hold: None,
    };
    run(
        &store,
        vec![StoreOperation::DeliveryState {
            stored: StoredId(11),
            state,
        }],
    );
    run(&store, vec![append(34, 10, Some(local()))]);
    run(
        &store,
        vec![
            append(35, 10, Some(local())),
            StoreOperation::Commit(local()),
        ],
    );
    run(&store, vec![append(36, 10, Some(local()))]);
    store.record_attempt(
        AttemptSlot(0),
        Some(Attempt {
            stored: StoredId(12),
            delivery: 3,
        }),
    );
    kill(store, &files)
}

/// Builds a crashed store with 50 messages across several segments. If `checkpoint` is set, writes
/// a checkpoint before the crash.
fn fifty_messages(checkpoint: bool) -> SimFileSystem {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    for stored in 1..=50 {
        send(&store, stored);
    }
    if checkpoint {
        store.checkpoint().unwrap();
    }
    kill(store, &files)
}

fn as_dyn(files: &SimFileSystem) -> Arc<dyn FileSystem> {
    Arc::new(files.clone())
}

fn file(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

fn segments(files: &SimFileSystem, directory: &str) -> Vec<PathBuf> {
    let journal = Path::new(directory).join("journal");
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "journal");
    let is_spare = |path: &PathBuf| path.to_string_lossy().contains("spare");
    files
        .paths()
        .into_iter()
        .filter(|path| path.starts_with(&journal) && is_segment(path) && !is_spare(path))
        .collect()
}

/// Returns the path and checksum of every file except the lock file.
fn checksums(files: &SimFileSystem) -> Vec<(PathBuf, u32)> {
    let data_files = files
        .paths()
        .into_iter()
        .filter(|path| path.starts_with(DIRECTORY) && !path.ends_with("lock"));
    data_files
        .map(|path| (path.clone(), crc32c::crc32c(&files.contents(&path))))
        .collect()
}

/// Returns checksums of the journal files. The checkpoint file is excluded because merely opening
/// it with redb can modify it.
fn journal_checksums(files: &SimFileSystem) -> Vec<(PathBuf, u32)> {
    checksums(files)
        .into_iter()
        .filter(|(path, _)| path.starts_with(file("journal")))
        .collect()
}

/// Simulates a process crash and reopens the store. Returns the recovered state and the loaded
/// messages.
fn recover_and_load(files: &SimFileSystem, directory: &str) -> (Recovered, Vec<Arc<Message>>) {
    let files = files.crash(CrashMode::Process);
    let store = open(&files, directory).unwrap_or_else(|error| panic!("{error}"));
    let recovered = store.recover();
    let ids = stored_ids(&recovered).into_iter().map(StoredId).collect();
    let (sender, receiver) = mpsc::channel();
    store.load(ids, Box::new(move |loaded| drop(sender.send(loaded))));
    store.step();
    let loaded = receiver.try_recv().unwrap();
    store.close().unwrap();
    (
        recovered,
        loaded
            .into_iter()
            .map(|(_, message)| message.unwrap())
            .collect(),
    )
}

fn stored_ids(recovered: &Recovered) -> Vec<u64> {
    recovered
        .queues
        .iter()
        .flat_map(|queue| &queue.messages)
        .map(|message| message.stored.0)
        .collect()
}

/// Sorts stored ids into the order in which recovery returns the messages: the `emails` queue
/// first, then the `orders` queue.
fn recovery_order(stored: impl Iterator<Item = u64> + Clone) -> Vec<u64> {
    let emails = stored.clone().filter(|stored| stored.is_multiple_of(5));
    emails
        .chain(stored.filter(|stored| !stored.is_multiple_of(5)))
        .collect()
}

fn repair_and_recover(files: &SimFileSystem) -> (RepairReport, Recovered) {
    let before = checksums(files);
    let report = repair(&as_dyn(files), Path::new(DIRECTORY), Path::new(DEST)).unwrap();
    assert_eq!(
        checksums(files),
        before,
        "repair should not modify the source"
    );
    let after = verify(&as_dyn(files), Path::new(DEST)).unwrap();
    assert_eq!((&*after.findings, &after.torn), (&[] as &[Finding], &None));
    (report, recover_and_load(files, DEST).0)
}

fn run_dump(files: &SimFileSystem) -> (DumpReport, Vec<Json>) {
    let mut out = Vec::new();
    let report = dump(&as_dyn(files), Path::new(DIRECTORY), &mut out).unwrap();
    (
        report,
        out.split(|byte| *byte == b'\n')
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect(),
    )
}
