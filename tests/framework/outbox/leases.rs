//! Tests how an instance ends the leases that other instances have left in a data source.

use corriere::prelude::*;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use sqlx::Executor;

use super::brokers::with_database_url;
use super::postgres::Shop;
use super::support::{Fixture, builder};

/// Instances that keep crashing never watch a lease for its whole length. They rely on the mark.
#[tokio::test(flavor = "multi_thread")]
async fn overdue_lease_is_marked_and_ends_when_its_mark_expires() {
    const NEVER: i64 = i64::MAX / 2;
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/leases.db", directory.path().display());
    let observer = Fixture::start(&url).await;

    // Both leases last an hour, so the worker cannot end them by watching them.
    sqlx::query(
        "INSERT INTO corriere_service (kind, name, content, version, expires_at) VALUES \
         ('lease', 'overdue', CAST('3600000 a' AS BLOB), 0, ?), \
         ('lease', 'renewed', CAST('3600000 b' AS BLOB), unixepoch() * 1000, ?)",
    )
    .bind(NEVER)
    .bind(NEVER)
    .execute(&observer.pool)
    .await
    .unwrap();

    let listener = ListenerDef::new("work", async |_: u64| {}).queue("work");
    let worker = builder(&observer.broker, &url).add_listener(listener);
    let worker = worker.start().await.unwrap();
    let overdue = "corriere_service WHERE name = 'overdue'";
    let marked = format!("{overdue} AND expires_at < {NEVER}");
    observer.wait_for_count(&marked, 1).await;

    let expire =
        "UPDATE corriere_service SET expires_at = unixepoch() * 1000 WHERE name = 'overdue'";
    observer.pool.execute(expire).await.unwrap();
    observer.wait_for_count(overdue, 0).await;

    let unmarked = format!("corriere_service WHERE name = 'renewed' AND expires_at = {NEVER}");
    observer.wait_for_count(&unmarked, 1).await;
    worker.stop().await;
    observer.app.stop().await;
}

/// Otherwise, each unrelated crash would cost a polling message an attempt.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn handler_that_postpones_clears_the_record_of_a_crash() {
    let url = Database::shared_postgres().create_unique();
    let poll = async || Err::<(), _>(ListenerError::postpone(secs(3_600), "not paid yet"));
    let listener = ListenerDef::new("polls", poll).queue("polls");
    let shop = Shop::start(with_database_url(&url).add_listener(listener)).await;

    // The flag 4 records a crash, and the flag 1 a redelivery.
    let crash = "SELECT corriere_queues.send('polls', '1'); \
        UPDATE corriere_queues.queue_messages SET flags = 5";
    shop.pool.execute(crash).await.unwrap();
    let cleared = "SELECT count(*) FROM corriere_queues.queue_messages WHERE flags & 4 = 0";
    or_timeout(async {
        while shop.number(cleared).await == 0 {
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
    shop.stop().await;
}

/// A crash costs an attempt only if the message's row says that a handler has it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
async fn job_that_waits_for_its_lease_does_not_count_as_running() {
    const SAMPLES: i64 = 50;
    let url = Database::shared_postgres().create_unique();
    let job = ListenerDef::new("nightly", async || {})
        .set("cron", "0 0 29 2 *")
        .set("redelivery.maximum_redeliveries", "0");
    let shop = Shop::start(with_database_url(&url).add_listener(job)).await;
    let container = shop.app.listener_registry().get("nightly").unwrap();

    // A crash during the job has left its lease, and has flagged its message.
    let crash = "INSERT INTO corriere_queues.corriere_service \
        VALUES ('lease', 'job jobs.nightly', 1e15, '3600000 a', 1e15); \
        SELECT corriere_queues.send('jobs.nightly', '1'); \
        UPDATE corriere_queues.queue_messages SET flags = 5";
    shop.pool.execute(crash).await.unwrap();
    wait_until("the job is postponed", || container.status().failed > 0).await;

    let is_running = "SELECT count(*) FROM corriere_queues.queue_messages WHERE flags & 8 = 8";
    let mut running = 0;
    for _ in 0..SAMPLES {
        running += shop.number(is_running).await;
        tokio::time::sleep(secs(1) / 15).await;
    }
    assert!(running < SAMPLES / 2, "running in {running} samples");
    assert_eq!(container.status().handled, 0);
    // If the wait cleared this flag, a job that itself crashes would never lose an attempt.
    let was_in_crash = "SELECT count(*) FROM corriere_queues.queue_messages WHERE flags & 4 = 4";
    assert_eq!(shop.number(was_in_crash).await, 1);

    let release = "DELETE FROM corriere_queues.corriere_service WHERE name = 'job jobs.nightly'";
    shop.pool.execute(release).await.unwrap();
    wait_until("the job has run", || container.status().handled == 1).await;
    shop.stop().await;
}
