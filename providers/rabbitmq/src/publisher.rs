//! Publishes messages in order and waits for their confirms. Any number of messages can await confirms at once.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use corriere_provider_kit::{Batch, invalid_destination};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{Channel, Confirmation};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::connector::Connector;
use crate::message::Outgoing;
use crate::names::{TOPIC_EXCHANGE, routing_key};
use crate::topology::Topology;

const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delays between retries when RabbitMQ rejects the first message published to a queue. Their sum is long
/// enough for a quorum queue to elect a leader.
const RETRY_DELAYS_MILLIS: [u64; 7] = [100, 200, 400, 800, 1_600, 3_200, 6_400];
/// The maximum number of queues that the publisher remembers having published to. Without a limit,
/// `used_queues` would grow with every new reply address.
const MAX_USED_QUEUES: usize = 10_000;
/// The prefix of direct reply-to addresses. RabbitMQ 3 reports these replies as unroutable although it delivers them.
const DIRECT_REPLY_PREFIX: &str = "amq.rabbitmq.reply-to";

/// RabbitMQ's response to a published message, or `None` if the timeout elapsed.
type Confirm = Option<lapin::Result<Confirmation>>;
type ResultSender = oneshot::Sender<Result<(), ProviderError>>;

/// A handle to the publishing task.
pub(crate) struct Publisher(mpsc::UnboundedSender<Request>);

enum Request {
    Publish(Batch<Outgoing>, ResultSender),
    Close,
}

impl Publisher {
    /// Spawns the publisher's background task. The task connects to RabbitMQ when it receives the first
    /// batch.
    pub(crate) fn start(connector: &Arc<Connector>) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        let task = Task {
            connector: Arc::clone(connector),
            topology: None,
            channel: None,
            in_flight: FuturesOrdered::new(),
            used_queues: HashSet::new(),
            returned: HashSet::new(),
            failure: None,
        };
        connector.context.spawn(Box::pin(task.run(requests)));
        Self(sender)
    }

    /// Queues a batch, and returns its result. The channel closes if the connection ends first.
    pub(crate) fn publish(&self, batch: Batch<Outgoing>) -> oneshot::Receiver<Result<(), ProviderError>> {
        let (sender, result) = oneshot::channel();
        let _ = self.0.send(Request::Publish(batch, sender));
        result
    }

    /// Closes the publisher's AMQP connection.
    pub(crate) async fn close(&self) {
        let _ = self.0.send(Request::Close);
        self.0.closed().await;
    }
}

struct Task {
    connector: Arc<Connector>,
    topology: Option<Topology>,
    channel: Option<Arc<Channel>>,
    /// The unconfirmed messages. `lapin` queues a message when its future is first polled, which happens in order.
    in_flight: FuturesOrdered<BoxFuture<'static, Outcome>>,
    /// The queues that the task has published to.
    used_queues: HashSet<Destination>,
    /// The queue and id of each message that RabbitMQ returned as unroutable, kept until its confirm is
    /// processed. `lapin` reports a return with the next confirm, which can belong to an earlier message.
    returned: HashSet<(ShortString, Option<ShortString>)>,
    /// The first error in the batch whose confirms are being processed.
    failure: Option<ProviderError>,
}

/// The outcome of publishing one message.
struct Outcome {
    destination: Destination,
    id: Option<ShortString>,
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
                    Some(Request::Publish(batch, on_result)) => self.start(batch, on_result).await,
                    Some(Request::Close) | None => break,
                },
            }
        }
        if let Some(topology) = &self.topology {
            topology.close().await;
        }
    }

    async fn start(&mut self, batch: Batch<Outgoing>, on_result: ResultSender) {
        let Batch { records: messages, deadline, is_transaction, .. } = batch;
        if self.channel.is_none() {
            // Messages on a new channel could overtake the messages on the previous channel.
            self.complete_all().await;
        }
        let mut channel = match self.prepare(&messages, deadline).await {
            Ok(channel) => channel,
            Err(error) => return drop(on_result.send(Err(error))),
        };
        let (count, mut on_result) = (messages.len(), Some(on_result));
        for (index, message) in messages.into_iter().enumerate() {
            let (destination, id) = (message.destination.clone(), message.properties.message_id().clone());
            let on_result = on_result.take_if(|_| index + 1 == count);
            let outcome = move |confirm| Outcome { destination, id, is_transaction, confirm, on_result };
            if self.is_first_use(&message.destination) {
                self.complete_all().await;
                let confirm = self.publish_first(&mut channel, message, deadline).await;
                self.complete(outcome(confirm));
            } else {
                self.in_flight
                    .push_back(publish(Arc::clone(&channel), message, deadline).map(outcome).boxed());
            }
        }
    }

    fn is_first_use(&mut self, destination: &Destination) -> bool {
        if self.used_queues.len() == MAX_USED_QUEUES {
            self.used_queues.clear();
        }
        !destination.is_topic() && !destination.is_temporary() && self.used_queues.insert(destination.clone())
    }

    /// Publishes the first message that this task sends to a given queue, and retries if RabbitMQ rejects it.
    /// While a queue elects a leader, which is likely after a failover, RabbitMQ 3 rejects a publisher's
    /// first message. Later messages need no retry, because RabbitMQ holds them instead.
    async fn publish_first(
        &mut self,
        channel: &mut Arc<Channel>,
        message: Outgoing,
        deadline: Instant,
    ) -> Confirm {
        let mut confirm = publish(Arc::clone(channel), message.clone(), deadline).await;
        for delay in RETRY_DELAYS_MILLIS.map(Duration::from_millis) {
            if !matches!(confirm, Some(Ok(Confirmation::Nack(None)))) || Instant::now() + 2 * delay > deadline
            {
                break;
            }
            tokio::time::sleep(delay).await;
            self.channel = None;
            let Ok(replacement) = self.prepare(std::slice::from_ref(&message), deadline).await else { break };
            *channel = replacement;
            confirm = publish(Arc::clone(channel), message.clone(), deadline).await;
        }
        confirm
    }

    /// Connects if necessary, waits for any RabbitMQ resource alarm to clear, and declares the queues that
    /// `messages` are addressed to.
    async fn prepare(
        &mut self,
        messages: &[Outgoing],
        deadline: Instant,
    ) -> Result<Arc<Channel>, ProviderError> {
        let connector = &self.connector;
        let topology = match &mut self.topology {
            Some(topology) => topology,
            none => match connector.connect("publisher").await {
                Ok(connection) => none.insert(Topology::new(connection)),
                Err(error) => {
                    connector.context.fail(&error.to_string());
                    return Err(ProviderError::ConnectionLost);
                }
            },
        };
        let prepare = async {
            // During an alarm, published messages would accumulate in memory and arrive after their sends failed.
            while topology.connection.status().blocked() {
                tokio::time::sleep(ALARM_POLL_INTERVAL).await;
            }
            for Outgoing { destination, .. } in messages {
                if !destination.is_topic() && !destination.is_temporary() {
                    topology.ensure_queue(destination).await?;
                }
            }
            if let Some(channel) = self.channel.as_ref().filter(|channel| channel.status().connected()) {
                return Ok(Arc::clone(channel));
            }
            let channel = topology.connection.create_channel().await?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(Arc::clone(self.channel.insert(Arc::new(channel))))
        };
        let Ok(result) = timeout_at(deadline, prepare).await else {
            let Outgoing { destination, properties, .. } = &messages[0];
            let reason = "RabbitMQ did not accept the message within the send timeout; check its memory and disk alarms";
            return Err(exhausted(destination, properties.message_id().as_ref(), reason));
        };
        result.map_err(|error: lapin::Error| connector.report(&error))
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

    fn check(
        &mut self,
        Outcome { destination, id, is_transaction, confirm, .. }: Outcome,
    ) -> Result<(), ProviderError> {
        let Some(confirm) = confirm else {
            // In a partition, a channel of RabbitMQ 3 can keep waiting for the queue's former leader.
            self.channel = None;
            let reason =
                "RabbitMQ did not confirm the message within the send timeout, but may still deliver it";
            return Err(exhausted(&destination, id.as_ref(), reason));
        };
        let confirm = confirm.map_err(|error| self.connector.report(&error))?;
        let is_accepted = confirm.is_ack();
        if let Some(returned) = confirm.take_message() {
            self.returned.insert((returned.routing_key.clone(), returned.properties.message_id().clone()));
        }
        if !is_accepted {
            // A channel that first used a queue during an election keeps rejecting that queue's messages.
            self.channel = None;
            return Err(exhausted(&destination, id.as_ref(), "the RabbitMQ queue is full or unavailable"));
        }
        let is_returned = !self.returned.is_empty() && self.returned.remove(&(routing_key(&destination), id));
        if !is_returned || (is_transaction && destination.is_temporary()) {
            return Ok(());
        }
        if let Some(topology) = &mut self.topology {
            topology.forget(&routing_key(&destination));
        }
        Err(invalid_destination(&destination, "the queue has been deleted"))
    }
}

async fn publish(channel: Arc<Channel>, message: Outgoing, deadline: Instant) -> Confirm {
    let Outgoing { destination, properties, body } = message;
    let exchange = if destination.is_topic() { TOPIC_EXCHANGE } else { "" };
    let mandatory = !destination.is_topic() && !destination.name().starts_with(DIRECT_REPLY_PREFIX);
    let (key, options) = (routing_key(&destination), BasicPublishOptions { mandatory, immediate: false });
    let confirm =
        async { channel.basic_publish(exchange.into(), key, options, &body, properties).await?.await };
    timeout_at(deadline, confirm).await.ok()
}

fn exhausted(destination: &Destination, id: Option<&ShortString>, reason: &str) -> ProviderError {
    ProviderError::ResourceExhausted {
        message_id: id.map_or("a message", ShortString::as_str).to_owned(),
        destination: destination.to_string(),
        reason: reason.to_owned(),
    }
}
