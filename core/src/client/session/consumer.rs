//! Message consumers, which receive from a queue or topic.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use easy_ext::ext;
use futures_core::Stream;
use tokio::runtime::Handle;

use super::listener::{self, ListenerFailure};
use super::receiver::{DispatchFilter, Receiver, Wait};
use super::{AcknowledgeMode, Delivery, Session, confirm_all};
use crate::client::buffer::{Buffer, CloseReason};
use crate::client::confirm_close;
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::internal::DeliveryInternals;
use crate::provider::Dispatch;

/// Receives messages from a destination (JMS `MessageConsumer`).
///
/// Dropping a consumer closes it. Its prefetched messages are requeued with their delivery count
/// unchanged.
///
/// ```
/// use corriere::core::{Destination, JmsError, Session};
///
/// async fn print_all(session: &Session, queue: &Destination) -> Result<(), JmsError> {
///     let consumer = session.create_consumer(queue).await?;
///     while let Some(delivery) = consumer.receive().await? {
///         println!("{:?}", delivery.message().body());
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Consumer {
    session: Session,
    receiver: Receiver,
    has_listener: AtomicBool,
}

impl Consumer {
    pub(super) fn new(
        session: Session,
        subscription: SubscriptionId,
        buffer: Arc<Buffer>,
        is_pull: bool,
    ) -> Self {
        let receiver = Receiver::new(subscription, buffer, is_pull);
        Self {
            session,
            receiver,
            has_listener: AtomicBool::new(false),
        }
    }

    /// Returns the session that created this consumer.
    #[must_use]
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Waits for the next message. Returns `None` if the consumer is closed while waiting.
    ///
    /// In `Auto` and `DupsOk` mode, the message is acknowledged on receipt. It is therefore not
    /// redelivered if the application then fails to process it (Jakarta Messaging 3.1, section
    /// 6.2.10).
    ///
    /// Acks are sent in batches if this is a topic consumer in `DupsOk` mode, or if
    /// `jms.optimizeAcknowledge` is set. If the client crashes before it sends a batch, the
    /// affected messages may be redelivered.
    ///
    /// This method is cancel safe: dropping the future does not lose a message or increment its
    /// delivery count.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the consumer is already closed or has a message
    /// listener, or [`JmsError::Provider`] if the connection is lost.
    pub async fn receive(&self) -> Result<Option<Delivery>, JmsError> {
        self.next("receive", self.is_auto_ack(), Wait::Forever)
            .await
    }

    /// Waits up to `timeout` for a message and returns `None` if none arrives.
    ///
    /// If `timeout` is zero, this method does not wait, which differs from JMS. This method is
    /// cancel safe.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    pub async fn receive_timeout(&self, timeout: Duration) -> Result<Option<Delivery>, JmsError> {
        let wait = Wait::up_to(timeout, self.session.inner().connection().clock().steady());
        self.next("receive_timeout", self.is_auto_ack(), wait).await
    }

    /// Returns the next message if one is available now.
    ///
    /// If the prefetch buffer is empty, this method polls the broker before it returns `None`.
    /// Cancel safe.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    pub async fn receive_no_wait(&self) -> Result<Option<Delivery>, JmsError> {
        self.next("receive_no_wait", self.is_auto_ack(), Wait::No)
            .await
    }

    /// Returns a stream that calls [`Consumer::receive`] repeatedly.
    ///
    /// It ends when the consumer is closed or after the first error. Dropping the stream loses no
    /// messages.
    #[must_use]
    pub fn stream(&self) -> Messages<'_> {
        Messages {
            consumer: self,
            next: None,
            is_terminated: false,
        }
    }

    /// Registers a listener that is called for each message.
    ///
    /// The listeners of a session run one at a time. Once a listener is set, the `receive` methods
    /// fail.
    ///
    /// If the listener returns `Ok`, the message is acknowledged in `Auto` and `DupsOk` mode. In
    /// other modes the application must acknowledge or commit. If the listener returns `Err` or
    /// panics:
    ///
    /// - `Auto`, `DupsOk`, `Individual`: only this message is redelivered, unless already
    ///   acknowledged. (In `Individual` mode ActiveMQ redelivers all unacknowledged messages.)
    /// - `Client`, `Transacted`: the message stays unsettled until the session recovers, rolls back
    ///   or closes.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the consumer is closed, already has a listener or has
    /// prefetch 0, or if called outside a tokio runtime.
    pub fn set_message_listener<F, R>(&self, listener: F) -> Result<(), JmsError>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), ListenerFailure>> + Send + 'static,
    {
        const OPERATION: &str = "set_message_listener";
        self.session.inner().check_open(OPERATION)?;
        self.check_open(OPERATION)?;

        let reject = |reason: &str| {
            Err(JmsError::IllegalState {
                operation: OPERATION,
                reason: reason.to_owned(),
            })
        };
        if self.receiver.is_pull() {
            return reject("the consumer's prefetch is 0, but a listener requires at least 1");
        }
        let Ok(runtime) = Handle::try_current() else {
            return reject("must be called from within a tokio runtime");
        };
        if self.has_listener.swap(true, Ordering::AcqRel) {
            return reject("the consumer already has a message listener");
        }

        runtime.spawn(listener::run(
            self.session.downgrade(),
            self.receiver.clone(),
            listener,
        ));
        Ok(())
    }

    /// Acknowledges all messages received by this consumer. The session's other consumers are not
    /// affected.
    ///
    /// - `Client`, `Individual`: waits until the acknowledgement has taken effect.
    /// - `Auto`, `DupsOk`: only flushes batched acknowledgements.
    /// - `Transacted`: does nothing.
    ///
    /// Once the future has been polled, dropping it does not cancel the acknowledgement.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the consumer is closed. Use [`Session::acknowledge`]
    /// in that case.
    pub async fn acknowledge(&self) -> Result<(), JmsError> {
        const OPERATION: &str = "acknowledge";
        let session = self.session.inner();
        session.check_usable(OPERATION)?;
        self.check_open(OPERATION)?;

        let subscription = self.receiver.subscription;
        confirm_all(match session.mode() {
            AcknowledgeMode::Client | AcknowledgeMode::Individual => {
                session.acknowledge_consumer(subscription)
            }
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk => {
                session.flush_consumer_acks(subscription)
            }
            AcknowledgeMode::Transacted => Vec::new(),
        })
        .await
    }

    /// Returns the current prefetch size.
    ///
    /// A size of 0 means that messages are pulled on demand. If the application did not set a size,
    /// the size may come from the broker's destination policy.
    #[must_use]
    #[inline]
    pub fn prefetch(&self) -> u32 {
        self.receiver.buffer.prefetch()
    }

    /// Changes the prefetch size. Returns once the broker has dispatched as many available messages
    /// as the new size allows.
    ///
    /// Lowering the size does not remove messages from the prefetch buffer. Dropping the future
    /// does not undo the change.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the consumer is closed. The same error is returned if
    /// the old or new size is 0, because a consumer cannot switch between pull mode and
    /// prefetching.
    pub async fn set_prefetch(&self, prefetch: u32) -> Result<(), JmsError> {
        const OPERATION: &str = "set_prefetch";
        let session = self.session.inner();
        session.check_open(OPERATION)?;
        self.check_open(OPERATION)?;

        let reject = |reason: String| {
            Err(JmsError::IllegalState {
                operation: OPERATION,
                reason,
            })
        };
        if self.receiver.is_pull() {
            return reject(format!(
                "the consumer was created with prefetch 0 (pull mode); create a new consumer with \
                 prefetch {prefetch}"
            ));
        }
        if prefetch == 0 {
            return reject(
                "prefetch must be at least 1; for pull mode, create a new consumer with prefetch 0"
                    .to_owned(),
            );
        }

        session
            .set_prefetch(self.receiver.subscription, prefetch)
            .await?;
        Ok(())
    }

    fn check_open(&self, operation: &'static str) -> Result<(), JmsError> {
        match self.receiver.buffer.close_reason() {
            Some(CloseReason::Closed) => Err(JmsError::closed(operation, "consumer")),
            _ => Ok(()),
        }
    }

    /// Returns `true` if the consumer, its session or its connection has been closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        matches!(
            self.receiver.buffer.close_reason(),
            Some(CloseReason::Closed)
        )
    }

    /// Closes the consumer and waits for any running call to its message listener to return. Does
    /// nothing if the consumer is already closed.
    ///
    /// When called from within the listener, this method does not wait, and the message being
    /// processed is settled as usual.
    ///
    /// After the consumer is closed, the messages that it received can still be acknowledged or
    /// committed through the session.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the close request.
    pub async fn close(&self) -> Result<(), JmsError> {
        let session = self.session.inner();
        let Some(receipt) = session.close_subscription(self.receiver.subscription) else {
            return Ok(());
        };

        if self.has_listener.load(Ordering::Acquire) && !session.handlers().is_current() {
            // The lock is fair, so the session's other listeners cannot starve the close.
            drop(session.listener_lock().acquire().await);
        }
        confirm_close(receipt).await
    }

    pub(super) fn pull_ahead(&self) {
        self.receiver.pull_ahead(self.session.inner());
    }

    fn is_auto_ack(&self) -> bool {
        matches!(
            self.session.mode(),
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk
        )
    }

    /// See [`OwnedSession::receive_if`](super::OwnedSession::receive_if).
    pub(super) async fn receive_if(&self, accepts: &DispatchFilter<'_>) -> Option<Delivery> {
        self.receiver
            .next(self.session.inner(), false, Wait::Forever, Some(accepts))
            .await
            .ok()?
    }

    async fn next(
        &self,
        operation: &'static str,
        auto_ack: bool,
        wait: Wait,
    ) -> Result<Option<Delivery>, JmsError> {
        self.session.inner().check_open(operation)?;
        if self.has_listener.load(Ordering::Acquire) {
            return Err(JmsError::IllegalState {
                operation,
                reason: "the consumer has a message listener".to_owned(),
            });
        }
        self.check_open(operation)?;

        let session = self.session.inner();
        let call = self.session.calling();
        // A receive can outlast its call. The filter runs under the session's lock.
        let is_in_time = |_: &Dispatch| !session.refuses_call(call);
        let is_for_a_call = self.session.is_transacted() && call.is_some();
        let accepts = is_for_a_call.then_some::<&DispatchFilter<'_>>(&is_in_time);

        match self.receiver.next(session, auto_ack, wait, accepts).await {
            Ok(Some(mut delivery)) => {
                if is_for_a_call && let Some(record) = &mut session.state.lock().call_record {
                    record.transaction.on_receive(call);
                }
                delivery.bind_to(session.calls.or_polled(call));
                Ok(Some(delivery))
            }
            Ok(None) if accepts.is_some() => session.check_call(operation, call).map(|()| None),
            Ok(None) => Ok(None),
            Err(CloseReason::Closed) => Ok(None),
            Err(CloseReason::Failed(error)) => Err(error.into()),
        }
    }

    /// Waits for the next message like [`Consumer::receive`], but never acknowledges it
    /// automatically.
    ///
    /// Settle the message with [`Delivery::acknowledge`] or [`Delivery::release`].
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    pub async fn receive_unacked(&self) -> Result<Option<Delivery>, JmsError> {
        self.next("receive_unacked", false, Wait::Forever).await
    }
}

/// The methods of [`Consumer`] that only Corriere's own crates call.
#[ext(ConsumerInternals)]
pub impl Consumer {
    /// Waits up to `timeout` for the next message, but never acknowledges it automatically. If
    /// `timeout` is zero, this method does not wait.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    async fn receive_unacked_timeout(
        &self,
        timeout: Duration,
    ) -> Result<Option<Delivery>, JmsError> {
        let wait = Wait::up_to(timeout, self.session.inner().connection().clock().steady());
        self.next("receive_unacked_timeout", false, wait).await
    }

    /// Takes a message from the prefetch buffer without acknowledging it or contacting the broker.
    ///
    /// Returns `None` if no message is available or the consumer cannot receive. In that case, call
    /// [`Consumer::receive_unacked`] to wait for a message or to get the error.
    #[inline]
    fn try_receive_unacked(&self) -> Option<Delivery> {
        if self.has_listener.load(Ordering::Acquire) {
            return None;
        }
        self.receiver
            .try_next(self.session.inner(), false, None)
            .ok()?
            .delivery
    }

    /// Waits until the prefetch buffer contains a message, without removing the message.
    ///
    /// Returns `false` if the consumer is closed. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`JmsError::Provider`] if the connection is lost.
    async fn wait_for_message(&self) -> Result<bool, JmsError> {
        match self.receiver.request_message(self.session.inner()).await {
            Ok(()) => Ok(true),
            Err(CloseReason::Closed) => Ok(false),
            Err(CloseReason::Failed(error)) => Err(error.into()),
        }
    }

    /// Waits for the next message, and returns it together with the rest of the prefetch buffer.
    ///
    /// In `Auto` and `DupsOk` mode, a single ack covers all returned messages. That ack also covers
    /// any earlier message that is still unacknowledged. This method is cancel safe.
    ///
    /// # Errors
    /// See [`Consumer::receive`].
    async fn receive_buffered(&self) -> Result<Option<Vec<Delivery>>, JmsError> {
        let Some(first) = self.receive_unacked().await? else {
            return Ok(None);
        };
        let mut deliveries = Vec::with_capacity(1 + self.buffered());
        deliveries.push(first);
        deliveries.extend((0..self.buffered()).map_while(|_| self.try_receive_unacked()));
        if self.is_auto_ack() {
            self.session
                .inner()
                .acknowledge_consumer_oneway(self.receiver.subscription);
        }
        Ok(Some(deliveries))
    }

    /// Returns `true` if the prefetch buffer contains messages.
    #[inline]
    fn has_buffered(&self) -> bool {
        self.receiver.buffer.len() > 0
    }

    /// Waits until [`Self::has_buffered`] returns `true`, without asking the broker for a message.
    /// Cancel safe.
    async fn wait_until_buffered(&self) {
        loop {
            let mut changed = std::pin::pin!(self.receiver.buffer.changed().notified());
            changed.as_mut().enable();
            if self.has_buffered() {
                return;
            }
            changed.await;
        }
    }

    /// Returns the number of messages in the prefetch buffer.
    #[inline]
    fn buffered(&self) -> usize {
        self.receiver.buffer.len()
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // `drop` cannot await the confirmation.
        drop(
            self.session
                .inner()
                .close_subscription(self.receiver.subscription),
        );
    }
}

/// The stream returned by [`Consumer::stream`].
pub struct Messages<'a> {
    consumer: &'a Consumer,
    next: Option<NextMessage<'a>>,
    is_terminated: bool,
}

type NextMessage<'a> =
    Pin<Box<dyn Future<Output = Result<Option<Delivery>, JmsError>> + Send + 'a>>;

impl std::fmt::Debug for Messages<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Messages")
            .field("consumer", self.consumer)
            .finish_non_exhaustive()
    }
}

impl Stream for Messages<'_> {
    type Item = Result<Delivery, JmsError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let consumer = self.consumer;
        if self.is_terminated || (self.next.is_none() && consumer.is_closed()) {
            self.is_terminated = true;
            return Poll::Ready(None);
        }

        let next = self
            .next
            .get_or_insert_with(|| Box::pin(consumer.receive()));
        let outcome = next.as_mut().poll(cx);
        if let Poll::Ready(outcome) = &outcome {
            self.next = None;
            // End the stream after an error, which would otherwise repeat forever.
            self.is_terminated = !matches!(outcome, Ok(Some(_)));
        }

        outcome.map(Result::transpose)
    }
}
