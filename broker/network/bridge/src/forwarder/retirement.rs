//! Creates durable routes, and deletes those whose demand has ended.
//!
//! An obsolete route is normally deleted at once, with its backlog. But if a younger route overlaps
//! it, the backlog includes messages that the younger route has skipped and still wants delivered.
//! The obsolete route then passes through the stages of a [`Retirement`].

use std::collections::HashSet;

use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{Command, MAX_PREFETCH_BYTES, ProviderError};
use corriere_core::{Destination, JmsError, SubscriptionId};

use super::{Completion, Forwarder, OpenRoute, RETRY_DELAY};
use crate::demand::{Route, RouteKind};
use crate::durable::needs_queue;

/// The stage of an obsolete durable route. Each of the first two ends when the route has no
/// backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retirement {
    /// The route still owns its topics, so that younger routes do not overtake its backlog.
    Owning,
    /// The younger routes forward their own copies. This route forwards those that they skipped
    /// before.
    Sharing,
    /// The route ignores new deliveries, and waits for the target to confirm its sends.
    Settling,
}

impl Forwarder<'_> {
    /// Opens the routes in `wanted`. If that set `is_complete`, retires all other durable routes.
    pub(crate) fn set_durable_routes(&mut self, mut wanted: HashSet<Route>, is_complete: bool) {
        let queues: Vec<_> = wanted
            .iter()
            .filter(|it| needs_queue(it))
            .cloned()
            .collect();
        for (&id, open) in self
            .routes
            .iter()
            .filter(|(_, open)| open.route.is_durable())
        {
            if self.retiring.get(&id) == Some(&Retirement::Settling) {
                continue;
            }
            if wanted.remove(&open.route) {
                if self.retiring.remove(&id) == Some(Retirement::Sharing) {
                    self.overlaps.add_owner(id, &open.route.destination);
                }
            } else if is_complete {
                self.retiring.entry(id).or_insert(Retirement::Owning);
            }
        }

        // Messages must be collected before a marker attracts them.
        let (collectors, markers): (Vec<_>, Vec<_>) = wanted
            .into_iter()
            .partition(|route| route.kind == RouteKind::Durable);
        for route in collectors.into_iter().chain(markers) {
            if route.kind == RouteKind::Marker
                && !route.destination.is_topic()
                && !needs_queue(&route)
            {
                tracing::warn!(
                    queue = %route.destination,
                    "the target no longer needs this consumer queue; delete it on the source unless it is used there"
                );
            }
            self.open(route);
        }

        for marker in queues {
            if self.created_queues.insert(marker.destination.clone()) {
                self.create_queue(marker.destination, marker.distance);
            }
        }
    }

    /// Creates a consumer queue on the source, where it collects messages until the target has a
    /// consumer.
    fn create_queue(&mut self, queue: Destination, distance: u8) {
        let route = Route {
            destination: queue,
            selector: None,
            distance,
            kind: RouteKind::Dynamic,
        };
        let id = self.next_id();
        let created = self.source.create(id, &route);
        self.opening.insert(id);
        self.operations.push(Box::pin(async move {
            Completion::QueueCreated(id, route.destination, created.await)
        }));
    }

    pub(super) fn on_queue_created(
        &mut self,
        id: SubscriptionId,
        queue: &Destination,
        outcome: Result<(), JmsError>,
    ) {
        self.opening.remove(&id);
        if let Err(error) = outcome {
            tracing::warn!(%queue, %error, "bridge cannot create a consumer queue");
            // The next list of the target's subscriptions causes another attempt.
            self.created_queues.remove(queue);
        }
    }

    /// Takes the next step for each obsolete route.
    pub(super) fn advance_retirements(&mut self) {
        for (id, stage) in self.retiring.clone() {
            let Some(open) = self.routes.get(&id) else {
                continue;
            };
            let successors: Vec<_> = self.successors(id, &open.route).collect();
            if successors
                .iter()
                .any(|it| it.route.is_durable() && !it.exists)
            {
                continue;
            }
            let has_skipped_messages =
                open.route.kind == RouteKind::Durable && !successors.is_empty();
            let is_settled = stage == Retirement::Settling && open.settled == open.received;
            if !open.exists || !has_skipped_messages || is_settled {
                self.delete(id);
            } else if stage != Retirement::Settling {
                self.probe(id);
            }
        }
    }

    /// Returns the wanted routes that take over some of the work of the obsolete route `id`.
    fn successors(
        &self,
        id: SubscriptionId,
        route: &Route,
    ) -> impl Iterator<Item = &OpenRoute<'_>> {
        let is_marker = route.kind == RouteKind::Marker;
        self.routes
            .range(id..)
            .filter_map(move |(other_id, other)| {
                let is_successor = !self.retiring.contains_key(other_id)
                    && (other.route.kind == RouteKind::Marker) == is_marker
                    && other.route.destination.overlaps(&route.destination);
                is_successor.then_some(other)
            })
    }

    /// Starts to find out whether a route has a backlog. [`Self::on_drained`] gets the answer.
    fn probe(&mut self, id: SubscriptionId) {
        let Some(open) = self
            .routes
            .get_mut(&id)
            .filter(|open| open.settled_at_probe.is_none())
        else {
            return;
        };
        open.settled_at_probe = Some(open.settled);
        let drained = self.source.drain(id);
        self.operations.push(Box::pin(async move {
            drained.await;
            Completion::Done
        }));
    }

    /// Handles the end of a probe. If the route's prefetch window cannot have been full during the
    /// probe, the source has dispatched every message that it had.
    pub(crate) fn on_drained(&mut self, id: SubscriptionId, is_confirmed: bool) {
        let Some(open) = self.routes.get_mut(&id) else {
            return;
        };
        let Some(settled) = open.settled_at_probe.take() else {
            return;
        };
        if !is_confirmed || open.received - settled >= MAX_PREFETCH_BYTES {
            return;
        }
        let Some(stage) = self.retiring.get_mut(&id) else {
            return;
        };
        self.overlaps.remove_owner(id, &open.route.destination);
        *stage = if *stage == Retirement::Owning {
            Retirement::Sharing
        } else {
            Retirement::Settling
        };
    }

    fn delete(&mut self, id: SubscriptionId) {
        let Some(route) = self.close(id) else { return };
        let Some(name) = route.subscription_name(id, &self.settings.options) else {
            return;
        };
        if route.kind == RouteKind::Durable {
            tracing::info!(
                topic = %route.destination, subscription = name,
                "the target has no durable subscription left; deleting the bridge's subscription and its backlog"
            );
        }

        let source = self.source;
        self.operations.push(Box::pin(async move {
            loop {
                match source.submit(Command::Unsubscribe { name: name.as_str().into(), is_shared: false }).await {
                    Ok(_) | Err(ProviderError::UnknownSubscription { .. }) => break,
                    // Some of the route's messages are still in transit.
                    Err(ProviderError::SubscriptionInUse { .. }) => tokio::time::sleep(RETRY_DELAY).await,
                    Err(error) => {
                        tracing::warn!(subscription = name, %error, "bridge cannot unsubscribe until it reconnects");
                        break;
                    }
                }
            }
            Completion::Done
        }));
    }
}
