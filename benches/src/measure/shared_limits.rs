//! Measures how much of a shared limit three instances on PostgreSQL use.

use std::time::{Duration, Instant};

use anyhow::Result;
use corriere::prelude::*;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::databases::Database;

const JOB_TIME: Duration = Duration::from_millis(100);
/// What each limit allows, in messages a second.
const ALLOWED_RATE: f64 = 100.0;
const MESSAGES: u64 = 2_000;

pub(super) async fn measure() -> Result<Value> {
    let database = Database::postgres();
    let listener = ListenerDef::new("work", async || sleep(JOB_TIME).await)
        .queue("work")
        .set("concurrency", "8-8");
    let by_rate = listener
        .clone()
        .set("rate_limit.messages", "100")
        .set("rate_limit.shared", "true");
    let rate = used_share(&database.create("rate"), by_rate).await?;
    let concurrency = used_share(
        &database.create("permits"),
        listener.set("shared_concurrency", "10"),
    )
    .await?;
    Ok(json!({ "share_of_rate_limit": rate, "share_of_shared_concurrency": concurrency }))
}

async fn used_share(url: &str, listener: ListenerDef) -> Result<f64> {
    let mut apps = Vec::new();
    for _ in 0..3 {
        apps.push(
            Application::without_config()
                .listeners([listener.clone()])
                .set("data_sources.db.url", url)
                .start()
                .await?,
        );
    }

    let (service, template) = (apps[0].service(), apps[0].template()?);
    service.listener("work")?.pause().await?;
    for number in 0..MESSAGES {
        template.convert_and_send_to("work", &number).await?;
    }

    service.listener("work")?.resume().await?;
    sleep(secs(2)).await;
    let handled = || {
        apps.iter()
            .flat_map(|app| app.listener_registry().all())
            .map(|it| it.status().handled)
            .sum::<u64>()
    };
    let (before, start) = (handled(), Instant::now());
    sleep(secs(10)).await;
    let rate = (handled() - before) as f64 / start.elapsed().as_secs_f64();
    for app in apps {
        app.stop().await;
    }
    Ok(rate / ALLOWED_RATE)
}
