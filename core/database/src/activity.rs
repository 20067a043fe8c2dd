//! Distinguishes a dead connection from a connection that is still waiting for its statement.
//!
//! A database server does not notice a closed socket while a statement is running or waiting for a
//! lock. If the pool closed such a connection and opened a new one, the old session would stay on
//! the server. Each caller that gives up would then add another session. Outside a handler's
//! transaction, the statement cannot be cancelled either, because the driver has no cancel request
//! and a connection pooler such as PgBouncer hides which session runs the statement. The connection
//! therefore keeps its place in the pool until it answers.
//!
//! A dead connection never answers, so the pool asks the server which statements are running. This
//! is called an *inquiry*. Suppose that a connection has been silent for a minute, but the oldest
//! running statement began two seconds ago. None of the statements can belong to that connection,
//! so the connection loses its place in the pool. The connection also loses its place after a
//! failover. Each statement is matched to only one connection, so that an unrelated long query
//! cannot keep a whole pool of dead connections in place.

use std::fmt;
use std::pin::Pin;
use std::time::{Duration, Instant};

use sqlx::{Connection, Database, Executor, FromRow};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::dialect::Dialect;

/// How long a connection must be silent before the first inquiry. This is also the time between two
/// inquiries.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(3);
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long all silent connections share the result of one inquiry.
///
/// It is shorter than `INQUIRY_INTERVAL`, so that no connection uses a result twice.
const INQUIRY_VALIDITY: Duration = Duration::from_secs(2);
/// How long a statement may take to reach the server.
const MAX_TRANSIT_TIME: Duration = Duration::from_secs(1);

/// The PostgreSQL query for the ages of the user's running statements, in milliseconds.
///
/// Any user may run this query. It includes sessions that wait for a lock, because the server
/// reports such a session as idle while it describes a prepared statement.
///
/// A session that has switched to another role cannot see the statements of its own login role.
const POSTGRES_AGES: &str = "\
    SET LOCAL ROLE NONE; \
    SELECT (EXTRACT(EPOCH FROM now() - COALESCE(query_start, backend_start)) * 1000)::bigint \
    FROM pg_catalog.pg_stat_activity \
    WHERE (state = 'active' OR wait_event_type = 'Lock') AND backend_type = 'client backend' \
    AND datname = current_database() AND usename = session_user";
/// The MySQL query for the ages of the running statements, in milliseconds. MySQL reports whole
/// seconds, so the query rounds up.
const MYSQL_AGES: &str = "\
    SELECT CAST(COALESCE(TIME + 1, 0) * 1000 AS SIGNED) FROM information_schema.PROCESSLIST \
    WHERE COMMAND IN ('Query', 'Prepare', 'Execute') AND DB = DATABASE() AND ID <> CONNECTION_ID()";

/// Finds the ages of the running statements, or `None` if the server cannot be asked.
type Inquiry = Pin<Box<dyn Future<Output = Option<Vec<Duration>>> + Send>>;

/// Tracks the statements that a database server is still running, for all pools of that database.
pub struct ServerActivity {
    dialect: Dialect,
    inquire: Box<dyn Fn() -> Inquiry + Send + Sync>,
    /// The result of the latest inquiry. The lock is held during an inquiry, so that inquiries
    /// never need more than one connection.
    last_inquiry: Mutex<Option<InquiryResult>>,
    /// The time that was passed to `give_up_connections`. The pools stop waiting for all
    /// connections that were already open at this time.
    given_up_at: watch::Sender<Option<Instant>>,
}

struct InquiryResult {
    asked_at: Instant,
    received_at: Instant,
    /// The ages of the statements that have not been matched to a connection yet, youngest first.
    /// `None` if the server could not be asked.
    unmatched_ages: Option<Vec<Duration>>,
}

impl InquiryResult {
    /// Returns whether a statement that began no later than `begun_by` may still be running.
    ///
    /// If a running statement is old enough, it is removed from the list, so that it cannot match
    /// another connection.
    fn match_statement(&mut self, begun_by: Instant) -> bool {
        // If the server or pooler cannot be asked, it may be full. Keep waiting, because replacing
        // the connection would add another session.
        let Some(ages) = &mut self.unmatched_ages else {
            return true;
        };
        let Some(min_age) = self.asked_at.checked_duration_since(begun_by) else {
            return true;
        };

        // Match the youngest statement that is old enough. This leaves the older statements for the
        // connections that have been silent for longer.
        let Some(index) = ages.iter().position(|age| *age >= min_age) else {
            return false;
        };
        ages.remove(index);
        true
    }
}

impl ServerActivity {
    /// Creates the tracker without connecting.
    ///
    /// Each inquiry opens its own connection with `connect`, because all connections of a pool may
    /// be waiting.
    pub fn new<DB, F>(dialect: Dialect, connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        DB: Database,
        F: Future<Output = Option<DB::Connection>> + Send + 'static,
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
        for<'r> (i64,): FromRow<'r, DB::Row>,
    {
        let query = if dialect == Dialect::Postgres {
            POSTGRES_AGES
        } else {
            MYSQL_AGES
        };
        let inquire = move || -> Inquiry {
            let connecting = connect();
            Box::pin(async move {
                let mut connection = connecting.await?;
                let rows = connection.fetch_all(query).await;
                _ = connection.close().await;

                let rows = match rows {
                    Ok(rows) => rows,
                    // The server refuses to list its sessions. Assume that no statement is running,
                    // so that dead connections are still replaced.
                    Err(error) if is_refusal(&error) => Vec::new(),
                    Err(_) => return None,
                };

                let mut ages = Vec::new();
                for row in &rows {
                    let (millis,) = <(i64,)>::from_row(row).ok()?;
                    ages.push(Duration::from_millis(millis.try_into().unwrap_or(0)));
                }
                ages.sort_unstable();
                Some(ages)
            })
        };

        Self {
            dialect,
            inquire: Box::new(inquire),
            last_inquiry: Mutex::default(),
            given_up_at: watch::Sender::default(),
        }
    }

    /// Returns whether the database has a server, on which a statement can outlast its connection.
    /// SQLite has no server.
    pub(crate) fn has_server(&self) -> bool {
        self.dialect != Dialect::Sqlite
    }

    /// Waits for `answer` from a connection that was open at the time `open_at`.
    ///
    /// Returns `None` once it is clear that the server is not working on the answer. This method is
    /// cancel safe.
    pub async fn wait_for<T>(
        &self,
        open_at: Instant,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let begun_by = Instant::now() + MAX_TRANSIT_TIME;
        let ended = async {
            sleep(INQUIRY_INTERVAL).await;
            while self.has_server() && self.may_be_running(begun_by).await {
                sleep(INQUIRY_INTERVAL).await;
            }
        };

        let mut given_up_at = self.given_up_at.subscribe();
        tokio::select! {
            biased;
            output = answer => Some(output),
            _ = given_up_at.wait_for(|time| time.is_some_and(|time| open_at <= time)) => None,
            () = ended => None,
        }
    }

    /// Stops waiting for an answer from any connection that was already open at `time`.
    pub fn give_up_connections(&self, time: Instant) {
        self.given_up_at.send_replace(Some(time));
    }

    async fn may_be_running(&self, begun_by: Instant) -> bool {
        let mut last_inquiry = self.last_inquiry.lock().await;
        if let Some(result) = &mut *last_inquiry
            && result.received_at.elapsed() < INQUIRY_VALIDITY
        {
            return result.match_statement(begun_by);
        }

        let asked_at = Instant::now();
        let unmatched_ages = timeout(INQUIRY_TIMEOUT, (self.inquire)())
            .await
            .ok()
            .flatten();
        let result = InquiryResult {
            asked_at,
            received_at: Instant::now(),
            unmatched_ages,
        };
        last_inquiry.insert(result).match_statement(begun_by)
    }
}

/// Returns whether `error` has the SQLSTATE class of missing privileges and unknown objects.
fn is_refusal(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else {
        return false;
    };
    error.code().is_some_and(|code| code.starts_with("42"))
}

impl fmt::Debug for ServerActivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerActivity").finish_non_exhaustive()
    }
}
