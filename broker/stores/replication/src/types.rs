//! The types that members store and exchange.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::io;

use bytes::Bytes;
use openraft::type_config::alias;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Member;

openraft::declare_raft_types!(pub(crate) Types: D = Proposal, R = (), Node = Member);

pub(crate) type Metrics = openraft::RaftMetrics<Types>;
pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type LeaderId = alias::LeaderIdOf<Types>;
pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<NodeId, Member>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// Identifies one data directory of a member. A member that lost its directory has forgotten its
/// votes and entries, so it must return under a new id.
pub(crate) type NodeId = u64;

/// The contents of a log entry.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// Store operations, encoded as journal records.
    pub(crate) operations: Bytes,
    /// The new values of [registers](crate::storage::registers).
    pub(crate) registers: Vec<(u64, u64)>,
    /// A random number in a leader's first proposal. A member that has forgotten its vote can lead
    /// twice in one term.
    #[serde(default)]
    pub(crate) takeover: Option<u64>,
}

/// The identity of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(crate) id: u64,
    /// The clusters that this one has replaced by promotion.
    pub(crate) predecessors: Vec<u64>,
}

impl Lineage {
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.predecessors.contains(&other.id)
    }
}

pub(crate) fn random_id() -> u64 {
    RandomState::new().hash_one(std::time::SystemTime::now())
}

/// Returns the approximate size of an entry in bytes. The fixed part also bounds the number of
/// entries that fit in a limit.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    const FIXED_BYTES: u64 = 1_024;
    match &entry.payload {
        openraft::EntryPayload::Normal(proposal) => FIXED_BYTES + proposal.operations.len() as u64,
        _ => FIXED_BYTES,
    }
}

pub(crate) fn encode(out: &mut Vec<u8>, value: &impl Serialize) -> io::Result<()> {
    rmp_serde::encode::write(out, value).map_err(io::Error::other)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

// Message bodies must not reach the log output.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} bytes, {} registers",
            self.operations.len(),
            self.registers.len()
        )
    }
}
