//! A cluster in this process. Each member has a simulated disk, and runs a broker while it leads.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::JournalOptions;
use corriere_broker_replication::{
    ClusterClient, ClusterStatus, Error, LinkFaults, Member, Node, Options,
};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::{
    Completion, LoadCallback, MessageStore, OpenedStore, ScanCallback, ScanRange, StoreError,
    StoreWatcher, StoredId, WriteBatch,
};
use corriere_core::{Clock, RedeliveryPolicy};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::file_faults::Directory;
use crate::history::{Id, Violation};
use crate::random::Random;
use crate::workload::{
    Clients, RUNTIME, free_port, settled_leader, stored_messages, wait_for, wait_until,
};

pub(crate) const DIRECTORY: &str = "/data";

pub(crate) struct Cluster {
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Arc<Network>,
    /// The options for the next start of a member, except for its name.
    pub(crate) options: Options,
    pub(crate) journal: JournalOptions,
    /// Whether the next brokers confirm a batch without waiting for the store, which is a bug.
    pub(crate) confirms_early: bool,
    /// The clock of the next brokers.
    pub(crate) clock: Clock,
    /// What the names of the next brokers end with.
    broker_suffix: &'static str,
}

pub(crate) struct Machine {
    pub(crate) member: Member,
    pub(crate) files: SimFileSystem,
    process: Option<Process>,
}

struct Process {
    node: Arc<Node>,
    /// Dropping it stops the broker.
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

#[derive(Debug)]
pub(crate) struct Network(Mutex<Links>);

#[derive(Debug, Default)]
struct Links {
    /// The pairs `(caller, callee)` whose requests are lost.
    blocked: BTreeSet<(String, String)>,
    /// If set, requests and replies are lost and delayed at random.
    noise: Option<Random>,
    /// A member and its disk. Requests to it are lost once the disk holds a part of a snapshot.
    stalled: Option<(String, SimFileSystem)>,
}

impl LinkFaults for Network {
    fn delay(&self, caller: &str, callee: &str) -> Option<Duration> {
        let mut links = self.0.lock().unwrap();
        if links
            .blocked
            .contains(&(caller.to_owned(), callee.to_owned()))
        {
            return None;
        }
        if links
            .stalled
            .as_ref()
            .is_some_and(|(name, files)| name == callee && has_partial_snapshot(files))
        {
            return None;
        }
        let Some(random) = &mut links.noise else {
            return Some(Duration::ZERO);
        };
        (!random.one_in(20)).then(|| Duration::from_millis(random.below(10)))
    }
}

impl Network {
    pub(crate) fn add_noise(&self, random: Random) {
        self.0.lock().unwrap().noise = Some(random);
    }

    pub(crate) fn heal(&self) {
        *self.0.lock().unwrap() = Links::default();
    }
}

pub(crate) fn has_partial_snapshot(files: &SimFileSystem) -> bool {
    let incoming = Path::new(DIRECTORY).join("replication/incoming");
    files.paths().iter().any(|path| path.starts_with(&incoming))
}

impl Cluster {
    /// Describes a cluster without starting it. `name` must be unique among the tests.
    pub(crate) fn new(name: &str, size: usize) -> Self {
        if let Ok(filter) = std::env::var("RUST_LOG") {
            use tracing_subscriber::prelude::*;
            let filter: tracing_subscriber::filter::Targets = filter.parse().unwrap();
            _ = tracing_subscriber::registry()
                .with(tracing_subscriber::fmt::layer())
                .with(filter)
                .try_init();
        }

        let network = Arc::new(Network(Mutex::default()));
        let machines: Vec<_> = (0..size)
            .map(|index| Machine::new(&format!("{name}-{index}")))
            .collect();
        let mut options = Options::new("", machines.iter().map(|it| it.member.clone()).collect());

        // A member that misses a few dozen entries needs a snapshot.
        (options.election_timeout, options.retained_log_bytes) = (Duration::from_secs(1), 16 << 10);
        options.link_faults = Some(network.clone());
        let mut journal = JournalOptions::new(DIRECTORY);
        (journal.max_file_length, journal.resident_messages) = (64 << 10, 64);
        journal.cleanup_interval = Duration::from_secs(1);
        Self {
            machines,
            network,
            options,
            journal,
            confirms_early: false,
            clock: Clock::system(),
            broker_suffix: "",
        }
    }

    /// Starts the members that are not running.
    pub(crate) fn start_all(&mut self) {
        for index in 0..self.machines.len() {
            if self.machines[index].process.is_none() {
                self.start(index);
            }
        }
    }

    pub(crate) fn start(&mut self, index: usize) {
        let (machine, mut options) = (&mut self.machines[index], self.options.clone());
        options.name.clone_from(&machine.member.name);
        let node = Arc::new(
            Node::start(
                Arc::new(machine.files.clone()),
                self.journal.clone(),
                options,
            )
            .unwrap(),
        );
        let (stop, stopped) = oneshot::channel();
        let task = RUNTIME.spawn(serve(
            Arc::clone(&node),
            machine.member.name.clone() + self.broker_suffix,
            self.confirms_early,
            self.clock.clone(),
            stopped,
        ));
        machine.process = Some(Process { node, stop, task });
    }

    /// Starts a member without data, and waits until it has the first chunk of a snapshot. It
    /// receives no more until the network is healed.
    pub(crate) fn start_with_stalled_snapshot(&mut self, index: usize) {
        let (name, files) = (
            self.machines[index].member.name.clone(),
            self.machines[index].files.clone(),
        );
        self.network.0.lock().unwrap().stalled = Some((name, files.clone()));
        self.start(index);
        wait_until("a snapshot arrives", || has_partial_snapshot(&files));
    }

    pub(crate) fn crash(&mut self, index: usize, mode: CrashMode) {
        let machine = &mut self.machines[index];
        machine.files = machine.files.crash(mode);
        self.kill(index);
    }

    /// Ends a member's process without a handover.
    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(Process { node, stop, task }) = self.machines[index].process.take() {
            drop(stop);
            _ = RUNTIME.block_on(task).unwrap();
            drop(node);
        }
    }

    /// Stops a member as SIGTERM does.
    pub(crate) fn stop(&mut self, index: usize) {
        let Process { node, stop, task } = self.machines[index].process.take().unwrap();
        drop(stop);
        RUNTIME.block_on(task).unwrap().unwrap();
        RUNTIME.block_on(node.stop()).unwrap();
    }

    pub(crate) fn wipe(&mut self, index: usize) {
        self.crash(index, CrashMode::Process);
        self.machines[index].files = SimFileSystem::new();
    }

    pub(crate) fn directory(&self, index: usize) -> Directory {
        Directory {
            files: Arc::new(self.machines[index].files.clone()),
            root: DIRECTORY.into(),
        }
    }

    /// Starts two members where `clients` do not find them, sends some messages, and kills both.
    /// Returns the first message.
    pub(crate) fn send_at_risk(&mut self, clients: &mut Clients, pair: [usize; 2]) -> Id {
        self.broker_suffix = "-hidden";
        for index in pair {
            self.start(index);
        }
        let first = clients.send_at_risk(&self.broker_urls());
        wait_until("both have applied the messages", || {
            self.status(pair[0]).applied == self.status(pair[1]).applied
        });
        for index in pair {
            self.crash(index, CrashMode::Process);
        }
        self.broker_suffix = "";
        first
    }

    pub(crate) fn has_failed(&self, index: usize) -> bool {
        self.machines[index]
            .process
            .as_ref()
            .is_some_and(|process| process.task.is_finished())
    }

    /// Waits until a member stops by itself, and returns its error.
    pub(crate) fn failure(&mut self, index: usize) -> Error {
        wait_until("the member fails", || self.has_failed(index));
        RUNTIME
            .block_on(self.machines[index].process.take().unwrap().task)
            .unwrap()
            .unwrap_err()
    }

    /// Drops the requests of the member `index`, those to it, or both.
    pub(crate) fn cut(&self, index: usize, outgoing: bool, incoming: bool) {
        let (name, blocked) = (
            &self.machines[index].member.name,
            &mut self.network.0.lock().unwrap().blocked,
        );
        for other in self.machines.iter().map(|machine| &machine.member.name) {
            blocked.extend(outgoing.then(|| (name.clone(), other.clone())));
            blocked.extend(incoming.then(|| (other.clone(), name.clone())));
        }
    }

    /// Drops the requests between two members.
    pub(crate) fn separate(&self, first: usize, second: usize) {
        let [first, second] = [first, second].map(|index| self.machines[index].member.name.clone());
        self.network
            .0
            .lock()
            .unwrap()
            .blocked
            .extend([(first.clone(), second.clone()), (second, first)]);
    }

    pub(crate) fn status(&self, index: usize) -> ClusterStatus {
        self.machines[index]
            .process
            .as_ref()
            .map_or_default(|process| process.node.status())
    }

    pub(crate) fn broker_urls(&self) -> Vec<String> {
        self.machines
            .iter()
            .map(|machine| format!("vm://{}{}", machine.member.name, self.broker_suffix))
            .collect()
    }

    pub(crate) fn operator(&self) -> ClusterClient {
        ClusterClient::new(
            self.machines
                .iter()
                .map(|it| it.member.address.clone())
                .collect(),
            self.options.tls.clone(),
        )
    }

    /// Waits until all machines are voters with the same entries, and returns the leader.
    #[track_caller]
    pub(crate) fn settle(&mut self) -> usize {
        wait_for("the cluster has settled", || {
            if let Some(index) = (0..self.machines.len()).find(|index| self.has_failed(*index)) {
                panic!("member {index} has failed: {}", self.failure(index));
            }
            settled_leader(&Vec::from_iter(
                (0..self.machines.len()).map(|index| self.status(index)),
            ))
        })
    }

    /// Drains the queue, stops the cluster and checks the history.
    pub(crate) fn check(&mut self, clients: Clients) -> Vec<Violation> {
        let history = clients.finish();
        self.settle();
        (0..self.machines.len()).for_each(|index| self.crash(index, CrashMode::Process));
        let read = |machine: &Machine| {
            stored_messages(Arc::new(machine.files.clone()), Path::new(DIRECTORY))
        };
        history.check(&Vec::from_iter(self.machines.iter().map(read)))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (0..self.machines.len()).for_each(|index| println!("{:?}", self.status(index)));
        }
    }
}

impl Machine {
    pub(crate) fn new(name: &str) -> Self {
        let member = format!("{name}=127.0.0.1:{}", free_port()).parse().unwrap();
        Self {
            member,
            files: SimFileSystem::new(),
            process: None,
        }
    }

    /// Returns how often the member has set files aside on this disk.
    pub(crate) fn repairs(&self) -> usize {
        let number = |path: &Path| -> Option<usize> {
            path.to_str()?
                .strip_suffix("/reason.txt")?
                .rsplit_once("damaged-")?
                .1
                .parse()
                .ok()
        };
        self.files
            .paths()
            .iter()
            .filter_map(|path| number(path))
            .max()
            .unwrap_or(0)
    }
}

/// Runs a broker whenever the node leads.
async fn serve(
    node: Arc<Node>,
    name: String,
    confirms_early: bool,
    clock: Clock,
    mut stopped: oneshot::Receiver<()>,
) -> Result<(), Error> {
    // A delayed message would be overtaken, and a dead letter would look lost.
    let redelivery = RedeliveryPolicy::default()
        .with_maximum_redeliveries(None)
        .with_initial_delay(Duration::ZERO)
        .with_delay(Duration::ZERO);
    let config = BrokerConfig {
        redelivery,
        send_timeout: crate::workload::DEADLINE,
        ..BrokerConfig::default()
    };
    loop {
        let replicated = tokio::select! {
            store = node.lead() => Arc::new(store?),
            _ = &mut stopped => return Ok(()),
        };
        let mut store: Arc<dyn MessageStore> = replicated.clone();
        if confirms_early {
            store = Arc::new(EarlyConfirmation(store));
        }
        let broker = match Broker::start(&name, config.clone(), store, clock.clone()) {
            // The term has ended during startup.
            Err(_) if replicated.has_failed() => continue,
            started => started.unwrap(),
        };
        let is_stopped = tokio::select! {
            _ = broker.failed() => false,
            _ = &mut stopped => true,
        };
        tokio::task::spawn_blocking(move || broker.stop())
            .await
            .unwrap();
        if is_stopped {
            return Ok(());
        }
    }
}

/// A store that confirms each batch before a majority has it.
#[derive(Debug)]
struct EarlyConfirmation(Arc<dyn MessageStore>);

impl MessageStore for EarlyConfirmation {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        self.0.open(watcher).map(|opened| OpenedStore {
            can_load: false,
            attempts: None,
            dispatches: None,
            ..opened
        })
    }

    fn write(&self, batch: WriteBatch, completion: Completion) {
        self.0.write(batch, Completion::new(drop));
        completion.complete(Ok(()));
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        self.0.load(ids, completion);
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        self.0.scan(range, completion);
    }

    fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
