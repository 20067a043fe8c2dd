//! The state of the cluster, as one member sees it.

use std::fmt;
use std::time::Duration;

use openraft::{Instant, LogIdOptionExt, LogIndexOptionExt, ServerState};
use serde::{Deserialize, Serialize};

use crate::types::{Metrics, NodeId};

/// The state of the cluster, as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The name of the member that reports.
    pub node: String,
    /// Whether that member is the leader and has a majority. Only then does it know the state of the others.
    pub is_leader: bool,
    /// The Raft term, which grows with each election.
    pub term: u64,
    /// The number of log entries that the member has applied.
    pub applied: u64,
    /// The members, sorted by name. A member that lost its data is listed twice until it has caught up. The list
    /// is empty until the reporting member has joined.
    pub members: Vec<MemberStatus>,
}

/// One member in a [`ClusterStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's name.
    pub name: String,
    /// The member's replication address.
    pub address: String,
    /// The member's role.
    pub role: Role,
    /// Whether the member is the one that reports, or has answered it recently.
    pub is_up: bool,
    /// The number of log entries that the member lacks, if it is known.
    pub lag: Option<u64>,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the broker.
    Leader,
    /// Votes and stores entries.
    Follower,
    /// Does not vote until it has caught up.
    Learner,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        })
    }
}

/// A copy of Raft's metrics, with the timeout that interprets them.
pub(crate) struct View {
    pub(crate) metrics: Metrics,
    pub(crate) election_timeout: Duration,
}

impl View {
    /// Returns whether this node leads and a majority has answered it recently. Raft alone lets a leader keep its
    /// role without a majority.
    pub(crate) fn has_majority(&self) -> bool {
        let Metrics { id, state, membership_config, last_quorum_acked, .. } = &self.metrics;
        // Nobody answers the only voter.
        let is_alone = membership_config.voter_ids().eq([*id]);
        let is_answered =
            last_quorum_acked.is_some_and(|time| Instant::elapsed(&*time) < self.election_timeout);
        *state == ServerState::Leader && (is_alone || is_answered)
    }

    pub(crate) fn is_up(&self, id: NodeId) -> bool {
        let answered = self.metrics.heartbeat.as_ref().and_then(|times| *times.get(&id)?);
        id == self.metrics.id
            || answered.is_some_and(|time| Instant::elapsed(&*time) < 2 * self.election_timeout)
    }

    /// Returns the number of entries that a member is known to have. Only the leader knows it.
    pub(crate) fn matched(&self, id: NodeId) -> u64 {
        self.metrics.replication.as_ref().and_then(|matched| *matched.get(&id)?).next_index()
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.metrics.membership_config.voter_ids().any(|voter| voter == id)
    }

    pub(crate) fn status(&self, node: &str) -> ClusterStatus {
        let (metrics, is_leader) = (&self.metrics, self.has_majority());
        let mut members = Vec::new();
        for (&id, member) in metrics.membership_config.nodes() {
            let role = if metrics.current_leader == Some(id) && (is_leader || id != metrics.id) {
                Role::Leader
            } else if self.is_voter(id) {
                Role::Follower
            } else {
                Role::Learner
            };
            let matched = self.matched(id);
            let lag = (matched > 0).then(|| metrics.last_log_index.next_index().saturating_sub(matched));
            let (name, address) = (member.name.clone(), member.address.clone());
            members.push(MemberStatus { name, address, role, is_up: self.is_up(id), lag });
        }
        members.sort_by(|left, right| (&left.name, left.role).cmp(&(&right.name, right.role)));
        let (term, applied) = (metrics.current_term, metrics.last_applied.next_index());
        ClusterStatus { node: node.to_owned(), is_leader, term, applied, members }
    }
}
