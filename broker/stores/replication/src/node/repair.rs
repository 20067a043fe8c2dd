//! Replaces damaged data with a copy of the leader's.
//!
//! A node whose journals can be opened knows its entries and its vote, even if it has found damage
//! in them since. It hands over if it leads, and keeps voting until the cluster can do without it.
//! Any other finding cannot wait.
//!
//! Either way, the node's run ends with [`Error::Damaged`]. The next run asks the leader for
//! permission, sets the files aside, and joins like any member without data.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_broker_store::fs::FileSystem;
use tokio::time::sleep;

use super::{Context, Running, discovery, membership};
use crate::network::{Change, Reply, Request};
use crate::storage::{blocking, damaged, free_bytes};
use crate::{ClusterStatus, Error, Integrity, Member, Role};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LIST_INTERVAL: Duration = Duration::from_secs(1);
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
const PERMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of election timeouts for which a damaged node waits for the others to elect a leader.
const LEADERLESS_TIMEOUTS: u32 = 20;
/// The number of segments that the two journals of an empty member preallocate.
const EMPTY_MEMBER_SEGMENTS: u64 = 6;
const POSTPONED: &str = "cannot repair this member yet";

/// What a node knows about the members' files, apart from what its open journals report.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) own: Integrity,
    /// The last report of each other member by name, while this node leads.
    others: HashMap<String, Integrity>,
}

pub(super) fn add_findings(context: &Context, status: &mut ClusterStatus) {
    let findings = context.findings.lock();
    status.integrity = findings.own.clone();
    if let Some((storage, _)) = context.storage.get() {
        status.integrity.hash = storage.machine.summary().history.hash();
        status.integrity.damage = storage.damage();
    }

    for member in &mut status.members {
        let known = if member.name == status.node {
            Some(&status.integrity)
        } else {
            findings.others.get(&member.name)
        };
        if let Some(integrity) = known {
            (member.is_damaged, member.set_aside) =
                (integrity.damage.is_some(), integrity.set_aside);
            member.certificate_expiry = integrity.certificate_expiry;
        }
    }
    if status.is_leader {
        status.condition = status.condition_of(&status.node);
    }
}

/// Keeps asking the other members for their findings while this node leads, so that its metrics
/// cover the cluster.
pub(super) async fn collect_findings(context: &Context, running: &Running) -> Infallible {
    loop {
        sleep(COLLECT_INTERVAL).await;
        let view = running.view();
        if !view.has_majority() {
            context.findings.lock().others.clear();
            continue;
        }
        let responding = view
            .metrics
            .membership_config
            .nodes()
            .filter(|(id, _)| view.is_up(**id));
        let members: Vec<_> = responding.map(|(_, member)| member.clone()).collect();
        for (member, report) in discovery::poll(context, &members).await {
            context
                .findings
                .lock()
                .others
                .insert(member.name, report.status.integrity);
        }
    }
}

/// Sets the closed files aside as soon as the leader permits it. Fails if the other members have no
/// leader.
pub(super) async fn set_files_aside(
    context: &Context,
    files: Arc<dyn FileSystem>,
    reason: String,
) -> Result<(), Error> {
    let (options, directory) = (&context.options, context.journal.directory.clone());
    tracing::error!(
        reason,
        "the data in {} is damaged; this member no longer votes",
        directory.display()
    );
    context.findings.lock().own.damage = Some(reason.clone());
    let mut last_led = Instant::now();
    loop {
        if let Some(leader) = find_leader(context).await {
            match ask_permission(context, &leader).await {
                Ok(()) => break,
                Err(problem) => context.warnings.log(POSTPONED, &problem),
            }
            last_led = Instant::now();
        } else if options.members.len() == 1
            || last_led.elapsed() > LEADERLESS_TIMEOUTS * options.election_timeout
        {
            return Err(Error::Damaged { directory, reason });
        }
        sleep(POLL_INTERVAL).await;
    }

    let target = blocking(move || damaged::set_aside(&*files, &directory, &reason)).await?;
    context.findings.lock().own.damage = None;
    tracing::error!(
        "moved the damaged files to {}, and copying the leader's data; those files may hold confirmed messages that \
         the cluster lacks, so inspect them with `corriere store` before you or the next repair delete them",
        target.display()
    );
    Ok(())
}

/// Fails once there is known damage and the leader permits the repair. A leader hands over first.
pub(super) async fn watch_damage(
    context: &Context,
    running: &Running,
) -> Result<Infallible, Error> {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(reason) = running.storage.damage() else {
            continue;
        };
        if running.view().has_majority() {
            if let Err(problem) = hand_over(context, running).await {
                context.warnings.log(POSTPONED, &problem);
            }
        } else if let Err(problem) = check_space(context, running).await {
            context.warnings.log(POSTPONED, &problem);
        } else if let Some(leader) = find_leader(context).await {
            match ask_permission(context, &leader).await {
                Ok(()) => return Err(Error::damaged(&context.journal.directory, reason)),
                Err(problem) => context.warnings.log(POSTPONED, &problem),
            }
        }
    }
}

/// Fails if a copy of the messages does not fit beside the damaged files. The member would stay a
/// learner forever.
async fn check_space(context: &Context, running: &Running) -> Reply<()> {
    let used = running.storage.machine.journal().used_bytes();
    let needed = used + EMPTY_MEMBER_SEGMENTS * context.journal.max_file_length;
    let machine = running.storage.machine.clone();
    let available = blocking(move || {
        let directory = &machine.options().directory;
        Some(
            free_bytes(directory)?
                + damaged::replaceable_bytes(machine.files(), directory).unwrap_or(0),
        )
    });
    match available.await {
        Some(free) if free < needed => Err(format!(
            "a copy of the leader's data does not fit in {}; free some disk space or consume messages",
            context.journal.directory.display()
        )),
        _ => Ok(()),
    }
}

/// Keeps counting the directories that were set aside, so that their alert ends when an operator
/// deletes them.
pub(super) async fn count_set_aside(context: &Context, files: Arc<dyn FileSystem>) -> Infallible {
    loop {
        let (files, directory) = (Arc::clone(&files), context.journal.directory.clone());
        // A new member has no directory yet.
        if let Ok(numbers) = blocking(move || damaged::list(&*files, &directory)).await {
            context.findings.lock().own.set_aside = numbers.len() as u64;
        }
        sleep(LIST_INTERVAL).await;
    }
}

/// Hands leadership to an intact follower that has caught up. Any other would hand it back, or lose
/// the election.
async fn hand_over(context: &Context, running: &Running) -> Reply<()> {
    let status = context.status();
    let followers = status
        .members
        .into_iter()
        .filter(|it| it.role == Role::Follower && it.is_up);
    let followers: Vec<_> = followers
        .map(|it| Member {
            name: it.name,
            address: it.address,
        })
        .collect();

    // Under load, no follower ever has the newest entry.
    sleep(POLL_INTERVAL).await;
    for (member, report) in discovery::poll(context, &followers).await {
        if report.status.integrity.damage.is_none() && report.status.applied >= status.applied {
            tracing::warn!(
                "handing leadership to member `{}`, because this member's data is damaged",
                member.name
            );
            return membership::apply(context, running, Change::Transfer(Some(member.name))).await;
        }
    }
    Err("no follower with intact data can take over".to_owned())
}

async fn find_leader(context: &Context) -> Option<Member> {
    let mut reports = discovery::poll(context, &context.options.members).await;
    reports.retain(|(_, report)| {
        report
            .leader
            .as_ref()
            .is_some_and(|it| it.name != context.options.name)
    });
    let (_, newest) = reports
        .into_iter()
        .max_by_key(|(_, report)| report.status.term)?;
    newest.leader
}

async fn ask_permission(context: &Context, leader: &Member) -> std::io::Result<()> {
    let request = Request::Change(Change::Repair(context.options.name.clone()));
    context
        .dialer
        .ask(leader, &request, PERMISSION_TIMEOUT)
        .await
}
