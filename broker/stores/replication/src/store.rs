//! The message store of one broker, which runs for as long as this node leads.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::{fmt, slice};

use corriere_broker_journal::replica::encode_operations;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::{
    Backup, BackupError, Completion, DiskUsage, EnqueueReason, LoadCallback, MessageStore,
    OpenedStore, Recovered, ScanCallback, ScanRange, ScrubStatus, StoreError, StoreEvent,
    StoreOperation, StoreTransaction, StoreWatcher, StoredId, WriteBatch,
};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::storage::{Machine, in_flight, registers};
use crate::types::Proposal;

/// The size at which a log entry takes no further batch, in bytes.
const ENTRY_BYTES: usize = 1 << 20;

/// A [`MessageStore`] that completes a batch once a majority of the members has fsynced it.
///
/// The store fails with [`StoreError::Failed`] when its node stops leading. Closing or dropping the
/// store does not stop the node. Get a store from [`Node::lead`](crate::Node::lead).
pub struct ReplicatedStore(pub(crate) Arc<Session>);

/// The state that a store shares with the task that proposes its batches.
///
/// The task calls [`Session::next_proposal`] until it returns `None` or a proposal fails, and then
/// [`Session::end`].
pub(crate) struct Session {
    journal: Arc<JournalStore>,
    directory: PathBuf,
    max_file_length: u64,
    store_limit: Option<u64>,
    machine: Machine,
    state: Mutex<State>,
    submitted: Notify,
    read_failed: Notify,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    recovered: Option<Recovered>,
    watcher: Option<Arc<StoreWatcher>>,
    /// The last event, for a watcher that registers later.
    event: Option<StoreEvent>,
    /// The reason why the store is full, while it is.
    full: Option<Arc<str>>,
    queue: VecDeque<Submission>,
    /// The completions of the entry that has been proposed.
    proposed: Vec<(Completion, Result<(), StoreError>)>,
    /// The transactions that must roll back because one of their operations could not be encoded.
    failed_transactions: HashMap<StoreTransaction, StoreError>,
    /// Whether [`MessageStore::report_reserve`] was called.
    reports_reserve: bool,
    /// The completions of the reads that have found damage, until `skips_unreadable` is set.
    failed_reads: Vec<Box<dyn FnOnce() + Send>>,
    skips_unreadable: bool,
    is_closing: bool,
    /// The result of every request from now on, once the session has ended.
    end: Option<StoreError>,
}

struct Submission {
    operations: Vec<u8>,
    registers: Vec<(u64, u64)>,
    /// The result to report once the entry is committed.
    outcome: Result<(), StoreError>,
    completion: Completion,
}

impl Session {
    pub(crate) fn new(machine: Machine, options: &JournalOptions, recovered: Recovered) -> Self {
        Self {
            journal: machine.journal(),
            directory: options.directory.clone(),
            max_file_length: options.max_file_length,
            store_limit: options.store_limit,
            machine,
            state: Mutex::new(State {
                recovered: Some(recovered),
                ..State::default()
            }),
            submitted: Notify::new(),
            read_failed: Notify::new(),
            ended: Condvar::new(),
        }
    }

    /// Waits for submissions and combines them. Returns `None` once the store is closed and nothing
    /// is left.
    pub(crate) async fn next_proposal(&self) -> Option<Proposal> {
        loop {
            {
                let mut state = self.state.lock();
                if !state.queue.is_empty() {
                    return Some(state.take_proposal());
                }
                if state.is_closing {
                    return None;
                }
            }
            self.submitted.notified().await;
        }
    }

    /// Completes the submissions of the last proposal.
    pub(crate) fn confirm(&self) {
        let proposed = std::mem::take(&mut self.state.lock().proposed);
        Completion::complete_all(proposed);
    }

    pub(crate) fn reports_reserve(&self) -> bool {
        self.state.lock().reports_reserve
    }

    pub(crate) fn notify(&self, event: StoreEvent) {
        let watcher = {
            let mut state = self.state.lock();
            match &event {
                StoreEvent::Full { reason } => state.full = Some(Arc::clone(reason)),
                StoreEvent::SpaceAvailable => state.full = None,
                _ => {}
            }
            state.event = Some(event.clone());
            state.watcher.clone()
        };
        if let Some(watcher) = watcher {
            watcher(event);
        }
    }

    /// Fails everything that has not been confirmed. `cause` is `None` after the store was closed.
    pub(crate) fn end(&self, cause: Option<StoreError>) {
        let mut error = StoreError::Closed;
        if let Some(cause) = cause {
            error = StoreError::Failed {
                reason: cause.to_string().into(),
            };
            // The broker must stop first. It would otherwise deliver the messages whose dispatch
            // marks fail below.
            self.notify(StoreEvent::Failed(cause));
        }

        let (proposed, queue) = {
            let mut state = self.state.lock();
            state.end = Some(error.clone());
            (
                std::mem::take(&mut state.proposed),
                std::mem::take(&mut state.queue),
            )
        };
        let completions = proposed
            .into_iter()
            .map(|(it, _)| it)
            .chain(queue.into_iter().map(|it| it.completion));
        Completion::complete_all(completions.map(|completion| (completion, Err(error.clone()))));
        self.release_failed_reads();
        self.ended.notify_all();
    }

    fn submit(&self, submission: Submission) {
        let mut state = self.state.lock();
        if let Some(error) = state.end.clone() {
            drop(state);
            return submission.completion.complete(Err(error));
        }
        state.queue.push_back(submission);
        drop(state);
        self.submitted.notify_one();
    }

    /// Blocks until the registers are replicated or the broker has been told that the store failed.
    fn record(&self, registers: Vec<(u64, u64)>) {
        let (sender, done) = mpsc::channel();
        let completion = Completion::new(move |_| _ = sender.send(()));
        self.submit(Submission {
            operations: Vec::new(),
            registers,
            outcome: Ok(()),
            completion,
        });
        _ = done.recv();
    }

    /// Rejects copies while the store is full. The broker holds back sends by itself, but a
    /// repeating schedule or an import continues until it is rejected, and would fill the disks of
    /// all members.
    fn check_space(&self, operations: &[StoreOperation]) -> Result<(), StoreError> {
        if operations
            .iter()
            .any(|it| it.enqueue_reason() == Some(EnqueueReason::Copied))
            && let Some(reason) = self.state.lock().full.clone()
        {
            return Err(StoreError::Full { reason });
        }
        Ok(())
    }

    /// Encodes a batch. If the batch must be rejected, encodes only the rollbacks that the
    /// rejection causes.
    fn encode(&self, out: &mut Vec<u8>, operations: &[StoreOperation]) -> Result<(), StoreError> {
        let encoded = encode_operations(out, operations, self.max_file_length);
        let failed = &mut self.state.lock().failed_transactions;
        if encoded.is_ok() && failed.is_empty() {
            return Ok(());
        }

        let mut outcome = encoded;
        for operation in operations {
            match (operation, transaction_of(operation)) {
                (StoreOperation::Rollback(transaction), _) => _ = failed.remove(transaction),
                (_, Some(transaction)) => {
                    outcome = outcome.and(failed.get(&transaction).cloned().map_or(Ok(()), Err));
                }
                (_, None) => {}
            }
        }

        let Err(error) = &outcome else { return Ok(()) };
        out.clear();
        for operation in operations {
            let Some(transaction) = transaction_of(operation) else {
                continue;
            };
            // An id that is too long to encode has no records to roll back.
            let rollback = StoreOperation::Rollback(transaction.clone());
            _ = encode_operations(out, slice::from_ref(&rollback), self.max_file_length);
            match operation {
                StoreOperation::Commit(_) | StoreOperation::Rollback(_) => {
                    failed.remove(&transaction)
                }
                _ => failed.insert(transaction, error.clone()),
            };
        }
        outcome
    }

    fn begin_closing(&self) {
        self.state.lock().is_closing = true;
        self.submitted.notify_one();
    }

    /// Runs the `completion` of a read. If the read has found damage, the completion waits until a
    /// member with good data has taken over. The broker would otherwise skip the message, and
    /// deliver the later ones first.
    fn complete_read(&self, damage: Option<String>, completion: impl FnOnce() + Send + 'static) {
        if let Some(reason) = damage {
            self.machine.report_damage(reason);
            let mut state = self.state.lock();
            if !state.skips_unreadable {
                state.failed_reads.push(Box::new(completion));
                return self.read_failed.notify_one();
            }
        }
        completion();
    }

    /// Waits until a read has found damage.
    pub(crate) async fn read_failed(&self) {
        self.read_failed.notified().await;
    }

    /// Completes the reads that have found damage, and lets no further one wait.
    pub(crate) fn release_failed_reads(&self) {
        let completions = {
            let mut state = self.state.lock();
            state.skips_unreadable = true;
            std::mem::take(&mut state.failed_reads)
        };
        for completion in completions {
            completion();
        }
    }
}

fn damage_in<T>(result: &Result<T, StoreError>) -> Option<String> {
    match result {
        Err(error @ (StoreError::Corrupt { .. } | StoreError::Io(_))) => Some(error.to_string()),
        _ => None,
    }
}

impl State {
    fn take_proposal(&mut self) -> Proposal {
        let (mut operations, mut registers) = (Vec::new(), Vec::new());
        while operations.len() < ENTRY_BYTES
            && let Some(mut submission) = self.queue.pop_front()
        {
            if operations.is_empty() {
                operations = submission.operations;
            } else if submission.operations.len() > ENTRY_BYTES {
                // In an entry of its own, a large batch is not copied, and does not delay the
                // earlier ones.
                self.queue.push_front(submission);
                break;
            } else {
                operations.append(&mut submission.operations);
            }
            registers.append(&mut submission.registers);
            self.proposed
                .push((submission.completion, submission.outcome));
        }

        // The log's cache counts the length, not the capacity.
        operations.shrink_to_fit();
        Proposal {
            operations: operations.into(),
            registers,
            takeover: None,
        }
    }
}

fn transaction_of(operation: &StoreOperation) -> Option<StoreTransaction> {
    match operation {
        StoreOperation::Append { transaction, .. } | StoreOperation::Remove { transaction, .. } => {
            transaction.clone()
        }
        StoreOperation::Commit(transaction) | StoreOperation::Rollback(transaction) => {
            Some(transaction.clone())
        }
        StoreOperation::Prepare(xid) => Some(StoreTransaction::Xa(xid.clone())),
        _ => None,
    }
}

impl ReplicatedStore {
    /// Returns whether the store has failed because its node stopped leading or stopped running.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.0.state.lock().event, Some(StoreEvent::Failed(_)))
    }
}

impl MessageStore for ReplicatedStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let mut state = self.0.state.lock();
        let recovered = state.recovered.take().ok_or(StoreError::Closed)?;
        // The lock keeps a newer event from overtaking this one. The broker does not call the store
        // before `open` has returned.
        if let Some(event) = state.event.clone() {
            watcher(event);
        }

        state.watcher = Some(Arc::new(watcher));
        let session = Arc::clone(&self.0);
        let attempts =
            move |slot, attempt| session.record(registers::of_attempt(slot, attempt).into());
        let session = Arc::clone(&self.0);
        let dispatches = move |marks: &[_]| {
            session.record(
                marks
                    .iter()
                    .flat_map(|&(slot, mark)| registers::of_mark(slot, mark))
                    .collect(),
            );
        };
        Ok(OpenedStore {
            recovered,
            can_load: true,
            attempts: Some(Box::new(attempts)),
            dispatches: Some(Box::new(dispatches)),
        })
    }

    fn write(&self, batch: WriteBatch, completion: Completion) {
        let mut operations = Vec::new();
        let outcome = self
            .0
            .check_space(&batch.operations)
            .and_then(|()| self.0.encode(&mut operations, &batch.operations));
        self.0.submit(Submission {
            operations,
            registers: Vec::new(),
            outcome,
            completion,
        });
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        let (session, end) = (Arc::clone(&self.0), self.0.state.lock().end.clone());
        if let Some(error) = end {
            return completion(
                ids.into_iter()
                    .map(|stored| (stored, Err(error.clone())))
                    .collect(),
            );
        }
        let checked = move |messages: Vec<(_, _)>| {
            let damage = messages.iter().find_map(|(_, message)| damage_in(message));
            session.complete_read(damage, move || completion(messages));
        };
        self.0.journal.load(ids, Box::new(checked));
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        let (session, end) = (Arc::clone(&self.0), self.0.state.lock().end.clone());
        if let Some(error) = end {
            return completion(Err(error));
        }
        let checked = move |messages| {
            let damage = damage_in(&messages);
            session.complete_read(damage, move || completion(messages));
        };
        self.0.journal.scan(range, Box::new(checked));
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        let Session {
            journal,
            directory,
            store_limit,
            ..
        } = &*self.0;
        Some(DiskUsage::new(
            directory.clone(),
            journal.used_bytes(),
            *store_limit,
        ))
    }

    fn scrub_status(&self) -> Option<ScrubStatus> {
        self.0.journal.scrub_status()
    }

    fn report_reserve(&self) {
        self.0.state.lock().reports_reserve = true;
    }

    fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        let (journal, end) = (&self.0.journal, self.0.state.lock().end.clone());
        if let Some(error) = end {
            return Err(error.into());
        }
        // The journal has only committed entries, and has every batch that has completed.
        Ok(journal.backup_with(&in_flight(journal)?)?)
    }

    fn close(&self) -> Result<(), StoreError> {
        self.0.begin_closing();
        let mut state = self.0.state.lock();
        loop {
            match &state.end {
                None => self.0.ended.wait(&mut state),
                Some(StoreError::Closed) => return Ok(()),
                Some(_) if state.event == Some(StoreEvent::Failed(StoreError::Deposed)) => {
                    return Err(StoreError::Deposed);
                }
                Some(error) => return Err(error.clone()),
            }
        }
    }
}

impl Drop for ReplicatedStore {
    fn drop(&mut self) {
        self.0.begin_closing();
    }
}

impl fmt::Debug for ReplicatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedStore")
            .field("directory", &self.0.directory)
            .finish_non_exhaustive()
    }
}
