//! Tests how an instance ends the leases that other instances have left in a data source.

use corriere::prelude::*;
use sqlx::Executor;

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
