//! Validates, routes and enqueues sent messages.
//!
//! Non-persistent messages are enqueued immediately. Persistent messages are enqueued once they are stored.
//! Transacted messages are enqueued on commit.
//!
//! A non-transacted send normally passes through `send`, `accept_original` (in `duplicate_id`), `accept_send`,
//! `on_send_stored` if the message is stored, `enqueue_routed` and `enqueue`.
//!
//! A topic message is matched against durable subscriptions when it is sent, and against non-durable
//! subscriptions when it is enqueued.

use std::sync::Arc;

use corriere_core::provider::{Confirmation, ProviderError, SendMessage};
use corriere_core::{DiscardReason, Message, MessageId};
use corriere_store::producers::{qualify, send_id, sender};
use corriere_store::{EnqueueReason, RemoveReason, StoreError};

use super::routing::check_sendable;
use super::transaction::rolled_back;
use crate::internal;
use crate::machine::accounts::{Debit, Ticket};
use crate::machine::admission::{DuplicateKey, Original, SendRequest};
use crate::machine::budget::MESSAGE_COST;
use crate::machine::cache::{MessageRef, RoutedMessage, SpillState};
use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, invalid_destination, not_found};
use crate::machine::ids::{ConnectionKey, QueueKey, RequestId, Target, TransactionKey, transaction_key};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

impl Machine {
    pub(super) fn send(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        mut send: SendMessage,
    ) -> Result<(), ProviderError> {
        if let Err(error) = self.validate_send(connection, &send) {
            self.fail_active_transaction(connection, send.transaction.as_ref(), &error);
            return Err(error);
        }
        // A missing temporary destination rejects the send but does not fail its transaction.
        self.destinations.temporaries().check_exists(send.message.headers().destination.as_ref())?;
        if let Err(error) = self.prepare_send(connection, &mut send.message) {
            self.fail_active_transaction(connection, send.transaction.as_ref(), &error);
            return Err(error);
        }
        let request = self.admission.register(connection, request, &send, self.context.now());
        // A resent message needs no quota, because its original has been charged.
        if self.handle_duplicate(request, &send) {
            return Ok(());
        }
        if let Err(error) = self.check_send_quotas(connection, &send.message) {
            self.reject_send(request, &send, &error);
            return Ok(());
        }
        match self.admit_send(&request, &send) {
            Ok(ticket) => self.accept_original(request, send, ticket),
            Err(resource) => self.block_send(request, send, resource),
        }
        Ok(())
    }

    fn validate_send(&mut self, connection: ConnectionKey, send: &SendMessage) -> Result<(), ProviderError> {
        if let Some(id) = &send.transaction {
            let transaction = self.transactions.active(connection, id)?;
            if let Some(reason) = transaction.failure() {
                return Err(rolled_back(&transaction_key(connection, id), &reason));
            }
            transaction.check_room()?;
        }
        if !self.clients.has_producer((connection, send.producer)) {
            return Err(not_found("producer", send.producer));
        }
        let headers = send.message.headers();
        let destination = headers.destination.as_ref().ok_or_else(no_destination)?;
        check_sendable(destination)?;
        if headers.message_id.is_none() {
            return Err(invalid_destination(destination, "the message has no id"));
        }
        internal::check(destination)?;
        self.destinations.check_declared(destination)?;
        self.check_send_cost(&send.message)?;
        self.check_room_to_retain(connection, send)?;
        DuplicateKey::of(&send.message, self.destinations.config())?;
        Ok(())
    }

    /// Returns whether a message from `sender` would be written to the store.
    pub(super) fn needs_store(&self, sender: ConnectionKey, message: &Message) -> bool {
        let headers = message.headers();
        let Some(to) = &headers.destination else { return false };
        if self.has_record(sender, message) {
            return true;
        }
        if !headers.is_persistent() || to.is_temporary() {
            return false;
        }
        if !to.is_topic() && !self.destinations.has_forward_rules() {
            return true;
        }
        self.destinations.recipients_of(to, Some(message)).any(|to| self.stores_copy(sender, &to, message))
    }

    /// If `message` has the same id as an earlier send, returns the state of that original send. Only
    /// messages that need to be stored are checked for duplicates.
    pub(super) fn find_original(&self, sender: ConnectionKey, message: &Message) -> Option<Original> {
        if !self.needs_store(sender, message) {
            return None;
        }
        self.dedup.find(&send_id(message)?)
    }

    /// Checks whether `send` duplicates an earlier send. If so, handles the duplicate and returns `true`.
    ///
    /// A duplicate is normally dropped, and the producer gets the result of the original send. If the
    /// original is part of an in-doubt transaction, the duplicate fails with `ProviderError::InDoubt`.
    pub(super) fn handle_duplicate(&mut self, request: SendRequest, send: &SendMessage) -> bool {
        let headers = send.message.headers();
        let Some(original) = self.find_original(request.connection, &send.message) else {
            return self.handle_duplicate_id(request, send);
        };
        let Some(id) = headers.message_id.as_ref().expected() else { return false };
        match original {
            Original::Stored => self.confirm(request.id, Ok(Confirmation::Done)),
            Original::Storing if send.transaction.is_none() => {
                self.dedup.await_original(&qualify(sender(&send.message), id), request);
            }
            Original::Storing | Original::InDoubt => {
                self.reject_send(request, send, &ProviderError::InDoubt { message_id: id.to_string() });
                return true;
            }
        }
        if let Some(destination) = &headers.destination {
            self.report_discard(destination, DiscardReason::Duplicate);
        }
        if let Some(count) = self.duplicate_count(&send.message) {
            *count += 1;
        }
        true
    }

    /// Returns the counter for duplicates of `message`. A duplicate of a composite send is counted once, for the
    /// first member.
    fn duplicate_count(&mut self, message: &Message) -> Option<&mut u64> {
        let first = message.headers().destination.as_ref()?.members().next()?;
        let target = self.destinations.find_or_create(&first)?;
        self.destinations.duplicate_count(target)
    }

    /// Rejects a send and marks its transaction, if any, rollback-only.
    pub(super) fn reject_send(&mut self, request: SendRequest, send: &SendMessage, error: &ProviderError) {
        self.confirm(request.id, Err(error.clone()));
        if let Some(transaction) = &send.transaction {
            self.fail_transaction(&transaction_key(request.connection, transaction), error);
        }
    }

    /// Routes a message that has passed flow control. A transacted message is added to its transaction. A
    /// non-transacted message is persisted if necessary and then enqueued.
    pub(super) fn accept_send(&mut self, request: SendRequest, send: SendMessage, ticket: Ticket) {
        let (message, used_before) = (send.message, self.cache.used());
        let routed = self.route_admitted(request.connection, &message).expected();
        let id = message.headers().message_id.as_ref().expected();
        let (Some(mut routed), Some(id)) = (routed, id) else {
            return self.confirm(request.id, Err(no_destination()));
        };
        self.charge(ticket, &mut routed);
        if let Some(transaction) = &send.transaction {
            let key = transaction_key(request.connection, transaction);
            return self.accept_transacted_send(request, &key, routed, &message, id, used_before);
        }
        let append = self.destinations.append_operation(&routed, EnqueueReason::Sent, || None);
        let side = self.side_writes(request.connection, &message, &routed, append.is_some());
        if append.is_some() || !side.operations.is_empty() {
            self.dedup.begin_storing(qualify(sender(&message), id));
            self.writes.begin_batch(append, OnStored::Send { routed, message, request });
            return self.writes.join_last(side);
        }
        let write_count = self.retained.write_count();
        self.enqueue_routed(routed, EnqueueReason::Sent, Some(request.connection));
        self.confirm_enqueued(request.id, write_count);
    }

    /// Adds a routed message to the transaction `key`. `used_before` is the cache's memory usage before the
    /// message was routed.
    fn accept_transacted_send(
        &mut self,
        request: SendRequest,
        key: &TransactionKey,
        routed: RoutedMessage,
        message: &Message,
        id: &MessageId,
        used_before: u64,
    ) {
        let messages = self.counted_messages(request.connection, &routed, message);
        let Some(transaction) = self.transactions.get_mut(key).expected() else {
            self.cache.release_routed(routed);
            return self.confirm(request.id, Err(not_found("transaction", &key.1)));
        };
        let enlist = || Some(transaction.enlist_store());
        if let Some(append) = self.destinations.append_operation(&routed, EnqueueReason::Sent, enlist) {
            self.writes.record(append);
        }
        // Each destination's copy is paged out separately.
        let parts = routed.split().map(|routed| {
            if self.destinations.stored_copies(&routed).next().is_none() {
                return (routed, None);
            }
            let stored = routed.message.id();
            self.writes.on_complete(OnStored::TransactedSend { transaction: key.clone(), stored });
            (routed, Some(qualify(sender(message), id)))
        });
        self.transactions.add_send(key, self.cache.used() - used_before, messages, parts);
        self.confirm(request.id, Ok(Confirmation::Done));
    }

    /// Returns how many times a transacted send counts: the destinations that it names, or the sender's own queues
    /// and durable subscriptions that it reaches. Other users' subscriptions must not be able to make a send fail.
    fn counted_messages(&self, sender: ConnectionKey, routed: &RoutedMessage, message: &Message) -> u64 {
        if routed.copies.is_empty() && routed.forwards.is_empty() {
            return 1;
        }
        let Some(account) = self.clients.account(sender).filter(|it| it.user().is_some()) else { return 1 };
        let is_own = |key: QueueKey| {
            let charge = self.destinations.queue(key).and_then(|it| it.usage().charge());
            charge.is_some_and(|it| it.account() == account)
        };
        let mut own = 0;
        for part in std::iter::once(routed).chain(&routed.forwards) {
            own += match part.target {
                Target::Queue(queue) => usize::from(is_own(queue)),
                Target::Topic(_) => part.copies.iter().filter(|(queue, _)| is_own(*queue)).count(),
            };
        }
        let named = message.headers().destination.as_ref().map_or(1, |to| to.members().count());
        named.max(own) as u64
    }

    /// Determines the recipients of a message and adds the message to the cache. Each matching durable
    /// subscription gets its own `MessageRef`.
    pub(super) fn route(
        &mut self,
        message: Arc<Message>,
        target: Target,
        sender: ConnectionKey,
    ) -> RoutedMessage {
        let message = self.cache.insert(message, target);
        let mut routed = self.routed_to(target, message);
        self.add_durable_copies(&mut routed, sender);
        routed
    }

    pub(super) fn routed_to(&self, target: Target, message: Arc<MessageRef>) -> RoutedMessage {
        let _usage = self.destinations.add_incoming(target);
        RoutedMessage {
            target,
            message,
            copies: Vec::new(),
            forwards: Vec::new(),
            charge: None,
            store_charge: None,
            _usage,
        }
    }

    pub(super) fn add_durable_copies(&mut self, routed: &mut RoutedMessage, sender: ConnectionKey) {
        if let Target::Topic(topic) = routed.target
            && let Some(body) = routed.message.body().expected()
        {
            let queues = self.destinations.durable_queues(topic, self.clients.client_id(sender), body);
            routed.copies.extend(queues.map(|queue| (queue, self.cache.share(&routed.message))));
            let cost = self.destinations.durable_cost(topic, body.header_size());
            self.context.budget().charge(cost + MESSAGE_COST * routed.copies.len() as u64);
        }
    }

    /// Handles the result of storing a non-transacted message. On success, enqueues the message and replies
    /// to the producer. Any resends of the message that arrived during the write get the same result.
    pub(super) fn on_send_stored(
        &mut self,
        routed: RoutedMessage,
        message: &Arc<Message>,
        request: SendRequest,
        outcome: &Result<(), StoreError>,
    ) {
        let Some(id) = send_id(message).expected() else { return };
        let resends = self.dedup.end_storing(&id);
        let write_count = self.retained.write_count();
        let result = match outcome {
            Ok(()) => {
                self.dedup.record_stored(&id);
                self.enqueue_routed(routed, EnqueueReason::Sent, Some(request.connection));
                Ok(Confirmation::Done)
            }
            Err(StoreError::Full { reason }) => {
                // The original was not stored, so the resends no longer count as duplicates.
                if let Some(count) = self.duplicate_count(message) {
                    *count = count.saturating_sub(resends.len() as u64);
                }
                self.cache.release_routed(routed);
                for request in std::iter::once(request).chain(resends) {
                    self.block_rejected_send(request, Arc::clone(message), reason);
                }
                return;
            }
            Err(error) => {
                self.cache.release_routed(routed);
                Err(ProviderError::Store { reason: error.to_string() })
            }
        };
        for resend in resends {
            self.confirm(resend.id, result.clone());
        }
        match result {
            Ok(_) => self.confirm_enqueued(request.id, write_count),
            Err(error) => self.confirm(request.id, Err(error)),
        }
    }

    /// Enqueues a message on its queue, or on every matching subscription of its topic. `from` is the
    /// publisher's connection, used for `no_local` filtering.
    pub(super) fn enqueue_routed(
        &mut self,
        mut routed: RoutedMessage,
        reason: EnqueueReason,
        from: Option<ConnectionKey>,
    ) {
        let (copies, forwards) = (std::mem::take(&mut routed.copies), std::mem::take(&mut routed.forwards));
        let has_recipient =
            !copies.is_empty() || forwards.iter().any(|it| matches!(it.target, Target::Queue(_)));
        for (queue, copy) in copies {
            self.enqueue_charged(queue, copy, reason, routed.store_charge.as_ref());
        }
        match routed.target {
            Target::Queue(queue) => {
                self.enqueue_charged(queue, routed.message, reason, routed.store_charge.as_ref());
                if let Some(charge) = routed.charge
                    && let Some(queue) = self.destinations.queue_mut(queue)
                {
                    queue.charge_newest(*charge);
                }
            }
            Target::Topic(topic) => {
                if let Some(body) = routed.message.body() {
                    self.retain(routed.target, body, routed.message.id());
                }
                self.publish(topic, routed, reason, from, has_recipient);
            }
        }
        for forward in forwards {
            self.enqueue_routed(forward, reason, from);
        }
    }

    /// Adds a message to the queue `key` and schedules dispatch. If the queue has been deleted since the
    /// message was routed, discards the message.
    pub(super) fn enqueue(&mut self, key: QueueKey, message: Arc<MessageRef>, reason: EnqueueReason) {
        self.enqueue_charged(key, message, reason, None);
    }

    /// Like [`Self::enqueue`], but the queue keeps `store_charge` for as long as it stores the message.
    pub(super) fn enqueue_charged(
        &mut self,
        key: QueueKey,
        message: Arc<MessageRef>,
        reason: EnqueueReason,
        store_charge: Option<&Arc<Debit>>,
    ) {
        let is_expired = message.is_expired(self.context.wall()) && !self.destinations.is_being_replaced(key);
        let Some(queue) = self.destinations.queue_mut(key) else {
            // A destination that awaits a message can be deleted only if it is temporary.
            match message.body().and_then(|body| body.headers().destination.as_ref()) {
                Some(to) if to.is_temporary() => self.report_discard(to, DiscardReason::TemporaryDeleted),
                Some(to) => self.report_discard(to, DiscardReason::SubscriptionDeleted),
                None => {}
            }
            return self.cache.release(message);
        };
        let (expiration, is_paged_out) = (message.expiration(), message.body().is_none());
        let (id, spill_state) = (message.id(), message.spill_state());
        let is_shed = reason == EnqueueReason::Sent && queue.sheds(&message, self.cache.shedding_threshold());
        let at = key.at(queue.push(message, reason, self.context.now()));
        if let Some(charge) = store_charge {
            queue.keep_store_charge(at.position, charge);
        }
        if spill_state == SpillState::Writing
            && let Some(spills) = self.pager.spills_mut().expected()
        {
            spills.committed.insert(id, at);
        }
        if self.publications.excludes(key) && queue.destination().is_topic() {
            // The subscription is newer than the message, so it has lost nothing.
            return self.delete(at, RemoveReason::Discarded);
        }
        if is_shed {
            return self.discard(at, DiscardReason::SlowSubscriber);
        }
        if is_paged_out {
            self.pager.mark_unloadable(at);
        }
        if is_expired {
            return self.expire(at);
        }
        if let Some(expiration) = expiration {
            self.timers.insert(expiration, Timer::Expiry(at));
        }
        self.pager.mark_idle(at);
        self.context.schedule_queue(queue);
    }
}

pub(super) fn no_destination() -> ProviderError {
    ProviderError::InvalidDestination {
        destination: "the message's destination".to_owned(),
        reason: "header `destination` is not set".to_owned(),
    }
}
