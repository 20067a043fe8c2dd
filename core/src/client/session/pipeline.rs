//! The session's part of pipelined settlement, which lets a listener start its next handler before the broker
//! has accepted the outputs of the previous one.
//!
//! A finished handler leaves an [`Input`]: its delivery and the sends that have not been submitted yet. The
//! container settles the inputs in order with [`Pipeline::settle`].
//!
//! Invariants:
//!
//! - While an input exists, the running handler cannot reach the broker through the session. Its transacted sends
//!   are held. Any other send or settlement first waits for the inputs ([`SessionInner::take_turn`]), so it can
//!   neither overtake their outputs nor settle their deliveries. So does its send through any other session.
//! - While an input exists, the session receives no redelivered message. Receiving it records an attempt, and
//!   handling it may crash the process again.
//! - The sends of several inputs go into one transaction, even in a non-transacted session. A rejected send can
//!   therefore not be overtaken by a later one.
//! - The sends of several inputs never wait for flow control. Nobody can consume them before the commit, so they
//!   could be waiting for each other's space.
//! - A consumer stays open while several of its inputs share a transaction. Otherwise a rejected commit would requeue
//!   all their messages, and a retry would commit outputs for messages that the session no longer holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::ack_policy::MAX_ACK_DELAY;
use super::producer::set_send_headers;
use super::settlement::remove_if_settled;
use super::{AcknowledgeMode, HeldSends, Session, SessionInner, SessionState};
use crate::client::{Delivery, Release, SendOptions};
use crate::destination::Destination;
use crate::discard::DiscardReason;
use crate::error::Error;
use crate::id::{MessageId, TransactionId};
use crate::message::Message;
use crate::provider::{AckKind, Capability, Cause, CauseKind, Command, ProviderError, Receipt, SendMessage};
use crate::schedule::{SchedulerRequest, needs_scheduler};

/// The size of a session's inputs, including their outputs, at which the listener stops receiving.
const MAX_RETAINED_BYTES: usize = 2 * 1024 * 1024;
/// The maximum size of the sends that are held for one handler, and of the sends that share a transaction.
const MAX_GROUP_BYTES: usize = 256 * 1024;
/// The minimum size that an output counts as. Brokers charge about this much for an empty message.
const MIN_OUTPUT_BYTES: usize = 1024;
/// How long a handler may block the listener's task while it waits for the inputs, which that task must settle.
const MAX_BLOCKED_WAIT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Set while user code handles the rejection of an input. That code must not wait for the inputs.
    static IS_HANDLING_REJECTION: ();
}

pub(super) fn is_handling_rejection() -> bool {
    IS_HANDLING_REJECTION.try_with(|()| ()).is_ok()
}

/// The part of the pipeline's state that is used without the session lock.
#[derive(Debug, Default)]
pub(super) struct PipelineSignal {
    /// Whether the session has a [`Pipeline`].
    is_enabled: AtomicBool,
    input_removed: Notify,
}

#[derive(Debug, Default)]
pub(super) struct PipelineState {
    /// The number of existing [`Input`]s.
    inputs: usize,
    input_bytes: usize,
    /// The running handler's held sends, or `None` if its message must settle alone.
    held: Option<Outputs>,
    /// The number of operations that wait for the inputs. No new input is accepted meanwhile.
    waiters: usize,
    /// The latest wait of an operation for the inputs. A handler call has at most one, because it adds no inputs.
    last_wait: Option<TurnWait>,
    /// Whether a message before the running handler's message has been released for redelivery.
    is_overtaken: bool,
    /// Whether a handler has blocked the listener's task, so that every further message settles alone.
    has_blocked: bool,
    /// The highest sequence number that the session's anonymous producer has submitted.
    pub(super) last_sequence: u64,
    last_yield: Duration,
}

impl PipelineState {
    pub(super) fn is_empty(&self) -> bool {
        self.inputs == 0
    }

    fn has_turn(&self) -> bool {
        self.is_empty() && !self.is_overtaken
    }
}

/// The period from an operation's first wait for the inputs until the last input is gone.
#[derive(Clone, Copy, Debug)]
struct TurnWait {
    began: Instant,
    ended: Option<Instant>,
}

#[derive(Debug, Default)]
struct Outputs {
    sends: Vec<Output>,
    bytes: usize,
}

/// A send that has its headers, but has not been accepted by the broker.
#[derive(Debug)]
struct Output {
    message: Arc<Message>,
    timeout: Option<Duration>,
    /// Whether the message is a handler's return value. Otherwise, the handler has seen its id.
    is_reply: bool,
}

impl Outputs {
    fn push(&mut self, output: Output) {
        self.bytes += output.message.size().max(MIN_OUTPUT_BYTES);
        self.sends.push(output);
    }
}

impl Output {
    fn destination(&self) -> Option<&Destination> {
        self.message.headers().destination.as_ref()
    }

    /// Returns whether `error` only means that nobody is waiting for this message any more. Such an error does not
    /// fail a transaction.
    fn is_unwanted(&self, error: &ProviderError) -> bool {
        matches!(error, ProviderError::InvalidDestination { .. })
            && self.destination().is_some_and(Destination::is_temporary)
    }

    fn discard(&self, error: &ProviderError) {
        DiscardReason::TemporaryDeleted.count(1);
        let destination = self.destination().map(tracing::field::display);
        tracing::warn!(destination, %error, "reply dropped: the temporary reply destination was deleted");
    }
}

/// A message whose handler has succeeded, with the sends that must take effect before or with its ack.
#[doc(hidden)]
#[derive(Debug)]
pub struct Input {
    delivery: Delivery,
    outputs: Outputs,
    bytes: usize,
}

impl Input {
    /// Returns the delivery that the handler processed.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.delivery
    }

    /// Returns the id of the handler's reply, if it returned one.
    #[must_use]
    pub fn reply_id(&self) -> Option<&MessageId> {
        let reply = self.outputs.sends.iter().rfind(|output| output.is_reply)?;
        reply.message.headers().message_id.as_ref()
    }

    /// Returns how many of the first `inputs` fit in one call to [`Pipeline::settle`]. The first always fits.
    pub fn group_size<'a>(inputs: impl Iterator<Item = &'a Self>) -> usize {
        let (mut size, mut bytes) = (0, 0);
        for input in inputs {
            bytes += input.outputs.bytes;
            if size > 0 && bytes > MAX_GROUP_BYTES {
                break;
            }
            size += 1;
        }
        size
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        let session = self.delivery.session().inner();
        {
            let state = &mut *session.state.lock();
            state.pipeline.inputs -= 1;
            state.pipeline.input_bytes -= self.bytes;
            if state.pipeline.is_empty() {
                if let Some(wait) = &mut state.pipeline.last_wait {
                    wait.ended.get_or_insert_with(Instant::now);
                }
                for tracker in state.subscriptions.values_mut() {
                    tracker.has_inputs = false;
                    tracker.wake_receivers();
                }
            }
        }
        session.pipeline.input_removed.notify_waiters();
    }
}

/// The reason why [`Pipeline::settle`] failed. The inputs are still unsettled.
#[doc(hidden)]
#[derive(Debug)]
pub struct Rejection {
    /// The step that failed.
    pub step: Step,
    /// The provider's error.
    pub error: Error,
    /// Whether settling the inputs again keeps the guarantee of the session's mode.
    pub can_retry: bool,
}

/// A step of settling an [`Input`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Submitting a send that the handler made in its transaction.
    Send,
    /// Submitting the handler's return value.
    Reply,
    /// Committing the transaction.
    Commit,
}

/// A listener's handle for pipelining the settlement of one session's messages.
///
/// For each message, call [`Pipeline::begin`], run the handler and call [`Pipeline::hand_over`]. If that returns no
/// input, wait for [`Pipeline::drain`], check [`Pipeline::is_overtaken`], and settle the message through the
/// session. Drop an input once it is settled, released or requeued.
#[doc(hidden)]
#[derive(Debug)]
pub struct Pipeline(Session);

impl Session {
    /// Enables pipelined settlement. Returns `None` if `jms.sendAcksAsync` is `false`.
    #[doc(hidden)]
    #[must_use]
    pub fn pipeline(&self) -> Option<Pipeline> {
        if !self.inner.connection.factory().sends_acks_async() {
            return None;
        }
        self.inner.pipeline.is_enabled.store(true, Ordering::Release);
        Some(Pipeline(self.clone()))
    }

    /// Takes the running handler's message out of the pipeline: waits for the earlier messages, and submits the
    /// handler's held sends if this is its session. Does nothing outside a pipelined listener.
    ///
    /// # Errors
    /// Fails if a held send is rejected, or if an earlier message must be redelivered first.
    #[doc(hidden)]
    pub async fn settle_alone(&self) -> Result<(), Error> {
        if is_handling_rejection() {
            return Ok(());
        }
        Self::wait_for_earlier_messages().await?;
        self.inner.take_turn("send", HeldSends::Submit).await
    }

    /// Waits until the messages before that of the calling handler are settled, so that an output on another session
    /// cannot overtake theirs. Returns at once outside a pipelined listener. Cancel safe.
    ///
    /// # Errors
    /// Fails if an earlier message must be redelivered first.
    #[doc(hidden)]
    pub async fn wait_for_earlier_messages() -> Result<(), Error> {
        match Self::current() {
            Some(session) if !is_handling_rejection() => {
                session.inner.take_turn("send", HeldSends::Keep).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the time since `start`, without the time that the running handler has waited for earlier messages.
    #[doc(hidden)]
    #[must_use]
    pub fn handler_time(&self, start: Instant) -> Duration {
        let last_wait = self.inner.state.lock().pipeline.last_wait;
        let now = Instant::now();
        let waited = match last_wait {
            Some(TurnWait { began, ended }) => {
                ended.unwrap_or(now).saturating_duration_since(began.max(start))
            }
            None => Duration::ZERO,
        };
        now.saturating_duration_since(start).saturating_sub(waited)
    }
}

impl Pipeline {
    fn session(&self) -> &SessionInner {
        &self.0.inner
    }

    /// Starts a handler call. There must be no suspension between receiving the message and this call. If
    /// `settles_alone` is set, [`Pipeline::hand_over`] will refuse the message.
    pub fn begin(&self, settles_alone: bool) {
        let pipeline = &mut self.session().state.lock().pipeline;
        pipeline.is_overtaken = false;
        pipeline.held = if settles_alone || pipeline.has_blocked { None } else { Some(Outputs::default()) };
    }

    /// Turns the running handler's message into an input, and sets the headers of `reply`. Returns `None`, and
    /// changes nothing, if the message must settle alone.
    #[must_use]
    pub fn hand_over(
        &self,
        delivery: &Delivery,
        reply: Option<(&Destination, &mut Arc<Message>, &SendOptions)>,
    ) -> Option<Input> {
        let session = self.session();
        let state = &mut *session.state.lock();
        session.check_usable("acknowledge").ok()?;
        let (subscription, number) = delivery.position();
        let has_other_work = state.transaction.is_some()
            || state.rollback_only.is_some()
            || state.captured.is_some()
            || state.unsettled.len() > 1;
        let tracker = state.subscriptions.get_mut(&subscription)?;
        let is_unsettled = tracker.unsettled.contains(number);
        if has_other_work || !is_unsettled || state.pipeline.waiters > 0 || state.pipeline.is_overtaken {
            return None;
        }
        if reply.as_ref().is_some_and(|(to, message, options)| !session.can_defer(to, message, options)) {
            return None;
        }
        let mut outputs = state.pipeline.held.take()?;
        tracker.has_inputs = true;
        if let Some((destination, message, options)) = reply {
            let (_, output) = session.prepare_output(state, destination, message, options);
            outputs.push(Output { is_reply: true, ..output });
        }
        let bytes = outputs.bytes + delivery.size();
        state.pipeline.inputs += 1;
        state.pipeline.input_bytes += bytes;
        Some(Input { delivery: delivery.clone(), outputs, bytes })
    }

    /// Returns whether the listener should yield to the runtime now, so that its inputs get settled even though
    /// its handlers never suspend.
    #[must_use]
    pub fn should_yield(&self) -> bool {
        let now = self.session().connection.clock().monotonic();
        let pipeline = &mut self.session().state.lock().pipeline;
        let is_due = now.saturating_sub(pipeline.last_yield) >= MAX_ACK_DELAY;
        if is_due {
            pipeline.last_yield = now;
        }
        is_due
    }

    /// Returns whether the running handler's message must be requeued with [`Pipeline::requeue_overtaken`], because
    /// an earlier message has been released for redelivery.
    #[must_use]
    pub fn is_overtaken(&self) -> bool {
        self.session().state.lock().pipeline.is_overtaken
    }

    /// Returns whether every message before that of the running handler is settled for good.
    #[must_use]
    pub fn has_turn(&self) -> bool {
        self.session().state.lock().pipeline.has_turn()
    }

    /// Returns whether there are no inputs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.session().state.lock().pipeline.is_empty()
    }

    /// Waits until there are no inputs. Cancel safe.
    pub async fn drain(&self) {
        self.session().drain_pipeline().await;
    }

    /// Waits until an input is dropped, unless there is none. Cancel safe.
    pub async fn wait_for_progress(&self) {
        let before = self.session().state.lock().pipeline.inputs;
        self.session().wait_for_pipeline(|now| now.is_empty() || now.inputs < before).await;
    }

    /// Waits until the inputs are fewer than `prefetch` and within the size limit. Cancel safe.
    pub async fn wait_for_room(&self, prefetch: u32) {
        let session = self.session();
        let has_room =
            |it: &PipelineState| it.inputs < prefetch.max(1) as usize && it.input_bytes < MAX_RETAINED_BYTES;
        {
            let state = &mut *session.state.lock();
            if has_room(&state.pipeline) {
                return;
            }
            // This wait must not count as processing time, or a slow broker would shrink the window that hides it.
            for (subscription, tracker) in &mut state.subscriptions {
                session.adapt_prefetch(*subscription, tracker, None);
            }
        }
        session.wait_for_pipeline(has_room).await;
    }

    /// Submits the outputs of `inputs` and acknowledges their messages. The inputs must be the oldest ones, unless
    /// their order is irrelevant. If the future is dropped, the inputs may or may not be settled.
    ///
    /// # Errors
    /// Fails if the broker rejects a send or the commit, or if the connection is lost.
    pub async fn settle(&self, inputs: &[&Input]) -> Result<(), Rejection> {
        let session = self.session();
        let is_transacted = self.0.is_transacted();
        let is_group = inputs.len() > 1;
        let has_sends = inputs.iter().any(|input| !input.outputs.sends.is_empty());
        let mut transaction = OpenTransaction::begin(session, is_transacted || (is_group && has_sends));
        let sends: Vec<_> = {
            let state = &mut *session.state.lock();
            let submit =
                |output| (output, session.submit_output(state, output, transaction.id.as_ref(), !is_group));
            inputs.iter().flat_map(|input| &input.outputs.sends).map(submit).collect()
        };
        let mut unwanted = Vec::new();
        for (output, receipt) in sends {
            match receipt.await {
                Ok(_) => {}
                Err(error) if output.is_unwanted(&error) => unwanted.push((output, error)),
                Err(error) => {
                    let step = if output.is_reply { Step::Reply } else { Step::Send };
                    return Err(Rejection { step, error: error.into(), can_retry: true });
                }
            }
        }
        if let Some(id) = transaction.id.take() {
            if is_transacted {
                session.acknowledge_inputs(inputs, Some(&id));
            }
            let commit = Command::Commit { transaction: id, one_phase: true };
            if let Err(error) = session.connection.submit(commit).await {
                let is_held = !is_transacted || session.take_back(inputs, &error);
                let is_rolled_back = matches!(error, ProviderError::RolledBack { .. });
                // Without a transacted session, a duplicate is allowed but a lost output is not.
                let can_retry = !is_transacted || (is_rolled_back && is_held);
                return Err(Rejection { step: Step::Commit, error: error.into(), can_retry });
            }
        }
        if !is_transacted {
            session.acknowledge_inputs(inputs, None);
        }
        session.forget(inputs);
        for (output, error) in unwanted {
            output.discard(&error);
        }
        Ok(())
    }

    /// Returns whether [`Pipeline::close_consumer`] frees the prefetched messages. ActiveMQ keeps them with the
    /// consumer until its inputs are settled.
    #[must_use]
    pub fn can_close_consumer(&self) -> bool {
        self.session().connection.supports(Capability::BrokerRedelivery)
    }

    /// Closes the consumer of `input`, which returns its prefetched messages to the broker. The remaining inputs must
    /// then be settled one at a time.
    pub fn close_consumer(&self, input: &Input) {
        let (subscription, _) = input.delivery.position();
        drop(self.session().close_subscription(subscription));
    }

    /// Returns `jms.sendTimeout`, if it is set.
    #[must_use]
    pub fn send_timeout(&self) -> Option<Duration> {
        self.session().connection.factory().send_timeout()
    }

    /// Runs user code that handles a [`Rejection`], while another handler may be running. The code's transacted
    /// sends are discarded, as by a rollback, and it cannot settle messages.
    pub async fn handle_rejection<F: Future>(&self, future: F) -> F::Output {
        IS_HANDLING_REJECTION.scope((), self.0.run_handler(future)).await
    }

    /// Releases the message of a rejected input. Returns `None` if the message is already settled.
    #[must_use]
    pub fn release(&self, input: &Input, release: Release) -> Option<Receipt> {
        input.delivery.record_discard(&release);
        let (subscription, number) = input.delivery.position();
        self.session().settle_one(subscription, number, release.into())
    }

    /// Requeues the messages of `inputs`, which must be all the inputs after a released one, and marks the running
    /// handler as overtaken. The messages are flagged as redelivered, but do not use up an attempt.
    pub fn requeue(&self, inputs: &[&Input]) {
        let session = self.session();
        let state = &mut *session.state.lock();
        state.pipeline.is_overtaken = true;
        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return };
        let ((subscription, first), (_, last)) = (first.delivery.position(), last.delivery.position());
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else { return };
        // The deliveries must still count as unsettled, or a range of batched acks could cover them.
        session.flush_batch(subscription, tracker);
        // Delivery numbers can jump after a reconnect, so the range may be far larger than the set.
        let unsettled = tracker.unsettled.ranges().flatten();
        let requeued: Vec<u64> = unsettled.filter(|number| (first..=last).contains(number)).collect();
        for number in requeued {
            tracker.unsettled.remove(number);
        }
        session.recall(subscription, tracker, last);
        let kind = AckKind::Redelivered { delay: Some(Duration::ZERO), cause: overtaken() };
        drop(session.acknowledge(subscription, first, last, kind, None));
        remove_if_settled(state, subscription);
    }

    /// Requeues the message of an overtaken handler, and discards the handler's held sends. There must be no inputs.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the release.
    pub async fn requeue_overtaken(&self) -> Result<(), Error> {
        {
            let pipeline = &mut self.session().state.lock().pipeline;
            pipeline.held = None;
            pipeline.is_overtaken = false;
        }
        self.session().requeue(overtaken()).await
    }
}

fn overtaken() -> Cause {
    Cause { kind: CauseKind::Overtaken, ..Cause::failure("an earlier message must be redelivered first") }
}

/// Rolls back the transaction of [`Pipeline::settle`] unless its id is taken for the commit.
struct OpenTransaction<'a> {
    session: &'a SessionInner,
    id: Option<TransactionId>,
}

impl<'a> OpenTransaction<'a> {
    fn begin(session: &'a SessionInner, is_needed: bool) -> Self {
        if !is_needed {
            return Self { session, id: None };
        }
        let id = session.connection.next_transaction();
        drop(session.connection.submit(Command::Begin { transaction: id.clone() }));
        Self { session, id: Some(id) }
    }
}

impl Drop for OpenTransaction<'_> {
    fn drop(&mut self) {
        if let Some(transaction) = self.id.take() {
            drop(self.session.connection.submit(Command::Rollback { transaction, cause: None }));
        }
    }
}

/// Counts an operation in [`PipelineState::waiters`].
struct Waiter<'a>(&'a SessionInner);

impl<'a> Waiter<'a> {
    fn new(session: &'a SessionInner) -> Self {
        let pipeline = &mut session.state.lock().pipeline;
        pipeline.waiters += 1;
        if !pipeline.is_empty() && pipeline.last_wait.is_none_or(|wait| wait.ended.is_some()) {
            pipeline.last_wait = Some(TurnWait { began: Instant::now(), ended: None });
        }
        Self(session)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.state.lock().pipeline.waiters -= 1;
    }
}

impl SessionInner {
    pub(super) fn has_pipeline(&self) -> bool {
        self.pipeline.is_enabled.load(Ordering::Acquire)
    }

    /// Waits until the earlier messages are settled, so that the caller can use the session directly. The running
    /// handler's message then settles alone, unless its held sends are kept.
    pub(in crate::client) async fn take_turn(
        &self,
        operation: &'static str,
        held: HeldSends,
    ) -> Result<(), Error> {
        if !self.has_pipeline() {
            return Ok(());
        }
        if held == HeldSends::Keep && self.state.lock().pipeline.has_turn() {
            return Ok(());
        }
        // Boxing keeps the future of every send and ack small.
        Box::pin(self.wait_for_turn(operation, held)).await
    }

    async fn wait_for_turn(&self, operation: &'static str, held: HeldSends) -> Result<(), Error> {
        let reject = |reason: &str| Err(Error::IllegalState { operation, reason: reason.to_owned() });
        if is_handling_rejection() {
            return reject("the container settles this message; return a disposition instead");
        }
        let waiter = Waiter::new(self);
        if !self.drain_unless_blocked().await {
            self.state.lock().pipeline.has_blocked = true;
            return reject(
                "the `async` handler blocks its thread, so earlier messages cannot be settled; await the call, or \
                 make the handler a plain `fn`",
            );
        }
        let (transaction, sends) = {
            let state = &mut *self.state.lock();
            if held == HeldSends::Discard {
                state.pipeline.held = None;
                return Ok(());
            }
            if state.pipeline.is_overtaken {
                return reject("an earlier message must be redelivered first; this message will follow it");
            }
            if held == HeldSends::Keep {
                return Ok(());
            }
            let outputs = state.pipeline.held.take().unwrap_or_default();
            if outputs.sends.is_empty() {
                return Ok(());
            }
            self.check_usable(operation)?;
            let transaction = self.transaction(state);
            let submit = |output: Output| {
                let receipt = self.submit_output(state, &output, Some(&transaction), true);
                (output, receipt)
            };
            let sends: Vec<_> = outputs.sends.into_iter().map(submit).collect();
            (transaction, sends)
        };
        drop(waiter);
        let mut guard = self.guard_sends(transaction, None);
        for (output, receipt) in sends {
            match receipt.await {
                Ok(_) => {}
                Err(error) if output.is_unwanted(&error) => output.discard(&error),
                Err(error) => {
                    guard.mark_rollback_only(&error);
                    return Err(error.into());
                }
            }
        }
        guard.disarm();
        Ok(())
    }

    /// Waits until there are no inputs. Returns `false` if the listener's task does not suspend meanwhile, as in a
    /// `block_on` call, because the wait would then never end.
    async fn drain_unless_blocked(&self) -> bool {
        while !self.state.lock().pipeline.is_empty() {
            let phase = self.listener_phase.load(Ordering::Relaxed);
            if phase.is_multiple_of(2) || tokio::runtime::Handle::try_current().is_err() {
                self.drain_pipeline().await;
            } else if tokio::time::timeout(MAX_BLOCKED_WAIT, self.drain_pipeline()).await.is_err()
                && self.listener_phase.load(Ordering::Relaxed) == phase
            {
                return false;
            }
        }
        true
    }

    pub(super) async fn drain_pipeline(&self) {
        self.wait_for_pipeline(PipelineState::is_empty).await;
    }

    async fn wait_for_pipeline(&self, is_ready: impl Fn(&PipelineState) -> bool) {
        loop {
            // The future sees every `notify_waiters` call after its creation.
            let removed = self.pipeline.input_removed.notified();
            if is_ready(&self.state.lock().pipeline) {
                return;
            }
            removed.await;
        }
    }

    /// Holds a transacted send of the running handler, and returns the message's id. Returns `None` if the send
    /// must be submitted now.
    pub(super) fn try_hold(
        &self,
        destination: &Destination,
        message: &mut Arc<Message>,
        options: &SendOptions,
    ) -> Option<MessageId> {
        if self.mode != AcknowledgeMode::Transacted
            || options.synchronous == Some(true)
            || self.check_usable("send").is_err()
            || !self.can_defer(destination, message, options)
        {
            return None;
        }
        let state = &mut *self.state.lock();
        let fits = state.pipeline.held.as_ref()?.bytes + message.size() <= MAX_GROUP_BYTES;
        if !fits || state.captured.is_some() || state.pipeline.waiters > 0 {
            return None;
        }
        let (id, output) = self.prepare_output(state, destination, message, options);
        state.pipeline.held.as_mut()?.push(output);
        Some(id)
    }

    /// Returns `false` for a send that the client itself may reject, or whose sender needs the broker's answer.
    fn can_defer(&self, destination: &Destination, message: &Message, options: &SendOptions) -> bool {
        if destination.is_composite() && !self.connection.supports(Capability::CompositeDestinations) {
            return false;
        }
        if self.connection.supports(Capability::Scheduling) {
            return SchedulerRequest::of(message).is_none();
        }
        options.delivery_delay.is_none_or(|delay| delay.is_zero()) && !needs_scheduler(message)
    }

    fn prepare_output(
        &self,
        state: &mut SessionState,
        destination: &Destination,
        message: &mut Arc<Message>,
        options: &SendOptions,
    ) -> (MessageId, Output) {
        let id = self.anonymous_producer(state).next_message_id();
        set_send_headers(Arc::make_mut(message), destination, &id, options, self.connection.clock().now());
        let timeout = options.timeout.or(self.connection.factory().send_timeout());
        (id, Output { message: Arc::clone(message), timeout, is_reply: false })
    }

    fn submit_output(
        &self,
        state: &mut SessionState,
        output: &Output,
        transaction: Option<&TransactionId>,
        may_block: bool,
    ) -> Receipt {
        let producer = self.anonymous_producer(state);
        let mut message = Arc::clone(&output.message);
        let mut sequence = message.headers().message_id.as_ref().map_or(0, |id| id.sequence);
        // A broker may drop a send as a duplicate unless its sequence number is higher than all earlier ones.
        if sequence <= state.pipeline.last_sequence {
            let (headers, id) = (Arc::make_mut(&mut message).headers_mut(), producer.next_message_id());
            if !output.is_reply {
                headers.preserved_id = headers.jms_message_id().map(Into::into);
            }
            sequence = id.sequence;
            headers.message_id = Some(id);
        }
        state.pipeline.last_sequence = sequence;
        let timeout = if may_block { output.timeout } else { Some(Duration::ZERO) };
        let send =
            SendMessage { producer: producer.id(), message, transaction: transaction.cloned(), timeout };
        self.connection.submit(Command::Send(send))
    }

    /// Acknowledges `inputs`, which belong to one consumer. In a transaction, they must be consecutive.
    fn acknowledge_inputs(&self, inputs: &[&Input], transaction: Option<&TransactionId>) {
        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return };
        let ((subscription, first), (_, last)) = (first.delivery.position(), last.delivery.position());
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else { return };
        for input in inputs {
            let (_, number) = input.delivery.position();
            if tracker.unsettled.remove(number) && transaction.is_none() {
                tracker.batched.insert(number);
            }
        }
        match transaction {
            Some(id) => {
                drop(self.acknowledge(subscription, first, last, AckKind::Standard, Some(id.clone())));
            }
            None => self.flush_batch(subscription, tracker),
        }
    }

    /// Marks `inputs` as unsettled again after a failed commit. Returns `false` if their consumer has closed, in
    /// which case the broker may have requeued the messages.
    fn take_back(&self, inputs: &[&Input], error: &ProviderError) -> bool {
        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return false };
        let ((subscription, first), (_, last)) = (first.delivery.position(), last.delivery.position());
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            // If the close arrived after the rollback, the broker still waits for the outcome of these deliveries.
            // Without a tracker, nothing else can release them.
            let cause = Cause::failed_commit(format!("the commit failed: {error}"), error.is_full());
            drop(self.acknowledge(
                subscription,
                first,
                last,
                AckKind::Redelivered { delay: None, cause },
                None,
            ));
            return false;
        };
        for input in inputs {
            tracker.unsettled.insert(input.delivery.position().1);
        }
        state.unsettled.insert(subscription.0);
        tracker.is_receiving()
    }

    /// Stops tracking `inputs`, which are settled.
    fn forget(&self, inputs: &[&Input]) {
        let Some((subscription, last)) = inputs.last().map(|input| input.delivery.position()) else { return };
        let state = &mut *self.state.lock();
        if let Some(tracker) = state.subscriptions.get_mut(&subscription) {
            tracker.on_acknowledged(last);
        }
        remove_if_settled(state, subscription);
    }
}
