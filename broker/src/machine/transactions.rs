//! The state of local and XA transactions, including their uncommitted sends and acknowledgements.
//!
//! Several connections can work on one XA branch, and any connection can complete the branch once
//! they have ended their work. An unprepared branch is rolled back when all of its connections have
//! closed. A prepared branch survives restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::{StoreOperation, StoreTransaction, StoredId};
use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::id::Xid;
use corriere_core::provider::{ProviderError, RollbackReason};
use corriere_core::quota::{Account, Charge, Resource};
use corriere_core::xa::XaCode;
use corriere_core::{ConnectionId, MessageId, Timestamp, TransactionId};

use super::cache::{MessageCache, MessageRef, RoutedMessage, SpillState};
use super::destinations::{Destinations, RetainedMessages};
use super::errors::{Expected, already_exists, not_found};
use super::ids::{
    ConnectionKey, ConsumerKey, EntryKey, NO_CONNECTION, QueueKey, RequestId, Target,
    TransactionKey, transaction_key,
};
use super::uncommitted::{CopyKey, UncommittedSends};
use super::unsettled::Tally;
use crate::status::{BranchState, BranchStatus};

/// The maximum length of the global transaction id and of the branch qualifier (X/Open XA, section
/// 4.2).
const MAX_XID_PART_BYTES: usize = 64;
/// The maximum length of the reason for a rollback, which can quote a client's input.
const MAX_FAILURE_CHARS: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The transaction is open and can include further sends and acknowledgements.
    Active,
    /// The client has requested a commit or prepare, which must wait until flow control admits the
    /// transaction's blocked sends.
    Waiting(Decision, RequestId),
    /// The commit or prepare record is being written.
    Storing,
    /// The transaction is prepared and awaits commit or rollback. Holds a sequence number that
    /// orders transactions by when they were prepared.
    Prepared(u64),
}

/// A client's request to commit or prepare a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Prepare,
    Commit,
    /// The second phase of an XA commit. Holds the sequence number from `Phase::Prepared`, so that
    /// the transaction can return to that phase if the commit record cannot be written.
    CommitPrepared(u64),
}

/// The sends and acknowledgements that take effect when a transaction commits.
#[derive(Debug, Default)]
pub(crate) struct Work {
    /// The connection that sent the messages, or `None` if the transaction was recovered from the
    /// store.
    pub(crate) origin: Option<ConnectionKey>,
    pub(crate) sends: UncommittedSends,
    pub(crate) acks: Vec<TransactedAck>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactedAck {
    pub(crate) at: EntryKey,
    /// The consumer that received the message, and the sequence number of the delivery. `None` if
    /// the transaction was recovered from the store.
    pub(crate) delivery: Option<(ConsumerKey, u64)>,
}

#[derive(Debug)]
pub(crate) struct Transaction {
    /// The open connections that have joined this XA branch. Each value is the number of the
    /// connection's sessions that have not called XA `end` yet. Empty for a local transaction,
    /// because the transaction's key identifies its connection.
    participants: LookupMap<ConnectionKey, u64>,
    /// The time at which the branch was prepared. `None` if it was recovered from the store.
    prepared_at: Option<Timestamp>,
    phase: Phase,
    store_id: StoreTransaction,
    /// Whether any operation of the transaction was submitted to the store.
    is_stored: bool,
    /// The arrival numbers of sends that are blocked by flow control.
    blocked_sends: BTreeSet<u64>,
    work: Work,
    /// The error that made the transaction rollback-only, if any.
    failure: Option<RollbackReason>,
    /// The quota charge of the remote client that began the transaction.
    _charge: Option<Charge>,
    /// The user who pays for a branch that was recovered from the store, if known.
    recovered_owner: Option<Arc<str>>,
    /// Counts the messages towards the limit of the connection that began the transaction, if it
    /// has one.
    tally: Option<Tally>,
}

impl Transaction {
    fn new(store_id: StoreTransaction, work: Work) -> Self {
        Self {
            participants: LookupMap::new(),
            prepared_at: None,
            phase: Phase::Active,
            store_id,
            is_stored: false,
            blocked_sends: BTreeSet::new(),
            work,
            failure: None,
            _charge: None,
            recovered_owner: None,
            tally: None,
        }
    }

    pub(crate) fn set_rollback_only(&mut self, reason: &RollbackReason) {
        self.failure.get_or_insert_with(|| RollbackReason {
            text: reason.text.chars().take(MAX_FAILURE_CHARS).collect(),
            is_full: reason.is_full,
        });
    }

    /// Returns the reason why the transaction is rollback-only, if it is.
    pub(crate) fn failure(&self) -> Option<RollbackReason> {
        self.failure.clone()
    }

    /// Marks the transaction as having written to the store, and returns the id to use in store
    /// operations. From then on, the commit or rollback must also be written to the store.
    pub(crate) fn enlist_store(&mut self) -> StoreTransaction {
        self.is_stored = true;
        self.store_id.clone()
    }

    pub(crate) fn sends(&self) -> &UncommittedSends {
        &self.work.sends
    }

    pub(crate) fn sends_mut(&mut self) -> &mut UncommittedSends {
        &mut self.work.sends
    }

    pub(crate) fn add_ack(&mut self, ack: TransactedAck) {
        self.work.acks.push(ack);
        self.count_messages(1);
    }

    fn count_messages(&mut self, messages: u64) {
        if let Some(tally) = &mut self.tally {
            tally.add(messages);
        }
    }

    /// Fails if the transaction may not take another send or acknowledgement.
    pub(crate) fn check_room(&self, id: &TransactionId) -> Result<(), ProviderError> {
        self.tally
            .as_ref()
            .map_or(Ok(()), |tally| tally.check_transactions(id))
    }

    pub(crate) fn add_blocked_send(&mut self, number: u64) {
        self.blocked_sends.insert(number);
    }

    /// Returns `false` if the transaction was not waiting for the send.
    pub(crate) fn remove_blocked_send(&mut self, number: u64) -> bool {
        self.blocked_sends.remove(&number)
    }

    /// Gives up the blocked sends of a transaction that cannot commit. The caller must cancel them.
    pub(crate) fn take_blocked_sends(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.blocked_sends)
    }

    pub(crate) fn blocked_sends(&self) -> &BTreeSet<u64> {
        &self.blocked_sends
    }

    pub(crate) fn work(&self) -> &Work {
        &self.work
    }

    pub(crate) fn into_work(self) -> Work {
        self.work
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.work.sends.is_empty() && self.work.acks.is_empty()
    }

    /// Returns whether the transaction is prepared, or its commit or prepare record is being
    /// written.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self.phase, Phase::Storing | Phase::Prepared(_))
    }

    /// Returns the client's commit or prepare request if it is still waiting to be submitted to the
    /// store.
    pub(crate) fn pending_decision(&self) -> Option<(Decision, RequestId)> {
        let Phase::Waiting(decision, request) = self.phase else {
            return None;
        };
        Some((decision, request))
    }

    /// Moves the transaction to `Phase::Storing` and returns the commit or prepare record to write.
    /// Does nothing and returns `None` if the transaction has no operations in the store.
    pub(crate) fn begin_storing(&mut self, decision: Decision) -> Option<StoreOperation> {
        if !self.is_stored {
            return None;
        }
        self.phase = Phase::Storing;
        Some(match (decision, &self.store_id) {
            (Decision::Prepare, StoreTransaction::Xa(xid)) => StoreOperation::Prepare(xid.clone()),
            (_, id) => StoreOperation::Commit(id.clone()),
        })
    }

    pub(crate) fn rollback_operation(&self) -> Option<StoreOperation> {
        self.is_stored
            .then(|| StoreOperation::Rollback(self.store_id.clone()))
    }

    pub(crate) fn set_prepared(&mut self, order: u64) {
        self.phase = Phase::Prepared(order);
    }

    /// Returns the open connections that have worked on an XA branch.
    pub(crate) fn participants(&self) -> impl Iterator<Item = ConnectionKey> {
        self.participants.keys().copied()
    }

    fn is_xa(&self) -> bool {
        matches!(self.store_id, StoreTransaction::Xa(_))
    }

    fn accepts_work_from(&self, connection: ConnectionKey) -> bool {
        self.phase == Phase::Active
            && (!self.is_xa()
                || self
                    .participants
                    .get(&connection)
                    .is_some_and(|sessions| *sessions > 0))
    }

    fn accepts_decision_from(&self, connection: ConnectionKey) -> bool {
        self.phase == Phase::Active
            && self
                .participants
                .iter()
                .all(|(other, sessions)| *other == connection || *sessions == 0)
    }

    fn accepts_rollback_from(&self, connection: ConnectionKey) -> bool {
        match self.phase {
            Phase::Prepared(_) => true,
            Phase::Storing => false,
            Phase::Active | Phase::Waiting(..) => {
                self.participants.contains_key(&connection)
                    || self.participants.values().all(|it| *it == 0)
            }
        }
    }

    /// Returns the error for a request that the transaction's phase does not allow.
    fn wrong_phase(&self, id: &TransactionId) -> ProviderError {
        let (code, state) = match self.phase {
            _ if !self.is_xa() => return not_found("transaction", id),
            Phase::Active => (
                XaCode::Protocol,
                "is not associated with this connection, or is in use by another one",
            ),
            Phase::Waiting(..) | Phase::Storing => (
                XaCode::Unavailable,
                "is being prepared or committed; retry later",
            ),
            Phase::Prepared(_) => (XaCode::Protocol, "is already prepared"),
        };
        ProviderError::Xa {
            code,
            reason: format!("branch {id} {state}"),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Transactions {
    by_key: BTreeMap<TransactionKey, Transaction>,
    /// The participants of all XA branches, so that a closing connection finds its own.
    joined: BTreeSet<(ConnectionKey, TransactionId)>,
    /// The number of each user's recovered branches, and their charge once the user has connected.
    recovered: LookupMap<Arc<str>, (u64, Option<Charge>)>,
    next_prepare_order: u64,
    /// The XA branches that an operator has completed heuristically. They are kept, in memory only,
    /// until the transaction manager has learned the outcome.
    heuristics: BTreeMap<TransactionId, BranchStatus>,
    /// The transactions that may hold uncommitted messages that can be paged out.
    pageable: BTreeSet<TransactionKey>,
    /// The transactions that may hold topic messages that are not bound to their subscribers yet.
    bindable: BTreeSet<TransactionKey>,
    /// The transactions that may hold messages that are only in memory.
    spillable: BTreeSet<TransactionKey>,
    /// The transactions that were taken out of `bindable` although they have unbound messages.
    deferred: BTreeSet<TransactionKey>,
}

impl Transactions {
    pub(crate) fn begin(
        &mut self,
        connection: ConnectionKey,
        connection_id: ConnectionId,
        id: TransactionId,
        _charge: Option<Charge>,
        tally: Option<Tally>,
    ) -> Result<(), ProviderError> {
        let key = transaction_key(connection, &id);
        let is_joinable = |it: &Transaction| it.is_xa() && it.phase == Phase::Active;
        if !self.by_key.get(&key).is_none_or(is_joinable) || self.heuristics.contains_key(&id) {
            return Err(already_exists("transaction", id));
        }

        let store_id = match id {
            TransactionId::Local(number) => StoreTransaction::Local(connection_id, number),
            TransactionId::Xa(xid)
                if xid.global.len().max(xid.branch.len()) > MAX_XID_PART_BYTES =>
            {
                let reason =
                    format!("a part of the branch id is longer than {MAX_XID_PART_BYTES} bytes");
                return Err(ProviderError::Xa {
                    code: XaCode::InvalidId,
                    reason,
                });
            }
            TransactionId::Xa(xid) => {
                self.joined.insert((connection, key.1.clone()));
                StoreTransaction::Xa(xid)
            }
        };
        let work = Work {
            origin: Some(connection),
            ..Work::default()
        };
        let transaction = self.by_key.entry(key).or_insert_with(|| Transaction {
            _charge,
            tally,
            ..Transaction::new(store_id, work)
        });
        if transaction.is_xa() {
            *transaction.participants.entry(connection).or_default() += 1;
        }
        Ok(())
    }

    /// Restores a transaction that was prepared before a restart.
    pub(crate) fn recover(&mut self, xid: Xid, work: Work, recovered_owner: Option<Arc<str>>) {
        if let Some(user) = &recovered_owner {
            self.recovered.entry(Arc::clone(user)).or_default().0 += 1;
        }
        let key = (NO_CONNECTION, TransactionId::Xa(xid.clone()));
        let transaction = Transaction::new(StoreTransaction::Xa(xid), work);
        self.by_key.insert(
            key.clone(),
            Transaction {
                is_stored: true,
                recovered_owner,
                ..transaction
            },
        );
        self.mark_prepared(&key, None);
    }

    /// Charges a user who has connected for the branches that it prepared before the restart.
    pub(crate) fn charge_recovered(&mut self, account: &Account) {
        if let Some(user) = account.user()
            && let Some((count, charge)) = self.recovered.get_mut(user)
            && charge.is_none()
        {
            *charge = Some(account.charge_unchecked(Resource::Sessions, *count));
        }
    }

    pub(crate) fn get(&self, key: &TransactionKey) -> Option<&Transaction> {
        self.by_key.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &TransactionKey) -> Option<&mut Transaction> {
        self.by_key.get_mut(key)
    }

    pub(crate) fn remove(&mut self, key: &TransactionKey) -> Option<Transaction> {
        self.pageable.remove(key);
        self.bindable.remove(key);
        self.spillable.remove(key);
        self.deferred.remove(key);
        let transaction = self.by_key.remove(key)?;
        for connection in transaction.participants() {
            self.joined.remove(&(connection, key.1.clone()));
        }
        if let Some(user) = &transaction.recovered_owner
            && let Some((count, charge)) = self.recovered.get_mut(user).expected()
        {
            *count -= 1;
            if let Some(charge) = charge {
                charge.set(*count);
            }
        }
        Some(transaction)
    }

    /// Looks up a transaction. Fails unless the transaction is active and associated with
    /// `connection`.
    pub(crate) fn active(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
    ) -> Result<&mut Transaction, ProviderError> {
        self.find(connection, id, |it| it.accepts_work_from(connection))
    }

    /// Ends a connection's work on an XA branch. Has no effect on a local transaction.
    pub(crate) fn end(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
    ) -> Result<(), ProviderError> {
        let transaction = self.active(connection, id)?;
        if let Some(sessions) = transaction.participants.get_mut(&connection) {
            *sessions -= 1;
        }
        Ok(())
    }

    pub(crate) fn request_prepare(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
        request: RequestId,
    ) -> Result<(), ProviderError> {
        let is_xa = matches!(id, TransactionId::Xa(_));
        let transaction = self.find(connection, id, |it| {
            is_xa && it.accepts_decision_from(connection)
        })?;
        transaction.phase = Phase::Waiting(Decision::Prepare, request);
        Ok(())
    }

    pub(crate) fn request_commit(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
        one_phase: bool,
        request: RequestId,
    ) -> Result<(), ProviderError> {
        let transaction = self.find(connection, id, |it| {
            matches!(it.phase, Phase::Prepared(_)) || it.accepts_decision_from(connection)
        })?;
        let decision = match transaction.phase {
            Phase::Prepared(_) if one_phase => return Err(transaction.wrong_phase(id)),
            Phase::Prepared(order) => Decision::CommitPrepared(order),
            _ if one_phase => Decision::Commit,
            _ => {
                return Err(ProviderError::NotPrepared {
                    transaction: id.to_string(),
                });
            }
        };
        transaction.phase = Phase::Waiting(decision, request);
        Ok(())
    }

    pub(crate) fn check_rollback(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
    ) -> Result<(), ProviderError> {
        self.find(connection, id, |it| it.accepts_rollback_from(connection))
            .map(drop)
    }

    pub(crate) fn mark_prepared(&mut self, key: &TransactionKey, now: Option<Timestamp>) {
        let Some(transaction) = self.by_key.get_mut(key).expected() else {
            return;
        };
        transaction.set_prepared(self.next_prepare_order);
        transaction.prepared_at = now;
        self.next_prepare_order += 1;
    }

    /// Removes a closing connection from its transactions, and returns the transactions to roll
    /// back.
    pub(crate) fn disconnect(&mut self, connection: ConnectionKey) -> Vec<TransactionKey> {
        let mut abandoned: Vec<_> = self.abortable_of(connection).cloned().collect();
        let branches: Vec<_> = self.branches_of(connection).cloned().collect();
        for id in branches {
            abandoned.extend(self.leave_branch(connection, id));
        }
        abandoned
    }

    /// Returns the XA branches that a connection has joined.
    fn branches_of(&self, connection: ConnectionKey) -> impl Iterator<Item = &TransactionId> {
        let range = self.joined.range((connection, TransactionId::Local(0))..);
        range
            .take_while(move |(participant, _)| *participant == connection)
            .map(|(_, id)| id)
    }

    /// Removes a closing connection from an XA branch. Returns the branch if it must be rolled
    /// back.
    ///
    /// An XA branch is not rolled back while other connections still take part in it. If it were,
    /// those connections could start the branch again and commit only part of its work.
    fn leave_branch(
        &mut self,
        connection: ConnectionKey,
        id: TransactionId,
    ) -> Option<TransactionKey> {
        self.joined.remove(&(connection, id.clone()));
        let key = (NO_CONNECTION, id);
        let transaction = self.by_key.get_mut(&key).expected()?;
        let sessions = transaction.participants.remove(&connection);
        if transaction.is_in_doubt() {
            return None;
        }
        if transaction.participants.is_empty() {
            return Some(key);
        }
        if sessions != Some(0) {
            transaction.set_rollback_only(
                &"a connection closed while it was working on the branch".into(),
            );
        }
        None
    }

    /// Returns the local transactions of a connection that can still be rolled back.
    fn abortable_of(&self, connection: ConnectionKey) -> impl Iterator<Item = &TransactionKey> {
        let range = self.by_key.range((connection, TransactionId::Local(0))..);
        let own = range.take_while(move |(key, _)| key.0 == connection);
        own.filter(|(_, transaction)| !transaction.is_in_doubt())
            .map(|(key, _)| key)
    }

    pub(crate) fn is_xa_in_doubt(&self, id: &TransactionId) -> bool {
        self.by_key
            .get(&(NO_CONNECTION, id.clone()))
            .is_some_and(Transaction::is_in_doubt)
    }

    /// Returns the prepared XA branches, oldest first, followed by the heuristically completed
    /// branches.
    pub(crate) fn in_doubt(&self) -> Vec<BranchStatus> {
        let prepared = self.by_key.iter().filter_map(|((_, id), it)| {
            let (TransactionId::Xa(xid), Phase::Prepared(order)) = (id, it.phase) else {
                return None;
            };
            let status = BranchStatus {
                xid: xid.clone(),
                state: BranchState::Prepared,
                prepared_at: it.prepared_at,
                sent: it.work.sends.len(),
                received: it.work.acks.len(),
            };
            Some((order, status))
        });
        prepared
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .chain(self.heuristics.values().cloned())
            .collect()
    }

    /// Returns the queues from which transactions have received messages, each with whether the
    /// transaction is prepared. Only a sample of a large transaction is examined, so a queue may be
    /// missing.
    pub(crate) fn held_queues(&self) -> LookupSet<(QueueKey, bool)> {
        const SAMPLED_ACKS: usize = 16;
        let mut held = LookupSet::new();
        for transaction in self.by_key.values() {
            let (acks, is_prepared) = (
                &transaction.work.acks,
                matches!(transaction.phase, Phase::Prepared(_)),
            );
            for ack in acks.iter().step_by(acks.len() / SAMPLED_ACKS + 1) {
                held.insert((ack.at.queue, is_prepared));
            }
        }
        held
    }

    /// Records an operator's heuristic decision to commit or roll back a prepared XA branch. Fails
    /// if the branch is not prepared.
    pub(crate) fn record_heuristic(
        &mut self,
        xid: &Xid,
        state: BranchState,
    ) -> Result<(), ProviderError> {
        let branch = self
            .in_doubt()
            .into_iter()
            .find(|it| it.xid == *xid && it.state == BranchState::Prepared);
        let branch = branch.ok_or_else(|| ProviderError::Xa {
            code: XaCode::UnknownBranch,
            reason: format!("branch {xid} is not prepared"),
        })?;
        self.heuristics.insert(
            TransactionId::Xa(xid.clone()),
            BranchStatus { state, ..branch },
        );
        Ok(())
    }

    /// Compares the transaction manager's decision with an operator's heuristic decision for the
    /// branch. `commits` is `true` if the transaction manager is committing.
    ///
    /// If the decisions agree, forgets the branch and returns `true`. Fails if they differ. Returns
    /// `false` if no operator has completed the branch.
    pub(crate) fn confirm_heuristic(
        &mut self,
        id: &TransactionId,
        commits: bool,
    ) -> Result<bool, ProviderError> {
        let Some(branch) = self.heuristics.get(id).filter(|_| !self.is_xa_in_doubt(id)) else {
            return Ok(false);
        };
        let (code, outcome) = match (branch.state, commits) {
            (BranchState::HeuristicCommit, false) => (XaCode::HeuristicCommit, "committed"),
            (BranchState::HeuristicRollback, true) => (XaCode::HeuristicRollback, "rolled back"),
            _ => return self.forget(id).map(|()| true),
        };
        Err(ProviderError::Xa {
            code,
            reason: format!("an operator has {outcome} branch {id}"),
        })
    }

    pub(crate) fn forget(&mut self, id: &TransactionId) -> Result<(), ProviderError> {
        self.heuristics
            .remove(id)
            .map(drop)
            .ok_or_else(|| ProviderError::Xa {
                code: XaCode::UnknownBranch,
                reason: format!("branch {id} has not been completed by an operator"),
            })
    }

    /// Adds the parts of a send, which use `bytes` of memory and count as `messages` messages
    /// together. A part has a message id if it is being written to the store.
    pub(crate) fn add_send(
        &mut self,
        key: &TransactionKey,
        bytes: u64,
        messages: u64,
        parts: impl Iterator<Item = (RoutedMessage, Option<MessageId>)>,
    ) {
        let Some(transaction) = self.by_key.get_mut(key).expected() else {
            return;
        };
        transaction.work.sends.charge(bytes);
        transaction.count_messages(messages);
        let mut needs_eviction = false;
        for (routed, id) in parts {
            needs_eviction |= transaction.work.sends.push(routed, id);
        }
        if needs_eviction && !(self.bindable.contains(key) && self.spillable.contains(key)) {
            self.bindable.insert(key.clone());
            self.spillable.insert(key.clone());
        }
    }

    pub(crate) fn on_send_stored(&mut self, key: TransactionKey, stored: StoredId) {
        if self
            .by_key
            .get_mut(&key)
            .is_some_and(|it| it.work.sends.on_stored(stored))
        {
            self.pageable.insert(key);
        }
    }

    /// Pages out one message that was sent in an uncommitted transaction. Returns `false` if there
    /// is none to page out.
    pub(crate) fn page_out_one(&mut self, cache: &mut MessageCache) -> bool {
        while let Some(key) = self.pageable.last() {
            if self
                .by_key
                .get_mut(key)
                .expected()
                .is_some_and(|it| it.work.sends.page_out_one(cache))
            {
                return true;
            }
            self.pageable.pop_last();
        }
        false
    }

    /// Returns a transaction for [`Self::bind_next`].
    pub(crate) fn next_bindable(&self) -> Option<TransactionKey> {
        self.bindable.first().cloned()
    }

    /// Returns a transaction for [`Self::spill_next`].
    pub(crate) fn next_spillable(&self) -> Option<TransactionKey> {
        self.spillable.first().cloned()
    }

    /// Calls [`UncommittedSends::bind_next`] for the transaction `key`.
    pub(crate) fn bind_next(
        &mut self,
        key: &TransactionKey,
        destinations: &Destinations,
        retained: &RetainedMessages,
        cache: &mut MessageCache,
    ) -> bool {
        let Some(Transaction { work, .. }) = self.by_key.get_mut(key).expected() else {
            return false;
        };
        let has_visited = work
            .sends
            .bind_next(work.origin, destinations, retained, cache);
        if has_visited {
            self.pageable.insert(key.clone());
        } else {
            self.bindable.remove(key);
        }
        has_visited
    }

    /// Withholds a transaction from [`Self::next_bindable`] until its next send or
    /// [`Self::resume_binding`].
    pub(crate) fn defer_binding(&mut self, key: &TransactionKey) {
        self.bindable.remove(key);
        self.deferred.insert(key.clone());
    }

    pub(crate) fn is_binding_deferred(&self, key: &TransactionKey) -> bool {
        self.deferred.contains(key)
    }

    pub(crate) fn resume_binding(&mut self) {
        for key in std::mem::take(&mut self.deferred) {
            self.bindable.insert(key.clone());
            self.spillable.insert(key);
        }
    }

    /// Calls [`UncommittedSends::spill_next`] for the transaction `key`. Call [`Self::bind_next`]
    /// first.
    pub(crate) fn spill_next(
        &mut self,
        key: &TransactionKey,
        cache: &mut MessageCache,
        spill: impl FnMut(CopyKey, &MessageRef, &MessageCache),
    ) -> Option<Target> {
        let target = self
            .by_key
            .get_mut(key)
            .expected()
            .and_then(|it| it.work.sends.spill_next(cache, spill));
        if target.is_none() {
            self.spillable.remove(key);
        }
        target
    }

    pub(crate) fn on_spilled(
        &mut self,
        key: TransactionKey,
        copy: CopyKey,
        state: SpillState,
        cache: &mut MessageCache,
    ) {
        let Some(transaction) = self.by_key.get_mut(&key) else {
            return;
        };
        transaction.work.sends.on_spilled(copy, state, cache);
        if state == SpillState::Written {
            self.pageable.insert(key);
        } else {
            self.spillable.insert(key);
        }
    }

    fn find(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
        is_allowed: impl FnOnce(&Transaction) -> bool,
    ) -> Result<&mut Transaction, ProviderError> {
        let transaction = self.by_key.get_mut(&transaction_key(connection, id));
        let transaction = transaction.ok_or_else(|| not_found("transaction", id))?;
        if is_allowed(transaction) {
            Ok(transaction)
        } else {
            Err(transaction.wrong_phase(id))
        }
    }
}
