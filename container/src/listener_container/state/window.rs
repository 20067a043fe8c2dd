//! Shares a worker's settlement machine with its handlers, the pool and the shutdown task.
//!
//! The `settlement` module defines the terms *window*, *run*, *output*, *earlier*, *current* and
//! *alone*.

use std::fmt;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use corriere_core::client::{
    Access, BlockedTime, LossWatch, Output, OwnedSession, RunTransaction, SessionOwner,
};
use corriere_core::internal::{ClockInternals, DeliveryInternals, JmsErrorInternals};
use corriere_core::provider::ConsumerProblem;
use corriere_core::{Delivery, JmsError, Message, MessageId, Session};
use corriere_templates::send_middleware::Outputs;
use corriere_templates::telemetry::SendObservation;
use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::Span;

use crate::listener::{BoxFuture, Bypass, Invocation, ListenerError, ListenerThread};
use crate::listener_container::failure::Refusal;
use crate::listener_container::retries::attempt::FailedAttempt;
use crate::settlement::{self, Arrival, Custody, Machine, Setup, Turn, Unsettled};

/// How long a handler may block the worker's task while the handler waits for earlier messages. The
/// wait needs a limit, because that same task must settle those messages.
const MAX_BLOCKED_WAIT: Duration = Duration::from_secs(5);
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) type WorkerMachine = Machine<WindowEntry, Output>;

/// All deliveries of a batch, or `None` for a single message.
pub(crate) type Gathered = Option<Arc<Vec<Delivery>>>;

/// The data that a worker keeps about a message or a batch until it has an outcome.
///
/// This value is moved several times for every message, so its rarely used parts are behind
/// pointers.
pub(crate) struct WindowEntry {
    /// The message, or the first one of the batch.
    pub(crate) delivery: Delivery,
    pub(crate) batch: Gathered,
    pub(crate) started_at: Instant,
    /// Set once an operator has asked to cancel the handler. The value says whether the handler has
    /// been cancelled.
    pub(crate) cancellation: Option<watch::Sender<bool>>,
    pub(crate) span: Span,
    /// Tracks whether a blocking handler is still running. `None` for an asynchronous handler.
    pub(crate) thread: Option<Arc<ListenerThread>>,
    /// The finished handler call. It is set when the handler returns, unless the message only needs
    /// an ack. A step that runs user code borrows the call.
    pub(crate) call: Option<Box<Call>>,
    /// The open transaction of the run that begins with this message.
    pub(crate) transaction: Option<Box<RunTransaction>>,
    /// The failed attempt, which is set when the message is released after a failure.
    pub(crate) failed_attempt: Option<Box<FailedAttempt>>,
    /// The details for the log of outcomes and the history. They are set when the handler returns,
    /// if either may need them.
    pub(crate) notes: Option<CallNotes>,
    /// The messages that the call has sent, if the listener keeps a history.
    pub(crate) outputs: Option<Outputs>,
}

impl WindowEntry {
    #[inline]
    pub(crate) fn deliveries(&self) -> &[Delivery] {
        deliveries_of(&self.delivery, &self.batch)
    }

    #[inline]
    pub(crate) fn last_delivery(&self) -> &Delivery {
        self.deliveries().last().unwrap_or(&self.delivery)
    }
}

#[inline]
pub(crate) fn deliveries_of<'a>(first: &'a Delivery, batch: &'a Gathered) -> &'a [Delivery] {
    match batch {
        Some(batch) => batch,
        None => std::slice::from_ref(first),
    }
}

/// What a participant, the error handler and the sender of a request need to know about a handler
/// call.
pub(crate) struct Call {
    pub(crate) invocation: Invocation,
    /// The error of the handler or its participant, until it is resolved.
    pub(crate) error: Option<ListenerError>,
    pub(crate) refusal: Refusal,
    pub(crate) custody: Custody,
    /// The length of the rate limit's hold, if the message keeps its place in the queue until the
    /// hold ends.
    pub(crate) awaited_hold: Option<Duration>,
    /// The resolved error, if the listener may have to record it for a tracked message.
    pub(crate) failure_text: Option<String>,
    pub(crate) reply: Option<SentReply>,
}

/// What the log of outcomes needs to know about a handler call.
pub(crate) struct CallNotes {
    pub(crate) first: Handling,
    /// One entry for each message of a batch. Empty if all equal `first`, to avoid an allocation.
    pub(crate) each: Box<[Handling]>,
    /// The number of this attempt according to a participant, such as a saga. `None` if the broker
    /// counts the attempts.
    pub(crate) attempt: Option<u32>,
    pub(crate) is_dead_letter: bool,
}

/// What had happened to a message when its handler call returned.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Handling {
    Succeeded,
    Bypassed(Bypass),
    /// The application has acknowledged or released the message itself.
    SettledByHandler,
    /// The broker has taken the message back.
    Lost,
}

/// A reply that has been sent. Its span stays open until the incoming message has an outcome.
pub(crate) struct SentReply {
    pub(crate) observation: SendObservation,
    pub(crate) id: MessageId,
    /// The broker's latest error.
    pub(crate) rejection: Option<JmsError>,
    /// Whether the handler has settled the incoming message before it returned the reply.
    pub(crate) is_input_settled: bool,
}

/// A message that a worker is handling or settling.
#[derive(Clone, Debug)]
pub(crate) struct Activity {
    pub(crate) delivery: Delivery,
    pub(crate) started_at: Instant,
    /// Whether the handler has succeeded, so that the message only waits for its reply or commit.
    pub(crate) has_succeeded: bool,
    pub(crate) thread: Option<Arc<ListenerThread>>,
}

/// The unsettled messages of one session.
///
/// Always lock the machine before the session. Never run user code while the machine is locked.
pub(crate) struct Window {
    pub(crate) session: OwnedSession,
    /// Measures the sends that the worker's handlers await.
    pub(crate) blocked_time: BlockedTime,
    machine: Mutex<WorkerMachine>,
    /// Notified when a step has ended.
    changed: Notify,
    cancelled: Notify,
    // Copies of the machine's state, which can be read without the lock. `publish` updates them
    // once the outcomes have been reported.
    has_current: AtomicBool,
    has_earlier: AtomicBool,
    is_broken: AtomicBool,
    task: Task,
    abandoned: Mutex<Vec<Activity>>,
}

/// Lets a waiting operation find out whether the worker's task still runs.
#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_being_polled: AtomicBool,
    /// Whether the task must notify [`Window::changed`] when it next suspends.
    is_probed: AtomicBool,
}

impl Window {
    /// Creates a window that takes over `session`. `setup` describes the session to the machine.
    pub(crate) fn new(session: &Session, setup: impl FnOnce(&OwnedSession) -> Setup) -> Arc<Self> {
        Arc::new_cyclic(|window: &Weak<Self>| {
            let owner: Weak<Self> = window.clone();
            let session = OwnedSession::new(session, owner);
            Self {
                machine: Mutex::new(Machine::new(setup(&session))),
                session,
                blocked_time: BlockedTime::default(),
                changed: Notify::new(),
                cancelled: Notify::new(),
                has_current: AtomicBool::new(false),
                has_earlier: AtomicBool::new(false),
                is_broken: AtomicBool::new(false),
                task: Task::default(),
                abandoned: Mutex::default(),
            }
        })
    }

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, WorkerMachine> {
        self.machine.lock()
    }

    /// Adds a message whose handler is about to start.
    #[inline]
    pub(crate) fn add(&self, entry: WindowEntry, arrival: Arrival) {
        let mut machine = self.lock();
        machine.on_received(entry, arrival);
        self.has_current.store(true, Ordering::Release);
    }

    /// Lets the session and the pool see the machine's state.
    #[inline]
    pub(crate) fn publish(&self, machine: &WorkerMachine) {
        let has_earlier = machine.has_earlier();
        if has_earlier != self.has_earlier() {
            self.session.set_has_earlier(has_earlier);
            self.has_earlier.store(has_earlier, Ordering::Release);
        }
        self.has_current
            .store(machine.has_current(), Ordering::Release);
        self.is_broken.store(machine.is_broken(), Ordering::Release);
    }

    pub(crate) fn notify(&self) {
        self.changed.notify_waiters();
    }

    /// Returns whether the worker is running a handler, or waiting for a message to be settled
    /// before it may receive again (the message is *alone*).
    #[inline]
    pub(crate) fn has_current(&self) -> bool {
        self.has_current.load(Ordering::Acquire)
    }

    /// Returns whether the window has earlier messages: unsettled messages from which the worker
    /// has moved on.
    #[inline]
    pub(crate) fn has_earlier(&self) -> bool {
        self.has_earlier.load(Ordering::Acquire)
    }

    pub(crate) fn is_busy(&self) -> bool {
        // The order of these reads matters. When the worker moves on from a message, `publish` sets
        // `has_earlier` before it clears `has_current`.
        self.has_current() || self.has_earlier()
    }

    #[inline]
    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    /// Waits until `is_ready` returns `true`, checking it again after each step. Cancel safe.
    pub(crate) async fn wait_until(&self, is_ready: impl Fn(&WorkerMachine) -> bool) {
        loop {
            // The future sees every `notify_waiters` call after its creation.
            let changed = self.changed.notified();
            if is_ready(&self.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until all earlier messages have an outcome. Cancel safe.
    pub(crate) async fn flush(&self) {
        self.wait_until(|machine| !machine.has_earlier()).await;
    }

    /// Asks the worker to cancel its handler, if the handler is running for the message `id`.
    ///
    /// Returns `None` unless the handler is running for that message. The returned channel becomes
    /// `true` when the handler has been cancelled, and closes if the handler returns first. If the
    /// handler cannot be cancelled, the error gives the reason.
    pub(crate) fn cancel(&self, id: &str) -> Result<Option<watch::Receiver<bool>>, &'static str> {
        let mut machine = self.lock();
        let is_running = machine
            .unsettled()
            .any(|it| it.is_current && !it.has_succeeded);
        let Some(entry) = machine.newest() else {
            return Ok(None);
        };
        let has_message = entry
            .deliveries()
            .iter()
            .any(|it| it.headers().jms_message_id().as_deref() == Some(id));
        if !is_running || !has_message {
            return Ok(None);
        }

        if entry.thread.is_some() {
            return Err(
                "its handler is a plain `fn`, which cannot be cancelled; restart the instance",
            );
        }
        if entry.batch.is_some() {
            return Err(
                "the message is part of a batch; set `timeout`, which splits a batch that hangs",
            );
        }

        let is_cancelled = entry.cancellation.get_or_insert_default().subscribe();
        self.cancelled.notify_one();
        Ok(Some(is_cancelled))
    }

    /// Tells the callers of [`Self::cancel`] that the current handler has been cancelled.
    pub(crate) fn confirm_cancellation(&self) {
        if let Some(entry) = self.lock().newest()
            && let Some(cancellation) = &entry.cancellation
        {
            cancellation.send_replace(true);
        }
    }

    /// Waits until the current handler must be [cancelled](Self::cancel).
    pub(crate) async fn cancellation(&self) {
        loop {
            self.cancelled.notified().await;
            // The notification may be left over from an earlier message, whose handler had already
            // returned.
            if self
                .lock()
                .newest()
                .is_some_and(|entry| entry.cancellation.is_some())
            {
                return;
            }
        }
    }

    /// Runs `poll`, which polls the worker's task.
    #[inline]
    pub(crate) fn poll_task<T>(&self, waker: &Waker, poll: impl FnOnce() -> T) -> T {
        self.task.is_being_polled.store(true, Ordering::Relaxed);
        let result = poll();
        self.task.is_being_polled.store(false, Ordering::Relaxed);

        // Only an operation that waits for earlier messages probes the task.
        if self.has_earlier() {
            self.task.waker.register(waker);
            if self.task.is_probed.swap(false, Ordering::SeqCst) {
                self.notify();
            }
        }
        result
    }

    /// Returns the oldest of the earlier messages, and the current one.
    pub(crate) fn activities(&self) -> Vec<Activity> {
        // Use a timeout to avoid a deadlock. A provider can call the application's error handler
        // under this lock, and the error handler may ask for the status.
        self.machine
            .try_lock_for(STATUS_TIMEOUT)
            .map_or_default(|machine| activities(machine.unsettled()))
    }

    /// Returns whether the broker has refused an output, and the output is being sent again.
    pub(crate) fn is_resending(&self) -> bool {
        self.machine
            .try_lock_for(STATUS_TIMEOUT)
            .is_some_and(|machine| machine.is_resending())
    }

    /// Returns how long a step of the settlement, or a send that the handler awaits, has been
    /// waiting for the broker's answer.
    pub(crate) fn time_unanswered(&self) -> Duration {
        let now = self.session.session().connection().clock().monotonic();
        let machine = self.machine.try_lock_for(STATUS_TIMEOUT);
        machine
            .map_or(Duration::ZERO, |machine| machine.time_unanswered(now))
            .max(self.blocked_time.present_wait())
    }

    /// Returns whether the provider has stopped taking messages from the broker, because too many
    /// messages are waiting for a retry.
    pub(crate) fn is_full_of_retries(&self) -> bool {
        self.machine
            .try_lock_for(STATUS_TIMEOUT)
            .is_some_and(|_machine| self.session.is_full_of_retries())
    }

    /// Returns whether the provider holds messages back, so that a message that is suspected of
    /// crashing a process can run by itself.
    pub(crate) fn is_isolating(&self) -> bool {
        self.machine
            .try_lock_for(STATUS_TIMEOUT)
            .is_some_and(|_machine| self.session.is_isolating())
    }

    /// Returns what the provider reports about the health of the worker's consumer.
    pub(crate) fn problem(&self) -> Option<ConsumerProblem> {
        let mut machine = self.machine.try_lock_for(STATUS_TIMEOUT)?;
        // Check the connection directly. The worker does not notice a lost connection while it
        // waits for something else, such as the commit of an inbox.
        let watch = machine
            .newest()
            .map(|entry| LossWatch::new(&entry.delivery, entry.last_delivery()));
        if watch.is_some_and(|watch| watch.is_disconnected()) {
            return Some(ConsumerProblem::Down(
                "the connection to the broker was lost".into(),
            ));
        }
        self.session.problem()
    }

    /// Requeues the earlier messages of a worker that has ended, and returns all messages that had
    /// no outcome yet.
    ///
    /// The current message is not requeued. It is left for [`Self::take_abandoned`].
    pub(crate) fn abandon(&self) -> Vec<WindowEntry> {
        let unsettled = {
            let mut machine = self.lock();
            self.unmark_held_ack(&mut machine);
            let unsettled = machine.on_abandoned();
            let earlier = unsettled
                .iter()
                .filter(|it| !it.is_current)
                .map(|it| &it.message.delivery);
            self.session.requeue(earlier, &settlement::interrupted());
            self.publish(&machine);
            unsettled
        };
        self.notify();

        let borrowed = unsettled.iter().map(|it| Unsettled {
            message: &it.message,
            has_succeeded: it.has_succeeded,
            is_current: it.is_current,
        });
        self.abandoned.lock().extend(activities(borrowed));
        unsettled.into_iter().map(|it| it.message).collect()
    }

    /// Lets the machine settle the current message, if its handler has acknowledged it and that ack
    /// is held back. Call this when the handler has ended.
    #[inline]
    pub(crate) fn unmark_held_ack(&self, machine: &mut WorkerMachine) {
        if machine.has_held_ack()
            && let Some(entry) = machine.newest()
        {
            self.session.unmark_held_ack(&entry.delivery);
            if let Some(reply) = entry.call.as_mut().and_then(|call| call.reply.as_mut()) {
                reply.is_input_settled = false;
            }
        }
    }

    /// Returns the activities that [`Self::abandon`] has ended.
    pub(crate) fn take_abandoned(&self) -> Vec<Activity> {
        take(&mut self.abandoned.lock())
    }

    async fn take_turn(&self, operation: &'static str, access: Access) -> Result<(), JmsError> {
        let refuse = |reason: &str| Err(JmsError::illegal_state(operation, reason.to_owned()));
        let waiter = Waiter::begin(self);
        let mut sending = self.session.sending();
        let mut is_probe_due = true;

        loop {
            let changed = self.changed.notified();
            {
                let mut machine = self.lock();
                match machine.take_turn(access) {
                    Turn::Wait => {}
                    Turn::Granted(held) => break sending.submit(0, &held),
                    Turn::Refused => {
                        return refuse(
                            "an earlier message must be redelivered first; this message will follow it",
                        );
                    }
                }
            }

            if Handle::try_current().is_err() {
                changed.await;
                continue;
            }

            // The wait would never end if the handler were blocking the worker's task, as in a
            // `block_on` call.
            if is_probe_due {
                self.task.is_probed.store(true, Ordering::SeqCst);
                self.task.waker.wake();
            }
            let has_timed_out = tokio::time::timeout(MAX_BLOCKED_WAIT, changed)
                .await
                .is_err();
            if has_timed_out && is_probe_due && self.task.is_being_polled.load(Ordering::Relaxed) {
                self.lock().on_thread_blocked();
                return refuse(
                    "the `async` handler blocks its thread, so earlier messages cannot be settled; await the call, or \
                     make the handler a plain `fn`",
                );
            }
            is_probe_due = has_timed_out;
        }

        drop(waiter);
        match sending.rejections().await.pop() {
            Some(rejection) => Err(rejection.error),
            None => Ok(()),
        }
    }
}

fn activities<'a>(unsettled: impl Iterator<Item = Unsettled<&'a WindowEntry>>) -> Vec<Activity> {
    let shown = unsettled
        .enumerate()
        .filter(|(position, it)| *position == 0 || it.is_current);
    let activity = |(_, it): (usize, Unsettled<&WindowEntry>)| Activity {
        delivery: it.message.delivery.clone(),
        started_at: it.message.started_at,
        has_succeeded: it.has_succeeded,
        thread: it.message.thread.clone(),
    };
    shown.map(activity).collect()
}

impl SessionOwner for Window {
    fn hold(&self, bytes: usize, prepare: &mut dyn FnMut() -> Option<Output>) {
        let mut machine = self.lock();
        if machine.can_hold(bytes)
            && let Some(output) = prepare()
        {
            machine.on_output(output, bytes);
        }
    }

    fn replace_held(&self, replace: &mut dyn FnMut() -> Option<Vec<Output>>) {
        let mut machine = self.lock();
        let Some(outputs) = replace() else { return };
        machine.on_outputs_discarded();
        for output in outputs {
            let bytes = output.size();
            machine.on_output(output, bytes);
        }
    }

    fn visit_inputs(&self, visit: &mut dyn FnMut(&Message)) {
        if let Some(entry) = self.lock().newest() {
            for delivery in entry.deliveries() {
                visit(delivery);
            }
        }
    }

    fn hold_ack(&self, is_covered: &dyn Fn(&Delivery) -> bool) -> bool {
        let mut machine = self.lock();
        if !machine.can_hold_ack() {
            return false;
        }
        let Some(current) = machine.unsettled().next_back() else {
            return false;
        };
        let delivery = &current.message.delivery;
        if !is_covered(delivery) || delivery.is_settled() {
            return false;
        }

        if !current.has_succeeded {
            self.session.mark_ack_held(delivery);
        }
        machine.on_ack_held();
        true
    }

    fn try_turn(&self, access: Access) -> bool {
        let mut machine = self.lock();
        !machine.has_held_outputs() && matches!(machine.take_turn(access), Turn::Granted(_))
    }

    fn wait_for_turn(
        &self,
        operation: &'static str,
        access: Access,
    ) -> BoxFuture<'_, Result<(), JmsError>> {
        Box::pin(self.take_turn(operation, access))
    }
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Window")
            .field("is_busy", &self.is_busy())
            .finish_non_exhaustive()
    }
}

/// A guard that marks an operation as waiting for its turn to use the session.
struct Waiter<'a>(&'a Window);

impl<'a> Waiter<'a> {
    fn begin(window: &'a Window) -> Self {
        window.lock().on_wait_began();
        Self(window)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.lock().on_wait_ended();
    }
}
