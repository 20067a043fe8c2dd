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
    /// Whether that member is the leader, has a majority and is not stalled. Only then does it know
    /// the state of the others.
    pub is_leader: bool,
    /// Whether that member has caught up, and whether the others have.
    pub condition: Condition,
    /// The Raft term, which grows with each election.
    pub term: u64,
    /// The number of log entries that the member has applied.
    pub applied: u64,
    /// The number of entries in the member's log that it has not applied yet.
    pub pending: u64,
    /// The members, sorted by name. The list is empty until the reporting member has joined.
    pub members: Vec<MemberStatus>,
    /// The state of the reporting member's own files.
    pub integrity: Integrity,
}

/// The state of a member's own files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Integrity {
    /// A running hash of the applied entries. It is the same on members that have applied the same
    /// entries.
    pub hash: u64,
    /// The damage that the member has found and has not repaired yet, with the affected
    /// destinations if they are known.
    pub damage: Option<String>,
    /// The number of `damaged-N` directories that repairs have left in the member's directory. They
    /// may hold confirmed messages. The next repair replaces them, unless the leader had
    /// contradicted the member.
    pub set_aside: u64,
    /// When the member's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub certificate_expiry: Option<u64>,
}

impl ClusterStatus {
    /// Returns the leader, unless the condition is [`Condition::NoLeader`].
    #[must_use]
    pub fn leader(&self) -> Option<&MemberStatus> {
        if self.condition == Condition::NoLeader {
            return None;
        }
        self.members
            .iter()
            .find(|member| member.role == Role::Leader)
    }

    /// Returns the condition of the member `name`, given that this status comes from its leader.
    pub(crate) fn condition_of(&self, name: &str) -> Condition {
        if !self.is_leader {
            Condition::NoLeader
        } else if !self
            .members
            .iter()
            .any(|member| member.name == name && member.is_caught_up)
        {
            Condition::CatchingUp
        } else if !self
            .members
            .iter()
            .all(|member| member.is_caught_up && !member.is_damaged)
        {
            Condition::Degraded
        } else if self.members.len() < 3 {
            Condition::TooSmall
        } else {
            Condition::Complete
        }
    }
}

/// The condition of a member and its cluster, ordered from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The member is not in contact with a leader that makes progress.
    #[default]
    NoLeader,
    /// The member has a leader, but lacks entries or does not vote yet.
    CatchingUp,
    /// The member has caught up, but another one has not, or some member is damaged.
    Degraded,
    /// All members have caught up, but there are fewer than three, so the cluster needs each of
    /// them.
    TooSmall,
    /// All members have caught up, and the cluster continues without any one of them.
    Complete,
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
    /// Whether the member is up, votes, and has the latest membership and the entries that were
    /// committed a second ago. Only the leader knows it.
    pub is_caught_up: bool,
    /// The number of log entries that the member lacks, if it is known.
    pub lag: Option<u64>,
    /// Whether the member has reported [damage](Integrity::damage). Only the leader knows it of the
    /// others.
    pub is_damaged: bool,
    /// The number of directories that the member has [set aside](Integrity::set_aside). Only the
    /// leader knows it of the others.
    pub set_aside: u64,
    /// When the member's [certificate expires](Integrity::certificate_expiry). Only the leader
    /// knows it of the others.
    pub certificate_expiry: Option<u64>,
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
    /// Returns whether this node leads and a majority has answered it recently. Raft alone lets a
    /// leader keep its role without a majority.
    pub(crate) fn has_majority(&self) -> bool {
        let Metrics {
            id,
            state,
            membership_config,
            last_quorum_acked,
            ..
        } = &self.metrics;
        // Nobody answers the only voter.
        let is_alone = membership_config.voter_ids().eq([*id]);
        let is_answered =
            last_quorum_acked.is_some_and(|time| Instant::elapsed(&*time) < self.election_timeout);
        *state == ServerState::Leader && (is_alone || is_answered)
    }

    pub(crate) fn is_up(&self, id: NodeId) -> bool {
        let answered = self
            .metrics
            .heartbeat
            .as_ref()
            .and_then(|times| *times.get(&id)?);
        id == self.metrics.id
            || answered.is_some_and(|time| Instant::elapsed(&*time) < 2 * self.election_timeout)
    }

    /// Returns the number of entries that a member is known to have. Only the leader knows it.
    pub(crate) fn matched(&self, id: NodeId) -> u64 {
        self.metrics
            .replication
            .as_ref()
            .and_then(|matched| *matched.get(&id)?)
            .next_index()
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.metrics
            .membership_config
            .voter_ids()
            .any(|voter| voter == id)
    }

    /// Describes the cluster, except for its condition. A member has caught up if it has
    /// `expected_entries` and the latest membership.
    pub(crate) fn status(
        &self,
        node: &str,
        is_leader: bool,
        expected_entries: u64,
    ) -> ClusterStatus {
        let metrics = &self.metrics;
        // A member with an older membership may still need the vote of a replaced member.
        let expected_entries =
            expected_entries.max(metrics.membership_config.log_id().next_index());

        let mut members = Vec::new();
        for (&id, member) in metrics.membership_config.nodes() {
            let is_being_replaced = metrics
                .membership_config
                .nodes()
                .any(|(other, it)| *other != id && it.name == member.name);
            let role = if metrics.current_leader == Some(id) && (is_leader || id != metrics.id) {
                Role::Leader
            } else if self.is_voter(id) && !is_being_replaced {
                Role::Follower
            } else {
                Role::Learner
            };
            let matched = self.matched(id);
            let lag =
                (matched > 0).then(|| metrics.last_log_index.next_index().saturating_sub(matched));
            let (name, address) = (member.name.clone(), member.address.clone());
            let is_up = self.is_up(id);
            let has_entries = id == metrics.id || matched >= expected_entries.max(1);
            let is_caught_up = is_leader && is_up && has_entries && role != Role::Learner;
            members.push(MemberStatus {
                name,
                address,
                role,
                is_up,
                is_caught_up,
                lag,
                is_damaged: false,
                set_aside: 0,
                certificate_expiry: None,
            });
        }

        // While a member replaces its lost directory, Raft knows it twice. The node that responds
        // speaks for both.
        members.sort_by_key(|member| (member.name.clone(), member.role, !member.is_up, member.lag));
        members.dedup_by(|second, first| second.name == first.name);
        let pending = metrics
            .last_log_index
            .next_index()
            .saturating_sub(metrics.last_applied.next_index());
        let (term, applied) = (metrics.current_term, metrics.last_applied.next_index());
        ClusterStatus {
            node: node.to_owned(),
            is_leader,
            condition: Condition::NoLeader,
            term,
            applied,
            pending,
            members,
            integrity: Integrity::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use super::*;
    use crate::types::{LeaderId, LogId, Membership, StoredMembership};

    #[test]
    fn member_has_caught_up_only_when_it_has_the_latest_membership() {
        let entry = |index| {
            Some(LogId::new(
                LeaderId {
                    term: 1,
                    node_id: 1,
                },
                index,
            ))
        };
        let member = |id| (id, format!("{id}=host:{id}").parse().unwrap());
        let nodes = BTreeMap::from([1, 2, 3].map(member));
        let membership = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
        let now = Some(openraft::metrics::SerdeInstant::new(Instant::now()));

        let mut metrics = Metrics::new_initial(1);
        metrics.membership_config = Arc::new(StoredMembership::new(entry(10), membership));
        metrics.heartbeat = Some([(2, now), (3, now)].into());
        metrics.replication = Some([(2, entry(10)), (3, entry(9))].into());
        let view = View {
            metrics,
            election_timeout: Duration::from_hours(1),
        };

        let members = view.status("1", true, 5).members;
        let caught_up = Vec::from_iter(members.iter().map(|member| member.is_caught_up));
        assert_eq!(caught_up, [true, true, false]);
    }
}
