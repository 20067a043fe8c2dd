//! Tests that a listener changes its subscription in place.

use std::time::Duration;

use corriere_broker::machine::ConnectionKey;
use corriere_broker_store::{StoreError, StoreOperation};
use corriere_core::provider::{
    Command, Confirmation, Credit, ProviderError, Subscribe, SubscriptionKind,
};
use corriere_core::redelivery::RetryScope;
use corriere_core::{Destination, RedeliveryOverrides, SubscriptionId};

use super::{prices, unsubscribe};
use crate::harness::*;

const FACT_KEY: &str = "subscription 1 cd";

fn rates() -> Destination {
    Destination::topic("rates").unwrap()
}

fn listen_to_rates(subscribe: &mut Subscribe) {
    let mut overrides = RedeliveryOverrides::default();
    overrides.listener = Some("on_rate".into());
    subscribe.redelivery = Some(overrides);
    subscribe.destination = rates();
}

/// Returns a broker whose subscription `d` has two prices, and the connection of its client.
fn with_backlog() -> (Harness, ConnectionKey) {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let client = harness.connect_as(Some("c"));
    harness.publish(client, 1..=2);
    harness.operations.clear();
    (harness, client)
}

fn stored_facts(harness: &Harness) -> Vec<(&str, &[u8])> {
    let facts = harness.operations.iter().filter_map(|it| match it {
        StoreOperation::PutFact(fact) => Some((&*fact.key, &*fact.value)),
        _ => None,
    });
    facts.collect()
}

#[test]
fn change_is_one_fact_whose_encoding_is_part_of_the_stored_format() {
    let (mut harness, client) = with_backlog();
    let (_, outcome) = harness.try_durable(client, "d", listen_to_rates);
    assert_eq!(outcome, Ok(Confirmation::Done));
    let value = b"\x06\0\0\0prices\x05\0\0\0rates\0\0\x01";
    assert_eq!(stored_facts(&harness), [(FACT_KEY, &value[..])]);
}

#[test]
fn messages_of_the_former_topic_are_dead_lettered_even_if_they_commit_after_the_change() {
    let (mut harness, client) = with_backlog();
    let sender = harness.connect();
    harness.begin(sender, 1);
    harness.send_in(sender, 1, message(&prices(), 3));

    let (consumer, _) = harness.try_durable(client, "d", listen_to_rates);
    harness.commit(sender, 1);
    harness.send(sender, message(&prices(), 4));
    harness.send(sender, message(&rates(), 5));
    assert_eq!(sequences(&harness.received(consumer)), [5]);
    let dead_letters = Destination::queue("DLQ.topic.rates").unwrap();
    assert_eq!(harness.pending(&dead_letters), [1, 2, 3]);
}

#[test]
fn retry_of_the_former_topic_is_not_handed_over_to_the_new_listener() {
    let keep_order = |subscribe: &mut Subscribe| {
        subscribe.redelivery.get_or_insert_default().scope = RetryScope::GroupOrConsumer;
    };
    let (mut harness, client) = with_backlog();
    let (old, _) = harness.try_durable(client, "d", keep_order);
    harness.ack(old, 1, 1, failed());
    harness.close_session(old);

    let (new, _) = harness.try_durable(client, "d", |subscribe| {
        listen_to_rates(subscribe);
        keep_order(subscribe);
    });
    harness.send(client, message(&rates(), 3));
    harness.advance(Duration::from_secs(60));
    assert_eq!(sequences(&harness.received(new)), [3]);
    let dead_letters = Destination::queue("DLQ.topic.rates").unwrap();
    assert_eq!(harness.pending(&dead_letters).len(), 2);
}

#[test]
fn change_waits_until_the_old_messages_are_settled() {
    let (mut harness, client) = with_backlog();
    let old = harness.durable(client, "d");
    let is_refused = |harness: &mut Harness| {
        let (_, outcome) = harness.try_durable(client, "d", listen_to_rates);
        matches!(outcome, Err(ProviderError::SubscriptionInUse { .. }))
    };
    assert!(is_refused(&mut harness));
    harness.close(old, 1);
    assert!(is_refused(&mut harness));
    harness.close_session(old);
    assert!(!is_refused(&mut harness));
}

#[test]
fn full_store_does_not_refuse_the_listener_and_gets_the_change_later() {
    let (mut harness, client) = with_backlog();
    let session = harness.session(client);
    let mut request = subscribe(session, SubscriptionId(7), &prices(), Credit::Explicit);
    request.kind = SubscriptionKind::Durable("d".into());
    listen_to_rates(&mut request);
    harness.store_paused = true;
    let opened = harness.submit(client, Command::OpenSubscription(Box::new(request)));
    assert_eq!(harness.outcome(opened), None);

    harness.complete_batch(Err(StoreError::Full {
        reason: "no segment is free".into(),
    }));
    assert_eq!(harness.outcome(opened), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.durable_info("d").counts.pending, 2);

    harness.store_paused = false;
    for _ in 0..3 {
        harness.advance(Duration::from_secs(1));
    }
    assert_eq!(stored_facts(&harness).len(), 2);
}

#[test]
fn fact_ends_with_its_subscription() {
    for is_replaced in [false, true] {
        let (mut harness, client) = with_backlog();
        let (consumer, _) = harness.try_durable(client, "d", listen_to_rates);
        harness.close_session(consumer);
        harness.operations.clear();
        if is_replaced {
            harness.durable(client, "d");
        } else {
            harness.call_ok(client, unsubscribe("d"));
        }
        let is_deletion = |it: &StoreOperation| matches!(it, StoreOperation::DeleteFact(key) if &**key == FACT_KEY);
        assert!(harness.operations.iter().any(is_deletion), "{is_replaced}");
    }
}
