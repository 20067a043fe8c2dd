//! What the cancellation of a handler stops, and what its answer claims.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use corriere_database::DataSource;
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::pgbouncer::PgBouncer;
use futures_util::StreamExt;
use serde_json::json;
use sqlx::{AnyConnection, AnyPool, AssertSqlSafe, Executor};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::start;

/// The number of handlers that can have a transaction, with the default size of the pool.
const TRANSACTIONS: i64 = 8;

fn cancel(console: &AdminClient, listener: &str, id: &str) -> (u16, String) {
    let body = json!({ "id": id }).to_string();
    console.call(&format!("POST listeners/{listener}/cancel"), &body)
}

async fn wait_for_count(connection: &mut AnyConnection, select: &str, expected: i64) {
    println!("waiting until `{select}` returns {expected}");
    let count = || sqlx::query_scalar::<_, i64>(AssertSqlSafe(select));
    or_timeout(async {
        while count().fetch_one(&mut *connection).await.unwrap() != expected {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// The statement in which a handler hangs while it has locked a row.
struct Hang {
    statement: &'static str,
    is_repaired: AtomicBool,
}

#[jms_listener(id = "book", queue = "bookings")]
async fn book(mut inbox: Inbox, hang: Bean<Hang>) -> sqlx::Result<()> {
    inbox.execute("UPDATE seats SET sold = sold + 1").await?;
    if !hang.is_repaired.load(Ordering::SeqCst) {
        sqlx::query(hang.statement).execute(&mut *inbox).await?;
    }
    Ok(())
}

/// The application uses `url`, and the test watches the server through `direct_url`.
async fn cancel_stops_only_the_handlers_statement(url: &str, direct_url: &str) {
    let (statement, sessions) = if url.starts_with("mysql") {
        (
            "SELECT SLEEP(600)",
            "SELECT COUNT(*) FROM information_schema.PROCESSLIST \
             WHERE DB = DATABASE() AND STATE = 'User sleep'",
        )
    } else {
        (
            "SELECT pg_sleep(600)",
            "SELECT COUNT(*) FROM pg_stat_activity \
             WHERE datname = current_database() AND wait_event = 'PgSleep'",
        )
    };
    let source = DataSource::from_url(direct_url).unwrap();
    let mut observer = source.connect().await.unwrap();
    for setup in [
        "CREATE TABLE seats (sold BIGINT)",
        "INSERT INTO seats VALUES (0)",
    ] {
        observer.execute(setup).await.unwrap();
    }

    let hang = Hang {
        statement,
        is_repaired: AtomicBool::new(false),
    };
    let builder = admin_application("persistent = false")
        .listeners([book::DEF])
        .bean(hang)
        .set("data_sources.db.url", url);
    let (app, console) = start(builder).await;

    // The same statement, from the same user and the same pool.
    let pool: AnyPool = app.bean("db").unwrap();
    let bystander = AbortOnDropHandle::new(tokio::spawn(async move {
        pool.execute(statement).await.map(drop)
    }));
    wait_for_count(&mut observer, sessions, 1).await;

    let template = app.template().unwrap();
    for number in 0..TRANSACTIONS {
        let id = template.convert_and_send_to("bookings", &number).await;
        wait_for_count(&mut observer, sessions, 2).await;
        let (status, answer) = cancel(&console, "book", &id.unwrap().to_string());
        wait_for_count(&mut observer, sessions, 1).await;
        assert!(
            status == 200 && answer.contains("continue"),
            "{status} {answer}"
        );
    }

    wait_until("all are dead letters", || {
        console.get("causes/book")["count"] == TRANSACTIONS
    })
    .await;
    let hang: Bean<Hang> = app.bean_by_type().unwrap();
    hang.is_repaired.store(true, Ordering::SeqCst);
    console.ok(
        "POST messages/dead/retry",
        r#"{"listener": "book", "all": true}"#,
    );
    wait_for_count(&mut observer, "SELECT sold FROM seats", TRANSACTIONS).await;
    assert!(!bystander.is_finished());

    drop(bystander);
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn cancel_stops_only_the_handlers_statement_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    cancel_stops_only_the_handlers_statement(&url, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
async fn cancel_stops_only_the_handlers_statement_on_mariadb() {
    let url = Database::shared_mariadb().create_unique();
    cancel_stops_only_the_handlers_statement(&url, &url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and PgBouncer; run `cargo xtask release-check slow`"]
async fn cancel_stops_only_the_handlers_statement_behind_a_pooler() {
    let database = Database::postgres();
    let pooler = PgBouncer::start(&database, "ignore_startup_parameters = extra_float_digits");
    let direct_url = database.create("db_cancel");
    let url = direct_url.replace(
        &format!(":{}/", database.port()),
        &format!(":{}/", pooler.port()),
    );
    cancel_stops_only_the_handlers_statement(&url, &direct_url).await;
}

/// The server's sessions that run a statement with the marker `/* endless */`.
const ENDLESS_STATEMENTS: &str = "SELECT COUNT(*) FROM pg_stat_activity \
    WHERE datname = current_database() AND state = 'active' AND query LIKE '/* endless */%'";

#[jms_listener(id = "read", queue = "reads", shutdown_timeout = "100ms")]
async fn read(statement: String, mut inbox: Inbox) {
    let mut rows = inbox.fetch(AssertSqlSafe(format!("/* endless */ {statement}")));
    rows.next().await;
    std::future::pending::<()>().await;
}

fn reading(url: &str) -> corriere::ApplicationBuilder {
    admin_application("persistent = false")
        .listeners([read::DEF])
        .set("data_sources.db.url", url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn cancel_stops_a_statement_that_keeps_sending_rows_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    let mut observer = DataSource::from_url(&url).unwrap().connect().await.unwrap();
    let (app, console) = start(reading(&url)).await;
    let template = app.template().unwrap();
    let rows = "SELECT generate_series(1, 10000000000)";
    let id = template.convert_and_send_to("reads", rows).await.unwrap();
    wait_for_count(&mut observer, ENDLESS_STATEMENTS, 1).await;

    cancel(&console, "read", &id.to_string());
    wait_for_count(&mut observer, ENDLESS_STATEMENTS, 0).await;
    or_timeout(app.stop()).await;
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
fn stop_ends_the_statement_of_an_aborted_handler_on_postgres() {
    let url = Database::shared_postgres().create_unique();
    let wait_for_statements = async |count| {
        let mut observer = DataSource::from_url(&url).unwrap().connect().await.unwrap();
        wait_for_count(&mut observer, ENDLESS_STATEMENTS, count).await;
    };
    // The end of this runtime stands for the end of the process.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let app = reading(&url).start().await.unwrap();
        let template = app.template().unwrap();
        let sent = template.convert_and_send_to("reads", "SELECT pg_sleep(600)");
        sent.await.unwrap();
        wait_for_statements(1).await;
        or_timeout(app.stop()).await;
    });
    let observer = tokio::runtime::Runtime::new().unwrap();
    observer.block_on(wait_for_statements(0));
}

struct Printer {
    has_started: AtomicBool,
    /// A semaphore that is closed to end the handler.
    gate: Semaphore,
}

#[jms_listener(id = "print", queue = "prints")]
async fn print(printer: Bean<Printer>) {
    printer.has_started.store(true, Ordering::SeqCst);
    let runtime = tokio::runtime::Handle::current();
    tokio::task::block_in_place(|| _ = runtime.block_on(printer.gate.acquire()));
}

fn printing() -> corriere::ApplicationBuilder {
    admin_application("persistent = false")
        .listeners([print::DEF])
        .bean(Printer {
            has_started: AtomicBool::new(false),
            gate: Semaphore::new(0),
        })
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_says_that_a_handler_continues_while_it_blocks_its_thread() {
    let (app, console) = start(printing()).await;
    let printer: Bean<Printer> = app.bean_by_type().unwrap();
    let template = app.template().unwrap();
    let id = template.convert_and_send_to("prints", &1).await.unwrap();
    wait_until("the handler blocks", || {
        printer.has_started.load(Ordering::SeqCst)
    })
    .await;

    let (status, answer) = cancel(&console, "print", &id.to_string());
    printer.gate.close();
    assert!(
        status == 409 && answer.contains("continues"),
        "{status} {answer}"
    );
    wait_until("the handler has succeeded", || {
        console.get("listeners/print")["handled"] == 1
    })
    .await;
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_says_that_the_handler_of_a_frozen_instance_may_still_run() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/shop.db", directory.path().display());
    let (app, console) = start(printing().set("data_sources.db.url", url.as_str())).await;
    let source = DataSource::from_url(&url).unwrap();
    let mut connection = source.connect().await.unwrap();

    // A frozen instance leaves its last summary behind, and takes no orders.
    let mut frozen = json!(app.service().instances().await.unwrap()[0]);
    frozen["id"] = json!("frozen");
    frozen["name"] = json!("worker-2");
    frozen["listeners"][0]["running"] =
        json!([{ "id": "ID:1", "attempt": 1, "elapsed": Duration::ZERO }]);
    let insert = "INSERT INTO corriere_service (kind, name, version, content, expires_at) \
                  VALUES ('instance', 'frozen', 1, ?, ?)";
    let insert = sqlx::query(insert)
        .bind(frozen.to_string().into_bytes())
        .bind(i64::MAX);
    insert.execute(&mut connection).await.unwrap();

    let answer = tokio::task::spawn_blocking(move || cancel(&console, "print", "ID:1"));
    let orders = "SELECT COUNT(*) FROM corriere_service WHERE kind = 'order'";
    wait_for_count(&mut connection, orders, 1).await;
    let expire = "UPDATE corriere_service SET expires_at = 0 WHERE name = 'frozen'";
    connection.execute(expire).await.unwrap();

    let (status, answer) = answer.await.unwrap();
    assert!(
        status == 503 && answer.contains("worker-2") && answer.contains("may still be running"),
        "{status} {answer}"
    );
    app.stop().await;
}
