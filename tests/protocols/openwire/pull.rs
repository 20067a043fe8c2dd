//! Tests of zero-prefetch consumers.

use corriere_activemq::structures::{ConsumerId, MessagePull};

use crate::openwire::peer::{Peer, queue, text_of};
use crate::openwire::server::Server;

fn pull(consumer: &ConsumerId, timeout: i64) -> MessagePull {
    MessagePull {
        consumer_id: consumer.clone(),
        timeout,
        ..Default::default()
    }
}

async fn pull_consumer(server: &Server) -> (Peer, ConsumerId) {
    let mut peer = server.client().await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    let consumer = peer.consumer((1, 1), &queue("orders"), 0).await;
    (peer, consumer)
}

#[tokio::test]
async fn broker_dispatches_one_message_per_pull_request() {
    let server = Server::start().await;
    let orders = queue("orders");
    let (mut peer, consumer) = pull_consumer(&server).await;
    peer.send(&orders, &["one", "two", "three"]).await;
    assert!(peer.is_idle().await);
    for text in ["one", "two"] {
        peer.send_oneway(pull(&consumer, 0)).await;
        peer.dispatches(&[text]).await;
        assert!(peer.is_idle().await);
    }
    // Unacknowledged messages do not block the next pull.
    peer.send_oneway(pull(&consumer, -1)).await;
    peer.dispatches(&["three"]).await;
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn broker_sends_an_empty_dispatch_when_a_pull_request_times_out() {
    let server = Server::start().await;
    let orders = queue("orders");
    let (mut peer, consumer) = pull_consumer(&server).await;
    for timeout in [-1, 20] {
        peer.send_oneway(pull(&consumer, timeout)).await;
        let empty = peer.dispatch().await;
        assert_eq!((empty.consumer_id, empty.message), (consumer.clone(), None));
        peer.send(&orders, &["x"]).await;
        assert!(
            peer.is_idle().await,
            "timed-out pull should leave no credit"
        );
        peer.send_oneway(pull(&consumer, 0)).await;
        peer.dispatches(&["x"]).await;
    }
}

#[tokio::test]
async fn broker_dispatches_only_one_message_for_overlapping_pull_requests() {
    let server = Server::start().await;
    let orders = queue("orders");
    let (mut peer, consumer) = pull_consumer(&server).await;
    peer.send_oneway(pull(&consumer, 0)).await;
    // An interrupted client pulls again, which replaces the first pull.
    peer.send_oneway(pull(&consumer, i64::MAX)).await;
    assert!(peer.is_idle().await);
    peer.send(&orders, &["one", "two"]).await;
    peer.dispatches(&["one"]).await;
    assert!(peer.is_idle().await);
    // Each pull replaces the previous pull's timer.
    peer.send_oneway(pull(&consumer, 60_000)).await;
    peer.dispatches(&["two"]).await;
    peer.send_oneway(pull(&consumer, -1)).await;
    assert_eq!(peer.dispatch().await.message, None);
}

#[tokio::test]
async fn pull_gets_exactly_one_dispatch_even_if_it_races_with_a_send() {
    let server = Server::start().await;
    let orders = queue("orders");
    let (mut peer, consumer) = pull_consumer(&server).await;
    let mut sender = server.client().await;
    sender.open_and_send(&orders, &[]).await;
    let (mut messages, mut empty_dispatches) = (0, 0);
    for round in 0..200 {
        let message = sender.text(&orders, "x", false);
        sender.send_oneway(message).await;
        peer.send_oneway(pull(&consumer, if round % 2 == 0 { 1 } else { -1 }))
            .await;
        let dispatch = peer.dispatch().await;
        match dispatch.message {
            Some(_) => {
                assert_eq!(text_of(&dispatch), "x");
                messages += 1;
            }
            None => empty_dispatches += 1,
        }
    }

    assert_eq!(messages + empty_dispatches, 200);
    for _ in 0..empty_dispatches {
        peer.send_oneway(pull(&consumer, 0)).await;
        peer.dispatches(&["x"]).await;
    }
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn pull_for_unknown_consumer_is_ignored() {
    let server = Server::start().await;
    let (mut peer, consumer) = pull_consumer(&server).await;
    peer.request(pull(
        &ConsumerId {
            value: 9,
            ..consumer.clone()
        },
        0,
    ))
    .await;
    peer.request(pull(&consumer, 0)).await;
    peer.request(Peer::remove_info(consumer.clone(), -1)).await;
    peer.request(pull(&consumer, -1)).await;
    assert!(peer.is_idle().await);
}
