//! Membership in a consumer group: rebalances, start positions and commits.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext, RebalanceProtocol};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};
use tokio::sync::{Notify, oneshot};

use super::checkpoint::Checkpoint;
use crate::blocking::{self, Detached};
use crate::cluster::REQUEST_TIMEOUT;
use crate::error;
use crate::oauth::{self, Tokens};
use crate::settings::Start;

/// Checkpoints by partition.
pub(super) type Commit = Vec<(i32, Checkpoint)>;

/// A change of this member's partitions. The group waits until [`Member::complete_rebalance`] is called.
#[derive(Clone)]
pub(super) enum Rebalance {
    Assign(Vec<i32>),
    Revoke(Vec<i32>),
}

/// A consumer of one topic. Dropping it leaves the group without a commit.
pub(super) struct Member {
    consumer: Arc<BaseConsumer<Events>>,
    topic: String,
}

impl Member {
    /// Creates a consumer that notifies `wake` when it has a record or an event.
    pub(super) async fn create(
        properties: ClientConfig,
        tokens: Option<Arc<Tokens>>,
        topic: String,
        wake: Arc<Notify>,
    ) -> KafkaResult<Detached<Self>> {
        blocking::run(move || {
            let uses_tokens = tokens.is_some();
            let events = Events { wake: Arc::clone(&wake), tokens, ..Events::default() };
            let mut consumer: BaseConsumer<Events> = properties.create_with_context(events)?;
            if uses_tokens {
                // The first event asks for the token, without which no request would be sent.
                drop(consumer.poll(Duration::ZERO));
            }
            consumer.set_nonempty_callback(move || wake.notify_one());
            Ok(Detached::new(Self { consumer: Arc::new(consumer), topic }))
        })
        .await
    }

    /// Commits the start position of a new group. Without this commit, a subscription would miss what is sent before
    /// its first assignment. Returns the position instead if the group is already consuming another topic, because only
    /// its members can commit then.
    pub(super) async fn fix_start(&self, partitions: &[i32], start: Start) -> KafkaResult<Commit> {
        if self.has_commits(partitions).await? {
            return Ok(Commit::new());
        }
        let ends = self.find_offsets(partitions, Offset::End).await?;
        let found = match start {
            Start::Latest => ends.clone(),
            Start::Earliest => self.find_offsets(partitions, Offset::Beginning).await?,
            Start::Time(millis) => self.find_offsets(partitions, Offset::Offset(millis)).await?,
        };
        let mut commit = Commit::new();
        for (index, partition) in partitions.iter().enumerate() {
            let offset = found[index].or(ends[index]).ok_or(KafkaError::OffsetFetch(Code::NoOffset))?;
            commit.push((*partition, Checkpoint { offset, ..Checkpoint::default() }));
        }
        // If another process has subscribed in the meantime, these later offsets would skip its messages.
        if self.has_commits(partitions).await? {
            return Ok(Commit::new());
        }
        match self.commit(commit.clone()).await {
            Err(KafkaError::ConsumerCommit(Code::UnknownMemberId | Code::IllegalGeneration)) => Ok(commit),
            result => result.map(|()| Commit::new()),
        }
    }

    async fn has_commits(&self, partitions: &[i32]) -> KafkaResult<bool> {
        Ok(self.committed(partitions).await?.iter().any(Option::is_some))
    }

    /// Returns the first offset of each partition at or after `time`, which can also be the beginning or the end.
    async fn find_offsets(&self, partitions: &[i32], time: Offset) -> KafkaResult<Vec<Option<i64>>> {
        let (consumer, request) = (Arc::clone(&self.consumer), self.list(partitions, time));
        let response = blocking::run(move || consumer.offsets_for_times(request, REQUEST_TIMEOUT)).await?;
        self.read(&response, partitions, |offset, _| offset)
    }

    /// Returns the group's last commit for each partition.
    pub(super) async fn committed(&self, partitions: &[i32]) -> KafkaResult<Vec<Option<Checkpoint>>> {
        if partitions.is_empty() {
            return Ok(Vec::new());
        }
        let (consumer, request) = (Arc::clone(&self.consumer), self.list(partitions, Offset::Invalid));
        let response = blocking::run(move || consumer.committed_offsets(request, REQUEST_TIMEOUT)).await?;
        self.read(&response, partitions, Checkpoint::parse)
    }

    /// Returns the offset after the last record or transaction marker that was polled from each partition.
    pub(super) fn positions(&self, partitions: &[i32]) -> KafkaResult<Vec<Option<i64>>> {
        self.read(&self.consumer.position()?, partitions, |offset, _| offset)
    }

    pub(super) async fn commit(&self, commit: Commit) -> KafkaResult<()> {
        self.start_commit(commit).await.unwrap_or(Err(KafkaError::Canceled)).map(drop)
    }

    /// Starts a commit, which the channel returns when Kafka has stored it.
    pub(super) fn start_commit(&self, commit: Commit) -> oneshot::Receiver<KafkaResult<Commit>> {
        let (consumer, topic) = (Arc::clone(&self.consumer), self.topic.clone());
        blocking::start(move || {
            let mut list = TopicPartitionList::new();
            for (partition, checkpoint) in &commit {
                let mut entry = list.add_partition(&topic, *partition);
                entry.set_offset(Offset::Offset(checkpoint.offset))?;
                entry.set_metadata(checkpoint.to_metadata());
            }
            consumer.commit(&list, CommitMode::Sync)?;
            Ok(commit)
        })
    }

    pub(super) fn join(&self) -> KafkaResult<()> {
        self.consumer.subscribe(&[&self.topic])
    }

    /// Takes `partitions` without joining the group, which saves the broker's wait for further members.
    pub(super) fn take_alone(&self, partitions: Vec<i32>) {
        self.consumer.context().defer(Rebalance::Assign(partitions));
    }

    /// Serves the next event. Regular calls also tell the group that this member is alive.
    pub(super) fn poll(&self) -> KafkaResult<()> {
        match self.consumer.poll(Duration::ZERO) {
            None => Ok(()),
            Some(Err(error)) => Err(error),
            // Each partition has its own queue. Continuing would lose this record.
            Some(Ok(_)) => Err(KafkaError::MessageConsumptionFatal(Code::Inconsistent)),
        }
    }

    /// Gives a partition its own queue, before it is assigned. librdkafka stops fetching while that queue is full.
    /// Pausing the partition instead would discard what has been fetched.
    pub(super) fn split_queue(&self, partition: i32) -> KafkaResult<PartitionQueue<Events>> {
        let queue = self.consumer.split_partition_queue(&self.topic, partition);
        let mut queue = queue.ok_or(KafkaError::Rebalance(Code::UnknownPartition))?;
        let wake = Arc::clone(&self.consumer.context().wake);
        queue.set_nonempty_callback(move || wake.notify_one());
        Ok(queue)
    }

    pub(super) fn pending_rebalance(&self) -> Option<Rebalance> {
        self.consumer.context().rebalances.lock().front().cloned()
    }

    /// Returns `true` if the group has already given this member's partitions to others.
    pub(super) fn is_evicted(&self) -> bool {
        self.consumer.assignment_lost()
    }

    /// Completes the pending rebalance. `starts` has the first offset of each assigned partition.
    pub(super) fn complete_rebalance(&self, starts: &[(i32, i64)]) -> KafkaResult<()> {
        let Some(rebalance) = self.consumer.context().rebalances.lock().pop_front() else { return Ok(()) };
        let (Rebalance::Assign(partitions) | Rebalance::Revoke(partitions)) = &rebalance;
        let mut list = self.list(partitions, Offset::Invalid);
        for (partition, offset) in starts {
            list.set_partition_offset(&self.topic, *partition, Offset::Offset(*offset))?;
        }
        apply(&self.consumer, &rebalance, &list)
    }

    fn list(&self, partitions: &[i32], offset: Offset) -> TopicPartitionList {
        partitions.iter().map(|partition| (self.topic.clone(), *partition, offset)).collect()
    }

    /// Converts the offset and the metadata of each partition that has an offset in `list`.
    fn read<T>(
        &self,
        list: &TopicPartitionList,
        partitions: &[i32],
        convert: fn(i64, &str) -> T,
    ) -> KafkaResult<Vec<Option<T>>> {
        let mut values = Vec::new();
        for partition in partitions {
            let entry = list.find_partition(&self.topic, *partition);
            let entry = entry.ok_or(KafkaError::OffsetFetch(Code::UnknownPartition))?;
            entry.error()?;
            values.push(match entry.offset() {
                Offset::Offset(offset) => Some(convert(offset, entry.metadata())),
                _ => None,
            });
        }
        Ok(values)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // librdkafka does not close a consumer while a rebalance is pending.
        self.consumer.context().is_closing.store(true, Ordering::Relaxed);
        while self.pending_rebalance().is_some() {
            let _ = self.complete_rebalance(&[]);
        }
    }
}

fn apply(
    consumer: &BaseConsumer<Events>,
    rebalance: &Rebalance,
    list: &TopicPartitionList,
) -> KafkaResult<()> {
    match (rebalance, consumer.rebalance_protocol()) {
        (Rebalance::Assign(_), RebalanceProtocol::Cooperative) => consumer.incremental_assign(list),
        (Rebalance::Revoke(_), RebalanceProtocol::Cooperative) => consumer.incremental_unassign(list),
        (Rebalance::Assign(_), _) => consumer.assign(list),
        (Rebalance::Revoke(_), _) => consumer.unassign(),
    }
}

/// The consumer's callbacks. Each wakes the receiver, because a poll serves only one event, and librdkafka signals
/// only the first event in an empty queue.
#[derive(Default)]
pub(super) struct Events {
    wake: Arc<Notify>,
    rebalances: Mutex<VecDeque<Rebalance>>,
    is_closing: AtomicBool,
    tokens: Option<Arc<Tokens>>,
}

impl Events {
    fn defer(&self, rebalance: Rebalance) {
        self.rebalances.lock().push_back(rebalance);
        self.wake.notify_one();
    }
}

impl ClientContext for Events {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _config: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.wake.notify_one();
        oauth::hand_over(self.tokens.as_deref())
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        error::log(level, facility, text);
        self.wake.notify_one();
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.log(RDKafkaLogLevel::Debug, "STATS", &String::from_utf8_lossy(statistics));
    }

    fn error(&self, _error: KafkaError, reason: &str) {
        self.log(RDKafkaLogLevel::Debug, "ERROR", reason);
    }
}

impl ConsumerContext for Events {
    fn rebalance(&self, consumer: &BaseConsumer<Self>, kind: RDKafkaRespErr, list: &mut TopicPartitionList) {
        let partitions = list.elements().iter().map(TopicPartitionListElem::partition).collect();
        let rebalance = match kind {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Rebalance::Assign(partitions),
            _ => Rebalance::Revoke(partitions),
        };
        if self.is_closing.load(Ordering::Relaxed) {
            let _ = apply(consumer, &rebalance, list);
        } else {
            self.defer(rebalance);
        }
    }

    fn commit_callback(&self, _result: KafkaResult<()>, _offsets: &TopicPartitionList) {
        self.wake.notify_one();
    }
}
