//! Tests discovery, `peer:` URLs and the broker lists of failover clients. Multicast stays inside a
//! network namespace that the test creates.

use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{TcpListener, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::observability::HealthStatus;
use corriere::observability::ManagementAccess;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Session};
use corriere_tests::application_helpers::start_application;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use corriere_tests::process::KillOnDrop;
use corriere_tests::{http_client, java, network_namespace};

/// Passes the arguments of `java` to the copy of the test in the namespace, one per line, because
/// compiling the classes again would delete those that other tests are using.
const JAVA_VARIABLE: &str = "CORRIERE_TEST_DISCOVERY_JAVA";
/// The other broker that ActiveMQ lists.
const LISTED_URL: &str = "tcp://127.0.0.1:5";

async fn open_session(factory: &ConnectionFactory) -> Session {
    let connection = or_timeout(factory.create_connection()).await.unwrap();
    connection.start().unwrap();
    or_timeout(connection.create_session(AcknowledgeMode::Auto))
        .await
        .unwrap()
}

fn factory(url: &str) -> ConnectionFactory {
    ConnectionFactory::from_url(url).unwrap()
}

async fn assert_receives(session: &Session, name: &str, expected: &str) {
    let consumer = session.create_consumer(&queue(name)).await.unwrap();
    assert_eq!(text(next(&consumer).await.message()), expected);
}

async fn wait_until_listed(factory: &ConnectionFactory, url: &str) {
    wait_until("the list of brokers", || {
        factory.broker_factories().iter().any(|it| it.url() == url)
    })
    .await;
}

/// Starts the broker `name`, and a second broker that has a bridge to it and lists it. Returns
/// the second broker first, as soon as it lists the other.
async fn start_network(name: &str) -> (Application, Application) {
    let listen = "listen = ['tcp://127.0.0.1:0']";
    let milan = Box::pin(start_application(&format!(
        "[broker]\nname = '{name}'\n{listen}"
    )))
    .await;
    let milan_url = milan.listen_urls().remove(0);
    let rome = Box::pin(start_application(&format!(
        "[broker]\nname = '{name}-lister'\n{listen}\nupdate_cluster_clients = true\n\
         bridges.{name}.url = '{milan_url}'"
    )))
    .await;
    let client = factory(&failover_url(&rome));
    let connection = or_timeout(client.create_connection()).await.unwrap();
    wait_until_listed(&client, &milan_url).await;
    connection.close().await.unwrap();
    (rome, milan)
}

fn failover_url(broker: &Application) -> String {
    format!("failover:({})", broker.listen_urls()[0])
}

#[tokio::test]
async fn failover_client_moves_to_a_broker_that_it_has_learned_of() {
    let (rome, milan) = Box::pin(start_network("listed")).await;
    let client = factory(&failover_url(&rome));
    let session = open_session(&client).await;
    wait_until_listed(&client, &milan.listen_urls()[0]).await;

    _ = Box::pin(rome.stop()).await;
    send_text(&session, &queue("orders"), "moved").await;
    assert_receives(
        &open_session(&factory("vm://listed")).await,
        "orders",
        "moved",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ's client"]
async fn java_failover_client_moves_to_a_broker_that_it_has_learned_of() {
    let (rome, _milan) = Box::pin(start_network("listed-for-java")).await;
    // The bridge leads only from the first broker to the second, so the client must move to get
    // this.
    send_text(
        &open_session(&factory("vm://listed-for-java")).await,
        &queue("orders"),
        "moved",
    )
    .await;
    let mut command = java::command("ReceiveOne", &[failover_url(&rome).as_str(), "orders"]);
    let mut process = KillOnDrop(java::start(command.stdout(Stdio::piped())));
    let mut lines = BufReader::new(process.0.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert_eq!(lines.next().as_deref(), Some("waiting"));
    _ = Box::pin(rome.stop()).await;
    assert_eq!(lines.next().as_deref(), Some("received moved"));
}

/// The broker that a bridge's target lists could be anybody else, even the bridge's source.
#[tokio::test]
async fn bridge_does_not_move_to_a_listed_broker() {
    let (rome, milan) = Box::pin(start_network("listed-for-bridge")).await;
    // With one attempt, a failover connection gives up when it has tried each broker that it knows.
    let turin = Box::pin(start_application(&format!(
        "[broker]\nname = 'list-ignorer'\nbridges.rome.url = '{}?maxReconnectAttempts=1'",
        failover_url(&rome)
    )))
    .await;
    let health = || turin.health().liveness().components["bridges.rome.outbound"].clone();
    wait_until("a healthy bridge", || health().status == HealthStatus::Up).await;
    _ = Box::pin(rome.stop()).await;
    wait_until("the bridge has given up", || {
        format!("{:?}", health()).contains("gave up")
    })
    .await;
    drop(milan);
}

#[test]
#[ignore = "needs Java, ActiveMQ and network namespaces"]
fn brokers_clients_and_peers_find_each_other() {
    if !network_namespace::is_inside() {
        let program = java::command("Discovery", &[LISTED_URL]);
        let arguments: Vec<_> = program
            .get_args()
            .map(|argument| argument.to_str().unwrap())
            .collect();
        let name = "discovery::brokers_clients_and_peers_find_each_other";
        return network_namespace::run_test(name, &[(JAVA_VARIABLE, &arguments.join("\n"))]);
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(Box::pin(java_and_rust_find_each_other(
        &std::env::var(JAVA_VARIABLE).unwrap(),
    )));
    runtime.block_on(Box::pin(peers_exchange_messages()));
    runtime.block_on(Box::pin(forged_announcements_get_no_credentials()));
}

async fn java_and_rust_find_each_other(java_arguments: &str) {
    let _rome = Box::pin(start_application(
        "[broker]\nname = 'rome'\nlisten = ['tcp://0.0.0.0:0']\nallow_anonymous = true\n\
         discovery = 'multicast://default?group=corriere'\n\
         bridges.legacy.url = 'discovery:(multicast://default?group=activemq)'",
    ))
    .await;
    let mut command = Command::new("java");
    command
        .args(java_arguments.lines())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut process = KillOnDrop(java::start(&mut command));
    let local = open_session(&factory("vm://rome")).await;
    assert_receives(&local, "found", "from Java").await;
    assert!(
        BufReader::new(process.0.stdout.take().unwrap())
            .lines()
            .any(|line| line.unwrap() == "sent")
    );

    // The message crosses a discovered bridge to a client that has discovered ActiveMQ.
    let remote = open_session(&factory("discovery:(multicast://default?group=activemq)")).await;
    send_text(&local, &queue("bridged"), "from Rust").await;
    assert_receives(&remote, "bridged", "from Rust").await;

    let client = factory("failover:(tcp://localhost:61616)");
    let _session = open_session(&client).await;
    wait_until_listed(&client, LISTED_URL).await;
}

async fn start_peer(name: &str) -> (Application, Session) {
    let config = format!(
        "broker.allow_anonymous = true\nconnection_factories.default.url = 'peer://shop/{name}'\n\
         management.listen = '127.0.0.1:0'"
    );
    let application = Box::pin(start_application(&config)).await;
    let session = open_session(&application.bean::<ConnectionFactory>("default").unwrap()).await;
    (application, session)
}

async fn peers_exchange_messages() {
    let (till, at_till) = start_peer("till").await;
    send_text(
        &at_till,
        &queue("orders"),
        "sent before the other peer started",
    )
    .await;
    let (kitchen, in_kitchen) = start_peer("kitchen").await;
    assert_receives(&in_kitchen, "orders", "sent before the other peer started").await;
    send_text(&in_kitchen, &queue("meals"), "ready").await;
    assert_receives(&at_till, "meals", "ready").await;

    let bridge = || {
        till.health()
            .liveness()
            .components
            .get("bridges.peers.kitchen.outbound")
            .map(|it| it.status)
    };
    wait_until("a healthy bridge", || bridge() == Some(HealthStatus::Up)).await;
    _ = Box::pin(kitchen.stop()).await;
    wait_until("the removal of the bridge", || bridge().is_none()).await;

    // The counters keep what a removed bridge has forwarded.
    let management = till.management_url().unwrap();
    let (_, metrics) = http_client::get(management.trim_start_matches("http://"), "/metrics");
    for line in [
        r#"corriere_bridge_up{bridge="peers"} 0"#,
        r#"corriere_bridge_forwarded_total{bridge="peers"} 1"#,
    ] {
        assert!(
            metrics.lines().any(|it| it == line),
            "expected {line} in {metrics}"
        );
    }
}

async fn forged_announcements_get_no_credentials() {
    let trap = TcpListener::bind("127.0.0.1:0").unwrap();
    trap.set_nonblocking(true).unwrap();
    let forged = format!(
        "secure.ActiveMQ-4.alive.%thief%tcp://{}",
        trap.local_addr().unwrap()
    );
    let forger = tokio::spawn(async move {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        loop {
            for datagram in [
                forged.as_bytes(),
                b"secure.ActiveMQ-4.alive.%",
                b"",
                &[0xff; 1_400],
            ] {
                _ = socket.send_to(datagram, "239.255.2.3:6155");
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let certificates = Certificates::generate();
    let url = "discovery:(multicast://default?group=secure)";
    let error = factory(url)
        .with_credentials("shop", "secret")
        .create_connection()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("requires `tls.ca`"), "{error}");

    let secure_url = format!(
        "{url}?tls.ca={}&jms.userName=shop&jms.password=secret",
        certificates.path("ca")
    );
    let once = factory(&format!("{secure_url}&startupMaxReconnectAttempts=1"));
    let error = or_timeout(once.create_connection()).await.unwrap_err();
    assert!(
        error.to_string().contains("no broker has announced"),
        "{error}"
    );

    let _broker = Box::pin(start_application(&format!(
        "[broker]\nname = 'secure'\nlisten = ['ssl://127.0.0.1:0']\ntls.certificate = '{}'\n\
         users.shop.password = 'secret'\ndiscovery = 'multicast://default?group=secure'",
        certificates.path("valid")
    )))
    .await;
    or_timeout(factory(&secure_url).create_connection())
        .await
        .unwrap();
    assert_eq!(trap.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    forger.abort();
}
