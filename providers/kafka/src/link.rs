//! The connection to a cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::{ProviderError, SubscriptionKind};
use corriere_core::{Destination, Message};
use corriere_provider_kit::{
    Batch, Confirm, Context, Failed, Link, Subscription, invalid_destination,
};
use parking_lot::Mutex;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::runtime::Handle;

use crate::cluster::{Cluster, GroupDeletion, Lane, Purpose, retry};
use crate::error::{self, Operation};
use crate::names;
use crate::producer::Producer;
use crate::receiver::{Counter, KafkaReceiver, letter_group};
use crate::record::{Envelope, Record, Tag};
use crate::settings::Settings;

/// The size from which a dead letter is compressed. A smaller one fits into any topic with a usual
/// limit.
const LARGE_LETTER_BYTES: usize = 64 * 1024;

/// Encodes a message, unless it would exceed the size limit with `spare_bytes` more.
pub(crate) fn encode(
    settings: &Settings,
    destination: &Destination,
    message: &Message,
    spare_bytes: usize,
) -> Result<Record, ProviderError> {
    let record = Record::new(destination, message);
    let bytes = record.bytes + spare_bytes;
    let limit = settings.max_record_bytes;
    if bytes > limit {
        return Err(error::rejected(format!(
            "a message of {bytes} bytes to {destination} exceeds `kafka.message.max.bytes` ({limit})"
        )));
    }
    Ok(record)
}

pub(crate) struct KafkaLink {
    context: Arc<Context>,
    cluster: Arc<Cluster>,
    counter: Counter,
    temporary_topics: Mutex<Vec<String>>,
}

impl KafkaLink {
    pub(crate) async fn connect(
        settings: Settings,
        context: Arc<Context>,
    ) -> Result<Self, ProviderError> {
        let cluster = Cluster::connect(settings, Arc::clone(&context)).await?;
        let watched = Arc::clone(&cluster);
        let connection = Arc::clone(&context);
        context.spawn(async move {
            let reason = watched.wait_for_outage().await;
            connection.fail(&reason);
        });
        if let Some(tokens) = cluster.tokens.clone() {
            let connection = Arc::clone(&context);
            context.spawn(async move { connection.fail(&tokens.keep_fresh().await.to_string()) });
        }
        Ok(Self {
            context,
            cluster,
            counter: Counter::default(),
            temporary_topics: Mutex::default(),
        })
    }

    /// Makes sure that a record's topic exists. Returns `false` if the record is an answer that
    /// nobody waits for.
    async fn prepare_topic(
        &self,
        Envelope {
            destination, topic, ..
        }: &Envelope,
        is_dead_letter: bool,
        is_transaction: bool,
    ) -> Result<bool, ProviderError> {
        if destination.is_temporary() {
            let exists = self.cluster.has_reply_topic(topic).await?;
            if !exists && !is_transaction {
                return Err(invalid_destination(
                    destination,
                    "the temporary destination has been deleted",
                ));
            }
            return Ok(exists);
        }
        if self.cluster.is_known(topic) {
            return Ok(true);
        }

        if is_dead_letter {
            self.cluster.declare_for_letter(destination).await?;
        } else if !destination.is_reply_address() {
            self.cluster.declare(destination, Purpose::Send).await?;
        } else if !self.cluster.has_reply_topic(topic).await? {
            self.context.discard_answer(destination);
            return Ok(false);
        }
        Ok(true)
    }
}

#[async_trait]
impl Link for KafkaLink {
    type Record = Record;
    type Receiver = KafkaReceiver;

    fn encode(
        &self,
        destination: &Destination,
        message: &Message,
    ) -> Result<Record, ProviderError> {
        encode(&self.cluster.settings, destination, message, 0)
    }

    fn encode_dead_letter(
        &self,
        destination: &Destination,
        letter: &Message,
        failed: Failed<'_, Tag>,
    ) -> Result<Record, ProviderError> {
        Ok(Record::dead_letter(destination, letter, failed.tag))
    }

    async fn publish(&self, batch: Batch<Record>) -> Result<Confirm, ProviderError> {
        // All topics are checked first, so that a transaction with an invalid destination sends
        // nothing.
        let mut records = Vec::with_capacity(batch.records.len());
        for record in batch.records {
            let is_large_letter = record.is_dead_letter && record.bytes >= LARGE_LETTER_BYTES;
            // A new producer connects while the topic is declared.
            let producer = self
                .cluster
                .producer(if is_large_letter {
                    Lane::Compressed
                } else {
                    Lane::Ordinary
                })
                .await;
            let producer = producer.map_err(|error| error::rejected(error.to_string()))?;
            if self
                .prepare_topic(
                    &record.envelope,
                    record.is_dead_letter,
                    batch.is_transaction,
                )
                .await?
            {
                records.push((record, producer));
            }
        }

        let mut reports = Vec::with_capacity(records.len());
        for (mut record, producer) in records {
            match producer.enqueue(&mut record, batch.deadline).await {
                Ok(report) => reports.push((record.envelope, producer, report)),
                Err(error) => {
                    return Err(send_error(
                        &self.cluster,
                        &producer,
                        &record.envelope,
                        &error,
                    ));
                }
            }
        }

        let cluster = Arc::clone(&self.cluster);
        Ok(Box::pin(async move {
            for (envelope, producer, report) in reports {
                if let Err(error) = report.await.unwrap_or(Err(KafkaError::Canceled)) {
                    return Err(send_error(&cluster, &producer, &envelope, &error));
                }
                cluster.has_confirmed.store(true, Ordering::Relaxed);
            }
            Ok(())
        }))
    }

    async fn subscribe(&self, subscription: &Subscription) -> Result<KafkaReceiver, ProviderError> {
        KafkaReceiver::open(
            &self.cluster,
            subscription,
            self.context.options().client_id.as_deref(),
        )
        .await
    }

    async fn count(&self, queue: &Destination, group: Option<&str>) -> Result<u64, ProviderError> {
        self.counter.count(&self.cluster, queue, group).await
    }

    fn consumer_group(&self, subscription: &Subscription) -> Option<String> {
        let Subscription {
            destination,
            kind,
            cursor,
            ..
        } = subscription;
        let client_id = self.context.options().client_id.as_deref();
        Some(letter_group(
            &self.cluster.settings,
            destination,
            kind,
            client_id,
            cursor,
        ))
    }

    async fn unsubscribe(&self, kind: &SubscriptionKind) -> Result<(), ProviderError> {
        let group = names::subscription_group(kind, self.context.options().client_id.as_deref());
        let group = group.ok_or_else(|| self.context.unknown_subscription(kind))?;
        match retry(|| self.cluster.delete_group(&group)).await {
            Ok(GroupDeletion::Deleted) => Ok(()),
            Ok(GroupDeletion::NotFound) => Err(self.context.unknown_subscription(kind)),
            Ok(GroupDeletion::InUse) => {
                Err(self.context.subscription_in_use(kind, "another connection"))
            }
            Err(error) => Err(error::convert(
                &error,
                Operation::DeleteGroup { group: &group },
            )),
        }
    }

    async fn create_temporary(&self, proposed: Destination) -> Result<Destination, ProviderError> {
        self.cluster.declare(&proposed, Purpose::Receive).await?;
        self.temporary_topics.lock().push(names::topic(&proposed));
        Ok(proposed)
    }

    async fn delete_temporary(&self, destination: &Destination) -> Result<(), ProviderError> {
        let topic = names::topic(destination);
        let deleted = retry(|| self.cluster.delete_topic(&topic)).await;
        deleted.map_err(|error| error::convert(&error, Operation::Delete { topic: &topic }))?;
        self.temporary_topics.lock().retain(|other| *other != topic);
        Ok(())
    }

    async fn close(&self) {
        let topics = std::mem::take(&mut *self.temporary_topics.lock());
        delete_topics(Arc::clone(&self.cluster), topics).await;
    }
}

impl Drop for KafkaLink {
    fn drop(&mut self) {
        // Kafka does not tie a topic to a connection.
        let topics = std::mem::take(self.temporary_topics.get_mut());
        if !topics.is_empty()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(delete_topics(Arc::clone(&self.cluster), topics));
        }
    }
}

async fn delete_topics(cluster: Arc<Cluster>, topics: Vec<String>) {
    for topic in topics {
        if let Err(error) = cluster.delete_topic(&topic).await {
            tracing::warn!(%error, topic, "cannot delete a temporary topic");
        }
    }
}

/// Converts the error of a send. Unless it is permanent, a listener retries without counting an
/// attempt.
fn send_error(
    cluster: &Cluster,
    producer: &Producer,
    envelope: &Envelope,
    error: &KafkaError,
) -> ProviderError {
    let Envelope {
        destination,
        topic,
        message_id,
    } = envelope;
    // The topic may have been deleted.
    cluster.forget(topic);
    let operation = Operation::Write { topic };
    if producer.is_denied() {
        cluster.drop_denied_producers();
        return operation.denied(Code::TopicAuthorizationFailed);
    }
    error::permanent(error, operation).unwrap_or_else(|| ProviderError::ResourceExhausted {
        message_id: message_id.as_ref().map_or_default(ToString::to_string),
        destination: destination.to_string(),
        reason: error.to_string(),
    })
}
