//! The queue of submissions waiting to be written. Queuing never does I/O.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::submission::Submission;
use crate::store::{Completion, Durability, StoreError, StoreTransaction};

/// Maximum time that the writer thread may postpone a write or fsync when no caller is waiting for the
/// result.
pub(crate) const LINGER: Duration = Duration::from_millis(100);

/// The records of open transactions are buffered in memory. Once this many bytes are buffered, they are
/// written to the journal without waiting for a commit.
const MAX_STAGED_BYTES: usize = 256 << 10;

/// The fsync duration below which syncing inline is cheaper than waking the writer thread.
const FAST_SYNC_THRESHOLD: Duration = Duration::from_micros(250);

/// Maximum size in bytes of a group commit that the submitting thread performs inline. The writer thread
/// performs larger commits.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The queue of submissions waiting to be written to the journal.
///
/// Most submissions go into the main queue. Only one thread at a time, the group-commit leader, takes
/// submissions from that queue and writes them. The leader is normally the writer thread. A submitting thread
/// may become the leader if fsyncs are fast and no other thread is writing.
///
/// Non-transacted acknowledgements go into a separate fast-path queue, so that they can be flushed while an
/// fsync is still in progress.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct State {
    queue: WriteGroup,
    fast_path: WriteGroup,
    fast_path_is_awaited: bool,
    /// Whether a caller is waiting for a write in the main queue to complete.
    is_awaited: bool,
    staged_bytes: usize,
    staged_since: Option<Instant>,
    /// Time of the oldest unsynced write.
    unsynced_since: Option<Instant>,
    /// Whether some thread is currently performing a group commit.
    has_leader: bool,
    /// Whether a submitting thread may become the group-commit leader. Set while fsyncs are fast and
    /// uncontended.
    caller_may_lead: bool,
    writer: WriterState,
    shutdown: Option<ShutdownMode>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WriterState {
    #[default]
    Running,
    /// The writer thread is sleeping until the next background write or fsync is due.
    TimedWait,
    /// The writer thread is parked until another thread notifies it.
    Parked,
}

/// The submissions that are written together in one group commit.
#[derive(Debug, Default)]
pub(crate) struct WriteGroup {
    pub(crate) parts: Vec<Submission>,
    /// One waiter per submission, in order. A submission that failed to encode has a waiter but no entry in
    /// `parts`.
    pub(crate) waiters: Vec<Waiter>,
    /// Whether any submission in this `WriteGroup` could not be encoded.
    pub(crate) has_rejected: bool,
}

/// A submission's completion callback and required durability.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) durability: Durability,
    pub(crate) completion: Completion,
    pub(crate) rejection: Option<Box<Rejection>>,
}

/// Records that a submission could not be encoded. The failure passes through the write queue, so that
/// completion callbacks still run in order and the committer can mark the affected transactions as
/// rollback-only.
#[derive(Debug)]
pub(crate) struct Rejection {
    pub(crate) error: StoreError,
    pub(crate) transactions: Vec<StoreTransaction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownMode {
    /// Write all queued submissions before stopping.
    Graceful,
    /// Stop immediately, without writing the queued submissions.
    Crash,
}

/// The writer thread's next action.
#[derive(Debug)]
pub(crate) enum WriterTask {
    Write(WriteGroup),
    Sync,
    /// Write the remaining submissions and exit.
    DrainAndExit,
    Exit,
}

impl WriteQueue {
    /// Appends a submission to the main queue. If the queue has been shut down, returns `Err(waiter)` so that
    /// the caller can report the failure.
    pub(crate) fn push(&self, waiter: Waiter, part: Option<Submission>) -> Result<(), Waiter> {
        let mut state = self.state.lock();
        if state.shutdown.is_some() {
            return Err(waiter);
        }
        if waiter.durability == Durability::Staged && waiter.rejection.is_none() {
            state.staged_bytes += part.as_ref().map_or(0, Submission::len);
            if state.staged_since.is_none() {
                state.staged_since = Some(Instant::now());
            }
        } else {
            state.is_awaited = true;
        }
        state.queue.push(waiter, part);
        Ok(())
    }

    /// Appends an acknowledgement to the fast-path queue. If the queue has been shut down, returns
    /// `Err(waiter)` so that the caller can report the failure.
    pub(crate) fn push_fast_path(
        &self,
        waiter: Waiter,
        part: Submission,
        is_awaited: bool,
    ) -> Result<(), Waiter> {
        let mut state = self.state.lock();
        if state.shutdown.is_some() {
            return Err(waiter);
        }
        state.fast_path.push(waiter, Some(part));
        state.fast_path_is_awaited |= is_awaited;
        Ok(())
    }

    pub(crate) fn has_fast_path(&self) -> bool {
        !self.state.lock().fast_path.waiters.is_empty()
    }

    /// Returns `true` if the fast-path queue holds acks that should be written now. The acks are due if no
    /// group commit is running, or if a caller is waiting for one of them to complete.
    pub(crate) fn is_fast_path_due(&self) -> bool {
        let state = self.state.lock();
        !state.fast_path.waiters.is_empty() && (state.fast_path_is_awaited || !state.has_leader)
    }

    /// Takes all fast path submissions, or returns `None` if there are none.
    pub(crate) fn take_fast_path(&self) -> Option<WriteGroup> {
        let mut state = self.state.lock();
        state.fast_path_is_awaited = false;
        (!state.fast_path.waiters.is_empty()).then(|| std::mem::take(&mut state.fast_path))
    }

    /// Moves the acks in `batch`, which cannot use the fast path, to the front of the main queue. Any acks
    /// still in the fast-path queue are placed directly behind them, to preserve ack order.
    ///
    /// The caller must hold the committer lock.
    pub(crate) fn demote_fast_path(&self, mut batch: WriteGroup) {
        let mut state = self.state.lock();
        state.is_awaited = true;
        batch.append(std::mem::take(&mut state.fast_path));
        state.push_front(batch);
    }

    /// Puts submissions that did not fit on disk back at the front of the queue. They are retried with the
    /// next group commit, or when [`WriteQueue::retry`] is called.
    ///
    /// If the queue is shutting down and `retry_now` is false, returns `batch` to the caller instead.
    pub(crate) fn defer(&self, batch: WriteGroup, retry_now: bool) -> Option<WriteGroup> {
        let mut state = self.state.lock();
        if state.shutdown.is_some() && !retry_now {
            return Some(batch);
        }
        state.is_awaited |= retry_now;
        state.push_front(batch);
        None
    }

    /// Wakes the writer thread to retry queued submissions.
    pub(crate) fn retry(&self) {
        let mut state = self.state.lock();
        state.is_awaited |= !state.queue.waiters.is_empty();
        if state.is_awaited && !state.has_leader && state.writer != WriterState::Running {
            state.writer = WriterState::Running;
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Tries to make the calling thread the group-commit leader. On success, returns the submissions that the
    /// caller must commit. Otherwise returns `None`, and wakes the writer thread if it has work to do.
    pub(crate) fn try_lead(&self) -> Option<WriteGroup> {
        let mut state = self.state.lock();
        let has_staged = state.staged_since.is_some();
        if state.has_leader || state.shutdown.is_some() || !(state.is_due() || has_staged) {
            return None;
        }
        if state.is_due() && state.caller_may_lead && state.queue.is_small() {
            state.has_leader = true;
            return Some(state.take(WriteGroup::default()));
        }
        // If uncommitted transaction data is buffered, also wake a parked writer, so that it starts the timer
        // for writing that data.
        if state.is_due() && state.writer != WriterState::Running || state.writer == WriterState::Parked {
            state.writer = WriterState::Running;
            drop(state);
            self.wake.notify_one();
        }
        None
    }

    /// Releases the group-commit leadership acquired by [`WriteQueue::try_lead`] or [`WriteQueue::next`].
    /// Wakes the writer thread if more submissions are queued.
    ///
    /// If the finished commit contained a single submission, pass the duration of its fsync as
    /// `solo_sync_time`. Otherwise, pass `None`. A short duration allows the next submitting thread to
    /// perform its own write instead of handing the write to the writer thread.
    pub(crate) fn release_leader(&self, solo_sync_time: Option<Duration>) {
        let mut state = self.state.lock();
        state.has_leader = false;
        let is_due = state.is_due();
        if let Some(elapsed) = solo_sync_time {
            state.caller_may_lead = elapsed < FAST_SYNC_THRESHOLD && !is_due;
        } else if is_due {
            state.caller_may_lead = false;
        }
        if (is_due || state.shutdown.is_some()) && state.writer != WriterState::Running {
            state.writer = WriterState::Running;
            drop(state);
            self.wake.notify_one();
        }
    }

    /// Records an unsynced write, so that the writer thread syncs it within [`LINGER`].
    pub(crate) fn mark_unsynced(&self) {
        let mut state = self.state.lock();
        if state.unsynced_since.is_none() {
            state.unsynced_since = Some(Instant::now());
            if state.writer == WriterState::Parked {
                state.writer = WriterState::Running;
                drop(state);
                self.wake.notify_one();
            }
        }
    }

    /// Cancels the pending background fsync, because the caller is about to sync all writes made so far.
    pub(crate) fn mark_syncing(&self) {
        self.state.lock().unsynced_since = None;
    }

    pub(crate) fn is_unsynced(&self) -> bool {
        self.state.lock().unsynced_since.is_some()
    }

    /// Returns `true` if the submissions in the main queue should be written to the journal now.
    pub(crate) fn is_due(&self) -> bool {
        self.state.lock().is_due()
    }

    /// Takes all submissions from the main queue. `empty` becomes the queue's new buffer, which avoids an
    /// allocation.
    pub(crate) fn take(&self, empty: WriteGroup) -> WriteGroup {
        self.state.lock().take(empty)
    }

    /// Blocks until a write or sync is due, or the queue is shut down.
    pub(crate) fn next(&self, empty: WriteGroup) -> WriterTask {
        let mut state = self.state.lock();
        loop {
            match state.shutdown {
                Some(ShutdownMode::Graceful) if !state.has_leader => return WriterTask::DrainAndExit,
                Some(ShutdownMode::Crash) if !state.has_leader => return WriterTask::Exit,
                _ => {}
            }
            let now = Instant::now();
            let staged_due = state.staged_since.map(|since| since + LINGER);
            let sync_due = state.unsynced_since.map(|since| since + LINGER);
            if !state.has_leader {
                if state.is_due() || staged_due.is_some_and(|due| due <= now) {
                    state.has_leader = true;
                    return WriterTask::Write(state.take(empty));
                }
                if sync_due.is_some_and(|due| due <= now) {
                    state.has_leader = true;
                    return WriterTask::Sync;
                }
            }
            let due = [staged_due, sync_due].into_iter().flatten().min();
            match due {
                Some(due) => {
                    state.writer = WriterState::TimedWait;
                    // The deadline may pass while another thread is leader. Wait at least 1 ms to avoid
                    // spinning.
                    let timeout = due.saturating_duration_since(now).max(Duration::from_millis(1));
                    self.wake.wait_for(&mut state, timeout);
                }
                None => {
                    state.writer = WriterState::Parked;
                    self.wake.wait(&mut state);
                }
            }
            state.writer = WriterState::Running;
        }
    }

    /// Rejects all further submissions and tells the writer thread to exit.
    pub(crate) fn shut_down(&self, mode: ShutdownMode) {
        self.state.lock().shutdown.get_or_insert(mode);
        self.wake.notify_all();
    }
}

impl State {
    fn is_due(&self) -> bool {
        self.is_awaited || self.staged_bytes >= MAX_STAGED_BYTES
    }

    fn push_front(&mut self, mut batch: WriteGroup) {
        batch.append(std::mem::take(&mut self.queue));
        self.queue = batch;
    }

    fn take(&mut self, empty: WriteGroup) -> WriteGroup {
        self.is_awaited = false;
        self.staged_bytes = 0;
        self.staged_since = None;
        std::mem::replace(&mut self.queue, empty)
    }
}

impl WriteGroup {
    fn push(&mut self, waiter: Waiter, part: Option<Submission>) {
        self.has_rejected |= waiter.rejection.is_some();
        self.parts.extend(part);
        self.waiters.push(waiter);
    }

    fn append(&mut self, other: Self) {
        self.has_rejected |= other.has_rejected;
        self.parts.extend(other.parts);
        self.waiters.extend(other.waiters);
    }

    /// Returns `true` if these submissions are small enough for the submitting thread to write inline.
    fn is_small(&self) -> bool {
        self.parts.iter().map(Submission::len).sum::<usize>() <= MAX_INLINE_BYTES
    }

    /// Removes all submissions, keeping the allocated capacity.
    pub(crate) fn clear(&mut self) {
        self.parts.clear();
        self.waiters.clear();
        self.has_rejected = false;
        // Release the memory allocated during a burst.
        self.parts.shrink_to(1_024);
        self.waiters.shrink_to(1_024);
    }
}
