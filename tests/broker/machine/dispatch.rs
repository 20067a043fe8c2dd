//! Tests dispatch order, round-robin distribution among consumers, and credit-based flow control.

use corriere_broker::BrokerConfig;
use corriere_core::Destination;
use corriere_core::provider::{AckKind, Command, Credit};

use super::harness::*;

#[test]
fn queue_dispatches_round_robin_to_consumers_with_credit() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let small = harness.consumer(connection, &orders, window(1));
    let [left, right] = [0; 2].map(|_| harness.consumer(connection, &orders, window(10)));
    for sequence in 1..=7 {
        harness.send(connection, message(&orders, sequence));
    }
    assert_eq!(sequences(&harness.received(small)), [1]);
    assert_eq!(sequences(&harness.received(left)), [2, 4, 6]);
    assert_eq!(sequences(&harness.received(right)), [3, 5, 7]);
}

#[test]
fn skipped_consumer_receives_the_next_message_once_it_has_credit_again() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let small = harness.consumer(connection, &orders, window(1));
    let large = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.ack(small, 1, 1, AckKind::Standard);
    harness.send(connection, message(&orders, 5));
    assert_eq!(sequences(&harness.received(small)), [1, 5]);
    assert_eq!(sequences(&harness.received(large)), [2, 3, 4]);
}

#[test]
fn messages_are_dispatched_by_priority_and_then_in_fifo_order() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for (sequence, priority) in [(1, 4), (2, 9), (3, 0), (4, 9), (5, 4)] {
        harness.send(connection, with_priority(&orders, sequence, priority));
    }
    let consumer = harness.consumer(connection, &orders, window(10));
    assert_eq!(sequences(&harness.received(consumer)), [2, 4, 1, 5, 3]);
}

#[test]
fn priority_order_also_applies_to_messages_sent_after_the_consumer_opened() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    for (sequence, priority) in [(1, 4), (2, 0), (3, 9), (4, 4)] {
        harness.send(connection, with_priority(&orders, sequence, priority));
    }
    let mut order = Vec::new();
    for number in 1..=4 {
        order.extend(sequences(&harness.received(consumer)));
        harness.ack(consumer, number, number, AckKind::Standard);
    }
    assert_eq!(order, [1, 3, 4, 2]);
}

#[test]
fn dispatch_is_fifo_when_priorities_are_disabled() {
    let mut harness = Harness::with_config(BrokerConfig {
        prioritized_messages: false,
        redelivery: policy(),
        ..BrokerConfig::default()
    });
    let (connection, orders, prices) = (
        harness.connect(),
        queue("orders"),
        Destination::topic("prices").unwrap(),
    );
    let subscriber = harness.consumer(connection, &prices, window(10));
    for (sequence, priority) in [(1, 4), (2, 9), (3, 0), (4, 9)] {
        harness.send(connection, with_priority(&orders, sequence, priority));
        harness.send(connection, with_priority(&prices, sequence, priority));
    }

    assert_eq!(sequences(&harness.received(subscriber)), [1, 2, 3, 4]);
    let consumer = harness.consumer(connection, &orders, window(10));
    let received = harness.received(consumer);
    assert_eq!(sequences(&received), [1, 2, 3, 4]);
    assert_eq!(
        received[1].message.headers().priority.level(),
        9,
        "the priority header should be preserved"
    );

    harness.close(consumer, 0);
    let next = harness.consumer(connection, &orders, window(10));
    assert_eq!(
        sequences(&harness.received(next)),
        [1, 2, 3, 4],
        "requeued messages should keep their positions"
    );
}

#[test]
fn delivered_messages_extend_the_prefetch_window_up_to_a_limit() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }

    let credit = Credit::Window {
        prefetch: 5,
        extension: Some(3),
    };
    let consumer = harness.consumer(connection, &orders, credit);
    assert_eq!(harness.received(consumer).len(), 5);

    harness.ack(consumer, 1, 2, AckKind::Delivered);
    assert_eq!(harness.received(consumer).len(), 2);
    harness.mark_delivered(consumer, 5);
    assert_eq!(
        harness.received(consumer).len(),
        1,
        "the window should extend by at most three"
    );
    assert_eq!(harness.stats(&orders).in_flight, 8);

    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        harness.received(consumer).len(),
        1,
        "four are delivered, but the extension is capped at three"
    );
    harness.ack(consumer, 2, 5, AckKind::Standard);
    assert_eq!(harness.stats(&orders).in_flight, 5);
}

#[test]
fn unlimited_prefetch_extension_grants_credit_for_every_message_marked_as_delivered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }
    let consumer = harness.consumer(connection, &orders, window(2));
    for number in 1..=18 {
        harness.mark_delivered(consumer, number);
    }
    assert_eq!(harness.stats(&orders).in_flight, 20);
}

#[test]
fn pull_consumer_receives_one_message_per_credit_until_a_drain_revokes_the_credit() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let pull_consumer = harness.consumer(connection, &orders, Credit::Explicit);
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }

    assert!(harness.received(pull_consumer).is_empty());
    let subscription = pull_consumer.subscription;
    harness.call_ok(
        connection,
        Command::GrantCredit {
            subscription,
            credit: 1,
        },
    );
    assert_eq!(sequences(&harness.received(pull_consumer)), [1]);

    harness.call_ok(
        connection,
        Command::GrantCredit {
            subscription,
            credit: 1,
        },
    );
    assert_eq!(
        sequences(&harness.received(pull_consumer)),
        [2],
        "unsettled messages should not limit explicit credit"
    );

    harness.call_ok(
        connection,
        Command::GrantCredit {
            subscription,
            credit: 4,
        },
    );
    assert_eq!(sequences(&harness.received(pull_consumer)), [3, 4]);

    harness.call_ok(connection, Command::Drain { subscription });
    harness.send(connection, message(&orders, 5));
    assert!(
        harness.received(pull_consumer).is_empty(),
        "the drain should revoke the credit"
    );
}

#[test]
fn new_consumer_receives_pending_messages_immediately() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
}

#[test]
fn round_robin_scales_to_ten_thousand_consumers() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumers: Vec<_> = (0..10_000)
        .map(|_| harness.consumer(connection, &orders, window(2)))
        .collect();
    for sequence in 1..=20_000 {
        harness.send(connection, message(&orders, sequence));
    }
    for (index, consumer) in consumers.into_iter().enumerate() {
        let index = index as u64;
        assert_eq!(
            sequences(&harness.received(consumer)),
            [index + 1, index + 10_001]
        );
    }
}

#[test]
fn dispatch_is_deterministic() {
    let run = || {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumers: Vec<_> = (0..50)
            .map(|_| harness.consumer(connection, &orders, window(3)))
            .collect();
        for sequence in 1..=120 {
            harness.send(connection, message(&orders, sequence));
        }
        consumers
            .into_iter()
            .map(|consumer| sequences(&harness.received(consumer)))
            .collect::<Vec<_>>()
    };
    assert_eq!(run(), run());
}
