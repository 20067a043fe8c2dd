//! The state shared by all processes that declare the same job.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{Destination, Timestamp};
use serde::{Deserialize, Serialize};

use crate::lease::Lease;

/// How a run has ended. The run may be scheduled, or started by an operator.
///
/// Different releases read the stored value, so every new field needs a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResult {
    /// The time at which the run ended.
    pub at: Timestamp,
    /// How long the run took.
    pub elapsed: Duration,
    /// The error of a failed run. It can contain private data, so health and metrics omit it.
    pub error: Option<String>,
    /// The end of the latest successful run, which may be this run.
    pub(super) last_success: Option<Timestamp>,
    /// The value of [`Progress::claimed`] when the run ended.
    pub(super) claimed: Timestamp,
}

/// The progress of a job. A timestamp of zero means that the event has never happened.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The latest occurrence whose message has been sent. Before the first occurrence, this is the
    /// time at which the job was first declared.
    pub claimed: Timestamp,
    /// The latest occurrence that a successful run has covered.
    pub completed: Timestamp,
    /// The latest occurrence whose run has failed.
    pub failed: Timestamp,
    /// Whether a run holds the lease.
    pub is_running: bool,
    /// Whether the holder of the lease has stopped renewing it, as after a crash.
    pub is_lease_overdue: bool,
    /// The latest result that a run has recorded.
    pub last_result: Option<RunResult>,
}

impl Progress {
    /// Returns the latest occurrence that a successful run has covered.
    pub(super) fn last_run(&self) -> Option<Timestamp> {
        (self.completed.0 > 0).then_some(self.completed)
    }

    /// Returns the end of the latest successful run. If that run has stored no result, only the
    /// time of its occurrence is known.
    pub(super) fn last_success(&self) -> Option<Timestamp> {
        let stored = self.last_result.as_ref().and_then(|it| it.last_success);
        stored.max(self.last_run())
    }

    /// Returns whether another run has done the work of `occurrence`.
    ///
    /// An operator who retries a dead letter expects the job to run. Such a retry is not flagged as
    /// a redelivery. An occurrence that may have failed therefore counts as done only if
    /// `is_redelivery` is `true`.
    pub(super) fn covers(&self, occurrence: Timestamp, is_redelivery: bool) -> bool {
        let floor = if is_redelivery {
            Timestamp(0)
        } else {
            self.failed
        };
        floor < occurrence && occurrence <= self.completed
    }
}

/// Stores the progress and the lease of one job. Every method has a timeout.
#[async_trait]
pub trait JobStore: Debug + Send + Sync {
    /// Reads the progress. A new job starts at `now`.
    async fn load(&self, now: Timestamp) -> Result<Progress>;

    /// Atomically advances `claimed` and sends the occurrence. Does nothing unless `claimed` is
    /// still `previous`.
    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()>;

    /// Makes the job start afresh at `now`. Does nothing unless `claimed` is still `previous`.
    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()>;

    /// Records when the next occurrence is due, so that an autoscaler can start workers on demand.
    async fn announce(&self, _next_run: Timestamp) -> Result<()> {
        Ok(())
    }

    /// Takes the job's lease. Returns `None` if another run has it.
    async fn try_lease(&self) -> Result<Option<Arc<dyn Lease>>>;

    /// Records the end of a run by advancing `Progress::completed` and `Progress::failed` to the
    /// given times. Neither field advances beyond `Progress::claimed`.
    async fn finish(&self, completed: Timestamp, failed: Timestamp) -> Result<()>;

    /// Replaces [`Progress::last_result`].
    async fn record(&self, result: RunResult) -> Result<()>;
}

/// Provides a store for each job that a data source coordinates. The data source's bean implements
/// this trait.
pub trait JobStores: Send + Sync {
    /// Returns the store of the job whose messages are sent to `queue`.
    fn job_store(&self, queue: Destination) -> Arc<dyn JobStore>;
}
