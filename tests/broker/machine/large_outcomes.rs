//! Tests of large XA branches, and of store failures in the batches of a large operation.

use corriere_broker::machine::{ConnectionKey, Input};
use corriere_broker_store::{StoreError, StoreOperation};
use corriere_core::provider::{AckKind, Command, Confirmation, Credit, ProviderError};
use corriere_core::{TransactionId, Xid};

use super::harness::*;

const COUNT: u64 = 10_000;
const DONE: Outcome = Ok(Confirmation::Done);

fn branch() -> TransactionId {
    TransactionId::Xa(Xid {
        format: 1,
        global: "large".into(),
        branch: "b".into(),
    })
}

fn fail_batch(harness: &mut Harness) {
    harness.complete_batch(Err(StoreError::Io("no".to_owned())));
}

fn consumer_with_credit(harness: &mut Harness, credit: u32) -> Consumer {
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("q"), Credit::Explicit);
    harness.grant(consumer, credit);
    harness.finish_postponed();
    consumer
}

/// Returns a consumer that has received the first [`COUNT`] messages and has no more credit, and
/// another connection.
fn start() -> (Harness, Consumer, ConnectionKey) {
    let mut harness = Harness::new();
    let other = harness.connect();
    (1..=COUNT).for_each(|n| _ = harness.send(other, message(&queue("q"), n)));
    let consumer = consumer_with_credit(&mut harness, COUNT as u32);
    assert_eq!(harness.received(consumer).len() as u64, COUNT);
    harness.mark_delivered(consumer, COUNT);
    (harness, consumer, other)
}

/// Like [`start`], with an ended branch that acknowledges these messages and sends the next
/// [`COUNT`].
fn start_with_branch() -> (Harness, Consumer, ConnectionKey) {
    let (mut harness, consumer, other) = start();
    harness.call_ok(
        consumer.connection,
        Command::Begin {
            transaction: branch(),
        },
    );
    for n in COUNT + 1..=2 * COUNT {
        harness.call_ok(
            consumer.connection,
            send(message(&queue("q"), n), Some(branch())),
        );
    }

    harness.submit(
        consumer.connection,
        acknowledge(consumer, 1, COUNT, AckKind::Standard, Some(branch())),
    );
    harness.finish_postponed();
    harness.call_ok(
        consumer.connection,
        Command::End {
            transaction: branch(),
        },
    );
    harness.operations.clear();
    (harness, consumer, other)
}

#[track_caller]
fn prepare_branch(harness: &mut Harness, connection: ConnectionKey) {
    let prepare = harness.submit(
        connection,
        Command::Prepare {
            transaction: branch(),
        },
    );
    harness.finish_postponed();
    assert_eq!(
        harness.outcome(prepare),
        Some(&Ok(Confirmation::Prepared { must_commit: true }))
    );
    assert!(matches!(
        harness.operations[..],
        [StoreOperation::Prepare(_)]
    ));
    assert!(harness.pending(&queue("q")).into_iter().eq(1..=COUNT));
}

#[track_caller]
fn assert_no_branch(harness: &mut Harness, connection: ConnectionKey) {
    assert_eq!(
        harness.call(connection, Command::Recover),
        Ok(Confirmation::Recovered(Vec::new()))
    );
}

/// Checks that the queue delivers only the first [`COUNT`] messages once `consumer` has lost its
/// connection.
#[track_caller]
fn assert_rolled_back(harness: &mut Harness, consumer: Consumer) {
    harness.step(Input::Disconnected {
        connection: consumer.connection,
    });
    harness.finish_postponed();
    let successor = consumer_with_credit(harness, u32::MAX);
    assert!(
        sequences(&harness.received(successor))
            .into_iter()
            .eq(1..=COUNT)
    );
}

#[test]
fn large_prepared_branch_commits_ahead_of_later_sends() {
    let (mut harness, consumer, other) = start_with_branch();
    prepare_branch(&mut harness, consumer.connection);
    let commit = Command::Commit {
        transaction: branch(),
        one_phase: false,
    };
    let commit = harness.submit(consumer.connection, commit);
    let later = harness.send(other, message(&queue("q"), 2 * COUNT + 1));
    harness.finish_postponed();
    assert_eq!(
        (harness.outcome(commit), harness.outcome(later)),
        (Some(&DONE), Some(&DONE))
    );
    assert!(
        harness
            .pending(&queue("q"))
            .into_iter()
            .eq(COUNT + 1..=2 * COUNT + 1)
    );
    assert_no_branch(&mut harness, other);
}

#[test]
fn large_prepared_branch_outlives_its_connection_and_rolls_back_ahead_of_later_sends() {
    let (mut harness, consumer, other) = start_with_branch();
    prepare_branch(&mut harness, consumer.connection);
    harness.step(Input::Disconnected {
        connection: consumer.connection,
    });
    let (successor, coordinator) = (
        consumer_with_credit(&mut harness, u32::MAX),
        harness.connect(),
    );
    assert!(harness.received(successor).is_empty());

    let rollback = harness.submit(
        coordinator,
        Command::Rollback {
            transaction: branch(),
            cause: None,
        },
    );
    harness.send(other, message(&queue("q"), 2 * COUNT + 1));
    harness.finish_postponed();
    assert_eq!(harness.outcome(rollback), Some(&DONE));

    let expected = (1..=COUNT).map(|n| (n, 2)).chain([(2 * COUNT + 1, 1)]);
    assert!(
        delivery_counts(&harness.received(successor))
            .into_iter()
            .eq(expected)
    );
    assert_no_branch(&mut harness, other);
}

#[test]
fn large_branch_rolls_back_if_its_prepare_record_fails() {
    let (mut harness, consumer, other) = start_with_branch();
    harness.store_paused = true;
    let prepare = harness.submit(
        consumer.connection,
        Command::Prepare {
            transaction: branch(),
        },
    );
    harness.finish_postponed();
    fail_batch(&mut harness);
    harness.store_paused = false;
    harness.step(Input::Tick);
    assert!(matches!(
        harness.outcome(prepare),
        Some(Err(ProviderError::RolledBack { .. }))
    ));
    assert_no_branch(&mut harness, other);
    assert_rolled_back(&mut harness, consumer);
}

#[test]
fn large_acknowledgement_fails_if_the_store_fails_one_of_its_batches() {
    let (mut harness, consumer, _) = start();
    harness.store_paused = true;
    let ack = harness.submit(
        consumer.connection,
        acknowledge(consumer, 1, COUNT, AckKind::Standard, None),
    );
    let later = harness.submit(consumer.connection, Command::WatchEvents);
    harness.complete_batch(Ok(()));
    fail_batch(&mut harness);
    assert_eq!(harness.outcome(ack), None);
    harness.store_paused = false;
    harness.step(Input::Tick);
    assert!(matches!(
        harness.outcome(ack),
        Some(Err(ProviderError::Store { .. }))
    ));
    assert_eq!(harness.outcome(later), Some(&DONE));
    assert_eq!(harness.machine.pending_writes(), 0);
}

#[test]
fn commit_rolls_back_if_the_store_fails_the_first_batch_of_its_acknowledgement() {
    let (mut harness, consumer, _) = start();
    harness.begin(consumer.connection, 1);
    harness.store_paused = true;
    let ack = acknowledge(
        consumer,
        1,
        COUNT,
        AckKind::Standard,
        Some(TransactionId::Local(1)),
    );
    let ack = harness.submit(consumer.connection, ack);
    fail_batch(&mut harness);
    let commit = harness.commit(consumer.connection, 1);
    harness.store_paused = false;
    harness.step(Input::Tick);
    assert!(harness.outcome(ack).is_some());
    assert!(matches!(
        harness.outcome(commit),
        Some(Err(ProviderError::RolledBack { .. }))
    ));
    assert!(
        !harness
            .operations
            .iter()
            .any(|it| matches!(it, StoreOperation::Commit(_)))
    );
    assert_rolled_back(&mut harness, consumer);
}

#[test]
fn store_failure_after_a_stored_commit_fails_only_the_later_send() {
    let (mut harness, consumer, other) = start_with_branch();
    let commit = Command::Commit {
        transaction: branch(),
        one_phase: true,
    };
    let commit = harness.submit(consumer.connection, commit);
    harness.store_paused = true;
    let later = harness.send(other, message(&queue("q"), 2 * COUNT + 1));
    fail_batch(&mut harness);
    harness.store_paused = false;
    harness.step(Input::Tick);
    assert_eq!(harness.outcome(commit), Some(&DONE));
    assert!(matches!(
        harness.outcome(later),
        Some(Err(ProviderError::Store { .. }))
    ));
    assert!(
        harness
            .pending(&queue("q"))
            .into_iter()
            .eq(COUNT + 1..=2 * COUNT)
    );
}
