//! What the handles of one application's service share.

use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::dead_letters::Letters;
use super::error::{Result, unavailable};
use super::instances::Member;
use super::messages::Queues;
use super::query_locks::QueryLocks;

#[derive(Debug)]
pub(super) struct Parts {
    pub(super) member: Arc<Member>,
    pub(super) queues: Arc<Queues>,
    pub(super) letters: Arc<Letters>,
    pub(super) locks: Arc<QueryLocks>,
    /// The running actions and the background work.
    pub(super) tasks: TaskTracker,
    pub(super) stopping: CancellationToken,
}

impl Parts {
    /// Returns the parts behind a handle, unless the application has stopped.
    pub(super) fn of(handle: &Weak<Self>) -> Result<Arc<Self>> {
        match handle.upgrade() {
            Some(parts) if !parts.stopping.is_cancelled() => Ok(parts),
            _ => Err(unavailable("the application has stopped")),
        }
    }

    /// Runs `work` until it completes or the application stops.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stopping.clone().run_until_cancelled_owned(work));
    }
}
