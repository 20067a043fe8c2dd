//! Services whose bug needs a retry that outlasts the test's later steps, and services that must
//! pass despite one.

use std::io;
use std::sync::Mutex;

use corriere::prelude::*;
use corriere::testing::{RunningTestApp, outside_call};

use super::Effects;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Status {
    #[default]
    Trial,
    Active,
    Cancelled,
}

/// The billing service's record of one subscription.
#[derive(Default)]
struct Billing(Mutex<Status>);

impl Billing {
    fn set(&self, status: Status) {
        *self.0.lock().unwrap() = status;
    }

    fn status(&self) -> Status {
        *self.0.lock().unwrap()
    }
}

#[jms_listener(queue = "updates")]
async fn on_update(billing: Bean<Billing>) {
    billing.set(Status::Active);
}

#[jms_listener(queue = "cancellations")]
async fn on_cancellation(billing: Bean<Billing>) {
    billing.set(Status::Cancelled);
}

#[jms_listener(queue = "invoices")]
async fn on_invoice(billing: Bean<Billing>, invoices: Bean<Effects>) {
    if billing.status() == Status::Active {
        invoices.add_once(7);
    }
}

async fn start(app: TestApp, update: ListenerDef) -> RunningTestApp {
    let app = app.listeners([update, on_cancellation::DEF, on_invoice::DEF]);
    app.bean(Billing::default())
        .bean(Effects::default())
        .start()
        .await
}

/// Sends a message to each of the `queues`, and waits for the application each time.
async fn status_after(app: &RunningTestApp, queues: &[&str]) -> Status {
    for queue in queues {
        app.send(*queue, &7).await;
        app.idle().await;
    }
    app.bean_by_type::<Bean<Billing>>().status()
}

#[corriere::test(faults)]
#[should_panic(expected = "\
fails if `on_update` fails once on its 1st message, and that message comes again only after the test's later steps
  on_update        received updates #1, failed: a temporary error, returned it to the broker      <- fault
  on_cancellation  received cancellations #1, returned Ok, acknowledged
  on_update        received updates #1 again (redelivered), returned Ok, acknowledged")]
async fn retried_update_revives_a_subscription(app: TestApp) {
    let app = start(app.without_fault("disconnect"), on_update::DEF).await;
    assert_eq!(
        status_after(&app, &["updates", "cancellations"]).await,
        Status::Cancelled
    );
}

#[corriere::test(faults)]
async fn service_can_accept_late_retries(app: TestApp) {
    let app = start(app.without_fault("retry"), on_update::DEF).await;
    assert_eq!(
        status_after(&app, &["updates", "cancellations"]).await,
        Status::Cancelled
    );
}

#[corriere::test(faults)]
#[should_panic(expected = "CORRIERE_FAULT=on_update:disconnect-before-ack-1-until-3")]
async fn retry_can_outlast_several_steps(app: TestApp) {
    let app = start(app, on_update::DEF).await;
    assert_eq!(
        status_after(&app, &["updates", "invoices", "cancellations"]).await,
        Status::Cancelled
    );
}

#[corriere::test(faults)]
#[should_panic(expected = "CORRIERE_FAULT=on_update:disconnect-before-ack-1-until-2")]
async fn retry_can_come_before_the_last_step(app: TestApp) {
    let app = start(app, on_update::DEF).await;
    assert_eq!(
        status_after(&app, &["updates", "cancellations"]).await,
        Status::Cancelled
    );
    status_after(&app, &["invoices"]).await;
    assert!(
        Effects::of(&app).is_empty(),
        "a cancelled subscription was billed"
    );
}

#[corriere::test(faults)]
#[should_panic(expected = "comes again only after the test's later steps")]
async fn retry_can_outlast_a_request(app: TestApp) {
    let app = start(app, on_update::DEF).await;
    let billing = app.bean_by_type::<Bean<Billing>>();
    status_after(&app, &["updates"]).await;

    app.call(async || outside_call("cancel", || billing.set(Status::Cancelled)))
        .await;
    app.idle().await;

    assert_eq!(billing.status(), Status::Cancelled);
}

#[jms_listener(queue = "updates", batch(size = 2, linger = "100ms"))]
async fn on_updates(_updates: Batch<i64>, billing: Bean<Billing>) {
    billing.set(Status::Active);
}

#[corriere::test(faults)]
#[should_panic(expected = "comes again only after the test's later steps")]
async fn late_batch_revives_a_subscription(app: TestApp) {
    let app = start(app.without_fault("crash"), on_updates::DEF).await;
    app.send("updates", &7).await;
    assert_eq!(
        status_after(&app, &["updates", "cancellations"]).await,
        Status::Cancelled
    );
}

// A test that asserts the first step notices a retry that is late, unless the work is already done.

async fn update_and_then_cancellation_take_effect(app: TestApp, update: ListenerDef) {
    let app = start(app, update).await;
    assert_eq!(status_after(&app, &["updates"]).await, Status::Active);
    assert_eq!(
        status_after(&app, &["cancellations"]).await,
        Status::Cancelled
    );
}

#[corriere::test(faults)]
#[should_panic(
    expected = "before `on_update` commits its 1st message, and that message comes again only after"
)]
async fn update_whose_commit_is_lost_revives_a_subscription(app: TestApp) {
    update_and_then_cancellation_take_effect(app, on_update::DEF.set("ack", "transacted")).await;
}

#[jms_listener(queue = "updates", idempotent)]
async fn update_once(billing: Bean<Billing>) -> io::Result<()> {
    outside_call("update", || billing.set(Status::Active))
}

#[corriere::test(faults)]
#[should_panic(
    expected = "`update`, which times out after its effect, and that message comes again only after"
)]
async fn update_that_times_out_revives_a_subscription(app: TestApp) {
    update_and_then_cancellation_take_effect(app, update_once::DEF).await;
}

#[jms_listener(queue = "updates")]
async fn update_unless_cancelled(billing: Bean<Billing>) -> io::Result<()> {
    if billing.status() == Status::Cancelled {
        return Ok(());
    }
    outside_call("update", || billing.set(Status::Active))
}

#[corriere::test(faults)]
pub(super) async fn cancellation_is_final(app: TestApp) {
    update_and_then_cancellation_take_effect(app, update_unless_cancelled::DEF).await;
}

// Listeners that keep the order.

async fn steps_are_applied_in_order(app: TestApp, workers: &str, group: Option<&str>) {
    let apply =
        async |step: i64, applied: Bean<Effects>| outside_call("apply", || applied.add(step));
    let listener = ListenerDef::new("apply", apply)
        .queue("events")
        .set("concurrency", workers);
    let app = app
        .listeners([listener])
        .bean(Effects::default())
        .start()
        .await;

    for step in 1..=3 {
        let mut sender = app.template().to("events");
        if let Some(group) = group {
            sender = sender.group(group);
        }
        sender.convert_and_send(&step).await.unwrap();
        app.idle().await;
    }

    let mut applied = Effects::of(&app);
    applied.dedup();
    assert_eq!(applied, [1, 2, 3]);
}

#[corriere::test(faults)]
pub(super) async fn one_worker_keeps_the_order_of_the_steps(app: TestApp) {
    steps_are_applied_in_order(app, "1", None).await;
}

#[corriere::test(faults)]
async fn group_keeps_the_order_of_the_steps(app: TestApp) {
    steps_are_applied_in_order(app, "3", Some("customer")).await;
}

#[corriere::test(faults)]
async fn test_that_waits_for_an_output_ends_the_delay(app: TestApp) {
    let forward = ListenerDef::new("forward", async |step: i64| step)
        .queue("in")
        .set("send_to", "out");
    let app = app
        .listeners([forward.set("ack", "transacted").set("concurrency", "2")])
        .start()
        .await;
    for step in 1..=2 {
        app.send("in", &step).await;
        app.idle().await;
        assert_eq!(app.take_one::<i64>("out").await, step);
    }
}
