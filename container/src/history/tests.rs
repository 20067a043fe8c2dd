//! Tests the writer against a table that is slow or fails.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Result, ensure};
use async_trait::async_trait;
use corriere_core::{Clock, Message, Timestamp};
use tokio::time::{Instant, sleep};

use super::*;

#[derive(Debug, Default)]
struct FakeTable {
    insert_time: Duration,
    /// Whether inserts fail until the table is pruned.
    is_full: AtomicBool,
    attempts: AtomicU64,
    /// The number of records that the inserted gaps stand for.
    missing: AtomicU64,
}

#[async_trait]
impl HistoryTable for FakeTable {
    async fn connect(&self) -> Result<()> {
        Ok(())
    }

    async fn insert(&self, records: &[Arc<Record>]) -> Result<()> {
        sleep(self.insert_time).await;
        ensure!(!self.is_full.load(Ordering::Relaxed), "the table is full");
        for record in records {
            match record.gap("listener") {
                Some(gap) => self.missing.fetch_add(gap.records, Ordering::Relaxed),
                None => self.attempts.fetch_add(1, Ordering::Relaxed),
            };
        }
        Ok(())
    }

    async fn prune(&self, _: Timestamp) -> Result<bool> {
        self.is_full.store(false, Ordering::Relaxed);
        Ok(false)
    }

    async fn scan(&self, _: &str, _: &Scan) -> Result<Candidates> {
        unreachable!("the writer does not read")
    }

    async fn find(&self, _: i64, _: usize) -> Result<Vec<(u64, Arc<Record>)>> {
        unreachable!("the writer does not read")
    }

    async fn oldest(&self, _: Option<&str>) -> Result<Option<Timestamp>> {
        unreachable!("the writer does not read")
    }

    async fn disconnect(&self) {}
}

impl FakeTable {
    fn slow(insert_time: Duration) -> Arc<Self> {
        Arc::new(Self {
            insert_time,
            ..Self::default()
        })
    }

    /// Returns the numbers of written and of reportedly missing records.
    fn counts(&self) -> [u64; 2] {
        [&self.attempts, &self.missing].map(|count| count.load(Ordering::Relaxed))
    }
}

/// Starts a writer for `table`, and records `count` attempts.
fn record(table: &Arc<FakeTable>, count: u64) -> Histories {
    let histories = Histories::new(Some(Arc::clone(table) as _));
    let retention = Duration::from_secs(3_600);
    let ring = Ring::new(
        "shop",
        "listener",
        String::new(),
        retention,
        Clock::system(),
    );
    let ring = histories.add(ring);
    for _ in 0..count {
        ring.record(&Message::from_text("order"), Details::default());
    }
    histories
}

#[tokio::test(start_paused = true)]
async fn writer_inserts_2_000_records_a_second_and_the_rest_when_it_stops() {
    let table = FakeTable::slow(Duration::from_millis(10));
    let histories = record(&table, 10_000);
    sleep(Duration::from_millis(990)).await;
    assert_eq!(table.counts(), [2_000, 0]);

    histories.flush(Duration::MAX).await;
    assert_eq!(table.counts(), [10_000, 0]);
}

#[tokio::test(start_paused = true)]
async fn records_that_miss_the_stop_become_a_gap() {
    let table = FakeTable::slow(Duration::from_millis(200));
    record(&table, 10_000).flush(Duration::MAX).await;
    assert_eq!(table.counts(), [4_000, 6_000]);
}

#[tokio::test(start_paused = true)]
async fn stop_does_not_wait_for_a_table_that_hangs() {
    let table = FakeTable::slow(Duration::from_secs(3_600));
    for (limit, expected) in [(1, 1), (20, 2)] {
        let started_at = Instant::now();
        record(&table, 1).flush(Duration::from_secs(limit)).await;
        assert_eq!(started_at.elapsed().as_secs(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn full_table_is_pruned_and_its_failed_insert_is_not_repeated() {
    let table = FakeTable::slow(Duration::ZERO);
    table.is_full.store(true, Ordering::Relaxed);
    let _histories = record(&table, 600);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(table.counts(), [100, 500]);
}

#[tokio::test(start_paused = true)]
async fn gap_of_a_flood_is_written_while_records_still_wait() {
    let table = FakeTable::slow(Duration::ZERO);
    let _histories = record(&table, 50_000);
    sleep(Duration::from_millis(100)).await;
    let [attempts, missing] = table.counts();
    assert!(attempts == 500 && missing > 0, "{attempts} and {missing}");
}
