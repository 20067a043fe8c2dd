//! Tests that private data reaches nothing that needs no login, and that the log has no value from
//! a message.

#![allow(
    clippy::unused_async,
    reason = "a listener without `async` would run on the blocking thread pool"
)]

use corriere::listener_container::HoldReason;
use corriere::middleware::{KeyStore, async_trait};
use corriere::prelude::*;
use corriere_tests::admin_client::{AdminClient, admin_application, with_console};
use corriere_tests::client_helpers::wait_until;
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

/// The secret in each payload, property and group.
const DATA: &str = "data-hunter2";
/// The secret in each numeric property.
const PIN: i64 = 4_111_111_111_111_111;
/// The secret in each error of the application's code.
const ERROR: &str = "error-hunter2";

const CONFIG: &str = "
users.root = { password = 'secret', groups = ['admins'] }
policies.full = { queue = 'full', max_messages = 1, full_policy = 'fail' }
";

#[jms_listener(queue = "retries", redelivery(initial_delay = "30s"))]
async fn retries(_: String) -> Result<(), ListenerError> {
    Err(ListenerError::redeliver(ERROR))
}

#[jms_listener(queue = "panics", redelivery(initial_delay = "30s"))]
async fn panics(_: String) {
    panic!("{ERROR}");
}

#[jms_listener(queue = "limited")]
async fn limited(_: String) -> Result<(), ListenerError> {
    Err(ListenerError::rate_limited(secs(300), ERROR))
}

#[jms_listener(queue = "overflows")]
async fn overflows(text: String, template: Bean<JmsTemplate>) -> anyhow::Result<()> {
    let result = template.to("full").convert_and_send(&text).await;
    anyhow::Context::context(result.map(drop), ERROR)
}

#[jms_listener(queue = "gives_up")]
async fn gives_up(_: String) -> Result<(), ListenerError> {
    Err(ListenerError::dead_letter(ERROR))
}

#[jms_listener(queue = "forgets", idempotent(key = "card", store = "keys"))]
async fn forgets(_: String) {}

#[jms_listener(queue = "wrong_header")]
async fn wrong_header(#[header("card")] _card: i32) {}

#[jms_listener(queue = "large_header")]
async fn large_header(#[header("pin")] _pin: u8) {}

#[jms_listener(queue = "wrong_payload", redelivery(maximum_redeliveries = 0))]
async fn wrong_payload(_: u32) {}

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "the payload is never readable")]
struct Statement {
    accounts: Vec<Account>,
}

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "the payload is never readable")]
struct Account {
    balances: Option<std::collections::HashMap<String, u32>>,
}

#[jms_listener(queue = "wrong_entry")]
async fn wrong_entry(_: Statement) {}

#[jms_listener(
    queue = "wrong_type",
    message_converter = "strict",
    redelivery(maximum_redeliveries = 0)
)]
async fn wrong_type(_: String) {}

struct Dispatcher;

#[jms_listener(id = "no_method", queue = "no_method")]
impl Dispatcher {
    #[jms_handler(type_id = "known")]
    async fn known(_: String) {}
}

struct ReadOnlyKeys;

#[async_trait]
impl KeyStore for ReadOnlyKeys {
    async fn contains(&self, _: &str, _: &str) -> Result<bool, ListenerError> {
        Ok(false)
    }

    async fn insert(&self, _: &str, _: &str) -> Result<(), ListenerError> {
        Err(ERROR.into())
    }
}

async fn send_secrets(app: &Application, queue: &str, has_group: bool) {
    let template = app.template().unwrap();
    let mut send = template
        .to(queue)
        .property("card", DATA)
        .property("pin", PIN)
        .property("_type", DATA);
    if has_group {
        send = send.property("JMSXGroupID", DATA);
    }
    send.convert_and_send(DATA).await.unwrap();
}

/// Returns the answers to requests without credentials, to the management port and the admin port.
async fn read_without_login(app: &Application) -> String {
    let (management, admin) = (app.management_url().unwrap(), app.admin_url().unwrap());
    let read = move || {
        let mut answers = String::new();
        for (url, path, expected) in [
            (&management, "/health/live", 200),
            (&management, "/health/ready", 200),
            (&management, "/health/cluster", 404),
            (&management, "/metrics", 200),
            (&management, "/console/api/v1/overview", 401),
            (&management, "/console/api/v1/listeners/retries", 401),
            (&admin, "/health", 200),
            (&admin, "/ready", 200),
            (&admin, "/metrics", 401),
            (&admin, "/api/v1/queues/DLQ.gives_up/messages", 401),
        ] {
            let (status, body) = AdminClient::at(url.clone()).call(&format!("GET {path}"), "");
            assert_eq!(status, expected, "{path}: {body}");
            answers += &body;
        }
        answers
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

#[tokio::test]
async fn secrets_reach_nothing_that_needs_no_login() {
    let (log, _guard) = LogCapture::capture_at(Level::DEBUG);
    let app = with_console(admin_application(&format!(
        "{CONFIG}[message_converters.strict]\ntype = 'json'\nallowed_type_ids = ['known']"
    )))
    .listeners([
        retries::DEF,
        panics::DEF,
        limited::DEF,
        overflows::DEF,
        gives_up::DEF,
        forgets::DEF,
        wrong_header::DEF,
        large_header::DEF,
        wrong_payload::DEF,
        wrong_entry::DEF,
        wrong_type::DEF,
        Dispatcher::DEF,
    ])
    .key_store("keys", ReadOnlyKeys)
    .start()
    .await
    .unwrap();
    let status = |id: &str| app.listener_registry().get(id).unwrap().status();

    send_secrets(&app, "full", false).await;
    for (id, reason) in [
        ("retries", HoldReason::BlockingRetry),
        ("panics", HoldReason::BlockingRetry),
        ("limited", HoldReason::RateLimited),
        ("overflows", HoldReason::BackPressure),
    ] {
        send_secrets(&app, id, false).await;
        send_secrets(&app, id, true).await;
        wait_until(id, || status(id).hold.is_some_and(|it| it.reason == reason)).await;
    }
    for id in [
        "gives_up",
        "wrong_header",
        "large_header",
        "wrong_payload",
        "wrong_type",
        "no_method",
    ] {
        send_secrets(&app, id, true).await;
        let parts = [&format!("listener=\"{id}\"")[..], "dead-lettered"];
        wait_until(id, || !log.lines_containing(&parts).is_empty()).await;
    }
    let statement = serde_json::json!({ "accounts": [{}, { "balances": { DATA: -1 } }] });
    let template = app.template().unwrap();
    let sent = template.convert_and_send_to("wrong_entry", &statement);
    sent.await.unwrap();
    let parts = ["wrong_entry", "at `accounts[1].balances."];
    wait_until("wrong_entry", || !log.lines_containing(&parts).is_empty()).await;
    for _ in 0..3 {
        send_secrets(&app, "forgets", true).await;
    }
    wait_until("the key store fails", || status("forgets").stuck.is_some()).await;

    let (answers, logged) = (read_without_login(&app).await, log.text());
    let pin = PIN.to_string();
    let public = answers
        .split(['\n', '}'])
        .filter(|part| part.contains("hunter2") || part.contains(&pin));
    let in_log = logged
        .lines()
        .filter(|line| line.contains(DATA) || line.contains(&pin));
    let leaks = Vec::from_iter(public.chain(in_log));
    assert!(leaks.is_empty(), "{leaks:#?}");

    // Health leads an operator to the log, which has the error.
    let health = app.health().liveness();
    for id in ["retries", "panics", "limited", "overflows", "forgets"] {
        let detail = health.components[&format!("listeners.{id}")].detail.clone();
        assert!(detail.unwrap().contains("see the log"), "{health:?}");
        let parts = [&format!("listener=\"{id}\"")[..], "message_id=", ERROR];
        assert!(!log.lines_containing(&parts).is_empty(), "{id}: {logged}");
    }
    let console = AdminClient::console(&app);
    let page = tokio::task::spawn_blocking(move || console.get("listeners/retries"));
    assert!(page.await.unwrap().to_string().contains(ERROR));
    app.stop().await;
}
