//! Tells a connection that waits for its statement from one that is dead.
//!
//! A server does not notice a closed socket while a statement runs or waits for a lock. A pool that
//! replaced such a connection would add a session each time that a caller gives up. The statement
//! cannot be cancelled either: the driver has no such request, and a pooler hides which session
//! runs it. So the connection keeps its place in the pool until it answers.
//!
//! A dead connection never answers. It loses its place after a failover, or when the server runs no
//! statement that is old enough to be this connection's.

use std::fmt;
use std::pin::Pin;
use std::time::{Duration, Instant};

use sqlx::{Connection, Database, Executor, FromRow};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::dialect::Dialect;

/// How long a connection is silent before the server is asked, and the time between two inquiries.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(3);
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long all silent connections share the result of one inquiry.
const INQUIRY_VALIDITY: Duration = Duration::from_secs(1);
/// How long a statement may take to reach the server.
const MAX_TRANSIT_TIME: Duration = Duration::from_secs(1);

/// The age of the user's oldest running statement, in milliseconds. Any user may read it.
const POSTGRES_OLDEST: &str = "\
    SELECT COALESCE(EXTRACT(EPOCH FROM clock_timestamp() - MIN(query_start)) * 1000, 0)::bigint \
    FROM pg_catalog.pg_stat_activity \
    WHERE state = 'active' AND backend_type = 'client backend' \
    AND datname = current_database() AND usename = session_user";
/// The same age on MySQL, whose whole seconds are rounded up.
const MYSQL_OLDEST: &str = "\
    SELECT CAST(COALESCE(MAX(TIME + 1), 0) * 1000 AS SIGNED) FROM information_schema.PROCESSLIST \
    WHERE COMMAND IN ('Query', 'Prepare', 'Execute') AND DB = DATABASE() AND ID <> CONNECTION_ID()";

/// Finds the age of the oldest running statement, or `None` if the server cannot be asked.
type Inquiry = Pin<Box<dyn Future<Output = Option<Duration>> + Send>>;

/// What the pools of one database know about the statements that its server still runs.
pub struct ServerActivity {
    dialect: Dialect,
    inquire: Box<dyn Fn() -> Inquiry + Send + Sync>,
    /// The lock is held during an inquiry, so that all inquiries together need one connection.
    last_inquiry: Mutex<Option<InquiryResult>>,
    /// The connections that were open at this time are not waited for.
    given_up_at: watch::Sender<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct InquiryResult {
    received_at: Instant,
    /// The statements that began before this time have ended.
    ended_before: Option<Instant>,
}

impl ServerActivity {
    /// Creates the value without connecting. Each inquiry calls `connect`, because all connections
    /// of a pool may be waiting.
    pub fn new<DB, F>(dialect: Dialect, connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        DB: Database,
        F: Future<Output = Option<DB::Connection>> + Send + 'static,
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
        for<'r> (i64,): FromRow<'r, DB::Row>,
    {
        let query = if dialect == Dialect::Postgres { POSTGRES_OLDEST } else { MYSQL_OLDEST };
        let inquire = move || -> Inquiry {
            let connecting = connect();
            Box::pin(async move {
                let mut connection = connecting.await?;
                let row = connection.fetch_one(query).await;
                _ = connection.close().await;

                let (millis,) = match row {
                    Ok(row) => <(i64,)>::from_row(&row).ok()?,
                    // If the server hides its sessions, dead connections must still be replaced.
                    Err(error) if is_refusal(&error) => (0,),
                    Err(_) => return None,
                };
                Some(Duration::from_millis(millis.try_into().unwrap_or(0)))
            })
        };
        Self {
            dialect,
            inquire: Box::new(inquire),
            last_inquiry: Mutex::default(),
            given_up_at: watch::Sender::default(),
        }
    }

    /// Returns whether a statement can outlast its connection, which it cannot on SQLite.
    pub(crate) fn has_server(&self) -> bool {
        self.dialect != Dialect::Sqlite
    }

    /// Waits for the `answer` of a connection that was open at `open_at`. Returns `None` once the
    /// server cannot be working on that answer. Cancel safe.
    pub async fn wait_for<T>(&self, open_at: Instant, answer: impl Future<Output = T>) -> Option<T> {
        let begun_by = Instant::now() + MAX_TRANSIT_TIME;
        let ended = async {
            sleep(INQUIRY_INTERVAL).await;
            // A server or a pooler that cannot be asked may be full, and needs no more sessions.
            while self.has_server() && self.ended_before().await.is_none_or(|time| time < begun_by) {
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

    /// Ends the waits for the connections that were open at `time`.
    pub fn give_up_connections(&self, time: Instant) {
        self.given_up_at.send_replace(Some(time));
    }

    async fn ended_before(&self) -> Option<Instant> {
        let mut last_inquiry = self.last_inquiry.lock().await;
        if let Some(result) = *last_inquiry
            && result.received_at.elapsed() < INQUIRY_VALIDITY
        {
            return result.ended_before;
        }

        let asked_at = Instant::now();
        let age = timeout(INQUIRY_TIMEOUT, (self.inquire)()).await.ok().flatten();
        let ended_before = age.and_then(|age| asked_at.checked_sub(age));
        *last_inquiry = Some(InquiryResult { received_at: Instant::now(), ended_before });
        ended_before
    }
}

/// Returns whether `error` has the SQLSTATE class of missing privileges and unknown objects.
fn is_refusal(error: &sqlx::Error) -> bool {
    let sqlx::Error::Database(error) = error else { return false };
    error.code().is_some_and(|code| code.starts_with("42"))
}

impl fmt::Debug for ServerActivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerActivity").finish_non_exhaustive()
    }
}
