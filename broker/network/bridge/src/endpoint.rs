//! A bridge's connection to one of its brokers.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{
    Ack, AckKind, Capability, Command, ConnectOptions, Credit, Cursor, DeliverySink, Dispatch,
    Event, ProviderConnection, ProviderError, Receipt, SendMessage, Subscribe, SubscriptionKind,
    SubscriptionOptions,
};
use corriere_core::{
    AcknowledgeMode, ConnectionId, Destination, DestinationKind, JmsError, Message, MessageId,
    ProducerId, RedeliveryOverrides, Selector, SessionId, SubscriptionId,
};
use tokio::sync::mpsc::{UnboundedSender, WeakUnboundedSender, unbounded_channel};

use crate::demand::{Route, RouteKind};
use crate::options::{BridgeOptions, Settings, Side};
use crate::provenance;

const ADVISORY_CREDIT: Credit = Credit::Window {
    prefetch: 1_000,
    extension: None,
};
/// The time that ActiveMQ gets to fill a prefetch window. It dispatches asynchronously, so a
/// response does not prove that it has done so.
const ACTIVEMQ_DISPATCH_TIME: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum Input {
    Deliveries(Side, Vec<Dispatch>),
    Event(Event),
    /// The end of [`Endpoint::drain`]. It is an input so that it follows the deliveries that it
    /// promises.
    Drained {
        subscription: SubscriptionId,
        is_confirmed: bool,
    },
}

/// Returns an error if `event` means that the bridge must discard both of its connections and
/// reconnect.
pub(crate) fn check_event(event: Event) -> Result<(), ProviderError> {
    match event {
        Event::ConnectionLost { error }
        | Event::SubscriptionEnded { error, .. }
        | Event::CommandFailed { error } => Err(error),
        // A failover connection would resume, but it misses the advisories of the outage.
        Event::Interrupted { .. } => Err(ProviderError::ConnectionLost),
        _ => Ok(()),
    }
}

#[derive(Debug)]
struct Sink(Side, UnboundedSender<Input>);

impl DeliverySink for Sink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        _ = self.1.send(Input::Deliveries(self.0, batch));
    }

    fn notify(&self, event: Event) {
        _ = self.1.send(Input::Event(event));
    }
}

/// A connection with one session. Dropping the endpoint closes the connection.
#[derive(Debug)]
pub(crate) struct Endpoint {
    connection: Arc<dyn ProviderConnection>,
    id: ConnectionId,
    session: SessionId,
    pub(crate) side: Side,
    pub(crate) options: BridgeOptions,
    inputs: WeakUnboundedSender<Input>,
}

/// A producer on one of the bridge's brokers. It remembers the last message id in order to assign
/// the next.
#[derive(Debug)]
pub(crate) struct Producer {
    pub(crate) id: ProducerId,
    last_message: MessageId,
}

impl Endpoint {
    /// Opens a connection without a client id.
    pub(crate) async fn connect(
        settings: &Settings,
        side: Side,
        inputs: UnboundedSender<Input>,
    ) -> Result<Self, JmsError> {
        let peer = settings.peer(side);
        let connection = provenance::connection_id(&peer.name);
        let options = ConnectOptions {
            connection,
            client_id: None,
            ..peer.factory.connect_options()
        };
        Self::open(settings, options, SessionId(1), side, inputs).await
    }

    /// Opens a connection for one [`Command::ListSubscriptions`].
    pub(crate) async fn connect_for_listing(
        settings: &Settings,
        side: Side,
    ) -> Result<Self, JmsError> {
        let peer = settings.peer(side);
        let options = ConnectOptions {
            connection: provenance::connection_id(&peer.name),
            client_id: None,
            wants_subscription_list: true,
            ..peer.factory.connect_options()
        };
        let (inputs, _) = unbounded_channel();
        Self::open(settings, options, SessionId(1), side, inputs).await
    }

    /// Opens the connection that owns the bridge's durable subscriptions. Its id never changes, so
    /// only a new `session` keeps the ids of its messages unique.
    pub(crate) async fn connect_source(
        settings: &Settings,
        session: SessionId,
        inputs: UnboundedSender<Input>,
    ) -> Result<Self, JmsError> {
        let Settings {
            source,
            target,
            source_connection,
            ..
        } = settings;
        let options = ConnectOptions {
            connection: source_connection.clone(),
            client_id: Some(provenance::client_id(&source.name, &target.name)),
            ..source.factory.connect_options()
        };
        Self::open(settings, options, session, Side::Source, inputs).await
    }

    async fn open(
        settings: &Settings,
        options: ConnectOptions,
        session: SessionId,
        side: Side,
        inputs: UnboundedSender<Input>,
    ) -> Result<Self, JmsError> {
        let (id, weak_inputs) = (options.connection.clone(), inputs.downgrade());
        let provider = settings.peer(side).factory.provider()?;
        let connection = provider
            .connect(options, Arc::new(Sink(side, inputs)))
            .await?;
        let endpoint = Self {
            connection,
            id,
            session,
            side,
            options: settings.options.clone(),
            inputs: weak_inputs,
        };
        endpoint
            .submit(Command::OpenSession {
                session,
                mode: AcknowledgeMode::Individual,
            })
            .await?;
        Ok(endpoint)
    }

    pub(crate) fn is_corriere(&self) -> bool {
        self.connection
            .capabilities()
            .has(Capability::BrokerRedelivery)
    }

    pub(crate) fn submit(&self, command: Command) -> Receipt {
        self.connection.submit(command)
    }

    pub(crate) fn subscribe(
        &self,
        subscription: SubscriptionId,
        route: &Route,
        credit: Credit,
    ) -> Result<Receipt, JmsError> {
        let (kind, destination) = match route.subscription_name(subscription, &self.options) {
            // The marker of a consumer queue subscribes to the queue's topic.
            Some(name) => (
                SubscriptionKind::Durable(name.into()),
                self.options.virtual_topic(&route.destination),
            ),
            None => (SubscriptionKind::Unnamed, None),
        };
        Ok(self.submit(Command::OpenSubscription(Box::new(Subscribe {
            subscription,
            session: self.session,
            destination: destination.unwrap_or_else(|| route.destination.clone()),
            credit,
            is_default_credit: false,
            selector: route.selector.as_deref().map(Selector::parse).transpose()?,
            is_exclusive: false,
            is_retroactive: false,
            priority: route.priority(),
            no_local: false,
            kind,
            // A failed link is not the message's fault, so it must never cause a dead letter.
            redelivery: Some(RedeliveryOverrides::default().with_maximum_redeliveries(None)),
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        }))))
    }

    /// Subscribes to advisory `topics`.
    pub(crate) async fn watch(
        &self,
        subscription: SubscriptionId,
        topics: &str,
    ) -> Result<(), JmsError> {
        let destination = Destination::topic(topics)?;
        let route = Route {
            destination,
            selector: None,
            distance: 0,
            kind: RouteKind::Dynamic,
        };
        self.subscribe(subscription, &route, ADVISORY_CREDIT)?
            .await?;
        Ok(())
    }

    /// Creates a route's durable subscription or queue by briefly opening a consumer. Submits its
    /// first command before it returns.
    pub(crate) fn create<'a>(
        &'a self,
        subscription: SubscriptionId,
        route: &Route,
    ) -> impl Future<Output = Result<(), JmsError>> + use<'a> {
        let opened = self.subscribe(subscription, route, Credit::Explicit);
        async move {
            opened?.await?;
            self.submit(Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            })
            .await?;
            Ok(())
        }
    }

    /// Lets the broker fill a subscription's prefetch window, and then reports [`Input::Drained`].
    pub(crate) async fn drain(&self, subscription: SubscriptionId) {
        let drain = || self.submit(Command::Drain { subscription });
        let mut is_confirmed = drain().await.is_ok();
        if !self.is_corriere() {
            tokio::time::sleep(ACTIVEMQ_DISPATCH_TIME).await;
            is_confirmed &= drain().await.is_ok();
        }
        if let Some(inputs) = self.inputs.upgrade() {
            _ = inputs.send(Input::Drained {
                subscription,
                is_confirmed,
            });
        }
    }

    pub(crate) fn settle(&self, subscription: SubscriptionId, number: u64, kind: AckKind) {
        let ack = Ack {
            subscription,
            first: number,
            last: number,
            kind,
            transaction: None,
        };
        self.connection.submit_oneway(Command::Acknowledge(ack));
    }

    /// Opens an anonymous producer without waiting for the broker. A failure surfaces on the first
    /// send.
    pub(crate) fn open_producer(&self, id: ProducerId) -> Producer {
        let identity: Arc<str> = format!("{}:{}:{id}", self.id, self.session).into();
        let last_message = MessageId::new(Arc::clone(&identity), 0);
        drop(self.submit(Command::OpenProducer {
            producer: id,
            session: self.session,
            identity,
            destination: None,
        }));
        Producer { id, last_message }
    }

    pub(crate) fn send(&self, producer: &mut Producer, mut message: Message) -> Receipt {
        producer.last_message.sequence += 1;
        let repeatable = if self.is_corriere() {
            None
        } else {
            provenance::repeatable_id(&message)
        };
        message.headers_mut().message_id =
            Some(repeatable.unwrap_or_else(|| producer.last_message.clone()));
        let message = Arc::new(message);
        self.submit(Command::Send(SendMessage {
            producer: producer.id,
            message,
            transaction: None,
            timeout: None,
        }))
    }

    /// Creates a temporary queue whose name ends with `number`.
    pub(crate) fn create_temporary_queue(
        &self,
        number: u64,
    ) -> Result<(Destination, Receipt), JmsError> {
        let queue = Destination::temporary(
            DestinationKind::TemporaryQueue,
            &format!("{}:{number}", self.id),
        )?;
        Ok((
            queue.clone(),
            self.submit(Command::CreateTemporary { destination: queue }),
        ))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        drop(self.submit(Command::Close));
    }
}
