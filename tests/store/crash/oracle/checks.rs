//! Checks the recovered state against the responses that clients received.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::{LifetimeStats, SubscriptionName};
use corriere_core::id::Xid;
use corriere_core::{Destination, Message, MessageId, Timestamp};

use super::durable::{CopyKey, Definition};
use super::message::Event;
use super::{
    CheckResult, Guarantees, Location, Oracle, Outcome, Responses, TransactionKey, Violation,
    copy_id,
};

/// The recovered contents of a store, including message bodies.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// The messages of each queue, in order.
    pub(crate) queues: BTreeMap<Destination, Vec<SnapshotMessage>>,
    pub(crate) totals: BTreeMap<Destination, LifetimeStats>,
    /// The definition of each durable subscription.
    pub(crate) definitions: BTreeMap<SubscriptionName, Definition>,
    /// The messages of each durable subscription, in order.
    pub(crate) subscriptions: BTreeMap<SubscriptionName, Vec<SnapshotMessage>>,
    pub(crate) prepared: Vec<Branch>,
}

#[derive(Debug)]
pub(crate) struct SnapshotMessage {
    pub(crate) message: Arc<Message>,
    pub(crate) failed: u32,
    pub(crate) is_flagged: bool,
}

/// A prepared XA transaction branch that was recovered from the store.
#[derive(Debug)]
pub(crate) struct Branch {
    pub(crate) xid: Xid,
    pub(crate) sends: Vec<Arc<Message>>,
    /// The messages that this XA branch published to durable subscriptions, with one element per
    /// receiving subscription.
    pub(crate) copies: Vec<(SubscriptionName, Arc<Message>)>,
    pub(crate) settled: Vec<MessageId>,
}

impl SnapshotMessage {
    pub(crate) fn new(
        (message, state): (Arc<Message>, corriere_broker_store::DeliveryState),
    ) -> Self {
        let failed = state.failed_deliveries;
        Self {
            message,
            failed,
            is_flagged: state.possibly_delivered && failed == 0,
        }
    }

    pub(super) fn id(&self) -> MessageId {
        copy_id(&self.message)
    }
}

impl Oracle {
    /// Checks that the recovered `snapshot` has no missing or unexpected messages. The snapshot
    /// then becomes the starting state for checking the next crash.
    pub(crate) fn check_recovery(
        &mut self,
        snapshot: &Snapshot,
        now: Timestamp,
        guarantees: &Guarantees,
    ) -> CheckResult {
        let found = self.locate_messages(snapshot)?;
        self.check_subscriptions(snapshot)?;
        let copies = self.locate_copies(snapshot)?;
        let outcomes = self.infer_outcomes(snapshot, &found, &copies, now, guarantees)?;
        for (id, record) in &self.records {
            let location = found.get(id).copied();
            if !record.is_persistent() || record.queue.is_topic() {
                continue;
            }
            let locations = self.possible_locations(record, now, guarantees, &outcomes);
            if !is_allowed(location, locations) {
                return Err(Violation(format!(
                    "{id} is {}, expected one of {:?}; events: {:?} from {:?}{}",
                    location
                        .map_or_else(|| "missing".to_owned(), |location| format!("{location:?}")),
                    locations.to_vec(),
                    record.events,
                    record.base,
                    self.describe_events(&record.events)
                )));
            }
        }

        self.check_copies(snapshot, &copies, now, guarantees, &outcomes)?;
        self.check_delivery_counts(snapshot, guarantees)?;
        check_order(snapshot)?;
        self.check_topic_dead_letters(snapshot)?;
        self.adopt_locations(&found, &outcomes);
        self.check_totals(snapshot)?;
        self.rebase(snapshot, &copies);
        Ok(())
    }

    pub(super) fn describe_events(&self, events: &[Event]) -> String {
        let request_ids = events.iter().filter_map(|event| match event {
            Event::Sent { request_id }
            | Event::Settled { request_id, .. }
            | Event::Poisoned { request_id } => Some(*request_id),
            Event::SentIn(_) | Event::SettledIn(_) | Event::Dispatched(_) => None,
        });
        let responses: Vec<_> = request_ids
            .map(|request_id| format!("{request_id:?} {:?}", self.responses.0.get(&request_id)))
            .collect();
        let transactions = events.iter().filter_map(|event| match event {
            Event::SentIn(name) | Event::SettledIn(name) => {
                Some((name, self.transactions.get(name)))
            }
            _ => None,
        });
        format!(
            "\n    responses: {responses:?}\n    transactions: {:?}",
            transactions.collect::<Vec<_>>()
        )
    }

    /// Maps each recovered message to its location. Fails if a message was recovered twice or was
    /// never sent.
    fn locate_messages(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<BTreeMap<MessageId, Location>, Violation> {
        let mut located = BTreeMap::new();
        let on_queues = snapshot.queues.iter().flat_map(|(destination, found)| {
            found
                .iter()
                .map(move |found| (destination.clone(), &found.message, false))
        });
        let prepared = snapshot
            .prepared
            .iter()
            .flat_map(|branch| &branch.sends)
            .map(|message| {
                (
                    message
                        .headers()
                        .destination
                        .clone()
                        .expect("message has a destination"),
                    message,
                    true,
                )
            });
        for (destination, message, is_prepared) in on_queues.chain(prepared) {
            let id = copy_id(message);
            let record = self.records.get_mut(&id).ok_or_else(|| {
                Violation(format!(
                    "{id} was recovered on {destination} but never sent"
                ))
            })?;
            let location = record.location(&destination).ok_or_else(|| {
                Violation(format!(
                    "{id} was recovered on unexpected destination {destination}"
                ))
            })?;
            record.check(location, message)?;
            if !record.is_persistent() {
                return Err(Violation(format!(
                    "non-persistent message {id} was recovered on {destination}"
                )));
            }
            if record.queue.is_topic() {
                continue;
            }
            let location = if is_prepared {
                Location::Prepared
            } else {
                location
            };
            if let Some(other) = located.insert(id.clone(), location) {
                return Err(Violation(format!(
                    "{id} was recovered twice: {other:?} and {location:?}"
                )));
            }
        }
        Ok(located)
    }

    /// Infers the outcome of each transaction from the recovered locations of its messages.
    fn infer_outcomes(
        &self,
        snapshot: &Snapshot,
        found: &BTreeMap<MessageId, Location>,
        copies: &BTreeMap<CopyKey, Location>,
        now: Timestamp,
        guarantees: &Guarantees,
    ) -> Result<BTreeMap<TransactionKey, Outcome>, Violation> {
        let mut outcomes = BTreeMap::new();
        for (name, transaction) in &self.transactions {
            let branch = snapshot
                .prepared
                .iter()
                .find(|branch| matches!(name, TransactionKey::Branch(xid) if *xid == branch.xid));
            let members: Vec<_> = transaction
                .sends
                .iter()
                .chain(&transaction.settled)
                .collect();
            let possible = transaction.outcomes(&self.responses, guarantees);
            let is_consistent = |outcome: &Outcome| {
                (*outcome == Outcome::Prepared) == branch.is_some()
                    && members.iter().all(|id| {
                        let record = &self.records[*id];
                        let assumed = BTreeMap::from([(name.clone(), *outcome)]);
                        let location = found.get(*id).copied();
                        !record.is_persistent()
                            || record.queue.is_topic()
                            || is_allowed(
                                location,
                                self.possible_locations(record, now, guarantees, &assumed),
                            )
                    })
                    && transaction
                        .copies
                        .iter()
                        .chain(&transaction.settled_copies)
                        .all(|copy| {
                            let assumed = BTreeMap::from([(name.clone(), *outcome)]);
                            self.is_valid_location(
                                copy,
                                copies.get(copy).copied(),
                                now,
                                guarantees,
                                &assumed,
                            )
                        })
            };
            let Some(outcome) = possible.iter().find(|outcome| is_consistent(outcome)) else {
                let located: Vec<_> = members
                    .iter()
                    .map(|id| format!("{id}: {:?}", found.get(*id)))
                    .collect();
                return Err(Violation(format!(
                    "{name:?} must be one of {possible:?}, but recovered {located:?} and {branch:?}; \
                     {transaction:?}"
                )));
            };
            if let Some(branch) = branch {
                let mut settled = branch.settled.clone();
                settled.sort();
                let mut expected = transaction.settled.clone();
                expected.extend(transaction.settled_copies.iter().map(|(id, ..)| id.clone()));
                expected.sort();
                if settled != expected {
                    return Err(Violation(format!(
                        "{name:?} acknowledges {settled:?}, expected {expected:?}"
                    )));
                }
            }
            outcomes.insert(name.clone(), *outcome);
        }

        for branch in &snapshot.prepared {
            if !self
                .transactions
                .contains_key(&TransactionKey::Branch(branch.xid.clone()))
            {
                return Err(Violation(format!(
                    "recovered unknown prepared transaction {branch:?}"
                )));
            }
        }
        Ok(outcomes)
    }

    /// Checks the failed-delivery count of each recovered message. The count must include every
    /// failure that was durably recorded, and must not exceed the number of times the message was
    /// actually delivered.
    fn check_delivery_counts(
        &mut self,
        snapshot: &Snapshot,
        guarantees: &Guarantees,
    ) -> CheckResult {
        for (destination, found) in snapshot
            .queues
            .iter()
            .flat_map(|(destination, found)| found.iter().map(move |item| (destination, item)))
        {
            let id = found.id();
            let Some(record) = self.records.get_mut(&id) else {
                continue;
            };
            if record.queue.is_topic() {
                continue;
            }
            let Some(location) = record.location(destination) else {
                continue;
            };
            let deliveries = record.deliveries(location);
            deliveries.check_flag(found)?;
            let min = deliveries.min_failures(|step| guarantees.survives(step));
            if found.failed < min || found.failed > deliveries.delivered {
                return Err(Violation(format!(
                    "{id} on {destination} has {} failed deliveries, expected between {min} and {}",
                    found.failed, deliveries.delivered
                )));
            }
        }
        Ok(())
    }

    fn check_topic_dead_letters(&mut self, snapshot: &Snapshot) -> CheckResult {
        let mut copies: BTreeMap<MessageId, u64> = BTreeMap::new();
        for found in snapshot
            .queues
            .iter()
            .filter(|(destination, _)| destination.name().starts_with("DLQ.topic."))
            .flat_map(|(_, found)| found)
        {
            *copies.entry(found.id()).or_default() += 1;
        }

        for (id, (known, request_ids)) in &mut self.topic_dead_letters {
            let confirmed = request_ids
                .iter()
                .filter(|request_id| self.responses.is_confirmed(**request_id))
                .count() as u64;
            let actual = copies.get(id).copied().unwrap_or_default();
            if actual < *known + confirmed || actual > self.topic_subscriptions {
                return Err(Violation(format!(
                    "{id} has {actual} dead letters, but had {known} before and {confirmed} more were \
                     confirmed"
                )));
            }
            (*known, *request_ids) = (actual, Vec::new());
        }

        for (id, actual) in copies {
            self.topic_dead_letters.entry(id).or_default().0 = actual;
        }
        Ok(())
    }

    /// Makes each message's recovered location the starting point for checking the next crash. Also
    /// updates the lifetime statistics that each queue is expected to report.
    fn adopt_locations(
        &mut self,
        found: &BTreeMap<MessageId, Location>,
        outcomes: &BTreeMap<TransactionKey, Outcome>,
    ) {
        for (id, record) in &mut self.records {
            if !record.is_persistent() || record.queue.is_topic() {
                continue;
            }
            let arrived_before = !matches!(record.base, Location::NotEnqueued | Location::Prepared);
            let was_seen = record
                .events
                .iter()
                .any(|event| matches!(event, Event::Dispatched(_)));
            let sent_and_applied = matches!(record.events.first(), Some(Event::SentIn(name)) if outcomes.get(name) == Some(&Outcome::Committed));
            let location = found.get(id).copied().unwrap_or(
                if arrived_before || was_seen || sent_and_applied {
                    Location::Consumed
                } else {
                    Location::NotEnqueued
                },
            );
            let was_dead_lettered = record.base != Location::Dlq
                && (location == Location::Dlq
                    || (location == Location::Consumed
                        && record
                            .events
                            .iter()
                            .any(|event| matches!(event, Event::Dispatched(Location::Dlq)))));
            let arrives =
                !arrived_before && !matches!(location, Location::NotEnqueued | Location::Prepared);
            let (arrived, acknowledged, dead_lettered) =
                self.totals.entry(record.queue.clone()).or_default();
            *arrived += u64::from(arrives);
            *dead_lettered += u64::from(
                was_dead_lettered
                    && !record
                        .cause
                        .as_ref()
                        .is_some_and(|cause| cause.starts_with("expired")),
            );
            let consumed = location == Location::Consumed && record.base != Location::Consumed;
            let from_dlq = was_dead_lettered || record.base == Location::Dlq;
            *acknowledged += u64::from(consumed && !from_dlq);
            self.totals.entry(record.dlq.clone()).or_default().1 += u64::from(consumed && from_dlq);
            record.base = location;
        }
    }

    /// Checks that each queue's recovered totals of enqueued, acknowledged and dead-lettered
    /// messages match the oracle's own tally.
    fn check_totals(&self, snapshot: &Snapshot) -> CheckResult {
        let zero = (0, 0, 0);
        for (destination, totals) in &snapshot.totals {
            if destination.name().starts_with("DLQ.topic.") {
                continue;
            }
            let known = self.totals.get(destination).unwrap_or(&zero);
            if (totals.enqueued, totals.acknowledged, totals.dead_lettered) != *known {
                return Err(Violation(format!(
                    "{destination} has {totals:?}, expected {known:?}"
                )));
            }
        }
        Ok(())
    }

    /// Discards the events recorded before the restart, so that tracking continues from the
    /// recovered `snapshot`.
    fn rebase(&mut self, snapshot: &Snapshot, copies: &BTreeMap<CopyKey, Location>) {
        for record in self.records.values_mut() {
            record.events.clear();
            record.counts.recorded.clear();
            record.dlq_counts.recorded.clear();
        }

        for (destination, found) in &snapshot.queues {
            for found in found {
                let Some(record) = self.records.get_mut(&found.id()) else {
                    continue;
                };
                if let Some(location) = record.location(destination) {
                    record.deliveries(location).adopt(found);
                }
            }
        }

        self.transactions.retain(|name, transaction| {
            let is_prepared = snapshot
                .prepared
                .iter()
                .any(|branch| matches!(name, TransactionKey::Branch(xid) if *xid == branch.xid));
            (transaction.was_prepared, transaction.prepare) = (is_prepared, None);
            (transaction.commit, transaction.rollback) = (None, None);
            is_prepared
        });
        for (name, transaction) in &self.transactions {
            for id in &transaction.sends {
                if let Some(record) = self.records.get_mut(id) {
                    // The base location is `Prepared`. This event links the message to its
                    // transaction.
                    record.events.push(Event::SentIn(name.clone()));
                }
            }
            for id in &transaction.settled {
                if let Some(record) = self.records.get_mut(id) {
                    record.events.push(Event::SettledIn(name.clone()));
                }
            }
        }

        self.rebase_copies(snapshot, copies);
        self.responses = Responses::default();
        self.seen.clear();
        self.max_redeliveries.clear();
    }
}

/// Returns whether a message's `location` after recovery is one of the allowed `locations`. A
/// `location` of `None` means that the message was not recovered, which is allowed if `locations`
/// contains `NotEnqueued` or `Consumed`.
fn is_allowed(location: Option<Location>, locations: super::location_set::LocationSet) -> bool {
    match location {
        Some(location) => locations.contains(location),
        None => locations.contains(Location::NotEnqueued) || locations.contains(Location::Consumed),
    }
}

/// Checks the order of the recovered messages. Within a queue, messages with the same producer and
/// priority must be in the order in which they were sent.
fn check_order(snapshot: &Snapshot) -> CheckResult {
    let queues = snapshot
        .queues
        .iter()
        .filter(|(destination, _)| !destination.name().starts_with("DLQ."));
    let queues = queues.map(|(destination, found)| (destination.to_string(), found));
    let subscriptions = snapshot
        .subscriptions
        .iter()
        .map(|(name, found)| (name.to_string(), found));
    for (destination, found) in queues.chain(subscriptions) {
        let mut last: BTreeMap<(u8, Arc<str>), u64> = BTreeMap::new();
        for found in found {
            let (id, band) = (found.id(), found.message.headers().priority.level());
            let previous = last.insert((band, Arc::clone(&id.producer)), id.sequence);
            if previous.is_some_and(|previous| previous >= id.sequence) {
                return Err(Violation(format!(
                    "{id} is on {destination} after sequence {previous:?} of the same producer"
                )));
            }
        }
    }
    Ok(())
}
