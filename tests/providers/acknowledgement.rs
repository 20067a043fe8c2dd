//! Tests of the acknowledgement modes.

use corriere_core::AcknowledgeMode::{Auto, Client, DupsOk, Individual, Transacted};
use corriere_core::JmsError;
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Capability;

use crate::peer::{
    DeliverySummary, IMMEDIATE_REDELIVERY, Peer, first, first_deliveries, next, nth, or_timeout,
    receive_summaries,
};

over_each_peer! {
    auto_mode_acknowledges_a_message_when_it_is_received,
    client_ack_acknowledges_all_messages_received_by_the_session,
    recover_redelivers_in_order,
    individual_mode_acknowledges_only_the_specified_message,
    dups_ok_mode_acknowledges_received_messages,
    topic_consumer_does_not_stall_in_any_ack_mode,
    close_flushes_batched_acks,
    transaction_is_atomic_with_non_blocking_redelivery,
}

async fn auto_mode_acknowledges_a_message_when_it_is_received(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 1).await, &first_deliveries(3..=3));
}

async fn client_ack_acknowledges_all_messages_received_by_the_session(peer: &Peer) {
    let (q, other) = (peer.queue("q"), peer.queue("other"));
    peer.send_numbered(&q, 5).await;
    peer.send_numbered(&other, 2).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let other_consumer = or_timeout(session.create_consumer(&other)).await.unwrap();
    receive_summaries(&consumer, 2).await;
    receive_summaries(&other_consumer, 1).await;
    let third = next(&consumer).await;
    or_timeout(third.acknowledge()).await.unwrap();
    assert!(third.is_settled());
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(4..=4)
    );
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 2).await, &[nth("m4", 2), first("m5")]);
    peer.assert_requeued(peer.drain(&other, 1).await, &first_deliveries(2..=2));
}

async fn recover_redelivers_in_order(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 6).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 4))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        first_deliveries(1..=3)
    );

    or_timeout(session.recover()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 4).await,
        [nth("m1", 2), nth("m2", 2), nth("m3", 2), first("m4")]
    );

    or_timeout(session.acknowledge()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(5..=6)
    );
    or_timeout(session.acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn individual_mode_acknowledges_only_the_specified_message(peer: &Peer) {
    let connection = peer.connect(IMMEDIATE_REDELIVERY).await;
    let session = or_timeout(connection.create_session(Individual)).await;
    if !connection
        .capabilities()
        .has(Capability::IndividualAcknowledge)
    {
        assert_eq!(
            session.unwrap_err(),
            JmsError::Unsupported(Capability::IndividualAcknowledge)
        );
        return;
    }

    let session = session.unwrap();
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut unacked = Vec::new();
    for _ in 0..3 {
        unacked.push(next(&consumer).await);
    }

    or_timeout(unacked[1].acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(
        peer.drain(&q, 3).await,
        &[nth("m1", 2), nth("m3", 2), first("m4")],
    );
}

async fn dups_ok_mode_acknowledges_received_messages(peer: &Peer) {
    let connection = peer.connect(IMMEDIATE_REDELIVERY).await;
    let session = or_timeout(connection.create_session(DupsOk)).await;
    if !connection.capabilities().has(Capability::DupsOkAcknowledge) {
        assert_eq!(
            session.unwrap_err(),
            JmsError::Unsupported(Capability::DupsOkAcknowledge)
        );
        return;
    }
    let session = session.unwrap();
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        first_deliveries(1..=3)
    );
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

/// Sends 40 messages to a consumer with a prefetch of 4. The broker stops dispatching when the
/// prefetch window is full, so the consumer must flush its batched acks or mark messages as
/// delivered to keep receiving.
async fn topic_consumer_does_not_stall_in_any_ack_mode(peer: &Peer) {
    let prices = peer.topic("prices");
    for mode in [Auto, Client, DupsOk, Individual, Transacted] {
        let session = peer.session(mode).await;
        let consumer = or_timeout(session.create_consumer_with_prefetch(&prices, 4))
            .await
            .unwrap();
        peer.send_numbered(&prices, 40).await;
        for number in 1..=40 {
            let delivery = next(&consumer).await;
            assert_eq!(
                DeliverySummary::of(&delivery),
                first(&format!("m{number}")),
                "{mode:?}"
            );
            match mode {
                Individual => or_timeout(delivery.acknowledge()).await.unwrap(),
                Client if number % 2 == 0 => or_timeout(delivery.acknowledge()).await.unwrap(),
                Transacted if number % 10 == 0 => or_timeout(session.commit()).await.unwrap(),
                _ => {}
            }
        }
        or_timeout(session.close()).await.unwrap();
    }
}

async fn close_flushes_batched_acks(peer: &Peer) {
    for (mode, name) in [(Auto, "auto"), (DupsOk, "dups_ok")] {
        let q = peer.queue(name);
        peer.send_numbered(&q, 100).await;
        let connection = peer
            .connect(&format!(
                "{IMMEDIATE_REDELIVERY}&jms.optimizeAcknowledge=true"
            ))
            .await;
        let session = or_timeout(connection.create_session(mode)).await.unwrap();
        let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 20))
            .await
            .unwrap();
        assert_eq!(
            receive_summaries(&consumer, 90).await,
            first_deliveries(1..=90)
        );
        or_timeout(connection.close()).await.unwrap();
        peer.assert_requeued(peer.drain(&q, 10).await, &first_deliveries(91..=100));
    }
}

async fn transaction_is_atomic_with_non_blocking_redelivery(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 6).await;
    let options = format!("{IMMEDIATE_REDELIVERY}&jms.nonBlockingRedelivery=true");
    let connection = peer.connect(&options).await;
    let session = or_timeout(connection.create_session(Transacted))
        .await
        .unwrap();
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 3))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 4).await,
        first_deliveries(1..=4)
    );

    or_timeout(session.rollback()).await.unwrap();
    let mut seen = receive_summaries(&consumer, 6).await;
    seen.sort_by(|one, other| one.text.cmp(&other.text));
    assert_eq!(
        seen,
        [
            nth("m1", 2),
            nth("m2", 2),
            nth("m3", 2),
            nth("m4", 2),
            first("m5"),
            first("m6")
        ]
    );
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}
