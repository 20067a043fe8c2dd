//! Tests that local transactions are atomic.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::Input;
use corriere_broker_store::StoreError;
use corriere_core::provider::{AckKind, Command, Confirmation, ProviderError};
use corriere_core::{ProducerId, SessionId, TransactionId};

use super::harness::*;

fn is_rolled_back(outcome: Option<&Outcome>) -> bool {
    matches!(outcome, Some(Err(ProviderError::RolledBack { .. })))
}

#[test]
fn transaction_takes_effect_only_on_commit() {
    let mut harness = Harness::new();
    let (connection, orders, emails) = (harness.connect(), queue("orders"), queue("emails"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    let reader = harness.consumer(connection, &emails, window(9));
    harness.begin(connection, 7);
    harness.ack_in(consumer, 7, 1, 1);
    harness.send_in(connection, 7, message(&emails, 2));
    harness.send_in(connection, 7, non_persistent(&emails, 3));
    assert_eq!(harness.stats(&orders).pending, 1);
    assert!(harness.received(reader).is_empty());
    let commit = harness.commit(connection, 7);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.stats(&orders).acknowledged, 1);
    assert_eq!(sequences(&harness.received(reader)), [2, 3]);
}

#[test]
fn rollback_discards_sent_messages_and_leaves_received_messages_in_flight() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.received(consumer);
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    harness.roll_back(connection, 1);
    assert_eq!(harness.pending(&orders), [1]);
    assert!(
        harness.received(consumer).is_empty(),
        "the message should stay in flight"
    );

    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        (
            harness.stats(&orders).pending,
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}

#[test]
fn send_rejected_by_the_broker_marks_the_transaction_as_rollback_only() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 100));
    let consumer = harness.consumer(connection, &orders, window(20));
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    for sequence in 1..=10 {
        if sequence == 2 {
            let mut without_destination = message(&orders, 2);
            without_destination.headers_mut().destination = None;
            let rejected = harness.send_in(connection, 1, without_destination);
            assert!(matches!(
                harness.outcome(rejected),
                Some(Err(ProviderError::InvalidDestination { .. }))
            ));
        } else {
            harness.send_in(connection, 1, message(&orders, sequence));
        }
    }

    let commit = harness.commit(connection, 1);
    assert!(is_rolled_back(harness.outcome(commit)));
    assert_eq!(harness.pending(&orders), [100]);
    harness.begin(connection, 2);
    harness.ack_in(consumer, 2, 1, 1);
    harness.send_in(connection, 2, message(&orders, 11));
    let next = harness.commit(connection, 2);
    assert_eq!(harness.outcome(next), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [11]);
}

#[test]
fn ack_rejected_by_the_broker_marks_the_transaction_as_rollback_only() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    let unknown = Consumer {
        subscription: corriere_core::SubscriptionId(999),
        ..consumer
    };
    let transaction = Some(TransactionId::Local(1));
    let rejected = harness.call(
        connection,
        acknowledge(unknown, 1, 1, AckKind::Standard, transaction),
    );
    assert!(matches!(rejected, Err(ProviderError::NotFound { .. })));
    let commit = harness.commit(connection, 1);
    assert!(is_rolled_back(harness.outcome(commit)));
    assert_eq!(harness.stats(&orders).total_in(), 0);
}

#[test]
fn transaction_is_rolled_back_if_its_commit_cannot_be_stored() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.received(consumer);
    harness.store_paused = true;
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), None);
    // Let the store writes for the ack and the send succeed, then fail the write for the commit.
    harness.complete_batch(Ok(()));
    harness.complete_batch(Ok(()));
    harness.complete_batch(Err(StoreError::Io("disk is full".to_owned())));
    assert!(is_rolled_back(harness.outcome(commit)));
    assert_eq!(harness.pending(&orders), [1]);
    assert!(harness.received(consumer).is_empty());
}

#[test]
fn transaction_is_rolled_back_if_one_of_its_messages_cannot_be_stored() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    harness.begin(connection, 1);
    let send = harness.send_in(connection, 1, message(&orders, 1));
    assert_eq!(
        harness.outcome(send),
        Some(&Ok(Confirmation::Done)),
        "a transacted send is confirmed before its write"
    );
    harness.complete_batch(Err(StoreError::Io("disk is full".to_owned())));
    let commit = harness.commit(connection, 1);
    assert!(is_rolled_back(harness.outcome(commit)));
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn message_acknowledged_in_a_transaction_is_locked_until_the_transaction_ends() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        harness.stats(&orders).pending,
        1,
        "the transaction should still lock the message"
    );

    harness.close(consumer, 1);
    harness.close_session(consumer);
    let other = harness.consumer(connection, &orders, window(1));
    assert!(harness.received(other).is_empty());
    harness.roll_back(connection, 1);
    assert_eq!(
        delivery_counts(&harness.received(other)),
        [(1, 2)],
        "rollback should requeue the message of a closed consumer"
    );
}

#[test]
fn connection_close_rolls_back_open_transactions() {
    for graceful in [true, false] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        harness.send(connection, message(&orders, 1));
        let consumer = harness.consumer(connection, &orders, window(1));
        harness.begin(connection, 1);
        harness.ack_in(consumer, 1, 1, 1);
        harness.send_in(connection, 1, message(&orders, 2));
        if graceful {
            let close = harness.submit(connection, Command::Close);
            assert_eq!(harness.outcome(close), Some(&Ok(Confirmation::Done)));
        } else {
            harness.step(Input::Disconnected { connection });
        }
        let connection = harness.connect();
        let next = harness.consumer(connection, &orders, window(5));
        assert_eq!(delivery_counts(&harness.received(next)), [(1, 2)]);
    }
}

#[test]
fn commit_in_progress_completes_even_if_the_client_disconnects() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    harness.store_paused = true;
    harness.commit(connection, 1);
    harness.step(Input::Disconnected { connection });
    let connection = harness.connect();
    let next = harness.consumer(connection, &orders, window(5));
    assert!(
        harness.received(next).is_empty(),
        "nothing should be visible before the commit is stored"
    );
    harness.complete_batch(Ok(()));
    assert_eq!(sequences(&harness.received(next)), [2]);
    assert_eq!(harness.stats(&orders).acknowledged, 1);
}

#[test]
fn broker_rejects_a_send_during_commit_without_failing_the_commit() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    let commit = harness.commit(connection, 1);
    let late = harness.send_in(connection, 1, message(&orders, 2));
    assert!(matches!(
        harness.outcome(late),
        Some(Err(ProviderError::NotFound { .. }))
    ));
    harness.complete_batch(Ok(()));
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [1]);
}

#[test]
fn commit_waits_for_blocked_sends() {
    let orders = queue("orders");
    let size = message(&orders, 1).size() as u64;
    let config = BrokerConfig {
        memory_limit: size * 2,
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    let blocked = harness.send_in(connection, 1, message(&orders, 3));
    assert_eq!(harness.outcome(blocked), None);
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), None);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(blocked), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [2, 3]);
}

#[test]
fn send_timeout_rolls_back_transaction() {
    let orders = queue("orders");
    let config = BrokerConfig {
        memory_limit: 1,
        send_timeout: Duration::from_secs(5),
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    harness.send(connection, message(&orders, 1));
    harness.begin(connection, 1);
    let blocked = [2, 3].map(|sequence| harness.send_in(connection, 1, message(&orders, sequence)));
    let commit = harness.commit(connection, 1);
    harness.advance(Duration::from_secs(5));
    assert!(matches!(
        harness.outcome(blocked[0]),
        Some(Err(ProviderError::MemoryFull { .. }))
    ));
    assert!(harness.outcome(blocked[1]).is_some_and(Result::is_err));
    assert!(is_rolled_back(harness.outcome(commit)));
    assert_eq!(harness.pending(&orders), [1]);
}

#[test]
fn transaction_ids_are_scoped_to_connection() {
    let mut harness = Harness::new();
    let orders = queue("orders");
    let [left, right] = [harness.connect(), harness.connect()];
    harness.begin(left, 1);
    harness.begin(right, 1);
    harness.send_in(left, 1, message(&orders, 1));
    harness.send_in(right, 1, message(&orders, 2));
    harness.roll_back(left, 1);
    harness.commit(right, 1);
    assert_eq!(harness.pending(&orders), [2]);
}

#[test]
fn transacted_send_is_committed_even_if_its_producer_has_closed() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    harness.call_ok(
        connection,
        Command::CloseProducer {
            producer: ProducerId(1),
        },
    );
    harness.call_ok(
        connection,
        Command::CloseSession {
            session: SessionId(1),
        },
    );
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [1]);
}

#[test]
fn broker_rejects_a_two_phase_commit_of_an_unprepared_transaction() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    let transaction = TransactionId::Local(1);
    let unprepared = harness.call(
        connection,
        Command::Commit {
            transaction: transaction.clone(),
            one_phase: false,
        },
    );
    assert_eq!(
        unprepared,
        Err(ProviderError::NotPrepared {
            transaction: transaction.to_string()
        })
    );
    assert!(harness.pending(&orders).is_empty());
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [1]);
}

#[test]
fn resending_a_message_during_its_commit_fails_with_an_in_doubt_error() {
    for commits in [true, false] {
        for transacted in [true, false] {
            let mut harness = Harness::new();
            let (lost, orders) = (harness.connect(), queue("orders"));
            let original = message(&orders, 1);
            harness.store_paused = true;
            harness.begin(lost, 1);
            harness.send_in(lost, 1, original.clone());
            harness.commit(lost, 1);
            harness.step(Input::Disconnected { connection: lost });
            let next = harness.connect();
            harness.begin(next, 1);
            let transaction = transacted.then_some(TransactionId::Local(1));
            let resend = harness.call(next, send(original.clone(), transaction));
            assert!(
                matches!(resend, Err(ProviderError::InDoubt { .. })),
                "{resend:?}"
            );
            harness.complete_batch(Ok(()));
            harness.complete_batch(if commits {
                Ok(())
            } else {
                Err(StoreError::Io("no".to_owned()))
            });
            harness.store_paused = false;
            while !harness.pending_batches.is_empty() {
                harness.complete_batch(Ok(()));
            }
            let commit = harness.commit(next, 1);
            assert_eq!(
                is_rolled_back(harness.outcome(commit)),
                transacted,
                "an in-doubt send should roll back its transaction"
            );
            let retry = harness.send(next, original);
            assert_eq!(harness.outcome(retry), Some(&Ok(Confirmation::Done)));
            assert_eq!(harness.pending(&orders), [1]);
            assert_eq!(harness.stats(&orders).duplicates, u64::from(commits));
        }
    }
}

#[test]
fn messages_dead_lettered_by_a_rollback_keep_their_queue_order() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let no_redelivery = policy().with_maximum_redeliveries(Some(0));
    let consumer = harness.consumer_with(connection, &orders, window(9), Some(no_redelivery));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.begin(connection, 1);
    for number in [3, 1, 2] {
        harness.ack_in(consumer, 1, number, number);
    }
    harness.close(consumer, 3);
    harness.roll_back(connection, 1);
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1, 2, 3]);
}
