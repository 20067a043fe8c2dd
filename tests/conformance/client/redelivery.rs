//! Tests for delivery counts, redelivery order and redelivery policies.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::Cause;
use corriere_core::{RedeliveryPolicy, Release};

use crate::support::{
    TestBroker, broker_config, first, first_deliveries, nth, or_timeout, queue, receive_summaries,
    run_other_tasks, try_receive_text,
};

#[tokio::test]
async fn prefetching_a_message_does_not_increment_its_delivery_count() {
    for closes in [true, false] {
        let broker = TestBroker::start();
        let q = queue("q");
        broker.send_numbered(&q, 20).await;
        let mut seen = Vec::new();
        for _ in 0..5 {
            let session = broker.session(Transacted).await;
            let consumer = session.create_consumer_with_prefetch(&q, 20).await.unwrap();
            seen.extend(receive_summaries(&consumer, 1).await);
            session.rollback().await.unwrap();
            if closes {
                consumer.close().await.unwrap();
                session.close().await.unwrap();
            }
            // If they were not closed above, the consumer, session and connection are dropped here.
        }
        assert_eq!(seen, [first("m1"), nth("m1", 2), nth("m1", 3), first("m2"), nth("m2", 2)]);
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer_with_prefetch(&q, 20).await.unwrap();
        let mut expected = vec![nth("m2", 3)];
        expected.extend(first_deliveries(3..=20));
        assert_eq!(receive_summaries(&consumer, 19).await, expected);
        session.commit().await.unwrap();
        assert_eq!(broker.drain(&queue("DLQ.q")).await, [first("m1")]);
        assert_eq!((broker.stats(&q).acknowledged, broker.stats(&q).dead_lettered), (19, 1));
    }
}

#[tokio::test]
async fn redelivery_delay_does_not_block_other_consumers() {
    let mut settings = broker_config();
    settings.redelivery.initial_delay = Duration::from_secs(60);
    let broker = TestBroker::with_config(settings);
    let q = queue("q");
    let (one, other) = (broker.session(Transacted).await, broker.session(Auto).await);
    let failing = one.create_consumer_with_prefetch(&q, 1).await.unwrap();
    let working = other.create_consumer_with_prefetch(&q, 1).await.unwrap();
    broker.send_numbered(&q, 10).await;
    let failed = receive_summaries(&failing, 1).await.remove(0);
    one.rollback().await.unwrap();
    let mut others = receive_summaries(&working, 9).await;
    others.push(failed.clone());
    others.sort_by_key(|seen| seen.text[1..].parse::<u32>().unwrap());
    assert_eq!(others, first_deliveries(1..=10));
    assert_eq!(try_receive_text(&failing).await, None);
    broker.clock.advance(Duration::from_secs(60));
    assert_eq!(receive_summaries(&failing, 1).await, [nth(&failed.text, 2)]);
}

#[tokio::test]
async fn message_awaiting_redelivery_goes_to_another_consumer_if_its_consumer_closes() {
    let mut settings = broker_config();
    settings.redelivery.initial_delay = Duration::from_secs(60);
    let broker = TestBroker::with_config(settings);
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    receive_summaries(&consumer, 1).await;
    session.rollback().await.unwrap();
    consumer.close().await.unwrap();
    let other = broker.session(Auto).await.create_consumer(&q).await.unwrap();
    assert_eq!(receive_summaries(&other, 1).await, [first("m2")]);
    assert_eq!(try_receive_text(&other).await, None);
    broker.clock.advance(Duration::from_secs(60));
    assert_eq!(receive_summaries(&other, 1).await, [nth("m1", 2)]);
}

#[tokio::test]
async fn non_blocking_redelivery_lets_later_messages_overtake_a_failed_message() {
    let mut settings = broker_config();
    settings.redelivery.initial_delay = Duration::from_secs(1);
    settings.redelivery.non_blocking = true;
    let broker = TestBroker::with_config(settings);
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(receive_summaries(&consumer, 1).await, first_deliveries(1..=1));
    session.rollback().await.unwrap();
    assert_eq!(receive_summaries(&consumer, 2).await, first_deliveries(2..=3));
    session.commit().await.unwrap();
    assert_eq!(try_receive_text(&consumer).await, None);
    broker.clock.advance(Duration::from_secs(1));
    assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 2)]);
    session.commit().await.unwrap();
    assert_eq!((broker.stats(&q).acknowledged, broker.stats(&q).pending), (3, 0));
}

#[tokio::test]
async fn redelivery_policy_in_the_url_overrides_the_broker_policy() {
    let broker = TestBroker::with_config(corriere_broker::BrokerConfig {
        redelivery: RedeliveryPolicy::default(),
        ..broker_config()
    });
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let options = "jms.redeliveryPolicy.maximumRedeliveries=1&jms.redeliveryPolicy.initialRedeliveryDelay=0";
    let connection = broker.factory(options).create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Transacted).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    for count in 1..=2 {
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", count)]);
        session.rollback().await.unwrap();
    }
    broker.wait_until(&queue("DLQ.q"), |stats| stats.pending == 1).await;
}

#[tokio::test]
async fn message_is_never_dead_lettered_if_redeliveries_are_unlimited() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let options = "jms.redeliveryPolicy.maximumRedeliveries=-1&jms.redeliveryPolicy.initialRedeliveryDelay=0\
                   &jms.redeliveryPolicy.redeliveryDelay=0";
    let connection = broker.factory(options).create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    for count in 1..=50 {
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", count)]);
        session.recover().await.unwrap();
    }
}

#[tokio::test]
async fn largest_possible_redelivery_delay_does_not_overflow() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked()).await.unwrap().unwrap();
    let (delay, cause) = (Some(Duration::MAX), Cause::failure("not in this life"));
    delivery.release(Release::Redeliver { delay, cause }).await.unwrap();
    broker.clock.advance(Duration::from_secs(3_600 * 24 * 365 * 1_000));
    run_other_tasks().await;
    assert_eq!(try_receive_text(&consumer).await, None);
    assert_eq!(broker.stats(&q).pending, 1);
}
