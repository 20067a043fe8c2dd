//! The tables of stored schedules, tracked messages, unique keys, spares, fan-outs and group rates.
//!
//! This module defines the tables, their clock, and the statements that both senders and listeners
//! run. It sends no message.
//!
//! Times are milliseconds since the Unix epoch by the database's clock, so that an instance with a
//! fast clock skips nothing. Only a manual clock replaces that clock.
//!
//! A statement that names its rows by id tests their state only with `NOT IN` or `<>`. With `IN`,
//! PostgreSQL could choose the index of the states, and would then scan the whole backlog.

mod rows;

use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ClockInternals;
use corriere_core::{Clock, Destination, Timestamp};
use corriere_database::{Dialect, Schema, SqlError};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::rows::{ALL_STATES, MAX_IDS, UNFINISHED_STATES, touch_unfinished};
use crate::database::{Bound, Database, columns};

pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "job_tables",
    versions: &[
        &[
            // `id` is the digest of the destination and the key. `retry_at` is 0 unless the due
            // occurrence has failed with `error`. Errors and labels are UTF-8 in every database.
            "CREATE TABLE IF NOT EXISTS corriere_schedules (id {key} PRIMARY KEY, \
         destination {key} NOT NULL, schedule_key {key} NOT NULL, recurrence {text} NOT NULL, \
         due_at BIGINT NOT NULL, retry_at BIGINT NOT NULL, error {blob}, \
         headers {text} NOT NULL, body {blob} NOT NULL)",
            "CREATE INDEX corriere_schedules_due ON corriere_schedules (retry_at, due_at)",
            "CREATE INDEX corriere_schedules_name ON corriere_schedules (destination, schedule_key)",
            // `fan_out` and `unique_key` hold an id of the following tables, or are empty.
            "CREATE TABLE IF NOT EXISTS corriere_tracked (id {key} PRIMARY KEY, \
         destination {key} NOT NULL, state {key} NOT NULL, attempts BIGINT NOT NULL, \
         fan_out {key} NOT NULL, unique_key {key} NOT NULL, start_frees_key BIGINT NOT NULL, \
         changed_at BIGINT NOT NULL, expires_at BIGINT NOT NULL, error {blob}, \
         is_result_too_large BIGINT NOT NULL DEFAULT 0, result_headers {text}, result_body {blob})",
            "CREATE INDEX corriere_tracked_state ON corriere_tracked (state, fan_out, expires_at)",
            // `id` is the digest of the destination and the key. `holder` is a tracked message.
            "CREATE TABLE IF NOT EXISTS corriere_unique_keys (id {key} PRIMARY KEY, \
         holder {key} NOT NULL, expires_at BIGINT NOT NULL)",
            "CREATE INDEX corriere_unique_keys_expiry ON corriere_unique_keys (expires_at)",
            // `closed_at` and `expires_at` are 0 until the summary is sent with `headers`.
            "CREATE TABLE IF NOT EXISTS corriere_fan_outs (id {key} PRIMARY KEY, \
         label {blob} NOT NULL, created_at BIGINT NOT NULL, deadline_at BIGINT NOT NULL, \
         closed_at BIGINT NOT NULL, expires_at BIGINT NOT NULL, headers {text} NOT NULL)",
            "CREATE INDEX corriere_fan_outs_expiry ON corriere_fan_outs (expires_at, deadline_at)",
            // `id` is the digest of the listener's control key and the group. `interval_us` is 0
            // unless the group has an override.
            "CREATE TABLE IF NOT EXISTS corriere_group_rates (id {key} PRIMARY KEY, \
         latest_us BIGINT NOT NULL, interval_us BIGINT NOT NULL, expires_at BIGINT NOT NULL)",
            "CREATE INDEX corriere_group_rates_expiry ON corriere_group_rates (interval_us, expires_at)",
        ],
        &[
            // A unique send that was dropped because `holder` had its key.
            "CREATE TABLE IF NOT EXISTS corriere_spare_messages (id {key} PRIMARY KEY, \
         holder {key} NOT NULL, unique_key {key} NOT NULL, start_frees_key BIGINT NOT NULL, \
         max_hold_ms BIGINT NOT NULL, headers {text} NOT NULL, body {blob} NOT NULL)",
            "CREATE INDEX corriere_spare_messages_holder ON corriere_spare_messages (holder)",
        ],
    ],
    routines: &[],
    oldest_compatible: 1,
};

/// How often the housekeeper looks for work that it has not been told about.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long an unfinished row remains after it was due or last changed, in milliseconds. This is no
/// setting, because that time is derived from the row's expiry.
pub(crate) const UNFINISHED_RETENTION: i64 = 30 * 24 * 3_600_000;
const MAX_ERROR_BYTES: usize = 4_096;

/// The tables of one data source.
#[derive(Debug)]
pub(crate) struct JobTables {
    pub(crate) database: Database,
    manual_clock: Option<Clock>,
    /// How long a row remains after its end, in milliseconds.
    pub(crate) retention: i64,
    /// The first and the last time at which this process expects the housekeeper to find work.
    alarms: Mutex<Option<(Instant, Instant)>>,
    alarms_changed: Notify,
}

impl JobTables {
    /// Creates or upgrades the tables.
    ///
    /// Returns `None` if the database refuses that, or their use. An application that does not use
    /// these features must still start with the rights that an earlier release needed.
    pub(crate) async fn open(
        database: &Database,
        clock: &Clock,
        retention: Duration,
    ) -> Result<Option<Arc<Self>>, SqlError> {
        let check = "SELECT 1 FROM corriere_schedules JOIN corriere_tracked ON 1 = 0 \
                     JOIN corriere_unique_keys ON 1 = 0 JOIN corriere_fan_outs ON 1 = 0 \
                     JOIN corriere_group_rates ON 1 = 0 JOIN corriere_spare_messages ON 1 = 0 \
                     WHERE 1 = 0";
        let opened = async {
            database.migrate(&SCHEMA).await?;
            let checked = database.fetch_all(database.statement(check)).await;
            checked.map_err(database.source().error("read the tables in"))
        };
        match opened.await {
            Ok(_) => {}
            Err(SqlError::Database { source, .. }) if is_access_error(&source) => {
                tracing::warn!(
                    database = %database.source(),
                    error = %source,
                    "stored schedules, tracked messages and `group_rate_limit` are off; to use \
                     them, let the user create and use tables; on PostgreSQL, you can instead run \
                     the script of `corriere::postgres::migrations` and grant access to its tables"
                );
                return Ok(None);
            }
            Err(error) => return Err(error),
        }

        Ok(Some(Arc::new(Self {
            database: database.clone(),
            manual_clock: clock.is_manual().then(|| clock.clone()),
            retention: columns::millis(retention),
            alarms: Mutex::default(),
            alarms_changed: Notify::new(),
        })))
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.database.dialect()
    }

    /// Begins a portable statement, in which `{now}` follows the clock of these tables.
    pub(crate) fn statement(&self, text: &str) -> Bound {
        let text = match &self.manual_clock {
            Some(clock) => text.replace("{now}", &clock.now().0.to_string()),
            None => text.to_owned(),
        };
        Bound::new(self.database.namespace().clone(), text)
    }

    /// Begins an `INSERT` that applies `assignments` to an existing row with the same `id`.
    ///
    /// In `assignments`, `existing.x` is the stored value, and `VALUES(x)` is the new one. On
    /// MySQL, an assignment sees the results of those before it.
    pub(crate) fn upsert(&self, table: &str, values: &str, assignments: &str) -> Bound {
        self.statement(&match self.dialect() {
            Dialect::MySql => {
                let assignments = assignments.replace("existing.", "");
                format!("INSERT INTO {table} {values} ON DUPLICATE KEY UPDATE {assignments}")
            }
            Dialect::Postgres | Dialect::Sqlite => {
                let assignments = assignments.replace("VALUES(", "(excluded.");
                format!(
                    "INSERT INTO {table} AS existing {values} \
                     ON CONFLICT (id) DO UPDATE SET {assignments}"
                )
            }
        })
    }

    /// Returns `clause`, except on SQLite, where a writing transaction locks the whole database.
    pub(crate) fn row_lock(&self, clause: &'static str) -> &'static str {
        match self.dialect() {
            Dialect::Postgres | Dialect::MySql => clause,
            Dialect::Sqlite => "",
        }
    }

    pub(crate) fn delete_schedule(&self, destination: &Destination, key: &str) -> Bound {
        let delete = self.statement("DELETE FROM corriere_schedules WHERE id = ?");
        delete.bind(row_id(&destination.to_string(), key))
    }

    /// Makes the housekeeper look for work after `delay`, unless its poll comes first anyway.
    pub(crate) fn wake_in(&self, delay: Duration) {
        if delay > POLL_INTERVAL {
            return;
        }
        let time = Instant::now() + delay;
        let mut alarms = self.alarms.lock();
        let (first, last) = alarms.unwrap_or((time, time));
        *alarms = Some((first.min(time), last.max(time)));
        if time <= first {
            self.alarms_changed.notify_one();
        }
    }

    /// Waits for `delay`, or for an earlier time that [`Self::wake_in`] has asked for.
    pub(crate) async fn sleep(&self, delay: Duration) {
        let end = Instant::now() + delay;
        loop {
            let time = self.alarms.lock().map_or(end, |(first, _)| first.min(end));
            tokio::select! {
                () = sleep_until(time) => break,
                () = self.alarms_changed.notified() => {}
            }
        }

        let now = Instant::now();
        let mut alarms = self.alarms.lock();
        *alarms = match *alarms {
            Some((first, last)) if first <= now => (last > now).then_some((last, last)),
            unchanged => unchanged,
        };
    }
}

/// Returns whether `error` says that a privilege or a table is missing, on PostgreSQL or MySQL.
fn is_access_error(error: &sqlx::Error) -> bool {
    let code = error
        .as_database_error()
        .and_then(sqlx::error::DatabaseError::code);
    matches!(code.as_deref(), Some("42501" | "42P01" | "42000" | "42S02"))
}

/// Returns the id of the row for `key` within `scope`. Every release must compute the same id.
pub(crate) fn row_id(scope: &str, key: &str) -> String {
    let digest = Sha256::digest(format!("{}:{scope}{key}", scope.len()));
    hex::encode(&digest[..16])
}

/// Returns the value of an `error` column.
pub(crate) fn error_column(error: &str) -> Vec<u8> {
    error.as_bytes()[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_vec()
}

pub(crate) fn timestamp(millis: i64) -> Timestamp {
    Timestamp(millis.max(0).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_ids_are_fixed() {
        assert_eq!(
            row_id("queue://reports", "vinet"),
            "208e05742336e997d6609dc789a7d03e"
        );
        assert_ne!(row_id("a", "bc"), row_id("ab", "c"));
    }
}
