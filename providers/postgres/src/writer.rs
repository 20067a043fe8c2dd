//! Commits a connection's batches in order. Those that arrive during one commit share the next.
//!
//! A send can need a lock of the application's transaction, for example for the same duplicate id. Its batch then steps aside
//! with the later ones for the same destinations, so that it delays no others.

use std::collections::VecDeque;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use corriere_core::schedule::{SchedulerAction, SchedulerRequest};
use corriere_provider_kit::{Batch, Confirm};
use sqlx::Row;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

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
/// How long a batch may wait for a lock, and the time between its attempts.
const LOCK_PATIENCE: Duration = Duration::from_secs(3);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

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
    submitted_at: Instant,
    result: oneshot::Sender<Result<(), ProviderError>>,
}

impl Job {
    /// Returns whether `failure` says that the original of this job's dead letter is gone. A commit
    /// that seemed to fail may have deleted it. If the lease has ended instead, the receiver notices.
    fn has_lost_original(&self, failure: &Failure) -> bool {
        !self.is_transaction && !self.changes.acks.is_empty() && failure.is_claim_lost()
    }

    /// Returns whether this job must not overtake the `earlier` one.
    fn follows(&self, earlier: &Self) -> bool {
        let is_shared =
            |own: &Outgoing| earlier.changes.sends.iter().any(|it| it.destination == own.destination);
        !self.requests.is_empty() || !earlier.requests.is_empty() || self.changes.sends.iter().any(is_shared)
    }
}

pub(crate) struct Writer {
    client: Arc<Client>,
    jobs: mpsc::UnboundedSender<Job>,
}

impl Writer {
    pub(crate) fn start(instance: Arc<Instance>, client: Arc<Client>) -> Self {
        let (jobs, receiver) = mpsc::unbounded_channel();
        client.context.spawn(
            Task { instance, client: Arc::clone(&client), spent_receipt: None, blocked: Vec::new() }
                .run(receiver),
        );
        Self { client, jobs }
    }

    pub(crate) fn submit(&self, batch: Batch<Record>) -> Result<Confirm, ProviderError> {
        let Batch { records, deadline, is_transaction, .. } = batch;
        let mut changes = Changes::default();
        let mut requests = Vec::new();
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
            .send(Job { changes, requests, is_transaction, submitted_at: Instant::now(), result })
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
    /// The jobs that wait for a lock or behind a job that does, in their order.
    blocked: Vec<Job>,
}

impl Task {
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        let mut queue = VecDeque::new();
        let mut retry_at = Instant::now();
        loop {
            if queue.is_empty() {
                tokio::select! {
                    job = jobs.recv() => match job {
                        Some(job) => queue.push_back(job),
                        None => return,
                    },
                    () = sleep_until(retry_at), if !self.blocked.is_empty() => {}
                }
            }
            queue.extend(std::iter::from_fn(|| jobs.try_recv().ok()));
            if retry_at <= Instant::now() {
                while let Some(job) = self.blocked.pop() {
                    queue.push_front(job);
                }
            }
            let was_unblocked = self.blocked.is_empty();
            let group = self.take_group(&mut queue);
            if let Err(outage) = self.commit_group(group).await {
                return drop(self.client.error(outage));
            }
            if was_unblocked {
                retry_at = Instant::now() + LOCK_RETRY_INTERVAL;
            }
        }
    }

    /// Takes the next jobs that can commit together.
    fn take_group(&mut self, queue: &mut VecDeque<Job>) -> Vec<Job> {
        let mut group = Vec::new();
        let mut messages = 0;
        let mut bytes = 0;
        while messages < MAX_GROUP_MESSAGES
            && bytes < MAX_GROUP_BYTES
            && let Some(job) = queue.pop_front()
        {
            if self.is_held_up(&job) {
                self.blocked.push(job);
                continue;
            }
            messages += job.changes.sends.len() + job.changes.acks.len();
            bytes += job.changes.bytes;
            let is_last = !job.requests.is_empty();
            group.push(job);
            if is_last {
                break;
            }
        }
        group
    }

    fn is_held_up(&self, job: &Job) -> bool {
        self.blocked.iter().any(|other| other.submitted_at <= job.submitted_at && job.follows(other))
    }

    /// Finishes or blocks each job of `group`. Fails only for an outage.
    async fn commit_group(&mut self, group: Vec<Job>) -> Result<(), Failure> {
        let changes: Vec<_> = group.iter().map(|job| &job.changes).collect();
        let mut own_failure = match self.commit(&changes).await {
            Ok(outcomes) => {
                let mut outcomes = outcomes.into_iter();
                for job in group {
                    let own = outcomes.by_ref().take(job.changes.sends.len()).collect();
                    self.finish(job, Ok(own)).await;
                }
                return Ok(());
            }
            Err(failure)
                if failure.is_outage() && !group.iter().any(|job| job.has_lost_original(&failure)) =>
            {
                return Err(failure);
            }
            Err(failure) => (group.len() == 1).then_some(failure),
        };
        // One batch must not fail the others.
        for job in group {
            if self.is_held_up(&job) {
                self.block(job);
                continue;
            }
            let result = match own_failure.take() {
                Some(failure) => Err(failure),
                None => self.commit(slice::from_ref(&&job.changes)).await,
            };
            match result {
                Err(failure) if failure.is_lock_timeout() && job.submitted_at.elapsed() < LOCK_PATIENCE => {
                    self.block(job);
                }
                result => self.finish(job, result).await,
            }
        }
        Ok(())
    }

    /// Adds a job of the latest group to the blocked ones, which may include a later job by now.
    fn block(&mut self, job: Job) {
        let place = self.blocked.partition_point(|other| other.submitted_at <= job.submitted_at);
        self.blocked.insert(place, job);
    }

    /// Returns the outcome of each send.
    async fn commit(&mut self, group: &[&Changes]) -> Result<Vec<String>, Failure> {
        let acks: Vec<&Claim> = group.iter().flat_map(|changes| &changes.acks).map(Arc::as_ref).collect();
        let sends: Vec<&Outgoing> = group.iter().flat_map(|changes| &changes.sends).collect();
        if acks.is_empty() && sends.is_empty() {
            return Ok(Vec::new());
        }
        let database = &self.instance.database;
        let receipt = self.client.next_request();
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
            Err(failure) if job.has_lost_original(&failure) => Ok(()),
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

fn column<'a, R, T>(rows: &[&'a R], read: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().copied().map(read).collect()
}
