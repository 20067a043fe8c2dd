//! Tests of topics, where each subscription has its own private queue.

use std::time::Duration;

use corriere_core::provider::{AckKind, Command, Confirmation};
use corriere_core::{Destination, SessionId, SubscriptionId, TransactionId, Xid};

use super::harness::*;

fn prices() -> Destination {
    Destination::topic("prices").unwrap()
}

#[test]
fn failed_delivery_to_one_subscriber_does_not_affect_other_subscribers() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    let [left, right] = [0; 2].map(|_| harness.consumer(connection, &prices, window(5)));
    for sequence in 1..=2 {
        harness.send(connection, message(&prices, sequence));
    }
    assert_eq!(sequences(&harness.received(left)), [1, 2]);
    assert_eq!(sequences(&harness.received(right)), [1, 2]);
    harness.ack(left, 1, 1, failed());
    harness.ack(right, 1, 2, AckKind::Standard);
    harness.advance(Duration::from_secs(1));
    assert_eq!(delivery_counts(&harness.received(left)), [(1, 2), (2, 1)]);
    assert!(harness.received(right).is_empty());
    assert_eq!(harness.stats(&prices).pending, 2);
    assert!(
        harness.operations.is_empty(),
        "without a durable subscription nothing is stored"
    );
}

#[test]
fn send_to_a_topic_without_subscribers_succeeds_and_the_message_is_dropped() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    let send = harness.send(connection, message(&prices, 1));
    assert_eq!(harness.outcome(send), Some(&Ok(Confirmation::Done)));
    let late = harness.consumer(connection, &prices, window(5));
    assert!(harness.received(late).is_empty());
    assert_eq!(
        (
            harness.stats(&prices).total_in(),
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}

#[test]
fn closing_a_subscriber_discards_only_its_undelivered_messages() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    let consumer = harness.consumer(connection, &prices, window(2));
    for sequence in 1..=4 {
        harness.send(connection, message(&prices, sequence));
    }
    harness.close(consumer, 1);
    let counts = harness.stats(&prices);
    assert_eq!((counts.discarded, counts.in_flight), (3, 1));
    harness.send(connection, message(&prices, 5));
    assert_eq!(
        harness.stats(&prices).enqueued,
        4,
        "a closed subscription should receive nothing"
    );
    harness.ack(consumer, 1, 1, AckKind::Standard);
    let counts = harness.stats(&prices);
    assert_eq!((counts.acknowledged, counts.pending), (1, 0));
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn message_is_discarded_instead_of_redelivered_if_its_subscription_is_closed() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    let consumer = harness.consumer(connection, &prices, window(2));
    for sequence in 1..=2 {
        harness.send(connection, message(&prices, sequence));
    }
    harness.close(consumer, 2);
    harness.ack(consumer, 1, 1, failed());
    assert_eq!(harness.stats(&prices).discarded, 1);
    harness.close_session(consumer);
    assert_eq!(harness.stats(&prices).discarded, 2);
    assert_eq!((harness.wake_at, harness.machine.memory_used()), (None, 0));
}

#[test]
fn poison_message_goes_to_topic_dlq() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    let consumer = harness.consumer(connection, &prices, window(2));
    harness.send(connection, message(&prices, 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1]);
    assert_eq!(harness.stats(&prices).dead_lettered, 1);
}

#[test]
fn no_local_subscriber_does_not_receive_messages_from_its_own_connection() {
    let mut harness = Harness::new();
    let (own, other, prices) = (harness.connect(), harness.connect(), prices());
    let session = harness.session(own);
    let subscription = SubscriptionId(77);
    let mut subscribe = subscribe(session, subscription, &prices, window(5));
    subscribe.no_local = true;
    harness.call_ok(own, Command::OpenSubscription(Box::new(subscribe)));
    harness.send(own, message(&prices, 1));
    harness.send(other, message(&prices, 2));
    let consumer = Consumer {
        connection: own,
        session,
        subscription,
    };
    assert_eq!(sequences(&harness.received(consumer)), [2]);
}

#[test]
fn transacted_message_is_delivered_to_subscribers_when_the_transaction_commits() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&prices, 1));
    let consumer = harness.consumer(connection, &prices, window(5));
    harness.commit(connection, 1);
    assert_eq!(sequences(&harness.received(consumer)), [1]);
}

#[test]
fn topic_stats_include_closed_subscriptions() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), prices());
    for _ in 0..3 {
        let consumer = harness.consumer(connection, &prices, window(5));
        harness.send(connection, message(&prices, 1));
        harness.ack(consumer, 1, 1, AckKind::Standard);
        harness.close_session(consumer);
    }
    let counts = harness.stats(&prices);
    assert_eq!((counts.enqueued, counts.acknowledged), (3, 3));
}

#[test]
fn no_local_subscriber_does_not_receive_transacted_messages_from_its_own_connection() {
    let mut harness = Harness::new();
    let (own, other, prices) = (harness.connect(), harness.connect(), prices());
    let mut no_local = subscribe(SessionId(1), SubscriptionId(50), &prices, window(5));
    no_local.no_local = true;
    harness.call_ok(own, Command::OpenSubscription(Box::new(no_local)));
    let consumer = Consumer {
        connection: own,
        session: SessionId(1),
        subscription: SubscriptionId(50),
    };
    for (connection, sequence) in [(own, 1), (other, 2)] {
        harness.begin(connection, 1);
        harness.send_in(connection, 1, message(&prices, sequence));
        harness.commit(connection, 1);
    }

    // A prepared transaction no longer belongs to a connection, but its messages still record the
    // connection that sent them.
    let xid = Xid {
        format: 1,
        global: "g".into(),
        branch: "b".into(),
    };
    let transaction = TransactionId::Xa(xid);
    harness.call_ok(
        own,
        Command::Begin {
            transaction: transaction.clone(),
        },
    );
    harness.call_ok(own, send(message(&prices, 3), Some(transaction.clone())));
    harness
        .call(
            own,
            Command::Prepare {
                transaction: transaction.clone(),
            },
        )
        .unwrap();
    harness.call_ok(
        other,
        Command::Commit {
            transaction,
            one_phase: false,
        },
    );
    assert_eq!(sequences(&harness.received(consumer)), [2]);
    assert_eq!(harness.stats(&prices).enqueued, 1);
}
