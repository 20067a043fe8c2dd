//! A connection's producer, and its requests for metadata and administration.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::provider::{ConnectOptions, ProviderError};
use corriere_provider_kit::invalid_destination;
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication, TopicResult};
use rdkafka::client::{DefaultClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::{DeliveryResult, Producer, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext, Message as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::blocking::{self, Detached};
use crate::oauth::{self, AdminRequest, Tokens};
use crate::settings::{DEFAULT_MAX_RECORD_BYTES, Settings};
use crate::{error, names};

/// The time after which a request is repeated, so that it can reach another node.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a request is repeated. It covers the election of a leader or a controller.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time in which librdkafka tries a host's other addresses. It reports that all nodes are down after the first
/// address of each, such as `::1` for `localhost`.
const OTHER_ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first use of a topic waits for all of its leaders. One that is down must not hold up the others.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_FAILED_PROBES: u32 = 3;
/// The topic that a probe asks for, because a request without one lists all topics. It does not have to exist.
const PROBE_TOPIC: &str = "corriere.probe";
const MAX_KNOWN_TOPICS: usize = 10_000;
/// The number of partitions or replicas that selects the broker's default.
const BROKER_DEFAULT: i32 = -1;
/// The size limit of a created dead-letter topic, which must also take the decompressed records of other clients.
const DEAD_LETTER_BYTES: usize = 8 * 1024 * 1024;
/// The space for a batch's framing and the headers of a dead letter.
const HEADROOM_BYTES: usize = 64 * 1024;

pub(crate) enum GroupDeletion {
    Deleted,
    NotFound,
    InUse,
}

pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) properties: ClientConfig,
    pub(crate) tokens: Option<Arc<Tokens>>,
    pub(crate) producer: Detached<ThreadedProducer<ProducerEvents>>,
    /// The topics that have been declared or looked up.
    known_topics: Mutex<HashSet<String>>,
}

impl Cluster {
    /// Creates the producer, and waits until a node has answered.
    pub(crate) async fn connect(
        settings: Settings,
        options: &ConnectOptions,
    ) -> Result<Arc<Self>, ProviderError> {
        let properties = settings.properties(options).await?;
        let tokens = settings.tokens(options).await?;
        let mut unlimited = properties.clone();
        // The link checks the size itself, because the limit must not apply to dead letters.
        unlimited.set("message.max.bytes", "1000000000");
        if properties.get("batch.size").is_none() {
            // A topic's limit applies to whole batches.
            unlimited.set("batch.size", settings.max_record_bytes.min(DEFAULT_MAX_RECORD_BYTES).to_string());
        }
        let (sender, errors) = mpsc::unbounded_channel();
        let events = ProducerEvents(sender, tokens.clone());
        let create = move || unlimited.create_with_context(events).map(Detached::new);
        let producer =
            blocking::run(create).await.map_err(|error| settings.unreachable(error.to_string()))?;
        let cluster =
            Arc::new(Self { settings, properties, tokens, producer, known_topics: Mutex::default() });
        tokio::select! {
            result = retry(|| cluster.probe()) => {
                result.map_err(|error| cluster.settings.unreachable(error.to_string()))?;
            }
            error = cluster.wait_for_refusal(errors) => return Err(error),
        }
        Ok(cluster)
    }

    /// Waits until a node has rejected the login, or all nodes have refused the connection.
    async fn wait_for_refusal(
        &self,
        mut errors: mpsc::UnboundedReceiver<(KafkaError, String)>,
    ) -> ProviderError {
        let mut cause = "no node has answered; check the address, and the TLS and SASL settings".to_owned();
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

    /// Waits until the cluster is unusable, and returns the reason. librdkafka itself would reconnect forever, with
    /// its first password, while the application reported that it is ready.
    pub(crate) async fn wait_for_outage(self: &Arc<Self>) -> String {
        let mut failures = 0;
        while failures < MAX_FAILED_PROBES {
            if self.probe().await.is_ok() {
                failures = 0;
            } else {
                failures += 1;
            }
            if let Some((_, reason)) = self.producer.client().fatal_error() {
                return reason;
            }
            sleep(PROBE_INTERVAL).await;
        }
        "no Kafka node responds".to_owned()
    }

    async fn probe(self: &Arc<Self>) -> KafkaResult<()> {
        let cluster = Arc::clone(self);
        blocking::run(move || {
            cluster.producer.client().fetch_metadata(Some(PROBE_TOPIC), REQUEST_TIMEOUT).map(drop)
        })
        .await
    }

    /// Returns the offset after the last readable record of each partition, or `None` if its leader does not answer.
    pub(crate) async fn log_ends(self: &Arc<Self>, topic: &str, partitions: &[i32]) -> Vec<Option<i64>> {
        let (cluster, topic, ids) = (Arc::clone(self), topic.to_owned(), partitions.to_vec());
        let deadline = std::time::Instant::now() + REQUEST_TIMEOUT;
        let fetch = move |partition: i32| -> Option<i64> {
            let remaining = deadline.checked_duration_since(std::time::Instant::now())?;
            let (_, end) = cluster.producer.client().fetch_watermarks(&topic, partition, remaining).ok()?;
            Some(end)
        };
        let ends = blocking::start(move || Vec::from_iter(ids.into_iter().map(fetch)));
        ends.await.unwrap_or_else(|_| vec![None; partitions.len()])
    }

    /// Returns the number of partitions, or `None` if the node that answers does not know the topic.
    async fn look_up(self: &Arc<Self>, topic: &str) -> KafkaResult<Option<i32>> {
        let (cluster, topic) = (Arc::clone(self), topic.to_owned());
        blocking::run(move || {
            let metadata = cluster.producer.client().fetch_metadata(Some(&topic), REQUEST_TIMEOUT)?;
            let Some(entry) = metadata.topics().first() else { return Ok(None) };
            match entry.error().map(Code::from) {
                None => Ok(Some(entry.partitions().len() as i32)),
                Some(Code::UnknownTopicOrPartition) => Ok(None),
                Some(code) => Err(KafkaError::MetadataFetch(code)),
            }
        })
        .await
    }

    pub(crate) fn is_known(&self, topic: &str) -> bool {
        self.known_topics.lock().contains(topic)
    }

    /// Makes the next send declare `topic` again.
    pub(crate) fn forget(&self, topic: &str) {
        self.known_topics.lock().remove(topic);
    }

    fn remember(&self, topic: &str) {
        let mut topics = self.known_topics.lock();
        if topics.len() >= MAX_KNOWN_TOPICS {
            topics.clear();
        }
        topics.insert(topic.to_owned());
    }

    /// Asks whether a temporary topic exists. librdkafka would retry a record for a deleted topic for a long time.
    pub(crate) async fn has_temporary(self: &Arc<Self>, topic: &str) -> Result<bool, ProviderError> {
        let mut result = retry(|| self.look_up(topic)).await;
        if matches!(result, Ok(None)) && !self.is_known(topic) {
            // The node may not have learnt of a new topic yet.
            sleep(5 * RETRY_DELAY).await;
            result = retry(|| self.look_up(topic)).await;
        }
        self.remember(topic);
        Ok(result.map_err(|error| topic_error(&error, topic))?.is_some())
    }

    /// Creates the topic of `destination` unless it exists, and returns its number of partitions.
    pub(crate) async fn declare(self: &Arc<Self>, destination: &Destination) -> Result<i32, ProviderError> {
        let topic = &names::topic(destination);
        let failed = |error: KafkaError| topic_error(&error, topic);
        let partitions = match retry(|| self.look_up(topic)).await.map_err(failed)? {
            Some(partitions) => partitions,
            None if self.settings.creates_topics => {
                retry(|| self.create_topic(topic, destination.is_temporary())).await.map_err(failed)?;
                retry(|| self.expect_topic(topic)).await.map_err(failed)?
            }
            None => {
                let reason = format!("Kafka has no topic `{topic}`, and `kafka.createTopics` is `false`");
                return Err(invalid_destination(destination, &reason));
            }
        };
        _ = timeout(LEADERS_TIMEOUT, self.wait_for_leaders(topic, partitions)).await;
        self.remember(topic);
        Ok(partitions)
    }

    /// A new topic appears in the metadata before its leaders accept records. A second batch could then overtake the first.
    async fn wait_for_leaders(self: &Arc<Self>, topic: &str, partitions: i32) {
        let ids = Vec::from_iter(0..partitions);
        while self.log_ends(topic, &ids).await.contains(&None) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Warns if the failed records of `source` would have nowhere to go. This is not an error, because a consumer
    /// may never give up on a record.
    pub(crate) async fn check_dead_letter_topic(self: &Arc<Self>, source: &Destination) {
        if self.settings.creates_topics || names::is_dead_letter_topic(source.name()) {
            return;
        }
        let topic = names::dead_letter_topic(source);
        if matches!(self.look_up(&topic).await, Ok(None)) {
            tracing::warn!(
                topic,
                "the dead-letter topic is missing, and `kafka.createTopics` is `false`; failed records will wait for it"
            );
        }
    }

    async fn expect_topic(self: &Arc<Self>, topic: &str) -> KafkaResult<i32> {
        self.look_up(topic).await?.ok_or(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition))
    }

    async fn create_topic(self: &Arc<Self>, name: &str, is_temporary: bool) -> KafkaResult<()> {
        let mut limit = self.settings.max_record_bytes;
        let partitions = self.settings.partitions.unwrap_or(BROKER_DEFAULT);
        let mut topic = NewTopic::new(name, partitions, TopicReplication::Fixed(BROKER_DEFAULT));
        if is_temporary {
            topic.num_partitions = 1;
            topic = topic.set("retention.ms", "3600000");
        } else if names::is_dead_letter_topic(name) {
            limit = limit.max(DEAD_LETTER_BYTES - HEADROOM_BYTES);
            topic = topic.set("retention.ms", "-1");
        }
        let batch_limit = (limit + HEADROOM_BYTES).to_string();
        if limit > DEFAULT_MAX_RECORD_BYTES {
            topic = topic.set("max.message.bytes", &batch_limit);
        }
        match self.administer(AdminRequest::CreateTopic(&topic)).await {
            Err(KafkaError::AdminOp(Code::TopicAlreadyExists)) => Ok(()),
            result => result,
        }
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

    /// Returns the host and the port of each node.
    async fn nodes(self: &Arc<Self>) -> KafkaResult<Vec<(String, u16)>> {
        let cluster = Arc::clone(self);
        blocking::run(move || {
            let metadata = cluster.producer.client().fetch_metadata(Some(PROBE_TOPIC), REQUEST_TIMEOUT)?;
            Ok(metadata.brokers().iter().map(|node| (node.host().to_owned(), node.port() as u16)).collect())
        })
        .await
    }

    /// Creates a client for one request. Such requests are too rare to keep its threads and sockets.
    async fn admin(&self) -> KafkaResult<(Detached<AdminClient<DefaultClientContext>>, AdminOptions)> {
        let mut properties = self.properties.clone();
        // The client is a producer, which would otherwise ask for a producer id.
        properties.set("enable.idempotence", "false");
        let admin = blocking::run(move || properties.create().map(Detached::new)).await?;
        let options = AdminOptions::new().operation_timeout(Some(REQUEST_TIMEOUT));
        Ok((admin, options.request_timeout(Some(2 * REQUEST_TIMEOUT))))
    }
}

fn only_result(mut results: Vec<TopicResult>) -> KafkaResult<()> {
    match results.pop() {
        Some(Err((_, code))) => Err(KafkaError::AdminOp(code)),
        _ => Ok(()),
    }
}

pub(crate) fn topic_error(error: &KafkaError, topic: &str) -> ProviderError {
    error::convert(error, &format!("topic `{topic}`"))
}

/// Repeats `request` until it succeeds, fails permanently or has failed for [`RETRY_TIMEOUT`].
pub(crate) async fn retry<T, F: Future<Output = KafkaResult<T>>>(request: impl Fn() -> F) -> KafkaResult<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request().await {
            Err(error) if error::permanent(&error, "").is_none() && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// The producer's callbacks. The channel carries its errors until the connection is established.
pub(crate) struct ProducerEvents(mpsc::UnboundedSender<(KafkaError, String)>, Option<Arc<Tokens>>);

impl ClientContext for ProducerEvents {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _config: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        oauth::hand_over(self.1.as_deref())
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        // The application itself reports why an attempt to connect has failed.
        let level = if self.0.is_closed() { level } else { RDKafkaLogLevel::Debug };
        error::log(level, facility, text);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let _ = self.0.send((error, reason.to_owned()));
    }
}

impl ProducerContext for ProducerEvents {
    type DeliveryOpaque = Box<oneshot::Sender<KafkaResult<()>>>;

    fn delivery(&self, result: &DeliveryResult<'_>, sender: Self::DeliveryOpaque) {
        let _ = sender.send(match result {
            // librdkafka reports a record without an offset if it only infers the success from a later batch. That is
            // wrong for a producer's first batch, because Kafka lets it start at any sequence number (KAFKA-15591).
            Ok(record) if record.offset() < 0 => {
                Err(KafkaError::MessageProduction(Code::OutOfOrderSequenceNumber))
            }
            Ok(_) => Ok(()),
            Err((error, _)) => Err(error.clone()),
        });
    }
}
