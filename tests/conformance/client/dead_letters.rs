//! Tests for consuming and resending dead-lettered messages.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Consumer, Delivery, Message, Release, SendOptions};

use crate::support::{TestBroker, next, nth, or_timeout, queue, receive_summaries, text};

fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).unwrap()
}

async fn exhaust_redeliveries(consumer: &Consumer, cause: &Cause) -> Vec<u32> {
    let mut delivery_counts = Vec::new();
    for _ in 0..3 {
        let delivery = or_timeout(consumer.receive_unacked()).await.unwrap().unwrap();
        delivery_counts.push(delivery.delivery_count());
        delivery.release(Release::Redeliver { delay: None, cause: cause.clone() }).await.unwrap();
    }
    delivery_counts
}

async fn receive_from(broker: &TestBroker, name: &str) -> Delivery {
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&queue(name)).await.unwrap();
    next(&consumer).await
}

#[tokio::test]
async fn dead_lettered_message_records_its_original_destination_and_last_failure_cause() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let mut message = Message::text("m1");
    message.set_property("kept", "yes").unwrap();
    let id = session.send(&q, &message, &SendOptions::default()).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let cause = Cause { kind: CauseKind::Failure, text: "E1".into(), listener: Some("on_order".into()) };
    assert_eq!(exhaust_redeliveries(&consumer, &cause).await, [1, 2, 3]);

    let dead = receive_from(&broker, "DLQ.q").await;
    assert_eq!((text(&dead), dead.headers().message_id.clone()), ("m1", Some(id)));
    assert_eq!(property(&dead, "kept").as_deref(), Some("yes"));
    assert_eq!(property(&dead, "dlqDeliveryFailureCause").as_deref(), Some("E1"));
    assert_eq!(property(&dead, "dlqOriginalDestination").as_deref(), Some("queue://q"));
    assert_eq!(property(&dead, "dlqListener").as_deref(), Some("on_order"));
    assert_eq!(property(&dead, "JMSXDeliveryCount").as_deref(), Some("3"));
    assert_eq!(dead.property::<i64>("dlqTime").unwrap(), Some(1_700_000_000_000));
    assert_eq!((dead.delivery_count(), dead.headers().redelivered()), (1, false));
}

#[tokio::test]
async fn resent_dead_letter_gets_a_new_delivery_count_and_failure_cause() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let first_id = session.send(&q, &Message::text("m1"), &SendOptions::default()).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let cause = Cause { kind: CauseKind::Failure, text: "E1".into(), listener: Some("on_order".into()) };
    exhaust_redeliveries(&consumer, &cause).await;

    let dead = receive_from(&broker, "DLQ.q").await.into_message();
    let second_id = session.send(&q, &dead, &SendOptions::default()).await.unwrap();
    assert_ne!(first_id, second_id);
    let resent = or_timeout(consumer.receive_unacked()).await.unwrap().unwrap();
    assert_eq!((resent.delivery_count(), resent.headers().redelivered()), (1, false));
    assert_eq!(resent.property::<i32>("JMSXDeliveryCount").unwrap(), Some(1));
    resent.release(Release::Redeliver { delay: None, cause: Cause::failure("E2") }).await.unwrap();
    for _ in 0..2 {
        let resent = or_timeout(consumer.receive_unacked()).await.unwrap().unwrap();
        resent.release(Release::Redeliver { delay: None, cause: Cause::failure("E2") }).await.unwrap();
    }
    let dead = receive_from(&broker, "DLQ.q").await;
    assert_eq!(property(&dead, "dlqDeliveryFailureCause").as_deref(), Some("E2"));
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
    let short = SendOptions { time_to_live: Some(Duration::from_secs(1)), ..SendOptions::default() };
    session.send(&q, &Message::text("m1"), &short).await.unwrap();
    broker.clock.advance(Duration::from_secs(1));
    broker.wait_until(&dlq, |stats| stats.moved_in == 1).await;
    let dead = receive_from(&broker, "DLQ.q").await.into_message();
    assert_eq!(dead.headers().expiration, None);
    assert_eq!(property(&dead, "dlqOriginalExpiration").as_deref(), Some("1700000001000"));
    session.send(&q, &dead, &short).await.unwrap();
    assert_eq!(broker.stats(&q).pending, 1, "the resent message has a new expiration");
    broker.clock.advance(Duration::from_secs(1));
    broker.wait_until(&dlq, |stats| stats.moved_in == 2).await;
    let dead = receive_from(&broker, "DLQ.q").await;
    assert_eq!(property(&dead, "dlqOriginalExpiration").as_deref(), Some("1700000002000"));
    assert!(property(&dead, "dlqDeliveryFailureCause").unwrap().starts_with("expired"));
}

#[tokio::test]
async fn message_that_fails_in_the_dlq_is_not_dead_lettered_again() {
    let broker = TestBroker::start();
    let (q, dlq) = (queue("q"), queue("DLQ.q"));
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    exhaust_redeliveries(&consumer, &Cause::failure("E1")).await;
    let dead = session.create_consumer(&dlq).await.unwrap();
    assert_eq!(exhaust_redeliveries(&dead, &Cause::failure("E2")).await, [1, 2, 3]);
    or_timeout(session.send(&dlq, &Message::text("m2"), &SendOptions::default())).await.unwrap();
    assert_eq!(receive_summaries(&dead, 1).await, [nth("m2", 1)], "m1 is parked");
    assert_eq!(broker.broker.delayed(&dlq), 1);
    assert!(broker.broker.destinations().iter().all(|destination| destination.name() != "DLQ.DLQ.q"));
}
