//! The middleware that keeps the runs of a job from overlapping, and records their results.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use async_trait::async_trait;
use corriere_core::{ConnectionId, DiscardReason, Timestamp};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::occurrence::time_of;
use super::store::{JobStore, in_time};
use super::{Job, POLL_INTERVAL};
use crate::listener::{Disposition, Invocation, ListenerError, Outcome, Shutdown};
use crate::middleware::{Middleware, Next};

/// How long a worker waits for the lease before it returns its message.
const MAX_LEASE_WAIT: Duration = Duration::from_secs(5);
const NEVER: Timestamp = Timestamp(0);

#[async_trait]
impl Middleware for Job {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        match self.run(invocation, next).await {
            Ok(outcome) => outcome,
            // The handler has not failed, so this is no attempt.
            Err(error) => Outcome::Failed(ListenerError::new(
                Disposition::Postpone { delay: Duration::from_secs(1) },
                error,
            )),
        }
    }
}

impl Job {
    async fn run(&self, invocation: &mut Invocation, next: Next<'_>) -> Result<Outcome> {
        // A message from an operator has no time, so it is never covered.
        let occurrence = time_of(invocation.message()).unwrap_or(NEVER);
        let is_exclusive = !self.settings.allow_overlap;
        let is_redelivery = invocation.delivery().delivery_count() > 1 && !invocation.is_dead_letter;
        // Checking before taking the lease lets a backlog drain without any writes.
        if in_time(self.load()).await?.covers(occurrence, is_redelivery) && is_exclusive {
            return Ok(self.skip(occurrence));
        }
        let run = self.begin(occurrence, invocation.shutdown()).await?;
        let mut completed = occurrence;
        if is_exclusive {
            let progress = in_time(self.load()).await?;
            if progress.covers(occurrence, is_redelivery) {
                run.succeed(NEVER).await;
                return Ok(self.skip(occurrence));
            }
            completed = progress.claimed;
        }
        let Some(outcome) = run.lease_ended.run_until_cancelled(next.run(invocation)).await else {
            bail!("the run of job `{}` was cancelled, because its lease (`outbox_lease`) has ended", self.id);
        };
        if invocation.was_duplicate {
            // The inbox has skipped a duplicate, which does nothing for the later occurrences.
            completed = occurrence;
        }
        match &outcome {
            // The run lasts until the container has committed its work.
            Outcome::Handled { .. } => invocation.on_success(run.succeed(completed)),
            // Release the lease before the process ends, so that the next instance need not wait for it.
            Outcome::Failed(error) if invocation.is_interrupted_by(error) => run.succeed(NEVER).await,
            // A postponed occurrence returns without a flag, and must not be taken for a dead letter.
            Outcome::Failed(error) if error.disposition().postponement().is_some() => {
                run.succeed(NEVER).await;
            }
            Outcome::Failed(_) => run.fail(occurrence),
        }
        Ok(outcome)
    }

    fn skip(&self, occurrence: Timestamp) -> Outcome {
        DiscardReason::Superseded.count(1);
        tracing::debug!(job = self.id, %occurrence, "skipping an occurrence that another run has covered");
        Outcome::DONE
    }

    /// Waits for the lease, unless runs may overlap. A separate task renews it, in case the handler blocks its thread.
    async fn begin(&self, occurrence: Timestamp, shutdown: Shutdown) -> Result<Run> {
        let (job, store, holder) = (self.id, Arc::clone(&self.store), ConnectionId::unique().to_string());
        let (is_exclusive, start) = (!self.settings.allow_overlap, Instant::now());
        let mut requested_at = start;
        while is_exclusive && !in_time(store.lease(&holder)).await? {
            ensure!(start.elapsed() < MAX_LEASE_WAIT, "job `{job}` is waiting for its previous run to end");
            sleep(POLL_INTERVAL).await;
            shutdown.check()?;
            requested_at = Instant::now();
        }
        let lease_ended = CancellationToken::new();
        let mut lease = Lease { job, store, holder, requested_at, ended: lease_ended.clone() };
        let (result, mut ended) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (completed, failed) = loop {
                let pause = if is_exclusive { lease.time_to_renewal() } else { Duration::MAX };
                match timeout(pause, &mut ended).await {
                    Ok(Ok(result)) => break result,
                    Ok(Err(_)) if shutdown.is_requested() => break (NEVER, NEVER),
                    Ok(Err(_)) => break (NEVER, occurrence),
                    Err(_) => lease.renew().await,
                }
            };
            if let Err(error) = in_time(lease.store.finish(&lease.holder, completed, failed)).await {
                tracing::warn!(job, %error, "cannot record the end of the run; its lease will expire");
            }
        });
        Ok(Run { result, task, lease_ended })
    }
}

/// The lease of an exclusive run.
struct Lease {
    job: &'static str,
    store: Arc<dyn JobStore>,
    holder: String,
    /// When the last successful request was made. The store starts its count later.
    requested_at: Instant,
    ended: CancellationToken,
}

impl Lease {
    /// Returns how long the run may go on. The last tenth of the lease is for the handler to be cancelled.
    fn time_left(&self) -> Duration {
        (self.store.lease_duration() / 10 * 9).saturating_sub(self.requested_at.elapsed())
    }

    fn time_to_renewal(&self) -> Duration {
        if self.ended.is_cancelled() {
            return Duration::MAX;
        }
        let due = (self.store.lease_duration() / 3).saturating_sub(self.requested_at.elapsed());
        due.max(POLL_INTERVAL.min(self.time_left() / 2))
    }

    /// Tries to renew the lease, and ends it if another run can have it.
    async fn renew(&mut self) {
        let (job, requested_at) = (self.job, Instant::now());
        match timeout(self.time_left(), self.store.lease(&self.holder)).await {
            Ok(Ok(true)) => self.requested_at = requested_at,
            Ok(Err(error)) if !self.time_left().is_zero() => {
                tracing::warn!(job, %error, "cannot renew the lease of the run");
            }
            Ok(Ok(false) | Err(_)) | Err(_) => {
                tracing::warn!(job, "the run has lost its lease (`outbox_lease`), and is cancelled");
                self.ended.cancel();
            }
        }
    }
}

/// A run in progress. Dropping it releases the lease, and records a failure unless the listener is stopping.
struct Run {
    /// The latest completed occurrence and the failed one.
    result: oneshot::Sender<(Timestamp, Timestamp)>,
    task: JoinHandle<()>,
    /// Cancelled when another run may begin.
    lease_ended: CancellationToken,
}

impl Run {
    /// Records that the occurrences up to `completed` are covered, and releases the lease.
    async fn succeed(self, completed: Timestamp) {
        _ = self.result.send((completed, NEVER));
        _ = self.task.await;
    }

    fn fail(self, occurrence: Timestamp) {
        _ = self.result.send((NEVER, occurrence));
    }
}
