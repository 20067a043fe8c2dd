//! The index, built by applying journal records. It tracks live messages, transactions, statistics,
//! producers and the number of live records in each segment. Its only I/O is reading index
//! [`pages`].
//!
//! Several queues and durable subscriptions can share one message record. Each holds its own
//! reference to the record, so the record's segment and payload file are kept until the last
//! reference is released.

mod changes;
mod facts;
mod owner;
mod pages;
mod producers;
pub(super) mod reader;
mod relocation;
mod salvage;
mod scrubbing;
pub(super) mod shared;
mod size_estimate;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use corriere_core::message::Priority;
use corriere_core::{Destination, MessageId, Timestamp};
use hashlink::DefaultHashBuilder;

pub(crate) use changes::{Changes, Snapshot, TransactionChange, TransactionSnapshot};
pub(crate) use owner::{Owner, QueueState};
pub(crate) use pages::{Page, PageKey};
pub(crate) use producers::Producer;
pub(crate) use salvage::CorruptPage;
pub(crate) use size_estimate::{SizeEstimate, max_change_size, max_transaction_size};

use corriere_broker_store::{
    Attempt, DeliveryState, EnqueueReason, PreparedTransaction, Recipient, Recovered,
    RecoveredMessage, RemoveReason, StoreError, StoreOperation, StoreTransaction, StoredId,
    SubscriptionName,
};

use self::facts::Facts;
use self::owner::Queue;
use self::pages::Pages;
use self::producers::Producers;
use super::attempts::InFlight;
use super::format::change::{AppendMeta, Change, Entry, LargeFile};
use super::format::lsn::Lsn;

#[cfg(not(test))]
type References = BTreeMap<StoredId, Reference>;
#[cfg(test)]
type References = tests::counting_map::CountingMap;

/// An in-memory index of the store's live messages and transactions. It is built by applying
/// journal records in LSN order.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The index entries held in memory, keyed by message id. Ids roughly follow journal order, so
    /// new entries go at the end of the map, and iteration visits the journal almost sequentially.
    references: References,
    /// Queues and durable subscriptions.
    queues: BTreeMap<u32, Queue>,
    queue_numbers: HashMap<Destination, u32, DefaultHashBuilder>,
    subscription_numbers: HashMap<SubscriptionName, u32>,
    /// Durable subscriptions that were recreated during a repair. A subscription is recreated if
    /// its creation record was lost but messages still refer to it. `None` unless the index is in
    /// repair mode.
    inferred: Option<Vec<SubscriptionName>>,
    transactions: HashMap<StoreTransaction, Transaction, DefaultHashBuilder>,
    /// Messages sent by open or prepared transactions.
    uncommitted: BTreeMap<StoredId, Reference>,
    producers: Producers,
    facts: Facts,
    pages: Pages,
    /// Paged messages that were in flight during a crash, and whose flag did not fit in the
    /// checkpoint. [`Index::scan`] reports them as possibly delivered.
    flagged_in_memory: BTreeSet<StoredId>,
    /// Number of live records in each segment, keyed by the segment's base LSN.
    segments: BTreeMap<u64, u64>,
    counters: Counters,
    /// The messages that changed since the last checkpoint. The value is `true` if the checkpoint
    /// database already contains the message. If it does not, removing the message requires no
    /// checkpoint write.
    changed: BTreeMap<StoredId, bool>,
    ended_transactions: Vec<TransactionChange>,
    removed_queues: Vec<u32>,
    /// The messages of deleted queues and subscriptions. These messages stay in `references` until
    /// `purge_orphans` removes them.
    orphans: Vec<BTreeMap<u64, StoredId>>,
    /// Reference count of each file that holds a large message's payload.
    large: HashMap<StoredId, u32>,
    dead_large: Vec<StoredId>,
    /// Estimated size of the index in a checkpoint.
    size: SizeEstimate,
}

/// Monotonic counters from which the journal assigns ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    /// The highest message id ever used.
    pub(crate) last_id: StoredId,
    /// The last transaction number assigned.
    pub(crate) transaction: u64,
    /// The sequence number of the most recently prepared XA transaction.
    pub(crate) prepared: u64,
    /// Number of queues and durable subscriptions ever created.
    pub(crate) queues: u64,
}

/// A message's index entry: the location and metadata of a live message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reference {
    pub(crate) lsn: Lsn,
    /// Record length in bytes.
    pub(crate) length: u32,
    /// The numeric id of the queue or durable subscription that holds the message.
    pub(crate) queue: u32,
    /// The message's sequence number within its queue. The value is 0 while the sending transaction
    /// is uncommitted.
    pub(crate) sequence: u64,
    pub(crate) group: Option<u32>,
    pub(crate) size: u64,
    pub(crate) priority: Priority,
    pub(crate) expiration: Option<Timestamp>,
    pub(crate) state: DeliveryState,
    /// The payload file, if this is a large message.
    pub(crate) large: Option<LargeFile>,
}

/// An operation that is applied when its transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Send {
        stored: StoredId,
        reference: Reference,
        enqueue_reason: EnqueueReason,
        producer: Option<(Arc<str>, u64)>,
    },
    Remove {
        stored: StoredId,
        reason: RemoveReason,
    },
}

#[derive(Debug)]
struct Transaction {
    number: u64,
    prepared: Option<u64>,
    operations: Vec<Operation>,
    /// How many of this transaction's operations have been written to the checkpoint, or `None` if
    /// the transaction has never been checkpointed.
    checkpointed_ops: Option<usize>,
    changed: bool,
    /// Whether compaction has moved sends whose `operations` still have the old location.
    is_relocated: bool,
}

impl Index {
    /// Registers a new segment at the end of the journal.
    pub(crate) fn add_segment(&mut self, base: Lsn) {
        self.segments.entry(base.0).or_default();
    }

    pub(crate) fn forget_segment(&mut self, base: Lsn) {
        self.segments.remove(&base.0);
    }

    /// Retains only the segments whose base LSN is in `bases`. The slice must be sorted.
    pub(crate) fn retain_segments(&mut self, bases: &[Lsn]) {
        self.segments
            .retain(|base, _| bases.binary_search(&Lsn(*base)).is_ok());
    }

    /// Returns the number of live records in each segment, keyed by base LSN. The records of
    /// uncommitted messages are considered live.
    #[cfg(test)]
    pub(crate) fn segments(&self) -> &BTreeMap<u64, u64> {
        &self.segments
    }

    /// Returns the estimated size of the index in a checkpoint.
    pub(crate) fn size(&self) -> SizeEstimate {
        SizeEstimate {
            others: self.size.others
                + self.producers.size()
                + self.facts.size()
                + size_estimate::of_page_ins(self.pages.messages),
            ..self.size
        }
    }

    /// Applies the next journal record to the index. A record that updates an unknown message or
    /// transaction is ignored.
    pub(crate) fn apply(&mut self, entry: Entry) {
        self.page_in_for(&entry.change, false);
        self.apply_resident(entry);
    }

    /// Applies a journal record to the index. Call [`Index::page_in_for`] first, so that the
    /// affected index entries are in memory.
    fn apply_resident(&mut self, entry: Entry) {
        match entry.change {
            Change::Append(appended) => self.append(entry.lsn, entry.length, &appended),
            Change::CreateSubscription {
                subscription: name,
                topic,
                no_local,
                selector,
                shared,
            } => {
                self.create_subscription(Owner::Subscription {
                    name,
                    topic,
                    no_local,
                    selector,
                    shared,
                });
            }
            Change::SubscriptionOffline {
                subscription,
                since,
            } => self.set_offline(&subscription, since),
            Change::RemoveSubscription(name) => self.remove_owner(&Recipient::Subscription(name)),
            Change::RemoveQueue(queue) => self.remove_owner(&queue.into()),
            Change::Relocate(copy) => self.relocate(entry.lsn, &copy),
            Change::Page(page) => self.apply_page(entry.lsn, entry.length, &page),
            Change::Unknown => {}
            Change::Remove {
                stored,
                reason,
                transaction: None,
            } => self.remove(stored, reason),
            Change::Remove {
                stored,
                reason,
                transaction: Some(transaction),
            } => {
                self.add_operation(transaction, Operation::Remove { stored, reason });
            }
            Change::DeliveryState { stored, state } => self.set_state(stored, state),
            Change::PutFact(fact) => {
                // A repair can replay a fact that it has already salvaged from the checkpoint.
                // The fact then replaces itself, and must keep its message.
                if let Some(old_message) = self.facts.remove(&fact.key)
                    && fact.message != Some(old_message)
                {
                    self.remove(old_message, RemoveReason::Discarded);
                }
                self.facts.insert(fact);
            }
            Change::DeleteFact(key) => self.delete_fact(&key),
            Change::Prepare(xid) => {
                self.counters.prepared += 1;
                let order = self.counters.prepared;
                let transaction = self.transaction(StoreTransaction::Xa(xid));
                transaction.prepared = Some(order);
            }
            Change::Commit(transaction) => self.commit(&transaction),
            Change::Rollback(transaction) => self.roll_back(&transaction),
        }
    }

    /// Looks up a message's index entry in memory. Finds uncommitted messages, but does not search
    /// index pages on disk.
    pub(crate) fn find(&self, stored: StoredId) -> Option<Reference> {
        self.visible(stored)
            .or_else(|| self.uncommitted.get(&stored))
            .copied()
    }

    /// Returns the index entries held in memory, including entries for uncommitted messages, in no
    /// particular order.
    pub(crate) fn live(&self) -> impl Iterator<Item = (StoredId, Reference)> {
        let visible = self
            .references
            .iter()
            .filter(|(_, reference)| self.has_owner(reference));
        visible
            .chain(&self.uncommitted)
            .map(|(stored, reference)| (*stored, *reference))
    }

    /// Returns the number of messages in queues and durable subscriptions.
    pub(crate) fn messages(&self) -> usize {
        self.pages.messages as usize + self.references.len()
            - self.orphans.iter().map(BTreeMap::len).sum::<usize>()
    }

    /// Rolls back all open transactions except prepared XA transactions, because only prepared
    /// transactions can be completed after a restart.
    pub(crate) fn drop_open(&mut self) {
        for id in self.open_transactions() {
            self.roll_back(&id);
        }
        self.page_in_prepared_acks();
    }

    fn open_transactions(&self) -> Vec<StoreTransaction> {
        let open = self
            .transactions
            .iter()
            .filter(|(_, transaction)| transaction.prepared.is_none());
        open.map(|(id, _)| id.clone()).collect()
    }

    /// Pages in the messages that prepared transactions acknowledge, because the broker needs them
    /// at startup.
    pub(crate) fn page_in_prepared_acks(&mut self) {
        for stored in self.prepared_acks() {
            self.page_in(stored);
        }
    }

    fn prepared_acks(&self) -> BTreeSet<StoredId> {
        let prepared = self
            .transactions
            .values()
            .filter(|it| it.prepared.is_some());
        let acknowledged = |operation: &Operation| match operation {
            Operation::Remove { stored, .. } => Some(*stored),
            Operation::Send { .. } => None,
        };
        let operations = prepared.flat_map(|it| &it.operations);
        operations.filter_map(acknowledged).collect()
    }

    /// Drops the attempts that have ended in a prepared transaction, whose rollback counts them.
    /// The broker clears their slots, but a power cut can undo that.
    fn interrupted(&self, mut attempts: Vec<Attempt>) -> Vec<Attempt> {
        let acknowledged = self.prepared_acks();
        attempts.retain(|attempt| !acknowledged.contains(&attempt.stored));
        attempts
    }

    /// Updates the messages that were in flight when the broker crashed. Each interrupted attempt
    /// is treated as a failed delivery. Dispatched messages with no failed delivery are only
    /// flagged as redelivered.
    pub(crate) fn apply_in_flight(
        &mut self,
        InFlight {
            attempts,
            dispatched,
        }: InFlight,
    ) {
        for attempt in self.interrupted(attempts) {
            self.apply_attempt(attempt);
        }
        self.page_in_all(&dispatched);
        for stored in dispatched {
            if let Some(state) = self
                .visible(stored)
                .map(|it| it.state)
                .filter(|it| it.failed_deliveries == 0)
            {
                self.set_state(
                    stored,
                    DeliveryState {
                        possibly_delivered: true,
                        ..state
                    },
                );
            }
        }
    }

    /// Returns the size that the index will have once the `dispatched` messages are paged in, or
    /// `None` if none of them is paged. The size omits the allowance for such messages, which they
    /// are about to use.
    pub(crate) fn size_with_in_flight(
        &self,
        dispatched: &BTreeSet<StoredId>,
    ) -> Option<SizeEstimate> {
        let absent = dispatched
            .iter()
            .filter(|stored| self.find(**stored).is_none())
            .count();
        let bytes = self.pages.messages.min(absent as u64) * size_estimate::PAGE_IN_BYTES;
        if bytes == 0 {
            return None;
        }
        let mut size = self.size;
        size += SizeEstimate {
            references: bytes,
            unwritten: bytes,
            others: self.producers.size() + self.facts.size(),
        };
        Some(size)
    }

    /// Takes the paged messages out of `dispatched`, and flags them as redelivered without changing
    /// the checkpoint.
    pub(crate) fn flag_in_memory(&mut self, dispatched: &mut BTreeSet<StoredId>) {
        let (resident, paged): (BTreeSet<_>, BTreeSet<_>) = dispatched
            .iter()
            .copied()
            .partition(|stored| self.find(*stored).is_some());
        *dispatched = resident;
        self.flagged_in_memory = paged;
    }

    /// Updates a message's delivery count after a crash interrupted its delivery. Does nothing if
    /// the message no longer exists.
    fn apply_attempt(&mut self, attempt: Attempt) {
        self.page_in(attempt.stored);
        let Some(reference) = self.visible(attempt.stored) else {
            return;
        };
        let mut state = reference.state;
        if state.failed_deliveries < attempt.delivery {
            state.failed_deliveries = attempt.delivery;
            self.set_state(attempt.stored, state);
        }
    }

    /// Returns the operations that have the effect of [`Index::drop_open`] and
    /// [`Index::apply_in_flight`].
    pub(crate) fn recovery_operations(
        &mut self,
        InFlight {
            attempts,
            dispatched,
        }: InFlight,
    ) -> Result<Vec<StoreOperation>, StoreError> {
        let mut deliveries: BTreeMap<_, _> =
            dispatched.into_iter().map(|stored| (stored, 0)).collect();
        for Attempt { stored, delivery } in self.interrupted(attempts) {
            let highest = deliveries.entry(stored).or_default();
            *highest = delivery.max(*highest);
        }

        let mut operations: Vec<_> = self
            .open_transactions()
            .into_iter()
            .map(StoreOperation::Rollback)
            .collect();
        for (stored, delivery) in deliveries {
            let Some(Reference {
                state: old,
                sequence: 1..,
                ..
            }) = self.locate(stored)?
            else {
                continue;
            };
            let mut state = DeliveryState {
                failed_deliveries: old.failed_deliveries.max(delivery),
                ..old
            };
            state.possibly_delivered |= state.failed_deliveries == 0;
            if state != old {
                operations.push(StoreOperation::DeliveryState { stored, state });
            }
        }
        Ok(operations)
    }

    /// Builds the recovered state that the store passes to the broker at startup.
    pub(crate) fn recovered(&self) -> Recovered {
        let mut recovered = Recovered {
            prepared: self.prepared(),
            facts: self.facts.to_vec(),
            producers: self.producers.in_order().collect(),
            last_id: self.counters.last_id,
            ..Recovered::default()
        };
        for (number, queue) in &self.queues {
            let messages = self
                .resident(*number, ..)
                .map(|(stored, it)| it.recovered(stored))
                .collect();
            queue.add_to(
                &mut recovered,
                messages,
                self.pages.recovered(*number, queue.state.last_sequence),
            );
        }

        recovered
            .queues
            .sort_unstable_by(|left, right| left.destination.cmp(&right.destination));
        recovered
    }

    fn prepared(&self) -> Vec<PreparedTransaction> {
        let mut prepared = Vec::new();
        for (id, transaction) in &self.transactions {
            let (StoreTransaction::Xa(xid), Some(order)) = (id, transaction.prepared) else {
                continue;
            };
            let mut found = PreparedTransaction {
                xid: xid.clone(),
                sends: Vec::new(),
                ids: Vec::new(),
                acknowledged: Vec::new(),
            };
            for operation in &transaction.operations {
                match operation {
                    Operation::Send {
                        stored,
                        reference,
                        producer,
                        ..
                    } => {
                        let Some(queue) = self.queues.get(&reference.queue) else {
                            continue;
                        };
                        found
                            .sends
                            .push((queue.owner.recipient(), reference.recovered(*stored)));
                        let id = producer.clone();
                        found.ids.push(
                            id.map(|(producer, sequence)| MessageId::new(producer, sequence)),
                        );
                    }
                    Operation::Remove { stored, .. } => {
                        found
                            .acknowledged
                            .extend(self.visible(*stored).map(|_| *stored));
                    }
                }
            }
            prepared.push((order, found));
        }
        prepared.sort_unstable_by_key(|(order, _)| *order);
        prepared.into_iter().map(|(_, found)| found).collect()
    }

    fn append(&mut self, lsn: Lsn, length: u32, appended: &AppendMeta) {
        if appended.transaction.is_none() {
            self.record_producer(appended.enqueue_reason, appended.producer.as_ref());
        }
        self.counters.last_id = self.counters.last_id.max(appended.last_id());
        let mut is_needed = false;
        for (stored, to) in appended.ids().zip(&*appended.recipients) {
            let number = match &to.subscription {
                Some(name) => self.subscription_number(&to.destination, name),
                None => Some(self.queue_number(&to.destination)),
            };
            if let Some(number) = number {
                self.add_reference(stored, appended.reference(lsn, length, number), appended);
                is_needed = true;
            }
        }
        if !is_needed {
            self.dead_large.extend(appended.large.map(|large| large.id));
        }
    }

    /// Adds a message to a queue or subscription. If the message was sent in a transaction, it
    /// becomes visible only when the transaction commits.
    fn add_reference(&mut self, stored: StoredId, reference: Reference, appended: &AppendMeta) {
        self.retain_record(&reference);
        match &appended.transaction {
            None => self.make_visible(stored, reference, appended.enqueue_reason),
            Some(transaction) => {
                self.uncommitted.insert(stored, reference);
                let (enqueue_reason, producer) =
                    (appended.enqueue_reason, appended.producer.clone());
                let operation = Operation::Send {
                    stored,
                    reference,
                    enqueue_reason,
                    producer,
                };
                self.add_operation(transaction.clone(), operation);
            }
        }
    }

    /// Records the producer's sequence number for duplicate detection.
    fn record_producer(
        &mut self,
        enqueue_reason: EnqueueReason,
        producer: Option<&(Arc<str>, u64)>,
    ) {
        // A moved message keeps its original message id, which does not represent a new send.
        if let (EnqueueReason::Sent, Some((name, sequence))) = (enqueue_reason, producer) {
            self.producers.record(Arc::clone(name), *sequence);
        }
    }

    /// Adds a committed message to its queue or subscription. If the subscription has been removed,
    /// releases the message's journal record instead.
    fn make_visible(
        &mut self,
        stored: StoredId,
        mut reference: Reference,
        enqueue_reason: EnqueueReason,
    ) {
        let Some(queue) = self.queues.get_mut(&reference.queue) else {
            self.release_record(reference);
            return;
        };
        queue.state.totals.enqueued += u64::from(enqueue_reason == EnqueueReason::Sent);
        queue.changed = true;
        queue.state.last_sequence += 1;
        reference.sequence = queue.state.last_sequence;
        self.insert_reference(stored, reference);
    }

    /// Inserts a committed message's entry into the in-memory index. The caller must already have
    /// called `retain_record` for the message.
    fn insert_reference(&mut self, stored: StoredId, reference: Reference) {
        if let Some(queue) = self.queues.get_mut(&reference.queue) {
            queue.messages.insert(reference.sequence, stored);
        }
        self.pages.new_residents += 1;
        self.changed.entry(stored).or_insert(false);
        self.size.references += size_estimate::of_reference(&reference);
        self.size.unwritten += size_estimate::of_reference(&reference);
        self.references.insert(stored, reference);
    }

    fn remove(&mut self, stored: StoredId, reason: RemoveReason) {
        let Some(reference) = self.visible(stored).copied() else {
            return;
        };
        self.remove_reference(stored);
        if let Some(queue) = self.queues.get_mut(&reference.queue) {
            match reason {
                RemoveReason::Acknowledged => queue.state.totals.acknowledged += 1,
                RemoveReason::DeadLettered => queue.state.totals.dead_lettered += 1,
                RemoveReason::Expired
                | RemoveReason::Discarded
                | RemoveReason::Purged
                | RemoveReason::MovedOut => {}
            }
            queue.changed = true;
            queue.messages.remove(&reference.sequence);
            // An emptied map keeps its last node, which would add up over many idle queues.
            if queue.messages.is_empty() {
                queue.messages.clear();
            }
        }
    }

    /// Deletes a fact together with its message.
    fn delete_fact(&mut self, key: &str) {
        if let Some(stored) = self.facts.remove(key) {
            self.remove(stored, RemoveReason::Discarded);
        }
    }

    fn remove_reference(&mut self, stored: StoredId) {
        let Some(reference) = self.references.remove(&stored) else {
            return;
        };
        self.size.references -= size_estimate::of_reference(&reference);
        if !*self.changed.entry(stored).or_insert(true) {
            self.changed.remove(&stored);
            self.size.unwritten -= size_estimate::of_reference(&reference);
        }
        self.release_record(reference);
    }

    fn set_state(&mut self, stored: StoredId, state: DeliveryState) {
        if self.visible(stored).is_some()
            && let Some(reference) = self.references.get_mut(&stored)
        {
            reference.state = state;
            self.changed.entry(stored).or_insert(true);
        }
    }

    fn commit(&mut self, transaction: &StoreTransaction) {
        for operation in self.end_transaction(transaction) {
            match operation {
                Operation::Send {
                    stored,
                    reference,
                    enqueue_reason,
                    producer,
                } => {
                    self.record_producer(enqueue_reason, producer.as_ref());
                    self.make_visible(stored, reference, enqueue_reason);
                }
                Operation::Remove { stored, reason } => self.remove(stored, reason),
            }
        }
    }

    fn roll_back(&mut self, transaction: &StoreTransaction) {
        for operation in self.end_transaction(transaction) {
            if let Operation::Send { reference, .. } = operation {
                self.release_record(reference);
            }
        }
    }

    fn add_operation(&mut self, id: StoreTransaction, operation: Operation) {
        self.size.others += size_estimate::of_operation(&operation);
        self.transaction(id).operations.push(operation);
    }

    fn end_transaction(&mut self, id: &StoreTransaction) -> Vec<Operation> {
        let Some(mut transaction) = self.transactions.remove(id) else {
            return Vec::new();
        };
        transaction.update_locations(&self.uncommitted);
        self.size.others -= size_estimate::of_transaction(id);
        self.size.others -= transaction
            .operations
            .iter()
            .map(size_estimate::of_operation)
            .sum::<u64>();
        if let Some(operations) = transaction.checkpointed_ops {
            self.ended_transactions.push(TransactionChange::Ended {
                number: transaction.number,
                operations,
            });
        }

        for operation in &transaction.operations {
            if let Operation::Send { stored, .. } = operation {
                self.uncommitted.remove(stored);
            }
        }
        transaction.operations
    }

    /// Increments the reference count of the segment that holds a message. For a large message,
    /// also increments the reference count of its payload file.
    fn retain_record(&mut self, reference: &Reference) {
        self.adjust_live_count(reference.lsn, 1);
        if let Some(large) = reference.large {
            *self.large.entry(large.id).or_default() += 1;
        }
    }

    /// Decrements the reference count of the segment that holds a message. For a large message,
    /// also decrements the reference count of its payload file.
    fn release_record(&mut self, reference: Reference) {
        self.adjust_live_count(reference.lsn, -1);
        if let Some(large) = reference.large
            && let Some(live) = self.large.get_mut(&large.id)
        {
            *live -= 1;
            if *live == 0 {
                self.large.remove(&large.id);
                self.dead_large.push(large.id);
            }
        }
    }

    fn adjust_live_count(&mut self, lsn: Lsn, delta: i64) {
        if let Some((_, live)) = self.segments.range_mut(..=lsn.0).next_back() {
            *live = live.saturating_add_signed(delta);
        }
    }

    fn transaction(&mut self, id: StoreTransaction) -> &mut Transaction {
        let counters = &mut self.counters;
        let others = &mut self.size.others;
        let row_size = size_estimate::of_transaction(&id);
        let transaction = self.transactions.entry(id).or_insert_with(|| {
            *others += row_size;
            counters.transaction += 1;
            let number = counters.transaction;
            Transaction {
                number,
                prepared: None,
                operations: Vec::new(),
                checkpointed_ops: None,
                changed: true,
                is_relocated: false,
            }
        });
        transaction.changed = true;
        transaction
    }
}

impl AppendMeta {
    /// Builds the message's index entry for one recipient. `queue` is the numeric id of the
    /// receiving queue or durable subscription.
    fn reference(&self, lsn: Lsn, length: u32, queue: u32) -> Reference {
        Reference {
            lsn,
            length,
            queue,
            sequence: 0,
            group: self.group,
            size: self.size,
            priority: self.priority,
            expiration: self.expiration,
            state: DeliveryState {
                not_before: self.delivery_time,
                ..DeliveryState::default()
            },
            large: self.large,
        }
    }
}

impl Reference {
    fn recovered(&self, stored: StoredId) -> RecoveredMessage {
        RecoveredMessage {
            stored,
            sequence: self.sequence,
            group: self.group,
            priority: self.priority,
            expiration: self.expiration,
            size: self.size,
            state: self.state,
        }
    }
}
