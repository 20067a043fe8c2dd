//! Handlers that requeue and remove messages.
//!
//! To *requeue* a message is to take it back from a consumer so that it can be delivered again,
//! possibly after a redelivery delay. A requeued message goes one of two ways:
//!
//! - It becomes *available* in its queue, where any consumer can receive it.
//! - It is *reserved* for one consumer. That consumer receives no new messages until the reserved
//!   message has been redelivered, which keeps the messages in order.
//!
//! A message's *delivery state* is what the store keeps about its deliveries, such as the number of
//! failures. Throughout this file, `at` identifies a message by its queue and its position.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::{DeliveryState, Hold, RemoveReason, StoreOperation, StoredId};
use corriere_core::provider::{Cause, CauseKind, Confirmation};
use corriere_core::{Destination, DiscardReason, RedeliveryPolicy};

use crate::machine::budget::TIMER_COST;
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, EntryKey, QueueKey, Target};
use crate::machine::queue::{Backlog, Entry, EntryState, Failure};
use crate::machine::state::Machine;
use crate::machine::transfers::RemovedEntry;
use crate::machine::usage::UsageToken;

impl Machine {
    /// Returns the redelivery policy for a message that was dispatched to the consumer `key`.
    pub(super) fn redelivery_policy(
        &self,
        key: ConsumerKey,
        at: EntryKey,
    ) -> Arc<RedeliveryPolicy> {
        self.clients
            .consumer(key)
            .expected()
            .and_then(|it| it.policy(at.queue))
            .cloned()
            .unwrap_or_default()
    }

    /// Returns whether a consumer that gives back the message `at` because of `cause` must wait for
    /// the redelivery before it receives other messages.
    pub(super) fn blocks_consumer(
        &self,
        at: EntryKey,
        policy: &RedeliveryPolicy,
        cause: &Cause,
    ) -> bool {
        let Some(queue) = self.destinations.queue(at.queue) else {
            return false;
        };
        policy.blocks_consumer(
            cause.kind,
            queue
                .backlog()
                .get(at.position)
                .is_some_and(Entry::is_grouped),
        )
    }

    /// Requeues a message without incrementing its delivery count. If `reserve_for` is set, the
    /// message is reserved for redelivery to that consumer.
    pub(super) fn requeue(&mut self, at: EntryKey, reserve_for: Option<ConsumerKey>) {
        if !self.remove_if_obsolete(at) {
            self.await_redelivery(at, reserve_for);
        }
    }

    /// Requeues a message whose delivery state has changed, and persists the new state. If
    /// `reserve_for` is set, the message is reserved for redelivery to that consumer.
    pub(super) fn requeue_changed(&mut self, at: EntryKey, reserve_for: Option<ConsumerKey>) {
        if !self.remove_if_obsolete(at) {
            self.store_delivery_state(at);
            self.await_redelivery(at, reserve_for);
        }
    }

    /// Requeues a message after a failed delivery, or dead-letters it if it has exceeded its
    /// redelivery limit. If `reserve_for` is set, the requeued message is reserved for that
    /// consumer.
    pub(super) fn requeue_failed(
        &mut self,
        at: EntryKey,
        failure: &Failure<'_>,
        reserve_for: Option<ConsumerKey>,
    ) {
        let Some(entry) = self.destinations.entry_mut(at) else {
            return;
        };
        let is_exhausted = entry.record_failure(failure, reserve_for.is_some(), self.context.now());
        let is_paged_out = entry.is_paged_out();
        if is_paged_out {
            // Store the failure count now. Dead-lettering has to wait for the body to be paged in,
            // and the count must survive a crash during that wait.
            self.store_delivery_state(at);
        }
        if is_exhausted {
            self.dead_letter(at, &failure.policy.attribute(failure.cause));
        } else if is_paged_out {
            self.requeue(at, reserve_for);
        } else {
            self.requeue_changed(at, reserve_for);
        }
    }

    /// Requeues the messages that a consumer prefetched but never passed to the application. A
    /// message that was being redelivered to this consumer stays reserved for the consumer.
    pub(super) fn recall_prefetched(&mut self, key: ConsumerKey) {
        let mut previous_number = 0;
        while let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some((number, at)) = consumer.next_prefetched(previous_number)
        {
            previous_number = number;
            let reserve_for = consumer.recall(number).then_some(key);
            self.unmark(key, at);
            self.requeue(at, reserve_for);
        }
    }

    /// Cancels the reservations of the consumer `key` that would break the order of a message
    /// group.
    ///
    /// `leaders` are failed messages that were requeued without a reservation, so they wait in
    /// their queues. A *follower* is a reserved message that comes after a leader in the same
    /// group, such as the rest of a failed batch. A reserved message is dispatched regardless of
    /// the order of its queue, so a follower would overtake its leader. Each follower therefore
    /// returns to its queue too.
    pub(super) fn unreserve_followers(&mut self, key: ConsumerKey, leaders: &[EntryKey]) {
        let Some(consumer) = self.clients.consumer(key).expected() else {
            return;
        };
        if leaders.is_empty() || consumer.first_reserved().is_none() {
            return;
        }

        let group_of = |at: EntryKey| Some((at.queue, self.destinations.entry(at)?.group()));
        let mut first_positions = BTreeMap::new();
        for leader in leaders {
            if let Some(group) = group_of(*leader) {
                let first = first_positions.entry(group).or_insert(leader.position);
                *first = leader.position.min(*first);
            }
        }

        let is_follower = |at: &EntryKey| {
            group_of(*at)
                .and_then(|group| first_positions.get(&group))
                .is_some_and(|first| *first < at.position)
        };
        let followers: Vec<_> = consumer.reserved().filter(is_follower).collect();
        for at in followers {
            self.cancel_reservation(at, Some(key));
            if let Some(queue) = self.destinations.queue_mut(at.queue).expected() {
                queue
                    .backlog_mut()
                    .make_available(at.position, self.context.now());
                self.context.schedule_queue(queue);
            }
        }
    }

    /// Removes a message if it has expired, a newer value has replaced it, or its subscription is
    /// closed. Returns `true` if the message is gone, whether or not this call removed it.
    fn remove_if_obsolete(&mut self, at: EntryKey) -> bool {
        let Some(queue) = self.destinations.queue(at.queue) else {
            return true;
        };
        let Some(entry) = queue.backlog().get(at.position).expected() else {
            return true;
        };
        if entry.message().is_expired(self.context.wall()) {
            self.expire(at);
        } else if queue.is_closed() {
            self.discard(at, DiscardReason::SubscriberClosed);
        } else if queue.backlog().is_superseded(at.position) {
            self.discard(at, DiscardReason::Superseded);
        } else {
            return false;
        }
        true
    }

    /// Starts the timers of a requeued message. Then reserves the message for the consumer
    /// `reserve_for`, or makes it available in its queue if there is no such consumer.
    fn await_redelivery(&mut self, at: EntryKey, reserve_for: Option<ConsumerKey>) {
        let Some(queue) = self.destinations.queue_mut(at.queue).expected() else {
            return;
        };
        let Some(entry) = queue.backlog().get(at.position).expected() else {
            return;
        };
        entry.start_timers(at, &mut self.timers, self.context.now());
        self.pager.mark_idle(at);
        if let Some(consumer) =
            reserve_for.and_then(|key| self.clients.consumer_mut(key).expected())
        {
            consumer.reserve(at, queue.backlog_mut());
        } else if queue
            .backlog_mut()
            .make_available(at.position, self.context.now())
            || queue.backlog().needs_rescan()
        {
            self.context.schedule_queue(queue);
        }
    }

    /// Reserves a queue's delayed retries for the listener that now receives all of the queue's
    /// messages.
    ///
    /// An earlier consumer may have left these retries behind at a restart, a pause or a failover.
    /// The listener has to wait for them, or it would receive later messages first. This applies
    /// only to a listener whose policy keeps ungrouped messages in order.
    pub(super) fn hand_over_retries(&mut self, queue_key: QueueKey) {
        let Some(queue) = self.destinations.queue_mut(queue_key) else {
            return;
        };
        let Some(key) = queue.dispatcher().sole_consumer() else {
            return;
        };
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };
        let Some(policy) = consumer.policy(queue_key) else {
            return;
        };
        if consumer.is_closed() || !policy.orders_ungrouped() {
            return;
        }

        let mut positions = Vec::new();
        for (position, entry) in queue.backlog().unreserved_delays() {
            let is_selected = match entry.body() {
                Some(body) => entry.matches(consumer.selector(), body),
                // The body is paged out, so a selector cannot be checked against it.
                None => consumer.selector().is_none(),
            };
            if is_selected && entry.would_block(policy) {
                positions.push(position);
            }
        }

        for position in positions {
            consumer.reserve(queue_key.at(position), queue.backlog_mut());
        }
        self.schedule_consumer(key);
    }

    /// Reserves for the new consumer `key` the delayed messages that a closed consumer was waiting
    /// for. Does so only if `key` is the queue's only consumer.
    ///
    /// A client that opens a consumer for each transaction would otherwise receive the later
    /// messages first.
    pub(super) fn inherit_delays(&mut self, key: ConsumerKey, destination: &Destination) {
        let Some(Target::Queue(queue_key)) = self.destinations.find(destination) else {
            return;
        };
        let Some(queue) = self.destinations.queue_mut(queue_key).expected() else {
            return;
        };

        let positions = queue.backlog_mut().take_abandoned();
        if positions.is_empty() || queue.dispatcher().consumers().any(|other| other != key) {
            return;
        }
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };

        let blocks_on_failure = consumer
            .policy(queue_key)
            .is_some_and(|it| it.blocks_consumer(CauseKind::Failure, false));
        // A selector cannot be checked against a body that is paged out.
        if consumer.selector().is_some() || !blocks_on_failure {
            return;
        }

        // This consumer may close before the delay ends too.
        consumer.ends_delays_on_close = true;
        for position in positions {
            consumer.reserve(queue_key.at(position), queue.backlog_mut());
        }
    }

    /// Handles the timer that ends the delay of the message `at`.
    pub(super) fn on_redelivery_due(&mut self, at: EntryKey) {
        self.context.budget().charge(TIMER_COST);
        // If the entry is a scheduled message, the scheduler takes over.
        if self.scheduler().wake(at, EntryState::Delayed) {
            return;
        }
        // A timer can be handled late. In the meantime, the message may have been redelivered and
        // delayed again.
        if self
            .destinations
            .entry(at)
            .is_some_and(|entry| !entry.is_due(self.context.now()))
        {
            return;
        }
        let Some(backlog) = self.destinations.backlog_mut(at.queue) else {
            return;
        };

        if let Some(consumer) = backlog.reserved_for(at.position) {
            self.schedule_consumer(consumer);
        } else if backlog
            .get(at.position)
            .is_some_and(|entry| entry.state() == EntryState::Delayed)
        {
            backlog.make_available(at.position, self.context.now());
            self.schedule_queue(at.queue);
        }
    }

    /// Persists the delivery state of a message, if the message is stored.
    ///
    /// One input, such as a rollback, can change very many states. The states beyond a limit become
    /// *late* states, which [`Self::write_late_states`] writes in batches so that other clients'
    /// writes are not held up.
    pub(super) fn store_delivery_state(&mut self, at: EntryKey) {
        let Some((stored, state)) = self.delivery_state_of(at) else {
            return;
        };
        // A hold marks a message as parked or superseded. A state with a hold is never deferred,
        // because a restart would deliver the message if the hold was not stored.
        if state.hold.is_some()
            || !self
                .late_states
                .defer(at, self.context.limits().delivery_states)
        {
            self.writes
                .push(StoreOperation::DeliveryState { stored, state });
        }
    }

    /// Writes the next batch of late delivery states. If the current round has no state left to
    /// write, answers the requests that were waiting for the round instead.
    pub(super) fn write_late_states(&mut self) {
        let mark_before = self.writes.mark();
        while let Some(at) = self.late_states.pop() {
            // A missing entry was removed in the meantime, for example because it was consumed. It
            // cannot merely be on disk, because an entry with a delivery state is never unloaded.
            if self.destinations.entry(at).is_none() {
                continue;
            }
            let Some((stored, state)) = self.delivery_state_of(at) else {
                continue;
            };
            self.writes
                .push(StoreOperation::DeliveryState { stored, state });
            if self.writes.is_last_full() {
                break;
            }
        }
        if self.writes.mark() != mark_before {
            self.late_states.set_writing(true);
            return self.writes.on_complete(OnStored::LateStates);
        }

        for request in self.late_states.end_round() {
            if let Some(result) = self.writes.count_down(request, None) {
                self.confirm(request, result.map(|()| Confirmation::Done));
            }
        }
    }

    /// Returns the stored id of a message and the delivery state to persist for it, or `None` if
    /// the message is not stored.
    fn delivery_state_of(&self, at: EntryKey) -> Option<(StoredId, DeliveryState)> {
        let queue = self.destinations.queue(at.queue).expected()?;
        let entry = queue.stored_entry(at.position)?;
        let mut state = entry.delivery_state(self.context.moment());
        if queue.backlog().is_superseded(at.position) {
            state.hold = Some(Hold::Superseded);
        }
        Some((entry.message().id(), state))
    }

    /// Cancels the pending redelivery of a message to the consumer `reserved_for`. This can unblock
    /// the consumer, which receives no new messages while a redelivery is pending.
    pub(super) fn cancel_reservation(&mut self, at: EntryKey, reserved_for: Option<ConsumerKey>) {
        let Some(key) = reserved_for else { return };
        let Some(consumer) = self.clients.consumer_mut(key).expected() else {
            return;
        };
        consumer.unreserve(at);
        self.schedule_consumer(key);
    }

    /// Removes a message from its queue, from the store and from memory.
    pub(super) fn delete(&mut self, at: EntryKey, reason: RemoveReason) {
        let Some(removed) = self.remove_entry(at, reason) else {
            return;
        };
        if let Some(operation) = removed.store_operation() {
            self.writes.push(operation);
        }
        removed.entry.release(&mut self.cache);
    }

    /// Removes a message from its queue, but not from the store or the cache. The caller must
    /// either release the returned entry's memory or put the entry back in the queue.
    #[inline]
    pub(super) fn remove_entry(
        &mut self,
        at: EntryKey,
        reason: RemoveReason,
    ) -> Option<RemovedEntry> {
        let queue = self.destinations.queue_mut(at.queue)?;
        let reserved_for = queue.backlog().reserved_for(at.position);
        let entry = queue.remove(at.position, reason).expected()?;
        let is_stored = queue.stores(entry.message());
        entry.cancel_timers(at, &mut self.timers, self.context.now());
        if entry.is_paged_out() {
            // Later messages may have been waiting for this one to be paged in.
            self.pager.cancel_for_queue(entry.message().id());
            self.context.schedule_queue(queue);
        } else if queue.backlog().needs_rescan() {
            self.context.schedule_queue(queue);
        }

        self.cancel_reservation(at, reserved_for);
        Some(RemovedEntry {
            at,
            entry,
            reason,
            is_stored,
            cause: None,
            reserved_for,
            _usage: UsageToken::default(),
        })
    }

    /// Frees the entries that a discarded backlog has in memory. The paged-out part of the backlog
    /// needs no work here.
    pub(super) fn free_backlog(&mut self, key: QueueKey, mut backlog: Backlog) {
        backlog.pages().cancel_timer(key, &mut self.timers);
        while let Some((position, entry)) = backlog.pop() {
            entry.cancel_timers(key.at(position), &mut self.timers, self.context.now());
            entry.release(&mut self.cache);
        }
    }

    /// Deletes a message, and reports it as discarded for `reason`.
    pub(super) fn discard(&mut self, at: EntryKey, reason: DiscardReason) {
        self.report_discards_from(at.queue, reason, 1);
        let removal = match reason {
            DiscardReason::Expired => RemoveReason::Expired,
            DiscardReason::Purged => RemoveReason::Purged,
            _ => RemoveReason::Discarded,
        };
        self.delete(at, removal);
    }

    /// Clears the stored "dispatched" bit of a message that never reached the application, so that
    /// crash recovery does not flag the message as redelivered.
    ///
    /// Does nothing if the message is already flagged as redelivered. That flag may not be on disk
    /// yet, so recovery may need the bit to restore it.
    pub(super) fn unmark(&mut self, consumer: ConsumerKey, at: EntryKey) {
        if let Some(queue) = self.destinations.queue(at.queue)
            && let Some(entry) = queue.stored_entry(at.position)
            && entry.delivery_count() == 1
        {
            self.marks.set(entry.message().id(), false);
            self.marks.hold(consumer);
        }
    }
}
