//! Tests of producer windows, consumer prefetch and `no_local`.

use corriere_activemq::Structure;
use corriere_activemq::structures::{ConsumerInfo, ProducerInfo};

use crate::openwire::peer::{queue, topic};
use crate::openwire::server::Server;

#[tokio::test]
async fn producer_with_a_flow_control_window_gets_an_ack_for_each_async_send() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.session(1).await;
    let producer_id = peer.producer_id(1, 1);
    peer.request(ProducerInfo {
        producer_id: producer_id.clone(),
        window_size: 10_000,
        ..Default::default()
    })
    .await;
    for is_persistent in [true, false] {
        let message = peer.text(&orders, "four", is_persistent);
        peer.send_oneway(message).await;
        let Structure::ProducerAck(ack) = peer.next().await else {
            panic!("expected ProducerAck")
        };
        // The client counts 1,024 bytes of overhead, the 4-byte length prefix and the text.
        assert_eq!(
            (ack.producer_id, ack.size),
            (producer_id.clone(), 1_024 + 8)
        );
        let message = peer.text(&orders, "four", is_persistent);
        peer.request(message).await;
        assert!(
            peer.is_idle().await,
            "synchronous sends need no ProducerAck"
        );
    }
}

#[tokio::test]
async fn send_rejected_by_the_broker_frees_its_space_in_the_producer_window() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let producer_id = peer.producer_id(1, 1);
    peer.request(ProducerInfo {
        producer_id,
        window_size: 10_000,
        ..Default::default()
    })
    .await;
    let message = peer.text(&queue("a,,b"), "four", true);
    peer.send_oneway(message).await;
    let Structure::ProducerAck(ack) = peer.next().await else {
        panic!("expected ProducerAck")
    };
    assert_eq!(ack.size, 1_024 + 8);
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.InvalidDestinationException"
    );
}

#[tokio::test]
async fn producer_without_a_flow_control_window_gets_no_producer_ack() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    let message = peer.text(&queue("orders"), "x", true);
    peer.send_oneway(message).await;
    assert!(peer.is_idle().await);
    server
        .wait_until("the message", |broker| broker.memory_used() > 0)
        .await;
}

#[tokio::test]
async fn broker_dispatches_no_more_unacked_messages_than_the_prefetch_size() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    peer.consumer((1, 1), &orders, 2).await;
    let dispatches = peer.dispatches(&["one", "two"]).await;
    assert!(peer.is_idle().await);
    peer.settle(&dispatches[1]).await;
    peer.dispatches(&["three"]).await;
}

#[tokio::test]
async fn no_local_consumer_skips_only_messages_from_its_own_connection() {
    let server = Server::start().await;
    let prices = topic("prices");
    let mut peer = server.client().await;
    peer.open_and_send(&prices, &[]).await;
    let own = ConsumerInfo {
        no_local: true,
        ..peer.consumer_info((1, 1), &prices, 10)
    };
    peer.request(own).await;
    let mut other = server.client().await;
    other.session(1).await;
    let remote = ConsumerInfo {
        no_local: true,
        ..other.consumer_info((1, 1), &prices, 10)
    };
    other.request(remote).await;
    peer.send(&prices, &["12"]).await;
    other.dispatches(&["12"]).await;
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn response_to_consumer_info_arrives_before_the_first_message() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one"]).await;
    let info = peer.consumer_info((1, 1), &orders, 10);
    peer.send_request(info).await;
    assert!(matches!(peer.next().await, Structure::Response(_)));
    peer.dispatches(&["one"]).await;
}
