//! What the provider asks of the database.

use std::time::Instant;

use corriere_core::provider::{LagGauge, ProviderError};
use corriere_core::{ConnectionFactory, JmsError, Message};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::databases::PASSWORD;
use futures_util::future::join_all;

use super::*;

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn processes_that_start_together_migrate_once_and_refuse_an_incompatible_schema() {
    let schema = Schema("together");
    let processes = [(); 4].map(|()| schema.process(""));
    join_all(processes.iter().map(|process| process.connect(""))).await;
    assert_eq!(
        schema.sql("SELECT version FROM corriere_schema WHERE component = 'queue'"),
        "5"
    );

    schema.sql("CREATE OR REPLACE VIEW corriere_schema (component, version) AS VALUES ('queue', 99::bigint)");
    let error = schema
        .process("")
        .factory("")
        .create_connection()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("version 99") && !error.contains(PASSWORD),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn user_who_may_create_nothing_works_after_an_administrator_has_run_the_script() {
    let server = shared_postgres();
    server.execute(
        "corriere",
        "SET password_encryption = md5; CREATE USER guest PASSWORD 'a+b&c'; \
         ALTER USER guest SET default_transaction_isolation = 'serializable'",
    );
    let url = format!(
        "postgresql://guest:a+b&c@127.0.0.1:{}/corriere",
        server.port()
    );
    let peer = Schema("by_hand").process_at(&url, "");
    match peer.factory("").create_connection().await.unwrap_err() {
        JmsError::Provider(ProviderError::Security { reason }) => {
            assert!(reason.contains("migrations"), "{reason}");
        }
        other => panic!("{other}"),
    }

    server.execute(
        "corriere",
        &::corriere::postgres::migrations("by_hand").unwrap(),
    );
    server.execute(
        "corriere",
        "GRANT USAGE ON SCHEMA by_hand TO guest; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA by_hand TO guest; \
         GRANT USAGE, SELECT ON ALL SEQUENCES IN SCHEMA by_hand TO guest",
    );
    let (container, calls) = listen(&peer, IMMEDIATE_REDELIVERY, "1");
    send(&peer, ["fail 1", "up 1"]).await;
    calls.wait_for(4).await;
    peer.dead_letters(&jobs(), 1).await;
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM queue_leases",
        Schema("by_hand").sql("SELECT now()")
    );
    Schema("by_hand").wait_for(&renewed, "t").await;
    Schema("by_hand")
        .wait_for("SELECT count(*) FROM queue_messages", "0")
        .await;
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn ten_idle_listeners_share_a_few_connections_and_statements() {
    let server = shared_postgres();
    let peer = Peer::on_postgres(server.create("idle"));
    server.execute(
        "postgres",
        "CREATE EXTENSION IF NOT EXISTS pg_stat_statements",
    );
    let count = |sql: &str| server.execute("postgres", sql).parse::<f64>().unwrap();
    let statements = || {
        count(
            "SELECT sum(calls) FROM pg_stat_statements JOIN pg_database d ON d.oid = dbid WHERE datname = 'idle'",
        )
    };
    let containers = [(); 10].map(|()| listen(&peer, "", "8-8").0);
    wait_until("all workers have subscribed", || {
        containers.iter().all(|it| it.status().subscribed == 8)
    })
    .await;

    let (start, before) = (Instant::now(), statements());
    tokio::time::sleep(Duration::from_secs(3)).await;
    // A few belong to the start, such as the first measurement.
    let (statements, limit) = (
        statements() - before,
        3.0 * start.elapsed().as_secs_f64() + 5.0,
    );
    assert!(
        statements <= limit,
        "{statements} statements in {:?}",
        start.elapsed()
    );
    assert!(
        count(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = 'idle' AND usename IS NOT NULL"
        ) <= 5.0
    );
    join_all(containers.iter().map(ListenerContainer::stop)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn polling_alone_delivers_and_measures_the_backlog() {
    let schema = Schema("polling");
    let (peer, waiting) = (schema.process("postgres.listen=false"), queue("measured"));
    peer.send_numbered(&waiting, 3).await;
    schema.sql("UPDATE queue_messages SET enqueued_at = now() - interval '1 h' WHERE id = 1");
    let _idle = peer
        .session(AcknowledgeMode::Auto)
        .await
        .create_consumer_with_prefetch(&waiting, 0)
        .await
        .unwrap();

    let consumer = consumer(&peer, 10).await;
    send(&schema.process(""), ["polled"]).await;
    assert_eq!(text(next(&consumer).await.message()), "polled");
    let listening = "SELECT count(*) FROM pg_stat_activity WHERE query = 'LISTEN \"polling\"'";
    assert_eq!(schema.sql(listening), "0");

    // Only a reader has the queues counted.
    assert_eq!(schema.sql("SELECT count(*) FROM queue_census"), "0");
    let factory = ConnectionFactory::from_url(peer.url()).unwrap();
    corriere_postgres::Queues::of(&factory)
        .unwrap()
        .counts(&[], Duration::ZERO)
        .await
        .unwrap();
    wait_until("the backlog has been measured", || {
        LagGauge::all()
            .iter()
            .any(|(queue, _, messages)| (queue, *messages) == (&waiting, 3))
            && LagGauge::all_ages()
                .iter()
                .any(|(queue, _, age)| *queue == waiting && age.as_secs() >= 3_600)
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn damaged_row_is_dead_lettered_with_its_bytes() {
    let schema = Schema("damaged");
    let peer = schema.process("");
    send(&peer, ["damaged", "intact"]).await;
    schema.sql("UPDATE queue_messages SET headers = 'junk' WHERE id = 1");
    let consumer = consumer(&peer, 10).await;
    assert_eq!(text(next(&consumer).await.message()), "intact");
    let letters = peer
        .session(AcknowledgeMode::Auto)
        .await
        .create_consumer(&peer.dlq_for(&jobs()))
        .await
        .unwrap();
    assert_eq!(
        next(&letters).await.body(),
        Message::from_bytes(&b"damaged"[..]).body()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn startup_and_the_script_refuse_queues_of_version_1() {
    let url = shared_postgres().create_unique();
    let pool = sqlx::PgPool::connect(&url).await.unwrap();
    let run = async |sql: &str| sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&pool).await;
    let script = ::corriere::postgres::migrations("corriere_queues").unwrap();
    run(&script).await.unwrap();
    let downgrade = "CREATE OR REPLACE VIEW corriere_queues.corriere_schema (component, version) \
                     AS VALUES ('queue', 1::bigint)";
    run(downgrade).await.unwrap();

    let builder = application_builder(&format!("data_sources.main.url = '{url}'"));
    let factory = ConnectionFactory::from_url(&url).unwrap();
    let errors = [
        run(&script).await.unwrap_err().to_string(),
        builder.start().await.unwrap_err().to_string(),
        factory.create_connection().await.unwrap_err().to_string(),
    ];
    for error in errors {
        assert!(error.contains("have schema version 1, which"), "{error}");
    }
}
