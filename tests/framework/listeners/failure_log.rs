//! Tests that the log says what happens next to a failed message.

use corriere::prelude::*;
use corriere_tests::log_capture::LogCapture;

use crate::listeners::support::json;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

#[jms_listener(queue = "in")]
async fn logged(text: String) -> Result<String, ListenerError> {
    match &*text {
        "bad" => Err(ListenerError::redeliver("no stock")),
        "invalid" => Err(ListenerError::dead_letter("unknown product")),
        "later" => Err(ListenerError::postpone(secs(90), "not ready")),
        "limited" => Err(ListenerError::rate_limited(secs(30), "429")),
        _ => Ok(text),
    }
}

#[tokio::test]
async fn each_failure_has_one_line_with_the_attempt_the_limit_and_the_next_time() {
    let (log, _guard) = LogCapture::capture();
    // The limit is the broker's, which the listener must find out.
    let app = TestApp::new()
        .config("broker.redelivery.maximum_redeliveries = 2\nlisteners.logged.concurrency = '2-2'");
    let app = app.listeners([logged::DEF]).start().await;
    let mut message = json("bad");
    message
        .set_property("traceparent", format!("00-{TRACE_ID}-b7ad6b7169203331-01"))
        .unwrap();
    app.send_message("in", &message).await;
    for seconds in [1, 3] {
        app.idle().await.advance(secs(seconds));
    }
    app.idle().await;

    assert_eq!(app.dead_letters("in").await.len(), 1);
    let lines = log.lines_containing(&["WARN", "message_id"]);
    let expected = [
        ["attempt=1 max_attempts=3", r#"retry_in="1s" retry_at="#],
        ["attempt=2 max_attempts=3", r#"retry_in="3s" retry_at="#],
        ["attempt=3 max_attempts=3", "dead-lettered"],
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        assert!(
            parts
                .into_iter()
                .chain([TRACE_ID, "no stock"])
                .all(|part| line.contains(part)),
            "{line}"
        );
    }
}

#[tokio::test]
async fn message_that_the_broker_drops_is_not_called_dead_lettered() {
    let app = TestApp::new().config("broker.dead_letter_non_persistent = false");
    let app = app.listeners([logged::DEF]).start().await;
    let (log, _guard) = LogCapture::capture();
    let template = app.template();
    let send = template
        .to("in")
        .delivery_mode(corriere_core::DeliveryMode::NonPersistent);
    send.convert_and_send("invalid").await.unwrap();
    app.idle().await;

    assert!(app.dead_letters("in").await.is_empty());
    let lines = log.lines_containing(&["listener failed"]);
    assert_eq!(lines.len(), 1, "{lines:#?}");
    assert!(!lines[0].contains("dead-lettered"), "{lines:#?}");
    assert!(lines[0].contains("may drop"), "{lines:#?}");
}

#[tokio::test]
async fn other_outcomes_have_one_line_that_names_the_listener() {
    for (text, expected) in [
        ("invalid", &["WARN", "listener failed", "dead-lettered"][..]),
        (
            "later",
            &["INFO", "message postponed", r#"retry_in="1m 30s""#],
        ),
        (
            "limited",
            &["WARN", "the listener is rate limited", "held_until="],
        ),
        ("good", &["WARN", "dropping reply"]),
    ] {
        let app = TestApp::new().listeners([logged::DEF]).start().await;
        let (log, _guard) = LogCapture::capture();
        app.send("in", text).await;
        app.idle().await;
        let lines = log.lines_containing(&[expected[0]]);
        assert_eq!(lines.len(), 1, "{lines:#?}");
        assert!(
            expected
                .iter()
                .chain(&[r#"listener="logged""#])
                .all(|part| lines[0].contains(part)),
            "{lines:?}"
        );
    }
}

#[tokio::test]
async fn startup_logs_the_retry_schedule() {
    for (config, expected) in [
        (
            "",
            "7 attempts, 1s apart, while later messages wait; in a group, 1s to 4m 3s apart",
        ),
        ("concurrency = '2-8'", "7 attempts, 1s to 4m 3s apart"),
        ("redelivery = 'patient'", "33 attempts, 10s to 1h apart"),
        ("redelivery.maximum_redeliveries = 0", "1 attempt"),
        (
            "redelivery = { maximum_redeliveries = -1, initial_delay = '5s', delay = '2s', non_blocking = true }",
            "unlimited attempts, first 5s and then 2s apart",
        ),
    ] {
        let (log, _guard) = LogCapture::capture();
        let _app = TestApp::new()
            .config(&format!("[listeners.logged]\n{config}"))
            .listeners([logged::DEF])
            .start()
            .await;
        let lines = log.lines_containing(&["listener started"]);
        assert!(
            lines[0].contains(&format!("retries={expected:?}")),
            "{lines:?}"
        );
    }
}
