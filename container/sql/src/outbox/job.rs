//! The statements on `corriere_jobs`. The container's `JobStore` describes their purpose.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Message, Timestamp};
use corriere_database::column;
use sqlx::{Any, SqlStr};

use super::begin::BeginWrite;
use super::relay::Relay;
use super::send;
use super::tables::{max_lease_millis, millis};

/// The progress of one recurring job, which all processes share. Each method fails if the database is unavailable.
#[doc(hidden)]
#[derive(Debug)]
pub struct JobRow {
    pub(super) relay: Arc<Relay>,
    pub(super) name: String,
}

impl JobRow {
    /// Returns the columns `claimed`, `completed` and `failed`, and whether a run holds the lease. Creates a missing
    /// row, with everything up to `now` claimed.
    pub async fn load(&self, now: Timestamp) -> sqlx::Result<([Timestamp; 3], bool)> {
        let select = "SELECT claimed, completed, failed, expires_at - {now} FROM corriere_jobs WHERE job = ?";
        let select = || sqlx::query_as::<Any, (i64, i64, i64, i64)>(self.sql(select)).bind(&self.name);
        let (claimed, completed, failed, lease_left) =
            match select().fetch_optional(&self.relay.writers).await? {
                Some(row) => row,
                None => {
                    self.create(now).await?;
                    select().fetch_one(&self.relay.writers).await?
                }
            };
        let times = [claimed, completed, failed].map(|time| Timestamp(time.unsigned_abs()));
        Ok((times, (0..=max_lease_millis(self.lease_duration())).contains(&lease_left)))
    }

    async fn create(&self, now: Timestamp) -> sqlx::Result<()> {
        let insert = sqlx::query(self.sql("INSERT INTO corriere_jobs VALUES (?, ?, 0, 0, '', 0)"));
        match insert.bind(&self.name).bind(column(now)).execute(&self.relay.writers).await {
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Advances `claimed` and writes `message` to the outbox, unless another process has advanced it first.
    pub async fn claim(
        &self,
        previous: Timestamp,
        occurrence: Timestamp,
        message: Message,
    ) -> sqlx::Result<()> {
        let mut transaction = self.relay.writers.begin_write().await?;
        // The row is locked last, so that a process that freezes is unlikely to hold up the others.
        send::insert::<Any>(&mut transaction, message, Some(&self.name)).await?;
        let update =
            sqlx::query(self.sql("UPDATE corriere_jobs SET claimed = ? WHERE job = ? AND claimed = ?"));
        let update = update.bind(column(occurrence)).bind(&self.name).bind(column(previous));
        if update.execute(&mut *transaction).await?.rows_affected() == 0 {
            return transaction.rollback().await;
        }
        transaction.commit().await?;
        self.relay.wakeup.notify_one();
        Ok(())
    }

    /// Forgets the progress, unless another process has changed `claimed` first.
    pub async fn reset(&self, previous: Timestamp, now: Timestamp) -> sqlx::Result<()> {
        let update =
            "UPDATE corriere_jobs SET claimed = ?, completed = 0, failed = 0 WHERE job = ? AND claimed = ?";
        let update = sqlx::query(self.sql(update)).bind(column(now)).bind(&self.name).bind(column(previous));
        update.execute(&self.relay.writers).await.map(drop)
    }

    /// Returns how long a lease lasts without renewal.
    #[must_use]
    pub fn lease_duration(&self) -> Duration {
        self.relay.options.lease
    }

    /// Takes or renews the lease. Returns `false` if it has another holder.
    pub async fn lease(&self, holder: &str) -> sqlx::Result<bool> {
        let update = "UPDATE corriere_jobs SET holder = ?, expires_at = {now} + ? \
                      WHERE job = ? AND (holder = ? OR expires_at NOT BETWEEN {now} AND {now} + ?)";
        let update = sqlx::query(self.sql(update)).bind(holder).bind(millis(self.lease_duration()));
        let update = update.bind(&self.name).bind(holder).bind(max_lease_millis(self.lease_duration()));
        Ok(update.execute(&self.relay.writers).await?.rows_affected() > 0)
    }

    /// Raises `completed` and `failed`, though not beyond `claimed`, and releases the lease if `holder` has it.
    pub async fn finish(&self, holder: &str, completed: Timestamp, failed: Timestamp) -> sqlx::Result<()> {
        let update = "UPDATE corriere_jobs SET \
            completed = CASE WHEN ? BETWEEN completed AND claimed THEN ? ELSE completed END, \
            failed = CASE WHEN ? BETWEEN failed AND claimed THEN ? ELSE failed END, \
            expires_at = CASE WHEN holder = ? THEN 0 ELSE expires_at END WHERE job = ?";
        let (completed, failed) = (column(completed), column(failed));
        let update = sqlx::query(self.sql(update)).bind(completed).bind(completed).bind(failed).bind(failed);
        update.bind(holder).bind(&self.name).execute(&self.relay.writers).await.map(drop)
    }

    fn sql(&self, statement: &str) -> SqlStr {
        self.relay.tables.dialect.sql(statement)
    }
}
