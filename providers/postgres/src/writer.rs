//! Commits a connection's batches in order.
//!
//! The batches that arrive while one commit is running are written together in the next commit
//! (group commit).
//!
//! A send may need a lock that a transaction of the application holds, for example because both use
//! the same duplicate id. The writer then sets that batch aside and retries it later, so that it
//! does not delay unrelated batches. Later batches for the same destinations wait behind it.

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

/// A commit takes no further batch once it has this many messages.
const MAX_GROUP_MESSAGES: usize = 1_000;
/// A commit takes no further batch once it has this many bytes.
const MAX_GROUP_BYTES: usize = 4 * 1024 * 1024;
/// The size limit for one batch. A batch is written by one statement, which PostgreSQL limits to 1
/// GiB.
const MAX_BATCH_BYTES: usize = 768 * 1024 * 1024;
/// How long a batch may wait for a lock before it fails.
const LOCK_PATIENCE: Duration = Duration::from_secs(3);
/// The time between the attempts of a batch that waits for a lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) enum Record {
    /// A message to send. A dead letter comes with the claim on the original message, which the
    /// same commit deletes.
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
    /// The requests to list or cancel scheduled messages. They run after `changes` has committed,
    /// and never in the same transaction.
    requests: Vec<SchedulerRequest>,
    is_transaction: bool,
    submitted_at: Instant,
    result: oneshot::Sender<Result<(), ProviderError>>,
}

impl Job {
    /// Returns whether this job sends a dead letter, and `failure` says that the original message
    /// is no longer claimed.
    ///
    /// An earlier commit that seemed to fail may have deleted the original. The same failure occurs
    /// if the lease has ended, but the receiver detects that case itself.
    fn has_lost_original(&self, failure: &Failure) -> bool {
        !self.is_transaction && !self.changes.acks.is_empty() && failure.is_claim_lost()
    }

    /// Returns whether this job must stay behind the `earlier` job.
    fn follows(&self, earlier: &Self) -> bool {
        let is_shared = |own: &Outgoing| {
            earlier
                .changes
                .sends
                .iter()
                .any(|it| it.destination == own.destination)
        };
        !self.requests.is_empty()
            || !earlier.requests.is_empty()
            || self.changes.sends.iter().any(is_shared)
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
            Task {
                instance,
                client: Arc::clone(&client),
                spent_receipt: None,
                blocked: Vec::new(),
            }
            .run(receiver),
        );
        Self { client, jobs }
    }

    /// Queues a batch for the writer's task, and returns a future for the result of its commit.
    pub(crate) fn submit(&self, batch: Batch<Record>) -> Result<Confirm, ProviderError> {
        let Batch {
            records,
            deadline,
            is_transaction,
            ..
        } = batch;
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
        let destination = changes
            .sends
            .first()
            .map(|message| message.destination.clone());
        let (result, mut receiver) = oneshot::channel();
        self.jobs
            .send(Job {
                changes,
                requests,
                is_transaction,
                submitted_at: Instant::now(),
                result,
            })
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
                // The outcome is unknown, so end the connection. Any other error would tell the
                // sender that the transaction has been rolled back.
                Err(_) => {
                    client
                        .context
                        .fail("the database did not confirm a commit within the send timeout");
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
    /// The receipt of the previous commit, which the next commit deletes.
    ///
    /// A *receipt* is a row that proves that a commit has happened, so that repeating the commit
    /// has no effect. This field is `None` if an attempt of the previous commit may still reach the
    /// database, because its receipt must then stay.
    spent_receipt: Option<i64>,
    /// The jobs that wait for a lock, and the jobs that wait behind them, in submission order.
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
        self.blocked
            .iter()
            .any(|other| other.submitted_at <= job.submitted_at && job.follows(other))
    }

    /// Commits the jobs of `group`. Each job is either finished or added to `blocked`.
    ///
    /// Returns an error only for an outage.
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
                if failure.is_outage()
                    && !group.iter().any(|job| job.has_lost_original(&failure)) =>
            {
                return Err(failure);
            }
            Err(failure) => (group.len() == 1).then_some(failure),
        };

        // The commit has failed. Commit each job separately, so that one bad batch does not fail
        // the others.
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
                Err(failure)
                    if failure.is_lock_timeout() && job.submitted_at.elapsed() < LOCK_PATIENCE =>
                {
                    self.block(job);
                }
                result => self.finish(job, result).await,
            }
        }
        Ok(())
    }

    /// Inserts a job into `blocked` in submission order. The list may already contain a later job.
    fn block(&mut self, job: Job) {
        let place = self
            .blocked
            .partition_point(|other| other.submitted_at <= job.submitted_at);
        self.blocked.insert(place, job);
    }

    /// Writes the changes of `group` in one transaction, and returns the outcome of each send.
    async fn commit(&mut self, group: &[&Changes]) -> Result<Vec<String>, Failure> {
        let acks: Vec<&Claim> = group
            .iter()
            .flat_map(|changes| &changes.acks)
            .map(Arc::as_ref)
            .collect();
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
            .bind(column(&sends, |message| {
                message.placement.replace_key.as_slice()
            }))
            .bind(column(&sends, |message| {
                message.placement.duplicate_id.as_slice()
            }))
            .bind(column(&sends, |message| message.placement.delay_ms))
            .bind(column(&sends, |message| message.job_id.as_str()));

        let mut retries = Retries::new();
        let row = only_row(
            retries
                .fetch_all(&self.instance, &self.client, &statement)
                .await?,
        )?;
        self.spent_receipt = if retries.has_failed() {
            None
        } else {
            Some(receipt)
        };
        // The result is null if an earlier attempt has already committed. The outcomes were lost
        // with that attempt's answer, so report each message as stored.
        let outcomes = row
            .try_get::<Option<_>, _>(0)?
            .unwrap_or_else(|| vec!["stored".to_owned(); sends.len()]);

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
            Err(failure) if failure.is_back_pressure() && !failure.is_outage() => Err(exhausted(
                job.changes.sends.first().map(|it| &it.destination),
                failure.to_string(),
            )),
            Err(failure) => Err(self.client.error(failure)),
        };
        // Ignore a closed channel, because the sender may have timed out.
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
            let was_found = Box::pin(self.execute(request))
                .await
                .map_err(|failure| self.client.error(failure))?;
            if !was_found && request.must_exist && !job.is_transaction {
                return Err(ProviderError::NotScheduled);
            }
        }

        Ok(())
    }

    /// Lists or cancels scheduled messages. Returns `false` if the request names a message that is
    /// not scheduled.
    async fn execute(&mut self, request: &SchedulerRequest) -> Result<bool, Failure> {
        let SchedulerAction::Browse(reply_to) = &request.action else {
            return Ok(
                scheduler::cancel(&self.instance, &self.client, request).await?
                    || request.action == SchedulerAction::RemoveAll,
            );
        };

        let messages = scheduler::list(&self.instance, &self.client, request, reply_to).await?;
        for page in messages.chunks(MAX_GROUP_MESSAGES) {
            let sends = page
                .iter()
                .map(|message| Outgoing::listing(reply_to, message))
                .collect();
            self.commit(&[&Changes {
                sends,
                ..Changes::default()
            }])
            .await?;
        }
        Ok(true)
    }
}

fn exhausted(destination: Option<&Destination>, reason: String) -> ProviderError {
    let destination = destination.map_or_default(ToString::to_string);
    ProviderError::ResourceExhausted {
        message_id: "a message".to_owned(),
        destination,
        reason,
    }
}

fn column<'a, R, T>(rows: &[&'a R], read: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().copied().map(read).collect()
}
