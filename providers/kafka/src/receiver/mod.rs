//! Consumes one queue or subscription. A *member* of its consumer group learns which partitions the
//! receiver owns and commits their progress, and a *reader* fetches them. A subscription without a
//! name has no group.

mod bits;
mod bookmarks;
mod checkpoint;
mod client;
mod counter;
mod followers;
mod group;
mod health;
mod instance;
mod ledger;
mod member;
mod partition;
mod reader;
mod records;
mod survey;
mod turn;

use std::collections::{HashMap, HashSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::provider::{ProviderError, StartPosition};
use corriere_provider_kit::{Incoming, Receiver, Subscription, Window};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::{Notify, oneshot};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::checkpoint::{Checkpoint, Commit, initial_commit};
use self::client::Rebalance;
pub(crate) use self::counter::Counter;
use self::group::group_of;
pub(crate) use self::group::letter_group;
use self::instance::InstanceId;
use self::ledger::Ledger;
use self::member::Member;
use self::partition::Partition;
use self::reader::Reader;
use self::records::Records;
use self::survey::Survey;
use crate::blocking::Detached;
use crate::cluster::{Cluster, Purpose, REQUEST_TIMEOUT, retry};
use crate::error::{self, Operation};
use crate::names;
use crate::record::{Decoder, Tag};
use crate::settings::Settings;

/// The time between commits while records are being settled.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
/// How long records are delivered while Kafka stores no commit, as during a rebalance that waits
/// for another member. The next owner may have to repeat this much work.
const MAX_UNCOMMITTED_TIME: Duration = Duration::from_secs(1);
/// How long a handover or a durable acknowledgement waits for its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a receive that does not wait for messages still waits to join the group.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member stays in its group without consumers. By default, a broker delays a new join
/// by 3 s.
const LINGER: Duration = Duration::from_secs(2);
/// The number of records that one partition supplies before the next has its turn.
const RECORDS_PER_ROUND: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Membership {
    /// The member has been waiting for an assignment since this time.
    Joining(Instant),
    /// The receiver knows which partitions it owns.
    Joined,
    /// The group has given the member's partitions to others, and it has to join again.
    Evicted,
}

pub(crate) struct KafkaReceiver {
    cluster: Arc<Cluster>,
    subscription: Subscription,
    topic: Arc<str>,
    group: Option<String>,
    /// The assigned partitions. They refer to the reader, so they must be dropped first.
    partitions: Vec<Partition>,
    reader: Detached<Reader>,
    member: Option<Detached<Member>>,
    _instance: Option<InstanceId>,
    membership: Membership,
    wake: Arc<Notify>,
    /// The start positions that no group has stored.
    uncommitted_starts: HashMap<i32, Checkpoint>,
    /// The index of the partition that last supplied records.
    cursor: usize,
    /// Whether a survey has found that Kafka answers the reader's fetches.
    has_fetched: bool,
    /// The last time at which the receiver had a consumer.
    last_used: Instant,
    /// The time at which the revoked partitions are given up, even if they have unsettled records.
    handover_deadline: Option<Instant>,
    /// The commit that is in flight. There is at most one, so that they cannot overtake each other.
    commit: Option<oneshot::Receiver<KafkaResult<Commit>>>,
    has_commit_failed: bool,
    /// The start of the first commit since the last one that succeeded.
    uncommitted_since: Option<Instant>,
    /// Whether deliveries have paused until a commit succeeds.
    awaits_commit: bool,
    next_commit: Instant,
    next_held_update: Instant,
    survey: Option<oneshot::Receiver<KafkaResult<Survey>>>,
    next_survey: Instant,
    /// The last time at which the receiver was able to work, on a cluster that could afford to lose
    /// a node.
    last_redundant: Option<Instant>,
}

impl KafkaReceiver {
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        subscription: &Subscription,
        client_id: Option<&str>,
    ) -> Result<Self, ProviderError> {
        let destination = &subscription.destination;
        let settings = &cluster.settings;
        let ids = Vec::from_iter(0..cluster.declare(destination, Purpose::Receive).await?);
        cluster.prepare_dead_letter_topic(subscription).await;

        let topic: Arc<str> = names::topic(destination).into();
        let group = group_of(
            settings,
            destination,
            &subscription.kind,
            client_id,
            &subscription.cursor,
        );
        let mut properties = cluster.properties.clone();
        let wake = Arc::new(Notify::new());
        // A reader needs some name. This one is the most likely to be permitted, and nothing
        // depends on that.
        let name = group.clone().or_else(|| settings.queue_group(&topic));
        properties.set("group.id", name.as_deref().unwrap_or(&topic));
        let invalid = |error: KafkaError| error::rejected(error.to_string());
        let tokens = || cluster.tokens.clone();
        let reader = Reader::create(
            properties.clone(),
            tokens(),
            Arc::clone(&topic),
            Arc::clone(&wake),
        );
        let reader = reader.await.map_err(invalid)?;
        let instance = InstanceId::assign(&mut properties, subscription, &topic);
        let mut member = None;
        if group.is_some() {
            let created =
                Member::create(properties, tokens(), Arc::clone(&topic), Arc::clone(&wake));
            member = Some(created.await.map_err(invalid)?);
        }
        let now = Instant::now();
        let mut receiver = Self {
            cluster: Arc::clone(cluster),
            subscription: subscription.clone(),
            topic,
            group,
            partitions: Vec::new(),
            reader,
            member,
            _instance: instance,
            membership: Membership::Joining(now),
            wake,
            uncommitted_starts: HashMap::new(),
            cursor: 0,
            has_fetched: false,
            last_used: now,
            handover_deadline: None,
            commit: None,
            has_commit_failed: false,
            uncommitted_since: None,
            awaits_commit: false,
            next_commit: now,
            next_held_update: now,
            survey: None,
            next_survey: now,
            last_redundant: None,
        };
        Box::pin(receiver.start(&ids))
            .await
            .map_err(|error| receiver.failed(&error))?;
        receiver.last_used = Instant::now();
        Ok(receiver)
    }

    /// Fixes where the partitions `ids` start, and asks for them.
    async fn start(&mut self, ids: &[i32]) -> KafkaResult<()> {
        let start = start_of(&self.subscription, &self.cluster.settings);
        let cluster = &self.cluster;
        let starts = match self.member.as_deref() {
            Some(member) => tokio::select! {
                starts = retry(|| member.fix_start(cluster, ids, start)) => starts?,
                error = member.wait_for_refusal() => return Err(error),
            },
            None => initial_commit(retry(|| cluster.find_start(&self.topic, ids, start)).await?),
        };
        self.uncommitted_starts.extend(starts);
        // Nobody competes for a temporary queue, and a broker makes a new group wait for further
        // members.
        if let Some(member) = self.member.as_deref()
            && !self.subscription.destination.is_temporary()
        {
            return member.join();
        }
        self.assign(ids).await
    }

    fn operation(&self) -> Operation<'_> {
        Operation::Read {
            topic: &self.topic,
            group: self.group.as_deref(),
        }
    }

    fn is_evicted(&self) -> bool {
        self.member.as_deref().is_some_and(Member::is_evicted)
    }

    fn partition(&mut self, id: i32) -> Option<&mut Partition> {
        self.partitions
            .iter_mut()
            .find(|partition| partition.id == id)
    }

    fn partition_ids(&self) -> Vec<i32> {
        self.partitions
            .iter()
            .map(|partition| partition.id)
            .collect()
    }

    /// Fills the window from the partitions in turn. Returns `false` if none had a record to give.
    fn fill(&mut self, window: &mut Window<Tag>) -> Result<bool, ProviderError> {
        if self.awaits_commit {
            return Ok(false);
        }
        let mut has_advanced = false;
        for _ in 0..self.partitions.len() {
            if !window.has_demand() {
                break;
            }
            self.cursor = (self.cursor + 1) % self.partitions.len();
            has_advanced |= self.partitions[self.cursor].release_followers(window);
            for _ in 0..RECORDS_PER_ROUND {
                if !window.has_demand() {
                    break;
                }
                match self.partitions[self.cursor].feed(&self.reader, window) {
                    Ok(true) => has_advanced = true,
                    Ok(false) => break,
                    Err(error) => self.tolerate(&error)?,
                }
            }
        }

        for incoming in window.take_followers() {
            has_advanced = true;
            if let Some(partition) = self.partition(incoming.tag.partition) {
                partition.set_aside(incoming);
            }
        }
        Ok(has_advanced)
    }

    /// Logs an error from which librdkafka recovers, and returns any other.
    fn tolerate(&self, error: &KafkaError) -> Result<(), ProviderError> {
        let is_final = match error::code(error) {
            // librdkafka would continue behind the records that it cannot read.
            Some(Code::BadMessage) => true,
            // A new connection reports the missing topic, and waits for it.
            Some(Code::UnknownTopicOrPartition) => !self.subscription.destination.is_temporary(),
            _ => matches!(error, KafkaError::MessageConsumptionFatal(_)),
        };
        if is_final || error::is_permanent(error) {
            return Err(self.failed(error));
        }
        tracing::debug!(%error, object = %self.operation(), "the Kafka consumer is recovering from an error");
        Ok(())
    }

    fn failed(&self, error: &KafkaError) -> ProviderError {
        error::convert(error, self.operation())
    }

    /// Pauses the deliveries while their outcome cannot be recorded, and resumes them afterwards.
    fn limit_uncommitted_work(&mut self, window: &mut Window<Tag>, now: Instant) {
        let is_overdue = self
            .uncommitted_since
            .is_some_and(|since| now >= since + MAX_UNCOMMITTED_TIME);
        if is_overdue && !self.awaits_commit {
            // The records that wait for a busy key could keep the workers going for minutes.
            let failed: HashSet<_> = window
                .failed_and_waiting()
                .map(|(tag, _)| (tag.partition, tag.offset))
                .collect();
            self.take_back(window.withdraw(|tag| !failed.contains(&(tag.partition, tag.offset))));
        }
        self.awaits_commit = is_overdue;
    }

    /// Starts a commit if the interval has passed, or if a partition needs one to continue.
    fn commit_if_due(&mut self, now: Instant) {
        let is_urgent = self
            .partitions
            .iter()
            .any(|partition| partition.ledger.needs_commit());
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
        if commit.is_empty() {
            self.uncommitted_since = None;
        } else if let Some(member) = &self.member {
            self.uncommitted_since.get_or_insert_with(Instant::now);
            self.commit = Some(member.start_commit(commit));
        } else {
            // Without a group, there is no next owner to tell.
            self.on_commit(commit);
            self.wake.notify_one();
        }
    }

    fn on_commit(&mut self, commit: Commit) {
        self.uncommitted_since = None;
        for (id, checkpoint) in commit {
            if let Some(partition) = self.partition(id) {
                partition.on_commit(checkpoint);
            }
        }
    }

    /// Waits for the commit in flight, or forever if there is none. This method is cancel safe.
    async fn finish_commit(&mut self) -> Result<(), ProviderError> {
        let Some(commit) = &mut self.commit else {
            return pending().await;
        };
        let result = commit.await.unwrap_or(Err(KafkaError::Canceled));
        self.commit = None;
        self.has_commit_failed = result.is_err();
        match result {
            Ok(commit) => {
                self.on_commit(commit);
                Ok(())
            }
            Err(error) => self.tolerate(&error),
        }
    }

    /// Commits until Kafka has the current state of the partition `id`. Returns that state, or
    /// `None` if the partition has been lost. This method is cancel safe.
    async fn commit_now(&mut self, id: i32) -> Result<Option<Checkpoint>, ProviderError> {
        while !self.is_evicted() {
            let Some(partition) = self.partition(id) else {
                break;
            };
            if partition.ledger.checkpoint().is_none() {
                return Ok(Some(partition.ledger.final_checkpoint()));
            }
            self.start_commit();
            if self.commit.is_some() {
                self.finish_commit().await?;
            }
            if self.has_commit_failed {
                sleep(COMMIT_INTERVAL).await;
            }
        }
        Ok(None)
    }

    async fn assign(&mut self, ids: &[i32]) -> KafkaResult<()> {
        let checkpoints = match self.member.as_deref() {
            Some(member) => {
                if let Err(error) = member.commit_missing(&self.uncommitted_starts).await {
                    // The group is rebalancing again, so another assignment follows.
                    tracing::debug!(%error, "cannot commit the start of the group yet");
                }
                retry(|| member.committed(ids)).await?
            }
            None => vec![None; ids.len()],
        };

        // The ends only limit the suspects of a crash.
        let has_crashed = checkpoints
            .iter()
            .flatten()
            .any(|checkpoint| checkpoint.claim.is_some());
        let ends = if has_crashed {
            self.cluster.log_ends(&self.topic, ids).await
        } else {
            vec![None; ids.len()]
        };
        let mut starts = Vec::new();
        for ((&id, checkpoint), end) in ids.iter().zip(checkpoints).zip(ends) {
            let checkpoint = checkpoint.or_else(|| self.uncommitted_starts.get(&id).cloned());
            // A partition without a start was added after the group had started, so all of its
            // records are new.
            let ledger = Ledger::take_over(checkpoint.unwrap_or_default(), end);
            if ledger.is_isolating() {
                tracing::warn!(
                    topic = &*self.topic,
                    partition = id,
                    offset = ledger.watermark(),
                    "the partition's last consumers crashed; delivering their records one at a time"
                );
            }
            starts.push((id, ledger.next_offset()));
            let queue = self.reader.split_queue(id)?;
            let destination = &self.subscription.destination;
            let records = Records::new(queue, Decoder::new(destination), Arc::clone(&self.wake));
            self.partitions
                .push(Partition::new(&self.subscription, id, ledger, records));
        }

        self.membership = Membership::Joined;
        // A survey in flight could have an end from before the previous owner's last records.
        self.survey = None;
        self.next_survey = Instant::now();
        self.reader.start(&starts)?;
        self.complete_rebalance()
    }

    fn complete_rebalance(&self) -> KafkaResult<()> {
        self.member
            .as_deref()
            .map_or(Ok(()), Member::complete_rebalance)
    }

    /// Stops delivering from the partitions `ids`, and hands them over once no handler runs.
    async fn revoke(&mut self, ids: &[i32], window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let patience = self.cluster.settings.rebalance_timeout();
        let deadline = *self
            .handover_deadline
            .get_or_insert_with(|| Instant::now() + patience);
        self.take_back(
            window.withdraw_unstarted(&self.cluster.context, |tag| ids.contains(&tag.partition)),
        );
        let mut is_busy = false;
        for partition in self
            .partitions
            .iter_mut()
            .filter(|partition| ids.contains(&partition.id))
        {
            partition.is_revoked = true;
            is_busy |= partition.is_busy();
        }
        if is_busy && Instant::now() < deadline && !self.is_evicted() {
            return Ok(());
        }

        self.handover_deadline = None;
        let mut stopped = Vec::new();
        for partition in self
            .partitions
            .iter_mut()
            .filter(|partition| partition.is_revoked)
        {
            partition.abandon(window);
            stopped.push(partition.id);
        }

        self.reader
            .stop(&stopped)
            .map_err(|error| self.failed(&error))?;
        self.hand_over().await?;
        if self.is_evicted() {
            self.membership = Membership::Evicted;
        } else if self.partitions.is_empty() {
            self.membership = Membership::Joining(Instant::now());
        }
        self.complete_rebalance()
            .map_err(|error| self.failed(&error))
    }

    /// Removes the revoked partitions, and commits them for the last time. If that fails, the next
    /// owner continues from the previous commit, as it does after a crash.
    async fn hand_over(&mut self) -> Result<(), ProviderError> {
        let revoked = self
            .partitions
            .extract_if(.., |partition| partition.is_revoked);
        let revoked = Vec::from_iter(
            revoked.map(|it| (it.id, it.ledger.final_checkpoint(), it.needs_bookmark)),
        );
        let queue = &self.subscription.destination;
        let mut commit = Commit::new();
        let mut group = self.group.as_deref();
        for (id, mut checkpoint, needs_bookmark) in revoked {
            if needs_bookmark
                && let Some(name) = group
                && let Err(error) =
                    bookmarks::write(&self.cluster, queue, name, id, &mut checkpoint).await
            {
                tracing::warn!(%queue, %error, "cannot write a bookmark; removed letters return if Kafka forgets their group");
                // The commit matters more than the bookmarks, and must not wait for a timeout in
                // each partition.
                group = None;
            }
            commit.push((id, checkpoint));
        }

        if !timeout(COMMIT_TIMEOUT, self.commit_last(commit))
            .await
            .unwrap_or(Ok(false))?
        {
            tracing::warn!(object = %self.operation(), "cannot commit the last offsets; some records may be redelivered");
            // A late confirmation must not reach a later assignment of the same partition.
            self.commit = None;
        }
        Ok(())
    }

    /// Makes the receiver's last commit. Returns `false` if the group has moved on without this
    /// member.
    async fn commit_last(&mut self, commit: Commit) -> Result<bool, ProviderError> {
        // An evicted member's commit cannot succeed, and waiting for it would only delay the next
        // join.
        if self.commit.is_some() && !self.is_evicted() {
            self.finish_commit().await?;
        }
        let Some(member) = self.member.as_deref() else {
            return Ok(true);
        };
        if commit.is_empty() {
            return Ok(true);
        }

        while !member.is_evicted() {
            match member.commit(commit.clone()).await {
                // A deleted topic has no records that a failed commit could repeat.
                Ok(()) | Err(KafkaError::ConsumerCommit(Code::UnknownTopicOrPartition)) => {
                    return Ok(true);
                }
                Err(KafkaError::ConsumerCommit(Code::UnknownMemberId)) => break,
                Err(error) => self.tolerate(&error)?,
            }
            sleep(COMMIT_INTERVAL).await;
        }
        Ok(false)
    }

    fn update_positions(&mut self) {
        let positions = self
            .reader
            .positions(&self.partition_ids())
            .unwrap_or_default();
        for (partition, position) in self.partitions.iter_mut().zip(positions) {
            if let Some(position) = position {
                partition.on_position(position);
            }
        }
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

    const CONFIRMS_HEALTH: bool = true;

    async fn receive(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        consume_budget().await;
        if self
            .commit
            .as_ref()
            .is_some_and(|commit| !commit.is_empty())
        {
            self.finish_commit().await?;
        }
        if self.fill(window)? {
            return Ok(());
        }
        self.commit_if_due(Instant::now());
        let wake = Arc::clone(&self.wake);
        let next_commit = self.next_commit;
        tokio::select! {
            () = wake.notified() => {}
            () = sleep_until(next_commit) => {}
            result = self.finish_commit() => result?,
        }
        self.fill(window).map(drop)
    }

    async fn drain(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        while matches!(self.membership, Membership::Joining(_))
            && window.has_demand()
            && Instant::now() < deadline
        {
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
            while self
                .partition(id)
                .is_some_and(|partition| partition.has_records_below(end.unwrap_or(0)))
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

    async fn acknowledge(
        &mut self,
        tags: Vec<Tag>,
        _window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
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
        let Tag {
            partition, offset, ..
        } = tag;
        self.acknowledge(vec![tag], window).await?;
        let committed = timeout(COMMIT_TIMEOUT, self.commit_now(partition))
            .await
            .unwrap_or(Ok(None))?;
        Ok(committed.is_some_and(|checkpoint| checkpoint.covers(offset)))
    }

    /// Keeps the messages for the next local consumer, because only the owner of a partition can
    /// deliver them.
    async fn release(
        &mut self,
        messages: Vec<Incoming<Tag>>,
        _window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        self.take_back(messages);
        Ok(())
    }

    async fn adjust(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        let now = Instant::now();
        if window.has_consumers() {
            self.last_used = now;
        }
        for result in [
            self.reader.poll(),
            self.member.as_deref().map_or(Ok(()), Member::poll),
        ] {
            result.or_else(|error| self.tolerate(&error))?;
        }

        match self.member.as_deref().and_then(Member::pending_rebalance) {
            Some(Rebalance::Assign(ids)) => {
                Box::pin(self.assign(&ids))
                    .await
                    .map_err(|error| self.failed(&error))?;
            }
            Some(Rebalance::Revoke(ids)) => Box::pin(self.revoke(&ids, window)).await?,
            None => {}
        }

        if now >= self.next_held_update {
            self.next_held_update = now + COMMIT_INTERVAL;
            for partition in self
                .partitions
                .iter_mut()
                .filter(|partition| partition.ledger.has_suspects())
            {
                partition.update_held(window);
            }
        }
        self.commit_if_due(now);
        self.limit_uncommitted_work(window, now);
        self.check_health(window, now).await
    }

    fn blocks_others(&self) -> bool {
        true
    }

    fn is_isolating(&self) -> bool {
        self.partitions.iter().any(Partition::awaits_suspects)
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
        let Some(mut member) = self.member.take() else {
            return Ok(());
        };
        // If the member cannot leave, the group evicts it after the session timeout.
        let has_left = timeout(REQUEST_TIMEOUT, member.close()).await.is_ok();
        let Subscription { kind, cursor, .. } = &self.subscription;
        if let Some(group) = &self.group
            && has_left
            && kind.is_shared()
            && !kind.is_durable()
            && cursor.group.is_none()
        {
            // Kafka refuses while the subscription has other members, and expires an unused group
            // by itself.
            if let Err(error) = self.cluster.delete_group(group).await {
                tracing::debug!(%error, group, "the group of a non-durable subscription remains");
            }
        }
        Ok(())
    }
}

/// Returns where `subscription` starts if its group is new.
fn start_of(subscription: &Subscription, settings: &Settings) -> StartPosition {
    let destination = &subscription.destination;
    if let Some(start) = subscription.cursor.start {
        start
    } else if subscription.is_retroactive {
        StartPosition::Earliest
    } else if destination.is_topic() {
        settings
            .start
            .filter(|_| subscription.kind.is_durable())
            .unwrap_or(StartPosition::Latest)
    } else {
        settings
            .start
            .filter(|_| !destination.is_temporary())
            .unwrap_or(StartPosition::Earliest)
    }
}
