//! Tests that consumers can drain the broker after small messages have filled the disk, and that
//! sends then succeed again.

use std::collections::BTreeSet;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{AcknowledgeMode, Destination, JmsError, Message, SendOptions};
use tokio::task::JoinSet;

use crate::durability::support::{
    RunningBroker, Shutdown, TestEnv, or_timeout, queue, size_from_env, text,
};

const MIB: u64 = 1 << 20;

/// Number of concurrent producers.
const PRODUCERS: usize = 8;

fn small(name: &str) -> Message {
    Message::from_text(format!("{name:.<50}"))
}

fn name(message: &Message) -> String {
    text(message).trim_end_matches('.').to_owned()
}

/// Sends from all producers until the store is full. Returns the messages that were sent
/// successfully.
async fn fill(
    env: &TestEnv,
    broker: &RunningBroker,
    to: &Destination,
    round: usize,
) -> BTreeSet<String> {
    let mut producers = JoinSet::new();
    for producer in 0..PRODUCERS {
        let (session, to) = (broker.session(Auto).await, to.clone());
        producers.spawn(async move {
            let options = SendOptions::default().with_timeout(Duration::from_secs(2));
            let mut confirmed = Vec::new();
            for number in 1.. {
                let name = format!("r{round}p{producer}n{number}");
                match or_timeout(session.send(&to, &small(&name), &options)).await {
                    Ok(_) => confirmed.push(name),
                    Err(JmsError::Provider(error)) if error.is_resource_exhausted() => break,
                    Err(error) => panic!("{error:?}"),
                }
            }
            confirmed
        });
    }
    let producers = env.with_clock_running(producers.join_all()).await;
    producers.into_iter().flatten().collect()
}

/// Consumes up to `max` messages and returns their names. Panics if an acknowledgement fails.
async fn consume(
    broker: &RunningBroker,
    mode: AcknowledgeMode,
    from: &Destination,
    max: usize,
) -> BTreeSet<String> {
    let session = broker.session(mode).await;
    let consumer = session.create_consumer(from).await.unwrap();
    let mut received = BTreeSet::new();
    while received.len() < max
        && let Some(delivery) = or_timeout(consumer.receive_no_wait()).await.unwrap()
    {
        assert!(
            received.insert(name(&delivery)),
            "{} was delivered twice",
            name(&delivery)
        );
        if mode == Client {
            or_timeout(delivery.acknowledge()).await.unwrap();
        } else if mode == Transacted && received.len().is_multiple_of(100) {
            or_timeout(session.commit()).await.unwrap();
        }
    }

    if mode == Transacted {
        or_timeout(session.commit()).await.unwrap();
    }
    or_timeout(session.close()).await.unwrap();
    received
}

/// Runs one cycle per entry of `shutdowns`. Each cycle fills the disk with messages and then
/// consumes them all. If the entry is `Some`, the broker is restarted after each of the two steps.
async fn fill_and_drain(mut env: TestEnv, shutdowns: &[Option<Shutdown>]) {
    env.options.cleanup_interval = Duration::from_millis(100);
    env.config.memory_limit = 256 << 20;
    let q = queue("q");
    let mut broker = env.start();
    let mut counts = Vec::new();
    for (round, shutdown) in shutdowns.iter().enumerate() {
        let mut confirmed = fill(&env, &broker, &q, round).await;
        counts.push(confirmed.len());
        if let Some(shutdown) = shutdown {
            broker = env.restart(broker, *shutdown);
        }
        let quarter = confirmed.len() / 4;
        for (mode, max) in [(Client, quarter), (Transacted, quarter), (Auto, usize::MAX)] {
            for received in consume(&broker, mode, &q, max).await {
                assert!(
                    confirmed.remove(&received),
                    "{received} was never confirmed or was already received"
                );
            }
        }
        assert_eq!(
            confirmed,
            BTreeSet::new(),
            "confirmed messages were lost in round {round}"
        );
        // This send blocks until space has been reclaimed.
        let session = broker.session(Auto).await;
        or_timeout(session.send(&q, &small("again"), &SendOptions::default()))
            .await
            .unwrap();
        assert_eq!(
            consume(&broker, Client, &q, usize::MAX).await,
            BTreeSet::from(["again".to_owned()])
        );
        if let Some(shutdown) = shutdown {
            broker = env.restart(broker, *shutdown);
            assert_eq!(
                consume(&broker, Client, &q, usize::MAX).await,
                BTreeSet::new(),
                "acknowledged messages reappeared"
            );
        }
    }
    eprintln!("confirmed: {counts:?}");
    broker.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and takes half a minute; run `cargo xtask release-check slow`"]
async fn all_messages_can_be_consumed_when_a_real_disk_is_full() {
    let mut env = TestEnv::on_small_disk(size_from_env("CORRIERE_DISK", 12) as u64 * MIB);
    env.options.max_file_length = size_from_env("CORRIERE_SEGMENT", 1) as u64 * MIB;
    fill_and_drain(env, &[None, Some(Shutdown::Stop)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_can_be_consumed_after_restarting_on_a_full_disk() {
    for (disk, segment) in [(2 * MIB, 64 << 10), (4 * MIB, 512 << 10)] {
        let mut env = TestEnv::simulated();
        env.options.max_file_length = segment;
        env.sim_fs().limit(Some(disk));
        fill_and_drain(env, &[None, Some(Shutdown::Kill), Some(Shutdown::Stop)]).await;
    }
}
