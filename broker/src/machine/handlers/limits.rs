//! Checks sends against the memory and destination limits, and applies the [`FullPolicy`] when a limit is
//! reached.
//!
//! Sends are admitted in arrival order while memory is free. There are three exceptions:
//!
//! - The *reserve* is the part of the limit that only destinations with low memory usage may use, so that a
//!   full destination does not block the others.
//! - The *overdraft* lets a send that a consumer is waiting for use up to twice a limit. Above all, this is a
//!   handler's send: the handler acknowledges its input only afterwards, so blocking it could deadlock.
//! - Each user has an *allowance* for sends to destinations that hold little. It does not depend on how much memory is
//!   in use, because one user can take all of the reserve and the overdraft.

use std::collections::VecDeque;
use std::sync::Arc;

use corriere_core::provider::{Cause, Event, ProviderError};
use corriere_core::{Destination, DiscardReason};

use super::transaction::rolled_back;
use crate::internal::public_name;
use crate::machine::admission::{Demand, Limit};
use crate::machine::budget::{ADMISSION_COST, VISIT_COST};
use crate::machine::cache::{ENTRY_BYTES, HEADER_BYTES, ReleasePlan, RoutedMessage};
use crate::machine::clients::Consumer;
use crate::machine::errors::invalid_destination;
use crate::machine::ids::{ConnectionKey, EntryKey, QueueKey, Target};
use crate::machine::io::FlowWarning;
use crate::machine::queue::{Overflow, Queue};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::warnings::WarningKind;
use crate::policy::FullPolicy;

/// The multiple of a limit that the overdraft can reach.
const OVERDRAFT_FACTOR: u64 = 2;

impl Machine {
    /// Chooses the one destination whose limits decide whether a send is admitted, and returns the part of
    /// `demand` that applies to it.
    ///
    /// A send to several destinations is admitted or blocked as a whole. If any of them are full, the full
    /// destination with the strictest `FullPolicy` decides. Otherwise, the destination that uses the most
    /// memory decides, and the strictest policy if they hold the same messages.
    pub(super) fn deciding_demand(&mut self, demand: &Demand) -> Demand {
        let parts = self.split_demand(demand);
        self.context.budget().charge(ADMISSION_COST * parts.len() as u64);
        let deciding = parts.into_iter().max_by_key(|part| {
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
    fn split_demand(&mut self, demand: &Demand) -> Vec<Demand> {
        let (to, mut parts) = (&demand.destination, Vec::new());
        if to.is_physical() && self.destinations.is_direct(to) {
            return parts;
        }
        for member in to.members() {
            // A queue that does not select the message must neither block it nor drop others for it.
            let routes = self.destinations.routes(&member, Some(&demand.message));
            self.context.budget().charge(routes.cost);
            for (destination, _) in routes.recipients {
                let (message, user) = (Arc::clone(&demand.message), demand.user.clone());
                parts.push(Demand { destination, message, user, ..*demand });
            }
        }
        parts
    }

    /// Pages out messages to make room for a send. Returns the limit that still blocks the send, or `None` if
    /// the send fits.
    ///
    /// If `is_memory_claimed` is set, an older blocked send has priority for the shared memory, so this send
    /// can use only the reserve, the overdraft and its allowance.
    pub(super) fn reached_limit(&mut self, whole: &Demand, is_memory_claimed: bool) -> Option<Limit> {
        if let Some(limit) = self.reached_store_share(whole) {
            return Some(limit);
        }
        let demand = &self.deciding_demand(whole);
        let target = self.destinations.find(&demand.destination);
        if let Some(limit) = target.and_then(|target| self.reached_destination_limit(demand, target)) {
            return Some(limit);
        }
        self.page_out_for(demand.size);
        let exceeds_limit = self.cache.used() + demand.size > self.cache.limit();
        if (exceeds_limit || demand.is_from_handler) && !self.fits_reserve_or_overdraft(demand, target) {
            // Consumers never wait for memory, so what they have prefetched can take the reserve and the overdraft.
            self.release_prefetched();
        }
        let fits = (!is_memory_claimed && self.cache.fits(demand.size))
            || self.fits_reserve_or_overdraft(demand, target)
            || self.fits_allowance(whole, target);
        (!fits).then_some(Limit::BrokerMemory)
    }

    /// Returns the size of a share of the store if a send does not fit its user's share without the overdraft.
    pub(super) fn exceeded_store_share(&self, demand: &Demand) -> Option<u64> {
        if !demand.needs_store_share {
            return None;
        }
        self.store_shares.exceeded(demand.user.as_deref(), demand.size + ENTRY_BYTES)
    }

    /// Checks a send against its user's share of the store, with the same overdraft as for memory.
    fn reached_store_share(&mut self, demand: &Demand) -> Option<Limit> {
        let share = self.exceeded_store_share(demand)?;
        let bytes = demand.size + ENTRY_BYTES;
        let (mut held, mut has_idle_consumer, mut cost) = (0_u64, false, 0);
        for recipient in self.destinations.recipients_of(&demand.destination, Some(&demand.message)) {
            cost += ADMISSION_COST;
            let Some(target) = self.destinations.find(&recipient) else { continue };
            let queued = self.destinations.queues_of(target).map(Queue::charged_bytes).max().unwrap_or(0);
            held = held.max(queued + self.destinations.incoming(target) * bytes);
            has_idle_consumer |= self.has_idle_consumer(target);
            cost += VISIT_COST * self.destinations.queue_count(target);
        }
        self.context.budget().charge(cost);
        let is_awaited = demand.is_from_handler || (held == 0 && has_idle_consumer);
        let needed = self.store_shares.used(demand.user.as_deref()) + bytes;
        if is_awaited && needed <= overdraft_ceiling(share, held) {
            return None;
        }
        Some(Limit::StoreShare(share))
    }

    /// Charges an accepted message to the share of `user`. Call this only while the store is nearly full.
    pub(super) fn charge_store_share(&self, user: Option<&str>, routed: &mut RoutedMessage) {
        let parts = std::iter::once(&*routed).chain(&routed.forwards);
        let copies = parts.map(|part| self.destinations.stored_copies(part).count() as u64).sum::<u64>();
        if copies > 0 {
            let bytes = routed.message.size() + ENTRY_BYTES * copies;
            routed.set_store_charge(Some(&self.store_shares.charge(user, bytes)));
        }
    }

    fn reached_destination_limit(&mut self, demand: &Demand, target: Target) -> Option<Limit> {
        let limits = self.destinations.limits(&demand.destination, Some(target));
        if let Some(limit) = limits.max_messages
            && limits.full_policy != FullPolicy::DropOldest
        {
            let length =
                self.destinations.queues_of(target).map(|it| it.backlog().deliverable()).max().unwrap_or(0);
            if length + self.destinations.incoming(target) >= allowance(limit, demand, limits.full_policy) {
                return Some(Limit::DestinationLength(limit));
            }
        }
        let limit = limits.memory_limit?;
        let mut allowed = allowance(limit, demand, limits.full_policy);
        if allowed > limit {
            // The last regular send can exceed the limit by one message, which must not use up the overdraft.
            allowed = allowed.saturating_add(demand.size);
        }
        while self.cache.used_by(target) >= allowed {
            if !self.transactions.page_out_one(&mut self.cache) {
                return Some(Limit::DestinationMemory(limit));
            }
        }
        None
    }

    fn fits_reserve_or_overdraft(&self, demand: &Demand, target: Option<Target>) -> bool {
        let held = target.map_or(0, |target| self.cache.used_by(target));
        if self.cache.fits_reserve(held, demand.size) {
            return true;
        }
        let is_awaited =
            demand.is_from_handler || (held == 0 && target.is_some_and(|it| self.has_idle_consumer(it)));
        is_awaited && self.cache.used() + demand.size <= overdraft_ceiling(self.cache.limit(), held)
    }

    /// Returns whether a send fits its user's allowance. `deciding` is the recipient that uses the most memory.
    fn fits_allowance(&self, demand: &Demand, deciding: Option<Target>) -> bool {
        let Some(user) = &demand.user else { return false };
        let allowances = self.cache.allowances();
        // A full destination must not take the allowance from its user's other destinations.
        if deciding.map_or(0, |it| self.cache.used_by(it)) + demand.size > allowances.bytes_per_user() {
            return false;
        }
        let (remaining, mut needed) = (allowances.remaining(user), 0);
        for recipient in self.destinations.recipients_of(&demand.destination, Some(&demand.message)) {
            needed += self.allowance_bytes(self.destinations.find(&recipient), demand.size);
            if needed > remaining {
                return false;
            }
        }
        true
    }

    /// Charges an accepted message to its sender's allowance, if memory is short.
    pub(super) fn charge_allowance(&mut self, sender: ConnectionKey, routed: &RoutedMessage) {
        if self.cache.used() <= self.cache.shared_limit() && self.admission.memory_waiters().is_empty() {
            return;
        }
        let Some(user) = self.clients.allowance_user(sender) else { return };
        for part in std::iter::once(routed).chain(&routed.forwards) {
            let bytes = self.allowance_bytes(Some(part.target), part.message.size());
            self.cache.charge_allowance(&user, &part.message, bytes);
        }
    }

    /// Returns what a message of `size` bytes takes from an allowance for one destination. Every subscription counts,
    /// because the selectors may be evaluated only in a later step.
    fn allowance_bytes(&self, target: Option<Target>, size: u64) -> u64 {
        size + ENTRY_BYTES * target.map_or(1, |it| self.destinations.queue_count(it))
    }

    fn has_idle_consumer(&self, target: Target) -> bool {
        let is_idle = |queue: &Queue| queue.backlog().deliverable() == 0 && queue.usage().consumers() > 0;
        self.destinations.queues_of(target).any(is_idle)
    }

    /// Returns the error for a blocked send whose own transaction fills `limit`. Waiting is then pointless,
    /// because the transaction releases nothing before its commit, which waits for the send.
    fn oversized_transaction(
        &self,
        number: u64,
        demand: &Demand,
        limit: Limit,
        policy: FullPolicy,
    ) -> Option<ProviderError> {
        let (blocked, _) = self.admission.memory_waiters().get(number)?;
        let key = blocked.transaction()?;
        let sends = self.transactions.get(&key)?.sends();
        let target = self.destinations.find(&demand.destination);
        let allowed = |limit| allowance(limit, demand, policy);
        // Topic messages can leave memory once a later step has chosen their subscribers.
        let is_binding = self.transactions.is_binding_deferred(&key) && self.tasks.contains(Task::Bind);
        let can_free_memory = self.pager.is_enabled() && (sends.is_being_stored() || is_binding);
        let is_filled = match limit {
            Limit::DestinationLength(limit) => sends.has_messages_for(target?, allowed(limit)),
            Limit::StoreShare(_) => false,
            _ if can_free_memory => false,
            Limit::DestinationMemory(limit) => sends.holds_bytes_for(target?, allowed(limit)),
            Limit::BrokerMemory => {
                sends.bytes() > 0 && sends.bytes() + demand.size > self.cache.shared_limit()
            }
        };
        if !is_filled {
            return None;
        }
        let (to, reached) = (public_name(&demand.destination), self.describe_limit(limit));
        let mut reason =
            format!("its sends to {to} do not fit: {reached}; commit more often or raise the limit");
        if self.pager.spills().is_none() && !matches!(limit, Limit::DestinationLength(_)) {
            reason.push_str(", or set `broker.data_directory`");
        }
        Some(rolled_back(&key, &reason.as_str().into()))
    }

    /// Applies the destination's [`FullPolicy`] to each send that is still blocked. Depending on the policy,
    /// the broker rejects the send, drops a queued message or emits a warning.
    ///
    /// Returns `true` if the caller should try again to admit the blocked sends.
    pub(super) fn apply_full_policies(&mut self) -> bool {
        while let Some((number, limit)) = self.admission.shortage().sends.pop_front() {
            // While a review is interrupted, its findings outlive the sends that are cancelled.
            let Some((blocked, _)) = self.admission.memory_waiters().get(number) else { continue };
            // Sends that return from the store's wait queue can be older, and must not be overtaken.
            if self.admission.follows_waiter(&blocked.request) {
                self.admission.recheck();
                continue;
            }
            let whole = blocked.demand.clone();
            let demand = self.deciding_demand(&whole);
            let policy = self.due_policy(&demand, limit);
            // A postponed review has not seen what was freed since, and nothing may be lost to a limit that is gone.
            // Nor to the claim of a send that now fits, and that the next review admits.
            let claim = self.admission.shortage().claim_before(number);
            let is_memory_claimed = claim.is_some_and(|size| !self.cache.fits(size));
            if matches!(policy, Some(FullPolicy::Fail | FullPolicy::DropOldest))
                && (self.tasks.contains(Task::Admit) || self.tasks.contains(Task::UnblockFromStore))
                && self.reached_limit(&whole, is_memory_claimed) != Some(limit)
            {
                self.admission.recheck();
                continue;
            }
            match policy {
                None => {}
                Some(FullPolicy::Fail) => {
                    self.warn_full(&demand.destination, limit, "rejecting sends");
                    // A listener would retry a full destination forever, although this transaction can never fit.
                    match self.oversized_transaction(number, &demand, limit, FullPolicy::Fail) {
                        Some(error) => self.reject_blocked_send(number, &error),
                        None => self.fail_blocked_send(number),
                    }
                    return true;
                }
                Some(FullPolicy::DropOldest) if self.evict_for(&whole, limit) => {
                    if let Some(blocked) = self.admission.remove(number) {
                        self.admit(blocked);
                    }
                    return true;
                }
                Some(_) => {
                    if let Some(error) = self.oversized_transaction(number, &demand, limit, FullPolicy::Block)
                    {
                        self.warn_full(&demand.destination, limit, "rejecting a transaction");
                        self.reject_blocked_send(number, &error);
                        return true;
                    }
                    self.warn_full(&demand.destination, limit, "producer blocked");
                }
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
            // As with a full store, the destination's policy does not apply.
            Limit::StoreShare(_) => return Some(FullPolicy::Block),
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
        let (held, has_reserve) =
            (self.cache.used_by(target), self.fits_reserve_or_overdraft(demand, Some(target)));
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
            let Some(position) = queue.backlog().first_ready() else { return };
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

    /// Drops a message that is waiting for dispatch, in order to enforce a limit. `reason` builds the
    /// explanation for the warning.
    fn evict(&mut self, at: EntryKey, reason: impl FnOnce(&Self) -> String) {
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
            Limit::StoreShare(bytes) => {
                return format!(
                    "`broker.store.store_limit` is nearly reached, and the sender's share of the rest ({bytes} bytes) \
                     has no room"
                );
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
        let consumer = if let Some(target) = cause
            && self.destinations.name(target).is_some()
            && let Some(queue) = self.destinations.longest_queue(target)
        {
            self.describe_slowest_consumer(queue)
        } else {
            "none".to_owned()
        };
        self.context.effects().flow_warnings.push(FlowWarning { destination, consumer, text });
    }

    fn describe_slowest_consumer(&self, queue: &Queue) -> String {
        let unacked = |key: &_| self.clients.consumer(*key).map(Consumer::unacked_count);
        let slowest = queue.dispatcher().consumers().max_by_key(unacked);
        let consumer = match (queue.durable_name().map(|it| self.durables.public_name(it)), slowest) {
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

/// Returns the usage of a shared `limit` up to which the overdraft admits sends to a destination that has `held` of it.
///
/// A destination leaves as much of the overdraft unused as it holds, so the next stage of a pipeline finds room. The
/// cap leaves some overdraft to a handler that sends to its own, full queue.
fn overdraft_ceiling(limit: u64, held: u64) -> u64 {
    limit.saturating_mul(OVERDRAFT_FACTOR) - held.min(limit / 2)
}

/// Returns how much of a destination's `limit` a send may use. Only a policy that blocks needs an overdraft.
fn allowance(limit: u64, demand: &Demand, policy: FullPolicy) -> u64 {
    if demand.is_from_handler && policy == FullPolicy::Block {
        limit.saturating_mul(OVERDRAFT_FACTOR)
    } else {
        limit
    }
}
