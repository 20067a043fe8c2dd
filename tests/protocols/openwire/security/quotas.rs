//! Tests of quotas through the acceptor. The state machine's tests cover the accounting of each resource.

use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, Destination, Message, Schedule, SendOptions, Session};
use corriere_openwire::structures::{SessionInfo, TransactionOperation};
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::{queue, wait_until};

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
    connect_as(app, user).await.unwrap().create_session(AcknowledgeMode::Auto).await.unwrap()
}

async fn schedule(session: &Session, to: &Destination) -> Result<(), Error> {
    let mut message = Message::text("x");
    Schedule::after(Duration::from_secs(1_000_000)).apply_to(&mut message);
    session.send(to, &message, &SendOptions::default()).await.map(drop)
}

#[track_caller]
fn assert_exceeds<T>(result: Result<T, Error>, setting: &str) {
    assert!(
        matches!(result, Err(Error::Provider(ProviderError::QuotaExceeded { .. }))),
        "{:?}",
        result.err()
    );
    assert_fails(result, &format!("(`broker.quotas.{setting}`)"));
}

#[tokio::test]
async fn user_without_permissions_can_create_nothing() {
    let app = start("no-permissions", USERS).await;
    let (guest, eve) = (session_of(&app, "guest").await, session_of(&app, "eve").await);
    let replies = eve.create_temporary_queue().await.unwrap();
    assert_fails(guest.create_temporary_queue().await, "has no permissions");
    assert_fails(guest.create_temporary_topic().await, "has no permissions");
    assert_fails(schedule(&guest, &replies).await, "has no permissions");
    assert_fails(guest.create_consumer(&Destination::topic("a.>").unwrap()).await, "no read permission");
}

#[tokio::test]
async fn user_at_a_quota_does_not_affect_other_users() {
    let quotas = "quotas.groups.tenants = { consumers = 200, temporary_destinations = 1 }";
    let app = start("tenants", &format!("{USERS}{quotas}")).await;
    let (eve, ada) = (session_of(&app, "eve").await, session_of(&app, "ada").await);
    let pattern = Destination::topic(&format!("{}>", ".".repeat(1_000))).unwrap();
    let _held = (eve.create_consumer(&pattern).await.unwrap(), eve.create_temporary_queue().await.unwrap());
    assert_exceeds(eve.create_consumer(&pattern).await, "groups.tenants.consumers");
    assert_exceeds(eve.create_temporary_queue().await, "groups.tenants.temporary_destinations");
    ada.create_consumer(&pattern).await.unwrap();
    ada.create_temporary_queue().await.unwrap();
}

#[tokio::test]
async fn reconnecting_client_takes_over_the_quota_of_its_old_connection() {
    let app = start("takeover-quota", &format!("{USERS}quotas = {{ connections = 1, sessions = 1 }}")).await;
    let (mut first, mut second, mut successor) = (peer(&app).await, peer(&app).await, peer(&app).await);
    first.request(login(&first, "eve")).await;
    let (class, reason) = second.expect_rejection(login(&second, "eve")).await;
    assert_eq!(class, "javax.jms.ResourceAllocationException");
    assert!(reason.contains("user `eve` uses 1 of 1 connections"), "{reason}");
    successor.request(login(&first, "eve")).await;
}

#[tokio::test]
async fn each_connection_has_its_own_quotas_if_the_broker_has_no_users() {
    let app = start("no-users", "listen = ['tcp://127.0.0.1:0']\nquotas.sessions = 1").await;
    let mut peers = [peer(&app).await, peer(&app).await];
    for peer in &mut peers {
        peer.open_connection().await;
        // The acceptor would confirm a repeated request if it had kept the rejected session or transaction.
        for _ in 0..2 {
            let session = SessionInfo { session_id: peer.session_id(1), ..SessionInfo::default() };
            let (_, reason) = peer.expect_rejection(session).await;
            assert!(reason.contains("the connection uses 1 of 1 sessions"), "{reason}");
            peer.expect_rejection(peer.transaction(1, TransactionOperation::Begin)).await;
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
    eve.create_shared_durable_consumer(&topic, "shared").await.unwrap();
    let replies = eve.create_temporary_queue().await.unwrap();
    schedule(&eve, &orders).await.unwrap();
    schedule(&eve, &replies).await.unwrap();
    drop(app.stop().await);

    let app = start("restart-quota", &keys).await;
    assert_eq!(app.broker().unwrap().schedules(), [(orders.clone(), 1)]);
    let (eve, ada) = (session_of(&app, "eve").await, session_of(&app, "ada").await);
    assert_exceeds(eve.create_durable_consumer(&topic, "third").await, "durable_subscriptions");
    ada.create_durable_consumer(&topic, "own").await.unwrap();

    let admin = AdminClient::new(&app).as_user("eve", PASSWORD);
    let expected = serde_json::json!({ "user": "eve", "resource": "schedules", "used": 1, "limit": 2 });
    wait_until("the schedule is charged", || admin.get("quotas").as_array().unwrap().contains(&expected))
        .await;
    let (_, metrics) = admin.call("GET /metrics", "");
    assert!(metrics.contains("corriere_quota_used{user=\"eve\",resource=\"schedules\"} 1\n"), "{metrics}");
    assert!(!metrics.contains("user=\"ada\""), "{metrics}");
    schedule(&eve, &orders).await.unwrap();
    assert_exceeds(schedule(&eve, &orders).await, "schedules");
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
        let mut message = Message::text("x");
        message.set_property("dlqOriginalDestination", origin).unwrap();
        eve.send(&queue("dead"), &message, &SendOptions::default()).await.unwrap();
        assert_eq!(admin.call("POST queues/dead/retry", "{}").0, status);
        assert_eq!(app.broker().unwrap().counts(&queue(origin)).is_some(), status == 200);
    }
}
