//! Stores each recurring job's progress in `corriere_jobs`, and its latest result in
//! `corriere_service`.
//!
//! An *occurrence* is one scheduled run of a job. A single transaction records the occurrence and
//! sends the message that triggers it.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::controls::{EntryKind, ServiceStore};
use corriere_container::job::{JobStore, JobStores, Progress, RunResult, message_for};
use corriere_container::lease::Lease;
use corriere_core::client::set_send_headers;
use corriere_core::{Destination, MessageId, SendOptions, Timestamp};
use corriere_database::column;
use sqlx::{Any, Row};

use crate::database::begin::BEGIN_WRITE;
use crate::database::{Database, LEASE_ROWS, columns, insert_if_new};
use crate::outbox::Route;

/// A job's lease is this many times as long as the data source's other leases. A job's run is
/// cancelled when its lease cannot be renewed, so the lease must outlast a failover of the
/// database.
const LEASE_FACTOR: u32 = 6;

/// The jobs of a data source.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    pub(crate) database: Database,
    pub(crate) route: Arc<Route>,
}

impl JobStores for Jobs {
    fn job_store(&self, queue: Destination) -> Arc<dyn JobStore> {
        let Self { database, route } = self.clone();
        let name = columns::bounded(queue.name().to_owned());
        let resource = columns::bounded(format!("job {name}"));
        Arc::new(JobRow {
            database,
            route,
            name,
            resource,
            queue,
        })
    }
}

/// The progress of one recurring job, which all processes share.
#[derive(Debug)]
struct JobRow {
    database: Database,
    route: Arc<Route>,
    name: String,
    /// The name of the job's lease.
    resource: String,
    queue: Destination,
}

#[async_trait]
impl JobStore for JobRow {
    async fn load(&self, now: Timestamp) -> Result<Progress> {
        Ok(self
            .database
            .failover()
            .repeating(|| self.read_or_create(now))
            .await?)
    }

    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()> {
        Ok(self
            .database
            .failover()
            .repeating(|| self.advance(previous, occurrence))
            .await?)
    }

    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()> {
        let update = "UPDATE corriere_jobs SET claimed = ?, completed = 0, failed = 0 WHERE job = ? AND claimed = ?";
        let update = self
            .database
            .statement(update)
            .bind(column(now))
            .bind(&self.name)
            .bind(column(previous));
        self.database.execute(update).await?;
        Ok(())
    }

    async fn announce(&self, next_run: Timestamp) -> Result<()> {
        let update = "UPDATE corriere_jobs SET next_run = ? WHERE job = ?";
        let execute = || {
            self.database.execute(
                self.database
                    .statement(update)
                    .bind(column(next_run))
                    .bind(&self.name),
            )
        };
        self.database.failover().repeating(execute).await?;
        Ok(())
    }

    async fn try_lease(&self) -> Result<Option<Arc<dyn Lease>>> {
        let length = self.database.lease_length().saturating_mul(LEASE_FACTOR);
        Ok(self
            .database
            .begin_lease(Some(&self.resource), length)
            .await?)
    }

    async fn finish(&self, completed: Timestamp, failed: Timestamp) -> Result<()> {
        let update = "UPDATE corriere_jobs SET \
            completed = CASE WHEN ? BETWEEN completed AND claimed THEN ? ELSE completed END, \
            failed = CASE WHEN ? BETWEEN failed AND claimed THEN ? ELSE failed END WHERE job = ?";
        let [completed, failed] = [completed, failed].map(column);
        let execute = || {
            let update = self
                .database
                .statement(update)
                .bind(completed)
                .bind(completed)
                .bind(failed)
                .bind(failed);
            self.database.execute(update.bind(&self.name))
        };
        self.database.failover().repeating(execute).await?;
        Ok(())
    }

    async fn record(&self, result: RunResult) -> Result<()> {
        let content = serde_json::to_string(&result)?;
        self.database
            .put(EntryKind::JobResult, &self.name, &content, None)
            .await
    }
}

impl JobRow {
    async fn read_or_create(&self, now: Timestamp) -> sqlx::Result<Progress> {
        let database = &self.database;
        // The `version` of a lease is the time of its latest renewal.
        let select = format!(
            "SELECT claimed, completed, failed, (SELECT version {LEASE_ROWS} AND name = ?), {{now}}, \
             (SELECT content FROM corriere_service WHERE kind = ? AND name = ?) \
             FROM corriere_jobs WHERE job = ?"
        );
        let select = || {
            database
                .statement(&select)
                .bind(&self.resource)
                .bind(EntryKind::JobResult.name())
                .bind(&self.name)
                .bind(&self.name)
        };

        let row = match database.fetch_optional(select()).await? {
            Some(row) => row,
            None => {
                let row =
                    "INTO corriere_jobs (job, claimed, completed, failed) VALUES (?, ?, 0, 0)";
                let insert = database.statement(&insert_if_new(database.dialect(), row));
                database
                    .execute(insert.bind(&self.name).bind(column(now)))
                    .await?;
                database.fetch_one(select()).await?
            }
        };

        let time = |index: usize| {
            row.try_get(index)
                .map(|millis: i64| Timestamp(millis.unsigned_abs()))
        };
        let renewed_at: Option<i64> = row.try_get(3)?;
        let renewal_due_from = row.try_get::<i64, _>(4)? - columns::millis(database.lease_length());
        let is_running = renewed_at.is_some();
        if is_running {
            database.watch_leases();
        }
        // A missing or damaged result must not stop the job.
        let result = columns::blob(&row, 5).unwrap_or_default();
        Ok(Progress {
            claimed: time(0)?,
            completed: time(1)?,
            failed: time(2)?,
            is_running,
            is_lease_overdue: renewed_at.is_some_and(|time| time < renewal_due_from),
            last_result: serde_json::from_slice(&result).ok(),
        })
    }

    async fn advance(&self, previous: Timestamp, occurrence: Timestamp) -> sqlx::Result<()> {
        let mut message = message_for(occurrence);
        // The id is derived from the scheduled time, and becomes the inbox key. An occurrence
        // therefore takes effect once, even if the instances' clocks differ by hours.
        let id = MessageId::new("ID:job".into(), occurrence.0);
        set_send_headers(
            &mut message,
            &self.queue,
            &id,
            &SendOptions::default(),
            occurrence,
        );

        let mut transaction = self.database.begin(BEGIN_WRITE).await?;
        // The job's row is locked last, so that a process that freezes is unlikely to block the
        // other processes.
        self.route
            .send::<Any>(&mut transaction, message, Some(&self.name))
            .await?;
        let update = self
            .database
            .statement("UPDATE corriere_jobs SET claimed = ? WHERE job = ? AND claimed = ?");
        let update = update
            .bind(column(occurrence))
            .bind(&self.name)
            .bind(column(previous));
        if update.execute(&mut *transaction).await?.rows_affected() == 0 {
            return transaction.rollback().await;
        }

        transaction.commit().await?;
        self.route.announce_sends();
        Ok(())
    }
}
