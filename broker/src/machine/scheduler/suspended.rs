//! The jobs that are due, but whose owner may no longer send to their destination.
//!
//! Nothing of this is stored. After a restart, such a job is overdue and is suspended again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::machine::ids::EntryKey;

#[derive(Debug, Default)]
pub(crate) struct SuspendedJobs {
    owners: BTreeMap<EntryKey, Arc<str>>,
    /// The last job that the current review has examined.
    reviewed: Option<EntryKey>,
}

impl SuspendedJobs {
    pub(crate) fn insert(&mut self, job: EntryKey, owner: Arc<str>) {
        self.owners.insert(job, owner);
    }

    pub(crate) fn remove(&mut self, job: EntryKey) {
        self.owners.remove(&job);
    }

    pub(crate) fn begin_review(&mut self) {
        self.reviewed = None;
    }

    /// Returns the next job that the current review has not examined, and its owner.
    pub(crate) fn next_to_review(&mut self) -> Option<(EntryKey, Arc<str>)> {
        let start = self.reviewed.map_or(Bound::Unbounded, Bound::Excluded);
        let (job, owner) = self.owners.range((start, Bound::Unbounded)).next()?;
        self.reviewed = Some(*job);
        Some((*job, Arc::clone(owner)))
    }
}
