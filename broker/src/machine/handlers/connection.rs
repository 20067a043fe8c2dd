//! Handles requests to open a producer and requests to close a consumer, session or connection.

use corriere_core::provider::{Cause, Event, ProviderError};
use corriere_core::quota::Resource;
use corriere_core::{Destination, DiscardReason, SessionId};

use super::routing::check_sendable;
use crate::machine::advisories::EndpointKey;
use crate::machine::budget::{ATTACH_COST, MAX_ATOMIC_QUEUES, MESSAGE_COST, SETTLE_COST};
use crate::machine::clients::Consumer;
use crate::machine::errors::{Expected, already_exists, not_found};
use crate::machine::footprint;
use crate::machine::ids::{ConnectionKey, ConsumerKey, ProducerKey, QueueKey};
use crate::machine::queue::{BrowseCursor, EntryState, Failure, QueueKind};
use crate::machine::settlements::{Scope, Task};
use crate::machine::state::Machine;

/// The most deliveries that one step separates from the backlog of a closed subscription.
const MAX_MOVED_DELIVERIES: u64 = 4_096;

impl Machine {
    pub(super) fn open_producer(
        &mut self,
        key: ProducerKey,
        session: SessionId,
        destination: Option<&Destination>,
    ) -> Result<(), ProviderError> {
        if self.clients.has_producer(key) {
            return Err(already_exists("producer", key.1));
        }
        if let Some(destination) = destination {
            check_sendable(destination)?;
            self.destinations.check_declared(destination)?;
        }
        self.destinations.temporaries().check_exists(destination)?;
        let bytes = destination.map_or(0, footprint::of_destination);
        let charge = self.clients.charge(key.0, Resource::Sessions, bytes)?;
        self.clients.add_producer(key, session, charge)
    }

    /// Closes a consumer or browser. `last_delivered` is the highest delivery number that the application
    /// received. The session can still acknowledge the received messages after the consumer is closed.
    pub(super) fn close_consumer(
        &mut self,
        key: ConsumerKey,
        last_delivered: u64,
    ) -> Result<(), ProviderError> {
        if self.clients.close_browser(key) {
            return Ok(());
        }
        let consumer = self.clients.consumer_mut(key).filter(|consumer| !consumer.is_closed());
        consumer.ok_or_else(|| not_found("subscription", key.1))?.mark_delivered_through(last_delivered);
        self.attempts.mark_dirty(key);
        self.stop_consumer(key);
        self.start_task(key.0, Task::Remove(key));
        Ok(())
    }

    /// Stops dispatching to a consumer, and releases its prefetched messages and pending redeliveries.
    fn stop_consumer(&mut self, key: ConsumerKey) {
        self.advisories.close(EndpointKey::Consumer(key));
        let Some(consumer) = self.clients.consumer_mut(key).expected() else { return };
        consumer.close();
        self.start_task(key.0, Task::Unreserve(key));
        let Some(consumer) = self.clients.consumer_mut(key).expected() else { return };
        self.destinations.unbind_consumer(key, consumer.destination());
        if consumer.queue_count() > MAX_ATOMIC_QUEUES {
            self.schedule_consumer(key);
            self.start_task(key.0, Task::Recall { key, after: 0, last: u64::MAX });
            return self.postpone_task(key.0, Task::Revoke { key, first: QueueKey(0) });
        }
        self.context.budget().charge_settlement(cost_of_further_queues(consumer));
        let mut closed = None;
        for queue_key in consumer.queues() {
            if let Some(queue) = self.destinations.suspend(queue_key) {
                queue.close();
                closed = Some((queue_key, queue.backlog().cursor()));
            } else if let Some(queue) = self.destinations.queue_mut(queue_key) {
                if let Some(name) = queue.durable_name() {
                    self.durables.deactivate(name, key);
                }
                queue.revoke_groups(key);
                self.context.schedule_queue(queue);
            }
        }
        self.update_offline(key);
        if let Some((queue, _)) = closed
            && self.discard_at_once(key, queue)
        {
            closed = None;
        }
        self.schedule_consumer(key);
        self.start_task(key.0, Task::Recall { key, after: 0, last: u64::MAX });
        if let Some((queue, cursor)) = closed {
            self.start_task(key.0, Task::Discard { key, queue, cursor });
        }
    }

    /// Revokes the message groups of a closed wildcard consumer, from the queue `first` on. If the budget is spent
    /// first, returns where to continue.
    pub(super) fn continue_revoking(&mut self, key: ConsumerKey, mut first: QueueKey) -> Option<QueueKey> {
        while !self.context.budget().is_spent_for_settlement() {
            let next = self.clients.consumer(key).expected()?.next_queue(first)?;
            self.context.budget().charge_settlement(ATTACH_COST);
            if let Some(queue) = self.destinations.queue_mut(next) {
                queue.revoke_groups(key);
                self.context.schedule_queue(queue);
            }
            first = QueueKey(next.0 + 1);
        }
        Some(first)
    }

    /// Discards the waiting messages of a closed subscription by moving its consumer's deliveries to a new backlog.
    /// Returns `false` if there are too many deliveries for that.
    fn discard_at_once(&mut self, key: ConsumerKey, queue_key: QueueKey) -> bool {
        let Some(consumer) = self.clients.consumer(key).expected() else { return true };
        // The queue is gone if its temporary topic has been deleted.
        let Some(queue) = self.destinations.queue_mut(queue_key) else { return true };
        // One step can close many subscriptions, so they share a budget.
        let count = consumer.unacked_count();
        if count > MAX_MOVED_DELIVERIES.min(self.context.budget().affordable_marks(MESSAGE_COST)) {
            return false;
        }
        self.context.budget().charge_marking(count * MESSAGE_COST);
        let backlog = queue.discard_waiting(consumer.unacked_positions());
        self.report_discards_from(queue_key, DiscardReason::SubscriberClosed, backlog.len());
        self.reap(queue_key, backlog);
        true
    }

    /// Discards the waiting messages of a closed subscription. If the budget is spent first, returns where to continue.
    pub(super) fn continue_discarding(
        &mut self,
        key: ConsumerKey,
        queue: QueueKey,
        mut cursor: BrowseCursor,
    ) -> Option<BrowseCursor> {
        if self.discard_at_once(key, queue) {
            return None;
        }
        while !self.context.budget().is_spent_for_settlement() {
            let (position, entry) = self.destinations.backlog(queue)?.advance(&mut cursor)?;
            // Only the entries of stored messages leave memory.
            if entry.expected()?.state() == EntryState::InFlight {
                self.context.budget().charge_settlement(MESSAGE_COST);
            } else {
                self.context.budget().charge_settlement(SETTLE_COST);
                self.discard(queue.at(position), DiscardReason::SubscriberClosed);
            }
        }
        Some(cursor)
    }

    /// Releases the messages that are reserved for a closed consumer. Returns `false` if the budget is spent first.
    pub(super) fn release_reserved(&mut self, key: ConsumerKey) -> bool {
        let now = self.context.now();
        while let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some(at) = consumer.first_reserved()
        {
            if self.context.budget().is_spent_for_settlement() {
                return false;
            }
            self.context.budget().charge_settlement(SETTLE_COST);
            consumer.unreserve(at);
            // A closed subscription has discarded its waiting messages.
            let Some(backlog) = self.destinations.backlog_mut(at.queue) else { continue };
            let Some(entry) = backlog.get(at.position) else { continue };
            if !entry.delay_ends_on_close(consumer.ends_delays_on_close, now) {
                let is_ready = backlog.make_available(at.position, now);
                if !is_ready && consumer.ends_delays_on_close {
                    backlog.abandon(at.position);
                }
                continue;
            }
            backlog.set_state(at.position, EntryState::Ready);
            if let Some(entry) = backlog.get_mut(at.position).expected() {
                entry.end_delay(at, &mut self.timers, now);
            }
            self.store_delivery_state(at);
        }
        true
    }

    /// Closes a consumer and treats its unacknowledged deliveries as failed. The messages are requeued,
    /// unless a pending transaction has acknowledged them.
    pub(super) fn abort_consumer(&mut self, key: ConsumerKey, cause: &Cause) {
        self.stop_consumer(key);
        self.start_task(key.0, Task::Fail { key, first: 0, cause: cause.clone() });
        self.start_task(key.0, Task::Remove(key));
    }

    /// Treats the deliveries from `first` on as failed. If the budget is spent first, returns where to continue.
    pub(super) fn fail_deliveries(&mut self, key: ConsumerKey, first: u64, cause: &Cause) -> Option<u64> {
        self.settle_each(key, first..=u64::MAX, |machine, at| {
            let policy = machine.redelivery_policy(key, at);
            machine.requeue_failed(at, &Failure::without_delay(cause, &policy), None);
        })
    }

    /// Removes a consumer if it is closed and has no unsettled deliveries.
    pub(super) fn remove_consumer_if_finished(&mut self, key: ConsumerKey) {
        if self
            .clients
            .consumer(key)
            .is_some_and(|it| it.is_finished() && it.queue_count() > MAX_ATOMIC_QUEUES)
        {
            return self.postpone_task(key.0, Task::Detach(key));
        }
        let Some(consumer) = self.clients.remove_if_finished(key) else { return };
        self.context.budget().charge_settlement(cost_of_further_queues(&consumer));
        self.attempts.release(&consumer, &self.destinations);
        for queue in consumer.queues() {
            self.leave_queue(key, queue);
        }
    }

    /// Detaches a finished wildcard consumer from its queues and removes it. Returns `false` if the budget is spent
    /// first.
    pub(super) fn continue_detaching(&mut self, key: ConsumerKey) -> bool {
        while !self.context.budget().is_spent_for_settlement() {
            let Some(queue) = self.clients.consumer_mut(key).expected().and_then(Consumer::pop_queue) else {
                self.remove_consumer_if_finished(key);
                return true;
            };
            self.context.budget().charge_settlement(ATTACH_COST);
            self.leave_queue(key, queue);
        }
        false
    }

    fn leave_queue(&mut self, key: ConsumerKey, queue_key: QueueKey) {
        let Some(queue) = self.destinations.queue_mut(queue_key) else { return };
        if queue.dispatcher_mut().remove(key) {
            self.context.schedule_queue(queue);
        }
        queue.shrink_if_empty();
        // The count still includes the consumer, because a subscriber has one queue and never detaches from it early.
        if matches!(queue.kind(), QueueKind::NonDurable(..)) && queue.usage().consumers() == 1 {
            self.delete_queue(queue_key, DiscardReason::SubscriberClosed);
        }
    }

    pub(super) fn close_session(&mut self, connection: ConnectionKey, session: SessionId, cause: &Cause) {
        for producer in self.clients.producers_of(connection, session) {
            self.advisories.close(EndpointKey::Producer((connection, producer)));
        }
        for consumer in self.clients.close_session(connection, session) {
            self.abort_consumer(consumer, cause);
        }
    }

    /// Rolls back the active transactions and deletes the temporary destinations of a client that has gone, while
    /// its connection stays open for blocked sends.
    pub(super) fn release_departed_client(&mut self, connection: ConnectionKey, cause: &Cause) {
        for transaction in self.transactions.disconnect(connection) {
            self.abort_transaction(connection, &transaction, Some(cause));
        }
        for destination in self.destinations.temporaries().disconnect(connection) {
            self.remove_temporary(connection, &destination);
        }
    }

    /// Closes a connection as if it had been lost, and notifies its client. Returns `false` if it is not open.
    pub(super) fn evict_connection(&mut self, connection: ConnectionKey, cause: &Cause) -> bool {
        if self.clients.connection_id(connection).is_err() {
            return false;
        }
        self.close(connection, Scope::Evicted, cause.clone());
        let event = Event::ConnectionLost { error: ProviderError::ConnectionLost };
        self.context.effects().notifications.push((connection, event));
        true
    }

    pub(super) fn flag_open_consumers(&mut self, connection: ConnectionKey) {
        let consumers: Vec<_> = self.clients.open_consumers(connection).map(Consumer::key).collect();
        for consumer in consumers {
            self.flag_possibly_delivered(consumer);
        }
    }

    /// Closes a connection and its sessions, deletes its temporary destinations, and rolls back its active
    /// transactions. Transactions that are already prepared or committing are not rolled back.
    pub(super) fn close_connection(&mut self, connection: ConnectionKey, cause: &Cause) {
        self.abandon_work(connection, cause);
        while let Some(session) = self.clients.first_session(connection) {
            self.close_session(connection, session, cause);
        }
        for destination in self.destinations.temporaries().disconnect(connection) {
            self.remove_temporary(connection, &destination);
        }
        self.leave_mailbox(connection);
        self.advise_connection(connection, false);
        self.clients.disconnect(connection);
    }
}

/// Returns the cost of visiting a consumer's queues. The cost of closing any consumer includes the first one.
fn cost_of_further_queues(consumer: &Consumer) -> u64 {
    ATTACH_COST * consumer.queue_count().saturating_sub(1) as u64
}
