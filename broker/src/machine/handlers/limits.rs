//! Admission: the one check that every new message passes, and the [`FullPolicy`] for those that do not fit.
//!
//! - A message is admitted while it fits the *limits* of the store, of its destinations and of memory.
//! - A message that a consumer is waiting for may *overdraw*, up to twice a limit. Above all, this is a handler's
//!   send: the handler acknowledges its input only afterwards, so blocking it could deadlock.
//! - While memory or the store is short, each user has a guaranteed *share*. See `machine/accounts.rs`.
//!
//! A dead letter or a moved message was admitted before. It keeps what it owes ([`Machine::ticket_of`]), and never waits.

use std::collections::VecDeque;
use std::sync::Arc;

use corriere_core::provider::{Cause, Event, ProviderError};
use corriere_core::{Destination, DiscardReason, Message};

use super::transaction::rolled_back;
use crate::internal::public_name;
use crate::machine::accounts::{OVERDRAFT_FACTOR, Ticket, overdraft_ceiling};
use crate::machine::admission::{Demand, Limit, Origin};
use crate::machine::budget::{ADMISSION_COST, VISIT_COST};
use crate::machine::cache::{ENTRY_BYTES, HEADER_BYTES, ReleasePlan, RoutedMessage, SHARE_DIVISOR};
use crate::machine::clients::Consumer;
use crate::machine::errors::invalid_destination;
use crate::machine::ids::{ConnectionKey, EntryKey, QueueKey, Target};
use crate::machine::io::FlowWarning;
use crate::machine::queue::{Overflow, Queue};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::warnings::WarningKind;
use crate::policy::FullPolicy;

impl Machine {
    /// Decides whether the broker has room for a message, and pages out others to make some. Returns the ticket for
    /// [`Self::charge`], or the limit that the message must wait for.
    ///
    /// If `is_memory_claimed` is set, an older blocked send has priority for the free memory, so this message can use
    /// only the overdraft and its user's share.
    pub(super) fn admit(&mut self, whole: &Demand, is_memory_claimed: bool) -> Result<Ticket, Limit> {
        if whole.origin == Origin::Operator {
            self.page_out_for(whole.size);
            return if self.cache.fits(whole.size) {
                Ok(Ticket::default())
            } else {
                Err(Limit::BrokerMemory)
            };
        }
        let store_payer = self.check_store_share(whole)?;
        let demand = &self.deciding_demand(whole);
        let target = self.destinations.find(&demand.destination);
        if let Some(limit) = target.and_then(|target| self.reached_destination_limit(demand, target)) {
            return Err(limit);
        }
        self.page_out_for(demand.size);
        let ticket = Ticket { store_payer, ..Ticket::default() };
        if (!is_memory_claimed && self.cache.fits(demand.size)) || self.fits_overdraft(demand, target) {
            return Ok(ticket);
        }
        let held = target.map_or(0, |target| self.cache.used_by(target));
        if let Some(bytes) = self.memory_share_for(whole, held) {
            return Ok(Ticket { memory: Some(self.memory_account.debit(&whole.user, bytes)), ..ticket });
        }
        if demand.origin == Origin::Handler || self.cache.used() + demand.size > self.cache.limit() {
            // Consumers never wait for memory, so what they have prefetched can take the overdraft.
            self.release_prefetched();
        }
        Err(Limit::BrokerMemory)
    }

    /// Returns whether [`Self::admit`] has nothing to check or charge for any message of `size` bytes.
    pub(super) fn is_unconstrained(&self, size: u64) -> bool {
        self.admission.memory_waiters().is_empty()
            && !self.destinations.has_send_limits()
            && self.store_account.share().is_none()
            && self.cache.fits(size)
    }

    /// Admits a message that has no client to block. If it does not fit, starts to make room for the caller's next attempt.
    pub(super) fn admit_internal(&mut self, demand: &Demand) -> Result<Ticket, Limit> {
        if demand.origin != Origin::Due && self.is_store_full_for(demand.sender, &demand.message) {
            return Err(Limit::StoreFull);
        }
        let limit = match self.admit(demand, false) {
            Ok(ticket) => return Ok(ticket),
            Err(limit) => limit,
        };
        if demand.origin != Origin::Operator
            && let Some(ticket) = self.evict_for(demand, limit)
        {
            return Ok(ticket);
        }
        self.spill_excess(Some(demand.size));
        Err(limit)
    }

    /// Warns that a message of the broker's own must wait for `limit`, unless a write is about to make room.
    pub(super) fn warn_waiting(&mut self, demand: &Demand, limit: Limit, action: &str) {
        if self.due_policy(demand, limit).is_some() {
            self.warn_full(&demand.destination, limit, action);
        }
    }

    /// Returns what the queued message `at` owes, for the message that replaces it.
    pub(super) fn ticket_of(&self, at: EntryKey) -> Ticket {
        Ticket {
            memory: self.destinations.entry(at).and_then(|it| self.cache.debit_of(it.message())).cloned(),
            store: self.destinations.queue(at.queue).and_then(|it| it.store_charge(at.position)).cloned(),
            store_payer: None,
        }
    }

    /// Attaches what an admitted message owes to the message.
    pub(super) fn charge(&mut self, ticket: Ticket, routed: &mut RoutedMessage) {
        if let Some(debit) = ticket.memory {
            for part in std::iter::once(&*routed).chain(&routed.forwards) {
                self.cache.keep_debit(&part.message, &debit);
            }
        }
        if let Some(debit) = ticket.store {
            routed.set_store_charge(Some(&debit));
        }
        if let Some(user) = ticket.store_payer {
            self.charge_store_share(&user, routed);
        }
    }

    pub(super) fn is_store_full_for(&self, sender: ConnectionKey, message: &Message) -> bool {
        self.admission.store_full_reason().is_some() && self.needs_store(sender, message)
    }

    /// Charges the cost of [`Self::needs_store`], which evaluates the selectors of durable subscriptions.
    pub(super) fn charge_store_check(&mut self, message: &Message) {
        let Some(to) = &message.headers().destination else { return };
        let cost_of = |recipient: Destination| match self.destinations.find(&recipient) {
            Some(Target::Topic(topic)) => {
                ADMISSION_COST + self.destinations.durable_cost(topic, message.header_size())
            }
            _ => ADMISSION_COST,
        };
        let cost: u64 = self.destinations.recipients(to).map(cost_of).sum();
        self.context.budget().charge(cost);
    }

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

    /// Returns the size of a share of the store if a send does not fit its user's share without the overdraft.
    pub(super) fn exceeded_store_share(&self, demand: &Demand) -> Option<u64> {
        let user = self.store_payer(demand)?;
        if demand.size + ENTRY_BYTES > self.store_account.remaining(&user) {
            self.store_account.share()
        } else {
            None
        }
    }

    /// Returns the user whose share of the store a message needs, if the store is short.
    fn store_payer(&self, demand: &Demand) -> Option<Arc<str>> {
        let pays = self.store_account.share().is_some()
            && demand.origin != Origin::Due
            && self.needs_store(demand.sender, &demand.message);
        pays.then(|| Arc::clone(&demand.user))
    }

    /// Checks a send against its user's share of the store, with the same overdraft as for memory.
    /// Returns the user who pays, if any.
    fn check_store_share(&mut self, demand: &Demand) -> Result<Option<Arc<str>>, Limit> {
        let Some(share) = self.store_account.share() else { return Ok(None) };
        self.charge_store_check(&demand.message);
        let Some(user) = self.store_payer(demand) else { return Ok(None) };
        let bytes = demand.size + ENTRY_BYTES;
        if bytes <= self.store_account.remaining(&user) {
            return Ok(Some(user));
        }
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
        let is_awaited = demand.origin == Origin::Handler || (held == 0 && has_idle_consumer);
        let needed = self.store_account.used(&user) + bytes;
        if is_awaited && needed <= overdraft_ceiling(share, held) {
            return Ok(Some(user));
        }
        Err(Limit::StoreShare(share))
    }

    /// Charges the stored copies of a message to the share of `user`.
    pub(super) fn charge_store_share(&self, user: &Arc<str>, routed: &mut RoutedMessage) {
        let parts = std::iter::once(&*routed).chain(&routed.forwards);
        let copies = parts.map(|part| self.destinations.stored_copies(part).count() as u64).sum::<u64>();
        if copies > 0 {
            let bytes = routed.message.size() + ENTRY_BYTES * copies;
            routed.set_store_charge(Some(&self.store_account.debit(user, bytes)));
        }
    }

    fn reached_destination_limit(&mut self, demand: &Demand, target: Target) -> Option<Limit> {
        let limits = self.destinations.limits(&demand.destination, Some(target));
        if let Some(limit) = limits.max_messages
            && limits.full_policy != FullPolicy::DropOldest
        {
            let length =
                self.destinations.queues_of(target).map(|it| it.backlog().deliverable()).max().unwrap_or(0);
            if length + self.destinations.incoming(target) >= usable_part(limit, demand, limits.full_policy) {
                return Some(Limit::DestinationLength(limit));
            }
        }
        let limit = limits.memory_limit?;
        let mut allowed = usable_part(limit, demand, limits.full_policy);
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

    fn fits_overdraft(&self, demand: &Demand, target: Option<Target>) -> bool {
        // Without paging, only its last delivery frees the memory of a job.
        if demand.origin == Origin::Due && !self.pager.is_enabled() {
            return true;
        }
        let held = target.map_or(0, |target| self.cache.used_by(target));
        let is_awaited = demand.origin == Origin::Handler
            || (held == 0 && target.is_some_and(|it| self.has_idle_consumer(it)));
        is_awaited && self.cache.used() + demand.size <= overdraft_ceiling(self.cache.limit(), held)
    }

    /// Returns the bytes that a message would take from its user's share of memory, or `None` if it does not fit. The
    /// fullest of its recipients holds `held` bytes.
    fn memory_share_for(&self, demand: &Demand, held: u64) -> Option<u64> {
        // A full destination must not take the share from its user's other destinations.
        if held > 0 && held + demand.size > self.memory_account.share()? / SHARE_DIVISOR {
            return None;
        }
        // Every subscription counts, because the selectors may be evaluated only in a later step.
        let mut entries = 0_u64;
        for recipient in self.destinations.recipients_of(&demand.destination, Some(&demand.message)) {
            entries += self.destinations.find(&recipient).map_or(1, |it| self.destinations.queue_count(it));
        }
        let bytes = demand.size + ENTRY_BYTES * entries.saturating_sub(1);
        (bytes <= self.memory_account.remaining(&demand.user)).then_some(bytes)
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
        let allowed = |limit| usable_part(limit, demand, policy);
        // Topic messages can leave memory once a later step has chosen their subscribers.
        let is_binding = self.transactions.is_binding_deferred(&key) && self.tasks.contains(Task::Bind);
        let can_free_memory = self.pager.is_enabled() && (sends.is_being_stored() || is_binding);
        let is_filled = match limit {
            Limit::DestinationLength(limit) => sends.has_messages_for(target?, allowed(limit)),
            Limit::StoreShare(_) | Limit::StoreFull => false,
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
                && self.admit(&whole, is_memory_claimed).err() != Some(limit)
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
                Some(policy) => {
                    if policy == FullPolicy::DropOldest
                        && let Some(ticket) = self.evict_for(&whole, limit)
                    {
                        if let Some(blocked) = self.admission.remove(number) {
                            self.accept_blocked(blocked, ticket);
                        }
                        return true;
                    }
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
            Limit::StoreShare(_) | Limit::StoreFull => return Some(FullPolicy::Block),
        };
        (!is_transient).then_some(policy)
    }

    /// Drops messages to free memory for a send, if the full policy is `DropOldest`. Returns its ticket if enough
    /// memory was freed.
    ///
    /// The caller must then accept the send at once, so that other blocked sends do not take that memory.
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
            if let Some(limit) = target.and_then(|target| self.reached_destination_limit(&part, target)) {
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
            Err(_) => Some(Ticket { store_payer: self.store_payer(demand), ..Ticket::default() }),
        }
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
        let held = self.cache.used_by(target);
        let has_room =
            self.fits_overdraft(demand, Some(target)) || self.memory_share_for(demand, held).is_some();
        let fits_after = |freed: u64| {
            own_limit.is_none_or(|limit| held.saturating_sub(freed) < limit)
                && (has_room
                    || self.cache.fits(demand.size - freed)
                    || (freed == held && self.memory_share_for(demand, 0).is_some()))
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
            Limit::StoreFull => return "the store is full (`broker.store.store_limit`)".to_owned(),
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

/// Returns how much of a destination's `limit` a send may use. Only a policy that blocks needs an overdraft.
fn usable_part(limit: u64, demand: &Demand, policy: FullPolicy) -> u64 {
    if demand.origin == Origin::Handler && policy == FullPolicy::Block {
        limit.saturating_mul(OVERDRAFT_FACTOR)
    } else {
        limit
    }
}
