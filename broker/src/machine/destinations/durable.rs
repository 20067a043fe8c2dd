//! Durable subscriptions: topic subscriptions that outlive their consumer. Each is identified by a
//! client id and a name. Shared durable subscriptions have a reserved client id.
//!
//! - Resubscribing with a different topic, selector or `no_local` value replaces the subscription.
//!   The old subscription stops receiving messages, but keeps its backlog until the replacement is
//!   persisted. If persisting fails, the old subscription is restored.
//! - A listener changes the subscription in place instead, and keeps the backlog. So does the first
//!   subscriber after a repair of the store, which may have lost the settings.
//! - `no_local` excludes messages from any connection with the same client id, even while the
//!   subscription is inactive (Jakarta Messaging 3.1, section 8.3.3). ActiveMQ, by contrast,
//!   excludes only messages from the subscriber's own connection.
//! - Names are stored names, unless they are called public. See `renames`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::SubscriptionName;
use corriere_core::nearest::nearest;
use corriere_core::provider::{ProviderError, Subscribe};
use corriere_core::{Destination, Selector, Timestamp};

use super::change::{Change, ChangeWrites};
use super::registry::Destinations;
use super::renames::{Renames, Swap};
use super::topic::Filter;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, QueueKey};
use crate::machine::queue::QueueKind;
use crate::status::subscriptions::DurableSubscription;

/// The limit on a subscription's former topics, which a client could otherwise add without end.
const MAX_FORMER_TOPICS: usize = 16;

#[derive(Debug)]
pub(crate) struct Durable {
    pub(crate) queue: QueueKey,
    pub(crate) no_local: bool,
    pub(crate) consumers: BTreeSet<ConsumerKey>,
    /// Whether the subscription has been persisted.
    pub(crate) is_stored: bool,
    /// When the periodic cleanup of offline subscriptions first noticed that this subscription had
    /// no consumer.
    pub(crate) offline_since: Option<Timestamp>,
    pub(crate) rescue: Option<Rescue>,
    /// `None` unless the settings have changed in place.
    change: Option<ChangeWrites>,
    /// The latest topics that the subscription has left, oldest first. A listener finds its earlier
    /// dead letters through them.
    pub(crate) former_topics: Vec<Destination>,
}

impl Durable {
    pub(crate) fn has_unstored_change(&self) -> bool {
        self.change.as_ref().is_some_and(|writes| !writes.is_stored)
    }
}

/// The state of a subscription that the store has recovered as
/// [rescued](corriere_broker_store::RecoveredSubscription::is_rescued).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rescue {
    AwaitsSubscriber,
    /// A subscriber has supplied the settings. A full store may have rejected them.
    Adopted,
}

#[derive(Debug, Default)]
pub(crate) struct DurableSubscriptions {
    /// The versions of each durable subscription, oldest first. Resubscribing with different
    /// settings adds a version. The older versions are kept until the new version is persisted, so
    /// that the change can be undone.
    versions: BTreeMap<SubscriptionName, Vec<Durable>>,
    renames: Renames,
}

impl DurableSubscriptions {
    pub(crate) fn stored_name<'a>(&'a self, public: &'a SubscriptionName) -> &'a SubscriptionName {
        self.renames.stored(public)
    }

    pub(crate) fn public_name<'a>(&'a self, stored: &'a SubscriptionName) -> &'a SubscriptionName {
        self.renames.public(stored)
    }

    /// Starts to swap two public names. Returns `None` while another rename is being stored.
    pub(crate) fn begin_rename(&mut self, names: [SubscriptionName; 2]) -> Option<Swap> {
        self.renames.begin(names)
    }

    /// Returns whether `public` is the old or the new name of a rename that is being stored.
    pub(crate) fn is_being_renamed(&self, public: &SubscriptionName) -> bool {
        self.renames.is_pending(public)
    }

    pub(crate) fn end_rename(
        &mut self,
        swap: &Swap,
        is_stored: bool,
        destinations: &mut Destinations,
    ) {
        self.renames.end();
        if !is_stored {
            return;
        }
        self.renames.apply(swap);
        for public in &swap.names {
            let versions = self.versions.get(self.renames.stored(public));
            for version in versions
                .into_iter()
                .flatten()
                .filter(|version| version.no_local)
            {
                destinations.set_durable_client_id(version.queue, Arc::clone(&public.client_id));
            }
        }
    }

    /// Repeats the stored renames. Call this after creating the subscriptions.
    pub(crate) fn recover_renames(
        &mut self,
        mut swaps: Vec<Swap>,
        destinations: &mut Destinations,
    ) {
        swaps.sort_unstable_by_key(|swap| swap.number);
        for swap in &swaps {
            self.end_rename(swap, true, destinations);
        }
    }

    pub(crate) fn get(&self, name: &SubscriptionName) -> Option<&Durable> {
        self.versions.get(name)?.last()
    }

    /// Returns the subscriptions with the public names from `first` onwards, while `is_inside`
    /// accepts the names. A renamed subscription can appear twice.
    pub(crate) fn range(
        &self,
        first: &SubscriptionName,
        is_inside: impl Fn(&SubscriptionName) -> bool,
    ) -> Vec<(&SubscriptionName, QueueKey)> {
        let stored = self
            .versions
            .range(first..)
            .map(|(name, _)| name)
            .take_while(|name| is_inside(name));
        let renamed = self
            .renames
            .public_names_from(first.clone())
            .take_while(|name| is_inside(name));
        stored
            .chain(renamed)
            .filter_map(|name| Some((name, self.get(self.stored_name(name))?.queue)))
            .collect()
    }

    /// Creates a durable subscription that has no consumer yet, and returns the key of its backing
    /// queue. An older subscription with the same name stops receiving messages.
    pub(crate) fn create(
        &mut self,
        name: &SubscriptionName,
        topic: &Destination,
        no_local: bool,
        selector: Option<Selector>,
        destinations: &mut Destinations,
    ) -> Option<QueueKey> {
        let queue =
            destinations.add_subscription(topic, |key| QueueKind::Durable(key, name.clone()))?;
        let client_id = Arc::clone(&self.public_name(name).client_id);
        destinations.set_durable_filter(queue, Filter::new(no_local, client_id, selector));
        let versions = self.versions.entry(name.clone()).or_default();
        if let Some(replaced) = versions.last() {
            destinations.set_durable_suspended(replaced.queue, true);
        }
        versions.push(Durable {
            queue,
            no_local,
            consumers: BTreeSet::new(),
            is_stored: false,
            offline_since: None,
            rescue: None,
            change: None,
            former_topics: Vec::new(),
        });
        Some(queue)
    }

    pub(crate) fn mark_rescued(&mut self, name: &SubscriptionName) {
        if let Some(current) = self
            .versions
            .get_mut(name)
            .and_then(|it| it.last_mut())
            .expected()
        {
            current.rescue = Some(Rescue::AwaitsSubscriber);
        }
    }

    pub(crate) fn awaits_subscriber(&self, name: &SubscriptionName) -> bool {
        self.get(name)
            .is_some_and(|current| current.rescue == Some(Rescue::AwaitsSubscriber))
    }

    /// Returns whether the store may still count the subscription as rescued.
    pub(crate) fn was_rescued(&self, name: &SubscriptionName) -> bool {
        self.versions
            .get(name)
            .into_iter()
            .flatten()
            .any(|version| version.rescue.is_some())
    }

    /// Records that a rescued subscription has had its first subscriber. Returns its queue.
    pub(crate) fn adopt(&mut self, name: &SubscriptionName) -> Option<QueueKey> {
        let current = self.versions.get_mut(name)?.last_mut()?;
        current.rescue = Some(Rescue::Adopted);
        Some(current.queue)
    }

    /// Gives a subscription the settings of `subscribe`. Returns its queue, which keeps its
    /// messages.
    pub(crate) fn change(
        &mut self,
        name: &SubscriptionName,
        subscribe: &Subscribe,
        destinations: &mut Destinations,
    ) -> Option<QueueKey> {
        let client_id = Arc::clone(&self.public_name(name).client_id);
        let current = self.versions.get_mut(name)?.last_mut()?;
        let left = destinations.queue(current.queue)?.destination().clone();
        destinations.move_subscription(current.queue, &subscribe.destination)?;
        current.former_topics.push(left);
        current
            .former_topics
            .retain(|topic| *topic != subscribe.destination);
        if current.former_topics.len() > MAX_FORMER_TOPICS {
            current.former_topics.remove(0);
        }
        let filter = Filter::new(subscribe.no_local, client_id, subscribe.selector.clone());
        destinations.set_durable_filter(current.queue, filter);
        current.no_local = subscribe.no_local;
        current.change.get_or_insert_default().is_stored = false;
        Some(current.queue)
    }

    /// Completes a recovered subscription that was created with the settings of `change`.
    pub(crate) fn recover_change(
        &mut self,
        name: &SubscriptionName,
        change: Change,
        destinations: &mut Destinations,
    ) -> Option<()> {
        let current = self.versions.get_mut(name)?.last_mut()?;
        current.change.get_or_insert_default().is_stored = true;
        current.former_topics = change.former_topics;
        let queue = destinations.queue_mut(current.queue)?;
        queue.recover_change(change.stored_topic, change.has_former_topic);
        Some(())
    }

    /// Returns the queue of a changed subscription, the number of a new write, and what to write.
    pub(crate) fn begin_storing_change(
        &mut self,
        name: &SubscriptionName,
        destinations: &Destinations,
    ) -> Option<(QueueKey, u64, Change)> {
        let current = self.versions.get_mut(name)?.last_mut()?;
        let queue = destinations.queue(current.queue)?;
        let change = Change {
            stored_topic: queue.stored_topic().clone(),
            topic: queue.destination().clone(),
            no_local: current.no_local,
            selector: destinations.durable_selector(current.queue).cloned(),
            has_former_topic: queue.has_former_topic(),
            former_topics: current.former_topics.clone(),
        };
        let writes = current.change.as_mut()?;
        writes.latest += 1;
        Some((current.queue, writes.latest, change))
    }

    pub(crate) fn change_writes(
        &mut self,
        name: &SubscriptionName,
        queue: QueueKey,
    ) -> Option<&mut ChangeWrites> {
        let (versions, index) = self.locate(name, queue)?;
        versions[index].change.as_mut()
    }

    /// Returns whether the store may have a fact with changed settings of the subscription.
    pub(crate) fn was_changed(&self, name: &SubscriptionName) -> bool {
        self.versions
            .get(name)
            .into_iter()
            .flatten()
            .any(|version| version.change.is_some())
    }

    /// Marks a durable subscription as persisted. Returns the backing queues of any older
    /// subscriptions that it replaces. The caller must delete those queues.
    pub(crate) fn mark_stored(
        &mut self,
        name: &SubscriptionName,
        queue: QueueKey,
    ) -> Vec<QueueKey> {
        let Some((versions, index)) = self.locate(name, queue).expected() else {
            return Vec::new();
        };
        versions[index].is_stored = true;
        versions
            .drain(..index)
            .map(|replaced| replaced.queue)
            .collect()
    }

    /// Undoes the creation of a durable subscription that could not be persisted. If it was
    /// replacing an older subscription, restores the older subscription and returns its backing
    /// queue.
    pub(crate) fn revert(
        &mut self,
        name: &SubscriptionName,
        queue: QueueKey,
        destinations: &mut Destinations,
    ) -> Option<QueueKey> {
        let (versions, index) = self.locate(name, queue).expected()?;
        versions.remove(index);
        if versions.is_empty() {
            self.versions.remove(name);
            return None;
        }
        let queue = versions.last().filter(|_| index == versions.len())?.queue;
        destinations.set_durable_suspended(queue, false);
        Some(queue)
    }

    fn locate(
        &mut self,
        name: &SubscriptionName,
        queue: QueueKey,
    ) -> Option<(&mut Vec<Durable>, usize)> {
        let versions = self.versions.get_mut(name)?;
        let index = versions.iter().position(|version| version.queue == queue)?;
        Some((versions, index))
    }

    /// Removes the durable subscription `name`, including any older versions that are kept while a
    /// resubscribe is being persisted. Returns the backing queue of each version, which the caller
    /// must delete.
    pub(crate) fn remove(&mut self, name: &SubscriptionName) -> Vec<QueueKey> {
        self.versions
            .remove(name)
            .into_iter()
            .flatten()
            .map(|version| version.queue)
            .collect()
    }

    pub(crate) fn activate(&mut self, name: &SubscriptionName, consumer: ConsumerKey) {
        if let Some(current) = self
            .versions
            .get_mut(name)
            .and_then(|it| it.last_mut())
            .expected()
        {
            current.consumers.insert(consumer);
        }
    }

    /// Returns the persisted durable subscriptions that have no active consumer.
    pub(crate) fn offline(&self) -> impl Iterator<Item = (&SubscriptionName, &Durable)> {
        let current = self
            .versions
            .iter()
            .filter_map(|(name, versions)| Some((name, versions.last()?)));
        current.filter(|(_, durable)| durable.is_stored && durable.consumers.is_empty())
    }

    /// Sets or clears a subscription's `offline_since` timestamp. Returns `true` if the timestamp
    /// changed.
    pub(crate) fn set_offline_since(
        &mut self,
        name: &SubscriptionName,
        since: Option<Timestamp>,
    ) -> bool {
        let current = self
            .versions
            .get_mut(name)
            .and_then(|it| it.last_mut())
            .expected();
        current.is_some_and(|current| std::mem::replace(&mut current.offline_since, since) != since)
    }

    /// Detaches `consumer` if it is still attached to the subscription.
    pub(crate) fn deactivate(&mut self, name: &SubscriptionName, consumer: ConsumerKey) {
        if let Some(current) = self
            .versions
            .get_mut(name)
            .and_then(|it| it.last_mut())
            .expected()
        {
            current.consumers.remove(&consumer);
        }
    }

    /// Builds the error for an unknown subscription. If the same client id has a subscription with
    /// a similar name, the error suggests that name.
    pub(crate) fn not_found(&self, name: &SubscriptionName) -> ProviderError {
        let name = self.public_name(name);
        let all = self.versions.keys().map(|other| self.public_name(other));
        // A shared subscription with a similar name may belong to another user.
        let candidates = all.filter(|other| !name.is_shared() && other.client_id == name.client_id);
        ProviderError::UnknownSubscription {
            name: name.name.to_string(),
            client_id: name.client_id.to_string(),
            nearest: nearest(&name.name, candidates.map(|other| &*other.name)).map(str::to_owned),
        }
    }

    pub(crate) fn list(&self, destinations: &Destinations) -> Vec<DurableSubscription> {
        let all = self.versions.iter().filter_map(|(name, versions)| {
            let name = self.public_name(name);
            let current = versions.last().expected()?;
            let queue = destinations.queue(current.queue).expected()?;
            Some(DurableSubscription {
                client_id: Arc::clone(&name.client_id),
                name: Arc::clone(&name.name),
                topic: queue.destination().clone(),
                no_local: current.no_local,
                selector: destinations.durable_selector(current.queue).cloned(),
                is_active: !current.consumers.is_empty(),
                consumers: current.consumers.len(),
                counts: queue.stats(),
                totals: queue.lifetime_stats(),
            })
        });
        let mut all: Vec<_> = all.collect();
        all.sort_by(|a, b| (&a.client_id, &a.name).cmp(&(&b.client_id, &b.name)));
        all
    }
}
