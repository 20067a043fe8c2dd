//! Sends Raft's requests to another member.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;

use super::{Connection, Dialer, IDLE_TIMEOUT, Installation, RaftRequest, Request, Warnings};
use crate::Member;
use crate::storage::{Machine, SnapshotData, registers};
use crate::types::{Lineage, NodeId, Types, Vote, entry_bytes};

/// The lowest rate at which a member is expected to receive or verify data, in bytes per second.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;
/// The time that a member gets for the fixed work of one step of a snapshot.
const SNAPSHOT_STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The growth of the journal, in bytes, at which an overdue snapshot is abandoned even if the store is not full.
const MAX_GROWTH_BYTES: u64 = 1 << 30;

/// Creates a [`Peer`] for each member.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) machine: Machine,
    pub(crate) dialer: Dialer,
    pub(crate) cluster: Arc<Mutex<Lineage>>,
    /// The time that a member gets to answer a small request.
    pub(crate) timeout: Duration,
    pub(crate) warnings: Arc<Warnings>,
    /// While it is set, no entries and no heartbeats are sent.
    pub(crate) is_silent: Arc<AtomicBool>,
    /// Held for reading during each export. The journal frees space only when there is none.
    pub(crate) exports: Arc<RwLock<()>>,
}

pub(crate) struct Peer {
    peers: Peers,
    id: NodeId,
    member: Member,
    /// The connection and the time of its last use. It is taken during a request, so that a cancelled request
    /// closes it.
    idle: Option<(Connection, Instant)>,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, id: NodeId, member: &Member) -> Peer {
        Peer { peers: self.clone(), id, member: member.clone(), idle: None }
    }
}

impl Peer {
    async fn call<T: DeserializeOwned>(&mut self, request: RaftRequest, timeout: Duration) -> io::Result<T> {
        let (Peers { dialer, cluster, .. }, idle) = (&self.peers, self.idle.take());
        let cluster = cluster.lock().clone();
        let exchange = async {
            let mut connection = match idle {
                Some((connection, used)) if used.elapsed() < IDLE_TIMEOUT / 2 => connection,
                _ => dialer.connect(&self.member.address, Some((cluster, self.id))).await?,
            };
            let reply = dialer.call(&mut connection, &self.member, &Request::Raft(request)).await?;
            io::Result::Ok((connection, reply))
        };
        let (connection, reply) = tokio::time::timeout(timeout, exchange).await??;
        self.idle = Some((connection, Instant::now()));
        Ok(reply)
    }

    async fn rpc<T: DeserializeOwned>(
        &mut self,
        request: RaftRequest,
        bytes: u64,
    ) -> Result<T, RPCError<Types>> {
        let result = self.call(request, self.peers.timeout + time_for(bytes)).await;
        result.map_err(|error| self.unreachable(&error).into())
    }

    /// Ignores the answer of a member that has lost entries. It could elect a leader that lacks them too.
    async fn ask_for_vote(&mut self, request: RaftRequest) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let acknowledged = self.peers.machine.summary().acknowledged;
        let expected = acknowledged.get(&registers::of_member(self.id)).copied().unwrap_or(0);
        let response: VoteResponse<Types> = self.rpc(request, 0).await?;
        if response.last_log_id.next_index() < expected {
            let error = io::Error::other("it has lost entries that it had acknowledged, and cannot vote");
            return Err(self.unreachable(&error).into());
        }
        Ok(response)
    }

    fn unreachable(&self, error: &io::Error) -> Unreachable<Types> {
        let Member { name, address } = &self.member;
        self.peers.warnings.log(&format!("cannot reach member `{name}` at {address}"), error);
        Unreachable::new(error)
    }

    async fn send_snapshot(&mut self, vote: Vote, machine: &Machine) -> io::Result<SnapshotResponse<Types>> {
        // An export costs a checkpoint, so first see whether the member is there.
        let Peers { dialer, cluster, timeout, .. } = &self.peers;
        let cluster = cluster.lock().clone();
        let connecting = dialer.connect(&self.member.address, Some((cluster, self.id)));
        self.idle = Some((tokio::time::timeout(*timeout, connecting).await??, Instant::now()));
        let exports = Arc::clone(&self.peers.exports);
        let exporting = exports.read().await;
        let (meta, mut outgoing) = machine.export().await?;
        if meta.last_log_id.is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(io::Error::other("another member has become the leader"));
        }
        let bytes = outgoing.bytes();
        tracing::info!("sending a snapshot of {bytes} bytes to member `{}`", self.member.name);
        let (start, used_at_start) = (Instant::now(), machine.journal().used_bytes());
        while let Some(chunk) = outgoing.next_chunk().await? {
            let growth = machine.journal().used_bytes().saturating_sub(used_at_start);
            if must_abandon(bytes, start.elapsed(), growth, is_full(machine)) {
                drop((outgoing, exporting));
                // Overlapping attempts for two slow members would never let the journal free anything.
                drop(exports.write().await);
                return Err(io::Error::other(
                    "it copies the snapshot too slowly, and the leader needs the space of consumed messages",
                ));
            }
            let patience = chunk_timeout(machine, self.peers.timeout);
            self.call::<()>(RaftRequest::SnapshotChunk(chunk), patience).await?;
        }
        drop((outgoing, exporting));
        match self
            .call(RaftRequest::InstallSnapshot(vote, meta), SNAPSHOT_STEP_TIMEOUT + time_for(bytes))
            .await?
        {
            Installation::Done(response) => Ok(response),
            Installation::Corrupt(reason) => {
                // If the original is corrupt too, this node must give way to one that has good data.
                machine.verify().await;
                Err(io::Error::other(reason))
            }
        }
    }
}

/// Returns the time that a member gets for one chunk. The journal frees no space during a snapshot, so while a full
/// store blocks sends, the member gets only `request_timeout`.
fn chunk_timeout(machine: &Machine, request_timeout: Duration) -> Duration {
    if is_full(machine) { request_timeout.min(SNAPSHOT_STEP_TIMEOUT) } else { SNAPSHOT_STEP_TIMEOUT }
}

/// Returns whether a snapshot of `bytes` must end so that the journal, which has grown by `growth` bytes meanwhile,
/// can free space. A slow member may take any time while that harms nobody.
fn must_abandon(bytes: u64, elapsed: Duration, growth: u64, is_full: bool) -> bool {
    let is_overdue = elapsed > SNAPSHOT_STEP_TIMEOUT + time_for(bytes);
    is_overdue && (is_full || growth >= MAX_GROWTH_BYTES)
}

fn is_full(machine: &Machine) -> bool {
    machine.options().store_limit.is_some_and(|limit| machine.journal().used_bytes() >= limit)
}

fn time_for(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        if self.peers.is_silent.load(Ordering::Relaxed) {
            let error = io::Error::other("this member's disk does not respond");
            return Err(Unreachable::<Types>::new(&error).into());
        }
        let bytes = request.entries.iter().map(entry_bytes).sum();
        self.rpc(RaftRequest::Append(request), bytes).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(RaftRequest::Vote(request)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(RaftRequest::PreVote(request)).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.rpc(RaftRequest::TransferLeader(request), 0).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData::Live(machine) = snapshot.snapshot else {
            return Err(ReplicationClosed::new("a received snapshot cannot be sent").into());
        };
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = self.send_snapshot(vote, &machine) => sent,
        };
        // Closing the connection discards a partial copy.
        self.idle = None;
        sent.map_err(|error| self.unreachable(&error).into())
    }
}

#[cfg(test)]
mod tests {
    use corriere_journal::JournalOptions;
    use corriere_store::fs::SimFileSystem;

    use super::*;
    use crate::error::Failure;
    use crate::storage::Storage;

    #[test]
    fn snapshot_is_abandoned_only_if_it_is_overdue_and_the_leader_needs_the_space() {
        let (bytes, on_time, late) = (200 << 20, Duration::from_secs(130), Duration::from_secs(131));
        assert!(!must_abandon(bytes, on_time, 8 << 30, true));
        assert!(!must_abandon(bytes, 100 * late, 1 << 20, false));
        assert!(must_abandon(bytes, late, 0, true));
        assert!(must_abandon(bytes, late, 1 << 30, false));
    }

    #[tokio::test]
    async fn stalled_snapshot_is_abandoned_sooner_while_the_store_is_full() {
        let short = Duration::from_secs(4);
        for (limit, expected) in
            [(None, SNAPSHOT_STEP_TIMEOUT), (Some(1 << 30), SNAPSHOT_STEP_TIMEOUT), (Some(0), short)]
        {
            let mut options = JournalOptions::new("/data");
            (options.max_file_length, options.store_limit) = (64 << 10, limit);
            let storage =
                Storage::open(Arc::new(SimFileSystem::new()), options, &Failure::default()).await.unwrap();
            assert_eq!(chunk_timeout(&storage.machine, short), expected, "{limit:?}");
        }
    }
}
