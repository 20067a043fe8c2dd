//! The interface between a session and its *owner*, the listener container that settles the
//! session's messages.
//!
//! Before an operation of the application reaches the broker, the session asks its [`SessionOwner`]
//! for permission. This is called taking a *turn*. The owner can also *hold* a transacted send,
//! which means that it keeps the send as an [`Output`] and submits it later.
//!
//! The owner makes all decisions. It carries them out through an [`OwnedSession`], whose methods
//! only translate the decisions into provider commands.

mod sending;

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

pub use self::sending::Sending;
use super::delivery_tracker::remove_if_settled;
use super::handler::{handling_rejection, is_handling_rejection};
use super::{Access, Delivery, HandlerGuard, Output, SendOptions, Session, SessionInner};
use crate::destination::Destination;
use crate::error::JmsError;
use crate::id::{MessageId, SubscriptionId, TransactionId};
use crate::internal::{CauseInternals, ConnectionFactoryInternals, DeliveryInternals};
use crate::message::Message;
use crate::provider::{AckKind, Cause, Command, ConsumerProblem, Dispatch, ProviderError, Receipt};

/// The owner of a session's unsettled messages.
pub trait SessionOwner: Send + Sync {
    /// Offers the owner a transacted send whose size is `bytes`.
    ///
    /// If the owner can hold the send, it calls `prepare` once, and keeps the output that `prepare`
    /// returns. The running call cannot be settled meanwhile.
    fn hold(&self, bytes: usize, prepare: &mut dyn FnMut() -> Option<Output>);

    /// Calls `replace` once. If that returns outputs, the owner holds them instead of the sends
    /// that it has held for the running call.
    fn replace_held(&self, replace: &mut dyn FnMut() -> Option<Vec<Output>>);

    /// Calls `visit` with each message of the latest handler call that is not settled yet.
    fn visit_inputs(&self, visit: &mut dyn FnMut(&Message));

    /// Offers the owner the application's ack of the current message, if that message `is_covered`
    /// by the ack.
    ///
    /// Returns `true` if the owner holds the ack back until the broker has accepted the message's
    /// reply. The caller must then send no ack for that message.
    fn hold_ack(&self, is_covered: &dyn Fn(&Delivery) -> bool) -> bool;

    /// Grants `access` immediately if the owner has nothing to wait for and nothing to submit
    /// first.
    fn try_turn(&self, access: Access) -> bool;

    /// Waits until `operation` may reach the broker.
    fn wait_for_turn(
        &self,
        operation: &'static str,
        access: Access,
    ) -> Pin<Box<dyn Future<Output = Result<(), JmsError>> + Send + '_>>;
}

/// The broker's refusal of an output or a commit.
#[derive(Clone, Debug)]
pub struct Rejection {
    /// The position of the message in its *run*, which is a sequence of messages that the owner
    /// handles together. The owner supplied this value when it submitted the output or the commit.
    pub position: usize,
    /// What was refused.
    pub what: Rejected,
    /// The provider's error.
    pub error: JmsError,
    /// Whether the session still holds the received messages. This is `false` if their consumer has
    /// closed during a commit.
    pub is_held: bool,
}

/// The operation that a [`Rejection`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// A send that the handler made in its transaction.
    Send,
    /// The handler's return value.
    Reply,
    /// The commit.
    Commit,
}

/// A transaction that the owner runs in addition to the session's own transaction. It is rolled
/// back if it is dropped without a commit.
#[derive(Debug)]
pub struct RunTransaction {
    session: Session,
    number: u64,
    is_open: bool,
}

impl RunTransaction {
    fn id(&self) -> TransactionId {
        TransactionId::Local(self.number)
    }
}

impl Drop for RunTransaction {
    fn drop(&mut self) {
        if self.is_open {
            let rollback = Command::Rollback {
                transaction: self.id(),
                cause: None,
            };
            drop(self.session.inner.connection.submit(rollback));
        }
    }
}

/// A submitted commit of a [`RunTransaction`].
#[derive(Debug)]
pub struct Committing<'a> {
    session: &'a SessionInner,
    position: usize,
    receipt: Receipt,
    /// The deliveries that the transaction acknowledges.
    acks: Option<(SubscriptionId, Vec<u64>)>,
}

impl Committing<'_> {
    /// Waits for the result of the commit, and returns the rejection if the commit has failed.
    ///
    /// After a rejection, the deliveries are unsettled again.
    pub async fn rejection(self) -> Option<Rejection> {
        let Self {
            session,
            position,
            receipt,
            acks,
        } = self;
        let Err(error) = receipt.await else {
            if let Some((subscription, numbers)) = acks {
                session.forget(subscription, &numbers);
            }
            return None;
        };

        let is_held = acks.is_none_or(|(subscription, numbers)| {
            session.take_back(subscription, &numbers, &error)
        });
        Some(Rejection {
            position,
            what: Rejected::Commit,
            error: error.into(),
            is_held,
        })
    }
}

/// The owner's handle to a session. If a method takes several deliveries, they must be in order and
/// come from the same consumer.
#[derive(Clone, Debug)]
pub struct OwnedSession(Session);

impl OwnedSession {
    /// Makes `owner` the owner of `session`, unless the session has had an owner before.
    #[must_use]
    pub fn new(session: &Session, owner: Weak<dyn SessionOwner>) -> Self {
        _ = session.inner.owner.set(owner);
        Self(session.clone())
    }

    /// Returns the session as the application sees it.
    #[must_use]
    #[inline]
    pub fn session(&self) -> &Session {
        &self.0
    }

    #[inline]
    fn inner(&self) -> &SessionInner {
        &self.0.inner
    }

    /// Keeps the session and its connection open until the guard is dropped, even if a handler
    /// calls `close`.
    #[inline]
    #[must_use]
    pub fn enter_handler(&self) -> HandlerGuard<'_> {
        self.inner().handlers().enter()
    }

    /// Returns whether `jms.sendAcksAsync` is `false`.
    #[must_use]
    pub fn waits_for_acks(&self) -> bool {
        !self.inner().connection.factory().sends_acks_async()
    }

    /// Returns `jms.sendTimeout`, if it is set.
    #[must_use]
    pub fn send_timeout(&self) -> Option<Duration> {
        self.inner().connection.factory().send_timeout()
    }

    /// Sets the redelivery delay that applies if the session's own commit fails because of a
    /// partial send (a rejected send that may have reached some subscribers).
    ///
    /// The delay must be set in advance, because such a commit releases its messages before the
    /// owner sees the error.
    pub fn set_partial_send_delay(&self, delay: Duration) {
        self.inner().state.lock().partial_send_delay = Some(delay);
    }

    /// Commits the session's own transaction for a batch of several messages.
    ///
    /// If the commit fails, nobody knows which message is responsible. The messages therefore
    /// return to the broker flagged as redelivered, without using up an attempt.
    ///
    /// # Errors
    /// See [`Session::commit`].
    pub async fn commit_batch(&self) -> Result<(), JmsError> {
        self.inner().state.lock().is_committing_batch = true;
        let result = self.0.commit().await;
        self.inner().state.lock().is_committing_batch = false;
        result
    }

    /// Returns whether the provider reports that a consumer's prefetch window is full of messages
    /// that are waiting for a retry.
    #[must_use]
    pub fn is_full_of_retries(&self) -> bool {
        self.inner()
            .state
            .lock()
            .subscriptions
            .values()
            .any(|tracker| tracker.buffer.is_full_of_retries())
    }

    /// Returns whether the provider is holding messages back, so that a message that may have
    /// caused a crash can run alone.
    #[must_use]
    pub fn is_isolating(&self) -> bool {
        self.inner()
            .state
            .lock()
            .subscriptions
            .values()
            .any(|tracker| tracker.buffer.is_isolating())
    }

    /// Waits for the next message of `consumer`, and receives it if `accepts` returns `true`.
    ///
    /// The message is not acknowledged. Returns `None` if `accepts` refuses the message, or if the
    /// consumer has closed or failed. This method is cancel safe.
    pub async fn receive_if(
        &self,
        consumer: &super::Consumer,
        accepts: &(dyn Fn(&Dispatch) -> bool + Sync),
    ) -> Option<Delivery> {
        consumer.receive_if(accepts).await
    }

    /// Returns whether a prefetched message belongs to a group.
    #[must_use]
    pub fn has_prefetched_group(&self) -> bool {
        self.inner()
            .state
            .lock()
            .subscriptions
            .values()
            .any(|tracker| tracker.buffer.has_group())
    }

    /// Returns what the provider reports about the health of the session's consumers.
    #[must_use]
    pub fn problem(&self) -> Option<ConsumerProblem> {
        self.inner()
            .state
            .lock()
            .subscriptions
            .values()
            .find_map(|tracker| tracker.buffer.problem())
    }

    /// Tells the session whether earlier messages will still be unsettled when the next message is
    /// received.
    ///
    /// While `has_earlier` is set, a redelivered message stays in the prefetch buffer, and no
    /// prefetch window is extended. Receiving a redelivered message or extending a window would
    /// send `MarkDelivered`, which also applies to all earlier deliveries. A lost connection would
    /// then cost each of the earlier messages a delivery attempt.
    pub fn set_has_earlier(&self, has_earlier: bool) {
        for tracker in self.inner().state.lock().subscriptions.values_mut() {
            tracker.has_earlier = has_earlier;
            if !has_earlier {
                tracker.wake_receivers();
            }
        }
    }

    /// Excludes the time until the next receive from the processing time that adaptive prefetch
    /// measures.
    pub fn stop_measuring(&self) {
        for (subscription, tracker) in &mut self.inner().state.lock().subscriptions {
            self.inner().adapt_prefetch(*subscription, tracker, None);
        }
    }

    /// Returns whether the session's own transaction contains more than the deliveries of one
    /// consumer, such as a send or a delivery of a second consumer.
    #[must_use]
    pub fn has_other_work(&self) -> bool {
        let state = self.inner().state.lock();
        state.transaction.is_some() || state.rollback_only.is_some() || state.unsettled.len() > 1
    }

    /// Sets the headers of the running handler's reply. Returns no output if an outbox has captured
    /// the reply.
    ///
    /// # Errors
    /// Fails if an outbox could never send the reply.
    pub fn prepare_reply(
        &self,
        destination: &Destination,
        message: Message,
        options: &SendOptions,
    ) -> Result<(MessageId, Option<Output>), JmsError> {
        self.inner()
            .prepare_reply(destination, Arc::new(message), options)
    }

    /// Begins a transaction that is separate from the session's own transaction.
    #[must_use]
    pub fn begin(&self) -> RunTransaction {
        let connection = &self.inner().connection;
        let transaction = RunTransaction {
            session: self.0.clone(),
            number: connection.next_number(),
            is_open: true,
        };
        drop(connection.submit(Command::Begin {
            transaction: transaction.id(),
        }));
        transaction
    }

    /// Starts a series of sends whose confirmations are awaited together.
    #[must_use]
    pub fn sending(&self) -> Sending<'_> {
        Sending::new(self.inner())
    }

    /// Acknowledges `deliveries` in `transaction`, and submits the commit. The deliveries count as
    /// settled while the commit is in progress.
    pub fn commit<'a>(
        &self,
        position: usize,
        mut transaction: RunTransaction,
        deliveries: impl Iterator<Item = &'a Delivery>,
    ) -> Committing<'_> {
        let session = self.inner();
        let acks = split(deliveries)
            .map(|(subscription, numbers)| (subscription, Vec::from_iter(numbers)));
        if let Some((subscription, numbers)) = &acks
            && let Some(tracker) = session.state.lock().subscriptions.get_mut(subscription)
        {
            for number in numbers {
                tracker.unsettled.remove(*number);
            }
            let first = numbers[0];
            let last = numbers[numbers.len() - 1];
            drop(session.acknowledge(
                *subscription,
                first,
                last,
                AckKind::Standard,
                Some(transaction.id()),
            ));
        }

        transaction.is_open = false;
        let receipt = session.connection.submit(Command::Commit {
            transaction: transaction.id(),
            one_phase: true,
        });
        Committing {
            session,
            position,
            receipt,
            acks,
        }
    }

    /// Adds acks for the unsettled deliveries from `first` to `last` to their consumer's ack batch.
    ///
    /// Returns `true` if the caller should yield, so that the provider's task can transmit a
    /// flushed batch.
    ///
    /// # Errors
    /// Fails if a delivery is still unsettled although the session or its connection has ended.
    #[inline]
    pub fn acknowledge(&self, first: &Delivery, last: &Delivery) -> Result<bool, JmsError> {
        let session = self.inner();
        let (subscription, start) = first.position();
        let numbers = start..last.position().1 + 1;
        match session.check_usable("acknowledge") {
            Ok(()) => Ok(session.acknowledge_batched(subscription, numbers)),
            Err(error) if session.has_unsettled(subscription, numbers.clone()) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Makes `delivery` look settled to its running handler, without telling the broker. It must be
    /// its consumer's latest delivery.
    pub fn mark_ack_held(&self, delivery: &Delivery) {
        let (subscription, number) = delivery.position();
        let state = &mut *self.inner().state.lock();
        if let Some(tracker) = state.subscriptions.get_mut(&subscription)
            && tracker.unsettled.remove(number)
        {
            tracker.held_ack = Some(number);
            remove_if_settled(state, subscription);
        }
    }

    /// Reverses [`Self::mark_ack_held`], so that the owner can settle `delivery`.
    pub fn unmark_held_ack(&self, delivery: &Delivery) {
        let subscription = delivery.position().0;
        let state = &mut *self.inner().state.lock();
        if let Some(tracker) = state.subscriptions.get_mut(&subscription)
            && let Some(number) = tracker.held_ack.take()
        {
            tracker.unsettled.insert(number);
            state.unsettled.insert(subscription.0);
        }
    }

    /// Settles `delivery` with `kind`, unless the delivery is already settled.
    ///
    /// If `rolls_back` is set, this method also rolls back the session's own transaction, and
    /// releases all other deliveries.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the release.
    pub async fn release(
        &self,
        delivery: &Delivery,
        kind: AckKind,
        rolls_back: bool,
    ) -> Result<(), JmsError> {
        if rolls_back {
            let (subscription, number) = delivery.position();
            self.inner().check_usable("release")?;
            return self
                .inner()
                .rollback_and_release(subscription, number, kind)
                .await;
        }

        if let Some(receipt) = self.submit_release(delivery, kind)? {
            receipt.await?;
        }
        Ok(())
    }

    /// Like [`Self::release`] without a rollback, but leaves it to the caller to await the broker.
    ///
    /// # Errors
    /// Fails if the session or its connection has ended.
    pub fn submit_release(
        &self,
        delivery: &Delivery,
        kind: AckKind,
    ) -> Result<Option<Receipt>, JmsError> {
        if !delivery.is_settled() {
            self.inner().check_usable("release")?;
        }
        let (subscription, number) = delivery.position();
        Ok(self.inner().settle_one(subscription, number, kind))
    }

    /// Returns the unsettled `deliveries` for immediate redelivery, without waiting for the broker.
    pub fn requeue<'a>(&self, deliveries: impl Iterator<Item = &'a Delivery>, cause: &Cause) {
        let session = self.inner();
        let Some((subscription, numbers)) = split(deliveries) else {
            return;
        };
        let state = &mut *session.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return;
        };

        // Flush while the deliveries still count as unsettled. Otherwise, a range of batched acks
        // could cover them.
        session.flush_batch(subscription, tracker);
        let numbers: Vec<_> = numbers
            .map(|number| (number, tracker.unsettled.remove(number)))
            .collect();
        // A delivery whose commit is in progress counts as settled and must not be requeued. Split
        // the ranges at each settled delivery.
        for run in numbers.split(|(_, was_unsettled)| !was_unsettled) {
            let (Some(&(first, _)), Some(&(last, _))) = (run.first(), run.last()) else {
                continue;
            };
            session.recall(subscription, tracker, last);
            let kind = AckKind::Redelivered {
                delay: Some(Duration::ZERO),
                cause: cause.clone(),
            };
            drop(session.acknowledge(subscription, first, last, kind, None));
        }

        remove_if_settled(state, subscription);
    }

    /// Rolls back the session's own transaction, and returns all unsettled deliveries for immediate
    /// redelivery.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the recovery.
    pub async fn recover(&self, cause: Cause) -> Result<(), JmsError> {
        self.recover_after(cause, Duration::ZERO).await
    }

    /// Like [`Self::recover`], but the messages are redelivered after `delay`.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the recovery.
    pub async fn recover_after(&self, cause: Cause, delay: Duration) -> Result<(), JmsError> {
        self.inner().check_usable("requeue")?;
        self.inner().requeue(cause, delay).await
    }

    /// Closes the consumer of `delivery`, which returns its prefetched messages to the broker.
    pub fn close_consumer(&self, delivery: &Delivery) {
        drop(self.inner().close_subscription(delivery.position().0));
    }

    /// Runs user code that handles the rejection of an earlier message.
    ///
    /// Another handler may be running at the same time. The user code cannot settle messages, and
    /// the session discards its transacted sends as if they had been rolled back.
    pub async fn handle_rejection<F: Future>(&self, future: F) -> F::Output {
        handling_rejection(future).await
    }
}

/// Returns the subscription and the delivery numbers of `deliveries`, or `None` if the iterator is
/// empty.
#[inline]
fn split<'a>(
    mut deliveries: impl Iterator<Item = &'a Delivery>,
) -> Option<(SubscriptionId, impl Iterator<Item = u64>)> {
    let (subscription, first) = deliveries.next()?.position();
    Some((
        subscription,
        std::iter::once(first).chain(deliveries.map(|delivery| delivery.position().1)),
    ))
}

/// The time that operations have waited for their turn.
#[derive(Debug, Default)]
pub(super) struct TurnWaits {
    waiters: usize,
    /// The time since which at least one operation has been waiting.
    since: Option<Instant>,
    earlier: Duration,
}

/// A guard that marks an operation as waiting for its turn. Dropping the guard ends the wait.
struct Waiter<'a>(&'a SessionInner);

impl<'a> Waiter<'a> {
    fn begin(session: &'a SessionInner) -> Self {
        let waits = &mut session.state.lock().turn_waits;
        waits.waiters += 1;
        waits.since.get_or_insert_with(Instant::now);
        Self(session)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let waits = &mut self.0.state.lock().turn_waits;
        waits.waiters -= 1;
        if waits.waiters == 0
            && let Some(since) = waits.since.take()
        {
            waits.earlier += since.elapsed();
        }
    }
}

impl Session {
    /// Waits until the calling handler may use this session directly.
    ///
    /// The handler may do so once the earlier messages are settled and its held sends have been
    /// submitted. Does nothing outside a listener container.
    ///
    /// # Errors
    /// Fails if a held send is rejected, or if an earlier message must be redelivered first.
    #[doc(hidden)]
    pub async fn take_turn(&self) -> Result<(), JmsError> {
        if is_handling_rejection() {
            return Ok(());
        }
        Self::wait_for_earlier_messages().await?;
        self.take_turn_in_call("send", Access::Use).await
    }

    /// Waits until all messages that precede the calling handler's message are settled.
    ///
    /// This keeps a send on another session from overtaking the outputs of the earlier messages.
    /// Outside a listener container, this function returns immediately. It is cancel safe.
    ///
    /// # Errors
    /// Fails if an earlier message must be redelivered first.
    #[doc(hidden)]
    pub async fn wait_for_earlier_messages() -> Result<(), JmsError> {
        match Self::current() {
            Some(session) if !is_handling_rejection() => {
                session.inner.take_turn("send", Access::Follow).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the total time that this session's handlers have waited for earlier messages.
    #[doc(hidden)]
    pub fn time_waited(&self) -> Duration {
        let waits = &self.inner.state.lock().turn_waits;
        waits.earlier + waits.since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl SessionInner {
    #[inline]
    pub(super) fn owner(&self) -> Option<Arc<dyn SessionOwner>> {
        self.owner.get()?.upgrade()
    }

    /// See [`SessionOwner::hold_ack`].
    pub(super) fn hold_ack(&self, is_covered: &dyn Fn(&Delivery) -> bool) -> bool {
        self.owner().is_some_and(|owner| owner.hold_ack(is_covered))
    }

    /// Waits until the owner, if there is one, lets `operation` reach the broker.
    pub(super) async fn take_turn(
        &self,
        operation: &'static str,
        access: Access,
    ) -> Result<(), JmsError> {
        let Some(owner) = self.owner() else {
            return Ok(());
        };
        if is_handling_rejection() {
            let reason =
                "the container settles this message; return a disposition instead".to_owned();
            return Err(JmsError::IllegalState { operation, reason });
        }

        if owner.try_turn(access) {
            return Ok(());
        }
        let _waiter = Waiter::begin(self);
        owner.wait_for_turn(operation, access).await
    }

    fn has_unsettled(&self, subscription: SubscriptionId, numbers: Range<u64>) -> bool {
        let state = self.state.lock();
        state
            .subscriptions
            .get(&subscription)
            .is_some_and(|tracker| tracker.unsettled.has_any_in(numbers))
    }

    /// Marks the deliveries of a failed commit as unsettled again.
    ///
    /// Returns `false` if their consumer has closed, in which case the broker may have requeued the
    /// messages.
    fn take_back(
        &self,
        subscription: SubscriptionId,
        numbers: &[u64],
        error: &ProviderError,
    ) -> bool {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            // The consumer has closed. If the broker rolled the transaction back before it saw the
            // close, it is still waiting for these deliveries to be settled. Release them here,
            // because the session no longer tracks them.
            let cause =
                Cause::failed_commit(format!("the commit failed: {error}"), error.is_full())
                    .with_partial_send(error.is_partial_send());
            let kind = AckKind::Redelivered { delay: None, cause };
            drop(self.acknowledge(
                subscription,
                numbers[0],
                numbers[numbers.len() - 1],
                kind,
                None,
            ));
            return false;
        };

        for number in numbers {
            tracker.unsettled.insert(*number);
        }
        state.unsettled.insert(subscription.0);
        tracker.is_receiving()
    }

    /// Stops tracking the deliveries of a successful commit.
    fn forget(&self, subscription: SubscriptionId, numbers: &[u64]) {
        let state = &mut *self.state.lock();
        if let (Some(tracker), Some(last)) =
            (state.subscriptions.get_mut(&subscription), numbers.last())
        {
            tracker.on_acknowledged(*last);
        }
        remove_if_settled(state, subscription);
    }
}
