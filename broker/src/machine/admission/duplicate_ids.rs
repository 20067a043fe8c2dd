//! Remembers the duplicate detection ids (`_AMQ_DUPL_ID`) that applications have recently sent to each
//! destination.
//!
//! When a message is stored, its duplicate detection id is persisted as a *record*: an empty message in an
//! internal queue. The record is written in the same batch and transaction as the original message. The
//! internal queue exists only in the store, not in the state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_core::message::{BRIDGE_DUPLICATE_ID, BRIDGE_MARKER, DUPLICATE_ID};
use corriere_core::{Body, Destination, Message, MessageError, MessageId, Timestamp};
use corriere_store::producers::{USER_ID, sender, split_user};
use corriere_store::{Addressee, EnqueueReason, Recipient, StoreOperation, StoreTransaction, StoredId};
use hashlink::LinkedHashMap;

use crate::config::BrokerConfig;
use crate::internal::{self, DUPLICATE_ID_QUEUE};
use crate::machine::ids::TransactionKey;

const MAX_ID_BYTES: usize = 512;
const IMPORT_USER: &str = "$corriere.import";

/// A duplicate id, and the destination and user within which it must be unique.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DuplicateKey {
    pub(crate) scope: Scope,
    id: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    pub(crate) destination: Destination,
    /// The sender. Empty if the sender is anonymous, or if a policy shares the destination's ids. All
    /// bridges count as one sender, and so do the imports into one queue or subscription.
    user: Box<str>,
}

impl DuplicateKey {
    pub(crate) fn of(message: &Message, config: &BrokerConfig) -> Result<Option<Self>, MessageError> {
        let name = if message.is_bridged() { BRIDGE_DUPLICATE_ID } else { DUPLICATE_ID };
        let Some(id) = message.properties().read::<String>(name)? else { return Ok(None) };
        if !(1..=MAX_ID_BYTES).contains(&id.len()) {
            return Err(MessageError::property_value(name, format!("expected 1 to {MAX_ID_BYTES} bytes")));
        }
        let Some(to) = &message.headers().destination else { return Ok(None) };
        let destination = internal::job_target(to).unwrap_or_else(|| to.clone());
        let user = if message.is_bridged() {
            // One publication can arrive over several bridges. Its id already includes the original sender.
            BRIDGE_MARKER
        } else if config.policy_for(&destination).is_some_and(|policy| policy.share_duplicate_ids) {
            ""
        } else {
            sender(message)
        };
        Ok(Some(Self { scope: Scope { destination, user: user.into() }, id: id.into() }))
    }

    /// Returns the key of a message that is imported into `recipient`, which belongs to `destination`.
    pub(crate) fn of_import(recipient: &Recipient, destination: Destination, id: Arc<str>) -> Self {
        let user = match recipient {
            Recipient::Queue(_) => IMPORT_USER.to_owned(),
            // The quoted form is unambiguous, and has no line break that would end the user's name in a record.
            Recipient::Subscription(it) => format!("{IMPORT_USER} {:?} {:?}", it.client_id, it.name),
        };
        Self { scope: Scope { destination, user: user.into() }, id }
    }

    /// Returns the store operation that persists this key as an empty message (its *record*). The key is
    /// encoded in the record's `send_id`. If the record is part of a prepared transaction, that id is all
    /// that recovery returns.
    pub(crate) fn to_record(
        &self,
        stored: StoredId,
        now: Timestamp,
        transaction: Option<StoreTransaction>,
    ) -> Option<StoreOperation> {
        let (queue, mut record) = (Destination::queue(DUPLICATE_ID_QUEUE).ok()?, Message::new(Body::Empty));
        let headers = record.headers_mut();
        headers.destination = Some(queue.clone());
        headers.timestamp = now;
        let Scope { destination, user } = &self.scope;
        headers.message_id =
            Some(MessageId { producer: format!("{destination}\n{}", self.id).into(), sequence: 0 });
        if !user.is_empty() {
            record.properties_mut_unchecked().set_unchecked(USER_ID, (&**user).into());
        }
        let (reason, message) = (EnqueueReason::MovedIn, Arc::new(record));
        let recipients = [Addressee::queue(queue)].into();
        Some(StoreOperation::Append { stored, recipients, reason, message, delivery_time: None, transaction })
    }

    pub(crate) fn from_record(send_id: &MessageId) -> Option<Self> {
        let (user, key) = split_user(&send_id.producer);
        let (destination, id) = key.split_once('\n')?;
        Some(Self {
            scope: Scope { destination: destination.parse().ok()?, user: user.into() },
            id: id.into(),
        })
    }
}

/// The store write or transaction that first used a duplicate id and has not completed yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    Write(MessageId),
    Import,
    Transaction(TransactionKey),
}

/// The duplicate detection ids of one scope, oldest first. Each maps to its arrival time
/// and, if it was persisted, its store id.
type History = LinkedHashMap<Arc<str>, (Timestamp, Option<StoredId>)>;

#[derive(Debug, Default)]
pub(crate) struct DuplicateIds {
    accepted: BTreeMap<Scope, History>,
    /// Each claim has the id of its record, and its index in `by_transaction` if a transaction made it.
    claims: BTreeMap<DuplicateKey, (Claim, Option<StoredId>, usize)>,
    by_transaction: BTreeMap<TransactionKey, Vec<DuplicateKey>>,
}

impl DuplicateIds {
    pub(crate) fn is_empty(&self) -> bool {
        self.accepted.is_empty()
    }

    pub(crate) fn accepted_at(&self, key: &DuplicateKey) -> Option<Timestamp> {
        self.accepted.get(&key.scope)?.get(&key.id).map(|(time, _)| *time)
    }

    pub(crate) fn claim_of(&self, key: &DuplicateKey) -> Option<&Claim> {
        self.claims.get(key).map(|(claim, ..)| claim)
    }

    /// Returns whether the transaction that claimed `key` has ended. A new transaction may already have its id.
    pub(crate) fn is_being_settled(&self, key: &DuplicateKey) -> bool {
        let Some((Claim::Transaction(transaction), _, index)) = self.claims.get(key) else { return false };
        self.by_transaction.get(transaction).and_then(|keys| keys.get(*index)) != Some(key)
    }

    pub(crate) fn claim(&mut self, key: DuplicateKey, claim: Claim, record: Option<StoredId>) {
        let mut index = 0;
        if let Claim::Transaction(transaction) = &claim {
            let keys = self.by_transaction.entry(transaction.clone()).or_default();
            index = keys.len();
            keys.push(key.clone());
        }
        self.claims.insert(key, (claim, record, index));
    }

    /// Releases the duplicate id `key`, which a pending send or transaction had claimed. Returns the id of
    /// its record in the store, if it has one.
    pub(crate) fn release(&mut self, key: &DuplicateKey) -> Option<StoredId> {
        self.claims.remove(key)?.1
    }

    pub(crate) fn take_keys_of(&mut self, transaction: &TransactionKey) -> Vec<DuplicateKey> {
        self.by_transaction.remove(transaction).unwrap_or_default()
    }

    /// Remembers a duplicate id, keeping at most `capacity` ids per scope. `record` identifies the id's
    /// store record, if it was persisted.
    ///
    /// If an older id is evicted or replaced, returns that id's store record, which the caller must remove.
    pub(crate) fn accept(
        &mut self,
        key: DuplicateKey,
        time: Timestamp,
        record: Option<StoredId>,
        capacity: usize,
    ) -> Option<StoredId> {
        let history = self.accepted.entry(key.scope).or_default();
        let replaced = history.insert(key.id, (time, record));
        let (_, displaced) = if history.len() > capacity { history.pop_front()?.1 } else { replaced? };
        displaced
    }

    /// Forgets up to `limit` expired duplicate detection ids. Returns one element per forgotten id: its store
    /// id, or `None` if it was not persisted.
    pub(crate) fn expire(
        &mut self,
        is_expired: impl Fn(Timestamp) -> bool,
        limit: usize,
    ) -> Vec<Option<StoredId>> {
        let mut records = Vec::new();
        self.accepted.retain(|_, history| {
            while records.len() < limit && history.front().is_some_and(|(_, (time, _))| is_expired(*time)) {
                records.extend(history.pop_front().map(|(_, (_, record))| record));
            }
            !history.is_empty()
        });
        records
    }
}
