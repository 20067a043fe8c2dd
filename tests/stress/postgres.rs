//! Three instances of a service have their queues in PostgreSQL, while they are killed, frozen and restarted, and the
//! database crashes. Every committed message takes effect once in each of two stages, in the order of its group.
//!
//! `CORRIERE_FAULTS` sets the number of faults, and `CORRIERE_SEED` selects their victims.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, PgPool, Postgres};
use corriere_tests::client_helpers::{or_timeout, with_timeout};
use corriere_tests::databases::Database;
use corriere_tests::random::{Random, env_u64};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::sleep;

use crate::process::{Process, URL_VARIABLE};

const INSTANCES: usize = 3;
const KEYS: i32 = 12;
const LEASE: Duration = Duration::from_secs(2);
const TABLES: &str = "SET ROLE corriere; CREATE TABLE sent (key int, number int, PRIMARY KEY (key, number)); \
                      CREATE TABLE effects (id serial, stage int, key int, number int)";

/// A key, and the number of the message within its key, from 1.
type Item = (i32, i32);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    FreezePastTheLease,
    RollingRestart,
    DatabaseCrash,
}

const FAULTS: [Fault; 4] =
    [Fault::Kill, Fault::FreezePastTheLease, Fault::RollingRestart, Fault::DatabaseCrash];

#[jms_listener(queue = "first", concurrency = "4-4", send_to = "second")]
async fn first_stage(item: Item, inbox: Inbox<Postgres>) -> sqlx::Result<Item> {
    take_effect(1, item, inbox).await?;
    Ok(item)
}

#[jms_listener(queue = "second", concurrency = "4-4", ack = "transacted")]
async fn second_stage(item: Item, inbox: Inbox<Postgres>) -> sqlx::Result<()> {
    take_effect(2, item, inbox).await
}

async fn take_effect(stage: i32, (key, number): Item, mut inbox: Inbox<Postgres>) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO effects (stage, key, number) VALUES ($1, $2, $3)");
    insert.bind(stage).bind(key).bind(number).execute(&mut *inbox).await?;
    // The faults should find messages in progress.
    sleep(Duration::from_millis(60)).await;
    Ok(())
}

fn application(url: &str) -> ApplicationBuilder {
    let queues = format!("{url}?postgres.lease={}", LEASE.as_millis());
    Application::builder().set("connection_factories.default.url", queues).set("data_sources.db.url", url)
}

/// Stops gracefully when standard input closes, so that it cannot outlive the test.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other test"]
async fn child() {
    let Ok(url) = env::var(URL_VARIABLE) else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(tracing::Level::ERROR).init();
    let app = application(&url).listeners([first_stage::DEF, second_stage::DEF]).start().await.unwrap();
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await.unwrap().unwrap();
    app.stop().await;
}

/// Commits the next messages of `key` together with their rows in `sent`, so an unknown outcome does no harm.
async fn produce(pool: &PgPool, template: &JmsTemplate, key: i32) -> anyhow::Result<()> {
    // On a busy machine, the backlog would otherwise grow without end.
    let waiting = "SELECT count(*) FROM (SELECT number FROM sent WHERE key = $1 \
                   EXCEPT SELECT number FROM effects WHERE key = $1 AND stage = 2) AS waiting";
    if sqlx::query_scalar::<_, i64>(waiting).bind(key).fetch_one(pool).await? > 2 {
        return Ok(());
    }
    let mut transaction = pool.begin().await?;
    for _ in 0..2 {
        let next = "INSERT INTO sent SELECT $1, coalesce(max(number), 0) + 1 FROM sent WHERE key = $1 RETURNING number";
        let number: i32 = sqlx::query_scalar(next).bind(key).fetch_one(&mut *transaction).await?;
        template
            .to("first")
            .group(key.to_string())
            .convert_and_send_in(&mut transaction, &(key, number))
            .await?;
    }
    Ok(transaction.commit().await?)
}

struct Run {
    database: Database,
}

impl Run {
    fn sql(&self, sql: &str) -> String {
        block_in_place(|| self.database.execute("corriere", sql))
    }

    async fn wait_for(&self, description: &str, condition: &str) {
        with_timeout(description, async {
            while self.sql(&format!("SELECT {condition}")) != "t" {
                sleep(Duration::from_millis(200)).await;
            }
        })
        .await;
    }

    fn start_instance(&self) -> Process {
        Process::start("postgres::child", &self.database.url(), &env::temp_dir())
    }

    /// Waits until `count` instances have shown from now on that they consume, and no other seems to.
    async fn wait_for_instances(&self, count: usize) {
        let now = self.sql("SELECT now()");
        let condition = format!(
            "count(DISTINCT process) = {count} AND bool_and(renewed_at > '{now}') FROM corriere_queues.queue_clients \
             WHERE NOT has_ended AND id IN (SELECT client FROM corriere_queues.queue_consumers)"
        );
        self.wait_for(&format!("{count} instances"), &condition).await;
    }

    /// Waits until all messages that are committed now have passed both stages.
    async fn wait_for_effects(&self) {
        let sent = self.sql(
            "SELECT coalesce(string_agg(format('(%s, %s)', key, last), ', '), '(0, 0)') \
                             FROM (SELECT key, max(number) AS last FROM sent GROUP BY key) AS latest",
        );
        let condition = format!(
            "count(*) = 0 FROM (VALUES {sent} EXCEPT SELECT key, number FROM effects WHERE stage = 2 \
             EXCEPT VALUES (0, 0)) AS missing"
        );
        self.wait_for("the committed messages to take effect", &condition).await;
    }

    async fn inject(&mut self, fault: Fault, instances: &mut [Process], victim: usize) {
        match fault {
            Fault::Kill => {
                instances[victim].signal("KILL");
                self.wait_for_instances(INSTANCES - 1).await;
                self.wait_for_effects().await;
                instances[victim] = self.start_instance();
            }
            Fault::FreezePastTheLease => {
                instances[victim].signal("STOP");
                self.wait_for_instances(INSTANCES - 1).await;
                instances[victim].signal("CONT");
            }
            Fault::RollingRestart => {
                for instance in instances {
                    instance.stop().await;
                    *instance = self.start_instance();
                    self.wait_for_instances(INSTANCES).await;
                }
            }
            Fault::DatabaseCrash => block_in_place(|| self.database.restart()),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn three_instances_commit_each_effect_once_and_in_order_despite_faults() {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(5);
    let faults = env_u64("CORRIERE_FAULTS").unwrap_or(FAULTS.len() as u64);
    println!("CORRIERE_SEED={seed}");
    let (mut random, mut run) = (Random::new(seed), Run { database: Database::postgres() });
    run.sql(TABLES);
    let mut instances = [(); INSTANCES].map(|()| run.start_instance());
    let app = application(&run.database.url()).listeners([]).start().await.unwrap();
    let (should_stop, mut producers) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for key in 0..KEYS {
        let (pool, template) = (app.bean::<PgPool>("db").unwrap(), app.template().unwrap());
        let (should_stop, mut random) = (Arc::clone(&should_stop), random.fork());
        producers.spawn(async move {
            while !should_stop.load(Ordering::SeqCst) {
                // The database may be down.
                _ = produce(&pool, &template, key).await;
                sleep(Duration::from_millis(random.between(200, 1_400))).await;
            }
        });
    }

    for (number, fault) in (1..=faults).zip(FAULTS.into_iter().cycle()) {
        run.wait_for_instances(INSTANCES).await;
        run.wait_for_effects().await;
        println!("fault {number}: {fault:?}");
        run.inject(fault, &mut instances, random.below(INSTANCES as u64) as usize).await;
    }
    run.wait_for_instances(INSTANCES).await;
    should_stop.store(true, Ordering::SeqCst);
    or_timeout(producers.join_all()).await;
    run.wait_for_effects().await;
    run.wait_for(
        "the queues to be empty",
        "count(*) = 0 FROM corriere_queues.queue_messages WHERE queue NOT LIKE '%DLQ%'",
    )
    .await;
    for instance in &mut instances {
        instance.stop().await;
    }
    app.stop().await;

    let sent: u64 = run.sql("SELECT count(*) FROM sent").parse().unwrap();
    println!("{sent} messages");
    assert!(sent >= KEYS as u64);
    assert_eq!(run.sql("SELECT queue, last_error FROM corriere_queues.messages"), "", "dead letters");
    let misplaced = "SELECT * FROM (SELECT stage, key, number, row_number() OVER (PARTITION BY stage, key ORDER BY id) \
                     FROM effects) AS effect WHERE number <> row_number LIMIT 10";
    assert_eq!(run.sql(misplaced), "", "effects are missing, repeated or out of order");
    assert_eq!(run.sql("SELECT count(*) FROM effects"), (2 * sent).to_string());
}
