//! Reads and changes the rows of tracked messages and fan-outs. The outbox's sends insert them.

mod fan_outs;
mod first_starts;
mod last_attempts;
mod overdue;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::listener::{Invocation, ListenerDef};
use corriere_container::tracking::{
    FanOutStatus, StartedRow, Success, TrackedState, TrackedStatus, TrackedStore,
};
use corriere_core::{ConnectionFactory, Destination};
use corriere_database::Dialect;
use sqlx::any::AnyRow;
use sqlx::{AnyPool, Row};

pub(crate) use self::first_starts::FirstStarts;
pub(crate) use self::last_attempts::{LastAttempts, MAX_SILENCE};
use crate::database::{Bound, columns, placeholders};
use crate::inbox::{UnitOfWork, transaction_arguments};
use crate::job_tables::{
    JobTables, MAX_IDS, UNFINISHED_STATES, error_column, timestamp, touch_unfinished,
};
use crate::outbox::{JobRoute, Route, row};

/// The columns that [`decode_status`] reads. A listing leaves out the result, which follows them.
const STATUS: &str =
    "id, destination, state, attempts, error, changed_at, fan_out, is_result_too_large";
const STARTED: &str = "id, state, unique_key, start_frees_key, fan_out";

/// The tracked messages of one data source.
#[derive(Debug)]
pub(crate) struct Tracked {
    pub(crate) tables: Arc<JobTables>,
    pub(crate) route: Arc<Route>,
    /// The application's pool. The data source's own pool is too small for all workers.
    pub(crate) pool: AnyPool,
    pub(crate) first_starts: FirstStarts,
    pub(crate) last_attempts: LastAttempts,
    /// Whether the housekeeper's latest round has found a waiting, running or retrying row. If not,
    /// the search for overdue rows runs no statement.
    pub(crate) expects_messages: AtomicBool,
    /// Whether that round has found a spare message.
    pub(crate) has_spares: AtomicBool,
}

impl Tracked {
    async fn fetch(&self, query: &Bound) -> sqlx::Result<Vec<AnyRow>> {
        self.tables
            .database
            .fetch_for_message(&self.pool, query)
            .await
    }

    async fn execute(&self, statement: &Bound) -> sqlx::Result<u64> {
        self.tables
            .database
            .execute_for_message(&self.pool, statement)
            .await
    }

    /// Returns the statement that marks the rows that `condition` selects as running.
    fn update_to_running(&self, condition: &str, attempt: u32, is_dead_letter: bool) -> Bound {
        // A write to a running row would fail its handler's transaction under REPEATABLE READ.
        let kept = if is_dead_letter { ", 'failed'" } else { "" };
        let ending = match self.tables.dialect() {
            // A lost start is repeated by the redelivery, so it need not wait for the disk.
            Dialect::Postgres => format!(
                "AND set_config('synchronous_commit', 'off', true) <> '' RETURNING {STARTED}"
            ),
            Dialect::Sqlite => format!("RETURNING {STARTED}"),
            Dialect::MySql => String::new(),
        };
        let update = self.tables.statement(&format!(
            "UPDATE corriere_tracked SET state = 'running', attempts = ?, {} WHERE {condition} \
             AND state NOT IN ('running', 'succeeded', 'cancelled'{kept}) {ending}",
            touch_unfinished()
        ));
        update.bind(i64::from(attempt))
    }

    /// Marks the rows as running, and returns them.
    async fn mark_running(
        &self,
        ids: &[String],
        attempt: u32,
        is_dead_letter: bool,
    ) -> sqlx::Result<Vec<AnyRow>> {
        let dialect = self.tables.dialect();
        if let ([id], 1, false, Dialect::Postgres) = (ids, attempt, is_dead_letter, dialect)
            && let Some(row) = self.mark_first_start(id).await?
        {
            return Ok(vec![row]);
        }

        let listed = format!("id IN ({})", placeholders(ids.len()));
        let update = self.update_to_running(&listed, attempt, is_dead_letter);
        let update = update.bind_all(ids);
        let changed = if dialect == Dialect::MySql {
            self.execute(&update).await?
        } else {
            let rows = self.fetch(&update).await?;
            if rows.len() == ids.len() {
                return Ok(rows);
            }
            rows.len() as u64
        };

        let select = format!("SELECT {STARTED} FROM corriere_tracked WHERE {listed}");
        let select = self.tables.statement(&select).bind_all(ids);
        let rows = self.fetch(&select).await?;
        // After a crash, a row is still running, and must not fail during this attempt.
        if changed < rows.len() as u64 {
            self.execute(&self.delete_last_attempts(ids)).await?;
            self.execute(&self.count_attempt(ids, attempt)).await?;
        }
        Ok(rows)
    }

    /// Returns the statement that records a later attempt in the rows that are still running.
    fn count_attempt(&self, ids: &[String], attempt: u32) -> Bound {
        // The earlier handler may be alive. At a stricter level, this write would fail its commit.
        let is_harmless = match self.tables.dialect() {
            Dialect::Postgres => "AND current_setting('transaction_isolation') = 'read committed'",
            Dialect::MySql | Dialect::Sqlite => "",
        };
        let update = self.tables.statement(&format!(
            "UPDATE corriere_tracked SET attempts = ? WHERE attempts < ? AND id IN ({}) \
             AND state NOT IN ('succeeded', 'failed', 'cancelled') {is_harmless}",
            placeholders(ids.len())
        ));
        update.bind_all([i64::from(attempt); 2]).bind_all(ids)
    }

    fn expect_fan_out_end(&self, success: &Success) {
        if success.rows.iter().any(|row| row.is_in_fan_out) {
            self.tables.expect_fan_out_end();
        }
    }
}

#[async_trait]
impl TrackedStore for Tracked {
    async fn start(
        &self,
        ids: &[String],
        attempt: u32,
        is_dead_letter: bool,
    ) -> Result<Vec<StartedRow>> {
        let mut started = Vec::new();
        for ids in ids.chunks(MAX_IDS) {
            for row in self.mark_running(ids, attempt, is_dead_letter).await? {
                let id = columns::text(&row, 0)?;
                let has_key = !columns::text(&row, 2)?.is_empty();
                let frees_key = row.try_get::<i64, _>(3)? != 0;
                if frees_key {
                    // This waits for each sender that has found the key taken, until it commits.
                    self.free_key(&id).await?;
                }
                started.push(StartedRow {
                    id,
                    is_cancelled: columns::text(&row, 1)? == TrackedState::Cancelled.name(),
                    holds_key: has_key && !frees_key,
                    is_in_fan_out: !columns::text(&row, 4)?.is_empty(),
                });
            }
        }
        Ok(started)
    }

    async fn watch_last_attempt(&self, ids: &Arc<[String]>) -> Result<()> {
        Ok(self.insert_last_attempts(ids).await?)
    }

    fn has_transaction(&self, listener: &ListenerDef) -> bool {
        transaction_arguments(listener).next().is_some()
    }

    fn succeed_with_transaction(&self, invocation: &mut Invocation, success: &Success) -> bool {
        let lock = UnitOfWork::of(invocation).and_then(|work| work.key_lock_in(&self.route));
        let Some(lock) = lock else {
            return false;
        };
        lock.run_at_commit(vec![self.tables.succeed(success)]);
        self.expect_fan_out_end(success);
        true
    }

    async fn succeed(&self, success: &Success) -> Result<()> {
        self.execute(&self.tables.succeed(success)).await?;
        self.expect_fan_out_end(success);
        Ok(())
    }

    async fn free_key(&self, id: &str) -> Result<()> {
        self.execute(&self.tables.free_key(id)).await?;
        Ok(())
    }

    async fn retry_later(&self, ids: &[String], error: Option<&str>) -> Result<()> {
        for ids in ids.chunks(MAX_IDS) {
            let update = self.tables.statement(&format!(
                "UPDATE corriere_tracked SET state = 'retrying', {}{} WHERE id IN ({}) \
                 AND state NOT IN ('waiting', 'succeeded', 'failed', 'cancelled')",
                if error.is_some() { "error = ?, " } else { "" },
                touch_unfinished(),
                placeholders(ids.len())
            ));
            let update = update.bind_all(error.map(error_column)).bind_all(ids);
            self.execute(&update).await?;
        }
        Ok(())
    }

    async fn fail(&self, ids: &[String], error: &str, replaces_success: bool) -> Result<()> {
        self.tables.database.check_can_write()?;
        let fail = |ids: &[String]| self.tables.fail(ids, error, replaces_success);
        self.tables.end(ids, Some(&self.pool), fail).await?;
        Ok(())
    }

    async fn cancel(&self, ids: &[String]) -> Result<u64> {
        self.tables.database.check_can_write()?;
        let ids = Vec::from_iter(ids.iter().cloned().map(columns::bounded));
        Ok(self.tables.cancel_now(&ids).await?)
    }

    async fn has_unfinished(&self) -> Result<bool> {
        let select =
            format!("SELECT id FROM corriere_tracked WHERE state IN {UNFINISHED_STATES} LIMIT 1");
        let select = self.tables.statement(&select);
        let row = self.tables.database.fetch_optional(select.query()).await?;
        Ok(row.is_some())
    }

    fn connection_factory(&self) -> &ConnectionFactory {
        &self.route.factory
    }

    async fn overdue_queues(&self) -> Result<Vec<Destination>> {
        Ok(self.select_overdue_queues().await?)
    }

    async fn overdue_rows(
        &self,
        queue: &Destination,
        limit: usize,
    ) -> Result<Vec<(String, TrackedState)>> {
        Ok(self.select_overdue_rows(queue, limit).await?)
    }

    async fn mark_missing(&self, ids: &[String]) -> Result<u64> {
        Ok(self.update_to_missing(ids).await?)
    }

    async fn settle_spares(&self) -> Result<()> {
        if !self.has_spares.load(Ordering::Relaxed) {
            return Ok(());
        }
        JobRoute::new(&self.route, &self.tables)
            .settle_spares()
            .await
    }

    async fn status(&self, id: &str) -> Result<Option<TrackedStatus>> {
        let select = format!(
            "SELECT {STATUS}, result_headers, result_body FROM corriere_tracked WHERE id = ?"
        );
        let select = self.tables.statement(&select);
        let select = select.bind(columns::bounded(id.to_owned()));
        // Handlers may hold all of their connections, and a handler may itself be the caller.
        let Some(row) = self.tables.database.fetch_optional(select.query()).await? else {
            return Ok(None);
        };

        let mut status = decode_status(&row)?;
        if columns::optional_text(&row, 8).is_some() {
            status.result = row::stored(&row, 8)?.decode();
        }
        Ok(Some(status))
    }

    async fn fan_out(&self, id: &str) -> Result<Option<FanOutStatus>> {
        Ok(self.find_fan_out(id).await?)
    }

    async fn current_fan_outs(&self) -> Result<Vec<FanOutStatus>> {
        Ok(self.list_fan_outs().await?)
    }

    async fn failed_or_unfinished(&self, fan_out: &str) -> Result<Vec<TrackedStatus>> {
        let select = self.tables.statement(&format!(
            "SELECT {STATUS} FROM corriere_tracked WHERE fan_out = ? \
             AND state IN ('failed', 'missing', 'retrying', 'running', 'waiting') \
             ORDER BY state LIMIT 100"
        ));
        let select = select.bind(columns::bounded(fan_out.to_owned()));
        let rows = self.tables.database.fetch_all(select.query()).await?;
        Ok(rows
            .iter()
            .map(decode_status)
            .collect::<sqlx::Result<_>>()?)
    }
}

fn decode_state(row: &AnyRow, index: usize) -> sqlx::Result<TrackedState> {
    let name = columns::text(row, index)?;
    let state = TrackedState::ALL.into_iter().find(|it| it.name() == name);
    state.ok_or_else(|| sqlx::Error::Decode("a tracked message has an unknown `state`".into()))
}

fn decode_status(row: &AnyRow) -> sqlx::Result<TrackedStatus> {
    let mut status = TrackedStatus::new(
        columns::text(row, 0)?,
        columns::text(row, 1)?,
        decode_state(row, 2)?,
    );
    status.attempts = row.try_get::<i64, _>(3)?.try_into().unwrap_or(u32::MAX);
    status.error = columns::optional_text(row, 4);
    status.changed_at = timestamp(row.try_get(5)?);
    status.fan_out = Some(columns::text(row, 6)?).filter(|id| !id.is_empty());
    status.is_result_too_large = row.try_get::<i64, _>(7)? != 0;
    Ok(status)
}
