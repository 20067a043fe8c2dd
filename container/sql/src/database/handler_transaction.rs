//! The transaction of a handler, and the share of a pool that such transactions may take.

use std::any::TypeId;
use std::collections::HashMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::client::BlockedTime;
use corriere_database::Dialect;
use futures_util::future::Either;
use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, Connection, Pool, SqlSafeStr};
use sqlx_core::transaction::TransactionManager;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Database;
use super::cancel::{Cancellation, Session};
use super::driver::Driver;
use super::failover::{Failover, PING_TIMEOUT, acquire_for_handler, in_time};
use super::handover::Handover;

/// Determines how many connections handlers must leave to the rest of the application. This reserve
/// is the pool's size divided by this number.
const RESERVE_DIVISOR: u32 = 5;
const BEGIN_EMPTY: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
/// After this time, a connection returns to its pool, which checks its age and its server.
const MAX_HANDOVER_AGE: Duration = Duration::from_millis(250);
const IN_USE: &str = "only dropping the transaction takes its connection";

/// The connections that handlers may hold, for the pool of each driver.
#[derive(Debug, Default)]
pub(crate) struct HandlerShares(Mutex<HashMap<TypeId, Arc<Semaphore>>>);

impl HandlerShares {
    /// Waits until handlers may hold another connection of `pool`. Fails after the pool's acquire
    /// timeout.
    pub(crate) async fn acquire<DB: Driver>(
        &self,
        pool: &Pool<DB>,
    ) -> sqlx::Result<OwnedSemaphorePermit> {
        let size = pool.options().get_max_connections();
        let new = || {
            Arc::new(Semaphore::new(
                (size - size.div_ceil(RESERVE_DIVISOR)).max(1) as usize,
            ))
        };
        let share = Arc::clone(self.0.lock().entry(TypeId::of::<DB>()).or_insert_with(new));
        match BlockedTime::exclude(timeout(
            pool.options().get_acquire_timeout(),
            share.acquire_owned(),
        ))
        .await
        {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(sqlx::Error::PoolTimedOut),
        }
    }
}

/// Returns whether a connection can stay out of `pool` without using its reserve.
fn is_reserve_free<DB: Driver>(pool: &Pool<DB>) -> bool {
    let size = pool.options().get_max_connections();
    let free = size.saturating_sub(pool.size()) + pool.num_idle() as u32;
    free >= size.div_ceil(RESERVE_DIVISOR)
}

/// The database transaction of a handler.
///
/// Unlike a [`sqlx::Transaction`], it frees its place in the pool when it is dropped, even if the
/// connection is dead. This matters for a pool that the application has built itself, because such
/// a pool lacks the hooks that would otherwise free the place.
///
/// Dropping the transaction also cancels a statement that is still running, so that its locks end.
pub(crate) struct HandlerTransaction<DB: Driver> {
    /// The connection, until the transaction is dropped.
    connection: Option<PoolConnection<DB>>,
    acquired_at: Instant,
    failover: Arc<Failover>,
    stage: Stage,
    /// The server's session, while its statement may be cancelled.
    session: Option<Session>,
    permit: Option<OwnedSemaphorePermit>,
    /// Where the connection goes after its commit, and its pool.
    handover: Option<(Arc<Handover>, Pool<DB>)>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Beginning,
    Open,
    Committed,
    /// A statement was cancelled, or the connection is dead.
    Abandoned,
}

impl<DB: Driver> HandlerTransaction<DB> {
    /// Begins a transaction with `statement`, or else with the driver's default. The transaction
    /// holds `permit` until its connection is free again. Cancel safe.
    pub(crate) async fn begin(
        pool: &Pool<DB>,
        failover: &Arc<Failover>,
        statement: Option<&str>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> sqlx::Result<Self> {
        let connection = BlockedTime::exclude(acquire_for_handler(pool)).await?;
        let mut this = Self {
            connection: Some(connection),
            acquired_at: Instant::now(),
            failover: Arc::clone(failover),
            stage: Stage::Beginning,
            session: None,
            permit,
            handover: None,
        };

        let statement = statement.map(|statement| AssertSqlSafe(statement).into_sql_str());
        let is_sqlite = DB::dialect(&this) == Dialect::Sqlite;
        let begin = DB::TransactionManager::begin(&mut *this, statement);
        if is_sqlite {
            // SQLite allows one writer at a time, so a handler waits here for the other handlers.
            BlockedTime::exclude(begin).await?;
        } else {
            begin.await?;
        }

        this.stage = Stage::Open;
        Ok(this)
    }

    /// Like [`Self::begin`], but prefers the connection of a handler that has just committed.
    ///
    /// Without a `script` that begins it, the transaction is READ COMMITTED, and may have begun
    /// earlier. The caller must then commit it before a handler runs.
    pub(crate) async fn begin_on_postgres(
        pool: &Pool<DB>,
        database: &Database,
        script: Option<&str>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> sqlx::Result<Self> {
        let Some(mut this) = database.handover().take::<Self>() else {
            let begin = script.unwrap_or(BEGIN_EMPTY);
            let mut this = Self::begin(pool, database.failover(), Some(begin), permit).await?;
            this.handover = Some((Arc::clone(database.handover()), pool.clone()));
            return Ok(this);
        };

        this.permit = permit;
        if let Some(script) = script {
            let script = AssertSqlSafe(format!("COMMIT; {script}")).into_sql_str();
            DB::execute_script(&mut this, script).await?;
        }
        Ok(this)
    }

    /// Tells the transaction how the server knows it, so that its statements can be cancelled.
    pub(crate) fn set_session(&mut self, session: Session) {
        self.session = Some(session);
    }

    /// Asks MySQL how it knows the transaction. A server that merely speaks MySQL's protocol may
    /// lack the functions, and its statements are then not cancelled.
    pub(crate) async fn find_mysql_session(&mut self) -> sqlx::Result<()> {
        let select = AssertSqlSafe(Session::mysql_query()).into_sql_str();
        match DB::fetch_pair(self, select).await {
            Ok((id, server)) => self.set_session(Session::MySql { id, server }),
            Err(sqlx::Error::Database(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(crate) async fn commit(mut self) -> sqlx::Result<()> {
        // After the commit, a pooler may give the session to another client.
        self.session = None;
        in_time(DB::TransactionManager::commit(&mut *self)).await?;
        self.stage = Stage::Committed;
        Ok(())
    }

    /// Runs `statements` and commits if they succeed, all in one round trip to PostgreSQL.
    ///
    /// Each statement must end with a semicolon. Returns the total number of affected rows.
    pub(crate) async fn commit_after(mut self, statements: &str) -> sqlx::Result<u64> {
        debug_assert_eq!(DB::dialect(&self), Dialect::Postgres);
        self.session = None;
        // The driver does not notice this commit, so the script begins an empty transaction for the
        // driver to end.
        let script = AssertSqlSafe(format!("{statements}COMMIT; {BEGIN_EMPTY}")).into_sql_str();
        let rows = DB::execute_script(&mut self, script).await?;

        match &self.handover {
            Some((handover, pool))
                if handover.is_on()
                    && is_reserve_free(pool)
                    && self.acquired_at.elapsed() < MAX_HANDOVER_AGE
                    && DB::TransactionManager::get_transaction_depth(&*self) == 1 =>
            {
                // The handler that gets the permit must find the offer.
                let _permit = self.permit.take();
                Arc::clone(handover).offer(self, Self::end_empty);
            }
            _ => _ = tokio::spawn(self.end_empty()),
        }
        Ok(rows)
    }

    /// Ends the transaction that [`Self::commit_after`] has left.
    async fn end_empty(self) {
        // Rolling the empty transaction back would save a round trip. However, the server would
        // count the rollback, and monitoring systems alert on a high share of rollbacks.
        _ = timeout(PING_TIMEOUT, self.commit()).await;
    }

    /// Waits until the transaction's statement has ended, by itself or by its `cancellation`. The
    /// transaction is dropped, and so rolled back, only afterwards.
    async fn end_statement(mut self, cancellation: Cancellation) {
        let connection = self.connection.as_deref_mut().expect(IN_USE);
        let ended = async {
            // Unlike a ping, this costs no round trip if no answer is outstanding.
            _ = connection.flush().await;
            cancellation.withdraw().await
        };

        let activity = self.failover.activity();
        let was_cancelled = activity.wait_for(self.acquired_at, ended).await;
        if was_cancelled != Some(false) {
            self.stage = Stage::Abandoned;
        }
    }
}

/// Runs `future` on a blocking thread, and drops it if it yields after the runtime's shutdown.
///
/// The driver does not yield while rows keep arriving. On a worker, it could therefore stop all
/// timers and sockets of the runtime, including those of the statement's cancellation. Every
/// rollback comes here, because the driver does not reveal whether an answer is outstanding.
fn spawn_off_the_workers(future: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move {
        let (_is_running, has_shut_down) = oneshot::channel::<()>();
        let runtime = Handle::current();
        let guarded = async {
            tokio::select! {
                // A timer panics if it is polled after the shutdown.
                biased;
                _ = has_shut_down => {}
                () = future => {}
            }
        };
        _ = spawn_blocking(move || runtime.block_on(guarded)).await;
    });
}

impl<DB: Driver> Drop for HandlerTransaction<DB> {
    fn drop(&mut self) {
        let mut connection = self.connection.take().expect(IN_USE);
        let Self {
            stage, acquired_at, ..
        } = *self;
        let failover = Arc::clone(&self.failover);

        if let Some(session) = self.session.take() {
            let cancellation = failover.canceller().begin(session);
            let transaction = Self {
                connection: Some(connection),
                acquired_at,
                failover,
                stage,
                session: None,
                permit: self.permit.take(),
                handover: None,
            };
            spawn_off_the_workers(transaction.end_statement(cancellation));
            return;
        }

        if matches!(stage, Stage::Open) {
            DB::TransactionManager::start_rollback(&mut *connection);
        }
        let release = match stage {
            Stage::Abandoned => {
                // Closing the socket rolls the transaction back.
                drop(connection.detach());
                return;
            }
            Stage::Beginning => {
                // The driver does not know whether the server has begun the transaction, so the
                // connection must not be reused.
                connection.close_on_drop();
                Either::Left(async move { _ = failover.drain(&mut *connection, acquired_at).await })
            }
            Stage::Open | Stage::Committed => {
                let may_have_unread_answer =
                    matches!(stage, Stage::Open) && DB::dialect(&connection) == Dialect::MySql;
                let release = connection.return_to_pool();
                Either::Right(async move {
                    if may_have_unread_answer {
                        // The connection may have an unread answer. Use the ordinary release,
                        // because every MySQL pool has a hook that waits for such an answer.
                        release.await;
                    } else {
                        failover.release_for_handler(acquired_at, release).await;
                    }
                })
            }
        };

        let permit = self.permit.take();
        tokio::spawn(async move {
            release.await;
            drop(permit);
        });
    }
}

impl<DB: Driver> Deref for HandlerTransaction<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &Self::Target {
        self.connection.as_deref().expect(IN_USE)
    }
}

impl<DB: Driver> DerefMut for HandlerTransaction<DB> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.connection.as_deref_mut().expect(IN_USE)
    }
}

impl<DB: Driver> fmt::Debug for HandlerTransaction<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerTransaction")
            .field("stage", &self.stage)
            .finish_non_exhaustive()
    }
}
