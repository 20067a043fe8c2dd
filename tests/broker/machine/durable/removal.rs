//! Tests of unsubscribing from durable subscriptions.

use corriere_broker_store::StoreOperation;
use corriere_core::provider::{Command, Confirmation, ProviderError};

use super::{prices, unsubscribe};
use crate::harness::*;

#[test]
fn unsubscribe_rejects_unknown_or_active_subscription() {
    let mut harness = Harness::new();
    let (sender, client) = (harness.connect(), harness.connect_as(Some("c")));
    harness.create_offline_durable("other", "orders-archive");
    let consumer = harness.durable(client, "orders");
    let rejected = harness.call(client, unsubscribe("ordres"));
    let unknown = |name: &str, nearest: Option<&str>| ProviderError::UnknownSubscription {
        name: name.to_owned(),
        client_id: "c".to_owned(),
        nearest: nearest.map(str::to_owned),
    };
    assert_eq!(rejected, Err(unknown("ordres", Some("orders"))));
    assert_eq!(
        harness.call(client, unsubscribe("orders-archive")),
        Err(unknown("orders-archive", None))
    );
    let Err(ProviderError::SubscriptionInUse { name, holder, .. }) =
        harness.call(client, unsubscribe("orders"))
    else {
        panic!("expected a subscription-in-use error")
    };
    assert_eq!(
        (&*name, &*holder),
        ("orders", "a consumer of connection ID:connection-2")
    );

    harness.publish(sender, 1..=2);
    harness.begin(client, 1);
    harness.ack_in(consumer, 1, 1, 1);
    harness.close(consumer, 1);
    assert!(!harness.durable_info("orders").is_active);
    let rejected = harness.call(client, unsubscribe("orders"));
    assert!(
        matches!(&rejected, Err(ProviderError::SubscriptionInUse { holder, .. })
            if holder.contains("connection ID:connection-2") && holder.contains("1 of its messages")),
        "{rejected:?}"
    );
    harness.roll_back(client, 1);
    let consumer = harness.durable(client, "orders");
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 2), (2, 1)],
        "the subscription should be unchanged"
    );
}

#[test]
fn unsubscribe_is_rejected_while_a_delivered_message_is_unacknowledged() {
    let mut harness = Harness::new();
    let (sender, client) = (harness.connect(), harness.connect_as(Some("c")));
    let consumer = harness.durable(client, "d");
    harness.publish(sender, [1]);
    harness.close(consumer, 1);
    assert!(matches!(
        harness.call(client, unsubscribe("d")),
        Err(ProviderError::SubscriptionInUse { .. })
    ));
    let (_, rejected) = harness.try_durable(client, "d", |subscribe| subscribe.no_local = true);
    assert!(
        matches!(rejected, Err(ProviderError::SubscriptionInUse { .. })),
        "recreating would lose the unsettled message"
    );
    harness.close_session(consumer);
    harness.call_ok(client, unsubscribe("d"));
}

#[test]
fn unsubscribe_discards_the_backlog_of_a_durable_subscription() {
    let mut harness = Harness::new();
    let (sender, client) = (harness.connect(), harness.connect_as(Some("c")));
    harness.create_offline_durable("c2", "d");
    harness.publish(sender, 1..=3);
    let client2 = harness.connect_as(Some("c2"));
    harness.store_paused = true;
    let request_id = harness.submit(client2, unsubscribe("d"));
    assert_eq!(
        harness.outcome(request_id),
        None,
        "the response should wait for the write"
    );

    let removed =
        |operation: &StoreOperation| matches!(operation, StoreOperation::RemoveSubscription(_));
    assert!(removed(harness.operations.last().unwrap()));
    harness.complete_batch(Ok(()));
    harness.store_paused = false;
    assert_eq!(harness.outcome(request_id), Some(&Ok(Confirmation::Done)));
    assert_eq!((harness.machine.memory_used(), harness.wake_at), (0, None));
    assert_eq!(
        (
            harness.stats(&prices()).discarded,
            harness.stats(&prices()).pending
        ),
        (3, 0)
    );
    assert!(harness.machine.durable_subscriptions().is_empty());

    harness.operations.clear();
    harness.publish(sender, [4]);
    assert!(
        harness.operations.is_empty(),
        "topic messages should no longer be stored"
    );

    let rejected = harness.call(sender, unsubscribe("d"));
    assert_eq!(
        rejected,
        Err(ProviderError::NoClientId { name: "d".into() })
    );
    harness.call_ok(client, Command::Close);
}
