//! Services whose bug needs an outside call that fails, and their corrections.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicI64, Ordering};

use corriere::prelude::*;
use corriere::testing::outside_call;
use sqlx::{AnyPool, Executor};

use super::{DATABASE, Effects, drain};

/// Stands for a service that ignores a request whose key it knows.
fn request(name: &str, effects: &Effects, key: i64) -> io::Result<()> {
    outside_call(name, || effects.add_once(key))
}

// A key that is forgotten after a timeout.

async fn order_is_refunded_once(app: TestApp, forgets_key: fn(ErrorKind) -> bool) {
    let refund = move |order: i64,
                       pool: Bean<AnyPool>,
                       keys: Bean<AtomicI64>,
                       bank: Bean<Effects>| async move {
        let insert = sqlx::query("INSERT INTO refunds VALUES ($1, $2) ON CONFLICT DO NOTHING");
        insert
            .bind(order)
            .bind(keys.fetch_add(1, Ordering::Relaxed))
            .execute(&*pool)
            .await?;
        let key = sqlx::query_scalar("SELECT request_key FROM refunds")
            .fetch_one(&*pool)
            .await?;
        let result = request("refund", &bank, key);
        if result
            .as_ref()
            .is_err_and(|error| forgets_key(error.kind()))
        {
            sqlx::query("DELETE FROM refunds").execute(&*pool).await?;
        }
        anyhow::Ok(result?)
    };
    let app = app
        .config(DATABASE)
        .listeners([ListenerDef::new("refund", refund).queue("returns")]);
    let app = app
        .bean(AtomicI64::new(1))
        .bean(Effects::default())
        .start()
        .await;
    let table = "CREATE TABLE refunds (id BIGINT PRIMARY KEY, request_key BIGINT)";
    app.bean::<AnyPool>("shop").execute(table).await.unwrap();

    app.send("returns", &7).await;

    assert_eq!(Effects::of(app.idle().await).len(), 1, "refunds");
}

#[corriere::test(faults)]
#[should_panic(expected = "\
A call that times out may have taken effect, so its error does not mean that nothing has happened.
Here, the call `refund` is repeated.
Repeat the call with a key by which the outside service ignores a repeat. The key must be the same in every attempt")]
async fn refund_that_forgets_its_key_happens_twice(app: TestApp) {
    order_is_refunded_once(app, |_| true).await;
}

#[corriere::test(faults)]
pub(super) async fn refund_that_keeps_its_key_happens_once(app: TestApp) {
    order_is_refunded_once(app, |kind| kind == ErrorKind::ConnectionRefused).await;
}

// An error that is swallowed.

async fn orders_are_shipped_in_order(app: TestApp, listener: ListenerDef) {
    let app = app
        .listeners([listener.clone().queue("orders")])
        .bean(Effects::default())
        .start()
        .await;

    app.send("orders", &1).await;
    app.send("orders", &2).await;

    app.settled(listener).await.failed().times(0);
    assert_eq!(Effects::of(&app), [1, 2]);
}

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if `ship` makes its 1st outside call, `book`, which is refused
  ship  received orders #1, was told that `book` was refused, returned Ok, acknowledged      <- fault")]
async fn swallowed_error_loses_the_work(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        if let Err(error) = request("book", &carrier, order) {
            eprintln!("cannot book a parcel: {error}");
        }
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
pub(super) async fn returned_error_is_retried(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        request("book", &carrier, order).or_retry_after(secs(24 * 3600))
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
#[should_panic(expected = "`book`, which times out before its effect")]
async fn timeout_is_taken_for_a_success(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| match request("book", &carrier, order) {
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(()),
        result => result,
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
#[should_panic(
    expected = "a message of `ship` is dead-lettered, which it is not without the fault"
)]
async fn temporary_error_is_taken_for_a_permanent_one(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        request("book", &carrier, order).or_dead_letter()
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
async fn listener_is_not_held_for_a_rate_limit(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        request("book", &carrier, order)
            .map_err(|error| ListenerError::rate_limited(secs(60), error))
    };
    let listener = ListenerDef::new("ship", ship).set("redelivery.non_blocking", "false");
    orders_are_shipped_in_order(app, listener).await;
}

#[corriere::test(faults)]
async fn last_attempt_gets_no_error(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| request("book", &carrier, order);
    let listener = ListenerDef::new("ship", ship).set("redelivery.maximum_redeliveries", "0");
    orders_are_shipped_in_order(app, listener).await;
}

#[corriere::test(faults)]
async fn error_of_an_optional_call_can_be_ignored(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        _ = outside_call("count", || ());
        request("book", &carrier, order)
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
async fn mock_without_an_error_can_panic(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| request("book", &carrier, order).unwrap();
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
async fn error_of_an_awaited_task_is_retried(app: TestApp) {
    let ship = async |order: i64, carrier: Bean<Effects>| {
        tokio::spawn(async move { request("book", &carrier, order) }).await?
    };
    orders_are_shipped_in_order(app, ListenerDef::new("ship", ship)).await;
}

#[corriere::test(faults)]
async fn request_is_repeated_after_an_error_or_a_panic(app: TestApp) {
    let app = app.start().await;
    let bank = Effects::default();

    app.call(async || {
        request("reserve", &bank, 1).unwrap();
        request("charge", &bank, 2)
    })
    .await;

    assert_eq!(*bank.0.lock().unwrap(), [1, 2]);
}

// A batch.

#[jms_listener(queue = "orders", batch(size = 2, linger = "20ms"))]
async fn ship_batch(orders: Batch<i64>, carrier: Bean<Effects>) -> io::Result<()> {
    orders
        .iter()
        .try_for_each(|order| request("book", &carrier, *order))
}

#[corriere::test(faults)]
async fn batch_is_retried_after_an_error(app: TestApp) {
    orders_are_shipped_in_order(app, ship_batch::DEF).await;
}

// A saga.

#[derive(Serialize, Deserialize)]
struct Booking;

#[corriere::saga(queue = "bookings", key = self)]
impl Booking {
    #[start]
    async fn placed(order: i64, hotel: Bean<Effects>, saga: &mut Saga<Self>) -> io::Result<Self> {
        request("reserve", &hotel, order)?;
        saga.send("confirmations", &order);
        Ok(Self)
    }
}

#[corriere::test(faults)]
async fn saga_is_retried_after_an_error(app: TestApp) {
    let app = app
        .listeners(Booking::DEFS)
        .bean(Effects::default())
        .start()
        .await;

    app.send("bookings", &7).await;

    assert_eq!(drain::<i64>(&app, "confirmations").await, [7]);
    assert_eq!(Effects::of(&app), [7]);
}
