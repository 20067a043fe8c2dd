//! Remembers the duplicate detection ids (`_AMQ_DUPL_ID`) that applications have recently sent to
//! each destination.
//!
//! The id of a stored message has a fact, which is written in the batch of the message or of its
//! transaction's commit. A prepare writes it too, with the name of its branch, so that the id is
//! still claimed after a restart.

use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_broker_store::producers::sender;
use corriere_broker_store::{Recipient, StoreOperation};
use corriere_core::collections::LookupMap;
use corriere_core::internal::{MessageErrorInternals, MessageInternals};
use corriere_core::message::{BRIDGE_DUPLICATE_ID, BRIDGE_MARKER, DUPLICATE_ID};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, MessageError, MessageId, Timestamp, TransactionId, Xid};
use hashlink::LinkedHashMap;

use crate::config::BrokerConfig;
use crate::machine::facts::{FactKey, Fields};
use crate::machine::ids::TransactionKey;
use crate::reserved_names;

const MAX_ID_BYTES: usize = 512;
/// Bounds a commit, which stores all of its ids in one batch while other senders wait.
const MAX_IDS_PER_TRANSACTION: usize = 10_000;
const IMPORT_USER: &str = "$corriere.import";

/// A duplicate id, and the destination and user within which it must be unique.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DuplicateKey {
    pub(crate) scope: Scope,
    id: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Scope {
    pub(crate) destination: Destination,
    /// The sender. Empty if the sender is anonymous, or if a policy shares the destination's ids.
    /// All bridges count as one sender, and so do the imports into one queue or subscription.
    user: Box<str>,
}

impl DuplicateKey {
    #[inline]
    pub(crate) fn of(
        message: &Message,
        config: &BrokerConfig,
    ) -> Result<Option<Self>, MessageError> {
        let name = if message.is_bridged() {
            BRIDGE_DUPLICATE_ID
        } else {
            DUPLICATE_ID
        };
        let Some(id) = message.properties().read::<String>(name)? else {
            return Ok(None);
        };

        if !(1..=MAX_ID_BYTES).contains(&id.len()) {
            return Err(MessageError::property_value(
                name,
                format!("expected 1 to {MAX_ID_BYTES} bytes"),
            ));
        }
        let Some(to) = &message.headers().destination else {
            return Ok(None);
        };

        let destination = reserved_names::job_target(to).unwrap_or_else(|| to.clone());
        let user = if message.is_bridged() {
            // One publication can arrive over several bridges. Its id already includes the original
            // sender.
            BRIDGE_MARKER
        } else if config
            .policy_for(&destination)
            .is_some_and(|policy| policy.share_duplicate_ids)
        {
            ""
        } else {
            sender(message)
        };
        Ok(Some(Self {
            scope: Scope {
                destination,
                user: user.into(),
            },
            id: id.into(),
        }))
    }

    /// Returns the key of a message that is imported into `recipient`, which belongs to
    /// `destination`.
    pub(crate) fn of_import(recipient: &Recipient, destination: Destination, id: Arc<str>) -> Self {
        let user = match recipient {
            Recipient::Queue(_) => IMPORT_USER.to_owned(),
            // The quoted form is unambiguous, and has no line break that would end the user's name
            // in a fact.
            Recipient::Subscription(it) => {
                format!("{IMPORT_USER} {:?} {:?}", it.client_id, it.name)
            }
        };
        Self {
            scope: Scope {
                destination,
                user: user.into(),
            },
            id,
        }
    }

    pub(crate) fn new(destination: Destination, user: Box<str>, id: Arc<str>) -> Self {
        Self {
            scope: Scope { destination, user },
            id,
        }
    }

    pub(crate) fn fact_key(&self) -> FactKey {
        let Self {
            scope: Scope { destination, user },
            id,
        } = self.clone();
        FactKey::DuplicateId {
            destination,
            user,
            id,
        }
    }
}

/// The store write or transaction that first used a duplicate id and has not completed yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    Write(MessageId),
    Import,
    Transaction(TransactionKey),
}

/// What the store has, or will have, of a claimed id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// Nothing, because the message is not stored either.
    Never,
    /// A fact, if the claim succeeds.
    OnSuccess,
    /// The fact of a prepared branch, which a rollback must delete.
    Prepared,
}

/// The contents of a fact.
#[derive(Debug)]
pub(crate) struct RecoveredId {
    pub(crate) key: DuplicateKey,
    /// The position among all facts of duplicate ids, which decides the order of eviction.
    pub(crate) number: u64,
    pub(crate) time: Timestamp,
    pub(crate) branch: Option<Xid>,
}

impl RecoveredId {
    pub(crate) fn read(key: DuplicateKey, value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        let (number, time) = (fields.u64()?, Timestamp(fields.u64()?));
        let branch = fields.option(|fields| {
            Ok(Xid {
                format: fields.u64()? as i32,
                global: Bytes::copy_from_slice(fields.bytes()?),
                branch: Bytes::copy_from_slice(fields.bytes()?),
            })
        })?;
        Ok(Self {
            key,
            number,
            time,
            branch,
        })
    }
}

/// The duplicate detection ids of one scope, oldest first. Each maps to its arrival time and
/// whether it has a fact.
type History = LinkedHashMap<Arc<str>, (Timestamp, bool)>;

#[derive(Debug, Default)]
pub(crate) struct DuplicateIds {
    accepted: LookupMap<Scope, History>,
    claims: LookupMap<DuplicateKey, (Claim, Persistence)>,
    by_transaction: LookupMap<TransactionKey, Vec<DuplicateKey>>,
    /// The forgotten ids that still have a fact. They are deleted together, because each deletion
    /// costs an fsync.
    forgotten: Vec<DuplicateKey>,
    last_number: u64,
}

impl DuplicateIds {
    pub(crate) fn is_empty(&self) -> bool {
        self.accepted.is_empty()
    }

    pub(crate) fn accepted_at(&self, key: &DuplicateKey) -> Option<Timestamp> {
        self.accepted
            .get(&key.scope)?
            .get(&key.id)
            .map(|(time, _)| *time)
    }

    pub(crate) fn claim_of(&self, key: &DuplicateKey) -> Option<&Claim> {
        self.claims.get(key).map(|(claim, _)| claim)
    }

    /// Fails if `transaction` may not claim another id. Waiting cannot cure that, so the error is
    /// not back pressure.
    pub(crate) fn check_room(&self, transaction: &TransactionKey) -> Result<(), ProviderError> {
        if self.by_transaction.get(transaction).map_or(0, Vec::len) < MAX_IDS_PER_TRANSACTION {
            return Ok(());
        }
        let reason = format!(
            "it has more than {MAX_IDS_PER_TRANSACTION} messages with `{DUPLICATE_ID}`; commit more often"
        );
        Err(ProviderError::RolledBack {
            transaction: transaction.1.to_string(),
            reason,
            is_full: false,
            is_partial_send: false,
        })
    }

    pub(crate) fn claim(&mut self, key: DuplicateKey, claim: Claim, persistence: Persistence) {
        if let Claim::Transaction(transaction) = &claim {
            self.by_transaction
                .entry(transaction.clone())
                .or_default()
                .push(key.clone());
        }
        self.claims.insert(key, (claim, persistence));
    }

    /// Releases the duplicate id `key`, which a pending send or transaction had claimed.
    pub(crate) fn release(&mut self, key: &DuplicateKey) -> Persistence {
        self.claims
            .remove(key)
            .map_or(Persistence::Never, |(_, persistence)| persistence)
    }

    pub(crate) fn take_keys_of(&mut self, transaction: &TransactionKey) -> Vec<DuplicateKey> {
        self.by_transaction.remove(transaction).unwrap_or_default()
    }

    pub(crate) fn resume_numbers_after(&mut self, last: u64) {
        self.last_number = last;
    }

    /// Returns the operation that stores `key`. `branch` is the transaction that is being prepared,
    /// if any.
    pub(crate) fn next_fact(
        &mut self,
        key: &DuplicateKey,
        now: Timestamp,
        branch: Option<&Xid>,
    ) -> StoreOperation {
        self.last_number += 1;
        let add_branch = |fields: Fields, xid: &Xid| {
            fields
                .u64(xid.format as u64)
                .bytes(&xid.global)
                .bytes(&xid.branch)
        };
        key.fact_key().put(
            Fields::default()
                .u64(self.last_number)
                .u64(now.0)
                .option(branch, add_branch),
        )
    }

    /// Returns the operations that store the ids of a transaction together with its commit or
    /// prepare.
    pub(crate) fn facts_of(
        &mut self,
        transaction: &TransactionKey,
        is_prepare: bool,
        now: Timestamp,
    ) -> Vec<StoreOperation> {
        let branch = match &transaction.1 {
            TransactionId::Xa(xid) if is_prepare => Some(xid),
            _ => None,
        };
        let mut facts = Vec::new();
        for key in self
            .by_transaction
            .get(transaction)
            .cloned()
            .unwrap_or_default()
        {
            if let Some((_, persistence)) = self.claims.get_mut(&key)
                && *persistence != Persistence::Never
            {
                if is_prepare {
                    *persistence = Persistence::Prepared;
                }
                facts.push(self.next_fact(&key, now, branch));
            }
        }
        facts
    }

    /// Remembers a duplicate id, keeping at most `capacity` ids per scope.
    pub(crate) fn accept(
        &mut self,
        key: DuplicateKey,
        time: Timestamp,
        has_fact: bool,
        capacity: usize,
    ) {
        let history = self.accepted.entry(key.scope.clone()).or_default();
        let had_fact = matches!(history.get(&key.id), Some((_, true)));
        history.insert(key.id, (time, has_fact || had_fact));
        if history.len() > capacity
            && let Some((id, (_, true))) = history.pop_front()
        {
            self.forgotten.push(DuplicateKey {
                scope: key.scope,
                id,
            });
        }
    }

    /// Forgets up to `limit` expired ids, and returns their number.
    pub(crate) fn expire(&mut self, is_expired: impl Fn(Timestamp) -> bool, limit: usize) -> usize {
        let mut count = 0;
        self.accepted.retain(|scope, history| {
            while count < limit
                && history
                    .front()
                    .is_some_and(|(_, (time, _))| is_expired(*time))
            {
                count += 1;
                if let Some((id, (_, true))) = history.pop_front() {
                    self.forgotten.push(DuplicateKey {
                        scope: scope.clone(),
                        id,
                    });
                }
            }
            !history.is_empty()
        });
        count
    }

    /// Returns the operations that delete the facts of the forgotten ids, if there are at least
    /// `minimum`.
    pub(crate) fn take_deletions(&mut self, minimum: usize) -> Vec<StoreOperation> {
        if self.forgotten.len() < minimum {
            return Vec::new();
        }
        let mut keys = std::mem::take(&mut self.forgotten);
        // The fact of an id that has been sent again belongs to the new message.
        keys.retain(|key| self.accepted_at(key).is_none() && self.claim_of(key).is_none());
        keys.iter().map(|key| key.fact_key().delete()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::ids::NO_CONNECTION;

    #[test]
    fn transaction_claims_a_limited_number_of_ids() {
        let (mut ids, queue) = (
            DuplicateIds::default(),
            Destination::queue("orders").unwrap(),
        );
        let transaction = (NO_CONNECTION, TransactionId::Local(1));
        for number in 0..MAX_IDS_PER_TRANSACTION {
            ids.check_room(&transaction).unwrap();
            let key = DuplicateKey::new(queue.clone(), "".into(), number.to_string().into());
            ids.claim(
                key,
                Claim::Transaction(transaction.clone()),
                Persistence::OnSuccess,
            );
        }
        assert!(matches!(
            ids.check_room(&transaction),
            Err(ProviderError::RolledBack { is_full: false, .. })
        ));
        ids.check_room(&(NO_CONNECTION, TransactionId::Local(2)))
            .unwrap();
    }
}
