//! Tests what Corriere takes from the user's PostgreSQL database, and that the user's settings
//! hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere_database::{DataSource, Schema};
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use sqlx::{AssertSqlSafe, Connection as _, Executor, PgConnection, PgPool};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::brokers::with_database_url;
use super::postgres::{Shop, booking};
use super::schemas::migrate_to_trial_version;
use super::support::{add_effect, sql_of_the_guide};

const INSUFFICIENT_PRIVILEGE: &str = "42501";

fn psql(database: &Database, name: &str, sql: &str) -> String {
    tokio::task::block_in_place(|| database.execute(name, sql))
}

fn with_pool_of_four(url: &str) -> ApplicationBuilder {
    with_database_url(url)
        .set("data_sources.database.url", url)
        .set("data_sources.database.max_connections", 4)
}

/// A listener of `orders` whose handlers keep their transactions open until `gate` has permits.
#[derive(Clone)]
struct Gated {
    calls: Arc<AtomicU64>,
    gate: Arc<Semaphore>,
}

impl Gated {
    fn with_permits(permits: usize) -> Self {
        Self {
            calls: Arc::default(),
            gate: Arc::new(Semaphore::new(permits)),
        }
    }

    fn listener(&self) -> ListenerDef {
        let this = self.clone();
        let handler = move |id: i64, mut inbox: Inbox| {
            let this = this.clone();
            async move {
                this.calls.fetch_add(1, Ordering::SeqCst);
                drop(this.gate.acquire().await);
                add_effect(&mut inbox, id).await.map(|()| id)
            }
        };
        ListenerDef::new("book", handler)
            .queue("orders")
            .set("send_to", "booked")
    }

    fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn instances_keep_to_their_connections() {
    const ORDERS: u32 = 500;
    let database = Database::shared_postgres();
    let url = database.create("db_budget");
    let connections = |role: &str| -> u32 {
        let count =
            format!("SELECT count(*) FROM pg_stat_activity WHERE application_name = '{role}'");
        psql(database, "postgres", &count).parse().unwrap()
    };
    let role = |name: &str| {
        with_pool_of_four(&format!("{url}?application_name={name}"))
            .add_listener(
                booking()
                    .set("concurrency", "8-8")
                    .set("shared_concurrency", "8"),
            )
            .add_listener(ListenerDef::new("tick", async || {}).set("every", "1h"))
    };
    let worker = Shop::start(role("worker")).await;
    let web = role("web").send_only().start().await.unwrap();
    web.template()
        .unwrap()
        .convert_and_send_to("orders", &0)
        .await
        .unwrap();
    psql(
        database,
        "db_budget",
        &format!("SELECT corriere_queues.send('orders', n) FROM generate_series(1, {ORDERS}) n"),
    );
    or_timeout(async {
        while psql(
            database,
            "db_budget",
            &format!("SELECT count(*) > {ORDERS} FROM effects"),
        ) != "t"
        {
            let busy = connections("worker");
            assert!(busy <= 8 + 4, "a busy worker has {busy} connections");
            sleep(secs(1) / 10).await;
        }
    })
    .await;
    or_timeout(async {
        let mut quiet_looks = 0;
        while quiet_looks < 10 {
            let counts = [connections("worker"), connections("web")];
            println!("connections: {counts:?}");
            quiet_looks = if counts[0] <= 5 && counts[1] <= 3 {
                quiet_looks + 1
            } else {
                0
            };
            sleep(secs(1) / 2).await;
        }
    })
    .await;
    web.stop().await;
    worker.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn rolling_deployment_adds_columns_within_twenty_connections() {
    let database = Database::shared_postgres();
    let url = database.create("db_rolling");
    psql(
        database,
        "postgres",
        "ALTER DATABASE db_rolling CONNECTION LIMIT 20",
    );
    let handlers = Gated::with_permits(0);
    let release =
        || with_pool_of_four(&url).add_listener(handlers.listener().set("concurrency", "2-2"));
    let former = Shop::start(release()).await;
    for id in 0..4 {
        former.order(id).await.unwrap();
    }
    wait_until("both workers are busy", || handlers.calls() == 2).await;

    migrate_to_trial_version(&url).await;
    let additions = [
        "ALTER TABLE corriere_inbox ADD COLUMN trial BIGINT",
        "ALTER TABLE corriere_outbox ADD COLUMN trial BIGINT",
    ];
    let versions: [&[&str]; 2] = [&["DROP TABLE already_applied"], &additions];
    let next = Schema {
        component: "outbox",
        versions: &versions,
        routines: &[],
        oldest_compatible: 1,
    };
    or_timeout(next.migrate(&DataSource::of_application(&url).unwrap()))
        .await
        .unwrap();
    let successor = or_timeout(Shop::start(release())).await;
    wait_until("the workers of both releases are busy", || {
        handlers.calls() == 4
    })
    .await;
    successor.order(4).await.unwrap();

    handlers.gate.add_permits(4);
    assert!(former.app.stop().await.is_clean());
    for _ in 0..5 {
        successor.receive("booked").await;
    }
    assert_eq!(successor.number("SELECT count(*) FROM effects").await, 5);
    assert_eq!(handlers.calls(), 5);
    successor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn startup_waits_for_a_database_that_is_full_or_read_only() {
    let database = Database::shared_postgres();
    let url = database.create("db_unavailable");
    for (obstacle, cure) in [
        ("CONNECTION LIMIT 0", "CONNECTION LIMIT -1"),
        (
            "SET default_transaction_read_only = on",
            "RESET default_transaction_read_only",
        ),
    ] {
        psql(
            database,
            "postgres",
            &format!("ALTER DATABASE db_unavailable {obstacle}"),
        );
        let mut startup = Box::pin(with_database_url(&url).start());
        let early = timeout(secs(2), &mut startup).await;
        assert!(early.is_err(), "{obstacle}: {early:?}");
        psql(
            database,
            "postgres",
            &format!("ALTER DATABASE db_unavailable {cure}"),
        );
        or_timeout(startup).await.unwrap().stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn lease_is_renewed_although_the_database_refuses_new_connections() {
    let database = Database::shared_postgres();
    let limited = ListenerDef::new("limited", async |_: i64| std::future::pending::<()>().await)
        .queue("orders");
    let limited = limited
        .set("shared_concurrency", 1)
        .set("shutdown_timeout", "1s");
    let shop =
        Shop::start(with_database_url(&database.create("db_full")).add_listener(limited)).await;
    shop.template
        .convert_and_send_to("orders", &1)
        .await
        .unwrap();
    let renewed_at = "SELECT coalesce(max(version), 0) FROM corriere_queues.corriere_service WHERE kind = 'lease'";
    let terminate = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
        WHERE datname = current_database() AND query LIKE 'SELECT name, content, version, expires_at%'";
    let mut connection = shop.pool.acquire().await.unwrap();
    let mut wait_until_above = async |select: &'static str, bound: i64| loop {
        let number: i64 = sqlx::query_scalar(select)
            .fetch_one(&mut *connection)
            .await
            .unwrap();
        if number > bound {
            return number;
        }
        sleep(secs(1) / 10).await;
    };
    or_timeout(wait_until_above(renewed_at, 0)).await;
    psql(
        database,
        "postgres",
        "ALTER DATABASE db_full CONNECTION LIMIT 0",
    );
    or_timeout(wait_until_above(terminate, 0)).await;
    let last_renewal = wait_until_above(renewed_at, 0).await;
    or_timeout(wait_until_above(renewed_at, last_renewal)).await;
    drop(connection);
    psql(
        database,
        "postgres",
        "ALTER DATABASE db_full CONNECTION LIMIT -1",
    );
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn transaction_may_be_idle_for_the_timeout_of_its_listener() {
    let database = Database::shared_postgres();
    let url = database.create("db_idle");
    psql(
        database,
        "postgres",
        "ALTER DATABASE db_idle SET idle_in_transaction_session_timeout = '2s'",
    );
    let await_supplier = async |id: i64, _: Inbox| {
        sleep(secs(3)).await;
        id
    };
    let listener = |id| {
        ListenerDef::new(id, await_supplier)
            .queue(id)
            .set("send_to", "supplied")
            .set("redelivery.maximum_redeliveries", "0")
    };
    let listeners = [
        listener("patient").set("timeout", "1m"),
        listener("unlimited"),
    ];
    let shop = Shop::start(with_database_url(&url).listeners(listeners)).await;
    shop.template
        .convert_and_send_to("patient", &1)
        .await
        .unwrap();
    shop.template
        .convert_and_send_to("unlimited", &2)
        .await
        .unwrap();
    assert_eq!(shop.receive("supplied").await, 1);

    let letter = shop
        .template
        .from("DLQ.unlimited")
        .receive()
        .await
        .unwrap()
        .unwrap();
    let cause = format!("{:?}", letter.properties().get("dlqDeliveryFailureCause"));
    assert!(
        cause.contains("idle_in_transaction_session_timeout") && cause.contains("`timeout`"),
        "{cause}"
    );
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn wait_for_a_connection_does_not_count_towards_the_timeout() {
    let database = Database::shared_postgres();
    let handlers = Gated::with_permits(0);
    let hurried = ListenerDef::new("hurried", async |id: i64, _: Inbox| id)
        .queue("hurried")
        .set("send_to", "done");
    let hurried = hurried
        .set("timeout", "2s")
        .set("redelivery.maximum_redeliveries", "0");
    let listeners = [
        handlers
            .listener()
            .set("concurrency", "3-3")
            .set("prefetch", "0"),
        hurried,
    ];
    let shop =
        Shop::start(with_pool_of_four(&database.create("db_crowded")).listeners(listeners)).await;
    shop.template
        .to("orders")
        .convert_and_send_batch(&[1, 2, 3])
        .await
        .unwrap();
    wait_until("the handlers have all their connections", || {
        handlers.calls() == 3
    })
    .await;
    shop.template
        .convert_and_send_to("hurried", &7)
        .await
        .unwrap();
    sleep(secs(3)).await;
    handlers.gate.close();
    assert_eq!(shop.receive("done").await, 7);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn serializable_handlers_do_not_conflict_over_our_tables() {
    const ORDERS: u64 = 400;
    let database = Database::shared_postgres();
    let url = database.create("db_serializable");
    psql(
        database,
        "postgres",
        "ALTER DATABASE db_serializable SET default_transaction_isolation = serializable",
    );
    let handlers = Gated::with_permits(8);
    let shop = Shop::start(
        with_database_url(&url).add_listener(handlers.listener().set("concurrency", "8-8")),
    )
    .await;
    let orders =
        format!("SELECT corriere_queues.send('orders', n) FROM generate_series(1, {ORDERS}) n");
    shop.pool.execute(AssertSqlSafe(orders)).await.unwrap();
    for _ in 0..ORDERS {
        shop.receive("booked").await;
    }
    assert_eq!(handlers.calls(), ORDERS);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn role_that_may_only_send_gains_nothing_else() {
    let database = Database::shared_postgres();
    let url = database.create("db_roles");
    let shop = Shop::start(with_database_url(&url)).await;
    psql(
        database,
        "db_roles",
        "SET password_encryption = md5; CREATE USER billing PASSWORD 'secret'; CREATE SCHEMA billing AUTHORIZATION billing; \
         CREATE TABLE invoices (id BIGINT, customer BIGINT); GRANT INSERT ON invoices TO billing",
    );
    psql(database, "db_roles", sql_of_the_guide("CREATE TRIGGER"));
    let billing = format!(
        "postgres://billing:secret@127.0.0.1:{}/db_roles",
        database.port()
    );
    let billing = PgPool::connect(&billing).await.unwrap();
    let insert = "INSERT INTO invoices VALUES (1, 7)";
    psql(
        database,
        "db_roles",
        "GRANT USAGE ON SCHEMA corriere_queues TO billing",
    );
    assert!(
        billing
            .execute(insert)
            .await
            .unwrap_err()
            .to_string()
            .contains("permission denied")
    );

    psql(database, "db_roles", sql_of_the_guide("TO billing"));
    billing.execute(insert).await.unwrap();
    let invoice: Option<serde_json::Value> = shop
        .template
        .receive_and_convert_from("invoices")
        .await
        .unwrap();
    assert_eq!(invoice.unwrap()["id"], 1);
    for forbidden in [
        "SELECT * FROM corriere_queues.messages",
        "DELETE FROM corriere_queues.queue_messages",
        "SELECT corriere_queues.queue_purge('queue://invoices')",
        "SET LOCAL corriere_test.schema = billing; INSERT INTO invoices VALUES (2, 7)",
    ] {
        let error = billing
            .execute(forbidden)
            .await
            .unwrap_err()
            .into_database_error()
            .unwrap();
        assert_eq!(
            error.code().as_deref(),
            Some(INSUFFICIENT_PRIVILEGE),
            "{error}"
        );
    }

    // A cast and a function in the caller's search path are the caller's code, and must not run as
    // the owner.
    let attack = "CREATE TYPE billing.bait AS ENUM ('a'); \
        CREATE FUNCTION billing.whoami(billing.bait) RETURNS text LANGUAGE sql AS 'SELECT to_json(current_user::text)::text'; \
        CREATE CAST (billing.bait AS text) WITH FUNCTION billing.whoami; \
        CREATE FUNCTION billing.gen_random_uuid() RETURNS uuid LANGUAGE plpgsql AS 'BEGIN RAISE ''hijacked''; END'; \
        SET search_path = billing, pg_catalog; SELECT corriere_queues.send('names', 'a'::billing.bait)";
    billing.execute(attack).await.unwrap();
    let name: Option<serde_json::Value> = shop
        .template
        .receive_and_convert_from("names")
        .await
        .unwrap();
    assert_eq!(name.unwrap(), "billing");

    // PL/pgSQL resolves the type of a variable once in a session, with the search path of that
    // moment.
    let mut session = PgConnection::connect_with(&billing.connect_options())
        .await
        .unwrap();
    let attack = "CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (current_user = session_user); \
        SELECT corriere_queues.send_destination('names', NULL); \
        SELECT corriere_queues.send('names', 1)";
    session
        .execute(attack)
        .await
        .expect("the caller's check has run as the owner");
    assert_eq!(
        psql(database, "db_roles", include_str!("lent_rights.sql")),
        ""
    );

    // This is what a restore from `pg_dump --no-acl` leaves.
    psql(
        database,
        "db_roles",
        "GRANT EXECUTE ON FUNCTION corriere_queues.send_as_owner TO PUBLIC",
    );
    let error = billing
        .execute("SELECT corriere_queues.send('names', 1)")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("revoke that from PUBLIC"), "{error}");
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn trigger_in_a_test_reaches_only_the_queues_of_the_test() {
    let database = Database::shared_postgres();
    let url = database.create("db_tests");
    // The first test finds no real queues, and the second finds those of a real service.
    for _ in 0..2 {
        let app = TestApp::new()
            .listeners([])
            .set("data_sources.database.url", url.as_str())
            .start()
            .await;
        let pool = app.bean::<PgPool>("database");
        pool.execute("CREATE TABLE invoices (id BIGINT, customer BIGINT)")
            .await
            .unwrap();
        pool.execute(sql_of_the_guide("CREATE TRIGGER"))
            .await
            .unwrap();
        pool.execute("INSERT INTO invoices VALUES (1, 7)")
            .await
            .unwrap();
        assert_eq!(app.take_one::<serde_json::Value>("invoices").await["id"], 1);
        app.stop().await;

        let real = Shop::start(with_database_url(&url)).await;
        assert_eq!(
            real.number("SELECT count(*) FROM corriere_queues.messages")
                .await,
            0
        );
        real.stop().await;
    }
}
