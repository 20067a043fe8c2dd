//! Tests that a subscription keeps its backlog when a listener changes it, through crashes and
//! repairs.

use corriere_broker::internal::BrokerInternals;
use corriere_broker_journal::inspect::repair;
use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::{Command, Credit};
use corriere_core::{Destination, RedeliveryOverrides, SubscriptionId};

use crate::durability::subscriber::{Client, create_subscriptions};
use crate::durability::support::{RunningBroker, Shutdown, TestEnv, queue, send_text};

fn topic(name: &str) -> Destination {
    Destination::topic(name).unwrap()
}

async fn open(broker: &RunningBroker, name: &str, is_listener: bool) -> (Client, SubscriptionId) {
    let client = Client::connect(broker, Some("c")).await;
    let opened = client.try_open("d", |subscribe| {
        let mut overrides = RedeliveryOverrides::default();
        overrides.listener = is_listener.then(|| "on_event".into());
        subscribe.redelivery = Some(overrides);
        subscribe.destination = topic(name);
        // Without credit, the backlog stays as it is.
        subscribe.credit = Credit::Explicit;
    });
    let subscription = opened.await.unwrap();
    (client, subscription)
}

async fn publish(broker: &RunningBroker, name: &str, text: &str) {
    send_text(&broker.session(Auto).await, &topic(name), text).await;
}

/// Receives until the message `last`, which it publishes to the subscription's topic `name`.
async fn receive_all(broker: &RunningBroker, name: &str, is_listener: bool) -> Vec<String> {
    let (client, subscription) = open(broker, name, is_listener).await;
    publish(broker, name, "last").await;
    let grant = Command::GrantCredit {
        subscription,
        credit: 1_000,
    };
    client.submit_ok(grant).await;
    let mut texts = Vec::new();
    loop {
        let (number, text, _) = client.next().await;
        client.acknowledge(subscription, number).await;
        if text == "last" {
            client.close().await;
            return texts;
        }
        texts.push(text);
    }
}

async fn dead_letters(broker: &RunningBroker, name: &str, count: u64) -> Vec<String> {
    let dead_letters = queue(&format!("DLQ.topic.{name}"));
    broker
        .wait_for_stats(&dead_letters, |stats| stats.pending >= count)
        .await;
    let letters = broker.drain(&dead_letters).await;
    letters.into_iter().map(|letter| letter.text).collect()
}

#[tokio::test]
async fn confirmed_changes_and_all_messages_survive_each_kind_of_crash() {
    const TOPICS: [&str; 3] = ["prices", "rates", "fees"];
    let power_cuts = (0..8).map(Shutdown::PowerCut);
    for (round, shutdown) in power_cuts
        .chain([Shutdown::Kill, Shutdown::Stop])
        .enumerate()
    {
        let mut env = TestEnv::simulated();
        let mut broker = env.start();
        let (mut expected, mut former) = (Vec::new(), Vec::new());
        let last = TOPICS[(round + 4) % 3];
        for step in 0..5 {
            let current = TOPICS[(round + step) % 3];
            let _listener = open(&broker, current, true).await;
            broker = env.restart(broker, shutdown);
            for name in TOPICS {
                publish(&broker, name, &format!("{name} {step}")).await;
            }
            let list = if current == last {
                &mut expected
            } else {
                &mut former
            };
            list.push(format!("{current} {step}"));
            broker = env.restart(broker, shutdown);
        }

        assert_eq!(receive_all(&broker, last, true).await, expected);
        assert_eq!(dead_letters(&broker, last, 3).await, former);
        broker.stop();
    }
}

#[tokio::test]
async fn plain_consumer_replaces_a_changed_subscription_for_good() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    create_subscriptions(&broker, "c", &["d"]).await;
    open(&broker, "rates", true).await.0.close().await;
    publish(&broker, "rates", "discarded").await;
    create_subscriptions(&broker, "c", &["d"]).await;

    let broker = env.restart(broker, Shutdown::Kill);
    let found = broker.broker.durable_subscriptions().remove(0);
    assert_eq!((found.topic, found.counts.pending), (topic("prices"), 0));
    broker.stop();
}

#[tokio::test]
async fn subscriber_keeps_its_backlog_after_a_repair_has_restored_an_earlier_topic() {
    for is_listener in [false, true] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        create_subscriptions(&broker, "c", &["d"]).await;
        open(&broker, "rates", true).await.0.close().await;
        publish(&broker, "rates", "rescued").await;
        env.shutdown(broker, Shutdown::Stop);
        // After the first repair, only the checkpoint has the subscription's settings.
        for name in ["first", "second"] {
            let (files, source) = (env.files(), env.options.directory.clone());
            files.remove(&source.join("kr-store/state")).unwrap();
            env.options.directory = source.with_file_name(name);
            repair(&files, &source, &env.options.directory).unwrap();
        }

        let broker = env.start();
        let restored = broker.broker.durable_subscriptions().remove(0);
        assert_eq!(restored.topic, topic("prices"));
        open(&broker, "rates", is_listener).await.0.close().await;
        let broker = env.restart(broker, Shutdown::Kill);
        assert_eq!(
            receive_all(&broker, "rates", is_listener).await,
            ["rescued"]
        );
        broker.stop();
    }
}
