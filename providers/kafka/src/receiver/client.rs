//! What the reader and the group member have in common: one of librdkafka's consumers for one
//! topic, and its callbacks.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, RebalanceProtocol};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};
use tokio::sync::Notify;

use crate::error;
use crate::oauth::{self, Tokens};

/// A change of a member's partitions. The group waits until it is [answered](Self::answer).
#[derive(Clone)]
pub(super) enum Rebalance {
    Assign(Vec<i32>),
    Revoke(Vec<i32>),
}

impl Rebalance {
    /// Lets the group continue. The member itself fetches nothing, whatever the group has assigned
    /// to it.
    pub(super) fn answer(&self, consumer: &BaseConsumer<Events>) -> KafkaResult<()> {
        let nothing = TopicPartitionList::new();
        match (self, consumer.rebalance_protocol()) {
            (Self::Assign(_), RebalanceProtocol::Cooperative) => {
                consumer.incremental_assign(&nothing)
            }
            (Self::Revoke(_), RebalanceProtocol::Cooperative) => {
                consumer.incremental_unassign(&nothing)
            }
            (Self::Assign(_), _) => consumer.assign(&nothing),
            (Self::Revoke(_), _) => consumer.unassign(),
        }
    }
}

/// A consumer of one topic. Its last clone must not be dropped on the async runtime.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) consumer: Arc<BaseConsumer<Events>>,
    pub(super) topic: Arc<str>,
}

impl Client {
    /// Creates a consumer that notifies `wake` when it has an event. This function blocks.
    pub(super) fn new(
        properties: &ClientConfig,
        tokens: Option<Arc<Tokens>>,
        topic: Arc<str>,
        wake: Arc<Notify>,
    ) -> KafkaResult<Self> {
        let uses_tokens = tokens.is_some();
        let events = Events {
            wake: Arc::clone(&wake),
            tokens,
            ..Events::default()
        };
        let mut consumer: BaseConsumer<Events> = properties.create_with_context(events)?;
        if uses_tokens {
            // The first event asks for the token, without which no request would be sent.
            drop(consumer.poll(Duration::ZERO));
        }
        consumer.set_nonempty_callback(move || wake.notify_one());
        Ok(Self {
            consumer: Arc::new(consumer),
            topic,
        })
    }

    /// Serves the next event. Regular calls also tell a member's group that it is alive.
    pub(super) fn poll(&self) -> KafkaResult<()> {
        match self.consumer.poll(Duration::ZERO) {
            None => Ok(()),
            Some(Err(error)) => Err(error),
            // Each partition has its own queue. Continuing would lose this record.
            Some(Ok(_)) => Err(KafkaError::MessageConsumptionFatal(Code::Inconsistent)),
        }
    }

    pub(super) fn list(&self, partitions: &[i32], offset: Offset) -> TopicPartitionList {
        partitions
            .iter()
            .map(|partition| (String::from(&*self.topic), *partition, offset))
            .collect()
    }

    /// Converts the offset and the metadata of each partition that has an offset in `list`.
    pub(super) fn read<T>(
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

/// A consumer's callbacks. Each wakes the receiver, because a poll serves only one event, and
/// librdkafka signals only the first event in an empty queue.
#[derive(Default)]
pub(super) struct Events {
    pub(super) wake: Arc<Notify>,
    /// The rebalances that the receiver has yet to answer.
    pub(super) rebalances: Mutex<VecDeque<Rebalance>>,
    pub(super) is_closing: AtomicBool,
    tokens: Option<Arc<Tokens>>,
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
        self.log(
            RDKafkaLogLevel::Debug,
            "STATS",
            &String::from_utf8_lossy(statistics),
        );
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if error::code(&error) != Some(Code::PartitionEOF) {
            self.log(RDKafkaLogLevel::Debug, "ERROR", reason);
        }
    }
}

impl ConsumerContext for Events {
    fn rebalance(
        &self,
        consumer: &BaseConsumer<Self>,
        kind: RDKafkaRespErr,
        list: &mut TopicPartitionList,
    ) {
        let partitions = list
            .elements()
            .iter()
            .map(TopicPartitionListElem::partition)
            .collect();
        let rebalance = match kind {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => Rebalance::Assign(partitions),
            _ => Rebalance::Revoke(partitions),
        };
        if self.is_closing.load(Ordering::Relaxed) {
            let _ = rebalance.answer(consumer);
        } else {
            self.rebalances.lock().push_back(rebalance);
            self.wake.notify_one();
        }
    }

    fn commit_callback(&self, _result: KafkaResult<()>, _offsets: &TopicPartitionList) {
        self.wake.notify_one();
    }
}
