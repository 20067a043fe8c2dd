//! Jobs that run every second in three processes leave one row for each occurrence that must run,
//! despite `kill -9`.
//!
//! The job whose runs may overlap needs a row for every second. The other may skip an occurrence
//! that passes during a run, including the lease of a killed one, and one that was waiting when a
//! successful run began.
//!
//! `CORRIERE_KILLS` sets the number of kills.

use std::time::{Duration, SystemTime};

use corriere::core::Timestamp;
use corriere::prelude::*;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::random::{Random, env_u64};
use sqlx::{AnyPool, Executor};
use tokio::time::sleep;

use super::broker_config;
use super::process::Process;

pub(super) const JOBS: [ListenerDef; 2] = [exclusive_job::DEF, overlapping_job::DEF];

/// Neither table has a unique constraint. `covered` is the latest occurrence that had been sent
/// when the run began.
const TABLES: &str = "CREATE TABLE runs (job TEXT, occurrence BIGINT, covered BIGINT); \
    CREATE TABLE claims (job TEXT, occurrence BIGINT); \
    CREATE TRIGGER log_claim AFTER UPDATE OF claimed ON corriere_jobs \
    BEGIN INSERT INTO claims VALUES (NEW.job, NEW.claimed); END";

#[corriere::scheduled(every = "1s", queue = "exclusive")]
async fn exclusive_job(occurrence: Occurrence, inbox: Inbox) -> sqlx::Result<()> {
    record("exclusive", occurrence, inbox).await
}

#[corriere::scheduled(every = "1s", queue = "overlapping", allow_overlap)]
async fn overlapping_job(occurrence: Occurrence, inbox: Inbox) -> sqlx::Result<()> {
    record("overlapping", occurrence, inbox).await
}

async fn record(job: &str, occurrence: Occurrence, mut inbox: Inbox) -> sqlx::Result<()> {
    let insert =
        sqlx::query("INSERT INTO runs SELECT job, $1, claimed FROM corriere_jobs WHERE job = $2");
    insert
        .bind(occurrence.time.0.cast_signed())
        .bind(job)
        .execute(&mut *inbox)
        .await?;
    // Lets kills hit an open transaction.
    sleep(Duration::from_millis(150)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_occurrence_leaves_one_row_although_processes_are_killed() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(7);
    println!("CORRIERE_SEED={seed}");
    let (mut random, directory) = (Random::new(seed), tempfile::tempdir().unwrap());
    let (broker_url, broker) = broker_config(directory.path());
    let _server = Process::start(&broker).await;
    let database_url = format!("sqlite:{}/jobs.db", directory.path().display());
    let config = |enabled: bool| {
        format!(
            "connection_factories.default.url = '{broker_url}'\n\
             data_sources.db = {{ url = '{database_url}', lease = '2s' }}\n\
             listeners.exclusive_job.enabled = {enabled}\nlisteners.overlapping_job.enabled = {enabled}"
        )
    };
    // The trigger needs Corriere's tables.
    Process::start(&config(false)).await.stop().await;
    sqlx::any::install_default_drivers();
    let pool = AnyPool::connect(&database_url).await.unwrap();
    pool.execute(TABLES).await.unwrap();

    let mut processes = Vec::new();
    for _ in 0..3 {
        processes.push(Process::start(&config(true)).await);
    }
    let start = (now_millis() + 1).next_multiple_of(1_000).cast_signed();
    for _ in 0..env_u64("CORRIERE_KILLS").unwrap_or(4) {
        // The claims and the runs take place early in each second.
        sleep(Duration::from_millis(
            1_000 - now_millis() % 1_000 + random.below(400),
        ))
        .await;
        processes.swap_remove(random.below(3) as usize).kill();
        processes.push(Process::start(&config(true)).await);
    }

    let end = now_millis().cast_signed();
    let surviving_jobs = "SELECT COUNT(DISTINCT job) FROM runs WHERE occurrence > $1";
    let missing_runs = "SELECT COUNT(*) FROM claims c WHERE c.occurrence <= $1 AND NOT EXISTS (SELECT 1 FROM runs r \
        WHERE r.job = c.job AND (r.occurrence = c.occurrence \
        OR r.job = 'exclusive' AND r.covered >= c.occurrence))";
    for (select, expected) in [(surviving_jobs, 2), (missing_runs, 0)] {
        println!("waiting for {expected} from {select}");
        or_timeout(async {
            while sqlx::query_scalar::<_, i64>(select)
                .bind(end)
                .fetch_one(&pool)
                .await
                .unwrap()
                != expected
            {
                sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
    }
    for process in processes {
        process.stop().await;
    }
    let every_second = "SELECT occurrence FROM runs WHERE job = 'overlapping' AND occurrence BETWEEN $1 AND $2 ORDER BY 1";
    let found: Vec<i64> = sqlx::query_scalar(every_second)
        .bind(start)
        .bind(end)
        .fetch_all(&pool)
        .await
        .unwrap();
    assert_eq!(found, (start..=end).step_by(1_000).collect::<Vec<_>>());
    let totals = "SELECT job, COUNT(*), COUNT(DISTINCT occurrence / 1000), (MAX(occurrence) - MIN(occurrence)) / 1000 + 1 \
                  FROM runs GROUP BY job";
    let totals: Vec<(String, i64, i64, i64)> =
        sqlx::query_as(totals).fetch_all(&pool).await.unwrap();
    for (job, rows, occurrences, seconds) in totals {
        println!("{job}: {rows} rows in {seconds} seconds");
        assert_eq!(rows, occurrences, "{job} has repeated an occurrence");
    }
}

fn now_millis() -> u64 {
    Timestamp::from(SystemTime::now()).0
}
