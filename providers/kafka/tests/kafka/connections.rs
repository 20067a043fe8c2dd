//! TLS, logins and outages.

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::{SERVER, connect, next_text, queue, send, wait_until};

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
