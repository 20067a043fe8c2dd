//! Tests of creating and recreating durable subscriptions.

use corriere_broker::machine::{AdminRequest, Input, RequestId};
use corriere_broker_store::{StoreError, SubscriptionName};
use corriere_core::provider::{Command, Confirmation, ProviderError, Subscribe, SubscriptionKind};
use corriere_core::{Destination, SubscriptionId};

use super::{prices, transient};
use crate::harness::*;

/// Changes to a subscribe request that force the broker to recreate the durable subscription.
const CHANGES: [fn(&mut Subscribe); 2] = [
    |subscribe| subscribe.destination = Destination::topic("news").unwrap(),
    |subscribe| subscribe.no_local = true,
];

#[test]
fn subscription_is_recreated_if_its_topic_or_no_local_flag_changes() {
    for change in CHANGES {
        let mut harness = Harness::new();
        harness.create_offline_durable("c", "d");
        let sender = harness.connect();
        harness.publish(sender, 1..=2);
        let client = harness.connect_as(Some("c"));
        let (consumer, outcome) = harness.try_durable(client, "d", change);
        assert_eq!(outcome, Ok(Confirmation::Done));
        assert!(harness.received(consumer).is_empty());
        let counts = harness.stats(&prices());
        assert_eq!(
            (
                counts.discarded,
                counts.pending,
                harness.machine.memory_used()
            ),
            (2, 0, 0)
        );
        assert_eq!(harness.machine.durable_subscriptions().len(), 1);
    }
}

#[test]
fn old_subscription_is_kept_if_recreating_it_fails() {
    for change in CHANGES {
        let mut harness = Harness::new();
        harness.create_offline_durable("c", "d");
        let sender = harness.connect();
        harness.publish(sender, 1..=2);
        let client = harness.connect_as(Some("c"));
        harness.store_paused = true;
        let request_id = harness.submit_durable(client, 7, change);
        harness.complete_batch(Err(StoreError::Full {
            reason: "disk full".into(),
        }));
        assert!(matches!(
            harness.outcome(request_id),
            Some(Err(ProviderError::Store { .. }))
        ));
        assert!(
            harness.pending_batches.is_empty(),
            "nothing should be removed: {:?}",
            harness.operations.last()
        );
        harness.store_paused = false;
        assert_eq!(
            (
                harness.durable_info("d").is_active,
                harness.durable_info("d").topic
            ),
            (false, prices())
        );
        harness.publish(sender, [3]);
        let consumer = harness.durable(client, "d");
        assert_eq!(sequences(&harness.received(consumer)), [1, 2, 3]);
        let counts = harness.stats(&prices());
        assert_eq!((counts.discarded, counts.pending), (0, 3));
    }
}

#[test]
fn recreating_a_subscription_twice_keeps_the_last_settings_that_were_persisted() {
    for (first, second, expected_topic) in [
        (true, true, "prices"),
        (true, false, "news"),
        (false, false, "prices"),
    ] {
        let mut harness = Harness::new();
        harness.create_offline_durable("c", "d");
        let sender = harness.connect();
        harness.publish(sender, 1..=2);
        let client = harness.connect_as(Some("c"));
        harness.store_paused = true;
        harness.submit_durable(client, 7, |subscribe| {
            subscribe.destination = Destination::topic("news").unwrap();
        });
        let subscription = SubscriptionId(7);
        harness.call_ok(
            client,
            Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            },
        );
        let request_id = harness.submit_durable(client, 8, |subscribe| subscribe.no_local = true);
        for succeeds in [first, second] {
            let rejected = Err(StoreError::Full {
                reason: "disk full".into(),
            });
            harness.complete_batch(if succeeds { Ok(()) } else { rejected });
        }
        assert_eq!(harness.outcome(request_id).unwrap().is_ok(), second);
        let info = harness.durable_info("d");
        assert_eq!((info.topic.name(), info.no_local), (expected_topic, second));
        let remaining = if first { 0 } else { 2 };
        assert_eq!(
            (info.counts.pending, harness.stats(&prices()).pending),
            (remaining, remaining)
        );
        assert_eq!(harness.machine.memory_used() > 0, !first);
    }
}

#[test]
fn durable_subscription_can_be_created_only_on_a_topic() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    for destination in [queue("orders"), harness.temporary_queue(client)] {
        let (_, rejected) =
            harness.try_durable(client, "d", |subscribe| subscribe.destination = destination);
        assert!(
            matches!(rejected, Err(ProviderError::InvalidDestination { .. })),
            "{rejected:?}"
        );
    }
    assert!(harness.machine.durable_subscriptions().is_empty());
}

#[test]
fn subscription_is_not_created_if_it_cannot_be_stored() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    let session = harness.session(client);
    let mut request = subscribe(session, SubscriptionId(7), &prices(), window(5));
    request.kind = SubscriptionKind::Durable("d".into());
    harness.store_paused = true;
    let request_id = harness.submit(client, Command::OpenSubscription(Box::new(request.clone())));
    assert_eq!(
        harness.outcome(request_id),
        None,
        "the response should wait for the write"
    );

    harness.step(Input::Command {
        connection: client,
        request_id: RequestId::ONE_WAY,
        command: send(transient(1), None),
    });
    harness.complete_batch(Err(StoreError::Full {
        reason: "disk full".into(),
    }));
    assert!(matches!(
        harness.outcome(request_id),
        Some(Err(ProviderError::Store { .. }))
    ));
    assert!(harness.machine.durable_subscriptions().is_empty());
    assert_eq!(
        (harness.machine.memory_used(), harness.pending_batches.len()),
        (0, 0)
    );
    harness.store_paused = false;
    harness.call_ok(client, Command::OpenSubscription(Box::new(request)));
}

#[test]
fn reopening_a_durable_subscription_waits_until_its_creation_is_persisted() {
    let mut harness = Harness::new();
    let client = harness.connect_as(Some("c"));
    let session = harness.session(client);
    let open = |number| {
        let mut request = subscribe(session, SubscriptionId(number), &prices(), window(5));
        request.kind = SubscriptionKind::Durable("d".into());
        Command::OpenSubscription(Box::new(request))
    };
    harness.store_paused = true;
    harness.submit(client, open(7));
    harness.call_ok(
        client,
        Command::CloseSubscription {
            subscription: SubscriptionId(7),
            last_delivered: 0,
        },
    );
    let again = harness.submit(client, open(8));
    assert_eq!(harness.outcome(again), None);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(again), Some(&Ok(Confirmation::Done)));
}

#[test]
fn neither_name_can_be_used_while_a_rename_is_being_stored() {
    let mut harness = Harness::new();
    harness.create_offline_durable("old", "d");
    let [sender, old, new] = [None, Some("old"), Some("new")].map(|id| harness.connect_as(id));
    harness.publish(sender, 1..=2);
    let [from, to] = ["old", "new"].map(|id| SubscriptionName {
        client_id: id.into(),
        name: "d".into(),
    });
    harness.store_paused = true;
    let request = AdminRequest::RenameSubscription(from, to);
    harness.step(Input::Admin {
        request_id: RequestId(1_000),
        request,
    });
    for client in [old, new] {
        let subscribed = harness.try_durable(client, "d", |_| {}).1;
        for outcome in [subscribed, harness.call(client, super::unsubscribe("d"))] {
            assert!(
                matches!(outcome, Err(ProviderError::SubscriptionInUse { .. })),
                "{outcome:?}"
            );
        }
    }

    harness.store_paused = false;
    harness.step(Input::Tick);
    let consumer = harness.durable(new, "d");
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
}
