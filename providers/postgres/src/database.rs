//! The provider's own few database connections.
//!
//! The pool of `sqlx` costs a round trip for each use, and waits for a frozen server when it takes a connection back. Here
//! a connection is simply dropped unless its statement has been answered.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ConnectOptions;
use parking_lot::Mutex;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgRow};
use sqlx::{Arguments, Connection, Encode, PgConnection, Postgres, SqlStr, Type};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::{Instant, timeout};

use crate::failure::Failure;
use crate::settings::Settings;

/// The number of statements that run at once, besides the renewal of the leases.
const MAX_CONNECTIONS: usize = 4;
/// The time after which a connection counts as broken although the database answers on others.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that has been unused for this long is tested, because a firewall or the server may have closed it.
const MAX_UNTESTED_IDLE: Duration = Duration::from_secs(5);
/// The time for that test, after which a new connection is opened.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_DEADLOCK_RETRIES: u32 = 3;

/// A statement with its arguments.
pub(crate) struct Statement {
    sql: SqlStr,
    arguments: Result<PgArguments, BoxDynError>,
}

impl Statement {
    pub(crate) fn bind<'q>(mut self, value: impl Encode<'q, Postgres> + Type<Postgres>) -> Self {
        self.arguments = self.arguments.and_then(|mut arguments| arguments.add(value).map(|()| arguments));
        self
    }

    /// Runs the statement in a transaction of its own, and returns when that has committed.
    async fn run_on(self, connection: &mut PgConnection) -> Result<Vec<PgRow>, Failure> {
        let arguments = self.arguments.map_err(sqlx::Error::Encode)?;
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
    /// The options of the connection factory, whose user and password replace those of the URL.
    login: ConnectOptions,
    permits: Semaphore,
    /// The unused connections, each with the time of its last use. The most recent one is last.
    idle: Mutex<Vec<(PgConnection, Instant)>>,
    /// The connection that renews the leases, so that they never wait for one.
    reserved: AsyncMutex<Option<PgConnection>>,
}

impl Database {
    pub(crate) fn new(settings: Arc<Settings>, login: ConnectOptions) -> Self {
        let permits = Semaphore::new(MAX_CONNECTIONS);
        Self { settings, login, permits, idle: Mutex::default(), reserved: AsyncMutex::default() }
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

    pub(crate) async fn fetch_all(&self, statement: Statement) -> Result<Vec<PgRow>, Failure> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let result = within(STATEMENT_TIMEOUT, async {
            let mut connection = self.acquire().await?;
            let result = statement.run_on(&mut connection).await;
            if !result.as_ref().is_err_and(Failure::ends_session) {
                self.release(connection);
            }
            result
        })
        .await;
        if result.as_ref().is_err_and(Failure::ends_session) {
            self.close_idle();
        }
        result
    }

    pub(crate) async fn fetch_one(&self, statement: Statement) -> Result<PgRow, Failure> {
        only_row(self.fetch_all(statement).await?)
    }

    /// Makes sure that [`Self::fetch_reserved`] has a connection. Call this before a lease begins, because a login can take
    /// longer than a renewal may: SCRAM yields to every other task of a busy runtime hundreds of times.
    pub(crate) async fn reserve(&self) -> Result<(), Failure> {
        let mut reserved = self.reserved.lock().await;
        if let Some(mut connection) = reserved.take()
            && is_alive(&mut connection).await
        {
            *reserved = Some(connection);
        } else {
            *reserved = Some(self.acquire().await?);
        }
        Ok(())
    }

    /// Runs a statement on the reserved connection, which is dropped unless the statement succeeds.
    pub(crate) async fn fetch_reserved(&self, statement: Statement) -> Result<PgRow, Failure> {
        let mut reserved = self.reserved.lock().await;
        let mut connection = match reserved.take() {
            Some(connection) => connection,
            None => self.acquire().await?,
        };
        let rows = statement.run_on(&mut connection).await?;
        *reserved = Some(connection);
        only_row(rows)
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
    pub(crate) fn release(&self, connection: PgConnection) {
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
        // On the heap, because every statement's future would otherwise have room for it.
        if let Some(connection) = Box::pin(connect_if_read_committed(&options)).await? {
            return Ok(connection);
        }
        // Not in the first attempt, because a pooler rejects or ignores this option.
        let options = options.options([("default_transaction_isolation", "read committed")]);
        Box::pin(connect_if_read_committed(&options)).await?.ok_or_else(|| {
            let reason =
                "the queues need `default_transaction_isolation = 'read committed'`; set it for their role";
            Failure::Unusable(reason.to_owned())
        })
    }

    /// Returns the options for one connection attempt.
    pub(crate) async fn options(&self) -> Result<PgConnectOptions, Failure> {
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

async fn connect_if_read_committed(options: &PgConnectOptions) -> Result<Option<PgConnection>, Failure> {
    let mut connection = PgConnection::connect_with(options).await?;
    let check = "SELECT current_setting('transaction_read_only'), current_setting('transaction_isolation')";
    let (read_only, isolation): (String, String) = sqlx::query_as(check).fetch_one(&mut connection).await?;
    if read_only == "on" {
        return Err(Failure::ReadOnly);
    }
    Ok((isolation == "read committed").then_some(connection))
}

fn only_row(mut rows: Vec<PgRow>) -> Result<PgRow, Failure> {
    rows.pop().ok_or(Failure::Sql(sqlx::Error::RowNotFound))
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    timeout(limit, work).await.unwrap_or(Err(Failure::Timeout(limit)))
}
