//! Tests an instance that takes over the `Inbox` jobs of a host with another login.

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::{Database, PASSWORD};
use corriere_tests::log_capture::LogCapture;
use sqlx::{Connection, Executor, PgConnection, Postgres};

use super::brokers::{wait_for_readiness, with_database_url};
use super::postgres::{Shop, booking};

async fn read_settings(mut inbox: Inbox<Postgres>) -> sqlx::Result<String> {
    sqlx::query_scalar("SELECT current_user || ' ' || current_setting('lock_timeout')")
        .fetch_one(&mut *inbox)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn transaction_that_cannot_be_ended_delays_only_its_job_until_the_advised_grant() {
    const NAME: &str = "db_logins";
    let log = LogCapture::global(tracing::Level::INFO);
    let database = Database::shared_postgres();
    let url = database.create(NAME);
    let create_login = format!(
        "CREATE ROLE survivor LOGIN NOINHERIT PASSWORD '{PASSWORD}' IN ROLE corriere; \
         ALTER ROLE survivor SET role = corriere; \
         ALTER ROLE survivor SET lock_timeout = '1h'"
    );
    database.execute(NAME, &create_login);
    let job = ListenerDef::new("job", read_settings)
        .queue("jobs")
        .set("send_to", "settings")
        .set("stall_threshold", "2s")
        .set("redelivery.maximum_redeliveries", "0");
    let survivor = url.replace("//corriere:", "//survivor:");
    // Handlers get one of the two connections.
    let builder = with_database_url(&survivor)
        .set("data_sources.database.url", survivor.as_str())
        .set("data_sources.database.max_connections", 2);
    let shop = Shop::start(builder.listeners([job, booking()])).await;
    let container = shop.app.listener_registry().get("job").unwrap();

    // This session has the lock that the transaction of a vanished host would have.
    let mut vanished = PgConnection::connect(&url).await.unwrap();
    let abandon = "SELECT corriere_queues.send('jobs', '1'); \
        SELECT pg_advisory_lock(corriere_queues.queue_lock_key('message ' || id)) \
        FROM corriere_queues.queue_messages";
    vanished.execute(abandon).await.unwrap();
    let has_begun = || container.status().busy > 0 || container.status().failed > 0;
    wait_until("the job waits for the lock", has_begun).await;

    shop.order(1).await.unwrap();
    assert_eq!(shop.receive("booked").await, 1);
    let other = shop.app.listener_registry().get("book").unwrap();
    assert_eq!(other.status().failed, 0, "it got no connection in time");

    wait_for_readiness(&shop.app, HealthStatus::Degraded).await;
    let health = format!("{:?}", shop.app.health().readiness().await);
    assert!(health.contains("see the log"), "{health}");
    assert_ne!(log.lines_with("pg_signal_backend"), 0);

    database.execute(NAME, "GRANT pg_signal_backend TO survivor");
    let settings = shop.template.receive_and_convert_from("settings").await;
    assert_eq!(settings.unwrap(), Some("corriere 1h".to_owned()));
    or_timeout(shop.stop()).await;
}
