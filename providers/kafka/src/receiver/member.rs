//! Membership in a consumer group: rebalances, start positions and commits.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::provider::StartPosition;
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::checkpoint::{Checkpoint, Commit, initial_commit};
use super::client::{Client, Rebalance};
use crate::blocking::{self, Detached};
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::error;
use crate::oauth::Tokens;

const REFUSAL_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay of a commit whose connection has failed, which must outlast the search for the
/// coordinator. When librdkafka has found that, it fails the queued requests, and a failed commit
/// makes it search again. No heartbeat is sent meanwhile.
const RETRY_BACKOFF_MILLIS: &str = "1000";

/// The member for one topic. Dropping it leaves the group without a commit.
pub(super) struct Member(Client);

impl Member {
    pub(super) async fn create(
        mut properties: ClientConfig,
        tokens: Option<Arc<Tokens>>,
        topic: Arc<str>,
        wake: Arc<Notify>,
    ) -> KafkaResult<Detached<Self>> {
        properties
            .set("retry.backoff.ms", RETRY_BACKOFF_MILLIS)
            .set("retry.backoff.max.ms", RETRY_BACKOFF_MILLIS);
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

    /// Commits the start position of a new group. Without this commit, a subscription would miss
    /// what is sent before its first assignment. Returns the position instead if the group is
    /// already consuming another topic, because only its members can commit then.
    pub(super) async fn fix_start(
        &self,
        cluster: &Cluster,
        partitions: &[i32],
        start: StartPosition,
    ) -> KafkaResult<Commit> {
        let unstarted = self.unstarted(partitions).await?;
        let mut commit =
            initial_commit(cluster.find_start(&self.0.topic, &unstarted, start).await?);
        // If another process has subscribed in the meantime, these later offsets would skip its
        // messages.
        let unstarted = self.unstarted(&unstarted).await?;
        commit.retain(|(id, _)| unstarted.contains(id));
        if commit.is_empty() {
            return Ok(commit);
        }
        match self.commit(commit.clone()).await {
            Err(KafkaError::ConsumerCommit(Code::UnknownMemberId | Code::IllegalGeneration)) => {
                Ok(commit)
            }
            result => result.map(|()| Commit::new()),
        }
    }

    /// Waits until Kafka refuses the member. Without a permission on the group, its requests would
    /// only time out.
    pub(super) async fn wait_for_refusal(&self) -> KafkaError {
        loop {
            match self.poll() {
                Err(error) if error::is_permanent(&error) => return error,
                _ => sleep(REFUSAL_POLL_INTERVAL).await,
            }
        }
    }

    /// Commits the `starts` that are still missing, once the member has joined. The next process
    /// would otherwise take their partitions for added ones.
    pub(super) async fn commit_missing(
        &self,
        starts: &HashMap<i32, Checkpoint>,
    ) -> KafkaResult<()> {
        let ids = Vec::from_iter(starts.keys().copied());
        let missing = ids
            .iter()
            .zip(self.committed(&ids).await?)
            .filter(|(_, committed)| committed.is_none());
        let commit: Commit = missing.map(|(id, _)| (*id, starts[id].clone())).collect();
        if commit.is_empty() {
            Ok(())
        } else {
            self.commit(commit).await
        }
    }

    /// Returns the partitions that begin at the start position. Another client commits only those
    /// that have had records, but this provider commits all, so one that it has missed was added
    /// later.
    async fn unstarted(&self, partitions: &[i32]) -> KafkaResult<Vec<i32>> {
        let are_own = self
            .read_commits(partitions, |_, metadata| Checkpoint::is_own(metadata))
            .await?;
        if are_own.contains(&Some(true)) {
            return Ok(Vec::new());
        }
        Ok(partitions
            .iter()
            .zip(are_own)
            .filter(|(_, is_own)| is_own.is_none())
            .map(|(id, _)| *id)
            .collect())
    }

    /// Returns the group's last commit for each partition.
    pub(super) async fn committed(
        &self,
        partitions: &[i32],
    ) -> KafkaResult<Vec<Option<Checkpoint>>> {
        self.read_commits(partitions, Checkpoint::parse).await
    }

    async fn read_commits<T>(
        &self,
        partitions: &[i32],
        convert: fn(i64, &str) -> T,
    ) -> KafkaResult<Vec<Option<T>>> {
        if partitions.is_empty() {
            return Ok(Vec::new());
        }
        let consumer = Arc::clone(&self.0.consumer);
        let request = self.0.list(partitions, Offset::Invalid);
        let response =
            blocking::run(move || consumer.committed_offsets(request, REQUEST_TIMEOUT)).await?;
        self.0.read(&response, partitions, convert)
    }

    pub(super) async fn commit(&self, commit: Commit) -> KafkaResult<()> {
        self.start_commit(commit)
            .await
            .unwrap_or(Err(KafkaError::Canceled))
            .map(drop)
    }

    /// Starts a commit, which the channel returns when Kafka has stored it.
    pub(super) fn start_commit(&self, commit: Commit) -> oneshot::Receiver<KafkaResult<Commit>> {
        let client = self.0.clone();
        blocking::start(move || {
            let mut list = TopicPartitionList::new();
            for (partition, checkpoint) in &commit {
                let mut entry = list.add_partition(&client.topic, *partition);
                entry.set_offset(Offset::Offset(checkpoint.offset))?;
                entry.set_metadata(checkpoint.to_metadata());
            }
            client.consumer.commit(&list, CommitMode::Sync)?;
            Ok(commit)
        })
    }

    pub(super) fn join(&self) -> KafkaResult<()> {
        self.0.consumer.subscribe(&[&self.0.topic])
    }

    /// Serves the next event. Regular calls also tell the group that this member is alive.
    pub(super) fn poll(&self) -> KafkaResult<()> {
        self.0.poll()
    }

    pub(super) fn pending_rebalance(&self) -> Option<Rebalance> {
        self.0.consumer.context().rebalances.lock().front().cloned()
    }

    /// Returns `true` if the group has already given this member's partitions to others.
    pub(super) fn is_evicted(&self) -> bool {
        self.0.consumer.assignment_lost()
    }

    /// Lets the group continue with the pending rebalance.
    pub(super) fn complete_rebalance(&self) -> KafkaResult<()> {
        let rebalance = self.0.consumer.context().rebalances.lock().pop_front();
        rebalance.map_or(Ok(()), |rebalance| rebalance.answer(&self.0.consumer))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // librdkafka does not close a consumer while a rebalance is pending.
        self.0
            .consumer
            .context()
            .is_closing
            .store(true, Ordering::Relaxed);
        while self.pending_rebalance().is_some() {
            let _ = self.complete_rebalance();
        }
    }
}
