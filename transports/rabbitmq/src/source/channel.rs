//! An AMQP channel that consumes from one queue and tracks the unacknowledged deliveries.
//!
//! When a node fails, a quorum queue requeues the messages of that node's consumers, except for consumers that
//! had been cancelled. Their messages stay unavailable until the node returns. The channel therefore *retires* a
//! consumer instead of cancelling it. A retired consumer stays registered, but receives nothing because its
//! prefetch window is full. An ack would free space in that window, so the channel withholds the consumer's acks.
//! It cancels the consumer and sends the acks when all of the consumer's messages have been processed, when
//! [`MAX_ACK_DELAY`] has elapsed, or when it has to requeue messages or close.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions, BasicQosOptions,
    QueueDeleteOptions,
};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Result};
use tokio::time::Instant;

use crate::error::REPLY_SUCCESS;
use crate::topology::inspect;

/// The maximum time for which an ack is withheld. It limits the number of duplicates after a process crash.
const MAX_ACK_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of retired consumers. A commit or a close needs one round trip to cancel each of them.
const MAX_RETIRED_CONSUMERS: usize = 100;

pub(crate) struct QueueChannel {
    connection: Arc<Connection>,
    channel: Channel,
    queue: ShortString,
    consumer: Option<AmqpConsumer>,
    /// The retired consumers, by their last delivery tag.
    retired: BTreeMap<u64, RetiredConsumer>,
    consumers_started: u64,
    unacked: BTreeSet<u64>,
    last_tag: u64,
}

struct AmqpConsumer {
    deliveries: lapin::Consumer,
    prefetch: u16,
    /// The consumer's first delivery tag. Lower tags belong to earlier consumers on the same channel.
    first_tag: u64,
    unacked: usize,
}

impl AmqpConsumer {
    /// Cancels the consumer and returns its unread deliveries.
    async fn cancel(self, channel: &Channel) -> Result<Vec<Delivery>> {
        channel.basic_cancel(self.deliveries.tag(), BasicCancelOptions::default()).await?;
        self.deliveries.try_collect().await
    }
}

/// A replaced AMQP consumer that stays registered with RabbitMQ until its messages have been processed.
struct RetiredConsumer {
    consumer: AmqpConsumer,
    withheld_acks: Vec<u64>,
    /// The time at which to cancel the consumer even if it has unprocessed messages. Set by the first ack.
    deadline: Option<Instant>,
}

impl QueueChannel {
    pub(crate) async fn open(connection: Arc<Connection>, queue: ShortString) -> Result<Self> {
        let channel = connection.create_channel().await?;
        Ok(Self {
            connection,
            channel,
            queue,
            consumer: None,
            retired: BTreeMap::new(),
            consumers_started: 0,
            unacked: BTreeSet::new(),
            last_tag: 0,
        })
    }

    /// Returns the prefetch count of the AMQP consumer, or 0 if there is no consumer.
    pub(super) fn prefetch(&self) -> u16 {
        self.consumer.as_ref().map_or(0, |consumer| consumer.prefetch)
    }

    /// Returns `true` if the prefetch window is full or there is no consumer. In either case, no message can
    /// be on its way from RabbitMQ.
    pub(super) fn is_full(&self) -> bool {
        self.consumer.as_ref().is_none_or(|consumer| consumer.unacked >= consumer.prefetch.into())
    }

    /// Returns `true` if the current AMQP consumer replaces a retired consumer and has not received a message.
    pub(super) fn is_replacement_idle(&self) -> bool {
        !self.retired.is_empty() && self.consumer.as_ref().is_some_and(|it| it.first_tag > self.last_tag)
    }

    /// Returns the time at which [`Self::ack`] must be called to send overdue acks.
    pub(super) fn ack_deadline(&self) -> Option<Instant> {
        self.retired.values().filter_map(|retired| retired.deadline).min()
    }

    /// Returns the number of messages that the channel has received.
    pub(super) fn received(&self) -> u64 {
        self.last_tag
    }

    /// Waits for the next delivery. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Delivery> {
        let Some(consumer) = &mut self.consumer else { return pending().await };
        let cancelled = || io::Error::other(format!("queue `{}` was deleted or is unavailable", self.queue));
        let delivery = consumer.deliveries.next().await.ok_or_else(cancelled)??;
        consumer.unacked += 1;
        self.record(&delivery);
        Ok(delivery)
    }

    fn record(&mut self, delivery: &Delivery) {
        self.last_tag = delivery.delivery_tag;
        self.unacked.insert(delivery.delivery_tag);
    }

    pub(super) async fn consume(&mut self, prefetch: u16) -> Result<()> {
        self.channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
        self.consumers_started += 1;
        // RabbitMQ requeues the messages of a channel in the order of their consumer tags.
        let tag = format!("corriere-{:012}", self.consumers_started).into();
        let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
        let deliveries = self.channel.basic_consume(self.queue.clone(), tag, options, arguments).await?;
        self.consumer = Some(AmqpConsumer { deliveries, prefetch, first_tag: self.last_tag + 1, unacked: 0 });
        Ok(())
    }

    /// Retires the AMQP consumer. Returns `false` if its prefetch window is not full, or if too many consumers
    /// are already retired.
    pub(super) fn try_retire(&mut self) -> bool {
        if !self.is_full() || self.retired.len() == MAX_RETIRED_CONSUMERS {
            return false;
        }
        if let Some(consumer) = self.consumer.take() {
            let retired = RetiredConsumer { consumer, withheld_acks: Vec::new(), deadline: None };
            self.retired.insert(self.last_tag, retired);
        }
        true
    }

    /// Cancels all retired consumers and sends their withheld acks.
    pub(super) async fn cancel_retired(&mut self) -> Result<()> {
        self.cancel_retired_if(|_| true).await
    }

    async fn cancel_retired_if(&mut self, is_due: impl Fn(&RetiredConsumer) -> bool) -> Result<()> {
        let due: Vec<_> = self.retired.extract_if(.., |_, retired| is_due(retired)).collect();
        for (_, RetiredConsumer { consumer, withheld_acks, .. }) in due {
            // After a network partition, RabbitMQ resets the window and can deliver to a retired consumer.
            for delivery in consumer.cancel(&self.channel).await? {
                delivery.nack(BasicNackOptions { multiple: false, requeue: true }).await?;
            }
            self.send_acks(withheld_acks).await?;
        }
        Ok(())
    }

    /// Cancels the AMQP consumer and returns the deliveries that had not been read from it yet. Messages that
    /// were delivered to the consumer can still be settled afterwards.
    pub(super) async fn cancel(&mut self) -> Result<Vec<Delivery>> {
        let Some(consumer) = self.consumer.take() else { return Ok(Vec::new()) };
        let remaining = consumer.cancel(&self.channel).await?;
        for delivery in &remaining {
            self.record(delivery);
        }
        Ok(remaining)
    }

    /// Returns `true` if the queue has no ready messages. In that case, also waits until the deliveries in
    /// transit to this channel have arrived.
    pub(super) async fn is_queue_empty(&self) -> Result<bool> {
        if inspect(&self.channel, &self.queue).await?.message_count() > 0 {
            return Ok(false);
        }
        // The response can overtake deliveries inside RabbitMQ, but a second response follows them.
        self.channel.basic_qos(self.prefetch(), BasicQosOptions::default()).await.map(|()| true)
    }

    /// Acknowledges `tags`, but withholds the acks of retired consumers. Cancels each retired consumer that has
    /// no unprocessed messages left or whose acks are overdue.
    pub(super) async fn ack(&mut self, mut tags: Vec<u64>) -> Result<()> {
        let now = Instant::now();
        tags.retain(|&tag| match self.retired.range_mut(tag..).next() {
            Some((_, retired)) if tag >= retired.consumer.first_tag => {
                retired.withheld_acks.push(tag);
                retired.deadline.get_or_insert(now + MAX_ACK_DELAY);
                false
            }
            _ => true,
        });
        self.send_acks(tags).await?;
        self.cancel_retired_if(|retired| {
            retired.withheld_acks.len() == retired.consumer.unacked
                || retired.deadline.is_some_and(|deadline| deadline <= now)
        })
        .await
    }

    async fn send_acks(&mut self, tags: Vec<u64>) -> Result<()> {
        let frames = self.settle(tags);
        try_join_all(frames.map(|(tag, multiple)| self.channel.basic_ack(tag, BasicAckOptions { multiple })))
            .await
            .map(drop)
    }

    /// Cancels all consumers, including the retired ones. Requeues `tags` together with any deliveries that the
    /// caller has not received.
    pub(super) async fn requeue(&mut self, mut tags: Vec<u64>) -> Result<()> {
        self.cancel_retired().await?;
        if self.consumer.is_some() && tags.len() == self.unacked.len() {
            // Cancelling would requeue the messages in transit ahead of `tags`. Closing the channel keeps the order.
            self.channel.close(REPLY_SUCCESS, "OK".into()).await?;
            *self = Self::open(Arc::clone(&self.connection), self.queue.clone()).await?;
            return Ok(());
        }
        tags.extend(self.cancel().await?.iter().map(|delivery| delivery.delivery_tag));
        for (tag, multiple) in self.settle(tags) {
            self.channel.basic_nack(tag, BasicNackOptions { multiple, requeue: true }).await?;
        }
        // A nack has no response. This round trip keeps a consumer on another channel from overtaking it.
        self.channel.basic_qos(0, BasicQosOptions::default()).await
    }

    /// Marks the delivery tags in `tags` as settled. Returns the tag and the `multiple` flag of each
    /// acknowledgement frame to send. Tags that precede the oldest unacknowledged delivery are combined into
    /// one frame.
    fn settle(&mut self, mut tags: Vec<u64>) -> impl Iterator<Item = (u64, bool)> + use<> {
        tags.sort_unstable();
        tags.retain(|tag| self.unacked.remove(tag));
        if let Some(consumer) = &mut self.consumer {
            consumer.unacked -= tags.iter().filter(|tag| **tag >= consumer.first_tag).count();
        }
        let oldest = self.unacked.first().copied().unwrap_or(u64::MAX);
        let covered = tags.partition_point(|tag| *tag < oldest);
        tags.into_iter().skip(covered.saturating_sub(1)).map(move |tag| (tag, tag < oldest))
    }

    /// Closes the channel, which requeues the unacknowledged messages. If `delete_queue` is set, deletes the
    /// queue first.
    pub(super) async fn close(&mut self, delete_queue: bool) -> Result<()> {
        self.cancel_retired_if(|retired| !retired.withheld_acks.is_empty()).await?;
        self.cancel().await?;
        if delete_queue {
            self.channel.queue_delete(self.queue.clone(), QueueDeleteOptions::default()).await?;
        }
        self.channel.close(REPLY_SUCCESS, "OK".into()).await
    }
}
