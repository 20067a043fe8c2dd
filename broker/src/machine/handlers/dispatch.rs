//! Dispatches queued messages to consumers.
//!
//! Command handlers do not dispatch directly. They add the affected queues and consumers to a work
//! list. The list is processed after the handlers return, so the dispatcher never sees a partly
//! applied operation.
//!
//! Expiry timers fire at the start of each state machine step, but a mass expiry takes several
//! steps. The dispatcher therefore checks the expiration of each message.

use corriere_core::dead_letter;
use corriere_core::provider::{Cause, Confirmation, ProviderError};

use crate::machine::admission::Limit;
use crate::machine::budget::{COPY_COST, MESSAGE_COST};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, EntryKey, QueueKey, Target};
use crate::machine::queue::{Overflow, Queue};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;

/// Why a run of dispatches from one queue has ended.
enum RunEnd {
    /// No consumer can take a message now.
    Idle,
    OutOfBudget,
    /// This consumer can take no more messages.
    Saturated(ConsumerKey),
    Expired(EntryKey),
    /// This message was already past its redelivery limit, which this consumer has set, when it was
    /// recovered.
    Exhausted(EntryKey, ConsumerKey),
    /// This message was published to a topic that the subscription has left. The handler of this
    /// consumer might misread it.
    FormerTopic(EntryKey, ConsumerKey),
}

impl Machine {
    /// Admits blocked sends, dispatches messages and pages out idle messages, until no work
    /// remains.
    ///
    /// Blocked sends are admitted before queues are dispatched, because a blocked message may have
    /// a higher priority than the queued messages.
    pub(super) fn run_until_idle(&mut self) {
        loop {
            while let Some(key) = self.context.pop_due_consumer() {
                if self.clients.is_browser(key) {
                    self.poll_browser(key);
                } else {
                    self.dispatch_reserved(key);
                }
            }
            self.admission.memory_refusals.forget_if_room(&self.cache);
            if self.admission.has_blocked_sends() {
                self.admit_blocked_sends();
            }
            if self.destinations.has_new_queues() {
                self.bind_new_queues();
            }
            if self.context.has_due_consumers() {
                continue;
            }
            if let Some(key) = self.context.pop_due_queue() {
                self.dispatch_queue(key);
            } else if let Some(key) = self.context.pop_due_turn() {
                self.give_turn(key);
            } else if !self.page_out_excess() && !self.apply_full_policies() && !self.announce() {
                return;
            }
        }
    }

    pub(super) fn dispatch_queue(&mut self, key: QueueKey) {
        // A queue must not drop messages that its consumers have credit for.
        if self.dispatch_ready(key) {
            self.trim(key);
        }
    }

    /// Schedules the next of the queues that wait for the consumer `key`. The following queue gets
    /// its turn only if this queue leaves some of the consumer's credit unused.
    fn give_turn(&mut self, key: ConsumerKey) {
        let Some(consumer) = self.clients.consumer_mut(key) else {
            return;
        };
        if let Some(queue) = consumer.serve_waiting(&mut self.destinations) {
            self.context.budget().charge(COPY_COST);
            self.context.schedule_queue(queue);
        }
        if !consumer.can_serve_waiting() {
            return;
        }
        if self.context.budget().is_spent() {
            self.tasks.push(Task::Serve(key));
        } else {
            self.context.schedule_turn(key);
        }
    }

    /// Dispatches a queue's ready messages to its consumers. A consumer stops receiving when it
    /// runs out of credit or when its next message must first be loaded from the store. Returns
    /// `false` if the step's budget ran out first.
    fn dispatch_ready(&mut self, queue_key: QueueKey) -> bool {
        let Some(queue) = self.destinations.queue_mut(queue_key) else {
            return true;
        };
        queue.dispatcher_mut().clear_scheduled();
        let job_target = queue.policy().job_target.clone();
        if queue.backlog().has_last_values() && !self.discard_superseded(queue_key) {
            return true;
        }

        if let Some(target) = job_target {
            if target.is_temporary() && self.destinations.find(&target).is_none() {
                self.delete_orphaned_jobs(queue_key);
            } else {
                self.fire_due_jobs(queue_key, &target);
            }
            return true;
        }

        let is_complete = loop {
            match self.dispatch_run(queue_key).expected() {
                None | Some(RunEnd::Idle) => break true,
                Some(RunEnd::OutOfBudget) => break false,
                Some(RunEnd::Saturated(key)) => _ = self.sync_dispatcher(key),
                Some(RunEnd::Expired(_)) if self.destinations.is_being_replaced(queue_key) => {
                    break true;
                }
                Some(RunEnd::Expired(at)) => self.on_expiry(at),
                Some(RunEnd::Exhausted(at, key)) => {
                    let cause = Cause::failure(
                        "the consumer's process terminated while handling the message",
                    );
                    self.dead_letter(at, &self.redelivery_policy(key, at).attribute(&cause));
                }
                Some(RunEnd::FormerTopic(..)) if self.destinations.is_being_replaced(queue_key) => {
                    break true;
                }
                Some(RunEnd::FormerTopic(at, key)) => self.dead_letter_of_former_topic(at, key),
            }
        };
        let Some(queue) = self.destinations.queue_mut(queue_key).expected() else {
            return true;
        };

        if queue.dispatcher_mut().end_pass() || !is_complete {
            self.tasks.push(Task::Dispatch(queue_key));
        }
        let unwanted = queue.dispatcher_mut().take_unwanted();
        let needs_read_ahead = queue
            .backlog()
            .needs_read_ahead(self.context.limits().loads);
        if unwanted.is_empty() && !needs_read_ahead && !queue.dispatcher().has_stalled() {
            return is_complete;
        }

        // Paging normally keeps the oldest messages in memory. Unwanted ones must not crowd out
        // newer matches.
        if self.pager.is_enabled() && queue.is_persistent() {
            for position in unwanted {
                if self.cache.used() > self.cache.limit() / 4 {
                    self.page_out(queue_key.at(position));
                }
            }
        }
        self.read_ahead(queue_key);
        self.report_slow_consumers(queue_key);
        is_complete
    }

    /// Dispatches a queue's messages until something else has to be done. Returns `None` if the
    /// state is inconsistent.
    fn dispatch_run(&mut self, queue_key: QueueKey) -> Option<RunEnd> {
        let queue = self.destinations.queue_mut(queue_key)?;
        let (max_skips, now) = (self.context.limits().skips, self.context.wall());
        loop {
            if self.context.budget().is_spent() && queue.backlog().has_available() {
                return Some(RunEnd::OutOfBudget);
            }
            let Some((position, key)) = queue.select(max_skips, self.context.budget()) else {
                return Some(RunEnd::Idle);
            };
            self.context.budget().charge(MESSAGE_COST);
            let consumer = self.clients.consumer_mut(key)?;
            if !consumer.has_demand() {
                consumer.keep_waiting(queue);
                continue;
            }
            let entry = queue.backlog().get(position)?;
            if entry.awaits_expiry(now) {
                return Some(RunEnd::Expired(queue_key.at(position)));
            }
            if queue.former_topic_of(entry).is_some() {
                return Some(RunEnd::FormerTopic(queue_key.at(position), key));
            }
            if entry.is_recovered()
                && consumer
                    .policy(queue_key)?
                    .is_exhausted(entry.failed_deliveries())
            {
                return Some(RunEnd::Exhausted(queue_key.at(position), key));
            }
            let dispatch = consumer.dispatch(queue, position, &mut self.marks)?;
            let wants_more = consumer.wants_new_messages();
            if consumer.is_connection_full() {
                self.tasks.push(Task::Evict(key.0));
            }
            if !consumer.has_new_bodies {
                self.clients.note_new_bodies(key);
            }
            self.clients.push_delivery(key.0, dispatch);
            if !wants_more {
                return Some(RunEnd::Saturated(key));
            }
        }
    }

    #[cold]
    fn dead_letter_of_former_topic(&mut self, at: EntryKey, key: ConsumerKey) {
        self.context.budget().charge(COPY_COST);
        let cause = self.destinations.queue(at.queue).and_then(|queue| {
            let former = queue.former_topic_of(queue.backlog().get(at.position)?)?;
            Some(dead_letter::of_former_topic(former, queue.destination()).1)
        });
        if let Some(cause) = cause.expected() {
            self.dead_letter(at, &self.redelivery_policy(key, at).attribute(&cause));
        }
    }

    /// Dispatches a consumer's pending redeliveries in order. Stops at the first delayed, paged-out
    /// or expired message. The timer of an expired message removes it and schedules the consumer
    /// again.
    fn dispatch_reserved(&mut self, key: ConsumerKey) {
        let mut has_dispatched = false;
        while let Some(consumer) = self.clients.consumer_mut(key)
            && consumer.can_receive()
            && let Some(EntryKey { queue, position }) = consumer.first_reserved()
            && let Some(queue) = self.destinations.queue_mut(queue).expected()
            && (!queue.is_paused()
                || consumer.destination().is_wildcard()
                || consumer.destination().is_composite())
            && let Some(entry) = queue.backlog().get(position).expected()
            && entry.is_due(self.context.now())
            && !entry.awaits_expiry(self.context.wall())
        {
            if has_dispatched && self.context.budget().is_spent() {
                self.tasks.push(Task::Serve(key));
                break;
            }
            self.context.budget().charge(MESSAGE_COST);
            has_dispatched = true;
            if queue.is_paused() {
                // The reservation would keep the consumer from its other queues for the whole
                // pause.
                consumer.unreserve(queue.key().at(position));
                queue
                    .backlog_mut()
                    .make_available(position, self.context.now());
                continue;
            }
            if queue.former_topic_of(entry).is_some() {
                // The next run of the queue dead-letters the message.
                consumer.unreserve(queue.key().at(position));
                queue
                    .backlog_mut()
                    .make_available(position, self.context.now());
                self.context.schedule_queue(queue);
                continue;
            }
            if entry.is_paged_out() {
                // Each consumer loads one reserved message at a time, so the read-ahead limits do
                // not apply.
                if let Some(id) = queue.backlog_mut().begin_load(position) {
                    self.pager.load_for_queue(id, queue.key().at(position));
                }
                break;
            }
            let Some(dispatch) = consumer
                .dispatch(queue, position, &mut self.marks)
                .expected()
            else {
                break;
            };
            self.clients.note_new_bodies(key);
            self.clients.push_delivery(key.0, dispatch);
        }
        self.sync_dispatcher(key);
    }

    /// Frees the records of dispatched messages (see `dispatch_marks`) that crash recovery no
    /// longer needs, because those messages have been acknowledged.
    ///
    /// Call this after submitting the current step's store batches, so that a record is not
    /// overwritten before the acks are stored.
    pub(super) fn sweep_marks(&mut self) {
        if !self.late_states.has_waiting() {
            self.marks
                .sweep(&self.clients, self.writes.last_submitted());
        }
        self.marks
            .reclaim(|batch| self.writes.is_complete_through(batch));
    }

    fn report_slow_consumers(&mut self, queue: QueueKey) {
        let Some(queue) = self.destinations.queue_mut(queue).expected() else {
            return;
        };
        for key in queue.dispatcher_mut().take_stalled() {
            if let Some(consumer) = self.clients.consumer_mut(key).expected()
                && let Some(event) = consumer.report_if_slow(queue, self.context.now())
            {
                self.context.effects().slow_consumers.push((key.0, event));
            }
        }
    }

    pub(super) fn grant_credit(
        &mut self,
        key: ConsumerKey,
        credit: u32,
    ) -> Result<(), ProviderError> {
        self.clients.grant_credit(key, credit)?;
        if self.clients.is_browser(key) {
            self.poll_browser(key);
        } else {
            self.schedule_consumer(key);
        }
        Ok(())
    }

    /// Sends the deferred replies to requests that subscribe, change the prefetch or drain credit.
    /// A reply is sent only after the available messages have been dispatched to the requesting
    /// consumer.
    pub(super) fn confirm_dispatched(&mut self) {
        let queue = |key| self.destinations.queue(key);
        let is_filling = |queue: &Queue| {
            queue.durable_name().is_none()
                && matches!(queue.target(), Target::Topic(topic) if self.publications.is_pending(topic))
        };
        let (max_skips, now) = (self.context.limits().skips, self.context.moment());
        for (key, requests) in self
            .clients
            .take_dispatched(queue, is_filling, max_skips, now)
        {
            self.sync_dispatcher(key);
            for request in requests {
                self.confirm(request, Ok(Confirmation::Done));
            }
        }
    }

    /// Drops messages from a queue that exceeds its length limit, if the queue's policy allows
    /// dropping. This runs after dispatch, so that a burst of messages fills the consumers'
    /// prefetch buffers before any message is dropped.
    fn trim(&mut self, key: QueueKey) {
        while self.destinations.has_policies()
            && let Some(queue) = self.destinations.queue(key)
            && let Some(overflow) = queue.overflow()
        {
            let reason = |machine: &Self| match overflow {
                Overflow::Length(limit) => machine.describe_limit(Limit::DestinationLength(limit)),
                Overflow::Pending(limit) => {
                    format!("the policy's `pending_limit` is exceeded ({limit} messages)")
                }
            };
            if matches!(overflow, Overflow::Pending(_))
                && queue.policy().limits.disconnect_slow_subscribers
            {
                let topic = queue.destination().clone();
                return self.close_slow_subscriber(key, &topic, &reason(self));
            }
            let Some(position) = queue.backlog().first_ready() else {
                return;
            };
            if self.destinations.is_being_replaced(key) {
                return;
            }
            if queue.backlog().get(position).is_none() {
                // The queue is trimmed again when the page has been scanned.
                return self.scan_page(key.at(position), None);
            }
            self.evict(key.at(position), reason);
        }
    }
}
