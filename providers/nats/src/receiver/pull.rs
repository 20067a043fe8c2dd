//! Pulls messages from a JetStream consumer, and settles them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::Config;
use async_nats::jetstream::consumer::pull::BatchConfig;
use async_nats::{HeaderMap, StatusCode, Subject, Subscriber};
use corriere_core::Destination;
use corriere_core::provider::{Cause, ProviderError};
use corriere_provider_kit::{Incoming, Subscription, Window};
use futures_util::{FutureExt, StreamExt};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Tag;
use super::crashes::CrashCounts;
use super::monitor::{Monitor, Pulls};
use super::returns::Returns;
use super::unreadable::{Search, Unreadable};
use crate::connection::{Connection, REPLY_TIMEOUT, RETRY_DELAY, request_number};
use crate::consumers::{self, Consumer, INACTIVE_THRESHOLD};
use crate::error::rejected;
use crate::message::{self, Metadata, Original};
use crate::names;
use crate::topic_history::{Membership, TopicHistory};

/// The time for which a pull waits for messages on the server.
const PREFETCH_EXPIRY: Duration = Duration::from_millis(500);
/// The same for a synchronous receive, which can exceed its timeout by this much.
const RECEIVE_EXPIRY: Duration = Duration::from_millis(100);
/// The silence after which a pull counts as lost.
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
/// The same if the connection has been replaced meanwhile. The pull has then expired on the server.
const INTERRUPTED_PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// The limits of one pull, which stay below the buffers of `async-nats` and of the server.
const MAX_PULL_MESSAGES: usize = 10_000;
const MAX_PULL_BYTES: usize = 8 * 1024 * 1024;
/// The number of requeues from which an ack waits for the server, because the next message may
/// crash the process.
const SUSPECT_REQUEUES: u32 = 10;

/// A receiver that has one short pull open at a time.
///
/// A pull cannot be cancelled safely: the messages that are on their way would wait for `ack_wait`,
/// and later ones would overtake them. The receiver therefore lets each pull end, which the message
/// streams of `async-nats` do not.
pub(crate) struct PullReceiver {
    consumer: Consumer,
    config: Config,
    /// `None` for a [foreign](consumers::is_foreign) consumer.
    crashes: Option<CrashCounts>,
    /// Whether messages that were lost on their way are taken back before `ack_wait` ends.
    reclaims: bool,
    monitor: Monitor,
    search: Search,
    subscription: Subscription,
    pull_subject: Subject,
    /// The prefix of the pulls' reply subjects.
    inbox: String,
    deliveries: Subscriber,
    pull: Pull,
    /// The redelivered messages whose [`Returns`] have yet to be read, and those that have arrived
    /// behind them.
    arrived: Vec<Incoming<Tag>>,
    /// The stream positions of the unsettled messages, with the times at which they were stored.
    held: HashMap<u64, u64>,
    /// The earliest time at which the acknowledgement timeout of a held message can have begun.
    /// `None` while the receiver holds no message.
    extended_at: Option<Instant>,
    /// The due times and the positions of the messages that this receiver has left on the server
    /// for a retry.
    retries: BTreeSet<(Instant, u64)>,
    /// The subjects that the listener wants, if the consumer that it has named selects all.
    wanted: Option<Vec<String>>,
    /// `None` unless a listener has changed the subscription's topic.
    history: Option<TopicHistory>,
    /// The latest acknowledgement, unless the server is known to have processed it.
    unconfirmed_ack: Option<Subject>,
    /// Whether NATS has redelivered a held message. It has then probably queued all of them for
    /// redelivery, and a pull that overtook an acknowledgement would fetch a finished message.
    is_redelivering: bool,
    tasks: JoinSet<()>,
}

/// What is known about the cause of a broken pull.
enum Break {
    Unexplained,
    /// A malformed message broke it, and is being dead-lettered.
    CulpritRemoved,
    /// A malformed message seems to break it each time, and cannot be found.
    CulpritRemains,
}

/// The latest request for messages.
struct Pull {
    number: u64,
    request: BatchConfig,
    /// The number of messages that can still arrive. The pull has ended if this is 0.
    remaining: usize,
    /// The time at which the receiver stops waiting for them.
    deadline: Instant,
    /// The time at which it does so if the connection has been replaced.
    check_at: Instant,
    /// The connection's epoch at the start. A message that arrives in a later one could overtake a
    /// lost one.
    epoch: u64,
    /// Whether messages may have been lost on their way.
    is_broken: bool,
}

impl Pull {
    fn new(number: u64, request: BatchConfig, epoch: u64) -> Self {
        let now = Instant::now();
        let deadline = now + PULL_TIMEOUT;
        let check_at = now + INTERRUPTED_PULL_TIMEOUT;
        Self {
            number,
            remaining: request.batch,
            request,
            deadline,
            check_at,
            epoch,
            is_broken: false,
        }
    }

    fn count_message(&mut self) {
        let now = Instant::now();
        self.remaining = self.remaining.saturating_sub(1);
        self.deadline = now + PULL_TIMEOUT;
        self.check_at = now + INTERRUPTED_PULL_TIMEOUT;
    }
}

impl PullReceiver {
    pub(crate) async fn open(
        connection: &Arc<Connection>,
        subscription: &Subscription,
    ) -> Result<Self, ProviderError> {
        let declared = Box::pin(Consumer::declare(connection, subscription)).await;
        let (consumer, info) =
            declared.map_err(|failure| connection.error(&subscription.destination, failure))?;
        let inbox = connection.client.new_inbox();
        let deliveries = connection.subscribe(format!("{inbox}.*")).await?;
        let search = Search::new(&info);
        let config = info.config;
        let is_unfiltered =
            subscription.cursor.group.is_some() && consumers::filters(&config) == [">"];
        let is_foreign = consumers::is_foreign(&config, subscription);
        let mut receiver = Self {
            pull_subject: consumer.pull_subject(),
            crashes: (!is_foreign).then(|| CrashCounts::new(consumer.clone(), &config)),
            // A non-blocking subscription has no order to keep, and its retries would lose their
            // delays.
            reclaims: !is_foreign && !subscription.is_non_blocking,
            monitor: Monitor::default(),
            search,
            history: TopicHistory::of(&config),
            consumer,
            config,
            subscription: subscription.clone(),
            inbox,
            deliveries,
            pull: Pull::new(0, BatchConfig::default(), 0),
            arrived: Vec::new(),
            held: HashMap::new(),
            extended_at: None,
            retries: BTreeSet::new(),
            wanted: is_unfiltered.then(|| {
                connection
                    .endpoint
                    .subjects
                    .filters(&subscription.destination)
            }),
            unconfirmed_ack: None,
            is_redelivering: false,
            tasks: JoinSet::new(),
        };

        // As long as nobody attends, NATS reports that at once.
        receiver.reclaim(REPLY_TIMEOUT).await;
        if !is_foreign && !subscription.is_private() {
            receiver.tasks.spawn(receiver.consumer.attend().await?);
            if receiver.reclaims && info.num_ack_pending > 0 {
                let waited = Box::pin(receiver.consumer.wait_for_reclaims()).await;
                // A user who may not ask cannot reclaim either.
                if let Err(failure) = waited
                    && !failure.is_denied()
                {
                    return Err(connection.error(&subscription.destination, failure));
                }
            }
        }

        receiver.tasks.spawn(
            receiver
                .monitor
                .clone()
                .run(receiver.consumer.clone(), subscription.clone()),
        );
        Ok(receiver)
    }

    /// Returns the positions of the unacknowledged messages that are known not to be lost.
    fn accounted_for(&self) -> HashSet<u64> {
        let waiting = self
            .retries
            .range((Instant::now(), 0)..)
            .map(|(_, position)| position);
        self.held.keys().chain(waiting).copied().collect()
    }

    async fn reclaim(&mut self, patience: Duration) {
        if self.reclaims
            && let Err(failure) =
                Box::pin(self.consumer.reclaim(&self.accounted_for(), patience)).await
        {
            tracing::warn!(
                consumer = self.consumer.name,
                %failure,
                "cannot reclaim unacknowledged messages; NATS redelivers them after `ack_wait`"
            );
            // Stop reclaiming once NATS has denied it. A later question may stop waiting before its
            // denial arrives, and that late denial would end the connection.
            self.reclaims = !failure.is_denied();
        }
    }

    /// Deals with what a broken pull has lost. Returns `false` if it must be called again before
    /// the next pull.
    async fn recover(&mut self, window: &mut Window<Tag>) -> bool {
        let cause = if self.is_interrupted() {
            self.remove_unreadable(window).await
        } else {
            Break::Unexplained
        };
        if self.search.is_paused() {
            return false;
        }
        match cause {
            Break::Unexplained => self.reclaim(REPLY_TIMEOUT).await,
            // No server has failed, so the other processes answer promptly.
            Break::CulpritRemoved => self.reclaim(INTERRUPTED_PULL_TIMEOUT).await,
            // It would come first again.
            Break::CulpritRemains => {}
        }
        true
    }

    /// Dead-letters the messages that may have broken the connection, because they would break the
    /// next one too.
    async fn remove_unreadable(&mut self, window: &mut Window<Tag>) -> Break {
        let known = self.accounted_for();
        let info = match self.consumer.info().await {
            Ok(Some(info)) if info.num_ack_pending > known.len() => info,
            // The monitor deals with a consumer that does not answer.
            _ => {
                self.search.abandon();
                return Break::Unexplained;
            }
        };
        let mut found = Vec::new();
        let mut outcome = Break::Unexplained;
        if let Err(failure) = self
            .search
            .run(&self.consumer, &info, &known, &mut found)
            .await
        {
            let reason = format!(
                "the connection broke while {} was delivering the sequences {} to {}, which cannot be searched for a \
                 message with malformed headers: {failure}",
                self.consumer,
                info.ack_floor.stream_sequence + 1,
                info.delivered.stream_sequence,
            );
            tracing::warn!("{reason}");
            if self.monitor.suspect_messages(&info, reason) {
                outcome = Break::CulpritRemains;
            }
        }

        for Unreadable {
            subject,
            sequence,
            stored_at_nanos,
            headers,
            encoded_headers,
            payload,
        } in found
        {
            let cause = format!(
                "sequence {sequence} of stream `{}` has a subject or headers that are not well-formed UTF-8",
                self.consumer.stream
            );
            let metadata = Metadata {
                deliveries: 1,
                sequence,
                consumer_sequence: info.delivered.consumer_sequence,
                stored_at_nanos,
            };
            let mut incoming = self.incoming(
                &subject,
                self.consumer.ack_subject(sequence),
                &metadata,
                &headers,
                &payload,
            );
            if let Some(original) = &mut incoming.tag.original {
                original.encoded_headers = Some(encoded_headers);
            }
            self.held.insert(sequence, stored_at_nanos);
            window.dead_letter(incoming, Cause::failure(cause));
            self.monitor.set_pulls(Pulls::Working);
            outcome = Break::CulpritRemoved;
        }
        outcome
    }

    pub(super) async fn receive(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        if let Some(message) = self.next().await? {
            self.accept(message, window);
        }
        while let Some(Some(reply)) = self.deliveries.next().now_or_never() {
            if let Some(message) = self.on_reply(reply)? {
                self.accept(message, window);
            }
        }
        Ok(())
    }

    /// Pushes a message, or keeps it for [`Self::push_arrived`], which is not cancel safe.
    fn accept(&mut self, message: Incoming<Tag>, window: &mut Window<Tag>) {
        if message.requeues == 0 && self.arrived.is_empty() {
            self.push(message, window);
        } else {
            self.arrived.push(message);
        }
    }

    async fn push_arrived(&mut self, window: &mut Window<Tag>) {
        for message in self.take_arrived().await {
            self.push(message, window);
        }
    }

    fn push(&self, message: Incoming<Tag>, window: &mut Window<Tag>) {
        let (Some(history), Some(record)) = (&self.history, message.message.native_record()) else {
            return window.push(message);
        };
        match history.membership(message.tag.sequence, record.topic()) {
            Membership::Current => window.push(message),
            Membership::Never => window.skip(message),
            Membership::Former => {
                let subjects = &self.consumer.connection.endpoint.subjects;
                let any_topic = Destination::topic(">").expect("`>` is a valid topic");
                let published_to = subjects.destination(&any_topic, record.topic());
                let topic = &self.subscription.destination;
                window.dead_letter_of_former_topic(message, &published_to, topic);
            }
        }
    }

    /// Returns the messages that have arrived, after correcting their `requeues` by the recorded
    /// [`Returns`].
    async fn take_arrived(&mut self) -> Vec<Incoming<Tag>> {
        let mut messages = take(&mut self.arrived);
        if self.is_foreign() || messages.iter().all(|message| message.requeues == 0) {
            return messages;
        }
        match Box::pin(Returns::read(&self.consumer)).await {
            Ok(returns) => {
                // A first delivery has had no attempts, so any count at its position is stale.
                for message in messages.iter_mut().filter(|message| message.requeues > 0) {
                    message.requeues = message
                        .requeues
                        .saturating_sub_signed(returns.get(message.tag.sequence));
                }
            }
            Err(failure) => {
                tracing::warn!(consumer = self.consumer.name, %failure, "cannot read the returns of messages; they count as attempts");
            }
        }
        messages
    }

    /// Records how far the deliveries of `messages` differ from their attempts, for the next
    /// receiver.
    async fn record_returns(&self, messages: &[Incoming<Tag>]) {
        if self.is_foreign() || messages.is_empty() {
            return;
        }
        let mut returns = Returns::default();
        for Incoming {
            tag,
            requeues,
            failures,
            ..
        } in messages
        {
            let deliveries = tag.requeues + 1;
            let attempts = requeues.saturating_add(*failures);
            returns.set(
                tag.sequence,
                deliveries.checked_signed_diff(attempts).unwrap_or(0),
            );
        }
        if let Err(failure) = Box::pin(returns.store(&self.consumer)).await {
            tracing::warn!(consumer = self.consumer.name, %failure, "cannot record the returns of messages; they count as attempts");
        }
    }

    fn is_foreign(&self) -> bool {
        consumers::is_foreign(&self.config, &self.subscription)
    }

    pub(super) async fn adjust(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        self.push_arrived(window).await;
        self.monitor.note_window(window);
        if self.held.is_empty() {
            self.extended_at = None;
        } else if self.has_lapsed() {
            Box::pin(self.resolve_lapse(window)).await?;
        } else if self.extended_at.is_none() {
            self.extended_at = Some(Instant::now());
        }

        if let Some(crashes) = &mut self.crashes {
            let suspect = window.running_suspect().map(|tag| tag.sequence);
            crashes.set_running(suspect, window.is_job_waiting()).await;
        }
        if self.pull.remaining > 0 {
            return Ok(());
        }

        self.monitor.set_pulls(
            match (
                window.has_demand() && self.pull.is_broken,
                self.search.is_paused(),
            ) {
                (false, _) => Pulls::Working,
                (true, false) => Pulls::Lost,
                (true, true) => Pulls::Suspended,
            },
        );
        if window.has_demand() {
            let expiry = if window.prefetch() == 0 {
                RECEIVE_EXPIRY
            } else {
                PREFETCH_EXPIRY
            };
            let request = self.batch(window.room(), Some(expiry));
            self.start_pull(request, window).await?;
        } else if self
            .keep_alive_time()
            .is_some_and(|time| time <= Instant::now())
        {
            // No message fits into one byte, so this only keeps NATS from deleting an idle
            // subscription.
            self.start_pull(
                BatchConfig {
                    max_bytes: 1,
                    ..self.batch(1, None)
                },
                window,
            )
            .await?;
        }
        Ok(())
    }

    pub(super) async fn drain(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        self.push_arrived(window).await;
        while window.has_demand() && self.pull.remaining > 0 {
            self.receive(window).await?;
            self.push_arrived(window).await;
        }
        while window.has_demand() {
            let request = self.batch(window.room(), None);
            self.start_pull(request, window).await?;
            self.finish_pull().await?;
            if self.arrived.is_empty() {
                break;
            }
            self.push_arrived(window).await;
        }
        Ok(())
    }

    pub(super) async fn acknowledge(&mut self, tags: Vec<Tag>) -> Result<(), ProviderError> {
        for tag in tags {
            if tag.requeues >= SUSPECT_REQUEUES {
                self.acknowledge_durably(tag).await?;
            } else {
                self.settle(&tag, AckKind::Ack).await?;
                self.unconfirmed_ack = Some(tag.ack_subject);
            }
        }
        Ok(())
    }

    pub(super) async fn acknowledge_durably(&mut self, tag: Tag) -> Result<bool, ProviderError> {
        self.held.remove(&tag.sequence);
        let is_confirmed = self.settle_and_wait(tag.ack_subject, AckKind::Ack).await?;
        if let Some(crashes) = &mut self.crashes {
            crashes.forget(tag.sequence).await;
        }
        Ok(is_confirmed)
    }

    /// Returns whether an open pull can take a message that another receiver could have.
    pub(super) fn is_competing(&self) -> bool {
        self.pull.remaining > 0 && !self.subscription.is_private()
    }

    pub(super) async fn retry_later(
        &mut self,
        tag: &Tag,
        delay: Duration,
    ) -> Result<(), ProviderError> {
        let now = Instant::now();
        while self.retries.first().is_some_and(|(due, _)| *due < now) {
            self.retries.pop_first();
        }
        self.retries.insert((now + delay, tag.sequence));
        self.monitor.note_retry(now + delay);
        self.settle(tag, AckKind::Nak(Some(delay))).await
    }

    pub(super) fn extend_interval(&self) -> Duration {
        self.config.ack_wait / 3
    }

    /// Returns whether this process has been paused for so long that NATS considers its messages
    /// abandoned.
    fn has_lapsed(&self) -> bool {
        self.extended_at
            .is_some_and(|time| time.elapsed() > self.config.ack_wait)
    }

    /// Gives up the held messages if another process may have received them. NATS does not tell
    /// whether that has happened.
    async fn resolve_lapse(&mut self, window: &mut Window<Tag>) -> Result<(), ProviderError> {
        self.extended_at = None;
        if !self
            .consumer
            .is_in_use_within(INTERRUPTED_PULL_TIMEOUT)
            .await
            .unwrap_or(false)
        {
            let tags = window.tags().collect();
            return self.extend(tags).await;
        }
        tracing::warn!(
            consumer = self.consumer.name,
            "`ack_wait` has passed; giving up the unacknowledged messages"
        );
        window.revoke(|_| true);
        self.held.clear();
        Ok(())
    }

    pub(super) async fn extend(&mut self, tags: Vec<&Tag>) -> Result<(), ProviderError> {
        if self.has_lapsed() {
            // The next `adjust` decides whether this process still owns the messages.
            return Ok(());
        }
        self.extended_at = Some(Instant::now());
        for tag in tags {
            self.consumer
                .connection
                .notify(tag.ack_subject.clone(), AckKind::Progress.into())
                .await?;
        }
        Ok(())
    }

    pub(super) async fn release(
        &mut self,
        mut messages: Vec<Incoming<Tag>>,
    ) -> Result<(), ProviderError> {
        // An open pull would fetch the released messages again.
        self.finish_pull().await?;
        messages.extend(self.take_arrived().await);
        self.record_returns(&messages).await;
        let Some(last) = messages.pop() else {
            return Ok(());
        };
        for message in messages {
            self.settle(&message.tag, AckKind::Nak(None)).await?;
        }
        self.held.remove(&last.tag.sequence);
        self.settle_and_wait(last.tag.ack_subject, AckKind::Nak(None))
            .await?;
        Ok(())
    }

    pub(super) async fn close(
        &mut self,
        unsettled: Vec<Incoming<Tag>>,
    ) -> Result<(), ProviderError> {
        let result = if self.subscription.is_private() {
            self.tasks.shutdown().await;
            self.consumer.delete().await
        } else {
            if let Some(crashes) = &mut self.crashes {
                crashes.set_running(None, false).await;
            }
            self.release(unsettled).await?;
            if let Some(subject) = self.unconfirmed_ack.take() {
                self.settle_and_wait(subject, AckKind::Ack).await?;
            }
            self.tasks.shutdown().await;
            // Another connection must not find the subscription in use after this.
            self.consumer.connection.flush().await
        };
        if let Err(failure) = result {
            tracing::warn!(consumer = self.consumer.name, %failure, "cannot close a NATS consumer");
        }
        Ok(())
    }

    async fn settle(&mut self, tag: &Tag, kind: AckKind) -> Result<(), ProviderError> {
        self.held.remove(&tag.sequence);
        self.consumer
            .connection
            .notify(tag.ack_subject.clone(), kind.into())
            .await
    }

    /// Settles a message, and waits until the consumer has processed that and all earlier
    /// settlements. Returns `false` if that is not confirmed.
    async fn settle_and_wait(
        &self,
        subject: Subject,
        kind: AckKind,
    ) -> Result<bool, ProviderError> {
        let reply = self
            .consumer
            .connection
            .request(subject, HeaderMap::new(), kind.into())
            .await?;
        if let Err(failure) = reply.wait().await {
            tracing::warn!(
                consumer = self.consumer.name,
                %failure,
                "NATS did not confirm a settlement, and may redeliver messages after `ack_wait`"
            );
            return Ok(false);
        }
        Ok(true)
    }

    /// Builds a request for `count` messages within the consumer's limits. Without an expiry, it
    /// does not wait.
    fn batch(&self, count: usize, expires: Option<Duration>) -> BatchConfig {
        let limited = |wanted: usize, limit: i64| match usize::try_from(limit) {
            Ok(limit @ 1..) => wanted.min(limit),
            _ => wanted,
        };
        let max_bytes = MAX_PULL_BYTES + self.consumer.connection.client.max_payload();
        BatchConfig {
            batch: limited(count.min(MAX_PULL_MESSAGES), self.config.max_batch),
            max_bytes: limited(max_bytes, self.config.max_bytes),
            no_wait: expires.is_none(),
            expires,
            ..BatchConfig::default()
        }
    }

    async fn start_pull(
        &mut self,
        mut request: BatchConfig,
        window: &mut Window<Tag>,
    ) -> Result<(), ProviderError> {
        if self.pull.is_broken && !Box::pin(self.recover(window)).await {
            return Ok(());
        }
        if self.is_redelivering
            && let Some(subject) = self.unconfirmed_ack.take()
        {
            Box::pin(self.settle_and_wait(subject, AckKind::Ack)).await?;
        }
        if self.monitor.expects_suspect() {
            // Otherwise it would take the messages behind it along each time.
            request.batch = 1;
        }
        let number = self.pull.number + 1;
        let reply_to = format!("{}.{number}", self.inbox);
        let body = json!(request).to_string();
        self.pull = Pull::new(number, request, self.consumer.connection.epoch());
        let client = &self.consumer.connection.client;
        let sent = client
            .publish_with_reply(self.pull_subject.clone(), reply_to, body.into())
            .await;
        sent.map_err(|_| ProviderError::ConnectionLost)
    }

    /// Returns whether the connection has been replaced since the pull began.
    fn is_interrupted(&self) -> bool {
        self.pull.epoch != self.consumer.connection.epoch()
    }

    /// Waits for the end of the pull, and adds its remaining messages to those that have arrived.
    async fn finish_pull(&mut self) -> Result<(), ProviderError> {
        while self.pull.remaining > 0 {
            let message = self.next().await?;
            self.arrived.extend(message);
        }
        Ok(())
    }

    /// Returns `None` for a consumer that NATS keeps anyway. A pull that is too small can reorder
    /// its redeliveries.
    fn keep_alive_time(&self) -> Option<Instant> {
        if self.config.inactive_threshold.is_zero() {
            return None;
        }
        Some(self.pull.check_at + self.config.inactive_threshold.min(INACTIVE_THRESHOLD) / 6)
    }

    /// Waits for one reply, or until a new pull may be due. This method is cancel safe.
    async fn next(&mut self) -> Result<Option<Incoming<Tag>>, ProviderError> {
        let deadline = if self.pull.remaining > 0 {
            self.pull.deadline.min(self.pull.check_at)
        } else if self.search.is_paused() {
            Instant::now() + RETRY_DELAY
        } else {
            self.keep_alive_time()
                .unwrap_or_else(|| Instant::now() + INACTIVE_THRESHOLD)
        };
        let Ok(reply) = timeout_at(deadline, self.deliveries.next()).await else {
            self.on_silence();
            return Ok(None);
        };
        self.on_reply(reply.ok_or(ProviderError::ConnectionLost)?)
    }

    fn on_silence(&mut self) {
        if self.pull.remaining == 0 {
            return;
        }
        let now = Instant::now();
        if now >= self.pull.deadline || self.is_interrupted() {
            self.pull.remaining = 0;
            self.pull.is_broken = true;
        } else {
            self.pull.check_at = now + INTERRUPTED_PULL_TIMEOUT;
        }
    }

    fn on_reply(
        &mut self,
        reply: async_nats::Message,
    ) -> Result<Option<Incoming<Tag>>, ProviderError> {
        let Some(ack_subject) = reply.reply.clone() else {
            self.on_status(&reply)?;
            return Ok(None);
        };
        let metadata = Metadata::parse(&ack_subject)
            .ok_or_else(|| rejected(format!("invalid acknowledgement subject `{ack_subject}`")))?;
        self.pull.count_message();
        if self.is_interrupted() {
            self.pull.is_broken = true;
            return Ok(None);
        }

        self.search.note_arrival(metadata.sequence);
        if let Some(wanted) = &self.wanted
            && !wanted
                .iter()
                .any(|filter| names::covers(filter, &reply.subject))
        {
            // It could be the listener's own dead letter, or meant for somebody else.
            return Err(rejected(format!(
                "{} has no filter, and has delivered `{}`, which is not part of {}; give it a filter, or widen the \
                 listener's destination",
                self.consumer, reply.subject, self.subscription.destination
            )));
        }

        match self
            .held
            .insert(metadata.sequence, metadata.stored_at_nanos)
        {
            None => {}
            // After a pause or an election, NATS can redeliver a message that is still here. One
            // settlement covers both.
            Some(stored_at) if stored_at == metadata.stored_at_nanos => {
                self.is_redelivering = true;
                return Ok(None);
            }
            // The settlement of any held message would now apply to a new one.
            Some(_) => {
                let reason = format!("stream `{}` has been recreated", self.consumer.stream);
                self.consumer.connection.context.fail(&reason);
                return Err(ProviderError::ConnectionLost);
            }
        }
        // NATS sends all redeliveries before any new message.
        self.is_redelivering &= metadata.deliveries > 1;

        let headers = reply.headers.unwrap_or_default();
        Ok(Some(self.incoming(
            &reply.subject,
            ack_subject,
            &metadata,
            &headers,
            &reply.payload,
        )))
    }

    fn incoming(
        &self,
        subject: &str,
        ack_subject: Subject,
        metadata: &Metadata,
        headers: &HeaderMap,
        payload: &[u8],
    ) -> Incoming<Tag> {
        let subscribed = &self.subscription.destination;
        let destination = self
            .consumer
            .connection
            .endpoint
            .subjects
            .destination(subscribed, subject);
        let mut message = message::decode(destination, headers, payload);
        metadata.complete(&mut message, &self.consumer.stream, subject, headers);
        let requeues = metadata.deliveries.saturating_sub(1);
        let wildcard = subscribed.is_wildcard().then(|| subscribed.clone());
        let tag = Tag {
            ack_subject,
            sequence: metadata.sequence,
            requeues,
            original: None,
        };
        let mut incoming = Incoming::new(tag, message);
        incoming.tag.original = Some(Original {
            message: Arc::clone(&incoming.message),
            wildcard,
            encoded_headers: None,
        });
        incoming.requeues = requeues;
        incoming.is_redelivered = requeues > 0;
        incoming.crashes = self
            .crashes
            .as_ref()
            .map(|crashes| crashes.get(metadata.sequence));
        incoming
    }

    fn on_status(&mut self, reply: &async_nats::Message) -> Result<(), ProviderError> {
        if request_number(reply) != Some(self.pull.number) {
            return Ok(());
        }
        self.pull.is_broken |= self.is_interrupted();
        let description = reply.description.as_deref().unwrap_or_default();
        if description.starts_with("Bad Request") || description.starts_with("Exceeded MaxRequest")
        {
            return Err(rejected(format!(
                "{} rejected a pull: {description}",
                self.consumer
            )));
        }

        let BatchConfig {
            batch, max_bytes, ..
        } = self.pull.request;
        let unsent = reply
            .headers
            .as_ref()
            .and_then(|headers| headers.get("Nats-Pending-Messages"));
        match unsent.and_then(|count| count.as_str().parse::<usize>().ok()) {
            Some(unsent)
                if unsent == batch && max_bytes > 1 && description.contains("Exceeds MaxBytes") =>
            {
                return Err(rejected(format!(
                    "the next message of {} exceeds its `max_bytes` of {max_bytes}",
                    self.consumer
                )));
            }
            // In a cluster, the status can overtake messages whose delivery is still being
            // replicated.
            Some(unsent) => self.pull.remaining = self.pull.remaining.saturating_sub(unsent),
            None if matches!(
                reply.status,
                Some(StatusCode::NOT_FOUND | StatusCode::TIMEOUT)
            ) =>
            {
                self.pull.remaining = 0;
            }
            // The consumer has no leader or is gone. Its monitor decides when to give up.
            None => self.pull.deadline = Instant::now() + RETRY_DELAY,
        }
        Ok(())
    }
}
