//! `graphile_worker`, with a local queue and batched completions. Larger batches were no faster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use graphile_worker::{
    IntoTaskHandlerResult, JobSpec, LocalQueueConfig, RefetchDelayConfig, TaskHandler, Worker,
    WorkerContext, WorkerOptions, WorkerUtils,
};
use sqlx::{PgPool, Postgres, Transaction};

use crate::scenarios::{Order, Queue, Scenario, handle, handle_slowly};

/// A job type has only one handler.
static IS_SLOW: AtomicBool = AtomicBool::new(false);

impl TaskHandler for Order {
    const IDENTIFIER: &'static str = "order";

    async fn run(self, _: WorkerContext) -> impl IntoTaskHandlerResult {
        if IS_SLOW.load(Ordering::Relaxed) {
            handle_slowly(&self).await
        } else {
            handle(&self)
        }
    }
}

pub(crate) struct Graphile {
    worker: Worker,
    utils: WorkerUtils,
    is_keyed: bool,
}

impl Graphile {
    pub(crate) async fn new(pool: PgPool, scenario: Scenario, workers: u32) -> Result<Self> {
        IS_SLOW.store(scenario == Scenario::Slow, Ordering::Relaxed);
        // Without this delay, an empty local queue asks again at once. The first notification ends
        // the delay.
        let refetch = RefetchDelayConfig::default()
            .with_duration(Duration::from_millis(100))
            .with_max_abort_threshold(1);

        // The local queue can stop fetching until its time to live is over, so that time is short.
        let local = LocalQueueConfig::default()
            .with_size(workers.max(500) as usize)
            .with_refetch_delay(refetch)
            .with_ttl(Duration::from_millis(250));
        let worker = WorkerOptions::default()
            .pg_pool(pool)
            .concurrency(workers as usize)
            .listen_os_shutdown_signals(false)
            .define_job::<Order>()
            .local_queue(local)
            .complete_job_batch_delay(Duration::from_millis(1))
            .init()
            .await?;
        Ok(Self {
            utils: worker.create_utils(),
            worker,
            is_keyed: scenario == Scenario::Keyed,
        })
    }

    /// The jobs of one named queue run one at a time.
    fn spec(&self, order: &Order) -> JobSpec {
        JobSpec {
            queue_name: self.is_keyed.then(|| order.key.to_string()),
            ..JobSpec::default()
        }
    }
}

impl Queue for Graphile {
    const UNFINISHED: &'static str = "SELECT count(*) FROM graphile_worker._private_jobs";

    async fn enqueue(
        &self,
        transaction: &mut Transaction<'static, Postgres>,
        order: Order,
    ) -> Result<()> {
        let spec = self.spec(&order);
        self.utils
            .clone()
            .with_executor(&mut **transaction)
            .add_job(order, spec)
            .await?;
        Ok(())
    }

    async fn fill(&self, pool: &PgPool, orders: Vec<Order>) -> Result<()> {
        let specs: Vec<JobSpec> = orders.iter().map(|order| self.spec(order)).collect();
        let jobs: Vec<(Order, &JobSpec)> = orders.into_iter().zip(&specs).collect();
        let mut transaction = pool.begin().await?;
        self.utils
            .clone()
            .with_executor(&mut *transaction)
            .add_jobs(&jobs)
            .await?;
        Ok(transaction.commit().await?)
    }

    async fn work(&self) -> Result<()> {
        Ok(self.worker.run().await?)
    }
}
