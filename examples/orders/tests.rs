//! Run these tests with `cargo test --example orders`.

use std::fs;

use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use rust_decimal::Decimal;
use tempfile::TempDir;

use crate::{Order, on_email, on_order};

const CONFIRMATION: &str = "Your-order-7.eml";

/// Starts the service with its real configuration, and returns it with the directory of its
/// e-mails.
async fn start(app: TestApp) -> (RunningTestApp, TempDir) {
    let outbox = TempDir::new().expect("cannot create a temporary directory");
    let app = app
        .config(include_str!("config.toml"))
        .set(
            "beans.mailer.url",
            format!("file:{}", outbox.path().display()),
        )
        .listeners([on_order::DEF, on_email::DEF]);
    (app.start().await, outbox)
}

fn order() -> Order {
    Order {
        id: 7,
        email: "ada@example.com".to_owned(),
        total: Decimal::new(1250, 2),
    }
}

#[corriere::test(faults)]
async fn order_is_confirmed_by_email(app: TestApp) {
    let (app, outbox) = start(app).await;

    app.send("orders", &order()).await;
    app.idle().await;

    let email = fs::read_to_string(outbox.path().join(CONFIRMATION)).unwrap();
    assert!(email.starts_with("To: ada@example.com"), "{email}");
    assert!(email.contains("Its total is 12.50."), "{email}");
}

#[corriere::test(faults)]
#[ignore = "runs more than 100 times"]
async fn ten_orders_get_ten_emails(app: TestApp) {
    let (app, outbox) = start(app).await;

    for id in 1..=10 {
        app.send("orders", &Order { id, ..order() }).await;
    }
    app.idle().await;

    assert_eq!(fs::read_dir(outbox.path()).unwrap().count(), 10);
}

#[corriere::test]
async fn malformed_order_is_dead_lettered(app: TestApp) {
    let (app, _outbox) = start(app).await;

    app.send("orders", "not an order").await;
    app.idle().await;

    assert_eq!(app.dead_letters("orders").await.len(), 1);
}

#[corriere::test(faults)]
async fn failed_email_is_sent_after_a_crash(app: TestApp) {
    // Do not inject crashes. A restart repairs the mailer, which must keep failing until this test
    // calls `crash`.
    let (app, outbox) = start(app.without_fault("crash")).await;

    // Without its directory, the mailer fails. It creates the directory again when it restarts.
    fs::remove_dir(outbox.path()).unwrap();
    app.send("orders", &order()).await;
    app.idle().await;
    app.settled(on_email::DEF).await.acked().times(0);

    let app = app.crash().await;
    app.advance(secs(5));

    app.settled(on_email::DEF).await.acked().times(1);
    assert!(outbox.path().join(CONFIRMATION).exists());
}

#[test]
#[ignore = "runs each test 100 times"]
fn orders_pass_with_faults_100_times() {
    for _ in 0..100 {
        order_is_confirmed_by_email();
        failed_email_is_sent_after_a_crash();
    }
}
