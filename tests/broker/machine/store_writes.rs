//! Tests of what the broker writes to the store, and of which client responses wait for those
//! writes.

use std::collections::BTreeMap;

use corriere_broker_store::{RemoveReason, StoreError, StoreOperation, StoredId};
use corriere_core::Timestamp;
use corriere_core::provider::{AckKind, Confirmation, ProviderError};

use super::harness::*;

/// Formats a store operation on one line. Records a label for each appended message in `names`, so
/// that later operations can refer to the message by that label.
fn describe(names: &mut BTreeMap<StoredId, String>, operation: &StoreOperation) -> String {
    match operation {
        StoreOperation::Append {
            stored,
            recipients,
            message,
            transaction,
            ..
        } => {
            let queue = &recipients[0].destination;
            let sequence = message.headers().message_id.as_ref().unwrap().sequence;
            let previous = names.insert(*stored, format!("{} {sequence}", queue.name()));
            assert_eq!(previous, None, "duplicate stored id");
            format!(
                "append {} {sequence}{}",
                queue.name(),
                if transaction.is_some() { " tx" } else { "" }
            )
        }
        StoreOperation::Remove {
            stored,
            reason,
            transaction,
        } => {
            format!(
                "remove {} {reason:?}{}",
                names[stored],
                if transaction.is_some() { " tx" } else { "" }
            )
        }
        StoreOperation::DeliveryState { stored, state } => format!(
            "state {} {} {} {}",
            names[stored],
            state.failed_deliveries,
            state.not_before.map_or(0, |Timestamp(at)| at),
            state.conversion_failed
        ),
        StoreOperation::Commit(_) => "commit".to_owned(),
        StoreOperation::Rollback(_) => "rollback".to_owned(),
        other => format!("{other:?}"),
    }
}

fn store_log(harness: &Harness) -> Vec<String> {
    let mut names = BTreeMap::new();
    harness
        .operations
        .iter()
        .map(|operation| describe(&mut names, operation))
        .collect()
}

#[test]
fn persistent_message_is_stored_before_it_is_delivered_and_before_the_send_completes() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.store_paused = true;
    let first = harness.send(connection, message(&orders, 1));
    let second = harness.send(connection, message(&orders, 2));
    let unblocked = harness.send(connection, non_persistent(&orders, 3));
    assert_eq!(
        sequences(&harness.received(consumer)),
        [3],
        "a non-persistent message does not wait for writes"
    );
    assert_eq!(harness.outcome(unblocked), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.outcome(first), None);

    harness.complete_batch(Ok(()));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    assert_eq!(harness.outcome(first), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.outcome(second), None);
    harness.complete_batch(Ok(()));
    assert_eq!(
        harness.pending(&orders),
        [3, 1, 2],
        "messages should be ordered by when they became visible"
    );
}

#[test]
fn send_fails_if_the_store_write_fails() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    let send = harness.send(connection, message(&orders, 1));
    harness.complete_batch(Err(StoreError::Io("disk is full".to_owned())));
    let rejected = Err(ProviderError::Store {
        reason: "disk is full".to_owned(),
    });
    assert_eq!(harness.outcome(send), Some(&rejected));
    assert_eq!(
        (
            harness.stats(&orders).total_in(),
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}

#[test]
fn ack_takes_effect_immediately_but_its_response_waits_for_the_store_write() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    harness.send(connection, message(&orders, 2));
    harness.received(consumer);
    harness.store_paused = true;
    let ack = harness.submit(
        connection,
        acknowledge(consumer, 1, 1, AckKind::Standard, None),
    );
    assert_eq!(
        sequences(&harness.received(consumer)),
        [2],
        "credit should be freed before the write completes"
    );
    assert_eq!(harness.outcome(ack), None);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(ack), Some(&Ok(Confirmation::Done)));
}

#[test]
fn non_persistent_messages_are_never_stored() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    for sequence in 1..=3 {
        harness.send(connection, non_persistent(&orders, sequence));
    }
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.ack(consumer, 2, 2, failed());
    harness.ack(consumer, 3, 3, AckKind::Standard);
    harness.begin(connection, 1);
    harness.send_in(connection, 1, non_persistent(&orders, 4));
    harness.commit(connection, 1);
    assert!(harness.operations.is_empty(), "{:?}", store_log(&harness));
}

#[test]
fn broker_persists_redelivery_state_and_dead_letters() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.send(connection, message(&orders, 1));
    harness.store_paused = true;
    harness.submit(connection, acknowledge(consumer, 1, 1, failed(), None));
    harness.complete_batch(Ok(()));
    harness.advance(std::time::Duration::from_secs(1));
    harness.submit(connection, acknowledge(consumer, 2, 2, poison(), None));
    assert_eq!(
        harness.pending_batches.len(),
        1,
        "the removal and the dead letter are one batch"
    );
    assert_eq!(
        store_log(&harness),
        [
            "append orders 1",
            "state orders 1 1 1001000 false",
            "remove orders 1 DeadLettered",
            "append DLQ.orders 1"
        ]
    );
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 0);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
}

#[test]
fn transacted_sends_and_acks_are_written_to_the_store_before_the_commit() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    harness.ack_in(consumer, 1, 1, 1);
    harness.commit(connection, 1);
    harness.begin(connection, 2);
    harness.send_in(connection, 2, message(&orders, 3));
    harness.submit(
        connection,
        corriere_core::provider::Command::Rollback {
            transaction: corriere_core::TransactionId::Local(2),
            cause: None,
        },
    );
    assert_eq!(
        store_log(&harness),
        [
            "append orders 1",
            "append orders 2 tx",
            "remove orders 1 Acknowledged tx",
            "commit",
            "append orders 3 tx",
            "rollback"
        ]
    );
}

#[test]
fn removal_reason_is_stored_for_each_removed_message() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.send(connection, with_expiration(&orders, 2, harness.now.0));
    let reasons: Vec<_> = harness
        .operations
        .iter()
        .filter_map(|operation| match operation {
            StoreOperation::Remove { reason, .. } => Some(*reason),
            _ => None,
        })
        .collect();
    assert_eq!(reasons, [RemoveReason::Acknowledged, RemoveReason::Expired]);
}
