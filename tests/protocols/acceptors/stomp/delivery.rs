//! Tests of body types, redelivery and flow control over STOMP.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::Network;
use corriere_core::{Message, MessageId};
use corriere_tests::client_helpers::wait_until;
use tokio::io::AsyncWriteExt;

use crate::acceptors::clients::Peer;
use crate::acceptors::server::Server;

#[tokio::test]
async fn consumer_can_distinguish_text_from_bytes() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.subscribe("/queue/q").await;
    for (headers, body, expected) in [
        ("", "a", [None, None]),
        ("\ncontent-length:1", "a", [Some("1"), None]),
        ("\ncontent-length:1\namq-msg-type:text", "a", [None, None]),
        (
            "\ncontent-length:1\namq-msg-type:text",
            "\0",
            [Some("1"), Some("text")],
        ),
    ] {
        peer.send(&format!("/queue/q{headers}"), &[body]).await;
        let message = peer.message(body).await;
        assert_eq!(
            ["content-length", "amq-msg-type"].map(|name| message.get(name)),
            expected
        );
    }
}

#[tokio::test]
async fn message_that_crashes_its_consumer_is_dead_lettered_but_the_next_message_is_not() {
    let server = Server::start("stomp", "").await;
    Peer::stomp(server.url())
        .await
        .send("/queue/q\npersistent:true", &["poison", "next"])
        .await;
    for attempt in 0..7 {
        let mut peer = Peer::stomp(server.url()).await;
        peer.subscribe("/queue/q\nack:client").await;
        peer.message("poison").await;
        assert_eq!(
            peer.message("next").await.get("redelivered").is_some(),
            attempt > 0
        );
        drop(peer);
        server.wait_for_consumers(0).await;
    }
    wait_until("the dead letter", || server.stats("DLQ.q").pending == 1).await;
    assert_eq!(server.stats("q").pending, 1);
}

#[tokio::test]
async fn unsubscribing_or_disconnecting_does_not_count_as_a_failed_attempt() {
    let server = Server::start("stomp", "").await;
    Peer::stomp(server.url())
        .await
        .send("/queue/q", &["unread"])
        .await;
    for (attempt, end) in ["UNSUBSCRIBE\nid:s", "DISCONNECT"]
        .repeat(8)
        .into_iter()
        .enumerate()
    {
        let mut peer = Peer::stomp(server.url()).await;
        peer.subscribe("/queue/q\nack:client").await;
        assert_eq!(
            peer.message("unread").await.get("JMSXDeliveryCount"),
            (attempt > 0).then_some("2")
        );
        peer.request(end).await;
    }
}

#[tokio::test]
async fn ack_by_message_id_selects_one_of_two_messages_with_the_same_preserved_id() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("/queue/q", &["0"]).await;
    let messages = [1, 2].map(|sequence| {
        let mut message = Message::from_text(sequence.to_string());
        let headers = message.headers_mut();
        headers.message_id = Some(MessageId::new("ID:shop".into(), sequence));
        headers.preserved_id = Some("ID:AMQP_ULONG:1".into());
        message
    });
    server
        .broker
        .queue("q")
        .unwrap()
        .import(messages.into())
        .await
        .unwrap();

    let mut old = Peer::stomp_with(server.url(), "accept-version:1.0").await;
    old.subscribe("/queue/q\nack:client-individual").await;
    let [_, first, second] = [
        old.message("0").await,
        old.message("1").await,
        old.message("2").await,
    ];
    assert_eq!(first.header("message-id"), "ID:AMQP_ULONG:1");
    old.request(&format!("ACK\nmessage-id:{}", second.header("message-id")))
        .await;
    old.request("DISCONNECT").await;
    peer.subscribe("/queue/q\nack:client").await;
    peer.message("0").await;
    peer.message("1").await;
    assert_eq!(server.stats("q").pending, 2);
}

#[tokio::test]
async fn ack_without_a_subscription_selects_one_of_two_queues_with_the_same_preserved_id() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp_with(server.url(), "accept-version:1.0").await;
    let mut last_id = String::new();
    for (sequence, name) in [(1, "a"), (2, "b")] {
        peer.request(&format!("SUBSCRIBE\ndestination:/queue/{name}\nack:client"))
            .await;
        let mut message = Message::from_text(name);
        let headers = message.headers_mut();
        headers.message_id = Some(MessageId::new("ID:shop".into(), sequence));
        headers.preserved_id = Some("ID:AMQP_ULONG:1".into());
        server
            .broker
            .queue(name)
            .unwrap()
            .import(vec![message])
            .await
            .unwrap();
        last_id = peer.message(name).await.header("message-id").to_owned();
    }

    peer.request(&format!("ACK\nmessage-id:{last_id}")).await;
    assert_eq!(
        [server.stats("a").pending, server.stats("b").pending],
        [1, 0]
    );
}

#[tokio::test]
async fn nack_with_requeue_redelivers_only_that_message() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("/queue/q", &["1", "2"]).await;
    peer.subscribe("/queue/q\nack:client-individual").await;
    let [first, second] = [peer.message("1").await, peer.message("2").await];
    peer.settle("NACK\nrequeue:true", &first).await;
    peer.settle("ACK", &second).await;
    server.clock.advance(Duration::from_secs(1));
    assert_eq!(peer.message("1").await.header("JMSXDeliveryCount"), "2");
    assert_eq!(server.stats("q").pending, 1);
}

#[tokio::test]
async fn transacted_nack_is_not_overridden_by_a_later_cumulative_ack() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("/queue/q\npersistent:true", &["1", "2"]).await;
    peer.subscribe("/queue/q\nack:client").await;
    let [first, second] = [peer.message("1").await, peer.message("2").await];
    for end in ["ABORT", "COMMIT"] {
        peer.request("BEGIN\ntransaction:t").await;
        peer.settle("NACK\ntransaction:t", &first).await;
        peer.settle("ACK\ntransaction:t", &second).await;
        assert_eq!(server.stats("q").pending, 2);
        peer.request(&format!("{end}\ntransaction:t")).await;
    }
    wait_until("the dead letter", || {
        (server.stats("q").pending, server.stats("DLQ.q").pending) == (0, 1)
    })
    .await;
}

#[tokio::test]
async fn unsubscribe_frame_deletes_a_durable_subscription_even_if_it_is_active() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp_with(server.url(), "accept-version:1.2\nclient-id:a\\tb").await;
    peer.subscribe("/topic/t\nack:client\nactivemq.subscriptionName:d")
        .await;
    peer.send("/topic/t", &["unacknowledged"]).await;
    // The headers of CONNECT are not unescaped.
    assert_eq!(
        &*server.broker.durable_subscriptions()[0].client_id,
        "a\\tb"
    );
    peer.request("UNSUBSCRIBE\nid:s\nactivemq.subscriptionName:d")
        .await;
    assert!(server.broker.durable_subscriptions().is_empty());
}

#[tokio::test]
async fn large_messages_are_dispatched_without_waiting_for_acks() {
    let (server, body) = (Server::start("stomp", "").await, "x".repeat(1 << 20));
    let mut peer = Peer::stomp(server.url()).await;
    peer.send("/queue/q", &[body.as_str(); 5]).await;
    peer.subscribe("/queue/q\nack:client").await;
    for _ in 0..5 {
        peer.message(&body).await;
    }
}

#[tokio::test]
async fn scheduling_header_delays_a_message() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.subscribe("/queue/q").await;
    peer.send("/queue/q\nAMQ_SCHEDULED_DELAY:5000", &["later"])
        .await;
    peer.send("/queue/q", &["now"]).await;
    peer.message("now").await;
    server.clock.advance(Duration::from_secs(5));
    peer.message("later").await;
}

async fn small_server() -> Server {
    let config = BrokerConfig {
        memory_limit: 100_000,
        ..BrokerConfig::default()
    };
    Server::start_with("stomp", "", config, Network::default()).await
}

fn body(number: usize) -> String {
    format!("{number:010000}")
}

fn sends(count: usize) -> String {
    (0..count)
        .map(|number| ["SEND\ndestination:/queue/q\n\n", &body(number), "\0"].concat())
        .collect()
}

fn blocked_sends(server: &Server) -> usize {
    server
        .broker
        .status()
        .destinations
        .iter()
        .map(|it| it.blocked_sends)
        .sum()
}

#[tokio::test]
async fn blocked_producer_loses_no_messages_even_if_it_disconnects() {
    for count in [50, 1_000] {
        let server = small_server().await;
        let mut producer = Peer::stomp(server.url()).await;
        tokio::spawn(async move { producer.write(sends(count)).await });
        wait_until("blocked sends", || blocked_sends(&server) >= 40).await;
        let mut consumer = Peer::stomp(server.url()).await;
        consumer.subscribe("/queue/q").await;
        for number in 0..count {
            assert!(
                blocked_sends(&server) < 250,
                "the broker should have stopped reading"
            );
            consumer.message(&body(number)).await;
        }
    }
}

#[tokio::test]
async fn broker_closes_a_connection_that_is_deadlocked_by_its_own_blocked_sends() {
    let server = small_server().await;
    let mut peer = Peer::stomp(server.url()).await;
    peer.subscribe("/queue/q\nack:client\nactivemq.prefetchSize:1")
        .await;
    let (mut input, mut output) = tokio::io::split(peer.stream);
    tokio::spawn(async move { output.write_all(sends(400).as_bytes()).await });
    wait_until("the connection to close", || {
        server.clock.advance(Duration::from_secs(10));
        server.broker.connections().is_empty()
    })
    .await;
    let mut received = Vec::new();
    tokio::io::copy(&mut input, &mut received).await.unwrap();
    assert!(String::from_utf8_lossy(&received).contains("use separate connections"));
}

#[tokio::test]
async fn disconnect_rolls_back_the_open_transaction_but_does_not_discard_blocked_sends() {
    let server = small_server().await;
    let mut producer = Peer::stomp(server.url()).await;
    producer.send("/queue/input", &["order"]).await;
    producer.subscribe("/queue/input\nack:client").await;
    let order = producer.message("order").await;
    producer.request("BEGIN\ntransaction:t").await;
    producer.settle("ACK\ntransaction:t", &order).await;
    producer.write(sends(50) + "DISCONNECT\n\n\0").await;
    wait_until("the requeue", || server.stats("input").in_flight == 0).await;
    server.clock.advance(Duration::from_secs(120));
    let mut consumer = Peer::stomp(server.url()).await;
    consumer.subscribe("/queue/q").await;
    for number in 0..50 {
        consumer.message(&body(number)).await;
    }
}

#[tokio::test]
async fn subscription_may_state_that_it_has_no_pending_limit() {
    let server = Server::start("stomp", "").await;
    Peer::stomp(server.url())
        .await
        .subscribe("/topic/t\nactivemq.maximumPendingMessageLimit:0")
        .await;
}
