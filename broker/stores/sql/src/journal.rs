//! The local write-ahead log of a journaled store.
//!
//! The log is an ordinary [`JournalStore`] with a single queue. Each message in that queue is a
//! record of encoded row changes, and is removed once the database has those changes. The queue's
//! name identifies the journal.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use corriere_broker_journal::{AttemptsFile, JournalOptions, JournalStore};
use corriere_broker_store::fs::Disk;
use corriere_broker_store::{
    Addressee, Attempt, Completion, EnqueueReason, MessageStore, RemoveReason, ScanRange,
    ScrubStatus, StoreError, StoreOperation, StoredId, WriteBatch,
};
use corriere_core::message::Body;
use corriere_core::{Destination, Message};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::error::{Result, SqlStoreError};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const QUEUE_PREFIX: &str = "sql-changes.";
const RECORDS_PER_LOAD: usize = 256;

#[derive(Debug)]
pub(super) struct Journal {
    /// A random, non-zero id that identifies this journal.
    pub(super) id: u64,
    pub(super) directory: PathBuf,
    /// The file that records the deliveries in progress. It is separate from the journal's log
    /// because these records need no fsync.
    pub(super) deliveries: AttemptsFile,
    /// The deliveries that were in progress when the previous process stopped.
    pub(super) interrupted: Vec<Attempt>,
    store: JournalStore,
    queue: Destination,
    records: Arc<Mutex<Records>>,
}

#[derive(Debug)]
struct Records {
    /// A `(revision, id)` pair for each record in the journal. The revision is the latest that the
    /// record contains, or 0 if the record was recovered at startup.
    stored: VecDeque<(u64, StoredId)>,
    last_id: StoredId,
}

impl Journal {
    /// Opens or creates the journal. Blocks the calling thread.
    pub(super) fn open(options: &JournalOptions) -> Result<Self> {
        Self::try_open(options).map_err(|source| error(&options.directory, source))
    }

    pub(super) fn scrub_status(&self) -> Option<ScrubStatus> {
        self.store.scrub_status()
    }

    fn try_open(options: &JournalOptions) -> Result<Self, BoxError> {
        let store = JournalStore::open(Arc::new(Disk), options.clone())?;
        let recovered = store.open(Box::new(drop))?.recovered;
        let id = match &recovered.queues[..] {
            _ if !recovered.subscriptions.is_empty() || !recovered.facts.is_empty() => None,
            [] => Some(RandomState::new().hash_one(&options.directory) >> 1 | 1),
            [queue] => queue
                .destination
                .name()
                .strip_prefix(QUEUE_PREFIX)
                .and_then(|id| id.parse().ok()),
            _ => None,
        };
        let id = id.ok_or("the directory belongs to a broker without a database")?;
        let queue = Destination::queue(&format!("{QUEUE_PREFIX}{id}"))?;
        let last_id = recovered.last_id.nth(1);
        if recovered.queues.is_empty() {
            // The id must be durable before the database refers to it.
            let (sender, result) = mpsc::channel();
            let batch = vec![append(&queue, last_id, Vec::new()), remove(last_id)];
            store.write(
                batch.into(),
                Completion::new(move |result| _ = sender.send(result)),
            );
            result.recv()??;
            store.checkpoint()?;
        }

        let (sender, result) = mpsc::channel();
        let all = ScanRange {
            recipient: queue.clone().into(),
            priority: None,
            sequences: 0..=u64::MAX,
        };
        store.scan(all, Box::new(move |result| _ = sender.send(result)));
        let stored = result
            .recv()??
            .iter()
            .map(|record| (0, record.stored))
            .collect();
        let (deliveries, in_flight) =
            AttemptsFile::open(&Disk, &options.directory.join("deliveries"))?;
        let dispatched = in_flight.dispatched.into_iter().map(|stored| Attempt {
            stored,
            delivery: 0,
        });
        Ok(Self {
            id,
            directory: options.directory.clone(),
            deliveries,
            interrupted: dispatched.chain(in_flight.attempts).collect(),
            store,
            queue,
            records: Arc::new(Mutex::new(Records { stored, last_id })),
        })
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.lock().stored.is_empty()
    }

    /// Passes each record to `apply`, oldest first. Fails if `apply` returns `None`.
    pub(super) async fn replay(&self, mut apply: impl FnMut(Bytes) -> Option<()>) -> Result<()> {
        const MISMATCH: &str = "its records do not continue from the state of the database, which may have been \
                                restored from a backup; delete the directory to discard the records";
        let ids: Vec<_> = self
            .records
            .lock()
            .stored
            .iter()
            .map(|(_, id)| *id)
            .collect();
        for ids in ids.chunks(RECORDS_PER_LOAD) {
            let (sender, records) = oneshot::channel();
            self.store.load(
                ids.to_vec(),
                Box::new(move |records| _ = sender.send(records)),
            );
            for (_, record) in records.await.map_err(|source| self.error(source))? {
                match record.map_err(|source| self.error(source))?.body() {
                    Body::Bytes(body)
                        if apply(Bytes::copy_from_slice(body.as_bytes())).is_some() => {}
                    _ => return Err(self.error(MISMATCH)),
                }
            }
        }
        Ok(())
    }

    /// Appends a record of encoded row changes. `revision` is the last revision that the record
    /// contains. The previous append must have completed.
    pub(super) fn append(
        &self,
        revision: u64,
        record: Vec<u8>,
        completion: impl FnOnce(Result<(), StoreError>) + Send + 'static,
    ) {
        let records = Arc::clone(&self.records);
        let id = {
            let mut records = records.lock();
            records.last_id = records.last_id.nth(1);
            records.last_id
        };
        let completion = Completion::new(move |result| {
            records
                .lock()
                .stored
                .extend(result.is_ok().then_some((revision, id)));
            completion(result);
        });
        let operations = vec![append(&self.queue, id, record)];
        self.store.write(
            WriteBatch {
                operations,
                is_awaited: true,
                resumes_appends: true,
            },
            completion,
        );
    }

    /// Removes the records up to and including `revision`. The removal need not be durable, because
    /// replay skips revisions that the database already has.
    pub(super) fn truncate(&self, revision: u64) {
        let mut records = self.records.lock();
        let count = records
            .stored
            .partition_point(|(last, _)| *last <= revision);
        let removals: Vec<_> = records
            .stored
            .drain(..count)
            .map(|(_, id)| remove(id))
            .collect();
        drop(records);
        if !removals.is_empty() {
            self.store.write(removals.into(), Completion::new(drop));
        }
    }

    /// Closes the journal, blocking until all writes are durable.
    pub(super) fn close(&self) -> Result<()> {
        self.store.close().map_err(|source| self.error(source))
    }

    pub(super) fn error(&self, source: impl Into<BoxError>) -> SqlStoreError {
        error(&self.directory, source.into())
    }
}

fn error(directory: &Path, source: BoxError) -> SqlStoreError {
    SqlStoreError::Journal {
        directory: directory.to_owned(),
        source,
    }
}

fn append(queue: &Destination, stored: StoredId, record: Vec<u8>) -> StoreOperation {
    let recipients = [Addressee::queue(queue.clone())].into();
    let (message, reason) = (Arc::new(Message::from_bytes(record)), EnqueueReason::Sent);
    StoreOperation::Append {
        stored,
        recipients,
        reason,
        message,
        delivery_time: None,
        transaction: None,
    }
}

fn remove(stored: StoredId) -> StoreOperation {
    StoreOperation::Remove {
        stored,
        reason: RemoveReason::Acknowledged,
        transaction: None,
    }
}
