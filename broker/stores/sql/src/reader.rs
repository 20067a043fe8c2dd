//! The task that loads and scans messages.
//!
//! A change is held in memory until it has been committed to the database. A read checks memory
//! first and the database second, so it cannot miss a change that is committed while the read is in
//! progress.

use std::collections::btree_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker_store::{RecoveredMessage, ScanRange, StoreError, StoredId};
use corriere_core::Message;
use corriere_database::DataSource;

use super::body::Body;
use super::changes::Change;
use super::error::Result;
use super::pipeline::Pipeline;
use super::rows::Entry;
use super::session::{MAX_ROWS, RETRY_INTERVAL, Session, has_id};
use super::tables::{Row, Table};

pub(super) struct Reader<'a> {
    pub(super) pipeline: &'a Arc<Pipeline>,
    pub(super) session: Session,
}

impl<'a> Reader<'a> {
    pub(super) fn new(pipeline: &'a Arc<Pipeline>, source: &DataSource, timeout: Duration) -> Self {
        Self {
            pipeline,
            session: Session::new(source, "read from", timeout),
        }
    }

    /// Serves requests until the store is closing and no request is left. During a database outage,
    /// reads are retried instead of failing, because the broker would quarantine a message that
    /// failed to load.
    pub(super) async fn run(mut self) -> Result<()> {
        let mut failures = 0_u64;
        loop {
            let (is_idle, is_closing) = {
                let state = self.pipeline.state.lock();
                (
                    state.stalled.is_empty() && state.loads.is_empty() && state.scans.is_empty(),
                    state.rejection.is_some(),
                )
            };
            match (is_idle, is_closing) {
                (true, true) => {
                    self.session.close().await;
                    return Ok(());
                }
                (true, false) => self.pipeline.wake_reader.notified().await,
                (false, _) => match self.serve().await {
                    Ok(()) => failures = 0,
                    // The server closes idle connections, so the first failure is expected.
                    Err(error) if error.is_transient() && failures == 0 => failures = 1,
                    Err(error) if error.is_transient() && !is_closing => {
                        if failures == 1 {
                            tracing::warn!(%error, "database read failed; retrying");
                        }
                        failures += 1;
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                    Err(error) => return Err(error),
                },
            }
            // Reads that are served from memory must not starve the writer.
            tokio::task::yield_now().await;
        }
    }

    /// Performs one round of database reads. First loads the messages that the stalled write
    /// batches are waiting for, then serves one load request and one scan request. If a read fails,
    /// its request stays queued.
    async fn serve(&mut self) -> Result<()> {
        let state = &self.pipeline.state;
        let (stalled, missing, load, scan) = {
            let state = state.lock();
            let missing = state.index.missing(
                state
                    .stalled
                    .iter()
                    .flat_map(|(batch, _)| &batch.operations),
            );
            let (load, scan) = (state.loads.front(), state.scans.front());
            (
                state.stalled.len(),
                missing,
                load.map(|it| it.0.clone()),
                scan.map(|it| it.0.clone()),
            )
        };
        if stalled > 0 {
            let entries = self.entries(missing).await?;
            self.pipeline.resume(stalled, entries);
        }

        if let Some(ids) = load {
            let messages = self.load(&ids).await?;
            let Some((_, completion)) = state.lock().loads.pop_front() else {
                return Ok(());
            };
            completion(ids.into_iter().zip(messages).collect());
        }

        if let Some(range) = scan {
            let messages = self.scan(&range).await?;
            let Some((_, completion)) = state.lock().scans.pop_front() else {
                return Ok(());
            };
            completion(Ok(messages));
        }
        Ok(())
    }

    async fn rows(&mut self, table: Table, mut ids: Vec<u64>) -> Result<BTreeMap<u64, Row>> {
        let mut rows = BTreeMap::new();
        {
            let state = self.pipeline.state.lock();
            let newest_first = [
                state.index.buffer.changes.of(table),
                state.committing.of(table),
            ];
            // Another copy of a message may still use a body that is marked for deletion.
            let is_final = |change: &&Change| table != Table::Bodies || change.row().is_some();
            ids.retain(|id| {
                let change = newest_first
                    .iter()
                    .filter_map(|changes| changes.get(id))
                    .find(is_final);
                rows.extend(change.and_then(Change::row).map(|row| (*id, row.clone())));
                change.is_none()
            });
        }
        for ids in ids.chunks(MAX_ROWS) {
            rows.extend(self.session.select(table, &has_id(ids)).await?);
        }
        Ok(rows)
    }

    pub(super) async fn entries(&mut self, ids: Vec<u64>) -> Result<BTreeMap<u64, Entry>> {
        let rows = self.rows(Table::Messages, ids).await?;
        Ok(rows
            .iter()
            .map(|(id, row)| (*id, Entry::from_row(*id, row)))
            .collect())
    }

    async fn load(&mut self, ids: &[StoredId]) -> Result<Vec<Result<Arc<Message>, StoreError>>> {
        let entries = self.entries(ids.iter().map(|id| id.0).collect()).await?;
        // The copies of a message must share its body, or one request could need many times the
        // memory limit.
        let keys: BTreeSet<_> = entries.values().flat_map(Entry::body_keys).collect();
        let parts = self.rows(Table::Bodies, keys.into_iter().collect()).await?;
        let mut bodies = BTreeMap::new();
        let assemble = |&stored: &StoredId| -> Result<_, StoreError> {
            let entry = entries
                .get(&stored.0)
                .ok_or(StoreError::NotFound { stored })?;
            let corrupt = || StoreError::Corrupt {
                location: format!("table corriere_bodies, body_id {}", entry.body),
                reason: "invalid message encoding".to_owned(),
            };
            let body = match bodies.entry(entry.body) {
                MapEntry::Occupied(slot) => slot.into_mut(),
                MapEntry::Vacant(slot) => {
                    let parts: Option<Vec<_>> = entry
                        .body_keys()
                        .map(|key| Some(&*parts.get(&key)?.data))
                        .collect();
                    let bytes = Bytes::from(parts.ok_or(StoreError::NotFound { stored })?.concat());
                    slot.insert(Body::decode(bytes).ok_or_else(corrupt)?)
                }
            };
            stored
                .0
                .checked_sub(entry.body)
                .and_then(|index| body.copy(index))
                .ok_or_else(corrupt)
        };
        Ok(ids.iter().map(assemble).collect())
    }

    async fn scan(&mut self, range: &ScanRange) -> Result<Vec<RecoveredMessage>> {
        let mut found = BTreeMap::new();
        let queue = {
            let state = self.pipeline.state.lock();
            let Some(queue) = state.index.queue_id(&range.recipient) else {
                return Ok(Vec::new());
            };
            let oldest_first = [&*state.committing, &state.index.buffer.changes];
            for (id, change) in oldest_first
                .into_iter()
                .flat_map(|changes| changes.of(Table::Messages))
            {
                let entry = change.row().map(|row| Entry::from_row(*id, row));
                if entry
                    .as_ref()
                    .is_none_or(|it| it.queue == queue && range.contains(&it.message))
                {
                    found.insert(*id, entry);
                }
            }
            queue
        };
        let [first, last] = [range.sequences.start(), range.sequences.end()]
            .map(|it| i64::try_from(*it).unwrap_or(i64::MAX));
        let priority = range
            .priority
            .map_or_default(|it| format!(" AND priority = {}", it.level()));
        let condition = format!("queue_id = {queue} AND seq BETWEEN {first} AND {last}{priority}");
        for (id, row) in self.session.select(Table::Messages, &condition).await? {
            found
                .entry(id)
                .or_insert_with(|| Some(Entry::from_row(id, &row)));
        }

        let messages = found.into_values().flatten().map(|entry| entry.message);
        let mut messages: Vec<_> = messages.filter(|message| message.sequence > 0).collect();
        messages.sort_by_key(|message| message.sequence);
        Ok(messages)
    }
}
