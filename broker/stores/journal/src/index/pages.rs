//! Moves index entries to disk in pages, to limit the size of the in-memory index and of the
//! checkpoint.
//!
//! A committed message is either *resident* or *paged*. A resident message has an index entry in
//! memory and in the checkpoint. A paged message instead has a row in an immutable [`IndexPage`]
//! journal record. For each page, only a summary ([`Page`]) stays in memory. Before the index
//! updates a paged message, it makes the message resident again.
//!
//! Messages become paged only when the page record is applied to the index. The index ignores the
//! row of any message that has changed since the page was built, so pages can safely be written
//! concurrently with other records. If a page write is lost, the messages in that page stay
//! resident.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use corriere_broker_store::{DeliveryState, Fact, PageSummary, StoreError, StoredId};
use corriere_core::Timestamp;
use corriere_core::collections::LookupMap;
use corriere_core::message::Priority;

use super::reader::read_page;
use super::{Index, Operation, Reference, size_estimate};
use crate::format::change::Change;
use crate::format::lsn::Lsn;
use crate::format::page::{IndexPage, MAX_SPAN, PageRow};
use crate::segments::Segments;

/// Minimum capacity of the index page cache. The capacity is two pages per queue, clamped between
/// this value and `MAX_CACHED_PAGES`.
const MIN_CACHED_PAGES: usize = 64;
const MAX_CACHED_PAGES: usize = 512;
/// Maximum total number of rows in `Pages::excerpts` (about 4 MiB). The limit is split evenly among
/// all index pages.
const EXCERPT_ROWS: usize = 65_536;
const MAX_PAGES_PER_WRITE: usize = 64;

/// Identifies an index page by the numeric id of its queue and the first sequence number that it
/// covers.
pub(crate) type PageKey = (u32, u64);

/// In-memory metadata for an index page that is stored in the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Page {
    pub(crate) lsn: Lsn,
    pub(crate) length: u32,
    pub(crate) span: u64,
    pub(crate) min_id: StoredId,
    pub(crate) max_id: StoredId,
    pub(crate) earliest_expiration: Option<Timestamp>,
    /// A bitmap of the page's valid rows, indexed by `PageRow::slot`. A row's bit is cleared when
    /// its index entry is loaded back into memory.
    pub(crate) slots: [u64; MAX_SPAN as usize / 64],
    /// Number of messages still paged out in this page, indexed by message priority.
    pub(crate) counts: [u32; 10],
    /// The segments that hold this page's messages, as sorted
    /// `(base LSN, total size of the message records)` pairs. A segment cannot be reclaimed while
    /// it is listed here.
    pub(crate) segments: Vec<(Lsn, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Pages {
    /// The journal segments from which index pages are read. If `None`, paging is disabled and all
    /// index entries stay in memory.
    source: Option<Arc<Segments>>,
    pub(super) summaries: BTreeMap<PageKey, Page>,
    /// The keys of the index pages that were added, modified or removed since the last checkpoint.
    pub(super) changed: BTreeSet<PageKey>,
    /// Cached index pages, most recently used first.
    cache: VecDeque<IndexPage>,
    /// The earliest-expiring rows of each page that was evicted from `cache`. Scheduled and
    /// expiring messages are removed in time order, not page order, so without these rows each
    /// removal would read a page from disk.
    excerpts: LookupMap<PageKey, IndexPage>,
    /// Number of messages whose index entries are paged out to disk.
    pub(super) messages: u64,
    /// Number of entries added to the in-memory index since `plan_pages` last finished a scan. Used
    /// to limit how often that scan runs.
    pub(super) new_residents: usize,
    /// Set if a journal record could not be applied to the index because reading an index page
    /// failed.
    failure: Option<StoreError>,
    /// The error that is temporarily blocking index updates. Set when a journal record needs an
    /// index page that cannot be read because the process has run out of file descriptors.
    stall: Option<StoreError>,
}

impl Page {
    pub(super) fn has(&self, row: &PageRow) -> bool {
        self.slots[usize::from(row.slot / 64)] & (1 << (row.slot % 64)) != 0
    }

    fn toggle(&mut self, row: &PageRow) {
        self.slots[usize::from(row.slot / 64)] ^= 1 << (row.slot % 64);
    }

    /// Returns the highest slot that is still in effect.
    pub(crate) fn last_slot(&self) -> u64 {
        let word = self.slots.iter().rposition(|word| *word != 0);
        word.map_or(0, |word| {
            64 * word as u64 + u64::from(self.slots[word].ilog2())
        })
    }

    pub(crate) fn count(&self) -> u64 {
        self.counts.iter().sum::<u32>().into()
    }

    /// Returns LSNs that identify the segments pinned by this page: the segments that hold its
    /// messages, and the segment that holds the page record itself.
    pub(crate) fn pins(&self) -> impl Iterator<Item = Lsn> {
        self.segments
            .iter()
            .map(|(base, _)| *base)
            .chain([self.lsn])
    }

    /// Returns the estimated size in a checkpoint, in bytes.
    pub(super) fn estimated_size(&self) -> u64 {
        size_estimate::PAGE_BYTES + size_estimate::PAGE_SEGMENT_BYTES * self.segments.len() as u64
    }
}

impl IndexPage {
    fn key(&self) -> PageKey {
        (self.queue, self.first)
    }

    fn row(&self, stored: StoredId) -> Option<PageRow> {
        if stored.0 < self.rows.first()?.stored.0 || stored.0 > self.rows.last()?.stored.0 {
            return None;
        }
        self.rows
            .binary_search_by_key(&stored, |row| row.stored)
            .ok()
            .map(|index| self.rows[index])
    }
}

impl PageRow {
    pub(super) fn reference(self, (queue, first): PageKey) -> Reference {
        let Self {
            lsn,
            length,
            size,
            priority,
            expiration,
            group,
            slot,
            ..
        } = self;
        let (sequence, state) = (first + u64::from(slot), DeliveryState::default());
        Reference {
            lsn,
            length,
            queue,
            sequence,
            group,
            size,
            priority,
            expiration,
            state,
            large: None,
        }
    }
}

impl Reference {
    fn is_pageable(&self) -> bool {
        self.large.is_none() && self.state == DeliveryState::default()
    }
}

impl Pages {
    fn read(&self, page: &Page) -> Result<IndexPage, StoreError> {
        read_page(
            self.source.as_ref().ok_or(StoreError::Closed)?,
            page.lsn,
            page.length,
        )
    }

    fn take_cached(&mut self, predicate: impl Fn(&IndexPage) -> bool) -> Option<IndexPage> {
        self.cache.remove(self.cache.iter().position(predicate)?)
    }

    /// Saves the earliest-expiring rows of `page` in `excerpts`, so that they can be looked up
    /// without a disk read. The [`EXCERPT_ROWS`] limit is split evenly among all pages.
    fn keep_excerpt(&mut self, page: &IndexPage) {
        let Some(summary) = self
            .summaries
            .get(&page.key())
            .filter(|it| it.earliest_expiration.is_some())
        else {
            return;
        };

        let mut rows: Vec<_> = page
            .rows
            .iter()
            .filter(|row| row.expiration.is_some() && summary.has(row))
            .collect();
        let share = EXCERPT_ROWS / self.summaries.len();
        if rows.len() > share {
            rows.select_nth_unstable_by_key(share, |row| (row.expiration, row.slot));
            rows.truncate(share);
            rows.sort_unstable_by_key(|row| row.stored);
        }

        self.excerpts.insert(
            page.key(),
            IndexPage {
                rows: rows.into_iter().copied().collect(),
                ..*page
            },
        );
    }

    fn find_in_excerpts(&self, stored: StoredId) -> Option<(PageKey, PageRow)> {
        self.excerpts
            .iter()
            .find_map(|(key, excerpt)| Some((*key, excerpt.row(stored)?)))
    }

    /// Returns the keys of the index pages of `queue` that cover any sequence number in
    /// `sequences`. The range must not be empty.
    pub(super) fn overlapping(&self, queue: u32, sequences: RangeInclusive<u64>) -> Vec<PageKey> {
        let (from, to) = sequences.into_inner();
        let near = self
            .summaries
            .range((queue, from.saturating_sub(MAX_SPAN))..=(queue, to));
        near.filter(|((_, first), page)| first + page.span > from)
            .map(|(key, _)| *key)
            .collect()
    }

    pub(super) fn recovered(&self, queue: u32, last_sequence: u64) -> Vec<PageSummary> {
        let pages = self.summaries.range((queue, 0)..=(queue, u64::MAX));
        let summaries = pages.flat_map(|(&(_, first), page)| {
            (0..).zip(page.counts).filter_map(move |(level, count)| {
                Some(PageSummary {
                    priority: Priority::new(level).ok().filter(|_| count > 0)?,
                    sequences: first..=last_sequence.min(first + page.span - 1),
                    count,
                    earliest_expiration: page.earliest_expiration,
                })
            })
        });
        summaries.collect()
    }
}

impl Index {
    pub(crate) fn enable_paging(&mut self, segments: Arc<Segments>) {
        self.pages.source = Some(segments);
        self.pages.new_residents = self.references.len();
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = (PageKey, &Page)> {
        self.pages.summaries.iter().map(|(key, page)| (*key, page))
    }

    /// Checks that no index update has failed.
    ///
    /// Returns an error if an unreadable index page prevented a journal record from being applied.
    /// The index is then out of date, so it must not be checkpointed. [`StoreError::Full`]
    /// indicates a temporary failure: the record will be retried.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.pages
            .failure
            .as_ref()
            .or(self.pages.stall.as_ref())
            .cloned()
            .map_or(Ok(()), Err)
    }

    /// Looks up a message's index entry, whether the entry is in memory or paged out to disk.
    pub(crate) fn locate(&mut self, stored: StoredId) -> Result<Option<Reference>, StoreError> {
        match self.find(stored) {
            None => match self.find_row(stored)? {
                Some((key, row)) => Ok(Some(row.reference(key))),
                // The message may be in a record that has not been applied yet.
                None => self.pages.stall.clone().map_or(Ok(None), Err),
            },
            found => Ok(found),
        }
    }

    fn find_row(&mut self, stored: StoredId) -> Result<Option<(PageKey, PageRow)>, StoreError> {
        let cached = self.pages.take_cached(|page| page.row(stored).is_some());
        if cached.is_none()
            && let Some((key, row)) = self.pages.find_in_excerpts(stored)
        {
            return Ok(self.pages.summaries[&key].has(&row).then_some((key, row)));
        }
        let page = match cached {
            None => self.search(stored)?,
            cached => cached,
        };
        let Some(page) = page else { return Ok(None) };
        let (key, row) = (page.key(), page.row(stored));
        self.cache_page(page);
        Ok(row
            .filter(|row| self.pages.summaries[&key].has(row))
            .map(|row| (key, row)))
    }

    /// Searches the uncached index pages for the page that contains message `stored`. The search
    /// continues past unreadable pages, and returns a read error only if the message is not found.
    fn search(&mut self, stored: StoredId) -> Result<Option<IndexPage>, StoreError> {
        let candidates = self.pages().filter(|(key, page)| {
            (page.min_id..=page.max_id).contains(&stored)
                && self.pages.cache.iter().all(|it| it.key() != *key)
        });
        let mut result = Ok(None);
        for key in candidates.map(|(key, _)| key).collect::<Vec<_>>() {
            match self.pages.read(&self.pages.summaries[&key]) {
                Ok(page) if page.row(stored).is_some() => return Ok(Some(page)),
                Ok(page) => self.cache_page(page),
                Err(error @ StoreError::Full { .. }) => return Err(error),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn cache_page(&mut self, page: IndexPage) {
        self.pages.cache.push_front(page);
        let capacity = (2 * self.queues.len()).clamp(MIN_CACHED_PAGES, MAX_CACHED_PAGES);
        while self.pages.cache.len() > capacity
            && let Some(evicted) = self.pages.cache.pop_back()
        {
            self.pages.keep_excerpt(&evicted);
        }
    }

    /// Reads the given index pages and returns the id and index entry of each message that is still
    /// paged out.
    pub(super) fn paged(
        &mut self,
        keys: &[PageKey],
    ) -> Result<Vec<(StoredId, Reference)>, StoreError> {
        let mut found = Vec::new();
        for key in keys {
            let cached = self.pages.take_cached(|page| page.key() == *key);
            let summary = &self.pages.summaries[key];
            let page = cached.map_or_else(|| self.pages.read(summary), Ok)?;
            found.extend(
                page.rows
                    .iter()
                    .filter(|row| summary.has(row))
                    .map(|row| (row.stored, row.reference(*key))),
            );
            self.cache_page(page);
        }
        Ok(found)
    }

    /// Loads the index entries affected by `change` into memory, so that the change can be applied.
    ///
    /// Returns `false` if the process has run out of file descriptors and `can_retry` is set. The
    /// caller must then retry this change before applying any other.
    pub(super) fn page_in_for(&mut self, change: &Change, can_retry: bool) -> bool {
        self.pages.stall = None;
        let result = match change {
            _ if self.pages.messages == 0 => Ok(()),
            Change::Remove {
                stored,
                transaction: None,
                ..
            } => self.try_page_in(*stored),
            Change::DeliveryState { stored, .. } if !self.references.contains_key(stored) => {
                // Inserting the entry accounts for the other half.
                self.size.unwritten += size_estimate::PAGE_IN_BYTES / 2;
                self.try_page_in(*stored)
            }
            Change::PutFact(Fact { key, .. }) | Change::DeleteFact(key) => self
                .facts
                .message_of(key)
                .map_or(Ok(()), |stored| self.try_page_in(stored)),
            Change::Relocate(copy) => copy.ids().try_for_each(|stored| self.try_page_in(stored)),
            Change::Commit(id) => {
                let operations = self
                    .transactions
                    .get(id)
                    .into_iter()
                    .flat_map(|it| &it.operations);
                let removed = operations.filter_map(|operation| match operation {
                    Operation::Remove { stored, .. } => Some(*stored),
                    Operation::Send { .. } => None,
                });
                removed
                    .collect::<Vec<_>>()
                    .into_iter()
                    .try_for_each(|stored| self.try_page_in(stored))
            }
            _ => Ok(()),
        };
        match result {
            Err(error @ StoreError::Full { .. }) if can_retry => self.pages.stall = Some(error),
            Err(error) => self.pages.failure = Some(error),
            Ok(()) => {}
        }
        self.pages.stall.is_none()
    }

    /// Loads a message's index entry back into memory if the entry is paged out. A read error is
    /// saved and reported later by [`Index::check`].
    pub(super) fn page_in(&mut self, stored: StoredId) {
        if let Err(error) = self.try_page_in(stored) {
            self.pages.failure = Some(error);
        }
    }

    /// Loads the paged-out index entries for `ids` into memory, reading each page at most once.
    ///
    /// Corrupt pages are skipped here, because the broker quarantines them when it later tries to
    /// load them. Any other read error is saved and reported by [`Index::check`].
    pub(super) fn page_in_all(&mut self, ids: &BTreeSet<StoredId>) {
        let has_candidate = |page: &Page| {
            ids.range(page.min_id..)
                .next()
                .is_some_and(|id| *id <= page.max_id)
        };
        let keys: Vec<_> = self
            .pages()
            .filter(|(_, page)| has_candidate(page))
            .map(|(key, _)| key)
            .collect();
        for key in keys {
            match self.paged(&[key]) {
                Ok(rows) => {
                    rows.iter()
                        .filter(|(id, _)| ids.contains(id))
                        .for_each(|(id, _)| self.page_in(*id));
                }
                Err(StoreError::Corrupt { .. }) => {}
                Err(error) => self.pages.failure = Some(error),
            }
        }
    }

    fn try_page_in(&mut self, stored: StoredId) -> Result<(), StoreError> {
        if self.pages.messages == 0 || self.references.contains_key(&stored) {
            return Ok(());
        }
        let Some((key, row)) = self.find_row(stored)? else {
            return Ok(());
        };
        let Some(page) = self.pages.summaries.get_mut(&key) else {
            return Ok(());
        };

        page.toggle(&row);
        page.counts[usize::from(row.priority.level())] -= 1;
        let segment = page.segments.partition_point(|(base, _)| *base <= row.lsn) - 1;
        page.segments[segment].1 -= u64::from(row.length);
        let is_empty = page.count() == 0;
        if page.segments[segment].1 == 0 {
            // The reference takes over the page's pin on this segment.
            page.segments.remove(segment);
            self.size.others -= size_estimate::PAGE_SEGMENT_BYTES;
        } else {
            self.adjust_live_count(row.lsn, 1);
        }

        self.pages.messages -= 1;
        self.pages.changed.insert(key);
        self.insert_reference(stored, row.reference(key));
        if is_empty {
            self.remove_page(key);
        }
        Ok(())
    }

    /// Moves all entries of the given index pages back into memory, then removes the pages from the
    /// index.
    pub(crate) fn dissolve(&mut self, keys: &[PageKey]) -> Result<(), StoreError> {
        for (stored, reference) in self.paged(keys)? {
            self.retain_record(&reference);
            self.insert_reference(stored, reference);
        }
        keys.iter().for_each(|key| self.remove_page(*key));
        Ok(())
    }

    pub(super) fn insert_page(&mut self, key: PageKey, page: Page) {
        page.pins().for_each(|lsn| self.adjust_live_count(lsn, 1));
        self.size.others += page.estimated_size();
        self.pages.messages += page.count();
        self.pages.summaries.insert(key, page);
    }

    pub(super) fn remove_page(&mut self, key: PageKey) {
        let Some(page) = self.pages.summaries.remove(&key) else {
            return;
        };
        page.pins().for_each(|lsn| self.adjust_live_count(lsn, -1));
        self.size.others -= page.estimated_size();
        self.pages.messages -= page.count();
        self.pages.take_cached(|cached| cached.key() == key);
        self.pages.excerpts.remove(&key);
        self.pages.changed.insert(key);
    }

    /// Applies an index page record. The entries listed in the page are evicted from memory. The
    /// new page replaces any existing pages whose sequence ranges overlap its own.
    pub(super) fn apply_page(&mut self, lsn: Lsn, length: u32, record: &IndexPage) {
        let &IndexPage {
            queue, first, span, ..
        } = record;
        // If an old page is unreadable, it stays in effect and the new one is ignored.
        if self.pages.source.is_none()
            || self
                .dissolve(&self.pages.overlapping(queue, first..=first + span - 1))
                .is_err()
        {
            return;
        }

        let mut page = Page {
            lsn,
            length,
            span,
            min_id: StoredId(u64::MAX),
            ..Page::default()
        };
        let mut segments = BTreeMap::new();
        for row in &*record.rows {
            let reference = row.reference(record.key());
            if self.visible(row.stored) == Some(&reference)
                && let Some(base) = self.segment_of(row.lsn)
                && let Some(queue) = self.queues.get_mut(&queue)
            {
                queue.messages.remove(&reference.sequence);
                self.remove_reference(row.stored);
                page.toggle(row);
                page.counts[usize::from(row.priority.level())] += 1;
                (page.min_id, page.max_id) =
                    (page.min_id.min(row.stored), page.max_id.max(row.stored));
                page.earliest_expiration = page
                    .earliest_expiration
                    .into_iter()
                    .chain(row.expiration)
                    .min();
                *segments.entry(base).or_default() += u64::from(row.length);
            }
        }

        if page.count() > 0 {
            self.insert_page(
                record.key(),
                Page {
                    segments: segments.into_iter().collect(),
                    ..page
                },
            );
            self.pages.changed.insert(record.key());
        }
    }

    /// Builds the index page for the part of a queue that includes `sequence`. Each page covers
    /// `span` consecutive sequence numbers.
    pub(crate) fn build_page(
        &mut self,
        (queue, sequence): PageKey,
        span: u64,
    ) -> Result<IndexPage, StoreError> {
        let first = page_start(sequence, span);
        let sequences = first..=first + span - 1;
        let mut found = self.paged(&self.pages.overlapping(queue, sequences.clone()))?;
        found.retain(|(_, it)| sequences.contains(&it.sequence));
        found.extend(
            self.resident(queue, sequences)
                .filter(|(_, it)| it.is_pageable()),
        );
        found.sort_unstable_by_key(|(stored, _)| *stored);
        let row = |(
            stored,
            Reference {
                lsn,
                length,
                sequence,
                group,
                size,
                priority,
                expiration,
                ..
            },
        )| PageRow {
            stored,
            slot: (sequence - first) as u16,
            lsn,
            length,
            size,
            priority,
            expiration,
            group,
        };
        Ok(IndexPage {
            queue,
            first,
            span,
            rows: found.into_iter().map(row).collect(),
        })
    }

    /// Chooses which index pages to write in order to reduce the number of in-memory entries to
    /// `limit`. Each page covers `span` sequence numbers. Entries at the tail of the longest queue
    /// are paged out first.
    pub(crate) fn plan_pages(&mut self, limit: usize, span: u64) -> Vec<PageKey> {
        let (mut excess, mut planned) = (self.references.len().saturating_sub(limit), Vec::new());
        // The search may visit every resident message in vain, so amortize it.
        if excess == 0 || self.pages.new_residents <= self.references.len() / 16 {
            return planned;
        }

        let mut queues: Vec<_> = self.queues.iter().collect();
        queues.sort_by_key(|(_, queue)| Reverse(queue.messages.len()));
        for (&number, queue) in queues {
            // Skip the range that is still being filled.
            let mut first = page_start(queue.state.last_sequence + 1, span);
            while excess > 0
                && let Some((&sequence, _)) = queue.messages.range(..first).next_back()
            {
                first = page_start(sequence, span);
                let count = self
                    .resident(number, first..first + span)
                    .filter(|(_, it)| it.is_pageable())
                    .count();
                // A summary is as large as a few references.
                if count as u64 > span / 128 {
                    planned.push((number, first));
                    excess = excess.saturating_sub(count);
                }
                if planned.len() == MAX_PAGES_PER_WRITE {
                    return planned;
                }
            }
        }
        self.pages.new_residents = 0;
        planned
    }
}

fn page_start(sequence: u64, span: u64) -> u64 {
    sequence - (sequence - 1) % span
}
