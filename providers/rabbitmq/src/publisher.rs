//! Publishes messages in order and waits for their confirms. Any number of messages can await
//! confirms at once.
//!
//! Each exchange and each named queue has a task and a channel of its own, so that a blocked one
//! delays no other.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{DestinationInternals, DestinationRoutingInternals};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason};
use corriere_provider_kit::{Batch, invalid_destination};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{Channel, Confirmation, Connection};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::connector::Connector;
use crate::direct_reply;
use crate::error::{
    ACCESS_REFUSED, PRECONDITION_FAILED, REPLY_SUCCESS, is_missing_exchange, reply,
};
use crate::message::Outgoing;
use crate::names::{DIRECT_REPLY_TO, exchange, routing_key};
use crate::topology::Topology;

const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delays between retries when RabbitMQ rejects the first message published to a queue. Their
/// sum is long enough for a quorum queue to elect a leader.
const RETRY_DELAYS_MILLIS: [u64; 7] = [100, 200, 400, 800, 1_600, 3_200, 6_400];
/// The maximum number of queues that the publisher remembers having published to. Without a limit,
/// `used_queues` would grow with every new reply address.
const MAX_USED_QUEUES: usize = 10_000;
/// The maximum number of routes that have a channel of their own. Further routes share the channel
/// of [`Route::Other`].
const MAX_ROUTES: usize = 64;
/// RabbitMQ 4's default for `max_message_size`, which a client cannot query.
const USUAL_SIZE_LIMIT: usize = 16 << 20;

/// RabbitMQ's response to a published message, or `None` if the timeout elapsed.
type Confirm = Option<lapin::Result<Confirmation>>;
type ResultSender = oneshot::Sender<Result<(), ProviderError>>;

/// The AMQP connection for sends, which the first send opens.
type SharedConnection = Arc<OnceCell<Arc<Connection>>>;

pub(crate) struct Publisher {
    connector: Arc<Connector>,
    connection: SharedConnection,
    tasks: Mutex<HashMap<Route, mpsc::UnboundedSender<Request>>>,
}

/// The destinations whose messages keep their order among each other.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Route {
    Queue(Destination),
    /// All keys of an exchange, because one queue can be bound to several.
    Exchange(String),
    Other,
}

impl Route {
    fn of(destination: &Destination) -> Self {
        if is_named_queue(destination) {
            Self::Queue(destination.clone())
        } else {
            Self::Exchange(exchange(destination).to_owned())
        }
    }
}

/// The messages of a batch that take one route.
struct Request {
    messages: Vec<Outgoing>,
    deadline: Instant,
    is_transaction: bool,
    on_result: ResultSender,
}

impl Publisher {
    pub(crate) fn new(connector: &Arc<Connector>) -> Self {
        Self {
            connector: Arc::clone(connector),
            connection: Arc::default(),
            tasks: Mutex::default(),
        }
    }

    /// Queues a batch, and returns its result, which is the first error among its routes.
    pub(crate) fn publish(&self, batch: Batch<Outgoing>) -> corriere_provider_kit::Confirm {
        let Batch {
            records,
            deadline,
            is_transaction,
            ..
        } = batch;
        let mut tasks = self.tasks.lock();
        let mut parts = Vec::<(Route, Vec<Outgoing>)>::new();
        for message in records {
            let mut route = Route::of(&message.destination);
            if !tasks.contains_key(&route) {
                if tasks.len() >= MAX_ROUTES {
                    route = Route::Other;
                }
                tasks
                    .entry(route.clone())
                    .or_insert_with(|| self.start_task());
            }
            match parts.iter_mut().find(|(other, _)| *other == route) {
                Some((_, messages)) => messages.push(message),
                None => parts.push((route, vec![message])),
            }
        }

        let mut results = Vec::new();
        for (route, messages) in parts {
            let (on_result, result) = oneshot::channel();
            // If the connection has ended, the dropped sender fails the batch.
            let _ = tasks[&route].send(Request {
                messages,
                deadline,
                is_transaction,
                on_result,
            });
            results.push(result.map(|result| result.unwrap_or(Err(ProviderError::ConnectionLost))));
        }
        Box::pin(async move { join_all(results).await.into_iter().collect() })
    }

    fn start_task(&self) -> mpsc::UnboundedSender<Request> {
        let (sender, requests) = mpsc::unbounded_channel();
        let task = Task {
            connector: Arc::clone(&self.connector),
            connection: Arc::clone(&self.connection),
            channel: None,
            in_flight: FuturesOrdered::new(),
            used_queues: HashSet::new(),
            returned: Vec::new(),
            used_exchanges: HashSet::new(),
            request_channels: HashMap::new(),
            failure: None,
            size_limit: USUAL_SIZE_LIMIT,
        };
        self.connector.context.spawn(Box::pin(task.run(requests)));
        sender
    }

    /// Closes the publisher's AMQP connection.
    pub(crate) async fn close(&self) {
        if let Some(connection) = self.connection.get() {
            // An error means that the connection is already closed.
            let _ = connection.close(REPLY_SUCCESS, "OK".into()).await;
        }
    }
}

/// Publishes the messages of one [`Route`].
struct Task {
    connector: Arc<Connector>,
    connection: SharedConnection,
    channel: Option<Arc<Channel>>,
    /// The unconfirmed messages. `lapin` queues a message when its future is first polled, which
    /// happens in order.
    in_flight: FuturesOrdered<BoxFuture<'static, Outcome>>,
    /// The channel for the requests of each queue that gets direct replies.
    request_channels: HashMap<Destination, Arc<Channel>>,
    /// The queues that the task has published to.
    used_queues: HashSet<Destination>,
    /// The exchanges that have accepted a message.
    used_exchanges: HashSet<String>,
    /// The routing key and id of each message that RabbitMQ returned as unroutable, kept until its
    /// confirm is processed. `lapin` reports a return with the next confirm, which can belong to an
    /// earlier message.
    returned: Vec<(ShortString, Option<ShortString>)>,
    /// The first error in the batch whose confirms are being processed.
    failure: Option<ProviderError>,
    /// The size above which RabbitMQ may refuse a body, and close the channel.
    size_limit: usize,
}

/// The outcome of publishing one message.
struct Outcome {
    destination: Destination,
    id: Option<ShortString>,
    bytes: usize,
    /// Whether no other message was in flight.
    was_alone: bool,
    is_transaction: bool,
    confirm: Confirm,
    /// The channel for the result of the batch, if this message is the last of its batch.
    on_result: Option<ResultSender>,
}

impl Task {
    async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Request>) {
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.in_flight.next() => self.complete(outcome),
                request = requests.recv() => match request {
                    Some(request) => self.start(request).await,
                    None => break,
                },
            }
        }
    }

    async fn start(
        &mut self,
        Request {
            messages,
            deadline,
            is_transaction,
            on_result,
        }: Request,
    ) {
        if let Err(error) = self.prepare(&messages, deadline).await {
            return drop(on_result.send(Err(error)));
        }
        let count = messages.len();
        let mut on_result = Some(on_result);
        for (index, message) in messages.into_iter().enumerate() {
            let destination = message.destination.clone();
            let id = message.properties.message_id().clone();
            let on_result = on_result.take_if(|_| index + 1 == count);
            let bytes = message.body.len();
            let may_share = !self.is_first_use(&destination) && bytes <= self.size_limit;
            let shared_channel = if may_share {
                self.current_channel(&message)
            } else {
                None
            };
            let was_alone = shared_channel.is_none();
            let outcome = move |confirm| Outcome {
                destination,
                id,
                bytes,
                was_alone,
                is_transaction,
                confirm,
                on_result,
            };
            if let Some(channel) = shared_channel {
                self.in_flight
                    .push_back(publish(channel, message, deadline).map(outcome).boxed());
            } else {
                self.complete_all().await;
                let confirm = self.publish_first(message, deadline).await;
                self.complete(outcome(confirm));
            }
        }
    }

    fn is_first_use(&mut self, destination: &Destination) -> bool {
        if self.used_queues.len() == MAX_USED_QUEUES {
            self.used_queues.clear();
        }
        let exchange = exchange(destination);
        let is_new_exchange = !self.used_exchanges.contains(exchange)
            && self.used_exchanges.insert(exchange.to_owned());
        let is_new_queue =
            is_named_queue(destination) && self.used_queues.insert(destination.clone());
        is_new_exchange || is_new_queue
    }

    /// Publishes the first message to an exchange, to a queue or on a channel, while no other is in
    /// flight. A missing or forbidden exchange closes the channel, which would fail the others too.
    /// So does an oversized message.
    ///
    /// Retries if RabbitMQ rejects it. While a queue elects a leader, which is likely after a
    /// failover, RabbitMQ 3 rejects a publisher's first message. Later messages need no retry,
    /// because RabbitMQ holds them instead. An exchange gets no retry, which would delay its other
    /// keys, and repeat the message in the queues that have accepted it.
    async fn publish_first(&mut self, message: Outgoing, deadline: Instant) -> Confirm {
        let mut delays = RETRY_DELAYS_MILLIS.map(Duration::from_millis).into_iter();
        loop {
            let confirm = match timeout_at(deadline, self.channel_for(&message))
                .await
                .ok()?
            {
                Ok(channel) => publish(channel, message.clone(), deadline).await,
                Err(error) => Some(Err(error)),
            };
            let is_rejected = matches!(confirm, Some(Ok(Confirmation::Nack(None))))
                && is_named_queue(&message.destination);
            match delays.next() {
                Some(delay) if is_rejected && Instant::now() + 2 * delay <= deadline => {
                    tokio::time::sleep(delay).await;
                }
                _ => return confirm,
            }
            self.channel = None;
        }
    }

    fn current_channel(&self, message: &Outgoing) -> Option<Arc<Channel>> {
        let channel = match &message.direct_reply {
            Some(queue) => self.request_channels.get(queue),
            None => self.channel.as_ref(),
        };
        channel
            .filter(|channel| channel.status().connected())
            .cloned()
    }

    async fn channel_for(&mut self, message: &Outgoing) -> lapin::Result<Arc<Channel>> {
        if let Some(channel) = self.current_channel(message) {
            return Ok(channel);
        }
        let channel =
            open_channel(self.connection.get().expect("the batch has been prepared")).await?;
        if let Some(queue) = &message.direct_reply {
            direct_reply::forward(&self.connector.context, Arc::clone(&channel), queue).await?;
            self.request_channels
                .retain(|_, channel| channel.status().connected());
            self.request_channels
                .insert(queue.clone(), Arc::clone(&channel));
        } else {
            self.channel = Some(Arc::clone(&channel));
        }
        Ok(channel)
    }

    /// Connects if necessary, waits for any RabbitMQ resource alarm to clear, and finds or creates
    /// the queues that `messages` are addressed to.
    async fn prepare(
        &mut self,
        messages: &[Outgoing],
        deadline: Instant,
    ) -> Result<(), ProviderError> {
        let connector = &self.connector;
        for Outgoing {
            destination,
            properties,
            ..
        } in messages
        {
            if destination.is_topic()
                && connector
                    .unbound_exchanges
                    .lock()
                    .contains(exchange(destination))
            {
                let reason = "RabbitMQ has refused a binding that the exchange needs; \
                              correct the connection factory's `exchanges` and `queues`";
                return Err(exhausted(
                    destination,
                    properties.message_id().as_ref(),
                    reason,
                ));
            }
        }

        let used_queues = &self.used_queues;
        let connect = || {
            Box::pin(
                connector
                    .connect("publisher")
                    .map(|opened| opened.map(Arc::new)),
            )
        };
        let connection = self
            .connection
            .get_or_try_init(connect)
            .await
            .map_err(|error| {
                connector.context.fail(&error.to_string());
                ProviderError::ConnectionLost
            })?;
        let prepare = async {
            // During an alarm, published messages would accumulate in memory and arrive after their
            // sends failed.
            while connection.status().blocked() {
                tokio::time::sleep(ALARM_POLL_INTERVAL).await;
            }
            let mut found = HashSet::new();
            for Outgoing {
                destination,
                is_dead_letter,
                ..
            } in messages
            {
                if is_named_queue(destination)
                    && !used_queues.contains(destination)
                    && found.insert(destination)
                {
                    let may_create = if *is_dead_letter {
                        connector.context.check_own_creation(destination)
                    } else {
                        connector.context.check_creation(destination)
                    };
                    Topology::new(Arc::clone(connection))
                        .ensure_queue(connector, destination, may_create)
                        .await?;
                }
            }
            Ok(())
        };
        timeout_at(deadline, prepare).await.unwrap_or_else(|_| {
            let Outgoing { destination, properties, .. } = &messages[0];
            let reason = "RabbitMQ did not accept the message within the send timeout; check its memory and disk alarms";
            Err(exhausted(destination, properties.message_id().as_ref(), reason))
        })
    }

    async fn complete_all(&mut self) {
        while let Some(outcome) = self.in_flight.next().await {
            self.complete(outcome);
        }
    }

    fn complete(&mut self, mut outcome: Outcome) {
        let on_result = outcome.on_result.take();
        if let Err(error) = self.check(outcome) {
            self.failure.get_or_insert(error);
        }
        if let Some(on_result) = on_result {
            let _ = on_result.send(self.failure.take().map_or(Ok(()), Err));
        }
    }

    fn check(&mut self, outcome: Outcome) -> Result<(), ProviderError> {
        if let Some(Err(error)) = &outcome.confirm {
            return self.check_closed_channel(&outcome, error);
        }
        let Outcome {
            destination,
            id,
            is_transaction,
            confirm,
            ..
        } = outcome;
        let Some(Ok(confirm)) = confirm else {
            // In a partition, a channel of RabbitMQ 3 can keep waiting for the queue's former
            // leader.
            self.channel = None;
            let reason = "RabbitMQ did not confirm the message within the send timeout, but may still deliver it";
            return Err(unconfirmed(&destination, id.as_ref(), reason));
        };

        let is_accepted = confirm.is_ack();
        if let Some(returned) = confirm.take_message() {
            self.returned.push((
                returned.routing_key.clone(),
                returned.properties.message_id().clone(),
            ));
        }

        if !is_accepted {
            // A channel that first used a queue during an election keeps rejecting that queue's
            // messages.
            self.channel = None;
            return Err(unconfirmed(
                &destination,
                id.as_ref(),
                "the RabbitMQ queue is full or unavailable",
            ));
        }

        let is_this =
            |(key, other): &(ShortString, _)| *other == id && *key == routing_key(&destination);
        let Some(index) = self.returned.iter().position(is_this) else {
            return Ok(());
        };
        self.returned.swap_remove(index);
        self.check_unroutable(&destination, is_transaction)
    }

    /// Decides whether a send fails after RabbitMQ has found no queue for its message.
    fn check_unroutable(
        &mut self,
        destination: &Destination,
        is_transaction: bool,
    ) -> Result<(), ProviderError> {
        if destination.is_temporary() && (is_transaction || destination.is_topic()) {
            DiscardReason::TemporaryDeleted.record(destination, 1);
        } else if destination.is_reply_address() && !destination.is_temporary() {
            self.connector.context.discard_answer(destination);
        } else if !destination.is_topic() {
            self.used_queues.remove(destination);
            return Err(invalid_destination(
                destination,
                "the queue has been deleted",
            ));
        } else if self.connector.endpoint.is_mandatory {
            return Err(invalid_destination(
                destination,
                "no queue is bound for it, and `mandatory` is `true`",
            ));
        } else if destination.exchange_and_key().is_some() {
            DiscardReason::Unroutable.record(destination, 1);
        } else {
            DiscardReason::NoSubscriber.record(destination, 1);
        }
        Ok(())
    }

    /// Decides whether a send fails after its channel has closed with the message in flight.
    fn check_closed_channel(
        &mut self,
        outcome: &Outcome,
        error: &lapin::Error,
    ) -> Result<(), ProviderError> {
        let destination = &outcome.destination;
        let id = outcome.id.as_ref();
        let exchange = exchange(destination);
        self.used_exchanges.remove(exchange);
        match reply(error) {
            Some((_, text)) if is_missing_exchange(error) => {
                if !text.contains(&format!("exchange '{exchange}'")) {
                    return Err(exhausted(
                        destination,
                        id,
                        &format!("another send has failed: {text}"),
                    ));
                }
                if !destination.is_reply_address() {
                    return Err(invalid_destination(
                        destination,
                        "the exchange does not exist on RabbitMQ",
                    ));
                }
                self.connector.context.discard_answer(destination);
                Ok(())
            }
            Some((_, text))
                if destination.is_reply_address()
                    && text.contains(&format!("internal exchange '{exchange}'")) =>
            {
                self.connector.context.discard_answer(destination);
                Ok(())
            }
            Some((PRECONDITION_FAILED | ACCESS_REFUSED, text)) => {
                let size_limit = size_limit(text);
                self.size_limit = size_limit.unwrap_or(self.size_limit);
                let is_cause = outcome.was_alone
                    || size_limit.is_some_and(|limit| outcome.bytes > limit)
                    || text.contains(&format!("topic '{}' ", routing_key(destination)));
                if is_cause {
                    return Err(self.connector.report(error));
                }
                let reason = format!(
                    "RabbitMQ has closed the channel before it confirmed the message, but may still \
                     deliver it: {text}"
                );
                Err(unconfirmed(destination, id, &reason))
            }
            _ => Err(self.connector.report(error)),
        }
    }
}

/// Returns the limit in `message size 9 is larger than configured max size 8`.
fn size_limit(refusal: &str) -> Option<usize> {
    refusal.rsplit_once("max size ")?.1.parse().ok()
}

/// Returns whether `destination` is a queue that the application has named, rather than a caller's
/// reply address.
fn is_named_queue(destination: &Destination) -> bool {
    !destination.is_topic() && !destination.is_temporary() && !destination.is_reply_address()
}

async fn open_channel(connection: &Connection) -> lapin::Result<Arc<Channel>> {
    let channel = connection.create_channel().await?;
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    Ok(Arc::new(channel))
}

async fn publish(channel: Arc<Channel>, message: Outgoing, deadline: Instant) -> Confirm {
    let Outgoing {
        destination,
        properties,
        body,
        ..
    } = message;
    let exchange = exchange(&destination);

    // RabbitMQ 3 reports direct replies as unroutable although it delivers them.
    let mandatory = !destination.name().starts_with(DIRECT_REPLY_TO);
    let key = routing_key(&destination);
    let options = BasicPublishOptions {
        mandatory,
        immediate: false,
    };
    let confirm = async {
        channel
            .basic_publish(exchange.into(), key, options, &body, properties)
            .await?
            .await
    };
    timeout_at(deadline, confirm).await.ok()
}

/// Returns the error for a message that RabbitMQ has routed, but that a queue has not accepted.
fn unconfirmed(destination: &Destination, id: Option<&ShortString>, reason: &str) -> ProviderError {
    if destination.is_topic() {
        ProviderError::PartialSend {
            message_id: id.map_or("a message", ShortString::as_str).to_owned(),
            destination: destination.to_string(),
            reason: reason.to_owned(),
        }
    } else {
        exhausted(destination, id, reason)
    }
}

fn exhausted(destination: &Destination, id: Option<&ShortString>, reason: &str) -> ProviderError {
    ProviderError::ResourceExhausted {
        message_id: id.map_or("a message", ShortString::as_str).to_owned(),
        destination: destination.to_string(),
        reason: reason.to_owned(),
    }
}
