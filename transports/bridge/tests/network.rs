//! Tests the routing decisions of bridges between embedded brokers.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_bridge::{Bridge, BridgeOptions, Peer};
use corriere_broker::store::MemoryStore;
use corriere_broker::{Broker, BrokerConfig};
use corriere_core::provider::{
    Capabilities, Command, ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError,
    ProviderScheme, Receipt, provider_for,
};
use corriere_core::{
    AcknowledgeMode, Clock, ConnectionFactory, Consumer, Destination, DestinationKind, Message, SendOptions,
    Session,
};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Node {
    broker: Broker,
    peer: Peer,
    session: Session,
}

impl Node {
    async fn start(name: &str) -> Self {
        Self::with_config(name, BrokerConfig::default()).await
    }

    async fn with_config(name: &str, config: BrokerConfig) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let unique = format!("node-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let broker = Broker::start(&unique, config, Arc::new(MemoryStore), Clock::system()).unwrap();
        let factory = ConnectionFactory::from_url(&format!("vm://{unique}")).unwrap();
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection.create_session(AcknowledgeMode::Auto).await.unwrap();
        Self { broker, peer: Peer::new(name, factory).unwrap(), session }
    }

    /// Denies bridges access to the destinations in [`DENIED`].
    fn guarded(mut self) -> Self {
        let factory = ConnectionFactory::from_url(&format!("guarded://{}", self.broker.name())).unwrap();
        self.peer = Peer::new("guarded", factory).unwrap();
        self
    }

    fn bridge_to(&self, target: &Self, options: &BridgeOptions) -> Bridge {
        Bridge::start(self.peer.clone(), target.peer.clone(), options.clone())
    }

    async fn send(&self, name: &str, message: &Message) {
        self.session.send(&destination(name), message, &SendOptions::default()).await.unwrap();
    }

    /// Opens a consumer that takes messages only when the test asks for them.
    async fn consumer(&self, name: &str) -> Consumer {
        self.session.create_consumer_with_prefetch(&destination(name), 0).await.unwrap()
    }

    fn pending(&self, name: &str) -> u64 {
        self.broker.counts(&destination(name)).unwrap_or_default().pending
    }

    /// Waits until this broker's bridges know about all current consumers on `other`. To do so, it opens one
    /// more consumer on `other` and waits for a test message to reach it. Advisories arrive in order, so the
    /// bridges have then seen all earlier consumers too.
    async fn sync_with(&self, other: &Self) {
        let name = format!("sync.{}", corriere_core::ConnectionId::unique().as_str().replace(':', "-"));
        let consumer = other.consumer(&name).await;
        self.send(&name, &Message::text("sync")).await;
        next(&consumer).await;
    }
}

static DENIED: parking_lot::Mutex<Vec<Destination>> = parking_lot::Mutex::new(Vec::new());

/// A provider or connection that rejects sends and subscriptions for the destinations in [`DENIED`].
#[derive(Debug)]
struct Guarded<T>(T);

fn open_guarded(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let provider = provider_for("vm", address)?;
    Ok(Arc::new(Guarded(provider)))
}

inventory::submit! { ProviderScheme { scheme: "guarded", open: open_guarded } }

#[async_trait::async_trait]
impl Provider for Guarded<Arc<dyn Provider>> {
    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let connection = self.0.connect(options, sink).await?;
        Ok(Arc::new(Guarded(connection)))
    }
}

impl ProviderConnection for Guarded<Arc<dyn ProviderConnection>> {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn submit(&self, command: Command) -> Receipt {
        let destination = match &command {
            Command::Send(send) => send.message.headers().destination.as_ref(),
            Command::OpenSubscription(subscribe) => Some(&subscribe.destination),
            _ => None,
        };
        if destination.is_some_and(|it| DENIED.lock().contains(it)) {
            return Receipt::ready(Err(ProviderError::Security { reason: "no permission".to_owned() }));
        }
        self.0.submit(command)
    }
}

fn destination(name: &str) -> Destination {
    Destination::parse(name, DestinationKind::Queue).unwrap()
}

/// Connects each pair of brokers in both directions.
fn connect(pairs: &[(&Node, &Node)], max_hops: u8) -> Vec<Bridge> {
    let options = BridgeOptions { max_hops, ..BridgeOptions::default() };
    pairs.iter().flat_map(|(a, b)| [a.bridge_to(b, &options), b.bridge_to(a, &options)]).collect()
}

async fn next(consumer: &Consumer) -> Message {
    consumer.receive_timeout(TIMEOUT).await.unwrap().expect("a message should arrive").into_message()
}

fn text(message: &Message) -> &str {
    message.as_text().unwrap().unwrap()
}

fn path(message: &Message) -> String {
    message.property("bridgePath").unwrap().unwrap_or_default()
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.unwrap();
}

#[tokio::test]
async fn forwarded_message_returns_to_the_source_broker_when_the_remote_consumer_closes() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let _bridges = connect(&[(&a, &b)], 1);
    a.send("work", &Message::text("job")).await;
    a.sync_with(&b).await;
    assert_eq!(b.pending("work"), 0, "there is no demand yet");

    let (on_a, on_b) = (a.consumer("work").await, b.consumer("work").await);
    wait_until(|| b.pending("work") == 1).await;
    b.sync_with(&a).await;
    on_b.close().await.unwrap();
    assert_eq!(path(&next(&on_a).await), ",a,b,");
}

#[tokio::test]
async fn remote_consumer_receives_matching_messages_only_within_the_hop_limit() {
    let (a, b, c, d) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"), Node::start("d"));
    let _bridges = connect(&[(&a, &b), (&b, &c), (&c, &d)], 2);
    for region in ["us", "eu"] {
        a.send("work", Message::text(region).set_property("region", region).unwrap()).await;
    }
    let _too_far = d.consumer("work").await;
    b.sync_with(&d).await;
    a.sync_with(&b).await;
    let selector = "region IS NOT NULL AND (region = 'eu')";
    let consumer = c.session.create_consumer_with_selector(&destination("work"), selector).await.unwrap();
    let message = next(&consumer).await;
    assert_eq!((text(&message), &*path(&message)), ("eu", ",a,b,"));
    wait_until(|| a.pending("work") == 1).await;
}

#[tokio::test]
async fn each_subscriber_in_a_ring_receives_a_topic_message_once() {
    let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
    let _bridges = connect(&[(&a, &b), (&b, &c), (&c, &a)], 3);
    let mut subscribers = Vec::new();
    for node in [&a, &b, &c] {
        subscribers
            .extend([node.consumer("topic://prices.>").await, node.consumer("topic://prices.tea").await]);
    }
    for round in ["first", "second"] {
        for (from, to) in [(&a, &b), (&a, &c), (&b, &c), (&c, &b), (&b, &a), (&c, &a)] {
            from.sync_with(to).await;
        }
        a.send("topic://prices.tea", &Message::text(round)).await;
        for subscriber in &subscribers {
            assert_eq!(text(&next(subscriber).await), round);
        }
    }
}

#[tokio::test]
async fn bridge_destination_filters_also_apply_to_wildcard_consumers() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let options = BridgeOptions {
        destinations: ["sync.>", "shop.>", "topic://shop.>"].map(destination).into(),
        excluded_destinations: ["shop.secret", "topic://shop.secret"].map(destination).into(),
        ..BridgeOptions::default()
    };
    let _bridge = a.bridge_to(&b, &options);
    let _ignored = (b.consumer("other").await, b.consumer("shop.>").await);
    for (scheme, wildcard) in [("queue", "shop.public.*"), ("topic", ">")] {
        let consumer = b.consumer(&format!("{scheme}://{wildcard}")).await;
        a.sync_with(&b).await;
        for name in ["other", "shop.secret", "shop.public.news"] {
            a.send(&format!("{scheme}://{name}"), &Message::text(name)).await;
        }
        assert_eq!(text(&next(&consumer).await), "shop.public.news");
    }
    assert_eq!([b.pending("other"), b.pending("shop.secret")], [0, 0]);
}

#[tokio::test]
async fn cyclic_static_routes_forward_a_message_only_once() {
    let (a, b) = (Node::start("node_a").await, Node::start("node_b").await);
    let options = BridgeOptions {
        static_destinations: vec![destination("work")],
        max_hops: 5,
        ..BridgeOptions::default()
    };
    let _bridges = [a.bridge_to(&b, &options), b.bridge_to(&a, &options)];
    a.send("work", &Message::text("job")).await;
    wait_until(|| b.pending("work") == 1).await;
    b.sync_with(&a).await;
    let forwarded = next(&b.consumer("work").await).await;
    assert_eq!(path(&forwarded), ",node_a,");

    // An application's copy is a new message, although it has the properties of the forwarded one.
    b.send("work", &forwarded).await;
    let copy = next(&a.consumer("work").await).await;
    assert_eq!(path(&copy), ",node_b,");
    assert_ne!(copy.original_id(), forwarded.original_id());
}

#[tokio::test]
async fn bridge_keeps_messages_for_a_statically_included_topic_while_its_peer_is_unreachable() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let static_destinations = ["topic://audit.>", "topic://news"].map(destination).into();
    let options = BridgeOptions { static_destinations, ..BridgeOptions::default() };
    let unreachable = Peer::new("b", ConnectionFactory::from_url("vm://missing").unwrap()).unwrap();
    let bridge = Bridge::start(a.peer.clone(), unreachable, options.clone());
    wait_until(|| bridge.status().problem().is_some_and(|problem| problem.contains("missing"))).await;
    a.send("topic://audit.login", &Message::text("kept")).await;
    bridge.stop().await;

    let subscriber = b.consumer("topic://audit.login").await;
    let _bridge = a.bridge_to(&b, &options);
    assert_eq!(text(&next(&subscriber).await), "kept");
}

#[tokio::test]
async fn bridge_retries_a_message_if_the_target_broker_is_full() {
    let config =
        BrokerConfig { memory_limit: 1 << 20, send_timeout: Duration::ZERO, ..BrokerConfig::default() };
    let (a, b) = (Node::start("a").await, Node::with_config("b", config).await);
    let _bridge = a.bridge_to(&b, &BridgeOptions::default());
    let consumer = b.consumer("work").await;
    for _ in 0..4 {
        a.send("work", &Message::bytes(vec![0; 400 << 10])).await;
    }
    a.sync_with(&b).await;
    assert!(b.pending("work") < 4 && a.pending("work") > 0);
    for _ in 0..4 {
        next(&consumer).await;
    }
    wait_until(|| a.pending("work") == 0).await;
}

#[tokio::test]
async fn reply_reaches_a_temporary_queue_two_brokers_away() {
    let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
    let options = BridgeOptions { max_hops: 2, ..BridgeOptions::default() };
    let _bridges = [a.bridge_to(&b, &options), b.bridge_to(&c, &options)];
    let (replies, mut request) =
        (a.session.create_temporary_queue().await.unwrap(), Message::text("question"));
    request.headers_mut().reply_to = Some(Destination::clone(&replies));
    let id = a.session.send(&destination("quotes"), &request, &SendOptions::default()).await.unwrap();

    let request = next(&c.consumer("quotes").await).await;
    assert_eq!(request.headers().correlation_id.as_deref(), Some(&*id.to_string()));
    assert_eq!(request.original_id(), Some(id.to_string()));
    let reply_to = request.headers().reply_to.as_ref().unwrap();
    c.session.send(reply_to, &Message::text("answer"), &SendOptions::default()).await.unwrap();
    assert_eq!(text(&next(&a.session.create_consumer(&replies).await.unwrap()).await), "answer");
}

#[tokio::test]
async fn virtual_topic_message_reaches_each_remote_consumer_exactly_once() {
    let (topic, queue) = ("topic://VirtualTopic.orders", "Consumer.billing.VirtualTopic.orders");
    for static_destinations in [Vec::new(), vec![destination(topic)]] {
        let (a, b) = (Node::start("a").await, Node::start("b").await);
        let _bridge = a.bridge_to(&b, &BridgeOptions { static_destinations, ..BridgeOptions::default() });
        // Existing consumers are announced in any order, so the bridge must connect first.
        a.sync_with(&b).await;
        let consumers = [b.consumer(topic).await, b.consumer(queue).await];
        for round in ["first", "second"] {
            a.sync_with(&b).await;
            a.send(topic, &Message::text(round)).await;
            for consumer in &consumers {
                assert_eq!(text(&next(consumer).await), round);
            }
        }
    }
}

#[tokio::test]
async fn rejected_messages_are_dead_lettered_instead_of_blocking_a_wildcard_route() {
    DENIED.lock().push(destination("shop.denied"));
    let (a, b) = (Node::start("a").await, Node::start("b").await.guarded());
    let _bridge = a.bridge_to(&b, &BridgeOptions { prefetch: 1, ..BridgeOptions::default() });
    let consumer = b.consumer("shop.>").await;
    for name in ["shop.denied", "shop.denied", "shop.allowed"] {
        a.send(name, &Message::text(name)).await;
    }
    assert_eq!(text(&next(&consumer).await), "shop.allowed");
    wait_until(|| a.pending("DLQ.shop.denied") == 2).await;
}

#[tokio::test]
async fn bridge_reports_a_permission_error_and_resumes_when_access_is_granted() {
    let (a, b) = (Node::start("a").await.guarded(), Node::start("b").await);
    for (source, target, expected) in [(&a, &b, "cannot subscribe"), (&b, &a, "cannot forward")] {
        DENIED.lock().push(destination("payroll"));
        let bridge = source.bridge_to(target, &BridgeOptions::default());
        let consumer = target.consumer("payroll").await;
        source.send("payroll", &Message::text(expected)).await;
        wait_until(|| bridge.status().problem().is_some_and(|problem| problem.contains(expected))).await;

        DENIED.lock().retain(|it| *it != destination("payroll"));
        assert_eq!(text(&next(&consumer).await), expected);
        wait_until(|| bridge.status().problem().is_none()).await;
        bridge.stop().await;
        consumer.close().await.unwrap();
    }
}
