//! Tests of XA transactions.

use corriere_broker::machine::{ConnectionKey, Input, Machine};
use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_broker_store::{
    Addressee, Attempt, AttemptSlot, DeliveryState, LifetimeStats, PreparedTransaction, Recovered,
    RecoveredMessage, RecoveredQueue, StoreError, StoreOperation, StoredId,
};
use corriere_core::message::Priority;
use corriere_core::provider::{AckKind, Command, Confirmation, ProviderError};
use corriere_core::xa::XaCode;
use corriere_core::{DestinationPattern, RedeliveryOverrides, TransactionId, Xid};

use super::harness::*;

fn xid(number: u8) -> Xid {
    Xid {
        format: 1,
        global: vec![number].into(),
        branch: "b".into(),
    }
}

fn branch(number: u8) -> TransactionId {
    TransactionId::Xa(xid(number))
}

fn prepare(harness: &mut Harness, connection: ConnectionKey, number: u8) -> Outcome {
    harness.call_ok(
        connection,
        Command::End {
            transaction: branch(number),
        },
    );
    harness.call(
        connection,
        Command::Prepare {
            transaction: branch(number),
        },
    )
}

const VOTE_COMMIT: Outcome = Ok(Confirmation::Prepared { must_commit: true });

/// Begins a branch that acknowledges message 1 and sends message 2.
fn begin(harness: &mut Harness, connection: ConnectionKey) -> Consumer {
    let orders = queue("orders");
    harness.send(connection, message(&orders, 1));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.call_ok(
        connection,
        Command::Begin {
            transaction: branch(1),
        },
    );
    harness.call_ok(
        connection,
        acknowledge(consumer, 1, 1, AckKind::Standard, Some(branch(1))),
    );
    harness.call_ok(connection, send(message(&orders, 2), Some(branch(1))));
    consumer
}

#[test]
fn prepared_xa_branch_can_be_completed_from_another_connection() {
    for commits in [true, false] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        begin(&mut harness, connection);
        assert_eq!(prepare(&mut harness, connection, 1), VOTE_COMMIT);
        harness.step(Input::Disconnected { connection });
        let other = harness.connect();
        let reader = harness.consumer(other, &orders, window(9));
        assert!(
            harness.received(reader).is_empty(),
            "nothing should be visible while the branch is prepared"
        );
        assert_eq!(
            harness.call(other, Command::Recover),
            Ok(Confirmation::Recovered(vec![xid(1)]))
        );
        if commits {
            harness.call_ok(
                other,
                Command::Commit {
                    transaction: branch(1),
                    one_phase: false,
                },
            );
            assert_eq!(delivery_counts(&harness.received(reader)), [(2, 1)]);
        } else {
            harness.call_ok(
                other,
                Command::Rollback {
                    transaction: branch(1),
                    cause: None,
                },
            );
            assert_eq!(delivery_counts(&harness.received(reader)), [(1, 2)]);
        }
        assert_eq!(
            harness.call(other, Command::Recover),
            Ok(Confirmation::Recovered(Vec::new()))
        );
    }
}

#[test]
fn active_xa_branch_cannot_be_used_by_other_connections_and_rolls_back_on_disconnect() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    begin(&mut harness, connection);
    let other = harness.connect();
    let commands = [
        Command::Commit {
            transaction: branch(1),
            one_phase: true,
        },
        Command::Rollback {
            transaction: branch(1),
            cause: None,
        },
        Command::Prepare {
            transaction: branch(1),
        },
        Command::End {
            transaction: branch(1),
        },
        send(message(&orders, 3), Some(branch(1))),
    ];
    for command in commands {
        let description = format!("{command:?}");
        assert_eq!(
            harness.call(other, command).unwrap_err().xa_code(),
            XaCode::Protocol,
            "{description}"
        );
    }

    let early = harness.call(
        connection,
        Command::Commit {
            transaction: branch(1),
            one_phase: false,
        },
    );
    assert!(matches!(early, Err(ProviderError::NotPrepared { .. })));
    harness.step(Input::Disconnected { connection });
    let reader = harness.consumer(other, &orders, window(9));
    assert_eq!(delivery_counts(&harness.received(reader)), [(1, 2)]);
}

#[test]
fn shared_xa_branch_is_rolled_back_if_a_connection_is_lost_before_xa_end() {
    for has_ended in [true, false] {
        let mut harness = Harness::new();
        let (connection, other) = (harness.connect(), harness.connect());
        begin(&mut harness, connection);
        harness.call_ok(
            other,
            Command::Begin {
                transaction: branch(1),
            },
        );
        if has_ended {
            harness.call_ok(
                connection,
                Command::End {
                    transaction: branch(1),
                },
            );
        }
        harness.step(Input::Disconnected { connection });
        let code = prepare(&mut harness, other, 1)
            .err()
            .map(|error| error.xa_code());
        assert_eq!(code, (!has_ended).then_some(XaCode::RolledBack));
    }
}

#[test]
fn xa_branch_cannot_be_joined_after_prepare_or_committed_twice() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    begin(&mut harness, connection);
    assert_eq!(prepare(&mut harness, connection, 1), VOTE_COMMIT);
    let join = harness.call(
        connection,
        Command::Begin {
            transaction: branch(1),
        },
    );
    assert_eq!(join.unwrap_err().xa_code(), XaCode::DuplicateId);

    harness.store_paused = true;
    let commit = || Command::Commit {
        transaction: branch(1),
        one_phase: false,
    };
    harness.submit(connection, commit());
    assert_eq!(
        harness.call(connection, commit()).unwrap_err().xa_code(),
        XaCode::Unavailable
    );
}

#[test]
fn preparing_an_empty_xa_branch_returns_a_read_only_vote() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.call_ok(
        connection,
        Command::Begin {
            transaction: branch(1),
        },
    );
    assert_eq!(
        prepare(&mut harness, connection, 1),
        Ok(Confirmation::Prepared { must_commit: false })
    );
    assert!(harness.operations.is_empty());
    harness.call_ok(
        connection,
        Command::Begin {
            transaction: branch(1),
        },
    );
}

#[test]
fn branch_is_rolled_back_if_prepare_fails_but_stays_prepared_if_commit_fails() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let failed = || Err(StoreError::Io("no".to_owned()));
    let consumer = begin(&mut harness, connection);
    harness.store_paused = true;
    let first = harness.submit(
        connection,
        Command::Prepare {
            transaction: branch(1),
        },
    );
    harness.complete_batch(failed());
    assert!(matches!(
        harness.outcome(first),
        Some(Err(ProviderError::RolledBack { .. }))
    ));

    harness.store_paused = false;
    harness.call_ok(
        connection,
        Command::Begin {
            transaction: branch(2),
        },
    );
    harness.call_ok(
        connection,
        acknowledge(consumer, 1, 1, AckKind::Standard, Some(branch(2))),
    );
    assert_eq!(prepare(&mut harness, connection, 2), VOTE_COMMIT);

    harness.store_paused = true;
    let commit = || Command::Commit {
        transaction: branch(2),
        one_phase: false,
    };
    let second = harness.submit(connection, commit());

    // Fail every pending batch, including the commit.
    while !harness.pending_batches.is_empty() {
        harness.complete_batch(failed());
    }
    assert!(matches!(
        harness.outcome(second),
        Some(Err(ProviderError::Store { .. }))
    ));
    assert_eq!(
        harness.stats(&orders).pending,
        1,
        "the branch should stay prepared"
    );
    harness.store_paused = false;
    harness.call_ok(connection, commit());
    assert_eq!(harness.stats(&orders).pending, 0);
}

/// Delivers two messages and prepares a branch that acknowledges the second.
fn prepare_second_delivery(harness: &mut Harness, connection: ConnectionKey) -> Consumer {
    let orders = queue("orders");
    for sequence in 1..=2 {
        harness.send(connection, message(&orders, sequence));
    }
    let consumer = harness.consumer(connection, &orders, window(9));

    // Attempts are recorded only for flagged messages.
    harness.ack(consumer, 2, 2, AckKind::PossiblyDelivered);
    harness.mark_delivered(consumer, 2);
    harness.call_ok(
        connection,
        Command::Begin {
            transaction: branch(1),
        },
    );
    harness.call_ok(
        connection,
        acknowledge(consumer, 2, 2, AckKind::Standard, Some(branch(1))),
    );
    assert_eq!(std::mem::take(&mut harness.attempts), [second_attempt()]);
    assert_eq!(prepare(harness, connection, 1), VOTE_COMMIT);
    assert_eq!(
        std::mem::take(&mut harness.attempts),
        [(AttemptSlot(0), None)]
    );
    consumer
}

fn second_attempt() -> (AttemptSlot, Option<Attempt>) {
    (
        AttemptSlot(0),
        Some(Attempt {
            stored: StoredId(2),
            delivery: 1,
        }),
    )
}

#[test]
fn acking_another_message_does_not_change_the_delivery_count_of_an_in_doubt_message() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let consumer = prepare_second_delivery(&mut harness, connection);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        harness.attempts,
        [],
        "a rollback after a restart would count the attempt twice"
    );

    harness.call_ok(
        connection,
        Command::Rollback {
            transaction: branch(1),
            cause: None,
        },
    );
    assert_eq!(
        harness.attempts,
        [second_attempt()],
        "rollback should restore the attempt record"
    );
}

#[test]
fn xa_rollback_increments_the_delivery_count_once_even_if_the_consumer_has_closed() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let consumer = prepare_second_delivery(&mut harness, connection);
    harness.close(consumer, 2);
    assert_eq!(
        harness.attempts,
        [],
        "a rollback after a restart would count the attempt twice"
    );
    harness.close_session(consumer);
    harness.call_ok(
        connection,
        Command::Rollback {
            transaction: branch(1),
            cause: None,
        },
    );
    let reader = harness.consumer(connection, &queue("orders"), window(9));
    assert_eq!(delivery_counts(&harness.received(reader)), [(1, 2), (2, 2)]);
}

#[test]
fn messages_acked_in_a_prepared_xa_transaction_stay_locked_after_a_restart() {
    let orders = queue("orders");
    for commits in [true, false] {
        let original = message(&orders, 3);
        let row = |stored| RecoveredMessage {
            stored: StoredId(stored),
            priority: Priority::default(),
            expiration: None,
            size: 300,
            state: DeliveryState::default(),
            sequence: stored,
            group: None,
        };
        let messages = vec![row(1), row(2)];
        let queues = vec![RecoveredQueue {
            destination: orders.clone(),
            totals: LifetimeStats::default(),
            messages,
            last_sequence: 2,
            pages: Vec::new(),
        }];
        let prepared = vec![PreparedTransaction {
            xid: xid(1),
            sends: vec![(orders.clone().into(), row(3))],
            ids: vec![original.headers().message_id.clone()],
            acknowledged: vec![StoredId(1)],
        }];
        let recovered = Recovered {
            queues,
            prepared,
            last_id: StoredId(3),
            ..Recovered::default()
        };
        let mut harness = Harness::from_machine(Machine::recovered(
            BrokerConfig::default(),
            recovered,
            true,
            NOW,
        ));
        for stored in 1..=3 {
            harness.operations.push(StoreOperation::Append {
                stored: StoredId(stored),
                recipients: [Addressee::queue(orders.clone())].into(),
                reason: corriere_broker_store::EnqueueReason::Sent,
                message: std::sync::Arc::new(if stored == 3 {
                    original.clone()
                } else {
                    message(&orders, stored)
                }),
                transaction: None,
                delivery_time: None,
            });
        }
        let connection = harness.connect();
        let reader = harness.consumer(connection, &orders, window(9));
        harness.complete_loads();
        assert_eq!(delivery_counts(&harness.received(reader)), [(2, 1)]);
        assert_eq!(harness.stats(&orders).in_flight, 2);
        let resend = harness.call(connection, send(original.clone(), None));
        assert!(
            matches!(resend, Err(ProviderError::InDoubt { .. })),
            "{resend:?}"
        );
        let operation = if commits {
            harness.call_ok(
                connection,
                Command::Commit {
                    transaction: branch(1),
                    one_phase: false,
                },
            );
            StoreOperation::Commit(corriere_broker_store::StoreTransaction::Xa(xid(1)))
        } else {
            harness.call_ok(
                connection,
                Command::Rollback {
                    transaction: branch(1),
                    cause: None,
                },
            );
            StoreOperation::Rollback(corriere_broker_store::StoreTransaction::Xa(xid(1)))
        };
        let written = harness
            .operations
            .iter()
            .any(|written| format!("{written:?}") == format!("{operation:?}"));
        assert!(written);
        harness.complete_loads();
        let expected = if commits { (3, 1) } else { (1, 2) };
        assert_eq!(delivery_counts(&harness.received(reader)), [expected]);
        harness.call_ok(connection, send(original, None));
        let duplicates = u64::from(commits);
        assert_eq!(
            harness.stats(&orders).duplicates,
            duplicates,
            "the resend is a duplicate only after a commit"
        );
        assert_eq!(harness.received(reader).len() as u64, 1 - duplicates);
    }
}

#[test]
fn rollback_of_a_recovered_branch_applies_the_redelivery_limit_of_the_queue() {
    let orders = queue("orders");
    let row = RecoveredMessage {
        stored: StoredId(1),
        priority: Priority::default(),
        expiration: None,
        size: 300,
        state: DeliveryState::default(),
        sequence: 1,
        group: None,
    };
    let messages = vec![row];
    let queues = vec![RecoveredQueue {
        destination: orders.clone(),
        totals: LifetimeStats::default(),
        messages,
        last_sequence: 1,
        pages: Vec::new(),
    }];
    let acknowledged = vec![StoredId(1)];
    let prepared = vec![PreparedTransaction {
        xid: xid(1),
        sends: Vec::new(),
        ids: Vec::new(),
        acknowledged,
    }];
    let recovered = Recovered {
        queues,
        prepared,
        last_id: StoredId(1),
        ..Recovered::default()
    };
    let redelivery = RedeliveryOverrides::default().with_maximum_redeliveries(Some(0));
    let pattern = DestinationPattern::queue("orders").unwrap();
    let no_redelivery = DestinationPolicy {
        redelivery,
        ..DestinationPolicy::new(pattern)
    };
    let config = BrokerConfig {
        policies: vec![no_redelivery],
        ..BrokerConfig::default()
    };
    let mut harness = Harness::from_machine(Machine::recovered(config, recovered, true, NOW));
    harness.operations.push(StoreOperation::Append {
        stored: StoredId(1),
        recipients: [Addressee::queue(orders.clone())].into(),
        reason: corriere_broker_store::EnqueueReason::Sent,
        message: std::sync::Arc::new(message(&orders, 1)),
        transaction: None,
        delivery_time: None,
    });
    let connection = harness.connect();
    harness.call_ok(
        connection,
        Command::Rollback {
            transaction: branch(1),
            cause: None,
        },
    );
    let is_counted = |operation: &StoreOperation| matches!(operation, StoreOperation::DeliveryState { state, .. } if state.failed_deliveries == 1);
    assert!(
        harness.operations.iter().any(is_counted),
        "the attempt must be stored before the body is paged in"
    );
    harness.complete_loads();
    assert_eq!(harness.stats(&orders).pending, 0);
    assert_eq!(harness.stats(&queue("DLQ.orders")).pending, 1);
}

#[test]
fn illegal_requests_leave_a_prepared_xa_branch_unchanged() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    begin(&mut harness, connection);
    assert_eq!(prepare(&mut harness, connection, 1), VOTE_COMMIT);
    for command in [
        Command::Commit {
            transaction: branch(1),
            one_phase: true,
        },
        Command::Prepare {
            transaction: branch(1),
        },
        Command::End {
            transaction: branch(1),
        },
        send(message(&orders, 3), Some(branch(1))),
    ] {
        let description = format!("{command:?}");
        assert_eq!(
            harness.call(connection, command).unwrap_err().xa_code(),
            XaCode::Protocol,
            "{description}"
        );
    }

    harness.call_ok(
        connection,
        Command::Commit {
            transaction: branch(1),
            one_phase: false,
        },
    );
    assert_eq!(harness.pending(&orders), [2]);
}
