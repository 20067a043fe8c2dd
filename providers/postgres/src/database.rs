//! The provider's own few database connections.
//!
//! The pool of `sqlx` costs a round trip for each use, and waits for a frozen server when it takes a connection back. Here
//! a connection is simply dropped unless its statement has been answered.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ConnectOptions;
use parking_lot::Mutex;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgRow};
use sqlx::{Arguments, Connection, Encode, PgConnection, Postgres, SqlStr, Type};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::failure::Failure;
use crate::settings::{Settings, for_queues};

/// The number of statements that run at once, besides the renewal of the leases.
const MAX_CONNECTIONS: usize = 4;
/// The time after which a connection counts as broken although the database answers on others.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that has been unused for this long is tested, because a firewall or the server may have closed it.
const MAX_UNTESTED_IDLE: Duration = Duration::from_secs(5);
/// The time for that test, after which a new connection is opened.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a statement has left once its connection is likely to be dead.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DEADLOCK_RETRIES: u32 = 3;

/// A statement with its arguments.
pub(crate) struct Statement {
    sql: SqlStr,
    arguments: Result<PgArguments, String>,
}

impl Statement {
    pub(crate) fn bind<'q>(mut self, value: impl Encode<'q, Postgres> + Type<Postgres>) -> Self {
        if let Ok(arguments) = &mut self.arguments
            && let Err(error) = arguments.add(value)
        {
            self.arguments = Err(error.to_string());
        }
        self
    }

    /// Runs the statement in a transaction of its own, and returns when that has committed.
    pub(crate) async fn run_on(&self, connection: &mut PgConnection) -> Result<Vec<PgRow>, Failure> {
        let arguments = self.arguments.as_ref().map_err(|error| sqlx::Error::Encode(error.clone().into()))?;
        let mut retries = 0;
        loop {
            let query = sqlx::query_with(self.sql.clone(), arguments.clone());
            match query.fetch_all(&mut *connection).await.map_err(Failure::from) {
                Err(failure) if failure.is_conflict() && retries < MAX_DEADLOCK_RETRIES => retries += 1,
                result => return result,
            }
        }
    }
}

pub(crate) struct Database {
    pub(crate) settings: Arc<Settings>,
    /// The runtime that drives the connections, whichever one a caller is on.
    pub(crate) runtime: Handle,
    /// The options of the connection factory, whose user and password replace those of the URL.
    login: ConnectOptions,
    /// The options of the application's pool, which replace both.
    replacement: Mutex<Option<PgConnectOptions>>,
    permits: Semaphore,
    /// The unused connections, each with the time of its last use. The most recent one is last.
    idle: Mutex<Vec<(PgConnection, Instant)>>,
    /// Signals that the connections in use may lead to a server that is gone.
    stale: Notify,
}

impl Database {
    pub(crate) fn new(settings: Arc<Settings>, login: ConnectOptions, runtime: Handle) -> Self {
        let permits = Semaphore::new(MAX_CONNECTIONS);
        Self {
            settings,
            runtime,
            login,
            replacement: Mutex::default(),
            permits,
            idle: Mutex::default(),
            stale: Notify::new(),
        }
    }

    pub(crate) fn is_for(&self, settings: &Arc<Settings>, login: &ConnectOptions) -> bool {
        Arc::ptr_eq(&self.settings, settings)
            && self.login.user == login.user
            && self.login.password == login.password
            && self.login.password_source == login.password_source
    }

    /// Starts a statement in which `corriere` stands for the schema.
    pub(crate) fn statement(&self, sql: &'static str) -> Statement {
        Statement { sql: self.settings.sql(sql), arguments: Ok(PgArguments::default()) }
    }

    /// Runs a statement once. If the failure ends the session, the statement may have committed, or may still do so.
    pub(crate) async fn fetch_within(
        &self,
        limit: Duration,
        statement: &Statement,
    ) -> Result<Vec<PgRow>, Failure> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let run = Box::pin(async {
            let mut connection = self.acquire().await?;
            let result = statement.run_on(&mut connection).await;
            if !result.as_ref().is_err_and(Failure::ends_session) {
                self.release(connection);
            }
            result
        });
        let result = within(limit, self.unless_stale(run)).await;
        if result.as_ref().is_err_and(Failure::ends_session) {
            self.close_idle();
        }
        result
    }

    pub(crate) async fn fetch_all(&self, statement: Statement) -> Result<Vec<PgRow>, Failure> {
        self.fetch_within(STATEMENT_TIMEOUT, &statement).await
    }

    pub(crate) async fn fetch_one(&self, statement: Statement) -> Result<PgRow, Failure> {
        only_row(self.fetch_all(statement).await?)
    }

    /// Gives up on the existing connections, because a new one has answered where an old one has not.
    pub(crate) fn mark_stale(&self) {
        self.close_idle();
        self.stale.notify_waiters();
    }

    /// Runs `work`, but only briefly beyond the next [`Self::mark_stale`].
    pub(crate) async fn unless_stale<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let stale = async {
            self.stale.notified().await;
            sleep(STALE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            result = work => result,
            () = stale => Err(Failure::Timeout(STALE_TIMEOUT)),
        }
    }

    async fn acquire(&self) -> Result<PgConnection, Failure> {
        let Some((mut connection, since)) = self.idle.lock().pop() else { return self.connect().await };
        if since.elapsed() < MAX_UNTESTED_IDLE || is_alive(&mut connection).await {
            return Ok(connection);
        }
        self.close_idle();
        self.connect().await
    }

    /// Keeps a healthy connection for the next statement.
    fn release(&self, connection: PgConnection) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_CONNECTIONS {
            idle.push((connection, Instant::now()));
        }
    }

    /// Drops the unused connections. After an outage they are broken, or lead to a former primary.
    pub(crate) fn close_idle(&self) {
        self.idle.lock().clear();
    }

    /// Opens a session that can write, and that gives each statement a new snapshot.
    pub(crate) async fn connect(&self) -> Result<PgConnection, Failure> {
        let options = self.options().await?;
        let connecting = AbortOnDropHandle::new(self.runtime.spawn(connect_for_queues(options)));
        connecting.await.map_err(|error| sqlx::Error::Io(error.into()))?
    }

    pub(crate) fn replace_options(&self, options: PgConnectOptions) {
        *self.replacement.lock() = Some(for_queues(options));
    }

    /// Returns the options for one connection attempt.
    pub(crate) async fn options(&self) -> Result<PgConnectOptions, Failure> {
        if self.login.password_source.is_none()
            && let Some(options) = self.replacement.lock().clone()
        {
            return Ok(options);
        }
        let mut options = self.settings.options.clone();
        if let Some(user) = &self.login.user {
            options = options.username(user);
        }
        if let Some(password) = self.login.current_password().await.map_err(Failure::Login)? {
            options = options.password(&password.0);
        }
        Ok(options)
    }
}

async fn is_alive(connection: &mut PgConnection) -> bool {
    matches!(timeout(TEST_TIMEOUT, connection.ping()).await, Ok(Ok(())))
}

async fn connect_for_queues(options: PgConnectOptions) -> Result<PgConnection, Failure> {
    if let Some(connection) = connect_if_read_committed(&options).await? {
        return Ok(connection);
    }
    // Not in the first attempt, because a pooler rejects or ignores this option.
    let options = options.options([("default_transaction_isolation", "read committed")]);
    connect_if_read_committed(&options).await?.ok_or_else(|| {
        let reason =
            "the queues need `default_transaction_isolation = 'read committed'`; set it for their role";
        Failure::Unusable(reason.to_owned())
    })
}

async fn connect_if_read_committed(options: &PgConnectOptions) -> Result<Option<PgConnection>, Failure> {
    let mut connection = PgConnection::connect_with(options).await?;
    let check = "SELECT current_setting('transaction_read_only'), current_setting('transaction_isolation')";
    let (read_only, isolation): (String, String) = sqlx::query_as(check).fetch_one(&mut connection).await?;
    if read_only == "on" {
        return Err(Failure::ReadOnly);
    }
    Ok((isolation == "read committed").then_some(connection))
}

pub(crate) fn only_row(mut rows: Vec<PgRow>) -> Result<PgRow, Failure> {
    rows.pop().ok_or(Failure::Sql(sqlx::Error::RowNotFound))
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    timeout(limit, work).await.unwrap_or(Err(Failure::Timeout(limit)))
}
