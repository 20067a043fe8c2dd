//! A black-box test oracle that sees only the clients' requests and the broker's responses.
//!
//! The oracle uses this traffic to work out where each message may be after a crash, and checks
//! that the recovered store agrees. The recovered state then becomes the baseline for the next
//! crash.

mod checks;
mod durable;
mod location_set;
mod message;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker::machine::RequestId;
use corriere_core::message::GROUP_FIRST;
use corriere_core::provider::{Confirmation, Dispatch, ProviderError};
use corriere_core::{Destination, Message, MessageId, Timestamp};

pub(crate) use checks::{Branch, Snapshot, SnapshotMessage};
pub(crate) use durable::{Definition, Origin};
pub(crate) use message::{Location, MessageRecord};
pub(crate) use transaction::{Outcome, TransactionKey};

use corriere_core::internal::MessageInternals;
use message::Event;
use transaction::Transaction;

/// Returns the id under which the oracle tracks a message. The members of a composite destination
/// get the same message id, so the last digit of the sequence number tells their copies apart.
pub(crate) fn copy_id(message: &Message) -> MessageId {
    let id = message
        .headers()
        .message_id
        .clone()
        .expect("message has an id");
    let origin = message
        .original_destination()
        .or_else(|| message.headers().destination.clone());
    let member = ["a", "b", "t", "u"]
        .iter()
        .position(|name| origin.as_ref().is_some_and(|it| it.name() == *name));
    MessageId::new(id.producer, id.sequence * 10 + member.unwrap_or(9) as u64)
}

/// A description of a violated invariant.
#[derive(Clone, Debug)]
pub(crate) struct Violation(pub(crate) String);

pub(crate) type CheckResult = Result<(), Violation>;

/// Describes which of the state machine's writes must survive a crash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Guarantees {
    /// Whether this was a process crash rather than a power failure. After a process crash, written
    /// data survives even if it was not fsynced.
    pub(crate) is_process_crash: bool,
    /// The latest state machine step whose store batches have all been written, though not
    /// necessarily fsynced.
    pub(crate) written: u64,
    /// The number of the latest state machine step whose batches have all been fsynced by the
    /// store.
    pub(crate) durable: u64,
}

impl Guarantees {
    fn writes_survive(&self) -> bool {
        self.is_process_crash
    }

    /// Returns whether the store writes issued in state machine step `step` are guaranteed to
    /// survive the crash.
    fn survives(&self, step: u64) -> bool {
        step <= self.durable || (self.is_process_crash && step <= self.written)
    }
}

/// The responses received since the last restart.
#[derive(Debug, Default)]
pub(crate) struct Responses(BTreeMap<RequestId, Result<Confirmation, ProviderError>>);

impl Responses {
    fn is_confirmed(&self, request_id: RequestId) -> bool {
        matches!(self.0.get(&request_id), Some(Ok(_)))
    }

    /// Returns whether a request took effect. Returns `None` if the client cannot tell, because the
    /// request got no response or failed with a store or connection error.
    fn took_effect(&self, request_id: RequestId) -> Option<bool> {
        match self.0.get(&request_id)? {
            Ok(Confirmation::Prepared { must_commit: false }) => Some(false),
            Ok(_) => Some(true),
            // A failed write may still have reached the disk.
            Err(
                ProviderError::Store { .. }
                | ProviderError::ConnectionLost
                | ProviderError::Stopped { .. },
            ) => None,
            Err(ProviderError::RolledBack { reason, .. }) if reason.contains("store") => None,
            Err(_) => Some(false),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    records: BTreeMap<MessageId, MessageRecord>,
    transactions: BTreeMap<TransactionKey, Transaction>,
    responses: Responses,
    /// Message totals for each queue: `(enqueued, acknowledged, dead_lettered_after_failure)`.
    totals: BTreeMap<Destination, (u64, u64, u64)>,
    /// Tracks the dead-lettered copies of each topic message, as `(known_count, poison_acks)`.
    /// `known_count` copies are certainly in the DLQ. Each request in `poison_acks` may have added
    /// another copy.
    topic_dead_letters: BTreeMap<MessageId, (u64, Vec<RequestId>)>,
    /// The lowest redelivery limit among each queue's consumers. A message that exceeds this limit
    /// may have been dead-lettered.
    max_redeliveries: BTreeMap<Destination, u32>,
    /// The total number of topic subscriptions ever opened. Each subscription can dead-letter its
    /// own copy of a topic message, so this number bounds how often one message can appear in the
    /// DLQ.
    topic_subscriptions: u64,
    durable: durable::DurableState,
    /// The messages dispatched in the current state machine step. `check_step` uses this set to
    /// verify that the broker has confirmed each of these messages to its producer.
    seen: BTreeSet<MessageId>,
}

impl Oracle {
    pub(crate) fn message_record(&self, id: &MessageId) -> Option<&MessageRecord> {
        self.records.get(id)
    }

    /// Records that a client sent a message to one queue or topic. `sender` is the client id of the
    /// sending connection.
    pub(crate) fn record_send(
        &mut self,
        request_id: RequestId,
        message: &Arc<Message>,
        transaction_key: Option<&TransactionKey>,
        sender: Option<&'static str>,
    ) {
        let (id, queue) = (
            copy_id(message),
            message
                .headers()
                .destination
                .clone()
                .expect("message has a destination"),
        );
        let prefix = if queue.is_topic() {
            "DLQ.topic."
        } else {
            "DLQ."
        };
        let dlq = Destination::queue(&format!("{prefix}{}", queue.name()))
            .expect("valid destination name");
        let mut record = MessageRecord::new(Arc::clone(message), queue, dlq);
        match transaction_key {
            Some(name) => {
                record.events.push(Event::SentIn(name.clone()));
                let transaction = self.transactions.entry(name.clone()).or_default();
                transaction.sends.push(id.clone());
                transaction.is_persistent |= record.is_persistent() && !record.queue.is_topic();
                transaction.may_be_persistent |= record.is_persistent();
            }
            None => record.events.push(Event::Sent { request_id }),
        }

        if record.queue.is_topic() && record.is_persistent() {
            self.record_publish(&id, &record, request_id, transaction_key, sender);
        }
        self.records.insert(id, record);
    }

    pub(crate) fn record_subscribe(&mut self, to: &Destination, max_redeliveries: u32) {
        self.topic_subscriptions += u64::from(to.is_topic());
        let min = self
            .max_redeliveries
            .entry(to.clone())
            .or_insert(max_redeliveries);
        *min = max_redeliveries.min(*min);
    }

    /// Checks and records a dispatch to a consumer.
    pub(crate) fn record_dispatch(&mut self, origin: &Origin, dispatch: &Dispatch) -> CheckResult {
        let from = &origin.destination;
        let id = copy_id(&dispatch.message);
        let Some(record) = self.records.get_mut(&id) else {
            return Err(Violation(format!("{id} was delivered but never sent")));
        };
        if record.queue.is_topic() && from.is_topic() {
            return self.record_durable_dispatch(origin, &id, dispatch);
        }
        if record.queue.is_topic() {
            return Ok(());
        }

        let location = record.location(from).ok_or_else(|| {
            Violation(format!(
                "{id} was delivered from unexpected destination {from}"
            ))
        })?;
        record.check(location, &dispatch.message)?;
        if record.is_persistent() {
            let delivered = record.deliveries(location).delivered;
            if dispatch.delivery_count > record.deliveries(location).max_count() {
                return Err(Violation(format!(
                    "{id} on {from} has delivery count {} after only {delivered} deliveries",
                    dispatch.delivery_count
                )));
            }
            if let Some(Event::SentIn(name)) = record.events.first()
                && let Some(transaction) = self.transactions.get_mut(name)
            {
                transaction.was_dispatched = true;
            }
            record.events.push(Event::Dispatched(location));
            if location == Location::Queue {
                self.seen.insert(id);
            }
        }
        Ok(())
    }

    /// Checks that every message dispatched in this state machine step had its send confirmed,
    /// which means that the message was durable. Call this at the end of each step.
    pub(crate) fn check_step(&mut self) -> CheckResult {
        for id in std::mem::take(&mut self.seen) {
            let record = &self.records[&id];
            if let Some(Event::Sent { request_id }) = record.events.first()
                && !self.responses.is_confirmed(*request_id)
            {
                return Err(Violation(format!(
                    "{id} was delivered before its send was confirmed"
                )));
            }
        }
        Ok(())
    }

    /// Records that a message reached the application.
    pub(crate) fn record_delivered(&mut self, from: &Origin, id: &MessageId) {
        let Some((record, location)) = self.find_record(from, id) else {
            return;
        };
        record.deliveries(location).delivered += 1;
    }

    /// Records that a client reported a failed delivery of message `id` in state machine step
    /// `step`. `count` is the message's delivery count when it failed.
    pub(crate) fn record_failure(&mut self, from: &Origin, id: &MessageId, step: u64, count: u32) {
        let Some((record, location)) = self.find_record(from, id) else {
            return;
        };
        let deliveries = record.deliveries(location);
        deliveries
            .recorded
            .push((step, deliveries.failures_after(count)));
    }

    /// Records an in-flight delivery of message `id`, with delivery count `count`, that recovery
    /// must treat as a failed attempt.
    pub(crate) fn record_attempt(&mut self, from: &Origin, id: &MessageId, count: u32) {
        let Some((record, location)) = self.find_record(from, id) else {
            return;
        };
        let deliveries = record.deliveries(location);
        deliveries.floor = deliveries.floor.max(deliveries.failures_after(count));
    }

    /// Records that a client reported the message as possibly delivered, which makes the broker
    /// flag it as redelivered.
    pub(crate) fn record_flag(&mut self, from: &Origin, id: &MessageId) {
        let Some((record, location)) = self.find_record(from, id) else {
            return;
        };
        record.deliveries(location).is_flagged = true;
    }

    /// Records that the message must be flagged as redelivered after recovery.
    pub(crate) fn require_flag(&mut self, from: &Origin, id: &MessageId) {
        let Some((record, location)) = self.find_record(from, id) else {
            return;
        };
        record.deliveries(location).must_be_flagged = true;
    }

    pub(crate) fn record_ack(
        &mut self,
        from: &Origin,
        ids: &[MessageId],
        request_id: RequestId,
        step: u64,
        transaction_key: Option<&TransactionKey>,
    ) {
        for id in ids {
            if from.durable.is_some() {
                self.record_durable_ack(from, id, request_id, step, transaction_key);
                continue;
            }
            let Some(record) = self
                .records
                .get_mut(id)
                .filter(|record| record.is_persistent())
            else {
                continue;
            };
            if record.queue.is_topic() {
                // Only the final drain consumes topic dead letters.
                let known = &mut self.topic_dead_letters.entry(id.clone()).or_default().0;
                *known = known.saturating_sub(1);
                continue;
            }
            match transaction_key {
                Some(name) => {
                    record.events.push(Event::SettledIn(name.clone()));
                    let transaction = self.transactions.entry(name.clone()).or_default();
                    transaction.settled.push(id.clone());
                    transaction.is_persistent = true;
                }
                None => record.events.push(Event::Settled { request_id, step }),
            }
        }
    }

    pub(crate) fn record_poison(&mut self, origin: &Origin, id: &MessageId, request_id: RequestId) {
        self.record_durable_poison(origin, id, request_id);
        let from = &origin.destination;
        let Some(record) = self
            .records
            .get_mut(id)
            .filter(|record| record.is_persistent())
        else {
            return;
        };
        if record.queue.is_topic() && from.is_topic() {
            self.topic_dead_letters
                .entry(id.clone())
                .or_default()
                .1
                .push(request_id);
        } else if record.queue == *from {
            record.events.push(Event::Poisoned { request_id });
        }
    }

    pub(crate) fn record_prepare(&mut self, name: &TransactionKey, request_id: RequestId) {
        self.transactions.entry(name.clone()).or_default().prepare = Some(request_id);
    }

    pub(crate) fn record_commit(&mut self, name: &TransactionKey, request_id: RequestId) {
        self.transactions.entry(name.clone()).or_default().commit = Some(request_id);
    }

    pub(crate) fn record_rollback(&mut self, name: &TransactionKey, request_id: RequestId) {
        self.transactions.entry(name.clone()).or_default().rollback = Some(request_id);
    }

    pub(crate) fn record_response(
        &mut self,
        request_id: RequestId,
        outcome: Result<Confirmation, ProviderError>,
    ) -> CheckResult {
        match self.responses.0.insert(request_id, outcome) {
            None => Ok(()),
            Some(before) => Err(Violation(format!(
                "duplicate response to {request_id:?}, the first was {before:?}"
            ))),
        }
    }

    pub(crate) fn outcome(
        &self,
        request_id: RequestId,
    ) -> Option<&Result<Confirmation, ProviderError>> {
        self.responses.0.get(&request_id)
    }

    /// Returns the id and record of each message, together with its location at the last restart.
    pub(crate) fn known_locations(
        &self,
    ) -> impl Iterator<Item = (&MessageId, &MessageRecord, Location)> {
        self.records
            .iter()
            .map(|(id, record)| (id, record, record.base))
    }

    fn possible_outcomes(&self, name: &TransactionKey, guarantees: &Guarantees) -> Vec<Outcome> {
        self.transactions.get(name).map_or_else(
            || vec![Outcome::RolledBack],
            |transaction| transaction.outcomes(&self.responses, guarantees),
        )
    }

    /// Returns the locations where a message is allowed to be after the crash. For a transaction
    /// that is missing from `outcomes`, every possible outcome is considered.
    fn possible_locations(
        &self,
        record: &MessageRecord,
        now: Timestamp,
        guarantees: &Guarantees,
        outcomes: &BTreeMap<TransactionKey, Outcome>,
    ) -> location_set::LocationSet {
        if let Some(name) = record
            .transactions()
            .find(|name| !outcomes.contains_key(*name))
        {
            let any = self
                .possible_outcomes(name, guarantees)
                .into_iter()
                .map(|outcome| {
                    let mut outcomes = outcomes.clone();
                    outcomes.insert(name.clone(), outcome);
                    self.possible_locations(record, now, guarantees, &outcomes)
                });
            return any.fold(
                location_set::LocationSet::empty(),
                location_set::LocationSet::union,
            );
        }

        let max_redeliveries = self.max_redeliveries.get(&record.queue).copied();
        record.possible_locations(now, max_redeliveries, &self.responses, guarantees, |name| {
            outcomes[name]
        })
    }
}

impl MessageRecord {
    /// Maps `destination` to a [`Location`]. Returns `None` unless `destination` is the message's
    /// queue or that queue's DLQ.
    fn location(&self, destination: &Destination) -> Option<Location> {
        if *destination == self.queue {
            Some(Location::Queue)
        } else if *destination == self.dlq {
            Some(Location::Dlq)
        } else {
            None
        }
    }

    /// Checks that a delivered or recovered message matches the one that was sent.
    fn check(&mut self, location: Location, actual: &Message) -> CheckResult {
        let sent = &*self.message;
        let id = sent
            .headers()
            .message_id
            .as_ref()
            .expect("message has an id");
        if location == Location::Queue {
            let mut actual = actual.clone();
            actual.properties_mut_unchecked().remove(GROUP_FIRST);
            return if actual == *sent {
                Ok(())
            } else {
                Err(Violation(format!(
                    "{id} was modified: got {actual:?}, expected {sent:?}"
                )))
            };
        }

        let same = actual.body() == sent.body()
            && actual.headers().destination.as_ref() == Some(&self.dlq)
            && sent
                .properties()
                .iter()
                .all(|(name, value)| actual.properties().get(name) == Some(value));
        if !same {
            return Err(Violation(format!(
                "dead letter of {id} differs from the original: got {actual:?}, sent {sent:?}"
            )));
        }

        let text = |name: &str| {
            actual
                .property::<String>(name)
                .ok()
                .flatten()
                .unwrap_or_default()
        };
        let (cause, source) = (
            text("dlqDeliveryFailureCause"),
            text("dlqOriginalDestination"),
        );
        if cause.is_empty() || source != self.queue.to_string() {
            return Err(Violation(format!(
                "dead letter of {id} has an invalid cause `{cause}` or origin `{source}`: {actual:?}"
            )));
        }
        self.cause = Some(cause.into());
        Ok(())
    }
}
