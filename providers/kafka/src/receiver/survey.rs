//! Asks the cluster about a receiver's topic, for the receiver's health and lag.

use std::sync::Arc;

use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::oneshot;

use super::reader::Reader;
use crate::blocking;
use crate::cluster::Cluster;

/// What the nodes have told the reader about its topic.
pub(super) struct Survey {
    pub(super) node_count: usize,
    pub(super) partition_count: i32,
    /// The requested partitions that have no leader.
    pub(super) leaderless: Vec<i32>,
    /// The offset after the last readable record of each other one.
    pub(super) ends: Vec<(i32, i64)>,
    /// A partition whose leader has not answered the query for the end offset.
    pub(super) unanswered: Option<i32>,
    /// Why the group's coordinator has not answered. It is asked only if there are no partitions.
    pub(super) coordinator_error: Option<KafkaError>,
}

impl Survey {
    /// Asks for the topic's leaders, and for the ends of `partitions`.
    pub(super) fn start(
        reader: &Reader,
        cluster: Arc<Cluster>,
        partitions: Vec<i32>,
    ) -> oneshot::Receiver<KafkaResult<Self>> {
        let (sender, result) = oneshot::channel();
        let topic = reader.topic().to_owned();
        let metadata = Self::ask_for_metadata(reader.clone(), partitions);
        tokio::spawn(async move {
            let survey = async {
                let (mut survey, led) = metadata.await.unwrap_or(Err(KafkaError::Canceled))?;
                for (&id, end) in led.iter().zip(cluster.log_ends(&topic, &led).await) {
                    match end {
                        Some(end) => survey.ends.push((id, end)),
                        None => survey.unanswered = Some(id),
                    }
                }
                Ok(survey)
            };
            _ = sender.send(survey.await);
        });
        result
    }

    /// Returns a survey without end offsets, and those of `partitions` that have a leader.
    fn ask_for_metadata(
        reader: Reader,
        partitions: Vec<i32>,
    ) -> oneshot::Receiver<KafkaResult<(Self, Vec<i32>)>> {
        blocking::start(move || {
            let metadata = reader.metadata()?;
            let topic = metadata
                .topics()
                .first()
                .ok_or(KafkaError::MetadataFetch(Code::UnknownTopicOrPartition))?;
            if let Some(code) = topic.error() {
                return Err(KafkaError::MetadataFetch(code.into()));
            }
            // librdkafka tells a member of a lost coordinator only by revoking its partitions. The
            // member cannot ask either, because its requests wait for as long as the group
            // rebalances.
            let mut coordinator_error = None;
            if partitions.is_empty() {
                coordinator_error = reader.probe_coordinator().err();
            }
            let has_leader = |id: &i32| {
                topic
                    .partitions()
                    .iter()
                    .any(|it| it.id() == *id && it.leader() >= 0)
            };
            let (led, leaderless): (Vec<_>, Vec<_>) = partitions.into_iter().partition(has_leader);
            let survey = Self {
                node_count: metadata.brokers().len(),
                partition_count: topic.partitions().len() as i32,
                leaderless,
                ends: Vec::new(),
                unanswered: None,
                coordinator_error,
            };
            Ok((survey, led))
        })
    }
}
