//! Tests the effect of each OpenWire ack type. One consumer sends the ack, and the test then checks
//! which messages a second consumer receives.

use corriere_activemq::structures::{AckType, MessageAck, Throwable};

use crate::openwire::peer::{Peer, id_of, queue};
use crate::openwire::server::Server;

/// Connects a client that receives three messages without acknowledging them. Returns the client
/// and the three dispatches.
async fn client_with_three_messages(
    server: &Server,
) -> (Peer, Vec<corriere_activemq::structures::MessageDispatch>) {
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["one", "two", "three"]).await;
    (peer, dispatches)
}

/// Opens a new consumer and asserts that it receives exactly the messages in `texts`. Returns the
/// redelivery counter of each message.
async fn redelivery_counters(server: &Server, texts: &[&str]) -> Vec<i32> {
    let mut other = server.client().await;
    other.session(1).await;
    other.consumer((1, 1), &queue("orders"), 10).await;
    let dispatches = other.dispatches(texts).await;
    assert!(other.is_idle().await);
    for dispatch in &dispatches {
        let counter = dispatch.message.as_ref().unwrap().redelivery_counter;
        assert_eq!(
            counter, dispatch.redelivery_counter,
            "message and dispatch counters should match"
        );
    }
    dispatches
        .iter()
        .map(|dispatch| dispatch.redelivery_counter)
        .collect()
}

#[tokio::test]
async fn ack_range_starts_at_the_oldest_unacked_message_if_first_message_id_is_omitted() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    let ack = Peer::ack(AckType::Standard, &dispatches[0], &dispatches[1], None);
    peer.request(MessageAck {
        first_message_id: None,
        ..ack
    })
    .await;
    drop(peer);
    assert_eq!(redelivery_counters(&server, &["three"]).await, [1]);
}

#[tokio::test]
async fn individual_ack_settles_one_message() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    let ack = Peer::ack(AckType::Individual, &dispatches[1], &dispatches[1], None);
    peer.request(MessageAck {
        first_message_id: None,
        ..ack
    })
    .await;
    drop(peer);
    assert_eq!(
        redelivery_counters(&server, &["one", "three"]).await.len(),
        2
    );
}

#[tokio::test]
async fn ack_of_type_delivered_extends_the_prefetch_window() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three", "four"])
        .await;
    peer.consumer((1, 1), &orders, 2).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    assert!(peer.is_idle().await, "the window is full");

    peer.send_oneway(Peer::ack(
        AckType::Delivered,
        &dispatches[0],
        &dispatches[0],
        None,
    ))
    .await;
    peer.dispatches(&["three"]).await;
    assert!(peer.is_idle().await);

    peer.send_oneway(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[1],
        None,
    ))
    .await;
    peer.dispatches(&["four"]).await;
}

#[tokio::test]
async fn poison_ack_moves_messages_to_the_dlq_and_records_the_cause() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    let cause = Throwable {
        class: "java.lang.Throwable".into(),
        message: Some("no".into()),
        ..Default::default()
    };
    let ack = Peer::ack(AckType::Poison, &dispatches[0], &dispatches[1], None);
    peer.request(MessageAck {
        poison_cause: Some(cause),
        ..ack
    })
    .await;
    peer.consumer((1, 2), &queue("DLQ.orders"), 10).await;
    for dead in peer.dispatches(&["one", "two"]).await {
        let message = dead.message.unwrap().to_core(Default::default()).unwrap();
        let cause: Option<String> = message.property("dlqDeliveryFailureCause").unwrap();
        assert_eq!(cause.as_deref(), Some("java.lang.Throwable: no"));
    }
    drop(peer);
    assert_eq!(redelivery_counters(&server, &["three"]).await, [1]);
}

#[tokio::test]
async fn ack_of_type_redelivered_increments_the_delivery_count_without_requeuing() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    // Exceed the broker's redelivery limit.
    for _ in 0..5 {
        peer.request(Peer::ack(
            AckType::Redelivered,
            &dispatches[0],
            &dispatches[0],
            None,
        ))
        .await;
    }
    assert!(peer.is_idle().await, "client should still hold the message");
    drop(peer);
    assert_eq!(
        redelivery_counters(&server, &["one", "two", "three"]).await,
        [6, 1, 1]
    );
}

#[tokio::test]
async fn unmatched_ack_removes_a_message_and_premature_expired_ack_requeues_it() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    peer.request(Peer::ack(
        AckType::Unmatched,
        &dispatches[0],
        &dispatches[0],
        None,
    ))
    .await;

    // The message has no expiration, so it is requeued immediately without counting an attempt.
    peer.request(Peer::ack(
        AckType::Expired,
        &dispatches[1],
        &dispatches[1],
        None,
    ))
    .await;
    let redelivered = peer.dispatches(&["two"]).await.remove(0);
    assert_eq!(redelivered.redelivery_counter, 0);
    assert_eq!(
        id_of(&redelivered).to_string(),
        id_of(&dispatches[1]).to_string()
    );

    // The id now refers to the new delivery.
    peer.settle(&redelivered).await;
    drop(peer);
    assert_eq!(redelivery_counters(&server, &["three"]).await, [1]);
}

#[tokio::test]
async fn acking_a_message_as_expired_does_not_affect_earlier_messages() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    let ack = Peer::ack(AckType::Expired, &dispatches[1], &dispatches[1], None);
    peer.request(MessageAck {
        first_message_id: None,
        ..ack
    })
    .await;
    // The message has no expiration, so it is redelivered.
    peer.dispatches(&["two"]).await;
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn unknown_and_duplicate_acks_are_ignored() {
    let server = Server::start().await;
    let (mut peer, dispatches) = client_with_three_messages(&server).await;
    peer.settle(&dispatches[0]).await;
    peer.settle(&dispatches[0]).await;
    let mut unknown = Peer::ack(AckType::Standard, &dispatches[2], &dispatches[2], None);
    unknown.consumer_id.value = 7;
    peer.request(unknown).await;
    let mut unknown = Peer::ack(AckType::Standard, &dispatches[2], &dispatches[2], None);
    unknown
        .last_message_id
        .as_mut()
        .unwrap()
        .producer_sequence_id = 99;
    unknown
        .first_message_id
        .clone_from(&unknown.last_message_id);
    peer.request(unknown).await;
    peer.request(MessageAck {
        consumer_id: dispatches[0].consumer_id.clone(),
        ..Default::default()
    })
    .await;
    drop(peer);
    assert_eq!(
        redelivery_counters(&server, &["two", "three"]).await.len(),
        2
    );
}

#[tokio::test]
async fn messages_with_the_same_id_are_acknowledged_separately() {
    for (settled, left) in [(0, "second"), (1, "first")] {
        let server = Server::start().await;
        let orders = queue("orders");
        let mut peer = server.client().await;
        peer.session(1).await;
        peer.producer(1, 1).await;
        // Persistent messages with the same id would be deduplicated.
        let mut first = peer.text(&orders, "first", false);
        let second = peer.text(&orders, "second", false);
        first.message_id.clone_from(&second.message_id);
        peer.request(first).await;
        peer.request(second).await;
        peer.consumer((1, 1), &orders, 10).await;
        let dispatches = peer.dispatches(&["first", "second"]).await;
        peer.request(Peer::ack(
            AckType::Individual,
            &dispatches[settled],
            &dispatches[settled],
            None,
        ))
        .await;
        assert_eq!(server.stats(&orders).acknowledged, 1);
        drop(peer);
        assert_eq!(redelivery_counters(&server, &[left]).await, [1]);
    }
}
