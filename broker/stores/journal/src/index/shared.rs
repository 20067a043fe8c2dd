//! Shares the index between threads. The journal writer does not update the index directly.
//! Instead, it adds each written record to a queue. The queued records are applied by the index
//! thread, or by any other thread that locks the index first.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{LoadCallback, ScanCallback, ScanRange, StoreError, StoredId};
use corriere_core::Message;
use corriere_core::collections::LookupMap;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::reader::{Decoded, Span, decode};
use super::{Index, Reference, SizeEstimate};
use crate::format::change::Entry;
use crate::format::lsn::Lsn;
use crate::segments::Segments;

/// Number of queued records at which the index thread is woken.
const WAKE_THRESHOLD_RECORDS: usize = 4_096;

/// Maximum number of journal records waiting to be applied to the index. At this limit, the journal
/// writer applies the records itself so that the queue stays bounded.
const MAX_UNAPPLIED_RECORDS: usize = 65_536;

/// Maximum number of messages to purge from removed subscriptions each time the index is locked.
const PURGE_BATCH_MESSAGES: usize = 1_024;

/// Delay before retrying a message read that failed because the process had too many open files.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A thread-safe wrapper around the index, with one queue for unapplied journal records and another
/// for read requests.
#[derive(Debug)]
pub(crate) struct SharedIndex {
    /// The index state. When both locks are needed, lock `index` before `inbox`.
    index: Mutex<IndexState>,
    inbox: Mutex<Inbox>,
    wake: Condvar,
    segments: Arc<Segments>,
}

/// The index, together with the journal position up to which records have been applied.
#[derive(Debug)]
pub(crate) struct IndexState {
    pub(crate) index: Index,
    /// End LSN of the last batch applied to the index.
    pub(crate) end: Lsn,
    /// The end LSN of the newest segment that the index knows about.
    segments_end: Lsn,
}

#[derive(Debug, Default)]
struct Inbox {
    /// Journal records that have not been applied to the index yet. Each journal write adds its own
    /// `Vec`, so that no entries are copied.
    written: Vec<Vec<Entry>>,
    /// Total number of records in `written`.
    unapplied: usize,
    /// Number of records written since the index thread last ran. Includes records that other
    /// threads have already applied, because the index thread must still wake up to page out the
    /// new index entries.
    unseen: usize,
    end: Lsn,
    /// The estimated size of the index, excluding the queued records that have not been applied to
    /// it yet.
    size: SizeEstimate,
    added: SizeEstimate,
    loads: Vec<ReadRequest>,
    thread_is_idle: bool,
    stopped: bool,
}

pub(crate) enum ReadRequest {
    Load(Vec<StoredId>, LoadCallback),
    Scan(ScanRange, ScanCallback),
}

impl SharedIndex {
    pub(crate) fn new(index: Index, end: Lsn, segments: Arc<Segments>) -> Self {
        let size = index.size();
        Self {
            index: Mutex::new(IndexState {
                index,
                end,
                segments_end: Lsn(0),
            }),
            inbox: Mutex::new(Inbox {
                end,
                size,
                ..Inbox::default()
            }),
            wake: Condvar::new(),
            segments,
        }
    }

    /// Queues newly written journal records to be applied to the index. `end` is the LSN after the
    /// last record. `added` is an upper bound on the resulting growth of the index.
    pub(crate) fn push(&self, entries: Vec<Entry>, end: Lsn, added: SizeEstimate) {
        let mut inbox = self.inbox.lock();
        inbox.unapplied += entries.len();
        inbox.unseen += entries.len();
        inbox.written.push(entries);
        inbox.added += added;
        inbox.end = end;
        let unapplied = inbox.unapplied;
        let wake =
            inbox.unseen >= WAKE_THRESHOLD_RECORDS && std::mem::take(&mut inbox.thread_is_idle);
        drop(inbox);
        if wake {
            self.wake.notify_one();
        }
        if unapplied >= MAX_UNAPPLIED_RECORDS {
            drop(self.lock_current());
        }
    }

    /// Locks the index and applies all queued records. Stops early if an index page cannot be read
    /// for lack of file descriptors. The remaining records then stay queued, and [`Index::check`]
    /// fails until they are applied.
    pub(crate) fn lock_current(&self) -> MutexGuard<'_, IndexState> {
        let mut state = self.index.lock();
        let (written, end, added) = {
            let mut inbox = self.inbox.lock();
            inbox.unapplied = 0;
            (std::mem::take(&mut inbox.written), inbox.end, inbox.added)
        };
        let mut entries = written.into_iter().flatten();
        while let Some(entry) = entries.next() {
            if !state.index.page_in_for(&entry.change, true) {
                let remaining = std::iter::once(entry).chain(entries).collect();
                self.inbox.lock().written.insert(0, remaining);
                return state;
            }
            if entry.lsn >= state.segments_end {
                for segment in self.segments.live() {
                    state.index.add_segment(segment.base);
                    state.segments_end = segment.end();
                }
            }
            state.index.apply_resident(entry);
        }

        state.end = end;
        let mut inbox = self.inbox.lock();
        inbox.added -= added;
        inbox.size = state.index.size();
        drop(inbox);
        state
    }

    /// Like `lock_current`, but first purges the messages of removed subscriptions. Purges in
    /// batches and releases the lock after each batch, so that other threads are not blocked for
    /// long.
    pub(crate) fn lock_purged(&self) -> MutexGuard<'_, IndexState> {
        loop {
            let mut state = self.lock_current();
            if !state.index.purge_orphans(PURGE_BATCH_MESSAGES) {
                return state;
            }
        }
    }

    /// Returns an upper bound on the index size without locking the index.
    pub(crate) fn max_size(&self) -> SizeEstimate {
        let inbox = self.inbox.lock();
        let mut size = inbox.size;
        size += inbox.added;
        size
    }

    /// Removes a reclaimed segment from the index.
    pub(crate) fn forget_segment(&self, base: Lsn) {
        self.index.lock().index.forget_segment(base);
    }

    /// Queues a read request, which [`SharedIndex::run_loads`] executes later. Rejects the request
    /// if the store has stopped.
    pub(crate) fn request(&self, request: ReadRequest) {
        let mut inbox = self.inbox.lock();
        if inbox.stopped {
            drop(inbox);
            reject(request);
            return;
        }
        inbox.loads.push(request);
        inbox.thread_is_idle = false;
        drop(inbox);
        self.wake.notify_one();
    }

    /// Executes all queued requests to load messages from the journal.
    pub(crate) fn run_loads(&self) {
        self.run_loads_with(false);
    }

    fn run_loads_with(&self, may_wait: bool) {
        let loads = std::mem::take(&mut self.inbox.lock().loads);
        for request in loads {
            let (ids, completion) = match request {
                ReadRequest::Load(ids, completion) => (ids, completion),
                ReadRequest::Scan(range, completion) => {
                    let found = loop {
                        let found = self.lock_current().index.scan(&range);
                        if !self.should_retry(&found, may_wait) {
                            break found;
                        }
                    };
                    complete_load(completion, found);
                    continue;
                }
            };
            complete_load(completion, self.load(ids, may_wait));
        }
    }

    fn load(
        &self,
        ids: Vec<StoredId>,
        may_wait: bool,
    ) -> Vec<(StoredId, Result<Arc<Message>, StoreError>)> {
        let found: Vec<_> = {
            let mut state = self.lock_current();
            ids.into_iter()
                .map(|stored| (stored, state.index.locate(stored)))
                .collect()
        };
        let mut span = Span::default();

        // The recipients of one record must share its body, or one request could need many times
        // the memory limit.
        let mut shared = LookupMap::<Lsn, Decoded>::new();
        let messages = found.iter().enumerate().map(|(index, (stored, location))| {
            let mut references = found[index..]
                .iter()
                .map_while(|(_, it)| it.as_ref().ok()?.as_ref());
            let reference = references.next();
            if let Some(Decoded {
                record, original, ..
            }) = reference.and_then(|it| shared.get(&it.lsn))
                && let Ok(copy) = record.copy(original, *stored)
            {
                return (*stored, Ok(copy));
            }
            let decoded =
                reference.and_then(|it| span.message(&self.segments, *stored, it, references));
            let decoded =
                decoded.map_or_else(|| self.read(*stored, location.clone(), may_wait), Ok);
            let copy = decoded.map(|decoded| match reference {
                Some(reference) if decoded.record.is_shared() => {
                    let copy = Arc::clone(&decoded.copy);
                    shared.insert(reference.lsn, decoded);
                    copy
                }
                _ => decoded.copy,
            });
            (*stored, copy)
        });
        messages.collect()
    }

    fn read(
        &self,
        stored: StoredId,
        mut found: Result<Option<Reference>, StoreError>,
        may_wait: bool,
    ) -> Result<Decoded, StoreError> {
        loop {
            while self.should_retry(&found, may_wait) {
                found = self.lock_current().index.locate(stored);
            }
            let reference = found?.ok_or(StoreError::NotFound { stored })?;
            let message = decode(&self.segments, stored, &reference);
            if message.is_ok() {
                return message;
            }
            let is_retryable = self.should_retry(&message, may_wait);
            // The message may have been removed or relocated, and its segment recycled, during the
            // read.
            found = self.lock_current().index.locate(stored);
            if !is_retryable && found == Ok(Some(reference)) {
                return message;
            }
        }
    }

    /// Returns whether to retry a read that produced `result`. A read is retried if it ran out of
    /// file descriptors, `may_wait` is set and the store is not stopping. Sleeps before returning
    /// `true`, so the caller must not hold the index lock.
    fn should_retry<T>(&self, result: &Result<T, StoreError>, may_wait: bool) -> bool {
        may_wait && matches!(result, Err(StoreError::Full { .. })) && self.pause()
    }

    /// Waits before a retry. Returns `false` if the store is stopping.
    fn pause(&self) -> bool {
        let mut inbox = self.inbox.lock();
        if inbox.stopped {
            return false;
        }
        self.wake.wait_for(&mut inbox, RETRY_INTERVAL);
        !inbox.stopped
    }

    /// The main loop of the index thread. It applies queued journal records, serves read requests
    /// and purges the messages of removed subscriptions.
    pub(crate) fn run(&self, page_out: impl Fn()) {
        let mut has_orphans = false;
        loop {
            let mut inbox = self.inbox.lock();
            while inbox.unseen < WAKE_THRESHOLD_RECORDS
                && inbox.loads.is_empty()
                && !inbox.stopped
                && !has_orphans
            {
                inbox.thread_is_idle = true;
                self.wake.wait(&mut inbox);
            }
            inbox.thread_is_idle = false;
            inbox.unseen = 0;
            let stopped = inbox.stopped;
            let has_loads = !inbox.loads.is_empty();
            drop(inbox);
            if has_loads {
                self.run_loads_with(true);
            }
            if stopped {
                return;
            }
            has_orphans = self
                .lock_current()
                .index
                .purge_orphans(PURGE_BATCH_MESSAGES);
            page_out();
        }
    }

    /// Tells the index thread to finish the queued read requests and then exit.
    pub(crate) fn stop(&self) {
        self.inbox.lock().stopped = true;
        self.wake.notify_all();
    }

    /// Makes all queued and future requests to load messages fail.
    pub(crate) fn abort(&self) {
        let loads = {
            let mut inbox = self.inbox.lock();
            inbox.stopped = true;
            std::mem::take(&mut inbox.loads)
        };
        loads.into_iter().for_each(reject);
        self.wake.notify_all();
    }
}

fn reject(request: ReadRequest) {
    match request {
        ReadRequest::Load(ids, completion) => {
            complete_load(
                completion,
                ids.into_iter()
                    .map(|id| (id, Err(StoreError::Closed)))
                    .collect(),
            );
        }
        ReadRequest::Scan(_, completion) => complete_load(completion, Err(StoreError::Closed)),
    }
}

fn complete_load<T>(completion: impl FnOnce(T), messages: T) {
    // A panicking callback must not kill the index thread.
    if catch_unwind(AssertUnwindSafe(|| completion(messages))).is_err() {
        tracing::error!("message load callback panicked");
    }
}

impl fmt::Debug for ReadRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadRequest").finish_non_exhaustive()
    }
}
