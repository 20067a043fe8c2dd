//! The `cluster` command, which inspects and changes a replicated cluster.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use corriere::config::Document;
use corriere_broker_host::config::EmbeddedBrokerConfig;
use corriere_broker_journal::JournalOptions;
use corriere_broker_replication::{ClusterClient, Condition, Member, MemberStatus};
use corriere_broker_store::fs::Disk;
use corriere_config::internal::DocumentInternals;
use serde_json::json;

use super::Incomplete;
use crate::member;
use crate::terminal::Terminal;

const HEADER: &[&str] = &["MEMBER", "ADDRESS", "ROLE", "STATE", "LAG"];

/// The error for a cluster that works, but cannot spare a member. The exit code is 3.
#[derive(Debug, thiserror::Error)]
#[error("{0}; stop no other member")]
pub(crate) struct Degraded(String);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    /// Replication address of any member; may be repeated.
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT",
        help_heading = "Cluster"
    )]
    address: Vec<String>,
    /// A member's configuration file, which supplies the addresses and certificates that are not
    /// given as options.
    #[arg(
        long,
        short,
        global = true,
        value_name = "FILE",
        env = "CORRIERE_CONFIG",
        help_heading = "Cluster"
    )]
    config: Option<PathBuf>,
    #[command(flatten)]
    certificates: Certificates,
}

/// The PEM files with which members and operators authenticate each other.
#[derive(Debug, Args)]
pub(crate) struct Certificates {
    /// PEM file with a certificate from the cluster's CA. Required unless all members use loopback
    /// addresses.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Cluster")]
    pub(crate) cluster_cert: Option<PathBuf>,
    /// PEM file with the private key. Default: the key in the --cluster-cert file.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Cluster")]
    pub(crate) cluster_key: Option<PathBuf>,
    /// PEM file with the cluster's CA.
    #[arg(long, global = true, value_name = "FILE", help_heading = "Cluster")]
    pub(crate) cluster_ca: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the members with their roles and lag. This is the default command.
    ///
    /// Exits with 0 if all members have caught up, so that one may be stopped. Exits with 1 if the
    /// member that was asked has no working leader or has not caught up, and with 3 if the cluster
    /// cannot spare a member.
    Status,
    /// Permit a new member to join. It becomes a voter when it has been started and has caught up.
    Add {
        /// The new member.
        #[arg(value_name = "NAME=HOST:PORT")]
        member: Member,
    },
    /// Remove a member that is not the leader.
    Remove {
        /// The member's name.
        name: String,
    },
    /// Make another member the leader. Clients reconnect to it.
    Transfer {
        /// The new leader. Default: the most up-to-date follower.
        name: Option<String>,
    },
    /// Make a stopped member a cluster of its own, after the majority has been lost for good.
    Promote {
        /// The member's store directory: <data directory>/<broker name>, by default data/local.
        dir: PathBuf,
    },
}

impl Options {
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn run(mut self, terminal: Terminal) -> Result<()> {
        match self.action.take().unwrap_or(Action::Status) {
            Action::Status => status(&self.client()?, terminal).await,
            Action::Add { member } => {
                let name = member.name.clone();
                self.client()?.add(member).await?;
                terminal.print(
                    &json!({ "added": name }),
                    format!("Added member {name}. Start it now."),
                )
            }
            Action::Remove { name } => {
                terminal.confirm(&format!("remove member {name}"))?;
                self.client()?.remove(&name).await?;
                terminal.print(
                    &json!({ "removed": name }),
                    format!("Removed member {name}. Stop it now."),
                )
            }
            Action::Transfer { name } => {
                self.client()?.transfer(name.as_deref()).await?;
                terminal.print(&json!({ "transferred": true }), "Transferred leadership.")
            }
            Action::Promote { dir } => {
                terminal.confirm(&format!(
                    "make {} a new cluster, and lose the messages that only other members have",
                    dir.display()
                ))?;
                let others =
                    corriere_broker_replication::promote(Arc::new(Disk), JournalOptions::new(dir))
                        .await?;
                let text = format!(
                    "Promoted the member. Start it now. The other former members join when their directories have \
                     been moved away: {}.",
                    others.join(", ")
                );
                terminal.print(&json!({ "former_members": others }), text)
            }
        }
    }

    fn client(self) -> Result<ClusterClient> {
        let (
            mut addresses,
            Certificates {
                mut cluster_cert,
                mut cluster_key,
                mut cluster_ca,
            },
        ) = (self.address, self.certificates);
        if let Some(path) = &self.config
            && let Some(settings) = EmbeddedBrokerConfig::of(&Document::from_file(path)?.read(&[])?)
                .and_then(|it| it.replication)
        {
            let settings = settings.value;
            if addresses.is_empty() {
                for member in &settings.members {
                    addresses.push(
                        member
                            .parse::<Member>()
                            .context("`broker.replication.members`")?
                            .address,
                    );
                }
            }
            if cluster_cert.is_none() {
                (cluster_cert, cluster_key) = (settings.certificate, settings.private_key);
            }
            cluster_ca = cluster_ca.or(settings.ca);
        }

        ensure!(
            !addresses.is_empty(),
            "pass --address, or --config with a file that has `[broker.replication]`"
        );
        Ok(ClusterClient::new(
            addresses,
            member::tls(cluster_cert, cluster_key, cluster_ca)?,
        ))
    }
}

async fn status(client: &ClusterClient, terminal: Terminal) -> Result<()> {
    let status = client.status().await?;
    let row = |it: &MemberStatus| {
        let state = match (it.is_up, status.is_leader) {
            (true, _) if it.is_damaged => "damaged",
            (true, true) if !it.is_caught_up => "behind",
            (true, _) => "up",
            (false, true) => "down",
            (false, false) => "unknown",
        };
        let lag = it.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        vec![
            it.name.clone(),
            it.address.clone(),
            it.role.to_string(),
            state.to_owned(),
            lag,
        ]
    };
    if terminal.json {
        terminal.print(&status, "")?;
    } else {
        terminal.table(&status.members, HEADER, row)?;
    }

    let problem = match status.condition {
        _ if !status.is_leader => {
            format!(
                "no working leader answers; member `{}` has applied {} entries",
                status.node, status.applied
            )
        }
        Condition::NoLeader => {
            "the member that was asked has no contact with the leader".to_owned()
        }
        Condition::CatchingUp => {
            "the member that was asked has not caught up; stop no other member".to_owned()
        }
        Condition::Degraded => {
            let behind = status
                .members
                .iter()
                .filter(|it| !it.is_caught_up || it.is_damaged);
            let names: Vec<_> = behind.map(|it| format!("member `{}`", it.name)).collect();
            return Err(Degraded(format!("behind or damaged: {}", names.join(", "))).into());
        }
        Condition::TooSmall => {
            return Err(Degraded("the cluster has fewer than three members".to_owned()).into());
        }
        Condition::Complete => return Ok(()),
    };
    Err(Incomplete(problem).into())
}
