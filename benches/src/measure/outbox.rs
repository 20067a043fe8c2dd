//! Measures whether the outbox relay keeps up with the transactions that fill the outbox.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere::sql::sqlx::PgPool;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::broker::queue;
use crate::databases::Database;
use crate::driver::Shape;

/// Fills the outbox while the relay is stopped, and then measures how fast the relay moves the rows
/// to a persistent embedded broker. Each producer has its own message group and commits one row per
/// transaction.
pub(super) async fn measure(shape: &Shape, directory: &Path) -> Result<Value> {
    let database = Database::postgres();
    let start = || {
        let builder = Application::without_config()
            .listeners([])
            .data_directory(directory);
        builder
            .set("data_sources.db.url", database.url())
            .set("data_sources.db.max_connections", shape.producers)
            .start()
    };
    let app = start().await?;
    app.bean::<Bean<Outbox>>("db")?.stop().await;
    let warm_up = fill(&app, shape, shape.warm_up).await?;
    let fill_start = Instant::now();
    let inserted = fill(&app, shape, shape.seconds).await?;
    let inserts_per_s = (inserted as f64 / fill_start.elapsed().as_secs_f64()).round();
    app.stop().await;

    let drain_start = Instant::now();
    let app = start().await?;
    while !app.bean::<Bean<Outbox>>("db")?.is_idle().await? {
        ensure!(
            drain_start.elapsed() < secs(120),
            "the relay did not drain the outbox"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let messages = warm_up + inserted;
    let msgs_per_s = (messages as f64 / drain_start.elapsed().as_secs_f64()).round();
    let published = app.broker()?.counts(&queue()?).unwrap_or_default().pending;
    ensure!(
        published == messages,
        "the relay published {published} messages for {messages} rows"
    );
    app.stop().await;
    Ok(json!({ "messages": messages, "msgs_per_s": msgs_per_s, "inserts_per_s": inserts_per_s }))
}

async fn fill(app: &Application, shape: &Shape, seconds: f64) -> Result<u64> {
    let (end, mut tasks) = (
        Instant::now() + Duration::from_secs_f64(seconds),
        JoinSet::new(),
    );
    for producer in 0..shape.producers {
        let (pool, template, body) = (
            app.bean::<PgPool>("db")?,
            app.template()?,
            "x".repeat(shape.payload),
        );
        tasks.spawn(async move {
            let mut rows = 0_u64;
            while Instant::now() < end {
                let mut transaction = pool.begin().await?;
                template
                    .to(queue()?)
                    .group(producer.to_string())
                    .convert_and_send_in(&mut transaction, &body)
                    .await?;
                transaction.commit().await?;
                rows += 1;
            }
            anyhow::Ok(rows)
        });
    }
    tasks.join_all().await.into_iter().sum()
}
