//! Tests for listener replies, and for what happens to a handler's sends when the handler fails.

use corriere::core::{ConnectionFactory, SendOptions};
use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_core::RedeliveryPolicy;
use corriere_tests::log_capture::LogCapture;
use tracing::Level;

use crate::listeners::support::{Fixture, Log, json, queue};

#[jms_listener(queue = "requests", send_to = "answers")]
async fn echo(text: String) -> Option<String> {
    (text != "quiet").then_some(text)
}

#[jms_listener(queue = "requests")]
async fn echo_without_send_to(text: String) -> String {
    text
}

#[jms_listener(queue = "requests", send_to = "answers")]
async fn replies_with_headers(text: String) -> Result<Reply<String>, ListenerError> {
    Ok(Reply::new(text)
        .correlation_id("mine")
        .message_type("answer")
        .property("lucky", 7))
}

#[tokio::test]
async fn jms_reply_to_header_overrides_the_default_reply_destination() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(echo::DEF).await;
    let mut request = json("addressed");
    request.headers_mut().reply_to = Some(queue("mine"));
    fixture.send_message("requests", &request).await;
    fixture.send("requests", "plain").await;
    fixture.send("requests", "quiet").await;
    fixture.reports.wait_for(3).await;
    assert_eq!(
        fixture.drain_texts("mine").await,
        [("addressed".to_owned(), 1)]
    );
    assert_eq!(
        fixture.drain_texts("answers").await,
        [("plain".to_owned(), 1)]
    );
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled; 3]);
}

#[tokio::test]
async fn reply_inherits_the_correlation_id_of_the_request_unless_overridden() {
    let fixture = Fixture::new().await;
    let container = fixture.start(echo::DEF).await;
    let mut request = json("with id");
    request.headers_mut().correlation_id = Some("o'clock".into());
    fixture.send_message("requests", &request).await;
    let id = fixture
        .session
        .send(
            &queue("requests"),
            &json("without"),
            &SendOptions::default(),
        )
        .await
        .unwrap();
    fixture.reports.wait_for(2).await;
    let replies = fixture.drain("answers").await;
    assert_eq!(
        replies[0].headers().correlation_id.as_deref(),
        Some("o'clock")
    );
    assert_eq!(
        replies[1].headers().correlation_id.as_deref(),
        Some(id.to_string().as_str())
    );
    container.stop().await;

    let _container = fixture.start(replies_with_headers::DEF).await;
    fixture.send_message("requests", &request).await;
    fixture.reports.wait_for(3).await;
    let replies = fixture.drain("answers").await;
    assert_eq!(replies[0].headers().correlation_id.as_deref(), Some("mine"));
    assert_eq!(replies[0].headers().message_type.as_deref(), Some("answer"));
    assert_eq!(replies[0].property::<i32>("lucky"), Ok(Some(7)));
}

#[tokio::test]
async fn request_is_acknowledged_even_if_there_is_no_reply_destination() {
    // Spring treats a reply without a destination as a listener failure, so an unintended return
    // value causes endless redelivery.
    let fixture = Fixture::new().await;
    let container = fixture.start(echo_without_send_to::DEF).await;
    fixture.send("requests", "one").await;
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::Settled
    );
    fixture.wait_until_empty("requests").await;
    assert_eq!(container.status().failed, 0);
}

#[jms_listener(queue = "q", ack = "transacted", send_to = "replies")]
async fn sends_in_transaction(
    text: String,
    delivery: Delivery,
    session: Session,
    log: Bean<Log>,
) -> Result<String, ListenerError> {
    session
        .send(&queue("audit"), &json(&text), &SendOptions::default())
        .await?;
    log.add(format!("{text} {}", delivery.delivery_count()));
    if text == "poison" || delivery.delivery_count() <= 2 {
        return Err(ListenerError::redeliver("not yet"));
    }
    Ok(text)
}

#[tokio::test]
async fn transacted_sends_become_visible_when_the_handler_succeeds() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(sends_in_transaction::DEF).await;
    fixture.send("q", "third time").await;
    for failures in 1..=2 {
        fixture.reports.wait_for(failures).await;
        assert_eq!(
            (
                fixture.counts("audit").pending,
                fixture.counts("replies").pending
            ),
            (0, 0)
        );
        fixture.clock.advance(secs(2));
    }

    fixture.reports.wait_for(3).await;
    assert_eq!(fixture.reports.outcomes()[2], DeliveryOutcome::Settled);
    assert_eq!(
        fixture.drain_texts("audit").await,
        [("third time".to_owned(), 1)]
    );
    assert_eq!(
        fixture.drain_texts("replies").await,
        [("third time".to_owned(), 1)]
    );
    fixture.wait_until_empty("q").await;
}

#[tokio::test]
async fn transacted_sends_are_discarded_when_the_handler_fails() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(sends_in_transaction::DEF).await;
    fixture.send("q", "poison").await;
    fixture.reports.wait_for(1).await;
    fixture.advance_until_reports(7).await;
    fixture.wait_until_empty("q").await;
    assert_eq!(
        (
            fixture.counts("audit").enqueued,
            fixture.counts("replies").enqueued
        ),
        (0, 0)
    );
    assert_eq!(fixture.drain_texts("DLQ.q").await.len(), 1);
}

#[jms_listener(queue = "q", ack = "transacted")]
async fn sends_outside_transaction(
    text: String,
    delivery: Delivery,
    factory: Bean<ConnectionFactory>,
) -> Result<(), ListenerError> {
    let connection = factory.create_connection().await?;
    let session = connection
        .create_session(corriere::core::AcknowledgeMode::Auto)
        .await?;
    session
        .send(&queue("audit"), &json(&text), &SendOptions::default())
        .await?;
    if delivery.delivery_count() <= 2 {
        Err(ListenerError::redeliver("not yet"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn sends_on_a_separate_session_are_not_rolled_back_when_the_handler_fails() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(sends_outside_transaction::DEF).await;
    fixture.send("q", "loud").await;
    fixture.reports.wait_for(1).await;
    fixture.advance_until_reports(3).await;
    assert_eq!(
        fixture.drain_texts("audit").await.len(),
        3,
        "expected one message per delivery"
    );
}

#[jms_listener(queue = "q", ack = "transacted", send_to = "replies")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn sends_in_transaction_blocking(
    text: String,
    delivery: Delivery,
) -> Result<String, ListenerError> {
    // Templates on the same factory join the transaction through this session.
    let session =
        Session::current().ok_or_else(|| ListenerError::dead_letter("no current session"))?;
    let audit = json(&text);
    let runtime = tokio::runtime::Handle::current();
    runtime.block_on(session.send(&queue("audit"), &audit, &SendOptions::default()))?;
    if delivery.delivery_count() == 1 {
        Err(ListenerError::redeliver("not yet"))
    } else {
        Ok(text)
    }
}

#[tokio::test]
async fn sends_from_a_blocking_handler_are_part_of_the_listener_transaction() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(sends_in_transaction_blocking::DEF).await;
    fixture.send("q", "x").await;
    fixture.reports.wait_for(1).await;
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Redelivered]);
    assert_eq!(fixture.counts("audit").pending, 0);
    fixture.advance_until_reports(2).await;
    assert_eq!(fixture.drain_texts("audit").await.len(), 1);
    assert_eq!(fixture.drain_texts("replies").await.len(), 1);
}

#[jms_listener(queue = "q", send_to = "replies")]
async fn replies_with_invalid_property(text: String) -> Reply<String> {
    Reply::new(text).property("not-a-name", 1)
}

#[tokio::test]
async fn request_is_dead_lettered_if_a_reply_property_name_is_invalid() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(replies_with_invalid_property::DEF).await;
    fixture.send("q", "x").await;
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::DeadLettered
    );
    assert_eq!(fixture.counts("replies").enqueued, 0);
    assert_eq!(fixture.drain_texts("DLQ.q").await.len(), 1);
}

#[jms_listener(id = "local", queue = "local")]
#[jms_listener(
    id = "export",
    queue = "export",
    ack = "transacted",
    send_to = "replies"
)]
async fn on_either(text: String, log: Bean<Log>) -> String {
    log.add(text.clone());
    text
}

#[tokio::test]
async fn function_with_two_listener_attributes_receives_from_both_queues() {
    let fixture = Fixture::new().await;
    let _local = fixture.start(on_either::LOCAL).await;
    let _export = fixture.start(on_either::EXPORT).await;
    fixture.send("local", "one").await;
    fixture.reports.wait_for(1).await;
    fixture.send("export", "two").await;
    let reports = fixture.reports.wait_for(2).await;
    assert_eq!(
        reports
            .iter()
            .map(|report| report.listener)
            .collect::<Vec<_>>(),
        ["local", "export"]
    );
    assert_eq!(
        fixture.drain_texts("replies").await,
        [("two".to_owned(), 1)]
    );
}

type InnerResult = Result<String, String>;

#[jms_listener(queue = "q", send_to = "replies")]
async fn returns_nested_result(scenario: String) -> Result<InnerResult, ListenerError> {
    Ok(if scenario == "good" {
        Ok(scenario)
    } else {
        Err("the database is down".to_owned())
    })
}

#[tokio::test]
async fn delivery_fails_if_the_handler_returns_a_nested_result() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(returns_nested_result::DEF).await;
    for (number, scenario) in ["bad", "good"].into_iter().enumerate() {
        fixture.send("q", scenario).await;
        let reports = fixture.reports.wait_for(number * 7 + 1).await;
        assert_eq!(
            reports[number * 7].outcome,
            DeliveryOutcome::Redelivered,
            "{scenario}"
        );
        let failure = reports[number * 7].failure.as_deref().unwrap();
        assert!(failure.contains("nested `Result`"), "{failure}");
        fixture.advance_until_reports(number * 7 + 7).await;
    }

    fixture.wait_until_empty("q").await;
    assert_eq!(
        (
            fixture.counts("replies").enqueued,
            fixture.counts("DLQ.q").pending
        ),
        (0, 2)
    );
}

#[jms_listener(queue = "q", ack = "transacted")]
async fn ignores_send_error(
    text: String,
    delivery: Delivery,
    session: Session,
) -> Result<(), ListenerError> {
    session
        .send(&queue("replies"), &json(&text), &SendOptions::default())
        .await?;
    let size = if delivery.delivery_count() == 1 {
        2_000_000
    } else {
        10
    };
    let options = SendOptions::default().with_timeout(secs(0));
    let sent = session
        .send(
            &queue("audit"),
            &Message::from_bytes(vec![0; size]),
            &options,
        )
        .await;
    assert_eq!(sent.is_ok(), delivery.delivery_count() > 1);
    Ok(())
}

#[tokio::test]
async fn failed_commit_causes_redelivery() {
    let settings = corriere_broker::BrokerConfig {
        memory_limit: 1_000_000,
        ..Default::default()
    };
    let fixture = Fixture::with_config(settings).await;
    let container = fixture.start(ignores_send_error::DEF).await;
    fixture.send("q", "one").await;
    let reports = fixture.reports.wait_for(1).await;
    assert_eq!(
        (reports[0].outcome, reports[0].panicked),
        (DeliveryOutcome::Redelivered, false)
    );
    let failure = reports[0].failure.as_deref().unwrap();
    assert!(
        failure.contains("returned Ok") && failure.contains("rolled back"),
        "{failure}"
    );
    assert_eq!(
        (
            fixture.counts("audit").enqueued,
            fixture.counts("replies").enqueued
        ),
        (0, 0)
    );
    assert_eq!(
        (container.status().handled, container.status().failed),
        (0, 1)
    );

    fixture.clock.advance(secs(2));
    let reports = fixture.reports.wait_for(2).await;
    assert_eq!(
        (reports[1].outcome, reports[1].delivery_count),
        (DeliveryOutcome::Settled, 2)
    );
    assert_eq!(fixture.counts("audit").enqueued, 1);
    assert_eq!(
        fixture.drain_texts("replies").await,
        [("one".to_owned(), 1)]
    );
    fixture.wait_until_empty("q").await;
}

#[jms_listener(queue = "requests", ack = "transacted", send_to = "answers")]
async fn returns_large_reply(_text: String) -> String {
    "long ".repeat(2_000)
}

#[jms_listener(queue = "requests", ack = "transacted")]
async fn sends_large_message(_text: String, session: Session) -> Result<(), ListenerError> {
    let long = Message::from_bytes(vec![0; 10_000]);
    session
        .send(&queue("answers"), &long, &SendOptions::default())
        .await?;
    Ok(())
}

#[tokio::test]
async fn request_keeps_its_delivery_count_if_the_broker_has_no_memory_for_the_reply() {
    for listener in [returns_large_reply::DEF, sends_large_message::DEF] {
        let settings = corriere_broker::BrokerConfig {
            memory_limit: 4_000,
            send_timeout: std::time::Duration::ZERO,
            redelivery: RedeliveryPolicy::default().with_maximum_redeliveries(Some(1)),
            ..corriere_broker::BrokerConfig::default()
        };
        let fixture = Fixture::with_config(settings).await;
        let _container = fixture.start(listener).await;
        fixture.send("requests", "m").await;
        fixture.reports.wait_for(1).await;
        fixture.advance_until_reports(5).await;
        for report in fixture.reports.all() {
            assert_eq!(
                (report.outcome, report.delivery_count),
                (DeliveryOutcome::Redelivered, 1),
                "{report:?}"
            );
        }
        assert_eq!(fixture.counts("requests").pending, 1);
    }
}

#[jms_listener(queue = "requests", ack = "transacted")]
async fn transacted_echo(text: String) -> String {
    text
}

#[tokio::test]
async fn reply_to_deleted_temporary_queue_is_dropped_without_retry() {
    for listener in [echo::DEF, transacted_echo::DEF] {
        let fixture = Fixture::new().await;
        let replies = fixture.session.create_temporary_queue().await.unwrap();
        let mut request = json("late");
        request.headers_mut().reply_to = Some(replies.destination().clone());
        fixture.send_message("requests", &request).await;
        replies.delete().await.unwrap();
        let _container = fixture.start(listener).await;
        assert_eq!(
            fixture.reports.wait_for(1).await[0].outcome,
            DeliveryOutcome::Settled
        );
        fixture.wait_until_empty("requests").await;
    }
}

#[jms_listener(queue = "requests")]
async fn unremarkable_responder(text: String) -> String {
    text
}

#[tokio::test]
async fn responder_without_send_to_logs_only_the_start_line_of_every_listener() {
    let log = LogCapture::global(Level::INFO);
    let fixture = Fixture::new().await;
    let _container = fixture.start(unremarkable_responder::DEF).await;
    let lines = log.lines_containing(&["unremarkable_responder"]);
    assert_eq!(lines.len(), 1, "{lines:?}");
}
