//! Tests with many consumers, and tests of closing a consumer whose prefetch buffer is full.

use corriere_broker::internal::DestinationStatsInternals;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{Destination, Message, SendOptions};

use crate::endurance::support::{broker, connect, or_timeout};

#[tokio::test]
async fn one_connection_supports_ten_thousand_consumers() {
    const COUNT: usize = 10_000;
    let broker = broker(64 << 20);
    let connection = connect(&broker).await;
    let session = connection.create_session(Auto).await.unwrap();
    let sender = connection.create_session(Auto).await.unwrap();
    let mut consumers = Vec::new();
    for number in 0..COUNT {
        let q = Destination::queue(&format!("q{number}")).unwrap();
        let consumer = session.create_consumer(&q).await.unwrap();
        sender
            .send(
                &q,
                &Message::from_text(number.to_string()),
                &SendOptions::default(),
            )
            .await
            .unwrap();
        consumers.push((q, consumer));
    }

    for (number, (_, consumer)) in consumers.iter().enumerate() {
        let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
        assert_eq!(
            delivery.as_text().unwrap(),
            Some(number.to_string().as_str())
        );
    }

    for (q, _) in &consumers {
        sender
            .send(
                q,
                &Message::from_text("left behind"),
                &SendOptions::default(),
            )
            .await
            .unwrap();
    }

    or_timeout(connection.close()).await.unwrap();
    for (q, _) in &consumers {
        let stats = broker.counts(q).unwrap();
        assert_eq!(
            (stats.acknowledged, stats.pending, stats.in_flight),
            (1, 1, 0)
        );
    }
}

#[tokio::test]
async fn ten_thousand_consumers_share_one_queue() {
    const COUNT: usize = 10_000;
    let broker = broker(64 << 20);
    let q = Destination::queue("q").unwrap();
    let connection = connect(&broker).await;
    let session = connection.create_session(Auto).await.unwrap();
    let mut consumers = Vec::new();
    for _ in 0..COUNT {
        consumers.push(session.create_consumer_with_prefetch(&q, 1).await.unwrap());
    }

    for _ in 0..COUNT {
        session
            .send(&q, &Message::from_text("m"), &SendOptions::default())
            .await
            .unwrap();
    }

    for consumer in &consumers {
        assert!(
            or_timeout(consumer.receive()).await.unwrap().is_some(),
            "each consumer should receive one message"
        );
    }
    drop(consumers);
    assert_eq!(broker.counts(&q).unwrap().acknowledged, COUNT as u64);
}

#[tokio::test]
async fn closing_a_consumer_requeues_prefetched_messages_in_order_and_keeps_delivery_counts() {
    const COUNT: usize = 2_000;
    let broker = broker(64 << 20);
    let q = Destination::queue("q").unwrap();
    let sender = connect(&broker).await.create_session(Auto).await.unwrap();
    for number in 0..COUNT {
        sender
            .send(
                &q,
                &Message::from_text(number.to_string()),
                &SendOptions::default(),
            )
            .await
            .unwrap();
    }

    let mut settled = 0;
    for round in 0..30 {
        let connection = connect(&broker).await;
        let session = connection
            .create_session([Auto, Client, Transacted][round % 3])
            .await
            .unwrap();
        let consumer = session
            .create_consumer_with_prefetch(&q, 1_000)
            .await
            .unwrap();
        assert_eq!(
            broker.counts(&q).unwrap().in_flight,
            1_000.min((COUNT - settled) as u64)
        );
        for _ in 0..20 {
            let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
            let seen = (
                delivery.as_text().unwrap().map(str::to_owned),
                delivery.delivery_count(),
            );
            assert_eq!(seen, (Some(settled.to_string()), 1));
            settled += 1;
        }
        session.acknowledge().await.unwrap();
        if session.is_transacted() {
            session.commit().await.unwrap();
        }
        match round % 4 {
            0 => consumer.close().await.unwrap(),
            1 => session.close().await.unwrap(),
            2 => connection.close().await.unwrap(),
            _ => drop((consumer, session, connection)),
        }
        assert_eq!(broker.counts(&q).unwrap().in_flight, 0, "round {round}");
    }
    let stats = broker.counts(&q).unwrap();
    assert!(stats.are_conserved(), "{stats:?}");
    assert_eq!((stats.acknowledged, stats.redelivered), (settled as u64, 0));
}
