//! Keeps a job's progress in `corriere_jobs`, and sends each occurrence in the transaction that claims it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::job::{JobStore, JobStores, Progress, message_for};
use corriere_core::client::set_send_headers;
use corriere_core::{Destination, MessageId, SendOptions, Timestamp};
use corriere_database::column;
use sqlx::{Any, SqlStr};

use super::begin::BeginWrite;
use super::relay::Relay;
use super::tables::{max_lease_millis, millis};
use super::{Outbox, keys};

impl JobStores for Outbox {
    fn job_store(&self, queue: Destination) -> Arc<dyn JobStore> {
        Arc::new(JobRow {
            relay: Arc::clone(&self.relay),
            name: keys::bounded(queue.name().to_owned()),
            queue,
        })
    }
}

/// The progress of one recurring job, which all processes share.
#[derive(Debug)]
struct JobRow {
    relay: Arc<Relay>,
    name: String,
    queue: Destination,
}

#[async_trait]
impl JobStore for JobRow {
    async fn load(&self, now: Timestamp) -> Result<Progress> {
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
        let [claimed, completed, failed] =
            [claimed, completed, failed].map(|time| Timestamp(time.unsigned_abs()));
        let is_running = (0..=max_lease_millis(self.relay.options.lease)).contains(&lease_left);
        Ok(Progress { claimed, completed, failed, is_running })
    }

    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()> {
        let mut message = message_for(occurrence);
        // The id becomes the inbox key, so an occurrence takes effect once even if clocks disagree by hours.
        let id = MessageId::new("ID:job".into(), occurrence.0);
        set_send_headers(&mut message, &self.queue, &id, &SendOptions::default(), occurrence);
        let mut transaction = self.relay.writers.begin_write().await?;
        // The row is locked last, so that a process that freezes is unlikely to hold up the others.
        self.relay.route.send::<Any>(&mut transaction, message, Some(&self.name)).await?;
        let update =
            sqlx::query(self.sql("UPDATE corriere_jobs SET claimed = ? WHERE job = ? AND claimed = ?"));
        let update = update.bind(column(occurrence)).bind(&self.name).bind(column(previous));
        if update.execute(&mut *transaction).await?.rows_affected() == 0 {
            return Ok(transaction.rollback().await?);
        }
        transaction.commit().await?;
        self.relay.announce_sends();
        Ok(())
    }

    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()> {
        let update =
            "UPDATE corriere_jobs SET claimed = ?, completed = 0, failed = 0 WHERE job = ? AND claimed = ?";
        let update = sqlx::query(self.sql(update)).bind(column(now)).bind(&self.name).bind(column(previous));
        update.execute(&self.relay.writers).await?;
        Ok(())
    }

    async fn lease(&self, holder: &str) -> Result<bool> {
        let lease = self.relay.options.lease;
        let update = "UPDATE corriere_jobs SET holder = ?, expires_at = {now} + ? \
                      WHERE job = ? AND (holder = ? OR expires_at NOT BETWEEN {now} AND {now} + ?)";
        let update = sqlx::query(self.sql(update)).bind(holder).bind(millis(lease));
        let update = update.bind(&self.name).bind(holder).bind(max_lease_millis(lease));
        Ok(update.execute(&self.relay.writers).await?.rows_affected() > 0)
    }

    fn lease_duration(&self) -> Duration {
        self.relay.options.lease
    }

    async fn finish(&self, holder: &str, completed: Timestamp, failed: Timestamp) -> Result<()> {
        let update = "UPDATE corriere_jobs SET \
            completed = CASE WHEN ? BETWEEN completed AND claimed THEN ? ELSE completed END, \
            failed = CASE WHEN ? BETWEEN failed AND claimed THEN ? ELSE failed END, \
            expires_at = CASE WHEN holder = ? THEN 0 ELSE expires_at END WHERE job = ?";
        let (completed, failed) = (column(completed), column(failed));
        let update = sqlx::query(self.sql(update)).bind(completed).bind(completed).bind(failed).bind(failed);
        update.bind(holder).bind(&self.name).execute(&self.relay.writers).await?;
        Ok(())
    }
}

impl JobRow {
    async fn create(&self, now: Timestamp) -> sqlx::Result<()> {
        let insert = "INSERT INTO corriere_jobs (job, claimed, completed, failed, holder, expires_at) \
                      VALUES (?, ?, 0, 0, '', 0)";
        let insert = sqlx::query(self.sql(insert));
        match insert.bind(&self.name).bind(column(now)).execute(&self.relay.writers).await {
            Err(sqlx::Error::Database(error)) if error.is_unique_violation() => Ok(()),
            result => result.map(drop),
        }
    }

    fn sql(&self, statement: &str) -> SqlStr {
        self.relay.tables.namespace.sql(statement)
    }
}
