//! Tests of the purge, retry, move and copy admin operations.

use std::time::Duration;

use corriere_broker::machine::{AdminAction, AdminRequest, Input, MessageOperation, RequestId};
use corriere_broker::{BrokerConfig, DestinationStats, OperationCounts};
use corriere_broker_store::{EnqueueReason, StoreError, StoreOperation};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::{AckKind, Cause, Command};
use corriere_core::{Destination, Message};

use super::harness::*;

const SECOND: Duration = Duration::from_secs(1);

fn done(count: u64) -> OperationCounts {
    let mut counts = OperationCounts::default();
    counts.matched = count;
    counts.done = count;
    counts
}

fn store_full() -> Result<(), StoreError> {
    Err(StoreError::Full {
        reason: "no segment is free".into(),
    })
}

/// Summarises the last `count` store operations.
fn last_operations(harness: &Harness, count: usize) -> Vec<String> {
    let summarise = |operation: &StoreOperation| match operation {
        StoreOperation::Append {
            recipients, reason, ..
        } => match (reason, &recipients[0].destination) {
            (EnqueueReason::MovedIn, to) if to.is_topic() => {
                format!("moved in {to} for {}", recipients.len())
            }
            (EnqueueReason::MovedIn, to) => format!("moved in {to}"),
            (EnqueueReason::Copied, to) => format!("copied to {to}"),
            (EnqueueReason::Sent, _) => format!("{operation:?}"),
        },
        StoreOperation::Remove {
            reason,
            transaction: None,
            ..
        } => format!("{reason:?}"),
        other => format!("{other:?}"),
    };
    let from = harness.operations.len().saturating_sub(count);
    harness.operations[from..].iter().map(summarise).collect()
}

/// Creates a queue with `count` messages.
fn filled_queue(harness: &mut Harness, name: &str, count: u64) -> Destination {
    let (connection, queue) = (harness.connect(), queue(name));
    for sequence in 1..=count {
        harness.send(connection, message(&queue, sequence));
    }
    queue
}

/// Sends `count` messages to `destination` and dead-letters them. Afterwards, `destination` has no
/// consumers.
fn create_dead_letters(harness: &mut Harness, destination: &Destination, count: u64) {
    let connection = harness.connect();
    let consumer = harness.consumer(connection, destination, window(100));
    for sequence in 1..=count {
        harness.send(connection, message(destination, sequence));
    }
    harness.ack(consumer, 1, count, poison());
    harness.close_session(consumer);
}

/// Opens a new consumer on `queue` and returns its deliveries as `(sequence number, delivery count,
/// message)`.
fn delivered(harness: &mut Harness, queue: &Destination) -> Vec<(u64, u32, Message)> {
    let connection = harness.connect();
    let consumer = harness.consumer(connection, queue, window(100));
    let received = harness.received(consumer);
    received
        .iter()
        .map(|it| {
            (
                sequence_of(it),
                it.delivery_count,
                Message::clone(&it.message),
            )
        })
        .collect()
}

#[test]
fn purge_removes_only_the_selected_messages_and_returns_their_count() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 6);
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Purge, |sequence| sequence % 2 == 0),
        done(3)
    );
    assert_eq!(harness.pending(&orders), [1, 3, 5]);
    assert_eq!(last_operations(&harness, 3), ["Purged", "Purged", "Purged"]);
    let counts = harness.stats(&orders);
    assert_eq!((counts.purged, counts.pending, counts.discarded), (3, 3, 0));
    assert_eq!(
        harness
            .machine
            .lifetime_stats(&orders)
            .unwrap()
            .acknowledged,
        0
    );
}

#[test]
fn message_selected_for_purge_is_not_dispatched_while_the_purge_runs() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 3);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(2));
    harness.mark_delivered(consumer, 2);
    for (number, delay) in [(1, SECOND), (2, Duration::ZERO)] {
        let cause = Cause::failure("the handler failed");
        harness.ack(
            consumer,
            number,
            number,
            AckKind::Redelivered {
                delay: Some(delay),
                cause,
            },
        );
    }

    harness.received(consumer);
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Purge, |sequence| sequence < 3),
        done(2)
    );
    assert_eq!(sequences(&harness.received(consumer)), [3]);
}

#[test]
fn purge_and_move_skip_in_flight_messages() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 5);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(3));
    harness.begin(connection, 1);

    // The ack marks the message as delivered, which extends the window by one.
    harness.ack_in(consumer, 1, 1, 1);
    let mut expected = OperationCounts::default();
    expected.matched = 5;
    expected.done = 1;
    expected.skipped = 4;
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Purge, |_| true),
        expected
    );

    let target = queue("away");
    let mut expected = OperationCounts::default();
    expected.matched = 4;
    expected.skipped = 4;
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Move(target), |_| true),
        expected
    );
    harness.commit(connection, 1);
    harness.ack(consumer, 2, 4, AckKind::Standard);
    assert_eq!(harness.stats(&orders).acknowledged, 4);
}

#[test]
fn retried_dead_letter_starts_with_a_fresh_delivery_count_and_can_fail_again() {
    let mut harness = Harness::new();
    let (orders, dlq) = (queue("orders"), queue("DLQ.orders"));
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(5));
    let mut sent = with_expiration(&orders, 1, harness.now.0 + 3_600_000);
    sent.set_property("customer", 42).unwrap();
    harness.send(connection, sent.clone());
    harness.ack(consumer, 1, 1, poison());
    harness.close_session(consumer);
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Retry, |_| true),
        done(1)
    );
    assert_eq!(
        last_operations(&harness, 2),
        ["MovedOut", "moved in queue://orders"]
    );

    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(5));
    let retried = harness.received(consumer).remove(0);
    assert_eq!(retried.delivery_count, 1);
    let names: Vec<_> = retried
        .message
        .properties()
        .iter()
        .map(|(name, _)| name.to_owned())
        .collect();
    assert_eq!(names, ["customer"]);
    assert_eq!(retried.message.headers().expiration, None);
    assert_eq!(
        retried.message.headers().message_id,
        sent.headers().message_id
    );
    assert_eq!(
        retried.message.headers().destination.as_ref(),
        Some(&orders)
    );
    assert_eq!(retried.message.body(), sent.body());
    let (from, to) = (harness.stats(&dlq), harness.stats(&orders));
    assert_eq!((from.moved_in, from.moved_out, from.pending), (1, 1, 0));
    assert_eq!(
        (to.enqueued, to.moved_in, to.dead_lettered, to.pending),
        (1, 1, 1, 1)
    );

    harness.ack(consumer, retried.number, retried.number, failed());
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 2)]);
    harness.ack(consumer, retried.number + 1, retried.number + 1, poison());
    let (_, count, dead_letter) = delivered(&mut harness, &dlq).remove(0);
    assert_eq!(count, 1);
    let cause: Option<String> = dead_letter.property("dlqDeliveryFailureCause").unwrap();
    assert_eq!(cause.as_deref(), Some("E1"));
    let expiration: Option<i64> = dead_letter.property("dlqOriginalExpiration").unwrap();
    assert_eq!(expiration, None, "the retried message had no expiration");
}

#[test]
fn dlq_retry_does_not_pick_up_messages_that_are_dead_lettered_again() {
    let mut harness = Harness::new();
    let (orders, dlq) = (queue("orders"), queue("DLQ.orders"));
    create_dead_letters(&mut harness, &orders, 3);
    let cursor = harness.machine.browse_cursor(&dlq.clone().into()).unwrap();
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Retry, |_| true),
        done(3)
    );
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.ack(consumer, 1, 3, poison());
    assert_eq!(harness.stats(&dlq).pending, 3);
    assert!(
        harness
            .machine
            .browse(&dlq.clone().into(), cursor, 10)
            .is_none(),
        "the cursor should exclude new dead letters"
    );
}

#[test]
fn dlq_retry_skips_messages_without_a_valid_original_destination() {
    let mut harness = Harness::new();
    let dlq = queue("DLQ.orders");
    let connection = harness.connect();
    harness.send(connection, message(&dlq, 1));
    let mut unroutable = message(&dlq, 2);
    let properties = unroutable.properties_mut_unchecked();
    properties.set_unchecked(
        "dlqOriginalDestination",
        corriere_core::Value::String("temp-queue://gone".into()),
    );
    harness.send(connection, unroutable);
    let mut expected = OperationCounts::default();
    expected.matched = 2;
    expected.without_destination = 2;
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Retry, |_| true),
        expected
    );
    assert_eq!(harness.pending(&dlq), [1, 2]);
}

#[test]
fn dead_letter_from_a_topic_is_not_retried_without_its_durable_subscription() {
    let mut harness = Harness::new();
    let (prices, dlq) = (
        Destination::topic("prices").unwrap(),
        queue("DLQ.topic.prices"),
    );
    create_dead_letters(&mut harness, &prices, 2);
    let connection = harness.connect();
    let readers = [1, 2].map(|_| harness.consumer(connection, &prices, window(5)));
    let mut expected = OperationCounts::default();
    expected.matched = 2;
    expected.without_destination = 2;
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Retry, |_| true),
        expected
    );
    assert_eq!(harness.stats(&dlq).pending, 2);
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Move(prices), |sequence| sequence == 2),
        done(1)
    );

    for reader in readers {
        assert_eq!(delivery_counts(&harness.received(reader)), [(2, 1)]);
    }
    assert_eq!(last_operations(&harness, 1), ["MovedOut"]);
    assert_eq!(harness.pending(&dlq), [1]);
}

#[test]
fn dead_letter_from_a_topic_is_retried_only_in_its_subscription_even_if_the_store_is_full() {
    let mut harness = Harness::new();
    let (prices, dlq) = (
        Destination::topic("prices").unwrap(),
        queue("DLQ.topic.prices"),
    );
    let connection = harness.connect_as(Some("c"));
    let (failing, other) = (
        harness.durable(connection, "a"),
        harness.durable(connection, "b"),
    );
    let plain = harness.consumer(connection, &prices, window(5));
    harness.publish(connection, [1]);
    harness.ack(failing, 1, 1, poison());
    harness.step(Input::StoreFull {
        reason: "no segment is free".into(),
    });
    assert_eq!(
        harness.run_admin(&dlq, AdminAction::Retry, |_| true),
        done(1)
    );
    assert_eq!(
        delivery_counts(&harness.received(failing)),
        [(1, 1), (1, 1)]
    );

    for bystander in [other, plain] {
        assert_eq!(delivery_counts(&harness.received(bystander)), [(1, 1)]);
    }
    let retried = harness.durable_info("a");
    assert_eq!(
        (
            retried.counts.moved_in,
            retried.counts.enqueued,
            retried.totals.enqueued
        ),
        (1, 1, 1)
    );
    assert_eq!(harness.stats(&dlq).pending, 0);
}

#[test]
fn moved_message_is_appended_to_the_target_queue_with_its_delivery_count_reset() {
    let mut harness = Harness::new();
    let (orders, target) = (
        filled_queue(&mut harness, "orders", 3),
        filled_queue(&mut harness, "away", 1),
    );
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.ack(consumer, 1, 1, failed());

    // The consumer is waiting for message 1 to be redelivered. Moving that message lets the
    // consumer continue.
    assert_eq!(
        harness.run_admin(
            &orders,
            AdminAction::Move(target.clone()),
            |sequence| sequence == 1
        ),
        done(1)
    );

    harness.received(consumer);
    harness.ack(consumer, 2, 2, AckKind::Standard);
    assert_eq!(sequences(&harness.received(consumer)), [3]);
    let moved = delivered(&mut harness, &target);
    let summary: Vec<_> = moved
        .iter()
        .map(|(sequence, count, _)| (*sequence, *count))
        .collect();
    assert_eq!(summary, [(1, 1), (1, 1)]);
    assert!(
        moved
            .iter()
            .all(|(_, _, message)| message.headers().destination.as_ref() == Some(&target))
    );
    harness.advance(SECOND);
}

#[test]
fn message_stays_in_its_queue_if_a_move_fails_because_the_store_is_full() {
    let mut harness = Harness::new();
    let (orders, target) = (filled_queue(&mut harness, "orders", 2), queue("away"));
    let connection = harness.connect();
    let non_blocking_policy = policy().with_non_blocking(true);
    let consumer = harness.consumer_with(connection, &orders, window(1), Some(non_blocking_policy));
    harness.ack(consumer, 1, 1, failed());
    harness.close_session(consumer);
    harness.store_paused = true;
    let request_id = harness.submit_admin(&orders, AdminAction::Move(target.clone()), |_| true);
    assert_eq!(
        harness.pending_batches.len(),
        2,
        "each move should have its own batch"
    );
    assert_eq!(harness.stats(&orders).pending, 0);

    harness.complete_batch(store_full());
    assert!(
        harness.admin_results.is_empty(),
        "the request should wait for all batches"
    );

    harness.complete_batch(Ok(()));
    let mut expected = OperationCounts::default();
    expected.matched = 2;
    expected.done = 1;
    expected.rejected_full = 1;
    assert_eq!(
        harness.admin_results.pop(),
        Some((request_id, Ok(expected)))
    );

    harness.store_paused = false;
    assert_eq!(
        (harness.pending(&orders), harness.pending(&target)),
        (vec![1], vec![2])
    );

    let counts = harness.stats(&orders);
    assert_eq!((counts.moved_out, counts.pending), (1, 1));
    // The message keeps its delay and delivery count, and is not dead-lettered.
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(1));
    assert!(harness.received(consumer).is_empty());
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 2)]);
}

#[test]
fn failed_move_keeps_the_message_reserved_for_redelivery_to_the_same_consumer() {
    for closes in [false, true] {
        let mut harness = Harness::new();
        let orders = filled_queue(&mut harness, "orders", 3);
        let connection = harness.connect();
        let consumer = harness.consumer(connection, &orders, window(1));
        harness.received(consumer);
        harness.ack(consumer, 1, 1, failed());
        harness.store_paused = true;
        harness.submit_admin(&orders, AdminAction::Move(queue("away")), |sequence| {
            sequence == 1
        });
        assert_eq!(
            sequences(&harness.received(consumer)),
            [2],
            "the move should unblock the consumer"
        );
        if closes {
            harness.submit(
                connection,
                Command::CloseSession {
                    session: consumer.session,
                },
            );
        }
        while !harness.pending_batches.is_empty() {
            let outcome = if harness.is_move_next() {
                store_full()
            } else {
                Ok(())
            };
            harness.complete_batch(outcome);
        }
        harness.store_paused = false;
        let other = harness.consumer(connection, &orders, window(1));
        let second = if closes { (2, 1) } else { (3, 1) };
        assert_eq!(delivery_counts(&harness.received(other)), [second]);
        harness.advance(SECOND);
        harness.ack(other, 1, 1, AckKind::Standard);
        if closes {
            assert_eq!(
                delivery_counts(&harness.received(other)),
                [(1, 2)],
                "closing the consumer should release the reservation"
            );
        } else {
            assert!(
                harness.received(other).is_empty(),
                "the message is reserved for the first consumer"
            );
            harness.ack(consumer, 2, 2, AckKind::Standard);
            assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 2)]);
        }
    }
}

#[test]
fn message_that_expires_during_a_failed_move_is_dead_lettered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 500));
    harness.store_paused = true;
    harness.submit_admin(&orders, AdminAction::Move(queue("away")), |_| true);
    harness.advance(SECOND);
    harness.complete_batch(store_full());
    harness.store_paused = false;
    harness.step(Input::Tick);
    assert_eq!(
        (
            harness.stats(&orders).expired,
            harness.stats(&orders).pending
        ),
        (1, 0)
    );
    while !harness.pending_batches.is_empty() {
        harness.complete_batch(Ok(()));
    }
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 1);
}

#[test]
fn admin_request_returns_an_error_if_the_store_fails() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 1);
    for action in [AdminAction::Move(queue("away")), AdminAction::Purge] {
        harness.store_paused = true;
        let request_id = harness.submit_admin(&orders, action, |_| true);
        harness.complete_batch(Err(StoreError::Io("the disk is gone".to_owned())));
        let (response_id, outcome) = harness.admin_results.pop().unwrap();
        assert_eq!(response_id, request_id);
        assert!(
            outcome
                .unwrap_err()
                .to_string()
                .contains("the disk is gone")
        );
    }
}

#[test]
fn copy_leaves_the_source_queue_unchanged_and_respects_the_memory_limit() {
    let size = message(&queue("orders"), 1).size() as u64;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: size * 5,
        ..BrokerConfig::default()
    });
    let (orders, target) = (filled_queue(&mut harness, "orders", 3), queue("away"));
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(1));
    let mut expected = OperationCounts::default();
    expected.matched = 3;
    expected.done = 2;
    expected.rejected_full = 1;
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Copy(target.clone()), |_| true),
        expected
    );
    assert_eq!(
        (harness.pending(&orders), harness.pending(&target)),
        (vec![1, 2, 3], vec![1, 2])
    );
    assert_eq!(harness.stats(&orders).moved_out, 0);
    assert_eq!(last_operations(&harness, 1), ["copied to queue://away"]);
    harness.ack(consumer, 1, 1, AckKind::Standard);
}

#[test]
fn blocked_sends_wait_for_pending_admin_copies_after_store_space_is_freed() {
    let mut harness = Harness::new();
    let (orders, target) = (filled_queue(&mut harness, "orders", 2), queue("away"));
    let connection = harness.connect();
    harness.store_paused = true;
    let request_id = harness.submit_admin(&orders, AdminAction::Copy(target.clone()), |_| true);
    harness.step(Input::StoreFull {
        reason: "no segment is free".into(),
    });
    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(
        harness.resume_count, 0,
        "appends must not resume while copies are pending"
    );

    harness.complete_batch(store_full());
    harness.send(connection, message(&orders, 3));
    assert_eq!(
        harness.pending_batches.len(),
        1,
        "the send should wait for the second copy"
    );
    assert!(harness.admin_results.is_empty());

    harness.complete_batch(store_full());
    let mut expected = OperationCounts::default();
    expected.matched = 2;
    expected.rejected_full = 2;
    assert_eq!(
        harness.admin_results.pop(),
        Some((request_id, Ok(expected)))
    );
    assert_eq!(
        (harness.resume_count, harness.pending_batches.len()),
        (1, 1),
        "the blocked send should now be written"
    );

    harness.complete_batch(Ok(()));
    harness.store_paused = false;
    assert_eq!(
        (harness.pending(&orders), harness.pending(&target)),
        (vec![1, 2, 3], vec![])
    );
    assert_eq!(harness.stats(&target), DestinationStats::default());
}

#[test]
fn moving_messages_to_the_queue_they_are_already_in_does_not_duplicate_them() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 3);
    assert_eq!(
        harness.run_admin(
            &orders,
            AdminAction::Move(orders.clone()),
            |sequence| sequence < 3
        ),
        done(2)
    );
    assert_eq!(harness.pending(&orders), [3, 1, 2]);
}

#[test]
fn messages_can_be_moved_between_temporary_and_regular_queues() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let (orders, temporary) = (queue("orders"), harness.temporary_queue(connection));
    harness.send(connection, non_persistent(&orders, 1));
    harness.send(connection, message(&orders, 2));
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Move(temporary.clone()), |_| true),
        done(2)
    );
    assert_eq!(harness.pending(&temporary), [1, 2]);
    assert_eq!(
        harness.run_admin(&temporary, AdminAction::Move(orders.clone()), |_| true),
        done(2)
    );
    assert_eq!(
        (harness.pending(&orders), harness.machine.memory_used() > 0),
        (vec![1, 2], true)
    );
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Move(temporary.clone()), |_| true),
        done(2)
    );

    harness.call_ok(
        connection,
        Command::DeleteTemporary {
            destination: temporary.clone(),
        },
    );
    assert_eq!(harness.machine.memory_used(), 0);

    harness.send(connection, message(&orders, 3));
    let mut expected = OperationCounts::default();
    expected.matched = 1;
    expected.without_destination = 1;
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Move(temporary), |_| true),
        expected
    );
}

#[test]
fn moving_paged_out_messages_leaks_no_memory() {
    let size = message(&queue("orders"), 1).size() as u64;
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: size * 4,
        ..BrokerConfig::default()
    });
    let orders = filled_queue(&mut harness, "orders", 20);
    assert!(
        harness.machine.pending(&orders).len() < 20,
        "some bodies should be paged out"
    );
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Move(queue("away")), |_| true),
        done(20)
    );
    assert_eq!(harness.stats(&queue("away")).pending, 20);
    assert!(
        harness.machine.memory_used() <= size * 4,
        "{}",
        harness.machine.memory_used()
    );
    assert_eq!(
        harness.run_admin(&queue("away"), AdminAction::Purge, |_| true),
        done(20)
    );
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn admin_request_skips_messages_that_have_already_left_the_queue() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 2);
    harness.store_paused = true;
    harness.submit_admin(&orders, AdminAction::Move(queue("away")), |sequence| {
        sequence == 1
    });
    let cursor = harness
        .machine
        .browse_cursor(&orders.clone().into())
        .unwrap();
    let (browsed, _) = harness
        .machine
        .browse(&orders.clone().into(), cursor, 10)
        .unwrap();
    assert_eq!(browsed.len(), 1, "the other message is being moved");

    harness.store_paused = false;
    let messages = browsed
        .into_iter()
        .map(|browsed| (browsed.location, browsed.body.unwrap()))
        .collect::<Vec<_>>();
    assert_eq!(
        harness.run_admin(&orders, AdminAction::Purge, |_| true),
        done(1)
    );

    let request = AdminRequest::Apply(MessageOperation {
        source: orders.into(),
        action: AdminAction::Purge,
        messages,
    });
    harness.step(Input::Admin {
        request_id: RequestId(999),
        request,
    });
    let mut expected = OperationCounts::default();
    expected.matched = 1;
    expected.skipped = 1;
    assert_eq!(harness.admin_results.pop().unwrap().1, Ok(expected));
}

#[test]
fn copying_messages_succeeds_on_a_full_store_if_no_store_write_is_needed() {
    let mut harness = Harness::new();
    let orders = queue("orders");
    let sender = harness.connect();
    harness.send(sender, message(&orders, 1));
    harness.send(sender, non_persistent(&orders, 2));
    let news = Destination::topic("news").unwrap();
    let reader = harness.connect();
    let reader = harness.consumer(reader, &news, window(10));
    harness.step(Input::StoreFull {
        reason: "disk full".into(),
    });
    let outcome = harness.run_admin(&orders, AdminAction::Copy(queue("copies")), |_| true);
    assert_eq!((outcome.done, outcome.rejected_full), (1, 1));
    assert_eq!(harness.pending(&queue("copies")), [2]);
    // Nothing is stored for a topic without durable subscriptions.
    let outcome = harness.run_admin(&orders, AdminAction::Copy(news), |_| true);
    assert_eq!((outcome.done, outcome.rejected_full), (2, 0));
    assert_eq!(sequences(&harness.received(reader)), [1, 2]);
}

fn set_paused(harness: &mut Harness, queue: &Destination, is_paused: bool) {
    let request = AdminRequest::SetPaused(queue.clone(), is_paused);
    harness.step(Input::Admin {
        request_id: RequestId(u64::MAX),
        request,
    });
    assert!(harness.admin_results.pop().unwrap().1.is_ok());
}

#[test]
fn paused_queue_holds_back_new_messages_and_redeliveries_until_it_is_resumed() {
    let mut harness = Harness::new();
    let orders = filled_queue(&mut harness, "orders", 1);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(10));
    assert_eq!(harness.received(consumer).len(), 1);

    set_paused(&mut harness, &orders, true);
    harness.send(connection, message(&orders, 2));
    harness.ack(consumer, 1, 1, failed());
    harness.advance(3_600 * SECOND);
    assert!(harness.received(consumer).is_empty());

    set_paused(&mut harness, &orders, false);
    assert_eq!(
        harness
            .received(consumer)
            .iter()
            .map(sequence_of)
            .collect::<Vec<_>>(),
        [1, 2]
    );
}

#[test]
fn pending_redelivery_from_a_paused_queue_does_not_block_the_other_queues_of_a_consumer() {
    for name in ["orders.*", "orders.eu,orders.us"] {
        let mut harness = Harness::new();
        let paused = filled_queue(&mut harness, "orders.eu", 1);
        let connection = harness.connect();
        let consumer = harness.consumer(connection, &queue(name), window(10));
        assert_eq!(harness.received(consumer).len(), 1);

        set_paused(&mut harness, &paused, true);
        harness.ack(consumer, 1, 1, failed());
        harness.send(connection, message(&queue("orders.us"), 2));
        harness.advance(3_600 * SECOND);
        assert_eq!(
            harness
                .received(consumer)
                .iter()
                .map(sequence_of)
                .collect::<Vec<_>>(),
            [2],
            "{name}"
        );

        set_paused(&mut harness, &paused, false);
        assert_eq!(
            harness
                .received(consumer)
                .iter()
                .map(sequence_of)
                .collect::<Vec<_>>(),
            [1],
            "{name}"
        );
    }
}
