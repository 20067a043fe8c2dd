//! Lets an operator inspect, retry and abort the instances of a saga.

use std::collections::HashMap;
use std::time::Duration;

use corriere_core::Timestamp;
use sqlx::Row;
use sqlx::any::AnyRow;

use super::{EventKind, SagaInstance, SagaStore, Status};
use crate::database::columns::{millis, text};

const MAX_LISTED_INSTANCES: usize = 500;
/// The counts for a status are cached if the status has at least this many instances.
///
/// Counting by state reads every row, which takes seconds for a million rows. An index on the state
/// would avoid that cost, but would slow down every step.
const MIN_CACHED_INSTANCES: u64 = 10_000;
const COUNT_LIFETIME: Duration = Duration::from_secs(60);

/// Counts and the time at which they expire, by saga and status.
pub(super) type CachedCounts = HashMap<(String, &'static str), (Timestamp, Vec<InstanceCount>)>;

/// The number of a saga's instances with one status and state.
#[derive(Clone, Debug)]
pub struct InstanceCount {
    /// The name of a [`Status`].
    pub status: String,
    /// The name of the state.
    pub state: String,
    /// The number of instances.
    pub instances: u64,
    /// The longest time for which any of these instances has had the status.
    pub oldest: Duration,
}

/// An instance in a list.
#[derive(Clone, Debug)]
pub struct InstanceSummary {
    /// The stored key.
    pub key: String,
    /// The name of the state.
    pub state: String,
    /// The time for which the instance has had its status.
    pub age: Duration,
}

impl SagaStore {
    /// Counts the instances of `saga`. The counts of a status with 10,000 instances or more can be
    /// a minute old.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn counts(&self, saga: &str) -> sqlx::Result<Vec<InstanceCount>> {
        let mut cache = self.shared.counts.lock().await;
        let now = self.shared.clock.steady();
        cache.retain(|_, (expires_at, _)| expires_at.0 > now.0);

        let mut all = Vec::new();
        for status in [
            Status::Aborted,
            Status::Completed,
            Status::Failing,
            Status::Running,
            Status::Waiting,
        ] {
            let id = (saga.to_owned(), status.name());
            if let Some((_, counts)) = cache.get(&id) {
                all.extend_from_slice(counts);
                continue;
            }

            let counts = self.count_by_state(saga, status).await?;
            if counts.iter().map(|count| count.instances).sum::<u64>() >= MIN_CACHED_INSTANCES {
                cache.insert(
                    id,
                    (
                        self.shared.clock.steady().saturating_add(COUNT_LIFETIME),
                        counts.clone(),
                    ),
                );
            }
            all.extend(counts);
        }

        Ok(all)
    }

    async fn count_by_state(&self, saga: &str, status: Status) -> sqlx::Result<Vec<InstanceCount>> {
        let tables = &self.shared.tables;
        let select = "SELECT status, state_name, COUNT(*), {now} - MIN(status_since) FROM corriere_saga \
                      WHERE status = ? AND saga = ? GROUP BY status, state_name ORDER BY state_name";
        let select = sqlx::query(tables.namespace.sql(select))
            .bind(status.name())
            .bind(saga);
        let rows = select.fetch_all(&tables.pool).await?;

        let count = |row: &AnyRow| {
            let instances = row.try_get::<i64, _>(2)?.unsigned_abs();
            Ok(InstanceCount {
                status: text(row, 0)?,
                state: text(row, 1)?,
                instances,
                oldest: age(row, 3)?,
            })
        };
        rows.iter().map(count).collect()
    }

    /// Lists up to 500 instances of `saga` that have had `status` for at least `min_age`. The
    /// instances that have had the status longest come first.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn list(
        &self,
        saga: &str,
        status: &str,
        state: Option<&str>,
        min_age: Duration,
    ) -> sqlx::Result<Vec<InstanceSummary>> {
        let tables = &self.shared.tables;
        let select = format!(
            "SELECT instance_key, state_name, {{now}} - status_since FROM corriere_saga \
             WHERE status = ? AND saga = ? AND status_since <= {{now}} - ? {} \
             ORDER BY status_since LIMIT {MAX_LISTED_INSTANCES}",
            if state.is_some() {
                "AND state_name = ?"
            } else {
                ""
            }
        );
        let mut select = sqlx::query(tables.namespace.sql(&select))
            .bind(status)
            .bind(saga)
            .bind(millis(min_age));
        if let Some(state) = state {
            select = select.bind(state);
        }

        let summary = |row: &AnyRow| {
            Ok(InstanceSummary {
                key: text(row, 0)?,
                state: text(row, 1)?,
                age: age(row, 2)?,
            })
        };
        select
            .fetch_all(&tables.pool)
            .await?
            .iter()
            .map(summary)
            .collect()
    }

    /// Reads an instance without locking it.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn find(&self, saga: &str, key: &str) -> sqlx::Result<Option<SagaInstance>> {
        let read = || async {
            let mut connection = self.shared.tables.pool.acquire().await?;
            SagaInstance::read(
                &mut connection,
                &self.shared.tables.namespace,
                saga,
                key,
                self.shared.clock.now(),
                false,
            )
            .await
        };
        self.shared.tables.database.failover().repeating(read).await
    }

    /// Sends the failed messages of an instance again. Returns `false` if the instance is not
    /// failing.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn retry(&self, saga: &str, key: &str) -> sqlx::Result<bool> {
        let retry = |instance: &mut SagaInstance| {
            let is_failing = instance.status() == Status::Failing;
            instance.retry();
            instance.log("", EventKind::Retried, "");
            is_failing
        };
        self.change(saga, key, retry).await
    }

    /// Ends an instance without calling any of its methods. Returns `false` if it has already
    /// ended.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn abort(&self, saga: &str, key: &str) -> sqlx::Result<bool> {
        let abort = |instance: &mut SagaInstance| {
            let has_ended = matches!(instance.status(), Status::Completed | Status::Aborted);
            instance.end(Status::Aborted);
            instance.log("", EventKind::Aborted, "");
            !has_ended
        };
        self.change(saga, key, abort).await
    }

    /// Applies `change` to an instance, and commits if it returns `true`.
    async fn change(
        &self,
        saga: &str,
        key: &str,
        change: fn(&mut SagaInstance) -> bool,
    ) -> sqlx::Result<bool> {
        let mut transaction = self.shared.tables.begin().await?;
        let found = SagaInstance::read(
            &mut transaction,
            &self.shared.tables.namespace,
            saga,
            key,
            self.shared.clock.now(),
            true,
        )
        .await?;
        let Some(mut instance) = found else {
            return Ok(false);
        };
        if !change(&mut instance) {
            return Ok(false);
        }

        let saved = instance
            .save(&mut transaction, self.shared.outbox.route())
            .await?;
        transaction.commit().await?;
        self.shared.announce(saved);
        Ok(true)
    }
}

fn age(row: &AnyRow, index: usize) -> sqlx::Result<Duration> {
    Ok(Duration::from_millis(
        row.try_get::<i64, _>(index)?.max(0).unsigned_abs(),
    ))
}
