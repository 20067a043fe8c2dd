//! Forwards messages between the two brokers of a bridge.

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::time::Duration;

use corriere_core::message::BRIDGE_SUBSCRIBERS_ONLY;
use corriere_core::provider::{AckKind, Cause, CauseKind, Command, Credit, Dispatch, ProviderError};
use corriere_core::{Destination, Error, MessageId, ProducerId, SubscriptionId, Value};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hashlink::{LinkedHashMap, LruCache};

use crate::demand::{Route, RouteKind};
use crate::endpoint::{Endpoint, Producer};
use crate::options::Settings;
use crate::provenance;

/// The delay before a rejected send or a rejected dynamic subscription is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of temporary reply destinations that can be reached through one bridge. At the limit,
/// the least recently used route is closed.
const MAX_REPLY_ROUTES: usize = 1_024;
/// The number of recent topic messages to remember, in order to detect duplicates from overlapping routes.
const RECENT_TOPIC_MESSAGES: usize = 16_384;

pub(crate) struct Forwarder<'a> {
    settings: &'a Settings,
    source: &'a Endpoint,
    target: &'a Endpoint,
    routes: HashMap<SubscriptionId, OpenRoute<'a>>,
    last_route: u64,
    /// The proxy queues for replies, least recently used first. The key is a temporary reply destination on
    /// the source broker. The value is its proxy queue on the target broker and the subscription that
    /// consumes from that queue.
    reply_queues: LinkedHashMap<Destination, (Destination, SubscriptionId)>,
    /// Maps each recent topic message to the route that forwarded it first. If wildcard routes overlap, the
    /// other routes skip that message.
    recent: LruCache<(Destination, Option<MessageId>), SubscriptionId>,
    operations: FuturesUnordered<BoxFuture<'a, Completion<'a>>>,
}

struct OpenRoute<'a> {
    route: Route,
    from: &'a Endpoint,
    to: &'a Endpoint,
    /// The route's own producer. Routes do not share a producer, so that a full destination blocks only one
    /// route.
    producer: Producer,
    last_delivered: u64,
    /// The error that caused the route to retry its subscribe request or its latest send.
    problem: Option<String>,
}

impl OpenRoute<'_> {
    /// Records the outcome of forwarding a message to the target broker. Returns the ack to send to the
    /// source broker, or `None` if the send must be retried.
    fn record_send(&mut self, outcome: Result<(), ProviderError>) -> Option<AckKind> {
        let destination = &self.route.destination;
        let was_failing = self.problem.take().is_some();
        let Err(error) = outcome else { return Some(AckKind::Individual) };
        let would_block_others = match &error {
            // A reply is discarded if the requester has deleted its temporary destination.
            ProviderError::InvalidDestination { .. } if destination.is_temporary() => {
                return Some(AckKind::Individual);
            }
            ProviderError::InvalidMessage(_) => true,
            ProviderError::Remote { exception, .. } => {
                exception == ProviderError::CLIENT_SIDE || exception.ends_with("MessageFormatException")
            }
            // If the route's only destination is rejected, its backlog can wait for an operator.
            ProviderError::Security { .. } | ProviderError::InvalidDestination { .. } => {
                destination.is_wildcard()
            }
            _ => false,
        };
        if would_block_others {
            tracing::warn!(%destination, %error, "bridge cannot forward a message; dead-lettering it");
            let cause = Cause::failure(format!("the bridge's target rejected the message: {error}"));
            return Some(AckKind::Poison { cause });
        }
        if !was_failing {
            tracing::warn!(%destination, %error, "bridge cannot forward a message; retrying");
        }
        self.problem = Some(format!("cannot forward messages from {destination}: {error}"));
        None
    }
}

/// A message that has not been acknowledged yet, and the endpoint that delivered it.
struct Transfer<'a>(&'a Endpoint, Dispatch);

enum Completion<'a> {
    Subscribed(SubscriptionId, Result<(), Error>),
    ResubscribeDue(SubscriptionId),
    Sent(Transfer<'a>, Result<(), ProviderError>),
    RetryDue(Transfer<'a>),
}

impl<'a> Forwarder<'a> {
    /// Creates a forwarder without routes. Its subscription ids are greater than `last_subscription`.
    pub(crate) fn new(
        settings: &'a Settings,
        source: &'a Endpoint,
        target: &'a Endpoint,
        last_subscription: SubscriptionId,
    ) -> Self {
        Self {
            settings,
            source,
            target,
            routes: HashMap::new(),
            last_route: last_subscription.0,
            reply_queues: LinkedHashMap::new(),
            recent: LruCache::new(RECENT_TOPIC_MESSAGES),
            operations: FuturesUnordered::new(),
        }
    }

    pub(crate) fn open(&mut self, route: Route) -> SubscriptionId {
        tracing::debug!(?route, "opening bridge route");
        self.last_route += 1;
        let id = SubscriptionId(self.last_route);
        let is_reply = matches!(route.kind, RouteKind::Reply(_));
        let (from, to) = if is_reply { (self.target, self.source) } else { (self.source, self.target) };
        let credit = Credit::Window { prefetch: self.settings.options.prefetch.max(1), extension: Some(0) };
        let (receipt, producer) = (from.subscribe(id, &route, credit), to.open_producer(ProducerId(id.0)));
        self.routes.insert(id, OpenRoute { route, from, to, producer, last_delivered: 0, problem: None });
        let subscribed = async { receipt?.await.map(drop).map_err(Error::from) };
        self.operations.push(Box::pin(async move { Completion::Subscribed(id, subscribed.await) }));
        id
    }

    /// Closes a route. A message that the route is still forwarding is settled later, when its send succeeds
    /// or fails.
    fn close(&mut self, subscription: SubscriptionId) {
        let Some(open) = self.routes.remove(&subscription) else { return };
        tracing::debug!(route = ?open.route, "closing bridge route");
        drop(
            open.from
                .submit(Command::CloseSubscription { subscription, last_delivered: open.last_delivered }),
        );
        drop(open.to.submit(Command::CloseProducer { producer: open.producer.id }));
    }

    /// Returns the error text of one of the failing routes, or `None` if no route is failing.
    pub(crate) fn problem(&self) -> Option<String> {
        self.routes.values().filter_map(|open| open.problem.as_ref()).min().cloned()
    }

    /// Opens and closes dynamic routes to match `wanted`.
    pub(crate) fn set_dynamic_routes(&mut self, mut wanted: HashSet<Route>) {
        let dynamic = self.routes.iter().filter(|(_, open)| open.route.kind == RouteKind::Dynamic);
        let obsolete: Vec<_> =
            dynamic.filter(|(_, open)| !wanted.remove(&open.route)).map(|(id, _)| *id).collect();
        obsolete.into_iter().for_each(|id| self.close(id));
        for route in wanted {
            self.open(route);
        }
    }

    /// Sends a delivered message to the other broker. A topic message is acknowledged without being forwarded
    /// if its topic is excluded, it has already visited the target, it has no hops left, or another route has
    /// forwarded it.
    pub(crate) fn forward(&mut self, dispatch: Dispatch) -> Result<(), Error> {
        let (id, headers) = (dispatch.subscription, dispatch.message.headers());
        // The broker has requeued the remaining deliveries of a closed route.
        let Some(open) = self.routes.get_mut(&id) else { return Ok(()) };
        open.last_delivered = open.last_delivered.max(dispatch.number);
        let Settings { source, target, options } = self.settings;
        let (route, from) = (&open.route, open.from);
        let (destination, origin) = match (&route.kind, &headers.destination) {
            (RouteKind::Reply(requester), _) => (requester.clone(), target),
            (_, Some(physical)) if route.destination.is_wildcard() => (physical.clone(), source),
            _ => (route.destination.clone(), source),
        };
        if route.destination.is_topic() {
            let key = (destination.clone(), headers.message_id.clone());
            let is_wanted =
                route.is_durable() || route.destination.is_physical() || options.is_dynamic(&destination);
            if !is_wanted
                || !provenance::may_visit(&dispatch.message, &target.name, options.max_hops)
                || self.recent.peek(&key).is_some_and(|first| *first != id)
            {
                from.settle(id, dispatch.number, AckKind::Individual);
                return Ok(());
            }
            self.recent.insert(key, id);
        }
        let mut message = provenance::forwarded(&dispatch.message, &origin.name, destination.is_topic());
        if options.forwards_consumer_queues(&destination) {
            message.properties_mut_unchecked().set_unchecked(BRIDGE_SUBSCRIBERS_ONLY, Value::Boolean(true));
        }
        if let Some(reply_to) =
            headers.reply_to.as_ref().filter(|to| to.is_temporary() && !destination.is_temporary())
        {
            message.headers_mut().reply_to = Some(self.reply_queue(reply_to)?);
        }
        message.headers_mut().destination = Some(destination);
        if let Some(open) = self.routes.get_mut(&id) {
            let receipt = open.to.send(&mut open.producer, message);
            self.operations.push(Box::pin(async move {
                Completion::Sent(Transfer(from, dispatch), receipt.await.map(drop))
            }));
        }
        Ok(())
    }

    /// Returns a proxy queue on the target broker, creating it if necessary. The bridge forwards replies from
    /// this queue to `requester`, a temporary destination on the source broker.
    fn reply_queue(&mut self, requester: &Destination) -> Result<Destination, Error> {
        if let Some((queue, _)) = self.reply_queues.to_back(requester) {
            return Ok(queue.clone());
        }
        if self.reply_queues.len() >= MAX_REPLY_ROUTES
            && let Some((_, (destination, route))) = self.reply_queues.pop_front()
        {
            self.close(route);
            drop(self.target.submit(Command::DeleteTemporary { destination }));
        }
        let queue = self.target.create_temporary_queue(self.last_route)?;
        let kind = RouteKind::Reply(requester.clone());
        let route = self.open(Route { destination: queue.clone(), selector: None, distance: 1, kind });
        self.reply_queues.insert(requester.clone(), (queue.clone(), route));
        Ok(queue)
    }

    /// Waits until an operation completes and handles its outcome. Cancel safe.
    pub(crate) async fn complete_next(&mut self) -> Result<(), Error> {
        let Some(completion) = self.operations.next().await else { return pending().await };
        match completion {
            Completion::Subscribed(id, outcome) => self.on_subscribed(id, outcome)?,
            Completion::ResubscribeDue(id) => self.resubscribe(id),
            Completion::Sent(_, Err(error)) if error.ends_connection() => return Err(error.into()),
            Completion::Sent(transfer, outcome) => self.on_sent(transfer, outcome),
            Completion::RetryDue(Transfer(_, dispatch))
                if self.routes.contains_key(&dispatch.subscription) =>
            {
                self.forward(dispatch)?;
            }
            Completion::RetryDue(Transfer(from, dispatch)) => {
                let cause = Cause {
                    kind: CauseKind::Resource,
                    ..Cause::failure("the bridge's target rejected the message")
                };
                from.settle(
                    dispatch.subscription,
                    dispatch.number,
                    AckKind::Redelivered { delay: None, cause },
                );
            }
        }
        Ok(())
    }

    fn on_subscribed(&mut self, id: SubscriptionId, outcome: Result<(), Error>) -> Result<(), Error> {
        let Some(open) = self.routes.get_mut(&id) else { return Ok(()) };
        let Err(error) = outcome else {
            open.problem = None;
            return Ok(());
        };
        let destination = &open.route.destination;
        match open.route.kind {
            RouteKind::Static => return Err(error),
            // A consumer that the bridge cannot serve must not interrupt the other routes.
            RouteKind::Dynamic => {
                if open.problem.replace(format!("cannot subscribe to {destination}: {error}")).is_none() {
                    tracing::warn!(%destination, %error, "bridge cannot subscribe; retrying");
                }
                self.retry_later(Completion::ResubscribeDue(id));
            }
            RouteKind::Reply(_) => tracing::warn!(%destination, %error, "bridge cannot subscribe to replies"),
        }
        Ok(())
    }

    /// Reopens a route whose subscription was rejected. The route keeps reporting the error until a retry
    /// succeeds.
    fn resubscribe(&mut self, id: SubscriptionId) {
        let Some(failed) = self.routes.remove(&id) else { return };
        drop(failed.to.submit(Command::CloseProducer { producer: failed.producer.id }));
        let id = self.open(failed.route);
        if let Some(open) = self.routes.get_mut(&id) {
            open.problem = failed.problem;
        }
    }

    fn on_sent(&mut self, transfer: Transfer<'a>, outcome: Result<(), ProviderError>) {
        let Transfer(from, dispatch) = &transfer;
        let ack = match self.routes.get_mut(&dispatch.subscription) {
            Some(open) => open.record_send(outcome),
            None => outcome.is_ok().then_some(AckKind::Individual),
        };
        match ack {
            Some(kind) => from.settle(dispatch.subscription, dispatch.number, kind),
            None => self.retry_later(Completion::RetryDue(transfer)),
        }
    }

    fn retry_later(&mut self, retry: Completion<'a>) {
        self.operations.push(Box::pin(async move {
            tokio::time::sleep(RETRY_DELAY).await;
            retry
        }));
    }

    /// Closes all routes, then waits until the messages that are still being forwarded have been settled.
    pub(crate) async fn finish(mut self) -> Result<(), Error> {
        for id in self.routes.keys().copied().collect::<Vec<_>>() {
            self.close(id);
        }
        while !self.operations.is_empty() {
            self.complete_next().await?;
        }
        Ok(())
    }
}
