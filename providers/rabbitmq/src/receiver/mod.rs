//! Consumes one RabbitMQ queue, and adapts the AMQP consumers to what the local consumers need.

mod channel;
mod reader;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::Destination;
use corriere_core::provider::{Cause, LagGauge, ProviderError, SubscriptionKind};
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window, invalid_destination};
use futures_util::FutureExt;
use lapin::message::Delivery;
use lapin::types::ShortString;
use lapin::{BasicProperties, Connection};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::reader::{Fetched, QueueReader, TRANSIT_TIMEOUT, Tag};
use crate::connector::Connector;
use crate::error::REPLY_SUCCESS;
use crate::message;
use crate::topology::{Origin, inspect};

/// The number of requeues at which a message of a foreign queue is dead-lettered. By default, RabbitMQ 4 discards
/// a message after 20. The difference allows for deliveries to processes that stop before they can act.
const MAX_FOREIGN_REQUEUES: u32 = 15;
/// How long an exclusive consumer's window stays full before the first warning, and between further warnings.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(5);
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(60);
const LAG_INTERVAL: Duration = Duration::from_secs(5);

/// A delivery that has not been acknowledged, with the properties for its dead letter.
pub(crate) struct Unacked {
    tag: Tag,
    pub(crate) properties: Box<BasicProperties>,
}

/// What a request has revealed about the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Supply {
    /// A message has arrived, or a consumer will receive the next one.
    More,
    Empty,
}

pub(crate) struct RabbitReceiver {
    connector: Arc<Connector>,
    subscription: Subscription,
    origin: Origin,
    reader: QueueReader,
    /// The time of the next warning. Set only while an exclusive consumer wants more than its window holds.
    warn_at: Option<Instant>,
    /// Stops the task that measures the lag.
    _lag_guard: DropGuard,
}

#[async_trait]
impl Receiver for RabbitReceiver {
    type Tag = Unacked;

    async fn receive(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        if !self.needs_request(window) {
            let warn_at = self.warn_at;
            let delivery = tokio::select! {
                delivery = self.reader.next() => delivery.map_err(|error| self.connector.report(&error))?,
                () = sleep_until(warn_at.unwrap_or_else(Instant::now)), if warn_at.is_some() => return Ok(()),
            };
            self.accept(delivery, window);
        }
        self.receive_buffered(window).map_err(|error| self.connector.report(&error))
    }

    async fn drain(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        self.fill(window).await.map_err(|error| self.connector.report(&error))
    }

    async fn acknowledge(
        &mut self,
        tags: Vec<Unacked>,
        window: &mut Window<Unacked>,
    ) -> Result<(), ProviderError> {
        self.receive_buffered(window).map_err(|error| self.connector.report(&error))?;
        self.warn_at = None;
        let tags: Vec<_> = tags.into_iter().map(|unacked| unacked.tag).collect();
        self.reader.ack(&tags, prefetch(window)).await.map_err(|error| self.connector.report(&error))
    }

    async fn release(
        &mut self,
        messages: Vec<Incoming<Unacked>>,
        window: &mut Window<Unacked>,
    ) -> Result<(), ProviderError> {
        if !window.has_demand() {
            self.reader.stop_waiting().await.map_err(|error| self.connector.report(&error))?;
        }
        let tags = messages.into_iter().map(|incoming| incoming.tag.tag).collect();
        self.reader.release(tags).await.map_err(|error| self.connector.report(&error))
    }

    async fn adjust(&mut self, window: &mut Window<Unacked>) -> Result<(), ProviderError> {
        if self.subscription.is_exclusive && window.prefetch() == 0 && window.has_demand() {
            let reason = "an exclusive consumer on RabbitMQ needs a prefetch of at least 1";
            return Err(invalid_destination(&self.subscription.destination, reason));
        }
        self.match_demand(window).await.map_err(|error| self.connector.report(&error))?;
        self.warn_if_stalled(window);
        Ok(())
    }

    fn has_surplus(&self, window: &Window<Unacked>) -> bool {
        // Flushing acks can requeue a message, which must happen before the application opens its next consumer.
        if !window.has_consumers() && self.reader.may_hold_acks() {
            return true;
        }
        let prefetch = prefetch(window);
        self.reader.prefetch() > prefetch && (prefetch == 0 || self.reader.is_idle())
    }

    async fn close(&mut self, _unsettled: Vec<Incoming<Unacked>>) -> Result<(), ProviderError> {
        self.reader.close().await.map_err(|error| self.connector.report(&error))?;
        if self.subscription.is_private() {
            let deleted = self.reader.delete_queue(&self.subscription.destination).await;
            deleted.map_err(|error| self.connector.report(&error))?;
        }
        Ok(())
    }
}

impl RabbitReceiver {
    pub(crate) fn new(
        connector: &Arc<Connector>,
        connection: &Arc<Connection>,
        queue: &ShortString,
        subscription: &Subscription,
        origin: Origin,
    ) -> Self {
        let is_exclusive_queue = subscription.is_private() || subscription.destination.is_temporary();
        let stopped = CancellationToken::new();
        if !is_exclusive_queue {
            let lag = subscription.lag.clone();
            connector.context.spawn(measure_lag(Arc::clone(connection), queue.clone(), lag, stopped.clone()));
        }
        Self {
            connector: Arc::clone(connector),
            subscription: subscription.clone(),
            origin,
            reader: QueueReader::new(connection, queue, is_exclusive_queue),
            warn_at: None,
            _lag_guard: stopped.drop_guard(),
        }
    }

    /// Withdraws the requests that the local consumers no longer need, or asks RabbitMQ for more.
    async fn match_demand(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        self.receive_buffered(window)?;
        let prefetch = prefetch(window);
        if prefetch == 0 && self.subscription.destination.is_temporary() {
            // The queue may be deleted next. It does not survive its node, so a cancel cannot strand messages.
            for delivery in self.reader.cancel_consumers().await? {
                self.accept(delivery, window);
            }
        }
        if !window.has_demand() {
            self.reader.stop_waiting().await?;
        }
        let expires = matches!(self.subscription.kind, SubscriptionKind::Shared(_));
        if expires && prefetch > 0 && self.reader.prefetch() == 0 {
            // A paused listener has no demand, but its subscription must not expire.
            self.reader.add_consumer(prefetch).await?;
        }
        if self.needs_request(window) && self.request(window).await? == Supply::Empty {
            self.reader.wait_for_message().await?;
        }
        Ok(())
    }

    /// Reports an exclusive consumer that cannot receive until it settles a message. This is not an error, because
    /// the application may be about to commit.
    fn warn_if_stalled(&mut self, window: &Window<Unacked>) {
        let is_stalled = self.subscription.is_exclusive && self.reader.is_full() && window.has_demand();
        if !is_stalled {
            self.warn_at = None;
            return;
        }
        let now = Instant::now();
        if *self.warn_at.get_or_insert(now + STALL_WARNING_DELAY) <= now {
            self.warn_at = Some(now + STALL_WARNING_INTERVAL);
            tracing::warn!(
                destination = %self.subscription.destination,
                unsettled = window.len(),
                "an exclusive consumer on RabbitMQ receives nothing more until it commits or acknowledges; \
                 raise `prefetch` to cover its transactions and delayed redeliveries"
            );
        }
    }

    /// Returns `true` if a local consumer could take a message, but RabbitMQ will send none unless asked.
    fn needs_request(&self, window: &Window<Unacked>) -> bool {
        if self.subscription.is_exclusive && self.reader.prefetch() > 0 {
            // Going beyond the window takes a new AMQP consumer, which would make another process the active one.
            return false;
        }
        self.reader.is_full() && window.has_demand()
    }

    /// Starts an AMQP consumer or, if the prefetch window is full, fetches one message from beyond it.
    async fn request(&mut self, window: &mut Window<Unacked>) -> lapin::Result<Supply> {
        let prefetch = prefetch(window);
        if self.reader.prefetch() == 0 && prefetch > 0 {
            return self.reader.add_consumer(prefetch).await.map(|()| Supply::More);
        }
        let mut supply = Supply::More;
        match self.reader.get().await? {
            Fetched::Message(delivery) => self.accept(*delivery, window),
            Fetched::Empty => supply = Supply::Empty,
            Fetched::SingleActiveConsumer => {
                // Only a replacement of the full consumer can receive more. A node failure does requeue the
                // messages of such a queue's cancelled consumers.
                for delivery in self.reader.cancel_consumers().await? {
                    self.accept(delivery, window);
                }
                match prefetch {
                    0 => self.reader.wait_for_message().await?,
                    _ => self.reader.add_consumer(prefetch).await?,
                }
            }
        }
        // Workers have been added. A single local consumer gets no second AMQP consumer, because the deliveries to
        // the two would be out of order.
        if prefetch > self.reader.prefetch() && window.has_competing_consumers() {
            self.reader.add_consumer(prefetch - self.reader.prefetch()).await?;
            supply = Supply::More;
        }
        self.receive_buffered(window).map(|()| supply)
    }

    /// Receives messages until the local consumers have no credit left or the queue is empty.
    async fn fill(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        let deadline = Instant::now() + TRANSIT_TIMEOUT;
        self.receive_buffered(window)?;
        while window.has_demand() && Instant::now() < deadline {
            if !self.reader.is_full() {
                let Some(delivery) = self.reader.next_in_transit(deadline).await? else { break };
                self.accept(delivery, window);
            } else if !self.needs_request(window) || self.request(window).await? == Supply::Empty {
                break;
            }
            self.receive_buffered(window)?;
        }
        Ok(())
    }

    /// Takes the deliveries that have already arrived from RabbitMQ.
    fn receive_buffered(&mut self, window: &mut Window<Unacked>) -> lapin::Result<()> {
        while let Some(delivery) = self.reader.next().now_or_never() {
            self.accept(delivery?, window);
        }
        Ok(())
    }

    fn accept(&self, (tag, delivery): (Tag, Delivery), window: &mut Window<Unacked>) {
        let Delivery { routing_key, redelivered, properties, data, .. } = delivery;
        let destination = &self.subscription.destination;
        let topic =
            destination.is_wildcard().then(|| Destination::topic(routing_key.as_str()).ok()).flatten();
        let message = message::decode(topic.unwrap_or_else(|| destination.clone()), &properties, data);
        let requeues = if redelivered { message::requeue_count(&properties) } else { 0 };
        let mut incoming = Incoming::new(Unacked { tag, properties: Box::new(properties) }, message);
        incoming.requeues = requeues;
        if self.origin == Origin::Foreign && requeues >= MAX_FOREIGN_REQUEUES {
            let cause = format!(
                "RabbitMQ requeued the message {requeues} times, and may discard it at the queue's delivery limit"
            );
            window.dead_letter(incoming, Cause::failure(cause));
        } else {
            window.push(incoming);
        }
    }
}

/// Returns the prefetch count to request from RabbitMQ.
fn prefetch(window: &Window<Unacked>) -> u16 {
    window.prefetch().try_into().unwrap_or(u16::MAX)
}

/// Reports the number of ready messages in `queue`. Uses a channel of its own, because a failed request closes it.
async fn measure_lag(
    connection: Arc<Connection>,
    queue: ShortString,
    lag: LagGauge,
    stopped: CancellationToken,
) {
    while stopped.run_until_cancelled(sleep(LAG_INTERVAL)).await.is_some() {
        let Ok(channel) = connection.create_channel().await else { continue };
        if let Ok(state) = inspect(&channel, &queue).await {
            lag.set(state.message_count().into());
            let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
        }
    }
}
