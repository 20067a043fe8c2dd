//! Tests the named redelivery policy, and what a listener says about long retries.

use std::time::Duration;

use corriere::core::SendOptions;
use corriere::listener_container::HoldReason;
use corriere::prelude::*;
use corriere_container::listener_container::ContainerSettings;
use corriere_tests::log_capture::LogCapture;
use corriere_tests::short_or_full;

use crate::listeners::support::{Fixture, Log, json, queue, wait_until};

#[jms_listener(queue = "in", redelivery = "patient")]
async fn patient(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    if text == "down" {
        Err(ListenerError::redeliver("down"))
    } else {
        Ok(())
    }
}

#[jms_listener(queue = "in")]
async fn plain(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    if text == "down" {
        Err(ListenerError::redeliver("down"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn patient_policy_lets_others_pass_and_gives_up_after_about_a_day() {
    let step_minutes = short_or_full(4, 2);
    for (listener, config) in [
        (
            patient::DEF,
            "listener_containers.default.redelivery.maximum_redeliveries = 0",
        ),
        (plain::DEF, "listeners.plain.redelivery = 'patient'"),
        (
            plain::DEF,
            "listener_containers.default.redelivery = 'patient'",
        ),
    ] {
        let app = TestApp::new()
            .config(config)
            .listeners([listener])
            .bean(Log::default())
            .start()
            .await;
        for text in ["down", "up"] {
            app.template()
                .to("in")
                .convert_and_send(text)
                .await
                .unwrap();
        }
        assert_eq!(
            app.bean_by_type::<Bean<Log>>().wait_for(2).await,
            ["down", "up"],
            "{config}"
        );
        let mut minutes = 0;
        while app.dead_letters("in").await.is_empty() {
            app.advance(secs(60 * step_minutes));
            app.idle().await;
            minutes += step_minutes;
            assert!(minutes < 27 * 60, "{config}");
        }
        assert!(minutes > 22 * 60, "{config}: {minutes} minutes");
    }
}

#[tokio::test]
async fn configured_key_overrides_the_same_key_of_a_named_policy() {
    let app = TestApp::new().config("listeners.patient.redelivery.maximum_redeliveries = 0");
    let app = app
        .listeners([patient::DEF])
        .bean(Log::default())
        .start()
        .await;
    app.template()
        .to("in")
        .convert_and_send("down")
        .await
        .unwrap();
    app.idle().await;
    assert_eq!(app.dead_letters("in").await.len(), 1);
}

#[tokio::test]
async fn retry_that_holds_up_the_queue_is_logged_with_the_settings() {
    let (log, _guard) = LogCapture::capture();
    let fixture = Fixture::new().await;
    let threshold = Duration::from_millis(20);
    let container = fixture
        .start_with(plain::DEF, |settings| {
            settings.options.stall_threshold = threshold;
        })
        .await;
    fixture.send("in", "down").await;
    wait_until("the warning is logged", || {
        !log.lines_containing(&["held up", "non_blocking"])
            .is_empty()
    })
    .await;
    assert!(
        container
            .status()
            .problem()
            .is_some_and(|problem| problem.contains("patient"))
    );
}

#[tokio::test]
async fn expired_message_no_longer_holds_up_the_listener() {
    let fixture = Fixture::new().await;
    let configure = |settings: &mut ContainerSettings| {
        settings.options.redelivery.initial_delay = Some(secs(3_600));
    };
    let container = fixture.start_with(plain::DEF, configure).await;
    let options = SendOptions::default().with_time_to_live(secs(60));
    fixture
        .session
        .send(&queue("in"), &json("down"), &options)
        .await
        .unwrap();
    wait_until("the status reports the wait", || {
        container
            .status()
            .hold
            .is_some_and(|hold| hold.reason == HoldReason::BlockingRetry)
    })
    .await;
    fixture.clock.advance(secs(60));
    assert_eq!(container.status().hold, None);
}

#[tokio::test]
async fn blocking_that_the_broker_configures_applies_to_a_listener_with_several_workers() {
    for (config, waiting) in [
        ("", 2),
        ("broker.redelivery.non_blocking = false", 3),
        (
            "broker.policies.in = { queue = 'in', redelivery.non_blocking = false }",
            3,
        ),
    ] {
        let listener = plain::DEF.set("concurrency", "2-2").set("prefetch", "1");
        let app = TestApp::new()
            .config(config)
            .listeners([listener])
            .bean(Log::default())
            .start()
            .await;
        // Each failure blocks one of the two workers, or none.
        for text in ["down", "down", "up"] {
            app.send("in", text).await;
        }
        app.idle().await;
        let pending = app.broker().counts(&queue("in")).unwrap().pending;
        assert_eq!(pending, waiting, "{config}");
    }
}

#[test]
fn job_cannot_choose_blocking_redelivery() {
    let check = |table: &str| {
        let text =
            format!("[broker]\nname = 'blocking-job'\n[{table}]\nredelivery.non_blocking = false");
        let document = corriere::config::Document::from_text("config.toml", &text).unwrap();
        let job = ListenerDef::new("sweep", async || {}).set("every", "1h");
        Application::from_document(document)
            .listeners([job])
            .check()
            .map(drop)
            .map_err(|error| error.to_string())
    };
    let error = check("listeners.sweep").unwrap_err();
    assert!(error.contains("never delays the next one"), "{error}");
    check("listener_containers.default").unwrap();
}

#[corriere::test]
async fn single_worker_keeps_its_order_when_the_embedded_broker_restarts_during_a_retry(
    app: TestApp,
) {
    let app = app
        .listeners([plain::DEF])
        .bean(Log::default())
        .start()
        .await;
    let log = app.bean_by_type::<Bean<Log>>();
    app.send("in", "down").await;
    app.send("in", "up").await;
    app.idle().await;
    let app = app.restart().await;
    app.idle().await.advance(secs(1));
    assert_eq!(log.wait_for(2).await, ["down", "down"]);
}
