//! Group commit: writes queued submissions and reports a result for each submission.
//!
//! If a transacted write fails, its transaction is marked rollback-only. A later commit or prepare
//! of that transaction is replaced with a rollback.
//!
//! The broker cannot resubmit a non-transacted message removal, such as an ack. If the disk is
//! full, the store therefore keeps the removal queued and retries it after each checkpoint, until
//! the store closes.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corriere_broker_store::fs::{DataFile, is_full};
use corriere_broker_store::{Completion, Durability, StoreError, StoreTransaction};

use super::queue::{Rejection, Waiter, WriteGroup, WriteQueue};
use super::submission::Submission;
use super::writer::{SyncRange, WriteClass, WriteError, WriteResult, Writer};
use crate::checkpoint::reserve::CheckpointReserve;
use crate::directory::Directory;
use crate::format::change::Change;
use crate::format::lsn::Lsn;
use crate::housekeeper::Housekeeper;
use crate::index::SizeEstimate;
use crate::index::shared::SharedIndex;
use crate::options::JournalOptions;
use crate::segments::Segments;
use crate::status::Status;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Performs group commits. The committer is guarded by a mutex, which serialises journal writes.
/// The mutex is released before each fsync, so that acks can be written while the fsync runs.
#[derive(Debug)]
pub(crate) struct Committer {
    writer: Writer,
    context: CommitContext,
    /// Transactions that must roll back because a write failed, each mapped to the write error.
    failed_transactions: HashMap<StoreTransaction, StoreError>,
    /// Failed transactions whose rollback record could not be written yet. The committer retries
    /// writing these records without involving the broker.
    pending_rollbacks: Vec<StoreTransaction>,
    /// When the journal grows past this LSN, the committer asks the housekeeper to preallocate more
    /// spare segments.
    next_spare_check: Lsn,
    /// The time of the last warning about discarded delivery state updates.
    last_discard_warning: Option<Instant>,
}

/// The shared store components that the committer uses.
#[derive(Debug)]
pub(crate) struct CommitContext {
    pub(crate) options: JournalOptions,
    pub(crate) segments: Arc<Segments>,
    pub(crate) index: Arc<SharedIndex>,
    pub(crate) reserve: Arc<CheckpointReserve>,
    pub(crate) write_queue: Arc<WriteQueue>,
    pub(crate) housekeeper: Arc<Housekeeper>,
    pub(crate) status: Arc<Status>,
}

/// The result of a group commit: the completion callbacks to run, and the journal range that still
/// needs an fsync.
#[derive(Debug, Default)]
pub(crate) struct CommitResult {
    /// Completions in submission order, each with its required durability.
    pub(crate) finished: Vec<(Durability, ReadyCompletion)>,
    /// The journal range that must be fsynced before any write that requires durability is reported
    /// as complete.
    pub(crate) unsynced: Option<SyncRange>,
}

/// A completion callback and the write result to pass to it.
#[derive(Debug)]
pub(crate) struct ReadyCompletion {
    pub(crate) completion: Completion,
    pub(crate) outcome: Result<(), StoreError>,
}

enum WriteOutcome {
    Written,
    Full(String),
    Failed(StoreError),
}

impl Committer {
    pub(crate) fn new(writer: Writer, context: CommitContext) -> Self {
        Self {
            writer,
            context,
            failed_transactions: HashMap::new(),
            pending_rollbacks: Vec::new(),
            next_spare_check: Lsn(0),
            last_discard_warning: None,
        }
    }

    /// Writes the submissions in `batch` to the journal as one group commit.
    ///
    /// Submissions that do not fit on disk remain in `batch`. The caller must write a checkpoint to
    /// free space, and then retry those submissions before any newer ones.
    ///
    /// If `is_last_try` is true, submissions that do not fit are rejected instead. The exception is
    /// non-transacted message removals, such as acks: they remain in `batch`, because the broker
    /// cannot resubmit them.
    pub(crate) fn commit(&mut self, batch: &mut WriteGroup, is_last_try: bool) -> CommitResult {
        self.writer
            .advance_durable(Lsn(self.context.status.durable.load(Ordering::Acquire)));
        if let Some(error) = self.context.status.failed() {
            return CommitResult::failed(batch, &error);
        }

        if !batch.has_rejected
            && self.has_no_failed_transactions()
            && self.context.status.send_rejection().is_none()
        {
            match self.write(&batch.parts, WriteClass::Send) {
                WriteOutcome::Written => {
                    let done = batch.waiters.drain(..);
                    return self.build_result(
                        done.map(|waiter| (waiter.durability, waiter.finish(Ok(())))),
                    );
                }
                // A rejection would roll back transactions that the other replicas commit.
                WriteOutcome::Full(reason) if self.context.options.is_replica => {
                    let error = StoreError::Io(reason);
                    self.context.status.fail(&error);
                    return CommitResult::failed(batch, &error);
                }
                // Part of the group may still fit.
                WriteOutcome::Full(_) => {}
                WriteOutcome::Failed(error) => return CommitResult::failed(batch, &error),
            }
        }

        let outcomes = self.write_partial(batch, is_last_try);
        self.write_pending_rollbacks();
        let mut done = Vec::with_capacity(outcomes.len());
        for (waiter, outcome) in std::mem::take(&mut batch.waiters).into_iter().zip(outcomes) {
            match outcome {
                Some(outcome) => done.push((waiter.durability, waiter.finish(outcome))),
                None => batch.waiters.push(waiter),
            }
        }
        self.build_result(done.into_iter())
    }

    /// Returns `true` if the acks in `batch` can be written immediately, even while an fsync is
    /// running. If not, the acks must wait for the next group commit.
    pub(crate) fn can_write_fast_path(&self, batch: &WriteGroup) -> bool {
        let is_healthy = !self.context.status.has_failed() && self.context.status.full().is_none();
        is_healthy
            && self.pending_rollbacks.is_empty()
            && self.writer.fits_active_segment(&batch.parts)
    }

    /// Returns the range of the journal that has been written but not yet synced, if any.
    pub(crate) fn unsynced(&mut self) -> Option<SyncRange> {
        self.writer
            .advance_durable(Lsn(self.context.status.durable.load(Ordering::Acquire)));
        self.begin_sync()
    }

    pub(crate) fn has_no_failed_transactions(&self) -> bool {
        self.failed_transactions.is_empty()
    }

    /// Returns the path and file handle of the segment currently being written.
    pub(crate) fn active(&self) -> Option<(PathBuf, Arc<dyn DataFile>)> {
        self.writer.active()
    }

    fn begin_sync(&self) -> Option<SyncRange> {
        // Later writes are not covered by this sync.
        self.context.write_queue.mark_syncing();
        self.writer.unsynced()
    }

    /// The slow path of `commit`, used when the submissions in `batch` cannot all be written
    /// together.
    ///
    /// Returns one outcome per submission, in order: `Some` if the submission was written or
    /// rejected, or `None` if it did not fit on disk and stays in `batch` for a retry. If
    /// `is_last_try` is `true`, a submission that does not fit is rejected instead, unless it is a
    /// non-transacted removal such as an ack.
    fn write_partial(
        &mut self,
        batch: &mut WriteGroup,
        is_last_try: bool,
    ) -> Vec<Option<Result<(), StoreError>>> {
        let mut outcomes = Vec::with_capacity(batch.waiters.len());
        let mut candidates = Vec::with_capacity(batch.parts.len());
        let mut parts = std::mem::take(&mut batch.parts).into_iter();
        batch.has_rejected = false;
        for (owner, waiter) in batch.waiters.iter_mut().enumerate() {
            outcomes.push(Some(Ok(())));
            if let Some(rejection) = waiter.rejection.take() {
                let Rejection {
                    error,
                    transactions,
                } = *rejection;
                self.mark_failed(transactions, &error);
                outcomes[owner] = Some(Err(error));
            } else {
                candidates.extend(parts.next().map(|part| (Some(owner), part)));
            }
        }

        loop {
            let (mut owners, mut accepted) = self.admit(candidates, &mut outcomes);
            if self.context.status.full().is_some() {
                let parts = owners.into_iter().zip(accepted);
                self.write_using_reserve(parts, &mut outcomes, &mut batch.parts, is_last_try);
                return outcomes;
            }
            let result = match self.write(&accepted, WriteClass::Send) {
                WriteOutcome::Full(mut reason) => {
                    let (written, result) = self.write_prefix(&accepted, &mut reason);
                    owners.drain(..written);
                    accepted.drain(..written);
                    match result {
                        Ok(()) => WriteOutcome::Full(reason),
                        Err(error) => WriteOutcome::Failed(error),
                    }
                }
                result => result,
            };
            match result {
                WriteOutcome::Written => return outcomes,
                WriteOutcome::Full(reason) => {
                    self.context.status.set_full(&reason);
                    self.context.housekeeper.wake(false);
                    candidates = owners.into_iter().zip(accepted).collect();
                }
                WriteOutcome::Failed(error) => {
                    for (owner, part) in owners.into_iter().zip(accepted) {
                        self.fail_part(&part, owner, &error, &mut outcomes);
                    }
                    return outcomes;
                }
            }
        }
    }

    /// Writes submissions while the store is full, using the reserved spare segments if necessary.
    /// Consecutive removals are combined into writes that fit in one segment.
    ///
    /// Each item of `parts` is a submission with the index of its result in `outcomes`, if it has
    /// one. Submissions that do not fit on disk are moved to `deferred`. See [`Self::commit`] for
    /// `is_last_try`.
    fn write_using_reserve(
        &mut self,
        parts: impl Iterator<Item = (Option<usize>, Submission)>,
        outcomes: &mut [Option<Result<(), StoreError>>],
        deferred: &mut Vec<Submission>,
        is_last_try: bool,
    ) {
        let max_run_bytes = self.context.segments.large_threshold();
        let mut parts = parts.peekable();
        let (mut full_reason, mut deferred_move_reason) = (None, None);
        while let Some((owner, part)) = parts.next() {
            let class = if part.is_reserve_copy() {
                WriteClass::ReserveCopy
            } else if part.has_message() {
                WriteClass::Move
            } else {
                WriteClass::Removal
            };
            let mut bytes = part.len() as u64;
            let (mut owners, mut run) = (vec![owner], vec![part]);
            while class == WriteClass::Removal
                && let Some((owner, part)) = parts.next_if(|(_, part)| {
                    !part.has_message() && bytes + part.len() as u64 <= max_run_bytes
                })
            {
                bytes += part.len() as u64;
                owners.push(owner);
                run.push(part);
            }
            // Only non-transacted removals, which may free the space it needs, can overtake a
            // deferred move.
            let may_overtake = |change: &Change| {
                matches!(
                    change,
                    Change::Remove {
                        transaction: None,
                        ..
                    }
                )
            };
            if !run.iter().flat_map(Submission::changes).all(may_overtake) {
                full_reason = full_reason.or(deferred_move_reason.take());
            }
            if full_reason.is_none() && self.discard_excess_page_ins(&mut run) {
                (owners, run) = owners
                    .into_iter()
                    .zip(run)
                    .filter(|(_, part)| part.records() > 0)
                    .unzip();
                if run.is_empty() {
                    continue;
                }
            }
            let result = full_reason
                .clone()
                .map_or_else(|| self.write(&run, class), WriteOutcome::Full);
            let (error, reason) = match result {
                WriteOutcome::Written => continue,
                WriteOutcome::Full(reason) => (
                    StoreError::Full {
                        reason: reason.as_str().into(),
                    },
                    Some(reason),
                ),
                WriteOutcome::Failed(error) => (error, None),
            };
            let can_defer = reason.is_some();
            // A rejected move leaves the message in place, so it does not block later submissions.
            if class == WriteClass::Removal {
                full_reason = reason;
            } else if !is_last_try {
                deferred_move_reason = reason;
            }
            for (owner, part) in owners.into_iter().zip(run) {
                match owner {
                    Some(owner) if can_defer && (!is_last_try || part.must_not_reject()) => {
                        outcomes[owner] = None;
                        deferred.push(part);
                    }
                    owner => self.fail_part(&part, owner, &error, outcomes),
                }
            }
        }
    }

    /// Discards delivery state updates for messages whose index entries are paged out, if the disk
    /// is too full to add those entries to the checkpoint. Returns `true` if any update was
    /// discarded.
    ///
    /// Writing these updates would make checkpoints fail, and deferring them would block later
    /// acks. Either way, consumers could no longer free disk space.
    fn discard_excess_page_ins(&mut self, parts: &mut [Submission]) -> bool {
        let mut added = SizeEstimate::default();
        parts.iter().for_each(|part| added += part.size_estimate());
        let is_update = |change: &Change| matches!(change, Change::DeliveryState { .. });
        // A submission that contains a message can be rejected instead.
        if !parts
            .iter()
            .any(|part| !part.has_message() && part.changes().any(is_update))
            || !self
                .context
                .reserve
                .prepare_page_ins(added)
                .is_err_and(|error| is_full(&error))
        {
            return false;
        }

        let (state, mut has_discarded) = (self.context.index.lock_current(), false);
        // The update of a recurring job must stay atomic with the message that the job delivers.
        for part in parts.iter_mut().filter(|part| !part.has_message()) {
            has_discarded |= part.discard_page_ins(|stored| state.index.find(stored).is_some());
        }

        drop(state);
        if has_discarded
            && self
                .last_discard_warning
                .is_none_or(|it| it.elapsed() >= WARNING_INTERVAL)
        {
            self.last_discard_warning = Some(Instant::now());
            tracing::warn!(
                directory = %self.context.options.directory.display(),
                "disk is full; cannot persist the delivery counts and redelivery delays of some messages in \
                 large backlogs until space is freed"
            );
        }
        has_discarded
    }

    /// Filters `candidates` down to the submissions that may be written, and records an error in
    /// `outcomes` for each rejected submission. The `Option<usize>` that accompanies a submission
    /// is its index in `outcomes`, if it has one.
    ///
    /// A commit or prepare of a rollback-only transaction is replaced with a rollback record.
    fn admit(
        &mut self,
        candidates: Vec<(Option<usize>, Submission)>,
        outcomes: &mut [Option<Result<(), StoreError>>],
    ) -> (Vec<Option<usize>>, Vec<Submission>) {
        let (mut owners, mut accepted) = (
            Vec::with_capacity(candidates.len()),
            Vec::with_capacity(candidates.len()),
        );
        for (owner, part) in candidates {
            let Some(error) = self.rejection_reason(&part) else {
                for change in part.changes() {
                    if let Change::Rollback(transaction) = change {
                        self.clear_failed(transaction);
                    }
                }
                owners.push(owner);
                accepted.push(part);
                continue;
            };
            self.fail_part(&part, owner, &error, outcomes);
            for change in part.changes() {
                let ended = match change {
                    // A failed commit ends the transaction. After a failed prepare, a rollback is
                    // still expected.
                    Change::Commit(transaction) => self.clear_failed(transaction),
                    Change::Prepare(xid) => Some(StoreTransaction::Xa(xid.clone())),
                    _ => None,
                };
                if let Some(rollback) = ended.and_then(|id| {
                    Submission::rollback(id, self.context.segments.large_threshold())
                }) {
                    owners.push(None);
                    accepted.push(rollback);
                }
            }
        }
        (owners, accepted)
    }

    fn rejection_reason(&self, part: &Submission) -> Option<StoreError> {
        let transaction_error = |change: &Change| match change {
            Change::Rollback(_) => None,
            _ => self
                .failed_transactions
                .get(&transaction_of(change)?)
                .cloned(),
        };
        let full = if part.is_send() {
            self.context.status.send_rejection()
        } else {
            None
        };
        if let Some(full) = &full {
            self.context.status.reject_sends(full);
        }
        full.or_else(|| part.changes().find_map(transaction_error))
    }

    fn fail_part(
        &mut self,
        part: &Submission,
        owner: Option<usize>,
        error: &StoreError,
        outcomes: &mut [Option<Result<(), StoreError>>],
    ) {
        self.mark_failed(part.changes().filter_map(invalidated_transaction), error);
        for change in part.changes() {
            if let Change::Rollback(transaction) = change
                && !self.pending_rollbacks.contains(transaction)
            {
                self.pending_rollbacks.push(transaction.clone());
            }
        }
        if let Some(outcome) = owner.and_then(|owner| outcomes.get_mut(owner)) {
            *outcome = Some(Err(error.clone()));
        }
    }

    /// Retries writing the rollback records that could not be written earlier.
    ///
    /// A transaction id cannot be reused until its rollback record is written, because the delayed
    /// record would abort the new transaction with the same id.
    fn write_pending_rollbacks(&mut self) {
        if self.pending_rollbacks.is_empty() || self.context.status.has_failed() {
            return;
        }
        let rollback = |id: &StoreTransaction| {
            Submission::rollback(id.clone(), self.context.segments.large_threshold())
        };
        let rollbacks: Vec<_> = self.pending_rollbacks.iter().filter_map(rollback).collect();
        if let WriteOutcome::Written = self.write(&rollbacks, WriteClass::Removal) {
            for transaction in std::mem::take(&mut self.pending_rollbacks) {
                self.failed_transactions.remove(&transaction);
            }
        }
    }

    /// Stops tracking a failed transaction whose rollback is about to be written. Returns the
    /// transaction's id, or `None` if it was not marked as failed.
    fn clear_failed(&mut self, transaction: &StoreTransaction) -> Option<StoreTransaction> {
        self.pending_rollbacks
            .retain(|pending_rollbacks| pending_rollbacks != transaction);
        self.failed_transactions
            .remove_entry(transaction)
            .map(|(id, _)| id)
    }

    fn mark_failed(
        &mut self,
        transactions: impl IntoIterator<Item = StoreTransaction>,
        error: &StoreError,
    ) {
        for transaction in transactions {
            self.failed_transactions
                .entry(transaction)
                .or_insert_with(|| error.clone());
        }
    }

    /// Writes as many submissions from the front of `parts` as fit on disk. Returns the number
    /// written and any I/O error. If a write runs out of space, `reason` is set to the error
    /// message.
    fn write_prefix(
        &mut self,
        parts: &[Submission],
        reason: &mut String,
    ) -> (usize, Result<(), StoreError>) {
        let mut written = 0;
        let mut count = parts.len() / 2;
        while count > 0 {
            match self.write(&parts[written..][..count], WriteClass::Send) {
                WriteOutcome::Written => written += count,
                WriteOutcome::Full(latest_reason) => {
                    *reason = latest_reason;
                    count /= 2;
                }
                WriteOutcome::Failed(error) => return (written, Err(error)),
            }
            count = count.min(parts.len() - written);
        }
        (written, Ok(()))
    }

    fn write(&mut self, parts: &[Submission], class: WriteClass) -> WriteOutcome {
        let mut added = SizeEstimate::default();
        parts.iter().for_each(|part| added += part.size_estimate());
        // Consumers need the headroom of the checkpoint to drain the store.
        let leaves_headroom = matches!(class, WriteClass::Send | WriteClass::ReserveCopy);
        if let Err(error) = self.context.reserve.admit(added, leaves_headroom) {
            let path = Directory::new(&self.context.options.directory).checkpoint();
            if is_full(&error) {
                return WriteOutcome::Full(format!(
                    "{}: cannot grow the checkpoint file: {error}",
                    path.display()
                ));
            }
            let error = StoreError::Io(format!("{}: {error}", path.display()));
            self.context.status.fail(&error);
            return WriteOutcome::Failed(error);
        }

        let spares = if class == WriteClass::Removal {
            self.context.segments.spares()
        } else {
            0
        };
        match self.writer.write(parts, class) {
            Ok(WriteResult { entries, end }) => {
                self.context.write_queue.mark_unsynced();
                if end > self.next_spare_check {
                    self.request_spares(end);
                }
                if end
                    .0
                    .saturating_sub(self.context.status.checkpointed.load(Ordering::Relaxed))
                    > self.context.options.checkpoint_size
                {
                    self.context.housekeeper.request_checkpoint();
                }
                self.context.index.push(entries, end, added);
                if spares > 0
                    && self.context.segments.spares() < spares.min(Segments::RESERVED_SPARES)
                {
                    // A reserved segment was used. Request a checkpoint to reclaim another before
                    // it is needed.
                    self.context.housekeeper.request_checkpoint();
                }
                WriteOutcome::Written
            }
            Err(WriteError::Full { path, error }) => {
                if class == WriteClass::Send
                    && let [_] = parts
                    && let Err(error) = self.roll_segment(parts)
                {
                    return fail_store(&self.context.status, &error);
                }
                WriteOutcome::Full(format!("{}: {error}", path.display()))
            }
            Err(error @ WriteError::Io { .. }) => fail_store(&self.context.status, &error),
        }
    }

    /// Rolls over to a new segment early, so that a checkpoint can reclaim the current segment.
    /// Does nothing unless this would help the submissions in `parts` fit within the store limit.
    fn roll_segment(&mut self, parts: &[Submission]) -> Result<(), WriteError> {
        if let Some(WriteResult { entries, end }) = self.writer.roll_segment(parts)? {
            self.context.write_queue.mark_unsynced();
            self.context
                .index
                .push(entries, end, SizeEstimate::default());
        }
        Ok(())
    }

    /// Wakes the housekeeper thread to preallocate spare segments. Called once when a new segment
    /// is started, and again when that segment is one-eighth full. `end` is the current end of the
    /// journal.
    fn request_spares(&mut self, end: Lsn) {
        // Subtract 1: the end of a full segment is the base of a segment that does not exist yet.
        let Some(segment) = self.context.segments.containing(Lsn(end.0 - 1)) else {
            return;
        };
        let eighth = Lsn(segment.base.0 + segment.length / 8);
        self.next_spare_check = if end > eighth { segment.end() } else { eighth };
        self.context.housekeeper.wake(end > eighth);
        if self.context.segments.check_limit(1, 0).is_err() {
            // Reclaim space before sends have to block.
            self.context.housekeeper.request_checkpoint();
        }
    }

    fn build_result(
        &self,
        finished: impl Iterator<Item = (Durability, ReadyCompletion)>,
    ) -> CommitResult {
        let finished: Vec<_> = finished.collect();
        let needs_sync = |(durability, finished): &(Durability, ReadyCompletion)| {
            *durability == Durability::Durable && finished.outcome.is_ok()
        };
        let unsynced = if finished.iter().any(needs_sync) {
            self.begin_sync()
        } else {
            None
        };
        CommitResult { finished, unsynced }
    }
}

impl CommitResult {
    /// Merges `later`, the result of a subsequent group commit, into this result.
    pub(crate) fn append(&mut self, later: Self) {
        self.finished.extend(later.finished);
        // The later range covers all unsynced data.
        self.unsynced = later.unsynced.or(self.unsynced.take());
    }

    pub(crate) fn failed(batch: &mut WriteGroup, error: &StoreError) -> Self {
        let fail = |waiter: Waiter| (waiter.durability, waiter.finish(Err(error.clone())));
        Self {
            finished: batch.waiters.drain(..).map(fail).collect(),
            unsynced: None,
        }
    }
}

impl Waiter {
    pub(crate) fn finish(self, outcome: Result<(), StoreError>) -> ReadyCompletion {
        ReadyCompletion {
            completion: self.completion,
            outcome,
        }
    }
}

fn fail_store(status: &Status, error: &WriteError) -> WriteOutcome {
    let error = StoreError::Io(error.to_string());
    status.fail(&error);
    WriteOutcome::Failed(error)
}

fn transaction_of(change: &Change) -> Option<StoreTransaction> {
    match change {
        Change::Commit(transaction) | Change::Rollback(transaction) => Some(transaction.clone()),
        other => other.opened_transaction(),
    }
}

/// Returns the transaction to mark as rollback-only if this change cannot be written. Returns
/// `None` for a commit or prepare, which can be retried.
fn invalidated_transaction(change: &Change) -> Option<StoreTransaction> {
    match change {
        Change::Prepare(_) | Change::Commit(_) => None,
        other => transaction_of(other),
    }
}
