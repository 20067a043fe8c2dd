//! Tests how a running broker handles write and fsync errors.

use std::io::ErrorKind;

use corriere_broker_simulation::{Fault, Operation};
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{JmsError, Message, SendOptions};

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, or_timeout, queue, send_text};

const SENDS: usize = 40;
const FAULTS: [Operation; 2] = [Operation::Write, Operation::SyncData];

fn inject_fault(env: &TestEnv, operation: Operation, nth: u64) {
    env.sim_fs().fail(Fault {
        operation,
        nth,
        error: ErrorKind::Other,
        persistent: false,
    });
}

/// Sends up to `SENDS` messages. Returns the number of successful sends and the first error, if
/// any.
async fn send_until_error(broker: &RunningBroker) -> (usize, Option<JmsError>) {
    let session = broker.session(Auto).await;
    for number in 1..=SENDS {
        let message = Message::from_text(format!("m{number}"));
        if let Err(error) =
            or_timeout(session.send(&queue("q"), &message, &SendOptions::default())).await
        {
            or_timeout(session.close()).await.unwrap();
            return (number - 1, Some(error));
        }
    }
    (SENDS, None)
}

#[tokio::test]
async fn send_fails_on_an_io_error_but_earlier_messages_survive_a_restart() {
    for operation in FAULTS {
        let mut failures = 0;
        // If the journal's background thread runs first, it takes every fault of a round. Repeat in
        // that case.
        for attempt in 0..1_000_u64 {
            if attempt >= 8 && failures > 0 {
                break;
            }
            let nth = attempt % 8 + 1;
            let mut env = TestEnv::simulated();
            let broker = env.start();
            inject_fault(&env, operation, nth);
            let (confirmed, error) = send_until_error(&broker).await;
            let context = format!("{operation:?} number {nth}: {error:?}");
            // The fault may hit background preallocation instead, which is harmless.
            if error.is_some() {
                failures += 1;
                // The failure is also reported through `Broker::failed`.
                let failure = or_timeout(broker.broker.failed()).await;
                assert!(!failure.to_string().is_empty());
                or_timeout(assert_rejects_sends(&broker)).await;
            }
            let shutdown = if nth % 2 == 0 {
                Shutdown::Kill
            } else {
                Shutdown::PowerCut(nth)
            };
            let broker = env.restart(broker, shutdown);
            let seen = broker.drain(&queue("q")).await;
            // The failed send is in doubt, so it may have been recovered too.
            assert!(
                (confirmed..=confirmed + 1).contains(&seen.len()),
                "{context}: {confirmed}, then {}",
                seen.len()
            );
            let expected: Vec<_> = (1..=seen.len())
                .map(|number| format!("m{number}"))
                .collect();
            assert_eq!(
                seen.into_iter().map(|seen| seen.text).collect::<Vec<_>>(),
                expected,
                "{context}"
            );
            broker.send(&queue("q"), 1..=3).await;
            broker.stop();
        }
        assert!(failures > 0, "{operation:?}: the fault never hit a send");
    }
}

async fn assert_rejects_sends(broker: &RunningBroker) {
    let url = format!("vm://{}", broker.broker.name());
    let Ok(connection) = corriere_core::ConnectionFactory::from_url(&url)
        .unwrap()
        .create_connection()
        .await
    else {
        return;
    };
    let Ok(session) = connection.create_session(Auto).await else {
        return;
    };
    session
        .send(
            &queue("q"),
            &Message::from_text("more"),
            &SendOptions::default(),
        )
        .await
        .unwrap_err();
}

#[tokio::test]
async fn transaction_is_atomic_under_io_error() {
    for operation in FAULTS {
        for nth in 1..=6 {
            let mut env = TestEnv::simulated();
            let broker = env.start();
            broker.send(&queue("in"), 1..=1).await;
            let session = broker.session(Transacted).await;
            let consumer = session.create_consumer(&queue("in")).await.unwrap();
            inject_fault(&env, operation, nth);
            let (out, defaults) = (queue("out"), SendOptions::default());
            let mut committed = 0;
            loop {
                // The first transaction consumes the input. Every transaction sends three messages.
                if committed == 0 && or_timeout(consumer.receive()).await.is_err() {
                    break;
                }
                let mut sent = Ok(());
                for _ in 0..3 {
                    let message = Message::from_text("m");
                    let send = or_timeout(session.send(&out, &message, &defaults)).await;
                    sent = sent.and(send.map(drop));
                }
                if sent.and(or_timeout(session.commit()).await).is_err() {
                    break;
                }
                committed += 1;
                if committed == SENDS {
                    break;
                }
            }
            let broker = env.restart(broker, Shutdown::Kill);
            let (left, sent) = (
                broker.drain(&queue("in")).await.len(),
                broker.drain(&queue("out")).await.len(),
            );
            let context = format!(
                "{operation:?} number {nth}: {committed} committed, {left} left, {sent} sent"
            );
            assert!(
                sent == committed * 3 || sent == (committed + 1) * 3,
                "{context}"
            );
            assert_eq!(left, usize::from(sent == 0), "{context}");
            broker.stop();
        }
    }
}

#[tokio::test]
async fn message_is_redelivered_if_its_ack_cannot_be_written_to_disk() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    broker.send(&queue("q"), 1..=1).await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&queue("q")).await.unwrap();
    let delivery = crate::durability::support::next(&consumer).await;
    env.sim_fs().fail(Fault {
        operation: Operation::Write,
        nth: 1,
        error: ErrorKind::Other,
        persistent: true,
    });
    or_timeout(delivery.acknowledge()).await.unwrap_err();
    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(broker.drain(&queue("q")).await.len(), 1);
    broker.stop();
}

#[tokio::test]
async fn close_does_not_hang_on_failing_disk() {
    let env = TestEnv::simulated();
    let broker = env.start();
    let session = broker.session(Transacted).await;
    send_text(&session, &queue("q"), "m1").await;
    for operation in [
        Operation::Write,
        Operation::SyncData,
        Operation::Create,
        Operation::Rename,
    ] {
        env.sim_fs().fail(Fault {
            operation,
            nth: 1,
            error: ErrorKind::Other,
            persistent: true,
        });
    }

    or_timeout(session.close()).await.ok();
    or_timeout(session.connection().close()).await.ok();
    let stopping = tokio::task::spawn_blocking(move || broker.broker.stop());
    or_timeout(stopping).await.unwrap();
}

#[tokio::test]
async fn broker_stops_without_losing_stored_messages_if_the_journal_panics() {
    // Test a panic on both threads. The writer thread flushes the first send, but after some fast
    // fsyncs the sending thread does the flushing.
    for (operation, warm_up) in FAULTS
        .into_iter()
        .flat_map(|operation| [(operation, false), (operation, true)])
    {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let before = if warm_up {
            send_until_error(&broker).await.0
        } else {
            0
        };
        let session = broker.session(Auto).await;
        env.sim_fs().panic_on(operation);
        let sent = or_timeout(session.send(
            &queue("q"),
            &Message::from_text("last"),
            &SendOptions::default(),
        ))
        .await;
        let failure = or_timeout(broker.broker.failed()).await.to_string();
        assert!(failure.contains("injected panic"), "{failure}");
        broker.broker.stop();
        let broker = env.restart(broker, Shutdown::Kill);
        let confirmed = before + usize::from(sent.is_ok());
        assert!((confirmed..=before + 1).contains(&broker.drain(&queue("q")).await.len()));
    }
}
