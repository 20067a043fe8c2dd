//! Finds, creates and deletes the JetStream consumers of queues and subscriptions.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_nats::jetstream::consumer::{AckPolicy, Config, Info};
use async_nats::jetstream::stream::RetentionPolicy;
use async_nats::jetstream::{AckKind, ErrorCode};
use async_nats::{HeaderMap, Subject, Subscriber};
use bytes::Bytes;
use corriere_core::provider::{ProviderError, StartPosition, SubscriptionKind};
use corriere_core::{Destination, DiscardReason};
use corriere_provider_kit::{Subscription, invalid_destination};
use futures_util::StreamExt;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::connection::{Connection, REPLY_TIMEOUT};
use crate::error::{Failure, may_not_publish};
use crate::streams::Purpose;
use crate::topic_history::{METADATA_KEY, TopicHistory};
use crate::{message, names, streams};

/// The time without a pull after which NATS deletes a non-durable subscription.
pub(crate) const INACTIVE_THRESHOLD: Duration = Duration::from_secs(60);
/// The number of stream positions, before the latest delivery, that are searched for abandoned
/// messages.
const MAX_RECLAIMED_POSITIONS: u64 = 100_000;
/// How often a starting receiver asks whether another connection is still reclaiming.
const RECLAIM_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The metadata key that marks a consumer with a chosen name as one that the provider has created.
const CREATOR_KEY: &str = "created-by";
const CREATOR: &str = "corriere";
const NOT_FOUND: &[ErrorCode] = &[ErrorCode::CONSUMER_NOT_FOUND, ErrorCode::STREAM_NOT_FOUND];
const QUEUE_IS_TAKEN: &[ErrorCode] = &[
    ErrorCode::CONSUMER_WQ_CONSUMER_NOT_UNIQUE,
    ErrorCode::CONSUMER_WQ_MULTIPLE_UNFILTERED,
];

/// A JetStream consumer, which need not exist.
#[derive(Clone)]
pub(crate) struct Consumer {
    pub(crate) connection: Arc<Connection>,
    pub(crate) stream: String,
    pub(crate) name: String,
}

impl fmt::Display for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "consumer `{}` of stream `{}`", self.name, self.stream)
    }
}

impl Consumer {
    /// Returns the subscription's consumer and its state. The consumer is created if necessary.
    pub(crate) async fn declare(
        connection: &Arc<Connection>,
        subscription: &Subscription,
    ) -> Result<(Self, Box<Info>), Failure> {
        let consumer = Self::locate(connection, subscription).await?;
        let existing = consumer.info().await?;
        consumer
            .check_named_stream(existing.as_deref(), subscription)
            .await?;
        let info = match existing {
            None => {
                consumer.check_not_deleted(subscription).await?;
                consumer.create(subscription).await?
            }
            Some(info) if subscription.cursor.group.is_some() => info,
            Some(info) => consumer.reopen(info, subscription).await?,
        };
        if let Some(requirement) = consumer.unmet_requirement(&info.config, subscription) {
            let reason = format!("{consumer} must {requirement}");
            return Err(invalid_destination(&subscription.destination, &reason).into());
        }
        consumer.check_permissions().await?;
        connection.context.note_existing(&subscription.destination);
        if start_position(subscription) != StartPosition::Latest
            && info.config.inactive_threshold.is_zero()
        {
            // This consumer would replay its stream if it were created again.
            let creation = &connection.context.options().creation;
            creation.note_event(&consumer.full_name(), info.created.into());
        }
        Ok((consumer, info))
    }

    fn full_name(&self) -> String {
        format!("{}.{}", self.stream, self.name)
    }

    /// Fails if somebody has deleted this missing consumer, and a new one would replay messages.
    async fn check_not_deleted(&self, subscription: &Subscription) -> Result<(), Failure> {
        let creation = &self.connection.context.options().creation;
        let Some(created_at) = creation.last_event(&self.full_name()) else {
            return Ok(());
        };
        let would_replay = match streams::info(&self.connection, &self.stream).await {
            Ok(stream) => {
                stream.config.retention == RetentionPolicy::Limits
                    && SystemTime::from(stream.created) <= created_at
            }
            // The stream may have interest retention, and drop messages while there is no consumer.
            Err(failure) if failure.is_denied() => false,
            // The attempt to create the consumer explains this.
            Err(failure) if failure.has_code(NOT_FOUND) => false,
            Err(failure) => return Err(failure),
        };
        if !would_replay {
            return Ok(());
        }
        let reason = format!(
            "{self} has been deleted on NATS, and a new one would replay the stream; create it \
             again, or restart the application"
        );
        Err(invalid_destination(&subscription.destination, &reason).into())
    }

    /// Makes sure that the stream of a dead-letter `queue` keeps its letters.
    ///
    /// A stream with interest retention confirms a message that matches no consumer, and then drops
    /// it. It therefore gets the consumer through which the letters will be read.
    pub(crate) async fn keep_dead_letters(
        connection: &Arc<Connection>,
        stream: String,
        queue: &Destination,
    ) -> Result<(), Failure> {
        let retention = match streams::info(connection, &stream).await {
            Err(failure) if failure.is_denied() => return Ok(()),
            info => info?.config.retention,
        };
        if retention != RetentionPolicy::Interest {
            return Ok(());
        }

        let consumer = Self {
            connection: Arc::clone(connection),
            stream,
            name: names::queue(queue),
        };
        let config = consumer.durable_config(queue);
        let request =
            json!({ "stream_name": consumer.stream, "action": "create", "config": config });
        let created = connection
            .call::<IgnoredAny>(&consumer.operation("CREATE"), Some(request))
            .await;
        match created {
            // Whoever may create consumers may have made one for the letters.
            Err(failure) if failure.is_denied() => {
                tracing::warn!(%consumer, %failure, "the stream has interest retention, and drops dead letters unless a consumer selects them");
                Ok(())
            }
            Err(failure) if !failure.has_code(&[ErrorCode::CONSUMER_ALREADY_EXISTS]) => {
                Err(failure)
            }
            _ => Ok(()),
        }
    }

    /// Chooses the name, and finds or creates the stream.
    async fn locate(
        connection: &Arc<Connection>,
        subscription: &Subscription,
    ) -> Result<Self, Failure> {
        let Subscription {
            destination,
            kind,
            cursor,
            ..
        } = subscription;
        let (stream, name) = if let Some(group) = &cursor.group {
            let (stream, name) = names::split_consumer(group)
                .map_err(|reason| invalid_destination(destination, reason))?;
            (stream, name.to_owned())
        } else if let Some(name) =
            names::subscription(kind, connection.context.options().client_id.as_deref())
        {
            (None, name)
        } else if destination.is_topic() {
            (
                None,
                format!("corriere-subscriber-{}", connection.unique_id()),
            )
        } else {
            (None, names::queue(destination))
        };
        let stream = match stream {
            Some(stream) => stream.to_owned(),
            None => streams::declare(connection, destination, Purpose::Messages).await?,
        };
        Ok(Self {
            connection: Arc::clone(connection),
            stream,
            name,
        })
    }

    /// Fails if the listener has named a stream that does not store its subject. NATS accepts such
    /// a consumer, which then receives nothing. What a stream has stored before its subjects were
    /// changed can still be consumed.
    async fn check_named_stream(
        &self,
        existing: Option<&Info>,
        subscription: &Subscription,
    ) -> Result<(), Failure> {
        let Subscription {
            destination,
            cursor,
            ..
        } = subscription;
        let names_stream = matches!(
            cursor.group.as_deref().map(names::split_consumer),
            Some(Ok((Some(_), _)))
        );
        if !names_stream
            || existing.is_some_and(|info| info.num_pending > 0 || info.num_ack_pending > 0)
        {
            return Ok(());
        }

        let stream = self.stream.as_str();
        let subject = self.connection.endpoint.subjects.of(destination);
        match streams::can_store(&self.connection, stream, destination).await {
            Ok(true) => {}
            Ok(false) => {
                let reason = format!(
                    "stream `{stream}` does not store the subject `{subject}`; correct the listener's destination or its \
                     `consumer_group`"
                );
                return Err(invalid_destination(destination, &reason).into());
            }
            // The attempt to create the consumer explains this.
            Err(failure) if failure.has_code(NOT_FOUND) => {}
            // A worker need not be allowed to look at its stream.
            Err(failure) => {
                if existing.is_none_or(|info| info.delivered.consumer_sequence == 0) {
                    tracing::warn!(
                        stream,
                        subject,
                        %failure,
                        "cannot check that the stream in `consumer_group` stores the subject; if not, nothing will arrive"
                    );
                }
            }
        }
        Ok(())
    }

    /// Applies the rules of subscriptions to an existing consumer that the provider has named.
    async fn reopen(
        &self,
        info: Box<Info>,
        subscription: &Subscription,
    ) -> Result<Box<Info>, Failure> {
        let context = &self.connection.context;
        let kind = &subscription.kind;
        if kind.durable_name().is_some() && self.is_in_use().await? {
            return Err(context
                .subscription_in_use(kind, "another connection")
                .into());
        }
        if kind.name().is_none() || !self.has_other_topic(&info.config, subscription) {
            return Ok(info);
        }
        if self.is_in_use().await? {
            return Err(context
                .subscription_in_use(kind, "a consumer with a different topic")
                .into());
        }

        if kind.is_durable() && subscription.redelivery.listener.is_some() {
            return self.change_topic(&info.config, subscription).await;
        }

        self.delete().await?;
        let discarded = info.num_pending + info.num_ack_pending as u64;
        if discarded > 0 {
            DiscardReason::SubscriptionReplaced.record(&subscription.destination, discarded);
        }
        self.create(subscription).await
    }

    /// Moves the consumer to the subscription's topic, and keeps its backlog.
    async fn change_topic(
        &self,
        config: &Config,
        subscription: &Subscription,
    ) -> Result<Box<Info>, Failure> {
        let mut history = TopicHistory::of(config)
            .unwrap_or_else(|| TopicHistory::new(config.filter_subjects.clone()));
        let subjects = &self.connection.endpoint.subjects;
        let last_position = streams::last_position(&self.connection, &self.stream).await?;
        history.change(subjects.filters(&subscription.destination), last_position);
        self.store_history(&history).await
    }

    /// Stops selecting the former topics whose backlog is settled.
    pub(crate) async fn leave_settled_topics(&self, info: &Info) -> Result<(), Failure> {
        if let Some(mut history) = TopicHistory::of(&info.config)
            && history.forget_settled(info)
        {
            self.store_history(&history).await?;
        }
        Ok(())
    }

    async fn store_history(&self, history: &TopicHistory) -> Result<Box<Info>, Failure> {
        // An update must repeat all settings, including those that `async-nats` does not know.
        let mut info: Value = self.connection.call(&self.operation("INFO"), None).await?;
        let mut config = info["config"].take();
        config["filter_subjects"] = json!(history.consumer_filters());
        config["metadata"][METADATA_KEY] = json!(json!(history).to_string());
        let request = json!({ "stream_name": self.stream, "action": "update", "config": config });
        self.connection
            .call(&self.operation("CREATE"), Some(request))
            .await
    }

    /// Returns what has to change in a consumer that would lose or strand messages, or deliver the
    /// wrong ones.
    fn unmet_requirement(&self, config: &Config, subscription: &Subscription) -> Option<String> {
        let wanted = self
            .connection
            .endpoint
            .subjects
            .filters(&subscription.destination);

        // Without a filter, only the stream's subjects would tell, which a consumer need not be
        // allowed to read. The receiver then checks each message.
        let is_wanted =
            |filter: &&str| *filter == ">" || wanted.iter().any(|it| names::covers(it, filter));
        let requirement = if config.deliver_subject.is_some() {
            "be a pull consumer"
        } else if config.ack_policy != AckPolicy::Explicit {
            "have the `ack_policy` `explicit`"
        } else if config.headers_only {
            "not set `headers_only`"
        } else if config.max_deliver > 0 {
            "not set `max_deliver`, at which NATS abandons a message without a dead letter; run `nats consumer edit \
             --max-deliver=-1`, and set the listener's `redelivery.maximum_redeliveries` instead"
        } else if is_foreign(config, subscription) {
            let other = filters(config)
                .into_iter()
                .find(|filter| !is_wanted(filter))?;
            return Some(format!(
                "not select `{other}`; change the listener's destination or its `consumer_group`"
            ));
        } else if subscription.cursor.group.is_some() && self.has_other_topic(config, subscription)
        {
            "select the listener's destination, but was created for another; edit its filter, or change `consumer_group`"
        } else {
            return None;
        };
        Some(requirement.to_owned())
    }

    /// Tries a pull and an acknowledgement that have no effect. Otherwise a user who may not
    /// acknowledge would handle the same messages again and again.
    async fn check_permissions(&self) -> Result<(), Failure> {
        let connection = &self.connection;
        let pull = connection
            .request(
                self.pull_subject(),
                HeaderMap::new(),
                Bytes::from_static(b"{"),
            )
            .await?;
        let ack = connection
            .request(
                self.ack_subject(1),
                HeaderMap::new(),
                AckKind::Progress.into(),
            )
            .await?;

        // A refusal that nobody waits for would end the connection.
        let pull = pull.wait().await;
        let ack = ack.wait().await;
        if let Err(failure) = pull
            && failure.is_denied()
        {
            return Err(failure);
        }
        if ack.is_err_and(|failure| failure.is_denied()) {
            return Err(
                may_not_publish(&format!("$JS.ACK.{}.{}.>", self.stream, self.name)).into(),
            );
        }
        Ok(())
    }

    /// Deletes a durable subscription, unless it is in use.
    pub(crate) async fn unsubscribe(
        connection: &Arc<Connection>,
        kind: &SubscriptionKind,
    ) -> Result<(), Failure> {
        let context = &connection.context;
        let name = names::subscription(kind, context.options().client_id.as_deref())
            .ok_or_else(|| context.unknown_subscription(kind))?;
        for stream in streams::find(connection, &connection.endpoint.subjects.all_topics()).await? {
            let consumer = Self {
                connection: Arc::clone(connection),
                stream,
                name: name.clone(),
            };
            if consumer.info().await?.is_none() {
                continue;
            }
            if consumer.is_in_use().await? {
                return Err(context
                    .subscription_in_use(kind, "another connection")
                    .into());
            }
            return consumer.delete().await;
        }
        Err(context.unknown_subscription(kind).into())
    }

    /// Returns the topics that the subscription `kind` has had in the stream of `topic`.
    pub(crate) async fn list_topics(
        connection: &Arc<Connection>,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        topic: &Destination,
    ) -> Result<Vec<Destination>, Failure> {
        let subjects = &connection.endpoint.subjects;
        let stream = streams::find(connection, &subjects.of(topic)).await?.pop();
        let (Some(stream), Some(name)) = (stream, names::subscription(kind, client_id)) else {
            return Ok(Vec::new());
        };
        let consumer = Self {
            connection: Arc::clone(connection),
            stream,
            name,
        };
        let Some(info) = consumer.info().await? else {
            return Ok(Vec::new());
        };
        let history = TopicHistory::of(&info.config)
            .unwrap_or_else(|| TopicHistory::new(info.config.filter_subjects.clone()));
        let topics = history.all_filters().filter_map(|it| subjects.topic_of(it));
        Ok(topics.collect())
    }

    /// Returns the name of an API operation on this consumer.
    pub(crate) fn operation(&self, verb: &str) -> String {
        format!("CONSUMER.{verb}.{}.{}", self.stream, self.name)
    }

    pub(crate) fn pull_subject(&self) -> Subject {
        self.connection
            .endpoint
            .api_subject(&self.operation("MSG.NEXT"))
            .into()
    }

    /// Returns a subject that settles the message at `position`, for which the server's own did not
    /// arrive.
    pub(crate) fn ack_subject(&self, position: u64) -> Subject {
        format!("$JS.ACK.{}.{}.1.{position}.1.0.0", self.stream, self.name).into()
    }

    pub(crate) async fn info(&self) -> Result<Option<Box<Info>>, Failure> {
        match self
            .connection
            .call::<Box<Info>>(&self.operation("INFO"), None)
            .await
        {
            Ok(info) => Ok(Some(info)),
            Err(failure) if failure.has_code(NOT_FOUND) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    fn durable_config(&self, destination: &Destination) -> Config {
        let endpoint = &self.connection.endpoint;
        Config {
            durable_name: Some(self.name.clone()),
            filter_subjects: endpoint.subjects.filters(destination),
            ack_policy: AckPolicy::Explicit,
            ack_wait: endpoint.ack_wait,
            // The pulls limit what each process holds. Messages that await a retry would use up a
            // limit here.
            max_ack_pending: -1,
            ..Config::default()
        }
    }

    async fn create(&self, subscription: &Subscription) -> Result<Box<Info>, Failure> {
        let destination = &subscription.destination;
        let mut config = self.durable_config(destination);
        if destination.is_topic() && !subscription.kind.is_durable() {
            config.inactive_threshold = INACTIVE_THRESHOLD;
        }
        if subscription.cursor.group.is_some() {
            config
                .metadata
                .insert(CREATOR_KEY.to_owned(), CREATOR.to_owned());
        }

        let mut config = json!(config);
        config["deliver_policy"] = match start_position(subscription) {
            StartPosition::Latest => json!("new"),
            StartPosition::Time(time) => {
                config["opt_start_time"] = json!(message::server_time(time)?.to_string());
                json!("by_start_time")
            }
            StartPosition::Earliest => json!("all"),
        };
        let request = json!({ "stream_name": self.stream, "action": "create", "config": config });
        let failure = match self
            .connection
            .call::<Box<Info>>(&self.operation("CREATE"), Some(request))
            .await
        {
            Ok(info) => return Ok(info),
            Err(failure) => failure,
        };

        // Another process may have created the consumer in the meantime.
        if failure.has_code(&[ErrorCode::CONSUMER_ALREADY_EXISTS])
            && let Some(info) = self.info().await?
            && !self.has_other_topic(&info.config, subscription)
        {
            return Ok(info);
        }

        let advice = if failure.has_code(QUEUE_IS_TAKEN) {
            "a work-queue stream has one consumer for each subject, so take that over with `consumer_group`"
        } else if failure.has_code(&[ErrorCode::CONSUMER_WQ_CONSUMER_NOT_DELIVER_ALL]) {
            "a subscription or a `start_position` needs a stream with another retention policy"
        } else if failure.has_code(NOT_FOUND) {
            "create the stream, or correct `consumer_group`"
        } else {
            return Err(failure);
        };
        Err(invalid_destination(
            destination,
            &format!("cannot create {self}: {failure}; {advice}"),
        )
        .into())
    }

    pub(crate) async fn delete(&self) -> Result<(), Failure> {
        let creation = &self.connection.context.options().creation;
        creation.forget_event(&self.full_name());
        match self
            .connection
            .call::<IgnoredAny>(&self.operation("DELETE"), None)
            .await
        {
            Err(failure) if !failure.has_code(NOT_FOUND) => Err(failure),
            _ => Ok(()),
        }
    }

    /// Returns whether the consumer is for another topic. One that an operator has created with a
    /// single `filter_subject`, or with none, is used as it is.
    fn has_other_topic(&self, config: &Config, subscription: &Subscription) -> bool {
        let subjects = &self.connection.endpoint.subjects;
        if let Some(history) = TopicHistory::of(config) {
            return history.current != subjects.filters(&subscription.destination);
        }
        let subject = subjects.of(&subscription.destination);
        config
            .filter_subjects
            .iter()
            .max()
            .is_some_and(|filter| *filter != subject)
    }

    /// Asks whether another connection is using the consumer. JetStream knows only of those that
    /// are pulling at this moment.
    async fn is_in_use(&self) -> Result<bool, Failure> {
        self.is_in_use_within(REPLY_TIMEOUT).await
    }

    /// Only silence says no if this connection attends itself, so that answer takes all of
    /// `patience`.
    pub(crate) async fn is_in_use_within(&self, patience: Duration) -> Result<bool, Failure> {
        match self.ask(self.presence_subject(), patience).await {
            Ok(()) => Ok(true),
            Err(Failure::NoResponders | Failure::TimedOut) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    fn presence_subject(&self) -> String {
        let subjects = &self.connection.endpoint.subjects;
        subjects.presence(&self.stream, &self.name)
    }

    fn reclaiming_subject(&self) -> String {
        let subjects = &self.connection.endpoint.subjects;
        subjects.reclaiming(&self.stream, &self.name)
    }

    /// Succeeds if another connection answers on `subject` within `patience`.
    async fn ask(&self, subject: String, patience: Duration) -> Result<(), Failure> {
        let reply = self
            .connection
            .request(subject.into(), HeaderMap::new(), Bytes::new())
            .await?;
        let answer = timeout(patience, reply.wait()).await;
        answer.unwrap_or(Err(Failure::TimedOut)).map(drop)
    }

    /// Has NATS redeliver the unacknowledged messages at once and in order, except for the
    /// positions that the caller has `held`. They were lost in a crash or on their way, and later
    /// messages would overtake them until `ack_wait` ends. Does nothing if another connection may
    /// be using the consumer, because it may have them. Such a connection has `patience` to say so.
    pub(crate) async fn reclaim(
        &self,
        held: &HashSet<u64>,
        patience: Duration,
    ) -> Result<(), Failure> {
        let Some(info) = self.info().await? else {
            return Ok(());
        };
        if info.num_ack_pending <= held.len() {
            return Ok(());
        }

        // Subscribe before asking who is present. A starting receiver attends before it asks who is
        // reclaiming. So at least one of the two sees the other.
        let mut questions = self.connection.subscribe(self.reclaiming_subject()).await?;
        let reclaim = async {
            if self.is_in_use_within(patience).await? {
                return Ok(());
            }
            self.release_all(&info, held).await
        };
        let result = tokio::select! {
            result = reclaim => result,
            () = self.answer(&mut questions) => Err(ProviderError::ConnectionLost.into()),
        };
        // Unsubscribe now, because a drop does so only later. Otherwise `wait_for_reclaims` would
        // wait for an answer from this connection's own subscription.
        _ = questions.unsubscribe().await;
        result
    }

    /// Waits until no other connection is reclaiming. Such a connection would release the messages
    /// that this one has begun to handle. The caller must already [`attend`](Self::attend).
    pub(crate) async fn wait_for_reclaims(&self) -> Result<(), Failure> {
        let ask = |patience| self.ask(self.reclaiming_subject(), patience);
        loop {
            // A question gets no answer if it crosses the end of a reclaim, so the first wait is
            // short. Silence after the second one means that the other process is frozen.
            let answer = match ask(RECLAIM_POLL_INTERVAL).await {
                Err(Failure::TimedOut) => ask(REPLY_TIMEOUT).await,
                answer => answer,
            };
            match answer {
                Ok(()) => sleep(RECLAIM_POLL_INTERVAL).await,
                Err(Failure::NoResponders | Failure::TimedOut) => return Ok(()),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Releases the delivered positions that are not `held`, and waits until NATS has done that.
    async fn release_all(&self, info: &Info, held: &HashSet<u64>) -> Result<(), Failure> {
        let last = info.delivered.stream_sequence;
        let floor = info
            .ack_floor
            .stream_sequence
            .max(last.saturating_sub(MAX_RECLAIMED_POSITIONS));
        let subject = |position: u64| {
            let delivery = info.delivered.consumer_sequence;
            Subject::from(format!(
                "$JS.ACK.{}.{}.1.{position}.{delivery}.0.0",
                self.stream, self.name
            ))
        };

        // NATS cannot list the unacknowledged messages, but ignores the release of any other.
        for position in floor + 1..=last {
            if held.contains(&position) {
                continue;
            }
            // NATS redelivers in the order of the releases, and a message that is already released
            // keeps its place. A release with a delay takes the message out of that order first.
            for delay in [Some(info.config.ack_wait), None] {
                self.connection
                    .notify(subject(position), AckKind::Nak(delay).into())
                    .await?;
            }
        }

        // A pull could overtake the releases, because the server queues them separately.
        self.connection
            .request(subject(last), HeaderMap::new(), AckKind::Progress.into())
            .await?
            .wait()
            .await?;
        Ok(())
    }

    /// Returns the task that tells other connections that this one uses the consumer.
    pub(crate) async fn attend(
        &self,
    ) -> Result<impl Future<Output = ()> + Send + use<>, ProviderError> {
        let connection = &self.connection;
        let mut questions = connection.subscribe(self.presence_subject()).await?;
        connection
            .round_trip()
            .await
            .map_err(|failure| connection.error(self, failure))?;
        let consumer = self.clone();
        Ok(async move { consumer.answer(&mut questions).await })
    }

    async fn answer(&self, questions: &mut Subscriber) {
        while let Some(question) = questions.next().await {
            if let Some(reply_to) = question.reply
                && names::is_inbox(&reply_to)
                && !self.connection.is_own_inbox(&reply_to)
            {
                _ = self.connection.notify(reply_to, Bytes::new()).await;
            }
        }
    }
}

/// Returns where a new consumer for `subscription` starts.
fn start_position(subscription: &Subscription) -> StartPosition {
    let default = if subscription.destination.is_topic() {
        StartPosition::Latest
    } else {
        StartPosition::Earliest
    };
    subscription.cursor.start.unwrap_or(default)
}

/// Returns whether a listener has taken over a consumer that somebody else has created. Native
/// workers may share it, so the provider neither changes it nor reclaims its messages.
pub(crate) fn is_foreign(config: &Config, subscription: &Subscription) -> bool {
    subscription.cursor.group.is_some()
        && config
            .metadata
            .get(CREATOR_KEY)
            .is_none_or(|name| name != CREATOR)
}

/// Returns the subjects that a consumer selects from its stream.
pub(crate) fn filters(config: &Config) -> Vec<&str> {
    match (
        config.filter_subjects.as_slice(),
        config.filter_subject.as_str(),
    ) {
        ([], "") => vec![">"],
        ([], filter) => vec![filter],
        (filters, _) => filters.iter().map(String::as_str).collect(),
    }
}
