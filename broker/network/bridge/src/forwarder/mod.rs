//! Forwards messages between the two brokers of a bridge.

mod overlap;
mod retirement;

use std::collections::{BTreeMap, HashSet};
use std::future::pending;
use std::time::{Duration, Instant};

use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{
    AckKind, Cause, CauseKind, Command, Credit, Dispatch, MAX_PREFETCH_BYTES, ProviderError,
};
use corriere_core::{Destination, JmsError, Message, ProducerId, SubscriptionId};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hashlink::LinkedHashMap;

use self::overlap::{Overlaps, Publication};
use self::retirement::Retirement;
use crate::counters::{Counters, Reason};
use crate::demand::{Route, RouteKind};
use crate::endpoint::{Endpoint, Producer};
use crate::options::Settings;
use crate::provenance;

/// The delay before a rejected send or a rejected dynamic subscription is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of temporary reply destinations that can be reached through one bridge. At
/// the limit, the least recently used route is closed.
const MAX_REPLY_ROUTES: usize = 1_024;
/// How often the target may reject a message with an unknown error, while it accepts other messages
/// of the same route, before the message is dead-lettered.
const MAX_UNEXPLAINED_REJECTIONS: u8 = 10;
/// How long a route may wait for a confirmation before it reports a problem.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Forwarder<'a> {
    settings: &'a Settings,
    counters: &'a Counters,
    source: &'a Endpoint,
    target: &'a Endpoint,
    /// The open routes, oldest first.
    routes: BTreeMap<SubscriptionId, OpenRoute<'a>>,
    last_route: u64,
    /// The routes whose subscribe request has not been answered yet.
    opening: HashSet<SubscriptionId>,
    /// The durable routes that are no longer wanted.
    retiring: BTreeMap<SubscriptionId, Retirement>,
    /// The consumer queues that this link has created on the source.
    created_queues: HashSet<Destination>,
    /// Why the bridge's filters cause duplicates, if they do.
    conflict: Option<String>,
    /// The proxy queues for replies, least recently used first. The key is a temporary reply
    /// destination on the source broker. The value is its proxy queue on the target broker and the
    /// subscription that consumes from that queue.
    reply_queues: LinkedHashMap<Destination, (Destination, SubscriptionId)>,
    overlaps: Overlaps<Transfer<'a>>,
    operations: FuturesUnordered<BoxFuture<'a, Completion<'a>>>,
}

struct OpenRoute<'a> {
    route: Route,
    from: &'a Endpoint,
    to: &'a Endpoint,
    /// The route's own producer. Routes do not share a producer, so that a full destination blocks
    /// only one route.
    producer: Producer,
    /// Whether the route's subscription is known to exist.
    exists: bool,
    last_delivered: u64,
    /// The total [weight](Transfer::weight) of the route's deliveries.
    received: u64,
    /// The total weight of the deliveries that the route has settled.
    settled: u64,
    /// The value of `settled` when the pending probe for a backlog began.
    settled_at_probe: Option<u64>,
    /// When a check last found that the route was idle or had settled something, and `settled` at
    /// that time.
    progress: (Instant, u64),
    /// The number of sends that the receiving broker has confirmed.
    confirmed: u64,
    /// Why the route is retrying its subscribe request or its latest send, or is stalled.
    problem: Option<String>,
}

impl OpenRoute<'_> {
    /// Decides what happens to a message that the receiving broker has rejected. Returns the ack to
    /// send to the source broker, or `None` if the send must be retried.
    fn on_rejected(
        &mut self,
        transfer: &mut Transfer<'_>,
        error: &ProviderError,
    ) -> (Reason, Option<AckKind>) {
        let destination = &self.route.destination;
        let would_block_others = match error {
            ProviderError::InvalidDestination { .. } if destination.is_temporary() => {
                return (Reason::RequesterGone, Some(AckKind::Individual));
            }
            ProviderError::InvalidMessage(_) => true,
            ProviderError::Remote { exception, .. }
                if exception == ProviderError::CLIENT_SIDE
                    || exception.ends_with("MessageFormatException") =>
            {
                true
            }
            // Only the success of other messages shows that the fault lies with this one.
            ProviderError::Remote { .. } => {
                if transfer
                    .confirmed_at_rejection
                    .replace(self.confirmed)
                    .is_some_and(|it| it < self.confirmed)
                {
                    transfer.unexplained_rejections += 1;
                }
                transfer.unexplained_rejections >= MAX_UNEXPLAINED_REJECTIONS
            }
            // If the route's only destination is rejected, its backlog can wait for an operator.
            ProviderError::Security { .. } | ProviderError::InvalidDestination { .. } => {
                destination.is_wildcard()
            }
            _ => false,
        };
        if would_block_others {
            let cause =
                Cause::failure(format!("the bridge's target rejected the message: {error}"));
            return (Reason::DeadLettered, Some(AckKind::Poison { cause }));
        }

        // The health checks need no login, and another broker's reason can quote the message.
        let cause = match error {
            ProviderError::Remote { exception, .. } => {
                format!("the target answers with `{exception}`; see the log for the error")
            }
            _ => error.to_string(),
        };
        self.problem = Some(format!(
            "cannot forward messages from {destination}: {cause}"
        ));
        (Reason::Retried, None)
    }

    /// Reports a problem if the receiving broker does not answer, as ActiveMQ does when it is full.
    fn check_progress(&mut self, now: Instant) {
        let (since, settled) = self.progress;
        if self.settled == self.received || self.settled != settled {
            self.progress = (now, self.settled);
        } else if now - since >= STALL_TIMEOUT && self.problem.is_none() {
            let destination = &self.route.destination;
            tracing::warn!(%destination, "bridge has received no confirmation for {STALL_TIMEOUT:?}");
            self.problem = Some(format!(
                "messages from {destination} are not confirmed; the target may be full"
            ));
        }
    }
}

/// A message that has not been acknowledged yet.
struct Transfer<'a> {
    from: &'a Endpoint,
    dispatch: Dispatch,
    /// An upper bound on the message's share of the prefetch window, whose size is
    /// [`MAX_PREFETCH_BYTES`] in this unit. The window limits both the number of messages and their
    /// size.
    weight: u64,
    /// The route's number of confirmed sends when this message was last rejected with an unknown
    /// error.
    confirmed_at_rejection: Option<u64>,
    unexplained_rejections: u8,
}

enum Completion<'a> {
    Subscribed(SubscriptionId, Result<(), JmsError>),
    ResubscribeDue(SubscriptionId),
    Sent(Transfer<'a>, Option<Publication>, Result<(), ProviderError>),
    RetryDue(Transfer<'a>),
    QueueCreated(SubscriptionId, Destination, Result<(), JmsError>),
    Done,
}

impl<'a> Forwarder<'a> {
    /// Creates a forwarder and reopens the routes that are `stored` on the source. The ids of new
    /// routes are greater than `last_route`.
    pub(crate) fn new(
        settings: &'a Settings,
        counters: &'a Counters,
        [source, target]: [&'a Endpoint; 2],
        stored: BTreeMap<SubscriptionId, Route>,
        last_route: SubscriptionId,
    ) -> Self {
        let mut forwarder = Self {
            settings,
            counters,
            source,
            target,
            routes: BTreeMap::new(),
            last_route: last_route.0,
            opening: HashSet::new(),
            retiring: BTreeMap::new(),
            created_queues: HashSet::new(),
            conflict: None,
            reply_queues: LinkedHashMap::new(),
            overlaps: Overlaps::new(),
            operations: FuturesUnordered::new(),
        };
        for (id, route) in stored {
            forwarder.open_as(id, route);
            forwarder.mark_existing(id);
        }
        forwarder
    }

    fn next_id(&mut self) -> SubscriptionId {
        self.last_route += 1;
        SubscriptionId(self.last_route)
    }

    pub(crate) fn open(&mut self, route: Route) -> SubscriptionId {
        let id = self.next_id();
        self.open_as(id, route);
        id
    }

    fn open_as(&mut self, id: SubscriptionId, route: Route) {
        tracing::debug!(?route, "opening bridge route");
        let is_reply = matches!(route.kind, RouteKind::Reply(_));
        let (from, to) = if is_reply {
            (self.target, self.source)
        } else {
            (self.source, self.target)
        };
        let open = OpenRoute {
            route,
            from,
            to,
            producer: to.open_producer(ProducerId(id.0)),
            exists: false,
            last_delivered: 0,
            received: 0,
            settled: 0,
            settled_at_probe: None,
            progress: (Instant::now(), 0),
            confirmed: 0,
            problem: None,
        };
        self.routes.insert(id, open);
        self.subscribe(id);
    }

    fn subscribe(&mut self, id: SubscriptionId) {
        let Some(open) = self.routes.get(&id) else {
            return;
        };
        let credit = Credit::Window {
            prefetch: self.prefetch(),
            extension: Some(0),
        };
        let receipt = open.from.subscribe(id, &open.route, credit);
        let subscribed = async { receipt?.await.map(drop).map_err(JmsError::from) };
        self.opening.insert(id);
        self.operations.push(Box::pin(async move {
            Completion::Subscribed(id, subscribed.await)
        }));
    }

    fn prefetch(&self) -> u32 {
        self.settings.options.prefetch.max(1)
    }

    fn mark_existing(&mut self, id: SubscriptionId) {
        let Some(open) = self.routes.get_mut(&id).filter(|open| !open.exists) else {
            return;
        };
        open.exists = true;
        if open.route.kind == RouteKind::Durable {
            self.overlaps.add_owner(id, &open.route.destination);
        }
    }

    /// Closes a route and returns it. A message that the route is still forwarding is settled
    /// later, when its send succeeds or fails.
    fn close(&mut self, subscription: SubscriptionId) -> Option<Route> {
        let OpenRoute {
            route,
            from,
            to,
            producer,
            last_delivered,
            ..
        } = self.routes.remove(&subscription)?;
        tracing::debug!(?route, "closing bridge route");
        self.retiring.remove(&subscription);
        self.overlaps.remove_owner(subscription, &route.destination);
        drop(from.submit(Command::CloseSubscription {
            subscription,
            last_delivered,
        }));
        drop(to.submit(Command::CloseProducer {
            producer: producer.id,
        }));
        Some(route)
    }

    /// Returns whether the brokers have yet to answer a subscribe request.
    pub(crate) fn is_opening(&self) -> bool {
        !self.opening.is_empty()
    }

    /// Returns the error text of one of the failing routes, or `None` if no route is failing.
    pub(crate) fn problem(&self) -> Option<String> {
        self.routes
            .values()
            .filter_map(|open| open.problem.as_ref())
            .chain(&self.conflict)
            .min()
            .cloned()
    }

    /// Does the periodic work: finds stalled routes and retires obsolete ones.
    pub(crate) fn check(&mut self, now: Instant) {
        self.routes
            .values_mut()
            .for_each(|open| open.check_progress(now));
        self.advance_retirements();
    }

    /// Opens and closes dynamic routes to match `wanted`.
    pub(crate) fn set_dynamic_routes(&mut self, mut wanted: HashSet<Route>) {
        let dynamic = self
            .routes
            .iter()
            .filter(|(_, open)| open.route.kind == RouteKind::Dynamic);
        let obsolete: Vec<_> = dynamic
            .filter(|(_, open)| !wanted.remove(&open.route))
            .map(|(id, _)| *id)
            .collect();
        for id in obsolete {
            self.close(id);
        }
        for route in wanted {
            self.open(route);
        }
    }

    pub(crate) fn on_delivery(&mut self, dispatch: Dispatch) -> Result<(), JmsError> {
        let id = dispatch.subscription;
        let weight = MAX_PREFETCH_BYTES
            .div_ceil(self.prefetch().into())
            .max(2 * dispatch.message.size() as u64);
        // The broker has requeued the remaining deliveries of a closed route.
        let Some(open) = self.routes.get_mut(&id) else {
            return Ok(());
        };
        if self.retiring.get(&id) == Some(&Retirement::Settling) {
            return Ok(());
        }

        open.last_delivered = open.last_delivered.max(dispatch.number);
        open.received += weight;
        let from = open.from;
        self.forward(Transfer {
            from,
            dispatch,
            weight,
            confirmed_at_rejection: None,
            unexplained_rejections: 0,
        })
    }

    /// Sends a delivered message to the other broker, unless it is a topic message that must be
    /// skipped.
    fn forward(&mut self, mut transfer: Transfer<'a>) -> Result<(), JmsError> {
        let (id, original) = (
            transfer.dispatch.subscription,
            transfer.dispatch.message.clone(),
        );
        let Some(OpenRoute { route, to, .. }) = self.routes.get(&id) else {
            let cause = Cause::failure("the bridge's target rejected the message")
                .with_kind(CauseKind::Postponed);
            self.settle(&transfer, AckKind::Redelivered { delay: None, cause });
            return Ok(());
        };

        let (
            Settings {
                source,
                target,
                options,
                ..
            },
            headers,
            to,
        ) = (self.settings, original.headers(), *to);
        let (destination, origin) = match (&route.kind, &headers.destination) {
            (RouteKind::Reply(requester), _) => (requester.clone(), target),
            (_, Some(physical)) if route.destination.is_wildcard() => (physical.clone(), source),
            _ => (route.destination.clone(), source),
        };
        let publication = route
            .destination
            .is_topic()
            .then(|| (destination.clone(), headers.message_id.clone()));
        if let Some(publication) = &publication {
            if let Some(reason) = self.reason_to_skip(id, route, publication, &original) {
                self.counters.record(reason, &destination, None);
                self.settle(&transfer, AckKind::Individual);
                return Ok(());
            }
            let Some(first) = self.overlaps.begin(id, publication.clone(), transfer) else {
                return Ok(());
            };
            transfer = first;
        }

        let mut message = provenance::forwarded(
            &original,
            &origin.name,
            destination.is_topic(),
            to.is_corriere(),
        );
        if options.forwards_consumer_queues(&destination)
            && !provenance::restrict_to_subscribers(&mut message, to.is_corriere())
        {
            self.check_virtual_topic(&destination);
        }

        if let Some(reply_to) = headers
            .reply_to
            .as_ref()
            .filter(|to| to.is_temporary() && !destination.is_temporary())
        {
            message.headers_mut().reply_to = Some(self.reply_queue(reply_to)?);
        }

        message.headers_mut().destination = Some(destination);
        if let Some(open) = self.routes.get_mut(&id) {
            let receipt = to.send(&mut open.producer, message);
            self.operations.push(Box::pin(async move {
                Completion::Sent(transfer, publication, receipt.await.map(drop))
            }));
        }
        Ok(())
    }

    /// Reports a problem if ActiveMQ will copy a message of `topic` to a consumer queue that is
    /// forwarded too.
    ///
    /// Neither copy can be left out. The topic's subscribers need theirs with its `JMSType`. The
    /// queue's copy may be the only one, because it can be older than the topic's route or have
    /// been sent to the queue directly.
    fn check_virtual_topic(&mut self, topic: &Destination) {
        if self.conflict.is_some() {
            return;
        }
        // The bridge does not create a queue that an application on the source already has, or a
        // static one.
        let routed = self
            .routes
            .values()
            .filter(|open| open.route.kind != RouteKind::Marker);
        let has_queue = routed
            .map(|open| &open.route.destination)
            .chain(&self.created_queues)
            .filter_map(|queue| self.settings.options.virtual_topic(queue))
            .any(|it| it.overlaps(topic));
        if has_queue {
            let queues = self.settings.options.consumer_queues(topic);
            let names: Vec<_> = queues.iter().map(Destination::name).collect();
            let conflict = format!(
                "ActiveMQ's consumer queues can get the messages of {topic} that have a `JMSType` twice; add \
                 `{}` to `excluded_destinations`, and keep those queues out of `static_destinations`",
                names.join("`, `")
            );
            tracing::warn!("{conflict}");
            self.conflict = Some(conflict);
        }
    }

    fn reason_to_skip(
        &self,
        id: SubscriptionId,
        route: &Route,
        publication: &Publication,
        message: &Message,
    ) -> Option<Reason> {
        let Settings {
            target, options, ..
        } = self.settings;
        if route.destination.is_wildcard() && !options.forwards(&publication.0) {
            Some(Reason::Excluded)
        } else if self.overlaps.is_redundant(id, publication) {
            Some(Reason::OtherRoute)
        } else {
            provenance::reason_not_to_visit(message, &target.name, options.max_hops)
        }
    }

    fn settle(&mut self, transfer: &Transfer<'_>, kind: AckKind) {
        let Dispatch {
            subscription,
            number,
            ..
        } = transfer.dispatch;
        transfer.from.settle(subscription, number, kind);
        if let Some(open) = self.routes.get_mut(&subscription) {
            open.settled += transfer.weight;
            open.problem = None;
        }
    }

    /// Returns a proxy queue on the target broker, creating it if necessary. The bridge forwards
    /// replies from this queue to `requester`, a temporary destination on the source broker.
    fn reply_queue(&mut self, requester: &Destination) -> Result<Destination, JmsError> {
        if let Some((queue, _)) = self.reply_queues.to_back(requester) {
            return Ok(queue.clone());
        }
        if self.reply_queues.len() >= MAX_REPLY_ROUTES
            && let Some((_, (destination, route))) = self.reply_queues.pop_front()
        {
            self.close(route);
            drop(self.target.submit(Command::DeleteTemporary { destination }));
        }

        // If the creation fails, subscribing to the queue fails too.
        let (queue, _) = self.target.create_temporary_queue(self.last_route)?;
        let kind = RouteKind::Reply(requester.clone());
        let route = self.open(Route {
            destination: queue.clone(),
            selector: None,
            distance: 1,
            kind,
        });
        self.reply_queues
            .insert(requester.clone(), (queue.clone(), route));
        Ok(queue)
    }

    /// Waits until an operation completes and handles its outcome. Cancel safe.
    pub(crate) async fn complete_next(&mut self) -> Result<(), JmsError> {
        let Some(completion) = self.operations.next().await else {
            return pending().await;
        };
        match completion {
            Completion::Subscribed(id, outcome) => self.on_subscribed(id, outcome)?,
            Completion::ResubscribeDue(id) => self.resubscribe(id),
            Completion::Sent(_, _, Err(error)) if error.ends_connection() => {
                return Err(error.into());
            }
            Completion::Sent(transfer, publication, outcome) => {
                let waiting =
                    publication.map_or_default(|it| self.overlaps.end(it, outcome.is_ok()));
                self.on_sent(transfer, &outcome);
                for copy in waiting {
                    if outcome.is_ok() {
                        self.skip_confirmed(&copy);
                    } else {
                        self.retry_later(Completion::RetryDue(copy));
                    }
                }
            }
            Completion::RetryDue(transfer) => self.forward(transfer)?,
            Completion::QueueCreated(id, queue, outcome) => {
                self.on_queue_created(id, &queue, outcome);
            }
            Completion::Done => {}
        }
        Ok(())
    }

    /// Acknowledges the copy of a message that another route has forwarded.
    fn skip_confirmed(&mut self, copy: &Transfer<'_>) {
        if let Some(topic) = &copy.dispatch.message.headers().destination {
            self.counters.record(Reason::OtherRoute, topic, None);
        }
        self.settle(copy, AckKind::Individual);
    }

    fn on_subscribed(
        &mut self,
        id: SubscriptionId,
        outcome: Result<(), JmsError>,
    ) -> Result<(), JmsError> {
        self.opening.remove(&id);
        let Some(open) = self.routes.get_mut(&id) else {
            return Ok(());
        };
        let Err(error) = outcome else {
            open.problem = None;
            self.mark_existing(id);
            return Ok(());
        };

        let destination = &open.route.destination;
        match open.route.kind {
            RouteKind::Static => return Err(error),
            // A consumer that the bridge cannot serve must not interrupt the other routes.
            RouteKind::Dynamic | RouteKind::Durable | RouteKind::Marker => {
                if open
                    .problem
                    .replace(format!("cannot subscribe to {destination}: {error}"))
                    .is_none()
                {
                    tracing::warn!(%destination, %error, "bridge cannot subscribe; retrying");
                }
                self.retry_later(Completion::ResubscribeDue(id));
            }
            RouteKind::Reply(_) => {
                tracing::warn!(%destination, %error, "bridge cannot subscribe to replies");
            }
        }
        Ok(())
    }

    /// Reopens a route whose subscription was rejected. The route keeps reporting the error until a
    /// retry succeeds.
    fn resubscribe(&mut self, id: SubscriptionId) {
        if self.routes.get(&id).is_some_and(|open| open.exists) {
            return self.subscribe(id);
        }
        // The subscription will be younger than those created meanwhile, and its id must say so.
        let Some(failed) = self.routes.remove(&id) else {
            return;
        };
        drop(failed.to.submit(Command::CloseProducer {
            producer: failed.producer.id,
        }));
        if self.retiring.remove(&id).is_some() {
            return;
        }
        let id = self.open(failed.route);
        if let Some(open) = self.routes.get_mut(&id) {
            open.problem = failed.problem;
        }
    }

    fn on_sent(&mut self, mut transfer: Transfer<'a>, outcome: &Result<(), ProviderError>) {
        if outcome.is_ok() {
            self.counters.record_forwarded();
        }
        let ack = match (
            self.routes.get_mut(&transfer.dispatch.subscription),
            outcome,
        ) {
            (Some(open), Ok(())) => {
                open.confirmed += 1;
                Some(AckKind::Individual)
            }
            (Some(open), Err(error)) => {
                let (reason, ack) = open.on_rejected(&mut transfer, error);
                self.counters
                    .record(reason, &open.route.destination, Some(error));
                ack
            }
            (None, Ok(())) => Some(AckKind::Individual),
            (None, Err(_)) => None,
        };
        match ack {
            Some(kind) => self.settle(&transfer, kind),
            None => self.retry_later(Completion::RetryDue(transfer)),
        }
    }

    fn retry_later(&mut self, retry: Completion<'a>) {
        self.operations.push(Box::pin(async move {
            tokio::time::sleep(RETRY_DELAY).await;
            retry
        }));
    }

    /// Closes all routes, then waits until the messages that are still being forwarded have been
    /// settled.
    pub(crate) async fn finish(mut self) -> Result<(), JmsError> {
        for id in self.routes.keys().copied().collect::<Vec<_>>() {
            self.close(id);
        }
        while !self.operations.is_empty() {
            self.complete_next().await?;
        }
        Ok(())
    }
}
