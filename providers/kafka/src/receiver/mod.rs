//! Consumes one queue or subscription as a member of its consumer group.

mod checkpoint;
mod ledger;
mod member;
mod partition;
mod turn;

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::provider::ProviderError;
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::{Notify, oneshot};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::checkpoint::Checkpoint;
use self::ledger::Ledger;
use self::member::{Commit, Member, Rebalance};
use self::partition::Partition;
use crate::blocking::Detached;
use crate::cluster::{Cluster, REQUEST_TIMEOUT, retry};
use crate::record::Tag;
use crate::settings::Start;
use crate::{error, names};

/// The time between commits while records are being settled.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
const LAG_INTERVAL: Duration = Duration::from_secs(5);
/// How long a handover or a durable acknowledgement waits for its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a receive that does not wait for messages still waits to join the group.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member stays in its group without consumers. By default, a broker delays a new join by 3 s.
const LINGER: Duration = Duration::from_secs(2);
/// The number of records that one partition supplies before the next has its turn.
const RECORDS_PER_ROUND: usize = 256;

pub(crate) struct KafkaReceiver {
    cluster: Arc<Cluster>,
    subscription: Subscription,
    topic: String,
    group: String,
    /// The assigned partitions. They refer to the consumer, so they must be dropped before `member`.
    partitions: Vec<Partition>,
    member: Detached<Member>,
    wake: Arc<Notify>,
    /// The start positions that the group did not accept before this member had joined.
    uncommitted_starts: HashMap<i32, Checkpoint>,
    /// The index of the partition that last supplied records.
    cursor: usize,
    has_joined: bool,
    /// The last time at which the receiver had a consumer.
    last_used: Instant,
    /// The time at which the revoked partitions are given up, even if they have unsettled records.
    handover_deadline: Option<Instant>,
    /// The commit that is in flight. There is at most one, so that they cannot overtake each other.
    commit: Option<oneshot::Receiver<KafkaResult<Commit>>>,
    has_commit_failed: bool,
    next_commit: Instant,
    next_lag_report: Instant,
}

impl KafkaReceiver {
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        subscription: &Subscription,
        client_id: Option<&str>,
    ) -> Result<Self, ProviderError> {
        let Subscription { destination, kind, .. } = subscription;
        let (topic, settings) = (names::topic(destination), &cluster.settings);
        let (group, mut start) = if destination.is_topic() {
            let start = if kind.is_durable() { settings.start } else { None };
            (names::subscription_group(kind, client_id), start.unwrap_or(Start::Latest))
        } else if destination.is_temporary() {
            (names::queue_group(&topic), Start::Earliest)
        } else {
            let group = settings.queue_group.clone().unwrap_or_else(|| names::queue_group(&topic));
            (group, settings.start.unwrap_or(Start::Earliest))
        };
        if subscription.is_retroactive {
            start = Start::Earliest;
        }

        let ids = Vec::from_iter(0..cluster.declare(destination).await?);
        cluster.check_dead_letter_topic(destination).await;
        let (mut properties, wake) = (cluster.properties.clone(), Arc::new(Notify::new()));
        properties.set("group.id", &group);
        let member =
            Member::create(properties, cluster.tokens.clone(), topic.clone(), Arc::clone(&wake)).await;
        let member = member.map_err(|error| error::rejected(error.to_string()))?;
        let failed = |error: KafkaError| error::convert(&error, &describe(&group, &topic));
        let uncommitted_starts = retry(|| member.fix_start(&ids, start)).await.map_err(failed)?;
        if destination.is_temporary() {
            member.take_alone(ids);
        } else {
            member.join().map_err(failed)?;
        }
        Ok(Self {
            cluster: Arc::clone(cluster),
            subscription: subscription.clone(),
            topic,
            group,
            partitions: Vec::new(),
            member,
            wake,
            uncommitted_starts: uncommitted_starts.into_iter().collect(),
            cursor: 0,
            has_joined: false,
            last_used: Instant::now(),
            handover_deadline: None,
            commit: None,
            has_commit_failed: false,
            next_commit: Instant::now(),
            next_lag_report: Instant::now(),
        })
    }

    fn partition(&mut self, id: i32) -> Option<&mut Partition> {
        self.partitions.iter_mut().find(|partition| partition.id == id)
    }

    fn partition_ids(&self) -> Vec<i32> {
        self.partitions.iter().map(|partition| partition.id).collect()
    }

    /// Fills the window from the partitions in turn. Returns `false` if none had a record to give.
    fn fill(&mut self, window: &mut Window<Tag>) -> Result<bool, ProviderError> {
        let mut has_advanced = false;
        for _ in 0..self.partitions.len() {
            if !window.has_demand() {
                break;
            }
            self.cursor = (self.cursor + 1) % self.partitions.len();
            for _ in 0..RECORDS_PER_ROUND {
                match self.partitions[self.cursor].feed(&self.subscription.destination, window) {
                    Ok(true) => has_advanced = true,
                    Ok(false) => break,
                    Err(error) => self.tolerate(&error)?,
                }
                if !window.has_demand() {
                    break;
                }
            }
        }
        Ok(has_advanced)
    }

    /// Logs an error from which librdkafka recovers, and returns any other.
    fn tolerate(&self, error: &KafkaError) -> Result<(), ProviderError> {
        let object = describe(&self.group, &self.topic);
        let is_final = match error::code(error) {
            // librdkafka would continue behind the records that it cannot read.
            Some(Code::BadMessage) => true,
            // A new connection declares the topic again.
            Some(Code::UnknownTopicOrPartition) => !self.subscription.destination.is_temporary(),
            _ => matches!(error, KafkaError::MessageConsumptionFatal(_)),
        };
        if is_final || error::permanent(error, &object).is_some() {
            return Err(error::convert(error, &object));
        }
        tracing::debug!(%error, object, "the Kafka consumer is recovering from an error");
        Ok(())
    }

    fn failed(&self, error: &KafkaError) -> ProviderError {
        error::convert(error, &describe(&self.group, &self.topic))
    }

    /// Starts a commit if the interval has passed, or if a partition needs one to continue.
    fn commit_if_due(&mut self) {
        let now = Instant::now();
        let is_urgent = self.partitions.iter().any(|partition| partition.ledger.needs_commit());
        if now < self.next_commit && (!is_urgent || self.has_commit_failed) {
            return;
        }
        self.next_commit = now + COMMIT_INTERVAL;
        self.start_commit();
    }

    /// Starts to commit the partitions that have changed, unless a commit is in flight.
    fn start_commit(&mut self) {
        if self.commit.is_some() {
            return;
        }
        let changed = |partition: &Partition| Some((partition.id, partition.ledger.checkpoint()?));
        let commit: Commit = self.partitions.iter().filter_map(changed).collect();
        if !commit.is_empty() {
            self.commit = Some(self.member.start_commit(commit));
        }
    }

    /// Waits for the commit in flight, or forever if there is none. This method is cancel safe.
    async fn finish_commit(&mut self) -> Result<(), ProviderError> {
        let Some(commit) = &mut self.commit else { return pending().await };
        let result = commit.await.unwrap_or(Err(KafkaError::Canceled));
        self.commit = None;
        self.has_commit_failed = result.is_err();
        match result {
            Ok(commit) => {
                for (id, checkpoint) in commit {
                    if let Some(partition) = self.partition(id) {
                        partition.on_commit(checkpoint);
                    }
                }
                Ok(())
            }
            Err(error) => self.tolerate(&error),
        }
    }

    /// Commits until Kafka has the current state of the partition `id`. Returns that state, or `None` if the partition
    /// has been lost. This method is cancel safe.
    async fn commit_now(&mut self, id: i32) -> Result<Option<Checkpoint>, ProviderError> {
        while !self.member.is_evicted() {
            let Some(partition) = self.partition(id) else { break };
            if partition.ledger.checkpoint().is_none() {
                return Ok(Some(partition.ledger.final_checkpoint()));
            }
            self.start_commit();
            self.finish_commit().await?;
            if self.has_commit_failed {
                sleep(COMMIT_INTERVAL).await;
            }
        }
        Ok(None)
    }

    async fn assign(&mut self, ids: &[i32]) -> KafkaResult<()> {
        let member = &*self.member;
        let checkpoints = retry(|| member.committed(ids)).await?;
        let ends = self.cluster.log_ends(&self.topic, ids).await;
        let mut starts = Vec::new();
        for ((&id, checkpoint), end) in ids.iter().zip(checkpoints).zip(ends) {
            let checkpoint = checkpoint.or_else(|| self.uncommitted_starts.get(&id).cloned());
            // A partition without a start was added after the group had started, so all of its records are new.
            let ledger = Ledger::take_over(checkpoint.unwrap_or_default(), end);
            if ledger.is_isolating() {
                tracing::warn!(
                    topic = self.topic,
                    partition = id,
                    offset = ledger.watermark(),
                    "the partition's last consumers crashed; delivering their records one at a time"
                );
            }
            starts.push((id, ledger.next_offset()));
            self.partitions.push(Partition::new(id, ledger, self.member.split_queue(id)?));
        }
        self.has_joined = true;
        self.next_lag_report = Instant::now();
        self.member.complete_rebalance(&starts)
    }

    /// Stops delivering from the partitions `ids`, and hands them over once the workers have finished with them.
    async fn revoke(&mut self, ids: &[i32], window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let patience = self.cluster.settings.rebalance_timeout();
        let deadline = *self.handover_deadline.get_or_insert_with(|| Instant::now() + patience);
        self.take_back(window.withdraw(|tag| ids.contains(&tag.partition)));
        let mut is_busy = false;
        for partition in self.partitions.iter_mut().filter(|partition| ids.contains(&partition.id)) {
            partition.is_revoked = true;
            is_busy |= partition.is_busy();
        }
        if is_busy && Instant::now() < deadline && !self.member.is_evicted() {
            return Ok(());
        }
        self.handover_deadline = None;
        for partition in self.partitions.iter_mut().filter(|partition| partition.is_revoked) {
            partition.abandon(window);
        }
        self.hand_over().await?;
        self.member.complete_rebalance(&[]).map_err(|error| self.failed(&error))
    }

    /// Removes the revoked partitions, and commits them for the last time. If that fails, the next owner continues
    /// from the previous commit, as it does after a crash.
    async fn hand_over(&mut self) -> Result<(), ProviderError> {
        let revoked = self.partitions.extract_if(.., |partition| partition.is_revoked);
        let commit: Commit =
            revoked.map(|partition| (partition.id, partition.ledger.final_checkpoint())).collect();
        match timeout(COMMIT_TIMEOUT, self.commit_last(commit)).await {
            Ok(result) => result,
            Err(_) => {
                tracing::warn!(
                    group = self.group,
                    "cannot commit the last offsets; some records will be redelivered"
                );
                // A late confirmation must not reach a later assignment of the same partition.
                self.commit = None;
                Ok(())
            }
        }
    }

    async fn commit_last(&mut self, commit: Commit) -> Result<(), ProviderError> {
        if self.commit.is_some() {
            self.finish_commit().await?;
        }
        while !commit.is_empty() && !self.member.is_evicted() {
            match self.member.commit(commit.clone()).await {
                // The topic has been deleted, or the group has moved on.
                Ok(())
                | Err(KafkaError::ConsumerCommit(Code::UnknownTopicOrPartition | Code::UnknownMemberId)) => {
                    break;
                }
                Err(error) => self.tolerate(&error)?,
            }
            sleep(COMMIT_INTERVAL).await;
        }
        Ok(())
    }

    fn update_positions(&mut self) {
        let positions = self.member.positions(&self.partition_ids()).unwrap_or_default();
        for (partition, position) in self.partitions.iter_mut().zip(positions) {
            if let Some(position) = position {
                partition.on_position(position);
            }
        }
    }

    /// Sets the gauge to the number of unsettled records in the assigned partitions.
    fn report_lag(&mut self) {
        self.update_positions();
        let (cluster, topic, ids) = (Arc::clone(&self.cluster), self.topic.clone(), self.partition_ids());
        let settled =
            |partition: &Partition| partition.ledger.next_offset() - partition.ledger.unsettled() as i64;
        let settled: i64 = self.partitions.iter().map(settled).sum();
        let gauge = self.subscription.lag.clone();
        let first_ends =
            Vec::from_iter(self.partitions.iter().map(|partition| Arc::clone(&partition.log_end)));
        tokio::spawn(async move {
            let ends = cluster.log_ends(&topic, &ids).await;
            for (first_end, end) in first_ends.iter().zip(&ends) {
                if let Some(end) = end {
                    first_end.get_or_init(|| *end);
                }
            }
            if let Some(total) = ends.into_iter().sum::<Option<i64>>() {
                gauge.set((total - settled).max(0) as u64);
            }
        });
    }

    fn take_back(&mut self, messages: Vec<Incoming<Tag>>) {
        for incoming in messages {
            if let Some(partition) = self.partition(incoming.tag.partition) {
                partition.take_back(incoming);
            }
        }
    }
}

#[async_trait]
impl Receiver for KafkaReceiver {
    type Tag = Tag;

    async fn receive(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        consume_budget().await;
        if self.commit.as_ref().is_some_and(|commit| !commit.is_empty()) {
            self.finish_commit().await?;
        }
        if self.fill(window)? {
            return Ok(());
        }
        self.commit_if_due();
        let (wake, next_commit) = (Arc::clone(&self.wake), self.next_commit);
        tokio::select! {
            () = wake.notified() => {}
            () = sleep_until(next_commit) => {}
            result = self.finish_commit() => result?,
        }
        self.fill(window).map(drop)
    }

    async fn drain(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        while !self.has_joined && window.has_demand() && Instant::now() < deadline {
            self.receive(window).await?;
            self.adjust(window).await?;
        }
        self.fill(window)?;
        if !window.has_demand() {
            return Ok(());
        }
        let ids = self.partition_ids();
        let ends = self.cluster.log_ends(&self.topic, &ids).await;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        for (id, end) in ids.into_iter().zip(ends) {
            while self.partition(id).is_some_and(|partition| partition.has_records_below(end.unwrap_or(0)))
                && window.has_demand()
                && Instant::now() < deadline
            {
                self.receive(window).await?;
                self.adjust(window).await?;
                self.update_positions();
            }
        }
        Ok(())
    }

    async fn acknowledge(&mut self, tags: Vec<Tag>, _window: &mut Window<Tag>) -> Result<(), ProviderError> {
        for tag in tags {
            if let Some(partition) = self.partition(tag.partition) {
                partition.ledger.settle(tag.offset);
            }
        }
        Ok(())
    }

    async fn acknowledge_durably(
        &mut self,
        tag: Tag,
        window: &mut Window<Tag>,
    ) -> Result<bool, ProviderError> {
        let Tag { partition, offset, .. } = tag;
        self.acknowledge(vec![tag], window).await?;
        let committed = timeout(COMMIT_TIMEOUT, self.commit_now(partition)).await.unwrap_or(Ok(None))?;
        Ok(committed.is_some_and(|checkpoint| checkpoint.covers(offset)))
    }

    /// Keeps the messages for the next local consumer, because only the owner of a partition can deliver them.
    async fn release(
        &mut self,
        messages: Vec<Incoming<Tag>>,
        _window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        self.take_back(messages);
        Ok(())
    }

    async fn adjust(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        if window.has_consumers() {
            self.last_used = Instant::now();
        }
        if let Err(error) = self.member.poll() {
            self.tolerate(&error)?;
        }
        match self.member.pending_rebalance() {
            Some(Rebalance::Assign(ids)) => {
                Box::pin(self.assign(&ids)).await.map_err(|error| self.failed(&error))?;
            }
            Some(Rebalance::Revoke(ids)) => Box::pin(self.revoke(&ids, window)).await?,
            None => {}
        }
        self.commit_if_due();
        if Instant::now() >= self.next_lag_report {
            self.next_lag_report = Instant::now() + LAG_INTERVAL;
            self.report_lag();
        }
        Ok(())
    }

    fn blocks_others(&self) -> bool {
        true
    }

    fn lingers(&self) -> bool {
        !self.subscription.destination.is_topic() && self.last_used.elapsed() < LINGER
    }

    async fn close(&mut self, unsettled: Vec<Incoming<Tag>>) -> Result<(), ProviderError> {
        self.take_back(unsettled);
        self.update_positions();
        for partition in &mut self.partitions {
            partition.is_revoked = true;
            if partition.is_busy() {
                partition.ledger.abandon();
            }
        }
        self.hand_over().await?;
        // If the member cannot leave, the group evicts it after the session timeout.
        let has_left = timeout(REQUEST_TIMEOUT, self.member.close()).await.is_ok();
        if has_left && self.subscription.destination.is_topic() && !self.subscription.kind.is_durable() {
            // Kafka refuses while a shared subscription has other members, and expires an unused group by itself.
            if let Err(error) = self.cluster.delete_group(&self.group).await {
                tracing::debug!(%error, group = self.group, "the group of a non-durable subscription remains");
            }
        }
        Ok(())
    }
}

fn describe(group: &str, topic: &str) -> String {
    format!("group `{group}` of topic `{topic}`")
}
