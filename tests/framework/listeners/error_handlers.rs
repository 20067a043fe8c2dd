//! Tests error handlers, per-listener redelivery policies and the reporting of failures.

use corriere::middleware::{ErrorHandler, HandlerPanic, async_trait};
use corriere::prelude::*;
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

use crate::listeners::support::{Log, text_property, wait_until};

#[async_trait]
impl ErrorHandler for Log {
    async fn on_error(&self, error: &ListenerError, invocation: &Invocation) -> Disposition {
        self.add(format!(
            "{}: {}",
            invocation.listener(),
            error.source().is::<HandlerPanic>()
        ));
        Disposition::Discard
    }

    fn on_container_error(&self, listener: Option<&str>, _: &corriere::core::JmsError) {
        self.add(format!("connection of {listener:?}"));
    }
}

#[jms_listener(id = "inherits", queue = "a")]
#[jms_listener(id = "overrides", queue = "b", error_handler = "strict")]
#[jms_listener(id = "unlucky", queue = "c", error_handler = "broken")]
async fn panicking(_number: u32) {
    panic!("bug");
}

#[corriere::test]
async fn listener_error_handler_overrides_the_application_error_handler(app: TestApp) {
    let app = app.listeners(panicking::DEFS).customize(|app| {
        app.error_handler(Log::default())
            .named_error_handler("strict", |_: &ListenerError, _: &Invocation| {
                Disposition::DeadLetter
            })
            .named_error_handler("broken", |_: &ListenerError, _: &Invocation| {
                panic!("second bug")
            })
    });
    let app = app.start().await;
    app.send("a", "not a number").await;
    for queue in ["a", "b", "c"] {
        app.send(queue, &1).await;
    }

    app.idle().await.assert_empty("a").assert_empty("DLQ.a");
    assert_eq!(
        app.bean_by_type::<Bean<Log>>().all(),
        ["inherits: false", "inherits: true"]
    );

    app.settled(panicking::OVERRIDES)
        .await
        .dead_lettered()
        .times(1);
    app.settled(panicking::UNLUCKY).await.delayed().times(1);
}

#[derive(Debug)]
struct ExportError(std::io::Error);

impl std::fmt::Display for ExportError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("cannot export")
    }
}

impl std::error::Error for ExportError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.0)
    }
}

#[jms_listener(
    queue = "in",
    redelivery(maximum_redeliveries = 9, initial_delay = "0s")
)]
async fn exporting() -> Result<(), ExportError> {
    Err(ExportError(std::io::Error::other("disk\nfull")))
}

#[corriere::test]
async fn listener_failure_is_logged_once_per_delivery_attempt(app: TestApp) {
    let lines = LogCapture::global(Level::INFO);
    let app = app.set("listener_containers.default.redelivery.delay", "0s");
    let app = app.set("listeners.exporting.redelivery.maximum_redeliveries", 2);
    let app = app.listeners([exporting::DEF]).start().await;
    app.send("in", "text").await;
    app.settled(exporting::DEF)
        .await
        .failed()
        .times(3)
        .dead_lettered()
        .times(1);
    let cause = text_property(
        app.dead_letters("in").await[0].properties(),
        "dlqDeliveryFailureCause",
    );
    assert!(cause.contains("cannot export: disk\nfull"), "{cause}");

    let lines =
        lines.lines_containing(&["listener failed", "exporting", r"cannot export: disk\nfull"]);
    assert_eq!(lines.len(), 3);
    assert!(
        lines[2].contains("attempt=3") && !lines[2].to_lowercase().contains("redeliver"),
        "{lines:?}"
    );
    assert!(
        lines[1].contains("returned to the broker") && lines[2].contains("dead-lettered"),
        "{lines:?}"
    );
}

#[jms_listener(
    queue = "in",
    ack = "transacted",
    send_to = "out",
    stall_threshold = "20ms"
)]
async fn stalling(text: String, log: Bean<Log>) -> String {
    log.add("called");
    log.pass_gate().await;
    text
}

#[corriere::test]
async fn hung_handler_causes_a_warning_and_a_degraded_listener_status(app: TestApp) {
    let lines = LogCapture::global(Level::INFO);
    let app = app
        .listeners([stalling::DEF])
        .bean(Log::default())
        .start()
        .await;
    let container = app
        .application()
        .listener_registry()
        .get("stalling")
        .unwrap();
    app.send("in", "text").await;
    wait_until("the status is degraded", || {
        container.status().problem().is_some()
    })
    .await;
    wait_until("the warning is logged", || {
        lines.lines_with("has not returned after 20ms") == 1
    })
    .await;
    app.bean_by_type::<Bean<Log>>().gate.add_permits(1);
    app.idle().await;
    assert_eq!(container.status().problem(), None);
}

#[corriere::test]
async fn connection_loss_is_reported_and_the_in_flight_message_is_redelivered(app: TestApp) {
    let app = app
        .listeners([stalling::DEF])
        .set("listeners.stalling.stall_threshold", "1h");
    let app = app
        .customize(|app| app.error_handler(Log::default()))
        .start()
        .await;
    let log: Bean<Log> = app.bean_by_type();
    app.send("in", "text").await;
    log.wait_for(1).await;
    app.drop_connections();
    log.gate.add_permits(2);
    app.idle().await.advance(secs(1));
    assert_eq!(app.take_one::<String>("out").await, "text");

    app.idle().await.assert_empty("out");
    assert_eq!(
        log.all(),
        [
            "called",
            "stalling: false",
            "connection of Some(\"stalling\")",
            "called"
        ]
    );
}
