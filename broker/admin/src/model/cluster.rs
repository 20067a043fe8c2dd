//! The members of a replicated cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A member of the cluster, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's name.
    pub name: String,
    /// The address on which the member accepts the other members.
    pub address: String,
    /// `leader`, `follower`, or `learner` for a member that does not vote until it has caught up.
    pub role: String,
    /// Whether the member has answered the leader recently.
    pub is_up: bool,
    /// Whether the member is up, votes, and has the entries that were committed a second ago.
    pub is_caught_up: bool,
    /// The number of log entries that the member lacks, or null if it has not reported any entry.
    pub lag: Option<u64>,
    /// Whether the member has found damage in its files, and has not repaired it yet.
    pub is_damaged: bool,
    /// The number of directories with damaged files that the member has set aside. They may hold
    /// confirmed messages.
    pub set_aside: u64,
    /// When the member's certificate expires, in milliseconds since the Unix epoch. Absent without
    /// TLS.
    pub certificate_expiry: Option<u64>,
}
