//! Paging of message bodies between memory and the store.
//!
//! - Bodies are paged out when memory usage exceeds half of the limit, when too many bodies are in
//!   memory, or when a send would otherwise block.
//! - Uncommitted messages are paged out first, so a transaction can be larger than memory. Idle
//!   messages are paged out next, newest first. Uncommitted topic messages follow only if a send
//!   would block.
//! - Bodies are paged in for dispatch and for dead-lettering. While the first message in a queue is
//!   being paged in, only higher-priority messages can be dispatched.
//! - A message that cannot be read from the store is quarantined and skipped.

use corriere_core::internal::MessageInternals;

use crate::machine::admission::Limit;
use crate::machine::budget::MAX_ATOMIC_COST;
use crate::machine::cache::{RoutedMessage, SpillState};
use crate::machine::ids::{ConsumerKey, EntryKey, Target, TransactionKey};
use crate::machine::queue::Entry;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::policy::FullPolicy;

impl Machine {
    /// Pages out messages until memory usage is at most half of the limit. Returns `true` if memory
    /// was freed and blocked sends should be retried.
    pub(super) fn page_out_excess(&mut self) -> bool {
        if !self.pager.is_enabled() {
            return false;
        }
        let used_before = self.cache.used();
        while let Some(at) = self.pager.pop_newly_idle() {
            self.add_candidate(at);
        }
        while self.cache.exceeds_paging_threshold() && self.page_out_one() {}
        let needed = self.admission.shortage().bytes_needed;
        if let Some(size) = needed {
            self.page_out_for(size);
        }
        for key in self.transactions_at_destination_limit() {
            while self.bind_next(&key) {}
            while self.transactions.page_out_one(&mut self.cache) {}
        }
        self.spill_excess(needed);
        self.cache.used() < used_before && !self.admission.memory_waiters().is_empty()
    }

    /// Marks a message whose body is in memory but not in use as a candidate for paging out. If the
    /// destination is using more than half of its own memory limit, pages the message out
    /// immediately.
    fn add_candidate(&mut self, at: EntryKey) {
        let Some(queue) = self.destinations.queue(at.queue) else {
            return;
        };
        let Some(entry) = queue
            .backlog()
            .get(at.position)
            .filter(|it| it.has_idle_body())
        else {
            return;
        };

        let limits = &queue.policy().limits;
        let is_urgent = limits
            .memory_limit
            .is_some_and(|it| self.cache.used_by(queue.target()) > it / 2);
        let is_idle = |at: &EntryKey| {
            self.destinations
                .entry(*at)
                .is_some_and(Entry::has_idle_body)
        };
        if !queue.stores(entry.message()) && entry.message().spill_state() != SpillState::Written {
            if let Some(spills) = self.pager.spills_mut() {
                // The other policies act on the destination's own limit instead of spilling to stay
                // below it.
                let is_urgent = is_urgent && limits.full_policy == FullPolicy::Block;
                let candidates = if is_urgent {
                    &mut spills.urgent
                } else {
                    &mut spills.candidates
                };
                candidates.push(at, is_idle);
            }
        } else if !is_urgent {
            self.pager.candidates().push(at, is_idle);
        } else {
            self.page_out(at);
        }
    }

    /// Records that the consumer's deliveries up to delivery number `number` have been written to
    /// the network. Their bodies can now be paged out.
    pub(super) fn mark_written(&mut self, key: ConsumerKey, number: u64) {
        let Some(consumer) = self.clients.consumer_mut(key) else {
            return;
        };
        consumer.mark_written(number);
        self.release_delivered(key, number);
        self.schedule_consumer(key);
    }

    /// Allows the bodies of the consumer's deliveries up to `number` to be paged out, so that a
    /// client can leave more messages unacknowledged than fit in memory.
    pub(super) fn release_delivered(&mut self, key: ConsumerKey, number: u64) {
        if !self.pager.is_enabled() {
            return;
        }
        let Some(consumer) = self.clients.consumer_mut(key) else {
            return;
        };
        consumer.release_bodies(number, |at| {
            if let Some(entry) = self.destinations.entry_mut(at) {
                entry.release_body();
                self.pager.mark_idle(at);
            }
        });
    }

    /// Allows the bodies of all dispatched messages to be paged out. This is a last resort, because
    /// a body in a prefetch buffer still uses memory, which then no longer slows the producers.
    ///
    /// The bodies leave memory after the next dispatch pass. Paging out earlier would also evict
    /// the messages that were just loaded for that pass, and they would be loaded again without
    /// end.
    pub(super) fn release_prefetched(&mut self) {
        if !self.pager.is_enabled() {
            return;
        }
        // While memory is full, this runs for each blocked send in each step, so it must not visit
        // every consumer.
        for key in self.clients.take_with_new_bodies() {
            self.pager.count_prefetch_release();
            self.release_delivered(key, u64::MAX);
        }
    }

    /// Pages out messages until `size` more bytes fit in memory or nothing more can be paged out.
    pub(super) fn page_out_for(&mut self, size: u64) {
        while !self.cache.fits(size) && self.pager.is_enabled() {
            if !self.page_out_one() {
                let Some(key) = self.transactions.next_bindable() else {
                    return;
                };
                self.bind_next(&key);
            }
        }
    }

    /// Prepares the next send of a transaction to leave memory. Returns `false` if there is none,
    /// or if it must wait.
    pub(super) fn bind_next(&mut self, key: &TransactionKey) -> bool {
        if !self.charge_binding(key) {
            self.transactions.defer_binding(key);
            return false;
        }
        self.transactions
            .bind_next(key, &self.destinations, &self.retained, &mut self.cache)
    }

    /// Charges the cost of choosing the subscribers of a transaction's next send. Returns `false`
    /// if the send must stay in memory instead.
    fn charge_binding(&mut self, key: &TransactionKey) -> bool {
        let next = self
            .transactions
            .get(key)
            .and_then(|it| it.sends().next_unbound());
        let Some(RoutedMessage {
            target: Target::Topic(topic),
            message,
            ..
        }) = next
        else {
            return true;
        };

        // The review of blocked sends runs first and may spend the budget, so each turn of the task
        // binds one send anyway.
        let has_had_turn = self.context.budget().is_spent() && self.tasks.contains(Task::Bind);
        // A bound message goes straight to its subscribers, so it would overtake the unfinished
        // publications.
        if has_had_turn || self.publications.is_pending(*topic) {
            self.tasks.push(Task::Bind);
            return false;
        }

        let cost = self
            .destinations
            .non_durable_cost(*topic, message.body().map_or(0, |it| it.header_size()));
        if cost > MAX_ATOMIC_COST {
            return false;
        }

        self.context.budget().charge(cost);
        if self.context.budget().is_spent() {
            self.tasks.push(Task::Bind);
        }
        true
    }

    /// Returns the transactions that wait for the memory limit of a destination, which their own
    /// earlier sends may be using.
    pub(super) fn transactions_at_destination_limit(&mut self) -> Vec<TransactionKey> {
        let shortage = self.admission.shortage();
        if shortage.sends.is_empty() {
            return Vec::new();
        }
        let sends = shortage
            .sends
            .iter()
            .filter(|(_, limit)| matches!(limit, Limit::DestinationMemory(_)));
        let numbers: Vec<u64> = sends.map(|(number, _)| *number).collect();
        let waiters = self.admission.memory_waiters();
        numbers
            .into_iter()
            .filter_map(|number| waiters.get(number)?.0.transaction())
            .collect()
    }

    fn page_out_one(&mut self) -> bool {
        if self.transactions.page_out_one(&mut self.cache) {
            return true;
        }
        while let Some(at) = self.pager.candidates().pop() {
            if self.page_out(at) {
                return true;
            }
        }
        false
    }

    /// Pages out a queued message. Returns `false` if it has been dispatched, removed or paged out
    /// already.
    pub(super) fn page_out(&mut self, at: EntryKey) -> bool {
        let backlog = self.destinations.backlog_mut(at.queue);
        let is_paged_out =
            backlog.is_some_and(|backlog| backlog.page_out(at.position, &mut self.cache));
        if is_paged_out {
            self.pager.mark_unloadable(at);
        }
        is_paged_out
    }
}
