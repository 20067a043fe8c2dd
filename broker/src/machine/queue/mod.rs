//! A queue: its backlog, dispatcher, policy and statistics.
//!
//! All additions to and removals from the backlog go through [`Queue`], so that the message
//! counters always balance: messages added = messages removed + messages pending.

mod arrivals;
mod backlog;
mod browsed;
mod cursor;
mod dispatcher;
mod entry;
mod groups;
mod job_charges;
mod job_ids;
mod last_values;
mod pages;
mod policy;

use std::sync::Arc;

use corriere_core::collections::LookupMap;
use corriere_core::provider::Subscribe;
use corriere_core::quota::Charge;
use corriere_core::time::Moment;
use corriere_core::{Destination, Timestamp, dead_letter};

pub(crate) use arrivals::AgeProbe;
use arrivals::Arrivals;
pub(crate) use backlog::Backlog;
pub use backlog::BrowseCursor;
use backlog::Turn;
pub use browsed::BrowsedMessage;
pub(crate) use browsed::RetryState;
pub(crate) use dispatcher::Dispatcher;
pub(crate) use entry::{Entry, EntryState, Failure, Outgoing};
pub(crate) use job_ids::JobIds;
pub(crate) use last_values::set_send_order;
pub(crate) use pages::MAX_PAGE_SPAN;
pub(crate) use policy::Policy;

use corriere_broker_store::{
    Addressee, EnqueueReason, LifetimeStats, PageSummary, Recipient, RecoveredMessage,
    RemoveReason, ScanRange, SubscriptionName,
};

use super::accounts::Debit;
use super::budget::WorkBudget;
use super::cache::MessageRef;
use super::errors::Expected;
use super::ids::{ConsumerKey, Location, Position, QueueKey, Target, TopicKey};
use super::usage::Usage;
use crate::config::BrokerConfig;
use crate::policy::FullPolicy;
use crate::status::stats::DestinationStats;

#[derive(Debug)]
pub(crate) enum QueueKind {
    PointToPoint,
    /// The queue of a non-durable topic subscription. It is deleted with its last consumer. Only a
    /// shared subscription has a name.
    NonDurable(TopicKey, Option<Arc<str>>),
    /// The queue of a durable topic subscription.
    Durable(TopicKey, SubscriptionName),
}

impl QueueKind {
    /// Returns whether several consumers can compete for the queue's messages.
    pub(crate) fn is_shared(&self) -> bool {
        match self {
            Self::PointToPoint => true,
            Self::NonDurable(_, name) => name.is_some(),
            Self::Durable(_, name) => name.is_shared(),
        }
    }
}

/// Identifies which queue length limit was exceeded. Each variant holds the configured limit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Overflow {
    Pending(u64),
    Length(u64),
}

/// The backlog below which a queue sheds no message, however large.
const MIN_SHEDDING_BACKLOG: u64 = 16;

/// The new messages that a subscription drops for a slow consumer instead of blocking their
/// publishers, as MQTT's users expect. Such a subscription also deletes expired messages instead of
/// dead-lettering them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shedding {
    NonPersistent,
    All,
}

#[derive(Debug)]
pub(crate) struct Queue {
    key: QueueKey,
    /// The destination that this queue belongs to. For a subscription queue, this is the subscribed
    /// topic.
    destination: Destination,
    kind: QueueKind,
    /// The recipient list of a message that is stored for this queue alone, which saves an
    /// allocation per send.
    addressee: Arc<[Addressee; 1]>,
    policy: Arc<Policy>,
    /// `None` unless the queue holds scheduled messages.
    job_ids: Option<Box<JobIds>>,
    /// `None` unless the queue has messages that were sent while the store was nearly full.
    store_charges: Option<Box<StoreCharges>>,
    usage: Usage,
    /// Whether this is a non-durable subscription whose consumer has closed. Requeued messages are
    /// discarded.
    is_closed: bool,
    /// Whether this is a durable subscription that may hold messages of a topic that it has left.
    has_former_topic: bool,
    /// Whether the store may hold settings of this queue.
    has_settings: bool,
    /// `None` unless the queue belongs to a mailbox or to a group of them.
    shedding: Option<Shedding>,
    /// The size of the non-persistent and of the persistent messages. It omits recovered ones.
    backlog_bytes: [u64; 2],
    /// `None` while the queue has neither messages nor consumers.
    arrivals: Option<Box<Arrivals>>,
    backlog: Backlog,
    /// The sequence number that the store assigned to this queue's newest stored message. `None`
    /// after `forget_store_sequence` is called.
    last_store_sequence: Option<u64>,
    dispatcher: Dispatcher,
    /// The queue's statistics. The `pending` and `in_flight` fields are not maintained here,
    /// because they are read from the backlog.
    stats: DestinationStats,
    lifetime_stats: LifetimeStats,
}

/// What a queue's messages take from their senders' shares of the store. A charge outlasts its
/// unloaded entry.
#[derive(Debug, Default)]
struct StoreCharges {
    by_position: LookupMap<Position, Arc<Debit>>,
    /// The sum of the charges.
    bytes: u64,
}

impl Queue {
    pub(crate) fn new(
        key: QueueKey,
        destination: Destination,
        kind: QueueKind,
        policy: Arc<Policy>,
        config: &BrokerConfig,
    ) -> Self {
        let holds_jobs = policy.job_target.is_some();
        let drops_oldest = policy.limits.full_policy == FullPolicy::DropOldest;
        let last_value_key = policy.last_value_key.clone();
        let addressee = match &kind {
            QueueKind::Durable(_, name) => {
                Addressee::subscription(destination.clone(), name.clone())
            }
            _ => Addressee::queue(destination.clone()),
        };
        Self {
            key,
            addressee: Arc::new([addressee]),
            policy,
            job_ids: holds_jobs.then(Box::default),
            destination,
            backlog: Backlog::new(config.prioritized_messages, !holds_jobs, drops_oldest)
                .with_unshared_groups(!kind.is_shared())
                .with_last_value_key(last_value_key),
            kind,
            store_charges: None,
            usage: Usage::default(),
            is_closed: false,
            has_former_topic: false,
            has_settings: false,
            shedding: None,
            backlog_bytes: [0; 2],
            arrivals: None,
            last_store_sequence: Some(0),
            dispatcher: Dispatcher::default(),
            stats: DestinationStats::default(),
            lifetime_stats: LifetimeStats::default(),
        }
    }

    pub(crate) fn key(&self) -> QueueKey {
        self.key
    }

    pub(crate) fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Returns the destination that producers send to: the topic for a subscription queue,
    /// otherwise the queue itself.
    pub(crate) fn target(&self) -> Target {
        match self.kind {
            QueueKind::PointToPoint => Target::Queue(self.key),
            QueueKind::NonDurable(topic, _) | QueueKind::Durable(topic, _) => Target::Topic(topic),
        }
    }

    pub(crate) fn kind(&self) -> &QueueKind {
        &self.kind
    }

    /// Returns the physical destination that the message in `entry` came from.
    ///
    /// For a wildcard or composite subscription, the topic is read from the message's headers. If
    /// the message is paged out or its headers name no physical topic, returns a topic named after
    /// the subscription's pattern, with `*`, `>` and `,` replaced by `_`. A message of a topic that
    /// the subscription has left counts as one of its current topic.
    pub(crate) fn source_of(&self, entry: &Entry) -> Destination {
        if let Some(former) = self.former_topic_of(entry) {
            return dead_letter::of_former_topic(former, &self.destination).0;
        }
        if self.destination.is_physical() {
            return self.destination.clone();
        }
        let topic = entry
            .body()
            .and_then(|it| it.headers().destination.clone())
            .filter(Destination::is_physical);
        let substitute =
            || Destination::topic(&self.destination.name().replace(['*', '>', ','], "_")).ok();
        topic
            .or_else(substitute)
            .unwrap_or_else(|| self.destination.clone())
    }

    /// Returns the topic under which the store files the messages of a durable subscription.
    pub(crate) fn stored_topic(&self) -> &Destination {
        &self.addressee[0].destination
    }

    pub(crate) fn has_former_topic(&self) -> bool {
        self.has_former_topic
    }

    /// Returns the topic of the message in `entry`, if the subscription has left that topic and the
    /// message is in memory.
    #[inline]
    pub(crate) fn former_topic_of<'a>(&self, entry: &'a Entry) -> Option<&'a Destination> {
        if !self.has_former_topic {
            return None;
        }
        let topic = entry.body()?.headers().destination.as_ref()?;
        (!self.destination.includes(topic)).then_some(topic)
    }

    /// Moves a durable subscription to another topic. Its stored topic stays.
    pub(crate) fn change_topic(&mut self, key: TopicKey, topic: Destination, policy: Arc<Policy>) {
        if let QueueKind::Durable(own, _) = &mut self.kind {
            *own = key;
        }
        self.destination = topic;
        self.policy = policy;
        self.has_former_topic = true;
    }

    pub(crate) fn recover_change(&mut self, stored_topic: Destination, has_former_topic: bool) {
        Arc::make_mut(&mut self.addressee)[0].destination = stored_topic;
        self.has_former_topic = has_former_topic;
    }

    /// Describes the entry at `position` for a browse query.
    pub(crate) fn browsed(&self, position: Position, entry: &Entry) -> BrowsedMessage {
        BrowsedMessage {
            location: Location {
                at: self.key.at(position),
                stored: entry.message().id(),
                store_sequence: entry.store_sequence(),
            },
            body: entry.body().cloned(),
            size: entry.message().size(),
            state: entry.public_state(),
            failed_deliveries: entry.failed_deliveries(),
            retry: entry.retry_state(),
            job: self
                .policy
                .job_target
                .clone()
                .map(|target| (target, entry.job_time())),
        }
    }

    pub(crate) fn durable_name(&self) -> Option<&SubscriptionName> {
        if let QueueKind::Durable(_, name) = &self.kind {
            Some(name)
        } else {
            None
        }
    }

    pub(crate) fn addressee(&self) -> &Arc<[Addressee; 1]> {
        &self.addressee
    }

    pub(crate) fn policy(&self) -> &Policy {
        &self.policy
    }

    pub(crate) fn job_ids(&self) -> Option<&JobIds> {
        self.job_ids.as_deref()
    }

    pub(crate) fn job_ids_mut(&mut self) -> Option<&mut JobIds> {
        self.job_ids.as_deref_mut()
    }

    fn index_job(&mut self, position: Position) {
        if let Some(ids) = &mut self.job_ids
            && let Some(entry) = self.backlog.get(position).expected()
        {
            ids.insert(entry.message().job_key(), position);
        }
    }

    pub(crate) fn store_charge(&self, position: Position) -> Option<&Arc<Debit>> {
        self.store_charges.as_ref()?.by_position.get(&position)
    }

    pub(crate) fn charged_bytes(&self) -> u64 {
        self.store_charges.as_ref().map_or(0, |it| it.bytes)
    }

    /// Keeps `charge` until the message at `position` is removed, if that message is stored.
    pub(crate) fn keep_store_charge(&mut self, position: Position, charge: &Arc<Debit>) {
        if self.stored_entry(position).is_some() {
            let charges = self.store_charges.get_or_insert_default();
            charges.by_position.insert(position, Arc::clone(charge));
            charges.bytes += charge.amount();
        }
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    pub(crate) fn usage_mut(&mut self) -> &mut Usage {
        &mut self.usage
    }

    /// Returns the length limit that the queue exceeds, if any. The caller must then drop a
    /// message.
    pub(crate) fn overflow(&self) -> Option<Overflow> {
        let limits = &self.policy.limits;
        let is_exceeded =
            |limit: &u64| self.backlog.deliverable() - self.backlog.in_flight() > *limit;
        let pending = limits
            .pending_limit
            .filter(|_| matches!(self.kind, QueueKind::NonDurable(..)));
        let length = limits
            .max_messages
            .filter(|_| limits.full_policy == FullPolicy::DropOldest);
        pending
            .filter(is_exceeded)
            .map(Overflow::Pending)
            .or(length.filter(is_exceeded).map(Overflow::Length))
    }

    /// Updates the statistics to count a message as `evicted` instead of `discarded`. Call this
    /// after discarding a message to enforce a limit.
    pub(crate) fn count_eviction(&mut self) {
        self.stats.discarded -= 1;
        self.stats.evicted += 1;
    }

    pub(crate) fn set_default_prefetch(&mut self, prefetch: u32) {
        Arc::make_mut(&mut self.policy).prefetch = Some(prefetch);
    }

    pub(crate) fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    pub(crate) fn backlog_mut(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    pub(crate) fn into_backlog(self) -> Backlog {
        self.backlog
    }

    pub(crate) fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    pub(crate) fn dispatcher_mut(&mut self) -> &mut Dispatcher {
        &mut self.dispatcher
    }

    pub(crate) fn stats(&self) -> DestinationStats {
        DestinationStats {
            pending: self.backlog.len(),
            in_flight: self.backlog.in_flight(),
            ..self.stats
        }
    }

    pub(crate) fn lifetime_stats(&self) -> LifetimeStats {
        self.lifetime_stats
    }

    pub(crate) fn duplicate_count(&mut self) -> &mut u64 {
        &mut self.stats.duplicates
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.dispatcher.is_paused()
    }

    /// Keeps a quota charge for as long as the newest message stays. Only scheduled messages have
    /// one.
    pub(crate) fn charge_newest(&mut self, charge: Charge) {
        if let Some(jobs) = self.job_ids_mut() {
            jobs.charge_newest(charge);
        }
    }

    pub(crate) fn set_shedding(&mut self, shedding: Shedding) {
        self.shedding = Some(shedding);
    }

    /// Returns whether the queue drops `message` because it already has `max_bytes` of messages
    /// that it could drop.
    pub(crate) fn sheds(&self, message: &MessageRef, max_bytes: u64) -> bool {
        let [non_persistent, persistent] = self.backlog_bytes;
        let bytes = match self.shedding {
            Some(Shedding::All) => non_persistent + persistent,
            Some(Shedding::NonPersistent) if !message.is_persistent() => non_persistent,
            _ => return false,
        };
        bytes >= max_bytes && self.backlog.len() >= MIN_SHEDDING_BACKLOG
    }

    /// Estimates the space that the queue takes in the store. The sizes of recovered messages are
    /// unknown, so they count as small ones.
    pub(crate) fn estimated_stored_bytes(&self) -> u64 {
        const SMALL_MESSAGE_BYTES: u64 = 256;
        let [_, persistent] = self.backlog_bytes;
        persistent + self.stats.recovered.min(self.backlog.len()) * SMALL_MESSAGE_BYTES
    }

    fn backlog_bytes_for(&mut self, message: &MessageRef) -> &mut u64 {
        &mut self.backlog_bytes[usize::from(message.is_persistent())]
    }

    /// Returns the queue for an expired message from `source`, or `None` to discard the message.
    pub(crate) fn expiry_queue(&self, source: &Destination) -> Option<Destination> {
        if self.shedding.is_some() && !self.policy().has_expiry_queue() {
            return None;
        }
        self.policy().expiry_queue(source)
    }

    pub(crate) fn has_settings(&self) -> bool {
        self.has_settings
    }

    pub(crate) fn note_setting(&mut self) {
        self.has_settings = true;
    }

    /// Returns when the oldest message arrived, or `None` if the queue is empty.
    pub(crate) fn oldest_arrival(&self) -> Option<Timestamp> {
        let arrivals = self.arrivals.as_ref()?;
        arrivals.time_of(self.backlog.heads().map(Position::sequence).min()?)
    }

    /// Like [`Queue::oldest_arrival`], among the ready messages that have never failed.
    pub(crate) fn first_unserved_arrival(&self) -> Option<Timestamp> {
        let heads = self.backlog.unserved_heads();
        let sequence = heads.map(Position::sequence).min()?;
        self.arrivals.as_ref()?.time_of(sequence)
    }

    /// Returns the reads that would bring [`Queue::oldest_arrival`] up to date, if it needs any.
    pub(crate) fn age_probe(&self) -> Option<AgeProbe> {
        let arrivals = self.arrivals.as_ref()?;
        let heads: Vec<_> = self
            .backlog
            .heads()
            .filter(|it| arrivals.is_recovered(*it))
            .collect();
        let version = heads
            .iter()
            .fold(0_u64, |sum, it| sum.wrapping_add(u64::from(*it)));
        if heads.is_empty() || arrivals.is_probed(version) {
            return None;
        }

        let mut probe = AgeProbe {
            queue: self.key,
            version,
            known: Vec::new(),
            messages: Vec::new(),
            pages: Vec::new(),
        };
        for head in heads {
            match self.backlog.get(head) {
                Some(entry) => match entry.body() {
                    Some(body) => probe.known.push(body.headers().timestamp),
                    None => probe.messages.push(entry.message().id()),
                },
                None => probe.pages.push(
                    self.backlog
                        .recovered_range(head, self.addressee[0].recipient()),
                ),
            }
        }
        Some(probe)
    }

    pub(crate) fn end_age_probe(&self, version: u64, sent: Option<Timestamp>) {
        if let Some(arrivals) = &self.arrivals {
            arrivals.end_probe(version, sent);
        }
    }

    /// Returns whether the queue's persistent messages are written to the store.
    pub(crate) fn is_persistent(&self) -> bool {
        !matches!(self.kind, QueueKind::NonDurable(..)) && !self.destination.is_temporary()
    }

    pub(crate) fn stores(&self, message: &MessageRef) -> bool {
        self.is_persistent() && message.is_persistent()
    }

    /// Returns the entry at `position` if its message is in the store.
    pub(crate) fn stored_entry(&self, position: Position) -> Option<&Entry> {
        self.backlog
            .get(position)
            .expected()
            .filter(|entry| self.stores(entry.message()))
    }

    /// Appends a message that is ready for dispatch, and updates the statistics.
    #[inline]
    pub(crate) fn push(
        &mut self,
        message: MessageRef,
        reason: EnqueueReason,
        inherited_place: Option<Position>,
        now: Timestamp,
    ) -> Position {
        match reason {
            EnqueueReason::Sent => {
                self.stats.enqueued += 1;
                self.lifetime_stats.enqueued += u64::from(self.stores(&message));
            }
            EnqueueReason::MovedIn | EnqueueReason::Copied => self.stats.moved_in += 1,
        }

        *self.backlog_bytes_for(&message) += message.size();
        let mut entry = Entry::new(message);
        // Stored messages are enqueued in the order in which the store numbers them.
        if self.stores(entry.message())
            && let Some(last) = &mut self.last_store_sequence
        {
            *last += 1;
            entry.store_sequence = *last;
        }
        if let Some(position) = inherited_place {
            self.backlog.push_at(position, entry);
            return position;
        }

        let position = self.backlog.push(entry);
        self.arrivals
            .get_or_insert_default()
            .record(position.sequence(), now);
        self.index_job(position);
        position
    }

    /// Marks the last store sequence number as unknown, because the store may have assigned numbers
    /// to messages that never reached the queue. Entries added afterwards cannot be unloaded from
    /// memory.
    pub(crate) fn forget_store_sequence(&mut self) {
        self.last_store_sequence = None;
    }

    /// Marks an index page as being read from the store, and returns the range to read. Returns
    /// `None` if the page is already being read.
    pub(crate) fn begin_scan(&mut self, page: Position) -> Option<ScanRange> {
        let subscription = self.durable_name().cloned().map(Recipient::Subscription);
        self.backlog.begin_scan(
            page,
            subscription.unwrap_or_else(|| self.destination.clone().into()),
        )
    }

    /// Recreates a queue entry that was evicted from memory. If an index page (a summary of a range
    /// of evicted entries) still covers the message, removes the message from that page.
    pub(crate) fn restore_unloaded(
        &mut self,
        position: Position,
        message: &RecoveredMessage,
        now: Moment,
    ) {
        self.backlog
            .pages_mut()
            .exclude(position, message.sequence, Some(message.stored));
        let not_before = self.policy.recovered_delivery_time(&message.state, now);
        self.backlog.restore(
            position,
            Entry::recovered(message, self.target(), not_before),
        );
    }

    /// Populates the queue with recovered messages and returns their positions. The messages start
    /// out ready for dispatch, with their bodies paged out.
    pub(crate) fn recover(
        &mut self,
        messages: &[RecoveredMessage],
        pages: &[PageSummary],
        last_sequence: u64,
        stats: LifetimeStats,
        now: Moment,
    ) -> Vec<Position> {
        self.lifetime_stats = stats;
        self.last_store_sequence = Some(last_sequence);
        let target = self.target();
        let entries = messages.iter().map(|message| {
            Entry::recovered(
                message,
                target,
                self.policy.recovered_delivery_time(&message.state, now),
            )
        });
        let positions = self.backlog.recover(pages, entries, last_sequence);
        self.stats.recovered = self.backlog.len();
        if self.backlog.len() > 0 {
            self.arrivals = Some(Box::new(Arrivals::recovered(last_sequence, now.steady)));
        }

        positions
            .iter()
            .for_each(|position| self.index_job(*position));
        if let Some(ids) = &mut self.job_ids {
            ids.add_unread_pages(self.backlog.pages().keys());
        }
        positions
    }

    pub(crate) fn add_consumer(&mut self, key: ConsumerKey, subscribe: &Subscribe) {
        // A topic has already applied the selector.
        let selector = subscribe
            .selector
            .as_ref()
            .filter(|_| !self.destination.is_topic());
        self.dispatcher.add(
            key,
            selector,
            subscribe.priority,
            subscribe.is_exclusive && self.kind.is_shared(),
        );
        if self.dispatcher.exclusive_consumer() == Some(key) {
            self.backlog.groups.revoke_from(|_| true);
        }
    }

    /// Revokes a closed consumer's message groups. Another consumer can take over each group once
    /// the group has no unsettled messages.
    pub(crate) fn revoke_groups(&mut self, key: ConsumerKey) {
        self.backlog.groups.revoke_from(|owner| owner == key);
    }

    /// Selects the next message to dispatch. Returns the message's position and the consumer that
    /// should receive it.
    pub(crate) fn select(
        &mut self,
        max_skips: usize,
        budget: &mut WorkBudget,
    ) -> Option<(Position, ConsumerKey)> {
        // The search has its own budget, so that an ordinary one compares all consumers even at the
        // end of a step.
        let mut search = WorkBudget::default();
        let selected = self
            .dispatcher
            .select(&mut self.backlog, max_skips, &mut search);
        budget.charge(search.spent());
        selected
    }

    /// Marks a message as in flight to `consumer`.
    ///
    /// If the message was reserved for redelivery to this consumer, the round-robin order and the
    /// owner of the message group stay unchanged.
    #[inline]
    pub(crate) fn begin_delivery(
        &mut self,
        position: Position,
        consumer: ConsumerKey,
    ) -> Option<Outgoing> {
        let outgoing = self.backlog.begin_delivery(position, consumer)?;
        self.stats.redelivered += u64::from(outgoing.delivery_count > 1);
        if outgoing.was_ready {
            self.dispatcher.rotate(consumer);
        }
        if self.backlog.has_turns() {
            self.dispatcher
                .set_postponed_next(consumer, !outgoing.takes_turns);
        }
        Some(outgoing)
    }

    /// Gives the turn back to the message at `position`, which the closing `consumer` has only
    /// prefetched. A listener with a slow limit opens a consumer for each message.
    pub(crate) fn rewind_turns(&mut self, consumer: ConsumerKey, position: Position) {
        let is_postponed = self.backlog.get(position).is_some_and(Entry::takes_turns);
        self.dispatcher.set_postponed_next(consumer, is_postponed);
    }

    /// Continues the turns from the message at `position`, which `consumer` has released. Its
    /// prefetched messages have been recalled, so their turns do not count. `had_turn` says that
    /// the message was a postponed one.
    pub(crate) fn resume_turns(
        &mut self,
        consumer: ConsumerKey,
        position: Position,
        had_turn: bool,
    ) {
        let is_other_due = self
            .backlog
            .next_turn(Turn::default())
            .is_some_and(|(_, first)| first != position);
        self.dispatcher
            .set_postponed_next(consumer, is_other_due && !had_turn);
    }

    /// Removes a message and increments the counter for `reason`.
    #[inline]
    pub(crate) fn remove(&mut self, position: Position, reason: RemoveReason) -> Option<Entry> {
        let entry = self.backlog.remove(position)?;
        self.counters(&entry, reason)
            .for_each(|counter| *counter += 1);
        let bytes = self.backlog_bytes_for(entry.message());
        *bytes = bytes.saturating_sub(entry.message().size());
        if let Some(ids) = &mut self.job_ids {
            ids.remove(entry.message().job_key(), position);
        }
        if let Some(charges) = &mut self.store_charges
            && let Some(charge) = charges.by_position.remove(&position)
        {
            charges.bytes -= charge.amount();
            if charges.by_position.is_empty() {
                self.store_charges = None;
            }
        }
        self.shrink_if_empty();
        Some(entry)
    }

    /// Frees the memory that an empty queue does not need. A collection keeps its last allocation
    /// when it is emptied, and these allocations add up to several times the size of the queue.
    pub(crate) fn shrink_if_empty(&mut self) {
        if self.backlog.len() == 0 {
            self.backlog_bytes = [0; 2];
            let has_consumers = self.dispatcher.has_consumers();
            self.backlog.shrink(has_consumers);
            self.dispatcher.shrink();
            match &mut self.arrivals {
                Some(arrivals) if has_consumers => arrivals.clear(),
                _ => self.arrivals = None,
            }
        }
    }

    /// Reverses [`Queue::remove`]. A message that was removed for dead-lettering loses its
    /// redelivery delay.
    pub(crate) fn restore(&mut self, position: Position, mut entry: Entry, reason: RemoveReason) {
        self.counters(&entry, reason)
            .for_each(|counter| *counter -= 1);
        *self.backlog_bytes_for(entry.message()) += entry.message().size();
        if reason != RemoveReason::MovedOut {
            entry.not_before = Timestamp(0);
        }
        self.backlog.restore(position, entry);
        self.index_job(position);
    }

    fn counters(&mut self, entry: &Entry, reason: RemoveReason) -> impl Iterator<Item = &mut u64> {
        let is_stored = self.stores(entry.message());
        let (stats, lifetime) = (&mut self.stats, &mut self.lifetime_stats);
        let (counter, lifetime_counter) = match reason {
            RemoveReason::Acknowledged => {
                (&mut stats.acknowledged, Some(&mut lifetime.acknowledged))
            }
            RemoveReason::DeadLettered => {
                (&mut stats.dead_lettered, Some(&mut lifetime.dead_lettered))
            }
            RemoveReason::Expired => (&mut stats.expired, None),
            RemoveReason::Discarded => (&mut stats.discarded, None),
            RemoveReason::Purged => (&mut stats.purged, None),
            RemoveReason::MovedOut => (&mut stats.moved_out, None),
        };
        std::iter::once(counter).chain(lifetime_counter.filter(|_| is_stored))
    }

    /// Closes a non-durable subscription's queue. The caller must discard its waiting messages.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Discards and returns all messages except the `in_flight` ones.
    pub(crate) fn discard_waiting(&mut self, in_flight: impl Iterator<Item = Position>) -> Backlog {
        let discarded = self.backlog.split_off_waiting(in_flight);
        self.stats.discarded += discarded.len();
        discarded
    }
}
