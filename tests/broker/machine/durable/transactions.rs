//! Tests of transactions on durable subscriptions, including across restarts.

use corriere_broker::BrokerConfig;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::Machine;
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    DeliveryState, LifetimeStats, PreparedTransaction, Recipient, Recovered, RecoveredMessage,
    RecoveredSubscription, StoredId, SubscriptionName,
};
use corriere_core::provider::{Command, Confirmation, ProviderError};
use corriere_core::{TransactionId, Xid};

use super::{prices, transient, unsubscribe};
use crate::harness::*;

#[test]
fn transacted_message_is_not_delivered_to_a_subscription_created_after_the_send() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "stays");
    harness.create_offline_durable("c", "goes");
    let sender = harness.connect();
    harness.begin(sender, 1);
    harness.send_in(sender, 1, message(&prices(), 1));
    harness.send_in(sender, 1, transient(2));
    harness.create_offline_durable("c", "late");
    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("goes"));

    // A new subscription with the same name does not inherit the messages.
    harness.call_ok(client, Command::Close);
    harness.create_offline_durable("c", "goes");
    let committed = harness.commit(sender, 1);
    assert_eq!(harness.outcome(committed), Some(&Ok(Confirmation::Done)));

    let pending = |name| harness.durable_info(name).counts.pending;
    assert_eq!(
        (pending("stays"), pending("goes"), pending("late")),
        (2, 0, 0)
    );
    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("stays"));
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn rollback_discards_published_messages() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    harness.begin(sender, 1);
    harness.send_in(sender, 1, message(&prices(), 1));
    harness.roll_back(sender, 1);
    assert_eq!(
        (
            harness.durable_info("d").counts.pending,
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}

fn row(stored: u64) -> RecoveredMessage {
    RecoveredMessage {
        stored: StoredId(stored),
        priority: corriere_core::message::Priority::default(),
        expiration: None,
        size: 100,
        state: DeliveryState::default(),
        sequence: stored,
        group: None,
    }
}

/// Returns recovered state with one subscription, two messages, and a prepared transaction that
/// acknowledges the first message and sends a third.
fn recovered() -> Recovered {
    let subscription = SubscriptionName {
        client_id: "c".into(),
        name: "d".into(),
    };
    let xid = Xid {
        format: 1,
        global: vec![1].into(),
        branch: vec![2].into(),
    };
    let prepared = PreparedTransaction {
        xid,
        sends: vec![(Recipient::Subscription(subscription.clone()), row(3))],
        ids: vec![None],
        acknowledged: vec![StoredId(1)],
    };
    let totals = LifetimeStats::new(5, 3, 0);
    let messages = vec![row(1), row(2)];
    let subscription = RecoveredSubscription {
        subscription,
        topic: prices(),
        no_local: true,
        totals,
        messages,
        selector: None,
        shared: false,
        is_rescued: false,
        offline_since: None,
        last_sequence: 2,
        pages: Vec::new(),
    };
    Recovered {
        subscriptions: vec![subscription],
        prepared: vec![prepared],
        last_id: StoredId(3),
        ..Recovered::default()
    }
}

#[test]
fn recovery_restores_backlog_and_prepared_transaction() {
    let mut harness = Harness::from_machine(Machine::recovered(
        BrokerConfig::default(),
        recovered(),
        true,
        NOW,
    ));
    let found = harness.durable_info("d");
    assert_eq!(
        (found.is_active, found.no_local, found.counts.recovered),
        (false, true, 2)
    );
    assert_eq!(
        (found.totals.enqueued, harness.stats(&prices()).recovered),
        (5, 2)
    );

    let client = harness.connect_as(Some("c"));
    let rejected = harness.call(client, unsubscribe("d"));
    assert!(
        matches!(&rejected, Err(ProviderError::SubscriptionInUse { holder, .. }) if holder.contains("prepared")),
        "{rejected:?}"
    );

    let xid = Xid {
        format: 1,
        global: vec![1].into(),
        branch: vec![2].into(),
    };
    let transaction = TransactionId::Xa(xid);
    harness.call_ok(
        client,
        Command::Commit {
            transaction,
            one_phase: false,
        },
    );
    assert_eq!(
        (
            harness.durable_info("d").counts.pending,
            harness.stats(&prices()).acknowledged
        ),
        (2, 1)
    );
    harness.call_ok(client, unsubscribe("d"));
    assert!(harness.stats(&prices()).are_conserved());
}

#[test]
fn message_in_a_prepared_transaction_is_dropped_if_its_subscription_is_removed() {
    let mut harness = Harness::new();
    harness.create_offline_durable("c", "d");
    let sender = harness.connect();
    let xid = Xid {
        format: 1,
        global: vec![1].into(),
        branch: vec![2].into(),
    };
    let transaction = TransactionId::Xa(xid);
    harness.call_ok(
        sender,
        Command::Begin {
            transaction: transaction.clone(),
        },
    );
    harness.submit(
        sender,
        send(message(&prices(), 1), Some(transaction.clone())),
    );
    harness.call_ok(
        sender,
        Command::End {
            transaction: transaction.clone(),
        },
    );
    let vote = harness.call(
        sender,
        Command::Prepare {
            transaction: transaction.clone(),
        },
    );
    assert_eq!(vote, Ok(Confirmation::Prepared { must_commit: true }));

    let client = harness.connect_as(Some("c"));
    harness.call_ok(client, unsubscribe("d"));
    harness.call_ok(
        sender,
        Command::Commit {
            transaction,
            one_phase: false,
        },
    );
    assert_eq!(
        (
            harness.stats(&prices()).pending,
            harness.machine.memory_used()
        ),
        (0, 0)
    );
}
