//! The provider SPI (service provider interface), through which the client and the protocol
//! acceptors talk to a broker.
//!
//! After [`Provider::connect`], every operation is a [`Command`] passed to
//! [`ProviderConnection::submit`]. `submit` is synchronous, so it can be called from `Drop` or
//! under a lock. Commands take effect in submission order.
//!
//! Deliveries arrive in batches at the connection's [`DeliverySink`]. Some commands, such as
//! [`Command::Drain`], dispatch messages. Those messages reach the sink before the command's
//! [`Receipt`] completes.

mod access;
pub(crate) mod ack;
pub(crate) mod capability;
mod command;
mod completion;
mod connect_options;
mod creation;
pub(crate) mod cursor;
mod embedded_queue;
pub(crate) mod error;
mod event;
mod lag;
mod mailbox;
mod password_source;
mod profile;
pub mod quota;
mod receipt;
mod rollback;
mod scheme;
mod subscriber;
mod subscription_kind;
mod waiting_retry;

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use futures_core::future::BoxFuture;

pub use access::AccessCheck;
pub use ack::{Ack, AckKind, Cause, CauseKind};
pub use capability::{Capabilities, Capability};
pub use command::{
    AcceptorCommand, AcknowledgeMode, Command, Credit, DeadLetter, MAX_PREFETCH_BYTES,
    PREFETCH_REPORT_BYTES, SendMessage, Subscribe, SubscriptionOptions,
};
pub use completion::BranchRequest;
pub use connect_options::{ConnectOptions, RemotePeer, TlsFiles};
pub use creation::Creation;
pub use cursor::{Cursor, StartPosition};
pub use embedded_queue::{
    EmbeddedBacklog, EmbeddedBacklogs, EmbeddedCounts, EmbeddedMessage, EmbeddedQueue,
    EmbeddedSchedule, QueueChange, QueuePart,
};
pub use error::{MemoryHolder, ProviderError};
pub use event::{ConsumerProblem, Dispatch, Event};
pub use lag::LagGauge;
pub use mailbox::{
    MAILBOX_STATE_KEY, MAILBOX_TOPIC_PREFIX, MailboxCommand, MailboxContents, MailboxFilter,
    OpenMailbox,
};
pub use password_source::{Password, PasswordSource};
pub use profile::{Lease, Profile, RetryDelays};
pub use receipt::{Confirmation, Confirmer, Receipt};
pub use rollback::RollbackReason;
pub use scheme::{ProviderScheme, missing_feature, provider_for};
pub use subscriber::Subscriber;
pub use subscription_kind::{ListedSubscription, SHARED_CLIENT_ID, SubscriptionKind};
pub use waiting_retry::{RetryChange, RetryRequest, WaitingRetry};

#[doc(hidden)]
pub use crate::dead_letter_hook::DeadLetterHook;
use crate::destination::Destination;
use crate::id::SubscriptionId;
use crate::internal::{CursorInternals, DestinationRoutingInternals};
use crate::message::Message;
use crate::redelivery::RedeliveryPolicy;
use crate::selector::Selector;
use crate::time::Clock;

/// A source of connections to an embedded or remote broker.
#[async_trait]
pub trait Provider: Debug + Send + Sync {
    /// Returns the constant facts about the broker. The default is the profile of Corriere's own
    /// broker.
    fn profile(&self) -> Profile {
        Profile::CORRIERE
    }

    /// Returns the clock for new connections. An embedded broker returns its own clock, so that
    /// client and broker agree on the time.
    fn clock(&self) -> Clock {
        Clock::system()
    }

    /// Checks, without connecting, that the provider can use `destination` with `selector`.
    ///
    /// Applications call this method at startup, when a remote broker may be unreachable.
    ///
    /// # Errors
    /// Fails if every connection of this provider would reject the destination or the selector.
    fn check_destination(
        &self,
        _destination: &Destination,
        _selector: Option<&Selector>,
    ) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a consumer's `cursor` without connecting.
    ///
    /// A listener's cursor is always checked. The cursor of any other consumer is checked only if
    /// it differs from the default.
    ///
    /// # Errors
    /// Returns the reason if the broker has no such setting, or cannot use its value for
    /// `destination`.
    fn check_cursor(&self, _destination: &Destination, cursor: &Cursor) -> Result<(), String> {
        if cursor.is_default() {
            Ok(())
        } else {
            Err(cursor.refusal())
        }
    }

    /// Returns the consumer group that a consumer belongs to.
    ///
    /// This applies only to a broker such as Kafka, where every queue is a log that each group
    /// reads independently.
    fn consumer_group(
        &self,
        _destination: &Destination,
        _kind: &SubscriptionKind,
        _client_id: Option<&str>,
        _cursor: &Cursor,
    ) -> Option<String> {
        None
    }

    /// Returns the queues that can contain the dead letters of `source` if the consumer does not
    /// name its own dead-letter queue.
    ///
    /// The result is empty if dead letters are discarded.
    fn dead_letter_queues(&self, source: &Destination) -> Vec<Destination> {
        Vec::from_iter(source.default_dead_letter_queue())
    }

    /// Returns the base policy to which a consumer of `destination` applies its overrides.
    ///
    /// Returns `None` if the server may have a policy that it does not reveal to its clients.
    fn redelivery_policy(&self, _destination: &Destination) -> Option<RedeliveryPolicy> {
        Some(RedeliveryPolicy::default())
    }

    /// Checks, without connecting, a message that an outbox is about to store and will send later.
    ///
    /// The message's headers are already set. The outbox can apply a single delay itself, but it
    /// cannot apply a recurring schedule.
    ///
    /// # Errors
    /// Fails if the broker would reject the message on every attempt, for example because of its
    /// group or its size.
    fn check_send(&self, _message: &Message) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Checks a listener's redelivery policy at startup.
    ///
    /// # Errors
    /// Returns the reason and the remedy if the broker cannot wait as long as the policy asks.
    fn check_redelivery(&self, _policy: &RedeliveryPolicy) -> Result<(), String> {
        Ok(())
    }

    /// Returns the reason why the broker is holding back this process's sends, although it accepts
    /// connections.
    fn alarm(&self) -> Option<String> {
        None
    }

    /// Returns the number of messages in a queue or a named subscription, if the provider knows it
    /// without I/O.
    fn backlog(&self, _destination: &Destination, _subscription: Option<&str>) -> Option<u64> {
        None
    }

    /// Returns an operator's access to a physical queue or a durable subscription, if the broker
    /// runs in this process.
    fn embedded_queue(
        &self,
        _destination: &Destination,
        _subscription: &SubscriptionKind,
        _client_id: Option<&str>,
    ) -> Option<Arc<dyn EmbeddedQueue>> {
        None
    }

    /// Returns an operator's access to the messages that are scheduled for a physical queue or
    /// topic, if the broker runs in this process.
    fn embedded_schedule(&self, _destination: &Destination) -> Option<Arc<dyn EmbeddedSchedule>> {
        None
    }

    /// Lists everything that has messages, if the broker runs in this process. Reads no message.
    fn embedded_backlogs(&self) -> Option<EmbeddedBacklogs> {
        None
    }

    /// Returns whether a queue has ever had a consumer, or whether a topic has a subscription.
    ///
    /// Returns `None` if the provider cannot tell without I/O.
    fn has_receiver(&self, _destination: &Destination) -> Option<bool> {
        None
    }

    /// Opens a connection that delivers to `sink`. Dropping the future must not leak a connection.
    ///
    /// # Errors
    /// Fails if the broker is unreachable or rejects the options.
    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError>;
}

/// A connection to a provider. Dropping it without [`Command::Close`] is treated as a client crash.
pub trait ProviderConnection: Debug + Send + Sync {
    /// Returns the features that the connected broker supports. They are fixed for the connection's
    /// lifetime.
    fn capabilities(&self) -> Capabilities;

    /// Returns `false` while the connection is open but its broker does not answer.
    ///
    /// The connection's listeners report the hold `disconnected` during that time. This method does
    /// no I/O. A provider that closes unresponsive connections promptly need not override it.
    fn is_responsive(&self) -> bool {
        true
    }

    /// Returns the broker's default dead-letter queue, if the connection handshake has shown that
    /// this queue differs from [`Provider::dead_letter_queues`].
    ///
    /// The returned queue then takes precedence.
    fn dead_letter_queue(&self) -> Option<Destination> {
        None
    }

    /// Returns the selected messages that wait in this connection for their next attempt, and
    /// applies the request's change to them.
    ///
    /// A provider does not need to override this method if its retries wait in the broker.
    fn waiting_retries(&self, _request: RetryRequest) -> BoxFuture<'static, Vec<WaitingRetry>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Submits a command. Commands take effect in submission order.
    ///
    /// This method never waits for the network, the disk or flow control.
    ///
    /// Awaiting the [`Receipt`] is optional. Dropping the receipt does not cancel the command.
    fn submit(&self, command: Command) -> Receipt;

    /// Submits a fire-and-forget command, with the same ordering guarantee as `submit`.
    ///
    /// The provider may persist the command lazily, so its effect can be lost in a crash.
    fn submit_oneway(&self, command: Command) {
        drop(self.submit(command));
    }

    /// Repeats a send that was unconfirmed when an earlier connection failed, with the same
    /// ordering guarantee as `submit`.
    ///
    /// The broker may already have the message. Override this method if the broker cannot safely
    /// receive a message id twice.
    fn resend(&self, send: SendMessage) -> Receipt {
        self.submit(Command::Send(send))
    }
}

/// Receives a connection's deliveries and events.
///
/// The provider calls it in order and never concurrently. Implementations must not block or wait
/// for the provider.
pub trait DeliverySink: Debug + Send + Sync {
    /// Accepts a batch of deliveries. Deliveries for the same subscription appear in dispatch
    /// order.
    fn deliver(&self, batch: Vec<Dispatch>);

    /// Handles a connection event.
    fn notify(&self, event: Event);

    /// Discards the deliveries among `numbers` that the application has not received yet, and
    /// returns their numbers.
    ///
    /// The client never settles a discarded delivery. Both `numbers` and the result are in
    /// ascending order.
    ///
    /// The default discards nothing, which suits a sink that has passed its deliveries on.
    fn withdraw(&self, _subscription: SubscriptionId, _numbers: &[u64]) -> Vec<u64> {
        Vec::new()
    }
}
