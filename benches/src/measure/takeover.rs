//! Measures how long a master/slave pair is unavailable after its master is killed.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use serde_json::{Value, json};

use super::options::ServerKind;
use super::programs::{corriere_server, free_address, java};
use crate::process::Background;

const LOCK_INTERVAL_MILLIS: u64 = 100;
const KILLS: u64 = 4;
/// The time that the standby gets to start before the master is killed. This keeps JVM startup out
/// of the measurement.
const STANDBY_STARTUP: Duration = Duration::from_secs(3);

/// Returns the mean time from killing the master until a failover client receives its next message.
/// The queue has a backlog of 10,000 messages.
pub(super) async fn measure(kind: ServerKind, directory: &Path) -> Result<Value> {
    let mut urls = [free_address()?, free_address()?].map(|address| format!("tcp://{address}"));
    let url = format!(
        "failover:({})?useExponentialBackOff=false&timeout=60000",
        urls.join(",")
    );
    let template = JmsTemplate::builder(ConnectionFactory::from_url(&url)?)
        .receive_timeout(secs(60))
        .build()?;
    let mut master = start(kind, &urls[0], directory)?;
    let batch = vec![Message::from_bytes(vec![1; 128]); 1_000];
    for _ in 0..10 {
        template.to("backlog").send_batch(&batch).await?;
    }

    let mut outage = Duration::ZERO;
    for kill in 0..KILLS {
        urls.reverse();
        let standby = start(kind, &urls[0], directory)?;
        // Spread the kills over the standby's polling interval.
        tokio::time::sleep(
            STANDBY_STARTUP + Duration::from_millis(LOCK_INTERVAL_MILLIS * kill / KILLS),
        )
        .await;
        let killed_at = Instant::now();
        drop(std::mem::replace(&mut master, standby));
        template
            .from("backlog")
            .receive()
            .await?
            .context("the backlog was not recovered")?;
        outage += killed_at.elapsed();
    }
    Ok(json!({ "takeover_ms": outage.as_secs_f64() * 1e3 / KILLS as f64 }))
}

fn start(kind: ServerKind, url: &str, directory: &Path) -> Result<Background> {
    if kind == ServerKind::Corriere {
        Background::spawn(
            Command::new(corriere_server()?)
                .args([
                    "broker",
                    "--standby",
                    "--admin=off",
                    "--listen",
                    url,
                    "--data",
                ])
                .arg(directory)
                .env(
                    "CORRIERE__BROKER__LOCK_ACQUIRE_INTERVAL",
                    format!("{LOCK_INTERVAL_MILLIS}ms"),
                )
                .env("RUST_LOG", "error"),
        )
    } else if kind == ServerKind::Activemq {
        let arguments = [
            format!("--serve={url}"),
            format!("--lock-interval={LOCK_INTERVAL_MILLIS}"),
        ];
        Background::spawn(java(directory)?.arg("--persistent").args(arguments))
    } else {
        bail!("{kind:?} has no shared-storage standby")
    }
}
