//! Tests slow-consumer events. The broker emits one event each time a consumer stalls, and none
//! while the consumer still has credit.

use std::time::Duration;

use corriere_core::provider::{AckKind, Credit, Event};

use super::harness::*;

fn bounded(prefetch: u32, extension: u32) -> Credit {
    Credit::Window {
        prefetch,
        extension: Some(extension),
    }
}

/// Drains the pending slow-consumer events and returns the number of unacknowledged messages that
/// each event reports.
fn slow_events(harness: &mut Harness, consumer: Consumer) -> Vec<u64> {
    let events = std::mem::take(&mut harness.slow_consumers).into_iter();
    events
        .map(|(connection, event)| match event {
            Event::SlowConsumer {
                subscription,
                destination,
                unacknowledged,
            } => {
                assert_eq!(
                    (connection, subscription),
                    (consumer.connection, consumer.subscription)
                );
                assert_eq!(destination, queue("orders"));
                unacknowledged
            }
            other => panic!("{other:?}"),
        })
        .collect()
}

#[test]
fn stalled_wildcard_consumer_is_reported_when_any_of_its_queues_has_a_message() {
    for is_sent_before_the_stall in [true, false] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &queue("orders,other.*"), bounded(1, 1));
        for sequence in 1..=2 {
            harness.send(connection, message(&queue("other.a"), sequence));
        }
        harness.mark_delivered(consumer, 1);
        if is_sent_before_the_stall {
            harness.send(connection, message(&orders, 3));
        }
        assert!(
            slow_events(&mut harness, consumer).is_empty(),
            "the second message is still prefetched"
        );
        harness.mark_delivered(consumer, 2);
        if !is_sent_before_the_stall {
            assert!(
                slow_events(&mut harness, consumer).is_empty(),
                "no message is waiting"
            );
            harness.send(connection, message(&orders, 3));
        }
        assert_eq!(slow_events(&mut harness, consumer), [2]);
    }
}

#[test]
fn slow_consumer_is_reported_once_per_stall() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, bounded(2, 1));
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }

    assert!(
        slow_events(&mut harness, consumer).is_empty(),
        "nothing has reached the application"
    );
    harness.mark_delivered(consumer, 2);
    assert!(
        slow_events(&mut harness, consumer).is_empty(),
        "the third message is still prefetched"
    );

    harness.mark_delivered(consumer, 3);
    assert_eq!(slow_events(&mut harness, consumer), [3]);
    harness.send(connection, message(&orders, 5));
    assert!(
        slow_events(&mut harness, consumer).is_empty(),
        "the stall was already reported"
    );

    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.mark_delivered(consumer, 4);
    assert_eq!(
        slow_events(&mut harness, consumer),
        [3],
        "a second stall should be reported"
    );
}

#[test]
fn consumer_is_not_reported_as_slow_unless_messages_are_waiting() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, bounded(1, 1));
    harness.send(connection, message(&orders, 1));
    harness.send(connection, message(&orders, 2));
    harness.mark_delivered(consumer, 1);
    harness.mark_delivered(consumer, 2);
    assert!(slow_events(&mut harness, consumer).is_empty());
    let other = harness.consumer(connection, &orders, bounded(1, 1));
    harness.send(connection, message(&orders, 3));
    assert!(
        slow_events(&mut harness, consumer).is_empty(),
        "another consumer had credit"
    );
    harness.send(connection, message(&orders, 4));
    assert_eq!(slow_events(&mut harness, consumer), [2]);
    harness.ack(other, 1, 1, AckKind::Standard);
}

#[test]
fn consumer_waiting_for_a_delayed_redelivery_is_not_reported_as_slow() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, bounded(1, 1));
    for sequence in 1..=2 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.mark_delivered(consumer, 2);
    harness.ack(consumer, 2, 2, failed());
    assert!(slow_events(&mut harness, consumer).is_empty());
    harness.advance(Duration::from_secs(1));
    // The redelivery uses the credit that the failure freed.
    assert_eq!(
        delivery_counts(&harness.received(consumer)).last(),
        Some(&(2, 2))
    );
    assert!(slow_events(&mut harness, consumer).is_empty());
}

#[test]
fn consumer_is_reported_as_slow_again_if_it_stalls_after_a_redelivery() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let no_delay = policy().with_initial_delay(Duration::ZERO);
    let consumer = harness.consumer_with(connection, &orders, bounded(1, 1), Some(no_delay));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.mark_delivered(consumer, 1);
    harness.mark_delivered(consumer, 2);
    assert_eq!(slow_events(&mut harness, consumer), [2]);
    harness.ack(consumer, 2, 2, failed());
    assert_eq!(
        delivery_counts(&harness.received(consumer)).last(),
        Some(&(2, 2))
    );

    harness.mark_delivered(consumer, 3);
    assert_eq!(
        slow_events(&mut harness, consumer),
        [2],
        "the redelivery should have ended the first stall"
    );
}

#[test]
fn consumer_without_a_bounded_prefetch_extension_is_never_reported_as_slow() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let unbounded = harness.consumer(connection, &orders, window(1));
    let strict = harness.consumer(connection, &orders, bounded(1, 0));
    let granted = harness.consumer(connection, &orders, Credit::Explicit);
    harness.grant(granted, 1);
    for sequence in 1..=10 {
        harness.send(connection, message(&orders, sequence));
    }
    for consumer in [unbounded, strict, granted] {
        harness.mark_delivered(consumer, 1);
    }
    assert!(harness.slow_consumers.is_empty());
    assert!(harness.stats(&orders).pending > harness.stats(&orders).in_flight);
}

#[test]
fn closed_consumer_is_not_reported_as_slow() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, bounded(1, 1));
    harness.send(connection, message(&orders, 1));
    harness.send(connection, message(&orders, 2));
    harness.mark_delivered(consumer, 2);
    harness.close(consumer, 2);
    harness.send(connection, message(&orders, 3));
    assert!(harness.slow_consumers.is_empty());
}
