//! Tests the history in a database, and that a problem with its table harms nothing else.

use std::sync::Mutex;

use corriere::ApplicationBuilder;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::HistoryPage;
use corriere::sql::sqlx::{self, AnyConnection, AnyPool, AssertSqlSafe, Connection, Executor};
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::log_capture::LogCapture;
use serde_json::{Value, json};

use super::{all_attempts, history, outline, wait_for_attempts, wait_for_page};

on_each_database! {
    postgres_options = "";
    instances_share_a_history_that_survives_a_restart,
    search_reaches_each_match_behind_many_records,
    expired_records_are_pruned,
    locked_table_causes_only_a_gap,
    dropped_table_causes_only_a_gap,
    timeline_continues_through_the_copies_that_a_saga_stores,
    dead_letter_that_a_handler_sends_back_continues_its_timeline,
    closure_listeners_of_two_services_keep_their_own_records,
}

/// Sends the e-mail through the outbox, so that the tests also see whether the outbox goes on.
async fn on_order(
    order: Value,
    template: Bean<JmsTemplate>,
    pool: Bean<AnyPool>,
) -> anyhow::Result<()> {
    let mut transaction = pool.begin_write().await?;
    template
        .to("emails")
        .convert_and_send_in(&mut transaction, &order)
        .await?;
    Ok(transaction.commit().await?)
}

/// Starts an instance that has a broker of its own. Any instance can publish a row of the outbox,
/// so place orders only while one instance runs.
async fn shop(database: &str, retention: &str) -> Application {
    let builder = shop_builder(database, retention).listeners(listeners());
    builder.start().await.unwrap()
}

fn listeners() -> [ListenerDef; 2] {
    [
        ListenerDef::new("on_order", on_order).queue("orders"),
        mailer(),
    ]
}

fn shop_builder(database: &str, retention: &str) -> ApplicationBuilder {
    let name = corriere::core::ConnectionId::unique().to_string();
    Application::without_config()
        .set("broker.name", name.replace(':', "-"))
        .set("broker.persistent", false)
        .set("data_sources.database.url", database)
        .set("data_sources.database.broker_id", "shop")
        .set("listener_containers.default.history", retention)
}

fn mailer() -> ListenerDef {
    ListenerDef::new("on_email", async |_: Value| {}).queue("emails")
}

/// Sends `payloads` to `queue`, waits for as many e-mails, and returns the key of the first send.
async fn send(app: &Application, queue: &str, payloads: &[Value]) -> String {
    let mailer = app.listener_registry().get("on_email").unwrap();
    let expected = mailer.status().handled + payloads.len() as u64;
    let template = app.template().unwrap();
    let ids = template
        .to(queue)
        .convert_and_send_batch(payloads)
        .await
        .unwrap();
    wait_until("the e-mails are sent", || {
        mailer.status().handled == expected
    })
    .await;
    ids[0].to_string()
}

async fn place_order(app: &Application, id: u64) -> String {
    send(app, "orders", &[json!({ "id": id })]).await
}

/// An operator's connection to the database that has the history.
struct Operator {
    connection: AnyConnection,
    table: &'static str,
}

impl Operator {
    async fn connect(database: &str) -> Self {
        let is_sqlite = database.starts_with("sqlite");
        let url = format!("{database}{}", if is_sqlite { ".history" } else { "" });
        let is_postgres = database.starts_with("postgres");
        Self {
            connection: AnyConnection::connect(&url).await.unwrap(),
            table: if is_postgres {
                "corriere_queues.corriere_history"
            } else {
                "corriere_history"
            },
        }
    }

    /// Runs `sql`, in which `HISTORY` stands for the table.
    async fn execute(&mut self, sql: &str) {
        let sql = AssertSqlSafe(sql.replace("HISTORY", self.table));
        self.connection.execute(sql).await.unwrap();
    }

    async fn lock(&mut self) {
        let sql = match self.connection.backend_name() {
            "PostgreSQL" => "BEGIN; LOCK TABLE HISTORY",
            "MySQL" => "LOCK TABLES HISTORY WRITE",
            _ => "BEGIN IMMEDIATE",
        };
        self.execute(sql).await;
    }

    async fn count_rows(&mut self) -> i64 {
        let select = AssertSqlSafe(format!("SELECT COUNT(*) FROM {}", self.table));
        sqlx::query_scalar(select)
            .fetch_one(&mut self.connection)
            .await
            .unwrap()
    }
}

async fn instances_share_a_history_that_survives_a_restart(database: &str) {
    let first = shop(database, "1h").await;
    let key = place_order(&first, 4711).await;
    let second = shop(database, "1h").await;
    wait_for_attempts(&history(&second, "on_email"), 1).await;
    wait_for_attempts(&history(&second, "on_order"), 1).await;
    first.stop().await;

    let restarted = shop(database, "1h").await;
    let web = shop_builder(database, "1h")
        .listeners(listeners())
        .send_only();
    for app in [second, restarted, web.start().await.unwrap()] {
        let timeline = app.service().timeline(&key).await.unwrap();
        assert_eq!(
            outline(&timeline),
            ["0 on_order handled", "1 on_email handled"]
        );
        assert!(timeline.coverage.only_instance.is_none() && timeline.coverage.gaps.is_empty());

        let page = history(&app, "on_order")
            .search("4711")
            .list()
            .await
            .unwrap();
        let [attempt] = &*page.attempts else {
            panic!("{page:?}")
        };
        assert!(page.coverage.since <= attempt.ended_at);
        assert_eq!(
            history(&app, "on_order")
                .get(&attempt.id)
                .await
                .unwrap()
                .key,
            attempt.key
        );
        app.stop().await;
    }
}

async fn search_reaches_each_match_behind_many_records(database: &str) {
    let app = shop(database, "1h").await;
    let template = app.template().unwrap();
    let escaped = Message::from_text(r#"{"name":"\u0041da"}"#);
    let key = template
        .to("emails")
        .send(&escaped)
        .await
        .unwrap()
        .to_string();
    let emails = history(&app, "on_email");
    wait_for_attempts(&emails, 1).await;
    let mut others = Vec::from_iter((0..1_200).map(|number| json!({ "name": "Bob", "n": number })));
    others.extend([json!("x".repeat(17_000)), json!({ "name": "last" })]);
    send(&app, "emails", &others).await;
    wait_for_attempts(&emails.clone().search("last"), 1).await;

    assert_eq!(all_attempts(&emails).await.len(), 1_203);
    assert_eq!(
        all_attempts(&emails.clone().search("Bob").limit(1_000))
            .await
            .len(),
        1_200
    );
    for selection in [emails.clone().search(&key), emails.field("/name", "Ada")] {
        let page = selection.list().await.unwrap();
        assert_eq!(
            (page.attempts.len(), page.examined, page.next),
            (1, 1_203, None)
        );
        assert_eq!(page.coverage.dropped_payloads, 1);
    }
    app.stop().await;
}

/// A lock that lets readers pass keeps the records waiting in the process.
#[tokio::test(flavor = "multi_thread")]
async fn answer_counts_the_records_that_wait_for_the_table() {
    let directory = tempfile::tempdir().unwrap();
    let database = format!("sqlite:{}/shop.db", directory.path().display());
    let app = start_with_a_record(&database).await;
    let emails = history(&app, "on_email");
    assert_eq!(emails.list().await.unwrap().coverage.unwritten, 0);

    let mut operator = Operator::connect(&database).await;
    operator.lock().await;
    send(&app, "emails", &vec![json!("burst"); 2_000]).await;
    let page = wait_for_page(&emails, |it| it.coverage.unwritten > 0).await;
    assert_eq!(page.attempts.len(), 1);
    app.stop().await;
}

async fn expired_records_are_pruned(database: &str) {
    let app = shop(database, "1h").await;
    let mut emails = vec![json!("old"); 1_100];
    emails.push(json!("last"));
    send(&app, "emails", &emails).await;
    wait_for_attempts(&history(&app, "on_email").search("last"), 1).await;

    let mut operator = Operator::connect(database).await;
    operator
        .execute("UPDATE HISTORY SET expires_at = 1 WHERE id > 1")
        .await;
    assert_eq!(all_attempts(&history(&app, "on_email")).await.len(), 1);
    send(&app, "emails", &[json!("new")]).await;
    wait_for_attempts(&history(&app, "on_email"), 2).await;
    or_timeout(async {
        while operator.count_rows().await > 2 {
            tokio::time::sleep(secs(1) / 10).await;
        }
    })
    .await;
    assert_eq!(operator.count_rows().await, 2);
    app.stop().await;
}

#[derive(Serialize, Deserialize)]
struct Parcel {
    failures: u32,
}

static PACKING_ATTEMPTS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[corriere::saga(header = "parcel")]
impl Parcel {
    #[start(queue = "opened")]
    async fn opened(failures: u32) -> Self {
        Self { failures }
    }

    /// `test` tells the tests apart that run at the same time.
    #[on(queue = "packed")]
    async fn packed(&mut self, test: String, saga: &mut Saga<Self>) -> anyhow::Result<()> {
        let mut attempts = PACKING_ATTEMPTS.lock().unwrap();
        let earlier = attempts.iter().filter(|it| **it == test).count();
        attempts.push(test);
        anyhow::ensure!(earlier >= self.failures as usize, "no tape");
        saga.send("emails", "packed");
        Ok(())
    }
}

async fn timeline_continues_through_the_copies_that_a_saga_stores(database: &str) {
    let builder = shop_builder(database, "1h")
        .set(
            "listener_containers.default.redelivery.initial_delay",
            "1ms",
        )
        .listeners([Parcel::OPENED, Parcel::PACKED, mailer()]);
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap();
    let to = |queue| template.to(queue).property("parcel", 7);
    let early = to("packed")
        .convert_and_send(database)
        .await
        .unwrap()
        .to_string();
    wait_for_attempts(&history(&app, "parcel_packed"), 1).await;
    to("opened").convert_and_send(&1).await.unwrap();

    wait_for_attempts(&history(&app, "on_email"), 1).await;
    wait_for_page(&history(&app, "parcel_packed"), |it| {
        it.attempts[0].outcome == "handled"
    })
    .await;
    let mut entries = outline(&app.service().timeline(&early).await.unwrap());
    entries.dedup();
    let expected = [
        "0 parcel_packed stored",
        "0 parcel_packed retrying",
        "0 parcel_packed handled",
        "1 on_email handled",
    ];
    assert_eq!(entries, expected);
    app.stop().await;
}

async fn dead_letter_that_a_handler_sends_back_continues_its_timeline(database: &str) {
    let mails = async |_: Value, message: Message| match message.properties().get("isRepaired") {
        Some(_) => Ok(()),
        None => Err(ListenerError::dead_letter("no address")),
    };
    let repairs = async |letter: Message, template: Bean<JmsTemplate>| {
        let back = template.to("emails").property("isRepaired", true);
        anyhow::Ok(back.send(&letter).await.map(drop)?)
    };
    let builder = shop_builder(database, "1h").listeners([
        ListenerDef::new("on_order", on_order).queue("orders"),
        ListenerDef::new("on_email", mails).queue("emails"),
        ListenerDef::new("on_letter", repairs).queue("DLQ.emails"),
    ]);
    let app = builder.start().await.unwrap();
    let key = place_order(&app, 7).await;
    for (listener, attempts) in [("on_order", 1), ("on_email", 2), ("on_letter", 1)] {
        wait_for_attempts(&history(&app, listener), attempts).await;
    }

    let mut entries = outline(&app.service().timeline(&key).await.unwrap());
    // The attempts can end in the same millisecond.
    entries.sort();
    let expected = [
        "0 on_order handled",
        "1 on_email dead_lettered",
        "1 on_email handled",
        "1 on_letter handled",
    ];
    assert_eq!(entries, expected);
    app.stop().await;
}

/// Two services can have their listeners in files with the same path, such as `src/main.rs`.
async fn closure_listeners_of_two_services_keep_their_own_records(database: &str) {
    let app = shop(database, "1h").await;
    send(&app, "emails", &[json!("secret")]).await;
    wait_for_attempts(&history(&app, "on_email"), 1).await;
    app.stop().await;

    let other = shop_builder(database, "1h").listeners([mailer().queue("newsletters")]);
    let other = other.start().await.unwrap();
    assert!(all_attempts(&history(&other, "on_email")).await.is_empty());
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_file_is_created_although_the_applications_file_must_exist() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("shop.db");
    std::fs::write(&file, "").unwrap();
    let database = format!("sqlite:{}?mode=rw", file.display());
    start_with_a_record(&database).await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn connection_that_was_closed_while_idle_costs_no_record_on_postgres() {
    let database = Database::shared_postgres().create_unique();
    let app = start_with_a_record(&database).await;
    let terminate = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity \
        WHERE datname = current_database() AND pid <> pg_backend_pid()";
    Operator::connect(&database).await.execute(terminate).await;

    send(&app, "emails", &[json!("after the restart")]).await;
    let is_known = |it: &HistoryPage| it.attempts.len() as u64 + dropped_records(it) == 2;
    // Reading would replace the connection before the writer uses it.
    tokio::time::sleep(secs(1)).await;
    assert_eq!(
        dropped_records(&wait_for_page(&history(&app, "on_email"), is_known).await),
        0
    );
    app.stop().await;
}

fn dropped_records(page: &HistoryPage) -> u64 {
    page.coverage.gaps.iter().map(|gap| gap.records).sum()
}

/// Places order 1, and waits for its records. The history then has no gap.
async fn start_with_a_record(database: &str) -> Application {
    let app = shop(database, "1h").await;
    place_order(&app, 1).await;
    for listener in ["on_order", "on_email"] {
        assert_eq!(
            dropped_records(&wait_for_attempts(&history(&app, listener), 1).await),
            0
        );
    }
    app
}

/// Places order 2, and waits until the table has refused its record.
async fn lose_a_record(app: &Application, log: &LogCapture) {
    place_order(app, 2).await;
    wait_until("the history warns", || {
        log.lines_with("cannot write or prune the history") > 0
    })
    .await;
    assert_eq!(app.health().readiness().await.status, HealthStatus::Up);
}

/// Checks that order 3 is recorded, and that another instance sees the gap.
async fn expect_recovery(app: &Application, database: &str) {
    place_order(app, 3).await;
    let other = shop(database, "1h").await;
    // Order 2 has two records, of which the failed insert had at least one.
    let mut dropped = 0;
    for listener in ["on_order", "on_email"] {
        let attempts = history(&other, listener);
        wait_for_attempts(&attempts.clone().field("/id", 3), 1).await;
        let is_explained = |it: &HistoryPage| it.attempts.len() as u64 + dropped_records(it) == 1;
        dropped += dropped_records(&wait_for_page(&attempts.field("/id", 2), is_explained).await);
    }
    assert!(dropped > 0);
    other.stop().await;
}

/// Runs `scenario` on one thread, so that it can capture the log of its application alone.
async fn with_log(database: &str, scenario: impl AsyncFnOnce(&str, &LogCapture) + Send + 'static) {
    let database = database.to_owned();
    let run = move || {
        let (log, _guard) = LogCapture::capture();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime
            .unwrap()
            .block_on(Box::pin(scenario(&database, &log)));
    };
    tokio::task::spawn_blocking(run).await.unwrap();
}

async fn locked_table_causes_only_a_gap(database: &str) {
    with_log(database, async |database, log| {
        let app = start_with_a_record(database).await;
        let mut operator = Operator::connect(database).await;
        operator.lock().await;
        lose_a_record(&app, log).await;
        operator.connection.close().await.unwrap();
        expect_recovery(&app, database).await;

        // The application stops although the lock is never released.
        let mut operator = Operator::connect(database).await;
        operator.lock().await;
        place_order(&app, 4).await;
        assert!(or_timeout(app.stop()).await.abandoned.is_empty());
    })
    .await;
}

async fn dropped_table_causes_only_a_gap(database: &str) {
    with_log(database, async |database, log| {
        let app = start_with_a_record(database).await;
        let first = history(&app, "on_order")
            .list()
            .await
            .unwrap()
            .attempts
            .remove(0);
        Operator::connect(database)
            .await
            .execute("DROP TABLE HISTORY")
            .await;
        lose_a_record(&app, log).await;
        expect_recovery(&app, database).await;

        let coverage = history(&app, "on_order").list().await.unwrap().coverage;
        assert!(coverage.since > first.ended_at, "{coverage:?}");
        app.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn forbidden_table_causes_only_a_gap_on_postgres() {
    with_log(
        &Database::shared_postgres().create_unique(),
        async |database, log| {
            let app = start_with_a_record(database).await;
            let mut operator = Operator::connect(database).await;
            operator
                .execute("REVOKE ALL ON HISTORY FROM corriere")
                .await;
            lose_a_record(&app, log).await;
            let error = history(&app, "on_order")
                .list()
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("corriere_history") && error.contains("permission denied"),
                "{error}"
            );

            operator.execute("GRANT ALL ON HISTORY TO corriere").await;
            expect_recovery(&app, database).await;
            app.stop().await;
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn application_without_a_history_creates_no_table_on_postgres() {
    let database = Database::shared_postgres().create_unique();
    for (retention, expected) in [("0s", None), ("1h", Some(1))] {
        let app = shop(&database, retention).await;
        place_order(&app, 1).await;
        app.stop().await;
        let select =
            sqlx::query_scalar("SELECT 1 FROM pg_tables WHERE tablename = 'corriere_history'");
        let mut operator = Operator::connect(&database).await;
        assert_eq!(
            select
                .fetch_optional(&mut operator.connection)
                .await
                .unwrap(),
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn statements_of_the_guide_erase_records_on_postgres() {
    let database = Database::shared_postgres().create_unique();
    let app = shop(&database, "1h").await;
    send(
        &app,
        "emails",
        &[json!("ada@example.com"), json!("alan@example.com")],
    )
    .await;
    let emails = history(&app, "on_email");
    wait_for_attempts(&emails, 2).await;

    let mut operator = Operator::connect(&database).await;
    let page = include_str!("../../../docs/reference/finding-a-message.md");
    let blocks = page.split("```").filter_map(|it| it.strip_prefix("sql"));
    let statements = Vec::from_iter(blocks.filter(|it| it.contains("corriere_queues.")));
    assert_eq!(statements.len(), 2, "the page's statements for PostgreSQL");
    for (statement, remaining) in statements.into_iter().zip([1, 0]) {
        operator.execute(statement).await;
        wait_for_attempts(&emails, remaining).await;
    }
    app.stop().await;
}

/// Returns the number of pages that pruning reads to delete 1,000 expired rows, which are followed
/// by `kept` other rows. The two oldest rows are more than a million ids below the newest.
async fn pages_of_pruning(server: &Database, kept: u32) -> u32 {
    let name = format!("behind_{kept}");
    let database = server.create(&name);
    server.execute(&name, "CREATE EXTENSION pg_stat_statements");
    let app = start_with_a_record(&database).await;

    let mut operator = Operator::connect(&database).await;
    operator
        .execute(&format!(
            "ALTER TABLE HISTORY SET (autovacuum_enabled = off); \
             SELECT setval(pg_get_serial_sequence('HISTORY', 'id'), 1000001); \
             INSERT INTO HISTORY (listener, ended_at, expires_at, key_hash, \
                 dropped_bytes, details, message) \
             SELECT 'other', n, CASE WHEN n <= 1000 THEN n ELSE 9e15 END, n, 0, '', \
                 repeat('x', 500)::bytea FROM generate_series(1, 1000 + {kept}) n; \
             ANALYZE HISTORY"
        ))
        .await;
    send(&app, "emails", &[json!("new")]).await;
    let remaining = || {
        server.execute(
            &name,
            "SELECT count(*) FROM corriere_queues.corriere_history",
        )
    };
    wait_until("the table is pruned", || {
        remaining().trim() == (kept + 1).to_string()
    })
    .await;
    app.stop().await;

    let pages = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements \
        WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
        AND (query LIKE 'DELETE FROM%corriere_history%' OR query LIKE 'SELECT id%surplus%')";
    server.execute(&name, pages).trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn pruning_reads_no_more_pages_in_a_large_table_on_postgres() {
    let server = Database::postgres();
    let small = Box::pin(pages_of_pruning(&server, 20_000)).await;
    let large = Box::pin(pages_of_pruning(&server, 200_000)).await;
    println!("pruning has read {small} and {large} pages");
    assert!(large < 2 * small, "{small} and {large} pages");
}
