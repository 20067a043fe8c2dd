//! Tests that no client can make a single step do much work, and that the work still gets done.

use std::time::Duration;

use corriere_broker::machine::{ConnectionKey, Input, Machine, RequestId};
use corriere_broker::{BrokerConfig, DeadLetterStrategy, DestinationLimits};
use corriere_broker_store::{
    DeliveryState, LifetimeStats, Recovered, RecoveredMessage, RecoveredQueue,
    RecoveredSubscription, StoreError, StoredId, SubscriptionName,
};
use corriere_core::internal::{MessageInternals, PropertiesInternals, SelectorInternals};
use corriere_core::message::RETAIN;
use corriere_core::provider::{AckKind, Command, Confirmation, Credit, ProviderError, Subscribe};
use corriere_core::{
    Destination, Message, MessageError, Priority, Schedule, Selector, SessionId, SubscriptionId,
};

use super::durable::prices;
use super::harness::*;
use super::limits::limited;

/// More messages than one step can expire.
const MASS_COUNT: u64 = 10_000;

/// Returns a selector that matches if `condition` does. Its 64 searches of `p` use up a step's
/// budget if `p` has 32 KiB.
fn expensive(condition: &str) -> Option<Selector> {
    Selector::parse_optional(&format!("{}{condition}", "p LIKE '%b%' OR ".repeat(64))).unwrap()
}

fn with_property(mut message: Message, bytes: usize) -> Message {
    let sequence = message.headers().message_id.as_ref().unwrap().sequence;
    message.set_property("n", sequence.cast_signed()).unwrap();
    message.set_property("p", "a".repeat(bytes)).unwrap();
    message
}

fn large(destination: &Destination, sequence: u64) -> Message {
    with_property(non_persistent(destination, sequence), 32 * 1024)
}

impl Harness {
    fn selecting(
        &mut self,
        connection: ConnectionKey,
        to: &Destination,
        selector: Option<Selector>,
    ) -> Consumer {
        self.custom_consumer(connection, to, window(1_000), |it| it.selector = selector)
    }

    /// Fills the queue `mass` with persistent messages that all expire in a millisecond.
    fn prepare_mass_expiry(&mut self, connection: ConnectionKey) {
        for n in 1..=MASS_COUNT {
            self.send(
                connection,
                with_expiration(&queue("mass"), n, self.now.0 + 1),
            );
        }
    }

    /// Advances the clock without a step.
    fn skip_seconds(&mut self, seconds: u64) {
        self.now = self.now.saturating_add(Duration::from_secs(seconds));
    }

    fn try_subscribe(
        &mut self,
        connection: ConnectionKey,
        configure: impl FnOnce(&mut Subscribe),
    ) -> Outcome {
        let session = self.session(connection);
        let mut request = subscribe(
            session,
            SubscriptionId(session.0 + 10_000),
            &prices(),
            window(1),
        );
        configure(&mut request);
        self.call(connection, Command::OpenSubscription(Box::new(request)))
    }
}

#[track_caller]
fn assert_rejected(outcome: Outcome, text: &str) {
    let error = outcome.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

#[test]
fn message_with_huge_headers_is_rejected() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.call_ok(
        connection,
        send(with_property(message(&queue("q"), 1), 127 * 1024), None),
    );
    let mut correlated = message(&queue("q"), 2);
    correlated.headers_mut().correlation_id = Some("a".repeat(1 << 20).into());
    for message in [correlated, with_property(message(&queue("q"), 3), 1 << 20)] {
        let error = harness.call(connection, send(message, None)).unwrap_err();
        assert!(
            matches!(
                error,
                ProviderError::InvalidMessage(MessageError::HeadersTooLarge { .. })
            ),
            "{error}"
        );
    }
    assert_eq!(harness.pending(&queue("q")), [1]);
}

#[test]
fn expensive_subscriptions_receive_a_topic_in_order_over_many_steps_while_other_topics_proceed() {
    let mut harness = Harness::new();
    let (connection, other) = (harness.connect(), Destination::topic("other").unwrap());
    let bystander = harness.consumer(connection, &other, window(10));
    let subscribers: Vec<_> = (0..20)
        .map(|_| harness.selecting(connection, &prices(), expensive("n <> 2")))
        .collect();
    harness.begin(connection, 1);
    (1..=3).for_each(|n| _ = harness.send_in(connection, 1, large(&prices(), n)));
    harness.commit(connection, 1);
    assert!(
        harness.stats(&prices()).pending <= 1,
        "the commit evaluated many selectors"
    );
    harness.send(connection, with_property(non_persistent(&prices(), 4), 0));
    let late = harness.consumer(connection, &prices(), window(10));

    harness.send(connection, non_persistent(&other, 1));
    assert_eq!(sequences(&harness.received(bystander)), [1]);
    assert!(harness.finish_postponed() >= 50);
    for subscriber in subscribers {
        assert_eq!(sequences(&harness.received(subscriber)), [1, 3, 4]);
    }
    assert!(harness.received(late).is_empty());
    harness.call_ok(connection, Command::Close);
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn queue_entries_of_many_subscribers_count_towards_the_memory_limit() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1 << 20,
        ..BrokerConfig::default()
    });
    let [subscriber, publisher, bystander] = [0; 3].map(|_| harness.connect());
    (0..100).for_each(|_| _ = harness.consumer(subscriber, &prices(), window(1)));

    // The bodies alone would take a tenth of the limit.
    let sends: Vec<_> = (1..=300)
        .map(|n| harness.send(publisher, non_persistent(&prices(), n)))
        .collect();
    assert_eq!(harness.outcome(sends[299]), None);

    harness.call_ok(bystander, send(non_persistent(&queue("q"), 1), None));
    harness.call_ok(subscriber, Command::Close);
    for _ in 0..100 {
        harness.now = harness.now.saturating_add(Duration::from_millis(1));
        harness.step(Input::Tick);
    }

    assert_eq!(harness.outcome(sends[299]), Some(&Ok(Confirmation::Done)));
    assert!(
        harness.machine.memory_used() < 1_000,
        "only the bystander's message remains"
    );
}

#[test]
fn drain_waits_for_a_message_that_is_still_being_published() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    (0..10).for_each(|_| _ = harness.selecting(connection, &prices(), expensive("FALSE")));
    let consumer = harness.consumer(connection, &prices(), Credit::Explicit);
    harness.send(connection, large(&prices(), 1));
    harness.grant(consumer, 1);
    let drain = harness.submit(
        connection,
        Command::Drain {
            subscription: consumer.subscription,
        },
    );
    assert_eq!(harness.outcome(drain), None);
    harness.finish_postponed();
    assert_eq!(harness.outcome(drain), Some(&Ok(Confirmation::Done)));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
}

#[test]
fn uncommitted_messages_leave_memory_although_their_subscribers_take_several_steps_to_choose() {
    let memory_limit = 20 * large(&prices(), 0).size() as u64;
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    let subscriber = harness.connect_as(Some("client"));
    harness.durable(subscriber, "d");
    harness.selecting(connection, &prices(), expensive("FALSE"));
    harness.begin(connection, 1);
    (1..=15).for_each(|n| {
        _ = harness.send_in(
            connection,
            1,
            with_property(message(&prices(), n), 32 * 1024),
        );
    });
    let mut big = Message::from_text("x".repeat(memory_limit as usize / 2));
    *big.headers_mut() = message(&queue("q"), 1).headers().clone();
    let other = harness.connect();
    let request = harness.send(other, big);
    assert_eq!(harness.outcome(request), None);
    assert!(harness.finish_postponed() > 1);
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
}

#[test]
fn expensive_scan_of_a_queue_starves_neither_other_selectors_nor_other_queues() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    for n in 1..=60 {
        harness.send(connection, large(&queue("a"), n));
        harness.send(connection, large(&queue("b"), n));
    }
    let slow = harness.selecting(connection, &queue("a"), expensive("n = 60"));
    let same_queue = harness.selecting(connection, &queue("a"), Selector::parse("n = 59").ok());
    let other_queue = harness.selecting(connection, &queue("b"), expensive("n = 3"));
    (0..10).for_each(|_| harness.step(Input::Tick));
    assert_eq!(sequences(&harness.received(same_queue)), [59]);
    assert_eq!(sequences(&harness.received(other_queue)), [3]);
    assert!(harness.received(slow).is_empty());
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(slow)), [60]);
}

#[test]
fn browser_evaluates_one_expensive_selector_per_step() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    (1..=20).for_each(|n| _ = harness.send(connection, large(&queue("q"), n)));
    // The last message keeps the browser from reaching the end.
    harness.send(connection, large(&queue("q"), 21));
    let (session, subscription) = (SessionId(1), SubscriptionId(900));
    let selector = expensive("n = 20");
    harness.call_ok(
        connection,
        Command::Browse {
            subscription,
            session,
            destination: queue("q"),
            selector,
        },
    );
    let browser = Consumer {
        connection,
        session,
        subscription,
    };
    harness.grant(browser, 1);
    assert!(harness.finish_postponed() >= 19);
    assert_eq!(sequences(&harness.received(browser)), [20]);
}

#[test]
fn huge_credit_is_served_over_several_steps_before_a_drain_completes() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    (1..=20_000).for_each(|n| _ = harness.send(connection, non_persistent(&queue("q"), n)));
    let consumer = harness.consumer(connection, &queue("q"), Credit::Explicit);
    harness.grant(consumer, u32::MAX);
    let mut received = harness.received(consumer);
    assert!(received.len() < 20_000);

    let drain = harness.submit(
        connection,
        Command::Drain {
            subscription: consumer.subscription,
        },
    );
    for _ in 0..100 {
        if harness.outcome(drain).is_none() {
            harness.step(Input::Tick);
        }
    }
    assert!(matches!(harness.outcome(drain), Some(Ok(_))));
    received.extend(harness.received(consumer));
    assert!(sequences(&received).into_iter().eq(1..=20_000));
}

#[test]
fn cron_schedules_that_are_due_together_fire_over_several_steps() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    for n in 1..=200 {
        let mut message = message(&queue("q"), n);
        Schedule::cron("* * * * *").apply_to(&mut message);
        harness.call_ok(connection, send(message, None));
    }
    harness.store_paused = true;
    harness.operations.clear();
    harness.now = harness.now.saturating_add(Duration::from_secs(60));
    harness.step(Input::Tick);
    assert!((1..100).contains(&harness.appended().len()));
    harness.finish_postponed();
    assert_eq!(harness.appended().len(), 200);
}

#[test]
fn mass_expiry_dead_letters_in_order_over_several_ticks_while_other_queues_proceed() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let bystander = harness.consumer(connection, &queue("q"), window(1));
    harness.prepare_mass_expiry(connection);
    harness.skip_seconds(1);
    harness.step(Input::Tick);
    let expired = harness.stats(&queue("mass")).expired;
    assert!((1..2_000).contains(&expired), "{expired}");

    harness.send(connection, message(&queue("q"), 1));
    assert_eq!(sequences(&harness.received(bystander)), [1]);
    assert_eq!(
        harness.stats(&queue("mass")).expired,
        expired,
        "a command continued the expiry"
    );
    harness.finish_postponed();
    assert!(
        harness
            .pending(&queue("DLQ.mass"))
            .into_iter()
            .eq(1..=MASS_COUNT)
    );
    assert_eq!(harness.wake_at, None);
}

#[test]
fn expired_messages_are_neither_delivered_nor_browsed_during_a_mass_expiry() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.prepare_mass_expiry(connection);
    harness.send(connection, message(&queue("mass"), 0));
    harness.skip_seconds(1);
    let browser = harness.browser(connection, &queue("mass"));
    harness.grant(browser, 10);
    let consumer = harness.consumer(connection, &queue("mass"), window(10));
    assert!(harness.stats(&queue("mass")).expired < MASS_COUNT);
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(browser)), [0]);
    assert_eq!(sequences(&harness.received(consumer)), [0]);
    assert_eq!(harness.stats(&queue("mass")).expired, MASS_COUNT);
}

#[test]
fn expired_message_is_not_redelivered_during_a_mass_expiry() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &queue("q"), window(5));
    harness.send(connection, with_expiration(&queue("q"), 1, NOW.0 + 5_000));
    harness.send(connection, message(&queue("q"), 2));
    harness.received(consumer);
    harness.ack(consumer, 1, 1, failed());
    harness.prepare_mass_expiry(connection);
    harness.skip_seconds(10);
    // This command makes the broker look for a redelivery before the message's timers have fired.
    harness.mark_delivered(consumer, 1);
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(consumer)), [2]);
}

#[test]
fn redelivery_timer_that_a_mass_expiry_held_back_does_not_end_a_later_delay() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let first = harness.consumer(connection, &queue("q"), window(5));
    harness.send(connection, message(&queue("q"), 1));
    harness.ack(first, 1, 1, failed());
    harness.prepare_mass_expiry(connection);
    harness.skip_seconds(10);
    harness.mark_delivered(first, 1);
    assert_eq!(sequences(&harness.received(first)), [1, 1]);
    harness.ack(first, 2, 2, failed());
    harness.close(first, 2);
    let second = harness.consumer(connection, &queue("q"), window(5));
    harness.finish_postponed();
    assert!(harness.received(second).is_empty());
    harness.advance(Duration::from_secs(10));
    assert_eq!(sequences(&harness.received(second)), [1]);
}

#[test]
fn entries_stay_in_memory_until_a_mass_expiry_reaches_them() {
    let expired = |sequence| RecoveredMessage {
        stored: StoredId(sequence),
        sequence,
        group: None,
        priority: Priority::default(),
        expiration: Some(NOW),
        size: 100,
        state: DeliveryState::default(),
    };
    let mass = RecoveredQueue {
        destination: queue("mass"),
        totals: LifetimeStats::default(),
        messages: (1..=MASS_COUNT).map(expired).collect(),
        pages: Vec::new(),
        last_sequence: MASS_COUNT,
    };
    let recovered = Recovered {
        queues: vec![mass],
        last_id: StoredId(MASS_COUNT),
        ..Recovered::default()
    };
    let config = BrokerConfig {
        index_cache_size: 16,
        dead_letter_strategy: DeadLetterStrategy::Discard,
        ..BrokerConfig::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(config, recovered, true, NOW));
    harness.step(Input::Tick);
    assert!(harness.finish_postponed() > 0);
    assert_eq!(harness.stats(&queue("mass")).expired, MASS_COUNT);
}

#[test]
fn many_deleted_temporary_queues_are_announced_over_several_steps() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let owner = harness.connect();
    (0..500).for_each(|_| _ = harness.temporary_queue(owner));
    for _ in 0..100 {
        let watcher = harness.connect();
        harness.call_ok(watcher, Command::WatchEvents);
    }
    harness.events.clear();
    harness.call_ok(owner, Command::Close);
    assert!(harness.machine.destinations().is_empty());
    assert!(harness.events.len() < 20_000);
    harness.finish_postponed();
    assert_eq!(harness.events.len(), 50_000);
}

#[test]
fn consumer_is_rejected_if_its_wildcards_multiply_the_names_to_search() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let connection = harness.connect();
    (0..11_000)
        .for_each(|n| _ = harness.send(connection, non_persistent(&queue(&format!("q{n}")), 1)));
    let wildcards: Vec<_> = (0..100).map(|n| format!("*.{n}")).collect();
    let outcome = harness.try_subscribe(connection, |it| {
        it.destination = queue(&wildcards.join(","));
    });
    assert_rejected(outcome, "fewer wildcards");
}

#[test]
fn durable_selectors_are_limited_so_that_ordinary_messages_are_always_accepted() {
    let mut harness = Harness::new();
    let connection = harness.connect_as(Some("client"));
    let mut scheduled = large(&prices(), 1);
    Schedule::after(Duration::from_secs(1)).apply_to(&mut scheduled);
    harness.call_ok(connection, send(scheduled, None));
    let mut subscribe = |name: &str, topic: &str, selector| {
        harness.try_durable(connection, name, |it| {
            (it.destination, it.selector) = (Destination::topic(topic).unwrap(), selector);
        })
    };
    let accepted: Vec<_> = (0..100)
        .map(|n| subscribe(&n.to_string(), "prices", expensive("TRUE")))
        .map_while(|(consumer, outcome)| outcome.ok().map(|_| consumer))
        .collect();
    assert!((20..40).contains(&accepted.len()));
    assert_rejected(
        subscribe("wildcard", ">", expensive("TRUE")).1,
        "selector is too expensive",
    );
    assert!(subscribe("unrelated", "other", expensive("TRUE")).1.is_ok());
    let (simple, _) = subscribe("simple", "prices", Selector::parse("p LIKE '%a%'").ok());

    harness.call_ok(
        connection,
        send(with_property(message(&prices(), 2), 3_000), None),
    );
    assert_rejected(
        harness.call(connection, send(large(&prices(), 3), None)),
        "selectors are too expensive",
    );

    harness.advance(Duration::from_secs(2));
    assert_eq!(sequences(&harness.received(simple)), [2]);
    assert!(
        harness
            .warnings
            .iter()
            .any(|it| it.text.contains("scheduled messages are waiting"))
    );
    for (n, consumer) in accepted.into_iter().enumerate() {
        harness.close_session(consumer);
        harness.call_ok(
            connection,
            Command::Unsubscribe {
                name: n.to_string().into(),
                is_shared: false,
            },
        );
    }
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        sequences(&harness.received(simple)),
        [1],
        "the scheduled message was lost"
    );
}

#[test]
fn composite_send_is_rejected_if_wildcards_multiply_its_recipients() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    for n in 0..100 {
        harness.consumer(
            connection,
            &Destination::topic(&format!(">,unused{n}")).unwrap(),
            window(1),
        );
    }

    let composite = |members: usize| {
        let names: Vec<_> = (0..members).map(|n| n.to_string()).collect();
        send(
            non_persistent(&Destination::topic(&names.join(",")).unwrap(), 1),
            None,
        )
    };
    assert_rejected(
        harness.call(connection, composite(100)),
        "too many recipients",
    );
    harness.call_ok(connection, composite(10));
}

#[test]
fn expensive_selector_is_rejected_for_advisories_and_for_many_retained_messages() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    for n in 0..10 {
        let mut message = large(&Destination::topic(&format!("kept.{n}")).unwrap(), n);
        message
            .properties_mut_unchecked()
            .set_unchecked(RETAIN, true.into());
        harness.call_ok(connection, send(message, None));
    }
    let mut subscribe = |topic: &str| {
        harness.try_subscribe(connection, |it| {
            (it.destination, it.selector) = (Destination::topic(topic).unwrap(), expensive("TRUE"));
            it.is_retroactive = true;
        })
    };
    assert_rejected(subscribe("ActiveMQ.Advisory.Connection"), "advisory topic");
    assert_rejected(subscribe("kept.>"), "retained messages");
    assert!(subscribe("kept.none").is_ok());
}

#[test]
fn stored_selector_above_the_limit_still_filters_after_a_restart() {
    let source = format!("{}n = 2", "p LIKE '%b%' OR ".repeat(200));
    assert!(Selector::parse(&source).is_err());
    let subscription = RecoveredSubscription {
        subscription: SubscriptionName {
            client_id: "client".into(),
            name: "d".into(),
        },
        topic: prices(),
        no_local: false,
        totals: LifetimeStats::default(),
        messages: Vec::new(),
        selector: Some(source.into()),
        shared: false,
        is_rescued: false,
        offline_since: None,
        last_sequence: 0,
        pages: Vec::new(),
    };
    let recovered = Recovered {
        subscriptions: vec![subscription],
        ..Recovered::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(
        BrokerConfig::default(),
        recovered,
        true,
        NOW,
    ));
    let connection = harness.connect();
    (1..=3).for_each(|n| {
        harness.call_ok(
            connection,
            send(with_property(message(&prices(), n), 10), None),
        );
    });
    assert_eq!(harness.appended(), [2]);
}

/// Blocks `count` sends to different composites of 60 full queues, and then a send to the full
/// queue `late`. Returns the requests in that order.
fn block_many_sends(harness: &mut Harness, count: usize) -> Vec<RequestId> {
    let members: Vec<_> = (0..60).map(|n| format!("full{n}")).collect();
    let (filler, members) = (harness.connect(), members.join(","));
    harness.call_ok(
        filler,
        send(non_persistent(&queue(&format!("{members},late")), 1), None),
    );
    let names = (0..count)
        .map(|n| format!("{members},own{n}"))
        .chain(["late".to_owned()]);
    let mut sends = Vec::new();
    for name in names {
        let connection = harness.connect();
        sends.push(harness.send(connection, non_persistent(&queue(&name), 2)));
    }
    harness.finish_postponed();
    assert!(sends.iter().all(|it| harness.outcome(*it).is_none()));
    sends
}

fn one_message_per_queue() -> Harness {
    Harness::with_config(limited(DestinationLimits {
        max_messages: Some(1),
        ..Default::default()
    }))
}

#[test]
fn many_blocked_sends_are_reviewed_over_several_steps_and_none_starves() {
    let mut harness = one_message_per_queue();
    let sends = block_many_sends(&mut harness, 200);
    let bystander = harness.connect();
    let consumer = harness.consumer(bystander, &queue("late"), window(1));
    harness.finish_postponed();
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        harness.outcome(sends[200]),
        None,
        "one step checked 12,000 recipients"
    );

    // Each new session is a change that would restart a short review.
    for _ in 0..100 {
        harness.session(bystander);
        harness.step(Input::Tick);
    }
    assert_eq!(harness.outcome(sends[200]), Some(&Ok(Confirmation::Done)));
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
}

#[test]
fn blocked_send_with_many_recipients_is_not_checked_after_each_of_their_acks() {
    let mut harness = one_message_per_queue();
    let (connection, topic) = (
        harness.connect(),
        Destination::topic("VirtualTopic.t").unwrap(),
    );
    let consumers: Vec<_> = (0..260)
        .map(|n| {
            harness.consumer(
                connection,
                &queue(&format!("Consumer.{n}.VirtualTopic.t")),
                window(1),
            )
        })
        .collect();
    harness.send(connection, non_persistent(&topic, 1));
    let blocked = harness.send(connection, non_persistent(&topic, 2));
    harness.finish_postponed();
    for consumer in consumers {
        harness.ack(consumer, 1, 1, AckKind::Standard);
    }
    harness.finish_postponed();
    assert_eq!(harness.outcome(blocked), None);

    harness.advance(Duration::from_millis(10));
    assert_eq!(harness.outcome(blocked), Some(&Ok(Confirmation::Done)));
}

#[test]
fn many_blocked_sends_time_out_over_several_steps() {
    let mut harness = one_message_per_queue();
    let sends = block_many_sends(&mut harness, 200);
    harness.skip_seconds(30);
    harness.step(Input::Tick);
    assert_eq!(harness.outcome(sends[200]), None);
    harness.finish_postponed();
    assert!(
        sends
            .iter()
            .all(|it| matches!(harness.outcome(*it), Some(Err(_))))
    );
}

#[test]
fn review_of_blocked_sends_leaves_the_budget_for_dispatch() {
    let mut harness = one_message_per_queue();
    block_many_sends(&mut harness, 50);
    let bystander = harness.connect();
    let consumer = harness.consumer(bystander, &queue("other"), window(1));
    harness.finish_postponed();
    harness.send(bystander, non_persistent(&queue("other"), 1));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    harness.finish_postponed();
}

#[test]
fn dead_letters_that_a_full_store_rejected_are_retried_in_order_over_several_steps() {
    const COUNT: u64 = 3_000;
    let mut harness = Harness::new();
    let (connection, orders, dlq) = (harness.connect(), queue("orders"), queue("DLQ.orders"));
    (1..=COUNT).for_each(|n| _ = harness.send(connection, message(&orders, n)));
    let consumer = harness.consumer(connection, &orders, window(u32::MAX));
    harness.store_paused = true;
    harness.submit(connection, acknowledge(consumer, 1, COUNT, poison(), None));
    harness.finish_postponed();
    while !harness.pending_batches.is_empty() {
        let full = StoreError::Full {
            reason: "all segments are in use".into(),
        };
        let outcome = if harness.is_move_next() {
            Err(full)
        } else {
            Ok(())
        };
        harness.complete_batch(outcome);
    }

    harness.store_paused = false;
    harness.step(Input::StoreSpaceAvailable);
    assert!((1..COUNT / 2).contains(&harness.stats(&dlq).pending));
    harness.finish_postponed();
    assert!(harness.pending(&dlq).into_iter().eq(1..=COUNT));
    assert!(harness.pending(&orders).is_empty());
}

#[test]
fn send_timeouts_are_charged_for_finding_the_destinations_that_hold_the_memory() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 8 << 20,
        ..BrokerConfig::default()
    });
    harness.checks_counters = false;
    let connection = harness.connect();
    (0..2_000)
        .for_each(|n| _ = harness.send(connection, non_persistent(&queue(&format!("q{n}")), 1)));
    let mut big = Message::from_text("x".repeat(8 << 20));
    *big.headers_mut() = non_persistent(&queue("late"), 1).headers().clone();
    let sends: Vec<_> = (0..100)
        .map(|_| harness.send(connection, big.clone()))
        .collect();
    harness.finish_postponed();
    harness.skip_seconds(30);
    harness.step(Input::Tick);
    assert!(harness.outcome(sends[0]).is_some());
    assert_eq!(
        harness.outcome(sends[99]),
        None,
        "one step visited 200,000 destinations"
    );

    harness.finish_postponed();
    assert!(sends.iter().all(|it| matches!(
        harness.outcome(*it),
        Some(Err(ProviderError::MemoryFull { .. }))
    )));
}
