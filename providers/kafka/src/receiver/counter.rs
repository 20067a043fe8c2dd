//! Counts the records that a consumer group has yet to consume, without joining it.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::Mutex;

use super::bookmarks;
use super::checkpoint::Checkpoint;
use super::member::Member;
use crate::blocking::Detached;
use crate::cluster::{Cluster, retry};
use crate::error::{self, Operation};
use crate::names;

/// The client for each topic and group that has been counted. A count is repeated every few
/// seconds.
#[derive(Default)]
pub(crate) struct Counter(Mutex<HashMap<(String, String), Detached<Member>>>);

impl Counter {
    pub(crate) async fn count(
        &self,
        cluster: &Arc<Cluster>,
        queue: &Destination,
        group: Option<&str>,
    ) -> Result<u64, ProviderError> {
        let topic = &*names::topic(queue);
        let failed = |error: KafkaError| error::convert(&error, Operation::Read { topic, group });
        let ranges = retry(|| cluster.log_ranges(topic)).await.map_err(failed)?;
        let mut checkpoints = vec![None; ranges.len()];
        if let Some(group) = group
            && ranges.iter().any(|range| !range.is_empty())
        {
            checkpoints = self
                .committed(cluster, queue, group, &ranges)
                .await
                .map_err(failed)?;
        }
        let counts = ranges
            .into_iter()
            .zip(checkpoints)
            .map(|(range, it)| it.unwrap_or_default().count_open(range));
        Ok(counts.sum())
    }

    /// Returns the group's commit for each of the partitions with the offsets `logs`. Restores
    /// those that Kafka has forgotten.
    async fn committed(
        &self,
        cluster: &Cluster,
        queue: &Destination,
        group: &str,
        logs: &[Range<i64>],
    ) -> KafkaResult<Vec<Option<Checkpoint>>> {
        let topic = &*names::topic(queue);
        let partitions = &Vec::from_iter(0..logs.len() as i32);
        let mut members = self.0.lock().await;
        let key = (topic.to_owned(), group.to_owned());
        let member = if let Some(member) = members.remove(&key) {
            member
        } else {
            let mut properties = cluster.properties.clone();
            properties.set("group.id", group);
            Member::create(
                properties,
                cluster.tokens.clone(),
                topic.into(),
                Arc::default(),
            )
            .await?
        };
        let mut checkpoints = tokio::select! {
            checkpoints = retry(|| member.committed(partitions)) => checkpoints?,
            error = member.wait_for_refusal() => return Err(error),
        };
        let forgotten = (0..)
            .zip(logs.iter().cloned())
            .filter(|(id, _): &(i32, _)| checkpoints[*id as usize].is_none());
        let forgotten = Vec::from_iter(forgotten);
        if !forgotten.is_empty() {
            let found =
                HashMap::from_iter(bookmarks::find(cluster, queue, group, forgotten).await?);
            match member.commit_missing(&found).await {
                // The group has a member, whose own count has restored the commit.
                Err(KafkaError::ConsumerCommit(
                    Code::UnknownMemberId | Code::IllegalGeneration,
                )) => {}
                result => result?,
            }
            for (id, checkpoint) in found {
                checkpoints[id as usize] = Some(checkpoint);
            }
        }
        members.insert(key, member);
        Ok(checkpoints)
    }
}
