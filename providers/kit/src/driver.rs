//! The traits that a provider implements.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::internal::CursorInternals;
use corriere_core::provider::{Capability, Cursor, ProviderError, SubscriptionKind};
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

    /// The features that depend on the broker. The kit rejects the use of any that are missing, and adds those that
    /// it implements alone, such as the acknowledgement modes. With [`Capability::Selectors`], the kit filters topic
    /// subscriptions in the client. It always rejects a selector on a queue.
    const CAPABILITIES: &'static [Capability];

    /// The number of messages that each worker of a listener prefetches, unless the listener sets `prefetch`. With
    /// `None`, the number adapts to the handler's speed, so [`Window::prefetch`] keeps changing.
    const PREFETCH: Option<u32> = Some(250);

    /// Whether the broker may drop a message that is returned too often. A listener's prefetch then starts at 1, and grows
    /// to [`Self::PREFETCH`] with fast successes. See also [`Receiver::keeps_messages`]. Default: `false`.
    const LIMITS_RETURNS: bool = false;

    /// Whether the last acknowledgements can take seconds. A stopping listener then waits for them until its
    /// `shutdown_timeout`. Default: `false`.
    const CLOSES_SLOWLY: bool = false;

    /// Whether the receiver implements [`Receiver::reject`]. Default: `false`.
    const HAS_DEAD_LETTER_EXCHANGES: bool = false;

    /// Whether a producer or a listener's worker may publish a [`Batch`] before its previous one is confirmed. Set it
    /// to `false` if a later batch can overtake one that the link has to repeat. Default: `true`.
    const CAN_PIPELINE_OUTPUTS: bool = true;

    /// Whether a receiver can consume all queues that match a wildcard. Default: `false`.
    const HAS_WILDCARD_QUEUES: bool = false;

    /// The size of the largest message that a server with default settings accepts, if the client cannot learn the
    /// real limit. Only a `#[corriere::test]` applies it. Default: `None`.
    const DEFAULT_MAX_BYTES: Option<usize> = None;

    /// Checks a destination's name at startup, and before each send and subscription. The kit has already rejected
    /// composite destinations, virtual and advisory topics, consumer priorities and unsupported wildcards.
    ///
    /// # Errors
    /// Returns [`ProviderError::InvalidDestination`] if the broker cannot represent the name.
    fn check_destination(&self, _destination: &Destination) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a listener's `consumer_group` and `start_position` at startup, even if it has neither, and before each
    /// subscription that has one. Override this method if the receiver follows [`Subscription::cursor`].
    ///
    /// # Errors
    /// Returns the reason and the remedy. By default, both settings are refused.
    fn check_cursor(&self, _destination: &Destination, cursor: &Cursor) -> Result<(), String> {
        if cursor.is_default() { Ok(()) } else { Err(cursor.refusal()) }
    }

    /// Returns a consumer's group, if every queue of the broker is a log that each group reads for itself. Override
    /// [`Link::consumer_group`] too.
    fn consumer_group(
        &self,
        _destination: &Destination,
        _kind: &SubscriptionKind,
        _client_id: Option<&str>,
        _cursor: &Cursor,
    ) -> Option<String> {
        None
    }

    /// Checks, without a connection, a message that an outbox will send later. Apply the checks of [`Link::encode`], and
    /// allow for `spare_bytes` of headers that the message has yet to get. The kit has already checked the destination,
    /// and the use of capabilities.
    ///
    /// # Errors
    /// Fails if the broker could never accept the message. The sender's transaction then does not commit.
    fn check_message(
        &self,
        _destination: &Destination,
        _message: &Message,
        _spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a listener's redelivery policy at startup. A failed message stays unacknowledged during its delays.
    ///
    /// # Errors
    /// Returns the reason and the remedy if the broker would take the message back before then.
    fn check_redelivery(&self, _policy: &RedeliveryPolicy) -> Result<(), String> {
        Ok(())
    }

    /// Returns the reason why the broker is holding back this process's sends, which degrades its health. Must not do I/O.
    fn alarm(&self) -> Option<String> {
        None
    }

    /// Connects and logs in with [`Context::options`]. Dropping the future must not leak a connection.
    ///
    /// # Errors
    /// Returns [`ProviderError::Unreachable`] if a retry may help, or [`ProviderError::Security`].
    async fn connect(&self, context: Arc<Context>) -> Result<Self::Link, ProviderError>;
}

/// A connection to a broker. Dropping it without [`Self::close`] must look like a crash to the broker.
///
/// One task calls [`Self::publish`], and another calls the other async methods. Each makes one call at a time. An
/// error fails only its operation, except for [`ProviderError::ConnectionLost`], which ends the connection. The
/// application then opens a new one.
#[async_trait]
pub trait Link: Send + Sync + 'static {
    /// An encoded message with its destination.
    type Record: Send + 'static;
    /// The consumer type.
    type Receiver: Receiver;

    /// Whether the broker applies all records of a [`Batch`] or none, including those of [`Self::encode_ack`]. Such a
    /// link applies the deadline to its [`Confirm`] itself. It must find out an unknown outcome, or else report it as
    /// [`ProviderError::ConnectionLost`]. Default: `false`.
    const HAS_ATOMIC_COMMITS: bool = false;

    /// Encodes a message on the sender's task.
    ///
    /// # Errors
    /// Fails if the broker could never accept the message, for example because of its size.
    fn encode(&self, destination: &Destination, message: &Message) -> Result<Self::Record, ProviderError>;

    /// Encodes `letter`, a copy of a failed message with the `dlq*` properties. Override this method to preserve
    /// parts of the original that a [`Message`] cannot represent, or to fit the letter into a size limit.
    ///
    /// # Errors
    /// After an error, the kit logs it, leaves the original unacknowledged, and tries again.
    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        _failed: Failed<'_, <Self::Receiver as Receiver>::Tag>,
    ) -> Result<Self::Record, ProviderError> {
        self.encode(destination, letter)
    }

    /// Encodes a transaction's acknowledgement, if the link [has atomic commits](Self::HAS_ATOMIC_COMMITS). Returns `None`
    /// if there is nothing left to do. The receiver still gets the tag after the commit.
    fn encode_ack(&self, _tag: &<Self::Receiver as Receiver>::Tag) -> Option<Self::Record> {
        None
    }

    /// Creates the destinations as far as [`Context::check_creation`] allows, and starts to send the records. Returns as
    /// soon as the next batch cannot overtake them. Until then, the kit passes only batches for other destinations. It
    /// drops this future or the [`Confirm`] one second after [`Batch::deadline`].
    ///
    /// # Errors
    /// Returns [`ProviderError::ResourceExhausted`], here or from the [`Confirm`], if waiting may help. Such an error
    /// does not cost a listener's input a delivery attempt. Use it or [`ProviderError::ConnectionLost`] during an
    /// outage, because any other error counts as a failure of the message.
    async fn publish(&self, batch: Batch<Self::Record>) -> Result<Confirm, ProviderError>;

    /// Creates the queue or subscription if necessary, and opens it. A subscription must receive every message
    /// that is sent after this method has returned. The connection's consumers of one queue or named subscription
    /// share one receiver, and the kit closes it before it opens the next.
    ///
    /// # Errors
    /// Returns [`Context::subscription_in_use`] if the subscription has another topic and cannot be replaced.
    async fn subscribe(&self, subscription: &Subscription) -> Result<Self::Receiver, ProviderError>;

    /// Takes a snapshot of a queue. Override this method if the driver declares [`Capability::Browse`].
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn browse(&self, _queue: &Destination) -> Result<Box<dyn Browser>, ProviderError> {
        Err(ProviderError::Unsupported(Capability::Browse))
    }

    /// Removes a browsed message, unless it is gone or a consumer has it. Override this method if the driver declares
    /// [`Capability::RemoveBrowsed`], and let the browser put the `position` into each message's native record.
    ///
    /// # Errors
    /// Fails if the broker rejects the request.
    async fn remove_browsed(&self, _queue: &Destination, _position: u64) -> Result<(), ProviderError> {
        Err(ProviderError::Unsupported(Capability::RemoveBrowsed))
    }

    /// Returns the number of messages in `queue` that `group` has yet to consume, without creating the queue. An
    /// application needs this method or a browser to retry its dead letters.
    ///
    /// # Errors
    /// Fails if the broker rejects the request. A missing queue is empty.
    async fn count(&self, _queue: &Destination, _group: Option<&str>) -> Result<u64, ProviderError> {
        Err(ProviderError::Unsupported(Capability::Browse))
    }

    /// Returns the group that the dead letters of `subscription` name. Default: the one that it has asked for.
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

    /// Creates a temporary destination, and returns it. Keep the proposed name if the provider is used with
    /// `failover:`, which recreates the destination under that name.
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

    /// Returns `false` while the broker does not answer, if the link waits out outages instead of calling [`Context::fail`].
    /// The readiness check asks this. Must not do I/O.
    fn is_responsive(&self) -> bool {
        true
    }

    /// Deletes the remaining temporary destinations, and disconnects. All receivers have been closed, and all
    /// batches have completed.
    async fn close(&self) {}
}

/// The failed message that a dead letter is made from.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failed<'a, Tag> {
    /// The message as it was received.
    pub message: &'a Arc<Message>,
    /// The destination of its consumer, which may have wildcards.
    pub subscribed: &'a Destination,
    /// The receiver's tag for the message, or `None` if the message has left the broker, and has waited for its last
    /// attempt in a data source.
    pub tag: Option<&'a Tag>,
}

/// The messages that a queue had when [`Link::browse`] was called.
#[async_trait]
pub trait Browser: Send + 'static {
    /// Returns the next few messages that still exist, in delivery order and with their delivery counts. Returns none
    /// only at the end.
    ///
    /// # Errors
    /// An error ends the browser.
    async fn next_page(&mut self) -> Result<Vec<Message>, ProviderError>;
}

/// One message, or the messages of one transaction.
#[derive(Debug)]
#[non_exhaustive]
pub struct Batch<R> {
    /// The messages in the order of their sends, and then the records of [`Link::encode_ack`]. Never empty.
    pub records: Vec<R>,
    /// The time at which the send timeout ends.
    pub deadline: Instant,
    /// Whether the batch is a transaction, which must not fail because a temporary destination has been deleted.
    pub is_transaction: bool,
}

/// A future that completes when the broker has stored every record of a [`Batch`].
pub type Confirm = Pin<Box<dyn Future<Output = Result<(), ProviderError>> + Send>>;

/// A consumer of one queue or subscription on the broker.
///
/// One task owns the receiver and repeats these steps:
///
/// 1. It waits for [`Self::receive`], a command of the application or a timer.
/// 2. It dispatches the messages in the [`Window`] to the local consumers.
/// 3. It calls [`Self::acknowledge`], [`Self::retry_later`], [`Self::extend`] and [`Self::release`] as needed.
/// 4. It calls [`Self::adjust`], and then confirms the application's commands.
///
/// Only `receive` is ever cancelled, unless the connection ends.
///
/// # Errors
/// An error from any method ends the connection, so that the broker redelivers what was not acknowledged. Before the
/// first message, an error other than [`ProviderError::ConnectionLost`] ends only the local consumers.
#[async_trait]
pub trait Receiver: Send + 'static {
    /// What the provider needs to settle a message, such as a delivery tag or an offset.
    type Tag: Send + Sync + 'static;

    /// Whether the broker stores the attempts and the redelivery delay of each message, so that they survive this
    /// process. The kit then calls [`Self::record_attempt`], and [`Self::postpone`] instead of [`Self::retry_later`].
    /// Default: `false`.
    const STORES_ATTEMPTS: bool = false;

    /// Whether the receiver calls [`Health::confirm`](crate::Health::confirm) every few seconds, even while the window is
    /// full. After 10 s without that, its listener is down. After 30 s without an answer, the kit ends the connection. Set
    /// it unless the client library notices every way in which a consumer can stall. Default: `false`.
    const CONFIRMS_HEALTH: bool = false;

    /// How long the kit keeps messages that no local consumer needs. The delay lets a closed consumer's handler finish,
    /// and lets a worker reopen its consumer without a requeue. Default: 5 s.
    const SURPLUS_LINGER: Duration = Duration::from_secs(5);

    /// Waits for messages and pushes them into `window`, or returns without any to get [`Self::adjust`] called. Must
    /// be cancel safe.
    ///
    /// The kit also calls this method while [`Window::room`] is 0, so that the receiver can serve its connection.
    /// The receiver must then stop asking the broker for more, but may push what was already on its way.
    async fn receive(&mut self, window: &mut Window<Self::Tag>) -> Result<(), ProviderError>;

    /// Pushes the messages that the broker has now, until [`Window::has_demand`] is `false`. Does not wait for new
    /// messages. This implements a receive that does not wait, and the end of a receive timeout. The kit also calls it
    /// before a postponed message gets a pulling consumer's turn, to see whether another message is waiting.
    async fn drain(&mut self, window: &mut Window<Self::Tag>) -> Result<(), ProviderError>;

    /// Removes messages that have been consumed or dead-lettered, in any order. The receiver may send the
    /// acknowledgements later, but before [`Self::close`] returns.
    async fn acknowledge(
        &mut self,
        tags: Vec<Self::Tag>,
        window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError>;

    /// Removes one consumed message, and waits until the broker has stored the acknowledgement. Returns `false` if
    /// the broker did not confirm it, which fails the application's call but not the connection. Override this method
    /// if the driver declares [`Capability::DurableAcknowledge`].
    async fn acknowledge_durably(
        &mut self,
        tag: Self::Tag,
        window: &mut Window<Self::Tag>,
    ) -> Result<bool, ProviderError> {
        self.acknowledge(vec![tag], window).await?;
        Ok(false)
    }

    /// Makes the broker dead-letter a message by its own rules, for a listener with `use_dead_letter_exchange`.
    async fn reject(
        &mut self,
        _tag: Self::Tag,
        _window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError> {
        Err(ProviderError::Unsupported(Capability::BrokerRedelivery))
    }

    /// Returns `true` if a listener keeps its messages until it stops, because each return harms them. The kit then does
    /// not release them for a pause or an open circuit breaker.
    fn keeps_messages(&self) -> bool {
        false
    }

    /// Returns messages to the broker, oldest first, because no local consumer wants them. Their
    /// [`failures`](Incoming::failures) are up to date.
    async fn release(
        &mut self,
        messages: Vec<Incoming<Self::Tag>>,
        window: &mut Window<Self::Tag>,
    ) -> Result<(), ProviderError>;

    /// Does work that must not be cancelled, such as requesting messages, pausing or committing offsets.
    async fn adjust(&mut self, _window: &mut Window<Self::Tag>) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Returns `true` if the receiver has reserved more at the broker than the local consumers need. If that lasts
    /// for [`Self::SURPLUS_LINGER`], or the last consumer ends, the kit calls [`Self::release`], even with no messages.
    fn has_surplus(&self, _window: &Window<Self::Tag>) -> bool {
        false
    }

    /// Returns `true` if an open receiver keeps other processes from getting messages, as the owner of a partition
    /// does. The kit then closes it with its last consumer. Otherwise it stays open while redelivery delays run.
    fn blocks_others(&self) -> bool {
        false
    }

    /// Returns `true` while the receiver itself holds messages back, to find a message that crashes
    /// the process. The listener reports a hold meanwhile. Default: `false`.
    fn is_isolating(&self) -> bool {
        false
    }

    /// Returns `true` to stay open without consumers, because opening is slow and a template's next receive may
    /// follow. The kit asks again each time that [`Self::receive`] returns.
    fn lingers(&self) -> bool {
        false
    }

    /// Asks the broker to count a delivery and to redeliver the message after `delay`. Returns `false` if it cannot,
    /// in which case the message waits in the window. The kit offers only failures that count as an attempt, of
    /// messages that have no key and hold back no others.
    async fn retry_later(&mut self, _tag: &Self::Tag, _delay: Duration) -> Result<bool, ProviderError> {
        Ok(false)
    }

    /// Notes the state of a message that stays in the window, which the next [`Self::adjust`] must store. The message has
    /// failed, or else it `is_running`: it is a redelivery, and its handler starts after that `adjust`.
    fn record_attempt(&mut self, _message: &Incoming<Self::Tag>, _is_running: bool) {}

    /// Returns a failed message to the broker until its [`retry_at`](Incoming::retry_at). The broker must hold back the
    /// messages with the same key meanwhile. Those in the window go to [`Self::release`] before the next [`Self::adjust`].
    fn postpone(&mut self, _message: Incoming<Self::Tag>) {}

    /// Returns the time between calls to [`Self::extend`], or `None` if the broker has no acknowledgement timeout.
    fn extend_interval(&self) -> Option<Duration> {
        None
    }

    /// Restarts the acknowledgement timeout of every message that the kit holds.
    async fn extend(&mut self, _tags: Vec<&Self::Tag>) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Sends the outstanding acknowledgements, returns the `unsettled` messages to the broker, and stops consuming.
    /// Also deletes a [private](Subscription::is_private) subscription.
    async fn close(&mut self, unsettled: Vec<Incoming<Self::Tag>>) -> Result<(), ProviderError>;
}
