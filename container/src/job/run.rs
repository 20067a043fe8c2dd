//! The middleware that keeps the runs of a job from overlapping, and records their results.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use async_trait::async_trait;
use corriere_core::{DiscardReason, Timestamp};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::Job;
use super::occurrence::time_of;
use super::result::ResultRecorder;
use super::store::Progress;
use crate::internal::{DispositionInternals, InvocationParticipantInternals};
use crate::lease::Lease;
use crate::listener::{Invocation, ListenerError, Outcome, Shutdown};
use crate::middleware::{Middleware, Next};

const NEVER: Timestamp = Timestamp(0);

#[async_trait]
impl Middleware for Job {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        match self.run(invocation, next).await {
            Ok(outcome) => outcome,
            // The handler itself has not failed, so postpone the message instead of using up an
            // attempt.
            Err(error) => Outcome::Failed(ListenerError::job_wait(Duration::from_secs(1), error)),
        }
    }
}

impl Job {
    async fn run(&self, invocation: &mut Invocation, next: Next<'_>) -> Result<Outcome> {
        // A message from an operator has no occurrence time, so it is never skipped on the grounds
        // that another run has done its work.
        let occurrence = time_of(invocation.message()).unwrap_or(NEVER);
        let is_exclusive = !self.settings.allow_overlap;
        let is_redelivery =
            invocation.delivery().delivery_count() > 1 && !invocation.is_dead_letter;

        // Check whether the occurrence is already covered before taking the lease. A backlog of
        // covered occurrences can then be skipped without any writes.
        if self.load().await?.covers(occurrence, is_redelivery) && is_exclusive {
            return Ok(self.skip(occurrence));
        }

        let run = self.begin(occurrence, invocation.shutdown()).await?;
        let mut completed = occurrence;
        if is_exclusive {
            let progress = self.load().await?;
            if progress.covers(occurrence, is_redelivery)
                || self.follows_postponed(occurrence, &progress)
            {
                run.withdraw().await;
                return Ok(self.skip(occurrence));
            }
            // Until the first occurrence, `claimed` is the time at which the job was declared. An
            // operator's run must not make that time the job's last run.
            if occurrence.max(progress.failed) > NEVER
                || self.settings.recurrence.includes(progress.claimed)
            {
                completed = progress.claimed;
            }
        }

        let recorder = ResultRecorder {
            job: self.id,
            store: Arc::clone(&self.store),
            clock: self.clock.clone(),
            started_at: Instant::now(),
            is_postponed: false,
        };
        invocation.join(recorder.clone());

        let outcome = tokio::select! {
            biased;
            () = run.must_end() => {
                tracing::warn!(job = self.id, "the run cannot renew its lease, and is cancelled so that it overlaps no other");
                bail!("the run of job `{}` was cancelled, because its lease was not renewed; see the data source's setting `lease`", self.id);
            }
            outcome = next.run(invocation) => outcome,
        };

        if invocation.was_duplicate() {
            // The inbox has skipped the handler for a duplicate, so this run does not cover any
            // later occurrences.
            completed = occurrence;
        }
        match &outcome {
            // The run lasts until the container has committed its work.
            Outcome::Handled { .. } => invocation.on_success(run.succeed(completed, recorder)),
            // Release the lease before the process ends, so that the next instance need not wait
            // for it.
            Outcome::Failed(error) if invocation.is_interrupted_by(error) => run.withdraw().await,
            // Do not record a postponed occurrence as failed. It comes back without the redelivered
            // flag, and `Progress::covers` treats a failed occurrence without that flag as a dead
            // letter that an operator is retrying.
            Outcome::Failed(error) if let Some(delay) = error.disposition().postponement() => {
                if is_exclusive {
                    self.postponed
                        .lock()
                        .insert(occurrence, self.clock.steady().saturating_add(delay));
                }
                invocation.join(ResultRecorder {
                    is_postponed: true,
                    ..recorder
                });
                run.withdraw().await;
            }
            Outcome::Failed(_) => run.fail().await,
        }

        Ok(outcome)
    }

    /// Returns whether `occurrence` was postponed and an older postponed occurrence is still
    /// waiting.
    ///
    /// In that case `occurrence` can be skipped, because a successful run of the older occurrence
    /// will cover it. There is no limit on postponements. Without this check, every new occurrence
    /// would add more handler calls for as long as the handler keeps postponing.
    fn follows_postponed(&self, occurrence: Timestamp, progress: &Progress) -> bool {
        let now = self.clock.steady();
        let mut postponed = self.postponed.lock();
        postponed.retain(|waiting, _| *waiting > progress.completed);
        postponed.remove(&occurrence).is_some()
            && postponed.range(..occurrence).any(|(_, due)| now < *due)
    }

    fn skip(&self, occurrence: Timestamp) -> Outcome {
        DiscardReason::Superseded.count(1);
        tracing::debug!(job = self.id, %occurrence, "skipping an occurrence that another run has covered");
        Outcome::DONE
    }

    /// Begins a run of `occurrence`. Takes the job's lease first, unless runs may overlap.
    ///
    /// Fails at once if another run has the lease. A message that waited here would count as
    /// running, so each crash of the process would cost it an attempt.
    async fn begin(&self, occurrence: Timestamp, shutdown: Shutdown) -> Result<JobRun> {
        let lease = if self.settings.allow_overlap {
            None
        } else if let Some(lease) = self.store.try_lease().await? {
            Some(lease)
        } else {
            bail!("job `{}` is waiting for its previous run to end", self.id);
        };

        let (ending, ended) = oneshot::channel();
        let job = self.id;
        let store = Arc::clone(&self.store);
        let held = lease.clone();
        // A separate task records the end of the run, because the `JobRun` may be dropped.
        let task = tokio::spawn(async move {
            let ending = match ended.await {
                Ok(ending) => ending,
                Err(_) if shutdown.is_requested() => Ending::Withdrawn,
                Err(_) => Ending::Failed,
            };
            let (completed, failed) = match ending {
                Ending::Succeeded(completed, _) => (completed, NEVER),
                Ending::Failed => (NEVER, occurrence),
                Ending::Withdrawn => (NEVER, NEVER),
            };
            if let Err(error) = store.finish(completed, failed).await {
                tracing::warn!(job, %error, "cannot record the end of the run");
            }
            if let Ending::Succeeded(_, recorder) = ending {
                recorder.record(None).await;
            }
            if let Some(lease) = held {
                lease.release().await;
            }
        });

        Ok(JobRun {
            ending,
            task,
            lease,
        })
    }
}

/// How a run has ended.
enum Ending {
    /// The run has covered the occurrences up to this time.
    Succeeded(Timestamp, ResultRecorder),
    Failed,
    /// The run was skipped, postponed or interrupted, so it has no result.
    Withdrawn,
}

/// A run in progress. Dropping it releases the lease, and records a failure unless the listener is
/// stopping.
struct JobRun {
    ending: oneshot::Sender<Ending>,
    task: JoinHandle<()>,
    /// The job's lease, or `None` if runs may overlap.
    lease: Option<Arc<dyn Lease>>,
}

impl JobRun {
    /// Waits until this run must end, because another run may soon get the lease.
    async fn must_end(&self) {
        match &self.lease {
            Some(lease) => lease.expiring().await,
            None => pending().await,
        }
    }

    /// Records that the occurrences up to `completed` are covered, and releases the lease.
    async fn succeed(self, completed: Timestamp, recorder: ResultRecorder) {
        self.end(Ending::Succeeded(completed, recorder)).await;
    }

    /// Records that the occurrence has failed, and releases the lease before a retry can need it.
    async fn fail(self) {
        self.end(Ending::Failed).await;
    }

    /// Releases the lease, and records nothing.
    async fn withdraw(self) {
        self.end(Ending::Withdrawn).await;
    }

    async fn end(self, ending: Ending) {
        _ = self.ending.send(ending);
        _ = self.task.await;
    }
}
