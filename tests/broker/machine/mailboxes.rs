//! Mailboxes, wills, and the facts that persist them and retained messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Input, Machine};
use corriere_broker_store::{
    EnqueueReason, Fact, LifetimeStats, Recipient, Recovered, RecoveredSubscription, ScanRange,
    StoreError, StoreOperation, StoredId,
};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::RETAIN;
use corriere_core::provider::{
    AcceptorCommand, AckKind, Command, Confirmation, MAILBOX_STATE_KEY, MailboxCommand,
    MailboxContents, MailboxFilter, OpenMailbox, ProviderError,
};
use corriere_core::{
    Body, DeliveryMode, Destination, DiscardReason, Message, SessionId, SubscriptionId, Value,
};

use crate::harness::{Consumer, Harness, message, non_persistent, sequences, window};

const MINUTE: Duration = Duration::from_secs(60);

fn topic(name: &str) -> Destination {
    Destination::topic(name).unwrap()
}

fn command(command: MailboxCommand) -> Command {
    Command::Acceptor(AcceptorCommand::Mailbox(Box::new(command)))
}

/// A durable mailbox that expires after a minute.
fn durable() -> OpenMailbox {
    OpenMailbox {
        name: "session".into(),
        subscription: SubscriptionId(1_000),
        session: SessionId(1),
        prefetch: 100,
        resumes: true,
        expiry: MINUTE,
        will: None,
        will_delay: Duration::ZERO,
    }
}

fn with_will(sequence: u64, will_delay: Duration) -> OpenMailbox {
    OpenMailbox {
        will: Some(Arc::new(message(&topic("wills"), sequence))),
        will_delay,
        ..durable()
    }
}

/// Connects and opens a mailbox. Returns its consumer, and its contents if it existed.
fn open(
    harness: &mut Harness,
    client_id: &str,
    open: OpenMailbox,
) -> (Consumer, Option<MailboxContents>) {
    let connection = harness.connect_as(Some(client_id));
    let consumer = Consumer {
        connection,
        session: open.session,
        subscription: open.subscription,
    };
    match harness
        .call(connection, command(MailboxCommand::Open(open)))
        .unwrap()
    {
        Confirmation::Resumed(contents) => (consumer, Some(*contents)),
        _ => (consumer, None),
    }
}

fn filter(name: &str) -> MailboxFilter {
    MailboxFilter {
        topic: topic(name),
        group: None,
        collects_offline: true,
        options: 7,
    }
}

fn bind_command(filter: MailboxFilter) -> Command {
    command(MailboxCommand::Bind {
        filter,
        replays_retained: true,
        consumer: None,
    })
}

fn bind(harness: &mut Harness, mailbox: Consumer, filter: MailboxFilter) {
    harness.call_ok(mailbox.connection, bind_command(filter));
}

fn disconnect(harness: &mut Harness, connection: ConnectionKey) {
    harness.step(Input::Disconnected { connection });
    harness.advance(Duration::ZERO);
}

fn retained(name: &str, sequence: u64) -> Message {
    let mut message = non_persistent(&topic(name), sequence);
    *message.body_mut().unwrap() = Body::text("value");
    message
        .properties_mut_unchecked()
        .set_unchecked(RETAIN, true.into());
    message
}

fn persistent_retained(name: &str, sequence: u64) -> Message {
    let mut message = retained(name, sequence);
    message.headers_mut().delivery_mode = DeliveryMode::Persistent;
    message
}

/// Returns the facts that are in the store.
fn facts(harness: &Harness) -> Vec<Fact> {
    let mut facts = BTreeMap::new();
    for operation in &harness.operations {
        match operation {
            StoreOperation::PutFact(fact) => _ = facts.insert(&fact.key, fact),
            StoreOperation::DeleteFact(key) => _ = facts.remove(key),
            _ => {}
        }
    }
    facts.into_values().cloned().collect()
}

/// Returns a broker that has recovered the subscriptions and the facts of `before`.
fn restart(before: &Harness) -> Harness {
    let (mut subscriptions, mut removed, mut last_id) =
        (BTreeMap::new(), BTreeSet::new(), StoredId(0));
    for operation in &before.operations {
        match operation.clone() {
            StoreOperation::CreateSubscription {
                subscription,
                topic,
                no_local,
                selector,
                shared,
            } => {
                let recovered = RecoveredSubscription {
                    subscription: subscription.clone(),
                    topic,
                    no_local,
                    selector,
                    shared,
                    is_rescued: false,
                    offline_since: None,
                    totals: LifetimeStats::default(),
                    last_sequence: 0,
                    messages: Vec::new(),
                    pages: Vec::new(),
                };
                subscriptions.insert(subscription, recovered);
            }
            StoreOperation::RemoveSubscription(name) => drop(subscriptions.remove(&name)),
            StoreOperation::Append {
                stored, recipients, ..
            } => {
                last_id = last_id.max(stored.nth(recipients.len() - 1));
            }
            StoreOperation::Remove { stored, .. } => _ = removed.insert(stored),
            _ => {}
        }
    }

    for (name, subscription) in &mut subscriptions {
        let recipient = Recipient::Subscription(name.clone());
        subscription.messages = before.scan(&ScanRange {
            recipient,
            priority: None,
            sequences: 1..=u64::MAX,
        });
        subscription.last_sequence = subscription.messages.len() as u64;
        subscription
            .messages
            .retain(|message| !removed.contains(&message.stored));
    }

    let subscriptions = subscriptions.into_values().collect();
    let recovered = Recovered {
        subscriptions,
        last_id,
        facts: facts(before),
        ..Recovered::default()
    };
    let machine = Machine::recovered(BrokerConfig::default(), recovered, true, before.now);
    let mut after = Harness::from_machine(machine);
    after.now = before.now;
    after.operations.clone_from(&before.operations);
    after
}

/// Restarts the broker as if it had crashed when the store had only the first `count` operations.
fn restart_after(before: &Harness, count: usize) -> Harness {
    let mut stored = Harness::new();
    (stored.now, stored.operations) = (before.now, before.operations[..count].to_vec());
    restart(&stored)
}

/// Lets a few seconds pass, and returns the sequence numbers that `mailbox` has received.
fn receive_all(harness: &mut Harness, mailbox: Consumer) -> Vec<u64> {
    for _ in 0..10 {
        harness.now = harness.now.saturating_add(Duration::from_millis(300));
        harness.step(Input::Tick);
        harness.finish_postponed();
        harness.complete_loads();
    }
    sequences(&harness.received(mailbox))
}

/// Fails the batches that a paused store is holding, and lets later ones succeed.
fn reject_pending(harness: &mut Harness) {
    while !harness.pending_batches.is_empty() {
        harness.complete_batch(Err(StoreError::Io("rejected".to_owned())));
    }
    harness.store_paused = false;
}

#[test]
fn changing_filters_keeps_the_backlog_in_order_and_overlapping_filters_deliver_once() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let (mailbox, _) = open(
        &mut harness,
        "device",
        OpenMailbox {
            prefetch: 1,
            ..durable()
        },
    );
    bind(&mut harness, mailbox, filter("a.>"));
    bind(&mut harness, mailbox, filter("a.*"));
    harness.send(sender, message(&topic("a.b"), 1));
    harness.send(sender, message(&topic("c"), 2));
    bind(&mut harness, mailbox, filter("c"));
    harness.send(sender, message(&topic("c"), 3));
    harness.send(sender, message(&topic("a.b"), 4));
    harness.call_ok(
        mailbox.connection,
        command(MailboxCommand::Unbind {
            topic: topic("c"),
            group: None,
        }),
    );
    harness.send(sender, message(&topic("c"), 5));
    disconnect(&mut harness, mailbox.connection);

    let (mailbox, contents) = open(&mut harness, "device", durable());
    assert_eq!(contents.unwrap().filters, [filter("a.*"), filter("a.>")]);
    let received = harness.received(mailbox);
    assert_eq!(sequences(&received), [1, 3, 4]);
    assert_eq!(received[1].message.headers().destination, Some(topic("c")));
}

#[test]
fn offline_mailbox_collects_only_persistent_messages_of_collecting_filters() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter("a"));
    bind(
        &mut harness,
        mailbox,
        MailboxFilter {
            collects_offline: false,
            ..filter("b")
        },
    );
    disconnect(&mut harness, mailbox.connection);
    harness.send(sender, non_persistent(&topic("a"), 1));
    harness.send(sender, message(&topic("b"), 2));
    harness.send(sender, message(&topic("a"), 3));

    let (mailbox, _) = open(&mut harness, "device", durable());
    harness.send(sender, non_persistent(&topic("a"), 4));
    assert_eq!(sequences(&harness.received(mailbox)), [3, 4]);
}

#[test]
fn expired_or_replaced_mailbox_leaves_nothing_in_the_store() {
    let mut harness = Harness::new();
    for client_id in ["expires", "replaced"] {
        let (mailbox, _) = open(&mut harness, client_id, durable());
        bind(&mut harness, mailbox, filter("a"));
        disconnect(&mut harness, mailbox.connection);
    }
    let clean = OpenMailbox {
        resumes: false,
        expiry: Duration::ZERO,
        ..durable()
    };
    assert_eq!(open(&mut harness, "replaced", clean).1, None);
    harness.advance(MINUTE - Duration::from_millis(1));
    assert_eq!(harness.machine.durable_subscriptions().len(), 1);
    harness.advance(Duration::from_millis(1));
    assert!(harness.machine.durable_subscriptions().is_empty());
    assert!(facts(&harness).is_empty());

    let sender = harness.connect();
    let stored = harness.operations.len();
    harness.send(sender, message(&topic("a"), 1));
    assert_eq!(harness.operations.len(), stored);
}

#[test]
fn state_is_written_atomically_with_a_send_and_with_an_acknowledgement() {
    let mut harness = Harness::new();
    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter("a"));
    harness.store_paused = true;

    let mut marked = message(&topic("a"), 1);
    marked
        .properties_mut_unchecked()
        .set_unchecked(MAILBOX_STATE_KEY, Value::Int(5));
    let before = harness.operations.len();
    harness.send(mailbox.connection, marked);
    assert_eq!(
        (
            harness.pending_batches.len(),
            harness.operations.len() - before
        ),
        (1, 2)
    );
    harness.complete_batch(Ok(()));

    let put = MailboxCommand::Put {
        key: 6,
        value: Some(Bytes::from_static(b"x")),
        acknowledges: Some(1),
    };
    let request = harness.submit(mailbox.connection, command(put));
    assert_eq!(
        (
            harness.pending_batches.len(),
            harness.operations.len() - before
        ),
        (1, 4)
    );
    assert_eq!(harness.outcome(request), None);
    harness.complete_batch(Ok(()));
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));

    let (_, contents) = open(&mut restart(&harness), "device", durable());
    let state = vec![(5, Bytes::new()), (6, Bytes::from_static(b"x"))];
    assert_eq!(
        contents,
        Some(MailboxContents {
            filters: vec![filter("a")],
            state
        })
    );
}

#[test]
fn resuming_waits_for_the_sends_of_the_previous_connection() {
    let mut harness = Harness::new();
    let (mailbox, _) = open(&mut harness, "device", durable());
    harness.store_paused = true;
    let mut marked = message(&topic("unheard"), 1);
    marked
        .properties_mut_unchecked()
        .set_unchecked(MAILBOX_STATE_KEY, Value::Int(5));
    harness.send(mailbox.connection, marked);
    harness.step(Input::Disconnected {
        connection: mailbox.connection,
    });

    let connection = harness.connect_as(Some("device"));
    let request = harness.submit(connection, command(MailboxCommand::Open(durable())));
    harness.store_paused = false;
    harness.step(Input::Tick);
    let contents = MailboxContents {
        filters: Vec::new(),
        state: vec![(5, Bytes::new())],
    };
    assert_eq!(
        harness.outcome(request),
        Some(&Ok(Confirmation::Resumed(Box::new(contents))))
    );
}

#[test]
fn filters_collect_the_first_message_after_a_restart() {
    let mut harness = Harness::new();
    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter("a"));

    let mut after = restart(&harness);
    let sender = after.connect();
    after.send(sender, message(&topic("a"), 1));
    let (mailbox, _) = open(&mut after, "device", durable());
    assert_eq!(sequences(&after.received(mailbox)), [1]);
}

#[test]
fn will_waits_for_its_delay_and_is_cancelled_by_resuming_or_leaving() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let watcher = harness.consumer(connection, &topic("wills"), window(10));
    let delay = Duration::from_secs(10);

    let (mailbox, _) = open(&mut harness, "device", with_will(1, delay));
    disconnect(&mut harness, mailbox.connection);
    let (mailbox, _) = open(&mut harness, "device", with_will(2, delay));
    harness.call_ok(
        mailbox.connection,
        command(MailboxCommand::Leave {
            expiry: None,
            keeps_will: false,
        }),
    );
    disconnect(&mut harness, mailbox.connection);
    let (mailbox, _) = open(&mut harness, "device", with_will(3, delay));
    disconnect(&mut harness, mailbox.connection);
    harness.advance(delay - Duration::from_millis(1));
    assert!(harness.received(watcher).is_empty());
    harness.advance(Duration::from_millis(1));
    assert_eq!(sequences(&harness.received(watcher)), [3]);

    // The end of the mailbox also ends the delay.
    let (mailbox, _) = open(&mut harness, "device", with_will(4, 10 * MINUTE));
    disconnect(&mut harness, mailbox.connection);
    harness.advance(MINUTE);
    assert_eq!(sequences(&harness.received(watcher)), [4]);
    assert!(facts(&harness).is_empty());
}

#[test]
fn will_of_a_connection_that_a_crash_has_ended_is_published_after_the_restart() {
    let mut harness = Harness::new();
    let (watcher, _) = open(&mut harness, "watcher", durable());
    bind(&mut harness, watcher, filter("wills"));
    open(
        &mut harness,
        "device",
        OpenMailbox {
            expiry: Duration::ZERO,
            ..with_will(1, MINUTE)
        },
    );

    let mut after = restart(&harness);
    let (watcher, _) = open(&mut after, "watcher", durable());
    assert_eq!(sequences(&after.received(watcher)), [1]);
}

/// Opens a mailbox that watches the wills, and one with a retained will that ends with its
/// connection.
fn watcher_and_device(harness: &mut Harness) -> (Consumer, Consumer) {
    let (watcher, _) = open(harness, "watcher", durable());
    bind(harness, watcher, filter("wills"));
    let will = Some(Arc::new(persistent_retained("wills", 1)));
    let (device, _) = open(
        harness,
        "device",
        OpenMailbox {
            expiry: Duration::ZERO,
            will,
            ..durable()
        },
    );
    (watcher, device)
}

#[test]
fn will_is_published_once_and_retained_after_a_crash_at_any_batch() {
    let mut harness = Harness::new();
    let (_, device) = watcher_and_device(&mut harness);
    let first = harness.batch_ends.len() - 1;
    disconnect(&mut harness, device.connection);

    for &count in &harness.batch_ends[first..] {
        let mut after = restart_after(&harness, count);
        let (watcher, _) = open(&mut after, "watcher", durable());
        assert_eq!(
            receive_all(&mut after, watcher),
            [1],
            "after {count} operations"
        );
        let (late, _) = open(&mut after, "late", durable());
        bind(&mut after, late, filter("wills"));
        assert_eq!(
            receive_all(&mut after, late),
            [1],
            "after {count} operations"
        );
    }
}

#[test]
fn will_that_the_store_rejects_is_published_later_and_only_once() {
    let mut harness = Harness::new();
    let (watcher, device) = watcher_and_device(&mut harness);
    harness.store_paused = true;
    disconnect(&mut harness, device.connection);
    reject_pending(&mut harness);
    assert!(harness.received(watcher).is_empty());
    assert_eq!(receive_all(&mut harness, watcher), [1]);
    harness.ack(watcher, 1, 1, AckKind::Individual);
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn will_that_had_to_wait_does_not_replace_a_newer_retained_message() {
    let mut harness = Harness::new();
    let (watcher, device) = watcher_and_device(&mut harness);
    let sender = harness.connect();
    harness.store_paused = true;
    disconnect(&mut harness, device.connection);
    reject_pending(&mut harness);
    harness.send(sender, persistent_retained("wills", 2));
    assert_eq!(receive_all(&mut harness, watcher), [2, 1]);

    let (late, _) = open(&mut harness, "late", durable());
    bind(&mut harness, late, filter("wills"));
    assert_eq!(receive_all(&mut harness, late), [2]);
}

#[test]
fn group_shares_its_messages_and_ends_with_its_last_member() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let shared = MailboxFilter {
        group: Some("workers".into()),
        ..filter("jobs.*")
    };
    let members = ["one", "two"].map(|client_id| {
        let (mailbox, _) = open(
            &mut harness,
            client_id,
            OpenMailbox {
                expiry: Duration::ZERO,
                ..durable()
            },
        );
        let subscription = SubscriptionId(1_001);
        let (filter, consumer) = (shared.clone(), Some((subscription, 1)));
        let bind = MailboxCommand::Bind {
            filter,
            replays_retained: false,
            consumer,
        };
        harness.call_ok(mailbox.connection, command(bind));
        Consumer {
            subscription,
            ..mailbox
        }
    });
    harness.send(sender, message(&topic("jobs.a"), 1));
    harness.send(sender, message(&topic("jobs.b"), 2));
    for member in members {
        assert_eq!(harness.received(member).len(), 1);
        harness.ack(member, 1, 1, AckKind::Individual);
    }

    disconnect(&mut harness, members[0].connection);
    assert_eq!(harness.machine.durable_subscriptions().len(), 1);
    disconnect(&mut harness, members[1].connection);
    assert!(harness.machine.durable_subscriptions().is_empty());
}

#[test]
fn latest_retained_messages_survive_a_restart_and_are_confirmed_once_stored() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    harness.store_paused = true;
    let request = harness.send(sender, retained("state.a", 1));
    assert_eq!(harness.outcome(request), None);
    harness.store_paused = false;
    harness.send(sender, retained("state.b", 2));
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    harness.send(sender, retained("state.a", 3));
    harness.send(sender, retained("state.c", 4));
    let mut empty = retained("state.b", 5);
    empty.clear_body();
    harness.send(sender, empty);
    assert_eq!(facts(&harness).len(), 2);

    let mut after = restart(&harness);
    let (mailbox, _) = open(&mut after, "device", durable());
    bind(&mut after, mailbox, filter("state.*"));
    assert_eq!(receive_all(&mut after, mailbox), [3, 4]);
}

#[test]
fn full_budget_rejects_a_users_new_retained_messages_and_drops_none() {
    let memory_limit = 8 * 25_000;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let (sender, expiration) = (harness.connect(), harness.now.saturating_add(MINUTE));
    let publish = |harness: &mut Harness, user: &str, name: &str, sequence: u64| {
        let mut message = retained(name, sequence);
        *message.body_mut().unwrap() = Body::bytes(Bytes::from(vec![0_u8; 10_000]));
        message
            .properties_mut_unchecked()
            .set_unchecked("JMSXUserID", user.into());
        if name == "expires" {
            message.headers_mut().expiration = Some(expiration);
        }
        let request = harness.send(sender, message);
        harness.outcome(request).unwrap().clone()
    };
    publish(&mut harness, "eve", "a", 1).unwrap();
    publish(&mut harness, "eve", "expires", 2).unwrap();
    assert!(matches!(
        publish(&mut harness, "eve", "b", 3),
        Err(ProviderError::QuotaExceeded { .. })
    ));
    publish(&mut harness, "eve", "a", 4).unwrap();
    publish(&mut harness, "ada", "c", 5).unwrap();
    harness.advance(2 * MINUTE);
    publish(&mut harness, "eve", "b", 6).unwrap();
    assert_eq!(facts(&harness).len(), 3);

    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter(">"));
    assert_eq!(sequences(&harness.received(mailbox)), [4, 5, 6]);
}

#[test]
fn send_is_rejected_if_its_transaction_would_retain_more_than_the_budget() {
    let memory_limit = 8 * 25_000;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let sender = harness.connect();
    harness.begin(sender, 1);
    let mut publish = |name: &str, sequence: u64| {
        let mut message = retained(name, sequence);
        *message.body_mut().unwrap() = Body::bytes(Bytes::from(vec![0_u8; 10_000]));
        let request = harness.send_in(sender, 1, message);
        harness.outcome(request).unwrap().clone()
    };
    publish("a", 1).unwrap();
    publish("b", 2).unwrap();
    publish("a", 3).unwrap();
    assert!(matches!(
        publish("c", 4),
        Err(ProviderError::InvalidMessage(_))
    ));
}

#[test]
fn retained_message_that_exceeds_the_whole_budget_is_not_back_pressure() {
    let memory_limit = 8 * 25_000;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let sender = harness.connect();
    let mut message = retained("a", 1);
    *message.body_mut().unwrap() = Body::bytes(Bytes::from(vec![0_u8; 25_000]));
    let request = harness.send(sender, message);
    let error = harness.outcome(request).unwrap().clone().unwrap_err();
    assert!(
        !error.is_full() && error.to_string().contains("`broker.memory_limit`"),
        "{error}"
    );
}

#[test]
fn many_retained_messages_are_replayed_in_several_steps() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let sender = harness.connect();
    for n in 1..=3_000 {
        harness.send(sender, retained(&format!("state.{n:04}"), n));
    }

    let (mailbox, _) = open(
        &mut harness,
        "device",
        OpenMailbox {
            prefetch: 5_000,
            ..durable()
        },
    );
    bind(&mut harness, mailbox, filter("state.*"));
    let mut received = sequences(&harness.received(mailbox));
    assert!(received.len() < 3_000);

    for _ in 0..10 {
        harness.advance(Duration::from_millis(1));
        harness.finish_postponed();
    }
    received.extend(sequences(&harness.received(mailbox)));
    assert_eq!(received, (1..=3_000).collect::<Vec<u64>>());
}

/// Retains the persistent messages 1 to `count` on `state.001` and so on. Returns their sender and
/// an empty mailbox.
fn retain_states(harness: &mut Harness, count: u64) -> (ConnectionKey, Consumer) {
    let sender = harness.connect();
    for n in 1..=count {
        harness.send(sender, persistent_retained(&format!("state.{n:03}"), n));
    }
    (
        sender,
        open(
            harness,
            "device",
            OpenMailbox {
                prefetch: 1_000,
                ..durable()
            },
        )
        .0,
    )
}

/// Resumes the mailbox of [`retain_states`], and returns what it receives.
fn resume_device(harness: &mut Harness) -> Vec<u64> {
    let (mailbox, contents) = open(
        harness,
        "device",
        OpenMailbox {
            prefetch: 1_000,
            ..durable()
        },
    );
    assert!(contents.is_some());
    receive_all(harness, mailbox)
}

#[test]
fn durable_mailbox_gets_each_retained_message_once_after_a_crash_at_any_batch() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let (_, mailbox) = retain_states(&mut harness, 520);
    let (first, expected) = (harness.batch_ends.len(), (1..=520).collect::<Vec<u64>>());
    bind(&mut harness, mailbox, filter("state.*"));
    assert_eq!(receive_all(&mut harness, mailbox), expected);

    for &count in &harness.batch_ends[first..] {
        let mut after = restart_after(&harness, count);
        assert_eq!(
            resume_device(&mut after),
            expected,
            "after {count} operations"
        );
    }
}

#[test]
fn replay_waits_for_a_full_store_and_skips_later_messages_after_a_restart() {
    let mut harness = Harness::new();
    let (sender, mailbox) = retain_states(&mut harness, 2);
    harness.step(Input::StoreFull {
        reason: "no space".into(),
    });
    bind(&mut harness, mailbox, filter("state.*"));
    assert!(receive_all(&mut harness, mailbox).is_empty());
    disconnect(&mut harness, mailbox.connection);
    harness.advance(Duration::from_millis(100));
    let soon = harness.now.saturating_add(Duration::from_millis(100));
    assert!(
        harness.wake_at.is_none_or(|at| at > soon),
        "an offline mailbox should not poll"
    );

    harness.step(Input::StoreSpaceAvailable);
    harness.send(sender, persistent_retained("state.002", 3));
    assert_eq!(resume_device(&mut restart(&harness)), [3, 1]);
}

#[test]
fn replay_is_repeated_if_the_store_rejects_its_copies() {
    let mut harness = Harness::new();
    let (_, mailbox) = retain_states(&mut harness, 2);
    harness.store_paused = true;
    let request = harness.submit(mailbox.connection, bind_command(filter("state.*")));
    assert_eq!(harness.outcome(request), None);
    harness.complete_batch(Ok(()));
    reject_pending(&mut harness);
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.machine.memory_used(), 0);
    assert_eq!(receive_all(&mut harness, mailbox), [1, 2]);
}

#[test]
fn repeated_replays_stay_within_the_share_of_a_nearly_full_store() {
    let mut harness = Harness::new();
    let (sender, mailbox) = retain_states(&mut harness, 0);
    let mut large = persistent_retained("large", 1);
    *large.body_mut().unwrap() = Body::bytes(Bytes::from(vec![0_u8; 10_000]));
    harness.send(sender, large);
    harness.step(Input::StoreReserve {
        bytes: Some(16 * 20_000),
    });
    for _ in 0..5 {
        bind(&mut harness, mailbox, filter("large"));
    }
    assert_eq!(receive_all(&mut harness, mailbox), [1]);
    harness.ack(mailbox, 1, 1, AckKind::Individual);
    assert_eq!(receive_all(&mut harness, mailbox), [1]);
}

#[test]
fn repeated_replays_cannot_fill_a_store_without_a_limit() {
    let (limit, size) = (BrokerConfig::default().memory_limit, 4_u32 << 20);
    // Only a broker that can page out could store more than its memory holds.
    let mut harness = restart(&Harness::new());
    let sender = harness.connect();
    let mut large = persistent_retained("large", 1);
    *large.body_mut().unwrap() =
        Body::bytes(Bytes::from(vec![0_u8; usize::try_from(size).unwrap()]));
    harness.send(sender, large);
    let (mailbox, _) = open(
        &mut harness,
        "device",
        OpenMailbox {
            prefetch: 1,
            ..durable()
        },
    );
    let fitting = limit / u64::from(size);
    for _ in 0..3 * fitting {
        bind(&mut harness, mailbox, filter("large"));
    }

    let is_copy = |it: &&StoreOperation| {
        matches!(
            it,
            StoreOperation::Append {
                reason: EnqueueReason::Copied,
                ..
            }
        )
    };
    let copies = harness.operations.iter().filter(is_copy).count() as u64;
    assert!((fitting / 2..=fitting).contains(&copies), "{copies} copies");
}

#[test]
fn retained_copy_never_follows_the_message_that_replaces_it() {
    let mut harness = Harness::new();
    let (sender, mailbox) = retain_states(&mut harness, 1);
    // A message that needs no store overtakes the write of the copy.
    harness.store_paused = true;
    harness.submit(mailbox.connection, bind_command(filter("state.*")));
    harness.send(sender, retained("state.001", 2));
    harness.store_paused = false;
    assert_eq!(receive_all(&mut harness, mailbox), [2]);

    // The newer message is being written when the filter is bound again.
    harness.store_paused = true;
    harness.send(sender, persistent_retained("state.001", 3));
    harness.submit(mailbox.connection, bind_command(filter("state.*")));
    harness.store_paused = false;
    assert_eq!(receive_all(&mut harness, mailbox), [3, 3]);
    assert_eq!(resume_device(&mut restart(&harness)), [3, 3]);
}

#[test]
fn replay_that_ends_during_its_write_does_not_continue_and_leaves_no_fact() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let (_, mailbox) = retain_states(&mut harness, 520);
    harness.store_paused = true;
    harness.submit(mailbox.connection, bind_command(filter("state.*")));
    harness.submit(mailbox.connection, bind_command(filter("state.*")));
    harness.submit(
        mailbox.connection,
        command(MailboxCommand::Unbind {
            topic: topic("state.*"),
            group: None,
        }),
    );
    harness.store_paused = false;
    assert!(!receive_all(&mut harness, mailbox).contains(&520));
    // Only the lifetime of the mailbox is left beside the retained messages.
    assert_eq!(facts(&harness).len(), 521);

    harness.store_paused = true;
    harness.submit(mailbox.connection, bind_command(filter("state.001")));
    harness.step(Input::Disconnected {
        connection: mailbox.connection,
    });
    harness.finish_postponed();
    harness.now = harness.now.saturating_add(MINUTE);
    harness.step(Input::Tick);
    harness.store_paused = false;
    receive_all(&mut harness, mailbox);
    assert!(harness.machine.durable_subscriptions().is_empty());
    assert_eq!(
        (facts(&harness).len(), harness.machine.memory_used()),
        (520, 0)
    );
}

#[test]
fn filter_without_retained_messages_needs_only_its_own_fact() {
    let mut harness = Harness::new();
    let (_, mailbox) = retain_states(&mut harness, 1);
    let before = harness.operations.len();
    bind(&mut harness, mailbox, filter("other.*"));
    bind(&mut harness, mailbox, filter("other.*"));
    assert_eq!(harness.operations.len(), before + 1);
}

#[test]
fn number_of_topics_that_mailbox_connections_only_publish_to_is_bounded() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let (mailbox, _) = open(&mut harness, "device", durable());
    harness.send(mailbox.connection, non_persistent(&topic("watched"), 0));
    let connection = harness.connect();
    let watcher = harness.consumer(connection, &topic("watched"), window(10));
    for n in 1..17_000 {
        harness.send(
            mailbox.connection,
            non_persistent(&topic(&format!("device.{n}")), n),
        );
    }
    assert_eq!(harness.machine.destinations().len(), 16_384);
    harness.send(
        mailbox.connection,
        non_persistent(&topic("watched"), 17_000),
    );
    assert_eq!(sequences(&harness.received(watcher)), [17_000]);
}

fn with_body(mut message: Message, bytes: usize) -> Message {
    *message.body_mut().unwrap() = Body::bytes(Bytes::from(vec![0_u8; bytes]));
    message
}

fn discarded(harness: &Harness, reason: DiscardReason) -> u64 {
    harness
        .discards
        .iter()
        .filter(|it| it.reason == reason)
        .map(|it| it.count)
        .sum()
}

#[test]
fn retained_messages_beyond_their_memory_are_loaded_for_each_kind_of_subscriber() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 800_000,
        ..BrokerConfig::default()
    });
    let (sender, expected) = (harness.connect(), (1..=20).collect::<Vec<u64>>());
    for &n in &expected {
        let request = harness.send(
            sender,
            with_body(persistent_retained(&format!("state.{n:02}"), n), 10_000),
        );
        assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    }
    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter("state.*"));
    assert!(!harness.loads.is_empty());
    assert_eq!(receive_all(&mut harness, mailbox), expected);

    let consumer = harness.custom_consumer(sender, &topic("state.*"), window(100), |it| {
        it.is_retroactive = true;
    });
    assert_eq!(receive_all(&mut harness, consumer), expected);
}

#[test]
fn retained_messages_for_retroactive_consumers_wait_for_memory() {
    let memory_limit = 100_000;
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit,
        ..BrokerConfig::default()
    });
    let (idle, late) = (harness.connect(), harness.connect());
    harness.send(late, with_body(retained("state", 1), 10_000));
    for _ in 0..30 {
        harness.custom_consumer(idle, &topic("state"), window(1), |it| {
            it.is_retroactive = true;
        });
    }
    let consumer = harness.custom_consumer(late, &topic("state"), window(1), |it| {
        it.is_retroactive = true;
    });
    assert!(receive_all(&mut harness, consumer).is_empty());
    assert!(harness.machine.memory_used() <= 2 * memory_limit);

    disconnect(&mut harness, idle);
    assert_eq!(receive_all(&mut harness, consumer), [1]);
}

#[test]
fn unreadable_retained_message_is_counted_and_does_not_hold_up_the_others() {
    let mut harness = Harness::new();
    retain_states(&mut harness, 2);
    let mut after = restart(&harness);
    let (mailbox, _) = open(&mut after, "late", durable());
    bind(&mut after, mailbox, filter("state.*"));
    let stored = after.loads.remove(0);
    after.step(Input::Loaded {
        messages: vec![(stored, Err(StoreError::NotFound { stored }))],
    });
    assert_eq!(receive_all(&mut after, mailbox), [2]);
    assert_eq!(discarded(&after, DiscardReason::NotRetained), 1);
}

#[test]
fn filter_that_is_bound_while_a_retained_will_is_being_stored_receives_it() {
    let mut harness = Harness::new();
    let (_, device) = watcher_and_device(&mut harness);
    let (late, _) = open(
        &mut harness,
        "late",
        OpenMailbox {
            expiry: Duration::ZERO,
            ..durable()
        },
    );
    harness.store_paused = true;
    disconnect(&mut harness, device.connection);
    harness.submit(late.connection, bind_command(filter("wills")));
    harness.store_paused = false;
    assert_eq!(receive_all(&mut harness, late), [1]);
}

#[test]
fn full_store_delays_wills_and_refuses_only_large_ones() {
    let mut harness = Harness::new();
    let (watcher, device) = watcher_and_device(&mut harness);
    harness.step(Input::StoreFull {
        reason: "no space".into(),
    });
    disconnect(&mut harness, device.connection);
    assert!(receive_all(&mut harness, watcher).is_empty());

    open(&mut harness, "small", with_will(2, MINUTE));
    let will = Some(Arc::new(with_body(message(&topic("wills"), 3), 60_000)));
    let connection = harness.connect_as(Some("large"));
    let outcome = harness.call(
        connection,
        command(MailboxCommand::Open(OpenMailbox { will, ..durable() })),
    );
    assert!(
        matches!(outcome, Err(ProviderError::QuotaExceeded { .. })),
        "{outcome:?}"
    );

    harness.step(Input::StoreSpaceAvailable);
    assert_eq!(receive_all(&mut harness, watcher), [1]);
}

#[test]
fn will_beyond_its_share_of_the_store_is_stored_or_refused_and_blocks_no_send() {
    let mut harness = Harness::new();
    harness.step(Input::StoreReserve {
        bytes: Some(16 * 20_000),
    });
    for (n, size, is_accepted) in [
        (1, 2_400, true),
        (2, 2_400, false),
        (3, 100, true),
        (4, 100, false),
    ] {
        let will = Some(Arc::new(with_body(message(&topic("wills"), n), size)));
        let connection = harness.connect_as(Some(&format!("device-{n}")));
        let outcome = harness.call(
            connection,
            command(MailboxCommand::Open(OpenMailbox { will, ..durable() })),
        );
        assert_eq!(outcome.is_ok(), is_accepted, "{outcome:?}");
    }

    assert_eq!(
        facts(&harness)
            .iter()
            .filter(|it| it.key.starts_with("will "))
            .count(),
        2
    );
    let sender = harness.connect();
    let request = harness.send(sender, with_body(persistent_retained("a", 4), 15_000));
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
}

#[test]
fn mailbox_with_messages_has_room_for_a_few_small_wills_beyond_the_share() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    let (mailbox, _) = open(&mut harness, "device", durable());
    bind(&mut harness, mailbox, filter("wills"));
    disconnect(&mut harness, mailbox.connection);
    harness.send(sender, message(&topic("wills"), 100));
    harness.step(Input::StoreReserve { bytes: Some(0) });

    let mut expected = vec![100];
    for n in 1..=30 {
        let connection = harness.connect_as(Some("device"));
        let resume = with_will(n, Duration::ZERO);
        if harness
            .call(connection, command(MailboxCommand::Open(resume)))
            .is_ok()
        {
            expected.push(n);
        }
        disconnect(&mut harness, connection);
    }
    assert!(
        expected.contains(&8) && !expected.contains(&30),
        "{expected:?}"
    );

    harness.step(Input::StoreReserve { bytes: None });
    assert_eq!(resume_device(&mut harness), expected);
}

#[test]
fn slow_mailbox_drops_only_what_it_gets_at_most_once_and_blocks_no_publisher() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1 << 20,
        ..BrokerConfig::default()
    });
    let sender = harness.connect();
    let [slow, fast] = ["slow", "fast"].map(|client_id| {
        let (mailbox, _) = open(&mut harness, client_id, durable());
        bind(&mut harness, mailbox, filter("cam.>"));
        mailbox
    });
    for n in 1..=200 {
        harness.send(
            sender,
            with_body(non_persistent(&topic("cam.a"), n), 10_000),
        );
        assert_eq!(sequences(&harness.received(fast)), [n]);
        harness.ack(fast, n, n, AckKind::Individual);
    }
    let kept = harness.received(slow).len() as u64;
    assert_eq!(
        kept + discarded(&harness, DiscardReason::SlowSubscriber),
        200
    );

    harness.send(sender, with_body(message(&topic("cam.a"), 201), 10_000));
    assert_eq!(sequences(&harness.received(slow)), [201]);
    bind(
        &mut harness,
        slow,
        MailboxFilter {
            collects_offline: false,
            ..filter("cam.>")
        },
    );
    harness.send(sender, with_body(message(&topic("cam.a"), 202), 10_000));
    assert!(harness.received(slow).is_empty());
}

#[test]
fn backlog_of_small_messages_does_not_drop_a_large_one() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1 << 20,
        ..BrokerConfig::default()
    });
    let (sender, mailbox) = retain_states(&mut harness, 0);
    bind(&mut harness, mailbox, filter("a"));
    for n in 1..=30 {
        harness.send(sender, non_persistent(&topic("a"), n));
    }
    harness.send(sender, with_body(non_persistent(&topic("a"), 31), 100_000));
    assert_eq!(harness.received(mailbox).len(), 31);
}

#[test]
fn retained_message_that_fills_the_share_of_the_store_can_be_replaced() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    harness.step(Input::StoreReserve {
        bytes: Some(16 * 15_000),
    });
    for n in 1..=3 {
        let request = harness.send(sender, with_body(persistent_retained("a", n), 10_000));
        assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    }
    let request = harness.send(sender, with_body(persistent_retained("b", 4), 10_000));
    assert_eq!(harness.outcome(request), None);
}

#[test]
fn retained_message_can_be_cleared_while_the_store_is_full() {
    let mut harness = Harness::new();
    let sender = harness.connect();
    harness.send(sender, with_body(persistent_retained("a", 1), 10));
    harness.step(Input::StoreFull {
        reason: "no space".into(),
    });
    let request = harness.send(sender, with_body(persistent_retained("a", 2), 0));
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
    assert!(facts(&harness).is_empty());
}

#[test]
fn expired_message_of_a_mailbox_is_deleted_and_counted() {
    let mut harness = Harness::new();
    let (sender, mailbox) = retain_states(&mut harness, 0);
    bind(&mut harness, mailbox, filter("a"));
    disconnect(&mut harness, mailbox.connection);
    let mut expiring = message(&topic("a"), 1);
    expiring.headers_mut().expiration = Some(harness.now.saturating_add(Duration::from_secs(1)));
    harness.send(sender, expiring);
    harness.advance(Duration::from_secs(2));
    assert_eq!(discarded(&harness, DiscardReason::Expired), 1);
    assert_eq!(harness.machine.destinations(), [topic("a")]);
}

#[test]
fn filters_with_wildcards_in_different_positions_are_limited_across_mailboxes() {
    let mut harness = Harness::new();
    let (first, _) = open(
        &mut harness,
        "first",
        OpenMailbox {
            expiry: Duration::ZERO,
            ..durable()
        },
    );
    let (second, _) = open(&mut harness, "second", durable());
    let shaped = |level: &str, wildcard: usize| {
        let mut levels = [level; 128];
        levels[wildcard] = "*";
        filter(&levels.join("."))
    };
    for wildcard in 0..32 {
        bind(&mut harness, first, shaped("a", wildcard));
    }
    bind(&mut harness, second, shaped("b", 0));
    let outcome = harness.call(second.connection, bind_command(shaped("a", 32)));
    assert!(
        matches!(outcome, Err(ProviderError::QuotaExceeded { .. })),
        "{outcome:?}"
    );

    disconnect(&mut harness, first.connection);
    bind(&mut harness, second, shaped("a", 32));
}

#[test]
fn filters_that_can_all_match_one_topic_are_limited() {
    let mut harness = Harness::new();
    let (mailbox, _) = open(&mut harness, "device", durable());
    let deep = |n: u32| filter(&format!("{n}{}", ".*".repeat(15)));
    for n in 0..256 {
        bind(&mut harness, mailbox, deep(n));
    }
    let outcome = harness.call(mailbox.connection, bind_command(deep(256)));
    assert!(
        matches!(outcome, Err(ProviderError::QuotaExceeded { .. })),
        "{outcome:?}"
    );
    bind(&mut harness, mailbox, filter("plain.>"));
    harness.call_ok(
        mailbox.connection,
        command(MailboxCommand::Unbind {
            topic: deep(0).topic,
            group: None,
        }),
    );
    bind(&mut harness, mailbox, deep(256));
}
