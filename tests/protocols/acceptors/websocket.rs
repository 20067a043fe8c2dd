//! Tests of STOMP over WebSocket, with tungstenite as the client.

use corriere_tests::client_helpers::or_timeout;
use futures_util::{SinkExt, StreamExt};
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

use crate::acceptors::clients::{Peer, socket};
use crate::acceptors::server::Server;

#[tokio::test]
async fn stomp_frames_can_span_websocket_messages_and_fragments() {
    let server = Server::start("ws", "").await;
    let (client, _) = client_async(server.url(), socket(server.url()).await).await.unwrap();
    let (mut output, mut input) = client.split();
    let mut next = async || or_timeout(input.next()).await.unwrap().unwrap();
    let fragment = |text: &'static str, data, is_final| {
        Message::Frame(Frame::message(text, OpCode::Data(data), is_final))
    };
    output.send(Message::text("CONNECT\n\n\0SUB")).await.unwrap();
    assert!(matches!(next().await, Message::Text(text) if text.starts_with("CONNECTED\n")));
    output.send(fragment("SCRIBE\ndesti", Data::Text, false)).await.unwrap();
    output.send(Message::Ping("ping".into())).await.unwrap();
    assert_eq!(next().await, Message::Pong("ping".into()));
    output.send(fragment("nation:q\n\n\0", Data::Continue, true)).await.unwrap();

    let body: Vec<u8> = (0..=250).cycle().take(300_000).chain([0]).collect();
    let send = [b"SEND\ndestination:q\ncontent-length:300000\n\n", &body[..]].concat();
    output.send(Message::binary(send)).await.unwrap();
    assert!(
        matches!(next().await, Message::Binary(it) if it.starts_with(b"MESSAGE\n") && it.ends_with(&body))
    );
    output.send(Message::Close(None)).await.unwrap();
    assert!(next().await.is_close());
}

#[tokio::test]
async fn handshake_rejects_a_disallowed_origin_or_an_unsupported_subprotocol() {
    let server = Server::start("ws", "allowedOrigins=https://shop.example").await;
    let upgrade = async |header| Peer::open(server.url()).await.upgrade(header).await;
    upgrade("origin: https://shop.example").await.expect("101", "");
    upgrade("origin: https://shop.example.org").await.expect("403", "");
    upgrade("origin: null").await.expect("403", "");
    upgrade("sec-websocket-protocol: mqtt").await.expect("400", "");
    let response = upgrade("sec-websocket-protocol: v10.stomp, v12.stomp").await;
    assert_eq!(response.header("sec-websocket-protocol"), "v12.stomp");
    Peer::open(server.url()).await.http("GET /", &[], "").await.expect("400", "invalid WebSocket handshake");
}
