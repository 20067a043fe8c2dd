//! Received messages and the operations that acknowledge or reject them.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;
use tokio::task::yield_now;

use super::{Access, AcknowledgeMode, CallId, Session, confirm_all};
use crate::discard::DiscardReason;
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::identity;
use crate::internal::MessageInternals;
use crate::message::Message;
use crate::provider::{AckKind, Capability, Cause, CauseKind, Dispatch};

/// A received message with methods to acknowledge or release it. Clones refer to the same delivery.
///
/// *Acknowledging* a message tells the broker that the message has been processed. *Releasing* a
/// message asks the broker to retry it, to move it to a dead-letter queue, or to discard it. A
/// message that has been acknowledged or released is *settled*.
///
/// By default, a listener settles each message when the handler returns. A handler therefore needs
/// a `Delivery` argument only to find out about the current attempt, or to acknowledge the message
/// manually:
///
/// ```
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "receipts", ack = "manual")]
/// async fn print_receipt(
///     receipt: String,
///     delivery: Delivery,
/// ) -> Result<(), ListenerError> {
///     println!("attempt {}: {receipt}", delivery.delivery_count());
///     delivery.acknowledge().await?;
///     Ok(())
/// }
/// ```
///
/// Dropping a delivery does not settle it. An unsettled message is redelivered when its session is
/// closed, recovered or rolled back. A delivery keeps its session alive.
#[derive(Clone, Debug)]
pub struct Delivery {
    message: Arc<Message>,
    /// The original message, if `with_origin` has copied it. This reference makes `has_clones`
    /// true on the original handle for as long as this handle exists.
    _source: Option<Arc<Message>>,
    session: Session,
    subscription: SubscriptionId,
    number: u64,
    ack_style: AckStyle,
    is_last_attempt: bool,
}

/// Determines which messages [`Delivery::acknowledge`] covers, and whether it waits for the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckStyle {
    /// Follows the session's acknowledgement mode.
    Session,
    /// Acknowledges only this message, even in `Client` mode.
    Individual,
    /// Acknowledges only this message, and does not wait for the broker.
    Pipelined,
}

/// Specifies what [`Delivery::release`] does with the message.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Release {
    /// Records a failed delivery attempt and redelivers the message after a delay.
    Redeliver {
        /// The redelivery delay. If `None`, the redelivery policy determines the delay.
        delay: Option<Duration>,
        /// The reason why the message could not be processed.
        cause: Cause,
    },
    /// Moves the message to its dead-letter queue immediately.
    DeadLetter {
        /// The reason why the message could not be processed.
        cause: Cause,
    },
    /// Discards the message by acknowledging it.
    Discard,
}

impl From<Release> for AckKind {
    fn from(release: Release) -> Self {
        match release {
            Release::Redeliver { delay, cause } => Self::Redelivered { delay, cause },
            Release::DeadLetter { cause } => Self::Poison { cause },
            Release::Discard => Self::Standard,
        }
    }
}

impl Delivery {
    #[inline]
    pub(super) fn new(session: Session, dispatch: Dispatch) -> Self {
        let Dispatch {
            subscription,
            number,
            mut message,
            delivery_count,
            is_last_attempt,
            ..
        } = dispatch;

        // `make_mut` copies the message if the provider still has a reference to it. Such a
        // provider can avoid the copy by marking the message as received itself.
        if !message.is_received(delivery_count) {
            Arc::make_mut(&mut message).mark_received(delivery_count);
        }

        Self {
            message,
            _source: None,
            session,
            subscription,
            number,
            ack_style: AckStyle::Session,
            is_last_attempt,
        }
    }

    /// Waits until the broker has recorded this delivery attempt.
    ///
    /// Returns immediately unless the message is a redelivery. The broker records the attempt even
    /// if the future is dropped.
    ///
    /// If the process crashes before the broker has recorded the attempt, the attempt may not count
    /// towards the redelivery limit. Call this method after `receive` if processing the message
    /// might cause a crash. Listeners call it automatically before they run a handler.
    pub async fn attempt_recorded(&self) {
        if self.headers().redelivered()
            && let Some(receipt) = self.session.inner().take_attempt(self.subscription)
        {
            // If the connection has failed, settling the message reports the error.
            let _ = receipt.await;
        }
    }

    /// Returns the delivered message, with its headers, properties and body.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Consumes the delivery and returns the message, without settling it.
    #[must_use]
    pub fn into_message(self) -> Message {
        Arc::unwrap_or_clone(self.message)
    }

    /// Returns the delivery count (`JMSXDeliveryCount`), starting at 1.
    #[must_use]
    pub fn delivery_count(&self) -> u32 {
        self.message.headers().delivery_count
    }

    /// Returns whether the message will be dead-lettered if this attempt fails.
    ///
    /// Postponing the message does not count as a failure, and neither does back pressure.
    ///
    /// Use this method instead of comparing [`delivery_count`](Self::delivery_count) with the
    /// redelivery limit. The delivery count can include a delivery that did not count towards the
    /// limit, and the limit may be known only to the broker.
    ///
    /// A saga counts its attempts separately. This method does not take the saga's count into
    /// account.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[jms_listener(queue = "invoices")]
    /// fn save_invoice(invoice: String, delivery: Delivery) -> std::io::Result<()> {
    ///     let saved = std::fs::write("invoices/latest.txt", &invoice);
    ///     if saved.is_err() && delivery.is_last_attempt() {
    ///         eprintln!("giving up on {invoice}");
    ///     }
    ///     saved
    /// }
    /// ```
    #[must_use]
    pub fn is_last_attempt(&self) -> bool {
        self.is_last_attempt
    }

    /// Returns the session that received the message.
    #[must_use]
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Acknowledges the message unless it is already settled. The effect depends on the session's
    /// mode:
    ///
    /// - `Client`: acknowledges all messages that the session has received, like
    ///   [`Session::acknowledge`]. In a listener container, only this message is acknowledged. If
    ///   the handler has opened a consumer of its own, a delivery of that consumer acknowledges all
    ///   messages of that consumer.
    /// - `Individual`: acknowledges only this message.
    /// - `Auto`, `DupsOk`: acknowledges only this message. The ack may be batched and sent later.
    /// - `Transacted`: does nothing. Messages are acknowledged on commit.
    ///
    /// In a listener container, this method does not wait for the broker, so the message can still
    /// be redelivered after a crash. Use [`Delivery::acknowledge_durably`] if you need to wait.
    /// Outside a listener container, this method returns immediately if the ack is batched.
    /// Otherwise, it waits until the ack has taken effect.
    ///
    /// A listener that can return a reply holds the ack back, so that a crash cannot lose the
    /// reply. It sends the ack once the broker has accepted the reply, or the handler has failed.
    ///
    /// Once the future has been polled, dropping it does not cancel the ack.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed. The message is then
    /// redelivered.
    pub async fn acknowledge(&self) -> Result<(), JmsError> {
        let session = self.session.inner();
        session.check_usable("acknowledge")?;
        session.check_not_capturing("acknowledge")?;
        if self.session.is_transacted() {
            return Ok(());
        }

        match self.ack_style {
            AckStyle::Pipelined => self.acknowledge_pipelined().await,
            AckStyle::Session if session.mode() == AcknowledgeMode::Client => {
                if session.owner().is_none() {
                    return self.session.acknowledge().await;
                }
                // The session also has the listener's own message, which may still fail.
                session.take_turn("acknowledge", Access::Use).await?;
                confirm_all(session.acknowledge_consumer(self.subscription)).await
            }
            AckStyle::Session | AckStyle::Individual => {
                session.take_turn("acknowledge", Access::Use).await?;
                self.acknowledge_individually().await
            }
        }
    }

    /// Acknowledges only this message, and waits until the acknowledgement is durable.
    ///
    /// A durable acknowledgement survives a crash of this process or of the broker's process. Call
    /// this method instead of [`Delivery::acknowledge`] before a step that must never be repeated.
    /// It costs a round trip to the broker. It does not wait for the handler's reply, so a crash
    /// can lose that reply.
    ///
    /// If the future is dropped, the message may or may not be acknowledged.
    ///
    /// ```
    /// async fn fire_once(
    ///     delivery: corriere::core::Delivery,
    /// ) -> Result<(), corriere::core::JmsError> {
    ///     delivery.acknowledge_durably().await?;
    ///     println!("this runs at most once for the message");
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// - [`JmsError::IllegalState`] if the session is closed or transacted, or if the message is
    ///   already settled.
    /// - [`JmsError::Provider`] if the broker does not confirm the ack.
    /// - [`JmsError::Unsupported`] on RabbitMQ, which never confirms an ack. The message stays
    ///   unsettled.
    pub async fn acknowledge_durably(&self) -> Result<(), JmsError> {
        const OPERATION: &str = "acknowledge_durably";
        let session = self.session.inner();
        session.check_usable(OPERATION)?;
        session.check_not_capturing(OPERATION)?;

        let reject = |reason: &str| {
            Err(JmsError::IllegalState {
                operation: OPERATION,
                reason: reason.to_owned(),
            })
        };
        if self.session.is_transacted() {
            return reject("the session is transacted; commit instead");
        }
        if !self
            .session
            .connection()
            .capabilities()
            .has(Capability::DurableAcknowledge)
        {
            return Err(JmsError::Unsupported(Capability::DurableAcknowledge));
        }

        session.take_turn(OPERATION, Access::Use).await?;
        let Some(receipt) = session.settle_one(self.subscription, self.number, AckKind::Durable)
        else {
            return reject(
                "the message is already settled; call this method instead of `acknowledge`",
            );
        };
        receipt.await?;
        Ok(())
    }

    /// Releases the message back to the broker.
    ///
    /// `release` specifies whether the message is redelivered, dead-lettered or discarded. Does
    /// nothing if the message is already settled.
    ///
    /// In a transacted session, releasing a message also rolls back the current transaction, even
    /// if the message was received in an earlier transaction. Uncommitted sends are discarded, and
    /// all other messages received in the current transaction are redelivered.
    ///
    /// Once the future has been polled, dropping it does not cancel the release.
    ///
    /// # Errors
    /// See [`Delivery::acknowledge`].
    pub async fn release(&self, release: Release) -> Result<(), JmsError> {
        let session = self.session.inner();
        session.check_usable("release")?;

        if !matches!(release, Release::Redeliver { .. }) {
            // Dead-lettering and discarding are final, so they must not overtake an earlier message
            // that is being redelivered.
            session.take_turn("release", Access::Follow).await?;
        }
        self.session
            .take_turn_in_call("release", Access::Undo)
            .await?;

        self.record_release(&release);
        if session.mode() == AcknowledgeMode::Transacted {
            session
                .rollback_and_release(self.subscription, self.number, release.into())
                .await
        } else {
            self.settle(release.into()).await
        }
    }

    /// Acknowledges only this message. Waits for the broker, unless the consumer acknowledges
    /// lazily.
    async fn acknowledge_individually(&self) -> Result<(), JmsError> {
        let session = self.session.inner();
        if session.acknowledges_lazily(self.subscription) {
            session.acknowledge_batched(self.subscription, self.number..self.number + 1);
            return Ok(());
        }
        self.settle(self.ack_kind()).await
    }

    fn record_release(&self, release: &Release) {
        if self.is_settled() {
            return;
        }
        if let Some(record) = &mut self.session.inner().state.lock().call_record {
            record.released.push(self.position());
            let comes_again = matches!(release, Release::Redeliver { cause, .. }
                if cause.kind != CauseKind::Failure || !self.is_last_attempt());
            if !comes_again {
                record.given_up.push(self.position());
            }
        }
        if matches!(release, Release::Discard)
            && let Some(destination) = &self.headers().destination
        {
            DiscardReason::Application.record(destination, 1);
        }
    }

    /// Returns the consumer's subscription and the delivery number.
    #[inline]
    pub(super) fn position(&self) -> (SubscriptionId, u64) {
        (self.subscription, self.number)
    }

    fn ack_kind(&self) -> AckKind {
        if self.session.mode() == AcknowledgeMode::Individual {
            AckKind::Individual
        } else {
            AckKind::Standard
        }
    }

    async fn settle(&self, kind: AckKind) -> Result<(), JmsError> {
        if let Some(receipt) = self
            .session
            .inner()
            .settle_one(self.subscription, self.number, kind)
        {
            receipt.await?;
        }
        Ok(())
    }
}

/// The methods of [`Delivery`] that only Corriere's own crates call.
#[ext(DeliveryInternals)]
pub impl Delivery {
    /// Makes [`Delivery::acknowledge`] acknowledge only this message, even in `Client` mode.
    fn with_individual_ack(self) -> Self {
        Self {
            ack_style: AckStyle::Individual,
            ..self
        }
    }

    /// Makes [`Delivery::acknowledge`] behave like [`Delivery::acknowledge_pipelined`].
    ///
    /// Listener containers use this style. One reason is that a cumulative ack could include
    /// another message that is still being processed.
    fn with_pipelined_ack(self) -> Self {
        Self {
            ack_style: AckStyle::Pipelined,
            ..self
        }
    }

    /// Returns a handle with a copy of the message, so that [`Self::has_clones`] sees only the
    /// clones that are made from now on.
    fn with_own_message(self) -> Self {
        Self {
            message: Arc::new(Message::clone(&self.message)),
            ..self
        }
    }

    /// Returns a handle that shows `message` in place of the delivered message. Settling the handle
    /// still settles the delivered message.
    fn with_message(self, mut message: Message) -> Self {
        message.mark_received(self.delivery_count());
        Self {
            message: Arc::new(message),
            ..self
        }
    }

    /// Returns a clone for a handler, whose message [names its origin](identity::with_origin).
    #[inline]
    fn with_origin(&self) -> Self {
        let Some(message) = identity::with_origin(&self.message) else {
            return self.clone();
        };
        Self {
            message: Arc::new(message),
            _source: Some(Arc::clone(&self.message)),
            ..self.clone()
        }
    }

    /// Returns whether another handle shares the message with this handle.
    fn has_clones(&self) -> bool {
        Arc::strong_count(&self.message) > 1
    }

    /// Gives this handle and its session to `call`.
    #[inline]
    fn bind_to(&mut self, call: Option<CallId>) {
        self.session.call = call;
    }

    /// Returns whether the application has released the message that a listener with middleware is
    /// handling.
    fn was_released(&self) -> bool {
        let state = self.session.inner().state.lock();
        let record = state.call_record.as_ref();
        record.is_some_and(|record| record.released.contains(&self.position()))
    }

    /// Like `was_released`, but only for a message that gets no further attempt.
    fn was_given_up(&self) -> bool {
        let state = self.session.inner().state.lock();
        let record = state.call_record.as_ref();
        record.is_some_and(|record| record.given_up.contains(&self.position()))
    }

    /// Returns `true` if the message has been acknowledged, committed or released.
    fn is_settled(&self) -> bool {
        !self
            .session
            .inner()
            .is_unsettled(self.subscription, self.number)
    }

    /// Acknowledges only this message, without waiting for the broker.
    ///
    /// Inside `pipeline_acks`, consecutive acks are combined. If a crash loses the ack, the message
    /// is redelivered. Does nothing in a transacted session, or if the message is already settled.
    ///
    /// Waits for the broker if the message is a redelivery or `jms.sendAcksAsync` is `false`. Once
    /// the future has been polled, dropping it does not cancel the ack.
    ///
    /// # Errors
    /// See [`Delivery::acknowledge`].
    async fn acknowledge_pipelined(&self) -> Result<(), JmsError> {
        let session = self.session.inner();
        session.check_usable("acknowledge")?;
        if self.session.is_transacted() {
            return Ok(());
        }

        session.take_turn("acknowledge", Access::Use).await?;
        if session.hold_ack(&|current| current.position() == self.position()) {
            return Ok(());
        }

        // Losing the ack of a redelivery would count as a failed attempt and could dead-letter the
        // message.
        if self.headers().redelivered() || !session.connection().factory().sends_acks_async() {
            return Box::pin(self.acknowledge_individually()).await;
        }

        if session.acknowledge_batched(self.subscription, self.number..self.number + 1) {
            yield_now().await;
        }
        Ok(())
    }
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}
