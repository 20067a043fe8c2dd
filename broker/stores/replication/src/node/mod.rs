//! A member of a cluster, and the thread that runs it.

mod access;
mod discovery;
mod follower;
mod health;
mod leader;
mod membership;
mod repair;
mod retention;
mod service;
mod succession;

use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use corriere_broker_journal::{JournalOptions, OpenError};
use corriere_broker_store::fs::FileSystem;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::error::{Error, Failure};
use crate::network::{Dialer, Peers, Report, Warnings};
use crate::status::View;
use crate::storage::{Raft, Storage};
use crate::types::Lineage;
use crate::{ClusterStatus, Options, ReplicatedStore};

/// How often a node checks its leadership, its log and the membership.
const TICK: Duration = Duration::from_millis(50);
/// The smallest `store_limit`, in segments. Two of them are the reserve.
const MIN_LIMIT_SEGMENTS: u64 = 4;

type StoreRequest = oneshot::Sender<ReplicatedStore>;

/// A member of a cluster. It runs on a thread of its own, so that a busy broker does not delay its
/// heartbeats.
///
/// The owner must keep calling [`Node::lead`], because the cluster may elect any member. Dropping
/// the node stops it without handing over leadership, and blocks until its files are closed. See
/// the [crate] for an example.
pub struct Node {
    /// The context of the current run. A repair starts a new run.
    context: Arc<Mutex<Arc<Context>>>,
    requests: mpsc::UnboundedSender<StoreRequest>,
    /// Set when the thread has closed the files.
    finished: Failure,
    thread: Option<JoinHandle<()>>,
}

/// The owner's requests, which outlast a run. Clones share them.
#[derive(Clone, Default)]
struct Signals {
    /// Asks the node to hand over leadership and stop.
    stop: watch::Sender<bool>,
    /// Setting it stops the node at once.
    abort: Failure,
}

/// How a run begins.
enum Start {
    First(service::Service),
    /// The previous run has found damage. The port stays closed meanwhile, so that the others elect
    /// a leader at once.
    Repair {
        reason: String,
    },
}

/// What the tasks of a node share during one run, which lasts as long as its files are open.
struct Context {
    options: Options,
    journal: JournalOptions,
    dialer: Dialer,
    warnings: Arc<Warnings>,
    /// Setting it ends the run.
    failure: Failure,
    signals: Signals,
    findings: Mutex<repair::Findings>,
    /// The storage and whether it held a broker's data, once it has been verified.
    storage: OnceLock<(Storage, bool)>,
    /// Set once the node belongs to a cluster.
    running: OnceLock<Running>,
    /// When a leader last reached this node.
    last_contact: Mutex<Option<Instant>>,
    /// Signals that a connection from a leader has ended.
    leader_disconnected: Notify,
}

struct Running {
    raft: Raft,
    storage: Storage,
    /// It changes only if the founder is lost before this node has received its data.
    cluster: Arc<Mutex<Lineage>>,
    election_timeout: Duration,
    /// Held during a change of the membership. It remembers the last repair that this node has
    /// permitted.
    changing: tokio::sync::Mutex<Option<membership::RepairPermit>>,
    verification: Mutex<Option<membership::Verification>>,
    acknowledged: Mutex<follower::Acknowledged>,
    health: Mutex<health::Health>,
}

impl Node {
    /// Binds the replication address and starts the node. In the background, the node verifies its
    /// data, and then founds or joins the cluster. If its data is damaged, now or later, it copies
    /// the leader's.
    ///
    /// `journal.store_limit` blocks new messages while this node leads, but does not limit the log.
    ///
    /// # Errors
    /// Fails if the options are invalid or the address cannot be bound. [`Node::lead`] reports
    /// later errors.
    pub fn start(
        files: Arc<dyn FileSystem>,
        journal: JournalOptions,
        options: Options,
    ) -> Result<Self, Error> {
        options.validate()?;
        let minimum = MIN_LIMIT_SEGMENTS.saturating_mul(journal.max_file_length);
        if let Some(limit) = journal.store_limit
            && limit < minimum
        {
            return Err(Error::Options(
                OpenError::LimitTooSmall { limit, minimum }.to_string(),
            ));
        }

        let service = service::Service::bind(&options)?;
        let context = Arc::new(Mutex::new(Context::new(
            options,
            journal,
            Signals::default(),
        )));
        let ((requests, mut receiver), finished) = (mpsc::unbounded_channel(), Failure::default());
        let shared = (Arc::clone(&context), finished.clone());
        let thread = thread::Builder::new()
            .name("replication".to_owned())
            .spawn(move || {
                let (current, finished) = shared;
                finished.set(run_and_repair(&current, &files, service, &mut receiver));
            });
        Ok(Self {
            context,
            requests,
            finished,
            thread: Some(thread.map_err(Error::io)?),
        })
    }

    fn context(&self) -> Arc<Context> {
        Arc::clone(&self.context.lock())
    }

    /// Waits until this node leads and its previous store has ended, and returns a store for a
    /// broker. The open transactions of the previous broker have been rolled back. Cancel safe.
    ///
    /// # Errors
    /// Returns the error that stopped the node.
    pub async fn lead(&self) -> Result<ReplicatedStore, Error> {
        loop {
            let (request, store) = oneshot::channel();
            if self.requests.send(request).is_err() {
                return Err(self.finished.wait().await);
            }
            tokio::select! {
                // A run that ends drops the request, but a repair may follow.
                result = store => if let Ok(store) = result {
                    return Ok(store);
                },
                error = self.finished.wait() => return Err(error),
            }
        }
    }

    /// Returns this node's view of the cluster.
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        self.context().status()
    }

    /// Hands leadership to the most up-to-date follower, and stops the node. Stop the broker first.
    /// The node stops even if the future is dropped after its first poll.
    ///
    /// # Errors
    /// Returns the error that stopped the node earlier, or that prevented it from closing its
    /// files.
    pub async fn stop(&self) -> Result<(), Error> {
        self.context().signals.stop.send_replace(true);
        match self.finished.wait().await {
            Error::Stopped => Ok(()),
            error => Err(error),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.context().signals.abort.set(Error::Stopped);
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            _ = thread.join();
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("name", &self.context().options.name)
            .finish_non_exhaustive()
    }
}

/// Runs the node, and runs it again whenever it finds damage. Returns the error that stopped it.
fn run_and_repair(
    current: &Mutex<Arc<Context>>,
    files: &Arc<dyn FileSystem>,
    service: service::Service,
    requests: &mut mpsc::UnboundedReceiver<StoreRequest>,
) -> Error {
    let mut start = Start::First(service);
    loop {
        let context = Arc::clone(&current.lock());
        let is_repair = matches!(start, Start::Repair { .. });
        let error = context.run_and_close(Arc::clone(files), start, requests);
        let has_repair_failed = is_repair && context.storage.get().is_none();
        match error {
            Error::Damaged { reason, .. } if !has_repair_failed => start = Start::Repair { reason },
            error => return error,
        }
        *current.lock() = Context::new(
            context.options.clone(),
            context.journal.clone(),
            context.signals.clone(),
        );
    }
}

impl Context {
    fn new(options: Options, journal: JournalOptions, signals: Signals) -> Arc<Self> {
        let dialer = Dialer::new(
            options.name.clone(),
            options.tls.clone(),
            options.link_faults.clone(),
        );
        Arc::new(Self {
            options,
            journal,
            dialer,
            warnings: Arc::default(),
            failure: Failure::default(),
            signals,
            findings: Mutex::default(),
            storage: OnceLock::new(),
            running: OnceLock::new(),
            last_contact: Mutex::default(),
            leader_disconnected: Notify::new(),
        })
    }

    /// Blocks until the run has ended, with all of its tasks, and the files are closed.
    fn run_and_close(
        self: &Arc<Self>,
        files: Arc<dyn FileSystem>,
        start: Start,
        requests: &mut mpsc::UnboundedReceiver<StoreRequest>,
    ) -> Error {
        let runtime = match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        {
            Ok(runtime) => runtime,
            Err(error) => return Error::io(error),
        };
        let run = || runtime.block_on(Box::pin(self.run_until_stopped(files, start, requests)));
        let error = corriere_core::panic::catch_panic_sync(run).unwrap_or_else(|panic| {
            Error::Io(format!("replication panicked (this is a bug): {panic}"))
        });
        drop(runtime);
        let closed = match self.storage.get() {
            // A broker with data can only found a cluster, so no other member relies on its id yet.
            Some((storage, true)) if storage.log.state().cluster.is_none() => {
                storage.close_and_remove_log()
            }
            Some((storage, _)) => storage.close(),
            None => Ok(()),
        };
        if error == Error::Stopped {
            closed.err().unwrap_or(error)
        } else {
            error
        }
    }

    async fn run_until_stopped(
        self: &Arc<Self>,
        files: Arc<dyn FileSystem>,
        start: Start,
        requests: &mut mpsc::UnboundedReceiver<StoreRequest>,
    ) -> Error {
        let stopped = async {
            _ = self
                .signals
                .stop
                .subscribe()
                .wait_for(|is_set| *is_set)
                .await;
            if let Some(running) = self.running.get() {
                running.raft.runtime_config().elect(false);
                if running.view().has_majority()
                    && let Err(reason) = membership::transfer(self, running, None).await
                {
                    tracing::info!("stopping without handing over leadership: {reason}");
                }
            }
        };
        tokio::select! {
            // Raft's errors are vaguer than the failures that cause them.
            biased;
            error = self.failure.wait() => error,
            error = self.signals.abort.wait() => error,
            () = stopped => Error::Stopped,
            never = repair::count_set_aside(self, Arc::clone(&files)) => match never {},
            Err(error) = Box::pin(self.run(files, start, requests)) => error,
        }
    }

    async fn run(
        self: &Arc<Self>,
        files: Arc<dyn FileSystem>,
        start: Start,
        requests: &mut mpsc::UnboundedReceiver<StoreRequest>,
    ) -> Result<Infallible, Error> {
        let service = match start {
            Start::First(service) => service,
            Start::Repair { reason } => {
                Box::pin(repair::set_files_aside(self, Arc::clone(&files), reason)).await?;
                service::Service::bind(&self.options)?
            }
        };
        let storage = Storage::open(files, self.journal.clone(), &self.failure).await?;
        if !storage.has_cluster_data() || self.options.members.len() == 1 {
            storage.require_intact()?;
        } else if let Some(reason) = storage.damage() {
            tracing::error!(
                reason,
                "the data in {} is damaged",
                self.journal.directory.display()
            );
        }
        let contents = storage.machine.recovered().await?;
        let has_data = !contents.queues.is_empty()
            || !contents.subscriptions.is_empty()
            || !contents.facts.is_empty()
            || !contents.prepared.is_empty();
        drop(contents);
        storage.claim(&self.options.name).await?;
        self.storage.get_or_init(|| (storage.clone(), has_data));
        service.spawn(Arc::clone(self))?;

        let (cluster, is_founder) = discovery::find_cluster(self, &storage, has_data).await?;
        let cluster = Arc::new(Mutex::new(cluster));
        let (election_timeout, Storage { log, machine }) =
            (self.options.election_timeout, storage.clone());
        let (dialer, warnings) = (self.dialer.clone(), Arc::clone(&self.warnings));
        let restraint = Arc::default();
        let progress = Arc::default();
        let peers = Peers {
            storage: storage.clone(),
            dialer,
            cluster: Arc::clone(&cluster),
            timeout: 5 * election_timeout,
            election_timeout,
            progress: Arc::clone(&progress),
            warnings,
            restraint: Arc::clone(&restraint),
            exports: Arc::default(),
            refusals: Arc::default(),
            voting: Arc::default(),
        };
        let config = Arc::new(raft_config(election_timeout)?);
        let raft = Raft::new(log.state().id, config, peers, log, machine)
            .await
            .map_err(Error::io)?;
        let changing = tokio::sync::Mutex::default();
        let running = self.running.get_or_init(|| Running {
            raft,
            storage,
            cluster,
            election_timeout,
            changing,
            verification: Mutex::default(),
            acknowledged: Mutex::default(),
            health: Mutex::default(),
        });
        tracing::info!(
            "member `{}` of cluster {:016x} is running",
            self.options.name,
            running.cluster().id
        );
        tokio::select! {
            result = leader::serve(self, running, requests) => result,
            never = health::watch(self, running, &progress, &restraint) => match never {},
            result = discovery::watch_peers(self, running, is_founder) => result,
            result = succession::watch_leader(self, running) => result,
            result = membership::promote_learners(self, running) => result,
            result = Box::pin(repair::watch_damage(self, running)) => result,
            never = Box::pin(repair::collect_findings(self, running)) => match never {},
            result = retention::purge_log(running, self.options.retained_log_bytes) => result,
        }
    }

    fn status(&self) -> ClusterStatus {
        let mut status = match self.running.get() {
            Some(running) => health::status(self, running),
            None => ClusterStatus {
                node: self.options.name.clone(),
                ..ClusterStatus::default()
            },
        };
        repair::add_findings(self, &mut status);
        status
    }

    /// Returns whether this node leads with a majority, or has heard from a leader recently.
    fn knows_leader(&self, view: &View) -> bool {
        view.has_majority()
            || self
                .last_contact
                .lock()
                .is_some_and(|time| time.elapsed() < view.election_timeout)
    }

    fn report(&self) -> Option<Report> {
        let (storage, has_data) = self.storage.get()?;
        let (state, view) = (storage.log.state(), self.running.get().map(Running::view));
        let mut report = Report {
            id: state.id,
            cluster: state.cluster,
            has_data: *has_data,
            has_cluster_data: storage.has_cluster_data(),
            is_running: view.is_some(),
            ids: Vec::new(),
            acknowledged: storage.machine.summary().acknowledged,
            history: storage.machine.summary().history,
            leader: None,
            status: self.status(),
        };
        if let Some(view) = view {
            let membership = &view.metrics.membership_config;
            report.ids = membership.nodes().map(|(id, _)| *id).collect();
            if self.knows_leader(&view) {
                report.leader = view
                    .metrics
                    .current_leader
                    .and_then(|id| membership.get_node(&id).cloned());
            }
        }
        Some(report)
    }
}

impl Running {
    fn cluster(&self) -> Lineage {
        self.cluster.lock().clone()
    }

    fn view(&self) -> View {
        View {
            metrics: self.raft.metrics().borrow_watched().clone(),
            election_timeout: self.election_timeout,
        }
    }
}

fn raft_config(election_timeout: Duration) -> Result<Config, Error> {
    let millis = election_timeout.as_millis() as u64;
    // A follower waits for `election_timeout_max`, the leader's lease, and then for a random time
    // in the range.
    let config = Config {
        election_timeout_min: millis / 2,
        election_timeout_max: millis,
        heartbeat_interval: millis / 4,
        enable_pre_vote: Some(true),
        // The journal of a restarted leader may lack entries that it had applied.
        enable_leader_restore: Some(false),
        // A leader whose answers are lost must fall silent, or its followers would never hold an
        // election.
        quorum_loss_probe_interval: Some(3 * millis),
        // Raft would otherwise stop the leader because of a follower's faulty disk.
        allow_log_reversion: Some(true),
        // The log is purged by size instead.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| Error::Options(error.to_string()))
}
