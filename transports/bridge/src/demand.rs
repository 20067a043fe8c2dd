//! Derives the subscriptions of a bridge from the consumers of its two brokers. This module does no I/O.
//!
//! The subscription of a bridge is itself a consumer, so demand spreads through a network as in distance-vector
//! routing. The consumer priority carries the distance, which also makes a broker prefer nearer consumers.
//!
//! A queue message may leave its first broker towards any consumer, which balances the load. From then on it
//! moves only towards the nearest consumer. It therefore cannot circle, but it does return to an earlier broker
//! when the consumers move there.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::advisory::{Advisory, ConsumerDetails};

use crate::options::Settings;
use crate::provenance;

/// A subscription's priority is this value minus its distance. ActiveMQ's bridges also start at -5.
const BASE_PRIORITY: i8 = -4;

/// A subscription from which the bridge forwards messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Route {
    pub(crate) destination: Destination,
    pub(crate) selector: Option<String>,
    /// The number of bridges between the source and the consumer.
    pub(crate) distance: u8,
    pub(crate) kind: RouteKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RouteKind {
    Static,
    Dynamic,
    /// The route carries replies from a temporary queue on the target to this destination on the source.
    Reply(Destination),
}

impl Route {
    pub(crate) fn priority(&self) -> i8 {
        BASE_PRIORITY.saturating_sub_unsigned(self.distance)
    }

    pub(crate) fn is_durable(&self) -> bool {
        self.kind == RouteKind::Static && self.destination.is_topic()
    }
}

/// The open consumers of one broker, by consumer id.
#[derive(Debug, Default)]
pub(crate) struct Consumers(HashMap<Arc<str>, ConsumerDetails>);

/// A destination and a selector.
type Interest<'a> = (Destination, Option<&'a str>);

impl Consumers {
    pub(crate) fn apply(&mut self, advisory: Advisory) {
        match advisory {
            Advisory::ConsumerOpened(consumer) if !consumer.is_browser => {
                self.0.insert(Arc::clone(&consumer.id), consumer);
            }
            Advisory::ConsumerClosed { id } => _ = self.0.remove(&id),
            _ => {}
        }
    }

    /// Returns each interest with the distances of its consumers. Ignores the bridges to the broker `excluded`.
    fn interests(&self, excluded: &str) -> HashMap<Interest<'_>, Vec<u8>> {
        let mut interests = HashMap::<_, Vec<_>>::new();
        for consumer in self.0.values() {
            let selector = consumer.selector.as_deref().filter(|selector| !selector.trim().is_empty());
            let (selector, distance) = match provenance::next_broker(&consumer.connection_id) {
                Some(broker) if broker == excluded => continue,
                Some(_) => (
                    selector.and_then(provenance::consumer_selector),
                    BASE_PRIORITY.abs_diff(consumer.priority),
                ),
                None => (selector, consumer.is_network.into()),
            };
            for member in consumer.destination.members() {
                interests.entry((member, selector)).or_default().push(distance);
            }
        }
        interests
    }
}

pub(crate) fn static_routes(settings: &Settings) -> impl Iterator<Item = Route> {
    settings.options.static_destinations.iter().flat_map(Destination::members).map(|destination| {
        // The bridge itself filters topics, because a changed selector would empty the durable subscription.
        let selector = (!destination.is_topic())
            .then(|| provenance::may_visit_selector(&settings.target.name, settings.options.max_hops));
        Route { destination, selector, distance: 1, kind: RouteKind::Static }
    })
}

/// Returns the routes that serve the consumers on `target`.
pub(crate) fn dynamic_routes(settings: &Settings, source: &Consumers, target: &Consumers) -> HashSet<Route> {
    let competitors = source.interests(&settings.target.name);
    let mut routes = HashSet::new();
    for ((destination, selector), distances) in target.interests(&settings.source.name) {
        if !settings.options.is_dynamic(&destination) {
            continue;
        }
        let distances =
            distances.into_iter().filter(|distance| *distance < settings.options.max_hops).map(|it| it + 1);
        let route = |selector, distance| Route {
            destination: destination.clone(),
            selector,
            distance,
            kind: RouteKind::Dynamic,
        };
        if destination.is_topic() {
            // Replacing a subscription would drop its backlog, so each distance has its own.
            routes.extend(distances.map(|distance| route(None, distance)));
        } else if let Some(distance) = distances.min() {
            let has_nearer_consumer = competitors.iter().any(|((other, other_selector), distances)| {
                other.includes(&destination)
                    && (other_selector.is_none() || *other_selector == selector)
                    && distances.iter().any(|other| *other < distance)
            });
            let own = if has_nearer_consumer {
                provenance::local_selector()
            } else {
                provenance::replay_selector()
            };
            routes.insert(route(Some(provenance::with_consumer_selector(own, selector)), distance));
        }
    }
    routes
}
