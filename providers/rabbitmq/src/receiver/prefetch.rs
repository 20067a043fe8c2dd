//! The AMQP consumers that make up one prefetch window.

use std::collections::BTreeMap;
use std::mem::take;
use std::task::{Context, Poll};

use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::{Consumer, Result};

use super::channel::{Disposition, QueueChannel};

#[derive(Default)]
pub(super) struct PrefetchWindow {
    consumers: Vec<Consumer>,
    /// The sum of the consumers' prefetch counts.
    size: u16,
    /// The deliveries that have been taken from the consumers but not read, by their tags.
    arrived: BTreeMap<u64, Delivery>,
    /// The number of messages that have been read, and for which RabbitMQ has no ack or reject.
    unacked: usize,
    /// The acks and rejects that have not been sent, because each would make RabbitMQ refill the
    /// window.
    withheld: Vec<(u64, Disposition)>,
    /// The last delivery tag that belongs to an earlier window of the channel.
    start: u64,
}

impl PrefetchWindow {
    pub(super) fn size(&self) -> u16 {
        self.size
    }

    pub(super) fn consumers(&self) -> usize {
        self.consumers.len()
    }

    pub(super) fn is_first(&self) -> bool {
        self.start == 0
    }

    /// Returns `true` if no message can be on its way from RabbitMQ.
    pub(super) fn is_full(&self) -> bool {
        self.unacked >= self.size.into()
    }

    /// Returns `true` if the window is full, and the application has settled all of it.
    pub(super) fn is_done(&self) -> bool {
        self.is_full() && self.withheld.len() == self.unacked
    }

    pub(super) fn withheld(&self) -> usize {
        self.withheld.len()
    }

    /// Enlarges the window by `prefetch` messages.
    pub(super) async fn add_consumer(
        &mut self,
        channel: &mut QueueChannel,
        prefetch: u16,
    ) -> Result<()> {
        if self.consumers.is_empty() {
            self.start = channel.last_tag();
        }
        self.consumers.push(channel.consume(prefetch).await?);
        self.size += prefetch;
        Ok(())
    }

    /// Reads the next delivery, in the order in which RabbitMQ has sent them. Yields `None` if
    /// RabbitMQ has cancelled a consumer.
    pub(super) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Delivery>>> {
        if self.arrived.is_empty() {
            // An earlier delivery can reach one consumer while another is polled, so only a round
            // that finds nothing shows that none is missing.
            let mut has_found = true;
            while take(&mut has_found) {
                for consumer in &mut self.consumers {
                    while let Poll::Ready(delivery) = consumer.poll_next_unpin(context) {
                        let Some(delivery) = delivery.transpose()? else {
                            return Poll::Ready(Ok(None));
                        };
                        self.arrived.insert(delivery.delivery_tag, delivery);
                        has_found = true;
                    }
                }
            }
        }

        let Some((_, delivery)) = self.arrived.pop_first() else {
            return Poll::Pending;
        };
        self.unacked += 1;
        Poll::Ready(Ok(Some(delivery)))
    }

    /// Moves those of `tags` that are newer than the window's start to its withheld ones.
    pub(super) fn withhold(&mut self, tags: &mut Vec<u64>, disposition: Disposition) {
        if !self.consumers.is_empty() {
            let own = tags.extract_if(.., |tag| *tag > self.start);
            self.withheld.extend(own.map(|tag| (tag, disposition)));
        }
    }

    pub(super) async fn send_withheld(&mut self, channel: &mut QueueChannel) -> Result<()> {
        self.unacked -= self.withheld.len();
        for run in take(&mut self.withheld).chunk_by(|one, other| one.1 == other.1) {
            let tags = run.iter().map(|(tag, _)| *tag).collect();
            channel.settle(tags, run[0].1).await?;
        }
        Ok(())
    }

    /// Cancels the consumers, sends what was withheld, and returns the unread deliveries.
    pub(super) async fn end(mut self, channel: &mut QueueChannel) -> Result<Vec<Delivery>> {
        for delivery in self.arrived.values() {
            channel.record(delivery);
        }
        for consumer in take(&mut self.consumers) {
            let unread = channel.cancel(consumer).await?;
            let by_tag = unread.into_iter().map(|it| (it.delivery_tag, it));
            self.arrived.extend(by_tag);
        }
        self.send_withheld(channel).await?;
        Ok(self.arrived.into_values().collect())
    }
}
