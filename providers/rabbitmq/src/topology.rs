//! Declares and deletes RabbitMQ queues, exchanges and bindings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::ProviderError;
use corriere_provider_kit::{Subscription, invalid_destination};
use lapin::options::{
    BasicConsumeOptions, BasicGetOptions, ExchangeBindOptions, ExchangeDeclareOptions,
    QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, ExchangeKind, Result};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::connector::{Connector, raise_alarm};
use crate::declarations::{Binding, Declaration};
use crate::endpoint::Endpoint;
use crate::error::{
    ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED, REPLY_SUCCESS, RESOURCE_LOCKED, rejected, reply,
};
use crate::names::{binding_key, exchange, routing_key};
use crate::queue_settings::{Kind, Origin, QueueSettings, TrialDeclaration};

/// The delivery limit of a queue that the provider creates on first use.
const CREATED_DELIVERY_LIMIT: i32 = i32::MAX;
/// The time after which RabbitMQ deletes a shared, non-durable subscription that has no consumers.
const SHARED_SUBSCRIPTION_EXPIRY_MILLIS: i32 = 60_000;
/// How long to wait for another connection in this process to finish declaring the same queue. The
/// wait is limited because a RabbitMQ resource alarm can block that connection.
const DECLARATION_WAIT: Duration = Duration::from_secs(10);
/// The first delay before refused declarations are repeated. It doubles, because RabbitMQ logs
/// every refusal.
const MIN_REDECLARATION_DELAY: Duration = Duration::from_secs(1);
const MAX_REDECLARATION_DELAY: Duration = Duration::from_mins(1);
/// How many times `wait_until_unused` checks a queue's consumer count before it gives up.
const CONSUMER_CHECKS: u32 = 100;
const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The time after a cancellation from which an existing queue is not the one being deleted.
const DELETION_WAIT: Duration = Duration::from_secs(3);
const DELETION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The queue argument that stores a subscription's topic. It is used to detect a change of topic,
/// because AMQP cannot list a queue's bindings. RabbitMQ rejects an attempt to redeclare the queue
/// with a different value.
const TOPIC_ARGUMENT: &str = "x-dead-letter-routing-key";
/// The maximum number of trial declarations, which is more than the number of settings that
/// RabbitMQ compares in a declaration.
const MAX_TRIAL_DECLARATIONS: usize = 20;

type Outcome = std::result::Result<(), ProviderError>;

/// An AMQP connection with a separate channel for declarations, because a failed declaration closes
/// its channel.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) connection: Arc<Connection>,
    channel: Option<Channel>,
}

impl Topology {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self {
            connection,
            channel: None,
        }
    }

    /// Declares what the configuration lists. Every connection does this, because RabbitMQ may have
    /// come back empty.
    ///
    /// A refusal must not stop the work on other queues, so it only degrades health. See
    /// [`check_dead_letter_exchange`] for the listener that a refusal must stop.
    pub(crate) async fn declare_configured(&mut self, connector: &Arc<Connector>) -> Outcome {
        match self.declare_all(connector).await {
            Ok(None) => Ok(()),
            Ok(Some(refusal)) => {
                let description = describe_refusal(&refusal);
                tracing::warn!(url = connector.endpoint.url, "{description}; retrying");
                let alarm = raise_alarm(&connector.endpoint.url, description);
                let topology = Self::new(Arc::clone(&self.connection));
                connector.is_redeclaring.store(true, Ordering::Relaxed);
                connector
                    .context
                    .spawn(topology.declare_until_accepted(Arc::clone(connector), alarm));
                Ok(())
            }
            Err(error) if reply(&error).is_some() => Err(rejected(describe_refusal(&error))),
            Err(error) => Err(connector.report(&error)),
        }
    }

    /// Declares and binds a listener's queue again if the configuration lists it. A queue that
    /// someone has recreated has no bindings, and RabbitMQ reports the deletion only to active
    /// consumers.
    pub(crate) async fn restore_configured(
        &mut self,
        connector: &Arc<Connector>,
        subscription: &Subscription,
    ) -> Outcome {
        let queue = routing_key(&subscription.destination);
        let Some(declared) = configured_queue(&connector.endpoint, &queue) else {
            return Ok(());
        };

        let guard = lock_declaration(&queue).await;
        let result = self
            .declare_queue(connector, declared, &mut BTreeSet::new())
            .await;
        drop(guard);

        if let Err(error) = &result
            && matches!(reply(error), Some((PRECONDITION_FAILED, _)))
            && subscription.options.uses_dead_letter_exchange
        {
            let settings = self.read_settings(&subscription.destination).await;
            let settings = settings.map_err(|error| connector.report(&error))?;
            check_dead_letter_exchange(&connector.endpoint, subscription, settings)?;
        }

        match result {
            Ok(()) => Ok(()),
            Err(error) if !error.is_amqp_soft_error() => Err(connector.report(&error)),
            Err(_) if connector.is_redeclaring.load(Ordering::Relaxed) => Ok(()),
            // The exchange may be gone too. A refusal that remains must degrade health.
            Err(_) => self.declare_configured(connector).await,
        }
    }

    /// Repeats the declarations, and keeps `alarm` up to date. A binding would otherwise stay
    /// missing if another team declares its exchange later.
    async fn declare_until_accepted(mut self, connector: Arc<Connector>, mut alarm: Arc<String>) {
        let endpoint = &connector.endpoint;
        let mut delay = MIN_REDECLARATION_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = MAX_REDECLARATION_DELAY.min(2 * delay);

            // The end of the connection aborts this task.
            let (Ok(Some(error)) | Err(error)) = self.declare_all(&connector).await else {
                connector.is_redeclaring.store(false, Ordering::Relaxed);
                return;
            };
            let description = describe_refusal(&error);
            if description != *alarm {
                alarm = raise_alarm(&endpoint.url, description);
            }
        }
    }

    /// Tries every declaration, and returns the first refusal. Fails if the connection ends.
    async fn declare_all(&mut self, connector: &Connector) -> Result<Option<lapin::Error>> {
        let Endpoint {
            exchanges, queues, ..
        } = &connector.endpoint;
        let mut unbound = BTreeSet::new();
        let mut refusal = None;
        let mut note_refusal = |result: Result<()>| match result {
            Err(error) if error.is_amqp_soft_error() => {
                refusal.get_or_insert(error);
                Ok(())
            }
            result => result,
        };

        for declared in exchanges {
            let kind = declared
                .kind
                .clone()
                .map_or(ExchangeKind::Topic, ExchangeKind::Custom);
            let options = ExchangeDeclareOptions {
                durable: true,
                ..ExchangeDeclareOptions::default()
            };
            let name = declared.name.as_str().into();
            note_refusal(
                self.channel()
                    .await?
                    .exchange_declare(name, kind, options, declared.arguments())
                    .await,
            )?;
        }
        for declared in exchanges {
            for Binding {
                exchange,
                key,
                arguments,
            } in declared.bindings()
            {
                let name = declared.name.as_str().into();
                let options = ExchangeBindOptions::default();
                let bound = self
                    .channel()
                    .await?
                    .exchange_bind(name, exchange.clone(), key, options, arguments)
                    .await;
                if bound.is_err() {
                    unbound.insert(exchange.to_string());
                }
                note_refusal(bound)?;
            }
        }
        for declared in queues {
            let _guard = lock_declaration(&declared.name.as_str().into()).await;
            note_refusal(self.declare_queue(connector, declared, &mut unbound).await)?;
        }

        *connector.unbound_exchanges.lock() = with_sources(unbound, exchanges);
        Ok(refusal)
    }

    /// Declares a configured queue. Adds no argument but the type, so that another client's
    /// declaration of the same queue agrees. Adds the exchange of each refused binding to
    /// `unbound`.
    async fn declare_queue(
        &mut self,
        connector: &Connector,
        declared: &Declaration,
        unbound: &mut BTreeSet<String>,
    ) -> Result<()> {
        let queue = ShortString::from(declared.name.as_str());
        let mut arguments = declared.arguments();
        if !arguments.contains_key("x-queue-type") {
            let kind = declared.kind.as_deref().unwrap_or("quorum");
            arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        }
        let channel = self.channel().await?;
        let mut result = Ok(());
        if must_exist(connector, declared) {
            result = inspect(channel, &queue).await.map(drop);
        }
        if result.is_ok() {
            let options = QueueDeclareOptions::durable();
            let declared = channel.queue_declare(queue.clone(), options, arguments);
            result = declared.await.map(drop);
        }

        // A queue that was recreated with other arguments needs its bindings too.
        for Binding {
            exchange,
            key,
            arguments,
        } in declared.bindings()
        {
            let options = QueueBindOptions::default();
            let bound = self
                .channel()
                .await?
                .queue_bind(queue.clone(), exchange.clone(), key, options, arguments)
                .await;
            if bound.is_err() {
                unbound.insert(exchange.to_string());
            }
            result = result.and(bound);
        }
        result
    }

    /// Creates the queue if it is missing, and the configuration lists it or `may_create` agrees.
    /// An existing queue is only looked up.
    pub(crate) async fn ensure_queue(
        &mut self,
        connector: &Connector,
        destination: &Destination,
        may_create: Outcome,
    ) -> Outcome {
        let queue = routing_key(destination);
        let _guard = lock_declaration(&queue).await;
        if !self
            .exists(&queue)
            .await
            .map_err(|error| connector.report(&error))?
        {
            let created = match configured_queue(&connector.endpoint, &queue) {
                Some(declared) if must_exist(connector, declared) => {
                    let reason = "it does not exist on RabbitMQ, and `use_dead_letter_exchange` would \
                                  destroy failed messages in the configured queue; add \
                                  `x-dead-letter-exchange` to its `arguments`, or create it yourself if a \
                                  policy gives it an exchange";
                    return Err(invalid_destination(destination, reason));
                }
                Some(declared) => {
                    self.declare_queue(connector, declared, &mut BTreeSet::new())
                        .await
                }
                None => {
                    may_create?;
                    self.declare_quorum(&queue, consumer_arguments(destination))
                        .await
                }
            };
            // The queue's owner may have declared it meanwhile.
            if let Err(error) = created
                && !matches!(self.exists(&queue).await, Ok(true))
            {
                return Err(connector.report(&error));
            }
        }
        connector.context.note_existing(destination);
        Ok(())
    }

    /// Waits until `queue` is gone, if RabbitMQ has just cancelled one of its consumers. It does
    /// that before it deletes a queue, and a trial declaration meanwhile would bring the queue
    /// back.
    pub(crate) async fn wait_for_deletion(
        &mut self,
        connector: &Connector,
        queue: &ShortString,
    ) -> Result<()> {
        let creation = &connector.context.options().creation;
        let Some(cancelled_at) = creation.last_event(queue.as_str()) else {
            return Ok(());
        };
        while cancelled_at
            .elapsed()
            .is_ok_and(|time| time < DELETION_WAIT)
            && self.exists(queue).await?
        {
            tokio::time::sleep(DELETION_CHECK_INTERVAL).await;
        }
        creation.forget_event(queue.as_str());
        Ok(())
    }

    /// Returns `false` if `queue` is known to be missing.
    pub(crate) async fn exists(&mut self, queue: &ShortString) -> Result<bool> {
        match self.find(queue).await {
            // The queue is exclusive to another client, or the user may only send to it.
            Err(error) if matches!(reply(&error), Some((RESOURCE_LOCKED | ACCESS_REFUSED, _))) => {
                Ok(true)
            }
            found => Ok(found?.is_some()),
        }
    }

    /// Finds out how an existing queue was declared. RabbitMQ logs each difference from the
    /// provider's own queues.
    pub(crate) async fn read_settings(
        &mut self,
        destination: &Destination,
    ) -> Result<QueueSettings> {
        let queue = routing_key(destination);
        let mut trial = TrialDeclaration::new(quorum_arguments(consumer_arguments(destination)));
        for _ in 0..MAX_TRIAL_DECLARATIONS {
            let channel = self.channel().await?;
            let Err(error) = channel
                .queue_declare(queue.clone(), trial.options, trial.arguments.clone())
                .await
            else {
                return Ok(trial.confirm());
            };
            let Some((RESOURCE_LOCKED | PRECONDITION_FAILED | ACCESS_REFUSED, text)) =
                reply(&error)
            else {
                return Err(error);
            };
            if !trial.correct(text) {
                break;
            }
        }

        Ok(QueueSettings::unread(
            Origin::Foreign,
            self.read_kind(queue).await?,
        ))
    }

    /// Finds out the kind of a queue. This needs only the read permission: a queue names its type
    /// when it refuses an argument for streams. A stream refuses the consumer too, because it has
    /// no prefetch count. A text that RabbitMQ has truncated leaves the most restrictive kind.
    pub(crate) async fn read_kind(&mut self, queue: ShortString) -> Result<Kind> {
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-stream-offset".into(),
            AMQPValue::LongString("next".into()),
        );
        let channel = self.channel().await?;
        match channel
            .basic_consume(queue, "".into(), BasicConsumeOptions::default(), arguments)
            .await
        {
            Ok(_consumer) => channel.close(REPLY_SUCCESS, "OK".into()).await?,
            Err(error) => match reply(&error) {
                Some((_, text)) if text.ends_with("rabbit_quorum_queue") => {
                    return Ok(Kind::Quorum);
                }
                Some((_, text)) if text.contains("prefetch count is not set") => {
                    return Ok(Kind::Stream);
                }
                Some(_) => {}
                None => return Err(error),
            },
        }
        Ok(Kind::Classic {
            may_auto_delete: true,
        })
    }

    /// Returns whether a queue whose settings cannot be read is a quorum queue with a single active
    /// consumer.
    pub(crate) async fn has_single_active_consumer(
        &mut self,
        url: &str,
        queue: &Destination,
    ) -> Result<bool> {
        /// The queues that have answered with a message. Asking again would use up its delivery
        /// limit.
        static ORDINARY: Mutex<BTreeSet<(String, Destination)>> = Mutex::new(BTreeSet::new());
        let key = (url.to_owned(), queue.clone());
        if ORDINARY.lock().contains(&key) {
            return Ok(false);
        }

        // Only a quorum queue with a single active consumer refuses this request.
        let channel = self.channel().await?;
        match channel
            .basic_get(routing_key(queue), BasicGetOptions::default())
            .await
        {
            Err(error) if matches!(reply(&error), Some((RESOURCE_LOCKED, _))) => Ok(true),
            Err(error) => Err(error),
            Ok(None) => Ok(false),
            Ok(Some(_)) => {
                ORDINARY.lock().insert(key);
                channel
                    .close(REPLY_SUCCESS, "OK".into())
                    .await
                    .map(|()| false)
            }
        }
    }

    /// Creates a queue that RabbitMQ deletes when this connection ends.
    pub(crate) async fn declare_exclusive(&mut self, queue: &ShortString) -> Result<()> {
        let options = QueueDeclareOptions {
            exclusive: true,
            ..QueueDeclareOptions::default()
        };
        self.channel()
            .await?
            .queue_declare(queue.clone(), options, FieldTable::default())
            .await
            .map(drop)
    }

    /// Creates the queue of a named subscription. Returns RabbitMQ's refusal if the queue already
    /// exists but was created for a different topic.
    pub(crate) async fn declare_subscription(
        &mut self,
        queue: &ShortString,
        topic: &str,
        is_durable: bool,
        prefix: &str,
    ) -> Result<Option<String>> {
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-dead-letter-exchange".into(),
            AMQPValue::LongString(format!("{prefix}.expired").into()),
        );
        arguments.insert(TOPIC_ARGUMENT.into(), AMQPValue::LongString(topic.into()));
        if !is_durable {
            arguments.insert(
                "x-expires".into(),
                AMQPValue::LongInt(SHARED_SUBSCRIPTION_EXPIRY_MILLIS),
            );
        }

        let _guard = lock_declaration(queue).await;
        let Err(error) = self.declare_quorum(queue, arguments).await else {
            return Ok(None);
        };
        match reply(&error) {
            Some((PRECONDITION_FAILED, text)) if text.contains(TOPIC_ARGUMENT) => {
                Ok(Some(text.to_owned()))
            }
            _ => Err(error),
        }
    }

    pub(crate) async fn bind(&mut self, queue: &ShortString, topic: &Destination) -> Result<()> {
        let options = QueueBindOptions::default();
        let arguments = FieldTable::default();
        self.channel()
            .await?
            .queue_bind(
                queue.clone(),
                exchange(topic).into(),
                binding_key(topic),
                options,
                arguments,
            )
            .await
    }

    pub(crate) async fn unbind(&mut self, queue: &ShortString, topic: &Destination) -> Result<()> {
        let arguments = FieldTable::default();
        self.channel()
            .await?
            .queue_unbind(
                queue.clone(),
                exchange(topic).into(),
                binding_key(topic),
                arguments,
            )
            .await
    }

    /// Returns the number of consumers of `queue`, or `None` if the queue does not exist.
    pub(crate) async fn consumer_count(&mut self, queue: &ShortString) -> Result<Option<u32>> {
        Ok(self.find(queue).await?.map(|queue| queue.consumer_count()))
    }

    /// Returns the number of messages in `queue` that no consumer holds. A missing queue has none.
    pub(crate) async fn message_count(&mut self, queue: &ShortString) -> Result<u32> {
        Ok(self
            .find(queue)
            .await?
            .map_or(0, |queue| queue.message_count()))
    }

    async fn find(&mut self, queue: &ShortString) -> Result<Option<lapin::Queue>> {
        match inspect(self.channel().await?, queue).await {
            Err(error) if matches!(reply(&error), Some((NOT_FOUND, _))) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns whether `queue` has no consumers. The count is checked several times, because
    /// RabbitMQ still counts a cancelled consumer until its last ack has been replicated.
    pub(crate) async fn wait_until_unused(&mut self, queue: &ShortString) -> Result<bool> {
        for _ in 0..CONSUMER_CHECKS {
            if self.consumer_count(queue).await?.unwrap_or(0) == 0 {
                return Ok(true);
            }
            tokio::time::sleep(CONSUMER_CHECK_INTERVAL).await;
        }
        Ok(false)
    }

    /// Deletes `queue`, and returns the number of messages that it held.
    pub(crate) async fn delete(&mut self, queue: &ShortString) -> Result<u32> {
        self.channel()
            .await?
            .queue_delete(queue.clone(), QueueDeleteOptions::default())
            .await
    }

    pub(crate) async fn close(&self) {
        // An error means that the connection is already closed.
        let _ = self.connection.close(REPLY_SUCCESS, "OK".into()).await;
    }

    async fn declare_quorum(&mut self, queue: &ShortString, arguments: FieldTable) -> Result<()> {
        let options = QueueDeclareOptions::durable();
        let arguments = quorum_arguments(arguments);
        self.channel()
            .await?
            .queue_declare(queue.clone(), options, arguments)
            .await
            .map(drop)
    }

    async fn channel(&mut self) -> Result<&Channel> {
        let channel = match self
            .channel
            .take()
            .filter(|channel| channel.status().connected())
        {
            Some(channel) => channel,
            None => self.connection.create_channel().await?,
        };
        Ok(self.channel.insert(channel))
    }
}

fn configured_queue<'a>(endpoint: &'a Endpoint, queue: &ShortString) -> Option<&'a Declaration> {
    endpoint.queues.iter().find(|it| it.name == queue.as_str())
}

/// Returns whether a configured queue must not be created, because it would destroy the messages
/// that its listener rejects. Only its owner knows whether a policy prevents that.
fn must_exist(connector: &Connector, declared: &Declaration) -> bool {
    let creation = &connector.context.options().creation;
    creation.requires_dead_letter_exchange(&declared.name)
        && !declared.arguments().contains_key("x-dead-letter-exchange")
}

/// Refuses a listener that relies on a configured dead-letter exchange which its queue lacks.
///
/// If the configuration names no such exchange, a policy may supply it. A client cannot see that,
/// so the listener only gets a warning.
pub(crate) fn check_dead_letter_exchange(
    endpoint: &Endpoint,
    subscription: &Subscription,
    settings: QueueSettings,
) -> Outcome {
    static WARNED: Mutex<BTreeSet<(String, Destination)>> = Mutex::new(BTreeSet::new());

    let queue = &subscription.destination;
    if !subscription.options.uses_dead_letter_exchange
        || settings.has_dead_letter_exchange == Some(true)
    {
        return Ok(());
    }

    if settings.has_dead_letter_exchange == Some(false)
        && let Some(declared) = configured_queue(endpoint, &routing_key(queue))
        && declared.arguments().contains_key("x-dead-letter-exchange")
    {
        let mut reason = "it exists on RabbitMQ without the configured `x-dead-letter-exchange`, \
                          so `use_dead_letter_exchange` would destroy failed messages; set \
                          `dead-letter-exchange` in a RabbitMQ policy on the queue's virtual \
                          host, and then remove the argument from the connection factory's `queues`"
            .to_owned();
        // RabbitMQ would still refuse a declaration that lacks this argument.
        if settings.delivery_limit == Some(CREATED_DELIVERY_LIMIT.unsigned_abs()) {
            reason +=
                &format!("; list `x-delivery-limit = {CREATED_DELIVERY_LIMIT}` there instead");
        }
        return Err(invalid_destination(queue, &reason));
    }

    if WARNED.lock().insert((endpoint.url.clone(), queue.clone())) {
        tracing::warn!(
            %queue,
            "`use_dead_letter_exchange` destroys failed messages unless the queue has a \
             dead-letter exchange; Corriere has not found `x-dead-letter-exchange`, and cannot \
             see policies; nothing is needed if a policy sets `dead-letter-exchange` for the queue"
        );
    }
    Ok(())
}

/// Returns `exchanges`, and all exchanges that feed them through the bindings of `declared`.
fn with_sources(mut exchanges: BTreeSet<String>, declared: &[Declaration]) -> BTreeSet<String> {
    // No chain of bindings is longer than the list of declarations.
    for _ in declared {
        for target in declared {
            if exchanges.contains(target.name.as_str()) {
                exchanges.extend(
                    target
                        .bindings()
                        .iter()
                        .map(|binding| binding.exchange.to_string()),
                );
            }
        }
    }
    exchanges
}

fn describe_refusal(error: &lapin::Error) -> String {
    let reason = reply(error).map_or_else(|| error.to_string(), |(_, text)| text.to_owned());
    format!("cannot declare the connection factory's `exchanges` and `queues`: {reason}")
}

/// Returns the arguments that the options of `queue` ask for.
fn consumer_arguments(queue: &Destination) -> FieldTable {
    let mut arguments = FieldTable::default();
    if queue.consumer_exclusive() {
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    }
    arguments
}

/// Adds the arguments of every durable queue that the provider creates on first use.
fn quorum_arguments(mut arguments: FieldTable) -> FieldTable {
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    // Without a limit, RabbitMQ 3 requeues a message at the back of the queue, and RabbitMQ 4
    // discards the message after 20 deliveries.
    arguments.insert(
        "x-delivery-limit".into(),
        AMQPValue::LongInt(CREATED_DELIVERY_LIMIT),
    );
    arguments
}

/// Acquires a process-wide lock for declaring `queue`. Returns `None` if waiting for the lock times
/// out.
///
/// Concurrent declarations are unsafe. While RabbitMQ is still creating a quorum queue, it confirms
/// a second declaration immediately, but closes the second connection if that connection then uses
/// the queue.
async fn lock_declaration(queue: &ShortString) -> Option<OwnedMutexGuard<()>> {
    static LOCKS: Mutex<BTreeMap<ShortString, Arc<AsyncMutex<()>>>> = Mutex::new(BTreeMap::new());
    let lock = {
        let mut locks = LOCKS.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(queue.clone()).or_default())
    };
    tokio::time::timeout(DECLARATION_WAIT, lock.lock_owned())
        .await
        .ok()
}

/// Returns the message and consumer counts of `queue`. RabbitMQ closes `channel` if the queue does
/// not exist.
pub(crate) async fn inspect(channel: &Channel, queue: &ShortString) -> Result<lapin::Queue> {
    let options = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    channel
        .queue_declare(queue.clone(), options, FieldTable::default())
        .await
}
