//! XMPP on the wire: STARTTLS, logins, and rooms as topics.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::Stream;
use corriere_core::provider::{AcknowledgeMode, TlsFiles};
use corriere_core::{Destination, Message, SendOptions, Value};
use corriere_tests::application_helpers::start_application;
use corriere_tests::broker_helpers::vm_connection;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{next, or_timeout, send_text, text, wait_until};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

pub(crate) const HEADER: &str = "<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' \
                      to='shop' version='1.0'>";
const STARTTLS: &str = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
pub(crate) const PING: &str = "<iq type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>";
pub(crate) const PONG: &str = "<iq type='result' id='p'></iq>";
const END: &str = "</stream:stream>";

async fn start(name: &str, keys: &str) -> Application {
    Box::pin(start_with_scheme("xmpp", name, keys)).await
}

async fn start_with_scheme(scheme: &str, name: &str, keys: &str) -> Application {
    let config = format!(
        "[broker]\nname = '{name}'\nlisten = ['{scheme}://127.0.0.1:0']\n\
         users.ann.password = 'secret'\nusers.bob.password = 'secret'\n\
         permissions.lobby = {{ topic = 'lobby', read = ['*'], write = ['*'] }}\n\
         permissions.bob = {{ topic = 'bob', read = ['*'], write = ['*'] }}\n{keys}"
    );
    start_application(&config).await
}

fn auth(user: &str, password: &str) -> String {
    let credentials = BASE64_STANDARD.encode(format!("\0{user}\0{password}"));
    format!("<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{credentials}</auth>")
}

pub(crate) fn join(room: &str) -> String {
    format!(
        "<presence to='{room}@shop/boss'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    )
}

pub(crate) fn message(to: &str, body: &str) -> String {
    format!("<message type='groupchat' id='m' to='{to}'><body>{body}</body></message>")
}

#[track_caller]
fn assert_contains(response: &str, expected: &str) {
    assert!(
        response.contains(expected),
        "expected {expected} in {response}"
    );
}

struct Peer<S>(S);

impl Peer<TcpStream> {
    async fn open(app: &Application) -> Self {
        Self(
            TcpStream::connect(app.listen_urls()[0].split_once("://").unwrap().1)
                .await
                .unwrap(),
        )
    }

    async fn start_tls(mut self, files: TlsFiles) -> Peer<Stream> {
        self.exchange(
            &format!("{HEADER}{STARTTLS}"),
            "<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>",
        )
        .await;
        Peer(
            corriere_broker_net::tls::connect(self.0, "127.0.0.1", files)
                .await
                .unwrap(),
        )
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Peer<S> {
    /// Sends `request`, and returns the input up to and including `end`.
    async fn exchange(&mut self, request: &str, end: &str) -> String {
        self.0.write_all(request.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
        let mut input = Vec::new();
        while !input.ends_with(end.as_bytes()) {
            match or_timeout(self.0.read_u8()).await {
                Ok(byte) => input.push(byte),
                Err(error) => panic!("expected {end} after {}: {error}", input.escape_ascii()),
            }
        }
        String::from_utf8(input).unwrap()
    }

    async fn log_in(mut self, user: &str) -> Self {
        self.exchange(&format!("{HEADER}{}", auth(user, "secret")), "<success")
            .await;
        let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>r</resource></bind></iq>";
        self.exchange(
            &format!("{HEADER}{bind}"),
            &format!("<jid>{user}@shop/r</jid></bind></iq>"),
        )
        .await;
        self
    }
}

#[tokio::test]
async fn room_is_a_topic_in_both_directions() {
    let app = start("xmpp-room", "").await;
    let (broker, lobby) = (app.broker().unwrap(), Destination::topic("lobby").unwrap());
    let connection = vm_connection(broker, "").await;
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&lobby).await.unwrap();
    let mut ann = Peer::open(&app).await.log_in("ann").await;
    let joined = ann.exchange(&join("lobby"), "<subject/></message>").await;
    assert_contains(&joined, "<presence from='lobby@shop/ann'");
    assert_contains(&joined, "<status code='110'/><status code='210'/>");

    assert_eq!(
        ann.exchange(&message("lobby@shop", "1 &lt; 2"), "</message>")
            .await,
        "<message type='groupchat' from='lobby@shop/ann' to='ann@shop/r' id='m'><body>1 &lt; 2</body></message>"
    );
    let delivery = next(&consumer).await;
    assert_eq!(text(delivery.message()), "1 < 2");
    for (name, value) in [
        ("JMSXUserID", "ann"),
        ("XMPPFrom", "ann@shop/r"),
        ("XMPPTo", "lobby@shop"),
    ] {
        assert_eq!(
            delivery.message().properties().get(name),
            Some(&Value::String(value.into()))
        );
    }

    let mut forged = Message::from_text("</body>\0");
    forged.set_property("XMPPFrom", "bob@shop/r").unwrap();
    for message in [Message::from_bytes(vec![0xff_u8]), forged] {
        session
            .send(&lobby, &message, &SendOptions::default())
            .await
            .unwrap();
    }
    assert_eq!(
        ann.exchange("", "</message>").await,
        "<message type='groupchat' from='lobby@shop/xmpp-room' to='ann@shop/r'><body>&lt;/body&gt;\u{fffd}</body></message>"
    );

    // These exceed the prefetch window, so they arrive only if the acceptor acknowledges.
    for number in 0..250 {
        send_text(&session, &lobby, &number.to_string()).await;
    }
    assert_eq!(
        ann.exchange("", "<body>249</body></message>")
            .await
            .matches("<body>")
            .count(),
        250
    );

    let left = ann
        .exchange(
            "<presence type='unavailable' to='lobby@shop/ann'/>",
            "</presence>",
        )
        .await;
    assert_contains(&left, "<presence type='unavailable' from='lobby@shop/ann'");
    wait_until("only the JMS consumer remains", || {
        broker.consumers().len() == 1
    })
    .await;
    assert_eq!(ann.exchange(END, END).await, END);
}

#[tokio::test]
async fn message_to_a_user_arrives_as_a_chat_even_if_its_sender_disconnects() {
    let app = start("xmpp-chat", "").await;
    let mut bob = Peer::open(&app).await.log_in("bob").await;
    assert_eq!(
        bob.exchange(&format!("<presence/>{PING}"), PONG).await,
        PONG
    );
    let mut ann = Peer::open(&app).await.log_in("ann").await;
    ann.exchange(&message("bob@shop", "hi"), "").await;
    drop(ann);
    assert_eq!(
        bob.exchange("", "</message>").await,
        "<message type='chat' from='ann@shop' to='bob@shop/r' id='m'><body>hi</body></message>"
    );
}

#[tokio::test]
async fn rejected_stanza_is_answered_before_a_later_ping_and_leaves_the_stream_open() {
    let app = start("xmpp-rejections", "").await;
    let mut ann = Peer::open(&app).await.log_in("ann").await;
    for (request, condition) in [
        (join("payroll"), "<forbidden "),
        (message("payroll@shop", "x"), "<forbidden "),
        (join("*"), "<jid-malformed "),
        (message("lobby@elsewhere", "x"), "<remote-server-not-found "),
        (
            message("lobby@shop/bob", "private"),
            "<feature-not-implemented ",
        ),
        (
            "<iq type='get' id='v'><vCard xmlns='vcard-temp'/></iq>".to_owned(),
            "<service-unavailable ",
        ),
    ] {
        assert_contains(
            &ann.exchange(&format!("{request}{PING}"), PONG).await,
            condition,
        );
    }
}

#[tokio::test]
async fn nothing_is_accepted_before_a_valid_login() {
    let app = start("xmpp-login", "").await;
    for (request, expected) in [
        (
            format!("{HEADER}{}", message("lobby@shop", "x")),
            "<stream:error><not-authorized ",
        ),
        (
            format!("{HEADER}{}", auth("ann", "wrong").repeat(3)),
            "<not-authorized/>",
        ),
        (
            format!("{HEADER}<auth>{}", "x".repeat(70_000)),
            "exceeds 65536 bytes",
        ),
        (
            format!("<!DOCTYPE a [<!ENTITY b 'c'>]>{HEADER}"),
            "<restricted-xml ",
        ),
    ] {
        assert_contains(
            &Peer::open(&app).await.exchange(&request, END).await,
            expected,
        );
    }
}

#[tokio::test]
async fn starttls_is_required_and_accepts_no_unencrypted_input() {
    let files = Certificates::generate();
    let (certificate, ca) = (files.path("valid"), files.path("ca"));
    let app = start(
        "xmpp-tls",
        &format!("tls = {{ certificate = '{certificate}', client_ca = '{ca}' }}"),
    )
    .await;
    let login = auth("ann", "secret");
    let refused = Peer::open(&app)
        .await
        .exchange(&format!("{HEADER}{login}"), END)
        .await;
    assert_contains(&refused, "STARTTLS is required");
    assert!(!refused.contains("PLAIN"), "{refused}");

    let mut injecting = Peer::open(&app).await;
    injecting.exchange(HEADER, "</stream:features>").await;
    assert_contains(
        &injecting
            .exchange(&format!("{STARTTLS}{HEADER}{login}"), END)
            .await,
        "data follows STARTTLS",
    );

    // As on every TLS listener, a client CA makes client certificates mandatory.
    let trusting = TlsFiles {
        ca: Some(ca.into()),
        ..TlsFiles::default()
    };
    let mut uncertified = Peer::open(&app).await.start_tls(trusting.clone()).await;
    assert!(or_timeout(uncertified.0.read_u8()).await.is_err());

    let certified = TlsFiles {
        certificate: Some(certificate.into()),
        ..trusting
    };
    let mut ann = Peer::open(&app)
        .await
        .start_tls(certified)
        .await
        .log_in("ann")
        .await;
    assert_eq!(ann.exchange(PING, PONG).await, PONG);
}

#[tokio::test]
async fn direct_tls_needs_no_starttls_and_offers_no_login_without_tls() {
    let files = Certificates::generate();
    let keys = format!("tls.certificate = '{}'", files.path("valid"));
    let app = Box::pin(start_with_scheme("xmpp+ssl", "xmpp-direct-tls", &keys)).await;
    let mut plain = Peer::open(&app).await;
    plain.exchange(HEADER, "").await;
    let mut response = Vec::new();
    // The broker may reset the connection.
    _ = or_timeout(plain.0.read_to_end(&mut response)).await;
    assert!(
        !String::from_utf8_lossy(&response).contains("stream"),
        "{response:?}"
    );

    let trusting = TlsFiles {
        ca: Some(files.path("ca").into()),
        ..TlsFiles::default()
    };
    let stream = corriere_broker_net::tls::connect(Peer::open(&app).await.0, "127.0.0.1", trusting)
        .await
        .unwrap();
    let mut ann = Peer(stream).log_in("ann").await;
    assert_eq!(ann.exchange(PING, PONG).await, PONG);
}

#[tokio::test]
async fn blocked_sends_delay_a_ping_and_outlive_their_sender_but_its_rooms_do_not() {
    let app = start(
        "xmpp-blocked",
        "policies.bob = { topic = 'bob', max_messages = 1 }",
    )
    .await;
    let broker = app.broker().unwrap();
    let [lobby, full] = ["lobby", "bob"].map(|name| Destination::topic(name).unwrap());
    let connection = vm_connection(broker, "jms.clientID=archive").await;
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    session
        .create_durable_consumer(&full, "all")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    let blocked_sends = || {
        broker
            .status()
            .destinations
            .iter()
            .map(|it| it.blocked_sends)
            .sum::<usize>()
    };

    let mut ann = Peer::open(&app).await.log_in("ann").await;
    assert_eq!(
        ann.exchange(&format!("{}{PING}", message("bob@shop", "stored")), PONG)
            .await,
        PONG
    );
    let request = format!("{}{PING}{}", message("bob@shop", "blocked"), join("lobby"));
    let joined = ann.exchange(&request, "<subject/></message>").await;
    assert!(!joined.contains(PONG), "{joined}");

    // After this much, the broker stops reading. Only a failed write then reveals that the client
    // has gone.
    let large = "x".repeat(3 * 1024 * 1024);
    or_timeout(ann.exchange(&message("bob@shop", &large), "")).await;
    wait_until("two sends are blocked", || blocked_sends() == 2).await;
    drop(ann);
    or_timeout(Box::pin(async {
        while broker.consumers().iter().any(|it| it.destination == lobby) {
            send_text(&session, &lobby, "anybody there?").await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }))
    .await;

    let consumer = session.create_durable_consumer(&full, "all").await.unwrap();
    for expected in ["stored", "blocked", &large] {
        assert!(
            text(next(&consumer).await.message()) == expected,
            "expected {expected:.10}"
        );
    }
}
