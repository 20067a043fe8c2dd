//! Index support for journal compaction: finds the live records in a segment, and updates index
//! entries after those records are copied.

use std::collections::{BTreeMap, BTreeSet};

use corriere_broker_store::{StoreError, StoredId};
use corriere_core::collections::LookupMap;

use super::{Index, Operation, Reference, Transaction};
use crate::format::change::AppendMeta;
use crate::format::lsn::Lsn;
use crate::segments::Segment;

/// Lower and upper bounds on the total size of a segment's live records. The exact size is unknown,
/// because several recipients can share a record and the in-memory metadata of the index pages does
/// not show which records are shared.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LiveBytes {
    /// Total size of the live index pages stored in the segment, in bytes.
    pub(crate) pages: u64,
    resident: u64,
    min_paged: u64,
    max_paged: u64,
}

impl LiveBytes {
    pub(crate) fn lower_bound(&self) -> u64 {
        self.pages + self.resident.max(self.min_paged)
    }

    pub(crate) fn upper_bound(&self) -> u64 {
        self.pages + self.resident + self.max_paged
    }
}

impl Index {
    /// Returns the base LSN of the segment that contains `lsn`.
    pub(super) fn segment_of(&self, lsn: Lsn) -> Option<Lsn> {
        self.segments
            .range(..=lsn.0)
            .next_back()
            .map(|(base, _)| Lsn(*base))
    }

    /// Estimates the size of the live records in each segment, keyed by base LSN, without reading
    /// any pages. Segments without live records are omitted.
    pub(crate) fn live_bytes(&self) -> LookupMap<Lsn, LiveBytes> {
        let mut live = LookupMap::<_, LiveBytes>::new();
        // The references to a shared record have consecutive ids.
        let mut previous = None;
        let references = self.references.values().chain(self.uncommitted.values());
        for reference in references.filter(|it| previous.replace(it.lsn) != Some(it.lsn)) {
            if let Some(base) = self.segment_of(reference.lsn) {
                live.entry(base).or_default().resident += u64::from(reference.length);
            }
        }

        let mut by_owner = LookupMap::<_, u64>::new();
        for ((number, _), page) in self.pages() {
            if let Some(base) = self.segment_of(page.lsn) {
                live.entry(base).or_default().pages += u64::from(page.length);
            }
            for &(base, bytes) in &page.segments {
                *by_owner.entry((base, number)).or_default() += bytes;
            }
        }

        for ((base, _), owned) in by_owner {
            let bytes = live.entry(base).or_default();
            bytes.min_paged = bytes.min_paged.max(owned);
            bytes.max_paged += owned;
        }
        live
    }

    /// Returns the LSN and length of each live message record in a segment.
    pub(crate) fn live_records(
        &mut self,
        segment: &Segment,
    ) -> Result<BTreeSet<(Lsn, u32)>, StoreError> {
        let pages = self
            .pages()
            .filter(|(_, page)| page.pins().any(|lsn| segment.contains(lsn)));
        let record =
            |(_, it): (_, Reference)| segment.contains(it.lsn).then_some((it.lsn, it.length));
        let mut records: BTreeSet<_> = self.live().filter_map(record).collect();
        for key in pages.map(|(key, _)| key).collect::<Vec<_>>() {
            records.extend(self.paged(&[key])?.into_iter().filter_map(record));
        }
        Ok(records)
    }

    /// Updates the index after compaction has copied a message record to `lsn`. Every entry that
    /// refers to the original record is redirected to the copy. Messages that were removed in the
    /// meantime are not restored.
    pub(super) fn relocate(&mut self, lsn: Lsn, copy: &AppendMeta) {
        for stored in copy.ids() {
            let reference = if let Some(reference) = self.references.get_mut(&stored) {
                self.changed.entry(stored).or_insert(true);
                reference
            } else if let Some(reference) = self.uncommitted.get_mut(&stored)
                && let Some(transaction) = copy
                    .transaction
                    .as_ref()
                    .and_then(|id| self.transactions.get_mut(id))
            {
                (transaction.changed, transaction.is_relocated) = (true, true);
                reference
            } else {
                continue;
            };
            let original = std::mem::replace(&mut reference.lsn, lsn);
            self.adjust_live_count(original, -1);
            self.adjust_live_count(lsn, 1);
        }
    }
}

impl Transaction {
    /// Copies the locations of relocated sends from `uncommitted`, and returns whether there were
    /// any. A search for each relocated record would take quadratic time in a large transaction.
    pub(super) fn update_locations(&mut self, uncommitted: &BTreeMap<StoredId, Reference>) -> bool {
        if !std::mem::take(&mut self.is_relocated) {
            return false;
        }
        for operation in &mut self.operations {
            if let Operation::Send {
                stored, reference, ..
            } = operation
                && let Some(current) = uncommitted.get(stored)
            {
                reference.lsn = current.lsn;
            }
        }
        true
    }
}
