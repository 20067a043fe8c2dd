//! Ties the health state and the sampling of metrics to the application's lifecycle.

use std::sync::Arc;

use super::health::{ApplicationPhase, Components, Health};
use crate::config::ManagementConfig;
#[cfg(feature = "metrics")]
use crate::internal::HealthInternals;

/// The monitoring of one application. Dropping the monitor stops it.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    health: Health,
    #[cfg(feature = "metrics")]
    _sampling: Option<tokio_util::task::AbortOnDropHandle<()>>,
}

impl Monitor {
    pub(crate) fn start(config: &ManagementConfig) -> Self {
        let health = Health::new(config.health_timeout);
        Self {
            #[cfg(feature = "metrics")]
            _sampling: Some(tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
                sample(health.clone()),
            ))),
            health,
        }
    }

    pub(crate) fn set_running(&self, components: Components) {
        self.health
            .set_phase(ApplicationPhase::Running(Arc::new(components)));
    }

    pub(crate) fn set_stopping(&self) {
        self.health.set_phase(ApplicationPhase::Stopping);
    }

    pub(crate) fn health(&self) -> Health {
        self.health.clone()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.health.set_stopped();
    }
}

/// Updates the sampled metrics periodically until the future is dropped.
#[cfg(feature = "metrics")]
async fn sample(health: Health) {
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
    loop {
        tokio::time::sleep(INTERVAL).await;
        health.sample_metrics();
    }
}
