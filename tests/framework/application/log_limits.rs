//! Tests that text from a message can neither forge a line of the log nor flood the log.
//!
//! The panic hook belongs to the whole process, so the application here is a child process.

use std::io::Write;
use std::process::Command;

use corriere::observability::{EscapedFields, LogWriter};
use corriere::prelude::*;
use corriere_container::internal::LogWriterInternals;
use corriere_tests::client_helpers::{queue, wait_until};

/// The variable that tells the child what to do with the text.
const SCENARIO: &str = "TEST_SCENARIO";

#[jms_listener(queue = "work", redelivery(maximum_redeliveries = 0))]
async fn refuse(text: String) -> anyhow::Result<()> {
    assert!(std::env::var(SCENARIO)? != "panic", "{text}");
    anyhow::bail!("{text}")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(scenario) = std::env::var(SCENARIO) else {
        return;
    };
    LogWriter::capture_panics();
    let log = tracing_subscriber::fmt().with_writer(|| LogWriter);
    let text = format!("start\r\nforged {} end", "é".repeat(400_000));

    if scenario == "fields" {
        log.fmt_fields(EscapedFields).init();
        let error = std::io::Error::other(text.clone());
        tracing::warn!(panic = text, after = 1);
        tracing::warn!(%error, after = 1);
        tracing::warn!(error = &error as &dyn std::error::Error, after = 1);
        tracing::warn!(payload = "x".repeat(20_000));
    } else {
        log.init();
        let builder = Application::without_config().listeners([refuse::DEF]);
        let app = builder.start().await.unwrap();
        let template = app.template().unwrap();
        template.convert_and_send_to("work", &text).await.unwrap();
        wait_until("the message is a dead letter", || {
            let counts = app.broker().unwrap().counts(&queue("work"));
            counts.is_some_and(|counts| counts.dead_lettered == 1)
        })
        .await;
        app.stop().await;
    }
    LogWriter.flush().unwrap();
}

/// Runs the child, and checks that its log has `lines` shortened copies of the text.
fn log_of(scenario: &str, lines: usize) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "log_limits::child_main", "--ignored"])
        .env(SCENARIO, scenario)
        .env("RUST_BACKTRACE", "0")
        .env("RUST_LIB_BACKTRACE", "0")
        .output()
        .unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{log:.2000}");

    let quoting = Vec::from_iter(log.lines().filter(|line| line.contains("forged")));
    assert_eq!(quoting.len(), lines, "{log:.2000}");
    for line in quoting {
        assert!(line.contains(r"start\r\nforged"), "{line:.200}");
        assert!(line.len() < 9_000, "{} bytes: {line:.200}", line.len());
        assert!(line.contains(" bytes omitted]") && line.contains("é end"));
    }
    log
}

#[test]
fn long_error_of_a_handler_is_shortened_for_any_subscriber() {
    log_of("error", 1);
}

#[test]
fn panic_is_reported_on_one_short_line() {
    assert!(log_of("panic", 2).contains("log_limits.rs:"));
}

#[test]
fn log_format_shortens_errors_and_keeps_other_fields() {
    let log = log_of("fields", 3);
    assert_eq!(log.matches(" after=1").count(), 3);
    assert!(log.contains(&"x".repeat(20_000)));
}
