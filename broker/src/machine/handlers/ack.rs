//! Handles acknowledgements and delivery notifications from consumers.
//!
//! Only the `Standard`, `Individual` and `Unmatched` kinds of acknowledgement can be part of a transaction.
//! All other kinds take effect immediately and cannot be rolled back.

use std::ops::RangeInclusive;
use std::sync::Arc;

use corriere_core::TransactionId;
use corriere_core::provider::{AcceptorCommand, Ack, AckKind, Cause, Command, ProviderError};
use corriere_store::{RemoveReason, StoreOperation};

use crate::machine::budget::{MARK_COST, SETTLE_COST};
use crate::machine::clients::{Consumer, Progress};
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, EntryKey, RequestId, transaction_key};
use crate::machine::queue::{Entry, Failure};
use crate::machine::settlements::Task;
use crate::machine::state::Machine;
use crate::machine::transactions::TransactedAck;

/// The number of deliveries that a command can always mark in its own step.
const FEW_DELIVERIES: u64 = 256;

impl Machine {
    /// Returns the task that must run before `command`, if the command reports the progress of more deliveries than
    /// this step can record.
    pub(super) fn marking_before(&mut self, connection: ConnectionKey, command: &Command) -> Option<Task> {
        let (subscription, progress, number) = match command {
            Command::Acknowledge(ack) if is_cumulative(&ack.kind) => {
                (ack.subscription, Progress::Delivered, ack.last)
            }
            Command::MarkDelivered { subscription, number, .. }
            | Command::CloseSubscription { subscription, last_delivered: number }
            | Command::Acceptor(AcceptorCommand::AbortSubscription {
                subscription,
                last_delivered: number,
                ..
            }) => (*subscription, Progress::Delivered, *number),
            Command::Acceptor(AcceptorCommand::MarkWritten { subscription, number }) => {
                (*subscription, Progress::Written, *number)
            }
            _ => return None,
        };
        let key = (connection, subscription);
        let consumer = self.clients.consumer(key)?;
        let count = consumer.unmarked(progress, number);
        if count <= FEW_DELIVERIES || count <= self.context.budget().affordable_marks(MARK_COST) {
            self.context.budget().charge_marking(count * MARK_COST);
            return None;
        }
        Some(Task::Mark { key, progress, number: number.min(consumer.last_number()) })
    }

    /// Records `progress` for the deliveries up to `number`. Returns `false` if the budget is spent first.
    pub(super) fn continue_marking(&mut self, key: ConsumerKey, progress: Progress, number: u64) -> bool {
        let Some(consumer) = self.clients.consumer_mut(key).expected() else { return true };
        let limit =
            self.context.budget().affordable_marks(MARK_COST).min(consumer.unmarked(progress, number));
        self.context.budget().charge_marking(limit * MARK_COST);
        consumer.mark_some(progress, number, limit)
    }

    /// Applies an acknowledgement. Returns `true` if the acknowledgement was added to a transaction.
    pub(super) fn acknowledge(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        ack: &Ack,
    ) -> Result<bool, ProviderError> {
        self.check_transaction(connection, ack)?;
        let key = (connection, ack.subscription);
        if self.clients.is_browser(key) {
            // Third-party clients acknowledge browsed messages. This has no effect.
            return Ok(false);
        }
        let consumer = self.clients.try_consumer(key)?;
        if is_cumulative(&ack.kind) {
            consumer.mark_delivered_through(ack.last);
        }
        // Later steps must not touch the deliveries that are made in the meantime.
        let last = consumer.last_number();
        let is_redelivery = matches!(ack.kind, AckKind::Redelivered { .. });
        if is_redelivery {
            consumer.begin_redelivery();
        }
        if let Some(first) = self.apply_ack(key, request, ack) {
            let ack = Box::new(Ack { first, last: ack.last.min(last), ..ack.clone() });
            self.postpone_task(connection, Task::Acknowledge { key, request, ack });
        }
        if is_redelivery {
            self.start_task(connection, Task::Recall { key, after: 0, last });
        }
        self.start_task(connection, Task::Review(key));
        Ok(ack.transaction.is_some() && can_be_transacted(&ack.kind))
    }

    fn check_transaction(&mut self, connection: ConnectionKey, ack: &Ack) -> Result<(), ProviderError> {
        let Some(id) = &ack.transaction else { return Ok(()) };
        let transaction = self.transactions.active(connection, id)?;
        if can_be_transacted(&ack.kind) { transaction.check_room(id) } else { Ok(()) }
    }

    /// Like [`Self::apply_ack`], in a later step than the command. The transaction may have ended or filled up.
    pub(super) fn resume_ack(&mut self, key: ConsumerKey, request: RequestId, ack: &Ack) -> Option<u64> {
        if can_be_transacted(&ack.kind)
            && let Err(error) = self.check_transaction(key.0, ack)
        {
            self.fail_active_transaction(key.0, ack.transaction.as_ref(), &error);
            self.settlements.open(key.0).error = Some(error);
            return None;
        }
        self.apply_ack(key, request, ack)
    }

    /// Applies `ack` until the budget is spent. Returns the delivery at which to continue, if any.
    fn apply_ack(&mut self, key: ConsumerKey, request: RequestId, ack: &Ack) -> Option<u64> {
        let range = ack.first..=ack.last;
        match &ack.kind {
            AckKind::Delivered => {
                self.release_delivered(key, ack.last);
                None
            }
            AckKind::Standard | AckKind::Individual | AckKind::Unmatched => match &ack.transaction {
                Some(transaction) => {
                    let next = self.acknowledge_in_transaction(key, range, transaction);
                    if matches!(ack.kind, AckKind::Individual)
                        && let Some(consumer) = self.clients.consumer_mut(key).expected()
                    {
                        consumer.mark_delivered(ack.first, next.map_or(ack.last, |next| next - 1));
                    }
                    next
                }
                None => self.settle_each(key, range, |machine, at| {
                    machine.delete(at, RemoveReason::Acknowledged);
                }),
            },
            AckKind::Poison { cause } => self.settle_each(key, range, |machine, at| {
                if let Some(entry) = machine.destinations.entry_mut(at) {
                    entry.count_failure();
                }
                machine.dead_letter(at, cause);
                machine.hold_ack_for_page_in(at, request);
            }),
            AckKind::Undeliverable { reason } => {
                let cause = Cause::failure(Arc::clone(reason));
                self.for_each_unacked(key, range, Consumer::recall, |machine, _, at| {
                    machine.clear_attempt(key, at);
                    machine.unmark(key, at);
                    machine.handle_undeliverable(at, &cause, &machine.redelivery_policy(key, at));
                })
            }
            AckKind::Redelivered { delay, cause } => {
                let is_open = !self.clients.consumer(key).expected()?.is_closed();
                self.settle_each(key, range, |machine, at| {
                    let policy = &machine.redelivery_policy(key, at);
                    let reserve_for = (is_open && !policy.non_blocking).then_some(key);
                    machine.requeue_failed(at, &Failure { cause, policy, delay: *delay }, reserve_for);
                })
            }
            AckKind::Expired => self.settle_each(key, range, |machine, at| {
                machine.clear_attempt(key, at);
                // The consumer's clock may be ahead, so trust it unless the message cannot expire at all.
                match machine.destinations.entry(at).and_then(|entry| entry.message().expiration()) {
                    Some(_) => machine.expire(at),
                    None => machine.requeue(at, None),
                }
            }),
            AckKind::Retained => self.update_each(key, range, |entry| {
                entry.count_failure();
                true
            }),
            AckKind::PossiblyDelivered => self.update_each(key, range, Entry::flag_redelivered),
        }
    }

    /// Makes sure that future deliveries of the consumer's messages have `JMSRedelivered` set. Call this before closing
    /// a consumer whose client can no longer report which of its prefetched messages reached the application.
    pub(super) fn flag_possibly_delivered(&mut self, key: ConsumerKey) {
        let kind = AckKind::PossiblyDelivered;
        let ack = Box::new(Ack { subscription: key.1, first: 0, last: u64::MAX, kind, transaction: None });
        self.start_task(key.0, Task::Acknowledge { key, request: RequestId::ONE_WAY, ack });
    }

    /// Returns one delivery to its queue without recalling the consumer's other deliveries. If `failure` is
    /// set, the delivery counts as failed and the redelivery policy applies.
    pub(super) fn requeue_delivery(
        &mut self,
        key: ConsumerKey,
        number: u64,
        failure: Option<&Cause>,
    ) -> Result<(), ProviderError> {
        let consumer = self.clients.try_consumer(key)?;
        consumer.ends_delays_on_close = true;
        let is_open = !consumer.is_closed();
        self.settle_each(key, number..=number, |machine, at| match failure {
            Some(cause) => {
                let policy = &machine.redelivery_policy(key, at);
                let reserve_for = (is_open && !policy.non_blocking).then_some(key);
                machine.requeue_failed(at, &Failure { cause, policy, delay: None }, reserve_for);
            }
            None => {
                machine.clear_attempt(key, at);
                machine.unmark(key, at);
                machine.requeue(at, None);
            }
        });
        self.schedule_consumer(key);
        self.attempts.mark_dirty(key);
        self.remove_consumer_if_finished(key);
        Ok(())
    }

    /// Acknowledges the deliveries in `range` as part of transaction `id`. The message removals are submitted
    /// to the store now rather than at commit, so that the commit needs only a small write.
    fn acknowledge_in_transaction(
        &mut self,
        key: ConsumerKey,
        range: RangeInclusive<u64>,
        id: &TransactionId,
    ) -> Option<u64> {
        let (transaction_key, mut is_stored) = (transaction_key(key.0, id), false);
        let lock = |consumer: &mut Consumer, number| consumer.set_transaction(number, Some(id.clone()));
        let next = self.for_each_unacked(key, range, lock, |machine, number, at| {
            let Some(transaction) = machine.transactions.get_mut(&transaction_key).expected() else { return };
            transaction.add_ack(TransactedAck { at, delivery: Some((key, number)) });
            if let Some(entry) =
                machine.destinations.queue(at.queue).and_then(|it| it.stored_entry(at.position))
            {
                is_stored = true;
                machine.writes.record(StoreOperation::Remove {
                    stored: entry.message().id(),
                    reason: RemoveReason::Acknowledged,
                    transaction: Some(transaction.enlist_store()),
                });
            }
        });
        if is_stored {
            self.writes.on_complete(OnStored::TransactedAck { transaction: transaction_key });
        }
        next
    }

    /// Removes each delivery in `range` from the consumer's unacknowledged deliveries, and calls `handle`
    /// with the key of the message's queue entry. Stops like [`Self::for_each_unacked`].
    pub(super) fn settle_each(
        &mut self,
        key: ConsumerKey,
        range: RangeInclusive<u64>,
        mut handle: impl FnMut(&mut Self, EntryKey),
    ) -> Option<u64> {
        self.for_each_unacked(key, range, Consumer::settle, |machine, _, at| handle(machine, at))
    }

    /// Calls `update` on each of the consumer's unacknowledged messages whose delivery number is in `range`.
    /// If `update` returns `true`, the message's delivery state is persisted.
    fn update_each(
        &mut self,
        key: ConsumerKey,
        range: RangeInclusive<u64>,
        update: fn(&mut Entry) -> bool,
    ) -> Option<u64> {
        let handle = |machine: &mut Self, _, at| {
            if machine.destinations.entry_mut(at).is_some_and(update) {
                machine.store_delivery_state(at);
            }
        };
        self.for_each_unacked(key, range, |_, _| (), handle)
    }

    /// Calls `update_consumer` and then `handle` for each of the consumer's unacknowledged deliveries whose
    /// sequence number is in `range`. If the budget is spent, stops after at least one delivery, and returns the
    /// number of the next.
    fn for_each_unacked<T>(
        &mut self,
        key: ConsumerKey,
        range: RangeInclusive<u64>,
        update_consumer: impl Fn(&mut Consumer, u64) -> T,
        mut handle: impl FnMut(&mut Self, u64, EntryKey),
    ) -> Option<u64> {
        let (start, last) = range.into_inner();
        let mut first = start;
        while let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some((number, at)) = consumer.next_unacked(first, last)
        {
            if first != start && self.context.budget().is_spent_for_settlement() {
                return Some(number);
            }
            self.context.budget().charge_settlement(SETTLE_COST);
            first = number + 1;
            if let Some(at) = at {
                update_consumer(consumer, number);
                handle(self, number, at);
            }
        }
        None
    }

    /// Records that the consumer's deliveries up to and including delivery `number` reached the application.
    /// Has no effect on a browser.
    pub(super) fn mark_delivered(&mut self, key: ConsumerKey, number: u64) -> Result<(), ProviderError> {
        if self.clients.is_browser(key) {
            return Ok(());
        }
        let consumer = self.clients.try_consumer(key)?;
        consumer.mark_delivered_through(number);
        self.release_delivered(key, number);
        self.attempts.mark_dirty(key);
        self.schedule_consumer(key);
        Ok(())
    }

    /// Clears the recorded delivery attempt of a message, so that crash recovery does not increment the
    /// message's delivery count.
    ///
    /// The attempt must be cleared even if the message is about to be dead-lettered. Dead-lettering can fail
    /// when the store is full, which leaves the message in its original queue.
    fn clear_attempt(&mut self, key: ConsumerKey, at: EntryKey) {
        if let Some(consumer) = self.clients.consumer(key).expected() {
            self.attempts.clear(consumer, at);
        }
    }

    /// Updates the stored delivery attempts of every consumer whose deliveries changed during the current
    /// state machine step.
    pub(super) fn refresh_attempts(&mut self) {
        while let Some(key) = self.attempts.pop_dirty() {
            if let Some(consumer) = self.clients.consumer(key) {
                self.attempts
                    .refresh(consumer, &self.destinations, |id| self.transactions.is_xa_in_doubt(id));
            }
        }
    }
}

fn can_be_transacted(kind: &AckKind) -> bool {
    matches!(kind, AckKind::Standard | AckKind::Individual | AckKind::Unmatched)
}

/// Returns whether an acknowledgement implies that the application has received all deliveries up to its last one.
fn is_cumulative(kind: &AckKind) -> bool {
    matches!(
        kind,
        AckKind::Delivered
            | AckKind::Standard
            | AckKind::Poison { .. }
            | AckKind::Redelivered { .. }
            | AckKind::Retained
    )
}
