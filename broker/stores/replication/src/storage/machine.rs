//! The Raft state machine: the journal that holds the broker's messages.
//!
//! The machine keeps its own state in facts, so that the state is atomic with the messages and is
//! part of every snapshot.
//!
//! Damage can *break* the journal, as when an entry removes a message whose index page is
//! unreadable. The cluster may still need this node's vote, and its log is sound. The machine
//! therefore keeps applying entries to its state in memory. The log keeps them until the repair,
//! because no snapshot is ever built again.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{MessageStore, Recovered, StoreOperation};
use futures_util::{Stream, TryStreamExt};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::journal::{self, blocking, offload};
use super::registers;
use super::snapshot::{self, Incoming, Outgoing};
use super::state::{Header, State, Summary};
use crate::error::{Error, Failure};
use crate::types::{LogId, Membership, SnapshotMeta, StoredMembership, Types, entry_bytes};

/// The size of the entries that are applied in one batch, in bytes, unless a single entry is
/// larger.
const BATCH_BYTES: u64 = 2 << 20;
/// How long after failing a request the journal may report why it has failed.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

type Snapshot = openraft::type_config::alias::SnapshotOf<Types, SnapshotData>;

/// A handle to the state machine. Clones share the machine.
#[derive(Clone)]
pub(crate) struct Machine(Arc<Shared>);

struct Shared {
    files: Arc<dyn FileSystem>,
    options: JournalOptions,
    failures: Failures,
    /// Replaced when a snapshot is installed.
    journal: Mutex<Arc<JournalStore>>,
    /// Held while the journal changes, so that the two agree.
    state: Arc<tokio::sync::Mutex<State>>,
    summary: Mutex<Summary>,
    /// The first failure to read from `journal`, which the scrubber may take hours to reach.
    unreadable: Mutex<Option<String>>,
    /// Held by the snapshot that is being received.
    incoming: Arc<tokio::sync::Mutex<()>>,
}

/// Where a failure of the journal goes.
#[derive(Clone)]
struct Failures {
    /// Ends the node's run.
    fatal: Failure,
    breakage: Failure,
}

impl Failures {
    fn set(&self, error: Error) {
        match error {
            Error::Damaged { .. } => self.breakage.set(error),
            _ => self.fatal.set(error),
        }
    }
}

/// The contents of a snapshot.
pub(crate) enum SnapshotData {
    /// The live journal. It is exported only when a member needs it, so the copy may be newer than
    /// the snapshot.
    Live(Machine),
    Received(Incoming),
}

impl Machine {
    /// Opens the journal and reads every message, so that the node knows its [damage](Self::damage)
    /// from the start.
    pub(super) async fn open(
        files: Arc<dyn FileSystem>,
        options: JournalOptions,
        failure: Failure,
    ) -> Result<Self, Error> {
        let failures = Failures {
            fatal: failure,
            breakage: Failure::default(),
        };
        let arguments = (Arc::clone(&files), options.clone(), failures.clone());
        let journal = blocking(move || {
            let (files, options, failures) = arguments;
            snapshot::replacement(&*files, &options.directory)
                .resume()
                .map_err(Error::io)?;
            journal::open(&files, options.clone(), &options.directory, move |error| {
                failures.set(error);
            })
        });
        let journal = journal.await?;
        let (state, unreadable) = State::verify(&journal, &options.directory).await?;
        if unreadable.is_some() {
            journal.scrub_now();
        }

        let (summary, state) = (
            Mutex::new(state.summary()),
            Arc::new(tokio::sync::Mutex::new(state)),
        );
        let journal = Mutex::new(Arc::new(journal));
        Ok(Self(Arc::new(Shared {
            files,
            options,
            failures,
            journal,
            state,
            summary,
            unreadable: Mutex::new(unreadable),
            incoming: Arc::default(),
        })))
    }

    pub(crate) fn journal(&self) -> Arc<JournalStore> {
        Arc::clone(&self.0.journal.lock())
    }

    /// Returns the error that has broken the journal. A broker must then no longer read from it.
    pub(crate) fn breakage(&self) -> Option<Error> {
        self.0.failures.breakage.get()
    }

    /// Waits until the journal is broken.
    pub(crate) async fn broken(&self) {
        self.0.failures.breakage.wait().await;
    }

    /// Returns the journal's `error`, unless its cause is that the journal is broken.
    async fn tolerate_breakage(&self, error: io::Error) -> io::Result<()> {
        timeout(CAUSE_TIMEOUT, self.broken())
            .await
            .map_err(|_| error)
    }

    /// Describes the damage that scrubbing, a read or a write has found.
    pub(crate) fn damage(&self) -> Option<String> {
        if let Some(Error::Damaged { reason, .. }) = self.breakage() {
            return Some(reason);
        }
        let scrubbed = self
            .journal()
            .scrub_status()
            .and_then(|it| it.describe_damage());
        scrubbed.or_else(|| self.0.unreadable.lock().clone())
    }

    /// Records that a read has failed. Scrubbing then finds out which destinations are affected.
    pub(crate) fn report_damage(&self, reason: String) {
        let mut unreadable = self.0.unreadable.lock();
        if unreadable.is_none() {
            tracing::error!(
                reason,
                "cannot read from {}",
                self.0.options.directory.display()
            );
            *unreadable = Some(reason);
            drop(unreadable);
            self.journal().scrub_now();
        }
    }

    pub(crate) fn files(&self) -> &dyn FileSystem {
        &*self.0.files
    }

    pub(crate) fn options(&self) -> &JournalOptions {
        &self.0.options
    }

    pub(crate) fn summary(&self) -> Summary {
        self.0.summary.lock().clone()
    }

    pub(super) async fn cluster(&self) -> Option<u64> {
        self.0.state.lock().await.header.cluster
    }

    pub(super) async fn meta(&self) -> SnapshotMeta {
        self.0.state.lock().await.meta()
    }

    /// Returns the operations and register values with which a new leader ends the work of the
    /// previous broker. The caller must have applied all earlier entries.
    pub(crate) async fn recovery(&self) -> Result<(Vec<StoreOperation>, Vec<(u64, u64)>), Error> {
        let (state, journal) = (self.0.state.lock().await, self.journal());
        let in_flight = registers::in_flight(&state.registers);
        let operations = blocking(move || journal.recovery_operations(in_flight)).await;
        let operations =
            operations.map_err(|error| Error::from_store(&self.0.options.directory, &error))?;
        let used = state
            .registers
            .range(..registers::FIRST_MEMBER)
            .filter(|(_, value)| **value != 0);
        Ok((operations, used.map(|(number, _)| (*number, 0)).collect()))
    }

    /// Returns what a broker recovers from the journal.
    pub(crate) async fn recovered(&self) -> Result<Recovered, Error> {
        let (_state, journal) = (self.0.state.lock().await, self.journal());
        let contents = blocking(move || journal.contents()).await;
        let mut contents =
            contents.map_err(|error| Error::from_store(&self.0.options.directory, &error))?;
        contents.facts.retain(|it| !it.is_replica_state());
        Ok(contents)
    }

    /// Durably makes the journal's contents the state of a new cluster, as of the entry `log_id`.
    pub(super) async fn found(
        &self,
        cluster: u64,
        log_id: LogId,
        membership: Membership,
    ) -> io::Result<()> {
        let mut state = self.0.state.lock().await;
        let membership = StoredMembership::new(Some(log_id), membership);
        state.header = Header {
            cluster: Some(cluster),
            leader: Some(log_id.leader_id),
            membership,
        };
        state.index = log_id.index;
        state.history.push(log_id, cluster);
        let mut operations = vec![state.header_operation()?];
        state.mark(&mut operations);
        operations.extend(state.position_operations());
        *self.0.summary.lock() = state.summary();
        journal::write(&self.journal(), operations).await?;
        self.checkpoint().await
    }

    /// Pins the current state for a member that needs it.
    pub(crate) async fn export(&self) -> io::Result<(SnapshotMeta, Outgoing)> {
        // This checkpoint leaves little to do for the one that delays new entries.
        self.checkpoint().await?;
        let (state, journal) = (self.0.state.lock().await, self.journal());
        let export = blocking(move || journal.export())
            .await
            .map_err(io::Error::other)?;
        Ok((
            state.meta(),
            Outgoing::new(Arc::clone(&self.0.files), export),
        ))
    }

    /// Starts to receive a snapshot.
    pub(crate) async fn receive(&self) -> io::Result<Incoming> {
        let turn = Arc::clone(&self.0.incoming).try_lock_owned();
        let turn = turn.map_err(|_| io::Error::other("another snapshot is being received"))?;
        let (files, options) = (Arc::clone(&self.0.files), self.0.options.clone());
        blocking(move || Incoming::new(files, options, turn)).await
    }

    /// Removes what a failed snapshot has left, which would otherwise keep the disk full.
    pub(crate) async fn discard_incoming(&self) {
        if let Err(error) = self.receive().await {
            tracing::debug!(%error, "cannot remove a failed snapshot");
        }
    }

    async fn checkpoint(&self) -> io::Result<()> {
        let journal = self.journal();
        blocking(move || journal.checkpoint())
            .await
            .map_err(io::Error::other)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.meta().await;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut next = entries.try_next().await?;
        while next.is_some() {
            let mut state = Arc::clone(&self.0.state).lock_owned().await;
            let (mut batch, mut responders, mut bytes) = (Vec::new(), Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some((entry, responder)) = next.take()
            {
                bytes += entry_bytes(&entry);
                batch.push(entry);
                responders.extend(responder);
                next = entries.try_next().await?;
            }
            let journal = self.journal();
            let submitted = offload(bytes, move || {
                let mut operations = Vec::new();
                for entry in batch {
                    state.apply(entry, &mut operations)?;
                }
                // With these operations in it, the batch is neither staged nor allowed to overtake.
                operations.extend(state.position_operations());
                io::Result::Ok((state, journal::write(&journal, operations)))
            });
            let (state, written) = submitted.await?;
            if let Err(error) = written.await {
                self.tolerate_breakage(error).await?;
            }
            *self.0.summary.lock() = state.summary();
            for responder in responders {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let incoming = match snapshot {
            SnapshotData::Received(incoming) => incoming,
            SnapshotData::Live(source) => {
                let ((_, mut outgoing), incoming) = (source.export().await?, self.receive().await?);
                while let Some(chunk) = outgoing.next_chunk().await? {
                    incoming.write(chunk).await?;
                }
                incoming.verify(meta).await.map_err(io::Error::other)?;
                incoming
            }
        };
        let (mut state, shared) = (self.0.state.lock().await, Arc::clone(&self.0));
        let installed = blocking(move || {
            let Shared {
                files,
                options,
                failures,
                ..
            } = &*shared;
            let old = Arc::clone(&shared.journal.lock());
            old.close().map_err(io::Error::other)?;
            incoming.install()?;
            let failures = failures.clone();
            let opened = journal::open(files, options.clone(), &options.directory, move |error| {
                failures.set(error);
            });
            let journal = Arc::new(opened.map_err(io::Error::other)?);
            *shared.journal.lock() = Arc::clone(&journal);
            *shared.unreadable.lock() = None;
            State::read(&journal.contents().map_err(io::Error::other)?)
        });
        *state = installed.await?;
        *self.0.summary.lock() = state.summary();
        tracing::info!("installed a snapshot of the leader's store");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let meta = self.meta().await;
        Ok(meta.last_log_id.is_some().then(|| Snapshot {
            meta,
            snapshot: SnapshotData::Live(self.clone()),
        }))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = SnapshotData;

    /// Makes the applied entries durable in the journal, so that the log can be purged.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.meta().await;
        if let Err(error) = self.checkpoint().await {
            self.tolerate_breakage(error).await?;
            // An error would stop Raft, and a snapshot would let it purge entries that the journal
            // lacks.
            return pending().await;
        }
        Ok(Snapshot {
            meta,
            snapshot: SnapshotData::Live(self.clone()),
        })
    }
}
