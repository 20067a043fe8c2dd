//! TLS, logins and outages.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use crate::partitions::fill;
use crate::support::fixture::Kafka;
use crate::support::{
    SERVER, connect, create_topics, next_text, or_timeout, problem, queue, send, start, url,
    wait_for_lag, wait_until,
};

/// The keys of the requests that go to a group's coordinator, other than the one that finds it.
const GROUP_REQUESTS: [i16; 6] = [8, 9, 11, HEARTBEAT, 13, 14];
const HEARTBEAT: i16 = 12;
const LIST_OFFSETS: i16 = 2;

/// The node advertises only one port for a proxy.
static PROXY_PORT: Mutex<()> = Mutex::const_new(());

#[derive(Default)]
struct ProxyState {
    /// Whether a request to a coordinator ends its connection.
    hides_coordinator: AtomicBool,
    has_seen_heartbeat: AtomicBool,
    offset_queries: AtomicU32,
    /// The time for which each request is delayed.
    latency: Duration,
}

async fn start_proxy(state: Arc<ProxyState>) -> JoinHandle<()> {
    let socket = TcpListener::bind(("127.0.0.1", SERVER.proxy_port))
        .await
        .unwrap();
    tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = socket.accept().await {
            connections.spawn(relay(client, Arc::clone(&state)));
        }
    })
}

async fn relay(mut client: TcpStream, state: Arc<ProxyState>) -> io::Result<()> {
    let mut node = TcpStream::connect(("127.0.0.1", SERVER.proxied_port)).await?;
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) =
        (client.split(), node.split());
    let requests = async {
        loop {
            let length = from_client.read_u32().await?;
            let mut request = vec![0; length as usize];
            from_client.read_exact(&mut request).await?;
            let key = i16::from_be_bytes([request[0], request[1]]);
            state
                .has_seen_heartbeat
                .fetch_or(key == HEARTBEAT, Ordering::Relaxed);
            if GROUP_REQUESTS.contains(&key) && state.hides_coordinator.load(Ordering::Relaxed) {
                return io::Result::Ok(());
            }
            state
                .offset_queries
                .fetch_add(u32::from(key == LIST_OFFSETS), Ordering::Relaxed);
            tokio::time::sleep(state.latency).await;
            to_node
                .write_all(&[&length.to_be_bytes()[..], &request].concat())
                .await?;
        }
    };
    tokio::select! {
        result = requests => result,
        result = tokio::io::copy(&mut from_node, &mut to_client) => result.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn client_logs_in_over_tls_and_explains_a_refusal() {
    let ca = SERVER.certificates.path("ca");
    let valid = SERVER.certificates.path("valid");
    let url = format!(
        "kafka+ssl://127.0.0.1:{}?tls.certificate={valid}&jms.userName=shop",
        SERVER.secure_port
    );
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let url = format!("{url}&tls.ca={ca}&kafka.sasl.mechanism={mechanism}");
        let session = connect(&format!("{url}&jms.password=secret"))
            .await
            .unwrap();
        send(&session, mechanism, "m").await.unwrap();
        assert_eq!(
            next_text(&session.create_consumer(&queue(mechanism)).await.unwrap()).await,
            "m"
        );

        let error = connect(&format!("{url}&jms.password=wrong"))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("access denied"), "{error}");
    }
    let error = connect(&format!("{url}&jms.password=secret"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("certificate verify failed"), "{error}");
}

/// Readiness depends on this, because a listener is ready only while its connection is open.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask release-check slow`"]
async fn idle_connection_ends_when_the_cluster_is_unreachable() {
    let _turn = PROXY_PORT.lock().await;
    let proxy = start_proxy(Arc::default()).await;
    let url = format!("kafka://127.0.0.1:{}", SERVER.proxy_port);
    let connection = connect(&url).await.unwrap().connection();
    proxy.abort();
    wait_until("the connection has ended", || !connection.is_open()).await;
    let error = connect(&url).await.unwrap_err().to_string();
    assert!(error.contains("Connection refused"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask release-check slow`"]
async fn offsets_of_a_distant_topic_are_not_queried_one_partition_at_a_time() {
    create_topics(&["distant"], 128).await;
    fill(
        "distant",
        127,
        (0..3).map(|number| ("key".to_owned(), number)),
    );
    let _turn = PROXY_PORT.lock().await;
    let state = Arc::new(ProxyState {
        latency: Duration::from_millis(80),
        ..ProxyState::default()
    });
    let proxy = start_proxy(Arc::clone(&state)).await;

    let proxied = url("").replace(
        &SERVER.kafka.servers(),
        &format!("127.0.0.1:{}", SERVER.proxy_port),
    );
    let listener = ListenerDef::new("distant", async |_: u32| std::future::pending::<()>().await);
    let app = start(
        &proxied,
        listener.queue("distant").set("shutdown_timeout", "10ms"),
    )
    .await;
    wait_until("the handler runs", || {
        app.listener_registry()
            .get("distant")
            .unwrap()
            .status()
            .busy
            == 1
    })
    .await;
    // The lag comes from the survey that also proves the listener's health.
    wait_for_lag("distant", 3).await;
    let queries = state.offset_queries.load(Ordering::Relaxed);
    assert!(queries < 128, "{queries} queries");
    wait_until("the listener is up", || problem(&app, "distant").is_none()).await;

    or_timeout(app.stop()).await;
    proxy.abort();
    _ = proxy.await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask release-check slow`"]
async fn standby_is_down_while_its_coordinator_is_lost_and_takes_over_afterwards() {
    let _turn = PROXY_PORT.lock().await;
    let state = Arc::<ProxyState>::default();
    let proxy = start_proxy(Arc::clone(&state)).await;
    let listener = ListenerDef::new("standby", async |_: u32| {}).queue("standby");
    let handled = |app: &Application| {
        app.listener_registry()
            .get("standby")
            .unwrap()
            .status()
            .handled
    };
    let session = connect(&url("")).await.unwrap();
    let owner = start(&url(""), listener.clone()).await;
    send(&session, "standby", "1").await.unwrap();
    wait_until("the owner has the partition", || handled(&owner) == 1).await;

    let proxied = url("").replace(
        &SERVER.kafka.servers(),
        &format!("127.0.0.1:{}", SERVER.proxy_port),
    );
    let standby = start(&proxied, listener).await;
    wait_until("the standby has joined", || {
        state.has_seen_heartbeat.load(Ordering::Relaxed)
    })
    .await;
    wait_until("the standby is up", || {
        problem(&standby, "standby").is_none()
    })
    .await;

    state.hides_coordinator.store(true, Ordering::Relaxed);
    let names_coordinator = |reason: String| reason.contains("the coordinator of the group");
    wait_until("the standby is down", || {
        problem(&standby, "standby").is_some_and(names_coordinator)
    })
    .await;
    state.hides_coordinator.store(false, Ordering::Relaxed);
    wait_until("the standby is up again", || {
        problem(&standby, "standby").is_none()
    })
    .await;

    or_timeout(owner.stop()).await;
    send(&session, "standby", "2").await.unwrap();
    wait_until("the standby has taken over", || handled(&standby) >= 1).await;
    or_timeout(standby.stop()).await;
    proxy.abort();
    _ = proxy.await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a Kafka of its own; run `cargo xtask release-check slow`"]
async fn idle_listener_is_healthy_until_the_cluster_freezes_and_resumes_afterwards() {
    static HANDLED: AtomicU32 = AtomicU32::new(0);
    let kafka = Kafka::start(1, &std::env::temp_dir(), "");
    let count = async |_: u32| _ = HANDLED.fetch_add(1, Ordering::Relaxed);
    let url = format!("{}?kafka.partitions=3", kafka.url());
    let app = start(&url, ListenerDef::new("thawed", count).queue("thawed")).await;
    let is_down = || {
        app.listener_registry()
            .get("thawed")
            .unwrap()
            .status()
            .connection_error
            .is_some()
    };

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
            message
                .set_property("JMSXGroupID", key.to_string())
                .unwrap();
            session
                .send(
                    &queue("thawed"),
                    &message,
                    &corriere_core::SendOptions::default(),
                )
                .await
                .unwrap();
        }
        wait_until("the listener has resumed", || {
            HANDLED.load(Ordering::Relaxed) >= 10 * round
        })
        .await;
        wait_until("the listener is up", || !is_down()).await;
    }
    or_timeout(app.stop()).await;
}
