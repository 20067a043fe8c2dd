//! The protocol between members, which the `corriere cluster` commands also use.
//!
//! A connection carries one request at a time, and each gets one reply. The first request is a
//! [`Hello`].

mod dialer;
mod frames;
mod handshakes;
mod peer;
mod progress;

use std::collections::BTreeMap;

use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteRequest};
use serde::{Deserialize, Serialize};

pub(crate) use self::dialer::{Dialer, Warnings, host};
pub(crate) use self::frames::{Connection, Frame, HELLO_BYTES, IDLE_TIMEOUT, MAX_FRAME_BYTES};
pub(crate) use self::handshakes::Handshakes;
pub(crate) use self::peer::{Peers, Restraint};
pub(crate) use self::progress::{Progress, patience, time_for};
use crate::storage::{Chunk, Fingerprint, History};
use crate::types::{Lineage, NodeId, SnapshotMeta, Types, Vote};
use crate::{ClusterStatus, Member};

/// Changes whenever members of different versions can no longer replicate, which includes every
/// change of the store format. The frames, the first two requests' order and the encoding of a
/// rejection are the same in all versions.
pub(crate) const PROTOCOL_VERSION: u32 = 5;

/// The reply to a request: its result, or the reason why it was rejected.
pub(crate) type Reply<T> = Result<T, String>;

/// The first request on a connection, preceded by the protocol version. The reply is `()`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The name of the calling member, or an empty string for an operator.
    pub(crate) name: String,
    /// The caller's cluster, and the node that it expects at this address. Raft's requests require
    /// it.
    pub(crate) target: Option<(Lineage, NodeId)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// The reply is a [`Report`].
    Report,
    /// Only the leader accepts it. The reply is `()`.
    Change(Change),
    /// It is rejected if the fingerprint contradicts what the receiver has applied.
    Raft(RaftRequest, Fingerprint),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Asks to become the node of the member `name`.
    Join {
        name: String,
        id: NodeId,
    },
    /// Asks whether the named member may set its files aside now, and join again without data.
    Repair(String),
    Add(Member),
    Remove(String),
    /// Transfers leadership to the named member, or to the most up-to-date one.
    Transfer(Option<String>),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum RaftRequest {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    TransferLeader(TransferLeaderRequest<Types>),
    /// Asks whether the member can receive a snapshot of about this many bytes. The reply is `()`.
    OfferSnapshot(u64),
    /// The first one on a connection starts a snapshot. The reply is a [`Reply`] that tells whether
    /// the chunk is stored.
    SnapshotChunk(Chunk),
    /// The reply is an [`Installation`].
    InstallSnapshot(Vote, SnapshotMeta),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Installation {
    Done(SnapshotResponse<Types>),
    /// The copy did not pass verification, for the given reason.
    Corrupt(String),
    /// The member could not verify the copy, for example because its disk is full.
    Failed(String),
}

/// What a node tells others about itself.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) id: NodeId,
    pub(crate) cluster: Option<Lineage>,
    /// Whether the node had queues, subscriptions, records or prepared transactions when it
    /// started.
    pub(crate) has_data: bool,
    /// Whether the node has founded `cluster` or has received its first snapshot.
    pub(crate) has_cluster_data: bool,
    /// Whether the node answers Raft's requests.
    pub(crate) is_running: bool,
    /// The ids in the node's membership.
    pub(crate) ids: Vec<NodeId>,
    /// The node's copy of the [registers](crate::storage::registers) of the members.
    pub(crate) acknowledged: BTreeMap<u64, u64>,
    pub(crate) history: History,
    /// The leader, if the node has heard from it recently.
    pub(crate) leader: Option<Member>,
    pub(crate) status: ClusterStatus,
}
