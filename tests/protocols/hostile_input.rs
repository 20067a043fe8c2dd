//! Sends truncated, oversized and deeply nested input to the STOMP, WebSocket and REST acceptors.
//! The module `hostile_sessions` adds attacks that consist of valid input, and `corrupt_openwire`
//! corrupts OpenWire traffic.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod amqp_encoding;
#[path = "acceptors/clients.rs"]
#[allow(dead_code, reason = "shared with the `acceptors` tests")]
mod clients;
mod corrupt_openwire;
mod hostile_sessions;
#[path = "acceptors/server.rs"]
#[allow(dead_code, reason = "shared with the `acceptors` tests")]
mod server;

use peak_alloc::PeakAlloc;
use tokio::io::AsyncWriteExt;
use tokio::sync::Mutex;

use crate::clients::Peer;
use crate::server::Server;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;
/// Held by the running test, because memory use is measured for the whole process.
static MEASUREMENT: Mutex<()> = Mutex::const_new(());

const MIB: usize = 1024 * 1024;
/// The header of a WebSocket frame that declares 2^62 bytes and has a mask of zeros.
const ENDLESS_FRAME: &[u8] = b"\x82\xff\x40\0\0\0\0\0\0\0\0\0\0\0";

#[derive(Clone, Copy)]
enum Start {
    Socket,
    Stomp,
    WebSocket,
}

/// Returns the attacks as `(initial connection state, input, substring of the expected error)`.
fn attacks() -> Vec<(Start, Vec<u8>, &'static str)> {
    use Start::{Socket, Stomp, WebSocket};
    let (flood, nested) = ("x".repeat(4 * MIB), "[".repeat(100_000));
    let post = |rest: &str| {
        format!("POST /api/message/q?type=queue&amq-msg-type=stream HTTP/1.1\r\n{rest}").into()
    };
    let send = |rest: &str| format!("SEND\ndestination:q\n{rest}").into();
    vec![
        (Socket, flood.clone().into(), "unknown protocol"),
        (
            Socket,
            format!("CONNECT\n\n{flood}").into(),
            "limit of 65536 bytes",
        ),
        (Stomp, flood.clone().into(), "expected a STOMP command"),
        (Stomp, send("\ntruncated"), "middle of a frame"),
        (Stomp, send("\0"), "before the blank line"),
        (Stomp, send(&flood), "headers exceed"),
        (Stomp, send(&format!("\n{flood}")), "maxFrameSize"),
        (
            Stomp,
            send("content-length:18446744073709551615\n\n"),
            "maxFrameSize",
        ),
        (Stomp, send("content-length:-1\n\n"), "a number of bytes"),
        (
            Stomp,
            send("content-length:1\n\nab\0"),
            "does not end with NUL",
        ),
        (
            Stomp,
            send(&("a:b\n".repeat(2_000) + "\n\0")),
            "more than 1000 headers",
        ),
        (
            Stomp,
            send(&format!(
                "amq-msg-type:stream\n\n{nested}\0DISCONNECT\n\n\0"
            )),
            "recursion limit",
        ),
        (
            Stomp,
            format!(
                "SUBSCRIBE\nid:s\ndestination:q\nselector:{}\n\n\0DISCONNECT\n\n\0",
                "(".repeat(9_000)
            )
            .into(),
            "nesting",
        ),
        (
            WebSocket,
            [ENDLESS_FRAME, b"CONNECT\n\n", flood.as_bytes()].concat(),
            "limit of 65536 bytes",
        ),
        (WebSocket, b"\x81\x01x".into(), "not masked"),
        (
            WebSocket,
            b"\x89\xfe\xff\xff\0\0\0\0".into(),
            "control frame",
        ),
        (Socket, post(&format!("a: {flood}")), "HTTP/1.1 431"),
        (
            Socket,
            post("content-length: 9999999999999\r\n\r\n"),
            "HTTP/1.1 413",
        ),
        (
            Socket,
            post(&format!(
                "transfer-encoding: chunked\r\n\r\nfffffff\r\n{flood}"
            )),
            "HTTP/1.1 413",
        ),
        (
            Socket,
            post(&format!(
                "connection: close\r\ncontent-length: 100000\r\n\r\n{nested}"
            )),
            "recursion limit",
        ),
        (
            Socket,
            post("content-length: 10\r\n\r\ntruncated"),
            "HTTP/1.1 400",
        ),
    ]
}

#[tokio::test]
async fn hostile_input_is_rejected_without_exhausting_memory_or_affecting_other_clients() {
    let _measurement = MEASUREMENT.lock().await;
    let (server, attacks) = (
        Server::start("auto", "wireFormat.maxFrameSize=262144").await,
        attacks(),
    );
    let mut healthy = Peer::stomp(server.url()).await;
    healthy.subscribe("/queue/q").await;
    MEMORY.reset_peak_usage();
    let baseline = MEMORY.current_usage();
    for (start, input, expected) in attacks.iter().cycle().take(5 * attacks.len()) {
        let mut peer = Peer::open(server.url()).await;
        match start {
            Start::Socket => {}
            Start::Stomp => drop(peer.exchange("CONNECT", "").await),
            Start::WebSocket => drop(peer.upgrade("a: b").await),
        }
        peer.write(input).await;
        if input.ends_with(b"truncated") {
            peer.stream.shutdown().await.unwrap();
        }
        let response = peer.rest().await;
        assert!(
            response.contains(expected),
            "expected `{expected}`, got `{response}`"
        );
        healthy.send("/queue/q", &["still served"]).await;
        healthy.message("still served").await;
        let growth = MEMORY.peak_usage().saturating_sub(baseline);
        assert!(
            growth < 2 * MIB,
            "memory grew by {growth} bytes at `{expected}`"
        );
    }
}
