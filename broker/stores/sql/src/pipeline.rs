//! The store's write path, and the state that the broker's threads share with the store's tasks.
//!
//! The submitting thread applies a write batch to the [`Index`]. The resulting row changes are
//! grouped into numbered *revisions*. A batch completes when its revision is durable, either in the
//! database or in the local journal.
//!
//! The database and the journal each have at most one write in flight. Each write contains all
//! revisions since the previous write (group commit).

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::mem::{replace, take};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corriere_broker_store::{
    Completion, LoadCallback, ScanCallback, ScanRange, StoreError, StoreEvent, StoreWatcher,
    StoredId, WriteBatch,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::changes::{Change, Changes};
use super::error::{Result, SqlStoreError};
use super::index::Index;
use super::journal::Journal;
use super::rows::Entry;
use super::tables::{Row, Table};

/// The amount of new journal data that triggers a checkpoint to the database.
const CHECKPOINT_BYTES: usize = 32 << 20;
/// The maximum amount of data written to the journal since the last checkpoint started. At this
/// limit, writes wait for the database, which bounds the store's memory use.
const MAX_JOURNALED_BYTES: usize = 2 * CHECKPOINT_BYTES;
/// How long a batch may be delayed for group commit if no client is waiting for it.
const LINGER: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) state: Mutex<State>,
    pub(super) journal: Option<Journal>,
    pub(super) watcher: OnceLock<StoreWatcher>,
    pub(super) wake_reader: Notify,
    pub(super) wake_writer: Notify,
    /// Cancelled when the store has failed or closed.
    pub(super) stopped: CancellationToken,
    wake_linger: Notify,
    /// Wakes the threads that are blocked in `record_deliveries`. Signalled after a database
    /// commit, and when the store releases the deliveries or stops.
    progress: Condvar,
    /// Held while running completion callbacks, so that they run in order even if the journal and
    /// the database finish writes at the same time.
    completing: Mutex<()>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) index: Index,
    /// The changes in the database transaction that is in flight.
    pub(super) committing: Arc<Changes>,
    /// Write batches that are waiting for the reader task to load the uncached messages that they
    /// affect. Later batches also wait here, so that batches are applied in order.
    pub(super) stalled: VecDeque<(WriteBatch, Option<Completion>)>,
    pub(super) loads: VecDeque<(Vec<StoredId>, LoadCallback)>,
    pub(super) scans: VecDeque<(ScanRange, ScanCallback)>,
    /// The error for new requests, once the store is closing or has stopped.
    pub(super) rejection: Option<StoreError>,
    /// The batches that have been applied to the index but are not yet durable, as
    /// `(revision to wait for, completion callback, result to report)`.
    waiters: VecDeque<(u64, Completion, Result<(), StoreError>)>,
    /// The pending [`Pipeline::checkpoint`] calls. Each call waits until the database has committed
    /// the paired revision.
    checkpoints: Vec<(u64, oneshot::Sender<()>)>,
    /// The latest revision (numbered group of changes) that has been committed to the database.
    committed: u64,
    /// Whether the latest changes to the index must be made durable as soon as possible.
    is_due: bool,
    is_offline: bool,
    /// Whether messages are delivered before their dispatch is committed, until the current outage
    /// ends.
    delivers_unrecorded: bool,
    is_appending: bool,
    /// The total size of the records written to the journal since the last checkpoint started.
    journaled_bytes: usize,
    /// The last revision that could not be written because the journal was full. Journal writes
    /// pause until the database has committed this revision, because replay cannot skip a missing
    /// revision.
    unjournaled: u64,
}

impl State {
    fn current_revision(&self) -> u64 {
        self.index.buffer.revision + 1
    }

    fn is_journal_paused(&self) -> bool {
        self.journaled_bytes >= MAX_JOURNALED_BYTES || self.committed < self.unjournaled
    }

    fn apply(&mut self, batch: &WriteBatch, completion: Option<Completion>) {
        let result = self.index.apply(&batch.operations);
        if let Some(completion) = completion {
            self.waiters
                .push_back((self.current_revision(), completion, result));
            self.is_due |= batch.is_awaited;
        }
    }
}

impl Pipeline {
    pub(super) fn new(journal: Option<Journal>) -> Self {
        let pipeline = Self {
            journal,
            ..Self::default()
        };
        pipeline.state.lock().index.buffer.record = pipeline.journal.as_ref().map(|_| Vec::new());
        pipeline
    }

    /// Submits a batch for writing. Calls `completion` when the batch is durable, or immediately if
    /// `must_wait` is `false`.
    pub(super) fn submit(
        self: &Arc<Self>,
        batch: WriteBatch,
        completion: Completion,
        must_wait: bool,
    ) {
        let mut state = self.state.lock();
        if let Some(error) = state.rejection.clone() {
            drop(state);
            return completion.complete(Err(error));
        }
        let mut completion = Some(completion);
        let waiter = completion.take_if(|_| must_wait);
        if state.stalled.is_empty() && state.index.missing(&batch.operations).is_empty() {
            state.apply(&batch, waiter);
            state.index.trim_cache();
        } else {
            state.stalled.push_back((batch, waiter));
            self.wake_reader.notify_one();
        }
        if !state.is_due {
            self.wake_linger.notify_one();
        }
        self.write_if_due(state);
        Completion::complete_all(completion.map(|completion| (completion, Ok(()))));
    }

    /// Applies the first `count` batches that were waiting for messages to be loaded from the
    /// database. `entries` holds the loaded messages.
    pub(super) fn resume(self: &Arc<Self>, count: usize, entries: BTreeMap<u64, Entry>) {
        let mut state = self.state.lock();
        state.index.cache(entries);
        for _ in 0..count {
            let Some((batch, completion)) = state.stalled.pop_front() else {
                break;
            };
            state.apply(&batch, completion);
        }
        state.index.trim_cache();
        self.wake_linger.notify_one();
        self.write_if_due(state);
    }

    /// Triggers a write after `LINGER` for the batches that no client is waiting for. Never
    /// returns.
    pub(super) async fn run_linger_timer<T>(self: &Arc<Self>) -> T {
        loop {
            self.wake_linger.notified().await;
            tokio::time::sleep(LINGER).await;
            let mut state = self.state.lock();
            state.is_due |= state
                .waiters
                .back()
                .is_some_and(|waiter| waiter.0 == state.current_revision());
            self.write_if_due(state);
        }
    }

    fn write_if_due(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if !state.is_due {
            return;
        }
        let Some(journal) = &self.journal else {
            return self.wake_writer.notify_one();
        };

        // A closing store writes its last revisions to the database, so that the journal ends up
        // empty.
        if state.is_appending || state.is_journal_paused() || state.rejection.is_some() {
            return;
        }

        (state.is_appending, state.is_due) = (true, false);
        let revision = state.index.end_revision();
        let buffer = state.index.buffer.record.get_or_insert_default();
        let record = replace(buffer, Vec::with_capacity(buffer.len()));
        state.journaled_bytes += record.len();
        if state.journaled_bytes >= CHECKPOINT_BYTES {
            self.wake_writer.notify_one();
        }

        drop(state);
        let pipeline = Arc::clone(self);
        journal.append(revision, record, move |result| {
            pipeline.on_appended(revision, result);
        });
    }

    fn on_appended(self: &Arc<Self>, revision: u64, result: Result<(), StoreError>) {
        match result {
            Ok(()) => self.complete_through(revision),
            Err(StoreError::Full { .. }) => {
                self.state.lock().unjournaled = revision;
                self.wake_writer.notify_one();
            }
            Err(error) => self.stop(&StoreError::Failed {
                reason: error.to_string().into(),
            }),
        }
        let mut state = self.state.lock();
        state.is_appending = false;
        self.write_if_due(state);
    }

    fn complete_through(&self, revision: u64) {
        let _order = self.completing.lock();
        let mut state = self.state.lock();
        let count = state.waiters.partition_point(|waiter| waiter.0 <= revision);
        let done: Vec<_> = state
            .waiters
            .drain(..count)
            .map(|(_, completion, result)| (completion, result))
            .collect();
        drop(state);
        Completion::complete_all(done);
    }

    /// Writes rows to [`Table::Deliveries`] and blocks until they are committed. Returns early
    /// after [`Pipeline::release_deliveries`].
    pub(super) fn record_deliveries(&self, rows: impl IntoIterator<Item = (u64, Row)>) {
        let mut state = self.state.lock();
        for (id, row) in rows {
            state
                .index
                .buffer
                .push(Table::Deliveries, id, Change::Replace(row));
        }
        let revision = state.current_revision();
        state.is_due = true;
        self.wake_writer.notify_one();
        self.progress.wait_while(&mut state, |it| {
            it.committed < revision && !it.delivers_unrecorded && it.rejection.is_none()
        });
    }

    /// Waits until all changes made so far have been committed to the database.
    pub(super) async fn checkpoint(&self) -> Result<()> {
        let (sender, committed) = oneshot::channel();
        {
            let mut state = self.state.lock();
            let revision = state.current_revision();
            state.checkpoints.push((revision, sender));
        }
        self.wake_writer.notify_one();
        committed
            .await
            .map_err(|error| SqlStoreError::Stopped(error.to_string()))
    }

    /// Writes the final checkpoint and closes the journal. The store must already reject new
    /// requests.
    pub(super) async fn drain(&self) -> Result<()> {
        while self.state.lock().is_appending {
            tokio::time::sleep(LINGER).await;
        }
        self.checkpoint().await?;
        self.journal.as_ref().map_or(Ok(()), Journal::close)
    }

    /// Returns whether the changes so far should be written to the database now.
    pub(super) fn needs_commit(&self, has_interval_elapsed: bool) -> bool {
        let state = self.state.lock();
        !state.checkpoints.is_empty()
            || (self.journal.is_none() && state.is_due)
            || state.journaled_bytes >= CHECKPOINT_BYTES
            || state.is_journal_paused()
            || (has_interval_elapsed
                && state.journaled_bytes > 0
                && !state.index.buffer.changes.is_empty())
    }

    /// Takes the buffered changes for the next database transaction. Also returns the revision that
    /// the database will have once they are committed.
    pub(super) fn begin_commit(self: &Arc<Self>) -> (Arc<Changes>, u64) {
        let mut state = self.state.lock();
        let revision = state.index.end_revision();
        let changes = Arc::new(take(&mut state.index.buffer.changes));
        state.committing = Arc::clone(&changes);
        state.journaled_bytes = 0;
        // The journal receives this revision too, because the database may be slow or offline.
        state.is_due = self.journal.is_some() && !(changes.is_empty() && state.waiters.is_empty());
        self.write_if_due(state);
        (changes, revision)
    }

    pub(super) fn end_commit(self: &Arc<Self>, revision: u64) {
        if let Some(journal) = &self.journal {
            journal.truncate(revision);
        }
        let mut state = self.state.lock();
        (state.committed, state.committing) = (revision, Arc::default());
        state
            .checkpoints
            .extract_if(.., |it| it.0 <= revision)
            .for_each(|(_, sender)| _ = sender.send(()));
        self.write_if_due(state);
        self.progress.notify_all();
        self.complete_through(revision);
    }

    /// Reports a database outage to the broker, which then blocks new sends as it does when a disk
    /// is full. Does nothing while the local journal can still confirm writes.
    pub(super) fn set_offline(&self, error: &dyn Display) {
        let mut state = self.state.lock();
        let is_blocked =
            self.journal.is_none() || state.is_journal_paused() || !state.stalled.is_empty();
        if is_blocked && !replace(&mut state.is_offline, true) {
            drop(state);
            self.notify(StoreEvent::Unavailable {
                reason: format!("the database is unavailable: {error}").into(),
            });
        }
    }

    /// Lets the broker deliver the messages in its memory during an outage, without waiting for
    /// their records.
    pub(super) fn release_deliveries(&self) {
        self.state.lock().delivers_unrecorded = true;
        self.progress.notify_all();
    }

    pub(super) fn set_online(&self) {
        let mut state = self.state.lock();
        state.delivers_unrecorded = false;
        if take(&mut state.is_offline) {
            drop(state);
            self.notify(StoreEvent::SpaceAvailable);
        }
    }

    fn notify(&self, event: StoreEvent) {
        if let Some(watcher) = self.watcher.get() {
            watcher(event);
        }
    }

    /// Fails all outstanding and future requests with `error`. Only the first call has an effect.
    pub(super) fn stop(&self, error: &StoreError) {
        let mut state = self.state.lock();
        if self.stopped.is_cancelled() {
            return;
        }
        self.stopped.cancel();
        state.rejection = Some(error.clone());
        let waiters = take(&mut state.waiters)
            .into_iter()
            .map(|(_, completion, _)| completion);
        let stalled = take(&mut state.stalled)
            .into_iter()
            .filter_map(|(_, completion)| completion);
        let (loads, scans) = (take(&mut state.loads), take(&mut state.scans));
        drop(state);
        if let StoreError::Failed { reason } = error {
            self.notify(StoreEvent::Failed(StoreError::Io(reason.to_string())));
        }

        self.progress.notify_all();
        Completion::complete_all(
            waiters
                .chain(stalled)
                .map(|completion| (completion, Err(error.clone()))),
        );
        for (ids, completion) in loads {
            completion(ids.into_iter().map(|id| (id, Err(error.clone()))).collect());
        }
        scans
            .into_iter()
            .for_each(|(_, completion)| completion(Err(error.clone())));
    }
}
