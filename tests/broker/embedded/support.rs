//! Test helpers: event sinks, message stores and command builders.

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{FakeStore, SimFileSystem};
use corriere_broker_store::MemoryStore;
use corriere_core::provider::{
    Ack, AckKind, AcknowledgeMode, Command, Confirmation, ConnectOptions, Credit, Cursor,
    DeliverySink, Dispatch, Event, ProviderConnection, ProviderError, Receipt, SendMessage,
    Subscribe, SubscriptionKind, SubscriptionOptions, provider_for,
};
use corriere_core::{
    Clock, ConnectionId, Destination, Message, MessageId, ProducerId, SessionId, SubscriptionId,
};
use tokio::sync::Notify;

pub(crate) const DONE: Result<Confirmation, ProviderError> = Ok(Confirmation::Done);

/// A sink that records deliveries and events.
#[derive(Debug, Default)]
pub(crate) struct Sink {
    pub(crate) deliveries: Mutex<Vec<Dispatch>>,
    events: Mutex<Vec<Event>>,
    arrived: Notify,
    /// If set, the sink uses this connection to acknowledge each message from inside the delivery
    /// callback.
    pub(crate) ack_connection: OnceLock<Weak<dyn ProviderConnection>>,
    pub(crate) panics: AtomicBool,
}

impl DeliverySink for Sink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        assert!(!self.panics.load(Ordering::Relaxed), "injected sink panic");
        for dispatch in &batch {
            if let Some(connection) = self.ack_connection.get().and_then(Weak::upgrade) {
                drop(connection.submit(acknowledge(dispatch.number, AckKind::Standard)));
            }
        }
        self.deliveries.lock().unwrap().extend(batch);
        self.arrived.notify_one();
    }

    fn notify(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }
}

impl Sink {
    pub(crate) fn sequences(&self) -> Vec<u64> {
        let deliveries = self.deliveries.lock().unwrap();
        deliveries
            .iter()
            .map(|dispatch| {
                dispatch
                    .message
                    .headers()
                    .message_id
                    .as_ref()
                    .unwrap()
                    .sequence
            })
            .collect()
    }

    pub(crate) async fn wait_for(&self, count: usize) {
        with_timeout(async {
            while self.deliveries.lock().unwrap().len() < count {
                self.arrived.notified().await;
            }
        })
        .await;
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(
            self.events.lock().unwrap()[..],
            [Event::ConnectionLost { .. }]
        )
    }
}

pub(crate) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(120), future)
        .await
        .expect("timed out")
}

pub(crate) fn start(name: &str) -> Broker {
    Broker::start(
        name,
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap()
}

pub(crate) fn orders() -> Destination {
    Destination::queue("orders").unwrap()
}

/// Builds a message with a unique producer id, so that it is never treated as a duplicate.
pub(crate) fn message(sequence: u64) -> Message {
    static PRODUCERS: AtomicU64 = AtomicU64::new(0);
    let producer = format!("p{}", PRODUCERS.fetch_add(1, Ordering::Relaxed));
    let mut message = Message::from_text("body");
    message.headers_mut().destination = Some(orders());
    message.headers_mut().message_id = Some(MessageId::new(producer.into(), sequence));
    message
}

pub(crate) fn send(message: Message) -> Command {
    let message = Arc::new(message);
    Command::Send(SendMessage {
        producer: ProducerId(1),
        message,
        transaction: None,
        timeout: None,
    })
}

pub(crate) fn acknowledge(number: u64, kind: AckKind) -> Command {
    let subscription = SubscriptionId(1);
    Command::Acknowledge(Ack {
        subscription,
        first: number,
        last: number,
        kind,
        transaction: None,
    })
}

/// Simulates a redelivery attempt: flags delivery 1 of subscription 1 as redelivered, and then
/// submits `MarkDelivered` for it. Returns the receipt of the `MarkDelivered` command.
pub(crate) fn attempt_redelivery(connection: &dyn ProviderConnection) -> Receipt {
    connection.submit_oneway(acknowledge(1, AckKind::PossiblyDelivered));
    connection.submit(Command::MarkDelivered {
        subscription: SubscriptionId(1),
        number: 1,
    })
}

pub(crate) fn options(client_id: Option<&str>) -> ConnectOptions {
    ConnectOptions {
        client_id: client_id.map(Into::into),
        ..ConnectOptions::new(ConnectionId::unique())
    }
}

/// Opens a connection, then creates a session and a producer, each with id 1. Returns the
/// connection and the sink that records its events.
pub(crate) async fn connect_sender(name: &str) -> (Arc<dyn ProviderConnection>, Arc<Sink>) {
    let sink = Arc::new(Sink::default());
    let provider = provider_for("vm", &format!("//{name}")).unwrap();
    let dyn_sink = Arc::clone(&sink) as Arc<dyn DeliverySink>;
    let connection = provider.connect(options(None), dyn_sink).await.unwrap();
    open_sender(&*connection).await;
    (connection, sink)
}

/// Opens a connection with session 1, producer 1, and subscription 1 on the `orders` queue.
pub(crate) async fn connect(name: &str) -> (Arc<dyn ProviderConnection>, Arc<Sink>) {
    let (connection, sink) = connect_sender(name).await;
    open_consumer(&*connection).await;
    (connection, sink)
}

pub(crate) async fn open_sender(connection: &dyn ProviderConnection) {
    let session = SessionId(1);
    let open_session = Command::OpenSession {
        session,
        mode: AcknowledgeMode::Auto,
    };
    assert_eq!(with_timeout(connection.submit(open_session)).await, DONE);
    let producer = ProducerId(1);
    let open_producer = Command::OpenProducer {
        producer,
        session,
        identity: "p".into(),
        destination: None,
    };
    assert_eq!(with_timeout(connection.submit(open_producer)).await, DONE);
}

pub(crate) async fn open_consumer(connection: &dyn ProviderConnection) {
    assert_eq!(
        with_timeout(
            connection.submit(Command::OpenSubscription(Box::new(subscription_request(
                10
            ))))
        )
        .await,
        DONE
    );
}

pub(crate) fn subscription_request(prefetch: u32) -> Subscribe {
    Subscribe {
        subscription: SubscriptionId(1),
        session: SessionId(1),
        destination: orders(),
        credit: Credit::Window {
            prefetch,
            extension: None,
        },
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        is_default_credit: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    }
}

/// Opens a journal that keeps few index entries in memory, and counts the broker's reads.
pub(crate) fn counting_journal(files: &SimFileSystem) -> Arc<FakeStore> {
    let mut options = JournalOptions::new("data");
    (options.resident_messages, options.max_file_length) = (32, 4 << 20);
    FakeStore::around(JournalStore::open(Arc::new(files.clone()), options).unwrap())
}
