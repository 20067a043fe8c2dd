//! An AMQP channel that receives from one queue and tracks its unacknowledged deliveries.
//!
//! RabbitMQ passes a channel's acks to a quorum queue as one command per frame and consumer, where
//! each `basic.get` counts as a consumer. While too many commands await replication, the channel
//! holds further acks back, and it discards them if it is closed. Their messages are then
//! redelivered. AMQP does not confirm acks, but the queue answers `basic.get`, `basic.consume` and
//! `basic.cancel` only after the earlier commands, which makes the channel send the acks that it
//! held. [`QueueChannel::close`] makes such a request if necessary.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions,
    BasicQosOptions, BasicRejectOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Connection, Consumer, Result};
use tokio::time::{Instant, sleep};

use crate::error::REPLY_SUCCESS;
use crate::names::{binding_key, exchange};
use crate::topology::inspect;

/// How long to wait for a closed channel's consumers to disappear. New consumers of other processes
/// can hide that.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of unreplicated commands beyond which RabbitMQ holds acks back
/// (`quorum_commands_soft_limit`).
const MAX_PENDING_COMMANDS: usize = 32;

/// How a message leaves its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Disposition {
    Acknowledge,
    /// RabbitMQ passes the message to the queue's dead-letter exchange.
    Reject,
}

/// A worst-case estimate of what RabbitMQ has done with a channel's acks.
#[derive(Default)]
struct AckBacklog {
    /// The number of consumers that the channel has had, including one for each `basic.get`.
    consumers: usize,
    /// The number of commands that may not have been replicated.
    commands: usize,
    may_be_held: bool,
}

impl AckBacklog {
    fn record_acks(&mut self, messages: usize, frames: usize) {
        if messages > 0 {
            self.commands += messages.min(frames.saturating_mul(self.consumers));
            self.may_be_held = self.commands > MAX_PENDING_COMMANDS;
        }
    }

    /// Records that the queue has answered a request. The held acks are now on their way, one
    /// command per consumer.
    fn record_answer(&mut self) {
        self.commands = self
            .commands
            .saturating_sub(MAX_PENDING_COMMANDS)
            .min(self.consumers);
        self.may_be_held = false;
    }
}

/// A channel that is opened on first use.
pub(super) struct QueueChannel {
    connection: Arc<Connection>,
    pub(super) queue: ShortString,
    /// Whether the queue is exclusive to the connection. Such a queue is not replicated, so no acks
    /// are held back.
    is_exclusive: bool,
    channel: Option<Channel>,
    /// The unsettled delivery tags up to `last_tag`, including those of deliveries that have not
    /// been read yet.
    unacked: BTreeSet<u64>,
    last_tag: u64,
    consumers_started: u64,
    /// The consumers that have not been cancelled. They can have messages that have not arrived
    /// yet.
    active_consumers: usize,
    backlog: AckBacklog,
    /// The consumer that [`Self::flush_acks`] has started. It is never read, and dropping it would
    /// cancel it.
    flusher: Option<Consumer>,
}

impl QueueChannel {
    pub(super) fn new(connection: Arc<Connection>, queue: ShortString, is_exclusive: bool) -> Self {
        Self {
            connection,
            queue,
            is_exclusive,
            channel: None,
            unacked: BTreeSet::new(),
            last_tag: 0,
            consumers_started: 0,
            active_consumers: 0,
            backlog: AckBacklog::default(),
            flusher: None,
        }
    }

    async fn open(&mut self) -> Result<&Channel> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => self.connection.create_channel().await?,
        };
        Ok(self.channel.insert(channel))
    }

    pub(super) fn unacked(&self) -> usize {
        self.unacked.len()
    }

    pub(super) fn last_tag(&self) -> u64 {
        self.last_tag
    }

    /// Records a delivery that the caller has read from a consumer.
    pub(super) fn record(&mut self, delivery: &Delivery) {
        // A skipped tag belongs to another consumer's unread delivery, which a cumulative ack must
        // not cover.
        self.unacked
            .extend(self.last_tag + 1..=delivery.delivery_tag);
        self.last_tag = self.last_tag.max(delivery.delivery_tag);
    }

    pub(super) async fn get(&mut self) -> Result<Option<Delivery>> {
        let queue = self.queue.clone();
        let message = self
            .open()
            .await?
            .basic_get(queue, BasicGetOptions::default())
            .await?;
        self.backlog.record_answer();
        let Some(message) = message else {
            return Ok(None);
        };
        self.backlog.consumers += 1;
        self.record(&message.delivery);
        Ok(Some(message.delivery))
    }

    pub(super) async fn consume(&mut self, prefetch: u16) -> Result<Consumer> {
        self.consume_with(prefetch, FieldTable::default()).await
    }

    async fn consume_with(&mut self, prefetch: u16, arguments: FieldTable) -> Result<Consumer> {
        // RabbitMQ 3 requeues the messages of a channel in the order of their consumer tags.
        self.consumers_started += 1;
        let tag = format!("corriere-{:012}", self.consumers_started);
        let queue = self.queue.clone();
        let options = BasicConsumeOptions::default();
        let channel = self.open().await?;
        channel
            .basic_qos(prefetch, BasicQosOptions::default())
            .await?;
        let consumer = channel
            .basic_consume(queue, tag.into(), options, arguments)
            .await?;
        self.backlog.record_answer();
        self.backlog.consumers += 1;
        self.active_consumers += 1;
        Ok(consumer)
    }

    /// Cancels `consumer` and returns its unread deliveries. Its deliveries can still be settled
    /// afterwards.
    pub(super) async fn cancel(&mut self, consumer: Consumer) -> Result<Vec<Delivery>> {
        self.open()
            .await?
            .basic_cancel(consumer.tag(), BasicCancelOptions::default())
            .await?;
        self.backlog.record_answer();
        self.active_consumers = self.active_consumers.saturating_sub(1);
        let unread: Vec<_> = consumer.try_collect().await?;
        for delivery in &unread {
            self.record(delivery);
        }
        Ok(unread)
    }

    /// Returns `true` if the queue has no ready messages. In that case, also waits until the
    /// deliveries in transit to this channel have arrived.
    pub(super) async fn is_queue_empty(&mut self) -> Result<bool> {
        let queue = self.queue.clone();
        if inspect(self.open().await?, &queue).await?.message_count() > 0 {
            return Ok(false);
        }
        // The response can overtake deliveries inside RabbitMQ, but a second response follows them.
        self.round_trip().await.map(|()| true)
    }

    async fn round_trip(&mut self) -> Result<()> {
        self.open()
            .await?
            .basic_qos(0, BasicQosOptions::default())
            .await
    }

    pub(super) async fn settle(&mut self, tags: Vec<u64>, disposition: Disposition) -> Result<()> {
        if let Disposition::Acknowledge = disposition {
            return self.ack(tags).await;
        }
        self.backlog.record_acks(tags.len(), tags.len());
        for tag in tags {
            self.unacked.remove(&tag);
            self.open()
                .await?
                .basic_reject(tag, BasicRejectOptions { requeue: false })
                .await?;
        }
        Ok(())
    }

    /// Acknowledges `tags`. The tags that precede the oldest unacknowledged delivery share one
    /// frame.
    async fn ack(&mut self, mut tags: Vec<u64>) -> Result<()> {
        tags.sort_unstable();
        tags.retain(|tag| self.unacked.remove(tag));
        let Some(channel) = &self.channel else {
            return Ok(());
        };
        let oldest = self.unacked.first().copied().unwrap_or(u64::MAX);
        let covered = tags.partition_point(|tag| *tag < oldest);
        let messages = tags.len();
        let frames = tags.into_iter().skip(covered.saturating_sub(1));
        self.backlog.record_acks(messages, frames.len());
        try_join_all(frames.map(|tag| {
            channel.basic_ack(
                tag,
                BasicAckOptions {
                    multiple: tag < oldest,
                },
            )
        }))
        .await
        .map(drop)
    }

    /// Returns `true` if RabbitMQ may be holding acks back, which closing the channel would
    /// discard.
    pub(super) fn may_hold_acks(&self) -> bool {
        self.backlog.may_be_held && !self.is_exclusive
    }

    /// Records that the queue is known to have processed every ack.
    pub(super) fn confirm_acks(&mut self) {
        self.backlog = AckBacklog {
            consumers: self.backlog.consumers,
            ..AckBacklog::default()
        };
    }

    /// Makes RabbitMQ send the acks that it may be holding back. This can take one message from the
    /// queue, so the channel must be closed next.
    pub(super) async fn flush_acks(&mut self) {
        if !self.may_hold_acks() {
            return;
        }
        // With a low priority, the consumer gets a message only if no other consumer has room for
        // it.
        let mut arguments = FieldTable::default();
        arguments.insert("x-priority".into(), AMQPValue::LongInt(i32::MIN));
        match self.consume_with(1, arguments).await {
            Ok(consumer) => self.flusher = Some(consumer),
            // The queue has been deleted or the channel has failed, so there are no acks left to
            // save.
            Err(_) => self.confirm_acks(),
        }
    }

    /// Requeues `tags` in the given order. A cumulative nack would order them by consumer instead.
    pub(super) async fn nack(&mut self, tags: Vec<u64>) -> Result<()> {
        if tags.is_empty() {
            return Ok(());
        }
        for tag in tags {
            self.unacked.remove(&tag);
            self.open()
                .await?
                .basic_nack(
                    tag,
                    BasicNackOptions {
                        multiple: false,
                        requeue: true,
                    },
                )
                .await?;
        }
        // A nack has no response. This round trip keeps a consumer on another channel from
        // overtaking it.
        self.round_trip().await
    }

    /// Deletes the queue of a subscription to `topic`.
    pub(super) async fn delete_queue(&mut self, topic: &Destination) -> Result<()> {
        let queue = self.queue.clone();
        let channel = self.open().await?;
        // RabbitMQ rejects a message that it routes to a queue that is being deleted, which would
        // fail the send.
        channel
            .queue_unbind(
                queue.clone(),
                exchange(topic).into(),
                binding_key(topic),
                FieldTable::default(),
            )
            .await?;
        channel
            .queue_delete(queue, QueueDeleteOptions::default())
            .await
            .map(drop)
    }

    /// Closes the channel, which ends its consumers and requeues its unacknowledged messages. The
    /// next use opens a new channel.
    pub(super) async fn close(&mut self) -> Result<()> {
        self.flush_acks().await;
        let _flusher = self.flusher.take();
        let may_have_messages = !self.unacked.is_empty() || self.active_consumers > 0;
        self.active_consumers = 0;
        self.backlog = AckBacklog::default();
        self.unacked.clear();
        self.last_tag = 0;
        let Some(channel) = self.channel.take() else {
            return Ok(());
        };
        if !channel.status().connected() {
            return Ok(());
        }
        if !may_have_messages || self.consumers_started == 0 || self.is_exclusive {
            return channel.close(REPLY_SUCCESS, "OK".into()).await;
        }

        // A quorum queue requeues the messages only after RabbitMQ has confirmed the close, at the
        // moment when it removes the channel's consumers. A consumer that started earlier would get
        // newer messages first.
        let observer = self.connection.create_channel().await?;
        let before = inspect(&observer, &self.queue)
            .await
            .map_or(0, |queue| queue.consumer_count());
        channel.close(REPLY_SUCCESS, "OK".into()).await?;
        let deadline = Instant::now() + REQUEUE_TIMEOUT;
        while before > 0
            && Instant::now() < deadline
            && inspect(&observer, &self.queue)
                .await
                .is_ok_and(|queue| queue.consumer_count() >= before)
        {
            sleep(REQUEUE_POLL_INTERVAL).await;
        }
        // RabbitMQ has already closed this channel if the queue was deleted.
        let _ = observer.close(REPLY_SUCCESS, "OK".into()).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cumulative_ack_counts_once_per_consumer() {
        for (consumers, may_be_held) in [(1, false), (100, true)] {
            let mut backlog = AckBacklog {
                consumers,
                ..AckBacklog::default()
            };
            backlog.record_acks(100, 1);
            assert_eq!(backlog.may_be_held, may_be_held);
        }
    }

    #[test]
    fn acks_that_an_answer_has_released_can_hold_up_later_acks() {
        for (consumers, may_be_held) in [(1, false), (100, true)] {
            let mut backlog = AckBacklog {
                consumers,
                ..AckBacklog::default()
            };
            backlog.record_acks(100, 100);
            backlog.record_answer();
            assert!(!backlog.may_be_held);
            backlog.record_acks(1, 1);
            assert_eq!(backlog.may_be_held, may_be_held);
        }
    }
}
