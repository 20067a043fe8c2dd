//! What the processes that declare a job share.

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{Destination, Timestamp};

use crate::lease::Lease;

/// How far a job has got. A time of zero means never.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The latest occurrence that has been sent, or else the time at which the job was first declared.
    pub claimed: Timestamp,
    /// The latest occurrence that a successful run has covered.
    pub completed: Timestamp,
    /// The latest occurrence whose run has failed.
    pub failed: Timestamp,
    /// Whether a run holds the lease.
    pub is_running: bool,
}

impl Progress {
    /// Returns whether another run has done the work of `occurrence`. An occurrence that may have failed counts as done only if
    /// it `is_redelivery`, because an operator who retries a dead letter expects it to run.
    pub(super) fn covers(self, occurrence: Timestamp, is_redelivery: bool) -> bool {
        let floor = if is_redelivery { Timestamp(0) } else { self.failed };
        floor < occurrence && occurrence <= self.completed
    }
}

/// The progress and the lease of one job. Every method has a time limit.
#[async_trait]
pub trait JobStore: Debug + Send + Sync {
    /// Reads the progress. A new job starts at `now`.
    async fn load(&self, now: Timestamp) -> Result<Progress>;

    /// Atomically advances `claimed` and sends the occurrence. Does nothing unless `claimed` is still `previous`.
    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()>;

    /// Makes the job start afresh at `now`. Does nothing unless `claimed` is still `previous`.
    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()>;

    /// Records when the next occurrence is due, so that an autoscaler can start workers on demand.
    async fn announce(&self, _next_run: Timestamp) -> Result<()> {
        Ok(())
    }

    /// Takes the job's lease. Returns `None` if another run has it.
    async fn try_lease(&self) -> Result<Option<Arc<dyn Lease>>>;

    /// Raises the job's `Progress::completed` and `Progress::failed` to these times, but not beyond `Progress::claimed`.
    async fn finish(&self, completed: Timestamp, failed: Timestamp) -> Result<()>;
}

/// The interface of a data source's bean for the jobs that it coordinates.
pub trait JobStores: Send + Sync {
    /// Returns the store of the job whose occurrences travel through `queue`.
    fn job_store(&self, queue: Destination) -> Arc<dyn JobStore>;
}
