//! Tests of graceful application shutdown.

use std::sync::Arc;
use std::time::Duration;

use corriere::prelude::*;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::application;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A signal reaches every application in the process, so the tests that raise one take turns.
#[cfg(unix)]
static SIGNALS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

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

async fn start_with_busy_handler(
    broker: &str,
    shutdown_timeout: &str,
) -> (Application, JmsTemplate, Gate) {
    let gate = Gate::default();
    let app = application("[broker]\n[templates.work]\n[listener_containers.default]\n")
        .set("broker.name", broker)
        .set(
            "listener_containers.default.shutdown_timeout",
            shutdown_timeout,
        )
        .named_bean("gate", gate.clone())
        .listeners([on_work::DEF])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("work").unwrap();
    template
        .convert_and_send_to("work", "something")
        .await
        .unwrap();
    timeout(TEST_TIMEOUT, gate.started.notified())
        .await
        .unwrap();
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
    let _signals = SIGNALS.lock().await;
    let (app, _, gate) = start_with_busy_handler("signals", "60s").await;
    let mut run = Box::pin(app.run_until_shutdown());
    // Poll once to install the signal handlers, or SIGTERM would kill the test process.
    assert!(timeout(Duration::ZERO, &mut run).await.is_err());
    nix::sys::signal::raise(nix::sys::signal::SIGTERM).unwrap();
    gate.release.notify_one();
    timeout(TEST_TIMEOUT, run).await.unwrap().unwrap();
}

/// Runs `app` with a service that calls `after_signal`, and sends SIGTERM.
#[cfg(unix)]
async fn terminate(app: Application, after_signal: impl AsyncFnOnce()) {
    let run = app.run_with(|shutdown| async {
        nix::sys::signal::raise(nix::sys::signal::SIGTERM).unwrap();
        shutdown.await;
        after_signal().await;
        std::io::Result::Ok(())
    });
    timeout(TEST_TIMEOUT, run).await.unwrap().unwrap();
}

#[cfg(unix)]
#[tokio::test]
async fn only_listeners_with_a_negative_phase_take_work_while_the_service_finishes() {
    use corriere::listener_container::ContainerState;
    use corriere_tests::client_helpers::wait_until;

    let _signals = SIGNALS.lock().await;
    let job = ListenerDef::new("job", async |_: u32| {}).queue("jobs");
    let double =
        |number: u32, shutdown: Shutdown| async move { shutdown.check().map(|()| number * 2) };
    let responder = ListenerDef::new("responder", double).queue("numbers");
    let config = "[broker]\nname = 'service-phase'\n[listeners.responder]\nphase = -1";
    let app = application(config)
        .listeners([job, responder])
        .start()
        .await
        .unwrap();
    let (template, job) = (
        app.template().unwrap(),
        app.listener_registry().get("job").unwrap(),
    );
    let mut answer = None;
    terminate(app, async || {
        template.convert_and_send_to("jobs", &1).await.unwrap();
        wait_until("the job's listener has stopped", || {
            job.status().state == ContainerState::Stopped
        })
        .await;
        let doubled: u32 = template
            .to("numbers")
            .convert_send_and_receive(&21)
            .await
            .unwrap();
        answer = Some(doubled);
    })
    .await;
    assert_eq!((answer, job.status().handled), (Some(42), 0));
}

#[cfg(unix)]
#[tokio::test]
async fn service_and_all_phases_share_one_deadline() {
    let _signals = SIGNALS.lock().await;
    let started = Arc::new(tokio::sync::Semaphore::new(0));
    let ids = ["first", "second", "last"];
    let listeners = ids.map(|id| {
        let started = Arc::clone(&started);
        let hangs = move |_: u32| {
            started.add_permits(1);
            std::future::pending::<()>()
        };
        ListenerDef::new(id, hangs).queue(id)
    });
    let config = "[broker]\nname = 'one-deadline'\n[listeners.first]\nphase = 1\n[listeners.last]\nphase = -1";
    let app = application(config)
        .listeners(listeners)
        .start()
        .await
        .unwrap();
    for id in ids {
        app.template()
            .unwrap()
            .convert_and_send_to(id, &1)
            .await
            .unwrap();
    }

    timeout(TEST_TIMEOUT, started.acquire_many(3))
        .await
        .unwrap()
        .unwrap()
        .forget();
    let start = tokio::time::Instant::now();
    terminate(app, async || {
        tokio::time::pause();
        std::future::pending::<()>().await;
    })
    .await;
    assert!(
        (secs(20)..secs(25)).contains(&start.elapsed()),
        "{:?}",
        start.elapsed()
    );
}
