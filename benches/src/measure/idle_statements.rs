//! Counts all statements that an idle instance with ten listeners runs on PostgreSQL.

use std::time::{Duration, Instant};

use anyhow::Result;
use corriere::prelude::*;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::databases::Database;

/// Long enough for the relay to rest.
const WARM_UP: Duration = Duration::from_secs(8);
const WINDOW: Duration = Duration::from_secs(30);

/// The queues are in the broker at `url`, or else in the database.
pub(super) async fn measure(url: Option<String>) -> Result<Value> {
    let database = Database::postgres();
    database.execute("postgres", "CREATE EXTENSION pg_stat_statements");
    let listeners = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"].map(|id| {
        let listener = ListenerDef::new(id, async || {})
            .queue(id)
            .set("shared_concurrency", "4");
        listener
            .set("rate_limit.messages", "100")
            .set("rate_limit.shared", "true")
    });
    let mut builder = Application::without_config()
        .listeners(listeners)
        .set("data_sources.db.url", database.url());
    if let Some(url) = url {
        builder = builder.url(url);
    }

    let app = builder.start().await?;
    let select = "SELECT sum(calls) FROM pg_stat_statements WHERE userid = 'corriere'::regrole";
    let count = || database.execute("postgres", select).parse::<f64>();
    sleep(WARM_UP).await;
    let (before, start) = (count()?, Instant::now());
    sleep(WINDOW).await;
    let rate = (count()? - before) / start.elapsed().as_secs_f64();
    app.stop().await;
    Ok(json!({ "statements_per_s": rate }))
}
