//! Tests the admin API's authentication, permissions, audit log and protection against
//! browser-based attacks.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::broker_helpers::wait_for_stats;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{HANG_TIMEOUT, queue};
use corriere_tests::log_capture::LogCapture;
use serde_json::json;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::admin::{session, start};

const USERS: &str = "
users.system = { password = 'secret', groups = ['admins'] }
users.user = { password = 'secret', groups = ['users'] }
users.guest = { password = 'secret', groups = ['guests'] }
users.monitor = { password = 'secret', groups = ['monitors'] }
permissions.users = { queue = 'USERS.>', read = ['users'], write = ['users'], admin = ['users'] }
permissions.sealed = { queue = 'USERS.SEALED', admin = ['users'] }
permissions.guests = { queue = 'GUEST.>', read = ['guests'], write = ['guests', 'users'] }
permissions.news = { topic = 'NEWS', read = ['users'] }
";

fn users(client: &AdminClient) -> [AdminClient; 4] {
    ["system", "user", "guest", "monitor"].map(|name| client.as_user(name, "secret"))
}

/// A wrong password, an unknown user and missing credentials all produce the same error.
#[tokio::test(flavor = "multi_thread")]
async fn every_operation_except_health_probes_requires_credentials() {
    let (_app, client) = start(USERS).await;
    for (path, operations) in client.get("openapi.json")["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys() {
            let line = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            let expected = if path == "/health" || path == "/ready" {
                200
            } else {
                401
            };
            assert_eq!(client.call(&line, "").0, expected, "{line}");
        }
    }

    for (user, password) in [
        ("user", "wrong"),
        ("unknown", "secret"),
        ("user", &"x".repeat(8192)),
    ] {
        assert_eq!(
            client.as_user(user, password).call("GET queues", ""),
            client.call("GET queues", "")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_gets_statistics_but_no_messages_on_a_broker_without_rules() {
    let (app, client) = start(
        "listen = ['tcp://127.0.0.1:0', 'stomp://127.0.0.1:0', 'http://127.0.0.1:0']
         users.shop = { password = 'secret' }
         users.monitor = { password = 'secret', groups = ['monitors', 'shops'] }",
    )
    .await;
    let [shop, monitor] = ["shop", "monitor"].map(|name| client.as_user(name, "secret"));
    shop.send("queues/orders", 2);
    assert!(monitor.get("queues").to_string().contains("orders"));
    assert!(monitor.call("GET /metrics", "").1.contains("orders"));

    let urls = app.listen_urls();
    let rest = AdminClient::at(urls[2].clone()).as_user("monitor", "secret");
    for (client, line, body) in [
        (&monitor, "GET queues/orders/messages", ""),
        (&monitor, "GET queues/orders/causes", ""),
        (&monitor, "GET scheduled/orders/messages", ""),
        (&monitor, "POST queues/orders/receive", "{}"),
        (
            &monitor,
            "POST queues/orders/messages",
            r#"{"messages": [{}]}"#,
        ),
        (&rest, "GET /api/message/orders?type=queue", ""),
        (&rest, "POST /api/message/orders?type=queue", "{}"),
    ] {
        assert_eq!(client.call(line, body).0, 403, "{line}");
    }

    let url = format!("{}?jms.userName=monitor&jms.password=secret", urls[0]);
    let factory = ConnectionFactory::from_url(&url).unwrap();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    let error = session.create_consumer(&queue("orders")).await.unwrap_err();
    assert!(
        error.to_string().contains("`monitors` need a rule"),
        "{error}"
    );
    assert!(session.create_temporary_queue().await.is_err());

    for command in ["SEND", "SUBSCRIBE\nid:1"] {
        let mut socket = TcpStream::connect(urls[1].replace("stomp://", "")).unwrap();
        socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        let frames = format!(
            "CONNECT\nlogin:monitor\npasscode:secret\n\n\0\
             {command}\ndestination:/queue/orders\nreceipt:1\n\n\0"
        );
        socket.write_all(frames.as_bytes()).unwrap();
        let answer = BufReader::new(socket).split(0).nth(1).unwrap().unwrap();
        let answer = String::from_utf8(answer).unwrap();
        assert!(answer.contains("`monitors` need a rule"), "{answer}");
    }
    assert_eq!(shop.texts("orders").len(), 2);
}

/// The most specific permission rule takes precedence. A rule for a queue does not
/// apply to a topic with the same name.
#[tokio::test(flavor = "multi_thread")]
async fn each_operation_is_allowed_only_for_users_with_the_required_permissions() {
    const MESSAGE: &str = r#"{"messages": [{}]}"#;
    const EXPORT: &str =
        "{\"header\":{\"version\":1,\"broker\":\"\",\"time\":0}}\n{\"end\":{\"messages\":0}}";
    let (app, client) = start(USERS).await;
    let [system, user, guest, monitor] = users(&client);
    for name in ["USERS.A", "USERS.SEALED", "GUEST.A", "SECRET"] {
        system.send(&format!("queues/{name}"), 1);
    }

    let subscriber = session(&app, "jms.clientID=c").await;
    subscriber
        .create_durable_consumer(&Destination::topic("NEWS").unwrap(), "s")
        .await
        .unwrap();
    for (line, body, allowed) in [
        ("POST queues/GUEST.A/messages", MESSAGE, "user guest"),
        ("POST topics/GUEST.A/messages", MESSAGE, ""),
        ("GET queues/GUEST.A/messages", "", "guest"),
        ("GET queues/GUEST.A/causes", "", "guest"),
        ("GET queues/USERS.SEALED/messages", "", ""),
        ("POST queues/GUEST.A/receive", "{}", "guest"),
        ("POST queues/GUEST.A/purge", "{}", ""),
        ("GET scheduled/GUEST.A/messages", "", "guest"),
        ("POST scheduled/GUEST.A/purge", "{}", ""),
        (
            "POST queues/USERS.SEALED/retry-edited",
            r#"{"id": "none"}"#,
            "",
        ),
        ("POST queues/GUEST.A/pause", "", ""),
        ("POST queues/GUEST.A/resume", "", ""),
        ("POST queues/GUEST.A/retry", "{}", ""),
        ("POST queues/USERS.A/move", r#"{"to": "SECRET"}"#, ""),
        ("POST queues/USERS.A/move", r#"{"to": "GUEST.A"}"#, "user"),
        ("POST queues/USERS.SEALED/move", r#"{"to": "USERS.A"}"#, ""),
        (
            "POST queues/USERS.SEALED/retry",
            r#"{"selector": "pin > 5000"}"#,
            "",
        ),
        (
            "POST queues/USERS.SEALED/purge",
            r#"{"cause": "timeout"}"#,
            "",
        ),
        (
            "POST queues/USERS.A/purge",
            r#"{"selector": "pin > 5000"}"#,
            "user",
        ),
        ("POST queues/USERS.SEALED/purge", "{}", "user"),
        ("PUT queues/USERS.NEW", "", "user"),
        ("GET export?destination=GUEST.A", "", "guest"),
        ("GET export?destination=topic://NEWS", "", ""),
        ("GET export", "", ""),
        ("POST backup", "", ""),
        ("POST import", EXPORT, ""),
        ("GET subscriptions/c/s/messages", "", ""),
        ("POST subscriptions/c/s/purge", "{}", ""),
        ("DELETE subscriptions/c/s", "", ""),
        ("DELETE queues/SECRET", "", ""),
        ("GET history", "", "monitor"),
        ("GET members", "", "monitor"),
        ("GET transactions", "", "monitor"),
        ("POST transactions/x/commit", "", ""),
        ("GET connections", "", "monitor"),
        ("GET producers", "", "monitor"),
        ("GET mqtt/filters", "", "monitor"),
        ("GET mqtt/retained", "", "monitor"),
        ("DELETE connections/999", "", ""),
    ] {
        for (name, client) in [("user", &user), ("guest", &guest), ("monitor", &monitor)] {
            let (status, text) = client.call(line, body);
            // A 403 would reveal that the subscription exists.
            let denied = if line.contains("subscriptions/") {
                404
            } else {
                403
            };
            assert!(
                status != 404 || !text.contains("NEWS"),
                "{name}: {line}: {text}"
            );
            assert!(
                if allowed.contains(name) {
                    status < 300
                } else {
                    status == denied
                },
                "{name}: {line}: {text}"
            );
        }
        assert_ne!(system.call(line, body).0, 403, "{line}");
    }

    for line in ["GET queues", "GET /metrics"] {
        assert!(
            !guest.call(line, "").1.contains("USERS.A")
                && monitor.call(line, "").1.contains("USERS.A")
        );
    }
}

/// The broker dead-letters an expired message even if the sender has no access to the
/// dead-letter queue.
#[tokio::test(flavor = "multi_thread")]
async fn dead_letter_is_visible_to_an_administrator_but_not_to_its_unprivileged_sender() {
    let (app, client) = start(USERS).await;
    let [system, user, ..] = users(&client);
    let request =
        r#"{"time_to_live_ms": 1, "messages": [{"properties": {"JMSXUserID": "system"}}]}"#;
    user.ok("POST queues/USERS.A/messages", request);
    wait_for_stats(app.broker().unwrap(), &queue("DLQ.USERS.A"), |stats| {
        stats.pending == 1
    })
    .await;
    assert_eq!(user.call("GET queues/DLQ.USERS.A/messages", "").0, 403);
    let page = system.get("queues/DLQ.USERS.A/messages");
    assert_eq!(
        page["messages"][0]["message"]["properties"]["JMSXUserID"],
        "user"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dlq_retry_and_ack_requests_are_denied_to_unauthorized_users() {
    let (_app, client) = start(USERS).await;
    let [_, user, guest, _] = users(&client);
    let forged = r#"{"messages": [{"properties": {"dlqOriginalDestination": "queue://SECRET"}}]}"#;
    user.ok("POST queues/USERS.A/messages", forged);
    let result = user.ok("POST queues/USERS.A/retry", "{}");
    assert_eq!((&result["denied"], &result["done"]), (&json!(1), &json!(0)));

    let received = user.ok("POST queues/USERS.A/receive", "{}");
    let acknowledge = format!("POST leases/{}/ack", received["lease"].as_str().unwrap());
    assert_eq!(
        (
            guest.call(&acknowledge, "").0,
            user.call(&acknowledge, "").0
        ),
        (404, 204)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_records_the_user_name_for_both_allowed_and_denied_requests() {
    let log = LogCapture::global(tracing::Level::INFO);
    let (_app, client) = start(USERS).await;
    let [_, user, guest, _] = users(&client);
    user.send("queues/USERS.AUDITED", 3);
    for client in [guest, user] {
        client.call(
            "POST queues/USERS.AUDITED/purge",
            r#"{"selector": "n > 0"}"#,
        );
    }

    for parts in [
        ["user=guest", "403", "rule `users`"],
        ["user=user", "n > 0", r#""done":2"#],
    ] {
        let parts = [
            parts,
            ["corriere::audit", "USERS.AUDITED/purge", "peer=127.0.0.1"],
        ]
        .concat();
        assert_eq!(log.lines_containing(&parts).len(), 1, "{parts:?}");
    }
    assert_eq!(log.lines_with("secret"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_site_requests_are_rejected() {
    let (app, client) = start("").await;
    let create = |header| client.exchange("PUT queues/forged", &[header], "").status();
    let own_origin = app.admin_url().unwrap();
    for origin in ["http://attacker.example", "http://127.0.0.1:1", "null"] {
        assert_eq!(create(("origin", origin)), 403);
    }
    for site in ["cross-site", "same-site"] {
        assert_eq!(create(("sec-fetch-site", site)), 403);
    }
    assert_eq!(client.get("queues"), json!([]));
    assert_eq!(create(("origin", &own_origin)), 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_requests_to_an_unknown_host_name_are_rejected() {
    let builder = admin_application(&format!("allow_anonymous = true\n{USERS}"));
    let app = builder
        .set("broker.admin", "127.0.0.1:0?allowed_hosts=broker")
        .start()
        .await
        .unwrap();
    let client = AdminClient::new(&app);
    for (host, expected) in [
        ("attacker.example:8161", 403),
        ("127.0.0.1.attacker.example", 403),
        ("localhost.attacker.example", 403),
        ("localhost:8161", 200),
        ("[::1]:8161", 200),
        ("Broker:8161", 200),
    ] {
        assert_eq!(
            client
                .exchange("GET queues", &[("host", host)], "")
                .status(),
            expected,
            "{host}"
        );
        assert_eq!(
            client
                .as_user("user", "secret")
                .exchange("GET queues", &[("host", host)], "")
                .status(),
            200
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_is_served_over_https_with_a_strict_content_security_policy() {
    let certificates = Certificates::generate();
    let config = format!(
        "tls = {{ certificate = '{0}', private_key = '{0}' }}",
        certificates.path("valid")
    );
    let app = admin_application(&config)
        .set("broker.admin", "https://127.0.0.1:0")
        .start()
        .await
        .unwrap();
    let authority =
        Certificate::from_pem(&std::fs::read(certificates.path("ca")).unwrap()).unwrap();
    #[expect(
        deprecated,
        reason = "the broker also uses ring, which builds much faster than aws-lc"
    )]
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
        .root_certs(RootCerts::new_with_certs(&[authority]))
        .build();
    let agent = ureq::Agent::config_builder()
        .proxy(None)
        .https_only(true)
        .tls_config(tls)
        .build()
        .new_agent();
    let response = agent.get(app.admin_url().unwrap()).call().unwrap();
    let policy = response.headers()["content-security-policy"]
        .to_str()
        .unwrap();
    assert!(
        policy.contains("script-src 'self';") && policy.contains("frame-ancestors 'none'"),
        "{policy}"
    );
    assert_eq!(response.headers()["x-content-type-options"], "nosniff");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_sockets_neither_block_health_probes_nor_evict_an_active_client() {
    let (app, client) = start("").await;
    let address = app.admin_url().unwrap().replace("http://", "");
    let admitted = TcpStream::connect(&address).unwrap();
    admitted.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(&admitted).lines();
    let mut request_succeeds = || {
        (&admitted)
            .write_all(b"GET /api/v1/queues HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        lines.any(|line| line.unwrap().ends_with("200 OK"))
    };
    assert!(request_succeeds());

    let _idle: [TcpStream; 100] = std::array::from_fn(|_| TcpStream::connect(&address).unwrap());
    assert_eq!(client.call("GET /health", "").0, 200);
    // If the probe had waited for the idle sockets to time out, this older connection would have
    // timed out too.
    assert!(request_succeeds());
}
