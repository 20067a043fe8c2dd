//! The buffer that holds the latest records of one listener.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Clock, Message, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::record::{Details, Gap, Record, gap_hash};
use super::table::{Candidates, HistoryTable, Scan};

const MAX_BYTES: usize = 16 << 20;
/// The time between two rows for the gap of a ring that keeps overflowing.
const GAP_INTERVAL: Duration = Duration::from_secs(10);

/// The latest records of one listener, oldest first. A full ring drops its oldest records.
pub struct Ring {
    pub(crate) listener_id: &'static str,
    /// The [`Record::listener`] of the records.
    pub(crate) qualified_name: Arc<str>,
    /// The name of this process among the instances of the service.
    pub(crate) instance: String,
    pub(crate) retention: Duration,
    pub(crate) clock: Clock,
    pub(crate) opened_at: Timestamp,
    /// The table to which the records move, and the signal that wakes its writer.
    sink: Option<(Arc<dyn HistoryTable>, Arc<Notify>)>,
    state: Mutex<State>,
    #[cfg(feature = "metrics")]
    dropped_records: metrics::Counter,
}

#[derive(Default)]
struct State {
    entries: VecDeque<Entry>,
    bytes: usize,
    last_id: u64,
    /// The losses that the table does not know yet.
    gap: Option<Gap>,
    gap_taken_at: Option<Instant>,
    /// The number of records that have ever been dropped before they expired.
    dropped: u64,
}

/// A record with a copy of its hash, so that following a link holds the lock only briefly.
struct Entry {
    id: u64,
    key_hash: i64,
    record: Arc<Record>,
}

impl Ring {
    /// Creates the ring for the listener `id` of `service`.
    pub(crate) fn new(
        service: &str,
        id: &'static str,
        instance: String,
        retention: Duration,
        clock: Clock,
    ) -> Self {
        Self {
            listener_id: id,
            qualified_name: format!("{service} {id}").into(),
            instance,
            retention,
            opened_at: clock.now(),
            clock,
            sink: None,
            state: Mutex::default(),
            #[cfg(feature = "metrics")]
            dropped_records: metrics::counter!(
                description: "Records that the history has dropped before they expired.",
                "corriere_history_dropped_records_total",
                "listener" => id
            ),
        }
    }

    /// Makes the ring a queue for `table`, whose writer waits for `has_records`.
    pub(super) fn attach_table(&mut self, table: Arc<dyn HistoryTable>, has_records: Arc<Notify>) {
        self.sink = Some((table, has_records));
    }

    /// Returns the table that has the records. If there is none, the ring has them.
    pub(crate) fn table(&self) -> Option<&Arc<dyn HistoryTable>> {
        self.sink.as_ref().map(|(table, _)| table)
    }

    /// Records an attempt at `message` that has just ended.
    pub(crate) fn record(&self, message: &Message, details: Details) {
        let now = self.clock.now();
        let record =
            Record::of_attempt(&self.qualified_name, now, self.retention, message, details);
        let record = Arc::new(record);

        let mut state = self.state.lock();
        let was_empty = state.entries.is_empty();
        state.push(record);
        while let Some(oldest) = state.entries.front() {
            let has_expired = oldest.record.expires_at <= now;
            if !has_expired && state.bytes <= MAX_BYTES {
                break;
            }
            if let Some(oldest) = state.pop()
                && !has_expired
            {
                self.add_loss(&mut state, &oldest);
            }
        }
        drop(state);

        if was_empty && let Some((_, has_records)) = &self.sink {
            has_records.notify_one();
        }
    }

    /// Reads the ring like [`HistoryTable::scan`]. The caller looks for the required text.
    pub(crate) fn scan(&self, scan: &Scan) -> Candidates {
        let state = self.state.lock();
        let end = state.entries.partition_point(|it| it.id < scan.before);
        let start = end.saturating_sub(scan.limit.min(scan.max_examined));
        let entries = state.entries.range(start..end).rev();
        let mut candidates = Candidates {
            records: entries.map(Entry::numbered).collect(),
            ..Candidates::default()
        };
        if start > 0 {
            candidates.next = candidates.records.last().map(|(id, _)| *id);
        }
        candidates
    }

    /// Reads the ring like [`HistoryTable::find`].
    pub(crate) fn find(&self, key_hash: i64, limit: usize) -> Vec<(u64, Arc<Record>)> {
        let state = self.state.lock();
        let found = state
            .entries
            .iter()
            .rev()
            .filter(|it| it.key_hash == key_hash);
        found.take(limit).map(Entry::numbered).collect()
    }

    /// Returns the [`Record::key_hash`] of the listener's gaps.
    pub(crate) fn gap_hash(&self) -> i64 {
        gap_hash(&self.qualified_name)
    }

    /// Returns the losses that are not in a table.
    pub(crate) fn gap(&self) -> Option<Gap> {
        self.state.lock().gap
    }

    /// Returns the number of records that wait for the table.
    pub(crate) fn unwritten(&self) -> u64 {
        match self.sink {
            Some(_) => self.state.lock().entries.len() as u64,
            None => 0,
        }
    }

    /// Returns the number of records that have ever been dropped before they expired.
    pub(super) fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    pub(super) fn needs_writing(&self) -> bool {
        let state = self.state.lock();
        !state.entries.is_empty() || state.gap.is_some()
    }

    pub(super) fn take_oldest(&self) -> Option<Arc<Record>> {
        self.state.lock().pop()
    }

    /// Takes the gap, unless it may still grow and another has just been taken.
    pub(super) fn take_gap(&self) -> Option<Gap> {
        let mut state = self.state.lock();
        let is_too_soon = state
            .gap_taken_at
            .is_some_and(|it| it.elapsed() < GAP_INTERVAL);
        if is_too_soon && !state.entries.is_empty() {
            return None;
        }
        let gap = state.gap.take()?;
        state.gap_taken_at = Some(Instant::now());
        Some(gap)
    }

    /// Puts back a gap that could not be written.
    pub(super) fn restore_gap(&self, gap: Gap) {
        self.state.lock().add_gap(gap);
    }

    /// Reports a record that has been taken, but could not be written.
    pub(super) fn report_loss(&self, record: &Record) {
        self.add_loss(&mut self.state.lock(), record);
    }

    fn add_loss(&self, state: &mut State, record: &Record) {
        #[cfg(feature = "metrics")]
        self.dropped_records.increment(1);
        state.dropped += 1;
        state.add_gap(Gap {
            listener: self.listener_id,
            from: record.ended_at,
            until: record.ended_at,
            records: 1,
        });
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The records are left out, because they contain payloads.
        f.debug_struct("Ring")
            .field("listener", &self.qualified_name)
            .finish_non_exhaustive()
    }
}

impl State {
    fn push(&mut self, record: Arc<Record>) {
        self.last_id += 1;
        self.bytes += record.size();
        self.entries.push_back(Entry {
            id: self.last_id,
            key_hash: record.key_hash,
            record,
        });
    }

    fn pop(&mut self) -> Option<Arc<Record>> {
        let record = self.entries.pop_front()?.record;
        self.bytes -= record.size();
        Some(record)
    }

    fn add_gap(&mut self, gap: Gap) {
        match &mut self.gap {
            Some(earlier) => earlier.merge(gap),
            None => self.gap = Some(gap),
        }
    }
}

impl Entry {
    fn numbered(&self) -> (u64, Arc<Record>) {
        (self.id, Arc::clone(&self.record))
    }
}
