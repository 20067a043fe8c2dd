//! Reads records from the table, or from the rings if there is no table.

use std::sync::Arc;

use corriere_core::Timestamp;

use super::model::{Attempt, Coverage};
use crate::history::{Candidates, HistoryTable, Record, Ring, Scan, hash};
use crate::service::error::{Result, unavailable};
use crate::service::query_locks::QueryLocks;
use crate::service::source::Backend;

/// The number of gaps that are read for one listener.
const MAX_GAPS: usize = 100;

/// Reads the histories of some listeners.
pub(super) struct Reader<'a> {
    locks: &'a QueryLocks,
    rings: Vec<Arc<Ring>>,
    table: Option<Arc<dyn HistoryTable>>,
    instance: String,
    now: Timestamp,
}

impl<'a> Reader<'a> {
    /// Returns `None` if `rings` is empty.
    pub(super) fn new(locks: &'a QueryLocks, rings: Vec<Arc<Ring>>) -> Option<Self> {
        // The rings of an application share their table and their clock.
        let first = rings.first()?;
        Some(Self {
            locks,
            table: first.table().cloned(),
            instance: first.instance.clone(),
            now: first.clock.now(),
            rings,
        })
    }

    /// Reads a part of the records of `ring`.
    pub(super) async fn scan(&self, ring: &Ring, scan: Scan) -> Result<Candidates> {
        let Some(table) = self.table.clone() else {
            return Ok(ring.scan(&scan));
        };
        let listener = Arc::clone(&ring.listener);
        self.query(async move { table.scan(&listener, &scan).await })
            .await
    }

    /// Returns the newest `limit` attempts at the message with `key`, oldest first. The flag says
    /// whether there may be more.
    pub(super) async fn find(&self, key: &str, limit: usize) -> Result<(Vec<Attempt>, bool)> {
        let mut records = self.find_records(hash(key), limit).await?;
        let has_more = records.len() >= limit;
        records.sort_by_key(|(id, record)| (record.ended_at, *id));
        let attempts = records
            .iter()
            .filter_map(|(id, record)| self.decode(*id, record));
        // Different keys can have the same hash.
        let attempts = attempts.filter(|attempt| attempt.key.as_deref() == Some(key));
        Ok((attempts.collect(), has_more))
    }

    /// Returns the attempt in `record`, unless it has expired or belongs to another listener.
    ///
    /// The records of other services stay hidden, because this process lacks their redactors.
    pub(super) fn decode(&self, id: u64, record: &Record) -> Option<Attempt> {
        if record.expires_at <= self.now {
            return None;
        }
        let ring = self
            .rings
            .iter()
            .find(|it| it.listener == record.listener)?;
        Attempt::decode(id, ring.id, record)
    }

    pub(super) async fn coverage(&self, dropped_payloads: u64) -> Result<Coverage> {
        let mut coverage = Coverage {
            since: Timestamp(0),
            listeners: self.rings.iter().map(|ring| ring.id).collect(),
            only_instance: self.table.is_none().then(|| self.instance.clone()),
            gaps: Vec::new(),
            dropped_payloads,
        };

        for ring in &self.rings {
            let stored = self.find_records(ring.gap_hash(), MAX_GAPS).await?;
            let mut gaps = Vec::from_iter(stored.iter().filter_map(|(_, it)| it.gap(ring.id)));
            gaps.extend(ring.gap());
            gaps.sort_by_key(|gap| gap.from);

            let retention = ring.retention.as_millis().try_into().unwrap_or(u64::MAX);
            let expired_until = Timestamp(self.now.0.saturating_sub(retention));
            let mut since = self.recorded_since(ring).await?.max(expired_until);
            if stored.len() >= MAX_GAPS
                && let Some(oldest) = gaps.first()
            {
                // There may be older gaps.
                since = since.max(oldest.from);
            }

            coverage.since = coverage.since.max(since);
            gaps.retain(|gap| gap.until > expired_until);
            coverage.gaps.extend(gaps);
        }
        Ok(coverage)
    }

    /// Returns the time since which the attempts of a listener are known to have been recorded.
    async fn recorded_since(&self, ring: &Ring) -> Result<Timestamp> {
        let Some(table) = self.table.clone() else {
            // A full ring drops its oldest records.
            return Ok(ring.gap().map_or(ring.opened_at, |gap| gap.until));
        };

        let listener = Arc::clone(&ring.listener);
        let (of_listener, of_table) = self
            .query(async move { table.oldest(&listener).await })
            .await?;
        // This process has recorded since it started, but the table may have been dropped or pruned
        // since then.
        let by_this_process = ring.opened_at.max(of_table.unwrap_or(self.now));
        Ok(of_listener.map_or(by_this_process, |it| it.min(by_this_process)))
    }

    async fn find_records(&self, key_hash: i64, limit: usize) -> Result<Vec<(u64, Arc<Record>)>> {
        let Some(table) = self.table.clone() else {
            let rings = self.rings.iter();
            return Ok(rings.flat_map(|ring| ring.find(key_hash, limit)).collect());
        };
        self.query(async move { table.find(key_hash, limit).await })
            .await
    }

    async fn query<T: Send + 'static>(
        &self,
        query: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> Result<T> {
        let result = self.locks.run(Backend::Database, query).await;
        result.map_err(|error| unavailable(format!("cannot read the history: {error:#}")))
    }
}
