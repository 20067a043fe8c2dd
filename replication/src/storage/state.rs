//! The state machine's own state, which it keeps in the journal's placeholder subscriptions.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_core::{Destination, Timestamp};
use corriere_journal::replica::decode_operations;
use corriere_journal::{InFlight, JournalStore};
use corriere_store::{Recovered, StoreError, StoreOperation, SubscriptionName};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::{journal, registers};
use crate::error::Error;
use crate::types::{LeaderId, LogId, SnapshotMeta, StoredMembership};

/// The placeholder whose selector is the [`Header`] and whose integer is the index of the last applied entry. The
/// other placeholders are named after their register.
pub(super) const APPLIED: &str = "applied";

#[derive(Default)]
pub(super) struct State {
    pub(super) header: Header,
    pub(super) index: u64,
    pub(super) registers: BTreeMap<u64, u64>,
}

/// A copy of a part of the state, which can be read while the journal is busy.
#[derive(Clone)]
pub(crate) struct Summary {
    /// The cluster whose messages the journal holds.
    pub(super) cluster: Option<u64>,
    /// The [registers] of the members.
    pub(crate) acknowledged: BTreeMap<u64, u64>,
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
    /// Reads the state, and every message.
    pub(super) async fn verify(journal: &JournalStore, directory: &Path) -> Result<Self, Error> {
        let contents = journal.contents().map_err(|error| Error::from_store(directory, &error))?;
        let read = journal::read_all(journal, &contents, |_, _| {}).await;
        read.map_err(|error| Error::from_store(directory, &error))?;
        Self::read(&contents).map_err(|error| Error::damaged(directory, error.to_string()))
    }

    pub(super) fn read(contents: &Recovered) -> io::Result<Self> {
        let mut state = Self::default();
        for record in contents.subscriptions.iter().filter(|it| it.subscription.is_replica_record()) {
            let (name, integer) = (&*record.subscription.name, record.offline_since.map_or(0, |it| it.0));
            if name == APPLIED {
                state.header = serde_json::from_str(record.selector.as_deref().unwrap_or_default())?;
                state.index = integer;
            } else {
                state.registers.insert(name.parse().map_err(io::Error::other)?, integer);
            }
        }
        Ok(state)
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        let last_log_id = self.header.leader.map(|leader| LogId::new(leader, self.index));
        SnapshotMeta { last_log_id, last_membership: self.header.membership.clone() }
    }

    pub(super) fn summary(&self) -> Summary {
        let members = self.registers.range(registers::FIRST_MEMBER..);
        Summary {
            cluster: self.header.cluster,
            acknowledged: members.map(|(number, value)| (*number, *value)).collect(),
        }
    }

    pub(super) fn header_operation(&self) -> io::Result<StoreOperation> {
        create_placeholder(APPLIED, Some(serde_json::to_string(&self.header)?.into()))
    }

    /// Updates the state, and adds the operations that apply `entry` to the journal, except for its index.
    pub(super) fn apply(
        &mut self,
        entry: crate::types::Entry,
        operations: &mut Vec<StoreOperation>,
    ) -> io::Result<()> {
        let mut header_changed =
            self.header.leader.replace(entry.log_id.leader_id) != Some(entry.log_id.leader_id);
        self.index = entry.log_id.index;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.header.membership = StoredMembership::new(Some(entry.log_id), membership);
                header_changed = true;
            }
            EntryPayload::Normal(proposal) => {
                operations.append(&mut decode_operations(&proposal.operations).map_err(io::Error::other)?);
                for (number, value) in proposal.registers {
                    let previous = self.registers.get(&number).copied();
                    // A new leader does not know what a member has acknowledged to earlier ones.
                    if number >= registers::FIRST_MEMBER && previous > Some(value) {
                        continue;
                    }
                    self.registers.insert(number, value);
                    if previous.is_none() {
                        operations.push(create_placeholder(&number.to_string(), None)?);
                    }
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

/// Returns the deliveries in progress, as a member's journal has recorded them. This function blocks.
pub(crate) fn in_flight(journal: &JournalStore) -> Result<InFlight, StoreError> {
    let state = State::read(&journal.contents()?).map_err(|error| StoreError::Io(error.to_string()))?;
    Ok(registers::in_flight(&state.registers))
}

fn create_placeholder(name: &str, text: Option<Arc<str>>) -> io::Result<StoreOperation> {
    Ok(StoreOperation::CreateSubscription {
        subscription: SubscriptionName::for_replica_record(name),
        topic: Destination::topic("replica").map_err(io::Error::other)?,
        no_local: false,
        selector: text,
        shared: false,
    })
}

pub(super) fn set_integer(name: &str, value: u64) -> StoreOperation {
    let subscription = SubscriptionName::for_replica_record(name);
    StoreOperation::SubscriptionOffline { subscription, since: Some(Timestamp(value)) }
}
