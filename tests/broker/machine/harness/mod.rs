//! Test harness for the broker state machine, with a pausable fake store, per-consumer inboxes and
//! a manual clock. After each step, it checks that every destination's statistics account for all
//! of its messages.

mod commands;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::{
    Batch, BatchId, ConnectionKey, Discard, Effects, FlowWarning, Input, Machine, PageKey,
    QuarantinedMessage, RequestId,
};
use corriere_broker::{BrokerConfig, DestinationStats, OperationCounts as Managed};
use corriere_broker_store::{
    Attempt, AttemptSlot, DeliveryState, DispatchMark, EnqueueReason, Recovered, RecoveredMessage,
    ScanRange, StoreError, StoreOperation, StoredId, group_key, readdress,
};
use corriere_core::provider::{Command, Confirmation, Dispatch, Event, ProviderError};
use corriere_core::time::Moment;
use corriere_core::{Destination, Message, RedeliveryPolicy, SessionId, SubscriptionId, Timestamp};

pub(crate) use self::commands::*;
pub(crate) use super::messages::*;

/// The time at which the test harness's simulated clock starts.
pub(crate) const NOW: Timestamp = Timestamp(1_000_000);

pub(crate) type Outcome = Result<Confirmation, ProviderError>;

/// The ids that identify a consumer or browser in commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Consumer {
    pub(crate) connection: ConnectionKey,
    pub(crate) session: SessionId,
    pub(crate) subscription: SubscriptionId,
}

#[derive(Debug)]
pub(crate) struct Harness {
    pub(crate) machine: Machine,
    pub(crate) now: Timestamp,
    /// How far the wall clock is ahead of `now`.
    pub(crate) skew_millis: i64,
    /// Batches that the store has not completed.
    pub(crate) pending_batches: VecDeque<BatchId>,
    /// One flag per entry in `pending_batches`: `true` if the batch moves a message between
    /// destinations. Moves are tracked because a full store accepts or rejects them independently
    /// of sends.
    moves: VecDeque<bool>,
    /// All operations submitted to the store.
    pub(crate) operations: Vec<StoreOperation>,
    /// The length of `operations` after each batch. A crash can leave any of these prefixes in the
    /// store.
    pub(crate) batch_ends: Vec<usize>,
    /// Whether batches wait for [`Harness::complete_batch`] instead of completing immediately.
    pub(crate) store_paused: bool,
    /// How many times the broker has asked a full store to start accepting new messages again.
    pub(crate) resume_count: u32,
    pub(crate) wake_at: Option<Timestamp>,
    /// The ids of the messages that are waiting to be paged in.
    pub(crate) loads: Vec<StoredId>,
    pub(crate) scans: Vec<(PageKey, ScanRange)>,
    pub(crate) quarantined_pages: usize,
    /// The messages that are currently being spilled to temporary storage.
    pub(crate) spilling: Vec<(StoredId, Arc<Message>)>,
    pub(crate) spilled: BTreeMap<StoredId, Arc<Message>>,
    pub(crate) warnings: Vec<FlowWarning>,
    pub(crate) discards: Vec<Discard>,
    pub(crate) quarantined: Vec<QuarantinedMessage>,
    /// The destination events and prefetch events that the broker emitted, each with the connection
    /// that it was sent to.
    pub(crate) events: Vec<(ConnectionKey, Event)>,
    /// The browsers that reached the end of their queue, each with the number of messages in its
    /// inbox at that moment.
    pub(crate) browse_ends: Vec<(Consumer, usize)>,
    /// The slow-consumer events that the broker emitted, each with the connection that it was sent
    /// to.
    pub(crate) slow_consumers: Vec<(ConnectionKey, Event)>,
    pub(crate) admin_results: Vec<(RequestId, Result<Managed, ProviderError>)>,
    /// The bitmaps of dispatched messages that the broker has saved, keyed by the store slot that
    /// holds each. Saving to a slot overwrites its previous bitmap.
    pub(crate) marks: BTreeMap<u32, DispatchMark>,
    /// All writes to the store's log of delivery attempts, in order. Each entry holds a consumer's
    /// slot in that log and the new value, where `None` clears the slot.
    pub(crate) attempts: Vec<(AttemptSlot, Option<Attempt>)>,
    /// Whether each step checks the counters of every destination and subscription. A test that
    /// creates thousands of them turns this off during its setup, which would otherwise take
    /// quadratic time.
    pub(crate) checks_counters: bool,
    outcomes: BTreeMap<RequestId, Outcome>,
    inboxes: BTreeMap<(ConnectionKey, SubscriptionId), Vec<Dispatch>>,
    browsers: Vec<Consumer>,
    last_request_id: u64,
    last_connection: u64,
    last_number: u64,
}

/// Returns the redelivery policy that most tests use: at most three deliveries, one second apart.
pub(crate) fn policy() -> RedeliveryPolicy {
    RedeliveryPolicy::default().with_maximum_redeliveries(Some(2))
}

impl Harness {
    pub(crate) fn new() -> Self {
        Self::with_config(BrokerConfig {
            redelivery: policy(),
            ..BrokerConfig::default()
        })
    }

    pub(crate) fn with_config(config: BrokerConfig) -> Self {
        Self::from_machine(Machine::new(config))
    }

    /// Creates a harness whose store supports paging.
    pub(crate) fn with_paging(config: BrokerConfig) -> Self {
        Self::from_machine(Machine::recovered(config, Recovered::default(), true, NOW))
    }

    pub(crate) fn from_machine(machine: Machine) -> Self {
        Self {
            machine,
            loads: Vec::new(),
            scans: Vec::new(),
            quarantined_pages: 0,
            spilling: Vec::new(),
            spilled: BTreeMap::new(),
            warnings: Vec::new(),
            discards: Vec::new(),
            quarantined: Vec::new(),
            events: Vec::new(),
            browse_ends: Vec::new(),
            browsers: Vec::new(),
            slow_consumers: Vec::new(),
            admin_results: Vec::new(),
            marks: BTreeMap::new(),
            attempts: Vec::new(),
            now: NOW,
            skew_millis: 0,
            pending_batches: VecDeque::new(),
            moves: VecDeque::new(),
            operations: Vec::new(),
            batch_ends: Vec::new(),
            store_paused: false,
            resume_count: 0,
            wake_at: None,
            checks_counters: true,
            outcomes: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            last_request_id: 0,
            last_connection: 0,
            last_number: 0,
        }
    }

    fn moment(&self) -> Moment {
        Moment {
            steady: self.now,
            skew_millis: self.skew_millis,
        }
    }

    pub(crate) fn step(&mut self, input: Input) {
        let effects = self.machine.step(self.moment(), input);
        self.apply_effects(effects);
        while !self.store_paused && !self.pending_batches.is_empty() {
            self.complete_batch(Ok(()));
        }
    }

    fn apply_effects(&mut self, effects: Effects) {
        self.wake_at = effects.wake_at;
        self.resume_count += u32::from(effects.resume_appends);
        for Batch {
            id: batch,
            operations,
            ..
        } in effects.store
        {
            assert!(!operations.is_empty(), "empty store batch");
            self.pending_batches.push_back(batch);
            self.moves.push_back(operations.iter().any(is_moved_in));
            self.operations.extend(operations);
            self.batch_ends.push(self.operations.len());
        }

        self.loads.extend(effects.load);
        self.scans.extend(effects.scan);
        self.quarantined_pages += effects.quarantined_pages.len();
        let spilled = effects
            .spill
            .into_iter()
            .map(|request| (request.id, request.message));
        self.spilled.extend(spilled.clone());
        self.spilling.extend(spilled);
        effects
            .remove_spilled
            .iter()
            .for_each(|id| drop(self.spilled.remove(id)));
        self.warnings.extend(effects.flow_warnings);
        self.discards.extend(effects.discards);
        self.quarantined.extend(effects.quarantined);
        self.marks.extend(effects.marks);
        self.attempts.extend(
            effects
                .attempts
                .iter()
                .map(|update| (update.slot, update.attempt)),
        );
        self.events.extend(effects.notifications);
        self.admin_results.extend(effects.admin_results);
        self.slow_consumers.extend(effects.slow_consumers);
        for (connection, batch) in effects.deliveries {
            assert!(!batch.is_empty(), "empty delivery batch");
            for dispatch in batch {
                self.inboxes
                    .entry((connection, dispatch.subscription))
                    .or_default()
                    .push(dispatch);
            }
        }

        for key in effects.browse_ends {
            let browser = self
                .browsers
                .iter()
                .find(|browser| (browser.connection, browser.subscription) == key);
            let browser = *browser.expect("end of browse belongs to a known browser");
            let browsed = self.inboxes.get(&key).map_or(0, Vec::len);
            assert!(
                self.browse_ends.iter().all(|(other, _)| *other != browser),
                "{browser:?} ended twice"
            );
            self.browse_ends.push((browser, browsed));
        }

        for (request_id, outcome) in effects.confirmations {
            assert!(
                self.outcomes.insert(request_id, outcome).is_none(),
                "{request_id:?} confirmed twice"
            );
        }
        if self.checks_counters {
            self.check_counters();
        }
    }

    fn check_counters(&self) {
        for subscription in self.machine.durable_subscriptions() {
            assert!(subscription.counts.are_conserved(), "{subscription:?}");
        }
        for destination in self.machine.destinations() {
            let stats = self.machine.stats(&destination).unwrap();
            assert!(stats.are_conserved(), "{destination}: {stats:?}");
            assert!(stats.in_flight <= stats.pending, "{destination}: {stats:?}");
        }
    }

    /// Returns the sequence numbers of all messages submitted to the store for appending, including
    /// retries.
    pub(crate) fn appended(&self) -> Vec<u64> {
        let sequence = |operation: &StoreOperation| match operation {
            StoreOperation::Append { message, .. } => {
                message.headers().message_id.as_ref().map(|id| id.sequence)
            }
            _ => None,
        };
        self.operations.iter().filter_map(sequence).collect()
    }

    pub(crate) fn stored_message(&self, requested: StoredId) -> Option<Arc<Message>> {
        self.operations
            .iter()
            .find_map(|operation| match operation {
                StoreOperation::Append {
                    stored,
                    recipients,
                    message,
                    ..
                } => {
                    let to = recipients.get(requested.0.checked_sub(stored.0)? as usize)?;
                    Some(readdress(message, to.header.as_ref()))
                }
                _ => None,
            })
    }

    /// Simulates a store scan of `range`. Supports only non-transacted sends. Unlike a real store,
    /// it also returns messages that have been removed.
    pub(crate) fn scan(&self, range: &ScanRange) -> Vec<RecoveredMessage> {
        let appended = self
            .operations
            .iter()
            .filter_map(|operation| match operation {
                StoreOperation::Append {
                    stored,
                    recipients,
                    message,
                    ..
                } => Some((
                    stored.nth(
                        recipients
                            .iter()
                            .position(|to| to.recipient() == range.recipient)?,
                    ),
                    message,
                )),
                _ => None,
            });
        let in_range = (1..=*range.sequences.end())
            .zip(appended)
            .filter(|(it, _)| range.sequences.contains(it));
        let messages = in_range.map(|(sequence, (stored, message))| RecoveredMessage {
            stored,
            sequence,
            group: group_key(message),
            priority: message.headers().priority,
            expiration: message.headers().expiration,
            size: message.size() as u64,
            state: DeliveryState::default(),
        });
        messages.filter(|message| range.contains(message)).collect()
    }

    pub(crate) fn complete_scans(&mut self) {
        for (page, range) in std::mem::take(&mut self.scans) {
            self.step(Input::Scanned {
                page,
                result: Ok(self.scan(&range)),
            });
        }
    }

    /// Completes scans and loads until none is pending. Returns the number of messages paged in.
    pub(crate) fn complete_loads(&mut self) -> usize {
        let mut count = 0;
        let mut rounds = 0..100_000;
        while !self.loads.is_empty() || !self.scans.is_empty() {
            assert!(rounds.next().is_some(), "paging makes no progress");
            self.complete_scans();
            let requested = std::mem::take(&mut self.loads);
            count += requested.len();
            let messages = requested
                .into_iter()
                .map(|stored| {
                    (
                        stored,
                        Ok(self
                            .spilled
                            .get(&stored)
                            .cloned()
                            .or_else(|| self.stored_message(stored))
                            .unwrap()),
                    )
                })
                .collect();
            self.step(Input::Loaded { messages });
        }
        count
    }

    /// Completes the oldest pending batch with `outcome`.
    pub(crate) fn complete_batch(&mut self, outcome: Result<(), StoreError>) {
        let batch = self
            .pending_batches
            .pop_front()
            .expect("a batch is pending");
        self.moves.pop_front();
        let effects = self
            .machine
            .step(self.moment(), Input::Stored { batch, outcome });
        self.apply_effects(effects);
    }

    /// Returns whether the oldest pending store batch moves a message between destinations.
    pub(crate) fn is_move_next(&self) -> bool {
        self.moves.front() == Some(&true)
    }

    /// Advances the clock. Sends `Input::Tick` at every wakeup time that the state machine requests
    /// along the way.
    pub(crate) fn advance(&mut self, by: Duration) {
        let end = self.now.saturating_add(by);
        while let Some(wake_at) = self.wake_at.filter(|wake_at| *wake_at <= end) {
            self.now = self.now.max(wake_at);
            self.step(Input::Tick);
            self.finish_postponed();
            assert!(
                self.wake_at.is_none_or(|next| next > wake_at),
                "wakeup at {wake_at} made no progress"
            );
        }
        self.now = end;
    }

    /// Ticks until no work is postponed, and returns the number of steps.
    pub(crate) fn finish_postponed(&mut self) -> usize {
        let mut steps = 0;
        while self.wake_at == Some(self.now) {
            self.step(Input::Tick);
            steps += 1;
            assert!(steps < 10_000, "postponed work makes no progress");
        }
        steps
    }

    /// Submits a command without checking its response.
    pub(crate) fn submit(&mut self, connection: ConnectionKey, command: Command) -> RequestId {
        self.last_request_id += 1;
        let request_id = RequestId(self.last_request_id);
        self.step(Input::Command {
            connection,
            request_id,
            command,
        });
        request_id
    }

    pub(crate) fn clear_outcomes(&mut self) {
        self.outcomes.clear();
    }

    /// Returns the response to a request, or `None` while it is pending.
    pub(crate) fn outcome(&self, request_id: RequestId) -> Option<&Outcome> {
        self.outcomes.get(&request_id)
    }

    pub(crate) fn stats(&self, destination: &Destination) -> DestinationStats {
        self.machine.stats(destination).unwrap_or_default()
    }

    /// Returns the sequence numbers of a queue's messages, in order.
    pub(crate) fn pending(&self, destination: &Destination) -> Vec<u64> {
        self.machine
            .pending(destination)
            .iter()
            .map(|id| id.sequence)
            .collect()
    }
}

fn is_moved_in(operation: &StoreOperation) -> bool {
    operation.enqueue_reason() == Some(EnqueueReason::MovedIn)
}
