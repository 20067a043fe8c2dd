//! Tests for redelivery delays and limits set in the connection URL.
//!
//! The tests do not measure time. They use a short delay when they expect a redelivery, and a
//! one-hour delay when they expect none.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Client, Transacted};
use corriere_core::{AcknowledgeMode, Consumer, Session};

use crate::peer::{
    DeliverySummary, Peer, first, first_deliveries, next, next_unacked, nth, or_timeout,
    receive_summaries, redeliver,
};

over_each_peer! {
    initial_delay_applies_only_to_the_first_redelivery,
    backoff_multiplies_delay,
    backoff_is_capped_at_maximum_delay,
    message_is_never_dead_lettered_if_redeliveries_are_unlimited,
    rollback_applies_redelivery_delay,
    each_message_has_its_own_delay_with_non_blocking_redelivery,
    non_blocking_redelivery_lets_later_messages_overtake_rolled_back_messages,
    delay_passed_to_release_overrides_the_redelivery_policy,
}

/// Creates a session on a new connection. `policy` is a space-separated list of redelivery options
/// without the `jms.redeliveryPolicy.` prefix.
async fn session_with(peer: &Peer, policy: &str, mode: AcknowledgeMode) -> Session {
    let options: Vec<String> = policy
        .split_whitespace()
        .map(|option| format!("jms.redeliveryPolicy.{option}"))
        .collect();
    or_timeout(peer.connect(&options.join("&")).await.create_session(mode))
        .await
        .unwrap()
}

/// Receives the next message and releases it for redelivery. Asserts that the message is `m1` and
/// that its delivery count is `count`.
async fn fail_first(consumer: &Consumer, count: u32) {
    let delivery = next_unacked(consumer).await;
    assert_eq!(DeliverySummary::of(&delivery), nth("m1", count));
    or_timeout(delivery.release(redeliver(None))).await.unwrap();
}

async fn has_no_message(consumer: &Consumer) -> bool {
    or_timeout(consumer.receive_no_wait())
        .await
        .unwrap()
        .is_none()
}

async fn initial_delay_applies_only_to_the_first_redelivery(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let session = session_with(
        peer,
        "initialRedeliveryDelay=1 redeliveryDelay=3600000",
        Client,
    )
    .await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    fail_first(&consumer, 1).await;
    fail_first(&consumer, 2).await;
    assert!(has_no_message(&consumer).await);
}

async fn backoff_multiplies_delay(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let policy = "initialRedeliveryDelay=1 redeliveryDelay=1 backOffMultiplier=2000";
    let session = session_with(peer, policy, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    // The three redelivery delays are 1 ms, 2 s and more than an hour.
    for count in 1..=3 {
        fail_first(&consumer, count).await;
    }
    assert!(has_no_message(&consumer).await);
}

async fn backoff_is_capped_at_maximum_delay(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let policy = "initialRedeliveryDelay=1 backOffMultiplier=3600000 maximumRedeliveryDelay=2";
    let session = session_with(peer, policy, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for count in 1..=4 {
        fail_first(&consumer, count).await;
    }
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 5), first("m2")]
    );
    or_timeout(session.acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn message_is_never_dead_lettered_if_redeliveries_are_unlimited(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let policy = "initialRedeliveryDelay=0 redeliveryDelay=0 maximumRedeliveries=-1";
    let session = session_with(peer, policy, Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for count in 1..=30 {
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", count)]);
        or_timeout(session.rollback()).await.unwrap();
    }
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 31), first("m2")]
    );
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn rollback_applies_redelivery_delay(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = session_with(peer, "initialRedeliveryDelay=3600000", Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(session.rollback()).await.unwrap();
    assert!(
        has_no_message(&consumer).await,
        "later messages are blocked too"
    );
    // Committing the next transaction does not affect the delayed messages.
    or_timeout(session.commit()).await.unwrap();
    assert!(has_no_message(&consumer).await);
}

async fn each_message_has_its_own_delay_with_non_blocking_redelivery(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let options = "jms.nonBlockingRedelivery=true&jms.redeliveryPolicy.initialRedeliveryDelay=1\
                   &jms.redeliveryPolicy.redeliveryDelay=3600000";
    let session = or_timeout(peer.connect(options).await.create_session(Client))
        .await
        .unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut seen = Vec::new();

    // Each message is delivered twice and is then delayed for an hour.
    for _ in 0..8 {
        let delivery = next_unacked(&consumer).await;
        seen.push(DeliverySummary::of(&delivery));
        or_timeout(delivery.release(redeliver(None))).await.unwrap();
    }

    seen.sort_by(|one, other| (one.count, &one.text).cmp(&(other.count, &other.text)));
    let mut expected = first_deliveries(1..=4);
    expected.extend((1..=4).map(|number| nth(&format!("m{number}"), 2)));
    assert_eq!(seen, expected);
    assert!(has_no_message(&consumer).await);

    peer.send_numbered(&q, 1).await;
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1),
        "a new message overtakes the delayed ones"
    );
}

async fn non_blocking_redelivery_lets_later_messages_overtake_rolled_back_messages(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let options =
        "jms.nonBlockingRedelivery=true&jms.redeliveryPolicy.initialRedeliveryDelay=3600000";
    let session = or_timeout(peer.connect(options).await.create_session(Transacted))
        .await
        .unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(3..=4)
    );
    or_timeout(session.commit()).await.unwrap();
    assert!(has_no_message(&consumer).await);
}

async fn delay_passed_to_release_overrides_the_redelivery_policy(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let session = session_with(peer, "initialRedeliveryDelay=3600000", Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let delivery = next_unacked(&consumer).await;
    or_timeout(delivery.release(redeliver(Some(Duration::from_millis(1)))))
        .await
        .unwrap();
    let second = next(&consumer).await;
    assert_eq!(DeliverySummary::of(&second), nth("m1", 2));
    or_timeout(second.acknowledge()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(2..=2)
    );
}
