//! River, configured as in its own benchmark.

use std::time::Duration;

use anyhow::Result;
use riverqueue::migrate::PostgresMigrator;
use riverqueue::{
    Client, Job, JobArgs, QUEUE_DEFAULT, QueueConfig, WorkContext, WorkOutcome, Workers,
};
use sqlx::{PgPool, Postgres, Transaction};

use crate::scenarios::{Order, Queue, Scenario, book, handle};

type Outcome = Result<WorkOutcome, Box<dyn std::error::Error + Send + Sync>>;

impl JobArgs for Order {
    const KIND: &'static str = "order";
}

async fn on_order(_: WorkContext, job: Job<Order>) -> Outcome {
    handle(&job.args);
    Ok(WorkOutcome::Complete)
}

async fn book_order(pool: PgPool, context: WorkContext, job: Job<Order>) -> Outcome {
    let mut transaction = pool.begin().await?;
    book(&mut transaction, &job.args).await?;
    context.job_complete_tx(&mut transaction).await?;
    transaction.commit().await?;
    Ok(WorkOutcome::Complete)
}

pub(crate) struct River(Client);

impl River {
    pub(crate) async fn new(pool: PgPool, scenario: Scenario, worker_count: u32) -> Result<Self> {
        PostgresMigrator::new(pool.clone()).migrate_up().await?;
        let mut workers = Workers::new();
        if scenario == Scenario::Effect {
            let pool = pool.clone();
            workers.add_fn(move |context, job| book_order(pool.clone(), context, job))?;
        } else {
            workers.add_fn(on_order)?;
        }

        let client = Client::builder(pool).workers(workers);
        let queue = QueueConfig::new(worker_count as usize)
            .with_fetch_poll_interval(Duration::from_millis(20));
        // A fetch takes at most one job for each free worker, so a few workers need the shortest
        // pause that River allows.
        let client = if worker_count < 100 {
            client
                .fetch_cooldown(Duration::from_millis(1))
                .queue(QUEUE_DEFAULT, queue)
        } else {
            client.queue(
                QUEUE_DEFAULT,
                queue.with_fetch_cooldown(Duration::from_millis(2)),
            )
        };
        Ok(Self(client.build()?))
    }
}

impl Queue for River {
    const UNFINISHED: &'static str = "SELECT count(*) FROM river_job WHERE state <> 'completed'";

    async fn enqueue(
        &self,
        transaction: &mut Transaction<'static, Postgres>,
        order: Order,
    ) -> Result<()> {
        self.0.insert(order).tx(transaction).await?;
        Ok(())
    }

    async fn fill(&self, pool: &PgPool, orders: Vec<Order>) -> Result<()> {
        let mut transaction = pool.begin().await?;
        self.0
            .insert_many::<Order, _>(orders)
            .tx(&mut transaction)
            .await?;
        Ok(transaction.commit().await?)
    }

    async fn work(&self) -> Result<()> {
        let mut running = self.0.start()?;
        Ok(running.wait().await?)
    }
}
