//! Replaces the connections that lead to a former primary.
//!
//! After a failover, that server may be a read-only standby. A connection to it stays open and answers every ping, so a
//! pool would hand it out forever.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_database::Dialect;
use parking_lot::Mutex;
use sqlx::pool::PoolOptions;
use sqlx::{Database, Executor};

/// How long a connection is reused while the database cannot be written. Reading may still work.
const MAX_SUSPECT_AGE: Duration = Duration::from_secs(1);

/// What the pools of one data source know about the server's ability to write.
#[derive(Debug, Default)]
pub(crate) struct Failover(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Undisturbed,
    /// A server was read-only or unreachable, and no write has succeeded since.
    Suspected,
    /// A write has succeeded again at this time. An older connection may still lead to the wrong server.
    Recovered(Instant),
}

impl Failover {
    /// Makes a pool report a read-only server, and close the connections that may lead to one.
    pub(crate) fn guard<DB: Database>(
        self: &Arc<Self>,
        dialect: Dialect,
        options: PoolOptions<DB>,
    ) -> PoolOptions<DB>
    where
        for<'c> &'c mut DB::Connection: Executor<'c>,
    {
        let Some(query) = read_only_query(dialect) else { return options };
        let (on_connect, on_acquire) = (Arc::clone(self), Arc::clone(self));
        let options = options.after_connect(move |connection, _| {
            let (failover, row) = (Arc::clone(&on_connect), connection.fetch_optional(query));
            Box::pin(async move {
                if row.await?.is_some() {
                    *failover.0.lock() = State::Suspected;
                }
                Ok(())
            })
        });
        options.before_acquire(move |_, connection| {
            Box::pin(std::future::ready(Ok(on_acquire.trusts(connection.age))))
        })
    }

    /// Records the result of a write.
    pub(super) fn observe<T>(&self, result: &sqlx::Result<T>) {
        let mut state = self.0.lock();
        match (result, *state) {
            (Ok(_), State::Suspected) => *state = State::Recovered(Instant::now()),
            (Err(error), _) if is_read_only(error) || matches!(error, sqlx::Error::Io(_)) => {
                *state = State::Suspected;
            }
            _ => {}
        }
    }

    /// Returns whether a connection of this age cannot stem from a disturbance.
    pub(crate) fn trusts(&self, age: Duration) -> bool {
        match *self.0.lock() {
            State::Undisturbed => true,
            State::Suspected => age < MAX_SUSPECT_AGE,
            State::Recovered(time) => age < time.elapsed(),
        }
    }
}

/// Returns a query that has a row if the session cannot write.
pub(crate) const fn read_only_query(dialect: Dialect) -> Option<&'static str> {
    match dialect {
        Dialect::Postgres => Some("SELECT 1 WHERE current_setting('transaction_read_only') = 'on'"),
        Dialect::MySql => Some("SELECT 1 FROM DUAL WHERE @@read_only OR @@innodb_read_only"),
        Dialect::Sqlite => None,
    }
}

/// Returns whether a statement has failed because the server is read-only. MySQL has no code of its own for that.
pub(crate) fn is_read_only(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else { return false };
    error.code().as_deref() == Some("25006") || error.message().contains("--read-only")
}

/// Returns whether a statement has failed because the server is shutting down, has crashed or is still starting.
pub(crate) fn is_shutdown(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else { return false };
    matches!(error.code().as_deref(), Some("57P01" | "57P02" | "57P03"))
        || error.message().contains("Server shutdown in progress")
}
