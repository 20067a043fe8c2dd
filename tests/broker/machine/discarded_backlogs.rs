//! Tests that a deleted queue or subscription frees its backlog.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_core::Destination;
use corriere_core::provider::{Command, Confirmation};

use super::durable::{prices, unsubscribe};
use super::harness::*;

const MESSAGE_COUNT: u64 = 5_000;

/// Returns an upper bound on the size of a test message. Sizes vary because message ids differ in
/// length.
fn max_message_bytes() -> u64 {
    message(&prices(), MESSAGE_COUNT).size() as u64 + 10
}

#[test]
fn unsubscribe_frees_large_backlog() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    harness.publish(sender, 1..=MESSAGE_COUNT);
    // These messages would expire after the deletion, and must not be dead-lettered.
    for sequence in 1..=10 {
        harness.send(
            sender,
            with_expiration(&prices(), MESSAGE_COUNT + sequence, NOW.0 + 2),
        );
    }
    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("d"));
    assert!(harness.machine.durable_subscriptions().is_empty());
    let counts = harness.stats(&prices());
    assert_eq!((counts.discarded, counts.pending), (MESSAGE_COUNT + 10, 0));

    let recreated = harness.durable(client, "d");
    assert!(harness.received(recreated).is_empty());
    assert_eq!(harness.machine.memory_used(), 0);
    harness.advance(Duration::from_secs(1));
    assert!(harness.pending(&queue("DLQ.topic.prices")).is_empty());
    assert_eq!(harness.stats(&prices()), counts);
    harness.publish(sender, [7]);
    assert_eq!(sequences(&harness.received(recreated)), [7]);
}

#[test]
fn recreating_a_subscription_frees_the_old_backlog() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    harness.publish(sender, 1..=MESSAGE_COUNT);
    let client = harness.connect_as(Some("c"));
    let (recreated, outcome) =
        harness.try_durable(client, "d", |subscribe| subscribe.no_local = true);
    assert_eq!(outcome, Ok(Confirmation::Done));
    assert!(harness.received(recreated).is_empty() && harness.machine.memory_used() == 0);
    harness.publish(sender, [7]);
    assert_eq!(sequences(&harness.received(recreated)), [7]);
}

#[test]
fn blocked_send_resumes_when_a_subscription_is_deleted() {
    let memory_limit = MESSAGE_COUNT * max_message_bytes();
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();

    // A large destination may use seven eighths of the limit.
    while harness.machine.memory_used() + max_message_bytes() <= memory_limit / 8 * 7 {
        harness.publish(sender, [1]);
    }
    let send = |number| message(&queue("orders"), number);
    let waiting: Vec<_> = (0..2_048)
        .map(|number| harness.send(sender, send(number)))
        .collect();
    let is_admitted = |harness: &Harness, request_id| {
        harness.outcome(request_id) == Some(&Ok(Confirmation::Done))
    };
    assert!(
        !waiting.iter().all(|it| is_admitted(&harness, *it)),
        "memory should be full"
    );

    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("d"));
    harness.finish_postponed();
    assert!(
        waiting
            .iter()
            .all(|request_id| is_admitted(&harness, *request_id))
    );
    assert_eq!(harness.stats(&queue("orders")).pending, 2_048);
    assert!(harness.machine.memory_used() <= 2_048 * max_message_bytes());
}

#[test]
fn closing_a_lagging_subscriber_discards_its_undelivered_backlog() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let client = harness.connect();
    let lagging = harness.consumer(client, &prices(), window(10));
    for sequence in 1..=MESSAGE_COUNT {
        harness.send(sender, non_persistent(&prices(), sequence));
    }

    assert_eq!(harness.received(lagging).len(), 10);
    harness.close(lagging, 2);
    let counts = harness.stats(&prices());
    assert_eq!(
        (counts.discarded, counts.pending, counts.in_flight),
        (MESSAGE_COUNT - 2, 2, 2)
    );

    let used = harness.machine.memory_used();
    assert!(0 < used && used <= 2 * max_message_bytes(), "{used} bytes");
    harness.close_session(lagging);
    let counts = harness.stats(&prices());
    assert_eq!(
        (
            counts.discarded,
            counts.pending,
            harness.machine.memory_used()
        ),
        (MESSAGE_COUNT, 0, 0)
    );
}

#[test]
fn deleting_large_temporary_queue_takes_effect_immediately() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let client = harness.connect();
    let destination: Destination = harness.temporary_queue(client);
    for sequence in 1..=MESSAGE_COUNT {
        harness.send(sender, non_persistent(&destination, sequence));
    }
    harness.call_ok(
        client,
        Command::DeleteTemporary {
            destination: destination.clone(),
        },
    );
    assert_eq!(harness.machine.stats(&destination), None);
    assert_eq!(harness.machine.memory_used(), 0);
}
