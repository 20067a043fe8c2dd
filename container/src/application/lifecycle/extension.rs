//! The interface through which other crates take part in an application's lifecycle.
//!
//! The embedded broker, the management endpoint and the SQL features are extensions. An
//! [`Extension`] registers itself with `inventory`, so linking its crate is enough. It declares its
//! own configuration table with [`corriere_config::ExternalTable`].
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
pub use crate::application::plan::planning::{
    Arguments, DataSourcePlan, Draft, ListenerPlans, Planning,
};
use crate::config::{ConfigError, ConfigErrors, Configuration, Document, Location};
use crate::observability::Health;

/// A part of an application that another crate supplies. Register it with
/// `inventory::submit!(&X as &dyn Extension)`.
#[async_trait]
pub trait Extension: Sync {
    /// Returns the extension's place in the order of startup.
    fn phase(&self) -> StartupPhase;

    /// Returns what the extension adds to the plan, if anything.
    fn planning(&self) -> Option<&dyn Planning> {
        None
    }

    /// Returns whether this extension is the console. Enabling `management.console` is an error
    /// unless the console is linked into the program.
    fn is_console(&self) -> bool {
        false
    }

    /// Lets the extension configure a provider for an application that has no connection factory.
    fn add_default_provider(&self, _configuration: &mut Configuration) {}

    /// Reports the errors that can be found without starting anything.
    fn check(&self, _plan: &Planned<'_>, _problems: &mut ConfigErrors) {}

    /// Starts the extension, or returns `None` if the configuration does not ask for it. The future
    /// may be cancelled.
    async fn start(
        &self,
        startup: &Startup<'_>,
    ) -> Result<Option<Box<dyn RunningExtension>>, Error>;
}

inventory::collect!(&'static dyn Extension);

/// The order in which extensions start.
///
/// All extensions start before the beans are created. They stop after the beans, in reverse order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartupPhase {
    /// Health checks and metrics, which must answer while a provider recovers its messages.
    Management,
    /// A provider that runs inside the application.
    Provider,
    /// Work that belongs to the application itself, such as an outbox. This is the only phase that
    /// the test kit starts.
    Application,
}

/// An extension that has started. Dropping it stops it abruptly.
#[async_trait]
pub trait RunningExtension: Any + Debug + Send + Sync {
    /// Called once, when the beans exist and the listeners have started.
    fn application_started(&self, _application: &Application) {}

    /// Called once, when a graceful shutdown begins and before the listeners stop. Release the
    /// beans here.
    fn application_stopping(&self) {}

    /// Returns a future that completes if the extension fails permanently. This includes a failure
    /// while the extension is stopping.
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
    /// The factories that the application will connect with. Empty under the test kit, which
    /// replaces their URLs.
    pub factories: &'a [NamedFactory],
    /// Whether a connection factory connects to the provider that runs inside the application. The
    /// test kit does not affect this value.
    pub uses_local_provider: bool,
    /// Whether that provider may create a store that the configuration does not name. This is
    /// `false` in tests, which must not share a directory or leave one behind.
    pub allows_default_store: bool,
    /// The values that were passed to the application's builder for use by extensions.
    pub arguments: &'a Arguments,
}

/// The settings and handles that an extension receives when it starts.
#[derive(Debug)]
pub struct Startup<'a> {
    /// The application's configuration.
    pub configuration: &'a Configuration,
    /// The source of `configuration`, for an extension that reloads its settings.
    pub document: &'a Document,
    /// The listener ids to pass when reading `document`.
    pub listener_ids: &'a [&'static str],
    /// See [`Planned::uses_local_provider`].
    pub uses_local_provider: bool,
    /// See [`Planned::allows_default_store`].
    pub allows_default_store: bool,
    /// The values that were passed to the application's builder for use by extensions.
    pub arguments: &'a Arguments,
    /// The application's clock.
    pub clock: &'a Clock,
    /// Accepts the extension's [`HealthIndicator`](crate::observability::HealthIndicator)s.
    pub health: &'a Health,
    /// A token that the extension cancels when it begins to wait for another process, as a standby
    /// broker does. Once the token is cancelled, a shutdown signal may abort the startup.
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
    linked()
        .into_iter()
        .filter_map(Extension::planning)
        .collect()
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
            format!(
                "keeping the queues at `DATABASE_URL` {}",
                cargo_feature::required("postgres")
            )
        } else {
            format!("the embedded one {}", cargo_feature::required("embedded"))
        };
        let location = Location::in_code("connection_factories.default.url");
        problems.push(ConfigError::missing(
            location,
            format!("the URL of a broker, because {reason}"),
        ));
    }
}

/// Runs each extension's checks, and rejects any `[management]` key that needs an extension that is
/// not linked.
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

    let is_served = extensions
        .iter()
        .any(|extension| extension.phase() == StartupPhase::Management);
    if !is_served && let Some(listen) = &plan.configuration.management.listen {
        let reason = format!("this key {}", cargo_feature::required("prometheus"));
        problems.push(ConfigError::invalid(listen.location.clone(), reason));
    }
}

/// An application's running extensions, in the order in which they stop or are dropped.
#[derive(Debug, Default)]
pub(crate) struct Extensions(pub(crate) Vec<Box<dyn RunningExtension>>);

impl Extensions {
    /// Starts the extensions whose phase is `first` or later.
    pub(crate) async fn start(startup: &Startup<'_>, first: StartupPhase) -> Result<Self, Error> {
        let mut started = Self::default();
        for extension in linked()
            .into_iter()
            .filter(|extension| extension.phase() >= first)
        {
            if let Some(running) = extension.start(startup).await? {
                started.0.insert(0, running);
            }
        }
        Ok(started)
    }

    pub(crate) fn get<T: RunningExtension>(&self) -> Option<&T> {
        self.0
            .iter()
            .find_map(|extension| (&**extension as &dyn Any).downcast_ref())
    }

    /// Returns a future that completes with the error of the first extension that fails.
    pub(crate) fn failure(&self) -> BoxFuture<'static, Error> {
        if self.0.is_empty() {
            return Box::pin(pending());
        }
        Box::pin(
            select_all(self.0.iter().map(|extension| extension.failure())).map(|(error, ..)| error),
        )
    }

    pub(crate) async fn stop(self) {
        for extension in self.0 {
            extension.stop().await;
        }
    }
}
