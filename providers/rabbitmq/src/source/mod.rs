//! Consumes one RabbitMQ queue on behalf of all local consumers of that queue.
//!
//! RabbitMQ counts every requeue as a delivery, even if the message was only prefetched. The local consumers
//! therefore share one [`QueueReader`], so that messages move between the workers of a listener without a requeue.

mod channel;
mod dispatcher;
mod reader;

use std::future::ready;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::{Cause, Command, Confirmation, Confirmer, Event};
use corriere_core::{Destination, DiscardReason, SubscriptionId};
use futures_util::FutureExt;
use lapin::Result;
use lapin::message::Delivery;
use lapin::types::ShortString;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::dispatcher::{Dispatcher, Entry};
pub(crate) use self::reader::QueueReader;
use self::reader::{Fetched, TRANSIT_TIMEOUT, Tag};
use crate::context::Context;
use crate::publisher::{Batch, Publisher};
use crate::topology::Origin;
use crate::{error, message};

/// How long the source keeps AMQP consumers and messages that no local consumer needs. The delay lets a closed
/// consumer's handler finish, and lets a worker reopen its consumer without a requeue.
const SURPLUS_LINGER: Duration = Duration::from_secs(5);
/// The number of requeues at which a message of a foreign queue is dead-lettered. By default, RabbitMQ 4 discards
/// a message after 20. The difference allows for deliveries to processes that stop before they can act.
const MAX_FOREIGN_REQUEUES: u32 = 15;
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
    pub(crate) origin: Origin,
    /// Whether the queue belongs to one non-durable subscriber and is deleted when the source ends.
    pub(crate) is_private: bool,
    /// Whether RabbitMQ deletes the queue after a period without an AMQP consumer.
    pub(crate) expires: bool,
}

impl Source {
    pub(crate) fn start(config: SourceConfig, reader: QueueReader) -> Self {
        let (sender, mut commands) = mpsc::unbounded_channel();
        let context = Arc::clone(&config.context);
        let mut task = Task {
            config,
            reader,
            dispatcher: Dispatcher::default(),
            confirmers: Vec::new(),
            dead_letters: JoinSet::new(),
            release_at: None,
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

/// What a request has revealed about the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Supply {
    /// A message has arrived, or a consumer will receive the next one.
    More,
    Empty,
}

struct Task {
    config: SourceConfig,
    reader: QueueReader,
    dispatcher: Dispatcher,
    /// The confirmers of the commands that will take effect at the next `flush`.
    confirmers: Vec<Confirmer>,
    /// The tasks that publish dead letters. A task that succeeds returns the delivery tag to acknowledge.
    dead_letters: JoinSet<Option<Tag>>,
    /// The time at which to release the surplus. Set only while there is one (see [`Self::has_surplus`]).
    release_at: Option<Instant>,
}

impl Task {
    async fn run(&mut self, commands: &mut mpsc::UnboundedReceiver<(Command, Confirmer)>) -> Result<()> {
        let closing = self.config.context.closing.clone();
        let mut is_open = true;
        loop {
            let wakeup = self.dispatcher.next_redelivery().into_iter().chain(self.release_at).min();
            let holds_messages = wakeup.is_some() && !self.config.is_private && !closing.is_cancelled();
            if !is_open && !holds_messages && self.dead_letters.is_empty() {
                self.reader.close().await?;
                if self.config.is_private {
                    self.reader.delete_queue(&self.config.destination).await?;
                }
                return Ok(());
            }
            tokio::select! {
                request = commands.recv(), if is_open => match request {
                    Some(request) => self.execute(request).await?,
                    None => is_open = false,
                },
                delivery = self.reader.next() => self.accept(delivery?),
                () = ready(()), if self.needs_request() || !self.dispatcher.acks.is_empty() => {}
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
        if error.ends_connection() || self.reader.received() > 0 {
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
        if matches!(command, Command::Drain { .. }) {
            self.fill().await?;
        }
        self.dispatcher.apply(command, Instant::now());
        Ok(())
    }

    /// Sends the pending acks and dispatches messages. Then releases what the local consumers no longer need, or
    /// asks RabbitMQ for more.
    async fn flush(&mut self) -> Result<()> {
        self.settle().await?;
        if !self.dispatcher.has_demand() {
            self.reader.stop_waiting().await?;
        }
        let finished = self.dispatcher.take_finished();
        let now = Instant::now();
        self.release_at = self.has_surplus().then(|| self.release_at.unwrap_or(now + SURPLUS_LINGER));
        let is_unused = self.dispatcher.subscriptions().next().is_none();
        let is_due = self.release_at.take_if(|due| *due <= now || is_unused).is_some();
        // Flushing acks can requeue a message, which must happen before the application opens its next consumer.
        if is_due || (is_unused && self.reader.may_hold_acks()) {
            self.reader.release(self.dispatcher.take_ready()).await?;
        }
        for subscription in finished {
            // The router no longer listens if the connection is closing.
            let _ = self.config.finished.send(subscription);
        }
        let prefetch = self.dispatcher.prefetch();
        if self.config.expires && prefetch > 0 && self.reader.prefetch() == 0 {
            // A paused listener has no demand, but its subscription must not expire.
            self.reader.add_consumer(prefetch).await?;
        }
        if self.needs_request() && self.request().await? == Supply::Empty {
            self.reader.wait_for_message().await?;
        }
        Ok(())
    }

    /// Dispatches the messages that have arrived, and sends the pending acks.
    async fn settle(&mut self) -> Result<()> {
        self.receive_buffered()?;
        let prefetch = self.dispatcher.prefetch();
        self.reader.ack(&take(&mut self.dispatcher.acks), prefetch).await?;
        if prefetch == 0 && self.config.destination.is_temporary() {
            // The queue may be deleted next. It does not survive its node, so a cancel cannot strand messages.
            for delivery in self.reader.cancel_consumers().await? {
                self.accept(delivery);
            }
        }
        Ok(())
    }

    /// Returns `true` if no local consumer prefetches although the reader does or has messages ready, or if the
    /// reader's window is idle and too large.
    fn has_surplus(&self) -> bool {
        let prefetch = self.dispatcher.prefetch();
        if prefetch == 0 {
            self.reader.prefetch() > 0 || self.dispatcher.has_ready()
        } else {
            self.reader.prefetch() > prefetch && self.reader.is_idle()
        }
    }

    /// Returns `true` if a local consumer could take a message, but RabbitMQ will send none unless asked.
    fn needs_request(&self) -> bool {
        self.reader.is_full() && self.dispatcher.has_demand()
    }

    /// Starts an AMQP consumer or, if the prefetch window is full, fetches one message from beyond it.
    async fn request(&mut self) -> Result<Supply> {
        let prefetch = self.dispatcher.prefetch();
        if self.reader.prefetch() == 0 && prefetch > 0 {
            return self.reader.add_consumer(prefetch).await.map(|()| Supply::More);
        }
        let mut supply = Supply::More;
        match self.reader.get().await? {
            Fetched::Message(delivery) => self.accept(*delivery),
            Fetched::Empty => supply = Supply::Empty,
            Fetched::SingleActiveConsumer => {
                // Only a replacement of the full consumer can receive more. A node failure does requeue the
                // messages of such a queue's cancelled consumers.
                for delivery in self.reader.cancel_consumers().await? {
                    self.accept(delivery);
                }
                match prefetch {
                    0 => self.reader.wait_for_message().await?,
                    _ => self.reader.add_consumer(prefetch).await?,
                }
            }
        }
        // Workers have been added. A single local consumer gets no second AMQP consumer, because the deliveries to
        // the two would be out of order.
        if prefetch > self.reader.prefetch() && self.dispatcher.has_competing_consumers() {
            self.reader.add_consumer(prefetch - self.reader.prefetch()).await?;
            supply = Supply::More;
        }
        self.receive_buffered().map(|()| supply)
    }

    /// Receives messages until the local consumers have no credit left or the queue is empty.
    async fn fill(&mut self) -> Result<()> {
        let deadline = Instant::now() + TRANSIT_TIMEOUT;
        self.settle().await?;
        while self.dispatcher.has_demand() && Instant::now() < deadline {
            if !self.reader.is_full() {
                let Some(delivery) = self.reader.next_in_transit(deadline).await? else { break };
                self.accept(delivery);
            } else if self.request().await? == Supply::Empty {
                break;
            }
            self.receive_buffered()?;
        }
        Ok(())
    }

    /// Takes the deliveries that have already arrived from RabbitMQ, then dispatches messages to local
    /// consumers.
    fn receive_buffered(&mut self) -> Result<()> {
        while let Some(delivery) = self.reader.next().now_or_never() {
            self.accept(delivery?);
        }
        self.config.context.deliver(self.dispatcher.dispatch(Instant::now()));
        for (entry, cause) in take(&mut self.dispatcher.dead_letters) {
            if entry.message.headers().is_persistent() && !self.config.destination.is_temporary() {
                let SourceConfig { context, publisher, .. } = &self.config;
                self.dead_letters.spawn(dead_letter(Arc::clone(context), publisher.clone(), entry, cause));
            } else {
                DiscardReason::Undeliverable.count(1);
                tracing::warn!(
                    destination = %self.config.destination,
                    cause = %cause.text,
                    "discarding a failed message that is non-persistent or belongs to a temporary destination"
                );
                self.dispatcher.acks.push(entry.tag);
            }
        }
        Ok(())
    }

    fn accept(&mut self, (tag, delivery): (Tag, Delivery)) {
        let Delivery { routing_key, redelivered, properties, data, .. } = delivery;
        let SourceConfig { context, destination, no_local, origin, .. } = &self.config;
        let is_local = |id: &ShortString| {
            id.as_str()
                .strip_prefix(context.options.connection.as_str())
                .is_some_and(|rest| rest.starts_with(':'))
        };
        if *no_local && properties.message_id().as_ref().is_some_and(is_local) {
            return self.dispatcher.acks.push(tag);
        }
        let topic =
            destination.is_wildcard().then(|| Destination::topic(routing_key.as_str()).ok()).flatten();
        let message = message::decode(topic.unwrap_or_else(|| destination.clone()), &properties, data);
        let requeues = if redelivered { message::requeue_count(&properties) } else { 0 };
        let entry = Entry::new(tag, message, properties, requeues);
        if *origin == Origin::Foreign && requeues >= MAX_FOREIGN_REQUEUES {
            let cause = format!(
                "RabbitMQ requeued the message {requeues} times, and may discard it at the queue's delivery limit"
            );
            self.dispatcher.dead_letters.push((entry, Cause::failure(cause)));
        } else {
            self.dispatcher.push(entry);
        }
    }
}

/// Publishes a copy of `entry` to its dead-letter queue, retrying on failure. Returns the original's delivery
/// tag once RabbitMQ has confirmed the copy. Returns `None` if the connection closes first, in which case
/// RabbitMQ requeues the original.
async fn dead_letter(context: Arc<Context>, publisher: Publisher, entry: Entry, cause: Cause) -> Option<Tag> {
    let failures = entry.attempts.failures();
    loop {
        let result = match message::dead_letter(&entry.message, &entry.properties, &cause, failures) {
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
