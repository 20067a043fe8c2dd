//! Runs the management endpoint as a part of the application.

use std::net::SocketAddr;

use async_trait::async_trait;
use corriere_config::{ConfigError, ConfigErrors, Setting};
use corriere_container::application::{Application, Error};
use corriere_container::extension::{Extension, Phase, Planned, RunningExtension, Startup};
use tokio::task::JoinSet;

use crate::endpoint;

/// Adds the management endpoint's address to [`Application`]. It is in the prelude.
pub trait ManagementAccess {
    /// Returns the URL of the management endpoint, or `None` if `management.listen` is not set. If port 0 was
    /// configured, the URL contains the port that the OS assigned.
    fn management_url(&self) -> Option<String>;
}

impl ManagementAccess for Application {
    fn management_url(&self) -> Option<String> {
        self.extension::<Endpoint>().map(|endpoint| format!("http://{}", endpoint.address))
    }
}

struct Management;

inventory::submit!(&Management as &dyn Extension);

#[async_trait]
impl Extension for Management {
    fn phase(&self) -> Phase {
        Phase::Management
    }

    fn check(&self, plan: &Planned<'_>, problems: &mut ConfigErrors) {
        if let Some(Err(error)) = plan.configuration.management.listen.as_ref().map(parse_address) {
            problems.push(error);
        }
    }

    async fn start(&self, startup: &Startup<'_>) -> Result<Option<Box<dyn RunningExtension>>, Error> {
        let Some(listen) = &startup.configuration.management.listen else { return Ok(None) };
        let (socket, address) = endpoint::bind(parse_address(listen)?)
            .map_err(|error| listen_error(listen, &format!("cannot bind the address: {error}")))?;
        let mut task = JoinSet::new();
        task.spawn(endpoint::serve(socket, startup.health.clone()));
        tracing::info!("management endpoint is listening on http://{address}");
        Ok(Some(Box::new(Endpoint { address, task })))
    }
}

#[derive(Debug)]
struct Endpoint {
    address: SocketAddr,
    task: JoinSet<()>,
}

#[async_trait]
impl RunningExtension for Endpoint {
    /// Waits until the port is free.
    async fn stop(mut self: Box<Self>) {
        self.task.shutdown().await;
    }
}

fn parse_address(listen: &Setting<String>) -> Result<SocketAddr, ConfigError> {
    listen
        .value
        .parse()
        .map_err(|_| listen_error(listen, "expected an IP address and a port, such as \"127.0.0.1:9464\""))
}

fn listen_error(listen: &Setting<String>, reason: &str) -> ConfigError {
    ConfigError::Invalid { location: listen.location.clone(), reason: reason.to_owned() }
}
