//! Tests the limit on the memory that the acceptor uses to buffer large, partially received frames.

use corriere_net::{Network, NetworkOptions};
use corriere_openwire::acceptor::AcceptorOptions;
use corriere_openwire::structures::ConnectionInfo;
use tokio::io::AsyncWriteExt;

use crate::peer::{Peer, queue};
use crate::server::{Server, broker_config};

/// Starts a server whose memory budget for partial frames is zero, so that it reads only one large frame at a
/// time. The maximum frame size is 1 MB.
async fn server_without_budget() -> Server {
    let options = AcceptorOptions {
        network: Network::new(NetworkOptions { max_partial_frame_bytes: 0, ..NetworkOptions::default() }),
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
    assert_eq!(server.wait_until_stable(|| server.stats(&orders).enqueued).await, 0);

    first.stream.write_all(rest).await.unwrap();
    writing.await.unwrap();
    server.wait_until("both", |_| server.stats(&orders).enqueued == 2).await;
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
    let info = ConnectionInfo { user_name: Some("x".repeat(30_000).into()), ..untrusted.connection_info() };
    untrusted.request(info).await;

    let mut untrusted = server.peer().await;
    // Send only the size prefix.
    untrusted.stream.write_all(&100_000_u32.to_be_bytes()).await.unwrap();
    let (class, reason) = untrusted.expect_error().await;
    assert_eq!(class, "java.io.IOException");
    assert_eq!(reason, "invalid frame size of 100000 bytes: expected 1 to 65536");
    assert!(untrusted.read_to_end().await.is_empty());

    // A large frame may follow `ConnectionInfo` in the same write.
    let mut peer = server.peer().await;
    let mut bytes = Vec::new();
    for structure in [
        peer.connection_info().into(),
        corriere_openwire::structures::SessionInfo { session_id: peer.session_id(1), ..Default::default() }
            .into(),
        corriere_openwire::structures::ProducerInfo {
            producer_id: peer.producer_id(1, 1),
            ..Default::default()
        }
        .into(),
    ] {
        peer.format.encode(&structure, &mut bytes).unwrap();
    }
    bytes.extend(large_frame(&mut peer));
    peer.stream.write_all(&bytes).await.unwrap();
    server.wait_until("the message", |_| server.stats(&queue("orders")).enqueued == 1).await;
}
