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
use rdkafka::{ClientConfig, Offset};
use tokio::sync::{Notify, oneshot};

use super::client::{Client, Events};
use crate::blocking::{self, Detached};
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::error;
use crate::oauth::Tokens;

/// What the nodes have told the reader about its topic.
pub(super) struct Survey {
    pub(super) node_count: usize,
    pub(super) partition_count: i32,
    /// The requested partitions that have no leader.
    pub(super) leaderless: Vec<i32>,
    /// The offset after the last readable record of each other one.
    pub(super) ends: Vec<(i32, i64)>,
    /// A partition whose leader has not answered the query for the end offset.
    pub(super) unanswered: Option<i32>,
    /// Why the group's coordinator has not answered. It is asked only if there are no partitions.
    pub(super) coordinator_error: Option<KafkaError>,
}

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

    pub(super) fn client(&self) -> &Client {
        &self.0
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

    /// Asks for the topic's leaders, and for the ends of `partitions`.
    pub(super) fn start_survey(
        &self,
        cluster: Arc<Cluster>,
        partitions: Vec<i32>,
    ) -> oneshot::Receiver<KafkaResult<Survey>> {
        let (sender, result) = oneshot::channel();
        let topic = Arc::clone(&self.0.topic);
        let metadata = self.ask_for_metadata(partitions);
        tokio::spawn(async move {
            let survey = async {
                let (mut survey, led) = metadata.await.unwrap_or(Err(KafkaError::Canceled))?;
                // The reader must not ask for offsets itself, because that can crash a client that
                // fetches.
                for (&id, end) in led.iter().zip(cluster.log_ends(&topic, &led).await) {
                    match end {
                        Some(end) => survey.ends.push((id, end)),
                        None => survey.unanswered = Some(id),
                    }
                }
                Ok(survey)
            };
            _ = sender.send(survey.await);
        });
        result
    }

    /// Returns a survey without end offsets, and those of `partitions` that have a leader.
    fn ask_for_metadata(
        &self,
        partitions: Vec<i32>,
    ) -> oneshot::Receiver<KafkaResult<(Survey, Vec<i32>)>> {
        let client = self.0.clone();
        blocking::start(move || {
            let metadata = client
                .consumer
                .fetch_metadata(Some(&client.topic), REQUEST_TIMEOUT)?;
            let topic = metadata
                .topics()
                .first()
                .ok_or(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition))?;
            if let Some(code) = topic.error() {
                return Err(KafkaError::MetadataFetch(code.into()));
            }
            // librdkafka tells a member of a lost coordinator only by revoking its partitions. The
            // member cannot ask either, because its requests wait for as long as the group
            // rebalances.
            let mut coordinator_error = None;
            if partitions.is_empty() {
                let request = client.list(&[0], Offset::Invalid);
                coordinator_error = client
                    .consumer
                    .committed_offsets(request, REQUEST_TIMEOUT)
                    .err();
            }
            let has_leader = |id: &i32| {
                topic
                    .partitions()
                    .iter()
                    .any(|it| it.id() == *id && it.leader() >= 0)
            };
            let (led, leaderless): (Vec<_>, Vec<_>) = partitions.into_iter().partition(has_leader);
            let survey = Survey {
                node_count: metadata.brokers().len(),
                partition_count: topic.partitions().len() as i32,
                leaderless,
                ends: Vec::new(),
                unanswered: None,
                coordinator_error,
            };
            Ok((survey, led))
        })
    }
}
