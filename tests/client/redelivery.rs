//! Tests for delivery counts, redelivery order and redelivery policies.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::Release;
use corriere_core::provider::Cause;

use crate::support::{
    TestBroker, first, first_deliveries, nth, or_timeout, queue, receive_summaries,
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
        assert_eq!(
            seen,
            [
                first("m1"),
                nth("m1", 2),
                nth("m1", 3),
                first("m2"),
                nth("m2", 2)
            ]
        );
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer_with_prefetch(&q, 20).await.unwrap();
        let mut expected = vec![nth("m2", 3)];
        expected.extend(first_deliveries(3..=20));
        assert_eq!(receive_summaries(&consumer, 19).await, expected);
        session.commit().await.unwrap();
        assert_eq!(broker.drain(&queue("DLQ.q")).await, [first("m1")]);
        assert_eq!(
            (
                broker.stats(&q).acknowledged,
                broker.stats(&q).dead_lettered
            ),
            (19, 1)
        );
    }
}

#[tokio::test]
async fn largest_possible_redelivery_delay_does_not_overflow() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 1).await;
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let delivery = or_timeout(consumer.receive_unacked())
        .await
        .unwrap()
        .unwrap();
    let (delay, cause) = (Some(Duration::MAX), Cause::failure("not in this life"));
    delivery
        .release(Release::Redeliver { delay, cause })
        .await
        .unwrap();
    broker
        .clock
        .advance(Duration::from_secs(3_600 * 24 * 365 * 1_000));
    run_other_tasks().await;
    assert_eq!(try_receive_text(&consumer).await, None);
    assert_eq!(broker.stats(&q).pending, 1);
}
