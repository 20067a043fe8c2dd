//! A reference model of the store that replays batches in memory.
//!
//! After a crash or torn write, the recovered state must match a prefix of the submitted batches.
//! No batch may be partially applied. The prefix must include every batch that the store reported
//! as durable.

mod diff;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, LifetimeStats, PreparedTransaction, Recipient,
    Recovered, RecoveredMessage, RecoveredQueue, RecoveredSubscription, RemoveReason, ScanRange,
    StoreOperation, StoreTransaction, StoredId, SubscriptionName, group_key,
};
use corriere_core::id::Xid;
use corriere_core::message::Priority;
use corriere_core::{Destination, Message, MessageId, Timestamp};
use corriere_tests::model::appended_copies;

use crate::crash::oracle::copy_id;

/// The expected store contents after a sequence of batches.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreModel {
    queues: BTreeMap<Destination, ModelQueue>,
    /// The durable subscriptions, in creation order.
    subscriptions: Vec<ModelSubscription>,
    transactions: BTreeMap<StoreTransaction, Vec<Staged>>,
    last_generation: u64,
    /// The prepared XA transactions, in the order in which they were prepared.
    prepared: Vec<Xid>,
    producers: BTreeMap<String, BTreeSet<u64>>,
    last_id: StoredId,
}

#[derive(Clone, Debug, Default)]
struct ModelQueue {
    totals: LifetimeStats,
    last_sequence: u64,
    messages: Vec<ModelMessage>,
}

impl ModelQueue {
    fn push(&mut self, message: ModelMessage) {
        self.last_sequence += 1;
        self.messages.push(ModelMessage {
            sequence: self.last_sequence,
            ..message
        });
    }
}

#[derive(Clone, Debug)]
struct ModelSubscription {
    name: SubscriptionName,
    /// Distinguishes this subscription from a later one with the same name.
    generation: u64,
    topic: Destination,
    no_local: bool,
    selector: Option<Arc<str>>,
    backlog: ModelQueue,
}

/// An operation that is staged in a transaction and applied when the transaction commits.
#[derive(Clone, Debug)]
enum Staged {
    Operation(StoreOperation),
    /// Records the sequence number of a message for duplicate detection.
    Sent(Arc<Message>),
    /// Adds a copy of a message to a queue, or to a durable subscription unless the subscription
    /// has since been removed or recreated. `generation` is `None` for a queue.
    Copy {
        stored: StoredId,
        to: Addressee,
        generation: Option<u64>,
        is_sent: bool,
        message: Arc<Message>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelMessage {
    pub(crate) stored: StoredId,
    pub(crate) id: MessageId,
    pub(crate) sequence: u64,
    pub(crate) group: Option<u32>,
    pub(crate) priority: u8,
    pub(crate) expiration: Option<Timestamp>,
    pub(crate) size: u64,
    pub(crate) state: DeliveryState,
}

impl StoreModel {
    pub(crate) fn apply(&mut self, batch: &[StoreOperation]) {
        for operation in batch {
            self.apply_one(operation);
        }
    }

    /// Updates the model after the store has rejected `batch`. None of the batch's operations are
    /// applied. Any transaction that the batch tried to commit or prepare is aborted.
    pub(crate) fn reject(&mut self, batch: &[StoreOperation]) {
        for operation in batch {
            match operation {
                StoreOperation::Commit(transaction) => drop(self.remove_transaction(transaction)),
                StoreOperation::Prepare(xid) => {
                    drop(self.remove_transaction(&StoreTransaction::Xa(xid.clone())));
                }
                _ => {}
            }
        }
    }

    fn apply_one(&mut self, operation: &StoreOperation) {
        match operation {
            StoreOperation::Remove {
                transaction: Some(transaction),
                ..
            } => {
                self.transactions
                    .entry(transaction.clone())
                    .or_default()
                    .push(Staged::Operation(operation.clone()));
            }
            StoreOperation::Append {
                stored,
                recipients,
                reason,
                message,
                transaction,
                ..
            } => {
                self.last_id = self
                    .last_id
                    .max(stored.nth(recipients.len().saturating_sub(1)));
                let is_sent = *reason == EnqueueReason::Sent;
                let mut staged = self.stage_copies(operation, is_sent);
                staged.extend(is_sent.then(|| Staged::Sent(Arc::clone(message))));
                match transaction {
                    Some(transaction) => {
                        self.transactions
                            .entry(transaction.clone())
                            .or_default()
                            .extend(staged);
                    }
                    None => staged
                        .into_iter()
                        .for_each(|staged| self.apply_staged(staged)),
                }
            }
            StoreOperation::CreateSubscription {
                subscription: name,
                topic,
                no_local,
                selector,
                ..
            } => {
                self.subscriptions.retain(|existing| existing.name != *name);
                self.last_generation += 1;
                self.subscriptions.push(ModelSubscription {
                    name: name.clone(),
                    generation: self.last_generation,
                    topic: topic.clone(),
                    no_local: *no_local,
                    selector: selector.clone(),
                    backlog: ModelQueue::default(),
                });
            }
            StoreOperation::RemoveSubscription(name) => {
                self.subscriptions.retain(|existing| existing.name != *name);
            }
            StoreOperation::Remove {
                stored,
                reason,
                transaction: None,
            } => {
                let backlogs = self
                    .subscriptions
                    .iter_mut()
                    .map(|subscription| &mut subscription.backlog);
                for queue in self.queues.values_mut().chain(backlogs) {
                    let before = queue.messages.len();
                    queue.messages.retain(|message| message.stored != *stored);
                    if queue.messages.len() < before {
                        queue.totals.acknowledged +=
                            u64::from(*reason == RemoveReason::Acknowledged);
                        queue.totals.dead_lettered +=
                            u64::from(*reason == RemoveReason::DeadLettered);
                    }
                }
            }
            StoreOperation::DeliveryState { stored, state } => {
                for message in self
                    .messages_mut()
                    .filter(|message| message.stored == *stored)
                {
                    message.state = *state;
                }
            }
            StoreOperation::Prepare(xid) => {
                self.transactions
                    .entry(StoreTransaction::Xa(xid.clone()))
                    .or_default();
                self.prepared.push(xid.clone());
            }
            StoreOperation::Commit(transaction) => {
                for staged in self.remove_transaction(transaction) {
                    self.apply_staged(staged);
                }
            }
            StoreOperation::Rollback(transaction) => drop(self.remove_transaction(transaction)),
            other => panic!("the store model does not support {other:?}"),
        }
    }

    /// Returns a staged copy for each recipient of an append that exists.
    fn stage_copies(&self, append: &StoreOperation, is_sent: bool) -> Vec<Staged> {
        let copies = appended_copies(append).filter_map(|(stored, to, message)| {
            let generation = match &to.subscription {
                Some(name) => Some(
                    self.subscriptions
                        .iter()
                        .find(|it| it.name == *name)?
                        .generation,
                ),
                None => None,
            };
            Some(Staged::Copy {
                stored,
                to: to.clone(),
                generation,
                is_sent,
                message,
            })
        });
        copies.collect()
    }

    fn apply_staged(&mut self, staged: Staged) {
        match staged {
            Staged::Operation(operation) => self.apply_one(&without_transaction(operation)),
            Staged::Sent(message) => self.record_sequence(&message),
            Staged::Copy {
                stored,
                to,
                generation,
                is_sent,
                message,
            } => {
                let backlog = match generation {
                    Some(generation) => {
                        let found = self
                            .subscriptions
                            .iter_mut()
                            .find(|it| it.generation == generation);
                        let Some(subscription) = found else { return };
                        &mut subscription.backlog
                    }
                    None => self.queues.entry(to.destination).or_default(),
                };
                backlog.totals.enqueued += u64::from(is_sent);
                backlog.push(ModelMessage::new(stored, &message));
            }
        }
    }

    fn record_sequence(&mut self, message: &Message) {
        let id = message
            .headers()
            .message_id
            .as_ref()
            .expect("message has an id");
        self.producers
            .entry(id.producer.to_string())
            .or_default()
            .insert(id.sequence);
    }

    fn remove_transaction(&mut self, transaction: &StoreTransaction) -> Vec<Staged> {
        if let StoreTransaction::Xa(xid) = transaction {
            self.prepared.retain(|prepared| prepared != xid);
        }
        self.transactions.remove(transaction).unwrap_or_default()
    }

    fn exists(&self, generation: Option<u64>) -> bool {
        generation.is_none_or(|it| {
            self.subscriptions
                .iter()
                .any(|existing| existing.generation == it)
        })
    }

    /// Simulates a restart by discarding all transactions that have not been prepared.
    pub(crate) fn restart(&mut self) {
        let Self {
            transactions,
            prepared,
            ..
        } = self;
        transactions.retain(|transaction, _| match transaction {
            StoreTransaction::Local(..) => false,
            StoreTransaction::Xa(xid) => prepared.contains(xid),
        });
    }

    /// Copies the recovered delivery states into the model. Returns the number of messages whose
    /// failure count changed.
    ///
    /// A recovered state can differ from the model's, because the store also recovers the delivery
    /// attempts that were in progress at the time of the crash.
    pub(crate) fn adopt_attempts(&mut self, recovered: &Recovered) -> u64 {
        let states: BTreeMap<_, _> = recovered
            .queues
            .iter()
            .flat_map(|queue| &queue.messages)
            .chain(
                recovered
                    .subscriptions
                    .iter()
                    .flat_map(|found| &found.messages),
            )
            .map(|message| (message.stored, message.state))
            .collect();
        let mut counted = 0;
        for message in self.messages_mut() {
            if let Some(state) = states.get(&message.stored) {
                counted += u64::from(state.failed_deliveries != message.state.failed_deliveries);
                message.state = *state;
            }
        }
        counted
    }

    /// Looks up the message stored as `target` in the queues and pending transactions, and returns
    /// its message id.
    pub(crate) fn id_of(&self, target: StoredId) -> Option<MessageId> {
        let backlogs = self
            .subscriptions
            .iter()
            .map(|subscription| &subscription.backlog);
        let on_queues = self
            .queues
            .values()
            .chain(backlogs)
            .flat_map(|queue| &queue.messages);
        let on_queue = on_queues
            .filter(|message| message.stored == target)
            .map(|message| message.id.clone())
            .next();
        on_queue.or_else(|| {
            self.transactions
                .values()
                .flatten()
                .find_map(|operation| match operation {
                    Staged::Copy {
                        stored, message, ..
                    } if *stored == target => Some(copy_id(message)),
                    _ => None,
                })
        })
    }
}

/// Returns the non-transactional equivalent of `operation`.
fn without_transaction(operation: StoreOperation) -> StoreOperation {
    match operation {
        StoreOperation::Remove {
            stored,
            reason,
            transaction: _,
        } => StoreOperation::Remove {
            stored,
            reason,
            transaction: None,
        },
        other => other,
    }
}

impl ModelMessage {
    fn new(stored: StoredId, message: &Message) -> Self {
        let headers = message.headers();
        Self {
            stored,
            id: copy_id(message),
            sequence: 0,
            group: group_key(message),
            priority: headers.priority.level(),
            expiration: headers.expiration,
            size: message.size() as u64,
            state: DeliveryState::default(),
        }
    }

    fn recovered(&self) -> RecoveredMessage {
        RecoveredMessage {
            stored: self.stored,
            sequence: self.sequence,
            group: self.group,
            priority: Priority::new(self.priority).expect("priority is between 0 and 9"),
            expiration: self.expiration,
            size: self.size,
            state: self.state,
        }
    }
}

/// Methods that `BuggyStore` uses to emulate a store and to inject bugs.
impl StoreModel {
    /// Returns the model's contents as the `Recovered` state that `MessageStore::open` would
    /// return.
    pub(crate) fn recovered(&self) -> Recovered {
        let queues = self
            .queues
            .iter()
            .map(|(destination, queue)| RecoveredQueue {
                destination: destination.clone(),
                totals: queue.totals,
                last_sequence: queue.last_sequence,
                messages: queue.messages.iter().map(ModelMessage::recovered).collect(),
                pages: Vec::new(),
            });
        let prepared = self.prepared.iter().map(|xid| {
            let mut branch = PreparedTransaction {
                xid: xid.clone(),
                sends: Vec::new(),
                ids: Vec::new(),
                acknowledged: Vec::new(),
            };
            let name = StoreTransaction::Xa(xid.clone());
            for operation in self.transactions.get(&name).into_iter().flatten() {
                match operation {
                    Staged::Copy {
                        stored,
                        to,
                        generation,
                        message,
                        ..
                    } if self.exists(*generation) => {
                        branch.ids.push(message.headers().message_id.clone());
                        let message = ModelMessage::new(*stored, message).recovered();
                        branch.sends.push((to.recipient(), message));
                    }
                    Staged::Operation(StoreOperation::Remove { stored, .. }) => {
                        branch.acknowledged.push(*stored);
                    }
                    _ => {}
                }
            }
            branch
        });
        let producers = self
            .producers
            .iter()
            .map(|(name, stored)| (name.as_str().into(), stored.iter().copied().collect()));
        let subscriptions = self.subscriptions.iter().map(|item| RecoveredSubscription {
            subscription: item.name.clone(),
            topic: item.topic.clone(),
            no_local: item.no_local,
            totals: item.backlog.totals,
            last_sequence: item.backlog.last_sequence,
            messages: item
                .backlog
                .messages
                .iter()
                .map(ModelMessage::recovered)
                .collect(),
            selector: item.selector.clone(),
            shared: false,
            is_rescued: false,
            offline_since: None,
            pages: Vec::new(),
        });
        Recovered {
            queues: queues.collect(),
            subscriptions: subscriptions.collect(),
            prepared: prepared.collect(),
            producers: producers.collect(),
            last_id: self.last_id,
            facts: Vec::new(),
        }
    }

    pub(crate) fn scan(&self, range: &ScanRange) -> Vec<RecoveredMessage> {
        let queue = match &range.recipient {
            Recipient::Queue(queue) => self.queues.get(queue),
            Recipient::Subscription(name) => self
                .subscriptions
                .iter()
                .find(|it| it.name == *name)
                .map(|it| &it.backlog),
        };
        let messages = queue
            .into_iter()
            .flat_map(|queue| &queue.messages)
            .map(ModelMessage::recovered);
        messages.filter(|message| range.contains(message)).collect()
    }

    /// Returns whether `operation` recreates an existing subscription.
    pub(crate) fn is_recreated_by(&self, operation: &StoreOperation) -> bool {
        matches!(operation, StoreOperation::CreateSubscription { subscription, .. }
            if self.subscriptions.iter().any(|existing| existing.name == *subscription))
    }

    /// Counts a delivery that a crash interrupted as failed, by raising the message's
    /// `failed_deliveries` to at least `delivery`, the delivery count of that attempt.
    pub(crate) fn apply_attempt(&mut self, stored: StoredId, delivery: u32) {
        for message in self
            .messages_mut()
            .filter(|message| message.stored == stored)
        {
            message.state.failed_deliveries = message.state.failed_deliveries.max(delivery);
        }
    }

    /// Sets the redelivered flag on a message that the broker marked as dispatched before a crash.
    pub(crate) fn apply_mark(&mut self, stored: StoredId) {
        for message in self
            .messages_mut()
            .filter(|message| message.stored == stored)
        {
            message.state.possibly_delivered |= message.state.failed_deliveries == 0;
        }
    }

    pub(crate) fn duplicate_last(&mut self) {
        for queue in self.queues.values_mut() {
            queue.messages.extend(queue.messages.last().cloned());
        }
    }

    pub(crate) fn reverse_queues(&mut self) {
        self.queues
            .values_mut()
            .for_each(|queue| queue.messages.reverse());
    }

    pub(crate) fn commit_all(&mut self) {
        for transaction in self.transactions.keys().cloned().collect::<Vec<_>>() {
            self.apply_one(&StoreOperation::Commit(transaction));
        }
    }

    pub(crate) fn forget_prepared(&mut self) {
        self.prepared.clear();
    }

    fn messages_mut(&mut self) -> impl Iterator<Item = &mut ModelMessage> {
        let backlogs = self
            .subscriptions
            .iter_mut()
            .map(|subscription| &mut subscription.backlog);
        self.queues
            .values_mut()
            .chain(backlogs)
            .flat_map(|queue| &mut queue.messages)
    }
}
