//! Tests that the broker rejects and logs requests for unsupported ActiveMQ features.

use corriere_activemq::structures::{BrokerInfo, ConsumerInfo, NetworkBridgeFilter};
use corriere_core::Message;

use crate::openwire::log::{capture_warnings, logged};
use crate::openwire::peer::{queue, topic};
use crate::openwire::server::Server;

#[tokio::test]
async fn broker_rejects_an_activemq_network_connector() {
    let server = Server::start().await;
    let mut peer = server.peer().await;
    peer.send_oneway(BrokerInfo {
        network_connection: true,
        ..BrokerInfo::default()
    })
    .await;
    assert!(peer.expect_error().await.1.contains("network connectors"));
}

#[tokio::test]
async fn broker_rejects_consumers_that_request_unsupported_features() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let consumer = |destination| peer.consumer_info((1, 1), &destination, 10);
    for (info, feature) in [
        (
            ConsumerInfo {
                maximum_pending_message_limit: 9,
                ..consumer(topic("t"))
            },
            "pending message",
        ),
        (
            consumer(topic("ActiveMQ.Advisory.MasterBroker")),
            "advisories",
        ),
        (
            ConsumerInfo {
                additional_predicate: Some(NetworkBridgeFilter::default().into()),
                ..consumer(topic("t"))
            },
            "predicates",
        ),
    ] {
        let (_, error) = peer.expect_rejection(info).await;
        assert!(error.contains(feature), "{error}");
    }
}

#[tokio::test]
async fn broker_rejects_and_logs_sends_that_use_unsupported_features() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    peer.producer(1, 1).await;
    for (destination, property, feature) in [
        (topic("orders.*"), "region", "wildcards"),
        (queue("q"), "AMQ_SCHEDULED_TIME", "invalid property"),
    ] {
        let mut message = Message::from_text("m");
        message.set_property(property, "1").unwrap();
        let message = peer.message(&destination, &message, true);
        let (_, error) = peer.expect_rejection(message).await;
        assert!(error.contains(feature), "{error}");
        assert!(logged().contains(feature));
        assert_eq!(server.stats(&destination).pending, 0);
    }

    let message = peer.message(&topic("async.*"), &Message::from_text("m"), false);
    peer.send_oneway(message).await;
    assert!(peer.expect_error().await.1.contains("wildcards"));
    assert!(
        logged()
            .lines()
            .any(|line| line.contains("dropped") && line.contains("async.*"))
    );
}
