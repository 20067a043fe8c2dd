//! Producer flow control: blocks sends while memory or the store is full.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::Message;
use corriere_core::internal::MemoryHolderInternals;
use corriere_core::provider::{MemoryHolder, ProviderError, SendMessage};

use super::limits::usable_part;
use super::transaction::rolled_back;
use crate::machine::accounts::Ticket;
use crate::machine::admission::{
    BlockedSend, Demand, DuplicateKey, Lane, Limit, Origin, Resource, SendRequest,
};
use crate::machine::budget::{ADMISSION_COST, VISIT_COST};
use crate::machine::errors::Expected;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;
use crate::policy::FullPolicy;
use crate::reserved_names::public_name;

/// How many of the destinations with the highest memory usage are listed in a memory-limit error.
const REPORTED_DESTINATIONS: usize = 3;

/// The review of blocked sends stops at `1 / REVIEW_DIVISOR` of the budget, because every client's
/// commands restart it and need the rest for their dispatch.
const REVIEW_DIVISOR: u64 = 8;

/// The cost from which a blocked send is not checked in every review. Each acknowledgement starts a
/// review, so the work for a send would otherwise grow with the square of its recipients.
const EXPENSIVE_CHECK_COST: u64 = 256 * ADMISSION_COST;
/// The time until such a send is checked again, as a multiple of the check's cost: 250 ms for
/// 10,000 recipients.
const RECHECK_DELAY_FACTOR: u64 = 25;

impl Machine {
    /// Admits a new send unless it would overtake a blocked one. Otherwise returns the resource
    /// that it must wait for.
    pub(super) fn admit_send(
        &mut self,
        request: &SendRequest,
        send: &SendMessage,
    ) -> Result<Ticket, Resource> {
        if self.admission.is_producer_blocked(request, Resource::Store)
            || self.is_store_full_for(request.connection, &send.message)
        {
            return Err(Resource::Store);
        }
        if self.is_unconstrained(send.message.size() as u64) {
            return Ok(Ticket::default());
        }
        let Some(demand) = self.demand(request, send) else {
            return Ok(Ticket::default());
        };

        if self
            .admission
            .is_producer_blocked(request, Resource::Memory)
            || self
                .admission
                .memory_waiters()
                .contains_lane(&self.lane(request, &demand))
        {
            return Err(Resource::Memory);
        }

        let is_memory_claimed = self
            .admission
            .shortage()
            .claim_before(request.number)
            .is_some();
        match self.admit(&demand, is_memory_claimed) {
            Ok(ticket) => Ok(ticket),
            Err(limit) => self.evict_for(&demand, limit).ok_or(Resource::Memory),
        }
    }

    fn demand(&self, request: &SendRequest, send: &SendMessage) -> Option<Demand> {
        let is_from_handler = self.clients.session_has_unacked(request.producer_key());
        Some(Demand {
            destination: send.message.headers().destination.clone().expected()?,
            message: Some(Arc::clone(&send.message)),
            size: send.message.size() as u64,
            origin: if is_from_handler {
                Origin::Handler
            } else {
                Origin::Producer
            },
            sender: request.connection,
            user: self.clients.user(request.connection),
        })
    }

    /// Chooses the [`Lane`] in which a blocked send waits.
    ///
    /// A send from a message handler uses its producer's private lane, so that it is not stuck
    /// behind other producers. An oversized send also uses the private lane, so that it does not
    /// hold up other producers.
    fn lane(&self, request: &SendRequest, demand: &Demand) -> Lane {
        if demand.origin == Origin::Handler || demand.size > self.cache.shared_limit() {
            Lane::Producer(request.producer_key())
        } else {
            Lane::Destination(demand.destination.clone(), demand.user.clone())
        }
    }

    /// Blocks a send until `resource` is available or the send times out.
    pub(super) fn block_send(
        &mut self,
        request: SendRequest,
        send: SendMessage,
        resource: Resource,
    ) {
        let Some(demand) = self.demand(&request, &send) else {
            return;
        };
        let blocked = BlockedSend {
            request,
            send,
            demand,
        };
        if request.deadline <= self.context.now() {
            return self.reject_full(&blocked, resource);
        }

        self.timers
            .insert(request.deadline, Timer::SendTimeout(request.number));
        if let Some(key) = blocked.transaction()
            && let Some(transaction) = self.transactions.get_mut(&key).expected()
        {
            transaction.add_blocked_send(request.number);
        }

        match resource {
            Resource::Memory => self.wait_for_memory(blocked),
            Resource::Store => self.wait_for_store(blocked),
        }
    }

    fn wait_for_memory(&mut self, blocked: BlockedSend) {
        let lane = self.lane(&blocked.request, &blocked.demand);
        self.admission.wait_for_memory(blocked, lane);
    }

    fn wait_for_store(&mut self, blocked: BlockedSend) {
        let needs_store = self.needs_store(blocked.request.connection, &blocked.send.message);
        if needs_store {
            self.warn_store_full(&blocked.demand.destination);
        }
        self.admission.wait_for_store(blocked, needs_store);
    }

    /// Admits blocked sends in order while the store and memory have space.
    pub(super) fn admit_blocked_sends(&mut self) {
        if self.tasks.contains(Task::UnblockFromStore) {
            return;
        }
        loop {
            while let Some((blocked, ticket)) = self.pop_memory_waiter() {
                self.accept_blocked(blocked, ticket);
            }
            let Some(blocked) = self.admission.pop_store_waiter() else {
                return;
            };
            self.charge_store_check(&blocked.send.message);
            if self
                .find_original(blocked.request.connection, &blocked.send.message)
                .is_some()
            {
                // A duplicate takes no space.
                self.accept_blocked(blocked, Ticket::default());
            } else {
                self.wait_for_memory(blocked);
            }
            if self.context.budget().is_spent() && self.admission.next_store_waiter().is_some() {
                return self.tasks.push(Task::UnblockFromStore);
            }
        }
    }

    /// Removes and returns the oldest blocked send that now fits in memory. Only the first send in
    /// each [`Lane`] is considered. Records in the `Shortage` why the older ones do not fit.
    fn pop_memory_waiter(&mut self) -> Option<(BlockedSend, Ticket)> {
        if self.admission.memory_waiters().is_empty()
            || self.tasks.contains(Task::Admit)
            || self.tasks.contains(Task::BlockOnStore)
            || !self.admission.shortage().begin_review(self.cache.used())
        {
            return None;
        }

        loop {
            let next = self.admission.shortage().next;
            let Some((blocked, lane)) = self.admission.memory_waiters().fronts(next).next() else {
                break;
            };
            let (number, demand) = (blocked.request.number, blocked.demand.clone());
            let claims_memory = matches!(lane, Lane::Destination(..));
            if self.context.budget().is_part_spent(REVIEW_DIVISOR) {
                self.admission
                    .shortage()
                    .interrupt_review(self.cache.used());
                self.tasks.push(Task::Admit);
                return None;
            }
            self.context.budget().charge(ADMISSION_COST);
            let is_memory_claimed = self.admission.shortage().claim_before(number).is_some();
            let assumed_limit = match self.admission.assumed_limits.get(&number) {
                Some(Limit::BrokerMemory) if !is_memory_claimed && self.cache.fits(demand.size) => {
                    None
                }
                limit => limit.copied(),
            };
            let admitted = match assumed_limit {
                Some(limit) => Err(limit),
                None => self.admit(&demand, is_memory_claimed),
            };
            let limit = match admitted {
                // An older send that is leaving the store's wait queue goes first.
                Ok(_)
                    if self
                        .admission
                        .next_store_waiter()
                        .is_some_and(|older| older < number) =>
                {
                    self.admission.recheck();
                    return None;
                }
                Ok(ticket) => return Some((self.admission.remove(number)?, ticket)),
                Err(limit) => limit,
            };
            // One expensive send must not take the budget from the dispatch that would make room
            // for it.
            self.context.budget().cap_at_part(REVIEW_DIVISOR);
            let shortage = self.admission.shortage();
            if limit == Limit::BrokerMemory {
                if claims_memory {
                    shortage.claims.insert(number, demand.size);
                }
                shortage.bytes_needed = shortage.bytes_needed.max(Some(demand.size));
            }
            // No policy may drop or reject anything for a limit that is only assumed.
            if assumed_limit.is_none() {
                shortage.sends.push_back((number, limit));
            }
            shortage.next = number + 1;
        }

        // The next review waits for a later step, so that the findings of this one are acted on
        // first.
        if self.admission.shortage().end_review(self.cache.used()) {
            self.tasks.push(Task::Admit);
        }
        None
    }

    fn accept_blocked(&mut self, blocked: BlockedSend, ticket: Ticket) {
        let transaction = self.unblock(&blocked);
        // The send was validated before it was blocked.
        let key =
            DuplicateKey::of(&blocked.send.message, self.destinations.config()).unwrap_or_default();
        if !self.handle_duplicate(blocked.request, &blocked.send, key.as_ref()) {
            self.accept_original(blocked.request, blocked.send, key, ticket);
        }
        if let Some(transaction) = transaction {
            self.advance_transaction(&transaction);
        }
    }

    /// Fails a blocked send, either because the send timed out or because its destination is
    /// configured to reject sends when full.
    pub(super) fn fail_blocked_send(&mut self, number: u64) {
        let waits_for_memory = self.admission.memory_waiters().get(number).is_some();
        let resource = if waits_for_memory {
            Resource::Memory
        } else {
            Resource::Store
        };
        let Some(blocked) = self.admission.remove(number).expected() else {
            return;
        };
        self.context.budget().charge(ADMISSION_COST);
        self.unblock(&blocked);
        self.reject_full(&blocked, resource);
    }

    /// Fails a blocked send with `error`, and marks its transaction, if any, rollback-only.
    pub(super) fn reject_blocked_send(&mut self, number: u64, error: &ProviderError) {
        if let Some(transaction) = self.cancel_blocked_send(number, error.clone()) {
            self.fail_transaction(&transaction, error);
        }
    }

    fn reject_full(&mut self, blocked: &BlockedSend, resource: Resource) {
        let headers = blocked.send.message.headers();
        let message_id = headers
            .message_id
            .as_ref()
            .map_or_else(String::new, ToString::to_string);
        let destination =
            public_name(&self.deciding_demand(&blocked.demand).destination).to_string();
        let waited = self.context.now().since(blocked.request.arrived_at);
        let limit = self.admit(&blocked.demand, true).err();
        self.has_exceeded_store_share |= matches!(limit, Some(Limit::StoreShare(_)));
        let error = match (resource, limit) {
            (Resource::Store, _) => {
                let reason = self
                    .admission
                    .store_full_reason()
                    .unwrap_or("earlier sends are still waiting")
                    .to_owned();
                ProviderError::StoreFull {
                    message_id,
                    destination,
                    waited,
                    reason,
                }
            }
            (Resource::Memory, Some(limit @ Limit::StoreShare(_))) => ProviderError::StoreFull {
                message_id,
                destination,
                waited,
                reason: self.describe_limit(limit),
            },
            (Resource::Memory, Some(limit)) if limit != Limit::BrokerMemory => {
                ProviderError::ResourceExhausted {
                    message_id,
                    destination,
                    reason: self.describe_limit(limit),
                }
            }
            (Resource::Memory, _) => {
                let refusals = &mut self.admission.memory_refusals;
                refusals.record(blocked.demand.size, &self.cache, self.context.now());
                self.context
                    .budget()
                    .charge(VISIT_COST * self.cache.target_count());
                let holders = self.cache.largest_users(REPORTED_DESTINATIONS).filter_map(
                    |(target, bytes)| {
                        Some(MemoryHolder::new(
                            self.destinations.name(target)?.to_string(),
                            bytes,
                        ))
                    },
                );
                let (limit, holders) = (self.cache.limit(), holders.collect());
                ProviderError::MemoryFull {
                    message_id,
                    destination,
                    waited,
                    limit,
                    holders,
                }
            }
        };
        self.reject_send(blocked.request, &blocked.send, &error);
    }

    /// Handles the store becoming full. Persistent sends that were waiting for memory now wait for
    /// store space instead, so that they do not hold up non-persistent sends from other producers.
    pub(super) fn on_store_full(&mut self, reason: &Arc<str>) {
        self.admission.on_store_full(reason);
        self.move_memory_waiters();
    }

    /// Continues [`Self::on_store_full`] until the budget is spent. No send that waits for memory
    /// is admitted meanwhile. A producer's later sends follow its first one that waits for the
    /// store, so that they keep their order.
    pub(super) fn move_memory_waiters(&mut self) {
        while self.admission.store_full_reason().is_some()
            && let Some(blocked) = self
                .admission
                .memory_waiters()
                .first_from(self.admission.next_to_move)
        {
            let (request, message) = (blocked.request, Arc::clone(&blocked.send.message));
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::BlockOnStore);
            }
            self.admission.next_to_move = request.number + 1;
            self.charge_store_check(&message);
            if (self.admission.follows_store_waiter(&request)
                || self.needs_store(request.connection, &message))
                && let Some(blocked) = self.admission.remove(request.number).expected()
            {
                self.wait_for_store(blocked);
            }
        }
    }

    /// Blocks a send that the store rejected for lack of space, so that the send is retried later.
    /// The send keeps its original place in the arrival order and its original deadline.
    pub(super) fn block_rejected_send(
        &mut self,
        request: SendRequest,
        message: Arc<Message>,
        reason: &Arc<str>,
    ) {
        if self.admission.store_full_reason().is_none() {
            self.on_store_full(reason);
        }
        if let Err(error) = self.clients.connection_id(request.connection) {
            return self.confirm(request.id, Err(error));
        }
        let send = SendMessage {
            producer: request.producer,
            message,
            transaction: None,
            timeout: None,
        };
        self.block_send(request, send, Resource::Store);
        if self
            .admission
            .is_producer_blocked(&request, Resource::Memory)
        {
            self.admission.next_to_move = self.admission.next_to_move.min(request.number);
            self.move_memory_waiters();
        }
    }

    pub(super) fn on_store_space(&mut self) {
        self.admission.on_store_space();
        self.try_resume_appends();
        self.retry_dead_letters();
    }

    pub(super) fn try_resume_appends(&mut self) {
        if !self.writes.has_appends_in_flight() && self.admission.try_resume() {
            self.context.effects().resume_appends = true;
        }
    }

    /// Applies the destination's [`FullPolicy`] to each send that is still blocked. Depending on
    /// the policy, the broker rejects the send, drops a queued message or emits a warning.
    ///
    /// Returns `true` if the caller should try again to admit the blocked sends.
    pub(super) fn apply_full_policies(&mut self) -> bool {
        while let Some((number, limit)) = self.admission.shortage().sends.pop_front() {
            // While a review is interrupted, its findings outlive the sends that are cancelled.
            let Some((blocked, _)) = self.admission.memory_waiters().get(number) else {
                continue;
            };
            // Sends that return from the store's wait queue can be older, and must not be
            // overtaken.
            if self.admission.follows_waiter(&blocked.request) {
                self.admission.recheck();
                continue;
            }
            let whole = blocked.demand.clone();
            let spent_before = self.context.budget().spent();
            let demand = self.deciding_demand(&whole);
            let check_cost = self.context.budget().spent() - spent_before;
            let policy = self.due_policy(&demand, limit);
            // A postponed review has not seen what was freed since, and nothing may be lost to a
            // limit that is gone. Nor to the claim of a send that now fits, and that the next
            // review admits.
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
                    // A listener would retry a full destination forever, although this transaction
                    // can never fit.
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
                    if let Some(error) =
                        self.oversized_transaction(number, &demand, limit, FullPolicy::Block)
                    {
                        self.warn_full(&demand.destination, limit, "rejecting a transaction");
                        self.reject_blocked_send(number, &error);
                        return true;
                    }
                    self.warn_full(&demand.destination, limit, "producer blocked");
                }
            }
            if check_cost >= EXPENSIVE_CHECK_COST {
                let delay = Duration::from_nanos(check_cost * RECHECK_DELAY_FACTOR);
                self.admission.assumed_limits.insert(number, limit);
                self.timers.insert(
                    self.context.now().saturating_add(delay),
                    Timer::RecheckSend(number),
                );
            }
        }
        false
    }

    /// Returns the error for a blocked send whose own transaction fills `limit`. Waiting is then
    /// pointless, because the transaction releases nothing before its commit, which waits for the
    /// send.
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
        let is_binding =
            self.transactions.is_binding_deferred(&key) && self.tasks.contains(Task::Bind);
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
        let mut reason = format!(
            "its sends to {to} do not fit: {reached}; commit more often or raise the limit"
        );
        if self.pager.spills().is_none() && !matches!(limit, Limit::DestinationLength(_)) {
            reason.push_str(", or set `broker.data_directory`");
        }
        Some(rolled_back(&key, &reason.as_str().into()))
    }
}
