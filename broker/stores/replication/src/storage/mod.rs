//! A node's data directory.
//!
//! The directory is an ordinary journal, which holds the messages and is not fsynced for each
//! entry. The Raft log is a second journal in `replication/log`.

pub(crate) mod damaged;
mod history;
mod journal;
mod log;
mod machine;
pub(crate) mod registers;
mod snapshot;
mod space;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corriere_broker_journal::JournalOptions;
use corriere_broker_journal::replica::{
    JOURNAL_DIRECTORY, REPLICATION_DIRECTORY, check_format, store_directories,
};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::FileSystem;
use futures_util::TryStreamExt;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{LogIdOptionExt, RaftLogReader, StorageHelper};

pub(crate) use self::history::{Fingerprint, History};
pub(crate) use self::journal::{blocking, offload};
pub(crate) use self::log::Log;
use self::log::NodeState;
pub(crate) use self::machine::{Machine, SnapshotData};
pub(crate) use self::snapshot::{Chunk, Incoming};
pub(crate) use self::space::free_bytes;
pub(crate) use self::state::in_flight;
use crate::Member;
use crate::error::{Error, Failure};
use crate::types::{LeaderId, Lineage, LogId, Membership, NodeId, Types, Vote, random_id};

pub(crate) type Raft = openraft::Raft<Types, Machine>;

#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) log: Log,
    pub(crate) machine: Machine,
}

impl Storage {
    /// Opens and verifies both journals, and checks that they belong together.
    pub(crate) async fn open(
        files: Arc<dyn FileSystem>,
        options: JournalOptions,
        failure: &Failure,
    ) -> Result<Self, Error> {
        let storage = Self::open_journals(files, options, failure).await?;
        storage.check_version()?;
        storage.check().await?;
        storage.check_log_length()?;
        Ok(storage)
    }

    async fn open_journals(
        files: Arc<dyn FileSystem>,
        mut options: JournalOptions,
        failure: &Failure,
    ) -> Result<Self, Error> {
        let directory = options.directory.clone();
        let mut log_options = options.clone();
        log_options.directory = log_directory(&directory);
        (log_options.sync_on_write, options.sync_on_write) = (true, false);
        let arguments = (Arc::clone(&files), directory.clone(), failure.clone());
        let log = blocking(move || {
            let (files, directory, failure) = arguments;
            check_format(&*files, &directory).map_err(Error::io)?;
            // The log must not appear in the directory of a running broker, which could then not
            // restart.
            if files
                .lock_directory(&directory)
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            {
                return Err(Error::Io(format!(
                    "{} is in use by another process",
                    directory.display()
                )));
            }
            damaged::resume(&*files, &directory)?;
            journal::open(&files, log_options, &directory, move |error| {
                failure.set(error);
            })
        });
        let log = Log::recover(log.await?, &directory, failure.clone()).await?;
        let storage = Self {
            log,
            machine: Machine::open(files, options, failure.clone()).await?,
        };
        storage.finish_founding().await.map_err(Error::io)?;
        Ok(storage)
    }

    /// Refuses entries that were applied without a hash, because intact members would contradict
    /// each other.
    fn check_version(&self) -> Result<(), Error> {
        let summary = self.machine.summary();
        if summary.applied.is_some() && summary.history.recent.is_empty() {
            return Err(Error::Options(format!(
                "{} was written with version 1 of the replication protocol; run `corriere cluster promote` on the \
                 member that led last, and start the others with empty directories",
                self.machine.options().directory.display()
            )));
        }
        Ok(())
    }

    async fn check(&self) -> Result<(), Error> {
        let directory = &self.machine.options().directory;
        let (state, cluster) = (self.log.state(), self.machine.cluster().await);
        if cluster.is_some() && cluster != state.cluster.map(|it| it.id) {
            return Err(Error::damaged(
                directory,
                "the replication log is missing or from another cluster",
            ));
        }
        if self.machine.meta().await.last_log_id < state.purged {
            return Err(Error::damaged(
                directory,
                "the message store is missing or older than the replication log",
            ));
        }
        Ok(())
    }

    /// Fails if the message store proves that the log has lost entries.
    ///
    /// An applied entry is no proof, because it may be applied before this node has fsynced it. But
    /// the entries also record what this node has acknowledged, which it does only after an fsync.
    fn check_log_length(&self) -> Result<(), Error> {
        let (register, count) = (
            registers::of_member(self.log.state().id),
            self.log.last().next_index(),
        );
        let acknowledged = self
            .machine
            .summary()
            .acknowledged
            .get(&register)
            .copied()
            .unwrap_or(0);
        if count < acknowledged {
            let reason = format!(
                "the replication log ends after {count} entries, but this member had fsynced {acknowledged}"
            );
            return Err(Error::damaged(&self.machine.options().directory, reason));
        }
        Ok(())
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let summary = self.machine.summary();
        Fingerprint {
            unapplied: self.log.last_of_each_leader(summary.applied.next_index()),
            history: summary.history,
        }
    }

    /// Returns whether another member contradicts an entry that this node has applied.
    pub(crate) fn is_contradicted_by(&self, other: &Fingerprint) -> bool {
        let summary = self.machine.summary();
        let Some(applied) = summary.applied else {
            return false;
        };
        let last = self.log.last().map_or(applied, |last| last.max(applied));
        summary.history.contradicts(&other.history) || other.would_overwrite(applied, last)
    }

    /// Describes the known damage in either journal.
    pub(crate) fn damage(&self) -> Option<String> {
        self.machine.damage().or_else(|| self.log.damage())
    }

    /// Fails if there is known damage. Call it where this node's data is the only copy.
    pub(crate) fn require_intact(&self) -> Result<(), Error> {
        match self.damage() {
            Some(reason) => Err(Error::damaged(&self.machine.options().directory, reason)),
            None => Ok(()),
        }
    }

    /// Returns the number of entries that this node has, in its log or applied.
    pub(crate) async fn entry_count(&self) -> io::Result<u64> {
        let logged = self.log.clone().get_log_state().await?.last_log_id;
        Ok(logged
            .next_index()
            .max(self.machine.meta().await.last_log_id.next_index()))
    }

    /// Returns whether this node has founded a cluster or has received a snapshot. Until then, it
    /// has no entries.
    pub(crate) fn has_cluster_data(&self) -> bool {
        self.log.state().founding.is_some() || self.machine.summary().cluster.is_some()
    }

    /// Moves this node to `cluster`, unless it has or is receiving the data of its present one.
    /// Returns whether it has moved.
    pub(crate) async fn move_to(&self, cluster: &Lineage) -> io::Result<bool> {
        let Ok(_no_snapshot) = self.machine.receive().await else {
            return Ok(false);
        };
        if self.machine.cluster().await.is_some() {
            return Ok(false);
        }
        self.log
            .update(|state| state.cluster = Some(cluster.clone()))
            .await?;
        Ok(true)
    }

    /// Gives a new directory to the member `name`, or checks that the directory is that member's.
    pub(crate) async fn claim(&self, name: &str) -> Result<(), Error> {
        let NodeState {
            name: owner,
            cluster,
            ..
        } = self.log.state();
        if owner.is_empty() && cluster.is_some() {
            // The promotion of a repaired store has been waiting for the name. A crash only makes
            // it repeat.
            self.promote(name).await?;
            return self
                .log
                .update(|state| name.clone_into(&mut state.name))
                .await
                .map_err(Error::io);
        }

        if owner.is_empty() {
            let claimed = self
                .log
                .update(|state| (state.name, state.id) = (name.to_owned(), random_id()));
            return claimed.await.map_err(Error::io);
        }

        if owner != name {
            let directory = self.machine.options().directory.display();
            return Err(Error::Options(format!(
                "{directory} belongs to member `{owner}`, not to `{name}`"
            )));
        }
        Ok(())
    }

    /// Makes this node's messages the initial state of a new cluster. The state is not in the log,
    /// so every other member starts with a snapshot.
    pub(crate) async fn found(
        &self,
        voters: BTreeSet<NodeId>,
        nodes: BTreeMap<NodeId, Member>,
    ) -> io::Result<()> {
        let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let begun = self.log.update(|state| {
            let previous = state.cluster.take();
            let predecessors =
                previous.map_or_default(|it| [it.predecessors, vec![it.id]].concat());
            state.cluster = Some(Lineage {
                id: random_id(),
                predecessors,
            });
            state.founding = Some(membership);
        });
        begun.await?;
        self.finish_founding().await
    }

    /// Returns the members of the newest membership by name.
    async fn members(&self) -> Result<BTreeMap<String, Member>, Error> {
        let Self {
            mut log,
            mut machine,
        } = self.clone();
        let stored = StorageHelper::new(&mut log, &mut machine)
            .get_membership()
            .await
            .map_err(Error::io)?;
        Ok(stored
            .effective()
            .nodes()
            .map(|(_, it)| (it.name.clone(), it.clone()))
            .collect())
    }

    /// Founds a cluster whose only voter is this node, as the member `name`. Returns the names of
    /// the others.
    async fn promote(&self, name: &str) -> Result<Vec<String>, Error> {
        let (mut others, id) = (self.members().await?, self.log.state().id);
        let Some(this) = others.remove(name) else {
            let directory = self.machine.options().directory.display();
            return Err(Error::Options(format!(
                "{directory} does not hold the data of a cluster with member `{name}`"
            )));
        };
        let names = others.keys().cloned().collect();
        let nodes = others
            .into_values()
            .map(|member| (random_id(), member))
            .chain([(id, this)])
            .collect();
        self.found([id].into(), nodes).await.map_err(Error::io)?;
        Ok(names)
    }

    /// Completes [`Storage::found`]. It can be repeated after a crash at any point.
    async fn finish_founding(&self) -> io::Result<()> {
        let (
            Self {
                mut log,
                mut machine,
            },
            state,
        ) = (self.clone(), self.log.state());
        let (Some(membership), Some(cluster)) = (state.founding, state.cluster) else {
            return Ok(());
        };

        if machine.cluster().await != Some(cluster.id) {
            // The old leader may have confirmed entries without telling this node that they are
            // committed.
            let unapplied = machine.meta().await.last_log_id.next_index()..;
            let entries = log
                .entries_stream(unapplied)
                .await
                .map_ok(|entry| (entry, None));
            machine.apply(Box::pin(entries)).await?;
            let last = log
                .get_log_state()
                .await?
                .last_log_id
                .max(machine.meta().await.last_log_id);
            let term = last
                .map(|it| it.leader_id.term)
                .max(state.vote.map(|it| it.leader_id.term));
            let leader = LeaderId {
                term: term.unwrap_or(0) + 1,
                node_id: state.id,
            };
            machine
                .found(
                    cluster.id,
                    LogId::new(leader, last.next_index()),
                    membership,
                )
                .await?;
        }

        let first = machine
            .meta()
            .await
            .last_log_id
            .ok_or_else(|| io::Error::other("no entry is applied"))?;
        log.purge(first).await?;
        let vote = Vote::new(first.leader_id.term, state.id);
        log.update(|state| (state.vote, state.founding) = (Some(vote), None))
            .await
    }

    /// Closes both journals. This method blocks.
    pub(crate) fn close(&self) -> Result<(), Error> {
        self.machine
            .journal()
            .close()
            .and(self.log.close())
            .map_err(Error::io)
    }

    /// Closes both journals of a node that has no cluster, and leaves the directory of a single
    /// broker. This method blocks.
    pub(crate) fn close_and_remove_log(&self) -> Result<(), Error> {
        self.log.close().map_err(Error::io)?;
        let (files, root) = (self.machine.files(), &self.machine.options().directory);
        let [journal, checkpoint] = store_directories(&log_directory(root));
        let remove = || -> io::Result<()> {
            for directory in [
                journal,
                checkpoint,
                log_directory(root),
                root.join(REPLICATION_DIRECTORY),
            ] {
                for file in files.list(&directory)? {
                    files.remove(&directory.join(file.name))?;
                }
                files.sync_directory(&directory)?;
                files.remove_directory(&directory)?;
            }
            files.sync_directory(root)
        };
        if let Err(error) = remove() {
            tracing::warn!(%error, "cannot remove {}", root.join(REPLICATION_DIRECTORY).display());
        }
        self.machine.journal().close().map_err(Error::io)
    }
}

/// Makes a stopped member the only voter of a new cluster, and returns the names of the other
/// former members. They stay in the membership as learners, and join once their directories have
/// been removed.
///
/// The member keeps every entry in its log. Entries that only other members had are lost. The
/// former cluster must not be running. The length of the existing files replaces
/// `options.max_file_length`.
///
/// The output of a repair has no log, and so does not say whose it is. It becomes the first member
/// that starts with it, and the names of all former members are returned.
///
/// # Errors
/// Fails if the directory is in use, is damaged, or has never received the data of a cluster.
pub async fn promote(
    files: Arc<dyn FileSystem>,
    mut options: JournalOptions,
) -> Result<Vec<String>, Error> {
    let directory = options.directory.clone();
    let no_member = || {
        Error::Options(format!(
            "{} does not hold the data of a cluster",
            directory.display()
        ))
    };
    if files.list(&directory.join(JOURNAL_DIRECTORY)).is_err() {
        return Err(no_member());
    }

    if let Some(length) = segment_length(&*files, &directory) {
        options.max_file_length = length;
    }
    let storage = Storage::open_journals(files, options, &Failure::default()).await?;
    storage.require_intact()?;
    let (name, cluster) = (storage.log.state().name, storage.machine.cluster().await);
    let names = if !name.is_empty() {
        storage.check().await?;
        storage.promote(&name).await?
    } else if let Some(id) = cluster {
        let cluster = Some(Lineage {
            id,
            predecessors: Vec::new(),
        });
        storage
            .log
            .update(|state| (state.id, state.cluster) = (random_id(), cluster))
            .await
            .map_err(Error::io)?;
        storage.members().await?.into_keys().collect()
    } else {
        blocking(move || storage.close_and_remove_log()).await?;
        return Err(no_member());
    };
    blocking(move || storage.close()).await.map(|()| names)
}

fn log_directory(root: &Path) -> PathBuf {
    root.join(REPLICATION_DIRECTORY).join("log")
}

/// Returns the length of the longest segment in a node's directory.
fn segment_length(files: &dyn FileSystem, root: &Path) -> Option<u64> {
    let journals = [
        root.join(JOURNAL_DIRECTORY),
        log_directory(root).join(JOURNAL_DIRECTORY),
    ];
    let entries = journals
        .iter()
        .flat_map(|journal| files.list(journal).unwrap_or_default());
    entries
        .filter(|file| file.name.ends_with(".journal"))
        .map(|file| file.length)
        .max()
}
