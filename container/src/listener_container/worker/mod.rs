//! The workers. Each has its own session and consumer, receives messages and calls the handler.
//!
//! This is the only folder that receives or runs handlers. It passes their results to `settle`.

mod batcher;
mod dispatch;
mod loss;
pub(super) mod retry;

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use corriere_core::client::pipeline_acks;
use corriere_core::provider::{Capability, ProviderError, SubscriptionKind, SubscriptionOptions};
use corriere_core::{AcknowledgeMode, Consumer, ConsumerOptions, Delivery, JmsError, Session, with_session};
use futures_util::future::{Either, select};
use tokio::sync::watch;

use self::batcher::Batcher;
use super::settle::report;
use super::settle::settler::Settler;
use super::state::Shared;
use super::state::chain::Chain;
use super::state::pool::{Occupancy, Pool, Summary};
use super::state::window::{Gathered, Window, WorkerMachine, deliveries_of};
use super::{ContainerState, drain};
use crate::controls::{Admission, Controls, SLOW_ADMISSION};
use crate::listener::{AckMode, Shutdown};
use crate::middleware::Pause;

/// How long a backlog lasts before the pool first grows, a worker waits before it counts as idle, and a handler runs before
/// its worker may return prefetched messages. A shorter burst usually ends before another worker could help.
const BACKLOG_THRESHOLD: Duration = Duration::from_millis(50);
/// How long a handler runs before its worker also returns prefetched messages for a worker that is only briefly free. Under
/// steady traffic, no worker becomes idle.
const SLOW_HANDLER_THRESHOLD: Duration = Duration::from_millis(250);
/// How long a handler may keep its worker's prefetched messages from other processes, if returning them costs nothing.
const HANDOVER_THRESHOLD: Duration = Duration::from_secs(1);
/// The default prefetch size of batch listeners and manually acknowledging listeners. They cannot use
/// adaptive prefetch, because they hold several unacknowledged messages at once.
const FIXED_PREFETCH: u32 = 10;
/// A worker returns its buffered messages to the broker when it holds more than `SURPLUS_FACTOR` times the
/// current adaptive prefetch size. The factor is large enough that a single slow message does not trigger
/// this.
const SURPLUS_FACTOR: usize = 8;
/// How often a paused topic listener checks whether its connection is still open.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the connection of `session` is lost. A paused worker has to check the connection periodically,
/// because it has no pending receive call that would fail.
async fn connection_loss(session: &Session) -> JmsError {
    while session.connection().is_open() {
        tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
    }
    ProviderError::ConnectionLost.into()
}

/// Receives and handles messages until the container stops or removes this worker from the pool.
async fn work(shared: Arc<Shared>, id: u64, mut backlog: Backlog) {
    let worker = Worker { shared, id };
    // The batch size limit outlives a session, because a failed batch can make its session unusable.
    let mut batcher = worker.shared.listener.batch.then(|| Batcher::new(&worker.shared.settings.options));
    while !worker.shared.pool().is_replaced(id) {
        let session = tokio::select! {
            biased;
            () = worker.shared.wait_for_stop() => return,
            session = worker.session() => session,
        };
        match worker.use_session(&session, &mut batcher, std::mem::take(&mut backlog)).await {
            Next::NewSession => {}
            Next::Exit => return,
        }
    }
}

struct Worker {
    shared: Arc<Shared>,
    id: u64,
}

enum Next {
    NewSession,
    Exit,
}

/// The states of [`ReceiveLoop::run`].
enum State<'a> {
    /// Reads the container's state and the pool size. They hold for all messages until the container reports a change.
    Reviewing,
    /// Chooses the next state from the last review, the settler and the middleware.
    Deciding,
    /// Receives nothing until the container resumes or, if there is one, the middleware's pause ends.
    Paused(Option<Pause>),
    Subscribing,
    Receiving,
    /// There is a message or an offer. The worker takes neither until these shared limits let its handler start.
    AwaitingAdmission(&'a Controls),
    /// Adds further messages to the batch that begins with this one.
    Gathering(Delivery),
    /// Handles this message, or the batch that begins with it.
    Handling(Delivery, Gathered),
    /// Handles a retried dead letter or a stored retry, if one can start.
    Retrying,
    /// No message has arrived for the idle timeout.
    Idle,
    /// The connection or the consumer has failed.
    Failed(JmsError),
    Leaving(Next),
}

/// A worker's use of one session.
struct ReceiveLoop<'a> {
    worker: &'a Worker,
    session: &'a Session,
    chain: &'a Chain,
    settler: &'a Settler<'a>,
    window: &'a Window,
    shutdown: Shutdown,
    batcher: &'a mut Option<Batcher>,
    /// The consumer. Only the settler may close it while there are earlier messages, so use `close_consumer`.
    consumer: Option<ActiveConsumer>,
    backlog: Backlog,
    /// What the pool has been told last.
    occupancy: Occupancy,
    /// Changes when the container's state or concurrency does. Only `review` marks a change as seen.
    container_state: watch::Receiver<ContainerState>,
    /// Whether the container was paused at the last review.
    is_container_paused: bool,
    /// Whether the pool could shrink at the last review.
    is_pool_elastic: bool,
    /// Whether the pool could have other workers at the last review.
    may_have_peers: bool,
    /// Whether dead letters or stored retries were on offer at the last review.
    is_retrying: bool,
    /// Offers and new messages take turns, so that neither backlog stops the other.
    turn: Turn,
    /// The listener's controls, if they have a limit.
    limits: Option<&'a Controls>,
    /// What `limits` have granted for the message or offer that the worker is about to take.
    admission: Option<Admission>,
}

#[derive(Clone, Copy, PartialEq)]
enum Turn {
    Offer,
    Consumer,
}

/// Waits until `state` has an unseen change, and leaves it unseen.
async fn unseen_change(state: &mut watch::Receiver<ContainerState>) {
    // The worker keeps the sender alive.
    _ = state.changed().await;
    state.mark_changed();
}

async fn close_consumer(consumer: &mut Option<ActiveConsumer>, window: &Window) {
    window.flush().await;
    *consumer = None;
}

impl<'a> ReceiveLoop<'a> {
    /// Receives messages until an error occurs or the worker must stop.
    async fn run(&mut self) -> Next {
        let mut state = State::Reviewing;
        loop {
            match state {
                // A worker with a backlog passes through these between its messages.
                State::Reviewing | State::Deciding => {}
                State::Handling(..) | State::Retrying => {
                    self.worker.report(&mut self.occupancy, Occupancy::Occupied)
                }
                _ => self.worker.report(&mut self.occupancy, Occupancy::Free),
            }
            state = match state {
                State::Reviewing => self.review().await,
                State::Deciding => {
                    // Handling a buffered message may never suspend, so a backlog could otherwise starve other tasks.
                    tokio::task::coop::consume_budget().await;
                    if self.window.has_earlier() {
                        let prefetch = self.consumer.as_ref().map_or(0, |open| open.consumer.prefetch());
                        self.settler.wait_for_room(prefetch).await;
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
        if shared.pool().is_replaced(*id) {
            return State::Leaving(Next::Exit);
        }
        if shared.pool().has_surplus() {
            // A stopping container waits only for the workers in its pool.
            self.window.flush().await;
            if shared.pool().retire_surplus(*id) {
                return State::Leaving(Next::Exit);
            }
        }
        self.is_container_paused = match current {
            ContainerState::Running => false,
            ContainerState::Paused => true,
            ContainerState::Stopping | ContainerState::Stopped => return State::Leaving(Next::Exit),
        };
        let concurrency = shared.pool().concurrency();
        self.is_pool_elastic = concurrency.lower() < concurrency.upper();
        self.may_have_peers = concurrency.upper() > 1;
        self.is_retrying = shared.offers.inform(*id);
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
        let pause = if self.is_container_paused { None } else { self.chain.pause(&shared.settings.clock) };
        let is_paused = self.is_container_paused || pause.is_some();
        match &self.consumer {
            // A paused topic listener still subscribes, so that it misses no messages.
            None if is_paused && !shared.settings.can_release_prefetch() => State::Subscribing,
            // A consumer would take the oldest message away from the worker whose turn it is.
            None if !is_paused => self.slow_limits().map_or(State::Subscribing, State::AwaitingAdmission),
            Some(open)
                if !is_paused
                    && self.worker.has_surplus(&open.consumer)
                    && self.worker.may_rebalance(self.window) =>
            {
                State::Subscribing
            }
            Some(open)
                if self.is_retrying
                    && !is_paused
                    && (self.turn == Turn::Offer || !open.consumer.has_buffered()) =>
            {
                State::Retrying
            }
            // With an empty buffer, `receive` does everything that this attempt would do.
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

    async fn pause(&mut self, pause: Option<Pause>) -> State<'a> {
        let settings = &self.worker.shared.settings;
        self.window.flush().await;
        // Release prefetched queue messages to other consumers, unless the listener is only throttled or that
        // would reorder them. A topic subscription must stay open.
        let keeps_messages = match pause {
            Some(pause) => pause.fault.is_none() || self.worker.would_reorder(self.window),
            None => self.worker.keeps_groups_in_pause(self.window),
        };
        let is_closed = self.consumer.as_ref().is_some_and(|open| open.consumer.is_closed());
        if (!keeps_messages || is_closed) && settings.can_release_prefetch() {
            close_consumer(&mut self.consumer, self.window).await;
        }
        // Flush batched acks, so that they are not delayed for the whole pause.
        if matches!(self.session.mode(), AcknowledgeMode::Auto | AcknowledgeMode::DupsOk)
            && let Some(open) = &self.consumer
            && let Err(error) = open.consumer.acknowledge().await
        {
            return State::Failed(error);
        }
        let end_of_pause = async {
            match pause {
                Some(pause) => settings.clock.sleep_until_steady(pause.until).await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = unseen_change(&mut self.container_state) => State::Deciding,
            () = end_of_pause => State::Deciding,
            error = connection_loss(self.session), if !settings.can_release_prefetch() => State::Failed(error),
        }
    }

    /// Opens a consumer. If there already is one, it is closed first, which returns its buffered messages.
    async fn subscribe(&mut self) -> State<'a> {
        close_consumer(&mut self.consumer, self.window).await;
        let Worker { shared, id } = self.worker;
        shared.pool().set_subscribing_since(*id, Some(Instant::now()));
        let opened = self.worker.open_consumer(self.session).await;
        shared.pool().set_subscribing_since(*id, None);
        match opened {
            Ok(opened) => self.consumer = Some(opened),
            Err(error) => return State::Failed(error),
        }
        shared.wait_for_startup().await;
        // The container's state may have changed during the wait.
        State::Deciding
    }

    async fn receive(&mut self) -> State<'a> {
        let Some(open) = &self.consumer else { return State::Subscribing };
        // Another worker can cause a pause during this wait. The check needs no waker, because it only has to run
        // before an arriving message is taken.
        let Self { worker, chain, window, .. } = *self;
        let clock = &worker.shared.settings.clock;
        let paused = poll_fn(|_| if chain.pause(clock).is_some() { Poll::Ready(()) } else { Poll::Pending });
        let limits = self.limits;
        let arrival = async {
            match limits {
                None => open.consumer.receive_unacked().await.map(|it| it.map(Either::Left)),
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

    /// Waits until the shared limits let a handler start, and then takes a message or an offer for it.
    async fn await_admission(&mut self, limits: &Controls) -> State<'a> {
        let shared = &self.worker.shared;
        let messages = if shared.listener.batch { shared.settings.options.batch.size } else { 1 };
        let mut state = shared.state.subscribe();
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
        let Some(open) = &self.consumer else { return State::Subscribing };
        let is_paused =
            shared.state() != ContainerState::Running || self.chain.pause(&shared.settings.clock).is_some();
        if is_paused || self.has_lost_admission() {
            return self.give_admission_back(State::Deciding);
        }
        let has_offer = self.is_retrying && shared.offers.has_waiting();
        if has_offer && self.turn == Turn::Offer {
            return State::Retrying;
        }
        let received = if must_subscribe {
            open.consumer.receive_unacked_timeout(Duration::ZERO).await
        } else {
            Ok(open.consumer.try_receive_unacked())
        };
        match received {
            Ok(Some(delivery)) => self.take(delivery),
            Ok(None) if has_offer => State::Retrying,
            // The message has expired or gone elsewhere, or it is a redelivery that waits for earlier acks.
            Ok(None) => {
                self.window.flush().await;
                self.give_admission_back(State::Deciding)
            }
            Err(JmsError::IllegalState { .. }) => State::Leaving(Next::NewSession),
            Err(error) => State::Failed(error),
        }
    }

    /// Runs while the worker waits for `limits`, and returns only if the connection is lost.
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

    /// Returns the listener's limits if they are so slow that a worker has a consumer only to take one message or batch. The
    /// other messages stay in their queue, where they expire, are overtaken or deleted, and are free for other instances.
    #[inline]
    fn slow_limits(&self) -> Option<&'a Controls> {
        self.limits.filter(|limits| limits.is_slow() && self.can_close_freely())
    }

    /// Returns whether closing the consumer costs its prefetched messages nothing.
    fn can_close_freely(&self) -> bool {
        let settings = &self.worker.shared.settings;
        let broker_redelivers = self.session.connection().capabilities().has(Capability::BrokerRedelivery);
        settings.can_release_prefetch()
            && (settings.has_free_handover()
                || (broker_redelivers && !settings.destination.consumer_exclusive()))
    }

    fn has_lost_admission(&self) -> bool {
        self.admission.as_ref().is_some_and(|admission| !admission.is_valid())
    }

    fn give_admission_back(&mut self, next: State<'a>) -> State<'a> {
        if let Some(admission) = self.admission.take() {
            admission.give_back();
        }
        next
    }

    async fn retry(&mut self) -> State<'a> {
        let Worker { shared, id } = self.worker;
        if !shared.offers.has_waiting() {
            self.is_retrying = shared.offers.inform(*id);
            return self.give_admission_back(State::Receiving);
        }
        if let Some(limits) = self.limits
            && self.admission.is_none()
        {
            return State::AwaitingAdmission(limits);
        }
        self.turn = Turn::Consumer;
        // The pool knows one window for each worker, and the letter needs its own.
        self.window.flush().await;
        if self.slow_limits().is_some() {
            close_consumer(&mut self.consumer, self.window).await;
        }
        if self.has_lost_admission() {
            return self.give_admission_back(State::Deciding);
        }
        let workers: Vec<_> = shared.pool().windows().into_iter().map(|(worker, _)| worker).collect();
        let Some((offer, _entered)) = shared.offers.take(&workers) else {
            return self.give_admission_back(State::Receiving);
        };
        let admission = self.admission.take();
        if let Err(error) = retry::handle(shared, self.chain, &self.shutdown, *id, offer, admission).await {
            tracing::warn!(listener = shared.listener.id, %error, "cannot give a retried message to its listener");
        }
        shared.pool().set_window(*id, Some(Arc::clone(&self.settler.window)));
        // The letter waits for its next attempt elsewhere.
        shared.pool().on_received(*id);
        shared.pool().on_handled(*id);
        let may_continue = self.limits.is_none()
            && !self.container_state.has_changed().unwrap_or(true)
            && self.chain.pause(&shared.settings.clock).is_none();
        if !may_continue {
            return State::Deciding;
        }
        match self.consumer.as_ref().and_then(|open| open.consumer.try_receive_unacked()) {
            Some(delivery) => self.take(delivery),
            None => State::Deciding,
        }
    }

    fn retire_if_idle(&self) -> State<'a> {
        let Worker { shared, id } = self.worker;
        let keep_last_idle = self.consumer.as_ref().is_some_and(ActiveConsumer::cannot_detect_backlog);
        if !self.window.has_earlier()
            && !shared.pool().has_local_delay(*id)
            && shared.update(|pool| pool.retire_idle(*id, keep_last_idle))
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
            // A batch is always alone in the window.
            return State::Gathering(delivery);
        }
        State::Handling(delivery, None)
    }

    async fn gather(&mut self, first: Delivery) -> State<'a> {
        let mut batch = vec![first.clone()];
        if let (Some(batcher), Some(open)) = (&*self.batcher, &self.consumer) {
            // A pause or a stop ends the wait, and the handler gets the messages that have arrived.
            tokio::select! {
                biased;
                () = batcher.fill(&mut batch, &self.window.session, &open.consumer) => {}
                () = unseen_change(&mut self.container_state) => {}
            }
        }
        State::Handling(first, (batch.len() > 1).then(|| Arc::new(batch)))
    }

    async fn handle(&mut self, delivery: Delivery, batch: Gathered) -> State<'a> {
        let Worker { shared, id } = self.worker;
        // The worker has not suspended since it received the message, so no earlier one can have gone back unnoticed.
        let mut admitted = dispatch::admit(shared, self.window, &delivery, &batch, self.admission.take());
        self.turn = Turn::Offer;
        let _entered = if self.is_retrying {
            Some(Box::pin(shared.offers.enter(deliveries_of(&delivery, &batch))).await)
        } else {
            None
        };
        let follows_release = self.settler.take_released();
        if follows_release {
            shared.pool().on_received(*id);
        }
        let has_buffered = self.consumer.as_ref().is_some_and(|open| open.consumer.has_buffered());
        if self.backlog.is_sustained(has_buffered, admitted.started_at)
            || self.consumer.as_ref().is_some_and(ActiveConsumer::cannot_detect_backlog)
        {
            shared.grow();
        }
        // If a retry failed again after its consumer had closed, it would get no delay.
        let keeps_consumer = admitted.is_redelivered && report::redelivers_in_consumer(shared, self.session);
        if admitted.is_grouped {
            shared.has_groups.store(true, Ordering::Relaxed);
        }
        if admitted.is_grouped
            && !keeps_consumer
            && self.worker.may_rebalance(self.window)
            && self.backlog.has_new_workers(shared.pool().summary())
        {
            // Groups stay with their consumer, so new workers would get none. Closing it redistributes them.
            close_consumer(&mut self.consumer, self.window).await;
        }
        if self.slow_limits().is_some() {
            close_consumer(&mut self.consumer, self.window).await;
        }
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
            let released =
                pin!(self.worker.release_prefetch_if_due(&mut self.consumer, self.window, keeps_consumer));
            match select(handled, released).await {
                Either::Left((should_yield, _)) => should_yield,
                Either::Right(((), handled)) => handled.await,
            }
        };
        if follows_release {
            shared.pool().on_handled(*id);
        }
        // A blocking handler keeps running after its timeout. It must not join the next message's transaction.
        // Any other session is kept, because closing it would discard the messages of a non-durable subscription.
        let is_in_use = admitted.thread.as_ref().is_some_and(|thread| thread.is_running())
            && self.session.is_transacted();
        let is_unusable = is_in_use || self.window.is_broken();
        if let Some(batcher) = self.batcher {
            if self.settler.take_failed() || is_unusable {
                batcher.on_failure(admitted.count);
            } else {
                batcher.on_success(admitted.count, admitted.is_redelivered);
            }
        }
        if is_unusable {
            return State::Leaving(Next::NewSession);
        }
        // A pause or a stop returns the prefetched messages first.
        if should_yield && !self.container_state.has_changed().unwrap_or(true) {
            // The message's span ends here.
            drop(admitted);
            tokio::task::yield_now().await;
        }
        State::Deciding
    }
}

impl Worker {
    /// Tells the pool if the worker's occupancy is no longer the `reported` one.
    #[inline]
    fn report(&self, reported: &mut Occupancy, occupancy: Occupancy) {
        if *reported == occupancy {
            return;
        }
        // Only idleness concerns the other workers, and the other changes can happen for each message.
        if std::mem::replace(reported, occupancy) == Occupancy::Idle || occupancy == Occupancy::Idle {
            self.shared.update(|pool| pool.set_occupancy(self.id, occupancy));
        } else {
            self.shared.pool().set_occupancy(self.id, occupancy);
        }
    }

    /// Creates a session, retrying until it succeeds.
    async fn session(&self) -> Session {
        let mode = self.shared.settings.acknowledge.session_mode();
        loop {
            let connection =
                self.shared.connector.connection(self.id, |error| self.on_connection_error(error)).await;
            match connection.create_session(mode).await {
                Ok(session) => return session,
                Err(error) => {
                    self.shared
                        .connector
                        .on_failure(&error, &connection, |error| self.on_connection_error(error))
                        .await;
                }
            }
        }
    }

    /// Receives messages on `session` until an error occurs or the worker must stop.
    async fn use_session(&self, session: &Session, batcher: &mut Option<Batcher>, backlog: Backlog) -> Next {
        let chain = self.shared.chain();
        let settler = Settler::new(&self.shared, &chain, self.id, session);
        let mut receive_loop = ReceiveLoop {
            worker: self,
            session,
            chain: &chain,
            settler: &settler,
            window: &settler.window,
            shutdown: self.shared.shutdown.lock().clone(),
            batcher,
            consumer: None,
            backlog,
            occupancy: Occupancy::Free,
            container_state: self.shared.state.subscribe(),
            is_container_paused: false,
            is_pool_elastic: false,
            may_have_peers: false,
            is_retrying: false,
            turn: Turn::Offer,
            limits: self.shared.settings.controls.as_deref().filter(|controls| controls.has_limits()),
            admission: None,
        };
        let receiving = pin!(receive_loop.run());
        // One scope for all handler calls saves entering it for each message.
        let receiving = pin!(with_session(session.clone(), receiving));
        let settling = pin!(settler.run_with(receiving));
        let next = self.shared.id.scope(pipeline_acks(session, settling)).await;
        if matches!(next, Next::Exit) {
            drain::leave_session(&self.shared, &settler.window.session);
        }
        next
    }

    /// Closes the consumer if its prefetched messages are stuck behind a slow handler. That releases them to other
    /// workers, and the session can still settle the current message.
    async fn release_prefetch_if_due(
        &self,
        consumer: &mut Option<ActiveConsumer>,
        window: &Window,
        keeps_consumer: bool,
    ) {
        if let Some(open) = consumer {
            // Most handlers finish at once, so the large future is created only when this one is polled.
            Box::pin(self.wait_to_release_prefetch(&open.consumer, window, keeps_consumer)).await;
            close_consumer(consumer, window).await;
        }
    }

    /// Returns whether the worker may close its consumer merely to spread the load.
    fn may_rebalance(&self, window: &Window) -> bool {
        !self.would_reorder(window) && !self.shared.pool().has_local_delay(self.id)
    }

    /// Returns whether closing the consumer could break an order that the listener has been promised.
    fn would_reorder(&self, window: &Window) -> bool {
        if !report::redelivers_in_consumer(&self.shared, window.session.session()) {
            return false;
        }
        self.has_groups(window) || self.shared.settings.keeps_queue_order()
    }

    /// An operator's pause has no end, so only the order of a group is worth withholding messages for.
    fn keeps_groups_in_pause(&self, window: &Window) -> bool {
        self.would_reorder(window) && self.has_groups(window)
    }

    fn has_groups(&self, window: &Window) -> bool {
        self.shared.has_groups.load(Ordering::Relaxed) || window.session.has_prefetched_group()
    }

    /// Waits until this busy worker should return its prefetched messages to the broker, for example because
    /// the container is stopping or another worker is free to handle them.
    async fn wait_to_release_prefetch(&self, consumer: &Consumer, window: &Window, keeps_consumer: bool) {
        let can_release = self.shared.settings.can_release_prefetch();
        let mut state = self.shared.state.subscribe();
        let suspended = state.wait_for(|state| match state {
            ContainerState::Running => false,
            ContainerState::Paused => can_release && !self.keeps_groups_in_pause(window),
            ContainerState::Stopping | ContainerState::Stopped => true,
        });
        // A sleeping handler is woken only if messages wait behind it, and then ever more rarely.
        let others = async {
            let mut spare_capacity = self.shared.spare_capacity.subscribe();
            let started_at = tokio::time::Instant::now();
            let mut pause = BACKLOG_THRESHOLD;
            loop {
                let due = tokio::time::Instant::now() + pause;
                let patience = started_at.elapsed().max(SLOW_HANDLER_THRESHOLD);
                _ = tokio::time::timeout(patience, spare_capacity.wait_for(|has_spare| *has_spare)).await;
                consumer.wait_until_buffered().await;
                tokio::time::sleep_until(due).await;
                // A shared non-durable subscription would end if this consumer were its last one.
                if consumer.has_buffered()
                    && self.find_or_start_worker(started_at.elapsed())
                    && can_release
                    && !keeps_consumer
                    && self.may_rebalance(window)
                {
                    return;
                }
                pause = HANDOVER_THRESHOLD.min(pause * 2);
            }
        };
        let other_processes = async {
            tokio::time::sleep(HANDOVER_THRESHOLD).await;
            consumer.wait_until_buffered().await;
        };
        tokio::select! {
            () = other_processes, if can_release && self.shared.settings.has_free_handover() => {}
            // The watch sender is owned by `shared`, so the channel cannot close during this wait.
            _ = suspended => {}
            () = others => {}
        }
    }

    async fn open_consumer(&self, session: &Session) -> Result<ActiveConsumer, JmsError> {
        let destination = &self.shared.settings.destination;
        let selector = self.shared.settings.selector.clone();
        let mut options = ConsumerOptions::default()
            .with_prefetch(self.prefetch())
            .with_adaptive_prefetch(true)
            .with_selector(selector)
            .with_no_local(self.shared.settings.options.no_local)
            .with_cursor(self.shared.settings.cursor.clone())
            .with_redelivery(self.shared.settings.consumer_redelivery(self.shared.listener.id));
        options.subscription = SubscriptionOptions {
            uses_dead_letter_exchange: self.shared.settings.uses_dead_letter_exchange(),
            needs_free_returns: false,
            max_workers: self.shared.settings.concurrency.upper().try_into().unwrap_or(u32::MAX),
            has_default_prefetch: self.prefetch().or(destination.consumer_prefetch()).is_none(),
        };
        let consumer = match &self.shared.settings.subscription {
            SubscriptionKind::Shared(name) => {
                session.create_shared_consumer_with(destination, name, &options).await?
            }
            SubscriptionKind::SharedDurable(name) => {
                session.create_shared_durable_consumer_with(destination, name, &options).await?
            }
            SubscriptionKind::Durable(name) => {
                session.create_durable_consumer_with(destination, name, &options).await?
            }
            SubscriptionKind::Unnamed => session.create_consumer_with(destination, &options).await?,
        };
        self.shared.connector.on_subscribed();
        self.shared.connection_failures.store(0, Ordering::Relaxed);
        self.shared.update(|pool| pool.set_subscribed(self.id, true));
        Ok(ActiveConsumer {
            consumer,
            _guard: SubscribedGuard { shared: Arc::clone(&self.shared), id: self.id },
        })
    }

    /// Waits for the backoff delay after a failure. Returns `Next::NewSession`, or `Next::Exit` if the
    /// container is stopping.
    async fn back_off(&self, session: &Session, error: &JmsError) -> Next {
        let connection = session.connection();
        tokio::select! {
            biased;
            () = self.shared.wait_for_stop() => Next::Exit,
            () = self.shared.connector.on_failure(error, &connection, |error| self.on_connection_error(error)) => Next::NewSession,
        }
    }

    /// Reports a failure to connect or receive, and stops the container if it has no recovery attempts left.
    fn on_connection_error(&self, error: &JmsError) {
        self.shared.report_error(error);
        // The first failure is the outage itself, so the previous count is the number of recovery attempts.
        let attempts = self.shared.connection_failures.fetch_add(1, Ordering::Relaxed);
        if self.shared.settings.options.maximum_recovery_attempts == Some(attempts) {
            let listener = self.shared.listener.id;
            tracing::error!(listener, %error, attempts, "stopping listener: `maximum_recovery_attempts` reached");
            drain::begin(&self.shared);
        }
    }

    /// Returns the prefetch size, or `None` if it is adaptive.
    fn prefetch(&self) -> Option<u32> {
        let settings = &self.shared.settings;
        if settings.prefetch == Some(0) {
            Some(0)
        } else if self.shared.listener.batch {
            // The prefetch window must hold a whole batch, because its messages are acknowledged together.
            Some(settings.prefetch.unwrap_or_else(|| self.fixed_prefetch()).max(settings.options.batch.size))
        } else if settings.acknowledge == AckMode::Manual {
            Some(settings.prefetch.unwrap_or(self.fixed_prefetch()))
        } else {
            settings.prefetch
        }
    }

    /// Returns [`FIXED_PREFETCH`], or the connection factory's prefetch size if that is smaller.
    fn fixed_prefetch(&self) -> u32 {
        let settings = &self.shared.settings;
        FIXED_PREFETCH.min(if settings.subscription.is_durable() {
            settings.factory.durable_prefetch()
        } else {
            settings.factory.prefetch(&settings.destination)
        })
    }

    /// Returns whether the consumer has buffered far more messages than its adaptive prefetch size now
    /// allows. If so, the worker reopens the consumer to return the messages to the queue.
    ///
    /// Always returns `false` for exclusive consumers and for topic consumers without a shared durable
    /// subscription, because reopening them would change which messages they receive.
    #[inline]
    fn has_surplus(&self, consumer: &Consumer) -> bool {
        let destination = &self.shared.settings.destination;
        consumer.buffered() > SURPLUS_FACTOR * consumer.prefetch().max(1) as usize
            && self.prefetch().is_none()
            && self.shared.settings.can_release_prefetch()
            && !destination.consumer_exclusive()
    }

    /// Starts more workers if the pool needs them. Returns whether one could take the messages behind a handler that has
    /// been running for `elapsed`.
    fn find_or_start_worker(&self, elapsed: Duration) -> bool {
        if self.shared.grow() {
            return true;
        }
        let pool = self.shared.pool().summary();
        pool.idle > 0 || (pool.available > 0 && elapsed >= SLOW_HANDLER_THRESHOLD)
    }
}

/// RAII guard that holds a worker's consumer and marks the worker as subscribed.
struct ActiveConsumer {
    // Field order is drop order: the consumer closes before the worker is marked as unsubscribed.
    consumer: Consumer,
    _guard: SubscribedGuard,
}

impl ActiveConsumer {
    /// Returns `true` if the prefetch size is 0 or 1, which is too small for the prefetch buffer to reveal a
    /// backlog. In that case, the container adds a worker whenever all workers are busy.
    fn cannot_detect_backlog(&self) -> bool {
        self.consumer.prefetch() <= 1
    }
}

struct SubscribedGuard {
    shared: Arc<Shared>,
    id: u64,
}

impl Drop for SubscribedGuard {
    fn drop(&mut self) {
        self.shared.update(|pool| pool.set_subscribed(self.id, false));
    }
}

/// Measures how long a worker's prefetch buffer has been non-empty. The timer keeps running across
/// deliveries, so a backlog is detected even when each handler call is short.
#[derive(Debug, Default)]
struct Backlog {
    /// The time at which the backlog counts as sustained, or `None` while the buffer is empty.
    sustained_at: Option<Instant>,
    /// The number of other workers in the pool at the last check. If the number has grown, message groups
    /// should be rebalanced across the workers.
    peers: usize,
}

impl Backlog {
    /// Creates the state of a worker that is added for a backlog. If it meets that too, the pool grows again at once.
    fn sustained() -> Self {
        Self { sustained_at: Some(Instant::now()), peers: 0 }
    }

    /// Returns whether the pool has grown since the last check. Growth is reported only after every worker
    /// has subscribed.
    fn has_new_workers(&mut self, pool: Summary) -> bool {
        let peers = pool.workers.saturating_sub(1);
        pool.subscribed == pool.workers && std::mem::replace(&mut self.peers, peers) < peers
    }

    /// Returns `true` if the prefetch buffer has been non-empty for `BACKLOG_THRESHOLD`. A `true` result
    /// restarts the timer, so that the pool grows in steps.
    fn is_sustained(&mut self, has_buffered: bool, now: Instant) -> bool {
        if !has_buffered {
            self.sustained_at = None;
            return false;
        }
        let is_sustained = now >= *self.sustained_at.get_or_insert_with(|| now + BACKLOG_THRESHOLD);
        if is_sustained {
            self.sustained_at = Some(now + BACKLOG_THRESHOLD);
        }
        is_sustained
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shared.update(|pool| pool.remove(self.id));
        // Handler panics are caught earlier. Other panics, for example in a tracing subscriber, must not
        // shrink the pool permanently.
        if std::thread::panicking() && !self.shared.is_stopping() {
            tracing::error!(listener = self.shared.listener.id, "worker panicked; starting a replacement");
            self.shared.fill();
        }
    }
}

impl Shared {
    /// Starts workers until the minimum concurrency is reached.
    pub(super) fn fill(self: &Arc<Self>) {
        while let Some(id) = self.update(Pool::add_missing) {
            self.spawn(id, Backlog::default());
        }
    }

    /// Starts more workers if the pool is busy and below its maximum size. Returns `true` if it has started any.
    pub(super) fn grow(self: &Arc<Self>) -> bool {
        if self.is_stopping() || !self.pool().may_grow() {
            return false;
        }
        let added = self.update(Pool::grow);
        for id in &added {
            self.spawn(*id, Backlog::sustained());
        }
        !added.is_empty()
    }

    /// Starts a worker in the place of `id`, which exits when its handler has returned.
    pub(super) fn replace(self: &Arc<Self>, id: u64) {
        if !self.is_stopping() {
            self.spawn(self.update(|pool| pool.replace(id)), Backlog::default());
            // The old worker finds out at its next review.
            self.state.send_modify(|_| {});
        }
    }

    fn spawn(self: &Arc<Self>, id: u64, backlog: Backlog) {
        let task = self.runtime().spawn(work(Arc::clone(self), id, backlog));
        self.pool().set_task(id, task.abort_handle());
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::panic::catch_panic_sync;
    use corriere_core::{ConnectionFactory, Destination};
    use corriere_templates::JsonConverter;

    use super::*;
    use crate::listener::ListenerDef;
    use crate::listener_container::ContainerSettings;

    fn shared() -> Arc<Shared> {
        let listener = ListenerDef::new("listener", async || {});
        let factory = ConnectionFactory::from_url("vm://nowhere").unwrap();
        let destination = Destination::queue("q").unwrap();
        let settings = ContainerSettings::new(factory, destination, Arc::new(JsonConverter::new()));
        Arc::new(Shared::new(listener, settings, Chain::default(), tokio::runtime::Handle::current()))
    }

    #[test]
    fn backlog_timer_keeps_running_across_handler_calls_until_the_backlog_clears() {
        let (mut backlog, start) = (Backlog::default(), Instant::now());
        let mut at =
            |has_buffered, millis| backlog.is_sustained(has_buffered, start + Duration::from_millis(millis));
        assert!(!at(true, 0) && !at(true, 20) && !at(true, 40));
        assert!(at(true, 60), "backlog should accumulate across invocations");
        assert!(!at(true, 80) && !at(true, 100), "timer should restart after adding a worker");
        assert!(at(true, 120));
        assert!(!at(false, 130));
        assert!(!at(true, 190), "new backlog should start a new timer");
    }

    #[tokio::test]
    async fn panicked_worker_is_replaced_unless_the_container_is_stopping() {
        for (state, remaining) in [(ContainerState::Running, 1), (ContainerState::Stopping, 0)] {
            let shared = shared();
            shared.state.send_replace(state);
            let id = shared.update(Pool::add_missing).unwrap();
            let worker = Worker { shared: Arc::clone(&shared), id };
            catch_panic_sync(move || {
                let _worker = worker;
                panic!("outside of the listener");
            })
            .unwrap_err();
            assert!(!shared.pool().contains(id));
            assert_eq!(shared.pool().summary().workers, remaining, "{state:?}");
        }
    }
}
