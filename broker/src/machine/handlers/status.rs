//! Monitoring queries.
//!
//! These queries run under the broker lock every few seconds. Their cost depends on the number of
//! destinations and clients, and must never depend on the length of a backlog. The destinations are
//! described one at a time, so that the caller can release the lock in between.

use std::collections::BTreeMap;
use std::mem::discriminant;

use corriere_core::{Destination, Timestamp};

use crate::admin::status::{
    BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus, WaitReason,
};
use crate::internal::is_internal;
use crate::machine::admission::Limit;
use crate::machine::clients::Consumer;
use crate::machine::ids::Target;
use crate::machine::queue::Queue;
use crate::machine::state::Machine;

impl Machine {
    /// Returns the state of the broker, without its destinations.
    pub(crate) fn summary(&self) -> BrokerStatus {
        BrokerStatus {
            memory_used: self.cache.used(),
            memory_limit: self.cache.limit(),
            store_full: self.admission.store_full_reason().map(str::to_owned),
            connections: self.clients.connection_count(),
            destinations: Vec::new(),
        }
    }

    /// Returns the number of blocked sends for each destination that has any.
    pub(crate) fn blocked_sends(&self) -> BTreeMap<Destination, usize> {
        let mut blocked = BTreeMap::new();
        for (address, count) in self.admission.blocked_counts() {
            for recipient in self.destinations.recipients(address) {
                *blocked.entry(recipient).or_default() += count;
            }
        }
        blocked
    }

    /// Returns the state of a destination, or `None` if it does not exist. `blocked` is the result of
    /// [`Machine::blocked_sends`].
    pub(crate) fn destination_status(
        &self,
        destination: &Destination,
        blocked: &BTreeMap<Destination, usize>,
        now: Timestamp,
    ) -> Option<DestinationStatus> {
        if is_internal(destination) {
            return None;
        }
        let target = self.destinations.find(destination)?;
        let mut status = DestinationStatus {
            destination: self.destinations.name(target)?.clone(),
            stats: self.destinations.stats(target),
            is_dead_letter_queue: false,
            consumers: 0,
            memory_used: self.cache.used_by(target),
            blocked_sends: blocked.get(destination).copied().unwrap_or(0),
            wait_reasons: Vec::new(),
        };
        for queue in self.destinations.queues_of(target) {
            let consumers = queue.dispatcher().consumers().filter_map(|key| self.clients.consumer(key));
            let consumers: Vec<_> = consumers.filter(|consumer| !consumer.is_closed()).collect();
            status.consumers += consumers.len();
            status.is_dead_letter_queue = queue.policy().is_dlq;
            for reason in wait_reasons(queue, &consumers, now) {
                if status.wait_reasons.iter().all(|known| discriminant(known) != discriminant(&reason)) {
                    status.wait_reasons.push(reason);
                }
            }
        }
        if status.blocked_sends > 0 {
            let limit = self.blocking_limit(destination, target);
            status.wait_reasons.push(WaitReason::FlowControl { limit });
        }
        Some(status)
    }

    /// Describes the limit that blocks sends to a destination.
    fn blocking_limit(&self, destination: &Destination, target: Target) -> String {
        let limits = self.destinations.limits(destination, Some(target));
        let length = self.destinations.longest_queue(target).map_or(0, |queue| queue.backlog().deliverable());
        let length =
            limits.max_messages.filter(|limit| length + self.destinations.incoming(target) >= *limit);
        let memory = limits.memory_limit.filter(|limit| self.cache.used_by(target) >= *limit);
        let own_limit = length.map(Limit::DestinationLength).or(memory.map(Limit::DestinationMemory));
        let oldest = self.admission.memory_waiters().oldest_to(destination);
        let share = oldest.and_then(|it| self.exceeded_store_share(&it.demand));
        let own_limit = own_limit.or(share.map(Limit::StoreShare));
        match (own_limit, self.admission.store_full_reason()) {
            (None, Some(reason)) => format!("the store is full: {reason}"),
            (limit, _) => self.describe_limit(limit.unwrap_or(Limit::BrokerMemory)),
        }
    }

    /// Returns the prepared and the heuristically completed XA branches.
    #[must_use]
    pub fn in_doubt_branches(&self) -> Vec<BranchStatus> {
        self.transactions.in_doubt()
    }

    /// Returns the open connections, oldest first.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionStatus> {
        self.clients.connection_statuses()
    }

    /// Returns the open consumers, ordered by connection.
    #[must_use]
    pub fn consumers(&self) -> Vec<ConsumerStatus> {
        self.clients.all_open_consumers().map(Consumer::status).collect()
    }
}

/// Returns the reasons why the messages of `queue` have not been dispatched to its open `consumers`.
fn wait_reasons(queue: &Queue, consumers: &[&Consumer], now: Timestamp) -> Vec<WaitReason> {
    let (backlog, dispatcher) = (queue.backlog(), queue.dispatcher());
    let delay = backlog.next_redelivery(now).map(|until| WaitReason::RedeliveryDelay { until });
    let lacks_credit = |it: &&Consumer| it.credit() == 0 && dispatcher.lacks_credit(it.key(), backlog);
    let dispatch = match backlog.first_ready() {
        None => None,
        Some(_) if consumers.is_empty() => Some(WaitReason::NoConsumer),
        Some(_) if consumers.iter().any(lacks_credit) => Some(WaitReason::PrefetchFull),
        Some(first) => dispatcher.is_unmatched(first).then_some(WaitReason::UnmatchedSelector),
    };
    delay.into_iter().chain(dispatch).collect()
}
