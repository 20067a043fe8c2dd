//! Adds routed messages to their queues.

use std::sync::Arc;

use corriere_broker_store::{EnqueueReason, RemoveReason};
use corriere_core::DiscardReason;

use crate::machine::accounts::Debit;
use crate::machine::cache::{MessageRef, RoutedMessage, SpillState};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, QueueKey, Target};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

impl Machine {
    /// Enqueues a message on its queue, or on every matching subscription of its topic. `from` is
    /// the publisher's connection, used for `no_local` filtering.
    pub(super) fn enqueue_routed(
        &mut self,
        mut routed: RoutedMessage,
        reason: EnqueueReason,
        from: Option<ConnectionKey>,
    ) {
        let forwards = std::mem::take(&mut routed.forwards);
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
                let has_recipient = !routed.copies.is_empty()
                    || forwards
                        .iter()
                        .any(|it| matches!(it.target, Target::Queue(_)) || !it.copies.is_empty());
                for (queue, copy) in std::mem::take(&mut routed.copies) {
                    self.enqueue_charged(queue, copy, reason, routed.store_charge.as_ref());
                }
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

    /// Adds a message to the queue `key` and schedules dispatch. If the queue has been deleted
    /// since the message was routed, discards the message.
    pub(super) fn enqueue(&mut self, key: QueueKey, message: MessageRef, reason: EnqueueReason) {
        self.enqueue_charged(key, message, reason, None);
    }

    /// Like [`Self::enqueue`], but the queue keeps `store_charge` for as long as it stores the
    /// message.
    pub(super) fn enqueue_charged(
        &mut self,
        key: QueueKey,
        message: MessageRef,
        reason: EnqueueReason,
        store_charge: Option<&Arc<Debit>>,
    ) {
        let is_expired =
            message.is_expired(self.context.wall()) && !self.destinations.is_being_replaced(key);
        let Some(mut queue) = self.destinations.queue_mut(key) else {
            // A destination that awaits a message can be deleted only if it is temporary.
            match message
                .body()
                .and_then(|body| body.headers().destination.as_ref())
            {
                Some(to) if to.is_temporary() => {
                    self.report_discard(to, DiscardReason::TemporaryDeleted);
                }
                Some(to) => self.report_discard(to, DiscardReason::SubscriptionDeleted),
                None => {}
            }
            return self.cache.release(message);
        };

        let mut inherited_place = None;
        if queue.backlog().has_last_values() && !is_expired {
            inherited_place = self.vacate_place_for(key, &message);
            let Some(same_queue) = self.destinations.queue_mut(key).expected() else {
                return self.cache.release(message);
            };
            queue = same_queue;
        }

        let (expiration, is_paged_out) = (message.expiration(), message.body().is_none());
        let (id, spill_state) = (message.id(), message.spill_state());
        let is_shed =
            reason == EnqueueReason::Sent && queue.sheds(&message, self.cache.shedding_threshold());
        let at = key.at(queue.push(message, reason, inherited_place, self.context.now()));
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
