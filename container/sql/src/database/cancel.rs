//! Cancels the statement that a handler has left running on the database server.
//!
//! The driver has no cancel request, so a second connection asks the server with SQL. That request
//! must never reach another session, although a pooler lends each session to many clients. Three
//! rules ensure this:
//!
//! - A [`Session`] is recognized by the server that runs the request. After a failover or a
//!   restart, the request finds nothing.
//! - The handler's transaction stays open until the request has been answered, so a pooler cannot
//!   give the session to another client.
//! - The handler's connection is closed afterwards, so a late request finds no later statement.
//!
//! SQLite has no such request, and the driver does not expose `sqlite3_interrupt`.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use corriere_database::DataSource;
use sqlx::{AssertSqlSafe, Connection, Executor};
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

/// How long a statement may take to end by itself. Its answer may merely be in transit, and a
/// cancellation costs two connections.
const CANCEL_DELAY: Duration = Duration::from_millis(250);
/// How often a cancellation is repeated. It can fail, or reach the server before the statement.
const CANCEL_INTERVAL: Duration = Duration::from_secs(3);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// An expression that identifies one run of a MySQL server, because connection ids start again at
/// each restart. The upper bits of `UUID_SHORT` hold the server's id and its start time.
const MYSQL_SERVER: &str = "CRC32(CONCAT_WS(' ', @@hostname, @@port, UUID_SHORT() >> 24))";

/// The server's session that runs a handler's transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Session {
    /// The session that holds this advisory lock, which ends with the transaction.
    Postgres { lock: i64 },
    /// The session with this connection id, on the server with this value of [`MYSQL_SERVER`].
    MySql { id: i64, server: i64 },
}

impl Session {
    /// Returns a session on PostgreSQL, and the `SELECT` column with which a transaction becomes
    /// that session.
    pub(crate) fn for_postgres() -> (Self, String) {
        let lock = (RandomState::new().hash_one(()) >> 1).cast_signed();
        let column = format!("pg_try_advisory_xact_lock({lock})::text");
        (Self::Postgres { lock }, column)
    }

    /// Returns the query for the two fields of [`Self::MySql`].
    pub(super) fn mysql_query() -> String {
        format!("SELECT CAST(CONNECTION_ID() AS SIGNED), CAST({MYSQL_SERVER} AS SIGNED)")
    }

    fn cancel_request(self) -> String {
        match self {
            // The session belongs to the login role, even if each session switches to another role.
            Self::Postgres { lock } => format!(
                "SET LOCAL ROLE NONE; \
                 SELECT pg_cancel_backend(pid)::text FROM pg_catalog.pg_locks \
                 WHERE locktype = 'advisory' AND objsubid = 1 AND granted \
                 AND ((classid::bigint << 32) | objid::bigint) = {lock}"
            ),
            // `KILL QUERY` would let the rest of a script run. No session has the id 0.
            Self::MySql { id, server } => {
                format!("KILL CONNECTION IF({MYSQL_SERVER} = {server}, {id}, 0)")
            }
        }
    }
}

/// Sends the cancel requests of a data source.
#[derive(Debug)]
pub(super) struct Canceller {
    source: DataSource,
    /// Held during a request, so that requests never need more than one connection.
    turn: Mutex<()>,
    tasks: TaskTracker,
}

/// The pending cancellation of a statement. Dropping it prevents further requests.
pub(super) struct Cancellation {
    has_ended: oneshot::Sender<()>,
    task: JoinHandle<bool>,
}

impl Cancellation {
    /// Waits for the answer to a request that is on its way. Returns whether a request was made.
    pub(super) async fn withdraw(self) -> bool {
        drop(self.has_ended);
        self.task.await.unwrap_or(true)
    }
}

impl Canceller {
    pub(super) fn new(source: DataSource) -> Self {
        let tasks = TaskTracker::new();
        // A closed tracker still takes tasks, and its `wait` ends whenever it has none.
        tasks.close();
        Self {
            source,
            turn: Mutex::default(),
            tasks,
        }
    }

    /// Cancels the statement of `session`, unless the result is withdrawn promptly.
    ///
    /// This needs a task of its own, because the driver does not yield while rows keep arriving.
    pub(super) fn begin(self: &Arc<Self>, session: Session) -> Cancellation {
        let (has_ended, mut ended) = oneshot::channel();
        let canceller = Arc::clone(self);
        let task = self.tasks.spawn(async move {
            if timeout(CANCEL_DELAY, &mut ended).await.is_ok() {
                return false;
            }
            let mut has_warned = false;
            loop {
                if let Err(error) = canceller.cancel(session).await
                    && !std::mem::replace(&mut has_warned, true)
                {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot cancel the statement of a handler that has ended; retrying"
                    );
                }
                if timeout(CANCEL_INTERVAL, &mut ended).await.is_ok() {
                    return true;
                }
            }
        });
        Cancellation { has_ended, task }
    }

    /// Waits until no cancellation is pending.
    pub(super) async fn wait_until_idle(&self) {
        self.tasks.wait().await;
    }

    /// Asks the server to cancel the running statement of `session`.
    ///
    /// The request opens its own connection, because all connections of a pool may be waiting.
    async fn cancel(&self, session: Session) -> anyhow::Result<()> {
        let _turn = self.turn.lock().await;
        let request = async {
            let mut connection = self.source.connect().await?;
            let request = AssertSqlSafe(session.cancel_request());
            let result = connection.execute(request).await;
            _ = connection.close().await;
            result?;
            Ok(())
        };
        timeout(CANCEL_TIMEOUT, request).await?
    }
}
