//! Creates the RabbitMQ queues for subscriptions and temporary destinations, and assigns each subscription to
//! the `Source` task that consumes its queue.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use corriere_core::provider::{
    Capability, Command, ProviderError, Receipt, SHARED_CLIENT_ID, Subscribe, SubscriptionKind,
};
use corriere_core::{ConnectionId, Destination, SessionId, SubscriptionId};
use lapin::types::ShortString;
use tokio::sync::mpsc;

use crate::context::Context;
use crate::error::{RESOURCE_LOCKED, invalid_destination, reply};
use crate::names::{self, internal_queue, routing_key};
use crate::publisher::Publisher;
use crate::source::{QueueReader, Source, SourceConfig};
use crate::topology::{Origin, Topology};

pub(super) struct Subscriptions {
    context: Arc<Context>,
    topology: Topology,
    /// The subscriptions that are open or have unsettled messages. A `Source` stops when none uses it.
    routes: HashMap<SubscriptionId, Route>,
    temporaries: HashSet<Destination>,
    /// The exclusive queue that reserves the client id throughout the cluster.
    client_id_lock: Option<ShortString>,
    finished_sender: mpsc::UnboundedSender<SubscriptionId>,
    finished: mpsc::UnboundedReceiver<SubscriptionId>,
}

struct Route {
    session: SessionId,
    destination: Destination,
    queue: ShortString,
    source: Source,
    is_open: bool,
}

impl Subscriptions {
    /// Opens the AMQP connection for consumers and reserves the client id.
    pub(super) async fn connect(context: Arc<Context>) -> Result<Self, ProviderError> {
        let mut topology = Topology::new(context.connect("consumer").await?);
        let mut client_id_lock = None;
        if let Some(client_id) = context.options.client_id.as_deref() {
            let queue = client_id_lock.insert(internal_queue("client", None, client_id)?);
            topology.declare_exclusive(queue).await.map_err(|error| match reply(&error) {
                Some((RESOURCE_LOCKED, _)) => ProviderError::ClientIdInUse {
                    client_id: client_id.to_owned(),
                    holder: "another connection".to_owned(),
                },
                _ => context.report(&error),
            })?;
        }
        let (finished_sender, finished) = mpsc::unbounded_channel();
        let (routes, temporaries) = Default::default();
        Ok(Self { context, topology, routes, temporaries, client_id_lock, finished_sender, finished })
    }

    /// Registers a subscription and returns a handle to the task that consumes its RabbitMQ queue. Starts the
    /// task if necessary.
    pub(super) async fn open(
        &mut self,
        subscribe: &Subscribe,
        publisher: &Publisher,
    ) -> Result<Source, ProviderError> {
        let Subscribe { subscription, session, destination, kind, .. } = subscribe;
        names::check(destination)?;
        if subscribe.selector.is_some() {
            return Err(ProviderError::Unsupported(Capability::Selectors));
        }
        if destination.is_temporary() {
            self.check_owner(destination)?;
        }
        let is_private = destination.is_topic() && kind.name().is_none();
        let queue = match self.named_queue(kind)? {
            Some(queue) => queue,
            None if is_private => internal_queue("subscriber", None, ConnectionId::unique().as_str())?,
            None => routing_key(destination),
        };
        let is_unshared = kind.durable_name().is_some();
        let holder = if is_unshared { "another consumer" } else { "a consumer with a different topic" };
        let mut others = self.routes.values().filter(|route| route.queue == queue);
        let source = others.clone().next().map(|route| route.source.clone());
        if others.any(|route| route.destination != *destination || (is_unshared && route.is_open)) {
            return Err(self.in_use(kind, holder));
        }
        let source = if let Some(source) = source {
            source
        } else {
            let declared = self.declare(&queue, subscribe).await;
            let Some(origin) = declared.map_err(|error| self.context.report(&error))? else {
                return Err(self.in_use(kind, holder));
            };
            let config = SourceConfig {
                context: Arc::clone(&self.context),
                publisher: publisher.clone(),
                finished: self.finished_sender.clone(),
                destination: destination.clone(),
                no_local: subscribe.no_local && destination.is_topic(),
                origin,
                is_private,
                expires: matches!(kind, SubscriptionKind::Shared(_)),
            };
            let is_exclusive = is_private || destination.is_temporary();
            Source::start(config, QueueReader::new(&self.topology.connection, &queue, is_exclusive))
        };
        let route = Route {
            session: *session,
            destination: destination.clone(),
            queue,
            source: source.clone(),
            is_open: true,
        };
        self.routes.insert(*subscription, route);
        Ok(source)
    }

    /// Declares `queue` and, for a topic subscription, binds it to the topic. Returns `None` if the
    /// subscription already exists for a different topic and cannot be replaced because it has consumers.
    async fn declare(&mut self, queue: &ShortString, subscribe: &Subscribe) -> lapin::Result<Option<Origin>> {
        let (topology, Subscribe { destination, kind, .. }) = (&mut self.topology, subscribe);
        if !destination.is_topic() {
            if destination.is_temporary() {
                return Ok(Some(Origin::Provider));
            }
            return topology.ensure_queue(queue).await.map(Some);
        }
        if kind.name().is_none() {
            topology.declare_exclusive(queue).await?;
        } else if !topology.declare_subscription(queue, destination, kind.is_durable()).await? {
            let is_replaced = topology.delete_if_unused(queue).await?
                && topology.declare_subscription(queue, destination, kind.is_durable()).await?;
            if !is_replaced {
                return Ok(None);
            }
        }
        topology.bind(queue, destination).await.map(|()| Some(Origin::Provider))
    }

    pub(super) fn source(&self, subscription: SubscriptionId) -> Option<&Source> {
        self.routes.get(&subscription).map(|route| &route.source)
    }

    pub(super) fn sources_of(&self, session: SessionId) -> impl Iterator<Item = Source> {
        self.routes.values().filter(move |route| route.session == session).map(|route| route.source.clone())
    }

    pub(super) fn mark_closed(&mut self, subscription: SubscriptionId) {
        self.routes.entry(subscription).and_modify(|route| route.is_open = false);
    }

    /// Waits until a closed subscription has no unsettled messages left, and removes its route. Cancel safe.
    pub(super) async fn remove_finished(&mut self) {
        if let Some(subscription) = self.finished.recv().await {
            self.routes.remove(&subscription);
        }
    }

    pub(super) async fn unsubscribe(&mut self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        let Some(queue) = self.named_queue(kind)? else { return Ok(()) };
        let report = |error| self.context.report(&error);
        if self.topology.consumer_count(&queue).await.map_err(report)?.is_none() {
            let (name, client_id) = self.describe(kind);
            return Err(ProviderError::UnknownSubscription { name, client_id, nearest: None });
        }
        let is_used_locally = self.routes.values().any(|route| route.queue == queue);
        if is_used_locally || !self.topology.delete_if_unused(&queue).await.map_err(report)? {
            return Err(self.in_use(kind, "a consumer"));
        }
        Ok(())
    }

    pub(super) async fn create_temporary(&mut self, destination: &Destination) -> Result<(), ProviderError> {
        if !destination.is_topic() {
            let declared = self.topology.declare_exclusive(&routing_key(destination)).await;
            if let Err(error) = declared {
                // After a failover, the queue stays locked until RabbitMQ notices that the old connection is dead.
                if matches!(reply(&error), Some((RESOURCE_LOCKED, _))) {
                    self.context.fail(&error.to_string());
                    return Err(ProviderError::ConnectionLost);
                }
                return Err(self.context.report(&error));
            }
        }
        self.temporaries.insert(destination.clone());
        Ok(())
    }

    pub(super) async fn delete_temporary(&mut self, destination: &Destination) -> Result<(), ProviderError> {
        self.check_owner(destination)?;
        if self.routes.values().any(|route| route.is_open && route.destination == *destination) {
            return Err(invalid_destination(destination, "it still has consumers"));
        }
        // A consumer that is still closing would mistake the deletion of its queue for a failure.
        let closing = self.routes.iter().find(|(_, route)| route.destination == *destination);
        if let Some((&subscription, route)) = closing {
            let (confirmer, receipt) = Receipt::pending();
            route.source.submit(Command::Drain { subscription }, confirmer);
            receipt.await?;
        }
        if !destination.is_topic() {
            self.topology
                .delete(&routing_key(destination))
                .await
                .map_err(|error| self.context.report(&error))?;
        }
        self.temporaries.remove(destination);
        Ok(())
    }

    /// Waits until the consuming and publishing tasks have finished, then closes the AMQP connection.
    pub(super) async fn close(mut self) {
        self.routes.clear();
        self.context.finish_tasks().await;
        if let Some(queue) = &self.client_id_lock {
            // RabbitMQ also deletes the queue when the connection ends, but possibly after the client reconnects.
            let _ = self.topology.delete(queue).await;
        }
        self.topology.close().await;
    }

    /// Returns the queue of a durable or shared subscription, or `None` for an unnamed subscription.
    fn named_queue(&self, kind: &SubscriptionKind) -> Result<Option<ShortString>, ProviderError> {
        match (kind, self.context.options.client_id.as_deref()) {
            (SubscriptionKind::Unnamed, _) => return Ok(None),
            (SubscriptionKind::Durable(name), None) => {
                Err(ProviderError::NoClientId { name: name.to_string() })
            }
            (SubscriptionKind::Durable(name), client_id) => internal_queue("durable", client_id, name),
            (SubscriptionKind::Shared(name), _) => internal_queue("shared", None, name),
            (SubscriptionKind::SharedDurable(name), _) => internal_queue("shared-durable", None, name),
        }
        .map(Some)
    }

    fn check_owner(&self, temporary: &Destination) -> Result<(), ProviderError> {
        if self.temporaries.contains(temporary) {
            Ok(())
        } else {
            Err(invalid_destination(temporary, "it has been deleted or belongs to another connection"))
        }
    }

    /// Returns the name and the client id of a subscription, for error messages.
    fn describe(&self, kind: &SubscriptionKind) -> (String, String) {
        let client_id = self.context.options.client_id.as_deref().filter(|_| !kind.is_shared());
        (
            kind.name().map(ToString::to_string).unwrap_or_default(),
            client_id.unwrap_or(SHARED_CLIENT_ID).to_owned(),
        )
    }

    fn in_use(&self, kind: &SubscriptionKind, holder: &str) -> ProviderError {
        let (name, client_id) = self.describe(kind);
        ProviderError::SubscriptionInUse { name, client_id, holder: holder.to_owned() }
    }
}
