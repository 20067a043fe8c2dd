//! Models local and XA transactions.

use std::sync::Arc;

use corriere_broker::machine::{ConnectionKey, RequestId};
use corriere_broker_store::{EnqueueReason, StoreOperation, StoreTransaction};
use corriere_core::TransactionId;
use corriere_core::provider::{Cause, CauseKind};

use super::commands::dead_letter_cause;
use super::entry::{QueueKey, TransactionKey, transaction_key};
use super::lifecycle::Requeue;
use super::session::{CommitPhase, TransactedSend, Transaction};
use super::{ExpectedResponse, Model};

impl Model {
    pub(super) fn transaction_mut(&mut self, key: &TransactionKey) -> Option<&mut Transaction> {
        self.transactions
            .iter_mut()
            .find(|transaction| transaction.key == *key)
    }

    /// Returns transaction `key` if `connection` owns it and can still add sends and acks to it.
    pub(super) fn open_transaction(
        &mut self,
        connection: ConnectionKey,
        key: &TransactionKey,
    ) -> Option<&mut Transaction> {
        self.transaction_mut(key).filter(|transaction| {
            transaction.owner == Some(connection)
                && !transaction.is_dissociated
                && transaction.completion.is_none()
        })
    }

    /// Converts the store's id for a transaction into the model's key. Returns `None` if the
    /// transaction no longer exists.
    pub(super) fn resolve_transaction(
        &self,
        transaction: &StoreTransaction,
    ) -> Option<TransactionKey> {
        let key = match transaction {
            StoreTransaction::Local(identity, number) => {
                let connection = self
                    .connections
                    .iter()
                    .find(|other| other.identity == *identity)?;
                (connection.key, TransactionId::Local(*number))
            }
            StoreTransaction::Xa(xid) => {
                transaction_key(ConnectionKey(0), &TransactionId::Xa(xid.clone()))
            }
        };
        self.transactions
            .iter()
            .any(|transaction| transaction.key == key)
            .then_some(key)
    }

    pub(super) fn begin(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
    ) -> ExpectedResponse {
        let key = transaction_key(connection, id);
        if self.transaction_mut(&key).is_some() {
            return ExpectedResponse::AnyError;
        }
        self.transactions.push(Transaction {
            key,
            owner: Some(connection),
            origin: connection,
            is_dissociated: false,
            sends: Vec::new(),
            is_rollback_only: false,
            is_full: false,
            completion: None,
            completion_batch: None,
            is_recovered: false,
            prepared: None,
        });
        ExpectedResponse::Done
    }

    /// Handles XA end, which dissociates the connection from the transaction.
    pub(super) fn dissociate(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
    ) -> ExpectedResponse {
        match self.open_transaction(connection, &transaction_key(connection, id)) {
            None => ExpectedResponse::NotFound,
            Some(transaction) => {
                transaction.is_dissociated = matches!(id, TransactionId::Xa(_));
                ExpectedResponse::Done
            }
        }
    }

    /// Marks a transaction rollback-only and fails its blocked sends. If a commit or prepare is
    /// already waiting for them, that request fails too.
    pub(super) fn mark_rollback_only(&mut self, key: &TransactionKey) {
        let Some(transaction) = self.transaction_mut(key) else {
            return;
        };
        transaction.is_rollback_only = true;
        if transaction.completion.is_some() && transaction.completion_batch.is_none() {
            self.fail_completion(key);
        }
        self.fail_blocked_sends(key);
    }

    /// Records that the transaction is about to fail for lack of space, unless it has failed
    /// already.
    pub(super) fn record_lack_of_space(&mut self, key: &TransactionKey) {
        if let Some(transaction) = self.transaction_mut(key) {
            transaction.is_full |= !transaction.is_rollback_only;
        }
    }

    fn fail_blocked_sends(&mut self, key: &TransactionKey) {
        for pending in self
            .blocked_sends
            .extract_if(.., |pending| pending.belongs_to(key))
        {
            self.requests.expect_now(
                pending.connection,
                pending.request_id,
                ExpectedResponse::AnyError,
            );
        }
    }

    /// Handles a commit or prepare request. Any connection may commit a prepared transaction. For
    /// other transactions, the request must come from the owning connection.
    pub(super) fn request_completion(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        id: &TransactionId,
        (phase, one_phase): (CommitPhase, bool),
    ) {
        let key = transaction_key(connection, id);
        let is_local_prepare =
            phase == CommitPhase::Prepare && matches!(id, TransactionId::Local(_));
        let Some(transaction) = self.transaction_mut(&key).filter(|transaction| {
            let is_prepared = transaction.prepared.is_some();
            transaction.completion.is_none()
                && !is_local_prepare
                && (transaction.owner == Some(connection) || is_prepared)
                && !(is_prepared && phase == CommitPhase::Prepare)
        }) else {
            return self
                .requests
                .expect_now(connection, request_id, ExpectedResponse::NotFound);
        };
        if phase == CommitPhase::Commit && one_phase == transaction.prepared.is_some() {
            return self
                .requests
                .expect_now(connection, request_id, ExpectedResponse::AnyError);
        }

        transaction.completion = Some((request_id, phase));
        let is_rollback_only = transaction.is_rollback_only;
        // `complete_ready_transactions` sets the response once the machine's store batches are
        // known.
        self.requests.expect_pending(connection, request_id);
        if is_rollback_only {
            self.fail_completion(&key);
        }
    }

    /// Completes each requested commit or prepare that has nothing to wait for: its transaction has
    /// no blocked sends and needs no store write.
    pub(super) fn complete_ready_transactions(&mut self) {
        while let Some(key) = self
            .transactions
            .iter()
            .filter(|transaction| {
                transaction.completion.is_some() && transaction.completion_batch.is_none()
            })
            .map(|transaction| transaction.key.clone())
            .find(|key| !self.waits_for_memory(key) && !self.needs_store_write(key))
        {
            self.complete_transaction(&key);
        }
    }

    pub(super) fn waits_for_memory(&self, key: &TransactionKey) -> bool {
        self.blocked_sends
            .iter()
            .any(|pending| pending.belongs_to(key))
    }

    /// Returns whether completing the transaction requires a store write.
    pub(super) fn needs_store_write(&self, key: &TransactionKey) -> bool {
        let mut transaction = self
            .transactions
            .iter()
            .filter(|transaction| transaction.key == *key);
        let is_stored = transaction.any(|transaction| {
            transaction.is_recovered || transaction.sends.iter().any(TransactedSend::is_stored)
        });
        is_stored
            || self
                .entries
                .iter()
                .any(|entry| entry.is_locked_by(key) && entry.is_stored())
    }

    /// Applies a prepare or commit after it has become durable. A commit publishes the sent
    /// messages in order and removes the acknowledged messages.
    pub(super) fn complete_transaction(&mut self, key: &TransactionKey) {
        let has_acks = self.entries.iter().any(|entry| entry.is_locked_by(key));
        let order = self.instances;
        let Some(transaction) = self.transaction_mut(key) else {
            return;
        };

        if let Some((request_id, CommitPhase::Prepare)) = transaction.completion {
            let must_commit = has_acks || !transaction.sends.is_empty();
            transaction.completion = None;
            transaction.completion_batch = None;
            transaction.owner = None;
            transaction.prepared = Some(order);
            self.instances += 1;
            if !must_commit {
                self.remove_transaction(key);
            }
            self.requests
                .expect_if_connected(request_id, &ExpectedResponse::Prepared(must_commit));
            return;
        }

        self.record_sequences(key);
        let Some(transaction) = self.remove_transaction(key) else {
            return;
        };
        if let Some((request_id, _)) = transaction.completion {
            self.requests
                .expect_if_connected(request_id, &ExpectedResponse::Done);
        }

        for send in transaction.sends {
            if self.targets_missing_temporary(&send.message) {
                self.temporary_coverage[1] += 1;
                continue;
            }
            let destination = send
                .message
                .headers()
                .destination
                .clone()
                .expect("a sent message has a destination");
            let is_bound = send.is_durable_targets_only || send.bound_targets.is_some();
            let sender = (!is_bound).then_some(transaction.origin);
            let instance = (send.instance, send.stored);
            self.publish(
                &destination,
                &send.message,
                instance,
                (sender, EnqueueReason::Sent),
                &send.durable_targets,
            );
            for queue_key in send.bound_targets.unwrap_or_default() {
                if self
                    .subscriptions
                    .iter()
                    .any(|it| it.is_open && it.queue_key == queue_key)
                {
                    let (message, instance) = (Arc::clone(&send.message), (send.instance, None));
                    self.enqueue(queue_key, message, instance, EnqueueReason::Sent, None);
                }
            }
        }

        while let Some(index) = self
            .entries
            .iter()
            .position(|entry| entry.is_locked_by(key))
        {
            self.settle(index);
        }
    }

    /// Records that the store has persisted a message sent in the transaction `key`.
    pub(super) fn record_written(&mut self, key: &TransactionKey, operation: &StoreOperation) {
        let StoreOperation::Append { stored, .. } = operation else {
            return;
        };
        let Some(transaction) = self.transaction_mut(key) else {
            return;
        };
        for send in transaction
            .sends
            .iter_mut()
            .filter(|send| send.stored == Some(*stored))
        {
            send.is_written = true;
        }
    }

    /// Records the sequence numbers of the transaction's persisted messages, so that resends are
    /// detected as duplicates.
    fn record_sequences(&mut self, key: &TransactionKey) {
        let Some(transaction) = self
            .transactions
            .iter()
            .find(|transaction| transaction.key == *key)
        else {
            return;
        };
        let stored = transaction.sends.iter().filter(|send| send.is_stored());
        for message in stored
            .map(|send| Arc::clone(&send.message))
            .collect::<Vec<_>>()
        {
            self.record_sequence(&message);
        }
    }

    /// Rolls back a transaction whose commit or prepare has failed.
    pub(super) fn fail_completion(&mut self, key: &TransactionKey) {
        if self
            .transaction_mut(key)
            .is_some_and(|transaction| transaction.is_full)
        {
            let cause = Cause::failure("the broker is full").with_kind(CauseKind::Overtaken);
            return self.roll_back(key, Some(&cause));
        }
        self.roll_back(key, None);
    }

    /// Fails the commit of a prepared transaction. The transaction stays prepared, so the commit
    /// can be retried.
    pub(super) fn stay_prepared(&mut self, key: &TransactionKey) {
        let Some(transaction) = self.transaction_mut(key) else {
            return;
        };
        transaction.completion_batch = None;
        if let Some((request_id, _)) = transaction.completion.take() {
            self.requests
                .expect_if_connected(request_id, &ExpectedResponse::AnyError);
        }
    }

    /// Rolls back a transaction by discarding its sends and undoing its acks.
    ///
    /// Each message that the transaction acknowledged becomes unacknowledged again and stays with
    /// its consumer. If that consumer has closed, the message is requeued and its delivery count is
    /// incremented.
    pub(super) fn roll_back(&mut self, key: &TransactionKey, cause: Option<&Cause>) {
        let Some(transaction) = self.remove_transaction(key) else {
            return;
        };
        if let Some((request_id, _)) = transaction.completion {
            self.requests
                .expect_if_connected(request_id, &ExpectedResponse::RolledBack);
        }

        self.fail_blocked_sends(key);
        while let Some(index) = self
            .entries
            .iter()
            .position(|entry| entry.is_locked_by(key))
        {
            let policy = self.holder_policy(index);
            let Some(holder) = &mut self.entries[index].holder else {
                break;
            };
            holder.locked_by = None;
            let (subscription, number) = (holder.subscription, holder.number);
            let owner = self.subscription(&subscription);
            if owner.is_some_and(|owner| owner.is_open) {
                continue;
            }
            let has_reached = owner.is_none_or(|owner| owner.reached_application(number));
            let kind = cause.map_or(CauseKind::Failure, |cause| cause.kind);
            let is_counted =
                has_reached && !matches!(kind, CauseKind::Resource | CauseKind::Overtaken);
            if has_reached && kind == CauseKind::Overtaken {
                let entry = &mut self.entries[index];
                entry.possibly_delivered |= entry.failed_deliveries == 0;
            }
            let dlq_cause = dead_letter_cause(cause);
            self.requeue(
                index,
                Requeue {
                    is_counted,
                    dlq_cause,
                    policy,
                    not_before: None,
                    reserved_for: None,
                },
            );
        }
    }

    fn remove_transaction(&mut self, key: &TransactionKey) -> Option<Transaction> {
        let index = self
            .transactions
            .iter()
            .position(|transaction| transaction.key == *key)?;
        Some(self.transactions.remove(index))
    }

    /// Removes each subscription that belongs to a closed session and holds no messages.
    pub(super) fn forget_closed_subscriptions(&mut self) {
        let (entries, sessions) = (&self.entries, &self.sessions);
        self.subscriptions.retain(|subscription| {
            sessions.contains(&subscription.session)
                || entries.iter().any(|entry| {
                    entry.holder.as_ref().is_some_and(|holder| holder.subscription == subscription.key)
                        || matches!(&entry.queue_key, QueueKey::Private { subscription: owner, .. } if *owner == subscription.key)
                })
        });
    }
}
