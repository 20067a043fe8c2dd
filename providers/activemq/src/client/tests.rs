//! Tests of the client against a mock broker.

use std::collections::HashSet;
use std::time::Duration;

use corriere_core::id::{SessionId, SubscriptionId};
use corriere_core::provider::{
    Ack, AckKind, Command, Credit, Cursor, Event, ProviderError, SendMessage, Subscribe,
    SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Destination, Message as CoreMessage,
    MessageId as CoreMessageId, SendOptions,
};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

use super::io_task::MAX_READ_BATCH;
use super::mock_broker::{Client, MockBroker, MockPeer};
use crate::codec::Structure;
use crate::codec::negotiation::WireFormatOptions;
use crate::codec::structures::{
    AckType, ConnectionError, ExceptionResponse, JavaException, KeepAliveInfo, Message,
    MessageDispatch, MessageKind, Throwable, WireFormatInfo,
};

const SUBSCRIPTION: SubscriptionId = SubscriptionId(2);

async fn connect_failure(server: &MockBroker) -> String {
    match server.connect().await {
        Err(ProviderError::Unreachable { reason, .. }) => reason,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("connect should have failed"),
    }
}

#[tokio::test(start_paused = true)]
async fn connect_times_out_if_the_broker_stalls_during_or_after_the_handshake() {
    let server = MockBroker::bind().await;
    let silent = async {
        let stream = server.accept().await;
        sleep(Duration::from_secs(60)).await;
        drop(stream);
    };
    let (reason, ()) = tokio::join!(connect_failure(&server), silent);
    assert!(
        reason.contains("did not send its wire format") && reason.contains("10s"),
        "{reason}"
    );

    let unresponsive = async {
        let peer = server
            .accept_and_negotiate(&WireFormatOptions::default())
            .await;
        sleep(Duration::from_secs(60)).await;
        drop(peer);
    };
    let (reason, ()) = tokio::join!(connect_failure(&server), unresponsive);
    assert_eq!(
        reason,
        "timed out after 10s waiting for the broker to accept the connection"
    );
}

#[tokio::test]
async fn connect_fails_if_the_broker_protocol_version_is_too_old() {
    let server = MockBroker::bind().await;
    let old = async {
        let mut stream = server.accept().await;
        let info = WireFormatInfo {
            version: 5,
            ..WireFormatOptions::default().info().unwrap()
        };
        let mut bytes = Vec::new();
        crate::codec::WireFormat::default()
            .encode(&info.into(), &mut bytes)
            .unwrap();
        stream.write_all(&bytes).await.unwrap();
        stream
    };
    let (reason, _stream) = tokio::join!(connect_failure(&server), old);
    assert!(reason.contains("version 5"), "{reason}");
}

#[tokio::test]
async fn connect_error_includes_exception_class_and_message() {
    let server = MockBroker::bind().await;
    let reject = async {
        let mut peer = server
            .accept_and_negotiate(&WireFormatOptions::default())
            .await;
        let info = peer.next().await;
        let exception = Some(Throwable::new(JavaException::Security, "wrong password"));
        let correlation_id = info.command_id().unwrap();
        peer.send(ExceptionResponse {
            correlation_id,
            exception,
            ..Default::default()
        })
        .await;
        peer
    };
    let (failure, _peer) = tokio::join!(server.connect(), reject);
    let failure = failure.err().unwrap();
    assert_eq!(failure.to_string(), "access denied: wrong password");
}

#[tokio::test]
async fn connection_is_unresponsive_while_a_keep_alive_is_overdue() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;

    tokio::time::pause();
    // A healthy ActiveMQ can be silent for 20 s.
    sleep(Duration::from_secs(21)).await;
    assert!(client.connection.is_responsive());
    sleep(Duration::from_secs(5)).await;
    assert!(!client.connection.is_responsive());
    tokio::time::resume();

    // A large message can take long to arrive, so the beginning of a frame must count.
    peer.send_bytes(&[0, 0]).await;
    while !client.connection.is_responsive() {
        assert_eq!(client.lost_error(), None);
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn connection_is_lost_when_keep_alives_stop() {
    let server = MockBroker::bind().await;
    let limit = Some(Duration::from_secs(3));
    let wire_options = WireFormatOptions {
        maximum_inactivity: limit,
        ..WireFormatOptions::default()
    };
    let (client, mut peer) = server.connect_pair(&wire_options).await;
    for _ in 0..5 {
        sleep(Duration::from_secs(2)).await;
        peer.send(KeepAliveInfo {
            response_required: true,
            ..KeepAliveInfo::default()
        })
        .await;
        assert_eq!(peer.next_keep_alive().await, KeepAliveInfo::default());
    }

    assert_eq!(client.lost_error(), None);
    let waiting = client.connection.submit(Command::OpenSession {
        session: SessionId(1),
        mode: AcknowledgeMode::Auto,
    });
    assert_eq!(waiting.await, Err(ProviderError::ConnectionLost));
    assert_eq!(client.lost_error(), Some(ProviderError::ConnectionLost));
    let later = client.connection.submit(Command::WatchEvents).await;
    assert_eq!(later, Err(ProviderError::ConnectionLost));
}

#[tokio::test]
async fn pending_requests_fail_when_the_broker_stops() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    let waiting = client.connection.submit(Command::WatchEvents);
    peer.next().await;
    let class = "org.apache.activemq.broker.BrokerStoppedException".into();
    let exception = Some(Throwable {
        class,
        message: Some("it is being stopped".into()),
        ..Throwable::default()
    });
    peer.send(ConnectionError {
        exception,
        ..ConnectionError::default()
    })
    .await;
    let error = waiting.await.unwrap_err();
    assert!(
        matches!(&error, ProviderError::Stopped { reason, .. } if reason == "it is being stopped"),
        "{error}"
    );
    assert!(client.lost_error().unwrap().ends_connection());
}

#[tokio::test]
async fn client_sends_the_shutdown_info_command_on_close_but_not_on_drop() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    drop(client);
    assert!(peer.try_next().await.is_err());

    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    let closed = client.connection.submit(Command::Close);
    drop(client);
    let info = peer.next().await;
    assert_eq!(info.name(), "RemoveInfo");
    peer.respond_ok(&info).await;
    assert_eq!(peer.next().await.name(), "ShutdownInfo");
    closed.await.unwrap();
    assert!(peer.try_next().await.is_err());
}

/// A proxy may close both directions as soon as the client closes one.
#[tokio::test]
async fn socket_stays_open_until_the_broker_has_confirmed_the_close() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    let closed = client.connection.submit(Command::Close);
    let info = peer.next().await;

    peer.send(KeepAliveInfo {
        response_required: true,
        ..KeepAliveInfo::default()
    })
    .await;
    peer.next_keep_alive().await;

    peer.respond_ok(&info).await;
    closed.await.unwrap();
}

async fn consume(client: &Client, peer: &mut MockPeer, credit: Credit) {
    let subscribe = Subscribe {
        subscription: SUBSCRIPTION,
        session: SessionId(1),
        destination: Destination::queue("q").unwrap(),
        credit,
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        is_default_credit: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    };
    let opened = client
        .connection
        .submit(Command::OpenSubscription(Box::new(subscribe)));
    let info = peer.next().await;
    peer.respond_ok(&info).await;
    opened.await.unwrap();
}

fn dispatch(sequence: u64) -> MessageDispatch {
    let mut message = CoreMessage::from_text("m");
    message.headers_mut().destination = Some(Destination::queue("q").unwrap());
    message.headers_mut().message_id = Some(CoreMessageId::new("ID:p:1:1".into(), sequence));
    let message = Message::from_core(&message).unwrap();
    MessageDispatch {
        consumer_id: crate::codec::structures::ConsumerId {
            connection_id: "ID:test-1".into(),
            session_id: 1,
            value: 2,
        },
        destination: message.destination.clone(),
        message: Some(Box::new(message)),
        ..MessageDispatch::default()
    }
}

#[tokio::test]
async fn undecodable_message_gets_a_poison_ack_and_later_messages_are_delivered() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    client.open_session(&mut peer).await;
    consume(
        &client,
        &mut peer,
        Credit::Window {
            prefetch: 10,
            extension: None,
        },
    )
    .await;
    let mut unreadable = dispatch(1);
    unreadable.message.as_mut().unwrap().kind = MessageKind::Blob;
    peer.send(unreadable).await;
    peer.send(dispatch(2)).await;
    let Structure::MessageAck(ack) = peer.next().await else {
        panic!("expected MessageAck")
    };

    assert_eq!((ack.ack_type, ack.message_count), (AckType::Poison, 1));
    let cause = ack.poison_cause.unwrap().message.unwrap();
    assert!(cause.contains("blob messages"), "{cause}");
    let settled = client.connection.submit(Command::Drain {
        subscription: SUBSCRIPTION,
    });
    let flush = peer.next().await;
    peer.respond_ok(&flush).await;
    settled.await.unwrap();
    let numbers: Vec<u64> = client
        .sink
        .deliveries
        .lock()
        .unwrap()
        .iter()
        .map(|delivery| delivery.number)
        .collect();
    assert_eq!(numbers, [1]);
}

#[tokio::test]
async fn client_reports_an_undeliverable_message_by_sending_a_poison_ack() {
    let server = MockBroker::bind().await;
    let mut wire_options = WireFormatOptions::default();
    crate::extensions::announce(&mut wire_options.extra_properties);
    let (client, mut peer) = server.connect_pair(&wire_options).await;
    client.open_session(&mut peer).await;
    consume(&client, &mut peer, Credit::Explicit).await;
    peer.send(dispatch(1)).await;
    let mut unreadable = dispatch(2);
    unreadable.message.as_mut().unwrap().kind = MessageKind::Blob;
    peer.send(unreadable).await;
    let decode_poison = |ack: Structure| match ack {
        Structure::MessageAck(ack) => {
            assert_eq!((ack.ack_type, ack.message_count), (AckType::Poison, 1));
            let sequence = ack.first_message_id.unwrap().producer_sequence_id;
            (
                sequence,
                crate::extensions::decode_poison_ack(ack.poison_cause.as_ref()),
            )
        }
        other => panic!("expected MessageAck, got {other:?}"),
    };
    let (sequence, kind) = decode_poison(peer.next().await);
    assert!(
        sequence == 2 && matches!(kind, AckKind::Undeliverable { .. }),
        "{sequence}: {kind:?}"
    );

    // The caller can also report a message as undeliverable.
    let kind = AckKind::Undeliverable {
        reason: "too large".into(),
    };
    let ack = Ack {
        subscription: SUBSCRIPTION,
        first: 1,
        last: 1,
        kind: kind.clone(),
        transaction: None,
    };
    client.connection.submit_oneway(Command::Acknowledge(ack));
    assert_eq!(decode_poison(peer.next().await), (1, kind));
}

#[tokio::test]
async fn client_does_not_keep_browsed_messages_in_memory() {
    let server = MockBroker::bind().await;
    let mut wire_options = WireFormatOptions::default();
    crate::extensions::announce(&mut wire_options.extra_properties);
    let (client, mut peer) = server.connect_pair(&wire_options).await;
    client.open_session(&mut peer).await;
    let opened = client.connection.submit(Command::Browse {
        subscription: SUBSCRIPTION,
        session: SessionId(1),
        destination: Destination::queue("q").unwrap(),
        selector: None,
    });
    peer.send(dispatch(1)).await;
    let info = peer.next().await;
    peer.respond_ok(&info).await;
    opened.await.unwrap();
    assert_eq!(client.sink.deliveries.lock().unwrap().len(), 1);

    let browsed = std::sync::Arc::downgrade(&client.sink.deliveries.lock().unwrap()[0].message);
    client.sink.deliveries.lock().unwrap().clear();
    assert_eq!(browsed.strong_count(), 0);
    let closing = Command::CloseSubscription {
        subscription: SUBSCRIPTION,
        last_delivered: 1,
    };
    let closed = client.connection.submit(closing);
    let info = peer.next().await;
    assert_eq!(info.name(), "RemoveInfo", "browser should not send acks");
    peer.respond_ok(&info).await;
    closed.await.unwrap();
}

#[tokio::test]
async fn unsolicited_commands_are_ignored() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    peer.send(dispatch(1)).await;
    peer.send(crate::codec::structures::Response {
        correlation_id: 77,
        ..Default::default()
    })
    .await;
    peer.send(crate::codec::structures::ShutdownInfo::default())
        .await;
    client.open_session(&mut peer).await;
    assert!(client.sink.deliveries.lock().unwrap().is_empty());
    assert_eq!(client.lost_error(), None);
}

#[tokio::test(start_paused = true)]
async fn redelivery_timer_does_not_reset_inactivity_timeout() {
    let server = MockBroker::bind().await;
    let limit = Some(Duration::from_secs(5));
    let wire_options = WireFormatOptions {
        maximum_inactivity: limit,
        ..WireFormatOptions::default()
    };
    let (client, mut peer) = server.connect_pair(&wire_options).await;
    client.open_session(&mut peer).await;
    consume(
        &client,
        &mut peer,
        Credit::Window {
            prefetch: 10,
            extension: None,
        },
    )
    .await;
    peer.send(dispatch(1)).await;
    let start = Instant::now();
    let mut failed = 0;

    // Keep releasing the message until the inactivity timeout fires.
    while client.lost_error().is_none() {
        let last = client
            .sink
            .deliveries
            .lock()
            .unwrap()
            .last()
            .map(|delivery| delivery.number);
        if let Some(number) = last.filter(|number| *number > failed) {
            failed = number;
            let cause = corriere_core::provider::Cause::failure("no");
            let kind = AckKind::Redelivered { delay: None, cause };
            client.connection.submit_oneway(Command::Acknowledge(Ack {
                subscription: SUBSCRIPTION,
                first: number,
                last: number,
                kind,
                transaction: None,
            }));
        }
        sleep(Duration::from_millis(100)).await;
        assert!(
            start.elapsed() < Duration::from_secs(60),
            "inactivity timeout never fired"
        );
    }

    assert!(
        failed > 2,
        "message should have been redelivered several times"
    );
}

#[tokio::test]
async fn client_periodically_makes_a_transacted_send_synchronous() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    client.open_session(&mut peer).await;
    let producer = corriere_core::ProducerId(3);
    let identity: std::sync::Arc<str> = "ID:test-1:1:3".into();
    let open = Command::OpenProducer {
        producer,
        session: SessionId(1),
        identity: std::sync::Arc::clone(&identity),
        destination: None,
    };
    let opened = client.connection.submit(open);
    let info = peer.next().await;
    peer.respond_ok(&info).await;
    opened.await.unwrap();
    let transaction = corriere_core::TransactionId::Local(4);
    client.connection.submit_oneway(Command::Begin {
        transaction: transaction.clone(),
    });
    assert_eq!(peer.next().await.name(), "TransactionInfo");

    for (confirmed, sequence) in (1..=1_000).enumerate() {
        let mut message = CoreMessage::from_bytes(vec![0; 1_000]);
        message.headers_mut().destination = Some(Destination::queue("q").unwrap());
        message.headers_mut().message_id = Some(CoreMessageId::new(identity.clone(), sequence));
        message.headers_mut().delivery_mode = corriere_core::DeliveryMode::NonPersistent;
        let send = SendMessage {
            producer,
            message: message.into(),
            transaction: Some(transaction.clone()),
            timeout: None,
        };
        let sent = client.connection.submit(Command::Send(send));
        let Structure::Message(wire_message) = peer.next().await else {
            panic!("expected Message")
        };
        if wire_message.response_required {
            peer.respond_ok(&Structure::Message(wire_message)).await;
            sent.await.unwrap();
            assert!(
                (160..=256).contains(&confirmed),
                "{confirmed} sends were asynchronous"
            );
            return;
        }
        sent.await.unwrap();
    }
    panic!("no send requested a response");
}

#[tokio::test]
async fn failover_resends_only_topic_messages_to_activemq_with_a_new_send_id() {
    for (is_corriere, destination, expected_ids) in [
        (false, "topic://prices", 3),
        (false, "queue://orders,topic://prices", 3),
        (false, "queue://orders", 1),
        (true, "topic://prices", 1),
    ] {
        let server = MockBroker::bind().await;
        let mut wire_options = WireFormatOptions::default();
        if is_corriere {
            crate::extensions::announce(&mut wire_options.extra_properties);
        }
        let send = async {
            let factory =
                ConnectionFactory::from_url(&format!("failover:({})", server.url())).unwrap();
            let connection = factory.create_connection().await.unwrap();
            let session = connection
                .create_session(AcknowledgeMode::Auto)
                .await
                .unwrap();
            let destination: Destination = destination.parse().unwrap();
            session
                .send(
                    &destination,
                    &CoreMessage::from_text("once"),
                    &SendOptions::default(),
                )
                .await
                .unwrap()
        };
        // The broker closes the first two connections instead of confirming the send.
        let serve = async {
            let mut ids = Vec::new();
            loop {
                let mut peer = server.accept_and_negotiate(&wire_options).await;
                let message = loop {
                    match peer.next().await {
                        Structure::Message(message) => break message,
                        Structure::ConnectionInfo(info) if info.failover_reconnect => {
                            panic!("ActiveMQ would drop sends that it has not stored");
                        }
                        command if command.response_required() => peer.respond_ok(&command).await,
                        _ => {}
                    }
                };
                ids.push(message.message_id.clone().unwrap());
                if ids.len() == 3 {
                    peer.respond_ok(&Structure::Message(message)).await;
                    return (ids, peer);
                }
            }
        };
        let (sent, (ids, _peer)) = tokio::join!(Box::pin(send), Box::pin(serve));
        assert!(
            ids.iter().all(|id| id.to_string() == sent.to_string()),
            "{destination}: {ids:?}"
        );
        let send_ids: HashSet<_> = ids
            .iter()
            .map(|id| id.to_core().unwrap().to_string())
            .collect();
        assert_eq!(send_ids.len(), expected_ids, "{destination}: {ids:?}");
        for id in &ids {
            let mut copy = CoreMessage::from_text("once");
            copy.headers_mut().message_id = Some(id.to_core().unwrap());
            assert_eq!(
                copy.original_id(),
                Some(sent.to_string()),
                "{destination}: {id:?}"
            );
        }
    }
}

#[tokio::test]
async fn queued_send_fails_when_connection_is_lost() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    client.open_session(&mut peer).await;
    let producer = corriere_core::ProducerId(3);
    let opened = client.connection.submit(Command::OpenProducer {
        producer,
        session: SessionId(1),
        identity: "p".into(),
        destination: None,
    });
    let info = peer.next().await;
    peer.respond_ok(&info).await;
    opened.await.unwrap();
    let send = |sequence, bytes: usize| {
        let mut message = CoreMessage::from_bytes(vec![0; bytes]);
        let headers = message.headers_mut();
        headers.destination = Some(Destination::queue("q").unwrap());
        headers.message_id = Some(CoreMessageId::new("p".into(), sequence));
        headers.delivery_mode = corriere_core::DeliveryMode::NonPersistent;
        let send = SendMessage {
            producer,
            message: message.into(),
            transaction: None,
            timeout: None,
        };
        client.connection.submit(Command::Send(send))
    };

    // This send overflows the socket buffers, so the next one stays queued.
    let blocking = send(1, 32 << 20);
    peer.read_large_frame_header().await;
    let waiting = send(2, 1);
    drop(peer);
    let results = tokio::time::timeout(Duration::from_secs(120), async {
        (blocking.await, waiting.await)
    });
    let (blocking, waiting) = results.await.expect("both sends should complete");
    assert_eq!(
        (blocking.unwrap_err(), waiting.unwrap_err()),
        (ProviderError::ConnectionLost, ProviderError::ConnectionLost)
    );
    assert!(client.lost_error().is_some());
}

#[tokio::test]
async fn opening_a_consumer_fails_immediately_if_the_broker_rejects_it() {
    let server = MockBroker::bind().await;
    let mut wire_options = WireFormatOptions::default();
    crate::extensions::announce(&mut wire_options.extra_properties);
    let (client, mut peer) = server.connect_pair(&wire_options).await;
    client.open_session(&mut peer).await;
    let subscribe = Subscribe {
        subscription: SUBSCRIPTION,
        session: SessionId(1),
        destination: Destination::queue("q").unwrap(),
        credit: Credit::Window {
            prefetch: 1,
            extension: Some(0),
        },
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        is_default_credit: false,
        kind: SubscriptionKind::Unnamed,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    };
    let opened = client
        .connection
        .submit(Command::OpenSubscription(Box::new(subscribe)));
    let Structure::ConsumerInfo(info) = peer.next().await else {
        panic!("expected ConsumerInfo")
    };

    let extensions =
        crate::extensions::ConsumerExtensions::from_structure(info.additional_predicate.as_ref())
            .unwrap();
    assert_eq!(extensions.extension, Some(0));
    assert_eq!(peer.next().await.name(), "MessagePull");

    let exception = Some(Throwable::new(
        JavaException::InvalidDestination,
        "no such queue",
    ));
    let correlation_id = info.command_id;
    peer.send(ExceptionResponse {
        correlation_id,
        exception,
        ..Default::default()
    })
    .await;
    let error = opened.await.unwrap_err();
    assert!(
        matches!(error, ProviderError::InvalidDestination { .. }),
        "{error}"
    );

    let drained = client
        .connection
        .submit(Command::Drain {
            subscription: SUBSCRIPTION,
        })
        .await;
    assert!(matches!(drained, Err(ProviderError::NotFound { .. })));
}

#[tokio::test(start_paused = true)]
async fn pending_requests_fail_if_the_connection_times_out_while_closing() {
    let server = MockBroker::bind().await;
    let wire_options = WireFormatOptions {
        maximum_inactivity: None,
        ..WireFormatOptions::default()
    };
    let (client, peer) = server.connect_pair(&wire_options).await;
    let watching = client.connection.submit(Command::WatchEvents);
    let closed = client.connection.submit(Command::Close);
    closed.await.unwrap();
    assert_eq!(watching.await, Err(ProviderError::ConnectionLost));
    drop(peer);
}

#[tokio::test]
async fn reader_does_not_stall_after_reading_the_maximum_number_of_frames_in_one_batch() {
    let server = MockBroker::bind().await;
    let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
    client.open_session(&mut peer).await;
    consume(
        &client,
        &mut peer,
        Credit::Window {
            prefetch: 10,
            extension: None,
        },
    )
    .await;
    for _ in 0..MAX_READ_BATCH {
        peer.put(KeepAliveInfo::default());
    }

    peer.send(dispatch(1)).await;
    while client.sink.deliveries.lock().unwrap().is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(
        client.lost_error(),
        None,
        "delivery stalled until the inactivity timeout"
    );
}

#[tokio::test]
async fn close_waits_for_async_sends_and_reports_an_error_if_they_remain_unconfirmed() {
    for is_confirmed in [true, false] {
        let server = MockBroker::bind().await;
        let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
        client.open_session(&mut peer).await;
        let producer = corriere_core::ProducerId(3);
        let open = Command::OpenProducer {
            producer,
            session: SessionId(1),
            identity: "p".into(),
            destination: None,
        };
        client.round_trip(&mut peer, open).await;
        let mut message = CoreMessage::from_text("last");
        let headers = message.headers_mut();
        headers.destination = Some(Destination::queue("q").unwrap());
        headers.message_id = Some(CoreMessageId::new("p".into(), 1));
        headers.delivery_mode = corriere_core::DeliveryMode::NonPersistent;
        let timeout = Some(SendMessage::NO_TIMEOUT);
        let send = SendMessage {
            producer,
            message: message.into(),
            transaction: None,
            timeout,
        };
        client.connection.submit(Command::Send(send)).await.unwrap();
        peer.next().await;

        let closed = client.connection.submit(Command::Close);
        let info = peer.next().await;
        // The client can answer a keep-alive only if it has not sent `ShutdownInfo` yet.
        peer.send(KeepAliveInfo {
            response_required: true,
            ..KeepAliveInfo::default()
        })
        .await;
        peer.next_keep_alive().await;
        if is_confirmed {
            peer.respond_ok(&info).await;
            assert_eq!(peer.next().await.name(), "ShutdownInfo");
        }
        drop(peer);
        closed.await.unwrap();
        let events = client.sink.events.lock().unwrap();
        assert_eq!(
            events
                .iter()
                .any(|event| matches!(event, Event::CommandFailed { .. })),
            !is_confirmed
        );
    }
}

#[tokio::test(start_paused = true)]
async fn close_stops_waiting_for_an_unresponsive_broker_after_the_configured_timeout() {
    let mut server = MockBroker::bind().await;
    server.close_timeout = Some(Duration::from_secs(40));
    let wire_options = WireFormatOptions {
        maximum_inactivity: None,
        ..WireFormatOptions::default()
    };
    let (client, _peer) = server.connect_pair(&wire_options).await;
    let start = Instant::now();
    client.connection.submit(Command::Close).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 40);
}
