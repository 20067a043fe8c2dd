//! Tests of quotas through the acceptor. The state machine's tests cover the accounting of each
//! resource.

use std::time::Duration;

use corriere::broker::BrokerAccess;
use corriere_activemq::structures::{SessionInfo, TransactionOperation};
use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, Destination, Message, Schedule, SendOptions, Session};
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::random::env_u64;

use super::*;

/// `guest` has no permissions.
const USERS: &str = "
listen = ['tcp://127.0.0.1:0']
users.guest = { password = 'hunter2' }
users.eve = { password = 'hunter2', groups = ['tenants'] }
users.ada = { password = 'hunter2', groups = ['staff'] }
permissions.queues = { queue = '>', read = ['tenants', 'staff'], write = ['tenants', 'staff'] }
permissions.topics = { topic = '>', read = ['tenants', 'staff'], write = ['tenants', 'staff'] }
";

async fn session_of(app: &Application, user: &str) -> Session {
    connect_as(app, user)
        .await
        .unwrap()
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap()
}

async fn schedule(session: &Session, to: &Destination) -> Result<(), JmsError> {
    let mut message = Message::from_text("x");
    Schedule::after(Duration::from_secs(1_000_000)).apply_to(&mut message);
    session
        .send(to, &message, &SendOptions::default())
        .await
        .map(drop)
}

#[track_caller]
fn assert_exceeds<T>(result: Result<T, JmsError>, setting: &str) {
    assert!(
        matches!(
            result,
            Err(JmsError::Provider(ProviderError::QuotaExceeded { .. }))
        ),
        "{:?}",
        result.err()
    );
    assert_fails(result, &format!("(`broker.quotas.{setting}`)"));
}

#[tokio::test]
async fn user_without_permissions_can_create_nothing() {
    let app = start("no-permissions", USERS).await;
    let (guest, eve) = (
        session_of(&app, "guest").await,
        session_of(&app, "eve").await,
    );
    let replies = eve.create_temporary_queue().await.unwrap();
    assert_fails(guest.create_temporary_queue().await, "has no permissions");
    assert_fails(guest.create_temporary_topic().await, "has no permissions");
    assert_fails(schedule(&guest, &replies).await, "has no permissions");
    assert_fails(
        guest
            .create_consumer(&Destination::topic("a.>").unwrap())
            .await,
        "no read permission",
    );
}

#[tokio::test]
async fn user_at_a_quota_does_not_affect_other_users() {
    let quotas = "quotas.groups.tenants = { consumers = 200, temporary_destinations = 1 }";
    let app = start("tenants", &format!("{USERS}{quotas}")).await;
    let (eve, ada) = (session_of(&app, "eve").await, session_of(&app, "ada").await);
    let pattern = Destination::topic(&format!("{}>", ".".repeat(1_000))).unwrap();
    let _held = (
        eve.create_consumer(&pattern).await.unwrap(),
        eve.create_temporary_queue().await.unwrap(),
    );
    assert_exceeds(
        eve.create_consumer(&pattern).await,
        "groups.tenants.consumers",
    );
    assert_exceeds(
        eve.create_temporary_queue().await,
        "groups.tenants.temporary_destinations",
    );
    ada.create_consumer(&pattern).await.unwrap();
    ada.create_temporary_queue().await.unwrap();
}

#[tokio::test]
async fn reconnecting_client_takes_over_the_quota_of_its_old_connection() {
    let app = start(
        "takeover-quota",
        &format!("{USERS}quotas = {{ connections = 1, sessions = 1 }}"),
    )
    .await;
    let (mut first, mut second, mut successor) =
        (peer(&app).await, peer(&app).await, peer(&app).await);
    first.request(login(&first, "eve")).await;
    let (class, reason) = second.expect_rejection(login(&second, "eve")).await;
    assert_eq!(class, "javax.jms.ResourceAllocationException");
    assert!(
        reason.contains("user `eve` uses 1 of 1 connections"),
        "{reason}"
    );
    successor.request(login(&first, "eve")).await;
}

#[tokio::test]
async fn each_connection_has_its_own_quotas_if_the_broker_has_no_users() {
    let app = start(
        "no-users",
        "listen = ['tcp://127.0.0.1:0']\nquotas.sessions = 1",
    )
    .await;
    let mut peers = [peer(&app).await, peer(&app).await];
    for peer in &mut peers {
        peer.open_connection().await;
        // The acceptor would confirm a repeated request if it had kept the rejected session or
        // transaction.
        for _ in 0..2 {
            let session = SessionInfo {
                session_id: peer.session_id(1),
                ..SessionInfo::default()
            };
            let (_, reason) = peer.expect_rejection(session).await;
            assert!(
                reason.contains("the connection uses 1 of 1 sessions"),
                "{reason}"
            );
            peer.expect_rejection(peer.transaction(1, TransactionOperation::Begin))
                .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_subscriptions_and_schedules_still_count_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let keys = format!(
        "{USERS}admin = '127.0.0.1:0'\ndata_directory = '{}'\nquotas = {{ durable_subscriptions = 2, schedules = 2 }}",
        directory.path().display()
    );
    let (topic, orders) = (Destination::topic("news").unwrap(), queue("orders"));
    let app = start("restart-quota", &keys).await;
    let eve = session_of(&app, "eve").await;
    eve.create_durable_consumer(&topic, "own").await.unwrap();
    eve.create_shared_durable_consumer(&topic, "shared")
        .await
        .unwrap();
    let replies = eve.create_temporary_queue().await.unwrap();
    schedule(&eve, &orders).await.unwrap();
    schedule(&eve, &replies).await.unwrap();
    drop(app.stop().await);

    let app = start("restart-quota", &keys).await;
    assert_eq!(app.broker().unwrap().schedules(), [(orders.clone(), 1)]);
    let (eve, ada) = (session_of(&app, "eve").await, session_of(&app, "ada").await);
    assert_exceeds(
        eve.create_durable_consumer(&topic, "third").await,
        "durable_subscriptions",
    );
    ada.create_durable_consumer(&topic, "own").await.unwrap();

    let admin = AdminClient::new(&app).as_user("eve", PASSWORD);
    let expected =
        serde_json::json!({ "user": "eve", "resource": "schedules", "used": 1, "limit": 2 });
    wait_until("the schedule is charged", || {
        admin.get("quotas").as_array().unwrap().contains(&expected)
    })
    .await;
    let (_, metrics) = admin.call("GET /metrics", "");
    assert!(
        metrics.contains("corriere_quota_used{user=\"eve\",resource=\"schedules\"} 1\n"),
        "{metrics}"
    );
    assert!(!metrics.contains("user=\"ada\""), "{metrics}");
    schedule(&eve, &orders).await.unwrap();
    assert_exceeds(schedule(&eve, &orders).await, "schedules");
}

/// Waits until `user` uses `expected` of `resource`. The time limit restarts whenever the usage
/// changes.
async fn wait_for_usage(app: &Application, user: &str, resource: &str, expected: u64) {
    let admin = AdminClient::new(app).as_user(user, PASSWORD);
    let used = || {
        let quotas = admin.get("quotas");
        let quota = quotas
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["resource"] == resource);
        quota.map_or(0, |it| it["used"].as_u64().unwrap())
    };
    loop {
        let before = used();
        if before == expected {
            return;
        }
        wait_until(
            &format!("{user} uses {expected} {resource}, not {before}"),
            || used() != before,
        )
        .await;
    }
}

/// `CORRIERE_BACKLOG` sets the number of scheduled messages. `cargo xtask soak` uses a million.
#[tokio::test(flavor = "multi_thread")]
async fn backlog_above_a_lowered_quota_is_recovered_charged_and_released_on_each_store() {
    let count = env_u64("CORRIERE_BACKLOG").unwrap_or(2_500);
    let directory = tempfile::tempdir().unwrap();
    let (topic, orders, path) = (
        Destination::topic("news").unwrap(),
        queue("orders"),
        directory.path().display(),
    );
    for store in [
        format!("data_directory = '{path}'"),
        format!("store.url = 'sqlite:{path}/store.db'"),
    ] {
        let keys = format!("{USERS}admin = '127.0.0.1:0'\n{store}\n");
        let app = start("lowered-quota", &keys).await;
        let connection = connect_as(&app, "eve").await.unwrap();
        let eve = connection
            .create_session(AcknowledgeMode::Transacted)
            .await
            .unwrap();
        for name in ["first", "second"] {
            eve.create_durable_consumer(&topic, name).await.unwrap();
        }
        schedule(&session_of(&app, "ada").await, &orders)
            .await
            .unwrap();
        for number in 1..=count {
            schedule(&eve, &orders).await.unwrap();
            if number.is_multiple_of(500) || number == count {
                eve.commit().await.unwrap();
            }
        }
        drop(app.stop().await);

        let lowered = format!("{keys}quotas = {{ durable_subscriptions = 1, schedules = 1 }}");
        let app = start("lowered-quota", &lowered).await;
        let eve = session_of(&app, "eve").await;
        wait_for_usage(&app, "eve", "durable_subscriptions", 2).await;
        wait_for_usage(&app, "eve", "schedules", count).await;
        wait_for_usage(&app, "ada", "schedules", 1).await;
        assert_exceeds(schedule(&eve, &orders).await, "schedules");
        eve.create_durable_consumer(&topic, "first").await.unwrap();

        eve.unsubscribe("second").await.unwrap();
        app.broker()
            .unwrap()
            .scheduled(&orders)
            .unwrap()
            .purge(corriere_broker::all)
            .await
            .unwrap();
        wait_for_usage(&app, "eve", "durable_subscriptions", 1).await;
        wait_for_usage(&app, "eve", "schedules", 0).await;
        schedule(&eve, &orders).await.unwrap();
        drop(app.stop().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_client_at_its_quotas_resumes_on_the_broker_that_takes_over_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let keys = format!(
        "{USERS}data_directory = '{}'\nquotas = {{ connections = 1, durable_subscriptions = 1 }}",
        directory.path().display()
    );
    let master = start("failover-quota", &keys).await;
    let proxy = FaultProxy::start(&master.listen_urls()[0]).await;
    let options =
        format!("maxReconnectDelay=50&jms.userName=eve&jms.password={PASSWORD}&jms.clientID=shop");
    let factory =
        ConnectionFactory::from_url(&format!("failover:({})?{options}", proxy.url())).unwrap();
    let connection = or_timeout(factory.create_connection()).await.unwrap();
    connection.start().unwrap();
    let eve = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let topic = Destination::topic("news").unwrap();
    let consumer = eve.create_durable_consumer(&topic, "own").await.unwrap();

    proxy.go_offline();
    drop(master.stop().await);
    let successor = start("failover-quota", &keys).await;
    proxy.set_target(&successor.listen_urls()[0]);
    send_text(&eve, &topic, "resumed").await;
    assert_eq!(text(next(&consumer).await.message()), "resumed");
    assert_exceeds(
        eve.create_durable_consumer(&topic, "second").await,
        "durable_subscriptions",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_pays_for_the_queues_that_it_creates() {
    let keys = format!(
        "{USERS}admin = '127.0.0.1:0'\nquotas.destinations = 2
         permissions.dead = {{ queue = 'dead', write = ['tenants'], admin = ['tenants'] }}"
    );
    let app = start("retry-quota", &keys).await;
    let eve = session_of(&app, "eve").await;
    let admin = AdminClient::new(&app).as_user("eve", PASSWORD);
    for (origin, status) in [("first", 200), ("second", 429)] {
        let mut message = Message::from_text("x");
        message
            .set_property("dlqOriginalDestination", origin)
            .unwrap();
        eve.send(&queue("dead"), &message, &SendOptions::default())
            .await
            .unwrap();
        assert_eq!(admin.call("POST queues/dead/retry", "{}").0, status);
        assert_eq!(
            app.broker().unwrap().counts(&queue(origin)).is_some(),
            status == 200
        );
    }
}
