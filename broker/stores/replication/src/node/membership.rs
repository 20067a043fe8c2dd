//! The leader's changes to the membership.
//!
//! Every node enters as a learner, and becomes a voter when it has caught up. It then replaces the
//! voter with the same name, if there is one. A member that has been added but has never joined is
//! a learner with an id that no node has.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use corriere_broker_store::MessageStore;
use openraft::{ChangeMembers, LogIdOptionExt};
use tokio::time::{sleep, timeout};

use super::{Context, Running, TICK};
use crate::network::{Change, Reply};
use crate::status::View;
use crate::types::{NodeId, Proposal, random_id};
use crate::{Error, Member};

/// The number of election timeouts that a change may take.
const CHANGE_TIMEOUTS: u32 = 10;
/// The time that the remaining members get to store an entry before a repair.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

type Members = ChangeMembers<NodeId, Member>;

/// The permission for a voter to set its files aside. It covers the time until the member has
/// joined as a learner.
pub(super) struct RepairPermit {
    voter: NodeId,
    granted: Instant,
}

/// The leader's check of its own messages, while some member keeps asking to be repaired.
pub(super) struct Verification {
    /// The scrubber's count of passes at which the check is complete.
    passes: u64,
    last_asked: Instant,
}

pub(super) async fn apply(context: &Context, running: &Running, change: Change) -> Reply<()> {
    let mut last_repair = running.changing.lock().await;
    let view = running.view();
    if !view.has_majority() {
        return Err("this member is not the leader".to_owned());
    }

    let membership = &view.metrics.membership_config;
    match change {
        Change::Join { id, .. } if membership.get_node(&id).is_some() => Ok(()),
        Change::Join { name, id } => {
            let (member, _, learners) = find(&view, &name)?;
            let added = Members::AddNodes([(id, member)].into());
            commit(
                running,
                Members::Batch(vec![Members::RemoveNodes(learners), added]),
            )
            .await?;
            // The next repair deletes this one's files, so it needs a check of its own.
            *running.verification.lock() = None;
            tracing::info!("member `{name}` has joined as a learner");
            Ok(())
        }
        Change::Repair(name) => permit_repair(running, &view, &name, &mut last_repair).await,
        Change::Add(member) => {
            if let Some((_, used)) = membership
                .nodes()
                .find(|(_, it)| it.name == member.name || it.address == member.address)
            {
                return Err(format!(
                    "member `{}` at {} already exists",
                    used.name, used.address
                ));
            }
            commit(running, Members::AddNodes([(random_id(), member)].into())).await
        }
        Change::Remove(name) => {
            let (_, voters, learners) = find(&view, &name)?;
            let remaining: Vec<_> = membership
                .voter_ids()
                .filter(|id| !voters.contains(id))
                .collect();
            if 2 * remaining.iter().filter(|id| view.is_up(**id)).count() <= remaining.len() {
                return Err(format!(
                    "without member `{name}`, the members that respond are not a majority"
                ));
            }
            commit(
                running,
                Members::Batch(vec![
                    Members::RemoveNodes(learners),
                    Members::RemoveVoters(voters),
                ]),
            )
            .await
        }
        Change::Transfer(name) => transfer(context, running, name.as_deref()).await,
    }
}

/// Lets the member `name` give up its data, if this node has an intact copy, and the cluster can do
/// without the member and is rebuilding no other.
async fn permit_repair(
    running: &Running,
    view: &View,
    name: &str,
    last: &mut Option<RepairPermit>,
) -> Reply<()> {
    let (membership, (_, voters, _)) = (&view.metrics.membership_config, find(view, name)?);
    if running.storage.damage().is_some() {
        return Err("the leader's data is damaged too".to_owned());
    }
    for (&id, other) in membership.nodes().filter(|(_, it)| it.name != name) {
        let has_permit = last.as_ref().is_some_and(|it| {
            it.voter == id && it.granted.elapsed() < CHANGE_TIMEOUTS * running.election_timeout
        });
        if has_permit || (view.is_up(id) && !view.is_voter(id)) {
            return Err(format!("member `{}` must catch up first", other.name));
        }
    }

    // This check keeps repeated requests from filling the log while a member is behind.
    let expected_entries = running.health.lock().expected_entries.max(1);
    if !is_stored_without(view, &voters, expected_entries) {
        return Err(format!(
            "without member `{name}`, the members that have caught up are not a majority"
        ));
    }

    verify_own_copy(running)?;
    let Ok(probed) = timeout(PROBE_TIMEOUT, Box::pin(probe_without(running, &voters))).await else {
        return Err(format!(
            "without member `{name}`, the members that store new entries are not a majority"
        ));
    };

    probed?;
    *last = voters.first().map(|&voter| RepairPermit {
        voter,
        granted: Instant::now(),
    });
    Ok(())
}

/// Fails until a pass of the scrubber that began after the first request has found no damage.
fn verify_own_copy(running: &Running) -> Reply<()> {
    let journal = running.storage.machine.journal();
    let finished = journal.scrub_status().map_or(0, |it| it.passes);
    let mut verification = running.verification.lock();
    let passes = match &*verification {
        Some(it) if it.last_asked.elapsed() < CHANGE_TIMEOUTS * running.election_timeout => {
            it.passes
        }
        // The next pass to finish may have begun hours ago.
        _ => finished + 2,
    };
    *verification = Some(Verification {
        passes,
        last_asked: Instant::now(),
    });
    if finished < passes || running.storage.damage().is_some() {
        journal.scrub_now();
        return Err("the leader is verifying its own data".to_owned());
    }
    Ok(())
}

/// Writes an empty entry, and waits until a majority has it without `excluded`. In an idle cluster,
/// nothing else reveals a member that answers heartbeats but stores nothing.
async fn probe_without(running: &Running, excluded: &BTreeSet<NodeId>) -> Reply<()> {
    let written = running
        .raft
        .client_write(Proposal::default())
        .await
        .map_err(|error| error.to_string())?;
    let entries = written.log_id.index + 1;
    while !is_stored_without(&running.view(), excluded, entries) {
        sleep(TICK).await;
    }
    Ok(())
}

/// Returns whether a majority of the voters is up and has `entries`, even without `excluded`.
fn is_stored_without(view: &View, excluded: &BTreeSet<NodeId>, entries: u64) -> bool {
    let membership = &view.metrics.membership_config;
    let remaining = membership
        .voter_ids()
        .filter(|id| !excluded.contains(id) && view.is_up(*id) && view.matched(*id) >= entries);
    2 * remaining.count() > membership.voter_ids().count()
}

/// Returns the member `name`, which must not be the leader, with the ids of its voters and of its
/// learners.
fn find(view: &View, name: &str) -> Reply<(Member, BTreeSet<NodeId>, BTreeSet<NodeId>)> {
    let nodes: Vec<_> = view
        .metrics
        .membership_config
        .nodes()
        .filter(|(_, member)| member.name == name)
        .collect();
    let Some(&(_, member)) = nodes.first() else {
        return Err(format!(
            "`{name}` is not a member; `corriere cluster add` adds one"
        ));
    };

    if nodes.iter().any(|(id, _)| **id == view.metrics.id) {
        return Err(format!(
            "member `{name}` is the leader; run `corriere cluster transfer` first"
        ));
    }

    let (voters, learners) = nodes
        .iter()
        .map(|(id, _)| **id)
        .partition(|id| view.is_voter(*id));
    Ok((member.clone(), voters, learners))
}

async fn commit(running: &Running, change: Members) -> Reply<()> {
    match timeout(
        CHANGE_TIMEOUTS * running.election_timeout,
        running.raft.change_membership(change, false),
    )
    .await
    {
        Ok(result) => result.map(drop).map_err(|error| error.to_string()),
        Err(_) => {
            Err("a majority has not confirmed the change; it may still take effect".to_owned())
        }
    }
}

/// Hands leadership to the voter `name`, or else to the most up-to-date voter, and waits until it
/// leads. A voter with known damage is the last choice.
pub(super) async fn transfer(
    context: &Context,
    running: &Running,
    name: Option<&str>,
) -> Reply<()> {
    let view = running.view();
    let (membership, this) = (&view.metrics.membership_config, view.metrics.id);
    let is_wanted = |id: NodeId| match name {
        Some(name) => membership
            .get_node(&id)
            .is_some_and(|member| member.name == name),
        None => id != this,
    };
    let members = context.status().members;
    let is_intact = |id: NodeId| {
        membership.get_node(&id).is_some_and(|member| {
            members
                .iter()
                .any(|it| it.name == member.name && !it.is_damaged)
        })
    };
    let candidates = membership
        .voter_ids()
        .filter(|id| is_wanted(*id) && view.is_up(*id));
    let target = candidates
        .max_by_key(|id| (is_intact(*id), view.matched(*id)))
        .ok_or_else(|| match name {
            Some(name) => format!("`{name}` is not a follower that responds"),
            None => "no follower responds".to_owned(),
        })?;
    if target == this {
        return Ok(());
    }

    running
        .raft
        .trigger()
        .transfer_leader(target)
        .await
        .map_err(|error| error.to_string())?;
    let waiting = running.raft.wait(Some(2 * running.election_timeout));
    let elected = waiting
        .metrics(|metrics| metrics.current_leader == Some(target), "transfer")
        .await;
    elected
        .map(drop)
        .map_err(|_| "the follower did not become the leader in time".to_owned())
}

/// Makes voters of the learners that have caught up, whenever this node leads.
pub(super) async fn promote_learners(
    context: &Context,
    running: &Running,
) -> Result<Infallible, Error> {
    loop {
        // Under load, no member ever has the newest entry.
        let committed = running.view().metrics.local_committed.next_index();
        sleep(2 * TICK).await;
        let _turn = running.changing.lock().await;
        let Some(change) = next_change(&running.view(), committed) else {
            continue;
        };
        if let Err(reason) = commit(running, change).await {
            context
                .warnings
                .log("cannot change the membership", &reason);
        }
    }
}

/// Returns the next change that the membership needs. A learner has caught up if it has `committed`
/// entries.
fn next_change(view: &View, committed: u64) -> Option<Members> {
    let membership = &view.metrics.membership_config;
    if !view.has_majority()
        || membership.log_id() != view.metrics.committed_membership_config.log_id()
    {
        return None;
    }

    // A change was interrupted between its two entries.
    if let [_, voters] = &membership.get_joint_config()[..] {
        return Some(Members::ReplaceAllVoters(voters.clone()));
    }
    for (&id, learner) in membership.nodes().filter(|(id, _)| !view.is_voter(**id)) {
        let (replaced, mut voters): (BTreeSet<_>, BTreeSet<_>) =
            membership.voter_ids().partition(|voter| {
                membership
                    .get_node(voter)
                    .is_some_and(|it| it.name == learner.name)
            });
        if view.is_up(id) && view.matched(id) >= committed.max(1) {
            tracing::info!(
                "member `{}` has caught up and becomes a voter",
                learner.name
            );
            voters.insert(id);
            return Some(Members::ReplaceAllVoters(voters));
        }
        // The member's old directory has come back.
        if !view.is_up(id) && replaced.iter().any(|voter| view.is_up(*voter)) {
            return Some(Members::RemoveNodes([id].into()));
        }
    }
    None
}
