//! The handshake, timeouts and shutdown.

use serde_amqp::primitives::Array;
use tokio::io::AsyncWriteExt;

use crate::support::*;

#[tokio::test]
async fn amqp_0_9_1_client_receives_the_supported_protocol_header() {
    let server = Server::start("").await;
    let (peer, header) = Peer::connect(&server, b"AMQP\0\0\x09\x01").await;
    assert_eq!(header, PROTOCOL_HEADER);
    peer.expect_end_of_stream().await;
}

#[tokio::test]
async fn connections_may_share_a_container_id_unless_sole_connection_is_requested() {
    let server = Server::start("").await;
    let mut peers = [Peer::open(&server).await, Peer::open(&server).await];
    for peer in &mut peers {
        peer.attach(sender(0, "orders")).await;
    }
    let desired_capabilities = Some(Array(vec!["sole-connection-for-container".into()]));
    let sole = Open {
        desired_capabilities,
        ..open()
    };
    for expected in ["is in use", "InvalidField", "container-id"] {
        Peer::open_with(&server, sole.clone())
            .await
            .expect_close(expected)
            .await;
    }
}

#[tokio::test]
async fn broker_sends_a_close_frame_on_shutdown_or_when_the_connection_limit_is_exceeded() {
    let server = Server::start("?maximumConnections=1").await;
    let mut peer = Peer::open(&server).await;
    peer.attach(sender(0, "orders")).await;
    Peer::open(&server)
        .await
        .expect_close("maximumConnections")
        .await;
    tokio::join!(
        server.listener.stop(),
        peer.expect_close("ConnectionForced")
    );
}

#[tokio::test]
async fn stopped_broker_closes_the_connection_instead_of_rejecting_a_pending_send() {
    let server = Server::start("").await;
    server.fill("bounded", 10, &data(1)).await;
    let mut peer = Peer::open(&server).await;
    peer.attach(sender(0, "bounded")).await;
    peer.send(transfer(0, 0), &data(1)).await;
    peer.attach(sender(1, "orders")).await;
    server.broker.stop();
    let close = peer.find(|it, _| match it {
        Performative::Flow(_) => None,
        other => Some(format!("{other:?}")),
    });
    let close = close.await;
    assert!(
        close.starts_with("Close") && close.contains("ConnectionForced"),
        "{close}"
    );
}

#[tokio::test]
async fn idle_timeout_closes_a_connection_that_sends_a_frame_too_slowly() {
    let server = Server::start("?wireFormat.idleTimeout=3000").await;
    let mut peer = Peer::open_with(
        &server,
        Open {
            idle_time_out: Some(100),
            ..open()
        },
    )
    .await;
    peer.find(|it, _| matches!(it, Performative::Begin(_)).then_some(()))
        .await;

    // Each heartbeat is answered with one more byte of a frame.
    for (heartbeats, byte) in frame(&[0; 1_000]).into_iter().enumerate() {
        let body = peer.read_body().await;
        if !body.is_empty() {
            assert!(heartbeats > 0 && String::from_utf8_lossy(&body).contains("idleTimeout"));
            return;
        }
        peer.0.write_u8(byte).await.unwrap();
    }
    panic!("the connection is still open");
}

#[tokio::test]
async fn client_that_never_sends_an_open_frame_is_disconnected() {
    let server = Server::start("?wireFormat.connectAttemptTimeout=2000").await;
    Peer::connect(&server, PROTOCOL_HEADER)
        .await
        .0
        .expect_close("connectAttemptTimeout")
        .await;
}
