//! Tests of evicting message bodies from memory and reloading them from the store.

use corriere_broker::BrokerConfig;
use corriere_broker::machine::Input;
use corriere_broker_store::StoreError;
use corriere_core::provider::{AckKind, Command, Confirmation};
use corriere_core::{Destination, Message, TransactionId};

use super::harness::*;

fn sized_message(destination: &Destination, sequence: u64, bytes: usize) -> Message {
    let mut message = message(destination, sequence);
    *message.body_mut().unwrap() = Message::from_bytes(vec![7; bytes]).body().clone();
    message
}

fn with_memory_limit(memory_limit: u64) -> Harness {
    Harness::with_paging(BrokerConfig {
        memory_limit,
        redelivery: policy(),
        ..BrokerConfig::default()
    })
}

#[test]
fn backlog_larger_than_memory_is_delivered_in_order() {
    let mut harness = with_memory_limit(10_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=100 {
        let send = harness.send(connection, sized_message(&orders, sequence, 1_000));
        assert_eq!(
            harness.outcome(send),
            Some(&Ok(Confirmation::Done)),
            "{sequence}"
        );
        assert!(harness.machine.memory_used() <= 10_000);
    }

    let consumer = harness.consumer(connection, &orders, window(5));
    let mut delivered = Vec::new();
    while delivered.len() < 100 {
        harness.complete_loads();
        let received = harness.received(consumer);
        assert!(!received.is_empty(), "after {delivered:?}");
        assert!(
            harness.machine.memory_used() <= 10_000,
            "{}",
            harness.machine.memory_used()
        );
        for dispatch in received {
            delivered.push(sequence_of(&dispatch));
            harness.ack(
                consumer,
                dispatch.number,
                dispatch.number,
                AckKind::Standard,
            );
        }
    }

    assert_eq!(delivered, (1..=100).collect::<Vec<_>>());
    assert_eq!(
        (
            harness.machine.memory_used(),
            harness
                .machine
                .lifetime_stats(&orders)
                .unwrap()
                .acknowledged
        ),
        (0, 100)
    );
}

#[test]
fn paging_in_is_limited_by_consumer_credit_and_available_memory() {
    let mut harness = with_memory_limit(80_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=200 {
        harness.send(connection, sized_message(&orders, sequence, 2_000));
    }
    assert!(
        harness.loads.is_empty(),
        "nothing should be paged in without a consumer"
    );
    harness.consumer(connection, &orders, window(3));
    // The first messages are still in memory.
    assert!(harness.loads.is_empty());
    harness.consumer(connection, &orders, window(100));
    assert!(
        (1..=4).contains(&harness.loads.len()),
        "loads should use at most 1/8 of the memory limit, got {} loads",
        harness.loads.len()
    );
}

#[test]
fn only_higher_priority_messages_overtake_a_message_that_is_being_paged_in() {
    let mut harness = with_memory_limit(4_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, sized_message(&orders, 1, 3_000));
    let consumer = harness.consumer(connection, &orders, window(9));
    assert_eq!(harness.loads.len(), 1);
    harness.send(connection, message(&orders, 2));
    assert!(
        harness.received(consumer).is_empty(),
        "the second message should wait for the first"
    );
    harness.send(connection, with_priority(&orders, 3, 9));
    assert_eq!(sequences(&harness.received(consumer)), [3]);
    harness.complete_loads();
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
}

#[test]
fn unreadable_message_is_quarantined_and_dispatch_continues() {
    let mut harness = with_memory_limit(4_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=2 {
        harness.send(connection, sized_message(&orders, sequence, 3_000));
    }

    let consumer = harness.consumer(connection, &orders, window(1));
    let stored = harness.loads.remove(0);
    let error = StoreError::Corrupt {
        location: "journal, offset 512".to_owned(),
        reason: "a bit".to_owned(),
    };
    harness.step(Input::Loaded {
        messages: vec![(stored, Err(error.clone()))],
    });
    assert_eq!(harness.quarantined.len(), 1);
    assert_eq!(
        (&harness.quarantined[0].queue, harness.quarantined[0].stored),
        (&orders, stored)
    );

    harness.complete_loads();
    assert_eq!(sequences(&harness.received(consumer)), [2]);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        harness.stats(&orders).pending,
        1,
        "the quarantined message should stay pending"
    );
    assert!(harness.loads.is_empty());
}

#[test]
fn dispatch_continues_if_a_message_expires_while_it_is_being_paged_in() {
    let config = BrokerConfig {
        dead_letter_strategy: corriere_broker::DeadLetterStrategy::Discard,
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 4_000,
        ..config
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let mut first = sized_message(&orders, 1, 3_000);
    first.headers_mut().expiration = Some(corriere_core::Timestamp(harness.now.0 + 1_000));
    harness.send(connection, first);
    harness.send(connection, message(&orders, 2));
    let consumer = harness.consumer(connection, &orders, window(1));
    assert!(
        harness.received(consumer).is_empty(),
        "the first message is still being paged in"
    );
    harness.advance(std::time::Duration::from_secs(1));
    assert_eq!(sequences(&harness.received(consumer)), [2]);
}

#[test]
fn expired_message_is_paged_in_before_dead_lettering() {
    let mut harness = with_memory_limit(4_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=3 {
        let mut message = sized_message(&orders, sequence, 3_000);
        message.headers_mut().expiration = Some(corriere_core::Timestamp(harness.now.0 + 1_000));
        harness.send(connection, message);
    }

    harness.advance(std::time::Duration::from_secs(1));
    assert_eq!(
        harness.stats(&orders).expired,
        0,
        "expiry should wait for the page-in"
    );
    assert_eq!(
        harness.loads.len(),
        1,
        "large bodies should be loaded one at a time"
    );
    assert_eq!(harness.complete_loads(), 3);
    assert_eq!(
        (
            harness.stats(&orders).expired,
            harness.stats(&orders).pending
        ),
        (3, 0)
    );

    let dlq_consumer = harness.consumer(connection, &queue("DLQ.orders"), window(9));
    harness.complete_loads();
    let dead_letters = harness.received(dlq_consumer);
    assert_eq!(sequences(&dead_letters), [1, 2, 3]);
    assert!(
        dead_letters
            .iter()
            .all(|dispatch| dispatch.message.body().size() == 3_000)
    );
}

/// Prints the resident memory per paged-out message (last measured: 168 bytes). The value is not
/// asserted, because other tests share the process.
///
/// For an accurate measurement, run
/// `CORRIERE_BACKLOG=1000000 cargo test --workspace --all-features --test machine with_a_large_backlog -- --nocapture`.
#[test]
fn memory_usage_stays_within_the_limit_with_a_large_backlog() {
    let resident = || -> u64 {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        statm
            .split(' ')
            .nth(1)
            .and_then(|pages| pages.parse::<u64>().ok())
            .unwrap_or_default()
            * 4_096
    };
    let mut harness = with_memory_limit(1024 * 1024);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let before = resident();
    let configured = std::env::var("CORRIERE_BACKLOG").ok();
    let count = configured.map_or(20_000, |configured| {
        configured.parse().expect("CORRIERE_BACKLOG is a number")
    });
    for sequence in 1..=count {
        harness.send(connection, message(&orders, sequence));
        harness.operations.clear();
        harness.clear_outcomes();
    }

    println!(
        "{} bytes for each of {count} messages",
        resident().saturating_sub(before) / count
    );
    assert_eq!(harness.stats(&orders).pending, count);
    assert!(harness.machine.memory_used() <= 1024 * 1024);
}

#[test]
fn transaction_larger_than_the_memory_limit_is_committed_and_delivered_in_order() {
    let mut harness = with_memory_limit(10_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.begin(connection, 1);
    for sequence in 1..=100 {
        let send = harness.send_in(connection, 1, sized_message(&orders, sequence, 1_000));
        assert_eq!(
            harness.outcome(send),
            Some(&Ok(Confirmation::Done)),
            "{sequence}"
        );
        assert!(harness.machine.memory_used() <= 10_000);
    }

    assert_eq!(
        (harness.stats(&orders).pending, harness.loads.len()),
        (0, 0)
    );
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));

    let mut delivered = Vec::new();
    while delivered.len() < 100 {
        harness.complete_loads();
        assert!(
            harness.machine.memory_used() <= 10_000,
            "{}",
            harness.machine.memory_used()
        );
        let received = harness.received(consumer);
        assert!(!received.is_empty(), "after {delivered:?}");
        for dispatch in received {
            delivered.push(sequence_of(&dispatch));
            harness.ack(
                consumer,
                dispatch.number,
                dispatch.number,
                AckKind::Standard,
            );
        }
    }
    assert_eq!(delivered, (1..=100).collect::<Vec<_>>());
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn transacted_message_stays_in_memory_until_it_is_stored_or_rolled_back() {
    let mut harness = with_memory_limit(4_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.store_paused = true;
    harness.begin(connection, 1);
    let sends = [1, 2, 3]
        .map(|sequence| harness.send_in(connection, 1, sized_message(&orders, sequence, 3_000)));
    let done = |harness: &Harness| {
        sends
            .iter()
            .filter(|send| harness.outcome(**send).is_some())
            .count()
    };
    assert_eq!(done(&harness), 1, "an unwritten body cannot be paged out");

    let used = harness.machine.memory_used();
    harness.complete_batch(Ok(()));
    assert_eq!((done(&harness), harness.machine.memory_used()), (2, used));
    harness.complete_batch(Ok(()));
    assert_eq!(done(&harness), 3);

    let transaction = TransactionId::Local(1);
    harness.submit(
        connection,
        Command::Rollback {
            transaction,
            cause: None,
        },
    );
    assert_eq!(harness.machine.memory_used(), 0);

    // Reuse the transaction id while a write of the first transaction is still pending.
    harness.begin(connection, 1);
    harness.send_in(connection, 1, sized_message(&orders, 4, 3_000));
    harness.complete_batch(Ok(()));
    let waiting = harness.send_in(connection, 1, sized_message(&orders, 5, 3_000));
    assert_eq!(
        harness.outcome(waiting),
        None,
        "the completed write belongs to the rolled-back transaction"
    );
}

#[test]
fn paged_out_message_that_expires_before_commit_is_dead_lettered() {
    let mut harness = with_memory_limit(4_000);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    for sequence in 1..=3 {
        let mut message = sized_message(&orders, sequence, 3_000);
        message.headers_mut().expiration = Some(corriere_core::Timestamp(harness.now.0 + 1_000));
        harness.send_in(connection, 1, message);
    }
    harness.advance(std::time::Duration::from_secs(2));
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    harness.complete_loads();
    assert_eq!(
        (
            harness.stats(&orders).expired,
            harness.stats(&queue("DLQ.orders")).pending
        ),
        (3, 3)
    );
}
