//! Reads records from the table, or from the rings if there is no table.

use std::sync::Arc;
use std::time::Duration;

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
    /// Creates a reader for `rings`, which must not be empty.
    pub(super) fn new(locks: &'a QueryLocks, rings: Vec<Arc<Ring>>) -> Self {
        // The rings of an application share their table and their clock.
        let first = &rings[0];
        Self {
            locks,
            table: first.table().cloned(),
            instance: first.instance.clone(),
            now: first.clock.now(),
            rings,
        }
    }

    /// Reads a part of the records of `ring`.
    pub(super) async fn scan(&self, ring: &Ring, scan: Scan) -> Result<Candidates> {
        let Some(table) = self.table.clone() else {
            return Ok(ring.scan(&scan));
        };
        let listener = Arc::clone(&ring.qualified_name);
        self.query(async move { table.scan(&listener, &scan).await })
            .await
    }

    /// Returns the newest `limit` attempts at the message with `key`, oldest first.
    pub(super) async fn find(&self, key: &str, limit: usize) -> Result<Vec<Attempt>> {
        let mut records = self.find_records(hash(key), limit).await?;
        records.sort_by_key(|(id, record)| (record.ended_at, *id));
        // Each ring has returned up to `limit` records.
        let newest = records.iter().skip(records.len().saturating_sub(limit));
        let attempts = newest.filter_map(|(id, record)| self.decode(*id, record));
        // Different keys can have the same hash.
        Ok(attempts
            .filter(|it| it.key.as_deref() == Some(key))
            .collect())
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
            .find(|it| it.qualified_name == record.listener)?;
        Attempt::decode(id, ring.listener_id, record)
    }

    pub(super) async fn coverage(&self, dropped_payloads: u64) -> Result<Coverage> {
        let mut coverage = Coverage {
            since: Timestamp(0),
            listeners: self.rings.iter().map(|ring| ring.listener_id).collect(),
            only_instance: self.table.is_none().then(|| self.instance.clone()),
            gaps: Vec::new(),
            unwritten: self.rings.iter().map(|ring| ring.unwritten()).sum(),
            dropped_payloads,
        };

        for ring in &self.rings {
            let stored = self.find_records(ring.gap_hash(), MAX_GAPS).await?;
            let mut gaps =
                Vec::from_iter(stored.iter().filter_map(|(_, it)| it.gap(ring.listener_id)));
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
            return Ok(ring.gap().map_or(ring.opened_at, |gap| {
                gap.until.saturating_add(Duration::from_millis(1))
            }));
        };

        let listener = Arc::clone(&ring.qualified_name);
        let oldest = async move {
            Ok([
                table.oldest(Some(&listener)).await?,
                table.oldest(None).await?,
            ])
        };
        let [of_listener, of_table] = self.query(oldest).await?;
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
