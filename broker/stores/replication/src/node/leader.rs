//! Takes over when the node is elected, and proposes the broker's batches.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_journal::JournalStore;
use corriere_broker_journal::replica::encode_operations;
use corriere_broker_store::{StoreError, StoreEvent};
use openraft::impls::ProgressResponder;
use openraft::{LogIdOptionExt, ServerState};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{Context, Running, StoreRequest, TICK};
use crate::storage::{blocking, registers};
use crate::store::Session;
use crate::types::{LeaderId, Proposal, random_id};
use crate::{Error, ReplicatedStore};

/// How often a nearly full store looks for files to reclaim.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// The number of election timeouts for which a leader that cannot read something waits for a member
/// that can.
const HANDOVER_TIMEOUTS: u32 = 10;

/// Answers each request with a store once this node leads, and serves that store until it ends.
pub(super) async fn serve(
    context: &Context,
    running: &Running,
    requests: &mut mpsc::UnboundedReceiver<StoreRequest>,
) -> Result<Infallible, Error> {
    while let Some(mut request) = requests.recv().await {
        let (leader, session) = tokio::select! {
            taken = take_over(context, running) => taken?,
            () = request.closed() => continue,
        };
        tracing::info!(
            "member `{}` leads the cluster in term {}",
            context.options.name,
            leader.term
        );
        let stopped = StoreError::Io("this member has stopped".to_owned());
        let mut ending = Ending {
            session: Arc::new(session),
            cause: Some(stopped),
        };
        drop(request.send(ReplicatedStore(Arc::clone(&ending.session))));
        let is_closed = tokio::select! {
            is_closed = propose_all(running, leader, &ending.session) => is_closed,
            () = deposed(running, leader) => false,
            () = running.storage.machine.broken() => false,
            never = release_failed_reads(running, &ending.session) => match never {},
            never = enforce_limit(running, &ending.session) => match never {},
        };
        ending.cause = if is_closed {
            None
        } else {
            Some(StoreError::Deposed)
        };
        let view = running.view();
        if view.metrics.vote.leader_id == leader && !view.has_majority() {
            tracing::warn!(
                "member `{}` has lost contact with a majority of the cluster",
                context.options.name
            );
        }
    }
    pending().await
}

/// Ends a session when it is dropped, which also happens if the node stops.
struct Ending {
    session: Arc<Session>,
    cause: Option<StoreError>,
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.session.end(self.cause.take());
    }
}

async fn take_over(context: &Context, running: &Running) -> Result<(LeaderId, Session), Error> {
    loop {
        let waiting = running.raft.wait(None);
        let leader = waiting
            .state(ServerState::Leader, "election")
            .await
            .map_err(Error::io)?
            .vote
            .leader_id;
        tokio::select! {
            session = recover_or_give_way(context, running, leader) => if let Some(session) = session? {
                return Ok((leader, session));
            },
            () = deposed(running, leader) => {}
        }
        // Raft rejects proposals until a majority has answered the new leader.
        sleep(TICK / 5).await;
    }
}

/// Delays a failure of [`recover`] that is due to damage, so that this node can hand over and keep
/// voting.
async fn recover_or_give_way(
    context: &Context,
    running: &Running,
    leader: LeaderId,
) -> Result<Option<Session>, Error> {
    let result = recover(context, running, leader).await;
    if let Err(Error::Damaged { reason, .. }) = &result {
        running.storage.machine.report_damage(reason.clone());
        sleep(HANDOVER_TIMEOUTS * running.election_timeout).await;
    }
    result
}

/// Does through the log what a single broker does after a crash. Returns `None` if the node does
/// not lead.
async fn recover(
    context: &Context,
    running: &Running,
    leader: LeaderId,
) -> Result<Option<Session>, Error> {
    if let Some(error) = running.storage.machine.breakage() {
        return Err(error);
    }
    // Each attempt would add an entry to those that are stuck.
    if running.health.lock().is_stalled {
        return Ok(None);
    }

    // Once this entry is applied, so is every entry of an earlier broker that will ever be.
    if !propose(
        running,
        leader,
        Proposal {
            takeover: Some(random_id()),
            ..Proposal::default()
        },
    )
    .await
    {
        return Ok(None);
    }

    let (machine, mut encoded) = (&running.storage.machine, Vec::new());
    let (operations, registers) = machine.recovery().await?;
    encode_operations(&mut encoded, &operations, context.journal.max_file_length)
        .map_err(Error::io)?;
    let is_needed = !encoded.is_empty() || !registers.is_empty();
    if is_needed
        && !propose(
            running,
            leader,
            Proposal {
                operations: encoded.into(),
                registers,
                takeover: None,
            },
        )
        .await
    {
        return Ok(None);
    }

    let recovered = machine.recovered().await?;
    Ok(Some(Session::new(
        machine.clone(),
        &context.journal,
        recovered,
    )))
}

/// Proposes the session's batches. Returns `true` once the store is closed, and `false` if a
/// proposal fails.
///
/// Only one entry is outstanding, and it takes all batches that arrived during the previous one.
/// With several, Raft could reject one while its majority is in doubt and accept the next, which
/// would leave a gap.
async fn propose_all(running: &Running, leader: LeaderId, session: &Arc<Session>) -> bool {
    while let Some(mut proposal) = session.next_proposal().await {
        proposal.registers.extend(acknowledgements(running));
        if !propose(running, leader, proposal).await {
            return false;
        }
        // The completions run the broker, which can take longer than an election timeout, as for a
        // huge transaction.
        let session = Arc::clone(session);
        blocking(move || session.confirm()).await;
    }
    true
}

/// Returns the registers that record how many entries each member has. Only committed entries
/// count, because a member may have to discard the others.
fn acknowledgements(running: &Running) -> Vec<(u64, u64)> {
    let view = running.view();
    let committed = view.metrics.local_committed.next_index();
    let nodes = view.metrics.membership_config.nodes();
    nodes
        .map(|(id, _)| (registers::of_member(*id), view.matched(*id).min(committed)))
        .collect()
}

/// Returns `true` once the entry is committed and applied. After `false`, it may or may not be
/// committed.
async fn propose(running: &Running, leader: LeaderId, proposal: Proposal) -> bool {
    let (responder, result) = ProgressResponder::complete_only();
    let submitted = running
        .raft
        .write(proposal)
        .with_leader(leader)
        .responder(responder)
        .await;
    submitted.is_ok()
        && matches!(result.await, Ok(Ok(_)))
        && running.storage.machine.breakage().is_none()
}

/// Waits until `leader` has lost its role or its majority, or has stalled.
async fn deposed(running: &Running, leader: LeaderId) {
    loop {
        sleep(TICK).await;
        let view = running.view();
        if view.metrics.vote.leader_id != leader
            || !view.has_majority()
            || running.health.lock().is_stalled
        {
            return;
        }
    }
}

/// Lets the broker skip the messages that it cannot read, if no intact member takes over in time.
async fn release_failed_reads(running: &Running, session: &Arc<Session>) -> Infallible {
    session.read_failed().await;
    sleep(HANDOVER_TIMEOUTS * running.election_timeout).await;
    let session = Arc::clone(session);
    blocking(move || session.release_failed_reads()).await;
    pending().await
}

/// Makes the broker block new messages while the journal exceeds `store_limit`, and share the
/// reserve before that. The batches that the broker has already submitted are still accepted.
async fn enforce_limit(running: &Running, session: &Session) -> Infallible {
    let machine = &running.storage.machine;
    let (Some(limit), journal) = (machine.options().store_limit, machine.journal()) else {
        pending().await
    };
    // The active segment is never reclaimed, so sends that are consumed need two segments to
    // alternate between.
    let reserve = (limit / 8).max(2 * machine.options().max_file_length);
    tokio::select! {
        never = report_usage(&journal, session, limit, reserve) => match never {},
        never = reclaim_above(&journal, limit - reserve) => match never {},
    }
}

async fn report_usage(
    journal: &JournalStore,
    session: &Session,
    limit: u64,
    reserve: u64,
) -> Infallible {
    let (mut used_reserve, mut was_full) = (false, false);
    loop {
        let used = journal.used_bytes();
        let (uses_reserve, is_full) = (
            session.reports_reserve() && used > limit - reserve,
            used >= limit,
        );
        if uses_reserve != used_reserve {
            session.notify(StoreEvent::Reserve {
                bytes: uses_reserve.then_some(reserve),
            });
        }
        if is_full && !was_full {
            let reason = format!("the messages have reached `store_limit` ({limit} bytes)");
            tracing::warn!(
                reason,
                "store is full; sends are blocked until space is available"
            );
            session.notify(StoreEvent::Full {
                reason: reason.into(),
            });
        } else if was_full && !is_full {
            tracing::info!("store has free space again");
            session.notify(StoreEvent::SpaceAvailable);
        }
        (used_reserve, was_full) = (uses_reserve, is_full);
        sleep(TICK).await;
    }
}

/// Frees and compacts segments early while the journal is larger than `bytes`.
async fn reclaim_above(journal: &JournalStore, bytes: u64) -> Infallible {
    loop {
        sleep(RECLAIM_INTERVAL).await;
        if journal.used_bytes() > bytes {
            journal.clean_up_now();
        }
    }
}
