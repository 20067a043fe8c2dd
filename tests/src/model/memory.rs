//! Models memory accounting and producer flow control.

use std::collections::{BTreeMap, BTreeSet};

use corriere_broker::machine::{ConnectionKey, Effects, Machine, RequestId};
use corriere_broker_store::{EnqueueReason, StoreOperation, StoredId};
use corriere_core::provider::{ProviderError, SendMessage};
use corriere_core::{Destination, Message, ProducerId};

use super::dedup::is_stored;
use super::entry::{Entry, TransactionKey, id_of, transaction_key};
use super::session::{Origin, PendingEnqueue, PendingSend, TransactedSend};
use super::{CheckResult, ExpectedResponse, Model, Violation, violation};

impl Model {
    /// Returns the total size in bytes of all live messages, including uncommitted sends. A shared
    /// message is included only once.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        self.memory_of(|_| true, |_| true, |_| true)
    }

    /// Returns the total size in bytes of the messages that the broker must keep in memory and
    /// cannot page out to the store.
    pub(super) fn memory_pinned(&self) -> u64 {
        self.memory_of(
            |entry| !entry.is_stored() || entry.holder.is_some(),
            |send| {
                if !send.is_to_topic() || send.is_durable_targets_only {
                    return !send.is_written;
                }
                // Non-durable subscriptions receive a topic message from memory.
                send.bound_targets
                    .as_ref()
                    .is_none_or(|targets| !targets.is_empty())
                    || (!send.durable_targets.is_empty() && !send.is_written)
            },
            |_| true,
        )
    }

    /// Sums the message sizes of the entries that pass `entry_filter` and the uncommitted sends
    /// that pass `send_filter`. Messages that are being stored or moved count if their destination
    /// passes `pending_filter`.
    fn memory_of(
        &self,
        entry_filter: impl Fn(&Entry) -> bool,
        send_filter: impl Fn(&TransactedSend) -> bool,
        pending_filter: impl Fn(&Destination) -> bool,
    ) -> u64 {
        let queued = self.entries.iter().filter(|entry| entry_filter(entry));
        let queued = queued.map(|entry| (entry.instance, &entry.message));
        let enqueue = self
            .pending_enqueues
            .iter()
            .filter(|enqueue| pending_filter(&enqueue.queue));
        let enqueue = enqueue.map(|enqueue| (enqueue.instance, &enqueue.message));

        // A source entry may have to be restored, so its body stays in memory unless it can be
        // paged in.
        let sources = self
            .pending_enqueues
            .iter()
            .filter(|enqueue| match enqueue.origin {
                Origin::Sent(_) => false,
                Origin::DeadLettered(_) => {
                    !self.supports_paging
                        && enqueue
                            .source_entry
                            .as_ref()
                            .is_some_and(|source_entry| source_entry.is_stored())
                }
                Origin::Transferred(..) => {
                    !self.supports_paging
                        || enqueue
                            .source_entry
                            .as_ref()
                            .is_some_and(|source_entry| !source_entry.is_stored())
                }
            });
        let sources = sources.filter_map(|enqueue| enqueue.source_entry.as_deref());
        let sources = sources.filter(|entry| pending_filter(entry.queue_key.destination()));
        let sources = sources.map(|entry| (entry.instance, &entry.message));
        let uncommitted = self
            .transactions
            .iter()
            .flat_map(|transaction| &transaction.sends)
            .filter(|send| send_filter(send))
            .map(|send| (send.instance, &send.message));
        let mut live = BTreeMap::<_, (usize, BTreeSet<_>)>::new();
        for (instance, message) in queued.chain(enqueue).chain(sources).chain(uncommitted) {
            let (_, destinations) = live
                .entry(instance)
                .or_insert_with(|| (message.size(), BTreeSet::new()));
            destinations.extend(
                message
                    .headers()
                    .destination
                    .iter()
                    .flat_map(Destination::members),
            );
        }

        // Each further destination has its own headers.
        live.values()
            .map(|(size, destinations)| (size + 256 * (destinations.len() - 1)) as u64)
            .sum()
    }

    /// Returns whether a message of `size` bytes fits within the memory limit. As an exception, a
    /// message of any size fits when no memory is in use.
    pub(super) fn fits(&self, size: usize) -> bool {
        let used = self.memory_used();
        used == 0 || used + size as u64 <= self.config.memory_limit
    }

    fn is_oversized(&self, message: &Message) -> bool {
        message.size() as u64 > self.config.memory_limit
    }

    /// Handles a send command. The send is accepted immediately if possible. Otherwise it waits in
    /// `blocked_sends` for memory or store space.
    pub(super) fn send(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        send: &SendMessage,
    ) {
        let wait = send.timeout.unwrap_or(self.config.send_timeout);
        self.send_count += 1;
        let pending = PendingSend {
            number: self.send_count,
            connection,
            producer: send.producer,
            request_id,
            message: std::sync::Arc::clone(&send.message),
            transaction: send.transaction.clone(),
            deadline: self.now.saturating_add(wait),
            is_blocked_on_store: false,
            is_from_handler: self.holds_deliveries(connection, send.producer),
            needs_store: self.would_be_stored(connection, &send.message),
        };
        if self.handle_duplicate(&pending) {
            return;
        }

        self.blocked_sends.push(pending);
        let last = self.blocked_sends.len() - 1;
        self.blocked_sends[last].is_blocked_on_store = self.must_wait_for_store(last);
        if self.blocked_sends[last].is_blocked_on_store || self.supports_paging {
            // With paging enabled, the model cannot predict whether the send fits. `admit_observed`
            // follows the broker's decision.
            self.requests.expect_pending(connection, request_id);
            return;
        }

        let is_next = self.next_admitted() == Some(self.blocked_sends.len() - 1);
        let fits = self.fits(send.message.size());
        self.oversized_overtakes += u64::from(is_next && fits && self.blocked_sends.len() > 1);
        self.overdrafts += u64::from(is_next && !fits);
        if is_next && let Some(pending) = self.blocked_sends.pop() {
            self.admit(pending);
        } else {
            self.requests.expect_pending(connection, request_id);
        }
    }

    /// Returns whether `send` may exceed the memory limit. This is allowed, up to a higher limit,
    /// if the send comes from a handler or goes to an empty destination with an idle consumer. The
    /// broker's exception for destinations with low memory usage is not modelled, because it does
    /// not apply at the tests' small limits.
    fn may_overdraw(&self, send: &PendingSend) -> bool {
        let (used, limit) = (self.memory_used(), self.config.memory_limit);
        let to = send.message.headers().destination.as_ref();
        let held = self.memory_of(
            |entry| Some(entry.queue_key.destination()) == to,
            |send| send.message.headers().destination.as_ref() == to,
            |queue| Some(queue) == to,
        );
        (send.is_from_handler || (held == 0 && self.has_idle_consumer(send)))
            && used + send.message.size() as u64 + held.min(limit / 2) <= 2 * limit
    }

    /// Returns whether a send's destination has a consumer whose queue is empty, except for
    /// quarantined messages.
    fn has_idle_consumer(&self, send: &PendingSend) -> bool {
        let to = send.message.headers().destination.as_ref();
        self.subscriptions
            .iter()
            .filter(|it| it.is_open && Some(it.queue_key.destination()) == to)
            .any(|it| {
                self.entries
                    .iter()
                    .all(|entry| entry.queue_key != it.queue_key || entry.is_quarantined)
            })
    }

    /// Returns whether a producer's session has unsettled deliveries.
    fn holds_deliveries(&self, connection: ConnectionKey, id: ProducerId) -> bool {
        let session = self
            .producers
            .iter()
            .find(|producer| producer.session.connection == connection && producer.id == id)
            .map(|producer| &producer.session);
        self.entries
            .iter()
            .filter_map(|entry| entry.holder.as_ref())
            .any(|holder| {
                self.subscription(&holder.subscription)
                    .is_some_and(|subscription| Some(&subscription.session) == session)
            })
    }

    /// Resumes the sends that were blocked by producer flow control and now fit within the memory
    /// limit.
    pub(super) fn admit_blocked(&mut self) {
        while self.admit_first() {}
    }

    /// Returns whether the send at `index` is blocked by a full store. A full store blocks sends
    /// that must be persisted, and all later sends from the same producer.
    fn must_wait_for_store(&self, index: usize) -> bool {
        let pending = &self.blocked_sends[index];
        self.store_is_full
            && self.blocked_sends[..=index].iter().any(|earlier| {
                earlier.needs_store
                    && (earlier.connection, earlier.producer)
                        == (pending.connection, pending.producer)
            })
    }

    /// Marks the store as full and recomputes which blocked sends are waiting for store space.
    pub(super) fn on_store_full(&mut self) {
        self.store_is_full = true;
        for index in 0..self.blocked_sends.len() {
            if !self.blocked_sends[index].is_blocked_on_store {
                let PendingSend {
                    connection,
                    message,
                    ..
                } = &self.blocked_sends[index];
                self.blocked_sends[index].needs_store = self.would_be_stored(*connection, message);
            }
        }
        for index in 0..self.blocked_sends.len() {
            self.blocked_sends[index].is_blocked_on_store |= self.must_wait_for_store(index);
        }
    }

    /// Blocks a send again after the store rejected it for lack of space. The send regains its
    /// original position in `blocked_sends`.
    pub(super) fn reblock(&mut self, mut pending: PendingSend) {
        if !self.connection_is_open(pending.connection) {
            return;
        }
        if pending.deadline <= self.now {
            self.requests
                .expect_if_connected(pending.request_id, &ExpectedResponse::StoreFull);
            return;
        }
        self.reblocked_sends += 1;
        pending.is_from_handler = self.holds_deliveries(pending.connection, pending.producer);
        pending.needs_store = self.would_be_stored(pending.connection, &pending.message);
        let index = self
            .blocked_sends
            .partition_point(|other| other.number < pending.number);
        self.blocked_sends.insert(index, pending);
        self.on_store_full();
    }

    /// Clears the store-full state if the store has reported free space and no message writes are
    /// still pending. The broker is then expected to tell the store to accept appends again.
    pub(super) fn resume_store_if_ready(&mut self) {
        let is_send =
            |operation: &StoreOperation| operation.enqueue_reason() == Some(EnqueueReason::Sent);
        let has_sends = self
            .batches
            .iter()
            .flat_map(|batch| &batch.operations)
            .any(is_send)
            || self
                .pending_enqueues
                .iter()
                .any(|enqueue| matches!(enqueue.origin, Origin::Transferred(..)));
        if self.store_is_full && self.space_available && !has_sends {
            self.store_is_full = false;
            self.resumes_appends = true;
        }
    }

    /// Admits one blocked send, or ends its wait for store space. In the second case, the send
    /// keeps its position in `blocked_sends` and may still have to wait for memory. Returns `false`
    /// if no send can proceed.
    pub(super) fn admit_first(&mut self) -> bool {
        let from_store = (0..self.blocked_sends.len()).find(|index| {
            self.blocked_sends[*index].is_blocked_on_store && !self.must_wait_for_store(*index)
        });
        if let Some(index) =
            from_store.filter(|index| self.next_admitted().is_none_or(|next| *index < next))
        {
            self.blocked_sends[index].is_blocked_on_store = false;
            if self.is_duplicate(&self.blocked_sends[index]) {
                let pending = self.blocked_sends.remove(index);
                self.admit(pending);
                self.complete_ready_transactions();
            }
            return true;
        }
        let Some(next) = self.next_admitted() else {
            return false;
        };

        let next = self.blocked_sends.remove(next);
        self.admit(next);
        // A commit or prepare that waited only for this send takes effect before the next
        // admission.
        self.complete_ready_transactions();
        true
    }

    /// Returns the index of the next blocked send to admit.
    ///
    /// A send is regular if it is not oversized and does not come from a handler. If a regular send
    /// does not fit in memory, later regular sends to the same destination must wait. Other sends
    /// can overtake it only if `may_overdraw` lets them exceed the memory limit.
    fn next_admitted(&self) -> Option<usize> {
        let mut full = Vec::new();
        for (index, pending) in self.blocked_sends.iter().enumerate() {
            let (to, is_regular) = (
                &pending.message.headers().destination,
                self.is_regular(pending),
            );
            if pending.is_blocked_on_store
                || self.follows_own_send(index)
                || (is_regular && full.contains(&to))
            {
                continue;
            }
            if (full.is_empty() && self.fits(pending.message.size())) || self.may_overdraw(pending)
            {
                return Some(index);
            }
            full.extend(is_regular.then_some(to));
        }
        None
    }

    fn is_regular(&self, send: &PendingSend) -> bool {
        !send.is_from_handler && !self.is_oversized(&send.message)
    }

    /// Returns whether the blocked send at `index` is waiting behind an earlier send from the same
    /// producer.
    fn follows_own_send(&self, index: usize) -> bool {
        let pending = &self.blocked_sends[index];
        self.blocked_sends[..index].iter().any(|earlier| {
            (earlier.connection, earlier.producer) == (pending.connection, pending.producer)
        })
    }

    /// Fails blocked sends that are past their deadline and marks their transactions rollback-only.
    pub(super) fn time_out_blocked_sends(&mut self) {
        for index in 0..self.blocked_sends.len() {
            // With paging, the flag is not cleared when the store resumes, so recompute it.
            self.blocked_sends[index].is_blocked_on_store &=
                !self.supports_paging || self.must_wait_for_store(index);
        }

        while let Some(index) = self
            .blocked_sends
            .iter()
            .position(|pending| pending.deadline <= self.now)
        {
            let pending = self.blocked_sends.remove(index);
            let response = if pending.is_blocked_on_store {
                ExpectedResponse::StoreFull
            } else {
                ExpectedResponse::MemoryFull
            };
            self.requests
                .expect_now(pending.connection, pending.request_id, response);
            if let Some(id) = pending.transaction {
                let key = transaction_key(pending.connection, &id);
                self.record_lack_of_space(&key);
                self.mark_rollback_only(&key);
            }
        }
    }

    /// Reads from `effects` which blocked sends the broker accepted, checks their order, and
    /// applies them to the model. This is needed when paging is enabled, because the model cannot
    /// predict how much memory paging frees.
    pub(super) fn admit_observed(&mut self, effects: &Effects) -> CheckResult {
        let is_accepted = |pending: &PendingSend| {
            let is_confirmed = effects.confirmations.iter().any(|(request_id, outcome)| {
                *request_id == pending.request_id
                    && matches!(outcome, Ok(_) | Err(ProviderError::InDoubt { .. }))
            });
            let is_appended = || {
                effects.store.iter().flat_map(|batch| &batch.operations).any(|operation| {
                    matches!(operation, StoreOperation::Append { message, transaction: None, reason: EnqueueReason::Sent, .. }
                        if id_of(message) == id_of(&pending.message))
                })
            };
            is_confirmed || (pending.transaction.is_none() && is_appended())
        };
        let accepted: Vec<RequestId> = self
            .blocked_sends
            .iter()
            .filter(|pending| is_accepted(pending))
            .map(|pending| pending.request_id)
            .collect();
        let first_blocked = self.blocked_sends.iter().position(|pending| {
            !accepted.contains(&pending.request_id)
                && !is_rolled_back(pending, effects)
                && self.blocks_later_sends(pending)
        });
        for (index, pending) in self.blocked_sends.iter().enumerate() {
            if first_blocked.is_some_and(|first_blocked| first_blocked < index)
                && accepted.contains(&pending.request_id)
                && self.is_regular(pending)
                && !self.has_idle_consumer(pending)
                && !self.is_duplicate(pending)
            {
                violation!(
                    "{pending:?} overtakes {:?}",
                    first_blocked.map(|index| &self.blocked_sends[index])
                );
            }
        }

        let first = self.instances + 1;
        for request_id in accepted {
            let Some(index) = self
                .blocked_sends
                .iter()
                .position(|pending| pending.request_id == request_id)
            else {
                continue;
            };
            let pending = self.blocked_sends.remove(index);
            self.admit(pending);
            self.complete_ready_transactions();
        }
        self.just_admitted = (first..=self.instances).collect();
        Ok(())
    }

    /// Fails a blocked send that the broker rejected because its transaction cannot fit in memory.
    /// Returns `false` if there is no such send. Adds what the transaction appended earlier in the
    /// step to `appends`.
    pub(super) fn reject_oversized_transaction(
        &mut self,
        effects: &Effects,
        appends: &mut Vec<StoredId>,
    ) -> Result<bool, Violation> {
        let Some(pending) = self
            .blocked_sends
            .iter()
            .find(|it| is_rolled_back(it, effects))
        else {
            return Ok(false);
        };
        let Some(id) = &pending.transaction else {
            violation!("{pending:?} has no transaction to roll back")
        };
        let key = transaction_key(pending.connection, id);
        let is_oversized = |pending: &PendingSend| self.overfills_transaction(pending, &key);
        if !self.blocked_sends.iter().any(is_oversized) {
            violation!("{pending:?} was rejected although its transaction fits in memory");
        }
        self.oversized_transactions += 1;
        appends.extend(self.record_appends_of(&key, effects)?);
        self.mark_rollback_only(&key);
        Ok(true)
    }

    /// Returns whether `pending` belongs to the transaction `key` and takes it beyond the memory
    /// limit.
    fn overfills_transaction(&self, pending: &PendingSend, key: &TransactionKey) -> bool {
        let own = self
            .transactions
            .iter()
            .filter(|it| it.key == *key)
            .flat_map(|it| &it.sends);
        let bytes: usize = own.map(|send| send.message.size()).sum();
        pending.belongs_to(key)
            && bytes > 0
            && (bytes + pending.message.size()) as u64 > self.config.memory_limit
    }

    /// Records the current non-durable subscribers of each uncommitted topic message that the
    /// broker has just bound to them. The model cannot predict when the broker runs short of
    /// memory.
    pub(super) fn observe_bound_sends(&mut self, machine: &Machine) -> CheckResult {
        let mut transactions = std::mem::take(&mut self.transactions);
        for transaction in transactions.iter_mut().filter(|it| !it.is_recovered) {
            let count = machine.bound_sends(transaction.key.0, &transaction.key.1);
            if count > 0 && !self.supports_paging {
                violation!(
                    "{:?} was bound although paging is disabled",
                    transaction.key
                );
            }
            for send in transaction.sends.iter_mut().take(count) {
                if let Some(topic) = &send.message.headers().destination
                    && topic.is_topic()
                    && send.bound_targets.is_none()
                {
                    send.bound_targets = Some(self.non_durable_targets(topic, transaction.origin));
                    self.bound_sends += 1;
                }
            }
        }
        self.transactions = transactions;
        Ok(())
    }

    /// Returns how many uncommitted topic messages were bound to their subscribers, and how many
    /// transactions were rejected because they could not fit in memory.
    #[must_use]
    pub fn large_transaction_coverage(&self) -> [u64; 2] {
        [self.bound_sends, self.oversized_transactions]
    }

    /// Returns whether later sends must wait until the blocked send `pending` fits in memory
    /// (head-of-line blocking).
    fn blocks_later_sends(&self, pending: &PendingSend) -> bool {
        let index = self
            .blocked_sends
            .iter()
            .position(|other| other.request_id == pending.request_id)
            .unwrap_or_default();
        !self.must_wait_for_store(index)
            && self.is_regular(pending)
            && !self.follows_own_send(index)
    }

    /// Checks the memory usage that the broker reports.
    ///
    /// Two rules apply when paging is enabled:
    /// - Usage may exceed half the limit only if nothing more can be paged out.
    /// - No send may be blocked while memory is available.
    pub(super) fn check_memory(&self, used: u64) -> CheckResult {
        if self.has_had_non_persistent_dead_letter {
            // The model cannot predict the exact size of a non-persistent dead letter.
            return Ok(());
        }

        if !self.supports_paging {
            if used != self.memory_used() {
                violation!(
                    "machine reports {used} bytes in use, expected {}",
                    self.memory_used()
                );
            }
            return Ok(());
        }

        let pinned = self.memory_pinned();
        if used > pinned.max(self.config.memory_limit / 2) {
            violation!("{used} bytes are in use, but only {pinned} are pinned");
        }
        let first = self
            .blocked_sends
            .iter()
            .find(|pending| self.blocks_later_sends(pending));
        if let Some(first) = first {
            let size = first.message.size() as u64;
            let mut uncommitted = self
                .transactions
                .iter()
                .filter(|it| !it.is_recovered)
                .flat_map(|it| &it.sends);
            if let Some(send) =
                uncommitted.find(|send| send.is_to_topic() && send.bound_targets.is_none())
            {
                violation!("{first:?} is blocked although {send:?} could be bound and paged out");
            }
            if used > pinned || used + size <= self.config.memory_limit {
                violation!("{first:?} is blocked with only {used} bytes in use ({pinned} pinned)");
            }
        }
        Ok(())
    }

    fn admit(&mut self, pending: PendingSend) {
        if self.handle_duplicate(&pending) {
            return;
        }
        let PendingSend {
            connection,
            request_id,
            message,
            transaction,
            ..
        } = pending.clone();
        let instance = self.next_instance();
        let durable_targets = self.durable_targets_for(connection, &message);
        let destination = message
            .headers()
            .destination
            .clone()
            .expect("a sent message has a destination");
        if let Some(id) = transaction {
            // A transacted send is confirmed on admission. Only the commit must be durable.
            self.requests.expect_eventually(connection, request_id);
            if let Some(transaction) = self.transaction_mut(&transaction_key(connection, &id)) {
                transaction.sends.push(TransactedSend {
                    message,
                    durable_targets,
                    is_durable_targets_only: false,
                    instance,
                    stored: None,
                    is_written: false,
                    bound_targets: None,
                });
            }
        } else if is_stored(&message, &durable_targets) {
            // The send becomes visible and is confirmed once it is durable.
            self.requests.expect_pending(connection, request_id);
            let origin = Origin::Sent(Box::new(pending));
            self.pending_enqueues.push(PendingEnqueue {
                queue: destination,
                durable_targets,
                message,
                instance,
                origin,
                batch: None,
                resent: Vec::new(),
                source_entry: None,
                is_deferred: false,
            });
        } else {
            self.requests
                .expect_now(connection, request_id, ExpectedResponse::Done);
            self.publish(
                &destination,
                &message,
                (instance, None),
                (Some(connection), EnqueueReason::Sent),
                &durable_targets,
            );
        }
    }
}

impl PendingSend {
    pub(super) fn belongs_to(&self, key: &TransactionKey) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|id| transaction_key(self.connection, id) == *key)
    }
}

fn is_rolled_back(pending: &PendingSend, effects: &Effects) -> bool {
    effects.confirmations.iter().any(|(request_id, outcome)| {
        *request_id == pending.request_id
            && matches!(outcome, Err(ProviderError::RolledBack { .. }))
    })
}
