//! Dead-lettering of failed and expired messages.
//!
//! If the message body is paged out or the store rejects the write, dead-lettering is retried
//! later. In the meantime, the message stays in its original queue and is reported as pending, but
//! is not delivered.

use std::sync::Arc;

use corriere_broker_store::{EnqueueReason, RemoveReason};
use corriere_core::dead_letter::{Subscriber, is_returning};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Cause, Confirmation, ProviderError, SubscriptionKind};
use corriere_core::{Destination, DiscardReason, RedeliveryPolicy};

use crate::machine::budget::{COPY_COST, TIMER_COST};
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::{EntryKey, NO_CONNECTION, Position, QueueKey, RequestId, Target};
use crate::machine::queue::{Entry, EntryState, Policy, QueueKind};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::transfers::{Deferred, RemovedEntry, to_dead_letter};

impl Machine {
    /// Returns the queues for the failed and for the expired messages of `source`.
    pub(crate) fn dead_letter_queues(&self, source: &Destination) -> Vec<Destination> {
        let policy = Policy::resolve(self.destinations.config(), source);
        let mut queues = Vec::from_iter(policy.dlq(source, false));
        queues.extend(policy.expiry_queue(source));
        queues.dedup();
        queues
    }

    pub(crate) fn default_redelivery(&self, destination: &Destination) -> RedeliveryPolicy {
        Arc::unwrap_or_clone(Policy::resolve(self.destinations.config(), destination).redelivery)
    }

    /// Moves a failed message to its dead-letter queue. If the message is already in the last
    /// dead-letter queue of a chain, it is parked instead: it stays there but is no longer
    /// delivered.
    pub(super) fn dead_letter(&mut self, at: EntryKey, cause: &Cause) {
        let Some(entry) = self.dlq_entry(at, cause) else {
            return self.move_to_dlq(at, Some(cause));
        };
        entry.park();
        self.requeue_changed(at, None);
    }

    /// Dead-letters an undeliverable message. If the message is already in a DLQ that has no DLQ of
    /// its own, requeues the message with a delay instead.
    pub(super) fn handle_undeliverable(
        &mut self,
        at: EntryKey,
        cause: &Cause,
        policy: &RedeliveryPolicy,
    ) {
        let now = self.context.now();
        let Some(entry) = self.dlq_entry(at, cause) else {
            return self.move_to_dlq(at, Some(cause));
        };
        entry.delay_undeliverable(policy, now);
        self.requeue_changed(at, None);
    }

    /// Returns the entry at `at` if it is in a dead-letter queue that has no dead-letter queue of
    /// its own, and its consumer has named none either.
    fn dlq_entry(&mut self, at: EntryKey, cause: &Cause) -> Option<&mut Entry> {
        if cause.dead_letter_queue.is_some() {
            return None;
        }
        self.destinations
            .queue(at.queue)
            .filter(|queue| queue.policy().is_final_dlq())?;
        self.destinations.entry_mut(at)
    }

    /// Expires a message when its expiry timer fires. An in-flight message is left alone, so that
    /// its consumer can still acknowledge it. Such a message expires only if it is later requeued.
    pub(super) fn on_expiry(&mut self, at: EntryKey) {
        self.context.budget().charge(TIMER_COST);
        let Some(entry) = self.destinations.entry(at) else {
            return;
        };
        if entry.is_waiting() && !self.destinations.is_being_replaced(at.queue) {
            // Dead-lettering copies the headers.
            let header_size = entry.body().map_or(0, |it| it.header_size());
            self.context.budget().charge(COPY_COST + header_size as u64);
            self.expire(at);
        }
    }

    pub(super) fn expire(&mut self, at: EntryKey) {
        // The expiration of a scheduled job is the time of its first delivery.
        if !self.scheduler().wake(at, EntryState::Ready) {
            self.move_to_dlq(at, None);
        }
    }

    /// Moves a message to its dead-letter queue, or discards the message if the policy says so.
    /// `failure` is `None` for an expired message.
    fn move_to_dlq(&mut self, at: EntryKey, failure: Option<&Cause>) {
        let Some(queue) = self.destinations.queue_mut(at.queue) else {
            return;
        };
        let Some(entry) = queue.backlog().get(at.position).expected() else {
            return;
        };

        let origin = queue.source_of(entry);
        let is_duplicate = failure.is_some_and(is_suppressed_duplicate);
        let has_failed = failure.is_some() && !is_duplicate;
        let is_kept = queue
            .policy()
            .keeps_dead_letter(entry.message(), has_failed);
        let dlq = match failure {
            _ if !is_kept || origin.is_temporary() => None,
            Some(Cause {
                dead_letter_queue: Some(named),
                ..
            }) => Some(Destination::clone(named)),
            Some(_) => queue.policy().dlq(&origin, is_duplicate),
            None => queue.expiry_queue(&origin),
        };
        let Some(dlq) = dlq else {
            let reason = match failure {
                Some(_) if is_duplicate => DiscardReason::Duplicate,
                Some(_) => DiscardReason::Undeliverable,
                None => {
                    self.advise_removal(at, true);
                    DiscardReason::Expired
                }
            };
            return self.discard(at, reason);
        };

        let Some(mut message) = to_dead_letter(entry, &origin, failure, self.context.wall()) else {
            let reserved_for = queue.backlog().reserved_for(at.position);
            queue
                .backlog_mut()
                .await_dead_letter(at.position, failure.cloned());
            queue.backlog_mut().request_dead_letter_load(at.position);
            self.context.schedule_queue(queue);
            return self.cancel_reservation(at, reserved_for);
        };

        if !failure.is_some_and(|cause| is_returning(&message, &origin, cause)) {
            subscriber_of(queue.kind()).sign(&mut message);
        }
        message.headers_mut().expiration = queue
            .policy()
            .dead_letter_expiration
            .map(|time| self.context.wall().saturating_add(time));
        let is_stored = queue.stores(entry.message());
        let ticket = self.ticket_of(at);
        let Some(target) = self.destinations.find_or_create(&dlq).expected() else {
            return;
        };

        message.headers_mut().destination = Some(dlq);
        let reason = if failure.is_some() {
            RemoveReason::DeadLettered
        } else {
            RemoveReason::Expired
        };
        self.advise_removal(at, failure.is_none());
        let source = if is_stored {
            self.begin_transfer(at, reason, failure.cloned())
        } else {
            self.delete(at, reason);
            None
        };
        let message = Arc::new(message);
        if failure.is_some_and(|cause| !cause.is_logged) {
            self.context
                .effects()
                .dead_letters
                .push(Arc::clone(&message));
        }
        let mut routed = self.route(message, target, NO_CONNECTION);
        self.charge(ticket, &mut routed);
        self.store_dead_letter(routed, source);
    }

    fn store_dead_letter(&mut self, routed: RoutedMessage, source: Option<Box<RemovedEntry>>) {
        let Some(append) =
            self.destinations
                .append_operation(&routed, EnqueueReason::MovedIn, || None)
        else {
            debug_assert!(
                source.is_none(),
                "the dead letter of a stored message must be stored"
            );
            return self.complete_transfer(routed, source);
        };
        let operations = source
            .iter()
            .filter_map(|it| it.store_operation())
            .chain([append])
            .collect();
        self.writes
            .push_transfer(operations, OnStored::DeadLetter { routed, source });
    }

    /// Starts moving a message by removing it from its source queue. Returns the removed entry,
    /// which is needed to undo a failed move. The entry's body is paged out if possible, so that
    /// the message is not held in memory twice.
    pub(super) fn begin_transfer(
        &mut self,
        at: EntryKey,
        reason: RemoveReason,
        cause: Option<Cause>,
    ) -> Option<Box<RemovedEntry>> {
        let mut source = self.remove_entry(at, reason).expected()?;
        if source.is_stored && self.pager.is_enabled() {
            source.entry = source.entry.into_paged_out(&mut self.cache);
        }
        Some(Box::new(RemovedEntry {
            cause,
            _usage: self.destinations.add_incoming(Target::Queue(at.queue)),
            ..source
        }))
    }

    /// Enqueues a moved or copied message at its new destination. For a move, also frees the
    /// original message.
    pub(super) fn complete_transfer(
        &mut self,
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
    ) {
        self.enqueue_routed(routed, EnqueueReason::MovedIn, None);
        if let Some(source) = source {
            source.entry.release(&mut self.cache);
        }
    }

    /// Handles a store error while dead-lettering a message. Puts the message back in its original
    /// queue and schedules another attempt to dead-letter it.
    pub(super) fn defer_dead_letter(
        &mut self,
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
    ) {
        let Some(source) = source else {
            return self.transfers.defer(
                Deferred::Copy(routed),
                &mut self.timers,
                self.context.now(),
            );
        };

        let RemovedEntry {
            at,
            mut entry,
            reason,
            cause,
            ..
        } = *source;
        self.cache.release_routed(routed);
        self.transfers
            .defer(Deferred::Source(at), &mut self.timers, self.context.now());
        let must_store_state =
            !self.destinations.is_being_replaced(at.queue) && entry.mark_deferred();
        let Some(queue) = self.destinations.queue_mut(at.queue) else {
            return entry.release(&mut self.cache);
        };

        queue.restore(at.position, entry, reason);
        queue.backlog_mut().await_dead_letter(at.position, cause);
        if must_store_state {
            // Persist the final failure count so that a restart does not deliver the message again.
            self.store_delivery_state(at);
        }
    }

    pub(super) fn retry_dead_letters(&mut self) {
        self.transfers.begin_retry();
        self.resume_dead_letters();
    }

    /// Retries deferred moves to dead-letter queues until the step's budget is spent.
    pub(super) fn resume_dead_letters(&mut self) {
        while !self.context.budget().is_spent()
            && let Some(deferred) = self.transfers.next_retry()
        {
            self.context.budget().charge(TIMER_COST + COPY_COST);
            match deferred {
                Deferred::Copy(routed) => self.store_dead_letter(routed, None),
                Deferred::Source(at) => {
                    // Dead-lettering copies the headers.
                    let body = self.destinations.entry(at).and_then(Entry::body);
                    self.context
                        .budget()
                        .charge(body.map_or(0, |it| it.header_size()) as u64);
                    self.resume_dead_letter(at);
                }
            }
        }
        if self.transfers.is_retrying() {
            self.tasks.push(Task::RetryDeadLetters);
        }
    }

    /// Retries the deferred move of a message to its dead-letter queue. Does nothing and returns
    /// `false` if no such move is pending, or if the message belongs to a durable subscription that
    /// is being replaced.
    pub(super) fn resume_dead_letter(&mut self, at: EntryKey) -> bool {
        let entry = self.destinations.entry(at).filter(|entry| {
            entry.state() == EntryState::AwaitingDeadLetter
                && !self.destinations.is_being_replaced(at.queue)
        });
        if entry.is_none() {
            return false;
        }
        let cause = self
            .destinations
            .backlog_mut(at.queue)
            .and_then(|it| it.take_dead_letter_cause(at.position));
        match self.transfers.awaiting_page_in.get(&at) {
            Some(&request) => {
                let mark = self.writes.mark();
                self.move_to_dlq(at, cause.as_ref());
                self.writes.defer_confirmation(request, mark);
            }
            None => self.move_to_dlq(at, cause.as_ref()),
        }
        true
    }

    /// Delays the response to a poison ack if its message is paged out. A confirmed ack must
    /// survive a crash, and the move cannot be stored without the body.
    pub(super) fn hold_ack_for_page_in(&mut self, at: EntryKey, request: RequestId) {
        if request != RequestId::ONE_WAY
            && self.awaits_page_in(at)
            && self
                .destinations
                .queue(at.queue)
                .is_some_and(|it| it.stored_entry(at.position).is_some())
        {
            self.writes.hold(request, 1);
            self.transfers.awaiting_page_in.insert(at, request);
        }
    }

    /// Stops holding the poison acks whose messages have been moved or removed. Fails those whose
    /// messages have been quarantined, because a restart delivers such a message again.
    pub(super) fn release_poison_acks(&mut self) {
        if self.transfers.awaiting_page_in.is_empty() {
            return;
        }
        for (at, request) in std::mem::take(&mut self.transfers.awaiting_page_in) {
            let error = match self.destinations.entry(at).map(Entry::state) {
                Some(EntryState::AwaitingDeadLetter) => {
                    self.transfers.awaiting_page_in.insert(at, request);
                    continue;
                }
                Some(EntryState::Quarantined) => Some(ProviderError::Store {
                    reason:
                        "the message cannot be read, so it is quarantined instead of dead-lettered"
                            .to_owned(),
                }),
                _ => None,
            };
            if let Some(result) = self.writes.count_down(request, error) {
                self.confirm(request, result.map(|()| Confirmation::Done));
            }
        }
    }

    fn awaits_page_in(&self, at: EntryKey) -> bool {
        self.destinations
            .entry(at)
            .is_some_and(|entry| entry.state() == EntryState::AwaitingDeadLetter)
    }

    /// Resumes message expiry and dead-lettering for a durable subscription's queue. Both are
    /// suspended while a client replaces the subscription, so they must resume if the replacement
    /// fails.
    pub(super) fn resume_queue(&mut self, key: QueueKey) {
        let Some(queue) = self.destinations.queue_mut(key).expected() else {
            return;
        };
        queue.forget_store_sequence();
        self.context.schedule_queue(queue);
        let mut from = Position::MIN;
        while let Some((position, entry)) = self
            .destinations
            .backlog(key)
            .and_then(|it| it.next_resident(from))
        {
            from = position.successor();
            let is_expired = entry.message().is_expired(self.context.wall());
            if !self.resume_dead_letter(key.at(position)) && is_expired {
                self.on_expiry(key.at(position));
            }
        }
    }
}

fn subscriber_of(kind: &QueueKind) -> Subscriber {
    let (kind, client_id) = match kind {
        QueueKind::PointToPoint | QueueKind::NonDurable(_, None) => return Subscriber::default(),
        QueueKind::NonDurable(_, Some(name)) => (SubscriptionKind::Shared(Arc::clone(name)), None),
        QueueKind::Durable(_, it) if it.is_shared() => {
            (SubscriptionKind::SharedDurable(Arc::clone(&it.name)), None)
        }
        QueueKind::Durable(_, it) => (
            SubscriptionKind::Durable(Arc::clone(&it.name)),
            Some(&*it.client_id),
        ),
    };
    Subscriber::new(&kind, client_id, None)
}

/// Returns whether ActiveMQ's Java client rejected a message only because it had already received
/// it. This happens if a failover loses the acknowledgement. The client can be wrong, so the
/// message is kept.
fn is_suppressed_duplicate(cause: &Cause) -> bool {
    let Some(text) = cause.text.strip_prefix("java.lang.Throwable: ") else {
        return false;
    };
    text.starts_with("Suppressing duplicate delivery") || text.starts_with("Duplicate delivery to ")
}
