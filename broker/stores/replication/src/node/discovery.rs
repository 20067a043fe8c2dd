//! Founds or joins a cluster, and detects data that is outdated or belongs to another cluster.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Context, Running};
use crate::network::{Change, Report, Request};
use crate::storage::{Storage, damaged, registers};
use crate::types::{Lineage, NodeId};
use crate::{ClusterStatus, Error, Member, Options};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the node's cluster, and whether the node has just founded it. A new node waits here
/// until it has founded or joined one.
pub(super) async fn find_cluster(
    context: &Context,
    storage: &Storage,
    has_data: bool,
) -> Result<(Lineage, bool), Error> {
    let (state, members) = (storage.log.state(), &context.options.members);
    if let Some(cluster) = state.cluster {
        let reports = poll(context, members).await;
        let cluster = follow_new_founder(storage, &reports)
            .await?
            .unwrap_or(cluster);
        check_cluster(
            &context.journal.directory,
            &cluster,
            id_if_empty(storage),
            &reports,
        )?;
        check_entries(context, storage, &reports).await?;
        return Ok((cluster, false));
    }

    tracing::info!(
        "member `{}` has no cluster yet; looking for the other members",
        state.name
    );
    loop {
        let reports = poll(context, members).await;
        if let Some((member, _)) = reports.iter().find(|(_, report)| report.has_cluster_data) {
            if has_data {
                let directory = context.journal.directory.clone();
                return Err(Error::ForeignData {
                    directory,
                    member: member.name.clone(),
                });
            }
            if let Some(cluster) = join(context, state.id, &reports).await {
                storage
                    .log
                    .update(|state| state.cluster = Some(cluster.clone()))
                    .await
                    .map_err(Error::io)?;
                return Ok((cluster, false));
            }
        // All members must answer. Otherwise members that lost their data could found a second,
        // empty cluster.
        } else if reports.len() + 1 == members.len()
            && founder(context, has_data, &reports)? == state.name
        {
            let mut nodes: BTreeMap<_, _> = reports
                .into_iter()
                .map(|(member, it)| (it.id, member))
                .collect();
            nodes.extend(
                members
                    .iter()
                    .find(|it| it.name == state.name)
                    .map(|it| (state.id, it.clone())),
            );
            storage
                .found(nodes.keys().copied().collect(), nodes)
                .await
                .map_err(Error::io)?;
            return Ok((storage.log.state().cluster.ok_or(Error::Stopped)?, true));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// If this node's founder was lost before it had sent its data, and a new one has counted this node
/// in, moves the node to the new cluster and returns that cluster.
async fn follow_new_founder(
    storage: &Storage,
    reports: &[(Member, Report)],
) -> Result<Option<Lineage>, Error> {
    if storage.has_cluster_data() {
        return Ok(None);
    }
    let state = storage.log.state();
    for (_, report) in reports {
        if let Some(cluster) = &report.cluster
            && report.cluster != state.cluster
            && report.ids.contains(&state.id)
            && storage.move_to(cluster).await.map_err(Error::io)?
        {
            return Ok(Some(cluster.clone()));
        }
    }
    Ok(None)
}

/// Returns the name of the member that founds the cluster: the one with data, or else the first by
/// name. A member that still waits for the data of an earlier founder cannot found one.
fn founder(
    context: &Context,
    has_data: bool,
    reports: &[(Member, Report)],
) -> Result<String, Error> {
    let others = reports
        .iter()
        .filter(|(_, report)| report.cluster.is_none());
    let others = others.map(|(member, report)| (!report.has_data, &member.name));
    let mut candidates: Vec<_> = others.chain([(!has_data, &context.options.name)]).collect();
    candidates.sort();
    match candidates[..] {
        [(false, first), (false, second), ..] if has_data => Err(Error::Options(format!(
            "members `{first}` and `{second}` both have the data of a broker, but only one can bring its data into a \
             new cluster; move the other directory away"
        ))),
        _ => Ok(candidates[0].1.clone()),
    }
}

/// Returns the cluster that has this node as a member, after asking its leader if necessary.
async fn join(context: &Context, id: NodeId, reports: &[(Member, Report)]) -> Option<Lineage> {
    if let Some((_, report)) = reports.iter().find(|(_, report)| report.ids.contains(&id)) {
        return report.cluster.clone();
    }
    let led = reports
        .iter()
        .filter_map(|(_, report)| Some((report, report.leader.as_ref()?)));
    let result = match led.max_by_key(|(report, _)| report.status.term) {
        Some((report, leader)) => {
            let request = Request::Change(Change::Join {
                name: context.options.name.clone(),
                id,
            });
            let joined = context
                .dialer
                .ask::<()>(leader, &request, JOIN_TIMEOUT)
                .await;
            joined
                .map(|()| report.cluster.clone())
                .map_err(|error| error.to_string())
        }
        None => Err("it has no leader".to_owned()),
    };
    result
        .inspect_err(|reason| context.warnings.log("cannot join the cluster", reason))
        .ok()
        .flatten()
}

/// While no leader reaches this node, finds out whether its cluster has been replaced or has
/// forgotten it.
pub(super) async fn watch_peers(
    context: &Context,
    running: &Running,
    mut is_founder: bool,
) -> Result<Infallible, Error> {
    loop {
        sleep(POLL_INTERVAL).await;
        let view = running.view();
        if context.knows_leader(&view) {
            is_founder = false;
            continue;
        }
        let mut members: Vec<_> = view
            .metrics
            .membership_config
            .nodes()
            .map(|(_, it)| it.clone())
            .collect();
        members.extend_from_slice(&context.options.members);
        members.sort_by(|left, right| left.address.cmp(&right.address));
        members.dedup();
        let mut reports = poll(context, &members).await;
        if let Some(cluster) = follow_new_founder(&running.storage, &reports).await? {
            *running.cluster.lock() = cluster;
        }
        let cluster = running.cluster();
        check_cluster(
            &context.journal.directory,
            &cluster,
            id_if_empty(&running.storage),
            &reports,
        )?;
        check_entries(context, &running.storage, &reports).await?;
        reports.retain(|(_, report)| report.cluster.as_ref() == Some(&cluster));
        if reports.iter().any(|(_, report)| report.leader.is_some()) {
            reports.retain(|(_, report)| report.leader.is_some());
            // A replaced machine that comes back would keep evicting the learner that has taken its
            // name.
            let (id, options) = (view.metrics.id, &context.options);
            let mut forgetful = reports
                .iter()
                .filter(|(_, report)| !report.ids.contains(&id));
            if let Some(address) =
                forgetful.find_map(|(_, report)| other_address(options, &report.status))
            {
                let reason = format!(
                    "member `{}` is now at {address}; stop this process",
                    options.name
                );
                context.warnings.log("cannot join the cluster", &reason);
                continue;
            }
            join(context, id, &reports).await;
        } else if is_founder
            && reports.iter().filter(|(_, it)| it.is_running).count() + 1 == members.len()
        {
            // No other member can campaign yet, so there is no need to wait for the timeout.
            is_founder = false;
            running
                .raft
                .trigger()
                .elect(true)
                .await
                .map_err(Error::io)?;
        }
    }
}

/// Returns the address of this member's name in `status`, if it is not the one in `options`.
fn other_address(options: &Options, status: &ClusterStatus) -> Option<String> {
    let configured = options.members.iter().find(|it| it.name == options.name)?;
    let other = status
        .members
        .iter()
        .find(|it| it.name == configured.name && it.address != configured.address);
    other.map(|it| it.address.clone())
}

/// Returns this node's id, unless the node has the data of a cluster.
fn id_if_empty(storage: &Storage) -> Option<NodeId> {
    if storage.has_cluster_data() {
        None
    } else {
        Some(storage.log.state().id)
    }
}

/// Fails if the other members show that `cluster` is not theirs. `empty_id` is the result of
/// [`id_if_empty`].
fn check_cluster(
    directory: &Path,
    cluster: &Lineage,
    empty_id: Option<NodeId>,
    reports: &[(Member, Report)],
) -> Result<(), Error> {
    let (directory, mut foreign, mut has_ally) = (directory.to_owned(), None, false);
    for (member, report) in reports {
        match &report.cluster {
            Some(other) if other.supersedes(cluster) => {
                return Err(Error::Superseded {
                    directory,
                    member: member.name.clone(),
                });
            }
            Some(other) if other.id == cluster.id => has_ally = true,
            // The node follows this new founder as soon as the snapshot of the lost one has timed
            // out.
            Some(_) if empty_id.is_some_and(|id| report.ids.contains(&id)) => {}
            Some(other) if report.leader.is_some() && !cluster.supersedes(other) => {
                foreign = Some(member);
            }
            _ => {}
        }
    }

    match foreign {
        Some(member) if !has_ally => Err(Error::ForeignData {
            directory,
            member: member.name.clone(),
        }),
        _ => Ok(()),
    }
}

/// Fails if the leader contradicts what this node has applied, or if another member knows that this
/// node once had more entries than it has now.
async fn check_entries(
    context: &Context,
    storage: &Storage,
    reports: &[(Member, Report)],
) -> Result<(), Error> {
    let (state, count) = (
        storage.log.state(),
        storage.entry_count().await.map_err(Error::io)?,
    );
    let history = storage.machine.summary().history;
    for (member, report) in reports
        .iter()
        .filter(|(_, report)| report.cluster == state.cluster)
    {
        if history.contradicts(&report.history) {
            // Only a majority can say which of the two is right.
            if report.status.is_leader {
                let reason = format!("{} `{}` contradicts", damaged::CONTRADICTED, member.name);
                return Err(Error::damaged(&context.journal.directory, reason));
            }
            context.warnings.log(
                &format!("member `{}` has applied other entries than this member", member.name),
                &"neither votes for the other; start all members, or choose one with `corriere cluster promote`",
            );
            continue;
        }
        let acknowledged = report
            .acknowledged
            .get(&registers::of_member(state.id))
            .copied()
            .unwrap_or(0);
        if count < acknowledged {
            let reason = format!(
                "it has {count} log entries, but had {acknowledged} according to member `{}`, so it may have been \
                 restored from a backup",
                member.name
            );
            return Err(Error::damaged(&storage.machine.options().directory, reason));
        }
    }
    Ok(())
}

/// Returns the reports of the other `members` that answer under their name.
pub(super) async fn poll(context: &Context, members: &[Member]) -> Vec<(Member, Report)> {
    let others = members
        .iter()
        .filter(|member| member.name != context.options.name);
    let reports = others.map(|member| async move {
        let problem = match context.dialer.report(member, REPORT_TIMEOUT).await {
            Ok(report) if report.status.node == member.name => {
                return Some((member.clone(), report));
            }
            Ok(report) => format!("the member at that address is `{}`", report.status.node),
            Err(error) => error.to_string(),
        };
        context.warnings.log(
            &format!(
                "cannot reach member `{}` at {}",
                member.name, member.address
            ),
            &problem,
        );
        None
    });
    join_all(reports).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{MemberStatus, Role};
    use crate::storage::History;

    #[test]
    fn member_without_data_is_no_stranger_to_a_new_founder_that_has_counted_it_in() {
        let [old, new] = [1, 2].map(|id| Lineage {
            id,
            predecessors: Vec::new(),
        });
        let founder: Member = "a=127.0.0.1:1".parse().unwrap();
        let report = Report {
            id: 10,
            cluster: Some(new),
            has_data: false,
            has_cluster_data: true,
            is_running: true,
            ids: vec![10, 11],
            acknowledged: BTreeMap::new(),
            history: History::default(),
            leader: Some(founder.clone()),
            status: ClusterStatus::default(),
        };
        let reports = [(founder, report)];
        assert_eq!(
            check_cluster(Path::new("/data"), &old, Some(11), &reports),
            Ok(())
        );

        for empty_id in [None, Some(12)] {
            let result = check_cluster(Path::new("/data"), &old, empty_id, &reports);
            assert!(
                matches!(result, Err(Error::ForeignData { .. })),
                "{empty_id:?}: {result:?}"
            );
        }
    }

    #[test]
    fn member_notices_that_its_name_has_moved_to_another_address() {
        let options = Options::new("c", vec!["c=old:1".parse().unwrap()]);
        let status = |name: &str, address: &str| {
            let (name, address) = (name.to_owned(), address.to_owned());
            let member = MemberStatus {
                name,
                address,
                role: Role::Learner,
                is_up: true,
                is_caught_up: false,
                lag: None,
                is_damaged: false,
                set_aside: 0,
                certificate_expiry: None,
            };
            ClusterStatus {
                members: vec![member],
                ..ClusterStatus::default()
            }
        };
        assert_eq!(
            other_address(&options, &status("c", "new:1")).as_deref(),
            Some("new:1")
        );
        assert_eq!(other_address(&options, &status("c", "old:1")), None);
        assert_eq!(other_address(&options, &status("d", "new:1")), None);
    }
}
