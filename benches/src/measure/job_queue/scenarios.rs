//! The scenarios for job queues in PostgreSQL. The peers' program includes this module with
//! `#[path]`, so that every queue gets the same jobs, checks and clock.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::Details;
use super::sqlx::postgres::PgPoolOptions;
use super::sqlx::{self, PgConnection, PgPool, Postgres, Transaction};

const KEYS: u64 = 1_000;
const PRODUCERS: u32 = 16;
const PRODUCE_TIME: Duration = Duration::from_secs(4);
/// The size of the workers' pool.
pub(super) const CONNECTIONS: u32 = 26;
const SLOW_CALL: Duration = Duration::from_millis(100);
/// A backlog takes the fastest queue several seconds, and the slowest queue many times as long.
const TIME_LIMIT: Duration = Duration::from_secs(300);

static CREATED: AtomicU64 = AtomicU64::new(0);
static TALLY: LazyLock<Mutex<Tally>> = LazyLock::new(Mutex::default);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Scenario {
    /// Drain 200,000 waiting jobs.
    Drain,
    /// Drain 8,000 jobs that each insert a row, in the transaction that completes the job.
    Effect,
    /// Drain 30,000 jobs that each wait for 100 ms, as for another service.
    Slow,
    /// Insert 10,000 jobs in one transaction.
    Insert,
    /// Commit one job for each transaction from 16 producers, while the workers run.
    Produce,
    /// Drain 120,000 jobs that take turns over 1,000 keys, each key in order.
    Keyed,
    /// Time each job from just before its `COMMIT` until its handler starts, for 5,000 jobs at 200
    /// a second.
    Latency,
    /// Like `latency`, for 2,000 jobs at 20 a second. Most jobs then find the queue idle.
    QuietLatency,
}

pub(super) trait Queue: Send + Sync + 'static {
    /// Counts the jobs whose completion is not committed yet.
    const UNFINISHED: &'static str;

    /// Enqueues one job in the application's transaction.
    fn enqueue(
        &self,
        transaction: &mut Transaction<'static, Postgres>,
        order: Order,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Enqueues many jobs in one transaction.
    fn fill(&self, pool: &PgPool, orders: Vec<Order>) -> impl Future<Output = Result<()>> + Send;

    /// Runs the workers until the process ends.
    fn work(&self) -> impl Future<Output = Result<()>> + Send;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    id: u64,
    pub(super) key: u64,
    details: Details,
}

impl Order {
    /// Ids and keys have a fixed number of digits, so every order has the same size.
    const FIRST_ID: u64 = 1_000_000;

    fn next() -> Self {
        let id = Self::FIRST_ID + CREATED.fetch_add(1, Ordering::Relaxed);
        Self {
            id,
            key: KEYS + id % KEYS,
            details: Details::sample(),
        }
    }

    fn is_intact(&self) -> bool {
        self.key == KEYS + self.id % KEYS && self.details.is_intact()
    }
}

/// What the handler has seen.
#[derive(Default)]
struct Tally {
    handled_at: HashMap<u64, Instant>,
    newest_of_key: HashMap<u64, u64>,
    duplicates: u64,
    damaged: u64,
    out_of_order: u64,
}

fn tally() -> MutexGuard<'static, Tally> {
    TALLY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The handler of every queue. It only verifies and counts.
pub(super) fn handle(order: &Order) {
    let now = Instant::now();
    let mut tally = tally();
    tally.damaged += u64::from(!order.is_intact());
    tally.duplicates += u64::from(tally.handled_at.insert(order.id, now).is_some());
    let previous = tally.newest_of_key.insert(order.key, order.id);
    tally.out_of_order += u64::from(previous > Some(order.id));
}

/// The handler of [`Scenario::Slow`].
pub(super) async fn handle_slowly(order: &Order) {
    sleep(SLOW_CALL).await;
    handle(order);
}

/// The handler of [`Scenario::Effect`]. The table's primary key refuses a second effect.
pub(super) async fn book(connection: &mut PgConnection, order: &Order) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects VALUES ($1)")
        .bind(order.id.cast_signed())
        .execute(connection)
        .await?;
    handle(order);
    Ok(())
}

/// Runs a scenario on the database at `url`, which has the extension `pg_stat_statements`. Call it
/// once in a process.
pub(super) async fn measure<Q: Queue>(queue: Q, scenario: Scenario, url: &str) -> Result<Value> {
    let connections = if scenario == Scenario::Produce {
        PRODUCERS
    } else {
        1
    };
    let pool = PgPoolOptions::new()
        .min_connections(connections)
        .max_connections(connections)
        .connect(url)
        .await?;
    let bench = Bench {
        queue: Arc::new(queue),
        pool,
    };
    let result = match scenario {
        Scenario::Drain => bench.drain(200_000).await?,
        Scenario::Slow => bench.drain(30_000).await?,
        Scenario::Effect => bench.drain_with_effects(8_000).await?,
        Scenario::Keyed => bench.drain(120_000).await?,
        Scenario::Insert => bench.insert(10_000).await?,
        Scenario::Produce => bench.produce().await?,
        Scenario::Latency => bench.latency(5_000, 200.0).await?,
        Scenario::QuietLatency => bench.latency(2_000, 20.0).await?,
    };
    let Tally {
        duplicates,
        damaged,
        out_of_order,
        ..
    } = *tally();
    ensure!(
        duplicates + damaged == 0,
        "{duplicates} jobs were handled twice, and {damaged} were damaged"
    );
    ensure!(
        scenario != Scenario::Keyed || out_of_order == 0,
        "{out_of_order} jobs were out of order"
    );
    Ok(result)
}

struct Bench<Q> {
    queue: Arc<Q>,
    /// The application's connections. The workers have their own.
    pool: PgPool,
}

/// The server's counters, and the CPU time of this process.
struct Counters {
    statements: f64,
    wal_bytes: f64,
    cpu_us: f64,
}

impl<Q: Queue> Bench<Q> {
    fn start_workers(&self) {
        let queue = Arc::clone(&self.queue);
        tokio::spawn(async move {
            if let Err(error) = queue.work().await {
                eprintln!("the workers have ended: {error:#}");
            }
        });
    }

    async fn counters(&self) -> Result<Counters> {
        let query = "SELECT coalesce(sum(calls), 0)::float8, (pg_current_wal_insert_lsn() - '0/0')::float8 \
                     FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'";
        let (statements, wal_bytes) = sqlx::query_as(query).fetch_one(&self.pool).await?;
        let usage = getrusage(UsageWho::RUSAGE_SELF)?;
        let cpu_us = (usage.user_time() + usage.system_time()).num_microseconds() as f64;
        Ok(Counters {
            statements,
            wal_bytes,
            cpu_us,
        })
    }

    /// Waits until the database shows every job as finished. Returns the start of the query that
    /// has shown it, so that a queue does not pay for a count that is slow in its tables.
    async fn finish(&self) -> Result<Instant> {
        let (start, created) = (Instant::now(), CREATED.load(Ordering::Relaxed));
        let is_handled = || tally().handled_at.len() as u64 == created;
        loop {
            let asked_at = Instant::now();
            if is_handled()
                && sqlx::query_scalar::<_, i64>(Q::UNFINISHED)
                    .fetch_one(&self.pool)
                    .await?
                    == 0
            {
                return Ok(asked_at);
            }
            ensure!(
                start.elapsed() < TIME_LIMIT,
                "{} of {created} jobs were handled",
                tally().handled_at.len()
            );
            sleep(Duration::from_millis(3)).await;
        }
    }

    /// Waits for the jobs, and describes the time since `start`.
    async fn throughput(&self, start: Instant, before: Counters) -> Result<Value> {
        let seconds = self.finish().await?.duration_since(start).as_secs_f64();
        let (jobs, after) = (CREATED.load(Ordering::Relaxed), self.counters().await?);
        Ok(json!({
            "messages": jobs,
            "msgs_per_s": (jobs as f64 / seconds).round(),
            "statements_per_msg": round((after.statements - before.statements) / jobs as f64),
            "wal_bytes_per_msg": ((after.wal_bytes - before.wal_bytes) / jobs as f64).round(),
            "cpu_per_msg_us": round((after.cpu_us - before.cpu_us) / jobs as f64),
        }))
    }

    async fn drain(&self, jobs: u64) -> Result<Value> {
        for _ in 0..jobs / KEYS {
            self.queue
                .fill(&self.pool, (0..KEYS).map(|_| Order::next()).collect())
                .await?;
        }
        sqlx::query("ANALYZE").execute(&self.pool).await?;
        let (before, start) = (self.counters().await?, Instant::now());
        self.start_workers();
        self.throughput(start, before).await
    }

    async fn drain_with_effects(&self, jobs: u64) -> Result<Value> {
        sqlx::query("CREATE TABLE effects (id bigint PRIMARY KEY)")
            .execute(&self.pool)
            .await?;
        let result = self.drain(jobs).await?;
        let effects: i64 = sqlx::query_scalar("SELECT count(*) FROM effects")
            .fetch_one(&self.pool)
            .await?;
        ensure!(
            effects.unsigned_abs() == jobs,
            "{jobs} jobs have committed {effects} effects"
        );
        Ok(result)
    }

    /// The workers start afterwards, and only verify the jobs.
    async fn insert(&self, jobs: u64) -> Result<Value> {
        // The first call prepares the statements.
        self.queue.fill(&self.pool, vec![Order::next()]).await?;
        let orders = (0..jobs).map(|_| Order::next()).collect();
        let start = Instant::now();
        self.queue.fill(&self.pool, orders).await?;
        let seconds = start.elapsed().as_secs_f64();
        self.start_workers();
        self.finish().await?;
        Ok(json!({ "messages": jobs, "msgs_per_s": (jobs as f64 / seconds).round() }))
    }

    async fn produce(&self) -> Result<Value> {
        self.start_workers();
        sleep(Duration::from_millis(300)).await;
        let (before, start, mut producers) =
            (self.counters().await?, Instant::now(), JoinSet::new());
        for _ in 0..PRODUCERS {
            let (queue, pool) = (Arc::clone(&self.queue), self.pool.clone());
            producers.spawn(async move {
                while start.elapsed() < PRODUCE_TIME {
                    let mut transaction = pool.begin().await?;
                    queue.enqueue(&mut transaction, Order::next()).await?;
                    transaction.commit().await?;
                }
                anyhow::Ok(())
            });
        }

        producers
            .join_all()
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        self.throughput(start, before).await
    }

    /// The gaps between the jobs are random, so that they do not fall into step with a queue's
    /// timer.
    async fn latency(&self, jobs: usize, jobs_per_second: f64) -> Result<Value> {
        const WARM_UP_JOBS: usize = 20;
        self.start_workers();
        let (mut gaps, mut due, mut commits) = (Gaps(1), tokio::time::Instant::now(), Vec::new());
        for _ in 0..WARM_UP_JOBS + jobs {
            due += gaps.next(jobs_per_second);
            sleep_until(due).await;
            let (order, mut transaction) = (Order::next(), self.pool.begin().await?);
            let id = order.id;
            self.queue.enqueue(&mut transaction, order).await?;
            commits.push((id, Instant::now()));
            transaction.commit().await?;
        }

        self.finish().await?;
        let mut times = Vec::new();
        for (id, committed) in &commits[WARM_UP_JOBS..] {
            times.push(
                tally()
                    .handled_at
                    .get(id)
                    .context("a job was not handled")?
                    .duration_since(*committed),
            );
        }

        times.sort_unstable();
        let percentile =
            |percent: usize| times[(times.len() * percent).div_ceil(100) - 1].as_micros() as u64;
        Ok(json!({ "messages": jobs, "p50_us": percentile(50), "p99_us": percentile(99) }))
    }
}

/// Exponential gaps between jobs, the same for the same seed.
struct Gaps(u64);

impl Gaps {
    fn next(&mut self, jobs_per_second: f64) -> Duration {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let uniform = (self.0 >> 11) as f64 / (1_u64 << 53) as f64;
        Duration::from_secs_f64(-(1.0 - uniform).ln() / jobs_per_second)
    }
}

fn round(number: f64) -> f64 {
    (number * 1_000.0).round() / 1_000.0
}
