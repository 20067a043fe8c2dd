//! Sagas in an application whose broker is reached over TCP.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere_core::Clock;
use corriere_core::identity::MESSAGE_KEY;
use corriere_sql::saga::SagaStore;
use corriere_tests::admin_client::{AdminClient, with_console};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::fault_proxy::FaultProxy;
use sqlx::AnyPool;

use super::LONG_LEASE;
use super::tally::{Action, ENTRIES, Fault, OPENINGS, Tally, action, entry};

/// Starts a broker whose journal is in `directory`.
async fn start_broker(name: &str, directory: &Path) -> Application {
    let config = format!(
        "[broker]\nname = '{name}'\nlisten = ['tcp://127.0.0.1:0']\nstore.max_file_length = '1MiB'"
    );
    or_timeout(
        application_builder(&config)
            .data_directory(directory)
            .start(),
    )
    .await
    .unwrap()
}

fn database_url(directory: &Path) -> String {
    format!("sqlite:{}/sagas.db", directory.display())
}

async fn history(app: &Application, key: &str) -> Vec<&'static str> {
    let store = app.bean::<Bean<SagaStore>>("db").unwrap();
    let Some(instance) = store.find("tally", key).await.unwrap() else {
        return Vec::new();
    };
    instance
        .record
        .history
        .iter()
        .map(|event| event.kind.name())
        .collect()
}

async fn wait_for_history(app: &Application, key: &str, expected: &[&str]) {
    or_timeout(async {
        while history(app, key).await.len() < expected.len() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert_eq!(history(app, key).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn console_lists_retries_and_aborts_instances() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker("saga-console", directory.path()).await;
    let builder = with_console(Application::without_config())
        .url(broker.listen_urls().remove(0))
        .set("data_sources.db.url", database_url(directory.path()));
    let app = builder
        .listeners(Tally::DEFS)
        .bean(Fault(AtomicBool::new(true)))
        .start()
        .await
        .unwrap();
    assert!(
        app.broker().is_err(),
        "the console needs no embedded broker"
    );
    let client = AdminClient::console(&app);
    assert_eq!(client.get("overview")["saga_types"][0]["name"], "tally");

    broker
        .template()
        .unwrap()
        .convert_and_send_to(OPENINGS, &entry("a", 1))
        .await
        .unwrap();
    wait_for_history(&app, "a", &["failed"]).await;
    assert_eq!(client.get("sagas")[0]["status"], "failing");
    assert_eq!(
        client.get("sagas/tally/instances?status=failing")[0]["key"],
        "a"
    );
    assert_eq!(
        client.get("sagas/tally/instance?key=a")["history"][0]["outcome"],
        "failed"
    );

    app.bean_by_type::<Bean<Fault>>()
        .unwrap()
        .0
        .store(false, Ordering::SeqCst);
    client.ok("POST sagas/tally/retry", r#"{"key": "a"}"#);
    wait_for_history(&app, "a", &["failed", "retried", "started"]).await;
    client.ok("POST sagas/tally/abort", r#"{"key": "a"}"#);
    assert_eq!(
        client.get("sagas/tally/instance?key=a")["status"],
        "aborted"
    );
    app.stop().await;
    broker.stop().await;
}

/// Disconnects the application once, between the commit of a step and the acknowledgement of its
/// message.
struct Outage {
    proxy: Arc<FaultProxy>,
    has_begun: Arc<AtomicBool>,
}

#[async_trait]
impl Middleware for Outage {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let outcome = next.run(invocation).await;
        if !self.has_begun.load(Ordering::SeqCst) {
            let (proxy, has_begun) = (Arc::clone(&self.proxy), Arc::clone(&self.has_begun));
            invocation.on_success(async move {
                proxy.go_offline();
                has_begun.store(true, Ordering::SeqCst);
            });
        }
        outcome
    }
}

/// Waits until the outbox is empty, and the saga has acknowledged every message.
async fn wait_until_settled(app: &Application, broker: &Application) {
    let pool = app.bean::<AnyPool>("db").unwrap();
    let select = "SELECT COUNT(*) FROM corriere_outbox";
    or_timeout(async {
        while sqlx::query_scalar::<_, i64>(select)
            .fetch_one(&pool)
            .await
            .unwrap()
            > 0
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    for name in ["openings", "entries", "saga.tally.alarm"] {
        let counts = || broker.broker().unwrap().counts(&queue(name));
        wait_until(name, || counts().is_none_or(|counts| counts.pending == 0)).await;
    }
}

/// Counts the different messages in a queue. A send whose confirmation was lost is repeated with
/// the same key.
async fn count_sends(broker: &Application, name: &str) -> usize {
    let template = broker
        .template()
        .unwrap()
        .with_receive_timeout(ReceiveTimeout::NoWait);
    let mut keys = BTreeSet::new();
    while let Some(message) = template.from(name).receive().await.unwrap() {
        keys.insert(message.property::<String>(MESSAGE_KEY).unwrap().unwrap());
    }
    keys.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_step_happens_once_although_the_broker_restarts() {
    const BROKER: &str = "saga-failover";
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BROKER, directory.path()).await;
    // The proxy keeps its port when the broker gets a new one.
    let proxy = Arc::new(FaultProxy::start(&broker.listen_urls()[0]).await);
    let (clock, has_begun) = (
        Clock::manual(Clock::system().now()),
        Arc::new(AtomicBool::new(false)),
    );
    let builder = Application::without_config()
        .listeners([
            Tally::OPENED,
            Tally::ADDED.set("middleware", "outage"),
            Tally::ALARM_DEF,
        ])
        .named_middleware(
            "outage",
            Outage {
                proxy: Arc::clone(&proxy),
                has_begun: Arc::clone(&has_begun),
            },
        )
        .bean(Fault::default())
        .clock(clock.clone())
        .url(format!("failover:({})?maxReconnectDelay=20", proxy.url()))
        .set("data_sources.db.lease", LONG_LEASE)
        .set("data_sources.db.url", database_url(directory.path()));
    let app = builder.start().await.unwrap();
    let store = app.bean::<Bean<SagaStore>>("db").unwrap();
    let opening = action("a", Action::SetAlarm(60));
    broker
        .template()
        .unwrap()
        .convert_and_send_to(OPENINGS, &opening)
        .await
        .unwrap();
    wait_for_history(&app, "a", &["started"]).await;

    // The broker restarts after a step has committed, and before it has the step's acknowledgement
    // and send.
    broker
        .template()
        .unwrap()
        .convert_and_send_to(ENTRIES, &entry("a", 10))
        .await
        .unwrap();
    wait_until("the step has committed", || {
        has_begun.load(Ordering::SeqCst)
    })
    .await;
    broker.stop().await;
    let broker = start_broker(BROKER, directory.path()).await;
    proxy.set_target(&broker.listen_urls()[0]);
    wait_until_settled(&app, &broker).await;
    assert_eq!(history(&app, "a").await, ["started", "handled"]);

    // The timeout becomes due while the broker is down.
    proxy.go_offline();
    broker.stop().await;
    clock.advance(secs(60));
    store.release_due().await.unwrap();
    let broker = start_broker(BROKER, directory.path()).await;
    proxy.set_target(&broker.listen_urls()[0]);
    wait_for_history(&app, "a", &["started", "handled", "handled"]).await;

    broker
        .template()
        .unwrap()
        .convert_and_send_to(ENTRIES, &action("a", Action::Complete))
        .await
        .unwrap();
    let expected = ["started", "handled", "handled", "completed"];
    wait_for_history(&app, "a", &expected).await;
    wait_until_settled(&app, &broker).await;
    assert_eq!(history(&app, "a").await, expected);
    let state = store.find("tally", "a").await.unwrap().unwrap().state;
    assert_eq!(
        serde_json::from_slice::<Tally>(&state).unwrap(),
        Tally::Open(12)
    );
    assert_eq!(
        (
            count_sends(&broker, "totals").await,
            count_sends(&broker, "alarms").await
        ),
        (3, 1)
    );
    app.stop().await;
    broker.stop().await;
}
