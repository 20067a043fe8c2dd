//! Tracks durable subscriptions, and the copy of each topic message that every subscription should
//! hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker::machine::RequestId;
use corriere_broker_store::SubscriptionName;
use corriere_core::provider::Dispatch;
use corriere_core::{Destination, MessageId, Timestamp};

use super::message::Event;
use super::{
    CheckResult, Guarantees, Location, MessageRecord, Oracle, Outcome, Responses, Snapshot,
    TransactionKey, Violation,
};
use crate::crash::selection;

/// The destination or durable subscription from which a consumer receives messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) destination: Destination,
    /// The name and generation of the durable subscription, if any. The generation changes each
    /// time the subscription is recreated.
    pub(crate) durable: Option<(SubscriptionName, u64)>,
}

/// The settings that define a durable subscription. Subscribing with different settings recreates
/// the subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Definition {
    pub(crate) topic: Destination,
    pub(crate) no_local: bool,
    pub(crate) selector: Option<Arc<str>>,
}

/// Identifies a message copy by message id, subscription name and generation.
pub(super) type CopyKey = (MessageId, SubscriptionName, u64);

/// The most recent request to create, recreate or delete a durable subscription.
#[derive(Clone, Debug)]
enum LastRequest {
    Idle,
    Subscribe(RequestId),
    /// A subscribe request that recreates the subscription. Holds the request id, the new
    /// generation and the new definition.
    Recreate(RequestId, u64, Definition),
    Unsubscribe(RequestId),
}

/// The oracle's record of one durable subscription.
#[derive(Clone, Debug)]
struct SubscriptionState {
    generation: u64,
    definition: Definition,
    /// Whether the subscription existed before the most recent subscribe or unsubscribe request.
    exists: bool,
    request: LastRequest,
}

#[derive(Debug, Default)]
pub(super) struct DurableState {
    states: BTreeMap<SubscriptionName, SubscriptionState>,
    copies: BTreeMap<CopyKey, TrackedCopy>,
    /// Topic sends that the broker may not have accepted yet, each with its sender's client id.
    /// They are tracked because a subscription that is created while a send is blocked may still
    /// receive the message.
    pending: Vec<(
        RequestId,
        MessageId,
        Option<TransactionKey>,
        Option<&'static str>,
    )>,
    last_generation: u64,
    /// The number of recreated subscriptions, for the coverage check.
    recreated: u64,
    no_local_excluded: u64,
}

/// The oracle's record of the copy of a topic message that one durable subscription holds.
#[derive(Debug)]
struct TrackedCopy {
    record: MessageRecord,
    /// Whether the subscription must receive this copy. True only if the subscription is known to
    /// have existed when the message was sent.
    is_required: bool,
}

impl Origin {
    pub(crate) fn non_durable(destination: Destination) -> Self {
        Self {
            destination,
            durable: None,
        }
    }

    pub(crate) fn name(&self) -> Option<Arc<str>> {
        self.durable
            .as_ref()
            .map(|(name, _)| Arc::clone(&name.name))
    }

    /// Returns `true` for a queue or durable subscription, both of which keep messages while no
    /// consumer is attached.
    pub(crate) fn retains_messages(&self) -> bool {
        self.durable.is_some() || !self.destination.is_topic()
    }

    fn copy(&self, id: &MessageId) -> Option<CopyKey> {
        self.durable
            .clone()
            .map(|(name, generation)| (id.clone(), name, generation))
    }
}

impl SubscriptionState {
    /// Returns whether the subscription exists, or `None` if the oracle cannot tell.
    fn exists(&self, responses: &Responses) -> Option<bool> {
        let (request_id, after) = match self.request {
            LastRequest::Idle | LastRequest::Recreate(..) => return Some(self.exists),
            LastRequest::Subscribe(request_id) => (request_id, true),
            LastRequest::Unsubscribe(request_id) => (request_id, false),
        };
        match responses.took_effect(request_id) {
            Some(true) => Some(after),
            Some(false) => Some(self.exists),
            None if self.exists == after => Some(after),
            None => None,
        }
    }

    /// Returns the versions of this subscription that the broker may hold, as
    /// `(generation, definition, known_to_exist)`. While the outcome of a recreate request is
    /// unknown, both the old and the new version are possible.
    fn possible_generations(&self, responses: &Responses) -> Vec<(u64, &Definition, bool)> {
        let LastRequest::Recreate(request_id, generation, definition) = &self.request else {
            let exists = self.exists(responses);
            let existing = (self.generation, &self.definition, exists == Some(true));
            return if exists == Some(false) {
                Vec::new()
            } else {
                vec![existing]
            };
        };
        let is_recreated = responses.took_effect(*request_id);
        let before = (
            self.generation,
            &self.definition,
            is_recreated == Some(false),
        );
        let after = (*generation, definition, is_recreated == Some(true));
        [before, after]
            .into_iter()
            .filter(|(.., is_certain)| *is_certain || is_recreated.is_none())
            .collect()
    }
}

impl Definition {
    /// Returns whether the subscription receives a message that `sender` publishes.
    fn receives(
        &self,
        record: &MessageRecord,
        name: &SubscriptionName,
        sender: Option<&str>,
    ) -> bool {
        self.topic == record.queue
            && selection::matches(self.selector.as_ref(), &record.message)
            && !(self.no_local && Some(&*name.client_id) == sender)
    }
}

impl Oracle {
    /// Returns the most recently requested definition of a subscription.
    pub(crate) fn definition(&self, name: &SubscriptionName) -> Option<Definition> {
        self.durable
            .states
            .get(name)
            .map(|state| match &state.request {
                LastRequest::Recreate(_, _, definition) => definition.clone(),
                LastRequest::Idle | LastRequest::Subscribe(_) | LastRequest::Unsubscribe(_) => {
                    state.definition.clone()
                }
            })
    }

    /// Returns two coverage counters: the number of subscriptions that were recreated, and the
    /// number of message copies that `no_local` excluded.
    pub(crate) fn durable_coverage(&self) -> (u64, u64) {
        (self.durable.recreated, self.durable.no_local_excluded)
    }

    /// Records a subscribe request and returns the subscription's generation number. Records
    /// nothing and returns `None` if an earlier request for the same subscription is still pending.
    pub(crate) fn record_durable_subscribe(
        &mut self,
        name: &SubscriptionName,
        definition: &Definition,
        request_id: RequestId,
    ) -> Option<u64> {
        let exists = self.resolve_request(name)?;
        if let Some(state) = self
            .durable
            .states
            .get_mut(name)
            .filter(|state| exists && state.definition == *definition)
        {
            state.request = LastRequest::Subscribe(request_id);
            return Some(state.generation);
        }

        self.durable.last_generation += 1;
        let generation = self.durable.last_generation;
        match self.durable.states.get_mut(name).filter(|_| exists) {
            Some(state) => {
                state.request = LastRequest::Recreate(request_id, generation, definition.clone());
            }
            None => {
                let (definition, request) =
                    (definition.clone(), LastRequest::Subscribe(request_id));
                self.durable.states.insert(
                    name.clone(),
                    SubscriptionState {
                        generation,
                        definition,
                        exists: false,
                        request,
                    },
                );
            }
        }
        self.add_pending_publishes(name, definition, generation);
        Some(generation)
    }

    /// Records that the new subscription `name` may or may not get a copy of each topic message
    /// whose send is still awaiting a response.
    fn add_pending_publishes(
        &mut self,
        name: &SubscriptionName,
        definition: &Definition,
        generation: u64,
    ) {
        self.durable
            .pending
            .retain(|(request_id, ..)| !self.responses.0.contains_key(request_id));
        for (_, id, transaction_key, sender) in &self.durable.pending {
            let copy = (id.clone(), name.clone(), generation);
            let mut record = self.records[id].clone();
            if !definition.receives(&record, name, *sender) {
                continue;
            }
            record.events.truncate(1);
            if let Some(transaction_key) = transaction_key {
                self.transactions
                    .entry(transaction_key.clone())
                    .or_default()
                    .copies
                    .push(copy.clone());
            }
            self.durable.copies.insert(
                copy,
                TrackedCopy {
                    record,
                    is_required: false,
                },
            );
        }
    }

    /// Records an unsubscribe request. Records nothing and returns `false` if an earlier request
    /// for the same subscription is still pending.
    pub(crate) fn record_unsubscribe(
        &mut self,
        name: &SubscriptionName,
        request_id: RequestId,
    ) -> bool {
        let is_known = self.resolve_request(name).is_some();
        if let Some(state) = self.durable.states.get_mut(name).filter(|_| is_known) {
            state.request = LastRequest::Unsubscribe(request_id);
        }
        is_known
    }

    /// Updates the subscription's state from the response to its latest request. Returns whether
    /// the subscription exists, or `None` if the outcome is unknown.
    fn resolve_request(&mut self, name: &SubscriptionName) -> Option<bool> {
        let Some(state) = self.durable.states.get_mut(name) else {
            return Some(false);
        };
        match state.request.clone() {
            LastRequest::Idle => {}
            LastRequest::Subscribe(request_id) | LastRequest::Unsubscribe(request_id) => {
                self.responses.0.get(&request_id)?;
            }
            LastRequest::Recreate(request_id, generation, definition) => {
                if self.responses.took_effect(request_id)? {
                    (state.generation, state.definition) = (generation, definition);
                    self.durable.recreated += 1;
                }
            }
        }
        (state.exists, state.request) = (state.exists(&self.responses)?, LastRequest::Idle);
        Some(state.exists)
    }

    /// Records a send to a topic, and starts tracking a copy of the message for each durable
    /// subscription that may receive it.
    pub(super) fn record_publish(
        &mut self,
        id: &MessageId,
        record: &MessageRecord,
        request_id: RequestId,
        transaction_key: Option<&TransactionKey>,
        sender: Option<&'static str>,
    ) {
        self.durable
            .pending
            .push((request_id, id.clone(), transaction_key.cloned(), sender));
        for (name, state) in &self.durable.states {
            for (generation, definition, is_required) in state.possible_generations(&self.responses)
            {
                if !definition.receives(record, name, sender) {
                    self.durable.no_local_excluded += u64::from(
                        definition.topic == record.queue && definition.selector.is_none(),
                    );
                    continue;
                }
                let copy = (id.clone(), name.clone(), generation);
                if let Some(transaction_key) = transaction_key {
                    self.transactions
                        .entry(transaction_key.clone())
                        .or_default()
                        .copies
                        .push(copy.clone());
                }
                self.durable.copies.insert(
                    copy,
                    TrackedCopy {
                        record: record.clone(),
                        is_required,
                    },
                );
            }
        }
    }

    /// Returns the oracle's record and the `Location` of the message `id`, which was consumed from
    /// the queue or subscription `from`.
    pub(super) fn find_record(
        &mut self,
        from: &Origin,
        id: &MessageId,
    ) -> Option<(&mut MessageRecord, Location)> {
        if let Some(copy) = from.copy(id) {
            return Some((
                &mut self.durable.copies.get_mut(&copy)?.record,
                Location::Queue,
            ));
        }
        let record = self.records.get_mut(id)?;
        let location = record.location(&from.destination)?;
        Some((record, location))
    }

    pub(super) fn record_durable_dispatch(
        &mut self,
        from: &Origin,
        id: &MessageId,
        dispatch: &Dispatch,
    ) -> CheckResult {
        let Some(copy) = from
            .copy(id)
            .filter(|_| dispatch.message.headers().is_persistent())
        else {
            return Ok(());
        };

        let Some(tracked) = self.durable.copies.get_mut(&copy) else {
            return Err(Violation(format!(
                "{id} was delivered to {}, which did not exist when it was sent",
                copy.1
            )));
        };

        tracked.record.check(Location::Queue, &dispatch.message)?;
        let delivered = tracked.record.counts.delivered;
        if dispatch.delivery_count > tracked.record.counts.max_count() {
            return Err(Violation(format!(
                "{id} has delivery count {} after only {delivered} deliveries from {}",
                dispatch.delivery_count, copy.1
            )));
        }

        tracked.is_required = true;
        tracked
            .record
            .events
            .push(Event::Dispatched(Location::Queue));
        if let Some(Event::SentIn(name)) = tracked.record.events.first()
            && let Some(transaction) = self.transactions.get_mut(name)
        {
            transaction.was_dispatched = true;
        }
        self.seen.insert(id.clone());
        Ok(())
    }

    pub(super) fn record_durable_ack(
        &mut self,
        from: &Origin,
        id: &MessageId,
        request_id: RequestId,
        step: u64,
        transaction_key: Option<&TransactionKey>,
    ) {
        let Some(copy) = from.copy(id) else { return };
        let Some(tracked) = self.durable.copies.get_mut(&copy) else {
            return;
        };
        match transaction_key {
            Some(name) => {
                tracked.record.events.push(Event::SettledIn(name.clone()));
                let transaction = self.transactions.entry(name.clone()).or_default();
                transaction.settled_copies.push(copy);
                transaction.is_persistent = true;
            }
            None => tracked
                .record
                .events
                .push(Event::Settled { request_id, step }),
        }
    }

    pub(super) fn record_durable_poison(
        &mut self,
        from: &Origin,
        id: &MessageId,
        request_id: RequestId,
    ) {
        if let Some(tracked) = from
            .copy(id)
            .and_then(|copy| self.durable.copies.get_mut(&copy))
        {
            tracked.record.events.push(Event::Poisoned { request_id });
        }
    }

    /// Checks that exactly the expected durable subscriptions were recovered, each with a valid
    /// definition.
    ///
    /// Then stops tracking the messages of subscriptions that no longer exist. Because a
    /// transaction may have included those messages, each transaction's `is_persistent` flag is
    /// recomputed.
    pub(super) fn check_subscriptions(&mut self, snapshot: &Snapshot) -> CheckResult {
        for (name, state) in &mut self.durable.states {
            let found = snapshot.definitions.get(name);
            let is_found = found.is_some();
            if state
                .exists(&self.responses)
                .is_some_and(|exists| exists != is_found)
            {
                return Err(Violation(format!(
                    "unexpectedly recovered{} subscription {name}: {state:?}",
                    if is_found { "" } else { " no" }
                )));
            }
            if let Some(found) = found {
                let candidates = state.possible_generations(&self.responses);
                let Some((generation, ..)) = candidates
                    .iter()
                    .find(|(_, definition, _)| *definition == found)
                else {
                    return Err(Violation(format!(
                        "{name} has unexpected definition {found:?}: {state:?}"
                    )));
                };
                self.durable.recreated += u64::from(*generation != state.generation);
                (state.generation, state.definition) = (*generation, found.clone());
            }
            (state.exists, state.request) = (is_found, LastRequest::Idle);
        }

        self.durable.pending.clear();
        if let Some(name) = snapshot
            .subscriptions
            .keys()
            .find(|name| !self.durable.states.contains_key(*name))
        {
            return Err(Violation(format!("{name} was recovered but never created")));
        }

        let DurableState { states, copies, .. } = &mut self.durable;
        let is_live =
            |copy: &CopyKey| states[&copy.1].exists && states[&copy.1].generation == copy.2;
        copies.retain(|copy, _| is_live(copy));
        for transaction in self.transactions.values_mut() {
            transaction.copies.retain(is_live);
            transaction.settled_copies.retain(is_live);
            transaction.is_persistent |= transaction
                .copies
                .iter()
                .any(|copy| copies[copy].is_required);
        }
        Ok(())
    }

    /// Returns the location of each message recovered for a durable subscription. Fails on
    /// duplicate or unknown messages.
    pub(super) fn locate_copies(
        &mut self,
        snapshot: &Snapshot,
    ) -> Result<BTreeMap<CopyKey, Location>, Violation> {
        let mut located = BTreeMap::new();
        let queued = snapshot.subscriptions.iter().flat_map(|(name, found)| {
            found
                .iter()
                .map(move |found| (name, &found.message, Location::Queue))
        });
        let pending = snapshot
            .prepared
            .iter()
            .flat_map(|branch| &branch.copies)
            .map(|(name, message)| (name, message, Location::Prepared));
        for (name, message, location) in queued.chain(pending) {
            let id = super::copy_id(message);
            let copy = (id, name.clone(), self.durable.states[name].generation);
            let Some(tracked) = self.durable.copies.get_mut(&copy) else {
                return Err(Violation(format!(
                    "unexpected message {} in {name}",
                    copy.0
                )));
            };
            tracked.record.check(Location::Queue, message)?;
            if let Some(other) = located.insert(copy, location) {
                return Err(Violation(format!(
                    "duplicate message in {name}: {other:?} and {location:?}"
                )));
            }
        }
        Ok(located)
    }

    /// Returns whether a subscription's copy of a topic message may be at `location`, given the
    /// known transaction outcomes. A `location` of `None` means that the copy was not found.
    pub(super) fn is_valid_location(
        &self,
        copy: &CopyKey,
        location: Option<Location>,
        now: Timestamp,
        guarantees: &Guarantees,
        outcomes: &BTreeMap<TransactionKey, Outcome>,
    ) -> bool {
        let tracked = &self.durable.copies[copy];
        let locations = self.possible_locations(&tracked.record, now, guarantees, outcomes);
        match location {
            Some(location) => locations.contains(location),
            None => {
                !tracked.is_required
                    || [Location::NotEnqueued, Location::Dlq, Location::Consumed]
                        .iter()
                        .any(|location| locations.contains(*location))
            }
        }
    }

    /// Checks the location and delivery count of each message in a durable subscription. Also
    /// checks that each topic message reached either all subscriptions or none.
    pub(super) fn check_copies(
        &mut self,
        snapshot: &Snapshot,
        found: &BTreeMap<CopyKey, Location>,
        now: Timestamp,
        guarantees: &Guarantees,
        outcomes: &BTreeMap<TransactionKey, Outcome>,
    ) -> CheckResult {
        let published: BTreeSet<MessageId> = self
            .durable
            .copies
            .iter()
            .filter(|(copy, tracked)| {
                found.contains_key(*copy)
                    || tracked
                        .record
                        .events
                        .iter()
                        .any(|event| matches!(event, Event::Dispatched(_)))
            })
            .map(|((id, ..), _)| id.clone())
            .collect();
        for (copy, tracked) in &self.durable.copies {
            let location = found.get(copy).copied();
            let locations = self.possible_locations(&tracked.record, now, guarantees, outcomes);
            let is_atomic = location.is_some()
                || !tracked.is_required
                || !published.contains(&copy.0)
                || [Location::Dlq, Location::Consumed]
                    .iter()
                    .any(|location| locations.contains(*location));
            if !is_atomic || !self.is_valid_location(copy, location, now, guarantees, outcomes) {
                return Err(Violation(format!(
                    "{} is {location:?} in {} generation {}, expected one of {:?}; published: {}; \
                     events: {:?} from {:?}{}",
                    copy.0,
                    copy.1,
                    copy.2,
                    locations.to_vec(),
                    published.contains(&copy.0),
                    tracked.record.events,
                    tracked.record.base,
                    self.describe_events(&tracked.record.events)
                )));
            }
        }

        for (name, found) in &snapshot.subscriptions {
            for item in found {
                let copy = (
                    item.id(),
                    name.clone(),
                    self.durable.states[name].generation,
                );
                let counts = &self.durable.copies[&copy].record.counts;
                counts.check_flag(item)?;
                let min = counts.min_failures(|step| guarantees.survives(step));
                if item.failed < min || item.failed > counts.delivered {
                    return Err(Violation(format!(
                        "{} in {name} has {} failed deliveries, expected between {min} and {}",
                        copy.0, item.failed, counts.delivered
                    )));
                }
            }
        }
        Ok(())
    }

    /// Makes the recovered messages of each durable subscription the starting point for checking
    /// the next crash.
    pub(super) fn rebase_copies(
        &mut self,
        snapshot: &Snapshot,
        found: &BTreeMap<CopyKey, Location>,
    ) {
        self.durable.copies.retain(|copy, tracked| {
            let location = found.get(copy).copied();
            tracked.is_required = true;
            tracked.record.base = location.unwrap_or(Location::Consumed);
            tracked.record.events.clear();
            tracked.record.counts.recorded.clear();
            location.is_some()
        });
        for (name, found) in &snapshot.subscriptions {
            for item in found {
                let copy = (
                    item.id(),
                    name.clone(),
                    self.durable.states[name].generation,
                );
                if let Some(tracked) = self.durable.copies.get_mut(&copy) {
                    tracked.record.counts.adopt(item);
                }
            }
        }

        for (name, transaction) in &mut self.transactions {
            transaction
                .copies
                .retain(|copy| self.durable.copies.contains_key(copy));
            for copy in &transaction.copies {
                if let Some(tracked) = self.durable.copies.get_mut(copy) {
                    tracked.record.events.push(Event::SentIn(name.clone()));
                }
            }
            for copy in &transaction.settled_copies {
                if let Some(tracked) = self.durable.copies.get_mut(copy) {
                    tracked.record.events.push(Event::SettledIn(name.clone()));
                }
            }
        }
    }

    /// Returns the existing subscriptions and their messages.
    pub(crate) fn subscriptions(&self) -> BTreeMap<SubscriptionName, BTreeSet<MessageId>> {
        let existing = self.durable.states.iter().filter(|(_, state)| state.exists);
        let messages_of = |name: &SubscriptionName| {
            let keys = self.durable.copies.keys().filter(|copy| copy.1 == *name);
            keys.map(|(id, ..)| id.clone()).collect()
        };
        existing
            .map(|(name, _)| (name.clone(), messages_of(name)))
            .collect()
    }
}
