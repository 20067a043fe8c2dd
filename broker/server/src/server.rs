//! Runs the standalone broker until a signal stops it.
//!
//! The broker is the only part of an [`Application`] that has no listeners, which gives it the same
//! configuration, health checks and metrics as an embedded one.

use anyhow::{Result, bail};
use corriere::broker::BrokerAccess;
use corriere::core::ProviderError;
use corriere::{Application, ApplicationBuilder, Error};
use corriere_broker_host::BrokerError;
use corriere_container::extension::Signals;
use futures_util::FutureExt;
use serde_json::json;

use crate::terminal::Terminal;

#[derive(Debug)]
pub(crate) struct Server {
    terminal: Terminal,
    /// The handlers outlive each broker, so that no signal is lost while a standby or a member
    /// takes over.
    signals: Signals,
}

impl Server {
    pub(crate) fn new(terminal: Terminal) -> Result<Self> {
        Ok(Self {
            terminal,
            signals: Signals::listen()?,
        })
    }

    /// Runs one broker until Ctrl-C or SIGTERM, or until it fails.
    pub(crate) async fn run(&mut self, builder: ApplicationBuilder) -> Result<()> {
        let Some(app) = self.start(builder).await? else {
            return Ok(());
        };
        let broker = app.broker()?.clone();
        if self.serve(&app).await?.is_some() {
            tracing::error!("the broker failed; shutting down");
        }
        tokio::select! {
            _ = app.stop() => {}
            _ = self.signals.next() => bail!(Error::Interrupted),
        }
        // The last write can also fail while the broker stops.
        match broker.failed().now_or_never() {
            Some(error) => Err(Error::from(BrokerError::Failed(error)).into()),
            None => Ok(()),
        }
    }

    /// Starts a broker. Returns `None` if a signal arrives first.
    pub(crate) async fn start(
        &mut self,
        builder: ApplicationBuilder,
    ) -> Result<Option<Application>> {
        tokio::select! {
            biased;
            signal = self.signals.next() => {
                tracing::info!("received {signal}; stopping before the broker has started");
                Ok(None)
            }
            started = builder.start() => Ok(Some(started?)),
        }
    }

    /// Prints the broker's URLs, and waits for a signal or for the broker's failure, which it
    /// returns.
    pub(crate) async fn serve(&mut self, app: &Application) -> Result<Option<ProviderError>> {
        let broker = app.broker()?;
        tracing::info!("broker is running until it receives Ctrl-C or SIGTERM");
        announce(app, self.terminal);
        tokio::select! {
            biased;
            signal = self.signals.next() => {
                tracing::info!("received {signal}; stopping the broker");
                Ok(None)
            }
            error = broker.failed() => Ok(Some(error)),
        }
    }
}

/// Prints the URLs of `app`. A closed or blocked standard output does not stop the broker.
fn announce(app: &Application, terminal: Terminal) {
    let (listen, admin) = (app.listen_urls(), app.admin_url());
    let lines: Vec<_> = (listen
        .iter()
        .map(|url| format!("Accepting clients on {url}")))
    .chain(
        admin
            .iter()
            .map(|url| format!("Web console and admin API on {url}")),
    )
    .collect();
    let print = move || {
        drop(terminal.print(
            &json!({ "listen": listen, "admin": admin }),
            lines.join("\n"),
        ));
    };
    drop(std::thread::Builder::new().spawn(print));
}
