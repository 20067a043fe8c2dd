//! The broker runtime, which connects the state machine to the store, the delivery sinks and the
//! clock.
//!
//! The state machine has no thread of its own. A caller locks the broker state, applies its input
//! and appends the resulting effects to a queue. It then executes the queue, unless another thread
//! is already doing so (see [`executor`]). Effects run in order and outside the lock, so sinks and
//! stores can call back into the broker. Dispatch marks and delivery attempts bypass that queue,
//! because writing them blocks (see [`recorder`]).
//!
//! No file I/O happens under the lock or on a tokio worker, except in [`BrokerRuntime::stop`].

mod ages;
mod effect_queue;
mod effects;
mod executor;
mod pending;
mod recorder;
pub(crate) mod registry;
mod spill;
mod state;
mod timer;
mod work;

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Once, Weak, mpsc};
use std::thread;

use corriere_broker_store::{
    Backup, BackupError, CompletionHint, DiskUsage, LoadCallback, MessageStore, OpenedStore,
    ScanCallback, ScanRange, ScrubStatus, StoreError, StoreEvent, StoredId,
};
use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::{Command, ConnectOptions, DeliverySink, ProviderError, Receipt};
use corriere_core::quota::Ledger;
use corriere_core::time::Moment;
use corriere_core::{Clock, Destination, Message};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tracing::level_filters::LevelFilter;
use tracing::span::EnteredSpan;

use self::spill::SpillStore;
use crate::config::BrokerConfig;
use crate::machine::{AdminRequest, BatchId, ConnectionKey, Input, Location, Machine, RequestId};
use crate::schedule_guard::ScheduleGuard;
use crate::status::operation_counts::OperationCounts;
use corriere_core::internal::ClockInternals;
use state::{State, StoreState};
use work::Work;

/// The maximum number of sends for which `defer_effects` postpones side effects, such as waking
/// consumers. When the limit is reached, the sending thread executes the postponed effects itself.
const MAX_DEFERRED_SENDS: usize = 256;
/// The number of queued effects at which a send's response waits behind them. Otherwise a fast
/// sender could outrun the thread that executes its store writes, and every other client would wait
/// for that backlog.
const MAX_EFFECTS_AHEAD: usize = 2_048;
/// The most store results that one step applies. A group commit can have hundreds of thousands.
const MAX_RESULTS_PER_STEP: usize = 1_024;

/// The state shared by all handles and connections of a running broker.
#[derive(Debug)]
pub(crate) struct BrokerRuntime {
    name: String,
    /// A random number that tells this run from other brokers, and from those before a restart.
    pub(crate) run_id: u32,
    clock: Clock,
    store: Arc<dyn MessageStore>,
    opened: OpenedStore,
    spill: Option<SpillStore>,
    schedule_guard: Option<ScheduleGuard>,
    /// The tokio runtime in which the broker was started. Used to spawn tasks from non-tokio client
    /// threads.
    tasks: Option<Handle>,
    state: Mutex<State>,
    /// Wakes the I/O thread when dispatch marks or delivery attempts are due to be written.
    io_wakeup: mpsc::SyncSender<()>,
    /// Wakes the timer task when a thread leaves work unfinished or the next timer deadline moves
    /// earlier.
    timer_wakeup: Arc<Notify>,
    /// Signalled during shutdown when a thread stops executing effects, and again when the store
    /// has closed.
    shutdown_progress: Condvar,
    /// The fatal error, if the broker has failed.
    failure: watch::Sender<Option<ProviderError>>,
    /// Starts the task in `admin::job_senders`.
    pub(crate) job_senders: Once,
    /// Held by the task in [`ages`].
    age_probes: Arc<tokio::sync::Mutex<()>>,
    /// Weak reference for store callbacks, which must not keep the broker alive.
    weak_self: Weak<BrokerRuntime>,
}

impl BrokerRuntime {
    pub(crate) fn new(
        name: &str,
        mut config: BrokerConfig,
        store: Arc<dyn MessageStore>,
        clock: Clock,
    ) -> Result<Arc<Self>, StoreError> {
        // Events are buffered until the runtime exists.
        let target = Arc::new(Mutex::new((None::<Weak<Self>>, VecDeque::new())));
        let shared_target = Arc::clone(&target);
        let mut opened = store.open(Box::new(move |event| {
            let runtime = match &mut *shared_target.lock() {
                (Some(runtime), _) => runtime.upgrade(),
                (None, buffered) => return buffered.push_back(event),
            };
            if let Some(runtime) = runtime {
                runtime.on_store_event(event);
            }
        }))?;
        let recovered = std::mem::take(&mut opened.recovered);
        let spill = start_spill_store(&mut config);
        let send_timeout = config.send_timeout;
        let schedule_guard = config.schedule_guard.clone();
        let machine = Machine::recovered(config, recovered, opened.can_load, clock.moment());
        let records_deliveries = opened.attempts.is_some() || opened.dispatches.is_some();
        let (io_wakeup, io_wakeups) = mpsc::sync_channel(1);
        let run_id = RandomState::new().hash_one(name) as u32;
        // An operator can still have the number of a connection from before a restart.
        let state = State::new(machine, records_deliveries, send_timeout)
            .with_connections_after(run_id.into());
        let runtime = Arc::new_cyclic(|weak_self| Self {
            name: name.to_owned(),
            run_id,
            clock,
            store,
            opened,
            spill,
            schedule_guard,
            tasks: Handle::try_current().ok(),
            io_wakeup,
            state: Mutex::new(state),
            timer_wakeup: Arc::new(Notify::new()),
            shutdown_progress: Condvar::new(),
            failure: watch::Sender::new(None),
            job_senders: Once::new(),
            age_probes: Arc::default(),
            weak_self: weak_self.clone(),
        });
        if records_deliveries {
            let weak_self = Arc::downgrade(&runtime);
            thread::Builder::new()
                .name("broker-io".to_owned())
                .spawn(move || Self::run_io_thread(&weak_self, &io_wakeups))
                .map_err(|error| {
                    StoreError::Io(format!("cannot start the broker's I/O thread: {error}"))
                })?;
        }

        let mut target = target.lock();
        while let Some(event) = target.1.pop_front() {
            MutexGuard::unlocked(&mut target, || runtime.on_store_event(event));
        }
        target.0 = Some(Arc::downgrade(&runtime));
        drop(target);
        runtime.store.report_reserve();
        // This first step also expires messages whose expiration passed while the broker was down.
        runtime.post(Input::StartCleanup);
        Ok(runtime)
    }

    fn on_store_event(&self, event: StoreEvent) {
        match event {
            StoreEvent::Full { reason } => self.post(Input::StoreFull { reason }),
            StoreEvent::Unavailable { reason } => {
                self.lock().pending.begin_outage();
                self.post(Input::StoreFull { reason });
            }
            StoreEvent::SpaceAvailable => {
                self.lock().pending.end_outage();
                self.post(Input::StoreSpaceAvailable);
            }
            StoreEvent::Reserve { bytes } => self.post(Input::StoreReserve { bytes }),
            StoreEvent::Failed(StoreError::Deposed) => {
                let reason = StoreError::Deposed.to_string();
                tracing::info!(broker = self.name, "{reason}; stopping broker");
                let mut state = self.lock();
                self.fail(&mut state, reason);
                self.run_effects(&mut state);
            }
            StoreEvent::Failed(error) => self.on_store_failure(&error.to_string()),
        }
    }

    fn on_store_failure(&self, reason: &str) {
        let is_first = {
            let mut state = self.lock();
            let is_first = state.stopped.is_none();
            self.fail(&mut state, format!("message store failed: {reason}"));
            is_first
        };
        if is_first {
            tracing::error!(
                broker = self.name,
                reason,
                "message store failed; stopping broker"
            );
        }
        self.run_effects(&mut self.lock());
    }

    /// Passes the result of a store batch to the state machine. Results from the same group commit
    /// are buffered until the last result arrives or they fill a step, and are then applied
    /// together.
    fn on_batch_completed(
        &self,
        batch: BatchId,
        outcome: Result<(), StoreError>,
        hint: CompletionHint,
    ) {
        if let Err(StoreError::Failed { reason }) = &outcome {
            // Stop the broker now, because the store's failure event may arrive later. Otherwise
            // the machine could report a commit as rolled back even though recovery will find it
            // committed.
            self.on_store_failure(reason);
        }
        let mut state = self.lock();
        if hint == CompletionHint::More && state.completed.len() + 1 < MAX_RESULTS_PER_STEP {
            return state.completed.push((batch, outcome));
        }
        self.step(&mut state, Input::Stored { batch, outcome });
        // A thread of the store may wait for that store, which saves each delivery a switch to the
        // I/O thread.
        if Handle::try_current().is_err() && state.work.executor() != Some(thread::current().id()) {
            self.run_effects_and_record(&mut state);
        } else {
            self.run_effects(&mut state);
        }
    }

    /// Applies an input to the state machine and executes its effects.
    pub(crate) fn post(&self, input: Input) {
        let mut state = self.lock();
        self.step(&mut state, input);
        self.run_effects(&mut state);
    }

    /// Applies an input to the state machine and executes its effects. Does nothing if the broker
    /// has been dropped.
    fn post_to(weak_self: &Weak<Self>, input: Input) {
        if let Some(runtime) = weak_self.upgrade() {
            runtime.post(input);
        }
    }

    /// Applies an input to the state machine and queues its effects. Does nothing if the broker has
    /// stopped.
    fn step(&self, state: &mut State, input: Input) {
        self.step_at(state, self.clock.moment(), input);
    }

    fn step_at(&self, state: &mut State, now: Moment, input: Input) {
        if state.stopped.is_some() {
            return;
        }
        let _span = step_span();
        if let Err(panic) = catch_panic_sync(|| state.step(now, input)) {
            self.fail_after_panic(state, &panic);
        }
        if state.wake_at.is_some_and(|wake_at| {
            state
                .timer_deadline
                .is_none_or(|deadline| wake_at < deadline)
        }) {
            // Record the deadline now to avoid waking the timer task twice for it.
            state.timer_deadline = state.wake_at;
            self.timer_wakeup.notify_one();
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn schedule_guard(&self) -> Option<&ScheduleGuard> {
        self.schedule_guard.as_ref()
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock.clone()
    }

    pub(crate) fn now(&self) -> Moment {
        self.clock.moment()
    }

    /// Passes the state machine to `read`, which runs under the broker lock.
    pub(crate) fn query<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.lock().machine)
    }

    /// Charges a recovered scheduled message to its sender, unless the broker has stopped.
    pub(crate) fn charge_recovered_job(&self, ledger: &Ledger, location: Location, job: &Message) {
        let mut state = self.lock();
        if state.stopped.is_none() {
            state.machine.charge_recovered_job(ledger, location, job);
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.lock().stopped.is_some()
    }

    pub(crate) fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<ConnectionKey, ProviderError> {
        let mut state = self.lock();
        let (connection, input) = state.add_connection(options, sink)?;
        self.step(&mut state, input);
        self.run_effects(&mut state);
        Ok(connection)
    }

    /// Checks that the broker is running and that `connection` is open. If `command` is `Close`,
    /// also unregisters the connection.
    pub(crate) fn admit(
        &self,
        connection: ConnectionKey,
        command: &Command,
    ) -> Result<(), ProviderError> {
        self.lock().admit(connection, command)
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &self.tasks {
            tasks.spawn(task);
        }
    }

    /// Submits a command and returns a receipt that resolves to the command's result.
    pub(crate) fn submit(&self, connection: ConnectionKey, command: Command) -> Receipt {
        let mut state = self.lock();
        if let Err(error) = state.admit(connection, &command) {
            return Receipt::ready(Err(error));
        }
        let request_id = state.next_request_id();
        let now = self.clock.moment();
        let (receipt, input) = if completes_immediately(&command) {
            let span = step_span();
            let result = catch_panic_sync(|| {
                state
                    .machine
                    .step_deferred(now, connection, request_id, command)
            });
            drop(span);
            match result {
                Ok(Some(confirmation)) if state.work.pending.len() < MAX_EFFECTS_AHEAD => {
                    self.defer_effects(state);
                    return Receipt::ready(Ok(confirmation));
                }
                Ok(Some(confirmation)) => {
                    let (confirmer, receipt) = Receipt::pending();
                    state
                        .work
                        .pending
                        .push_back(Work::Confirm(confirmer, Ok(confirmation)));
                    (receipt, Input::Tick)
                }
                // The send was blocked or rejected. An empty step collects its effects.
                Ok(None) => (
                    state.pending.insert_blocked(connection, request_id),
                    Input::Tick,
                ),
                Err(panic) => {
                    return Receipt::ready(Err(self.fail_after_panic(&mut state, &panic)));
                }
            }
        } else {
            let receipt = state
                .pending
                .insert(connection, request_id, &command, now.steady);
            (
                receipt,
                Input::Command {
                    connection,
                    request_id,
                    command,
                },
            )
        };

        // The machine and `pending` must compute the same deadline for a send.
        self.step_at(&mut state, now, input);
        self.run_effects(&mut state);
        receipt
    }

    /// Postpones the effects of a send that completed immediately. They run in the timer task or
    /// with the next input, whichever comes first. A burst of sends therefore wakes each consumer
    /// only once.
    fn defer_effects(&self, mut state: MutexGuard<'_, State>) {
        state.deferred_sends += 1;
        if state.deferred_sends >= MAX_DEFERRED_SENDS {
            self.step(&mut state, Input::Tick);
            self.run_effects(&mut state);
        } else if state.deferred_sends == 1 {
            drop(state);
            self.timer_wakeup.notify_one();
        }
    }

    /// Submits a fire-and-forget command, whose result is not returned to the caller.
    pub(crate) fn submit_oneway(&self, connection: ConnectionKey, command: Command) {
        let mut state = self.lock();
        if state.admit(connection, &command).is_ok() {
            self.step(
                &mut state,
                Input::Command {
                    connection,
                    request_id: RequestId::ONE_WAY,
                    command,
                },
            );
            self.run_effects(&mut state);
        }
    }

    /// Closes a connection whose last handle was dropped, and fails its pending commands.
    pub(crate) fn disconnect(&self, connection: ConnectionKey) {
        let mut state = self.lock();
        state.disconnect(connection);
        self.step(&mut state, Input::Disconnected { connection });
        self.run_effects(&mut state);
    }

    pub(crate) async fn run_admin_request(
        &self,
        request: AdminRequest,
    ) -> Result<OperationCounts, ProviderError> {
        self.request(|request_id| Input::Admin {
            request_id,
            request,
        })
        .await
    }

    pub(crate) async fn delete_destination(
        &self,
        destination: Destination,
    ) -> Result<(), ProviderError> {
        self.request(|request_id| Input::DeleteDestination {
            request_id,
            destination,
        })
        .await
        .map(drop)
    }

    /// Runs an admin request and waits for its result. The `input` closure builds the state machine
    /// input from the newly assigned request id.
    async fn request(
        &self,
        input: impl FnOnce(RequestId) -> Input,
    ) -> Result<OperationCounts, ProviderError> {
        let (reply, outcome) = oneshot::channel();
        let request_id = self.lock().begin_admin_request(reply)?;
        self.post(input(request_id));
        outcome.await.unwrap_or(Err(ProviderError::ConnectionLost))
    }

    /// Overrides the default prefetch of a queue.
    pub(crate) fn set_prefetch(&self, queue: Destination, prefetch: u32) {
        self.post(Input::SetPrefetch { queue, prefetch });
    }

    /// Stops the broker and closes the store once all queued effects have run.
    ///
    /// If called from a sink or store callback while an effect is running, this method returns
    /// immediately and the shutdown continues on a new thread.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        self.record_in_flight_deliveries(&mut state);
        state.stop(
            self.stopped_error("shutdown was requested".to_owned()),
            false,
        );
        registry::unregister(self);
        self.timer_wakeup.notify_one();
        if state.work.executor() == Some(thread::current().id()) {
            if let Some(runtime) = self.weak_self.upgrade() {
                thread::spawn(move || runtime.stop());
            }
            return;
        }

        loop {
            match state.store_state {
                StoreState::Closed => return,
                StoreState::Open if state.is_idle() && state.recorder.is_idle() => break,
                StoreState::Open if state.work.executor().is_none() && !state.is_idle() => {
                    self.run_effects(&mut state);
                }
                StoreState::Open if state.recorder.is_due() => {
                    self.run_effects_and_record(&mut state);
                }
                StoreState::Open | StoreState::Closing => self.shutdown_progress.wait(&mut state),
            }
        }

        state.store_state = StoreState::Closing;
        drop(state);
        close_store(&*self.store);
        self.lock().store_state = StoreState::Closed;
        self.shutdown_progress.notify_all();
    }

    /// Disconnects all clients, so that the state machine persists the delivery count of each
    /// message that a client is still processing. The delivery sinks are detached first, so that
    /// they receive no further messages.
    fn record_in_flight_deliveries(&self, state: &mut State) {
        // The marks of prefetched messages stay, because a client that is still open may have seen
        // them.
        state.records_deliveries = false;
        let connections = std::mem::take(&mut state.connections);
        for connection in connections.keys() {
            self.step(
                state,
                Input::Disconnected {
                    connection: *connection,
                },
            );
        }
        state.connections = connections;
    }

    /// Stops the broker after a panic in the state machine, and returns the error for its clients.
    fn fail_after_panic(&self, state: &mut State, panic: &str) -> ProviderError {
        tracing::error!(
            broker = self.name,
            panic,
            "broker panicked and is stopping; this is a bug"
        );
        let reason = format!("internal error (this is a bug): {panic}");
        self.fail(state, reason.clone());
        self.stopped_error(reason)
    }

    /// Stops the broker after a fatal error.
    fn fail(&self, state: &mut State, reason: String) {
        if state.stopped.is_some() {
            return;
        }
        let error = self.stopped_error(reason);
        state.stop(error.clone(), true);
        state.work.pending.push_back(Work::Fail(error));
        registry::unregister(self);
        self.timer_wakeup.notify_one();
    }

    /// Returns a watch channel that receives the error if the broker fails. The channel closes when
    /// the broker is dropped.
    pub(crate) fn failure(&self) -> watch::Receiver<Option<ProviderError>> {
        self.failure.subscribe()
    }

    /// Loads messages from the store or the spill file.
    pub(crate) fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        match &self.spill {
            Some(spill) => spill.load(ids, &self.store, completion),
            None => self.store.load(ids, completion),
        }
    }

    pub(crate) fn store_usage(&self) -> Option<DiskUsage> {
        self.store.disk_usage()
    }

    pub(crate) fn scrub_status(&self) -> Option<ScrubStatus> {
        self.store.scrub_status()
    }

    pub(crate) fn temp_usage(&self) -> Option<DiskUsage> {
        self.spill.as_ref().map(SpillStore::usage)
    }

    /// Begins a backup of the store. This method blocks.
    pub(crate) fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        self.store.backup()
    }

    /// Lists the metadata of stored messages.
    pub(crate) fn scan(&self, range: ScanRange, completion: ScanCallback) {
        self.store.scan(range, completion);
    }

    fn stopped_error(&self, reason: String) -> ProviderError {
        ProviderError::Stopped {
            broker: self.name.clone(),
            reason,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Enters the span of one state machine step. The `bystander` benchmark times these spans.
#[inline]
fn step_span() -> Option<EnteredSpan> {
    // Even a disabled span is expensive if some crate enables the `log` feature of `tracing`.
    if LevelFilter::current() != LevelFilter::TRACE {
        return None;
    }
    Some(tracing::trace_span!("broker_step").entered())
}

/// Starts the spill store if one is configured. Otherwise disables spilling in `config`.
fn start_spill_store(config: &mut BrokerConfig) -> Option<SpillStore> {
    let directory = config
        .temp_directory
        .take()
        .filter(|_| config.temp_limit > 0)?;
    let spill = SpillStore::start(&directory, config.temp_limit)
        .inspect_err(|error| tracing::error!(%error, "cannot start the temporary storage thread; messages will not be spilled to disk"))
        .ok()?;
    config.temp_directory = Some(directory);
    Some(spill)
}

impl Drop for BrokerRuntime {
    fn drop(&mut self) {
        registry::unregister(self);
        self.timer_wakeup.notify_one();
        let state = self.state.get_mut();
        if state.store_state == StoreState::Open {
            // Close on a new thread: this may be a store thread, which cannot join itself.
            let store = Arc::clone(&self.store);
            thread::spawn(move || close_store(&*store));
        }
    }
}

fn close_store(store: &dyn MessageStore) {
    match store.close() {
        Ok(()) | Err(StoreError::Deposed) => {}
        Err(error) => tracing::warn!(%error, "message store was not closed cleanly"),
    }
}

/// Returns whether the result of `command` can be returned directly to the caller, bypassing the
/// effect queue. This is true for transacted and non-persistent sends, because they wait for
/// neither a store write nor a delivery.
fn completes_immediately(command: &Command) -> bool {
    matches!(command, Command::Send(send) if send.transaction.is_some() || !send.message.headers().is_persistent())
}

#[cfg(test)]
mod tests;
