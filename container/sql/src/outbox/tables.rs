//! The outbox and inbox tables, and the statements that the background tasks run on them.
//!
//! [`Tables`] describes how a relay publishes a batch, and which invariants the statements must
//! keep.
//!
//! # Placeholders and clocks
//!
//! The statements are portable SQL, which `Database::statement` translates for each database.
//! `{serial}`, `{key}`, `{text}` and `{blob}` become column types. `{now}` becomes the database's
//! current time, and is written `{{now}}` inside `format!`.
//!
//! Times are stored as milliseconds since the Unix epoch, and come from two clocks. The column
//! `due_at` uses the application's clock, so the time to compare it with is bound as a parameter.
//! The other times of the outbox, the relay lease and the inbox use the database's clock.

use std::ops::RangeInclusive;
use std::time::Duration;

use corriere_core::{Clock, Timestamp};
use corriere_database::{Dialect, Schema, column};
use corriere_provider_kit::plain::row::Stored;
use sqlx::any::AnyRow;
use sqlx::query::Query;
use sqlx::{FromRow, Row};

use super::row::stored;
use crate::database::columns::{duration, millis, text};
use crate::database::{Database, insert_if_new};

/// The tables of the outbox, the inbox, the service's shared state and the jobs.
pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "outbox",
    versions: &[&[
        // One row for each message that has not been published yet.
        //
        // - `message_key` identifies the message when the application cancels it.
        // - `message_group` is the same for all rows that must be published in order. It is empty
        //   if the row needs no order.
        // - `due_at` is 0 unless the outbox delays the message. In that case, it is the time on the
        //   application's clock at which the message is due.
        // - `attempts`, `retry_at` and `last_error` record the failed attempts to publish the row.
        "CREATE TABLE IF NOT EXISTS corriere_outbox (id {serial}, created_at BIGINT NOT NULL, \
         message_key {key} NOT NULL, destination {key} NOT NULL, message_group {key} NOT NULL, \
         due_at BIGINT NOT NULL DEFAULT 0, attempts BIGINT NOT NULL DEFAULT 0, retry_at BIGINT NOT NULL DEFAULT 0, \
         last_error TEXT, headers {text} NOT NULL, body {blob} NOT NULL)",
        // Lets `due_rows` check whether a group has a row that is waiting for a retry.
        "CREATE INDEX corriere_outbox_group ON corriere_outbox (message_group, retry_at)",
        // Finds the row of a message that is being cancelled.
        "CREATE INDEX corriere_outbox_key ON corriere_outbox (message_key)",
        // Provides the order in which the relay reads the rows.
        "CREATE INDEX corriere_outbox_due ON corriere_outbox (due_at, id)",
        // This table has a single row. `holder` and `expires_at` are the relay lease. `broker` and
        // `broker_renewed_at` record which broker the outbox publishes to (see
        // `relay::broker_record`). After the relay's name, `holder` has the range of ids that
        // `Lease::has_in_flight` reads.
        "CREATE TABLE IF NOT EXISTS corriere_outbox_lease (id BIGINT PRIMARY KEY, holder {key} NOT NULL, \
         expires_at BIGINT NOT NULL, broker {key} NOT NULL, broker_renewed_at BIGINT NOT NULL)",
        // The deduplication keys of processed messages. The primary key rejects a duplicate.
        "CREATE TABLE IF NOT EXISTS corriere_inbox (listener {key} NOT NULL, message_key {key} NOT NULL, \
         processed_at BIGINT NOT NULL, PRIMARY KEY (listener, message_key))",
        // Finds the keys that are older than the retention time.
        "CREATE INDEX corriere_inbox_age ON corriere_inbox (processed_at)",
        // The state that the instances of a service share (see `database::service_store`,
        // `database::leases` and `tracked::last_attempts`).
        "CREATE TABLE IF NOT EXISTS corriere_service (kind {key} NOT NULL, name {key} NOT NULL, version BIGINT NOT NULL, \
         content {blob} NOT NULL, expires_at BIGINT NOT NULL, PRIMARY KEY (kind, name))",
        // The progress of each recurring job (see `jobs`).
        "CREATE TABLE IF NOT EXISTS corriere_jobs (job {key} PRIMARY KEY, claimed BIGINT NOT NULL, \
         completed BIGINT NOT NULL, failed BIGINT NOT NULL, next_run BIGINT NOT NULL DEFAULT 0)",
    ]],
    routines: &[],
    oldest_compatible: 1,
};

/// Returns the `FROM` and `WHERE` clauses that select the rows that can be published now.
///
/// The only parameter is the application's time. Callers may append conditions with `AND`. A row is
/// selected if all of the following are true:
///
/// 1. The row is not delayed, or its due time has come.
/// 2. The row is not waiting for a retry.
/// 3. The row has no message group, or no row of its group is waiting for a retry. A failed row
///    therefore blocks only its own group.
///
/// A row counts as waiting only if its `retry_at` is within the next minute. No retry is delayed
/// for longer, so a later `retry_at` must have been written before the database's clock was set
/// back.
fn due_rows(dialect: Dialect) -> String {
    let group_is_free = match dialect {
        // In a subquery, MySQL uses no index for a range, so it would read the whole group for each
        // row. It goes straight to the latest retry, but only if the order names both columns.
        Dialect::MySql => {
            "COALESCE((SELECT b.retry_at FROM corriere_outbox b \
             WHERE b.message_group = o.message_group AND b.retry_at <= {now} + 60000 \
             ORDER BY b.message_group DESC, b.retry_at DESC LIMIT 1), 0) <= {now}"
        }
        _ => {
            "NOT EXISTS (SELECT 1 FROM corriere_outbox b WHERE b.message_group = o.message_group \
             AND b.retry_at BETWEEN {now} + 1 AND {now} + 60000)"
        }
    };
    format!(
        "FROM corriere_outbox o WHERE due_at <= ? \
         AND retry_at NOT BETWEEN {{now}} + 1 AND {{now}} + 60000 \
         AND (message_group = '' OR {group_is_free})"
    )
}

/// The backlog of an outbox: the messages that are still waiting to be published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The number of committed rows that are due but have not been published.
    pub pending: u64,
    /// The number of pending rows that the relay has failed to publish at least once.
    pub failing: u64,
    /// The age of the oldest pending row, or zero if no row is pending.
    pub lag: Duration,
}

/// Identifies an outbox row by its id and its creation time.
///
/// The id alone is not enough. After a database failover, the promoted replica can give the same id
/// to another message.
#[derive(Clone, Copy)]
pub(super) struct RowIdentity {
    pub(super) id: i64,
    pub(super) created_at: i64,
}

/// A row that the relay has read in order to publish it.
pub(super) struct OutboxRow {
    pub(super) identity: RowIdentity,
    pub(super) destination: String,
    /// The key of the message group. It is empty for an ungrouped message.
    pub(super) group: String,
    /// The time since the row was written, according to the database's clock.
    pub(super) age: Duration,
    /// The time until which the outbox has delayed the message, or 0 if it has not.
    pub(super) due_at: i64,
    pub(super) message: Stored,
}

impl OutboxRow {
    /// Returns the name of the row's *stream*, which is its group or else its destination.
    pub(super) fn stream(&self) -> &str {
        if self.group.is_empty() {
            &self.destination
        } else {
            &self.group
        }
    }
}

/// The due rows that [`Tables::read`] returns.
pub(super) struct Selection<'a> {
    pub(super) delays: Delays,
    pub(super) max_rows: usize,
    /// The total size of the messages. The last row may exceed the limit.
    pub(super) max_bytes: usize,
    pub(super) skipped: &'a Skipped,
}

#[derive(Clone, Copy)]
pub(super) enum Delays {
    /// The rows that the outbox has not delayed.
    None,
    Elapsed,
}

/// The destinations and the [streams](OutboxRow::stream) that a query leaves out.
#[derive(Clone, Default)]
pub(super) struct Skipped {
    pub(super) destinations: Vec<String>,
    pub(super) streams: Vec<String>,
}

impl Skipped {
    pub(super) fn len(&self) -> usize {
        self.destinations.len() + self.streams.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// What has become of the rows that the relay has read. A row that is in none of the lists stays as
/// it is.
#[derive(Default)]
pub(super) struct Outcomes {
    /// The rows that the relay has finished with, and that can be deleted.
    pub(super) published: Vec<RowIdentity>,
    /// The rows that must wait in the outbox because the broker cannot delay them, with their due
    /// times.
    pub(super) delayed: Vec<(RowIdentity, Timestamp)>,
    /// The identity and the error text of each failed row.
    pub(super) failed: Vec<(RowIdentity, String)>,
}

impl Outcomes {
    pub(super) fn append(&mut self, other: &mut Self) {
        self.published.append(&mut other.published);
        self.delayed.append(&mut other.delayed);
        self.failed.append(&mut other.failed);
    }
}

/// The due rows of one destination.
#[derive(Debug)]
pub(super) struct Backlog {
    pub(super) rows: i64,
    /// The lowest id and the earliest due time. One of them changes when the next row leaves.
    pub(super) front: (i64, i64),
}

/// A relay lease that has not expired.
pub(super) struct Lease {
    /// The expiry time, which changes at each renewal.
    pub(super) expires_at: i64,
    holder: String,
}

impl Lease {
    /// Returns whether the holder had read the row with this `id` before its latest renewal, and
    /// was still publishing it.
    pub(super) fn has_in_flight(&self, id: i64) -> bool {
        let ids = || {
            let (first, last) = self.holder.split_once(' ')?.1.split_once('-')?;
            Some(first.parse::<i64>().ok()?..=last.parse().ok()?)
        };
        ids().is_some_and(|ids| ids.contains(&id))
    }
}

/// Runs the relay's statements on the outbox and inbox tables.
///
/// # Publishing a batch
///
/// Every process that shares the database runs a relay. The relays take turns through the *relay
/// lease*, which gives its holder the right to publish for a limited time. A relay takes these
/// steps:
///
/// 1. [`Self::has_due_rows`] checks for work without taking the lease.
/// 2. [`Self::claim_lease`] takes the lease. The relay renews it during the next steps.
/// 3. [`Self::read`] returns rows, which it neither locks nor marks. The relay sends their messages
///    to the broker, and [`Self::record`] writes the outcomes. This step repeats.
/// 4. [`Self::release_lease`] lets the other relays in, once no row is due or unconfirmed.
///
/// # Invariants
///
/// - The relay deletes a row only after the broker has confirmed its message, or has reported that
///   its temporary destination no longer exists. If a relay crashes before that, its lease
///   expires and the rows are published again. Delivery is therefore at least once.
/// - While a row waits for a retry, no row of its message group is read. Otherwise, later
///   messages would overtake the failed message.
/// - The retry backoff in `record` must not exceed the 60,000 ms in [`due_rows`]. A row with a
///   longer backoff would count as due immediately.
/// - `record` matches rows by both parts of their [`RowIdentity`], so that it does not delete an
///   unpublished message after a failover.
/// - Unless it expires, the lease is held from before the rows are read until after they are sent.
///   The cancellation of a scheduled message relies on this (see [`Self::current_lease`]).
/// - Each of these methods must be safe to repeat, because the relay calls it again when the
///   database connections are replaced.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) database: Database,
    /// The application's clock, to which the rows' due times refer.
    pub(super) clock: Clock,
    /// The name under which this process holds the relay lease.
    pub(super) holder: String,
}

impl Tables {
    /// Returns the application's time, for comparisons with `due_at`.
    fn now(&self) -> i64 {
        column(self.clock.now())
    }

    /// Returns whether any row can be published now.
    pub(super) async fn has_due_rows(&self) -> sqlx::Result<bool> {
        let due_rows = due_rows(self.database.dialect());
        let select = self
            .database
            .statement(&format!("SELECT id {due_rows} ORDER BY due_at, id LIMIT 1"));
        Ok(self
            .database
            .fetch_optional(select.bind(self.now()))
            .await?
            .is_some())
    }

    /// Fails if the database cannot be written. Changes no rows.
    pub(super) async fn probe(&self) -> sqlx::Result<()> {
        if self.database.dialect() == Dialect::Sqlite {
            // On SQLite, a write would wait for the transaction of a running handler.
            return self.has_due_rows().await.map(drop);
        }

        // A read-only server rejects an `UPDATE` even if it matches no row.
        self.run("UPDATE corriere_outbox_lease SET holder = holder WHERE 1 = 0")
            .await
    }

    /// Runs a statement that has no arguments.
    async fn run(&self, statement: &str) -> sqlx::Result<()> {
        self.database
            .execute(self.database.statement(statement))
            .await
            .map(drop)
    }

    /// Takes or renews the relay lease, and names the scheduled rows that are `in_flight` in its
    /// holder.
    ///
    /// Returns `false` if another relay holds the lease, or if `broker` is given and the database
    /// has recorded a different broker.
    pub(super) async fn claim_lease(
        &self,
        broker: Option<String>,
        in_flight: Option<RangeInclusive<i64>>,
    ) -> sqlx::Result<bool> {
        // A single `UPDATE` checks and takes the lease, so only one of several competing relays
        // succeeds. The lease is available in three cases: this relay already holds it, it has
        // expired or been released, or its expiry is too far ahead to be valid (see
        // `max_lease_millis`).
        let acquire = format!(
            "UPDATE corriere_outbox_lease SET holder = ?, expires_at = {{now}} + ? \
             WHERE (holder LIKE ? OR expires_at NOT BETWEEN {{now}} AND {{now}} + ?) {}",
            if broker.is_some() {
                "AND broker = ?"
            } else {
                ""
            }
        );
        let lease = self.database.lease_length();
        let ids = in_flight.map(|ids| format!("{}-{}", ids.start(), ids.end()));
        let acquire = self
            .database
            .statement(&acquire)
            .bind(format!("{} {}", self.holder, ids.unwrap_or_default()))
            .bind(millis(lease))
            .bind(self.holder_pattern())
            .bind(max_lease_millis(lease));
        let acquire = broker.into_iter().fold(acquire, Query::bind);
        Ok(self.database.execute(acquire).await? > 0)
    }

    /// Releases the relay lease, unless it has expired and another relay has taken it.
    pub(super) async fn release_lease(&self) -> sqlx::Result<()> {
        let release = "UPDATE corriere_outbox_lease SET expires_at = 0 WHERE holder LIKE ?";
        let release = self.database.statement(release).bind(self.holder_pattern());
        self.database.execute(release).await.map(drop)
    }

    fn holder_pattern(&self) -> String {
        format!("{} %", self.holder)
    }

    /// Returns the selected rows by due time, and then in insertion order.
    pub(super) async fn read(&self, selection: &Selection<'_>) -> sqlx::Result<Vec<OutboxRow>> {
        const STREAM: &str = "CASE WHEN message_group = '' THEN destination ELSE message_group END";
        let skipped = selection.skipped;
        let none_of = |column: &str, names: &[String]| match names.len() {
            0 => String::new(),
            count => format!("AND {column} NOT IN (?{})", ", ?".repeat(count - 1)),
        };

        let due_rows = due_rows(self.database.dialect());
        // `read_batch_row` reads these columns by position.
        let mut select = format!(
            "SELECT id, message_group, {{now}} - created_at, due_at, headers, body, created_at, destination \
             {due_rows} AND {} {} {} ORDER BY due_at, id LIMIT {}",
            match selection.delays {
                Delays::None => "due_at = 0",
                Delays::Elapsed => "due_at > 0",
            },
            none_of("destination", &skipped.destinations),
            none_of(STREAM, &skipped.streams),
            selection.max_rows
        );
        if self.database.dialect() == Dialect::Sqlite {
            // SQLite reads its clock again after each row that it returns. A retry could become due
            // meanwhile, and the rest of its group would then be returned without it.
            let query = select.replace("{now}", "(SELECT now FROM clock)");
            select = format!("WITH clock AS MATERIALIZED (SELECT {{now}} AS now) {query}");
        }
        // The many statements with long lists would push useful ones out of the cache.
        let select = self.database.statement(&select).bind(self.now());
        let select = select.persistent(skipped.len() <= 1);
        let names = skipped.destinations.iter().chain(&skipped.streams);
        let select = names.cloned().fold(select, Query::bind);
        self.database
            .fetch_page(select, selection.max_bytes, read_batch_row)
            .await
    }

    /// Deletes the published rows, gives the delayed rows their due time, and schedules the failed
    /// rows for a retry.
    ///
    /// Each statement commits by itself, so that a process that stalls here holds no database
    /// locks.
    ///
    /// Unless `backs_off` is set, a failed row is due again at once.
    pub(super) async fn record(&self, result: &Outcomes, backs_off: bool) -> sqlx::Result<()> {
        if !result.published.is_empty() {
            // The statement contains the ids of this batch, so it is never used again. Caching it
            // would push a useful prepared statement out of the cache.
            let delete = self
                .database
                .statement(&self.delete_statement(&result.published))
                .persistent(false);
            self.database.execute(delete).await?;
        }

        // Setting `due_at` hides a row from `due_rows` until that time. When the row is read
        // again, the nonzero value tells the relay that the delay is already over.
        for (row, due) in &result.delayed {
            let delay = self
                .database
                .statement("UPDATE corriere_outbox SET due_at = ? WHERE id = ? AND created_at = ?");
            self.database
                .execute(delay.bind(column(*due)).bind(row.id).bind(row.created_at))
                .await?;
        }

        for (row, error) in &result.failed {
            // The backoff grows from 1 s to about 1 min. It is a base of 1,000 to 1,499 ms,
            // multiplied by 1, 2, 5, 10, 17, 26, 37, and from then on by 40.
            //
            // The base varies with the row's id and attempt, which provides jitter. If one row
            // breaks the connection to the broker, other rows of its batch fail with it. The jitter
            // gives those rows different retry times from the row that caused the failure.
            //
            // `attempts` is assigned last, because MySQL would use its new value in any later
            // assignment.
            let postpone = "UPDATE corriere_outbox SET last_error = ?, \
                retry_at = {now} + (1000 + id * (attempts + 1) * 131 % 500) \
                    * CASE WHEN attempts < 7 THEN 1 + attempts * attempts ELSE 40 END * ?, \
                attempts = attempts + 1 WHERE id = ? AND created_at = ?";

            // The error is reduced to printable ASCII, which is valid in every database encoding.
            let printable = |c| if (' '..='~').contains(&c) { c } else { '?' };
            let error: String = error.chars().take(1_000).map(printable).collect();
            let postpone = self.database.statement(postpone).bind(error);
            let postpone = postpone.bind(i64::from(backs_off));
            self.database
                .execute(postpone.bind(row.id).bind(row.created_at))
                .await?;
        }
        Ok(())
    }

    /// Returns the id and the encoded message of each row that has the given key and destination.
    ///
    /// A delayed row that has become due (its `due_at` is between 1 and now) is left out, because a
    /// relay may be delivering it.
    pub(super) async fn find(
        &self,
        key: &str,
        destination: &str,
    ) -> sqlx::Result<Vec<(i64, Stored)>> {
        let select = "SELECT id, headers, body FROM corriere_outbox \
                      WHERE message_key = ? AND destination = ? AND due_at NOT BETWEEN 1 AND ?";
        let select = self
            .database
            .statement(select)
            .bind(key)
            .bind(destination)
            .bind(self.now());
        self.database
            .fetch_all(select)
            .await?
            .iter()
            .map(read_integer_and_message)
            .collect()
    }

    /// Returns the due time and the encoded message of up to `limit` rows for `destination` that
    /// are not due yet, earliest first.
    pub(super) async fn delayed(
        &self,
        destination: &str,
        limit: u32,
    ) -> sqlx::Result<Vec<(i64, Stored)>> {
        let select = "SELECT due_at, headers, body FROM corriere_outbox WHERE due_at > ? AND destination = ? \
                      ORDER BY due_at, id LIMIT ?";
        let select = self
            .database
            .statement(select)
            .bind(self.now())
            .bind(destination)
            .bind(i64::from(limit));
        self.database
            .fetch_all(select)
            .await?
            .iter()
            .map(read_integer_and_message)
            .collect()
    }

    /// Deletes a row. Returns `false` if the row no longer exists.
    pub(super) async fn delete(&self, id: i64) -> sqlx::Result<bool> {
        let delete = self
            .database
            .statement("DELETE FROM corriere_outbox WHERE id = ?");
        Ok(self.database.execute(delete.bind(id)).await? > 0)
    }

    /// Returns the relay lease, or `None` if no relay is publishing.
    ///
    /// A caller that has deleted a row can wait for a lease with another expiry time that does not
    /// have the row in flight. By then, any relay that had already read the row has finished with
    /// it, or has lost its lease.
    pub(super) async fn current_lease(&self) -> sqlx::Result<Option<Lease>> {
        let select = "SELECT expires_at, holder FROM corriere_outbox_lease WHERE expires_at BETWEEN {now} AND {now} + ?";
        let select = self
            .database
            .statement(select)
            .bind(max_lease_millis(self.database.lease_length()));
        let Some(row) = self.database.fetch_optional(select).await? else {
            return Ok(None);
        };
        Ok(Some(Lease {
            expires_at: row.try_get(0)?,
            holder: text(&row, 1)?,
        }))
    }

    /// Builds the statement that deletes the published `rows`. The slice must not be empty.
    ///
    /// The statement deletes a row if both its id and its creation time occur in `rows`. These
    /// values are integers, so it is safe to write them into the SQL text.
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
        // MySQL can execute an `IN` list as a table scan, which would wait for every uncommitted
        // outbox row. The ids are therefore turned into a derived table. `STRAIGHT_JOIN` makes
        // MySQL read that table first, and `FORCE INDEX` makes it look up each id by primary key.
        format!(
            "DELETE o FROM (SELECT {} AS id) published \
             STRAIGHT_JOIN corriere_outbox o FORCE INDEX (PRIMARY) ON o.id = published.id \
             WHERE {is_from_batch}",
            ids.join(" AS id UNION ALL SELECT ")
        )
    }

    /// Measures the backlog. Rows that wait for a retry are included, but rows that are not due yet
    /// are not.
    pub(super) async fn status(&self) -> sqlx::Result<OutboxStatus> {
        // `NULLIF` keeps the rows without a failed attempt out of the second count. The lag of a
        // delayed row is measured from its due time, so that an intended delay does not count as
        // lag.
        let select = "SELECT COUNT(*), COUNT(NULLIF(attempts, 0)), \
            COALESCE({now} - MIN(CASE WHEN due_at > created_at THEN due_at ELSE created_at END), 0) \
            FROM corriere_outbox WHERE due_at <= ?";
        let (pending, failing, lag): (i64, i64, i64) = FromRow::from_row(
            &self
                .database
                .fetch_one(self.database.statement(select).bind(self.now()))
                .await?,
        )?;

        Ok(OutboxStatus {
            pending: pending.unsigned_abs(),
            failing: failing.unsigned_abs(),
            lag: duration(lag),
        })
    }

    /// Returns the backlogs of the 100 destinations with the oldest due rows.
    pub(super) async fn backlogs(&self) -> sqlx::Result<Vec<(String, Backlog)>> {
        let select = "SELECT destination, COUNT(*), MIN(id), COALESCE(MIN(NULLIF(due_at, 0)), 0) FROM corriere_outbox \
                      WHERE due_at <= ? GROUP BY destination ORDER BY MIN(id) LIMIT 100";
        let select = self.database.statement(select).bind(self.now());
        let read = |row: &AnyRow| {
            let backlog = Backlog {
                rows: row.try_get(1)?,
                front: (row.try_get(2)?, row.try_get(3)?),
            };
            Ok((text(row, 0)?, backlog))
        };
        self.database
            .fetch_all(select)
            .await?
            .iter()
            .map(read)
            .collect()
    }

    /// Deletes up to about 100,000 inbox keys that are older than `retention`, and returns whether
    /// there were any.
    ///
    /// The limit keeps the transaction short.
    pub(super) async fn delete_expired_keys(&self, retention: Duration) -> sqlx::Result<bool> {
        // `DELETE` has no portable `LIMIT`. This query finds the time of the newest key among the
        // 100,000 oldest expired keys, or 0 if no key has expired. All keys up to that time are
        // then deleted. Keys can share a time, which is why the limit is approximate.
        let select = "SELECT COALESCE(MAX(processed_at), 0) FROM (SELECT processed_at FROM corriere_inbox \
                      WHERE processed_at < {now} - ? ORDER BY processed_at LIMIT 100000) expired";
        let select = self.database.statement(select).bind(millis(retention));
        let newest: i64 = self.database.fetch_one(select).await?.try_get(0)?;

        if newest > 0 {
            let delete = self
                .database
                .statement("DELETE FROM corriere_inbox WHERE processed_at <= ?");
            self.database.execute(delete.bind(newest)).await?;
        }

        Ok(newest > 0)
    }

    /// Fails if the database user lacks a privilege that the outbox or the inbox needs. Changes no
    /// rows.
    pub(super) async fn check_privileges(&self) -> sqlx::Result<()> {
        // SQLite has only the permissions of its file, so one statement checks them all.
        if self.database.dialect() == Dialect::Sqlite {
            return self.run("DELETE FROM corriere_outbox WHERE 1 = 0").await;
        }

        // The database checks the privileges for each statement, although `WHERE 1 = 0` matches no
        // row.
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

/// Inserts the single row of `corriere_outbox_lease` if it is missing.
///
/// The row is missing in a new database, and in a database that was copied without its data.
/// Without the row, no relay can take the lease.
pub(super) async fn add_lease_row(database: &Database) -> sqlx::Result<()> {
    let row = "INTO corriere_outbox_lease (id, holder, expires_at, broker, broker_renewed_at) VALUES (1, '', 0, '', 0)";
    database
        .execute(database.statement(&insert_if_new(database.dialect(), row)))
        .await
        .map(drop)
}

/// Decodes a row that [`Tables::read`] has selected. Also returns the size of its message in bytes.
fn read_batch_row(row: &AnyRow) -> sqlx::Result<(OutboxRow, usize)> {
    let row = OutboxRow {
        identity: RowIdentity {
            id: row.try_get(0)?,
            created_at: row.try_get(6)?,
        },
        destination: text(row, 7)?,
        group: text(row, 1)?,
        age: duration(row.try_get(2)?),
        due_at: row.try_get(3)?,
        message: stored(row, 4)?,
    };
    let size = row.message.size();
    Ok((row, size))
}

/// Decodes a row whose columns are an integer (an id or a due time), `headers` and `body`.
fn read_integer_and_message(row: &AnyRow) -> sqlx::Result<(i64, Stored)> {
    Ok((row.try_get(0)?, stored(row, 1)?))
}

/// Returns the longest time that a valid relay lease can have left, in milliseconds.
///
/// A lease with more time left was taken before the database's clock was set back, and counts as
/// expired. The margin of one minute allows for a slow statement, and for a holder that is
/// configured with a longer `lease`.
fn max_lease_millis(lease: Duration) -> i64 {
    millis(lease.saturating_add(Duration::from_secs(60)))
}

#[cfg(all(test, feature = "sqlite"))]
mod tests {
    use corriere_database::DataSource;

    use super::*;

    #[tokio::test]
    async fn retry_that_becomes_due_during_a_read_is_not_overtaken() {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}/outbox.db", directory.path().display());
        let source = DataSource::from_url(&url).unwrap();
        let (database, _tasks) = Database::new(source, Duration::from_secs(10), false);
        let tables = Tables {
            database,
            clock: Clock::system(),
            holder: String::new(),
        };
        tables.run(SCHEMA.versions[0][0]).await.unwrap();
        tables.run(SCHEMA.versions[0][3]).await.unwrap();
        // The first and the last row share a group.
        let insert = "WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < 400) \
            INSERT INTO corriere_outbox (created_at, message_key, destination, message_group, headers, body) \
            SELECT 0, id, 'queue://q', IIF(id IN (1, 400), 'g', ''), '{}', x'00' FROM ids";
        tables.run(insert).await.unwrap();

        let selection = Selection {
            delays: Delays::None,
            max_rows: 500,
            max_bytes: 1 << 20,
            skipped: &Skipped::default(),
        };
        for _ in 0..20 {
            let fail = "UPDATE corriere_outbox SET retry_at = {now} + 30 WHERE id = 1";
            tables.run(fail).await.unwrap();
            let mut rows = 398;
            while rows == 398 {
                rows = tables.read(&selection).await.unwrap().len();
            }
            assert_eq!(rows, 400);
        }
    }
}
