//! Tests redelivery order, redelivery delays and delivery counts. Also checks that a failed message
//! is reserved for redelivery to the same consumer.

use std::time::Duration;

use corriere_core::message::GROUP_ID;
use corriere_core::provider::{AcceptorCommand, AckKind, Cause, CauseKind, Command, Credit};
use corriere_core::redelivery::RetryScope;
use corriere_core::{Destination, RedeliveryOverrides, RedeliveryPolicy};

use super::harness::*;
use corriere_broker::machine::Input;

const SECOND: Duration = Duration::from_secs(1);

fn unlimited() -> RedeliveryPolicy {
    RedeliveryPolicy::default().with_maximum_redeliveries(None)
}

fn non_blocking() -> RedeliveryPolicy {
    policy().with_non_blocking(true)
}

#[test]
fn prefetched_messages_are_requeued_after_a_failure_in_blocking_redelivery_mode() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.received(consumer);
    let other = harness.consumer(connection, &orders, window(10));
    harness.ack(consumer, 1, 1, failed());
    assert_eq!(
        delivery_counts(&harness.received(other)),
        [(2, 1), (3, 1), (4, 1)],
        "recalled messages should go to any consumer without counting an attempt"
    );
    assert!(
        harness.received(consumer).is_empty(),
        "redelivered before the delay elapsed"
    );

    harness.advance(SECOND);
    let redelivered = harness.received(consumer);
    assert_eq!(delivery_counts(&redelivered), [(1, 2)]);
    assert_eq!(
        (redelivered[0].epoch, redelivered[0].number),
        (1, 5),
        "expected a new delivery number and epoch"
    );
}

#[test]
fn redelivered_messages_arrive_in_order_and_before_new_messages() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=5 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.received(consumer);
    harness.ack(consumer, 1, 3, failed());
    assert!(
        harness.received(consumer).is_empty(),
        "new messages must not overtake redeliveries"
    );
    harness.advance(SECOND);
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 2), (2, 2), (3, 2), (4, 1), (5, 1)]
    );
}

#[test]
fn messages_awaiting_redelivery_are_not_dispatched_to_other_consumers() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer_with(connection, &orders, window(10), Some(unlimited()));
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.received(consumer);
    harness.ack(consumer, 1, 3, failed());
    let other = harness.consumer(connection, &orders, window(10));
    assert_eq!(
        sequences(&harness.received(other)),
        [4],
        "only the prefetched message should be released"
    );

    for count in 2..=4 {
        harness.advance(SECOND);
        let redelivered = harness.received(consumer);
        assert_eq!(delivery_counts(&redelivered), [(1, count), (2, 2), (3, 2)]);
        harness.ack(
            consumer,
            redelivered[0].number,
            redelivered[0].number,
            failed(),
        );
    }

    assert!(
        harness.received(other).is_empty(),
        "reserved messages must not go to other consumers"
    );
    harness.close(consumer, 0);
    assert_eq!(
        delivery_counts(&harness.received(other)),
        [(2, 2), (3, 2)],
        "closing the consumer should release its reservations"
    );
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(other)), [(1, 5)]);
}

#[test]
fn redelivered_messages_keep_their_order_when_the_first_message_fails_again() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let credit = Credit::Window {
        prefetch: 1,
        extension: None,
    };
    let consumer = harness.consumer_with(connection, &orders, credit, Some(unlimited()));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }

    let take = |harness: &mut Harness| {
        let dispatch = harness.received(consumer).remove(0);
        harness.mark_delivered(consumer, dispatch.number);
        (
            delivery_counts(std::slice::from_ref(&dispatch))[0],
            dispatch.number,
        )
    };
    assert_eq!(
        [(); 3].map(|()| take(&mut harness).0),
        [(1, 1), (2, 1), (3, 1)]
    );

    harness.ack(consumer, 1, 3, failed());
    harness.advance(SECOND);
    let (first, number) = take(&mut harness);
    assert_eq!(first, (1, 2));
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(2, 2)],
        "the second message should be prefetched"
    );

    harness.ack(consumer, number, number, failed());
    harness.advance(SECOND);
    assert_eq!(
        [(); 3].map(|()| take(&mut harness).0),
        [(1, 3), (2, 2), (3, 2)]
    );
}

#[test]
fn messages_are_redelivered_in_order_even_if_their_delays_differ() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=2 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.received(consumer);
    harness.mark_delivered(consumer, 2);
    let late = AckKind::Redelivered {
        delay: Some(SECOND * 5),
        cause: Cause::failure("late"),
    };
    harness.ack(consumer, 1, 1, late);
    harness.ack(consumer, 2, 2, failed());
    harness.advance(SECOND * 2);
    assert!(
        harness.received(consumer).is_empty(),
        "the second is due, but the first is not"
    );
    harness.advance(SECOND * 3);
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
}

#[test]
fn failure_of_one_message_does_not_requeue_other_delivered_messages() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.received(consumer);
    harness.mark_delivered(consumer, 2);
    harness.ack(consumer, 1, 1, failed());
    let other = harness.consumer(connection, &orders, window(10));
    assert_eq!(sequences(&harness.received(other)), [3]);
    harness.ack(consumer, 2, 2, AckKind::Standard);
    assert_eq!(harness.pending(&orders), [1, 3]);
}

#[test]
fn redelivery_request_increments_the_consumer_epoch_even_if_no_message_is_redelivered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(10));
    harness.ack(consumer, 1, 1, failed());
    harness.send(connection, message(&orders, 1));
    assert_eq!(
        harness.received(consumer)[0].epoch,
        1,
        "the epoch must match the client's"
    );
}

#[test]
fn non_blocking_redelivery_lets_another_consumer_receive_the_failed_message() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer_with(connection, &orders, window(1), Some(non_blocking()));
    for sequence in 1..=2 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.received(consumer);
    harness.ack(consumer, 1, 1, failed());
    let next = harness.received(consumer);
    assert_eq!((sequences(&next), next[0].epoch), (vec![2], 1));
    let other = harness.consumer(connection, &orders, window(1));
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(other)), [(1, 2)]);
}

#[test]
fn prefetched_messages_are_redispatched_even_if_redelivery_is_non_blocking() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer_with(connection, &orders, window(5), Some(non_blocking()));
    for sequence in 1..=3 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.received(consumer);
    harness.ack(consumer, 1, 1, failed());
    let redelivered = harness.received(consumer);
    assert_eq!(
        delivery_counts(&redelivered),
        [(2, 1), (3, 1)],
        "the client cannot know the policy and drops its buffer"
    );
    assert!(redelivered.iter().all(|dispatch| dispatch.epoch == 1));

    harness.ack(
        consumer,
        redelivered[0].number,
        redelivered[1].number,
        AckKind::Standard,
    );
    assert_eq!(harness.pending(&orders), [1]);
}

#[test]
fn backoff_is_tracked_per_message() {
    let backoff = non_blocking()
        .with_maximum_redeliveries(Some(3))
        .with_initial_delay(Duration::from_millis(100))
        .with_backoff_multiplier(Some(2.0));
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer_with(connection, &orders, window(200), Some(backoff));
    for sequence in 1..=101 {
        harness.send(connection, message(&orders, sequence));
    }

    for (delay, count) in [(100, 1), (200, 2), (400, 3), (0, 4)] {
        let mut failures = 0;
        // Each failure makes the broker dispatch all prefetched messages again, so only the first
        // dispatch of each batch is valid.
        while let Some(dispatch) = harness.received(consumer).into_iter().next() {
            let is_poison = sequence_of(&dispatch) <= 100;
            let kind = if is_poison {
                failed()
            } else {
                AckKind::Standard
            };
            assert_eq!(dispatch.delivery_count, if is_poison { count } else { 1 });
            failures += usize::from(is_poison);
            harness.ack(consumer, dispatch.number, dispatch.number, kind);
        }
        assert_eq!(
            failures, 100,
            "every failing message should be delivered once per round"
        );
        harness.advance(Duration::from_millis(u64::saturating_sub(delay, 1)));
        assert!(harness.received(consumer).is_empty());
        harness.advance(Duration::from_millis(1));
    }
    assert_eq!(harness.stats(&orders).dead_lettered, 100);
    assert_eq!(harness.stats(&orders).acknowledged, 1);
}

#[test]
fn redelivery_delay_still_applies_after_the_consumer_closes() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, failed());
    let other = harness.consumer(connection, &orders, window(1));
    harness.advance(Duration::from_millis(500));
    harness.close(consumer, 1);
    assert!(harness.received(other).is_empty());
    harness.advance(Duration::from_millis(500));
    assert_eq!(delivery_counts(&harness.received(other)), [(1, 2)]);
}

#[test]
fn requeued_message_keeps_its_position_in_the_queue() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(2));
    for sequence in 1..=4 {
        harness.send(connection, message(&orders, sequence));
    }
    harness.close(consumer, 0);
    let next = harness.consumer(connection, &orders, window(4));
    assert_eq!(
        delivery_counts(&harness.received(next)),
        [(1, 1), (2, 1), (3, 1), (4, 1)]
    );
}

#[test]
fn session_close_increments_delivery_count_only_for_messages_the_application_received() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=10 {
        harness.send(connection, message(&orders, sequence));
    }

    let consumer = harness.consumer(connection, &orders, window(10));
    harness.mark_delivered(consumer, 5);
    harness.close_session(consumer);
    let next = harness.consumer(connection, &orders, window(10));
    let counts: Vec<_> = harness
        .received(next)
        .iter()
        .map(|dispatch| dispatch.delivery_count)
        .collect();
    assert_eq!(counts, [2, 2, 2, 2, 2, 1, 1, 1, 1, 1]);

    harness.step(Input::Disconnected { connection });
    let connection = harness.connect();
    let last = harness.consumer(connection, &orders, window(10));
    let counts: Vec<_> = harness
        .received(last)
        .iter()
        .map(|dispatch| dispatch.delivery_count)
        .collect();
    assert_eq!(
        counts,
        [2, 2, 2, 2, 2, 1, 1, 1, 1, 1],
        "a disconnect should not count prefetched messages"
    );
}

#[test]
fn messages_that_were_only_prefetched_are_never_dead_lettered() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }

    for round in 0..5 {
        let consumer = harness.consumer(connection, &orders, window(20));
        let first = &harness.received(consumer)[0];
        assert_eq!(
            delivery_counts(std::slice::from_ref(first)),
            [if round < 3 {
                (1, round + 1)
            } else {
                (2, round - 2)
            }]
        );
        harness.begin(connection, 1);
        harness.ack_in(consumer, 1, 1, 1);
        harness.roll_back(connection, 1);
        harness.ack(consumer, 1, 1, failed());
        harness.close(consumer, 1);
        harness.close_session(consumer);
        harness.advance(SECOND);
    }

    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
    let last = harness.consumer(connection, &orders, window(20));
    let received = delivery_counts(&harness.received(last));
    assert_eq!(received[0], (2, 3));
    assert_eq!(
        received[1..],
        (3..=20).map(|sequence| (sequence, 1)).collect::<Vec<_>>()
    );
}

#[test]
fn first_conversion_failure_does_not_count_as_a_delivery_attempt() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, message(&orders, 1));
    harness.send(connection, message(&orders, 2));
    let conversion = || AckKind::Redelivered {
        delay: None,
        cause: Cause::failure("not a number").with_kind(CauseKind::Conversion),
    };
    harness.received(consumer);
    harness.ack(consumer, 1, 1, conversion());
    let redelivered = harness.received(consumer);
    assert_eq!(
        delivery_counts(&redelivered),
        [(1, 1), (2, 1)],
        "expected immediate, uncounted, in-order redelivery"
    );
    assert_eq!(redelivered[0].epoch, 1);

    harness.ack(
        consumer,
        redelivered[0].number,
        redelivered[0].number,
        conversion(),
    );
    assert!(
        harness.received(consumer).is_empty(),
        "the second conversion failure should be delayed"
    );
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(consumer))[0], (1, 2));
}

#[test]
fn prefetch_limit_is_not_exceeded_after_repeated_rollbacks() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    for sequence in 1..=20 {
        harness.send(connection, message(&orders, sequence));
    }

    let consumer = harness.consumer_with(connection, &orders, window(5), Some(unlimited()));
    for _ in 0..10 {
        let received = harness.received(consumer);
        assert_eq!(sequences(&received), [1, 2, 3, 4, 5]);
        let first = received[0].number;
        harness.ack(consumer, first, first + 2, failed());
        assert!(harness.stats(&orders).in_flight <= 5);
        harness.advance(SECOND);
    }

    let mut seen = Vec::new();
    loop {
        let received = harness.received(consumer);
        let Some(last) = received.last() else { break };
        seen.extend(sequences(&received));
        harness.ack(consumer, 1, last.number, AckKind::Standard);
    }
    assert_eq!(seen, (1..=20).collect::<Vec<_>>());
}

#[test]
fn pull_consumer_regains_credit_when_a_prefetched_message_is_requeued() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let pull_consumer = harness.consumer(connection, &orders, Credit::Explicit);
    let subscription = pull_consumer.subscription;
    for sequence in 1..=2 {
        harness.send(connection, message(&orders, sequence));
    }

    harness.call_ok(
        connection,
        Command::GrantCredit {
            subscription,
            credit: 2,
        },
    );
    harness.received(pull_consumer);
    harness.ack(pull_consumer, 1, 1, failed());
    harness.advance(SECOND);
    assert_eq!(
        sequences(&harness.received(pull_consumer)),
        [1],
        "only the recalled message should refund a credit"
    );
}

#[test]
fn message_released_by_a_closed_consumer_is_redelivered_to_another_consumer() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(1));
    harness.send(connection, message(&orders, 1));
    harness.close(consumer, 1);
    harness.ack(consumer, 1, 1, failed());
    let other = harness.consumer(connection, &orders, window(1));
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(other)), [(1, 2)]);
}

#[test]
fn each_destination_tracks_how_many_messages_await_delayed_redelivery() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let [orders, prices] = [queue("orders"), Destination::topic("prices").unwrap()];
    let readers = [
        harness.consumer(connection, &orders, window(5)),
        harness.consumer(connection, &prices, window(5)),
    ];
    let other = harness.consumer(connection, &prices, window(5));
    for destination in [&orders, &prices] {
        for sequence in 1..=3 {
            harness.send(connection, message(destination, sequence));
        }
    }

    for reader in readers {
        harness.ack(reader, 1, 2, failed());
    }
    harness.ack(other, 1, 1, failed());
    let delayed =
        |harness: &Harness| [&orders, &prices].map(|to| harness.machine.delayed(to, harness.now));
    assert_eq!(delayed(&harness), [2, 3]);

    // After the consumer closes, its failed messages may go to any consumer, but they are still
    // delayed.
    harness.close(readers[0], 2);
    assert_eq!(delayed(&harness), [2, 3]);
    harness.advance(SECOND - Duration::from_millis(1));
    assert_eq!(delayed(&harness), [2, 3]);

    harness.advance(Duration::from_millis(1));
    assert_eq!(delayed(&harness), [0, 0]);
    assert_eq!(
        harness.machine.delayed(&queue("prices"), harness.now),
        0,
        "there is no queue of that name"
    );
}

#[test]
fn delivery_is_retried_indefinitely_at_a_fixed_delay_while_resources_are_exhausted() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let exponential = policy().with_backoff_multiplier(Some(10.0));
    let consumer = harness.consumer_with(connection, &orders, window(5), Some(exponential));
    harness.send(connection, message(&orders, 1));
    harness.ack(consumer, 1, 1, failed());
    harness.advance(SECOND);
    for number in 2..=9 {
        let cause = Cause::failure("no memory for the mail").with_kind(CauseKind::Resource);
        harness.ack(
            consumer,
            number,
            number,
            AckKind::Redelivered { delay: None, cause },
        );
        harness.received(consumer);
        harness.advance(SECOND - Duration::from_millis(1));
        assert!(harness.received(consumer).is_empty());
        harness.advance(Duration::from_millis(1));
        assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 2)]);
    }
    harness.ack(consumer, 10, 10, AckKind::Standard);
}

#[test]
fn only_a_delay_for_back_pressure_ends_with_its_consumer() {
    for (kind, policy, expected) in [
        (CauseKind::Resource, policy(), &[1, 2][..]),
        (CauseKind::Overtaken, policy(), &[1, 2]),
        (CauseKind::Resource, non_blocking(), &[2]),
        (CauseKind::Postponed, policy(), &[2]),
        (CauseKind::Failure, policy(), &[2]),
    ] {
        for closes_first in [false, true] {
            let mut harness = Harness::new();
            let (connection, orders) = (harness.connect(), queue("orders"));
            let consumer =
                harness.consumer_with(connection, &orders, window(5), Some(policy.clone()));
            harness.send(connection, message(&orders, 1));
            harness.send(connection, message(&orders, 2));
            if closes_first {
                harness.close(consumer, 1);
            }
            let cause = Cause::failure("not now").with_kind(kind);
            harness.ack(
                consumer,
                1,
                1,
                AckKind::Redelivered {
                    delay: Some(SECOND),
                    cause,
                },
            );
            harness.close_session(consumer);

            let next = harness.consumer(connection, &orders, window(5));
            assert_eq!(
                sequences(&harness.received(next)),
                expected,
                "{kind:?}, {closes_first}"
            );
            assert_eq!(
                harness.machine.delayed(&orders, harness.now),
                2 - expected.len() as u64
            );
        }
    }
}

#[test]
fn possibly_delivered_ack_marks_a_message_as_redelivered_without_counting_a_failure() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    for _ in 0..5 {
        let lost = harness.consumer(connection, &orders, window(5));
        harness.ack(lost, 1, 1, AckKind::PossiblyDelivered);
        harness.close_session(lost);
    }
    let consumer = harness.consumer(connection, &orders, window(5));
    for (number, count) in [(1, 2), (2, 2), (3, 3)] {
        assert_eq!(delivery_counts(&harness.received(consumer)), [(1, count)]);
        harness.ack(consumer, number, number, failed());
        harness.advance(Duration::from_secs(1));
    }
    assert_eq!(harness.pending(&queue("DLQ.orders")), [1]);
}

#[test]
fn requeued_failure_is_not_overtaken_even_if_its_consumer_closes() {
    for closes in [false, true] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let mut consumer = harness.consumer(connection, &orders, window(10));
        for sequence in 1..=3 {
            harness.send(connection, message(&orders, sequence));
        }
        harness.received(consumer);
        let subscription = consumer.subscription;
        for (number, failure) in [
            (1, Some(Cause::failure("rolled back"))),
            (2, None),
            (3, None),
        ] {
            harness.submit(
                connection,
                Command::Acceptor(AcceptorCommand::Requeue {
                    subscription,
                    number,
                    failure,
                }),
            );
        }
        assert!(harness.received(consumer).is_empty());
        if closes {
            harness.submit(
                connection,
                Command::CloseSubscription {
                    subscription,
                    last_delivered: 0,
                },
            );
            consumer = harness.consumer(connection, &orders, window(10));
        } else {
            harness.advance(SECOND);
        }
        assert_eq!(
            delivery_counts(&harness.received(consumer)),
            [(1, 2), (2, 1), (3, 1)],
            "closes: {closes}"
        );
    }
}

#[test]
fn closing_the_consumer_after_each_requeued_failure_skips_only_the_first_delay() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    for count in [1, 2] {
        let consumer = harness.consumer(connection, &orders, window(10));
        assert_eq!(delivery_counts(&harness.received(consumer)), [(1, count)]);
        let (subscription, failure) = (consumer.subscription, Some(Cause::failure("rolled back")));
        harness.submit(
            connection,
            Command::Acceptor(AcceptorCommand::Requeue {
                subscription,
                number: 1,
                failure,
            }),
        );
        harness.submit(
            connection,
            Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            },
        );
    }

    let consumer = harness.consumer(connection, &orders, window(10));
    assert!(harness.received(consumer).is_empty());
    harness.advance(SECOND);
    assert_eq!(delivery_counts(&harness.received(consumer)), [(1, 3)]);
}

#[test]
fn only_consumer_inherits_the_wait_for_a_requeued_failure() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    harness.send(connection, message(&orders, 1));
    for _ in 0..2 {
        let consumer = harness.consumer(connection, &orders, window(10));
        harness.received(consumer);
        let (subscription, failure) = (consumer.subscription, Some(Cause::failure("rolled back")));
        harness.submit(
            connection,
            Command::Acceptor(AcceptorCommand::Requeue {
                subscription,
                number: 1,
                failure,
            }),
        );
        harness.submit(
            connection,
            Command::CloseSubscription {
                subscription,
                last_delivered: 0,
            },
        );
    }
    harness.send(connection, message(&orders, 2));
    let impatient = harness.consumer(connection, &orders, window(10));
    assert!(harness.received(impatient).is_empty());
    harness.submit(
        connection,
        Command::CloseSubscription {
            subscription: impatient.subscription,
            last_delivered: 0,
        },
    );

    let consumer = harness.consumer(connection, &orders, window(10));
    assert!(harness.received(consumer).is_empty());
    harness.advance(SECOND);
    assert_eq!(
        delivery_counts(&harness.received(consumer)),
        [(1, 3), (2, 1)]
    );
}

/// Handles `count` messages one after the other, and returns their sequence numbers. Postpones
/// those up to `last_poll`.
fn take_turns(harness: &mut Harness, consumer: Consumer, last_poll: u64, count: usize) -> Vec<u64> {
    let mut handled = Vec::new();
    let mut prefetched = Vec::new();
    for _ in 0..count {
        prefetched.extend(harness.received(consumer));
        let sequence = sequences(&prefetched)[0];
        let number = prefetched.remove(0).number;
        handled.push(sequence);
        if sequence <= last_poll {
            let cause = Cause::failure("not now").with_kind(CauseKind::Postponed);
            harness.ack(
                consumer,
                number,
                number,
                AckKind::Redelivered {
                    delay: Some(SECOND),
                    cause,
                },
            );
            prefetched.clear();
        } else {
            harness.ack(consumer, number, number, AckKind::Standard);
        }
    }
    handled
}

#[test]
fn due_postponed_messages_alternate_with_the_others_whatever_an_idle_consumer_selects() {
    for prefetch in [1, 2, 10] {
        let mut harness = Harness::new();
        let connection = harness.connect();
        let orders = queue("orders");
        harness.custom_consumer(connection, &orders, window(1), |it| {
            it.selector = Some("region = 'nowhere'".parse().unwrap());
        });
        let consumer =
            harness.consumer_with(connection, &orders, window(prefetch), Some(non_blocking()));
        for sequence in 1..=3 {
            harness.send(connection, message(&orders, sequence));
        }
        assert_eq!(take_turns(&mut harness, consumer, 3, 3), [1, 2, 3]);
        harness.advance(SECOND);
        for sequence in 4..=7 {
            harness.send(connection, message(&orders, sequence));
        }
        assert_eq!(
            take_turns(&mut harness, consumer, 3, 7),
            [1, 4, 2, 5, 3, 6, 7],
            "prefetch {prefetch}"
        );
    }
}

#[test]
fn group_follows_its_postponed_messages_in_order_once_they_are_settled() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let orders = queue("orders");
    let consumer = harness.consumer_with(connection, &orders, window(10), Some(non_blocking()));
    for sequence in 1..=4 {
        let mut message = message(&orders, sequence);
        message.set_property(GROUP_ID, "tenant").unwrap();
        harness.send(connection, message);
    }

    assert_eq!(sequences(&harness.received(consumer)), [1, 2, 3, 4]);
    let cause = Cause::failure("not now").with_kind(CauseKind::Postponed);
    harness.ack(
        consumer,
        1,
        2,
        AckKind::Redelivered {
            delay: Some(SECOND),
            cause,
        },
    );
    harness.advance(SECOND);
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);

    harness.ack(consumer, 5, 5, failed());
    assert!(
        harness.received(consumer).is_empty(),
        "a postponed message has passed the failed one"
    );

    harness.advance(SECOND);
    assert_eq!(sequences(&harness.received(consumer)), [1, 2]);
    harness.ack(consumer, 7, 8, AckKind::Standard);
    assert_eq!(sequences(&harness.received(consumer)), [3, 4]);
}

#[test]
fn exclusive_listener_that_takes_over_waits_for_the_delay_of_its_predecessor() {
    for kind in [CauseKind::Failure, CauseKind::Postponed] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let [active, standby] = [(); 2].map(|()| {
            harness.custom_consumer(connection, &orders, window(5), |it| {
                it.is_exclusive = true;
                it.redelivery.insert(RedeliveryOverrides::default()).scope = RetryScope::Exclusive;
            })
        });
        harness.send(connection, message(&orders, 1));
        harness.send(connection, message(&orders, 2));
        let cause = Cause::failure("not now").with_kind(kind);
        harness.ack(
            active,
            1,
            1,
            AckKind::Redelivered {
                delay: Some(SECOND),
                cause,
            },
        );
        harness.close_session(active);
        assert!(harness.received(standby).is_empty(), "{kind:?}");
        harness.advance(SECOND);
        assert_eq!(sequences(&harness.received(standby)), [1, 2], "{kind:?}");
    }
}

#[test]
fn message_between_two_postponed_ones_of_its_group_is_not_forgotten() {
    let mut harness = Harness::new();
    let connection = harness.connect();
    let orders = queue("orders");
    let consumer = harness.consumer_with(connection, &orders, window(10), Some(non_blocking()));
    let send = |harness: &mut Harness, sequence, priority| {
        let mut message = message(&orders, sequence);
        message.set_property(GROUP_ID, "tenant").unwrap();
        message.headers_mut().priority = corriere_core::Priority::new(priority).unwrap();
        harness.send(connection, message);
    };
    let postpone = |harness: &mut Harness, number, delay| {
        let cause = Cause::failure("not now").with_kind(CauseKind::Postponed);
        harness.ack(
            consumer,
            number,
            number,
            AckKind::Redelivered {
                delay: Some(delay),
                cause,
            },
        );
    };
    send(&mut harness, 1, 1);
    assert_eq!(sequences(&harness.received(consumer)), [1]);
    postpone(&mut harness, 1, SECOND);
    send(&mut harness, 2, 4);
    send(&mut harness, 3, 9);
    harness.advance(SECOND);
    let received = harness.received(consumer);
    assert_eq!(sequences(&received)[0], 3);
    postpone(&mut harness, received[0].number, SECOND);
    harness.advance(SECOND);

    let mut handled = Vec::new();
    for _ in 0..3 {
        for dispatch in harness.received(consumer) {
            harness.ack(
                consumer,
                dispatch.number,
                dispatch.number,
                AckKind::Standard,
            );
            handled.extend(sequences(&[dispatch]));
        }
    }
    handled.sort_unstable();
    assert_eq!(handled, [1, 2, 3]);
}
