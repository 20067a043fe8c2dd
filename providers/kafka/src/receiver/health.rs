//! Proves every few seconds that the receiver can work, or tells the kit why it cannot.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_provider_kit::Window;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::partition::Partition;
use super::survey::Survey;
use super::{COMMIT_TIMEOUT, KafkaReceiver, Membership};
use crate::cluster::Purpose;
use crate::error;
use crate::record::Tag;

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a cluster may take to replace a node and to rebalance, while the listener stays ready.
/// Every instance of a service is affected at once, so none could take the others' requests.
const FAILOVER_TIME: Duration = Duration::from_secs(30);

/// The reason why the receiver cannot work.
enum ReceiverProblem {
    /// A problem that a new connection may solve. The kit opens one before long.
    Doubt(String),
    /// A problem that only the cluster can solve, so the receiver waits.
    Wait(String),
}

impl KafkaReceiver {
    /// Starts a survey if one is due, or acts on the result of the last.
    pub(super) async fn check_health(
        &mut self,
        window: &Window<Tag>,
        now: Instant,
    ) -> Result<(), ProviderError> {
        let result = match self.survey.as_mut().map(oneshot::Receiver::try_recv) {
            None if now >= self.next_survey => {
                self.survey = Some(Survey::start(
                    &self.reader,
                    Arc::clone(&self.cluster),
                    self.partition_ids(),
                ));
                return Ok(());
            }
            None | Some(Err(TryRecvError::Empty)) => return Ok(()),
            Some(result) => result.unwrap_or(Err(KafkaError::Canceled)),
        };
        self.survey = None;
        self.next_survey = now + SURVEY_INTERVAL;
        let survey = match result {
            Ok(survey) => survey,
            Err(error) => {
                if error::code(&error) == Some(Code::UnknownTopicOrPartition)
                    && !self.subscription.destination.is_temporary()
                {
                    // librdkafka itself notices a deleted topic only when it refreshes its
                    // metadata.
                    let declared = self
                        .cluster
                        .declare(&self.subscription.destination, Purpose::Receive);
                    Box::pin(declared).await?;
                }
                // Only the node that was asked may be silent. The connection's probes notice if all
                // are.
                self.report(
                    Some(ReceiverProblem::Doubt(format!(
                        "Kafka does not answer its consumer: {error}"
                    ))),
                    None,
                );
                return Ok(());
            }
        };
        self.update_positions();
        self.report_lag(&survey);
        self.judge(&survey, window);
        if self.member.is_none() && survey.partition_count as usize > self.partitions.len() {
            // No group hands out the partitions that have been added to the topic.
            let added = Vec::from_iter(self.partitions.len() as i32..survey.partition_count);
            Box::pin(self.assign(&added))
                .await
                .map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    /// Sets the gauge to the number of unsettled records in the assigned partitions.
    fn report_lag(&self, survey: &Survey) {
        let lag = |partition: &Partition| {
            let (_, end) = survey.ends.iter().find(|(id, _)| *id == partition.id)?;
            Some(
                (end - partition.ledger.next_offset()).max(0) as u64
                    + partition.ledger.unsettled() as u64,
            )
        };
        if let Some(total) = self.partitions.iter().map(lag).sum::<Option<u64>>() {
            self.subscription.lag.set(total);
        }
    }

    fn judge(&mut self, survey: &Survey, window: &Window<Tag>) {
        // Kafka checks the permission to read only when it is asked for records.
        self.has_fetched |= self.partitions.iter().any(Partition::has_news);
        let mut stalled = None;
        for &(id, end) in &survey.ends {
            if self
                .partition(id)
                .is_some_and(|partition| partition.on_survey(end))
            {
                stalled = Some(id);
            }
        }
        let patience = self.cluster.settings.rebalance_timeout();
        let object = self.operation();
        let uncommitted_for = self
            .uncommitted_since
            .map_or_default(|since| since.elapsed());
        let commit_problem = (uncommitted_for > COMMIT_TIMEOUT).then(|| {
            format!(
                "Kafka does not store the offsets of the {object}, so its deliveries have paused"
            )
        });
        let leader_problem = survey
            .leaderless
            .first()
            .map(|id| format!("partition {id} of topic `{}` has no leader", self.topic));

        let receiver_problem = if let Some(id) = survey.unanswered {
            Some(ReceiverProblem::Doubt(format!(
                "Kafka does not answer its consumer: the leader of partition {id} is silent"
            )))
        } else if let Membership::Joining(since) = self.membership {
            let reason = format!("the {object} has not assigned its partitions yet");
            Some(if since.elapsed() < patience {
                ReceiverProblem::Wait(reason)
            } else {
                ReceiverProblem::Doubt(reason)
            })
        } else if self.membership == Membership::Evicted {
            Some(ReceiverProblem::Doubt(format!(
                "the {object} has evicted this member"
            )))
        } else if let Some(error) = &survey.coordinator_error {
            Some(ReceiverProblem::Doubt(format!(
                "the coordinator of the {object} does not answer: {error}"
            )))
        } else if let Some(id) = stalled {
            Some(ReceiverProblem::Doubt(format!(
                "partition {id} has records that do not arrive"
            )))
        } else if commit_problem.is_some() && uncommitted_for > patience {
            commit_problem.clone().map(ReceiverProblem::Doubt)
        } else if leader_problem.is_some() && survey.ends.is_empty() {
            leader_problem.clone().map(ReceiverProblem::Wait)
        } else if !self.has_fetched
            && !self.partitions.is_empty()
            && window.has_demand()
            && !self.awaits_commit
        {
            Some(ReceiverProblem::Doubt(
                "Kafka has not answered a fetch yet".to_owned(),
            ))
        } else {
            None
        };
        let stuck = commit_problem
            .or(leader_problem)
            .or_else(|| self.describe_paused_partition());
        if receiver_problem.is_none() {
            self.last_redundant = (survey.node_count > 1).then(Instant::now);
        }
        self.report(receiver_problem, stuck);
    }

    fn report(&self, receiver_problem: Option<ReceiverProblem>, mut stuck: Option<String>) {
        let health = &self.subscription.health;
        let may_be_failing_over = self
            .last_redundant
            .is_some_and(|time| time.elapsed() < FAILOVER_TIME);
        match receiver_problem {
            None => health.confirm(),
            Some(ReceiverProblem::Doubt(reason) | ReceiverProblem::Wait(reason))
                if may_be_failing_over =>
            {
                stuck = Some(reason);
                health.confirm();
            }
            Some(ReceiverProblem::Doubt(reason)) => health.doubt(reason),
            Some(ReceiverProblem::Wait(reason)) => health.wait(reason),
        }
        health.set_stuck(stuck);
    }

    fn describe_paused_partition(&self) -> Option<String> {
        let partition = self
            .partitions
            .iter()
            .find(|partition| partition.is_stuck())?;
        Some(format!(
            "partition {} of topic `{}` has paused, because {} records from offset {} on are unfinished; repair what fails, \
             or lower `redelivery.maximum_redeliveries` or its delays",
            partition.id,
            self.topic,
            partition.ledger.unsettled(),
            partition.ledger.watermark()
        ))
    }
}
