//! Tests of STOMP and AMQP over WebSocket, with tungstenite as the client.

use corriere::broker::BrokerAccess;
use corriere_tests::client_helpers::or_timeout;
use futures_util::{SinkExt, StreamExt};
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

use crate::acceptors::clients::{Peer, socket};
use crate::acceptors::listening::start;
use crate::acceptors::server::Server;

#[tokio::test]
async fn stomp_frames_can_span_websocket_messages_and_fragments() {
    let server = Server::start("ws", "").await;
    let (client, _) = client_async(server.url(), socket(server.url()).await)
        .await
        .unwrap();
    let (mut output, mut input) = client.split();
    let mut next = async || or_timeout(input.next()).await.unwrap().unwrap();
    let fragment = |text: &'static str, data, is_final| {
        Message::Frame(Frame::message(text, OpCode::Data(data), is_final))
    };
    output
        .send(Message::text("CONNECT\n\n\0SUB"))
        .await
        .unwrap();
    assert!(matches!(next().await, Message::Text(text) if text.starts_with("CONNECTED\n")));
    output
        .send(fragment("SCRIBE\ndesti", Data::Text, false))
        .await
        .unwrap();
    output.send(Message::Ping("ping".into())).await.unwrap();
    assert_eq!(next().await, Message::Pong("ping".into()));
    output
        .send(fragment("nation:q\n\n\0", Data::Continue, true))
        .await
        .unwrap();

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
async fn each_stomp_frame_gets_a_message_of_its_own() {
    let server = Server::start("ws", "").await;
    let (mut client, _) = client_async(server.url(), socket(server.url()).await)
        .await
        .unwrap();
    let frames = "CONNECT\n\n\0SEND\ndestination:q\ncontent-length:4\n\n\0\n\n\0\0SEND\ndestination:q\n\nlast\0\
                  SUBSCRIBE\ndestination:q\n\n\0";
    client.send(Message::text(frames)).await.unwrap();
    for (start, end) in [
        ("CONNECTED\n", "\n\n\0"),
        ("MESSAGE\n", "\n\n\0\n\n\0\0"),
        ("MESSAGE\n", "\n\nlast\0"),
    ] {
        let text = or_timeout(client.next())
            .await
            .unwrap()
            .unwrap()
            .into_text()
            .unwrap();
        assert!(text.starts_with(start) && text.ends_with(end), "{text:?}");
    }
}

#[tokio::test]
async fn amqp_subprotocol_carries_amqp_in_binary_messages() {
    const HEADER: &[u8] = b"AMQP\0\x01\0\0";
    // An `open` frame with the container id `c`.
    const OPEN: &[u8] = b"\0\0\0\x11\x02\0\0\0\0\x53\x10\xc0\x04\x01\xa1\x01c";
    for scheme in ["ws", "auto"] {
        let server = Server::start(scheme, "wireFormat.idleTimeout=0").await;
        let request = ClientRequestBuilder::new("ws://127.0.0.1/".parse().unwrap())
            .with_sub_protocol("binary")
            .with_sub_protocol("amqp");
        let (client, response) = client_async(request, socket(server.url()).await)
            .await
            .unwrap();
        assert_eq!(response.headers()["sec-websocket-protocol"], "amqp");
        let (mut output, mut input) = client.split();
        let mut next = async || or_timeout(input.next()).await.unwrap().unwrap();
        output
            .send(Message::binary([HEADER, &OPEN[..5]].concat()))
            .await
            .unwrap();
        assert_eq!(next().await, Message::binary(HEADER));
        output.send(Message::binary(&OPEN[5..])).await.unwrap();
        assert!(
            matches!(next().await, Message::Binary(frame) if frame[8..].starts_with(b"\0\x53\x10"))
        );
        output.send(Message::Ping("ping".into())).await.unwrap();
        assert_eq!(next().await, Message::Pong("ping".into()));
        output.send(Message::Close(None)).await.unwrap();
        assert!(next().await.is_close());
    }
}

#[tokio::test]
async fn auto_acceptor_carries_only_its_enabled_protocols_over_websocket() {
    let server = Server::start("auto", "auto.protocols=websocket,amqp").await;
    for (header, status) in [
        ("sec-websocket-protocol: amqp", "101"),
        ("sec-websocket-protocol: stomp", "400"),
        ("a: b", "400"),
    ] {
        Peer::open(server.url())
            .await
            .upgrade(header)
            .await
            .expect(status, "");
    }
}

#[tokio::test]
async fn handshake_rejects_a_disallowed_origin_or_an_unsupported_subprotocol() {
    let server = Server::start("ws", "allowedOrigins=https://shop.example").await;
    let upgrade = async |header| Peer::open(server.url()).await.upgrade(header).await;
    upgrade("origin: https://shop.example")
        .await
        .expect("101", "");
    upgrade("origin: https://shop.example.org")
        .await
        .expect("403", "");
    upgrade("origin: null").await.expect("403", "");
    for (headers, status) in [
        (
            "host: localhost:61614\r\norigin: http://localhost:61614",
            "101",
        ),
        (
            "host: 10.0.0.1:61614\r\norigin: https://10.0.0.1:61614",
            "101",
        ),
        ("host: [::1]\r\norigin: http://[::1]", "101"),
        (
            "host: localhost:61614\r\norigin: http://localhost:3000",
            "403",
        ),
        ("host: localhost:61614\r\norigin: http://localhost", "403"),
        (
            "host: rebound.example:61614\r\norigin: http://rebound.example:61614",
            "403",
        ),
        (
            "host: 127.0.0.1.example\r\norigin: https://127.0.0.1.example",
            "403",
        ),
    ] {
        upgrade(headers).await.expect(status, "");
    }

    upgrade("sec-websocket-protocol: wamp")
        .await
        .expect("400", "");
    let response = upgrade("sec-websocket-protocol: v10.stomp, v12.stomp").await;
    assert_eq!(response.header("sec-websocket-protocol"), "v12.stomp");

    Peer::open(server.url())
        .await
        .http("GET /", &[], "")
        .await
        .expect("400", "invalid WebSocket handshake");
}

#[tokio::test]
async fn handshake_accepts_its_own_host_name_as_the_origin_if_every_client_must_log_in() {
    for (allow_anonymous, status) in [(false, "101"), (true, "403")] {
        let keys = format!(
            "listen = ['ws://127.0.0.1:0']\nallow_anonymous = {allow_anonymous}\nusers.ann.password = 'secret'"
        );
        let app = start(&format!("own-origin-{allow_anonymous}"), &keys)
            .await
            .unwrap();
        let url = &app.listen_urls()[0];
        for (origin, status) in [
            ("http://broker.example", status),
            ("http://other.example", "403"),
        ] {
            let headers = format!("host: broker.example\r\norigin: {origin}");
            Peer::open(url)
                .await
                .upgrade(&headers)
                .await
                .expect(status, "");
        }
    }
}
