//! Tests that the listener container never acknowledges a message before the handler returns `Ok`.

use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_container::internal::SuspendInternals;

use crate::listeners::support::{Fixture, Log, with_timeout};

#[jms_listener(queue = "a", ack = "auto")]
async fn auto(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

#[jms_listener(queue = "a", ack = "client")]
async fn client(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

#[jms_listener(queue = "a", ack = "dups_ok")]
async fn dups_ok(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

#[jms_listener(queue = "a", ack = "individual")]
async fn individual(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

#[jms_listener(queue = "a", ack = "transacted")]
async fn transacted(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

#[jms_listener(queue = "a", ack = "manual")]
async fn manual(text: String, _delivery: Delivery, log: Bean<Log>) -> Result<(), ListenerError> {
    work(text, log).await
}

async fn work(text: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&text);
    log.pass_gate().await;
    if text == "bad" {
        Err(ListenerError::redeliver("no"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn message_is_acked_only_after_handler_returns() {
    for listener in [
        auto::DEF,
        client::DEF,
        dups_ok::DEF,
        individual::DEF,
        transacted::DEF,
    ] {
        let fixture = Fixture::new().await;
        let container = fixture.start(listener.clone()).await;
        fixture.send("a", "good").await;
        fixture.log.wait_for(1).await;
        let counts = fixture.counts("a");
        assert_eq!(
            (counts.pending, counts.acknowledged),
            (1, 0),
            "{}: no ack while the handler is running",
            listener.id
        );

        fixture.log.gate.add_permits(1);
        assert_eq!(
            fixture.reports.wait_for(1).await[0].outcome,
            DeliveryOutcome::Settled,
            "{}",
            listener.id
        );
        assert_eq!(fixture.counts("a").acknowledged, 1, "{}", listener.id);
        assert_eq!(container.status().handled, 1);
    }
}

#[tokio::test]
async fn failed_message_is_redelivered_in_every_ack_mode() {
    for listener in [
        auto::DEF,
        client::DEF,
        dups_ok::DEF,
        individual::DEF,
        transacted::DEF,
        manual::DEF,
    ] {
        let fixture = Fixture::new().await;
        let _container = fixture.start(listener.clone()).await;
        fixture.send("a", "bad").await;
        fixture.log.gate.add_permits(2);
        let reports = fixture.reports.wait_for(1).await;
        assert_eq!(
            (reports[0].outcome, reports[0].delivery_count),
            (DeliveryOutcome::Redelivered, 1),
            "{}",
            listener.id
        );
        assert_eq!(fixture.counts("a").pending, 1, "{}", listener.id);

        fixture.advance_until_reports(2).await;
        assert_eq!(
            fixture.reports.all()[1].delivery_count,
            2,
            "{}: delivery count should increase",
            listener.id
        );
    }
}

#[tokio::test]
async fn message_is_redelivered_when_handler_is_aborted() {
    for listener in [
        auto::DEF,
        client::DEF,
        dups_ok::DEF,
        individual::DEF,
        transacted::DEF,
        manual::DEF,
    ] {
        let fixture = Fixture::new().await;
        let container = fixture.start_with(listener.clone(), |settings| {
            settings.shutdown_timeout = std::time::Duration::ZERO;
        });
        let container = container.await;
        fixture.send("a", "good").await;
        fixture.log.wait_for(1).await;
        with_timeout("the stop", container.stop()).await;
        fixture.clock.advance(secs(2));
        assert_eq!(
            fixture.drain_texts("a").await,
            [("good".to_owned(), 2)],
            "{}",
            listener.id
        );
    }
}

#[jms_listener(queue = "kept", ack = "manual")]
async fn defers_ack(
    delivery: Delivery,
    unacked: Bean<crate::listeners::support::UnackedDeliveries>,
) {
    unacked.0.lock().unwrap().push(delivery);
}

#[tokio::test]
async fn manual_mode_allows_acknowledging_a_message_after_the_handler_returns() {
    let fixture = Fixture::new().await;
    let unacked = Bean::new(crate::listeners::support::UnackedDeliveries::default());
    let container = fixture
        .start_with(defers_ack::DEF, |settings| {
            let mut beans = corriere::beans::Beans::new();
            beans.add("kept", unacked.clone()).unwrap();
            settings.beans = beans.into();
        })
        .await;
    fixture.send("kept", "one").await;
    fixture.send("kept", "two").await;
    fixture.reports.wait_for(2).await;
    assert_eq!(
        fixture.reports.outcomes(),
        [DeliveryOutcome::LeftToListener; 2]
    );
    assert_eq!(fixture.counts("kept").acknowledged, 0);

    for settled in 1..=2 {
        let delivery = unacked.0.lock().unwrap()[settled - 1].clone();
        delivery.acknowledge().await.unwrap();
        assert_eq!(
            fixture.counts("kept").acknowledged,
            settled as u64,
            "each ack should settle one message"
        );
    }
    assert!(container.stop().await.is_clean());
    assert_eq!(fixture.counts("kept").pending, 0);
}

#[jms_listener(queue = "late", ack = "manual")]
async fn defers_first_ack_manual(
    text: String,
    delivery: Delivery,
    unacked: Bean<crate::listeners::support::UnackedDeliveries>,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    keep_the_first(&text, delivery, &unacked, &log).await
}

#[jms_listener(queue = "late", ack = "client")]
async fn defers_first_ack_client(
    text: String,
    delivery: Delivery,
    unacked: Bean<crate::listeners::support::UnackedDeliveries>,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    keep_the_first(&text, delivery, &unacked, &log).await
}

async fn keep_the_first(
    text: &str,
    delivery: Delivery,
    unacked: &crate::listeners::support::UnackedDeliveries,
    log: &Log,
) -> Result<(), ListenerError> {
    log.add(text);
    if text == "first" {
        unacked.0.lock().unwrap().push(delivery);
        return Ok(());
    }
    log.pass_gate().await;
    Err(ListenerError::redeliver(
        "after the acknowledgement of the first",
    ))
}

#[tokio::test]
async fn acking_an_earlier_message_does_not_ack_the_message_being_handled() {
    for listener in [defers_first_ack_manual::DEF, defers_first_ack_client::DEF] {
        let fixture = Fixture::new().await;
        let unacked = Bean::new(crate::listeners::support::UnackedDeliveries::default());
        let _container = fixture
            .start_with(listener.clone(), |settings| {
                let mut beans = corriere::beans::Beans::new();
                beans.add("log", fixture.log.clone()).unwrap();
                beans.add("kept", unacked.clone()).unwrap();
                settings.beans = beans.into();
            })
            .await;
        fixture.send("late", "first").await;
        fixture.send("late", "second").await;
        fixture.log.wait_for(2).await;
        let first = unacked.0.lock().unwrap()[0].clone();
        first.acknowledge().await.unwrap();
        assert_eq!(fixture.counts("late").acknowledged, 1, "{}", listener.id);
        fixture.log.gate.add_permits(1);
        assert_eq!(
            fixture.reports.wait_for(2).await[1].outcome,
            DeliveryOutcome::Redelivered,
            "{}",
            listener.id
        );
        assert_eq!(
            fixture.counts("late").pending,
            1,
            "{}: failed message should remain queued",
            listener.id
        );
    }
}

#[jms_listener(queue = "b", ack = "client")]
async fn settles_and_fails(delivery: Delivery) -> Result<(), ListenerError> {
    delivery.acknowledge().await?;
    Err(ListenerError::redeliver("after the acknowledgement"))
}

#[tokio::test]
async fn message_acked_in_client_mode_is_not_redelivered_if_the_handler_then_fails() {
    let fixture = Fixture::new().await;
    let container = fixture.start(settles_and_fails::DEF).await;
    fixture.send("b", "one").await;
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::FailedAfterSettling
    );
    fixture.wait_until_empty("b").await;
    assert_eq!(fixture.counts("b").redelivered, 0);
    assert_eq!(
        container.status().failed,
        1,
        "invocation should count as failed"
    );
}

#[jms_listener(queue = "c", ack = "client")]
async fn recovers(
    delivery: Delivery,
    session: Session,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(delivery.delivery_count().to_string());
    session.recover().await?;
    Ok(())
}

/// Every call to `recover` must trigger a redelivery, not just the first call.
#[tokio::test]
async fn calling_recover_in_a_handler_redelivers_the_message_up_to_the_redelivery_limit() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(recovers::DEF).await;
    fixture.send("c", "one").await;
    fixture.reports.wait_for(1).await;
    fixture.advance_until_reports(7).await;
    assert_eq!(fixture.log.all(), ["1", "2", "3", "4", "5", "6", "7"]);
    fixture.wait_until_empty("c").await;
    assert_eq!(fixture.counts("DLQ.c").pending, 1);
}

#[jms_listener(queue = "own", ack = "individual")]
async fn acknowledges_and_fails(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    log.add(text);
    delivery.acknowledge().await?;
    Err(ListenerError::redeliver("after the acknowledgement"))
}

#[tokio::test]
async fn individually_acked_message_is_not_redelivered_if_the_handler_then_fails() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(acknowledges_and_fails::DEF).await;
    fixture.send("own", "one").await;
    fixture.send("own", "two").await;
    fixture.reports.wait_for(2).await;
    assert_eq!(
        fixture.reports.outcomes(),
        [DeliveryOutcome::FailedAfterSettling; 2]
    );
    assert_eq!(fixture.counts("own").acknowledged, 2);
    assert_eq!(fixture.log.all(), ["one", "two"]);
}

#[jms_listener(topic = "lazily", ack = "dups_ok")]
async fn dups_ok_topic(text: String, log: Bean<Log>) {
    log.add(text);
    log.pass_gate().await;
}

#[tokio::test]
async fn pausing_a_topic_listener_sends_its_batched_acks_to_the_broker() {
    let fixture = Fixture::new().await;
    let container = fixture.start(dups_ok_topic::DEF).await;
    let topic = corriere::core::Destination::topic("lazily").unwrap();
    for text in ["one", "two"] {
        let message = crate::listeners::support::json(text);
        fixture
            .session
            .send(&topic, &message, &corriere::core::SendOptions::default())
            .await
            .unwrap();
    }

    fixture.log.wait_for(1).await;
    container.pause().unwrap();
    fixture.log.gate.add_permits(1);
    fixture.reports.wait_for(1).await;
    crate::listeners::support::wait_until("the broker has received the ack", || {
        fixture
            .broker
            .counts(&topic)
            .unwrap_or_default()
            .acknowledged
            == 1
    })
    .await;
    container.resume().unwrap();
    fixture.log.gate.add_permits(1);
    fixture.reports.wait_for(2).await;
    assert_eq!(fixture.log.all(), ["one", "two"]);
}

#[jms_listener(queue = "in", ack = "client", idempotent(key = "key"))]
async fn swallows_its_errors(text: String, delivery: Delivery) -> Result<(), ListenerError> {
    match text.as_str() {
        "acknowledge" | "duplicate" => Ok(delivery.acknowledge().await?),
        "fail" => Err(ListenerError::dead_letter("invalid")),
        _ => Ok(()),
    }
}

#[tokio::test]
async fn handler_that_acknowledges_only_some_messages_gets_one_warning() {
    for (texts, warnings) in [
        (["acknowledge", "skip", "skip again"], 1),
        (["skip", "skip again", "acknowledge"], 1),
        (["skip", "fail", "skip again"], 0),
        (["duplicate", "fail", "duplicate"], 0),
    ] {
        let (log, _guard) = corriere_tests::log_capture::LogCapture::capture();
        let app = TestApp::new()
            .listeners([swallows_its_errors::DEF])
            .start()
            .await;
        for text in texts {
            app.template()
                .to("in")
                .property("key", text)
                .convert_and_send(text)
                .await
                .unwrap();
        }
        app.idle().await;

        let lines =
            log.lines_containing(&["WARN", "swallows_its_errors", "return the error", "manual"]);
        assert_eq!(lines.len(), warnings, "{texts:?}");
    }
}
