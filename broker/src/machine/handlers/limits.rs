//! Admission: the one check that every new message passes, and the [`FullPolicy`] for those that do
//! not fit.
//!
//! - A message is admitted while it fits the *limits* of the store, of its destinations and of
//!   memory.
//! - A message that a consumer is waiting for may *overdraw*, up to twice a limit. Above all, this
//!   is a handler's send: the handler acknowledges its input only afterwards, so blocking it could
//!   deadlock.
//! - While memory or the store is short, each user has a guaranteed *share*. See
//!   `machine/accounts.rs`.
//!
//! A dead letter or a moved message was admitted before. It keeps what it owes
//! ([`Machine::ticket_of`]), and never waits.

use std::sync::Arc;

use corriere_core::internal::MessageInternals;
use corriere_core::{Destination, Message};

use crate::machine::accounts::{OVERDRAFT_FACTOR, Ticket, overdraft_ceiling};
use crate::machine::admission::{Demand, Limit, Origin};
use crate::machine::budget::{ADMISSION_COST, VISIT_COST};
use crate::machine::cache::ENTRY_BYTES;
use crate::machine::ids::{ConnectionKey, Target};
use crate::machine::queue::Queue;
use crate::machine::state::Machine;
use crate::policy::FullPolicy;

/// The number of destinations with a backlog that it takes to use up a share of memory.
const DESTINATIONS_PER_SHARE: u64 = 4;

impl Machine {
    /// Decides whether the broker has room for a message, and pages out others to make some.
    /// Returns the ticket for [`Self::charge`], or the limit that the message must wait for.
    ///
    /// If `is_memory_claimed` is set, an older blocked send has priority for the free memory, so
    /// this message can use only the overdraft and its user's share.
    pub(super) fn admit(
        &mut self,
        whole: &Demand,
        is_memory_claimed: bool,
    ) -> Result<Ticket, Limit> {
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
        let target = match demand.origin {
            Origin::Replay { .. } => None,
            _ => self.destinations.find(&demand.destination),
        };
        if let Some(limit) =
            target.and_then(|target| self.reached_destination_limit(demand, target))
        {
            return Err(limit);
        }

        self.page_out_for(demand.size);
        let ticket = Ticket {
            store_payer,
            ..Ticket::default()
        };
        if (!is_memory_claimed && self.cache.fits(demand.size))
            || self.fits_overdraft(demand, target)
        {
            return Ok(ticket);
        }

        let held = target.map_or(0, |target| self.cache.used_by(target));
        if let Some(bytes) = self.memory_share_for(whole, held) {
            return Ok(Ticket {
                memory: Some(self.memory_account.debit(&whole.user, bytes)),
                ..ticket
            });
        }

        if demand.origin == Origin::Handler || self.cache.used() + demand.size > self.cache.limit()
        {
            // Consumers never wait for memory, so what they have prefetched can take the overdraft.
            self.release_prefetched();
        }
        Err(Limit::BrokerMemory)
    }

    /// Returns whether [`Self::admit`] has nothing to check or charge for any message of `size`
    /// bytes.
    pub(super) fn is_unconstrained(&self, size: u64) -> bool {
        self.admission.memory_waiters().is_empty()
            && !self.destinations.has_send_limits()
            && self.store_account.share().is_none()
            && self.cache.fits(size)
    }

    /// Admits a message that has no client to block. If it does not fit, starts to make room for
    /// the caller's next attempt.
    pub(super) fn admit_internal(&mut self, demand: &Demand) -> Result<Ticket, Limit> {
        if demand.origin != Origin::Due
            && self.admission.store_full_reason().is_some()
            && self.is_stored(demand)
        {
            return Err(Limit::StoreFull);
        }
        let limit = match self.admit(demand, false) {
            Ok(ticket) => return Ok(ticket),
            Err(limit) => limit,
        };
        if !matches!(demand.origin, Origin::Operator | Origin::Replay { .. })
            && let Some(ticket) = self.evict_for(demand, limit)
        {
            return Ok(ticket);
        }
        self.spill_excess(Some(demand.size));
        Err(limit)
    }

    /// Warns that a message of the broker's own must wait for `limit`, unless a write is about to
    /// make room.
    pub(super) fn warn_waiting(&mut self, demand: &Demand, limit: Limit, action: &str) {
        if self.due_policy(demand, limit).is_some() {
            self.warn_full(&demand.destination, limit, action);
        }
    }

    fn is_stored(&self, demand: &Demand) -> bool {
        match demand.origin {
            Origin::Replay { store_bytes, .. } => store_bytes > 0,
            _ => demand
                .message
                .as_ref()
                .is_some_and(|message| self.needs_store(demand.sender, message)),
        }
    }

    pub(super) fn is_store_full_for(&self, sender: ConnectionKey, message: &Message) -> bool {
        self.admission.store_full_reason().is_some() && self.needs_store(sender, message)
    }

    /// Charges the cost of [`Self::needs_store`], which evaluates the selectors of durable
    /// subscriptions.
    pub(super) fn charge_store_check(&mut self, message: &Message) {
        let Some(to) = &message.headers().destination else {
            return;
        };
        let cost_of = |recipient: Destination| match self.destinations.find(&recipient) {
            Some(Target::Topic(topic)) => {
                ADMISSION_COST + self.destinations.durable_cost(topic, message.header_size())
            }
            _ => ADMISSION_COST,
        };
        let cost: u64 = self.destinations.recipients(to).map(cost_of).sum();
        self.context.budget().charge(cost);
    }

    /// Chooses the one destination whose limits decide whether a send is admitted, and returns the
    /// part of `demand` that applies to it.
    ///
    /// A send to several destinations is admitted or blocked as a whole. If any of them are full,
    /// the full destination with the strictest `FullPolicy` decides. Otherwise, the destination
    /// that uses the most memory decides, and the strictest policy if they hold the same messages.
    pub(super) fn deciding_demand(&mut self, demand: &Demand) -> Demand {
        let parts = self.split_demand(demand);
        self.context
            .budget()
            .charge(ADMISSION_COST * parts.len() as u64);
        let deciding = parts.into_iter().max_by_key(|part| {
            let target = self.destinations.find(&part.destination)?;
            let strictness = match self
                .destinations
                .limits(&part.destination, Some(target))
                .full_policy
            {
                FullPolicy::DropOldest => 0,
                FullPolicy::Block => 1,
                FullPolicy::Fail => 2,
            };
            Some((
                self.reached_destination_limit(part, target)
                    .map(|_| strictness),
                self.cache.used_by(target),
                strictness,
            ))
        });
        deciding.unwrap_or_else(|| demand.clone())
    }

    /// Splits the memory demand of a send that fans out into one `Demand` per recipient
    /// destination. Returns an empty list if the send does not fan out.
    pub(super) fn split_demand(&mut self, demand: &Demand) -> Vec<Demand> {
        let (to, mut parts) = (&demand.destination, Vec::new());
        if demand.message.is_none() || (to.is_physical() && self.destinations.is_direct(to)) {
            return parts;
        }
        for member in to.members() {
            // A queue that does not select the message must neither block it nor drop others for
            // it.
            let routes = self.destinations.routes(&member, demand.message.as_deref());
            self.context.budget().charge(routes.cost);
            for (destination, _) in routes.recipients {
                parts.push(Demand {
                    destination,
                    ..demand.clone()
                });
            }
        }
        parts
    }

    /// Returns the size of a share of the store if a send does not fit its user's share without the
    /// overdraft.
    pub(super) fn exceeded_store_share(&self, demand: &Demand) -> Option<u64> {
        let user = self.store_payer(demand)?;
        if demand.size + ENTRY_BYTES > self.store_account.remaining(&user) {
            self.store_account.share()
        } else {
            None
        }
    }

    /// Returns the user whose share of the store a message needs, if the store is short.
    pub(super) fn store_payer(&self, demand: &Demand) -> Option<Arc<str>> {
        let pays = self.store_account.share().is_some()
            && demand.origin != Origin::Due
            && self.is_stored(demand);
        pays.then(|| Arc::clone(&demand.user))
    }

    /// Checks a send against its user's share of the store, with the same overdraft as for memory.
    /// Returns the user who pays, if any.
    fn check_store_share(&mut self, demand: &Demand) -> Result<Option<Arc<str>>, Limit> {
        if let Origin::Replay {
            store_bytes: bytes @ 1..,
            is_awaited,
        } = demand.origin
        {
            return self
                .check_store_for_copies(&demand.user, bytes, is_awaited)
                .map(Some);
        }
        let (Some(share), Some(message)) = (self.store_account.share(), &demand.message) else {
            return Ok(None);
        };

        self.charge_store_check(message);
        let Some(user) = self.store_payer(demand) else {
            return Ok(None);
        };
        let bytes = demand.size + ENTRY_BYTES;
        if bytes <= self.store_account.remaining(&user) {
            return Ok(Some(user));
        }

        let (mut held, mut has_idle_consumer, mut cost) = (0_u64, false, 0);
        for recipient in self
            .destinations
            .recipients_of(&demand.destination, demand.message.as_deref())
        {
            cost += ADMISSION_COST;
            let Some(target) = self.destinations.find(&recipient) else {
                continue;
            };
            let queued = self
                .destinations
                .queues_of(target)
                .map(Queue::charged_bytes)
                .max()
                .unwrap_or(0);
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

    /// Copies are charged even while the store has room, or a user who may only read could fill the
    /// disk.
    fn check_store_for_copies(
        &self,
        user: &Arc<str>,
        bytes: u64,
        is_awaited: bool,
    ) -> Result<Arc<str>, Limit> {
        let limit = self.cache.limit();
        let ceiling = if is_awaited {
            overdraft_ceiling(limit, 0)
        } else {
            limit
        };
        if self.store_account.used(user) + bytes > ceiling
            || bytes > self.store_account.remaining(user)
        {
            return Err(Limit::StoreShare(
                self.store_account.share().unwrap_or(ceiling),
            ));
        }
        Ok(Arc::clone(user))
    }

    pub(super) fn reached_destination_limit(
        &mut self,
        demand: &Demand,
        target: Target,
    ) -> Option<Limit> {
        let limits = self.destinations.limits(&demand.destination, Some(target));
        if let Some(limit) = limits.max_messages
            && limits.full_policy != FullPolicy::DropOldest
        {
            let length = self
                .destinations
                .queues_of(target)
                .map(|it| it.backlog().deliverable())
                .max()
                .unwrap_or(0);
            if length + self.destinations.incoming(target)
                >= usable_part(limit, demand, limits.full_policy)
            {
                return Some(Limit::DestinationLength(limit));
            }
        }

        let limit = limits.memory_limit?;
        let mut allowed = usable_part(limit, demand, limits.full_policy);
        if allowed > limit {
            // The last regular send can exceed the limit by one message, which must not use up the
            // overdraft.
            allowed = allowed.saturating_add(demand.size);
        }

        while self.cache.used_by(target) >= allowed {
            if !self.transactions.page_out_one(&mut self.cache) {
                return Some(Limit::DestinationMemory(limit));
            }
        }
        None
    }

    pub(super) fn fits_overdraft(&self, demand: &Demand, target: Option<Target>) -> bool {
        // Without paging, only its last delivery frees the memory of a job.
        if demand.origin == Origin::Due && !self.pager.is_enabled() {
            return true;
        }
        let held = target.map_or(0, |target| self.cache.used_by(target));
        let is_awaited = matches!(
            demand.origin,
            Origin::Handler
                | Origin::Replay {
                    is_awaited: true,
                    ..
                }
        ) || (held == 0 && target.is_some_and(|it| self.has_idle_consumer(it)));
        is_awaited && self.cache.used() + demand.size <= overdraft_ceiling(self.cache.limit(), held)
    }

    /// Returns the bytes that a message would take from its user's share of memory, or `None` if it
    /// does not fit. The fullest of its recipients holds `held` bytes.
    pub(super) fn memory_share_for(&self, demand: &Demand, held: u64) -> Option<u64> {
        // A replay leaves the share to its user's sends.
        let message = demand.message.as_deref()?;
        // A full destination must not take the share from its user's other destinations.
        if held > 0
            && held + demand.size
                > self.cache.terms().share_of(&demand.user) / DESTINATIONS_PER_SHARE
        {
            return None;
        }

        // Every subscription counts, because the selectors may be evaluated only in a later step.
        let mut entries = 0_u64;
        for recipient in self
            .destinations
            .recipients_of(&demand.destination, Some(message))
        {
            entries += self
                .destinations
                .find(&recipient)
                .map_or(1, |it| self.destinations.queue_count(it));
        }
        let bytes = demand.size + ENTRY_BYTES * entries.saturating_sub(1);
        (bytes <= self.memory_account.remaining(&demand.user)).then_some(bytes)
    }

    fn has_idle_consumer(&self, target: Target) -> bool {
        let is_idle =
            |queue: &Queue| queue.backlog().deliverable() == 0 && queue.usage().consumers() > 0;
        self.destinations.queues_of(target).any(is_idle)
    }

    /// Returns the policy to apply to a send that is blocked by `limit`. Returns `None` if no
    /// action is needed yet, because a pending store write is about to free memory.
    pub(super) fn due_policy(&self, demand: &Demand, limit: Limit) -> Option<FullPolicy> {
        let target = self.destinations.find(&demand.destination);
        let policy = self
            .destinations
            .limits(&demand.destination, target)
            .full_policy;
        let is_spilling = self
            .pager
            .spills()
            .is_some_and(|spills| !spills.writing.is_empty());
        let is_store_busy = self.pager.is_enabled() && self.writes.has_appends_in_flight();
        let is_storing =
            is_store_busy && target.is_some_and(|target| self.destinations.incoming(target) > 0);
        let others_use_most =
            target.is_none_or(|target| self.cache.used_by(target) < self.cache.used() / 2);
        let is_transient = match limit {
            Limit::BrokerMemory => is_storing || is_spilling || (is_store_busy && others_use_most),
            Limit::DestinationMemory(_) => {
                is_storing || (is_spilling && policy == FullPolicy::Block)
            }
            Limit::DestinationLength(_) => false,
            // As with a full store, the destination's policy does not apply.
            Limit::StoreShare(_) | Limit::StoreFull => return Some(FullPolicy::Block),
        };
        (!is_transient).then_some(policy)
    }
}

/// Returns how much of a destination's `limit` a send may use. Only a policy that blocks needs an
/// overdraft.
pub(super) fn usable_part(limit: u64, demand: &Demand, policy: FullPolicy) -> u64 {
    if demand.origin == Origin::Handler && policy == FullPolicy::Block {
        limit.saturating_mul(OVERDRAFT_FACTOR)
    } else {
        limit
    }
}
