//! Moves the records of an application's rings to the table, and prunes the table.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use corriere_core::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::record::{Gap, Record};
use super::ring::Ring;
use super::table::HistoryTable;

/// The time between two inserts. Together with the size of a batch, it limits the load on the
/// database. PostgreSQL's vacuum keeps up with 2,000 rows a second, but not with 12,000.
const INSERT_INTERVAL: Duration = Duration::from_millis(250);
const MAX_BATCH_RECORDS: usize = 500;
const MAX_BATCH_BYTES: usize = 1 << 20;
const DELAY_AFTER_ERROR: Duration = Duration::from_secs(3);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_PRUNING_INTERVAL: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Writer {
    table: Arc<dyn HistoryTable>,
    clock: Clock,
    rings: Mutex<Vec<Arc<Ring>>>,
    has_records: Arc<Notify>,
    stopping: CancellationToken,
    /// The time after which a stopping writer drops the remaining records.
    deadline: OnceLock<Instant>,
}

impl Writer {
    pub(super) fn new(table: Arc<dyn HistoryTable>, clock: Clock) -> Self {
        Self {
            table,
            clock,
            rings: Mutex::default(),
            has_records: Arc::default(),
            stopping: CancellationToken::new(),
            deadline: OnceLock::new(),
        }
    }

    /// Begins to empty `ring`. A listener that is registered again gets its former ring instead.
    pub(super) fn add(&self, mut ring: Ring) -> Arc<Ring> {
        let mut rings = self.rings.lock();
        let is_same = |it: &&Arc<Ring>| {
            it.qualified_name == ring.qualified_name && it.retention == ring.retention
        };
        if let Some(former) = rings.iter().find(is_same) {
            return Arc::clone(former);
        }
        ring.attach_table(Arc::clone(&self.table), Arc::clone(&self.has_records));
        let ring = Arc::new(ring);
        rings.push(Arc::clone(&ring));
        ring
    }

    /// Makes [`Self::run`] write the remaining records without pauses for up to `limit`, and end.
    pub(super) fn stop_within(&self, limit: Duration) {
        self.deadline.get_or_init(|| Instant::now() + limit);
        self.stopping.cancel();
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut warnings = Warnings::default();
        let mut next_turn = Instant::now();
        let mut needs_pruning = false;

        loop {
            let wait = async {
                sleep_until(next_turn).await;
                if !needs_pruning {
                    self.wait_while_idle().await;
                }
            };
            if self.stopping.run_until_cancelled(wait).await.is_none() {
                break;
            }

            next_turn = Instant::now() + INSERT_INTERVAL;
            let result = self.insert_and_prune().await;
            needs_pruning = matches!(result, Ok(true));
            if result.is_err() {
                next_turn = Instant::now() + DELAY_AFTER_ERROR;
            }
            warnings.report(self.dropped(), result.err());
        }

        let result = self.flush().await;
        if result.is_err() {
            self.drop_all();
        }
        warnings.logged_at = None;
        warnings.report(self.dropped(), result.err());
        self.table.disconnect().await;
    }

    /// Waits for a record, or until it is time to prune.
    async fn wait_while_idle(&self) {
        if timeout(IDLE_TIMEOUT, self.wait_for_record()).await.is_err() {
            self.table.disconnect().await;
            _ = timeout(IDLE_PRUNING_INTERVAL - IDLE_TIMEOUT, self.wait_for_record()).await;
        }
    }

    async fn wait_for_record(&self) {
        // A notification can be left over from a record that has been written since.
        while !self.needs_writing() {
            self.has_records.notified().await;
        }
    }

    /// Returns whether more records may need pruning.
    async fn insert_and_prune(&self) -> Result<bool> {
        // The records wait in their rings for as long as the table is known to be unusable.
        self.table.connect().await?;
        // Prune even if the insert fails, because the cause can be a full table.
        let inserted = self.insert_batch().await;
        let pruned = self.table.prune(self.clock.now());
        let pruned = self.stopping.run_until_cancelled(pruned).await;
        inserted.and(pruned.unwrap_or(Ok(false)))
    }

    async fn flush(&self) -> Result<()> {
        while self.needs_writing() {
            if self.deadline.get().is_none_or(|it| Instant::now() >= *it) {
                self.drop_all();
            }
            self.insert_batch().await?;
        }
        Ok(())
    }

    async fn insert_batch(&self) -> Result<()> {
        let batch = Batch::take(self.rings());
        let records = batch.records();
        if records.is_empty() {
            return Ok(());
        }
        let result = self.table.insert(&records).await;
        // The insert is not repeated. It may have committed, and a copy of a record would look like
        // a second attempt.
        if result.is_err() {
            batch.report_loss();
        }
        result
    }

    fn drop_all(&self) {
        for ring in self.rings() {
            while let Some(record) = ring.take_oldest() {
                ring.report_loss(&record);
            }
        }
    }

    fn rings(&self) -> Vec<Arc<Ring>> {
        self.rings.lock().clone()
    }

    fn needs_writing(&self) -> bool {
        self.rings().iter().any(|ring| ring.needs_writing())
    }

    fn dropped(&self) -> u64 {
        self.rings().iter().map(|ring| ring.dropped()).sum()
    }
}

/// The content of one insert. Each item is paired with the ring from which it was taken.
#[derive(Default)]
struct Batch {
    attempts: Vec<(Arc<Ring>, Arc<Record>)>,
    gaps: Vec<(Arc<Ring>, Gap)>,
}

impl Batch {
    /// Takes one record from each ring in turn, so that a flood does not delay other listeners.
    fn take(rings: Vec<Arc<Ring>>) -> Self {
        let mut batch = Self::default();
        let mut bytes = 0;
        let mut turns = VecDeque::from_iter(&rings);
        while batch.attempts.len() < MAX_BATCH_RECORDS
            && bytes < MAX_BATCH_BYTES
            && let Some(ring) = turns.pop_front()
        {
            if let Some(record) = ring.take_oldest() {
                bytes += record.size();
                batch.attempts.push((Arc::clone(ring), record));
                turns.push_back(ring);
            }
        }

        for ring in rings {
            if let Some(gap) = ring.take_gap() {
                batch.gaps.push((ring, gap));
            }
        }
        batch
    }

    fn records(&self) -> Vec<Arc<Record>> {
        let attempts = self.attempts.iter().map(|(_, record)| Arc::clone(record));
        let gaps = self.gaps.iter();
        let gaps =
            gaps.map(|(ring, gap)| Record::of_gap(&ring.qualified_name, ring.retention, *gap));
        attempts.chain(gaps.map(Arc::new)).collect()
    }

    fn report_loss(self) {
        for (ring, record) in self.attempts {
            ring.report_loss(&record);
        }
        for (ring, gap) in self.gaps {
            ring.restore_gap(gap);
        }
    }
}

/// Limits the warnings about errors and dropped records.
#[derive(Default)]
struct Warnings {
    logged_at: Option<Instant>,
    /// The number of dropped records that the warnings have reported.
    reported: u64,
}

impl Warnings {
    fn report(&mut self, total_dropped: u64, error: Option<anyhow::Error>) {
        let dropped_records = total_dropped - self.reported;
        let is_too_soon = self
            .logged_at
            .is_some_and(|it| it.elapsed() < WARNING_INTERVAL);
        if is_too_soon || (dropped_records == 0 && error.is_none()) {
            return;
        }

        self.logged_at = Some(Instant::now());
        self.reported = total_dropped;
        match error {
            Some(error) => tracing::warn!(
                dropped_records,
                error = format!("{error:#}"),
                "cannot write or prune the history; messages are not affected"
            ),
            None => tracing::warn!(
                dropped_records,
                "the history has a gap, because its records could not be written in time; if this \
                 repeats, set `history = \"0s\"` for the busiest listeners"
            ),
        }
    }
}
