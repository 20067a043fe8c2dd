//! Sends Raft's requests to another member.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{
    Connection, Dialer, Frame, IDLE_TIMEOUT, Installation, Progress, RaftRequest, Reply, Request,
    Warnings, time_for,
};
use crate::Member;
use crate::storage::{Machine, SnapshotData, Storage, offload, registers};
use crate::types::{Lineage, LogId, NodeId, Types, Vote, entry_bytes};

/// The time that a member gets for the fixed work of one step of a snapshot.
const SNAPSHOT_STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The growth of the journal, in bytes, at which an overdue snapshot is abandoned even if the store
/// is not full.
const MAX_GROWTH_BYTES: u64 = 1 << 30;
/// The pause after a member has refused a snapshot. It doubles with each further refusal.
const FIRST_SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
const MAX_SNAPSHOT_PAUSE: Duration = Duration::from_secs(60);

/// A connection and the time of its last use.
type IdleConnection = (Connection, Instant);

/// Creates a [`Peer`] for each member.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) storage: Storage,
    pub(crate) dialer: Dialer,
    pub(crate) cluster: Arc<Mutex<Lineage>>,
    /// The time that a member gets to answer a small request, or to receive one piece of a large
    /// one.
    pub(crate) timeout: Duration,
    pub(crate) election_timeout: Duration,
    pub(crate) progress: Arc<Progress>,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) restraint: Arc<Restraint>,
    /// Held for reading during each export. The journal frees space only when there is none.
    pub(crate) exports: Arc<RwLock<()>>,
    /// When each member last refused a snapshot, and the pause before it gets the next.
    pub(crate) refusals: Arc<Mutex<HashMap<NodeId, (Instant, Duration)>>>,
    /// The connection on which each member last voted. Raft creates a new [`Peer`] for each
    /// election.
    pub(crate) voting: Arc<Mutex<HashMap<NodeId, IdleConnection>>>,
}

/// What a node refrains from while it gives way to another leader.
#[derive(Default)]
pub(crate) struct Restraint {
    /// While it is set, no entries and no heartbeats are sent.
    pub(crate) is_silent: AtomicBool,
    /// While it is set, the node does not campaign. It still votes.
    pub(crate) stands_aside: AtomicBool,
}

pub(crate) struct Peer {
    peers: Peers,
    id: NodeId,
    member: Member,
    /// It is taken during a request, so that a cancelled request closes it.
    idle: Option<IdleConnection>,
    heartbeat: Option<Heartbeat>,
    /// The size of the chunks of the current snapshot that the member has stored, in bytes.
    copied_bytes: u64,
}

/// A request without entries that is under way. Its task has the connection, and returns it in a
/// [`Peer`].
struct Heartbeat {
    /// The leader's vote, and the entry that it expects the member to have.
    question: (Vote, Option<LogId>),
    sent: Instant,
    task: JoinHandle<io::Result<(Peer, StreamAppendResult<Types>)>>,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, id: NodeId, member: &Member) -> Peer {
        Peer {
            peers: self.clone(),
            id,
            member: member.clone(),
            idle: None,
            heartbeat: None,
            copied_bytes: 0,
        }
    }
}

impl Peer {
    /// Makes a request, which may take any time while it advances. Each step gets `patience`, and
    /// the reply also gets the time to process `bytes`.
    async fn call<T: DeserializeOwned + Send + 'static>(
        &mut self,
        request: RaftRequest,
        bytes: u64,
        patience: Duration,
    ) -> io::Result<T> {
        let Peers {
            dialer,
            cluster,
            progress,
            ..
        } = &self.peers;
        let mut connection = match self.idle.take() {
            Some((connection, used)) if used.elapsed() < IDLE_TIMEOUT / 2 => connection,
            _ => {
                let target = Some((cluster.lock().clone(), self.id));
                timeout(
                    patience,
                    Box::pin(dialer.connect(&self.member.address, target)),
                )
                .await??
            }
        };
        dialer.simulate(&self.member).await?;
        let request = Request::Raft(request, self.peers.storage.fingerprint());
        let frame = offload(bytes, move || Frame::new(&request)).await?;
        connection.patience = patience;
        connection
            .write_frame(frame, |offset| {
                progress.advance(self.id, self.copied_bytes + offset);
            })
            .await?;
        connection.patience += time_for(bytes);
        let reply = connection.read_reply().await?;
        dialer.simulate(&self.member).await?;
        self.idle = Some((connection, Instant::now()));
        Ok(reply)
    }

    async fn rpc<T: DeserializeOwned + Send + 'static>(
        &mut self,
        request: RaftRequest,
        bytes: u64,
    ) -> Result<T, RPCError<Types>> {
        let result = self.call(request, bytes, self.peers.timeout).await;
        result.map_err(|error| self.unreachable(&error).into())
    }

    /// Sends a request without entries. If it is cancelled, the request continues in a task, and
    /// its reply answers the next heartbeat if that one asks the same.
    async fn send_heartbeat(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> io::Result<StreamAppendResult<Types>> {
        let (question, election_timeout) = (
            (request.vote, request.prev_log_id),
            self.peers.election_timeout,
        );
        if let Some(earlier) = &mut self.heartbeat
            && let Ok(Ok((peer, response))) = (&mut earlier.task).await
        {
            self.idle = peer.idle;
            if earlier.question == question && earlier.sent.elapsed() < election_timeout {
                self.heartbeat = None;
                return Ok(response);
            }
        }

        self.heartbeat = None;
        let mut peer = self.peers.new_client(self.id, &self.member).await;
        peer.idle = self.idle.take();
        let task = tokio::spawn(async move {
            let response = peer
                .call(RaftRequest::Append(request), 0, 2 * election_timeout)
                .await?;
            Ok((peer, response))
        });
        let heartbeat = self.heartbeat.insert(Heartbeat {
            question,
            sent: Instant::now(),
            task,
        });
        let result = (&mut heartbeat.task).await;
        self.heartbeat = None;
        let (peer, response) = result??;
        self.idle = peer.idle;
        Ok(response)
    }

    /// Sends a request for a vote. An election lasts for half an election timeout, which a TLS
    /// handshake on a busy machine can exceed every time. The request therefore continues in a
    /// task, and leaves its connection for the next election.
    async fn send_vote_request(
        &mut self,
        kind: fn(VoteRequest<Types>) -> RaftRequest,
        request: VoteRequest<Types>,
    ) -> io::Result<VoteResponse<Types>> {
        let (mut peer, patience) = (
            self.peers.new_client(self.id, &self.member).await,
            self.peers.timeout,
        );
        peer.idle = self.peers.voting.lock().remove(&self.id);
        let task = tokio::spawn(async move {
            let is_reused = peer.idle.is_some();
            let mut result = peer
                .call::<VoteResponse<Types>>(kind(request.clone()), 0, patience)
                .await;
            // The member may have restarted since the last election.
            if is_reused && result.is_err() {
                result = peer.call(kind(request), 0, patience).await;
            }
            if let Some(idle) = peer.idle.take() {
                peer.peers.voting.lock().insert(peer.id, idle);
            }
            result
        });
        task.await?
    }

    /// Ignores the answer of a member that has lost entries. It could elect a leader that lacks
    /// them too.
    async fn ask_for_vote(
        &mut self,
        kind: fn(VoteRequest<Types>) -> RaftRequest,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let acknowledged = self.peers.storage.machine.summary().acknowledged;
        let expected = acknowledged
            .get(&registers::of_member(self.id))
            .copied()
            .unwrap_or(0);
        let response = self
            .send_vote_request(kind, request)
            .await
            .map_err(|error| self.unreachable(&error))?;
        if response.last_log_id.next_index() < expected {
            let error =
                io::Error::other("it has lost entries that it had acknowledged, and cannot vote");
            return Err(self.unreachable(&error).into());
        }
        Ok(response)
    }

    fn record_outcome(&self, has_arrived: bool) {
        if has_arrived {
            self.peers.progress.finish(self.id);
        } else {
            self.peers.progress.fail(self.id);
        }
    }

    fn unreachable(&self, error: &io::Error) -> Unreachable<Types> {
        let Member { name, address } = &self.member;
        self.peers
            .warnings
            .log(&format!("cannot reach member `{name}` at {address}"), error);
        Unreachable::new(error)
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote,
        machine: &Machine,
    ) -> io::Result<SnapshotResponse<Types>> {
        let refusal = self.peers.refusals.lock().get(&self.id).copied();
        if let Some((time, pause)) = refusal {
            sleep(pause.saturating_sub(time.elapsed())).await;
        }
        // An export costs a checkpoint, so first see whether the member is there and has room.
        let offer = RaftRequest::OfferSnapshot(machine.journal().used_bytes());
        self.call::<()>(offer, 0, self.peers.timeout).await?;
        let exports = Arc::clone(&self.peers.exports);
        let exporting = exports.read().await;
        let (meta, mut outgoing) = machine.export().await?;
        if meta
            .last_log_id
            .is_some_and(|last| last.leader_id > vote.leader_id)
        {
            return Err(io::Error::other("another member has become the leader"));
        }

        let bytes = outgoing.bytes();
        tracing::info!(
            "sending a snapshot of {bytes} bytes to member `{}`",
            self.member.name
        );
        let (start, used_at_start) = (Instant::now(), machine.journal().used_bytes());
        while let Some(chunk) = outgoing.next_chunk().await? {
            let growth = machine.journal().used_bytes().saturating_sub(used_at_start);
            if must_abandon(bytes, start.elapsed(), growth, is_full(machine)) {
                drop((outgoing, exporting));
                // Overlapping attempts for two slow members would never let the journal free
                // anything.
                drop(exports.write().await);
                return Err(io::Error::other(
                    "it copies the snapshot too slowly, and the leader needs the space of consumed messages",
                ));
            }
            let patience = chunk_timeout(machine, self.peers.timeout);
            let chunk_bytes = chunk.bytes();
            let stored: Reply<()> = self
                .call(RaftRequest::SnapshotChunk(chunk), chunk_bytes, patience)
                .await?;
            stored.map_err(|reason| self.record_refusal(reason))?;
            self.copied_bytes += chunk_bytes;
            self.peers.progress.advance(self.id, self.copied_bytes);
        }

        drop((outgoing, exporting));
        self.peers.progress.begin_installation(self.id);
        match self
            .call(
                RaftRequest::InstallSnapshot(vote, meta),
                bytes,
                SNAPSHOT_STEP_TIMEOUT,
            )
            .await?
        {
            Installation::Done(response) => {
                self.peers.refusals.lock().remove(&self.id);
                Ok(response)
            }
            Installation::Corrupt(reason) => {
                // If the original is corrupt too, this node must give way to one that has good
                // data.
                machine.journal().scrub_now();
                Err(self.record_refusal(reason))
            }
            Installation::Failed(reason) => Err(self.record_refusal(reason)),
        }
    }

    /// Delays the member's next snapshot, which would probably fail in the same way, and returns
    /// the error.
    fn record_refusal(&self, reason: String) -> io::Error {
        let mut refusals = self.peers.refusals.lock();
        let pause = refusals
            .get(&self.id)
            .map_or(FIRST_SNAPSHOT_PAUSE, |(_, last)| 2 * *last);
        refusals.insert(self.id, (Instant::now(), pause.min(MAX_SNAPSHOT_PAUSE)));
        io::Error::other(reason)
    }
}

/// Returns the time that a member gets for one step of a chunk. The journal frees no space during a
/// snapshot, so while a full store blocks sends, the member gets only `request_timeout`.
fn chunk_timeout(machine: &Machine, request_timeout: Duration) -> Duration {
    if is_full(machine) {
        request_timeout.min(SNAPSHOT_STEP_TIMEOUT)
    } else {
        SNAPSHOT_STEP_TIMEOUT
    }
}

/// Returns whether a snapshot of `bytes` must end so that the journal, which has grown by `growth`
/// bytes meanwhile, can free space. A slow member may take any time while that harms nobody.
fn must_abandon(bytes: u64, elapsed: Duration, growth: u64, is_full: bool) -> bool {
    let is_overdue = elapsed > SNAPSHOT_STEP_TIMEOUT + time_for(bytes);
    is_overdue && (is_full || growth >= MAX_GROWTH_BYTES)
}

fn is_full(machine: &Machine) -> bool {
    machine
        .options()
        .store_limit
        .is_some_and(|limit| machine.journal().used_bytes() >= limit)
}

fn giving_way() -> RPCError<Types> {
    Unreachable::<Types>::new(&io::Error::other(
        "this member is giving way to another leader",
    ))
    .into()
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        if self.peers.restraint.is_silent.load(Ordering::Relaxed) {
            return Err(giving_way());
        }
        let response = if request.entries.is_empty() {
            // Raft dates a reply from the moment at which its heartbeat fell due. On a busy link,
            // the leader would lose its majority by that reckoning, so a late reply answers a later
            // heartbeat instead.
            let reply = timeout(option.hard_ttl(), self.send_heartbeat(request)).await;
            let reply = reply.map_err(|elapsed| Unreachable::<Types>::new(&elapsed))?;
            reply.map_err(|error| self.unreachable(&error))?
        } else {
            let bytes = request.entries.iter().map(entry_bytes).sum();
            let result = self.rpc(RaftRequest::Append(request), bytes).await;
            self.record_outcome(result.is_ok());
            result?
        };
        Ok(response.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(RaftRequest::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if self.peers.restraint.stands_aside.load(Ordering::Relaxed) {
            return Err(giving_way());
        }
        self.ask_for_vote(RaftRequest::PreVote, request).await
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
        (self.idle, self.copied_bytes) = (None, 0);
        self.record_outcome(sent.is_ok());
        sent.map_err(|error| self.unreachable(&error).into())
    }
}

#[cfg(test)]
mod tests {
    use corriere_broker_journal::JournalOptions;
    use corriere_broker_simulation::SimFileSystem;

    use super::*;
    use crate::error::Failure;

    #[test]
    fn snapshot_is_abandoned_only_if_it_is_overdue_and_the_leader_needs_the_space() {
        let (bytes, on_time, late) = (
            200 << 20,
            Duration::from_secs(130),
            Duration::from_secs(131),
        );
        assert!(!must_abandon(bytes, on_time, 8 << 30, true));
        assert!(!must_abandon(bytes, 100 * late, 1 << 20, false));
        assert!(must_abandon(bytes, late, 0, true));
        assert!(must_abandon(bytes, late, 1 << 30, false));
    }

    #[tokio::test]
    async fn stalled_snapshot_is_abandoned_sooner_while_the_store_is_full() {
        let short = Duration::from_secs(4);
        for (limit, expected) in [
            (None, SNAPSHOT_STEP_TIMEOUT),
            (Some(1 << 30), SNAPSHOT_STEP_TIMEOUT),
            (Some(0), short),
        ] {
            let mut options = JournalOptions::new("/data");
            (options.max_file_length, options.store_limit) = (64 << 10, limit);
            let storage =
                Storage::open(Arc::new(SimFileSystem::new()), options, &Failure::default())
                    .await
                    .unwrap();
            assert_eq!(
                chunk_timeout(&storage.machine, short),
                expected,
                "{limit:?}"
            );
        }
    }
}
