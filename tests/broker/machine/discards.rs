//! Tests that each dropped message is reported with its reason, and that nothing else is.

use std::time::Duration;

use corriere_broker::machine::AdminAction;
use corriere_broker::{BrokerConfig, DestinationPolicy, FullPolicy};
use corriere_core::provider::{AckKind, Cause, Command};
use corriere_core::{DeliveryMode, Destination, DestinationPattern, DiscardReason, Selector};

use super::durable::{prices, unsubscribe};
use super::harness::*;

impl Harness {
    /// Asserts that all discards since the last call have the given reason and destination, and add
    /// up to `count`.
    #[track_caller]
    fn expect_discards(&mut self, reason: DiscardReason, destination: &Destination, count: u64) {
        let discards = std::mem::take(&mut self.discards);
        assert!(
            discards
                .iter()
                .all(|it| it.reason == reason && it.destination == *destination),
            "{discards:?}"
        );
        assert_eq!(discards.iter().map(|it| it.count).sum::<u64>(), count);
    }
}

#[test]
fn replaced_or_deleted_durable_subscription_reports_its_backlog() {
    let mut harness = Harness::new();
    harness.create_offline_durable("billing", "audit");
    let connection = harness.connect_as(Some("billing"));
    harness.publish(connection, 1..=3);
    let (consumer, _) = harness.try_durable(connection, "audit", |subscribe| {
        subscribe.selector = Some(Selector::parse("JMSPriority > 0").unwrap());
    });
    assert_eq!(
        harness.discards[0]
            .subscription
            .as_ref()
            .map(|it| &*it.name),
        Some("audit")
    );
    harness.expect_discards(DiscardReason::SubscriptionReplaced, &prices(), 3);
    harness.close(consumer, 0);
    harness.publish(connection, 4..=5);
    harness.call_ok(connection, unsubscribe("audit"));
    harness.expect_discards(DiscardReason::SubscriptionDeleted, &prices(), 2);
}

#[test]
fn topic_message_is_reported_only_if_it_has_no_recipient() {
    let mut harness = Harness::new();
    let (connection, topic) = (
        harness.connect(),
        Destination::topic("VirtualTopic.a").unwrap(),
    );
    let publish_twice = |harness: &mut Harness, transaction| {
        harness.send(connection, message(&topic, 1));
        harness.begin(connection, transaction);
        harness.send_in(connection, transaction, message(&topic, 2));
        harness.commit(connection, transaction);
    };
    publish_twice(&mut harness, 1);
    harness.expect_discards(DiscardReason::NoSubscriber, &topic, 2);
    let pattern = Destination::topic("VirtualTopic.*").unwrap();
    let subscriber = harness.consumer(connection, &pattern, window(1));
    publish_twice(&mut harness, 2);
    harness.close(subscriber, 0);
    harness.expect_discards(DiscardReason::SubscriberClosed, &pattern, 2);
    harness.consumer(connection, &queue("Consumer.b.VirtualTopic.a"), window(1));
    publish_twice(&mut harness, 3);
    assert_eq!(harness.discards, []);
}

#[test]
fn each_way_to_drop_a_queue_message_reports_its_reason() {
    let mut policy = DestinationPolicy::new(DestinationPattern::queue("latest").unwrap());
    policy.last_value_key = Some("key".to_owned());
    (policy.limits.max_messages, policy.limits.full_policy) = (Some(2), FullPolicy::DropOldest);
    let mut harness = Harness::with_config(BrokerConfig {
        policies: vec![policy],
        dead_letter_non_persistent: Some(false),
        ..BrokerConfig::default()
    });
    let (connection, orders, latest) = (harness.connect(), queue("orders"), queue("latest"));

    let first = message(&orders, 1);
    harness.send(connection, first.clone());
    harness.send(connection, first);
    harness.expect_discards(DiscardReason::Duplicate, &orders, 1);
    harness.run_admin(&orders, AdminAction::Purge, |_| true);
    harness.expect_discards(DiscardReason::Purged, &orders, 1);

    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 2));
    harness.roll_back(connection, 1);
    harness.expect_discards(DiscardReason::RolledBack, &orders, 1);

    // The persistent message is dead-lettered instead.
    for mode in [DeliveryMode::Persistent, DeliveryMode::NonPersistent] {
        let mut message = with_expiration(&orders, 3, NOW.0 + 1);
        message.headers_mut().delivery_mode = mode;
        harness.send(connection, message);
    }
    harness.advance(Duration::from_secs(1));
    harness.expect_discards(DiscardReason::Expired, &orders, 1);

    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, non_persistent(&orders, 4));
    harness.ack(consumer, 1, 1, poison());
    harness.expect_discards(DiscardReason::Undeliverable, &orders, 1);

    for sequence in 1..=2 {
        let mut message = message(&latest, sequence);
        message.set_property("key", "a").unwrap();
        harness.send(connection, message);
    }
    harness.expect_discards(DiscardReason::Superseded, &latest, 1);
    for sequence in 3..=4 {
        harness.send(connection, message(&latest, sequence));
    }
    harness.expect_discards(DiscardReason::Evicted, &latest, 1);
    harness.call_ok(
        connection,
        Command::DeleteDestination {
            destination: latest.clone(),
        },
    );
    harness.expect_discards(DiscardReason::DestinationDeleted, &latest, 2);

    let replies = harness.temporary_queue(connection);
    harness.send(connection, message(&replies, 1));
    harness.begin(connection, 2);
    harness.send_in(connection, 2, message(&replies, 2));
    harness.call_ok(
        connection,
        Command::DeleteTemporary {
            destination: replies.clone(),
        },
    );
    harness.commit(connection, 2);
    harness.expect_discards(DiscardReason::TemporaryDeleted, &replies, 2);
}

#[test]
fn message_is_kept_if_the_name_of_its_dead_letter_queue_would_be_too_long() {
    let mut harness = Harness::new();
    let topic = Destination::topic(&format!(
        "DLQ.{}",
        "a".repeat(Destination::MAXIMUM_NAME_BYTES)
    ))
    .unwrap();
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &topic, window(1));
    harness.send(connection, message(&topic, 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(harness.pending(&queue("ActiveMQ.DLQ")), [1]);
}

#[test]
fn duplicates_that_a_java_client_suppresses_are_kept_apart_from_failures() {
    for (template, dlq) in [(None, "DLQ.orders"), (Some("failed"), "failed")] {
        let dead_letter_queue = template.map(str::to_owned);
        let mut harness = Harness::with_config(BrokerConfig {
            dead_letter_queue,
            ..BrokerConfig::default()
        });
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &orders, window(2));
        for sequence in 1..=2 {
            harness.send(connection, message(&orders, sequence));
        }
        let text = "java.lang.Throwable: Suppressing duplicate delivery on connection, consumer ID:a-1:1:1:1";
        harness.ack(
            consumer,
            1,
            1,
            AckKind::Poison {
                cause: Cause::failure(text),
            },
        );
        harness.ack(consumer, 2, 2, poison());
        harness.close_session(consumer);

        let duplicates = queue(&format!("{dlq}.suppressed-duplicates"));
        assert_eq!(
            [harness.pending(&duplicates), harness.pending(&queue(dlq))],
            [[1], [2]]
        );
        harness.run_admin(&queue(dlq), AdminAction::Retry, |_| true);
        assert_eq!(harness.pending(&orders), [2]);
        harness.run_admin(&duplicates, AdminAction::Retry, |_| true);
        assert_eq!(harness.pending(&orders), [2, 1]);
    }
}
