//! Tests of how the broker handles each kind of acknowledgement.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_core::provider::{AckKind, Credit, ProviderError};
use corriere_core::{RedeliveryPolicy, TransactionId};

use super::harness::*;

#[test]
fn range_ack_ignores_messages_that_are_already_acknowledged() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=5 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.ack(consumer, 2, 2, AckKind::Individual);
    harness.ack(consumer, 1, 4, AckKind::Standard);
    assert_eq!(harness.pending(&orders), [5]);
    assert_eq!(harness.stats(&orders).acknowledged, 4);
}

#[test]
fn duplicate_ack_is_ignored() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    harness.send(connection, message(&orders, 2));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.ack(consumer, 2, 2, AckKind::Standard);
    assert_eq!(harness.stats(&orders).acknowledged, 2);
    assert_eq!(harness.stats(&orders).pending, 0);
}

#[test]
fn ack_with_an_out_of_bounds_range_affects_only_dispatched_messages() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 5, 2, AckKind::Standard);
    harness.ack(consumer, 2, u64::MAX, AckKind::Standard);
    harness.ack(consumer, u64::MAX, u64::MAX, failed());
    assert_eq!(harness.stats(&orders).pending, 1);
    harness.ack(consumer, 0, u64::MAX, AckKind::Standard);
    assert_eq!(harness.stats(&orders).pending, 0);
}

#[test]
fn messages_can_be_acknowledged_individually_in_any_order() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=10 {
        harness.send(connection, message(&orders, sequence));
    }
    for number in [7, 3, 9] {
        harness.ack(consumer, number, number, AckKind::Individual);
    }
    harness.close(consumer, 10);
    harness.close_session(consumer);
    let next = harness.consumer(connection, &orders, window(10));
    assert_eq!(sequences(&harness.received(next)), [1, 2, 4, 5, 6, 8, 10]);
}

#[test]
fn ack_succeeds_after_the_consumer_is_closed() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 3));
    harness.close(consumer, 1);
    let other = harness.consumer(connection, &orders, window(10));
    assert!(
        harness.received(other).is_empty(),
        "the session should still hold the message"
    );
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.stats(&orders).acknowledged, 1);
}

#[test]
fn ack_fails_after_the_session_is_closed() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 4));
    harness.mark_delivered(consumer, 1);
    harness.close_session(consumer);
    let late = harness.call(
        connection,
        acknowledge(consumer, 1, 1, AckKind::Standard, None),
    );
    assert!(
        matches!(late, Err(ProviderError::NotFound { .. })),
        "{late:?}"
    );
    let next = harness.consumer(connection, &orders, window(10));
    assert_eq!(delivery_counts(&harness.received(next)), [(4, 2)]);
}

#[test]
fn unmatched_and_expired_acks_increment_the_acknowledged_and_expired_counters() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    harness.send(
        connection,
        with_expiration(&orders, 2, harness.now.0 + 20_000),
    );
    harness.ack(consumer, 1, 1, AckKind::Unmatched);

    // The client's clock is ahead of the broker's. The broker must expire the message anyway.
    harness.ack(consumer, 2, 2, AckKind::Expired);
    let counts = harness.stats(&orders);
    assert_eq!(
        (counts.acknowledged, counts.expired, counts.in_flight),
        (1, 1, 0)
    );

    let dlq = queue("DLQ.orders");
    let reader = harness.consumer(connection, &dlq, window(1));
    let dead_letter = harness.received(reader).remove(0).message;
    let cause: String = dead_letter
        .property("dlqDeliveryFailureCause")
        .unwrap()
        .unwrap();
    assert_eq!(
        cause,
        "expired at the consumer, 20s early by the broker's clock"
    );
}

#[test]
fn message_without_an_expiration_time_is_requeued_if_the_client_acks_it_as_expired() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 1)]);
    harness.ack(consumer, 1, 1, AckKind::Expired);
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 1)],
        "the message should be requeued without counting an attempt"
    );
    let counts = harness.stats(&orders);
    assert_eq!((counts.expired, counts.pending), (0, 1));
}

fn undeliverable() -> AckKind {
    AckKind::Undeliverable {
        reason: "it is too large".into(),
    }
}

#[test]
fn undeliverable_message_is_dead_lettered_without_incrementing_its_delivery_count() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(4));
    for sequence in 1..=5 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.received(consumer);
    harness.ack(consumer, 3, 3, undeliverable());
    assert_eq!(
        sequences(&harness.received(consumer)),
        [5],
        "only one credit should be freed, because nothing reached the application"
    );

    let reader = harness.consumer(connection, &queue("DLQ.orders"), window(1));
    let dead_letter = harness.received(reader).remove(0).message;
    let cause: String = dead_letter
        .property("dlqDeliveryFailureCause")
        .unwrap()
        .unwrap();
    assert_eq!(cause, "it is too large");
    assert_eq!(
        dead_letter.property::<i32>("JMSXDeliveryCount").unwrap(),
        Some(0)
    );

    // The application received only the first message and reports that processing it failed.
    harness.ack(consumer, 1, 1, failed());
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 2), (2, 1), (4, 1), (5, 1)]
    );

    harness.close(consumer, 0);
    harness.close_session(consumer);
    let next = harness.consumer(connection, &orders, window(5));
    assert_eq!(
        delivery_counts(&harness.received(next)),
        [(1, 2), (2, 1), (4, 1), (5, 1)]
    );
}

#[test]
fn pull_consumer_regains_the_credit_used_by_an_undeliverable_message() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let pull_consumer = harness.consumer(connection, &orders, Credit::Explicit);
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.grant(pull_consumer, 1);
    assert_eq!(sequences(&harness.received(pull_consumer)), [1]);
    harness.ack(pull_consumer, 1, 1, undeliverable());
    assert_eq!(sequences(&harness.received(pull_consumer)), [2]);
    // The credit is refunded even if a later message was marked as delivered.
    harness.grant(pull_consumer, 1);
    harness.mark_delivered(pull_consumer, 3);
    harness.ack(pull_consumer, 2, 2, undeliverable());
    harness.send(connection, message(&orders, 4));
    assert_eq!(sequences(&harness.received(pull_consumer)), [3, 4]);
}

#[test]
fn dlq_waits_at_least_a_minute_before_retrying_an_undeliverable_message() {
    for (initial_delay, wait) in [(0, 60), (1, 60), (90, 90)] {
        let initial_delay = Duration::from_secs(initial_delay);
        let mut harness = Harness::with_config(BrokerConfig {
            redelivery: RedeliveryPolicy::default().with_initial_delay(initial_delay),
            ..BrokerConfig::default()
        });
        let (connection, dlq) = (harness.connect(), queue("DLQ.orders"));
        let consumer = harness.consumer(connection, &dlq, window(1));
        harness.send(connection, message(&dlq, 1));
        for number in 1..=9 {
            assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 1)]);
            harness.ack(consumer, number, number, undeliverable());
            harness.advance(Duration::from_secs(wait) - Duration::from_millis(1));
            assert!(
                harness.received(consumer).is_empty(),
                "redelivered before the delay elapsed"
            );
            harness.advance(Duration::from_millis(1));
        }
    }
}

#[test]
fn client_side_redelivery_increments_the_delivery_count_and_keeps_the_message_in_flight() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, AckKind::Retained);
    assert_eq!(
        harness.received(consumer).len(),
        1,
        "a retained message should not be redelivered"
    );
    assert_eq!(harness.stats(&orders).in_flight, 1);
    harness.close(consumer, 0);
    let next = harness.consumer(connection, &orders, window(10));
    assert!(
        harness.received(next).is_empty(),
        "the session should still hold the delivered message"
    );
    harness.close_session(consumer);
    assert_eq!(delivery_counts(&harness.received(next)), [(1, 3)]);
}

#[test]
fn individual_ack_does_not_mark_earlier_messages_as_delivered() {
    for in_transaction in [false, true] {
        let mut harness = Harness::new();
        let orders = queue("orders");
        let client = harness.connect();
        let consumer = harness.consumer(client, &orders, window(10));
        for sequence in 1..=3 {
            harness.send(client, message(&orders, sequence));
        }
        let transaction = in_transaction.then_some(TransactionId::Local(1));
        if in_transaction {
            harness.begin(client, 1);
        }
        harness.call_ok(
            client,
            acknowledge(consumer, 2, 2, AckKind::Individual, transaction),
        );
        harness.close(consumer, 0);
        if in_transaction {
            harness.roll_back(client, 1);
        }
        let again = harness.consumer(client, &orders, window(10));
        let received = delivery_counts(&harness.received(again));
        let expected = if in_transaction {
            vec![(1, 1), (2, 2), (3, 1)]
        } else {
            vec![(1, 1), (3, 1)]
        };
        assert_eq!(
            received, expected,
            "prefetched messages should not count an attempt"
        );
    }
}
