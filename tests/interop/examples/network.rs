//! Tests networks of brokers over TCP: three `corriere` processes with injected faults, and a
//! bridge to ActiveMQ.

use std::collections::HashSet;
use std::fmt::Write;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_broker::internal::BrokerInternals;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{Command, DeliverySink, Dispatch, Event, ProviderError};
use corriere_core::{AcknowledgeMode, ConnectionFactory, Consumer, Destination};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::application_helpers::start_application;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use corriere_tests::fault_proxy::{BrokerAddress, FaultProxy};
use corriere_tests::java::ActiveMq;
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::examples::program::Program;

const NAMES: [&str; 3] = ["rome", "milan", "turin"];
const ROUNDS: usize = 9;
const MESSAGES_PER_ROUND: usize = 150;
/// Every message with a multiple of this number is also published to a topic.
const AUDIT_INTERVAL: usize = 5;

/// A full mesh of three brokers: each broker has a bridge to the other two.
struct Network {
    brokers: [Option<Program>; 3],
    /// The proxies in front of the brokers. `proxies[i][j]` carries the bridge from broker `j` to
    /// broker `i`, and `proxies[i][i]` carries the clients of broker `i`.
    proxies: Vec<Vec<FaultProxy>>,
    urls: [String; 3],
    data: TempDir,
}

impl Network {
    async fn start() -> Self {
        let three_proxies =
            |_| join_all(NAMES.map(|_| FaultProxy::with_target(BrokerAddress::default())));
        let proxies = join_all(NAMES.map(three_proxies)).await;
        let data = tempfile::tempdir().unwrap();
        let mut network = Self {
            brokers: Default::default(),
            proxies,
            urls: Default::default(),
            data,
        };
        (0..3).for_each(|index| network.restart(index));
        network
    }

    /// Kills the broker at `index` if it is running, then starts it again with the same data
    /// directory.
    fn restart(&mut self, index: usize) {
        self.brokers[index] = None;
        self.proxies[index].iter().for_each(FaultProxy::go_offline);
        let mut config = format!(
            "[broker]\nname = '{}'\ndata_directory = {:?}\n",
            NAMES[index],
            self.data.path()
        );
        for other in (0..3).filter(|other| *other != index) {
            let url = self.proxies[other][index].url();
            writeln!(
                config,
                "bridges.{} = {{ url = '{url}', max_hops = 2, prefetch = 10 }}",
                NAMES[other]
            )
            .unwrap();
        }

        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("broker.toml"), config).unwrap();
        let arguments = [
            "broker",
            "--config=broker.toml",
            "--listen=tcp://127.0.0.1:0",
            "--admin=off",
        ];
        let broker =
            self.brokers[index].insert(Program::start_in(directory, "corriere", arguments));
        self.urls[index] = broker.wait_for_line("Accepting clients on ");
        self.proxies[index]
            .iter()
            .for_each(|proxy| proxy.set_target(&self.urls[index]));
    }

    async fn session(&self, index: usize) -> Session {
        self.session_with(index, "").await
    }

    async fn session_with(&self, index: usize, more_options: &str) -> Session {
        let options = "maxReconnectDelay=50&jms.redeliveryPolicy.maximumRedeliveries=-1";
        session(&format!(
            "failover:({})?{options}{more_options}",
            self.proxies[index][index].url()
        ))
        .await
    }
}

async fn session(url: &str) -> Session {
    let connection = or_timeout(
        ConnectionFactory::from_url(url)
            .unwrap()
            .create_connection(),
    )
    .await
    .unwrap();
    connection.start().unwrap();
    connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap()
}

#[derive(Default)]
struct Received {
    texts: HashSet<String>,
    duplicates: usize,
    max_hops: i32,
}

impl Received {
    async fn receive_until(&mut self, consumer: &Consumer, count: usize) {
        while self.texts.len() < count {
            let message = next(consumer).await;
            self.duplicates += usize::from(!self.texts.insert(text(&message).to_owned()));
            self.max_hops = self
                .max_hops
                .max(message.property("bridgeHops").unwrap().unwrap_or(0));
        }
    }
}

/// In each round, the consumer moves to the next broker and leaves a backlog behind. While messages
/// are in transit, one bridge to the consumer's broker is cut and one broker is killed. A durable
/// subscriber is offline throughout.
#[tokio::test(flavor = "multi_thread")]
async fn bridge_and_broker_failures_cause_no_message_loss_or_forwarding_loops() {
    let (mut network, mut received) = (Network::start().await, Received::default());
    let (audit, auditor) = (
        Destination::topic("audit").unwrap(),
        network.session_with(0, "&jms.clientID=auditor").await,
    );
    auditor
        .create_durable_consumer(&audit, "audit")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    for (index, name) in NAMES.into_iter().enumerate().skip(1) {
        // Wait until the demand has reached this broker.
        let (session, subscriber) = (
            network.session(index).await,
            auditor
                .create_durable_consumer(&audit, "audit")
                .await
                .unwrap(),
        );
        or_timeout(async {
            loop {
                send_text(&session, &audit, name).await;
                let received = subscriber
                    .receive_timeout(Duration::from_millis(100))
                    .await
                    .unwrap();
                if received.is_some_and(|message| text(&message) == name) {
                    break;
                }
            }
        })
        .await;
        subscriber.close().await.unwrap();
    }
    auditor.connection().close().await.unwrap();
    for round in 0..ROUNDS {
        let (consuming, producing, killed) = (round % 3, (round + 1) % 3, round / 3);
        let consumer = network
            .session(consuming)
            .await
            .create_consumer(&queue("work"))
            .await
            .unwrap();
        let session = network.session(producing).await;
        let sent = round * MESSAGES_PER_ROUND;
        let audit = audit.clone();
        let producer = tokio::spawn(async move {
            for number in sent..sent + MESSAGES_PER_ROUND {
                if number % AUDIT_INTERVAL == 0 {
                    send_text(&session, &audit, &number.to_string()).await;
                }
                send_text(&session, &queue("work"), &number.to_string()).await;
            }
        });
        received
            .receive_until(&consumer, received.texts.len() + 10)
            .await;
        network.proxies[consuming][producing].go_offline();
        received.receive_until(&consumer, sent + 20).await;
        network.restart(killed);
        received
            .receive_until(&consumer, sent + MESSAGES_PER_ROUND * 2 / 3)
            .await;
        producer.await.unwrap();
        network.proxies[consuming][producing].set_target(&network.urls[consuming]);
    }
    let consumer = network
        .session(0)
        .await
        .create_consumer(&queue("work"))
        .await
        .unwrap();
    received
        .receive_until(&consumer, ROUNDS * MESSAGES_PER_ROUND)
        .await;
    println!(
        "{} duplicates, at most {} hops",
        received.duplicates, received.max_hops
    );
    // A message needs up to two hops whenever the consumer moves. A looping message would reach the
    // limit of 64.
    assert!(
        (2..=32).contains(&received.max_hops),
        "a message crossed {} bridges",
        received.max_hops
    );

    let auditor = network.session_with(0, "&jms.clientID=auditor").await;
    let subscriber = auditor
        .create_durable_consumer(&audit, "audit")
        .await
        .unwrap();
    let mut audited = HashSet::new();
    while audited.len() < ROUNDS * MESSAGES_PER_ROUND / AUDIT_INTERVAL {
        if let Ok(number) = text(&*next(&subscriber).await).parse::<usize>() {
            assert!(audited.insert(number), "{number} was delivered twice");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_message_is_stored_once_if_the_bridge_loses_its_confirmation() {
    let target =
        start_application("[broker]\nname = 'depot'\nlisten = ['tcp://127.0.0.1:0']").await;
    let proxy = FaultProxy::start(&target.listen_urls()[0]).await;
    let bridge = format!(
        "url = '{}'\ndestinations = []\nstatic_destinations = ['work']",
        proxy.url()
    );
    let source = start_application(&format!(
        "[broker]\nname = 'branch'\n[broker.bridges.depot]\n{bridge}"
    ))
    .await;
    let pending = |app: &Application| {
        app.broker()
            .unwrap()
            .counts(&queue("work"))
            .unwrap_or_default()
            .pending
    };
    let template = source.template().unwrap();
    template.convert_and_send_to("work", "first").await.unwrap();
    wait_until("the first message is forwarded", || pending(&source) == 0).await;

    proxy.cut_after_receiving(0);
    template
        .convert_and_send_to("work", "second")
        .await
        .unwrap();
    wait_until("the outage is reported", || {
        source.health().liveness().status == HealthStatus::Degraded
    })
    .await;
    assert_eq!(pending(&source), 1);
    proxy.cut_after_receiving(usize::MAX);
    wait_until("the second message is forwarded", || pending(&source) == 0).await;
    assert_eq!(pending(&target), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_port_has_the_metrics_of_a_bridge() {
    let target =
        start_application("[broker]\nname = 'counted'\nlisten = ['tcp://127.0.0.1:0']").await;
    let bridge = format!(
        "bridges.counted = {{ url = '{}', static_destinations = ['work'] }}",
        target.listen_urls()[0]
    );
    let source = admin_application(&bridge).start().await.unwrap();
    let client = AdminClient::new(&source);
    client.send("queues/work", 3);
    for sample in [
        r#"corriere_bridge_up{bridge="counted.outbound"} 1"#,
        r#"corriere_bridge_forwarded_total{bridge="counted.outbound"} 3"#,
        r#"corriere_bridge_not_forwarded_total{bridge="counted.outbound",reason="retried"} 0"#,
    ] {
        wait_until(sample, || {
            client
                .call("GET /metrics", "")
                .1
                .lines()
                .any(|line| line == sample)
        })
        .await;
    }
}

async fn wait_for_bridges(app: &Application) {
    wait_until("the bridges are up", || {
        app.health().liveness().status == HealthStatus::Up
    })
    .await;
}

async fn publish(session: &Session, topic: &Destination, numbers: Range<usize>) {
    for number in numbers {
        send_text(session, topic, &number.to_string()).await;
    }
}

async fn expect(consumer: &Consumer, numbers: Range<usize>) {
    for number in numbers {
        assert_eq!(text(&*next(consumer).await), number.to_string());
    }
}

/// The bridge runs on the publisher's broker or on the subscriber's, which has users in the first
/// case.
#[tokio::test(flavor = "multi_thread")]
async fn durable_subscriber_loses_nothing_when_it_is_offline_the_link_fails_or_a_broker_restarts() {
    let topic = Destination::topic("prices").unwrap();
    for (direction, host, other) in [("outbound", 0, 1), ("inbound", 1, 0)] {
        let (data, proxy) = (
            tempfile::tempdir().unwrap(),
            FaultProxy::with_target(BrokerAddress::default()).await,
        );
        let names = ["near", "far"];
        let start = async |index: usize| {
            let mut config = format!(
                "[broker]\nname = '{}'\ndata_directory = {:?}\n",
                names[index],
                data.path()
            );
            if index == host {
                let url = format!(
                    "{}?jms.userName=link&jms.password=secret-of-the-link",
                    proxy.url()
                );
                writeln!(
                    config,
                    "bridges.{} = {{ url = '{url}', direction = '{direction}' }}",
                    names[other]
                )
                .unwrap();
            } else {
                config.push_str("listen = ['tcp://127.0.0.1:0']\n");
                config.push_str(
                    "users.link = { password = 'secret-of-the-link', groups = ['admins'] }",
                );
            }
            start_application(&config).await
        };
        let subscriber = async || {
            session("vm://far?jms.clientID=trader")
                .await
                .create_durable_consumer(&topic, "prices")
                .await
                .unwrap()
        };
        let mut apps = vec![start(0).await, start(1).await];
        subscriber()
            .await
            .session()
            .connection()
            .close()
            .await
            .unwrap();
        proxy.set_target(&apps[other].listen_urls()[0]);
        wait_for_bridges(&apps[host]).await;

        // The link is cut while messages are in transit.
        let (publisher, consumer) = (session("vm://near").await, subscriber().await);
        publish(&publisher, &topic, 0..50).await;
        proxy.go_offline();
        publish(&publisher, &topic, 50..100).await;
        proxy.set_target(&apps[other].listen_urls()[0]);
        expect(&consumer, 0..100).await;
        consumer.session().connection().close().await.unwrap();
        publish(&publisher, &topic, 100..150).await;

        proxy.go_offline();
        apps.pop().unwrap().stop().await;
        apps.pop().unwrap().stop().await;
        apps.push(start(0).await);
        publish(&session("vm://near").await, &topic, 150..200).await;
        apps.push(start(1).await);
        proxy.set_target(&apps[other].listen_urls()[0]);
        let consumer = subscriber().await;
        expect(&consumer, 100..200).await;

        consumer.close().await.unwrap();
        consumer.session().unsubscribe("prices").await.unwrap();
        wait_until("the demand ends", || {
            apps[0].broker().unwrap().durable_subscriptions().is_empty()
        })
        .await;
        join_all(apps.into_iter().map(Application::stop)).await;
    }
}

/// The runtime has one thread, so the bridge's task has no head start on the first publication.
#[tokio::test]
async fn static_topic_reaches_a_subscription_of_which_the_bridge_has_not_learned() {
    let (topic, proxy) = (
        Destination::topic("audit").unwrap(),
        FaultProxy::with_target(BrokerAddress::default()).await,
    );
    let far = start_application("[broker]\nname = 'archive'\nlisten = ['tcp://127.0.0.1:0']").await;
    let auditor = session("vm://archive?jms.clientID=auditor").await;
    let subscriber = auditor
        .create_durable_consumer(&topic, "audit")
        .await
        .unwrap();
    let bridge = format!(
        "url = '{}'\nstatic_destinations = ['topic://audit']",
        proxy.url()
    );
    let near = start_application(&format!(
        "[broker]\nname = 'till'\n[broker.bridges.archive]\n{bridge}"
    ))
    .await;
    assert_eq!(near.broker().unwrap().durable_subscriptions().len(), 1);
    let publisher = session("vm://till").await;
    publish(&publisher, &topic, 0..10).await;
    proxy.set_target(&far.listen_urls()[0]);
    expect(&subscriber, 0..10).await;

    subscriber.close().await.unwrap();
    auditor.unsubscribe("audit").await.unwrap();
    let subscriber = auditor
        .create_durable_consumer(&topic, "new")
        .await
        .unwrap();
    publish(&publisher, &topic, 10..20).await;
    expect(&subscriber, 10..20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_broker_lists_all_subscriptions_but_only_for_a_user_who_may_read_consumer_advisories()
 {
    const SUBSCRIPTIONS: usize = 1_100;
    let far = start_application(
        "[broker]\nname = 'crowded'\nlisten = ['tcp://127.0.0.1:0']
         users.link = { password = 'secret-of-the-link', groups = ['links'] }
         users.guest.password = 'secret-of-the-link'
         permissions.advisories = { topic = 'ActiveMQ.Advisory.>', read = ['links'] }",
    )
    .await;
    let subscriber = session("vm://crowded?jms.clientID=trader").await;
    for name in (0..SUBSCRIPTIONS).map(|number| format!("share{number}")) {
        let topic = Destination::topic(&name).unwrap();
        subscriber
            .create_durable_consumer(&topic, &name)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
    }
    let url = |user| {
        format!(
            "{}?jms.userName={user}&jms.password=secret-of-the-link",
            far.listen_urls()[0]
        )
    };
    let near = start_application(&format!(
        "[broker]\nname = 'quiet'\nbridges.crowded.url = '{}'",
        url("link")
    ))
    .await;
    wait_for_bridges(&near).await;
    assert_eq!(
        near.broker().unwrap().durable_subscriptions().len(),
        SUBSCRIPTIONS
    );

    let factory = ConnectionFactory::from_url(&url("guest")).unwrap();
    let guest = factory
        .provider()
        .unwrap()
        .connect(factory.connect_options(), Arc::new(NoDeliveries))
        .await
        .unwrap();
    let denied = guest.submit(Command::ListSubscriptions).await;
    assert!(
        matches!(denied, Err(ProviderError::Security { .. })),
        "{denied:?}"
    );
}

#[derive(Debug)]
struct NoDeliveries;

impl DeliverySink for NoDeliveries {
    fn deliver(&self, _: Vec<Dispatch>) {}

    fn notify(&self, _: Event) {}
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn durable_subscriptions_create_lasting_demand_to_and_from_activemq() {
    let (activemq, topic) = (ActiveMq::start(), |name: &str| {
        Destination::topic(name).unwrap()
    });
    let address = activemq.url().replace("localhost", "127.0.0.1");
    let proxy = FaultProxy::with_target(BrokerAddress::default()).await;
    let bridge = format!("url = '{}'\ndirection = 'both'", proxy.url());
    let app = start_application(&format!(
        "[broker]\nname = 'modern'\n[broker.bridges.classic]\n{bridge}"
    ))
    .await;
    let classic = session(&format!("{}?jms.clientID=trader", activemq.url())).await;
    let modern = session("vm://modern?jms.clientID=trader").await;
    let directions = [
        ("outbound", &modern, &classic),
        ("inbound", &classic, &modern),
    ];
    let subscribe = async |session: &Session, name: &str| {
        session
            .create_durable_consumer(&topic(&format!("{name}.>")), name)
            .await
            .unwrap()
    };
    let consumer_queue = |name: &str| queue(&format!("Consumer.billing.VirtualTopic.{name}"));
    for (name, _, to) in directions {
        subscribe(to, name).await.close().await.unwrap();
        to.create_consumer(&consumer_queue(name))
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
    }
    proxy.set_target(&address);
    wait_for_bridges(&app).await;

    proxy.go_offline();
    for (name, from, _) in directions {
        publish(from, &topic(&format!("{name}.news")), 0..150).await;
        publish(from, &topic(&format!("VirtualTopic.{name}")), 0..5).await;
    }
    proxy.set_target(&address);
    for (name, _, to) in directions {
        expect(
            &to.create_consumer(&consumer_queue(name)).await.unwrap(),
            0..5,
        )
        .await;
        let subscriber = subscribe(to, name).await;
        expect(&subscriber, 0..150).await;
        subscriber.close().await.unwrap();
        to.unsubscribe(name).await.unwrap();
    }
    let collects = |it: &corriere_broker::DurableSubscription| it.name.starts_with("messages-");
    wait_until("the demand ends", || {
        !app.broker()
            .unwrap()
            .durable_subscriptions()
            .iter()
            .any(collects)
    })
    .await;
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn queue_on_activemq_gets_a_message_once_if_the_bridge_loses_its_confirmation() {
    let (activemq, work) = (ActiveMq::start(), queue("work"));
    let proxy = FaultProxy::start(&activemq.url().replace("localhost", "127.0.0.1")).await;
    let bridge = format!(
        "url = '{}'\ndestinations = []\nstatic_destinations = ['work']",
        proxy.url()
    );
    let app = start_application(&format!(
        "[broker]\nname = 'sender'\n[broker.bridges.classic]\n{bridge}"
    ))
    .await;
    let is_forwarded = || {
        app.broker()
            .unwrap()
            .counts(&work)
            .unwrap_or_default()
            .pending
            == 0
    };
    let (sender, classic) = (session("vm://sender").await, session(activemq.url()).await);
    let consumer = classic.create_consumer(&work).await.unwrap();
    publish(&sender, &work, 0..1).await;
    wait_until("the first message is forwarded", is_forwarded).await;

    proxy.cut_after_receiving(0);
    publish(&sender, &work, 1..2).await;
    wait_until("the outage is reported", || {
        app.health().liveness().status == HealthStatus::Degraded
    })
    .await;
    proxy.cut_after_receiving(usize::MAX);
    publish(&sender, &work, 2..3).await;
    expect(&consumer, 0..3).await;
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn virtual_topic_message_reaches_each_consumer_on_activemq_once() {
    let (activemq, topic) = (
        ActiveMq::start(),
        Destination::topic("VirtualTopic.orders").unwrap(),
    );
    let billing = queue("Consumer.billing.VirtualTopic.orders");
    let classic = session(&format!("{}?jms.clientID=trader", activemq.url())).await;
    let subscriber = classic
        .create_durable_consumer(&topic, "orders")
        .await
        .unwrap();
    let consumer = classic.create_consumer(&billing).await.unwrap();
    let bridge = format!("url = '{}'\ndirection = 'both'", activemq.url());
    let app = start_application(&format!(
        "[broker]\nname = 'outlet'\n[broker.bridges.classic]\n{bridge}"
    ))
    .await;
    wait_for_bridges(&app).await;

    let shop = session("vm://outlet").await;
    publish(&shop, &topic, 0..20).await;
    expect(&subscriber, 0..20).await;
    // This message follows every copy that ActiveMQ has made or that the bridge forwards.
    publish(&shop, &billing, 20..21).await;
    expect(&consumer, 0..21).await;
    assert_eq!(app.health().liveness().status, HealthStatus::Up);
    app.stop().await;
}

async fn publish_with_type(session: &Session, topic: &Destination) -> String {
    let mut order = Message::from_text("0");
    order.headers_mut().message_type = Some("order".into());
    session
        .send(topic, &order, &Default::default())
        .await
        .unwrap()
        .to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn typed_virtual_topic_message_reaches_a_queue_on_activemq_once_or_with_a_flagged_duplicate()
{
    let excluded = "excluded_destinations = ['Consumer.*.VirtualTopic.>']";
    for (name, filter, expected_flags, status) in [
        ("flagged", "", &[false, true][..], HealthStatus::Degraded),
        ("exact", excluded, &[false][..], HealthStatus::Up),
    ] {
        let (activemq, topic) = (
            ActiveMq::start(),
            Destination::topic("VirtualTopic.orders").unwrap(),
        );
        let billing = queue("Consumer.billing.VirtualTopic.orders");
        let classic = session(&format!("{}?jms.clientID=trader", activemq.url())).await;
        let subscriber = classic
            .create_durable_consumer(&topic, "orders")
            .await
            .unwrap();
        let consumer = classic.create_consumer(&billing).await.unwrap();
        let bridge = format!("url = '{}'\n{filter}", activemq.url());
        let config = format!("[broker]\nname = '{name}'\n[broker.bridges.classic]\n{bridge}");
        let app = start_application(&config).await;
        wait_for_bridges(&app).await;

        let shop = session(&format!("vm://{name}")).await;
        let id = publish_with_type(&shop, &topic).await;
        assert_eq!(
            next(&subscriber).await.headers().message_type.as_deref(),
            Some("order")
        );
        let mut flags = Vec::new();
        for _ in expected_flags {
            let copy = next(&consumer).await;
            assert_eq!(copy.original_id().as_ref(), Some(&id));
            assert_eq!(copy.headers().destination.as_ref(), Some(&billing));
            flags.push(copy.properties().get("bridgeSubscribersOnly").is_some());
        }
        flags.sort_unstable();
        assert_eq!(flags, expected_flags);
        // This message follows every copy of the first one.
        publish(&shop, &topic, 1..2).await;
        expect(&subscriber, 1..2).await;
        expect(&consumer, 1..2).await;
        wait_until("the health shows whether there are duplicates", || {
            app.health().liveness().status == status
        })
        .await;
        app.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
async fn topic_message_that_is_repeated_to_activemq_keeps_its_original_id() {
    let (activemq, topic) = (ActiveMq::start(), Destination::topic("prices").unwrap());
    let address = activemq.url().replace("localhost", "127.0.0.1");
    let classic = session(&format!("{}?jms.clientID=trader", activemq.url())).await;
    let subscriber = classic
        .create_durable_consumer(&topic, "prices")
        .await
        .unwrap();
    let (client_proxy, bridge_proxy) = (
        FaultProxy::start(&address).await,
        FaultProxy::start(&address).await,
    );
    let bridge = format!(
        "url = '{}'\nstatic_destinations = ['topic://prices']",
        bridge_proxy.url()
    );
    let app = start_application(&format!(
        "[broker]\nname = 'ticker'\n[broker.bridges.classic]\n{bridge}"
    ))
    .await;
    wait_for_bridges(&app).await;

    let failover = format!("failover:({})?maxReconnectDelay=50", client_proxy.url());
    for (url, proxy) in [
        (failover.as_str(), &client_proxy),
        ("vm://ticker", &bridge_proxy),
    ] {
        let publisher = session(url).await;
        publish(&publisher, &topic, 0..1).await;
        expect(&subscriber, 0..1).await;
        let is_forwarded = || {
            app.broker()
                .unwrap()
                .durable_subscriptions()
                .iter()
                .all(|it| it.counts.pending == 0)
        };
        wait_until("the bridge has no message in transit", is_forwarded).await;

        proxy.cut_after_receiving(0);
        let receive = async {
            let first = next(&subscriber).await.original_id();
            // The confirmation may not have reached the proxy yet.
            proxy.cut();
            proxy.cut_after_receiving(usize::MAX);
            [first, next(&subscriber).await.original_id()]
        };
        let (id, copies) = tokio::join!(
            Box::pin(publish_with_type(&publisher, &topic)),
            Box::pin(receive)
        );
        assert_eq!(copies, [Some(id.clone()), Some(id)], "{url}");
    }
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn bridge_forwards_queue_topic_and_reply_messages_to_and_from_activemq() {
    let activemq = ActiveMq::start();
    let bridge = format!(
        "url = '{}'\ndirection = 'both'\nstatic_destinations = ['topic://audit']",
        activemq.url()
    );
    let (old, existing) = (session(activemq.url()).await, queue("existing"));
    let existing_consumer = old.create_consumer(&existing).await.unwrap();
    let app = start_application(&format!(
        "[broker]\nname = 'new'\n[broker.bridges.old]\n{bridge}"
    ))
    .await;
    let new = session("vm://new").await;
    send_text(&new, &existing, "found").await;
    assert_eq!(text(&*next(&existing_consumer).await), "found");

    for (name, from, to) in [("outbound", &new, &old), ("inbound", &old, &new)] {
        let (topic, work) = (|name: &str| Destination::topic(name).unwrap(), queue(name));
        let mut subscribers = Vec::new();
        for (session, name) in [
            (to, format!("{name}.>")),
            (to, format!("{name}.news")),
            (to, "audit".into()),
            (from, "audit".into()),
        ] {
            subscribers.push(session.create_consumer(&topic(&name)).await.unwrap());
        }
        let consumer = to.create_consumer_with_prefetch(&work, 0).await.unwrap();

        let template = JmsTemplate::builder(from.connection().factory().clone());
        let (template, request) = (
            template
                .receive_timeout(Duration::from_secs(120))
                .build()
                .unwrap(),
            Message::from_text("?"),
        );
        let (reply, ()) = tokio::join!(template.to(name).send_and_receive(&request), async {
            let (request, mut reply) = (next(&consumer).await, Message::from_text("!"));
            reply
                .headers_mut()
                .correlation_id
                .clone_from(&request.headers().correlation_id);
            to.send(
                request.headers().reply_to.as_ref().unwrap(),
                &reply,
                &Default::default(),
            )
            .await
            .unwrap();
        });
        assert_eq!(text(&reply.unwrap()), "!");

        for news in ["first", "second"] {
            send_text(from, &topic(&format!("{name}.news")), news).await;
            send_text(from, &topic("audit"), news).await;
            for subscriber in &subscribers {
                assert_eq!(text(&*next(subscriber).await), news, "{name}");
            }
        }

        for number in 0..500 {
            send_text(from, &work, &number.to_string()).await;
        }
        for number in 0..250 {
            assert_eq!(text(&*next(&consumer).await), number.to_string());
        }
        // The rest of the messages follow the consumer back to their first broker.
        consumer.close().await.unwrap();
        Received::default()
            .receive_until(&from.create_consumer(&work).await.unwrap(), 250)
            .await;
    }
    app.stop().await;
}
