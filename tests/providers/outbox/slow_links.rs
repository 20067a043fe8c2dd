//! Tests that the outbox publishes a backlog once, although the broker answers slowly.

use std::time::{Duration, Instant};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::sql::sqlx;

use super::{Row, Service, Site, rows_of};
use crate::peer::{Peer, or_timeout, queue, shared_postgres};

/// The delay in each direction. The proxy passes 16 KiB after each delay.
const LATENCY: Duration = Duration::from_millis(10);
/// The delay at which the proxy passes 500 kB/s.
const THIN: Duration = Duration::from_millis(32);

/// Publishes `rows` to a new queue, and asserts that each arrives once, without a failed attempt.
async fn check_backlog(site: &Site, name: &str, latency: Duration, rows: &[Row]) {
    let service = Service::start(site.builder()).await;
    // A send is checked against the size limit that a connection has learned.
    drop(site.session().await);
    let target = queue(&format!("distant_{name}"));
    site.proxy.set_latency(latency);
    service.commit(&target, rows).await;

    let start = Instant::now();
    or_timeout(async {
        while service.count("1 = 1").await > 0 {
            let failed = service.count("attempts > 0").await;
            assert_eq!(failed, 0, "{}: {name}: rows have failed", site.url);
            let health = service.app.health().readiness().await;
            let outbox = &health.components["data_sources.db"];
            assert_eq!(outbox.status, HealthStatus::Up, "{}: {outbox:?}", site.url);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    println!("{}: published {name} in {:?}", site.url, start.elapsed());

    site.proxy.set_latency(Duration::ZERO);
    site.assert_once(&target, rows.len()).await;
    or_timeout(service.app.stop()).await;
}

/// The row is on its way for longer than a lease, and than the timeout of a request on NATS.
async fn check_large_row(site: &Site) {
    check_backlog(site, "large", THIN, &rows_of(&[5_500_000])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask release-check slow`"]
async fn large_row_passes_a_thin_link_once_to_nats() {
    check_large_row(&Site::nats().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask release-check slow`"]
async fn large_row_passes_a_thin_link_once_to_rabbitmq() {
    check_large_row(&Site::of(Peer::rabbitmq()).await).await;
}

/// One row for each round trip would take longer than the test may.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn rows_without_a_group_reach_a_distant_nats_concurrently() {
    let latency = Duration::from_millis(250);
    check_backlog(&Site::nats().await, "many", latency, &rows_of(&[0; 300])).await;
}

/// Each backlog is one group that fills more than a batch, and none of its sends fails.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn backlogs_of_slow_destinations_do_not_delay_other_destinations_or_groups() {
    let site = Site::nats().await;
    let service = Service::start(site.builder()).await;
    let mut backlog = rows_of(&[0; 1_500]);
    for row in &mut backlog {
        row.group = Some(0);
    }
    site.proxy.set_latency(Duration::from_millis(100));
    service.commit(&queue("slow_a"), &backlog).await;
    service.commit(&queue("slow_b"), &backlog).await;
    service.commit(&queue("other"), &rows_of(&[0])).await;
    let mut newcomer = rows_of(&[0]);
    newcomer[0].group = Some(1);
    service.commit(&queue("slow_a"), &newcomer).await;

    let others = "message_group NOT LIKE '% 0'";
    service.wait_until_published(others).await;
    let rows = service.count("1 = 1").await;
    assert!(rows > 2_500, "the rows have waited for the backlogs");
    or_timeout(service.app.stop()).await;
}

/// Behind a full batch, the relay searches the whole backlog for other destinations.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a million rows; run `cargo xtask release-check slow`"]
async fn relay_continues_if_its_search_for_other_destinations_times_out() {
    const DATABASE: &str = "large_backlog";
    const COPY: &str = "INSERT INTO corriere_queues.corriere_outbox \
        (created_at, message_key, destination, message_group, headers, body) \
        SELECT created_at, message_key, destination, message_group, headers, body \
        FROM corriere_queues.corriere_outbox, generate_series(1, 1000000)";

    let site = Site::nats().await;
    let server = shared_postgres();
    let builder = site
        .builder()
        .set("data_sources.db.url", server.create(DATABASE));
    let Service { app, pool } = Service::start(builder).await;
    let template = app.template().unwrap();
    let mut transaction = pool.begin_write().await.unwrap();
    let message = Message::from_text("row");
    let send = template.to("backlog").send_in(&mut transaction, &message);
    send.await.unwrap();
    sqlx::query(COPY).execute(&mut *transaction).await.unwrap();
    site.proxy.set_latency(LATENCY);
    transaction.commit().await.unwrap();

    // The limit applies only to new sessions.
    let limit = format!(
        "ANALYZE; ALTER DATABASE {DATABASE} SET statement_timeout = '200ms'; COMMIT; \
         SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
         WHERE datname = '{DATABASE}' AND pid <> pg_backend_pid()"
    );
    server.execute(DATABASE, &limit);
    let oldest_row = || -> u64 {
        let select = "SET statement_timeout = 0; \
            SELECT MIN(id) FROM corriere_queues.corriere_outbox";
        let output = server.execute(DATABASE, select);
        output.lines().last().unwrap().parse().unwrap()
    };

    // A batch publishes at most 500 rows.
    let target = oldest_row() + 5_000;
    or_timeout(async {
        while oldest_row() < target {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker, and takes minutes; run `cargo xtask release-check slow`"]
async fn backlogs_reach_each_distant_broker_once() {
    let mut grouped = rows_of(&[0; 1_000]);
    for row in &mut grouped {
        row.group = Some(row.number % 100);
    }
    let growing = rows_of(&[vec![100; 100], vec![100_000; 50]].concat());
    let half_second = Duration::from_millis(250);
    let cases = [
        ("small", LATENCY, rows_of(&[0; 2_000])),
        ("grouped", LATENCY, grouped),
        ("one_of_3_mb", THIN, rows_of(&[3_000_000])),
        ("of_900_kb", THIN, rows_of(&[900_000; 20])),
        ("growing", THIN, growing),
        ("at_500_ms", half_second, rows_of(&[0; 50])),
        ("at_600_ms", half_second * 6 / 5, rows_of(&[0; 50])),
    ];

    let check = async |site: &Site| {
        for (name, latency, rows) in &cases {
            check_backlog(site, name, *latency, rows).await;
        }
    };
    futures_util::future::join_all(Site::all().await.iter().map(check)).await;
}
