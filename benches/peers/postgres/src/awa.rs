//! awa, configured as for the best result in its author's benchmark
//! (`hardbyte/postgresql-job-queue-benchmarking`).

use std::time::Duration;

use anyhow::Result;
use awa::adapter::postgres::{INSERT_JOB_SQL, prepare_job_insert};
use awa::model::insert::params_with;
use awa::worker::TransitionWorkerRole;
use awa::{Client, InsertOpts, JobArgs, JobResult, QueueConfig, QueueStorage, QueueStorageConfig};
use sqlx::{PgPool, Postgres, Transaction};

use crate::scenarios::{Order, Queue, handle};

/// As many as a default PostgreSQL allows beside the producers.
const CONNECTIONS: u32 = 75;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const QUEUE_ROTATION: Duration = Duration::from_secs(1);
const LEASE_ROTATION: Duration = Duration::from_millis(50);

impl JobArgs for Order {
    fn kind() -> &'static str {
        "order"
    }
}

pub(crate) struct Awa {
    client: Client,
    storage: QueueStorage,
    pool: awa_sqlx::PgPool,
}

impl Awa {
    pub(crate) async fn new(url: &str, workers: u32) -> Result<Self> {
        let pool = awa_sqlx::postgres::PgPoolOptions::new()
            .max_connections(CONNECTIONS)
            .connect(url)
            .await?;
        awa::migrations::run(&pool).await?;
        let storage = QueueStorage::new(QueueStorageConfig::default())?;
        storage.install(&pool).await?;
        let queue = QueueConfig {
            max_workers: workers,
            poll_interval: POLL_INTERVAL,
            ..QueueConfig::default()
        };
        let client = Client::builder(pool.clone())
            .queue("default", queue)
            .queue_storage(
                QueueStorageConfig::default(),
                QUEUE_ROTATION,
                LEASE_ROTATION,
            )
            .transition_role(TransitionWorkerRole::QueueStorageTarget)
            .register(|order: Order, _| async move {
                handle(&order);
                Ok(JobResult::Completed)
            })
            .build()?;
        Ok(Self {
            client,
            storage,
            pool,
        })
    }
}

impl Queue for Awa {
    const UNFINISHED: &'static str =
        "SELECT count(*) FROM awa.jobs WHERE state IN ('available', 'running')";

    /// Uses awa's interface for other drivers, because the transaction is of a newer `sqlx`.
    async fn enqueue(
        &self,
        transaction: &mut Transaction<'static, Postgres>,
        order: Order,
    ) -> Result<()> {
        let job = prepare_job_insert(&order, InsertOpts::default())?;
        sqlx::query(INSERT_JOB_SQL)
            .bind(job.kind())
            .bind(job.queue())
            .bind(job.args())
            .bind(job.state_db_str())
            .bind(job.priority())
            .bind(job.max_attempts())
            .bind(job.run_at())
            .bind(job.metadata())
            .bind(job.tags())
            .bind(job.unique_key())
            .bind(job.unique_states_bit_string())
            .bind(job.ordering_key())
            .execute(&mut **transaction)
            .await?;
        Ok(())
    }

    async fn fill(&self, _: &PgPool, orders: Vec<Order>) -> Result<()> {
        let jobs = orders
            .iter()
            .map(|order| params_with(order, InsertOpts::default()));
        self.storage
            .enqueue_params_copy(&self.pool, &jobs.collect::<Result<Vec<_>, _>>()?)
            .await?;
        Ok(())
    }

    async fn work(&self) -> Result<()> {
        self.client.start().await?;
        std::future::pending().await
    }
}
