//! Checks sends against the memory and destination limits, and applies the [`FullPolicy`] when a limit is
//! reached.
//!
//! Broker memory is divided into a shared pool and a reserve. Most sends use the shared pool and are admitted
//! in arrival order. Some sends get extra headroom, so that one full destination cannot block all others:
//!
//! - A send to a destination with low memory usage may also use the reserve.
//! - A send from an application's message handler may exceed a limit by 50% before it blocks. The handler
//!   could otherwise deadlock, because it acknowledges its input message only after the send completes.
//! - A send to an empty destination may raise memory usage to twice the limit. This applies only if the
//!   sender is a message handler or the destination has an idle consumer. The final stage of a pipeline can
//!   thus proceed even if earlier stages have used up all other headroom.

use std::collections::VecDeque;

use corriere_core::Destination;
use corriere_core::provider::{Cause, Event};

use crate::internal::public_name;
use crate::machine::admission::{Demand, Limit};
use crate::machine::cache::{HEADER_BYTES, ReleasePlan};
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::ids::{EntryKey, QueueKey, Target};
use crate::machine::io::FlowWarning;
use crate::machine::queue::{Overflow, Queue};
use crate::machine::state::Machine;
use crate::machine::warnings::WarningKind;
use crate::policy::FullPolicy;
use crate::store::RemoveReason;

impl Machine {
    /// Chooses the one destination whose limits decide whether a send is admitted, and returns the part of
    /// `demand` that applies to it.
    ///
    /// A send to several destinations is admitted or blocked as a whole. If any of them are full, the full
    /// destination with the strictest `FullPolicy` decides. Otherwise, the destination that uses the most
    /// memory decides, and the strictest policy if they hold the same messages.
    pub(super) fn deciding_demand(&mut self, demand: &Demand) -> Demand {
        let deciding = self.split_demand(demand).into_iter().max_by_key(|part| {
            let target = self.destinations.find(&part.destination)?;
            let strictness = match self.destinations.limits(&part.destination, Some(target)).full_policy {
                FullPolicy::DropOldest => 0,
                FullPolicy::Block => 1,
                FullPolicy::Fail => 2,
            };
            Some((
                self.reached_destination_limit(part, target).map(|_| strictness),
                self.cache.used_by(target),
                strictness,
            ))
        });
        deciding.unwrap_or_else(|| demand.clone())
    }

    /// Splits the memory demand of a send that fans out into one `Demand` per recipient destination. Returns
    /// an empty list if the send does not fan out.
    fn split_demand(&self, demand: &Demand) -> Vec<Demand> {
        let to = &demand.destination;
        if to.is_physical() && self.destinations.forwards(to).is_empty() {
            return Vec::new();
        }
        self.destinations.recipients(to).map(|destination| Demand { destination, ..*demand }).collect()
    }

    /// Pages out messages to make room for a send. Returns the limit that still blocks the send, or `None` if
    /// the send fits.
    ///
    /// If `is_memory_claimed` is set, an older blocked send has priority for the shared memory, so this send
    /// can use only reserved memory.
    pub(super) fn reached_limit(&mut self, demand: &Demand, is_memory_claimed: bool) -> Option<Limit> {
        let demand = &self.deciding_demand(demand);
        let target = self.destinations.find(&demand.destination);
        if let Some(limit) = target.and_then(|target| self.reached_destination_limit(demand, target)) {
            return Some(limit);
        }
        self.page_out_for(demand.size);
        let fits = (!is_memory_claimed && self.cache.fits(demand.size)) || self.fits_reserve(demand, target);
        (!fits).then_some(Limit::BrokerMemory)
    }

    fn reached_destination_limit(&mut self, demand: &Demand, target: Target) -> Option<Limit> {
        let limits = self.destinations.limits(&demand.destination, Some(target));
        let has_headroom = demand.is_from_handler && limits.full_policy == FullPolicy::Block;
        let allowed = |limit| if has_headroom { with_headroom(limit) } else { limit };
        if let Some(limit) = limits.max_messages.filter(|_| limits.full_policy != FullPolicy::DropOldest) {
            let length =
                self.destinations.queues_of(target).map(|it| it.backlog().deliverable()).max().unwrap_or(0);
            if length + self.destinations.incoming(target) >= allowed(limit) {
                return Some(Limit::DestinationLength(limit));
            }
        }
        let limit = limits.memory_limit?;
        // The last regular send can exceed the limit by one message, which must not use up the headroom.
        let allowed = allowed(limit).saturating_add(if has_headroom { demand.size } else { 0 });
        while self.cache.used_by(target) >= allowed {
            if !self.transactions.page_out_one(&mut self.cache) {
                return Some(Limit::DestinationMemory(limit));
            }
        }
        None
    }

    fn fits_reserve(&self, demand: &Demand, target: Option<Target>) -> bool {
        let (used, limit) = (self.cache.used(), self.cache.limit());
        let held = target.map_or(0, |target| self.cache.used_by(target));
        let queues = || target.into_iter().flat_map(|target| self.destinations.queues_of(target));
        let is_empty = |queue: &Queue| queue.backlog().deliverable() == 0;
        let handler_limit =
            || if queues().all(is_empty) { limit.saturating_mul(2) } else { with_headroom(limit) };
        let has_idle_consumer = || held == 0 && queues().any(|it| is_empty(it) && it.usage().consumers() > 0);
        if self.cache.fits_reserve(held, demand.size) || (used / 2 < limit && has_idle_consumer()) {
            return true;
        }
        // Inputs that were paged in for many handlers can exceed every reserve. Their sends then proceed one at a
        // time, if the message will leave memory again.
        let to = &demand.destination;
        let is_pageable = demand.is_persistent && !to.is_topic() && !to.is_temporary();
        let will_leave_memory =
            || has_idle_consumer() || (is_pageable && (held == 0 || !self.writes.has_appends_in_flight()));
        demand.is_from_handler
            && (used + demand.size <= handler_limit() || (self.pager.is_enabled() && will_leave_memory()))
    }

    /// Applies the destination's [`FullPolicy`] to each send that is still blocked. Depending on the policy,
    /// the broker rejects the send, drops a queued message or emits a warning.
    ///
    /// Returns `true` if the caller should try again to admit the blocked sends.
    pub(super) fn apply_full_policies(&mut self) -> bool {
        let Some(shortage) = self.admission.shortage() else { return false };
        for (number, limit) in std::mem::take(&mut shortage.sends) {
            let Some((blocked, _)) = self.admission.memory_waiters().get(number).expected() else { continue };
            let whole = blocked.demand.clone();
            let demand = self.deciding_demand(&whole);
            match self.due_policy(&demand, limit) {
                None => {}
                Some(FullPolicy::Fail) => {
                    self.warn_full(&demand.destination, limit, "rejecting sends");
                    self.fail_blocked_send(number);
                    return true;
                }
                Some(FullPolicy::DropOldest) if self.evict_for(&whole, limit) => {
                    self.admission.remove(number).into_iter().for_each(|blocked| self.admit(blocked));
                    return true;
                }
                Some(_) => self.warn_full(&demand.destination, limit, "producer blocked"),
            }
        }
        false
    }

    /// Returns the policy to apply to a send that is blocked by `limit`. Returns `None` if no action is
    /// needed yet, because a pending store write is about to free memory.
    pub(super) fn due_policy(&self, demand: &Demand, limit: Limit) -> Option<FullPolicy> {
        let target = self.destinations.find(&demand.destination);
        let policy = self.destinations.limits(&demand.destination, target).full_policy;
        let is_spilling = self.pager.spills().is_some_and(|spills| !spills.writing.is_empty());
        let is_store_busy = self.pager.is_enabled() && self.writes.has_appends_in_flight();
        let is_storing = is_store_busy && target.is_some_and(|target| self.destinations.incoming(target) > 0);
        let others_use_most = target.is_none_or(|target| self.cache.used_by(target) < self.cache.used() / 2);
        let is_transient = match limit {
            Limit::BrokerMemory => is_storing || is_spilling || (is_store_busy && others_use_most),
            Limit::DestinationMemory(_) => is_storing || (is_spilling && policy == FullPolicy::Block),
            Limit::DestinationLength(_) => false,
        };
        (!is_transient).then_some(policy)
    }

    /// Drops messages to free memory for a send, if the full policy is `DropOldest`. Returns `true` if enough
    /// memory was freed.
    ///
    /// The caller must then admit the send at once, so that other blocked sends do not take that memory.
    pub(super) fn evict_for(&mut self, demand: &Demand, limit: Limit) -> bool {
        let (deciding, used_before) = (self.deciding_demand(demand), self.cache.used());
        if !self.evict_from_recipient(&deciding, limit) {
            return false;
        }
        let mut others = self.split_demand(demand);
        others.retain(|it| it.destination != deciding.destination);
        let needed = demand.size + HEADER_BYTES * others.len() as u64;
        for part in others {
            let target = self.destinations.find(&part.destination);
            if let Some(limit) = target.and_then(|target| self.reached_destination_limit(&part, target)) {
                if !self.evict_from_recipient(&part, limit) {
                    return false;
                }
            } else if limit == Limit::BrokerMemory
                && !self.cache.fits(needed)
                && self.cache.used() + needed > used_before
            {
                // A shared body stays in memory until its last recipient drops it.
                self.evict_from_recipient(&part, limit);
            }
        }
        true
    }

    fn evict_from_recipient(&mut self, demand: &Demand, limit: Limit) -> bool {
        if self.due_policy(demand, limit) != Some(FullPolicy::DropOldest)
            || demand.size > self.cache.shared_limit()
        {
            return false;
        }
        self.page_out_for(demand.size);
        let Some(victims) = self.choose_victims(demand) else { return false };
        for at in victims {
            self.evict(at, |machine| machine.describe_limit(limit));
        }
        true
    }

    /// Chooses the oldest messages to drop to free memory for a new message. Returns `None` if dropping
    /// messages cannot free enough.
    ///
    /// It is always enough to free as many bytes as the new message needs, even if memory usage remains over
    /// the limit.
    fn choose_victims(&self, demand: &Demand) -> Option<Vec<EntryKey>> {
        let target = self.destinations.find(&demand.destination)?;
        let own_limit = self.destinations.limits(&demand.destination, Some(target)).memory_limit;
        let (held, has_reserve) = (self.cache.used_by(target), self.fits_reserve(demand, Some(target)));
        let fits_after = |freed: u64| {
            own_limit.is_none_or(|limit| held.saturating_sub(freed) < limit)
                && (has_reserve
                    || self.cache.fits(demand.size - freed)
                    || (freed == held && self.cache.fits_reserve(0, demand.size)))
        };
        let queues =
            self.destinations.queues_of(target).filter(|it| !self.destinations.is_being_replaced(it.key()));
        let mut queues: VecDeque<_> = queues.map(|queue| (queue, queue.backlog().evictable())).collect();
        let mut plan = ReleasePlan::default();
        while let Some((queue, mut messages)) = queues.pop_front() {
            // A message that can be paged out is never dropped for its memory.
            let next = messages.find(|(_, message)| !(self.pager.is_enabled() && queue.stores(message)));
            let Some((position, message)) = next else { continue };
            plan.add(queue.key().at(position), message);
            if plan.bytes > 0 && (plan.bytes >= demand.size || fits_after(plan.bytes)) {
                return Some(plan.entries);
            }
            queues.push_back((queue, messages));
        }
        None
    }

    /// Drops messages from a queue that exceeds its length limit, if the queue's policy allows dropping. This
    /// runs after dispatch, so that a burst of messages fills the consumers' prefetch buffers before any
    /// message is dropped.
    pub(super) fn trim(&mut self, key: QueueKey) {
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
            if matches!(overflow, Overflow::Pending(_)) && queue.policy().limits.disconnect_slow_subscribers {
                let topic = queue.destination().clone();
                return self.close_slow_subscriber(key, &topic, &reason(self));
            }
            let head = queue.backlog().first_ready().filter(|_| !self.destinations.is_being_replaced(key));
            let Some(position) = head else { return };
            if queue.backlog().get(position).is_none() {
                // The queue is trimmed again when the page has been scanned.
                return self.scan_page(key.at(position), None);
            }
            self.evict(key.at(position), reason);
        }
    }

    /// Drops a message that is waiting for dispatch, in order to enforce a limit. `reason` builds the
    /// explanation for the warning.
    fn evict(&mut self, at: EntryKey, reason: impl FnOnce(&Self) -> String) {
        let key = at.queue;
        self.warn_queue(key, WarningKind::Eviction, |it| {
            format!("dropping the oldest messages: {}", reason(it))
        });
        self.delete(at, RemoveReason::Discarded);
        self.destinations.queue_mut(key).into_iter().for_each(Queue::count_eviction);
        self.schedule_queue(key);
        self.admission.recheck();
    }

    pub(super) fn close_slow_subscriber(&mut self, queue: QueueKey, topic: &Destination, reason: &str) {
        let text = format!("slow subscriber closed: {reason}");
        self.warn(topic.clone(), Some(Target::Queue(queue)), text.clone());
        let Some(queue) = self.destinations.queue(queue) else { return };
        for key in queue.dispatcher().consumers().collect::<Vec<_>>() {
            let event =
                Event::SubscriptionEnded { subscription: key.1, error: invalid_destination(topic, &text) };
            self.context.effects().notifications.push((key.0, event));
            self.abort_consumer(key, &Cause::failure(text.as_str()));
        }
        self.admission.recheck();
    }

    /// Formats `limit` for use in errors and warnings. The text names the configuration setting that controls
    /// the limit.
    pub(super) fn describe_limit(&self, limit: Limit) -> String {
        let text = match limit {
            Limit::BrokerMemory => format!("`broker.memory_limit` is reached ({} bytes)", self.cache.limit()),
            Limit::DestinationMemory(bytes) => {
                format!("the policy's `memory_limit` is reached ({bytes} bytes)")
            }
            Limit::DestinationLength(count) => {
                return format!("the policy's `max_messages` is reached ({count})");
            }
        };
        match self.pager.spills().and_then(|spills| spills.error.as_ref()) {
            Some(error) => format!("{text}; {error}"),
            None => text,
        }
    }

    pub(super) fn warn_full(&mut self, destination: &Destination, limit: Limit, action: &str) {
        if self.warnings.is_due(destination, WarningKind::Full, self.context.now()) {
            let cause = match limit {
                Limit::BrokerMemory => self.cache.largest_users(1).next().map(|(target, _)| target),
                _ => self.destinations.find(destination),
            };
            self.advise_full(destination, &self.describe_limit(limit));
            self.warn(public_name(destination), cause, format!("{action}: {}", self.describe_limit(limit)));
        }
    }

    pub(super) fn warn_store_full(&mut self, destination: &Destination) {
        if let Some(reason) = self.admission.store_full_reason()
            && self.warnings.is_due(destination, WarningKind::Full, self.context.now())
        {
            let text = format!(
                "producer blocked: {reason}; if the store is full, free disk space or raise \
                 `broker.store.store_limit`"
            );
            self.advise_full(destination, "the store is full");
            self.warn(public_name(destination), self.destinations.find(destination), text);
        }
    }

    /// Emits a warning about a queue's backlog. Warnings are rate-limited per destination and warning kind.
    pub(super) fn warn_queue(
        &mut self,
        key: QueueKey,
        kind: WarningKind,
        text: impl FnOnce(&Self) -> String,
    ) {
        if let Some(queue) = self.destinations.queue(key)
            && self.warnings.is_due(queue.destination(), kind, self.context.now())
        {
            // A spill can start with a message that a healthy subscriber has not acknowledged yet.
            let cause = if kind == WarningKind::Spill { queue.target() } else { Target::Queue(key) };
            self.warn(queue.destination().clone(), Some(cause), text(self));
        }
    }

    /// Emits a flow control warning about `destination`. The warning also names the slowest consumer of
    /// `cause`, the destination whose backlog caused the problem.
    pub(super) fn warn(&mut self, destination: Destination, cause: Option<Target>, text: String) {
        let cause = cause.filter(|target| self.destinations.name(*target).is_some());
        let queue = cause.and_then(|target| self.destinations.longest_queue(target));
        let consumer = queue.map_or_else(|| "none".to_owned(), |queue| self.describe_slowest_consumer(queue));
        self.context.effects().flow_warnings.push(FlowWarning { destination, consumer, text });
    }

    fn describe_slowest_consumer(&self, queue: &Queue) -> String {
        let unacked = |key: &_| self.clients.consumer(*key).map(|it| it.unacked_positions().count());
        let slowest = queue.dispatcher().consumers().max_by_key(unacked);
        let consumer = match (queue.durable_name(), slowest) {
            (Some(name), _) => format!("durable subscription `{}` of client `{}`", name.name, name.client_id),
            (None, Some((connection, id))) => {
                let client = self.clients.client_id(connection).map(|id| format!(" (client `{id}`)"));
                format!(
                    "consumer {id} of {}{}",
                    self.clients.describe(connection),
                    client.unwrap_or_default()
                )
            }
            (None, None) => "no consumer".to_owned(),
        };
        format!("{consumer} on {}, {} messages pending", queue.destination(), queue.backlog().len())
    }
}

/// Returns `limit` plus the extra headroom allowed for sends from message handlers.
fn with_headroom(limit: u64) -> u64 {
    limit.saturating_add(limit.div_ceil(2))
}
