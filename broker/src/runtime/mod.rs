//! The broker runtime, which connects the state machine to the store, the delivery sinks and the clock.
//!
//! The runtime uses flat combining. Callers post inputs to a non-blocking inbox. If no thread is processing
//! the inbox, the caller becomes the *combiner* and passes all posted inputs to the state machine. Only the
//! combiner executes the resulting effects, so they run one at a time and in order. It does not hold the
//! broker lock while executing effects, so sinks and stores can safely call back into the broker.
//!
//! A combiner does a bounded amount of work, so other threads cannot keep it busy indefinitely. The next
//! caller or the timer task picks up the remaining work.

mod combiner;
mod confirmers;
mod effects;
mod inbox;
pub(crate) mod registry;
mod slots;
mod state;
mod timer;
pub(crate) mod vm;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::{hint, thread};

use corriere_core::provider::{Command, ConnectOptions, DeliverySink, ProviderError, Receipt};
use corriere_core::{Clock, Destination, Timestamp};
use tokio::sync::{Notify, oneshot, watch};

use crate::config::BrokerConfig;
use crate::machine::{AdminRequest, ConnectionKey, Input, Machine};
use crate::operation_counts::OperationCounts;
use crate::spill::SpillStore;
use crate::store::{LoadCallback, MessageStore, OpenedStore, StoreError, StoreEvent, StoredId};
use combiner::is_flushing;
use inbox::{Inbox, InboxEvent};
use parking_lot::{Condvar, Mutex, MutexGuard};
use slots::Slots;
use state::{State, StoreState, Work};

/// Number of times a thread tries to take the state lock before it blocks. The spinning lasts about 20 µs in
/// total.
const LOCK_SPIN_ATTEMPTS: usize = 32;
const SPINS_PER_ATTEMPT: usize = 16;

/// The state shared by all handles and connections of a running broker.
#[derive(Debug)]
pub(crate) struct BrokerRuntime {
    name: String,
    clock: Clock,
    store: Arc<dyn MessageStore>,
    opened: OpenedStore,
    /// The value of `WriteBatch::resumes_appends` for the next batch.
    resumes_appends: AtomicBool,
    inbox: Inbox,
    spill: Option<SpillStore>,
    /// Whether a batch was submitted to the store since the last flush.
    needs_flush: AtomicBool,
    /// Number of threads that are flushing the store or are about to.
    active_flushers: AtomicUsize,
    slots: Slots,
    /// The broker state. Threads hold this lock while they dequeue events from the inbox, so that events are
    /// processed in order.
    state: Mutex<State>,
    /// Wakes the timer task when a thread leaves work unfinished or the next timer deadline moves earlier.
    timer_wakeup: Arc<Notify>,
    /// Signalled during shutdown when the last store flush finishes, and again when the store has closed.
    shutdown_progress: Condvar,
    /// The fatal error, if the broker has failed.
    failure: watch::Sender<Option<ProviderError>>,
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
        let machine = Machine::recovered(config, recovered, opened.can_load, clock.now());
        let runtime = Arc::new_cyclic(|weak_self| Self {
            name: name.to_owned(),
            clock,
            store,
            opened,
            resumes_appends: AtomicBool::new(false),
            inbox: Inbox::default(),
            spill,
            needs_flush: AtomicBool::new(false),
            active_flushers: AtomicUsize::new(0),
            slots: Slots::default(),
            state: Mutex::new(State::new(machine)),
            timer_wakeup: Arc::new(Notify::new()),
            shutdown_progress: Condvar::new(),
            failure: watch::Sender::new(None),
            weak_self: weak_self.clone(),
        });
        let mut target = target.lock();
        while let Some(event) = target.1.pop_front() {
            MutexGuard::unlocked(&mut target, || runtime.on_store_event(event));
        }
        target.0 = Some(Arc::downgrade(&runtime));
        drop(target);
        // This first step also expires messages whose expiration passed while the broker was down.
        runtime.post(InboxEvent::Input(Input::StartCleanup));
        Ok(runtime)
    }

    fn on_store_event(&self, event: StoreEvent) {
        match event {
            StoreEvent::Full { reason } => self.post(InboxEvent::Input(Input::StoreFull { reason })),
            StoreEvent::SpaceAvailable => self.post(InboxEvent::Input(Input::StoreSpaceAvailable)),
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
            tracing::error!(broker = self.name, reason, "message store failed; stopping broker");
        }
        self.try_combine();
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock.clone()
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Applies all pending inputs to the state machine, then passes the machine to `read`. The effects of the
    /// inputs are executed later, by the combiner or the timer task.
    pub(crate) fn query<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        let mut state = self.lock();
        self.drain_inbox(&mut state);
        if !state.work_queue.is_empty() {
            self.timer_wakeup.notify_one();
        }
        read(&state.machine)
    }

    pub(crate) fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<ConnectionKey, ProviderError> {
        let connection = {
            let mut state = self.lock();
            // Apply pending closes first, so that their client ids are released.
            self.drain_inbox(&mut state);
            let registered = state.add_connection(options, sink);
            registered.map(|(connection, input)| {
                self.step(&mut state, [input]);
                connection
            })
        };
        self.try_combine();
        connection
    }

    /// Submits a command and returns a receipt that resolves to the command's result.
    pub(crate) fn submit(&self, connection: ConnectionKey, command: Command) -> Receipt {
        if completes_immediately(&command) {
            return self.submit_and_step(connection, command);
        }
        let (confirmer, receipt) = Receipt::pending();
        self.record_delivery(connection, &command);
        self.post(InboxEvent::Command { connection, command, confirmer: Some(confirmer) });
        receipt
    }

    /// Applies a command to the state machine on the calling thread, even if another thread is processing the
    /// inbox. A fast producer would otherwise have to wait for the other thread on every send.
    fn submit_and_step(&self, connection: ConnectionKey, command: Command) -> Receipt {
        let mut state = self.lock();
        self.drain_inbox(&mut state);
        let receipt = match state.begin_inline(connection, command) {
            Ok((request_id, input)) => {
                self.step(&mut state, [input]);
                state.inline_receipt(connection, request_id)
            }
            Err(error) => Receipt::ready(Err(error)),
        };
        drop(state);
        self.try_combine();
        receipt
    }

    /// Submits a fire-and-forget command, whose result is not returned to the caller.
    pub(crate) fn submit_oneway(&self, connection: ConnectionKey, command: Command) {
        self.record_delivery(connection, &command);
        self.post(InboxEvent::Command { connection, command, confirmer: None });
    }

    /// Closes a connection whose last handle was dropped.
    pub(crate) fn disconnect(&self, connection: ConnectionKey) {
        self.post(InboxEvent::Disconnected(connection));
    }

    pub(crate) async fn run_admin_request(
        &self,
        request: AdminRequest,
    ) -> Result<OperationCounts, ProviderError> {
        let (reply, outcome) = oneshot::channel();
        self.post(InboxEvent::Admin { request, reply });
        outcome.await.unwrap_or(Err(ProviderError::ConnectionLost))
    }

    pub(crate) async fn delete_destination(&self, destination: Destination) -> Result<(), ProviderError> {
        let (reply, outcome) = oneshot::channel();
        self.post(InboxEvent::DeleteDestination { destination, reply });
        outcome.await.unwrap_or(Err(ProviderError::ConnectionLost)).map(drop)
    }

    /// Overrides the default prefetch of a queue.
    pub(crate) fn set_prefetch(&self, queue: Destination, prefetch: u32) {
        self.post(InboxEvent::Input(Input::SetPrefetch { queue, prefetch }));
    }

    /// Stops the broker and closes the store once all queued effects have run.
    ///
    /// If called from a sink or store callback while an effect is running, this method returns immediately
    /// and the shutdown continues on a new thread.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        self.drain_inbox(&mut state);
        self.record_in_flight_deliveries(&mut state);
        state.stop(self.stopped_error("shutdown was requested".to_owned()), false);
        registry::unregister(self);
        self.timer_wakeup.notify_one();
        let this_thread = thread::current().id();
        loop {
            drop(state);
            self.try_combine();
            state = self.lock();
            let combiner = self.inbox.combiner();
            if combiner == Some(this_thread) || is_flushing() {
                if let Some(runtime) = self.weak_self.upgrade() {
                    thread::spawn(move || runtime.stop());
                }
                return;
            }
            match state.store_state {
                StoreState::Closed => return,
                StoreState::Open
                    if combiner.is_none() && self.active_flushers.load(Ordering::Acquire) == 0 =>
                {
                    if state.work_queue.is_empty() && self.inbox.len() == 0 {
                        break;
                    }
                }
                StoreState::Open | StoreState::Closing => {
                    self.shutdown_progress.wait(&mut state);
                }
            }
        }
        state.store_state = StoreState::Closing;
        drop(state);
        close_store(&*self.store);
        self.lock().store_state = StoreState::Closed;
        self.shutdown_progress.notify_all();
    }

    /// Disconnects all clients, so that the state machine persists the delivery count of each message that a
    /// client is still processing. The delivery sinks are detached first, so that they receive no further
    /// messages.
    fn record_in_flight_deliveries(&self, state: &mut State) {
        let connections = std::mem::take(&mut state.connections);
        for connection in connections.keys() {
            self.step(state, [Input::Disconnected { connection: *connection }]);
        }
        state.connections = connections;
    }

    /// Stops the broker after a fatal error.
    fn fail(&self, state: &mut State, reason: String) {
        if state.stopped.is_some() {
            return;
        }
        let error = self.stopped_error(reason);
        state.stop(error.clone(), true);
        state.work_queue.push_back(Work::Fail(error));
        registry::unregister(self);
        self.timer_wakeup.notify_one();
    }

    /// Returns a watch channel that receives the error if the broker fails. The channel closes when the
    /// broker is dropped.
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

    fn stopped_error(&self, reason: String) -> ProviderError {
        ProviderError::Stopped { broker: self.name.clone(), reason }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Spin first: the lock is usually held for less time than parking a thread takes.
        for _ in 0..LOCK_SPIN_ATTEMPTS {
            match self.state.try_lock() {
                Some(state) => return state,
                None => (0..SPINS_PER_ATTEMPT).for_each(|_| hint::spin_loop()),
            }
        }
        self.state.lock()
    }
}

/// Starts the spill store if one is configured. Otherwise disables spilling in `config`.
fn start_spill_store(config: &mut BrokerConfig) -> Option<SpillStore> {
    let directory = config.temp_directory.take().filter(|_| config.temp_limit > 0)?;
    let spill = SpillStore::start(&directory, config.temp_limit)
        .inspect_err(|error| tracing::error!(%error, "cannot start the spill thread; spilling is disabled"))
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
    if let Err(error) = store.close() {
        tracing::warn!(%error, "message store was not closed cleanly");
    }
}

/// Returns `true` for transacted sends and non-persistent sends. These commands do not wait for the store or
/// for a delivery.
fn completes_immediately(command: &Command) -> bool {
    matches!(command, Command::Send(send) if send.transaction.is_some() || !send.message.headers().is_persistent())
}

#[cfg(test)]
mod tests;
