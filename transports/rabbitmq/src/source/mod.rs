//! Consumes one RabbitMQ queue on behalf of all local consumers of that queue.
//!
//! RabbitMQ counts every requeue as a delivery, even if the message was only prefetched. The local consumers
//! therefore share one AMQP consumer, so that messages move between the workers of a listener without a requeue.
//!
//! The prefetch count of an AMQP consumer is fixed, so the source replaces the consumer to change the count. A
//! quorum queue requeues the messages that are in transit to a cancelled consumer. To avoid that, the source
//! withholds its acks until the consumer's window is full or the queue is empty, and only then stops the consumer.
//! The [`channel`] module explains why a consumer with a full window is retired instead of cancelled.

mod channel;
mod dispatcher;

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::{Cause, Command, Confirmation, Confirmer, Event};
use corriere_core::{Destination, SubscriptionId};
use futures_util::FutureExt;
use lapin::Result;
use lapin::message::Delivery;
use lapin::types::ShortString;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use self::channel::QueueChannel;
use self::dispatcher::{Dispatcher, Entry};
use crate::context::Context;
use crate::publisher::{Batch, Publisher};
use crate::{error, message};

/// How long the client keeps prefetched messages that its consumers have no capacity for, before it requeues
/// them to RabbitMQ.
const SURPLUS_LINGER: Duration = Duration::from_secs(1);
/// The time limit for `Task::fill`. The limit is needed because a non-empty queue may be reserved for another
/// consumer, in which case no messages arrive.
const FILL_TIMEOUT: Duration = Duration::from_secs(5);
const FILL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum number of deliveries between attempts to change the prefetch count.
const RESIZE_CHECK_DELIVERIES: u64 = 64;
/// The AMQP prefetch count is reduced once it exceeds the local consumers' total prefetch by this factor.
const SHRINK_FACTOR: u16 = 3;
/// The interval at which the source checks an AMQP consumer that has too large a prefetch count, or that has
/// received nothing since it replaced a retired consumer.
const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DEAD_LETTER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the task that consumes one RabbitMQ queue. The task ends when all handles have been dropped
/// and no message awaits redelivery.
#[derive(Clone)]
pub(crate) struct Source(mpsc::UnboundedSender<(Command, Confirmer)>);

pub(crate) struct SourceConfig {
    pub(crate) context: Arc<Context>,
    pub(crate) publisher: Publisher,
    /// The channel for reporting subscriptions that are closed and have no unsettled messages.
    pub(crate) finished: mpsc::UnboundedSender<SubscriptionId>,
    pub(crate) destination: Destination,
    pub(crate) no_local: bool,
    /// Whether the queue belongs to one non-durable subscriber and is deleted when the source ends.
    pub(crate) is_private: bool,
    /// Whether RabbitMQ deletes the queue after a period without an AMQP consumer.
    pub(crate) expires: bool,
}

impl Source {
    pub(crate) fn start(config: SourceConfig, channel: QueueChannel) -> Self {
        let (sender, mut commands) = mpsc::unbounded_channel();
        let context = Arc::clone(&config.context);
        let mut task = Task {
            can_retire: !config.is_private && !config.destination.is_temporary(),
            config,
            channel,
            dispatcher: Dispatcher::default(),
            confirmers: Vec::new(),
            dead_letters: JoinSet::new(),
            requeue_at: None,
            next_resize_check: 0,
            check_at: None,
        };
        context.spawn(async move {
            if let Err(error) = Box::pin(task.run(&mut commands)).await {
                task.fail(&error, commands).await;
            }
        });
        Self(sender)
    }

    pub(crate) fn submit(&self, command: Command, confirmer: Confirmer) {
        // If the task has ended, the dropped confirmer fails the receipt.
        let _ = self.0.send((command, confirmer));
    }
}

struct Task {
    config: SourceConfig,
    channel: QueueChannel,
    dispatcher: Dispatcher,
    /// The confirmers of the commands that will take effect at the next `flush`.
    confirmers: Vec<Confirmer>,
    /// The tasks that publish dead letters. A task that succeeds returns the delivery tag to acknowledge.
    dead_letters: JoinSet<Option<u64>>,
    /// The time at which to return the ready messages to RabbitMQ. Set only while far more messages are ready
    /// than the consumers can take (see `Dispatcher::has_surplus`).
    requeue_at: Option<Instant>,
    /// The value of `channel.received()` at which the source may next try to change the prefetch count.
    next_resize_check: u64,
    /// The time of the next check of the AMQP consumer (see [`CONSUMER_CHECK_INTERVAL`]).
    check_at: Option<Instant>,
    /// Whether a replaced AMQP consumer is retired instead of cancelled. `false` for an exclusive queue, which
    /// does not survive its node, and for a queue that appears to have `x-single-active-consumer` set.
    can_retire: bool,
}

impl Task {
    async fn run(&mut self, commands: &mut mpsc::UnboundedReceiver<(Command, Confirmer)>) -> Result<()> {
        let closing = self.config.context.closing.clone();
        let mut is_open = true;
        loop {
            let wakeup = self.dispatcher.next_redelivery().into_iter().chain(self.requeue_at).min();
            let holds_messages = wakeup.is_some() && !self.config.is_private && !closing.is_cancelled();
            if !is_open && !holds_messages && self.dead_letters.is_empty() {
                return self.channel.close(self.config.is_private).await;
            }
            let wakeup = [wakeup, self.check_at, self.channel.ack_deadline()].into_iter().flatten().min();
            tokio::select! {
                request = commands.recv(), if is_open => match request {
                    Some(request) => self.execute(request).await?,
                    None => is_open = false,
                },
                delivery = self.channel.next() => self.accept(delivery?),
                Some(tag) = self.dead_letters.join_next() => self.dispatcher.acks.extend(tag.ok().flatten()),
                () = sleep_until(wakeup.unwrap_or_else(Instant::now)), if wakeup.is_some() => {}
                () = closing.cancelled(), if !is_open && holds_messages => {}
            }
            for _ in 0..commands.len() {
                let Ok(request) = commands.try_recv() else { break };
                self.execute(request).await?;
            }
            self.flush().await?;
            self.confirmers.drain(..).for_each(|confirmer| confirmer.confirm(Ok(Confirmation::Done)));
        }
    }

    async fn fail(
        &mut self,
        cause: &lapin::Error,
        mut commands: mpsc::UnboundedReceiver<(Command, Confirmer)>,
    ) {
        let (SourceConfig { context, finished, .. }, error) = (&self.config, error::convert(cause));
        if error.ends_connection() || self.channel.received() > 0 {
            // RabbitMQ has requeued the channel's messages, so the client must discard its deliveries.
            return context.fail(&cause.to_string());
        }
        // RabbitMQ rejected the consumer, for example because of a missing permission. Reconnecting would not help.
        for subscription in self.dispatcher.subscriptions() {
            let _ = finished.send(subscription);
            context.notify(Event::SubscriptionEnded { subscription, error: error.clone() });
        }
        self.confirmers.drain(..).for_each(|confirmer| confirmer.confirm(Err(error.clone())));
        while let Some((command, confirmer)) = commands.recv().await {
            if let Command::OpenSubscription(subscribe) = command {
                let _ = finished.send(subscribe.subscription);
            }
            confirmer.confirm(Err(error.clone()));
        }
    }

    async fn execute(&mut self, (command, confirmer): (Command, Confirmer)) -> Result<()> {
        self.confirmers.push(confirmer);
        if let Command::Drain { subscription } = command {
            self.flush().await?;
            if self.dispatcher.has_demand() {
                self.fill().await?;
            }
            if self.dispatcher.is_pull(subscription) && self.dispatcher.prefetch() <= 1 {
                // Stop before the credit is revoked, so that a message in transit still reaches the consumer.
                self.stop_consumer().await?;
            }
        }
        self.dispatcher.apply(command, Instant::now());
        Ok(())
    }

    /// Dispatches messages and sends the pending acks. Also starts, stops or replaces the AMQP consumer to
    /// match the demand of the local consumers.
    async fn flush(&mut self) -> Result<()> {
        self.receive_buffered()?;
        self.stop_if_resized().await?;
        self.channel.ack(take(&mut self.dispatcher.acks)).await?;
        if self.channel.is_full() && self.dispatcher.has_demand() {
            // The window is occupied by messages that a transaction holds or that await redelivery.
            self.stop_consumer().await?;
        }
        let finished = self.dispatcher.take_finished();
        let now = Instant::now();
        self.requeue_at =
            self.dispatcher.has_surplus().then(|| self.requeue_at.unwrap_or(now + SURPLUS_LINGER));
        let is_unused = self.dispatcher.subscriptions().next().is_none();
        if self.requeue_at.take_if(|due| *due <= now || is_unused).is_some() {
            self.channel.requeue(self.dispatcher.take_ready()).await?;
        } else if is_unused {
            // A retired consumer would block a queue that has `x-single-active-consumer` set.
            self.channel.cancel_retired().await?;
        }
        for subscription in finished {
            // The router no longer listens if the connection is closing.
            let _ = self.config.finished.send(subscription);
        }
        let prevents_expiry = self.config.expires && self.dispatcher.prefetch() > 0;
        if self.channel.prefetch() == 0 && (self.dispatcher.has_demand() || prevents_expiry) {
            self.channel.consume(self.dispatcher.prefetch()).await?;
        }
        let needs_check = self.is_prefetch_too_large() || self.channel.is_replacement_idle();
        self.check_at = needs_check.then(|| self.check_at.unwrap_or(now + CONSUMER_CHECK_INTERVAL));
        Ok(())
    }

    fn is_prefetch_too_large(&self) -> bool {
        self.channel.prefetch() > self.dispatcher.prefetch().saturating_mul(SHRINK_FACTOR)
    }

    /// Stops the AMQP consumer if its prefetch count is far too large or too small, so that it can be
    /// replaced. The prefetch count of an existing AMQP consumer cannot be changed.
    async fn stop_if_resized(&mut self) -> Result<()> {
        let (current, target) = (self.channel.prefetch(), self.dispatcher.prefetch());
        if current == 0 {
            return Ok(());
        }
        let needs_resize = self.is_prefetch_too_large() || current < target - target / 3;
        let is_check_due = self.check_at.take_if(|due| *due <= Instant::now()).is_some();
        if target == 0 || is_check_due || (needs_resize && self.channel.received() >= self.next_resize_check)
        {
            self.fill().await?;
            self.next_resize_check =
                self.channel.received() + RESIZE_CHECK_DELIVERIES.max(4 * u64::from(current));
        }
        let is_due = if self.channel.is_full() {
            needs_resize
        } else if target == 0 {
            // Requeueing a surplus also stops the consumer, and keeps the order of messages that are still arriving.
            !self.dispatcher.has_surplus() || self.config.destination.is_temporary()
        } else {
            // The consumer cannot be retired, because its window is not full, and a node failure would not requeue
            // its messages after a cancel. Wait for the periodic check, because the target often rises again.
            is_check_due && self.is_prefetch_too_large()
        };
        if is_due {
            self.stop_consumer().await?;
        }
        Ok(())
    }

    /// Receives messages until the window of the AMQP consumer is full or the queue is empty. If a replacement
    /// consumer receives nothing from a non-empty queue, cancels the retired consumers, which may be blocking it.
    async fn fill(&mut self) -> Result<()> {
        let mut deadline = Instant::now() + FILL_TIMEOUT;
        while !self.channel.is_full() && !self.channel.is_queue_empty().await? {
            if let Ok(delivery) = timeout(FILL_POLL_INTERVAL, self.channel.next()).await {
                self.accept(delivery?);
            }
            self.receive_buffered()?;
            if Instant::now() >= deadline {
                if !self.channel.is_replacement_idle() {
                    break;
                }
                tracing::info!(
                    destination = %self.config.destination,
                    "new RabbitMQ consumer received no messages; assuming that `x-single-active-consumer` is set"
                );
                self.can_retire = false;
                self.channel.cancel_retired().await?;
                deadline = Instant::now() + FILL_TIMEOUT;
            }
        }
        self.receive_buffered()
    }

    /// Retires the AMQP consumer if possible, and cancels it otherwise.
    async fn stop_consumer(&mut self) -> Result<()> {
        let is_retired = self.can_retire && self.channel.try_retire();
        if !is_retired {
            for delivery in self.channel.cancel().await? {
                self.accept(delivery);
            }
        }
        self.receive_buffered()
    }

    /// Takes the deliveries that have already arrived from RabbitMQ, then dispatches messages to local
    /// consumers.
    fn receive_buffered(&mut self) -> Result<()> {
        while let Some(delivery) = self.channel.next().now_or_never() {
            self.accept(delivery?);
        }
        self.config.context.deliver(self.dispatcher.dispatch(Instant::now()));
        for (entry, cause) in take(&mut self.dispatcher.dead_letters) {
            if entry.message.headers().is_persistent() && !self.config.destination.is_temporary() {
                let SourceConfig { context, publisher, .. } = &self.config;
                self.dead_letters.spawn(dead_letter(Arc::clone(context), publisher.clone(), entry, cause));
            } else {
                self.dispatcher.acks.push(entry.tag);
            }
        }
        Ok(())
    }

    fn accept(
        &mut self,
        Delivery { delivery_tag, routing_key, redelivered, properties, data, .. }: Delivery,
    ) {
        let SourceConfig { context, destination, no_local, .. } = &self.config;
        let is_local = |id: &ShortString| {
            id.as_str()
                .strip_prefix(context.options.connection.as_str())
                .is_some_and(|rest| rest.starts_with(':'))
        };
        if *no_local && properties.message_id().as_ref().is_some_and(is_local) {
            return self.dispatcher.acks.push(delivery_tag);
        }
        let topic =
            destination.is_wildcard().then(|| Destination::topic(routing_key.as_str()).ok()).flatten();
        let message = message::decode(topic.unwrap_or_else(|| destination.clone()), &properties, data);
        let requeues = if redelivered { message::requeue_count(&properties) } else { 0 };
        self.dispatcher.push(Entry::new(delivery_tag, message, properties, requeues));
    }
}

/// Publishes a copy of `entry` to its dead-letter queue, retrying on failure. Returns the original's delivery
/// tag once RabbitMQ has confirmed the copy. Returns `None` if the connection closes first, in which case
/// RabbitMQ requeues the original.
async fn dead_letter(context: Arc<Context>, publisher: Publisher, entry: Entry, cause: Cause) -> Option<u64> {
    loop {
        let result = match message::dead_letter(&entry.message, &entry.properties, &cause, entry.failures) {
            Ok(letter) => {
                let (sender, result) = oneshot::channel();
                publisher.publish(Batch { messages: vec![letter], ..Batch::default() }, |result| {
                    drop(sender.send(result));
                });
                result.await.ok()?
            }
            Err(error) => Err(error),
        };
        let Err(error) = result else { return Some(entry.tag) };
        tracing::warn!(%error, "cannot dead-letter a message; retrying");
        context.closing.run_until_cancelled(sleep(DEAD_LETTER_RETRY_INTERVAL)).await?;
    }
}
