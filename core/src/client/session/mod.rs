//! Sessions, including their transactions and acknowledgement state.

mod ack_batch;
mod ack_policy;
mod adaptive_prefetch;
mod blocked_time;
mod browser;
pub(crate) mod call;
mod call_id;
pub(crate) mod capture;
mod close;
mod connection;
pub(crate) mod consumer;
mod delay;
pub(crate) mod delivery;
mod delivery_tracker;
mod flush_timer;
mod handler;
mod listener;
mod loss;
mod message_key;
mod number_set;
mod output;
mod owner;
mod producer;
mod receiver;
mod send;
mod shared;
mod subscribe;
mod transaction;
mod xa;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::collections::LookupMap;
use crate::dead_letter::Subscriber;

use easy_ext::ext;
use parking_lot::Mutex;

use self::call::{CallRecord, Calls};
use self::delivery_tracker::DeliveryTracker;
use self::handler::{Handlers, ListenerLock};
use self::number_set::NumberSet;
use self::owner::TurnWaits;
use self::producer::ProducerIdentity;
use self::send::AsyncProducer;
use super::Connection;
use super::connection::ConnectionInner;
use crate::destination::Destination;
use crate::error::JmsError;
use crate::id::{MessageId, SessionId, SubscriptionId, TransactionId, Xid};
use crate::message::Message;
use crate::provider::{AckKind, Cause, CauseKind, Command, DeadLetter, Receipt, RollbackReason};

pub use crate::provider::AcknowledgeMode;
pub use ack_batch::pipeline_acks;
pub use blocked_time::BlockedTime;
pub use browser::QueueBrowser;
pub use call::CallToken;
pub use call_id::CallId;
pub use capture::SendCapture;
pub use consumer::{Consumer, Messages};
pub use delivery::{Delivery, Release};
pub use handler::{
    HandlerGuard, HookAccess, SessionScope, run_blocking_handler, run_handler, run_hook,
    with_session,
};
pub use listener::ListenerFailure;
pub use loss::LossWatch;
pub use message_key::prepare_message_key;
pub use output::Output;
pub use owner::{
    Committing, OwnedSession, Rejected, Rejection, RunTransaction, Sending, SessionOwner,
};
pub use producer::{Producer, SendOptions, set_send_headers};
pub use subscribe::ConsumerOptions;
pub use xa::XaSession;

/// A context for sending and receiving messages. Transactions and acknowledgements are scoped to a
/// session.
///
/// Clones share the same session, and concurrent calls are serialised. The session closes when its
/// last handle is dropped; producers, consumers and deliveries each hold a handle. Closing rolls
/// back any open transaction.
///
/// ```
/// use corriere::core::{
///     AcknowledgeMode, Connection, Destination, JmsError, Message, SendOptions,
/// };
///
/// async fn send_both(
///     connection: &Connection,
///     queue: &Destination,
/// ) -> Result<(), JmsError> {
///     let session = connection
///         .create_session(AcknowledgeMode::Transacted)
///         .await?;
///     session
///         .send(queue, &Message::from_text("debit"), &SendOptions::default())
///         .await?;
///     session
///         .send(
///             queue,
///             &Message::from_text("credit"),
///             &SendOptions::default(),
///         )
///         .await?;
///     session.commit().await
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Session {
    inner: Arc<SessionInner>,
    /// The call of a listener that has received this handle. The worker's own handles have none,
    /// and neither have the handles of a session outside a listener.
    call: Option<CallId>,
}

#[derive(Debug)]
pub(super) struct SessionInner {
    connection: Arc<ConnectionInner>,
    id: SessionId,
    mode: AcknowledgeMode,
    phase: AtomicU8,
    redelivery_requests: AtomicU64,
    /// Whether the future of `pipeline_acks` is being polled. If so, that future will flush the
    /// batched acks when it suspends or completes.
    is_listener_running: AtomicBool,
    handlers: Handlers,
    calls: Calls,
    listener_lock: Arc<ListenerLock>,
    owner: OnceLock<Weak<dyn SessionOwner>>,
    /// The deduplication keys of the latest handler call.
    input_keys: Mutex<Vec<String>>,
    state: Mutex<SessionState>,
}

/// A session moves from `OPEN` to `CLOSING` to `CLOSED`.
///
/// In `CLOSING`, no new messages are delivered, but running handlers can still settle their
/// messages.
const OPEN: u8 = 0;
const CLOSING: u8 = 1;
const CLOSED: u8 = 2;

#[derive(Debug, Default)]
struct SessionState {
    transaction: Option<TransactionId>,
    /// Why the transaction was marked rollback-only, or `None` if it can still commit.
    rollback_only: Option<RollbackReason>,
    /// The redelivery delay to use if a commit fails because of a *partial send*, which is a
    /// rejected send that may already have reached some subscribers.
    partial_send_delay: Option<Duration>,
    /// Whether the owner is committing a batch, whose messages lose no attempt if the commit fails.
    is_committing_batch: bool,
    /// The deliveries that belong to each incomplete XA branch. `None` unless this is an
    /// [`XaSession`].
    xa_branches: Option<LookupMap<Xid, Vec<transaction::Range>>>,
    /// Per-consumer state. A closed consumer's entry remains until its deliveries are settled.
    subscriptions: BTreeMap<SubscriptionId, DeliveryTracker>,
    /// The ids of the subscriptions that have unsettled deliveries.
    unsettled: NumberSet,
    anonymous_producer: Option<Arc<ProducerIdentity>>,
    async_producers: LookupMap<Destination, AsyncProducer>,
    /// The buffered sends, while a [`SendCapture`] exists.
    captured: Option<Vec<Arc<Message>>>,
    /// The open transaction's delayed messages, which the broker cannot schedule.
    delayed: Vec<Arc<Message>>,
    /// The highest sequence number that the anonymous producer has submitted.
    last_sequence: u64,
    turn_waits: TurnWaits,
    call_record: Option<CallRecord>,
}

impl Session {
    fn open(connection: &Arc<ConnectionInner>, id: SessionId, mode: AcknowledgeMode) -> Self {
        Self {
            inner: Arc::new(SessionInner {
                connection: Arc::clone(connection),
                id,
                mode,
                phase: AtomicU8::new(OPEN),
                handlers: Handlers::default(),
                calls: Calls::default(),
                redelivery_requests: AtomicU64::new(0),
                is_listener_running: AtomicBool::new(false),
                listener_lock: Arc::default(),
                owner: OnceLock::new(),
                input_keys: Mutex::default(),
                state: Mutex::default(),
            }),
            call: None,
        }
    }

    pub(super) fn from_inner(inner: &Arc<SessionInner>) -> Self {
        Self {
            inner: Arc::clone(inner),
            call: None,
        }
    }

    pub(super) fn downgrade(&self) -> Weak<SessionInner> {
        Arc::downgrade(&self.inner)
    }

    pub(super) fn inner(&self) -> &Arc<SessionInner> {
        &self.inner
    }

    /// Returns the acknowledgement mode.
    #[must_use]
    pub fn mode(&self) -> AcknowledgeMode {
        self.inner.mode
    }

    /// Returns `true` if sends and receives take effect only on [`Session::commit`].
    #[must_use]
    pub fn is_transacted(&self) -> bool {
        self.inner.mode == AcknowledgeMode::Transacted
    }

    /// Returns `true` until the session is closed or its connection is lost.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.inner().is_open() && self.connection().is_open()
    }

    /// Returns the connection that created this session.
    #[must_use]
    pub fn connection(&self) -> Connection {
        Connection::from_inner(&self.inner.connection)
    }

    /// Creates a producer for `destination`.
    ///
    /// If `destination` is `None`, the producer is *anonymous*, and each send must specify a
    /// destination. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed.
    pub async fn create_producer(
        &self,
        destination: Option<&Destination>,
    ) -> Result<Producer, JmsError> {
        self.inner.check_open("create_producer")?;
        let (identity, receipt) = self.inner.open_producer(destination);
        let producer = Producer::new(self.clone(), identity, destination.cloned());
        receipt.await?;
        Ok(producer)
    }

    /// Sends a message to `destination`, without the need to create a producer.
    ///
    /// The send uses the session's built-in anonymous producer, and behaves like
    /// [`Producer::send`].
    ///
    /// # Errors
    /// See [`Producer::send`].
    pub async fn send(
        &self,
        destination: &Destination,
        message: &Message,
        options: &SendOptions,
    ) -> Result<MessageId, JmsError> {
        self.send_owned(destination, message.clone(), options).await
    }

    /// Acknowledges all messages received by this session, including messages from consumers that
    /// are now closed.
    ///
    /// - `Client`, `Individual`: waits until the acknowledgement has taken effect.
    /// - `Auto`, `DupsOk`: only flushes batched acknowledgements.
    /// - `Transacted`: does nothing.
    ///
    /// A listener that can return a reply holds back the ack of its own message, as it does for
    /// [`Delivery::acknowledge`].
    ///
    /// Once the future has been polled, dropping it does not cancel the acknowledgement.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed.
    pub async fn acknowledge(&self) -> Result<(), JmsError> {
        self.inner.check_usable("acknowledge")?;
        self.inner.check_not_capturing("acknowledge")?;
        self.inner.take_turn("acknowledge", Access::Use).await?;
        confirm_all(match self.inner.mode {
            AcknowledgeMode::Client | AcknowledgeMode::Individual => {
                self.inner.hold_ack(&|_| true);
                self.inner.settle_all(&AckKind::Standard, None)
            }
            AcknowledgeMode::Auto | AcknowledgeMode::DupsOk => self.inner.flush_acks(),
            AcknowledgeMode::Transacted => Vec::new(),
        })
        .await
    }

    /// Redelivers all unacknowledged messages after the redelivery delay (JMS `Session.recover`).
    ///
    /// Batched acks are flushed first. If a listener calls this method, the message that the
    /// listener is handling is redelivered too.
    ///
    /// Once the future has been polled, dropping it does not cancel the recovery.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed or transacted.
    pub async fn recover(&self) -> Result<(), JmsError> {
        self.inner.check_usable("recover")?;
        if self.is_transacted() {
            return Err(JmsError::IllegalState {
                operation: "recover",
                reason: "the session is transacted; roll back instead".to_owned(),
            });
        }

        self.inner.take_turn("recover", Access::Undo).await?;
        let mut receipts = self.inner.flush_acks();
        let cause = Cause::failure("the session was recovered");
        receipts.extend(
            self.inner
                .settle_all(&AckKind::Redelivered { delay: None, cause }, None),
        );
        confirm_all(receipts).await
    }

    /// Returns all unsettled messages to the broker for immediate redelivery.
    ///
    /// Their current delivery attempts do not count towards the redelivery limit. A transacted
    /// session also discards its uncommitted sends.
    ///
    /// Once the future has been polled, dropping it does not cancel the operation.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed.
    pub async fn requeue(&self) -> Result<(), JmsError> {
        self.inner.check_usable("requeue")?;
        self.take_turn_in_call("requeue", Access::Undo).await?;
        let cause = Cause {
            kind: CauseKind::Resource,
            ..Cause::failure("the session requeued the message")
        };
        self.inner.requeue(cause, Duration::ZERO).await
    }

    /// Commits all sends and receives since the last commit or rollback.
    ///
    /// The commit is always atomic. However, the caller cannot tell whether the commit succeeded if
    /// the future is dropped or the
    /// [connection is lost](crate::provider::ProviderError::ends_connection) before the broker
    /// responds. A `failover:` connection reports the latter case as
    /// [`CommitInDoubt`](crate::provider::ProviderError::CommitInDoubt).
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed or not transacted, or
    /// [`JmsError::TransactionRolledBack`] if the transaction was rolled back instead.
    pub async fn commit(&self) -> Result<(), JmsError> {
        self.inner.check_transacted("commit")?;
        self.inner.check_not_capturing("commit")?;

        // `take_turn` submits the sends that the session's owner has held back. If the broker
        // rejects such a send, the transaction becomes rollback-only, and the commit below reports
        // the failure.
        if let Err(error) = self.take_turn_in_call("commit", Access::Use).await
            && self.inner.state.lock().rollback_only.is_none()
        {
            return Err(error);
        }
        self.inner.check_call("commit", self.calling())?;

        if !self.inner.state.lock().delayed.is_empty() {
            return Box::pin(self.inner.commit_with_delayed()).await;
        }
        self.inner.commit().await
    }

    /// Rolls back the transaction: discards its sends and releases its received messages for
    /// redelivery.
    ///
    /// Dropping the future after its first poll does not cancel the rollback.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed or not transacted.
    pub async fn rollback(&self) -> Result<(), JmsError> {
        self.inner.check_transacted("rollback")?;
        self.take_turn_in_call("rollback", Access::Undo).await?;
        let cause = Cause::failure("the transaction was rolled back");
        self.inner.rollback(cause).await
    }

    /// Waits for running handlers, then closes the session and its producers and consumers.
    ///
    /// Rolls back any open transaction. Does nothing if already closed.
    ///
    /// If one of the session's handlers calls this method, the call returns immediately and the
    /// session closes after the handler returns.
    ///
    /// # Errors
    /// Fails if the broker does not confirm the close.
    pub async fn close(&self) -> Result<(), JmsError> {
        if self.inner.handlers.is_current() {
            self.inner.begin_close();
            let inner = Arc::clone(&self.inner);
            tokio::spawn(async move { inner.close().await });
            return Ok(());
        }
        self.inner.close().await
    }
}

/// The methods of [`Session`] that only Corriere's own crates call.
#[ext(SessionInternals)]
pub impl Session {
    /// Dead-letters a stored retry, which is a failed message that has waited in a database instead
    /// of the broker. See [`Command::DeadLetter`].
    ///
    /// # Errors
    /// Fails if the broker refuses the dead letter.
    async fn dead_letter(
        &self,
        subscribed: Destination,
        subscriber: Subscriber,
        message: Arc<Message>,
        cause: Cause,
        failures: u32,
    ) -> Result<(), JmsError> {
        self.inner().check_open("dead_letter")?;
        let letter = DeadLetter {
            session: self.inner().id,
            subscribed,
            subscriber,
            message,
            cause,
            failures,
        };
        self.inner()
            .connection()
            .submit(Command::DeadLetter(Box::new(letter)))
            .await?;
        Ok(())
    }

    /// Returns `true` if `other` is a handle to the same session.
    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Sends a message like [`Session::send`], but without copying it.
    ///
    /// # Errors
    /// See [`Producer::send`].
    fn send_owned(
        &self,
        destination: &Destination,
        message: impl Into<Arc<Message>>,
        options: &SendOptions,
    ) -> impl Future<Output = Result<MessageId, JmsError>> {
        // This is not an `async fn`, because the generated state machine would have to store the
        // message.
        self.inner
            .send(self.calling(), None, destination, message.into(), options)
    }

    /// Returns the number of times that this session has requested redelivery, including rollbacks.
    ///
    /// A listener container uses this number to detect that a handler has already requested
    /// redelivery of the current message.
    fn redelivery_requests(&self) -> u64 {
        self.inner.redelivery_requests.load(Ordering::Relaxed)
    }

    /// Names the [deduplication keys](crate::identity::of) that the listener will store if the
    /// current handler call succeeds. No message that the handler sends will have one of them.
    fn set_input_keys(&self, keys: Vec<String>) {
        *self.inner.input_keys.lock() = keys;
    }
}

pub(super) async fn confirm_all(receipts: Vec<Receipt>) -> Result<(), JmsError> {
    for receipt in receipts {
        receipt.await?;
    }
    Ok(())
}

impl SessionInner {
    pub(super) fn connection(&self) -> &Arc<ConnectionInner> {
        &self.connection
    }

    /// Releases all unsettled messages for immediate redelivery, and rolls back the transaction, if
    /// any.
    async fn requeue(&self, cause: Cause, delay: Duration) -> Result<(), JmsError> {
        let kind = AckKind::Redelivered {
            delay: Some(delay),
            cause: cause.clone(),
        };
        let receipts = self.settle_all(&kind, None);
        if self.mode == AcknowledgeMode::Transacted {
            self.rollback(cause).await?;
        }
        confirm_all(receipts).await
    }

    pub(super) fn mode(&self) -> AcknowledgeMode {
        self.mode
    }

    fn handlers(&self) -> &Handlers {
        &self.handlers
    }

    fn listener_lock(&self) -> Arc<ListenerLock> {
        Arc::clone(&self.listener_lock)
    }

    pub(super) fn is_open(&self) -> bool {
        self.phase.load(Ordering::Acquire) == OPEN
    }

    /// Returns an error if the session is closing or closed. Operations that start new work, such
    /// as creating a producer, call this first.
    pub(super) fn check_open(&self, operation: &'static str) -> Result<(), JmsError> {
        if self.is_open() {
            self.connection.check_open(operation)
        } else {
            Err(JmsError::closed(operation, "session"))
        }
    }

    /// Returns an error if the session is closed.
    ///
    /// Unlike `check_open`, this succeeds while the session is closing, so that running handlers
    /// can still send and acknowledge.
    #[inline]
    pub(super) fn check_usable(&self, operation: &'static str) -> Result<(), JmsError> {
        if self.phase.load(Ordering::Acquire) == CLOSED {
            return Err(JmsError::closed(operation, "session"));
        }
        self.connection.check_open(operation)
    }

    fn check_transacted(&self, operation: &'static str) -> Result<(), JmsError> {
        self.check_usable(operation)?;
        let reason = if self.mode != AcknowledgeMode::Transacted {
            "the session is not transacted"
        } else if self.state.lock().xa_branches.is_some() {
            "the transactions of an XA session are completed through `XaSession`"
        } else {
            return Ok(());
        };
        Err(JmsError::IllegalState {
            operation,
            reason: reason.to_owned(),
        })
    }
}

/// What an operation does with the session of the running handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The operation only has to come after the sends and replies that the handlers of earlier
    /// messages have made. An example is a send on another session.
    Follow,
    /// The operation sends, settles or commits through the session. If the session's owner has held
    /// back any of the handler's sends, those sends are submitted first.
    Use,
    /// The operation rolls back or releases a message. It therefore discards the sends that the
    /// session's owner has held back.
    Undo,
}
