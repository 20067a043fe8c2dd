//! A store that tests control.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::mem::take;
use std::sync::Arc;

use corriere_broker_store::{
    Attempt, AttemptSlot, Completion, DispatchMark, LoadCallback, MemoryStore, MessageStore,
    OpenedStore, ScanCallback, ScanRange, StoreError, StoreEvent, StoreOperation, StoreWatcher,
    StoredId, WriteBatch,
};
use corriere_core::Message;
use parking_lot::Mutex;

/// A store that records what the broker asks of it, and that a test can stall, corrupt or make
/// panic.
pub struct FakeStore {
    /// The store that serves the calls. If `None`, the messages are in [`State::messages`].
    inner: Option<Box<dyn MessageStore>>,
    state: Arc<Mutex<State>>,
    /// Not part of the state, because the watcher may call back into the store.
    watcher: Mutex<Option<StoreWatcher>>,
    recording: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    messages: BTreeMap<StoredId, Arc<Message>>,
    corrupt: Option<StoredId>,
    holds_writes: bool,
    held: Vec<Completion>,
    panics_on_write: bool,
    panics_on_attempt: bool,
    calls: Vec<&'static str>,
    attempts: Vec<(AttemptSlot, Option<Attempt>)>,
    loaded: u64,
    scanned: u64,
}

impl FakeStore {
    /// Creates a store that can load the messages that it has written, and that records delivery
    /// attempts.
    #[must_use]
    pub fn in_memory() -> Arc<Self> {
        Self::new(None)
    }

    /// Creates a store that passes each call on to `inner`.
    #[must_use]
    pub fn around(inner: impl MessageStore + 'static) -> Arc<Self> {
        Self::new(Some(Box::new(inner)))
    }

    /// Creates a store that persists nothing and [holds its writes](Self::hold_writes).
    #[must_use]
    pub fn stalled() -> Arc<Self> {
        let store = Self::around(MemoryStore);
        store.hold_writes();
        store
    }

    fn new(inner: Option<Box<dyn MessageStore>>) -> Arc<Self> {
        Arc::new(Self {
            inner,
            state: Arc::default(),
            watcher: Mutex::new(None),
            recording: Arc::default(),
        })
    }

    /// Leaves later writes pending until the test completes them. They never reach an inner store.
    pub fn hold_writes(&self) {
        self.state.lock().holds_writes = true;
    }

    /// Completes the pending writes, and stops holding later ones.
    pub fn resume_writes(&self) {
        self.state.lock().holds_writes = false;
        self.complete_held(&Ok(()));
    }

    /// Returns the number of pending writes.
    #[must_use]
    pub fn held(&self) -> usize {
        self.state.lock().held.len()
    }

    /// Removes the pending writes, which the caller must then complete.
    #[must_use]
    pub fn take_held(&self) -> Vec<Completion> {
        take(&mut self.state.lock().held)
    }

    /// Completes each pending write with `result`.
    pub fn complete_held(&self, result: &Result<(), StoreError>) {
        for completion in self.take_held() {
            completion.complete(result.clone());
        }
    }

    /// Blocks the recording of dispatches and attempts until the guard is dropped.
    pub async fn stall_recording(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.recording.lock().await
    }

    /// Makes every later write panic.
    pub fn panic_on_write(&self) {
        self.state.lock().panics_on_write = true;
    }

    /// Makes the recording of the next delivery attempt panic.
    pub fn panic_on_attempt(&self) {
        self.state.lock().panics_on_attempt = true;
    }

    /// Makes the message `stored` unreadable, instead of any earlier one.
    pub fn corrupt(&self, stored: StoredId) {
        self.state.lock().corrupt = Some(stored);
    }

    /// Reports `event` to the broker. Panics unless a broker has opened this
    /// [in-memory](Self::in_memory) store.
    pub fn emit(&self, event: StoreEvent) {
        self.watcher.lock().as_ref().expect("the store is open")(event);
    }

    /// Returns the calls of `write` and `close`, in order.
    #[must_use]
    pub fn calls(&self) -> Vec<&'static str> {
        self.state.lock().calls.clone()
    }

    /// Returns the recorded delivery attempts, in order.
    #[must_use]
    pub fn attempts(&self) -> Vec<(AttemptSlot, Option<Attempt>)> {
        self.state.lock().attempts.clone()
    }

    /// Returns the number of messages that were written and not removed.
    #[must_use]
    pub fn message_count(&self) -> usize {
        self.state.lock().messages.len()
    }

    /// Returns how many messages and how many index entries the broker has asked for since the last
    /// call.
    #[must_use]
    pub fn take_reads(&self) -> [u64; 2] {
        let mut state = self.state.lock();
        [take(&mut state.loaded), take(&mut state.scanned)]
    }
}

impl State {
    fn apply(&mut self, batch: &WriteBatch) {
        for operation in &batch.operations {
            match operation {
                StoreOperation::Append {
                    stored, message, ..
                } => {
                    self.messages.insert(*stored, Arc::clone(message));
                }
                StoreOperation::Remove { stored, .. } => {
                    self.messages.remove(stored);
                }
                _ => {}
            }
        }
    }

    fn read(&self, stored: StoredId) -> Result<Arc<Message>, StoreError> {
        if self.corrupt == Some(stored) {
            let (location, reason) = ("a file, offset 0".to_owned(), "a bit".to_owned());
            return Err(StoreError::Corrupt { location, reason });
        }
        self.messages
            .get(&stored)
            .cloned()
            .ok_or(StoreError::NotFound { stored })
    }
}

impl MessageStore for FakeStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        if let Some(inner) = &self.inner {
            return inner.open(watcher);
        }
        *self.watcher.lock() = Some(watcher);
        let (state, recording) = (Arc::clone(&self.state), Arc::clone(&self.recording));
        let record_attempt = move |slot: AttemptSlot, attempt: Option<Attempt>| {
            let _recording = recording.blocking_lock();
            let mut state = state.lock();
            let panics = take(&mut state.panics_on_attempt);
            assert!(!panics, "injected store panic");
            state.attempts.push((slot, attempt));
        };
        let recording = Arc::clone(&self.recording);
        let record_dispatches = move |_: &[(u32, DispatchMark)]| drop(recording.blocking_lock());
        Ok(OpenedStore {
            attempts: Some(Box::new(record_attempt)),
            dispatches: Some(Box::new(record_dispatches)),
            can_load: true,
            ..OpenedStore::default()
        })
    }

    fn write(&self, batch: WriteBatch, completion: Completion) {
        let mut state = self.state.lock();
        assert!(!state.panics_on_write, "injected store panic");
        state.calls.push("write");
        if self.inner.is_none() {
            state.apply(&batch);
        }
        if state.holds_writes {
            state.held.push(completion);
            return;
        }
        // The completion may call back into the store.
        drop(state);
        match &self.inner {
            Some(inner) => inner.write(batch, completion),
            None => completion.complete(Ok(())),
        }
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        self.state.lock().loaded += ids.len() as u64;
        match &self.inner {
            Some(inner) => inner.load(ids, completion),
            None => {
                let read = |stored| (stored, self.state.lock().read(stored));
                completion(ids.into_iter().map(read).collect());
            }
        }
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        self.state.lock().scanned += range.sequences.clone().count() as u64;
        let Some(inner) = &self.inner else {
            panic!("unexpected scan of {range:?}")
        };
        inner.scan(range, completion);
    }

    fn close(&self) -> Result<(), StoreError> {
        self.state.lock().calls.push("close");
        match &self.inner {
            Some(inner) => inner.close(),
            None => Ok(()),
        }
    }
}

impl Debug for FakeStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeStore")
            .field("inner", &self.inner)
            .finish_non_exhaustive()
    }
}
