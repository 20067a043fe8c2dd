//! Tests of commands that affect thousands of messages, consumers, queues or blocked sends.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Input, RequestId, StepLimits};
use corriere_broker_store::StoreOperation;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::DUPLICATE_ID;
use corriere_core::provider::{
    AcceptorCommand, AccessCheck, AckKind, Cause, Command, Confirmation, Credit, ProviderError,
    SendMessage,
};
use corriere_core::{Destination, ProducerId, SessionId, SubscriptionId, TransactionId, Xid};

use super::harness::*;

const COUNT: u64 = 10_000;

fn unlimited_consumer(harness: &mut Harness, connection: ConnectionKey) -> Consumer {
    let consumer = harness.consumer(connection, &queue("q"), Credit::Explicit);
    harness.grant(consumer, u32::MAX);
    harness.finish_postponed();
    consumer
}

/// Returns a consumer whose application has received [`COUNT`] persistent messages, and another
/// connection.
fn start() -> (Harness, Consumer, ConnectionKey) {
    let mut harness = Harness::new();
    let (connection, other) = (harness.connect_as(Some("client")), harness.connect());
    (1..=COUNT).for_each(|n| _ = harness.send(other, message(&queue("q"), n)));
    let consumer = unlimited_consumer(&mut harness, connection);
    assert_eq!(harness.received(consumer).len() as u64, COUNT);
    harness.mark_delivered(consumer, COUNT);
    harness.operations.clear();
    (harness, consumer, other)
}

/// Ticks until no work is postponed, and checks that `progress` has reached [`COUNT`].
#[track_caller]
fn finish(harness: &mut Harness, progress: fn(&Harness) -> u64) {
    harness.finish_postponed();
    assert_eq!(progress(harness), COUNT);
}

fn acknowledged(harness: &Harness) -> u64 {
    harness.stats(&queue("q")).acknowledged
}

fn failed_deliveries(harness: &Harness) -> u64 {
    harness
        .operations
        .iter()
        .filter(|it| matches!(it, StoreOperation::DeliveryState { .. }))
        .count() as u64
}

#[test]
fn large_acknowledgement_is_confirmed_when_all_of_its_batches_are_stored() {
    let (mut harness, consumer, other) = start();
    harness.store_paused = true;
    let ack = harness.submit(
        consumer.connection,
        acknowledge(consumer, 1, u64::MAX, AckKind::Standard, None),
    );
    let later = harness.submit(consumer.connection, Command::WatchEvents);
    harness.call_ok(other, send(non_persistent(&queue("q"), COUNT + 1), None));
    assert_eq!(sequences(&harness.received(consumer)), [COUNT + 1]);

    finish(&mut harness, acknowledged);
    assert_eq!(harness.outcome(later), Some(&Ok(Confirmation::Done)));
    assert!(harness.pending_batches.len() > 1);
    while !harness.pending_batches.is_empty() {
        assert_eq!(
            harness.outcome(ack),
            None,
            "confirmed before the last batch was stored"
        );
        harness.complete_batch(Ok(()));
    }
    assert_eq!(harness.outcome(ack), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&queue("q")), [COUNT + 1]);
}

#[test]
fn large_close_stores_its_delivery_states_batch_by_batch_and_is_confirmed_after_the_last() {
    let (mut harness, consumer, _) = start();
    harness.machine = harness.machine.with_step_limits(StepLimits {
        delivery_states: 0,
        ..StepLimits::default()
    });
    harness.store_paused = true;
    let close = harness.submit(consumer.connection, Command::Close);
    for _ in 0..3 {
        assert_eq!(
            (harness.pending_batches.len(), harness.outcome(close)),
            (1, None)
        );
        harness.complete_batch(Ok(()));
    }
    assert_eq!(harness.outcome(close), Some(&Ok(Confirmation::Done)));
    assert_eq!(failed_deliveries(&harness), COUNT);
}

#[test]
fn large_redelivery_keeps_the_order() {
    let (mut harness, consumer, other) = start();
    let kind = AckKind::Redelivered {
        delay: Some(Duration::ZERO),
        cause: Cause::failure("E1"),
    };
    harness.submit(
        consumer.connection,
        acknowledge(consumer, 1, COUNT, kind, None),
    );
    harness.send(other, message(&queue("q"), COUNT + 1));
    finish(&mut harness, failed_deliveries);
    assert!(
        sequences(&harness.received(consumer))
            .into_iter()
            .eq(1..=COUNT + 1)
    );
}

#[test]
fn lost_connection_returns_its_messages_ahead_of_newer_ones() {
    let (mut harness, consumer, other) = start();
    let successor = unlimited_consumer(&mut harness, other);
    harness.step(Input::Disconnected {
        connection: consumer.connection,
    });
    harness.send(other, message(&queue("q"), COUNT + 1));
    finish(&mut harness, failed_deliveries);
    assert!(
        sequences(&harness.received(successor))
            .into_iter()
            .eq(1..=COUNT + 1)
    );
}

/// Begins transaction 1, and acknowledges all deliveries in it.
fn acknowledge_in_transaction(harness: &mut Harness, consumer: Consumer) {
    harness.begin(consumer.connection, 1);
    let ack = acknowledge(
        consumer,
        1,
        COUNT,
        AckKind::Standard,
        Some(TransactionId::Local(1)),
    );
    harness.submit(consumer.connection, ack);
    finish(harness, |harness| harness.operations.len() as u64);
}

#[test]
fn large_rollback_returns_its_messages_ahead_of_newer_ones() {
    let (mut harness, consumer, other) = start();
    acknowledge_in_transaction(&mut harness, consumer);
    harness.close(consumer, COUNT);
    let successor = unlimited_consumer(&mut harness, other);
    let rollback = Command::Rollback {
        transaction: TransactionId::Local(1),
        cause: None,
    };
    let rollback = harness.submit(consumer.connection, rollback);
    harness.send(other, message(&queue("q"), COUNT + 1));
    finish(&mut harness, failed_deliveries);
    assert_eq!(harness.outcome(rollback), Some(&Ok(Confirmation::Done)));
    assert!(
        sequences(&harness.received(successor))
            .into_iter()
            .eq(1..=COUNT + 1)
    );
}

#[test]
fn large_rollback_keeps_the_order_of_each_queue() {
    const LARGE: u64 = 2 * COUNT;
    let mut harness = Harness::new();
    let (connection, other) = (harness.connect(), harness.connect());
    (1..=LARGE).for_each(|n| _ = harness.send(other, message(&queue("q"), n)));
    (1..=2).for_each(|n| _ = harness.send(other, message(&queue("small"), LARGE + n)));
    let large = unlimited_consumer(&mut harness, connection);
    let small = harness.consumer(connection, &queue("small"), window(9));
    harness.begin(connection, 1);
    harness.ack_in(small, 1, 1, 1);
    let ack = acknowledge(
        large,
        1,
        LARGE,
        AckKind::Standard,
        Some(TransactionId::Local(1)),
    );
    harness.submit(connection, ack);
    harness.finish_postponed();
    harness.ack_in(small, 1, 2, 2);
    harness.close(small, 2);
    let successor = harness.consumer(other, &queue("small"), window(9));
    harness.submit(
        connection,
        Command::Rollback {
            transaction: TransactionId::Local(1),
            cause: None,
        },
    );
    harness.send(other, message(&queue("small"), LARGE + 3));
    harness.finish_postponed();
    assert_eq!(
        sequences(&harness.received(successor)),
        [LARGE + 1, LARGE + 2, LARGE + 3]
    );
}

#[test]
fn large_commit_removes_its_acknowledged_messages() {
    let (mut harness, consumer, _) = start();
    acknowledge_in_transaction(&mut harness, consumer);
    let commit = harness.commit(consumer.connection, 1);
    finish(&mut harness, acknowledged);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
}

/// Returns a connection that has sent `count` persistent messages in transaction 1.
fn start_with_sends(count: u64) -> (Harness, ConnectionKey) {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.begin(connection, 1);
    (1..=count).for_each(|n| _ = harness.send_in(connection, 1, message(&queue("q"), n)));
    harness.operations.clear();
    (harness, connection)
}

#[test]
fn large_commit_enqueues_in_the_order_of_the_store() {
    let (mut harness, connection) = start_with_sends(COUNT);
    let other = harness.connect();
    let commit = harness.commit(connection, 1);
    harness.send(other, message(&queue("q"), COUNT + 1));
    harness.call_ok(other, send(non_persistent(&queue("bystander"), 1), None));
    finish(&mut harness, |harness| {
        harness.stats(&queue("q")).pending.min(COUNT)
    });
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert!(harness.pending(&queue("q")).into_iter().eq(1..=COUNT + 1));
}

#[test]
fn large_commit_survives_its_connection() {
    let (mut harness, connection) = start_with_sends(2 * COUNT);
    harness.commit(connection, 1);
    harness.step(Input::Disconnected { connection });
    harness.finish_postponed();
    assert!(matches!(
        harness.operations[..],
        [StoreOperation::Commit(_)]
    ));
    assert!(harness.pending(&queue("q")).into_iter().eq(1..=2 * COUNT));
}

#[test]
fn duplicate_ids_of_a_large_transaction_are_settled() {
    let with_id = |sequence: u64, id: u64| {
        let mut message = non_persistent(&queue("q"), sequence);
        message
            .properties_mut_unchecked()
            .set_unchecked(DUPLICATE_ID, id.to_string().as_str().into());
        message
    };
    for is_committed in [true, false] {
        let mut harness = Harness::new();
        let (connection, other) = (harness.connect(), harness.connect());
        harness.begin(connection, 1);
        (1..=COUNT).for_each(|n| _ = harness.send_in(connection, 1, with_id(n, n)));
        if is_committed {
            harness.commit(connection, 1);
        } else {
            harness.submit(
                connection,
                Command::Rollback {
                    transaction: TransactionId::Local(1),
                    cause: None,
                },
            );
        }
        harness.finish_postponed();
        harness.call_ok(other, send(with_id(COUNT + 2, COUNT), None));
        assert_eq!(
            harness.stats(&queue("q")).pending,
            if is_committed { COUNT } else { 1 }
        );
    }
}

/// Returns a connection with transaction 1, and its [`COUNT`] sends that wait for a full store.
fn start_with_blocked_sends(
    transaction: Option<&TransactionId>,
) -> (Harness, ConnectionKey, Vec<RequestId>) {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.begin(connection, 1);
    harness.step(Input::StoreFull {
        reason: "all segments are in use".into(),
    });
    let sends = (1..=COUNT)
        .map(|n| {
            harness.submit(
                connection,
                send(message(&queue("q"), n), transaction.cloned()),
            )
        })
        .collect();
    (harness, connection, sends)
}

#[test]
fn store_that_has_space_again_releases_its_blocked_sends_in_slices_and_in_order() {
    let (mut harness, connection, sends) = start_with_blocked_sends(None);
    harness.step(Input::StoreSpaceAvailable);
    // A send that is still waiting for the store when its time is up reports that.
    let late = SendMessage {
        producer: ProducerId(1),
        message: non_persistent(&queue("q"), COUNT + 1).into(),
        transaction: None,
        timeout: Some(Duration::ZERO),
    };
    let late = harness.call(connection, Command::Send(late));
    assert!(
        matches!(late, Err(ProviderError::StoreFull { .. })),
        "one step released all sends: {late:?}"
    );

    harness.finish_postponed();
    assert!(
        sends
            .iter()
            .all(|it| harness.outcome(*it) == Some(&Ok(Confirmation::Done)))
    );
    assert!(harness.pending(&queue("q")).into_iter().eq(1..=COUNT));
}

#[test]
fn progress_of_many_deliveries_is_recorded() {
    const MANY: u64 = 4 * COUNT;
    let config = BrokerConfig {
        memory_limit: 1 << 30,
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_paging(config);
    let connection = harness.connect();
    let consumer = unlimited_consumer(&mut harness, connection);
    (1..=MANY).for_each(|n| _ = harness.send(connection, message(&queue("q"), n)));
    assert_eq!(harness.received(consumer).len() as u64, MANY);
    let subscription = consumer.subscription;
    harness.call_ok(
        connection,
        Command::MarkDelivered {
            subscription,
            number: MANY,
        },
    );

    // Only a message that has reached the application counts as failed.
    harness.operations.clear();
    harness.step(Input::Disconnected { connection });
    harness.finish_postponed();
    assert_eq!(failed_deliveries(&harness), MANY);
}

#[test]
fn closing_subscription_with_many_deliveries_discards_its_backlog() {
    let mut harness = Harness::new();
    let (connection, topic) = (harness.connect(), Destination::topic("t").unwrap());
    let consumer = harness.consumer(connection, &topic, Credit::Explicit);
    harness.grant(consumer, COUNT as u32);
    (1..=2 * COUNT).for_each(|n| _ = harness.send(connection, non_persistent(&topic, n)));
    let subscription = consumer.subscription;
    let close = harness.submit(
        connection,
        Command::CloseSubscription {
            subscription,
            last_delivered: COUNT,
        },
    );
    finish(&mut harness, |harness| {
        harness.discards.iter().map(|it| it.count).sum()
    });
    assert_eq!(harness.outcome(close), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.stats(&topic).pending, COUNT);

    harness.submit(
        connection,
        acknowledge(consumer, 1, COUNT, AckKind::Standard, None),
    );
    harness.finish_postponed();
    assert_eq!(harness.stats(&topic).acknowledged, COUNT);
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn rollback_fails_its_blocked_sends() {
    let transaction = TransactionId::Local(1);
    let (mut harness, connection, sends) = start_with_blocked_sends(Some(&transaction));
    let rollback = harness.submit(
        connection,
        Command::Rollback {
            transaction,
            cause: None,
        },
    );
    harness.step(Input::StoreSpaceAvailable);
    harness.finish_postponed();
    assert_eq!(harness.outcome(rollback), Some(&Ok(Confirmation::Done)));
    assert!(sends.iter().all(|it| matches!(
        harness.outcome(*it),
        Some(Err(ProviderError::RolledBack { .. }))
    )));
    assert!(harness.appended().is_empty());
}

#[test]
fn connection_with_many_parts_closes_and_returns_its_messages_in_order() {
    const PARTS: u64 = 1_500;
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let (connection, other) = (harness.connect(), harness.connect());
    for n in 1..=PARTS {
        harness.send(other, message(&queue("q"), n));
        harness.consumer(connection, &queue("q"), window(1));
        harness.temporary_queue(connection);
        harness.begin(connection, n);
    }
    let successor = unlimited_consumer(&mut harness, other);
    call_and_finish(&mut harness, connection, Command::Close);
    assert_eq!(harness.machine.connections().len(), 1);
    assert_eq!(harness.machine.destinations(), [queue("q")]);
    assert!(
        sequences(&harness.received(successor))
            .into_iter()
            .eq(1..=PARTS)
    );
}

#[test]
fn acknowledgement_finds_the_deliveries_between_those_of_a_transaction() {
    let (mut harness, consumer, _) = start();
    harness.begin(consumer.connection, 1);
    let (mut first, mut left) = (1, COUNT);
    for run in 1..=130 {
        harness.ack_in(consumer, 1, first, first + run - 1);
        first += run + 1;
        left -= run;
    }
    harness.ack(consumer, 1, COUNT, AckKind::Standard);
    assert_eq!(acknowledged(&harness), left);
}

#[test]
fn connection_with_many_xa_branches_rolls_them_back() {
    let branch = |n: u64| {
        TransactionId::Xa(Xid {
            format: 1,
            global: n.to_be_bytes().to_vec().into(),
            branch: "b".into(),
        })
    };
    let mut harness = Harness::new();
    let (connection, other) = (harness.connect(), harness.connect());
    for n in 1..=COUNT {
        harness.call_ok(
            connection,
            Command::Begin {
                transaction: branch(n),
            },
        );
        harness.call_ok(connection, send(message(&queue("q"), n), Some(branch(n))));
    }

    harness.call_ok(
        other,
        Command::Begin {
            transaction: branch(0),
        },
    );
    harness.operations.clear();
    harness.step(Input::Disconnected { connection });
    finish(&mut harness, |harness| {
        harness
            .operations
            .iter()
            .filter(|it| matches!(it, StoreOperation::Rollback(_)))
            .count() as u64
    });
    harness.call_ok(
        other,
        Command::End {
            transaction: branch(0),
        },
    );
}

#[derive(Debug)]
struct DenyAll;

impl AccessCheck for DenyAll {
    fn check_read(&self, _: &Destination) -> Result<(), ProviderError> {
        Err(ProviderError::Security {
            reason: "denied".to_owned(),
        })
    }

    fn check_write(&self, destination: &Destination) -> Result<(), ProviderError> {
        self.check_read(destination)
    }
}

#[test]
fn change_of_permissions_fails_sends_and_ends_consumers() {
    let (mut harness, connection, sends) = start_with_blocked_sends(None);
    harness.consumer(connection, &queue("other"), window(1));
    let is_denied = |harness: &Harness, send: &RequestId| {
        matches!(
            harness.outcome(*send),
            Some(Err(ProviderError::Security { .. }))
        )
    };
    harness.submit(
        connection,
        Command::Acceptor(AcceptorCommand::Reauthorize(Arc::new(DenyAll))),
    );
    harness.finish_postponed();
    assert!(sends.iter().all(|it| is_denied(&harness, it)));
    assert_eq!(harness.machine.connections()[0].consumers, 0);
}

#[test]
fn full_store_moves_the_blocked_sends_of_one_producer_in_slices_and_in_order() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    harness.send(connection, non_persistent(&queue("q"), 1));
    harness.send(connection, message(&queue("q"), 2));
    (3..=COUNT).for_each(|n| _ = harness.send(connection, non_persistent(&queue("q"), n)));
    harness.step(Input::StoreFull {
        reason: "all segments are in use".into(),
    });
    assert!(harness.finish_postponed() >= 2, "one step moved most sends");

    // Memory is free now, but no send may overtake the one that waits for the store.
    let reader = harness.connect();
    let consumer = harness.consumer(reader, &queue("q"), window(1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    harness.step(Input::StoreSpaceAvailable);
    harness.finish_postponed();
    assert_eq!(sequences(&harness.received(consumer)), [2]);
}

/// More queues than one step can serve.
const QUEUES: u64 = 6_000;

/// Submits `command`, ticks until no work is postponed, and checks that the command succeeds.
#[track_caller]
fn call_and_finish(harness: &mut Harness, connection: ConnectionKey, command: Command) {
    let request = harness.submit(connection, command);
    harness.finish_postponed();
    assert_eq!(harness.outcome(request), Some(&Ok(Confirmation::Done)));
}

#[test]
fn wildcard_consumer_of_many_queues_opens_receives_and_closes() {
    for closes_connection in [false, true] {
        let mut harness = Harness::new();
        harness.checks_counters = false;
        let (connection, other) = (harness.connect(), harness.connect());
        let numbered = |n: u64| queue(&format!("w.{n}"));
        (1..=QUEUES).for_each(|n| _ = harness.send(other, non_persistent(&numbered(n), n)));
        let (session, subscription) = (SessionId(1), SubscriptionId(1_000));
        let open = subscribe(session, subscription, &queue("w.>"), Credit::Explicit);
        call_and_finish(
            &mut harness,
            connection,
            Command::OpenSubscription(Box::new(open)),
        );

        let wildcard = Consumer {
            connection,
            session,
            subscription,
        };
        harness.grant(wildcard, u32::MAX);
        let first = harness.received(wildcard).len() as u64;
        assert!(first < QUEUES / 2, "{first} queues in one step");
        call_and_finish(&mut harness, connection, Command::Drain { subscription });
        assert_eq!(first + harness.received(wildcard).len() as u64, QUEUES);

        // The later message must not overtake the one that the wildcard consumer returns last.
        let successor = harness.consumer(other, &numbered(QUEUES), Credit::Explicit);
        harness.send(other, non_persistent(&numbered(QUEUES), QUEUES + 1));
        let close = if closes_connection {
            Command::Close
        } else {
            Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            }
        };
        let close = harness.submit(connection, close);
        harness.grant(successor, 2);
        harness.finish_postponed();
        assert_eq!(harness.outcome(close), Some(&Ok(Confirmation::Done)));
        assert_eq!(
            sequences(&harness.received(successor)),
            [QUEUES, QUEUES + 1]
        );
        for n in [1, QUEUES - 1] {
            harness.call_ok(
                other,
                Command::DeleteDestination {
                    destination: numbered(n),
                },
            );
        }
    }
}

#[test]
fn deleting_a_temporary_queue_fails_its_blocked_sends_and_admits_none() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 1,
        ..BrokerConfig::default()
    });
    let (owner, other) = (harness.connect(), harness.connect());
    let destination = harness.temporary_queue(owner);
    harness.send(other, non_persistent(&destination, 0));
    let sends: Vec<_> = (1..=COUNT)
        .map(|n| harness.send(other, non_persistent(&destination, n)))
        .collect();
    let delete = harness.submit(
        owner,
        Command::DeleteTemporary {
            destination: destination.clone(),
        },
    );
    let create = harness.submit(
        owner,
        Command::CreateTemporary {
            destination: destination.clone(),
        },
    );
    harness.finish_postponed();
    assert_eq!(harness.outcome(delete), Some(&Ok(Confirmation::Done)));
    assert_eq!(
        harness.outcome(create),
        Some(&Ok(Confirmation::Created(destination.clone())))
    );

    for send in sends {
        assert!(matches!(
            harness.outcome(send),
            Some(Err(ProviderError::InvalidDestination { .. }))
        ));
    }
    assert!(harness.pending(&destination).is_empty());
}

#[test]
fn recover_visits_many_branches_and_lists_the_prepared_ones_oldest_first() {
    let xid = |n: u64| Xid {
        format: 1,
        global: n.to_be_bytes().to_vec().into(),
        branch: "b".into(),
    };
    let branch = |n: u64| TransactionId::Xa(xid(n));
    let mut harness = Harness::new();
    let (connection, manager) = (harness.connect(), harness.connect());
    (1..=COUNT).for_each(|n| {
        harness.call_ok(
            connection,
            Command::Begin {
                transaction: branch(n),
            },
        );
    });
    let prepared = [COUNT, 1, 4_001, 4_000];
    for n in prepared {
        harness.call_ok(connection, send(message(&queue("q"), n), Some(branch(n))));
        harness.call_ok(
            connection,
            Command::End {
                transaction: branch(n),
            },
        );
        assert!(
            harness
                .call(
                    connection,
                    Command::Prepare {
                        transaction: branch(n)
                    }
                )
                .is_ok()
        );
    }

    let recover = harness.submit(manager, Command::Recover);
    assert_eq!(
        harness.outcome(recover),
        Some(&Ok(Confirmation::Recovered(prepared.map(xid).into())))
    );
}
