//! A database connection that applies timeouts, reconnects after errors and writes row changes.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::mem::take;
use std::path::PathBuf;
use std::time::Duration;

use corriere_broker_store::fs::FileId;
use corriere_database::internal::DialectInternals;
use corriere_database::{DataSource, Dialect};
use futures_util::TryStreamExt;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Connection, Executor, Row as _};

use super::changes::{Change, Changes};
use super::error::{Result, SqlStoreError};
use super::tables::{Row, Table};

/// The pause between attempts to reach the database.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of rows in one SQL statement whose values are all integers.
pub(super) const MAX_ROWS: usize = 1_000;
/// The maximum number of rows that one prepared statement inserts. Each distinct row count needs
/// its own prepared statement, and the driver caches only 100 statements.
const MAX_PREPARED_ROWS: usize = 32;
/// Once an SQL statement or script reaches this size, no more rows are added to it.
const TARGET_STATEMENT_BYTES: usize = 256 << 10;

/// The PostgreSQL connection settings. Sequential scans are disabled, because the planner's
/// statistics for queue tables are always stale. Synchronous commit is enforced, because commits
/// must be durable.
const POSTGRES_SETUP: &str = "SET enable_seqscan = off; SET jit = off; \
    SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'";

#[derive(Debug)]
pub(super) struct Session {
    pub(super) source: DataSource,
    /// The time limit for each database request. It is also set as a timeout on the database
    /// server, so that the server disconnects this session if it stalls inside a transaction.
    timeout: Duration,
    /// The operation as it appears in error messages, such as `read from`.
    operation: &'static str,
    connection: Option<AnyConnection>,
    /// The files of an SQLite database that `connection` has open.
    files: Vec<(PathBuf, FileId)>,
}

impl Session {
    pub(super) fn new(source: &DataSource, operation: &'static str, timeout: Duration) -> Self {
        Self {
            source: source.clone(),
            timeout,
            operation,
            connection: None,
            files: Vec::new(),
        }
    }

    pub(super) fn inconsistent(&self, problem: impl Into<String>) -> SqlStoreError {
        SqlStoreError::Inconsistent {
            database: self.source.to_string(),
            problem: problem.into(),
        }
    }

    async fn connect(&self) -> Result<AnyConnection> {
        // A master that stalls inside a transaction holds the lock on the lease. The server must
        // end that transaction, or no standby could take over.
        let (millis, seconds) = (
            self.timeout.as_millis(),
            self.timeout.as_millis().div_ceil(1_000),
        );
        let setup = match self.source.dialect() {
            Dialect::Postgres => format!(
                "SET idle_in_transaction_session_timeout = {millis}; SET lock_timeout = {millis}; \
                 SET tcp_user_timeout = {millis}; SET tcp_keepalives_idle = {seconds}; \
                 SET tcp_keepalives_interval = 1; {POSTGRES_SETUP}"
            ),
            Dialect::MySql => {
                format!(
                    "SET wait_timeout = {seconds}, net_read_timeout = {seconds}, autocommit = 1"
                )
            }
            // The first read opens the write-ahead log.
            Dialect::Sqlite => "SELECT 1 FROM sqlite_schema LIMIT 1".to_owned(),
        };
        let mut connection = self.source.connect().await?;
        connection
            .execute(self.source.dialect().sql(&setup))
            .await
            .map_err(self.source.error("connect to"))?;
        Ok(connection)
    }

    /// Fails if a file of an SQLite database has been deleted or replaced. SQLite would keep
    /// writing to the old file, while another broker could open the new one.
    pub(super) fn check_files(&self) -> Result<()> {
        for (path, opened) in &self.files {
            let is_gone = match FileId::of(path) {
                Ok(current) => current != *opened,
                Err(error) => matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ),
            };
            if is_gone {
                let reason = format!("{} was removed or replaced while in use", path.display());
                return Err(SqlStoreError::LeaseLost(reason));
            }
        }
        Ok(())
    }

    /// Disconnects cleanly, so that the server does not log an aborted connection.
    pub(super) async fn close(&mut self) {
        if let Some(connection) = self.connection.take() {
            _ = tokio::time::timeout(self.timeout, connection.close()).await;
        }
    }

    /// Runs a request. An error or cancellation closes the connection, which rolls back its
    /// transaction.
    pub(super) async fn run<T>(
        &mut self,
        request: impl AsyncFnOnce(&mut AnyConnection) -> sqlx::Result<T>,
    ) -> Result<T> {
        // Reconnecting cannot speed up a local file.
        let timeout = if self.source.dialect() == Dialect::Sqlite {
            Duration::MAX
        } else {
            self.timeout
        };
        let connection = self.connection.take();
        let attempt = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => {
                    let connection = Box::pin(self.connect()).await?;
                    let identify = |path: PathBuf| FileId::of(&path).ok().map(|id| (path, id));
                    self.files = self
                        .source
                        .sqlite_files()
                        .into_iter()
                        .filter_map(identify)
                        .collect();
                    connection
                }
            };
            let result = request(&mut connection)
                .await
                .map_err(self.source.error(self.operation))?;
            Ok::<_, SqlStoreError>((connection, result))
        };
        let result = tokio::time::timeout(timeout, attempt).await;
        let (connection, result) = result.map_err(|elapsed| {
            self.source.error(self.operation)(io::Error::from(elapsed).into())
        })??;
        self.connection = Some(connection);
        Ok(result)
    }

    /// Runs one or more statements in a single round trip, and returns the rows that they select.
    pub(super) async fn query(&mut self, script: &str) -> Result<Vec<Row>> {
        let sql = self.source.dialect().sql(script);
        self.run(async |connection| {
            let (mut stream, mut rows) = (connection.fetch(sql), Vec::new());
            while let Some(row) = stream.try_next().await? {
                rows.push(decode(&row)?);
            }
            Ok(rows)
        })
        .await
    }

    pub(super) async fn select(
        &mut self,
        table: Table,
        condition: &str,
    ) -> Result<BTreeMap<u64, Row>> {
        let query = format!(
            "SELECT id, {} FROM {} WHERE {condition}",
            table.columns(),
            table.name()
        );
        let rows = self.query(&query).await?;
        Ok(rows
            .into_iter()
            .map(|mut row| (row.values.remove(0).unwrap_or_default(), row))
            .collect())
    }

    /// Writes `changes` in the open transaction, then runs the SQL statements in `ending`.
    ///
    /// Names and message contents are always bound as parameters. Statements whose values are all
    /// integers need no parameters, so they are combined into scripts to save round trips.
    pub(super) async fn write(&mut self, changes: &Changes, ending: &str) -> Result<()> {
        let mut script = String::new();
        for table in Table::ALL {
            let changes = changes.of(table);
            let mut rows: Vec<_> = changes
                .iter()
                .filter_map(|(id, it)| Some((*id, it.row()?)))
                .collect();
            let deleted: Vec<_> = changes
                .iter()
                .filter(|(_, it)| it.row().is_none())
                .map(|(id, _)| *id)
                .collect();
            let may_exist = changes
                .values()
                .any(|change| matches!(change, Change::Replace(_)));
            let upsert = if may_exist {
                upsert_clause(self.source.dialect(), table)
            } else {
                String::new()
            };
            let insert = |tuples: &[String]| {
                format!(
                    "INSERT INTO {} (id, {}) VALUES {}{upsert}",
                    table.name(),
                    table.columns(),
                    tuples.join(",")
                )
            };
            if table.has_data() {
                self.insert_with_parameters(&take(&mut rows), insert)
                    .await?;
            }
            let inserts = rows
                .chunks(MAX_ROWS)
                .map(|rows| insert(&Vec::from_iter(rows.iter().map(tuple))));
            for statement in inserts.chain(deleted.chunks(MAX_ROWS).map(|ids| delete(table, ids))) {
                script.extend([statement.as_str(), ";"]);
                if script.len() >= TARGET_STATEMENT_BYTES {
                    self.query(&take(&mut script)).await?;
                }
            }
        }
        self.query(&(script + ending)).await.map(drop)
    }

    async fn insert_with_parameters(
        &mut self,
        mut rows: &[(u64, &Row)],
        insert: impl Fn(&[String]) -> String,
    ) -> Result<()> {
        while let Some((_, first)) = rows.first() {
            let (mut count, mut bytes) = (0, 0);
            while count < rows.len().min(MAX_PREPARED_ROWS) && bytes < TARGET_STATEMENT_BYTES {
                bytes += rows[count].1.data.len();
                count += 1;
            }
            let placeholders = format!("(?,{}?)", "?,".repeat(first.values.len()));
            let mut query = sqlx::query(
                self.source
                    .dialect()
                    .sql(&insert(&vec![placeholders; count])),
            );
            for (id, row) in &rows[..count] {
                for value in [Some(*id)].iter().chain(&row.values) {
                    query = query.bind(value.map(u64::cast_signed));
                }
                query = query.bind(&*row.data);
            }
            self.run(async |connection| query.execute(connection).await)
                .await?;
            rows = &rows[count..];
        }
        Ok(())
    }
}

/// Returns the SQL condition `id IN (...)` for `ids`.
pub(super) fn has_id(ids: &[u64]) -> String {
    format!(
        "id IN ({})",
        Vec::from_iter(ids.iter().map(|id| id.cast_signed().to_string())).join(",")
    )
}

fn delete(table: Table, ids: &[u64]) -> String {
    const IS_UNUSED: &str = " AND NOT EXISTS (SELECT 1 FROM corriere_messages m WHERE m.body_id = corriere_bodies.body_id)";
    let condition = if table == Table::Bodies {
        IS_UNUSED
    } else {
        ""
    };
    format!(
        "DELETE FROM {} WHERE {}{condition}",
        table.name(),
        has_id(ids)
    )
}

fn tuple((id, row): &(u64, &Row)) -> String {
    let mut tuple = format!("({}", id.cast_signed());
    for value in &row.values {
        match value {
            Some(value) => _ = write!(tuple, ",{}", value.cast_signed()),
            None => tuple.push_str(",NULL"),
        }
    }
    tuple + ")"
}

fn upsert_clause(dialect: Dialect, table: Table) -> String {
    let (clause, prefix, suffix) = match dialect {
        Dialect::MySql => ("ON DUPLICATE KEY UPDATE", "VALUES(", ")"),
        Dialect::Postgres | Dialect::Sqlite => ("ON CONFLICT (id) DO UPDATE SET", "excluded.", ""),
    };
    let assignments = table
        .columns()
        .split(", ")
        .map(|column| format!("{column} = {prefix}{column}{suffix}"));
    format!(" {clause} {}", Vec::from_iter(assignments).join(", "))
}

fn decode(source: &AnyRow) -> sqlx::Result<Row> {
    let mut row = Row::default();
    for (index, column) in source.columns().iter().enumerate() {
        match sqlx::Column::name(column) {
            "data" => {
                row.data = source
                    .try_get::<Option<Vec<u8>>, _>(index)?
                    .unwrap_or_default()
                    .into();
            }
            _ => row.values.push(
                source
                    .try_get::<Option<i64>, _>(index)?
                    .map(i64::cast_unsigned),
            ),
        }
    }
    Ok(row)
}
