//! Commits a connection's batches in order. Those that arrive during one commit share the next.

use std::slice;
use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{SchedulerAction, SchedulerRequest};
use corriere_provider_kit::{Batch, Confirm};
use sqlx::Row;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use crate::claim::Claim;
use crate::client::Client;
use crate::database::only_row;
use crate::failure::{Failure, rejected};
use crate::instance::{Instance, Retries};
use crate::record::{Outgoing, report};
use crate::scheduler;

/// The sizes at which a commit takes no further batch.
const MAX_GROUP_MESSAGES: usize = 1_000;
const MAX_GROUP_BYTES: usize = 4 * 1024 * 1024;
/// A batch is one statement, for which PostgreSQL allows 1 GiB.
const MAX_BATCH_BYTES: usize = 768 * 1024 * 1024;

pub(crate) enum Record {
    /// A message. A dead letter has the claim on its original, which it replaces atomically.
    Send(Outgoing, Option<Arc<Claim>>),
    Ack(Arc<Claim>),
    Scheduler(Box<SchedulerRequest>),
}

/// What one batch writes.
#[derive(Default)]
struct Changes {
    sends: Vec<Outgoing>,
    acks: Vec<Arc<Claim>>,
    bytes: usize,
}

struct Job {
    changes: Changes,
    /// These take effect after the changes, and never as a part of them.
    requests: Vec<SchedulerRequest>,
    is_transaction: bool,
    result: oneshot::Sender<Result<(), ProviderError>>,
}

pub(crate) struct Writer {
    client: Arc<Client>,
    jobs: mpsc::UnboundedSender<Job>,
}

impl Writer {
    pub(crate) fn start(instance: Arc<Instance>, client: Arc<Client>) -> Self {
        let (jobs, receiver) = mpsc::unbounded_channel();
        client
            .context
            .spawn(Task { instance, client: Arc::clone(&client), spent_receipt: None }.run(receiver));
        Self { client, jobs }
    }

    pub(crate) fn submit(&self, batch: Batch<Record>) -> Result<Confirm, ProviderError> {
        let Batch { records, deadline, is_transaction, .. } = batch;
        let (mut changes, mut requests) = (Changes::default(), Vec::new());
        for record in records {
            match record {
                Record::Send(message, original) => {
                    changes.bytes += message.stored.size();
                    changes.sends.push(message);
                    changes.acks.extend(original);
                }
                Record::Ack(claim) => changes.acks.push(claim),
                Record::Scheduler(request) => requests.push(*request),
            }
        }
        if changes.bytes > MAX_BATCH_BYTES {
            return Err(rejected(format!(
                "the transaction has {} bytes, but the limit is {MAX_BATCH_BYTES}",
                changes.bytes
            )));
        }
        let is_atomic = is_transaction || !changes.acks.is_empty();
        let destination = changes.sends.first().map(|message| message.destination.clone());
        let (result, mut receiver) = oneshot::channel();
        self.jobs
            .send(Job { changes, requests, is_transaction, result })
            .map_err(|_| ProviderError::ConnectionLost)?;
        let client = Arc::clone(&self.client);
        Ok(Box::pin(async move {
            let result = match timeout_at(deadline, &mut receiver).await {
                Ok(result) => result,
                Err(_) if !is_atomic => {
                    let reason = "PostgreSQL did not confirm the message within the send timeout, but may still deliver it";
                    return Err(exhausted(destination.as_ref(), reason.to_owned()));
                }
                Err(_) if client.waits_out_outages() => receiver.await,
                // Any other error would claim that the transaction has been rolled back.
                Err(_) => {
                    client.context.fail("the database did not confirm a commit within the send timeout");
                    return Err(ProviderError::ConnectionLost);
                }
            };
            result.unwrap_or(Err(ProviderError::ConnectionLost))
        }))
    }
}

struct Task {
    instance: Arc<Instance>,
    client: Arc<Client>,
    /// The receipt of the previous commit, which the next one deletes, unless an attempt may still be on its way.
    spent_receipt: Option<i64>,
}

impl Task {
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        while let Some(first) = jobs.recv().await {
            let group = take_group(first, &mut jobs);
            let changes: Vec<_> = group.iter().map(|job| &job.changes).collect();
            match self.commit(&changes).await {
                Ok(outcomes) => {
                    let mut outcomes = outcomes.into_iter();
                    for job in group {
                        let own = outcomes.by_ref().take(job.changes.sends.len()).collect();
                        self.finish(job, Ok(own)).await;
                    }
                }
                Err(failure) if failure.is_outage() => return drop(self.client.error(failure)),
                // One batch must not fail the others.
                Err(failure) => {
                    let mut own_failure = if group.len() == 1 { Some(failure) } else { None };
                    for job in group {
                        let result = match own_failure.take() {
                            Some(failure) => Err(failure),
                            None => self.commit(slice::from_ref(&&job.changes)).await,
                        };
                        self.finish(job, result).await;
                    }
                }
            }
        }
    }

    /// Returns the outcome of each send.
    async fn commit(&mut self, group: &[&Changes]) -> Result<Vec<String>, Failure> {
        let acks: Vec<&Claim> = group.iter().flat_map(|changes| &changes.acks).map(Arc::as_ref).collect();
        let sends: Vec<&Outgoing> = group.iter().flat_map(|changes| &changes.sends).collect();
        if acks.is_empty() && sends.is_empty() {
            return Ok(Vec::new());
        }
        let (database, receipt) = (&self.instance.database, self.client.next_request());
        let statement = database
            .statement(
                "SELECT CASE WHEN corriere.queue_add_receipt($1, $2, $3) \
                 THEN corriere.queue_commit($4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14) END",
            )
            .bind(self.client.id)
            .bind(receipt)
            .bind(self.spent_receipt)
            .bind(column(&acks, |claim| claim.id))
            .bind(column(&acks, |claim| claim.consumer))
            .bind(column(&sends, |message| message.destination.to_string()))
            .bind(column(&sends, |message| message.stored.headers.as_str()))
            .bind(column(&sends, |message| &*message.stored.body))
            .bind(column(&sends, |message| message.placement.priority))
            .bind(column(&sends, |message| message.placement.group_key))
            .bind(column(&sends, |message| message.placement.replace_key.as_slice()))
            .bind(column(&sends, |message| message.placement.duplicate_id.as_slice()))
            .bind(column(&sends, |message| message.placement.delay_ms))
            .bind(column(&sends, |message| message.job_id.as_str()));
        let mut retries = Retries::new();
        let row = only_row(retries.fetch_all(&self.instance, &self.client, &statement).await?)?;
        self.spent_receipt = if retries.has_failed() { None } else { Some(receipt) };
        // If an earlier attempt has committed, the outcomes were lost with its answer.
        let outcomes =
            row.try_get::<Option<_>, _>(0)?.unwrap_or_else(|| vec!["stored".to_owned(); sends.len()]);
        for claim in acks {
            claim.mark_deleted();
        }
        let mut destinations = column(&sends, |message| &message.destination);
        destinations.dedup();
        for destination in destinations {
            self.instance.announce(destination);
        }
        Ok(outcomes)
    }

    async fn finish(&mut self, job: Job, outcomes: Result<Vec<String>, Failure>) {
        let result = match outcomes {
            Ok(outcomes) => self.complete(&job, outcomes).await,
            Err(failure) if failure.is_back_pressure() && !failure.is_outage() => {
                Err(exhausted(job.changes.sends.first().map(|it| &it.destination), failure.to_string()))
            }
            Err(failure) => Err(self.client.error(failure)),
        };
        // The sender may have timed out.
        let _ = job.result.send(result);
    }

    /// Reports the outcomes of a committed batch, and executes its requests.
    async fn complete(&mut self, job: &Job, outcomes: Vec<String>) -> Result<(), ProviderError> {
        for (message, outcome) in job.changes.sends.iter().zip(outcomes) {
            let result = report(&message.destination, &outcome);
            if !job.is_transaction {
                result?;
            }
        }
        for request in &job.requests {
            let was_found =
                Box::pin(self.execute(request)).await.map_err(|failure| self.client.error(failure))?;
            if !was_found && request.must_exist && !job.is_transaction {
                return Err(ProviderError::NotScheduled);
            }
        }
        Ok(())
    }

    /// Returns `false` if the request names a message that is not scheduled.
    async fn execute(&mut self, request: &SchedulerRequest) -> Result<bool, Failure> {
        let SchedulerAction::Browse(reply_to) = &request.action else {
            return Ok(scheduler::cancel(&self.instance, &self.client, request).await?
                || request.action == SchedulerAction::RemoveAll);
        };
        let messages = scheduler::list(&self.instance, &self.client, request, reply_to).await?;
        for page in messages.chunks(MAX_GROUP_MESSAGES) {
            let sends = page.iter().map(|message| Outgoing::listing(reply_to, message)).collect();
            self.commit(&[&Changes { sends, ..Changes::default() }]).await?;
        }
        Ok(true)
    }
}

fn exhausted(destination: Option<&Destination>, reason: String) -> ProviderError {
    let destination = destination.map(ToString::to_string).unwrap_or_default();
    ProviderError::ResourceExhausted { message_id: "a message".to_owned(), destination, reason }
}

/// Returns `first` and the waiting jobs that can commit with it.
fn take_group(first: Job, jobs: &mut mpsc::UnboundedReceiver<Job>) -> Vec<Job> {
    let (mut group, mut messages, mut bytes) = (Vec::new(), 0, 0);
    let mut next = Some(first);
    while let Some(job) = next.take() {
        messages += job.changes.sends.len() + job.changes.acks.len();
        bytes += job.changes.bytes;
        if messages < MAX_GROUP_MESSAGES && bytes < MAX_GROUP_BYTES && job.requests.is_empty() {
            next = jobs.try_recv().ok();
        }
        group.push(job);
    }
    group
}

fn column<'a, R, T>(rows: &[&'a R], read: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().copied().map(read).collect()
}
