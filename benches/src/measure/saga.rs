//! Compares the steps of a saga with a plain `Inbox` listener that runs one `UPDATE`, on
//! PostgreSQL.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, AssertSqlSafe, Executor, PgPool};
use serde_json::{Value, json};

use crate::databases::Database;
use crate::process::memory_mib;

const OPENINGS: Queue<Deposit> = Queue::new("openings");
const DEPOSITS: Queue<Deposit> = Queue::new("deposits");
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Steps {
    /// Measure a plain `Inbox` listener instead of a saga.
    #[arg(long)]
    inbox: bool,
    /// The number of instances. Each waits for a timeout.
    #[arg(long, default_value_t = 20_000)]
    instances: i64,
    /// The number of messages, which are spread over all instances.
    #[arg(long, default_value_t = 20_000)]
    messages: i64,
    /// The number of the listener's workers.
    #[arg(long, default_value_t = 8)]
    workers: u32,
}

#[derive(Serialize, Deserialize)]
struct Deposit {
    account: i64,
}

#[derive(Serialize, Deserialize)]
struct Account {
    deposits: i64,
}

#[corriere::saga(key = account)]
impl Account {
    #[start(queue = OPENINGS)]
    async fn opened(_: Deposit, saga: &mut Saga<Self>) -> Self {
        saga.timeout(Self::DORMANT, Duration::from_hours(24));
        Self { deposits: 0 }
    }

    #[on(queue = DEPOSITS, id = "deposits")]
    async fn deposited(&mut self, _: Deposit) {
        self.deposits += 1;
    }

    #[timeout]
    async fn dormant(&mut self, saga: &mut Saga<Self>) {
        saga.complete();
    }
}

async fn update(deposit: Deposit, mut inbox: Inbox) -> sqlx::Result<()> {
    let update = sqlx::query("UPDATE accounts SET deposits = deposits + 1 WHERE id = $1");
    update
        .bind(deposit.account)
        .execute(&mut *inbox)
        .await
        .map(drop)
}

/// Fills a queue while its listener is stopped, and measures how fast the listener drains it.
pub(super) async fn measure(steps: &Steps, directory: &Path) -> Result<Value> {
    let &Steps {
        inbox,
        instances,
        messages,
        workers,
    } = steps;
    let database = Database::postgres();
    let plain = ListenerDef::new("deposits", update).queue(DEPOSITS.name());
    let builder = Application::without_config()
        .listeners(if inbox { plain } else { Account::DEFS })
        .data_directory(directory)
        .set("data_sources.db.url", database.url())
        .set(
            "listeners.deposits.concurrency",
            format!("{workers}-{workers}"),
        )
        .set("listeners.deposits.auto_start", false);
    let app = builder.start().await?;
    let (pool, template) = (app.bean::<PgPool>("db")?, app.template()?);
    let (fill, total) = if inbox {
        let fill = format!(
            "CREATE TABLE accounts (id BIGINT PRIMARY KEY, deposits BIGINT); \
             INSERT INTO accounts SELECT id, 0 FROM generate_series(0, {instances} - 1) id"
        );
        (fill, "SELECT SUM(deposits)::BIGINT FROM accounts")
    } else {
        // Copies of one real instance and its timeout take seconds to create, instead of many
        // minutes.
        template
            .convert_and_send_to(OPENINGS, &Deposit { account: 0 })
            .await?;
        wait_until_handled(&app, Account::OPENED.id, 1).await?;
        let fill = format!(
            "INSERT INTO corriere_queues.corriere_saga SELECT saga, id, status, status_since, state_name, version, state, record \
             FROM corriere_queues.corriere_saga, generate_series(1, {instances} - 1) id; \
             INSERT INTO corriere_queues.corriere_saga_held SELECT saga, id, name, due_at + id, destination, message_group, headers, body \
             FROM corriere_queues.corriere_saga_held, generate_series(1, {instances} - 1) id"
        );
        (
            fill,
            "SELECT SUM((convert_from(state, 'UTF8')::JSON->>'deposits')::INT) FROM corriere_queues.corriere_saga",
        )
    };
    pool.execute(AssertSqlSafe(fill)).await?;
    database.execute("corriere", "VACUUM ANALYZE");
    database.execute("corriere", "CHECKPOINT");
    // The factor is a prime, so consecutive messages reach distant instances.
    let deposits: Vec<_> = (0..messages)
        .map(|number| Deposit {
            account: number * 104_729 % instances,
        })
        .collect();
    for batch in deposits.chunks(500) {
        let sends = batch
            .iter()
            .map(|deposit| template.convert_and_send_to(DEPOSITS, deposit));
        futures_util::future::try_join_all(sends).await?;
    }

    let start = Instant::now();
    app.listener_registry().start("deposits").await?;
    wait_until_handled(&app, "deposits", messages.unsigned_abs()).await?;
    let rate = (messages as f64 / start.elapsed().as_secs_f64()).round();
    let peak = memory_mib(std::process::id(), "VmHWM")?;
    let total: i64 = sqlx::query_scalar(total).fetch_one(&pool).await?;
    ensure!(
        total == messages,
        "{messages} messages made {total} deposits"
    );
    app.stop().await;
    Ok(json!({ "messages": messages, "msgs_per_s": rate, "peak_mib": peak }))
}

async fn wait_until_handled(app: &Application, listener: &str, messages: u64) -> Result<()> {
    let (container, start) = (app.listener_registry().get(listener)?, Instant::now());
    while container.status().handled < messages {
        ensure!(
            start.elapsed() < TIMEOUT,
            "listener `{listener}` has stalled: {:?}",
            container.status()
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
