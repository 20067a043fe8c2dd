//! Tests of the advisories that depend on timers and limits. The conformance suite covers the rest.

use std::time::Duration;

use corriere_broker::machine::Input;
use corriere_broker::{DestinationLimits, FullPolicy};
use corriere_core::advisory::{Advisory, AdvisoryTopic};
use corriere_core::provider::{AckKind, Command};
use corriere_core::{ProducerId, Timestamp};

use super::harness::*;
use super::limits::limited;

fn watch(harness: &mut Harness, family: AdvisoryTopic) -> Consumer {
    let connection = harness.connect();
    harness.consumer(connection, &family.of(&queue("orders")).unwrap(), window(9))
}

fn advisories(harness: &mut Harness, watcher: Consumer) -> Vec<Advisory> {
    harness
        .received(watcher)
        .iter()
        .map(|it| Advisory::from_message(&it.message).unwrap())
        .collect()
}

#[test]
fn slow_consumer_is_not_reported_again_until_it_has_caught_up() {
    let mut harness = Harness::new();
    let watcher = watch(&mut harness, AdvisoryTopic::SlowConsumer);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    let reports_per_second = |harness: &mut Harness| {
        [(); 3].map(|()| {
            harness.advance(Duration::from_secs(1));
            advisories(harness, watcher).len()
        })
    };
    harness.send(connection, message(&orders, 1));
    for number in 1..=2 {
        assert_eq!(
            reports_per_second(&mut harness),
            [0, 0, 0],
            "no message is waiting"
        );
        harness.send(connection, message(&orders, number + 1));
        assert_eq!(reports_per_second(&mut harness), [0, 1, 0]);
        harness.ack(consumer, number, number, AckKind::Standard);
    }
}

#[test]
fn advisory_for_a_full_destination_names_the_limit_that_was_reached() {
    for full_policy in [FullPolicy::Block, FullPolicy::Fail] {
        let limits = DestinationLimits {
            max_messages: Some(1),
            full_policy,
            ..Default::default()
        };
        let mut harness = Harness::with_config(limited(limits));
        let (watcher, connection) = (watch(&mut harness, AdvisoryTopic::Full), harness.connect());
        for number in 1..=3 {
            harness.send(connection, message(&queue("orders"), number));
        }
        let limit = "the policy's `max_messages` is reached (1)".into();
        assert_eq!(
            advisories(&mut harness, watcher),
            [Advisory::Full {
                destination: queue("orders"),
                limit
            }]
        );
    }
}

#[test]
fn consumer_closed_advisory_is_published_when_a_connection_is_lost() {
    let mut harness = Harness::new();
    let (watcher, connection) = (
        watch(&mut harness, AdvisoryTopic::Consumer),
        harness.connect(),
    );
    harness.consumer(connection, &queue("orders"), window(1));
    harness.consumer(connection, &queue("unwatched"), window(1));
    harness.step(Input::Disconnected { connection });
    let events = advisories(&mut harness, watcher);
    assert!(
        matches!(
            events[..],
            [Advisory::ConsumerOpened(_), Advisory::ConsumerClosed { .. }]
        ),
        "{events:?}"
    );
    assert_eq!(
        harness
            .machine
            .destinations()
            .iter()
            .filter(|it| it.is_topic())
            .count(),
        1
    );
}

#[test]
fn stalled_advisory_subscriber_may_miss_expiry_events_but_not_producer_events() {
    let mut harness = Harness::new();
    let families = [AdvisoryTopic::Expired, AdvisoryTopic::Producer];
    let [of_expiry, _] = families.map(|family| watch(&mut harness, family));
    let (connection, orders) = (harness.connect(), queue("orders"));
    let (session, producer) = (harness.session(connection), ProducerId(99));
    for number in 1..=10_100 {
        let mut expired = non_persistent(&orders, number);
        expired.headers_mut().expiration = Some(Timestamp(0));
        harness.send(connection, expired);
        let destination = Some(orders.clone());
        harness.call_ok(
            connection,
            Command::OpenProducer {
                producer,
                session,
                identity: "p".into(),
                destination,
            },
        );
        harness.call_ok(connection, Command::CloseProducer { producer });
        harness.clear_outcomes();
    }

    assert_eq!(
        families.map(|it| harness.stats(&it.of(&orders).unwrap()).pending),
        [10_000, 0]
    );
    let open: Vec<_> = harness
        .machine
        .consumers()
        .iter()
        .map(|it| it.connection)
        .collect();
    assert_eq!(open, [of_expiry.connection.0]);
}
