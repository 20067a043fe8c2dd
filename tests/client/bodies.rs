//! Tests sending and receiving message bodies of all types and sizes.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Message, SendOptions};

use crate::support::{TestBroker, broker_config, next, or_timeout, queue};

const MIB: usize = 1 << 20;

/// Generates a byte pattern that reveals truncation or reordering.
fn bytes(size: usize) -> Vec<u8> {
    (0..size)
        .map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8)
        .collect()
}

/// Compares bodies without `assert_eq!`, which would print megabytes on failure.
fn has_body(message: &Message, body: &[u8]) -> bool {
    message.as_bytes().unwrap().as_bytes()[..] == *body
}

#[tokio::test]
async fn bodies_up_to_64_mib_are_intact_after_redelivery_and_dead_lettering() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 32 * MIB as u64,
        ..broker_config()
    });
    let q = queue("q");
    let sender = broker.session(Auto).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let dlq_consumer = sender.create_consumer(&queue("DLQ.q")).await.unwrap();
    for size in [0, 1, 10_000_000, 64 * MIB] {
        let body = bytes(size);
        let message = Message::from_bytes(body.clone());
        or_timeout(sender.send(&q, &message, &SendOptions::default()))
            .await
            .unwrap();
        for count in 1..=3 {
            let delivery = next(&consumer).await;
            assert_eq!(delivery.delivery_count(), count);
            assert!(
                has_body(&delivery, &body),
                "{size}-byte body was corrupted in delivery"
            );
            session.rollback().await.unwrap();
        }
        let delivery = next(&dlq_consumer).await;
        assert!(
            has_body(&delivery, &body),
            "{size}-byte body was corrupted in the DLQ"
        );
    }
    assert_eq!(broker.broker.memory_used(), 0);
}

#[tokio::test]
async fn large_messages_are_distributed_between_two_consumers() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        memory_limit: 32 * MIB as u64,
        ..broker_config()
    });
    let q = queue("q");
    let sender = broker.session(Auto).await;
    let (one, other) = (broker.session(Auto).await, broker.session(Auto).await);
    let (one, other) = (
        one.create_consumer(&q).await.unwrap(),
        other.create_consumer(&q).await.unwrap(),
    );
    let body = bytes(10 * MIB);
    let send = async {
        for _ in 0..8 {
            sender
                .send(
                    &q,
                    &Message::from_bytes(body.clone()),
                    &SendOptions::default(),
                )
                .await
                .unwrap();
            assert!(broker.broker.memory_used() <= 32 * MIB as u64);
        }
    };
    let receive = async |consumer| {
        for _ in 0..4 {
            let delivery = next(consumer).await;
            assert!(has_body(&delivery, &body));
        }
    };
    or_timeout(async { tokio::join!(send, receive(&one), receive(&other)) }).await;
    assert_eq!(broker.stats(&q).acknowledged, 8);
}
