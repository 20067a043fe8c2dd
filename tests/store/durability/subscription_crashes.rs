//! Tests that durable subscriptions survive a broker crash, regardless of which file operation the
//! crash interrupts.

use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_core::TransactionId;
use corriere_core::provider::{Ack, AckKind, Command, ProviderError};

use crate::durability::subscriber::Client;
use crate::durability::support::{RunningBroker, Shutdown, TestEnv};

/// Records the requests that the client made before the crash, and whether each one succeeded.
#[derive(Debug, Default)]
struct Oracle {
    /// The latest request for each subscription, as `(name, is_create, succeeded)`.
    subscriptions: Vec<(&'static str, bool, bool)>,
    /// The messages sent while subscription `a` existed, as `(text, send_succeeded)`.
    sent: Vec<(String, bool)>,
    /// The messages that the consumer of subscription `a` may have acknowledged before the crash.
    settled: Vec<String>,
}

impl Oracle {
    fn record(&mut self, name: &'static str, is_created: bool, is_confirmed: bool) {
        self.subscriptions.retain(|(other, ..)| *other != name);
        self.subscriptions.push((name, is_created, is_confirmed));
    }
}

/// Creates, uses and removes durable subscriptions, recording each request in `oracle`. Returns an
/// error when the injected crash makes a request fail.
async fn run_workload(broker: &RunningBroker, oracle: &mut Oracle) -> Result<(), ProviderError> {
    let client = Client::try_connect(broker, Some("c")).await?;
    oracle.record("a", true, false);
    let a = client.try_subscribe("a").await?;
    oracle.record("a", true, true);
    oracle.record("b", true, false);
    let b = client.try_subscribe("b").await?;
    oracle.record("b", true, true);
    let sender = Client::try_connect(broker, None).await?;
    let large = format!("large {}", "z".repeat(100_000));
    for text in ["m1", "m2", &large] {
        oracle.sent.push((text.to_owned(), false));
        sender.try_publish(text, None).await?;
        oracle.sent.last_mut().unwrap().1 = true;
    }

    let transaction = TransactionId::Local(1);
    sender
        .submit(Command::Begin {
            transaction: transaction.clone(),
        })
        .await?;
    oracle.sent.push(("m3".to_owned(), false));
    sender.try_publish("m3", Some(transaction.clone())).await?;
    sender
        .submit(Command::Commit {
            transaction,
            one_phase: true,
        })
        .await?;
    oracle.sent.last_mut().unwrap().1 = true;
    oracle.settled.push("m1".to_owned());
    let (subscription, first, last, transaction) = (a, 1, 1, None);
    let kind = AckKind::Standard;
    client
        .submit(Command::Acknowledge(Ack {
            subscription,
            first,
            last,
            kind,
            transaction,
        }))
        .await?;
    client
        .submit(Command::CloseSubscription {
            subscription: b,
            last_delivered: 0,
        })
        .await?;
    oracle.record("b", false, false);
    client.unsubscribe("b").await?;
    oracle.record("b", false, true);
    oracle.sent.push(("m4".to_owned(), false));
    sender.try_publish("m4", None).await?;
    oracle.sent.last_mut().unwrap().1 = true;
    oracle.record("b", true, false);
    client.try_subscribe("b").await?;
    oracle.record("b", true, true);
    Ok(())
}

#[tokio::test]
async fn successfully_created_subscriptions_survive_a_crash_at_any_file_operation() {
    for step in 1..=2_000 {
        let mut env = TestEnv::simulated();
        env.options.cleanup_interval = Duration::from_millis(2);
        let broker = env.start();
        let files = env.sim_fs().clone();
        files.crash_at(files.operations() + step, step);
        let mut oracle = Oracle::default();
        let result = run_workload(&broker, &mut oracle).await;
        let shutdown = if step % 2 == 0 {
            Shutdown::Kill
        } else {
            Shutdown::PowerCut(step)
        };
        let broker = env.restart(broker, shutdown);
        let found = broker.broker.durable_subscriptions();
        for (name, is_created, is_confirmed) in &oracle.subscriptions {
            let exists = found.iter().any(|found| &*found.name == *name);
            assert!(
                !is_confirmed || exists == *is_created,
                "step {step}: {name} in {found:?}\n{oracle:?}"
            );
        }
        if let Some(a) = found.iter().find(|found| &*found.name == "a") {
            let client = Client::connect(&broker, Some("c")).await;
            client.subscribe("a").await;
            let mut received = Vec::new();
            for _ in 0..a.counts.pending {
                received.push(client.next().await.1);
            }
            let mut possible = oracle.sent.iter().map(|(text, _)| text);
            assert!(
                received
                    .iter()
                    .all(|text| possible.any(|sent| sent == text)),
                "step {step}: messages are out of order"
            );
            for (text, is_confirmed) in &oracle.sent {
                let exists = received.contains(text);
                let may_be_missing = !is_confirmed || oracle.settled.contains(text);
                assert!(
                    exists || may_be_missing,
                    "step {step}: a confirmed message was lost"
                );
            }
        }
        assert!(
            env.large_files().len() <= 1,
            "step {step}: {:?}",
            env.large_files()
        );
        broker.stop();
        if result.is_ok() {
            assert!(step > 10, "too few crash points were tested");
            return;
        }
    }
    panic!("the workload never completed");
}
