//! A bridge's connection to one of its brokers.

use std::sync::Arc;

use corriere_core::provider::{
    Ack, AckKind, Command, ConnectOptions, Credit, DeliverySink, Dispatch, Event, ProviderConnection,
    Receipt, SendMessage, Subscribe, SubscriptionKind,
};
use corriere_core::{
    AcknowledgeMode, ConnectionId, Destination, DestinationKind, Error, Message, MessageId, ProducerId,
    RedeliveryOverrides, Selector, SessionId, SubscriptionId,
};
use tokio::sync::mpsc::UnboundedSender;

use crate::demand::{Route, static_routes};
use crate::options::Settings;
use crate::provenance;

const SESSION: SessionId = SessionId(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Target,
}

#[derive(Debug)]
pub(crate) enum Input {
    Deliveries(Side, Vec<Dispatch>),
    Event(Event),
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
}

/// A producer on one of the bridge's brokers. It remembers the last message id in order to assign the next.
#[derive(Debug)]
pub(crate) struct Producer {
    pub(crate) id: ProducerId,
    last_message: MessageId,
}

impl Endpoint {
    pub(crate) async fn connect(
        settings: &Settings,
        side: Side,
        inputs: UnboundedSender<Input>,
    ) -> Result<Self, Error> {
        let Settings { source, target, .. } = settings;
        let factory = if side == Side::Source { &source.factory } else { &target.factory };
        let id = provenance::connection_id(&target.name);
        let needs_client_id = side == Side::Source && static_routes(settings).any(|route| route.is_durable());
        let client_id = needs_client_id.then(|| format!("bridge-{}-to-{}", source.name, target.name).into());
        let options = ConnectOptions { connection: id.clone(), client_id, ..factory.connect_options() };
        let connection = factory.provider()?.connect(options, Arc::new(Sink(side, inputs))).await?;
        let endpoint = Self { connection, id };
        endpoint.submit(Command::OpenSession { session: SESSION, mode: AcknowledgeMode::Individual }).await?;
        Ok(endpoint)
    }

    pub(crate) fn submit(&self, command: Command) -> Receipt {
        self.connection.submit(command)
    }

    pub(crate) fn subscribe(
        &self,
        subscription: SubscriptionId,
        route: &Route,
        credit: Credit,
    ) -> Result<Receipt, Error> {
        let kind = if route.is_durable() {
            SubscriptionKind::Durable(route.destination.name().into())
        } else {
            SubscriptionKind::Unnamed
        };
        Ok(self.submit(Command::OpenSubscription(Box::new(Subscribe {
            subscription,
            session: SESSION,
            destination: route.destination.clone(),
            credit,
            is_default_credit: false,
            selector: route.selector.as_deref().map(Selector::parse).transpose()?,
            is_exclusive: false,
            is_retroactive: false,
            priority: route.priority(),
            no_local: false,
            kind,
            // A failed link is not the message's fault, so it must never cause a dead letter.
            redelivery: Some(RedeliveryOverrides {
                maximum_redeliveries: Some(None),
                ..RedeliveryOverrides::default()
            }),
        }))))
    }

    pub(crate) fn settle(&self, subscription: SubscriptionId, number: u64, kind: AckKind) {
        let ack = Ack { subscription, first: number, last: number, kind, transaction: None };
        self.connection.submit_oneway(Command::Acknowledge(ack));
    }

    /// Opens an anonymous producer without waiting for the broker. A failure surfaces on the first send.
    pub(crate) fn open_producer(&self, id: ProducerId) -> Producer {
        let identity: Arc<str> = format!("{}:{SESSION}:{id}", self.id).into();
        let last_message = MessageId { producer: Arc::clone(&identity), sequence: 0 };
        drop(self.submit(Command::OpenProducer {
            producer: id,
            session: SESSION,
            identity,
            destination: None,
        }));
        Producer { id, last_message }
    }

    pub(crate) fn send(&self, producer: &mut Producer, mut message: Message) -> Receipt {
        producer.last_message.sequence += 1;
        message.headers_mut().message_id = Some(producer.last_message.clone());
        let message = Arc::new(message);
        self.submit(Command::Send(SendMessage {
            producer: producer.id,
            message,
            transaction: None,
            timeout: None,
        }))
    }

    /// Creates a temporary queue whose name ends with `number`. Does not wait for the broker's response: if
    /// the creation fails, subscribing to the queue fails later.
    pub(crate) fn create_temporary_queue(&self, number: u64) -> Result<Destination, Error> {
        let queue =
            Destination::temporary(DestinationKind::TemporaryQueue, &format!("{}:{number}", self.id))?;
        drop(self.submit(Command::CreateTemporary { destination: queue.clone() }));
        Ok(queue)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        drop(self.submit(Command::Close));
    }
}
