//! Monitoring queries.
//!
//! These queries run under the broker lock every few seconds. Their cost depends on the number of
//! destinations and clients, and must never depend on the length of a backlog. The destinations are
//! described one at a time, so that the caller can release the lock in between.

use std::mem::discriminant;
use std::sync::Arc;

use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::provider::{EmbeddedBacklog, EmbeddedBacklogs, SubscriptionKind};
use corriere_core::schedule::PROGRESS_QUEUE_PREFIX;
use corriere_core::time::Moment;
use corriere_core::{Destination, Timestamp};

use crate::machine::admission::Limit;
use crate::machine::clients::Consumer;
use crate::machine::ids::{QueueKey, Target};
use crate::machine::mailboxes;
use crate::machine::queue::{AgeProbe, Queue};
use crate::machine::state::Machine;
use crate::reserved_names::{is_internal, public_name};
use crate::status::stats::DestinationStats;
use crate::status::traffic::{FilterStatus, MessageCounter, RetainedStatus, Sender};
use crate::status::{
    BranchStatus, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStatus, WaitReason,
};

/// What the blocked sends and the transactions hold up. It is collected once for all destinations.
#[derive(Debug)]
pub(crate) struct Holds {
    blocked_sends: LookupMap<Destination, usize>,
    /// Queues with messages in a transaction, each with whether that transaction is prepared.
    transacted: LookupSet<(QueueKey, bool)>,
}

impl Machine {
    /// Returns the state of the broker, without its destinations and its disk usage.
    pub(crate) fn summary(&self) -> BrokerStatus {
        BrokerStatus {
            memory_used: self.cache.used(),
            memory_limit: self.cache.limit(),
            has_store: self.pager.is_enabled(),
            store_full: self.admission.store_full_reason().map(str::to_owned),
            store: None,
            scrub: None,
            temp_storage: None,
            connections: self.clients.connection_count(),
            destinations: Vec::new(),
        }
    }

    pub(crate) fn holds(&self) -> Holds {
        let mut blocked = LookupMap::new();
        for (address, count) in self.admission.blocked_counts() {
            for recipient in self.destinations.recipients(address) {
                *blocked.entry(recipient).or_default() += count;
            }
        }
        Holds {
            blocked_sends: blocked,
            transacted: self.transactions.held_queues(),
        }
    }

    /// Returns the store reads that would bring the age of a destination's oldest message up to
    /// date.
    pub(crate) fn age_probes(&self, destination: &Destination) -> Vec<AgeProbe> {
        let queues = self
            .monitored(destination)
            .into_iter()
            .flat_map(|target| self.destinations.queues_of(target));
        queues.filter_map(Queue::age_probe).collect()
    }

    /// Returns what monitoring shows under the name `destination`. A topic for each mailbox would
    /// swamp it.
    fn monitored(&self, destination: &Destination) -> Vec<Target> {
        if !is_internal(destination) {
            return self.destinations.find(destination).into_iter().collect();
        }
        if mailboxes::common_topic().as_ref() != Some(destination) {
            return Vec::new();
        }
        self.mailboxes
            .queues()
            .into_iter()
            .filter_map(|key| self.destinations.queue(key))
            .map(Queue::target)
            .collect()
    }

    /// Returns whether a send to `destination` reaches a subscription, a dead-letter queue, or a
    /// queue that has had a consumer.
    pub(crate) fn has_receiver(&self, destination: &Destination) -> bool {
        let targets = self
            .destinations
            .recipients(destination)
            .filter_map(|to| self.destinations.find(&to));
        targets
            .flat_map(|target| self.destinations.queues_of(target))
            .any(|queue| {
                queue.destination().is_topic()
                    || queue.policy().is_dlq
                    || queue.dispatcher().has_had_consumer()
                    || queue.lifetime_stats().acknowledged > 0
            })
    }

    /// Returns an entry for each queue that has messages. The scheduled messages of a destination
    /// have an entry of their own.
    pub(crate) fn unsorted_backlogs(&self) -> EmbeddedBacklogs {
        let queues = self.destinations.all_queues();
        EmbeddedBacklogs {
            backlogs: queues.filter_map(|queue| self.backlog_of(queue)).collect(),
            has_remote_clients: self.destinations.config().has_remote_clients,
        }
    }

    fn backlog_of(&self, queue: &Queue) -> Option<EmbeddedBacklog> {
        let messages = queue.backlog().len();
        if messages == 0 {
            return None;
        }
        let destination = public_name(queue.destination());
        if is_internal(&destination)
            || destination.is_temporary()
            || destination.name().starts_with(PROGRESS_QUEUE_PREFIX)
        {
            return None;
        }

        let mut backlog = EmbeddedBacklog {
            destination,
            subscription: SubscriptionKind::Unnamed,
            client_id: None,
            pending: messages,
            scheduled: 0,
            has_consumer: queue.usage().consumers() > 0,
            is_dead_letter_queue: queue.policy().is_dlq,
            is_recovered: queue.stats().recovered > 0,
        };
        if let Some(stored) = queue.durable_name() {
            let public = self.durables.public_name(stored);
            let name = Arc::clone(&public.name);
            if public.is_shared() {
                backlog.subscription = SubscriptionKind::SharedDurable(name);
            } else {
                backlog.subscription = SubscriptionKind::Durable(name);
                backlog.client_id = Some(Arc::clone(&public.client_id));
            }
        } else if queue.policy().job_target.is_some() {
            let target = self.destinations.find_queue(&backlog.destination);
            backlog.has_consumer = target.is_some_and(|it| it.usage().consumers() > 0);
            backlog.scheduled = std::mem::take(&mut backlog.pending);
        } else if backlog.destination.is_topic() {
            // A non-durable subscription ends with its consumer.
            return None;
        }
        Some(backlog)
    }

    /// Records the result of a probe. It affects only monitoring, so it needs no step.
    pub(crate) fn end_age_probe(&self, probe: &AgeProbe, sent: Option<Timestamp>) {
        if let Some(queue) = self.destinations.queue(probe.queue) {
            queue.end_age_probe(
                probe.version,
                sent.map(|time| self.context.moment().to_steady(time)),
            );
        }
    }

    /// Returns the state of a destination, or `None` if it does not exist.
    pub(crate) fn destination_status(
        &self,
        destination: &Destination,
        holds: &Holds,
        now: Moment,
    ) -> Option<DestinationStatus> {
        let targets = self.monitored(destination);
        let target = *targets.first()?;
        let mut status = DestinationStatus {
            destination: if is_internal(destination) {
                destination
            } else {
                self.destinations.name(target)?
            }
            .clone(),
            stats: DestinationStats::default(),
            is_dead_letter_queue: false,
            consumers: 0,
            memory_used: targets
                .iter()
                .map(|target| self.cache.used_by(*target))
                .sum(),
            blocked_sends: holds.blocked_sends.get(destination).copied().unwrap_or(0),
            is_paused: false,
            oldest_message_age: None,
            wait_reasons: Vec::new(),
        };
        for target in &targets {
            status.stats.add(&self.destinations.stats(*target));
        }

        for queue in targets
            .iter()
            .flat_map(|target| self.destinations.queues_of(*target))
        {
            let consumers = queue
                .dispatcher()
                .consumers()
                .filter_map(|key| self.clients.consumer(key));
            let consumers: Vec<_> = consumers.filter(|consumer| !consumer.is_closed()).collect();
            status.consumers += consumers.len();
            status.is_dead_letter_queue = queue.policy().is_dlq;
            status.is_paused = queue.is_paused();
            // Its message is not work, so it must not raise the alerts on old and stalled messages.
            if destination.name().starts_with(PROGRESS_QUEUE_PREFIX) {
                continue;
            }
            let age = queue
                .oldest_arrival()
                .map(|arrival| now.steady.since(arrival));
            status.oldest_message_age = status.oldest_message_age.max(age);
            for reason in wait_reasons(queue, &consumers, holds, now) {
                if status
                    .wait_reasons
                    .iter()
                    .all(|known| discriminant(known) != discriminant(&reason))
                {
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
        let length = self
            .destinations
            .longest_queue(target)
            .map_or(0, |queue| queue.backlog().deliverable());
        let length = limits
            .max_messages
            .filter(|limit| length + self.destinations.incoming(target) >= *limit);
        let memory = limits
            .memory_limit
            .filter(|limit| self.cache.used_by(target) >= *limit);
        let own_limit = length
            .map(Limit::DestinationLength)
            .or(memory.map(Limit::DestinationMemory));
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
        self.clients
            .all_open_consumers()
            .map(Consumer::status)
            .collect()
    }

    pub(crate) fn senders(&self, only: Option<&Destination>) -> Vec<(Sender, MessageCounter)> {
        self.clients.senders(only)
    }

    pub(crate) fn retained_messages(&self, prefix: &str, limit: usize) -> Vec<RetainedStatus> {
        self.retained.list_flagged(prefix).take(limit).collect()
    }

    pub(crate) fn mailbox_filters(&self, client: &str, limit: usize) -> Vec<FilterStatus> {
        self.mailboxes
            .list_filters(client, limit, &self.clients, &self.durables)
    }
}

/// Returns the reasons why the messages of `queue`, whose open consumers are `consumers`, have not
/// been consumed.
fn wait_reasons(
    queue: &Queue,
    consumers: &[&Consumer],
    holds: &Holds,
    now: Moment,
) -> Vec<WaitReason> {
    let (backlog, dispatcher) = (queue.backlog(), queue.dispatcher());
    let mut reasons = Vec::from_iter(backlog.next_redelivery(now.steady).map(|until| {
        WaitReason::RedeliveryDelay {
            until: now.to_wall(until),
        }
    }));
    if queue.is_paused() {
        reasons.push(WaitReason::Paused);
    } else if let Some(first) = backlog.first_ready() {
        if consumers.is_empty() {
            reasons.push(WaitReason::NoConsumer);
        } else if consumers
            .iter()
            .any(|it| it.credit() == 0 && dispatcher.lacks_credit(it.key(), backlog))
        {
            reasons.push(WaitReason::PrefetchFull);
        } else if dispatcher.is_unmatched(first) {
            reasons.push(WaitReason::UnmatchedSelector);
        }
        if backlog.is_held_by_group(first)
            && !dispatcher.is_unmatched(first)
            && consumers.iter().any(|it| it.has_demand())
        {
            reasons.push(WaitReason::BlockedGroup);
        }
    }

    if holds.transacted.contains(&(queue.key(), false)) {
        reasons.push(WaitReason::OpenTransaction);
    }
    if holds.transacted.contains(&(queue.key(), true)) {
        reasons.push(WaitReason::PreparedBranch);
    }

    if reasons.is_empty() && queue.stats().in_flight > 0 {
        reasons.push(WaitReason::Unacknowledged);
    }
    reasons
}
