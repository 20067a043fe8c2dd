//! Tests dead-lettering and expiry in a durable subscription while the store is full or the
//! subscription is being recreated.

use std::time::Duration;

use corriere_broker::machine::{ConnectionKey, Input};
use corriere_broker_store::{StoreError, StoreOperation};
use corriere_core::provider::{Command, Subscribe, SubscriptionKind};
use corriere_core::{Destination, SubscriptionId};

use super::harness::*;

fn prices() -> Destination {
    Destination::topic("prices").unwrap()
}

fn store_full() -> Result<(), StoreError> {
    Err(StoreError::Full {
        reason: "no segment is free".into(),
    })
}

impl Harness {
    /// Submits a durable subscribe request in a new session.
    fn subscribe_durable(
        &mut self,
        connection: ConnectionKey,
        name: &str,
        no_local: bool,
    ) -> Consumer {
        let session = self.session(connection);
        let subscription = SubscriptionId(session.0 + 20_000);
        let plain = subscribe(session, subscription, &prices(), window(9));
        let request = Subscribe {
            kind: SubscriptionKind::Durable(name.into()),
            no_local,
            ..plain
        };
        self.submit(connection, Command::OpenSubscription(Box::new(request)));
        Consumer {
            connection,
            session,
            subscription,
        }
    }

    /// Pauses the store and clears the recorded operations. Then subscribes with `no_local` set,
    /// which makes the broker start recreating the durable subscription `name`.
    fn begin_recreate(&mut self, connection: ConnectionKey, name: &str) {
        self.store_paused = true;
        self.operations.clear();
        self.subscribe_durable(connection, name, true);
        assert!(matches!(
            *self.operations,
            [StoreOperation::CreateSubscription { .. }]
        ));
    }

    /// Asserts that the only store write since `begin_recreate` is the creation of the new
    /// subscription.
    fn assert_no_further_writes(&self) {
        assert_eq!(
            self.operations.len(),
            1,
            "unexpected writes for the replaced subscription: {:?}",
            self.operations
        );
    }

    /// Fails the store batch that creates the new subscription, and completes all other batches
    /// successfully.
    fn fail_recreate(&mut self) {
        self.complete_batch(store_full());
        self.store_paused = false;
        while !self.pending_batches.is_empty() {
            self.complete_batch(Ok(()));
        }
    }
}

/// Sets up a durable subscription with a message that the broker could not dead-letter because the
/// store was full. Returns the subscriber's connection.
fn with_deferred_dead_letter(harness: &mut Harness) -> ConnectionKey {
    harness.create_offline_durable("c", "d");
    let client = harness.connect_as(Some("c"));
    harness.send(client, message(&prices(), 1));
    let consumer = harness.subscribe_durable(client, "d", false);
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    harness.store_paused = true;
    harness.submit(client, acknowledge(consumer, 1, 1, poison(), None));
    harness.complete_batch(store_full());
    harness.store_paused = false;
    while !harness.pending_batches.is_empty() {
        harness.complete_batch(Ok(()));
    }
    harness.close(consumer, 1);
    client
}

#[test]
fn memory_usage_does_not_double_count_a_message_waiting_to_be_dead_lettered() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "other");
    with_deferred_dead_letter(&mut harness);
    assert_eq!(harness.stats(&prices()).pending, 2);
    assert_eq!(
        harness.machine.memory_used(),
        message(&prices(), 1).size() as u64
    );
}

#[test]
fn recreating_a_subscription_cancels_deferred_dead_lettering() {
    let mut harness = Harness::new();
    let client = with_deferred_dead_letter(&mut harness);
    harness.begin_recreate(client, "d");
    harness.step(Input::StoreSpaceAvailable);
    harness.advance(Duration::from_secs(60));
    harness.assert_no_further_writes();
    harness.complete_batch(Ok(()));
    harness.assert_no_further_writes();
    assert_eq!(
        (
            harness.stats(&prices()).pending,
            harness.machine.memory_used()
        ),
        (0, 0)
    );
    assert_eq!(harness.stats(&queue("DLQ.topic.prices")).pending, 0);
}

#[test]
fn deferred_dead_lettering_resumes_if_the_subscription_cannot_be_recreated() {
    let mut harness = Harness::new();
    let client = with_deferred_dead_letter(&mut harness);
    harness.begin_recreate(client, "d");
    harness.step(Input::StoreSpaceAvailable);
    harness.fail_recreate();
    assert_eq!(harness.stats(&prices()).pending, 0);
    assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1]);
}

#[test]
fn failed_move_to_the_dlq_is_not_retried_while_the_subscription_is_being_recreated() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let client = harness.connect_as(Some("c"));
    harness.send(client, message(&prices(), 1));
    let consumer = harness.subscribe_durable(client, "d", false);
    harness.store_paused = true;
    harness.submit(client, acknowledge(consumer, 1, 1, poison(), None));
    let close = Command::CloseSubscription {
        subscription: consumer.subscription,
        last_delivered: 1,
    };
    harness.submit(client, close);
    harness.begin_recreate(client, "d");
    harness.complete_batch(store_full());
    harness.assert_no_further_writes();
    harness.fail_recreate();
    assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1]);
}

#[test]
fn expiry_is_deferred_while_a_subscription_is_being_recreated() {
    for is_recreated in [true, false] {
        let mut harness = Harness::new();
        harness.create_offline_durable("c", "d");
        let client = harness.connect_as(Some("c"));
        harness.send(client, with_expiration(&prices(), 1, NOW.0 + 1_000));
        harness.begin_recreate(client, "d");
        harness.advance(Duration::from_secs(2));
        harness.assert_no_further_writes();
        if is_recreated {
            harness.complete_batch(Ok(()));
            harness.assert_no_further_writes();
        } else {
            harness.fail_recreate();
            assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1]);
        }
        let counts = harness.stats(&prices());
        let expected = if is_recreated { (1, 0, 0) } else { (0, 1, 0) };
        assert_eq!((counts.discarded, counts.expired, counts.pending), expected);
    }
}

#[test]
fn recreating_a_subscription_discards_a_message_that_expired_while_being_stored() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let client = harness.connect_as(Some("c"));
    harness.store_paused = true;
    harness.send(client, with_expiration(&prices(), 1, NOW.0 + 1_000));
    harness.begin_recreate(client, "d");
    harness.advance(Duration::from_secs(2));
    harness.complete_batch(Ok(()));
    harness.assert_no_further_writes();
    harness.complete_batch(Ok(()));
    harness.assert_no_further_writes();
    assert_eq!(
        (
            harness.stats(&prices()).pending,
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}

#[test]
fn messages_that_expired_during_a_failed_replacement_are_dead_lettered_in_order() {
    const COUNT: u64 = 5_000;
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let client = harness.connect_as(Some("c"));
    (1..=COUNT)
        .for_each(|n| _ = harness.send(client, with_expiration(&prices(), n, NOW.0 + 1_000)));
    harness.begin_recreate(client, "d");
    harness.now = NOW.saturating_add(Duration::from_secs(2));
    harness.step(Input::Tick);
    harness.finish_postponed();
    harness.fail_recreate();
    assert!(
        harness
            .pending(&queue("DLQ.topic.prices"))
            .into_iter()
            .eq(1..=COUNT)
    );
}
