//! Creates the RabbitMQ queues for subscriptions and temporary destinations.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::{ConnectionId, Destination, DiscardReason, Message};
use corriere_provider_kit::{Batch, Confirm, Link, Subscription, invalid_destination};
use lapin::types::ShortString;
use tokio::sync::Mutex;

use crate::connector::Connector;
use crate::error::{RESOURCE_LOCKED, reply};
use crate::message::{self, Outgoing};
use crate::names::{internal_queue, routing_key};
use crate::publisher::Publisher;
use crate::receiver::{RabbitReceiver, Unacked};
use crate::topology::{Origin, Topology};

pub(crate) struct RabbitLink {
    connector: Arc<Connector>,
    publisher: Publisher,
    /// The AMQP connection for consumers.
    topology: Mutex<Topology>,
    /// The exclusive queue that reserves the client id throughout the cluster.
    client_id_lock: Option<ShortString>,
}

impl RabbitLink {
    /// Opens the AMQP connection for consumers and reserves the client id.
    pub(crate) async fn open(connector: Arc<Connector>) -> Result<Self, ProviderError> {
        let mut topology = Topology::new(connector.connect("consumer").await?);
        let mut client_id_lock = None;
        if let Some(client_id) = connector.context.options().client_id.as_deref() {
            let queue = client_id_lock.insert(internal_queue("client", None, client_id)?);
            topology.declare_exclusive(queue).await.map_err(|error| match reply(&error) {
                Some((RESOURCE_LOCKED, _)) => ProviderError::ClientIdInUse {
                    client_id: client_id.to_owned(),
                    holder: "another connection".to_owned(),
                },
                _ => connector.report(&error),
            })?;
        }
        Ok(Self {
            publisher: Publisher::start(&connector),
            connector,
            topology: Mutex::new(topology),
            client_id_lock,
        })
    }

    /// Returns the queue of a topic subscription. An unnamed subscription gets a new queue each time.
    fn subscription_queue(&self, kind: &SubscriptionKind) -> Result<ShortString, ProviderError> {
        let client_id = self.connector.context.options().client_id.as_deref();
        match kind {
            SubscriptionKind::Unnamed => internal_queue("subscriber", None, ConnectionId::unique().as_str()),
            SubscriptionKind::Durable(name) => internal_queue("durable", client_id, name),
            SubscriptionKind::Shared(name) => internal_queue("shared", None, name),
            SubscriptionKind::SharedDurable(name) => internal_queue("shared-durable", None, name),
        }
    }
}

#[async_trait]
impl Link for RabbitLink {
    type Record = Outgoing;
    type Receiver = RabbitReceiver;

    fn encode(&self, destination: &Destination, message: &Message) -> Result<Outgoing, ProviderError> {
        message::encode(destination, message)
    }

    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        original: &Unacked,
    ) -> Result<Outgoing, ProviderError> {
        message::dead_letter(destination, letter, &original.properties)
    }

    async fn publish(&self, batch: Batch<Outgoing>) -> Result<Confirm, ProviderError> {
        let result = self.publisher.publish(batch);
        Ok(Box::pin(async move { result.await.unwrap_or(Err(ProviderError::ConnectionLost)) }))
    }

    async fn subscribe(&self, subscription: &Subscription) -> Result<RabbitReceiver, ProviderError> {
        let Subscription { destination, kind, .. } = subscription;
        let queue =
            if destination.is_topic() { self.subscription_queue(kind)? } else { routing_key(destination) };
        let mut topology = self.topology.lock().await;
        if subscription.is_exclusive {
            // Only a new declaration shows whether the queue has a single active consumer.
            topology.forget(&queue);
        }
        let declared = declare(&mut topology, &queue, subscription).await;
        let Some(origin) = declared.map_err(|error| self.connector.report(&error))? else {
            let holder =
                if kind.is_shared() { "a consumer with a different topic" } else { "another consumer" };
            return Err(self.connector.context.subscription_in_use(kind, holder));
        };
        if subscription.is_exclusive && origin == Origin::Foreign {
            let reason = "an exclusive consumer must declare the queue with `x-single-active-consumer`, but it exists \
                          with other arguments or the user lacks the `configure` permission";
            return Err(invalid_destination(destination, reason));
        }
        Ok(RabbitReceiver::new(&self.connector, &topology.connection, &queue, subscription, origin))
    }

    async fn count(&self, queue: &Destination, _group: Option<&str>) -> Result<u64, ProviderError> {
        let count = self.topology.lock().await.message_count(&routing_key(queue)).await;
        count.map(u64::from).map_err(|error| self.connector.report(&error))
    }

    async fn unsubscribe(&self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        let queue = self.subscription_queue(kind)?;
        let mut topology = self.topology.lock().await;
        let report = |error| self.connector.report(&error);
        if topology.consumer_count(&queue).await.map_err(report)?.is_none() {
            return Err(self.connector.context.unknown_subscription(kind));
        }
        if topology.delete_if_unused(&queue).await.map_err(report)?.is_none() {
            return Err(self.connector.context.subscription_in_use(kind, "a consumer"));
        }
        Ok(())
    }

    async fn create_temporary(&self, destination: Destination) -> Result<Destination, ProviderError> {
        if destination.is_topic() {
            return Ok(destination);
        }
        let declared = self.topology.lock().await.declare_exclusive(&routing_key(&destination)).await;
        match declared {
            Ok(()) => Ok(destination),
            // After a failover, the queue stays locked until RabbitMQ notices that the old connection is dead.
            Err(error) if matches!(reply(&error), Some((RESOURCE_LOCKED, _))) => {
                self.connector.context.fail(&error.to_string());
                Err(ProviderError::ConnectionLost)
            }
            Err(error) => Err(self.connector.report(&error)),
        }
    }

    async fn delete_temporary(&self, destination: &Destination) -> Result<(), ProviderError> {
        if destination.is_topic() {
            return Ok(());
        }
        let deleted = self.topology.lock().await.delete(&routing_key(destination)).await;
        deleted.map(drop).map_err(|error| self.connector.report(&error))
    }

    async fn close(&self) {
        self.publisher.close().await;
        let mut topology = self.topology.lock().await;
        if let Some(queue) = &self.client_id_lock {
            // RabbitMQ also deletes the queue when the connection ends, but possibly after the client reconnects.
            let _ = topology.delete(queue).await;
        }
        topology.close().await;
    }
}

/// Declares `queue` and, for a topic subscription, binds it to the topic. Returns `None` if the
/// subscription already exists for a different topic and cannot be replaced because it has consumers.
async fn declare(
    topology: &mut Topology,
    queue: &ShortString,
    subscription: &Subscription,
) -> lapin::Result<Option<Origin>> {
    let Subscription { destination, kind, .. } = subscription;
    if !destination.is_topic() {
        if destination.is_temporary() {
            return Ok(Some(Origin::Provider));
        }
        return topology.ensure_queue(destination).await.map(Some);
    }
    if kind.name().is_none() {
        topology.declare_exclusive(queue).await?;
    } else if !topology.declare_subscription(queue, destination, kind.is_durable()).await? {
        let Some(discarded) = topology.delete_if_unused(queue).await? else { return Ok(None) };
        if discarded > 0 {
            DiscardReason::SubscriptionReplaced.record(destination, discarded.into());
        }
        if !topology.declare_subscription(queue, destination, kind.is_durable()).await? {
            return Ok(None);
        }
    }
    topology.bind(queue, destination).await.map(|()| Some(Origin::Provider))
}
