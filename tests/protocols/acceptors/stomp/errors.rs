//! Tests that an invalid STOMP request produces an `ERROR` frame, and when that ends the
//! connection.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker_net::Network;
use corriere_core::DiscardReason;

use crate::acceptors::clients::Peer;
use crate::acceptors::server::Server;

#[tokio::test]
async fn refused_frame_is_answered_in_turn_and_the_connection_stays_open() {
    let server = Server::start("stomp", "").await;
    for (head, expected) in [
        ("PUBLISH", "unknown command `PUBLISH`"),
        ("CONNECT", "already connected"),
        ("SEND", "requires the `destination` header"),
        ("SEND\ndestination:/queue/", "name is empty"),
        (
            "SEND\ndestination:/queue/a.*",
            "only consumers can use wildcards",
        ),
        ("SEND\ndestination:q\npriority:high", "expected 0 to 9"),
        (
            "SEND\ndestination:q\ntransformation:jms-map-xml",
            "not supported",
        ),
        (
            "SEND\ndestination:q\ntransaction:t",
            "transaction `t` not found",
        ),
        ("BEGIN\ntransaction:open", "already begun"),
        ("SUBSCRIBE\ndestination:q\nid:s", "already exists"),
        (
            "SUBSCRIBE\nid:t\ndestination:q\nack:manual",
            "`client-individual`",
        ),
        (
            "SUBSCRIBE\nid:t\ndestination:q\nselector:a ==",
            "invalid selector at column 3",
        ),
        (
            "SUBSCRIBE\nid:t\ndestination:q\nactivemq.prefetchSize:0",
            "1 to 32767",
        ),
        (
            "SUBSCRIBE\nid:t\ndestination:q\nactivemq.maximumPendingMessageLimit:1",
            "`pending_limit`",
        ),
        (
            "SUBSCRIBE\nid:t\ndestination:q\nactivemq.prefetchsize:1",
            "did you mean `activemq.prefetchSize`",
        ),
        (
            "SUBSCRIBE\nid:t\ndestination:/topic/t\nactivemq.subscriptionName:d",
            "`client-id` header",
        ),
        ("SUBSCRIBE\ndestination:q", "requires the `id` header"),
        ("UNSUBSCRIBE\nid:other", "`other` not found"),
        ("ACK\nid:1-1", "`1-1` is not awaiting"),
    ] {
        let mut peer = Peer::stomp(server.url()).await;
        peer.subscribe("q\nack:client").await;
        peer.write(format!(
            "BEGIN\ntransaction:open\nreceipt:1\n\n\0{head}\n\n\0DISCONNECT\nreceipt:2\n\n\0"
        ))
        .await;
        assert_eq!(peer.read().await.header("receipt-id"), "1");
        peer.read().await.expect("ERROR", expected);
        assert_eq!(
            peer.read().await.expect("RECEIPT", "").header("receipt-id"),
            "2"
        );
    }
}

#[tokio::test]
async fn each_of_many_refused_frames_gets_its_error() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.write("ACK\n\n\0".repeat(10_000)).await;
    for _ in 0..10_000 {
        peer.read()
            .await
            .expect("ERROR", "requires the `id` header");
    }
    peer.send("q", &["order"]).await;
}

#[tokio::test]
async fn transaction_with_a_refused_send_cannot_commit_and_its_acknowledged_message_returns() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("in", &["order"]).await;
    peer.subscribe("in\nack:client").await;
    let mut order = peer.message("order").await;

    // The acceptor refuses the first kind of send, and the broker the second.
    for (refused, acknowledges_first) in [
        ("out\npriority:high", true),
        ("out.*", true),
        ("out.*", false),
    ] {
        peer.request("BEGIN\ntransaction:t").await;
        peer.send("out\ntransaction:t", &["invoice"]).await;
        if acknowledges_first {
            peer.settle("ACK\ntransaction:t", &order).await;
        }
        peer.exchange(&format!("SEND\ntransaction:t\ndestination:{refused}"), "")
            .await
            .expect("ERROR", "");
        if !acknowledges_first {
            peer.settle("ACK\ntransaction:t", &order).await;
        }
        peer.exchange("COMMIT\ntransaction:t", "")
            .await
            .expect("ERROR", "rolled back");
        server.clock.advance(Duration::from_secs(1));
        order = peer.message("order").await;
        assert_eq!(order.header("redelivered"), "true");
    }

    peer.settle("ACK", &order).await;
    assert_eq!(
        (server.stats("in").pending, server.stats("out").enqueued),
        (0, 0)
    );
}

#[tokio::test]
async fn refused_settlement_rolls_its_transaction_back_unless_it_is_a_repetition() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("in", &["order"]).await;
    peer.subscribe("in\nack:client").await;
    let order = peer.message("order").await;
    peer.request("BEGIN\ntransaction:t").await;
    peer.settle("NACK\ntransaction:t", &order).await;
    peer.exchange("ACK\ntransaction:t\nid:unknown", "")
        .await
        .expect("ERROR", "not awaiting");
    peer.exchange("COMMIT\ntransaction:t", "")
        .await
        .expect("ERROR", "rolled back");

    server.clock.advance(Duration::from_secs(1));
    let order = peer.message("order").await;
    peer.request("BEGIN\ntransaction:t").await;
    peer.settle("ACK\ntransaction:t", &order).await;
    for (name, id) in [
        ("id", order.header("ack")),
        ("message-id", order.header("message-id")),
    ] {
        peer.exchange(&format!("ACK\ntransaction:t\n{name}:{id}"), "")
            .await
            .expect("ERROR", "not awaiting");
    }
    peer.request("COMMIT\ntransaction:t").await;
    assert_eq!(server.stats("in").pending, 0);
}

#[tokio::test]
async fn connection_ends_if_a_frame_has_no_recognisable_end() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.exchange("SEND\ndestination:q\ncontent-length:1", "ab")
        .await
        .expect("ERROR", "does not end with NUL");
    assert_eq!(peer.rest().await, "\n");
}

#[tokio::test]
async fn client_is_rejected_if_its_first_frame_is_late_or_is_not_connect() {
    let server = Server::start("stomp", "").await;
    Peer::open(server.url())
        .await
        .exchange("SEND\ndestination:q", "")
        .await
        .expect("ERROR", "expected CONNECT");
    Peer::open(server.url())
        .await
        .http("GET /", &[], "")
        .await
        .expect("ERROR", "received HTTP");
    let server = Server::start("stomp", "transport.connectAttemptTimeout=10").await;
    Peer::open(server.url())
        .await
        .read()
        .await
        .expect("ERROR", "no CONNECT frame");
}

#[tokio::test]
async fn broker_sends_an_error_frame_with_the_reason_before_closing_a_connection() {
    let server = Server::start("stomp", "transport.defaultHeartBeat=100,0").await;
    Peer::stomp(server.url())
        .await
        .read()
        .await
        .expect("ERROR", "missed its heart-beat");
}

#[tokio::test]
async fn connection_closes_without_an_error_frame_when_the_broker_or_its_listener_stops() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    drop(server.listener);
    assert_eq!(peer.rest().await.trim(), "");

    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    server.broker.stop();
    peer.write("SEND\ndestination:/queue/q\nreceipt:1\n\norder\0")
        .await;
    assert_eq!(peer.rest().await.trim(), "");
}

#[tokio::test]
async fn handshake_answers_the_request_id_and_lists_the_supported_versions() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::open(server.url()).await;
    assert_eq!(
        peer.exchange("CONNECT\nrequest-id:7", "")
            .await
            .header("response-id"),
        "7"
    );

    peer.write("DISCONNECT\nreceipt:r\n\n\0").await;
    assert_eq!(
        peer.rest().await,
        "\nRECEIPT\nreceipt-id:r\n\n\0\n",
        "a line feed follows each frame"
    );

    let error = Peer::open(server.url())
        .await
        .exchange("CONNECT\naccept-version:9.0", "")
        .await;
    assert_eq!(
        error.expect("ERROR", "accept-version").header("version"),
        "1.0,1.1,1.2"
    );
}

#[tokio::test]
async fn reply_to_a_requester_that_has_left_is_counted_and_is_no_error() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    let before = DiscardReason::TemporaryDeleted.total();
    peer.send("/remote-temp-queue/deleted", &["reply"]).await;
    peer.request("BEGIN\ntransaction:t").await;
    peer.send("/remote-temp-queue/deleted\ntransaction:t", &["reply"])
        .await;
    peer.request("COMMIT\ntransaction:t").await;
    assert!(DiscardReason::TemporaryDeleted.total() >= before + 2);
}

#[tokio::test]
async fn ack_that_follows_its_unsubscribe_is_counted_and_is_no_error() {
    let network = Network::default();
    let server = Server::start_with("stomp", "", BrokerConfig::default(), network.clone()).await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.subscribe("q\nack:client").await;
    peer.send("q", &["order"]).await;
    let message = peer.message("order").await;
    peer.write(format!(
        "UNSUBSCRIBE\nid:s\n\n\0ACK\nid:{}\n\n\0",
        message.header("ack")
    ))
    .await;
    peer.write(format!(
        "ACK\nsubscription:s\nmessage-id:{}\n\n\0",
        message.header("message-id")
    ))
    .await;
    peer.subscribe("q").await;
    peer.message("order").await;
    assert_eq!(network.late_acknowledgements(), 2);
}
