//! Tests that a user who fills the broker's memory does not block the sends of other users.

use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Input, RequestId};
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{AckKind, AcknowledgeMode, Command, Confirmation, RemotePeer};
use corriere_core::{ConnectionId, Destination, Message, ProducerId, SessionId};

use super::harness::*;
use super::limits::{send_from_handler, with_size};

const DONE: Option<&Outcome> = Some(&Ok(Confirmation::Done));
const MEMORY_LIMIT: u64 = 1024 * 1024;
const SHARE: u64 = MEMORY_LIMIT / 16;
const BODY_BYTES: usize = 8_000;

fn start() -> Harness {
    Harness::with_config(BrokerConfig {
        memory_limit: MEMORY_LIMIT,
        ..BrokerConfig::default()
    })
}

/// Connects `user`, with a session and a producer that each have id 1. `number` must be unique.
fn log_in(harness: &mut Harness, user: &str, number: u64) -> ConnectionKey {
    let connection = ConnectionKey(100 + number);
    let peer = RemotePeer {
        address: ([127, 0, 0, 1], 1).into(),
        protocol: "test",
        is_tls: false,
        verified_user: Some(user.into()),
        account: None,
    };
    let identity = ConnectionId::from_peer(&format!("ID:connection-{}", connection.0));
    harness.step(Input::Connect {
        connection,
        identity,
        client_id: None,
        peer: Some(Box::new(peer)),
    });
    let (session, producer) = (SessionId(1), ProducerId(1));
    harness.call_ok(
        connection,
        Command::OpenSession {
            session,
            mode: AcknowledgeMode::Client,
        },
    );
    let open = Command::OpenProducer {
        producer,
        session,
        identity: "ID:test".into(),
        destination: None,
    };
    harness.call_ok(connection, open);
    connection
}

fn to(destination: &Destination) -> Message {
    with_size(non_persistent(destination, 1), BODY_BYTES)
}

/// Calls `send` with 0, 1, 2 and so on until a send is not accepted. Returns that number and that
/// send.
fn fill(harness: &mut Harness, send: impl Fn(&mut Harness, u64) -> RequestId) -> (u64, RequestId) {
    for number in 0..1_000 {
        let request = send(harness, number);
        if harness.outcome(request) != DONE {
            return (number, request);
        }
    }
    panic!("flow control has not stopped the sender");
}

/// Sends one message each to the queues `{prefix}.0`, `{prefix}.1` and so on.
fn fill_queues(harness: &mut Harness, connection: ConnectionKey, prefix: &str) -> (u64, RequestId) {
    fill(harness, |harness, n| {
        harness.send(connection, to(&queue(&format!("{prefix}.{n}"))))
    })
}

/// Uses up the memory limit, the share and the overdraft, with sends of a handler to
/// `destination(n)`.
fn fill_overdraft(harness: &mut Harness, eve: ConnectionKey, destination: fn(u64) -> Destination) {
    harness.send(eve, non_persistent(&queue("input"), 1));
    let handler = harness.consumer(eve, &queue("input"), window(1));
    fill(harness, |harness, n| {
        send_from_handler(harness, handler, to(&destination(n)))
    });
    assert!(harness.machine.memory_used() > MEMORY_LIMIT * 3 / 2);
}

#[test]
fn user_can_send_however_another_user_has_filled_the_memory() {
    let attacks: [fn(&mut Harness, ConnectionKey); 5] = [
        |harness, eve| _ = fill_queues(harness, eve, "eve"),
        |harness, eve| fill_overdraft(harness, eve, |n| queue(&format!("eve.{n}"))),
        |harness, eve| fill_overdraft(harness, eve, |n| queue(&format!("eve.{n}.a,eve.{n}.b"))),
        |harness, eve| {
            fill(harness, |harness, n| {
                let topic = Destination::topic(&format!("eve.{n}")).unwrap();
                harness.consumer(eve, &topic, window(1));
                harness.send(eve, to(&topic))
            });
        },
        |harness, eve| {
            fill(harness, |harness, n| {
                let temporary = harness.temporary_queue(eve);
                harness.begin(eve, n + 1);
                harness.send_in(eve, n + 1, to(&temporary))
            });
        },
    ];
    for (index, attack) in attacks.into_iter().enumerate() {
        let mut harness = start();
        let (eve, ada) = (
            log_in(&mut harness, "eve", 1),
            log_in(&mut harness, "ada", 2),
        );
        attack(&mut harness, eve);
        let in_process = harness.connect();
        for bystander in [ada, in_process] {
            let send = harness.send(bystander, to(&queue("orders")));
            assert_eq!(harness.outcome(send), DONE, "attack {index}");
        }
    }
}

#[test]
fn share_covers_the_connections_of_a_user_and_returns_when_messages_are_consumed() {
    let mut harness = start();
    let (eve, ada) = (
        log_in(&mut harness, "eve", 1),
        log_in(&mut harness, "ada", 2),
    );
    fill_queues(&mut harness, eve, "eve");
    let used = harness.machine.memory_used();
    let (count, blocked) = fill_queues(&mut harness, ada, "ada");
    assert!(
        count > 4 && harness.machine.memory_used() <= used + SHARE,
        "{count} messages"
    );
    let second = log_in(&mut harness, "ada", 3);
    assert_eq!(fill_queues(&mut harness, second, "more").0, 0);
    let consumer = harness.consumer(ada, &queue("ada.0"), window(1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(blocked), DONE);
}

#[test]
fn send_does_not_wait_behind_the_blocked_send_of_another_user_to_the_same_queue() {
    let mut harness = start();
    let (eve, ada) = (
        log_in(&mut harness, "eve", 1),
        log_in(&mut harness, "ada", 2),
    );
    let (count, blocked) = fill_queues(&mut harness, eve, "shared");
    let send = harness.send(ada, to(&queue(&format!("shared.{count}"))));
    assert_eq!(
        (harness.outcome(blocked), harness.outcome(send)),
        (None, DONE)
    );
}

#[test]
fn queue_entries_of_subscribers_count_towards_the_share() {
    let mut harness = start();
    let (eve, ada) = (
        log_in(&mut harness, "eve", 1),
        log_in(&mut harness, "ada", 2),
    );
    fill_overdraft(&mut harness, eve, |n| queue(&format!("eve.{n}")));
    let prices = Destination::topic("prices").unwrap();
    for _ in 0..200 {
        harness.consumer(ada, &prices, window(1));
    }
    let send = harness.send(ada, with_size(non_persistent(&prices, 1), 4 * BODY_BYTES));
    assert_eq!(harness.outcome(send), None);
}

#[test]
fn shares_of_many_users_are_bounded_together() {
    let mut harness = start();
    for number in 0..20 {
        let user = format!("user{number}");
        let connection = log_in(&mut harness, &user, number);
        let (count, _) = fill_queues(&mut harness, connection, &user);
        assert!(count > 0 || number >= 8, "{user} is blocked");
    }
    assert!(harness.machine.memory_used() <= MEMORY_LIMIT + 6 * SHARE);
}

#[test]
fn full_queue_blocks_neither_other_queues_nor_the_pipeline_of_the_same_user() {
    let mut harness = start();
    let stages = ["a", "b", "c", "d", "e"].map(queue);
    let (producer, other) = (
        log_in(&mut harness, "ada", 0),
        log_in(&mut harness, "ada", 1),
    );
    fill(&mut harness, |harness, _| {
        harness.send(producer, to(&stages[0]))
    });
    assert!(
        harness.machine.memory_used() <= MEMORY_LIMIT / 8 * 7,
        "a full queue gets no share"
    );

    let send = harness.send(other, to(&queue("other")));
    assert_eq!(harness.outcome(send), DONE);
    for (number, pair) in (2..).zip(stages.windows(2)) {
        let connection = log_in(&mut harness, "ada", number);
        let handler = harness.consumer(connection, &pair[0], window(1));
        let (count, _) = fill(&mut harness, |harness, _| {
            send_from_handler(harness, handler, to(&pair[1]))
        });
        assert!(count > 0, "{} is blocked", pair[1]);
    }
}

#[test]
fn dead_letter_keeps_its_part_of_the_share() {
    let mut harness = start();
    let (eve, ada) = (
        log_in(&mut harness, "eve", 1),
        log_in(&mut harness, "ada", 2),
    );
    fill_queues(&mut harness, eve, "eve");
    harness.call_ok(
        ada,
        send(with_size(message(&queue("orders"), 1), BODY_BYTES), None),
    );
    let (_, blocked) = fill_queues(&mut harness, ada, "ada");
    let consumer = harness.consumer(ada, &queue("orders"), window(1));
    harness.ack(consumer, 1, 1, poison());
    assert_eq!(harness.outcome(blocked), None);
    let consumer = harness.consumer(ada, &queue("DLQ.orders"), window(1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(blocked), DONE);
}
