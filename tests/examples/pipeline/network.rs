//! Tests networks of brokers over TCP: three `corriere` processes with injected faults, and a bridge to
//! ActiveMQ.

use std::collections::HashSet;
use std::fmt::Write;
use std::fs;
use std::time::Duration;

use corriere::config::Document;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Consumer, Destination};
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use corriere_tests::fault_proxy::{BrokerAddress, FaultProxy};
use corriere_tests::java::ActiveMq;
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::program::Program;

const NAMES: [&str; 3] = ["rome", "milan", "turin"];
const ROUNDS: usize = 9;
const MESSAGES_PER_ROUND: usize = 150;

/// A full mesh of three brokers: each broker has a bridge to the other two.
struct Network {
    brokers: [Option<Program>; 3],
    /// The proxies in front of the brokers. `proxies[i][j]` carries the bridge from broker `j` to broker `i`, and
    /// `proxies[i][i]` carries the clients of broker `i`.
    proxies: Vec<Vec<FaultProxy>>,
    urls: [String; 3],
    data: TempDir,
}

impl Network {
    async fn start() -> Self {
        let three_proxies = |_| join_all(NAMES.map(|_| FaultProxy::with_target(BrokerAddress::default())));
        let proxies = join_all(NAMES.map(three_proxies)).await;
        let data = tempfile::tempdir().unwrap();
        let mut network = Self { brokers: Default::default(), proxies, urls: Default::default(), data };
        (0..3).for_each(|index| network.restart(index));
        network
    }

    /// Kills the broker at `index` if it is running, then starts it again with the same data directory.
    fn restart(&mut self, index: usize) {
        self.brokers[index] = None;
        self.proxies[index].iter().for_each(FaultProxy::go_offline);
        let mut config =
            format!("[broker]\nname = '{}'\ndata_directory = {:?}\n", NAMES[index], self.data.path());
        for other in (0..3).filter(|other| *other != index) {
            let url = self.proxies[other][index].url();
            writeln!(config, "bridges.{} = {{ url = '{url}', max_hops = 2, prefetch = 10 }}", NAMES[other])
                .unwrap();
        }
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("broker.toml"), config).unwrap();
        let arguments = ["broker", "--config=broker.toml", "--listen=tcp://127.0.0.1:0", "--admin=off"];
        let broker = self.brokers[index].insert(Program::start_in(directory, "corriere", arguments));
        self.urls[index] = broker.wait_for_line("Accepting clients on ");
        self.proxies[index].iter().for_each(|proxy| proxy.set_target(&self.urls[index]));
    }

    async fn session(&self, index: usize) -> Session {
        let options = "maxReconnectDelay=50&jms.redeliveryPolicy.maximumRedeliveries=-1";
        session(&format!("failover:({})?{options}", self.proxies[index][index].url())).await
    }
}

async fn session(url: &str) -> Session {
    let connection = or_timeout(ConnectionFactory::from_url(url).unwrap().create_connection()).await.unwrap();
    connection.start().unwrap();
    connection.create_session(AcknowledgeMode::Auto).await.unwrap()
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
            self.max_hops = self.max_hops.max(message.property("bridgeHops").unwrap().unwrap_or(0));
        }
    }
}

/// In each round, the consumer moves to the next broker and leaves a backlog behind. While messages are in
/// transit, one bridge to the consumer's broker is cut and one broker is killed.
#[tokio::test(flavor = "multi_thread")]
async fn bridge_and_broker_failures_cause_no_message_loss_or_forwarding_loops() {
    let (mut network, mut received) = (Network::start().await, Received::default());
    for round in 0..ROUNDS {
        let (consuming, producing, killed) = (round % 3, (round + 1) % 3, round / 3);
        let consumer = network.session(consuming).await.create_consumer(&queue("work")).await.unwrap();
        let session = network.session(producing).await;
        let sent = round * MESSAGES_PER_ROUND;
        let producer = tokio::spawn(async move {
            for number in sent..sent + MESSAGES_PER_ROUND {
                send_text(&session, &queue("work"), &number.to_string()).await;
            }
        });
        received.receive_until(&consumer, received.texts.len() + 10).await;
        network.proxies[consuming][producing].go_offline();
        received.receive_until(&consumer, sent + 20).await;
        network.restart(killed);
        received.receive_until(&consumer, sent + MESSAGES_PER_ROUND * 2 / 3).await;
        producer.await.unwrap();
        network.proxies[consuming][producing].set_target(&network.urls[consuming]);
    }
    let consumer = network.session(0).await.create_consumer(&queue("work")).await.unwrap();
    received.receive_until(&consumer, ROUNDS * MESSAGES_PER_ROUND).await;
    println!("{} duplicates, at most {} hops", received.duplicates, received.max_hops);
    // A message needs up to two hops whenever the consumer moves. A looping message would reach the limit of 64.
    assert!((2..=32).contains(&received.max_hops), "a message crossed {} bridges", received.max_hops);
}

async fn application(config: &str) -> Application {
    let document = Document::from_text("config.toml", config).unwrap();
    Application::from_document(document).listeners([]).start().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_message_is_stored_once_if_the_bridge_loses_its_confirmation() {
    let target = application("[broker]\nname = 'depot'\nlisten = ['tcp://127.0.0.1:0']").await;
    let proxy = FaultProxy::start(&target.listen_urls()[0]).await;
    let bridge = format!("url = '{}'\ndestinations = []\nstatic_destinations = ['work']", proxy.url());
    let source = application(&format!("[broker]\nname = 'branch'\n[broker.bridges.depot]\n{bridge}")).await;
    let pending =
        |app: &Application| app.broker().unwrap().counts(&queue("work")).unwrap_or_default().pending;
    let template = source.template().unwrap();
    template.convert_and_send_to("work", "first").await.unwrap();
    wait_until("the first message is forwarded", || pending(&source) == 0).await;

    proxy.cut_after_receiving(0);
    template.convert_and_send_to("work", "second").await.unwrap();
    wait_until("the outage is reported", || source.health().liveness().status == HealthStatus::Degraded)
        .await;
    assert_eq!(pending(&source), 1);
    proxy.cut_after_receiving(usize::MAX);
    wait_until("the second message is forwarded", || pending(&source) == 0).await;
    assert_eq!(pending(&target), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn bridge_forwards_queue_topic_and_reply_messages_to_and_from_activemq() {
    let activemq = ActiveMq::start();
    let bridge =
        format!("url = '{}'\ndirection = 'both'\nstatic_destinations = ['topic://audit']", activemq.url());
    let (old, existing) = (session(activemq.url()).await, queue("existing"));
    let existing_consumer = old.create_consumer(&existing).await.unwrap();
    let app = application(&format!("[broker]\nname = 'new'\n[broker.bridges.old]\n{bridge}")).await;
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
        let (template, request) =
            (template.receive_timeout(Duration::from_secs(120)).build().unwrap(), Message::text("?"));
        let (reply, ()) = tokio::join!(template.send_and_receive_to(name, &request), async {
            let (request, mut reply) = (next(&consumer).await, Message::text("!"));
            reply.headers_mut().correlation_id.clone_from(&request.headers().correlation_id);
            to.send(request.headers().reply_to.as_ref().unwrap(), &reply, &Default::default()).await.unwrap();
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
        Received::default().receive_until(&from.create_consumer(&work).await.unwrap(), 250).await;
    }
    app.stop().await;
}
