//! Tests of wildcards, composite destinations, virtual topics and retained messages.

use std::time::Duration;

use corriere_broker::machine::{AdminAction, AdminRequest, Input, RequestId};
use corriere_broker::{BrokerConfig, DestinationLimits, DestinationPolicy, FullPolicy};
use corriere_broker_store::StoreError;
use corriere_core::provider::{AckKind, Command, Confirmation, Credit, SubscriptionKind};
use corriere_core::{
    DeliveryMode, Destination, DestinationPattern, Message, Schedule, SubscriptionId, TransactionId,
};

use super::harness::*;

fn topic(name: &str) -> Destination {
    Destination::topic(name).unwrap()
}

fn limited(pattern: &Destination, limits: DestinationLimits) -> BrokerConfig {
    let parse = if pattern.is_topic() {
        DestinationPattern::topic
    } else {
        DestinationPattern::queue
    };
    let policy = DestinationPolicy {
        limits,
        ..DestinationPolicy::new(parse(pattern.name()).unwrap())
    };
    BrokerConfig {
        policies: vec![policy],
        ..BrokerConfig::default()
    }
}

#[test]
fn wildcard_consumer_receives_from_its_queues_in_round_robin_order() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("q.*,q.a"), window(1));
    for (sequence, name) in (1..).zip(["q.a", "q.a", "q.a", "q.b", "q.b", "q.c"]) {
        harness.send(connection, message(&queue(name), sequence));
    }
    for (number, expected) in (1..).zip([1, 4, 6, 2, 5, 3]) {
        assert_eq!(sequences(&harness.received(consumer)), [expected]);
        harness.ack(consumer, number, number, AckKind::Standard);
    }
    harness.close(consumer, 6);
    harness.send(connection, message(&queue("q.d"), 7));
    assert_eq!(harness.stats(&queue("q.d")).in_flight, 0);
}

#[test]
fn work_per_message_of_a_wildcard_consumer_does_not_grow_with_its_queues() {
    const MESSAGES: u64 = 600;
    let passes = |queues: u64, credit: Credit| {
        let mut harness = Harness::new();
        let connection = harness.connect();
        for sequence in 0..MESSAGES {
            harness.send(
                connection,
                message(&queue(&format!("tenant.{}", sequence % queues)), sequence),
            );
        }
        let before = harness.machine.dispatch_passes();
        let consumer = harness.consumer(connection, &queue("tenant.>"), credit);
        for number in 1..=MESSAGES {
            if credit == Credit::Explicit {
                harness.grant(consumer, 1);
            }
            harness.mark_delivered(consumer, number);
            harness.ack(consumer, number, number, AckKind::Standard);
        }
        assert_eq!(harness.stats(&queue("tenant.>")).acknowledged, MESSAGES);
        harness.machine.dispatch_passes() - before
    };
    for credit in [
        window(1),
        window(50),
        Credit::Window {
            prefetch: 1,
            extension: Some(1),
        },
        Credit::Explicit,
    ] {
        let (few, many) = (passes(10, credit), passes(100, credit));
        assert!(
            many <= 2 * few,
            "{credit:?}: {few} passes over 10 queues, {many} over 100"
        );
    }
}

#[test]
fn wildcard_consumer_receives_a_message_that_was_paged_out_while_it_had_no_credit() {
    let limits = DestinationLimits {
        memory_limit: Some(2),
        ..DestinationLimits::default()
    };
    let mut harness = Harness::with_paging(limited(&queue("q.cold"), limits));
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("q.*"), window(1));
    for (number, name) in (1..).zip(["q.cold", "q.hot"]) {
        harness.send(connection, message(&queue(name), number));
        harness.complete_loads();
        if number == 1 {
            harness.ack(consumer, 1, 1, AckKind::Standard);
        }
    }

    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&queue("q.cold"), 3));
    harness.commit(connection, 1);
    harness.complete_loads();
    harness.ack(consumer, 2, 2, AckKind::Standard);
    harness.complete_loads();
    assert_eq!(sequences(&harness.received(consumer)), [1, 2, 3]);
}

#[test]
fn wildcard_consumer_does_not_starve_a_paged_out_queue() {
    let limits = DestinationLimits {
        memory_limit: Some(600),
        ..DestinationLimits::default()
    };
    let mut harness = Harness::with_paging(limited(&queue("q.cold"), limits));
    let connection = harness.connect();
    (1..=10).for_each(|sequence| _ = harness.send(connection, message(&queue("q.hot"), sequence)));
    (11..=13)
        .for_each(|sequence| _ = harness.send(connection, message(&queue("q.cold"), sequence)));
    let consumer = harness.consumer(connection, &queue("q.*"), window(1));
    let mut loads = 0;
    for number in 1..=10 {
        loads += harness.complete_loads();
        harness.ack(consumer, number, number, AckKind::Standard);
    }
    assert!(loads > 0);
    assert_eq!(harness.stats(&queue("q.cold")).acknowledged, 3);
}

#[test]
fn wildcard_consumer_applies_the_redelivery_policy_of_each_queue() {
    let mut config = limited(&queue("q.strict"), DestinationLimits::default());
    config.policies[0].redelivery.maximum_redeliveries = Some(Some(0));
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("q.*"), window(10));
    harness.send(connection, message(&queue("q.strict"), 1));
    harness.send(connection, message(&queue("q.lenient"), 2));
    harness.ack(consumer, 1, 2, failed());
    harness.advance(Duration::from_secs(60));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 1), (2, 1), (2, 2)]
    );
    assert_eq!(harness.pending(&queue("DLQ.q.strict")), [1]);
}

#[test]
fn wildcard_subscriber_sends_a_poison_message_to_the_dlq_of_the_original_topic() {
    let mut harness = Harness::new();
    let (connection, gold, dead) = (
        harness.connect(),
        topic("prices.gold"),
        queue("DLQ.topic.prices.gold"),
    );
    let consumer = harness.consumer(connection, &topic("prices.*,prices.>"), window(10));
    harness.send(connection, message(&gold, 1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(
        harness
            .run_admin(&dead, AdminAction::Move(gold.clone()), |_| true)
            .done,
        1
    );
    assert_eq!(sequences(&harness.received(consumer)), [1, 1]);

    harness.close_session(consumer);
    assert_eq!(
        (
            harness.machine.destinations(),
            harness.machine.memory_used()
        ),
        (vec![dead, gold], 0)
    );
}

#[test]
fn retried_send_to_a_composite_destination_reaches_each_queue_exactly_once() {
    let mut harness = Harness::new();
    let (connection, sent) = (
        harness.connect(),
        message(&topic("t,queue://a,queue://b"), 1),
    );
    harness.store_paused = true;
    let request = harness.send(connection, sent.clone());
    harness.complete_batch(Err(StoreError::Full {
        reason: "disk".into(),
    }));
    assert_eq!(
        (harness.outcome(request), harness.machine.memory_used()),
        (None, 0)
    );

    harness.store_paused = false;
    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    harness.send(connection, sent);
    assert_eq!(
        [harness.pending(&queue("a")), harness.pending(&queue("b"))],
        [[1], [1]]
    );
}

#[test]
fn send_to_a_virtual_topic_blocks_or_fails_if_one_consumer_queue_is_full() {
    let (full, other) = (
        queue("Consumer.full.VirtualTopic.t"),
        queue("Consumer.other.VirtualTopic.t"),
    );
    for full_policy in [FullPolicy::Block, FullPolicy::Fail] {
        let limits = DestinationLimits {
            max_messages: Some(1),
            full_policy,
            ..DestinationLimits::default()
        };
        let mut harness = Harness::with_config(limited(&full, limits));
        let connection = harness.connect();
        let [consumer, _] = [&full, &other].map(|it| harness.consumer(connection, it, window(1)));
        let [_, second] =
            [1, 2].map(|it| harness.send(connection, message(&topic("VirtualTopic.t"), it)));
        assert_eq!(harness.pending(&other), [1]);
        harness.ack(consumer, 1, 1, AckKind::Standard);
        let outcome = harness.outcome(second).cloned().unwrap();
        if full_policy == FullPolicy::Block {
            assert_eq!(
                (outcome, harness.pending(&other)),
                (Ok(Confirmation::Done), vec![1, 2])
            );
        } else {
            assert!(outcome.unwrap_err().to_string().contains(full.name()));
        }
    }
}

#[test]
fn drop_oldest_policy_applies_to_each_queue_of_a_composite_destination() {
    let full_policy = FullPolicy::DropOldest;
    let limits = DestinationLimits {
        memory_limit: Some(1),
        full_policy,
        ..DestinationLimits::default()
    };
    let mut harness = Harness::with_config(limited(&queue(">"), limits));
    let connection = harness.connect();
    (1..=3)
        .for_each(|sequence| _ = harness.send(connection, non_persistent(&queue("a,b"), sequence)));
    assert_eq!(
        [harness.pending(&queue("a")), harness.pending(&queue("b"))],
        [[3], [3]]
    );
}

#[test]
fn drop_oldest_policy_frees_a_shared_body_only_if_every_recipient_drops_it() {
    let limits = DestinationLimits {
        full_policy: FullPolicy::DropOldest,
        ..DestinationLimits::default()
    };
    let memory_limit = 10_000;
    for (pattern, all_drop) in [(">", true), ("c", false)] {
        let mut harness = Harness::with_config(BrokerConfig {
            memory_limit,
            ..limited(&queue(pattern), limits)
        });
        let connection = harness.connect();
        (1..=100).for_each(|sequence| {
            _ = harness.send(connection, non_persistent(&queue("a,b,c"), sequence));
        });
        let [a, b, c] = ["a", "b", "c"].map(|name| harness.pending(&queue(name)));
        // Dropping one recipient's copy frees its headers, which can be enough for the next
        // message.
        for other in [a, b] {
            assert!(
                other.len().abs_diff(c.len()) <= usize::from(all_drop),
                "{other:?} and {c:?}"
            );
            assert_eq!(other.last(), c.last());
        }
        assert_eq!((c.contains(&1), c.contains(&100)), (!all_drop, all_drop));
        assert!(
            harness.machine.memory_used() < memory_limit + 1_000,
            "{}",
            harness.machine.memory_used()
        );
    }
}

#[test]
fn virtual_topic_queue_collects_messages_until_it_is_deleted() {
    let mut harness = Harness::new();
    harness.step(Input::StartCleanup);
    let (connection, billing) = (harness.connect(), queue("Consumer.billing.VirtualTopic.t"));
    let consumer = harness.consumer(connection, &billing, window(1));
    harness.close(consumer, 0);
    harness.advance(Duration::from_secs(3_600));
    harness.send(connection, message(&topic("VirtualTopic.t"), 1));
    assert_eq!(harness.pending(&billing), [1]);
    harness.call_ok(
        connection,
        Command::DeleteDestination {
            destination: billing.clone(),
        },
    );
    harness.send(connection, message(&topic("VirtualTopic.t"), 2));
    assert_eq!(harness.machine.stats(&billing), None);
}

#[test]
fn retroactive_subscription_starts_with_the_retained_messages_of_each_topic() {
    let limits = DestinationLimits {
        retained_messages: 2,
        ..DestinationLimits::default()
    };
    let mut harness = Harness::with_config(limited(&topic("t.>"), limits));
    let connection = harness.connect();
    for (sequence, name) in (1..).zip(["t.a", "t.a", "t.b", "t.a", "other"]) {
        harness.send(connection, message(&topic(name), sequence));
    }

    harness.send(connection, with_expiration(&topic("t.c"), 6, NOW.0 + 1));
    harness.advance(Duration::from_secs(1));
    for (kind, is_retroactive, expected) in [
        (SubscriptionKind::Unnamed, false, &[][..]),
        (SubscriptionKind::Unnamed, true, &[2, 3, 4]),
        (
            SubscriptionKind::SharedDurable("s".into()),
            true,
            &[2, 3, 4],
        ),
        (SubscriptionKind::SharedDurable("s".into()), true, &[]),
    ] {
        let consumer = harness.custom_consumer(connection, &topic(">"), window(10), |it| {
            (it.kind, it.is_retroactive) = (kind, is_retroactive);
        });
        assert_eq!(sequences(&harness.received(consumer)), expected);
    }
    assert_eq!(harness.stats(&topic(">")).enqueued, 6);
}

#[test]
fn oldest_retained_messages_are_dropped_when_they_use_too_much_memory() {
    let limits = DestinationLimits {
        retained_messages: 100,
        ..DestinationLimits::default()
    };
    let memory_limit = 8 * 2 * message(&topic("t"), 1).size() as u64;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..limited(&topic("t"), limits)
    });
    let connection = harness.connect();
    (1..=5).for_each(|sequence| _ = harness.send(connection, message(&topic("t"), sequence)));
    let consumer = harness.custom_consumer(connection, &topic("t"), window(10), |it| {
        it.is_retroactive = true;
    });
    assert_eq!(
        (
            sequences(&harness.received(consumer)),
            harness.warnings.len()
        ),
        (vec![4, 5], 1)
    );
}

#[test]
fn retroactive_subscription_is_refused_while_the_messages_of_a_policy_do_not_fit() {
    let limits = DestinationLimits {
        retained_messages: 1,
        ..DestinationLimits::default()
    };
    let memory_limit = 8 * message(&topic("t"), 1).size() as u64;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..limited(&topic("t"), limits)
    });
    let (idle, late) = (harness.connect(), harness.connect());
    harness.send(late, message(&topic("t"), 1));
    for _ in 0..16 {
        harness.custom_consumer(idle, &topic("t"), Credit::Explicit, |it| {
            it.is_retroactive = true;
        });
    }
    let durable = SubscriptionKind::SharedDurable("s".into());
    for kind in [SubscriptionKind::Unnamed, durable.clone()] {
        let mut request = subscribe(
            harness.session(late),
            SubscriptionId(1_000),
            &topic("t"),
            window(1),
        );
        (request.kind, request.is_retroactive) = (kind, true);
        let error = harness
            .call(late, Command::OpenSubscription(Box::new(request)))
            .unwrap_err();
        assert!(
            error.to_string().contains("`broker.memory_limit`"),
            "{error}"
        );
    }

    harness.step(Input::Disconnected { connection: idle });
    harness.finish_postponed();
    let consumer = harness.custom_consumer(late, &topic("t"), window(1), |it| {
        (it.kind, it.is_retroactive) = (durable, true);
    });
    assert_eq!(sequences(&harness.received(consumer)), [1]);
}

#[test]
fn failure_to_store_a_shared_subscription_closes_all_of_its_consumers() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.store_paused = true;
    for _ in 0..2 {
        harness.custom_consumer(connection, &topic("t.*"), Credit::Explicit, |it| {
            it.kind = SubscriptionKind::SharedDurable("s".into());
        });
    }
    harness.complete_batch(Err(StoreError::Full {
        reason: "disk".into(),
    }));
    assert_eq!(
        (
            harness.machine.consumers().len(),
            harness.machine.destinations()
        ),
        (0, vec![])
    );
}

#[test]
fn wildcard_subscription_keeps_the_last_value_of_each_topic() {
    let mut config = limited(&topic("prices.>"), DestinationLimits::default());
    config.policies[0].last_value_key = Some("symbol".to_owned());
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &topic("prices.*"), Credit::Explicit);
    for (sequence, name) in (1..).zip(["prices.bid", "prices.ask", "prices.bid"]) {
        let mut price = message(&topic(name), sequence);
        price.set_property("symbol", "gold").unwrap();
        harness.send(connection, price);
    }
    harness.grant(consumer, 3);
    assert_eq!(sequences(&harness.received(consumer)), [2, 3]);
}

#[test]
fn scheduled_messages_reach_a_composite_destination_even_if_the_store_is_full() {
    let mut harness = Harness::new();
    let (connection, both, second) = (harness.connect(), queue("a,b"), Duration::from_secs(1));
    let consumer = harness.consumer(connection, &both, window(10));
    for sequence in 1..=3 {
        let mut large = Message::from_text("x".repeat(1024 * 1024));
        large
            .headers_mut()
            .clone_from(message(&both, sequence).headers());
        Schedule::after(second).apply_to(&mut large);
        harness.send(connection, large);
    }

    harness.step(Input::StoreFull {
        reason: "disk".into(),
    });
    harness.advance(second);
    assert_eq!(
        [
            harness.stats(&queue("a")).moved_in,
            harness.stats(&queue("b")).moved_in
        ],
        [3, 3]
    );

    // The prefetch is limited in bytes, so the messages arrive in several rounds.
    let mut received = Vec::new();
    for _ in 0..6 {
        for dispatch in harness.received(consumer) {
            harness.ack(
                consumer,
                dispatch.number,
                dispatch.number,
                AckKind::Standard,
            );
            received.push(dispatch);
        }
    }

    let (a, b): (Vec<_>, Vec<_>) = received
        .into_iter()
        .partition(|it| it.message.headers().destination == Some(queue("a")));
    assert_eq!([sequences(&a), sequences(&b)], [[1, 2, 3], [1, 2, 3]]);
}

const LARGE_BYTES: u64 = 1024 * 1024;

fn large(to: &Destination, sequence: u64, mode: DeliveryMode) -> Message {
    let mut large = Message::from_bytes(vec![sequence as u8; LARGE_BYTES as usize]);
    large
        .headers_mut()
        .clone_from(message(to, sequence).headers());
    large.headers_mut().delivery_mode = mode;
    large
}

#[test]
fn recipients_share_one_stored_and_cached_body() {
    let (first, second) = (topic("VirtualTopic.t"), topic("VirtualTopic.u"));
    let (group, to) = (
        queue("Consumer.g.VirtualTopic.t"),
        queue("a,topic://VirtualTopic.t,b,topic://VirtualTopic.u"),
    );
    for mode in [DeliveryMode::Persistent, DeliveryMode::NonPersistent] {
        for way in ["plain", "transacted", "scheduled"] {
            let mut harness = Harness::with_paging(BrokerConfig::default());
            let connection = harness.connect();
            let sources = [
                (queue("a"), None, vec![queue("a")]),
                (queue("b"), None, vec![queue("b")]),
                (group.clone(), None, vec![group.clone()]),
                (first.clone(), None, vec![first.clone()]),
                (first.clone(), Some("exact"), vec![first.clone()]),
                (
                    topic("VirtualTopic.*"),
                    Some("all"),
                    vec![first.clone(), second.clone()],
                ),
            ];
            let consumers = sources.map(|(source, name, expected)| {
                let consumer = harness.custom_consumer(connection, &source, window(9), |it| {
                    it.kind = name.map_or(SubscriptionKind::Unnamed, |it| {
                        SubscriptionKind::SharedDurable(it.into())
                    });
                });
                (consumer, expected)
            });
            let mut sent = large(&to, 1, mode);
            if way == "scheduled" {
                Schedule::after(Duration::from_secs(1)).apply_to(&mut sent);
            }
            if way == "transacted" {
                harness.begin(connection, 1);
                harness.call_ok(connection, send(sent, Some(TransactionId::Local(1))));
                harness.commit(connection, 1);
            } else {
                harness.send(connection, sent);
                harness.advance(Duration::from_secs(1));
            }

            let bodies =
                usize::from(mode == DeliveryMode::Persistent) + usize::from(way == "scheduled");
            assert_eq!(harness.appended().len(), bodies, "{mode:?}, {way}");
            for (consumer, expected) in consumers {
                assert_eq!(
                    harness.machine.memory_used() / LARGE_BYTES,
                    1,
                    "{mode:?}, {way}"
                );
                let received = harness.received(consumer);
                let headers = received
                    .iter()
                    .map(|it| it.message.headers().destination.clone().unwrap());
                assert_eq!(Vec::from_iter(headers), expected, "{mode:?}, {way}");
                harness.ack(consumer, 1, expected.len() as u64, AckKind::Standard);
            }
            assert_eq!(harness.machine.memory_used(), 0, "{mode:?}, {way}");
        }
    }
}

#[test]
fn paged_in_messages_with_the_same_id_keep_their_own_bodies() {
    let limits = DestinationLimits {
        memory_limit: Some(LARGE_BYTES),
        ..DestinationLimits::default()
    };
    let mut harness = Harness::with_paging(limited(&queue(">"), limits));
    let connection = harness.connect();
    let original = large(&queue("a"), 1, DeliveryMode::Persistent);
    let mut forged = large(&queue("b"), 2, DeliveryMode::Persistent);
    forged
        .headers_mut()
        .message_id
        .clone_from(&original.headers().message_id);
    harness.send(connection, original.clone());
    let import = AdminRequest::Import(queue("b").into(), vec![(forged.clone().into(), None)]);
    harness.step(Input::Admin {
        request_id: RequestId(u64::MAX - 1),
        request: import,
    });
    assert_eq!(harness.machine.memory_used(), 0);

    for (name, sent) in [("a", original), ("b", forged)] {
        let consumer = harness.consumer(connection, &queue(name), window(1));
        harness.complete_loads();
        assert!(*harness.received(consumer)[0].message == sent, "{name}");
    }
}
