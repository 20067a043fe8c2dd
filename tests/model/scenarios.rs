//! Handwritten scenarios based on real-world bug reports. Besides each test's own assertions, every
//! step is checked against the reference model.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker::machine::ConnectionKey;
use corriere_core::provider::{AckKind, Command, Credit, Dispatch};
use corriere_core::{MessageId, RedeliveryPolicy, SubscriptionId};
use corriere_tests::model::{CheckResult, Violation};

use crate::harness::{Harness, MessageSpec, SessionKey, SubscribeOptions, failure, queue};

/// Runs `scenario` on a new harness. Panics with the full trace if the broker deviates from the
/// model.
fn run_scenario(scenario: impl FnOnce(&mut Harness) -> CheckResult) {
    let mut harness = Harness::new(BrokerConfig::default());
    if let Err(Violation(text)) = scenario(&mut harness) {
        panic!("trace:\n{}\n\n{text}", harness.log());
    }
}

const fn window(prefetch: u32) -> Credit {
    Credit::Window {
        prefetch,
        extension: None,
    }
}

/// Opens a connection with one session.
fn client(harness: &mut Harness) -> Result<SessionKey, Violation> {
    let connection = harness.connect()?;
    harness.open_session(connection)
}

/// Sends `count` messages to the queue `q` and returns their ids.
fn send(
    harness: &mut Harness,
    session: SessionKey,
    count: usize,
) -> Result<Vec<MessageId>, Violation> {
    (0..count)
        .map(|_| harness.send(session, &queue("q"), MessageSpec::default()))
        .collect()
}

fn id(dispatch: &Dispatch) -> MessageId {
    corriere_tests::model::id_of(&dispatch.message)
}

/// Returns all dispatches to a subscription so far.
fn deliveries(
    harness: &Harness,
    connection: ConnectionKey,
    subscription: SubscriptionId,
) -> Vec<Dispatch> {
    harness
        .dispatches
        .iter()
        .filter(|(to, dispatch)| *to == connection && dispatch.subscription == subscription)
        .map(|(_, dispatch)| dispatch.clone())
        .collect()
}

fn mark_delivered(
    harness: &mut Harness,
    session: SessionKey,
    subscription: SubscriptionId,
    number: u64,
) -> CheckResult {
    harness.command(
        session.connection,
        Command::MarkDelivered {
            subscription,
            number,
        },
    )
}

fn request_redelivery(
    harness: &mut Harness,
    session: SessionKey,
    subscription: SubscriptionId,
    number: u64,
) -> CheckResult {
    let kind = AckKind::Redelivered {
        delay: None,
        cause: failure(),
    };
    harness.acknowledge(session, subscription, number..=number, kind, false)
}

fn no_delay(maximum_redeliveries: u32) -> RedeliveryPolicy {
    RedeliveryPolicy::default()
        .with_maximum_redeliveries(Some(maximum_redeliveries))
        .with_initial_delay(Duration::ZERO)
        .with_delay(Duration::ZERO)
}

/// Five consumers run one after another. Each one fails to process the first message, and then
/// closes or disconnects.
#[test]
fn rollback_does_not_increase_the_delivery_count_of_prefetched_messages() {
    for disconnects in [false, true] {
        run_scenario(|harness| {
            let sender = client(harness)?;
            let ids = send(harness, sender, 20)?;
            for _ in 0..5 {
                let session = client(harness)?;
                let subscription = harness.subscribe(
                    session,
                    &queue("q"),
                    window(20),
                    SubscribeOptions::with_policy(no_delay(2)),
                )?;
                mark_delivered(harness, session, subscription, 1)?;
                request_redelivery(harness, session, subscription, 1)?;
                if disconnects {
                    harness.disconnect(session.connection)?;
                } else {
                    harness.close(session.connection)?;
                }
            }
            let session = client(harness)?;
            let dead = harness.subscribe(
                session,
                &queue("DLQ.q"),
                window(20),
                SubscribeOptions::default(),
            )?;
            let dead: Vec<_> = deliveries(harness, session.connection, dead)
                .iter()
                .map(id)
                .collect();
            // The first message failed on three of the five consumers and was dead-lettered. The
            // second message failed on the other two.
            assert_eq!(dead, ids[..1]);
            let remaining = harness.subscribe(
                session,
                &queue("q"),
                window(20),
                SubscribeOptions::with_policy(no_delay(2)),
            )?;
            let remaining = deliveries(harness, session.connection, remaining);
            assert_eq!(remaining.iter().map(id).collect::<Vec<_>>(), ids[1..]);
            let counts: Vec<_> = remaining
                .iter()
                .map(|dispatch| dispatch.delivery_count)
                .collect();
            assert_eq!((counts[0], counts[1..].iter().max()), (3, Some(&1)));
            Ok(())
        });
    }
}

#[test]
fn backoff_is_independent_for_each_poison_message() {
    run_scenario(|harness| {
        let policy = RedeliveryPolicy::default()
            .with_maximum_redeliveries(Some(3))
            .with_initial_delay(Duration::from_millis(100))
            .with_backoff_multiplier(Some(2.0))
            .with_non_blocking(true);
        let session = client(harness)?;
        send(harness, session, 100)?;
        let good = send(harness, session, 1)?;
        let subscription = harness.subscribe(
            session,
            &queue("q"),
            window(200),
            SubscribeOptions::with_policy(policy),
        )?;
        let start = harness.now();
        let (mut seen, mut dead_letter_times) = (0, Vec::new());
        let mut good_at = None;
        for _ in 0..10 {
            let fresh = deliveries(harness, session.connection, subscription).split_off(seen);
            seen += fresh.len();
            if let Some(last) = fresh.last() {
                mark_delivered(harness, session, subscription, last.number)?;
            }
            for dispatch in fresh {
                if id(&dispatch) == good[0] {
                    good_at = Some(harness.now().since(start));
                    let number = dispatch.number;
                    harness.acknowledge(
                        session,
                        subscription,
                        number..=number,
                        AckKind::Standard,
                        false,
                    )?;
                } else {
                    request_redelivery(harness, session, subscription, dispatch.number)?;
                    dead_letter_times
                        .extend((dispatch.delivery_count == 4).then(|| harness.now().since(start)));
                }
            }
            harness.advance(Duration::from_millis(100))?;
        }
        assert_eq!(good_at, Some(Duration::ZERO));
        // Each message waits 100, 200 and 400 ms.
        assert_eq!(dead_letter_times, vec![Duration::from_millis(700); 100]);
        assert_eq!(harness.stats(&queue("q")).dead_lettered, 100);
        Ok(())
    });
}

#[test]
fn next_message_waits_for_the_failed_message_in_blocking_redelivery_mode() {
    run_scenario(|harness| {
        let policy = RedeliveryPolicy::default()
            .with_maximum_redeliveries(Some(2))
            .with_initial_delay(Duration::from_millis(100))
            .with_backoff_multiplier(Some(2.0));
        let session = client(harness)?;
        let ids = send(harness, session, 2)?;
        let subscription = harness.subscribe(
            session,
            &queue("q"),
            window(1),
            SubscribeOptions::with_policy(policy),
        )?;
        for (number, delay) in [(1, 100), (2, 200)] {
            request_redelivery(harness, session, subscription, number)?;
            harness.advance(Duration::from_millis(delay - 1))?;
            assert_eq!(
                deliveries(harness, session.connection, subscription).len() as u64,
                number
            );
            harness.advance(Duration::from_millis(1))?;
        }
        request_redelivery(harness, session, subscription, 3)?;
        let order: Vec<_> = deliveries(harness, session.connection, subscription)
            .iter()
            .map(id)
            .collect();
        assert_eq!(
            order,
            [&ids[0], &ids[0], &ids[0], &ids[1]].map(Clone::clone)
        );
        Ok(())
    });
}

#[test]
fn consumers_may_ack_out_of_order() {
    for kind in [AckKind::Standard, AckKind::Individual] {
        run_scenario(|harness| {
            let sessions = [client(harness)?, client(harness)?];
            let mut subscriptions = Vec::new();
            for session in sessions {
                subscriptions.push(harness.subscribe(
                    session,
                    &queue("q"),
                    window(1),
                    SubscribeOptions::default(),
                )?);
            }
            send(harness, sessions[0], 2)?;
            for index in [1, 0] {
                harness.acknowledge(
                    sessions[index],
                    subscriptions[index],
                    1..=1,
                    kind.clone(),
                    false,
                )?;
            }
            assert!(
                harness
                    .confirmations
                    .iter()
                    .all(|(_, outcome)| outcome.is_ok())
            );
            assert_eq!(harness.stats(&queue("q")).pending, 0);
            Ok(())
        });
    }
}

#[test]
fn messages_left_unacked_in_individual_ack_mode_are_redelivered_in_order() {
    run_scenario(|harness| {
        let session = client(harness)?;
        let ids = send(harness, session, 10)?;
        let subscription = harness.subscribe(
            session,
            &queue("q"),
            window(10),
            SubscribeOptions::default(),
        )?;
        mark_delivered(harness, session, subscription, 10)?;
        for number in [7, 3, 9] {
            harness.acknowledge(
                session,
                subscription,
                number..=number,
                AckKind::Individual,
                false,
            )?;
        }
        harness.close(session.connection)?;
        let session = client(harness)?;
        let subscription = harness.subscribe(
            session,
            &queue("q"),
            window(10),
            SubscribeOptions::default(),
        )?;
        let redelivered = deliveries(harness, session.connection, subscription);
        let expected: Vec<_> = [1, 2, 4, 5, 6, 8, 10]
            .map(|number: usize| ids[number - 1].clone())
            .into();
        assert_eq!(redelivered.iter().map(id).collect::<Vec<_>>(), expected);
        assert!(
            redelivered
                .iter()
                .all(|dispatch| dispatch.delivery_count == 2)
        );
        Ok(())
    });
}

#[test]
fn prefetch_window_keeps_its_size_across_rollbacks() {
    run_scenario(|harness| {
        let session = client(harness)?;
        send(harness, session, 20)?;
        let credit = Credit::Window {
            prefetch: 5,
            extension: Some(3),
        };
        let subscription = harness.subscribe(
            session,
            &queue("q"),
            credit,
            SubscribeOptions::with_policy(no_delay(100)),
        )?;
        let outstanding =
            |harness: &Harness| harness.model.unsettled(session.connection, subscription);
        for _ in 0..10 {
            let unsettled = outstanding(harness);
            assert_eq!(unsettled.len(), 5);
            harness.acknowledge(
                session,
                subscription,
                unsettled[0]..=unsettled[2],
                AckKind::Delivered,
                false,
            )?;
            assert_eq!(
                outstanding(harness).len(),
                8,
                "expected the prefetch plus the delivered messages"
            );
            let kind = AckKind::Redelivered {
                delay: None,
                cause: failure(),
            };
            harness.acknowledge(
                session,
                subscription,
                unsettled[0]..=unsettled[2],
                kind,
                false,
            )?;
        }
        let joined = client(harness)?;
        let second =
            harness.subscribe(joined, &queue("q"), window(1), SubscribeOptions::default())?;
        assert_eq!(deliveries(harness, joined.connection, second).len(), 1);
        while let (Some(&first), Some(&last)) =
            (outstanding(harness).first(), outstanding(harness).last())
        {
            harness.acknowledge(
                session,
                subscription,
                first..=last,
                AckKind::Standard,
                false,
            )?;
        }
        // Only the second consumer's message remains.
        assert_eq!(harness.stats(&queue("q")).pending, 1);
        assert_eq!(harness.stats(&queue("q")).in_flight, 1);
        Ok(())
    });
}
