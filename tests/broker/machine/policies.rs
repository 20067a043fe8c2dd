//! Tests the precedence of destination policies. The most specific policy overrides the broker
//! configuration, and a consumer's own settings override both.

use std::time::Duration;

use corriere_broker::machine::Input;
use corriere_broker::{BrokerConfig, DeadLetterStrategy, DestinationPolicy};
use corriere_core::provider::{Command, Confirmation, Credit, Event};
use corriere_core::{Destination, DestinationPattern, RedeliveryOverrides, SubscriptionId};

use super::harness::*;

const SECOND: Duration = Duration::from_secs(1);

fn policy_for(queues: &str) -> DestinationPolicy {
    DestinationPolicy::new(DestinationPattern::queue(queues).unwrap())
}

fn max_redeliveries(queues: &str, maximum: u32) -> DestinationPolicy {
    let redelivery = RedeliveryOverrides::default().with_maximum_redeliveries(Some(maximum));
    DestinationPolicy {
        redelivery,
        ..policy_for(queues)
    }
}

fn with_policies(policies: impl IntoIterator<Item = DestinationPolicy>) -> Harness {
    let policies = policies.into_iter().collect();
    Harness::with_config(BrokerConfig {
        redelivery: policy(),
        policies,
        dead_letter_non_persistent: Some(false),
        ..BrokerConfig::default()
    })
}

/// Returns how many times a failing message is delivered before it is dead-lettered.
/// `consumer_override` is the consumer's own `maximum_redeliveries` setting, if any.
fn count_deliveries(
    harness: &mut Harness,
    destination: &Destination,
    consumer_override: Option<u32>,
) -> u32 {
    let connection = harness.connect();
    let consumer_override =
        consumer_override.map(|maximum| policy().with_maximum_redeliveries(Some(maximum)));
    let consumer = harness.consumer_with(connection, destination, window(1), consumer_override);
    harness.send(connection, message(destination, 1));
    let mut count = 0;
    while let Some(dispatch) = harness.received(consumer).pop() {
        count += 1;
        harness.ack(consumer, dispatch.number, dispatch.number, failed());
        harness.advance(SECOND);
    }
    count
}

#[test]
fn max_redeliveries_is_taken_from_the_consumer_then_the_policy_then_the_broker() {
    let mut harness = with_policies([
        max_redeliveries("orders.>", 4),
        max_redeliveries("orders.eu", 0),
        max_redeliveries("*.us", 5),
    ]);
    for (name, consumer_override, expected) in [
        ("returns", None, 3),
        ("orders", None, 5),
        ("orders.us", None, 5),
        ("orders.eu", None, 1),
        ("returns.us", None, 6),
        ("orders.eu.de", Some(1), 2),
    ] {
        assert_eq!(
            count_deliveries(&mut harness, &queue(name), consumer_override),
            expected,
            "{name}"
        );
    }

    let topic = Destination::topic("orders.eu").unwrap();
    assert_eq!(
        count_deliveries(&mut harness, &topic, None),
        3,
        "queue policies should not apply to topics"
    );
}

#[test]
fn unset_policy_fields_fall_back_to_broker_config() {
    let mut slow_retry = policy_for("orders");
    slow_retry.redelivery.initial_delay = Some(SECOND * 5);
    let mut harness = with_policies([slow_retry]);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    for delay in [SECOND * 5, SECOND] {
        let dispatch = harness.received(consumer).remove(0);
        harness.ack(consumer, dispatch.number, dispatch.number, failed());
        harness.advance(delay - Duration::from_millis(1));
        assert!(harness.received(consumer).is_empty());
        harness.advance(Duration::from_millis(1));
    }
    assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 3)]);
}

#[test]
fn destination_policy_overrides_the_dead_letter_strategy() {
    let shared = DestinationPolicy {
        dead_letter_strategy: Some(DeadLetterStrategy::Shared),
        dead_letter_non_persistent: Some(true),
        ..max_redeliveries("shared", 0)
    };
    let discarded = DestinationPolicy {
        dead_letter_strategy: Some(DeadLetterStrategy::Discard),
        ..max_redeliveries("discarded", 0)
    };
    let mut harness = with_policies([
        shared,
        discarded,
        max_redeliveries("ActiveMQ.DLQ", 0),
        max_redeliveries("own", 0),
    ]);
    for name in ["shared", "discarded", "own"] {
        let (connection, from) = (harness.connect(), queue(name));
        let consumer = harness.consumer(connection, &from, window(5));
        harness.send(connection, message(&from, 1));
        harness.send(connection, non_persistent(&from, 2));
        for dispatch in harness.received(consumer) {
            harness.ack(consumer, dispatch.number, dispatch.number, poison());
        }
    }

    let pending = |harness: &Harness, name: &str| harness.stats(&queue(name)).pending;
    assert_eq!(
        (
            pending(&harness, "ActiveMQ.DLQ"),
            pending(&harness, "DLQ.own")
        ),
        (2, 1)
    );
    assert_eq!(
        (
            harness.stats(&queue("discarded")).discarded,
            pending(&harness, "DLQ.discarded")
        ),
        (2, 0)
    );

    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("ActiveMQ.DLQ"), window(5));
    harness.received(consumer);
    harness.ack(consumer, 1, 1, failed());
    assert_eq!(pending(&harness, "ActiveMQ.DLQ"), 2);
}

/// Opens a consumer whose prefetch size is chosen by the broker.
fn default_consumer(harness: &mut Harness, destination: &Destination, credit: Credit) -> Consumer {
    let connection = harness.connect();
    let session = harness.session(connection);
    let subscription = SubscriptionId(7);
    let mut request = subscribe(session, subscription, destination, credit);
    request.is_default_credit = true;
    harness.call_ok(connection, Command::OpenSubscription(Box::new(request)));
    Consumer {
        connection,
        session,
        subscription,
    }
}

fn prefetch_changes(harness: &mut Harness) -> Vec<u32> {
    let events = std::mem::take(&mut harness.events).into_iter();
    events
        .map(|(_, event)| match event {
            Event::PrefetchChanged { prefetch, .. } => prefetch,
            other => panic!("{other:?}"),
        })
        .collect()
}

#[test]
fn prefetch_from_a_policy_applies_only_to_consumers_without_an_explicit_prefetch() {
    let mut harness = with_policies([DestinationPolicy {
        prefetch: Some(3),
        ..policy_for("orders")
    }]);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }

    let custom = harness.consumer(connection, &orders, window(1));
    assert_eq!(harness.received(custom).len(), 1);
    assert_eq!(prefetch_changes(&mut harness), [0; 0]);
    // If the prefetch extension is limited, the limit becomes half the new prefetch, rounded up.
    for (extension, extra) in [(Some(50), 2), (Some(0), 0), (None, 3)] {
        let consumer = default_consumer(
            &mut harness,
            &orders,
            Credit::Window {
                prefetch: 100,
                extension,
            },
        );
        assert_eq!(prefetch_changes(&mut harness), [3]);
        assert_eq!(harness.received(consumer).len(), 3);
        harness.mark_delivered(consumer, 3);
        assert_eq!(harness.received(consumer).len(), extra, "{extension:?}");
        harness.close_session(consumer);
    }

    // No event is sent if the prefetch does not change.
    let consumer = default_consumer(
        &mut harness,
        &orders,
        Credit::Window {
            prefetch: 3,
            extension: Some(2),
        },
    );
    assert_eq!(
        (
            prefetch_changes(&mut harness).len(),
            harness.received(consumer).len()
        ),
        (0, 3)
    );

    let explicit = default_consumer(&mut harness, &orders, Credit::Explicit);
    assert_eq!(
        (
            prefetch_changes(&mut harness).len(),
            harness.received(explicit).len()
        ),
        (0, 0)
    );
}

#[test]
fn prefetch_set_by_an_admin_applies_only_to_consumers_without_an_explicit_prefetch() {
    let mut harness = with_policies([]);
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }

    let credit = Credit::Window {
        prefetch: 2,
        extension: Some(1),
    };
    let consumer = default_consumer(&mut harness, &orders, credit);
    let custom = harness.consumer(connection, &orders, credit);
    let changed = default_consumer(&mut harness, &orders, credit);
    let subscription = changed.subscription;
    let command = Command::SetPrefetch {
        subscription,
        prefetch: 4,
        extension: Some(2),
    };
    assert_eq!(
        harness.call(changed.connection, command),
        Ok(Confirmation::Done)
    );

    for consumer in [consumer, custom, changed] {
        harness.received(consumer);
    }
    harness.step(Input::SetPrefetch {
        queue: orders.clone(),
        prefetch: 5,
    });
    assert_eq!(
        prefetch_changes(&mut harness),
        [5],
        "only the consumer with the default prefetch should change"
    );
    assert_eq!(harness.received(consumer).len(), 3);
    assert!(harness.received(custom).is_empty() && harness.received(changed).is_empty());

    // Lowering the prefetch does not requeue dispatched messages. The new value also applies to
    // consumers opened later.
    harness.step(Input::SetPrefetch {
        queue: orders.clone(),
        prefetch: 0,
    });
    assert_eq!(prefetch_changes(&mut harness), [1]);

    harness.ack(consumer, 1, 4, corriere_core::provider::AckKind::Standard);
    assert!(harness.received(consumer).is_empty());
    let later = default_consumer(&mut harness, &orders, credit);
    assert_eq!(
        (
            prefetch_changes(&mut harness),
            harness.received(later).len()
        ),
        (vec![1], 1)
    );
}
