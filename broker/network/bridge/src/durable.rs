//! Derives the durable subscriptions that a bridge needs on its source from those on its target.
//! This module does no I/O.
//!
//! The source broker stores this demand, so it outlasts the link and both brokers' restarts. A
//! bridge owns two kinds of durable subscription there:
//!
//! - `messages-N` collects the messages of one topic or wildcard for the target. Other bridges
//!   ignore it.
//! - `demand-N-hops-D` is a *marker*, which receives no messages. It tells the bridges that lead to
//!   the source that a subscriber is `D` hops away. A marker rests on a marker or subscriber that
//!   is one hop nearer, and `max_hops` bounds the distance, so demand cannot keep itself alive in a
//!   ring.
//!
//! The consumer queue of a virtual topic is a durable subscription too. The bridge creates the same
//! queue on the source, with a marker `demand-N-hops-D-GROUP`, so that no bridge takes that queue
//! for a subscriber. If the queue's name does not start with `Consumer.GROUP.`, `GROUP` is its
//! whole prefix, including the final dot.
//!
//! `N` is the id of the route. It grows with each new route, so it also orders the subscriptions by
//! age.
//!
//! An advisory can add demand, but only a complete list of the target's subscriptions can remove
//! it.

use std::collections::{BTreeMap, HashMap, HashSet};

use corriere_core::advisory::{Advisory, ConsumerDetails};
use corriere_core::provider::ListedSubscription;
use corriere_core::{Destination, SubscriptionId};

use crate::demand::{Route, RouteKind};
use crate::options::{BridgeOptions, Settings};
use crate::provenance;

/// The distance in the marker of a consumer queue whose demand has ended. The bridge cannot delete
/// the queue, because an application on the source may use it.
const UNREACHABLE: u8 = u8::MAX;
/// The prefix of the durable subscriptions that ActiveMQ's network connectors create.
const NETWORK_CONNECTOR_PREFIX: &str = "NC-DS_";

/// A topic or consumer queue, and the number of hops from the target to its subscriber.
type Demand = (Destination, u8);

impl Route {
    fn durable(topic: Destination) -> Self {
        Self {
            destination: topic,
            selector: None,
            distance: 1,
            kind: RouteKind::Durable,
        }
    }

    fn marker(destination: Destination, distance: u8) -> Self {
        Self {
            destination,
            selector: Some("1 = 0".to_owned()),
            distance,
            kind: RouteKind::Marker,
        }
    }

    /// Returns the name of the route's durable subscription, or `None` if the route is not durable.
    pub(crate) fn subscription_name(
        &self,
        id: SubscriptionId,
        options: &BridgeOptions,
    ) -> Option<String> {
        match self.kind {
            RouteKind::Durable => Some(format!("messages-{id}")),
            RouteKind::Marker if self.destination.is_topic() => {
                Some(format!("demand-{id}-hops-{}", self.distance))
            }
            RouteKind::Marker => {
                let topic = options.virtual_topic(&self.destination)?;
                let prefix = self.destination.name().strip_suffix(topic.name())?;
                let group = match prefix.split('.').collect::<Vec<_>>()[..] {
                    ["Consumer", group, ""] => group,
                    _ => prefix,
                };
                Some(format!("demand-{id}-hops-{}-{group}", self.distance))
            }
            RouteKind::Static | RouteKind::Dynamic | RouteKind::Reply(_) => None,
        }
    }

    /// Restores a route from its durable subscription. Returns `None` if no bridge chose the name.
    fn from_subscription(
        name: &str,
        topic: &Destination,
        options: &BridgeOptions,
    ) -> Option<(SubscriptionId, Self)> {
        // Any client can imitate these names. A composite route would copy messages between its
        // topics.
        if !topic.is_topic() || topic.is_composite() {
            return None;
        }

        let (id, route) = match name.splitn(5, '-').collect::<Vec<_>>()[..] {
            ["messages", id] => (id, Self::durable(topic.clone())),
            ["demand", id, "hops", distance] => {
                (id, Self::marker(topic.clone(), distance.parse().ok()?))
            }
            ["demand", id, "hops", distance, group] => {
                let prefix = if group.ends_with('.') {
                    group.to_owned()
                } else {
                    format!("Consumer.{group}.")
                };
                let queue = Destination::queue(&format!("{prefix}{}", topic.name())).ok()?;
                if !queue.is_physical() || options.virtual_topic(&queue).as_ref() != Some(topic) {
                    return None;
                }
                (id, Self::marker(queue, distance.parse().ok()?))
            }
            _ => return None,
        };
        Some((SubscriptionId(id.parse().ok()?), route))
    }
}

/// Returns the routes that a bridge has stored on its source, oldest first. `listed` must have been
/// requested with the bridge's client id.
pub(crate) fn stored_routes(
    listed: &[ListedSubscription],
    options: &BridgeOptions,
) -> BTreeMap<SubscriptionId, Route> {
    let own = listed.iter().filter(|it| it.client_id.is_none());
    own.filter_map(|it| Route::from_subscription(&it.name, &it.destination, options))
        .collect()
}

fn consumer_queues(listed: &[ListedSubscription]) -> HashSet<Destination> {
    listed
        .iter()
        .filter(|it| !it.destination.is_topic())
        .map(|it| it.destination.clone())
        .collect()
}

/// Returns the consumer queues that no bridge has marked, which therefore belong to applications.
fn application_queues(
    listed: &[ListedSubscription],
    options: &BridgeOptions,
) -> HashSet<Destination> {
    let mut queues = consumer_queues(listed);
    for ListedSubscription {
        client_id,
        name,
        destination,
    } in listed
    {
        let is_bridge = client_id
            .as_ref()
            .is_none_or(|owner| provenance::next_broker(owner).is_some());
        if is_bridge && let Some((_, route)) = Route::from_subscription(name, destination, options)
        {
            queues.remove(&route.destination);
        }
    }
    queues
}

/// What a bridge knows about the durable subscriptions and consumer queues of its target.
#[derive(Debug)]
pub(crate) struct DurableDemand<'a> {
    settings: &'a Settings,
    /// The demand in the latest list, or `None` until a list has arrived.
    listed: Option<HashSet<Demand>>,
    /// The demand that advisories have reported since the latest list was requested.
    advised: HashSet<Demand>,
    /// The demand that advisories reported before the pending list was requested. That list
    /// replaces it.
    superseded: HashSet<Demand>,
    target_queues: HashSet<Destination>,
    /// The consumer queues on the source that have a marker.
    marked_queues: HashSet<Destination>,
    /// The consumer queues on the source that belong to applications. A marker would hide their
    /// demand from other bridges.
    source_queues: HashSet<Destination>,
    is_stale: bool,
}

impl<'a> DurableDemand<'a> {
    /// Creates the state of a new link from the subscriptions of its `source`.
    pub(crate) fn new(settings: &'a Settings, source: &[ListedSubscription]) -> Self {
        let queues = consumer_queues(source);
        let marked = stored_routes(source, &settings.options)
            .into_values()
            .map(|route| route.destination);
        Self {
            settings,
            listed: None,
            advised: HashSet::new(),
            superseded: HashSet::new(),
            target_queues: HashSet::new(),
            marked_queues: marked.filter(|it| queues.contains(it)).collect(),
            source_queues: application_queues(source, &settings.options),
            is_stale: false,
        }
    }

    /// Returns whether [`Self::routes`] is complete, so that all other durable routes are obsolete.
    pub(crate) fn is_complete(&self) -> bool {
        self.listed.is_some()
    }

    /// Returns whether an advisory has reported a change that only a new list can show.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Applies an advisory from the target. Returns whether it added demand.
    pub(crate) fn apply(&mut self, advisory: &Advisory) -> bool {
        match advisory {
            Advisory::SubscriptionDeleted { .. } => self.is_stale = true,
            Advisory::ConsumerOpened(ConsumerDetails {
                connection_id,
                destination,
                subscription_name: Some(name),
                ..
            }) => {
                let mut has_added = false;
                for demand in self.demand_of(connection_id, name, destination) {
                    let is_listed = self
                        .listed
                        .as_ref()
                        .is_some_and(|listed| listed.contains(&demand));
                    has_added |= self.advised.insert(demand) && !is_listed;
                }
                return has_added;
            }
            Advisory::ConsumerOpened(consumer) if !consumer.is_browser => {
                self.is_stale |= consumer.destination.members().any(|queue| {
                    queue.is_physical()
                        && self.settings.options.virtual_topic(&queue).is_some()
                        && !self.target_queues.contains(&queue)
                });
            }
            _ => {}
        }
        false
    }

    pub(crate) fn on_list_requested(&mut self) {
        self.is_stale = false;
        self.superseded.extend(self.advised.drain());
    }

    pub(crate) fn on_listed(&mut self, target: &[ListedSubscription]) {
        self.target_queues = consumer_queues(target);
        let mut listed = HashSet::new();
        for ListedSubscription {
            client_id,
            name,
            destination,
        } in target
        {
            let Some(owner) = client_id else { continue };
            listed.extend(self.demand_of(owner, name, destination));
        }
        listed.extend(
            application_queues(target, &self.settings.options)
                .into_iter()
                .map(|queue| (queue, 0)),
        );
        self.listed = Some(listed);
        self.superseded.clear();
    }

    /// Returns the demand of one durable subscription. `owner` is its client id or connection id.
    fn demand_of(&self, owner: &str, name: &str, topics: &Destination) -> Vec<Demand> {
        let Some(next_broker) = provenance::next_broker(owner) else {
            let distance = name.starts_with(NETWORK_CONNECTOR_PREFIX).into();
            return topics
                .members()
                .filter(Destination::is_topic)
                .map(|topic| (topic, distance))
                .collect();
        };
        match Route::from_subscription(name, topics, &self.settings.options) {
            Some((_, route))
                if route.kind == RouteKind::Marker && next_broker != self.settings.source.name =>
            {
                vec![(route.destination, route.distance)]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the durable routes that the static topics and the known demand need.
    pub(crate) fn routes(&mut self) -> HashSet<Route> {
        let options = &self.settings.options;
        let static_topics = options
            .static_destinations
            .iter()
            .flat_map(Destination::members);
        let mut nearest: HashMap<_, u8> = static_topics
            .filter(Destination::is_topic)
            .map(|topic| (topic, 1))
            .collect();
        for (wanted, distance) in self
            .listed
            .iter()
            .flatten()
            .chain(&self.advised)
            .chain(&self.superseded)
        {
            if *distance < options.max_hops
                && let Some(destination) = options.durable_source(wanted)
            {
                let known = nearest.entry(destination).or_insert(UNREACHABLE);
                *known = (distance + 1).min(*known);
            }
        }

        if self.is_complete() {
            for queue in &self.marked_queues {
                nearest.entry(queue.clone()).or_insert(UNREACHABLE);
            }
        }

        let mut routes = HashSet::new();
        for (destination, distance) in nearest {
            if self.source_queues.contains(&destination) {
                continue;
            }
            if destination.is_topic() {
                routes.insert(Route::durable(destination.clone()));
            } else {
                self.marked_queues.insert(destination.clone());
            }
            // At the hop limit, this bridge would not forward what another bridge brings.
            if distance < options.max_hops || !destination.is_topic() {
                routes.insert(Route::marker(destination, distance));
            }
        }
        routes
    }
}

/// Returns whether `route` is the marker of a consumer queue that the source must have.
pub(crate) fn needs_queue(route: &Route) -> bool {
    route.kind == RouteKind::Marker
        && !route.destination.is_topic()
        && route.distance != UNREACHABLE
}

#[cfg(test)]
mod tests {
    use corriere_core::internal::ConsumerDetailsInternals;
    use corriere_core::virtual_topics::VirtualTopics;
    use corriere_core::{ConnectionFactory, DestinationPattern};

    use super::*;
    use crate::options::Peer;

    #[test]
    fn list_does_not_remove_demand_that_was_advised_after_its_request() {
        let peer =
            |name| Peer::new(name, ConnectionFactory::from_url("vm://unused").unwrap()).unwrap();
        let settings = Settings::new(peer("a"), peer("b"), BridgeOptions::default());
        let topic = Destination::topic("prices").unwrap();
        let mut demand = DurableDemand::new(&settings, &[]);
        demand.on_list_requested();
        let mut details =
            ConsumerDetails::new("ID:client:1:1".into(), "ID:client".into(), topic.clone());
        details.client_id = Some("billing".into());
        details.subscription_name = Some("audit".into());
        assert!(demand.apply(&Advisory::ConsumerOpened(details)));
        demand.on_listed(&[]);
        // This request fails.
        demand.on_list_requested();
        assert_eq!(demand.routes(), HashSet::from([Route::durable(topic)]));

        demand.on_list_requested();
        demand.on_listed(&[]);
        assert_eq!(demand.routes(), HashSet::new());
    }

    #[test]
    fn consumer_queue_is_marked_on_the_source_only_if_the_bridge_creates_it() {
        let peer =
            |name| Peer::new(name, ConnectionFactory::from_url("vm://unused").unwrap()).unwrap();
        let settings = Settings::new(peer("a"), peer("b"), BridgeOptions::default());
        let queue = Destination::queue("Consumer.billing.VirtualTopic.orders").unwrap();
        let listed = [ListedSubscription {
            client_id: None,
            name: "".into(),
            destination: queue.clone(),
        }];
        for (source, is_marked) in [(&listed[..], false), (&[], true)] {
            let mut demand = DurableDemand::new(&settings, source);
            demand.on_listed(&listed);
            assert_eq!(
                demand.routes().contains(&Route::marker(queue.clone(), 1)),
                is_marked
            );
        }
    }

    #[test]
    fn subscription_name_restores_its_route_unless_it_is_forged() {
        let topic = Destination::topic("VirtualTopic.orders").unwrap();
        let [queue, custom] = ["Consumer.eu-billing.", "Sub.eu-billing."]
            .map(|prefix| Destination::queue(&format!("{prefix}VirtualTopic.orders")).unwrap());
        let topics = DestinationPattern::topic(">").unwrap();
        let names = VirtualTopics {
            topics,
            prefix: "Sub.*.".to_owned(),
            is_selector_aware: false,
        };
        let options = BridgeOptions {
            virtual_topics: vec![names],
            ..BridgeOptions::default()
        };
        for route in [
            Route::durable(topic.clone()),
            Route::marker(topic.clone(), 2),
            Route::marker(queue, 1),
            Route::marker(custom, 1),
        ] {
            let name = route
                .subscription_name(SubscriptionId(7), &options)
                .unwrap();
            assert_eq!(
                Route::from_subscription(&name, &topic, &options),
                Some((SubscriptionId(7), route))
            );
        }

        assert_eq!(Route::from_subscription("messages", &topic, &options), None);
        for group in ["*", "a.b", "a,b", "Sub.*.", "Other.a."] {
            let name = format!("demand-7-hops-1-{group}");
            assert_eq!(
                Route::from_subscription(&name, &topic, &options),
                None,
                "{name}"
            );
        }

        let composite = Destination::topic("a,b").unwrap();
        assert_eq!(
            Route::from_subscription("demand-7-hops-0", &composite, &options),
            None
        );
    }
}
