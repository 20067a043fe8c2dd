//! Tests the service's console by driving it with Chromium. The steps are in
//! `node/service-console.js` and `node/full-store.js`.
//!
//! The console is mounted in a router whose other routes let the script send messages and repair
//! the payment gateway.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use corriere::prelude::*;
use corriere_tests::admin_client::with_console;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::wait_until;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

const CONFIG: &str = "
management.console_token = 'correct-horse-battery'
[broker]
name = 'service-console'
persistent = false
policies.archive = { queue = 'archive', max_messages = 1 }
";

static IS_GATEWAY_UP: AtomicBool = AtomicBool::new(false);
static IS_ANYONE_AT_HOME: AtomicBool = AtomicBool::new(false);

#[jms_listener(
    topic = "orders",
    subscription = "payments",
    durable = true,
    shared = true,
    concurrency = "2-4",
    redelivery(maximum_redeliveries = 0)
)]
async fn charge_order(order: Value, template: Bean<JmsTemplate>) -> anyhow::Result<()> {
    let (id, customer) = (&order["id"], &order["customer"]);
    ensure!(
        customer.is_object(),
        "{} is not a customer",
        customer.as_str().unwrap_or("null")
    );
    let can_pay = order["payment"] != "card" || IS_GATEWAY_UP.load(Ordering::Relaxed);
    ensure!(can_pay, "payment gateway returned HTTP 503 for order {id}");
    tokio::time::sleep(Duration::from_millis(order["millis"].as_u64().unwrap_or(0))).await;
    template.convert_and_send_to("receipts", &order).await?;
    Ok(())
}

/// The second subscriber, which a retry must not reach.
#[jms_listener(
    topic = "orders",
    subscription = "statistics",
    durable = true,
    shared = true
)]
async fn count_order(_order: Value) {}

#[jms_listener(
    queue = "receipts",
    concurrency = "2-2",
    redelivery(initial_delay = "10m")
)]
async fn mail_receipt(order: Value) -> anyhow::Result<()> {
    if order["bounces"] == true {
        return Err(std::io::Error::other("451 mailbox busy")).context("cannot send the receipt");
    }
    tokio::time::sleep(Duration::from_millis(
        order["mail_millis"].as_u64().unwrap_or(0),
    ))
    .await;
    Ok(())
}

/// Sends more than the queue holds, so that a row of the outbox fails.
#[corriere::scheduled(cron = "0 3 29 2 *")]
async fn archive_orders(_inbox: Inbox, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
    template
        .to("archive")
        .convert_and_send_batch(&["January", "February"])
        .await
        .map(drop)
}

#[derive(Serialize, Deserialize)]
enum Parcel {
    Packed,
    Delivered,
}

#[corriere::saga(header = "parcel")]
impl Parcel {
    #[start(queue = "parcels")]
    async fn packed(saga: &mut Saga<Self>) -> Self {
        saga.timeout(Self::OVERDUE, Duration::from_hours(48));
        Self::Packed
    }

    #[on(queue = "deliveries")]
    async fn delivered(&mut self) -> Result<(), ListenerError> {
        if !IS_ANYONE_AT_HOME.swap(true, Ordering::Relaxed) {
            return Err(ListenerError::dead_letter("nobody is at home"));
        }
        *self = Self::Delivered;
        Ok(())
    }

    #[timeout]
    async fn overdue(&self) {}
}

async fn send(
    State(template): State<JmsTemplate>,
    Path(destination): Path<String>,
    Json(bodies): Json<Vec<Value>>,
) {
    for body in bodies {
        let parcel = body["parcel"].as_str().unwrap_or_default();
        template
            .to(destination.as_str())
            .property("parcel", parcel)
            .convert_and_send(&body)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn developer_retries_one_cause_and_opens_every_page_of_the_console() {
    let directory = tempfile::tempdir().unwrap();
    let listeners = [
        charge_order::DEF,
        count_order::DEF,
        mail_receipt::DEF,
        archive_orders::DEF,
        Parcel::DEFS,
    ];
    let builder = application_builder(CONFIG).listeners(listeners);
    let builder = builder.set(
        "data_sources.db.url",
        format!("sqlite:{}/shop.db", directory.path().display()),
    );
    let app = builder.start().await.unwrap();
    let empty = with_console(application_builder("management.console_read_only = true"))
        .start()
        .await
        .unwrap();

    let router = Router::new()
        .route("/send/{destination}", post(send))
        .route(
            "/repair",
            post(async || IS_GATEWAY_UP.store(true, Ordering::Relaxed)),
        )
        .nest_service("/ops/messaging", corriere::console::router(&app))
        .with_state(app.template().unwrap());
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = [
        format!("http://{}", socket.local_addr().unwrap()),
        empty.console_url().unwrap(),
    ];
    let _server = AbortOnDropHandle::new(tokio::spawn(axum::serve(socket, router).into_future()));

    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/interop/node/service-console.js"
    );
    assert!(
        Command::new("node")
            .arg(script)
            .args(urls)
            .status()
            .unwrap()
            .success()
    );
    app.stop().await;
    empty.stop().await;
}

/// Publishes one large event.
async fn publish(State(template): State<JmsTemplate>) -> StatusCode {
    let event = format!("order 4711 is paid {}", "x".repeat(50_000));
    match template.convert_and_send_to("topic://events", &event).await {
        Ok(_) => StatusCode::OK,
        Err(_) => StatusCode::INSUFFICIENT_STORAGE,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn operator_frees_a_store_that_an_abandoned_subscription_has_filled() {
    let directory = tempfile::tempdir().unwrap();
    let release = |subscription| {
        let audit = ListenerDef::new("audit", async |_: String| {})
            .topic("events")
            .set("client_id", "shop")
            .set("subscription", subscription);
        let refuse =
            async |_: String| Err::<(), _>(ListenerError::rate_limited(secs(3_600), "429"));
        let remind = ListenerDef::new("remind", async |_: String| {}).queue("reminders");
        let listeners = [
            audit,
            ListenerDef::new("text", refuse).queue("texts"),
            remind.set("auto_start", "false"),
        ];
        let config = "
            management.console_token = 'correct_horse_battery'
            broker = { name = 'abandoned', send_timeout = '2s', store.store_limit = '8MiB' }";
        application_builder(config)
            .set("broker.data_directory", directory.path().to_str().unwrap())
            .listeners(listeners)
    };
    release("audit").start().await.unwrap().stop().await;

    let app = release("accounting").start().await.unwrap();
    let template = app.template().unwrap();
    template
        .convert_and_send_to("texts", "hello")
        .await
        .unwrap();
    let reminder = template.to("reminders").delay(Duration::from_millis(1));
    reminder.convert_and_send("call back").await.unwrap();
    let later = template.to("reminders").delay(secs(3_600));
    later.convert_and_send("renew the contract").await.unwrap();

    let router = Router::new()
        .route("/publish", post(publish))
        .nest_service("/console", corriere::console::router(&app))
        .with_state(template);
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    let _server = AbortOnDropHandle::new(tokio::spawn(axum::serve(socket, router).into_future()));

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/node/full-store.js");
    let status = Command::new("node").arg(script).arg(url).status();
    assert!(status.unwrap().success());
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn operator_follows_an_order_to_its_email() {
    let on_order = async |order: Value, delivery: Delivery, template: Bean<JmsTemplate>| {
        ensure!(order["address"].is_string(), "the order has no address");
        let is_unlucky = order["id"] == 4711 && delivery.delivery_count() == 1;
        ensure!(!is_unlucky, "the warehouse has answered with HTTP 503");
        if order["id"] == 4712 {
            template
                .convert_and_send_to("parcels", "<b>parcel</b>")
                .await?;
        }
        Ok(serde_json::json!({ "to": order["address"], "subject": "Your order is confirmed" }))
    };
    let config = "
        management.console_token = 'correct_horse_battery'
        broker = { name = 'history', persistent = false }
        listener_containers.default = { history = '24h', redelivery.maximum_redeliveries = 1 }";
    let builder = application_builder(config).listeners([
        ListenerDef::new("on_order", on_order)
            .queue("orders")
            .set("send_to", "emails"),
        ListenerDef::new("on_email", async |_: Value| {}).queue("emails"),
    ]);
    let app = with_console(builder).start().await.unwrap();

    let orders = serde_json::json!([
        { "id": 4710 },
        { "id": 4711, "address": "ada@example.com", "total": "42.50" },
        { "id": 4712, "address": "alan@example.com" },
    ]);
    let template = app.template().unwrap();
    template
        .to("orders")
        .convert_and_send_batch(orders.as_array().unwrap())
        .await
        .unwrap();
    let mailer = app.listener_registry().get("on_email").unwrap();
    wait_until("the e-mails are sent", || mailer.status().handled == 2).await;

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/node/history.js");
    let url = format!("{}/console/", app.management_url().unwrap());
    let status = Command::new("node").arg(script).arg(url).status();
    assert!(status.unwrap().success());
    app.stop().await;
}
