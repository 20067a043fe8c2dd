//! Tests the handshake, inactivity monitoring and the handling of errors from the socket's `accept`
//! call.

use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::primitive::PrimitiveMap;
use corriere_activemq::structures::{SessionInfo, WireFormatInfo};
use corriere_activemq::{Structure, extensions};
use corriere_broker_openwire::acceptor::AcceptorOptions;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::openwire::log::{capture_warnings, logged, logged_for};
use crate::openwire::peer::{Peer, class_and_message, queue};
use crate::openwire::server::{Server, broker_config};

/// Sends `input` in place of a valid handshake and asserts that the broker closes the connection.
/// Returns the class and message of the exception that the broker reported.
async fn handshake_error(server: &Server, input: &[u8]) -> (String, String) {
    let mut peer = Peer::connect(server.acceptor.local_address()).await;
    peer.stream.write_all(input).await.unwrap();
    assert!(
        matches!(peer.next().await, Structure::WireFormatInfo(_)),
        "broker should always send WireFormatInfo first"
    );
    let error = peer.expect_error().await;
    assert!(peer.read_to_end().await.is_empty());
    error
}

fn frame(structure: &Structure) -> Vec<u8> {
    let mut bytes = Vec::new();
    corriere_activemq::WireFormat::default()
        .encode(structure, &mut bytes)
        .unwrap();
    bytes
}

#[tokio::test]
async fn invalid_handshake_is_rejected() {
    let server = Server::start().await;
    let old = WireFormatInfo::new(8, &PrimitiveMap::default()).unwrap();
    let (class, message) = handshake_error(&server, &frame(&old.into())).await;
    assert_eq!(class, "java.io.IOException");
    assert_eq!(
        message,
        "unsupported OpenWire version 8: expected at least 9"
    );

    let mut bad_magic = frame(&WireFormatOptions::default().info().unwrap().into());
    bad_magic[5] = b'B';
    let (_, message) = handshake_error(&server, &bad_magic).await;
    assert_eq!(
        message,
        "WireFormatInfo.magic, byte 1: invalid magic bytes: expected `ActiveMQ`"
    );

    let (_, message) = handshake_error(&server, &frame(&SessionInfo::default().into())).await;
    assert_eq!(
        message,
        "expected WireFormatInfo as the first command, got SessionInfo"
    );

    let (_, message) = handshake_error(&server, b"SSH-2.0-OpenSSH_9.2\r\n").await;
    assert!(
        message.starts_with("invalid frame size of 1397966893 bytes"),
        "{message}"
    );
}

#[tokio::test]
async fn handshake_error_names_the_protocol_of_a_non_openwire_client() {
    let server = Server::start().await;
    for (first, protocol) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "HTTP"),
        (
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
            "TLS (`ssl://`)",
        ),
        (b"CONNECT\naccept-version:1.2\n\n\0", "STOMP"),
        (b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00", "MQTT"),
        (b"AMQP\x00\x01\x00\x00", "AMQP"),
    ] {
        let (class, message) = handshake_error(&server, first).await;
        assert_eq!(class, "java.io.IOException");
        assert_eq!(
            message,
            format!("peer is not using OpenWire; this looks like {protocol}")
        );
    }
}

#[tokio::test]
async fn command_in_tight_encoding_is_rejected_with_a_descriptive_error() {
    let server = Server::start().await;
    let mut peer = server.peer().await;
    // A tightly encoded `SessionInfo`, which is not valid in the loose encoding.
    peer.stream
        .write_all(&[0, 0, 0, 8, 4, 1, 0b111, 0, 0, 0, 1, 121])
        .await
        .unwrap();
    let (class, message) = peer.expect_error().await;
    assert_eq!(class, "java.io.IOException");
    assert!(message.starts_with("SessionInfo."), "{message}");
    assert!(
        message.ends_with("expected the negotiated format (loose encoding, no cache)"),
        "{message}"
    );
    assert!(peer.read_to_end().await.is_empty());
}

#[tokio::test]
async fn incomplete_handshake_times_out() {
    let options = "?wireFormat.maxInactivityDurationInitalDelay=20";
    let server = Server::start_with(options, broker_config(), AcceptorOptions::default()).await;
    let (_, message) = handshake_error(&server, b"").await;
    assert_eq!(
        message,
        "peer did not send its wire format (WireFormatInfo) within 20ms"
    );
}

#[tokio::test]
async fn handshake_negotiates_the_highest_common_protocol_version() {
    let server = Server::start().await;
    for (version, expected_version) in [(13, 12), (12, 12), (9, 9)] {
        let mut peer = Peer::connect(server.acceptor.local_address()).await;
        let ours = WireFormatOptions::default().info().unwrap();
        let info = WireFormatInfo { version, ..ours };
        peer.put(&info.clone().into()).await;
        let Structure::WireFormatInfo(theirs) = peer.next().await else {
            panic!("expected WireFormatInfo")
        };
        assert_eq!(theirs.version, 12);
        assert!(extensions::is_supported_by(&theirs.properties().unwrap()));
        peer.format = WireFormatOptions::default()
            .negotiate(&info)
            .unwrap()
            .format;
        assert_eq!(peer.format.version.number(), expected_version);
        assert!(matches!(peer.next().await, Structure::BrokerInfo(_)));
        peer.open_connection().await;
        peer.open_and_send(&queue("orders"), &["x"]).await;
        let consumer = peer.consumer((1, 1), &queue("orders"), 1).await;
        let dispatch = peer.dispatches(&["x"]).await.remove(0);
        assert_eq!(dispatch.consumer_id, consumer);
        peer.settle(&dispatch).await;
        peer.request(Peer::remove_info(consumer, -1)).await;
    }
}

#[tokio::test]
async fn idle_client_is_disconnected_unless_it_sends_keep_alives() {
    let options =
        "?wireFormat.maxInactivityDuration=200&wireFormat.maxInactivityDurationInitalDelay=2000";
    let server = Server::start_with(options, broker_config(), AcceptorOptions::default()).await;
    let silent = async {
        let mut silent = server.peer().await;
        let last = silent.read_to_end().await.pop();
        let Some(Structure::ConnectionError(error)) = last else {
            panic!("expected ConnectionError, got {last:?}")
        };
        assert_eq!(
            class_and_message(error.exception).1,
            "inactivity timeout: no data received for 2.2s"
        );
    };
    let active = async {
        let mut active = server.client().await;
        // Each round takes a third of the inactivity duration, so 40 rounds outlast the 2.2 s
        // timeout.
        for _ in 0..40 {
            // Reply to each of the broker's keep-alives.
            let ours = active.read().await;
            assert!(
                matches!(ours, Some(Structure::KeepAliveInfo(_))),
                "{ours:?}"
            );
            active.put(&Structure::KeepAliveInfo(Box::default())).await;
        }
        let ping = corriere_activemq::structures::KeepAliveInfo {
            response_required: true,
            ..Default::default()
        };
        active.put(&ping.into()).await;
        let response = active.read().await;
        assert_eq!(
            response,
            Some(Structure::KeepAliveInfo(Box::default())),
            "expected a keep-alive in response"
        );
    };
    tokio::join!(silent, active);
}

#[tokio::test]
async fn failed_handshake_is_logged() {
    capture_warnings();
    let server = Server::start().await;
    let mut peer = Peer::connect(server.acceptor.local_address()).await;
    let address = peer.stream.local_addr().unwrap();
    peer.stream
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    peer.read_to_end().await;
    let logged = logged_for(address);
    assert!(
        logged.iter().any(|line| line.contains("WARN")
            && line.contains("connection rejected: handshake failed")
            && line.contains("is not using OpenWire; this looks like HTTP")),
        "{logged:?}"
    );
}

/// A TCP health check connects and disconnects without a handshake. Such checks can run every
/// second, so logging a warning for each one would flood the log.
#[tokio::test]
async fn tcp_health_check_logs_no_warning() {
    capture_warnings();
    let server = Server::start_with(
        "?maximumConnections=1",
        broker_config(),
        AcceptorOptions::default(),
    )
    .await;
    let probe = TcpStream::connect(server.acceptor.local_address())
        .await
        .unwrap();
    let address = probe.local_addr().unwrap();
    probe.readable().await.unwrap();

    // Closing with the `WireFormatInfo` unread resets the connection.
    drop(probe);
    // Once a new connection is accepted, the probe's connection has closed and all its log lines
    // have been written.
    for _ in 0..10_000 {
        let mut next = Peer::connect(server.acceptor.local_address()).await;
        next.put(&WireFormatOptions::default().info().unwrap().into())
            .await;
        assert!(matches!(
            next.read().await,
            Some(Structure::WireFormatInfo(_))
        ));
        if let Some(Structure::BrokerInfo(_)) = next.read().await {
            // A connection rejected in this loop may have reused the probe's port.
            let is_from_probe = |line: &String| !line.contains("maximumConnections");
            let logged: Vec<_> = logged_for(address)
                .into_iter()
                .filter(is_from_probe)
                .collect();
            assert_eq!(logged, Vec::<String>::new());
            return;
        }
        next.read_to_end().await;
    }
    panic!("connection slot was never released");
}

/// Runs `exhaust_file_descriptors` in a subprocess with a low file descriptor limit.
#[cfg(unix)]
#[test]
fn acceptor_warns_once_and_recovers_when_file_descriptors_run_out() {
    // The limit applies to a whole process, so the test runs again in one of its own.
    if std::env::var_os("CORRIERE_FD_LIMITED").is_some() {
        return exhaust_file_descriptors();
    }
    let test =
        "openwire::negotiation::acceptor_warns_once_and_recovers_when_file_descriptors_run_out";
    let output = std::process::Command::new("sh")
        .args(["-c", "ulimit -n 64 && exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env("CORRIERE_FD_LIMITED", "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[cfg(unix)]
#[tokio::main(flavor = "current_thread")]
async fn exhaust_file_descriptors() {
    corriere_tests::log_capture::LogCapture::global(tracing::Level::DEBUG);
    let server = Server::start().await;
    let address = server.acceptor.local_address();
    let _waiting = std::net::TcpStream::connect(address).unwrap();
    // The connection limit prevents clients from using up the descriptors, but the application
    // still can.
    let files: Vec<_> = (0..1_000)
        .map_while(|_| std::fs::File::open("/dev/null").ok())
        .collect();
    assert!(
        files.len() < 1_000,
        "file descriptor limit is not in effect"
    );

    let has_retried = || {
        logged()
            .matches("still failing to accept connections")
            .count()
            >= 3
    };
    server.wait_until("accept retries", |_| has_retried()).await;
    let log = logged();
    let warnings = log
        .lines()
        .filter(|line| line.contains("WARN") && line.contains("failed to accept connection"));
    assert_eq!(warnings.count(), 1, "{log}");
    drop(files);
    server.client().await;
}
