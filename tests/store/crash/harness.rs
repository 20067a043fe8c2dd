//! Connects the broker's state machine to a store, simulated clients and the test oracle.
//!
//! The harness replaces the broker runtime. It submits batches, loads messages, records delivery
//! attempts and passes store completions to the state machine. Runs are deterministic, because the
//! harness is single-threaded and takes every step from a pre-generated operation sequence.

mod restart;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use corriere_broker::BrokerConfig;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::{
    Batch, BatchId, ConnectionKey, Effects, Input, Machine, RequestId, SlotUpdate, StepLimits,
};
use corriere_broker_simulation::CrashMode;
use corriere_broker_store::{
    Attempt, AttemptSlot, Completion, MessageStore, OpenedStore, StoreError, StoreEvent,
    StoreOperation, StoredId, WriteBatch,
};
use corriere_core::provider::Command;
use corriere_core::{Message, Timestamp};

use crate::crash::clients::Clients;
use crate::crash::coverage::Coverage;
use crate::crash::describe;
use crate::crash::disk::{Disk, DiskFault, SteppedStore};
use crate::crash::oracle::{CheckResult, Oracle, Violation};
use crate::crash::runner::Crash;
use crate::crash::store_model::StoreModel;

const MAX_TICKS: usize = 10_000;

type LoadResult = (StoredId, Result<Arc<Message>, StoreError>);

/// A completion or event from the store.
#[derive(Debug)]
enum StoreOutput {
    Stored(BatchId, Result<(), StoreError>),
    Loaded(Vec<LoadResult>),
    Scanned(Input),
    Event(StoreEvent),
}

type Inbox = Arc<Mutex<VecDeque<StoreOutput>>>;

/// A batch submitted since the last restart.
#[derive(Debug)]
struct SubmittedBatch {
    id: BatchId,
    step: u64,
    operations: Vec<StoreOperation>,
    outcome: Option<Result<(), StoreError>>,
}

#[derive(Debug)]
pub(crate) struct Harness {
    pub(crate) disk: Box<dyn Disk>,
    store: Box<dyn SteppedStore>,
    shared: Arc<dyn MessageStore>,
    opened: OpenedStore,
    resumes_appends: bool,
    inbox: Inbox,
    config: BrokerConfig,
    limits: StepLimits,
    pub(crate) machine: Machine,
    pub(crate) now: Timestamp,
    wake_at: Option<Timestamp>,
    /// The messages that were parked at the last restart. A parked message has reached the
    /// redelivery limit in a DLQ and is no longer dispatched.
    pub(crate) parked: Vec<corriere_core::MessageId>,
    pub(crate) oracle: Oracle,
    pub(crate) clients: Clients,
    /// The store contents at the last restart.
    base: StoreModel,
    submitted: Vec<SubmittedBatch>,
    /// The delivery attempt records written to the store since the last restart.
    attempt_writes: Vec<AttemptWrite>,
    /// The ids of all messages that the broker ever marked as dispatched in the store. An id stays
    /// in this set after the store clears the mark, because the mark can reappear after a power
    /// failure.
    marked: BTreeSet<StoredId>,
    /// The number of messages that are being loaded from the store.
    loading: usize,
    pub(crate) current_step: u64,
    pub(crate) last_id: u64,
    /// The next scheduled crash, and the number of the disk operation at which it occurs.
    armed: Option<(u64, Crash)>,
    crashes: VecDeque<Crash>,
    /// The kind of crash that `restart` simulates if no crash was scheduled.
    pub(crate) crash_mode: CrashMode,
    /// If `true`, the recovered state is not compared with the store model. Used to test that the
    /// client-side oracle detects bugs on its own.
    pub(crate) clients_only: bool,
    /// A fault to inject at the next restart.
    pub(crate) disk_fault: Option<DiskFault>,
    /// Disk operations that failed before the last restart.
    failures: Vec<String>,
    /// The log of disk operations that the broker performed before the last restart.
    previous_disk_log: Vec<String>,
    /// Whether the store has reported a fatal error.
    pub(crate) has_failed: bool,
    /// Store events since the last restart.
    pub(crate) events: Vec<StoreEvent>,
    pub(crate) log: Vec<String>,
    pub(crate) coverage: Coverage,
}

#[derive(Clone, Copy, Debug)]
struct AttemptWrite {
    slot: AttemptSlot,
    attempt: Option<Attempt>,
}

impl SubmittedBatch {
    fn apply_to(&self, state: &mut StoreModel) {
        // A batch rejected by a full store has no effect, even if later batches succeeded.
        if matches!(self.outcome, Some(Err(StoreError::Full { .. }))) {
            state.reject(&self.operations);
        } else {
            state.apply(&self.operations);
        }
    }
}

impl Harness {
    /// Opens the store on `disk` and recovers a broker from it.
    pub(crate) fn start(
        disk: Box<dyn Disk>,
        config: BrokerConfig,
        limits: StepLimits,
    ) -> Result<Self, Violation> {
        let store = disk
            .open()
            .map_err(|error| Violation(format!("cannot open the store: {error}")))?;
        let shared = store.store();
        let (mut opened, inbox) = open_store(&*shared)?;
        let (recovered, can_load) = (std::mem::take(&mut opened.recovered), opened.can_load);
        let now = Timestamp(1_000_000);
        let machine =
            Machine::recovered(config.clone(), recovered, can_load, now).with_step_limits(limits);
        Ok(Self {
            disk,
            shared,
            store,
            inbox,
            opened,
            resumes_appends: false,
            config,
            limits,
            machine,
            now,
            wake_at: None,
            parked: Vec::new(),
            oracle: Oracle::default(),
            clients: Clients::default(),
            base: StoreModel::default(),
            submitted: Vec::new(),
            attempt_writes: Vec::new(),
            marked: BTreeSet::new(),
            loading: 0,
            current_step: 0,
            last_id: 0,
            armed: None,
            crashes: VecDeque::new(),
            crash_mode: CrashMode::Process,
            clients_only: false,
            disk_fault: None,
            failures: Vec::new(),
            previous_disk_log: Vec::new(),
            has_failed: false,
            events: Vec::new(),
            log: Vec::new(),
            coverage: Coverage::default(),
        })
    }

    /// Returns whether the broker is down, either because the scheduled crash has occurred or
    /// because the store reported a fatal error.
    pub(crate) fn has_crashed(&self) -> bool {
        self.has_failed
            || self
                .armed
                .is_some_and(|(at, _)| self.disk.operations() >= at)
    }

    /// Schedules a sequence of crashes.
    pub(crate) fn crash_at(&mut self, crashes: &[Crash]) {
        self.crashes = crashes.iter().copied().collect();
        self.arm();
    }

    fn arm(&mut self) {
        self.armed = self.crashes.pop_front().map(|crash| {
            let at = self.disk.operations() + crash.operation;
            self.disk.crash_at(at, crash.seed);
            (at, crash)
        });
    }

    /// Cancels all scheduled crashes.
    pub(crate) fn disarm(&mut self) {
        self.disk.crash_at(u64::MAX, 0);
        (self.armed, self.crashes) = (None, VecDeque::new());
    }

    pub(crate) fn command(
        &mut self,
        connection: ConnectionKey,
        command: Command,
    ) -> Result<RequestId, Violation> {
        let request_id = self.next_request_id();
        self.submit(connection, request_id, command)?;
        Ok(request_id)
    }

    pub(crate) fn next_request_id(&mut self) -> RequestId {
        RequestId(self.next_id())
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn submit(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        command: Command,
    ) -> CheckResult {
        self.input(Input::Command {
            connection,
            request_id,
            command,
        })
    }

    pub(crate) fn input(&mut self, input: Input) -> CheckResult {
        if self.has_crashed() {
            return Ok(());
        }
        self.step(input)?;
        self.process_store_output()
    }

    /// Processes all queued completions and events from the store.
    fn process_store_output(&mut self) -> CheckResult {
        loop {
            let output = self
                .inbox
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .pop_front();
            match output {
                None => return Ok(()),
                Some(StoreOutput::Stored(batch, outcome)) => {
                    self.on_batch_completed(batch, outcome)?;
                }
                Some(StoreOutput::Loaded(results)) => {
                    self.loading -= results.len();
                    if !self.has_crashed() {
                        self.coverage.loads += results.len() as u64;
                        self.step(Input::Loaded { messages: results })?;
                    }
                }
                Some(StoreOutput::Scanned(input)) => {
                    self.loading -= 1;
                    if !self.has_crashed() {
                        self.coverage.scans += 1;
                        self.step(input)?;
                    }
                }
                Some(StoreOutput::Event(event)) => {
                    if !self.has_crashed() {
                        self.log.push(format!("    store event {event:?}"));
                        self.events.push(event.clone());
                        self.on_store_event(event)?;
                    }
                }
            }
        }
    }

    fn on_store_event(&mut self, event: StoreEvent) -> CheckResult {
        match event {
            StoreEvent::Full { reason } => {
                self.coverage.full += 1;
                self.step(Input::StoreFull { reason })
            }
            StoreEvent::SpaceAvailable => self.step(Input::StoreSpaceAvailable),
            // A store failure stops the broker.
            _ => {
                self.has_failed = true;
                Ok(())
            }
        }
    }

    fn on_batch_completed(
        &mut self,
        batch: BatchId,
        outcome: Result<(), StoreError>,
    ) -> CheckResult {
        if !self.has_crashed() {
            self.log
                .push(format!("    batch {} completed: {outcome:?}", batch.0));
        }
        let submitted = self
            .submitted
            .iter_mut()
            .find(|submitted| submitted.id == batch)
            .expect("batch was submitted");
        if let Some(before) = submitted.outcome.replace(outcome.clone()) {
            return Err(Violation(format!(
                "{batch:?} completed twice: {before:?}, then {outcome:?}"
            )));
        }

        // Clients never see errors caused by the crash itself.
        if outcome.is_err() && self.has_crashed() {
            return Ok(());
        }
        if self.has_failed {
            return Err(Violation(format!(
                "{batch:?} was confirmed after the store failed"
            )));
        }
        self.step(Input::Stored { batch, outcome })
    }

    /// Applies `input`, and runs the tasks that it leaves.
    fn step(&mut self, input: Input) -> CheckResult {
        self.current_step += 1;
        let effects = self.machine.step(self.now, input);
        self.apply_effects(effects)?;
        for _ in 0..MAX_TICKS {
            if self.has_crashed() || self.wake_at.is_none_or(|time| time > self.now) {
                return Ok(());
            }
            let effects = self.machine.step(self.now, Input::Tick);
            self.apply_effects(effects)?;
        }
        Err(Violation("the machine's tasks do not end".to_owned()))
    }

    fn apply_effects(&mut self, effects: Effects) -> CheckResult {
        self.wake_at = effects.wake_at;
        for SlotUpdate { slot, attempt } in effects.attempts {
            if !self.has_crashed() {
                self.log.push(format!("    attempt {slot:?} {attempt:?}"));
                self.attempt_writes.push(AttemptWrite { slot, attempt });
                self.coverage.attempts += 1;
                self.opened
                    .attempts
                    .as_ref()
                    .expect("the store has an attempt log")(slot, attempt);
            }
        }

        for (slot, mark) in effects.marks {
            if !self.has_crashed() {
                self.marked.extend(mark.ids());
                self.opened
                    .dispatches
                    .as_ref()
                    .expect("the store has a dispatch log")(&[(slot, mark)]);
            }
        }

        self.resumes_appends |= effects.resume_appends;
        for Batch { id, operations, .. } in effects.store {
            if self.has_crashed() {
                continue;
            }
            self.log.push(describe::batch(id.0, &operations));
            self.submitted.push(SubmittedBatch {
                id,
                step: self.current_step,
                operations: operations.clone(),
                outcome: None,
            });
            let inbox = Arc::clone(&self.inbox);
            self.shared.write(
                WriteBatch {
                    resumes_appends: std::mem::take(&mut self.resumes_appends),
                    ..operations.into()
                },
                Completion::new(move |outcome| push(&inbox, StoreOutput::Stored(id, outcome))),
            );
        }

        if !effects.load.is_empty() && !self.has_crashed() {
            self.loading += effects.load.len();
            let inbox = Arc::clone(&self.inbox);
            self.shared.load(
                effects.load,
                Box::new(move |results| push(&inbox, StoreOutput::Loaded(results))),
            );
        }

        for (page, range) in effects.scan {
            if !self.has_crashed() {
                self.loading += 1;
                let inbox = Arc::clone(&self.inbox);
                let completion = move |result| {
                    push(
                        &inbox,
                        StoreOutput::Scanned(Input::Scanned { page, result }),
                    );
                };
                self.shared.scan(range, Box::new(completion));
            }
        }

        if let Some((queue, error @ StoreError::Corrupt { .. })) = effects.quarantined_pages.first()
        {
            return Err(Violation(format!(
                "a page of {queue} does not match the store: {error}"
            )));
        }

        for (connection, batch) in effects.deliveries {
            for dispatch in batch {
                self.log.push(describe::delivery(connection, &dispatch));
                self.deliver(connection, &dispatch)?;
            }
        }

        for (request_id, outcome) in effects.confirmations {
            if let Err(error) = &outcome {
                self.log.push(format!("    t{}: {error}", request_id.0));
            }
            self.oracle.record_response(request_id, outcome)?;
        }
        self.oracle.check_step()?;
        self.check_conservation()
    }

    fn check_conservation(&self) -> CheckResult {
        for destination in self.machine.destinations() {
            let stats = self.machine.stats(&destination).unwrap_or_default();
            if !stats.are_conserved() {
                return Err(Violation(format!("{destination}: {stats:?}")));
            }
        }
        Ok(())
    }

    /// Writes the queued batches and processes their completions.
    pub(crate) fn write(&mut self) -> CheckResult {
        if self.has_crashed() {
            return Ok(());
        }
        self.store.write();
        self.process_store_output()
    }

    pub(crate) fn housekeep(&mut self) -> CheckResult {
        if self.has_crashed() {
            return Ok(());
        }
        self.store.housekeep();
        self.process_store_output()
    }

    pub(crate) fn checkpoint(&mut self) -> CheckResult {
        if self.has_crashed() {
            return Ok(());
        }
        if let Err(error) = self.store.checkpoint() {
            self.log.push(format!("    checkpoint failed: {error}"));
        }
        self.process_store_output()
    }

    /// Advances the simulated clock by `millis`. Whenever the clock reaches a wakeup time requested
    /// by the state machine, applies an `Input::Tick`.
    pub(crate) fn advance(&mut self, millis: u64) -> CheckResult {
        let end = Timestamp(self.now.0 + millis);
        while let Some(wake_at) = self.wake_at.filter(|wake_at| *wake_at <= end)
            && !self.has_crashed()
        {
            self.now = self.now.max(wake_at);
            self.input(Input::Tick)?;
            if self.wake_at == Some(wake_at) {
                break;
            }
        }
        self.now = end;
        self.input(Input::Tick)
    }

    /// Returns whether the store has a batch write or a message read that has not completed.
    pub(crate) fn has_pending_io(&self) -> bool {
        self.loading > 0
            || self
                .submitted
                .iter()
                .any(|submitted| submitted.outcome.is_none())
    }
}

fn push(inbox: &Inbox, output: StoreOutput) {
    inbox
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .push_back(output);
}

fn open_store(store: &dyn MessageStore) -> Result<(OpenedStore, Inbox), Violation> {
    let inbox = Inbox::default();
    let events = Arc::clone(&inbox);
    let opened = store.open(Box::new(move |event| {
        push(&events, StoreOutput::Event(event));
    }));
    Ok((
        opened.map_err(|error| Violation(format!("cannot open the store: {error}")))?,
        inbox,
    ))
}
