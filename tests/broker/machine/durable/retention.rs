//! Tests how durable subscriptions retain and deliver messages.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::Input;
use corriere_broker_store::{StoreError, StoreOperation};
use corriere_core::provider::{AckKind, Command, Confirmation, ProviderError};

use super::{prices, transient};
use crate::harness::*;

#[test]
fn offline_subscription_retains_all_messages_in_order() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    harness.publish(sender, [1]);
    harness.create_offline_durable("c", "d");
    harness.publish(sender, [2]);
    harness.send(sender, transient(3));
    harness.publish(sender, [4]);
    let info = harness.durable_info("d");
    assert_eq!(
        (info.is_active, info.counts.pending, info.topic),
        (false, 3, prices())
    );

    let client = harness.connect_as(Some("c"));
    let consumer = harness.durable(client, "d");
    assert!(harness.durable_info("d").is_active);
    assert_eq!(sequences(&harness.received(consumer)), [2, 3, 4]);
    harness.ack(consumer, 1, 3, AckKind::Standard);
    assert_eq!(
        (
            harness.stats(&prices()).acknowledged,
            harness.machine.memory_used()
        ),
        (3, 0)
    );
}

#[test]
fn message_is_stored_once_but_acknowledged_separately_by_each_subscription() {
    let mut harness = Harness::new();
    ["a", "b", "c"]
        .into_iter()
        .for_each(|name| harness.create_offline_durable("c", name));
    let sender = harness.connect();
    harness.operations.clear();
    harness.publish(sender, [1]);
    let [
        StoreOperation::Append {
            stored, recipients, ..
        },
    ] = &*harness.operations
    else {
        panic!("{:?}", harness.operations)
    };

    let names: Vec<&str> = recipients
        .iter()
        .map(|to| &*to.subscription.as_ref().unwrap().name)
        .collect();
    assert_eq!(names, ["a", "b", "c"]);

    let second = stored.nth(1);
    let size = message(&prices(), 1).size() as u64;
    assert_eq!(
        harness.machine.memory_used(),
        size,
        "a shared body should be charged once"
    );

    let client = harness.connect_as(Some("c"));
    let consumer = harness.durable(client, "b");
    harness.operations.clear();
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert!(
        matches!(&*harness.operations, [StoreOperation::Remove { stored, .. }] if *stored == second),
        "{:?}",
        harness.operations
    );
    assert_eq!(
        (
            harness.durable_info("a").counts.pending,
            harness.durable_info("b").counts.pending
        ),
        (1, 0)
    );
    assert_eq!(harness.machine.memory_used(), size);
}

#[test]
fn disconnect_increments_the_delivery_count_only_for_delivered_messages() {
    for disconnects in [false, true] {
        let mut harness = Harness::new();
        let sender = harness.connect();
        let client = harness.connect_as(Some("c"));
        let consumer = harness.durable(client, "d");
        harness.publish(sender, 1..=4);
        harness.ack(consumer, 1, 1, AckKind::Standard);
        harness.mark_delivered(consumer, 2);
        if disconnects {
            harness.step(Input::Disconnected { connection: client });
        } else {
            harness.call_ok(client, Command::Close);
        }
        harness.publish(sender, [5]);
        let client = harness.connect_as(Some("c"));
        let consumer = harness.durable(client, "d");
        assert_eq!(
            delivery_counts(&harness.received(consumer)),
            [(2, 2), (3, 1), (4, 1), (5, 1)]
        );
    }
}

#[test]
fn failing_message_blocks_its_subscription_until_the_message_is_dead_lettered() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    harness.create_offline_durable("other", "d");
    let client = harness.connect_as(Some("c"));
    let consumer = harness.durable(client, "d");
    harness.publish(sender, 1..=2);
    let mut last = 0;
    for delivery in 1..=3 {
        let received = harness.received(consumer);
        let first = received.first().unwrap();
        assert_eq!(
            (first.number > last, first.delivery_count),
            (true, delivery)
        );
        last = first.number;
        harness.ack(consumer, last, last, failed());
        assert!(
            delivery == 3 || harness.received(consumer).is_empty(),
            "the redelivery delay should block the consumer"
        );
        harness.advance(Duration::from_secs(1));
    }

    assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1]);
    assert_eq!(sequences(&harness.received(consumer)), [2]);
    let counts = harness.stats(&prices());
    assert_eq!(
        (counts.dead_lettered, counts.pending),
        (1, 3),
        "the other subscription should keep its copy"
    );
}

#[test]
fn expired_message_is_dead_lettered_once_for_each_offline_subscription() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "a");
    harness.create_offline_durable("c", "b");
    let sender = harness.connect();
    harness.send(sender, with_expiration(&prices(), 1, NOW.0 + 1_000));
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        (
            harness.stats(&prices()).expired,
            harness.stats(&prices()).pending
        ),
        (2, 0)
    );
    assert_eq!(harness.pending(&queue("DLQ.topic.prices")), [1, 1]);
}

#[test]
fn durable_subscription_rejects_a_second_consumer_and_names_the_active_consumer() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    let first = harness.durable(client, "d");
    let (_, rejected) = harness.try_durable(client, "d", |_| {});
    let holder = "a consumer of connection ID:connection-1".to_owned();
    let (name, client_id) = ("d".to_owned(), "c".to_owned());
    assert_eq!(
        rejected,
        Err(ProviderError::SubscriptionInUse {
            name,
            client_id,
            holder
        })
    );

    let other = harness.connect_as(Some("other"));
    let same_name = harness.durable(other, "d");
    harness.publish(other, [1]);
    assert_eq!(sequences(&harness.received(first)), [1]);
    assert_eq!(
        sequences(&harness.received(same_name)),
        [1],
        "subscription names are scoped to the client id"
    );
}

#[test]
fn no_local_subscription_skips_messages_from_any_connection_with_the_same_client_id() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    let (consumer, _) = harness.try_durable(client, "d", |subscribe| subscribe.no_local = true);
    let other = harness.connect_as(Some("other"));
    harness.publish(client, [1]);
    harness.publish(other, [2]);
    assert_eq!(sequences(&harness.received(consumer)), [2]);
    harness.call_ok(client, Command::Close);
    let again = harness.connect_as(Some("c"));
    harness.operations.clear();
    harness.publish(again, [3]);
    assert!(
        harness.operations.is_empty(),
        "a message without recipients should not be stored"
    );
    harness.publish(other, [4]);
    let (consumer, outcome) =
        harness.try_durable(again, "d", |subscribe| subscribe.no_local = true);
    assert_eq!(outcome, Ok(Confirmation::Done));
    assert_eq!(sequences(&harness.received(consumer)), [2, 4]);
}

#[test]
fn topic_message_is_delivered_once_even_if_it_is_resent_while_being_stored() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    let consumer = harness.durable(client, "d");
    let sender = harness.connect();
    let plain = harness.consumer(sender, &prices(), window(10));
    harness.store_paused = true;
    let sent = message(&prices(), 1);
    let first = harness.send(sender, sent.clone());
    let again = harness.send(sender, sent);
    assert!(harness.received(consumer).is_empty() && harness.received(plain).is_empty());
    harness.complete_batch(Ok(()));
    for request_id in [first, again] {
        assert_eq!(harness.outcome(request_id), Some(&Ok(Confirmation::Done)));
    }
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    assert_eq!(sequences(&harness.received(plain)), [1]);
    assert_eq!(harness.stats(&prices()).duplicates, 1);
}

#[test]
fn publish_blocks_while_store_is_full() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    harness.store_paused = true;
    let sent = harness.send(sender, message(&prices(), 1));
    harness.complete_batch(Err(StoreError::Full {
        reason: "disk full".into(),
    }));
    assert_eq!(
        (
            harness.outcome(sent),
            harness.durable_info("d").counts.pending
        ),
        (None, 0)
    );
    harness.step(Input::StoreSpaceAvailable);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(sent), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.durable_info("d").counts.pending, 1);
}

#[test]
fn backlog_of_many_offline_subscriptions_is_paged_out() {
    const SUBSCRIPTIONS: usize = 2_000;
    let size = message(&prices(), 1).size() as u64;
    let memory_limit = size * 20;
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let client = harness.connect_as(Some("c"));
    harness.checks_counters = false;
    for number in 0..SUBSCRIPTIONS {
        let consumer = harness.durable(client, &format!("d{number}"));
        harness.close(consumer, 0);
    }

    harness.checks_counters = true;
    let sender = harness.connect();
    harness.publish(sender, 1..=50);
    assert_eq!(harness.stats(&prices()).pending, 50 * SUBSCRIPTIONS as u64);
    assert!(
        harness.machine.memory_used() <= memory_limit / 2,
        "{} bytes",
        harness.machine.memory_used()
    );

    let consumer = harness.durable_with_page_in(client, "d1999");
    assert_eq!(
        sequences(&harness.received(consumer)),
        (1..=50).collect::<Vec<_>>()
    );
}
