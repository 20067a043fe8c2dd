//! A basic send, receive and acknowledge test.

use corriere_activemq::structures::AckType;

use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::Server;

#[tokio::test]
async fn message_is_sent_received_and_acknowledged() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut sender = server.client().await;
    sender
        .open_and_send(&orders, &["one", "two", "three"])
        .await;

    let mut receiver = server.client().await;
    receiver.session(1).await;
    receiver.consumer((1, 1), &orders, 10).await;
    let dispatches = receiver.dispatches(&["one", "two", "three"]).await;
    assert!(
        dispatches
            .iter()
            .all(|dispatch| dispatch.redelivery_counter == 0)
    );
    receiver
        .request(Peer::ack(
            AckType::Standard,
            &dispatches[0],
            &dispatches[2],
            None,
        ))
        .await;
    let stats = server.stats(&orders);
    assert_eq!((stats.acknowledged, stats.pending), (3, 0));
}
