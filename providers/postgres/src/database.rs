//! The provider's own small pool of database connections.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use corriere_core::provider::ConnectOptions;
use corriere_database::{ConnectionPool, Dialect, ServerActivity};
use parking_lot::Mutex;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgRow};
use sqlx::{Arguments, Connection, Encode, PgConnection, Postgres, SqlStr, Type};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::failure::Failure;
use crate::settings::{Settings, for_queues};

/// The number of statements that run at once, besides the renewal of the lease.
const MAX_CONNECTIONS: usize = 3;
/// How long a poll or a count waits for a busy connection before it opens another.
const BACKGROUND_PATIENCE: Duration = Duration::from_millis(100);
/// How long a statement may go unanswered before its connection counts as broken, even if the
/// database answers on other connections.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that has been unused for this long is tested, because a firewall or the server may
/// have closed it.
const MAX_UNTESTED_IDLE: Duration = Duration::from_secs(5);
/// The time that a statement has left once its connection is likely to be dead.
const STALE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DEADLOCK_RETRIES: u32 = 3;

/// A statement with its arguments.
pub(crate) struct Statement {
    sql: SqlStr,
    arguments: Result<PgArguments, String>,
    /// How long the statement waits for a busy connection before it opens another.
    patience: Duration,
}

impl Statement {
    /// Marks a statement that no message is waiting for.
    ///
    /// Such a statement waits briefly for a busy connection before it opens another. An idle
    /// process therefore needs only one connection.
    pub(crate) fn in_background(self) -> Self {
        Self {
            patience: BACKGROUND_PATIENCE,
            ..self
        }
    }

    pub(crate) fn bind<'q>(mut self, value: impl Encode<'q, Postgres> + Type<Postgres>) -> Self {
        if let Ok(arguments) = &mut self.arguments
            && let Err(error) = arguments.add(value)
        {
            self.arguments = Err(error.to_string());
        }
        self
    }

    /// Runs the statement in a transaction of its own, and returns when that has committed.
    pub(crate) async fn run_on(
        &self,
        connection: &mut PgConnection,
    ) -> Result<Vec<PgRow>, Failure> {
        let arguments = self
            .arguments
            .as_ref()
            .map_err(|error| sqlx::Error::Encode(error.clone().into()))?;
        let mut retries = 0;
        loop {
            let query = sqlx::query_with(self.sql.clone(), arguments.clone());
            match query
                .fetch_all(&mut *connection)
                .await
                .map_err(Failure::from)
            {
                Err(failure) if failure.is_conflict() && retries < MAX_DEADLOCK_RETRIES => {
                    retries += 1;
                }
                result => return result,
            }
        }
    }
}

pub(crate) struct Database {
    pub(crate) settings: Arc<Settings>,
    /// The options of the connection factory, whose user and password replace those of the URL.
    login: ConnectOptions,
    /// The options of the application's pool, which replace the URL's options and `login`.
    replacement: Mutex<Option<PgConnectOptions>>,
    pool: ConnectionPool<PgConnection>,
    activity: Arc<ServerActivity>,
    /// Signals that the connections in use may lead to a server that is gone.
    stale: Notify,
}

impl Database {
    pub(crate) fn new(
        settings: Arc<Settings>,
        login: ConnectOptions,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let this = Weak::clone(this);
            let connect = move || {
                let this = this.upgrade();
                async move { this?.connect().await.ok() }
            };
            let activity = Arc::new(ServerActivity::new::<Postgres, _>(
                Dialect::Postgres,
                connect,
            ));
            let pool = ConnectionPool::new(
                MAX_CONNECTIONS,
                MAX_UNTESTED_IDLE,
                Arc::clone(&activity),
                runtime,
            );
            Self {
                settings,
                login,
                replacement: Mutex::default(),
                pool,
                activity,
                stale: Notify::new(),
            }
        })
    }

    /// Returns the runtime of the connections and of the background tasks.
    pub(crate) fn runtime(&self) -> &Handle {
        self.pool.runtime()
    }

    pub(crate) fn is_for(&self, settings: &Arc<Settings>, login: &ConnectOptions) -> bool {
        Arc::ptr_eq(&self.settings, settings)
            && self.login.user == login.user
            && self.login.password == login.password
            && self.login.password_source == login.password_source
    }

    /// Starts a statement in which `corriere` stands for the schema.
    pub(crate) fn statement(&self, sql: &'static str) -> Statement {
        Statement {
            sql: self.settings.sql(sql),
            arguments: Ok(PgArguments::default()),
            patience: Duration::ZERO,
        }
    }

    /// Runs a statement once. If the database connection fails, the statement may have committed,
    /// or may still do so.
    pub(crate) async fn fetch_within(
        self: &Arc<Self>,
        limit: Duration,
        statement: &Statement,
    ) -> Result<Vec<PgRow>, Failure> {
        let reservation = self.pool.reserve().await;
        let run = Box::pin(async {
            let this = Arc::clone(self);
            let connect = async move { this.connect().await };
            let mut connection = reservation.connection(statement.patience, connect).await?;
            let result = statement.run_on(&mut connection).await;
            if !result.as_ref().is_err_and(Failure::ends_session) {
                connection.release();
            }
            result
        });

        let result = within(limit, self.unless_stale(run)).await;
        if result.as_ref().is_err_and(Failure::ends_session) {
            self.close_idle();
        }
        result
    }

    pub(crate) async fn fetch_all(
        self: &Arc<Self>,
        statement: Statement,
    ) -> Result<Vec<PgRow>, Failure> {
        self.fetch_within(STATEMENT_TIMEOUT, &statement).await
    }

    pub(crate) async fn fetch_one(
        self: &Arc<Self>,
        statement: Statement,
    ) -> Result<PgRow, Failure> {
        only_row(self.fetch_all(statement).await?)
    }

    /// Gives up on the existing connections. This is called when a new connection works after an
    /// old connection has failed to answer.
    pub(crate) fn mark_stale(&self) {
        self.close_idle();
        self.activity.give_up_connections(Instant::now());
        self.stale.notify_waiters();
    }

    /// Runs `work`, but fails if it is still running `STALE_TIMEOUT` after the next
    /// [`Self::mark_stale`].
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

    /// Drops the unused connections. After an outage they are broken, or lead to a former primary.
    pub(crate) fn close_idle(&self) {
        self.pool.drop_idle();
    }

    /// Opens a writable session at the `READ COMMITTED` level, where each statement gets a new
    /// snapshot.
    pub(crate) async fn connect(&self) -> Result<PgConnection, Failure> {
        let options = self.options().await?;
        // The future is boxed, because it would otherwise enlarge the future of every caller.
        Box::pin(connect_for_queues(options)).await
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
        if let Some(password) = self
            .login
            .current_password()
            .await
            .map_err(Failure::Login)?
        {
            options = options.password(&password.0);
        }
        Ok(options)
    }
}

async fn connect_for_queues(options: PgConnectOptions) -> Result<PgConnection, Failure> {
    if let Some(connection) = connect_if_read_committed(&options).await? {
        return Ok(connection);
    }
    // The first attempt leaves this option out, because a connection pooler rejects or ignores it.
    let options = options.options([("default_transaction_isolation", "read committed")]);
    connect_if_read_committed(&options).await?.ok_or_else(|| {
        let reason =
            "the queues need `default_transaction_isolation = 'read committed'`; set it for their role";
        Failure::Unusable(reason.to_owned())
    })
}

async fn connect_if_read_committed(
    options: &PgConnectOptions,
) -> Result<Option<PgConnection>, Failure> {
    let mut connection = PgConnection::connect_with(options).await?;
    let check =
        "SELECT current_setting('transaction_read_only'), current_setting('transaction_isolation')";
    let (read_only, isolation): (String, String) =
        sqlx::query_as(check).fetch_one(&mut connection).await?;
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
    timeout(limit, work)
        .await
        .unwrap_or(Err(Failure::Timeout(limit)))
}
