//! In-doubt XA transactions.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An XA branch that is waiting for its transaction manager.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct TransactionInfo {
    /// The branch id: `XID:<format>:<global id>:<branch qualifier>`, with the last two parts in
    /// hexadecimal.
    pub xid: String,
    /// `prepared`, or the decision of an operator: `heuristic_commit` or `heuristic_rollback`.
    pub state: String,
    /// The number of seconds since the branch was prepared, or null if that was before the broker
    /// started.
    pub age_seconds: Option<u64>,
    /// The number of messages sent in the branch. Committing the branch publishes them.
    pub sent: usize,
    /// The number of messages received in the branch. Committing the branch acknowledges them.
    pub received: usize,
}
