//! Tests that a queue with a large backlog disappears as soon as it is deleted, and that its messages are
//! then freed incrementally.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::ConnectionKey;
use corriere_broker::machine::Input;
use corriere_core::Destination;
use corriere_core::provider::{AckKind, Command, Confirmation};

use super::durable::{prices, unsubscribe};
use super::harness::*;

/// The number of deleted messages that the broker frees in each step.
const REAP_BATCH_SIZE: u64 = 1_024;
const MESSAGE_COUNT: u64 = 5_000;

/// Returns an upper bound on the size of a test message. Sizes vary because message ids differ in length.
fn max_message_bytes() -> u64 {
    message(&prices(), MESSAGE_COUNT).size() as u64 + 10
}

impl Harness {
    /// Steps the broker until all deleted messages are freed, and returns the number of steps. Before each
    /// step, asserts that the `orders` queue still delivers messages.
    fn reap_with_traffic(&mut self, sender: ConnectionKey, consumer: Consumer) -> u64 {
        let mut steps = 0;
        while self.wake_at.is_some() {
            let before = self.machine.memory_used();
            assert!(steps < MESSAGE_COUNT, "{before} bytes were never freed");
            self.send(sender, message(&queue("orders"), steps));
            let received = self.received(consumer);
            assert_eq!(sequences(&received), [steps], "other queues should keep delivering");
            let number = received.first().unwrap().number;
            self.ack(consumer, number, number, AckKind::Standard);
            self.advance(Duration::from_millis(1));
            let freed = before - self.machine.memory_used();
            assert!(freed <= REAP_BATCH_SIZE * max_message_bytes(), "{freed} bytes in one step");
            steps += 1;
        }
        steps
    }
}

#[test]
fn unsubscribe_frees_large_backlog_incrementally() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    let consumer = harness.consumer(sender, &queue("orders"), window(10));
    harness.publish(sender, 1..=MESSAGE_COUNT);
    // These messages expire while the deleted backlog is being freed, and must not be dead-lettered.
    for sequence in 1..=10 {
        harness.send(sender, with_expiration(&prices(), MESSAGE_COUNT + sequence, NOW.0 + 2));
    }
    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("d"));
    assert!(harness.machine.durable_subscriptions().is_empty());
    let counts = harness.stats(&prices());
    assert_eq!((counts.discarded, counts.pending), (MESSAGE_COUNT + 10, 0));
    assert!(harness.machine.memory_used() > 0, "the backlog is too small to need several steps");

    // Create a subscription with the same name while the old backlog is still being freed.
    let recreated = harness.durable(client, "d");
    assert!(harness.received(recreated).is_empty());
    assert_eq!(harness.reap_with_traffic(sender, consumer), MESSAGE_COUNT / REAP_BATCH_SIZE);
    assert_eq!(harness.machine.memory_used(), 0);
    assert!(harness.pending(&queue("DLQ.topic.prices")).is_empty());
    assert_eq!(harness.stats(&prices()), counts);
    harness.publish(sender, [7]);
    assert_eq!(sequences(&harness.received(recreated)), [7]);
}

#[test]
fn recreating_a_subscription_frees_the_old_backlog_incrementally() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    let consumer = harness.consumer(sender, &queue("orders"), window(10));
    harness.publish(sender, 1..=MESSAGE_COUNT);
    let client = harness.connect_as(Some("c"));
    let (recreated, outcome) = harness.try_durable(client, "d", |subscribe| subscribe.no_local = true);
    assert_eq!(outcome, Ok(Confirmation::Done));
    assert_eq!(harness.reap_with_traffic(sender, consumer), MESSAGE_COUNT / REAP_BATCH_SIZE);
    assert!(harness.received(recreated).is_empty() && harness.machine.memory_used() == 0);
    harness.publish(sender, [7]);
    assert_eq!(sequences(&harness.received(recreated)), [7]);
}

#[test]
fn blocked_send_resumes_while_a_deleted_subscription_is_still_being_purged() {
    let memory_limit = MESSAGE_COUNT * max_message_bytes();
    let mut harness = Harness::with_config(BrokerConfig { memory_limit, ..BrokerConfig::default() });
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    // A large destination may use seven eighths of the limit.
    while harness.machine.memory_used() + max_message_bytes() <= memory_limit / 8 * 7 {
        harness.publish(sender, [1]);
    }
    let send = |number| message(&queue("orders"), number);
    let waiting: Vec<_> = (0..2 * REAP_BATCH_SIZE).map(|number| harness.send(sender, send(number))).collect();
    let is_admitted =
        |harness: &Harness, request_id| harness.outcome(request_id) == Some(&Ok(Confirmation::Done));
    let first = *waiting.iter().find(|it| !is_admitted(&harness, **it)).expect("memory should be full");
    let last = waiting[waiting.len() - 1];
    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("d"));
    assert_eq!((is_admitted(&harness, first), is_admitted(&harness, last)), (true, false));
    for _ in 0..2 {
        // Admitting so many sends takes several steps.
        harness.finish_postponed();
        harness.now = harness.now.saturating_add(Duration::from_millis(1));
        harness.step(Input::Tick);
    }
    harness.finish_postponed();
    assert!(waiting.iter().all(|request_id| is_admitted(&harness, *request_id)));
    assert!(harness.wake_at.is_some(), "the reaper should still be running");
    harness.advance(Duration::from_secs(1));
    assert_eq!(harness.stats(&queue("orders")).pending, 2 * REAP_BATCH_SIZE);
    assert!(harness.machine.memory_used() <= 2 * REAP_BATCH_SIZE * max_message_bytes());
}

#[test]
fn closing_a_lagging_subscriber_discards_its_undelivered_backlog() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let consumer = harness.consumer(sender, &queue("orders"), window(10));
    let client = harness.connect();
    let lagging = harness.consumer(client, &prices(), window(10));
    for sequence in 1..=MESSAGE_COUNT {
        harness.send(sender, non_persistent(&prices(), sequence));
    }
    assert_eq!(harness.received(lagging).len(), 10);
    harness.close(lagging, 2);
    let counts = harness.stats(&prices());
    assert_eq!((counts.discarded, counts.pending, counts.in_flight), (MESSAGE_COUNT - 2, 2, 2));
    assert!(harness.reap_with_traffic(sender, consumer) >= 4);
    let used = harness.machine.memory_used();
    assert!(0 < used && used <= 2 * max_message_bytes(), "{used} bytes");
    harness.close_session(lagging);
    let counts = harness.stats(&prices());
    assert_eq!((counts.discarded, counts.pending, harness.machine.memory_used()), (MESSAGE_COUNT, 0, 0));
}

#[test]
fn deleting_large_temporary_queue_takes_effect_immediately() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let consumer = harness.consumer(sender, &queue("orders"), window(10));
    let client = harness.connect();
    let destination: Destination = harness.temporary_queue(client);
    for sequence in 1..=MESSAGE_COUNT {
        harness.send(sender, non_persistent(&destination, sequence));
    }
    harness.call_ok(client, Command::DeleteTemporary { destination: destination.clone() });
    assert_eq!(harness.machine.stats(&destination), None);
    assert!(harness.machine.memory_used() > 0);
    assert!(harness.reap_with_traffic(sender, consumer) >= 4);
    assert_eq!(harness.machine.memory_used(), 0);
}
