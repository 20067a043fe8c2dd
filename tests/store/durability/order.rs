//! Tests that message order and priorities are preserved across broker restarts.

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::message::Priority;
use corriere_core::{Message, SendOptions};

use crate::durability::support::{
    Shutdown, TestEnv, first_deliveries, next, nth, or_timeout, queue, receive_summaries,
    send_text, text,
};

const SHUTDOWNS: [Shutdown; 3] = [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(7)];

#[tokio::test]
async fn send_order_is_preserved_across_restarts() {
    for shutdown in SHUTDOWNS {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let mut broker = env.start();
        for start in 0..4 {
            broker.send(&q, start * 25 + 1..=(start + 1) * 25).await;
            broker = env.restart(broker, shutdown);
        }
        assert_eq!(
            broker.drain(&q).await,
            first_deliveries(1..=100),
            "{shutdown:?}"
        );
        broker.stop();
    }
}

#[tokio::test]
async fn priority_order_is_preserved_across_restarts() {
    for shutdown in SHUTDOWNS {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let broker = env.start();
        let session = broker.session(Auto).await;
        let priority_of = |number: usize| (number * 7) % 10;
        let mut expected = Vec::new();
        for number in 0..60 {
            let priority = u8::try_from(priority_of(number)).unwrap();
            let options = SendOptions::default().with_priority(Priority::new(priority).unwrap());
            or_timeout(session.send(&q, &Message::from_text(format!("m{number}")), &options))
                .await
                .unwrap();
            expected.push(number);
        }
        expected.sort_by_key(|number| (9 - priority_of(*number), *number));
        let mut seen = Vec::new();
        let broker = env.restart(broker, shutdown);
        let session = broker.session(Client).await;
        let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
        for _ in 0..30 {
            let delivery = next(&consumer).await;
            seen.push(text(&delivery).to_owned());
            or_timeout(delivery.acknowledge()).await.unwrap();
        }
        send_text(
            &broker.session(Auto).await,
            &queue("other"),
            "makes the acknowledgements durable",
        )
        .await;
        let broker = env.restart(broker, shutdown);
        seen.extend(broker.drain(&q).await.into_iter().map(|seen| seen.text));
        let expected: Vec<_> = expected.iter().map(|number| format!("m{number}")).collect();
        assert_eq!(seen, expected, "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn rolled_back_messages_keep_their_position_in_the_queue() {
    for shutdown in SHUTDOWNS {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let broker = env.start();
        broker.send(&q, 1..=6).await;
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        receive_summaries(&consumer, 3).await;
        or_timeout(session.rollback()).await.unwrap();
        or_timeout(consumer.close()).await.unwrap();
        broker.send(&q, 7..=8).await;
        let broker = env.restart(broker, shutdown);
        let mut expected: Vec<_> = (1..=3)
            .map(|number| nth(&format!("m{number}"), 2))
            .collect();
        expected.extend(first_deliveries(4..=8));
        assert_eq!(broker.drain(&q).await, expected, "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn messages_sent_in_transactions_are_enqueued_in_commit_order() {
    for shutdown in SHUTDOWNS {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let broker = env.start();
        let (early, late) = (
            broker.session(Transacted).await,
            broker.session(Transacted).await,
        );
        send_text(&late, &q, "m4").await;
        send_text(&early, &q, "m2").await;
        send_text(&late, &q, "m5").await;
        broker.send(&q, 1..=1).await;
        send_text(&early, &q, "m3").await;
        or_timeout(early.commit()).await.unwrap();
        or_timeout(late.commit()).await.unwrap();
        let lost = broker.session(Transacted).await;
        send_text(&lost, &q, "never committed").await;
        let broker = env.restart(broker, shutdown);
        assert_eq!(
            broker.drain(&q).await,
            first_deliveries(1..=5),
            "{shutdown:?}"
        );
        broker.stop();
    }
}

#[tokio::test]
async fn restart_drops_only_non_persistent_messages() {
    let mut env = TestEnv::simulated();
    let q = queue("q");
    let broker = env.start();
    let session = broker.session(Auto).await;
    let non_persistent =
        SendOptions::default().with_delivery_mode(corriere_core::DeliveryMode::NonPersistent);
    for number in 1..=4 {
        send_text(&session, &q, &format!("m{number}")).await;
        or_timeout(session.send(&q, &Message::from_text("not kept"), &non_persistent))
            .await
            .unwrap();
    }
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(broker.drain(&q).await, first_deliveries(1..=4));
    broker.stop();
}
