//! The results and error codes of distributed transactions, as defined by the X/Open XA
//! specification.
//!
//! Applications take part in a distributed transaction through an [`XaSession`](crate::XaSession).

/// The broker's response to the first phase of a two-phase commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// `XA_OK`: the branch is prepared, and waits for a commit or a rollback.
    Prepared,
    /// `XA_RDONLY`: no messages were sent or received in the branch. It is complete and needs no
    /// commit.
    ReadOnly,
}

/// The code that tells a transaction manager how to proceed after an error.
///
/// Casting a variant to `i32` yields the corresponding `XAException.errorCode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(i32)]
pub enum XaCode {
    /// `XA_RBROLLBACK`: the branch was rolled back.
    RolledBack = 100,
    /// `XA_HEURCOM`: an operator has heuristically committed the branch.
    HeuristicCommit = 7,
    /// `XA_HEURRB`: an operator has heuristically rolled back the branch.
    HeuristicRollback = 6,
    /// `XAER_RMERR`: the broker rejected the request, for example because the user lacks a
    /// permission.
    Rejected = -3,
    /// `XAER_NOTA`: the broker does not know the branch.
    UnknownBranch = -4,
    /// `XAER_INVAL`: the branch id is invalid.
    InvalidId = -5,
    /// `XAER_PROTO`: the state of the branch does not allow the request.
    Protocol = -6,
    /// `XAER_RMFAIL`: the outcome is unknown, for example because the connection was lost. Retry
    /// later.
    Unavailable = -7,
    /// `XAER_DUPID`: a branch with the same id is already prepared.
    DuplicateId = -8,
}

impl From<i32> for XaCode {
    /// Converts a numeric XA error code. A code without a variant becomes [`XaCode::Rejected`].
    fn from(code: i32) -> Self {
        match code {
            100..=107 => Self::RolledBack,
            7 => Self::HeuristicCommit,
            6 => Self::HeuristicRollback,
            -4 => Self::UnknownBranch,
            -5 => Self::InvalidId,
            -6 => Self::Protocol,
            -7 => Self::Unavailable,
            -8 => Self::DuplicateId,
            _ => Self::Rejected,
        }
    }
}
