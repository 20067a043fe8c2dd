//! Tests ownership, delivery and cleanup of temporary destinations.

use std::time::Duration;

use corriere_broker::machine::{ConnectionKey, Input, Machine, RequestId};
use corriere_broker::{BrokerConfig, DeadLetterStrategy};
use corriere_broker_store::StoreError;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    AckKind, AcknowledgeMode, Command, Confirmation, Event, ProviderError, Subscribe,
};
use corriere_core::{
    ConnectionId, Destination, DestinationKind, ProducerId, SessionId, SubscriptionId, Timestamp,
    TransactionId, Xid,
};

use super::harness::*;

#[track_caller]
fn assert_invalid(outcome: &Outcome, destination: &Destination, expected_reason: &str) {
    let Err(ProviderError::InvalidDestination {
        destination: named,
        reason,
    }) = outcome
    else {
        panic!("{outcome:?}");
    };
    assert_eq!(*named, destination.to_string());
    assert!(reason.contains(expected_reason), "{reason}");
}

fn open(destination: &Destination, subscription: u64) -> Command {
    let plain = subscribe(
        SessionId(1),
        SubscriptionId(subscription),
        destination,
        window(5),
    );
    Command::OpenSubscription(Box::new(plain))
}

fn browse(destination: &Destination, subscription: u64) -> Command {
    let (subscription, session) = (SubscriptionId(subscription), SessionId(1));
    Command::Browse {
        subscription,
        session,
        destination: destination.clone(),
        selector: None,
    }
}

fn open_producer(destination: &Destination, producer: u64) -> Command {
    let (producer, session) = (ProducerId(producer), SessionId(1));
    Command::OpenProducer {
        producer,
        session,
        identity: "ID:p".into(),
        destination: Some(destination.clone()),
    }
}

#[test]
fn any_connection_can_send_to_a_temporary_queue_but_only_its_owner_can_consume() {
    let mut harness = Harness::new();
    let (owner, other) = (harness.connect(), harness.connect());
    let replies = harness.temporary_queue(owner);
    harness.call_ok(other, open_producer(&replies, 2));
    harness.send(other, message(&replies, 1));
    assert_invalid(
        &harness.call(other, open(&replies, 50)),
        &replies,
        "belongs to connection ID:connection-1",
    );
    assert_invalid(
        &harness.call(other, browse(&replies, 51)),
        &replies,
        "belongs to connection ID:connection-1",
    );

    let delete = Command::DeleteTemporary {
        destination: replies.clone(),
    };
    assert_invalid(
        &harness.call(other, delete),
        &replies,
        "belongs to connection ID:connection-1",
    );

    let consumer = harness.consumer(owner, &replies, window(5));
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    let browser = harness.browser(owner, &replies);
    harness.grant(browser, 5);
    assert_eq!(sequences(&harness.received(browser)), [1]);
}

#[test]
fn using_a_missing_temporary_destination_fails_instead_of_creating_the_destination() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    for kind in [DestinationKind::Queue, DestinationKind::Topic] {
        let missing = temporary(kind, connection, 404);
        assert_invalid(
            &harness.call(connection, send(message(&missing, 1), None)),
            &missing,
            "does not exist",
        );
        assert_invalid(
            &harness.call(connection, open(&missing, 50)),
            &missing,
            "does not exist",
        );
        assert_invalid(
            &harness.call(connection, open_producer(&missing, 2)),
            &missing,
            "does not exist",
        );
        let delete = Command::DeleteTemporary {
            destination: missing.clone(),
        };
        assert_invalid(
            &harness.call(connection, delete),
            &missing,
            "does not exist",
        );
    }

    let missing = temporary(DestinationKind::Queue, connection, 404);
    assert_invalid(
        &harness.call(connection, browse(&missing, 50)),
        &missing,
        "does not exist",
    );
    assert!(harness.machine.destinations().is_empty());
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn temporary_destination_cannot_be_created_with_an_invalid_or_duplicate_name() {
    let mut harness = Harness::new();
    let (connection, other) = (harness.connect(), harness.connect());
    let create = |destination: &Destination| Command::CreateTemporary {
        destination: destination.clone(),
    };
    let regular = queue("ID:connection-1:1");
    assert_invalid(
        &harness.call(connection, create(&regular)),
        &regular,
        "not temporary",
    );

    for name in [
        "replies",
        "ID:connection-2:1",
        "ID:connection-1",
        "ID:connection-1:",
        "ID:connection-11:1",
    ] {
        let not_owned = Destination::temporary(DestinationKind::Queue, name).unwrap();
        assert_invalid(
            &harness.call(connection, create(&not_owned)),
            &not_owned,
            "`ID:connection-1:`",
        );
    }

    let replies = harness.temporary_queue(connection);
    assert!(matches!(
        harness.call(connection, create(&replies)),
        Err(ProviderError::AlreadyExists { .. })
    ));

    // A topic with the same name is a different destination.
    let topic = Destination::temporary(DestinationKind::Topic, replies.name()).unwrap();
    assert_eq!(
        harness.call(connection, create(&topic)),
        Ok(Confirmation::Created(topic.clone()))
    );
    assert_eq!(harness.machine.destinations(), [replies, topic]);

    harness.close_session(Consumer {
        connection: other,
        session: SessionId(1),
        subscription: SubscriptionId(0),
    });
}

#[test]
fn messages_on_a_temporary_queue_are_neither_stored_nor_dead_lettered() {
    let config = BrokerConfig {
        redelivery: policy(),
        dead_letter_non_persistent: Some(true),
        ..BrokerConfig::default()
    };
    let mut harness = Harness::with_config(config);
    let connection = harness.connect();
    let replies = harness.temporary_queue(connection);
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&replies, 1));
    harness.commit(connection, 1);
    harness.send(connection, message(&replies, 2));
    harness.send(connection, with_expiration(&replies, 3, NOW.0 + 500));
    let consumer = harness.consumer(connection, &replies, window(2));
    let received = harness.received(consumer);
    assert_eq!(sequences(&received), [1, 2]);
    assert!(harness.marks.is_empty());

    harness.mark_delivered(consumer, 2);
    harness.ack(consumer, 1, 1, poison());
    harness.advance(Duration::from_secs(1));
    for number in [2, 4, 5] {
        harness.ack(consumer, number, number, failed());
        harness.advance(Duration::from_secs(60));
    }

    let counts = harness.stats(&replies);
    assert_eq!(
        (counts.discarded, counts.expired, counts.pending),
        (2, 1, 0)
    );
    assert_eq!(counts.dead_lettered, 0);
    assert!(harness.operations.is_empty() && harness.attempts.is_empty());
    assert_eq!(harness.machine.destinations(), [replies]);
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn temporary_queue_honours_priority_prefetch_and_redelivery_delays() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let replies = harness.temporary_queue(connection);
    for (sequence, priority) in [(1, 4), (2, 9), (3, 4)] {
        harness.send(connection, with_priority(&replies, sequence, priority));
    }
    let consumer = harness.consumer(connection, &replies, window(2));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(2, 1), (1, 1)]
    );
    harness.ack(consumer, 1, 1, failed());
    assert!(harness.received(consumer).is_empty());
    harness.advance(Duration::from_secs(1));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(2, 2), (1, 1)]
    );
    let other = harness.consumer(connection, &replies, window(5));
    assert_eq!(delivery_counts(&harness.received(other)), [(3, 1)]);
}

#[test]
fn messages_on_a_temporary_queue_are_never_paged_out() {
    let mut harness = Harness::with_paging(BrokerConfig {
        memory_limit: 4_000,
        ..BrokerConfig::default()
    });
    let connection = harness.connect();
    let replies = harness.temporary_queue(connection);
    let messages = (1..=12).map(|sequence| message(&replies, sequence));
    let mut size = 0;
    for message in messages {
        size += message.size() as u64;
        let sent = harness.send(connection, message);
        assert_eq!(harness.outcome(sent), Some(&Ok(Confirmation::Done)));
    }

    assert!(
        size > 2_000,
        "the test must exceed the paging threshold of half the memory limit"
    );
    assert_eq!(harness.machine.memory_used(), size);
    let consumer = harness.consumer(connection, &replies, window(100));
    assert_eq!(harness.received(consumer).len(), 12);
    assert!(harness.loads.is_empty());
}

#[test]
fn temporary_destination_cannot_be_deleted_while_it_has_consumers() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let topic = temporary(DestinationKind::Topic, connection, 7);
    harness
        .call(
            connection,
            Command::CreateTemporary {
                destination: topic.clone(),
            },
        )
        .unwrap();
    for destination in [harness.temporary_queue(connection), topic] {
        let consumer = harness.consumer(connection, &destination, window(5));
        harness.send(connection, message(&destination, 1));
        let delete = || Command::DeleteTemporary {
            destination: destination.clone(),
        };
        assert_invalid(
            &harness.call(connection, delete()),
            &destination,
            "consumers (1)",
        );
        // Deletion also discards the delivered, unsettled message.
        harness.close(consumer, 1);
        harness.call_ok(connection, delete());
        assert_eq!(harness.machine.stats(&destination), None);
        assert_eq!(harness.machine.memory_used(), 0);
        harness.ack(consumer, 1, 1, AckKind::Standard);
        harness.close_session(consumer);
    }
    assert!(harness.machine.destinations().is_empty());
}

#[test]
fn browsing_a_temporary_queue_ends_when_the_queue_is_deleted() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let replies = harness.temporary_queue(connection);
    for sequence in 1..=3 {
        harness.send(connection, message(&replies, sequence));
    }
    let browser = harness.browser(connection, &replies);
    harness.grant(browser, 1);
    harness.call_ok(
        connection,
        Command::DeleteTemporary {
            destination: replies,
        },
    );
    assert_eq!(harness.browse_ends, [(browser, 1)]);
    harness.close(browser, 0);
}

#[test]
fn temporary_queue_is_deleted_when_its_owner_disconnects() {
    let mut harness = Harness::new();
    let (owner, other) = (harness.connect(), harness.connect());
    let replies = harness.temporary_queue(owner);
    harness.call_ok(other, open_producer(&replies, 2));
    let consumer = harness.consumer(owner, &replies, window(1));
    for sequence in 1..=3 {
        harness.send(other, with_expiration(&replies, sequence, NOW.0 + 60_000));
    }
    harness.mark_delivered(consumer, 1);
    harness.step(Input::Disconnected { connection: owner });
    assert!(harness.machine.destinations().is_empty());
    assert_eq!((harness.machine.memory_used(), harness.wake_at), (0, None));
    let late = harness.call(other, send(message(&replies, 4), None));
    assert_invalid(&late, &replies, "does not exist");
    assert!(
        harness.machine.destinations().is_empty(),
        "the send must not recreate the queue"
    );
}

#[test]
fn deleting_a_temporary_queue_fails_its_blocked_sends_and_unblocks_other_sends() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 2_000,
        ..BrokerConfig::default()
    });
    let (owner, other) = (harness.connect(), harness.connect());
    let (replies, orders) = (harness.temporary_queue(owner), queue("orders"));
    let large = |destination: &Destination, sequence| {
        let mut large = corriere_core::Message::from_bytes(vec![7; 1_500]);
        *large.headers_mut() = non_persistent(destination, sequence).headers().clone();
        large
    };
    harness.send(other, large(&replies, 1));
    harness.begin(other, 1);
    let waiting = harness.send(other, large(&replies, 2));
    let transacted = harness.send_in(other, 1, large(&replies, 3));
    let behind = harness.send(other, large(&orders, 4));
    assert_eq!(
        [waiting, transacted, behind].map(|request_id| harness.outcome(request_id)),
        [None; 3]
    );

    let commit = harness.commit(other, 1);
    harness.call_ok(owner, Command::Close);
    for rejected in [waiting, transacted] {
        assert_invalid(
            harness.outcome(rejected).unwrap(),
            &replies,
            "does not exist",
        );
    }
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.outcome(behind), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.pending(&orders), [4]);
}

#[test]
fn commit_discards_messages_sent_to_a_deleted_temporary_queue() {
    let mut harness = Harness::new();
    let (owner, other) = (harness.connect(), harness.connect());
    let (replies, orders) = (harness.temporary_queue(owner), queue("orders"));
    harness.send(other, message(&orders, 1));
    let consumer = harness.consumer(other, &orders, window(1));
    harness.begin(other, 1);
    harness.ack_in(consumer, 1, 1, 1);
    let before = harness.send_in(other, 1, message(&replies, 2));
    assert_eq!(harness.outcome(before), Some(&Ok(Confirmation::Done)));
    harness.send_in(other, 1, message(&queue("audit"), 3));
    harness.call_ok(owner, Command::Close);
    let after = harness.send_in(other, 1, message(&replies, 4));
    assert_invalid(harness.outcome(after).unwrap(), &replies, "does not exist");
    let commit = harness.commit(other, 1);
    assert_eq!(harness.outcome(commit), Some(&Ok(Confirmation::Done)));
    assert_eq!(harness.stats(&orders).acknowledged, 1);
    assert_eq!(harness.pending(&queue("audit")), [3]);
    assert_eq!(harness.machine.destinations(), [queue("audit"), orders]);
}

#[test]
fn prepared_transaction_can_commit_after_a_temporary_queue_it_uses_is_deleted() {
    let mut harness = Harness::new();
    let (owner, other) = (harness.connect(), harness.connect());
    let replies = harness.temporary_queue(owner);
    let xid = Xid {
        format: 1,
        global: "g".into(),
        branch: "b".into(),
    };
    let transaction = TransactionId::Xa(xid);
    harness.send(owner, message(&replies, 1));
    let consumer = harness.consumer(owner, &replies, window(1));
    harness.call_ok(
        owner,
        Command::Begin {
            transaction: transaction.clone(),
        },
    );
    harness.call_ok(
        owner,
        acknowledge(consumer, 1, 1, AckKind::Standard, Some(transaction.clone())),
    );
    harness.call_ok(owner, send(message(&replies, 2), Some(transaction.clone())));
    let prepared = harness.call(
        owner,
        Command::Prepare {
            transaction: transaction.clone(),
        },
    );
    assert_eq!(prepared, Ok(Confirmation::Prepared { must_commit: true }));

    harness.call_ok(owner, Command::Close);
    assert!(harness.machine.destinations().is_empty());
    harness.call_ok(
        other,
        Command::Commit {
            transaction,
            one_phase: false,
        },
    );
    assert_eq!(harness.machine.memory_used(), 0);
    assert!(harness.operations.is_empty());
}

#[test]
fn event_subscriber_is_notified_of_existing_new_and_deleted_temporary_queues() {
    let mut harness = Harness::new();
    let (watcher, owner) = (harness.connect(), harness.connect());
    let early = harness.temporary_queue(owner);
    assert!(harness.events.is_empty());
    harness.call_ok(watcher, Command::WatchEvents);
    let own = harness.temporary_queue(watcher);
    let late = harness.temporary_queue(owner);
    harness.call_ok(
        owner,
        Command::DeleteTemporary {
            destination: early.clone(),
        },
    );
    harness.step(Input::Disconnected { connection: owner });
    let events: Vec<_> = std::mem::take(&mut harness.events)
        .into_iter()
        .map(|(connection, event)| match event {
            Event::DestinationChanged {
                destination,
                exists,
            } => (connection, destination, exists),
            other => panic!("{other:?}"),
        })
        .collect();
    let expected = [
        (&early, true),
        (&own, true),
        (&late, true),
        (&early, false),
        (&late, false),
    ];
    let expected: Vec<_> = expected
        .into_iter()
        .map(|(destination, exists)| (watcher, destination.clone(), exists))
        .collect();
    assert_eq!(events, expected);

    harness.call_ok(watcher, Command::Close);
    assert!(
        harness.events.is_empty(),
        "a closed connection should receive no events"
    );
}

#[test]
fn ten_thousand_temporary_reply_destinations_leak_no_memory() {
    const CONNECTIONS: u64 = 20;
    const REQUESTS: u64 = 500;
    let config = BrokerConfig {
        dead_letter_strategy: DeadLetterStrategy::Individual,
        ..BrokerConfig::default()
    };
    let mut machine = Machine::new(config);
    let mut last_request_id = 0;
    let mut call = |machine: &mut Machine, connection: ConnectionKey, command: Command| {
        last_request_id += 1;
        let input = Input::Command {
            connection,
            request_id: RequestId(last_request_id),
            command,
        };
        let effects = machine.step(NOW, input);
        assert!(effects.store.is_empty(), "nothing should be stored");
        assert_eq!(effects.wake_at, None);
        for (_, outcome) in effects.confirmations {
            outcome.unwrap();
        }
    };
    for key in 1..=CONNECTIONS {
        let connection = ConnectionKey(key);
        let identity = ConnectionId::from_peer(&format!("ID:connection-{key}"));
        machine.step(
            NOW,
            Input::Connect {
                connection,
                identity,
                client_id: None,
                peer: None,
            },
        );
        let (session, producer) = (SessionId(1), ProducerId(1));
        call(
            &mut machine,
            connection,
            Command::OpenSession {
                session,
                mode: AcknowledgeMode::Auto,
            },
        );
        let identity = format!("ID:p-{key}").into();
        let producer = Command::OpenProducer {
            producer,
            session,
            identity,
            destination: None,
        };
        call(&mut machine, connection, producer);
        for request in 1..=REQUESTS {
            let kind = if request % 3 == 0 {
                DestinationKind::Topic
            } else {
                DestinationKind::Queue
            };
            let replies = temporary(kind, connection, request);
            call(
                &mut machine,
                connection,
                Command::CreateTemporary {
                    destination: replies.clone(),
                },
            );
            let subscription = SubscriptionId(request);
            let consumer = Subscribe {
                ..subscribe(session, subscription, &replies, window(1))
            };
            call(
                &mut machine,
                connection,
                Command::OpenSubscription(Box::new(consumer)),
            );
            for sequence in 1..=2 {
                call(
                    &mut machine,
                    connection,
                    send(message(&replies, sequence), None),
                );
            }
            let consumer = Consumer {
                connection,
                session,
                subscription,
            };
            call(
                &mut machine,
                connection,
                acknowledge(consumer, 1, 1, AckKind::Standard, None),
            );
            let close = Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            };
            call(&mut machine, connection, close);
            if request % 2 == 0 {
                call(
                    &mut machine,
                    connection,
                    Command::DeleteTemporary {
                        destination: replies,
                    },
                );
            }
        }
        machine.step(NOW, Input::Disconnected { connection });
        assert!(machine.destinations().is_empty());
        assert_eq!(machine.memory_used(), 0);
    }

    let fresh = format!("{:?}", Machine::new(BrokerConfig::default()));
    let used = format!("{machine:?}");
    // Apart from counters, the debug output must match a new machine's, so no map has leaked
    // entries.
    assert!(used.len() < fresh.len() + 200, "{used}\n{fresh}");
    assert_eq!(
        machine.step(Timestamp(NOW.0 + 1), Input::Tick).wake_at,
        None
    );
}

#[test]
fn temporary_queue_is_deleted_without_waiting_for_a_pending_commit() {
    let size = message(&queue("orders"), 1).size() as u64;
    for close in [None, Some(Command::Close)] {
        let mut harness = Harness::with_config(BrokerConfig {
            memory_limit: 2 * size,
            ..BrokerConfig::default()
        });
        let (owner, other) = (harness.connect(), harness.connect());
        let replies = harness.temporary_queue(owner);
        let delete = close.unwrap_or_else(|| Command::DeleteTemporary {
            destination: replies.clone(),
        });
        harness.begin(other, 1);
        harness.send_in(other, 1, message(&queue("orders"), 1));
        harness.send(owner, message(&queue("orders"), 2));
        let waiting = harness.send_in(other, 1, message(&replies, 3));
        harness.store_paused = true;
        let commit = harness.commit(other, 1);
        assert_eq!(
            (harness.outcome(waiting), harness.outcome(commit)),
            (None, None),
            "the send should be blocked on memory"
        );
        let deleted = harness.submit(owner, delete);
        assert_eq!(harness.outcome(deleted), Some(&Ok(Confirmation::Done)));
        assert_eq!(
            (harness.outcome(commit), harness.pending_batches.len()),
            (None, 1)
        );
        harness.complete_batch(Err(StoreError::Io("no".to_owned())));
        assert!(matches!(
            harness.outcome(commit),
            Some(Err(ProviderError::RolledBack { .. }))
        ));
    }
}

#[test]
fn temporary_destination_has_no_more_subscriptions_or_browsers_than_one_step_can_end() {
    let mut harness = Harness::new();
    harness.checks_counters = false;
    let owner = harness.connect();
    let (replies, topic) = (
        harness.temporary_queue(owner),
        temporary(DestinationKind::Topic, owner, 5_000),
    );
    assert!(
        harness
            .call(
                owner,
                Command::CreateTemporary {
                    destination: topic.clone()
                }
            )
            .is_ok()
    );
    let browse = |number: u64| Command::Browse {
        subscription: SubscriptionId(number),
        session: SessionId(1),
        destination: replies.clone(),
        selector: None,
    };
    // A browser of an empty queue would end at once.
    harness.send(owner, non_persistent(&replies, 1));
    let mut last = None;
    for number in 10_001..=11_024 {
        harness.call_ok(owner, open(&topic, number));
        last = Some(harness.browser(owner, &replies));
    }
    assert_invalid(
        &harness.call(owner, open(&topic, 20_000)),
        &topic,
        "at most 1024 subscriptions",
    );
    assert_invalid(
        &harness.call(owner, browse(20_001)),
        &replies,
        "at most 1024 open browsers",
    );

    harness.call_ok(
        owner,
        Command::CloseSubscription {
            subscription: SubscriptionId(10_001),
            last_delivered: 0,
        },
    );
    harness.call_ok(owner, open(&topic, 20_000));
    harness.close(last.unwrap(), 0);
    harness.browser(owner, &replies);
    harness.call_ok(
        owner,
        Command::DeleteTemporary {
            destination: replies.clone(),
        },
    );
    assert_eq!(harness.browse_ends.len(), 1_024);
}
