//! Tests the named redelivery policy, and what a listener says about long retries.

use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::log_capture::LogCapture;

use crate::listeners::support::{Fixture, Log, wait_until};

#[jms_listener(queue = "in", redelivery = "patient")]
async fn patient(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    if text == "down" { Err(ListenerError::redeliver("down")) } else { Ok(()) }
}

#[jms_listener(queue = "in")]
async fn plain(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    if text == "down" { Err(ListenerError::redeliver("down")) } else { Ok(()) }
}

#[tokio::test]
async fn patient_policy_lets_others_pass_and_gives_up_after_about_a_day() {
    for (listener, config) in [
        (patient::DEF, "listener_containers.default.redelivery.maximum_redeliveries = 0"),
        (plain::DEF, "listeners.plain.redelivery = 'patient'"),
        (plain::DEF, "listener_containers.default.redelivery = 'patient'"),
    ] {
        let app = TestApp::new().config(config).listeners([listener]).bean(Log::default()).start().await;
        for text in ["down", "up"] {
            app.template().to("in").convert_and_send(text).await.unwrap();
        }
        assert_eq!(app.bean_by_type::<Bean<Log>>().wait_for(2).await, ["down", "up"], "{config}");
        let mut minutes = 0;
        while app.dead_letters("in").await.is_empty() {
            app.advance(secs(120));
            app.idle().await;
            minutes += 2;
            assert!(minutes < 27 * 60, "{config}");
        }
        assert!(minutes > 22 * 60, "{config}: {minutes} minutes");
    }
}

#[tokio::test]
async fn configured_key_overrides_the_same_key_of_a_named_policy() {
    let app = TestApp::new().config("listeners.patient.redelivery.maximum_redeliveries = 0");
    let app = app.listeners([patient::DEF]).bean(Log::default()).start().await;
    app.template().to("in").convert_and_send("down").await.unwrap();
    app.idle().await;
    assert_eq!(app.dead_letters("in").await.len(), 1);
}

#[tokio::test]
async fn retry_that_holds_up_the_queue_is_logged_with_the_settings() {
    let (log, _guard) = LogCapture::capture();
    let fixture = Fixture::new().await;
    let threshold = Duration::from_millis(20);
    let container =
        fixture.start_with(plain::DEF, |settings| settings.options.stall_threshold = threshold).await;
    fixture.send("in", "down").await;
    wait_until("the warning is logged", || !log.lines_containing(&["held up", "non_blocking"]).is_empty())
        .await;
    assert!(container.status().problem().is_some_and(|problem| problem.contains("patient")));
}
