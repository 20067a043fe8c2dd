//! Tests of rejected commands and undeliverable messages.

use std::time::Duration;

use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{
    self as wire, BrokerInfo, ConnectionControl, ConsumerControl, ConsumerInfo, ControlCommand,
    DestinationInfo, DestinationOperation, FlushCommand, JournalTrace, MessageKind, ProducerAck,
    ProducerInfo, Response,
};
use corriere_core::{DestinationKind, Message};

use crate::openwire::log::{capture_warnings, logged_for};
use crate::openwire::peer::{Peer, queue, topic};
use crate::openwire::server::Server;

#[tokio::test]
async fn failed_async_command_is_reported_as_an_error_and_the_connection_stays_open() {
    let server = Server::start().await;
    let orders = queue("orders");
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &[]).await;

    let message = peer.text(&queue("a,,b"), "x", true);
    peer.send_oneway(message).await;
    let (class, text) = peer.expect_error().await;
    assert_eq!(class, "javax.jms.InvalidDestinationException");
    assert!(
        text.contains("a member of the composite is empty"),
        "{text}"
    );

    let mut corrupt = peer.text(&orders, "x", true);
    corrupt.content = Some(bytes::Bytes::from_static(&[0, 0, 0, 9]));
    peer.send_oneway(corrupt).await;
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.MessageFormatException"
    );

    let blob = wire::Message {
        kind: MessageKind::Blob,
        ..peer.text(&orders, "x", true)
    };
    peer.send_oneway(blob).await;
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.MessageFormatException"
    );

    let without_id = wire::Message {
        message_id: None,
        ..peer.text(&orders, "x", true)
    };
    peer.send_oneway(without_id).await;
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.InvalidDestinationException"
    );

    peer.send_oneway(Peer::remove_info(peer.session_id(9), -1))
        .await;
    assert_eq!(
        peer.expect_error().await.0,
        "javax.jms.IllegalStateException"
    );
    peer.send(&orders, &["x"]).await;
    assert_eq!(server.stats(&orders).enqueued, 1);
}

#[tokio::test]
async fn creating_a_consumer_fails_if_its_options_are_invalid_or_unsupported() {
    let server = Server::start().await;
    let mut peer = server.peer().await;
    let client_id = Some("billing".into());
    peer.request(wire::ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    peer.session(1).await;
    let orders = queue("orders");
    let plain = peer.consumer_info((1, 1), &orders, 10);
    let cases = [
        (
            ConsumerInfo {
                selector: Some("a = '1".into()),
                ..plain.clone()
            },
            "javax.jms.InvalidSelectorException",
            "invalid selector at column 5: unterminated string literal",
        ),
        (
            ConsumerInfo {
                subscription_name: Some("s".into()),
                ..plain.clone()
            },
            "javax.jms.InvalidDestinationException",
            "a durable subscription requires a non-temporary topic",
        ),
        (
            ConsumerInfo {
                destination: Some(topic("a.>.b")),
                ..plain.clone()
            },
            "javax.jms.InvalidDestinationException",
            "must be the last segment",
        ),
        (
            ConsumerInfo {
                destination: Some(queue("a,,b")),
                ..plain.clone()
            },
            "javax.jms.InvalidDestinationException",
            "a member of the composite is empty",
        ),
        (
            ConsumerInfo {
                destination: None,
                ..plain.clone()
            },
            "javax.jms.InvalidDestinationException",
            "consumer has no destination",
        ),
        (
            peer.consumer_info((2, 1), &orders, 10),
            "javax.jms.IllegalStateException",
            "unknown session 2: send SessionInfo first",
        ),
    ];
    for (info, expected, reason) in cases {
        let (class, message) = peer.expect_rejection(info).await;
        assert_eq!(class, expected, "{message}");
        assert!(message.ends_with(reason), "{message}");
    }

    // The consumer id is still free.
    peer.request(ConsumerInfo {
        selector: Some("".into()),
        ..plain
    })
    .await;
    let producer = ProducerInfo {
        producer_id: peer.producer_id(1, 1),
        destination: Some(queue("a.*")),
        ..Default::default()
    };
    assert_eq!(
        peer.expect_rejection(producer).await.0,
        "javax.jms.InvalidDestinationException"
    );
}

#[tokio::test]
async fn only_the_first_rejected_consumer_of_a_connection_is_logged() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = server.peer().await;
    let address = peer.stream.local_addr().unwrap();
    let client_id = Some("billing".into());
    peer.request(wire::ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    peer.session(1).await;
    for value in 1..=3 {
        let plain = peer.consumer_info((1, value), &queue("orders"), 10);
        peer.expect_rejection(ConsumerInfo {
            selector: Some("a = '1".into()),
            ..plain
        })
        .await;
        // This consumer is rejected by the broker rather than by the acceptor.
        let not_owned = wire::Destination::new(DestinationKind::TemporaryQueue, "ID:elsewhere:1:1");
        peer.expect_rejection(peer.consumer_info((1, value), &not_owned, 10))
            .await;
    }

    let logged = logged_for(address);
    let [line] = logged.as_slice() else {
        panic!("{logged:?}")
    };
    let consumer = format!("consumer={}:1:1 ", peer.connection.value);
    for part in [
        "WARN",
        "client_id=\"billing\"",
        &consumer,
        "destination=queue://orders",
        "invalid selector at column 5: unterminated string literal",
    ] {
        assert!(line.contains(part), "{part}: {line}");
    }
}

#[tokio::test]
async fn rejected_durable_subscriber_is_logged_with_its_subscription_name() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = server.client().await;
    let address = peer.stream.local_addr().unwrap();
    peer.session(1).await;
    let plain = peer.consumer_info((1, 1), &topic("prices"), 10);
    peer.expect_rejection(ConsumerInfo {
        subscription_name: Some("audit".into()),
        ..plain
    })
    .await;
    let logged = logged_for(address);
    let [line] = logged.as_slice() else {
        panic!("{logged:?}")
    };

    for part in [
        "client_id=\"none\"",
        "destination=topic://prices",
        "subscription_name=\"audit\"",
        "durable subscription `audit` needs a client id",
    ] {
        assert!(line.contains(part), "{part}: {line}");
    }
}

#[tokio::test]
async fn rejected_commands_are_logged_once_per_command_type() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = server.peer().await;
    let address = peer.stream.local_addr().unwrap();
    let client_id = Some("billing".into());
    peer.request(wire::ConnectionInfo {
        client_id,
        ..peer.connection_info()
    })
    .await;
    let begin = peer.transaction(1, wire::TransactionOperation::Begin);
    for _ in 0..3 {
        peer.expect_rejection(wire::TransactionInfo {
            transaction_id: None,
            ..begin.clone()
        })
        .await;
        let removal = DestinationInfo {
            destination: None,
            operation_type: DestinationOperation::Remove,
            ..Default::default()
        };
        peer.expect_rejection(removal).await;
    }

    let logged = logged_for(address);
    let [begin, removal] = logged.as_slice() else {
        panic!("{logged:?}")
    };
    for (line, parts) in [
        (
            begin,
            ["command=\"TransactionInfo\"", "has no transaction id"],
        ),
        (
            removal,
            ["command=\"DestinationInfo\"", "has no destination"],
        ),
    ] {
        for part in ["WARN", "client_id=\"billing\"", parts[0], parts[1]] {
            assert!(line.contains(part), "{part}: {line}");
        }
    }
}

#[tokio::test]
async fn broker_ignores_control_commands_and_rejects_invalid_client_commands() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.request(ControlCommand {
        command: Some("shutdown".into()),
        ..Default::default()
    })
    .await;
    peer.request(ConnectionControl {
        exit: true,
        close: true,
        ..Default::default()
    })
    .await;
    peer.request(ConsumerControl {
        close: true,
        ..Default::default()
    })
    .await;
    peer.request(ProducerAck::default()).await;
    peer.request(BrokerInfo::default()).await;
    peer.request(FlushCommand::default()).await;
    let create = DestinationInfo {
        destination: Some(queue("orders")),
        ..Default::default()
    };
    peer.request(create).await;

    // A Java client sends this after a failover. An error would reach its `ExceptionListener`.
    peer.send_oneway(Response::default()).await;
    peer.send_oneway(JournalTrace::default()).await;
    let (class, message) = peer.expect_error().await;
    assert_eq!(class, "java.io.IOException");
    assert_eq!(message, "JournalTrace is not a valid client command");
    peer.session(1).await;
    peer.producer(1, 1).await;
}

/// Connects a client with a maximum frame size of 2,000 bytes.
async fn small_frame_client(server: &Server) -> Peer {
    let wire_options = WireFormatOptions {
        maximum_frame_size: 2_000,
        ..WireFormatOptions::default()
    };
    let (mut peer, _) = Peer::handshake_with(server.acceptor.local_address(), &wire_options).await;
    peer.open_connection().await;
    peer.session(1).await;
    peer
}

#[tokio::test]
async fn oversized_message_is_dead_lettered_and_dispatch_continues() {
    let server = Server::start().await;
    let orders = queue("orders");
    let large = "x".repeat(5_000);
    let mut sender = server.client().await;
    sender
        .open_and_send(&orders, &["small", &large, "smaller"])
        .await;
    let mut peer = small_frame_client(&server).await;
    peer.consumer((1, 1), &orders, 10).await;
    let dispatches = peer.dispatches(&["small", "smaller"]).await;
    peer.request(Peer::ack(
        wire::AckType::Standard,
        &dispatches[0],
        &dispatches[1],
        None,
    ))
    .await;

    // The oversized message is on the DLQ.
    sender.consumer((1, 1), &queue("DLQ.orders"), 10).await;
    let dead = sender.dispatches(&[&large]).await.remove(0);
    let dead: Message = dead.message.unwrap().to_core(Default::default()).unwrap();
    let cause: String = dead.property("dlqDeliveryFailureCause").unwrap().unwrap();
    assert!(cause.contains("exceeds the limit of 2000"), "{cause}");
}

#[tokio::test]
async fn dead_lettering_an_oversized_message_does_not_mark_earlier_messages_as_delivered() {
    let server = Server::start().await;
    let orders = queue("orders");
    let large = "x".repeat(5_000);
    let mut sender = server.client().await;
    sender.open_and_send(&orders, &["one", "two", &large]).await;
    let mut peer = small_frame_client(&server).await;
    peer.consumer((1, 1), &orders, 10).await;
    peer.dispatches(&["one", "two"]).await;
    server
        .wait_until("a dead letter", |_| {
            server.stats(&queue("DLQ.orders")).pending == 1
        })
        .await;
    drop(peer);
    // The abrupt disconnect counts a delivery attempt for the oldest message only.
    assert_eq!(
        crate::openwire::disconnect::attempts(&server, &["one", "two"]).await,
        [1, 0]
    );
}

#[tokio::test]
async fn pull_skips_undeliverable_message() {
    let server = Server::start().await;
    let orders = queue("orders");
    let large = "x".repeat(5_000);
    let mut sender = server.client().await;
    sender
        .open_and_send(&orders, &[&large, "small", &large])
        .await;
    let mut peer = small_frame_client(&server).await;
    let consumer_id = peer.consumer((1, 1), &orders, 0).await;
    let pull = |timeout| wire::MessagePull {
        consumer_id: consumer_id.clone(),
        timeout,
        ..Default::default()
    };
    peer.send_oneway(pull(0)).await;
    let small = peer.dispatches(&["small"]).await.remove(0);
    peer.settle(&small).await;

    // Both pulls must end with an empty dispatch.
    for timeout in [-1, 1] {
        peer.send_oneway(pull(timeout)).await;
        assert_eq!(peer.dispatch().await.message, None);
    }
    assert_eq!(server.stats(&queue("DLQ.orders")).pending, 2);
}

#[tokio::test]
async fn message_is_dead_lettered_if_a_header_is_too_long_to_encode() {
    let server = Server::start().await;
    let orders = corriere_core::Destination::queue("orders").unwrap();
    let url = format!("vm://{}", server.broker.name());
    let factory = corriere_core::ConnectionFactory::from_url(&url).unwrap();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(corriere_core::AcknowledgeMode::Auto)
        .await
        .unwrap();
    let producer = session.create_producer(Some(&orders)).await.unwrap();
    let mut message = Message::from_text("x");
    message.headers_mut().correlation_id = Some("c".repeat(70_000).into());
    producer.send(&message).await.unwrap();
    let mut peer = server.client().await;
    peer.session(1).await;
    peer.consumer((1, 1), &queue("orders"), 10).await;
    server
        .wait_until("a dead letter", |_| {
            server.stats(&queue("DLQ.orders")).pending == 1
        })
        .await;

    // The connection is still usable.
    peer.producer(1, 1).await;
    peer.send(&queue("orders"), &["next"]).await;
    peer.dispatches(&["next"]).await;
}

#[tokio::test]
async fn undeliverable_message_stays_in_the_dlq_until_another_consumer_receives_it() {
    capture_warnings();
    let server = Server::start().await;
    let dead = queue("DLQ.orders");
    let large = "x".repeat(5_000);
    let mut sender = server.client().await;
    sender.open_and_send(&dead, &[&large]).await;
    let mut peer = small_frame_client(&server).await;
    let consumer = peer.consumer((1, 1), &dead, 10).await;
    assert!(peer.is_idle().await);

    // The message is retried only after a delay, and logged only once.
    for _ in 0..3 {
        server.wait_for_pending(&dead, 1).await;
        server.clock.advance(Duration::from_secs(60));
        assert!(peer.is_idle().await);
    }

    server.wait_for_pending(&dead, 1).await;
    let logged = logged_for(peer.stream.local_addr().unwrap());
    assert!(
        matches!(logged.as_slice(), [line] if line.contains("cannot encode message")),
        "{logged:?}"
    );

    peer.request(Peer::remove_info(consumer, -1)).await;
    server.clock.advance(Duration::from_secs(60));
    sender.consumer((1, 1), &dead, 10).await;
    sender.dispatches(&[&large]).await;
}

#[tokio::test]
async fn destination_can_be_deleted_only_if_it_has_no_consumers() {
    let (server, orders) = (Server::start().await, queue("orders"));
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &["m1"]).await;
    let consumer = peer.consumer((1, 1), &orders, 0).await;
    let operation_type = DestinationOperation::Remove;
    let destroy = DestinationInfo {
        destination: Some(orders),
        operation_type,
        ..Default::default()
    };
    let (class, message) = peer.expect_rejection(destroy.clone()).await;
    assert_eq!(class, "javax.jms.InvalidDestinationException");
    assert!(
        message.contains("queue://orders: it still has consumers"),
        "{message}"
    );

    peer.request(Peer::remove_info(consumer, -1)).await;
    peer.request(destroy).await;
    assert_eq!(
        (server.broker.destinations(), server.broker.memory_used()),
        (vec![], 0)
    );
}
