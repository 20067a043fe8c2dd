//! Tests per-destination limits and the byte limit on prefetched messages. Also checks that a full
//! destination does not block other destinations.

use std::time::Duration;

use corriere_broker::machine::{Input, RequestId};
use corriere_broker::{BrokerConfig, DestinationLimits, DestinationPolicy, FullPolicy};
use corriere_broker_store::{StoreError, StoreOperation};
use corriere_core::provider::{
    AcceptorCommand, AckKind, Command, Confirmation, Event, MAX_PREFETCH_BYTES, ProviderError,
    SendMessage,
};
use corriere_core::{Destination, DestinationPattern, Message, ProducerId, TransactionId};

use super::harness::*;
use super::spill::complete_spill;

const DONE: Option<&Outcome> = Some(&Ok(Confirmation::Done));
const MIB: u64 = 1024 * 1024;

pub(crate) fn with_size(mut message: Message, bytes: usize) -> Message {
    *message.body_mut().unwrap() = Message::from_bytes(vec![7; bytes]).body().clone();
    message
}

/// Returns a configuration that applies `limits` to every queue and topic.
pub(crate) fn limited(limits: DestinationLimits) -> BrokerConfig {
    let patterns = [
        DestinationPattern::queue(">"),
        DestinationPattern::topic(">"),
    ];
    let policies = patterns.map(|it| DestinationPolicy {
        limits,
        ..DestinationPolicy::new(it.unwrap())
    });
    BrokerConfig {
        policies: policies.into(),
        ..BrokerConfig::default()
    }
}

fn max_messages(count: u64, full_policy: FullPolicy) -> Harness {
    Harness::with_config(limited(DestinationLimits {
        max_messages: Some(count),
        full_policy,
        ..Default::default()
    }))
}

pub(crate) fn send_from_handler(
    harness: &mut Harness,
    consumer: Consumer,
    message: Message,
) -> RequestId {
    let (producer, session) = (ProducerId(2), consumer.session);
    harness.submit(
        consumer.connection,
        Command::OpenProducer {
            producer,
            session,
            identity: "ID:h".into(),
            destination: None,
        },
    );
    let send = SendMessage {
        producer,
        message: message.into(),
        transaction: None,
        timeout: None,
    };
    harness.submit(consumer.connection, Command::Send(send))
}

#[test]
fn full_destination_is_reported_once_and_does_not_block_other_destinations() {
    for full in [queue("full"), Destination::topic("full").unwrap()] {
        let mut harness = Harness::with_config(BrokerConfig {
            memory_limit: 4 * MIB,
            ..BrokerConfig::default()
        });
        let [producer, bystander] = [harness.connect(), harness.connect()];
        let stuck = harness.connect_as(Some("billing"));
        harness.consumer(stuck, &full, window(1));
        let sends: Vec<_> = (1..=50)
            .map(|n| harness.send(producer, with_size(message(&full, n), 100_000)))
            .collect();
        assert_eq!(harness.outcome(sends[49]), None);
        let [warning] = &harness.warnings[..] else {
            panic!("{:?}", harness.warnings)
        };
        assert_eq!(warning.destination, full);
        assert!(warning.consumer.contains("client `billing`"), "{warning:?}");
        assert!(
            warning
                .text
                .starts_with("producer blocked: `broker.memory_limit`"),
            "{warning:?}"
        );
        // Small destinations use one share, and cannot exceed it together.
        let sends: Vec<_> = (0..50)
            .map(|n| {
                harness.send(
                    bystander,
                    with_size(message(&queue(&format!("q{n}")), 1), 16_384),
                )
            })
            .collect();
        assert_eq!(
            (harness.outcome(sends[25]), harness.outcome(sends[49])),
            (DONE, None)
        );
        assert!(harness.machine.memory_used() <= 4 * MIB);
    }
}

#[test]
fn queue_length_limit_includes_messages_that_are_still_being_stored() {
    let mut harness = max_messages(2, FullPolicy::Block);
    let ([producer, bystander], orders) = ([harness.connect(), harness.connect()], queue("orders"));
    harness.store_paused = true;
    let sends = [1, 2, 3, 4].map(|n| harness.send(producer, message(&orders, n)));
    harness.store_paused = false;
    let other = harness.send(bystander, message(&queue("other"), 1));
    assert_eq!(
        (harness.pending(&orders), harness.outcome(other)),
        (vec![1, 2], DONE)
    );
    let consumer = harness.consumer(bystander, &orders, window(1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.pending(&orders), [2, 3]);
    harness.advance(Duration::from_secs(30));
    let error = harness.outcome(sends[3]).unwrap().clone().unwrap_err();
    assert!(
        error.is_resource_exhausted() && error.to_string().contains("`max_messages`"),
        "{error}"
    );
}

#[test]
fn cyclic_forwarding_between_full_queues_does_not_deadlock() {
    let mut harness = max_messages(1, FullPolicy::Block);
    let ([a, b], [producer, first, second]) =
        (["a", "b"].map(queue), [0; 3].map(|_| harness.connect()));
    for (sequence, to) in (1..).zip([&a, &b, &a, &a]) {
        harness.send(producer, message(to, sequence));
    }
    let handlers = [
        (harness.consumer(first, &a, window(1)), &b),
        (harness.consumer(second, &b, window(1)), &a),
    ];
    for number in 1..=5 {
        for (consumer, to) in handlers {
            let send = send_from_handler(&mut harness, consumer, message(to, 9));
            assert_eq!(harness.outcome(send), DONE, "round {number} to {to}");
            harness.ack(consumer, number, number, AckKind::Standard);
        }
    }
}

#[test]
fn handler_can_send_even_if_its_prefetched_messages_far_exceed_the_memory_limit() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 20_000,
        ..BrokerConfig::default()
    });
    let (connection, [orders, mails]) = (harness.connect(), ["orders", "mails"].map(queue));
    (1..=6).for_each(|n| _ = harness.send(connection, with_size(message(&orders, n), 10_000)));
    let handler = harness.consumer(connection, &orders, window(6));
    harness.consumer(connection, &mails, window(1));
    harness.complete_loads();
    assert!(harness.machine.memory_used() > 60_000);
    for reply in [
        non_persistent(&mails, 1),
        message(&mails, 2),
        message(&orders, 7),
    ] {
        let send = send_from_handler(&mut harness, handler, with_size(reply, 10_000));
        assert_eq!(harness.outcome(send), DONE);
    }
}

#[test]
fn prefetched_message_that_exceeds_the_memory_limit_does_not_block_other_destinations() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 20_000,
        ..BrokerConfig::default()
    });
    let (connection, [videos, orders]) = (harness.connect(), ["videos", "orders"].map(queue));
    harness.consumer(connection, &videos, window(1));
    harness.send(connection, with_size(message(&videos, 1), 30_000));
    assert!(harness.machine.memory_used() > 30_000);
    let producer = harness.connect();
    let send = harness.send(producer, with_size(message(&orders, 2), 1_000));
    assert_eq!(harness.outcome(send), DONE);
}

#[test]
fn blocked_sends_visit_a_consumer_only_after_it_has_received_a_message() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 200_000,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    for n in 0..50 {
        let orders = queue(&format!("orders.{n}"));
        harness.consumer(connection, &orders, window(2));
        harness.send(connection, non_persistent(&orders, 1));
    }

    let block_sends = |harness: &mut Harness| {
        for n in 1..=5 {
            let producer = harness.connect();
            let send = harness.send(
                producer,
                with_size(non_persistent(&queue("videos"), n), 300_000),
            );
            assert_eq!(harness.outcome(send), None);
        }
        harness.machine.prefetch_releases()
    };
    assert_eq!(block_sends(&mut harness), 50);
    harness.send(connection, non_persistent(&queue("orders.0"), 2));
    assert_eq!(block_sends(&mut harness), 51);
}

#[test]
fn each_stage_of_a_backed_up_pipeline_leaves_room_for_the_next() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 200_000,
        ..BrokerConfig::default()
    });
    let (producer, stages) = (harness.connect(), ["a", "b", "c", "d", "e"].map(queue));
    (1..=50)
        .for_each(|n| _ = harness.send(producer, with_size(non_persistent(&stages[0], n), 5_000)));
    for pair in stages.windows(2) {
        let connection = harness.connect();
        let handler = harness.consumer(connection, &pair[0], window(1));
        let sends: Vec<_> = (1..=50)
            .map(|n| {
                send_from_handler(
                    &mut harness,
                    handler,
                    with_size(non_persistent(&pair[1], n), 5_000),
                )
            })
            .collect();
        assert_eq!(
            (harness.outcome(sends[0]), harness.outcome(sends[49])),
            (DONE, None),
            "{}",
            pair[1]
        );
    }
    assert!(harness.machine.memory_used() <= 400_000);
}

#[test]
fn transaction_fails_if_it_sends_to_a_full_queue_under_the_fail_policy() {
    let mut harness = max_messages(2, FullPolicy::Fail);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    harness.begin(connection, 1);
    let [_, rejected] = [2, 3].map(|n| harness.send_in(connection, 1, message(&orders, n)));
    assert!(matches!(harness.outcome(rejected), Some(Err(error)) if error.is_resource_exhausted()));
    let commit = harness.commit(connection, 1);
    assert!(matches!(harness.outcome(commit), Some(Err(_))));
    harness.send(connection, message(&orders, 4));
    assert_eq!(
        (harness.pending(&orders), harness.wake_at),
        (vec![1, 4], None)
    );
}

#[test]
fn drop_oldest_policy_does_not_evict_in_flight_messages() {
    let mut harness = max_messages(2, FullPolicy::DropOldest);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.consumer(connection, &orders, window(1));
    (1..=6).for_each(|n| _ = harness.send(connection, message(&orders, n)));
    assert_eq!(
        (harness.pending(&orders), harness.stats(&orders).evicted),
        (vec![1, 5, 6], 3)
    );
    assert_eq!(
        harness
            .operations
            .iter()
            .filter(|it| matches!(it, StoreOperation::Remove { .. }))
            .count(),
        3
    );
}

#[test]
fn memory_limit_blocks_rejects_or_drops_only_non_persistent_messages() {
    use FullPolicy::{Block, DropOldest, Fail};
    for (full_policy, kept, last) in [
        (Block, [1, 2], None),
        (Fail, [1, 2], Some(false)),
        (DropOldest, [4, 5], Some(true)),
    ] {
        let own = limited(DestinationLimits {
            memory_limit: Some(20_000),
            full_policy,
            ..Default::default()
        });
        let shared = BrokerConfig {
            memory_limit: 25_000,
            ..limited(DestinationLimits {
                full_policy,
                ..Default::default()
            })
        };
        for config in [own, shared] {
            let mut harness = Harness::with_paging(config);
            let (connection, [stored, transient]) =
                (harness.connect(), ["stored", "transient"].map(queue));
            harness.store_paused = true;
            (1..=5)
                .for_each(|n| _ = harness.send(connection, with_size(message(&stored, n), 10_000)));
            harness.store_paused = false;
            let sends = [1, 2, 3, 4, 5].map(|n| {
                harness.send(connection, with_size(non_persistent(&transient, n), 10_000))
            });
            assert_eq!(harness.stats(&stored).pending, 5, "{full_policy:?}");
            assert_eq!(harness.pending(&transient), kept, "{full_policy:?}");
            assert_eq!(
                harness.outcome(sends[4]).map(Result::is_ok),
                last,
                "{full_policy:?}"
            );
        }
    }
}

/// Returns a harness with memory for ten messages of 10 kB. Only destinations named `prices` drop
/// messages.
fn dropping_prices() -> Harness {
    let limits = DestinationLimits {
        full_policy: FullPolicy::DropOldest,
        ..Default::default()
    };
    let patterns = [
        DestinationPattern::queue("prices"),
        DestinationPattern::topic("prices"),
    ];
    let policies = patterns.map(|it| DestinationPolicy {
        limits,
        ..DestinationPolicy::new(it.unwrap())
    });
    Harness::with_paging(BrokerConfig {
        memory_limit: 109_000,
        policies: policies.into(),
        ..Default::default()
    })
}

/// Sends a non-persistent message of size `bytes` from a new connection.
fn send_bytes(harness: &mut Harness, to: &Destination, sequence: u64, bytes: usize) -> RequestId {
    let connection = harness.connect();
    harness.send(connection, with_size(non_persistent(to, sequence), bytes))
}

#[test]
fn drop_oldest_policy_does_not_evict_messages_to_make_room_for_other_destinations() {
    let (mut harness, [prices, orders]) = (dropping_prices(), ["prices", "orders"].map(queue));
    (1..=10).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    let blocked = send_bytes(&mut harness, &orders, 1, 10_000);
    send_bytes(&mut harness, &prices, 11, 10_000);
    assert_eq!(
        (harness.pending(&prices), harness.outcome(blocked)),
        ((2..=11).collect(), None)
    );
}

#[test]
fn drop_oldest_policy_evicts_nothing_if_the_new_message_would_still_not_fit() {
    let (mut harness, [prices, orders]) = (dropping_prices(), ["prices", "orders"].map(queue));
    (1..=8).for_each(|n| _ = send_bytes(&mut harness, &orders, n, 10_000));
    (1..=2).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    let large = send_bytes(&mut harness, &prices, 3, 40_000);
    assert_eq!(
        (harness.pending(&prices), harness.outcome(large)),
        (vec![1, 2], None)
    );
    let connection = harness.connect();
    let consumer = harness.consumer(connection, &orders, window(3));
    harness.ack(consumer, 1, 3, AckKind::Standard);
    assert_eq!(
        (harness.pending(&prices), harness.outcome(large)),
        (vec![2, 3], DONE)
    );
}

#[test]
fn drop_oldest_policy_evicts_nothing_for_a_send_whose_transaction_is_rolling_back() {
    let (mut harness, [prices, orders]) = (dropping_prices(), ["prices", "orders"].map(queue));
    (1..=8).for_each(|n| _ = send_bytes(&mut harness, &orders, n, 10_000));
    (1..=2).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    let connection = harness.connect();
    harness.begin(connection, 1);

    // No eviction makes room for the first send. It holds up the others.
    let mut last = harness.send_in(connection, 1, with_size(non_persistent(&prices, 3), 40_000));
    for n in 4..10 {
        last = harness.send_in(connection, 1, with_size(non_persistent(&prices, n), 10_000));
    }

    harness.submit(
        connection,
        Command::Rollback {
            transaction: TransactionId::Local(1),
            cause: None,
        },
    );
    harness.finish_postponed();
    assert!(matches!(
        harness.outcome(last),
        Some(Err(ProviderError::RolledBack { .. }))
    ));
    assert_eq!(harness.pending(&prices), [1, 2]);
}

#[test]
fn drop_oldest_policy_evicts_nothing_for_a_limit_that_is_gone_while_the_store_releases_its_sends() {
    let full_policy = FullPolicy::DropOldest;
    let limits = DestinationLimits {
        memory_limit: Some(50_000),
        full_policy,
        ..Default::default()
    };
    let (mut harness, prices) = (Harness::with_config(limited(limits)), queue("prices"));
    send_bytes(&mut harness, &prices, 1, 30_000);
    send_bytes(&mut harness, &prices, 2, 25_000);
    harness.step(Input::StoreFull {
        reason: "all segments are in use".into(),
    });
    let [first, second, resender] = [harness.connect(), harness.connect(), harness.connect()];
    let original = message(&queue("orders"), 1);
    harness.send(resender, original.clone());

    // Both sends find the limit reached, because they wait in different lanes. One eviction makes
    // room for both.
    harness.send(first, message(&queue("prices,copies"), 3));
    harness.send(second, message(&prices, 4));
    // Duplicates use up the step's budget, and do not start another review.
    (0..2_500).for_each(|_| _ = harness.send(resender, original.clone()));
    harness.step(Input::StoreSpaceAvailable);
    harness.finish_postponed();
    assert_eq!(harness.pending(&prices), [2, 3, 4]);
}

#[test]
fn drop_oldest_policy_evicts_nothing_for_the_claim_of_a_send_that_has_timed_out() {
    let (mut harness, [prices, orders]) = (dropping_prices(), ["prices", "orders"].map(queue));
    (1..=7).for_each(|n| _ = send_bytes(&mut harness, &orders, n, 10_000));
    (1..=2).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    let connection = harness.connect();
    let claimant = SendMessage {
        producer: ProducerId(1),
        message: with_size(non_persistent(&orders, 8), 40_000).into(),
        transaction: None,
        timeout: Some(Duration::from_secs(1)),
    };
    let claimant = harness.submit(connection, Command::Send(claimant));
    // Each oversized send has its own lane and claims nothing. Together they make a review take two
    // steps.
    let oversized = with_size(non_persistent(&orders, 9), 110_000);
    for _ in 0..300 {
        let sender = harness.connect();
        harness.send(sender, oversized.clone());
    }
    let fitting = harness.send(connection, with_size(non_persistent(&prices, 3), 10_000));
    harness.finish_postponed();

    // The claimant times out between the two steps.
    harness.call_ok(connection, Command::WatchEvents);
    assert_eq!(harness.wake_at, Some(harness.now), "the review is finished");
    harness.now = harness.now.saturating_add(Duration::from_secs(1));
    harness.step(Input::Tick);
    harness.finish_postponed();
    assert!(matches!(
        harness.outcome(claimant),
        Some(Err(ProviderError::MemoryFull { .. }))
    ));
    assert_eq!(
        (harness.pending(&prices), harness.outcome(fitting)),
        (vec![1, 2, 3], DONE)
    );
}

#[test]
fn drop_oldest_policy_does_not_evict_messages_prefetched_by_another_subscriber() {
    let (mut harness, prices) = (dropping_prices(), Destination::topic("prices").unwrap());
    let connection = harness.connect();
    let [slow, _] = [1, 3].map(|prefetch| harness.consumer(connection, &prices, window(prefetch)));
    (1..=11).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    (1..=9).for_each(|n| harness.ack(slow, n, n, AckKind::Standard));
    assert_eq!(
        sequences(&harness.received(slow)),
        [1, 2, 3, 5, 6, 7, 8, 9, 10, 11]
    );
}

#[test]
fn drop_oldest_policy_skips_persistent_messages_when_freeing_memory() {
    let (mut harness, prices) = (dropping_prices(), queue("prices"));
    let connection = harness.connect();
    harness.send(connection, message(&prices, 1));
    (2..=12).for_each(|n| _ = send_bytes(&mut harness, &prices, n, 10_000));
    let consumer = harness.consumer(connection, &prices, window(20));
    harness.complete_loads();
    assert_eq!(
        sequences(&harness.received(consumer)),
        [1, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]
    );
}

#[test]
fn queue_with_a_non_blocking_overflow_policy_spills_to_disk_under_memory_pressure() {
    for full_policy in [FullPolicy::Fail, FullPolicy::DropOldest] {
        let mut harness = Harness::with_paging(BrokerConfig {
            memory_limit: 109_000,
            temp_directory: Some("unused".into()),
            ..limited(DestinationLimits {
                max_messages: Some(100),
                full_policy,
                ..Default::default()
            })
        });
        (1..=10).for_each(|n| _ = send_bytes(&mut harness, &queue("idle"), n, 10_000));
        let send = send_bytes(&mut harness, &queue("other"), 1, 50_000);
        (0..10).for_each(|_| complete_spill(&mut harness, usize::MAX));
        assert_eq!(
            (harness.outcome(send), harness.stats(&queue("idle")).pending),
            (DONE, 10)
        );
    }
}

fn read_error() -> StoreError {
    StoreError::Corrupt {
        location: "journal".to_owned(),
        reason: "checksum mismatch".to_owned(),
    }
}

#[test]
fn quarantined_messages_do_not_count_towards_the_length_limit() {
    for full_policy in [FullPolicy::Block, FullPolicy::DropOldest] {
        let mut harness = Harness::with_paging(BrokerConfig {
            memory_limit: 4_000,
            index_cache_size: 0,
            ..limited(DestinationLimits {
                max_messages: Some(100),
                full_policy,
                ..Default::default()
            })
        });
        let (connection, orders) = (harness.connect(), queue("orders"));
        (1..=100).for_each(|n| _ = harness.send(connection, with_size(message(&orders, n), 3_000)));
        let consumer = harness.consumer(connection, &orders, window(1));
        let (page, _) = harness.scans.remove(0);
        harness.step(Input::Scanned {
            page,
            result: Err(read_error()),
        });
        while !harness.scans.is_empty() || !harness.loads.is_empty() {
            harness.complete_scans();
            let messages = harness
                .loads
                .drain(..)
                .map(|id| (id, Err(read_error())))
                .collect();
            harness.step(Input::Loaded { messages });
        }
        assert!(harness.quarantined_pages == 1 && !harness.quarantined.is_empty());
        harness.close_session(consumer);
        (101..=201).for_each(|n| _ = harness.send(connection, message(&orders, n)));
        harness.complete_loads();
        assert_eq!(harness.stats(&orders).pending, 200, "{full_policy:?}");
    }
}

#[test]
fn in_flight_message_is_not_quarantined_if_a_browser_fails_to_load_it() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 4_000,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, with_size(message(&orders, 1), 3_000));
    harness.call_ok(
        connection,
        Command::Acceptor(AcceptorCommand::MarkWritten {
            subscription: consumer.subscription,
            number: 1,
        }),
    );
    let browser = harness.browser(connection, &orders);
    harness.grant(browser, 1);
    let stored = harness.loads.remove(0);
    harness.step(Input::Loaded {
        messages: vec![(stored, Err(read_error()))],
    });
    assert_eq!(
        (harness.quarantined.len(), harness.stats(&orders).in_flight),
        (0, 1)
    );
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.stats(&orders).pending, 0);
}

#[test]
fn poison_ack_fails_if_its_paged_out_message_cannot_be_read() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 4_000,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, with_size(message(&orders, 1), 3_000));
    let written = AcceptorCommand::MarkWritten {
        subscription: consumer.subscription,
        number: 1,
    };
    harness.call_ok(connection, Command::Acceptor(written));
    let ack = harness.submit(connection, acknowledge(consumer, 1, 1, poison(), None));
    assert_eq!(harness.outcome(ack), None);

    let stored = harness.loads.remove(0);
    harness.step(Input::Loaded {
        messages: vec![(stored, Err(read_error()))],
    });
    assert!(matches!(
        harness.outcome(ack),
        Some(Err(ProviderError::Store { .. }))
    ));
    assert_eq!(
        (harness.quarantined.len(), harness.stats(&orders).pending),
        (1, 1)
    );
}

#[test]
fn pending_message_limit_affects_only_the_slow_subscriber() {
    for disconnect_slow_subscribers in [false, true] {
        let limits = DestinationLimits {
            pending_limit: Some(2),
            disconnect_slow_subscribers,
            ..Default::default()
        };
        let mut harness = Harness::with_config(limited(limits));
        let (connection, prices) = (harness.connect(), Destination::topic("prices").unwrap());
        let [slow, fast] =
            [1, 9].map(|prefetch| harness.consumer(connection, &prices, window(prefetch)));
        (1..=6).for_each(|n| _ = harness.send(connection, non_persistent(&prices, n)));
        assert_eq!(sequences(&harness.received(fast)), [1, 2, 3, 4, 5, 6]);
        harness.ack(fast, 1, 6, AckKind::Standard);
        assert!(harness.warnings[0].text.contains("`pending_limit`"));
        assert!(
            harness.warnings[0]
                .consumer
                .starts_with(&format!("consumer {} ", slow.subscription))
        );
        if disconnect_slow_subscribers {
            assert!(
                matches!(harness.events[..], [(_, Event::SubscriptionEnded { subscription, .. })] if subscription == slow.subscription)
            );
        } else {
            (1..=3).for_each(|n| harness.ack(slow, n, n, AckKind::Standard));
            assert_eq!(sequences(&harness.received(slow)), [1, 5, 6]);
        }
        assert_eq!(harness.machine.memory_used(), 0);
    }
}

#[test]
fn prefetch_byte_limit_is_enforced_but_always_allows_at_least_one_message() {
    for (size, prefetched) in [(MAX_PREFETCH_BYTES / 4, 4), (MAX_PREFETCH_BYTES * 2, 1)] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &orders, window(1_000));
        (1..=9).for_each(|n| {
            _ = harness.send(
                connection,
                with_size(message(&orders, n), size.try_into().unwrap()),
            );
        });
        assert_eq!(harness.received(consumer).len(), prefetched);
        harness.mark_delivered(consumer, 1);
        assert_eq!(harness.received(consumer).len(), 1);
        harness.ack(consumer, 1, 2, AckKind::Standard);
        assert_eq!(harness.received(consumer).len(), 1);
    }
}
