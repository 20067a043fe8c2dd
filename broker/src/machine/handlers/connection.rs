//! Handles requests to open a producer and requests to close a consumer, session or connection.

use corriere_core::provider::{Cause, Event, ProviderError};
use corriere_core::quota::Resource;
use corriere_core::{Destination, DiscardReason, SessionId};

use super::routing::check_sendable;
use crate::machine::advisories::EndpointKey;
use crate::machine::clients::Consumer;
use crate::machine::errors::{Expected, already_exists, invalid_destination, not_found};
use crate::machine::footprint;
use crate::machine::ids::{ConnectionKey, ConsumerKey, ProducerKey, QueueKey, Target};
use crate::machine::queue::{EntryState, Failure, QueueKind};
use crate::machine::state::Machine;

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

    /// Closes a consumer or browser. `last_delivered` is the highest delivery number that the
    /// application received. The session can still acknowledge the received messages after the
    /// consumer is closed.
    pub(super) fn close_consumer(
        &mut self,
        key: ConsumerKey,
        last_delivered: u64,
    ) -> Result<(), ProviderError> {
        if self.clients.close_browser(key) {
            return Ok(());
        }
        let consumer = self
            .clients
            .consumer_mut(key)
            .filter(|consumer| !consumer.is_closed());
        consumer
            .ok_or_else(|| not_found("subscription", key.1))?
            .mark_delivered_through(last_delivered);
        self.attempts.mark_dirty(key);
        self.stop_consumer(key);
        self.remove_consumer_if_finished(key);
        Ok(())
    }

    /// Stops dispatching to a consumer, and releases its prefetched messages and pending
    /// redeliveries.
    fn stop_consumer(&mut self, key: ConsumerKey) {
        self.advisories.close(EndpointKey::Consumer(key));
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };
        consumer.close();
        self.release_reserved(key);
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };

        self.destinations
            .unbind_consumer(key, consumer.destination());
        if let Some((_, first)) = consumer.next_prefetched(0)
            && let Some(queue) = self.destinations.queue_mut(first.queue)
        {
            queue.rewind_turns(key, first.position);
        }

        let mut closed = None;
        for queue_key in consumer.queues() {
            if let Some(queue) = self.destinations.suspend(queue_key) {
                queue.close();
                closed = Some(queue_key);
            } else if let Some(queue) = self.destinations.queue_mut(queue_key) {
                if let Some(name) = queue.durable_name() {
                    self.durables.deactivate(name, key);
                }
                queue.revoke_groups(key);
                self.context.schedule_queue(queue);
            }
        }

        self.mailboxes().on_consumer_changed(key);
        if let Some(queue) = closed {
            self.discard_waiting(key, queue);
        }
        self.schedule_consumer(key);
        self.recall_prefetched(key);
    }

    /// Discards the messages of a closed subscription that its consumer `key` has not received.
    fn discard_waiting(&mut self, key: ConsumerKey, queue_key: QueueKey) {
        let Some(consumer) = self.clients.consumer(key).expected() else {
            return;
        };
        // The queue is gone if its temporary topic has been deleted.
        let Some(queue) = self.destinations.queue_mut(queue_key) else {
            return;
        };
        let backlog = queue.discard_waiting(consumer.unacked_positions());
        self.report_discards_from(queue_key, DiscardReason::SubscriberClosed, backlog.len());
        self.free_backlog(queue_key, backlog);
    }

    /// Releases the messages that are reserved for a closed consumer.
    fn release_reserved(&mut self, key: ConsumerKey) {
        let now = self.context.now();
        while let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some(at) = consumer.first_reserved()
        {
            consumer.unreserve(at);
            // A closed subscription has discarded its waiting messages.
            let Some(backlog) = self.destinations.backlog_mut(at.queue) else {
                continue;
            };
            let Some(entry) = backlog.get(at.position) else {
                continue;
            };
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
    }

    /// Closes a consumer and treats its unacknowledged deliveries as failed. The messages are
    /// requeued, unless a pending transaction has acknowledged them.
    pub(super) fn abort_consumer(&mut self, key: ConsumerKey, cause: &Cause) {
        self.stop_consumer(key);
        self.settle_each(key, 0..=u64::MAX, |machine, at| {
            let policy = machine.redelivery_policy(key, at);
            machine.requeue_failed(at, &Failure::without_delay(cause, &policy), None);
        });
        self.remove_consumer_if_finished(key);
    }

    /// Removes a consumer if it is closed and has no unsettled deliveries.
    pub(super) fn remove_consumer_if_finished(&mut self, key: ConsumerKey) {
        let Some(consumer) = self.clients.remove_if_finished(key) else {
            return;
        };
        self.attempts.release(&consumer, &self.destinations);
        for queue in consumer.queues() {
            self.leave_queue(key, queue);
        }
    }

    fn leave_queue(&mut self, key: ConsumerKey, queue_key: QueueKey) {
        let Some(queue) = self.destinations.queue_mut(queue_key) else {
            return;
        };
        let was_exclusive = queue.dispatcher_mut().remove(key);
        if was_exclusive {
            self.context.schedule_queue(queue);
        }
        queue.shrink_if_empty();
        // The count still includes the consumer, because a subscriber has one queue and never
        // detaches from it early.
        if matches!(queue.kind(), QueueKind::NonDurable(..)) && queue.usage().consumers() == 1 {
            self.delete_queue(queue_key, DiscardReason::SubscriberClosed);
        } else if was_exclusive {
            self.hand_over_retries(queue_key);
        }
    }

    pub(super) fn close_session(
        &mut self,
        connection: ConnectionKey,
        session: SessionId,
        cause: &Cause,
    ) {
        for producer in self.clients.producers_of(connection, session) {
            self.advisories
                .close(EndpointKey::Producer((connection, producer)));
        }
        for consumer in self.clients.close_session(connection, session) {
            self.abort_consumer(consumer, cause);
        }
    }

    /// Rolls back the active transactions and deletes the temporary destinations of a client that
    /// has gone, while its connection stays open for blocked sends.
    pub(super) fn release_departed_client(&mut self, connection: ConnectionKey, cause: &Cause) {
        for transaction in self.transactions.disconnect(connection) {
            self.abort_transaction(&transaction, Some(cause));
        }
        for destination in self.destinations.temporaries().disconnect(connection) {
            self.remove_temporary(&destination);
        }
    }

    /// Closes a connection as if it had been lost, and reports `error` to its client. Returns
    /// `false` if it is not open.
    pub(super) fn evict_connection(
        &mut self,
        connection: ConnectionKey,
        cause: &Cause,
        error: ProviderError,
    ) -> bool {
        if self.clients.connection_id(connection).is_err() {
            return false;
        }
        let consumers: Vec<_> = self
            .clients
            .open_consumers(connection)
            .map(Consumer::key)
            .collect();
        for consumer in consumers {
            self.flag_possibly_delivered(consumer);
        }
        self.close_connection(connection, cause);
        self.context
            .effects()
            .notifications
            .push((connection, Event::ConnectionLost { error }));
        true
    }

    /// Closes a connection that has too many unsettled deliveries. Withholding messages instead
    /// would hang a client that acknowledges only after it has received more.
    pub(super) fn evict_if_over_limit(&mut self, connection: ConnectionKey) {
        if let Some(tally) = self.clients.consumer_tally(connection)
            && let Err(error) = tally.check_consumers()
        {
            self.evict_connection(connection, &Cause::failure(error.to_string()), error);
        }
    }

    /// Closes a connection and its sessions, deletes its temporary destinations, and rolls back its
    /// active transactions. Transactions that are already prepared or committing are not rolled
    /// back.
    pub(super) fn close_connection(&mut self, connection: ConnectionKey, cause: &Cause) {
        self.abandon_work(connection, cause);
        while let Some(session) = self.clients.first_session(connection) {
            self.close_session(connection, session, cause);
        }
        for destination in self.destinations.temporaries().disconnect(connection) {
            self.remove_temporary(&destination);
        }
        self.mailboxes().on_connection_closed(connection);
        self.advise_connection(connection, false);
        self.clients.disconnect(connection);
    }

    pub(super) fn close_slow_subscriber(
        &mut self,
        queue: QueueKey,
        topic: &Destination,
        reason: &str,
    ) {
        let text = format!("slow subscriber closed: {reason}");
        self.warn(topic.clone(), Some(Target::Queue(queue)), text.clone());
        let Some(queue) = self.destinations.queue(queue) else {
            return;
        };
        for key in queue.dispatcher().consumers().collect::<Vec<_>>() {
            let event = Event::SubscriptionEnded {
                subscription: key.1,
                error: invalid_destination(topic, &text),
            };
            self.context.effects().notifications.push((key.0, event));
            self.abort_consumer(key, &Cause::failure(text.as_str()));
        }
        self.admission.recheck();
    }
}
