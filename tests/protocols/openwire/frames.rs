//! Tests the limit on the memory that the acceptor uses to buffer large, partially received frames
//! and compressed bodies.

use std::io::Write;

use corriere_activemq::structures::{self as wire, ConnectionInfo};
use corriere_broker::BrokerConfig;
use corriere_broker_net::{Network, NetworkOptions};
use corriere_broker_openwire::acceptor::AcceptorOptions;
use corriere_core::Message;
use corriere_core::quota::{Quotas, Resource};
use flate2::Compression;
use flate2::write::ZlibEncoder;
use tokio::io::AsyncWriteExt;

use crate::openwire::peer::{Peer, queue};
use crate::openwire::server::{Server, broker_config};

const MIB: usize = 1024 * 1024;

/// Starts a server whose memory budget for partial frames is zero, so that it reads only one large
/// frame at a time. The maximum frame size is 1 MB.
async fn server_without_budget() -> Server {
    let options = AcceptorOptions {
        network: Network::new(NetworkOptions {
            quotas: Quotas {
                limits: [(Resource::BufferedBytes, 0)].into(),
                ..Quotas::default()
            },
            ..NetworkOptions::default()
        }),
        ..AcceptorOptions::default()
    };
    Server::start_with("?wireFormat.maxFrameSize=1000000", broker_config(), options).await
}

/// Encodes a message with a 900,000-byte body.
fn large_frame(peer: &mut Peer) -> Vec<u8> {
    let mut bytes = Vec::new();
    let message = peer.text(&queue("orders"), &"x".repeat(900_000), false);
    peer.format.encode(&message.into(), &mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn large_frames_are_read_one_at_a_time_without_blocking_small_ones() {
    let server = server_without_budget().await;
    let orders = queue("orders");
    let (mut first, mut second) = (server.client().await, server.client().await);
    first.open_and_send(&orders, &[]).await;
    second.open_and_send(&orders, &[]).await;
    let frame = large_frame(&mut first);
    let (head, rest) = frame.split_at(300_000);
    first.stream.write_all(head).await.unwrap();
    server.wait_until_stable(|| ()).await;
    let other = large_frame(&mut second);
    let mut writing = Box::pin(second.stream.write_all(&other));
    tokio::select! {
        // Socket buffers may accept the frame, but it must not reach the broker.
        _ = &mut writing => {}
        enqueued = server.wait_until_stable(|| server.stats(&orders).enqueued) => assert_eq!(enqueued, 0),
    }
    // Small frames on another connection still get through.
    let mut third = server.client().await;
    third.open_and_send(&queue("prices"), &["12"]).await;
    third.consumer((1, 1), &queue("prices"), 1).await;
    let dispatch = third.dispatches(&["12"]).await.remove(0);
    third.settle(&dispatch).await;
    assert_eq!(
        server
            .wait_until_stable(|| server.stats(&orders).enqueued)
            .await,
        0
    );

    first.stream.write_all(rest).await.unwrap();
    writing.await.unwrap();
    server
        .wait_until("both", |_| server.stats(&orders).enqueued == 2)
        .await;
}

#[tokio::test]
async fn disconnecting_in_the_middle_of_a_large_frame_releases_its_reserved_memory() {
    let server = server_without_budget().await;
    let orders = queue("orders");
    for _ in 0..3 {
        let mut peer = server.client().await;
        peer.open_and_send(&orders, &[]).await;
        let frame = large_frame(&mut peer);
        peer.stream.write_all(&frame[..500_000]).await.unwrap();
        server.wait_until_stable(|| ()).await;
    }
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &[]).await;
    let message = peer.text(&orders, &"x".repeat(900_000), false);
    peer.request(message).await;
}

#[tokio::test]
async fn large_frames_are_rejected_until_the_client_has_sent_connection_info() {
    let server = Server::start().await;
    let mut untrusted = server.peer().await;
    let info = ConnectionInfo {
        user_name: Some("x".repeat(30_000).into()),
        ..untrusted.connection_info()
    };
    untrusted.request(info).await;

    let mut untrusted = server.peer().await;
    // Send only the size prefix.
    untrusted
        .stream
        .write_all(&100_000_u32.to_be_bytes())
        .await
        .unwrap();
    let (class, reason) = untrusted.expect_error().await;
    assert_eq!(class, "java.io.IOException");
    assert_eq!(
        reason,
        "invalid frame size of 100000 bytes: expected 1 to 65536"
    );
    assert!(untrusted.read_to_end().await.is_empty());

    // A large frame may follow `ConnectionInfo` in the same write.
    let mut peer = server.peer().await;
    let mut bytes = Vec::new();
    for structure in [
        peer.connection_info().into(),
        corriere_activemq::structures::SessionInfo {
            session_id: peer.session_id(1),
            ..Default::default()
        }
        .into(),
        corriere_activemq::structures::ProducerInfo {
            producer_id: peer.producer_id(1, 1),
            ..Default::default()
        }
        .into(),
    ] {
        peer.format.encode(&structure, &mut bytes).unwrap();
    }
    bytes.extend(large_frame(&mut peer));
    peer.stream.write_all(&bytes).await.unwrap();
    server
        .wait_until("the message", |_| {
            server.stats(&queue("orders")).enqueued == 1
        })
        .await;
}

/// Starts a server whose connections may hold 4 MiB, and returns it with a function that measures
/// what they hold.
async fn metered_server(config: BrokerConfig) -> (Server, impl Fn() -> usize) {
    let network = Network::new(NetworkOptions {
        quotas: Quotas {
            limits: [(Resource::BufferedBytes, 4 << 20)].into(),
            ..Quotas::default()
        },
        ..NetworkOptions::default()
    });
    let options = AcceptorOptions {
        network: network.clone(),
        ..AcceptorOptions::default()
    };
    let held = move || {
        network
            .buffered_bytes()
            .iter()
            .map(|(_, bytes)| bytes)
            .sum::<usize>()
    };
    (Server::start_with("", config, options).await, held)
}

/// Returns the compressed content of a bytes message that consists of `length` zeros.
fn compressed_zeros(length: usize) -> bytes::Bytes {
    let prefix = u32::try_from(length).unwrap().to_be_bytes().to_vec();
    let mut encoder = ZlibEncoder::new(prefix, Compression::fast());
    encoder.write_all(&vec![0; length]).unwrap();
    encoder.finish().unwrap().into()
}

fn compressed_message(peer: &mut Peer, content: &bytes::Bytes) -> wire::Message {
    let message = peer.message(&queue("orders"), &Message::from_bytes(vec![0]), false);
    wire::Message {
        content: Some(content.clone()),
        compressed: true,
        ..message
    }
}

#[tokio::test]
async fn partial_frames_of_other_connections_do_not_block_a_frame_within_the_fair_share() {
    let (server, held) = metered_server(broker_config()).await;
    let mut parked = Vec::new();
    for _ in 0..2 {
        let mut peer = server.client().await;
        peer.stream
            .write_all(&90_000_000_u32.to_be_bytes())
            .await
            .unwrap();
        peer.stream.write_all(&vec![0; 3 * MIB]).await.unwrap();
        parked.push(peer);
        server
            .wait_until("the partial frame", |_| held() >= parked.len() * 3 * MIB)
            .await;
    }

    server
        .client()
        .await
        .open_and_send(&queue("orders"), &[&"x".repeat(900_000)])
        .await;
    assert!(
        held() >= 6 * MIB,
        "the frame had to wait until a partial frame timed out"
    );
}

#[tokio::test]
async fn compressed_sends_are_charged_at_their_inflated_size_and_wait_for_memory() {
    const PRODUCERS: usize = 12;
    let (server, held) = metered_server(BrokerConfig {
        memory_limit: 8 << 20,
        ..broker_config()
    })
    .await;
    let (content, mut producers) = (compressed_zeros(2 * MIB), Vec::new());
    for _ in 0..PRODUCERS {
        let mut peer = server.client().await;
        peer.open_and_send(&queue("orders"), &[]).await;
        let message = compressed_message(&mut peer, &content);
        peer.send_oneway(message).await;
        producers.push(peer);
    }
    server
        .wait_until("blocked sends", |_| held() > 4 * MIB)
        .await;
    let bytes = server.wait_until_stable(&held).await;
    assert!(bytes < 13 * MIB, "the connections hold {bytes} bytes");
    assert!(
        server.stats(&queue("orders")).enqueued <= 4,
        "the broker must charge the inflated size"
    );

    let mut consumer = server.client().await;
    consumer
        .open_and_send(&queue("prices"), &["others are not disturbed"])
        .await;
    consumer.consumer((1, 1), &queue("orders"), 1).await;
    for _ in 0..PRODUCERS {
        let dispatch = consumer.dispatch().await;
        assert_eq!(
            dispatch
                .message
                .as_ref()
                .unwrap()
                .content
                .as_ref()
                .unwrap()
                .len(),
            2 * MIB
        );
        consumer.settle(&dispatch).await;
    }
    server
        .wait_until("the memory to be freed", |_| held() == 0)
        .await;
}

#[tokio::test]
async fn large_compressed_send_keeps_its_place_and_its_errors_are_reported() {
    let (server, orders, content) = (
        Server::start().await,
        queue("orders"),
        compressed_zeros(MIB),
    );
    let mut peer = server.client().await;
    peer.open_and_send(&orders, &[]).await;
    let truncated = compressed_message(&mut peer, &content.slice(..content.len() / 2));
    assert_eq!(
        peer.expect_rejection(truncated).await.0,
        "javax.jms.MessageFormatException"
    );

    let mut bytes = Vec::new();
    for message in [
        compressed_message(&mut peer, &content),
        peer.text(&orders, "later", false),
    ] {
        peer.format.encode(&message.into(), &mut bytes).unwrap();
    }

    peer.stream.write_all(&bytes).await.unwrap();
    peer.consumer((1, 1), &orders, 10).await;
    assert_eq!(
        peer.dispatch()
            .await
            .message
            .unwrap()
            .content
            .unwrap()
            .len(),
        MIB
    );
    peer.dispatches(&["later"]).await;
}

#[tokio::test]
async fn message_that_would_keep_much_more_memory_alive_than_it_is_charged_for_is_rejected() {
    let server = Server::start().await;
    let mut peer = server.client().await;
    peer.open_and_send(&queue("orders"), &[]).await;
    let mut properties = corriere_activemq::primitive::PrimitiveMap::default();
    for length in [MIB, 20_000] {
        properties.push("repeated", vec![0_u8; length]);
    }
    let message = peer.text(&queue("orders"), "", false);
    let padded = wire::Message {
        marshalled_properties: Some(properties.encode().unwrap()),
        ..message
    };
    assert!(
        peer.expect_rejection(padded)
            .await
            .1
            .contains("unused data")
    );
}
