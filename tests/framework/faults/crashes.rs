//! Services whose bug needs a crash, and their corrections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::middleware::{KeyStore, async_trait};
use corriere::prelude::*;
use corriere::testing::outside_call;
use corriere_tests::databases::Database;
use sqlx::{AnyPool, Executor};

use super::{DATABASE, Effects};

async fn order_has_one_effect(app: TestApp, listener: ListenerDef) {
    let app = app
        .listeners([listener.queue("orders")])
        .bean(Effects::default())
        .start()
        .await;

    app.send("orders", &7).await;

    assert_eq!(Effects::of(app.idle().await), [7]);
}

// Duplicates that only the application remembers.

fn idempotent_mailer() -> ListenerDef {
    ListenerDef::new("mail", async |id: i64, emails: Bean<Effects>| {
        emails.add(id);
    })
    .set("idempotent.enabled", "true")
}

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if the process crashes after `mail` returns for the 1st time
  mail     received orders #1, returned Ok, crashed      <- fault
  process  started again with an empty memory
  mail     received orders #1 again (redelivered), returned Ok, acknowledged")]
async fn idempotent_listener_mails_twice(app: TestApp) {
    order_has_one_effect(app, idempotent_mailer()).await;
}

#[corriere::test(faults)]
async fn service_can_accept_a_repeat_after_a_crash(app: TestApp) {
    order_has_one_effect(app.without_fault("crash"), idempotent_mailer()).await;
}

/// Keeps the key of the test's only message across a crash.
#[derive(Clone, Default)]
struct DurableKey(Arc<AtomicBool>);

#[async_trait]
impl KeyStore for DurableKey {
    async fn contains(&self, _: &str, _: &str) -> Result<bool, ListenerError> {
        Ok(self.0.load(Ordering::Relaxed))
    }

    async fn insert(&self, _: &str, _: &str) -> Result<(), ListenerError> {
        self.0.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[corriere::test(faults)]
#[should_panic(expected = "even if it is `idempotent` with a durable store")]
async fn idempotent_listener_with_a_durable_store_mails_twice(app: TestApp) {
    let key = DurableKey::default();
    let app = app.customize(move |builder| builder.key_store("keys", key.clone()));
    order_has_one_effect(app, idempotent_mailer().set("idempotent.store", "keys")).await;
}

struct SeenOrder(AtomicBool);

#[corriere::bean(type = "seen_order")]
fn seen_order() -> SeenOrder {
    SeenOrder(AtomicBool::new(false))
}

#[corriere::test(faults)]
#[should_panic(expected = "fails if the process crashes after `mail` returns")]
async fn configured_bean_forgets_its_duplicates(app: TestApp) {
    let mail = async |id: i64, seen: Bean<SeenOrder>, emails: Bean<Effects>| {
        if !seen.0.swap(true, Ordering::Relaxed) {
            emails.add(id);
        }
    };
    order_has_one_effect(
        app.config("beans.seen.type = 'seen_order'"),
        ListenerDef::new("mail", mail),
    )
    .await;
}

// A charge that is recorded afterwards.

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if the process crashes while `pay` waits at an `.await`, for the 2nd time since it called `check`
  pay      received orders #1, called `check`, crashed      <- fault")]
async fn card_is_charged_twice_around_an_await(app: TestApp) {
    let pay = async |id: i64, is_paid: Bean<AtomicBool>, charges: Bean<Effects>| {
        if !is_paid.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
            outside_call("check", || ())?;
            tokio::task::yield_now().await;
            charges.add(id);
            tokio::task::yield_now().await;
            is_paid.store(true, Ordering::Relaxed);
        }
        io::Result::Ok(())
    };
    order_has_one_effect(
        app.bean(AtomicBool::new(false)),
        ListenerDef::new("pay", pay),
    )
    .await;
}

#[jms_listener(queue = "orders")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn pay_on_a_thread(id: i64, is_paid: Bean<AtomicBool>, charges: Bean<Effects>) -> io::Result<()> {
    if !is_paid.load(Ordering::Relaxed) {
        outside_call("charge", || charges.add(id))?;
        is_paid.store(true, Ordering::Relaxed);
    }
    Ok(())
}

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if the process crashes after `pay_on_a_thread` makes its 1st outside call, `charge`
  pay_on_a_thread  received orders #1, called `charge`, crashed      <- fault")]
pub(super) async fn card_is_charged_twice_by_a_mock_that_answers_at_once(app: TestApp) {
    order_has_one_effect(app.bean(AtomicBool::new(false)), pay_on_a_thread::DEF).await;
}

#[corriere::test(faults)]
#[should_panic(expected = "fails if the process crashes before `pay` makes its 1st outside call")]
pub(super) async fn charge_that_is_recorded_first_is_lost(app: TestApp) {
    let pay = async |id: i64, is_paid: Bean<AtomicBool>, charges: Bean<Effects>| {
        if !is_paid.swap(true, Ordering::Relaxed) {
            outside_call("charge", || charges.add(id))?;
        }
        io::Result::Ok(())
    };
    order_has_one_effect(
        app.bean(AtomicBool::new(false)),
        ListenerDef::new("pay", pay),
    )
    .await;
}

#[jms_listener(queue = "orders")]
async fn pay_with_a_key(id: i64, mut inbox: Inbox, charges: Bean<Effects>) -> sqlx::Result<()> {
    outside_call("charge", || charges.add_once(id))?;
    tokio::task::yield_now().await;
    sqlx::query("INSERT INTO paid VALUES ($1)")
        .bind(id)
        .execute(&mut *inbox)
        .await
        .map(drop)
}

#[corriere::test(faults)]
pub(super) async fn charge_with_a_key_happens_once(app: TestApp) {
    order_is_paid_once(app).await;
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
fn pool_of_the_test_outlasts_a_crash_on_postgres() {
    // The attribute would start a server for each run.
    let database = Database::postgres();
    corriere::__private::run_test_with_faults("order_is_paid_once", |app| {
        order_is_paid_once(
            app.set("data_sources.shop.url", database.url())
                .without_fault("disconnect"),
        )
    });
}

async fn order_is_paid_once(app: TestApp) {
    let app = app
        .config(DATABASE)
        .listeners([pay_with_a_key::DEF])
        .bean(Effects::default())
        .start()
        .await;
    let pool = app.bean::<AnyPool>("shop");
    pool.execute("CREATE TABLE paid (id BIGINT)").await.unwrap();

    app.send("orders", &7).await;

    assert_eq!(Effects::of(app.idle().await), [7]);
    assert_eq!(
        pool.fetch_all("SELECT id FROM paid").await.unwrap().len(),
        1
    );
}

// Two writes without a transaction.

#[jms_listener(queue = "orders")]
async fn mark_and_pay(pool: Bean<AnyPool>) -> sqlx::Result<()> {
    let mark = sqlx::query("INSERT INTO seen VALUES (7) ON CONFLICT DO NOTHING");
    if mark.execute(&*pool).await?.rows_affected() == 1 {
        sqlx::query("INSERT INTO paid VALUES (7)")
            .execute(&*pool)
            .await?;
    }
    Ok(())
}

#[corriere::test(faults)]
#[should_panic(expected = "fails if the process crashes while `mark_and_pay` waits at an `.await`")]
pub(super) async fn crash_falls_between_two_quick_queries(app: TestApp) {
    let app = app
        .config(DATABASE)
        .listeners([mark_and_pay::DEF])
        .start()
        .await;
    let pool = app.bean::<AnyPool>("shop");
    pool.execute("CREATE TABLE seen (id BIGINT PRIMARY KEY); CREATE TABLE paid (id BIGINT)")
        .await
        .unwrap();

    app.send("orders", &7).await;
    app.idle().await;

    assert_eq!(
        pool.fetch_all("SELECT id FROM paid").await.unwrap().len(),
        1
    );
}

// Work that is left to a task.

#[corriere::test(faults)]
#[should_panic(expected = "fails if the process crashes after `mail` acknowledges its 1st message")]
async fn spawned_task_ends_with_the_process(app: TestApp) {
    let mail = async |running: Bean<Arc<()>>| {
        let running = Arc::clone(&*running);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            drop(running);
        });
    };
    let running = Arc::new(());
    let tasks = Arc::downgrade(&running);
    let app = app
        .listeners([ListenerDef::new("mail", mail).queue("orders")])
        .bean(running)
        .start()
        .await;

    app.send("orders", &7).await;
    app.idle().await;

    assert!(
        tasks.strong_count() > 1,
        "nothing is going to send the e-mail"
    );
}

#[corriere::test(faults)]
#[should_panic(
    expected = "fails if the process crashes after a background task makes its 1st outside call"
)]
async fn outside_call_of_a_spawned_task_gets_a_crash(app: TestApp) {
    let pay = async |id: i64, is_paid: Bean<AtomicBool>, charges: Bean<Effects>| {
        let task = tokio::spawn(async move {
            if !is_paid.load(Ordering::Relaxed) {
                outside_call("charge", || charges.add(id)).unwrap();
                is_paid.store(true, Ordering::Relaxed);
            }
        });
        task.await
    };
    order_has_one_effect(
        app.bean(AtomicBool::new(false)),
        ListenerDef::new("pay", pay),
    )
    .await;
}

#[corriere::test(faults)]
#[should_panic(expected = "the application did not start after the crash")]
async fn migration_that_cannot_be_repeated_fails_the_restart(app: TestApp) {
    let app = app
        .config(DATABASE)
        .without_fault("disconnect")
        .customize(|builder| {
            builder.before_listeners(async |beans| {
                beans
                    .get::<AnyPool>()?
                    .execute("CREATE TABLE orders (id BIGINT)")
                    .await?;
                Ok(())
            })
        });
    order_has_one_effect(app, idempotent_mailer()).await;
}
