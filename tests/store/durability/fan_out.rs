//! Tests that a send with several recipients is atomic and stored once, and that virtual topic
//! queues and wildcard subscriptions still receive messages after a crash.

use corriere_broker::internal::BrokerInternals;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{
    DeliveryMode, Destination, DestinationPattern, JmsError, Message, SendOptions, Session,
};
use corriere_tests::broker_helpers::vm_connection;

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, or_timeout, queue};

const BILLING: &str = "Consumer.billing.VirtualTopic.t";
const SHIPPING: &str = "Consumer.shipping.VirtualTopic.t";
/// The body sizes to test. With the last size, the body is stored in a separate file.
const BODY_BYTES: [usize; 3] = [10, 60_000, 100_000];

async fn send_all(sessions: &[Session], confirmed: &mut u64) -> Result<(), JmsError> {
    for session in sessions {
        for bytes in BODY_BYTES {
            let message = Message::from_text("x".repeat(bytes));
            session
                .send(
                    &queue("a,b,topic://VirtualTopic.t"),
                    &message,
                    &SendOptions::default(),
                )
                .await?;
            if session.mode() == Transacted {
                session.commit().await?;
            }
            *confirmed += 1;
        }
    }
    Ok(())
}

#[tokio::test]
async fn send_reaches_all_of_its_destinations_or_none_if_the_broker_crashes() {
    let pattern = Destination::topic("VirtualTopic.*").unwrap();
    for step in 1..=2_000 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sessions = [broker.session(Auto).await, broker.session(Transacted).await];
        broker.drain(&queue(&format!("{BILLING},{SHIPPING}"))).await;
        sessions[0]
            .create_shared_durable_consumer(&pattern, "s")
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
        env.sim_fs()
            .crash_at(env.sim_fs().operations() + step, step);
        let mut confirmed = 0;
        let result = or_timeout(send_all(&sessions, &mut confirmed)).await;

        let broker = env.restart(
            broker,
            if step % 2 == 0 {
                Shutdown::Kill
            } else {
                Shutdown::PowerCut(step)
            },
        );
        // This message reaches every recipient only if the bindings were recovered, even those
        // without messages.
        broker
            .send(&queue("a,b,topic://VirtualTopic.t"), 1..=1)
            .await;
        let recipients = [
            queue("a"),
            queue("b"),
            queue(BILLING),
            queue(SHIPPING),
            pattern.clone(),
        ];
        let pending = recipients.map(|recipient| broker.counts(&recipient).pending);
        assert!(
            pending == [confirmed + 1; 5] || pending == [confirmed + 2; 5],
            "step {step}: {pending:?}"
        );
        assert_eq!(
            broker.drain(&queue("Consumer.>")).await.len() as u64,
            2 * pending[0],
            "step {step}"
        );
        broker.stop();
        if result.is_ok() {
            return assert!(step > 20, "too few crash points were tested");
        }
    }
    panic!("the workload never completed");
}

#[tokio::test]
async fn virtual_topic_consumer_queue_stays_deleted_after_a_restart() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    for name in [BILLING, SHIPPING] {
        broker
            .broker
            .create_destination(&queue(name))
            .await
            .unwrap();
    }
    broker
        .broker
        .delete_destination(&queue(BILLING))
        .await
        .unwrap();
    let restarted = env.restart(broker, Shutdown::PowerCut(1));
    let broker = &restarted.broker;
    assert_eq!(
        (broker.destinations(), broker.durable_subscriptions()),
        (vec![queue(SHIPPING)], vec![])
    );
}

const MIB: usize = 1024 * 1024;

fn consumer_queues(count: usize) -> Vec<Destination> {
    (0..count)
        .map(|group| queue(&format!("Consumer.g{group}.VirtualTopic.t")))
        .collect()
}

/// Sends 20 messages of 1 MiB and one of 6 MiB to a virtual topic with the consumer queues
/// `queues`.
async fn publish(
    broker: &RunningBroker,
    queues: &[Destination],
    mode: DeliveryMode,
) -> Vec<Message> {
    for queue in queues {
        broker.broker.create_destination(queue).await.unwrap();
    }
    let (session, topic) = (
        broker.session(Auto).await,
        Destination::topic("VirtualTopic.t").unwrap(),
    );
    let options = SendOptions::default().with_delivery_mode(mode);
    let sent: Vec<_> = (0..=20)
        .map(|it| Message::from_bytes(vec![it; if it < 20 { MIB } else { 6 * MIB }]))
        .collect();
    for message in &sent {
        or_timeout(session.send(&topic, message, &options))
            .await
            .unwrap();
    }
    sent
}

/// Lets a consumer of each queue hold all of `sent` at the same time. Returns the memory that this
/// took.
async fn consume_at_once(
    broker: &RunningBroker,
    queues: &[Destination],
    sent: &[Message],
) -> usize {
    let connection = vm_connection(&broker.broker, "jms.prefetchPolicy.all=100").await;
    let session = connection.create_session(Client).await.unwrap();
    let mut consumers = Vec::new();
    for queue in queues {
        consumers.push(session.create_consumer(queue).await.unwrap());
    }

    let mut held = Vec::new();
    for message in sent {
        for (consumer, queue) in consumers.iter().zip(queues) {
            let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
            assert_eq!(delivery.headers().destination.as_ref(), Some(queue));
            assert!(
                delivery.body() == message.body(),
                "{queue} received the wrong body"
            );
            held.push(delivery);
        }
    }

    let used = broker.broker.memory_used() as usize;
    or_timeout(held[held.len() - 1].acknowledge())
        .await
        .unwrap();
    used
}

#[tokio::test]
async fn virtual_topic_stores_and_caches_one_body_for_all_consumer_queues() {
    let (mut env, queues) = (TestEnv::simulated(), consumer_queues(50));
    env.options.max_file_length = 8 * MIB as u64;
    let broker = env.start();
    let sent = publish(&broker, &queues, DeliveryMode::Persistent).await;
    assert_eq!(broker.broker.memory_used() as usize / MIB, 26);
    assert!(
        env.segments().len() <= 3 && env.large_files().len() == 1,
        "{:?}",
        env.segments()
    );
    broker.broker.delete_destination(&queues[0]).await.unwrap();

    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(
        consume_at_once(&broker, &queues[1..], &sent).await / MIB,
        26
    );
    assert_eq!(broker.broker.memory_used(), 0);
    env.restart(broker, Shutdown::Stop).stop();
    assert!(
        env.segments().len() <= 1 && env.large_files().is_empty(),
        "{:?}",
        env.segments()
    );
}

#[tokio::test]
async fn virtual_topic_spills_one_body_for_all_consumer_queues() {
    let (mut env, queues, spill) = (
        TestEnv::simulated(),
        consumer_queues(10),
        tempfile::tempdir().unwrap(),
    );
    env.config.temp_directory = Some(spill.path().to_owned());
    (env.config.memory_limit, env.config.temp_limit) = (12 * MIB as u64, 27 * MIB as u64);
    let broker = env.start();
    let sent = publish(&broker, &queues, DeliveryMode::NonPersistent).await;
    // Delivered bodies may leave memory again, because they exceed the limit.
    assert!(consume_at_once(&broker, &queues, &sent).await / MIB <= 26);
    broker.stop();
}

#[tokio::test]
async fn recipients_that_do_not_fit_in_one_record_all_receive_the_message() {
    let (mut env, queues) = (TestEnv::simulated(), consumer_queues(100));
    env.options.max_file_length = 8_192;
    let broker = env.start();
    for queue in &queues {
        broker.broker.create_destination(queue).await.unwrap();
    }
    broker
        .send(&Destination::topic("VirtualTopic.t").unwrap(), 1..=1)
        .await;
    let broker = env.restart(broker, Shutdown::Kill);
    consume_at_once(&broker, &queues, &[Message::from_text("m1")]).await;
}

#[tokio::test]
async fn selector_aware_queue_remembers_its_selectors_after_a_restart() {
    let (mut env, group) = (TestEnv::simulated(), queue("Sub.g.events"));
    let topics = DestinationPattern::topic("events").unwrap();
    env.config.virtual_topics.push(VirtualTopics {
        topics,
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: true,
    });
    let broker = env.start();
    let session = broker.session(Auto).await;
    for selector in ["color = 'red'", "color = 'blue'"] {
        session
            .create_consumer_with_selector(&group, selector)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
    }

    let broker = env.restart(broker, Shutdown::Kill);
    let (session, topic) = (
        broker.session(Auto).await,
        Destination::topic("events").unwrap(),
    );
    for color in ["red", "blue", "grey"] {
        let mut message = Message::from_text("x");
        message.set_property("color", color).unwrap();
        session
            .send(&topic, &message, &SendOptions::default())
            .await
            .unwrap();
    }
    assert_eq!(broker.counts(&group).pending, 2);
}
