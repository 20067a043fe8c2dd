//! Validates, deduplicates and stores sent messages.
//!
//! Non-persistent messages are enqueued immediately. Persistent messages are enqueued once they are
//! stored. Transacted messages are enqueued on commit.
//!
//! A non-transacted send normally passes through `send`, `admit_send`, `accept_original`,
//! `accept_send`, `on_send_stored` if the message is stored, `enqueue_routed` and `enqueue`.
//!
//! A topic message is matched against durable subscriptions when it is sent, and against
//! non-durable subscriptions when it is enqueued.

use std::sync::Arc;

use corriere_broker_store::producers::{qualify, send_id, sender};
use corriere_broker_store::{EnqueueReason, StoreError};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Confirmation, ProviderError, SendMessage};
use corriere_core::{DiscardReason, Message, MessageId, Timestamp};

use super::routing::{check_sendable, no_destination};
use super::transaction::rolled_back;
use crate::machine::accounts::Ticket;
use crate::machine::admission::{Claim, DuplicateKey, Original, Persistence, SendRequest};
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, invalid_destination, not_found, store_failure};
use crate::machine::ids::{
    ConnectionKey, QueueKey, RequestId, Target, TransactionKey, transaction_key,
};
use crate::machine::state::Machine;
use crate::reserved_names;

impl Machine {
    pub(super) fn send(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        mut send: SendMessage,
    ) -> Result<(), ProviderError> {
        let duplicate_key = match self.validate_send(connection, &send) {
            Ok(key) => key,
            Err(error) => {
                self.fail_active_transaction(connection, send.transaction.as_ref(), &error);
                return Err(error);
            }
        };
        self.clients.count_send(
            connection,
            send.message.headers().destination.as_ref(),
            self.context.now(),
        );

        // A missing temporary destination rejects the send but does not fail its transaction.
        self.destinations
            .temporaries()
            .check_exists(send.message.headers().destination.as_ref())?;
        if let Err(error) = self.prepare_send(connection, &mut send.message) {
            self.fail_active_transaction(connection, send.transaction.as_ref(), &error);
            return Err(error);
        }

        let request = self
            .admission
            .register(connection, request, &send, self.context.now());
        // A resent message needs no quota, because its original has been charged.
        if self.handle_duplicate(request, &send, duplicate_key.as_ref()) {
            return Ok(());
        }
        if let Err(error) = self.check_send_quotas(connection, &send.message) {
            self.reject_send(request, &send, &error);
            return Ok(());
        }

        match self.admit_send(&request, &send) {
            Ok(ticket) => self.accept_original(request, send, duplicate_key, ticket),
            Err(resource) => self.block_send(request, send, resource),
        }
        Ok(())
    }

    /// Returns the duplicate id of a valid send, if it has one.
    fn validate_send(
        &mut self,
        connection: ConnectionKey,
        send: &SendMessage,
    ) -> Result<Option<DuplicateKey>, ProviderError> {
        if let Some(id) = &send.transaction {
            let transaction = self.transactions.active(connection, id)?;
            if let Some(reason) = transaction.failure() {
                return Err(rolled_back(&transaction_key(connection, id), &reason));
            }
            transaction.check_room(id)?;
        }
        if !self.clients.has_producer((connection, send.producer)) {
            return Err(not_found("producer", send.producer));
        }
        self.check_message(&send.message)?;
        self.check_sent_size(connection, &send.message)?;
        self.check_room_to_retain(connection, send)?;
        let key = DuplicateKey::of(&send.message, self.destinations.config())?;
        if key.is_some()
            && let Some(id) = &send.transaction
        {
            self.duplicate_ids
                .check_room(&transaction_key(connection, id))?;
        }
        Ok(key)
    }

    fn check_message(&self, message: &Message) -> Result<(), ProviderError> {
        let headers = message.headers();
        let destination = headers.destination.as_ref().ok_or_else(no_destination)?;
        check_sendable(destination)?;
        if headers.message_id.is_none() {
            return Err(invalid_destination(destination, "the message has no id"));
        }
        reserved_names::check(destination)?;
        self.destinations.check_declared(destination)?;
        self.check_send_cost(message)
    }

    /// Applies the checks of a send that depend on neither its sender nor the broker's load.
    pub(crate) fn check_later_send(
        &self,
        message: &Message,
        now: Timestamp,
    ) -> Result<(), ProviderError> {
        self.check_message(message)?;
        self.check_size(message)?;
        DuplicateKey::of(message, self.destinations.config())?;
        message.replace_key()?;
        self.scheduler.check(message, now)
    }

    /// If `message` has the same id as an earlier send, returns the state of that original send.
    /// Only messages that need to be stored are checked for duplicates.
    #[inline]
    pub(super) fn find_original(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Option<Original> {
        if !self.needs_store(sender, message) {
            return None;
        }
        self.dedup.find(&send_id(message)?)
    }

    /// Checks whether `send` duplicates an earlier send. If so, handles the duplicate and returns
    /// `true`.
    ///
    /// A duplicate is normally dropped, and the producer gets the result of the original send. If
    /// the original is part of an in-doubt transaction, the duplicate fails with
    /// `ProviderError::InDoubt`.
    pub(super) fn handle_duplicate(
        &mut self,
        request: SendRequest,
        send: &SendMessage,
        key: Option<&DuplicateKey>,
    ) -> bool {
        let headers = send.message.headers();
        let Some(original) = self.find_original(request.connection, &send.message) else {
            return key.is_some_and(|key| self.handle_duplicate_id(request, send, key));
        };
        let Some(id) = headers.message_id.as_ref().expected() else {
            return false;
        };

        match original {
            Original::Stored => self.confirm(request.id, Ok(Confirmation::Done)),
            Original::Storing if send.transaction.is_none() => {
                self.dedup
                    .await_original(&qualify(sender(&send.message), id), request);
            }
            Original::Storing | Original::InDoubt => {
                self.reject_send(
                    request,
                    send,
                    &ProviderError::InDoubt {
                        message_id: id.to_string(),
                    },
                );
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

    /// Returns the counter for duplicates of `message`. A duplicate of a composite send is counted
    /// once, for the first member.
    fn duplicate_count(&mut self, message: &Message) -> Option<&mut u64> {
        let first = message.headers().destination.as_ref()?.members().next()?;
        let target = self.destinations.find_or_create(&first)?;
        self.destinations.duplicate_count(target)
    }

    /// Rejects a send and marks its transaction, if any, rollback-only.
    pub(super) fn reject_send(
        &mut self,
        request: SendRequest,
        send: &SendMessage,
        error: &ProviderError,
    ) {
        self.confirm(request.id, Err(error.clone()));
        if let Some(transaction) = &send.transaction {
            self.fail_transaction(&transaction_key(request.connection, transaction), error);
        }
    }

    /// Routes a message that has passed flow control. A transacted message is added to its
    /// transaction. A non-transacted message is persisted if necessary and then enqueued.
    fn accept_send(&mut self, request: SendRequest, send: SendMessage, ticket: Ticket) {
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

        let append = self
            .destinations
            .append_operation(&routed, EnqueueReason::Sent, || None);
        let side = self.side_writes(request.connection, &message, &routed, append.is_some());
        if append.is_some() || !side.operations.is_empty() {
            let id = qualify(sender(&message), id);
            self.dedup.begin_storing(id.clone());
            self.writes.begin_batch(
                append,
                OnStored::Send {
                    routed,
                    message,
                    id,
                    request,
                },
            );
            return self.writes.join_last(side);
        }
        let write_count = self.retained.write_count();
        self.enqueue_routed(routed, EnqueueReason::Sent, Some(request.connection));
        self.confirm_enqueued(request.id, write_count);
    }

    /// Adds a routed message to the transaction `key`. `used_before` is the cache's memory usage
    /// before the message was routed.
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
        if let Some(append) =
            self.destinations
                .append_operation(&routed, EnqueueReason::Sent, enlist)
        {
            self.writes.push(append);
        }

        // Each destination's copy is paged out separately.
        let parts = routed.split().map(|routed| {
            if self.destinations.stored_copies(&routed).next().is_none() {
                return (routed, None);
            }
            let stored = routed.message.id();
            self.writes.on_complete(OnStored::TransactedSend {
                transaction: key.clone(),
                stored,
            });
            (routed, Some(qualify(sender(message), id)))
        });
        self.transactions
            .add_send(key, self.cache.used() - used_before, messages, parts);
        self.confirm(request.id, Ok(Confirmation::Done));
    }

    /// Returns how many times a transacted send counts: the destinations that it names, or the
    /// sender's own queues and durable subscriptions that it reaches. Other users' subscriptions
    /// must not be able to make a send fail.
    fn counted_messages(
        &self,
        sender: ConnectionKey,
        routed: &RoutedMessage,
        message: &Message,
    ) -> u64 {
        if routed.copies.is_empty() && routed.forwards.is_empty() {
            return 1;
        }
        let Some(account) = self
            .clients
            .account(sender)
            .filter(|it| it.user().is_some())
        else {
            return 1;
        };

        let is_own = |key: QueueKey| {
            let charge = self
                .destinations
                .queue(key)
                .and_then(|it| it.usage().charge());
            charge.is_some_and(|it| it.account() == account)
        };
        let mut own = 0;
        for part in std::iter::once(routed).chain(&routed.forwards) {
            own += match part.target {
                Target::Queue(queue) => usize::from(is_own(queue)),
                Target::Topic(_) => part
                    .copies
                    .iter()
                    .filter(|(queue, _)| is_own(*queue))
                    .count(),
            };
        }

        let named = message
            .headers()
            .destination
            .as_ref()
            .map_or(1, |to| to.members().count());
        named.max(own) as u64
    }

    /// Handles the result of storing a non-transacted message. On success, enqueues the message and
    /// replies to the producer. Any resends of the message that arrived during the write get the
    /// same result.
    pub(super) fn on_send_stored(
        &mut self,
        routed: RoutedMessage,
        message: &Arc<Message>,
        id: &MessageId,
        request: SendRequest,
        outcome: &Result<(), StoreError>,
    ) {
        let resends = self.dedup.end_storing(id);
        let write_count = self.retained.write_count();
        let result = match outcome {
            Ok(()) => {
                self.dedup.record_stored(id);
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
                Err(store_failure(error))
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

    /// Returns `true` if an earlier send used the same duplicate id. In that case, `send` is not
    /// enqueued: it is confirmed, rejected as in doubt, or answered when the earlier send's store
    /// write completes.
    fn handle_duplicate_id(
        &mut self,
        request: SendRequest,
        send: &SendMessage,
        key: &DuplicateKey,
    ) -> bool {
        let own = send
            .transaction
            .as_ref()
            .map(|id| Claim::Transaction(transaction_key(request.connection, id)));
        match self.duplicate_ids.claim_of(key) {
            None if !self.is_recent_duplicate_id(key) => return false,
            Some(Claim::Write(original)) if own.is_none() => {
                self.dedup.await_original(original, request);
            }
            // Dropping the message would lose it if the first send fails, and accepting it could
            // duplicate it.
            Some(claim) if Some(claim) != own.as_ref() => {
                let message_id = send
                    .message
                    .headers()
                    .message_id
                    .as_ref()
                    .map_or_default(ToString::to_string);
                self.reject_send(request, send, &ProviderError::InDoubt { message_id });
                return true;
            }
            _ => self.confirm(request.id, Ok(Confirmation::Done)),
        }
        self.count_duplicate_id(key);
        true
    }

    /// Accepts a send that is not a duplicate. If the message has a duplicate detection id, records
    /// the id so that later sends with the same id are detected.
    #[inline]
    pub(super) fn accept_original(
        &mut self,
        request: SendRequest,
        send: SendMessage,
        key: Option<DuplicateKey>,
        ticket: Ticket,
    ) {
        let Some(key) = key else {
            return self.accept_send(request, send, ticket);
        };
        let transaction = send
            .transaction
            .as_ref()
            .map(|id| transaction_key(request.connection, id));
        let (message_id, now, mark) = (
            send_id(&send.message),
            self.context.now(),
            self.writes.mark(),
        );
        self.accept_send(request, send, ticket);
        match (transaction, self.writes.append_since(mark), message_id) {
            (Some(transaction), batch, _) => {
                let persistence = if batch.is_some() {
                    Persistence::OnSuccess
                } else {
                    Persistence::Never
                };
                self.duplicate_ids
                    .claim(key, Claim::Transaction(transaction), persistence);
            }
            (None, Some((operations, waiters)), Some(id)) => {
                operations.push(
                    self.duplicate_ids
                        .next_fact(&key, self.context.wall(), None),
                );
                waiters
                    .continuations
                    .push(OnStored::DuplicateId(key.clone()));
                self.duplicate_ids
                    .claim(key, Claim::Write(id), Persistence::OnSuccess);
            }
            _ => self.remember_duplicate_id(key, now, false),
        }
    }
}
