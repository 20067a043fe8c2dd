//! Declares and deletes RabbitMQ queues.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use lapin::options::{QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Result};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::error::{ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED, REPLY_SUCCESS, RESOURCE_LOCKED, reply};
use crate::names::{TOPIC_EXCHANGE, binding_key, routing_key};

/// The time after which RabbitMQ deletes a shared, non-durable subscription that has no consumers.
const SHARED_SUBSCRIPTION_EXPIRY_MILLIS: i32 = 60_000;
/// The maximum size of the `declared` cache. Without a limit, every new reply address would grow it.
const MAX_DECLARED_QUEUES: usize = 10_000;
/// How long to wait for another connection in this process to finish declaring the same queue. The wait is
/// limited because a RabbitMQ resource alarm can block that connection.
const DECLARATION_WAIT: Duration = Duration::from_secs(10);
/// How many times `delete_if_unused` checks a queue's consumer count before it gives up.
const CONSUMER_CHECKS: u32 = 100;
const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The queue argument that stores a subscription's topic. It is used to detect a change of topic, because
/// AMQP cannot list a queue's bindings. RabbitMQ rejects an attempt to redeclare the queue with a different
/// value.
const TOPIC_ARGUMENT: &str = "x-dead-letter-routing-key";

/// Whose arguments a queue has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Provider,
    /// The queue has other arguments, or the user may not declare it. It can have any delivery limit.
    Foreign,
}

/// An AMQP connection with a separate channel for declarations, because a failed declaration closes its channel.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) connection: Arc<Connection>,
    channel: Option<Channel>,
    declared: HashMap<ShortString, Origin>,
}

impl Topology {
    pub(crate) fn new(connection: Connection) -> Self {
        Self { connection: Arc::new(connection), channel: None, declared: HashMap::new() }
    }

    /// Creates a quorum queue unless the queue exists. An existing queue keeps its type and arguments.
    pub(crate) async fn ensure_queue(&mut self, destination: &Destination) -> Result<Origin> {
        let queue = &routing_key(destination);
        if let Some(origin) = self.declared.get(queue) {
            return Ok(*origin);
        }
        let mut arguments = FieldTable::default();
        if destination.consumer_exclusive() {
            arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        }
        let origin = match self.declare_quorum(queue, arguments).await {
            Ok(()) => Origin::Provider,
            Err(error) => match reply(&error) {
                // The queue is the exclusive reply queue of a third-party client.
                Some((RESOURCE_LOCKED, _)) => Origin::Foreign,
                Some((PRECONDITION_FAILED | ACCESS_REFUSED, _))
                    if self.consumer_count(queue).await?.is_some() =>
                {
                    Origin::Foreign
                }
                _ => return Err(error),
            },
        };
        if self.declared.len() == MAX_DECLARED_QUEUES {
            self.declared.clear();
        }
        self.declared.insert(queue.clone(), origin);
        Ok(origin)
    }

    /// Forgets that `queue` has been declared, so that the next call to [`Self::ensure_queue`] declares it
    /// again.
    pub(crate) fn forget(&mut self, queue: &ShortString) {
        self.declared.remove(queue);
    }

    /// Creates a queue that RabbitMQ deletes when this connection ends.
    pub(crate) async fn declare_exclusive(&mut self, queue: &ShortString) -> Result<()> {
        let options = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
        self.channel().await?.queue_declare(queue.clone(), options, FieldTable::default()).await.map(drop)
    }

    /// Creates the queue of a named subscription. Returns `false` if the queue already exists but was created
    /// for a different topic.
    pub(crate) async fn declare_subscription(
        &mut self,
        queue: &ShortString,
        topic: &Destination,
        is_durable: bool,
    ) -> Result<bool> {
        let mut arguments = FieldTable::default();
        arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("corriere.expired".into()));
        arguments.insert(TOPIC_ARGUMENT.into(), AMQPValue::LongString(topic.name().into()));
        if !is_durable {
            arguments.insert("x-expires".into(), AMQPValue::LongInt(SHARED_SUBSCRIPTION_EXPIRY_MILLIS));
        }
        match self.declare_quorum(queue, arguments).await {
            Err(error) if matches!(reply(&error), Some((PRECONDITION_FAILED, text)) if text.contains(TOPIC_ARGUMENT)) => {
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    pub(crate) async fn bind(&mut self, queue: &ShortString, topic: &Destination) -> Result<()> {
        let (options, arguments) = (QueueBindOptions::default(), FieldTable::default());
        self.channel()
            .await?
            .queue_bind(queue.clone(), TOPIC_EXCHANGE.into(), binding_key(topic), options, arguments)
            .await
    }

    /// Returns the number of consumers of `queue`, or `None` if the queue does not exist.
    pub(crate) async fn consumer_count(&mut self, queue: &ShortString) -> Result<Option<u32>> {
        Ok(self.find(queue).await?.map(|queue| queue.consumer_count()))
    }

    /// Returns the number of messages in `queue` that no consumer holds. A missing queue has none.
    pub(crate) async fn message_count(&mut self, queue: &ShortString) -> Result<u32> {
        Ok(self.find(queue).await?.map_or(0, |queue| queue.message_count()))
    }

    async fn find(&mut self, queue: &ShortString) -> Result<Option<lapin::Queue>> {
        match inspect(self.channel().await?, queue).await {
            Err(error) if matches!(reply(&error), Some((NOT_FOUND, _))) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Deletes `queue` and returns the number of messages that it held, or `None` if it has consumers. The
    /// consumer count is checked several times, because RabbitMQ still counts a cancelled consumer until its
    /// last ack has been replicated.
    pub(crate) async fn delete_if_unused(&mut self, queue: &ShortString) -> Result<Option<u32>> {
        for _ in 0..CONSUMER_CHECKS {
            if self.consumer_count(queue).await?.unwrap_or(0) == 0 {
                return self.delete(queue).await.map(Some);
            }
            tokio::time::sleep(CONSUMER_CHECK_INTERVAL).await;
        }
        Ok(None)
    }

    /// Deletes `queue`, and returns the number of messages that it held.
    pub(crate) async fn delete(&mut self, queue: &ShortString) -> Result<u32> {
        self.channel().await?.queue_delete(queue.clone(), QueueDeleteOptions::default()).await
    }

    pub(crate) async fn close(&self) {
        // An error means that the connection is already closed.
        let _ = self.connection.close(REPLY_SUCCESS, "OK".into()).await;
    }

    async fn declare_quorum(&mut self, queue: &ShortString, mut arguments: FieldTable) -> Result<()> {
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        // Without a limit, RabbitMQ 3 requeues a message at the back of the queue, and RabbitMQ 4 discards the
        // message after 20 deliveries.
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(i32::MAX));
        let _guard = lock_declaration(queue).await;
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        self.channel().await?.queue_declare(queue.clone(), options, arguments).await.map(drop)
    }

    async fn channel(&mut self) -> Result<&Channel> {
        let channel = match self.channel.take().filter(|channel| channel.status().connected()) {
            Some(channel) => channel,
            None => self.connection.create_channel().await?,
        };
        Ok(self.channel.insert(channel))
    }
}

/// Acquires a process-wide lock for declaring `queue`. Returns `None` if waiting for the lock times out.
///
/// Concurrent declarations are unsafe. While RabbitMQ is still creating a quorum queue, it confirms a second
/// declaration immediately, but closes the second connection if that connection then uses the queue.
async fn lock_declaration(queue: &ShortString) -> Option<OwnedMutexGuard<()>> {
    static LOCKS: Mutex<BTreeMap<ShortString, Arc<AsyncMutex<()>>>> = Mutex::new(BTreeMap::new());
    let lock = {
        let mut locks = LOCKS.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(queue.clone()).or_default())
    };
    tokio::time::timeout(DECLARATION_WAIT, lock.lock_owned()).await.ok()
}

/// Returns the message and consumer counts of `queue`. RabbitMQ closes `channel` if the queue does not exist.
pub(crate) async fn inspect(channel: &Channel, queue: &ShortString) -> Result<lapin::Queue> {
    let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
    channel.queue_declare(queue.clone(), options, FieldTable::default()).await
}
