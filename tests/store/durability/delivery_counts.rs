//! Tests that delivery counts and the redelivered flag are correct after a restart or crash.

use corriere_core::AcknowledgeMode::{Client, Transacted};
use corriere_core::Consumer;

use crate::durability::support::{
    DeliverySummary, Shutdown, TestEnv, first_deliveries, nth, or_timeout, property, queue,
    receive_summaries, sync_with_broker,
};

#[tokio::test]
async fn graceful_stop_preserves_delivery_counts_and_the_redelivered_flag() {
    for mut env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let q = queue("q");
        let broker = env.start();
        broker.send(&q, 1..=10).await;
        for (delivered, expected) in [(5, first_deliveries(1..=5)), (10, with_counts(2, 1))] {
            let session = broker.session(Client).await;
            let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
            assert_eq!(receive_summaries(&consumer, delivered).await, expected);
            session.close().await.unwrap();
        }
        let broker = env.restart(broker, Shutdown::Stop);
        assert_eq!(broker.counts(&q).recovered, 10);
        assert_eq!(broker.drain(&q).await, with_counts(3, 2));
        broker.stop();
    }
}

#[tokio::test]
async fn prefetched_and_unacked_messages_are_marked_as_redelivered_after_a_graceful_stop() {
    for mut env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let q = queue("q");
        let broker = env.start();
        broker.send(&q, 1..=10).await;
        let consumer = broker.consumer(Client, &q).await;
        receive_summaries(&consumer, 5).await;
        let broker = env.restart(broker, Shutdown::Stop);
        assert_eq!(broker.drain(&q).await, with_counts(2, 2));
        broker.stop();
    }
}

/// If the broker is killed with several messages unacknowledged, all of them are flagged as
/// redelivered.
#[tokio::test]
async fn persisted_delivery_counts_are_neither_lost_nor_inflated_by_a_crash() {
    for shutdown in [
        Shutdown::Kill,
        Shutdown::PowerCut(1),
        Shutdown::PowerCut(2),
        Shutdown::PowerCut(3),
    ] {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let broker = env.start();
        broker.send(&q, 1..=10).await;
        let session = broker.session(Client).await;
        let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 5).await,
            first_deliveries(1..=5)
        );
        or_timeout(session.close()).await.unwrap();
        // This send forces an fsync of the delivery counts that were written when the session
        // closed.
        broker.send(&queue("other"), 1..=1).await;
        let session = broker.session(Client).await;
        let consumer = session.create_consumer_with_prefetch(&q, 0).await.unwrap();
        assert_eq!(receive_summaries(&consumer, 10).await, with_counts(2, 1));
        sync_with_broker(&session).await;
        let broker = env.restart(broker, shutdown);
        let seen = broker.drain(&q).await;
        assert_eq!(seen.len(), 10, "{shutdown:?}");
        for (seen, max) in seen.iter().zip(with_counts(3, 2)) {
            assert_eq!(seen.text, max.text);
            let min = max.count - 1;
            assert!(
                (min..=max.count).contains(&seen.count),
                "{shutdown:?}: {seen:?}, at most {max:?}"
            );
            assert_eq!(seen.redelivered, seen.count > 1, "{shutdown:?}: {seen:?}");
        }
        if matches!(shutdown, Shutdown::Kill) {
            assert!(seen.iter().all(|seen| seen.redelivered), "{seen:?}");
        }
        broker.stop();
    }
}

#[tokio::test]
async fn message_that_repeatedly_crashes_the_process_is_dead_lettered() {
    let mut env = TestEnv::simulated();
    let q = queue("q");
    let mut broker = env.start();
    broker.send(&q, 1..=3).await;
    // The first crash flags the message without counting an attempt.
    for count in [1, 2, 2, 3] {
        let consumer = broker.consumer(Transacted, &q).await;
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", count)]);
        sync_with_broker(consumer.session()).await;
        broker = env.restart(broker, Shutdown::Kill);
    }

    assert_eq!(broker.drain(&q).await, [nth("m2", 2), nth("m3", 2)]);
    let dead = broker
        .session(Client)
        .await
        .create_consumer(&queue("DLQ.q"))
        .await
        .unwrap();
    let dead = crate::durability::support::next(&dead).await;
    assert_eq!(crate::durability::support::text(&dead), "m1");
    assert_eq!(property(&dead, "JMSXDeliveryCount").as_deref(), Some("3"));
    assert_eq!(
        property(&dead, "dlqOriginalDestination").as_deref(),
        Some("queue://q")
    );
    assert!(property(&dead, "dlqDeliveryFailureCause").is_some_and(|cause| !cause.is_empty()));
    broker.stop();
}

#[tokio::test]
async fn broker_crash_marks_prefetched_messages_as_redelivered_without_using_up_their_retries() {
    let mut env = TestEnv::simulated();
    let q = queue("q");
    let mut broker = env.start();
    broker.send(&q, 1..=4).await;
    // Five counted attempts would exceed the redelivery limit.
    for _ in 0..5 {
        let session = broker.session(Client).await;
        let _consumer = session.create_consumer_with_prefetch(&q, 2).await.unwrap();
        sync_with_broker(&session).await;
        broker = env.restart(broker, Shutdown::Kill);
    }
    assert_eq!(
        broker.drain(&q).await,
        [nth("m1", 2), nth("m2", 2), nth("m3", 1), nth("m4", 1)]
    );
    broker.stop();
}

#[tokio::test]
async fn restart_does_not_increase_the_delivery_count_of_prefetched_messages() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let mut broker = env.start();
        broker.send(&q, 1..=20).await;
        let mut seen = Vec::new();
        for _ in 0..5 {
            let session = broker.session(Transacted).await;
            let consumer = session.create_consumer_with_prefetch(&q, 20).await.unwrap();
            seen.extend(receive_summaries(&consumer, 1).await);
            or_timeout(session.rollback()).await.unwrap();
            close(&consumer).await;
            broker = env.restart(broker, shutdown);
        }
        assert_eq!(
            seen,
            [
                nth("m1", 1),
                nth("m1", 2),
                nth("m1", 3),
                nth("m2", 1),
                nth("m2", 2)
            ],
            "{shutdown:?}"
        );
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer_with_prefetch(&q, 20).await.unwrap();
        let mut expected = vec![nth("m2", 3)];
        expected.extend(first_deliveries(3..=20));
        assert_eq!(
            receive_summaries(&consumer, 19).await,
            expected,
            "{shutdown:?}"
        );
        or_timeout(session.commit()).await.unwrap();
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.drain(&q).await, [], "{shutdown:?}");
        assert_eq!(
            broker.drain(&queue("DLQ.q")).await,
            first_deliveries(1..=1),
            "{shutdown:?}"
        );
        broker.stop();
    }
}

/// Returns the expected summaries of ten messages. `m1` to `m5` have delivery count `first`, and
/// `m6` to `m10` have delivery count `second`.
fn with_counts(first: u32, second: u32) -> Vec<DeliverySummary> {
    (1..=10)
        .map(|number| {
            nth(
                &format!("m{number}"),
                if number <= 5 { first } else { second },
            )
        })
        .collect()
}

async fn close(consumer: &Consumer) {
    or_timeout(consumer.close()).await.unwrap();
}
