//! Tests how a broker restart affects redelivery delays.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Clock, Destination, Release, Timestamp};

use crate::durability::support::{
    Shutdown, TestEnv, first_deliveries, nth, or_timeout, queue, receive_summaries,
};

/// Sends messages to `q` and rolls back the first delivery. Then shuts down the broker during the
/// resulting 60-second redelivery delay.
async fn shut_down_during_delay(shutdown: Shutdown, q: &Destination, messages: usize) -> TestEnv {
    let mut env = TestEnv::simulated();
    env.config.redelivery.initial_delay = Duration::from_secs(60);
    let broker = env.start();
    broker.send(q, 1..=messages).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer(q).await.unwrap();
    receive_summaries(&consumer, 1).await;
    or_timeout(session.rollback()).await.unwrap();
    env.shutdown(broker, shutdown);
    env
}

#[tokio::test]
async fn message_waits_for_the_rest_of_its_redelivery_delay_after_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        env.config.redelivery.initial_delay = Duration::from_secs(60);
        env.config.redelivery.delay = Duration::from_secs(60);
        let q = queue("q");
        let broker = env.start();
        broker.send(&q, 1..=2).await;
        let session = broker.session(Transacted).await;
        let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(1..=1)
        );
        or_timeout(session.rollback()).await.unwrap();
        env.clock.advance(Duration::from_secs(20));
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.broker.delayed(&q), 1, "{shutdown:?}");
        assert_eq!(
            broker.drain(&q).await,
            first_deliveries(2..=2),
            "{shutdown:?}"
        );
        env.clock.advance(Duration::from_millis(39_999));
        assert_eq!(broker.drain(&q).await, [], "{shutdown:?}");
        env.clock.advance(Duration::from_millis(1));
        broker
            .wait_for_stats(&q, |_| broker.broker.delayed(&q) == 0)
            .await;
        assert_eq!(broker.drain(&q).await, [nth("m1", 2)], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn setting_the_clock_back_does_not_extend_the_redelivery_delay() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let q = queue("q");
        let mut env = shut_down_during_delay(shutdown, &q, 1).await;
        env.clock = Clock::manual(Timestamp(env.clock.now().0 - 7 * 24 * 60 * 60 * 1_000));
        // Restart again, so that the delay is read from the checkpoint.
        let broker = env.start();
        let broker = env.restart(broker, shutdown);
        env.clock.advance(Duration::from_millis(59_999));
        assert_eq!(broker.drain(&q).await, [], "{shutdown:?}");
        env.clock.advance(Duration::from_millis(1));
        broker
            .wait_for_stats(&q, |_| broker.broker.delayed(&q) == 0)
            .await;
        assert_eq!(broker.drain(&q).await, [nth("m1", 2)], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn broker_downtime_counts_towards_the_redelivery_delay() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let q = queue("q");
        let env = shut_down_during_delay(shutdown, &q, 2).await;
        env.clock.advance(Duration::from_secs(61));
        let broker = env.start();
        assert_eq!(
            broker.drain(&q).await,
            [nth("m1", 2), nth("m2", 1)],
            "{shutdown:?}"
        );
        broker.stop();
    }
}

#[tokio::test]
async fn conversion_failures_count_toward_the_redelivery_limit_across_restarts() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let mut broker = env.start();
        broker.send(&q, 1..=1).await;
        // The first failure does not count, but the restart flags the message, which was dispatched
        // again.
        for count in [1, 2, 2, 3] {
            let consumer = broker.consumer(Auto, &q).await;
            let delivery = or_timeout(consumer.receive_unacked())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(delivery.delivery_count(), count, "{shutdown:?}");
            let cause = Cause::failure("no number").with_kind(CauseKind::Conversion);
            or_timeout(delivery.release(Release::Redeliver { delay: None, cause }))
                .await
                .unwrap();
            broker = env.restart(broker, shutdown);
        }
        assert_eq!(broker.drain(&q).await, [], "{shutdown:?}");
        assert_eq!(broker.counts(&queue("DLQ.q")).pending, 1, "{shutdown:?}");
        broker.stop();
    }
}
