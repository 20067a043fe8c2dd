//! The [`Machine`] type and its read-only queries.

use corriere_broker_store::{LifetimeStats, Recipient, SubscriptionName};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, MessageId, Timestamp, TransactionId};

use super::accounts::SpaceAccount;
use super::admission::{Admission, DuplicateDetector, DuplicateIds};
use super::advisories::Advisories;
use super::attempts::AttemptTracker;
use super::budget::StepLimits;
use super::cache::MessageCache;
use super::clients::Clients;
use super::clients::dispatch_marks::DispatchMarks;
use super::context::StepContext;
use super::continuation::OnStored;
use super::destinations::{
    Destinations, DurableSubscriptions, Publications, Replays, RetainedMessages,
};
use super::ids::{ConnectionKey, transaction_key};
use super::late_states::LateStates;
use super::mailboxes::{MailboxStep, Mailboxes};
use super::paging::Pager;
use super::queue::{BrowseCursor, BrowsedMessage, Queue};
use super::scheduler::{Scheduler, SchedulerStep};
use super::store_writes::StoreWrites;
use super::tasks::Tasks;
use super::timers::Timers;
use super::transactions::Transactions;
use super::transfers::Transfers;
use super::warnings::Warnings;
use crate::config::BrokerConfig;
use crate::reserved_names::is_internal;
use crate::status::stats::DestinationStats;
use crate::status::subscriptions::DurableSubscription;

/// The state machine that implements a broker's delivery logic.
///
/// # Calling protocol
///
/// The machine performs no I/O. Create it with [`Machine::new`] or [`Machine::recovered`], then
/// repeat:
///
/// 1. Pass the current time and an `Input` to [`Machine::step`], or several inputs to
///    [`Machine::step_all`].
/// 2. Execute the returned `Effects` in the order in which the fields are declared. Do so before
///    executing the effects of any later step.
/// 3. When an I/O effect completes, pass its result to the machine as listed below. Other inputs
///    may be processed in the meantime.
/// 4. Send `Input::Tick` at `Effects::wake_at`, unless a later step has returned a new wake-up
///    time. Also send it when the wall clock has been set.
///
/// The machine expects these I/O results:
///
/// - One `Input::Stored` for each batch in `Effects::store`.
/// - An `Input::Loaded` that covers each message id in `Effects::load`.
/// - One `Input::Scanned` for each range in `Effects::scan`.
/// - One `Input::Spilled` for all of `Effects::spill`.
///
/// A connection starts with `Input::Connect` and ends with `Command::Close` or
/// `Input::Disconnected`. Except for one-way requests, each request gets exactly one response, in
/// the same step or a later step. Responses can be out of order.
///
/// The runtime calls the parts of a step (`begin_step`, `apply` and `end_step`) itself, to reuse
/// the `Effects`.
///
/// Methods that take `&self` are queries and can be called between any two steps.
#[derive(Debug)]
pub struct Machine {
    pub(super) context: StepContext,
    pub(super) timers: Timers,
    pub(super) tasks: Tasks,
    pub(super) clients: Clients,
    pub(super) attempts: AttemptTracker,
    pub(super) marks: DispatchMarks,
    pub(super) late_states: LateStates,
    pub(super) destinations: Destinations,
    pub(super) durables: DurableSubscriptions,
    pub(super) retained: RetainedMessages,
    pub(super) mailboxes: Mailboxes,
    pub(super) replays: Replays,
    pub(super) publications: Publications,
    pub(super) admission: Admission,
    pub(super) memory_account: SpaceAccount,
    pub(super) store_account: SpaceAccount,
    /// Whether a send has exceeded its share since the store began to use its reserve. The reserve
    /// alone is no fault, because a busy journal enters it before reclaiming its segments.
    pub(super) has_exceeded_store_share: bool,
    pub(super) dedup: DuplicateDetector,
    pub(super) duplicate_ids: DuplicateIds,
    pub(super) scheduler: Scheduler,
    pub(super) cache: MessageCache,
    pub(super) pager: Pager,
    pub(super) warnings: Warnings,
    pub(super) advisories: Advisories,
    pub(super) transactions: Transactions,
    pub(super) transfers: Transfers,
    pub(super) writes: StoreWrites<OnStored>,
}

impl Machine {
    /// Creates a state machine that has no destinations and has paging disabled.
    #[must_use]
    pub fn new(config: BrokerConfig) -> Self {
        let cache = MessageCache::new(config.memory_limit);
        Self {
            context: StepContext::default(),
            timers: Timers::default(),
            tasks: Tasks::default(),
            clients: Clients::default(),
            attempts: AttemptTracker::default(),
            marks: DispatchMarks::default(),
            late_states: LateStates::default(),
            durables: DurableSubscriptions::default(),
            retained: RetainedMessages::new(config.memory_limit, false),
            mailboxes: Mailboxes::default(),
            replays: Replays::default(),
            publications: Publications::default(),
            admission: Admission::new(config.send_timeout),
            memory_account: SpaceAccount::new(cache.terms()),
            store_account: SpaceAccount::default(),
            has_exceeded_store_share: false,
            dedup: DuplicateDetector::default(),
            duplicate_ids: DuplicateIds::default(),
            scheduler: Scheduler::new(&config),
            cache,
            pager: Pager::new(false, &config),
            warnings: Warnings::default(),
            advisories: Advisories::default(),
            transactions: Transactions::default(),
            transfers: Transfers::default(),
            writes: StoreWrites::new(),
            destinations: Destinations::new(config),
        }
    }

    /// Replaces the default sizes at which the machine divides its work.
    #[must_use]
    pub fn with_step_limits(mut self, limits: StepLimits) -> Self {
        self.context.set_limits(limits);
        self.writes.set_max_operations(limits.batch_operations);
        self
    }

    pub(super) fn scheduler(&mut self) -> SchedulerStep<'_> {
        SchedulerStep {
            scheduler: &mut self.scheduler,
            context: &mut self.context,
            timers: &mut self.timers,
            tasks: &mut self.tasks,
            destinations: &mut self.destinations,
            pager: &mut self.pager,
            writes: &mut self.writes,
        }
    }

    pub(super) fn mailboxes(&mut self) -> MailboxStep<'_> {
        MailboxStep {
            mailboxes: &mut self.mailboxes,
            context: &mut self.context,
            timers: &mut self.timers,
            destinations: &mut self.destinations,
            replays: &mut self.replays,
            cache: &mut self.cache,
            advisories: &mut self.advisories,
            writes: &mut self.writes,
            clients: &self.clients,
            durables: &self.durables,
            retained: &self.retained,
        }
    }

    /// Returns the statistics of a destination. For a topic, the statistics are summed over all its
    /// subscriptions. For a wildcard or composite queue, they are summed over the matching queues.
    #[must_use]
    pub fn stats(&self, destination: &Destination) -> Option<DestinationStats> {
        self.destinations
            .find_all(destination)
            .filter(|_| !is_internal(destination))
            .map(|target| self.destinations.stats(target))
            .reduce(|mut sum, stats| {
                sum.add(&stats);
                sum
            })
    }

    /// Returns a queue's statistics for persistent messages, accumulated across restarts.
    #[must_use]
    pub fn lifetime_stats(&self, destination: &Destination) -> Option<LifetimeStats> {
        self.destinations
            .find_queue(destination)
            .map(Queue::lifetime_stats)
    }

    /// Returns the number of batches that the store has not completed yet.
    #[must_use]
    pub fn pending_writes(&self) -> usize {
        self.writes.in_flight()
    }

    /// Returns how many times a queue has been scheduled for dispatch. Tests use this as a measure
    /// of work.
    #[must_use]
    pub fn dispatch_passes(&self) -> u64 {
        self.context.dispatch_passes()
    }

    /// Returns how many times a consumer has been visited to release its prefetched bodies. Tests
    /// use this as a measure of work.
    #[must_use]
    pub fn prefetch_releases(&self) -> u64 {
        self.pager.prefetch_releases()
    }

    /// Returns all destinations sorted by kind and name.
    #[must_use]
    pub fn destinations(&self) -> Vec<Destination> {
        let mut all = self.unsorted_destinations();
        all.sort();
        all
    }

    /// Returns all destinations, for a caller that sorts them after releasing the broker lock.
    pub(crate) fn unsorted_destinations(&self) -> Vec<Destination> {
        self.destinations.list()
    }

    /// Returns all durable subscriptions, sorted by client id and name.
    #[must_use]
    pub fn durable_subscriptions(&self) -> Vec<DurableSubscription> {
        self.durables.list(&self.destinations)
    }

    /// Returns the ids of a queue's messages in queue order. Includes in-flight messages, but omits
    /// messages whose bodies are paged out.
    #[must_use]
    pub fn pending(&self, destination: &Destination) -> Vec<MessageId> {
        let Some(queue) = self.destinations.find_queue(destination) else {
            return Vec::new();
        };
        queue
            .backlog()
            .iter()
            .filter_map(|(_, entry)| entry.body()?.headers().message_id.clone())
            .collect()
    }

    /// Returns the number of messages in a destination whose redelivery delay ends after `now`.
    #[must_use]
    pub fn delayed(&self, destination: &Destination, now: Timestamp) -> u64 {
        let queues = self
            .destinations
            .find_all(destination)
            .flat_map(|target| self.destinations.queues_of(target));
        queues.map(|queue| queue.backlog().delayed(now)).sum()
    }

    /// Returns the number of bytes used by messages in memory, including uncommitted sends. A body
    /// shared by several queues is counted only once.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        self.cache.used()
    }

    /// Returns for how many of a transaction's first sends the subscribers were chosen before the
    /// commit, because memory was short.
    #[must_use]
    pub fn bound_sends(&self, connection: ConnectionKey, transaction: &TransactionId) -> usize {
        self.transactions
            .get(&transaction_key(connection, transaction))
            .map_or(0, |it| it.sends().bound_count())
    }

    /// Returns the queue that holds the messages of a queue destination or durable subscription.
    pub(super) fn queue_of(&self, recipient: &Recipient) -> Option<&Queue> {
        match recipient {
            Recipient::Queue(destination) => self.destinations.find_queue(destination),
            Recipient::Subscription(name) => {
                self.destinations.queue(self.durables.get(name)?.queue)
            }
        }
    }

    /// Returns two sets of statistics for a queue or durable subscription: the counters since
    /// startup, and the lifetime totals, which survive restarts.
    pub(crate) fn queue_stats(&self, recipient: &Recipient) -> (DestinationStats, LifetimeStats) {
        self.queue_of(recipient)
            .map_or_default(|queue| (queue.stats(), queue.lifetime_stats()))
    }

    /// Returns the number of messages that browsing skips because their index page could not be
    /// read.
    #[must_use]
    pub fn unreachable(&self, source: &Recipient) -> u64 {
        self.queue_of(source)
            .map_or(0, |queue| queue.backlog().pages().quarantined())
    }

    /// Returns the name under which a durable subscription is stored, and its topic.
    pub(crate) fn find_subscription(
        &self,
        name: &SubscriptionName,
    ) -> Result<(Recipient, Destination), ProviderError> {
        let stored = self.durables.stored_name(name);
        let recipient = Recipient::Subscription(stored.clone());
        let topic = self
            .queue_of(&recipient)
            .ok_or_else(|| self.durables.not_found(stored))?
            .destination()
            .clone();
        Ok((recipient, topic))
    }

    /// Returns a cursor at the start of a queue, or `None` if the queue does not exist.
    #[must_use]
    pub fn browse_cursor(&self, source: &Recipient) -> Option<BrowseCursor> {
        self.queue_of(source).map(|queue| queue.backlog().cursor())
    }

    /// Reads up to `count` messages from the cursor's position. Returns the messages and the
    /// updated cursor, or `None` at the end of the queue.
    ///
    /// An empty list means that the next queue entries are paged out. Submit
    /// `AdminRequest::LoadPage` to load them, and then call this method again.
    #[must_use]
    pub fn browse(
        &self,
        source: &Recipient,
        mut cursor: BrowseCursor,
        count: usize,
    ) -> Option<(Vec<BrowsedMessage>, BrowseCursor)> {
        let queue = self.queue_of(source)?;
        queue.backlog().advance(&mut { cursor })?;
        let messages = std::iter::from_fn(|| queue.backlog().advance(&mut cursor))
            .take(count)
            .map_while(|(position, entry)| Some(queue.browsed(position, entry?)))
            .collect();
        Some((messages, cursor))
    }
}
