//! Handles requests to commit, prepare or roll back a transaction.
//!
//! Transacted sends and acknowledgements are written to the store as they arrive, so a commit needs
//! to write only one small record.

use std::sync::Arc;

use corriere_broker_store::{EnqueueReason, RemoveReason, StoreError};
use corriere_core::internal::CauseInternals;
use corriere_core::provider::{Cause, Confirmation, Event, ProviderError, RollbackReason};
use corriere_core::{DiscardReason, TransactionId, Xid};

use crate::machine::admission::BlockedSend;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, store_failure};
use crate::machine::ids::{
    ConnectionKey, ConsumerKey, NO_CONNECTION, RequestId, TransactionKey, transaction_key,
};
use crate::machine::queue::Failure;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::machine::transactions::{Decision, TransactedAck};
use crate::machine::uncommitted::UncommittedSend;
use crate::status::{BranchState, Resolution};

impl Machine {
    /// Starts committing or preparing a transaction, if the client has asked to do so. Does nothing
    /// yet if any of the transaction's sends is still blocked by flow control.
    pub(super) fn advance_transaction(&mut self, key: &TransactionKey) {
        let Some(transaction) = self.transactions.get_mut(key) else {
            return;
        };
        let Some((decision, request)) = transaction.pending_decision() else {
            return;
        };
        if let Some(reason) = transaction.failure() {
            return self.reject_decision(key, request, &reason);
        }
        if !transaction.blocked_sends().is_empty() {
            return;
        }

        if let Some(operation) = transaction.begin_storing(decision) {
            self.mark_in_doubt(key, decision);
            self.writes.push(operation);
            for fact in
                self.duplicate_ids
                    .facts_of(key, decision == Decision::Prepare, self.context.wall())
            {
                self.writes.extend_last(fact);
            }
            self.writes.on_complete(OnStored::Decision {
                transaction: key.clone(),
                decision,
                request,
            });
        } else if decision == Decision::Prepare && transaction.is_empty() {
            if let Some(transaction) = self.transactions.remove(key).expected() {
                self.notify_participants(key, transaction.participants(), true);
            }
            self.confirm(request, Ok(Confirmation::Prepared { must_commit: false }));
        } else {
            self.apply_decision(key, decision, request);
        }
    }

    /// Marks the messages of a transaction whose commit or prepare is about to be written.
    fn mark_in_doubt(&mut self, key: &TransactionKey, decision: Decision) {
        let Some(transaction) = self.transactions.get(key).expected() else {
            return;
        };
        self.dedup.mark_in_doubt(transaction.sends().stored_ids());
        if decision == Decision::Prepare {
            for &TransactedAck { at, delivery } in &transaction.work().acks {
                if let Some(consumer) = delivery
                    .and_then(|(key, _)| self.clients.consumer(key))
                    .expected()
                {
                    self.attempts.clear(consumer, at);
                }
            }
        }
    }

    /// Marks a transaction rollback-only and fails its blocked sends. If the client has already
    /// requested a commit or prepare, rolls back immediately.
    pub(super) fn fail_transaction(&mut self, key: &TransactionKey, error: &ProviderError) {
        self.set_rollback_only(key, &error.into());
    }

    /// Like [`Self::fail_transaction`], for a send or an acknowledgement that the store has
    /// rejected.
    pub(super) fn fail_unstored_transaction(&mut self, key: &TransactionKey, error: &StoreError) {
        self.set_rollback_only(key, &rollback_reason(error));
    }

    fn set_rollback_only(&mut self, key: &TransactionKey, reason: &RollbackReason) {
        let Some(transaction) = self.transactions.get_mut(key) else {
            return;
        };
        transaction.set_rollback_only(reason);
        for number in transaction.take_blocked_sends() {
            self.cancel_blocked_send(number, rolled_back(key, reason));
        }
        self.advance_transaction(key);
    }

    /// Marks a transaction rollback-only because one of its commands was rejected. Has no effect
    /// unless `connection` can still add work to the transaction.
    pub(super) fn fail_active_transaction(
        &mut self,
        connection: ConnectionKey,
        id: Option<&TransactionId>,
        reason: impl Into<RollbackReason>,
    ) {
        if let Some(id) = id
            && self.transactions.active(connection, id).is_ok()
        {
            self.set_rollback_only(&transaction_key(connection, id), &reason.into());
        }
    }

    pub(super) fn on_decision_stored(
        &mut self,
        key: &TransactionKey,
        decision: Decision,
        request: RequestId,
        outcome: &Result<(), StoreError>,
    ) {
        let Some(transaction) = self.transactions.get_mut(key).expected() else {
            return;
        };
        if let (Decision::CommitPrepared(order), Err(error)) = (decision, outcome) {
            // A prepared transaction must remain committable, so the coordinator can retry.
            transaction.set_prepared(order);
            // If an operator requested the commit, that decision has not taken effect.
            _ = self.transactions.forget(&key.1);
            return self.confirm(request, Err(store_failure(error)));
        }
        match transaction
            .failure()
            .or_else(|| outcome.as_ref().err().map(rollback_reason))
        {
            Some(reason) => self.reject_decision(key, request, &reason),
            None => self.apply_decision(key, decision, request),
        }
    }

    fn apply_decision(&mut self, key: &TransactionKey, decision: Decision, request: RequestId) {
        if decision == Decision::Prepare {
            self.transactions
                .mark_prepared(key, Some(self.context.wall()));
            return self.confirm(request, Ok(Confirmation::Prepared { must_commit: true }));
        }
        let Some(transaction) = self.transactions.remove(key).expected() else {
            return;
        };

        self.notify_participants(key, transaction.participants(), true);
        let (work, write_count) = (transaction.into_work(), self.retained.write_count());
        for id in self.duplicate_ids.take_keys_of(key) {
            self.resolve_duplicate_id(id, true);
        }

        let consumer_of = |ack: &TransactedAck| ack.delivery.map(|(consumer, _)| consumer);
        for run in work
            .acks
            .chunk_by(|ack, next| consumer_of(ack) == consumer_of(next))
        {
            self.commit_acks(consumer_of(&run[0]), run);
        }

        for send in work.sends.into_vec() {
            self.commit_send(send, work.origin);
        }
        self.confirm_enqueued(request, write_count);
    }

    fn commit_send(&mut self, send: UncommittedSend, origin: Option<ConnectionKey>) {
        let UncommittedSend {
            routed,
            id,
            is_bound,
            is_unretained,
            ..
        } = send;
        if let Some(id) = id {
            self.dedup.clear_in_doubt(&id);
            self.dedup.record_stored(&id);
        }
        if is_unretained && let Some(topic) = self.destinations.name(routed.target).cloned() {
            self.report_discard(&topic, DiscardReason::NotRetained);
        }
        if is_bound {
            self.enqueue_bound(routed);
        } else {
            self.enqueue_routed(routed, EnqueueReason::Sent, origin);
        }
    }

    /// Commits a run of acknowledgements by one consumer. Recovered ones have no consumer.
    fn commit_acks(&mut self, consumer: Option<ConsumerKey>, acks: &[TransactedAck]) {
        for ack in acks {
            if let Some(removed) = self.remove_entry(ack.at, RemoveReason::Acknowledged) {
                removed.entry.release(&mut self.cache);
            }
        }
        let Some(key) = consumer else { return };
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };
        for (_, number) in acks.iter().filter_map(|ack| ack.delivery) {
            consumer.settle(number);
        }
        self.schedule_consumer(key);
        self.remove_consumer_if_finished(key);
    }

    /// Enqueues a topic message whose subscribers were chosen before the commit.
    fn enqueue_bound(&mut self, routed: RoutedMessage) {
        self.report_if_unmatched(&routed);
        for (queue, copy) in routed.copies {
            if self
                .destinations
                .queue(queue)
                .is_some_and(|queue| !queue.is_closed())
            {
                self.enqueue_charged(
                    queue,
                    copy,
                    EnqueueReason::Sent,
                    routed.store_charge.as_ref(),
                );
                continue;
            }
            if let Some(topic) = self.destinations.name(routed.target).cloned() {
                self.report_discard(&topic, DiscardReason::SubscriberClosed);
            }
            self.cache.release(copy);
        }

        if let Some(body) = routed.message.body() {
            self.retain(routed.target, body, routed.message.id());
        }
        self.cache.release(routed.message);
    }

    fn reject_decision(
        &mut self,
        key: &TransactionKey,
        request: RequestId,
        reason: &RollbackReason,
    ) {
        self.roll_back(key, None, reason);
        self.confirm(request, Err(rolled_back(key, reason)));
    }

    pub(super) fn request_rollback(
        &mut self,
        connection: ConnectionKey,
        id: &TransactionId,
        cause: Option<&Cause>,
    ) -> Result<(), ProviderError> {
        self.transactions.check_rollback(connection, id)?;
        self.abort_transaction(&transaction_key(connection, id), cause);
        Ok(())
    }

    /// Applies an operator's decision about an in-doubt XA branch.
    pub(super) fn resolve_branch(
        &mut self,
        xid: &Xid,
        resolution: Resolution,
    ) -> Result<(), ProviderError> {
        let key = (NO_CONNECTION, TransactionId::Xa(xid.clone()));
        match resolution {
            Resolution::Commit => {
                self.transactions
                    .record_heuristic(xid, BranchState::HeuristicCommit)?;
                self.transactions.request_commit(
                    NO_CONNECTION,
                    &key.1,
                    false,
                    RequestId::ONE_WAY,
                )?;
                self.advance_transaction(&key);
            }
            Resolution::Rollback => {
                self.transactions
                    .record_heuristic(xid, BranchState::HeuristicRollback)?;
                self.abort_transaction(
                    &key,
                    Some(&Cause::failure("an operator rolled back the transaction")),
                );
            }
            Resolution::Forget => self.transactions.forget(&key.1)?,
        }
        Ok(())
    }

    /// Cancels the blocked sends of a closing connection, and rolls back its unfinished
    /// transactions.
    ///
    /// An XA branch that another connection has joined is not rolled back. It is marked
    /// rollback-only if the closing connection was still working on it or had a blocked send in it.
    pub(super) fn abandon_work(&mut self, connection: ConnectionKey, cause: &Cause) {
        let blocked = self.admission.blocked_from(connection).into_iter();
        let incomplete: Vec<_> = blocked
            .filter_map(|number| self.cancel_blocked_send(number, ProviderError::ConnectionLost))
            .collect();
        for transaction in self.transactions.disconnect(connection) {
            self.abort_transaction(&transaction, Some(cause));
        }
        // An XA branch that other connections have joined still exists, but must not commit without
        // these sends.
        for transaction in incomplete {
            self.fail_transaction(&transaction, &ProviderError::ConnectionLost);
        }
    }

    /// Tells the connections that worked on an XA branch that it has completed.
    fn notify_participants(
        &mut self,
        key: &TransactionKey,
        participants: impl IntoIterator<Item = ConnectionKey>,
        is_committed: bool,
    ) {
        if let TransactionId::Xa(xid) = &key.1 {
            let notify = |connection| {
                (
                    connection,
                    Event::BranchCompleted {
                        xid: xid.clone(),
                        is_committed,
                    },
                )
            };
            self.context
                .effects()
                .notifications
                .extend(participants.into_iter().map(notify));
        }
    }

    /// Rolls back a transaction and fails any commit or prepare request that is still waiting.
    pub(super) fn abort_transaction(&mut self, key: &TransactionKey, cause: Option<&Cause>) {
        let reason =
            &RollbackReason::from(cause.map_or("requested by the client", |cause| &cause.text));
        if let Some((_, request)) = self
            .transactions
            .get_mut(key)
            .and_then(|it| it.pending_decision())
        {
            self.confirm(request, Err(rolled_back(key, reason)));
        }
        self.roll_back(key, cause, reason);
    }

    /// Rolls back a transaction. Any of its sends that are still blocked fail with an error that
    /// includes `reason`. If the rollback dead-letters a message, `cause` is recorded as that
    /// message's failure cause.
    fn roll_back(&mut self, key: &TransactionKey, cause: Option<&Cause>, reason: &RollbackReason) {
        let Some(mut transaction) = self.transactions.remove(key).expected() else {
            return;
        };
        for number in transaction.take_blocked_sends() {
            self.cancel_blocked_send(number, rolled_back(key, reason));
        }

        if let Some(operation) = transaction.rollback_operation() {
            self.writes.push(operation);
        }
        self.notify_participants(key, transaction.participants(), false);
        for id in self.duplicate_ids.take_keys_of(key) {
            self.resolve_duplicate_id(id, false);
        }

        // Clear a message's in-doubt flag only if this transaction set it. Another may have sent
        // the same message.
        if transaction.is_in_doubt() {
            for id in transaction.sends().stored_ids() {
                self.dedup.clear_in_doubt(id);
            }
        }

        let mut work = transaction.into_work();
        for send in work.sends.into_vec() {
            self.report_rolled_back(send.routed.target);
            self.cache.release_routed(send.routed);
        }

        let cause = cause.cloned().unwrap_or_else(|| {
            Cause::failed_commit("the transaction was rolled back", reason.is_full)
        });
        // Sort so that messages reach the dead-letter queue in their original order.
        work.acks.sort_by_key(|ack| ack.at);
        for ack in work.acks {
            self.undo_ack(ack, &cause);
        }
    }

    /// Undoes a transacted acknowledgement during rollback. If the consumer is still open, the
    /// message becomes an unacknowledged delivery of that consumer again. Otherwise the message is
    /// requeued.
    fn undo_ack(&mut self, TransactedAck { at, delivery }: TransactedAck, cause: &Cause) {
        let Some((key, number)) = delivery else {
            let Some(queue) = self.destinations.queue(at.queue) else {
                return;
            };
            let policy = Arc::clone(&queue.policy().redelivery);
            return self.requeue_failed(at, &Failure::without_delay(cause, &policy), None);
        };
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };

        consumer.leave_transaction(number);
        if !consumer.is_closed() {
            // Record the delivery attempt again, because preparing the transaction cleared it from
            // the store.
            return self.attempts.mark_dirty(key);
        }

        if consumer.settle(number) {
            let policy = self.redelivery_policy(key, at);
            self.requeue_failed(at, &Failure::without_delay(cause, &policy), None);
        } else {
            self.requeue(at, None);
        }
        self.remove_consumer_if_finished(key);
    }

    /// Fails the blocked send that has the arrival number `number` with `error`. Returns the send's
    /// transaction, if any. Does not mark that transaction rollback-only.
    pub(super) fn cancel_blocked_send(
        &mut self,
        number: u64,
        error: ProviderError,
    ) -> Option<TransactionKey> {
        let blocked = self.admission.remove(number)?;
        self.confirm(blocked.request.id, Err(error));
        self.unblock(&blocked)
    }

    /// Cleans up after a send stops being blocked. Cancels the send's timeout and tells its
    /// transaction, if any, to stop waiting for the send. Returns that transaction, unless it has
    /// given up the send.
    pub(super) fn unblock(&mut self, blocked: &BlockedSend) -> Option<TransactionKey> {
        self.timers.remove(
            blocked.request.deadline,
            Timer::SendTimeout(blocked.request.number),
        );
        let key = blocked.transaction()?;
        self.transactions
            .get_mut(&key)?
            .remove_blocked_send(blocked.request.number)
            .then_some(key)
    }
}

/// A transaction that fails for lack of space must not cost its messages an attempt.
fn rollback_reason(error: &StoreError) -> RollbackReason {
    RollbackReason {
        text: store_failure(error).to_string(),
        is_full: matches!(error, StoreError::Full { .. }),
    }
}

pub(super) fn rolled_back(key: &TransactionKey, reason: &RollbackReason) -> ProviderError {
    ProviderError::RolledBack {
        transaction: key.1.to_string(),
        reason: reason.text.clone(),
        is_full: reason.is_full,
        is_partial_send: false,
    }
}
