//! Tests how the tables are installed, shared and upgraded.

use corriere::ApplicationBuilder;
use corriere::postgres::{DEFAULT_SCHEMA, migrations};
use corriere::prelude::*;
use corriere_database::{DataSource, Schema};
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::databases::Database;
use sqlx::Executor;

use super::brokers::with_database_url;
use super::postgres::{Meter, Shop, booking};
use super::support::{Fixture, sql_of_the_guide};

pub(crate) async fn newer_tables_are_used(url: &str) {
    Fixture::start(url).await.app.stop().await;
    let additions = [
        "ALTER TABLE corriere_outbox ADD COLUMN trial BIGINT NOT NULL DEFAULT 0",
        "ALTER TABLE corriere_inbox ADD COLUMN trial BIGINT NOT NULL DEFAULT 0",
        "ALTER TABLE corriere_jobs ADD COLUMN trial BIGINT NOT NULL DEFAULT 0",
    ];
    let versions: [&[&str]; 2] = [&["DROP TABLE already_applied"], &additions];
    let next = Schema {
        component: "outbox",
        versions: &versions,
        routines: &[],
        oldest_compatible: 1,
    };
    next.migrate(&DataSource::of_application(url).unwrap())
        .await
        .unwrap();

    let job = ListenerDef::new("tick", async |_: Inbox| 7)
        .set("every", "1s")
        .set("send_to", "ticks");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(job)).await;
    let template = fixture.template.with_receive_timeout(secs(60));
    assert_eq!(
        template.receive_and_convert_from("ticks").await.unwrap(),
        Some(7)
    );
    fixture.app.stop().await;
}

fn configured(url: &str) -> ApplicationBuilder {
    Application::without_config()
        .listeners([])
        .set("data_sources.database.url", url)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn service_starts_with_the_script_and_grants_of_the_guide() {
    let database = Database::shared_postgres();
    database.create("db_grants");
    let psql = |sql: &str| database.execute("db_grants", sql);
    psql(
        "SET password_encryption = md5; CREATE USER shop PASSWORD 'secret'; REVOKE ALL ON SCHEMA public FROM PUBLIC; \
         ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC",
    );
    let options = "connect_timeout=10&channel_binding=prefer&postgres.listen=false";
    let url = format!(
        "postgres://shop:secret@127.0.0.1:{}/db_grants?{options}",
        database.port()
    );
    let error = with_database_url(&url)
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("corriere::postgres::migrations"), "{error}");

    let script = migrations(DEFAULT_SCHEMA).unwrap();
    psql(&format!("BEGIN; {script} ROLLBACK"));
    assert_eq!(psql("SELECT to_regnamespace('corriere_queues')"), "");
    psql(&script);
    psql(sql_of_the_guide("GRANT"));
    let job = ListenerDef::new("tick", async |_: Inbox| 7)
        .set("every", "1s")
        .set("send_to", "ticks")
        .set("shared_concurrency", "1");
    let builder = configured(&url).listeners([Meter::DEFS, job]);
    let app = builder
        .set("data_sources.database.collect_dead_letters", true)
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    psql(
        r#"SET ROLE shop; SELECT corriere_queues.send('meter.parked', '1', headers => '{"meter": "a"}')"#,
    );
    assert_eq!(
        template.receive_and_convert_from("tickets").await.unwrap(),
        Some(0)
    );
    assert_eq!(
        template.receive_and_convert_from("ticks").await.unwrap(),
        Some(7)
    );
    app.stop().await;

    // Logical replication needs a key for each table, and its tools find each sequence through a
    // column.
    let unmovable = "SELECT relname FROM pg_class c WHERE relnamespace = 'corriere_queues'::regnamespace AND CASE relkind \
        WHEN 'r' THEN NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) \
        WHEN 'S' THEN NOT EXISTS (SELECT FROM pg_depend WHERE objid = c.oid AND refobjsubid > 0) END";
    assert_eq!(psql(unmovable), "");
    assert_eq!(
        psql("SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace"),
        ""
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn services_share_a_database_with_or_without_their_queues() {
    let url = &Database::shared_postgres().create_unique();
    let first = Shop::start(configured(url).set("data_sources.database.schema", "first")).await;
    let second = Shop::start(with_database_url(&format!("{url}?postgres.schema=second"))).await;
    let partner = || configured(url).url(format!("{url}?postgres.schema=first"));
    let error = partner().start().await.unwrap_err().to_string();
    assert!(
        error.contains("set `data_sources.database.schema = \"first\"`"),
        "{error}"
    );
    let partner = Shop::start(partner().set("data_sources.database.schema", "partner")).await;

    first.order(1).await.unwrap();
    second.order(2).await.unwrap();
    partner.order(3).await.unwrap();
    partner
        .pool
        .execute("SELECT partner.send('orders', '4')")
        .await
        .unwrap();
    assert_eq!(second.receive("orders").await, 2);
    for id in [1, 3, 4] {
        assert_eq!(first.receive("orders").await, id);
    }
    for shop in [first, second, partner] {
        shop.app.stop().await;
    }
}

/// Applies the migration of a next release, which adds a column and changes a routine that every
/// handler calls.
pub(super) async fn migrate_to_trial_version(url: &str) {
    let current = corriere_postgres::SCHEMA;
    let additions = [
        "ALTER TABLE corriere.queue_messages ADD COLUMN trial integer",
        "CREATE SEQUENCE corriere.trial",
    ];
    let routines = current.routines.concat();
    let (before, send) = routines.split_at(routines.find("FUNCTION corriere.queue_send(").unwrap());
    let send = send.replacen(
        "\nBEGIN\n",
        "\nBEGIN\n    PERFORM nextval('corriere.trial');\n",
        1,
    );
    let (versions, routines) = (
        [current.versions, &[&additions[..]]].concat(),
        format!("{before}{send}"),
    );
    let next = Schema {
        versions: &versions,
        routines: &[&routines],
        ..current
    };
    let source = DataSource::of_application(url).unwrap();
    or_timeout(next.migrate(&source)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn release_keeps_working_through_the_migration_of_its_successor() {
    const ORDERS: i64 = 100;
    let database = Database::shared_postgres();
    let url = database.create("db_trial");
    let psql = |sql: &str| tokio::task::block_in_place(|| database.execute("db_trial", sql));
    let start = || Shop::start(with_database_url(&url).add_listener(booking()));
    let order = |round: i64| {
        psql(&format!(
            "SELECT corriere_queues.send('orders', {round} * {ORDERS} + n) FROM generate_series(1, {ORDERS}) n"
        ));
    };
    let wait_for = async |count: i64| {
        while psql(&format!("SELECT COUNT(*) >= {count} FROM effects")) != "t" {
            tokio::time::sleep(secs(1) / 10).await;
        }
    };
    let running = start().await;
    order(0);
    or_timeout(wait_for(1)).await;
    migrate_to_trial_version(&url).await;
    order(1);
    or_timeout(wait_for(2 * ORDERS)).await;

    psql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'db_trial' AND usename = 'corriere'",
    );
    order(2);
    or_timeout(wait_for(3 * ORDERS)).await;
    running.app.stop().await;

    psql(&migrations(DEFAULT_SCHEMA).unwrap());
    psql("ALTER SEQUENCE corriere_queues.trial RESTART");
    let rolled_back = start().await;
    order(3);
    or_timeout(wait_for(4 * ORDERS)).await;
    assert_eq!(
        psql("SELECT COUNT(*) - COUNT(DISTINCT id) FROM effects"),
        "0"
    );
    let calls = rolled_back
        .number("SELECT last_value FROM corriere_queues.trial")
        .await;
    assert!(
        calls >= ORDERS,
        "the older release has replaced the routine"
    );
    rolled_back.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn copy_without_our_rows_starts() {
    let database = Database::shared_postgres();
    let url = database.create("db_copy");
    let original = Shop::start(with_database_url(&url)).await;
    original.order(1).await.unwrap();
    original.app.stop().await;
    let tables = "SELECT string_agg('corriere_queues.' || tablename, ', ') FROM pg_tables WHERE schemaname = 'corriere_queues'";
    database.execute(
        "db_copy",
        &format!(
            "TRUNCATE {} RESTART IDENTITY",
            database.execute("db_copy", tables)
        ),
    );

    let copy = Shop::start(with_database_url(&url).add_listener(booking())).await;
    copy.order(2).await.unwrap();
    assert_eq!(copy.receive("booked").await, 2);
    copy.stop().await;
}
