//! Tests of dead-lettering: which queue receives a dead letter, and which properties the broker
//! adds to it.

use std::time::Duration;

use corriere_broker::machine::AdminAction;
use corriere_broker::{BrokerConfig, DeadLetterStrategy};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::AckKind;
use corriere_core::{Destination, Message, Timestamp};

use super::harness::*;

const SECOND: Duration = Duration::from_secs(1);

fn receive_dead_letter(harness: &mut Harness, dlq: &Destination) -> Message {
    let connection = harness.connect();
    let consumer = harness.consumer(connection, dlq, window(1));
    let dispatch = harness.received(consumer).remove(0);
    assert_eq!(
        dispatch.delivery_count, 1,
        "the delivery count should restart in the DLQ"
    );
    Message::clone(&dispatch.message)
}

fn string_property(message: &Message, name: &str) -> Option<String> {
    message.property(name).unwrap()
}

#[test]
fn message_over_the_redelivery_limit_is_dead_lettered_with_its_failure_cause() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    let mut sent = with_expiration(&orders, 1, harness.now.0 + 3_600_000);
    sent.set_property("customer", 42).unwrap();
    harness.send(connection, sent.clone());
    for count in 1..=3 {
        let received = harness.received(consumer);
        assert_eq!(delivery_counts(&received), [(1, count)]);
        harness.ack(consumer, received[0].number, received[0].number, failed());
        harness.advance(SECOND);
    }

    assert_eq!(harness.stats(&orders).dead_lettered, 1);
    let dead_letter = receive_dead_letter(&mut harness, &queue("DLQ.orders"));
    assert_eq!(
        string_property(&dead_letter, "dlqDeliveryFailureCause").as_deref(),
        Some("E1")
    );
    assert_eq!(
        string_property(&dead_letter, "dlqOriginalDestination").as_deref(),
        Some("queue://orders")
    );
    assert_eq!(string_property(&dead_letter, "dlqListener"), None);
    assert_eq!(
        dead_letter.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(3)
    );
    assert_eq!(
        dead_letter.property::<i64>("dlqTime").unwrap(),
        Some(1_002_000)
    );
    assert_eq!(
        dead_letter
            .property::<i64>("dlqOriginalExpiration")
            .unwrap(),
        Some(4_600_000)
    );
    assert_eq!(dead_letter.headers().expiration, None);
    assert_eq!(dead_letter.property::<i32>("customer").unwrap(), Some(42));
    assert_eq!(dead_letter.headers().message_id, sent.headers().message_id);
    assert_eq!(dead_letter.body(), sent.body());
}

#[test]
fn poison_ack_moves_a_message_to_the_dlq_at_once_and_records_the_listener_name() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, poison());
    let dead_letter = receive_dead_letter(&mut harness, &queue("DLQ.orders"));
    assert_eq!(
        string_property(&dead_letter, "dlqListener").as_deref(),
        Some("on_order")
    );
    assert_eq!(
        dead_letter.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(1)
    );
}

#[test]
fn forwarded_message_can_be_dead_lettered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, message(&orders, 1).received(2));
    harness.ack(consumer, 1, 1, poison());
    assert!(
        string_property(
            &receive_dead_letter(&mut harness, &queue("DLQ.orders")),
            "dlqDeliveryFailureCause"
        )
        .is_some()
    );
}

#[test]
fn expired_message_is_dead_lettered_with_expiry_as_the_failure_cause() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 10));
    harness.advance(SECOND);
    let dead_letter = receive_dead_letter(&mut harness, &queue("DLQ.orders"));
    let cause = string_property(&dead_letter, "dlqDeliveryFailureCause").unwrap();
    assert!(cause.starts_with("expired "), "{cause}");
    assert_eq!(
        dead_letter.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(0)
    );
}

#[test]
fn message_is_dead_lettered_if_sessions_repeatedly_close_without_acking_it() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    for _ in 0..3 {
        let consumer = harness.consumer(connection, &orders, window(5));
        harness.mark_delivered(consumer, 1);
        harness.close_session(consumer);
    }
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
    let dead_letter = receive_dead_letter(&mut harness, &queue("DLQ.orders"));
    assert!(
        string_property(&dead_letter, "dlqDeliveryFailureCause")
            .unwrap()
            .contains("closed")
    );
}

#[test]
fn message_in_a_dlq_is_never_dead_lettered_again() {
    let mut harness = Harness::new();
    let (connection, orders, dlq) = (harness.connect(), queue("orders"), queue("DLQ.orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.ack(consumer, 1, 1, poison());
    let consumer = harness.consumer(connection, &dlq, window(5));
    for count in 1..=3 {
        let received = harness.received(consumer);
        assert_eq!(delivery_counts(&received), [(1, count)]);
        let kind = if count == 3 { poison() } else { failed() };
        harness.ack(consumer, received[0].number, received[0].number, kind);
        assert!(
            harness.received(consumer).is_empty(),
            "redelivered before the delay elapsed"
        );
        harness.advance(SECOND);
    }
    assert_eq!(harness.machine.destinations(), [dlq, orders]);
}

#[test]
fn failed_non_persistent_message_is_dead_lettered_unless_the_config_or_its_qos_declines() {
    for (setting, is_qos_0, keep) in [
        (None, false, true),
        (None, true, false),
        (Some(false), false, false),
        (Some(true), false, true),
        (Some(true), true, true),
    ] {
        let config = BrokerConfig {
            dead_letter_non_persistent: setting,
            ..BrokerConfig::default()
        };
        let mut harness = Harness::with_config(config);
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &orders, window(5));
        let mut message = non_persistent(&orders, 1);
        if is_qos_0 {
            let properties = message.properties_mut_unchecked();
            properties.set_unchecked("ActiveMQ.MQTT.QoS", corriere_core::Value::Int(0));
        }
        harness.send(connection, message);
        harness.ack(consumer, 1, 1, poison());
        let counts = harness.stats(&orders);
        assert_eq!(
            (counts.dead_lettered, counts.discarded),
            if keep { (1, 0) } else { (0, 1) }
        );
        assert_eq!(harness.stats(&queue("DLQ.orders")).pending, u64::from(keep));
        assert_eq!(harness.machine.memory_used() > 0, keep);
    }
}

#[test]
fn dead_letter_strategy_determines_which_dlq_is_used() {
    for (strategy, name) in [
        (DeadLetterStrategy::Shared, Some("ActiveMQ.DLQ")),
        (DeadLetterStrategy::Discard, None),
    ] {
        let mut harness = Harness::with_config(BrokerConfig {
            dead_letter_strategy: strategy,
            ..BrokerConfig::default()
        });
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &orders, window(5));
        harness.send(connection, message(&orders, 1));
        harness.ack(consumer, 1, 1, poison());
        assert_eq!(
            harness.machine.destinations().len(),
            if name.is_some() { 2 } else { 1 }
        );
        if let Some(name) = name {
            assert_eq!(harness.pending(&queue(name)), [1]);
        } else {
            assert_eq!(harness.stats(&orders).discarded, 1);
        }
    }
}

#[test]
fn queue_with_the_longest_allowed_name_still_gets_its_own_dlq() {
    let mut harness = Harness::new();
    let long = queue(&"q".repeat(Destination::MAXIMUM_NAME_BYTES));
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &long, window(5));
    harness.send(connection, message(&long, 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(
        harness.pending(&queue(&format!("DLQ.{}", long.name()))),
        [1]
    );
}

#[test]
fn message_is_dead_lettered_even_if_the_memory_limit_is_reached() {
    let orders = queue("orders");
    let config = BrokerConfig {
        memory_limit: message(&orders, 1).size() as u64,
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
    assert_eq!(harness.wake_at, None::<Timestamp>);
}

#[test]
fn message_is_never_dead_lettered_if_redeliveries_are_unlimited() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let unlimited = policy().with_maximum_redeliveries(None);
    let consumer = harness.consumer_with(connection, &orders, window(5), Some(unlimited));
    harness.send(connection, message(&orders, 1));
    for number in 1..=50 {
        harness.ack(consumer, number, number, failed());
        harness.advance(SECOND);
    }
    assert_eq!(
        harness.received(consumer).last().unwrap().delivery_count,
        51
    );
    harness.ack(consumer, 51, 51, AckKind::Standard);
}

#[test]
fn dead_letter_is_addressed_to_the_dlq_and_records_its_original_destination() {
    for kind in [poison(), AckKind::Expired] {
        for (source, dlq) in [
            (queue("q"), queue("DLQ.q")),
            (Destination::topic("t").unwrap(), queue("DLQ.topic.t")),
        ] {
            let mut harness = Harness::new();
            let connection = harness.connect();
            let consumer = harness.consumer(connection, &source, window(5));
            harness.send(connection, with_expiration(&source, 1, 4_600_000));
            harness.ack(consumer, 1, 1, kind.clone());
            let dead_letter = receive_dead_letter(&mut harness, &dlq);
            assert_eq!(dead_letter.headers().destination, Some(dlq));
            assert_eq!(dead_letter.original_destination(), Some(source));
            assert_eq!(
                dead_letter.property::<i64>("originalExpiration").unwrap(),
                Some(4_600_000)
            );
        }
    }
}

#[test]
fn poison_message_in_a_dlq_is_not_redelivered_until_an_admin_retries_it() {
    for (kind, attempts) in [(failed(), 3), (poison(), 1)] {
        let mut harness = Harness::new();
        let (connection, orders, dlq) = (harness.connect(), queue("orders"), queue("DLQ.orders"));
        let source = harness.consumer(connection, &orders, window(1));
        harness.send(connection, message(&orders, 1));
        harness.ack(source, 1, 1, poison());
        harness.received(source);
        harness.send(connection, message(&dlq, 2));
        let consumer = harness.consumer(connection, &dlq, window(1));
        for sequence in 1..=2 {
            for count in 1..=attempts {
                let received = harness.received(consumer);
                assert_eq!(delivery_counts(&received), [(sequence, count)]);
                harness.ack(
                    consumer,
                    received[0].number,
                    received[0].number,
                    kind.clone(),
                );
                harness.advance(SECOND * 86_400);
            }
        }
        assert!(harness.received(consumer).is_empty());
        let browser = harness.browser(connection, &dlq);
        harness.grant(browser, 5);
        assert_eq!(harness.received(browser).len(), 2);
        assert_eq!(
            harness.run_admin(&dlq, AdminAction::Retry, |_| true).done,
            2
        );
        assert_eq!(delivery_counts(&harness.received(source)), [(1, 1)]);
        assert_eq!(
            delivery_counts(&harness.received(consumer)),
            [(2, 1)],
            "it has no original destination"
        );
    }
}
