//! Tests how a running broker handles a stored message that is found to be corrupt when it is read.

use corriere_core::AcknowledgeMode::{self, Auto, Client, Transacted};

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, first_deliveries, or_timeout, queue, receive_summaries,
    send_text, text,
};

/// Starts a broker whose queue holds the messages `m1` to `m<last>`, with an extra, corrupt message
/// after `m1`. All messages are paged out to disk.
async fn with_unreadable(env: &mut TestEnv, last: usize) -> RunningBroker {
    let q = queue("q");
    let broker = env.start();
    broker.send(&q, 1..=1).await;
    send_text(&broker.session(Auto).await, &q, "to be spoilt").await;
    broker.send(&q, 2..=last).await;
    let broker = env.restart(broker, Shutdown::Stop);
    env.corrupt("to be spoilt");
    broker
}

#[tokio::test]
async fn corrupt_message_is_skipped_when_evaluating_a_selector() {
    let mut env = TestEnv::simulated();
    let broker = with_unreadable(&mut env, 3).await;
    let session = broker.session(Auto).await;
    let consumer = session
        .create_consumer_with_selector(&queue("q"), "a IS NULL")
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        first_deliveries(1..=3)
    );
    broker.stop();
}

#[tokio::test]
async fn corrupt_message_is_quarantined_and_delivery_continues() {
    for mut env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let q = queue("q");
        let broker = with_unreadable(&mut env, 3).await;
        let session = broker.session(Auto).await;
        let consumer = session.create_consumer(&q).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 3).await,
            first_deliveries(1..=3)
        );
        send_text(&session, &q, "m4").await;
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            first_deliveries(4..=4),
            "the connection should stay usable"
        );
        broker
            .wait_for_stats(&q, |counts| counts.in_flight == 0)
            .await;
        // The quarantined message stays in the store for a later repair.
        let counts = broker.counts(&q);
        assert_eq!((counts.acknowledged, counts.pending), (4, 1));
        let broker = env.restart(broker, Shutdown::Stop);
        assert_eq!(broker.drain(&q).await, []);
        broker.send(&q, 5..=5).await;
        assert_eq!(broker.drain(&q).await, first_deliveries(5..=5));
        broker.stop();
    }
}

#[tokio::test]
async fn corrupt_message_is_skipped_in_every_ack_mode() {
    for (mode, prefetch) in [
        (Auto, 0),
        (Auto, 1),
        (Client, 0),
        (Client, 1),
        (Transacted, 0),
        (Transacted, 2),
    ] {
        let mut env = TestEnv::simulated();
        let broker = with_unreadable(&mut env, 6).await;
        let context = format!("{mode:?} with a prefetch of {prefetch}");
        assert_eq!(
            consume(&broker, mode, prefetch, 6).await,
            ["m1", "m2", "m3", "m4", "m5", "m6"],
            "{context}"
        );
        broker.stop();
    }
}

async fn consume(
    broker: &RunningBroker,
    mode: AcknowledgeMode,
    prefetch: u32,
    count: usize,
) -> Vec<String> {
    let session = broker.session(mode).await;
    let consumer = session
        .create_consumer_with_prefetch(&queue("q"), prefetch)
        .await
        .unwrap();
    let mut texts = Vec::new();
    for _ in 0..count {
        let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
        texts.push(text(&delivery).to_owned());
        or_timeout(delivery.acknowledge()).await.unwrap();
    }
    let nothing = or_timeout(consumer.receive_no_wait()).await.unwrap();
    assert!(nothing.is_none(), "{nothing:?}");
    if mode == Transacted {
        or_timeout(session.commit()).await.unwrap();
    }
    texts
}

#[tokio::test]
async fn corrupt_message_is_skipped_after_a_restart() {
    let mut env = TestEnv::simulated();
    let broker = with_unreadable(&mut env, 3).await;
    let broker = env.restart(broker, Shutdown::Stop);
    assert_eq!(broker.drain(&queue("q")).await, first_deliveries(1..=3));
    broker.stop();
}

#[tokio::test]
async fn browse_continues_past_corrupt_message() {
    let mut env = TestEnv::simulated();
    let broker = with_unreadable(&mut env, 3).await;
    let mut browse = broker.broker.browse(&queue("q"));
    let mut texts = Vec::new();
    let mut unreadable = 0;
    while let Some(message) = or_timeout(browse.next()).await {
        match message {
            Ok(message) => texts.push(text(&message).to_owned()),
            Err(_) => unreadable += 1,
        }
    }

    assert_eq!(
        (texts, unreadable),
        (vec!["m1".to_owned(), "m2".to_owned(), "m3".to_owned()], 1)
    );
    assert_eq!(
        broker.drain(&queue("q")).await,
        first_deliveries(1..=3),
        "browsing should not change delivery counts"
    );
    broker.stop();
}
