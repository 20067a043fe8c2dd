//! Derives a bridge's subscriptions from the consumers on its two brokers. This module does no I/O.
//!
//! A bridge's subscription is itself a consumer, so demand spreads through a network as in
//! distance-vector routing. Its consumer priority encodes the distance in hops, so brokers prefer
//! nearer consumers.
//!
//! On its first hop, a queue message may move towards any consumer, which balances the load. After
//! that it moves only towards the nearest consumer. It therefore cannot loop, but it can return to
//! an earlier broker if the consumers move there.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::Destination;
use corriere_core::advisory::{Advisory, ConsumerDetails};

use crate::options::Settings;
use crate::provenance;

/// The base for the consumer priority of a bridge subscription, which is this value minus the
/// route's `distance` in hops. One hop gives -5, as with ActiveMQ's bridges.
const BASE_PRIORITY: i8 = -4;
/// How long messages that arrived over a bridge stay on a broker after their consumer has closed.
/// Templates and listener containers reopen their consumers often, and the backlog must not be
/// forwarded each time.
const REPLAY_DELAY: Duration = Duration::from_secs(1);

/// A subscription from which the bridge forwards messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Route {
    pub(crate) destination: Destination,
    pub(crate) selector: Option<String>,
    /// The number of bridge hops from the source broker to the consumer that this route serves.
    pub(crate) distance: u8,
    pub(crate) kind: RouteKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RouteKind {
    /// The route forwards a queue regardless of consumers.
    Static,
    /// The route exists while the target has a consumer.
    Dynamic,
    /// The route forwards a topic through a [durable subscription](crate::durable).
    Durable,
    /// The route forwards nothing. Its durable subscription tells other bridges about demand.
    Marker,
    /// The route carries replies from a temporary queue on the target broker to the given
    /// destination on the source broker.
    Reply(Destination),
}

impl Route {
    pub(crate) fn priority(&self) -> i8 {
        BASE_PRIORITY.saturating_sub_unsigned(self.distance)
    }

    pub(crate) fn is_durable(&self) -> bool {
        matches!(self.kind, RouteKind::Durable | RouteKind::Marker)
    }
}

/// Tracks a broker's open and recently closed consumers, based on its consumer advisories.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    open: HashMap<Arc<str>, ConsumerDetails>,
    /// For each destination and selector, the time at which an application last closed a consumer.
    recently_closed: HashMap<(Destination, Option<Arc<str>>), Instant>,
}

/// The messages that a consumer wants: its destination and its selector.
type Interest<'a> = (Destination, Option<&'a str>);

impl Consumers {
    pub(crate) fn apply(&mut self, advisory: Advisory, now: Instant) {
        match advisory {
            // Durable demand does not depend on consumers.
            Advisory::ConsumerOpened(consumer)
                if !consumer.is_browser && consumer.subscription_name.is_none() =>
            {
                self.open.insert(Arc::clone(&consumer.id), consumer);
            }
            Advisory::ConsumerClosed { id } => {
                let closed = self
                    .open
                    .remove(&id)
                    .filter(|it| provenance::next_broker(&it.connection_id).is_none());
                self.recently_closed
                    .extend(closed.map(|it| ((it.destination, it.selector), now)));
            }
            _ => {}
        }
    }

    /// Removes the `recently_closed` entries that are at least [`REPLAY_DELAY`] old. Returns
    /// whether any were removed.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.recently_closed
            .extract_if(|_, closed_at| now - *closed_at >= REPLAY_DELAY)
            .count()
            > 0
    }

    /// Returns the distance to each consumer, in bridge hops, grouped by destination and selector.
    /// Ignores the consumers of bridges that lead to the broker named `excluded`.
    fn interests(&self, excluded: &str) -> HashMap<Interest<'_>, Vec<u8>> {
        let mut interests = HashMap::<_, Vec<_>>::new();
        for consumer in self.open.values() {
            let selector = consumer
                .selector
                .as_deref()
                .filter(|selector| !selector.trim().is_empty());
            let (selector, distance) = match provenance::next_broker(&consumer.connection_id) {
                Some(broker) if broker == excluded => continue,
                Some(_) => (
                    selector.and_then(provenance::consumer_selector),
                    BASE_PRIORITY.abs_diff(consumer.priority),
                ),
                None => (selector, consumer.is_network.into()),
            };
            for member in consumer.destination.members() {
                interests
                    .entry((member, selector))
                    .or_default()
                    .push(distance);
            }
        }
        interests
    }
}

pub(crate) fn static_queue_routes(settings: &Settings) -> impl Iterator<Item = Route> {
    let destinations = settings
        .options
        .static_destinations
        .iter()
        .flat_map(Destination::members);
    destinations.filter(|it| !it.is_topic()).map(|destination| {
        let selector =
            provenance::may_visit_selector(&settings.target.name, settings.options.max_hops);
        Route {
            destination,
            selector: Some(selector),
            distance: 1,
            kind: RouteKind::Static,
        }
    })
}

/// Returns the routes that are needed to forward messages to the consumers on the `target` broker.
/// If the `source` broker has a nearer consumer for a queue, that queue's route forwards only
/// locally produced messages.
pub(crate) fn dynamic_routes(
    settings: &Settings,
    source: &Consumers,
    target: &Consumers,
) -> HashSet<Route> {
    let mut competitors = source.interests(&settings.target.name);
    for (destination, selector) in source.recently_closed.keys() {
        competitors
            .entry((destination.clone(), selector.as_deref()))
            .or_default()
            .push(0);
    }

    let mut routes = HashSet::new();
    for ((destination, selector), distances) in target.interests(&settings.source.name) {
        if !settings.options.is_dynamic(&destination) {
            continue;
        }
        let distances = distances
            .into_iter()
            .filter(|distance| *distance < settings.options.max_hops)
            .map(|it| it + 1);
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
            let has_nearer_consumer =
                competitors
                    .iter()
                    .any(|((other, other_selector), distances)| {
                        other.includes(&destination)
                            && (other_selector.is_none() || *other_selector == selector)
                            && distances.iter().any(|other| *other < distance)
                    });
            let own = if has_nearer_consumer {
                provenance::local_selector()
            } else {
                provenance::replay_selector()
            };
            routes.insert(route(
                Some(provenance::with_consumer_selector(own, selector)),
                distance,
            ));
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use corriere_core::ConnectionFactory;
    use corriere_core::internal::ConsumerDetailsInternals;

    use super::*;
    use crate::options::{BridgeOptions, Peer};

    #[test]
    fn forwarded_messages_are_forwarded_again_only_after_the_replay_delay() {
        let peer =
            |name| Peer::new(name, ConnectionFactory::from_url("vm://unused").unwrap()).unwrap();
        let settings = Settings::new(peer("a"), peer("b"), BridgeOptions::default());
        let opened = Advisory::ConsumerOpened(ConsumerDetails::new(
            "ID:client:1:1".into(),
            "ID:client".into(),
            Destination::queue("work").unwrap(),
        ));
        let (mut source, mut target, start) =
            (Consumers::default(), Consumers::default(), Instant::now());
        target.apply(opened.clone(), start);
        source.apply(opened, start);
        source.apply(
            Advisory::ConsumerClosed {
                id: "ID:client:1:1".into(),
            },
            start,
        );
        for (elapsed, expected) in [
            (REPLAY_DELAY / 2, provenance::local_selector()),
            (REPLAY_DELAY, provenance::replay_selector()),
        ] {
            source.expire(start + elapsed);
            let routes = dynamic_routes(&settings, &source, &target);
            assert_eq!(
                routes
                    .into_iter()
                    .map(|route| route.selector)
                    .collect::<Vec<_>>(),
                [Some(expected)]
            );
        }
    }
}
