//! Performs the I/O that a worker's [settlement machine](crate::settlement) asks for.
//!
//! The machine makes every decision, and its documentation defines the terms used here. It asks for
//! two kinds of work:
//!
//! - An *action* needs no waiting, so the settler carries it out at once.
//! - A *step* has to wait, so it runs as a second future on the worker's task. The step makes
//!   progress whenever the worker or its handler suspends.

use std::future::{pending, poll_fn};
use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::Duration;

use corriere_core::client::{
    HookAccess, LossWatch, Output, OwnedSession, Rejected, Rejection, run_hook,
};
use corriere_core::internal::{ClockInternals, ConnectionFactoryInternals, DeliveryInternals};
use corriere_core::panic::catch_panic;
use corriere_core::provider::{AckKind, Capability, Cause, CauseKind};
use corriere_core::{Clock, Delivery, JmsError, Session};
use corriere_templates::send_middleware::Outputs;
use futures_util::future::{Either, select, try_join_all};
use parking_lot::MutexGuard;
use tracing::{Instrument, Span};

use super::releases::PipelinedReleases;
use super::report;
use crate::listener::{BoxFuture, ListenerError};
use crate::listener_container::ContainerState;
use crate::listener_container::failure::{self, ReplyError};
use crate::listener_container::retries::attempt::{FailedAttempt, NextAttempt};
use crate::listener_container::state::Shared;
use crate::listener_container::state::chain::Chain;
use crate::listener_container::state::window::{
    Call, Handling, Window, WindowEntry, WorkerMachine,
};
use crate::middleware::HandlerPanic;
use crate::settlement::{
    self, Action, Custody, DeliveryOutcome, Disposition, Ending, Failure, FailureReport,
    OutputTransaction, Release, Remedy, Report, Resolution, SettlementRun, Setup, Step,
};
use crate::tracking::Tracker;

/// Where a worker's messages come from.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Source {
    /// A retried dead letter or a stored retry. If the attempt fails, the code that submitted the
    /// retry keeps the message.
    PendingRetry,
    /// The worker's own consumer, which receives from the broker.
    Consumer,
}

/// Drives the settlement machine of one worker's session.
pub(crate) struct Settler<'a> {
    shared: &'a Arc<Shared>,
    chain: &'a Chain,
    pub(crate) worker: u64,
    pub(crate) window: Arc<Window>,
    source: Source,
    clock: Clock,
    /// Whether the pool may still have this worker marked as waiting for a redelivery.
    awaits_redelivery: AtomicBool,
    /// Whether a call has failed, or its messages have gone back to the broker without an outcome.
    has_failed: AtomicBool,
    pub(crate) releases: PipelinedReleases,
}

impl<'a> Settler<'a> {
    pub(crate) fn new(
        shared: &'a Arc<Shared>,
        chain: &'a Chain,
        worker: u64,
        session: &Session,
        source: Source,
    ) -> Self {
        let window = Window::new(session, |session| setup(shared, session));
        shared
            .workers
            .pool()
            .set_window(worker, Some(Arc::clone(&window)));

        Self {
            shared,
            chain,
            worker,
            window,
            source,
            clock: session.connection().clock().clone(),
            awaits_redelivery: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            releases: PipelinedReleases::new(shared.listener.id),
        }
    }

    /// Runs `work` to completion, and advances the machine's steps whenever `work` is suspended.
    pub(crate) async fn run_with<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let mut step = None;
        let running = poll_fn(|context| {
            self.window.poll_task(context.waker(), || {
                // Poll the step first. `work` can use up the task's cooperative scheduling budget,
                // and the step could then not read the broker's responses.
                if step.is_some() {
                    self.advance(&mut step, context);
                }
                let poll = work.as_mut().poll(context);
                if step.is_none() && self.window.is_busy() {
                    self.advance(&mut step, context);
                }
                poll
            })
        });

        self.window.blocked_time.measure(running).await
    }

    /// Records that the handler has returned. Returns whether the worker should yield to the
    /// runtime.
    #[inline]
    pub(crate) fn finish(
        &self,
        ending: Ending,
        call: Option<Box<Call>>,
        reply: Option<Output>,
    ) -> bool {
        if matches!(ending, Ending::Succeeded { .. }) {
            self.chain.rate_limited.on_progress();
        }

        let mut machine = self.window.lock();
        if let Some(reply) = reply {
            let bytes = reply.size();
            machine.on_output(reply, bytes);
        }
        if call.is_some()
            && let Some(entry) = machine.newest()
        {
            entry.call = call;
        }

        self.window.unmark_held_ack(&mut machine);
        machine.on_finished(ending);
        let has_acks_to_transmit = self.act(&mut machine);
        has_acks_to_transmit
            || (machine.has_earlier() && machine.should_yield(self.clock.monotonic()))
    }

    /// Waits until the worker may receive another message, or until it has no unsettled messages
    /// left.
    pub(crate) async fn wait_for_room(&self, prefetch: u32) {
        let is_ready = |machine: &WorkerMachine| {
            machine.is_empty() || machine.has_room(prefetch, self.clock.monotonic())
        };
        if is_ready(&self.window.lock()) {
            return;
        }

        // Exclude this wait from the measurement for adaptive prefetch. Otherwise a slow broker
        // would shrink the prefetch window, although a large window is needed to hide that broker's
        // latency.
        self.session().stop_measuring();
        self.window.wait_until(is_ready).await;
    }

    /// Records that the worker has received `deliveries` from its consumer.
    #[inline]
    pub(crate) fn on_received(&self, deliveries: &[Delivery]) {
        self.shared
            .awaited_retries
            .on_started(self.worker, deliveries);
        self.shared.non_blocking_retries.on_received(deliveries);
        // The flag is rarely set, so a plain load avoids the more expensive atomic swap for almost
        // every message.
        if self.awaits_redelivery.load(Ordering::Relaxed)
            && self.awaits_redelivery.swap(false, Ordering::Relaxed)
        {
            self.shared
                .workers
                .pool()
                .set_awaits_redelivery(self.worker, false);
        }
    }

    /// Returns whether a handler call has failed since this method was last called. A postponement
    /// does not count as a failure.
    pub(crate) fn take_failed(&self) -> bool {
        self.has_failed.swap(false, Ordering::Relaxed)
    }

    #[inline]
    fn session(&self) -> &OwnedSession {
        &self.window.session
    }

    /// Carries out the actions that are due. Returns whether acks are waiting for the provider's
    /// task to transmit them.
    fn act(&self, machine: &mut MutexGuard<'_, WorkerMachine>) -> bool {
        let mut has_acks_to_transmit = false;
        while let Some(action) = machine.next_action() {
            match action {
                Action::Acknowledge(len) => {
                    let first = machine.message(0);
                    let last = machine.message(len - 1);
                    let result = self
                        .session()
                        .acknowledge(&first.delivery, last.last_delivery());
                    machine.on_acknowledged(
                        result.map(|is_flushed| has_acks_to_transmit |= is_flushed),
                    );
                }
                Action::Requeue(len) => {
                    self.session()
                        .requeue(deliveries(machine, 0, len), &settlement::overtaken());
                }
                Action::ReportError(error) => {
                    MutexGuard::unlocked(machine, || self.shared.report_error(&error));
                }
                Action::Report(entry, report) => {
                    MutexGuard::unlocked(machine, || self.report(entry, &report));
                }
            }
        }

        self.window.publish(machine);
        has_acks_to_transmit
    }

    #[inline]
    fn report(&self, entry: WindowEntry, report: &Report) {
        match report {
            Report::Handled(_) => {
                self.shared.awaited_retries.on_finished(entry.deliveries());
                self.shared.partial_sends.forget(entry.deliveries());
            }
            Report::Requeued(failure) => self.note_requeue(&entry, failure.as_deref()),
            Report::Failed(failure) => self.note_failure(&entry, failure),
        }
        report::report(self.shared, entry, report);
    }

    fn note_requeue(&self, entry: &WindowEntry, failure: Option<&Failure>) {
        self.has_failed.store(true, Ordering::Relaxed);
        match failure {
            Some(failure) if !failure.is_interrupted => {
                let next = NextAttempt::non_blocking(failure.kind, Duration::ZERO);
                self.shared
                    .awaited_retries
                    .on_released(self.worker, entry.deliveries(), next);
            }
            _ => self.shared.awaited_retries.on_requeued(self.worker),
        }
    }

    fn note_failure(&self, entry: &WindowEntry, failure: &FailureReport) {
        let next = entry
            .failed_attempt
            .as_ref()
            .and_then(|attempt| attempt.next);
        let mut next = match (failure.outcome, next) {
            (DeliveryOutcome::Redelivered, Some(next)) => next,
            (DeliveryOutcome::Unsettled, _) => {
                return self.shared.awaited_retries.on_requeued(self.worker);
            }
            _ => return self.shared.awaited_retries.on_finished(entry.deliveries()),
        };
        if next.cause != CauseKind::Postponed {
            self.has_failed.store(true, Ordering::Relaxed);
        }

        next.blocks_worker &= self.source == Source::Consumer;
        self.shared
            .awaited_retries
            .on_released(self.worker, entry.deliveries(), next);
        if next.blocks_worker {
            self.awaits_redelivery.store(true, Ordering::Relaxed);
            self.shared
                .workers
                .pool()
                .set_awaits_redelivery(self.worker, true);
        }
        // Let the pool grow. During the retry delay, this worker may be unable to notice a backlog
        // or to hand it to other workers.
        self.shared.grow();
    }

    /// Polls the running `step`, and starts the following steps until a step has to wait or no step
    /// is left.
    fn advance<'s>(&'s self, step: &mut Option<BoxFuture<'s, ()>>, context: &mut Context<'_>) {
        loop {
            if let Some(running) = step {
                if running.as_mut().poll(context).is_pending() {
                    return;
                }
                *step = None;
                self.act(&mut self.window.lock());
                self.window.notify();
            }

            let next = self.window.lock().next_step(self.clock.monotonic());
            *step = Some(match next {
                Some(Step::Send(run)) => Box::pin(self.send(run)),
                Some(Step::Prepare) => Box::pin(self.prepare()),
                Some(Step::Commit(run)) if run.transaction == OutputTransaction::Session => {
                    Box::pin(self.commit_session())
                }
                Some(Step::Commit(run)) => Box::pin(self.commit(run)),
                Some(Step::Confirm) => Box::pin(self.confirm()),
                Some(Step::Resolve {
                    rejection,
                    is_alone,
                }) => Box::pin(self.resolve(rejection, is_alone)),
                Some(Step::BackOff(delay, error)) => Box::pin(self.back_off(delay, error)),
                Some(Step::Release(release)) => Box::pin(self.release(*release)),
                Some(Step::Recover(cause, delay)) => Box::pin(self.recover(cause, delay)),
                None => return,
            });
        }
    }

    /// Carries out `Step::Send`: submits the outputs of `run`, and waits for the broker's answer.
    async fn send(&self, run: SettlementRun) {
        let session = self.session();
        let mut sending = session.sending();

        {
            let mut machine = self.window.lock();
            let shared = (run.transaction == OutputTransaction::Shared).then(|| session.begin());
            for (position, (entry, outputs)) in machine.oldest(run.len).enumerate() {
                if let Some(transaction) = &shared {
                    sending.submit_in(transaction, 0, outputs, run.len == 1);
                } else if run.transaction == OutputTransaction::Each {
                    let own = entry.transaction.insert(Box::new(session.begin()));
                    sending.submit_in(own, position, outputs, true);
                } else {
                    sending.submit(position, outputs);
                }
                if let Some(recorded) = &entry.outputs
                    && let Some(id) = sending.take_new_reply_id()
                {
                    recorded.change_reply_id(id);
                }
            }
            if let (Some(transaction), Some((entry, _))) = (shared, machine.oldest(1).next()) {
                entry.transaction = Some(Box::new(transaction));
            }
        }

        if let Some(rejections) = self.await_broker(run, pin!(sending.rejections())).await {
            self.window.lock().on_sent(rejections);
        }
    }

    /// Carries out `Step::Prepare`: commits the participants of the oldest message.
    async fn prepare(&self) {
        let Some((mut call, scope)) = self.borrow_call() else {
            return;
        };
        let is_transacted = self.session().session().is_transacted();

        let commit = async {
            {
                let participants = pin!(call.invocation.commit_participants());
                catch_panic(|| participants).await.map_err(HandlerPanic)??;
            }
            if !is_transacted {
                self.run_success_actions(call.invocation.take_success_actions())
                    .await;
            }
            Ok::<(), ListenerError>(())
        };
        call.error = self
            .run_user_code(scope, HookAccess::OwnTransaction, pin!(commit))
            .await
            .err();

        let has_committed = call.error.is_none();
        self.return_call(call).on_prepared(has_committed);
    }

    /// Carries out `Step::Commit` for the transactions that `send` has opened.
    async fn commit(&self, run: SettlementRun) {
        let session = self.session();
        let acks_each = match run.transaction {
            _ if !session.session().is_transacted() => 0,
            OutputTransaction::Each => 1,
            _ => run.len,
        };

        let commits: Vec<_> = {
            let mut machine = self.window.lock();
            let open = |(position, (entry, _)): (usize, (&mut WindowEntry, _))| {
                Some((position, *entry.transaction.take()?))
            };
            let transactions: Vec<_> = machine
                .oldest(run.len)
                .enumerate()
                .filter_map(open)
                .collect();
            let commit = |(position, transaction)| {
                session.commit(
                    position,
                    transaction,
                    deliveries(&machine, position, acks_each),
                )
            };
            transactions.into_iter().map(commit).collect()
        };

        let rejections = async {
            let mut rejections = Vec::new();
            for commit in commits {
                rejections.extend(commit.rejection().await);
            }
            rejections
        };
        if let Some(rejections) = self.await_broker(run, pin!(rejections)).await {
            self.window.lock().on_committed(rejections);
        }
    }

    /// Carries out `Step::Commit` for a message that uses the session's own transaction.
    async fn commit_session(&self) {
        let Some((mut call, scope)) = self.borrow_call() else {
            return;
        };
        self.session()
            .set_partial_send_delay(self.shared.partial_sends.next_delay(&scope.deliveries));

        let result = if scope.is_batch {
            Box::pin(self.session().commit_batch()).await
        } else {
            self.session().session().commit().await
        };

        let mut rejections = Vec::new();
        match result {
            Ok(()) if call.invocation.has_success_actions() => {
                let actions = self.run_success_actions(call.invocation.take_success_actions());
                // The session's next transaction belongs to the next message.
                self.run_user_code(scope, HookAccess::None, pin!(actions))
                    .await;
            }
            Ok(()) => {}
            Err(error) => {
                rejections.push(Rejection {
                    position: 0,
                    what: Rejected::Commit,
                    error,
                    is_held: false,
                });
            }
        }

        self.return_call(call).on_committed(rejections);
    }

    /// Carries out `Step::Confirm`: acknowledges the oldest message, and waits for the result.
    async fn confirm(&self) {
        let deliveries: Vec<_> = deliveries(&self.window.lock(), 0, 1).cloned().collect();
        // The handler may already have acknowledged a message.
        let unsettled: Vec<_> = deliveries
            .iter()
            .filter(|delivery| !delivery.is_settled())
            .collect();
        let result = try_join_all(unsettled.into_iter().map(Delivery::acknowledge_pipelined)).await;
        self.window.lock().on_acknowledged(result.map(drop));
    }

    /// Carries out `Step::Resolve`: turns the oldest message's error into a `Failure`.
    async fn resolve(&self, rejection: Option<Box<Rejection>>, is_alone: bool) {
        let Some((delivery, is_batch)) =
            self.with_oldest(|entry| (entry.delivery.clone(), entry.batch.is_some()))
        else {
            return;
        };
        let Some((mut call, scope)) = self.borrow_call() else {
            return;
        };

        // The reply to an acknowledged message is retried whatever the error handler would say.
        let is_full = rejection.as_ref().is_some_and(|it| it.error.is_full());
        let is_waiting_reply = is_full && delivery.is_settled();

        let error = match rejection.map(|rejection| (rejection.what, rejection.error)) {
            Some((Rejected::Reply, error)) => ReplyError(error).into(),
            Some((Rejected::Send | Rejected::Commit, error)) => error.into(),
            None => call.error.take().expect("a failed call has its error"),
        };

        let has_handler_succeeded = call.invocation.has_handler_succeeded || error.is_of_reply();

        let (mut failure, refusal) = {
            let handler = if is_waiting_reply {
                None
            } else {
                self.chain.error_handler.as_deref()
            };
            let resolve = pin!(failure::resolve(
                error,
                &mut call.invocation,
                is_batch,
                handler
            ));
            if is_alone {
                self.run_user_code(scope, HookAccess::OwnTransaction, resolve)
                    .await
            } else {
                let resolve = self.run_user_code(scope, HookAccess::None, resolve);
                self.session().handle_rejection(resolve).await
            }
        };
        call.refusal = refusal;
        call.custody = failure.custody;
        if self.chain.tracker.is_some() && !failure.is_interrupted {
            call.failure_text = Some(failure.text.clone());
        }

        match failure.disposition {
            Disposition::RateLimited { delay } => {
                // The id lets an operator tell one refused message from an exhausted quota.
                let refused = match delivery.headers().jms_message_id() {
                    Some(id) if is_batch => format!("the batch with message `{id}`"),
                    Some(id) => format!("message `{id}`"),
                    None => "a message without an id".to_owned(),
                };
                let hold = self.chain.rate_limited.begin(delay, &refused);
                if failure.custody == Custody::Broker
                    && self.must_keep_place(call.invocation.deliveries())
                {
                    failure.wait_in_place();
                    call.awaited_hold = Some(hold);
                }
            }
            Disposition::DeadLetter | Disposition::Discard => self.chain.rate_limited.on_progress(),
            Disposition::Redeliver { .. } | Disposition::Postpone { .. } => {}
        }

        let is_suspended = self.shared.lifecycle.state() != ContainerState::Running;
        let resolution = Resolution {
            failure,
            is_settled: delivery.is_settled(),
            has_handler_succeeded,
            is_suspended,
        };
        let mut machine = self.return_call(call);
        // The ack is only held back, so the log of outcomes must show what the machine decides.
        if machine.has_held_ack()
            && let Some(notes) = machine.newest().and_then(|entry| entry.notes.as_mut())
        {
            notes.first = Handling::Succeeded;
        }
        machine.on_resolved(resolution);
    }

    /// Returns whether the listener guarantees that no later message overtakes one of `deliveries`.
    fn must_keep_place(&self, deliveries: &[Delivery]) -> bool {
        self.source == Source::Consumer
            && self.shared.settings.keeps_queue_order()
            && deliveries
                .iter()
                .any(|delivery| delivery.group_id().is_none())
    }

    /// Returns the length of the rate limit's hold, if the oldest message keeps its place in the
    /// queue during that hold.
    fn awaited_hold(&self) -> Option<Duration> {
        self.with_oldest(|entry| entry.call.as_ref()?.awaited_hold)
            .flatten()
    }

    /// Adds an exponential backoff to `ack` if the oldest message has failed with a partial send.
    ///
    /// A partial send is a send that only some subscribers have accepted. If the application has
    /// chosen a delay, that delay is kept.
    fn delay_partial_send(&self, ack: &mut AckKind) {
        let partial_sends = &self.shared.partial_sends;
        self.with_oldest(|entry| match ack {
            AckKind::Redelivered { delay, cause } if cause.is_partial_send => {
                let delay =
                    delay.get_or_insert_with(|| partial_sends.next_delay(entry.deliveries()));
                partial_sends.record(entry.deliveries(), *delay);
            }
            _ => partial_sends.forget(entry.deliveries()),
        });
    }

    /// Records what happens next to the oldest message, which is about to be released with `ack`.
    fn note_release(&self, ack: &AckKind) {
        let custody = |entry: &WindowEntry| {
            entry
                .call
                .as_ref()
                .map_or(Custody::Broker, |call| call.custody)
        };
        let Some((delivery, custody)) =
            self.with_oldest(|entry| (entry.delivery.clone(), custody(entry)))
        else {
            return;
        };

        // `FailedAttempt::new` may ask the broker for its policy, which must not happen under the
        // machine's lock.
        let mut attempt = FailedAttempt::new(&self.shared.settings, &delivery, ack, custody);
        attempt.is_throttled = self.is_deferred()
            && attempt
                .next
                .is_some_and(|it| it.cause == CauseKind::Postponed);
        if let Some(hold) = self.awaited_hold() {
            attempt.next = Some(NextAttempt::non_blocking(CauseKind::Postponed, hold));
        }

        match (ack, attempt.next) {
            (AckKind::Redelivered { cause, .. }, Some(next)) => {
                self.shared.statistics.recorder.on_retry(
                    &delivery,
                    &cause.text,
                    next.is_delay_known.then_some(next.delay),
                );
            }
            _ => self
                .shared
                .statistics
                .recorder
                .forget_retry(delivery.headers()),
        }
        self.with_oldest(|entry| entry.failed_attempt = Some(Box::new(attempt)));
    }

    /// Returns whether the oldest message was turned away before its attempt began.
    fn is_deferred(&self) -> bool {
        self.with_oldest(|entry| {
            entry
                .call
                .as_ref()
                .is_some_and(|it| it.invocation.is_deferred)
        }) == Some(true)
    }

    /// Records the failure in the rows of the oldest message, if it is tracked. `ack` is what the
    /// broker will be told about a single message.
    async fn track_failure(&self, ack: Option<&AckKind>) -> anyhow::Result<()> {
        let Some(tracker) = &self.chain.tracker else {
            return Ok(());
        };
        let parts = |entry: &mut WindowEntry| {
            let call = entry.call.as_mut();
            let is_stored = call.as_ref().is_some_and(|it| it.custody.has_message());
            let error = call.and_then(|it| it.failure_text.take());
            (entry.deliveries().to_vec(), is_stored, error)
        };
        let Some((deliveries, is_stored, mut error)) = self.with_oldest(parts) else {
            return Ok(());
        };
        if self.is_deferred() {
            return Ok(());
        }

        // `Release::is_final` misses a failed commit of the last attempt, and a failure after an
        // ack.
        let is_final = match ack {
            // The broker has taken the message back, and ignores what it is told.
            _ if LossWatch::new(&deliveries[0], &deliveries[0]).is_lost() => false,
            Some(AckKind::Redelivered { cause, .. }) => {
                error.get_or_insert_with(|| cause.text.to_string());
                (deliveries[0].is_settled() && !self.session().session().is_transacted())
                    || (cause.kind == CauseKind::Failure && deliveries[0].is_last_attempt())
            }
            Some(_) => !is_stored,
            None => false,
        };
        tracker
            .on_failure(&deliveries, is_final, error.as_deref())
            .await
    }

    /// Stores the `deliveries` whose retries should wait in the data source, and returns the stored
    /// deliveries.
    ///
    /// The caller must acknowledge the returned deliveries instead of sending `release` for them.
    async fn store<'d>(&self, deliveries: &'d [Delivery], release: &AckKind) -> Vec<&'d Delivery> {
        let stored = match (&self.chain.stored_retries, release) {
            (Some(retries), AckKind::Redelivered { delay, cause })
                if self.source == Source::Consumer =>
            {
                retries.store(deliveries, *delay, cause).await
            }
            _ => Vec::new(),
        };

        let next = self.with_oldest(|entry| entry.failed_attempt.as_ref()?.next);
        let Some(next) = next.flatten() else {
            return stored;
        };

        if matches!(release, AckKind::Redelivered { .. })
            && self.source == Source::Consumer
            && !next.blocks_worker
            && self.shared.settings.loses_backlog_at_stop()
        {
            for delivery in deliveries {
                if !stored.iter().any(|it| std::ptr::eq(*it, delivery)) {
                    self.shared
                        .non_blocking_retries
                        .add(delivery.headers(), next);
                }
            }
        }

        if stored.len() < deliveries.len()
            && report::redelivers_in_consumer(self.shared, self.session().session())
        {
            self.shared
                .workers
                .pool()
                .start_local_delay(self.worker, next.delay);
        }

        stored
    }

    /// Carries out `Step::BackOff`: waits before refused outputs are resent.
    async fn back_off(&self, delay: Duration, error: Box<JmsError>) {
        let listener = self.shared.listener.id;
        if error.is_full() {
            tracing::warn!(listener, %error, ?delay, "an output does not fit; retrying");
        } else {
            tracing::warn!(listener, %error, ?delay, "the broker has refused a reply; retrying");
        }
        let is_acknowledged = self.window.lock().has_held_ack();
        let can_return = !is_acknowledged
            && self.with_oldest(|entry| !entry.delivery.is_settled()) == Some(true);
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.shared.lifecycle.wait_for_suspension(Duration::ZERO), if can_return => {}
        }
        self.window.lock().on_backed_off();
    }

    /// Carries out `Step::Release`: tells the broker what to do with the oldest message, which has
    /// failed.
    async fn release(
        &self,
        Release {
            mut kind,
            rolls_back,
            mut is_final,
        }: Release,
    ) {
        let parts = |entry: &mut WindowEntry| {
            let refusal = entry
                .call
                .as_mut()
                .map_or_default(|call| take(&mut call.refusal));
            (entry.delivery.clone(), entry.span.clone(), refusal)
        };
        let Some((delivery, span, refusal)) = self.with_oldest(parts) else {
            return;
        };

        if let Err(error) = self.track_failure(Some(&kind)).await {
            // The dead letter would leave its row unfinished, and with it a key or a fan-out.
            let text = format!("cannot record that a tracked message has failed: {error:#}");
            tracing::warn!(
                listener = self.shared.listener.id,
                error = text,
                "the message returns to the broker"
            );
            kind = AckKind::Redelivered {
                delay: Some(Tracker::OUTAGE_DELAY),
                cause: Cause::failure(&*text).with_kind(CauseKind::Resource),
            };
            is_final = false;
            self.window.lock().on_release_turned_into_redelivery();
        }
        self.delay_partial_send(&mut kind);
        self.note_release(&kind);
        if let AckKind::Redelivered { cause, .. } | AckKind::Poison { cause } = &mut kind {
            cause.is_logged = true;
        }

        if !self
            .store(std::slice::from_ref(&delivery), &kind)
            .await
            .is_empty()
        {
            kind = AckKind::Standard;
        }

        let result = if !rolls_back && self.is_independent(&delivery, &kind) {
            self.release_independently(&delivery, kind, is_final).await
        } else {
            self.session().release(&delivery, kind, rolls_back).await
        };
        match &result {
            Ok(()) if is_final => {
                let Shared { settings, listener, .. } = &**self.shared;
                refusal.tell_caller(settings, listener, &delivery).instrument(span).await;
            }
            Ok(()) => {}
            Err(error) => span.in_scope(|| {
                let listener = self.shared.listener.id;
                tracing::warn!(listener, %error, "cannot report the failure to the broker; the message will be redelivered");
            }),
        }

        self.window.lock().on_released(result);
    }

    /// Returns whether no other message must wait for this release of `delivery`.
    ///
    /// That applies to a dead letter too. If a crash lost it, the message could succeed after the
    /// messages that must follow it.
    fn is_independent(&self, delivery: &Delivery, kind: &AckKind) -> bool {
        let is_failure = match kind {
            AckKind::Poison { .. } => true,
            AckKind::Redelivered { cause, .. } => cause.kind == CauseKind::Failure,
            _ => false,
        };
        let capabilities = self.session().session().connection().capabilities();
        if !is_failure
            || self.source != Source::Consumer
            || delivery.group_id().is_some()
            || !capabilities.has(Capability::IndependentRelease)
        {
            return false;
        }

        // A server's policy may block, unless the listener overrides it.
        let (policy, is_known) = self.shared.settings.effective_redelivery();
        let is_certain =
            is_known || policy.non_blocking || !capabilities.has(Capability::BrokerRedelivery);
        is_certain && !policy.blocks_consumer(CauseKind::Failure, false)
    }

    /// Keeps the prefetched messages, and pipelines the release like an ack. If a crash loses the
    /// release, the broker redelivers the message.
    async fn release_independently(
        &self,
        delivery: &Delivery,
        mut kind: AckKind,
        is_final: bool,
    ) -> Result<(), JmsError> {
        if let AckKind::Redelivered { cause, .. } = &mut kind {
            cause.keeps_prefetch = true;
        }
        // A lost release would turn a retry's failure into a crash. And a caller must not hear of a
        // final failure while its request can still return.
        let must_wait = !self.window.lock().can_overlap()
            || delivery.headers().redelivered()
            || (is_final && delivery.headers().reply_to.is_some());
        match self.session().submit_release(delivery, kind)? {
            Some(receipt) if must_wait => _ = receipt.await?,
            Some(receipt) => self.releases.push(receipt),
            None => {}
        }
        Ok(())
    }

    /// Carries out `Step::Recover`: rolls back, and releases all of the session's messages.
    async fn recover(&self, cause: Cause, delay: Duration) {
        // An error concerns a message that the handler itself has dead-lettered or discarded. That
        // message cannot be redelivered, so nothing can be done about the error.
        _ = self.track_failure(None).await;
        if cause.kind == CauseKind::Postponed || self.awaited_hold().is_some() {
            let kind = AckKind::Redelivered {
                delay: Some(delay),
                cause: cause.clone(),
            };
            self.note_release(&kind);
            let batch = self
                .with_oldest(|entry| entry.deliveries().to_vec())
                .unwrap_or_default();
            for delivery in self.store(&batch, &kind).await {
                if let Err(error) = self
                    .session()
                    .release(delivery, AckKind::Standard, false)
                    .await
                {
                    return self.window.lock().on_released(Err(error));
                }
            }
        }

        let result = self.session().recover_after(cause, delay).await;
        self.window.lock().on_released(result);
    }

    /// Waits for the broker's answer to a step of `run`. Returns `None` if the machine has given up
    /// waiting.
    async fn await_broker(
        &self,
        run: SettlementRun,
        answer: Pin<&mut impl Future<Output = Vec<Rejection>>>,
    ) -> Option<Vec<Rejection>> {
        let given_up = pin!(async {
            if let Some(patience) = run.patience {
                self.shared.lifecycle.wait_for_suspension(patience).await;
                let mut machine = self.window.lock();
                match (machine.on_blocked(), deliveries(&machine, 0, 1).next()) {
                    (Some(Remedy::GiveUp(_)), _) => return,
                    (Some(Remedy::CloseConsumer), Some(delivery)) => {
                        self.session().close_consumer(delivery);
                    }
                    _ => {}
                }
            }
            pending::<()>().await;
        });

        // Unlike `tokio::select!`, `select` polls the answer even if the task has used up its
        // cooperative scheduling budget.
        let Either::Left((rejections, _)) = select(answer, given_up).await else {
            return None;
        };

        for Rejection {
            position, error, ..
        } in &rejections
        {
            if let Some((entry, _)) = self.window.lock().oldest(run.len).nth(*position) {
                // Dropping the transaction rolls it back.
                entry.transaction = None;
                if let Some(reply) = entry.call.as_mut().and_then(|call| call.reply.as_mut()) {
                    reply.rejection = Some(error.clone());
                }
            }
        }

        Some(rejections)
    }

    async fn run_success_actions(&self, actions: Vec<BoxFuture<'static, ()>>) {
        for action in actions {
            if let Err(panic) = catch_panic(|| action).await {
                tracing::error!(
                    listener = self.shared.listener.id,
                    panic,
                    "`on_success` action panicked"
                );
            }
        }
    }

    /// Runs `code` with the session, the inputs and the span that the message's handler had.
    /// Templates do not join the session's transaction there. See [`run_hook`].
    async fn run_user_code<F: Future>(
        &self,
        scope: Scope,
        access: HookAccess,
        code: Pin<&mut F>,
    ) -> F::Output {
        let inputs = self.shared.settings.send_chain.inputs(&scope.deliveries);
        let session = scope.deliveries[0].session();
        inputs
            .collecting(scope.outputs)
            .scope(run_hook(session, access, code))
            .instrument(scope.span)
            .await
    }

    /// Calls `read` with the oldest message of the window.
    ///
    /// Returns `None` if the worker has been abandoned. The running step is then over.
    fn with_oldest<T>(&self, read: impl FnOnce(&mut WindowEntry) -> T) -> Option<T> {
        self.window
            .lock()
            .oldest(1)
            .next()
            .map(|(entry, _)| read(entry))
    }

    /// Takes the call of the oldest message, so that user code can use it without the machine's
    /// lock.
    fn borrow_call(&self) -> Option<(Box<Call>, Scope)> {
        self.with_oldest(|entry| {
            let call = entry
                .call
                .take()
                .expect("a message that needs more than an ack has its call");
            let scope = Scope {
                deliveries: call.invocation.deliveries().to_vec(),
                is_batch: entry.batch.is_some(),
                span: entry.span.clone(),
                outputs: entry.outputs.clone(),
            };
            (call, scope)
        })
    }

    /// Puts back the call that [`Self::borrow_call`] has taken. Returns the locked machine, so that
    /// the caller can pass it the step's result.
    fn return_call(&self, call: Box<Call>) -> MutexGuard<'_, WorkerMachine> {
        let mut machine = self.window.lock();
        if let Some((entry, _)) = machine.oldest(1).next() {
            entry.call = Some(call);
        }
        machine
    }
}

impl Drop for Settler<'_> {
    fn drop(&mut self) {
        // The window is empty unless the worker has been aborted or has panicked.
        let entries = self.window.abandon();
        report::report_abandoned(self.shared, &entries);
        self.shared.workers.pool().set_window(self.worker, None);
    }
}

/// The context of a handler call, for the user code that runs after it.
struct Scope {
    deliveries: Vec<Delivery>,
    /// Whether several messages are settled together, including those that middleware has skipped.
    is_batch: bool,
    span: Span,
    outputs: Option<Outputs>,
}

/// Returns the deliveries of `len` messages of the window, from `position` on.
#[inline]
fn deliveries(
    machine: &WorkerMachine,
    position: usize,
    len: usize,
) -> impl Iterator<Item = &Delivery> {
    machine
        .unsettled()
        .skip(position)
        .take(len)
        .flat_map(|unsettled| unsettled.message.deliveries())
}

fn setup(shared: &Shared, session: &OwnedSession) -> Setup {
    let Shared {
        listener, settings, ..
    } = shared;
    let profile = settings.factory.profile();
    let remedy = if !settings.can_release_prefetch() {
        None
    } else if session
        .session()
        .connection()
        .capabilities()
        .has(Capability::BrokerRedelivery)
    {
        Some(Remedy::CloseConsumer)
    } else {
        session.send_timeout().map(Remedy::GiveUp)
    };

    Setup {
        listener: listener.id,
        mode: settings.acknowledge,
        is_batch: listener.batch,
        can_reply: listener.replies,
        prefetch: settings.prefetch,
        waits_for_acks: session.waits_for_acks(),
        is_non_blocking: settings.options.redelivery.non_blocking == Some(true),
        orders_ungrouped: settings.redelivery_policy().orders_ungrouped(),
        has_atomic_commits: profile.has_atomic_transactions,
        can_pipeline_outputs: profile.can_pipeline_outputs,
        remedy,
    }
}
