//! Decides whether the cluster makes progress, and which members have caught up.
//!
//! Heartbeats are small and do not touch the disk, so Raft alone would keep a leader that can
//! confirm nothing.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::{LogIdOptionExt, LogIndexOptionExt, ServerState};
use tokio::time::{sleep, timeout};

use super::{Context, Running, TICK};
use crate::network::{Progress, Report, Request, Restraint, patience};
use crate::status::View;
use crate::{ClusterStatus, Condition, Member};

/// The number of election timeouts for which a stalled leader is silent. A follower that has seen a
/// longer log waits up to four before it campaigns.
const SILENT_TIMEOUTS: u32 = 6;
/// The number of election timeouts for which it does not campaign, unless entries are applied
/// again. It has the longest log, so it would be the favourite if the first election failed.
const STAND_ASIDE_TIMEOUTS: u32 = 20;
/// How often a follower asks the leader about the cluster.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The findings of [`watch`].
#[derive(Default)]
pub(super) struct Health {
    /// Whether this node leads, but its outstanding entries have stopped advancing.
    pub(super) is_stalled: bool,
    /// The number of entries that a member must have to count as caught up.
    pub(super) expected_entries: u64,
    /// This node's condition according to its leader.
    reported: Condition,
}

pub(super) fn status(context: &Context, running: &Running) -> ClusterStatus {
    let (view, health) = (running.view(), running.health.lock());
    let is_leader = view.has_majority() && !health.is_stalled;
    let mut status = view.status(&context.options.name, is_leader, health.expected_entries);
    // A leader's condition depends on the findings of damage, which the caller adds.
    if !is_leader && context.knows_leader(&view) {
        // Until its first snapshot, a node does not know the address of the leader that reaches it.
        status.condition = if status.members.is_empty() {
            Condition::CatchingUp
        } else {
            health.reported
        };
    }
    status
}

pub(super) async fn watch(
    context: &Context,
    running: &Running,
    progress: &Progress,
    restraint: &Restraint,
) -> Infallible {
    tokio::select! {
        never = give_way_when_stalled(running, progress, restraint) => never,
        never = sample_commits(running) => never,
        never = follow_reports(context, running) => never,
    }
}

/// Silences a stalled leader, so that the others elect a new one. If they cannot, it tries again.
async fn give_way_when_stalled(
    running: &Running,
    progress: &Progress,
    restraint: &Restraint,
) -> Infallible {
    let (mut position, mut waited, mut silent_until) = ((0, 0), Duration::ZERO, Instant::now());
    // When this node last gave way, and what it had applied then.
    let mut gave_way = None;
    loop {
        let tick = Instant::now();
        sleep(TICK).await;
        let view = running.view();
        let is_leader = view.metrics.state == ServerState::Leader;
        if !is_leader {
            progress.clear();
        }
        let committed = view.metrics.local_committed.next_index();
        let written = view
            .matched(view.metrics.id)
            .min(view.metrics.last_applied.next_index());
        let is_idle = written >= view.metrics.last_log_index.next_index();
        if !is_leader || is_idle || position != (written, committed) {
            (position, waited, silent_until) = ((written, committed), Duration::ZERO, tick);
            running.health.lock().is_stalled = false;
        } else if view.has_majority() && tick >= silent_until {
            // Without a majority, silence would only delay the members that return.
            waited += tick.elapsed();
            if let Some(reason) = find_stall(running, &view, progress, written, waited) {
                tracing::warn!("{reason} for {waited:.1?}; letting another member lead");
                (waited, silent_until) = (
                    Duration::ZERO,
                    Instant::now() + SILENT_TIMEOUTS * running.election_timeout,
                );
                running.health.lock().is_stalled = true;
                gave_way = Some((Instant::now(), view.metrics.last_applied));
            }
        }
        let stands_aside = gave_way.is_some_and(|(time, applied)| {
            applied == view.metrics.last_applied
                && time.elapsed() < STAND_ASIDE_TIMEOUTS * running.election_timeout
        });
        restraint
            .stands_aside
            .store(stands_aside, Ordering::Relaxed);
        restraint
            .is_silent
            .store(Instant::now() < silent_until, Ordering::Relaxed);
    }
}

/// Returns why a leader that has `waited` for the entry after its `written` ones must give way, if
/// it must.
fn find_stall(
    running: &Running,
    view: &View,
    progress: &Progress,
    written: u64,
    waited: Duration,
) -> Option<&'static str> {
    let election_timeout = running.election_timeout;
    // The first condition spares a busy leader the walk through its log.
    if waited < patience(election_timeout, 0)
        || waited < patience(election_timeout, running.storage.log.bytes_from(written))
    {
        return None;
    }
    let committed = view.metrics.local_committed.next_index();
    if written < committed || view.matched(view.metrics.id) <= committed {
        return Some("the disk has not finished a write");
    }
    for voters in view.metrics.membership_config.get_joint_config() {
        let advancing = voters.iter().filter(|id| {
            view.matched(**id) > committed || progress.is_advancing(**id, election_timeout)
        });
        if 2 * advancing.count() <= voters.len() {
            return Some("a majority answers heartbeats, but has not stored an entry");
        }
    }
    None
}

/// Expects of each member what was committed a moment ago. Under load, no member ever has the
/// newest entry.
async fn sample_commits(running: &Running) -> Infallible {
    loop {
        let committed = running.view().metrics.local_committed.next_index();
        sleep(2 * REPORT_INTERVAL).await;
        running.health.lock().expected_entries = committed;
    }
}

/// Keeps asking the leader for this node's condition, because only the leader knows what each
/// member has.
async fn follow_reports(context: &Context, running: &Running) -> Infallible {
    loop {
        if let Some(leader) = other_leader(running)
            && let Err(error) = Box::pin(follow_reports_of(context, running, &leader)).await
        {
            tracing::debug!(%error, "no report from the leader");
        }
        running.health.lock().reported = Condition::NoLeader;
        sleep(REPORT_INTERVAL).await;
    }
}

async fn follow_reports_of(
    context: &Context,
    running: &Running,
    leader: &Member,
) -> io::Result<()> {
    let patience = 2 * running.election_timeout;
    let mut connection = timeout(patience, context.dialer.connect(&leader.address, None)).await??;
    connection.patience = patience;
    while other_leader(running).as_ref() == Some(leader) {
        let report: Report = context
            .dialer
            .call(&mut connection, leader, &Request::Report)
            .await?;
        running.health.lock().reported = report.status.condition_of(&context.options.name);
        sleep(REPORT_INTERVAL).await;
    }
    Ok(())
}

fn other_leader(running: &Running) -> Option<Member> {
    let metrics = running.view().metrics;
    let leader = metrics
        .current_leader
        .filter(|leader| *leader != metrics.id)?;
    metrics.membership_config.get_node(&leader).cloned()
}
