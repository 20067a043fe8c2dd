//! The state of this process's member of a replicated cluster, which exists whether or not the
//! broker runs.

use std::sync::Arc;

use corriere_container::internal::ComponentHealthInternals;
use corriere_container::observability::{
    ComponentHealth, HealthIndicator, HealthProbe, HealthStatus,
};

use super::Cluster;

/// Reports on the member, also while it follows and the application waits.
#[derive(Debug)]
pub(crate) struct MemberHealth(pub(crate) Arc<dyn Cluster>);

impl HealthIndicator for MemberHealth {
    fn check(&self, probe: HealthProbe<'_>, _is_running: bool) -> Vec<(String, ComponentHealth)> {
        let state = self.0.state();
        let component = |name: &str, is_up, problem: &str| {
            let health = if is_up {
                ComponentHealth::UP
            } else {
                ComponentHealth::new(HealthStatus::Down, problem)
            };
            (name.to_owned(), health)
        };
        match probe {
            HealthProbe::Readiness if !state.is_leader => {
                vec![component("member", false, &state.refusal())]
            }
            // Asks whether this member has caught up, and whether another may be stopped.
            HealthProbe::Named("cluster") => {
                let problem = if state.has_leader {
                    "catching up"
                } else {
                    "no contact with a working leader"
                };
                vec![
                    component("member", state.is_caught_up, problem),
                    component(
                        "cluster",
                        state.is_cluster_complete,
                        "some member is behind or damaged, or there are fewer than three; stop no other member",
                    ),
                ]
            }
            _ => Vec::new(),
        }
    }

    #[cfg(feature = "metrics")]
    fn sample_metrics(&self, _is_running: bool) {
        self.0.state().record();
    }
}

/// The state of a member. The default describes one that has not joined its cluster yet.
#[derive(Clone, Debug, Default)]
pub struct MemberState {
    /// Whether the member leads and makes progress.
    pub is_leader: bool,
    /// Whether the member leads or is in contact with a leader that makes progress.
    pub has_leader: bool,
    /// The leader's name and host, if the member knows them.
    pub leader: Option<(String, String)>,
    /// Whether the member votes and has the recent entries.
    pub is_caught_up: bool,
    /// Whether there are at least three members, and all are intact and have caught up.
    pub is_cluster_complete: bool,
    /// The Raft term.
    pub term: u64,
    /// The number of log entries that the member has applied.
    pub applied: u64,
    /// The number of entries in the member's log that it has not applied yet.
    pub pending: u64,
    /// Whether the member has found damage in its files, and has not repaired it yet.
    pub is_damaged: bool,
}

impl MemberState {
    /// Explains why the member serves no clients, and says which member does.
    #[must_use]
    pub fn refusal(&self) -> String {
        match &self.leader {
            Some(_) if self.is_leader => {
                "this member is taking over as the leader; try again".to_owned()
            }
            Some((name, host)) => {
                format!("this member is not the leader; the leader is member `{name}` on {host}")
            }
            None => {
                "this member is not the leader, and knows of none; see `corriere cluster status`"
                    .to_owned()
            }
        }
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn record(&self) {
        for (name, description, value) in [
            (
                "corriere_member_leader",
                "Whether this member leads.",
                self.is_leader.into(),
            ),
            (
                "corriere_member_has_leader",
                "Whether this member has a working leader.",
                self.has_leader.into(),
            ),
            (
                "corriere_member_caught_up",
                "Whether this member has caught up.",
                self.is_caught_up.into(),
            ),
            (
                "corriere_member_cluster_complete",
                "Whether the cluster can spare a member.",
                self.is_cluster_complete.into(),
            ),
            (
                "corriere_member_term",
                "The Raft term, which grows with each election.",
                self.term,
            ),
            (
                "corriere_member_applied_entries",
                "Log entries that this member has applied.",
                self.applied,
            ),
            (
                "corriere_member_pending_entries",
                "Log entries that it has yet to apply.",
                self.pending,
            ),
            (
                "corriere_member_damaged",
                "Whether this member's files are damaged.",
                self.is_damaged.into(),
            ),
        ] {
            metrics::describe_gauge!(name, description);
            metrics::gauge!(name).set(value as f64);
        }
    }
}
