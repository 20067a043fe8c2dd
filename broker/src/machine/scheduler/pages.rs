//! Decides which entries of a queue of scheduled messages stay in memory.

use std::time::Duration;

use corriere_broker_store::RecoveredMessage;
use corriere_core::Timestamp;

use super::SchedulerStep;
use crate::machine::ids::{EntryKey, QueueKey};
use crate::machine::queue::{MAX_PAGE_SPAN, Queue};

/// Scheduled messages (jobs) that are due within this time keep their queue entries in memory.
/// Otherwise, each job could need a separate store read if the jobs were not sent in order of
/// delivery time.
const LOOKAHEAD: Duration = Duration::from_secs(60);

/// The minimum number of overdue jobs that one read of an index page puts into memory.
const MIN_JOBS_PER_SCAN: usize = 16;

impl SchedulerStep<'_> {
    /// Indexes the ids of the `jobs` in a page, if this is the first read of the page since the
    /// restart.
    pub(crate) fn index_scanned_jobs(&mut self, page: EntryKey, jobs: &[(u64, RecoveredMessage)]) {
        if let Some(ids) = self
            .destinations
            .queue_mut(page.queue)
            .and_then(Queue::job_ids_mut)
            && ids.mark_read(page.position)
        {
            for (sequence, job) in jobs {
                ids.insert(
                    job.group.unwrap_or(0),
                    page.position.with_sequence(*sequence),
                );
            }
        }
    }

    /// Removes the jobs that should stay unloaded from `jobs`, the contents of a page, and returns
    /// them.
    ///
    /// If many jobs are overdue, each page contributes only its earliest jobs, and is read again
    /// when they have been delivered. This merges any number of pages in order of delivery time, in
    /// bounded memory.
    pub(crate) fn split_off_distant_jobs(
        &self,
        key: QueueKey,
        jobs: &mut Vec<(u64, RecoveredMessage)>,
    ) -> Vec<(u64, RecoveredMessage)> {
        let (Some(horizon), Some(backlog)) =
            (self.job_horizon(key), self.destinations.backlog(key))
        else {
            return Vec::new();
        };
        let mut distant: Vec<_> = jobs
            .extract_if(.., |(_, job)| job.expiration > Some(horizon))
            .collect();
        let limit = self.resident_job_limit() as usize;
        let share = (limit / backlog.pages().keys().len().max(1)).max(MIN_JOBS_PER_SCAN);
        if backlog.due_jobs().len() > limit / 8 && jobs.len() > share {
            jobs.select_nth_unstable_by_key(share, |(sequence, job)| (job.expiration, *sequence));
            distant.extend(jobs.drain(share..));
        }
        distant
    }

    /// Returns the time up to which scheduled messages count as due soon: the current time plus
    /// `LOOKAHEAD`. Returns `None` unless the queue is an internal queue of scheduled messages.
    fn job_horizon(&self, key: QueueKey) -> Option<Timestamp> {
        let is_job_queue = self.destinations.queue(key)?.policy().job_target.is_some();
        is_job_queue.then(|| self.context.wall().saturating_add(LOOKAHEAD))
    }

    /// Returns whether the entry is a scheduled message that should stay in memory because it is
    /// due soon.
    pub(crate) fn is_imminent_job(&self, at: EntryKey) -> bool {
        let Some(horizon) = self.job_horizon(at.queue) else {
            return false;
        };
        self.destinations.backlog(at.queue).is_some_and(|backlog| {
            backlog.len() - backlog.pages().count() < self.resident_job_limit()
                && backlog
                    .get(at.position)
                    .is_some_and(|entry| entry.job_time() <= horizon)
        })
    }

    /// Returns how many of a queue's scheduled messages may be in memory before the broker stops
    /// loading more from the store.
    fn resident_job_limit(&self) -> u64 {
        (self.destinations.config().index_cache_size as u64)
            .saturating_mul(3)
            .max(MAX_PAGE_SPAN)
    }
}
