//! A model of the message store. Its state is built by applying each successful batch in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::{
    Addressee, Attempt, DeliveryState, EnqueueReason, Hold, LifetimeStats, PreparedTransaction,
    Recipient, Recovered, RecoveredMessage, RecoveredQueue, RecoveredSubscription, RemoveReason,
    StoreOperation, StoreTransaction, StoredId, SubscriptionName, readdress,
};
use corriere_core::id::Xid;
use corriere_core::{Destination, Message, MessageId, Timestamp};

use super::{CheckResult, Model, violation};

/// Returns the id, the recipient and the message of each copy that `operation` appends.
pub fn appended_copies(
    operation: &StoreOperation,
) -> impl Iterator<Item = (StoredId, &Addressee, Arc<Message>)> {
    let mut copies = Vec::new();
    if let StoreOperation::Append {
        stored,
        recipients,
        message,
        ..
    } = operation
    {
        for (index, to) in recipients.iter().enumerate() {
            copies.push((
                stored.nth(index),
                to,
                readdress(message, to.header.as_ref()),
            ));
        }
    }
    copies.into_iter()
}

/// Reconstructs the send that `operation` stores, as `(first id, destination, message)`. The
/// destination is composite if there are several queues. Returns `None` unless the operation is an
/// append.
pub(super) fn appended(
    operation: &StoreOperation,
) -> Option<(StoredId, Destination, Arc<Message>)> {
    let (stored, first, message) = appended_copies(operation).next()?;
    if first.subscription.is_some() {
        return Some((stored, first.destination.clone(), message));
    }
    let names: Vec<_> = appended_copies(operation)
        .map(|(_, to, _)| to.destination.name())
        .collect();
    if names.len() == 1 {
        return Some((stored, first.destination.clone(), message));
    }
    let composite = Destination::queue(&names.join(",")).expect("valid destination name");
    let message = readdress(&message, Some(&composite));
    Some((stored, composite, message))
}

/// The stored state of one message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Row {
    recipient: Recipient,
    message: MessageId,
    failed: u32,
    not_before: Option<Timestamp>,
    /// The start of the redelivery delay that ends at `not_before`.
    since: Timestamp,
    /// The effective end of the redelivery delay. It is earlier than `not_before` if the clock was
    /// set back during a restart.
    delayed_until: Option<Timestamp>,
    conversion_failed: bool,
    possibly_delivered: bool,
}

/// A model of the message store, which holds the broker state that survives a crash.
#[derive(Debug, Default)]
pub struct StoreModel {
    rows: Vec<(StoredId, Row)>,
    /// Every message that was ever stored.
    pub(super) messages: Vec<(StoredId, Arc<Message>)>,
    /// Uncommitted store operations, as `(transaction, logical time of the write, operation)`.
    staged: Vec<(StoreTransaction, u64, StoreOperation)>,
    /// Durable subscriptions: name, topic, `no_local` and logical creation time.
    subscriptions: Vec<(SubscriptionName, Destination, bool, u64)>,
    /// A logical clock that is incremented for every store operation.
    logical_time: u64,
    prepared: Vec<Xid>,
    producers: BTreeMap<Arc<str>, BTreeSet<u64>>,
    totals: Vec<(Recipient, LifetimeStats)>,
    first_violation: Option<String>,
}

impl StoreModel {
    /// Applies a batch atomically. Transactional operations are staged until their commit.
    pub(super) fn apply(&mut self, batch: &[StoreOperation]) {
        for operation in batch {
            self.logical_time += 1;
            let now = self.logical_time;
            self.messages
                .extend(appended_copies(operation).map(|(stored, _, message)| (stored, message)));
            match operation {
                StoreOperation::Append {
                    transaction: Some(transaction),
                    ..
                }
                | StoreOperation::Remove {
                    transaction: Some(transaction),
                    ..
                } => {
                    self.staged
                        .push((transaction.clone(), now, operation.clone()));
                }
                StoreOperation::Prepare(xid) => {
                    self.prepared.push(xid.clone());
                    let name = StoreTransaction::Xa(xid.clone());
                    if !self.staged.iter().any(|(other, ..)| *other == name) {
                        self.record_violation(format!("prepare of empty transaction {xid:?}"));
                    }
                }
                StoreOperation::Commit(transaction) => {
                    self.end_prepared(transaction);
                    let operations = self.unstage(transaction);
                    if operations.is_empty() {
                        self.record_violation(format!(
                            "commit of empty transaction {transaction:?}"
                        ));
                    }
                    for (staged, operation) in operations {
                        self.apply_operation(&operation, staged);
                    }
                }
                StoreOperation::Rollback(transaction) => {
                    self.end_prepared(transaction);
                    drop(self.unstage(transaction));
                }
                _ => self.apply_operation(operation, now),
            }
        }
    }

    /// Simulates store recovery at time `now` and returns the recovered state. Delivery counts are
    /// raised to match `attempts`, the delivery attempts recorded before the crash. Open
    /// transactions are discarded unless they were prepared. `marked` lists the messages that were
    /// marked as dispatched, which are now flagged as redelivered.
    pub(super) fn recover(
        &mut self,
        attempts: &[Attempt],
        marked: &[StoredId],
        now: Timestamp,
    ) -> Recovered {
        let prepared = std::mem::take(&mut self.prepared);
        self.staged.retain(
            |(transaction, ..)| matches!(transaction, StoreTransaction::Xa(xid) if prepared.contains(xid)),
        );
        for (stored, row) in &mut self.rows {
            for attempt in attempts.iter().filter(|attempt| attempt.stored == *stored) {
                row.failed = row.failed.max(attempt.delivery);
            }
            row.possibly_delivered |= row.failed == 0 && marked.contains(stored);
            // Moving the clock back must not lengthen a delay.
            row.delayed_until = row.not_before.map(|time| match time {
                DeliveryState::PARKED => time,
                _ => time.min(now.saturating_add(time.since(row.since))),
            });
        }

        let producers = self
            .producers
            .iter()
            .map(|(name, stored)| (Arc::clone(name), stored.iter().copied().collect()));
        let mut recovered = Recovered {
            producers: producers.collect(),
            ..Recovered::default()
        };
        let mut names: Vec<_> = self
            .totals
            .iter()
            .map(|(recipient, _)| recipient.clone())
            .collect();
        names.extend(self.rows.iter().map(|(_, row)| row.recipient.clone()));
        names.sort();
        names.dedup();
        for recipient in names {
            let Recipient::Queue(destination) = &recipient else {
                continue;
            };
            let (destination, totals) = (destination.clone(), self.totals(&recipient));
            let messages = self.messages_at(&recipient);
            recovered.queues.push(RecoveredQueue {
                destination,
                totals,
                messages,
                last_sequence: 0,
                pages: Vec::new(),
            });
        }

        for (subscription, topic, no_local, _) in self.subscriptions.clone() {
            let recipient = Recipient::Subscription(subscription.clone());
            let (totals, messages) = (self.totals(&recipient), self.messages_at(&recipient));
            let found = RecoveredSubscription {
                subscription,
                topic,
                no_local,
                totals,
                messages,
                selector: None,
                shared: false,
                is_rescued: false,
                offline_since: None,
                last_sequence: 0,
                pages: Vec::new(),
            };
            recovered.subscriptions.push(found);
        }

        let queues = recovered
            .queues
            .iter_mut()
            .map(|it| (&mut it.messages, &mut it.last_sequence));
        let subscriptions = recovered
            .subscriptions
            .iter_mut()
            .map(|it| (&mut it.messages, &mut it.last_sequence));
        for (messages, last) in queues.chain(subscriptions) {
            for message in messages {
                *last += 1;
                message.sequence = *last;
            }
        }

        for xid in prepared {
            let name = StoreTransaction::Xa(xid.clone());
            let mut transaction = PreparedTransaction {
                xid: xid.clone(),
                sends: Vec::new(),
                ids: Vec::new(),
                acknowledged: Vec::new(),
            };
            for (_, staged, operation) in self.staged.iter().filter(|(other, ..)| *other == name) {
                for (stored, recipient, message) in self.copies(operation, *staged) {
                    let row = Row::new(&recipient, &message);
                    transaction
                        .sends
                        .push((recipient, self.recovered(stored, &row)));
                    transaction.ids.push(Some(super::id_of(&message)));
                }
                if let StoreOperation::Remove { stored, .. } = operation {
                    transaction.acknowledged.push(*stored);
                }
            }
            recovered.prepared.push(transaction);
            self.prepared.push(xid);
        }

        recovered.last_id = self
            .messages
            .iter()
            .map(|(stored, _)| *stored)
            .max()
            .unwrap_or_default();
        recovered
    }

    fn messages_at(&self, recipient: &Recipient) -> Vec<RecoveredMessage> {
        let rows = self
            .rows
            .iter()
            .filter(|(_, row)| row.recipient == *recipient);
        rows.map(|(stored, row)| self.recovered(*stored, row))
            .collect()
    }

    /// Lists the message copies that `operation` enqueues, as `(store id, recipient, message)`. A
    /// durable subscription gets a copy only if the subscription was created before the logical
    /// time `as_of`.
    fn copies(
        &self,
        operation: &StoreOperation,
        as_of: u64,
    ) -> Vec<(StoredId, Recipient, Arc<Message>)> {
        let exists = |name: &SubscriptionName| {
            self.subscriptions
                .iter()
                .any(|(existing, _, _, created_at)| existing == name && *created_at < as_of)
        };
        let copies = appended_copies(operation)
            .filter(|(_, to, _)| to.subscription.as_ref().is_none_or(exists));
        copies
            .map(|(stored, to, message)| (stored, to.recipient(), message))
            .collect()
    }

    fn recovered(&self, stored: StoredId, row: &Row) -> RecoveredMessage {
        let message = self
            .message(stored)
            .expect("every row has a stored message");
        let is_parked = row.not_before == Some(DeliveryState::PARKED);
        RecoveredMessage {
            stored,
            priority: message.headers().priority,
            expiration: message.headers().expiration,
            size: message.size() as u64,
            state: DeliveryState {
                failed_deliveries: row.failed,
                not_before: if is_parked { None } else { row.not_before },
                hold: if is_parked { Some(Hold::Parked) } else { None },
                since: row.since,
                conversion_failed: row.conversion_failed,
                possibly_delivered: row.possibly_delivered,
            },
            sequence: 0,
            group: None,
        }
    }

    /// Returns the time at which the message's redelivery delay ends, adjusted for any clock change
    /// at restart.
    pub(super) fn delayed_until(&self, stored: StoredId) -> Option<Timestamp> {
        self.rows[self.find(stored)?].1.delayed_until
    }

    /// Returns the message that was stored under this id.
    #[must_use]
    pub fn message(&self, stored: StoredId) -> Option<&Arc<Message>> {
        self.messages
            .iter()
            .find(|(other, _)| *other == stored)
            .map(|(_, message)| message)
    }

    pub(super) fn contains(&self, stored: StoredId) -> bool {
        self.find(stored).is_some()
            || self.staged.iter().any(|(_, staged, operation)| {
                self.copies(operation, *staged)
                    .iter()
                    .any(|(other, ..)| *other == stored)
            })
    }

    fn totals(&self, recipient: &Recipient) -> LifetimeStats {
        self.totals
            .iter()
            .find(|(other, _)| other == recipient)
            .map_or_default(|(_, totals)| *totals)
    }

    fn totals_mut(&mut self, recipient: &Recipient) -> &mut LifetimeStats {
        let index = self
            .totals
            .iter()
            .position(|(other, _)| other == recipient)
            .unwrap_or_else(|| {
                self.totals
                    .push((recipient.clone(), LifetimeStats::default()));
                self.totals.len() - 1
            });
        &mut self.totals[index].1
    }

    fn record_sequence(&mut self, operation: &StoreOperation) {
        let StoreOperation::Append {
            reason: EnqueueReason::Sent,
            message,
            ..
        } = operation
        else {
            return;
        };
        let id = super::id_of(message);
        self.producers
            .entry(id.producer)
            .or_default()
            .insert(id.sequence);
    }

    fn end_prepared(&mut self, transaction: &StoreTransaction) {
        self.prepared
            .retain(|xid| *transaction != StoreTransaction::Xa(xid.clone()));
    }

    fn unstage(&mut self, transaction: &StoreTransaction) -> Vec<(u64, StoreOperation)> {
        let (ended, open) = self
            .staged
            .drain(..)
            .partition(|(other, ..)| other == transaction);
        self.staged = open;
        let ended: Vec<_> = ended;
        ended
            .into_iter()
            .map(|(_, staged, operation)| (staged, operation))
            .collect()
    }

    fn unsubscribe(&mut self, name: &SubscriptionName) {
        let recipient = Recipient::Subscription(name.clone());
        self.subscriptions.retain(|(existing, ..)| existing != name);
        self.rows.retain(|(_, row)| row.recipient != recipient);
        self.totals.retain(|(other, _)| *other != recipient);
    }

    fn apply_operation(&mut self, operation: &StoreOperation, as_of: u64) {
        self.record_sequence(operation);
        let is_sent = operation.enqueue_reason() == Some(EnqueueReason::Sent);
        for (stored, recipient, message) in self.copies(operation, as_of) {
            let row = Row::new(&recipient, &message);
            if matches!(&recipient, Recipient::Queue(queue) if queue.is_temporary()) {
                self.record_violation(format!(
                    "stored a message for a temporary destination: {row:?}"
                ));
            }
            self.totals_mut(&recipient).enqueued += u64::from(is_sent);
            if !message.headers().is_persistent() {
                self.record_violation(format!("stored a non-persistent message: {row:?}"));
            }
            if self.find(stored).is_some() {
                self.record_violation(format!("duplicate stored id {stored:?}: {row:?}"));
            }
            self.rows.push((stored, row));
        }

        match operation {
            StoreOperation::CreateSubscription {
                subscription,
                topic,
                no_local,
                ..
            } => {
                self.unsubscribe(subscription);
                self.subscriptions
                    .push((subscription.clone(), topic.clone(), *no_local, as_of));
            }
            StoreOperation::RemoveSubscription(subscription) => self.unsubscribe(subscription),
            StoreOperation::Remove { stored, reason, .. } => match self.find(*stored) {
                Some(index) => {
                    let (_, row) = self.rows.remove(index);
                    let totals = self.totals_mut(&row.recipient);
                    totals.acknowledged += u64::from(*reason == RemoveReason::Acknowledged);
                    totals.dead_lettered += u64::from(*reason == RemoveReason::DeadLettered);
                }
                None => self.record_violation(format!("removal of unknown message {stored:?}")),
            },
            StoreOperation::DeliveryState { stored, state } => match self.find(*stored) {
                Some(index) => {
                    let row = &mut self.rows[index].1;
                    row.failed = state.failed_deliveries;
                    row.not_before = state.not_before_from(state.since);
                    row.since = state.since;
                    row.delayed_until = row.not_before;
                    row.conversion_failed = state.conversion_failed;
                    row.possibly_delivered = state.possibly_delivered;
                }
                None => {
                    self.record_violation(format!(
                        "delivery state update for unknown message {stored:?}"
                    ));
                }
            },
            _ => {}
        }
    }

    fn find(&self, stored: StoredId) -> Option<usize> {
        self.rows.iter().position(|(other, _)| *other == stored)
    }

    fn record_violation(&mut self, description: String) {
        self.first_violation.get_or_insert(description);
    }
}

impl Row {
    fn new(recipient: &Recipient, message: &Message) -> Self {
        Self {
            recipient: recipient.clone(),
            message: super::id_of(message),
            failed: 0,
            not_before: None,
            since: Timestamp(0),
            delayed_until: None,
            conversion_failed: false,
            possibly_delivered: false,
        }
    }
}

impl Model {
    /// Checks that the store holds exactly the persistent messages that are still in the model's
    /// queues, each with the correct delivery state. The comparison is skipped while store batches
    /// are pending.
    pub(super) fn check_store(
        &self,
        totals: impl Fn(&Recipient) -> Option<LifetimeStats>,
    ) -> CheckResult {
        if let Some(first_violation) = &self.store.first_violation {
            violation!("{first_violation}");
        }
        if !self.batches.is_empty() {
            return Ok(());
        }

        for (recipient, expected) in &self.store.totals {
            let found = totals(recipient).unwrap_or_default();
            if found != *expected {
                violation!(
                    "lifetime statistics of {recipient:?} are {found:?}, but the store has {expected:?}"
                );
            }
        }

        // An elapsed delay has no effect, so it need not be stored.
        let pending =
            |not_before: Option<Timestamp>| not_before.filter(|not_before| *not_before > self.now);
        let mut expected: Vec<Row> = self
            .entries
            .iter()
            .filter(|entry| entry.is_stored())
            .map(|entry| Row {
                recipient: entry
                    .queue_key
                    .recipient()
                    .expect("a stored entry has a recipient"),
                message: entry.id(),
                failed: entry.failed_deliveries,
                delayed_until: pending(entry.lasting_delay()),
                not_before: None,
                since: Timestamp(0),
                conversion_failed: entry.conversion_failed,
                possibly_delivered: entry.possibly_delivered,
            })
            .collect();
        let mut stored: Vec<Row> = self
            .store
            .rows
            .iter()
            .map(|(_, row)| Row {
                delayed_until: pending(row.delayed_until),
                not_before: None,
                since: Timestamp(0),
                ..row.clone()
            })
            .collect();
        expected.sort_unstable();
        stored.sort_unstable();
        if let Some(row) = expected.iter().find(|row| !stored.contains(row)) {
            violation!("a crash would lose or change {row:?}; the store has {stored:?}");
        }

        if let Some(row) = stored.iter().find(|row| !expected.contains(row)) {
            violation!("a crash would resurrect {row:?}");
        }
        if stored.len() != expected.len() {
            violation!("a crash would recover {stored:?}, expected {expected:?}");
        }
        Ok(())
    }
}
