//! Compares the cost of a schedule, a fan-out's row and a rate-limited group at two sizes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corriere::core::{Clock, Timestamp};
use corriere::prelude::*;
use corriere::sql::sqlx::AnyPool;
use corriere::sql::{Dialect, FanOut, FanOutSummary, Recurrence, SendStatement};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::databases::Database;

const SIZES: [u64; 2] = [2_000, 20_000];
const TIME_LIMIT: Duration = Duration::from_secs(300);
const DAY: Duration = Duration::from_hours(24);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Use SQLite and the embedded broker, instead of PostgreSQL.
    #[arg(long)]
    sqlite: bool,
}

/// Returns the microseconds for each item at both sizes, and their ratio.
pub(super) async fn measure(options: &Options) -> Result<Value> {
    let mut costs = Vec::new();
    for size in SIZES {
        costs.push(Box::pin(costs_at(options, size)).await?);
    }
    let mut result = json!({});
    for (index, name) in ["schedule", "row", "group"].into_iter().enumerate() {
        let (small, large) = (costs[0][index], costs[1][index]);
        result[format!("{name}_us")] = json!([small.round(), large.round()]);
        result[format!("{name}_ratio")] = json!((100.0 * large / small).round() / 100.0);
    }
    Ok(result)
}

async fn costs_at(options: &Options, size: u64) -> Result<[f64; 3]> {
    let directory = tempfile::tempdir()?;
    let server = (!options.sqlite).then(Database::postgres);
    let (url, dialect) = match &server {
        Some(server) => (server.url(), Dialect::Postgres),
        None => (
            format!("sqlite:{}/shop.db", directory.path().display()),
            Dialect::Sqlite,
        ),
    };
    let handled = Arc::new(AtomicU64::new(0));
    let builder = || {
        let counter = |id: &'static str| {
            let handled = Arc::clone(&handled);
            let count = async move || _ = handled.fetch_add(1, Ordering::Relaxed);
            ListenerDef::new(id, count)
                .queue(id)
                .set("concurrency", "8")
        };
        let summaries = Arc::clone(&handled);
        let summary = async move |_: FanOutSummary| _ = summaries.fetch_add(1, Ordering::Relaxed);
        let builder = Application::without_config().set("data_sources.db.url", url.as_str());
        let builder = builder.listeners([
            counter("reports"),
            counter("rows"),
            counter("webhooks").set("group_rate_limit.messages", "10"),
            ListenerDef::new("summaries", summary).queue("summaries"),
        ]);
        match server {
            Some(_) => builder,
            None => builder.data_directory(directory.path().join("data")),
        }
    };
    let cost_since = async |start: Instant, messages: u64| {
        while handled.load(Ordering::Relaxed) < messages {
            ensure!(
                start.elapsed() < TIME_LIMIT,
                "the messages have not arrived"
            );
            sleep(Duration::from_millis(5)).await;
        }
        handled.store(0, Ordering::Relaxed);
        Ok(start.elapsed().as_secs_f64() * 1e6 / size as f64)
    };

    // With yesterday's clock, all schedules are due when the service starts again.
    let yesterday = Timestamp(Clock::system().now().0 - DAY.as_millis() as u64 - 1_000);
    let app = builder().clock(Clock::manual(yesterday)).start().await?;
    let template = app.template()?;
    let pool = app.bean::<AnyPool>("db")?;
    let mut transaction = pool.begin_write().await?;
    for key in 0..size {
        let send = template
            .to("reports")
            .recurring(key, Recurrence::every(DAY)?);
        send.convert_and_send_in(&mut transaction, &key).await?;
    }
    transaction.commit().await?;
    app.stop().await;
    let app = builder().start().await?;
    let schedule = cost_since(Instant::now(), size).await?;

    let template = app.template()?;
    let pool = app.bean::<AnyPool>("db")?;
    let start = Instant::now();
    let mut fan_out = FanOut::new(&template, "import", "summaries", DAY);
    for row in 0..size {
        fan_out.add(template.to("rows"), &row)?;
    }
    let mut transaction = pool.begin_write().await?;
    fan_out.send_in(&mut transaction).await?;
    transaction.commit().await?;
    let row = cost_since(start, size + 1).await?;

    let start = Instant::now();
    let mut statement = SendStatement::new(&template, dialect);
    for tenant in 0..size {
        statement.add(template.to("webhooks").group(tenant.to_string()), &tenant)?;
    }
    statement.execute(&mut pool.acquire().await?).await?;
    drop(statement);
    let group = cost_since(start, size).await?;

    app.stop().await;
    Ok([schedule, row, group])
}
