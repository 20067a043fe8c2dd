//! Tests applications whose queues are in their own PostgreSQL database.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_tests::client_helpers::{or_timeout, wait_until, with_timeout};
use corriere_tests::databases::{Database, PASSWORD};
use corriere_tests::pgbouncer::PgBouncer;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AnyPool, AssertSqlSafe, Executor, PgConnection, PgPool, Postgres};

use super::brokers::{wait_for_readiness, with_database_url};
use super::support::add_effect;

#[derive(Serialize, Deserialize)]
pub(super) struct Meter {
    coins: u32,
}

#[corriere::saga(header = "meter")]
impl Meter {
    #[start(queue = "meter.parked")]
    async fn parked(millis: u32, saga: &mut Saga<Self>) -> Self {
        saga.timeout(Self::EXPIRED, secs(1) / 1_000 * millis);
        Self { coins: 0 }
    }

    #[on(queue = "meter.coins")]
    async fn paid(&mut self, _coin: i64, saga: &mut Saga<Self>) {
        self.coins += 1;
        saga.send("receipts", &self.coins);
    }

    #[timeout]
    async fn expired(&self, saga: &mut Saga<Self>) {
        saga.send("tickets", &self.coins);
        saga.complete();
    }
}

async fn book(id: i64, mut inbox: Inbox) -> sqlx::Result<i64> {
    add_effect(&mut inbox, id).await?;
    Ok(id)
}

pub(super) fn booking() -> ListenerDef {
    ListenerDef::new("book", book)
        .queue("orders")
        .set("send_to", "booked")
}

pub(super) struct Shop {
    pub(super) app: Application,
    pub(super) pool: PgPool,
    pub(super) template: JmsTemplate,
}

impl Shop {
    pub(super) async fn start(builder: corriere::ApplicationBuilder) -> Self {
        let builder = builder.before_listeners(async |beans| {
            beans
                .get::<AnyPool>()?
                .execute("CREATE TABLE IF NOT EXISTS effects (id BIGINT)")
                .await?;
            Ok(())
        });
        let app = builder.start().await.unwrap();
        assert!(app.broker().is_err(), "an embedded broker has started");
        let template = app.template().unwrap().with_receive_timeout(secs(60));
        Self {
            pool: app.bean("database").unwrap(),
            template,
            app,
        }
    }

    pub(super) async fn order(&self, id: i64) -> anyhow::Result<()> {
        let mut transaction = self.pool.begin().await?;
        self.template
            .to("orders")
            .convert_and_send_in(&mut transaction, &id)
            .await?;
        Ok(transaction.commit().await?)
    }

    pub(super) async fn receive(&self, queue: &str) -> i64 {
        self.template
            .receive_and_convert_from(queue)
            .await
            .unwrap()
            .unwrap()
    }

    pub(super) async fn number(&self, select: &str) -> i64 {
        sqlx::query_scalar(AssertSqlSafe(select))
            .fetch_one(&self.pool)
            .await
            .unwrap()
    }

    pub(super) async fn stop(self) {
        let rows = "SELECT COALESCE(pg_sequence_last_value(pg_get_serial_sequence('corriere_queues.corriere_outbox', 'id')::regclass), 0)";
        assert_eq!(
            self.number(rows).await,
            0,
            "a message has passed through the outbox"
        );
        self.app.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn schema_that_would_hide_the_tables_is_refused() {
    let url = Database::shared_postgres().create_unique();
    let hiding = with_database_url(&url)
        .set("data_sources.database.url", url.as_str())
        .set("data_sources.database.schema", "corriere");
    assert!(
        hiding
            .start()
            .await
            .unwrap_err()
            .to_string()
            .contains("would hide the tables")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn move_to_another_broker_must_be_deliberate_and_succeed() {
    let url = Database::shared_postgres().create_unique();
    with_database_url(&url).start().await.unwrap().stop().await;
    let elsewhere = || {
        with_database_url(&url)
            .url("tcp://127.0.0.1:1")
            .set("data_sources.database.url", url.as_str())
    };
    let error = elsewhere().start().await.unwrap_err().to_string();
    assert!(
        error.contains("previous_broker = \"postgres:corriere_queues\""),
        "{error}"
    );
    let deliberate = elsewhere().set(
        "data_sources.database.previous_broker",
        "postgres:corriere_queues",
    );
    let error = deliberate.start().await.unwrap_err().to_string();
    assert!(error.contains("accepts no connection"), "{error}");
    // The failed move has left the record alone.
    with_database_url(&url).start().await.unwrap().stop().await;
}

async fn lose_the_first_session(
    id: i64,
    mut inbox: Inbox<Postgres>,
    delivery: Delivery,
    pool: Bean<PgPool>,
) -> sqlx::Result<i64> {
    if !delivery.headers().redelivered() {
        let backend: i32 = sqlx::query_scalar("SELECT pg_backend_pid()")
            .fetch_one(&mut *inbox)
            .await?;
        // The session gets the same error as in a fast shutdown.
        sqlx::query("SELECT pg_terminate_backend($1, 60000)")
            .bind(backend)
            .execute(&*pool)
            .await?;
    }
    Ok(id)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn shutdown_at_the_commit_costs_no_attempt() {
    let url = &Database::shared_postgres().create_unique();
    let listener = ListenerDef::new("book", lose_the_first_session)
        .queue("orders")
        .set("send_to", "booked");
    let listener = listener.set("redelivery.maximum_redeliveries", "0");
    let shop = Shop::start(with_database_url(url).add_listener(listener)).await;
    shop.order(1).await.unwrap();
    assert_eq!(shop.receive("booked").await, 1);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn send_is_committed_delayed_and_cancelled() {
    let url = &Database::shared_postgres().create_unique();
    let shop = Shop::start(with_database_url(url).add_listener(booking())).await;
    let orders = || shop.template.to("orders");
    let mut transaction = shop.pool.begin().await.unwrap();
    orders()
        .convert_and_send_in(&mut transaction, &-1)
        .await
        .unwrap();
    transaction.rollback().await.unwrap();

    let (mut transaction, start) = (shop.pool.begin().await.unwrap(), Instant::now());
    let refused = orders()
        .duplicate_id("too long".repeat(100))
        .convert_and_send_in(&mut transaction, &-2)
        .await;
    assert!(refused.is_err());
    let cancelled = orders()
        .delay(secs(3600))
        .convert_and_send_in(&mut transaction, &-3)
        .await
        .unwrap();
    orders()
        .delay(secs(1))
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    assert!(
        shop.template
            .cancel_scheduled("orders", cancelled)
            .await
            .unwrap()
    );
    assert_eq!(shop.receive("booked").await, 1);
    assert!(start.elapsed() >= secs(1));
    assert!(shop.template.scheduled("orders").await.unwrap().is_empty());
    assert_eq!(shop.number("SELECT COUNT(*) FROM effects").await, 1);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn job_and_saga_timeout_fire() {
    let url = &Database::shared_postgres().create_unique();
    let job = ListenerDef::new("tick", async |_: Inbox| 7)
        .set("every", "1s")
        .set("send_to", "ticks");
    // Only a timeout that wakes the polling fires in time.
    let builder = with_database_url(url)
        .listeners(Meter::DEFS)
        .add_listener(job);
    let builder = builder.set("data_sources.database.url", url.as_str());
    let shop = Shop::start(builder.set("data_sources.database.outbox_poll_interval", "1h")).await;
    assert_eq!(shop.receive("ticks").await, 7);

    for meter in ["a", "b"] {
        // The coin is early, so the instance stores it and sends it again.
        shop.template
            .to("meter.coins")
            .property("meter", meter)
            .convert_and_send(&1)
            .await
            .unwrap();
        shop.template
            .to("meter.parked")
            .property("meter", meter)
            .convert_and_send(&500)
            .await
            .unwrap();
        shop.receive("tickets").await;
    }
    shop.stop().await;
}

/// Counts the outbox rows that are visible in the transaction of `connection`.
async fn count_outbox_rows(connection: &mut PgConnection) -> i64 {
    sqlx::query_scalar("SELECT COUNT(*) FROM corriere_queues.corriere_outbox")
        .fetch_one(connection)
        .await
        .unwrap()
}

/// Waits until a topic message goes straight into the queues.
///
/// Every topic message goes into the outbox until a background task has checked the application's
/// subscriptions. That task can run after `start` has returned.
async fn wait_until_topics_bypass_the_outbox(app: &Application) {
    let pool: PgPool = app.bean("database").unwrap();
    let template = app.template().unwrap();
    with_timeout("a topic message to bypass the outbox", async {
        loop {
            let mut transaction = pool.begin().await.unwrap();
            template
                .to("topic://probe")
                .convert_and_send_in(&mut transaction, &0)
                .await
                .unwrap();
            let rows = count_outbox_rows(&mut transaction).await;
            transaction.rollback().await.unwrap();
            if rows == 0 {
                break;
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn event_does_not_overtake_one_that_waits_in_the_outbox() {
    let url = &Database::shared_postgres().create_unique();
    // The relay cannot see the early event while its transaction is open.
    let (begun, early) = tokio::sync::oneshot::channel();
    let builder = with_database_url(url).before_listeners(async move |beans| {
        let (pool, template) = (beans.get::<PgPool>()?, beans.get::<JmsTemplate>()?);
        let mut transaction = pool.begin().await?;
        template
            .to("topic://news")
            .group("a")
            .convert_and_send_in(&mut transaction, &1)
            .await?;
        begun.send(transaction).map_err(|_| "the test has ended")?;
        Ok(())
    });
    let app = builder.start().await.unwrap();
    wait_until_topics_bypass_the_outbox(&app).await;
    let (template, mut transaction) = (app.template().unwrap(), early.await.unwrap());
    for group in ["a", "b"] {
        template
            .to("topic://news")
            .group(group)
            .convert_and_send_in(&mut transaction, &2)
            .await
            .unwrap();
    }

    let rows = count_outbox_rows(&mut transaction).await;
    assert_eq!(rows, 2, "only the events of the first group wait");
    transaction.rollback().await.unwrap();
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn existing_pool_is_a_data_source() {
    let url = &Database::shared_postgres().create_unique();
    let options = url
        .parse::<PgConnectOptions>()
        .unwrap()
        .options([("search_path", "shop")]);
    let pool = PgPoolOptions::new()
        .max_connections(3)
        .connect_with(options)
        .await
        .unwrap();
    pool.execute("CREATE SCHEMA shop").await.unwrap();
    let echo = ListenerDef::new("echo", async |id: i64, _: Inbox<Postgres>| id).queue("orders");
    let builder = Application::without_config().listeners(echo.set("send_to", "booked"));
    let shop = Shop::start(builder.data_source("database", pool)).await;
    assert_eq!(shop.pool.options().get_max_connections(), 3);

    shop.order(1).await.unwrap();
    assert_eq!(shop.receive("booked").await, 1);
    shop.template
        .to("orders")
        .property("corriereMessageKey", "own")
        .convert_and_send(&2)
        .await
        .unwrap();
    assert_eq!(shop.receive("booked").await, 2);
    assert_eq!(
        shop.number("SELECT COUNT(*) FROM corriere_queues.corriere_inbox")
            .await,
        1
    );
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn inbox_handler_and_saga_step_cost_one_commit() {
    const MESSAGES: i64 = 200;
    let database = Database::postgres();
    let builder = with_database_url(&database.url()).listeners([booking(), Meter::DEFS]);
    let shop = Shop::start(builder).await;
    shop.template
        .to("meter.parked")
        .property("meter", "a")
        .convert_and_send(&3_600_000)
        .await
        .unwrap();
    let handled = |id| {
        shop.app
            .listener_registry()
            .get(id)
            .unwrap()
            .status()
            .handled
    };
    wait_until("the saga has started", || handled(Meter::PARKED.id) == 1).await;

    // Transaction ids alone would also count the notifications, which change no row.
    let record_commits = "CREATE TABLE commits (id xid8 PRIMARY KEY); \
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
        INSERT INTO public.commits VALUES (pg_current_xact_id()) ON CONFLICT DO NOTHING; RETURN NULL; END $$";
    shop.pool.execute(record_commits).await.unwrap();
    for table in [
        "corriere_queues.queue_messages",
        "corriere_queues.corriere_inbox",
        "corriere_queues.corriere_saga",
        "effects",
    ] {
        // Claims are left out, because the machine's speed decides how many messages each takes.
        let events = if table.ends_with("messages") {
            "INSERT OR DELETE"
        } else {
            "INSERT OR UPDATE OR DELETE"
        };
        let trigger = format!(
            "CREATE TRIGGER record AFTER {events} ON {table} FOR EACH ROW EXECUTE FUNCTION record()"
        );
        shop.pool.execute(AssertSqlSafe(trigger)).await.unwrap();
    }

    for (listener, queue) in [("book", "orders"), (Meter::PAID.id, "meter.coins")] {
        let mut transaction = shop.pool.begin().await.unwrap();
        for id in 0..MESSAGES {
            let send = shop.template.to(queue).property("meter", "a");
            send.convert_and_send_in(&mut transaction, &id)
                .await
                .unwrap();
        }
        transaction.execute("DELETE FROM commits").await.unwrap();
        transaction.commit().await.unwrap();
        wait_until("the messages are handled", || {
            handled(listener) == MESSAGES.unsigned_abs()
        })
        .await;
        let commits = shop.number("SELECT COUNT(*) FROM commits").await;
        assert_eq!(commits, MESSAGES, "{listener}");
    }
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn idle_application_costs_at_most_five_statements_a_second() {
    let database = Database::postgres();
    database.execute(
        "postgres",
        "ALTER DATABASE corriere SET log_statement = 'all'",
    );
    let statements = || {
        let log = "SELECT pg_read_file(current_setting('data_directory') || '/../log')";
        let log = database.execute("postgres", log);
        log.matches("LOG:  statement").count() + log.matches("LOG:  execute").count()
    };
    let job = ListenerDef::new("nightly", async || {}).set("every", "24h");
    let mut builder = with_database_url(&database.url()).listeners([Meter::DEFS, job]);
    for id in ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"] {
        builder = builder.add_listener(ListenerDef::new(id, book).queue(id));
    }

    let shop = Shop::start(builder).await;
    for container in shop.app.listener_registry().all() {
        or_timeout(container.ready()).await;
    }
    // The sagas begin to poll after two seconds.
    tokio::time::sleep(secs(3)).await;
    let (before, start) = (statements(), Instant::now());

    // In a shorter time, the result would depend on the phases of the slower timers.
    tokio::time::sleep(secs(30)).await;
    assert_eq!(shop.app.health().readiness().await.status, HealthStatus::Up);
    let rate = (statements() - before) as f64 / start.elapsed().as_secs_f64();
    println!("{rate:.1} statements a second");
    assert!(rate > 0.0 && rate <= 5.0);
    shop.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn work_resumes_after_an_outage_and_after_a_read_only_failover() {
    let mut database = Database::postgres();
    let listener = booking().set("redelivery.maximum_redeliveries", "1");
    let shop = Shop::start(with_database_url(&database.url()).add_listener(listener)).await;
    let resume = async |id| {
        wait_for_readiness(&shop.app, HealthStatus::Up).await;
        // Every connection of the pool must write again.
        for result in futures_util::future::join_all([id; 10].map(|id| shop.order(id))).await {
            result.unwrap();
        }
        for _ in 0..10 {
            assert_eq!(shop.receive("booked").await, id);
        }
        // A receive does not wait for its acknowledgement, which the next outage would lose.
        let count = "SELECT COUNT(*) FROM corriere_queues.queue_messages";
        with_timeout("the replies are acknowledged", async {
            while shop.number(count).await > 0 {
                tokio::time::sleep(secs(1) / 100).await;
            }
        })
        .await;
    };
    resume(1).await;
    database.stop();
    wait_for_readiness(&shop.app, HealthStatus::Down).await;
    database.start();
    resume(2).await;

    // A session keeps this setting, as a connection to a former primary stays read-only.
    database.execute(
        "postgres",
        "ALTER DATABASE corriere SET default_transaction_read_only = on",
    );
    let disconnect =
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = 'corriere'";
    database.execute("postgres", disconnect);
    for result in futures_util::future::join_all([0; 10].map(|id| shop.order(id))).await {
        assert!(format!("{:#}", result.unwrap_err()).contains("read-only"));
    }
    let report = shop.app.health().readiness().await;
    assert_eq!(
        report.components["data_sources.database"].status,
        HealthStatus::Down,
        "{report:?}"
    );
    database.execute(
        "postgres",
        "ALTER DATABASE corriere RESET default_transaction_read_only",
    );
    resume(3).await;
    assert_eq!(shop.number("SELECT COUNT(*) FROM effects").await, 30);
    shop.stop().await;
}

#[corriere::test]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn each_test_has_a_schema_of_its_own(app: TestApp) {
    let database = Database::postgres();
    // The tables of a real application must stay out of the tests' reach.
    Shop::start(with_database_url(&database.url()))
        .await
        .stop()
        .await;
    let start = async |app: TestApp| {
        let app = app
            .listeners(booking())
            .set("data_sources.database.url", database.url())
            .start()
            .await;
        app.bean::<PgPool>("database")
            .execute("CREATE TABLE effects (id BIGINT)")
            .await
            .unwrap();
        app
    };
    let (first, second) = (start(app).await, start(TestApp::new()).await);
    first.send("orders", &1).await;
    assert_eq!(first.take_one::<i64>("booked").await, 1);
    let first = first.crash().await;
    for (app, expected) in [(&first, 1), (&second, 0)] {
        let count = sqlx::query_scalar::<_, i64>("SELECT COUNT(*) FROM corriere_inbox");
        assert_eq!(
            count
                .fetch_one(&app.bean::<PgPool>("database"))
                .await
                .unwrap(),
            expected
        );
    }

    drop((first, second));
    let left = "SELECT (SELECT COUNT(*) FROM pg_namespace WHERE nspname LIKE 'corriere_test%'), \
                (SELECT COUNT(*) FROM corriere_queues.corriere_inbox)";
    assert_eq!(database.execute("corriere", left), "0|0");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn rotated_password_comes_from_the_pool_a_file_or_a_callback() {
    const TOKEN: &str = "db:5432/?Action=connect&Key=a%2Fb+c@d";
    let (database, file) = (
        Database::postgres(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    let rotate = async |shop: Shop, password: &str| {
        database.execute(
            "postgres",
            &format!("SET password_encryption = md5; ALTER USER corriere PASSWORD '{password}'"),
        );
        database.execute(
            "postgres",
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'corriere'",
        );
        wait_for_readiness(&shop.app, HealthStatus::Up).await;
        shop.order(1).await.unwrap();
        assert_eq!(shop.receive("booked").await, 1);
        shop.stop().await;
    };
    let builder = || Application::without_config().listeners(booking());

    let pool = PgPool::connect(&database.url()).await.unwrap();
    let shop = Shop::start(builder().data_source("database", pool.clone())).await;
    pool.set_connect_options(PgConnectOptions::clone(&pool.connect_options()).password(TOKEN));
    rotate(shop, TOKEN).await;

    std::fs::write(&file, TOKEN).unwrap();
    let url = database.url().replace(&format!(":{PASSWORD}"), "");
    let with_file = builder()
        .set("data_sources.database.url", url.as_str())
        .set("connection_factories.default.url", url.as_str())
        .set(
            "connection_factories.default.password_file",
            file.path().to_str().unwrap(),
        );
    let shop = Shop::start(with_file).await;
    std::fs::write(&file, "third").unwrap();
    rotate(shop, "third").await;

    let (issuer, token) = tokio::sync::watch::channel("third");
    let fetch_token = move || std::future::ready(std::io::Result::Ok((*token.borrow()).to_owned()));
    let factory = corriere::core::ConnectionFactory::from_url(&url)
        .unwrap()
        .with_password_source(fetch_token);
    let with_callback = builder()
        .set("data_sources.database.url", url.as_str())
        .connection_factory("default", factory);
    let shop = Shop::start(with_callback).await;
    issuer.send_replace("fourth");
    rotate(shop, "fourth").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and PgBouncer; run `cargo xtask release-check slow`"]
async fn inbox_jobs_that_fill_a_pooler_for_a_whole_lease_run_once() {
    const JOBS: i64 = 72;
    static RUNS: AtomicI64 = AtomicI64::new(0);
    async fn slow_job(id: i64, inbox: Inbox) -> sqlx::Result<i64> {
        RUNS.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(secs(10)).await;
        book(id, inbox).await
    }

    let database = Database::postgres();
    let pooler = PgBouncer::start(&database, "ignore_startup_parameters = extra_float_digits");
    let mut shops = Vec::new();
    for instance in 0..3 {
        let listener = ListenerDef::new("slow", slow_job)
            .queue("orders")
            .set("send_to", "booked")
            .set("concurrency", "1-8");
        let url = format!("{}?application_name=instance{instance}", pooler.url());
        shops.push(Shop::start(with_database_url(&url).add_listener(listener)).await);
    }
    for id in 0..JOBS {
        shops[0].order(id).await.unwrap();
    }
    for _ in 0..JOBS {
        shops[0].receive("booked").await;
    }
    assert_eq!(
        (
            RUNS.load(Ordering::Relaxed),
            shops[0].number("SELECT COUNT(*) FROM effects").await
        ),
        (JOBS, JOBS)
    );
    for shop in shops {
        shop.stop().await;
    }
}
