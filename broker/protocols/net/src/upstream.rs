//! Connects a client to the broker on behalf of a protocol that has no JMS sessions or producers.
//! Each client gets a provider connection with one session and one anonymous producer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_core::provider::{
    AcceptorCommand, Ack, AckKind, AcknowledgeMode, Cause, Command, Confirmation, ConnectOptions,
    DeliverySink, Dispatch, Event, Provider, ProviderConnection, ProviderError, Receipt,
    SendMessage,
};
use corriere_core::{
    Clock, ConnectionId, Destination, DestinationKind, Message, MessageId, ProducerId, SessionId,
    SubscriptionId, Timestamp, TransactionId,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::client::Client;
use crate::registry::Registration;

const PRODUCER: ProducerId = ProducerId(1);

/// A batch of deliveries or an event from the broker.
#[derive(Debug)]
pub enum Inbound {
    /// Messages for the connection's subscriptions, in dispatch order.
    Dispatch(Vec<Dispatch>),
    /// A notification about the connection or one of its subscriptions.
    Event(Event),
}

#[derive(Debug)]
struct ChannelSink(UnboundedSender<Inbound>);

// Sending fails only if the connection is closing, in which case the broker requeues the messages.
impl DeliverySink for ChannelSink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        let _ = self.0.send(Inbound::Dispatch(batch));
    }

    fn notify(&self, event: Event) {
        let _ = self.0.send(Inbound::Event(event));
    }
}

/// Creates a sink that forwards deliveries and events to a channel. The credit of the connection's
/// subscriptions limits the number of messages in the channel.
#[must_use]
pub fn inbound_channel() -> (Arc<dyn DeliverySink>, UnboundedReceiver<Inbound>) {
    let (sender, receiver) = unbounded_channel();
    (Arc::new(ChannelSink(sender)), receiver)
}

/// An authenticated provider connection with one session and one anonymous producer. Dropping it
/// closes the connection, rolls back its transactions and requeues its unacknowledged messages.
#[derive(Debug)]
pub struct Upstream {
    connection: Arc<dyn ProviderConnection>,
    id: ConnectionId,
    producer: Arc<str>,
    next_message: AtomicU64,
    next_temporary: AtomicU64,
    clock: Clock,
    /// This field is declared last so that it is dropped after `connection`.
    _registration: Registration,
}

impl Upstream {
    /// The session in which the caller opens its subscriptions.
    pub const SESSION: SessionId = SessionId(1);

    /// Authenticates `client` and connects it to `provider`. Cancelling this call leaks no
    /// resources.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub async fn open(
        client: &Client,
        provider: &dyn Provider,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Self, ProviderError> {
        let (id, session) = (options.connection.clone(), Self::SESSION);
        let identity: Arc<str> = format!("{id}:{session}:{PRODUCER}").into();
        let (connection, registration) = client.connect(provider, options, sink).await?;
        let upstream = Self {
            connection,
            id,
            producer: Arc::clone(&identity),
            next_message: AtomicU64::new(1),
            next_temporary: AtomicU64::new(1),
            clock: provider.clock(),
            _registration: registration,
        };
        upstream
            .submit(Command::OpenSession {
                session,
                mode: AcknowledgeMode::Individual,
            })
            .await?;
        upstream
            .submit(Command::OpenProducer {
                producer: PRODUCER,
                session,
                identity,
                destination: None,
            })
            .await?;
        Ok(upstream)
    }

    /// Returns the connection id.
    #[must_use]
    pub fn id(&self) -> &ConnectionId {
        &self.id
    }

    /// Returns the provider connection.
    #[must_use]
    pub fn connection(&self) -> &dyn ProviderConnection {
        &*self.connection
    }

    /// Returns the broker's current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Submits a command. See [`ProviderConnection::submit`].
    pub fn submit(&self, command: Command) -> Receipt {
        self.connection.submit(command)
    }

    /// Submits a command whose result is not needed. See [`ProviderConnection::submit_oneway`].
    pub fn submit_oneway(&self, command: Command) {
        self.connection.submit_oneway(command);
    }

    /// Allocates a message id, for protocols that return the id to the sending client.
    #[must_use]
    pub fn next_message_id(&self) -> MessageId {
        let sequence = self.next_message.fetch_add(1, Ordering::Relaxed);
        MessageId::new(Arc::clone(&self.producer), sequence)
    }

    /// Sends a message to the destination in its headers, after assigning an id and a timestamp if
    /// the message has none. See [`SendMessage::timeout`] for the meaning of `timeout`.
    pub fn send(
        &self,
        mut message: Message,
        transaction: Option<TransactionId>,
        timeout: Option<Duration>,
    ) -> Receipt {
        let headers = message.headers_mut();
        headers
            .message_id
            .get_or_insert_with(|| self.next_message_id());
        if headers.timestamp == Timestamp(0) {
            headers.timestamp = self.now();
        }
        let message = Arc::new(message);
        self.submit(Command::Send(SendMessage {
            producer: PRODUCER,
            message,
            transaction,
            timeout,
        }))
    }

    /// Checks that the client may send to `destination`, by opening and closing a producer. Drop
    /// the connection if this call is cancelled.
    ///
    /// # Errors
    /// Fails if the user lacks the permission, or if nobody can send to `destination`.
    pub async fn check_write(&self, destination: &Destination) -> Result<(), ProviderError> {
        let (producer, session) = (ProducerId(PRODUCER.0 + 1), Self::SESSION);
        let (identity, destination) = (Arc::clone(&self.producer), Some(destination.clone()));
        self.submit(Command::OpenProducer {
            producer,
            session,
            identity,
            destination,
        })
        .await?;
        self.submit_oneway(Command::CloseProducer { producer });
        Ok(())
    }

    /// Creates a temporary queue or topic. If this call is cancelled, the destination may exist
    /// until the connection closes.
    ///
    /// # Errors
    /// Fails if the user may not create temporary destinations.
    pub async fn create_temporary(
        &self,
        kind: DestinationKind,
    ) -> Result<Destination, ProviderError> {
        let name = format!(
            "{}:{}",
            self.id,
            self.next_temporary.fetch_add(1, Ordering::Relaxed)
        );
        let proposed = Destination::temporary(kind, &name).map_err(|error| {
            ProviderError::InvalidDestination {
                destination: name,
                reason: error.to_string(),
            }
        })?;
        match self
            .submit(Command::CreateTemporary {
                destination: proposed.clone(),
            })
            .await?
        {
            Confirmation::Created(destination) => Ok(destination),
            _ => Ok(proposed),
        }
    }
}

/// Closes a subscription whose client may have seen the deliveries in the inclusive range `seen`,
/// but has not failed. The broker flags these messages as redelivered, and counts no attempt.
pub fn release_subscription(
    connection: &dyn ProviderConnection,
    subscription: SubscriptionId,
    seen: Option<(u64, u64)>,
) -> Receipt {
    abort_subscription(connection, subscription, seen, 0)
}

/// Closes a subscription whose client does not report which messages reached the application.
///
/// `unacked` is the inclusive range of unacknowledged delivery numbers that were written to the
/// client. The broker flags all of these messages as redelivered. It counts a failed attempt for
/// the oldest message, so that a message that crashes its consumer eventually reaches the
/// dead-letter queue.
pub fn abandon_subscription(
    connection: &dyn ProviderConnection,
    subscription: SubscriptionId,
    unacked: Option<(u64, u64)>,
) -> Receipt {
    abort_subscription(
        connection,
        subscription,
        unacked,
        unacked.map_or(0, |(first, _)| first),
    )
}

fn abort_subscription(
    connection: &dyn ProviderConnection,
    subscription: SubscriptionId,
    seen: Option<(u64, u64)>,
    last_delivered: u64,
) -> Receipt {
    if let Some((first, last)) = seen {
        let kind = AckKind::PossiblyDelivered;
        connection.submit_oneway(Command::Acknowledge(Ack {
            subscription,
            first,
            last,
            kind,
            transaction: None,
        }));
    }
    connection.submit(Command::Acceptor(AcceptorCommand::AbortSubscription {
        subscription,
        last_delivered,
        cause: Cause::failure("the consumer was closed before it acknowledged the message"),
    }))
}
