//! Tests container shutdown when a handler is still running, is stuck, or stops its own container.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use corriere::core::ConnectionFactory;
use corriere::listener_container::{ContainerState, DeliveryOutcome, ListenerContainer};
use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use tokio::sync::{Notify, OnceCell};

use crate::listeners::support::{Fixture, Log, wait_until, with_timeout};

#[jms_listener(queue = "a", concurrency = "1")]
async fn gated(text: String, log: Bean<Log>) {
    log.add(&text);
    log.pass_gate().await;
    log.add("done");
}

#[tokio::test]
async fn stop_waits_for_running_handler() {
    let fixture = Fixture::new().await;
    let container = fixture.start(gated::DEF).await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    let stop = tokio::spawn({
        let container = container.clone();
        async move { container.stop().await }
    });
    let second_stop = tokio::spawn({
        let container = container.clone();
        async move { container.stop().await }
    });
    wait_until("the stop has begun", || {
        container.status().state == ContainerState::Stopping
    })
    .await;
    fixture.log.gate.add_permits(1);
    assert!(with_timeout("the stop", stop).await.unwrap().is_clean());
    assert!(
        with_timeout("the second stop", second_stop)
            .await
            .unwrap()
            .is_clean()
    );
    assert!(
        with_timeout("a later stop", container.stop())
            .await
            .is_clean()
    );
    assert_eq!(fixture.log.all(), ["one", "done"]);
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled]);
    assert_eq!(fixture.counts("a").redelivered, 0);
    assert_eq!(container.status().workers, 0);
}

#[tokio::test]
async fn stuck_handler_is_aborted_and_reported_when_the_shutdown_timeout_expires() {
    let fixture = Fixture::new().await;
    let container = fixture
        .start_with(gated::DEF, |settings| {
            settings.shutdown_timeout = Duration::from_millis(50);
        })
        .await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    let report = with_timeout("the stop", container.stop()).await;
    let [abandoned] = &report.abandoned[..] else {
        panic!("{report:?}")
    };
    assert_eq!(
        (abandoned.listener.as_str(), abandoned.still_running),
        ("gated", false)
    );
    assert!(abandoned.running_for >= Duration::from_millis(50));
    assert_eq!(abandoned.outcome, DeliveryOutcome::Redelivered);
    assert!(
        abandoned
            .to_string()
            .ends_with("was aborted; the message was released for redelivery"),
        "{abandoned}"
    );
    assert!(abandoned.message_id.starts_with("ID:"), "{abandoned}");
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::Redelivered
    );

    fixture.log.gate.add_permits(5);
    fixture.clock.advance(secs(2));
    assert_eq!(fixture.drain_texts("a").await, [("one".to_owned(), 2)]);
    assert_eq!(
        fixture.log.all(),
        ["one"],
        "aborted handler should not resume"
    );
}

#[tokio::test]
async fn stop_requeues_prefetched_messages_without_waiting_for_the_running_handler() {
    let fixture = Fixture::new().await;
    let container = fixture.start(gated::DEF).await;
    for text in ["one", "two", "three"] {
        fixture.send("a", text).await;
    }

    fixture.log.wait_for(1).await;
    let stop = tokio::spawn({
        let container = container.clone();
        async move { container.stop().await }
    });
    wait_until("the prefetched messages are released", || {
        fixture.counts("a").in_flight == 1
    })
    .await;
    assert_eq!(
        fixture.drain_texts("a").await,
        [("two".to_owned(), 1), ("three".to_owned(), 1)]
    );
    fixture.log.gate.add_permits(1);
    assert!(with_timeout("the stop", stop).await.unwrap().is_clean());
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled]);
}

#[jms_listener(queue = "a")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn gated_blocking(text: String, log: Bean<Log>) {
    log.add(&text);
    // Block until the test opens the gate. A blocked thread cannot be aborted.
    tokio::runtime::Handle::current().block_on(log.pass_gate());
    log.add("done");
}

#[tokio::test]
async fn message_is_redelivered_if_its_blocking_handler_exceeds_the_shutdown_timeout() {
    let fixture = Fixture::new().await;
    let container = fixture
        .start_with(gated_blocking::DEF, |settings| {
            settings.shutdown_timeout = Duration::from_millis(50);
        })
        .await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    let report = with_timeout("the stop", container.stop()).await;
    let [abandoned] = &report.abandoned[..] else {
        panic!("{report:?}")
    };

    assert!(abandoned.still_running, "{abandoned}");
    fixture.clock.advance(secs(2));
    assert_eq!(fixture.drain_texts("a").await, [("one".to_owned(), 2)]);
    fixture.log.gate.add_permits(1);
    assert_eq!(fixture.log.wait_for(2).await, ["one", "done"]);

    wait_until("the container's connection is closed", || {
        fixture.counts("a").in_flight == 0
    })
    .await;
}

static INVOCATIONS: AtomicUsize = AtomicUsize::new(0);

#[jms_listener(queue = "a")]
fn counts_invocations(_text: String) {
    INVOCATIONS.fetch_add(1, Ordering::SeqCst);
}

#[test]
fn stopping_the_container_cancels_a_blocking_handler_that_is_waiting_for_a_thread() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let fixture = Fixture::new().await;
        let container = fixture
            .start_with(counts_invocations::DEF, |settings| {
                settings.shutdown_timeout = Duration::from_millis(50);
            })
            .await;
        let (release, blocker) = std::sync::mpsc::channel::<()>();
        let only_thread = tokio::task::spawn_blocking(move || blocker.recv());
        fixture.send("a", "one").await;
        wait_until("the handler is waiting for a thread", || {
            container.status().busy == 1
        })
        .await;
        let report = with_timeout("the stop", container.stop()).await;
        let [abandoned] = &report.abandoned[..] else {
            panic!("{report:?}")
        };
        assert!(!abandoned.still_running, "{abandoned}");

        release.send(()).unwrap();
        only_thread.await.unwrap().unwrap();
        // The single blocking thread runs tasks in order, so a handler that was not cancelled would
        // run before this empty task.
        tokio::task::spawn_blocking(|| {}).await.unwrap();
        assert_eq!(INVOCATIONS.load(Ordering::SeqCst), 0);
        fixture.clock.advance(secs(2));
        assert_eq!(fixture.drain_texts("a").await, [("one".to_owned(), 2)]);
    });
}

#[jms_listener(queue = "a", ack = "client")]
async fn settles_and_hangs(delivery: Delivery, log: Bean<Log>) -> Result<(), ListenerError> {
    delivery.acknowledge().await?;
    log.add("settled");
    log.pass_gate().await;
    Ok(())
}

#[tokio::test]
async fn shutdown_reports_that_an_aborted_handler_already_acknowledged_its_message() {
    let fixture = Fixture::new().await;
    let container = fixture
        .start_with(settles_and_hangs::DEF, |settings| {
            settings.shutdown_timeout = Duration::ZERO;
        })
        .await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    let report = with_timeout("the stop", container.stop()).await;
    let [abandoned] = &report.abandoned[..] else {
        panic!("{report:?}")
    };

    assert_eq!(abandoned.outcome, DeliveryOutcome::FailedAfterSettling);
    assert!(
        abandoned
            .to_string()
            .ends_with("was aborted; the handler had already settled the message"),
        "{abandoned}"
    );
    assert_eq!(
        fixture.reports.outcomes(),
        [DeliveryOutcome::FailedAfterSettling]
    );
    assert_eq!(fixture.counts("a").pending, 0);
}

#[jms_listener(queue = "a", concurrency = "6-6")]
async fn gated_concurrent(text: String, log: Bean<Log>) {
    log.add(&text);
    log.pass_gate().await;
}

#[tokio::test]
async fn shutdown_releases_the_messages_of_timed_out_handlers_concurrently() {
    // The test provider confirms nothing until six messages are being released, so releasing them
    // one at a time would time out.
    for (messages, outcome) in [
        (6, DeliveryOutcome::Redelivered),
        (5, DeliveryOutcome::Unsettled),
    ] {
        let fixture = Fixture::new().await;
        let factory =
            ConnectionFactory::from_url(&format!("gathering://{}", fixture.broker.name())).unwrap();
        let container = fixture
            .start_with(gated_concurrent::DEF, |settings| {
                settings.factory = factory;
                settings.shutdown_timeout = Duration::from_millis(10);
            })
            .await;
        for number in 0..messages {
            fixture.send("a", &format!("m{number}")).await;
        }
        fixture.log.wait_for(messages).await;
        let report = with_timeout("the stop", container.stop()).await;
        assert_eq!(report.abandoned.len(), messages);
        for abandoned in &report.abandoned {
            assert_eq!(abandoned.outcome, outcome, "{abandoned}");
        }
    }
}

/// Gives a handler access to the listener container that runs it.
#[derive(Debug, Default)]
struct ContainerSlot(OnceCell<ListenerContainer>);

async fn own(own: &ContainerSlot) -> ListenerContainer {
    loop {
        if let Some(container) = own.0.get() {
            return container.clone();
        }
        tokio::task::yield_now().await;
    }
}

#[jms_listener(queue = "a", concurrency = "2-2")]
async fn stops_itself(text: String, container: Bean<ContainerSlot>, log: Bean<Log>) {
    if text == "neighbour" {
        log.add("neighbour began");
        log.pass_gate().await;
        log.add("neighbour done");
        return;
    }
    let report = own(&container).await.stop().await;
    log.add(format!("deferred: {}", report.deferred));
}

#[jms_listener(queue = "a")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn stops_itself_blocking(_text: String, container: Bean<ContainerSlot>, log: Bean<Log>) {
    let stop = async { own(&container).await.stop().await };
    let report = tokio::runtime::Handle::current().block_on(stop);
    log.add(format!("deferred: {}", report.deferred));
}

async fn start_with_self_handle(fixture: &Fixture, listener: ListenerDef) -> ListenerContainer {
    let slot = Bean::new(ContainerSlot::default());
    let container = fixture
        .start_with(listener, |settings| {
            let mut beans = corriere::beans::Beans::new();
            beans.add("log", fixture.log.clone()).unwrap();
            beans.add("own", slot.clone()).unwrap();
            settings.beans = beans.into();
        })
        .await;
    slot.0.set(container.clone()).unwrap();
    container
}

#[tokio::test]
async fn handler_can_stop_its_own_container_without_deadlocking() {
    for listener in [stops_itself::DEF, stops_itself_blocking::DEF] {
        let fixture = Fixture::new().await;
        let container = start_with_self_handle(&fixture, listener.clone()).await;
        fixture.send("a", "one").await;
        assert_eq!(
            fixture.log.wait_for(1).await,
            ["deferred: true"],
            "{}",
            listener.id
        );
        assert!(with_timeout("the stop", container.stop()).await.is_clean());
        assert_eq!(
            fixture.reports.outcomes(),
            [DeliveryOutcome::Settled],
            "{}: message should be acknowledged",
            listener.id
        );
        fixture.wait_until_empty("a").await;
        assert_eq!(container.status().workers, 0);
    }
}

#[tokio::test]
async fn other_handlers_finish_their_messages_if_one_handler_stops_the_container() {
    let fixture = Fixture::new().await;
    let container = start_with_self_handle(&fixture, stops_itself::DEF).await;
    fixture.send("a", "neighbour").await;
    fixture.log.wait_for(1).await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(2).await;
    fixture.log.gate.add_permits(1);
    assert!(with_timeout("the stop", container.stop()).await.is_clean());
    assert_eq!(
        fixture.log.all(),
        ["neighbour began", "deferred: true", "neighbour done"]
    );
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled; 2]);
}

#[jms_listener(queue = "a", ack = "client")]
async fn closes_session(
    text: String,
    session: Session,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    match text.as_str() {
        "session" => session.close().await?,
        "connection" => session.connection().close().await?,
        _ => {}
    }
    log.add(text);
    Ok(())
}

#[tokio::test]
async fn container_recovers_when_handler_closes_session_or_connection() {
    let fixture = Fixture::new().await;
    let container = fixture.start(closes_session::DEF).await;
    for text in ["session", "connection", "nothing"] {
        fixture.send("a", text).await;
    }
    fixture.reports.wait_for(3).await;
    assert_eq!(fixture.log.all(), ["session", "connection", "nothing"]);
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled; 3]);
    fixture.wait_until_empty("a").await;
    assert_eq!(fixture.counts("a").redelivered, 0);
    assert_eq!(container.status().workers, 1);
}

#[tokio::test]
async fn dropping_last_handle_stops_container_gracefully() {
    let fixture = Fixture::new().await;
    let container = fixture.start(gated::DEF).await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    drop(container);
    fixture.send("a", "two").await;
    fixture.log.gate.add_permits(2);
    fixture.reports.wait_for(1).await;
    assert_eq!(fixture.drain_texts("a").await, [("two".to_owned(), 1)]);
    assert_eq!(fixture.log.all(), ["one", "done"]);
}

#[tokio::test]
async fn message_stays_unacknowledged_if_the_broker_stops_while_the_handler_runs() {
    let fixture = Fixture::new().await;
    let container = fixture.start(gated::DEF).await;
    fixture.send("a", "one").await;
    fixture.log.wait_for(1).await;
    fixture.broker.stop();
    fixture.log.gate.add_permits(1);
    let reports = fixture.reports.wait_for(1).await;
    assert_eq!(
        reports[0].outcome,
        DeliveryOutcome::Unsettled,
        "ack cannot reach a stopped broker"
    );
    assert!(reports[0].failure.is_some());
    let stopped = with_timeout("the stop", container.stop()).await;
    assert!(stopped.is_clean());
}

static HAS_STARTED: Notify = Notify::const_new();

#[jms_listener(queue = "work", shutdown_timeout = "50ms")]
async fn never_returns(_work: String) {
    HAS_STARTED.notify_one();
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn shutdown_timeout_of_a_listener_overrides_that_of_its_container() {
    let config = "[broker]\nname = 'own-shutdown-timeout'\n[listener_containers.default]\nshutdown_timeout = '1h'";
    let app = application_builder(config)
        .listeners([never_returns::DEF])
        .start()
        .await
        .unwrap();
    app.template()
        .unwrap()
        .convert_and_send_to("work", "something")
        .await
        .unwrap();
    or_timeout(HAS_STARTED.notified()).await;
    let report = or_timeout(app.stop()).await;
    assert_eq!(report.abandoned.len(), 1);
    assert_eq!(report.abandoned[0].listener, "never_returns");
}
