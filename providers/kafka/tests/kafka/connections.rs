//! TLS, logins and outages.

use std::sync::atomic::{AtomicU32, Ordering};

use corriere::prelude::*;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::fixture::Kafka;
use crate::support::{SERVER, connect, next_text, or_timeout, problem, queue, send, start, wait_until};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn client_logs_in_over_tls_and_explains_a_refusal() {
    let (ca, valid) = (SERVER.certificates.path("ca"), SERVER.certificates.path("valid"));
    let url =
        format!("kafka+ssl://127.0.0.1:{}?tls.certificate={valid}&jms.userName=shop", SERVER.secure_port);
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let url = format!("{url}&tls.ca={ca}&kafka.sasl.mechanism={mechanism}");
        let session = connect(&format!("{url}&jms.password=secret")).await.unwrap();
        send(&session, mechanism, "m").await.unwrap();
        assert_eq!(next_text(&session.create_consumer(&queue(mechanism)).await.unwrap()).await, "m");

        let error = connect(&format!("{url}&jms.password=wrong")).await.unwrap_err().to_string();
        assert!(error.starts_with("access denied"), "{error}");
    }
    let error = connect(&format!("{url}&jms.password=secret")).await.unwrap_err().to_string();
    assert!(error.contains("certificate verify failed"), "{error}");
}

/// Readiness depends on this, because a listener is ready only while its connection is open.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn idle_connection_ends_when_the_cluster_is_unreachable() {
    let socket = TcpListener::bind(("127.0.0.1", SERVER.proxy_port)).await.unwrap();
    let proxy = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = socket.accept().await {
            let mut node = TcpStream::connect(("127.0.0.1", SERVER.proxied_port)).await.unwrap();
            connections.spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut node).await });
        }
    });
    let url = format!("kafka://127.0.0.1:{}", SERVER.proxy_port);
    let connection = connect(&url).await.unwrap().connection();
    proxy.abort();
    wait_until("the connection has ended", || !connection.is_open()).await;
    let error = connect(&url).await.unwrap_err().to_string();
    assert!(error.contains("Connection refused"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Kafka of its own; run `cargo xtask soak`"]
async fn idle_listener_is_healthy_until_the_cluster_freezes_and_resumes_afterwards() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    let kafka = Kafka::start(1, &std::env::temp_dir(), "");
    let count = async |_: u32| _ = HANDLED.fetch_add(1, Ordering::Relaxed);
    let url = format!("{}?kafka.partitions=3", kafka.url());
    let app = start(&url, ListenerDef::new("thawed", count).queue("thawed")).await;
    let is_down = || app.container("thawed").unwrap().status().connection_error.is_some();
    // The longer freeze ends the connection, and the shorter one does not.
    for (round, seconds) in [(1, 15), (2, 4), (3, 35)] {
        tokio::time::sleep(secs(12)).await;
        assert_eq!(problem(&app, "thawed"), None);
        kafka.pause(0);
        tokio::time::sleep(secs(seconds)).await;
        if seconds > 10 {
            wait_until("the listener is down", is_down).await;
        }
        kafka.resume(0);
        let session = connect(&url).await.unwrap();
        for key in 0..10 {
            let mut message = Message::from_text("1");
            message.set_property("JMSXGroupID", key.to_string()).unwrap();
            session.send(&queue("thawed"), &message, &corriere_core::SendOptions::default()).await.unwrap();
        }
        wait_until("the listener has resumed", || HANDLED.load(Ordering::Relaxed) >= 10 * round).await;
        wait_until("the listener is up", || !is_down()).await;
    }
    or_timeout(app.stop()).await;
}
