//! Measures what the service's console costs, and how it copes with many dead letters.

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corriere::prelude::*;
use corriere_core::provider::Cause;
use corriere_core::{Clock, Destination, dead_letter};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::framework;
use super::options::Load;

/// What the start page requests every two seconds.
const START_PAGE: [&str; 3] = ["overview", "flow", "dead-letters"];
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const BATCH: u32 = 1_000;

/// Measures the throughput of `load` without a console and with an open one. The two cases run
/// alternately, so that changes in machine performance affect both equally.
pub(super) async fn throughput(mut load: Load, directory: &Path) -> Result<Value> {
    let mut rates = [0.0; 2];
    for is_open in [false, true, true, false, true, false, false, true] {
        load.console = is_open;
        let result = if is_open {
            Box::pin(framework::measure_beside(&load, directory, keep_open)).await?
        } else {
            Box::pin(framework::measure(&load, directory)).await?
        };
        rates[usize::from(is_open)] += result["msgs_per_s"]
            .as_f64()
            .context("the load reported no rate")?
            / 4.0;
    }
    Ok(json!({ "closed_per_s": rates[0], "msgs_per_s": rates[1], "ratio": rates[1] / rates[0] }))
}

async fn keep_open(app: &Application) -> Result<Infallible> {
    loop {
        for path in START_PAGE {
            get(app, path).await?;
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Measures, after a restart, the time until the page of dead letters has its causes, and then the
/// time for the first page of the letters themselves.
pub(super) async fn first_page(directory: &Path, letters: u32) -> Result<Value> {
    let app = start(directory).await?;
    let (template, source, now) = (
        app.template()?,
        Destination::queue("orders")?,
        Clock::system().now(),
    );
    let letter = |number: u32| {
        let error = if number.is_multiple_of(3) {
            "has no customer"
        } else {
            "was refused by the payment gateway"
        };
        let cause = Cause::failure(format!("order {number} {error}"))
            .with_listener(Some("on_order".into()));
        dead_letter::build(
            &Message::from_text(format!("{number:01000}")),
            &source,
            &cause,
            7,
            now,
        )
    };
    for first in (0..letters).step_by(BATCH as usize) {
        let batch: Vec<_> = (first..letters.min(first + BATCH)).map(letter).collect();
        template.to("DLQ.orders").send_batch(&batch).await?;
    }
    app.stop().await;

    let app = start(directory).await?;
    let begin = Instant::now();
    get(&app, "overview").await?;
    let summary = loop {
        let summary = get(&app, "causes").await?[0].take();
        ensure!(
            summary["error"].is_null(),
            "cannot count the letters: {summary}"
        );
        if !summary["count"].is_null() {
            break summary;
        }
    };
    let causes = begin.elapsed();
    ensure!(
        summary["groups"].as_array().is_some_and(|it| it.len() == 2),
        "expected two causes: {summary}"
    );
    let page = get(&app, "messages/dead?listener=on_order").await?;
    let both = begin.elapsed();
    ensure!(
        page["messages"].as_array().is_some_and(|it| !it.is_empty()),
        "the page has no letters"
    );
    app.stop().await;
    let millis = |time: Duration| time.as_secs_f64() * 1e3;
    Ok(
        json!({ "causes_ms": millis(causes), "first_page_ms": millis(both), "counted": summary["count"] }),
    )
}

async fn start(directory: &Path) -> Result<Application> {
    let listener = ListenerDef::new("on_order", async |_: String| {}).queue("orders");
    let builder = Application::without_config()
        .data_directory(directory)
        .listeners([listener]);
    Ok(builder
        .set("management.listen", "127.0.0.1:0")
        .set("management.console", true)
        .start()
        .await?)
}

async fn get(app: &Application, path: &str) -> Result<Value> {
    let url = app
        .console_url()
        .context("the application has no console")?;
    let (address, token) = url
        .trim_start_matches("http://")
        .split_once("/console#token=")
        .context("the link has no token")?;
    let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
    let request = format!(
        "GET /console/api/v1/{path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    ensure!(
        response.starts_with("HTTP/1.1 200"),
        "the request for {path} failed: {response}"
    );
    let (_, body) = response
        .split_once("\r\n\r\n")
        .context("the response has no body")?;
    Ok(serde_json::from_str(body)?)
}
