//! Tests of graceful application shutdown.

use std::sync::Arc;
use std::time::Duration;

use corriere::prelude::*;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::application;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Lets the test wait for the handler to start and control when the handler returns.
#[derive(Clone, Debug, Default)]
struct Gate {
    started: Arc<Notify>,
    release: Arc<Notify>,
}

#[jms_listener(queue = "work")]
async fn on_work(_work: String, gate: Bean<Gate>) {
    gate.started.notify_one();
    gate.release.notified().await;
}

async fn start_with_busy_handler(broker: &str, shutdown_timeout: &str) -> (Application, JmsTemplate, Gate) {
    let gate = Gate::default();
    let app = application("[broker]\n[templates.work]\n[listener_containers.default]\n")
        .set("broker.name", broker)
        .set("listener_containers.default.shutdown_timeout", shutdown_timeout)
        .named_bean("gate", gate.clone())
        .listeners([on_work::DEF])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("work").unwrap();
    template.convert_and_send_to("work", "something").await.unwrap();
    timeout(TEST_TIMEOUT, gate.started.notified()).await.unwrap();
    (app, template, gate)
}

#[tokio::test]
async fn stop_waits_for_running_handler() {
    let (app, _, gate) = start_with_busy_handler("waiting", "60s").await;
    let mut stop = Box::pin(app.stop());
    assert!(
        timeout(Duration::from_millis(50), &mut stop).await.is_err(),
        "stop returned before the handler finished"
    );
    gate.release.notify_one();
    assert!(timeout(TEST_TIMEOUT, stop).await.unwrap().is_clean());
}

#[tokio::test]
async fn handlers_that_exceed_the_shutdown_timeout_are_reported_as_abandoned() {
    let (app, _, _gate) = start_with_busy_handler("deadline", "50ms").await;
    let report = timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    assert_eq!(report.abandoned.len(), 1);
    assert_eq!(report.abandoned[0].listener, "on_work");
}

#[cfg(unix)]
#[tokio::test]
async fn sigterm_triggers_graceful_shutdown() {
    let (app, _, gate) = start_with_busy_handler("signals", "60s").await;
    let mut run = Box::pin(app.run_until_shutdown());
    // Poll once to install the signal handlers, or SIGTERM would kill the test process.
    assert!(timeout(Duration::ZERO, &mut run).await.is_err());
    nix::sys::signal::raise(nix::sys::signal::SIGTERM).unwrap();
    gate.release.notify_one();
    timeout(TEST_TIMEOUT, run).await.unwrap().unwrap();
}
