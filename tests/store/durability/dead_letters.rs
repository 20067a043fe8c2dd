//! Tests that dead-lettered messages and their failure causes survive a restart.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::provider::Cause;
use corriere_core::{Delivery, Message, Release, SendOptions};

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, next, or_timeout, property, queue, text,
};

async fn fail_until_dead_lettered(broker: &RunningBroker, cause: &str) {
    let consumer = broker.consumer(Auto, &queue("q")).await;
    let cause = Cause::failure(cause).with_listener(Some("on_order".into()));
    for count in 1..=3 {
        let delivery = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(delivery.delivery_count(), count);
        or_timeout(delivery.release(Release::Redeliver {
            delay: None,
            cause: cause.clone(),
        }))
        .await
        .unwrap();
    }
}

/// Receives the single message in the dead-letter queue without acknowledging it.
async fn dead_letter(broker: &RunningBroker) -> Delivery {
    broker
        .wait_for_stats(&queue("DLQ.q"), |counts| counts.pending == 1)
        .await;
    next(&broker.consumer(Client, &queue("DLQ.q")).await).await
}

/// Sends an unchanged copy of the dead letter to queue `q`, then acknowledges the original.
async fn resend_dead_letter(broker: &RunningBroker, options: &SendOptions) {
    let dead = dead_letter(broker).await;
    let session = broker.session(Auto).await;
    or_timeout(session.send(&queue("q"), dead.message(), options))
        .await
        .unwrap();
    or_timeout(dead.acknowledge()).await.unwrap();
}

#[tokio::test]
async fn dead_letter_keeps_its_original_destination_and_latest_cause_across_restarts() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(1)] {
        let mut env = TestEnv::simulated();
        let mut broker = env.start();
        let mut message = Message::from_text("m1");
        message.set_property("kept", "yes").unwrap();
        let session = broker.session(Auto).await;
        let id = session
            .send(&queue("q"), &message, &SendOptions::default())
            .await
            .unwrap();
        fail_until_dead_lettered(&broker, "E1").await;
        let before = dead_letter(&broker).await;
        let mut causes = Vec::new();
        for next_cause in ["E2", "E3"] {
            // This send syncs the earlier writes before the power failure.
            broker.send(&queue("other"), 1..=1).await;
            broker = env.restart(broker, shutdown);
            let dead = dead_letter(&broker).await;
            causes.push(property(&dead, "dlqDeliveryFailureCause").unwrap());
            assert_eq!(
                (text(&dead), property(&dead, "kept").as_deref()),
                ("m1", Some("yes"))
            );
            assert_eq!(
                property(&dead, "dlqOriginalDestination").as_deref(),
                Some("queue://q")
            );
            assert_eq!(dead.headers().destination, Some(queue("DLQ.q")));
            assert_eq!(property(&dead, "dlqListener").as_deref(), Some("on_order"));
            assert_eq!(property(&dead, "JMSXDeliveryCount").as_deref(), Some("3"));
            if next_cause == "E2" {
                assert_eq!(dead.headers().message_id, Some(id.clone()));
                assert_eq!(dead.properties(), before.properties());
            }
            drop(dead);
            resend_dead_letter(&broker, &SendOptions::default()).await;
            fail_until_dead_lettered(&broker, next_cause).await;
        }
        broker.send(&queue("other"), 2..=2).await;
        let broker = env.restart(broker, shutdown);
        causes.push(
            property(
                dead_letter(&broker).await.message(),
                "dlqDeliveryFailureCause",
            )
            .unwrap(),
        );
        assert_eq!(causes, ["E1", "E2", "E3"], "{shutdown:?}");
        broker.stop();
    }
}

#[tokio::test]
async fn expired_message_is_dead_lettered_once_across_restarts() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let options = SendOptions::default().with_time_to_live(Duration::from_secs(1));
        let session = broker.session(Auto).await;
        or_timeout(session.send(&queue("q"), &Message::from_text("m1"), &options))
            .await
            .unwrap();
        env.shutdown(broker, shutdown);
        env.clock.advance(Duration::from_secs(2));
        let broker = env.start();
        assert_eq!(text(dead_letter(&broker).await.message()), "m1");
        assert_eq!(broker.drain(&queue("q")).await, []);
        let broker = env.restart(broker, shutdown);
        resend_dead_letter(&broker, &options).await;
        let broker = env.restart(broker, shutdown);
        assert_eq!(
            broker.counts(&queue("q")).pending,
            1,
            "the resent message should have a new time to live"
        );
        env.clock.advance(Duration::from_secs(2));
        let dead = dead_letter(&broker).await;
        assert_eq!((text(&dead), dead.delivery_count()), ("m1", 1));
        assert_eq!(
            dead.headers().expiration,
            None,
            "a dead letter does not expire"
        );
        let broker = env.restart(broker, shutdown);
        broker
            .wait_for_stats(&queue("DLQ.q"), |counts| counts.pending == 1)
            .await;
        broker.stop();
    }
}

#[tokio::test]
async fn dlq_message_over_the_redelivery_limit_is_not_delivered_again_after_a_restart() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(1)] {
        let mut env = TestEnv::simulated();
        let (broker, dlq) = (env.start(), queue("DLQ.q"));
        broker.send(&dlq, 1..=2).await;
        let consumer = broker.consumer(Auto, &dlq).await;
        let cause = Cause::failure("E1");
        for count in 1..=3 {
            let delivery = or_timeout(consumer.receive_unacked())
                .await
                .unwrap()
                .unwrap();
            assert_eq!((text(&delivery), delivery.delivery_count()), ("m1", count));
            or_timeout(delivery.release(Release::Redeliver {
                delay: None,
                cause: cause.clone(),
            }))
            .await
            .unwrap();
        }
        // This send forces an fsync.
        broker.send(&queue("other"), 1..=1).await;
        let broker = env.restart(broker, shutdown);
        assert_eq!(broker.counts(&dlq).pending, 2);
        assert_eq!(
            text(next(&broker.consumer(Client, &dlq).await).await.message()),
            "m2",
            "{shutdown:?}"
        );
        broker.stop();
    }
}
