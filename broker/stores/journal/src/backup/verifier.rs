//! Verifies the live records of a backup while its segments are copied, so that a backup that
//! completes can be restored.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::{StoreError, StoredId};

use crate::format::lsn::Lsn;
use crate::format::record::record_at;
use crate::index::reader::read_message;
use crate::index::{Operation, Page, PageKey, Reference, Snapshot};
use crate::segments::Segments;

/// The records that the backup's checkpoint refers to, and that have not been verified yet.
#[derive(Debug)]
pub(super) struct Verifier {
    segments: Arc<Segments>,
    /// One recipient of each record.
    messages: BTreeMap<Lsn, (StoredId, Reference)>,
    /// The index pages that have not been read. The last one needs the earliest segment.
    pages: Vec<(PageKey, Page)>,
}

impl Verifier {
    pub(super) fn new(segments: Arc<Segments>, snapshot: Snapshot) -> Self {
        let Snapshot {
            mut references,
            mut pages,
            transactions,
            ..
        } = snapshot;
        for operation in transactions
            .into_iter()
            .flat_map(|transaction| transaction.operations)
        {
            if let Operation::Send {
                stored, reference, ..
            } = operation
            {
                references.push((stored, reference));
            }
        }

        pages.sort_by_key(|(_, page)| Reverse(page.pins().min()));
        Self {
            segments,
            messages: references.into_iter().map(|it| (it.1.lsn, it)).collect(),
            pages,
        }
    }

    /// Verifies the records that begin before the end of `chunk`, which is the journal from `start`
    /// on.
    pub(super) fn verify(&mut self, start: Lsn, chunk: &[u8]) -> Result<(), StoreError> {
        let end = Lsn(start.0 + chunk.len() as u64);
        while let Some((key, page)) = self
            .pages
            .pop_if(|(_, page)| page.pins().any(|lsn| lsn < end))
        {
            let entries = page.read_entries(key, &self.segments)?;
            self.messages
                .extend(entries.into_iter().map(|it| (it.1.lsn, it)));
        }

        while let Some(entry) = self.messages.first_entry()
            && *entry.key() < end
        {
            let (stored, reference) = entry.remove();
            let offset = reference.lsn.0.checked_sub(start.0);
            let record =
                offset.and_then(|offset| chunk[offset as usize..].get(..reference.length as usize));
            let copied = record.map(|record| record_at(record, reference.lsn));
            if matches!(copied, Some(Ok(_))) && reference.large.is_none() {
                continue;
            }
            // This covers a record that extends beyond the chunk and a large file, and it locates
            // the damage.
            read_message(&self.segments, stored, &reference)?;
            if let Some(Err(reason)) = copied {
                let location = format!("message {} at {}", stored.0, reference.lsn);
                return Err(StoreError::Corrupt {
                    location,
                    reason: reason.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Verifies the records that no chunk contained, because their segment is missing.
    pub(super) fn finish(&mut self) -> Result<(), StoreError> {
        self.verify(Lsn(u64::MAX), &[])
    }
}
