//! The loop in which a worker receives and handles messages on one session.
//!
//! The loop is a state machine. A new worker usually passes through `Reviewing`, `Deciding` and
//! `Subscribing`. It then repeats `Deciding`, `Receiving` and `Handling` for each message. The
//! [settlement machine](crate::settlement) defines the terms *window*, *earlier* and *alone*.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use corriere_core::client::LossWatch;
use corriere_core::internal::{
    ClockInternals, ConsumerInternals, DeliveryInternals, DestinationInternals,
};
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{AcknowledgeMode, Delivery, JmsError, Session};
use futures_util::future::Either;
use tokio::sync::watch;
use tokio::time::Instant;

use super::batcher::Batcher;
use super::final_backlog::FinalBacklog;
use super::scaling::Backlog;
use super::{ActiveConsumer, BACKLOG_THRESHOLD, Next, Worker, close_consumer, dispatch, retry};
use crate::controls::{Admission, Controls, SLOW_ADMISSION};
use crate::hold::{HoldReason, MAX_SHORT_HOLD};
use crate::listener::Shutdown;
use crate::listener_container::ContainerState;
use crate::listener_container::settle::report;
use crate::listener_container::settle::settler::{Settler, Source};
use crate::listener_container::state::chain::Chain;
use crate::listener_container::state::pool::Occupancy;
use crate::listener_container::state::window::{Gathered, Window, WorkerMachine, deliveries_of};
use crate::middleware::Pause;

/// How often a waiting worker checks whether its connection is still open.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the connection of `session` is lost. A paused worker has to check the connection
/// periodically, because it has no pending receive call that would fail.
async fn connection_loss(session: &Session) -> JmsError {
    while session.connection().is_open() {
        tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
    }
    ProviderError::ConnectionLost.into()
}

/// The states of [`ReceiveLoop::run`].
enum State<'a> {
    /// The worker reads the container's state and the pool size. It reuses these values for every
    /// message until the container reports a change.
    Reviewing,
    /// The worker chooses its next state, based on the last review, the settler and the middleware.
    Deciding,
    /// The worker receives nothing until the middleware's pause ends (`Some`), or until the
    /// container resumes (`None`).
    Paused(Option<Pause>),
    /// The worker opens its consumer.
    Subscribing,
    /// The worker waits for a message.
    Receiving,
    /// A message or a pending retry is available, but the worker must first wait for an
    /// *admission*. An admission is the permission to start a handler under the limits that all
    /// instances share.
    AwaitingAdmission(&'a Controls),
    /// The worker collects further messages into the batch that begins with this message.
    Gathering(Delivery),
    /// The worker handles this message, or the batch that begins with this message.
    Handling(Delivery, Gathered),
    /// The worker handles a retried dead letter or a stored retry, if any is ready to start.
    Retrying,
    /// The container is stopping, and the worker looks for a message that it must still handle.
    Finishing,
    /// No message has arrived for the idle timeout.
    Idle,
    /// The connection or the consumer has failed.
    Failed(JmsError),
    /// The worker closes its consumer, and then exits or opens a new session.
    Leaving(Next),
}

/// The state that a worker keeps while it receives on one session.
pub(super) struct ReceiveLoop<'a> {
    worker: &'a Worker,
    session: &'a Session,
    chain: &'a Chain,
    settler: &'a Settler<'a>,
    window: &'a Window,
    shutdown: Shutdown,
    batcher: &'a mut Option<Batcher>,
    /// The worker's consumer, if it is open.
    ///
    /// Always close it with `close_consumer`, because only the settler may close the consumer while
    /// earlier messages are unsettled.
    consumer: Option<ActiveConsumer>,
    backlog: Backlog,
    /// The occupancy that the worker has last reported to the pool.
    occupancy: Occupancy,
    /// Signals each change of the container's state or concurrency. Only `review` marks a change as
    /// seen.
    container_state: watch::Receiver<ContainerState>,
    /// Whether the container was paused at the last review.
    is_container_paused: bool,
    /// Whether the pool could shrink at the last review.
    is_pool_elastic: bool,
    /// Whether the pool could have other workers when the worker was last in `State::Reviewing`.
    may_have_peers: bool,
    /// Whether dead letters or stored retries could be pending when the worker last checked.
    is_retrying: bool,
    /// The source that the worker prefers next. Pending retries and new messages take turns, so
    /// that neither backlog stops the other.
    next_source: Source,
    /// Whether the latest message was a redelivery. More of them may then wait at the broker.
    was_redelivered: bool,
    /// The controls that the listener shares with other instances, or `None` if they include no
    /// limit.
    limits: Option<&'a Controls>,
    /// The admission that `limits` have granted for the message or the pending retry that the
    /// worker is about to take.
    admission: Option<Admission>,
    final_backlog: FinalBacklog<'a>,
}

/// Waits until `state` has an unseen change. The change stays marked as unseen, so that it still
/// triggers a review.
async fn unseen_change(state: &mut watch::Receiver<ContainerState>) {
    // The channel cannot close, because the worker keeps the sender alive.
    _ = state.changed().await;
    state.mark_changed();
}

impl<'a> ReceiveLoop<'a> {
    pub(super) fn new(
        worker: &'a Worker,
        session: &'a Session,
        chain: &'a Chain,
        settler: &'a Settler<'a>,
        batcher: &'a mut Option<Batcher>,
        backlog: Backlog,
    ) -> Self {
        Self {
            worker,
            session,
            chain,
            settler,
            window: &settler.window,
            shutdown: worker.shared.lifecycle.shutdown(),
            batcher,
            consumer: None,
            backlog,
            occupancy: Occupancy::Free,
            container_state: worker.shared.lifecycle.subscribe(),
            is_container_paused: false,
            is_pool_elastic: false,
            may_have_peers: false,
            is_retrying: false,
            next_source: Source::PendingRetry,
            was_redelivered: false,
            limits: worker
                .shared
                .settings
                .controls
                .as_deref()
                .filter(|controls| controls.has_limits()),
            admission: None,
            final_backlog: FinalBacklog::new(&worker.shared, chain, &settler.window),
        }
    }

    /// Receives messages until an error occurs or the worker must stop.
    pub(super) async fn run(&mut self) -> Next {
        let mut state = State::Reviewing;
        loop {
            match state {
                // A worker with a backlog passes through these states between two messages, so its
                // occupancy stays as it is.
                State::Reviewing | State::Deciding => {}
                State::Handling(..) | State::Retrying => {
                    self.worker.report(&mut self.occupancy, Occupancy::Occupied);
                }
                State::Paused(Some(_)) | State::AwaitingAdmission(_) => {
                    self.worker.report(&mut self.occupancy, Occupancy::Held);
                }
                _ => self.worker.report(&mut self.occupancy, Occupancy::Free),
            }

            state = match state {
                State::Reviewing => self.review().await,
                State::Deciding => {
                    // Handling a buffered message may never suspend, so a backlog could otherwise
                    // starve other tasks.
                    tokio::task::coop::consume_budget().await;
                    if self.window.has_earlier() {
                        let prefetch = self
                            .consumer
                            .as_ref()
                            .map_or(0, |open| open.consumer.prefetch());
                        self.settler.wait_for_room(prefetch).await;
                    }
                    if let Some(order) = &self.chain.arrival_order {
                        // A message that is taken while another is arriving would only be returned.
                        drop(order.read().await);
                    }
                    self.decide()
                }
                State::Paused(pause) => self.pause(pause).await,
                State::Subscribing => self.subscribe().await,
                State::Receiving => self.receive().await,
                State::AwaitingAdmission(limits) => Box::pin(self.await_admission(limits)).await,
                State::Gathering(first) => self.gather(first).await,
                State::Handling(delivery, batch) => self.handle(delivery, batch).await,
                State::Retrying => Box::pin(self.retry()).await,
                State::Finishing => Box::pin(self.finish()).await,
                State::Idle => self.retire_if_idle(),
                State::Failed(error) => {
                    self.admission = None;
                    // The worker must not count as subscribed while it waits to reconnect.
                    close_consumer(&mut self.consumer, self.window).await;
                    return self.worker.back_off(self.session, &error).await;
                }
                State::Leaving(next) => {
                    close_consumer(&mut self.consumer, self.window).await;
                    return next;
                }
            };
        }
    }

    async fn review(&mut self) -> State<'a> {
        let Worker { shared, id } = self.worker;
        let current = *self.container_state.borrow_and_update();

        if shared.workers.pool().is_replaced(*id) {
            return State::Leaving(Next::Exit);
        }
        if shared.workers.pool().has_surplus() {
            // Settle the earlier messages before leaving the pool, because a stopping container
            // waits only for the workers in its pool.
            self.window.flush().await;
            if shared.workers.pool().retire_surplus(*id) {
                return State::Leaving(Next::Exit);
            }
        }

        self.is_container_paused = match current {
            ContainerState::Running => false,
            ContainerState::Paused => true,
            ContainerState::Stopping => return State::Finishing,
            ContainerState::Stopped => return State::Leaving(Next::Exit),
        };
        let concurrency = shared.workers.pool().concurrency();
        self.is_pool_elastic = concurrency.lower() < concurrency.upper();
        self.may_have_peers = concurrency.upper() > 1;
        self.is_retrying = shared.pending_retries.inform(*id);

        State::Deciding
    }

    #[inline]
    fn decide(&self) -> State<'a> {
        let shared = &self.worker.shared;
        if self.window.is_broken() {
            return State::Leaving(Next::NewSession);
        }
        if self.container_state.has_changed().unwrap_or(true) {
            return State::Reviewing;
        }

        let pause = if self.is_container_paused {
            None
        } else {
            self.chain.pause(&shared.settings.clock)
        };
        let is_paused = self.is_container_paused || pause.is_some();
        match &self.consumer {
            // A paused topic listener still subscribes, so that it misses no messages.
            None if is_paused && !shared.settings.can_release_prefetch() => State::Subscribing,
            // The listener counts as ready only after it has opened a consumer, so a limit must not
            // delay the first consumer.
            None if !self.is_container_paused && !shared.connector.is_established() => {
                State::Subscribing
            }
            // If the limits admit messages only slowly (see `slow_limits`), wait for an admission
            // first. Subscribing now would prefetch the oldest message, and so take it away from
            // the worker that is admitted next.
            None if !is_paused => self
                .slow_limits()
                .map_or(State::Subscribing, State::AwaitingAdmission),
            // The consumer has prefetched too many messages. Reopening it returns them to the
            // broker.
            Some(open)
                if !is_paused
                    && self.worker.has_surplus(&open.consumer)
                    && self.worker.may_rebalance(self.window)
                    && !self.must_keep_surplus() =>
            {
                State::Subscribing
            }
            Some(open)
                if self.is_retrying
                    && !is_paused
                    && (self.next_source == Source::PendingRetry
                        || !open.consumer.has_buffered()) =>
            {
                State::Retrying
            }
            // Fast path for a buffered message. If the buffer is empty, skip this attempt, because
            // `receive` would repeat the same work.
            Some(open) if !is_paused && open.consumer.has_buffered() && self.limits.is_none() => {
                match open.consumer.try_receive_unacked() {
                    Some(delivery) => self.take(delivery),
                    None => State::Receiving,
                }
            }
            Some(_) if !is_paused => State::Receiving,
            _ => State::Paused(pause),
        }
    }

    /// Takes the next message of a backlog that ends with the listener, or else leaves.
    async fn finish(&mut self) -> State<'a> {
        let cutoff = self.worker.shared.lifecycle.cutoff();
        let (Some(cutoff), Some(open)) = (cutoff, &self.consumer) else {
            return State::Leaving(Next::Exit);
        };
        let next = self.final_backlog.next(&open.consumer, self.limits, cutoff);
        let Some((delivery, admission)) = next.await else {
            return State::Leaving(Next::Exit);
        };

        self.admission = admission;
        // An unseen change brings the worker back here, and keeps a batch from lingering.
        self.container_state.mark_changed();
        self.take(delivery)
    }

    async fn pause(&mut self, pause: Option<Pause>) -> State<'a> {
        let settings = &self.worker.shared.settings;
        self.window.flush().await;
        let is_closed = self
            .consumer
            .as_ref()
            .is_some_and(|open| open.consumer.is_closed());
        if (!self.keeps_messages_during(pause) || is_closed) && settings.can_release_prefetch() {
            close_consumer(&mut self.consumer, self.window).await;
        }

        // Flush batched acks, so that they are not delayed for the whole pause.
        if matches!(
            self.session.mode(),
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk
        ) && let Some(open) = &self.consumer
            && let Err(error) = open.consumer.acknowledge().await
        {
            return State::Failed(error);
        }

        let end_of_pause = async {
            match pause {
                Some(pause) if self.needs_turn(pause) => self.await_turn().await,
                Some(pause) => settings.clock.sleep_until_steady(pause.until).await,
                None => pending().await,
            }
        };
        let needs_connection = pause.is_some() || !settings.can_release_prefetch();
        let mut container_state = self.container_state.clone();
        tokio::select! {
            () = unseen_change(&mut container_state) => State::Deciding,
            () = end_of_pause => State::Deciding,
            error = connection_loss(self.session), if needs_connection => State::Failed(error),
        }
    }

    /// Returns whether the worker keeps messages while it competes with others for the
    /// `rate_limit`. Those messages would never run if the same other worker always woke first.
    fn needs_turn(&self, pause: Pause) -> bool {
        pause.reason == HoldReason::RateLimitReached && self.keeps_messages_during(Some(pause))
    }

    /// Waits for the `rate_limit`, behind the workers that have waited longer.
    async fn await_turn(&self) {
        let clock = &self.worker.shared.settings.clock;
        let _turn = self.chain.rate_limit_turn.lock().await;
        while let Some(pause) = self.chain.pause(clock)
            && self.needs_turn(pause)
        {
            clock.sleep_until_steady(pause.until).await;
        }
    }

    /// Returns whether the worker keeps its prefetched messages during a pause.
    ///
    /// `pause` is the middleware's pause, or `None` if the container itself is paused.
    fn keeps_messages_during(&self, pause: Option<Pause>) -> bool {
        let Worker { shared, id } = self.worker;
        let Some(pause) = pause else {
            return self.worker.keeps_groups_in_pause(self.window);
        };
        if pause.fault.is_some() {
            return self.worker.would_reorder(self.window);
        }

        let is_short = pause.until.since(shared.settings.clock.steady()) <= MAX_SHORT_HOLD;
        // If this consumer is waiting for a retry, it must stay open to keep the order. A new
        // consumer might not wait for that retry.
        let guards_order =
            shared.settings.keeps_queue_order() && shared.workers.pool().awaits_redelivery(*id);
        is_short || guards_order || !self.can_close_freely()
    }

    /// Opens a consumer. Any existing consumer is closed first, which returns its buffered messages
    /// to the broker.
    async fn subscribe(&mut self) -> State<'a> {
        close_consumer(&mut self.consumer, self.window).await;

        let Worker { shared, id } = self.worker;
        shared
            .workers
            .pool()
            .set_subscribing_since(*id, Some(Instant::now()));
        let opened = self.worker.open_consumer(self.session).await;
        shared.workers.pool().set_subscribing_since(*id, None);

        match opened {
            Ok(opened) => self.consumer = Some(opened),
            Err(error) => return State::Failed(error),
        }

        shared.wait_for_startup().await;
        // The container's state may have changed during the wait.
        State::Deciding
    }

    /// Waits for the next message, or for an event that makes the worker decide again.
    async fn receive(&mut self) -> State<'a> {
        let Some(open) = &self.consumer else {
            return State::Subscribing;
        };

        // Another worker can cause a pause during this wait. The check needs no waker, because it
        // only has to run before an arriving message is taken.
        let Self {
            worker,
            chain,
            window,
            ..
        } = *self;
        let clock = &worker.shared.settings.clock;
        let paused = poll_fn(|_| {
            if chain.pause(clock).is_some() || chain.has_arriving_message() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });

        let limits = self.limits;
        let arrival = async {
            match limits {
                None => open
                    .consumer
                    .receive_unacked()
                    .await
                    .map(|it| it.map(Either::Left)),
                Some(limits) => {
                    let has_message = Box::pin(open.consumer.wait_for_message()).await?;
                    Ok(has_message.then_some(Either::Right(limits)))
                }
            }
        };

        let become_idle = async {
            tokio::time::sleep(BACKLOG_THRESHOLD).await;
            worker.report(&mut self.occupancy, Occupancy::Idle);
            pending().await
        };

        tokio::select! {
            biased;
            () = unseen_change(&mut self.container_state) => State::Deciding,
            () = paused => State::Deciding,
            () = window.wait_until(WorkerMachine::is_held_up), if window.has_earlier() => State::Deciding,
            arrival = arrival => match arrival {
                Ok(Some(Either::Left(delivery))) => self.take(delivery),
                Ok(Some(Either::Right(limits))) => State::AwaitingAdmission(limits),
                // Application code closed the session or consumer.
                Ok(None) | Err(JmsError::IllegalState { .. }) => State::Leaving(Next::NewSession),
                Err(error) => State::Failed(error),
            },
            () = clock.sleep(self.worker.shared.settings.idle_timeout), if self.is_pool_elastic => State::Idle,
            never = become_idle, if self.may_have_peers => never,
        }
    }

    /// Waits until the shared limits let a handler start, and then takes a message or a pending
    /// retry for that handler.
    async fn await_admission(&mut self, limits: &Controls) -> State<'a> {
        let shared = &self.worker.shared;
        let messages = if shared.listener.batch {
            shared.settings.options.batch.size
        } else {
            1
        };
        let mut state = shared.lifecycle.subscribe();
        let admission = tokio::select! {
            biased;
            _ = state.wait_for(|state| *state != ContainerState::Running) => return State::Reviewing,
            admission = limits.admit(messages) => admission,
            error = self.watch_consumer(limits) => return State::Failed(error),
        };
        self.admission = Some(admission);

        let must_subscribe = self.consumer.is_none();
        if must_subscribe && let State::Failed(error) = self.subscribe().await {
            return State::Failed(error);
        }
        let Some(open) = &self.consumer else {
            return State::Subscribing;
        };

        let is_paused = shared.lifecycle.state() != ContainerState::Running
            || self.chain.pause(&shared.settings.clock).is_some();
        if is_paused || self.has_lost_admission() {
            return self.give_admission_back(State::Deciding);
        }

        let has_pending_retry = self.is_retrying && shared.pending_retries.has_waiting();
        if has_pending_retry && self.next_source == Source::PendingRetry {
            return State::Retrying;
        }

        let received = if must_subscribe {
            open.consumer.receive_unacked_timeout(Duration::ZERO).await
        } else {
            Ok(open.consumer.try_receive_unacked())
        };
        match received {
            Ok(Some(delivery)) => self.take(delivery),
            Ok(None) if has_pending_retry => State::Retrying,
            // No message can be taken after all. The available message may have expired or gone
            // elsewhere. It may also be a redelivery, which must wait until the earlier messages
            // are acknowledged.
            Ok(None) => {
                self.window.flush().await;
                self.give_admission_back(State::Deciding)
            }
            Err(JmsError::IllegalState { .. }) => State::Leaving(Next::NewSession),
            Err(error) => State::Failed(error),
        }
    }

    /// Closes the consumer if the wait for `limits` turns out to be long and closing has no side
    /// effects (see `can_close_freely`).
    ///
    /// Returns only if the connection is lost.
    async fn watch_consumer(&mut self, limits: &Controls) -> JmsError {
        let asked_at = Instant::now();
        while self.session.connection().is_open() {
            if (limits.is_slow() || limits.is_stalled(asked_at)) && self.can_close_freely() {
                close_consumer(&mut self.consumer, self.window).await;
            }
            tokio::time::sleep(SLOW_ADMISSION).await;
        }
        ProviderError::ConnectionLost.into()
    }

    /// Returns the listener's limits if they admit messages so slowly that the worker should not
    /// prefetch.
    ///
    /// Under such *slow limits*, a worker opens a consumer only to take one message or batch. The
    /// other messages stay in their queue, where they can expire, be overtaken or deleted, or go to
    /// other instances.
    #[inline]
    fn slow_limits(&self) -> Option<&'a Controls> {
        self.limits
            .filter(|limits| limits.is_slow() && self.can_close_freely())
    }

    /// Returns whether the consumer can close without costing its prefetched messages an attempt or
    /// their place in the queue.
    fn can_close_freely(&self) -> bool {
        let settings = &self.worker.shared.settings;
        let broker_redelivers = self
            .session
            .connection()
            .capabilities()
            .has(Capability::BrokerRedelivery);
        settings.can_release_prefetch()
            && (settings.has_free_handover()
                || (broker_redelivers && !settings.destination.consumer_exclusive()))
    }

    /// Returns whether the prefetched messages would lose their order if they were returned. NATS
    /// puts a returned message behind the others that await redelivery, but before the new ones.
    fn must_keep_surplus(&self) -> bool {
        self.was_redelivered
            && self.worker.shared.settings.keeps_queue_order()
            && !self.can_close_freely()
    }

    fn has_lost_admission(&self) -> bool {
        self.admission
            .as_ref()
            .is_some_and(|admission| !admission.is_valid())
    }

    fn give_admission_back(&mut self, next: State<'a>) -> State<'a> {
        if let Some(admission) = self.admission.take() {
            admission.give_back();
        }
        next
    }

    /// Handles one retried dead letter or stored retry, and then gives the consumer's messages a
    /// turn.
    async fn retry(&mut self) -> State<'a> {
        let Worker { shared, id } = self.worker;
        if !shared.pending_retries.has_waiting() {
            self.is_retrying = shared.pending_retries.inform(*id);
            return self.give_admission_back(State::Receiving);
        }
        if let Some(limits) = self.limits
            && self.admission.is_none()
        {
            return State::AwaitingAdmission(limits);
        }

        self.next_source = Source::Consumer;
        // The retry needs a window of its own, but the pool tracks only one window for each worker.
        // Empty the worker's usual window first.
        self.window.flush().await;
        if self.slow_limits().is_some() {
            close_consumer(&mut self.consumer, self.window).await;
        }
        if self.has_lost_admission() {
            return self.give_admission_back(State::Deciding);
        }

        let workers: Vec<_> = shared
            .workers
            .pool()
            .windows()
            .into_iter()
            .map(|(worker, _)| worker)
            .collect();
        let Some((pending_retry, _entered)) = shared.pending_retries.take(&workers) else {
            return self.give_admission_back(State::Receiving);
        };
        let admission = self.admission.take();
        if self.cannot_detect_backlog(0) {
            shared.grow();
        }

        let shutdown = self.shutdown.clone();
        let handled = pin!(retry::handle(
            shared,
            self.chain,
            &shutdown,
            *id,
            pending_retry,
            admission
        ));
        if let Err(error) = self
            .worker
            .run_call(handled, &mut self.consumer, self.window, false)
            .await
        {
            tracing::warn!(listener = shared.listener.id, %error, "cannot give a retried message to its listener");
        }
        shared
            .workers
            .pool()
            .set_window(*id, Some(Arc::clone(&self.settler.window)));

        let may_continue = self.limits.is_none()
            && !self.container_state.has_changed().unwrap_or(true)
            && self.chain.pause(&shared.settings.clock).is_none();
        if !may_continue {
            return State::Deciding;
        }

        match self
            .consumer
            .as_ref()
            .and_then(|open| open.consumer.try_receive_unacked())
        {
            Some(delivery) => self.take(delivery),
            None => State::Deciding,
        }
    }

    /// Returns whether this many `running` messages fill the whole prefetch window.
    ///
    /// If they do, no message is buffered and the worker cannot see a backlog. The pool then grows
    /// whenever all workers are busy.
    #[inline]
    fn cannot_detect_backlog(&self, running: usize) -> bool {
        self.consumer
            .as_ref()
            .is_some_and(|open| open.consumer.prefetch() as usize <= running)
    }

    fn retire_if_idle(&self) -> State<'a> {
        let Worker { shared, id } = self.worker;
        if !self.window.has_earlier()
            && !shared.workers.pool().has_local_delay(*id)
            && shared.workers.update(|pool| pool.retire_idle(*id))
        {
            return State::Leaving(Next::Exit);
        }
        State::Deciding
    }

    #[inline]
    fn take(&self, delivery: Delivery) -> State<'a> {
        let delivery = delivery.with_pipelined_ack();
        self.worker.shared.connector.on_received();
        if self.batcher.is_some() {
            // A batch never shares the window with other messages.
            return State::Gathering(delivery);
        }
        State::Handling(delivery, None)
    }

    async fn gather(&mut self, first: Delivery) -> State<'a> {
        let can_return = self.worker.shared.settings.outlives_connection();
        let mut batch = vec![first.clone()];
        if let (Some(batcher), Some(open)) = (&*self.batcher, &self.consumer) {
            let watch = LossWatch::new(&first, &first);
            tokio::select! {
                biased;
                // A lost batch cannot be acknowledged, so it must take no further messages.
                () = watch.wait_until(LossWatch::is_lost), if can_return => {}
                () = batcher.fill(&mut batch, &self.window.session, &open.consumer) => {}
                // After a pause or a stop, the handler gets the messages that have arrived.
                () = unseen_change(&mut self.container_state) => {}
            }
        }

        // Do not handle the batch if the connection was lost, because the broker has already given
        // its messages to other consumers.
        if !self.session.connection().is_open() && can_return {
            return State::Failed(ProviderError::ConnectionLost.into());
        }

        State::Handling(first, (batch.len() > 1).then(|| Arc::new(batch)))
    }

    async fn handle(&mut self, delivery: Delivery, batch: Gathered) -> State<'a> {
        let shared = &self.worker.shared;
        // Add the message to the window before the worker first suspends. An earlier message can
        // return to the broker only while the worker is suspended. The window must know this
        // message by then, because this message may have to be returned too.
        let mut admitted = dispatch::admit(
            shared,
            self.window,
            &delivery,
            &batch,
            self.admission.take(),
        );
        self.next_source = Source::PendingRetry;
        self.was_redelivered = delivery.delivery_count() > 1;

        let _entered = if self.is_retrying {
            Some(
                Box::pin(
                    shared
                        .pending_retries
                        .enter(deliveries_of(&delivery, &batch)),
                )
                .await,
            )
        } else {
            None
        };
        self.settler.on_received(deliveries_of(&delivery, &batch));

        let has_buffered = self
            .consumer
            .as_ref()
            .is_some_and(|open| open.consumer.has_buffered());
        if self.backlog.is_sustained(has_buffered, admitted.started_at)
            || self.cannot_detect_backlog(admitted.count)
        {
            shared.grow();
        }

        // Keep the consumer open during a retry if the consumer, rather than the broker, applies
        // the retry delays. Otherwise the message would get no delay if it failed again.
        let keeps_consumer =
            admitted.is_redelivered && report::redelivers_in_consumer(shared, self.session);
        if admitted.is_grouped {
            shared.statistics.has_groups.store(true, Ordering::Relaxed);
        }
        if admitted.is_grouped
            && !keeps_consumer
            && self.worker.may_rebalance(self.window)
            && self
                .backlog
                .has_new_workers(shared.workers.pool().summary())
        {
            // Each message group stays with its consumer, so the new workers would get no groups.
            // Closing the consumer redistributes its groups.
            close_consumer(&mut self.consumer, self.window).await;
        }
        if self.slow_limits().is_some() {
            close_consumer(&mut self.consumer, self.window).await;
        }

        let is_lost_batch = self.batcher.is_some() && {
            let last = deliveries_of(&delivery, &batch).last().unwrap_or(&delivery);
            LossWatch::new(&delivery, last).is_lost()
        };
        let should_yield = {
            let handled = pin!(dispatch::handle(
                shared,
                self.chain,
                self.settler,
                &self.shutdown,
                &mut admitted,
                delivery,
                batch
            ));
            self.worker
                .run_call(handled, &mut self.consumer, self.window, keeps_consumer)
                .await
        };

        // A blocking handler keeps running after its timeout, and must not join the next message's
        // transaction. A transacted session is therefore replaced. Any other session is kept,
        // because closing it would discard the messages of a non-durable subscription.
        let is_in_use = admitted
            .thread
            .as_ref()
            .is_some_and(|thread| thread.is_running())
            && self.session.is_transacted();
        let is_unusable = is_in_use || self.window.is_broken();
        if let Some(batcher) = self.batcher {
            let has_failed = self.settler.take_failed() || is_unusable;
            if is_lost_batch {
                // A batch that was lost before its call shows nothing about its messages.
            } else if has_failed {
                batcher.on_failure(admitted.count);
            } else {
                batcher.on_success(admitted.count, admitted.is_redelivered);
            }
        }

        if is_unusable {
            return State::Leaving(Next::NewSession);
        }

        // Do not yield if the container's state has changed. After a pause or a stop, returning the
        // prefetched messages comes first.
        if should_yield && !self.container_state.has_changed().unwrap_or(true) {
            // End the message's span before yielding.
            drop(admitted);
            tokio::task::yield_now().await;
        }

        State::Deciding
    }
}
