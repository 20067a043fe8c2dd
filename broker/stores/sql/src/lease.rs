//! The lease that makes one broker the only writer of a database.
//!
//! The single row of `corriere_store` holds the lease. Its expiry is written and compared only with
//! the database's clock, and a waiting broker counts the remaining time on its monotonic clock.
//!
//! Expiry merely permits a takeover, which raises the fencing token. Safety comes from the token:
//! each write transaction first locks the row and checks the token, so the transaction either
//! commits before the takeover or not at all. A token is never less than the database's time, so
//! tokens stay unique even if an operator resets or deletes the row.

use std::time::{Duration, Instant};

use corriere_database::Dialect;
use corriere_database::internal::DialectInternals;

use super::changes::Changes;
use super::error::{Result, SqlStoreError};
use super::journal::Journal;
use super::options::SqlStoreOptions;
use super::session::{RETRY_INTERVAL, Session};
use super::tables::{Row, Table};

const SELECT_LEASE: &str = "SELECT fencing_token, revision, journal_id, lease_expires, {now}, holder AS data \
                            FROM corriere_store WHERE id = 1";
const MIN_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);
/// The expiry of a lease that nobody holds.
const RELEASED: u64 = 0;

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) session: Session,
    /// The last database revision that is known to be committed. Each `commit` stores its revision
    /// in the lease row, so that a retry can tell whether the first attempt succeeded.
    pub(super) revision: u64,
    token: u64,
    /// The id of the local journal, or 0.
    journal_id: u64,
    duration: Duration,
}

impl Lease {
    /// Acquires the lease. If another broker holds the lease, waits for it to expire. Fails with
    /// `LeaseHeld` if that broker renews the lease in the meantime.
    pub(super) async fn acquire(
        options: &SqlStoreOptions,
        journal: Option<&Journal>,
    ) -> Result<Self> {
        let (source, duration) = (&options.source, options.lease_duration);
        let mut session = Session::new(source, "write to", MIN_ACQUIRE_TIMEOUT.max(2 * duration));
        check_privileges(&mut session).await?;
        let mut first_reading = None;
        loop {
            let row = match read(&mut session, "").await? {
                Some(row) => row,
                None => restore_row(&mut session, duration).await?,
            };
            let [token, revision, journal_id, expires, now] = row.required();
            let holder = String::from_utf8_lossy(&row.data).into_owned();
            let (first_expiry, deadline) = *first_reading.get_or_insert_with(|| {
                let wait = time_to_wait(expires, now, duration, options.has_standby);
                if !wait.is_zero() && !options.has_standby {
                    tracing::info!(
                        holder,
                        "waiting up to {} ms for the database lease to expire",
                        wait.as_millis()
                    );
                }
                (expires, Instant::now() + wait)
            });
            // A renewal lowers the expiry if the database's clock has been set back.
            if expires != RELEASED && expires != first_expiry {
                session.close().await;
                return Err(SqlStoreError::LeaseHeld {
                    database: source.to_string(),
                    holder,
                });
            }
            if expires == RELEASED || Instant::now() >= deadline {
                check_journal(&session, journal_id, journal)?;
                let (new_token, journal_id) =
                    (now.max(token + 1), journal.map_or(0, |journal| journal.id));
                let update = format!(
                    "UPDATE corriere_store SET holder = ?, journal_id = {journal_id}, fencing_token = {new_token}, \
                     lease_expires = {{now}} + {} \
                     WHERE id = 1 AND fencing_token = {token} AND revision = {revision} AND lease_expires = {expires}",
                    duration.as_millis(),
                );
                let update =
                    sqlx::query(source.dialect().sql(&update)).bind(options.holder.as_bytes());
                if session
                    .run(async |connection| update.execute(connection).await)
                    .await?
                    .rows_affected()
                    == 1
                {
                    session.close().await;
                    let (session, token) = (Session::new(source, "write to", duration), new_token);
                    tracing::info!(database = %source, fencing_token = token, "acquired the database lease");
                    return Ok(Self {
                        session,
                        revision,
                        token,
                        journal_id,
                        duration,
                    });
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Advances the database to `revision` in one transaction, and renews the lease.
    ///
    /// After an error, the transaction may or may not have committed. A retry blocks on the lease
    /// row until the first transaction ends, and skips the write if `revision` is already stored.
    pub(super) async fn commit(&mut self, changes: &Changes, revision: u64) -> Result<()> {
        let begin = match self.session.source.dialect() {
            Dialect::Postgres => "BEGIN ISOLATION LEVEL READ COMMITTED",
            Dialect::MySql => "BEGIN",
            Dialect::Sqlite => "BEGIN IMMEDIATE",
        };
        let renewal = format!("lease_expires = {{now}} + {}", self.duration.as_millis());
        let lock = format!("{begin}; {};", self.update(&renewal));
        let row = read(&mut self.session, &lock).await?.unwrap_or_default();
        let [token, stored] = row.required();
        let error = if token > self.token {
            SqlStoreError::LeaseLost(format!(
                "{} has taken over",
                String::from_utf8_lossy(&row.data)
            ))
        } else if token < self.token {
            self.row_was_reset()
        } else if stored != self.revision && stored != revision {
            self.session.inconsistent(format!(
                "is at revision {stored} instead of {}: it has lost committed transactions, for example in a \
                 failover to an asynchronous replica; restart the broker to continue with the remaining data",
                self.revision
            ))
        } else {
            if stored == revision {
                self.session.query("COMMIT").await?;
            } else {
                let ending = self.update(&format!("revision = {revision}, {renewal}")) + "; COMMIT";
                self.session.write(changes, &ending).await?;
            }
            self.session.check_files()?;
            self.revision = revision;
            return Ok(());
        };
        _ = self.session.query("ROLLBACK").await;
        Err(error)
    }

    fn row_was_reset(&self) -> SqlStoreError {
        const CAUSE: &str = "the row of `corriere_store` was deleted or reset, or the database has lost committed transactions";
        SqlStoreError::LeaseLost(match self.journal_id {
            0 => CAUSE.to_owned(),
            id => format!(
                "{CAUSE}; if only that row has changed, set `revision` = {} and `journal_id` = {id} in it, so \
                 that the next start can apply the local journal",
                self.revision
            ),
        })
    }

    /// Releases the lease, so that another broker can take over at once. `is_complete` means that
    /// the database has all changes, so the next broker does not need this broker's journal.
    pub(super) async fn release(&mut self, is_complete: bool) -> Result<()> {
        let update = self.update(if is_complete {
            "lease_expires = 0, journal_id = 0"
        } else {
            "lease_expires = 0"
        });
        self.session.query(&update).await?;
        self.session.close().await;
        Ok(())
    }

    fn update(&self, assignments: &str) -> String {
        format!(
            "UPDATE corriere_store SET {assignments} WHERE id = 1 AND fencing_token = {}",
            self.token
        )
    }
}

/// Returns how long a lease must stay unchanged before it may be taken over. That is its remaining
/// time, within bounds that matter if the database's clock has been set since the last renewal.
fn time_to_wait(expires: u64, now: u64, duration: Duration, has_standby: bool) -> Duration {
    if expires == RELEASED {
        return Duration::ZERO;
    }
    // A running master renews its lease within this time.
    let shortest = if has_standby {
        duration / 2
    } else {
        Duration::ZERO
    };
    // The holder may be configured with a longer lease than this broker.
    let longest = MIN_ACQUIRE_TIMEOUT.max(2 * duration);
    Duration::from_millis(expires.saturating_sub(now)).clamp(shortest, longest)
}

/// Runs the SQL statements in `prefix`, then returns the lease row from `corriere_store`.
async fn read(session: &mut Session, prefix: &str) -> Result<Option<Row>> {
    Ok(session
        .query(&format!("{prefix} {SELECT_LEASE}"))
        .await?
        .pop())
}

/// Inserts the lease row again after it has been deleted. The new lease expires after `duration`,
/// which gives a running broker time to notice and stop.
async fn restore_row(session: &mut Session, duration: Duration) -> Result<Row> {
    tracing::warn!(database = %session.source, "the row of `corriere_store` is missing; inserting it again");
    let insert = format!(
        "INSERT INTO corriere_store (id, holder, fencing_token, lease_expires, revision, journal_id) \
         VALUES (1, NULL, 0, {{now}} + {}, 0, 0)",
        duration.as_millis()
    );
    let inserted = session.query(&insert).await;
    // The insert fails if another standby was faster.
    if let Some(row) = read(session, "").await? {
        return Ok(row);
    }
    inserted?;
    Err(session.inconsistent("has no row in table `corriere_store`"))
}

/// Detects a missing privilege at startup instead of at the first operation that needs the
/// privilege.
async fn check_privileges(session: &mut Session) -> Result<()> {
    let probes = Table::ALL.map(Table::name).map(|table| {
        format!(
            "INSERT INTO {table} SELECT * FROM {table} WHERE 1 = 0; UPDATE {table} SET id = id WHERE 1 = 0; \
             DELETE FROM {table} WHERE 1 = 0;"
        )
    });
    session
        .query(&(probes.concat() + "UPDATE corriere_store SET id = id WHERE 1 = 0"))
        .await
        .map(drop)
}

/// Checks that the local journal belongs to this database. `expected` is the journal id recorded in
/// the database. That id is 0 unless a broker with a local journal stopped before it had written
/// all its changes to the database.
fn check_journal(session: &Session, expected: u64, journal: Option<&Journal>) -> Result<()> {
    match journal {
        Some(journal) if journal.id == expected => Ok(()),
        Some(journal) if journal.has_records() => Err(session.inconsistent(format!(
            "does not belong to the journal in {}, which holds unwritten changes; correct the database URL, or \
             delete that directory to discard the changes",
            journal.directory.display()
        ))),
        _ if expected == 0 => Ok(()),
        _ => Err(session.inconsistent(
            "lacks the latest changes of a journaled broker that did not stop cleanly; start the broker with \
             `journaled = true` and its data directory, or run `UPDATE corriere_store SET journal_id = 0` to \
             continue from the last checkpoint",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_of_the_database_clock_neither_deposes_a_master_nor_stalls_a_takeover() {
        const HOUR: u64 = 3_600_000;
        let wait = |now, has_standby| {
            time_to_wait(2 * HOUR, now, Duration::from_secs(10), has_standby).as_secs()
        };
        assert_eq!(wait(2 * HOUR - 8_000, true), 8);
        assert_eq!(wait(HOUR, true), 30, "an hour back");
        assert_eq!(wait(3 * HOUR, true), 5, "an hour ahead");
        assert_eq!(
            wait(3 * HOUR, false),
            0,
            "a single broker that crashed an hour ago"
        );
    }
}
