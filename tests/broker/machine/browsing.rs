//! Tests that queue browsers see messages in order without consuming them.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::Input;
use corriere_broker_store::StoreError;
use corriere_core::provider::{AckKind, AcknowledgeMode, Command, Confirmation, ProviderError};
use corriere_core::{Destination, SessionId, TransactionId};

use super::harness::*;

fn filled_queue(
    count: u64,
) -> (
    Harness,
    corriere_broker::machine::ConnectionKey,
    Destination,
) {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=count {
        harness.send(connection, message(&orders, sequence));
    }
    (harness, connection, orders)
}

#[test]
fn browser_sees_in_flight_and_delayed_messages_without_consuming_them() {
    let (mut harness, connection, orders) = filled_queue(3);
    let consumer = harness.consumer(connection, &orders, window(2));
    harness.ack(consumer, 1, 1, failed());
    harness.send(connection, with_priority(&orders, 4, 9));
    let before = harness.stats(&orders);
    let (operations, marks) = (harness.operations.len(), harness.marks.clone());
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 10);
    let browsed = harness.received(browser);
    assert_eq!(delivery_counts(&browsed), [(4, 1), (1, 2), (2, 1), (3, 1)]);
    assert_eq!(harness.stats(&orders), before);
    assert_eq!(
        (harness.operations.len(), harness.marks.clone()),
        (operations, marks)
    );

    harness.received(consumer);
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 2), (4, 1)],
        "browsing should not affect delivery"
    );
}

#[test]
fn end_of_browse_event_does_not_require_credit() {
    let (mut harness, connection, orders) = filled_queue(5);
    let browser = harness.browser(connection, &orders);
    assert!(harness.received(browser).is_empty() && !harness.browse_finished(browser));
    harness.grant(browser, 2);
    harness.grant(browser, 2);
    assert_eq!(sequences(&harness.received(browser)), [1, 2, 3, 4]);
    assert!(!harness.browse_finished(browser));
    harness.grant(browser, 1);
    assert_eq!(
        harness.browse_ends,
        [(browser, 1)],
        "end of browse should follow the last message in the same step"
    );
    harness.grant(browser, 5);
    assert_eq!(sequences(&harness.received(browser)), [5]);
}

#[test]
fn browser_skips_messages_added_or_consumed_after_browsing_starts() {
    let (mut harness, connection, orders) = filled_queue(5);
    let consumer = harness.consumer(connection, &orders, window(3));
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 1);
    harness.ack(consumer, 2, 3, AckKind::Standard);
    harness.send(connection, with_priority(&orders, 6, 9));
    harness.send(connection, message(&orders, 7));
    harness.grant(browser, 10);
    assert_eq!(sequences(&harness.received(browser)), [1, 4, 5]);
    assert!(harness.browse_finished(browser));
}

#[test]
fn browser_ends_on_its_next_credit_grant_if_the_queue_has_been_emptied() {
    let (mut harness, connection, orders) = filled_queue(3);
    let browser = harness.browser(connection, &orders);
    let consumer = harness.consumer(connection, &orders, window(3));
    harness.ack(consumer, 1, 3, AckKind::Standard);
    harness.grant(browser, 1);
    assert_eq!(harness.browse_ends, [(browser, 0)]);
}

#[test]
fn browsing_missing_queue_does_not_create_it() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let browser = harness.browser(connection, &queue("nowhere"));
    assert_eq!(harness.browse_ends, [(browser, 0)]);
    assert!(harness.machine.destinations().is_empty());
    harness.close(browser, 0);
}

#[test]
fn broker_rejects_a_request_to_browse_a_topic() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let destination = Destination::topic("prices").unwrap();
    let (subscription, session) = (corriere_core::SubscriptionId(50), SessionId(1));
    let browse = Command::Browse {
        subscription,
        session,
        destination,
        selector: None,
    };
    let rejected = harness.call(connection, browse);
    assert!(
        matches!(&rejected, Err(ProviderError::InvalidDestination { destination, .. }) if destination == "topic://prices"),
        "{rejected:?}"
    );
}

#[test]
fn browser_acks_have_no_effect() {
    let (mut harness, connection, orders) = filled_queue(3);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 3);
    harness.begin(connection, 1);
    let before = harness.stats(&orders);
    for kind in [
        AckKind::Delivered,
        AckKind::Standard,
        failed(),
        poison(),
        AckKind::Expired,
        AckKind::Retained,
    ] {
        harness.ack(browser, 1, 3, kind);
    }

    harness.ack_in(browser, 1, 1, 3);
    harness.mark_delivered(browser, 3);
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.stats(&orders), before);
    assert_eq!(harness.pending(&orders), [1, 2, 3]);
    assert!(harness.attempts.is_empty());
}

#[test]
fn closed_browser_receives_no_more_messages_and_its_id_can_be_reused() {
    let (mut harness, connection, orders) = filled_queue(3);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 1);
    harness.close(browser, 0);
    let grant = Command::GrantCredit {
        subscription: browser.subscription,
        credit: 5,
    };
    let not_found = Err(ProviderError::NotFound {
        resource: format!("subscription {}", browser.subscription),
    });
    assert_eq!(harness.call(connection, grant), not_found);
    assert_eq!(sequences(&harness.received(browser)), [1]);

    let again = subscribe(SessionId(1), browser.subscription, &orders, window(1));
    harness.call_ok(connection, Command::OpenSubscription(Box::new(again)));
    let duplicate = Command::Browse {
        subscription: browser.subscription,
        session: SessionId(1),
        destination: orders,
        selector: None,
    };
    assert!(matches!(
        harness.call(connection, duplicate),
        Err(ProviderError::AlreadyExists { .. })
    ));
}

#[test]
fn browser_is_closed_when_its_session_or_connection_closes() {
    let (mut harness, connection, orders) = filled_queue(3);
    let browser = harness.browser(connection, &orders);
    harness.close_session(browser);
    harness.call_ok(
        connection,
        Command::OpenSession {
            session: SessionId(1),
            mode: AcknowledgeMode::Auto,
        },
    );
    let grant = Command::GrantCredit {
        subscription: browser.subscription,
        credit: 5,
    };
    assert!(matches!(
        harness.call(connection, grant),
        Err(ProviderError::NotFound { .. })
    ));

    let other = harness.browser(connection, &orders);
    harness.step(Input::Disconnected { connection });
    assert!(!harness.browse_finished(other));
    assert_eq!(harness.stats(&orders).pending, 3);
}

#[test]
fn draining_a_browser_revokes_its_unused_credit() {
    let (mut harness, connection, orders) = filled_queue(1);
    let browser = harness.browser(connection, &orders);
    let drain = Command::Drain {
        subscription: browser.subscription,
    };
    harness.call_ok(connection, drain);
    harness.grant(browser, 3);
    assert_eq!(
        (
            sequences(&harness.received(browser)),
            harness.browse_finished(browser)
        ),
        (vec![1], true)
    );
}

/// Creates a queue larger than the memory limit, so that most bodies are paged out.
fn paged_out_queue(
    count: u64,
) -> (
    Harness,
    corriere_broker::machine::ConnectionKey,
    Destination,
) {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 4_000,
        redelivery: policy(),
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=count {
        harness.send(connection, message(&orders, sequence));
    }
    harness.loads.clear();
    (harness, connection, orders)
}

#[test]
fn browser_loads_paged_out_messages_in_small_batches_without_caching_them() {
    let (mut harness, connection, orders) = paged_out_queue(100);
    let used = harness.machine.memory_used();
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 5);
    harness.grant(browser, 500);
    let mut loaded = 0;
    while !harness.loads.is_empty() {
        assert!(
            harness.loads.len() <= 16,
            "too many concurrent loads: {}",
            harness.loads.len()
        );
        let requested = std::mem::take(&mut harness.loads);
        loaded += requested.len();
        let messages = requested
            .into_iter()
            .map(|stored| (stored, Ok(harness.stored_message(stored).unwrap())));
        let messages = messages.collect();
        harness.step(Input::Loaded { messages });
    }

    assert!(loaded > 50, "only {loaded} messages were paged in");
    assert_eq!(
        sequences(&harness.received(browser)),
        (1..=100).collect::<Vec<_>>()
    );
    assert!(harness.browse_finished(browser));
    assert_eq!(
        harness.machine.memory_used(),
        used,
        "browsed bodies should not stay in memory"
    );
}

#[test]
fn browser_drain_completes_only_after_paged_out_messages_are_loaded() {
    let (mut harness, connection, orders) = paged_out_queue(100);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 60);
    let drain = harness.submit(
        connection,
        Command::Drain {
            subscription: browser.subscription,
        },
    );
    assert_eq!(harness.outcome(drain), None);
    harness.complete_loads();
    assert_eq!(harness.outcome(drain), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.received(browser).len(), 60);
}

#[test]
fn message_needed_by_both_a_consumer_and_a_browser_is_loaded_only_once() {
    let (mut harness, connection, orders) = paged_out_queue(100);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 500);
    let consumer = harness.consumer(connection, &orders, window(100));
    let mut unique = harness.loads.clone();
    unique.sort_unstable();
    unique.dedup();
    assert_eq!(unique.len(), harness.loads.len());
    harness.complete_loads();
    assert_eq!(
        sequences(&harness.received(browser)),
        (1..=100).collect::<Vec<_>>()
    );
    assert_eq!(harness.received(consumer).len(), 100);
}

#[test]
fn corrupt_message_is_skipped_by_the_browser_and_reported_only_once() {
    let (mut harness, connection, orders) = paged_out_queue(100);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 500);
    let mut requested = std::mem::take(&mut harness.loads);
    let corrupt = requested.remove(1);
    let lost = sequence_of_stored(&harness, corrupt);
    let error = StoreError::Corrupt {
        location: "journal 1".to_owned(),
        reason: "a bit".to_owned(),
    };
    let mut messages = vec![(corrupt, Err(error))];
    messages.extend(
        requested
            .into_iter()
            .map(|stored| (stored, Ok(harness.stored_message(stored).unwrap()))),
    );
    harness.step(Input::Loaded { messages });
    harness.complete_loads();
    let expected: Vec<u64> = (1..=100).filter(|sequence| *sequence != lost).collect();
    assert_eq!(sequences(&harness.received(browser)), expected);
    assert!(harness.browse_finished(browser));
    assert_eq!(
        harness
            .quarantined
            .iter()
            .map(|entry| entry.stored)
            .collect::<Vec<_>>(),
        [corrupt]
    );

    let again = harness.browser(connection, &orders);
    harness.grant(again, 500);
    let consumer = harness.consumer(connection, &orders, window(200));
    harness.complete_loads();
    assert_eq!(harness.received(again).len(), 99);
    assert_eq!(
        harness.received(consumer).len(),
        99,
        "later messages should still be delivered"
    );
    assert_eq!(harness.quarantined.len(), 1);
}

#[test]
fn browse_completes_if_messages_are_consumed_while_being_loaded_from_the_store() {
    let (mut harness, connection, orders) = paged_out_queue(100);
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 500);
    let requested = std::mem::take(&mut harness.loads);
    let consumer = harness.consumer(connection, &orders, window(100));
    let to_consume: Vec<_> = requested
        .iter()
        .take(3)
        .map(|stored| sequence_of_stored(&harness, *stored))
        .collect();

    // Complete the loads of both the browser and the consumer before the consumer acknowledges.
    let first: Vec<_> = std::mem::take(&mut harness.loads);
    let all = requested.into_iter().chain(first);
    let messages = all
        .map(|stored| (stored, Ok(harness.stored_message(stored).unwrap())))
        .collect();
    harness.step(Input::Loaded { messages });
    let numbers: Vec<u64> = harness
        .received(consumer)
        .iter()
        .map(|dispatch| dispatch.number)
        .collect();
    harness.ack(consumer, 1, *numbers.last().unwrap(), AckKind::Standard);
    harness.complete_loads();
    let browsed = sequences(&harness.received(browser));
    assert!(
        to_consume.iter().all(|sequence| browsed.contains(sequence)),
        "messages loaded before the ack should be browsed"
    );
    assert!(harness.browse_finished(browser));
    assert_eq!(
        browsed.len(),
        browsed
            .iter()
            .collect::<std::collections::BTreeSet<_>>()
            .len()
    );
}

#[test]
fn broker_rejects_a_browser_ack_that_refers_to_an_unknown_transaction() {
    let (mut harness, connection, orders) = filled_queue(1);
    let browser = harness.browser(connection, &orders);
    let ack = acknowledge(
        browser,
        1,
        1,
        AckKind::Standard,
        Some(TransactionId::Local(404)),
    );
    assert!(matches!(
        harness.call(connection, ack),
        Err(ProviderError::NotFound { .. })
    ));
}

fn sequence_of_stored(harness: &Harness, stored: corriere_broker_store::StoredId) -> u64 {
    harness
        .stored_message(stored)
        .unwrap()
        .headers()
        .message_id
        .as_ref()
        .unwrap()
        .sequence
}
