//! Renews this process's leases on a dedicated thread and connection, and ends the leases of dead
//! instances.
//!
//! The renewer works in periodic *rounds*, which also reveal when connections have died without
//! being closed. A timeout alone cannot detect dead connections: a statement may be slow, a handler
//! may run for hours, and a connection pooler that is full does not answer at all. The data
//! source's connections count as dead if
//!
//! - the renewer's connection stays silent although a new one works, and a connection of the pool
//!   is dead too, or
//! - the renewer's connection has ended, and a new one leads to another server.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use corriere_database::Dialect;
use corriere_database::lease::{LeaseMonitor, LeaseRow, max_missed, patience, renewal_interval};
use parking_lot::Mutex;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Connection, Executor, Row};
use tokio::time::{sleep, sleep_until, timeout};

use super::{LEASE_ROWS, RowKey};
use crate::database::Database;
use crate::database::columns::{duration, millis, text};
use crate::database::failover::{PING_TIMEOUT, RECONNECT_INTERVAL};
use crate::database::service_store::FOREVER_MILLIS;

/// The timeout for connecting. It also applies to the first round on a new connection, unless the
/// server is still running that round's statement.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the renewer reads the lease rows while it knows of no lease. The rounds in between
/// only ping.
const IDLE_READ_INTERVAL: Duration = Duration::from_secs(10);

struct Renewer {
    database: Database,
    monitor: Mutex<LeaseMonitor<RowKey>>,
    next_read: Mutex<Instant>,
}

struct RenewerSession {
    connection: AnyConnection,
    /// A text that identifies the server at the other end of `connection`.
    server: String,
}

/// Runs the renewer until this process neither holds a lease nor watches one.
pub(super) async fn keep_renewing(database: Database) {
    let length = database.lease_length();
    let renewer = Renewer {
        database,
        monitor: Mutex::new(LeaseMonitor::new(length, Instant::now())),
        next_read: Mutex::new(Instant::now()),
    };

    let mut session = renewer.connect().await;
    loop {
        let next_round = renewer.monitor.lock().own().sent_at + renewal_interval(length);
        sleep_until(next_round.into()).await;
        if !renewer.database.0.leases.keeps_renewer() {
            _ = timeout(PING_TIMEOUT, session.connection.close()).await;
            return;
        }
        session = renewer.renew(session).await;
    }
}

impl Renewer {
    /// Completes one round of renewals, on a new connection if the connection of `session` fails.
    /// Returns the session that works.
    async fn renew(&self, mut session: RenewerSession) -> RenewerSession {
        let asked_at = Instant::now();
        let replacement = {
            // A late round keeps running, because abandoning it would lose its place in a
            // connection pooler's queue.
            let round = pin!(self.round(&mut session.connection));
            tokio::select! {
                biased;
                result = round => result.map(|()| None),
                new = self.connect_replacement(), if self.database.dialect() != Dialect::Sqlite => Ok(Some(new)),
            }
        };

        let former_server = std::mem::take(&mut session.server);
        let (new, was_silent) = match replacement {
            Ok(None) => {
                return RenewerSession {
                    server: former_server,
                    ..session
                };
            }
            Ok(Some(new)) => (new, true),
            Err(error) => {
                tracing::debug!(%error, "cannot renew the leases; retrying");
                // An I/O error this late means that the operating system has given up on the
                // connection. It does not give up on a live connection that only waits for an
                // answer.
                let was_silent =
                    matches!(error, sqlx::Error::Io(_)) && asked_at.elapsed() > PING_TIMEOUT;
                drop(session);
                (self.connect().await, was_silent)
            }
        };

        let has_moved = new.server != former_server;
        if has_moved || was_silent {
            self.database.spawn(replace_connections(
                self.database.clone(),
                asked_at,
                has_moved,
            ));
        }
        new
    }

    /// Opens a replacement connection while a round is late.
    ///
    /// After the new connection has completed its first round, this method waits a while longer
    /// before it returns. The whole server may only have stalled, so the late round gets this time
    /// to finish.
    async fn connect_replacement(&self) -> RenewerSession {
        let patience = patience(self.database.lease_length());
        sleep(patience).await;
        let session = self.connect().await;
        sleep(patience).await;
        session
    }

    /// Connects repeatedly until a new connection has completed a round. The relay and the health
    /// check report the outage.
    async fn connect(&self) -> RenewerSession {
        let mut has_warned = false;
        loop {
            match self.try_connect().await {
                Ok(session) => return session,
                // A server that has no free connection, or refuses an expired password, still
                // serves its open connections. The pool can also still reach the primary while new
                // connections reach a standby. The leases can then be renewed through the pool.
                Err(error @ (sqlx::Error::Database(_) | sqlx::Error::Configuration(_)))
                    if self.round_on_pool().await =>
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(%error, "cannot open a connection for renewing the leases; using the others meanwhile");
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot renew the leases; retrying"),
            }
            sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Tries a round on a connection of the pool, and returns whether it has succeeded.
    async fn round_on_pool(&self) -> bool {
        let round = async {
            let mut connection = self.database.connection().await?;
            self.round(&mut connection).await?;
            connection.release();
            Ok::<_, sqlx::Error>(())
        };
        matches!(timeout(CONNECT_TIMEOUT, round).await, Ok(Ok(())))
    }

    /// Opens a connection, and completes a round on it.
    ///
    /// Refuses a PostgreSQL standby. Rounds without leases would succeed there, so the renewer
    /// would keep watching the wrong server. A primary that is read-only is still the right server.
    async fn try_connect(&self) -> sqlx::Result<RenewerSession> {
        let identify = match self.database.dialect() {
            Dialect::Postgres => {
                "SELECT EXTRACT(EPOCH FROM pg_postmaster_start_time())::text \
                 WHERE NOT pg_is_in_recovery()"
            }
            Dialect::MySql => "SELECT CONCAT(@@hostname, ':', @@port)",
            Dialect::Sqlite => "SELECT 'file'",
        };

        let connect = async {
            let mut connection = self.database.connect().await?;
            let Some(row) = connection.fetch_optional(identify).await? else {
                _ = connection.close().await;
                return Err(sqlx::Error::Configuration("the server is a standby".into()));
            };
            let server = text(&row, 0)?;
            Ok::<_, sqlx::Error>(RenewerSession { connection, server })
        };
        let mut session = timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(io::Error::from)??;

        self.first_round(&mut session.connection).await?;
        Ok(session)
    }

    /// Runs a round on a new connection.
    ///
    /// The round may exceed the timeout while the server is still running it. It may be waiting for
    /// a lock, and a new attempt would only use another connection to wait for the same lock.
    async fn first_round(&self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        let open_at = Instant::now();
        let mut round = pin!(self.round(connection));
        match timeout(CONNECT_TIMEOUT, &mut round).await {
            Ok(result) => result,
            Err(elapsed) => {
                let result = self
                    .database
                    .failover()
                    .activity()
                    .wait_for(open_at, round)
                    .await;
                result.ok_or_else(|| io::Error::from(elapsed))?
            }
        }
    }

    /// Renews all leases of this process with one statement, and reads the leases of all instances
    /// with a second statement.
    async fn round(&self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        let database = &self.database;
        let sent_at = Instant::now();
        let has_work = database.0.leases.0.lock().needs_rows() || self.monitor.lock().has_others();
        if !has_work && sent_at < *self.next_read.lock() {
            connection.ping().await?;
            self.monitor
                .lock()
                .on_renewed(sent_at, Instant::now(), Vec::new());
            return Ok(());
        }

        let held = database.0.leases.0.lock().held.clone();
        let own: Vec<_> = held.iter().map(|held| held.key.clone()).collect();
        // A process that may end the leases of others must prove that it can write, even if it has
        // nothing to renew.
        if !own.is_empty() || self.monitor.lock().has_others() {
            let renew = format!(
                "UPDATE corriere_service SET version = {{now}}, expires_at = {FOREVER_MILLIS} WHERE kind = 'lease'"
            );
            database
                .for_leases(&renew, &own)
                .execute(&mut *connection)
                .await?;
        }

        let select = format!("SELECT name, content, version, expires_at, {{now}} {LEASE_ROWS}");
        let rows = database
            .statement(&select)
            .fetch_all(&mut *connection)
            .await?;
        // Postpone the next read only now that this read has finished. If a table lock blocks the
        // read, a replacement connection must block on the same read. If it only pinged, it would
        // succeed, and the blocked connection would be mistaken for a dead one.
        *self.next_read.lock() = sent_at + IDLE_READ_INTERVAL;

        let mut others = rows
            .iter()
            .map(read_row)
            .collect::<sqlx::Result<Vec<_>>>()?;
        for lease in &held {
            if others.iter().any(|(row, _)| row.id == lease.key) {
                let mut renewal = lease.renewal.lock();
                renewal.sent_at = renewal.sent_at.max(sent_at);
            } else {
                lease.lost.cancel();
                database
                    .0
                    .leases
                    .0
                    .lock()
                    .held
                    .retain(|held| held.key != lease.key);
            }
        }

        others.retain(|(row, _)| !own.contains(&row.id));
        let (rows, newly_missed): (Vec<_>, Vec<_>) = others.into_iter().unzip();
        self.monitor
            .lock()
            .on_renewed(sent_at, Instant::now(), rows.clone());

        for (row, _) in rows
            .iter()
            .zip(newly_missed)
            .filter(|(_, is_newly_missed)| *is_newly_missed)
        {
            let mark = format!(
                "UPDATE corriere_service SET expires_at = {{now}} + {} WHERE kind = 'lease'",
                millis(max_missed(row.length))
            );
            self.change_unrenewed(connection, &mark, row).await?;
        }

        self.delete_ended(connection).await
    }

    /// Deletes the leases that this process has released, and the lapsed leases of other instances.
    async fn delete_ended(&self, connection: &mut AnyConnection) -> sqlx::Result<()> {
        let delete = format!("DELETE {LEASE_ROWS}");
        let state = &self.database.0.leases.0;
        let released = state.lock().released.clone();
        if !released.is_empty() {
            self.database
                .for_leases(&delete, &released)
                .execute(&mut *connection)
                .await?;
            state.lock().released.retain(|key| !released.contains(key));
        }

        let lapsed = self.monitor.lock().lapsed(Instant::now());
        for row in lapsed {
            if self.change_unrenewed(connection, &delete, &row).await? {
                tracing::info!(
                    lease = row.id.name,
                    "taking over from an instance whose lease has lapsed"
                );
            }
        }
        Ok(())
    }

    /// Applies `statement` to the lease in `row`, unless the lease has been renewed since `row` was
    /// read. Returns whether the statement has changed the lease.
    async fn change_unrenewed(
        &self,
        connection: &mut AnyConnection,
        statement: &str,
        row: &LeaseRow<RowKey>,
    ) -> sqlx::Result<bool> {
        let statement = self.database.statement(&format!(
            "{statement} AND name = ? AND content = ? AND version = ?"
        ));
        let statement = statement
            .bind(&row.id.name)
            .bind(row.id.content.as_bytes())
            .bind(row.version);
        Ok(statement.execute(connection).await?.rows_affected() > 0)
    }
}

/// Decodes the lease in `row`, and returns whether it is newly missed.
///
/// A lease is newly missed if it has not been renewed for its whole length, and no instance has
/// marked it as missed yet.
fn read_row(row: &AnyRow) -> sqlx::Result<(LeaseRow<RowKey>, bool)> {
    let id = RowKey {
        name: text(row, 0)?,
        content: text(row, 1)?,
    };
    let length = duration(
        id.content
            .split(' ')
            .next()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
    );
    let version: i64 = row.try_get(2)?;
    let expires_at: i64 = row.try_get(3)?;
    let now: i64 = row.try_get(4)?;
    let missed_for = max_missed(length).saturating_sub(duration(expires_at - now));
    let is_newly_missed = expires_at == FOREVER_MILLIS && duration(now - version) > length;
    Ok((
        LeaseRow {
            id,
            version,
            length,
            missed_for,
        },
        is_newly_missed,
    ))
}

/// Replaces the connections that were open at `asked_at`, and cancels the handlers that use them.
/// Does nothing if the data source still leads to the same server and one of those connections
/// still works.
async fn replace_connections(database: Database, asked_at: Instant, has_moved: bool) {
    if has_moved || !database.has_working_connection_from(asked_at).await {
        tracing::warn!(database = %database.source(), "the connections to the database are dead; replacing them");
        database.failover().replace_connections(asked_at);
    }
}

#[cfg(all(test, feature = "sqlite"))]
mod tests {
    use corriere_database::DataSource;

    use super::*;

    #[tokio::test]
    async fn no_replacement_connection_is_opened_before_a_round_is_late() {
        const LEASE: Duration = Duration::from_secs(10);
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}/leases.db", directory.path().display());
        let (database, _tasks) = Database::new(DataSource::from_url(&url).unwrap(), LEASE, false);
        let renewer = Renewer {
            database,
            monitor: Mutex::new(LeaseMonitor::new(LEASE, Instant::now())),
            next_read: Mutex::new(Instant::now()),
        };

        // The shorter timer is polled first, so a slow machine can only hide the fault.
        tokio::select! {
            biased;
            () = sleep(patience(LEASE) / 10) => {}
            _ = renewer.connect_replacement() => {}
        }
        // A connection would have created the file.
        assert!(!renewer.database.source().sqlite_file().exists());
    }
}
