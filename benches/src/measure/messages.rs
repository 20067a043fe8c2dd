//! Times the first page of the messages API behind a large backlog in PostgreSQL.

use std::time::Instant;

use anyhow::{Result, ensure};
use corriere::prelude::*;
use corriere::service::State;
use serde_json::{Value, json};

use crate::databases::Database;

const QUEUE: &str = "queue://orders";
const PAGE_MESSAGES: usize = 50;

pub(super) async fn measure(backlog: u64) -> Result<Value> {
    let database = Database::postgres();
    let listener = ListenerDef::new("orders", async || {})
        .queue("orders")
        .set("auto_start", "false");
    let app = Application::without_config()
        .listeners([listener])
        .set("data_sources.db.url", database.url())
        .start()
        .await?;
    app.template()?
        .to("orders")
        .convert_and_send(&json!({ "note": "x".repeat(740) }))
        .await?;
    let copy = format!(
        "SET search_path = corriere_queues; INSERT INTO queue_messages (queue, state, priority, headers, body) \
         SELECT queue, state, priority, headers, body FROM queue_messages, generate_series(2, {backlog}); \
         DELETE FROM queue_census"
    );
    database.execute("corriere", &copy);
    let service = app.service();
    let waiting = service
        .queue(QUEUE)
        .messages(State::Waiting)
        .limit(PAGE_MESSAGES as u64);
    let start = Instant::now();

    // Nothing has been counted yet. The console reads the queues for its tabs, its buttons and the
    // payloads' converter.
    for _ in 0..3 {
        service.queues().await?;
    }

    let page = waiting.list().await?;
    let listed_at = Instant::now();
    let search = waiting.search("4711").list().await?;
    let search_time = listed_at.elapsed();
    ensure!(
        page.messages.len() == PAGE_MESSAGES && search.messages.is_empty(),
        "the pages are wrong"
    );
    app.stop().await;
    Ok(json!({
        "first_page_ms": (listed_at - start).as_secs_f64() * 1e3,
        "search_ms": search_time.as_secs_f64() * 1e3,
        "searched_messages": search.examined,
    }))
}
