//! The state machine's own state, which it keeps in the journal's facts.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_journal::replica::decode_operations;
use corriere_broker_journal::{InFlight, JournalStore};
use corriere_broker_store::{Fact, REPLICA_PREFIX, Recovered, StoreError, StoreOperation};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::history::{self, History};
use super::{journal, registers};
use crate::error::Error;
use crate::types::{LeaderId, LogId, SnapshotMeta, StoredMembership};

/// The fact with the [`Header`] as JSON. The value of every other fact is one integer.
const HEADER: &str = "header";
/// The fact with the index of the last applied entry.
const APPLIED: &str = "applied";
/// The fact with the hash of the applied entries.
const HASH: &str = "hash";
/// Followed by an index, the fact of a mark of the [`History`]. The remaining facts are named after
/// their register.
const MARK_PREFIX: &str = "mark-";

#[derive(Default)]
pub(super) struct State {
    pub(super) header: Header,
    pub(super) index: u64,
    pub(super) registers: BTreeMap<u64, u64>,
    pub(super) history: History,
}

/// A copy of a part of the state, which can be read while the journal is busy.
#[derive(Clone)]
pub(crate) struct Summary {
    /// The cluster whose messages the journal holds.
    pub(super) cluster: Option<u64>,
    /// The [registers] of the members.
    pub(crate) acknowledged: BTreeMap<u64, u64>,
    pub(super) applied: Option<LogId>,
    pub(crate) history: History,
}

/// The part of the state that rarely changes.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster: Option<u64>,
    /// The leader that proposed the last applied entry.
    pub(super) leader: Option<LeaderId>,
    pub(super) membership: StoredMembership,
}

impl State {
    /// Reads the state, and every message. Also describes the first unreadable message, if there is
    /// one.
    pub(super) async fn verify(
        journal: &JournalStore,
        directory: &Path,
    ) -> Result<(Self, Option<String>), Error> {
        let contents = journal
            .contents()
            .map_err(|error| Error::from_store(directory, &error))?;
        let damage = match journal::read_all(journal, &contents, |_, _| {}).await {
            Ok(()) => None,
            Err(error @ (StoreError::Corrupt { .. } | StoreError::Io(_))) => {
                Some(error.to_string())
            }
            Err(error) => return Err(Error::io(error)),
        };
        let state =
            Self::read(&contents).map_err(|error| Error::damaged(directory, error.to_string()))?;
        Ok((state, damage))
    }

    pub(super) fn read(contents: &Recovered) -> io::Result<Self> {
        let (mut state, mut hash) = (Self::default(), None);
        for fact in &contents.facts {
            let Some(name) = fact.key.strip_prefix(REPLICA_PREFIX) else {
                continue;
            };
            if name == HEADER {
                state.header = serde_json::from_slice(&fact.value)?;
                continue;
            }
            let integer =
                u64::from_le_bytes(<[u8; 8]>::try_from(&fact.value[..]).map_err(io::Error::other)?);
            if name == APPLIED {
                state.index = integer;
            } else if name == HASH {
                hash = Some(integer);
            } else if let Some(index) = name.strip_prefix(MARK_PREFIX) {
                state
                    .history
                    .marks
                    .insert(index.parse().map_err(io::Error::other)?, integer);
            } else {
                state
                    .registers
                    .insert(name.parse().map_err(io::Error::other)?, integer);
            }
        }

        if let Some(hash) = hash {
            state.history.recent.insert(state.index, hash);
        }
        Ok(state)
    }

    fn applied(&self) -> Option<LogId> {
        self.header
            .leader
            .map(|leader| LogId::new(leader, self.index))
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied(),
            last_membership: self.header.membership.clone(),
        }
    }

    pub(super) fn summary(&self) -> Summary {
        let members = self.registers.range(registers::FIRST_MEMBER..);
        Summary {
            cluster: self.header.cluster,
            acknowledged: members.map(|(number, value)| (*number, *value)).collect(),
            applied: self.applied(),
            history: self.history.clone(),
        }
    }

    pub(super) fn header_operation(&self) -> io::Result<StoreOperation> {
        Ok(StoreOperation::PutFact(Fact::new(
            key(HEADER),
            serde_json::to_vec(&self.header)?,
        )))
    }

    /// Returns the operations that end each batch. They store the index and the hash of the last
    /// applied entry.
    pub(super) fn position_operations(&self) -> [StoreOperation; 2] {
        [
            set_integer(HASH, self.history.hash()),
            set_integer(APPLIED, self.index),
        ]
    }

    /// Marks the last applied entry in the history, and adds the operations that store the mark.
    pub(super) fn mark(&mut self, operations: &mut Vec<StoreOperation>) {
        if let Some(dropped) = self.history.mark() {
            operations.push(StoreOperation::DeleteFact(key(&format!(
                "{MARK_PREFIX}{dropped}"
            ))));
        }
        operations.push(set_integer(
            &format!("{MARK_PREFIX}{}", self.index),
            self.history.hash(),
        ));
    }

    /// Updates the state, and adds the operations that apply `entry` to the journal, except for its
    /// position.
    pub(super) fn apply(
        &mut self,
        entry: crate::types::Entry,
        operations: &mut Vec<StoreOperation>,
    ) -> io::Result<()> {
        let mut header_changed =
            self.header.leader.replace(entry.log_id.leader_id) != Some(entry.log_id.leader_id);
        self.index = entry.log_id.index;
        self.history.push(entry.log_id, history::digest(&entry));
        if header_changed
            || matches!(&entry.payload, EntryPayload::Normal(it) if it.takeover.is_some())
        {
            self.mark(operations);
        }

        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.header.membership = StoredMembership::new(Some(entry.log_id), membership);
                header_changed = true;
            }
            EntryPayload::Normal(proposal) => {
                operations.append(
                    &mut decode_operations(&proposal.operations).map_err(io::Error::other)?,
                );
                for (number, value) in proposal.registers {
                    let previous = self.registers.get(&number).copied();
                    // A new leader does not know what a member has acknowledged to earlier ones.
                    if number >= registers::FIRST_MEMBER && previous > Some(value) {
                        continue;
                    }
                    self.registers.insert(number, value);
                    if previous != Some(value) {
                        operations.push(set_integer(&number.to_string(), value));
                    }
                }
            }
        }

        if header_changed {
            operations.push(self.header_operation()?);
        }
        Ok(())
    }
}

/// Returns the deliveries in progress, as a member's journal has recorded them. This function
/// blocks.
pub(crate) fn in_flight(journal: &JournalStore) -> Result<InFlight, StoreError> {
    let state =
        State::read(&journal.contents()?).map_err(|error| StoreError::Io(error.to_string()))?;
    Ok(registers::in_flight(&state.registers))
}

fn key(name: &str) -> Arc<str> {
    [REPLICA_PREFIX, name].concat().into()
}

fn set_integer(name: &str, value: u64) -> StoreOperation {
    StoreOperation::PutFact(Fact::new(key(name), value.to_le_bytes().to_vec()))
}
