//! The outbox and inbox tables, and the statements that the background tasks run on them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use corriere_core::{Clock, Timestamp};
use corriere_database::{Dialect, Schema, column};
use corriere_provider_kit::plain::row::Stored;
use sqlx::any::AnyRow;
use sqlx::query::Query;
use sqlx::{FromRow, Row};

use super::row::stored;
use crate::database::columns::{duration, millis};
use crate::database::{Database, insert_if_new};

pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "outbox",
    versions: &[&[
        // `due_at` is 0 unless the outbox delays the message. It is a time of the application's clock.
        "CREATE TABLE IF NOT EXISTS corriere_outbox (id {serial}, created_at BIGINT NOT NULL, \
         message_key {key} NOT NULL, destination {key} NOT NULL, message_group {key} NOT NULL, \
         due_at BIGINT NOT NULL DEFAULT 0, attempts BIGINT NOT NULL DEFAULT 0, retry_at BIGINT NOT NULL DEFAULT 0, \
         last_error TEXT, headers {text} NOT NULL, body {blob} NOT NULL)",
        "CREATE INDEX corriere_outbox_group ON corriere_outbox (message_group, retry_at)",
        "CREATE INDEX corriere_outbox_key ON corriere_outbox (message_key)",
        "CREATE INDEX corriere_outbox_due ON corriere_outbox (due_at, id)",
        "CREATE TABLE IF NOT EXISTS corriere_outbox_lease (id BIGINT PRIMARY KEY, holder {key} NOT NULL, \
         expires_at BIGINT NOT NULL, broker {key} NOT NULL, broker_renewed_at BIGINT NOT NULL)",
        "CREATE TABLE IF NOT EXISTS corriere_inbox (listener {key} NOT NULL, message_key {key} NOT NULL, \
         processed_at BIGINT NOT NULL, PRIMARY KEY (listener, message_key))",
        "CREATE INDEX corriere_inbox_age ON corriere_inbox (processed_at)",
        "CREATE TABLE IF NOT EXISTS corriere_service (kind {key} NOT NULL, name {key} NOT NULL, version BIGINT NOT NULL, \
         content {blob} NOT NULL, expires_at BIGINT NOT NULL, PRIMARY KEY (kind, name))",
        "CREATE TABLE IF NOT EXISTS corriere_jobs (job {key} PRIMARY KEY, claimed BIGINT NOT NULL, \
         completed BIGINT NOT NULL, failed BIGINT NOT NULL, next_run BIGINT NOT NULL DEFAULT 0)",
    ]],
    routines: &[],
    oldest_compatible: 1,
};

const MAX_BATCH_ROWS: usize = 1_000;
const MAX_BATCH_BYTES: usize = 16 << 20;

/// The SQL fragment that selects the rows that can be published now. A row that is waiting for a retry blocks
/// only the rows in the same message group. The parameter is the application's time.
///
/// No retry is delayed for more than a minute, so a later time was written before the database's clock was set back.
const DUE_ROWS: &str = "FROM corriere_outbox o WHERE due_at <= ? AND retry_at NOT BETWEEN {now} + 1 AND {now} + 60000 \
    AND (message_group = '' OR NOT EXISTS (SELECT 1 FROM corriere_outbox b \
    WHERE b.message_group = o.message_group AND b.retry_at BETWEEN {now} + 1 AND {now} + 60000))";

/// The backlog of an outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The number of committed rows that are due but have not been published.
    pub pending: u64,
    /// The number of pending rows that the relay has failed to publish at least once.
    pub failing: u64,
    /// The age of the oldest pending row, or zero if the outbox is empty.
    pub lag: Duration,
}

/// Identifies a row. The id alone does not, because a promoted replica can issue an id again.
#[derive(Clone, Copy)]
pub(super) struct RowIdentity {
    pub(super) id: i64,
    created_at: i64,
}

pub(super) struct OutboxRow {
    pub(super) identity: RowIdentity,
    /// The key of the message group. It is empty for an ungrouped message.
    pub(super) group: Vec<u8>,
    pub(super) age: Duration,
    /// Whether the outbox has delayed the message, which is now due.
    pub(super) was_delayed: bool,
    pub(super) message: Stored,
}

/// The result of publishing a batch. A row that is in none of the lists was not attempted.
#[derive(Default)]
pub(super) struct BatchResult {
    pub(super) published: Vec<RowIdentity>,
    /// The identity and the due time of each row that the broker cannot delay.
    pub(super) delayed: Vec<(RowIdentity, Timestamp)>,
    /// The identity and the error text of each failed row.
    pub(super) failed: Vec<(RowIdentity, String)>,
    /// The number of sends that the broker did not accept, per destination.
    pub(super) rejections: HashMap<String, usize>,
}

#[derive(Debug)]
pub(super) struct Tables {
    pub(super) database: Database,
    /// The application's clock, to which the rows' due times refer.
    pub(super) clock: Clock,
    /// The name under which this process holds the relay lease.
    pub(super) holder: String,
    /// The average size of the messages in the previous batch, in bytes.
    pub(super) average_size: AtomicUsize,
}

impl Tables {
    fn now(&self) -> i64 {
        column(self.clock.now())
    }

    pub(super) async fn has_due_rows(&self) -> sqlx::Result<bool> {
        let select = self.database.statement(&format!("SELECT id {DUE_ROWS} ORDER BY due_at, id LIMIT 1"));
        Ok(self.database.fetch_optional(select.bind(self.now())).await?.is_some())
    }

    /// Fails if the database cannot be written. Changes no rows.
    pub(super) async fn probe(&self) -> sqlx::Result<()> {
        if self.database.dialect() == Dialect::Sqlite {
            // On SQLite, a write would wait for the transaction of a running handler.
            return self.has_due_rows().await.map(drop);
        }
        self.run("UPDATE corriere_outbox_lease SET holder = holder WHERE 1 = 0").await
    }

    /// Runs a statement that has no arguments.
    async fn run(&self, statement: &str) -> sqlx::Result<()> {
        self.database.execute(self.database.statement(statement)).await.map(drop)
    }

    /// Acquires the relay lease and returns the next batch in insertion order, omitting rows for the `skipped`
    /// destinations. Returns `None` if another relay holds the lease, or if the database has recorded another `broker`.
    pub(super) async fn claim(
        &self,
        lease: Duration,
        broker: Option<String>,
        skipped: Vec<String>,
    ) -> sqlx::Result<Option<Vec<OutboxRow>>> {
        let acquire = format!(
            "UPDATE corriere_outbox_lease SET holder = ?, expires_at = {{now}} + ? \
             WHERE (holder = ? OR expires_at NOT BETWEEN {{now}} AND {{now}} + ?) {}",
            if broker.is_some() { "AND broker = ?" } else { "" }
        );
        let acquire = self
            .database
            .statement(&acquire)
            .bind(&self.holder)
            .bind(millis(lease))
            .bind(&self.holder)
            .bind(max_lease_millis(lease));
        let acquire = broker.into_iter().fold(acquire, Query::bind);
        if self.database.execute(acquire).await? == 0 {
            return Ok(None);
        }
        let limit = row_limit(self.average_size.load(Ordering::Relaxed));
        let mut batch = Vec::new();
        let mut bytes = 0;
        // Each kind of row has its own limit, so that a backlog of one cannot starve the other.
        for kind in ["due_at > 0", "due_at = 0"] {
            let select = format!(
                "SELECT id, message_group, {{now}} - created_at, due_at, headers, body, created_at \
                 {DUE_ROWS} AND {kind} {} ORDER BY due_at, id LIMIT {limit}",
                "AND destination <> ? ".repeat(skipped.len())
            );
            let select = self.database.statement(&select).bind(self.now());
            let select = skipped.iter().cloned().fold(select, Query::bind);
            for row in
                self.database.fetch_page(select, MAX_BATCH_BYTES.saturating_sub(bytes), read_row).await?
            {
                bytes += row.message.size();
                batch.push(row);
            }
        }
        self.average_size.store(bytes / batch.len().max(1), Ordering::Relaxed);
        Ok(Some(batch))
    }

    /// Deletes the published rows, postpones the delayed and the failed rows and releases the lease.
    ///
    /// Each statement commits by itself, so that a process that stalls here holds no database locks.
    pub(super) async fn complete(&self, result: &BatchResult) -> sqlx::Result<()> {
        if !result.published.is_empty() {
            // Preparing a statement that is never repeated would push a useful one out of the cache.
            let delete = self.database.statement(&self.delete_statement(&result.published)).persistent(false);
            self.database.execute(delete).await?;
        }
        for (row, due) in &result.delayed {
            let delay = self
                .database
                .statement("UPDATE corriere_outbox SET due_at = ? WHERE id = ? AND created_at = ?");
            self.database.execute(delay.bind(column(*due)).bind(row.id).bind(row.created_at)).await?;
        }
        for (row, error) in &result.failed {
            // The delay grows from 1 s to about 1 min. The jitter separates a row that breaks the connection from
            // the rows that failed only because they were in the same batch.
            let postpone = "UPDATE corriere_outbox SET last_error = ?, \
                retry_at = {now} + (1000 + id * (attempts + 1) * 131 % 500) \
                    * CASE WHEN attempts < 7 THEN 1 + attempts * attempts ELSE 40 END, \
                attempts = attempts + 1 WHERE id = ? AND created_at = ?";
            // Printable ASCII is valid in every database encoding.
            let printable = |c| if (' '..='~').contains(&c) { c } else { '?' };
            let error: String = error.chars().take(1_000).map(printable).collect();
            let postpone = self.database.statement(postpone).bind(error);
            self.database.execute(postpone.bind(row.id).bind(row.created_at)).await?;
        }
        let release =
            self.database.statement("UPDATE corriere_outbox_lease SET expires_at = 0 WHERE holder = ?");
        self.database.execute(release.bind(&self.holder)).await.map(drop)
    }

    /// Returns the id and the encoded message of each row that has the given key and destination. Omits a delayed row
    /// that is due, because a relay may be delivering it.
    pub(super) async fn find(&self, key: &str, destination: &str) -> sqlx::Result<Vec<(i64, Stored)>> {
        let select = "SELECT id, headers, body FROM corriere_outbox \
                      WHERE message_key = ? AND destination = ? AND due_at NOT BETWEEN 1 AND ?";
        let select = self.database.statement(select).bind(key).bind(destination).bind(self.now());
        self.database.fetch_all(select).await?.iter().map(number_and_message).collect()
    }

    /// Returns the due time and the encoded message of each row for `destination` that is not due yet.
    pub(super) async fn delayed(&self, destination: &str, limit: u32) -> sqlx::Result<Vec<(i64, Stored)>> {
        let select = "SELECT due_at, headers, body FROM corriere_outbox WHERE due_at > ? AND destination = ? \
                      ORDER BY due_at, id LIMIT ?";
        let select =
            self.database.statement(select).bind(self.now()).bind(destination).bind(i64::from(limit));
        self.database.fetch_all(select).await?.iter().map(number_and_message).collect()
    }

    /// Deletes a row. Returns `false` if the row no longer exists.
    pub(super) async fn delete(&self, id: i64) -> sqlx::Result<bool> {
        let delete = self.database.statement("DELETE FROM corriere_outbox WHERE id = ?");
        Ok(self.database.execute(delete.bind(id)).await? > 0)
    }

    /// Returns the expiry time of the relay lease, or `None` if no relay is publishing. The time changes with each
    /// batch.
    pub(super) async fn current_lease(&self) -> sqlx::Result<Option<i64>> {
        let select =
            "SELECT expires_at FROM corriere_outbox_lease WHERE expires_at BETWEEN {now} AND {now} + ?";
        let select = self.database.statement(select).bind(max_lease_millis(self.database.lease_length()));
        self.database.fetch_optional(select).await?.map(|row| row.try_get(0)).transpose()
    }

    fn delete_statement(&self, rows: &[RowIdentity]) -> String {
        let ids: Vec<_> = rows.iter().map(|row| row.id.to_string()).collect();
        let mut times: Vec<_> = rows.iter().map(|row| row.created_at.to_string()).collect();
        times.dedup();
        let is_from_batch = format!("created_at IN ({})", times.join(","));

        if self.database.dialect() != Dialect::MySql {
            return format!(
                "DELETE FROM corriere_outbox WHERE id IN ({}) AND {is_from_batch}",
                ids.join(",")
            );
        }
        // MySQL can execute an `IN` list as a table scan, which would wait for every uncommitted outbox row.
        format!(
            "DELETE o FROM (SELECT {} AS id) published \
             STRAIGHT_JOIN corriere_outbox o FORCE INDEX (PRIMARY) ON o.id = published.id \
             WHERE {is_from_batch}",
            ids.join(" AS id UNION ALL SELECT ")
        )
    }

    pub(super) async fn status(&self) -> sqlx::Result<OutboxStatus> {
        let select = "SELECT COUNT(*), COUNT(NULLIF(attempts, 0)), \
            COALESCE({now} - MIN(CASE WHEN due_at > created_at THEN due_at ELSE created_at END), 0) \
            FROM corriere_outbox WHERE due_at <= ?";
        let (pending, failing, lag): (i64, i64, i64) = FromRow::from_row(
            &self.database.fetch_one(self.database.statement(select).bind(self.now())).await?,
        )?;
        Ok(OutboxStatus {
            pending: pending.unsigned_abs(),
            failing: failing.unsigned_abs(),
            lag: duration(lag),
        })
    }

    /// Deletes up to about 100,000 expired inbox keys, and returns whether there were any. The limit keeps the transaction short.
    pub(super) async fn delete_expired_keys(&self, retention: Duration) -> sqlx::Result<bool> {
        let select = "SELECT COALESCE(MAX(processed_at), 0) FROM (SELECT processed_at FROM corriere_inbox \
                      WHERE processed_at < {now} - ? ORDER BY processed_at LIMIT 100000) expired";
        let select = self.database.statement(select).bind(millis(retention));
        let newest: i64 = self.database.fetch_one(select).await?.try_get(0)?;
        if newest > 0 {
            let delete = self.database.statement("DELETE FROM corriere_inbox WHERE processed_at <= ?");
            self.database.execute(delete.bind(newest)).await?;
        }
        Ok(newest > 0)
    }

    /// Fails if the database user lacks a privilege that the outbox or the inbox needs. Changes no rows.
    pub(super) async fn check_privileges(&self) -> sqlx::Result<()> {
        // SQLite has only the permissions of its file, so one statement checks them all.
        if self.database.dialect() == Dialect::Sqlite {
            return self.run("DELETE FROM corriere_outbox WHERE 1 = 0").await;
        }
        for statement in [
            "INSERT INTO corriere_outbox (created_at, message_key, destination, message_group, headers, body) \
             SELECT created_at, message_key, destination, message_group, headers, body FROM corriere_outbox WHERE 1 = 0",
            "UPDATE corriere_outbox SET attempts = 0 WHERE 1 = 0",
            "DELETE FROM corriere_outbox WHERE 1 = 0",
            "UPDATE corriere_outbox_lease SET holder = holder WHERE 1 = 0",
            "INSERT INTO corriere_inbox SELECT * FROM corriere_inbox WHERE 1 = 0",
            "UPDATE corriere_inbox SET processed_at = 0 WHERE 1 = 0",
            "DELETE FROM corriere_inbox WHERE 1 = 0",
            "INSERT INTO corriere_service SELECT * FROM corriere_service WHERE 1 = 0",
            "UPDATE corriere_service SET version = 0 WHERE 1 = 0",
            "DELETE FROM corriere_service WHERE 1 = 0",
            "INSERT INTO corriere_jobs SELECT * FROM corriere_jobs WHERE 1 = 0",
            "UPDATE corriere_jobs SET claimed = 0 WHERE 1 = 0",
        ] {
            self.run(statement).await?;
        }
        Ok(())
    }
}

/// Adds the only row of `corriere_outbox_lease` if it is missing, as in a new database or a copy without rows.
pub(super) async fn add_lease_row(database: &Database) -> sqlx::Result<()> {
    let row = "INTO corriere_outbox_lease (id, holder, expires_at, broker, broker_renewed_at) VALUES (1, '', 0, '', 0)";
    database.execute(database.statement(&insert_if_new(database.dialect(), row))).await.map(drop)
}

/// Returns a row of a batch with the size of its message.
fn read_row(row: &AnyRow) -> sqlx::Result<(OutboxRow, usize)> {
    // Key columns are binary in MySQL and text in the other databases.
    let group = row.try_get(1).map(String::into_bytes).or_else(|_| row.try_get(1))?;
    let message = stored(row, 4)?;
    let size = message.size();
    let was_delayed = row.try_get::<i64, _>(3)? > 0;
    let identity = RowIdentity { id: row.try_get(0)?, created_at: row.try_get(6)? };
    Ok((OutboxRow { identity, group, age: duration(row.try_get(2)?), was_delayed, message }, size))
}

fn number_and_message(row: &AnyRow) -> sqlx::Result<(i64, Stored)> {
    Ok((row.try_get(0)?, stored(row, 1)?))
}

/// Returns the SQL `LIMIT` for selecting a batch, given the average message size in bytes. A fixed limit
/// would make the relay repeatedly fetch large rows, only to discard those that do not fit in the batch.
fn row_limit(average_size: usize) -> usize {
    // Rounding keeps the number of distinct prepared statements small.
    (MAX_BATCH_BYTES / average_size.max(1)).next_power_of_two().min(MAX_BATCH_ROWS)
}

/// Returns the longest time that a valid relay lease can have left. A lease with more was taken before the database's
/// clock was set back. The margin allows for a slow statement, and for a holder with a longer `lease`.
fn max_lease_millis(lease: Duration) -> i64 {
    millis(lease.saturating_add(Duration::from_secs(60)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_rows_are_fetched_at_a_time_when_messages_are_large() {
        assert_eq!([0, 1 << 10, 1 << 20, 1 << 30].map(row_limit), [1_000, 1_000, 16, 1]);
    }
}
