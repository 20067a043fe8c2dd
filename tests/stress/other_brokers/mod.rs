//! Three application processes on three nodes of NATS or Kafka lose no confirmed message and dead-letter none, while
//! nodes and processes are killed, paused and restarted. On Kafka, the first deliveries of each key stay in order.
//! When all nodes freeze at once, each process says that it is not ready, and each of its listeners resumes afterwards.
//!
//! `CORRIERE_FAULTS` sets the number of faults, and `CORRIERE_SEED` selects their victims.

mod freeze;
mod service;

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use corriere_tests::random::{Random, env_u64};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::service::{INPUT, Item, OUTPUT, deliveries, start_process};

const NODES: usize = 3;
const KEYS: usize = 12;
/// The time after which the broker gives a silent process's messages to another.
const TAKEOVER_MILLIS: u64 = 3_000;
/// Only a pipeline that has lost a message or hangs takes this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask soak`"]
async fn faults_lose_nothing_on_nats() {
    let nats = Nats::start(NODES, "");
    let url = format!("{}?nats.ackWait={TAKEOVER_MILLIS}", nats.url());
    Box::pin(run(Cluster::Nats(nats), &url)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask soak`"]
async fn faults_lose_nothing_and_keep_keys_in_order_on_kafka() {
    // The leadership of the partitions returns to a restarted node, so that each node leads some.
    let config = "num.partitions=6\nleader.imbalance.check.interval.seconds=5";
    let kafka = Kafka::start(NODES, &std::env::temp_dir(), config);
    let url = format!(
        "{}?kafka.group.id=faults&kafka.session.timeout.ms={TAKEOVER_MILLIS}&kafka.heartbeat.interval.ms=500",
        kafka.url()
    );
    Box::pin(run(Cluster::Kafka(kafka), &url)).await;
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    KillProcess,
    /// A process leaves and joins, which rebalances Kafka's partitions twice.
    RestartProcess,
    PauseProcess,
    PauseLeader,
    FreezeAllNodes,
}

/// Whether a client survives a freeze is a race, so that fault is the most frequent.
const FAULTS: [Fault; 8] = [
    Fault::FreezeAllNodes,
    Fault::KillLeader,
    Fault::KillProcess,
    Fault::FreezeAllNodes,
    Fault::RestartProcess,
    Fault::PauseProcess,
    Fault::FreezeAllNodes,
    Fault::PauseLeader,
];

enum Cluster {
    Nats(Nats),
    Kafka(Kafka),
}

impl Cluster {
    /// Returns the first leader from the node `start` on, or that node during an election.
    fn leader(&self, start: usize) -> usize {
        let Self::Nats(nats) = self else { return start };
        (start..NODES).chain(0..start).find(|node| nats.is_leader(*node)).unwrap_or(start)
    }

    fn set_running(&mut self, node: usize, is_running: bool) {
        match (self, is_running) {
            (Self::Nats(nats), false) => nats.kill(node),
            (Self::Nats(nats), true) => nats.restart(node),
            (Self::Kafka(kafka), false) => kafka.kill(node),
            (Self::Kafka(kafka), true) => kafka.restart(node),
        }
    }

    fn set_paused(&mut self, node: usize, is_paused: bool) {
        match (self, is_paused) {
            (Self::Nats(nats), true) => nats.pause(node),
            (Self::Nats(nats), false) => nats.resume(node),
            (Self::Kafka(kafka), true) => kafka.pause(node),
            (Self::Kafka(kafka), false) => kafka.resume(node),
        }
    }
}

#[derive(Default)]
struct Producers {
    /// The number of confirmed messages of each key.
    confirmed: [AtomicU64; KEYS],
    should_stop: AtomicBool,
}

impl Producers {
    /// Sends the messages of one key, each until it is confirmed.
    async fn produce(self: Arc<Self>, template: JmsTemplate, key: usize, has_groups: bool) {
        while !self.should_stop.load(Ordering::SeqCst) {
            let item: Item = (key, self.confirmed[key].load(Ordering::SeqCst));
            let mut send = template.to(INPUT);
            if has_groups {
                send = send.group(key.to_string());
            }
            match send.convert_and_send(&item).await {
                Ok(_) => self.confirmed[key].store(item.1 + 1, Ordering::SeqCst),
                Err(error) => println!("{item:?} was not confirmed: {error}"),
            }
            sleep(Duration::from_millis(400)).await;
        }
    }

    /// Waits until the confirmed messages, and `further` more of each key, have passed through the pipeline.
    async fn wait_for_outputs(&self, directory: &Path, further: u64) {
        let mut missing = HashSet::new();
        for (key, count) in self.confirmed.iter().enumerate() {
            missing.extend((0..count.load(Ordering::SeqCst) + further).map(|number| (key, number)));
        }
        let start = Instant::now();
        while !missing.is_empty() {
            assert!(start.elapsed() < STALL_TIMEOUT, "these messages did not arrive: {missing:?}");
            sleep(Duration::from_millis(500)).await;
            for item in deliveries(directory, OUTPUT) {
                missing.remove(&item);
            }
        }
    }
}

async fn run(mut cluster: Cluster, url: &str) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(5);
    let faults = env_u64("CORRIERE_FAULTS").unwrap_or(FAULTS.len() as u64);
    println!("CORRIERE_SEED={seed}");
    let (mut random, temporary) = (Random::new(seed), tempfile::tempdir().unwrap());
    let (directory, has_groups) = (temporary.path(), matches!(cluster, Cluster::Kafka(_)));
    let mut processes = [(); NODES].map(|()| start_process(url, directory));
    let template = JmsTemplate::builder(ConnectionFactory::from_url(url).unwrap()).build().unwrap();
    let (producers, mut tasks) = (Arc::new(Producers::default()), JoinSet::new());
    for key in 0..KEYS {
        tasks.spawn(Arc::clone(&producers).produce(template.clone(), key, has_groups));
    }

    let progress = || producers.wait_for_outputs(directory, 2);
    for (number, fault) in (1..=faults).zip(FAULTS.into_iter().cycle()) {
        progress().await;
        let victim = random.below(NODES as u64) as usize;
        let leader = cluster.leader(victim);
        println!("fault {number}: {fault:?}");
        // A fault of one node or process lasts until the pipeline has worked without it.
        match fault {
            Fault::KillLeader => {
                cluster.set_running(leader, false);
                progress().await;
                cluster.set_running(leader, true);
            }
            Fault::KillProcess => {
                processes[victim].signal("KILL");
                progress().await;
                processes[victim] = start_process(url, directory);
            }
            Fault::RestartProcess => {
                processes[victim].stop().await;
                progress().await;
                processes[victim] = start_process(url, directory);
            }
            Fault::PauseProcess => {
                processes[victim].signal("STOP");
                progress().await;
                processes[victim].signal("CONT");
            }
            Fault::PauseLeader => {
                cluster.set_paused(leader, true);
                progress().await;
                cluster.set_paused(leader, false);
            }
            Fault::FreezeAllNodes => {
                let duration = Duration::from_secs(15 + random.below(15));
                freeze::freeze_and_recover(&mut cluster, &processes, directory, duration).await;
            }
        }
    }
    progress().await;
    producers.should_stop.store(true, Ordering::SeqCst);
    or_timeout(tasks.join_all()).await;
    producers.wait_for_outputs(directory, 0).await;
    for process in &mut processes {
        process.stop().await;
    }

    let inputs = deliveries(directory, INPUT);
    println!("{} deliveries of {} messages", inputs.len(), inputs.iter().collect::<HashSet<_>>().len());
    if has_groups {
        assert_first_deliveries_in_order(&inputs);
    }
    let template = template.with_receive_timeout(ReceiveTimeout::NoWait);
    for queue in [INPUT, OUTPUT] {
        assert_eq!(or_timeout(template.from(format!("DLQ.{queue}")).receive()).await.unwrap(), None);
    }
    or_timeout(template.close()).await.unwrap();
}

fn assert_first_deliveries_in_order(inputs: &[Item]) {
    let mut next = [0; KEYS];
    for &(key, number) in inputs {
        assert!(number <= next[key], "message {number} of key {key} overtook message {}", next[key]);
        next[key] = next[key].max(number + 1);
    }
}
