//! Index support for the scrubber: lists the live messages in small steps, so that the index is
//! locked only briefly.

use std::ops::RangeInclusive;

use corriere_broker_store::{StoreError, StoredId};
use corriere_core::Destination;

use super::reader::read_page;
use super::{Index, Owner, Page, PageKey, Reference};
use crate::segments::Segments;

impl Index {
    pub(crate) fn last_id(&self) -> StoredId {
        self.counters.last_id
    }

    /// Returns the first `count` entries in memory whose id is in `ids`, including those of
    /// uncommitted messages.
    pub(crate) fn first_resident(
        &self,
        ids: RangeInclusive<StoredId>,
        count: usize,
    ) -> Vec<(StoredId, Reference)> {
        let committed = self.references.range(ids.clone()).take(count);
        let uncommitted = self.uncommitted.range(ids).take(count);
        let mut found: Vec<_> = committed
            .chain(uncommitted)
            .map(|(stored, it)| (*stored, *it))
            .collect();
        found.sort_unstable_by_key(|(stored, _)| *stored);
        found.truncate(count);
        found
    }

    pub(crate) fn page(&self, key: PageKey) -> Option<Page> {
        self.pages.summaries.get(&key).cloned()
    }

    /// Returns the queue with this number, or the topic of the subscription with this number.
    pub(crate) fn destination_of(&self, number: u32) -> Option<Destination> {
        match &self.queues.get(&number)?.owner {
            Owner::Queue(destination)
            | Owner::Subscription {
                topic: destination, ..
            } => Some(destination.clone()),
        }
    }
}

impl Page {
    /// Reads the entries of the page's messages from the journal. The index's cache would hide
    /// damage.
    pub(crate) fn read_entries(
        &self,
        key: PageKey,
        segments: &Segments,
    ) -> Result<Vec<(StoredId, Reference)>, StoreError> {
        let page = read_page(segments, self.lsn, self.length)?;
        Ok(page
            .rows
            .iter()
            .filter(|row| self.has(row))
            .map(|row| (row.stored, row.reference(key)))
            .collect())
    }
}
