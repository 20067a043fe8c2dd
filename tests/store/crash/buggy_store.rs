//! An in-memory store into which bugs can be injected, to verify that the test oracles detect each
//! bug.
//!
//! Unlike `corriere_broker_simulation::FakeStore`, it simulates a disk that crashes and recovers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use corriere_broker_simulation::{CrashMode, Fault};
use corriere_broker_store::{
    Attempt, AttemptSlot, Completion, DispatchMark, Durability, LoadCallback, MessageStore,
    OpenedStore, ScanCallback, ScanRange, StoreError, StoreOperation, StoreWatcher, StoredId,
    WriteBatch,
};
use corriere_core::Message;
use corriere_tests::model::appended_copies;
use corriere_tests::random::Random;

use crate::crash::disk::{Disk, SteppedStore};
use crate::crash::store_model::StoreModel;

/// A bug to inject into a [`BuggyStore`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreBug {
    None,
    /// Loses the last batch in a crash, even if the batch was reported as written.
    LosesLastBatch,
    /// Never writes acknowledgements.
    ForgetsAcknowledgements,
    /// Recovers a message twice.
    Duplicates,
    /// Simulates a torn write: a crash persists only part of the in-flight batch.
    TearsBatches,
    /// Reverses the order of messages.
    Reorders,
    /// Increments a delivery count although no delivery took place.
    OvercountsDeliveries,
    /// Does not flag previously dispatched messages as redelivered during recovery.
    ForgetsDispatches,
    /// Commits open transactions during recovery.
    CommitsOpenTransactions,
    /// Loads messages without their bodies.
    TruncatesBodies,
    /// Loses prepared transactions in a crash.
    ForgetsPrepared,
    /// Reports a batch as complete before writing it.
    ConfirmsEarly,
    /// Stores a topic message for only the first of the durable subscriptions that should receive
    /// it.
    KeepsOneCopy,
    /// Loses durable subscriptions in a crash.
    ForgetsSubscriptions,
    /// Ignores unsubscribes, so deleted durable subscriptions reappear after recovery.
    IgnoresUnsubscribe,
    /// After a crash, restores a recreated durable subscription with its old topic and `no_local`
    /// flag.
    IgnoresRecreate,
    /// Loses the `no_local` flag.
    ForgetsNoLocal,
    /// Loses the selectors of durable subscriptions.
    ForgetsSelectors,
}

pub(crate) const STORE_BUGS: &[StoreBug] = &[
    StoreBug::LosesLastBatch,
    StoreBug::ForgetsAcknowledgements,
    StoreBug::Duplicates,
    StoreBug::TearsBatches,
    StoreBug::Reorders,
    StoreBug::OvercountsDeliveries,
    StoreBug::ForgetsDispatches,
    StoreBug::CommitsOpenTransactions,
    StoreBug::TruncatesBodies,
    StoreBug::ForgetsPrepared,
    StoreBug::ConfirmsEarly,
    StoreBug::KeepsOneCopy,
    StoreBug::ForgetsSubscriptions,
    StoreBug::IgnoresUnsubscribe,
    StoreBug::IgnoresRecreate,
    StoreBug::ForgetsNoLocal,
    StoreBug::ForgetsSelectors,
];

/// An in-memory store with a deliberate bug. It implements both the message store and the [`Disk`]
/// that the store is opened from.
#[derive(Clone, Debug)]
pub(crate) struct BuggyStore {
    bug: StoreBug,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    operations: u64,
    crash: Option<(u64, u64)>,
    has_crashed: bool,
    base: StoreModel,
    messages: BTreeMap<StoredId, Arc<Message>>,
    waiting: Vec<(Vec<StoreOperation>, Completion)>,
    written: Vec<Vec<StoreOperation>>,
    synced: usize,
    attempts: BTreeMap<AttemptSlot, Attempt>,
    marks: BTreeMap<u32, DispatchMark>,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("operations", &self.operations)
            .finish_non_exhaustive()
    }
}

impl BuggyStore {
    pub(crate) fn new(bug: StoreBug) -> Self {
        Self {
            bug,
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Simulates one disk operation. Returns `false` if the scheduled crash occurs at this
    /// operation or has already occurred.
    fn try_operation(&mut self) -> bool {
        if self.has_crashed {
            return false;
        }
        self.operations += 1;
        self.has_crashed = self.crash.is_some_and(|(at, _)| self.operations >= at);
        !self.has_crashed
    }
}

fn crash_error() -> StoreError {
    StoreError::Io("simulated crash".to_owned())
}

impl MessageStore for BuggyStore {
    fn open(&self, _: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let store = self.clone();
        let record = move |slot, attempt| {
            let mut state = store.state();
            if state.try_operation() {
                match attempt {
                    Some(attempt) => state.attempts.insert(slot, attempt),
                    None => state.attempts.remove(&slot),
                };
            }
        };
        let store = self.clone();
        let mark = move |marks: &[_]| {
            let mut state = store.state();
            for &(slot, mark) in marks {
                if state.try_operation() && store.bug != StoreBug::ForgetsDispatches {
                    state.marks.insert(slot, mark);
                }
            }
        };
        Ok(OpenedStore {
            attempts: Some(Box::new(record)),
            can_load: true,
            recovered: self.state().base.recovered(),
            dispatches: Some(Box::new(mark)),
        })
    }

    fn write(
        &self,
        WriteBatch {
            operations: batch, ..
        }: WriteBatch,
        completion: Completion,
    ) {
        let mut completion = Some(completion);
        if self.bug == StoreBug::ConfirmsEarly
            && let Some(completion) = completion.take()
        {
            completion.complete(Ok(()));
        }
        let mut state = self.state();
        for operation in &batch {
            state
                .messages
                .extend(appended_copies(operation).map(|(stored, _, message)| (stored, message)));
        }
        state
            .waiting
            .push((batch, completion.unwrap_or_else(|| Completion::new(drop))));
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        let state = self.state();
        let read = |stored| match state.messages.get(&stored) {
            Some(message) if self.bug == StoreBug::TruncatesBodies => {
                Ok(Arc::new(truncate(message)))
            }
            Some(message) => Ok(Arc::clone(message)),
            None => Err(StoreError::NotFound { stored }),
        };
        let found = ids
            .into_iter()
            .map(|stored| (stored, read(stored)))
            .collect();
        drop(state);
        completion(found);
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        let mut model = self.state().base.clone();
        self.state()
            .written
            .iter()
            .for_each(|batch| model.apply(batch));
        completion(Ok(model.scan(&range)));
    }

    fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

fn truncate(message: &Message) -> Message {
    let mut truncated = message.clone();
    truncated.clear_body();
    truncated
}

impl SteppedStore for BuggyStore {
    fn store(&self) -> Arc<dyn MessageStore> {
        Arc::new(self.clone())
    }

    fn write(&self) {
        let waiting = std::mem::take(&mut self.state().waiting);
        let mut awaiting_sync = Vec::new();
        for (batch, completion) in waiting {
            let is_written = self.state().try_operation();
            let durability = StoreOperation::durability(&batch);
            self.state().written.push(batch);
            if !is_written {
                if self.bug != StoreBug::TearsBatches {
                    self.state().written.pop();
                }
                completion.complete(Err(crash_error()));
            } else if durability == Durability::Durable {
                awaiting_sync.push(completion);
            } else {
                completion.complete(Ok(()));
            }
        }

        let mut state = self.state();
        let is_synced = state.try_operation();
        if is_synced {
            state.synced = state.written.len();
        }

        drop(state);
        for completion in awaiting_sync {
            completion.complete(if is_synced {
                Ok(())
            } else {
                Err(crash_error())
            });
        }
    }

    fn housekeep(&self) {}

    fn checkpoint(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

impl Disk for BuggyStore {
    fn open(&self) -> Result<Box<dyn SteppedStore>, String> {
        Ok(Box::new(self.clone()))
    }

    fn operations(&self) -> u64 {
        self.state().operations
    }

    fn crash_at(&self, operation: u64, seed: u64) {
        self.state().crash = Some((operation, seed));
    }

    fn crash(&self, mode: CrashMode) -> Box<dyn Disk> {
        let mut state = self.state();
        state.has_crashed = true;
        state.waiting.clear();
        let mut count = match mode {
            CrashMode::Process => state.written.len(),
            CrashMode::OnlySynced => state.synced,
            CrashMode::PowerCut { seed } => {
                let unsynced = (state.written.len() - state.synced) as u64;
                state.synced
                    + usize::try_from(Random::new(seed).below(unsynced + 1))
                        .expect("count fits in usize")
            }
        };
        if self.bug == StoreBug::LosesLastBatch {
            count = count.saturating_sub(1);
        }

        let mut base = state.base.clone();
        for (number, batch) in state.written.iter().take(count).enumerate() {
            let torn = self.bug == StoreBug::TearsBatches
                && number + 1 == count
                && mode != CrashMode::OnlySynced;
            let is_skipped = |operation: &&StoreOperation| {
                self.bug == StoreBug::IgnoresRecreate && base.is_recreated_by(operation)
            };
            let persisted: Vec<_> = batch
                .iter()
                .filter(|operation| !is_skipped(operation))
                .filter_map(|operation| self.apply_bug(operation))
                .collect();
            base.apply(if torn {
                &persisted[..persisted.len() / 2]
            } else {
                &persisted
            });
        }

        match self.bug {
            StoreBug::Duplicates => base.duplicate_last(),
            StoreBug::Reorders => base.reverse_queues(),
            StoreBug::CommitsOpenTransactions => base.commit_all(),
            StoreBug::ForgetsPrepared => base.forget_prepared(),
            _ => {}
        }

        base.restart();
        for attempt in state.attempts.values() {
            let extra = u32::from(self.bug == StoreBug::OvercountsDeliveries);
            base.apply_attempt(attempt.stored, attempt.delivery + extra);
        }

        state
            .marks
            .values()
            .flat_map(|mark| mark.ids())
            .for_each(|stored| base.apply_mark(stored));
        let next = State {
            base,
            messages: state.messages.clone(),
            ..State::default()
        };
        Box::new(Self {
            bug: self.bug,
            state: Arc::new(Mutex::new(next)),
        })
    }

    fn inject_fault(&self, _fault: Fault) {}

    fn set_capacity(&self, _bytes: Option<u64>) {}

    fn bytes(&self) -> u64 {
        0
    }

    fn log(&self) -> Vec<String> {
        Vec::new()
    }
}

impl BuggyStore {
    fn apply_bug(&self, operation: &StoreOperation) -> Option<StoreOperation> {
        let mut persisted = operation.clone();
        match (self.bug, &mut persisted) {
            (StoreBug::ForgetsAcknowledgements, StoreOperation::Remove { .. })
            | (StoreBug::ForgetsSubscriptions, StoreOperation::CreateSubscription { .. })
            | (StoreBug::IgnoresUnsubscribe, StoreOperation::RemoveSubscription(_)) => return None,
            (StoreBug::ForgetsNoLocal, StoreOperation::CreateSubscription { no_local, .. }) => {
                *no_local = false;
            }
            (StoreBug::ForgetsSelectors, StoreOperation::CreateSubscription { selector, .. }) => {
                *selector = None;
            }
            (StoreBug::KeepsOneCopy, StoreOperation::Append { recipients, .. }) => {
                *recipients = recipients[..1].into();
            }
            _ => {}
        }
        Some(persisted)
    }
}
