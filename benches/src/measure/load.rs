//! The `load` workload, which benchmarks the selected client against the selected broker.

use std::path::Path;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde_json::Value;

use super::options::{Client, Load, ServerKind};
use super::programs::{self, Server};
use super::{framework, mqtt, stomp};
use crate::databases::Database;
use crate::process::run_for_json;

const JVM_WARM_UP_SECONDS: f64 = 4.0;
/// The minimum warm-up for persistent messages. A new store preallocates its first files in the
/// background, which slows other writes.
const STORE_WARM_UP_SECONDS: f64 = 2.0;

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    let has_workers = matches!(load.client, Client::Corriere | Client::Spring);
    ensure!(
        has_workers || load.workers == 1,
        "--workers requires the Corriere or the Spring client"
    );
    let scheme = match load.client {
        Client::Stomp => "stomp",
        Client::Mqtt => "mqtt",
        _ if load.safeguards.tls => "ssl",
        _ => "tcp",
    };
    let server = load
        .server
        .map(|kind| Server::start_with(kind, scheme, load.safeguards, directory))
        .transpose()?;
    if let Some(server) = &server {
        load.shape.url = Some(server.url.clone());
    }

    let database = load.postgres.then(Database::postgres);
    load.database = database.as_ref().map(Database::url);
    if load.client == Client::Spring || load.server == Some(ServerKind::Activemq) {
        load.shape.warm_up = load.shape.warm_up.max(JVM_WARM_UP_SECONDS);
    }

    if load.shape.persistent {
        load.shape.warm_up = load.shape.warm_up.max(STORE_WARM_UP_SECONDS);
    }
    if load.slow_handler {
        // A full window would take much longer to drain than the measurement takes.
        load.shape.window = 100 * load.workers as usize;
    }

    let mut command = match load.client {
        Client::Corriere => return framework::measure(&load, directory).await,
        Client::Stomp => return stomp::measure(&load).await,
        Client::Mqtt => return mqtt::measure(&load).await,
        Client::Spring => programs::java(directory)?,
        Client::Ruststream => programs::rust_peer("rust", "ruststream")?,
    };

    // A peer's driver rejects the options that it does not support.
    let query = load
        .url_options
        .map_or_default(|options| format!("?{options}"));
    let pipeline = load
        .pipeline
        .and_then(|pipeline| pipeline.to_possible_value());
    let shape = load.shape;
    command
        .arg(format!("--seconds={}", shape.seconds))
        .arg(format!("--warm-up={}", shape.warm_up))
        .arg(format!("--producers={}", shape.producers))
        .arg(format!("--payload={}", shape.payload))
        .args((shape.batch > 1).then(|| format!("--batch={}", shape.batch)))
        .arg(format!("--window={}", shape.window))
        .args(shape.json.then_some("--json"))
        .args(pipeline.map(|pipeline| format!("--pipeline={}", pipeline.get_name())))
        .args(shape.persistent.then_some("--persistent"))
        .args(
            shape
                .messages_each
                .map(|count| format!("--messages={count}")),
        )
        .args(shape.rate.map(|rate| format!("--rate={rate}")))
        .args(shape.url.map(|url| format!("--url={url}{query}")))
        .args(load.database.map(|url| format!("--database={url}")))
        .args(
            load.subscribers
                .map(|count| format!("--subscribers={count}")),
        )
        .args(load.selectors.map(|count| format!("--selectors={count}")))
        .args((load.workers > 1).then(|| format!("--workers={}", load.workers)))
        .args((load.connections > 1).then(|| format!("--connections={}", load.connections)));
    run_for_json(&mut command)
}
