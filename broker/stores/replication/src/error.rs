//! The errors of a node, and the cell that holds the one that stopped it.

use std::path::{Path, PathBuf};

use corriere_broker_journal::OpenError;
use corriere_broker_store::StoreError;
use tokio::sync::watch;

/// The reason why a node cannot run, or why a request to the cluster failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options are invalid, or do not match the data directory.
    #[error("{0}")]
    Options(String),
    /// The node's data is corrupt or incomplete, and no leader is available to replace it.
    #[error(
        "the data in {} is corrupt or incomplete: {reason}; the other members have no leader; start them and \
         restart this member, which then copies their data; if they cannot form a majority, run `corriere cluster \
         promote` on an intact member, or on the output of `corriere store repair`",
        directory.display()
    )]
    Damaged {
        /// The node's directory.
        directory: PathBuf,
        /// What is corrupt or missing.
        reason: String,
    },
    /// The node's data does not come from the cluster of the other members.
    #[error(
        "the data in {} does not belong to the cluster of member `{member}`; nothing was changed; correct the \
         members or the data directory, or move the directory away to join without its messages",
        directory.display()
    )]
    ForeignData {
        /// The node's directory.
        directory: PathBuf,
        /// A member of the other cluster.
        member: String,
    },
    /// A former member was promoted to a new cluster.
    #[error(
        "the data in {} belongs to a cluster that `corriere cluster promote` has replaced, according to member \
         `{member}`; nothing was changed; move the directory away to join the new cluster",
        directory.display()
    )]
    Superseded {
        /// The node's directory.
        directory: PathBuf,
        /// A member of the new cluster.
        member: String,
    },
    /// Reading or writing failed, for example because the disk is full.
    #[error("{0}")]
    Io(String),
    /// The cluster rejected a request or did not answer it.
    #[error("{0}")]
    Request(String),
    /// The node has been stopped.
    #[error("the member has stopped")]
    Stopped,
}

impl Error {
    pub(crate) fn io(error: impl std::fmt::Display) -> Self {
        Self::Io(error.to_string())
    }

    pub(crate) fn damaged(directory: &Path, reason: impl Into<String>) -> Self {
        Self::Damaged {
            directory: directory.to_owned(),
            reason: reason.into(),
        }
    }

    pub(crate) fn from_open(directory: &Path, error: OpenError) -> Self {
        match error {
            OpenError::Corrupt { file, reason, .. } | OpenError::Missing { file, reason, .. } => {
                Self::damaged(directory, format!("{}: {reason}", file.display()))
            }
            other => Self::io(other),
        }
    }

    pub(crate) fn from_store(directory: &Path, error: &StoreError) -> Self {
        match error {
            StoreError::Corrupt { .. } => Self::damaged(directory, error.to_string()),
            other => Self::io(other),
        }
    }
}

/// The first error that stopped a node. Clones share the error.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failure(watch::Sender<Option<Error>>);

impl Failure {
    pub(crate) fn set(&self, error: Error) {
        self.0.send_modify(|first| _ = first.get_or_insert(error));
    }

    pub(crate) fn get(&self) -> Option<Error> {
        self.0.borrow().clone()
    }

    pub(crate) async fn wait(&self) -> Error {
        let mut changes = self.0.subscribe();
        let error = changes
            .wait_for(Option::is_some)
            .await
            .map(|error| error.clone());
        error.ok().flatten().unwrap_or(Error::Stopped)
    }
}
