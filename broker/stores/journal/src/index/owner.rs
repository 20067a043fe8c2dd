//! Message owners. An owner is the queue or durable subscription that a stored message belongs to.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;

use corriere_broker_store::{
    LifetimeStats, PageSummary, Recipient, Recovered, RecoveredMessage, RecoveredQueue,
    RecoveredSubscription, ScanRange, StoreError, StoredId, SubscriptionName,
};
use corriere_core::{Destination, Timestamp};

use super::{Index, Reference, size_estimate};

/// The queue or durable subscription that an indexed message belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Queue(Destination),
    Subscription {
        name: SubscriptionName,
        topic: Destination,
        no_local: bool,
        selector: Option<Arc<str>>,
        shared: bool,
    },
}

/// The state of a queue or durable subscription that changes over time, apart from its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueState {
    pub(crate) totals: LifetimeStats,
    pub(crate) last_sequence: u64,
    pub(crate) offline_since: Option<Timestamp>,
    /// See [`RecoveredSubscription::is_rescued`].
    pub(crate) is_rescued: bool,
}

/// The index state of a queue or durable subscription.
#[derive(Debug)]
pub(super) struct Queue {
    pub(super) owner: Owner,
    pub(super) state: QueueState,
    pub(super) changed: bool,
    /// Maps the sequence number of each message in this queue to the message's key in
    /// `Index::references`.
    pub(super) messages: BTreeMap<u64, StoredId>,
}

impl Owner {
    pub(crate) fn recipient(&self) -> Recipient {
        match self {
            Self::Queue(queue) => Recipient::Queue(queue.clone()),
            Self::Subscription { name, .. } => Recipient::Subscription(name.clone()),
        }
    }

    /// Returns the estimated size in a checkpoint, in bytes.
    pub(super) fn estimated_size(&self) -> u64 {
        match self {
            Self::Queue(destination) => size_estimate::of_queue(destination),
            Self::Subscription {
                name,
                topic,
                selector,
                ..
            } => size_estimate::of_subscription(name, topic, selector.as_deref()),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(queue) => write!(f, "{queue}"),
            Self::Subscription { name, topic, .. } => write!(f, "{name} on {topic}"),
        }
    }
}

impl Queue {
    /// Adds this queue or subscription and its messages to the recovered state.
    pub(super) fn add_to(
        &self,
        recovered: &mut Recovered,
        messages: Vec<RecoveredMessage>,
        pages: Vec<PageSummary>,
    ) {
        let QueueState {
            totals,
            last_sequence,
            offline_since,
            is_rescued,
        } = self.state;
        match self.owner.clone() {
            Owner::Queue(destination) => {
                recovered.queues.push(RecoveredQueue {
                    destination,
                    totals,
                    last_sequence,
                    messages,
                    pages,
                });
            }
            Owner::Subscription {
                name: subscription,
                topic,
                no_local,
                selector,
                shared,
            } => {
                let recovered = &mut recovered.subscriptions;
                recovered.push(RecoveredSubscription {
                    subscription,
                    topic,
                    no_local,
                    selector,
                    shared,
                    is_rescued,
                    offline_since,
                    totals,
                    last_sequence,
                    messages,
                    pages,
                });
            }
        }
    }
}

impl Index {
    /// Adds a queue or subscription to the index without marking it dirty for the next checkpoint.
    pub(super) fn restore_queue(&mut self, number: u32, owner: Owner, state: QueueState) {
        self.size.others += owner.estimated_size();
        match &owner {
            Owner::Queue(destination) => {
                _ = self.queue_numbers.insert(destination.clone(), number);
            }
            Owner::Subscription { name, .. } => {
                self.subscription_numbers.insert(name.clone(), number);
            }
        }
        self.counters.queues = self.counters.queues.max(u64::from(number) + 1);
        self.queues.insert(
            number,
            Queue {
                owner,
                state,
                changed: false,
                messages: BTreeMap::new(),
            },
        );
    }

    fn add_queue(&mut self, owner: Owner) -> u32 {
        // Never reuse a number: open transactions may still refer to a removed subscription.
        let number = u32::try_from(self.counters.queues).unwrap_or(u32::MAX);
        self.restore_queue(number, owner, QueueState::default());
        self.queues
            .entry(number)
            .and_modify(|queue| queue.changed = true);
        number
    }

    /// Returns a queue's numeric id, creating the queue if necessary.
    pub(super) fn queue_number(&mut self, destination: &Destination) -> u32 {
        let known = self.queue_numbers.get(destination).copied();
        known.unwrap_or_else(|| self.add_queue(Owner::Queue(destination.clone())))
    }

    /// Returns a subscription's numeric id, or `None` if the subscription does not exist or is not
    /// subscribed to `topic`.
    ///
    /// If a client resubscribes to a new topic and storing that change fails, the index still holds
    /// the old subscription. The topic check keeps the new topic's messages out of the old
    /// subscription.
    pub(super) fn subscription_number(
        &mut self,
        topic: &Destination,
        name: &SubscriptionName,
    ) -> Option<u32> {
        let known = self.subscription_numbers.get(name).copied();
        if known.is_none()
            && let Some(inferred) = &mut self.inferred
        {
            inferred.push(name.clone());
            let (name, topic, shared) = (name.clone(), topic.clone(), name.is_shared());
            let number = self.add_queue(Owner::Subscription {
                name,
                topic,
                no_local: false,
                selector: None,
                shared,
            });
            self.queues
                .entry(number)
                .and_modify(|queue| queue.state.is_rescued = true);
            return Some(number);
        }

        known.filter(|number| {
            let owner = self.queues.get(number).map(|queue| &queue.owner);
            let same_topic =
                matches!(owner, Some(Owner::Subscription { topic: subscribed, .. }) if subscribed == topic);
            // During repair, the record that changed the topic may have been lost.
            same_topic || self.inferred.is_some()
        })
    }

    /// Enables repair mode: if a message refers to an unknown subscription, the index recreates the
    /// subscription.
    pub(crate) fn infer_subscriptions(&mut self) {
        self.inferred = Some(Vec::new());
    }

    /// Returns the unknown subscriptions that repair mode recreated because messages referred to
    /// them. Omits those that a later journal record removed.
    pub(crate) fn inferred_subscriptions(&self) -> impl Iterator<Item = &SubscriptionName> {
        let inferred = self.inferred.iter().flatten();
        inferred.filter(|name| self.subscription_numbers.contains_key(name))
    }

    pub(super) fn create_subscription(&mut self, owner: Owner) {
        if let Owner::Subscription { name, topic, .. } = &owner
            && let Some(queue) = self
                .subscription_numbers
                .get(name)
                .and_then(|it| self.queues.get_mut(it))
            && queue.state.is_rescued
            && matches!(&queue.owner, Owner::Subscription { topic: subscribed, .. } if subscribed == topic)
        {
            self.size.others =
                self.size.others + owner.estimated_size() - queue.owner.estimated_size();
            (queue.owner, queue.state.is_rescued, queue.changed) = (owner, false, true);
            return;
        }
        self.remove_owner(&owner.recipient());
        self.add_queue(owner);
    }

    pub(super) fn set_offline(&mut self, name: &SubscriptionName, since: Option<Timestamp>) {
        if let Some(queue) = self
            .subscription_numbers
            .get(name)
            .and_then(|it| self.queues.get_mut(it))
        {
            queue.state.offline_since = since;
            queue.changed = true;
        }
    }

    /// Returns the committed messages that match `range`, in ascending order of sequence number.
    pub(crate) fn scan(&mut self, range: &ScanRange) -> Result<Vec<RecoveredMessage>, StoreError> {
        self.check()?;
        let number = match &range.recipient {
            Recipient::Queue(queue) => self.queue_numbers.get(queue),
            Recipient::Subscription(name) => self.subscription_numbers.get(name),
        };
        let Some(&number) = number.filter(|_| !range.sequences.is_empty()) else {
            return Ok(Vec::new());
        };

        let mut pages = self.pages.overlapping(number, range.sequences.clone());
        if let Some(priority) = range.priority {
            pages.retain(|key| self.pages.summaries[key].counts[usize::from(priority.level())] > 0);
        }
        let mut found = Vec::new();
        let select = |(stored, it): (_, Reference)| {
            Some(it.recovered(stored)).filter(|it| range.contains(it))
        };
        for key in pages {
            found.extend(self.paged(&[key])?.into_iter().filter_map(select));
        }

        found.extend(
            self.resident(number, range.sequences.clone())
                .filter_map(select),
        );
        for message in &mut found {
            if message.state.failed_deliveries == 0
                && self.flagged_in_memory.contains(&message.stored)
            {
                message.state.possibly_delivered = true;
            }
        }
        found.sort_by_key(|message| message.sequence);
        Ok(found)
    }

    /// Returns the in-memory index entries of `queue` whose sequence numbers are in `sequences`, in
    /// ascending order.
    pub(super) fn resident(
        &self,
        queue: u32,
        sequences: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = (StoredId, Reference)> {
        let ids = self
            .queues
            .get(&queue)
            .map_or_default(|queue| queue.messages.range(sequences));
        ids.filter_map(|(_, stored)| Some((*stored, *self.references.get(stored)?)))
    }

    /// Removes a queue or subscription. Its committed messages are purged later by
    /// [`Index::purge_orphans`]. Its uncommitted messages stay in the index until their
    /// transactions end.
    pub(super) fn remove_owner(&mut self, recipient: &Recipient) {
        let number = match recipient {
            Recipient::Queue(queue) => self.queue_numbers.remove(queue),
            Recipient::Subscription(name) => self.subscription_numbers.remove(name),
        };
        let Some(number) = number else { return };
        if let Some(queue) = self.queues.remove(&number) {
            self.size.others -= queue.owner.estimated_size();
            self.orphans.push(queue.messages);
        }
        self.pages
            .overlapping(number, 0..=u64::MAX)
            .into_iter()
            .for_each(|key| self.remove_page(key));
        self.removed_queues.push(number);
    }

    /// Removes up to `max` messages that belonged to deleted queues or subscriptions. Returns
    /// `false` if there was nothing to remove.
    pub(crate) fn purge_orphans(&mut self, max: usize) -> bool {
        for purged in 0..max {
            while self.orphans.last().is_some_and(BTreeMap::is_empty) {
                self.orphans.pop();
            }
            let Some((_, stored)) = self.orphans.last_mut().and_then(BTreeMap::pop_first) else {
                return purged > 0;
            };
            self.remove_reference(stored);
        }
        true
    }

    /// Looks up a committed message whose queue or subscription still exists.
    pub(super) fn visible(&self, stored: StoredId) -> Option<&Reference> {
        self.references
            .get(&stored)
            .filter(|reference| self.has_owner(reference))
    }

    /// Returns `true` if the message's queue or subscription still exists.
    pub(super) fn has_owner(&self, reference: &Reference) -> bool {
        self.orphans.is_empty() || self.queues.contains_key(&reference.queue)
    }
}
