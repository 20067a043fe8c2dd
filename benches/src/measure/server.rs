//! Measures the startup, memory use and console overhead of a broker process.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::options::{Safeguards, ServerKind};
use super::programs::Server;
use crate::process::{Background, memory_mib, run_for_json};

/// How long to wait before measuring the memory use of a new server.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(3);
/// How long to wait before measuring memory use, so that the server can return unused memory to the
/// operating system.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// The API paths that the web console polls while it displays the queue named `backlog`.
const CONSOLE_REQUESTS: &[&str] = &[
    "overview",
    "queues/backlog",
    "history?destination=backlog",
    "consumers?destination=backlog",
];

pub(super) async fn resident_mib_after(delay: Duration, server: &Server) -> Result<f64> {
    sleep(delay).await;
    memory_mib(server.process.0.id(), "VmRSS")
}

async fn start_idle(kind: ServerKind, directory: &Path) -> Result<(Server, f64)> {
    let server = Server::start(kind, directory)?;
    let resident = resident_mib_after(IDLE_TIME, &server).await?;
    Ok((server, resident))
}

fn template(server: &Server) -> Result<JmsTemplate> {
    let builder = JmsTemplate::builder(ConnectionFactory::from_url(&server.url)?);
    Ok(builder.receive_timeout(secs(60)).build()?)
}

/// Returns a command that runs the `load` workload against `server`, with 64 producers sending
/// persistent messages.
fn load(server: &Server, directory: &Path, seconds: u32) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([
        "load",
        "--persistent",
        "--producers=64",
        &format!("--seconds={seconds}"),
        "--url",
        &server.url,
    ]);
    command.arg("--directory").arg(directory);
    Ok(command)
}

pub(super) async fn idle(kind: ServerKind, directory: &Path) -> Result<Value> {
    let (server, resident) = start_idle(kind, directory).await?;
    Ok(json!({ "resident_mib": resident, "startup_ms": server.startup.as_secs_f64() * 1e3 }))
}

/// The options of the `connections` workload.
#[derive(Debug, clap::Args)]
pub(crate) struct Connections {
    count: u32,
    /// Make the server require a login.
    #[arg(long)]
    users: bool,
    /// Do not measure the memory that the server retains after the connections close, which takes
    /// 15 s.
    #[arg(long)]
    skip_retained: bool,
}

pub(super) async fn connections(options: &Connections, directory: &Path) -> Result<Value> {
    let safeguards = Safeguards {
        users: options.users,
        ..Safeguards::default()
    };
    let server = Server::start_with(ServerKind::Corriere, "tcp", safeguards, directory)?;
    let (factory, mut connections) = (ConnectionFactory::from_url(&server.url)?, Vec::new());

    // Only the first login needs the memory of a full password hash, so it must not count as a cost
    // per connection.
    factory.create_connection().await?.close().await?;
    let idle = resident_mib_after(IDLE_TIME, &server).await?;
    for _ in 0..options.count {
        connections.push(
            factory
                .create_connection()
                .await
                .context("cannot connect; check `ulimit -n`")?,
        );
    }

    let loaded = resident_mib_after(Duration::from_secs(1), &server).await?;
    let mut result = json!({ "each_kib": (loaded - idle) * 1024.0 / f64::from(options.count) });
    for connection in connections {
        connection.close().await?;
    }

    if !options.skip_retained {
        result["retained_mib"] = (resident_mib_after(SETTLE_TIME, &server).await? - idle).into();
    }
    Ok(result)
}

pub(super) async fn burst(directory: &Path) -> Result<Value> {
    const MESSAGES: usize = 400;
    let (server, idle) = start_idle(ServerKind::Corriere, directory).await?;
    let (template, message) = (
        template(&server)?,
        Message::from_bytes(vec![1; 1536 * 1024]),
    );
    for _ in 0..MESSAGES {
        template.to("burst").send(&message).await?;
    }
    for _ in 0..MESSAGES {
        template
            .from("burst")
            .receive()
            .await?
            .context("a message is missing")?;
    }
    let retained = resident_mib_after(SETTLE_TIME, &server).await? - idle;
    Ok(json!({ "retained_mib": retained, "peak_mib": memory_mib(server.process.0.id(), "VmHWM")? }))
}

/// Measures throughput with and without simulated web console polling. The two cases run
/// alternately, so that changes in machine performance affect both equally.
pub(super) async fn console(directory: &Path) -> Result<Value> {
    let server = Server::start(ServerKind::Corriere, directory)?;
    fill_backlog(&server, 1_000).await?;
    let mut rates = [0.0; 2];
    for is_open in [false, true, true, false, true, false, false, true] {
        let mut command = load(&server, directory, 2)?;
        let run = tokio::task::spawn_blocking(move || run_for_json(&mut command));
        while is_open && !run.is_finished() {
            CONSOLE_REQUESTS
                .iter()
                .try_for_each(|path| get(server.admin, path))?;
            sleep(Duration::from_secs(1)).await;
        }
        rates[usize::from(is_open)] += run.await??["msgs_per_s"]
            .as_f64()
            .context("the load reported no rate")?
            / 4.0;
    }
    Ok(json!({ "closed_per_s": rates[0], "msgs_per_s": rates[1] }))
}

/// Measures crash recovery. Kills a broker that is under load and has a backlog, then measures the
/// time from restart to the first delivery.
pub(super) async fn crash(directory: &Path) -> Result<Value> {
    let server = Server::start(ServerKind::Corriere, directory)?;
    fill_backlog(&server, 100).await?;
    let client = Background::spawn(&mut load(&server, directory, 60)?)?;
    sleep(Duration::from_secs(10)).await;
    drop((server, client));
    let start = Instant::now();
    let server = Server::start(ServerKind::Corriere, directory)?;
    template(&server)?
        .from("backlog")
        .receive()
        .await?
        .context("the backlog was not recovered")?;
    Ok(json!({ "restart_ms": start.elapsed().as_secs_f64() * 1e3 }))
}

async fn fill_backlog(server: &Server, thousands: u32) -> Result<()> {
    let (template, batch) = (
        template(server)?,
        vec![Message::from_bytes(vec![1; 128]); 1_000],
    );
    for _ in 0..thousands {
        template.to("backlog").send_batch(&batch).await?;
    }
    Ok(())
}

fn get(address: SocketAddr, path: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(
        format!("GET /api/v1/{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")
            .as_bytes(),
    )?;
    let response = io::read_to_string(stream.take(1 << 20))?;
    ensure!(
        response.starts_with("HTTP/1.1 200"),
        "the request for {path} failed: {response}"
    );
    Ok(())
}
