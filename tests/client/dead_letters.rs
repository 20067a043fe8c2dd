//! Tests for consuming and resending dead-lettered messages.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::Cause;
use corriere_core::{Consumer, Delivery, Message, Release, SendOptions};

use crate::support::{TestBroker, next, or_timeout, queue};

fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).unwrap()
}

async fn exhaust_redeliveries(consumer: &Consumer, cause: &Cause) -> Vec<u32> {
    let mut delivery_counts = Vec::new();
    for _ in 0..3 {
        let delivery = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        delivery_counts.push(delivery.delivery_count());
        delivery
            .release(Release::Redeliver {
                delay: None,
                cause: cause.clone(),
            })
            .await
            .unwrap();
    }
    delivery_counts
}

async fn receive_from(broker: &TestBroker, name: &str) -> Delivery {
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&queue(name)).await.unwrap();
    next(&consumer).await
}

#[tokio::test]
async fn resent_dead_letter_gets_a_new_delivery_count_and_failure_cause() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let first_id = session
        .send(&q, &Message::from_text("m1"), &SendOptions::default())
        .await
        .unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let cause = Cause::failure("E1").with_listener(Some("on_order".into()));
    exhaust_redeliveries(&consumer, &cause).await;

    let dead = receive_from(&broker, "DLQ.q").await.into_message();
    let second_id = session
        .send(&q, &dead, &SendOptions::default())
        .await
        .unwrap();
    assert_ne!(first_id, second_id);
    let resent = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (resent.delivery_count(), resent.headers().redelivered()),
        (1, false)
    );
    assert_eq!(
        resent.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(1)
    );
    resent
        .release(Release::Redeliver {
            delay: None,
            cause: Cause::failure("E2"),
        })
        .await
        .unwrap();
    for _ in 0..2 {
        let resent = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        resent
            .release(Release::Redeliver {
                delay: None,
                cause: Cause::failure("E2"),
            })
            .await
            .unwrap();
    }
    let dead = receive_from(&broker, "DLQ.q").await;
    assert_eq!(
        property(&dead, "dlqDeliveryFailureCause").as_deref(),
        Some("E2")
    );
    assert_eq!(
        property(&dead, "dlqListener"),
        None,
        "the listener from the first failure must not carry over"
    );
    assert_eq!(property(&dead, "JMSXDeliveryCount").as_deref(), Some("3"));
}

#[tokio::test]
async fn expired_message_can_expire_again_after_it_is_resent_from_the_dlq() {
    let broker = TestBroker::start();
    let (q, dlq) = (queue("q"), queue("DLQ.q"));
    let session = broker.session(Auto).await;
    let short = SendOptions::default().with_time_to_live(Duration::from_secs(1));
    session
        .send(&q, &Message::from_text("m1"), &short)
        .await
        .unwrap();
    broker.clock.advance(Duration::from_secs(1));
    broker.wait_until(&dlq, |stats| stats.moved_in == 1).await;
    let dead = receive_from(&broker, "DLQ.q").await.into_message();
    assert_eq!(dead.headers().expiration, None);
    assert_eq!(
        property(&dead, "dlqOriginalExpiration").as_deref(),
        Some("1700000001000")
    );

    session.send(&q, &dead, &short).await.unwrap();
    assert_eq!(
        broker.stats(&q).pending,
        1,
        "the resent message has a new expiration"
    );

    broker.clock.advance(Duration::from_secs(1));
    broker.wait_until(&dlq, |stats| stats.moved_in == 2).await;
    let dead = receive_from(&broker, "DLQ.q").await;
    assert_eq!(
        property(&dead, "dlqOriginalExpiration").as_deref(),
        Some("1700000002000")
    );
    assert!(
        property(&dead, "dlqDeliveryFailureCause")
            .unwrap()
            .starts_with("expired")
    );
}
