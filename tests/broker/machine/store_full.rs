//! Tests that a full store blocks persistent sends but not other operations.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::Input;
use corriere_broker_store::StoreError;
use corriere_core::provider::{AckKind, Command, Confirmation, ProviderError};

use super::harness::*;

const DONE: Option<&Outcome> = Some(&Ok(Confirmation::Done));

fn report_full(harness: &mut Harness) {
    harness.step(Input::StoreFull {
        reason: Arc::from("40 of 40 segments are in use"),
    });
}

fn store_full() -> Result<(), StoreError> {
    Err(StoreError::Full {
        reason: "all segments are in use".into(),
    })
}

fn is_store_full(outcome: Option<&Outcome>) -> bool {
    matches!(outcome, Some(Err(ProviderError::StoreFull { reason, .. })) if reason.contains("segments"))
}

#[test]
fn transacted_send_to_a_full_store_fails_on_timeout_or_when_the_connection_closes() {
    let config = BrokerConfig {
        send_timeout: Duration::from_secs(2),
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    report_full(&mut harness);
    let waiting = harness.send_in(connection, 1, message(&orders, 2));
    let commit = harness.commit(connection, 1);
    harness.advance(Duration::from_millis(1_999));
    assert_eq!(
        (harness.outcome(waiting), harness.outcome(commit)),
        (None, None)
    );

    harness.advance(Duration::from_millis(1));
    assert!(is_store_full(harness.outcome(waiting)));
    assert!(matches!(
        harness.outcome(commit),
        Some(Err(ProviderError::RolledBack { .. }))
    ));
    assert_eq!(
        harness.stats(&orders).total_in(),
        0,
        "no message should be enqueued"
    );

    harness.begin(connection, 2);
    let abandoned = harness.send_in(connection, 2, message(&orders, 3));
    let close = harness.submit(connection, Command::Close);
    assert_eq!(harness.outcome(close), DONE);
    assert!(harness.outcome(abandoned).is_some_and(Result::is_err));
}

#[test]
fn full_store_blocks_sends_until_space_is_freed_but_does_not_block_consumers() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }

    report_full(&mut harness);
    let other = harness.connect();
    let waiting = [4, 5].map(|sequence| harness.send(connection, message(&orders, sequence)));
    let behind = harness.send(connection, non_persistent(&orders, 6));
    let unblocked = harness.send(other, non_persistent(&orders, 7));
    assert_eq!(
        [waiting[0], waiting[1], behind].map(|send| harness.outcome(send)),
        [None; 3]
    );
    assert_eq!(
        harness.outcome(unblocked),
        DONE,
        "a non-persistent send needs no store space"
    );

    let consumer = harness.consumer(other, &orders, window(9));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.begin(other, 1);
    harness.ack_in(consumer, 1, 2, 2);
    let commit = harness.commit(other, 1);
    assert_eq!(harness.outcome(commit), DONE);

    harness.ack(consumer, 3, 3, poison());
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 1);
    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(
        [waiting[0], waiting[1], behind].map(|send| harness.outcome(send)),
        [DONE; 3]
    );
    assert_eq!(
        sequences(&harness.received(consumer)),
        [1, 2, 3, 7, 6, 4, 5]
    );
}

#[test]
fn non_persistent_send_resumes_when_the_blocked_send_ahead_of_it_times_out() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    report_full(&mut harness);
    let waiting = harness.send(connection, message(&orders, 1));
    harness.advance(Duration::from_secs(1));
    let behind = harness.send(connection, non_persistent(&orders, 2));
    harness.advance(Duration::from_secs(29));
    assert!(is_store_full(harness.outcome(waiting)));
    assert_eq!(harness.outcome(behind), DONE);
}

#[test]
fn sends_rejected_by_a_full_store_are_retried_in_their_original_order() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    let mut sends: Vec<_> = (1..=3)
        .map(|sequence| harness.send(connection, message(&orders, sequence)))
        .collect();

    // The store rejects batches both before it reports being full and after it reports free space.
    harness.complete_batch(store_full());
    sends.push(harness.send(connection, non_persistent(&orders, 4)));
    report_full(&mut harness);
    harness.complete_batch(store_full());
    sends.push(harness.send(connection, message(&orders, 5)));
    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(
        (harness.appended(), harness.resume_count),
        (vec![1, 2, 3], 0),
        "the third write is still pending"
    );
    assert!(sends.iter().all(|send| harness.outcome(*send).is_none()));

    harness.complete_batch(store_full());
    assert_eq!(
        (harness.appended()[3..].to_vec(), harness.resume_count),
        (vec![1, 2, 3, 5], 1)
    );

    while !harness.pending_batches.is_empty() {
        harness.complete_batch(Ok(()));
    }
    assert!(sends.iter().all(|send| harness.outcome(*send) == DONE));
    assert_eq!(
        harness.pending(&orders),
        [4, 1, 2, 3, 5],
        "a non-persistent message does not wait for writes"
    );
}

#[test]
fn send_timeout_is_not_restarted_when_a_full_store_rejects_the_write() {
    let config = BrokerConfig {
        send_timeout: Duration::from_secs(2),
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    let [late, later] = [1, 2].map(|sequence| harness.send(connection, message(&orders, sequence)));
    harness.advance(Duration::from_millis(1_500));
    report_full(&mut harness);
    harness.complete_batch(store_full());
    harness.advance(Duration::from_millis(499));
    assert_eq!(harness.outcome(late), None);

    harness.advance(Duration::from_millis(1));
    let error = harness.outcome(late);
    assert!(
        matches!(error, Some(Err(ProviderError::StoreFull { waited, .. })) if waited.as_secs() == 2)
    );
    assert!(is_store_full(error));

    // The second send is already past its deadline when the store rejects it.
    harness.complete_batch(store_full());
    assert!(is_store_full(harness.outcome(later)));
    assert_eq!((harness.machine.memory_used(), harness.wake_at), (0, None));
}

#[test]
fn send_that_is_waiting_for_store_space_does_not_block_non_persistent_producers() {
    let orders = queue("orders");
    let size = message(&orders, 1).size() as u64;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: size,
        ..BrokerConfig::default()
    });
    let [producer_a, producer_b] = [harness.connect(), harness.connect()];
    harness.store_paused = true;
    let first = harness.send(producer_a, message(&orders, 1));
    let second = harness.send(producer_a, message(&orders, 2));
    let third = harness.send(producer_a, non_persistent(&orders, 3));
    let unblocked = harness.send(producer_b, non_persistent(&orders, 4));
    assert!(
        [first, second, third, unblocked]
            .iter()
            .all(|send| harness.outcome(*send).is_none())
    );

    report_full(&mut harness);
    harness.complete_batch(store_full());
    assert_eq!(
        harness.outcome(unblocked),
        DONE,
        "the rejected send should free its memory"
    );

    harness.advance(Duration::from_secs(30));
    assert!(
        [first, second, third]
            .iter()
            .all(|send| is_store_full(harness.outcome(*send)))
    );
    assert_eq!(harness.pending(&orders), [4]);
}

#[test]
fn send_rejected_by_a_full_store_is_not_retried_after_its_connection_closes() {
    let mut harness = Harness::new();
    let orders = queue("orders");
    let [waiting, lost] = [harness.connect(), harness.connect()];
    harness.store_paused = true;
    let blocked = harness.send(waiting, message(&orders, 1));
    harness.send(lost, message(&orders, 2));
    report_full(&mut harness);
    harness.complete_batch(store_full());
    harness.call_ok(waiting, Command::Close);
    assert_eq!(
        harness.outcome(blocked),
        Some(&Err(ProviderError::ConnectionLost))
    );

    harness.step(Input::Disconnected { connection: lost });
    harness.complete_batch(store_full());
    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(
        (harness.appended(), harness.resume_count),
        (vec![1, 2], 1),
        "neither send should be retried"
    );
    assert_eq!((harness.machine.memory_used(), harness.wake_at), (0, None));
}

#[test]
fn message_resent_on_a_new_connection_is_stored_exactly_once() {
    let mut harness = Harness::new();
    let orders = queue("orders");
    let [lost, next] = [harness.connect(), harness.connect()];
    harness.store_paused = true;
    let original = message(&orders, 1);
    harness.send(lost, original.clone());
    let [resend, second_resend] = [0; 2].map(|_| harness.send(next, original.clone()));
    harness.step(Input::Disconnected { connection: lost });
    report_full(&mut harness);
    harness.complete_batch(store_full());
    assert_eq!(
        (harness.outcome(resend), harness.stats(&orders).duplicates),
        (None, 0)
    );

    harness.step(Input::StoreSpaceAvailable);
    harness.complete_batch(Ok(()));
    assert_eq!(
        [resend, second_resend].map(|send| harness.outcome(send)),
        [DONE; 2]
    );
    assert_eq!(
        (harness.pending(&orders), harness.stats(&orders).duplicates),
        (vec![1], 1)
    );
}

#[test]
fn ack_succeeds_even_if_a_full_store_rejects_the_send_that_follows_it() {
    let orders = queue("orders");
    let size = message(&orders, 1).size() as u64;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: size,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    harness.send(connection, message(&orders, 1));
    let waiting = harness.send(connection, message(&orders, 2));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.store_paused = true;
    let settled = harness.submit(
        connection,
        acknowledge(consumer, 1, 1, AckKind::Standard, None),
    );
    assert_eq!(harness.pending_batches.len(), 2);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(settled), DONE);
    harness.complete_batch(store_full());
    assert_eq!(harness.outcome(waiting), None);
}

#[test]
fn transaction_is_rolled_back_if_a_transacted_write_is_rejected_by_a_full_store() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 100));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.store_paused = true;
    harness.begin(connection, 1);
    harness.ack_in(consumer, 1, 1, 1);
    for sequence in 2..=11 {
        harness.send_in(connection, 1, message(&orders, sequence));
    }

    let commit = harness.commit(connection, 1);
    harness.complete_batch(Ok(()));
    harness.complete_batch(store_full());
    while !harness.pending_batches.is_empty() {
        harness.complete_batch(Ok(()));
    }

    let Some(Err(ProviderError::RolledBack { reason, .. })) = harness.outcome(commit) else {
        panic!("{:?}", harness.outcome(commit));
    };
    assert!(reason.contains("all segments are in use"), "{reason}");
    assert_eq!(harness.pending(&orders), [100]);

    harness.store_paused = false;
    report_full(&mut harness);
    harness.step(Input::StoreSpaceAvailable);
    harness.begin(connection, 2);
    harness.ack_in(consumer, 2, 1, 1);
    harness.send_in(connection, 2, message(&orders, 12));
    let next = harness.commit(connection, 2);
    assert_eq!(harness.outcome(next), DONE);
    assert_eq!(harness.pending(&orders), [12]);
}

#[test]
fn dead_lettering_is_deferred_while_store_is_full() {
    let mut harness = Harness::new();
    let (connection, orders, dlq) = (harness.connect(), queue("orders"), queue("DLQ.orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(9));
    assert_eq!(sequences(&harness.received(consumer)), [1]);

    harness.store_paused = true;
    let poisoned = harness.submit(connection, acknowledge(consumer, 1, 1, poison(), None));
    harness.complete_batch(Err(StoreError::Full {
        reason: "all segments are in use".into(),
    }));
    assert_eq!(
        harness.outcome(poisoned),
        DONE,
        "the ack should not be blocked"
    );
    assert_eq!(
        (harness.pending(&orders), harness.pending(&dlq)),
        (vec![1], vec![])
    );
    assert_eq!(harness.stats(&orders).dead_lettered, 0);

    harness.complete_batch(Ok(()));
    harness.step(Input::StoreSpaceAvailable);
    harness.complete_batch(Ok(()));
    assert_eq!(
        (harness.pending(&orders), harness.pending(&dlq)),
        (vec![], vec![1])
    );
    assert_eq!(harness.stats(&orders).dead_lettered, 1);
    assert_eq!(
        sequences(&harness.received(consumer)),
        [0; 0],
        "the message must not be redelivered"
    );
}

#[test]
fn many_sends_that_wait_for_memory_move_to_the_store_in_several_steps() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1,
        ..BrokerConfig::default()
    });
    let orders = queue("orders");
    let connections = [harness.connect(), harness.connect(), harness.connect()];
    harness.call_ok(connections[0], send(non_persistent(&orders, 1), None));
    let mut sends = Vec::new();
    for (connection, first) in connections.into_iter().zip([1_000, 2_000, 3_000]) {
        sends.extend((first..first + 1_000).map(|n| harness.send(connection, message(&orders, n))));
    }
    harness.finish_postponed();
    report_full(&mut harness);
    assert!(harness.finish_postponed() > 0);
    harness.now = harness.now.saturating_add(Duration::from_secs(60));
    harness.step(Input::Tick);
    harness.finish_postponed();
    assert!(sends.iter().all(|id| is_store_full(harness.outcome(*id))));
}
