//! Creates the RabbitMQ queues for subscriptions and temporary destinations.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::{ConnectionId, Destination, Message};
use corriere_provider_kit::{Batch, Confirm, Failed, Link, Subscription, invalid_destination};
use lapin::types::ShortString;
use tokio::sync::Mutex;

use crate::connector::Connector;
use crate::direct_reply::{self, Replies};
use crate::error::{ACCESS_REFUSED, RESOURCE_LOCKED, rejected, reply};
use crate::letter;
use crate::message::{self, Outgoing};
use crate::names::{internal_queue, routing_key};
use crate::publisher::Publisher;
use crate::queue_settings::{Kind, Origin, QueueSettings};
use crate::receiver::{RabbitReceiver, Unacked};
use crate::subscriptions::{FormerTopics, SubscriptionQueue};
use crate::topology::{Topology, check_dead_letter_exchange};

/// The kind of a queue that belongs to one connection.
const EXCLUSIVE_KIND: Kind = Kind::Classic {
    may_auto_delete: false,
};

pub(crate) struct RabbitLink {
    connector: Arc<Connector>,
    publisher: Publisher,
    /// The AMQP connection for consumers.
    topology: Mutex<Topology>,
    /// The exclusive queue that reserves the client id throughout the cluster.
    client_id_lock: Option<ShortString>,
    /// The temporary queues that the user may not create.
    direct_replies: parking_lot::Mutex<HashMap<Destination, Replies>>,
    /// The settings that have been read for each queue. A template opens a consumer for every
    /// receive, which must not ask again.
    known_queues: parking_lot::Mutex<HashMap<Destination, QueueSettings>>,
}

impl RabbitLink {
    /// Opens the AMQP connection for consumers and reserves the client id.
    pub(crate) async fn open(connector: Arc<Connector>) -> Result<Self, ProviderError> {
        let mut topology = Topology::new(Arc::new(connector.connect("consumer").await?));
        topology.declare_configured(&connector).await?;
        let mut client_id_lock = None;
        if let Some(client_id) = connector.context.options().client_id.as_deref() {
            let queue = client_id_lock.insert(internal_queue(
                &connector.endpoint.queue_prefix,
                "client",
                None,
                client_id,
            )?);
            topology
                .declare_exclusive(queue)
                .await
                .map_err(|error| match reply(&error) {
                    Some((RESOURCE_LOCKED, _)) => ProviderError::ClientIdInUse {
                        client_id: client_id.to_owned(),
                        holder: "another connection".to_owned(),
                    },
                    _ => connector.report(&error),
                })?;
        }

        Ok(Self {
            publisher: Publisher::new(&connector),
            connector,
            topology: Mutex::new(topology),
            client_id_lock,
            direct_replies: parking_lot::Mutex::default(),
            known_queues: parking_lot::Mutex::default(),
        })
    }

    /// Returns the queue of a topic subscription. An unnamed subscription gets a new queue each
    /// time.
    fn subscription_queue(&self, kind: &SubscriptionKind) -> Result<ShortString, ProviderError> {
        self.subscription_queue_for(kind, self.connector.context.options().client_id.as_deref())
    }

    /// Like [`Self::subscription_queue`], but for any client id.
    fn subscription_queue_for(
        &self,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
    ) -> Result<ShortString, ProviderError> {
        let prefix = &self.connector.endpoint.queue_prefix;
        match kind {
            SubscriptionKind::Unnamed => {
                internal_queue(prefix, "subscriber", None, ConnectionId::unique().as_str())
            }
            SubscriptionKind::Durable(name) => internal_queue(prefix, "durable", client_id, name),
            SubscriptionKind::Shared(name) => internal_queue(prefix, "shared", None, name),
            SubscriptionKind::SharedDurable(name) => {
                internal_queue(prefix, "shared-durable", None, name)
            }
        }
    }

    /// Finds or creates the queue of a consumer, and checks that it suits the consumer.
    async fn prepare_queue(
        &self,
        topology: &mut Topology,
        subscription: &Subscription,
    ) -> Result<QueueSettings, ProviderError> {
        let Subscription {
            destination,
            redelivery,
            options,
            ..
        } = subscription;
        let Connector {
            endpoint, context, ..
        } = &*self.connector;
        let report = |error| self.connector.report(&error);
        let may_create = if options.uses_dead_letter_exchange {
            let reason = "it does not exist on RabbitMQ, and `use_dead_letter_exchange` needs a queue that was declared \
                          with such an exchange";
            Err(invalid_destination(destination, reason))
        } else if options.needs_free_returns {
            Err(rejected(format!("`{destination}` has been deleted")))
        } else {
            context.check_creation(destination)
        };
        topology
            .wait_for_deletion(&self.connector, &routing_key(destination))
            .await
            .map_err(report)?;
        topology
            .ensure_queue(&self.connector, destination, may_create)
            .await?;
        let known = self.known_queues.lock().get(destination).copied();
        let is_plain_consumer = redelivery.listener.is_none() && !options.needs_free_returns;
        let mut settings = match known {
            Some(settings) if is_plain_consumer => settings,
            _ => topology.read_settings(destination).await.map_err(report)?,
        };
        self.known_queues
            .lock()
            .insert(destination.clone(), settings);
        check_dead_letter_exchange(endpoint, subscription, settings)?;
        if options.needs_free_returns && settings.origin == Origin::Foreign {
            return Err(invalid_destination(
                destination,
                "it can have a delivery limit",
            ));
        }

        if subscription.is_exclusive && settings.kind != Kind::Stream {
            let is_single_active = match settings.is_single_active {
                Some(is_single_active) => is_single_active,
                None => topology
                    .has_single_active_consumer(&endpoint.url, destination)
                    .await
                    .map_err(report)?,
            };
            if !is_single_active {
                let reason =
                    "an exclusive consumer needs a quorum queue with `x-single-active-consumer`";
                return Err(invalid_destination(destination, reason));
            }
            if settings.is_single_active.replace(true).is_none() {
                settings.kind = Kind::Quorum;
            }
        }
        Ok(settings)
    }

    /// Finds or creates the queue of a topic subscription.
    async fn prepare_subscription(
        &self,
        topology: &mut Topology,
        queue: &ShortString,
        subscription: &Subscription,
    ) -> Result<(QueueSettings, FormerTopics), ProviderError> {
        let connector = &*self.connector;
        let report = |error| connector.report(&error);
        if subscription.is_private() {
            topology.declare_exclusive(queue).await.map_err(report)?;
            if let Err(error) = topology.bind(queue, &subscription.destination).await {
                // Each attempt to subscribe would leave another queue behind.
                topology.delete(queue).await.map_err(report)?;
                return Err(report(error));
            }
            let settings = QueueSettings::unread(Origin::Provider, EXCLUSIVE_KIND);
            return Ok((settings, FormerTopics::default()));
        }

        if connector.context.options().creation.is_off {
            if !topology.exists(queue).await.map_err(report)? {
                let reason = format!(
                    "its subscription's queue `{queue}` does not exist on RabbitMQ, and `create_destinations` is `false`"
                );
                return Err(invalid_destination(&subscription.destination, &reason));
            }
            let kind = topology.read_kind(queue.clone()).await.map_err(report)?;
            let settings = QueueSettings::unread(Origin::Foreign, kind);
            return Ok((settings, FormerTopics::default()));
        }

        let mut queue = SubscriptionQueue {
            connector,
            topology,
            queue,
        };
        let former_topics = queue.declare(subscription).await?;
        let settings = QueueSettings::unread(Origin::Provider, Kind::Quorum);
        Ok((settings, former_topics))
    }

    /// Warns if a listener's failed messages would be stuck, because their dead-letter queue may
    /// not be created.
    async fn check_dead_letter_queue(&self, topology: &mut Topology, subscription: &Subscription) {
        let Subscription {
            destination,
            redelivery,
            options,
            dead_letter_queue,
            ..
        } = subscription;
        if redelivery.listener.is_none()
            || options.uses_dead_letter_exchange
            || destination.is_temporary()
        {
            return;
        }

        let Some(queue) = dead_letter_queue
            .clone()
            .or_else(|| destination.default_dead_letter_queue().ok())
        else {
            return;
        };

        if self.connector.context.options().creation.is_off
            && matches!(topology.exists(&routing_key(&queue)).await, Ok(false))
        {
            tracing::warn!(
                %destination,
                dead_letter_queue = queue.name(),
                "failed messages will be stuck, because the dead-letter queue does not exist on RabbitMQ, and \
                 `create_destinations` is `false`; declare it in `queues`, or set `use_dead_letter_exchange`"
            );
        }
    }
}

#[async_trait]
impl Link for RabbitLink {
    type Record = Outgoing;
    type Receiver = RabbitReceiver;

    fn encode(
        &self,
        destination: &Destination,
        message: &Message,
    ) -> Result<Outgoing, ProviderError> {
        match letter::attached_properties(message) {
            Some(original) => letter::encode(destination, message, &original),
            None => message::encode(destination, message),
        }
    }

    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        _failed: Failed<'_, Unacked>,
    ) -> Result<Outgoing, ProviderError> {
        letter::encode(
            destination,
            letter,
            &letter::attached_properties(letter).unwrap_or_default(),
        )
    }

    async fn publish(&self, batch: Batch<Outgoing>) -> Result<Confirm, ProviderError> {
        Ok(self.publisher.publish(batch))
    }

    async fn subscribe(
        &self,
        subscription: &Subscription,
    ) -> Result<RabbitReceiver, ProviderError> {
        let Subscription {
            destination, kind, ..
        } = subscription;
        let queue = if destination.is_topic() {
            self.subscription_queue(kind)?
        } else {
            routing_key(destination)
        };
        let mut topology = self.topology.lock().await;
        let mut former_topics = FormerTopics::default();
        let settings = if destination.is_topic() {
            let settings;
            (settings, former_topics) = self
                .prepare_subscription(&mut topology, &queue, subscription)
                .await?;
            settings
        } else if destination.is_temporary() {
            QueueSettings::unread(Origin::Provider, EXCLUSIVE_KIND)
        } else {
            self.prepare_queue(&mut topology, subscription).await?
        };
        if settings.kind == Kind::Stream {
            let reason = format!(
                "`{queue}` is a RabbitMQ stream, which does not remember what has been consumed; use a quorum or classic queue"
            );
            return Err(invalid_destination(destination, &reason));
        }

        self.check_dead_letter_queue(&mut topology, subscription)
            .await;
        let is_only_worker =
            subscription.is_ordered && matches!(topology.consumer_count(&queue).await, Ok(Some(0)));
        let replies = self.direct_replies.lock().get(destination).cloned();
        let connection = &topology.connection;
        RabbitReceiver::open(
            &self.connector,
            connection,
            &queue,
            subscription,
            settings,
            is_only_worker,
            replies,
        )
        .await
        .map(|receiver| receiver.with_former_topics(former_topics))
        .map_err(|error| self.connector.report(&error))
    }

    async fn count(&self, queue: &Destination, _group: Option<&str>) -> Result<u64, ProviderError> {
        let count = self
            .topology
            .lock()
            .await
            .message_count(&routing_key(queue))
            .await;
        count
            .map(u64::from)
            .map_err(|error| self.connector.report(&error))
    }

    async fn list_topics(
        &self,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        topic: &Destination,
    ) -> Result<Option<Vec<Destination>>, ProviderError> {
        // An operator who declares the queues also changes their bindings, which leaves no record.
        if self.connector.context.options().creation.is_off {
            return Ok(None);
        }
        let queue = self.subscription_queue_for(kind, client_id)?;
        let mut topology = self.topology.lock().await;
        let mut queue = SubscriptionQueue {
            connector: &self.connector,
            topology: &mut topology,
            queue: &queue,
        };
        queue.list_topics(topic).await.map(Some)
    }

    async fn unsubscribe(&self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        let queue = self.subscription_queue(kind)?;
        let mut topology = self.topology.lock().await;
        let report = |error| self.connector.report(&error);
        if topology
            .consumer_count(&queue)
            .await
            .map_err(report)?
            .is_none()
        {
            return Err(self.connector.context.unknown_subscription(kind));
        }

        if !topology.wait_until_unused(&queue).await.map_err(report)? {
            return Err(self
                .connector
                .context
                .subscription_in_use(kind, "a consumer"));
        }
        let mut queue = SubscriptionQueue {
            connector: &self.connector,
            topology: &mut topology,
            queue: &queue,
        };
        queue.delete().await.map(drop).map_err(report)
    }

    async fn create_temporary(
        &self,
        destination: Destination,
    ) -> Result<Destination, ProviderError> {
        if destination.is_topic() {
            return Ok(destination);
        }
        let declared = self
            .topology
            .lock()
            .await
            .declare_exclusive(&routing_key(&destination))
            .await;
        match declared {
            Ok(()) => Ok(destination),
            Err(error) if matches!(reply(&error), Some((ACCESS_REFUSED, _))) => {
                self.direct_replies
                    .lock()
                    .insert(destination.clone(), direct_reply::create(&destination));
                Ok(destination)
            }
            // After a failover, the queue stays locked until RabbitMQ notices that the old
            // connection is dead.
            Err(error) if matches!(reply(&error), Some((RESOURCE_LOCKED, _))) => {
                self.connector.context.fail(&error.to_string());
                Err(ProviderError::ConnectionLost)
            }
            Err(error) => Err(self.connector.report(&error)),
        }
    }

    async fn delete_temporary(&self, destination: &Destination) -> Result<(), ProviderError> {
        if destination.is_topic() || self.direct_replies.lock().remove(destination).is_some() {
            return Ok(());
        }
        let deleted = self
            .topology
            .lock()
            .await
            .delete(&routing_key(destination))
            .await;
        deleted
            .map(drop)
            .map_err(|error| self.connector.report(&error))
    }

    async fn close(&self) {
        self.publisher.close().await;
        let mut topology = self.topology.lock().await;
        if let Some(queue) = &self.client_id_lock {
            // RabbitMQ also deletes the queue when the connection ends, but possibly after the
            // client reconnects.
            let _ = topology.delete(queue).await;
        }
        topology.close().await;
    }
}
