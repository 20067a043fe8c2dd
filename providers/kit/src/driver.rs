//! The traits that a provider implements.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::CursorInternals;
use corriere_core::provider::{Capability, Cursor, Lease, ProviderError, SubscriptionKind};
use corriere_core::{Destination, Message, RedeliveryPolicy};
use tokio::time::Instant;

use crate::context::Context;
use crate::subscription::Subscription;
use crate::window::{Incoming, Window};

/// The address of a broker, and what is known about the broker without connecting.
#[async_trait]
pub trait Driver: Debug + Send + Sync + 'static {
    /// The connection type.
    type Link: Link;

    /// The broker's name in errors and logs, such as `RabbitMQ`.
    const NAME: &'static str;

    /// The optional features that the broker supports.
    ///
    /// The kit rejects any use of a feature that is missing from this list. It adds the features
    /// that it implements without the broker's help, such as the acknowledgement modes.
    ///
    /// With [`Capability::Selectors`], the kit filters topic subscriptions in the client. It always
    /// rejects a selector on a queue.
    const CAPABILITIES: &'static [Capability];

    /// The number of messages that each worker of a listener prefetches, unless the listener sets
    /// `prefetch`.
    ///
    /// With `None`, the number adapts to the handler's speed, so [`Window::prefetch`] keeps
    /// changing. Default: `Some(250)`.
    const PREFETCH: Option<u32> = Some(250);

    /// Whether the broker may drop a message that consumers requeue too often.
    ///
    /// If `true`, a listener's prefetch starts at 1. It grows to [`Self::PREFETCH`] while the
    /// handler succeeds quickly. See also [`Receiver::keeps_messages`]. Default: `false`.
    const LIMITS_RETURNS: bool = false;

    /// Whether the last acknowledgements before a close can take seconds.
    ///
    /// If `true`, a stopping listener waits for these acknowledgements until its `shutdown_timeout`
    /// expires. Default: `false`.
    const CLOSES_SLOWLY: bool = false;

    /// Whether a queue can drop messages until its first consumer has subscribed.
    ///
    /// If `true`, startup waits for the listeners of queues, as it does for those of topics.
    /// Default: `false`.
    const QUEUES_MAY_NEED_CONSUMERS: bool = false;

    /// Whether the receiver implements [`Receiver::reject`]. Default: `false`.
    const HAS_DEAD_LETTER_EXCHANGES: bool = false;

    /// Whether a producer or a listener's worker may publish a [`Batch`] before its previous batch
    /// is confirmed.
    ///
    /// Set this to `false` if a later batch can overtake a batch that the link has to send again.
    /// Default: `true`.
    const CAN_PIPELINE_OUTPUTS: bool = true;

    /// The property by which the broker recognises a repeated send, and which consumers do not see.
    ///
    /// An outbox gives it the same value in each attempt to publish a row. Default: `None`.
    const SEND_ID_PROPERTY: Option<&'static str> = None;

    /// Whether a receiver can consume all queues that match a wildcard. Default: `false`.
    const HAS_WILDCARD_QUEUES: bool = false;

    /// The size in bytes of the largest message that a server with default settings accepts.
    ///
    /// Set this if the client cannot learn the server's real limit. The value is enforced only in a
    /// `#[corriere::test]`. Default: `None`.
    const DEFAULT_MAX_BYTES: Option<usize> = None;

    /// Checks a destination's name.
    ///
    /// The kit calls this method at startup, and before each send and subscription. By then, it has
    /// already rejected composite destinations, virtual and advisory topics, consumer priorities
    /// and unsupported wildcards.
    ///
    /// # Errors
    /// Returns [`ProviderError::InvalidDestination`] if the broker cannot represent the name.
    fn check_destination(&self, _destination: &Destination) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a listener's `consumer_group` and `start_position`.
    ///
    /// This method is called at startup, even for a listener that has neither setting. It is also
    /// called before each subscription that has one of the settings. Override it if the receiver
    /// supports [`Subscription::cursor`].
    ///
    /// # Errors
    /// Returns a text that says why the settings are refused, and how to fix them. The default
    /// implementation refuses both settings.
    fn check_cursor(&self, _destination: &Destination, cursor: &Cursor) -> Result<(), String> {
        if cursor.is_default() {
            Ok(())
        } else {
            Err(cursor.refusal())
        }
    }

    /// Returns the name of the consumer group that a consumer belongs to.
    ///
    /// Override this method if every queue of the broker is a log that each consumer group reads
    /// independently. In that case, override [`Link::consumer_group`] too.
    fn consumer_group(
        &self,
        _destination: &Destination,
        _kind: &SubscriptionKind,
        _client_id: Option<&str>,
        _cursor: &Cursor,
    ) -> Option<String> {
        None
    }

    /// Checks a message that an outbox will send later, without connecting to the broker.
    ///
    /// Apply the same checks as [`Link::encode`]. The message will get more headers before it is
    /// sent, so add `spare_bytes` to its size. The kit has already checked the destination, and
    /// that the message uses only supported capabilities.
    ///
    /// # Errors
    /// Fails if the broker could never accept the message. The sender's transaction then does not
    /// commit.
    fn check_message(
        &self,
        _destination: &Destination,
        _message: &Message,
        _spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a listener's redelivery policy at startup.
    ///
    /// A failed message stays unacknowledged during the policy's delays.
    ///
    /// # Errors
    /// Fails if the broker would take the message back before the delays have ended. The error says
    /// what is wrong, and how to fix it.
    fn check_redelivery(&self, _policy: &RedeliveryPolicy) -> Result<(), String> {
        Ok(())
    }

    /// Returns the lease, if the broker can take messages back without closing the connection.
    ///
    /// A listener whose batch could linger for that long is refused at startup.
    fn lease(&self) -> Option<Lease> {
        None
    }

    /// Returns the reason why the broker is blocking this process's sends, or `None` if it is not.
    ///
    /// An alarm makes the health status degraded. This method must not do I/O.
    fn alarm(&self) -> Option<String> {
        None
    }

    /// Connects to the broker, and logs in with [`Context::options`].
    ///
    /// Dropping the future must not leak a connection.
    ///
    /// # Errors
    /// Returns [`ProviderError::Unreachable`] if a retry may help, or [`ProviderError::Security`]
    /// if access is denied.
    async fn connect(&self, context: Arc<Context>) -> Result<Self::Link, ProviderError>;
}

/// A connection to a broker.
///
/// If a link is dropped without a call to [`Self::close`], this must look like a crash to the
/// broker.
///
/// One task calls [`Self::publish`]. These calls can overlap, but only for batches that have no
/// destination in common. Another task calls the other async methods, one call at a time.
///
/// An error fails only the operation that returned it. The exception is
/// [`ProviderError::ConnectionLost`], which ends the connection. The application then opens a new
/// connection.
#[async_trait]
pub trait Link: Send + Sync + 'static {
    /// An encoded message with its destination.
    type Record: Send + 'static;
    /// The consumer type.
    type Receiver: Receiver;

    /// Whether the broker applies either all records of a [`Batch`] or none of them.
    ///
    /// The records include the acknowledgements from [`Self::encode_ack`].
    ///
    /// If `true`, the link itself must apply the batch's deadline to its [`Confirm`]. When the
    /// outcome of a commit is unknown, the link must find out what happened, or else return
    /// [`ProviderError::ConnectionLost`]. Default: `false`.
    const HAS_ATOMIC_COMMITS: bool = false;

    /// Encodes a message on the sender's task.
    ///
    /// # Errors
    /// Fails if the broker could never accept the message, for example because of its size.
    fn encode(
        &self,
        destination: &Destination,
        message: &Message,
    ) -> Result<Self::Record, ProviderError>;

    /// Encodes a dead letter.
    ///
    /// `letter` is a copy of the failed message with the `dlq*` properties added. Override this
    /// method to preserve parts of the original that a [`Message`] cannot represent, or to fit the
    /// dead letter into a size limit.
    ///
    /// # Errors
    /// If this method fails, the kit logs the error, leaves the original message unacknowledged,
    /// and tries again.
    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        _failed: Failed<'_, <Self::Receiver as Receiver>::Tag>,
    ) -> Result<Self::Record, ProviderError> {
        self.encode(destination, letter)
    }

    /// Encodes an acknowledgement that is part of a transaction.
    ///
    /// The kit calls this method only if the link [has atomic commits](Self::HAS_ATOMIC_COMMITS).
    /// Return `None` if the broker no longer needs the acknowledgement, for example because the
    /// message is already deleted. After the commit, the kit still passes the tag to
    /// [`Receiver::acknowledge`].
    fn encode_ack(&self, _tag: &<Self::Receiver as Receiver>::Tag) -> Option<Self::Record> {
        None
    }

    /// Starts to send the records of a batch, and returns a future for the broker's confirmation.
    ///
    /// First create any missing destination, if [`Context::check_creation`] allows it. Return as
    /// soon as the next batch can no longer overtake these records. Until this method has returned,
    /// the kit passes the link only batches for other destinations.
    ///
    /// One second after [`Batch::deadline`], the kit drops this method's future or the [`Confirm`].
    /// The exception is a link with [atomic commits](Self::HAS_ATOMIC_COMMITS), whose `Confirm` the
    /// kit keeps waiting for.
    ///
    /// # Errors
    /// Returns [`ProviderError::ResourceExhausted`] if waiting may help. The error can come from
    /// this method or from the [`Confirm`]. If the sender is a listener, this error does not use up
    /// a delivery attempt of the message that the listener is handling. Return
    /// [`ProviderError::PartialSend`] instead if some subscribers may have received the message.
    ///
    /// During an outage, return `ResourceExhausted` or [`ProviderError::ConnectionLost`], because
    /// any other error counts as a failure of the message.
    async fn publish(&self, batch: Batch<Self::Record>) -> Result<Confirm, ProviderError>;

    /// Opens a receiver for a queue or subscription, which it creates first if necessary.
    ///
    /// A subscription must receive every message that is sent after this method has returned.
    ///
    /// On one connection, all consumers of the same queue or named subscription share one receiver.
    /// The kit closes that receiver before it opens another for the same queue or subscription.
    ///
    /// # Errors
    /// Returns [`Context::subscription_in_use`] if the subscription already exists for a different
    /// topic and cannot be replaced.
    async fn subscribe(&self, subscription: &Subscription)
    -> Result<Self::Receiver, ProviderError>;

    /// Takes a snapshot of a queue, so that its messages can be read without consuming them.
    ///
    /// Override this method if the driver declares [`Capability::Browse`].
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn browse(&self, _queue: &Destination) -> Result<Box<dyn Browser>, ProviderError> {
        Err(ProviderError::Unsupported(Capability::Browse))
    }

    /// Removes a browsed message, unless it is already gone or a consumer has it.
    ///
    /// Override this method if the driver declares [`Capability::RemoveBrowsed`]. The browser must
    /// then put the `position` into each message's native record.
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn remove_browsed(
        &self,
        _queue: &Destination,
        _position: u64,
    ) -> Result<(), ProviderError> {
        Err(ProviderError::Unsupported(Capability::RemoveBrowsed))
    }

    /// Calls [`Self::remove_browsed`] for each position. Override this method instead if the broker
    /// can remove many messages with one request.
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn remove_all_browsed(
        &self,
        queue: &Destination,
        positions: &[u64],
    ) -> Result<(), ProviderError> {
        for &position in positions {
            self.remove_browsed(queue, position).await?;
        }
        Ok(())
    }

    /// Returns the number of messages in `queue` that `group` has not consumed yet.
    ///
    /// This method must not create the queue. An application can retry its dead letters only if the
    /// link implements this method or [`Self::browse`].
    ///
    /// # Errors
    /// Fails if the broker rejects the request. A missing queue is not an error, and counts as
    /// empty.
    async fn count(
        &self,
        _queue: &Destination,
        _group: Option<&str>,
    ) -> Result<u64, ProviderError> {
        Err(ProviderError::Unsupported(Capability::Browse))
    }

    /// Returns the topics that the durable subscription `kind` has had, oldest first and ending
    /// with its current topic. The subscriber has `topic`, and `client_id` if `kind` is unshared.
    ///
    /// Override this method if a listener can change the topic of a subscription. The listener then
    /// finds its earlier dead letters. The default is `None`, for a broker without such a history.
    ///
    /// # Errors
    /// Fails if the broker rejects the request. A missing subscription is not an error, and has no
    /// topics.
    async fn list_topics(
        &self,
        _kind: &SubscriptionKind,
        _client_id: Option<&str>,
        _topic: &Destination,
    ) -> Result<Option<Vec<Destination>>, ProviderError> {
        Ok(None)
    }

    /// Returns the consumer group to record in the dead letters of `subscription`.
    ///
    /// The default implementation returns the group that the subscription has asked for.
    fn consumer_group(&self, subscription: &Subscription) -> Option<String> {
        subscription.cursor.group.as_deref().map(str::to_owned)
    }

    /// Deletes a durable subscription that this connection is not using.
    ///
    /// # Errors
    /// Returns [`Context::unknown_subscription`] or [`Context::subscription_in_use`].
    async fn unsubscribe(&self, _kind: &SubscriptionKind) -> Result<(), ProviderError> {
        Err(ProviderError::Unsupported(Capability::DurableSubscriptions))
    }

    /// Creates a temporary destination, and returns it.
    ///
    /// Keep the proposed name if the provider is used with `failover:`, which recreates the
    /// destination under that name.
    ///
    /// # Errors
    /// Fails if the broker rejects the destination.
    async fn create_temporary(&self, proposed: Destination) -> Result<Destination, ProviderError> {
        Ok(proposed)
    }

    /// Deletes a temporary destination of this connection that has no open consumers.
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn delete_temporary(&self, _destination: &Destination) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Returns `false` while the broker does not answer.
    ///
    /// Override this method if the link waits for an outage to end instead of calling
    /// [`Context::fail`]. The readiness check calls this method, which must not do I/O.
    fn is_responsive(&self) -> bool {
        true
    }

    /// Deletes the remaining temporary destinations, and disconnects.
    ///
    /// The kit calls this method after all receivers have been closed and all batches have
    /// completed.
    async fn close(&self) {}
}

/// The failed message that a dead letter is made from.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failed<'a, Tag> {
    /// The message as it was received.
    pub message: &'a Arc<Message>,
    /// The destination that the message's consumer subscribed to, which may have wildcards.
    pub subscribed: &'a Destination,
    /// The receiver's tag for the message.
    ///
    /// The tag is `None` for a stored retry. Such a message has waited for its last attempt in the
    /// application's database, so the broker no longer has it.
    pub tag: Option<&'a Tag>,
}

/// The messages that a queue had when [`Link::browse`] was called.
#[async_trait]
pub trait Browser: Send + 'static {
    /// Returns the next few messages of the snapshot that still exist.
    ///
    /// The messages are in delivery order, and have their delivery counts set. Return an empty page
    /// only at the end of the snapshot.
    ///
    /// # Errors
    /// An error ends the browser.
    async fn next_page(&mut self) -> Result<Vec<Message>, ProviderError>;
}

/// One message, or the messages of one transaction.
#[derive(Debug)]
#[non_exhaustive]
pub struct Batch<R> {
    /// The messages in the order in which they were sent, followed by the records from
    /// [`Link::encode_ack`]. The list is never empty.
    pub records: Vec<R>,
    /// The time at which the send timeout ends.
    pub deadline: Instant,
    /// Whether the batch is a transaction. A deleted temporary destination must not make a
    /// transaction fail.
    pub is_transaction: bool,
}

/// A future that completes when the broker has stored every record of a [`Batch`].
pub type Confirm = Pin<Box<dyn Future<Output = Result<(), ProviderError>> + Send>>;

/// A consumer of one queue or subscription on the broker.
///
/// A receiver fetches messages for the *local consumers*, which are the application's consumers of
/// that queue or subscription on this connection. Each worker of a listener is such a consumer.
///
/// One task owns the receiver and repeats these steps:
///
/// 1. It waits for [`Self::receive`], a command of the application or a timer.
/// 2. It dispatches the messages in the [`Window`] to the local consumers.
/// 3. It calls [`Self::acknowledge`], [`Self::retry_later`], [`Self::extend`] and [`Self::release`]
///    as needed.
/// 4. It calls [`Self::adjust`], and then confirms the application's commands.
///
/// While the connection lasts, `receive` is the only method whose future the kit cancels.
///
/// # Errors
/// An error from any method ends the connection, so that the broker redelivers the unacknowledged
/// messages. There is one exception. Before the first message has arrived, an error other than
/// [`ProviderError::ConnectionLost`] ends only the local consumers.
#[async_trait]
pub trait Receiver: Send + 'static {
    /// The value that identifies a message to the broker, such as a delivery tag or an offset.
    ///
    /// The provider needs the tag to *settle* the message, that is, to acknowledge, reject or
    /// return it.
    type Tag: Send + Sync + 'static;

    /// Whether the broker stores each message's attempts and redelivery delay, so that they survive
    /// this process.
    ///
    /// If `true`, the kit calls [`Self::record_attempt`]. It also calls [`Self::postpone`] instead
    /// of [`Self::retry_later`]. Default: `false`.
    const STORES_ATTEMPTS: bool = false;

    /// Whether the receiver calls [`Health::confirm`](crate::Health::confirm) every few seconds,
    /// even while the window is full.
    ///
    /// If `true`, the listener is reported as down after 10 s without a confirmation. After 30 s
    /// without any answer from the broker, the kit ends the connection.
    ///
    /// Set this to `true` unless the client library notices every way in which a consumer can
    /// stall. Default: `false`.
    const CONFIRMS_HEALTH: bool = false;

    /// How long the kit keeps messages that no local consumer needs, before it returns them to the
    /// broker.
    ///
    /// The delay lets the handler of a closed consumer finish. It also lets a worker reopen its
    /// consumer without requeuing the messages. Default: 5 s.
    const SURPLUS_LINGER: Duration = Duration::from_secs(5);

    /// How long an acknowledgement that nobody awaits may wait for the next pull of a consumer
    /// without a prefetch. Set it if one request can carry both. Default: `None`.
    const ACK_LINGER: Option<Duration> = None;

    /// Waits for messages, and pushes them into `window`.
    ///
    /// The method may also return without a message, to make the kit call [`Self::adjust`]. It must
    /// be cancel safe.
    ///
    /// The kit also calls this method while [`Window::room`] is 0, so that the receiver can serve
    /// its connection. The receiver must then stop asking the broker for more messages. It may
    /// still push the messages that were already on their way.
    async fn receive(&mut self, window: &mut Window<Self::Tag>) -> Result<(), ProviderError>;

    /// Pushes the messages that the broker has now, without waiting for new messages.
    ///
    /// Stop when [`Window::has_demand`] returns `false`.
    ///
    /// The kit calls this method when the application receives without waiting, and when a receive
    /// timeout expires. It also calls this method before it gives a postponed message to a consumer
    /// that has no prefetch, to see whether another message is waiting.
    async fn drain(&mut self, window: &mut Window<Self::Tag>) -> Result<(), ProviderError>;

    /// Removes messages from the broker after they have been consumed or dead-lettered.
    ///
    /// The tags can come in any order. The receiver may send the acknowledgements later, but must
    /// send them before [`Self::close`] returns.
    async fn acknowledge(
        &mut self,
        tags: Vec<Self::Tag>,
        window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError>;

    /// Removes one consumed message, and waits until the broker has stored the acknowledgement.
    ///
    /// Returns `false` if the broker did not confirm the acknowledgement. The application's call
    /// then fails, but the connection stays open. Override this method if the driver declares
    /// [`Capability::DurableAcknowledge`].
    async fn acknowledge_durably(
        &mut self,
        tag: Self::Tag,
        window: &mut Window<Self::Tag>,
    ) -> Result<bool, ProviderError> {
        self.acknowledge(vec![tag], window).await?;
        Ok(false)
    }

    /// Makes the broker dead-letter a message according to the broker's own rules.
    ///
    /// The kit calls this method for a listener that sets `use_dead_letter_exchange`.
    async fn reject(
        &mut self,
        _tag: Self::Tag,
        _window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError> {
        Err(ProviderError::Unsupported(Capability::BrokerRedelivery))
    }

    /// Returns `true` if a listener should keep its messages until it stops.
    ///
    /// This is for a broker that limits how often a message may be requeued (see
    /// [`Driver::LIMITS_RETURNS`]). The kit then does not release the messages when the listener is
    /// paused or its circuit breaker opens. Default: `false`.
    fn keeps_messages(&self) -> bool {
        false
    }

    /// Returns messages to the broker because no local consumer wants them.
    ///
    /// The oldest message comes first. The [`failures`](Incoming::failures) of each message are up
    /// to date.
    async fn release(
        &mut self,
        messages: Vec<Incoming<Self::Tag>>,
        window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError>;

    /// Does work that must not be cancelled, such as requesting messages, pausing or committing
    /// offsets.
    async fn adjust(&mut self, _window: &mut Window<Self::Tag>) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Returns `true` if the receiver has reserved more at the broker than the local consumers
    /// need.
    ///
    /// The kit calls [`Self::release`] when the surplus has lasted for [`Self::SURPLUS_LINGER`], or
    /// when the last consumer ends. It makes that call even if it has no messages to release.
    /// Default: `false`.
    fn has_surplus(&self, _window: &Window<Self::Tag>) -> bool {
        false
    }

    /// Returns `true` if an open receiver keeps other processes from getting messages, as the owner
    /// of a partition does.
    ///
    /// The kit closes such a receiver together with its last consumer. Any other receiver stays
    /// open while messages wait for their redelivery. Default: `false`.
    fn blocks_others(&self) -> bool {
        false
    }

    /// Returns `true` while the receiver itself holds messages back, in order to find a message
    /// that crashes the process.
    ///
    /// During that time, the listener reports that it is held back. Default: `false`.
    fn is_isolating(&self) -> bool {
        false
    }

    /// Returns `true` if the receiver should stay open although it has no consumers.
    ///
    /// This helps if opening a receiver is slow, because a template may soon receive again. The kit
    /// calls this method again each time that [`Self::receive`] returns. Default: `false`.
    fn lingers(&self) -> bool {
        false
    }

    /// Asks the broker to count a delivery, and to redeliver the message after `delay`.
    ///
    /// Returns `false` if the broker cannot do that. The message then waits in the window.
    ///
    /// The kit calls this method only if all of these conditions hold:
    ///
    /// - The failure counts as an attempt.
    /// - The message has no ordering key.
    /// - No other message has to wait for this message.
    async fn retry_later(
        &mut self,
        _tag: &Self::Tag,
        _delay: Duration,
    ) -> Result<bool, ProviderError> {
        Ok(false)
    }

    /// Records the state of a message that stays in the window.
    ///
    /// The next call to [`Self::adjust`] must store that state at the broker. If `is_running` is
    /// `false`, the message has failed. If it is `true`, the message is being redelivered, and its
    /// handler starts after that call to `adjust`.
    fn record_attempt(&mut self, _message: &Incoming<Self::Tag>, _is_running: bool) {}

    /// Returns a failed message to the broker, where it waits until its
    /// [`retry_at`](Incoming::retry_at).
    ///
    /// Until then, the broker must hold back the messages with the same ordering key. If such
    /// messages are already in the window, the kit passes them to [`Self::release`] before the next
    /// [`Self::adjust`].
    fn postpone(&mut self, _message: Incoming<Self::Tag>) {}

    /// Returns the time between calls to [`Self::extend`], or `None` if the broker has no
    /// acknowledgement timeout.
    fn extend_interval(&self) -> Option<Duration> {
        None
    }

    /// Restarts the acknowledgement timeout of every message that the kit holds.
    async fn extend(&mut self, _tags: Vec<&Self::Tag>) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Sends the outstanding acknowledgements, returns the `unsettled` messages to the broker, and
    /// stops consuming.
    ///
    /// If the subscription is [private](Subscription::is_private), this method also deletes it.
    async fn close(&mut self, unsettled: Vec<Incoming<Self::Tag>>) -> Result<(), ProviderError>;
}
