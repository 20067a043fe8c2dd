//! Drops the oldest messages of a destination whose policy is [`FullPolicy::DropOldest`].

use std::collections::VecDeque;

use corriere_core::DiscardReason;

use crate::machine::accounts::Ticket;
use crate::machine::admission::{Demand, Limit};
use crate::machine::cache::{HEADER_BYTES, ReleasePlan};
use crate::machine::ids::EntryKey;
use crate::machine::state::Machine;
use crate::machine::warnings::WarningKind;
use crate::policy::FullPolicy;

impl Machine {
    /// Drops messages to free memory for a send, if the full policy is `DropOldest`. Returns its
    /// ticket if enough memory was freed.
    ///
    /// The caller must then accept the send at once, so that other blocked sends do not take that
    /// memory.
    pub(super) fn evict_for(&mut self, demand: &Demand, limit: Limit) -> Option<Ticket> {
        let (deciding, used_before) = (self.deciding_demand(demand), self.cache.used());
        if !self.evict_from_recipient(&deciding, limit) {
            return None;
        }
        let mut others = self.split_demand(demand);
        others.retain(|it| it.destination != deciding.destination);
        let needed = demand.size + HEADER_BYTES * others.len() as u64;
        for part in others {
            let target = self.destinations.find(&part.destination);
            if let Some(limit) =
                target.and_then(|target| self.reached_destination_limit(&part, target))
            {
                if !self.evict_from_recipient(&part, limit) {
                    return None;
                }
            } else if limit == Limit::BrokerMemory
                && !self.cache.fits(needed)
                && self.cache.used() + needed > used_before
            {
                // A shared body stays in memory until its last recipient drops it.
                self.evict_from_recipient(&part, limit);
            }
        }

        // Freeing as much as the message needs is enough, even if the limit is still exceeded.
        match self.admit(demand, false) {
            Ok(ticket) => Some(ticket),
            Err(_) => Some(Ticket {
                store_payer: self.store_payer(demand),
                ..Ticket::default()
            }),
        }
    }

    fn evict_from_recipient(&mut self, demand: &Demand, limit: Limit) -> bool {
        if self.due_policy(demand, limit) != Some(FullPolicy::DropOldest)
            || demand.size > self.cache.shared_limit()
        {
            return false;
        }
        self.page_out_for(demand.size);
        let Some(victims) = self.choose_victims(demand) else {
            return false;
        };
        for at in victims {
            self.evict(at, |machine| machine.describe_limit(limit));
        }
        true
    }

    /// Chooses the oldest messages to drop to free memory for a new message. Returns `None` if
    /// dropping messages cannot free enough.
    ///
    /// It is always enough to free as many bytes as the new message needs, even if memory usage
    /// remains over the limit.
    fn choose_victims(&self, demand: &Demand) -> Option<Vec<EntryKey>> {
        let target = self.destinations.find(&demand.destination)?;
        let own_limit = self
            .destinations
            .limits(&demand.destination, Some(target))
            .memory_limit;
        let held = self.cache.used_by(target);
        let has_room = self.fits_overdraft(demand, Some(target))
            || self.memory_share_for(demand, held).is_some();
        let fits_after = |freed: u64| {
            own_limit.is_none_or(|limit| held.saturating_sub(freed) < limit)
                && (has_room
                    || self.cache.fits(demand.size - freed)
                    || (freed == held && self.memory_share_for(demand, 0).is_some()))
        };
        let queues = self
            .destinations
            .queues_of(target)
            .filter(|it| !self.destinations.is_being_replaced(it.key()));
        let mut queues: VecDeque<_> = queues
            .map(|queue| (queue, queue.backlog().evictable()))
            .collect();
        let mut plan = ReleasePlan::default();
        while let Some((queue, mut messages)) = queues.pop_front() {
            // A message that can be paged out is never dropped for its memory.
            let next =
                messages.find(|(_, message)| !(self.pager.is_enabled() && queue.stores(message)));
            let Some((position, message)) = next else {
                continue;
            };
            plan.add(queue.key().at(position), message);
            if plan.bytes > 0 && (plan.bytes >= demand.size || fits_after(plan.bytes)) {
                return Some(plan.entries);
            }
            queues.push_back((queue, messages));
        }
        None
    }

    /// Drops a message that is waiting for dispatch, in order to enforce a limit. `reason` builds
    /// the explanation for the warning.
    pub(super) fn evict(&mut self, at: EntryKey, reason: impl FnOnce(&Self) -> String) {
        let key = at.queue;
        self.warn_queue(key, WarningKind::Eviction, |it| {
            format!("dropping the oldest messages: {}", reason(it))
        });
        self.discard(at, DiscardReason::Evicted);
        if let Some(queue) = self.destinations.queue_mut(key) {
            queue.count_eviction();
        }
        self.schedule_queue(key);
        self.admission.recheck();
    }
}
