//! The requests that can commit or roll back an XA branch, and how to interpret their results.

use super::{Command, Confirmation, ProviderError};
use crate::id::TransactionId;
use crate::xa::XaCode;

/// A request that can complete an XA branch. `Prepare` is included because a read-only branch is
/// complete as soon as it is prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchRequest {
    /// The first phase of a two-phase commit.
    Prepare,
    /// The second phase of a two-phase commit.
    Commit,
    /// A commit without a preceding prepare.
    CommitOnePhase,
    /// A rollback of the branch, whether or not it has been prepared.
    Rollback,
}

impl BranchRequest {
    /// Returns the command that applies this request to `transaction`.
    #[must_use]
    pub fn command(self, transaction: TransactionId) -> Command {
        match self {
            Self::Prepare => Command::Prepare { transaction },
            Self::Commit => Command::Commit {
                transaction,
                one_phase: false,
            },
            Self::CommitOnePhase => Command::Commit {
                transaction,
                one_phase: true,
            },
            Self::Rollback => Command::Rollback {
                transaction,
                cause: None,
            },
        }
    }

    /// Interprets the `result` of this request.
    ///
    /// Returns `Some(true)` if the branch is committed, `Some(false)` if it is rolled back, and
    /// `None` if it may still be incomplete.
    #[must_use]
    pub fn is_committed(self, result: &Result<Confirmation, ProviderError>) -> Option<bool> {
        match result.as_ref().map_err(ProviderError::xa_code) {
            Ok(Confirmation::Prepared { must_commit: true }) => None,
            Ok(_) => Some(self != Self::Rollback),
            Err(XaCode::HeuristicCommit) => Some(true),
            Err(XaCode::RolledBack | XaCode::HeuristicRollback) => Some(false),
            // The broker forgets a prepared branch only after the transaction manager's decision
            // has arrived. If the second phase of a commit finds no branch, an earlier request has
            // therefore committed the branch.
            Err(XaCode::UnknownBranch) => Some(self == Self::Commit),
            Err(_) => None,
        }
    }
}
