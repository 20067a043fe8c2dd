//! The state machine with a journal and temporary storage. Unlike the harness of the other crash
//! tests, it does no work per step that grows with the number of messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use corriere_broker::machine::{Batch, ConnectionKey, Input, Machine, RequestId, StepLimits};
use corriere_broker::{BrokerConfig, DestinationStats};
use corriere_broker_simulation::CrashMode;
use corriere_broker_store::{Completion, StoredId};
use corriere_core::provider::{Confirmation, Dispatch, ProviderError};
use corriere_core::{Destination, Message, Timestamp};

use crate::crash::disk::{Disk, JournalDisk, SteppedStore};

pub(super) struct SteppedBroker {
    disk: Box<dyn Disk>,
    store: Box<dyn SteppedStore>,
    config: BrokerConfig,
    limits: StepLimits,
    machine: Machine,
    pub(super) now: Timestamp,
    wake_at: Option<Timestamp>,
    spilled: BTreeMap<StoredId, Arc<Message>>,
    sender: Sender<Input>,
    completions: Receiver<Input>,
    /// The number of completions that the machine has not seen yet.
    pending_io: usize,
    pub(super) deliveries: Vec<(ConnectionKey, Dispatch)>,
    pub(super) confirmations: Vec<(RequestId, Result<Confirmation, ProviderError>)>,
    pub(super) load_count: usize,
    pub(super) spill_count: usize,
}

impl SteppedBroker {
    pub(super) fn new(disk: JournalDisk, config: BrokerConfig, limits: StepLimits) -> Self {
        Self::open(Box::new(disk), config, limits, Timestamp(1_000_000))
    }

    fn open(disk: Box<dyn Disk>, config: BrokerConfig, limits: StepLimits, now: Timestamp) -> Self {
        let store = disk.open().unwrap();
        let opened = store.store().open(Box::new(|_| ())).unwrap();
        let (sender, completions) = channel();
        let mut broker = Self {
            disk,
            store,
            machine: Machine::recovered(config.clone(), opened.recovered, opened.can_load, now)
                .with_step_limits(limits),
            config,
            limits,
            now,
            wake_at: None,
            spilled: BTreeMap::new(),
            sender,
            completions,
            pending_io: 0,
            deliveries: Vec::new(),
            confirmations: Vec::new(),
            load_count: 0,
            spill_count: 0,
        };
        broker.step(Input::Tick);
        broker
    }

    pub(super) fn restart(&mut self, mode: CrashMode) {
        let counts = (self.load_count, self.spill_count);
        *self = Self::open(
            self.disk.crash(mode),
            self.config.clone(),
            self.limits,
            self.now,
        );
        (self.load_count, self.spill_count) = counts;
    }

    /// Returns a function that queues the result of one I/O request.
    fn start_io(&mut self) -> impl FnOnce(Input) + Send + use<> {
        self.pending_io += 1;
        let sender = self.sender.clone();
        // The receiver is gone after a crash.
        move |input| drop(sender.send(input))
    }

    pub(super) fn step(&mut self, input: Input) {
        let (effects, store) = (self.machine.step(self.now, input), self.store.store());
        assert!(effects.quarantined.is_empty(), "{:?}", effects.quarantined);
        self.wake_at = effects.wake_at;
        for Batch { id, operations, .. } in effects.store {
            let complete = self.start_io();
            let completion =
                Completion::new(move |outcome| complete(Input::Stored { batch: id, outcome }));
            store.write(operations.into(), completion);
        }

        if !effects.load.is_empty() {
            self.load_count += effects.load.len();
            let (mut stored, mut spilled) = (Vec::new(), Vec::new());
            for id in effects.load {
                match self.spilled.get(&id) {
                    Some(message) => spilled.push((id, Ok(Arc::clone(message)))),
                    None => stored.push(id),
                }
            }
            let complete = self.start_io();
            let completion = move |loaded: Vec<_>| {
                complete(Input::Loaded {
                    messages: loaded.into_iter().chain(spilled).collect(),
                });
            };
            store.load(stored, Box::new(completion));
        }

        for (page, range) in effects.scan {
            let complete = self.start_io();
            store.scan(
                range,
                Box::new(move |result| complete(Input::Scanned { page, result })),
            );
        }

        if !effects.spill.is_empty() {
            let (written, complete) = (effects.spill.len(), self.start_io());
            self.spill_count += written;
            self.spilled.extend(
                effects
                    .spill
                    .into_iter()
                    .map(|request| (request.id, request.message)),
            );
            complete(Input::Spilled {
                written,
                error: None,
            });
        }

        for id in effects.remove_spilled {
            self.spilled.remove(&id);
        }
        for (connection, batch) in effects.deliveries {
            self.deliveries
                .extend(batch.into_iter().map(|dispatch| (connection, dispatch)));
        }
        self.confirmations.extend(effects.confirmations);
    }

    /// Lets the store work, and passes the results so far to the machine.
    pub(super) fn complete_io(&mut self) {
        self.store.write();
        let inputs: Vec<_> = self.completions.try_iter().collect();
        self.pending_io -= inputs.len();
        for input in inputs {
            self.step(input);
        }
    }

    pub(super) fn has_postponed_work(&self) -> bool {
        self.wake_at.is_some_and(|time| time <= self.now)
    }

    pub(super) fn run_until_idle(&mut self) {
        self.store.housekeep();
        for _ in 0..100_000 {
            self.complete_io();
            if self.has_postponed_work() {
                self.step(Input::Tick);
            } else if self.pending_io == 0 {
                return;
            }
        }
        panic!(
            "the broker is still busy, with {} I/O requests",
            self.pending_io
        );
    }

    /// Makes all completed writes survive a power failure.
    pub(super) fn checkpoint(&self) {
        self.store.checkpoint().unwrap();
    }

    pub(super) fn stats(&self, destination: &Destination) -> DestinationStats {
        self.machine.stats(destination).unwrap_or_default()
    }

    pub(super) fn has_prepared_branch(&self) -> bool {
        !self.machine.in_doubt_branches().is_empty()
    }

    #[track_caller]
    pub(super) fn assert_empty(&self, destination: &Destination) {
        let stats = self.stats(destination);
        assert_eq!((stats.pending, stats.in_flight), (0, 0), "{stats:?}");
        assert_eq!(self.machine.memory_used(), 0, "bytes in memory");
        assert_eq!(self.spilled.len(), 0, "messages in temporary storage");
        assert_eq!(self.machine.pending_writes(), 0, "unfinished writes");
        assert!(!self.has_prepared_branch());
    }
}
