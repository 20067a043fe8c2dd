//! The `corriere broker` and `corriere check` commands.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
#[cfg(feature = "replication")]
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use corriere::Application;
use corriere::config::Document;
use corriere::observability::LogWriter;
use corriere_container::internal::LogWriterInternals;
use serde_json::json;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

#[cfg(feature = "replication")]
use super::cluster::Certificates;
#[cfg(feature = "replication")]
use crate::member::Member;
use crate::memory;
use crate::server::Server;
use crate::terminal::Terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Configuration file. `CORRIERE__*` environment variables override the file. Command-line
    /// options take precedence over both.
    #[arg(long, short, value_name = "FILE", env = "CORRIERE_CONFIG")]
    config: Option<PathBuf>,
    /// URL on which to accept clients; may be repeated. The scheme selects the protocol: `tcp`
    /// (OpenWire), `stomp`, `ws`, `amqp`, `mqtt`, `http`, `xmpp`, or `auto` for all but XMPP.
    /// Default: `tcp://127.0.0.1:61616`.
    #[arg(long, value_name = "URL")]
    listen: Vec<String>,
    /// Directory for persistent messages. Default: `data` in the current directory.
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Keep all messages in memory. The messages are lost when the broker stops.
    #[arg(long, conflicts_with = "data")]
    in_memory: bool,
    /// Wait as a standby if another broker uses the data directory or database, and take over when
    /// that broker stops.
    #[arg(long, conflicts_with = "in_memory")]
    standby: bool,
    /// Address of the admin API and web console. Default: `127.0.0.1:8161`.
    #[arg(long, value_name = "ADDR|off")]
    admin: Option<String>,
    /// Run as the member with this name in a replicated cluster.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["in_memory", "standby"], help_heading = "Cluster")]
    node: Option<String>,
    /// Name and replication address of a member. Repeat the option for every member, including this
    /// one.
    #[arg(long, value_name = "NAME=HOST:PORT", help_heading = "Cluster")]
    member: Vec<String>,
    #[cfg(feature = "replication")]
    #[command(flatten)]
    certificates: Certificates,
}

impl Options {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let runtime = tokio::runtime::Runtime::new()?;
        let result = runtime.block_on(self.serve(terminal));
        // A signal during startup must not wait for the store's recovery, which can resume after an
        // exit at any point.
        runtime.shutdown_timeout(Duration::from_secs(1));
        result
    }

    async fn serve(self, terminal: Terminal) -> Result<()> {
        // `systemctl reload` sends SIGHUP, which terminates a process that has no handler. The
        // application installs its own handler only after recovery, and only if it has files to
        // reload.
        #[cfg(unix)]
        let _hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup())?;
        LogWriter::capture_panics();
        let log = tracing_subscriber::fmt::layer()
            .with_writer(|| LogWriter)
            .log_internal_errors(false);
        let log = if terminal.json {
            log.json().flatten_event(true).boxed()
        } else {
            log.with_ansi(io::stderr().is_terminal())
                .fmt_fields(corriere::observability::EscapedFields)
                .boxed()
        };
        let mut filter = corriere_container::observability::log_filter();
        let warns = filter.would_enable("corriere_container", &tracing::Level::WARN);
        for (quiet, level) in [
            // Raft logs every retry. The replication crate reports the same problems at a limited
            // rate.
            ("openraft", LevelFilter::OFF),
            // The server reports its own start and stop. Operators do not know that it is an
            // application inside.
            (
                "corriere_container",
                if warns {
                    LevelFilter::WARN
                } else {
                    LevelFilter::OFF
                },
            ),
        ] {
            if !filter.iter().any(|(target, _)| target.starts_with(quiet)) {
                filter = filter.with_target(quiet, level);
            }
        }

        tracing_subscriber::registry().with(log).with(filter).init();
        let document = self.document()?;
        let mut server = Server::new(terminal)?;
        tokio::spawn(memory::release_periodically());
        #[cfg(feature = "replication")]
        if document.contains(&["broker", "replication"]) {
            return Member::run(&mut server, &document).await;
        }
        server.run(Application::from_document(document)).await
    }

    pub(crate) fn check(self, terminal: Terminal) -> Result<()> {
        let builder = cfg_select! {
            feature = "replication" => Arc::new(Member::default()).builder(self.document()?),
            _ => Application::from_document(self.document()?),
        };
        let report = builder.check()?;
        let notices: Vec<_> = report.notices.iter().map(ToString::to_string).collect();
        let settings = report.configuration.to_string();
        let comments = notices
            .iter()
            .fold(String::new(), |text, notice| text + "# " + notice + "\n");
        terminal.print(
            &json!({ "valid": true, "configuration": settings, "notices": notices }),
            format!("{settings}\n{comments}# The configuration is valid."),
        )
    }

    fn document(self) -> Result<Document> {
        let mut document = load_configuration(self.config.as_deref())?;
        if !self.listen.is_empty() {
            document.set("broker.listen", self.listen);
        } else if !document.contains(&["broker", "listen"]) {
            document.set("broker.listen", vec!["tcp://127.0.0.1:61616"]);
        }

        if self.admin.is_some() || !document.contains(&["broker", "admin"]) {
            document.set(
                "broker.admin",
                self.admin.as_deref().unwrap_or("127.0.0.1:8161"),
            );
        }

        if self.standby {
            document.set("broker.standby", true);
        }
        if let Some(node) = self.node {
            document.set("broker.replication.node", node);
        }

        if !self.member.is_empty() {
            document.set("broker.replication.members", self.member);
        }
        #[cfg(feature = "replication")]
        {
            let Certificates {
                cluster_cert,
                cluster_key,
                cluster_ca,
            } = self.certificates;
            for (key, path) in [
                ("certificate", cluster_cert),
                ("private_key", cluster_key),
                ("ca", cluster_ca),
            ] {
                if let Some(path) = path {
                    document.set(format!("broker.replication.{key}"), path.as_path());
                }
            }
        }
        #[cfg(not(feature = "replication"))]
        ensure!(
            !document.contains(&["broker", "replication"]),
            "`broker.replication` requires the Cargo feature `replication` of `corriere-server`"
        );
        let has_directory = document.contains(&["broker", "data_directory"]);
        if self.in_memory {
            ensure!(
                !has_directory,
                "--in-memory conflicts with the configured `broker.data_directory`"
            );
            let has_database = document.contains(&["broker", "store", "url"]);
            ensure!(
                !has_database,
                "--in-memory conflicts with the configured `broker.store.url`"
            );
            document.set("broker.persistent", false);
        } else {
            set_data_directory(&mut document, self.data.as_deref())?;
        }
        Ok(document)
    }
}

/// Reads the file of `--config` and the environment.
pub(super) fn load_configuration(file: Option<&Path>) -> Result<Document> {
    // Unlike an application, the server ignores `./config.toml`, which usually belongs to one of
    // its clients.
    Ok(match file {
        Some(path) => Document::from_file(path)?,
        None => {
            Document::new().with_environment(std::env::vars_os().filter_map(|(name, value)| {
                Some((
                    name.into_string().ok()?,
                    value.to_string_lossy().into_owned(),
                ))
            }))
        }
    })
}

/// Applies `--data`, or its default if no directory is configured.
pub(super) fn set_data_directory(document: &mut Document, data: Option<&str>) -> Result<()> {
    if data.is_some() || !document.contains(&["broker", "data_directory"]) {
        document.set(
            "broker.data_directory",
            std::path::absolute(data.unwrap_or("data"))?.as_path(),
        );
    }
    Ok(())
}
