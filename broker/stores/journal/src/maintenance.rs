//! Background journal maintenance: writes index pages, and compacts sparse segments by copying
//! their live records.
//!
//! Maintenance records go through the normal write queue, and update the index only after they have
//! been written. A compacted segment is not reclaimed until the next checkpoint is durable. Because
//! the original records remain on disk until then, a crash or a rejected write cannot lose
//! messages.
//!
//! On a full disk, a copy has room only in the segments that are reserved for acks. A copied
//! message keeps such a segment from being reused, so the copy must free another segment in its
//! place. It therefore takes a whole segment in one write, which happens completely or not at all.

use std::mem::replace;
use std::sync::{Arc, mpsc};

use corriere_broker_store::{Completion, StoreError};
use corriere_core::collections::LookupMap;
use parking_lot::Mutex;

use super::format::lsn::Lsn;
use super::format::page::{MAX_ROW_BYTES, MAX_SPAN};
use super::format::record::{put_page, put_relocated};
use super::index::PageKey;
use super::index::reader::read_record;
use super::index::shared::SharedIndex;
use super::segments::{Segment, Segments};
use super::status::Status;
use super::write::committer::CommitContext;
use super::write::queue::{Waiter, WriteQueue};
use super::write::submission::Submission;

/// A segment is sparse, and therefore worth compacting, if at most `1 / SPARSE_RATIO` of its bytes
/// are live.
const SPARSE_RATIO: u64 = 4;
/// Number of bytes of live records that compaction copies in each write.
const CHUNK_BYTES: u64 = 256 << 10;
/// The maximum number of segments whose live data is measured exactly in one compaction run. The
/// number is limited because each measurement has to read index pages.
const MAX_MEASUREMENTS: usize = 4;

/// The measured size of a segment's live records, in bytes. Also keeps the index's upper-bound
/// estimate from that time, to detect how much the segment has changed since.
#[derive(Debug)]
struct Measurement {
    exact: u64,
    upper_bound: u64,
}

pub(super) type PendingWrite = mpsc::Receiver<Result<(), StoreError>>;

#[derive(Debug)]
pub(super) struct Maintenance {
    segments: Arc<Segments>,
    index: Arc<SharedIndex>,
    write_queue: Arc<WriteQueue>,
    status: Arc<Status>,
    resident_messages: usize,
    /// The most recently submitted write of index pages, which may still be in progress.
    page_write: Mutex<Option<PendingWrite>>,
    /// The most recently submitted copy into the reserve, which may still be in progress.
    reserve_write: Mutex<Option<PendingWrite>>,
    /// The size of each segment's live records at the previous compaction run, keyed by the
    /// segment's base LSN.
    previous_round: Mutex<LookupMap<Lsn, u64>>,
    measurements: Mutex<LookupMap<Lsn, Measurement>>,
}

impl Maintenance {
    pub(super) fn new(context: &CommitContext) -> Self {
        Self {
            segments: Arc::clone(&context.segments),
            index: Arc::clone(&context.index),
            write_queue: Arc::clone(&context.write_queue),
            status: Arc::clone(&context.status),
            resident_messages: context.options.resident_messages,
            page_write: Mutex::default(),
            reserve_write: Mutex::default(),
            previous_round: Mutex::default(),
            measurements: Mutex::default(),
        }
    }

    /// Submits index pages to the write queue if the index holds too many entries in memory. Does
    /// not wait for the pages to be written.
    pub(super) fn page_out(&self) {
        let mut pending = self.page_write.lock();
        if pending.as_ref().is_some_and(is_in_progress) || self.status.full().is_some() {
            return;
        }
        let keys = self
            .index
            .lock_current()
            .index
            .plan_pages(self.resident_messages, self.page_span());
        let mut pages = Submission::empty();
        for key in keys {
            if let Err(error) = self.add_page(&mut pages, key) {
                tracing::warn!(%error, "cannot move message index entries from memory to disk");
            }
        }
        *pending = (pages.records() > 0).then(|| self.submit(pages));
    }

    /// Compacts sparse segments by copying their live records to the end of the journal. Each call
    /// copies at most one segment's worth of data. Returns `true` if the compaction allows the next
    /// checkpoint to reclaim a segment.
    ///
    /// `pace` is called for each queued write and must block until that write completes. If `pace`
    /// returns `false`, compaction stops.
    ///
    /// If a full store has no other room, one segment is copied into the reserve. That needs
    /// `may_borrow`, which promises that the next checkpoint gives the reserve a segment in return.
    pub(super) fn compact(&self, may_borrow: bool, pace: impl Fn(&PendingWrite) -> bool) -> bool {
        let may_use_reserve = || may_borrow && self.status.full().is_some();
        // The usual copies may not use the reserve, so they would be rejected.
        let may_copy_in_chunks = self.segments.spares() >= Segments::RESERVED_SPARES;
        if !may_copy_in_chunks && !may_use_reserve() {
            return false;
        }

        let sparse = self.sparse_segments();
        if may_copy_in_chunks && self.copy_in_chunks(&sparse, &pace) {
            return true;
        }
        may_use_reserve() && self.copy_into_reserve(&sparse, &pace)
    }

    /// Returns the segments that are worth compacting, each with an upper bound on its live bytes.
    /// The sparsest comes first.
    fn sparse_segments(&self) -> Vec<(Segment, u64)> {
        let live = self.live_bytes();
        let previous = replace(&mut *self.previous_round.lock(), live.clone());

        // Sends already wait while the reserve is in use, because each user gets only a share of
        // it.
        let is_urgent = self.status.full().is_some()
            || self.segments.check_limit(1, 0).is_err()
            || self.segments.reserve_in_use().is_some();
        let mut sparse = self.segments.live();

        // Skip the active segment.
        sparse.pop();
        // Unless space is short, give consumers one round to empty a segment.
        sparse.retain(|segment| {
            let is_sparse = |live: &LookupMap<_, u64>| {
                live.get(&segment.base)
                    .is_some_and(|it| *it <= segment.length / SPARSE_RATIO)
            };
            is_sparse(&live) && (is_urgent || is_sparse(&previous))
        });
        sparse.sort_by_key(|segment| live[&segment.base]);
        let with_live_bytes = |segment: Segment| {
            let bytes = live[&segment.base];
            (segment, bytes)
        };
        sparse.into_iter().map(with_live_bytes).collect()
    }

    /// Copies up to one segment's worth of data. Returns whether that has emptied a segment.
    fn copy_in_chunks(
        &self,
        sparse: &[(Segment, u64)],
        pace: impl Fn(&PendingWrite) -> bool,
    ) -> bool {
        let mut copied = 0;
        for (segment, live_bytes) in sparse {
            if copied > 0 && copied + live_bytes > self.segments.max_file_length() {
                break;
            }
            match self.evacuate(segment, &pace) {
                Ok(true) => copied += live_bytes,
                Ok(false) => break,
                Err(error) => warn_not_compacted(segment, &error),
            }
        }
        copied > 0
    }

    /// Empties one segment with one write, which may use the reserve. Returns whether it has.
    fn copy_into_reserve(
        &self,
        sparse: &[(Segment, u64)],
        pace: impl Fn(&PendingWrite) -> bool,
    ) -> bool {
        // The reserve must get back the segment of an earlier copy first.
        let mut pending = self.reserve_write.lock();
        if pending.as_ref().is_some_and(is_in_progress) {
            return false;
        }
        let dead = self.index.lock_current().index.dead_segments();
        let active = self.segments.live().pop().map(|segment| segment.base);
        if dead.into_iter().any(|base| Some(base) != active) {
            return false;
        }

        let segment_bytes = self.segments.max_file_length();
        for (segment, _) in sparse {
            // A file of another size would be deleted instead of becoming a spare.
            if segment.length != segment_bytes {
                continue;
            }
            match self.copy_of(segment) {
                // New index pages can be larger than the old ones. The copy must never take two
                // segments.
                Ok(copy) if copy.len() as u64 > segment_bytes / 2 => {}
                Ok(copy) => return pace(pending.insert(self.submit(copy))),
                Err(error) => warn_not_compacted(segment, &error),
            }
        }
        false
    }

    /// Returns a submission that leaves no live record in `segment`.
    fn copy_of(&self, segment: &Segment) -> Result<Submission, StoreError> {
        let mut copy = Submission::reserve_copy();
        // The pages come first, because their rows have the old locations of the messages.
        for key in self.pages_in(segment) {
            self.add_page(&mut copy, key)?;
        }
        let records = self.index.lock_current().index.live_records(segment)?;
        for (lsn, length) in records {
            self.add_record(&mut copy, lsn, length)?;
        }
        Ok(copy)
    }

    /// Returns an upper bound on the bytes of live records in each segment, for choosing segments
    /// to compact. If an estimate is too coarse to tell whether a segment is sparse, reads index
    /// pages to get the exact size.
    fn live_bytes(&self) -> LookupMap<Lsn, u64> {
        let mut segments = self.segments.live();
        // The active segment can still grow, which would invalidate its measurement.
        segments.pop();
        let estimates = self.index.lock_purged().index.live_bytes();
        let mut live: LookupMap<_, _> = estimates
            .iter()
            .map(|(base, it)| (*base, it.upper_bound()))
            .collect();
        let (mut measurements, mut budget) = (self.measurements.lock(), MAX_MEASUREMENTS);
        measurements.retain(|base, _| estimates.contains_key(base));
        for segment in segments {
            let Some(estimate) = estimates.get(&segment.base) else {
                continue;
            };
            let (threshold, upper_bound) = (segment.length / SPARSE_RATIO, estimate.upper_bound());
            // A dense segment is measured again only after it has changed enough to have become
            // sparse.
            let is_due = measurements.get(&segment.base).is_none_or(|it| {
                it.exact > threshold && it.exact - threshold <= it.upper_bound.abs_diff(upper_bound)
            });
            if is_due && budget > 0 && (estimate.lower_bound()..upper_bound).contains(&threshold) {
                // A segment with an unreadable page cannot be compacted anyway.
                let Ok(records) = self.index.lock_current().index.live_records(&segment) else {
                    continue;
                };
                let exact =
                    estimate.pages + records.iter().map(|(_, it)| u64::from(*it)).sum::<u64>();
                measurements.insert(segment.base, Measurement { exact, upper_bound });
                budget -= 1;
            }
            live.extend(
                measurements
                    .get(&segment.base)
                    .map(|it| (segment.base, it.exact.min(upper_bound))),
            );
        }
        live
    }

    /// Copies a segment's live messages and index pages to the end of the journal. Returns `false`
    /// if the `pace` callback stopped the copy early.
    fn evacuate(
        &self,
        segment: &Segment,
        pace: impl Fn(&PendingWrite) -> bool,
    ) -> Result<bool, StoreError> {
        let chunk_bytes = CHUNK_BYTES.min(self.segments.large_threshold()) as usize;
        let flush = |chunk: &mut Submission, min_bytes| {
            chunk.len() < min_bytes || pace(&self.submit(replace(chunk, Submission::empty())))
        };
        let mut chunk = Submission::empty();
        let records = self.index.lock_current().index.live_records(segment)?;
        for (lsn, length) in records {
            self.add_record(&mut chunk, lsn, length)?;
            if !flush(&mut chunk, chunk_bytes) {
                return Ok(false);
            }
        }

        // Pages must be built after the copies are written, so that their rows have the new
        // locations.
        if !flush(&mut chunk, 1) {
            return Ok(false);
        }

        for key in self.pages_in(segment) {
            self.add_page(&mut chunk, key)?;
            if !flush(&mut chunk, chunk_bytes) {
                return Ok(false);
            }
        }
        Ok(flush(&mut chunk, 1))
    }

    fn pages_in(&self, segment: &Segment) -> Vec<PageKey> {
        let state = self.index.lock_current();
        let pages = state.index.pages();
        pages
            .filter(|(_, page)| segment.contains(page.lsn))
            .map(|(key, _)| key)
            .collect()
    }

    fn add_record(
        &self,
        submission: &mut Submission,
        lsn: Lsn,
        length: u32,
    ) -> Result<(), StoreError> {
        if u64::from(length) > self.segments.large_threshold() {
            return Err(StoreError::Io(
                "a record is too large for the current `max_file_length`".to_owned(),
            ));
        }
        let (record, ..) = read_record(&self.segments, lsn, length, "a message")?;
        submission.push(|out| put_relocated(out, &record))
    }

    fn page_span(&self) -> u64 {
        (self.resident_messages as u64)
            .min(self.segments.large_threshold() / MAX_ROW_BYTES)
            .clamp(2, MAX_SPAN)
    }

    fn add_page(&self, submission: &mut Submission, key: PageKey) -> Result<(), StoreError> {
        let page = self
            .index
            .lock_current()
            .index
            .build_page(key, self.page_span())?;
        submission.push(|out| put_page(out, &page))
    }

    fn submit(&self, submission: Submission) -> PendingWrite {
        let (sender, result) = mpsc::channel();
        let completion = Completion::new(move |outcome| drop(sender.send(outcome)));
        let waiter = Waiter {
            durability: submission.durability(),
            completion,
            rejection: None,
        };
        // A closed queue drops the waiter, which disconnects the channel.
        drop(self.write_queue.push(waiter, Some(submission)));
        result
    }
}

fn is_in_progress(write: &PendingWrite) -> bool {
    write.try_recv() == Err(mpsc::TryRecvError::Empty)
}

fn warn_not_compacted(segment: &Segment, error: &StoreError) {
    tracing::warn!(file = %segment.path.display(), %error, "cannot compact segment");
}
