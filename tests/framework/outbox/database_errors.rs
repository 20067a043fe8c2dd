//! Tests that a full disk or an I/O error in Corriere's own statements costs a message no attempt.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::databases::Database;
use sqlx::Executor;

use super::brokers::{wait_for_readiness, with_database_url};

/// Shows that the order outlasts the fault, although a single counted failure would dead-letter it.
async fn order_outlasts_the_fault(
    url: &str,
    listener: ListenerDef,
    begin_fault: impl FnOnce(),
    end_fault: impl FnOnce(),
) {
    let listener = listener
        .queue("orders")
        .set("send_to", "shipped")
        .set("stall_threshold", "2s")
        .set("redelivery.maximum_redeliveries", "0");
    let builder = with_database_url(url).add_listener(listener);
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    let container = app.listener_registry().get("ship").unwrap();

    tokio::task::block_in_place(begin_fault);
    template.convert_and_send_to("orders", "tea").await.unwrap();
    let letters = app.service().dead("ship");
    or_timeout(async {
        while container.status().hold.is_none() {
            assert_eq!(letters.count().await.unwrap().messages, 0);
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
    wait_for_readiness(&app, HealthStatus::Degraded).await;

    tokio::task::block_in_place(end_fault);
    let shipped: Option<String> = template.receive_and_convert_from("shipped").await.unwrap();
    assert!(shipped.unwrap().starts_with("tea"));
    wait_for_readiness(&app, HealthStatus::Up).await;
    app.stop().await;
}

fn with_inbox() -> ListenerDef {
    ListenerDef::new("ship", async |order: String, _: Inbox| order)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn full_disk_and_io_error_cost_no_attempt_on_postgres() {
    let plain = || ListenerDef::new("ship", async |order: String| order);
    let cases = [
        ("58030", plain()),
        ("58030", plain().set("ack", "transacted")),
        ("58030", with_inbox()),
        ("53100", with_inbox()),
    ];
    let run = async |(number, (code, listener)): (usize, (&str, ListenerDef))| {
        let database = Database::shared_postgres();
        let name = format!("db_fault_{number}");
        let trigger = format!(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                 IF NEW::text LIKE '%shipped%' THEN RAISE 'bad disk' USING ERRCODE = '{code}'; END IF; \
                 RETURN NEW; \
             END $$; \
             CREATE TRIGGER fail BEFORE INSERT ON corriere_queues.queue_messages \
             FOR EACH ROW EXECUTE FUNCTION fail()"
        );
        Box::pin(order_outlasts_the_fault(
            &database.create(&name),
            listener,
            || _ = database.execute(&name, &trigger),
            || _ = database.execute(&name, "DROP FUNCTION fail CASCADE"),
        ))
        .await;
    };
    futures_util::future::join_all(cases.into_iter().enumerate().map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
async fn full_disk_costs_no_attempt_on_mariadb() {
    let database = Database::shared_mariadb();
    let trigger = "CREATE TRIGGER fail BEFORE INSERT ON corriere_outbox FOR EACH ROW \
        SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table is full'";
    Box::pin(order_outlasts_the_fault(
        &database.create("db_fault"),
        with_inbox(),
        || _ = database.execute("db_fault", trigger),
        || _ = database.execute("db_fault", "DROP TRIGGER fail"),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_costs_no_attempt_on_sqlite() {
    static IS_FULL: AtomicBool = AtomicBool::new(false);

    /// Limits the file to its present size, and replies with more than its free pages hold.
    async fn ship(order: String, mut inbox: Inbox) -> sqlx::Result<String> {
        let limit = if IS_FULL.load(Ordering::Relaxed) {
            "PRAGMA max_page_count = 1"
        } else {
            "PRAGMA max_page_count = 1000000"
        };
        inbox.execute(limit).await?;
        Ok(order.repeat(100_000))
    }

    let directory = tempfile::tempdir().unwrap();
    Box::pin(order_outlasts_the_fault(
        &format!("sqlite:{}/shop.db", directory.path().display()),
        ListenerDef::new("ship", ship),
        || IS_FULL.store(true, Ordering::Relaxed),
        || IS_FULL.store(false, Ordering::Relaxed),
    ))
    .await;
}

/// On macOS, a plain fsync leaves the data in the drive's cache.
#[tokio::test(flavor = "multi_thread")]
async fn sqlite_asks_for_a_full_fsync() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/shop.db", directory.path().display());
    let app = with_database_url(&url).start().await.unwrap();
    let pool: sqlx::AnyPool = app.bean("database").unwrap();
    let setting = sqlx::query_scalar::<_, i64>("PRAGMA fullfsync");
    assert_eq!(setting.fetch_one(&pool).await.unwrap(), 1);
    app.stop().await;
}
