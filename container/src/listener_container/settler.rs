//! Settles a worker's finished messages while the worker runs the next handlers.
//!
//! The settler is a second future on the worker's task, so it runs whenever the worker suspends. It has one group of
//! messages in flight. The messages that finish in the meantime form the next group. If the broker rejects a group,
//! the settler retries its messages one at a time, which finds the responsible one. If that message's destination is
//! merely full, the settler keeps retrying it, so that the handlers of the later messages need not run again.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use corriere_core::client::{Input, Pipeline, Rejection, Step};
use corriere_core::provider::Cause;
use corriere_core::{Error, Release, Session};
use corriere_templates::telemetry::SendObservation;
use futures_util::future::{Either, join_all, select};
use parking_lot::Mutex;
use tracing::{Instrument, Span};

use super::chain::Chain;
use super::failure::{Failure, ReplyError};
use super::pool::ActiveInvocation;
use super::settlement::{self, SessionState, Settlement};
use super::shared::Shared;
use super::{ContainerState, DeliveryOutcome};
use crate::listener::{AckMode, Disposition, Invocation, ListenerError};

/// How long a paused or stopping worker waits for one message's outputs before it takes them to be blocked.
const BLOCKED_THRESHOLD: Duration = Duration::from_millis(500);
/// Flow control rejects a group at once, but blocks a single message without telling the client. If that message is
/// unconfirmed for this long, the worker runs at most [`MAX_MESSAGES_AHEAD`] further.
const SLOW_THRESHOLD: Duration = Duration::from_millis(20);
/// The number of finished messages that may wait behind a slow one. They keep a merely distant broker busy.
const MAX_MESSAGES_AHEAD: usize = 32;
/// The first delay before outputs are resent to a full destination. It doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A message whose handler has succeeded, with everything that is needed to report its outcome.
pub(super) struct Finished {
    pub(super) invocation: Invocation,
    pub(super) activity: ActiveInvocation,
    pub(super) span: Span,
    pub(super) reply: Option<SendObservation>,
    /// Dropping the input lets the worker go on, so it is dropped only after the outcome has been reported.
    pub(super) input: Input,
}

pub(super) struct Settler {
    shared: Arc<Shared>,
    chain: Arc<Chain>,
    worker: u64,
    pub(super) pipeline: Pipeline,
    /// Whether a rejected commit has no effect. If not, as on RabbitMQ, retrying a group would duplicate sends.
    has_atomic_commits: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Finished>,
    /// Whether the waiting messages settle one at a time, after a rejection or because their consumer has been closed.
    /// The worker receives nothing meanwhile.
    is_recovering: bool,
    /// Whether the session must be replaced.
    is_broken: bool,
    /// The monotonic time at which the group in flight was submitted, if it is a single message.
    single_since: Option<Duration>,
    /// The latest delay before the oldest message was retried, or zero.
    retry_delay: Duration,
}

/// The group that is being settled. If the worker is aborted, the group returns to the waiting messages.
struct InFlight<'a> {
    settler: &'a Settler,
    group: Vec<Finished>,
}

impl InFlight<'_> {
    fn finish(mut self) -> Vec<Finished> {
        std::mem::take(&mut self.group)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if !self.group.is_empty() {
            self.settler.put_back(std::mem::take(&mut self.group));
        }
    }
}

impl Settler {
    /// Creates a settler for `session`. Returns `None` if the listener's messages have nothing to wait for, or
    /// always settle alone.
    pub(super) fn new(
        shared: &Arc<Shared>,
        chain: &Arc<Chain>,
        worker: u64,
        session: &Session,
    ) -> Option<Self> {
        let has_round_trip = shared.listener.replies || session.is_transacted();
        if !has_round_trip || shared.listener.batch || shared.settings.acknowledge == AckMode::Manual {
            return None;
        }
        // A saga must record the outcome of each message before the message is acknowledged.
        if shared.listener.saga.is_some() {
            return None;
        }
        // Such a worker waits for each message anyway. It must count as unavailable meanwhile, or the pool would not grow.
        if shared.settings.prefetch.is_some_and(|prefetch| prefetch <= 1) {
            return None;
        }
        let can_pipeline = shared.settings.factory.provider().is_ok_and(|it| it.can_pipeline_outputs());
        // A listener with non-blocking redelivery has given up the order of its outputs.
        if !can_pipeline && shared.settings.options.redelivery.non_blocking != Some(true) {
            return None;
        }
        Some(Self {
            shared: Arc::clone(shared),
            chain: Arc::clone(chain),
            worker,
            pipeline: session.pipeline()?,
            has_atomic_commits: shared
                .settings
                .factory
                .provider()
                .is_ok_and(|it| it.has_atomic_transactions()),
            state: Mutex::default(),
        })
    }

    /// Runs `work`, and settles the messages that it submits whenever it is suspended.
    pub(super) async fn run_with<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        let mut settling = Box::pin(self.run());
        poll_fn(|context| {
            // `work` can use up the task's budget, so the settler looks for responses first.
            let _ = settling.as_mut().poll(context);
            let poll = work.as_mut().poll(context);
            let _ = settling.as_mut().poll(context);
            poll
        })
        .await
    }

    pub(super) fn submit(&self, finished: Finished) {
        self.shared.pool().start_settling(self.worker);
        self.state.lock().waiting.push_back(finished);
    }

    pub(super) fn is_broken(&self) -> bool {
        self.state.lock().is_broken
    }

    /// Returns whether the worker must stop receiving until its finished messages have an outcome.
    pub(super) fn must_wait(&self) -> bool {
        let state = self.state.lock();
        let is_slow = |since| self.shared.settings.clock.monotonic().saturating_sub(since) >= SLOW_THRESHOLD;
        let is_blocked = state.waiting.len() >= MAX_MESSAGES_AHEAD && state.single_since.is_some_and(is_slow);
        state.is_recovering || state.is_broken || is_blocked
    }

    /// Waits until the worker may receive another message.
    pub(super) async fn wait_for_room(&self, prefetch: u32) {
        self.pipeline.wait_for_room(prefetch).await;
        while self.must_wait() && !self.pipeline.is_empty() {
            self.pipeline.wait_for_progress().await;
        }
    }

    async fn run(&self) {
        loop {
            // No waker is needed, because `run_with` polls this future after every call to `submit`.
            let group = poll_fn(|_| self.next_group().map_or(Poll::Pending, Poll::Ready)).await;
            let in_flight = InFlight { settler: self, group };
            let inputs: Vec<&Input> = in_flight.group.iter().map(|finished| &finished.input).collect();
            if self.has_atomic_commits {
                let settled = self.settle_or_give_up(&inputs).await;
                match settled {
                    Ok(result) => self.conclude(in_flight.finish(), result).await,
                    Err(error) => self.give_up(in_flight.finish(), &error).await,
                }
            } else {
                let each: Vec<_> = inputs.chunks(1).map(|input| self.pipeline.settle(input)).collect();
                let results = join_all(each).await;
                for (finished, result) in in_flight.finish().into_iter().zip(results) {
                    self.conclude(vec![finished], result).await;
                }
            }
            let mut state = self.state.lock();
            if state.waiting.is_empty() {
                state.is_recovering = false;
                self.shared.pool().set_settling(self.worker, None);
            }
        }
    }

    /// Returns the result of settling `inputs`, or the reason why the worker has stopped waiting for it.
    async fn settle_or_give_up(&self, inputs: &[&Input]) -> Result<Result<(), Rejection>, Error> {
        let settled = pin!(self.pipeline.settle(inputs));
        let given_up = pin!(self.free_prefetch_if_blocked(inputs));
        // Unlike `tokio::select!`, this submits the outputs even if the task has used up its budget.
        match select(settled, given_up).await {
            Either::Left((result, _)) => Ok(result),
            Either::Right((error, _)) => Err(error),
        }
    }

    /// Keeps a paused or stopping worker from holding its prefetched messages for as long as a full destination blocks
    /// `inputs`. Completes only if the worker must give up on `inputs` to free those messages.
    async fn free_prefetch_if_blocked(&self, inputs: &[&Input]) -> Error {
        if !self.shared.settings.can_release_prefetch() {
            return pending().await;
        }
        if self.pipeline.can_close_consumer() {
            // Flow control rejects a group instead of blocking it, and its retry needs the open consumer.
            if let [input] = inputs {
                // After a rejection, each message may wait only briefly, but there can be many of them.
                let delay = if self.state.lock().is_recovering { Duration::ZERO } else { BLOCKED_THRESHOLD };
                self.shared.wait_for_suspension(delay).await;
                self.state.lock().is_recovering = true;
                self.pipeline.close_consumer(input);
            }
        } else if let Some(timeout) = self.pipeline.send_timeout() {
            self.shared.wait_for_suspension(timeout).await;
            let reason = format!(
                "the listener is paused or stopping, and the broker has not accepted its outputs within \
                 `send_timeout` ({timeout:?})"
            );
            return Error::IllegalState { operation: "send", reason };
        }
        pending().await
    }

    fn next_group(&self) -> Option<Vec<Finished>> {
        let mut state = self.state.lock();
        let oldest = state.waiting.front()?;
        self.shared.pool().set_settling(self.worker, Some(oldest.activity.clone()));
        let inputs = state.waiting.iter().map(|finished| &finished.input);
        let size = if state.is_recovering { 1 } else { Input::group_size(inputs) };
        state.single_since = if size == 1 { Some(self.shared.settings.clock.monotonic()) } else { None };
        Some(state.waiting.drain(..size).collect())
    }

    async fn conclude(&self, mut group: Vec<Finished>, result: Result<(), Rejection>) {
        let Err(rejection) = result else {
            self.state.lock().retry_delay = Duration::ZERO;
            for mut finished in group {
                finished.observe_reply(None);
                self.report(&finished, &Settlement::success(DeliveryOutcome::Settled));
            }
            return;
        };
        self.state.lock().is_recovering = true;
        if group.len() == 1 {
            Box::pin(self.fail(group.remove(0), rejection)).await;
        } else if rejection.can_retry {
            tracing::debug!(listener = self.shared.listener.id, error = %rejection.error, "settling messages one at a time");
            self.put_back(group);
        } else {
            // The commit is in doubt, or the consumer is gone. No message is known to be responsible.
            self.give_up(group, &rejection.error).await;
        }
    }

    /// Returns `group` and all later messages to the broker, and makes the worker replace its session.
    async fn give_up(&self, mut group: Vec<Finished>, error: &Error) {
        group.extend(self.take_waiting());
        self.requeue(&group);
        self.break_session(&group, error).await;
    }

    /// Returns whether the later messages must follow `finished` if it is redelivered.
    fn keeps_order(&self, finished: &Finished) -> bool {
        let is_grouped = finished.input.delivery().message().group_id().is_some();
        self.has_atomic_commits
            && (is_grouped || self.shared.settings.options.redelivery.non_blocking != Some(true))
    }

    /// Retries or releases a message that the broker has rejected on its own.
    async fn fail(&self, finished: Finished, Rejection { step, error, can_retry }: Rejection) {
        let failure = match step {
            Step::Reply => Some(self.resolve(&finished, ReplyError(error.clone()).into()).await),
            Step::Commit if !error.is_full() => None,
            // A remote broker reports a transacted send that does not fit only at the commit.
            Step::Send | Step::Commit => Some(self.resolve(&finished, error.clone().into()).await),
        };
        let wants_retry =
            matches!(failure, Some(Failure { disposition: Disposition::Redeliver { delay: None }, .. }));
        if error.is_full() && can_retry && wants_retry && self.has_work_to_keep(&finished) {
            self.put_back(vec![finished]);
            self.back_off(&error).await;
        } else {
            self.release(finished, failure, error).await;
        }
    }

    /// Returns whether a redelivery would needlessly repeat the handlers of later messages.
    fn has_work_to_keep(&self, finished: &Finished) -> bool {
        self.keeps_order(finished)
            && self.shared.state() == ContainerState::Running
            && !self.state.lock().waiting.is_empty()
    }

    async fn back_off(&self, error: &Error) {
        let delay = {
            let delay = &mut self.state.lock().retry_delay;
            *delay = (*delay * 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
            *delay
        };
        let (listener, error) = (self.shared.listener.id, error.to_string());
        tracing::warn!(listener, error, ?delay, "an output does not fit; retrying");
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.shared.wait_for_suspension(Duration::ZERO) => {}
        }
    }

    /// Releases a rejected message. `failure` is the error handler's decision, or `None` if the commit itself failed.
    async fn release(&self, mut finished: Finished, failure: Option<Failure>, error: Error) {
        finished.observe_reply(Some(&error));
        let (release, settlement) = match &failure {
            Some(failure) => {
                settlement::note_local_delay(&self.shared, self.worker, finished.input.delivery(), failure);
                let (release, outcome) = settlement::release_for(&self.shared, failure);
                let (text, panicked) = (failure.text.clone(), failure.panicked);
                (release, Settlement { failure: Some(text), panicked, ..Settlement::success(outcome) })
            }
            None => {
                let cause = Cause::failure(format!("the commit failed: {error}"));
                (Release::Redeliver { delay: None, cause }, Settlement::rejected(&error))
            }
        };
        let is_broken = settlement.session_state == SessionState::Broken;
        let holds_back = self.keeps_order(&finished) && matches!(release, Release::Redeliver { .. });
        let was_last_attempt = finished.input.delivery().is_last_attempt();
        // Nothing may suspend between the two releases, or the worker could receive a message in between.
        let released = self.pipeline.release(&finished.input, release);
        let mut later = Vec::new();
        if holds_back || is_broken {
            later.extend(self.take_waiting());
            self.requeue(&later);
        }
        let release_error = match released {
            Some(receipt) => receipt.await.err(),
            None => None,
        };
        if !is_broken && release_error.is_none() {
            match &failure {
                Some(failure) => {
                    let Shared { settings, listener, .. } = &*self.shared;
                    failure
                        .fail_caller(settings, listener.replies, finished.input.delivery(), was_last_attempt)
                        .await;
                }
                None => self.shared.report_error(&error),
            }
            return self.report(&finished, &settlement);
        }
        let error = release_error.map_or(error, Error::from);
        let unsettled = Settlement { outcome: DeliveryOutcome::Unsettled, ..settlement };
        self.report(&finished, &unsettled);
        let rest = self.take_waiting();
        self.requeue(&rest);
        later.extend(rest);
        self.break_session(&later, &error).await;
    }

    /// Lets the error handler decide what happens to a message whose output was rejected.
    async fn resolve(&self, finished: &Finished, error: ListenerError) -> Failure {
        let resolve =
            pin!(Failure::resolve(error, &finished.invocation, self.chain.error_handler.as_deref()));
        let inputs = self.shared.settings.send_chain.inputs(finished.invocation.deliveries());
        let resolve = pin!(inputs.scope(resolve));
        let resolve = self.shared.id.scope(self.pipeline.handle_rejection(resolve));
        resolve.instrument(finished.span.clone()).await
    }

    /// Reports `unsettled` as unsettled, and makes the worker replace its session.
    async fn break_session(&self, unsettled: &[Finished], error: &Error) {
        self.state.lock().is_broken = true;
        self.shared.report_error(error);
        let settlement = Settlement { outcome: DeliveryOutcome::Unsettled, ..Settlement::rejected(error) };
        // One report for all messages logs only one warning.
        if let Some(Finished { activity, span, .. }) = unsettled.first() {
            let deliveries: Vec<_> = unsettled.iter().map(|it| it.input.delivery().clone()).collect();
            settlement::report(
                &self.shared,
                self.worker,
                activity.started_at,
                span,
                &deliveries,
                &settlement,
            );
        }
        // An idle worker checks the flag when its task is next polled.
        tokio::task::yield_now().await;
    }

    fn put_back(&self, group: Vec<Finished>) {
        let waiting = &mut self.state.lock().waiting;
        for finished in group.into_iter().rev() {
            waiting.push_front(finished);
        }
    }

    fn take_waiting(&self) -> Vec<Finished> {
        self.state.lock().waiting.drain(..).collect()
    }

    /// Returns messages to the broker without an outcome. Their handlers will run again.
    fn requeue(&self, messages: &[Finished]) {
        self.pipeline.requeue(&messages.iter().map(|finished| &finished.input).collect::<Vec<_>>());
        for finished in messages {
            finished.activity.finished.store(true, Ordering::Release);
        }
    }

    fn report(&self, finished: &Finished, settlement: &Settlement) {
        let Finished { activity, span, input, .. } = finished;
        let deliveries = std::slice::from_ref(input.delivery());
        activity.finished.store(true, Ordering::Release);
        settlement::report(&self.shared, self.worker, activity.started_at, span, deliveries, settlement);
    }
}

impl Drop for Settler {
    /// Requeues the waiting messages of an aborted worker. Closing the session would cost each of them an attempt.
    fn drop(&mut self) {
        let waiting = self.take_waiting();
        let inputs: Vec<&Input> = waiting.iter().map(|finished| &finished.input).collect();
        // A message that is part of a submitted commit counts as settled, and that commit decides its outcome.
        for unsettled in inputs.split(|input| input.delivery().is_settled()) {
            if !unsettled.is_empty() {
                self.pipeline.requeue(unsettled);
            }
        }
    }
}

impl Finished {
    fn observe_reply(&mut self, error: Option<&Error>) {
        if let (Some(observation), Some(id)) = (self.reply.take(), self.input.reply_id()) {
            let result = match error {
                Some(error) => Err(error.clone()),
                None => Ok(id.clone()),
            };
            observation.finish(&result);
        }
    }
}
