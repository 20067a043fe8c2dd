//! Tests of the `udp://` acceptor.

use std::net::SocketAddr;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_activemq::structures::AckType;
use corriere_tests::admin_client::admin_application;
use corriere_tests::client_helpers::{self, or_timeout};
use corriere_tests::random::env_u64;
use corriere_tests::udp_proxy::{self, command, number_at};
use tokio::net::UdpSocket;

use crate::openwire::peer::{Peer, queue};

const FLUSH: u8 = 15;
const CONNECTION_ERROR: u8 = 16;
const REPLAY: u8 = 65;
const RESET: u8 = 0xff;

async fn start(options: &str) -> (Application, SocketAddr) {
    let app = admin_application(&format!("listen = ['udp://127.0.0.1:0{options}']"))
        .start()
        .await
        .unwrap();
    let address = app.listen_urls()[0]
        .strip_prefix("udp://")
        .unwrap()
        .parse()
        .unwrap();
    (app, address)
}

async fn connect(broker: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(broker).await.unwrap();
    socket
}

async fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut datagram = vec![0; 65_536];
    let length = or_timeout(socket.recv(&mut datagram)).await.unwrap();
    datagram.truncate(length);
    datagram
}

/// Sends `datagram`, and returns the cookie of the probe that answers it.
async fn cookie_for(socket: &UdpSocket, datagram: &[u8]) -> u32 {
    socket.send(datagram).await.unwrap();
    let probe = receive(socket).await;
    assert!(
        probe[4] == FLUSH && probe.len() <= datagram.len(),
        "{probe:?}"
    );
    number_at(&probe, 5) - 1
}

#[tokio::test]
async fn messages_arrive_once_and_in_order_despite_lost_duplicated_and_reordered_datagrams() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    println!("to reproduce: CORRIERE_SEED={seed}");
    let (app, address) = start("").await;
    let mut peer = Peer::handshake(udp_proxy::start(address, Some(seed)).await).await;
    peer.open_connection().await;
    let texts: Vec<_> = (0..24)
        .map(|number| format!("{number},").repeat(1 + number % 4 * 10_000))
        .collect();
    let texts: Vec<_> = texts.iter().map(String::as_str).collect();
    let orders = queue("orders");
    peer.open_and_send(&orders, &texts).await;
    peer.consumer((1, 1), &orders, 100).await;
    let dispatches = peer.dispatches(&texts).await;
    peer.request(Peer::ack(
        AckType::Standard,
        &dispatches[0],
        &dispatches[23],
        None,
    ))
    .await;
    let stats = app
        .broker()
        .unwrap()
        .counts(&client_helpers::queue("orders"))
        .unwrap_or_default();
    assert_eq!((stats.acknowledged, stats.pending), (24, 0));
    app.stop().await;
}

#[tokio::test]
async fn unverified_address_gets_no_more_bytes_than_it_sent_and_takes_no_connection() {
    let (app, address) = start("?maximumConnections=1").await;
    let (stranger, victim) = (connect(address).await, connect(address).await);
    let cookie = cookie_for(&stranger, &command(FLUSH, 1, &[])).await;
    // These get no answer: a datagram that is shorter than a probe, a probe, and a reset.
    for datagram in [
        vec![0, 0, 0, 5, FLUSH, 0, 0, 0, 1],
        command(FLUSH, cookie + 1, &[]),
        vec![0, 0, 0, 1, RESET],
    ] {
        victim.send(&datagram).await.unwrap();
    }
    // The cookie of another address opens nothing.
    let own = cookie_for(&victim, &command(REPLAY, 2, &[1, cookie])).await;
    // A client whose connection has ended is told so. Any surplus answer would arrive first.
    victim.send(&command(REPLAY, 9, &[5, own])).await.unwrap();
    assert_eq!(receive(&victim).await, [0, 0, 0, 1, RESET]);

    let mut peer = Peer::handshake(udp_proxy::start(address, None).await).await;
    peer.open_connection().await;
    app.stop().await;
}

#[tokio::test]
async fn client_that_does_not_replay_a_lost_datagram_gets_an_error_and_a_reset() {
    let (app, address) = start("?wireFormat.maxInactivityDuration=0").await;
    let socket = connect(address).await;
    let first = cookie_for(&socket, &command(FLUSH, 1, &[])).await;
    let cookie = cookie_for(&socket, &command(REPLAY, 2, &[1, first])).await;
    socket
        .send(&command(REPLAY, 3, &[1, cookie]))
        .await
        .unwrap();
    let error = loop {
        let datagram = receive(&socket).await;
        if datagram[4] == CONNECTION_ERROR {
            break datagram;
        }
    };
    assert!(
        String::from_utf8_lossy(&error).contains("UDP datagram 1 was lost"),
        "{error:?}"
    );

    socket
        .send(&command(REPLAY, 4, &[number_at(&error, 5) + 1, cookie]))
        .await
        .unwrap();
    while receive(&socket).await[4] != RESET {}
    app.stop().await;
}

#[tokio::test]
async fn peers_that_never_log_in_leave_connections_for_users() {
    let config = "listen = ['udp://127.0.0.1:0', 'tcp://127.0.0.1:0']\nmax_connections = 8";
    let app = admin_application(config).start().await.unwrap();
    let [udp, tcp]: [SocketAddr; 2] = [0, 1].map(|index| {
        app.listen_urls()[index]
            .split_once("://")
            .unwrap()
            .1
            .parse()
            .unwrap()
    });
    let mut early = Peer::handshake(udp_proxy::start(udp, None).await).await;
    early.open_connection().await;
    let mut strangers = Vec::new();
    for _ in 0..30 {
        let socket = connect(udp).await;
        let cookie = cookie_for(&socket, &command(FLUSH, 1, &[])).await;
        cookie_for(&socket, &command(REPLAY, 2, &[1, cookie])).await;
        strangers.push(socket);
    }

    let mut users = Vec::new();
    for address in [tcp, udp_proxy::start(udp, None).await] {
        let mut peer = Peer::handshake(address).await;
        peer.open_connection().await;
        users.push(peer);
    }

    early
        .open_and_send(&queue("orders"), &["still connected"])
        .await;
    app.stop().await;
}
