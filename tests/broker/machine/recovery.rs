//! Tests how the broker recovers its state from the store, records delivery attempts and detects
//! duplicate sends.

use std::collections::BTreeMap;

use corriere_broker::BrokerConfig;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::{Input, Machine};
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    Addressee, Attempt, AttemptSlot, DeliveryState, LifetimeStats, Recovered, RecoveredMessage,
    RecoveredQueue, StoreOperation, StoredId,
};
use corriere_core::message::Priority;
use corriere_core::provider::{AckKind, Cause, CauseKind, Command, Confirmation, Credit};
use corriere_core::{MessageId, Timestamp};

use super::harness::*;

fn recovered_message(stored: u64, state: DeliveryState) -> RecoveredMessage {
    RecoveredMessage {
        stored: StoredId(stored),
        priority: Priority::default(),
        expiration: None,
        size: 300,
        state,
        sequence: 0,
        group: None,
    }
}

fn failed_times(failed_deliveries: u32) -> DeliveryState {
    DeliveryState {
        failed_deliveries,
        ..DeliveryState::default()
    }
}

/// Creates a harness whose broker has recovered `messages` into the `orders` queue. Each message's
/// sequence number equals its stored id.
fn recover_with(messages: Vec<RecoveredMessage>) -> Harness {
    let orders = queue("orders");
    let totals = LifetimeStats::new(9, 5, 1);
    let ids: Vec<_> = messages.iter().map(|message| message.stored).collect();
    let messages = (1..)
        .zip(messages)
        .map(|(sequence, it)| RecoveredMessage { sequence, ..it })
        .collect();
    let queues = vec![RecoveredQueue {
        destination: orders.clone(),
        totals,
        messages,
        last_sequence: ids.len() as u64,
        pages: Vec::new(),
    }];
    let recovered = Recovered {
        queues,
        last_id: StoredId(100),
        ..Recovered::default()
    };
    let config = BrokerConfig {
        redelivery: policy(),
        ..BrokerConfig::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(config, recovered, true, NOW));
    for stored in ids {
        harness.operations.push(StoreOperation::Append {
            stored,
            recipients: [Addressee::queue(orders.clone())].into(),
            reason: corriere_broker_store::EnqueueReason::Sent,
            message: std::sync::Arc::new(message(&orders, stored.0)),
            transaction: None,
            delivery_time: None,
        });
    }
    harness.step(Input::Tick);
    harness
}

#[test]
fn recovery_restores_statistics_and_delivery_state() {
    let delayed = DeliveryState {
        not_before: Some(Timestamp(1_005_000)),
        ..failed_times(1)
    };
    let messages = vec![
        recovered_message(3, DeliveryState::default()),
        recovered_message(4, delayed),
        RecoveredMessage {
            priority: Priority::new(9).unwrap(),
            ..recovered_message(5, failed_times(2))
        },
    ];
    let mut harness = recover_with(messages);
    let orders = queue("orders");
    let counts = harness.stats(&orders);
    assert_eq!(
        (counts.recovered, counts.pending, counts.enqueued),
        (3, 3, 0)
    );
    assert_eq!(harness.machine.lifetime_stats(&orders).unwrap().enqueued, 9);

    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.complete_loads();
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(5, 3), (3, 1)]
    );

    harness.advance(std::time::Duration::from_secs(5));
    harness.complete_loads();
    assert_eq!(delivery_counts(&harness.received(consumer)), [(4, 2)]);
    harness.ack(consumer, 1, 3, AckKind::Standard);
    let totals = harness.machine.lifetime_stats(&orders).unwrap();
    assert_eq!((totals.acknowledged, totals.enqueued), (8, 9));

    harness.send(connection, message(&orders, 6));
    let ids = harness
        .operations
        .iter()
        .filter_map(|operation| match operation {
            StoreOperation::Append { stored, .. } => Some(stored.0),
            _ => None,
        });
    assert_eq!(
        ids.max(),
        Some(101),
        "new ids should follow the last id used"
    );
}

#[test]
fn redelivery_delay_is_not_extended_if_the_clock_is_set_back_during_a_restart() {
    // The clock has moved back by a day since the first message's delay started. The third
    // message's delay has no recorded start time.
    let state = |not_before: u64, since: u64| DeliveryState {
        not_before: Some(Timestamp(NOW.0 + not_before)),
        since: Timestamp(since),
        ..failed_times(1)
    };
    const DAY: u64 = 24 * 60 * 60 * 1_000;
    let mut harness = recover_with(vec![
        recovered_message(1, state(DAY + 5_000, NOW.0 + DAY)),
        recovered_message(2, state(3_000, NOW.0 - 1_000)),
        recovered_message(3, state(9_000, 0)),
    ]);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    for (seconds, expected) in [(3, 2), (5, 1), (9, 3)] {
        harness.advance(
            NOW.saturating_add(std::time::Duration::from_millis(seconds * 1_000 - 1))
                .since(harness.now),
        );
        harness.complete_loads();
        assert_eq!(
            sequences(&harness.received(consumer)),
            [0; 0],
            "before {seconds} s"
        );
        harness.advance(std::time::Duration::from_millis(1));
        harness.complete_loads();
        assert_eq!(
            delivery_counts(&harness.received(consumer)),
            [(expected, 2)],
            "after {seconds} s"
        );
    }
}

#[test]
fn message_that_expired_while_the_broker_was_down_is_dead_lettered() {
    let expired = RecoveredMessage {
        expiration: Some(Timestamp(5)),
        ..recovered_message(7, DeliveryState::default())
    };
    let mut harness = recover_with(vec![expired]);
    assert_eq!(harness.complete_loads(), 1);
    assert_eq!(harness.stats(&queue("orders")).expired, 1);
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 1);
}

#[test]
fn message_that_repeatedly_crashes_consumer_is_dead_lettered() {
    // Two redeliveries are allowed, so the third delivery was the last.
    let mut harness = recover_with(vec![
        recovered_message(1, failed_times(3)),
        recovered_message(2, failed_times(2)),
    ]);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.complete_loads();
    assert_eq!(delivery_counts(&harness.received(consumer)), [(2, 3)]);
    assert_eq!(harness.stats(&orders).dead_lettered, 1);
    let dead = harness.consumer(connection, &queue("DLQ.orders"), window(9));
    let dead = harness.received(dead);
    assert_eq!(
        dead[0]
            .message
            .property::<i32>("JMSXDeliveryCount")
            .unwrap(),
        Some(3)
    );
}

#[test]
fn resource_failure_is_not_persisted_as_a_delivery_attempt() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }

    let recorded = |harness: &mut Harness| {
        let attempts = std::mem::take(&mut harness.attempts);
        attempts
            .into_iter()
            .map(|(slot, attempt)| (slot.0, attempt))
            .collect::<Vec<_>>()
    };
    let attempt = |stored, delivery| {
        Some(Attempt {
            stored: StoredId(stored),
            delivery,
        })
    };
    harness.ack(consumer, 1, 3, AckKind::PossiblyDelivered);
    harness.mark_delivered(consumer, 1);
    assert_eq!(recorded(&mut harness), [(0, attempt(1, 1))]);

    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        recorded(&mut harness),
        [],
        "recovery ignores attempts of removed messages"
    );

    harness.mark_delivered(consumer, 2);
    assert_eq!(recorded(&mut harness), [(0, attempt(2, 1))]);
    harness.ack(consumer, 2, 2, failed());
    assert_eq!(
        recorded(&mut harness),
        [],
        "the stored delivery state has the same count"
    );

    harness.advance(std::time::Duration::from_secs(1));
    harness.mark_delivered(consumer, 4);
    assert_eq!(recorded(&mut harness), [(0, attempt(2, 2))]);
    let cause = Cause::failure("disk full").with_kind(CauseKind::Resource);
    harness.ack(consumer, 4, 4, AckKind::Redelivered { delay: None, cause });
    assert_eq!(
        recorded(&mut harness),
        [(0, None)],
        "an uncounted requeue should clear the slot"
    );

    let other = harness.consumer(connection, &queue("other"), window(9));
    harness.send(connection, message(&queue("other"), 1));
    harness.mark_delivered(other, 1);
    assert_eq!(
        recorded(&mut harness),
        [],
        "a first delivery should not be recorded"
    );

    harness.ack(other, 1, 1, AckKind::PossiblyDelivered);
    assert_eq!(
        recorded(&mut harness),
        [(1, attempt(4, 1))],
        "each consumer should have its own slot"
    );
}

/// Simulates a crash loop caused by the message with sequence number `poison`.
///
/// The process is restarted until that message is no longer delivered. Each run adds a message, so
/// the queue is never empty. If `is_batched` is set, the consumer receives four messages at a time.
///
/// Returns the sequence numbers of the dead-lettered messages and the number of runs.
fn run_crash_loop(poison: u64, is_batched: bool) -> (Vec<u64>, u32) {
    let mut failed: BTreeMap<u64, u32> = (1..=4).map(|stored| (stored, 0)).collect();
    let (mut dead, mut flagged) = (Vec::new(), Vec::new());
    for run in 1..=30 {
        let recovered = failed.iter().map(|(stored, failed)| {
            recovered_message(
                *stored,
                DeliveryState {
                    possibly_delivered: flagged.contains(stored),
                    ..failed_times(*failed)
                },
            )
        });
        let mut harness = recover_with(recovered.collect());
        let connection = harness.connect();
        let consumer = harness.consumer(connection, &queue("orders"), window(4));
        harness.complete_loads();
        let delivered: Vec<_> = harness
            .received(consumer)
            .iter()
            .map(|dispatch| (dispatch.number, sequence_of(dispatch)))
            .collect();
        let Some(at) = delivered
            .iter()
            .position(|(_, sequence)| *sequence == poison)
        else {
            return (dead, run);
        };
        let last = if is_batched { delivered.len() - 1 } else { at };
        delivered[..=last]
            .iter()
            .for_each(|(number, _)| harness.mark_delivered(consumer, *number));
        flagged.extend(marked(&harness));
        let recorded: BTreeMap<_, _> = std::mem::take(&mut harness.attempts).into_iter().collect();
        for attempt in recorded.into_values().flatten() {
            failed.insert(attempt.stored.0, attempt.delivery);
        }
        // Two redeliveries are allowed.
        let exhausted: Vec<u64> = failed
            .iter()
            .filter(|(_, failed)| **failed > 2)
            .map(|(stored, _)| *stored)
            .collect();
        exhausted
            .iter()
            .for_each(|stored| _ = failed.remove(stored));
        dead.extend(exhausted);
        failed.insert(100 + u64::from(run), 0);
    }
    panic!("endless crash loop; dead letters: {dead:?}");
}

#[test]
fn only_the_message_being_processed_is_dead_lettered_after_repeated_crashes() {
    assert_eq!(run_crash_loop(1, false), (vec![1], 5));
    assert_eq!(run_crash_loop(3, false), (vec![3], 5));
}

#[test]
fn message_that_crashes_a_batch_consumer_is_eventually_dead_lettered() {
    // The crashes are first attributed to the last message of the batch, so it is dead-lettered
    // before the real cause.
    assert_eq!(run_crash_loop(1, true), (vec![4, 1], 7));
    let (dead, _) = run_crash_loop(2, true);
    assert!(dead.contains(&2), "{dead:?}");
}

#[test]
fn duplicate_message_is_dropped_without_an_error() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let first = message(&orders, 5);
    let producer = first.headers().message_id.clone().unwrap().producer;
    harness.store_paused = true;
    let sent = harness.send(connection, first.clone());
    let concurrent = harness.send(connection, first.clone());
    assert_eq!(harness.pending_batches.len(), 1);

    harness.complete_batch(Err(corriere_broker_store::StoreError::Io("no".to_owned())));
    assert!(
        harness.outcome(sent).unwrap().is_err() && harness.outcome(concurrent).unwrap().is_err()
    );
    let retry = harness.send(connection, first.clone());
    harness.complete_batch(Ok(()));
    assert_eq!(
        harness.outcome(retry),
        Some(&Ok(Confirmation::Done)),
        "a failed send can be retried"
    );

    harness.store_paused = false;
    harness.begin(connection, 1);
    let transacted = harness.send_in(connection, 1, first.clone());
    assert_eq!(harness.outcome(transacted), Some(&Ok(Confirmation::Done)));
    harness.commit(connection, 1);
    let counts = harness.stats(&orders);
    assert_eq!(
        (counts.enqueued, counts.pending, counts.duplicates),
        (1, 1, 2)
    );
    assert!(counts.are_conserved());

    let recovered = Recovered {
        producers: vec![(producer, [5].into_iter().collect())],
        ..Recovered::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(
        BrokerConfig::default(),
        recovered,
        true,
        NOW,
    ));
    let connection = harness.connect();
    harness.send(connection, first);
    assert_eq!(
        (
            harness.stats(&orders).pending,
            harness.stats(&orders).duplicates
        ),
        (0, 1)
    );
}

#[test]
fn retry_of_a_failed_send_is_not_rejected_as_a_duplicate() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let message_for = |sequence: u64| {
        let mut message = message(&orders, sequence);
        message.headers_mut().message_id = Some(MessageId::new("ID:one".into(), sequence));
        message
    };
    harness.store_paused = true;
    let rejected = harness.send(connection, message_for(1));
    harness.complete_batch(Err(corriere_broker_store::StoreError::Io("no".to_owned())));
    assert!(harness.outcome(rejected).unwrap().is_err());
    harness.store_paused = false;
    for sequence in [2, 1, 1, 2] {
        harness.send(connection, message_for(sequence));
    }
    assert_eq!(harness.pending(&orders), [2, 1]);
    assert_eq!(harness.stats(&orders).duplicates, 2);
}

#[test]
fn duplicate_detection_forgets_the_least_recently_used_producer() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let message_for = |producer: u64| {
        let mut message = message(&orders, 1);
        message.headers_mut().message_id =
            Some(MessageId::new(format!("ID:many-{producer}").into(), 1));
        message
    };
    for producer in 0..=1_024 {
        harness.send(connection, message_for(producer));
    }
    for producer in [1, 1_024, 0] {
        harness.send(connection, message_for(producer));
    }
    assert_eq!(
        harness.stats(&orders).duplicates,
        2,
        "the oldest producer should be evicted"
    );
}

#[test]
fn new_consumer_reuses_the_delivery_attempt_slot_of_a_closed_consumer() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    for _ in 0..3 {
        let consumer = harness.consumer(connection, &orders, window(1));
        harness.advance(std::time::Duration::from_secs(60));
        harness.mark_delivered(consumer, 1);
        harness.call_ok(
            connection,
            Command::CloseSession {
                session: consumer.session,
            },
        );
    }
    assert!(
        harness.attempts.iter().all(|(slot, _)| slot.0 == 0),
        "{:?}",
        harness.attempts
    );
}

/// Returns the ids of the messages that recovery would flag as redelivered.
fn marked(harness: &Harness) -> Vec<u64> {
    harness
        .marks
        .values()
        .flat_map(|mark| mark.ids())
        .map(|id| id.0)
        .collect()
}

#[test]
fn messages_stay_marked_as_dispatched_until_their_acks_are_stored() {
    const COUNT: u64 = 6_000;
    for store_paused in [false, true] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        for sequence in 1..=COUNT {
            harness.send(connection, message(&orders, sequence));
        }
        let consumer = harness.consumer(connection, &orders, window(101));
        harness.store_paused = store_paused;
        for first in (2..COUNT).step_by(100) {
            let ack = acknowledge(consumer, first, first + 99, AckKind::Individual, None);
            harness.submit(connection, ack);
        }
        assert!(
            marked(&harness).contains(&1),
            "the unacknowledged message should stay marked"
        );
        if store_paused {
            assert_eq!(marked(&harness).len() as u64, COUNT);
        } else {
            assert!(harness.marks.len() < 30, "{} slots", harness.marks.len());
        }
    }
}

#[test]
fn sweep_that_takes_several_steps_keeps_the_marks_of_unacknowledged_messages() {
    const HELD: u64 = 10_000;
    const PASSING: u64 = 30_000;
    let mut harness = Harness::new();
    let (connection, [held, passing]) = (harness.connect(), ["held", "passing"].map(queue));
    let holder = harness.consumer(connection, &held, Credit::Explicit);
    harness.grant(holder, HELD as u32);
    let consumer = harness.consumer(connection, &passing, window(100));
    (1..=HELD).for_each(|n| _ = harness.send(connection, message(&held, n)));
    for n in 1..=PASSING {
        harness.send(connection, message(&passing, n));
        if n.is_multiple_of(100) {
            harness.ack(consumer, n - 99, n, AckKind::Standard);
        }
    }

    assert_eq!(
        marked(&harness)
            .into_iter()
            .filter(|id| *id <= HELD)
            .count() as u64,
        HELD
    );
    assert!(harness.marks.len() < 200, "{} slots", harness.marks.len());
}

#[test]
fn delivery_attempt_does_not_count_if_the_message_is_expired_or_undeliverable() {
    for kind in [
        AckKind::Undeliverable {
            reason: "too large".into(),
        },
        AckKind::Expired,
    ] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        harness.send(connection, with_expiration(&orders, 1, NOW.0 + 1_000));
        let consumer = harness.consumer(connection, &orders, window(1));
        harness.ack(consumer, 1, 1, AckKind::PossiblyDelivered);
        harness.mark_delivered(consumer, 1);
        harness.attempts.clear();
        harness.ack(consumer, 1, 1, kind);
        assert_eq!(harness.attempts, [(AttemptSlot(0), None)]);
    }
}
