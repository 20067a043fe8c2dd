//! The jobs that are due, but whose owner may no longer send to their destination.
//!
//! Nothing of this is stored. After a restart, such a job is overdue and is suspended again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use corriere_core::{Destination, Message};

use super::{SchedulerStep, job};
use crate::machine::budget::COPY_COST;
use crate::machine::errors::Expected;
use crate::machine::ids::EntryKey;
use crate::machine::queue::EntryState;
use crate::machine::tasks::Task;

#[derive(Debug, Default)]
pub(super) struct SuspendedJobs {
    owners: BTreeMap<EntryKey, Arc<str>>,
    /// The last job that the current review has examined.
    reviewed: Option<EntryKey>,
}

impl SuspendedJobs {
    /// Returns the next job that the current review has not examined, and its owner.
    fn next_to_review(&mut self) -> Option<(EntryKey, Arc<str>)> {
        let start = self.reviewed.map_or(Bound::Unbounded, Bound::Excluded);
        let (job, owner) = self.owners.range((start, Bound::Unbounded)).next()?;
        self.reviewed = Some(*job);
        Some((*job, Arc::clone(owner)))
    }
}

impl SchedulerStep<'_> {
    /// Sets a due job aside if its owner may not send to `target`. Returns whether it has done so.
    pub(super) fn suspend_if_denied(
        &mut self,
        at: EntryKey,
        job: &Message,
        target: &Destination,
    ) -> bool {
        let Some(guard) = &self.destinations.config().schedule_guard else {
            return false;
        };
        let Some(owner) = job::owner(job).filter(|owner| !guard.permits(owner, target)) else {
            return false;
        };
        let Some(backlog) = self.destinations.backlog_mut(at.queue).expected() else {
            return false;
        };
        // The job has no timer, so only `review_suspended_jobs` can wake it.
        backlog.set_state(at.position, EntryState::Delayed);
        self.pager.mark_idle(at);
        self.scheduler.suspended.owners.insert(at, owner.into());
        true
    }

    pub(crate) fn on_purged(&mut self, at: EntryKey) {
        self.scheduler.suspended.owners.remove(&at);
    }

    pub(crate) fn on_permissions_changed(&mut self) {
        self.scheduler.suspended.reviewed = None;
        self.review_suspended_jobs();
    }

    /// Resumes those of the next suspended jobs whose owner is permitted again.
    pub(crate) fn review_suspended_jobs(&mut self) {
        let Some(guard) = self.destinations.config().schedule_guard.clone() else {
            return;
        };
        while let Some((at, owner)) = self.scheduler.suspended.next_to_review() {
            let target = self
                .destinations
                .queue(at.queue)
                .and_then(|it| it.policy().job_target.as_ref());
            if target.is_none_or(|target| guard.permits(&owner, target)) {
                self.scheduler.suspended.owners.remove(&at);
                self.wake(at, EntryState::Delayed);
            }
            self.context.budget().charge(COPY_COST);
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::ReviewSuspendedJobs);
            }
        }
    }
}
