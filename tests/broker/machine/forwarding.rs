//! Tests of the configured routing: forwarding rules, virtual topics, declared destinations and
//! expiry queues.

use std::time::Duration;

use corriere_broker::machine::{AdminAction, Input};
use corriere_broker::{BrokerConfig, DestinationPolicy, ForwardRule, FullPolicy};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Command, Confirmation};
use corriere_core::virtual_topics::VirtualTopics;
use corriere_core::{
    Destination, DestinationPattern, DiscardReason, Message, Selector, SessionId, SubscriptionId,
};

use super::harness::*;

fn named(name: &str) -> Destination {
    name.parse().unwrap()
}

fn rule(from: &str, to: &[&str], selector: Option<&str>, is_forward_only: bool) -> ForwardRule {
    let pattern = match from.strip_prefix("topic://") {
        Some(topic) => DestinationPattern::topic(topic),
        None => DestinationPattern::queue(from),
    };
    ForwardRule {
        name: from.to_owned(),
        from: pattern.unwrap(),
        to: to.iter().copied().map(named).collect(),
        selector: selector.map(|it| Selector::parse(it).unwrap()),
        is_forward_only,
    }
}

fn forwarding(forwards: Vec<ForwardRule>) -> BrokerConfig {
    BrokerConfig {
        forwards,
        ..BrokerConfig::default()
    }
}

fn start(config: BrokerConfig) -> Harness {
    config.validate().unwrap();
    Harness::with_config(config)
}

fn policy_for(queues: &str) -> DestinationPolicy {
    DestinationPolicy::new(DestinationPattern::queue(queues).unwrap())
}

fn colored(to: &str, sequence: u64, color: &str) -> Message {
    let mut message = message(&named(to), sequence);
    message.set_property("color", color).unwrap();
    message
}

#[test]
fn message_follows_every_matching_rule_and_stays_in_its_source_if_none_matches() {
    let mut harness = start(forwarding(vec![
        rule(
            "in.*",
            &["red", "topic://warm"],
            Some("color = 'red'"),
            true,
        ),
        rule("in.*", &["all"], Some("color <> 'grey'"), true),
        rule("topic://warm", &["all"], None, false),
    ]));
    let connection = harness.connect();
    let subscriber = harness.consumer(connection, &named("topic://warm"), window(10));
    for (sequence, color) in (1..).zip(["red", "blue", "grey"]) {
        harness.send(connection, colored("in.a", sequence, color));
    }

    let pending = ["red", "all", "in.a"].map(|name| harness.pending(&queue(name)));
    assert_eq!(pending, [vec![1], vec![1, 2], vec![3]]);
    assert_eq!(harness.appended(), [1, 2, 3]);
    let received = harness.received(subscriber);
    assert_eq!(sequences(&received), [1]);
    assert_eq!(
        received[0].message.headers().destination,
        Some(named("topic://warm"))
    );
    assert_eq!(
        received[0].message.previous_destination(),
        Some(queue("in.a"))
    );
    assert_eq!(harness.discards, []);
}

#[test]
fn full_target_affects_only_the_messages_that_its_rule_selects() {
    for full_policy in [FullPolicy::Block, FullPolicy::Fail] {
        let mut policy = policy_for("red");
        (policy.limits.max_messages, policy.limits.full_policy) = (Some(1), full_policy);
        let rules = vec![rule("in", &["red"], Some("color = 'red'"), false)];
        let mut harness = start(BrokerConfig {
            policies: vec![policy],
            ..forwarding(rules)
        });
        let connection = harness.connect();
        let sends = [(1, "red"), (2, "blue"), (3, "red")]
            .map(|(sequence, color)| harness.send(connection, colored("in", sequence, color)));
        assert_eq!(
            sends.map(|it| harness.outcome(it) == Some(&Ok(Confirmation::Done))),
            [true, true, false]
        );
        assert_eq!(harness.pending(&queue("in")), [1, 2]);
    }
}

#[test]
fn mirror_copies_a_message_once_even_if_it_is_retried() {
    let mut harness = start(forwarding(vec![rule(
        ">",
        &["topic://VirtualTopic.Mirror.{name}"],
        None,
        false,
    )]));
    let (connection, tap) = (
        harness.connect(),
        queue("Consumer.tap.VirtualTopic.Mirror.orders"),
    );
    harness.consumer(
        connection,
        &queue("Consumer.tap.VirtualTopic.Mirror.>"),
        window(10),
    );
    let consumer = harness.consumer(connection, &queue("orders"), window(1));
    harness.send(connection, message(&queue("orders"), 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(
        harness
            .run_admin(&queue("DLQ.orders"), AdminAction::Retry, |_| true)
            .done,
        1
    );
    assert_eq!(sequences(&harness.received(consumer)), [1, 1]);
    assert_eq!(harness.pending(&tap), [1]);
    assert_eq!(harness.stats(&queue("Consumer.>")).pending, 1);

    let too_long = queue(&"q".repeat(Destination::MAXIMUM_NAME_BYTES));
    let error = harness
        .call(connection, send(message(&too_long, 2), None))
        .unwrap_err();
    assert!(
        error.to_string().contains("too long or reserved"),
        "{error}"
    );
}

#[test]
fn forwarding_cycles_are_rejected() {
    for (rules, route) in [
        (
            vec![rule(">", &["audit"], None, false)],
            "queue://audit -> queue://audit",
        ),
        (
            vec![
                rule("a", &["topic://b"], Some("x = 1"), true),
                rule("topic://b", &["a"], None, true),
            ],
            "queue://a -> topic://b -> queue://a",
        ),
        (
            vec![rule(
                "Consumer.g.>",
                &["topic://VirtualTopic.t"],
                None,
                true,
            )],
            "queue://Consumer.*.VirtualTopic.t -> topic://VirtualTopic.t",
        ),
    ] {
        let error = forwarding(rules).validate().unwrap_err();
        assert!(error.reason.ends_with(route), "{error}");
    }
}

#[test]
fn selector_aware_queue_collects_for_a_consumer_that_is_away() {
    let topics = DestinationPattern::topic("events.>").unwrap();
    let names = VirtualTopics {
        topics,
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: true,
    };
    let mut harness = start(BrokerConfig {
        virtual_topics: vec![names],
        ..BrokerConfig::default()
    });
    let (connection, group) = (harness.connect(), queue("Sub.g.events.a"));
    let [away, _] = ["color = 'red'", "color = 'blue'"].map(|selector| {
        harness.custom_consumer(connection, &group, window(10), |it| {
            it.selector = Some(Selector::parse(selector).unwrap());
        })
    });
    harness.close(away, 0);
    for (sequence, color) in (1..).zip(["red", "blue", "grey"]) {
        harness.send(connection, colored("topic://events.a", sequence, color));
    }

    assert_eq!(harness.pending(&group), [1, 2]);
    let unselected = harness
        .discards
        .iter()
        .filter(|it| it.reason == DiscardReason::Unselected);
    assert_eq!(
        unselected
            .map(|it| (&it.destination, it.count))
            .collect::<Vec<_>>(),
        [(&group, 1)]
    );
}

#[test]
fn wildcard_consumer_of_many_selector_aware_queues_is_confirmed_once_its_selector_is_stored() {
    let topics = DestinationPattern::topic("events.>").unwrap();
    let names = VirtualTopics {
        topics,
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: true,
    };
    let mut harness = start(BrokerConfig {
        virtual_topics: vec![names],
        ..BrokerConfig::default()
    });
    harness.checks_counters = false;
    let connection = harness.connect();
    for n in 1..=2_000 {
        harness.send(
            connection,
            non_persistent(&queue(&format!("Sub.g.events.{n}")), n),
        );
    }

    harness.store_paused = true;
    let mut open = subscribe(
        SessionId(1),
        SubscriptionId(1_000),
        &queue("Sub.g.>"),
        window(10),
    );
    open.selector = Some(Selector::parse("color = 'red'").unwrap());
    let request = harness.submit(connection, Command::OpenSubscription(Box::new(open)));
    harness.finish_postponed();
    assert!(!harness.pending_batches.is_empty());

    while !harness.pending_batches.is_empty() {
        assert!(harness.outcome(request).is_none());
        harness.complete_batch(Ok(()));
    }
    assert!(matches!(
        harness.outcome(request),
        Some(Ok(Confirmation::Done))
    ));
}

#[test]
fn wildcard_consumer_creates_the_queues_of_virtual_topics_with_configured_names() {
    let topics = DestinationPattern::topic("events.>").unwrap();
    let names = VirtualTopics {
        topics,
        prefix: "Sub.*.".to_owned(),
        is_selector_aware: false,
    };
    let mut harness = start(BrokerConfig {
        virtual_topics: vec![names],
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("Sub.g.>"), window(10));
    harness.send(connection, message(&named("topic://events.a"), 1));
    harness.send(connection, message(&named("topic://other"), 2));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    assert_eq!(harness.pending(&queue("Sub.g.events.a")), [1]);
}

#[test]
fn without_auto_create_clients_can_use_only_declared_and_broker_destinations() {
    let destinations = vec![queue("orders"), queue("replies.>")];
    let mut harness = start(BrokerConfig {
        destinations,
        auto_create: false,
        ..BrokerConfig::default()
    });
    harness.step(Input::StartCleanup);
    harness.advance(Duration::from_secs(3_600));
    assert_eq!(harness.machine.destinations(), [queue("orders")]);

    let connection = harness.connect();
    let temporary = harness.temporary_queue(connection);
    for to in [queue("orders"), queue("replies.a"), temporary] {
        harness.call_ok(connection, send(message(&to, 1), None));
    }

    for name in ["DLQ.orders", "topic://ActiveMQ.Advisory.Connection"] {
        harness.consumer(connection, &named(name), window(10));
    }
    let subscription = subscribe(SessionId(1), SubscriptionId(99), &queue("ordrs"), window(1));
    for command in [
        send(message(&queue("orders,ordrs"), 2), None),
        send(message(&named("topic://orders"), 3), None),
        Command::OpenSubscription(Box::new(subscription)),
    ] {
        let error = harness.call(connection, command).unwrap_err();
        assert!(error.to_string().contains("broker.auto_create"), "{error}");
    }

    let error = harness.call(
        connection,
        Command::DeleteDestination {
            destination: queue("orders"),
        },
    );
    assert!(error.unwrap_err().to_string().contains("declared"));
    assert_eq!(
        (
            harness.pending(&queue("orders")),
            harness.machine.stats(&queue("ordrs"))
        ),
        (vec![1], None)
    );
}

#[test]
fn expired_and_failed_messages_go_to_separate_queues() {
    let policy = DestinationPolicy {
        expiry_queue: Some("expired.{name}".to_owned()),
        ..policy_for(">")
    };
    let (policies, destinations) = (vec![policy], vec![queue("orders")]);
    let mut harness = start(BrokerConfig {
        policies,
        destinations,
        auto_create: false,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    harness.send(connection, with_expiration(&queue("orders"), 1, NOW.0 + 10));
    harness.send(connection, message(&queue("orders"), 2));
    harness.advance(Duration::from_secs(1));
    let consumer = harness.consumer(connection, &queue("orders"), window(1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(
        ["expired.orders", "DLQ.orders"].map(|name| harness.pending(&queue(name))),
        [[1], [2]]
    );
}
