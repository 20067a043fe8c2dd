//! Listener container settings.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::dead_letter::Subscriber;
use corriere_core::internal::{
    ConnectionFactoryInternals, DestinationInternals, RedeliveryOverridesInternals,
};
use corriere_core::provider::{Cursor, Provider, RetryDelays, StartPosition, SubscriptionKind};
use corriere_core::redelivery::RetryScope;
use corriere_core::{
    Clock, ConnectionFactory, Destination, RedeliveryOverrides, RedeliveryPolicy, Selector,
    SendOptions,
};
use corriere_templates::send_middleware::SendChain;
use corriere_templates::{DestinationResolver, DynamicDestinationResolver, MessageConverter};
use tokio_util::sync::CancellationToken;

use super::DeliveryObserver;
use crate::beans::Beans;
use crate::config::{ListenerContainerConfig, ListenerOptions};
use crate::controls::{Controls, GroupRates};
use crate::history::Ring;
use crate::hold::Hold;
use crate::job::Job;
use crate::listener::{AckMode, Concurrency, ListenerDef};
use crate::middleware::Middleware;

/// The resolved settings of one listener container.
#[derive(Clone)]
pub struct ContainerSettings {
    /// The connection factory. Templates that use the same factory join the listener's transaction.
    pub factory: ConnectionFactory,
    /// The destination to consume from.
    pub destination: Destination,
    /// The JMS message selector. Default: none.
    pub selector: Option<Selector>,
    /// The kind and name of the topic subscription. An unshared durable subscription requires a
    /// factory with a client id. Default: unnamed.
    pub subscription: SubscriptionKind,
    /// The Kafka consumer group or the NATS consumer, and the position at which a new group or
    /// consumer starts to read. Default: taken from the URL.
    pub cursor: Cursor,
    /// The queue for the messages that the listener gives up on. Default: the broker's dead-letter
    /// queue.
    pub dead_letter_queue: Option<Destination>,
    /// The name of that queue before `{destination}` was filled in, if it has that placeholder.
    pub dead_letter_queue_template: Option<String>,
    /// The acknowledge mode. Default: [`AckMode::Auto`].
    pub acknowledge: AckMode,
    /// Minimum and maximum number of workers. Must be 1 for an unshared topic subscription.
    /// Default: 1.
    pub concurrency: Concurrency,
    /// Prefetch size per worker, in messages. Default: the destination's `consumer.prefetchSize`
    /// option if set, and otherwise `None`.
    ///
    /// A size of 0 makes workers pull each message on demand. `None` adapts the size to the speed
    /// of the handler, except in the `manual` acknowledge mode, which uses a fixed size of 10. A
    /// prefetch size that is configured on the connection factory caps both the adaptive size and
    /// the fixed size of 10.
    pub prefetch: Option<u32>,
    /// The reply destination for requests without `JMSReplyTo`.
    pub send_to: Option<Destination>,
    /// The options with which replies are sent. Default: persistent, priority 4, no expiry.
    pub reply_options: SendOptions,
    /// The resolver for destination names that handlers pass to `Reply::to`. The default resolver
    /// treats each name as a physical destination name.
    pub destination_resolver: Arc<dyn DestinationResolver>,
    /// The message converter that decodes payloads and encodes replies.
    pub converter: Arc<dyn MessageConverter>,
    /// How long shutdown waits for running handlers. Default: 20 s.
    pub shutdown_timeout: Duration,
    /// How long a worker may stay idle before it stops. The pool never shrinks below the minimum
    /// concurrency. Default: 10 s.
    pub idle_timeout: Duration,
    /// Delay before the first reconnect attempt. The delay doubles after each failed attempt, up to
    /// `maximum_recovery_interval`, and resets when a message is received. Default: 500 ms.
    pub recovery_interval: Duration,
    /// Maximum delay between reconnect attempts. Default: 2 s.
    pub maximum_recovery_interval: Duration,
    /// The lifecycle, batching and failure handling options.
    pub options: ListenerOptions,
    /// The registry that supplies `Bean<T>` arguments.
    pub beans: Arc<Beans>,
    /// The clock that measures `idle_timeout`, and how long middleware pauses the listener.
    pub clock: Clock,
    /// The observer of delivery outcomes and slow-consumer events.
    pub observer: Option<Arc<dyn DeliveryObserver>>,
    /// The token that is cancelled when handlers may begin to run. Default: none, so they run at
    /// once.
    pub started: Option<CancellationToken>,
    /// The application's send middleware. Default: only tracing.
    pub send_chain: SendChain,
    /// The layers that extensions put around all other middleware. Default: none.
    pub layers: Vec<Arc<dyn Middleware>>,
    /// The recurring job that the listener runs. Default: none.
    pub job: Option<Arc<Job>>,
    /// The pause and the limits that the listener shares with other instances, if there is a data
    /// source.
    pub controls: Option<Arc<Controls>>,
    /// The state of the listener's `group_rate_limit`, if it has that setting.
    pub group_rates: Option<Arc<GroupRates>>,
    /// The buffer in which the listener records its attempts, if it has the setting `history`.
    pub history: Option<Arc<Ring>>,
    /// The pause that is set for the listener through the `Service` when the container is created.
    pub pause: Option<Hold>,
    /// The name of the data source that has the listener's stored retries. Default: none.
    pub retry_data_source: Option<String>,
    /// Whether `retry_data_source` accepts new retries.
    pub stores_retries: bool,
    /// Whether this process only sends, so that the listener runs only in other processes. Default:
    /// `false`.
    pub is_send_only: bool,
}

impl ContainerSettings {
    /// Creates settings with default values and an empty bean registry.
    #[must_use]
    pub fn new(
        factory: ConnectionFactory,
        destination: Destination,
        converter: Arc<dyn MessageConverter>,
    ) -> Self {
        let defaults = ListenerContainerConfig::default();
        let prefetch = destination.consumer_prefetch();
        Self {
            factory,
            destination,
            selector: None,
            subscription: SubscriptionKind::Unnamed,
            cursor: Cursor::default(),
            dead_letter_queue: None,
            dead_letter_queue_template: None,
            acknowledge: defaults.acknowledge,
            concurrency: defaults.concurrency,
            prefetch,
            send_to: None,
            reply_options: SendOptions::default(),
            destination_resolver: Arc::new(DynamicDestinationResolver),
            converter,
            shutdown_timeout: defaults.shutdown_timeout,
            idle_timeout: defaults.idle_timeout,
            recovery_interval: defaults.recovery_interval,
            maximum_recovery_interval: defaults.maximum_recovery_interval,
            options: defaults.options,
            beans: Arc::new(Beans::new()),
            clock: Clock::system(),
            observer: None,
            started: None,
            send_chain: SendChain::default(),
            layers: Vec::new(),
            job: None,
            controls: None,
            group_rates: None,
            history: None,
            pause: None,
            retry_data_source: None,
            stores_retries: false,
            is_send_only: false,
        }
    }

    /// Checks for a combination of settings that could lose messages or replies. Returns
    /// descriptions of the conflict and of a valid alternative, or `None` if there is no conflict.
    pub(crate) fn conflict(&self, listener: &ListenerDef) -> Option<(&'static str, &'static str)> {
        let is_manual = self.acknowledge == AckMode::Manual;
        if listener.batch && listener.replies {
            Some((
                "a batch listener that returns a reply",
                "a handler that sends with a `JmsTemplate` instead",
            ))
        } else if listener.batch && is_manual {
            Some((
                "a batch listener with `ack = \"manual\"`",
                "another `ack` mode",
            ))
        } else if self.options.group_rate_limit.is_some()
            && (listener.batch || listener.saga.is_some())
        {
            Some((
                "a batch listener or a saga with `group_rate_limit`",
                "`rate_limit`, or `group_rate_limit.enabled = false` if the setting is inherited",
            ))
        } else if self.options.idempotent.is_some() && is_manual {
            Some(("`idempotent` with `ack = \"manual\"`", "another `ack` mode"))
        } else if is_manual && !listener.can_acknowledge {
            Some((
                "a listener with `ack = \"manual\"` whose handler cannot acknowledge",
                "a `Delivery` argument in each handler method, or another `ack` mode",
            ))
        } else if self.options.no_local && self.subscription.is_shared() {
            Some(("`shared` with `no_local`", "only one of these settings"))
        } else if self
            .destination
            .members()
            .any(|member| member.kind() != self.destination.kind())
        {
            Some((
                "a listener of both queues and topics",
                "one listener for each kind of destination",
            ))
        } else if self.send_to.as_ref().is_some_and(Destination::is_wildcard) {
            Some((
                "a listener with a wildcard in `send_to`",
                "a reply destination without wildcards",
            ))
        } else {
            None
        }
    }

    /// Returns the queues that can have the listener's dead letters. If the listener's destination
    /// is a wildcard, they are wildcards too.
    pub(crate) fn dead_letter_queues(&self, provider: &dyn Provider) -> Vec<Destination> {
        let mut queues = Vec::from_iter(self.dead_letter_queue.clone());
        if queues.is_empty() && !self.uses_dead_letter_exchange() {
            let sources = self.destination.members();
            for queue in sources.flat_map(|source| provider.dead_letter_queues(&source)) {
                if !queues.contains(&queue) {
                    queues.push(queue);
                }
            }
        }
        queues
    }

    /// Returns the identity that distinguishes the listener from the other readers of its
    /// destination.
    #[must_use]
    pub fn subscriber(&self) -> Subscriber {
        let log_group = self.log_group();
        Subscriber::new(
            &self.subscription,
            self.factory.client_id(),
            log_group.as_deref().or(self.cursor.group.as_deref()),
        )
    }

    /// Returns the listener's consumer group, on a broker such as Kafka.
    pub(crate) fn log_group(&self) -> Option<String> {
        self.factory.provider().ok()?.consumer_group(
            &self.destination,
            &self.subscription,
            self.factory.client_id(),
            &self.cursor,
        )
    }

    /// Returns the name of the service of `listener`, if it reads a topic without naming its
    /// subscription. The [`Self::subscriber`] of such a listener is the same in every service.
    #[must_use]
    pub fn subscribing_service(&self, listener: &ListenerDef) -> Option<&'static str> {
        let is_unnamed = self.destination.is_topic() && self.subscription.name().is_none();
        is_unnamed.then(|| listener.crate_name())
    }

    /// Returns whether the listener's backlog ends with it, because its subscription is not
    /// durable.
    pub(crate) fn loses_backlog_at_stop(&self) -> bool {
        self.destination.is_topic() && !self.subscription.is_durable()
    }

    /// Returns whether the listener handles one message at a time.
    pub(crate) fn is_sequential(&self) -> bool {
        self.concurrency.upper() == 1 || self.destination.consumer_exclusive()
    }

    /// Returns whether the listener is guaranteed to get all its messages in order, even when some
    /// are retried.
    pub(crate) fn keeps_queue_order(&self) -> bool {
        self.is_sequential() && self.redelivery_policy().orders_ungrouped()
    }

    /// Returns the listener's redelivery settings, merged with the settings in the broker URL. The
    /// result also says which other messages must wait for a retry in order to stay in sequence.
    pub(crate) fn redelivery(&self) -> RedeliveryOverrides {
        let own = &self.options.redelivery;
        let mut overrides = self
            .factory
            .redelivery()
            .map_or_else(|| own.clone(), |from_url| own.or(from_url));
        if self.job.is_some() {
            // The occurrences of a job are independent, so a retry never makes later occurrences
            // wait. This overrides any policy that the job inherits from a container or a URL.
            overrides.non_blocking = Some(true);
        }

        overrides.scope = if self.destination.consumer_exclusive() {
            RetryScope::Exclusive
        } else if self.is_sequential() || overrides.non_blocking == Some(false) {
            RetryScope::GroupOrConsumer
        } else {
            RetryScope::Group
        };
        overrides
    }

    /// Returns [`Self::redelivery`] with the client's defaults. A Corriere broker may have other
    /// defaults, which the client does not know.
    pub(crate) fn redelivery_policy(&self) -> RedeliveryPolicy {
        self.redelivery().apply_to(&RedeliveryPolicy::default())
    }

    /// Returns [`Self::redelivery`] on top of the broker's policy, and whether the client knows
    /// that policy. This method may lock an embedded broker.
    pub(crate) fn effective_redelivery(&self) -> (RedeliveryPolicy, bool) {
        let base = self
            .factory
            .provider()
            .ok()
            .and_then(|it| it.redelivery_policy(&self.destination));
        let is_known = base.is_some();
        (
            self.redelivery().apply_to(&base.unwrap_or_default()),
            is_known,
        )
    }

    /// Returns [`Self::redelivery`] for a consumer of `listener`. The result includes the
    /// listener's id, service and dead-letter queue, which the provider needs for dead letters.
    pub(crate) fn consumer_redelivery(&self, listener: &ListenerDef) -> RedeliveryOverrides {
        let mut overrides = self.redelivery();
        overrides.listener = Some(listener.id.into());
        overrides.service = self.subscribing_service(listener).map(Arc::from);
        overrides.dead_letter_queue = self.dead_letter_queue.clone().map(Arc::new);
        overrides
    }

    pub(crate) fn uses_dead_letter_exchange(&self) -> bool {
        self.options
            .use_dead_letter_exchange
            .as_ref()
            .is_some_and(|setting| setting.value)
    }

    /// Returns whether the listener misses the messages that are published before it first
    /// subscribes.
    ///
    /// This is the case if the listener consumes from a topic or from the queue of a virtual topic,
    /// or if it starts at the end of a log.
    #[must_use]
    pub fn is_subscriber(&self) -> bool {
        self.destination.is_topic()
            || self.destination.name().starts_with("Consumer.")
            || self.cursor.start == Some(StartPosition::Latest)
    }

    /// Returns whether the broker delivers an unsettled message again after the listener's
    /// connection has ended.
    pub(crate) fn outlives_connection(&self) -> bool {
        !self.destination.is_temporary()
            && (!self.destination.is_topic() || self.subscription.is_durable())
    }

    /// Returns whether closing a worker's consumer makes its prefetched messages available to other
    /// consumers. This is the case for queues and shared durable subscriptions.
    pub(crate) fn can_release_prefetch(&self) -> bool {
        !self.destination.is_topic()
            || matches!(self.subscription, SubscriptionKind::SharedDurable(_))
    }

    /// Returns whether a consumer can be closed without side effects.
    ///
    /// Prefetched messages must keep their attempts and their places in the queue, and failed
    /// messages must keep their retry delays. The consumer must not be exclusive, because it would
    /// lose that role.
    pub(crate) fn has_free_handover(&self) -> bool {
        !self.destination.consumer_exclusive()
            && self.factory.profile().retry_delays == RetryDelays::StoredByBroker
    }
}

impl fmt::Debug for ContainerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContainerSettings")
            .field("destination", &self.destination)
            .field("selector", &self.selector)
            .field("subscription", &self.subscription)
            .field("cursor", &self.cursor)
            .field("dead_letter_queue", &self.dead_letter_queue)
            .field("acknowledge", &self.acknowledge)
            .field("concurrency", &self.concurrency)
            .field("prefetch", &self.prefetch)
            .field("send_to", &self.send_to)
            .field("converter", &self.converter)
            .field("shutdown_timeout", &self.shutdown_timeout)
            .field("idle_timeout", &self.idle_timeout)
            .field("recovery_interval", &self.recovery_interval)
            .field("maximum_recovery_interval", &self.maximum_recovery_interval)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
