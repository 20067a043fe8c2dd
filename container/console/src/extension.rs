//! Registers the console as an extension of the application.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_trait::async_trait;
use corriere_config::ConfigErrors;
use corriere_container::application::{Application, Error};
use corriere_container::extension::{Extension, Planned, RunningExtension, Startup, StartupPhase};
use corriere_container::internal::ApplicationInternals;
use corriere_core::Clock;
use tokio::runtime::Handle;

use crate::access::Policy;
use crate::service::Service;

struct Console;

inventory::submit!(&Console as &dyn Extension);

#[async_trait]
impl Extension for Console {
    fn phase(&self) -> StartupPhase {
        StartupPhase::Application
    }

    fn is_console(&self) -> bool {
        true
    }

    fn check(&self, plan: &Planned<'_>, problems: &mut ConfigErrors) {
        Policy::check(&plan.configuration.management, problems);
    }

    /// Starts the extension even if no console is configured, because the application may mount one
    /// later.
    async fn start(
        &self,
        startup: &Startup<'_>,
    ) -> Result<Option<Box<dyn RunningExtension>>, Error> {
        Ok(Some(Box::new(Installed {
            mounted_policy: Policy::new(&startup.configuration.management),
            clock: startup.clock.clone(),
            started_at: Instant::now(),
            runtime: Handle::current(),
            service: OnceLock::new(),
        })))
    }
}

/// The console's part of a running application. Dropping it ends the console's background work.
#[derive(Debug)]
pub(crate) struct Installed {
    pub(crate) mounted_policy: Policy,
    clock: Clock,
    started_at: Instant,
    runtime: Handle,
    service: OnceLock<Arc<Service>>,
}

impl Installed {
    pub(crate) fn of(application: &Application) -> &Self {
        application
            .extension()
            .expect("every application starts the extensions that are linked")
    }

    /// Returns the state of the consoles. The first call starts the measuring.
    pub(crate) fn service(&self, application: &Application) -> Arc<Service> {
        let start = || {
            Service::start(
                application,
                self.clock.clone(),
                self.started_at,
                self.runtime.clone(),
            )
        };
        Arc::clone(self.service.get_or_init(start))
    }
}

#[async_trait]
impl RunningExtension for Installed {
    fn application_stopping(&self) {
        if let Some(service) = self.service.get() {
            service.stop();
        }
    }

    async fn stop(self: Box<Self>) {}
}

impl Drop for Installed {
    fn drop(&mut self) {
        self.application_stopping();
    }
}
