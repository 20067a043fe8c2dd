//! The middleware that keeps the runs of a job from overlapping, and records their results.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use corriere_core::{ConnectionId, DiscardReason, Timestamp};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::occurrence::time_of;
use super::store::in_time;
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
            // The handler has not been called, so this is no attempt.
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
        // Checking before taking the lease lets a backlog drain without any writes.
        if in_time(self.load()).await?.covers(occurrence) && is_exclusive {
            return Ok(self.skip(occurrence));
        }
        let run = self.begin(occurrence, invocation.shutdown()).await?;
        let mut completed = occurrence;
        if is_exclusive {
            let progress = in_time(self.load()).await?;
            if progress.covers(occurrence) {
                run.succeed(NEVER).await;
                return Ok(self.skip(occurrence));
            }
            completed = progress.claimed;
        }
        let outcome = next.run(invocation).await;
        if invocation.was_duplicate {
            // The inbox has skipped a duplicate, which does nothing for the later occurrences.
            completed = occurrence;
        }
        match &outcome {
            // The run lasts until the container has committed its work.
            Outcome::Handled { .. } => invocation.on_success(run.succeed(completed)),
            // Release the lease before the process ends, so that the next instance need not wait for it.
            Outcome::Failed(error) if invocation.is_interrupted_by(error) => run.succeed(NEVER).await,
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
        while is_exclusive && !in_time(store.lease(&holder)).await? {
            ensure!(start.elapsed() < MAX_LEASE_WAIT, "job `{job}` is waiting for its previous run to end");
            sleep(POLL_INTERVAL).await;
            shutdown.check()?;
        }
        let (result, mut ended) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (completed, failed) = loop {
                match timeout(store.renewal_interval(), &mut ended).await {
                    Ok(Ok(result)) => break result,
                    Ok(Err(_)) if shutdown.is_requested() => break (NEVER, NEVER),
                    Ok(Err(_)) => break (NEVER, occurrence),
                    Err(_) if is_exclusive => match in_time(store.lease(&holder)).await {
                        Ok(true) => {}
                        Ok(false) => {
                            tracing::warn!(job, "the run has lost its lease (`outbox_lease`) to another run");
                        }
                        Err(error) => tracing::warn!(job, %error, "cannot renew the lease of the run"),
                    },
                    Err(_) => {}
                }
            };
            if let Err(error) = in_time(store.finish(&holder, completed, failed)).await {
                tracing::warn!(job, %error, "cannot record the end of the run; its lease will expire");
            }
        });
        Ok(Run { result, task })
    }
}

/// A run in progress. Dropping it releases the lease, and records a failure unless the listener is stopping.
struct Run {
    /// The latest completed occurrence and the failed one.
    result: oneshot::Sender<(Timestamp, Timestamp)>,
    task: JoinHandle<()>,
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
