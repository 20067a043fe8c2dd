//! Services whose bug shows when a message is retried, and their corrections.

use std::sync::atomic::{AtomicI64, Ordering};

use corriere::prelude::*;
use sqlx::{AnyPool, Executor};

use super::{DATABASE, Effects};

// A redelivery that fails for ever.

/// Asserts nothing, because the kit itself must notice the failing message.
async fn order_is_stored(app: TestApp, insert: &'static str) {
    let store = move |id: i64, pool: Bean<AnyPool>| async move {
        sqlx::query(insert).bind(id).execute(&*pool).await.map(drop)
    };
    let app = app
        .config(DATABASE)
        .listeners([ListenerDef::new("store", store).queue("orders")])
        .start()
        .await;
    app.bean::<AnyPool>("shop")
        .execute("CREATE TABLE orders (id BIGINT PRIMARY KEY)")
        .await
        .unwrap();

    app.send("orders", &7).await;
    app.idle().await;
}

#[corriere::test(faults)]
#[should_panic(
    expected = "a message of `store` is dead-lettered, which it is not without the fault"
)]
async fn unique_key_fails_every_redelivery(app: TestApp) {
    order_is_stored(app, "INSERT INTO orders VALUES ($1)").await;
}

#[corriere::test(faults)]
#[should_panic(expected = "a message of `store` is still failing")]
async fn unique_key_fails_for_longer_than_the_kit_waits(app: TestApp) {
    let app = app.set("listeners.store.redelivery.maximum_redeliveries", 1000);
    order_is_stored(app, "INSERT INTO orders VALUES ($1)").await;
}

#[corriere::test(faults)]
pub(super) async fn insert_that_tolerates_its_row_succeeds(app: TestApp) {
    order_is_stored(app, "INSERT INTO orders VALUES ($1) ON CONFLICT DO NOTHING").await;
}

// An older event that overwrites a newer one.

fn overwrite() -> ListenerDef {
    ListenerDef::new("apply", async |version: i64, latest: Bean<AtomicI64>| {
        latest.store(version, Ordering::Relaxed);
    })
}

async fn latest_version_wins(app: TestApp, listener: ListenerDef) {
    let app = app
        .listeners([listener.queue("prices")])
        .bean(AtomicI64::new(0))
        .start()
        .await;

    app.send("prices", &1).await;
    app.send("prices", &2).await;

    assert_eq!(
        app.idle()
            .await
            .bean_by_type::<Bean<AtomicI64>>()
            .load(Ordering::Relaxed),
        2
    );
}

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if `apply` fails once on its 1st message, which then waits for its retry
  apply  received prices #1, failed: a temporary error, returned it to the broker      <- fault
  apply  received prices #2, returned Ok, acknowledged
  apply  received prices #1 again (redelivered), returned Ok, acknowledged")]
async fn older_event_overwrites_a_newer_one(app: TestApp) {
    // With several workers, a race could show the bug first.
    let listener = overwrite().set("redelivery.non_blocking", "true");
    latest_version_wins(
        app.without_fault("disconnect").without_fault("crash"),
        listener,
    )
    .await;
}

#[corriere::test(faults)]
#[should_panic(expected = "left: 1\n right: 2")]
async fn older_event_overwrites_a_newer_one_with_several_workers(app: TestApp) {
    latest_version_wins(app, overwrite().set("concurrency", "4")).await;
}

#[corriere::test(faults)]
pub(super) async fn one_worker_keeps_the_order(app: TestApp) {
    latest_version_wins(app, overwrite()).await;
}

#[corriere::test(faults)]
pub(super) async fn older_event_is_ignored(app: TestApp) {
    let apply = async |version: i64, latest: Bean<AtomicI64>| {
        _ = latest.fetch_max(version, Ordering::Relaxed);
    };
    latest_version_wins(
        app,
        ListenerDef::new("apply", apply).set("concurrency", "4"),
    )
    .await;
}

#[corriere::test(faults)]
pub(super) async fn early_event_gets_the_time_for_its_retry(app: TestApp) {
    let apply = async |version: i64, applied: Bean<Effects>| {
        if version == 2 && applied.0.lock().unwrap().is_empty() {
            return Err(ListenerError::retry_after(secs(5), "too early"));
        }
        applied.add_once(version);
        Ok(())
    };
    let listener = ListenerDef::new("apply", apply)
        .queue("prices")
        .set("redelivery.non_blocking", "true");
    let app = app
        .listeners([listener])
        .bean(Effects::default())
        .start()
        .await;

    app.send("prices", &1).await;
    app.send("prices", &2).await;

    assert_eq!(Effects::of(app.idle().await), [1, 2]);
}
