//! A client that asks for metadata and offsets, and can neither send nor fetch.
//!
//! When a leader changes, a query for offsets frees metadata that librdkafka reads without a lock
//! while it handles the answer to a send or a fetch. Doing both could crash the process. So only
//! `Observer` has such queries, and `Producer` and `Reader` keep their clients private.

use std::sync::{Arc, Weak};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::Metadata;
use rdkafka::{ClientConfig, Offset};

use crate::blocking::{self, Detached};
use crate::oauth::Tokens;
use crate::producer::{Errors, Events, MetadataSource};

/// How long the client can outlive its observer.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// A consumer without a group. Only a consumer can ask for many offsets in one request.
pub(crate) struct Observer(Detached<Arc<BaseConsumer<Events>>>);

impl Observer {
    /// Creates a client, which logs its warnings only after its error channel is dropped.
    pub(crate) async fn create(
        properties: ClientConfig,
        tokens: Option<Arc<Tokens>>,
    ) -> KafkaResult<(Arc<Self>, Errors)> {
        let (events, errors) = Events::new(tokens);
        let create = move || {
            Ok(Self(Detached::new(Arc::new(
                properties.create_with_context(events)?,
            ))))
        };
        let observer = blocking::run(create).await?;

        let consumer = Arc::downgrade(&*observer.0);
        drop(blocking::start(move || serve_events(&consumer)));
        Ok((Arc::new(observer), errors))
    }

    /// Returns the offset of `position` in each partition, with one request to each leader. This
    /// method blocks.
    pub(crate) fn offsets(
        &self,
        topic: &str,
        partitions: &[i32],
        position: Offset,
        timeout: Duration,
    ) -> KafkaResult<Vec<i64>> {
        self.find_offsets(topic, partitions, position, timeout)?
            .into_iter()
            .map(|offset| offset.ok_or(KafkaError::OffsetFetch(Code::NoOffset)))
            .collect()
    }

    /// Works like [`Self::offsets`], but `position` can also be a time. The offset is `None` if the
    /// partition has no record at or after that time.
    pub(crate) fn find_offsets(
        &self,
        topic: &str,
        partitions: &[i32],
        position: Offset,
        timeout: Duration,
    ) -> KafkaResult<Vec<Option<i64>>> {
        if partitions.is_empty() {
            return Ok(Vec::new());
        }

        let request = partitions
            .iter()
            .map(|id| (topic.to_owned(), *id, position))
            .collect();
        let response = self.0.offsets_for_times(request, timeout)?;

        let mut offsets = Vec::new();
        for id in partitions {
            let entry = response.find_partition(topic, *id);
            let entry = entry.ok_or(KafkaError::OffsetFetch(Code::UnknownPartition))?;
            entry.error()?;
            offsets.push(match entry.offset() {
                Offset::Offset(offset) => Some(offset),
                _ => None,
            });
        }
        Ok(offsets)
    }
}

impl MetadataSource for Observer {
    fn metadata(&self, topic: &str, timeout: Duration) -> KafkaResult<Metadata> {
        self.0.fetch_metadata(Some(topic), timeout)
    }
}

impl ConsumerContext for Events {}

/// Runs the callbacks for errors, logs and tokens until the observer is dropped.
fn serve_events(consumer: &Weak<BaseConsumer<Events>>) {
    while let Some(consumer) = consumer.upgrade() {
        drop(consumer.poll(POLL_TIMEOUT));
    }
}
