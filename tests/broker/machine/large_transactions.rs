//! Tests transactions that are larger than memory, and transactions that cannot commit.

use corriere_broker::machine::{ConnectionKey, RequestId};
use corriere_broker::{BrokerConfig, DestinationLimits};
use corriere_core::provider::{
    AcceptorCommand, AckKind, Command, Confirmation, ProviderError, Subscribe,
};
use corriere_core::{Destination, Message, Selector, TransactionId};

use super::harness::*;
use super::limits::{limited, with_size};
use super::spill::complete_spill;

const DONE: Option<&Outcome> = Some(&Ok(Confirmation::Done));
const MEMORY_LIMIT_BYTES: u64 = 50_000;
const MESSAGE_BYTES: usize = 2_000;

fn spilling(limits: DestinationLimits) -> Harness {
    Harness::with_paging(BrokerConfig {
        memory_limit: MEMORY_LIMIT_BYTES,
        temp_directory: Some("unused".into()),
        ..limited(limits)
    })
}

fn prices() -> Destination {
    Destination::topic("prices").unwrap()
}

fn finish_spills(harness: &mut Harness) {
    for _ in 0..100 {
        complete_spill(harness, usize::MAX);
    }
}

/// Sends a message in transaction 1, and lets temporary storage catch up.
fn send_large(harness: &mut Harness, connection: ConnectionKey, message: Message) -> RequestId {
    let request = harness.send_in(connection, 1, with_size(message, MESSAGE_BYTES));
    finish_spills(harness);
    request
}

fn drain(harness: &mut Harness, consumer: Consumer) -> Vec<u64> {
    let mut all = Vec::new();
    for _ in 0..1_000 {
        harness.complete_loads();
        for dispatch in harness.received(consumer) {
            all.push(sequence_of(&dispatch));
            harness.ack(
                consumer,
                dispatch.number,
                dispatch.number,
                AckKind::Standard,
            );
        }
    }
    all
}

#[track_caller]
fn rollback_reason(harness: &Harness, request: RequestId) -> String {
    match harness.outcome(request) {
        Some(Err(ProviderError::RolledBack { reason, .. })) => reason.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn subscriber_that_joins_during_a_large_transaction_receives_its_end_without_gaps() {
    let mut harness = spilling(DestinationLimits::default());
    let (connection, prices) = (harness.connect(), prices());
    let [early, leaving] = [0; 2].map(|_| harness.consumer(connection, &prices, window(1)));
    harness.send(connection, non_persistent(&prices, 0));
    harness.begin(connection, 1);
    (1..=100).for_each(|n| _ = send_large(&mut harness, connection, message(&prices, n)));
    harness.close(leaving, 1);
    let late = harness.consumer(connection, &prices, window(1));
    let commit = harness.commit(connection, 1);
    assert_eq!(harness.outcome(commit), DONE);
    assert_eq!(drain(&mut harness, early), (0..=100).collect::<Vec<_>>());
    let received = drain(&mut harness, late);
    assert_eq!(received, (received[0]..=100).collect::<Vec<_>>());
    harness.close_session(leaving);
    assert_eq!(
        (harness.machine.memory_used(), harness.spilled.len()),
        (0, 0)
    );
}

#[test]
fn topic_retains_the_last_messages_of_a_large_transaction() {
    let mut harness = spilling(DestinationLimits {
        retained_messages: 2,
        ..Default::default()
    });
    let (connection, prices) = (harness.connect(), prices());
    harness.begin(connection, 1);
    (1..=100).for_each(|n| _ = send_large(&mut harness, connection, message(&prices, n)));
    (101..=200)
        .for_each(|n| _ = send_large(&mut harness, connection, message(&queue("orders"), n)));
    (201..=300).for_each(|n| {
        _ = send_large(
            &mut harness,
            connection,
            non_persistent(&queue("orders"), n),
        );
    });
    harness.commit(connection, 1);
    let retroactive = harness.custom_consumer(connection, &prices, window(9), |it| {
        it.is_retroactive = true;
    });
    assert_eq!(drain(&mut harness, retroactive), [99, 100]);
}

#[test]
fn selector_and_no_local_apply_to_a_transaction_that_exceeds_the_memory_limit_of_its_topic() {
    let mut harness = spilling(DestinationLimits {
        memory_limit: Some(10_000),
        ..Default::default()
    });
    let ([publisher, other], prices) = ([harness.connect(), harness.connect()], prices());
    let select =
        |it: &mut Subscribe| it.selector = Some(Selector::parse("JMSPriority = 9").unwrap());
    let selective = harness.custom_consumer(other, &prices, window(1), select);
    let local = harness.custom_consumer(publisher, &prices, window(1), |it| it.no_local = true);
    harness.begin(publisher, 1);
    for sequence in 1..=100 {
        let priority = if sequence % 2 == 0 { 9 } else { 4 };
        let send = send_large(
            &mut harness,
            publisher,
            with_priority(&prices, sequence, priority),
        );
        assert_eq!(harness.outcome(send), DONE, "{sequence}");
        assert!(harness.machine.memory_used() < 13_000);
    }

    harness.commit(publisher, 1);
    assert_eq!(
        drain(&mut harness, selective),
        (2..=100).step_by(2).collect::<Vec<_>>()
    );
    assert!(drain(&mut harness, local).is_empty());
}

#[test]
fn transaction_that_fills_a_limit_on_its_own_fails_without_waiting() {
    let memory = BrokerConfig {
        memory_limit: MEMORY_LIMIT_BYTES,
        ..BrokerConfig::default()
    };
    let own_memory = limited(DestinationLimits {
        memory_limit: Some(10_000),
        ..Default::default()
    });
    let length = limited(DestinationLimits {
        max_messages: Some(10),
        ..Default::default()
    });
    for (mut harness, setting) in [
        (
            Harness::with_config(memory.clone()),
            "`broker.data_directory`",
        ),
        (Harness::with_paging(memory), "`broker.memory_limit`"),
        (
            Harness::with_config(own_memory),
            "the policy's `memory_limit`",
        ),
        (Harness::with_config(length), "`max_messages`"),
    ] {
        let (connection, orders) = (harness.connect(), queue("orders"));
        harness.begin(connection, 1);
        let sends: Vec<_> = (1..=100)
            .map(|n| send_large(&mut harness, connection, non_persistent(&orders, n)))
            .collect();
        let commit = harness.commit(connection, 1);
        assert!(
            sends.iter().all(|send| harness.outcome(*send).is_some()),
            "{setting}"
        );
        for request in [sends[99], commit] {
            assert!(
                rollback_reason(&harness, request).contains(setting),
                "{setting}"
            );
        }
        assert_eq!((harness.machine.memory_used(), harness.wake_at), (0, None));
    }
}

#[test]
fn transaction_that_can_never_fit_is_not_reported_as_back_pressure() {
    let full_policy = corriere_broker::FullPolicy::Fail;
    for (backlog, is_full) in [(0, false), (1, true)] {
        let limits = DestinationLimits {
            max_messages: Some(2),
            full_policy,
            ..Default::default()
        };
        let mut harness = Harness::with_config(limited(limits));
        let (connection, orders) = (harness.connect(), queue("orders"));
        for sequence in 1..=backlog {
            harness.send(connection, message(&orders, sequence));
        }
        harness.begin(connection, 1);
        for sequence in backlog + 1..=3 {
            harness.send_in(connection, 1, message(&orders, sequence));
        }
        let commit = harness.commit(connection, 1);
        let error = harness.outcome(commit).unwrap().as_ref().unwrap_err();
        assert_eq!(error.is_full(), is_full, "{error}");
    }
}

#[test]
fn transaction_fails_without_waiting_when_it_has_filled_memory_and_temporary_storage() {
    let mut harness = spilling(DestinationLimits::default());
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    for sequence in 1..=100 {
        let send = harness.send_in(
            connection,
            1,
            with_size(non_persistent(&orders, sequence), MESSAGE_BYTES),
        );
        complete_spill(&mut harness, if sequence < 50 { usize::MAX } else { 0 });
        assert!(harness.outcome(send).is_some(), "{sequence}");
    }
    let commit = harness.commit(connection, 1);
    assert!(rollback_reason(&harness, commit).contains("disk full"));
    assert_eq!(
        (harness.machine.memory_used(), harness.spilled.len()),
        (0, 0)
    );
}

#[test]
fn blocked_and_later_sends_of_a_rollback_only_transaction_fail_without_waiting() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 3_000,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, with_size(message(&orders, 1), MESSAGE_BYTES));
    harness.begin(connection, 1);
    let blocked = send_large(&mut harness, connection, message(&orders, 2));
    assert_eq!(harness.outcome(blocked), None);

    let (transaction, reason) = (TransactionId::Local(1), "invalid message".to_owned());
    harness.call_ok(
        connection,
        Command::Acceptor(AcceptorCommand::SetRollbackOnly {
            transaction,
            reason,
        }),
    );
    let later = send_large(&mut harness, connection, message(&orders, 3));
    assert_eq!(
        [blocked, later].map(|send| rollback_reason(&harness, send)),
        ["invalid message"; 2]
    );
    assert_eq!(harness.wake_at, None);
}
