//! The registry that owns all queues and topics and resolves their names.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::{Arc, Weak};

use corriere_broker_store::{Addressee, EnqueueReason, StoreOperation, StoreTransaction};
use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::internal::{DestinationInternals, DestinationRoutingInternals};
use corriere_core::provider::{Subscribe, SubscriptionKind};
use corriere_core::quota::{Account, Charge};
use corriere_core::{Destination, Message, Selector, Timestamp};
use hashlink::{DefaultHashBuilder, LinkedHashMap};

use super::bindings::{Binding, Bindings};
use super::selection::Selection;
use super::temporary::Temporaries;
use super::topic::{Filter, Topic};
use crate::config::BrokerConfig;
use crate::machine::budget::{COPY_COST, MAX_ATOMIC_COST, MESSAGE_COST, WorkBudget};
use crate::machine::cache::{MessageRef, RoutedMessage};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, EntryKey, QueueKey, Target, TopicKey};
use crate::machine::queue::{Backlog, Entry, Policy, Queue, QueueKind};
use crate::machine::usage::{Usage, UsageToken};
use crate::policy::DestinationLimits;
use crate::reserved_names::is_internal;
use crate::status::stats::DestinationStats;

/// All queues and topics.
///
/// Lookups by key can fail. A destination or a subscription may be deleted while a timer, a store
/// write, a transaction or a closed consumer still refers to it.
#[derive(Debug, Default)]
pub(crate) struct Destinations {
    config: BrokerConfig,
    /// Whether any policy has a limit that can block or reject a send.
    has_send_limits: bool,
    queues: LinkedHashMap<QueueKey, Queue>,
    topics: LinkedHashMap<TopicKey, Topic>,
    /// The queues that hold scheduled messages.
    job_queues: BTreeSet<QueueKey>,
    /// The distinct policies, which the destinations share. The configuration limits their number.
    policies: Vec<Weak<Policy>>,
    queue_names: HashMap<Arc<str>, Target, DefaultHashBuilder>,
    /// The keys of `queue_names` in order, so that a wildcard is compared only with the names that
    /// share its prefix.
    sorted_queue_names: BTreeSet<Arc<str>>,
    topic_names: HashMap<Arc<str>, Target, DefaultHashBuilder>,
    temporaries: Temporaries,
    pub(super) bindings: Bindings,
    /// The last result of [`Self::find_for_send`]. Removing a destination clears it.
    last_found: Option<(Destination, Target)>,
    /// The queues of shared non-durable subscriptions, keyed by subscription name.
    shared: HashMap<Arc<str>, QueueKey, DefaultHashBuilder>,
    /// Newly created queues that have yet to be matched against wildcard consumers.
    pub(super) new_queues: Vec<QueueKey>,
    /// The selectors of the selector-aware queues that have had a consumer.
    pub(super) selections: LookupMap<Destination, Selection>,
    /// The entries of `config.destinations` without wildcards.
    declared: LookupSet<Destination>,
    last_key: u64,
    /// The destinations whose creation (`true`) or deletion (`false`) has yet to be published as an
    /// advisory.
    changes: VecDeque<(Destination, bool)>,
}

impl Destinations {
    pub(crate) fn new(config: BrokerConfig) -> Self {
        let has_send_limits = config.policies.iter().any(|policy| {
            policy.limits.memory_limit.is_some() || policy.limits.max_messages.is_some()
        });
        let mut bindings = Bindings::default();
        for (index, rule) in config.forwards.iter().enumerate() {
            bindings.insert(rule.from.as_destination(), &Binding::Rule(index));
        }

        let declared: LookupSet<_> = config
            .destinations
            .iter()
            .filter(|it| it.is_physical())
            .cloned()
            .collect();
        let mut destinations = Self {
            config,
            has_send_limits,
            bindings,
            ..Self::default()
        };
        for destination in declared.iter() {
            destinations.find_or_create(destination);
        }

        // There are no consumers yet, and every start creates these queues again.
        destinations.new_queues.clear();
        Self {
            declared,
            ..destinations
        }
    }

    pub(crate) fn is_declared(&self, destination: &Destination) -> bool {
        self.declared.contains(destination)
    }

    pub(crate) fn queue(&self, key: QueueKey) -> Option<&Queue> {
        self.queues.get(&key)
    }

    pub(crate) fn queue_mut(&mut self, key: QueueKey) -> Option<&mut Queue> {
        self.queues.get_mut(&key)
    }

    pub(crate) fn all_queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    pub(crate) fn job_queues(&self) -> impl Iterator<Item = &Queue> {
        self.job_queues
            .iter()
            .filter_map(|key| self.queue(*key).expected())
    }

    /// Returns the highest key assigned so far. Any queue that is created later gets a greater key.
    pub(crate) fn last_key(&self) -> QueueKey {
        QueueKey(self.last_key)
    }

    pub(crate) fn backlog(&self, key: QueueKey) -> Option<&Backlog> {
        self.queue(key).map(Queue::backlog)
    }

    pub(crate) fn backlog_mut(&mut self, key: QueueKey) -> Option<&mut Backlog> {
        self.queue_mut(key).map(Queue::backlog_mut)
    }

    pub(crate) fn entry(&self, at: EntryKey) -> Option<&Entry> {
        self.backlog(at.queue)?.get(at.position)
    }

    /// Returns a queue entry, or `None` if the queue was deleted.
    pub(crate) fn entry_mut(&mut self, at: EntryKey) -> Option<&mut Entry> {
        self.backlog_mut(at.queue)?.get_mut(at.position).expected()
    }

    pub(crate) fn pop_change(&mut self) -> Option<(Destination, bool)> {
        self.changes.pop_front()
    }

    /// Returns the number of topics and queues, including the queues of subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.queues.len() + self.topics.len()
    }

    pub(crate) fn temporaries(&mut self) -> &mut Temporaries {
        &mut self.temporaries
    }

    pub(crate) fn find(&self, destination: &Destination) -> Option<Target> {
        if destination.is_temporary() {
            return self.temporaries.get(destination).map(|(_, target)| target);
        }
        let names = if destination.is_topic() {
            &self.topic_names
        } else {
            &self.queue_names
        };
        names.get(destination.name()).copied()
    }

    /// Finds `destination` if it is physical. A run of sends to one destination looks it up once.
    pub(crate) fn find_for_send(&mut self, destination: &Destination) -> Option<Target> {
        if !destination.is_physical() {
            return None;
        }
        if let Some((known, target)) = &self.last_found
            && known == destination
        {
            debug_assert_eq!(Some(*target), self.find(destination));
            return Some(*target);
        }
        let target = self.find(destination)?;
        self.last_found = Some((destination.clone(), target));
        Some(target)
    }

    pub(crate) fn find_queue(&self, destination: &Destination) -> Option<&Queue> {
        let Target::Queue(key) = self.find(destination)? else {
            return None;
        };
        self.queue(key)
    }

    /// Resolves a destination, creating it on first use unless it is temporary. Returns `None` for
    /// a wildcard or composite destination.
    pub(crate) fn find_or_create(&mut self, destination: &Destination) -> Option<Target> {
        if destination.is_physical() {
            self.find_or_register(destination)
        } else {
            None
        }
    }

    fn find_or_register(&mut self, destination: &Destination) -> Option<Target> {
        let existing = self.find(destination);
        if existing.is_some() || destination.is_temporary() {
            return existing;
        }
        let (name, is_topic) = (destination.name(), destination.is_topic());
        let plain = if is_topic {
            Destination::topic(name)
        } else {
            Destination::queue(name)
        }
        .ok()?;
        let (name, target) = (plain.shared_name(), self.add(plain));
        let names = if is_topic {
            &mut self.topic_names
        } else {
            &mut self.queue_names
        };
        names.insert(Arc::clone(&name), target);
        if !is_topic && !is_internal(destination) {
            self.sorted_queue_names.insert(name);
        }

        if let Some(source) = forwarded_from(&self.config, destination) {
            let binding = Binding::Forward(self.name(target)?.clone());
            self.bindings.insert(&source, &binding);
        }
        if let Target::Queue(queue) = target {
            self.new_queues.push(queue);
        }
        Some(target)
    }

    pub(crate) fn has_new_queues(&self) -> bool {
        !self.new_queues.is_empty()
    }

    pub(crate) fn pop_new_queue(&mut self) -> Option<QueueKey> {
        self.new_queues.pop()
    }

    /// Returns the existing queues that a wildcard or composite destination includes.
    pub(crate) fn matching_queues(&self, pattern: &Destination) -> BTreeSet<QueueKey> {
        let mut keys = BTreeSet::new();
        for member in pattern
            .members()
            .filter(|member| !member.is_topic() && !is_internal(member))
        {
            if member.is_physical() {
                keys.extend(self.find_queue(&member).map(Queue::key));
                continue;
            }
            for name in self.candidates(&member) {
                if let Some(&Target::Queue(key)) = self.queue_names.get(name).expected()
                    && self
                        .queue(key)
                        .is_some_and(|queue| member.includes(queue.destination()))
                {
                    keys.insert(key);
                }
            }
        }
        keys
    }

    /// Returns the queue names that share the prefix of `wildcard`.
    pub(crate) fn candidates<'a>(
        &'a self,
        wildcard: &'a Destination,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        // `a.>` also matches `a`, so the prefix does not include the dot.
        let prefix = wildcard
            .name()
            .split(['*', '>'])
            .next()
            .unwrap_or_default()
            .trim_end_matches('.');
        let names = self
            .sorted_queue_names
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        names.take_while(move |name| name.starts_with(prefix))
    }

    /// Creates the backing queue for a subscription to `topic`, which can be a wildcard or
    /// composite. Returns `None` if `topic` is not a valid topic, or is a temporary topic that does
    /// not exist.
    pub(super) fn add_subscription(
        &mut self,
        topic: &Destination,
        kind: impl FnOnce(TopicKey) -> QueueKind,
    ) -> Option<QueueKey> {
        let target @ Target::Topic(key) = self.find_or_register(topic)? else {
            return None;
        };
        Some(self.add_queue(self.name(target)?.clone(), kind(key)))
    }

    fn add(&mut self, destination: Destination) -> Target {
        self.changes.push_back((destination.clone(), true));
        if !destination.is_topic() {
            return Target::Queue(self.add_queue(destination, QueueKind::PointToPoint));
        }
        self.last_key += 1;
        let policy = self.policy(&destination);
        self.topics
            .insert(TopicKey(self.last_key), Topic::new(destination, policy));
        Target::Topic(TopicKey(self.last_key))
    }

    fn add_queue(&mut self, destination: Destination, kind: QueueKind) -> QueueKey {
        self.last_key += 1;
        let key = QueueKey(self.last_key);
        let policy = self.policy(&destination);
        if policy.job_target.is_some() {
            self.job_queues.insert(key);
        }
        self.queues.insert(
            key,
            Queue::new(key, destination, kind, policy, &self.config),
        );
        key
    }

    fn policy(&mut self, destination: &Destination) -> Arc<Policy> {
        let policy = Policy::resolve(&self.config, destination);
        if let Some(shared) = self
            .policies
            .iter()
            .filter_map(Weak::upgrade)
            .find(|shared| **shared == policy)
        {
            return shared;
        }
        let policy = Arc::new(policy);
        // The policy of a job queue names its destination, so no other queue could share it.
        if policy.job_target.is_none() {
            self.policies.retain(|shared| shared.strong_count() > 0);
            self.policies.push(Arc::downgrade(&policy));
        }
        policy
    }

    /// Deletes a queue and returns its backlog. If the queue backs a topic subscription, the
    /// topic's statistics record the remaining messages as discarded.
    pub(crate) fn delete_queue(&mut self, key: QueueKey) -> Option<Backlog> {
        let mut stats = self.queue(key)?.stats();
        stats.discard_all();
        if let Some(topic) = self.topic_of(key) {
            topic.stats.add(&stats);
        }
        self.leave_topic(key);
        let queue = self.queues.remove(&key)?;
        self.job_queues.remove(&key);
        if let QueueKind::NonDurable(_, Some(name)) = queue.kind() {
            self.shared.remove(name);
        }
        Some(queue.into_backlog())
    }

    /// Makes the queue of a durable subscription belong to `topic`, together with its statistics.
    /// The caller must set its filter.
    pub(super) fn move_subscription(&mut self, key: QueueKey, topic: &Destination) -> Option<()> {
        let target @ Target::Topic(topic_key) = self.find_or_register(topic)? else {
            return None;
        };
        if self.queue(key)?.target() != target {
            self.leave_topic(key);
            let topic = self.topics.get(&topic_key)?;
            let queue = self.queues.get_mut(&key)?;
            queue.change_topic(
                topic_key,
                topic.destination.clone(),
                Arc::clone(&topic.policy),
            );
        }
        Some(())
    }

    /// Removes a subscription from its topic. A wildcard or composite topic ends with its last
    /// subscription.
    fn leave_topic(&mut self, key: QueueKey) {
        let Some(topic) = self.topic_of(key) else {
            return;
        };
        topic.unsubscribe(key);
        if !topic.destination.is_physical() && topic.queues().next().is_none() {
            let pattern = topic.destination.clone();
            self.remove(&pattern);
        }
    }

    fn topic_of(&mut self, queue: QueueKey) -> Option<&mut Topic> {
        let Target::Topic(topic) = self.queue(queue)?.target() else {
            return None;
        };
        self.topics.get_mut(&topic)
    }

    pub(crate) fn create_temporary(
        &mut self,
        destination: &Destination,
        owner: ConnectionKey,
        charge: Option<Charge>,
    ) {
        let target = self.add(destination.clone());
        if let Some(charge) = charge {
            self.set_charge(target, charge);
        }
        self.temporaries.insert(destination, owner, target);
    }

    /// Unregisters a temporary destination and returns its queues, which the caller must delete.
    pub(crate) fn remove_temporary(&mut self, destination: &Destination) -> Vec<QueueKey> {
        self.last_found = None;
        self.changes.push_back((destination.clone(), false));
        match self.temporaries.remove(destination).expected() {
            Some(Target::Queue(queue)) => vec![queue],
            Some(Target::Topic(topic)) => self
                .topics
                .remove(&topic)
                .iter()
                .flat_map(Topic::queues)
                .collect(),
            None => Vec::new(),
        }
    }

    /// Creates a non-durable topic subscription for a consumer of `connection`, and returns its
    /// queue.
    pub(crate) fn subscribe(
        &mut self,
        connection: ConnectionKey,
        subscribe: &Subscribe,
    ) -> Option<QueueKey> {
        let kind = |topic| QueueKind::NonDurable(topic, subscribe.kind.name().cloned());
        let queue = self.add_subscription(&subscribe.destination, kind)?;
        let filter = Filter::new(subscribe.no_local, connection, subscribe.selector.clone());
        self.topic_of(queue)?.non_durable.insert(queue, filter);
        if let SubscriptionKind::Shared(name) = &subscribe.kind {
            self.shared.insert(Arc::clone(name), queue);
        }
        Some(queue)
    }

    /// Returns the queue and the selector of a shared non-durable subscription.
    pub(crate) fn find_shared(&self, name: &str) -> Option<(&Queue, Option<&Selector>)> {
        let queue = self.queue(*self.shared.get(name)?).expected()?;
        let Target::Topic(topic) = queue.target() else {
            return None;
        };
        Some((
            queue,
            self.topics
                .get(&topic)?
                .non_durable
                .get(&queue.key())?
                .selector
                .as_ref(),
        ))
    }

    /// Suspends the topic subscription whose messages are held in `queue`, so that it receives no
    /// newly published messages, and returns that queue. Does nothing and returns `None` unless
    /// `queue` belongs to an unshared, non-durable subscription.
    pub(crate) fn suspend(&mut self, queue: QueueKey) -> Option<&mut Queue> {
        self.queue(queue).filter(|it| !it.kind().is_shared())?;
        self.topic_of(queue)?
            .non_durable
            .get_mut(&queue)?
            .is_suspended = true;
        self.queue_mut(queue)
    }

    pub(super) fn set_durable_filter(&mut self, queue: QueueKey, filter: Filter<Arc<str>>) {
        if let Some(topic) = self.topic_of(queue).expected() {
            topic.durable.insert(queue, filter);
        }
    }

    /// Changes the publisher whose messages a `no_local` subscription excludes.
    pub(super) fn set_durable_client_id(&mut self, queue: QueueKey, client_id: Arc<str>) {
        if let Some(filter) = self
            .topic_of(queue)
            .and_then(|topic| topic.durable.get_mut(&queue))
            .expected()
        {
            filter.no_local = Some(client_id);
        }
    }

    pub(super) fn set_durable_suspended(&mut self, queue: QueueKey, is_suspended: bool) {
        if let Some(filter) = self
            .topic_of(queue)
            .and_then(|topic| topic.durable.get_mut(&queue))
            .expected()
        {
            filter.is_suspended = is_suspended;
        }
    }

    pub(crate) fn set_durable_offline(&mut self, queue: QueueKey, is_offline: bool) {
        if let Some(filter) = self
            .topic_of(queue)
            .and_then(|topic| topic.durable.get_mut(&queue))
            .expected()
        {
            filter.is_offline = is_offline;
        }
    }

    fn durable_filter(&self, queue: QueueKey) -> Option<&Filter<Arc<str>>> {
        let Target::Topic(topic) = self.queue(queue)?.target() else {
            return None;
        };
        self.topics.get(&topic)?.durable.get(&queue)
    }

    pub(crate) fn durable_selector(&self, queue: QueueKey) -> Option<&Selector> {
        self.durable_filter(queue)?.selector.as_ref()
    }

    /// Returns `true` if `queue` backs a durable subscription that a client is replacing by
    /// resubscribing with different settings.
    ///
    /// The store may already have deleted the old subscription's messages, so the broker must not
    /// load, expire or dead-letter them.
    pub(crate) fn is_being_replaced(&self, queue: QueueKey) -> bool {
        self.durable_filter(queue)
            .is_some_and(|filter| filter.is_suspended)
    }

    /// Returns the durable subscription queues that a published message is routed to. `from` is the
    /// publisher's client id, used for `no_local` filtering.
    pub(crate) fn durable_queues(
        &self,
        topic: TopicKey,
        from: Option<&Arc<str>>,
        message: &Message,
    ) -> impl Iterator<Item = QueueKey> {
        let all = self
            .topics
            .get(&topic)
            .into_iter()
            .flat_map(|topic| &topic.durable);
        all.filter(move |(_, filter)| filter.accepts(from, message))
            .map(|(queue, _)| *queue)
    }

    /// Returns the non-durable subscription queues that a published message is routed to. `from` is
    /// the publisher's connection, used for `no_local` filtering.
    pub(crate) fn non_durable_queues(
        &self,
        topic: TopicKey,
        from: Option<ConnectionKey>,
        message: &Message,
    ) -> Vec<QueueKey> {
        let all = self
            .topics
            .get(&topic)
            .into_iter()
            .flat_map(|topic| &topic.non_durable);
        all.filter(|(_, filter)| filter.accepts(from.as_ref(), message))
            .map(|(queue, _)| *queue)
            .collect()
    }

    /// Like [`Self::non_durable_queues`], but visits only the subscriptions in `keys`. If `budget`
    /// runs out, also returns the first subscription that was not visited.
    pub(crate) fn match_non_durable(
        &self,
        topic: TopicKey,
        keys: &RangeInclusive<QueueKey>,
        from: Option<ConnectionKey>,
        message: &Message,
        budget: &mut WorkBudget,
    ) -> (Vec<QueueKey>, Option<QueueKey>) {
        let mut queues = Vec::new();
        let Some(topic) = self.topics.get(&topic) else {
            return (queues, None);
        };
        for (queue, filter) in topic.non_durable.range(keys.clone()) {
            let Some(is_accepted) = filter.try_accepts(from.as_ref(), message, budget) else {
                return (queues, Some(*queue));
            };
            if is_accepted {
                budget.charge(MESSAGE_COST);
                queues.push(*queue);
            }
        }
        (queues, None)
    }

    /// Returns whether a message sent to `destination` would reach at least one queue, or `None` if
    /// `budget` runs out first.
    pub(crate) fn has_recipients(
        &self,
        destination: &Destination,
        message: &Message,
        budget: &mut WorkBudget,
    ) -> Option<bool> {
        for to in self.recipients_of(destination, Some(message)) {
            let topic = match self.find(&to) {
                Some(Target::Topic(topic)) => self.topics.get(&topic).expected()?,
                None if to.is_topic() || to.is_temporary() => continue,
                Some(Target::Queue(_)) | None => return Some(true),
            };
            for filter in topic.durable.values() {
                if filter.try_accepts(None, message, budget)? {
                    return Some(true);
                }
            }
            for filter in topic.non_durable.values() {
                if filter.try_accepts(None, message, budget)? {
                    return Some(true);
                }
            }
        }
        Some(false)
    }

    /// Returns the cost of [`Self::durable_queues`] for a message with `header_bytes` of headers.
    pub(crate) fn durable_cost(&self, topic: TopicKey, header_bytes: usize) -> u64 {
        let filters = self
            .topics
            .get(&topic)
            .into_iter()
            .flat_map(|topic| topic.durable.values());
        filters.map(|filter| filter.cost(header_bytes)).sum()
    }

    /// Returns the length of [`Self::queues_of`], in constant time.
    pub(crate) fn queue_count(&self, target: Target) -> u64 {
        let Target::Topic(topic) = target else {
            return 1;
        };
        self.topics.get(&topic).map_or(0, |topic| {
            (topic.durable.len() + topic.non_durable.len()) as u64
        })
    }

    pub(crate) fn non_durable_count(&self, topic: TopicKey) -> u64 {
        self.topics
            .get(&topic)
            .map_or(0, |topic| topic.non_durable.len() as u64)
    }

    /// Returns the cost of [`Self::non_durable_queues`] for a message with `header_bytes` of
    /// headers.
    pub(crate) fn non_durable_cost(&self, topic: TopicKey, header_bytes: usize) -> u64 {
        let filters = self
            .topics
            .get(&topic)
            .into_iter()
            .flat_map(|topic| topic.non_durable.values());
        filters.map(|filter| filter.cost(header_bytes)).sum()
    }

    /// Returns the cost of the durable subscriptions that can receive a message together with one
    /// to `destination`. With an `owner`, counts only the subscriptions that are charged to that
    /// account.
    pub(crate) fn overlapping_durable_cost(
        &self,
        destination: &Destination,
        header_bytes: usize,
        owner: Option<&Account>,
    ) -> u64 {
        let members: Vec<_> = destination.members().collect();
        let overlaps = |other: &Destination| {
            // Comparing two composites member by member would itself be expensive.
            (destination.is_composite() && other.is_composite())
                || members.iter().any(|it| it.overlaps(other))
        };
        let has_selector = |topic: &Topic| {
            topic
                .durable
                .values()
                .any(|filter| filter.selector.is_some())
        };
        let topics = self
            .topics
            .values()
            .filter(|topic| has_selector(topic) && overlaps(&topic.destination));
        let mut cost = 0;
        for (key, filter) in topics.flat_map(|topic| &topic.durable) {
            let payer = self
                .queue(*key)
                .and_then(|queue| queue.usage().charge())
                .map(Charge::account);
            if owner.is_none() || payer == owner {
                cost += filter.cost(header_bytes);
            }
        }
        cost
    }

    /// Returns whether a message with `header_bytes` of headers can be routed to `destination` in
    /// one step.
    pub(crate) fn is_routing_affordable(
        &self,
        destination: &Destination,
        header_bytes: usize,
    ) -> bool {
        // Only a composite can reach a subscription more than once. Otherwise the number of copies
        // is at most the number of subscriptions.
        let copy_cost = if destination.is_composite() {
            COPY_COST
        } else {
            0
        };
        let mut cost = 0;
        for to in self.recipients(destination) {
            cost += copy_cost;
            if let Some(Target::Topic(topic)) = self.find(&to)
                && let Some(topic) = self.topics.get(&topic).expected()
            {
                cost += topic
                    .durable
                    .values()
                    .map(|filter| copy_cost + filter.cost(header_bytes))
                    .sum::<u64>();
            }
            if cost > MAX_ATOMIC_COST {
                return false;
            }
        }
        true
    }

    /// Builds the store operation that persists `routed` for all of its recipients. Returns `None`
    /// if none of them stores the message. The `transaction` closure supplies the enclosing store
    /// transaction, and is called only if the message is persisted.
    pub(crate) fn append_operation(
        &self,
        routed: &RoutedMessage,
        reason: EnqueueReason,
        transaction: impl FnOnce() -> Option<StoreTransaction>,
    ) -> Option<StoreOperation> {
        if !routed.message.is_persistent() {
            return None;
        }
        let parts = std::iter::once(routed).chain(&routed.forwards);
        let mut copies = parts.flat_map(|part| self.stored_copies(part)).peekable();
        let (queue, first) = copies.next()?;
        let (stored, message) = (first.id(), Arc::clone(first.body().expected()?));
        let mut recipients: Arc<[Addressee]> = Arc::<[Addressee; 1]>::clone(queue.addressee());
        if copies.peek().is_some() {
            let all = std::iter::once((queue, first)).chain(copies).enumerate();
            let address = |(index, (queue, copy)): (usize, (&Queue, &MessageRef))| {
                debug_assert_eq!(
                    copy.id(),
                    stored.nth(index),
                    "stored copies must have consecutive ids"
                );
                let header = copy
                    .body()
                    .expected()
                    .and_then(|it| it.headers().destination.clone());
                let header = if header == message.headers().destination {
                    None
                } else {
                    header
                };
                Addressee {
                    header,
                    ..queue.addressee()[0].clone()
                }
            };
            recipients = all.map(address).collect();
        }

        let transaction = transaction();
        Some(StoreOperation::Append {
            stored,
            recipients,
            reason,
            message,
            delivery_time: None,
            transaction,
        })
    }

    /// Returns the queues that store `routed` and their references to it, ignoring its `forwards`.
    pub(crate) fn stored_copies<'a>(
        &'a self,
        routed: &'a RoutedMessage,
    ) -> impl Iterator<Item = (&'a Queue, &'a MessageRef)> {
        let own = if let Target::Queue(key) = routed.target {
            Some((key, &routed.message))
        } else {
            None
        };
        let copies = routed
            .copies
            .iter()
            .map(|(key, copy)| (*key, copy))
            .chain(own);
        copies.filter_map(|(key, copy)| {
            let queue = self.queue(key).expected()?;
            queue.stores(copy).then_some((queue, copy))
        })
    }

    pub(crate) fn name(&self, target: Target) -> Option<&Destination> {
        match target {
            Target::Queue(queue) => self.queue(queue).map(Queue::destination),
            Target::Topic(topic) => self.topics.get(&topic).map(|topic| &topic.destination),
        }
    }

    pub(crate) fn config(&self) -> &BrokerConfig {
        &self.config
    }

    /// Returns the queues and topics that have been empty and unused for at least their idle
    /// timeout. Idleness is sampled each time this method is called.
    pub(crate) fn idle(&self, now: Timestamp) -> impl Iterator<Item = &Destination> {
        self.config
            .idle_destination_timeout
            .into_iter()
            .flat_map(move |timeout| {
                let queues = self
                    .queues
                    .values()
                    .filter(|queue| !queue.destination().is_topic());
                let queues = queues.map(|it| {
                    (
                        it.destination(),
                        it.usage(),
                        it.backlog().len() == 0 && !it.is_paused(),
                    )
                });
                let topics = self
                    .topics
                    .values()
                    .map(|it| (&it.destination, &it.usage, it.queues().next().is_none()));
                queues
                    .chain(topics)
                    .filter_map(move |(destination, usage, is_empty)| {
                        // The consumer queue of a virtual topic must collect messages while its
                        // consumers are offline.
                        let is_exempt = destination.is_temporary()
                            || self.config.virtual_topic(destination).is_some()
                            || self.is_declared(destination);
                        let is_idle = !is_exempt && usage.observe(is_empty, now)? >= timeout;
                        // A destination that no client could create again must stay.
                        (is_idle && self.config.may_create(destination)).then_some(destination)
                    })
            })
    }

    /// Unregisters a destination that is not temporary. The caller must delete its queues.
    pub(crate) fn remove(&mut self, destination: &Destination) {
        self.last_found = None;
        self.changes
            .extend(self.find(destination).map(|_| (destination.clone(), false)));
        let names = if destination.is_topic() {
            &mut self.topic_names
        } else {
            &mut self.queue_names
        };
        match names.remove(destination.name()) {
            Some(Target::Topic(topic)) => _ = self.topics.remove(&topic),
            Some(Target::Queue(_)) => _ = self.sorted_queue_names.remove(destination.name()),
            None => {}
        }
        if let Some(source) = forwarded_from(&self.config, destination) {
            self.bindings
                .remove(&source, &Binding::Forward(destination.clone()));
            self.selections.remove(destination);
        }
    }

    pub(crate) fn has_send_limits(&self) -> bool {
        self.has_send_limits
    }

    pub(crate) fn has_policies(&self) -> bool {
        !self.config.policies.is_empty()
    }

    /// Returns the limits that apply to `destination`. Pass `None` for `target` if the destination
    /// has not been created yet.
    pub(crate) fn limits(
        &self,
        destination: &Destination,
        target: Option<Target>,
    ) -> DestinationLimits {
        let resolved = target.and_then(|target| match target {
            Target::Queue(queue) => self.queue(queue).map(|queue| queue.policy().limits),
            Target::Topic(topic) => self.topics.get(&topic).map(|topic| topic.policy.limits),
        });
        resolved.unwrap_or_else(|| Policy::resolve(&self.config, destination).limits)
    }

    fn usage(&self, target: Target) -> Option<&Usage> {
        match target {
            Target::Queue(queue) => self.queue(queue).map(Queue::usage),
            Target::Topic(topic) => self.topics.get(&topic).map(|topic| &topic.usage),
        }
    }

    pub(crate) fn set_charge(&self, target: Target, charge: Charge) {
        if let Some(usage) = self.usage(target).expected() {
            usage.set_charge(charge);
        }
    }

    #[inline]
    pub(crate) fn add_incoming(&self, target: Target) -> UsageToken {
        self.usage(target)
            .expected()
            .map_or_default(Usage::add_incoming)
    }

    /// Returns the number of messages that were sent to `target` but are not enqueued yet, because
    /// they are waiting for a store write or a commit.
    pub(crate) fn incoming(&self, target: Target) -> u64 {
        self.usage(target).map_or(0, Usage::incoming)
    }

    /// If `target` is a queue, returns that queue. If `target` is a topic, returns the subscription
    /// queue with the largest backlog.
    pub(crate) fn longest_queue(&self, target: Target) -> Option<&Queue> {
        self.queues_of(target)
            .max_by_key(|queue| queue.backlog().len())
    }

    /// Returns all queues and topics in creation order. The internal queues that back topic
    /// subscriptions are not included.
    pub(crate) fn list(&self) -> Vec<Destination> {
        let queues = self
            .queues
            .values()
            .map(Queue::destination)
            .filter(|name| !name.is_topic() && !is_internal(name));
        let topics = self
            .topics
            .values()
            .map(|it| &it.destination)
            .filter(|name| !is_internal(name));
        queues.chain(topics).cloned().collect()
    }

    /// Returns the queues that hold a destination's messages: one for a queue destination, or one
    /// per subscription for a topic.
    pub(crate) fn queues_of(&self, target: Target) -> impl Iterator<Item = &Queue> {
        let (queue, topic) = match target {
            Target::Queue(queue) => (Some(queue), None),
            Target::Topic(topic) => (None, self.topics.get(&topic)),
        };
        topic
            .into_iter()
            .flat_map(Topic::queues)
            .chain(queue)
            .filter_map(|key| self.queue(key).expected())
    }

    pub(crate) fn stats(&self, target: Target) -> DestinationStats {
        let topic = if let Target::Topic(topic) = target {
            self.topics.get(&topic)
        } else {
            None
        };
        let mut stats = topic.map_or_default(|topic| topic.stats);
        self.queues_of(target)
            .for_each(|queue| stats.add(&queue.stats()));
        stats
    }

    /// Returns a mutable reference to the counter of duplicate messages dropped for `target`.
    pub(crate) fn duplicate_count(&mut self, target: Target) -> Option<&mut u64> {
        match target {
            Target::Queue(queue) => self.queue_mut(queue).map(Queue::duplicate_count),
            Target::Topic(topic) => self
                .topics
                .get_mut(&topic)
                .map(|topic| &mut topic.stats.duplicates),
        }
    }
}

/// Returns the topic or topic pattern whose messages are forwarded to `destination`, if any.
fn forwarded_from(config: &BrokerConfig, destination: &Destination) -> Option<Destination> {
    // Only its filters forward to the topic of a mailbox.
    if is_internal(destination) {
        return None;
    }
    if destination.is_physical() {
        config.virtual_topic(destination)
    } else {
        Some(destination.clone())
    }
}
