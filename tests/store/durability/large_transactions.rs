//! Tests transactions that send or receive ten times the memory limit, on each type of destination.

use std::time::Duration;

use corriere_broker::DestinationPolicy;
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::DeliveryMode::{NonPersistent, Persistent};
use corriere_core::xa::Vote;
use corriere_core::{
    Consumer, ConsumerOptions, DeliveryMode, Destination, DestinationPattern, Message, Selector,
    SendOptions, Session, Xid,
};
use tempfile::TempDir;

use crate::durability::support::*;

const COUNT: u32 = 160;
const MESSAGE_BYTES: usize = 4_000;
const MEMORY_LIMIT_BYTES: u64 = 64 * 1024;
const VIRTUAL_QUEUES: [&str; 2] = ["Consumer.a.VirtualTopic.t", "Consumer.b.VirtualTopic.t"];

fn env_with_temporary_storage() -> (TestEnv, TempDir) {
    let (mut env, directory) = (TestEnv::simulated(), tempfile::tempdir().unwrap());
    env.config.memory_limit = MEMORY_LIMIT_BYTES;
    env.config.temp_directory = Some(directory.path().to_owned());
    (env, directory)
}

fn topic(name: &str) -> Destination {
    Destination::topic(name).unwrap()
}

fn mode(delivery_mode: DeliveryMode) -> SendOptions {
    SendOptions::default().with_delivery_mode(delivery_mode)
}

fn body(number: u32) -> String {
    format!("m{number}.{}", "x".repeat(MESSAGE_BYTES))
}

async fn send_all(
    broker: &RunningBroker,
    session: &Session,
    to: &Destination,
    options: &SendOptions,
) {
    for number in 0..COUNT {
        let mut message = Message::from_text(body(number));
        message
            .set_property("parity", i64::from(number % 2))
            .unwrap();
        or_timeout(session.send(to, &message, options))
            .await
            .unwrap();
        assert!(broker.broker.memory_used() <= 2 * MEMORY_LIMIT_BYTES);
    }
}

async fn expect_numbers(consumer: &Consumer, numbers: impl IntoIterator<Item = u32>) {
    for number in numbers {
        assert!(
            text(next(consumer).await.message()) == body(number),
            "expected message {number}"
        );
    }
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn large_transaction_reaches_every_kind_of_topic_subscriber() {
    for delivery_mode in [Persistent, NonPersistent] {
        let (env, _directory) = env_with_temporary_storage();
        let (broker, prices) = (env.start(), topic("prices.eu"));
        let (publisher, session) = (broker.session(Transacted).await, broker.session(Auto).await);
        let odd = ConsumerOptions::default().with_selector(Selector::parse("parity = 1").ok());
        let no_local = ConsumerOptions::default().with_no_local(true);
        let unfiltered = [
            session.create_consumer(&prices).await,
            session.create_consumer_with(&prices, &no_local).await,
            session.create_consumer(&topic("prices.>")).await,
            session.create_shared_consumer(&prices, "shared").await,
            session
                .create_shared_durable_consumer(&prices, "durable")
                .await,
            session
                .create_shared_durable_consumer(&topic("*.eu"), "wildcard")
                .await,
        ];
        let selective = [
            session.create_consumer_with(&prices, &odd).await,
            session
                .create_shared_durable_consumer_with(&prices, "odd", &odd)
                .await,
        ];
        let local = publisher
            .create_consumer_with(&prices, &no_local)
            .await
            .unwrap();
        send_all(&broker, &publisher, &prices, &mode(delivery_mode)).await;
        or_timeout(publisher.rollback()).await.unwrap();
        send_all(&broker, &publisher, &prices, &mode(delivery_mode)).await;
        or_timeout(publisher.commit()).await.unwrap();
        for consumer in unfiltered {
            expect_numbers(&consumer.unwrap(), 0..COUNT).await;
        }
        for consumer in selective {
            expect_numbers(&consumer.unwrap(), (1..COUNT).step_by(2)).await;
        }
        expect_numbers(&local, []).await;
        wait_until("all memory is free", || broker.broker.memory_used() == 0).await;
        broker.stop();
    }
}

#[tokio::test]
async fn large_transaction_reaches_virtual_topics_composites_and_temporary_destinations() {
    for delivery_mode in [Persistent, NonPersistent] {
        let (env, _directory) = env_with_temporary_storage();
        let broker = env.start();
        let (sender, session) = (broker.session(Transacted).await, broker.session(Auto).await);
        let temporaries = [
            session.create_temporary_queue().await.unwrap(),
            session.create_temporary_topic().await.unwrap(),
        ];
        let [temporary_queue, temporary_topic] =
            temporaries.each_ref().map(|it| Destination::clone(it));
        let mut sources = vec![queue("a"), queue("b"), topic("c"), topic("VirtualTopic.t")];
        sources.extend(VIRTUAL_QUEUES.map(queue));
        sources.extend([temporary_queue.clone(), temporary_topic.clone()]);
        let mut consumers = Vec::new();
        for source in &sources {
            consumers.push(session.create_consumer(source).await.unwrap());
        }
        for to in [
            topic("VirtualTopic.t"),
            queue("a,b,topic://c"),
            temporary_queue,
            temporary_topic,
        ] {
            send_all(&broker, &sender, &to, &mode(delivery_mode)).await;
        }
        or_timeout(sender.commit()).await.unwrap();
        for consumer in &consumers {
            expect_numbers(consumer, 0..COUNT).await;
        }
        wait_until("all memory is free", || broker.broker.memory_used() == 0).await;
        broker.stop();
    }
}

#[tokio::test]
async fn large_transaction_reaches_the_scheduler_and_last_value_destinations() {
    for delivery_mode in [Persistent, NonPersistent] {
        let (mut env, _directory) = env_with_temporary_storage();
        for pattern in [
            DestinationPattern::queue("latest"),
            DestinationPattern::topic("latest"),
        ] {
            let policy = DestinationPolicy::new(pattern.unwrap());
            env.config.policies.push(DestinationPolicy {
                last_value_key: Some("parity".to_owned()),
                ..policy
            });
        }
        let (broker, delay) = (env.start(), Duration::from_secs(1));
        let (sender, session) = (broker.session(Transacted).await, broker.session(Auto).await);
        let subscriber = session.create_consumer(&topic("latest")).await.unwrap();
        let delayed = mode(delivery_mode).with_delivery_delay(delay);
        send_all(&broker, &sender, &queue("later"), &delayed).await;
        send_all(&broker, &sender, &queue("latest"), &mode(delivery_mode)).await;
        send_all(&broker, &sender, &topic("latest"), &mode(delivery_mode)).await;
        or_timeout(sender.commit()).await.unwrap();
        broker
            .wait_for_stats(&queue("latest"), |stats| stats.pending == 2)
            .await;
        expect_numbers(
            &session.create_consumer(&queue("latest")).await.unwrap(),
            COUNT - 2..COUNT,
        )
        .await;
        expect_numbers(&subscriber, COUNT - 2..COUNT).await;
        let later = session.create_consumer(&queue("later")).await.unwrap();
        expect_numbers(&later, []).await;
        env.clock.advance(delay);
        env.with_clock_running(expect_numbers(&later, 0..COUNT))
            .await;
        broker.stop();
    }
}

/// Without temporary storage, only the store can take the messages.
#[tokio::test]
async fn large_prepared_branch_on_a_virtual_topic_commits_before_or_after_a_restart() {
    for shutdown in [
        None,
        Some(Shutdown::Stop),
        Some(Shutdown::Kill),
        Some(Shutdown::PowerCut(1)),
    ] {
        let mut env = TestEnv::simulated();
        env.config.memory_limit = MEMORY_LIMIT_BYTES;
        let (mut broker, to) = (env.start(), topic("VirtualTopic.t"));
        let xid = Xid {
            format: 1,
            global: "large".into(),
            branch: "b".into(),
        };
        let mut xa = broker.connect().await.create_xa_session().await.unwrap();
        broker.drain(&queue(&VIRTUAL_QUEUES.join(","))).await;
        xa.create_shared_durable_consumer(&to, "s")
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
        xa.start(&xid).await.unwrap();
        send_all(&broker, &xa, &to, &mode(Persistent)).await;
        xa.end(&xid).await.unwrap();
        assert_eq!(or_timeout(xa.prepare(&xid)).await, Ok(Vote::Prepared));
        if let Some(shutdown) = shutdown {
            broker = env.restart(broker, shutdown);
            xa = broker.connect().await.create_xa_session().await.unwrap();
        }
        assert_eq!(broker.counts(&to).pending, 0);
        or_timeout(xa.commit(&xid)).await.unwrap();
        let session = broker.session(Auto).await;
        expect_numbers(
            &session
                .create_shared_durable_consumer(&to, "s")
                .await
                .unwrap(),
            0..COUNT,
        )
        .await;
        for name in VIRTUAL_QUEUES {
            expect_numbers(
                &session.create_consumer(&queue(name)).await.unwrap(),
                0..COUNT,
            )
            .await;
        }
        broker.stop();
    }
}

#[tokio::test]
async fn transaction_can_receive_more_than_memory_without_blocking_producers() {
    const MIB: usize = 1024 * 1024;
    for (delivery_mode, prefetch) in [(Persistent, 0), (Persistent, 100), (NonPersistent, 100)] {
        let (mut env, _directory) = env_with_temporary_storage();
        env.config.memory_limit = 8 * MIB as u64;
        let (broker, q) = (env.start(), queue("q"));
        let (producer, session) = (broker.session(Auto).await, broker.session(Transacted).await);
        let consumer = session
            .create_consumer_with_prefetch(&q, prefetch)
            .await
            .unwrap();
        let message = |number: u8| Message::from_bytes(vec![number; MIB / 2]);
        for number in 0..40 {
            or_timeout(producer.send(&q, &message(number), &mode(delivery_mode)))
                .await
                .unwrap();
            next(&consumer).await;
        }
        wait_until("the received messages are paged out", || {
            broker.broker.memory_used() <= 8 * MIB as u64
        })
        .await;
        or_timeout(session.rollback()).await.unwrap();
        for number in 0..40 {
            assert!(
                next(&consumer).await.body() == message(number).body(),
                "{number}"
            );
        }
        or_timeout(session.commit()).await.unwrap();
        assert_eq!(
            (broker.counts(&q).pending, broker.broker.memory_used()),
            (0, 0)
        );
        broker.stop();
    }
}
