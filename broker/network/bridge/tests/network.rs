//! Tests the routing decisions of bridges between embedded brokers.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_bridge::{Bridge, BridgeOptions, Peer};
use corriere_broker_store::MemoryStore;
use corriere_core::provider::{
    Capabilities, Command, ConnectOptions, DeliverySink, Provider, ProviderConnection,
    ProviderError, ProviderScheme, Receipt, provider_for,
};
use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{
    AcknowledgeMode, Clock, ConnectionFactory, Consumer, ConsumerOptions, Destination,
    DestinationKind, DestinationPattern, Message, SendOptions, Session,
};
use futures_util::future::join_all;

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
        let broker =
            Broker::start(&unique, config, Arc::new(MemoryStore), Clock::system()).unwrap();
        let factory = ConnectionFactory::from_url(&format!("vm://{unique}")).unwrap();
        let client =
            ConnectionFactory::from_url(&format!("vm://{unique}?jms.clientID=client")).unwrap();
        let connection = client.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        Self {
            broker,
            peer: Peer::new(name, factory).unwrap(),
            session,
        }
    }

    /// Denies bridges access to the destinations in [`DENIED`].
    fn guarded(mut self) -> Self {
        let factory =
            ConnectionFactory::from_url(&format!("guarded://{}", self.broker.name())).unwrap();
        self.peer = Peer::new("guarded", factory).unwrap();
        self
    }

    fn bridge_to(&self, target: &Self, options: &BridgeOptions) -> Bridge {
        Bridge::start(self.peer.clone(), target.peer.clone(), options.clone())
    }

    async fn send(&self, name: &str, message: &Message) {
        self.session
            .send(&destination(name), message, &SendOptions::default())
            .await
            .unwrap();
    }

    /// Opens a consumer that takes messages only when the test asks for them.
    async fn consumer(&self, name: &str) -> Consumer {
        self.session
            .create_consumer_with_prefetch(&destination(name), 0)
            .await
            .unwrap()
    }

    /// Creates a durable subscription, or resumes it.
    async fn subscriber(&self, topic: &str, name: &str) -> Consumer {
        self.session
            .create_durable_consumer(&Destination::topic(topic).unwrap(), name)
            .await
            .unwrap()
    }

    /// Creates a durable subscription without a consumer.
    async fn subscribe_offline(&self, topic: &str, name: &str) {
        self.subscriber(topic, name).await.close().await.unwrap();
    }

    /// Returns the sorted topics of the subscriptions in which bridges collect messages.
    fn collected_topics(&self) -> Vec<String> {
        let subscriptions = self.broker.durable_subscriptions().into_iter();
        let collectors = subscriptions.filter(|it| it.name.starts_with("messages-"));
        let mut topics: Vec<_> = collectors.map(|it| it.topic.name().to_owned()).collect();
        topics.sort();
        topics
    }

    async fn publish(&self, topic: &str, numbers: Range<usize>) {
        for number in numbers {
            self.send(
                &format!("topic://{topic}"),
                &Message::from_text(number.to_string()),
            )
            .await;
        }
    }

    fn pending(&self, name: &str) -> u64 {
        self.broker
            .counts(&destination(name))
            .unwrap_or_default()
            .pending
    }

    /// Waits until this broker's bridges know about all current consumers on `other`. To do so, it
    /// opens one more consumer on `other` and waits for a test message to reach it. Advisories
    /// arrive in order, so the bridges have then seen all earlier consumers too.
    async fn sync_with(&self, other: &Self) {
        let name = format!(
            "sync.{}",
            corriere_core::ConnectionId::unique()
                .as_str()
                .replace(':', "-")
        );
        let consumer = other.consumer(&name).await;
        self.send(&name, &Message::from_text("sync")).await;
        next(&consumer).await;
    }
}

static DENIED: parking_lot::Mutex<Vec<Destination>> = parking_lot::Mutex::new(Vec::new());

/// A provider or connection that rejects sends and subscriptions for the destinations in
/// [`DENIED`].
#[derive(Debug)]
struct Guarded<T>(T, String);

/// The text of a message that a guarded broker rejects with an unknown error.
const INDIGESTIBLE: &str = "indigestible";

/// Returns the entry in [`DENIED`] that keeps bridges from listing the subscriptions of `broker`.
fn unlistable(broker: &str) -> Destination {
    destination(&format!("list.{broker}"))
}

fn open_guarded(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let provider = provider_for("vm", address)?;
    Ok(Arc::new(Guarded(
        provider,
        address.trim_start_matches('/').to_owned(),
    )))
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
        Ok(Arc::new(Guarded(connection, self.1.clone())))
    }
}

impl ProviderConnection for Guarded<Arc<dyn ProviderConnection>> {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn submit(&self, command: Command) -> Receipt {
        if let Command::Send(send) = &command
            && send
                .message
                .as_text()
                .is_ok_and(|text| text == Some(INDIGESTIBLE))
        {
            let (exception, reason) = ("com.example.PluginException".to_owned(), "no".to_owned());
            return Receipt::ready(Err(ProviderError::Remote { exception, reason }));
        }

        if matches!(command, Command::ListSubscriptions)
            && DENIED.lock().contains(&unlistable(&self.1))
        {
            return Receipt::ready(Err(ProviderError::Security {
                reason: "no permission".to_owned(),
            }));
        }

        let destination = match &command {
            Command::Send(send) => send.message.headers().destination.as_ref(),
            Command::OpenSubscription(subscribe) => Some(&subscribe.destination),
            _ => None,
        };
        if destination.is_some_and(|it| DENIED.lock().contains(it)) {
            return Receipt::ready(Err(ProviderError::Security {
                reason: "no permission".to_owned(),
            }));
        }
        self.0.submit(command)
    }
}

fn destination(name: &str) -> Destination {
    Destination::parse(name, DestinationKind::Queue).unwrap()
}

/// Connects each pair of brokers in both directions.
fn connect(pairs: &[(&Node, &Node)], max_hops: u8) -> Vec<Bridge> {
    let options = BridgeOptions {
        max_hops,
        ..BridgeOptions::default()
    };
    pairs
        .iter()
        .flat_map(|(a, b)| [a.bridge_to(b, &options), b.bridge_to(a, &options)])
        .collect()
}

async fn next(consumer: &Consumer) -> Message {
    consumer
        .receive_timeout(TIMEOUT)
        .await
        .unwrap()
        .expect("a message should arrive")
        .into_message()
}

fn text(message: &Message) -> &str {
    message.as_text().unwrap().unwrap()
}

/// Receives exactly the messages `numbers`, in order.
async fn expect(consumer: &Consumer, numbers: Range<usize>) {
    for number in numbers {
        assert_eq!(text(&next(consumer).await), number.to_string());
    }
}

async fn healthy(bridge: Bridge) -> Bridge {
    wait_until(|| bridge.status().problem().is_none()).await;
    bridge
}

fn not_forwarded(bridge: &Bridge, reason: &str) -> u64 {
    bridge
        .status()
        .not_forwarded()
        .into_iter()
        .find(|(label, _)| *label == reason)
        .unwrap()
        .1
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
    let id = a
        .session
        .send(
            &destination("work"),
            &Message::from_text("job"),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    a.sync_with(&b).await;
    assert_eq!(b.pending("work"), 0, "there is no demand yet");

    let (on_a, on_b) = (a.consumer("work").await, b.consumer("work").await);
    wait_until(|| b.pending("work") == 1).await;
    b.sync_with(&a).await;
    on_b.close().await.unwrap();
    let returned = next(&on_a).await;
    assert_eq!(path(&returned), ",a,b,");
    assert_eq!(returned.headers().jms_message_id(), Some(id.to_string()));
}

#[tokio::test]
async fn message_keeps_its_id_and_is_delivered_each_time_it_returns_to_a_broker() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let _bridges = connect(&[(&a, &b)], 1);
    let id = a
        .session
        .send(
            &destination("work"),
            &Message::from_text("job"),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    for (from, to) in [(&a, &b), (&b, &a), (&a, &b)] {
        let selector = format!("JMSMessageID = '{id}'");
        let session = to
            .session
            .connection()
            .create_session(AcknowledgeMode::Client)
            .await
            .unwrap();
        let consumer = session
            .create_consumer_with_selector(&destination("work"), &selector)
            .await
            .unwrap();
        assert_eq!(
            next(&consumer).await.headers().jms_message_id(),
            Some(id.to_string())
        );
        wait_until(|| from.pending("work") == 0).await;
        session.close().await.unwrap();
    }
}

#[tokio::test]
async fn remote_consumer_receives_matching_messages_only_within_the_hop_limit() {
    let (a, b, c, d) = tokio::join!(
        Node::start("a"),
        Node::start("b"),
        Node::start("c"),
        Node::start("d")
    );
    let _bridges = connect(&[(&a, &b), (&b, &c), (&c, &d)], 2);
    for region in ["us", "eu"] {
        a.send(
            "work",
            Message::from_text(region)
                .set_property("region", region)
                .unwrap(),
        )
        .await;
    }

    let _too_far = d.consumer("work").await;
    b.sync_with(&d).await;
    a.sync_with(&b).await;
    let selector = "region IS NOT NULL AND (region = 'eu')";
    let consumer = c
        .session
        .create_consumer_with_selector(&destination("work"), selector)
        .await
        .unwrap();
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
        subscribers.extend([
            node.consumer("topic://prices.>").await,
            node.consumer("topic://prices.tea").await,
        ]);
    }
    for round in ["first", "second"] {
        for (from, to) in [(&a, &b), (&a, &c), (&b, &c), (&c, &b), (&b, &a), (&c, &a)] {
            from.sync_with(to).await;
        }
        a.send("topic://prices.tea", &Message::from_text(round))
            .await;
        for subscriber in &subscribers {
            assert_eq!(text(&next(subscriber).await), round);
        }
    }
}

#[tokio::test]
async fn bridge_destination_filters_also_apply_to_wildcard_consumers() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let options = BridgeOptions {
        destinations: ["sync.>", "shop.>", "topic://shop.>"]
            .map(destination)
            .into(),
        excluded_destinations: ["shop.secret", "topic://shop.secret"]
            .map(destination)
            .into(),
        ..BridgeOptions::default()
    };
    let _bridge = a.bridge_to(&b, &options);
    let _ignored = (b.consumer("other").await, b.consumer("shop.>").await);
    for (scheme, wildcard) in [("queue", "shop.public.*"), ("topic", ">")] {
        let consumer = b.consumer(&format!("{scheme}://{wildcard}")).await;
        a.sync_with(&b).await;
        for name in ["other", "shop.secret", "shop.public.news"] {
            a.send(&format!("{scheme}://{name}"), &Message::from_text(name))
                .await;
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
    a.send("work", &Message::from_text("job")).await;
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
    let options = BridgeOptions {
        static_destinations,
        ..BridgeOptions::default()
    };
    let unreachable = Peer::new("b", ConnectionFactory::from_url("vm://missing").unwrap()).unwrap();
    let bridge = Bridge::start(a.peer.clone(), unreachable, options.clone());
    wait_until(|| {
        bridge
            .status()
            .problem()
            .is_some_and(|problem| problem.contains("missing"))
    })
    .await;
    a.send("topic://audit.login", &Message::from_text("kept"))
        .await;
    bridge.stop().await;

    let subscriber = b.consumer("topic://audit.login").await;
    let _bridge = a.bridge_to(&b, &options);
    assert_eq!(text(&next(&subscriber).await), "kept");
}

#[tokio::test]
async fn bridge_retries_a_message_if_the_target_broker_is_full() {
    let config = BrokerConfig {
        memory_limit: 1 << 20,
        send_timeout: Duration::ZERO,
        ..BrokerConfig::default()
    };
    let (a, b) = (Node::start("a").await, Node::with_config("b", config).await);
    let _bridge = a.bridge_to(&b, &BridgeOptions::default());
    let consumer = b.consumer("work").await;
    for _ in 0..4 {
        a.send("work", &Message::from_bytes(vec![0; 400 << 10]))
            .await;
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
    let options = BridgeOptions {
        max_hops: 2,
        ..BridgeOptions::default()
    };
    let _bridges = [a.bridge_to(&b, &options), b.bridge_to(&c, &options)];
    let (replies, mut request) = (
        a.session.create_temporary_queue().await.unwrap(),
        Message::from_text("question"),
    );
    request.headers_mut().reply_to = Some(Destination::clone(&replies));
    let id = a
        .session
        .send(&destination("quotes"), &request, &SendOptions::default())
        .await
        .unwrap();

    let request = next(&c.consumer("quotes").await).await;
    assert_eq!(request.headers().correlation_id, None);
    assert_eq!(request.original_id(), Some(id.to_string()));
    assert_eq!(request.headers().jms_message_id(), Some(id.to_string()));
    let reply_to = request.headers().reply_to.as_ref().unwrap();
    c.session
        .send(
            reply_to,
            &Message::from_text("answer"),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    assert_eq!(
        text(&next(&a.session.create_consumer(&replies).await.unwrap()).await),
        "answer"
    );
}

#[tokio::test]
async fn virtual_topic_message_reaches_each_remote_consumer_exactly_once() {
    let names = [
        "topic://VirtualTopic.orders",
        "Consumer.billing.VirtualTopic.orders",
    ];
    expect_one_copy_each(
        names,
        ["Consumer.audit.>", "Consumer.*.VirtualTopic.>"],
        &[],
    )
    .await;
}

#[tokio::test]
async fn message_of_a_virtual_topic_with_configured_names_reaches_each_remote_consumer_exactly_once()
 {
    let topics = DestinationPattern::topic("events.>").unwrap();
    let configured = [VirtualTopics {
        topics,
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: false,
    }];
    let names = ["topic://events.orders", "Sub.billing.events.orders"];
    expect_one_copy_each(names, ["Sub.audit.>", "Sub.*.events.>"], &configured).await;
}

async fn expect_one_copy_each(
    [topic, queue]: [&str; 2],
    [other_group, all_groups]: [&str; 2],
    virtual_topics: &[VirtualTopics],
) {
    let config = || BrokerConfig {
        virtual_topics: virtual_topics.to_vec(),
        ..BrokerConfig::default()
    };
    let filters: [(&[&str], &[&str]); 6] = [
        (&[], &[]),
        (&[topic], &[]),
        (&[queue], &[]),
        (&[topic, queue], &[]),
        (&[], &[other_group]),
        (&[], &[all_groups]),
    ];
    for (always, never) in filters {
        let (a, b) = (
            Node::with_config("a", config()).await,
            Node::with_config("b", config()).await,
        );
        let [static_destinations, excluded_destinations] =
            [always, never].map(|names| names.iter().copied().map(destination).collect());
        let options = BridgeOptions {
            static_destinations,
            excluded_destinations,
            virtual_topics: virtual_topics.to_vec(),
            ..BridgeOptions::default()
        };
        let _bridge = a.bridge_to(&b, &options);
        // Existing consumers are announced in any order, so the bridge must connect first.
        a.sync_with(&b).await;
        let consumers = [b.consumer(topic).await, b.consumer(queue).await];
        for round in ["first", "second"] {
            a.sync_with(&b).await;
            a.send(topic, &Message::from_text(round)).await;
            for consumer in &consumers {
                assert_eq!(text(&next(consumer).await), round, "{options:?}");
            }
        }
    }
}

#[tokio::test]
async fn rejected_messages_are_dead_lettered_instead_of_blocking_a_wildcard_route() {
    DENIED.lock().push(destination("shop.denied"));
    let (a, b) = (Node::start("a").await, Node::start("b").await.guarded());
    let _bridge = a.bridge_to(
        &b,
        &BridgeOptions {
            prefetch: 1,
            ..BridgeOptions::default()
        },
    );
    let consumer = b.consumer("shop.>").await;
    for name in ["shop.denied", "shop.denied", "shop.allowed"] {
        a.send(name, &Message::from_text(name)).await;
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
        source.send("payroll", &Message::from_text(expected)).await;
        wait_until(|| {
            bridge
                .status()
                .problem()
                .is_some_and(|problem| problem.contains(expected))
        })
        .await;

        DENIED.lock().retain(|it| *it != destination("payroll"));
        assert_eq!(text(&next(&consumer).await), expected);
        wait_until(|| bridge.status().problem().is_none()).await;
        bridge.stop().await;
        consumer.close().await.unwrap();
    }
}

#[tokio::test]
async fn offline_durable_subscribers_receive_what_is_published_while_the_link_is_down() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let (topic, wildcard) = (Destination::topic("prices.tea").unwrap(), "news.>");
    let options = ConsumerOptions::default()
        .with_selector(corriere_core::Selector::parse("JMSPriority = 4").unwrap());
    b.session
        .create_shared_durable_consumer_with(&topic, "shared", &options)
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    b.subscribe_offline(wildcard, "wildcard").await;
    for bridge in connect(&[(&a, &b)], 1) {
        healthy(bridge).await.stop().await;
    }
    a.publish("prices.tea", 0..300).await;
    a.publish("news.sport", 0..300).await;

    let _bridges = connect(&[(&a, &b)], 1);
    expect(
        &b.session
            .create_shared_durable_consumer_with(&topic, "shared", &options)
            .await
            .unwrap(),
        0..300,
    )
    .await;
    expect(&b.subscriber(wildcard, "wildcard").await, 0..300).await;
    assert_eq!(
        b.collected_topics(),
        [""; 0],
        "a bridge's subscription must not create demand in return"
    );
}

#[tokio::test]
async fn demand_and_backlog_end_with_the_last_durable_subscription_even_if_the_link_was_down() {
    let (a, b) = (Node::start("a").await, Node::start("b").await);
    let bridge = a.bridge_to(&b, &BridgeOptions::default());
    for (topic, name) in [("news", "first"), ("news", "second"), ("prices", "third")] {
        b.subscribe_offline(topic, name).await;
    }
    wait_until(|| a.collected_topics() == ["news", "prices"]).await;
    b.session.unsubscribe("first").await.unwrap();
    b.session.unsubscribe("third").await.unwrap();
    wait_until(|| a.collected_topics() == ["news"]).await;

    bridge.stop().await;
    a.publish("news", 0..500).await;
    b.session.unsubscribe("second").await.unwrap();
    let _bridge = a.bridge_to(&b, &BridgeOptions::default());
    wait_until(|| a.broker.durable_subscriptions().is_empty()).await;
}

#[tokio::test]
async fn demand_remains_while_the_bridge_cannot_list_the_subscriptions_of_its_target() {
    let (a, b) = (Node::start("a").await, Node::start("b").await.guarded());
    b.subscribe_offline("news", "reader").await;
    healthy(a.bridge_to(&b, &BridgeOptions::default()))
        .await
        .stop()
        .await;

    DENIED.lock().push(unlistable(b.broker.name()));
    let bridge = a.bridge_to(&b, &BridgeOptions::default());
    wait_until(|| {
        bridge
            .status()
            .problem()
            .is_some_and(|problem| problem.contains("cannot list"))
    })
    .await;
    b.subscribe_offline("prices", "trader").await;
    wait_until(|| a.collected_topics() == ["news", "prices"]).await;
    a.publish("news", 0..3).await;
    expect(&b.subscriber("news", "reader").await, 0..3).await;
}

#[tokio::test]
async fn durable_demand_crosses_several_brokers_and_outlasts_their_links() {
    let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
    c.subscribe_offline("news", "reader").await;
    let (near, far) = (connect(&[(&a, &b)], 2), connect(&[(&b, &c)], 2));
    wait_until(|| a.collected_topics() == ["news"]).await;
    join_all(near.into_iter().chain(far).map(Bridge::stop)).await;
    a.publish("news", 0..200).await;

    // The demand of `c` must hold although `b` has no link to it.
    let _near = join_all(connect(&[(&a, &b)], 2).into_iter().map(healthy)).await;
    a.publish("news", 200..400).await;
    let _far = connect(&[(&b, &c)], 2);
    expect(&c.subscriber("news", "reader").await, 0..400).await;
}

#[tokio::test]
async fn durable_demand_does_not_keep_itself_alive_in_a_ring() {
    let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
    let _bridges = connect(&[(&a, &b), (&b, &c), (&c, &a)], 5);
    let subscriber = c.subscriber("news", "reader").await;
    wait_until(|| {
        [&a, &b, &c]
            .iter()
            .all(|node| !node.collected_topics().is_empty())
    })
    .await;
    a.publish("news", 0..50).await;
    let mut received = HashSet::new();
    while received.len() < 50 {
        assert!(
            received.insert(text(&next(&subscriber).await).to_owned()),
            "duplicate"
        );
    }

    subscriber.close().await.unwrap();
    c.session.unsubscribe("reader").await.unwrap();
    wait_until(|| {
        [&a, &b, &c]
            .iter()
            .all(|node| node.broker.durable_subscriptions().is_empty())
    })
    .await;
}

/// The target remembers only one duplicate id, so it cannot hide a message that the bridge forwards
/// twice.
#[tokio::test]
async fn overlapping_subscriptions_receive_a_backlog_once_and_in_order_even_if_the_oldest_is_deleted()
 {
    let config = BrokerConfig {
        duplicate_id_cache_size: 1,
        ..BrokerConfig::default()
    };
    for is_deleted in [false, true] {
        let (a, b) = (
            Node::start("a").await,
            Node::with_config("b", config.clone()).await,
        );
        let options = BridgeOptions {
            prefetch: 10,
            ..BridgeOptions::default()
        };
        b.subscribe_offline("prices.>", "all").await;
        let bridge = healthy(a.bridge_to(&b, &options)).await;
        let subscriber = b.subscriber("prices.tea", "tea").await;
        wait_until(|| a.collected_topics() == ["prices.>", "prices.tea"]).await;
        bridge.stop().await;
        a.publish("prices.coffee", 0..500).await;
        a.publish("prices.tea", 0..500).await;
        if is_deleted {
            b.session.unsubscribe("all").await.unwrap();
        }

        let _watcher = b.consumer("topic://>").await;
        let bridge = healthy(a.bridge_to(&b, &options)).await;
        a.publish("prices.tea", 500..600).await;
        expect(&subscriber, 0..600).await;
        assert!(not_forwarded(&bridge, "other_route") >= 500);
        if is_deleted {
            wait_until(|| a.collected_topics() == ["prices.tea"]).await;
        }
        a.publish("prices.tea", 600..610).await;
        expect(&subscriber, 600..610).await;
    }
}

#[tokio::test]
async fn durable_route_keeps_its_copy_until_the_target_confirms_that_of_another_route() {
    let (a, b) = (Node::start("a").await, Node::start("b").await.guarded());
    let bridge = a.bridge_to(&b, &BridgeOptions::default());
    let _older = b.consumer("topic://ledger").await;
    a.sync_with(&b).await;
    let subscriber = b.subscriber("ledger", "books").await;
    wait_until(|| a.collected_topics() == ["ledger"]).await;

    DENIED.lock().push(destination("topic://ledger"));
    a.publish("ledger", 0..1).await;
    wait_until(|| not_forwarded(&bridge, "retried") > 0).await;
    bridge.stop().await;
    DENIED
        .lock()
        .retain(|it| *it != destination("topic://ledger"));
    let _bridge = a.bridge_to(&b, &BridgeOptions::default());
    expect(&subscriber, 0..1).await;
}

#[tokio::test]
async fn consumer_queue_without_a_consumer_receives_what_is_published_on_another_broker() {
    let queue = "Consumer.billing.VirtualTopic.orders";
    for excluded_destinations in [Vec::new(), vec![destination("Consumer.*.VirtualTopic.>")]] {
        let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
        c.consumer(queue).await.close().await.unwrap();
        let options = BridgeOptions {
            excluded_destinations,
            ..BridgeOptions::default()
        };
        for (from, to) in [(&b, &c), (&c, &b), (&a, &b)] {
            healthy(from.bridge_to(to, &options)).await.stop().await;
        }
        assert_eq!(
            a.broker.durable_subscriptions(),
            [],
            "`a` is beyond the hop limit"
        );
        assert_eq!(
            c.broker.durable_subscriptions(),
            [],
            "the queue must not create demand in return"
        );

        b.publish("VirtualTopic.orders", 0..10).await;
        let _bridge = b.bridge_to(&c, &options);
        expect(&c.consumer(queue).await, 0..10).await;
    }
}

#[tokio::test]
async fn skipped_topic_messages_are_counted_by_reason() {
    let (a, b, c) = tokio::join!(Node::start("a"), Node::start("b"), Node::start("c"));
    for node in [&a, &b, &c] {
        node.subscribe_offline(">", "all").await;
    }
    let options = BridgeOptions {
        excluded_destinations: vec![destination("topic://secret")],
        ..Default::default()
    };
    let [there, back, onward] =
        [(&a, &b), (&b, &a), (&b, &c)].map(|(from, to)| from.bridge_to(to, &options));
    let (there, back, onward) = tokio::join!(healthy(there), healthy(back), healthy(onward));
    a.publish("secret", 0..1).await;
    a.publish("news", 0..2).await;
    for (bridge, reason, count) in [
        (&there, "excluded", 1),
        (&back, "already_visited", 2),
        (&onward, "hop_limit", 2),
    ] {
        wait_until(|| not_forwarded(bridge, reason) == count).await;
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_alone_fails_with_an_unknown_error_is_reported_and_then_dead_lettered() {
    let (a, b) = (Node::start("a").await, Node::start("b").await.guarded());
    let bridge = a.bridge_to(&b, &BridgeOptions::default());
    let consumer = b.consumer("work").await;
    a.send("work", &Message::from_text(INDIGESTIBLE)).await;
    wait_until(|| not_forwarded(&bridge, "retried") > 20).await;
    assert!(
        bridge
            .status()
            .problem()
            .is_some_and(|problem| problem.contains("PluginException"))
    );
    assert_eq!(a.pending("work"), 1, "the fault may lie with the target");

    for _ in 0..20 {
        let retried = not_forwarded(&bridge, "retried");
        a.send("work", &Message::from_text("fine")).await;
        next(&consumer).await;
        wait_until(|| not_forwarded(&bridge, "retried") > retried || a.pending("DLQ.work") == 1)
            .await;
    }
    assert_eq!(
        (
            a.pending("DLQ.work"),
            not_forwarded(&bridge, "dead_lettered")
        ),
        (1, 1)
    );
}
