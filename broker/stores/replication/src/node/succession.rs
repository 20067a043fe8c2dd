//! Replaces a leader whose process is gone, without waiting for the election timeout.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

use super::{Context, Running};
use crate::Error;

/// A dying process can close its connections before its listener, so the first attempts may be
/// reset instead.
const DIAL_ATTEMPTS: u32 = 3;
const REDIAL_DELAY: Duration = Duration::from_millis(10);
/// The time that the other followers get to notice the loss too.
const FIRST_TURN: Duration = Duration::from_millis(20);
/// The time that a candidate gets before the next one campaigns.
const TURN: Duration = Duration::from_millis(60);

/// Checks on the leader whenever a connection that has carried entries or heartbeats ends.
pub(super) async fn watch_leader(
    context: &Context,
    running: &Running,
) -> Result<Infallible, Error> {
    loop {
        context.leader_disconnected.notified().await;
        Box::pin(replace_if_gone(context, running)).await?;
    }
}

async fn replace_if_gone(context: &Context, running: &Running) -> Result<(), Error> {
    let metrics = running.view().metrics;
    let (this, term) = (metrics.id, metrics.current_term);
    let Some(leader) = metrics.current_leader else {
        return Ok(());
    };
    let Some(member) = metrics.membership_config.get_node(&leader) else {
        return Ok(());
    };
    // The ids are sorted, so all followers agree on the ranks. A learner and the leader itself have
    // none.
    let candidates: Vec<_> = metrics
        .membership_config
        .voter_ids()
        .filter(|id| *id != leader)
        .collect();
    let Some(rank) = candidates.iter().position(|id| *id == this) else {
        return Ok(());
    };
    if !refuses_connections(context, &member.address).await {
        return Ok(());
    }
    tracing::info!(
        "member `{}`, which led in term {term}, refuses connections",
        member.name
    );
    // A transfer to the lost leader itself only ends its lease here, and Raft ignores it if the
    // vote has changed.
    let request = TransferLeaderRequest::new(metrics.vote, leader, None);
    _ = running
        .raft
        .handle_transfer_leader(request)
        .await
        .map_err(Error::io)?;

    // The turns repeat, because the candidate with the longest log may ask before the others have
    // noticed the loss.
    let (start, mut pause) = (Instant::now(), FIRST_TURN + TURN * rank as u32);
    while start.elapsed() < running.election_timeout {
        sleep(pause).await;
        let latest = running.view().metrics;
        if latest.current_leader != Some(leader) || latest.current_term != term {
            break;
        }
        // The pre-vote fails while a majority still honours the lease, so one mistaken follower
        // deposes nobody.
        running
            .raft
            .trigger()
            .elect(true)
            .await
            .map_err(Error::io)?;
        pause = TURN * candidates.len() as u32;
    }
    Ok(())
}

/// Returns whether nothing listens at `address`. A timeout or another error says nothing about the
/// process.
async fn refuses_connections(context: &Context, address: &str) -> bool {
    for _ in 0..DIAL_ATTEMPTS {
        let connecting = Box::pin(context.dialer.connect(address, None));
        match timeout(context.options.election_timeout, connecting).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            Ok(Err(_)) => {}
            Ok(Ok(_)) | Err(_) => return false,
        }
        sleep(REDIAL_DELAY).await;
    }
    false
}
