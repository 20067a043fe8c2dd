//! Tests the features that all acceptors share: `broker.listen`, protocol detection, TLS, users and
//! metrics.

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::config::Document;
use corriere_broker_net::security::{Security, SecurityOptions, User, Users};
use corriere_broker_net::{Network, NetworkOptions, Protocols};
use corriere_core::ConnectionFactory;
use corriere_core::provider::TlsFiles;
use corriere_tests::application_helpers::application_from;
use corriere_tests::certificates::Certificates;

use crate::acceptors::clients::{Peer, socket};
use crate::acceptors::server::Server;

/// The Basic authentication header for `ann:secret`. `BOB` is the header for `bob:secret`.
pub(super) const ANN: &str = "authorization: Basic YW5uOnNlY3JldA==";
pub(super) const BOB: &str = "authorization: Basic Ym9iOnNlY3JldA==";

pub(super) async fn start(name: &str, keys: &str) -> Result<Application, String> {
    let document =
        Document::from_text("config.toml", &format!("[broker]\nname = '{name}'\n{keys}")).unwrap();
    application_from(document)
        .listeners([])
        .start()
        .await
        .map_err(|error| error.to_string())
}

#[tokio::test]
async fn auto_acceptor_serves_every_protocol_on_one_port_with_per_protocol_metrics() {
    let app = start(
        "auto",
        "listen = ['auto://127.0.0.1:0?allowedOrigins=*']\nadmin = '127.0.0.1:0'",
    )
    .await
    .unwrap();
    let url = &app.listen_urls()[0];
    let _openwire = ConnectionFactory::from_url(&url.replace("auto", "tcp"))
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    let (mut stomp, mut http) = (Peer::stomp(url).await, Peer::open(url).await);
    stomp.subscribe("/topic/t").await;
    http.http("POST /api/message/t", &["origin: http://page"], "hello")
        .await
        .expect("200", "");
    stomp.message("hello").await;
    Peer::open(url)
        .await
        .upgrade("origin: http://page")
        .await
        .expect("101", "");

    let mut metrics = Peer::open(&app.admin_url().unwrap())
        .await
        .http("GET /metrics", &[], "")
        .await;
    for protocol in ["OpenWire", "STOMP", "HTTP"] {
        metrics = metrics.expect(
            "200",
            &format!("corriere_protocol_connections{{protocol=\"{protocol}\"}} 1"),
        );
    }
}

#[tokio::test]
async fn auto_acceptor_rejects_disabled_protocols_silent_clients_and_excess_connections() {
    let server = Server::start("auto", "auto.protocols=http").await;
    let mut peer = Peer::open(server.url()).await;
    peer.write("CONNECT\n\n\0").await;
    assert_eq!(
        peer.rest().await,
        "the client uses STOMP, but this listener accepts only HTTP\n"
    );

    let server = Server::start("auto", "protocolDetectionTimeOut=10").await;
    assert!(
        Peer::open(server.url())
            .await
            .rest()
            .await
            .contains("no protocol was detected")
    );

    let server = Server::start("auto", "maximumConnections=1").await;
    let _first = Peer::stomp(server.url()).await;
    Peer::open(server.url())
        .await
        .exchange("CONNECT", "")
        .await
        .expect("ERROR", "connection limit");
    Peer::open(server.url())
        .await
        .http("GET /", &[], "")
        .await
        .expect("503", "connection limit");
}

#[tokio::test]
async fn invalid_listen_url_fails_startup() {
    for (url, expected) in [
        ("stmop://127.0.0.1:0", "did you mean `stomp://127.0.0.1:0`"),
        (
            "stomp://127.0.0.1:0?allowedOrigins=*",
            "unknown option `allowedOrigins`",
        ),
        (
            "ws://127.0.0.1:0?allowedOrigins=https://a/",
            "without a path",
        ),
        ("https://127.0.0.1:0", "TLS requires a certificate"),
        ("auto://0.0.0.0:0", "can be reached from other machines"),
        ("xmpp://0.0.0.0:0", "must use STARTTLS"),
        (
            "xmpp://127.0.0.1:0?needClientAuth=true",
            "TLS requires a certificate",
        ),
        (
            "auto://127.0.0.1:0?auto.protocols=xmpp",
            "option `auto.protocols`",
        ),
        ("auto://127.0.0.1:0?trace=true", "unknown option `trace`"),
        (
            "auto://127.0.0.1:0?auto.protocols=default,kafka",
            "option `auto.protocols`",
        ),
        (
            "auto://127.0.0.1:0?transport.defaultHeartBeat=1",
            "two numbers",
        ),
    ] {
        let error = start("invalid", &format!("listen = ['{url}']"))
            .await
            .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    let protocols = Protocols::default();
    assert!(
        protocols.validate("stomp+ssl://h:1", &Network::default())[0]
            .to_string()
            .contains("`broker-stomp` feature")
    );
}

#[tokio::test]
async fn stomp_websocket_and_http_clients_can_connect_over_tls() {
    let files = Certificates::generate();
    let listen =
        ["stomp+ssl", "wss", "https", "auto+ssl"].map(|scheme| format!("{scheme}://127.0.0.1:0"));
    let app = start(
        "tls",
        &format!(
            "listen = {listen:?}\ntls.certificate = '{}'",
            files.path("valid")
        ),
    )
    .await
    .unwrap();
    let open = async |index: usize| {
        let trusted = TlsFiles {
            ca: Some(files.path("ca").into()),
            ..TlsFiles::default()
        };
        let socket = socket(&app.listen_urls()[index]).await;
        Peer::new(
            corriere_broker_net::tls::connect(socket, "127.0.0.1", trusted)
                .await
                .unwrap(),
        )
    };
    for [stomp, websocket, http] in [[0, 1, 2], [3; 3]] {
        open(stomp)
            .await
            .exchange("CONNECT", "")
            .await
            .expect("CONNECTED", "");
        open(websocket)
            .await
            .upgrade("a: b")
            .await
            .expect("101", "");
        for (origin, status) in [
            ("https://broker.example", "101"),
            ("http://broker.example", "403"),
            ("https://other.example", "403"),
        ] {
            let headers = format!("host: broker.example\r\norigin: {origin}");
            open(websocket)
                .await
                .upgrade(&headers)
                .await
                .expect(status, "");
        }
        open(http)
            .await
            .http("POST /api/message/t", &[], "")
            .await
            .expect("200", "");
    }
}

#[tokio::test]
async fn credentials_and_permissions_apply_to_stomp_and_to_each_http_request() {
    let keys = "listen = ['auto://127.0.0.1:0']\nusers.ann = { password = 'secret', groups = ['shop'] }\n\
                users.bob = { password = 'secret' }\npermissions.q = { queue = 'q', read = ['shop'], write = ['shop'] }";
    let app = start("users", keys).await.unwrap();
    let url = &app.listen_urls()[0];
    Peer::open(url)
        .await
        .exchange("CONNECT\nlogin:ann\npasscode:x", "")
        .await
        .expect("ERROR", "password is invalid");
    for head in [
        "SEND\ndestination:q",
        "SUBSCRIBE\ndestination:q",
        "SUBSCRIBE\ndestination:q\nbrowser:true",
    ] {
        Peer::stomp_with(url, "login:bob\npasscode:secret")
            .await
            .exchange(head, "")
            .await
            .expect("ERROR", "denied");
    }
    Peer::stomp_with(url, "login:ann\npasscode:secret")
        .await
        .send("q\nJMSXUserID:root", &["order"])
        .await;

    let (mut http, receive) = (
        Peer::open(url).await,
        "GET /api/message/q?type=queue&lease=600000",
    );
    for (credentials, status) in [(ANN, "200"), ("a: b", "401"), (BOB, "403")] {
        http.http("POST /api/message/q?type=queue", &[credentials], "")
            .await
            .expect(status, "");
    }
    let mut large = Peer::open(url).await;
    large
        .write(format!(
            "POST /api/message/q?type=queue HTTP/1.1\r\n{BOB}\r\ncontent-length: 90000000\r\n\r\n"
        ))
        .await;
    large.read().await.expect("403", "denied");
    for (target, status, text) in [
        ("/q?type=queue", "403", "denied"),
        ("", "400", "destination in the URL"),
    ] {
        let headers = "content-type: application/x-www-form-urlencoded\r\ncontent-length: 90000000";
        let mut form = Peer::open(url).await;
        form.write(format!(
            "POST /api/message{target} HTTP/1.1\r\n{BOB}\r\n{headers}\r\n\r\n"
        ))
        .await;
        form.read().await.expect(status, text);
    }
    http.http(receive, &[BOB], "").await.expect("403", "denied");
    let leased = http.http(receive, &[ANN], "").await.expect("200", "order");
    assert_eq!(leased.header("jmsxuserid"), "ann");
    for (credentials, status) in [(BOB, "404"), (ANN, "204")] {
        http.http(
            &format!("POST /api/lease/{}/ack", leased.header("lease-id")),
            &[credentials],
            "",
        )
        .await
        .expect(status, "");
    }
}

#[tokio::test]
async fn removing_a_user_closes_their_stomp_connections_and_long_polls() {
    let (directory, mut users) = (tempfile::tempdir().unwrap(), Users::default());
    let path = directory.path().join("users.toml");
    users
        .insert(
            "ann",
            User::new("secret", vec!["admins".to_owned()]).unwrap(),
        )
        .unwrap();
    users.save(&path).unwrap();
    let security = Security::new(SecurityOptions {
        users_file: Some(path.clone()),
        ..SecurityOptions::default()
    });
    let network = Network::new(NetworkOptions {
        security: Some(security.unwrap()),
        ..NetworkOptions::default()
    });
    let server = Server::start_with(
        "auto",
        "",
        corriere_broker::BrokerConfig::default(),
        network.clone(),
    )
    .await;
    let mut stomp = Peer::stomp_with(server.url(), "login:ann\npasscode:secret").await;
    let mut http = Peer::open(server.url()).await;
    http.write(format!(
        "GET /api/message/t?readTimeout=600000 HTTP/1.1\r\n{ANN}\r\n\r\n"
    ))
    .await;
    let idle = "GET /api/message/t?readTimeout=0&clientId=c";
    Peer::open(server.url())
        .await
        .http(idle, &[ANN], "")
        .await
        .expect("204", "");
    server.wait_for_consumers(2).await;

    Users::default().save(&path).unwrap();
    network.reload_users().unwrap();
    stomp.read().await.expect("ERROR", "modified or removed");
    http.read().await.expect("403", "modified or removed");
    server.wait_for_consumers(0).await;
}
