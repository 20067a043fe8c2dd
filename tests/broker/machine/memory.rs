//! Tests producer flow control at the memory limit.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::{ConnectionKey, Input};
use corriere_core::provider::{AckKind, Command, Confirmation, ProviderError, SendMessage};
use corriere_core::{DeliveryMode, Destination, Message, ProducerId, TransactionId};

use super::harness::*;

const DONE: Option<&Outcome> = Some(&Ok(Confirmation::Done));

fn with_memory_limit(messages: u64) -> Harness {
    let size = message(&queue("orders"), 1).size() as u64;
    Harness::with_config(BrokerConfig {
        memory_limit: size * messages,
        redelivery: policy(),
        ..BrokerConfig::default()
    })
}

fn large(orders: &Destination, bytes: usize) -> Message {
    let mut message = message(orders, 1);
    *message.body_mut().unwrap() = Message::from_bytes(vec![7; bytes]).body().clone();
    message
}

#[test]
fn blocked_sends_resume_in_order_as_acks_free_memory() {
    let mut harness = with_memory_limit(2);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let sends: Vec<_> = (1..=5)
        .map(|sequence| harness.send(connection, message(&orders, sequence)))
        .collect();
    assert_eq!(harness.pending(&orders), [1, 2]);
    let consumer = harness.consumer(connection, &orders, window(1));
    for number in 1..=5 {
        assert_eq!(sequences(&harness.received(consumer)), [number]);
        assert!(harness.machine.memory_used() <= 2 * message(&orders, 1).size() as u64);
        harness.ack(consumer, number, number, AckKind::Standard);
    }
    assert!(sends.iter().all(|send| harness.outcome(*send) == DONE));
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn small_send_does_not_overtake_blocked_large_send() {
    let orders = queue("orders");
    let mut harness = with_memory_limit(4);
    let connection = harness.connect();
    harness.send(connection, message(&orders, 9));
    let big = harness.send(connection, large(&orders, 900));
    let small = harness.send(connection, message(&orders, 2));
    assert_eq!((harness.outcome(big), harness.outcome(small)), (None, None));
    let consumer = harness.consumer(connection, &orders, window(9));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!((harness.outcome(big), harness.outcome(small)), (DONE, None));
}

#[test]
fn message_larger_than_the_memory_limit_is_accepted_only_when_no_memory_is_in_use() {
    let mut harness = Harness::with_config(BrokerConfig {
        memory_limit: 32 * 1024 * 1024,
        ..BrokerConfig::default()
    });
    let (connection, orders) = (harness.connect(), queue("orders"));
    let alone = harness.send(connection, large(&orders, 64 * 1024 * 1024));
    assert_eq!(harness.outcome(alone), DONE);
    let later = harness.send(connection, message(&orders, 2));
    assert_eq!(harness.outcome(later), None);
    let consumer = harness.consumer(connection, &orders, window(2));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(later), DONE);
    let again = harness.send(connection, large(&orders, 64 * 1024 * 1024));
    assert_eq!(
        harness.outcome(again),
        None,
        "another message is still in memory"
    );
}

#[test]
fn oversized_message_blocks_only_its_producer() {
    let mut harness = with_memory_limit(3);
    let orders = queue("orders");
    let [producer_a, producer_b] = [harness.connect(), harness.connect()];
    harness.send(producer_b, message(&orders, 1));
    let oversized = harness.send(producer_a, large(&orders, 50_000));
    let later = harness.send(producer_a, message(&orders, 2));
    for sequence in 3..=4 {
        let unblocked = harness.send(producer_b, message(&orders, sequence));
        assert_eq!(
            harness.outcome(unblocked),
            DONE,
            "message {sequence} should fit in memory"
        );
    }

    let waiting = harness.send(producer_b, message(&orders, 5));
    assert_eq!(
        [oversized, later, waiting].map(|send| harness.outcome(send)),
        [None; 3]
    );

    let consumer = harness.consumer(producer_b, &orders, window(9));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(
        [oversized, later, waiting].map(|send| harness.outcome(send)),
        [None, None, DONE]
    );

    harness.ack(consumer, 2, 4, AckKind::Standard);
    assert_eq!(
        [oversized, later].map(|send| harness.outcome(send)),
        [DONE, None],
        "the oversized message should be admitted alone"
    );
    harness.ack(consumer, 5, 5, AckKind::Standard);
    assert_eq!(harness.outcome(later), DONE);
    assert_eq!(sequences(&harness.received(consumer)), [1, 3, 4, 5, 1, 2]);
}

#[test]
fn blocked_send_resumes_when_the_oversized_send_ahead_of_it_times_out() {
    let mut harness = with_memory_limit(3);
    let orders = queue("orders");
    let [producer_a, producer_b] = [harness.connect(), harness.connect()];
    harness.send(producer_b, message(&orders, 1));
    let timeouts = [1, 2, 9].map(Duration::from_secs);
    let messages = [
        large(&orders, 50_000),
        large(&orders, 50_000),
        message(&orders, 2),
    ];
    let [first, second, later] = std::array::from_fn(|index| {
        let (message, timeout) = (Arc::new(messages[index].clone()), Some(timeouts[index]));
        let send = SendMessage {
            producer: ProducerId(1),
            message,
            transaction: None,
            timeout,
        };
        harness.submit(producer_a, Command::Send(send))
    });
    harness.advance(Duration::from_secs(1));
    assert!(matches!(
        harness.outcome(first),
        Some(Err(ProviderError::MemoryFull { .. }))
    ));
    assert_eq!(
        [second, later].map(|send| harness.outcome(send)),
        [None, None]
    );

    harness.advance(Duration::from_secs(1));
    assert!(matches!(
        harness.outcome(second),
        Some(Err(ProviderError::MemoryFull { .. }))
    ));
    assert_eq!(harness.outcome(later), DONE);
}

#[test]
fn transaction_may_exceed_the_memory_limit_if_it_also_consumes_messages() {
    let mut harness = with_memory_limit(3);
    let [orders, mails] = ["orders", "mails"].map(queue);
    let [sender, worker] = [harness.connect(), harness.connect()];
    let sends: Vec<_> = (1..=9)
        .map(|sequence| harness.send(sender, message(&orders, sequence)))
        .collect();
    assert_eq!(
        (harness.outcome(sends[2]), harness.outcome(sends[3])),
        (DONE, None)
    );

    let consumer = harness.consumer(worker, &orders, window(1));
    let producer = ProducerId(2);
    let identity = "ID:worker".into();
    let open = Command::OpenProducer {
        producer,
        session: consumer.session,
        identity,
        destination: None,
    };
    harness.call_ok(worker, open);
    harness.begin(worker, 1);
    let mail = |sequence, transaction: Option<u64>, producer| {
        let (message, transaction) = (
            message(&mails, sequence),
            transaction.map(TransactionId::Local),
        );
        Command::Send(SendMessage {
            producer,
            message: Arc::new(message),
            transaction,
            timeout: None,
        })
    };
    let other_session = harness.submit(worker, mail(1, Some(1), ProducerId(1)));
    assert_eq!(
        harness.outcome(other_session),
        None,
        "a session without deliveries cannot overdraw"
    );

    harness.roll_back(worker, 1);
    harness.begin(worker, 2);
    harness.ack_in(consumer, 2, 1, 1);
    // The overdraft has room for three more messages, but `mails` must leave as much unused as it
    // holds.
    for sequence in 1..=2 {
        let overdrawn = harness.submit(worker, mail(sequence, Some(2), producer));
        assert_eq!(harness.outcome(overdrawn), DONE, "mail {sequence}");
    }

    let too_many = harness.submit(worker, mail(4, Some(2), producer));
    let outside = harness.submit(worker, mail(5, None, producer));
    assert_eq!(
        (harness.outcome(too_many), harness.outcome(outside)),
        (None, None)
    );

    harness.roll_back(worker, 2);
    harness.begin(worker, 3);
    harness.ack_in(consumer, 3, 1, 1);
    let later = harness.submit(worker, mail(6, Some(3), producer));
    assert_eq!(
        [outside, later].map(|send| harness.outcome(send)),
        [DONE; 2]
    );
    assert_eq!(harness.pending(&mails), [5]);
    assert_eq!(harness.outcome(sends[3]), None);
}

#[cfg(unix)]
#[test]
#[ignore = "slow; run `cargo xtask release-check slow`"]
fn rollback_stays_fast_when_many_unrelated_sends_are_blocked() {
    let mut harness = with_memory_limit(1);
    let orders = queue("orders");
    let [sender, other] = [harness.connect(), harness.connect()];
    harness.send(sender, message(&orders, 1));
    for sequence in 2..=100_000 {
        harness.send(sender, message(&orders, sequence));
    }
    // Scanning all blocked sends on each rollback would take 10^10 steps. The limit is on CPU time,
    // which other processes do not use up.
    let cpu_time = || Duration::from(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
    let started = cpu_time();
    for transaction in 1..=100_000 {
        harness.begin(other, transaction);
        harness.roll_back(other, transaction);
        assert!(
            cpu_time() - started < Duration::from_secs(60),
            "timed out at rollback {transaction}"
        );
    }
}

#[test]
fn blocked_send_times_out_with_descriptive_error() {
    let mut harness = with_memory_limit(1);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    let default_timeout = harness.send(connection, message(&orders, 2));
    let timeout = Some(Duration::from_secs(3));
    let message = Arc::new(message(&orders, 3));
    let send = SendMessage {
        producer: ProducerId(1),
        message,
        transaction: None,
        timeout,
    };
    let short_timeout = harness.submit(connection, Command::Send(send));
    harness.advance(Duration::from_secs(3));
    let Some(Err(error @ ProviderError::MemoryFull { .. })) = harness.outcome(short_timeout) else {
        panic!("{:?}", harness.outcome(short_timeout));
    };

    let text = error.to_string();
    assert!(
        text.contains("ID:test-")
            && text.contains(":3 to ")
            && text.contains("queue://orders")
            && text.contains("3s"),
        "{text}"
    );
    assert_eq!(harness.outcome(default_timeout), None);
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(harness.outcome(default_timeout), DONE);
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
}

#[test]
fn send_with_zero_timeout_fails_immediately_when_memory_is_full() {
    let mut harness = with_memory_limit(1);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    let message = Arc::new(message(&orders, 2));
    let timeout = Some(Duration::ZERO);
    let send = SendMessage {
        producer: ProducerId(1),
        message,
        transaction: None,
        timeout,
    };
    let rejected = harness.call(connection, Command::Send(send));
    assert!(matches!(rejected, Err(ProviderError::MemoryFull { .. })));
}

#[test]
fn uncommitted_sends_use_memory_until_rollback() {
    let mut harness = with_memory_limit(2);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.begin(connection, 1);
    harness.send_in(connection, 1, message(&orders, 1));
    harness.send_in(connection, 1, message(&orders, 2));
    let outside = harness.send(connection, message(&orders, 3));
    assert_eq!(harness.outcome(outside), None);
    harness.roll_back(connection, 1);
    assert_eq!(harness.outcome(outside), DONE);
}

#[test]
fn blocked_sends_fail_when_their_transaction_is_rolled_back() {
    let mut harness = with_memory_limit(1);
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    harness.begin(connection, 1);
    let waiting = harness.send_in(connection, 1, message(&orders, 2));
    harness.roll_back(connection, 1);
    assert!(matches!(
        harness.outcome(waiting),
        Some(Err(ProviderError::RolledBack { .. }))
    ));
    assert_eq!(
        harness.wake_at, None,
        "the send timeout should be cancelled"
    );
}

#[test]
fn topic_message_counts_towards_memory_once_regardless_of_subscriber_count() {
    let mut harness = Harness::new();
    let (connection, prices) = (harness.connect(), Destination::topic("prices").unwrap());
    let consumers = [0; 3].map(|_| harness.consumer(connection, &prices, window(5)));
    harness.send(connection, message(&prices, 1));
    let size = message(&prices, 1).size() as u64;
    for consumer in consumers {
        assert_eq!(harness.machine.memory_used(), size);
        harness.ack(consumer, 1, 1, AckKind::Standard);
    }
    assert_eq!(harness.machine.memory_used(), 0);
}

#[test]
fn closing_a_connection_discards_its_blocked_sends() {
    let mut harness = with_memory_limit(1);
    let orders = queue("orders");
    let [survivor, lost, closed] = [0; 3].map(|_| harness.connect());
    harness.send(survivor, message(&orders, 1));
    harness.send(lost, message(&orders, 2));
    let blocked = harness.send(closed, message(&orders, 3));
    harness.step(Input::Disconnected { connection: lost });
    harness.call_ok(closed, Command::Close);
    assert_eq!(
        harness.outcome(blocked),
        Some(&Err(ProviderError::ConnectionLost))
    );
    let consumer = harness.consumer(survivor, &orders, window(1));
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    assert_eq!(harness.wake_at, None);
}

#[test]
fn high_priority_message_overtakes_queued_messages_once_its_send_is_unblocked() {
    let mut harness = with_memory_limit(2);
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    for (sequence, priority) in [(1, 4), (2, 4), (3, 9)] {
        let mut message = with_priority(&orders, sequence, priority);
        // A persistent message would have to be stored first.
        message.headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        harness.send(connection, message);
    }
    harness.ack(consumer, 1, 1, AckKind::Standard);
    assert_eq!(sequences(&harness.received(consumer)), [1, 3]);
}

/// Sends `message` with a timeout of a second, and lets that second pass. Returns whether the
/// broker has refused the message for lack of memory.
fn is_refused(harness: &mut Harness, connection: ConnectionKey, message: Message) -> bool {
    let send = SendMessage {
        producer: ProducerId(1),
        message: Arc::new(message),
        transaction: None,
        timeout: Some(Duration::from_secs(1)),
    };
    let request = harness.submit(connection, Command::Send(send));
    harness.advance(Duration::from_secs(1));
    matches!(
        harness.outcome(request),
        Some(Err(ProviderError::MemoryFull { .. }))
    )
}

#[test]
fn memory_counts_as_full_only_while_refusals_last_without_room_in_between() {
    let mut harness = with_memory_limit(16);
    let orders = queue("orders");
    let [impatient, patient] = [harness.connect(), harness.connect()];
    // The patient sends take the room in the same step in which an ack frees it.
    for sequence in 1..=20 {
        harness.send(patient, message(&orders, sequence));
    }
    let consumer = harness.consumer(patient, &orders, window(1));

    let mut sequences = 100..;
    let mut refuse_for = |harness: &mut Harness, seconds| {
        for sequence in sequences.by_ref().take(seconds) {
            assert!(is_refused(harness, impatient, message(&orders, sequence)));
        }
    };
    for number in 1..=2 {
        refuse_for(&mut harness, 8);
        assert_eq!(harness.machine.describe_full_memory(), None);
        harness.ack(consumer, number, number, AckKind::Standard);
    }

    refuse_for(&mut harness, 11);
    let text = harness.machine.describe_full_memory().unwrap();
    assert!(text.contains("largest backlog: queue://orders ("), "{text}");
    harness.ack(consumer, 3, 3, AckKind::Standard);
    assert_eq!(harness.machine.describe_full_memory(), None);
}

#[test]
fn refusals_of_an_oversized_message_do_not_count_as_full_memory() {
    let mut harness = with_memory_limit(16);
    let connection = harness.connect();
    let orders = queue("orders");
    harness.send(connection, message(&orders, 2));
    for _ in 0..20 {
        assert!(is_refused(&mut harness, connection, large(&orders, 50_000)));
        assert_eq!(harness.machine.describe_full_memory(), None);
    }
}
