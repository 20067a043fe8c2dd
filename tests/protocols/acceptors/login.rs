//! Tests of login with access tokens and client certificates. The tests with a real LDAP server are
//! in `interop`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::config::Document;
use corriere::prelude::ListenerDef;
use corriere_broker_net::Stream;
use corriere_broker_net::tls::ServerTls;
use corriere_core::provider::TlsFiles;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Message};
use corriere_tests::admin_client::admin_application;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use futures_util::{SinkExt, StreamExt};
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpListener;
use tokio_tungstenite::tungstenite;

use crate::acceptors::clients::{Peer, socket};

const RULES: &str = "users.ada = { password = 'secret' }
    permissions.q = { queue = 'q', read = ['oidc:ops', 'cert:ops'], write = ['oidc:ops', 'cert:ops'] }
    permissions.t = { topic = 't', read = ['oidc:ops'], write = ['oidc:ops'] }";

/// An OIDC provider that serves its discovery document and its current key over HTTPS.
struct Provider {
    issuer: String,
    files: Certificates,
    /// The key's id is its public part.
    key: Mutex<Ed25519KeyPair>,
    is_down: AtomicBool,
    key_requests: AtomicU64,
}

fn new_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_pkcs8(
        Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
            .unwrap()
            .as_ref(),
    )
    .unwrap()
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn in_seconds(seconds: i64) -> i64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap()
        .as_secs()
        .cast_signed()
        + seconds
}

impl Provider {
    async fn start() -> Arc<Self> {
        let (listener, files) = (
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
            Certificates::generate(),
        );
        let tls =
            ServerTls::load(files.path("valid").into(), files.path("valid").into(), None).unwrap();
        let provider = Arc::new(Self {
            issuer: format!("https://{}", listener.local_addr().unwrap()),
            files,
            key: Mutex::new(new_key()),
            is_down: false.into(),
            key_requests: 0.into(),
        });
        let served = Arc::clone(&provider);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                if let Ok(stream) = tls.accept(socket, false).await {
                    served.respond(stream).await;
                }
            }
        });
        provider
    }

    async fn respond(&self, stream: Stream) {
        let (mut reader, mut request) = (BufReader::new(stream), String::new());
        while reader
            .read_line(&mut request)
            .await
            .is_ok_and(|length| length > 2)
        {}

        let body = if request.starts_with("GET /.well-known/openid-configuration ") {
            json!({ "issuer": self.issuer, "jwks_uri": format!("{}/keys", self.issuer) })
        } else {
            self.key_requests.fetch_add(1, Ordering::Relaxed);
            let x = encode(self.key.lock().unwrap().public_key());
            json!({ "keys": [{ "kty": "unknown" }, { "kty": "OKP", "crv": "Ed25519", "kid": x, "x": x }] })
        };
        let status = if self.is_down.load(Ordering::Relaxed) {
            "503 Unavailable"
        } else {
            "200 OK"
        };
        let body = body.to_string();
        let head = format!(
            "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}",
            body.len()
        );
        reader
            .into_inner()
            .close_with(format!("{head}\r\n\r\n{body}").as_bytes())
            .await;
    }

    /// Returns a valid token of `ada` in the group `ops`, in which `changes` replace the claims.
    fn token(&self, changes: Value) -> String {
        let key = self.key.lock().unwrap();
        self.sign(
            &key,
            &json!({ "alg": "EdDSA", "kid": encode(key.public_key()) }),
            changes,
        )
    }

    fn sign(&self, key: &Ed25519KeyPair, header: &Value, changes: Value) -> String {
        let mut claims = json!({ "iss": self.issuer, "aud": "mq", "sub": "ada", "groups": ["ops"], "exp": in_seconds(3600) });
        let Value::Object(changes) = changes else {
            panic!("expected an object")
        };
        claims.as_object_mut().unwrap().extend(changes);
        let content = format!(
            "{}.{}",
            encode(header.to_string()),
            encode(claims.to_string())
        );
        format!("{content}.{}", encode(key.sign(content.as_bytes())))
    }

    async fn broker(&self, keys: &str) -> Application {
        let (issuer, ca) = (&self.issuer, self.files.path("ca"));
        let config = format!(
            "listen = ['auto://127.0.0.1:0']\noidc = {{ issuer = '{issuer}', audience = 'mq', ca = '{ca}' }}\n{keys}"
        );
        admin_application(&config).start().await.unwrap()
    }
}

fn openwire_url(app: &Application) -> String {
    app.listen_urls()[0]
        .replace("auto+ssl:", "ssl:")
        .replace("auto:", "tcp:")
}

/// Sends a message to the queue `q` over OpenWire. Returns its `JMSXUserID`, or the error.
async fn openwire_sender(app: &Application, options: &str) -> String {
    let factory = ConnectionFactory::from_url(&format!("{}?{options}", openwire_url(app))).unwrap();
    let round_trip = async {
        let connection = factory.create_connection().await?;
        connection.start()?;
        let session = connection.create_session(AcknowledgeMode::Auto).await?;
        let consumer = session.create_consumer(&queue("q")).await?;
        send_text(&session, &queue("q"), "").await;
        let delivery = next(&consumer).await;
        let user = delivery
            .message()
            .properties()
            .get("JMSXUserID")
            .unwrap()
            .as_str()
            .unwrap()
            .to_owned();
        connection.close().await.map(|()| user)
    };
    or_timeout(round_trip)
        .await
        .unwrap_or_else(|error: corriere_core::JmsError| error.to_string())
}

/// Returns whether an AMQP client passes the SASL exchange.
async fn passes_sasl(mut peer: Peer, mechanism: &str, response: &str) -> bool {
    let length = |length: usize| u32::try_from(length).unwrap().to_be_bytes();
    let (mechanism, response) = (mechanism.as_bytes(), response.as_bytes());
    let fields: &[&[u8]] = &[
        &length(2),
        b"\xb3",
        &length(mechanism.len()),
        mechanism,
        b"\xb0",
        &length(response.len()),
        response,
    ];
    let fields = fields.concat();
    let init: &[&[u8]] = &[
        b"\x02\x01\0\0\0\x53\x41\xd0",
        &length(fields.len()),
        &fields,
    ];
    let init = init.concat();
    peer.write([&b"AMQP\x03\x01\0\0"[..], &length(init.len() + 4), &init].concat())
        .await;
    or_timeout(peer.stream.read_u64()).await.unwrap();
    let mut frame = Vec::new();

    // The outcome follows the list of mechanisms.
    for _ in 0..2 {
        frame = vec![0; or_timeout(peer.stream.read_u32()).await.unwrap() as usize - 4];
        or_timeout(peer.stream.read_exact(&mut frame))
            .await
            .unwrap();
    }
    frame.windows(2).any(|code| code == b"\x50\0")
}

/// Returns the broker's answer to a STOMP `CONNECT` frame over WebSocket.
async fn websocket_connect(stream: Stream, headers: &str) -> String {
    let (mut client, _) = tokio_tungstenite::client_async("ws://127.0.0.1/", stream)
        .await
        .unwrap();
    client
        .send(tungstenite::Message::text(format!(
            "CONNECT\n{headers}\n\0"
        )))
        .await
        .unwrap();
    or_timeout(client.next())
        .await
        .unwrap()
        .unwrap()
        .to_string()
}

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}")
}

#[tokio::test(flavor = "multi_thread")]
async fn access_token_logs_in_on_every_protocol_and_supplies_groups() {
    let provider = Provider::start().await;
    let app = provider
        .broker(&format!("{RULES}\nadmin_groups = ['oidc:root']"))
        .await;
    let (url, admin_url) = (&app.listen_urls()[0], app.admin_url().unwrap());
    let (token, wrong) = (
        provider.token(json!({})),
        provider.token(json!({ "aud": "other" })),
    );

    assert_eq!(
        openwire_sender(&app, &format!("jms.userName=ada&jms.password={token}")).await,
        "oidc:ada"
    );
    Peer::stomp_with(url, &format!("passcode:{token}"))
        .await
        .send("q", &["order"])
        .await;
    for (token, is_valid) in [(&token, true), (&wrong, false)] {
        assert_eq!(
            passes_sasl(Peer::open(url).await, "PLAIN", &format!("\0any\0{token}")).await,
            is_valid
        );
        let answer =
            websocket_connect(socket(url).await.into(), &format!("passcode:{token}\n")).await;
        assert_eq!(answer.starts_with("CONNECTED"), is_valid, "{answer}");
    }
    let mut http = Peer::open(url).await;
    let received = http
        .http("GET /api/message/q?type=queue", &[&bearer(&token)], "")
        .await
        .expect("200", "order");
    assert_eq!(received.header("jmsxuserid"), "oidc:ada");
    // A token with fewer groups must not inherit the connection that the first request leaves
    // behind.
    let weaker = provider.token(json!({ "groups": [] }));
    for (token, status) in [(&token, "200"), (&weaker, "403"), (&wrong, "401")] {
        http.http("POST /api/message/q?type=queue", &[&bearer(token)], "")
            .await
            .expect(status, "");
    }

    let mut admin = Peer::open(&admin_url).await;
    for (group, status) in [("admins", "403"), ("root", "200")] {
        let token = provider.token(json!({ "groups": [group] }));
        admin
            .http("GET /api/v1/connections", &[&bearer(&token)], "")
            .await
            .expect(status, "");
    }
    admin
        .http("GET /api/v1/queues", &[&bearer(&wrong)], "")
        .await
        .expect("401", "broker.oidc.audience");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_token_is_rejected_with_its_reason() {
    let provider = Provider::start().await;
    let app = provider.broker("allow_anonymous = true").await;
    let id = encode(provider.key.lock().unwrap().public_key());
    let forged = |algorithm| {
        provider.sign(
            &new_key(),
            &json!({ "alg": algorithm, "kid": id }),
            json!({}),
        )
    };
    let mut http = Peer::open(&app.listen_urls()[0]).await;
    for (token, reason) in [
        (
            provider.token(json!({ "exp": in_seconds(-1) })),
            "has expired",
        ),
        (
            provider.token(json!({ "exp": in_seconds(-3600) })),
            "has expired",
        ),
        (
            provider.token(json!({ "exp": null })),
            "must have the claims",
        ),
        (
            provider.token(json!({ "aud": null })),
            "must have the claims",
        ),
        (
            provider.token(json!({ "nbf": in_seconds(3000) })),
            "not valid yet",
        ),
        (
            provider.token(json!({ "aud": ["other"] })),
            "broker.oidc.audience",
        ),
        (
            provider.token(json!({ "iss": "https://other.example" })),
            "the issuer of",
        ),
        (
            provider.token(json!({ "sub": 7 })),
            "broker.oidc.user_claim",
        ),
        (forged("EdDSA"), "not signed by a key"),
        (forged("ES512"), "PS512, ES256, ES384 or EdDSA"),
        (forged("HS256"), "not a JSON Web Token"),
        (forged("none"), "not a JSON Web Token"),
        ("opaque".to_owned(), "not a JSON Web Token"),
    ] {
        http.http("POST /api/message/t", &[&bearer(&token)], "")
            .await
            .expect("401", reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_fetched_on_demand_and_survive_an_outage_of_the_provider() {
    let provider = Provider::start().await;
    provider.is_down.store(true, Ordering::Relaxed);
    let app = provider.broker(RULES).await;
    let url = &app.listen_urls()[0];
    let post = async |token: &str| {
        Peer::open(url)
            .await
            .http("POST /api/message/t", &[&bearer(token)], "")
            .await
    };
    let old = provider.token(json!({}));
    post(&old)
        .await
        .expect("503", "cannot fetch the signing keys");
    Peer::stomp_with(url, "login:ada\npasscode:secret").await;

    provider.is_down.store(false, Ordering::Relaxed);
    post(&old).await.expect("200", "");
    *provider.key.lock().unwrap() = new_key();
    let new = provider.token(json!({}));
    for response in futures_util::future::join_all((0..20).map(|_| post(&new))).await {
        response.expect("200", "");
    }
    assert_eq!(
        provider.key_requests.load(Ordering::Relaxed),
        2,
        "concurrent logins share one fetch"
    );
    post(&old).await.expect("401", "not signed by a key");

    provider.is_down.store(true, Ordering::Relaxed);
    post(&old).await.expect("503", "");
    post(&new).await.expect("200", "");
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_ends_connections_with_an_error_but_keeps_an_http_subscription() {
    let provider = Provider::start().await;
    let app = provider.broker(RULES).await;
    let (url, lasting) = (&app.listen_urls()[0], bearer(&provider.token(json!({}))));
    let errors = Arc::new(Mutex::new(Vec::new()));
    let poll = "GET /api/message/t?clientId=c&readTimeout=";
    // On a slow machine, a short-lived token can expire before all clients have logged in.
    for lifetime in [2, 4, 8, 16] {
        let token = provider.token(json!({ "exp": in_seconds(lifetime) }));
        let factory =
            ConnectionFactory::from_url(&format!("{}?jms.password={token}", openwire_url(&app)))
                .unwrap();
        let reported = Arc::clone(&errors);
        factory
            .set_exception_listener(move |error| reported.lock().unwrap().push(error.to_string()));
        let Ok(connection) = factory.create_connection().await else {
            continue;
        };
        let (mut stomp, mut http) = (Peer::open(url).await, Peer::open(url).await);
        if stomp
            .exchange(&format!("CONNECT\npasscode:{token}"), "")
            .await
            .first_line
            != "CONNECTED"
            || !http
                .http(&format!("{poll}1"), &[&bearer(&token)], "")
                .await
                .first_line
                .contains("204")
        {
            continue;
        }
        http.http(&format!("{poll}600000"), &[&bearer(&token)], "")
            .await
            .expect("401", "has expired");
        stomp
            .read()
            .await
            .expect("ERROR", "the access token has expired");
        wait_until("the connection closes", || !connection.is_open()).await;
        assert!(
            errors
                .lock()
                .unwrap()
                .iter()
                .any(|error| error.contains("the access token has expired"))
        );

        http.http("POST /api/message/t", &[&lasting], "kept")
            .await
            .expect("200", "");
        http.http(&format!("{poll}600000"), &[&lasting], "")
            .await
            .expect("200", "kept");
        return;
    }
    panic!("no token lasted long enough to log in");
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_sender_and_listener_renew_their_tokens_without_losing_messages() {
    let provider = Provider::start().await;
    let app = provider.broker(RULES).await;
    // The second token has already expired, as if its renewal were late. The third one lasts.
    let renewing = |url: &str, lifetime| {
        let (provider, calls) = (Arc::clone(&provider), Arc::new(AtomicU64::new(0)));
        let counted = Arc::clone(&calls);
        let factory = ConnectionFactory::from_url(url)
            .unwrap()
            .with_password_source(move || {
                let seconds = match counted.fetch_add(1, Ordering::Relaxed) {
                    0 => lifetime,
                    1 => -1,
                    _ => 3600,
                };
                std::future::ready(Ok::<_, String>(
                    provider.token(json!({ "exp": in_seconds(seconds) })),
                ))
            });
        (factory, calls)
    };
    let received = Arc::new(Mutex::new(BTreeSet::new()));
    for lifetime in [2, 4, 8, 16] {
        let (sender, sender_calls) =
            renewing(&format!("failover:({})", openwire_url(&app)), lifetime);
        let (receiver, receiver_calls) = renewing(&openwire_url(&app), lifetime);
        let Ok(connection) = sender.create_connection().await else {
            continue;
        };
        let texts = Arc::clone(&received);
        let listener = ListenerDef::new("collect", move |message: Message| {
            texts.lock().unwrap().insert(text(&message).to_owned());
            async {}
        });
        let builder = Application::without_config().connection_factory("default", receiver);
        let Ok(_client) = builder.listeners([listener.queue("q")]).start().await else {
            continue;
        };
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let mut sent = 0;
        or_timeout(async {
            while [&sender_calls, &receiver_calls]
                .iter()
                .any(|calls| calls.load(Ordering::Relaxed) < 3)
            {
                send_text(&session, &queue("q"), &sent.to_string()).await;
                sent += 1;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        send_text(&session, &queue("q"), "last").await;
        wait_until("every message arrives", || {
            received.lock().unwrap().len() == sent + 1
        })
        .await;
        return;
    }
    panic!("no token lasted long enough to log in");
}

#[tokio::test(flavor = "multi_thread")]
async fn password_file_is_read_for_each_connection() {
    let provider = Provider::start().await;
    let (app, path) = (provider.broker(RULES).await, provider.files.path("token"));
    let url = openwire_url(&app);
    let keys = format!("[connection_factories.remote]\nurl = '{url}'\npassword_file = '{path}'");
    let client = admin_application(&keys).start().await.unwrap();
    let factory = client.bean::<ConnectionFactory>("remote").unwrap();
    let error = async || factory.create_connection().await.unwrap_err().to_string();
    assert!(error().await.contains("cannot read"));
    std::fs::write(&path, "").unwrap();
    assert!(error().await.contains("is empty"));
    std::fs::write(&path, provider.token(json!({})) + "\n").unwrap();
    factory.create_connection().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_logs_in_on_every_protocol_and_supplies_groups() {
    let files = Certificates::generate();
    let (ca, valid) = (files.path("ca"), files.path("valid"));
    let config = format!(
        "listen = ['auto+ssl://127.0.0.1:0?needClientAuth=false']\n{RULES}\nmonitor_groups = ['cert:ops']
         tls = {{ certificate = '{valid}', client_ca = '{ca}', certificate_login = true }}"
    );
    let app = admin_application(&config)
        .set("broker.admin", "https://127.0.0.1:0")
        .start()
        .await
        .unwrap();
    let (url, admin_url) = (&app.listen_urls()[0], app.admin_url().unwrap());
    let stream = async |url: &str, name: Option<&str>| {
        let certificate = name.map(|name| files.path(name).into());
        let tls = TlsFiles {
            ca: Some(ca.as_str().into()),
            certificate,
            private_key: None,
        };
        corriere_broker_net::tls::connect(socket(url).await, "127.0.0.1", tls)
            .await
            .unwrap()
    };

    for (name, options, expected) in [
        ("shop", "", "cert:shop"),
        (
            "workload",
            "",
            "user `cert:billing.example` has no read permission",
        ),
        (
            "shop",
            "&jms.userName=ada&jms.password=secret",
            "user `ada` has no read permission",
        ),
        (
            "shop",
            "&jms.userName=ada&jms.password=wrong",
            "password is invalid",
        ),
        ("untrusted", "", "UnknownCA"),
    ] {
        let options = format!("tls.ca={ca}&tls.certificate={}{options}", files.path(name));
        let outcome = openwire_sender(&app, &options).await;
        assert!(outcome.contains(expected), "{options}: {outcome}");
    }
    for (name, frame, status) in [(Some("shop"), "CONNECTED", "200"), (None, "ERROR", "401")] {
        Peer::new(stream(url, name).await)
            .exchange("CONNECT", "")
            .await
            .expect(frame, "");
        assert!(
            websocket_connect(stream(url, name).await, "")
                .await
                .starts_with(frame)
        );
        assert_eq!(
            passes_sasl(Peer::new(stream(url, name).await), "EXTERNAL", "").await,
            name.is_some()
        );
        let mut http = Peer::new(stream(url, name).await);
        http.http("POST /api/message/q?type=queue", &[], "")
            .await
            .expect(status, "");
        http.http("GET /api/message/q?type=queue", &[], "")
            .await
            .expect(status, "");
        let mut admin = Peer::new(stream(&admin_url, name).await);
        admin
            .http("GET /api/v1/connections", &[], "")
            .await
            .expect(status, "");
    }
    assert!(
        !passes_sasl(
            Peer::new(stream(url, Some("shop")).await),
            "EXTERNAL",
            "ada"
        )
        .await
    );
}

#[tokio::test]
async fn directory_outage_is_not_a_failed_login_and_does_not_affect_local_users() {
    // A server that closes each connection.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ldap = format!(
        "ldap = {{ url = 'ldap://{}', user_base = 'o=x' }}",
        listener.local_addr().unwrap()
    );
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let app = admin_application(&format!("listen = ['auto://127.0.0.1:0']\n{RULES}\n{ldap}"))
        .start()
        .await
        .unwrap();
    let url = &app.listen_urls()[0];
    let connect = async |headers| {
        Peer::open(url)
            .await
            .exchange(&format!("CONNECT\n{headers}"), "")
            .await
    };
    for _ in 0..15 {
        connect("login:bob\npasscode:secret")
            .await
            .expect("ERROR", "cannot query the LDAP directory");
    }

    // These never reach the directory.
    for headers in [
        "login:bob",
        "login:b*\npasscode:secret",
        "login:ada\npasscode:wrong",
    ] {
        connect(headers)
            .await
            .expect("ERROR", "password is invalid");
    }
    connect("login:ada\npasscode:secret")
        .await
        .expect("CONNECTED", "");
}

#[test]
fn unsafe_or_incomplete_login_settings_fail_validation() {
    let check = |keys: &str| {
        let document = Document::from_text("config.toml", &format!("[broker]\n{keys}")).unwrap();
        Application::from_document(document).listeners([]).check()
    };
    let ldap = "ldap.url = 'ldaps://ldap.example'\nldap.user_base = 'o=x'";
    for (keys, expected) in [
        (
            "oidc = { issuer = 'http://id.example', audience = 'mq' }",
            "must be an `https://` URL",
        ),
        (
            "oidc.issuer = 'https://id.example'",
            "`audience` is missing",
        ),
        (
            &format!("{ldap}\nldap.bind_dn = 'cn=mq'"),
            "`bind_password` is missing",
        ),
        (
            &format!("{ldap}\nldap.user_filter = '(uid=ada)'"),
            "`user_filter` must be",
        ),
        (
            &format!("{ldap}\nadmin_groups = ['operators']"),
            "must start with the prefix",
        ),
        (
            "tls = { certificate = 'broker.pem', certificate_login = true }",
            "requires `client_ca`",
        ),
        (
            "[connection_factories.a]\nurl = 'tcp://h:1'\npassword = 'x'\npassword_file = 'y'",
            "only one of",
        ),
    ] {
        let error = check(keys).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    // External users are enough to listen on any address and to have rules.
    let keys = format!(
        "listen = ['tcp://0.0.0.0:0']\npermissions.all.queue = '>'\n{ldap}
         ldap.bind_dn = 'cn=mq'\nldap.bind_password = 'hunter2'"
    );
    let report = check(&keys).unwrap();
    assert!(!format!("{report} {report:?}").contains("hunter2"));
}
