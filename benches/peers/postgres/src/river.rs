//! River, configured as in its own benchmark.

use std::time::Duration;

use anyhow::Result;
use riverqueue::migrate::PostgresMigrator;
use riverqueue::{Client, Job, JobArgs, QUEUE_DEFAULT, QueueConfig, WorkContext, WorkOutcome, Workers};
use sqlx::{PgPool, Postgres, Transaction};

use crate::scenarios::{Order, Queue, handle};

/// A fetch takes at most one job for each free worker, so River needs far more of them than the others.
const WORKERS: usize = 2_000;

impl JobArgs for Order {
    const KIND: &'static str = "order";
}

async fn on_order(
    _: WorkContext,
    job: Job<Order>,
) -> Result<WorkOutcome, Box<dyn std::error::Error + Send + Sync>> {
    handle(&job.args);
    Ok(WorkOutcome::Complete)
}

pub(crate) struct River(Client);

impl River {
    pub(crate) async fn new(pool: PgPool) -> Result<Self> {
        PostgresMigrator::new(pool.clone()).migrate_up().await?;
        let mut workers = Workers::new();
        workers.add_fn(on_order)?;
        let queue = QueueConfig::new(WORKERS)
            .with_fetch_cooldown(Duration::from_millis(2))
            .with_fetch_poll_interval(Duration::from_millis(20));
        Ok(Self(Client::builder(pool).workers(workers).queue(QUEUE_DEFAULT, queue).build()?))
    }
}

impl Queue for River {
    const UNFINISHED: &'static str = "SELECT count(*) FROM river_job WHERE state <> 'completed'";

    async fn enqueue(&self, transaction: &mut Transaction<'static, Postgres>, order: Order) -> Result<()> {
        self.0.insert(order).tx(transaction).await?;
        Ok(())
    }

    async fn fill(&self, pool: &PgPool, orders: Vec<Order>) -> Result<()> {
        let mut transaction = pool.begin().await?;
        self.0.insert_many::<Order, _>(orders).tx(&mut transaction).await?;
        Ok(transaction.commit().await?)
    }

    async fn work(&self) -> Result<()> {
        let mut running = self.0.start()?;
        Ok(running.wait().await?)
    }
}
