//! A simple, slow reference model of the broker's delivery semantics, written independently of the
//! implementation.
//!
//! The model is a test oracle. It receives the same inputs as `corriere_broker::machine::Machine`
//! and checks the machine's effects. The model predicts dispatch order, delivery numbers, delivery
//! counts and liveness. Some decisions have several valid outcomes, such as which consumer gets a
//! message. In those cases, the model only checks that the machine's choice is valid. All state is
//! held in vectors and scanned linearly.
//!
//! For each step, call `model.apply(..)`, `machine.step(..)` and `model.check(..)`, in that order.

mod acknowledge;
mod browsers;
mod commands;
mod dedup;
mod deliveries;
mod durable_subscriptions;
mod effects;
mod entry;
mod invariants;
mod lifecycle;
mod management;
mod memory;
mod paging;
mod policies;
mod prefetch;
mod responses;
mod restart;
mod session;
mod store;
mod store_completions;
mod temporaries;
mod transactions;

use std::collections::BTreeSet;
use std::ops::Range;

use corriere_broker::machine::{BatchId, ConnectionKey, RequestId};
use corriere_broker::{BrokerConfig, DestinationStats, OperationCounts};
use corriere_broker_store::{StoreOperation, StoredId};
use corriere_core::provider::Event;
use corriere_core::{Destination, MessageId, Timestamp};

pub use browsers::Browser;
pub use durable_subscriptions::DurableSub;
pub use entry::{
    DeadLetter, DeadLetterCause, Entry, Holder, QueueKey, SubscriptionKey, TransactionKey, id_of,
    transaction_key,
};
pub use responses::ExpectedResponse;
pub use session::{
    CommitPhase, Connection, Origin, PendingEnqueue, PendingSend, Producer, Session, Subscription,
    TransactedSend, Transaction,
};
pub use store::{StoreModel, appended_copies};

pub use temporaries::Temporary;

use invariants::FairnessRun;
use management::PendingCopy;
use responses::PendingRequests;

/// A description of a violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

/// The result of an invariant check.
pub type CheckResult = Result<(), Violation>;

/// Returns early with a formatted `Violation`.
macro_rules! violation {
    ($($argument:tt)*) => {
        return Err($crate::model::Violation(format!($($argument)*)))
    };
}
use violation;

/// A store batch that has not completed yet.
#[derive(Debug)]
struct Batch {
    id: BatchId,
    operations: Vec<StoreOperation>,
}

/// The expected state of the broker.
#[derive(Debug)]
pub struct Model {
    config: BrokerConfig,
    now: Timestamp,
    connections: Vec<Connection>,
    sessions: Vec<Session>,
    producers: Vec<Producer>,
    subscriptions: Vec<Subscription>,
    browsers: Vec<Browser>,
    /// The unanswered `Drain` requests of queue browsers.
    browser_drains: Vec<(RequestId, SubscriptionKey)>,
    temporaries: Vec<Temporary>,
    durable_subs: Vec<DurableSub>,
    /// Durable subscriptions that a resubscribe has replaced. Each is kept until the subscription
    /// that replaces it has been stored.
    replaced: Vec<DurableSub>,
    durable_sub_coverage: [u64; 4],
    /// Connections that watch for temporary destination events.
    watchers: Vec<ConnectionKey>,
    /// The events that the broker must emit for the current input, each with the connection to
    /// notify.
    expected_events: Vec<(ConnectionKey, Event)>,
    /// Prefetch overrides set through the admin API, oldest first.
    prefetches: Vec<(Destination, u32)>,
    window_coverage: [u64; 4],
    policy_coverage: [u64; 2],
    has_had_non_persistent_dead_letter: bool,
    transactions: Vec<Transaction>,
    entries: Vec<Entry>,
    pending_enqueues: Vec<PendingEnqueue>,
    blocked_sends: Vec<PendingSend>,
    batches: Vec<Batch>,
    store: StoreModel,
    /// Whether message bodies may be paged out.
    supports_paging: bool,
    loading: Vec<StoredId>,
    /// Messages that were put back in their source queue after a failed move. The model tolerates a
    /// duplicate load request for these messages, because the move made the broker abandon any load
    /// that was in progress.
    restored: Vec<StoredId>,
    /// Whether sends are blocked on a full store.
    store_is_full: bool,
    /// Whether the store has reported free space since it became full.
    space_available: bool,
    /// Whether the broker is expected to call `resume_appends` on the store in the current step.
    resumes_appends: bool,
    /// The ids of the persisted messages, used to detect duplicate sends.
    stored_ids: BTreeSet<MessageId>,
    requests: PendingRequests,
    /// Pending admin requests and their results so far.
    admin_requests: Vec<(RequestId, OperationCounts)>,
    pending_copies: Vec<PendingCopy>,
    admin_coverage: [u64; 8],
    /// Subscribe, prefetch and drain requests whose response is deferred. The broker responds once
    /// it has dispatched all currently available messages to the subscription.
    awaiting_dispatch: Vec<(SubscriptionKey, RequestId)>,
    /// The id of the request being applied in this step, if it removes messages (an ack,
    /// unsubscribe or admin request). The broker must write the removals before it responds.
    current_ack: Option<RequestId>,
    stats: Vec<(Destination, DestinationStats)>,
    fairness_runs: Vec<FairnessRun>,
    send_count: u64,
    /// The instance ids of the messages whose sends were accepted in this step. Used only when
    /// paging is enabled.
    ///
    /// The dispatch order check allows other messages to overtake these messages. Within one step,
    /// the broker can dispatch another message first and only then free enough memory to accept
    /// these sends.
    just_admitted: Vec<u64>,
    instances: u64,
    positions: u64,
    /// The enqueue numbers of the non-persistent dead letters that timers produced in this step.
    expired_together: Range<u64>,
    overdrafts: u64,
    bound_sends: u64,
    oversized_transactions: u64,
    oversized_overtakes: u64,
    loaded: u64,
    quarantined: u64,
    dead_letter_loads: u64,
    crash_dead_letters: u64,
    deferred_dead_letters: u64,
    reblocked_sends: u64,
    in_doubt: u64,
    resent: u64,
    restarts: u64,
    recovered_prepared: u64,
    browse_coverage: [u64; 3],
    temporary_coverage: [u64; 3],
}

impl Model {
    /// Creates the model of an empty broker. Set `supports_paging` if the store can load message
    /// bodies.
    #[must_use]
    pub fn new(config: BrokerConfig, supports_paging: bool) -> Self {
        Self {
            config,
            now: Timestamp::default(),
            connections: Vec::new(),
            sessions: Vec::new(),
            producers: Vec::new(),
            subscriptions: Vec::new(),
            browsers: Vec::new(),
            browser_drains: Vec::new(),
            temporaries: Vec::new(),
            durable_subs: Vec::new(),
            replaced: Vec::new(),
            durable_sub_coverage: [0; 4],
            watchers: Vec::new(),
            expected_events: Vec::new(),
            prefetches: Vec::new(),
            window_coverage: [0; 4],
            policy_coverage: [0; 2],
            has_had_non_persistent_dead_letter: false,
            transactions: Vec::new(),
            entries: Vec::new(),
            pending_enqueues: Vec::new(),
            blocked_sends: Vec::new(),
            batches: Vec::new(),
            store: StoreModel::default(),
            supports_paging,
            loading: Vec::new(),
            restored: Vec::new(),
            store_is_full: false,
            space_available: false,
            resumes_appends: false,
            stored_ids: BTreeSet::new(),
            requests: PendingRequests::default(),
            admin_requests: Vec::new(),
            pending_copies: Vec::new(),
            admin_coverage: [0; 8],
            awaiting_dispatch: Vec::new(),
            current_ack: None,
            stats: Vec::new(),
            fairness_runs: Vec::new(),
            send_count: 0,
            just_admitted: Vec::new(),
            instances: 0,
            positions: 0,
            expired_together: 0..0,
            overdrafts: 0,
            bound_sends: 0,
            oversized_transactions: 0,
            oversized_overtakes: 0,
            loaded: 0,
            quarantined: 0,
            dead_letter_loads: 0,
            crash_dead_letters: 0,
            deferred_dead_letters: 0,
            reblocked_sends: 0,
            in_doubt: 0,
            resent: 0,
            restarts: 0,
            recovered_prepared: 0,
            browse_coverage: [0; 3],
            temporary_coverage: [0; 3],
        }
    }

    /// Returns the model's current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Returns the messages in all queues, with their delivery state.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the open subscriptions, plus any closed subscriptions whose messages can still be
    /// acknowledged.
    #[must_use]
    pub fn subscriptions(&self) -> &[Subscription] {
        &self.subscriptions
    }

    /// Returns the active and prepared transactions.
    #[must_use]
    pub fn transactions(&self) -> &[Transaction] {
        &self.transactions
    }

    /// Returns every destination for which the model has recorded statistics.
    pub fn destinations(&self) -> impl Iterator<Item = &Destination> {
        self.stats.iter().map(|(destination, _)| destination)
    }

    /// Returns the store batches that have not completed, oldest first.
    pub fn pending_batches(&self) -> impl Iterator<Item = (BatchId, &[StoreOperation])> {
        self.batches
            .iter()
            .map(|batch| (batch.id, &*batch.operations))
    }

    /// Returns the number of sends that the broker accepted without blocking even though they
    /// exceeded the memory limit.
    #[must_use]
    pub fn overdrafts(&self) -> u64 {
        self.overdrafts
    }

    /// Returns how many sends overtook a blocked send because their own message fit in memory. This
    /// happens, for example, if the blocked message is larger than the entire memory limit.
    #[must_use]
    pub fn oversized_overtakes(&self) -> u64 {
        self.oversized_overtakes
    }

    /// Returns how many sends had to wait again because the store ran out of space while writing
    /// them.
    #[must_use]
    pub fn reblocked_sends(&self) -> u64 {
        self.reblocked_sends
    }

    /// Returns how many resends were rejected because the outcome of the original send was not yet
    /// known.
    #[must_use]
    pub fn in_doubt(&self) -> u64 {
        self.in_doubt
    }

    /// Returns the sends that are blocked on memory or store space.
    #[must_use]
    pub fn blocked_sends(&self) -> &[PendingSend] {
        &self.blocked_sends
    }

    fn connection_is_open(&self, key: ConnectionKey) -> bool {
        self.connections
            .iter()
            .any(|connection| connection.key == key && connection.is_open)
    }

    fn subscription(&self, key: &SubscriptionKey) -> Option<&Subscription> {
        self.subscriptions
            .iter()
            .find(|subscription| subscription.key == *key)
    }

    fn subscription_mut(&mut self, key: &SubscriptionKey) -> Option<&mut Subscription> {
        self.subscriptions
            .iter_mut()
            .find(|subscription| subscription.key == *key)
    }

    fn stats_mut(&mut self, destination: &Destination) -> &mut DestinationStats {
        let index = self
            .stats
            .iter()
            .position(|(other, _)| other == destination)
            .unwrap_or_else(|| {
                self.stats
                    .push((destination.clone(), DestinationStats::default()));
                self.stats.len() - 1
            });
        &mut self.stats[index].1
    }
}
