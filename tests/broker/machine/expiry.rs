//! Tests of message expiry.

use std::time::Duration;

use corriere_core::DeliveryMode;
use corriere_core::provider::AckKind;

use super::harness::*;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn expired_messages_are_removed_from_the_queue_and_dead_lettered_if_persistent() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let at = harness.now.0 + 1_000;
    harness.send(connection, with_expiration(&orders, 1, at));
    let mut transient = with_expiration(&orders, 2, at);
    transient.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
    harness.send(connection, transient);
    harness.advance(Duration::from_millis(999));
    assert_eq!(harness.stats(&orders).pending, 2);
    harness.advance(Duration::from_millis(1));
    assert_eq!(
        (
            harness.stats(&orders).expired,
            harness.stats(&orders).pending
        ),
        (2, 0)
    );
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
}

#[test]
fn message_that_has_already_expired_when_it_arrives_is_not_delivered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0));
    assert!(harness.received(consumer).is_empty());
    let counts = harness.stats(&orders);
    assert_eq!((counts.enqueued, counts.expired), (1, 1));
}

#[test]
fn expired_message_is_not_dispatched_even_if_the_expiry_timer_is_late() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 10));
    harness.now = harness.now.saturating_add(SECOND);
    let consumer = harness.consumer(connection, &orders, window(5));
    assert!(harness.received(consumer).is_empty());
    assert_eq!(harness.stats(&orders).expired, 1);
}

#[test]
fn in_flight_message_can_be_acked_after_expiration() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 10));
    harness.advance(SECOND);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    let counts = harness.stats(&orders);
    assert_eq!((counts.acknowledged, counts.expired), (1, 0));
}

#[test]
fn message_expires_if_it_is_requeued_after_its_expiration_time() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 10));
    harness.advance(SECOND);
    harness.close(consumer, 0);
    assert_eq!(harness.stats(&orders).expired, 1);
}

#[test]
fn consumer_waiting_for_a_redelivery_is_unblocked_when_the_message_expires() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 500));
    harness.send(connection, message(&orders, 2));
    harness.received(consumer);
    harness.ack(consumer, 1, 1, failed());
    assert!(harness.received(consumer).is_empty());
    harness.advance(Duration::from_millis(500));
    assert_eq!(
        sequences(&harness.received(consumer)),
        [2],
        "expiry should release the reservation"
    );
    assert_eq!(harness.wake_at, None);
}

#[test]
fn acking_a_message_as_expired_frees_space_in_the_prefetch_window() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(400));
    for sequence in 1..=100 {
        harness.send(
            connection,
            with_expiration(&orders, sequence, harness.now.0 + 4_000),
        );
    }

    harness.send(connection, message(&orders, 101));
    harness.advance(SECOND * 5);
    assert_eq!(harness.received(consumer).len(), 101);
    harness.ack(consumer, 1, 100, AckKind::Expired);
    harness.ack(consumer, 101, 101, AckKind::Standard);
    for sequence in 200..400 {
        harness.send(connection, message(&orders, sequence));
    }

    assert_eq!(harness.received(consumer).len(), 200);
    harness.ack(consumer, 1, u64::MAX, AckKind::Standard);
    let counts = harness.stats(&orders);
    assert_eq!(
        (counts.in_flight, counts.expired, counts.acknowledged),
        (0, 100, 201)
    );
    assert_eq!(harness.stats(&queue("DLQ.orders")).moved_in, 100);
}

#[test]
fn acking_a_message_cancels_its_expiry_timer() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(
        connection,
        with_expiration(&orders, 1, harness.now.0 + 10_000),
    );
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.wake_at, None);
}
