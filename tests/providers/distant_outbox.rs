//! Tests that the outbox publishes a backlog once, although the broker answers slowly.

use std::time::{Duration, Instant};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, AnyPool};
use corriere_core::provider::Capability;
use corriere_core::{AcknowledgeMode, ConnectionFactory};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::{Nats, free_port};

use crate::peer::{Peer, next, or_timeout, queue, send_text, shared_postgres, text};

/// The delay in each direction.
const LATENCY: Duration = Duration::from_millis(10);

/// Starts a proxy to the first address in `url`, and returns the URL that leads through it.
async fn proxied(url: &str) -> (FaultProxy, String) {
    let url = url.replace("localhost", "127.0.0.1");
    let mut parts = url.split(['/', '@', '?']);
    let address = parts.find(|part| part.starts_with("127.")).unwrap();
    let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
    let url = url.replace(address, proxy.url().trim_start_matches("tcp://"));
    (proxy, url)
}

/// Publishes one message for each of `sizes`, which are in bytes. If the broker has groups, it
/// repeats that with a group for each row.
async fn check_backlog((proxy, url): (FaultProxy, String), sizes: &[usize]) {
    let rows = sizes.len();
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/db", directory.path().display());
    let builder = application_builder("")
        .set("connection_factories.main.url", url.as_str())
        .set("data_sources.db.url", database);
    let app = or_timeout(builder.start()).await.unwrap();
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let count = async |select: &'static str| -> i64 {
        sqlx::query_scalar(select).fetch_one(&pool).await.unwrap()
    };

    let factory = ConnectionFactory::from_url(&url).unwrap();
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(AcknowledgeMode::Auto).await;
    let session = session.unwrap();

    for has_groups in [false, true] {
        if has_groups && !connection.capabilities().has(Capability::MessageGroups) {
            continue;
        }
        let target = queue(&format!("distant_{rows}_{has_groups}"));
        send_text(&session, &target, "first").await;
        let mut transaction = pool.begin_write().await.unwrap();
        for (number, size) in sizes.iter().enumerate() {
            let mut message = Message::from_text(number.to_string() + &" ".repeat(*size));
            if has_groups {
                let group = number.to_string();
                message.set_property("JMSXGroupID", &*group).unwrap();
            }
            let send = template.to(&target).send_in(&mut transaction, &message);
            send.await.unwrap();
        }
        proxy.set_latency(LATENCY);
        transaction.commit().await.unwrap();

        let start = Instant::now();
        or_timeout(async {
            while count("SELECT COUNT(*) FROM corriere_outbox").await > 0 {
                let failed = count("SELECT COUNT(*) FROM corriere_outbox WHERE attempts > 0");
                assert_eq!(failed.await, 0, "rows have failed");
                assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        println!("{url}: published to {target} in {:?}", start.elapsed());

        proxy.set_latency(Duration::ZERO);
        send_text(&session, &target, "last").await;
        let consumer = session.create_consumer(&target).await.unwrap();
        let mut numbers = Vec::new();
        for _ in 0..rows + 2 {
            numbers.extend(text(&*next(&consumer).await).trim().parse::<usize>());
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..rows));
    }
    or_timeout(app.stop()).await;
}

/// NATS confirms one send at a time, so these rows take longer than the timeout of a send.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn backlog_reaches_a_distant_nats_once() {
    let nats = Nats::start(1, "");
    check_backlog(proxied(&nats.url()).await, &[0; 300]).await;
}

/// Each backlog fills more than a batch, and none of its sends fails.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn backlogs_of_slow_destinations_do_not_delay_another_destination() {
    let nats = Nats::start(1, "");
    let (proxy, url) = proxied(&nats.url()).await;
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/db", directory.path().display());
    let builder = application_builder("")
        .set("connection_factories.main.url", url)
        .set("data_sources.db.url", database);
    let app = or_timeout(builder.start()).await.unwrap();
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let count = async |select: &'static str| -> i64 {
        sqlx::query_scalar(select).fetch_one(&pool).await.unwrap()
    };

    let mut transaction = pool.begin_write().await.unwrap();
    for (name, rows) in [("slow_a", 1_500), ("slow_b", 1_500), ("other", 1)] {
        let target = queue(name);
        let message = Message::from_text("row");
        for _ in 0..rows {
            let send = template.to(&target).send_in(&mut transaction, &message);
            send.await.unwrap();
        }
    }
    proxy.set_latency(LATENCY);
    transaction.commit().await.unwrap();

    or_timeout(async {
        while count("SELECT COUNT(*) FROM corriere_outbox WHERE destination LIKE '%other'").await
            > 0
        {
            let rows = count("SELECT COUNT(*) FROM corriere_outbox").await;
            assert!(rows > 2_500, "the row waits for the backlogs");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    or_timeout(app.stop()).await;
}

/// After an unfinished batch, the relay searches the whole backlog for other destinations.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a million rows; run `cargo xtask release-check slow`"]
async fn relay_continues_if_its_search_for_other_destinations_times_out() {
    const DATABASE: &str = "large_backlog";
    const COPY: &str = "INSERT INTO corriere_queues.corriere_outbox \
        (created_at, message_key, destination, message_group, headers, body) \
        SELECT created_at, message_key, destination, message_group, headers, body \
        FROM corriere_queues.corriere_outbox, generate_series(1, 1000000)";

    let nats = Nats::start(1, "");
    let server = shared_postgres();
    let (proxy, url) = proxied(&nats.url()).await;
    let builder = application_builder("")
        .set("connection_factories.main.url", url)
        .set("data_sources.db.url", server.create(DATABASE));
    let app = or_timeout(builder.start()).await.unwrap();
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let mut transaction = pool.begin_write().await.unwrap();
    let message = Message::from_text("row");
    let send = template.to("backlog").send_in(&mut transaction, &message);
    send.await.unwrap();
    sqlx::query(COPY).execute(&mut *transaction).await.unwrap();
    proxy.set_latency(LATENCY);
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

    // A batch publishes at most 50 rows.
    let target = oldest_row() + 150;
    or_timeout(async {
        while oldest_row() < target {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;
    or_timeout(app.stop()).await;
}

/// Each answer takes more than a quarter of the time in which a batch starts sends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on timing; run `cargo xtask release-check slow`"]
async fn batch_grows_although_the_confirmations_are_late() {
    const ROWS: i64 = 500;
    let peer = Peer::corriere().await;
    let (proxy, url) = proxied(peer.url()).await;
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/db", directory.path().display());
    let builder = application_builder("")
        .set("connection_factories.main.url", url)
        .set("data_sources.db.url", database)
        .set("data_sources.db.lease", "30s");
    let app = or_timeout(builder.start()).await.unwrap();
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();

    let mut transaction = pool.begin_write().await.unwrap();
    let message = Message::from_text("row");
    for _ in 0..ROWS {
        let send = template.to("late").send_in(&mut transaction, &message);
        send.await.unwrap();
    }
    proxy.set_latency(Duration::from_millis(400));
    transaction.commit().await.unwrap();

    let first_batch = or_timeout(async {
        loop {
            let count = sqlx::query_scalar("SELECT COUNT(*) FROM corriere_outbox");
            let left: i64 = count.fetch_one(&pool).await.unwrap();
            if left < ROWS {
                return ROWS - left;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert!(first_batch > 120, "the batch had {first_batch} rows");
    proxy.set_latency(Duration::ZERO);
    or_timeout(app.stop()).await;
}

/// The proxy passes less than 1.6 MB/s. The first rows are smaller, so their answers promise a
/// rate that the later rows do not reach.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 15 s; run `cargo xtask release-check slow`"]
async fn backlog_of_large_messages_passes_a_slow_link_once() {
    let peer = Peer::corriere().await;
    let sizes = [vec![6_000; 100], vec![20_000; 500]].concat();
    check_backlog(proxied(peer.url()).await, &sizes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker; run `cargo xtask release-check slow`"]
async fn backlog_of_a_thousand_rows_reaches_each_distant_broker_once() {
    let postgres = Peer::on_postgres(shared_postgres().create_unique());
    let corriere = Peer::corriere().await;
    for peer in [corriere, postgres, Peer::activemq(), Peer::rabbitmq()] {
        check_backlog(proxied(peer.url()).await, &[0; 1_000]).await;
    }

    // A client connects to the address that Kafka advertises.
    let hidden = format!("127.0.0.1:{}", free_port());
    let (proxy, url) = proxied(&format!("kafka://{hidden}?kafka.group.id={{destination}}")).await;
    let advertised = proxy.url().replace("tcp", "PROXIED");
    let usual = "PLAINTEXT://{address},CONTROLLER://{controller}";
    let config = format!(
        "listeners={usual},PROXIED://{hidden}\nadvertised.listeners={usual},{advertised}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:PLAINTEXT"
    );
    let _kafka = Kafka::start(1, &std::env::temp_dir(), &config);
    check_backlog((proxy, url), &[0; 1_000]).await;

    let nats = Nats::start(1, "");
    check_backlog(proxied(&nats.url()).await, &[0; 1_000]).await;
}
