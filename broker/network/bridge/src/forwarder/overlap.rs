//! Decides which route forwards a topic message that several routes receive. This module does no
//! I/O.
//!
//! A durable route has every message that a younger route has for the same topic. The oldest
//! durable route therefore *owns* the topic, and the younger routes skip its messages. This keeps
//! their order and sends them once, whatever the size of the backlog.
//!
//! Where no route owns a message, the first route to receive it forwards it. The others may
//! acknowledge their copies only when the target has confirmed it, because the first route may not
//! be durable.

use std::collections::{BTreeMap, HashMap};

use corriere_core::{Destination, MessageId, SubscriptionId};
use hashlink::LruCache;

/// The number of confirmed topic messages to remember.
const RECENT_MESSAGES: usize = 16_384;

/// A topic, and the id of the send that brought a message to it.
pub(super) type Publication = (Destination, Option<MessageId>);

/// The topic owners, and the topic messages that are or were recently in transit. `T` is a route's
/// copy of a message.
pub(super) struct Overlaps<T> {
    topic_owners: HashMap<Destination, SubscriptionId>,
    wildcard_owners: BTreeMap<SubscriptionId, Destination>,
    /// The route that is forwarding each message, and the copies that wait for the outcome.
    in_transit: HashMap<Publication, (SubscriptionId, Vec<T>)>,
    confirmed: LruCache<Publication, SubscriptionId>,
}

impl<T> Overlaps<T> {
    pub(super) fn new() -> Self {
        Self {
            topic_owners: HashMap::new(),
            wildcard_owners: BTreeMap::new(),
            in_transit: HashMap::new(),
            confirmed: LruCache::new(RECENT_MESSAGES),
        }
    }

    /// Registers a durable route. Its subscription must exist on the source.
    pub(super) fn add_owner(&mut self, route: SubscriptionId, topic: &Destination) {
        if topic.is_physical() {
            self.topic_owners.entry(topic.clone()).or_insert(route);
        } else {
            self.wildcard_owners.insert(route, topic.clone());
        }
    }

    pub(super) fn remove_owner(&mut self, route: SubscriptionId, topic: &Destination) {
        self.wildcard_owners.remove(&route);
        if self.topic_owners.get(topic) == Some(&route) {
            self.topic_owners.remove(topic);
        }
    }

    /// Returns whether another route owns the message or has forwarded it.
    pub(super) fn is_redundant(&self, route: SubscriptionId, publication: &Publication) -> bool {
        let (topic, _) = publication;
        self.topic_owners
            .get(topic)
            .is_some_and(|owner| *owner < route)
            || self
                .wildcard_owners
                .range(..route)
                .any(|(_, wildcard)| wildcard.includes(topic))
            || self
                .confirmed
                .peek(publication)
                .is_some_and(|first| *first != route)
    }

    /// Returns `copy` if `route` must forward it. Keeps it if another route is forwarding the same
    /// message.
    pub(super) fn begin(
        &mut self,
        route: SubscriptionId,
        publication: Publication,
        copy: T,
    ) -> Option<T> {
        let (first, waiting) = self
            .in_transit
            .entry(publication)
            .or_insert((route, Vec::new()));
        if *first == route {
            return Some(copy);
        }
        waiting.push(copy);
        None
    }

    /// Records the outcome of a send. Returns the copies that waited for it.
    pub(super) fn end(&mut self, publication: Publication, is_confirmed: bool) -> Vec<T> {
        let Some((route, waiting)) = self.in_transit.remove(&publication) else {
            return Vec::new();
        };
        if is_confirmed {
            self.confirmed.insert(publication, route);
        }
        waiting
    }
}
