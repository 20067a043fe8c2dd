//! Tests of queue browsers.

use corriere_activemq::structures::{AckType, ConsumerInfo};

use crate::openwire::peer::{Peer, queue, topic};
use crate::openwire::server::Server;

#[tokio::test]
async fn browser_lists_messages_without_consuming() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    // The first message is in flight to another consumer.
    peer.consumer((1, 1), &orders, 1).await;
    let held = peer.dispatches(&["one"]).await.remove(0);
    let browser = ConsumerInfo {
        browser: true,
        ..peer.consumer_info((1, 2), &orders, 500)
    };
    let id = browser.consumer_id.clone();
    peer.request(browser).await;
    let seen = peer.dispatches(&["one", "two", "three"]).await;
    assert!(seen.iter().all(|dispatch| dispatch.redelivery_counter == 0));
    assert_eq!(peer.dispatch().await.message, None);

    peer.request(Peer::remove_info(id, -1)).await;
    assert_eq!(server.stats(&orders).pending, 3);
    peer.settle(&held).await;
    let next = peer.dispatches(&["two"]).await.remove(0);
    assert_eq!(
        next.redelivery_counter, 0,
        "browsing should not count as a delivery"
    );
}

#[tokio::test]
async fn browser_receives_more_messages_as_it_acknowledges_earlier_ones() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one", "two", "three"]).await;
    let browser = ConsumerInfo {
        browser: true,
        ..peer.consumer_info((1, 1), &orders, 1)
    };
    peer.request(browser).await;
    for (text, kind) in [
        ("one", AckType::Standard),
        ("two", AckType::Delivered),
        ("three", AckType::Standard),
    ] {
        let dispatch = peer.dispatches(&[text]).await.remove(0);
        assert!(text == "three" || peer.is_idle().await);
        for _ in 0..2 {
            peer.request(Peer::ack(kind, &dispatch, &dispatch, None))
                .await;
        }
    }

    assert_eq!(peer.dispatch().await.message, None);
    assert!(peer.is_idle().await);
    let stats = server.stats(&orders);
    assert_eq!((stats.pending, stats.acknowledged), (3, 0));
}

#[tokio::test]
async fn browsing_missing_queue_does_not_create_it() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let browser = ConsumerInfo {
        browser: true,
        ..peer.consumer_info((1, 1), &queue("nothing"), 500)
    };
    peer.request(browser).await;
    assert_eq!(peer.dispatch().await.message, None);
    assert_eq!(server.broker.destinations(), Vec::new());
}

#[tokio::test]
async fn creating_a_browser_on_a_topic_fails() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let browser = ConsumerInfo {
        browser: true,
        ..peer.consumer_info((1, 1), &topic("prices"), 500)
    };
    assert_eq!(
        peer.expect_rejection(browser).await.0,
        "javax.jms.InvalidDestinationException"
    );
}

#[tokio::test]
async fn redelivery_counter_is_unchanged_when_a_browser_disconnects() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["one"]).await;
    let browser = ConsumerInfo {
        browser: true,
        ..peer.consumer_info((1, 1), &orders, 500)
    };
    peer.request(browser).await;
    peer.dispatches(&["one"]).await;
    drop(peer);
    let mut other = server.client().await;
    other.session(1).await;
    other.consumer((1, 1), &orders, 10).await;
    assert_eq!(other.dispatches(&["one"]).await[0].redelivery_counter, 0);
}
