//! The brokers under test, and helpers that work with any of them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Cause;
use corriere_core::{
    AcknowledgeMode, Clock, Connection, ConnectionFactory, Consumer, Delivery, Destination,
    Message, Release, Session,
};
use corriere_tests::artemis::Artemis;
use corriere_tests::broker_helpers::assert_conserved;
use corriere_tests::databases::Database;
use corriere_tests::java::ActiveMq;
use corriere_tests::rabbitmq::RabbitMq;

pub(crate) use corriere_tests::client_helpers::*;

/// Connection URL options that set the redelivery delay to zero and allow at most two redeliveries.
pub(crate) const IMMEDIATE_REDELIVERY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0\
                                  &jms.redeliveryPolicy.maximumRedeliveries=2";

/// Connection URL options that redeliver a failed message immediately, any number of times.
pub(crate) const UNLIMITED_REDELIVERY: &str = "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0\
                                  &jms.redeliveryPolicy.maximumRedeliveries=-1";

/// A broker under test and its URL.
#[derive(Debug)]
pub(crate) struct Peer {
    url: String,
    pub(crate) kind: Kind,
    /// A per-test number included in destination names and client ids, so that tests can share a
    /// broker.
    test_id: u64,
    broker: Option<Broker>,
    _acceptor: Option<Acceptor>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Vm,
    Corriere,
    ActiveMq,
    RabbitMq,
    Postgres,
}

impl Peer {
    /// Starts an embedded broker that uses the system clock.
    pub(crate) fn vm() -> Self {
        Self::vm_on(Arc::new(MemoryStore))
    }

    pub(crate) fn vm_on(store: Arc<dyn MessageStore>) -> Self {
        let test_id = next_test_id();
        let name = format!("remote-{test_id}");
        let broker = Broker::start(&name, BrokerConfig::default(), store, Clock::system()).unwrap();
        Self {
            broker: Some(broker),
            ..Self::new(Kind::Vm, format!("vm://{name}"), test_id)
        }
    }

    /// Starts a Corriere broker with an OpenWire acceptor.
    pub(crate) async fn corriere() -> Self {
        Self::corriere_with("").await
    }

    /// Starts a Corriere broker with the given acceptor options.
    pub(crate) async fn corriere_with(options: &str) -> Self {
        let peer = Self::vm();
        peer.over_tcp(options).await
    }

    /// Gives an embedded broker an acceptor with the given options, and connects through that.
    pub(crate) async fn over_tcp(&self, options: &str) -> Self {
        let broker = Arc::new(self.broker.clone().unwrap());
        let url = format!("tcp://127.0.0.1:0?{options}");
        let acceptor = Acceptor::bind(&url, broker, AcceptorOptions::default())
            .await
            .unwrap();
        Self {
            url: acceptor.url(),
            kind: Kind::Corriere,
            test_id: self.test_id,
            broker: self.broker.clone(),
            _acceptor: Some(acceptor),
        }
    }

    /// Starts one broker and returns two peers for it. The first connects over `tcp:` with a 64 KiB
    /// frame limit. The second connects over `vm:`, which has no frame limit.
    pub(crate) async fn corriere_with_frame_limit() -> (Self, Self) {
        let embedded = Self::vm();
        let broker = embedded.broker.clone().unwrap();
        let url = "tcp://127.0.0.1:0?wireFormat.maxFrameSize=65536";
        let acceptor = Acceptor::bind(url, Arc::new(broker.clone()), AcceptorOptions::default())
            .await
            .unwrap();
        let limited = Self::new(Kind::Corriere, acceptor.url(), embedded.test_id);
        (
            Self {
                broker: Some(broker),
                _acceptor: Some(acceptor),
                ..limited
            },
            embedded,
        )
    }

    /// Returns the ActiveMQ instance shared by all tests.
    pub(crate) fn activemq() -> Self {
        static SHARED: OnceLock<ActiveMq> = OnceLock::new();
        let broker = SHARED.get_or_init(ActiveMq::start);
        Self::new(Kind::ActiveMq, broker.url().to_owned(), next_test_id())
    }

    pub(crate) fn on_artemis(server: &Artemis) -> Self {
        Self::new(Kind::ActiveMq, server.url().to_owned(), next_test_id())
    }

    /// Returns the RabbitMQ node shared by all tests.
    pub(crate) fn rabbitmq() -> Self {
        Self::on_rabbitmq(shared_rabbitmq())
    }

    pub(crate) fn on_rabbitmq(broker: &RabbitMq) -> Self {
        Self::new(Kind::RabbitMq, broker.url(0), next_test_id())
    }

    /// Returns the PostgreSQL database shared by all tests.
    pub(crate) fn postgres() -> Self {
        Self::on_postgres(shared_postgres().url())
    }

    pub(crate) fn on_postgres(url: String) -> Self {
        Self::new(Kind::Postgres, url, next_test_id())
    }

    fn new(kind: Kind, url: String, test_id: u64) -> Self {
        Self {
            url,
            kind,
            test_id,
            broker: None,
            _acceptor: None,
        }
    }

    /// Starts a dedicated ActiveMQ instance that the test may kill.
    pub(crate) fn dedicated_activemq() -> (Self, ActiveMq) {
        let broker = ActiveMq::start();
        (
            Self {
                url: broker.url().to_owned(),
                ..Self::activemq()
            },
            broker,
        )
    }

    /// Returns the dead-letter queue for `destination`.
    pub(crate) fn dlq_for(&self, destination: &Destination) -> Destination {
        let kind = if destination.is_topic() { "topic." } else { "" };
        queue(&format!("DLQ.{kind}{}", destination.name()))
    }

    /// Drains the DLQ of `destination` and returns the messages sorted by body text. Panics unless
    /// the DLQ holds exactly `count` messages.
    pub(crate) async fn dead_letters(
        &self,
        destination: &Destination,
        count: usize,
    ) -> Vec<Message> {
        let session = self.session(AcknowledgeMode::Auto).await;
        let consumer = or_timeout(session.create_consumer(&self.dlq_for(destination)))
            .await
            .unwrap();
        let mut letters = Vec::new();
        for _ in 0..count {
            letters.push(next(&consumer).await.into_message());
        }
        let more = or_timeout(consumer.receive_no_wait()).await.unwrap();
        assert!(
            more.is_none(),
            "{destination} has more than {count} dead letters"
        );
        or_timeout(session.close()).await.unwrap();
        letters.sort_by(|one, other| text(one).cmp(text(other)));
        letters
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn is_corriere(&self) -> bool {
        matches!(self.kind, Kind::Vm | Kind::Corriere)
    }

    pub(crate) fn is_rabbitmq(&self) -> bool {
        self.kind == Kind::RabbitMq
    }

    /// Returns `true` if the peer's provider is built on the provider kit.
    pub(crate) fn uses_kit(&self) -> bool {
        matches!(self.kind, Kind::RabbitMq | Kind::Postgres)
    }

    /// Returns `true` if the peer uses the `vm:` transport. With this transport, the broker
    /// dispatches a message to a ready consumer before `send` returns.
    pub(crate) fn is_embedded(&self) -> bool {
        self.kind == Kind::Vm
    }

    /// Returns a queue that is unique to this test.
    pub(crate) fn queue(&self, name: &str) -> Destination {
        queue(&format!("remote.{}.{name}", self.test_id))
    }

    /// Returns a topic that is unique to this test.
    pub(crate) fn topic(&self, name: &str) -> Destination {
        Destination::topic(&format!("remote.{}.{name}", self.test_id)).unwrap()
    }

    pub(crate) fn factory(&self, options: &str) -> ConnectionFactory {
        let separator = if self.url.contains('?') { '&' } else { '?' };
        ConnectionFactory::from_url(&format!("{}{separator}{options}", self.url)).unwrap()
    }

    /// Opens and starts a connection with the given URL options.
    pub(crate) async fn connect(&self, options: &str) -> Connection {
        let connection = or_timeout(self.factory(options).create_connection())
            .await
            .unwrap();
        connection.start().unwrap();
        connection
    }

    /// Returns a `jms.clientID` URL option that is unique to this test.
    pub(crate) fn client_id(&self, name: &str) -> String {
        format!("jms.clientID=remote-{}-{name}", self.test_id)
    }

    /// Creates a session on a new connection with the given client id and no redelivery delay.
    pub(crate) async fn session_with_client_id(
        &self,
        client: &str,
        mode: AcknowledgeMode,
    ) -> (Connection, Session) {
        let connection = self
            .connect(&format!(
                "{IMMEDIATE_REDELIVERY}&{}",
                self.client_id(client)
            ))
            .await;
        let session = or_timeout(connection.create_session(mode)).await.unwrap();
        (connection, session)
    }

    /// Creates a session on a new connection with no redelivery delay.
    pub(crate) async fn session(&self, mode: AcknowledgeMode) -> Session {
        or_timeout(
            self.connect(IMMEDIATE_REDELIVERY)
                .await
                .create_session(mode),
        )
        .await
        .unwrap()
    }

    /// Sends `count` text messages (`m1`, `m2`, ...) to `destination` over a new connection.
    pub(crate) async fn send_numbered(&self, destination: &Destination, count: usize) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for number in 1..=count {
            send_text(&session, destination, &format!("m{number}")).await;
        }
    }

    /// Returns the broker's statistics for `destination`. Panics unless the peer is Corriere.
    pub(crate) fn stats(&self, destination: &Destination) -> DestinationStats {
        self.broker
            .as_ref()
            .unwrap()
            .counts(destination)
            .unwrap_or_default()
    }

    /// Asserts that no destination lost or duplicated messages. Panics if the peer is not a
    /// Corriere broker.
    pub(crate) fn assert_conserved(&self) {
        assert_conserved(self.broker.as_ref().unwrap());
    }

    /// Waits until `destination` has no in-flight messages. Tests use this to wait for the broker
    /// to notice a consumer's disconnect.
    pub(crate) async fn wait_until_none_in_flight(&self, destination: &Destination) {
        eventually("the broker to notice the disconnect", || {
            let stats = self.stats(destination);
            if stats.in_flight == 0 {
                Ok(())
            } else {
                Err(format!("{stats:?}"))
            }
        })
        .await;
    }

    /// Asserts that the requeued deliveries in `actual` equal `expected`. RabbitMQ counts a
    /// prefetch as a delivery, so on RabbitMQ an expected first delivery may be flagged as
    /// redelivered.
    #[track_caller]
    pub(crate) fn assert_requeued(
        &self,
        mut actual: Vec<DeliverySummary>,
        expected: &[DeliverySummary],
    ) {
        for (actual, _) in actual
            .iter_mut()
            .zip(expected)
            .filter(|(_, it)| self.is_rabbitmq() && it.count == 1)
        {
            *actual = first(&actual.text);
        }
        assert_eq!(actual, expected);
    }

    /// Consumes `count` messages and asserts that no more are available.
    pub(crate) async fn drain(
        &self,
        destination: &Destination,
        count: usize,
    ) -> Vec<DeliverySummary> {
        let connection = self.connect(UNLIMITED_REDELIVERY).await;
        let session = or_timeout(connection.create_session(AcknowledgeMode::Auto))
            .await
            .unwrap();
        let consumer = or_timeout(session.create_consumer_with_prefetch(destination, 0))
            .await
            .unwrap();
        let seen = receive_summaries(&consumer, count).await;
        if let Some(surplus) = or_timeout(consumer.receive_no_wait()).await.unwrap() {
            let surplus = DeliverySummary::of(&surplus);
            panic!("{destination} has more than {count} messages: {surplus:?} follows {seen:?}");
        }
        or_timeout(consumer.close()).await.unwrap();
        seen
    }
}

/// Receives the next message without acknowledging it. The caller must settle the delivery
/// individually.
pub(crate) async fn next_unacked(consumer: &Consumer) -> Delivery {
    or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap()
        .with_individual_ack()
}

/// Builds a [`Release`] that requests redelivery after `delay`. If `delay` is `None`, the
/// redelivery policy sets the delay.
pub(crate) fn redeliver(delay: Option<Duration>) -> Release {
    Release::Redeliver {
        delay,
        cause: Cause::failure("it is raining"),
    }
}

pub(crate) fn shared_rabbitmq() -> &'static RabbitMq {
    static SHARED: OnceLock<RabbitMq> = OnceLock::new();
    SHARED.get_or_init(|| RabbitMq::start(1, &std::env::temp_dir(), ""))
}

pub(crate) fn shared_postgres() -> &'static Database {
    Database::shared_postgres()
}

fn next_test_id() -> u64 {
    static NUMBER: AtomicU64 = AtomicU64::new(1);
    NUMBER.fetch_add(1, Ordering::Relaxed)
}
