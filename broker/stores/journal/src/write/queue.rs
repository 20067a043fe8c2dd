//! The queue of submissions waiting to be written. Queuing never does I/O.

use std::time::Duration;

use corriere_broker_store::{Completion, Durability, StoreError, StoreTransaction};

use super::submission::Submission;
use super::sync::{Condvar, Instant, Mutex, MutexGuard};

/// Maximum time that the writer thread may postpone a write or fsync when no caller is waiting for
/// the result.
pub(crate) const LINGER: Duration = Duration::from_millis(100);

/// Maximum time that an ack stays queued so that it can be written together with the next group
/// commit. Applies only if no caller is waiting for the ack.
const ACK_LINGER: Duration = Duration::from_millis(1);

/// Maximum time that the writer thread spins while waiting for a submission, before it sleeps. A
/// producer that sends in a loop submits its next message faster than a sleeping thread can wake
/// up. The limit includes such a wakeup, because a thread that has slept once would otherwise never
/// spin again.
const MAX_POLL: Duration = Duration::from_micros(250);

/// The records of open transactions are buffered in memory. Once this many bytes are buffered, they
/// are written to the journal without waiting for a commit.
const MAX_STAGED_BYTES: usize = 256 << 10;

/// The queue of submissions waiting to be written to the journal.
///
/// The writer thread takes all queued submissions at once and writes them in one group commit.
///
/// Non-transacted acks need no fsync, so they go into a separate fast-path queue. While the writer
/// thread is blocked in an fsync, a dedicated ack thread can write the fast-path queue instead. The
/// ack thread does so only if a client is waiting for an ack to complete.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    state: Mutex<State>,
    wake_writer: Condvar,
    wake_ack_thread: Condvar,
}

#[derive(Debug, Default)]
struct State {
    queue: WriteGroup,
    fast_path: WriteGroup,
    fast_path_is_awaited: bool,
    /// Time at which the oldest ack in `fast_path` was queued.
    fast_path_since: Option<Instant>,
    /// Whether a caller is waiting for a write in the main queue to complete.
    is_awaited: bool,
    staged_bytes: usize,
    staged_since: Option<Instant>,
    /// Time of the oldest unsynced write.
    unsynced_since: Option<Instant>,
    /// Whether the writer thread is in an fsync.
    is_syncing: bool,
    /// Whether the writer thread should spin before sleeping. Set if its last wait was shorter than
    /// `MAX_POLL`.
    should_poll: bool,
    shutdown: Option<ShutdownMode>,
}

/// The submissions that are written together in one group commit.
#[derive(Debug, Default)]
pub(crate) struct WriteGroup {
    pub(crate) parts: Vec<Submission>,
    /// One waiter per submission, in order. A submission that failed to encode has a waiter but no
    /// entry in `parts`.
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

/// The error for a submission that could not be encoded. It is queued in place of the submission,
/// so that completion callbacks still run in order and the committer can mark the affected
/// transactions as rollback-only.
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
    /// Write the acks that are queued on the fast path.
    WriteAcks,
    /// Commit all queued submissions. If `acks_first` is set, complete the acks before the fsync.
    Write {
        acks_first: bool,
    },
    Sync,
    /// Write the remaining submissions and exit.
    DrainAndExit,
    Exit,
}

impl WriteQueue {
    /// Queues a write. `part` holds its encoded records, and is `None` if encoding failed. If the
    /// queue has been shut down, returns `Err(waiter)` so that the caller can report the failure.
    pub(crate) fn push(&self, waiter: Waiter, part: Option<Submission>) -> Result<(), Waiter> {
        let mut state = self.state.lock();
        if state.shutdown.is_some() {
            return Err(waiter);
        }
        let is_first = state.staged_since.is_none();
        if waiter.durability == Durability::Staged && waiter.rejection.is_none() {
            state.staged_bytes += part.as_ref().map_or(0, Submission::len);
            if is_first {
                state.staged_since = Some(Instant::now());
            }
        } else {
            state.is_awaited = true;
        }
        state.queue.push(waiter, part);
        // The first staged submission wakes the writer thread only so that it starts the timer.
        if is_first || state.is_due() {
            drop(state);
            self.wake_writer.notify_one();
        }
        Ok(())
    }

    /// Adds an acknowledgement to the fast-path queue, whose entries can be written without waiting
    /// for a running fsync. `is_awaited` is `true` if a caller is waiting for the write.
    ///
    /// If the queue has been shut down, returns `Err(waiter)` so that the caller can report the
    /// failure.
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
        if state.fast_path_since.is_some() && !is_awaited {
            return Ok(());
        }
        state.fast_path_since.get_or_insert_with(Instant::now);
        let thread = if state.needs_ack_thread() {
            &self.wake_ack_thread
        } else {
            &self.wake_writer
        };
        drop(state);
        thread.notify_one();
        Ok(())
    }

    /// Removes and returns the acks in the fast-path queue. If `can_write` returns `false`, the
    /// acks stay queued for the next group commit. The caller must hold the committer lock, so that
    /// acks are written in order.
    ///
    /// The ack thread may take acks only while the writer thread is in an fsync. At any other time,
    /// the writer thread may have dequeued earlier acks that must be written first.
    pub(crate) fn take_fast_path(
        &self,
        is_ack_thread: bool,
        can_write: impl FnOnce(&WriteGroup) -> bool,
    ) -> Option<WriteGroup> {
        let mut state = self.state.lock();
        if state.fast_path.waiters.is_empty() || (is_ack_thread && !state.is_syncing) {
            return None;
        }
        state.fast_path_is_awaited = false;
        state.fast_path_since = None;
        let can_write = can_write(&state.fast_path);
        state.is_awaited |= !can_write;
        can_write.then(|| std::mem::take(&mut state.fast_path))
    }

    /// Runs the `sync` closure, which performs the writer thread's fsync. While the closure runs,
    /// the ack thread may write acks to the journal.
    pub(crate) fn while_syncing<T>(&self, sync: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        state.is_syncing = true;
        if state.needs_ack_thread() {
            self.wake_ack_thread.notify_one();
        }
        let result = MutexGuard::unlocked(&mut state, sync);
        state.is_syncing = false;
        result
    }

    /// Blocks until the thread that writes acknowledgements has work to do. Returns `false` if the
    /// queue has been shut down.
    pub(crate) fn wait_for_acks(&self) -> bool {
        let mut state = self.state.lock();
        while state.shutdown.is_none() && !state.needs_ack_thread() {
            self.wake_ack_thread.wait(&mut state);
        }
        state.shutdown.is_none()
    }

    /// Puts submissions that did not fit on disk back at the front of the queue. Unless `retry_now`
    /// is set, they wait for the next group commit or a call to [`WriteQueue::retry`].
    ///
    /// If the queue is shutting down and `retry_now` is false, returns `batch` to the caller
    /// instead.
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
        self.wake_writer.notify_one();
    }

    /// Records an unsynced write, so that the writer thread syncs it within [`LINGER`].
    pub(crate) fn mark_unsynced(&self) {
        let mut state = self.state.lock();
        if state.unsynced_since.is_none() {
            state.unsynced_since = Some(Instant::now());
            self.wake_writer.notify_one();
        }
    }

    /// Cancels the pending background fsync, because the caller is about to sync all writes made so
    /// far.
    pub(crate) fn mark_syncing(&self) {
        self.state.lock().unsynced_since = None;
    }

    pub(crate) fn is_unsynced(&self) -> bool {
        self.state.lock().unsynced_since.is_some()
    }

    /// Removes and returns all queued submissions, ordered with fast-path acks first. The queue
    /// reuses the `empty` argument as its new buffer to avoid an allocation.
    pub(crate) fn take(&self, empty: WriteGroup) -> WriteGroup {
        let mut state = self.state.lock();
        if !state.fast_path.waiters.is_empty() {
            let acks = std::mem::take(&mut state.fast_path);
            state.push_front(acks);
        }
        state.fast_path_is_awaited = false;
        state.fast_path_since = None;
        state.is_awaited = false;
        state.staged_bytes = 0;
        state.staged_since = None;
        std::mem::replace(&mut state.queue, empty)
    }

    /// Blocks until a write or sync is due, or the queue is shut down.
    pub(crate) fn next(&self) -> WriterTask {
        let mut state = self.state.lock();
        let idle_since = Instant::now();
        while state.should_poll
            && !state.is_due()
            && !state.fast_path_is_awaited
            && idle_since.elapsed() < MAX_POLL
        {
            // The producer that this thread has just woken may be waiting for the same core.
            MutexGuard::unlocked(&mut state, std::thread::yield_now);
        }

        loop {
            let sync_at = state.unsynced_since.map(|since| since + LINGER);
            let write_at = state.staged_since.map(|since| since + LINGER);
            let acks_at = state.fast_path_since.map(|since| since + ACK_LINGER);
            let has_passed =
                |deadline: Option<Instant>| deadline.is_some_and(|it| it <= Instant::now());
            match state.shutdown {
                Some(ShutdownMode::Graceful) => return WriterTask::DrainAndExit,
                Some(ShutdownMode::Crash) => return WriterTask::Exit,
                None if has_passed(sync_at) => return WriterTask::Sync,
                None if state.is_due() || has_passed(write_at) => {
                    state.should_poll = idle_since.elapsed() < MAX_POLL;
                    return WriterTask::Write {
                        acks_first: state.fast_path_is_awaited,
                    };
                }
                None if state.fast_path_is_awaited || has_passed(acks_at) => {
                    return WriterTask::WriteAcks;
                }
                None => {}
            }
            match [sync_at, write_at, acks_at].into_iter().flatten().min() {
                Some(deadline) => _ = self.wake_writer.wait_until(&mut state, deadline),
                None => self.wake_writer.wait(&mut state),
            }
        }
    }

    /// Rejects all further submissions and tells the writer and ack threads to exit.
    pub(crate) fn shut_down(&self, mode: ShutdownMode) {
        self.state.lock().shutdown.get_or_insert(mode);
        self.wake_writer.notify_one();
        self.wake_ack_thread.notify_one();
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

    fn needs_ack_thread(&self) -> bool {
        self.is_syncing && self.fast_path_is_awaited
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
