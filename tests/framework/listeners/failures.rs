//! Tests what happens to a message when its handler fails: redelivery, dead-lettering or
//! discarding.

use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_container::internal::ListenerContainerInternals;

use crate::listeners::support::{Fixture, Log, json, text_of, text_property};

#[derive(Debug)]
struct NoStock;

impl std::fmt::Display for NoStock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("no stock")
    }
}

impl std::error::Error for NoStock {}

#[derive(Debug)]
struct OrderRejected(NoStock);

impl std::fmt::Display for OrderRejected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the order was refused")
    }
}

impl std::error::Error for OrderRejected {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.0)
    }
}

#[jms_listener(queue = "orders")]
async fn on_order(scenario: String, log: Bean<Log>) -> Result<(), ListenerError> {
    log.add(&scenario);
    match scenario.as_str() {
        "dead letter" => Err(OrderRejected(NoStock)).or_dead_letter()?,
        "retry" => Err(NoStock).or_retry_after(secs(60))?,
        "discard" => Err(NoStock).or_discard()?,
        "plain" => Err(NoStock)?,
        "panic" => panic!("at the disco"),
        _ => {}
    }
    Ok(())
}

#[tokio::test]
async fn dead_lettered_message_records_the_listener_id_and_the_failure_cause() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(on_order::DEF).await;
    fixture.send("orders", "dead letter").await;
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::DeadLettered
    );

    let dead = fixture.drain("DLQ.orders").await;
    let properties = dead[0].properties();
    assert_eq!(text_of(&dead[0]), "dead letter");
    assert_eq!(
        text_property(properties, "dlqDeliveryFailureCause"),
        "the order was refused: no stock"
    );
    assert_eq!(text_property(properties, "dlqListener"), "on_order");
    assert_eq!(
        text_property(properties, "dlqOriginalDestination"),
        "queue://orders"
    );
    assert_eq!(
        fixture.log.all().len(),
        1,
        "message should not be redelivered"
    );
}

#[tokio::test]
async fn retry_delay_chosen_by_the_handler_overrides_the_redelivery_policy() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(on_order::DEF).await;
    fixture.send("orders", "retry").await;
    fixture.reports.wait_for(1).await;
    fixture.clock.advance(secs(59));
    // Sending another message gives the listener time to run.
    fixture.send("orders", "good").await;
    assert_eq!(
        fixture.log.all(),
        ["retry"],
        "later message should not overtake the delayed one"
    );
    fixture.clock.advance(secs(1));
    assert_eq!(fixture.log.wait_for(2).await[1], "retry");
    assert_eq!(
        fixture.reports.wait_for(2).await[1].delivery_count,
        2,
        "retry should increment the delivery count"
    );
}

#[tokio::test]
async fn discarded_message_is_removed_without_being_dead_lettered() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_order::DEF).await;
    fixture.send("orders", "discard").await;
    assert_eq!(
        fixture.reports.wait_for(1).await[0].outcome,
        DeliveryOutcome::Discarded
    );
    fixture.wait_until_empty("orders").await;
    assert_eq!(fixture.counts("DLQ.orders").pending, 0);
    assert_eq!(
        container.status().failed,
        1,
        "discard should count as a failure"
    );
}

#[tokio::test]
async fn failed_message_is_dead_lettered_at_redelivery_limit() {
    for scenario in ["plain", "panic"] {
        let fixture = Fixture::new().await;
        let container = fixture.start(on_order::DEF).await;
        fixture.send("orders", scenario).await;
        fixture.reports.wait_for(1).await;
        fixture.advance_until_reports(7).await;
        fixture.wait_until_empty("orders").await;
        let dead = fixture.drain("DLQ.orders").await;
        assert_eq!(
            dead[0].property::<i32>("JMSXDeliveryCount"),
            Ok(Some(7)),
            "{scenario}"
        );
        let cause = text_property(dead[0].properties(), "dlqDeliveryFailureCause");
        assert!(
            cause.contains(if scenario == "panic" {
                "panicked: at the disco"
            } else {
                "no stock"
            }),
            "{cause}"
        );
        let status = container.status();
        assert_eq!(
            (status.failed, status.panicked),
            (7, if scenario == "panic" { 7 } else { 0 })
        );
    }
}

#[tokio::test]
async fn listener_keeps_consuming_after_its_handler_panics() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_order::DEF).await;
    fixture.send("orders", "panic").await;
    fixture.reports.wait_for(1).await;
    fixture.send("orders", "good").await;
    fixture.clock.advance(secs(2));
    fixture.reports.wait_for(2).await;
    assert_eq!(container.status().workers, 1);
    // The second message is delivered only after the first has exhausted its redeliveries.
    fixture.advance_until_reports(7).await;
    fixture.reports.wait_for(8).await;
    assert_eq!(fixture.log.all().last().unwrap(), "good");
}

#[jms_listener(queue = "greedy", ack = "transacted")]
async fn receives_extra_message(
    scenario: String,
    template: Bean<JmsTemplate>,
) -> Result<(), ListenerError> {
    let other = template.from("innocent").receive().await.or_redeliver()?;
    assert!(other.is_some());
    match scenario.as_str() {
        "discard" => Err(NoStock).or_discard(),
        _ => Err(NoStock).or_dead_letter(),
    }
}

#[tokio::test]
async fn rejecting_a_message_redelivers_the_other_messages_in_its_transaction() {
    for (scenario, outcome) in [
        ("discard", DeliveryOutcome::Discarded),
        ("dead letter", DeliveryOutcome::DeadLettered),
    ] {
        let fixture = Fixture::new().await;
        let template = JmsTemplate::builder(fixture.factory.clone())
            .receive_timeout(ReceiveTimeout::NoWait)
            .build()
            .unwrap();
        let _container = fixture
            .start_with(receives_extra_message::DEF, |settings| {
                let mut beans = corriere::beans::Beans::new();
                beans.add("template", Bean::new(template)).unwrap();
                settings.beans = beans.into();
            })
            .await;
        fixture.send("innocent", "precious").await;
        fixture.send("greedy", scenario).await;
        assert_eq!(fixture.reports.wait_for(1).await[0].outcome, outcome);
        fixture.wait_until_empty("greedy").await;
        fixture.clock.advance(secs(2));
        assert_eq!(
            fixture.drain_texts("innocent").await,
            [("precious".to_owned(), 2)],
            "{scenario}"
        );
    }
}

#[jms_listener(queue = "numbers")]
async fn on_number(number: u64, log: Bean<Log>) {
    log.add(number.to_string());
}

#[tokio::test]
async fn unconvertible_message_is_dead_lettered_without_affecting_other_messages() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_number::DEF).await;
    fixture
        .send_message("numbers", &Message::from_text("1"))
        .await;
    fixture.send("numbers", "two").await;
    fixture
        .send_message("numbers", &Message::from_text("{"))
        .await;
    fixture
        .send_message("numbers", &Message::from_text("4"))
        .await;
    fixture.reports.wait_for(4).await;
    assert_eq!(fixture.log.all(), ["1", "4"]);

    use DeliveryOutcome::{DeadLettered, Settled};
    assert_eq!(
        fixture.reports.outcomes(),
        [Settled, DeadLettered, DeadLettered, Settled]
    );
    assert_eq!(fixture.counts("numbers").redelivered, 0);

    let dead = fixture.drain("DLQ.numbers").await;
    assert_eq!(dead.len(), 2);
    assert_eq!(
        text_property(dead[0].properties(), "dlqListener"),
        "on_number"
    );
    assert_eq!(container.status().failed, 2);
}

#[jms_listener(queue = "headers")]
async fn on_headers(#[header] tenant: String, #[header] attempt: Option<i32>, log: Bean<Log>) {
    log.add(format!("{tenant} {attempt:?}"));
}

#[tokio::test]
async fn message_with_a_missing_or_invalid_header_is_dead_lettered_immediately() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(on_headers::DEF).await;
    let mut message = json("x");
    fixture.send_message("headers", &message).await;
    message.set_property("tenant", "acme").unwrap();
    fixture.send_message("headers", &message).await;
    message.set_property("attempt", "3").unwrap();
    fixture.send_message("headers", &message).await;
    message.set_property("attempt", "three").unwrap();
    fixture.send_message("headers", &message).await;
    fixture.reports.wait_for(4).await;
    assert_eq!(fixture.log.all(), ["acme None", "acme Some(3)"]);

    let dead = fixture.drain("DLQ.headers").await;
    let causes: Vec<_> = dead
        .iter()
        .map(|dead| text_property(dead.properties(), "dlqDeliveryFailureCause"))
        .collect();
    assert!(
        causes[0].contains("required property `tenant` is missing"),
        "{causes:?}"
    );
    assert!(
        causes[1].contains("`attempt`") && !causes[1].contains("three"),
        "{causes:?}"
    );
}

#[jms_listener(queue = "empty")]
async fn on_empty(order: Option<u64>, log: Bean<Log>) {
    log.add(format!("{order:?}"));
}

#[tokio::test]
async fn optional_payload_is_none_for_empty_body() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(on_empty::DEF).await;
    for message in [
        Message::new(corriere::core::Body::Empty),
        Message::new(corriere::core::Body::Text(None)),
        Message::from_text(""),
        Message::from_bytes(Vec::new()),
        Message::from_text("7"),
    ] {
        fixture.send_message("empty", &message).await;
    }
    fixture.reports.wait_for(5).await;
    assert_eq!(
        fixture.log.all(),
        ["None", "None", "None", "None", "Some(7)"]
    );
}

#[jms_listener(queue = "blocking")]
#[expect(
    clippy::needless_pass_by_value,
    reason = "listeners must take arguments by value"
)]
fn on_blocking(scenario: String, log: Bean<Log>, delivery: Delivery) -> Result<(), ListenerError> {
    log.add(format!("{scenario} {}", delivery.delivery_count()));
    match scenario.as_str() {
        "panic" if delivery.delivery_count() == 1 => panic!("while it blocks"),
        "error" if delivery.delivery_count() == 1 => Err(NoStock)?,
        _ => Ok(()),
    }
}

#[tokio::test]
async fn message_is_redelivered_if_a_blocking_handler_fails() {
    let fixture = Fixture::new().await;
    let container = fixture.start(on_blocking::DEF).await;
    fixture.send("blocking", "panic").await;
    fixture.reports.wait_for(1).await;
    fixture.clock.advance(secs(2));
    fixture.reports.wait_for(2).await;
    fixture.send("blocking", "error").await;
    fixture.reports.wait_for(3).await;
    fixture.clock.advance(secs(2));
    let reports = fixture.reports.wait_for(4).await;
    assert!(
        reports[0].panicked
            && reports[0]
                .failure
                .as_ref()
                .unwrap()
                .contains("while it blocks")
    );
    assert_eq!(
        fixture.log.all(),
        ["panic 1", "panic 2", "error 1", "error 2"]
    );
    fixture.wait_until_empty("blocking").await;
    assert_eq!(container.status().panicked, 1);
}

struct PanickingExtractor;

impl FromDelivery for PanickingExtractor {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        assert!(
            invocation.delivery().delivery_count() > 1,
            "panic in extractor"
        );
        Ok(Self)
    }
}

#[jms_listener(queue = "extracted")]
async fn on_extracted(_argument: PanickingExtractor) {}

struct Bomb {
    armed: bool,
}

impl Drop for Bomb {
    fn drop(&mut self) {
        assert!(!self.armed, "panic in drop");
    }
}

#[jms_listener(queue = "dropped")]
async fn on_dropped(delivery: Delivery) {
    let _bomb = Bomb {
        armed: delivery.delivery_count() == 1,
    };
}

#[tokio::test]
async fn message_is_redelivered_if_an_extractor_or_destructor_panics() {
    for listener in [on_extracted::DEF, on_dropped::DEF] {
        let fixture = Fixture::new().await;
        let container = fixture.start(listener.clone()).await;
        let name = listener.setting("queue").unwrap();
        fixture.send(name, "x").await;
        assert!(fixture.reports.wait_for(1).await[0].panicked);
        fixture.advance_until_reports(2).await;
        fixture.wait_until_empty(name).await;
        assert_eq!(
            fixture.reports.outcomes(),
            [DeliveryOutcome::Redelivered, DeliveryOutcome::Settled]
        );
        assert_eq!(container.status().workers, 1);
    }
}

/// An error that panics either in `Display` or in `Drop`.
#[derive(Debug)]
struct PanickingError {
    in_display: bool,
}

impl std::fmt::Display for PanickingError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        assert!(!self.in_display, "panic in fmt");
        f.write_str("unruly")
    }
}

impl std::error::Error for PanickingError {}

impl Drop for PanickingError {
    fn drop(&mut self) {
        assert!(self.in_display, "panic in drop");
    }
}

#[jms_listener(queue = "unruly")]
async fn returns_panicking_error(when: String) -> Result<(), PanickingError> {
    Err(PanickingError {
        in_display: when == "shown",
    })
}

#[tokio::test]
async fn worker_survives_a_handler_error_that_panics_when_formatted_or_dropped() {
    for (when, expected) in [
        ("shown", "formatting its error panicked: panic in fmt"),
        ("dropped", "unruly"),
    ] {
        let fixture = Fixture::new().await;
        let container = fixture.start(returns_panicking_error::DEF).await;
        fixture.send("unruly", when).await;
        let reports = fixture.reports.wait_for(1).await;
        assert_eq!(
            (reports[0].outcome, reports[0].panicked),
            (DeliveryOutcome::Redelivered, true),
            "{when}"
        );
        let failure = reports[0].failure.as_deref().unwrap();
        assert!(failure.contains(expected), "{failure}");
        fixture.advance_until_reports(7).await;
        fixture.wait_until_empty("unruly").await;
        assert_eq!(fixture.counts("DLQ.unruly").pending, 1, "{when}");
        assert_eq!(container.status().workers, 1, "{when}");
    }
}

#[jms_listener(queue = "careless", ack = "client")]
async fn drops_arguments(message: Message, delivery: Delivery, session: Session) {
    drop(delivery);
    drop(session);
    drop(message);
    tokio::task::yield_now().await;
}

#[tokio::test]
async fn message_is_acked_even_if_the_handler_drops_its_delivery_and_session() {
    let fixture = Fixture::new().await;
    let container = fixture.start(drops_arguments::DEF).await;
    for text in ["one", "two", "three"] {
        fixture.send("careless", text).await;
    }
    fixture.reports.wait_for(3).await;
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled; 3]);
    fixture.wait_until_empty("careless").await;
    assert_eq!(container.status().workers, 1);
}

#[tokio::test]
async fn container_fails_to_start_if_a_required_bean_is_missing() {
    let fixture = Fixture::new().await;
    let mut settings = fixture.settings(&on_order::DEF);
    settings.beans = corriere::beans::Beans::new().into();
    let error = corriere::listener_container::ListenerContainer::start(on_order::DEF, settings)
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("`on_order`") && text.contains("Log"),
        "{text}"
    );
}

#[derive(Debug)]
struct PanickingObserver;

impl corriere_container::listener_container::DeliveryObserver for PanickingObserver {
    fn on_delivery(&self, _report: &corriere_container::listener_container::DeliveryReport) {
        panic!("observer panic");
    }
}

#[tokio::test]
async fn worker_keeps_handling_messages_if_the_delivery_observer_panics() {
    let fixture = Fixture::new().await;
    let container = fixture
        .start_with(on_order::DEF, |settings| {
            settings.observer = Some(std::sync::Arc::new(PanickingObserver));
        })
        .await;
    fixture.send("orders", "one").await;
    fixture.send("orders", "two").await;
    fixture.log.wait_for(2).await;
    fixture.wait_until_empty("orders").await;
    assert_eq!(container.status().handled, 2);
    assert_eq!(container.stop().await.abandoned, []);
}
