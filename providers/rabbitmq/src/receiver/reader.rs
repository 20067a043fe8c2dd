//! Receives the messages of one queue, within a fixed prefetch window and beyond it.
//!
//! When a node fails, a quorum queue requeues the messages of that node's consumers, except for
//! consumers that had been cancelled. Their messages stay unavailable until the node returns. Until
//! the application stops consuming, the reader therefore cancels a consumer only together with the
//! acks of all its messages. It uses two channels:
//!
//! - The *window* channel has consumers with a fixed prefetch count. Closing it stops them, and
//!   requeues their messages in the same step.
//! - The *pull* channel fetches single messages with `basic.get`, for pull consumers and when the
//!   window is full of uncommitted or delayed messages. If the queue is empty, a consumer with a
//!   prefetch count of 1 waits for the next message. That consumer is cancelled just before its
//!   message is settled.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use corriere_core::Destination;
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery;
use lapin::types::ShortString;
use lapin::{Connection, Consumer, ErrorKind, Result};
use tokio::time::{Instant, timeout};

use super::channel::{Disposition, QueueChannel};
use super::prefetch::PrefetchWindow;
use crate::error::{RESOURCE_LOCKED, reply};
use crate::message::requeue_count;

/// How long to wait for the messages that are in transit.
pub(super) const TRANSIT_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of consumers that are kept only because their message waits for a retry. Each
/// is a burden on the queue.
const MAX_SERVED_CONSUMERS: usize = 1_000;
/// The maximum number of consumers that collect returned messages. RabbitMQ 3 requeues the messages
/// of up to 32 consumers in order.
const MAX_COLLECTORS: usize = 28;
/// The largest prefetch count of a consumer that collects returned messages, which bounds the new
/// messages that the last one takes.
const MAX_COLLECTOR_PREFETCH: u16 = 32;

/// The identity of an unacknowledged delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tag {
    pub(super) is_pulled: bool,
    delivery_tag: u64,
}

/// The result of [`QueueReader::get`].
pub(super) enum Fetched {
    Message(Box<(Tag, Delivery)>),
    Empty,
    /// The queue is a quorum queue with `x-single-active-consumer`, which does not support
    /// `basic.get`.
    SingleActiveConsumer,
}

pub(super) struct QueueReader {
    window_channel: QueueChannel,
    window: PrefetchWindow,
    /// The earlier windows, oldest first. Each stays full, and withholds its acks until it is done.
    retired: Vec<PrefetchWindow>,
    pull_channel: QueueChannel,
    /// The consumer on the pull channel that waits for one message.
    waiting: Option<Consumer>,
    /// The consumers on the pull channel that have received their message, by its delivery tag.
    served: HashMap<u64, Consumer>,
    /// Whether the queue is known to answer [`Self::get`] with [`Fetched::SingleActiveConsumer`].
    pub(super) refuses_get: bool,
    /// How often the latest delivery had been returned. If it had been returned at all, further
    /// returned messages may be in the queue.
    latest_returns: u32,
}

impl QueueReader {
    pub(super) fn new(
        connection: &Arc<Connection>,
        queue: &ShortString,
        is_exclusive: bool,
    ) -> Self {
        Self {
            window_channel: QueueChannel::new(Arc::clone(connection), queue.clone(), is_exclusive),
            window: PrefetchWindow::default(),
            retired: Vec::new(),
            pull_channel: QueueChannel::new(Arc::clone(connection), queue.clone(), is_exclusive),
            waiting: None,
            served: HashMap::new(),
            refuses_get: false,
            latest_returns: 0,
        }
    }

    pub(super) fn queue(&self) -> &ShortString {
        &self.window_channel.queue
    }

    /// Returns the size of the prefetch window, or 0 if there is none.
    pub(super) fn prefetch(&self) -> u16 {
        self.window.size()
    }

    /// Returns `true` if no consumer has room for a message, so that none can be on its way from
    /// RabbitMQ.
    pub(super) fn is_full(&self) -> bool {
        self.waiting.is_none() && self.window.is_full()
    }

    /// Returns how many of the window channel's messages the receiver has not settled.
    pub(super) fn prefetched(&self) -> usize {
        let withheld: usize = self.windows().map(PrefetchWindow::withheld).sum();
        self.window_channel.unacked() - withheld
    }

    fn windows(&self) -> impl Iterator<Item = &PrefetchWindow> {
        self.retired.iter().chain([&self.window])
    }

    /// Returns `true` if [`Self::settle`] has kept acks of the current window back.
    pub(super) fn withholds_acks(&self) -> bool {
        self.window.withheld() > 0
    }

    /// Returns `true` if every message has been settled.
    pub(super) fn is_idle(&self) -> bool {
        self.window_channel.unacked() + self.pull_channel.unacked() == 0
    }

    /// Returns `true` if the pull channel holds no message, and waits for one.
    pub(super) fn waits_idly(&self) -> bool {
        self.waiting.is_some() && self.pull_channel.unacked() == 0
    }

    /// Closes a pull channel that [waits idly](Self::waits_idly). Unlike [`Self::stop_waiting`],
    /// this also requeues a message that RabbitMQ has assigned to the consumer without sending it.
    pub(super) async fn close_pull_channel(&mut self) -> Result<()> {
        self.pull_channel.close().await?;
        self.waiting = None;
        Ok(())
    }

    /// Returns `true` if RabbitMQ may be holding acks back. [`Self::release`] and [`Self::close`]
    /// make it send them.
    pub(super) fn may_hold_acks(&self) -> bool {
        self.window_channel.may_hold_acks() || self.pull_channel.may_hold_acks()
    }

    /// Waits for the next delivery to a consumer. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<(Tag, Delivery)> {
        let (is_pulled, delivery) = poll_fn(|context| {
            if let Some(consumer) = &mut self.waiting
                && let Poll::Ready(delivery) = consumer.poll_next_unpin(context)
            {
                return Poll::Ready((true, delivery.transpose()));
            }
            let delivery = self.window.poll_next(context);
            delivery.map(|delivery| (false, delivery))
        })
        .await;
        let Some(delivery) = delivery? else {
            let queue = &self.window_channel.queue;
            let reason = format!("queue `{queue}` was deleted or is unavailable");
            return Err(io::Error::new(io::ErrorKind::NotFound, reason).into());
        };

        self.latest_returns = returns(&delivery);
        if is_pulled {
            self.pull_channel.record(&delivery);
            self.served.extend(
                self.waiting
                    .take()
                    .map(|consumer| (delivery.delivery_tag, consumer)),
            );
        } else {
            self.window_channel.record(&delivery);
        }
        Ok(tagged(is_pulled, delivery))
    }

    /// Enlarges the prefetch window by `prefetch` messages.
    pub(super) async fn add_consumer(&mut self, prefetch: u16) -> Result<()> {
        self.stop_waiting().await?;
        self.window
            .add_consumer(&mut self.window_channel, prefetch)
            .await
    }

    /// Sets a full window aside, so that another one can follow it. Nothing is in transit that the
    /// new one could overtake.
    pub(super) fn retire_window(&mut self) {
        if self.window.size() > 0 {
            self.retired.push(take(&mut self.window));
        }
    }

    /// Returns `true` if the queue may have returned messages, and they have had fewer than
    /// `affordable` returns.
    pub(super) fn may_collect(&self, affordable: u32) -> bool {
        (1..affordable).contains(&self.latest_returns)
    }

    /// Takes the rest of the returned messages. A quorum queue would put those that the reader
    /// holds behind them.
    ///
    /// Only a first delivery shows where they end, so this fills one small window after the other.
    pub(super) async fn collect_returned(
        &mut self,
        affordable: u32,
    ) -> Result<Vec<(Tag, Delivery)>> {
        let deadline = Instant::now() + TRANSIT_TIMEOUT;
        let mut collected = Vec::new();
        let mut prefetch = 1;
        for _ in 0..MAX_COLLECTORS {
            while let Some(delivery) = self.next_in_transit(deadline).await? {
                collected.push(delivery);
            }
            if self.is_idle() || !self.is_full() || !self.may_collect(affordable) {
                break;
            }
            self.retire_window();
            self.add_consumer(prefetch).await?;
            prefetch = MAX_COLLECTOR_PREFETCH.min(2 * prefetch);
        }
        self.latest_returns = 0;
        Ok(collected)
    }

    /// Returns how many of the queue's consumers belong to this reader.
    pub(super) fn consumers(&self) -> usize {
        self.windows().map(PrefetchWindow::consumers).sum::<usize>()
            + self.served.len()
            + usize::from(self.waiting.is_some())
    }

    /// Returns `true` if both channels hold messages, whose order a close would not keep.
    pub(super) fn uses_both_channels(&self) -> bool {
        self.window_channel.unacked() > 0 && self.pull_channel.unacked() > 0
    }

    /// Fetches one message regardless of the prefetch window.
    pub(super) async fn get(&mut self) -> Result<Fetched> {
        if !self.refuses_get {
            match self.pull_channel.get().await {
                Ok(Some(delivery)) => {
                    self.latest_returns = returns(&delivery);
                    return Ok(Fetched::Message(Box::new(tagged(true, delivery))));
                }
                Ok(None) => return Ok(Fetched::Empty),
                Err(error) if !matches!(reply(&error), Some((RESOURCE_LOCKED, _))) => {
                    return Err(error);
                }
                // RabbitMQ has closed the channel. It had no messages, because this was its first
                // request.
                Err(_) => self.pull_channel.close().await?,
            }
            self.refuses_get = true;
        }
        Ok(Fetched::SingleActiveConsumer)
    }

    /// Returns whether the queue can bear another consumer for [`Self::wait_for_message`].
    pub(super) fn may_wait(&self) -> bool {
        self.served.len() < MAX_SERVED_CONSUMERS
    }

    /// Asks RabbitMQ to send one message, regardless of the prefetch window, as soon as it has one.
    pub(super) async fn wait_for_message(&mut self) -> Result<()> {
        self.waiting = Some(self.pull_channel.consume(1).await?);
        Ok(())
    }

    /// Withdraws the request of [`Self::wait_for_message`], and requeues its message if that is in
    /// transit.
    pub(super) async fn stop_waiting(&mut self) -> Result<()> {
        match self.waiting.take() {
            Some(consumer) => cancel_and_requeue_unread(&mut self.pull_channel, consumer).await,
            None => Ok(()),
        }
    }

    /// Waits for the next delivery that is in transit to a consumer. Returns `None` if the
    /// consumers are full, if the queue is empty, or at `deadline`. A non-empty queue may be
    /// reserved for another process's consumer.
    pub(super) async fn next_in_transit(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<(Tag, Delivery)>> {
        let mut is_queue_empty = false;
        loop {
            if let Some(delivery) = self.next().now_or_never() {
                return delivery.map(Some);
            }
            if is_queue_empty || self.is_full() || Instant::now() >= deadline {
                return Ok(None);
            }
            let channel = if self.waiting.is_some() {
                &mut self.pull_channel
            } else {
                &mut self.window_channel
            };
            is_queue_empty = channel.is_queue_empty().await?;
            if !is_queue_empty
                && let Ok(delivery) = timeout(TRANSIT_POLL_INTERVAL, self.next()).await
            {
                return delivery.map(Some);
            }
        }
    }

    /// Settles `tags`. If that empties a full window whose size is not `prefetch`, ends the window
    /// instead of letting RabbitMQ refill it. Otherwise, the window's acks are withheld until
    /// [`Self::send_withheld_acks`].
    pub(super) async fn settle(
        &mut self,
        tags: &[Tag],
        disposition: Disposition,
        prefetch: u16,
    ) -> Result<()> {
        let (pulled, mut prefetched) = split(tags);
        self.cancel_served(&pulled).await?;
        self.pull_channel.settle(pulled, disposition).await?;
        if prefetched.is_empty() {
            return Ok(());
        }

        // A waiting consumer would compete with the window, and their deliveries could be out of
        // order.
        self.stop_waiting().await?;
        self.window.withhold(&mut prefetched, disposition);
        for window in self.retired.iter_mut().rev() {
            window.withhold(&mut prefetched, disposition);
        }
        if prefetch != self.window.size() && self.window.is_done() {
            self.retire_window();
        }
        let done: Vec<_> = self.retired.extract_if(.., |it| it.is_done()).collect();
        for window in done {
            window.end(&mut self.window_channel).await?;
        }
        // The rest is of windows that have been cancelled.
        self.window_channel.settle(prefetched, disposition).await
    }

    /// Sends the current window's acks, which lets RabbitMQ refill it.
    pub(super) async fn send_withheld_acks(&mut self) -> Result<()> {
        self.window.send_withheld(&mut self.window_channel).await
    }

    /// Ends the prefetch window, and requeues `tags` and the messages in transit in their order of
    /// arrival.
    pub(super) async fn release(&mut self, mut tags: Vec<Tag>) -> Result<()> {
        let deadline = Instant::now() + TRANSIT_TIMEOUT;
        self.end_withholding().await?;
        let is_whole_window =
            tags.len() == self.window_channel.unacked() && !tags.iter().any(|tag| tag.is_pulled);
        if is_whole_window && !self.pull_channel.may_hold_acks() {
            return self.close_window().await;
        }

        // Closing the channel would requeue messages that the application holds, or put them ahead
        // of pulled messages. A cancel requeues the messages in transit first, so wait for them.
        self.stop_waiting().await?;
        while let Some((tag, _)) = self.next_in_transit(deadline).await? {
            tags.push(tag);
        }

        tags.extend(self.cancel_window().await?.into_iter().map(|(tag, _)| tag));
        if self.pull_channel.may_hold_acks() {
            // Any request flushes the acks. After the requeues, it would take the oldest message
            // and put it last.
            self.wait_for_message().await?;
            tags.extend(self.next_in_transit(deadline).await?.map(|(tag, _)| tag));
            self.stop_waiting().await?;
        }
        self.requeue(&tags).await
    }

    /// Requeues `tags` in the given order. If they are prefetched, their window must have ended.
    async fn requeue(&mut self, tags: &[Tag]) -> Result<()> {
        for run in tags.chunk_by(|one, other| one.is_pulled == other.is_pulled) {
            let (pulled, prefetched) = split(run);
            self.cancel_served(&pulled).await?;
            self.pull_channel.nack(pulled).await?;
            self.window_channel.nack(prefetched).await?;
        }
        Ok(())
    }

    /// Sends every withheld ack, because the window channel's other messages are about to return.
    async fn end_withholding(&mut self) -> Result<()> {
        let withholding: Vec<_> = self
            .retired
            .extract_if(.., |it| it.withheld() > 0)
            .collect();
        for window in withholding {
            window.end(&mut self.window_channel).await?;
        }
        self.send_withheld_acks().await
    }

    /// Closes the window channel, which requeues its messages in order.
    pub(super) async fn close_window(&mut self) -> Result<()> {
        self.send_withheld_acks().await?;
        if self.window_channel.may_hold_acks() && self.window.size() > 0 {
            // Let the acks refill the window first, so that flushing them cannot take a message out
            // of order.
            self.stop_waiting().await?;
            let deadline = Instant::now() + TRANSIT_TIMEOUT;
            while self.next_in_transit(deadline).await?.is_some() {}
            if self.is_full() && self.window.is_first() {
                // Only a processed ack makes room for a message, and the channel has had no other
                // consumers.
                self.window_channel.confirm_acks();
            }
        }
        self.end_withholding().await?;
        self.window_channel.close().await?;
        self.window = PrefetchWindow::default();
        self.retired.clear();
        Ok(())
    }

    /// Cancels the window's consumers and the served consumers, and returns the window's unread
    /// deliveries.
    pub(super) async fn cancel_consumers(&mut self) -> Result<Vec<(Tag, Delivery)>> {
        self.cancel_served(&self.served.keys().copied().collect::<Vec<_>>())
            .await?;
        self.cancel_window().await
    }

    /// Cancels the window's consumers and returns their unread deliveries.
    async fn cancel_window(&mut self) -> Result<Vec<(Tag, Delivery)>> {
        self.retire_window();
        let mut unread = Vec::new();
        for window in take(&mut self.retired) {
            unread.extend(window.end(&mut self.window_channel).await?);
        }
        Ok(unread
            .into_iter()
            .map(|delivery| tagged(false, delivery))
            .collect())
    }

    /// Cancels the consumers that received `tags`, so that settling these messages does not fetch
    /// more.
    async fn cancel_served(&mut self, tags: &[u64]) -> Result<()> {
        for tag in tags {
            if let Some(consumer) = self.served.remove(tag) {
                cancel_and_requeue_unread(&mut self.pull_channel, consumer).await?;
            }
        }
        Ok(())
    }

    /// Closes the channels, which requeues the unacknowledged messages.
    pub(super) async fn close(&mut self) -> Result<()> {
        self.end_withholding().await?;
        // After the window's requeue, this would take the oldest message and put it last.
        self.pull_channel.flush_acks().await;
        self.window_channel.close().await?;
        self.pull_channel.close().await
    }

    /// Deletes the queue of a subscription to `topic`. The reader must have been closed.
    pub(super) async fn delete_queue(&mut self, topic: &Destination) -> Result<()> {
        self.window_channel.delete_queue(topic).await?;
        self.window_channel.close().await
    }
}

/// Returns whether `error` means that RabbitMQ has cancelled a consumer.
pub(super) fn is_cancellation(error: &lapin::Error) -> bool {
    matches!(error.kind(), ErrorKind::IOError(error) if error.kind() == io::ErrorKind::NotFound)
}

/// Returns how often RabbitMQ has taken `delivery` back.
pub(super) fn returns(delivery: &Delivery) -> u32 {
    if delivery.redelivered {
        requeue_count(&delivery.properties)
    } else {
        0
    }
}

fn tagged(is_pulled: bool, delivery: Delivery) -> (Tag, Delivery) {
    (
        Tag {
            is_pulled,
            delivery_tag: delivery.delivery_tag,
        },
        delivery,
    )
}

/// Returns the delivery tags of the pull channel and those of the window channel.
fn split(tags: &[Tag]) -> (Vec<u64>, Vec<u64>) {
    let mut pulled = Vec::new();
    let mut prefetched = Vec::new();
    for tag in tags {
        if tag.is_pulled {
            pulled.push(tag.delivery_tag);
        } else {
            prefetched.push(tag.delivery_tag);
        }
    }
    (pulled, prefetched)
}

/// Cancels `consumer`. Its unread deliveries are not handed to the application, because a node
/// failure would not requeue them.
async fn cancel_and_requeue_unread(channel: &mut QueueChannel, consumer: Consumer) -> Result<()> {
    let unread = channel.cancel(consumer).await?;
    channel
        .nack(
            unread
                .iter()
                .map(|delivery| delivery.delivery_tag)
                .collect(),
        )
        .await
}
