//! Translates store operations into row changes. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::{
    Addressee, Attempt, DeliveryState, EnqueueReason, Fact, Recipient, RecoveredMessage,
    StoreError, StoreOperation, StoreTransaction, StoredId, group_key, send_id,
};
use corriere_core::id::Xid;
use corriere_core::{Destination, Message, Timestamp};

use super::body;
use super::changes::{Change, ChangeBuffer};
use super::pages::Pages;
use super::producers::Producers;
use super::rows::{
    Entry, Outcome, PART_BYTES, PreparedPart, Queue, QueueState, Staged, Subscription, fact_row,
};
use super::tables::{Row, Table};

const MAX_CACHED_ENTRIES: usize = 32_768;
const MAX_MESSAGE_BYTES: usize = 1 << 30;
/// The maximum size of a producer id, client id, selector or subscription name. Each must fit in
/// one row.
const MAX_TEXT_BYTES: usize = 32 << 10;
const OPERATIONS_PER_PREPARED_ROW: usize = 16;

/// The store's in-memory state: the queues, producers and transactions, and a cache of the newest
/// messages.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) buffer: ChangeBuffer,
    pub(super) producers: Producers,
    pub(super) pages: Pages,
    pub(super) transactions: HashMap<StoreTransaction, Transaction>,
    /// The ids of deleted queues and subscriptions that still have messages in the database.
    pub(super) removed_queues: BTreeSet<u64>,
    pub(super) last_message: u64,
    /// The highest row key assigned to a queue, a fact or a prepared transaction. Keys are never
    /// reused.
    pub(super) last_row: u64,
    /// The row and the message of each fact.
    pub(super) facts: HashMap<Arc<str>, (u64, Option<StoredId>)>,
    entries: BTreeMap<u64, Entry>,
    queues: BTreeMap<u64, Queue>,
    queue_ids: HashMap<Recipient, u64>,
    changed_queues: BTreeSet<u64>,
    are_counters_changed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Transaction {
    pub(super) operations: Vec<Staged>,
    /// The keys of this transaction's rows in [`Table::Prepared`].
    pub(super) rows: Vec<u64>,
    /// The error of a rejected operation, which prevents the transaction from committing.
    failure: Option<StoreError>,
}

impl Index {
    pub(super) fn queues(&self) -> &BTreeMap<u64, Queue> {
        &self.queues
    }

    pub(super) fn queue_id(&self, recipient: &Recipient) -> Option<u64> {
        self.queue_ids.get(recipient).copied()
    }

    pub(super) fn restore_queue(&mut self, id: u64, queue: Queue) {
        self.queue_ids.insert(queue.recipient(), id);
        self.queues.insert(id, queue);
    }

    /// Returns the ids of the messages that `operations` affect and that are not cached. The caller
    /// must [`cache`](Self::cache) those that exist before it applies the operations.
    pub(super) fn missing<'a>(
        &self,
        operations: impl IntoIterator<Item = &'a StoreOperation>,
    ) -> Vec<u64> {
        let mut missing = Vec::new();
        let mut require = |id| missing.extend((!self.entries.contains_key(&id)).then_some(id));
        for operation in operations {
            match operation {
                StoreOperation::Remove { stored, .. }
                | StoreOperation::DeliveryState { stored, .. } => {
                    require(stored.0);
                }
                StoreOperation::PutFact(Fact { key, .. }) | StoreOperation::DeleteFact(key) => {
                    if let Some((_, Some(stored))) = self.facts.get(key) {
                        require(stored.0);
                    }
                }
                StoreOperation::Commit(id) | StoreOperation::Rollback(id) => {
                    let staged = self
                        .transactions
                        .get(id)
                        .into_iter()
                        .flat_map(|it| &it.operations);
                    staged.for_each(|operation| require(operation.id()));
                }
                _ => {}
            }
        }
        missing
    }

    pub(super) fn cache(&mut self, entries: BTreeMap<u64, Entry>) {
        self.entries.extend(entries);
    }

    pub(super) fn trim_cache(&mut self) {
        while self.entries.len() > MAX_CACHED_ENTRIES {
            self.entries.pop_first();
        }
    }

    /// Applies all operations of a batch, or rejects them all.
    pub(super) fn apply(&mut self, operations: &[StoreOperation]) -> Result<(), StoreError> {
        let Err(error) = operations
            .iter()
            .try_for_each(|operation| self.check(operation))
        else {
            return operations
                .iter()
                .try_for_each(|operation| self.apply_checked(operation));
        };

        for operation in operations {
            match operation {
                StoreOperation::Append {
                    transaction: Some(id),
                    ..
                }
                | StoreOperation::Remove {
                    transaction: Some(id),
                    ..
                } => {
                    self.transaction(id).failure = Some(error.clone());
                }
                StoreOperation::Rollback(id) => self.roll_back(id),
                _ => {}
            }
        }
        Err(error)
    }

    /// Validates an operation before it reaches the database, where an error would stop the whole
    /// store.
    fn check(&self, operation: &StoreOperation) -> Result<(), StoreError> {
        let limit = |subject, bytes, limit| {
            let error =
                || format!("the {subject} has {bytes} bytes, but the SQL store's limit is {limit}");
            if bytes > limit {
                Err(StoreError::Io(error()))
            } else {
                Ok(())
            }
        };
        let failure =
            |id: &StoreTransaction| self.transactions.get(id).and_then(|it| it.failure.clone());
        match operation {
            StoreOperation::Append { message, .. } => {
                let id = message.headers().message_id.as_ref();
                limit(
                    "producer id",
                    id.map_or(0, |id| id.producer.len()),
                    MAX_TEXT_BYTES,
                )?;
                limit("message", message.size(), MAX_MESSAGE_BYTES)
            }
            StoreOperation::CreateSubscription {
                subscription,
                selector,
                ..
            } => {
                limit("client id", subscription.client_id.len(), MAX_TEXT_BYTES)?;
                limit("subscription name", subscription.name.len(), MAX_TEXT_BYTES)?;
                limit(
                    "selector",
                    selector.as_deref().map_or(0, str::len),
                    MAX_TEXT_BYTES,
                )
            }
            StoreOperation::PutFact(fact) => {
                limit("fact", fact.key.len() + fact.value.len(), PART_BYTES)
            }
            StoreOperation::Prepare(xid) => {
                limit(
                    "transaction id",
                    xid.global.len() + xid.branch.len(),
                    MAX_TEXT_BYTES,
                )?;
                failure(&StoreTransaction::Xa(xid.clone())).map_or(Ok(()), Err)
            }
            StoreOperation::Commit(id) => failure(id).map_or(Ok(()), Err),
            _ => Ok(()),
        }
    }

    fn apply_checked(&mut self, operation: &StoreOperation) -> Result<(), StoreError> {
        match operation {
            StoreOperation::Append {
                stored,
                recipients,
                reason,
                message,
                delivery_time,
                transaction,
            } => {
                self.append(
                    *stored,
                    recipients,
                    *reason,
                    message,
                    *delivery_time,
                    transaction.as_ref(),
                );
            }
            StoreOperation::CreateSubscription {
                subscription,
                topic,
                no_local,
                selector,
                shared,
            } => {
                self.remove_queue(&Recipient::Subscription(subscription.clone()));
                let subscription = Subscription {
                    client_id: subscription.client_id.to_string(),
                    name: subscription.name.to_string(),
                    no_local: *no_local,
                    selector: selector.as_deref().map(str::to_owned),
                    shared: *shared,
                };
                self.create_queue(topic, Some(subscription));
            }
            StoreOperation::SubscriptionOffline {
                subscription,
                since,
            } => {
                let id = self.queue_id(&Recipient::Subscription(subscription.clone()));
                if let Some(state) = id.and_then(|id| self.queue_state(id)) {
                    state.offline_since = *since;
                }
            }
            StoreOperation::RemoveQueue(queue) => self.remove_queue(&queue.clone().into()),
            StoreOperation::RemoveSubscription(name) => {
                self.remove_queue(&Recipient::Subscription(name.clone()));
            }
            StoreOperation::Remove {
                stored,
                reason,
                transaction: None,
            } => {
                self.remove(stored.0, (*reason).into());
            }
            StoreOperation::Remove {
                stored,
                reason,
                transaction: Some(id),
            } => {
                self.transaction(id).operations.push(Staged::Remove {
                    id: stored.0,
                    outcome: (*reason).into(),
                });
            }
            StoreOperation::DeliveryState { stored, state } => {
                self.update(stored.0, |old| *old = *state);
            }
            StoreOperation::PutFact(fact) => {
                self.delete_fact(&fact.key);
                let row = self.next_row();
                self.buffer
                    .push(Table::Facts, row, Change::Insert(fact_row(fact)));
                self.facts
                    .insert(Arc::clone(&fact.key), (row, fact.message));
            }
            StoreOperation::DeleteFact(key) => self.delete_fact(key),
            StoreOperation::Prepare(xid) => self.prepare(xid),
            StoreOperation::Commit(id) => self.commit(id),
            StoreOperation::Rollback(id) => self.roll_back(id),
        }
        Ok(())
    }

    fn delete_fact(&mut self, key: &str) {
        let Some((row, message)) = self.facts.remove(key) else {
            return;
        };
        self.buffer.push(Table::Facts, row, Change::Delete);
        if let Some(stored) = message {
            self.remove(stored.0, Outcome::Other);
        }
    }

    /// Returns the id of a queue, which is created if necessary, or of a subscription that exists.
    fn resolve(&mut self, to: &Addressee) -> Option<u64> {
        let id = self.queue_id(&to.recipient());
        if to.subscription.is_none() {
            return Some(id.unwrap_or_else(|| self.create_queue(&to.destination, None)));
        }
        // If the store rejected a change of topic, it still holds the old subscription.
        id.filter(|id| self.queues[id].destination == to.destination)
    }

    /// Stores a message once and adds a copy to each of `recipients` that exists.
    fn append(
        &mut self,
        stored: StoredId,
        recipients: &[Addressee],
        reason: EnqueueReason,
        message: &Message,
        not_before: Option<Timestamp>,
        transaction: Option<&StoreTransaction>,
    ) {
        let (headers, size, is_sent) = (
            message.headers(),
            message.size(),
            reason == EnqueueReason::Sent,
        );
        self.last_message = self
            .last_message
            .max(stored.nth(recipients.len().saturating_sub(1)).0);
        self.are_counters_changed = true;
        let send_id = send_id(message);
        if is_sent
            && transaction.is_none()
            && let Some(id) = &send_id
        {
            self.producers.record(&id.producer, id.sequence);
        }

        let body =
            body::encode(message, recipients).expect("the size of the message has been checked");
        let (parts, mut body) = (body.len().div_ceil(PART_BYTES) as u64, Bytes::from(body));
        let mut body_keys = 0..0;
        for (copy, to) in recipients.iter().enumerate() {
            let Some(queue) = self.resolve(to) else {
                continue;
            };
            let message = RecoveredMessage {
                stored: stored.nth(copy),
                sequence: 0,
                group: group_key(message),
                priority: headers.priority,
                expiration: headers.expiration,
                size: size as u64,
                state: DeliveryState {
                    not_before,
                    ..DeliveryState::default()
                },
            };
            let entry = Entry {
                queue,
                body: stored.0,
                parts,
                message,
            };
            body_keys = entry.body_keys();
            if let Some(id) = transaction {
                let message_id = send_id
                    .as_ref()
                    .map(|id| (id.producer.to_string(), id.sequence));
                self.transaction(id).operations.push(Staged::Enqueue {
                    id: entry.id(),
                    is_sent,
                    message_id,
                });
                self.put(entry, Change::Insert);
            } else {
                self.enqueue(entry, is_sent, Change::Insert);
            }
        }

        for key in body_keys {
            let part = body.split_to(body.len().min(PART_BYTES));
            self.buffer.push(
                Table::Bodies,
                key,
                Change::Insert(Row::new(&[stored.0], &[], part)),
            );
        }
    }

    fn enqueue(&mut self, mut entry: Entry, is_sent: bool, change: fn(Row) -> Change) {
        let Some(queue) = self.queue_state(entry.queue) else {
            return self.delete(&entry);
        };
        queue.totals.enqueued += u64::from(is_sent);
        queue.last_sequence += 1;
        entry.message.sequence = queue.last_sequence;
        self.put(entry, change);
    }

    fn put(&mut self, entry: Entry, change: fn(Row) -> Change) {
        self.buffer
            .push(Table::Messages, entry.id(), change(entry.to_row()));
        self.pages.add(&entry);
        if let Some(replaced) = self.entries.insert(entry.id(), entry) {
            self.pages.remove(&replaced);
        }
    }

    /// Returns the entry for message `id`, unless the message is uncommitted or its queue no longer
    /// exists.
    fn visible(&self, id: u64) -> Option<Entry> {
        self.entries
            .get(&id)
            .filter(|it| it.message.sequence > 0 && self.queues.contains_key(&it.queue))
            .cloned()
    }

    fn update(&mut self, id: u64, update: impl FnOnce(&mut DeliveryState)) {
        if let Some(mut entry) = self.visible(id) {
            update(&mut entry.message.state);
            self.put(entry, Change::Replace);
        }
    }

    /// Records that a crash interrupted a delivery, which counts as a failed delivery. If
    /// `attempt.delivery` is 0, the message is known only to have been dispatched, so it is flagged
    /// as possibly delivered instead.
    pub(super) fn interrupt(&mut self, attempt: Attempt) {
        self.update(attempt.stored.0, |state| {
            state.failed_deliveries = state.failed_deliveries.max(attempt.delivery);
            state.possibly_delivered |= state.failed_deliveries == 0;
        });
    }

    fn remove(&mut self, id: u64, outcome: Outcome) {
        let Some(entry) = self.visible(id) else {
            return;
        };
        if let Some(queue) = self.queue_state(entry.queue) {
            queue.totals.acknowledged += u64::from(outcome == Outcome::Acknowledged);
            queue.totals.dead_lettered += u64::from(outcome == Outcome::DeadLettered);
        }
        self.delete(&entry);
    }

    /// Deletes the rows of a message without updating any statistics.
    pub(super) fn delete(&mut self, entry: &Entry) {
        self.entries.remove(&entry.id());
        // The pages of a deleted queue remain until it is empty, so that a restart resumes the
        // deletion.
        if entry.message.sequence == 0 || self.queues.contains_key(&entry.queue) {
            self.pages.remove(entry);
        }
        self.buffer
            .push(Table::Messages, entry.id(), Change::Delete);
        entry
            .body_keys()
            .for_each(|key| self.buffer.push(Table::Bodies, key, Change::Delete));
    }

    pub(super) fn transaction(&mut self, id: &StoreTransaction) -> &mut Transaction {
        self.transactions.entry(id.clone()).or_default()
    }

    fn prepare(&mut self, xid: &Xid) {
        let id = StoreTransaction::Xa(xid.clone());
        let operations = self.end_transaction(&id);
        let empty = operations.is_empty().then_some(&[][..]);
        for part in operations.chunks(OPERATIONS_PER_PREPARED_ROW).chain(empty) {
            let key = self.next_row();
            self.buffer.push(
                Table::Prepared,
                key,
                Change::Insert(PreparedPart::row(xid, part)),
            );
            self.transaction(&id).rows.push(key);
        }
        self.transaction(&id).operations = operations;
    }

    fn commit(&mut self, id: &StoreTransaction) {
        for operation in self.end_transaction(id) {
            match operation {
                Staged::Enqueue {
                    id,
                    is_sent,
                    message_id,
                } => {
                    if let Some((producer, sequence)) = message_id.filter(|_| is_sent) {
                        self.producers.record(&Arc::from(producer), sequence);
                    }
                    if let Some(entry) = self.entries.get(&id).cloned() {
                        self.enqueue(entry, is_sent, Change::Replace);
                    }
                }
                Staged::Remove { id, outcome } => self.remove(id, outcome),
            }
        }
    }

    fn roll_back(&mut self, id: &StoreTransaction) {
        for operation in self.end_transaction(id) {
            if let Staged::Enqueue { id, .. } = operation
                && let Some(entry) = self.entries.remove(&id)
            {
                self.delete(&entry);
            }
        }
    }

    fn end_transaction(&mut self, id: &StoreTransaction) -> Vec<Staged> {
        let transaction = self.transactions.remove(id).unwrap_or_default();
        transaction
            .rows
            .into_iter()
            .for_each(|key| self.buffer.push(Table::Prepared, key, Change::Delete));
        transaction.operations
    }

    fn create_queue(
        &mut self,
        destination: &Destination,
        subscription: Option<Subscription>,
    ) -> u64 {
        let id = self.next_row();
        self.restore_queue(
            id,
            Queue {
                destination: destination.clone(),
                subscription,
                state: QueueState::default(),
            },
        );
        self.changed_queues.insert(id);
        id
    }

    fn remove_queue(&mut self, recipient: &Recipient) {
        if let Some(id) = self.queue_ids.remove(recipient) {
            self.queues.remove(&id);
            self.changed_queues.insert(id);
            self.removed_queues.insert(id);
        }
    }

    fn queue_state(&mut self, id: u64) -> Option<&mut QueueState> {
        self.changed_queues.insert(id);
        self.queues.get_mut(&id).map(|queue| &mut queue.state)
    }

    fn next_row(&mut self) -> u64 {
        self.are_counters_changed = true;
        self.last_row += 1;
        self.last_row
    }

    /// Completes the current revision and returns its number. The queue, producer, page and counter
    /// rows change with almost every operation, so they are encoded only here, once per revision.
    pub(super) fn end_revision(&mut self) -> u64 {
        for id in take(&mut self.changed_queues) {
            let change = self
                .queues
                .get(&id)
                .map_or(Change::Delete, |queue| Change::Replace(queue.to_row()));
            self.buffer.push(Table::Queues, id, change);
        }
        self.producers.write_changes(&mut self.buffer);
        self.pages.write_changes(&mut self.buffer);
        if take(&mut self.are_counters_changed) {
            let row = Row::new(&[self.last_message, self.last_row], &[], Bytes::new());
            self.buffer.push(Table::Counters, 1, Change::Replace(row));
        }
        self.buffer.end_revision()
    }
}
