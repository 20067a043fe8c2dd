//! Fetches the partitions that the receiver owns.
//!
//! The reader is a client of its own, outside the group. librdkafka pauses all partitions of a
//! member until it has answered a rebalance, and the answer has to wait for the handlers of the
//! partitions that move.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::Metadata;
use rdkafka::{ClientConfig, Offset};
use tokio::sync::Notify;

use super::client::{Client, Events};
use crate::blocking::{self, Detached};
use crate::cluster::REQUEST_TIMEOUT;
use crate::error;
use crate::oauth::Tokens;

/// The client that fetches. Its last clone must not be dropped on the async runtime.
///
/// The consumer is private, because a query for offsets could crash it. Only the
/// [observer](crate::observer) has such queries.
#[derive(Clone)]
pub(super) struct Reader(Client);

impl Reader {
    pub(super) async fn create(
        mut properties: ClientConfig,
        tokens: Option<Arc<Tokens>>,
        topic: Arc<str>,
        wake: Arc<Notify>,
    ) -> KafkaResult<Detached<Self>> {
        // The end of a partition proves that the reader fetches, even if there are no records.
        properties
            .set("enable.partition.eof", "true")
            .remove("group.instance.id");
        blocking::run(move || {
            Ok(Detached::new(Self(Client::new(
                &properties,
                tokens,
                topic,
                wake,
            )?)))
        })
        .await
    }

    pub(super) fn topic(&self) -> &str {
        &self.0.topic
    }

    /// Serves the next event.
    pub(super) fn poll(&self) -> KafkaResult<()> {
        match self.0.poll() {
            // librdkafka insists on a group's name and looks for its coordinator, although the
            // reader never joins.
            Err(error) if error::code(&error) == Some(Code::GroupAuthorizationFailed) => Ok(()),
            result => result,
        }
    }

    /// Gives a partition its own queue, before it is started. librdkafka stops fetching while that
    /// queue is full. Pausing the partition instead would discard what has been fetched.
    pub(super) fn split_queue(&self, partition: i32) -> KafkaResult<PartitionQueue<Events>> {
        let queue = self
            .0
            .consumer
            .split_partition_queue(&self.0.topic, partition);
        let mut queue = queue.ok_or(KafkaError::Rebalance(Code::UnknownPartition))?;
        let wake = Arc::clone(&self.0.consumer.context().wake);
        queue.set_nonempty_callback(move || wake.notify_one());
        Ok(queue)
    }

    /// Starts to fetch each partition from its offset.
    pub(super) fn start(&self, starts: &[(i32, i64)]) -> KafkaResult<()> {
        let start = |&(partition, offset)| {
            (
                String::from(&*self.0.topic),
                partition,
                Offset::Offset(offset),
            )
        };
        self.0
            .consumer
            .incremental_assign(&starts.iter().map(start).collect())
    }

    /// Continues a started partition at `offset`. librdkafka discards what it has fetched so far.
    pub(super) fn seek(&self, partition: i32, offset: i64) -> KafkaResult<()> {
        self.0.consumer.seek(
            &self.0.topic,
            partition,
            Offset::Offset(offset),
            Duration::ZERO,
        )
    }

    pub(super) fn stop(&self, partitions: &[i32]) -> KafkaResult<()> {
        self.0
            .consumer
            .incremental_unassign(&self.0.list(partitions, Offset::Invalid))
    }

    /// Returns the offset after the last record or transaction marker that was polled from each
    /// partition.
    pub(super) fn positions(&self, partitions: &[i32]) -> KafkaResult<Vec<Option<i64>>> {
        self.0
            .read(&self.0.consumer.position()?, partitions, |offset, _| offset)
    }

    /// Asks for the nodes, and for the topic's partitions. This method blocks.
    pub(super) fn metadata(&self) -> KafkaResult<Metadata> {
        self.0
            .consumer
            .fetch_metadata(Some(&self.0.topic), REQUEST_TIMEOUT)
    }

    /// Checks that the group's coordinator answers. This method blocks.
    pub(super) fn probe_coordinator(&self) -> KafkaResult<()> {
        let request = self.0.list(&[0], Offset::Invalid);
        self.0
            .consumer
            .committed_offsets(request, REQUEST_TIMEOUT)
            .map(drop)
    }
}
