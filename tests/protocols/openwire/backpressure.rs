//! Tests backpressure on clients that send while the broker's memory is full, or that stop reading
//! from their socket.

use std::sync::Arc;
use std::time::Duration;

use corriere_activemq::Structure;
use corriere_activemq::structures::{
    AckType, ConsumerId, FlushCommand, MessageDispatch, MessagePull,
};
use corriere_broker::BrokerConfig;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_net::driver::Limits;
use corriere_broker_openwire::acceptor::AcceptorOptions;
use corriere_broker_store::fs::Disk;
use tokio::io::AsyncWriteExt;

use crate::openwire::client_extensions::corriere_client;
use crate::openwire::peer::{Peer, class_and_message, queue, topic};
use crate::openwire::server::{Server, broker_config, with_limits};

const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a broker with low limits on memory and on asynchronous sends.
async fn small_server() -> Server {
    let settings = BrokerConfig {
        memory_limit: 40_000,
        send_timeout: SEND_TIMEOUT,
        ..broker_config()
    };
    let limits = Limits {
        max_async_send_bytes: 20_000,
        ..Limits::default()
    };
    Server::start_with("", settings, with_limits(limits)).await
}

/// Connects a client and sends messages until the broker's memory is full. Returns the client and
/// an unacknowledged message, which the test can acknowledge to free memory.
async fn fill_memory(server: &Server) -> (Peer, MessageDispatch) {
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    // The consumer has its own session, because a session that holds deliveries may exceed the
    // limit.
    peer.session(2).await;
    peer.consumer((2, 1), &queue("orders"), 1).await;
    let text = "x".repeat(10_000);
    for _ in 0..3 {
        let message = peer.text(&queue("orders"), &text, false);
        peer.request(message).await;
    }
    let dispatch = peer.dispatch().await;
    (peer, dispatch)
}

/// Sends `count` asynchronous messages with 10,000-byte bodies.
async fn send_async(peer: &mut Peer, count: usize) {
    for _ in 0..count {
        let message = peer.text(&queue("orders"), &"y".repeat(10_000), false);
        peer.send_oneway(message).await;
    }
}

#[tokio::test]
async fn acceptor_stops_reading_while_too_many_async_sends_are_blocked() {
    let server = small_server().await;
    let (mut other, dispatch) = fill_memory(&server).await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    send_async(&mut peer, 1).await;
    peer.request(FlushCommand::default()).await;
    send_async(&mut peer, 2).await;
    let flush = peer.send_request(FlushCommand::default()).await;
    assert!(peer.is_stalled(&server).await);

    // The producer is slowed for as long as necessary, without losing messages or its connection.
    server.clock.advance(10 * SEND_TIMEOUT);
    assert!(peer.is_stalled(&server).await);
    // Other connections keep working and free the memory.
    other.settle(&dispatch).await;
    for _ in 0..3 {
        let dispatch = other.dispatch().await;
        other.settle(&dispatch).await;
    }

    assert!(matches!(peer.response(flush).await, Structure::Response(_)));
    server
        .wait_until("all messages", |_| {
            server.stats(&queue("orders")).enqueued == 6
        })
        .await;
}

#[tokio::test]
async fn connection_is_closed_if_its_acks_are_stuck_behind_a_blocked_send() {
    let server = small_server().await;
    let (mut peer, dispatch) = fill_memory(&server).await;
    let large = peer.text(&queue("orders"), &"y".repeat(25_000), false);
    peer.send_oneway(large).await;
    // This ack would free memory, but it is stuck behind the blocked send.
    peer.send_oneway(Peer::ack(AckType::Standard, &dispatch, &dispatch, None))
        .await;
    assert!(peer.is_stalled(&server).await);
    assert_eq!(server.stats(&queue("orders")).acknowledged, 0);

    let advance_clock = async {
        loop {
            server.clock.advance(SEND_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let rest = tokio::select! {
        rest = peer.read_to_end() => rest,
        () = advance_clock => unreachable!("clock loop never ends"),
    };
    let Some(Structure::ConnectionError(error)) = rest.first() else {
        panic!("expected ConnectionError, got {rest:?}")
    };

    let (class, message) = class_and_message(error.exception.clone());
    assert_eq!(class, "javax.jms.ResourceAllocationException");
    assert!(
        message.contains("blocked by flow control for 30s"),
        "{message}"
    );
    assert_eq!(server.stats(&queue("orders")).acknowledged, 1);
}

#[tokio::test]
async fn blocked_async_send_is_exempt_from_the_send_timeout_while_acks_can_be_read() {
    let server = small_server().await;
    let (mut peer, dispatch) = fill_memory(&server).await;
    send_async(&mut peer, 1).await;
    peer.request(FlushCommand::default()).await;
    server.clock.advance(SEND_TIMEOUT);
    assert!(peer.is_idle().await);
    peer.settle(&dispatch).await;
    peer.dispatch().await;
    server
        .wait_until("the blocked send", |_| {
            server.stats(&queue("orders")).enqueued == 4
        })
        .await;
}

#[tokio::test]
async fn blocked_sync_send_times_out_without_delaying_other_requests() {
    let server = small_server().await;
    let (mut peer, dispatch) = fill_memory(&server).await;
    let message = peer.text(&queue("orders"), &"y".repeat(10_000), true);
    let send = peer.send_request(message).await;
    // Responses can arrive out of order.
    peer.request(FlushCommand::default()).await;
    server.clock.advance(SEND_TIMEOUT);
    let Structure::ExceptionResponse(response) = peer.response(send).await else {
        panic!("expected ExceptionResponse")
    };
    assert_eq!(
        class_and_message(response.exception).0,
        "javax.jms.ResourceAllocationException"
    );
    peer.settle(&dispatch).await;
}

#[tokio::test]
async fn acceptor_stops_reading_if_the_client_does_not_read_its_responses() {
    let limits = Limits {
        max_output_bytes: 25_600,
        ..Limits::default()
    };
    let server = Server::start_with("", broker_config(), with_limits(limits)).await;
    let peer = server.client().await;
    let mut flush = Vec::new();
    let request = FlushCommand {
        command_id: 7,
        response_required: true,
    };
    peer.format.encode(&request.into(), &mut flush).unwrap();
    let many = flush.repeat(1_000);
    let mut sent_bytes = 0;

    // Write until the socket buffers stay full, which takes a few megabytes.
    loop {
        while let Ok(written) = peer.stream.try_write(&many[sent_bytes % many.len()..]) {
            sent_bytes += written;
            assert!(sent_bytes < 300_000_000, "acceptor never stopped reading");
        }
        let before = sent_bytes;
        sent_bytes = server
            .wait_until_stable(|| {
                sent_bytes += peer
                    .stream
                    .try_write(&many[sent_bytes % many.len()..])
                    .unwrap_or(0);
                sent_bytes
            })
            .await;
        if sent_bytes == before {
            break;
        }
    }

    let mut other = server.client().await;
    other
        .open_and_send(&queue("orders"), &["others are not disturbed"])
        .await;
}

#[tokio::test]
async fn broker_limits_dispatch_to_a_pull_consumer_that_never_reads_from_its_socket() {
    const COUNT: usize = 2_000;
    let limits = Limits {
        max_output_bytes: 12_800,
        ..Limits::default()
    };
    let server = Server::start_with("", broker_config(), with_limits(limits)).await;
    let orders = queue("orders");
    let mut sender = server.client().await;
    sender.open_and_send(&orders, &[]).await;
    let text = "x".repeat(10_000);
    for _ in 0..COUNT {
        let message = sender.text(&orders, &text, false);
        sender.send_oneway(message).await;
    }

    sender.request(FlushCommand::default()).await;
    let mut peer = server.client().await;
    peer.session(1).await;
    let consumer_id = peer.consumer((1, 1), &orders, 0).await;
    let mut pulls = Vec::new();
    for _ in 0..COUNT {
        let pull = MessagePull {
            consumer_id: consumer_id.clone(),
            ..MessagePull::default()
        };
        peer.format.encode(&pull.into(), &mut pulls).unwrap();
    }

    // The socket buffers can hold all the pulls, but only some of the dispatches.
    peer.stream.write_all(&pulls).await.unwrap();
    let in_flight = server
        .wait_until_stable(|| server.stats(&orders).in_flight)
        .await;
    assert!(
        in_flight < COUNT as u64,
        "{in_flight} messages in flight to a client that is not reading"
    );

    // Overlapping pulls are merged, as in ActiveMQ, so there may be fewer dispatches than pulls.
    for _ in 0..in_flight {
        peer.dispatch().await;
    }
}

#[tokio::test]
async fn broker_limits_dispatch_to_a_client_that_grants_credit_but_never_reads_its_socket() {
    const COUNT: u64 = 2_000;
    let options = AcceptorOptions {
        max_pulled_messages: 50,
        ..AcceptorOptions::default()
    };
    let server = Server::start_with("", broker_config(), options).await;
    let orders = queue("orders");
    let mut sender = server.client().await;
    sender.open_and_send(&orders, &[]).await;
    let text = "x".repeat(10_000);
    for _ in 0..COUNT {
        let message = sender.text(&orders, &text, false);
        sender.send_oneway(message).await;
    }

    sender.request(FlushCommand::default()).await;
    let mut peer = corriere_client(&server).await;
    peer.session(1).await;
    let (one, other) = (
        peer.consumer((1, 1), &orders, 0).await,
        peer.consumer((1, 2), &orders, 0).await,
    );
    let pull = |consumer_id: &ConsumerId, timeout| MessagePull {
        consumer_id: consumer_id.clone(),
        timeout,
        ..MessagePull::default()
    };
    peer.send_oneway(pull(&one, i64::MAX)).await;
    for _ in 0..COUNT {
        peer.send_oneway(pull(&other, 10)).await;
    }

    peer.send_oneway(pull(&one, -1)).await;
    let in_flight = server
        .wait_until_stable(|| server.stats(&orders).in_flight)
        .await;
    assert!(
        in_flight < COUNT,
        "{in_flight} messages in flight to a client that is not reading"
    );

    // Once the client reads, all messages arrive and the drain completes.
    let (mut messages, mut empty_dispatches) = (0, 0);
    while messages < COUNT || empty_dispatches < 1 {
        let dispatch = peer.dispatch().await;
        match dispatch.message {
            Some(_) => messages += 1,
            None => {
                assert_eq!(dispatch.consumer_id, one);
                empty_dispatches += 1;
            }
        }
    }

    assert_eq!((messages, empty_dispatches), (COUNT, 1));
    // Only the drained consumer lost its unused credit.
    sender.send(&orders, &["last"]).await;
    let last = peer.dispatches(&["last"]).await.remove(0);
    assert_eq!(last.consumer_id, other);
    assert!(peer.is_idle().await);
}

#[tokio::test]
async fn messages_prefetched_by_a_third_party_client_are_paged_out_at_the_memory_limit() {
    let (directory, memory_limit) = (tempfile::tempdir().unwrap(), 4 * 1024 * 1024);
    let mut options = JournalOptions::new(directory.path());
    (options.max_file_length, options.sync_on_write) = (memory_limit, false);
    let store = Arc::new(JournalStore::open(Arc::new(Disk), options).unwrap());
    let temp_directory = Some(directory.path().join("tmp-storage"));
    let config = BrokerConfig {
        memory_limit,
        temp_directory,
        ..broker_config()
    };
    let server = Server::start_on(store, "", config, AcceptorOptions::default()).await;
    for (to, is_persistent) in [
        (queue("stored"), true),
        (queue("spilled"), false),
        (topic("prices"), false),
    ] {
        let (mut producer, mut consumer) = (server.client().await, server.client().await);
        producer.open_and_send(&to, &[]).await;
        consumer.session(1).await;
        consumer.consumer((1, 1), &to, 1_000).await;
        let body = corriere_core::Message::from_bytes(vec![7; 102_400]);
        for _ in 0..150 {
            let message = producer.message(&to, &body, is_persistent);
            producer.request(message).await;
        }
        server
            .client()
            .await
            .open_and_send(&queue("bystander"), &[&"b".repeat(16_384)])
            .await;
        let mut dispatches = Vec::new();
        for sequence in 1..=150 {
            let dispatch = consumer.dispatch().await;
            assert_eq!(
                crate::openwire::peer::id_of(&dispatch).producer_sequence_id,
                sequence
            );
            dispatches.push(dispatch);
        }
        server
            .wait_until("bodies to be paged out", |broker| {
                broker.memory_used() <= memory_limit
            })
            .await;
        consumer
            .request(Peer::ack(
                AckType::Standard,
                &dispatches[0],
                &dispatches[149],
                None,
            ))
            .await;
        assert_eq!(server.stats(&to).pending, 0);
    }
    server.broker.stop();
}
