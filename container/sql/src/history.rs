//! The table in which the instances of a service share the history of their listeners.
//!
//! The table has a connection of its own, so that a lock on it never takes a connection that the
//! service needs. Nothing connects unless a listener has the setting `history`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use corriere_container::history::{Candidates, HistoryTable, Record, Scan};
use corriere_core::Timestamp;
use corriere_database::{DataSource, Dialect, Schema, SqlError, column};
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Connection, Executor, Row};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::database::{Statement, columns};
use crate::dead_letters::id_column;

const CREATE: &[&str] = &[
    // `details` is UTF-8, whatever the database's encoding is.
    "CREATE TABLE IF NOT EXISTS corriere_history (id {serial}, listener {key} NOT NULL, \
     ended_at BIGINT NOT NULL, expires_at BIGINT NOT NULL, key_hash BIGINT NOT NULL, \
     dropped_bytes BIGINT NOT NULL, details {blob} NOT NULL, message {blob} NOT NULL)",
    "CREATE INDEX corriere_history_expiry ON corriere_history (expires_at)",
    // With the id in each index, finding the newest rows does not sort all matches.
    "CREATE INDEX corriere_history_listener ON corriere_history (listener, id)",
    "CREATE INDEX corriere_history_key ON corriere_history (key_hash, id)",
];

pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "history",
    versions: &[CREATE],
    routines: &[],
    oldest_compatible: 1,
};

const COLUMNS: &str = "listener, ended_at, expires_at, key_hash, dropped_bytes, details, message";
const MAX_ROWS: i64 = 1_000_000;
/// The number of rows that one statement deletes.
const PRUNED_ROWS: usize = 1_000;
/// The time limit for a database that does not answer. The server itself ends a wait for a lock
/// earlier, so that abandoned statements do not pile up behind that lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct SqlHistory {
    source: DataSource,
    /// The idle connection. A statement takes it out, so an error or a cancellation closes it.
    connection: Mutex<Option<AnyConnection>>,
}

impl SqlHistory {
    /// Creates the handle for the application's database `source`, without connecting.
    pub(crate) fn new(source: &DataSource) -> Result<Self, SqlError> {
        let mut source = source.clone();
        // SQLite has one writer at a time. An insert into the application's file would fail a
        // handler's transaction that has read, and then writes.
        if source.dialect() == Dialect::Sqlite {
            let url = source.driver_url();
            let (file, options) = url.split_once('?').unwrap_or((url, ""));
            // Without its `mode`, the URL lets the driver create the file.
            let options = Vec::from_iter(options.split('&').filter(|it| !it.starts_with("mode=")));
            source = DataSource::from_url(&format!("{file}.history?{}", options.join("&")))?;
        }
        Ok(Self {
            source,
            connection: Mutex::default(),
        })
    }

    fn statement(&self, sql: &str) -> Statement<'static> {
        // The statements differ in their numbers of rows and ids, so caching them gains nothing.
        // Each run is also planned for its own listener, which may be rare or common.
        sqlx::query(self.source.namespace().sql(sql)).persistent(false)
    }

    /// Runs `statement`, or only connects if it is `None`.
    async fn run(&self, statement: Option<Statement<'_>>) -> Result<Vec<AnyRow>> {
        let run = async {
            let mut idle = self.connection.lock().await;
            let mut reused = idle.take();
            // Without this check, a restart of the database would cost the next batch of records.
            if let Some(connection) = &mut reused
                && connection.ping().await.is_err()
            {
                reused = None;
            }
            let mut connection = match reused {
                Some(connection) => connection,
                None => self.open().await?,
            };
            let rows = match statement {
                Some(statement) => self.run_on(&mut connection, statement).await?,
                None => Vec::new(),
            };
            *idle = Some(connection);
            anyhow::Ok(rows)
        };
        let result = timeout(RESPONSE_TIMEOUT, run).await;
        let result = result.with_context(|| format!("no answer within {RESPONSE_TIMEOUT:?}"));
        result
            .flatten()
            .with_context(|| format!("table `corriere_history` in `{}`", self.source))
    }

    async fn fetch(&self, statement: Statement<'_>) -> Result<Vec<AnyRow>> {
        self.run(Some(statement)).await
    }

    async fn run_on(
        &self,
        connection: &mut AnyConnection,
        statement: Statement<'_>,
    ) -> sqlx::Result<Vec<AnyRow>> {
        if self.source.dialect() != Dialect::Postgres {
            return statement.fetch_all(connection).await;
        }
        // The limits are local to a transaction, because a pooler shares the session with others.
        let begin = "BEGIN; SET LOCAL lock_timeout = '1s'; SET LOCAL statement_timeout = '10s'";
        connection.execute(begin).await?;
        let rows = statement.fetch_all(&mut *connection).await?;
        connection.execute("COMMIT").await?;
        Ok(rows)
    }

    /// Opens a connection, and checks that the table can be read.
    async fn open(&self) -> Result<AnyConnection> {
        let mut connection = self.source.connect_read_committed().await?;
        let limits = match self.source.dialect() {
            Dialect::Postgres => None,
            Dialect::MySql => Some("SET lock_wait_timeout = 1, innodb_lock_wait_timeout = 1"),
            Dialect::Sqlite => Some("PRAGMA busy_timeout = 1000"),
        };
        if let Some(limits) = limits {
            connection.execute(limits).await?;
        }
        SCHEMA.migrate_on(&mut connection, &self.source).await?;

        let nothing = self.statement("SELECT id FROM corriere_history WHERE id = 0");
        match self.run_on(&mut connection, nothing).await {
            Err(error) if is_missing_table(&error) => self.recreate(&mut connection).await?,
            result => _ = result?,
        }
        Ok(connection)
    }

    /// Creates the table again after an operator has dropped it. The migration does not, because
    /// its version is still recorded.
    async fn recreate(&self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        if self.source.dialect() == Dialect::Postgres {
            connection.execute("ROLLBACK").await?;
        }
        let mut transaction = connection.begin().await?;
        for statement in CREATE {
            transaction
                .execute(self.source.namespace().sql(statement))
                .await?;
        }
        transaction.commit().await
    }

    async fn select_numbers(&self, select: Statement<'_>) -> Result<Vec<i64>> {
        let rows = self.fetch(select).await?;
        Ok(rows
            .iter()
            .map(|row| row.try_get(0))
            .collect::<Result<_, _>>()?)
    }

    async fn select_records(&self, select: Statement<'_>) -> Result<Vec<(u64, Arc<Record>)>> {
        let rows = self.fetch(select).await?;
        Ok(rows.iter().map(decode).collect::<Result<_, _>>()?)
    }

    /// Returns the condition that the binary `column` contains a parameter.
    fn contains(&self, column: &str) -> String {
        match self.source.dialect() {
            Dialect::Postgres | Dialect::MySql => format!("POSITION(? IN {column}) > 0"),
            Dialect::Sqlite => format!("INSTR({column}, ?) > 0"),
        }
    }
}

#[async_trait]
impl HistoryTable for SqlHistory {
    async fn connect(&self) -> Result<()> {
        self.run(None).await.map(drop)
    }

    async fn insert(&self, records: &[Arc<Record>]) -> Result<()> {
        let rows = vec!["(?, ?, ?, ?, ?, ?, ?)"; records.len()].join(", ");
        let mut insert = self.statement(&format!(
            "INSERT INTO corriere_history ({COLUMNS}) VALUES {rows}"
        ));
        for record in records {
            insert = insert
                .bind(listener_column(&record.listener))
                .bind(column(record.ended_at))
                .bind(column(record.expires_at))
                .bind(record.key_hash)
                .bind(record.dropped_bytes)
                .bind(&*record.details)
                .bind(&*record.message);
        }
        self.fetch(insert).await.map(drop)
    }

    async fn prune(&self, now: Timestamp) -> Result<bool> {
        let select = self.statement(&format!(
            "SELECT id FROM (\
                 SELECT id FROM corriere_history WHERE expires_at <= ? \
                 ORDER BY expires_at LIMIT {PRUNED_ROWS}) expired \
             UNION SELECT id FROM (\
                 SELECT id FROM corriere_history \
                 WHERE id <= (SELECT MAX(id) FROM corriere_history) - {MAX_ROWS} \
                 ORDER BY id LIMIT {PRUNED_ROWS}) surplus \
             ORDER BY id LIMIT {PRUNED_ROWS}"
        ));
        let ids = self.select_numbers(select.bind(column(now))).await?;
        if ids.is_empty() {
            return Ok(false);
        }

        // With a subquery instead of a list, PostgreSQL would scan the whole table.
        let list = Vec::from_iter(ids.iter().map(i64::to_string)).join(", ");
        let delete = self.statement(&format!(
            "DELETE FROM corriere_history WHERE id IN ({list})"
        ));
        self.fetch(delete).await?;
        Ok(ids.len() == PRUNED_ROWS)
    }

    async fn scan(&self, listener: &str, scan: &Scan) -> Result<Candidates> {
        let max_examined = match scan.required_text {
            Some(_) => scan.max_examined,
            None => scan.max_examined.min(scan.limit),
        };
        let rows = "FROM corriere_history WHERE listener = ? AND id < ?";
        let of_listener = |sql: &str| {
            let select = self.statement(sql);
            select
                .bind(listener_column(listener))
                .bind(id_column(scan.before))
        };
        let select = format!("SELECT id {rows} ORDER BY id DESC LIMIT {max_examined}");
        let ids = self.select_numbers(of_listener(&select)).await?;
        let Some(&oldest) = ids.last() else {
            return Ok(Candidates::default());
        };

        let mut alternatives = Vec::new();
        if let Some(text) = &scan.required_text {
            alternatives.extend([("message", text.as_str()), ("details", text.as_str())]);
            if scan.may_be_escaped {
                alternatives.push(("message", "\\u00"));
            }
        }
        let mut filter = String::new();
        if !alternatives.is_empty() {
            let conditions =
                Vec::from_iter(alternatives.iter().map(|(column, _)| self.contains(column)));
            filter = format!("AND (dropped_bytes > 0 OR {})", conditions.join(" OR "));
        }
        let mut select = of_listener(&format!(
            "SELECT id, {COLUMNS} {rows} AND id >= {oldest} {filter} ORDER BY id DESC LIMIT {}",
            scan.limit
        ));
        for (_, text) in alternatives {
            select = select.bind(text.as_bytes());
        }
        let records = self.select_records(select).await?;

        let last_examined = match records.last() {
            Some((id, _)) if records.len() == scan.limit => id_column(*id),
            _ => oldest,
        };
        let examined = ids.partition_point(|id| *id >= last_examined);
        let has_more = examined < ids.len() || ids.len() == max_examined;
        Ok(Candidates {
            excluded: examined.saturating_sub(records.len()) as u64,
            next: has_more.then_some(last_examined.unsigned_abs()),
            records,
        })
    }

    async fn find(&self, key_hash: i64, limit: usize) -> Result<Vec<(u64, Arc<Record>)>> {
        let select = self.statement(&format!(
            "SELECT id, {COLUMNS} FROM corriere_history WHERE key_hash = ? \
             ORDER BY id DESC LIMIT {limit}"
        ));
        self.select_records(select.bind(key_hash)).await
    }

    async fn oldest(&self, listener: Option<&str>) -> Result<Option<Timestamp>> {
        let select = match listener {
            Some(listener) => self
                .statement(
                    "SELECT ended_at FROM corriere_history WHERE listener = ? ORDER BY id LIMIT 1",
                )
                .bind(listener_column(listener)),
            None => self.statement("SELECT ended_at FROM corriere_history ORDER BY id LIMIT 1"),
        };
        Ok(self.select_numbers(select).await?.pop().map(timestamp))
    }

    async fn disconnect(&self) {
        let idle = self.connection.lock().await.take();
        if let Some(connection) = idle {
            _ = timeout(CLOSE_TIMEOUT, connection.close()).await;
        }
    }
}

fn is_missing_table(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(|error| {
        matches!(error.code().as_deref(), Some("42P01" | "42S02"))
            || error.message().starts_with("no such table")
    })
}

fn listener_column(listener: &str) -> String {
    columns::bounded(listener.to_owned())
}

fn timestamp(millis: i64) -> Timestamp {
    Timestamp(millis.max(0).unsigned_abs())
}

/// Reads a row that has the id, followed by [`COLUMNS`].
fn decode(row: &AnyRow) -> sqlx::Result<(u64, Arc<Record>)> {
    let record = Record {
        listener: columns::text(row, 1)?.into(),
        ended_at: timestamp(row.try_get(2)?),
        expires_at: timestamp(row.try_get(3)?),
        key_hash: row.try_get(4)?,
        dropped_bytes: row.try_get(5)?,
        details: columns::blob(row, 6)?,
        message: columns::blob(row, 7)?.into(),
    };
    Ok((row.try_get::<i64, _>(0)?.unsigned_abs(), Arc::new(record)))
}
