//! Tests that the memory which one user's connections hold is bounded, and that other users do not
//! wait for it.

use corriere_broker::BrokerConfig;
use corriere_broker_net::security::{Security, SecurityOptions, User, Users};
use corriere_broker_net::{Network, NetworkOptions};
use corriere_core::quota::{Quotas, Resource};
use corriere_tests::client_helpers::wait_until;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

use crate::acceptors::clients::Peer;
use crate::acceptors::server::Server;

const LIMIT_BYTES: usize = 1024 * 1024;
/// The Basic authentication header for `ann:secret`. `BOB` is the header for `bob:secret`.
const ANN: &str = "authorization: Basic YW5uOnNlY3JldA==";
const BOB: &str = "authorization: Basic Ym9iOnNlY3JldA==";
/// The header of a WebSocket frame that declares 2^62 bytes and has a mask of zeros.
const ENDLESS_FRAME: &[u8] = b"\x82\xff\x40\0\0\0\0\0\0\0\0\0\0\0";
const POST: &str = "POST /api/message/q?type=queue";

fn held_by(network: &Network, user: Option<&str>) -> usize {
    network
        .buffered_bytes()
        .iter()
        .filter(|(it, _)| it.as_deref() == user)
        .map(|(_, bytes)| bytes)
        .sum()
}

/// Logs in as `bob`, and sends the headers of a 90 MB message.
async fn start_large_message(url: &str, protocol: &str) -> Peer {
    let mut peer = Peer::open(url).await;
    let stomp =
        "CONNECT\nlogin:bob\npasscode:secret\n\n\0SEND\ndestination:q\ncontent-length:90000000\n\n";
    match protocol {
        "STOMP" => peer.write(stomp).await,
        "WebSocket" => {
            peer.upgrade("a: b").await.expect("101", "");
            peer.write([ENDLESS_FRAME, stomp.as_bytes()].concat()).await;
        }
        _ => {
            peer.write(format!(
                "{POST} HTTP/1.1\r\n{BOB}\r\nhost: localhost\r\ncontent-length: 90000000\r\n\r\n"
            ))
            .await;
        }
    }
    peer
}

#[tokio::test]
async fn partial_frames_of_one_user_are_bounded_and_do_not_block_another_user() {
    const PARKED_BYTES: usize = LIMIT_BYTES + 200_000;
    let directory = tempfile::tempdir().unwrap();
    let (path, mut users) = (directory.path().join("users.toml"), Users::default());
    for name in ["ann", "bob"] {
        users
            .insert(
                name,
                User::new("secret", vec!["admins".to_owned()]).unwrap(),
            )
            .unwrap();
    }
    users.save(&path).unwrap();
    let security = Security::new(SecurityOptions {
        users_file: Some(path),
        ..SecurityOptions::default()
    });
    let network = Network::new(NetworkOptions {
        security: Some(security.unwrap()),
        quotas: Quotas {
            limits: [(Resource::BufferedBytes, LIMIT_BYTES as u64)].into(),
            ..Quotas::default()
        },
        ..NetworkOptions::default()
    });
    let server = Server::start_with("auto", "", BrokerConfig::default(), network.clone()).await;
    // The first login fills the password cache, so that the concurrent logins below are not
    // throttled.
    drop(Peer::stomp_with(server.url(), "login:bob\npasscode:secret").await);
    let mut bystander = Peer::stomp_with(
        server.url(),
        "accept-version:1.2\nlogin:ann\npasscode:secret",
    )
    .await;
    bystander.subscribe("q\nack:client").await;
    let large = "x".repeat(2 * LIMIT_BYTES);
    for protocol in ["STOMP", "WebSocket", "HTTP"] {
        let mut attackers = JoinSet::new();
        for _ in 0..8 {
            let mut peer = start_large_message(server.url(), protocol).await;
            attackers.spawn(async move {
                let _ = peer.stream.write_all(&vec![b'x'; PARKED_BYTES]).await;
                std::future::pending::<()>().await;
            });
        }
        wait_until("the budget to be exhausted", || {
            held_by(&network, Some("bob")) >= PARKED_BYTES
        })
        .await;

        bystander.send("q", &[&large]).await;
        Peer::open(server.url())
            .await
            .http(POST, &[ANN], &large)
            .await
            .expect("200", "");
        for _ in 0..2 {
            let message = bystander.message(&large).await;
            bystander.settle("ACK", &message).await;
        }
        let held = held_by(&network, Some("bob"));
        assert!(
            (PARKED_BYTES..3 * LIMIT_BYTES).contains(&held),
            "{protocol}: {held}"
        );
        attackers.shutdown().await;
        wait_until("the memory to be freed", || {
            held_by(&network, Some("bob")) == 0
        })
        .await;
    }
}

#[tokio::test]
async fn blocked_sends_are_charged_at_their_decoded_size() {
    let json = format!("[{}0]", "0,".repeat(20_000));
    let stomp = format!("CONNECT\n\n\0SEND\ndestination:q\namq-msg-type:stream\n\n{json}\0");
    let http = format!(
        "{POST}&amq-msg-type=stream HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{json}",
        json.len()
    );
    for request in [stomp, http] {
        let (network, config) = (
            Network::default(),
            BrokerConfig {
                memory_limit: 2_000_000,
                ..BrokerConfig::default()
            },
        );
        let server = Server::start_with("auto", "", config, network.clone()).await;
        let mut producers = Vec::new();
        for _ in 0..8 {
            let mut peer = Peer::open(server.url()).await;
            peer.write(&request).await;
            producers.push(peer);
        }
        wait_until("the blocked sends to be charged", || {
            held_by(&network, None) > 2 * 8 * json.len()
        })
        .await;
    }
}
