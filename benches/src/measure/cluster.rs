//! Measures a replicated cluster of three brokers on this machine, and a RabbitMQ cluster of the
//! same size.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Subcommand, ValueEnum};
use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::framework;
use super::options::Load;
use super::programs::corriere_server;
use super::rabbitmq::fixture::{RabbitMq, free_port};
use crate::process::{Background, memory_mib, run, run_for_json};

const MEMBERS: usize = 3;
const KILLS: usize = 5;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
const WARM_UP_SECONDS: f64 = 2.0;

#[derive(Debug, Subcommand)]
pub(crate) enum Scenario {
    /// Measure throughput from a template to a listener.
    Throughput {
        product: Product,
        #[command(flatten)]
        load: Load,
    },
    /// Measure the median time from `kill -9` of the leader to the next confirmed send.
    Takeover { product: Product },
    /// Measure the highest peak memory use of a member while a backlog of 128-byte messages builds
    /// up.
    Backlog { messages: usize },
    /// Measure throughput before and while a member that lost its directory copies a backlog.
    Copy { mebibytes: usize },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Product {
    Corriere,
    Rabbitmq,
}

impl Scenario {
    pub(super) async fn measure(self, directory: &Path) -> Result<Value> {
        match self {
            Self::Throughput {
                product: Product::Corriere,
                load,
            } => {
                let cluster = Cluster::start(directory).await?;
                throughput(load, cluster.url(), directory).await
            }
            Self::Throughput {
                product: Product::Rabbitmq,
                load,
            } => {
                let cluster = RabbitMq::start(MEMBERS, directory, "");
                throughput(load, cluster.url(0), directory).await
            }
            Self::Takeover { product } => takeover(product, directory).await,
            Self::Backlog { messages } => {
                let cluster = Cluster::start(directory).await?;
                fill(&cluster.url(), messages, 128).await?;
                cluster.settle().await?;
                let peaks = cluster
                    .members
                    .iter()
                    .map(|member| memory_mib(member.0.id(), "VmHWM"));
                Ok(
                    json!({ "peak_mib": peaks.collect::<Result<Vec<_>>>()?.into_iter().fold(0.0, f64::max) }),
                )
            }
            Self::Copy { mebibytes } => copy(mebibytes, directory).await,
        }
    }
}

struct Cluster {
    members: Vec<Background>,
    /// The replication port and the client port of each member.
    ports: [[u16; 2]; MEMBERS],
    directory: PathBuf,
}

impl Cluster {
    async fn start(directory: &Path) -> Result<Self> {
        let ports = [(); MEMBERS].map(|()| [free_port(), free_port()]);
        let mut cluster = Self {
            members: Vec::new(),
            ports,
            directory: directory.to_owned(),
        };
        cluster.members = (0..MEMBERS)
            .map(|index| cluster.start_member(index))
            .collect::<Result<_>>()?;
        cluster.settle().await?;
        Ok(cluster)
    }

    fn start_member(&self, index: usize) -> Result<Background> {
        let members = self
            .ports
            .iter()
            .enumerate()
            .map(|(name, [port, _])| format!("--member={name}=127.0.0.1:{port}"));
        Background::spawn(
            Command::new(corriere_server()?)
                .args(["broker", "--admin=off", &format!("--node={index}")])
                .arg(format!("--listen=tcp://127.0.0.1:{}", self.ports[index][1]))
                .args(members)
                .arg("--data")
                .arg(self.directory.join(index.to_string()))
                .env("RUST_LOG", "off"),
        )
    }

    fn url(&self) -> String {
        failover(
            self.ports
                .iter()
                .map(|[_, port]| format!("tcp://127.0.0.1:{port}")),
        )
    }

    /// Returns the leader if all members are voters that respond.
    fn leader(&self) -> Result<Option<usize>> {
        let mut command = Command::new(corriere_server()?);
        command.args(["cluster", "--json"]).args(
            self.ports
                .map(|[port, _]| format!("--address=127.0.0.1:{port}")),
        );
        // The command fails while there is no leader.
        let status: Value =
            serde_json::from_slice(&run(&mut command).unwrap_or_default()).unwrap_or_default();
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let is_voter =
            |it: &Value| it["role"] != "learner" && it["is_up"] == true && it["lag"].is_u64();
        if members.len() != MEMBERS || !members.iter().all(is_voter) {
            return Ok(None);
        }
        Ok(members.iter().position(|it| it["role"] == "leader"))
    }

    async fn settle(&self) -> Result<usize> {
        let start = Instant::now();
        loop {
            if let Some(leader) = self.leader()? {
                return Ok(leader);
            }
            ensure!(
                start.elapsed() < SETTLE_TIMEOUT,
                "the cluster has no leader with two followers"
            );
            sleep(Duration::from_millis(200)).await;
        }
    }
}

fn failover(urls: impl Iterator<Item = String>) -> String {
    let urls = Vec::from_iter(urls).join(",");
    format!("failover:({urls})?useExponentialBackOff=false&randomize=false&timeout=120000")
}

fn template(url: &str) -> Result<JmsTemplate> {
    Ok(JmsTemplate::builder(ConnectionFactory::from_url(url)?).build()?)
}

async fn throughput(mut load: Load, url: String, directory: &Path) -> Result<Value> {
    (load.shape.url, load.shape.persistent) = (Some(url), true);
    load.shape.warm_up = load.shape.warm_up.max(WARM_UP_SECONDS);
    framework::measure(&load, directory).await
}

async fn fill(url: &str, messages: usize, bytes: usize) -> Result<()> {
    let (template, batch) = (
        template(url)?,
        vec![Message::from_bytes(vec![1; bytes]); 1_000],
    );
    for _ in 0..messages / batch.len() {
        template.to("backlog").send_batch(&batch).await?;
    }
    Ok(())
}

async fn takeover(product: Product, directory: &Path) -> Result<Value> {
    let mut outages = Vec::new();
    for kill in 0..KILLS {
        let directory = directory.join(kill.to_string());
        std::fs::create_dir(&directory)?;
        outages.push(if product == Product::Corriere {
            let mut cluster = Cluster::start(&directory).await?;
            let leader = cluster.settle().await?;
            outage(&cluster.url(), || drop(cluster.members.remove(leader))).await?
        } else {
            // A quorum queue's first leader is the node on which the client declares it.
            let mut cluster = RabbitMq::start(MEMBERS, &directory, "");
            outage(
                &failover((0..MEMBERS).map(|node| cluster.url(node))),
                || cluster.kill(0),
            )
            .await?
        });
    }
    outages.sort();
    Ok(json!({ "takeover_ms": outages[KILLS / 2].as_secs_f64() * 1e3 }))
}

async fn outage(url: &str, kill_leader: impl FnOnce()) -> Result<Duration> {
    let (template, message) = (template(url)?, Message::from_bytes(vec![1; 1_024]));
    for _ in 0..100 {
        template.to("orders").send(&message).await?;
    }
    let killed_at = Instant::now();
    kill_leader();
    let sent = async {
        while template.to("orders").send(&message).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(SETTLE_TIMEOUT, Box::pin(sent))
        .await
        .context("no send succeeded after the kill")?;
    Ok(killed_at.elapsed())
}

async fn copy(mebibytes: usize, directory: &Path) -> Result<Value> {
    let mut cluster = Cluster::start(directory).await?;
    let url = cluster.url();
    fill(&url, mebibytes * 1_024, 1_024).await?;
    let rate = || {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "load",
            "--persistent",
            "--producers=64",
            "--seconds=3",
            "--url",
            &url,
        ]);
        run_for_json(command.arg("--directory").arg(directory))?["msgs_per_s"]
            .as_f64()
            .context("the load reported no rate")
    };
    let normal = rate()?;
    let follower = (cluster.settle().await? + 1) % MEMBERS;
    drop(cluster.members.remove(follower));
    std::fs::remove_dir_all(directory.join(follower.to_string()))?;
    cluster
        .members
        .insert(follower, cluster.start_member(follower)?);
    let during = rate()?;
    ensure!(
        cluster.leader()?.is_none(),
        "invalid result: the copy finished before the measurement"
    );
    cluster.settle().await?;
    Ok(json!({ "normal_per_s": normal, "msgs_per_s": during }))
}
