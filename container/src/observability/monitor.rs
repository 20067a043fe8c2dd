//! Ties the health state, the metrics sampler and the management endpoint to the application's lifecycle.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::JoinSet;

use super::health::{Components, Health, Phase};
use crate::config::{ConfigError, ConfigErrors, ManagementConfig, Setting};

/// The monitoring services of one application. Dropping the monitor stops them.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    health: Health,
    /// The address that the management endpoint is bound to.
    address: Option<SocketAddr>,
    tasks: JoinSet<()>,
}

impl Monitor {
    /// Reports the configuration errors that can be detected before startup.
    pub(crate) fn check(config: &ManagementConfig, problems: &mut ConfigErrors) {
        if let Some(Err(error)) = config.listen.as_ref().map(parse_address) {
            problems.push(error);
        }
    }

    /// Starts the monitor.
    ///
    /// The monitor must start before the broker for two reasons. Liveness probes must succeed while the
    /// broker recovers its store, and the metrics recorder must exist before the first message is sent.
    pub(crate) fn start(config: &ManagementConfig) -> Result<Self, ConfigError> {
        #[cfg_attr(not(feature = "metrics"), expect(unused_mut, reason = "this build starts no tasks"))]
        let mut monitor =
            Self { health: Health::new(config.health_timeout), address: None, tasks: JoinSet::new() };
        #[cfg(feature = "metrics")]
        {
            let sampler = Arc::new(super::sampler::Sampler::new(monitor.health()));
            #[cfg(feature = "prometheus")]
            if let Some(listen) = &config.listen {
                let (socket, address) = super::endpoint::bind(parse_address(listen)?)
                    .map_err(|error| listen_error(listen, &format!("cannot bind the address: {error}")))?;
                monitor.tasks.spawn(super::endpoint::serve(socket, monitor.health(), Arc::clone(&sampler)));
                monitor.address = Some(address);
                tracing::info!("management endpoint is listening on http://{address}");
            }
            monitor.tasks.spawn(sampler.run());
        }
        Ok(monitor)
    }

    pub(crate) fn set_running(&self, components: Components) {
        self.health.set_phase(Phase::Running(Arc::new(components)));
    }

    pub(crate) fn set_stopping(&self) {
        self.health.set_phase(Phase::Stopping);
    }

    /// Stops the monitor and waits until the port of the management endpoint is free.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }

    pub(crate) fn health(&self) -> Health {
        self.health.clone()
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.health.set_phase(Phase::Stopped);
    }
}

fn parse_address(listen: &Setting<String>) -> Result<SocketAddr, ConfigError> {
    if !cfg!(feature = "prometheus") {
        return Err(listen_error(
            listen,
            "this key requires the Cargo feature `prometheus`, which is not enabled",
        ));
    }
    listen
        .value
        .parse()
        .map_err(|_| listen_error(listen, "expected an IP address and a port, such as \"127.0.0.1:9464\""))
}

fn listen_error(listen: &Setting<String>, reason: &str) -> ConfigError {
    ConfigError::Invalid { location: listen.location.clone(), reason: reason.to_owned() }
}
