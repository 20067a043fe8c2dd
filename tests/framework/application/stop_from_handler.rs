//! Tests that a handler can stop its own application. Also tests the cleanup that `stop` performs
//! before returning.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use corriere::listener::ListenerDef;
use corriere::listener_container::StopReport;
use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::application;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

struct DropFlag(Arc<AtomicBool>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Lets a handler stop its own application, and records the resulting `StopReport`.
#[derive(Clone, Default)]
struct AppHandle {
    application: Arc<Mutex<Option<Application>>>,
    report: Arc<Mutex<Option<StopReport>>>,
    release: Arc<Notify>,
}

impl AppHandle {
    async fn stop(&self) {
        let application = self.application.lock().unwrap().take().unwrap();
        let report = application.stop().await;
        *self.report.lock().unwrap() = Some(report);
        self.release.notified().await;
    }
}

#[jms_listener(queue = "stops")]
async fn stops_application(_text: String, own: Bean<AppHandle>, _noted: Bean<DropFlag>) {
    own.stop().await;
}

#[jms_listener(queue = "stops")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn stops_application_blocking(_text: String, own: Bean<AppHandle>, _noted: Bean<DropFlag>) {
    tokio::runtime::Handle::current().block_on(own.stop());
}

async fn start(
    broker: &str,
    listener: ListenerDef,
    own: &AppHandle,
) -> (Application, Arc<AtomicBool>) {
    let dropped = Arc::new(AtomicBool::new(false));
    let app = application("[broker]\n[templates.any]")
        .set("broker.name", broker)
        .named_bean("own", own.clone())
        .named_bean("noted", DropFlag(Arc::clone(&dropped)))
        .listeners([listener])
        .start()
        .await
        .unwrap();
    (app, dropped)
}

#[tokio::test]
async fn stop_called_from_a_handler_is_deferred_until_the_handler_returns() {
    for listener in [stops_application::DEF, stops_application_blocking::DEF] {
        let own = AppHandle::default();
        let (app, dropped) = start(listener.id, listener.clone(), &own).await;
        let template: JmsTemplate = app.bean("any").unwrap();
        let broker = app.broker().unwrap().clone();
        let queue = app.destinations().resolve("stops").unwrap();
        *own.application.lock().unwrap() = Some(app);
        template.convert_and_send_to("stops", "x").await.unwrap();

        wait_until("the stop has returned", || {
            own.report.lock().unwrap().is_some()
        })
        .await;
        assert!(
            own.report.lock().unwrap().as_ref().unwrap().deferred,
            "{}",
            listener.id
        );
        assert!(
            !dropped.load(Ordering::SeqCst),
            "{}: beans must outlive the handler",
            listener.id
        );
        assert_eq!(broker.counts(&queue).unwrap().acknowledged, 0);
        own.release.notify_one();
        wait_until("the beans are dropped", || dropped.load(Ordering::SeqCst)).await;
        assert_eq!(
            broker.counts(&queue).unwrap().acknowledged,
            1,
            "{}: message should be acknowledged",
            listener.id
        );
    }
}

#[jms_listener(queue = "noted")]
async fn uses_drop_flag(_text: String, _noted: Bean<DropFlag>) {}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn beans_are_dropped_before_stop_returns() {
    for round in 0..100 {
        let (app, dropped) = start("noted", uses_drop_flag::DEF, &AppHandle::default()).await;
        let template: JmsTemplate = app.bean("any").unwrap();
        // A container handle must not keep the beans alive.
        let container = app.listener_registry().get("uses_drop_flag").unwrap();
        template.convert_and_send_to("noted", "x").await.unwrap();
        timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
        assert!(dropped.load(Ordering::SeqCst), "round {round}");
        drop(container);
    }
}

#[jms_listener(queue = "blocked")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn on_blocked(_text: String, gate: Bean<Mutex<mpsc::Receiver<()>>>) {
    let _ = gate.lock().unwrap().recv();
}

#[tokio::test]
async fn stop_waits_for_blocking_handler() {
    let (release, gate) = mpsc::channel();
    let app = application("[broker]\nname = \"blocked\"\n[templates.any]")
        .named_bean("gate", Mutex::new(gate))
        .listeners([on_blocked::DEF])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("any").unwrap();
    template.convert_and_send_to("blocked", "x").await.unwrap();
    wait_until("the handler is running", || {
        app.listener_registry().all()[0].status().busy == 1
    })
    .await;
    let mut stop = Box::pin(app.stop());
    assert!(
        timeout(Duration::from_millis(50), &mut stop).await.is_err(),
        "stop returned before the handler finished"
    );
    release.send(()).unwrap();
    assert!(timeout(TEST_TIMEOUT, stop).await.unwrap().is_clean());
}
