//! A test client that uses durable subscriptions through the provider SPI.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use corriere_core::id::{ConnectionId, ProducerId, SessionId, SubscriptionId, TransactionId};
use corriere_core::provider::{
    Ack, AckKind, AcknowledgeMode, Command, Confirmation, ConnectOptions, Credit, Cursor,
    DeliverySink, Dispatch, Event, Provider as _, ProviderConnection, ProviderError, SendMessage,
    Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{Destination, Message, MessageId, Selector};
use tokio::sync::Notify;

use crate::durability::support::{RunningBroker, or_timeout};

const SESSION: SessionId = SessionId(1);
pub(crate) const PRODUCER: ProducerId = ProducerId(1);

pub(crate) fn prices() -> Destination {
    Destination::topic("prices").unwrap()
}

/// A delivery sink that buffers messages until the test reads them.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    deliveries: Mutex<VecDeque<Dispatch>>,
    arrived: Notify,
}

impl DeliverySink for Inbox {
    fn deliver(&self, batch: Vec<Dispatch>) {
        self.deliveries.lock().unwrap().extend(batch);
        self.arrived.notify_one();
    }

    fn notify(&self, _: Event) {}
}

/// A connection with one session, one producer and an optional client id.
pub(crate) struct Client {
    connection: Arc<dyn ProviderConnection>,
    inbox: Arc<Inbox>,
    identity: Arc<str>,
    sent: AtomicU64,
    subscriptions: AtomicU64,
}

impl Client {
    pub(crate) async fn connect(broker: &RunningBroker, client_id: Option<&str>) -> Self {
        Self::try_connect(broker, client_id).await.unwrap()
    }

    pub(crate) async fn try_connect(
        broker: &RunningBroker,
        client_id: Option<&str>,
    ) -> Result<Self, ProviderError> {
        let inbox = Arc::new(Inbox::default());
        let connection = ConnectionId::unique();
        let identity = format!("{connection}:1").into();
        let client_id = client_id.map(Into::into);
        let options = ConnectOptions {
            client_id,
            ..ConnectOptions::new(connection)
        };
        let sink = Arc::clone(&inbox) as Arc<dyn DeliverySink>;
        let connection = or_timeout(broker.broker.connect(options, sink)).await?;
        let (sent, subscriptions) = (AtomicU64::new(0), AtomicU64::new(0));
        let client = Self {
            connection,
            inbox,
            identity,
            sent,
            subscriptions,
        };
        client
            .submit(Command::OpenSession {
                session: SESSION,
                mode: AcknowledgeMode::Client,
            })
            .await?;
        let identity = Arc::clone(&client.identity);
        let open = Command::OpenProducer {
            producer: PRODUCER,
            session: SESSION,
            identity,
            destination: None,
        };
        client.submit(open).await?;
        Ok(client)
    }

    pub(crate) async fn submit(&self, command: Command) -> Result<Confirmation, ProviderError> {
        or_timeout(self.connection.submit(command)).await
    }

    #[track_caller]
    pub(crate) fn submit_ok(&self, command: Command) -> impl Future<Output = ()> {
        let result = self.submit(command);
        async { assert_eq!(result.await, Ok(Confirmation::Done)) }
    }

    /// Opens a consumer on the durable subscription `name` and returns its subscription id.
    pub(crate) async fn subscribe(&self, name: &str) -> SubscriptionId {
        self.try_subscribe(name).await.unwrap()
    }

    pub(crate) async fn try_subscribe(&self, name: &str) -> Result<SubscriptionId, ProviderError> {
        self.try_subscribe_with(name, None).await
    }

    pub(crate) async fn try_subscribe_with(
        &self,
        name: &str,
        selector: Option<&str>,
    ) -> Result<SubscriptionId, ProviderError> {
        self.try_open(name, |subscribe| {
            subscribe.selector = selector.map(|text| Selector::parse(text).unwrap());
        })
        .await
    }

    pub(crate) async fn try_open(
        &self,
        name: &str,
        configure: impl FnOnce(&mut Subscribe),
    ) -> Result<SubscriptionId, ProviderError> {
        let subscription = SubscriptionId(self.subscriptions.fetch_add(1, Ordering::Relaxed) + 1);
        let mut subscribe = Subscribe {
            subscription,
            session: SESSION,
            destination: prices(),
            credit: Credit::Window {
                prefetch: 10,
                extension: None,
            },
            is_default_credit: false,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: false,
            kind: SubscriptionKind::Durable(name.into()),
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        configure(&mut subscribe);
        self.submit(Command::OpenSubscription(Box::new(subscribe)))
            .await?;
        Ok(subscription)
    }

    pub(crate) fn message(&self, text: String) -> Arc<Message> {
        let sequence = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let mut message = Message::from_text(text);
        message.headers_mut().destination = Some(prices());
        message.headers_mut().message_id =
            Some(MessageId::new(Arc::clone(&self.identity), sequence));
        Arc::new(message)
    }

    pub(crate) async fn publish(&self, text: impl Into<String>) {
        self.publish_in(text, None).await;
    }

    pub(crate) async fn publish_in(
        &self,
        text: impl Into<String>,
        transaction: Option<TransactionId>,
    ) {
        self.try_publish(text, transaction).await.unwrap();
    }

    pub(crate) async fn try_publish(
        &self,
        text: impl Into<String>,
        transaction: Option<TransactionId>,
    ) -> Result<Confirmation, ProviderError> {
        let message = self.message(text.into());
        self.submit(Command::Send(SendMessage {
            producer: PRODUCER,
            message,
            transaction,
            timeout: None,
        }))
        .await
    }

    /// Waits for the next delivery and returns its sequence number, message text and delivery
    /// count.
    pub(crate) async fn next(&self) -> (u64, String, u32) {
        let next = or_timeout(async {
            loop {
                if let Some(next) = self.inbox.deliveries.lock().unwrap().pop_front() {
                    return next;
                }
                self.inbox.arrived.notified().await;
            }
        });
        let next = next.await;
        (
            next.number,
            next.message.as_text().unwrap().unwrap().to_owned(),
            next.delivery_count,
        )
    }

    pub(crate) async fn acknowledge(&self, subscription: SubscriptionId, number: u64) {
        self.acknowledge_in(subscription, number, None).await;
    }

    pub(crate) async fn acknowledge_in(
        &self,
        subscription: SubscriptionId,
        number: u64,
        transaction: Option<TransactionId>,
    ) {
        let (first, last, kind) = (number, number, AckKind::Standard);
        self.submit_ok(Command::Acknowledge(Ack {
            subscription,
            first,
            last,
            kind,
            transaction,
        }))
        .await;
    }

    /// Receives and acknowledges `count` messages, asserting that none is a redelivery.
    pub(crate) async fn consume(&self, subscription: SubscriptionId, count: usize) -> Vec<String> {
        let mut texts = Vec::new();
        for _ in 0..count {
            let (number, text, delivery) = self.next().await;
            assert_eq!(delivery, 1, "{text}");
            self.acknowledge(subscription, number).await;
            texts.push(text);
        }
        texts
    }

    pub(crate) async fn unsubscribe(&self, name: &str) -> Result<Confirmation, ProviderError> {
        self.submit(Command::Unsubscribe {
            name: name.into(),
            is_shared: false,
        })
        .await
    }

    pub(crate) async fn close(self) {
        self.submit_ok(Command::Close).await;
    }
}

/// Creates the named durable subscriptions and disconnects.
pub(crate) async fn create_subscriptions(broker: &RunningBroker, client_id: &str, names: &[&str]) {
    let client = Client::connect(broker, Some(client_id)).await;
    for name in names {
        client.subscribe(name).await;
    }
    client.close().await;
}
