//! The task that fires stored schedules, ends fan-outs and prunes the job tables.
//!
//! Each instance runs the task. While there is nothing to do, it costs one statement in five
//! seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use sqlx::Row;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::database::failover::PING_TIMEOUT;
use crate::database::{Bound, columns, placeholders};
use crate::job_tables::{ALL_STATES, JobTables, MAX_IDS, POLL_INTERVAL};
use crate::schedules::Schedules;
use crate::tracked::{MAX_SILENCE, Tracked};

/// The wait for work that is due, but that another transaction has locked.
const LOCKED_DELAY: Duration = Duration::from_secs(1);
const PRUNED_FAN_OUTS: usize = 100;
/// How long an expired key stays, so that the send that takes it over can warn.
const EXPIRED_KEY_GRACE: Duration = Duration::from_hours(24);
/// How long an idle group stays, so that a busy group is not deleted between two messages.
const IDLE_GROUP_GRACE: Duration = Duration::from_secs(60);

/// The rows of a table that can be deleted.
struct Expired {
    table: &'static str,
    /// The condition that selects a range of the table's index.
    scope: String,
    expiry: String,
    /// A column of that index. Without this order, PostgreSQL would scan the table, in the hope of
    /// an early match.
    order: &'static str,
}

impl Expired {
    fn clauses(&self) -> String {
        let Self {
            table,
            scope,
            expiry,
            order,
        } = self;
        format!("FROM {table} WHERE {scope} AND {expiry} ORDER BY {order}")
    }
}

#[derive(Debug)]
pub(crate) struct Housekeeper {
    tables: Arc<JobTables>,
    schedules: Arc<Schedules>,
    tracked: Arc<Tracked>,
    /// Whether the latest round has had an error. A round holds the lock, so that a test's `idle`
    /// waits for the round that the task has begun.
    is_failing: Mutex<bool>,
    failing_schedules: AtomicU64,
    /// The time since which the database has answered, or `i64::MAX`. No attempt is failed before
    /// [`MAX_SILENCE`] has passed since then, because an outage silences the other instances too.
    connected_since: AtomicI64,
}

impl Housekeeper {
    pub(crate) fn new(schedules: Arc<Schedules>, tracked: Arc<Tracked>) -> Self {
        Self {
            tables: Arc::clone(&schedules.tables),
            schedules,
            tracked,
            is_failing: Mutex::default(),
            failing_schedules: AtomicU64::new(0),
            connected_since: AtomicI64::new(i64::MAX),
        }
    }

    /// Returns the number of schedules whose due occurrence has failed, as of the latest round.
    pub(crate) fn failing_schedules(&self) -> u64 {
        self.failing_schedules.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(&self) {
        loop {
            if let Some(delay) = self.work().await {
                self.tables.sleep(delay).await;
            }
        }
    }

    /// Replaces [`Self::run`] during a shutdown, in which last attempts can still be running.
    pub(crate) async fn keep_renewing(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            _ = self.tracked.renew_last_attempts(true).await;
        }
    }

    /// Ends a shutdown, after the listeners have stopped.
    pub(crate) async fn stop(&self) {
        let released = timeout(PING_TIMEOUT, self.tracked.release_last_attempts()).await;
        if !matches!(released, Ok(Ok(()))) {
            tracing::warn!(
                "the database is unavailable, so an interrupted tracked message may count as failed until it runs"
            );
        }
    }

    /// Does one bounded batch of each kind of work that is due. If it has changed nothing, returns
    /// the time until the next round.
    pub(crate) async fn work(&self) -> Option<Duration> {
        let mut was_failing = self.is_failing.lock().await;
        let (results, delay) = match self.do_due_work().await {
            Ok(round) => round,
            Err(error) => {
                self.connected_since.store(i64::MAX, Ordering::Relaxed);
                (vec![Err(error)], POLL_INTERVAL)
            }
        };

        let failure = results.iter().find_map(|result| result.as_ref().err());
        if let (Some(error), false) = (failure, *was_failing) {
            tracing::warn!(
                database = %self.tables.database.source(),
                error = format!("{error:#}"),
                "cannot fire schedules, end fan-outs or prune; trying again"
            );
        }
        *was_failing = failure.is_some();
        let has_worked = results.iter().any(|result| matches!(result, Ok(true)));
        (!has_worked).then_some(delay)
    }

    /// Returns whether each kind of due work has changed a row, and the time until more is due.
    async fn do_due_work(&self) -> Result<(Vec<Result<bool>>, Duration)> {
        self.tracked.renew_last_attempts(false).await?;
        let expired = expired_rows();
        let row = self
            .tables
            .database
            .fetch_one(self.survey(&expired).query())
            .await?;
        let values = (0..row.len()).map(|index| row.try_get::<i64, _>(index));
        let values = values.collect::<sqlx::Result<Vec<_>>>()?;
        let [
            now,
            due_at,
            retry_at,
            deadline,
            failing,
            closable,
            silent_attempts,
            expected_rows,
            spares,
            has_old_fan_outs,
            ref old_rows @ ..,
        ] = values[..]
        else {
            anyhow::bail!("the survey has too few columns");
        };
        self.failing_schedules
            .store(failing.unsigned_abs(), Ordering::Relaxed);
        let expects_messages = &self.tracked.expects_messages;
        expects_messages.store(expected_rows > 0, Ordering::Relaxed);
        self.tracked.has_spares.store(spares > 0, Ordering::Relaxed);

        // One kind of work that keeps failing must not hold back the others.
        let mut results = Vec::new();
        if due_at <= now {
            results.push(self.schedules.fire_due(now).await);
        }
        if retry_at <= now {
            results.push(self.schedules.retry_failing(now).await);
        }
        let connected_since = self.connected_since.fetch_min(now, Ordering::Relaxed);
        if silent_attempts > 0 && connected_since < now - columns::millis(MAX_SILENCE) {
            results.push(self.tracked.end_silent_attempts().await);
        }
        if closable > 0 {
            results.push(self.tracked.close_fan_outs().await);
        }
        if has_old_fan_outs > 0 {
            results.push(self.prune_fan_outs().await);
        }
        for (rows, found) in expired.iter().zip(old_rows) {
            if *found > 0 {
                results.push(self.prune(rows, &[]).await);
            }
        }

        let mut delay = POLL_INTERVAL;
        for time in [due_at, retry_at, deadline] {
            let wait = if time > now {
                columns::duration(time - now)
            } else {
                LOCKED_DELAY
            };
            delay = delay.min(wait);
        }
        Ok((results, delay))
    }

    /// Returns the one query that finds out which kinds of work are due.
    fn survey(&self, expired: &[Expired]) -> Bound {
        let earliest = |column: &str, rows: &str| {
            format!("(SELECT COALESCE(MIN({column}), {}) FROM {rows})", i64::MAX)
        };
        let any =
            |rows: &str| format!("(SELECT COUNT(*) FROM (SELECT 1 AS one {rows} LIMIT 1) found)");

        let mut columns = vec![
            "{now}".to_owned(),
            earliest("due_at", "corriere_schedules WHERE retry_at = 0"),
            earliest("retry_at", "corriere_schedules WHERE retry_at > 0"),
            earliest("deadline_at", "corriere_fan_outs WHERE expires_at = 0"),
            "(SELECT COUNT(*) FROM corriere_schedules WHERE retry_at > 0)".to_owned(),
            any(&Tracked::closable_fan_outs()),
            any(&Tracked::silent_last_attempts()),
            any(&Tracked::expected_rows()),
            any("FROM corriere_spare_messages"),
            any(&old_fan_outs().clauses()),
        ];
        columns.extend(expired.iter().map(|rows| any(&rows.clauses())));
        self.tables
            .statement(&format!("SELECT {}", columns.join(", ")))
    }

    /// Deletes a batch of `rows`, and returns whether there was any.
    async fn prune(&self, rows: &Expired, arguments: &[String]) -> Result<bool> {
        let ids = self.ids(rows, arguments, MAX_IDS).await?;
        self.delete(rows, &ids).await
    }

    async fn delete(&self, rows: &Expired, ids: &[String]) -> Result<bool> {
        if ids.is_empty() {
            return Ok(false);
        }
        // The expiry is tested again, because a row may have changed meanwhile.
        let Expired { table, expiry, .. } = rows;
        let listed = placeholders(ids.len());
        let delete = format!("DELETE FROM {table} WHERE id IN ({listed}) AND {expiry}");
        let delete = self.tables.statement(&delete).bind_all(ids);
        Ok(self.tables.database.execute(delete.query()).await? > 0)
    }

    /// Deletes a batch of the rows of old fan-outs, and then the fan-outs themselves.
    async fn prune_fan_outs(&self) -> Result<bool> {
        let ids = self.ids(&old_fan_outs(), &[], PRUNED_FAN_OUTS).await?;
        if ids.is_empty() {
            return Ok(false);
        }
        let rows = tracked_rows(&format!("fan_out IN ({})", placeholders(ids.len())));

        // A row that was retried or cancelled after the summary keeps its whole fan-out.
        let select = self.tables.statement(&format!(
            "SELECT fan_out, MAX(expires_at) FROM corriere_tracked WHERE {} \
             AND expires_at >= (SELECT {{now}}) GROUP BY fan_out",
            rows.scope
        ));
        let database = &self.tables.database;
        let extended = database.fetch_all(select.bind_all(&ids).query()).await?;
        for row in &extended {
            let update = "UPDATE corriere_fan_outs SET expires_at = ? WHERE id = ?";
            let update = self
                .tables
                .statement(update)
                .bind(row.try_get::<i64, _>(1)?);
            database
                .execute(update.bind(columns::text(row, 0)?).query())
                .await?;
        }

        Ok(!extended.is_empty()
            || self.prune(&rows, &ids).await?
            || self.delete(&old_fan_outs(), &ids).await?)
    }

    async fn ids(&self, rows: &Expired, arguments: &[String], limit: usize) -> Result<Vec<String>> {
        let select = format!("SELECT id {} LIMIT {limit}", rows.clauses());
        let select = self.tables.statement(&select).bind_all(arguments);
        let found = self.tables.database.fetch_all(select.query()).await?;
        Ok(found
            .iter()
            .map(|row| columns::text(row, 0))
            .collect::<sqlx::Result<_>>()?)
    }
}

/// In a subquery, the current time is a constant, so each database can search an index with it.
fn expired_for(grace: Duration) -> String {
    format!("expires_at < (SELECT {{now}} - {})", grace.as_millis())
}

fn old_fan_outs() -> Expired {
    Expired {
        table: "corriere_fan_outs",
        scope: "expires_at > 0".to_owned(),
        expiry: expired_for(Duration::ZERO),
        order: "expires_at",
    }
}

fn tracked_rows(of_fan_outs: &str) -> Expired {
    Expired {
        table: "corriere_tracked",
        scope: format!("state IN {ALL_STATES} AND {of_fan_outs}"),
        expiry: expired_for(Duration::ZERO),
        order: "state",
    }
}

fn expired_rows() -> [Expired; 3] {
    [
        tracked_rows("fan_out = ''"),
        Expired {
            table: "corriere_unique_keys",
            scope: "expires_at > 0".to_owned(),
            // A spare counts only while its holder has the key.
            expiry: format!(
                "{} AND NOT EXISTS (SELECT 1 FROM corriere_spare_messages s \
                 WHERE s.holder = corriere_unique_keys.holder)",
                expired_for(EXPIRED_KEY_GRACE)
            ),
            order: "expires_at",
        },
        Expired {
            table: "corriere_group_rates",
            scope: "interval_us = 0".to_owned(),
            // A group can get an override between the two statements of a pruning.
            expiry: format!("interval_us = 0 AND {}", expired_for(IDLE_GROUP_GRACE)),
            order: "expires_at",
        },
    ]
}
