//! Admin requests. These rules apply to the requests that purge, retry, move or copy queued
//! messages:
//!
//! - A message that is no longer in the queue is skipped.
//! - An in-flight message can be copied, but cannot be purged, retried or moved.
//! - A moved or copied message is appended to its new queue with its delivery count reset.
//! - Copying needs free memory and store space. If either is exhausted, the copy fails instead of
//!   blocking.
//! - A dead letter from a topic is retried only in the durable subscription that has failed on it.
//! - A message is never moved to a topic without matching subscribers, because the message would be
//!   lost.

use std::sync::Arc;

use corriere_broker_store::{
    DeliveryState, EnqueueReason, Recipient, RecoveredMessage, RemoveReason, SubscriptionName,
    group_key,
};
use corriere_core::dead_letter::{CLIENT_ID, SUBSCRIPTION, remove_failure};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::RETAIN;
use corriere_core::provider::{Cause, ProviderError, QueuePart, SHARED_CLIENT_ID};
use corriere_core::{Destination, DiscardReason, Message, Value};

use super::routing::{check_physical, check_sendable};
use crate::machine::admission::{Claim, Demand, DuplicateKey, Origin, Persistence};
use crate::machine::budget::WorkBudget;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::{Audience, OnStored};
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::facts::QueueSetting;
use crate::machine::ids::{
    ConnectionKey, EntryKey, Location, NO_CONNECTION, QueueKey, RequestId, Target,
};
use crate::machine::io::{AdminAction, AdminRequest, MessageOperation};
use crate::machine::paging::ScanWaiter;
use crate::machine::queue::{Entry, EntryState, JobIds, Queue};
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::machine::transfers::RemovedEntry;
use crate::reserved_names;

impl Machine {
    /// Applies an admin request. The response is sent once all of its changes are stored.
    pub(super) fn handle_admin_request(&mut self, id: RequestId, request: AdminRequest) {
        let mark = self.writes.mark();
        self.transfers.begin_request(id);
        let result = match request {
            AdminRequest::Apply(operation) => self.apply_operation(id, operation),
            AdminRequest::RetryEdited {
                source,
                location,
                original,
                edited,
            } => {
                self.restore_browsed(location, &original);
                self.retry_edited(id, source, location, edited)
            }
            AdminRequest::LoadPage(source, mut cursor) => {
                if let Some(queue) = self.queue_of(&source)
                    && let Some((position, None)) = queue.backlog().advance(&mut cursor)
                {
                    return self.scan_page(queue.key().at(position), Some(ScanWaiter::Admin(id)));
                }
                Ok(())
            }
            AdminRequest::IndexJobs(source) => {
                if let Some(queue) = self.queue_of(&source)
                    && let Some(page) = queue.job_ids().and_then(JobIds::unread_page)
                {
                    return self.scan_page(queue.key().at(page), Some(ScanWaiter::JobIds(id)));
                }
                Ok(())
            }
            AdminRequest::Import(recipient, messages) => self.import(id, &recipient, messages),
            AdminRequest::ImportRetained(messages) => self.import_retained(id, messages),
            AdminRequest::CreateDestination(destination) => reserved_names::check(&destination)
                .and_then(|()| self.create_destination(&destination))
                .map(drop),
            AdminRequest::CreateCharged(destination, account) => {
                let result = reserved_names::check(&destination)
                    .and_then(|()| self.create_for_account(&account, destination.members()));
                self.bind_new_queues();
                result
            }
            AdminRequest::KeepQueue(queue) => {
                self.change_queue_setting(&queue, QueueSetting::Created, Some(""))
            }
            AdminRequest::SetPaused(queue, is_paused) => {
                self.change_queue_setting(&queue, QueueSetting::Paused, is_paused.then_some(""))
            }
            AdminRequest::DeleteSubscription(name) => self.unsubscribe(&name),
            AdminRequest::RenameSubscription(from, to) => self.rename_subscription(from, to),
            AdminRequest::ResolveBranch(xid, resolution) => self.resolve_branch(&xid, resolution),
            AdminRequest::CloseConnection(connection) => {
                self.close_by_operator(id, connection);
                Ok(())
            }
        };
        match result {
            Ok(()) => self.confirm_when_stored(id, mark),
            Err(error) => self.confirm(id, Err(error)),
        }
    }

    fn create_destination(&mut self, destination: &Destination) -> Result<Target, ProviderError> {
        check_physical(destination, "created")?;
        let target = self.destinations.find_or_create(destination);
        self.bind_new_queues();
        target.ok_or_else(|| {
            invalid_destination(destination, "the temporary destination does not exist")
        })
    }

    fn close_by_operator(&mut self, request: RequestId, connection: ConnectionKey) {
        let cause = Cause::failure("an operator closed the consumer's connection");
        if self.evict_connection(connection, &cause, ProviderError::ConnectionLost) {
            self.transfers.count(request, |counts| counts.done += 1);
        }
    }

    fn import(
        &mut self,
        request: RequestId,
        recipient: &Recipient,
        messages: Vec<(Arc<Message>, Option<Arc<str>>)>,
    ) -> Result<(), ProviderError> {
        let (target, subscription, destination) = match recipient {
            Recipient::Queue(queue) => (
                self.create_destination(queue)?,
                None,
                reserved_names::public_name(queue),
            ),
            Recipient::Subscription(name) => {
                let queue = self
                    .queue_of(recipient)
                    .ok_or_else(|| self.durables.not_found(name))?;
                (
                    queue.target(),
                    Some(queue.key()),
                    queue.destination().clone(),
                )
            }
        };
        for (mut message, duplicate_id) in messages {
            let key =
                duplicate_id.map(|id| DuplicateKey::of_import(recipient, destination.clone(), id));
            if let Some(key) = &key {
                if self.duplicate_ids.claim_of(key).is_some() {
                    break;
                }
                if self.is_recent_duplicate_id(key) {
                    self.count_duplicate_id(key);
                    self.transfers.count(request, |counts| counts.done += 1);
                    continue;
                }
            }
            if let Recipient::Queue(queue) = recipient
                && reserved_names::is_internal(queue)
            {
                job::restore(
                    Arc::make_mut(&mut message),
                    queue.clone(),
                    self.context.wall(),
                );
            }
            if !self.admit_copy(&destination, &message) {
                break;
            }
            let message = self.cache.insert(message, target);
            let copies = subscription
                .map(|queue| (queue, self.cache.share(&message)))
                .into_iter()
                .collect();
            let routed = RoutedMessage {
                copies,
                ..self.routed_to(target, message)
            };
            self.store_import(request, routed, key);
        }
        Ok(())
    }

    fn import_retained(
        &mut self,
        request: RequestId,
        messages: Vec<(Destination, Message)>,
    ) -> Result<(), ProviderError> {
        for (topic, mut message) in messages {
            check_physical(&topic, "imported")?;
            reserved_names::check(&topic)?;
            // What a client has published to this broker is probably newer than the export.
            if self.retained.find_flagged(&topic).is_none() {
                message.headers_mut().destination = Some(topic.clone());
                message
                    .properties_mut_unchecked()
                    .set_unchecked(RETAIN, Value::Boolean(true));
                let message = Arc::new(message);
                self.retained.check_room(&topic, &message)?;
                if !self.admit_copy(&topic, &message) {
                    break;
                }
                let routed = self.cache.next_id();
                self.retain_flagged(&topic, &message, routed);
            }
            self.transfers.count(request, |counts| counts.done += 1);
        }
        Ok(())
    }

    /// Stores an imported message and its duplicate id in one batch.
    fn store_import(
        &mut self,
        request: RequestId,
        routed: RoutedMessage,
        key: Option<DuplicateKey>,
    ) {
        let now = self.context.now();
        let Some(append) =
            self.destinations
                .append_operation(&routed, EnqueueReason::Copied, || None)
        else {
            if let Some(key) = key {
                self.remember_duplicate_id(key, now, false);
            }
            return self.complete_import(request, routed);
        };

        let mut operations = vec![append];
        if let Some(key) = &key {
            operations.push(self.duplicate_ids.next_fact(key, self.context.wall(), None));
            self.duplicate_ids
                .claim(key.clone(), Claim::Import, Persistence::OnSuccess);
        }

        let duplicate_key = key.map(Box::new);
        self.writes.push_transfer(
            operations,
            OnStored::Import {
                request,
                routed,
                duplicate_key,
            },
        );
    }

    /// Enqueues an imported message. If the target is a durable subscription, the message is added
    /// only to that subscription and is not published to the topic.
    pub(super) fn complete_import(&mut self, request: RequestId, routed: RoutedMessage) {
        let audience = if routed.copies.is_empty() {
            Audience::All
        } else {
            Audience::Copies
        };
        self.complete_admin_transfer(request, routed, None, audience);
    }

    fn apply_operation(
        &mut self,
        request: RequestId,
        operation: MessageOperation,
    ) -> Result<(), ProviderError> {
        let MessageOperation {
            source,
            action,
            messages,
        } = operation;
        if let AdminAction::Move(to) | AdminAction::Copy(to) = &action {
            check_sendable(to)?;
        }

        let job_target = self
            .queue_of(&source)
            .and_then(|queue| queue.policy().job_target.as_ref());
        let runs_jobs = job_target.is_some() && matches!(action, AdminAction::EndDelay);
        if let Some(target) = job_target
            && !matches!(action, AdminAction::Purge | AdminAction::EndDelay)
        {
            return Err(invalid_destination(
                target,
                "its scheduled messages can be cancelled, but not moved",
            ));
        }

        self.transfers
            .count(request, |counts| counts.matched = messages.len() as u64);
        let queue = self.queue_of(&source).map(Queue::key);
        for (location @ Location { at, stored, .. }, message) in messages {
            self.restore_browsed(location, &message);
            match queue.and_then(|key| self.destinations.backlog(key)?.find(at.position, stored)) {
                Some(entry)
                    if runs_jobs && (entry.is_waiting() || entry.state() == EntryState::Due) =>
                {
                    self.scheduler().run_now(at);
                    self.transfers.count(request, |counts| counts.done += 1);
                }
                Some(entry) if is_allowed(&action, entry) => {
                    self.apply_action(request, &action, at, &message);
                }
                _ => self.transfers.count(request, |counts| counts.skipped += 1),
            }
        }
        Ok(())
    }

    /// An edit can enlarge a message, so it must pass the checks that a plain retry skips.
    fn retry_edited(
        &mut self,
        request: RequestId,
        source: Recipient,
        location: Location,
        edited: Arc<Message>,
    ) -> Result<(), ProviderError> {
        self.check_send_cost(&edited)?;
        if let Some(holder) = self
            .queue_of(&source)
            .map(|queue| queue.destination().clone())
            && !self.admit_copy(&holder, &edited)
        {
            self.transfers.count(request, |counts| {
                (counts.matched, counts.rejected_full) = (1, 1);
            });
            return Ok(());
        }
        let messages = vec![(location, edited)];
        self.apply_operation(
            request,
            MessageOperation {
                source,
                action: AdminAction::Retry,
                messages,
            },
        )
    }

    /// Restores a message's queue entry if the entry has been evicted from memory. An admin request
    /// selects its messages by browsing the queue first, and an entry may be evicted before the
    /// request is executed.
    fn restore_browsed(
        &mut self,
        Location {
            at,
            stored,
            store_sequence,
        }: Location,
        message: &Message,
    ) {
        if let Some(queue) = self.destinations.queue(at.queue)
            && queue.backlog().pages().contains(at.position)
        {
            // A job is browsed in the form in which it was sent. That form has neither the job's
            // key as its group, nor the delivery time as its expiration.
            let (group, expiration) = match queue.job_ids() {
                Some(_) => (
                    job::id(message).map(|id| job::key(&id)),
                    job::listed_time(message),
                ),
                None => (group_key(message), message.headers().expiration),
            };
            let metadata = RecoveredMessage {
                stored,
                sequence: store_sequence,
                group,
                priority: message.headers().priority,
                expiration,
                size: message.size() as u64,
                state: DeliveryState::default(),
            };
            self.restore_unloaded(at, &metadata);
        }
    }

    fn apply_action(
        &mut self,
        request: RequestId,
        action: &AdminAction,
        at: EntryKey,
        message: &Message,
    ) {
        let destination = match action {
            AdminAction::EndDelay => {
                self.end_delay(at);
                return self.transfers.count(request, |counts| counts.done += 1);
            }
            AdminAction::Purge | AdminAction::PurgePart(_) => {
                self.scheduler().on_purged(at);
                self.discard(at, DiscardReason::Purged);
                return self.transfers.count(request, |counts| counts.done += 1);
            }
            // A message sent directly to the dead-letter queue has no original destination. If it
            // is parked (withheld from consumers), retry it in the same queue.
            AdminAction::Retry => match message.original_destination() {
                Some(original) => Some(original),
                None if self.destinations.entry(at).is_some_and(Entry::is_parked) => {
                    message.headers().destination.clone()
                }
                None => None,
            },
            AdminAction::Move(to) | AdminAction::Copy(to) => Some(to.clone()),
        };
        let destination = destination.filter(|to| !reserved_names::is_internal(to));
        if matches!(action, AdminAction::Retry)
            && let Some(topic) = destination.as_ref().filter(|to| to.is_topic())
        {
            return self.retry_in_subscription(request, at, message, topic);
        }

        if let Some(destination) = &destination {
            self.destinations.find_or_create(destination);
        }
        let mut message = message.clone();
        message.headers_mut().destination = destination;
        if matches!(action, AdminAction::Retry) {
            if message.original_destination().is_some() {
                // The expiration of a dead letter applies only to its stay in the dead-letter
                // queue.
                message.headers_mut().expiration = None;
            }
            remove_failure(&mut message);
        }

        let destination = message
            .headers()
            .destination
            .as_ref()
            .filter(|to| !to.is_wildcard());

        // The other recipients of a queue's forwarding rules have had their copies of a retried
        // message.
        let retry_queue = match destination {
            Some(to) if matches!(action, AdminAction::Retry) => self.destinations.find(to),
            _ => None,
        };

        // A message stays where it is if it is too expensive to route.
        let has_recipients = |to| {
            self.check_routing_cost(&message).is_ok()
                && self
                    .destinations
                    .has_recipients(to, &message, &mut WorkBudget::default())
                    == Some(true)
        };
        if retry_queue.is_none() && !destination.is_some_and(has_recipients) {
            return self
                .transfers
                .count(request, |counts| counts.without_destination += 1);
        }

        let (message, ticket) = (Arc::new(message), self.ticket_of(at));
        let (source, reason) = match action {
            AdminAction::Copy(to) if self.admit_copy(to, &message) => (None, EnqueueReason::Copied),
            AdminAction::Copy(_) => {
                return self
                    .transfers
                    .count(request, |counts| counts.rejected_full += 1);
            }
            _ => (
                self.begin_transfer(at, RemoveReason::MovedOut, None),
                EnqueueReason::MovedIn,
            ),
        };
        let routed = match retry_queue {
            Some(queue) => Some(self.route(message, queue, NO_CONNECTION)),
            None => self.route_send(message, NO_CONNECTION),
        };
        let Some(mut routed) = routed.expected() else {
            return;
        };

        if source.is_some() {
            self.charge(ticket, &mut routed);
        }
        self.store_admin_transfer(request, routed, source, reason, Audience::All);
    }

    /// Does now what the message's redelivery timer would have done later.
    fn end_delay(&mut self, at: EntryKey) {
        if let Some(backlog) = self.destinations.backlog_mut(at.queue)
            && let Some(previous) = backlog.make_due(at.position, self.context.now())
        {
            self.timers.remove(previous, Timer::Redelivery(at));
            self.store_delivery_state(at);
            self.on_redelivery_due(at);
        }
    }

    /// Moves a dead letter back into one subscription. The topic's other subscribers have had their
    /// copies.
    fn retry_in_subscription(
        &mut self,
        request: RequestId,
        at: EntryKey,
        letter: &Message,
        topic: &Destination,
    ) {
        let Some((subscription, target)) = self.failed_subscription(letter, topic) else {
            return self
                .transfers
                .count(request, |counts| counts.without_destination += 1);
        };

        let mut message = letter.clone();
        let headers = message.headers_mut();
        (headers.destination, headers.expiration) = (Some(topic.clone()), None);
        remove_failure(&mut message);
        let ticket = self.ticket_of(at);
        let source = self.begin_transfer(at, RemoveReason::MovedOut, None);
        let message = self.cache.insert(Arc::new(message), target);
        let copies = vec![(subscription, self.cache.share(&message))];
        let mut routed = RoutedMessage {
            copies,
            ..self.routed_to(target, message)
        };
        self.charge(ticket, &mut routed);
        self.store_admin_transfer(
            request,
            routed,
            source,
            EnqueueReason::MovedIn,
            Audience::Copies,
        );
    }

    /// Returns the durable subscription that `letter` names, if it still subscribes to `topic`.
    fn failed_subscription(
        &self,
        letter: &Message,
        topic: &Destination,
    ) -> Option<(QueueKey, Target)> {
        let text = |name| letter.properties().get(name).and_then(Value::as_str);
        let client_id = text(CLIENT_ID).unwrap_or(SHARED_CLIENT_ID).into();
        let name = SubscriptionName {
            client_id,
            name: text(SUBSCRIPTION)?.into(),
        };
        let queue = self.queue_of(&Recipient::Subscription(name))?;
        let is_subscribed = queue.destination().includes(topic)
            && !self.destinations.is_being_replaced(queue.key());
        is_subscribed.then(|| (queue.key(), queue.target()))
    }

    fn store_admin_transfer(
        &mut self,
        request: RequestId,
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
        reason: EnqueueReason,
        audience: Audience,
    ) {
        let removal = source.as_ref().and_then(|source| source.store_operation());
        if let Some(append) = self.destinations.append_operation(&routed, reason, || None) {
            let operations = removal.into_iter().chain([append]).collect();
            self.writes.push_transfer(
                operations,
                OnStored::AdminTransfer {
                    request,
                    routed,
                    source,
                    audience,
                },
            );
        } else {
            // The target destination does not store the message, so enqueue it there before
            // removing the original from the store.
            self.complete_admin_transfer(request, routed, source, audience);
            if let Some(removal) = removal {
                self.writes.push(removal);
            }
        }
    }

    /// Admits an operator's message for `destination`. It uses nobody's share, so its ticket is
    /// empty.
    fn admit_copy(&mut self, destination: &Destination, message: &Arc<Message>) -> bool {
        let demand = Demand::internal(
            destination.clone(),
            Arc::clone(message),
            None,
            Origin::Operator,
        );
        self.admit_internal(&demand).is_ok()
    }

    pub(super) fn complete_admin_transfer(
        &mut self,
        request: RequestId,
        mut routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
        audience: Audience,
    ) {
        match audience {
            Audience::All => self.complete_transfer(routed, source),
            Audience::Copies => {
                for (subscription, copy) in std::mem::take(&mut routed.copies) {
                    self.enqueue_charged(
                        subscription,
                        copy,
                        EnqueueReason::MovedIn,
                        routed.store_charge.as_ref(),
                    );
                }
                self.cache.release_routed(routed);
                if let Some(source) = source {
                    source.entry.release(&mut self.cache);
                }
            }
        }
        self.transfers.count(request, |counts| counts.done += 1);
    }

    /// Rolls back a move or copy after a store error. A moved message returns to its original queue
    /// position and keeps its redelivery delay. Any pending redelivery to a specific consumer is
    /// restored as well.
    pub(super) fn revert_admin_transfer(
        &mut self,
        request: RequestId,
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
    ) {
        self.cache.release_routed(routed);
        self.transfers
            .count(request, |counts| counts.rejected_full += 1);
        let Some(RemovedEntry {
            at,
            entry,
            reason,
            reserved_for,
            ..
        }) = source.map(|it| *it)
        else {
            return;
        };
        let Some(queue) = self.destinations.queue_mut(at.queue) else {
            return entry.release(&mut self.cache);
        };

        if let Some(expiration) = entry.message().expiration() {
            self.timers.insert(expiration, Timer::Expiry(at));
        }
        queue.restore(at.position, entry, reason);
        let reserve_for = reserved_for.filter(|key| {
            self.clients
                .consumer(*key)
                .is_some_and(|it| it.receives_from(at.queue) && !it.is_closed())
        });
        self.requeue(at, reserve_for);
        if let Some(key) = reserve_for {
            self.schedule_consumer(key);
        }
    }
}

fn is_allowed(action: &AdminAction, entry: &Entry) -> bool {
    match action {
        AdminAction::Copy(_) => true,
        AdminAction::Purge => entry.state() != EntryState::InFlight,
        AdminAction::PurgePart(part) => {
            entry.state() != EntryState::InFlight && entry.part() == *part
        }
        AdminAction::EndDelay => entry.is_waiting() && entry.part() == QueuePart::Retries,
        AdminAction::Retry | AdminAction::Move(_) => entry.is_waiting(),
    }
}
