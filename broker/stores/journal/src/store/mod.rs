//! The journal's [`MessageStore`] implementation.

mod replica;
#[cfg(test)]
mod tests;
mod threads;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use corriere_broker_store::fs::{FileSystem, is_full, is_out_of_handles};
use corriere_broker_store::{
    Attempt, AttemptSlot, Backup, BackupError, Completion, DiskUsage, Durability, LoadCallback,
    MessageStore, OpenedStore, Recovered, ScanCallback, ScanRange, ScrubStatus, StoreError,
    StoreOperation, StoreTransaction, StoreWatcher, StoredId, WriteBatch,
};
use parking_lot::Mutex;

use self::threads::Threads;
use super::attempts::AttemptsFile;
use super::checkpoint::checkpointer::Checkpointer;
use super::checkpoint::reserve::CheckpointReserve;
use super::dir_lock::DirLock;
use super::directory::Directory;
use super::error::{OpenError, io_hint};
use super::format::lsn::Lsn;
use super::housekeeper::Housekeeper;
use super::index::shared::{ReadRequest, SharedIndex};
use super::maintenance::{Maintenance, PendingWrite};
use super::options::JournalOptions;
use super::recovery;
use super::scrubber::Scrubber;
use super::segments::Segments;
use super::status::Status;
use super::write::committer::{CommitContext, CommitResult, Committer, ReadyCompletion};
use super::write::queue::{Rejection, ShutdownMode, Waiter, WriteGroup, WriteQueue};
use super::write::submission::Submission;
use super::write::writer::SyncRange;

/// Number of segments to preallocate under heavy write load, in addition to the reserved segments.
const EXTRA_SPARES: usize = 2;
/// A checkpoint is written ahead of schedule only if it reclaims at least `checkpoint_size` divided
/// by this value. With the default options, that is one segment.
const EARLY_CHECKPOINT_DIVISOR: u64 = 8;

/// A message store backed by an append-only journal.
///
/// Concurrently submitted batches share one write and one fsync (group commit). Background threads
/// perform all reads and writes of messages, so a slow disk never blocks the submitting thread.
///
/// Dropping the store without calling [`MessageStore::close`] is equivalent to a crash: batches
/// that have not completed may or may not be recovered.
#[derive(Debug)]
pub struct JournalStore {
    core: Arc<Core>,
    /// The background threads, or `None` if the store was opened with
    /// [`JournalStore::open_stepwise`].
    threads: Option<Threads>,
    is_closed: Mutex<bool>,
}

/// The store's state and logic, separated from the background threads so that tests can run
/// deterministically.
#[derive(Debug)]
struct Core {
    options: JournalOptions,
    segments: Arc<Segments>,
    reserve: Arc<CheckpointReserve>,
    write_queue: Arc<WriteQueue>,
    committer: Mutex<Committer>,
    maintenance: Maintenance,
    scrubber: Scrubber,
    shared_index: Arc<SharedIndex>,
    checkpointer: Mutex<Checkpointer>,
    housekeeper: Arc<Housekeeper>,
    status: Arc<Status>,
    attempts: AttemptsFile,
    recovered: Mutex<Option<Recovered>>,
    dir_lock: Arc<DirLock>,
    /// Set if the store is dropped without being closed. Once the flag is set, the store writes
    /// nothing more to disk.
    crashed: Arc<AtomicBool>,
    /// Whether [`MessageStore::report_reserve`] was called.
    reports_reserve: AtomicBool,
    stepwise: bool,
}

impl JournalStore {
    /// Opens and recovers the journal, creating its directory if necessary.
    ///
    /// # Errors
    /// See [`OpenError`]. The directory is unchanged unless an I/O error interrupted recovery.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the store takes ownership of the file system"
    )]
    pub fn open(files: Arc<dyn FileSystem>, options: JournalOptions) -> Result<Self, OpenError> {
        let core = Arc::new(Core::open(&files, options, false)?);
        let directory = core.options.directory.clone();
        let threads = Threads::start(&core).map_err(OpenError::io(&directory))?;
        Ok(Self {
            core,
            threads: Some(threads),
            is_closed: Mutex::new(false),
        })
    }

    /// Opens the journal without background threads, for deterministic tests. Work happens only in
    /// [`JournalStore::step`], [`JournalStore::housekeep`], [`JournalStore::checkpoint`] and
    /// [`MessageStore::close`].
    ///
    /// # Errors
    /// See [`JournalStore::open`].
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the store takes ownership of the file system"
    )]
    pub fn open_stepwise(
        files: Arc<dyn FileSystem>,
        options: JournalOptions,
    ) -> Result<Self, OpenError> {
        let core = Arc::new(Core::open(&files, options, true)?);
        Ok(Self {
            core,
            threads: None,
            is_closed: Mutex::new(false),
        })
    }

    /// Manually drives a store opened with [`JournalStore::open_stepwise`].
    ///
    /// Each call commits the queued write batches and then executes the queued message loads. If no
    /// batches are queued, the call fsyncs any unsynced earlier writes.
    pub fn step(&self) {
        self.core.step();
    }

    /// Preallocates segments, and notifies watchers if a full store has free space again.
    pub fn housekeep(&self) {
        self.core.housekeep();
    }

    /// Queues one round of index paging and compaction in a store opened with
    /// [`JournalStore::open_stepwise`]. The next call to [`JournalStore::step`] performs the queued
    /// writes.
    pub fn compact(&self) {
        self.core.maintenance.page_out();
        self.core.compact(|_| true);
    }

    /// Makes one pass of the scrubber at full speed, in a store opened with
    /// [`JournalStore::open_stepwise`].
    #[must_use]
    pub fn scrub(&self) -> ScrubStatus {
        self.core.scrubber.hurry();
        // An interrupted pass is not counted in the status.
        _ = self.core.scrubber.scrub(&self.core.checkpointer);
        self.core.scrubber.status()
    }

    /// Syncs all earlier writes, writes a checkpoint and reclaims obsolete files.
    ///
    /// # Errors
    /// Returns an error if the store has failed or the disk is full. A disk-full error is
    /// retryable.
    pub fn checkpoint(&self) -> Result<(), StoreError> {
        self.core.checkpoint()
    }
}

impl MessageStore for JournalStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let recovered = self
            .core
            .recovered
            .lock()
            .take()
            .ok_or(StoreError::Closed)?;
        self.core.status.watch(watcher);
        let core = Arc::clone(&self.core);
        let attempts = move |slot, attempt| core.record_attempt(slot, attempt);
        let core = Arc::clone(&self.core);
        let dispatches = move |marks: &[_]| {
            if !core.status.has_failed() {
                marks
                    .iter()
                    .for_each(|&(slot, mark)| core.attempts.mark(slot, mark));
            }
        };
        Ok(OpenedStore {
            recovered,
            can_load: true,
            attempts: Some(Box::new(attempts)),
            dispatches: Some(Box::new(dispatches)),
        })
    }

    fn write(&self, batch: WriteBatch, completion: Completion) {
        if batch.resumes_appends {
            self.core.status.resume_appends();
        }
        self.core
            .submit(&batch.operations, completion, batch.is_awaited);
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        self.core
            .shared_index
            .request(ReadRequest::Load(ids, completion));
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        self.core
            .shared_index
            .request(ReadRequest::Scan(range, completion));
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        let options = &self.core.options;
        let used = self.core.segments.used_bytes();
        Some(DiskUsage::new(
            options.directory.clone(),
            used,
            options.store_limit,
        ))
    }

    fn scrub_status(&self) -> Option<ScrubStatus> {
        Some(self.core.scrubber.status())
    }

    fn report_reserve(&self) {
        self.core.reports_reserve.store(true, Ordering::Release);
        self.core.report_reserve();
    }

    fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        // A slot is reused once its messages are acknowledged, which may be too late for a
        // checkpoint that came first.
        let in_flight = self.core.attempts.in_flight();
        let in_flight = in_flight.map_err(|error| StoreError::Io(format!("attempts: {error}")))?;
        Ok(self.backup_with(&in_flight)?)
    }

    fn close(&self) -> Result<(), StoreError> {
        let mut is_closed = self.is_closed.lock();
        if !std::mem::replace(&mut *is_closed, true) {
            self.core.write_queue.shut_down(ShutdownMode::Graceful);
            match &self.threads {
                Some(threads) => threads.shut_down(&self.core),
                None => self.core.drain(),
            }
            self.core.close();
        }
        self.core.status.failed().map_or(Ok(()), Err)
    }
}

impl Drop for JournalStore {
    fn drop(&mut self) {
        if !*self.is_closed.lock() {
            self.core.crashed.store(true, Ordering::Release);
            self.core.write_queue.shut_down(ShutdownMode::Crash);
            if let Some(threads) = &self.threads {
                threads.shut_down(&self.core);
            }
            self.core.abort();
        }
    }
}

impl Core {
    fn open(
        files: &Arc<dyn FileSystem>,
        options: JournalOptions,
        stepwise: bool,
    ) -> Result<Self, OpenError> {
        let crashed = Arc::new(AtomicBool::new(false));
        let opened = recovery::open(files, &options, &crashed)?;
        let context = CommitContext {
            options: options.clone(),
            segments: Arc::clone(&opened.segments),
            index: Arc::clone(&opened.index),
            reserve: Arc::clone(&opened.reserve),
            write_queue: Arc::default(),
            housekeeper: Arc::default(),
            status: Arc::default(),
        };
        context
            .status
            .durable
            .store(opened.writer.end().0, Ordering::Release);
        context
            .status
            .checkpointed
            .store(opened.writer.end().0, Ordering::Release);
        let core = Self {
            maintenance: Maintenance::new(&context),
            scrubber: Scrubber::new(
                &options,
                Arc::clone(&opened.segments),
                Arc::clone(&opened.index),
            ),
            checkpointer: Mutex::new(Checkpointer {
                checkpoint: opened.checkpoint,
                position: opened.position,
                segments: Arc::clone(&opened.segments),
                index: Arc::clone(&opened.index),
                reserve: Arc::clone(&opened.reserve),
                status: Arc::clone(&context.status),
                archive: options.archive.clone(),
                dead_large: Vec::new(),
                exports: Arc::default(),
            }),
            segments: opened.segments,
            reserve: opened.reserve,
            shared_index: opened.index,
            write_queue: Arc::clone(&context.write_queue),
            housekeeper: Arc::clone(&context.housekeeper),
            status: Arc::clone(&context.status),
            committer: Mutex::new(Committer::new(opened.writer, context)),
            attempts: opened.attempts,
            recovered: Mutex::new(Some(opened.recovered)),
            dir_lock: opened.dir_lock,
            crashed,
            reports_reserve: AtomicBool::new(false),
            stepwise,
            options,
        };
        core.checkpointer.lock().reclaim(&opened.dead_segments);
        Ok(core)
    }

    /// Runs `work`. If `work` panics, marks the store as failed, so that callers get an error
    /// instead of waiting forever for a dead thread.
    fn fail_on_panic(&self, work: impl FnOnce(&Self)) {
        let Err(panic) = corriere_core::panic::catch_panic_sync(|| work(self)) else {
            return;
        };
        self.status
            .fail(&StoreError::Io(format!("journal panicked: {panic}")));
        self.write_queue.shut_down(ShutdownMode::Crash);
        self.status.notify_watchers();
        self.shared_index.abort();
    }

    fn record_attempt(&self, slot: AttemptSlot, attempt: Option<Attempt>) {
        // After a failure, another process may own the directory.
        if !self.status.has_failed() {
            self.attempts.record(slot, attempt);
        }
    }

    fn submit(&self, operations: &[StoreOperation], completion: Completion, is_awaited: bool) {
        let (requested, part, rejection) =
            match Submission::new(operations, self.segments.large_threshold()) {
                Ok(part) => (part.durability(), Some(part), None),
                Err(error) => {
                    let transactions = operations.iter().filter_map(invalidated_transaction);
                    // A transaction whose id is too long to encode has no records, so it needs no
                    // tracking.
                    let has_records = |transaction: &StoreTransaction| {
                        Submission::rollback(transaction.clone(), self.segments.large_threshold())
                            .is_some()
                    };
                    let transactions = transactions.filter(has_records).collect();
                    let rejection = Box::new(Rejection {
                        error,
                        transactions,
                    });
                    (
                        StoreOperation::durability(operations),
                        None,
                        Some(rejection),
                    )
                }
            };
        let durability = self.effective_durability(requested);
        let waiter = Waiter {
            durability,
            completion,
            rejection,
        };
        let pushed = match part {
            Some(part)
                if !self.stepwise
                    && durability == Durability::Written
                    && may_overtake(operations) =>
            {
                self.write_queue.push_fast_path(waiter, part, is_awaited)
            }
            part => self.write_queue.push(waiter, part),
        };
        if let Err(waiter) = pushed {
            waiter
                .completion
                .complete(Err(self.status.failed().unwrap_or(StoreError::Closed)));
        }
    }

    /// Writes the queued non-transacted acks to the journal and runs their completion callbacks.
    /// This is the ack fast path, which does not fsync.
    ///
    /// If `is_ack_thread` is set, the acks are written only if the writer thread is currently in an
    /// fsync.
    fn write_acks(&self, is_ack_thread: bool) {
        let mut committer = self.committer.lock();
        let acks = self
            .write_queue
            .take_fast_path(is_ack_thread, |acks| committer.can_write_fast_path(acks));
        let Some(mut acks) = acks else { return };
        let done = committer.commit(&mut acks, false);
        if !acks.waiters.is_empty() {
            self.write_queue.defer(acks, true);
            self.write_queue.retry();
        }
        drop(committer);
        self.status.notify_watchers();
        self.complete(done.finished);
    }

    /// Performs one group commit and runs the completion callbacks. If the disk is full and
    /// `may_checkpoint` is set, writes a checkpoint to free space. Submissions that still do not
    /// fit are requeued. `batch` is empty on return.
    fn commit_group(&self, batch: &mut WriteGroup, may_checkpoint: bool) {
        let done = self.commit_reclaiming_space(batch, may_checkpoint);
        self.report_reserve();
        self.status.notify_watchers();
        batch.clear();
        let CommitResult {
            mut finished,
            unsynced,
        } = done;
        let confirmable = match unsynced {
            Some(unsynced) => self.write_queue.while_syncing(|| self.sync(&unsynced)),
            None if finished
                .iter()
                .all(|(durability, _)| *durability == Durability::Staged) =>
            {
                Ok(())
            }
            None => self.check_ownership(),
        };
        if let Err(error) = confirmable {
            // A failed store confirms nothing, not even submissions that did not need the sync.
            for (_, finished) in finished
                .iter_mut()
                .filter(|(_, finished)| finished.outcome.is_ok())
            {
                finished.outcome = Err(error.clone());
            }
        }
        self.complete(finished);
    }

    /// Performs one group commit, reclaiming disk space if necessary.
    ///
    /// If the journal runs out of space and `may_checkpoint` is true, this method writes a
    /// checkpoint to free obsolete segments and then retries. Writes that still do not fit are put
    /// back in the write queue.
    fn commit_reclaiming_space(
        &self,
        batch: &mut WriteGroup,
        may_checkpoint: bool,
    ) -> CommitResult {
        let mut done = self.committer.lock().commit(batch, false);
        while !batch.waiters.is_empty() && may_checkpoint {
            if let Err(error) = self.checkpoint() {
                tracing::debug!(%error, "checkpoint failed; no space was reclaimed");
            }
            let waiters_before = batch.waiters.len();
            done.append(self.committer.lock().commit(batch, false));
            if batch.waiters.len() == waiters_before {
                done.append(self.committer.lock().commit(batch, true));
                break;
            }
        }

        if !batch.waiters.is_empty()
            && let Some(mut rejected) = self
                .write_queue
                .defer(std::mem::take(batch), !may_checkpoint)
        {
            let error = self.status.full().unwrap_or_else(|| StoreError::Full {
                reason: "no space was freed before shutdown".into(),
            });
            done.append(CommitResult::failed(&mut rejected, &error));
        }
        done
    }

    /// Preallocates journal segments and checkpoint space. If the store was full and now has enough
    /// space, marks it as no longer full.
    fn housekeep(&self) {
        let live = self.segments.live().len();
        let extra = if self.status.full().is_some() {
            // The attempt to allocate them detects when space is available again.
            EXTRA_SPARES
        } else if self.housekeeper.is_write_heavy.load(Ordering::Relaxed) {
            // Filling a spare with zeros slows down commits. A journal whose consumers keep up
            // alternates between two segments.
            live.clamp(1, EXTRA_SPARES)
        } else {
            // A lightly used store preallocates only its first segment.
            usize::from(live == 0)
        };
        if let Err(error) = self.segments.trim_spares(0) {
            tracing::debug!(%error, "cannot delete spare segment");
        }

        self.preallocate_spares(Segments::RESERVED_SPARES);
        if !self.status.has_failed()
            && let Err(error) = self.reserve.prepare()
        {
            tracing::debug!(%error, "cannot reserve space for the checkpoint");
        }

        self.preallocate_spares(Segments::RESERVED_SPARES + extra);
        self.report_reserve();
        if self.segments.has_space() && self.reserve.has_space() {
            self.status.clear_full();
            self.status.notify_watchers();
        }
    }

    /// Marks the store as full if the disk has no room for a spare segment beyond the reserved
    /// ones. A full store needs that segment to recover, so a restart must not end the state.
    fn detect_full_disk(&self) {
        // A replica fails when its disk is full, and so never has that state.
        if self.options.is_replica || !self.segments.fits(self.segments.max_file_length()) {
            return;
        }
        for _ in self.segments.spares()..=Segments::RESERVED_SPARES {
            if let Err(error) = self.segments.prepare_spare() {
                if is_full(&error) {
                    let directory = self.segments.directory().display();
                    self.status.set_full(&format!("{directory}: {error}"));
                    self.status.notify_watchers();
                }
                return;
            }
        }
    }

    /// Tells the watchers if the store has started or stopped using the reserve for sends.
    fn report_reserve(&self) {
        if !self.reports_reserve.load(Ordering::Acquire) {
            return;
        }
        if self
            .status
            .update_reserve(|| self.segments.reserve_in_use())
        {
            // Much of the space may hold messages that have been consumed.
            self.housekeeper.request_checkpoint();
        }
        self.status.notify_watchers();
    }

    /// Returns whether to write a checkpoint ahead of schedule, so that obsolete segments can be
    /// reused as spares.
    ///
    /// Reusing a segment takes only a rename. A new segment must first be filled with zeros, which
    /// doubles the number of bytes written to disk.
    fn should_checkpoint_early(&self) -> bool {
        let needs_spare = self.housekeeper.is_write_heavy.load(Ordering::Relaxed)
            && self.segments.spares() < Segments::RESERVED_SPARES + EXTRA_SPARES;
        // Archived segments are not reused, and a full store already writes checkpoints at short
        // intervals.
        if !needs_spare
            || self.options.archive.is_some()
            || self.status.full().is_some()
            || self.status.has_failed()
        {
            return false;
        }

        let dead = self.shared_index.lock_current().index.dead_segments();
        let mut obsolete = self.segments.live();
        // Skip the active segment.
        obsolete.pop();
        obsolete.retain(|segment| dead.binary_search(&segment.base).is_ok());
        let bytes: u64 = obsolete.iter().map(|segment| segment.length).sum();
        bytes
            >= self
                .options
                .checkpoint_size
                .div_ceil(EARLY_CHECKPOINT_DIVISOR)
    }

    fn preallocate_spares(&self, target: usize) {
        while !self.status.has_failed() && self.segments.spares() < target {
            if target > Segments::RESERVED_SPARES
                && !self.segments.fits(self.segments.max_file_length())
            {
                break;
            }
            if let Err(error) = self.segments.prepare_spare() {
                // The writer allocates a segment itself if it needs one.
                tracing::debug!(%error, "cannot preallocate segment");
                break;
            }
        }
    }

    /// Runs completion callbacks in order. If the store has failed, replaces I/O errors with
    /// `StoreError::Failed`, which tells the caller that the batch may or may not have reached the
    /// disk.
    fn complete(&self, finished: Vec<(Durability, ReadyCompletion)>) {
        Completion::complete_all(finished.into_iter().map(
            |(
                _,
                ReadyCompletion {
                    completion,
                    outcome,
                },
            )| {
                match (&outcome, self.status.failed()) {
                    (Err(StoreError::Io(_)), Some(failed)) => (completion, Err(failed)),
                    _ => (completion, outcome),
                }
            },
        ));
    }

    /// Syncs all unsynced writes.
    fn sync_all(&self) -> Result<(), StoreError> {
        let unsynced = self.committer.lock().unsynced();
        unsynced.map_or(Ok(()), |unsynced| self.sync(&unsynced))
    }

    fn sync(&self, unsynced: &SyncRange) -> Result<(), StoreError> {
        if let Some(error) = self.status.failed() {
            return Err(error);
        }
        let synced = unsynced.sync().map_err(|error| {
            let error = StoreError::Io(error.to_string());
            self.status.fail(&error);
            self.status.notify_watchers();
            error
        })?;
        self.check_ownership()?;
        self.status.durable.fetch_max(synced.0, Ordering::AcqRel);
        Ok(())
    }

    /// Applies the `sync_on_write` and `ack_sync` options to the requested durability.
    fn effective_durability(&self, requested: Durability) -> Durability {
        match requested {
            Durability::Durable if !self.options.sync_on_write => Durability::Written,
            Durability::Written if self.options.sync_on_write && self.options.ack_sync => {
                Durability::Durable
            }
            unchanged => unchanged,
        }
    }

    fn step(&self) {
        let mut batch = self.write_queue.take(WriteGroup::default());
        if !batch.waiters.is_empty() {
            self.commit_group(&mut batch, true);
        } else if self.write_queue.is_unsynced() {
            // A failure is recorded in the status and reported by the next batch.
            let _ = self.sync_all();
        }
        self.shared_index.run_loads();
    }

    /// Appends all queued writes to the journal and syncs them to disk.
    fn drain(&self) {
        loop {
            let mut batch = {
                // Holding this lock ensures that the ack thread has written or requeued the acks
                // that it took.
                let _committer = self.committer.lock();
                self.write_queue.take(WriteGroup::default())
            };
            if batch.waiters.is_empty() {
                break;
            }
            self.commit_group(&mut batch, true);
        }
        if self.write_queue.is_unsynced() {
            let _ = self.sync_all();
        }
        self.shared_index.run_loads();
    }

    fn checkpoint(&self) -> Result<(), StoreError> {
        if let Some(error) = self.status.failed() {
            return Err(error);
        }
        self.check_ownership()?;
        let mut checkpointer = self.checkpointer.lock();
        let written = checkpointer.checkpoint(
            |lsn| self.wait_until_durable(lsn),
            |error| self.checkpoint_failed(error),
        );
        drop(checkpointer);
        self.status.notify_watchers();
        written
    }

    /// See [`Maintenance::compact`].
    fn compact(&self, pace: impl Fn(&PendingWrite) -> bool) -> bool {
        // A replica fails if it cannot write a record, so it keeps its whole reserve.
        let may_borrow = !self.options.is_replica && self.checkpointer.lock().reuses_segments();
        self.maintenance.compact(may_borrow, pace)
    }

    /// Checks that the active segment and the checkpoint are still in place, so that the next
    /// broker finds everything written so far. Costs two `stat` calls.
    ///
    /// # Errors
    /// Returns an error, and marks the store as failed, if the check fails.
    fn check_ownership(&self) -> Result<(), StoreError> {
        let active = self.committer.lock().active();
        let checked = self.dir_lock.check().and_then(|()| match active {
            Some((path, file)) => self.dir_lock.check_same_file(&*file, &path),
            None => Ok(()),
        });
        checked.map_err(|error| {
            let error = StoreError::Io(error.to_string());
            self.status.fail(&error);
            self.status.notify_watchers();
            error
        })
    }

    /// Converts a checkpoint error to a store error. A non-retryable error marks the store as
    /// failed.
    fn checkpoint_failed(&self, error: &io::Error) -> StoreError {
        let path = Directory::new(&self.options.directory).checkpoint();
        let message = format!("{}: {error}{}", path.display(), io_hint(error));
        if self.crashed.load(Ordering::Acquire) {
            return StoreError::Closed;
        }
        if is_full(error) || is_out_of_handles(error) {
            return StoreError::Full {
                reason: message.into(),
            };
        }
        let error = if error.kind() == io::ErrorKind::InvalidData {
            StoreError::Corrupt {
                location: path.display().to_string(),
                reason: error.to_string(),
            }
        } else {
            StoreError::Io(message)
        };
        self.status.fail(&error);
        error
    }

    /// Blocks until the journal is durable up to `lsn`.
    fn wait_until_durable(&self, lsn: Lsn) -> Result<(), StoreError> {
        while self.status.durable.load(Ordering::Acquire) < lsn.0 {
            if let Some(error) = self.status.failed() {
                return Err(error);
            }
            if self.crashed.load(Ordering::Acquire) {
                return Err(StoreError::Closed);
            }
            // Sync here, because the caller may be the writer thread itself.
            self.sync_all()?;
            if self.status.durable.load(Ordering::Acquire) < lsn.0 {
                // A write in progress on another thread is synced within 100 ms.
                thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(())
    }

    /// Finishes a graceful shutdown after the threads have stopped.
    fn close(&self) {
        if let Err(error) = self.checkpoint() {
            tracing::warn!(%error, "final checkpoint failed; the next startup will take longer");
        }
        if let Err(error) = self.checkpointer.lock().checkpoint.close() {
            tracing::warn!(%error, "checkpoint was not closed cleanly; the next startup will take longer");
        }
        self.abort();
    }

    /// Fails all outstanding requests and releases the directory lock.
    fn abort(&self) {
        let waiters = self.write_queue.take(WriteGroup::default()).waiters;
        Completion::complete_all(
            waiters
                .into_iter()
                .map(|it| (it.completion, Err(StoreError::Closed))),
        );
        self.shared_index.abort();
        self.dir_lock.release();
    }
}

/// Returns the transaction, if any, that must not commit if `operation` cannot be written.
fn invalidated_transaction(operation: &StoreOperation) -> Option<StoreTransaction> {
    match operation {
        StoreOperation::Append { transaction, .. } | StoreOperation::Remove { transaction, .. } => {
            transaction.clone()
        }
        StoreOperation::Rollback(transaction) => Some(transaction.clone()),
        StoreOperation::Prepare(_)
        | StoreOperation::Commit(_)
        | StoreOperation::DeliveryState { .. }
        | StoreOperation::CreateSubscription { .. }
        | StoreOperation::RemoveSubscription(_)
        | StoreOperation::RemoveQueue(_)
        | StoreOperation::PutFact(_)
        | StoreOperation::DeleteFact(_)
        | StoreOperation::SubscriptionOffline { .. } => None,
    }
}

/// Returns `true` if the operations can safely be written ahead of earlier submissions.
///
/// Only non-transacted removals can be reordered. Delivery state updates must stay in order,
/// because each update overwrites the previous state.
fn may_overtake(operations: &[StoreOperation]) -> bool {
    operations.iter().all(|operation| {
        matches!(
            operation,
            StoreOperation::Remove {
                transaction: None,
                ..
            }
        )
    })
}
