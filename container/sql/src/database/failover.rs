//! Replaces the connections that lead to a former primary, and ends the work that waits on them.
//!
//! After a failover, the former primary may be a read-only standby. A connection to the standby
//! stays open and answers every ping, so a pool would keep handing out that connection forever.
//!
//! The former primary may also have vanished without closing its sockets. The renewer of the
//! [leases](super::leases) detects and reports this case.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_database::{DataSource, Dialect, MYSQL_SETUP, ServerActivity, is_read_only};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sqlx::pool::{PoolConnection, PoolOptions};
use sqlx::{Any, Connection, Database, Executor, Pool};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::cancel::Canceller;

/// The maximum age of a reused connection while the database refuses writes. Connections are still
/// reused briefly, because reads may work.
const MAX_SUSPECT_AGE: Duration = Duration::from_secs(1);
/// The timeout for a statement or a broker that does not respond. It applies even if there is no
/// other sign of a failure.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a ping. It is short, because a ping never waits for a lock.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a released connection can be reused without another ping. The connection was already
/// pinged when it was released.
const PING_VALIDITY: Duration = Duration::from_millis(5);
/// How long a released connection can be given to a handler without a ping. If the connection turns
/// out to be dead, the handler's message is only delayed.
const HANDLER_PING_VALIDITY: Duration = Duration::from_millis(250);
pub(super) const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// What the pools of one data source know about the server's ability to write.
#[derive(Debug)]
pub(crate) struct Failover {
    activity: Arc<ServerActivity>,
    canceller: Arc<Canceller>,
    state: Mutex<State>,
    /// The connections that were open at this time are dead. The time is set once a new connection
    /// works.
    lost_at: watch::Sender<Option<Instant>>,
    /// A reference count, with one clone for each [`Self::begin_recovery`] that has not ended.
    recoveries: Arc<()>,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Undisturbed,
    /// A server was read-only or unreachable, and no write has succeeded since.
    Suspected,
    /// A write has succeeded again at this time. An older connection may still lead to the wrong
    /// server.
    Recovered(Instant),
}

impl Failover {
    pub(super) fn new(source: DataSource) -> Self {
        let dialect = source.dialect();
        let canceller = Arc::new(Canceller::new(source.clone()));
        let connect = move || {
            let source = source.clone();
            async move { source.connect().await.ok() }
        };
        Self {
            activity: Arc::new(ServerActivity::new::<Any, _>(dialect, connect)),
            canceller,
            state: Mutex::default(),
            lost_at: watch::Sender::default(),
            recoveries: Arc::default(),
        }
    }

    pub(super) fn activity(&self) -> &Arc<ServerActivity> {
        &self.activity
    }

    pub(super) fn canceller(&self) -> &Arc<Canceller> {
        &self.canceller
    }

    /// Adds hooks to a pool that protect it against a failover.
    ///
    /// The hooks report a read-only server. They also close connections that may lead to a
    /// read-only server or that do not answer.
    ///
    /// The pool's sockets belong to the runtime on which this method is called. The runtime of a
    /// task that uses the pool, such as an actix-web worker, may end before the pool does.
    pub(crate) fn guard<DB: Database>(
        self: &Arc<Self>,
        source: &DataSource,
        options: PoolOptions<DB>,
    ) -> PoolOptions<DB>
    where
        for<'c> &'c mut DB::Connection: Executor<'c>,
    {
        let dialect = source.dialect();
        if dialect == Dialect::Sqlite {
            return options;
        }

        let on_connect = Arc::clone(self);
        let on_acquire = Arc::clone(self);
        let on_release = Arc::clone(self);
        let source = source.clone();
        let runtime = Handle::current();
        let options = options.after_connect(move |connection, _| {
            let failover = Arc::clone(&on_connect);
            let source = source.clone();
            let runtime = runtime.clone();
            Box::pin(async move {
                // A pool cannot choose the runtime on which it connects, so a connection that was
                // opened on the caller's runtime is replaced.
                if runtime.id() != Handle::current().id()
                    && let Ok(own) = runtime
                        .spawn(async move { source.connect_with::<DB>().await })
                        .await
                {
                    _ = std::mem::replace(connection, own?).close().await;
                }
                if dialect == Dialect::MySql {
                    connection.execute(MYSQL_SETUP).await?;
                }
                failover.examine(dialect, &mut *connection).await
            })
        });

        // The pool's own pings have no time limit. A connection whose ping hangs at its release
        // would keep its place in the pool forever.
        let options =
            options
                .test_before_acquire(false)
                .before_acquire(move |connection, metadata| {
                    let is_trusted = on_acquire.trusts(metadata.age);
                    let validity = if is_for_handler() {
                        HANDLER_PING_VALIDITY
                    } else {
                        PING_VALIDITY
                    };
                    Box::pin(async move {
                        Ok(is_trusted
                            && (metadata.idle_for < validity || answers(connection).await))
                    })
                });

        options.after_release(move |connection, metadata| {
            let is_watched = is_for_handler();
            let failover = Arc::clone(&on_release);
            let opened_at = Instant::now()
                .checked_sub(metadata.age)
                .unwrap_or_else(Instant::now);
            Box::pin(async move { Ok(is_watched || failover.drain(connection, opened_at).await) })
        })
    }

    /// Waits until `connection` has finished any statement that a cancelled caller left running.
    /// `open_at` is a time at which the connection was open. Returns whether the connection can be
    /// used again.
    pub(super) async fn drain(&self, connection: &mut impl Connection, open_at: Instant) -> bool {
        let asked_at = Instant::now();
        let answer = self.activity.wait_for(open_at, connection.ping()).await;
        // The MySQL driver can mistake the late answer to an abandoned request for the answer to
        // the ping. A slow answer therefore does not count as success.
        matches!(answer, Some(Ok(()))) && asked_at.elapsed() < PING_TIMEOUT
    }

    /// Runs `release`, which returns a handler's connection to its pool, and gives up if the
    /// connection is dead.
    ///
    /// This replaces the extra ping that [`Self::guard`] otherwise sends before the pool's own
    /// ping.
    pub(super) async fn release_for_handler(
        &self,
        open_at: Instant,
        release: impl Future<Output = ()>,
    ) {
        self.activity
            .wait_for(open_at, FOR_HANDLER.scope((), release))
            .await;
    }

    /// Checks whether a new connection leads to a read-only server, and if so, records that a
    /// failover is suspected.
    pub(super) fn examine<'c>(
        &'c self,
        dialect: Dialect,
        connection: impl Executor<'c> + 'c,
    ) -> BoxFuture<'c, sqlx::Result<()>> {
        // The compiler cannot prove that a caller's future is `Send` unless this one is boxed.
        Box::pin(async move {
            if let Some(query) = read_only_query(dialect)
                && connection.fetch_optional(query).await?.is_some()
            {
                *self.state.lock() = State::Suspected;
            }
            Ok(())
        })
    }

    /// Records that a new connection works, and that the connections that were open at `lost_at`
    /// will never work again.
    pub(crate) fn replace_connections(&self, lost_at: Instant) {
        let mut state = self.state.lock();
        if !matches!(*state, State::Suspected) {
            *state = State::Recovered(Instant::now());
        }
        self.activity.give_up_connections(lost_at);
        self.lost_at.send_replace(Some(lost_at));
    }

    /// Runs `work`, but fails as soon as the connections that were open at `since` turn out to be
    /// dead.
    pub(crate) async fn unless_lost<T>(
        &self,
        since: Instant,
        work: impl Future<Output = T>,
    ) -> sqlx::Result<T> {
        let mut lost_at = self.lost_at.subscribe();
        tokio::select! {
            biased;
            output = work => Ok(output),
            _ = lost_at.wait_for(|time| time.is_some_and(|time| since <= time)) => {
                Err(timeout_error("the connection to the database was lost".to_owned()))
            }
        }
    }

    /// Runs `request` with a [timeout](in_time), and restarts it whenever the connections are
    /// replaced.
    ///
    /// The restart is needed because the request may be waiting on a dead connection, or on an
    /// attempt to connect to the former server.
    pub(crate) async fn repeating<T, F>(&self, request: impl Fn() -> F) -> sqlx::Result<T>
    where
        F: Future<Output = sqlx::Result<T>>,
    {
        let mut lost_at = self.lost_at.subscribe();
        loop {
            tokio::select! {
                biased;
                result = in_time(Box::pin(request())) => return result,
                _ = lost_at.changed() => {}
            }
        }
    }

    /// Makes the data source report that it is not ready, until the returned value is dropped.
    fn begin_recovery(&self) -> Arc<()> {
        Arc::clone(&self.recoveries)
    }

    pub(crate) fn is_recovering(&self) -> bool {
        Arc::strong_count(&self.recoveries) > 1
    }

    /// Closes the idle connections of `pool` whenever the connections are replaced. The data source
    /// counts as recovering until the pool hands out a connection again.
    pub(super) async fn restore<DB: Database>(self: Arc<Self>, pool: Pool<DB>) {
        let mut lost_at = self.lost_at.subscribe();
        while lost_at.changed().await.is_ok() {
            let _recovery = self.begin_recovery();
            for connection in (0..pool.num_idle()).map_while(|_| pool.try_acquire()) {
                drop(connection.detach());
            }
            while pool.size() > 0 && !pool.is_closed() && pool.acquire().await.is_err() {
                sleep(RECONNECT_INTERVAL).await;
            }
        }
    }

    /// Records the result of a write.
    pub(crate) fn observe<T>(&self, result: &sqlx::Result<T>) {
        let mut state = self.state.lock();
        match (result, *state) {
            (Ok(_), State::Suspected) => *state = State::Recovered(Instant::now()),
            (Err(error), _) if is_read_only(error) || matches!(error, sqlx::Error::Io(_)) => {
                *state = State::Suspected;
            }
            _ => {}
        }
    }

    /// Returns whether a connection of this `age` may be reused. A connection that could lead to a
    /// former primary must not be reused.
    pub(crate) fn trusts(&self, age: Duration) -> bool {
        match *self.state.lock() {
            State::Undisturbed => true,
            State::Suspected => age < MAX_SUSPECT_AGE,
            State::Recovered(time) => age < time.elapsed(),
        }
    }
}

tokio::task_local! {
    /// Marks a task while it acquires or releases a handler's connection. A task-local value is
    /// used because a caller cannot pass an argument to the pool's hooks.
    static FOR_HANDLER: ();
}

fn is_for_handler() -> bool {
    FOR_HANDLER.try_with(|()| ()).is_ok()
}

/// Acquires a connection for a handler. The connection is not pinged if it was used a moment ago.
pub(super) async fn acquire_for_handler<DB: Database>(
    pool: &Pool<DB>,
) -> sqlx::Result<PoolConnection<DB>> {
    FOR_HANDLER.scope((), pool.acquire()).await
}

async fn answers(connection: &mut impl Connection) -> bool {
    matches!(timeout(PING_TIMEOUT, connection.ping()).await, Ok(Ok(())))
}

/// Fails `request` after [`RESPONSE_TIMEOUT`].
pub(crate) async fn in_time<T>(request: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    let response = timeout(RESPONSE_TIMEOUT, request).await;
    response.map_err(|_| {
        timeout_error(format!(
            "the database did not respond within {RESPONSE_TIMEOUT:?}"
        ))
    })?
}

fn timeout_error(reason: String) -> sqlx::Error {
    io::Error::new(io::ErrorKind::TimedOut, reason).into()
}

/// Returns a query that produces a row if the session is read-only.
pub(crate) const fn read_only_query(dialect: Dialect) -> Option<&'static str> {
    match dialect {
        Dialect::Postgres => Some("SELECT 1 WHERE current_setting('transaction_read_only') = 'on'"),
        Dialect::MySql => Some("SELECT 1 FROM DUAL WHERE @@read_only OR @@innodb_read_only"),
        Dialect::Sqlite => None,
    }
}
