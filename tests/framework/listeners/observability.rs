//! Tests the tracing spans and delivery reports that listener containers emit.

use corriere::core::with_session;
use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

use crate::listeners::support::{Fixture, json, wait_until};

#[jms_listener(queue = "observed")]
async fn on_observed(text: String) -> Result<(), ListenerError> {
    match text.as_str() {
        "panic" => panic!("oh"),
        "bad" => Err(ListenerError::dead_letter("no")),
        _ => Ok(()),
    }
}

#[tokio::test]
async fn tracing_span_records_the_outcome_of_each_delivery() {
    let lines = LogCapture::global(Level::INFO);
    let fixture = Fixture::new().await;
    let _container = fixture.start(on_observed::DEF).await;
    let mut message = json("good");
    message.headers_mut().correlation_id = Some("conversation".into());
    message
        .set_property(
            "traceparent",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        )
        .unwrap();
    fixture.send_message("observed", &message).await;
    fixture.send("observed", "bad").await;
    fixture.send("observed", "panic").await;
    fixture.reports.wait_for(3).await;
    let closed = || lines.lines_containing(&["process{", "name=\"observed\"", "close"]);
    wait_until("three spans are closed", || closed().len() == 3).await;
    let [good, bad, panicked] = &closed()[..] else {
        unreachable!()
    };

    for expected in [
        "messaging.system=\"corriere\"",
        "messaging.operation.type=\"process\"",
        "messaging.destination.name=\"observed\"",
        "messaging.message.id=ID:",
        "messaging.message.conversation_id=\"conversation\"",
        "traceparent=\"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\"",
        "messaging.outcome=Settled",
    ] {
        assert!(good.contains(expected), "{expected} is missing in {good}");
    }

    assert!(!good.contains("ERROR"), "{good}");
    for (span, error_type, outcome) in [
        (bad, "listener_error", "DeadLettered"),
        (panicked, "panic", "Redelivered"),
    ] {
        assert!(span.contains("otel.status_code=\"ERROR\""), "{span}");
        assert!(
            span.contains(&format!("error.type=\"{error_type}\"")),
            "{span}"
        );
        assert!(
            span.contains(&format!("messaging.outcome={outcome}")),
            "{span}"
        );
    }
}

#[jms_listener(queue = "told")]
async fn always_dead_letters() -> Result<(), ListenerError> {
    Err(ListenerError::dead_letter("no"))
}

#[tokio::test]
async fn delivery_observer_is_notified_after_the_message_is_settled() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(always_dead_letters::DEF).await;
    fixture.send("told", "bad").await;
    let reports = fixture.reports.wait_for(1).await;
    assert_eq!(
        fixture.counts("DLQ.told").pending,
        1,
        "message should already be dead-lettered"
    );
    let report = &reports[0];
    assert_eq!(
        (report.listener, report.delivery_count, report.outcome),
        ("always_dead_letters", 1, DeliveryOutcome::DeadLettered)
    );
    assert_eq!(report.failure.as_deref(), Some("no"));
    assert!(report.message_id.is_some() && !report.panicked);
}

#[jms_listener(queue = "spawning", ack = "transacted")]
async fn sends_from_spawned_task(
    scenario: String,
    template: Bean<JmsTemplate>,
    session: Session,
) -> Result<(), ListenerError> {
    let task_template = template.clone();
    let send = async move { task_template.convert_and_send("sent").await };
    let sent = match scenario.as_str() {
        "bare" => tokio::spawn(send).await,
        "carried" => tokio::spawn(with_session(session, send)).await,
        _ => Ok(template.detached().convert_and_send("sent").await),
    };
    sent??;
    Err(ListenerError::dead_letter("no"))
}

#[tokio::test]
async fn spawned_task_joins_the_transaction_only_if_it_is_given_the_session() {
    let lines = LogCapture::global(Level::INFO);
    for (scenario, warnings, sent) in [("bare", 1, 1), ("carried", 0, 0), ("detached", 0, 1)] {
        let fixture = Fixture::new().await;
        let template = JmsTemplate::builder(fixture.factory.clone())
            .default_destination("out")
            .build()
            .unwrap();
        let _container = fixture
            .start_with(sends_from_spawned_task::DEF, |settings| {
                let mut beans = corriere::beans::Beans::new();
                beans.add("template", Bean::new(template)).unwrap();
                settings.beans = beans.into();
            })
            .await;
        fixture.send("spawning", scenario).await;
        fixture.reports.wait_for(1).await;
        assert_eq!(fixture.drain_texts("out").await.len(), sent, "{scenario}");
        let warned = lines.lines_containing(&["outside its transaction", fixture.factory.url()]);
        assert_eq!(warned.len(), warnings, "{scenario}: {warned:?}");
    }
}
