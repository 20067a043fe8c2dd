//! Passes the leader's entries and heartbeats to Raft.
//!
//! Raft answers a heartbeat only when all earlier entries are fsynced, so a large entry would cost
//! the leader its majority. While such a write takes a plausible time, this node repeats its last
//! acknowledgement instead.

use std::pin::pin;
use std::time::Instant;

use openraft::RaftLogReader;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::time::timeout;

use super::Running;
use crate::network::patience;
use crate::types::{LogId, Types, Vote, entry_bytes};

/// What Raft has last told the leader, and what it has been asked to write since.
#[derive(Default)]
pub(super) struct Acknowledged {
    /// The leader's vote, and the last of its entries that is known to be durable here.
    position: Option<(Vote, Option<LogId>)>,
    time: Option<Instant>,
    writing_bytes: u64,
}

pub(super) async fn append(
    running: &Running,
    request: AppendEntriesRequest<Types>,
) -> Result<StreamAppendResult<Types>, RaftError<Types>> {
    let (vote, is_heartbeat) = (request.vote, request.entries.is_empty());
    let last = request
        .entries
        .last()
        .map(|entry| entry.log_id)
        .or(request.prev_log_id);
    if !is_heartbeat {
        running.acknowledged.lock().writing_bytes = request.entries.iter().map(entry_bytes).sum();
    }

    let mut appending = pin!(running.raft.append_entries(request));
    // Most of the leader's time for a heartbeat must remain for the network.
    let response = match timeout(running.election_timeout / 16, &mut appending).await {
        Ok(response) => response?,
        Err(_) if is_heartbeat && may_repeat(running, vote, last).await => {
            return Ok(Ok(last));
        }
        Err(_) => appending.await?,
    };
    if response.is_ok() {
        let mut acknowledged = running.acknowledged.lock();
        acknowledged.time = Some(Instant::now());
        if !acknowledged.covers(vote, last) {
            acknowledged.position = Some((vote, last));
        }
    }
    Ok(response.map_err(Into::into))
}

/// Returns whether this node still follows `vote`, has told it that it has `entry`, and has a disk
/// that may be working.
async fn may_repeat(running: &Running, vote: Vote, entry: Option<LogId>) -> bool {
    let follows = running
        .storage
        .log
        .clone()
        .read_vote()
        .await
        .is_ok_and(|current| current == Some(vote));
    let acknowledged = running.acknowledged.lock();
    let limit = patience(running.election_timeout, acknowledged.writing_bytes);
    follows
        && acknowledged.covers(vote, entry)
        && acknowledged.time.is_some_and(|time| time.elapsed() < limit)
}

impl Acknowledged {
    fn covers(&self, vote: Vote, entry: Option<LogId>) -> bool {
        self.position
            .is_some_and(|(leader, last)| leader == vote && entry <= last)
    }
}
