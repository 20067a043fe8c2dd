//! A connection's producers, and its requests for metadata and administration.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{ProviderError, StartPosition};
use corriere_provider_kit::{Context, Subscription};
use parking_lot::Mutex;
use rdkafka::admin::{
    AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication, TopicResult,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, Offset};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::blocking::{self, Detached};
use crate::error::{self, Operation};
use crate::names;
use crate::oauth::{self, AdminRequest, Node, Tokens};
use crate::observer::Observer;
use crate::producer::{Errors, MetadataSource, Producer};
use crate::settings::{DEFAULT_MAX_RECORD_BYTES, Settings};

/// The time after which a request is repeated, so that it can reach another node.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a request is repeated. It covers the election of a leader or a controller.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time in which librdkafka tries a host's other addresses. It reports that all nodes are down
/// after the first address of each, such as `::1` for `localhost`.
const OTHER_ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first use of a topic waits for all of its leaders. One that is down must not hold
/// up the others.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_FAILED_PROBES: u32 = 3;
/// The topic that a probe asks for if it knows no other, because a request without one lists all
/// topics. It does not have to exist, and the user needs no permission for it.
const PROBE_TOPIC: &str = "corriere.probe";
/// How long the result of declaring a topic is cached, even if sends to the topic fail. Each
/// declaration holds up the topic's other sends, and a thousand dead letters can be waiting for one
/// topic.
const DECLARATION_LIFETIME: Duration = Duration::from_secs(5);
const MAX_KNOWN_TOPICS: usize = 10_000;
/// The number of partitions or replicas that selects the broker's default.
const BROKER_DEFAULT: i32 = -1;
const DEFAULT_REPLICAS_KEY: &str = "default.replication.factor";
/// The number of replicas with which a topic survives the loss of a node, and still accepts sends.
const SAFE_REPLICAS: i32 = 3;
/// The size limit of a created dead-letter topic, which must also take the decompressed records of
/// other clients.
const DEAD_LETTER_BYTES: usize = 8 * 1024 * 1024;
/// The space for a batch's framing and the headers of a dead letter.
const HEADROOM_BYTES: usize = 64 * 1024;

pub(crate) enum GroupDeletion {
    Deleted,
    NotFound,
    InUse,
}

/// What a topic is declared for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Receive,
    Send,
    DeadLetters,
}

/// The producer that a record needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    Ordinary,
    /// Compresses each record alone. A topic's limit applies after compression, so a record may
    /// have reached its source only because its sender compressed it.
    Compressed,
}

pub(crate) struct Cluster {
    pub(crate) context: Arc<Context>,
    pub(crate) settings: Settings,
    pub(crate) properties: ClientConfig,
    pub(crate) tokens: Option<Arc<Tokens>>,
    /// The client for offsets, and for metadata until there is a producer. This client needs no
    /// permission of its own.
    observer: Arc<Observer>,
    /// Each is created by its first record, because Kafka refuses an idempotent producer to a user
    /// who only reads.
    producers: Mutex<HashMap<Lane, Arc<Producer>>>,
    /// Whether a node has confirmed a record since the previous probe.
    pub(crate) has_confirmed: AtomicBool,
    /// The topics that have been declared or looked up, and when.
    known_topics: Mutex<HashMap<String, Instant>>,
    /// The topics whose absence a second request has confirmed.
    missing_topics: Mutex<HashSet<String>>,
    /// The dead-letter topics that could not be declared lately.
    refused_topics: Mutex<HashMap<String, (Instant, ProviderError)>>,
}

impl Cluster {
    /// Waits until a node has answered.
    pub(crate) async fn connect(
        settings: Settings,
        context: Arc<Context>,
    ) -> Result<Arc<Self>, ProviderError> {
        let options = context.options();
        let properties = settings.properties(options).await?;
        let tokens = settings.tokens(options).await?;
        let created = Observer::create(properties.clone(), tokens.clone()).await;
        let (observer, errors) =
            created.map_err(|error| settings.unreachable(error.to_string()))?;
        let producers = Default::default();
        let known_topics = Default::default();
        let missing_topics = Default::default();
        let refused_topics = Default::default();
        let cluster = Arc::new(Self {
            context,
            settings,
            properties,
            tokens,
            observer,
            producers,
            has_confirmed: AtomicBool::new(false),
            known_topics,
            missing_topics,
            refused_topics,
        });
        tokio::select! {
            result = retry(|| cluster.probe()) => {
                result.map_err(|error| cluster.settings.unreachable(error.to_string()))?;
            }
            error = cluster.wait_for_refusal(errors) => return Err(error),
        }
        Ok(cluster)
    }

    /// Waits until a node has rejected the login, or all nodes have refused the connection.
    async fn wait_for_refusal(&self, mut errors: Errors) -> ProviderError {
        let mut cause =
            "no node has answered; check the address, and the TLS and SASL settings".to_owned();
        let mut deadline = Instant::now() + RETRY_TIMEOUT;
        while let Ok(Some((error, reason))) = timeout_at(deadline, errors.recv()).await {
            match error::code(&error) {
                // A node that fails during the login has not rejected the credentials.
                Some(Code::Authentication) if !reason.contains("Local: ") => {
                    if let Some(tokens) = &self.tokens {
                        tokens.on_rejected();
                    }
                    return ProviderError::Security { reason };
                }
                Some(Code::AllBrokersDown) => {
                    deadline = deadline.min(Instant::now() + OTHER_ADDRESSES_TIMEOUT);
                }
                _ => cause = reason,
            }
        }
        self.settings.unreachable(cause)
    }

    /// Waits until the cluster is unusable, and returns the reason. librdkafka itself would
    /// reconnect forever, with its first password, while the application reported that it is ready.
    pub(crate) async fn wait_for_outage(self: &Arc<Self>) -> String {
        let mut failures = 0;
        while failures < MAX_FAILED_PROBES {
            // On a thin link, a probe can time out behind records that are being confirmed.
            let is_answered = self.probe().await.is_ok();
            if self.has_confirmed.swap(false, Ordering::Relaxed) || is_answered {
                failures = 0;
            } else {
                failures += 1;
            }
            if let Some(reason) = self.fatal_error() {
                return reason;
            }
            sleep(PROBE_INTERVAL).await;
        }
        "no Kafka node responds".to_owned()
    }

    /// Returns why a producer has stopped for good, unless it only lacks a permission.
    fn fatal_error(&self) -> Option<String> {
        self.drop_denied_producers();
        let producers = self.producers.lock();
        for producer in producers.values() {
            if let Some((_, reason)) = producer.fatal_error()
                && !producer.is_denied()
            {
                return Some(reason);
            }
        }
        None
    }

    /// Returns the producer of `lane`, and creates it if necessary.
    pub(crate) async fn producer(&self, lane: Lane) -> KafkaResult<Arc<Producer>> {
        if let Some(producer) = self.producers.lock().get(&lane) {
            return Ok(Arc::clone(producer));
        }
        let mut properties = self.properties.clone();
        // The link checks the size itself, because the limit must not apply to dead letters.
        properties.set("message.max.bytes", "1000000000");
        if properties.get("batch.size").is_none() {
            // A topic's limit applies to whole batches.
            properties.set(
                "batch.size",
                self.settings
                    .max_record_bytes
                    .min(DEFAULT_MAX_RECORD_BYTES)
                    .to_string(),
            );
        }

        if lane == Lane::Compressed {
            properties
                .remove("compression.codec")
                .remove("compression.level");
            properties
                .set("compression.type", "zstd")
                .set("batch.num.messages", "1");
        }

        let producer = Producer::create(properties, self.tokens.clone()).await?;
        // Two producers could reorder the records of one sender.
        Ok(Arc::clone(
            self.producers.lock().entry(lane).or_insert(producer),
        ))
    }

    /// Lets the next send try again with a new producer, because its user may have been granted a
    /// permission by then.
    pub(crate) fn drop_denied_producers(&self) {
        self.producers
            .lock()
            .retain(|_, producer| !producer.is_denied());
    }

    /// Returns the client for a request. The producer's own answers prove that it works, and
    /// refresh what it knows.
    fn requester(&self) -> Arc<dyn MetadataSource> {
        match self.producers.lock().get(&Lane::Ordinary) {
            Some(producer) => Arc::<Producer>::clone(producer),
            None => Arc::<Observer>::clone(&self.observer),
        }
    }

    async fn probe(&self) -> KafkaResult<()> {
        self.nodes().await.map(drop)
    }

    /// Returns the offset after the last readable record of each partition, or `None` if its leader
    /// does not answer.
    pub(crate) async fn log_ends(
        self: &Arc<Self>,
        topic: &str,
        partitions: &[i32],
    ) -> Vec<Option<i64>> {
        if partitions.is_empty() {
            return Vec::new();
        }
        // This request also tells the observer the current leaders.
        let leaders = find_leaders(Arc::<Observer>::clone(&self.observer), topic)
            .await
            .ok()
            .flatten()
            .unwrap_or_default();
        let mut by_leader: HashMap<i32, Vec<i32>> = HashMap::new();
        for partition in partitions {
            if let Some(&leader) = leaders.get(partition)
                && leader >= 0
            {
                by_leader.entry(leader).or_default().push(*partition);
            }
        }

        // Each leader has its own thread, so that a silent one does not hide the others' answers.
        let queries = Vec::from_iter(by_leader.into_values().map(|ids| {
            let observer = Arc::clone(&self.observer);
            let topic = topic.to_owned();
            blocking::start(move || {
                let ends = observer.offsets(&topic, &ids, Offset::End, REQUEST_TIMEOUT);
                Vec::from_iter(ids.into_iter().zip(ends.unwrap_or_default()))
            })
        }));
        let mut ends = HashMap::new();
        for query in queries {
            ends.extend(query.await.unwrap_or_default());
        }

        partitions
            .iter()
            .map(|partition| ends.get(partition).copied())
            .collect()
    }

    /// Returns the offsets that each partition still has. A missing topic has no partitions.
    pub(crate) async fn log_ranges(self: &Arc<Self>, topic: &str) -> KafkaResult<Vec<Range<i64>>> {
        let partitions = count_partitions(Arc::<Observer>::clone(&self.observer), topic)
            .await?
            .unwrap_or(0);
        let observer = Arc::clone(&self.observer);
        let topic = topic.to_owned();
        blocking::run(move || {
            let ids = Vec::from_iter(0..partitions);
            let starts = observer.offsets(&topic, &ids, Offset::Beginning, REQUEST_TIMEOUT)?;
            let ends = observer.offsets(&topic, &ids, Offset::End, REQUEST_TIMEOUT)?;
            Ok(starts
                .into_iter()
                .zip(ends)
                .map(|(start, end)| start..end)
                .collect())
        })
        .await
    }

    /// Returns each partition with the offset that `start` stands for now.
    pub(crate) async fn find_start(
        &self,
        topic: &str,
        partitions: &[i32],
        start: StartPosition,
    ) -> KafkaResult<Vec<(i32, i64)>> {
        if partitions.is_empty() {
            return Ok(Vec::new());
        }

        let observer = Arc::clone(&self.observer);
        let topic = topic.to_owned();
        let ids = partitions.to_vec();
        blocking::run(move || {
            // This request tells the observer the current leaders.
            observer.metadata(&topic, REQUEST_TIMEOUT)?;

            // The ends come first, or a record that arrives between the queries could be skipped.
            let ends = observer.offsets(&topic, &ids, Offset::End, REQUEST_TIMEOUT)?;
            let position = match start {
                StartPosition::Latest => return Ok(ids.into_iter().zip(ends).collect()),
                StartPosition::Earliest => Offset::Beginning,
                StartPosition::Time(time) => Offset::Offset(time.as_millis()),
            };

            let found = observer.find_offsets(&topic, &ids, position, REQUEST_TIMEOUT)?;
            let starts = found
                .into_iter()
                .zip(ends)
                .map(|(found, end)| found.unwrap_or(end));
            Ok(ids.into_iter().zip(starts).collect())
        })
        .await
    }

    async fn look_up(self: &Arc<Self>, topic: &str) -> KafkaResult<Option<i32>> {
        count_partitions(self.requester(), topic).await
    }

    pub(crate) fn is_known(&self, topic: &str) -> bool {
        self.known_topics.lock().contains_key(topic)
    }

    /// Makes the next send declare `topic` again, unless that has just been done.
    pub(crate) fn forget(&self, topic: &str) {
        let mut topics = self.known_topics.lock();
        if topics
            .get(topic)
            .is_some_and(|since| since.elapsed() >= DECLARATION_LIFETIME)
        {
            topics.remove(topic);
        }
    }

    fn remember(&self, topic: &str) {
        let mut topics = self.known_topics.lock();
        if topics.len() >= MAX_KNOWN_TOPICS {
            topics.clear();
        }
        topics.insert(topic.to_owned(), Instant::now());
    }

    /// Returns the number of partitions of a topic that will not be created, or `None` if it is
    /// missing.
    async fn find(self: &Arc<Self>, topic: &str) -> KafkaResult<Option<i32>> {
        let mut partitions = retry(|| self.look_up(topic)).await?;
        if partitions.is_none() && !self.missing_topics.lock().contains(topic) {
            // The node may not have learnt of a new topic yet.
            sleep(5 * RETRY_DELAY).await;
            partitions = retry(|| self.look_up(topic)).await?;
        }
        let mut missing = self.missing_topics.lock();
        if missing.len() >= MAX_KNOWN_TOPICS {
            missing.clear();
        }
        if partitions.is_some() {
            missing.remove(topic);
        } else {
            missing.insert(topic.to_owned());
        }
        Ok(partitions)
    }

    /// Asks whether a topic for replies exists. librdkafka would retry a record for a deleted topic
    /// for a long time.
    pub(crate) async fn has_reply_topic(
        self: &Arc<Self>,
        topic: &str,
    ) -> Result<bool, ProviderError> {
        let found = self.find(topic).await;
        let exists = found
            .map_err(|error| error::convert(&error, Operation::Write { topic }))?
            .is_some();
        if exists {
            self.remember(topic);
        }
        Ok(exists)
    }

    /// Finds the topic of `destination` or creates it if that is allowed, and returns its number of
    /// partitions.
    pub(crate) async fn declare(
        self: &Arc<Self>,
        destination: &Destination,
        purpose: Purpose,
    ) -> Result<i32, ProviderError> {
        let topic = &*names::topic(destination);
        // Kafka hides a topic from a user without any permission on it. Each of these includes
        // `DESCRIBE`.
        let operation = match purpose {
            _ if destination.is_temporary() => Operation::Create { topic },
            Purpose::Receive => Operation::Read { topic, group: None },
            Purpose::Send | Purpose::DeadLetters => Operation::Write { topic },
        };
        let failed = |error: KafkaError| error::convert(&error, operation);
        let permission = match purpose {
            Purpose::DeadLetters => self.context.check_own_creation(destination),
            Purpose::Receive | Purpose::Send => self.context.check_creation(destination),
        };
        let partitions = if let Err(refusal) = permission {
            self.find(topic).await.map_err(failed)?.ok_or(refusal)?
        } else if let Some(partitions) = retry(|| self.look_up(topic)).await.map_err(failed)? {
            partitions
        } else {
            let created =
                retry(|| self.create_topic(topic, destination.is_temporary(), purpose)).await;
            created.map_err(|error| error::convert(&error, Operation::Create { topic }))?;
            retry(|| self.expect_topic(topic)).await.map_err(failed)?
        };

        // A queue and a topic with one name are the same Kafka topic.
        if !destination.is_temporary() {
            for alias in [Destination::queue(topic), Destination::topic(topic)]
                .iter()
                .flatten()
            {
                self.context.note_existing(alias);
            }
        }
        _ = timeout(LEADERS_TIMEOUT, self.wait_for_leaders(topic, partitions)).await;
        self.remember(topic);
        Ok(partitions)
    }

    /// Declares the topic of a dead letter, or repeats the error of a recent attempt.
    pub(crate) async fn declare_for_letter(
        self: &Arc<Self>,
        queue: &Destination,
    ) -> Result<(), ProviderError> {
        self.refused_topics
            .lock()
            .retain(|_, (since, _)| since.elapsed() < DECLARATION_LIFETIME);
        if let Some((_, error)) = self.refused_topics.lock().get(queue.name()) {
            return Err(error.clone());
        }
        let Err(error) = self.declare(queue, Purpose::DeadLetters).await else {
            return Ok(());
        };
        self.refused_topics
            .lock()
            .insert(queue.name().to_owned(), (Instant::now(), error.clone()));
        Err(error)
    }

    /// A new topic appears in the metadata before its leaders accept records. A second batch could
    /// then overtake the first.
    async fn wait_for_leaders(self: &Arc<Self>, topic: &str, partitions: i32) {
        let ids = Vec::from_iter(0..partitions);
        while self.log_ends(topic, &ids).await.contains(&None) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Creates the dead-letter topic that a consumer has named, and warns if its failed records
    /// would have nowhere to go. That is not an error, because a consumer may never give up on a
    /// record.
    pub(crate) async fn prepare_dead_letter_topic(self: &Arc<Self>, subscription: &Subscription) {
        let source = &subscription.destination;
        let problem = match &subscription.dead_letter_queue {
            Some(queue) if queue == source => None,
            Some(queue) => self.declare(queue, Purpose::DeadLetters).await.err(),
            None if subscription.is_private() || source.is_temporary() => None,
            None if names::is_dead_letter_topic(source.name()) => None,
            None => self.check_default_dead_letter_topic(source).await,
        };
        if let Some(error) = problem {
            tracing::warn!(
                destination = %source,
                %error,
                "the dead-letter topic is not usable, so failed records will wait for it; `dead_letter_queue` names another"
            );
        }
    }

    async fn check_default_dead_letter_topic(
        self: &Arc<Self>,
        source: &Destination,
    ) -> Option<ProviderError> {
        let queue = source.default_dead_letter_queue().ok()?;
        match self.look_up(queue.name()).await {
            Ok(None) => self.context.check_own_creation(&queue).err(),
            Ok(Some(_)) => None,
            Err(error) => error::permanent(
                &error,
                Operation::Write {
                    topic: queue.name(),
                },
            ),
        }
    }

    async fn expect_topic(self: &Arc<Self>, topic: &str) -> KafkaResult<i32> {
        self.look_up(topic)
            .await?
            .ok_or(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition))
    }

    async fn create_topic(
        self: &Arc<Self>,
        name: &str,
        is_temporary: bool,
        purpose: Purpose,
    ) -> KafkaResult<()> {
        let mut limit = self.settings.max_record_bytes;
        let partitions = self.settings.partitions.unwrap_or(BROKER_DEFAULT);
        let mut topic = NewTopic::new(name, partitions, TopicReplication::Fixed(BROKER_DEFAULT));
        if is_temporary {
            topic.num_partitions = 1;
            topic = topic.set("retention.ms", "3600000");
        } else if purpose == Purpose::DeadLetters || names::is_dead_letter_topic(name) {
            limit = limit.max(DEAD_LETTER_BYTES - HEADROOM_BYTES);
            topic = topic.set("retention.ms", "-1");
        }
        let batch_limit = (limit + HEADROOM_BYTES).to_string();
        if limit > DEFAULT_MAX_RECORD_BYTES {
            topic = topic.set("max.message.bytes", &batch_limit);
        }
        let create = async |topic: &NewTopic<'_>| match self
            .administer(AdminRequest::CreateTopic(topic))
            .await
        {
            Err(KafkaError::AdminOp(Code::TopicAlreadyExists)) => Ok(()),
            result => result,
        };

        if !is_temporary && self.leaves_nodes_unused().await {
            let replicated = NewTopic {
                replication: TopicReplication::Fixed(SAFE_REPLICAS),
                config: topic.config.clone(),
                ..topic
            };
            match create(&replicated.set("min.insync.replicas", "2")).await {
                Err(KafkaError::AdminOp(
                    code @ (Code::InvalidReplicationFactor
                    | Code::InvalidConfig
                    | Code::PolicyViolation),
                )) => {
                    tracing::warn!(topic = name, %code, "Kafka refuses a topic with three replicas; asking for its default of one");
                }
                result => return result,
            }
        }
        create(&topic).await
    }

    /// Returns whether the cluster gives a topic one replica, although it has nodes for three.
    /// Returns `false` if the user may not read that default.
    async fn leaves_nodes_unused(&self) -> bool {
        match self.nodes().await {
            Ok(nodes) if nodes.len() >= SAFE_REPLICAS as usize => {
                let replicas = self.read_setting(&nodes[0], DEFAULT_REPLICAS_KEY).await;
                replicas.as_deref() == Some("1")
            }
            _ => false,
        }
    }

    async fn read_setting(&self, node: &Node, key: &str) -> Option<String> {
        if let Some(tokens) = &self.tokens {
            return Box::pin(oauth::read_setting(tokens, &self.properties, node, key)).await;
        }
        let (admin, options) = self.admin().await.ok()?;
        let broker = ResourceSpecifier::Broker(node.id);
        let mut results = admin.describe_configs([&broker], &options).await.ok()?;
        results.pop()?.ok()?.get(key)?.value.clone()
    }

    pub(crate) async fn delete_topic(self: &Arc<Self>, topic: &str) -> KafkaResult<()> {
        match self.administer(AdminRequest::DeleteTopic(topic)).await {
            Err(KafkaError::AdminOp(Code::UnknownTopicOrPartition)) => Ok(()),
            result => result,
        }
    }

    pub(crate) async fn delete_group(self: &Arc<Self>, group: &str) -> KafkaResult<GroupDeletion> {
        match self.administer(AdminRequest::DeleteGroup(group)).await {
            Ok(()) => Ok(GroupDeletion::Deleted),
            Err(KafkaError::AdminOp(Code::GroupIdNotFound)) => Ok(GroupDeletion::NotFound),
            Err(KafkaError::AdminOp(Code::NonEmptyGroup)) => Ok(GroupDeletion::InUse),
            Err(error) => Err(error),
        }
    }

    async fn administer(self: &Arc<Self>, request: AdminRequest<'_>) -> KafkaResult<()> {
        if let Some(tokens) = &self.tokens {
            let nodes = self.nodes().await?;
            return Box::pin(oauth::administer(tokens, &self.properties, &nodes, request)).await;
        }
        let (admin, options) = self.admin().await?;
        only_result(match request {
            AdminRequest::CreateTopic(topic) => admin.create_topics([topic], &options).await?,
            AdminRequest::DeleteTopic(topic) => admin.delete_topics(&[topic], &options).await?,
            AdminRequest::DeleteGroup(group) => admin.delete_groups(&[group], &options).await?,
        })
    }

    async fn nodes(&self) -> KafkaResult<Vec<Node>> {
        // A cluster logs each request for a topic that the user may not see.
        let requester = self.requester();
        let known = self.known_topics.lock().keys().next().cloned();
        blocking::run(move || {
            let topic = known.as_deref().unwrap_or(PROBE_TOPIC);
            let metadata = requester.metadata(topic, REQUEST_TIMEOUT)?;
            Ok(metadata
                .brokers()
                .iter()
                .map(|node| Node {
                    id: node.id(),
                    host: node.host().to_owned(),
                    port: node.port() as u16,
                })
                .collect())
        })
        .await
    }

    /// Creates a client for one request. Such requests are too rare to keep its threads and
    /// sockets.
    async fn admin(
        &self,
    ) -> KafkaResult<(Detached<AdminClient<DefaultClientContext>>, AdminOptions)> {
        let properties = without_idempotence(&self.properties);
        let admin = blocking::run(move || properties.create().map(Detached::new)).await?;
        let options = AdminOptions::new().operation_timeout(Some(REQUEST_TIMEOUT));
        Ok((admin, options.request_timeout(Some(2 * REQUEST_TIMEOUT))))
    }
}

/// Returns the number of partitions, or `None` if the node that answers does not know the topic.
async fn count_partitions(
    requester: Arc<dyn MetadataSource>,
    topic: &str,
) -> KafkaResult<Option<i32>> {
    Ok(find_leaders(requester, topic)
        .await?
        .map(|leaders| leaders.len() as i32))
}

/// Returns the leader of each partition, which is negative if there is none, or `None` for an
/// unknown topic.
async fn find_leaders(
    requester: Arc<dyn MetadataSource>,
    topic: &str,
) -> KafkaResult<Option<HashMap<i32, i32>>> {
    let topic = topic.to_owned();
    blocking::run(move || {
        let metadata = requester.metadata(&topic, REQUEST_TIMEOUT)?;
        let Some(entry) = metadata.topics().first() else {
            return Ok(None);
        };
        match entry.error().map(Code::from) {
            None => Ok(Some(
                entry
                    .partitions()
                    .iter()
                    .map(|it| (it.id(), it.leader()))
                    .collect(),
            )),
            Some(Code::UnknownTopicOrPartition) => Ok(None),
            Some(code) => Err(KafkaError::MetadataFetch(code)),
        }
    })
    .await
}

fn only_result(mut results: Vec<TopicResult>) -> KafkaResult<()> {
    match results.pop() {
        Some(Err((_, code))) => Err(KafkaError::AdminOp(code)),
        _ => Ok(()),
    }
}

/// Returns the properties for a client that sends nothing. It is a producer, which would otherwise
/// ask for a producer id.
fn without_idempotence(properties: &ClientConfig) -> ClientConfig {
    let mut properties = properties.clone();
    properties.set("enable.idempotence", "false");
    properties
}

/// Repeats `request` until it succeeds, fails permanently or has failed for [`RETRY_TIMEOUT`].
pub(crate) async fn retry<T, F: Future<Output = KafkaResult<T>>>(
    request: impl Fn() -> F,
) -> KafkaResult<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request().await {
            Err(error) if !error::is_permanent(&error) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}
