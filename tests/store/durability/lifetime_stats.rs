//! Tests that the cumulative message counters of a destination survive broker restarts.

use corriere_broker_store::LifetimeStats;
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::Cause;
use corriere_core::{Destination, Message, Release, SendOptions};

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, next, or_timeout, queue, send_text,
};

fn totals(broker: &RunningBroker, destination: &Destination) -> (u64, u64, u64) {
    let LifetimeStats {
        enqueued,
        acknowledged,
        dead_lettered,
        ..
    } = broker.broker.totals(destination).unwrap_or_default();
    (enqueued, acknowledged, dead_lettered)
}

/// Sends 12 messages, of which two are rolled back and one is non-persistent. Then acknowledges
/// three messages and dead-letters another.
async fn run_workload(broker: &RunningBroker, q: &Destination) {
    let sender = broker.session(Auto).await;
    for _ in 0..5 {
        send_text(&sender, q, "m").await;
    }
    let options =
        SendOptions::default().with_delivery_mode(corriere_core::DeliveryMode::NonPersistent);
    or_timeout(sender.send(&queue("other"), &Message::from_text("not kept"), &options))
        .await
        .unwrap();
    let session = broker.session(Transacted).await;
    for _ in 0..2 {
        send_text(&session, q, "m").await;
    }

    or_timeout(session.rollback()).await.unwrap();
    for _ in 0..4 {
        send_text(&session, q, "m").await;
    }
    or_timeout(session.commit()).await.unwrap();
    let consumer = session.create_consumer(q).await.unwrap();
    next(&consumer).await;
    or_timeout(session.rollback()).await.unwrap();
    for _ in 0..2 {
        next(&consumer).await;
    }

    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(q).await.unwrap();
    let delivery = next(&consumer).await;
    let cause = Cause::failure("no");
    or_timeout(delivery.release(Release::DeadLetter { cause }))
        .await
        .unwrap();
    or_timeout(next(&consumer).await.acknowledge())
        .await
        .unwrap();
}

#[tokio::test]
async fn lifetime_stats_count_each_message_once_across_restarts() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let q = queue("q");
        let mut broker = env.start();
        for round in 1..=4 {
            run_workload(&broker, &q).await;
            assert_eq!(
                totals(&broker, &q),
                (9 * round, 3 * round, round),
                "before {shutdown:?}"
            );
            broker = env.restart(broker, shutdown);
            assert_eq!(
                totals(&broker, &q),
                (9 * round, 3 * round, round),
                "after {shutdown:?}"
            );
            let counts = broker.counts(&q);
            assert_eq!(
                (counts.recovered, counts.pending),
                (5 * round, 5 * round),
                "{shutdown:?}"
            );
            assert_eq!(
                totals(&broker, &queue("DLQ.q")),
                (0, 0, 0),
                "dead letters should not count as sends"
            );
            assert_eq!(
                totals(&broker, &queue("other")),
                (0, 0, 0),
                "only persistent messages should be counted"
            );
        }
        broker.stop();
    }
}

#[tokio::test]
async fn queue_keeps_its_lifetime_statistics_when_it_is_empty() {
    for mut env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let q = queue("q");
        let mut broker = env.start();
        broker.send(&q, 1..=7).await;
        assert_eq!(broker.drain(&q).await.len(), 7);
        for _ in 0..3 {
            broker = env.restart(broker, Shutdown::Stop);
            assert_eq!(totals(&broker, &q), (7, 7, 0));
        }
        assert!(broker.broker.destinations().contains(&q));
        broker.stop();
    }
}
