//! Tests for how selectors, message groups, exclusive consumers and consumer priority affect
//! dispatch.

use std::collections::BTreeMap;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Input};
use corriere_core::internal::SelectorInternals;
use corriere_core::message::{GROUP_FIRST, GROUP_ID, GROUP_SEQUENCE, REPLACE_KEY};
use corriere_core::provider::{AckKind, Command, Credit, Dispatch};
use corriere_core::{Message, RedeliveryPolicy, Selector};
use proptest::prelude::*;

use super::harness::*;
use super::spill::complete_spill;

/// Builds a message with the numeric property `n`. Sets `JMSXGroupID` to `group` unless `group` is
/// empty.
fn numbered(n: u64, group: &str) -> Message {
    let mut message = message(&queue("q"), n);
    message.set_property("n", n.cast_signed()).unwrap();
    if !group.is_empty() {
        message.set_property(GROUP_ID, group).unwrap();
    }
    message
}

fn selective(
    harness: &mut Harness,
    connection: ConnectionKey,
    selector: &str,
    credit: Credit,
) -> Consumer {
    harness.custom_consumer(connection, &queue("q"), credit, |it| {
        it.selector = Selector::parse_optional(selector).unwrap();
    })
}

fn small_memory() -> BrokerConfig {
    BrokerConfig {
        memory_limit: 32 * numbered(0, "g").size() as u64,
        index_cache_size: 0,
        ..BrokerConfig::default()
    }
}

fn first_flags(dispatches: &[Dispatch]) -> Vec<(u64, bool)> {
    dispatches
        .iter()
        .map(|it| {
            (
                sequence_of(it),
                it.message.properties().get(GROUP_FIRST).is_some(),
            )
        })
        .collect()
}

#[test]
fn non_matching_messages_are_loaded_from_the_store_only_once_per_selector() {
    let mut harness = Harness::with_paging(small_memory());
    let connection = harness.connect();
    (0..500).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    let plain = selective(&mut harness, connection, "", Credit::Explicit);
    let first = selective(&mut harness, connection, "n >= 499", window(1));
    harness.grant(plain, 2);
    assert_eq!(
        sequences(&harness.received(plain)),
        [0, 1],
        "the scan delayed another consumer"
    );
    assert!(harness.complete_loads() <= 500);
    assert!(harness.machine.memory_used() <= small_memory().memory_limit);
    assert_eq!(sequences(&harness.received(first)), [499]);

    harness.close(first, 0);
    harness.close(plain, 0);
    let second = selective(&mut harness, connection, "n >= 499", window(1));
    assert!(
        harness.complete_loads() <= 3,
        "only the requeued messages are examined again"
    );
    assert_eq!(sequences(&harness.received(second)), [499]);
}

#[test]
fn non_matching_messages_are_paged_out_to_make_room_for_matching_messages() {
    let mut harness = Harness::with_paging(small_memory());
    let connection = harness.connect();
    (0..100).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    let consumer = selective(&mut harness, connection, "n >= 100", window(1));
    harness.complete_loads();
    (100..104).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    (1..=3).for_each(|number| harness.ack(consumer, number, number, AckKind::Standard));
    assert_eq!(sequences(&harness.received(consumer)), [100, 101, 102, 103]);
}

#[test]
fn drain_request_completes_only_after_the_selector_has_scanned_the_whole_queue() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    (0..10_000).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    let consumer = selective(&mut harness, connection, "n = 9999", Credit::Explicit);
    harness.grant(consumer, 1);
    let drain = harness.submit(
        connection,
        Command::Drain {
            subscription: consumer.subscription,
        },
    );
    assert_eq!((harness.outcome(drain), harness.wake_at), (None, Some(NOW)));
    for _ in 0..100 {
        if harness.outcome(drain).is_none() {
            harness.step(Input::Tick);
        }
    }
    assert!(harness.outcome(drain).is_some());
    assert_eq!(sequences(&harness.received(consumer)), [9_999]);
}

#[test]
fn selector_sees_the_incremented_delivery_count_of_a_redelivered_message() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let retries = selective(&mut harness, connection, "JMSXDeliveryCount > 1", window(1));
    harness.send(connection, numbered(1, ""));
    let fresh = selective(&mut harness, connection, "JMSXDeliveryCount = 1", window(1));
    harness.mark_delivered(fresh, 1);
    harness.close_session(fresh);
    assert_eq!(delivery_counts(&harness.received(retries)), [(1, 2)]);
}

#[test]
fn message_group_stays_with_the_same_consumer_until_the_group_is_closed() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let [a, b] = [1, 10].map(|prefetch| selective(&mut harness, connection, "", window(prefetch)));
    let mut closing = numbered(2, "x");
    closing.set_property(GROUP_SEQUENCE, -1).unwrap();
    for message in [
        numbered(1, "x"),
        closing,
        numbered(3, "x"),
        numbered(4, "y"),
        numbered(5, ""),
    ] {
        harness.send(connection, message);
    }
    assert_eq!(first_flags(&harness.received(b)), [(4, true), (5, false)]);
    (1..=2).for_each(|number| harness.ack(a, number, number, AckKind::Standard));
    assert_eq!(first_flags(&harness.received(a)), [(1, true), (2, false)]);
    assert_eq!(first_flags(&harness.received(b)), [(3, true)]);
}

#[test]
fn reassigning_a_message_group_does_not_make_unrelated_consumers_rescan_the_queue() {
    let mut harness = Harness::with_paging(small_memory());
    let connection = harness.connect();
    let [owner, successor, _unrelated] =
        ["n < 2", "n < 2", "n < 0"].map(|it| selective(&mut harness, connection, it, window(1)));
    (0..500).for_each(|n| _ = harness.send(connection, numbered(n, if n < 2 { "x" } else { "" })));
    harness.complete_loads();
    assert_eq!(sequences(&harness.received(owner)), [0]);
    harness.close_session(owner);
    let mut loads = harness.complete_loads();
    harness.ack(successor, 1, 1, AckKind::Standard);
    loads += harness.complete_loads();
    assert_eq!(sequences(&harness.received(successor)), [0, 1]);
    assert!(loads < 100, "{loads} messages were loaded again");
}

#[test]
fn message_group_is_evicted_only_if_it_has_no_unacknowledged_messages() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let consumer = selective(&mut harness, connection, "", window(10));
    for n in 1..=9_000 {
        harness.send(connection, numbered(n, &n.to_string()));
        harness.ack(consumer, 2, n, AckKind::Individual);
    }
    harness.received(consumer);
    for n in [1, 2, 5_000] {
        harness.send(connection, numbered(n, &n.to_string()));
    }
    assert_eq!(
        first_flags(&harness.received(consumer)),
        [(1, false), (2, true), (5_000, false)]
    );
}

#[test]
fn next_exclusive_consumer_takes_over_only_after_in_flight_messages_are_settled() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let [plain, active, low, high] = [(false, 9), (true, 0), (true, 1), (true, 2)].map(|options| {
        harness.custom_consumer(connection, &queue("q"), window(2), |it| {
            (it.is_exclusive, it.priority) = options;
        })
    });
    (1..=3).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    harness.close(active, 1);
    for consumer in [active, high, low, plain] {
        assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
        assert!(
            [high, low, plain]
                .iter()
                .all(|other| harness.received(*other).is_empty())
        );
        harness.close_session(consumer);
    }
}

#[test]
fn low_priority_consumer_gets_messages_only_if_the_high_priority_consumer_has_no_credit() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let low = selective(&mut harness, connection, "n > 0", window(5));
    let high = harness.custom_consumer(connection, &queue("q"), window(2), |it| it.priority = 1);
    (1..=3).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    assert_eq!(
        [high, low].map(|it| sequences(&harness.received(it))),
        [vec![1, 2], vec![3]]
    );
}

#[test]
fn backlog_page_is_quarantined_if_a_store_scan_returns_the_wrong_messages() {
    let mut harness = Harness::with_paging(small_memory());
    let connection = harness.connect();
    (0..100).for_each(|n| _ = harness.send(connection, numbered(n, "")));
    let consumer = selective(&mut harness, connection, "n = 99", window(1));
    let (page, range) = harness.scans.remove(0);
    let mut messages = harness.scan(&range);
    messages[0].stored.0 += 1_000;
    harness.step(Input::Scanned {
        page,
        result: Ok(messages),
    });
    harness.complete_loads();
    assert_eq!(sequences(&harness.received(consumer)), [99]);
    assert_eq!(
        (
            harness.quarantined_pages,
            harness.stats(&queue("q")).pending
        ),
        (1, 100)
    );
    assert_ne!(harness.machine.unreachable(&queue("q").into()), 0);
}

/// A consumer in the [`Model`].
struct Client {
    consumer: Consumer,
    selector: Option<Selector>,
    prefetch: usize,
    unacked: Vec<Dispatch>,
    is_closed: bool,
}

impl Client {
    fn accepts(&self, message: &Message) -> bool {
        self.selector
            .as_ref()
            .is_none_or(|selector| selector.matches(message))
    }
}

/// The reference model for the property test. It keeps every unacknowledged message in a plain map.
struct Model {
    harness: Harness,
    connection: ConnectionKey,
    clients: Vec<Client>,
    pending: BTreeMap<u64, Message>,
    /// Messages whose delivery failed and that may be waiting for redelivery.
    failed: Vec<u64>,
    /// Whether most messages are non-persistent, so that they have to be spilled.
    spills: bool,
}

impl Model {
    fn new(spills: bool) -> Self {
        let redelivery = RedeliveryPolicy::default().with_maximum_redeliveries(None);
        let config = BrokerConfig {
            redelivery,
            temp_directory: spills.then(|| "unused".into()),
            ..small_memory()
        };
        let mut harness = Harness::with_paging(config);
        Self {
            connection: harness.connect(),
            harness,
            clients: Vec::new(),
            pending: BTreeMap::new(),
            failed: Vec::new(),
            spills,
        }
    }

    fn open(&mut self, selector: &str, prefetch: u32, non_blocking: bool) {
        let selector = Selector::parse_optional(selector).unwrap();
        let consumer =
            self.harness
                .custom_consumer(self.connection, &queue("q"), window(prefetch), |it| {
                    it.selector.clone_from(&selector);
                    it.redelivery.get_or_insert_default().non_blocking = Some(non_blocking);
                });
        self.clients.push(Client {
            consumer,
            selector,
            prefetch: prefetch as usize,
            unacked: Vec::new(),
            is_closed: false,
        });
    }

    fn apply(&mut self, n: u64, (action, [a, b, c]): (u8, [u8; 3])) {
        let count = self.clients.len();
        let index = usize::from(a) % count.max(1);
        match (action, self.clients.get_mut(index)) {
            (0..8, _) => {
                let mut message = numbered(n, ["", "", "x", "y", "z"][usize::from(a % 5)]);
                message.set_property("kind", i32::from(b % 3)).unwrap();
                message
                    .set_property(GROUP_SEQUENCE, i32::from(c % 7) - 1)
                    .unwrap();
                message.headers_mut().priority = corriere_core::Priority::new(c / 200).unwrap();
                if n.is_multiple_of(40) || (self.spills && !n.is_multiple_of(4)) {
                    message.headers_mut().delivery_mode =
                        corriere_core::DeliveryMode::NonPersistent;
                }
                let request = self.harness.send(self.connection, message.clone());
                while self.harness.outcome(request).is_none() && !self.harness.spilling.is_empty() {
                    complete_spill(&mut self.harness, usize::MAX);
                }
                assert!(self.harness.outcome(request).is_some_and(Result::is_ok));
                self.pending.insert(n, message);
            }
            (8..12, Some(client)) if !client.unacked.is_empty() => {
                let dispatch = client.unacked.remove(0);
                self.pending.remove(&sequence_of(&dispatch));
                self.harness.ack(
                    client.consumer,
                    dispatch.number,
                    dispatch.number,
                    AckKind::Standard,
                );
            }
            (12, Some(client)) if !client.unacked.is_empty() => {
                let dispatch = std::mem::take(&mut client.unacked).remove(0);
                self.failed.push(sequence_of(&dispatch));
                self.harness
                    .ack(client.consumer, dispatch.number, dispatch.number, failed());
            }
            (13, Some(client)) if !client.is_closed => {
                client.is_closed = true;
                client.unacked.truncate(1);
                self.harness.close(
                    client.consumer,
                    client.unacked.first().map_or(0, |it| it.number),
                );
            }
            (13 | 14, Some(_)) => self
                .harness
                .close_session(self.clients.remove(index).consumer),
            (15..18, _) if count < 4 => {
                self.open(
                    ["", "", "kind = 0", "kind < 2"][usize::from(a % 4)],
                    u32::from(b % 3) + 1,
                    c < 128,
                );
            }
            (18, _) => _ = self.harness.complete_loads(),
            (20, _) => self.harness.complete_scans(),
            (21, _) => complete_spill(&mut self.harness, usize::MAX),
            (19, _) => self.check_progress(),
            _ => {}
        }
        self.check_deliveries();
    }

    fn holder(&self, filter: impl Fn(&Dispatch) -> bool) -> Option<Consumer> {
        self.clients
            .iter()
            .find(|client| client.unacked.iter().any(&filter))
            .map(|client| client.consumer)
    }

    fn is_in_flight(&self, n: u64) -> bool {
        self.holder(|it| sequence_of(it) == n).is_some()
    }

    /// Checks each newly delivered message:
    /// - The message matches the consumer's selector.
    /// - The message is not already in flight.
    /// - No other consumer holds a message of the same group.
    /// - The message has not overtaken an earlier message.
    fn check_deliveries(&mut self) {
        let received: Vec<_> = self
            .clients
            .iter()
            .map(|it| self.harness.received(it.consumer))
            .collect();
        for (index, dispatches) in received.iter().enumerate() {
            let elsewhere: Vec<_> = received[index + 1..]
                .iter()
                .flatten()
                .map(sequence_of)
                .collect();
            for dispatch in dispatches {
                let (n, message, client) = (
                    sequence_of(dispatch),
                    &dispatch.message,
                    &self.clients[index],
                );
                assert!(
                    client.accepts(message)
                        && self.pending.contains_key(&n)
                        && !self.is_in_flight(n),
                    "{n}"
                );
                let group = message.group_id();
                let owner = group.and_then(|_| self.holder(|it| it.message.group_id() == group));
                assert!(
                    owner.is_none_or(|owner| owner == client.consumer),
                    "{n}: group on two consumers"
                );
                for (earlier, other) in self.pending.range(..n) {
                    let comes_first = other.group_id() == group
                        && other.headers().priority >= message.headers().priority;
                    let is_excused = self.is_in_flight(*earlier)
                        || elsewhere.contains(earlier)
                        || (group.is_none()
                            && (self.failed.contains(earlier) || self.failed.contains(&n)));
                    assert!(
                        !comes_first || !client.accepts(other) || is_excused,
                        "{n} overtook {earlier}"
                    );
                }
                self.clients[index].unacked.push(dispatch.clone());
            }
        }
    }

    /// Checks for starvation: no message may stay queued while a matching consumer has credit,
    /// unless another consumer may own the message's group.
    fn check_progress(&mut self) {
        self.harness.advance(Duration::from_secs(1));
        self.harness.complete_loads();
        self.check_deliveries();
        let has_credit =
            |client: &Client| !client.is_closed && client.unacked.len() < client.prefetch;
        for (n, message) in self.pending.iter().filter(|(n, _)| !self.is_in_flight(**n)) {
            let mut candidates = self.clients.iter().filter(|client| client.accepts(message));
            let is_held = message.group_id().is_some()
                && (!candidates.clone().all(has_credit)
                    || self
                        .holder(|it| it.message.group_id() == message.group_id())
                        .is_some());
            assert!(is_held || !candidates.any(has_credit), "{n} is starved");
        }
    }
}

fn with_cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        max_shrink_time: 5_000,
        ..ProptestConfig::default()
    }
}

fn histories() -> impl Strategy<Value = Vec<(u8, [u8; 3])>> {
    prop::collection::vec((0..22_u8, any::<[u8; 3]>()), 0..300)
}

fn check_history(history: Vec<(u8, [u8; 3])>, spills: bool) {
    let mut model = Model::new(spills);
    (0..)
        .zip(history)
        .for_each(|(n, step)| model.apply(n, step));
    while let Some(client) = model.clients.pop() {
        model.harness.close_session(client.consumer);
        model.check_deliveries();
    }

    model.open("", 1, false);
    for _ in 0..model.pending.len() {
        model.check_progress();
        model.apply(0, (8, [0; 3]));
    }

    assert!(model.pending.is_empty() && model.harness.spilled.is_empty());
    assert_eq!(
        (
            model.harness.stats(&queue("q")).pending,
            model.harness.machine.memory_used()
        ),
        (0, 0)
    );
}

proptest! {
    #![proptest_config(with_cases(48))]

    #[test]
    fn random_operation_sequences_never_reorder_or_starve_messages(history in histories(), spills in any::<bool>()) {
        check_history(history, spills);
    }
}

proptest! {
    #![proptest_config(with_cases(256))]

    #[test]
    #[ignore = "repeats a smaller test at scale; run `cargo xtask release-check slow`"]
    fn many_random_operation_sequences_never_reorder_or_starve_messages(history in histories(), spills in any::<bool>()) {
        check_history(history, spills);
    }
}

#[test]
fn replacement_keeps_the_place_of_its_key_unless_its_group_has_other_messages() {
    for (keyed_group, other_group, expected) in [
        ("", "", [1, 6, 3, 5]),
        ("g", "h", [1, 6, 3, 5]),
        ("g", "g", [1, 3, 5, 6]),
    ] {
        let mut harness = Harness::new();
        let connection = harness.connect();
        // Its cursor passes the place before the last replacement arrives.
        let picky = selective(&mut harness, connection, "n = 6", window(1));
        for n in 1..=6 {
            let mut message = numbered(n, other_group);
            if n % 2 == 0 {
                message = numbered(n, keyed_group);
                message.set_property(REPLACE_KEY, "even").unwrap();
            }
            harness.send(connection, message);
        }
        assert_eq!(sequences(&harness.received(picky)), [6]);
        harness.close(picky, 0);
        let consumer = selective(&mut harness, connection, "", window(10));
        assert_eq!(sequences(&harness.received(consumer)), expected);
    }
}
