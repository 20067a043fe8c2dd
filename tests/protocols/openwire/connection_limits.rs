//! Tests of the broker-wide connection limit.

use corriere::Application;
use corriere::broker::BrokerAccess;

use crate::openwire::peer::Peer;

#[tokio::test]
async fn connection_limit_applies_across_listen_addresses() {
    let builder = Application::without_config()
        .set("broker.name", "shared-limit")
        .set("broker.listen", vec!["tcp://127.0.0.1:0"; 2])
        .set("broker.max_connections", 1);
    let app = builder.listeners([]).start().await.unwrap();
    let address = |index: usize| {
        app.listen_urls()[index]
            .trim_start_matches("tcp://")
            .parse()
            .unwrap()
    };
    let _first = Peer::handshake(address(0)).await;
    let mut second = Peer::connect(address(1)).await;
    second.next().await;
    assert_eq!(
        second.expect_error().await.1,
        "connection limit of 1 reached (broker.max_connections)"
    );
}

#[tokio::test]
async fn peers_that_never_log_in_make_way_for_users_at_either_limit() {
    for (url, limit) in [
        ("tcp://127.0.0.1:0", 4),
        ("tcp://127.0.0.1:0?maximumConnections=4", 100),
    ] {
        let builder = Application::without_config()
            .set("broker.name", "crowded")
            .set("broker.listen", vec![url])
            .set("broker.max_connections", limit);
        let app = builder.listeners([]).start().await.unwrap();
        let address = app.listen_urls()[0]
            .trim_start_matches("tcp://")
            .parse()
            .unwrap();
        let (mut users, mut strangers) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            for _ in 0..10 {
                strangers.push(Peer::handshake(address).await);
            }
            let mut user = Peer::handshake(address).await;
            user.open_connection().await;
            users.push(user);
        }
        for user in &mut users {
            user.open_and_send(
                &crate::openwire::peer::queue("orders"),
                &["still connected"],
            )
            .await;
        }
        strangers[0].read_to_end().await;
        drop((users, strangers));
        app.stop().await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn leaked_connections_cannot_starve_the_store_of_file_descriptors() {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    let directory = tempfile::tempdir().unwrap();
    let mut broker = Command::new("sh")
        .args([
            "-c",
            "ulimit -n 256 && exec \"$0\" \"$1\"",
            env!("CARGO_BIN_EXE_chaos_broker"),
        ])
        .arg(directory.path())
        .env("RUST_LOG", "error")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let url = BufReader::new(broker.stdout.as_mut().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let address = url.trim_start_matches("tcp://").parse().unwrap();
    let mut client = Peer::handshake(address).await;
    client.open_connection().await;
    // The backlog exceeds the broker's memory limit of 1 MiB, so the broker must read it from disk.
    let (orders, body) = (crate::openwire::peer::queue("orders"), "x".repeat(200_000));
    client.open_and_send(&orders, &[body.as_str(); 20]).await;

    let mut leaked = Vec::new();
    for _ in 0..300 {
        let mut peer = Peer::connect(address).await;
        // The broker has accepted or rejected the connection when it writes to the socket or closes
        // it.
        peer.read().await;
        leaked.push(peer);
    }
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", broker.id()))
        .unwrap()
        .count();
    assert!(descriptors < 200, "{descriptors} descriptors are open");

    client.send(&orders, &[body.as_str(); 20]).await;
    client.consumer((1, 1), &orders, 1).await;
    for _ in 0..40 {
        let dispatch = client.dispatches(&[&body]).await.remove(0);
        client.settle(&dispatch).await;
    }
    // Waiting closes the broker's standard input, which stops it.
    broker.wait().unwrap();
}
