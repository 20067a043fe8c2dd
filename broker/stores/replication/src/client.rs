//! Inspects and changes a running cluster.

use std::time::Duration;

use futures_util::future::join_all;

use crate::network::{Change, Dialer, Report, Request};
use crate::{ClusterStatus, Condition, Error, Member, Tls};

const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client for operators. It connects to the members' replication addresses, and finds the leader
/// itself.
///
/// With TLS, a change requires a certificate that is valid for the host of a member.
///
/// All methods are cancel safe, but a cancelled or failed change may still take effect.
///
/// ```no_run
/// # async fn example() -> Result<(), corriere_broker_replication::Error> {
/// let cluster = corriere_broker_replication::ClusterClient::new(
///     vec!["127.0.0.1:61620".to_owned()],
///     None,
/// );
/// cluster.add("d=127.0.0.1:61623".parse()?).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ClusterClient {
    addresses: Vec<String>,
    dialer: Dialer,
}

impl ClusterClient {
    /// Creates a client that starts with the members at `addresses`. One of them is enough.
    #[must_use]
    pub fn new(addresses: Vec<String>, tls: Option<Tls>) -> Self {
        Self {
            addresses,
            dialer: Dialer::new(String::new(), tls, None),
        }
    }

    /// Returns the leader's view of the cluster, or another member's view if there is no leader.
    /// The condition is that of the best-informed member among this client's addresses.
    ///
    /// # Errors
    /// Fails if no member answers.
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        let best = self.best_report().await?;
        Ok(match &best.leader {
            Some(leader) if !best.status.is_leader => {
                let Ok(Report { mut status, .. }) = self.report(&leader.address).await else {
                    return Ok(best.status);
                };
                // A member that has just restarted knows better than the leader that it has not
                // caught up.
                status.condition = match best.status.condition {
                    own @ (Condition::NoLeader | Condition::CatchingUp) => own,
                    Condition::Degraded | Condition::TooSmall | Condition::Complete => {
                        status.condition_of(&best.status.node)
                    }
                };
                status
            }
            _ => best.status,
        })
    }

    /// Returns the view of the best-informed member among this client's addresses, without asking
    /// its leader.
    ///
    /// # Errors
    /// Fails if no member answers.
    pub async fn member_status(&self) -> Result<ClusterStatus, Error> {
        Ok(self.best_report().await?.status)
    }

    /// Permits a new member to join. It becomes a voter once it has been started and has caught up.
    ///
    /// # Errors
    /// Fails if there is no leader, or if the name or address is in use.
    pub async fn add(&self, member: Member) -> Result<(), Error> {
        self.change(Change::Add(member)).await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// Fails if there is no leader, if the member is the leader, or if the remaining voters have no
    /// majority.
    pub async fn remove(&self, name: &str) -> Result<(), Error> {
        self.change(Change::Remove(name.to_owned())).await
    }

    /// Makes the named member the leader, or else the most up-to-date follower.
    ///
    /// # Errors
    /// Fails if there is no leader, or if no such follower responds.
    pub async fn transfer(&self, name: Option<&str>) -> Result<(), Error> {
        self.change(Change::Transfer(name.map(str::to_owned))).await
    }

    async fn change(&self, change: Change) -> Result<(), Error> {
        let leader = self.best_report().await?.leader;
        let leader =
            leader.ok_or_else(|| Error::Request("the cluster has no leader".to_owned()))?;
        let changed = self
            .dialer
            .ask(&leader, &Request::Change(change), CHANGE_TIMEOUT)
            .await;
        changed.map_err(|error| Error::Request(format!("leader `{}`: {error}", leader.name)))
    }

    async fn best_report(&self) -> Result<Report, Error> {
        let (mut reports, mut problems) = (Vec::new(), Vec::new());
        for result in join_all(self.addresses.iter().map(|address| self.report(address))).await {
            match result {
                Ok(report) => reports.push(report),
                Err(problem) => problems.push(problem),
            }
        }
        let best = reports
            .into_iter()
            .max_by_key(|it| (it.status.is_leader, it.leader.is_some(), it.status.term));
        best.ok_or_else(|| Error::Request(format!("no member answers: {}", problems.join("; "))))
    }

    async fn report(&self, address: &str) -> Result<Report, String> {
        let member = Member {
            name: String::new(),
            address: address.to_owned(),
        };
        let report = self.dialer.report(&member, REPORT_TIMEOUT).await;
        report.map_err(|error| format!("{address}: {error}"))
    }
}
