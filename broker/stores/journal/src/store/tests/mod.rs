//! Tests of the journal store, both single-threaded on the simulated file system and multi-threaded
//! on a real disk.

mod backup;
mod dir_lock;
mod disk_full;
mod draining;
mod failures;
#[cfg(unix)]
mod fd_limit;
mod invalid_entries;
mod limit;
mod long_lived;
mod maintenance;
mod restarts;
mod scrubbing;
mod threads;
mod transactions;

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Instant;

use bytes::Bytes;
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, RecoveredQueue, RemoveReason, StoreEvent,
    SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::{ConnectionId, Destination, Message, MessageId, Timestamp};

use super::*;

const DIRECTORY: &str = "data/broker";

/// A timeout long enough that only a hung test reaches it.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A store on a simulated file system, with small segments and no background threads. Tests drive
/// it by calling `step`.
struct TestStore {
    files: SimFileSystem,
    store: JournalStore,
}

impl TestStore {
    fn new() -> Self {
        Self::with_files(SimFileSystem::new())
    }

    fn with_files(files: SimFileSystem) -> Self {
        Self::open(files, options()).unwrap_or_else(|error| panic!("{error}"))
    }

    fn open(files: SimFileSystem, options: JournalOptions) -> Result<Self, OpenError> {
        let store = JournalStore::open_stepwise(Arc::new(files.clone()), options)?;
        Ok(Self { files, store })
    }

    /// Submits `operations` as one batch, calls `step` to commit the batch, and returns the result.
    fn run(&self, operations: Vec<StoreOperation>) -> Result<(), StoreError> {
        let outcome = submit(&self.store, operations);
        self.store.step();
        outcome
            .try_recv()
            .expect("the batch should complete in one step")
    }

    fn ok(&self, operations: Vec<StoreOperation>) {
        self.run(operations).unwrap();
    }

    /// Simulates a crash, then reopens the store.
    fn crash(self, mode: CrashMode) -> Self {
        let files = self.files.crash(mode);
        drop(self.store);
        Self::with_files(files)
    }

    /// Closes and reopens the store.
    fn restart(self) -> Self {
        self.store.close().unwrap();
        drop(self.store);
        Self::with_files(self.files.crash(CrashMode::OnlySynced))
    }

    fn load(&self, stored: u64) -> Result<Arc<Message>, StoreError> {
        let (sender, receiver) = mpsc::channel();
        self.store.load(
            vec![StoredId(stored)],
            Box::new(move |loaded| drop(sender.send(loaded))),
        );
        self.store.step();
        receiver.try_recv().unwrap().remove(0).1
    }

    /// Runs one round of compaction, and commits each of its writes. Returns whether the next
    /// checkpoint can reclaim a segment.
    fn compact_now(&self) -> bool {
        self.store.core.compact(|write| {
            self.store.step();
            write.try_recv() == Ok(Ok(()))
        })
    }

    /// Does what the housekeeper's thread does each second while the store is full.
    fn reclaim_space(&self) {
        while self.store.checkpoint().is_ok() && self.compact_now() {}
        self.store.housekeep();
    }

    /// Returns the number of journal segments, excluding preallocated spare segments.
    fn segments(&self) -> usize {
        self.store.core.segments.live().len()
    }
}

/// Test accessors for the individual fields of [`OpenedStore`]. Tests can call them in any order.
impl JournalStore {
    pub(crate) fn recover(&self) -> Recovered {
        self.core.recovered.lock().take().unwrap_or_default()
    }

    pub(crate) fn record_attempt(&self, slot: AttemptSlot, attempt: Option<Attempt>) {
        self.core.record_attempt(slot, attempt);
    }

    fn resume_appends(&self) {
        self.core.status.resume_appends();
    }

    fn watch(&self, watcher: StoreWatcher) {
        self.core.status.watch(watcher);
    }
}

fn options() -> JournalOptions {
    JournalOptions {
        max_file_length: 4_096,
        ..JournalOptions::new(DIRECTORY)
    }
}

/// Returns options whose store limit leaves `capacity` bytes for sends.
fn limited(max_file_length: u64, capacity: u64) -> JournalOptions {
    let options = JournalOptions {
        max_file_length,
        ..options()
    };
    JournalOptions {
        store_limit: Some(options.store_overhead() + capacity),
        ..options
    }
}

fn submit(
    store: &JournalStore,
    operations: Vec<StoreOperation>,
) -> mpsc::Receiver<Result<(), StoreError>> {
    let (sender, receiver) = mpsc::channel();
    store.write(
        operations.into(),
        Completion::new(move |outcome| drop(sender.send(outcome))),
    );
    receiver
}

fn watch(store: &JournalStore) -> mpsc::Receiver<StoreEvent> {
    let (sender, receiver) = mpsc::channel();
    store.watch(Box::new(move |event| drop(sender.send(event))));
    receiver
}

fn queue(name: &str) -> Destination {
    Destination::queue(name).unwrap()
}

fn message(stored: u64, bytes: usize) -> Arc<Message> {
    let mut message = Message::from_bytes(vec![stored as u8; bytes]);
    message.headers_mut().message_id = Some(MessageId::new("ID:p".into(), stored));
    Arc::new(message)
}

fn append_op(
    stored: u64,
    bytes: usize,
    transaction: Option<StoreTransaction>,
    enqueue_reason: EnqueueReason,
) -> StoreOperation {
    StoreOperation::Append {
        stored: StoredId(stored),
        recipients: [Addressee::queue(queue("orders"))].into(),
        reason: enqueue_reason,
        message: message(stored, bytes),
        transaction,
        delivery_time: None,
    }
}

/// Builds a batch that sends one 300-byte message with the store id `stored`.
fn send(stored: u64) -> Vec<StoreOperation> {
    vec![append_op(stored, 300, None, EnqueueReason::Sent)]
}

fn remove(stored: u64) -> Vec<StoreOperation> {
    vec![StoreOperation::Remove {
        stored: StoredId(stored),
        reason: RemoveReason::Acknowledged,
        transaction: None,
    }]
}

fn local(number: u64) -> StoreTransaction {
    StoreTransaction::Local(ConnectionId::from_peer("ID:c"), number)
}

fn xid() -> Xid {
    Xid {
        format: 7,
        global: Bytes::from_static(b"g"),
        branch: Bytes::from_static(b"b"),
    }
}

fn path(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

/// Returns the ids of all queued messages, in order.
fn stored_ids(recovered: &Recovered) -> Vec<u64> {
    let messages = |queue: &RecoveredQueue| {
        queue
            .messages
            .iter()
            .map(|message| message.stored.0)
            .collect::<Vec<_>>()
    };
    recovered.queues.iter().flat_map(messages).collect()
}
