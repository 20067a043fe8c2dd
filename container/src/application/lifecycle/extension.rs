//! The interface through which a crate above this one takes part in an application's life.
//!
//! The embedded broker, the management endpoint and the SQL features are extensions. An [`Extension`] registers itself with `inventory`, so
//! linking its crate is enough. It declares its own configuration table with [`corriere_config::ExternalTable`].
//!
//! ```text
//! planning → check → start → (beans, listeners) → application_started
//!                                              → application_stopping → (listeners, beans) → stop
//! ```

use std::any::Any;
use std::fmt::Debug;
use std::future::pending;

use async_trait::async_trait;
use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_core::{Clock, cargo_feature};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::select_all;
use tokio_util::sync::CancellationToken;

use super::Application;
pub use super::signals::Signals;
use crate::application::Error;
pub use crate::application::plan::converters::ExternalConverter;
pub use crate::application::plan::data_source::DataSourceBean;
use crate::application::plan::defaults::has_postgres_variable;
pub use crate::application::plan::factories::{NamedFactory, check_address, vm_name};
pub use crate::application::plan::in_definition;
pub use crate::application::plan::planning::{Arguments, DataSourcePlan, Draft, ListenerPlans, Planning};
use crate::config::{ConfigError, ConfigErrors, Configuration, Document, Location};
use crate::observability::Health;

/// A part of an application that another crate supplies. Register it with `inventory::submit!(&X as &dyn Extension)`.
#[async_trait]
pub trait Extension: Sync {
    /// Returns the extension's place in the order of startup.
    fn phase(&self) -> StartupPhase;

    /// Returns what the extension adds to the plan, if anything.
    fn planning(&self) -> Option<&dyn Planning> {
        None
    }

    /// Returns whether this is the console, without which `management.console` is an error.
    fn is_console(&self) -> bool {
        false
    }

    /// Lets the extension configure a provider for an application that has no connection factory.
    fn add_default_provider(&self, _configuration: &mut Configuration) {}

    /// Reports the errors that can be found without starting anything.
    fn check(&self, _plan: &Planned<'_>, _problems: &mut ConfigErrors) {}

    /// Starts the extension, or returns `None` if the configuration does not ask for it. The future may be cancelled.
    async fn start(&self, startup: &Startup<'_>) -> Result<Option<Box<dyn RunningExtension>>, Error>;
}

inventory::collect!(&'static dyn Extension);

/// The order in which extensions start. All start before the beans, and stop after them in reverse order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartupPhase {
    /// Health checks and metrics, which must answer while a provider recovers its messages.
    Management,
    /// A provider that runs inside the application.
    Provider,
    /// Work that belongs to the application itself, such as an outbox. Only this phase also starts under the test kit.
    Application,
}

/// An extension that has started. Dropping it stops it abruptly.
#[async_trait]
pub trait RunningExtension: Any + Debug + Send + Sync {
    /// Called once, when the beans exist and the listeners have started.
    fn application_started(&self, _application: &Application) {}

    /// Called once, when a graceful shutdown begins and before the listeners stop. Release the beans here.
    fn application_stopping(&self) {}

    /// Returns a future that completes if the extension fails for good, also if that happens while it stops.
    fn failure(&self) -> BoxFuture<'static, Error> {
        Box::pin(pending())
    }

    /// Stops the extension gracefully.
    async fn stop(self: Box<Self>);
}

/// The validated settings of an application that has not started.
#[derive(Debug)]
pub struct Planned<'a> {
    /// The application's configuration.
    pub configuration: &'a Configuration,
    /// The factories that the application will connect with. Empty under the test kit, which replaces their URLs.
    pub factories: &'a [NamedFactory],
    /// Whether a connection factory leads to the provider that runs inside the application. The test kit does not
    /// change this.
    pub uses_local_provider: bool,
    /// What the application has passed to its builder for the extensions.
    pub arguments: &'a Arguments,
}

/// What an extension gets to start with.
#[derive(Debug)]
pub struct Startup<'a> {
    /// The application's configuration.
    pub configuration: &'a Configuration,
    /// The source of `configuration`, for an extension that reloads its settings.
    pub document: &'a Document,
    /// The ids with which to read `document`.
    pub listener_ids: &'a [&'static str],
    /// See [`Planned::uses_local_provider`].
    pub uses_local_provider: bool,
    /// What the application has passed to its builder for the extensions.
    pub arguments: &'a Arguments,
    /// The application's clock.
    pub clock: &'a Clock,
    /// Accepts the extension's [`HealthIndicator`](crate::observability::HealthIndicator)s.
    pub health: &'a Health,
    /// The extension cancels this token when it begins to wait for another process, as a standby does. A shutdown signal
    /// may then end the startup.
    pub standby: &'a CancellationToken,
}

/// Returns the extensions that are linked into the program, in the order in which they start.
fn linked() -> Vec<&'static dyn Extension> {
    let mut extensions: Vec<_> = inventory::iter::<&dyn Extension>().copied().collect();
    extensions.sort_by_key(|extension| extension.phase());
    extensions
}

/// Returns the extensions that add to the plan.
pub(crate) fn plannings() -> Vec<&'static dyn Planning> {
    linked().into_iter().filter_map(Extension::planning).collect()
}

/// Lets the extensions configure a provider.
pub(crate) fn add_default_provider(
    configuration: &mut Configuration,
    document: &Document,
    problems: &mut ConfigErrors,
) {
    for extension in linked() {
        extension.add_default_provider(configuration);
    }
    // An earlier error may be the reason why no connection factory was read.
    if configuration.local_provider.is_none() && problems.is_empty() {
        let reason = if has_postgres_variable(document) {
            format!("keeping the queues at `DATABASE_URL` {}", cargo_feature::required("postgres"))
        } else {
            format!("the embedded one {}", cargo_feature::required("embedded"))
        };
        let location = Location::in_code("connection_factories.default.url");
        problems.push(ConfigError::missing(location, format!("the URL of a broker, because {reason}")));
    }
}

/// Runs the checks of the extensions, and rejects the keys of `[management]` that none would serve.
pub(crate) fn check(plan: &Planned<'_>, problems: &mut ConfigErrors) {
    let extensions = linked();
    for extension in &extensions {
        extension.check(plan, problems);
    }
    let console = &plan.configuration.management.console;
    if console.value && !extensions.iter().any(|extension| extension.is_console()) {
        let reason = format!("this key {}", cargo_feature::required("console"));
        problems.push(ConfigError::invalid(console.location.clone(), reason));
    }
    let is_served = extensions.iter().any(|extension| extension.phase() == StartupPhase::Management);
    if !is_served && let Some(listen) = &plan.configuration.management.listen {
        let reason = format!("this key {}", cargo_feature::required("prometheus"));
        problems.push(ConfigError::invalid(listen.location.clone(), reason));
    }
}

/// An application's running extensions, in the order in which they stop or are dropped.
#[derive(Debug, Default)]
pub(crate) struct Extensions(pub(crate) Vec<Box<dyn RunningExtension>>);

impl Extensions {
    /// Starts the extensions of the phase `first` and of the later ones.
    pub(crate) async fn start(startup: &Startup<'_>, first: StartupPhase) -> Result<Self, Error> {
        let mut started = Self::default();
        for extension in linked().into_iter().filter(|extension| extension.phase() >= first) {
            if let Some(running) = extension.start(startup).await? {
                started.0.insert(0, running);
            }
        }
        Ok(started)
    }

    pub(crate) fn get<T: RunningExtension>(&self) -> Option<&T> {
        self.0.iter().find_map(|extension| (&**extension as &dyn Any).downcast_ref())
    }

    /// Returns a future of the first failure of any extension.
    pub(crate) fn failure(&self) -> BoxFuture<'static, Error> {
        if self.0.is_empty() {
            return Box::pin(pending());
        }
        Box::pin(select_all(self.0.iter().map(|extension| extension.failure())).map(|(error, ..)| error))
    }

    pub(crate) async fn stop(self) {
        for extension in self.0 {
            extension.stop().await;
        }
    }
}
