//! Failover test. Runs a master and a standby broker as separate processes, and injects faults
//! while clients send and receive.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock};

use corriere::prelude::*;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination};
use corriere_tests::databases::Database;
use corriere_tests::fault_proxy::{BrokerAddress, FaultProxy};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::conformance::application::template;
use crate::conformance::harness::{RUNTIME, wait_until};

const PRODUCERS: usize = 8;
const MESSAGES_PER_PHASE: usize = 150;

pub(crate) fn run(server: &mut Database) {
    let mut cluster = Cluster {
        url: server.url(),
        nodes: Vec::new(),
        oracle: Arc::default(),
    };
    drop(cluster.take_master());

    let mut stale = cluster.take_master();
    let client = template(stale.url.get().unwrap());
    // This send opens the connection on which the next send waits for the paused master.
    _ = RUNTIME.block_on(client.to("before").send(&Message::from_text("order")));
    assert_eq!(
        advertised_inactivity_millis(stale.url.get().unwrap()),
        1_500,
        "half of the lease"
    );
    let proxies =
        [(); 2].map(|()| RUNTIME.block_on(FaultProxy::with_target(BrokerAddress::default())));
    proxies[0].set_target(stale.url.get().unwrap());
    let failover = template(&format!(
        "failover:({},{})?maxReconnectDelay=50",
        proxies[0].url(),
        proxies[1].url()
    ));
    RUNTIME
        .block_on(failover.to("before").send(&Message::from_text("order")))
        .unwrap();
    stale.pause();
    let moved_send = RUNTIME.spawn(async move {
        failover
            .to("moved")
            .send(&Message::from_text("order"))
            .await
    });
    let late_send =
        RUNTIME.spawn(async move { client.to("after").send(&Message::from_text("order")).await });
    cluster.wait_for_progress();
    stale.resume();
    wait_until(|| stale.process.try_wait().unwrap().is_some());
    assert_eq!(stale.process.wait().unwrap().code(), Some(1));
    assert!(RUNTIME.block_on(late_send).unwrap().is_err());
    wait_until(|| {
        cluster.supervise_until(|_| true);
        proxies[1].set_target(cluster.nodes[cluster.master().unwrap()].url.get().unwrap());
        moved_send.is_finished()
    });
    RUNTIME.block_on(moved_send).unwrap().unwrap();
    assert_eq!(
        server.execute(
            "corriere",
            "SELECT COUNT(*) FROM corriere_queues WHERE data LIKE '%after%'"
        ),
        "0"
    );

    server.restart();
    cluster.wait_for_progress();

    cluster.oracle.lock().unwrap().is_draining = true;
    cluster.supervise_until(|oracle| oracle.confirmed.is_subset(&oracle.received));
    assert_eq!(cluster.oracle.lock().unwrap().resurrected, [0; 0]);
}

/// Reads the inactivity timeout from the `WireFormatInfo` with which the broker greets a client.
fn advertised_inactivity_millis(url: &str) -> u64 {
    const KEY: &[u8] = b"MaxInactivityDuration\x06";
    let (mut socket, mut size) = (
        std::net::TcpStream::connect(url.trim_start_matches("tcp://")).unwrap(),
        [0; 4],
    );
    socket.read_exact(&mut size).unwrap();
    let mut info = vec![0; u32::from_be_bytes(size) as usize];
    socket.read_exact(&mut info).unwrap();
    let value = info.windows(KEY.len()).position(|it| it == KEY).unwrap() + KEY.len();
    u64::from_be_bytes(*info[value..].first_chunk().unwrap())
}

/// Records which messages the clients have sent, received and acknowledged, by message number.
#[derive(Default)]
struct Oracle {
    last_sent: i64,
    confirmed: BTreeSet<i64>,
    received: BTreeSet<i64>,
    acknowledged: BTreeSet<i64>,
    /// Messages that were acknowledged before a failover but that the new master delivered again.
    resurrected: Vec<i64>,
    is_draining: bool,
}

struct Cluster {
    url: String,
    nodes: Vec<Node>,
    oracle: Arc<Mutex<Oracle>>,
}

impl Cluster {
    /// Keeps two brokers running, as a service manager would, until `condition` holds.
    #[track_caller]
    fn supervise_until(&mut self, condition: impl Fn(&Oracle) -> bool) {
        wait_until(|| {
            self.nodes
                .retain_mut(|node| node.process.try_wait().unwrap().is_none());
            self.nodes
                .resize_with(2, || Node::start(&self.url, Arc::clone(&self.oracle)));
            self.master().is_some() && condition(&self.oracle.lock().unwrap())
        });
    }

    #[track_caller]
    fn wait_for_progress(&mut self) {
        let target = self.oracle.lock().unwrap().confirmed.len() + MESSAGES_PER_PHASE;
        self.supervise_until(|oracle| oracle.confirmed.len() >= target);
    }

    fn master(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.url.get().is_some())
    }

    /// Waits until the master broker has confirmed more sends, then removes the master from `nodes`
    /// and returns it.
    #[track_caller]
    fn take_master(&mut self) -> Node {
        self.wait_for_progress();
        self.nodes.remove(self.master().unwrap())
    }
}

/// A broker process that is killed on drop. Test clients connect to it once it becomes the master.
struct Node {
    process: Child,
    url: Arc<OnceLock<String>>,
    _directory: TempDir,
}

impl Node {
    fn start(database: &str, oracle: Arc<Mutex<Oracle>>) -> Self {
        let (directory, url) = (
            tempfile::tempdir().unwrap(),
            Arc::<OnceLock<String>>::default(),
        );
        let mut command = Command::new(env!("CARGO_BIN_EXE_chaos_broker"));
        command
            .arg(directory.path())
            .arg(database)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let (output, published) = (
            BufReader::new(process.stdout.take().unwrap()),
            Arc::clone(&url),
        );
        std::thread::spawn(move || {
            for url in output
                .lines()
                .map_while(Result::ok)
                .filter(|line| line.starts_with("tcp://"))
            {
                for _ in 0..PRODUCERS {
                    RUNTIME.spawn(produce(template(&url), Arc::clone(&oracle)));
                }
                RUNTIME.spawn(consume(url.clone(), Arc::clone(&oracle)));
                published.set(url).unwrap();
            }
        });
        Self {
            process,
            url,
            _directory: directory,
        }
    }

    /// Returns once every thread has stopped. On a busy machine, they can serve a request after
    /// `kill` has returned.
    fn pause(&self) {
        kill(self.pid(), Signal::SIGSTOP).unwrap();
        waitpid(self.pid(), Some(WaitPidFlag::WUNTRACED)).unwrap();
    }

    fn resume(&self) {
        kill(self.pid(), Signal::SIGCONT).unwrap();
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().cast_signed())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// Sends numbered messages until the broker stops or the test starts to drain the queue.
async fn produce(template: JmsTemplate, oracle: Arc<Mutex<Oracle>>) -> anyhow::Result<()> {
    let next = || {
        let mut oracle = oracle.lock().unwrap();
        oracle.last_sent += 1;
        (!oracle.is_draining).then_some(oracle.last_sent)
    };
    while let Some(number) = next() {
        template
            .to("orders")
            .send(&Message::from_text(number.to_string()))
            .await?;
        oracle.lock().unwrap().confirmed.insert(number);
    }
    Ok(())
}

/// Receives until the broker stops. The consumer is slower than the producers, so that the queue
/// has a backlog whenever a fault is injected.
async fn consume(url: String, oracle: Arc<Mutex<Oracle>>) -> anyhow::Result<()> {
    let acknowledged = oracle.lock().unwrap().acknowledged.clone();
    let connection = ConnectionFactory::from_url(&url)?
        .create_connection()
        .await?;
    let session = connection.create_session(AcknowledgeMode::Client).await?;
    let consumer = session
        .create_consumer(&Destination::queue("orders")?)
        .await?;
    connection.start()?;
    while let Some(delivery) = consumer.receive().await? {
        let number = delivery.message().as_text()?.unwrap().parse().unwrap();
        let is_draining = {
            let mut oracle = oracle.lock().unwrap();
            oracle.received.insert(number);
            oracle.resurrected.extend(acknowledged.get(&number));
            oracle.is_draining
        };
        // An acknowledgement covers the earlier messages too, so occasional ones keep the prefetch
        // window open.
        if !is_draining || number % 10 == 0 {
            delivery.acknowledge().await?;
            oracle.lock().unwrap().acknowledged.insert(number);
        }
    }
    Ok(())
}
