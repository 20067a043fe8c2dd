//! Creation of consumers, browsers and temporary destinations.

use std::sync::Arc;

use super::super::buffer::Buffer;
use super::super::{Consumer, QueueBrowser, TemporaryDestination, validate_name};
use super::ack_policy::AckPolicy;
use super::adaptive_prefetch::AdaptivePrefetch;
use super::delivery_tracker::DeliveryTracker;
use super::flush_timer::FlushTimer;
use super::{Access, Session};
use crate::client::factory::has_bounded_extension;
use crate::dead_letter;
use crate::destination::{Destination, DestinationKind};
use crate::error::JmsError;
use crate::id::SubscriptionId;
use crate::internal::{
    ClockInternals, ConnectionFactoryInternals, CursorInternals, DestinationInternals,
    SelectorInternals,
};
use crate::provider::{
    Capability, Command, Confirmation, Cursor, ProviderError, Subscribe, SubscriptionKind,
    SubscriptionOptions,
};
use crate::redelivery::RedeliveryOverrides;
use crate::selector::Selector;
use crate::setters::setters;
use crate::text::sanitize;

/// The lower bound for adaptive prefetch when the client, rather than the broker, performs
/// non-blocking redelivery.
///
/// A failed message then stays in the prefetch window until its redelivery delay ends. A few failed
/// messages could fill a smaller window and stall the consumer.
const MIN_LOCAL_REDELIVERY_PREFETCH: u32 = 10;

/// Options for creating a [`Consumer`].
///
/// ```
/// use corriere::core::{ConsumerOptions, RedeliveryOverrides};
///
/// fn main() {
///     let unlimited = RedeliveryOverrides::default().with_maximum_redeliveries(None);
///     let options = ConsumerOptions::default()
///         .with_prefetch(10)
///         .with_redelivery(unlimited);
///     assert_eq!(options.prefetch, Some(10));
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ConsumerOptions {
    /// Maximum number of messages dispatched ahead of the application, or 0 to pull messages on
    /// demand.
    ///
    /// `None` selects the default described at [`Session::create_consumer`].
    pub prefetch: Option<u32>,
    /// Whether the consumer adjusts its prefetch size automatically. Default: `false`.
    ///
    /// The consumer aims to buffer as many messages as the application processes in 100 ms, from 1
    /// to 1,000 messages. The connection factory's `jms.prefetchPolicy.*` option, if set, caps the
    /// size. This field is ignored if `prefetch` or a destination option sets a fixed size.
    ///
    /// On RabbitMQ, the default cap is 250, and the prefetch size of an exclusive consumer is fixed
    /// at the cap.
    pub adaptive_prefetch: bool,
    /// Whether to skip messages published on the consumer's own connection (`noLocal`). Ignored for
    /// queues.
    pub no_local: bool,
    /// A filter on the headers and properties of messages (a JMS message selector), or `None` to
    /// receive all messages.
    pub selector: Option<Selector>,
    /// Overrides for the redelivery policy. They take precedence over the options of the connection
    /// URL.
    pub redelivery: Option<RedeliveryOverrides>,
    /// The Kafka consumer group or NATS consumer to use, and the position at which it starts if it
    /// is new.
    ///
    /// By default, the settings of the connection URL apply.
    pub cursor: Cursor,
    /// The options that a listener passes to its provider.
    #[doc(hidden)]
    pub subscription: SubscriptionOptions,
    /// Whether a receive follows at once, so that a pull consumer can already ask for its message.
    #[doc(hidden)]
    pub receives_at_once: bool,
}

impl ConsumerOptions {
    setters! {
        with_prefetch(prefetch: impl Into<Option<u32>>);
        with_adaptive_prefetch(adaptive_prefetch: bool);
        with_no_local(no_local: bool);
        with_selector(selector: impl Into<Option<Selector>>);
        with_redelivery(redelivery: impl Into<Option<RedeliveryOverrides>>);
        with_cursor(cursor: Cursor);
    }
}

impl Session {
    /// Creates a consumer and waits until the broker has filled its prefetch buffer with any
    /// available messages. Cancel safe.
    ///
    /// The prefetch size comes from the destination's `consumer.prefetchSize` option, the
    /// connection URL or the broker's policy, in that order. It defaults to 100 for queues and 1000
    /// for topics.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed. Also fails if `destination` is
    /// a temporary destination that was deleted or belongs to another connection.
    pub async fn create_consumer(&self, destination: &Destination) -> Result<Consumer, JmsError> {
        self.create_consumer_with(destination, &ConsumerOptions::default())
            .await
    }

    /// Creates a consumer with the given prefetch size. If `prefetch` is 0, the consumer pulls each
    /// message on demand.
    ///
    /// # Errors
    /// See [`Session::create_consumer`].
    pub async fn create_consumer_with_prefetch(
        &self,
        destination: &Destination,
        prefetch: u32,
    ) -> Result<Consumer, JmsError> {
        let options = ConsumerOptions {
            prefetch: Some(prefetch),
            ..ConsumerOptions::default()
        };
        self.create_consumer_with(destination, &options).await
    }

    /// Creates a consumer that receives only messages that match a [`Selector`]. A blank selector
    /// matches all messages.
    ///
    /// # Errors
    /// Returns [`JmsError::Selector`] if the selector is invalid. See also
    /// [`Session::create_consumer`].
    pub async fn create_consumer_with_selector(
        &self,
        destination: &Destination,
        selector: &str,
    ) -> Result<Consumer, JmsError> {
        let options = ConsumerOptions {
            selector: Selector::parse_optional(selector)?,
            ..ConsumerOptions::default()
        };
        self.create_consumer_with(destination, &options).await
    }

    /// Creates a consumer with the given options.
    ///
    /// # Errors
    /// See [`Session::create_consumer`].
    pub async fn create_consumer_with(
        &self,
        destination: &Destination,
        options: &ConsumerOptions,
    ) -> Result<Consumer, JmsError> {
        self.open_consumer(
            "create_consumer",
            destination,
            SubscriptionKind::Unnamed,
            options,
        )
        .await
    }

    /// Creates a consumer on the durable subscription `name`, with a default prefetch of 100.
    ///
    /// The subscription is created on first use and is scoped to the client id (`jms.clientID`). It
    /// retains messages while no consumer is attached, until [`Session::unsubscribe`] deletes it.
    /// Subscribing with a different topic, selector or `no_local` value replaces the subscription
    /// and discards its messages (Jakarta Messaging 3.1, section 8.3.3).
    ///
    /// Dropping the future closes the consumer but may leave the subscription in place.
    ///
    /// # Errors
    /// - [`JmsError::IllegalState`] if the session is closed, the connection has no client id, or
    ///   `name` is empty, exceeds 1,024 bytes or contains a control character.
    /// - [`JmsError::Unsupported`] if the provider does not support durable subscriptions.
    /// - [`JmsError::Provider`] if `topic` is a queue or temporary topic, or the subscription is in
    ///   use.
    pub async fn create_durable_consumer(
        &self,
        topic: &Destination,
        name: &str,
    ) -> Result<Consumer, JmsError> {
        self.create_durable_consumer_with(topic, name, &ConsumerOptions::default())
            .await
    }

    /// Creates a consumer on a durable subscription with the given options.
    ///
    /// # Errors
    /// See [`Session::create_durable_consumer`].
    pub async fn create_durable_consumer_with(
        &self,
        topic: &Destination,
        name: &str,
        options: &ConsumerOptions,
    ) -> Result<Consumer, JmsError> {
        const OPERATION: &str = "create_durable_consumer";
        self.inner.check_open(OPERATION)?;
        self.check_supported(Capability::DurableSubscriptions)?;

        let reject = |reason: &str| {
            let destination = topic.to_string();
            let reason = reason.to_owned();
            Err(ProviderError::InvalidDestination {
                destination,
                reason,
            }
            .into())
        };
        if !topic.is_topic() {
            return reject("a durable subscription requires a topic");
        }
        if topic.is_temporary() {
            return reject("a temporary topic cannot have durable subscriptions");
        }
        check_name(OPERATION, name)?;

        self.open_consumer(
            OPERATION,
            topic,
            SubscriptionKind::Durable(name.into()),
            options,
        )
        .await
    }

    /// Deletes the durable subscription `name` and discards its pending messages. The name is
    /// scoped to the connection's client id.
    ///
    /// # Errors
    /// - [`JmsError::IllegalState`] if the session is closed or the connection has no client id.
    /// - [`JmsError::Unsupported`] if the provider does not support durable subscriptions.
    /// - [`ProviderError::UnknownSubscription`] if the subscription does not exist.
    /// - [`ProviderError::SubscriptionInUse`] if a consumer or an open transaction is using the
    ///   subscription.
    pub async fn unsubscribe(&self, name: &str) -> Result<(), JmsError> {
        const OPERATION: &str = "unsubscribe";
        self.inner.check_open(OPERATION)?;
        self.check_supported(Capability::DurableSubscriptions)?;
        check_name(OPERATION, name)?;
        let unsubscribed = self.inner.connection.submit(Command::Unsubscribe {
            name: name.into(),
            is_shared: false,
        });
        unsubscribed
            .await
            .map_err(|error| JmsError::from_provider(OPERATION, error))?;
        Ok(())
    }

    pub(super) async fn open_consumer(
        &self,
        operation: &'static str,
        destination: &Destination,
        kind: SubscriptionKind,
        options: &ConsumerOptions,
    ) -> Result<Consumer, JmsError> {
        let inner = &self.inner;
        inner.check_open(operation)?;
        if self.is_transacted() && inner.handlers.is_current() {
            // The messages that this consumer receives join the handler's transaction.
            self.take_turn_in_call(operation, Access::Use).await?;
        }

        if options.selector.is_some() {
            self.check_supported(Capability::Selectors)?;
        }
        if destination.is_wildcard() {
            self.check_supported(Capability::Wildcards)?;
        }
        if destination.is_composite() {
            self.check_supported(Capability::CompositeDestinations)?;
        }
        if destination.consumer_retroactive() {
            self.check_supported(Capability::RetroactiveConsumers)?;
        }

        let factory = inner.connection.factory();
        if !options.cursor.is_default() {
            factory
                .check_cursor(destination, &kind, &options.cursor)
                .map_err(|reason| JmsError::IllegalState { operation, reason })?;
        }
        if let Some(queue) = options
            .redelivery
            .as_ref()
            .and_then(|it| it.dead_letter_queue.as_deref())
        {
            dead_letter::check_queue(queue)?;
        }

        let is_durable = kind.is_durable();
        let mut configured = options.prefetch.or(destination.consumer_prefetch());
        let limit = factory.configured_prefetch(destination, is_durable);
        let mut cautious = None;
        if options.adaptive_prefetch
            && configured.is_none()
            && let Some(fixed) = factory.profile().fixed_prefetch
        {
            let size = limit.unwrap_or(fixed);
            // This broker can resize the prefetch only by opening a new consumer. An exclusive
            // consumer would then lose its place as the active consumer.
            if size > 0 && factory.profile().limits_returns && !destination.consumer_exclusive() {
                cautious = Some(AdaptivePrefetch::cautious(size));
            } else {
                configured = Some(size);
            }
        }

        let adaptive = if cautious.is_some() {
            cautious
        } else if options.adaptive_prefetch && configured.is_none() && limit != Some(0) {
            let holds_failed_messages = options
                .redelivery
                .iter()
                .chain(factory.redelivery())
                .find_map(|it| it.non_blocking)
                == Some(true)
                && self.check_supported(Capability::BrokerRedelivery).is_err();
            let minimum = if holds_failed_messages {
                MIN_LOCAL_REDELIVERY_PREFETCH
            } else {
                1
            };
            Some(AdaptivePrefetch::new(minimum, limit))
        } else {
            None
        };

        let configured = configured
            .or(adaptive.as_ref().map(AdaptivePrefetch::initial))
            .or(limit);
        let default = if is_durable {
            factory.durable_prefetch()
        } else {
            factory.prefetch(destination)
        };
        let prefetch = configured.unwrap_or(default);

        let policy = AckPolicy {
            mode: inner.mode,
            is_topic: destination.is_topic(),
            is_bounded: has_bounded_extension(factory),
            optimize: factory.optimize_acknowledge(),
        };
        let (id, buffer) = self.new_subscription(policy, prefetch, adaptive);
        let consumer = Consumer::new(self.clone(), id, buffer, prefetch == 0);

        let subscribe = Subscribe {
            subscription: id,
            session: inner.id,
            destination: destination.clone(),
            credit: policy.credit(prefetch),
            selector: options.selector.clone(),
            is_exclusive: destination.consumer_exclusive(),
            priority: destination.consumer_priority(),
            no_local: options.no_local,
            is_default_credit: configured.is_none(),
            kind,
            is_retroactive: destination.consumer_retroactive(),
            redelivery: match (&options.redelivery, factory.redelivery()) {
                (Some(own), Some(base)) => Some(own.or(base)),
                (own, base) => own.as_ref().or(base).cloned(),
            },
            cursor: options.cursor.clone(),
            options: options.subscription,
        };

        let opened = inner
            .connection
            .submit(Command::OpenSubscription(Box::new(subscribe)));
        // Only Corriere's broker is known to ignore the pull of a consumer that it has refused.
        if options.receives_at_once && self.check_supported(Capability::BrokerRedelivery).is_ok() {
            consumer.pull_ahead();
        }
        opened
            .await
            .map_err(|error| JmsError::from_provider(operation, error))?;
        Ok(consumer)
    }

    /// Creates a browser over the messages currently in `queue`.
    ///
    /// If the queue does not exist, the browser yields no messages. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed, or [`JmsError::Unsupported`] if
    /// the provider does not support browsing. Also fails if `queue` is a topic, a deleted
    /// temporary queue or another connection's temporary queue.
    pub async fn create_browser(&self, queue: &Destination) -> Result<QueueBrowser, JmsError> {
        self.create_browser_with_selector(queue, "").await
    }

    /// Creates a browser over the messages that match a [`Selector`]. A blank selector matches all
    /// messages.
    ///
    /// # Errors
    /// Returns [`JmsError::Selector`] if the selector is invalid. See also
    /// [`Session::create_browser`].
    pub async fn create_browser_with_selector(
        &self,
        queue: &Destination,
        selector: &str,
    ) -> Result<QueueBrowser, JmsError> {
        self.inner.check_open("create_browser")?;
        let selector = Selector::parse_optional(selector)?;
        if selector.is_some() {
            self.check_supported(Capability::Selectors)?;
        }
        self.check_supported(Capability::Browse)?;

        let connection = &self.inner.connection;
        let (subscription, buffer) = self.new_subscription(AckPolicy::for_browser(), 0, None);
        let credit = queue.consumer_prefetch().filter(|prefetch| *prefetch > 0);
        let credit = credit.unwrap_or_else(|| connection.factory().browser_prefetch());
        let browser = QueueBrowser::new(self.clone(), subscription, buffer, credit);

        let session = self.inner.id;
        let browse = Command::Browse {
            subscription,
            session,
            destination: queue.clone(),
            selector,
        };
        let opened = connection.submit(browse);
        // If `Browse` fails, `GrantCredit` fails too. It is therefore enough to check the receipt
        // of `Browse`.
        drop(connection.submit(Command::GrantCredit {
            subscription,
            credit,
        }));

        opened.await?;
        Ok(browser)
    }

    /// Creates a [temporary queue](TemporaryDestination) that only this connection can consume
    /// from.
    ///
    /// Dropping the future may leave an unused queue, which is deleted when the connection closes.
    ///
    /// # Errors
    /// Returns [`JmsError::IllegalState`] if the session is closed, or [`JmsError::Unsupported`] if
    /// the provider does not support temporary destinations.
    pub async fn create_temporary_queue(&self) -> Result<TemporaryDestination, JmsError> {
        self.create_temporary("create_temporary_queue", DestinationKind::TemporaryQueue)
            .await
    }

    /// Creates a [temporary topic](TemporaryDestination) that only this connection can consume
    /// from.
    ///
    /// # Errors
    /// See [`Session::create_temporary_queue`].
    pub async fn create_temporary_topic(&self) -> Result<TemporaryDestination, JmsError> {
        self.create_temporary("create_temporary_topic", DestinationKind::TemporaryTopic)
            .await
    }

    async fn create_temporary(
        &self,
        operation: &'static str,
        kind: DestinationKind,
    ) -> Result<TemporaryDestination, JmsError> {
        self.inner.check_open(operation)?;
        self.check_supported(Capability::TemporaryDestinations)?;

        let connection = &self.inner.connection;
        let name = format!("{}:{}", connection.id(), connection.next_number());
        let destination = Destination::temporary(kind, &name)?;
        let created = connection
            .submit(Command::CreateTemporary {
                destination: destination.clone(),
            })
            .await?;

        let destination = match created {
            Confirmation::Created(assigned) => assigned,
            _ => destination,
        };
        Ok(TemporaryDestination::new(self.connection(), destination))
    }

    pub(super) fn check_supported(&self, capability: Capability) -> Result<(), JmsError> {
        if self.connection().capabilities().has(capability) {
            Ok(())
        } else {
            Err(JmsError::Unsupported(capability))
        }
    }

    /// Allocates a subscription id and registers a buffer for its deliveries.
    fn new_subscription(
        &self,
        policy: AckPolicy,
        prefetch: u32,
        adaptive: Option<AdaptivePrefetch>,
    ) -> (SubscriptionId, Arc<Buffer>) {
        let inner = &self.inner;
        let id = SubscriptionId(inner.connection.next_number());
        let buffer = Arc::new(Buffer::new(prefetch));

        let mut tracker = DeliveryTracker::new(
            Arc::clone(&buffer),
            policy,
            inner.connection.clock().instant(),
        );
        tracker.adaptive_prefetch = adaptive;
        tracker.timer = policy
            .interval(prefetch)
            .and_then(|interval| FlushTimer::start(interval, inner, id));

        inner.state.lock().subscriptions.insert(id, tracker);
        inner.connection.sink().add(id, Arc::clone(&buffer));
        (id, buffer)
    }
}

pub(super) fn check_name(operation: &'static str, name: &str) -> Result<(), JmsError> {
    let Some(violation) = validate_name(name) else {
        return Ok(());
    };
    let reason = format!(
        "invalid subscription name `{}`: {violation}",
        sanitize(name)
    );
    Err(JmsError::IllegalState { operation, reason })
}
