//! A node's data directory.
//!
//! The directory is an ordinary journal, which holds the messages and is not fsynced for each entry. The Raft log
//! is a second journal in `replication/log`.

mod journal;
mod log;
mod machine;
pub(crate) mod registers;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use corriere_broker::fs::FileSystem;
use corriere_broker::journal::JournalOptions;
use corriere_broker::journal::replica::REPLICATION_DIRECTORY;
use corriere_broker::store::MessageStore;
use futures_util::TryStreamExt;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{LogIdOptionExt, RaftLogReader, StorageHelper};

pub(crate) use self::journal::blocking;
pub(crate) use self::log::Log;
pub(crate) use self::machine::{Machine, SnapshotData};
pub(crate) use self::snapshot::{Chunk, Incoming};
use crate::Member;
use crate::error::{Error, Failure};
use crate::types::{LeaderId, Lineage, LogId, Membership, NodeId, Vote, random_id};

#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) log: Log,
    pub(crate) machine: Machine,
}

impl Storage {
    /// Opens and verifies both journals, and checks that they belong together.
    pub(crate) async fn open(
        files: Arc<dyn FileSystem>,
        mut options: JournalOptions,
        failure: &Failure,
    ) -> Result<Self, Error> {
        let directory = options.directory.clone();
        let mut log_options = options.clone();
        log_options.directory = directory.join(REPLICATION_DIRECTORY).join("log");
        (log_options.sync_on_write, options.sync_on_write) = (true, false);
        let arguments = (Arc::clone(&files), directory.clone(), failure.clone());
        let log = blocking(move || {
            let (files, directory, failure) = arguments;
            // The log must not appear in the directory of a running broker, which could then not restart.
            if files.lock_directory(&directory).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            {
                return Err(Error::Io(format!("{} is in use by another process", directory.display())));
            }
            journal::open(&files, log_options, &directory, &failure)
        });
        let log = Log::recover(log.await?, &directory).await?;
        let storage = Self { log, machine: Machine::open(files, options, failure.clone()).await? };
        storage.finish_founding().await.map_err(Error::io)?;

        let (state, cluster) = (storage.log.state(), storage.machine.cluster().await);
        if cluster.is_some() && cluster != state.cluster.map(|it| it.id) {
            return Err(Error::damaged(&directory, "the replication log is missing or from another cluster"));
        }
        if storage.machine.meta().await.last_log_id < state.purged {
            return Err(Error::damaged(
                &directory,
                "the message store is missing or older than the replication log",
            ));
        }
        Ok(storage)
    }

    /// Returns the number of entries that this node has, in its log or applied.
    pub(crate) async fn entry_count(&self) -> io::Result<u64> {
        let logged = self.log.clone().get_log_state().await?.last_log_id;
        Ok(logged.next_index().max(self.machine.meta().await.last_log_id.next_index()))
    }

    /// Returns whether this node has founded a cluster or has received a snapshot. Until then, it has no entries.
    pub(crate) fn has_cluster_data(&self) -> bool {
        self.log.state().founding.is_some() || self.machine.summary().cluster.is_some()
    }

    /// Moves this node to `cluster`, unless it has or is receiving the data of its present one. Returns whether it
    /// has moved.
    pub(crate) async fn move_to(&self, cluster: &Lineage) -> io::Result<bool> {
        let Ok(_no_snapshot) = self.machine.receive().await else { return Ok(false) };
        if self.machine.cluster().await.is_some() {
            return Ok(false);
        }
        self.log.update(|state| state.cluster = Some(cluster.clone())).await?;
        Ok(true)
    }

    /// Gives a new directory to the member `name`, or checks that the directory is that member's.
    pub(crate) async fn claim(&self, name: &str) -> Result<(), Error> {
        let owner = self.log.state().name;
        if owner.is_empty() {
            let claimed = self.log.update(|state| (state.name, state.id) = (name.to_owned(), random_id()));
            return claimed.await.map_err(Error::io);
        }
        if owner != name {
            let directory = self.machine.options().directory.display();
            return Err(Error::Options(format!("{directory} belongs to member `{owner}`, not to `{name}`")));
        }
        Ok(())
    }

    /// Makes this node's messages the initial state of a new cluster. The state is not in the log, so every other
    /// member starts with a snapshot.
    pub(crate) async fn found(
        &self,
        voters: BTreeSet<NodeId>,
        nodes: BTreeMap<NodeId, Member>,
    ) -> io::Result<()> {
        let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let begun = self.log.update(|state| {
            let previous = state.cluster.take();
            let predecessors = previous.map(|it| [it.predecessors, vec![it.id]].concat()).unwrap_or_default();
            state.cluster = Some(Lineage { id: random_id(), predecessors });
            state.founding = Some(membership);
        });
        begun.await?;
        self.finish_founding().await
    }

    /// Completes [`Storage::found`]. It can be repeated after a crash at any point.
    async fn finish_founding(&self) -> io::Result<()> {
        let (Self { mut log, mut machine }, state) = (self.clone(), self.log.state());
        let (Some(membership), Some(cluster)) = (state.founding, state.cluster) else { return Ok(()) };
        if machine.cluster().await != Some(cluster.id) {
            // The old leader may have confirmed entries without telling this node that they are committed.
            let unapplied = machine.meta().await.last_log_id.next_index()..;
            let entries = log.entries_stream(unapplied).await.map_ok(|entry| (entry, None));
            machine.apply(Box::pin(entries)).await?;
            let last = log.get_log_state().await?.last_log_id.max(machine.meta().await.last_log_id);
            let term = last.map(|it| it.leader_id.term).max(state.vote.map(|it| it.leader_id.term));
            let leader = LeaderId { term: term.unwrap_or(0) + 1, node_id: state.id };
            machine.found(cluster.id, LogId::new(leader, last.next_index()), membership).await?;
        }
        let first =
            machine.meta().await.last_log_id.ok_or_else(|| io::Error::other("no entry is applied"))?;
        log.purge(first).await?;
        let vote = Vote::new(first.leader_id.term, state.id);
        log.update(|state| (state.vote, state.founding) = (Some(vote), None)).await
    }

    /// Closes both journals. This method blocks.
    pub(crate) fn close(&self) -> Result<(), Error> {
        self.machine.journal().close().and(self.log.close()).map_err(Error::io)
    }
}

/// Makes a stopped member the only voter of a new cluster, and returns the names of the other former members. They
/// stay in the membership as learners, and join once their directories have been removed.
///
/// The member keeps every entry in its log. Entries that only other members had are lost. The former cluster must
/// not be running.
///
/// # Errors
/// Fails if the directory is in use, is damaged, or has never received the data of a cluster.
pub async fn promote(files: Arc<dyn FileSystem>, options: JournalOptions) -> Result<Vec<String>, Error> {
    let directory = options.directory.clone();
    let no_member = || Error::Options(format!("{} does not hold the data of a cluster", directory.display()));
    if files.list(&directory.join(REPLICATION_DIRECTORY)).is_err() {
        return Err(no_member());
    }
    let storage = Storage::open(files, options, &Failure::default()).await?;
    let (Storage { mut log, mut machine }, state) = (storage.clone(), storage.log.state());
    let stored = StorageHelper::new(&mut log, &mut machine).get_membership().await.map_err(Error::io)?;
    let mut others: BTreeMap<_, _> =
        stored.effective().nodes().map(|(_, it)| (it.name.clone(), it.clone())).collect();
    let this = others.remove(&state.name).ok_or_else(no_member)?;
    let names = others.keys().cloned().collect();
    let nodes = others.into_values().map(|member| (random_id(), member)).chain([(state.id, this)]).collect();
    storage.found([state.id].into(), nodes).await.map_err(Error::io)?;
    blocking(move || storage.close()).await.map(|()| names)
}
