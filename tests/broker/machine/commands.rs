//! Tests that the broker rejects invalid, late and unsupported commands with a specific error and
//! without side effects.

use corriere_broker::machine::{ConnectionKey, Input};
use corriere_core::provider::{AckKind, AcknowledgeMode, Command, ProviderError, SubscriptionKind};
use corriere_core::{ProducerId, SessionId, SubscriptionId, TransactionId};

use super::harness::*;

#[test]
fn durable_subscription_commands_fail_without_side_effects_if_no_client_id_is_set() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let session = SessionId(1);
    let subscription = SubscriptionId(50);
    let plain = || subscribe(session, subscription, &orders, window(1));
    let durable = corriere_core::provider::Subscribe {
        kind: SubscriptionKind::Durable("d".into()),
        ..plain()
    };
    for command in [
        Command::OpenSubscription(Box::new(durable)),
        Command::Unsubscribe {
            name: "d".into(),
            is_shared: false,
        },
    ] {
        let rejected = harness.call(connection, command);
        assert_eq!(
            rejected,
            Err(ProviderError::NoClientId { name: "d".into() })
        );
    }

    assert!(harness.machine.destinations().is_empty());
    harness.call_ok(
        connection,
        Command::OpenSession {
            session: SessionId(9),
            mode: AcknowledgeMode::Auto,
        },
    );
    harness.call_ok(connection, Command::OpenSubscription(Box::new(plain())));
}

#[test]
fn command_with_an_unknown_id_fails_with_an_error_that_includes_the_id() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let subscription = SubscriptionId(404);
    let consumer = Consumer {
        connection,
        session: SessionId(1),
        subscription,
    };
    let transaction = TransactionId::Local(404);
    let mut without_id = message(&orders, 1);
    without_id.headers_mut().message_id = None;
    let commands = [
        (
            Command::CloseSession {
                session: SessionId(404),
            },
            "session 404",
        ),
        (
            Command::CloseProducer {
                producer: ProducerId(404),
            },
            "producer 404",
        ),
        (
            Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            },
            "subscription 404",
        ),
        (
            Command::MarkDelivered {
                subscription,
                number: 1,
            },
            "subscription 404",
        ),
        (
            Command::GrantCredit {
                subscription,
                credit: 1,
            },
            "subscription 404",
        ),
        (Command::Drain { subscription }, "subscription 404"),
        (
            acknowledge(consumer, 1, 1, AckKind::Standard, None),
            "subscription 404",
        ),
        (
            Command::Commit {
                transaction: transaction.clone(),
                one_phase: true,
            },
            "TX:404",
        ),
        (
            Command::Rollback {
                transaction: transaction.clone(),
                cause: None,
            },
            "TX:404",
        ),
        (send(message(&orders, 1), Some(transaction)), "TX:404"),
        (
            Command::OpenProducer {
                producer: ProducerId(5),
                session: SessionId(404),
                identity: "p".into(),
                destination: None,
            },
            "session 404",
        ),
        (
            Command::OpenSubscription(Box::new(subscribe(
                SessionId(404),
                subscription,
                &orders,
                window(1),
            ))),
            "session 404",
        ),
        (send(without_id, None), "has no id"),
    ];
    for (command, name) in commands {
        let description = format!("{command:?}");
        let error = harness.call(connection, command).unwrap_err();
        assert!(error.to_string().contains(name), "{description}: {error}");
    }
    assert!(harness.machine.destinations().is_empty());
}

#[test]
fn broker_rejects_commands_that_reuse_an_existing_id() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.begin(connection, 1);
    let duplicate = subscribe(SessionId(1), consumer.subscription, &orders, window(1));
    let commands = [
        Command::OpenSession {
            session: SessionId(1),
            mode: AcknowledgeMode::Auto,
        },
        Command::OpenProducer {
            producer: ProducerId(1),
            session: SessionId(1),
            identity: "p".into(),
            destination: None,
        },
        Command::OpenSubscription(Box::new(duplicate)),
        Command::Begin {
            transaction: TransactionId::Local(1),
        },
    ];
    for command in commands {
        assert!(matches!(
            harness.call(connection, command),
            Err(ProviderError::AlreadyExists { .. })
        ));
    }
}

#[test]
fn commands_on_closed_connection_return_connection_lost() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.call_ok(connection, Command::Close);
    assert_eq!(
        harness.call(connection, send(message(&orders, 1), None)),
        Err(ProviderError::ConnectionLost)
    );
    assert_eq!(
        harness.call(ConnectionKey(404), Command::Close),
        Err(ProviderError::ConnectionLost)
    );
    harness.step(Input::Disconnected { connection });
    harness.step(Input::Disconnected {
        connection: ConnectionKey(404),
    });
}

#[test]
fn destination_options_are_not_part_of_the_destination_name() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    harness.send(
        connection,
        message(&queue("orders?consumer.prefetchSize=10"), 1),
    );
    let consumer = harness.consumer(connection, &queue("orders"), window(1));
    assert_eq!(harness.received(consumer).len(), 1);
    assert_eq!(harness.machine.destinations(), [queue("orders")]);
}

#[test]
fn steady_time_never_moves_backwards() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, with_expiration(&orders, 1, harness.now.0 + 10));
    harness.now = corriere_core::Timestamp(5);
    harness.send(connection, with_expiration(&orders, 2, 1_000_000));
    assert_eq!(
        harness.pending(&orders),
        [1],
        "the second message should expire by the latest time seen"
    );
}
