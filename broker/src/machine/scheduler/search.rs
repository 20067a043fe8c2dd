//! Finds the job with a given id, without loading its queue.

use corriere_broker_store::{Recipient, RecoveredMessage, ScanRange};
use corriere_core::Destination;

use crate::machine::ids::{EntryKey, Location};
use crate::machine::queue::{BrowsedMessage, Queue, RetryState};
use crate::status::MessageState;

/// A job whose id has the hash that a search asked for. The caller must compare the id itself.
#[derive(Debug)]
pub(crate) enum JobCandidate {
    Resident(BrowsedMessage),
    /// The job's queue entry is not in memory. A store scan of the range returns only this job.
    Unloaded(ScanRange, UnloadedJob),
}

#[derive(Debug)]
pub(crate) struct UnloadedJob {
    at: EntryKey,
    target: Destination,
}

impl UnloadedJob {
    /// Describes the job, given the metadata that the store has listed.
    pub(crate) fn browsed(&self, job: &RecoveredMessage) -> BrowsedMessage {
        BrowsedMessage {
            location: Location {
                at: self.at,
                stored: job.stored,
                store_sequence: job.sequence,
            },
            body: None,
            size: job.size,
            state: MessageState::Delayed,
            failed_deliveries: job.state.failed_deliveries,
            retry: RetryState::NEVER_FAILED,
            job: Some((
                self.target.clone(),
                job.state.not_before.or(job.expiration).unwrap_or_default(),
            )),
        }
    }
}

/// Returns the jobs in `queue`, the queue of `source`, whose ids have the hash `key`. Returns
/// `None` until all ids are indexed.
pub(crate) fn find_jobs(queue: &Queue, source: &Recipient, key: u32) -> Option<Vec<JobCandidate>> {
    let (Some(ids), Some(target)) = (queue.job_ids(), &queue.policy().job_target) else {
        return Some(Vec::new());
    };
    if ids.unread_page().is_some() {
        return None;
    }

    let describe = |position| {
        if let Some(entry) = queue.backlog().get(position) {
            return Some(JobCandidate::Resident(queue.browsed(position, entry)));
        }
        let sequence = queue.backlog().pages().store_sequence(position)?;
        let range = ScanRange {
            recipient: source.clone(),
            priority: None,
            sequences: sequence..=sequence,
        };
        let job = UnloadedJob {
            at: queue.key().at(position),
            target: target.clone(),
        };
        Some(JobCandidate::Unloaded(range, job))
    };
    Some(ids.candidates(key).filter_map(describe).collect())
}
