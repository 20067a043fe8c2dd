//! Starts, runs and stops an application.

pub(crate) mod builder;
mod control_keys;
mod deadline;
pub mod extension;
mod jobs;
mod registrar;
mod run;
pub(crate) mod runtime;
mod signals;

use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use builder::{ApplicationBuilder, Harness};
use corriere_templates::JmsTemplate;
use futures_core::future::BoxFuture;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use corriere_config::internal::DocumentInternals;
use deadline::Deadline;
use easy_ext::ext;
use extension::{Extensions, RunningExtension};
use registrar::Launcher;
pub use registrar::ListenerRegistry;
pub use run::{ShutdownSignal, termination_signal};
use signals::Signals;

use super::plan::worker_beans::ConfiguredBean;
use super::{Error, PlannedListener, ValidationReport};
use crate::beans::{BeanError, Beans};
use crate::config::{DEFAULT_TEMPLATE, Destinations, Document, ListenerContainerConfig};
use crate::internal::{ApplicationBuilderInternals, BeansInternals, ListenerContainerInternals};
use crate::listener_container::{ContainerSet, ListenerContainer, StopReport, WeakContainerSet};
use crate::observability::{Health, Monitor};
use crate::sends::SendTable;
use crate::sends::unreceived::ReceiverCheck;
use crate::service::{RunningService, Service};

/// The shutdown phase of the service, such as an HTTP server, that is passed to
/// [`Application::run_with`]. Listeners with a lower phase keep running until the service has
/// ended.
const SERVICE_PHASE: i32 = 0;

/// A running application: its listeners, its beans and an optional embedded broker.
///
/// Dropping the application stops it without waiting for running handlers, and unacknowledged
/// messages are redelivered. Use [`Application::run_until_shutdown`] or [`Application::stop`] for a
/// graceful shutdown.
///
/// ```
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let double =
///         ListenerDef::new("double", async |number: u64| number * 2).queue("numbers");
///     let app = Application::without_config()
///         .add_listener(double)
///         .start()
///         .await?;
///
///     let answer: u64 = app
///         .template()?
///         .to("numbers")
///         .convert_send_and_receive(&21)
///         .await?;
///     assert_eq!(answer, 42);
///
///     app.stop().await;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Application {
    // Field order is drop order: listeners, then the beans they use, then the extensions.
    drop_warning: DropWarning,
    containers: ContainerSet,
    service: RunningService,
    receiver_check: Option<ReceiverCheck>,
    launcher: Arc<Launcher>,
    listeners: Vec<PlannedListener>,
    beans: Arc<Beans>,
    omitted_beans: Vec<ConfiguredBean>,
    destinations: Destinations,
    extensions: Extensions,
    monitor: Monitor,
    /// The signal handlers that were installed while the broker was a standby, if any. They are
    /// kept so that a signal is not lost if it arrives while the broker is becoming the master.
    signals: Option<Signals>,
}

/// A guard that logs a warning if an application is dropped while its listeners are running.
///
/// The listeners then stop, but the application's templates may keep sending. Without the warning,
/// nothing would reveal the mistake.
#[derive(Debug)]
struct DropWarning {
    is_due: bool,
}

impl Drop for DropWarning {
    fn drop(&mut self) {
        if self.is_due && !std::thread::panicking() {
            tracing::warn!(
                "the listeners have stopped, because the `Application` was dropped without `stop`; \
                 this is expected if the program is exiting with an error"
            );
        }
    }
}

impl Application {
    /// Starts an application with all of the program's listeners. This method is short for
    /// `Application::builder().start()`.
    ///
    /// Without any configuration, the application gets a JSON [template](Self::template) and an
    /// embedded broker. The broker stores its messages in `data/local`, below the current
    /// directory.
    ///
    /// ```no_run
    /// use corriere::{Application, Error};
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::start().await?;
    ///     app.template()?
    ///         .convert_and_send_to("greetings", "world")
    ///         .await?;
    ///     app.run_until_shutdown().await
    /// }
    /// ```
    ///
    /// # Errors
    /// See [`Application::builder`] and [`ApplicationBuilder::start`], which also describes
    /// cancellation.
    pub async fn start() -> Result<Self, Error> {
        Self::builder().start().await
    }

    /// Creates a builder that reads environment variables and the configuration file, if the file
    /// exists.
    ///
    /// The environment variable `CORRIERE_CONFIG` gives the path of the file. The default is
    /// `config.toml` in the current directory.
    ///
    /// The file and the variables are read later, by [`ApplicationBuilder::start`]. Startup fails
    /// if the file is unreadable or is not valid TOML. It also fails if `CORRIERE_CONFIG` names a
    /// file that does not exist.
    ///
    /// ```no_run
    /// use corriere::prelude::*;
    ///
    /// struct Warehouse;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     Application::builder().bean(Warehouse).run().await
    /// }
    /// ```
    pub fn builder() -> ApplicationBuilder {
        ApplicationBuilder::reading_environment()
    }

    /// Validates an application without starting it. Checks the TOML configuration file, the
    /// environment overrides and every listener linked into the program.
    ///
    /// A `#[corriere::main]` program performs the same validation when run with `CORRIERE_CHECK=1`.
    /// The program prints the report to standard output, and its exit code indicates whether the
    /// configuration is valid.
    ///
    /// # Errors
    /// Returns all configuration errors, including unresolved references.
    pub fn check(path: impl AsRef<Path>) -> Result<ValidationReport, Error> {
        Ok(Self::from_config(path)?.check()?)
    }

    /// Creates a builder from a TOML file and environment variables. A relative path is resolved
    /// against the current directory.
    ///
    /// # Errors
    /// Fails if the file is unreadable or is not valid TOML. Invalid settings are reported later,
    /// by [`ApplicationBuilder::start`].
    pub fn from_config(path: impl AsRef<Path>) -> Result<ApplicationBuilder, Error> {
        Ok(ApplicationBuilder::new(Document::from_file(path)?))
    }

    /// Creates a builder from an already loaded configuration.
    pub fn from_document(document: Document) -> ApplicationBuilder {
        ApplicationBuilder::new(document)
    }

    /// Creates a builder that reads neither a configuration file nor environment variables.
    ///
    /// Use this builder in tests and examples, so that they cannot reach real queues. The
    /// application keeps its queues in memory, and loses them on exit. In a real service, use
    /// [`Application::builder`] instead, or add [`ApplicationBuilder::data_directory`] or
    /// [`ApplicationBuilder::url`].
    pub fn without_config() -> ApplicationBuilder {
        ApplicationBuilder::new(Document::new()).without_default_store()
    }

    /// Returns a clone of the named bean, or a shared handle if `T` is `Bean<_>`.
    ///
    /// Templates and connection factories are also beans, registered under their configured names.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config()
    ///         .named_bean("retries", 3_u32)
    ///         .start()
    ///         .await?;
    ///     let retries: u32 = app.bean("retries")?;
    ///     assert_eq!(retries, 3);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Bean`] if the bean does not exist or has a different type.
    pub fn bean<T: Clone + 'static>(&self, name: &str) -> Result<T, Error> {
        self.beans
            .cloned(name)
            .map_err(|error| self.bean_error(error))
    }

    /// Returns a clone of the only bean of type `T`, or a shared handle if `T` is `Bean<_>`.
    ///
    /// # Errors
    /// Returns [`Error::Bean`] unless exactly one bean has that type.
    pub fn bean_by_type<T: Clone + 'static>(&self) -> Result<T, Error> {
        self.beans
            .cloned_by_type()
            .map_err(|error| self.bean_error(error))
    }

    /// Returns the application's template. If there are several templates, returns the one named
    /// `jms_template`.
    ///
    /// If the application has exactly one connection factory and defines no template, a
    /// `jms_template` that uses the JSON converter is created automatically.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::without_config().start().await?;
    ///     app.template()?.convert_and_send_to("orders", &7).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Bean`] if no template matches.
    pub fn template(&self) -> Result<JmsTemplate, Error> {
        let template = self
            .beans
            .for_argument(Some(DEFAULT_TEMPLATE))
            .map_err(|error| self.bean_error(error))?;
        Ok(JmsTemplate::clone(&template))
    }

    fn bean_error(&self, error: BeanError) -> Error {
        let omitted = self.omitted_beans.iter().find(|bean| match &error {
            BeanError::NoSuchName { name, .. } => bean.name == *name,
            BeanError::NoSuchType { type_name, .. } => {
                *type_name == (bean.bean_type.bean.type_name)()
            }
            _ => false,
        });
        if let Some(bean) = omitted {
            return BeanError::OnlyForListeners {
                name: bean.name.clone(),
            }
            .into();
        }
        error
            .with_missing_file(self.launcher.document.missing_file())
            .into()
    }

    /// Returns the bean registry.
    #[must_use]
    pub fn beans(&self) -> &Beans {
        &self.beans
    }

    /// Returns the resolver for destination names.
    #[must_use]
    pub fn destinations(&self) -> &Destinations {
        &self.destinations
    }

    /// Returns the handle that lists, starts, stops, adds and removes the listeners of this
    /// process.
    #[must_use]
    pub fn listener_registry(&self) -> ListenerRegistry {
        ListenerRegistry {
            containers: WeakContainerSet::new(&self.containers),
            launcher: Arc::downgrade(&self.launcher),
        }
    }

    /// Returns a handle for operating the service.
    ///
    /// Use the handle to show the service's instances and to pause its listeners. The handle can
    /// also list, run, retry and delete the service's messages.
    #[must_use]
    pub fn service(&self) -> Service {
        self.service.handle()
    }

    /// Returns the listeners that the application started with, and their effective settings.
    #[must_use]
    pub fn listeners(&self) -> &[PlannedListener] {
        &self.listeners
    }

    /// Returns a handle for liveness and readiness checks.
    #[must_use]
    pub fn health(&self) -> Health {
        self.monitor.health()
    }

    /// Shuts the application down gracefully.
    ///
    /// The shutdown has three steps:
    ///
    /// 1. Listeners stop receiving messages, starting with the listeners that have the highest
    ///    `phase`. A topic listener without a durable subscription first finishes its backlog.
    ///    Running handlers are notified through [`Shutdown`](crate::listener::Shutdown),
    ///    and have up to their container's `shutdown_timeout` to finish. Any handler that is still
    ///    running is then aborted. The aborted call does not count towards its message's redelivery
    ///    limit.
    /// 2. Beans are closed (see `#[corriere::bean(close = "…")]`) and dropped in reverse creation
    ///    order. A bean is closed even if a timed-out handler is still using it.
    /// 3. Remote clients are disconnected, and the broker flushes its store and stops.
    ///
    /// The listeners of all phases share one time limit, which is the longest `shutdown_timeout` of
    /// any listener. The deadline for the remaining steps is 5 s later, so by default it is 25 s
    /// after the shutdown began. If time has run out before a phase stops or a bean is closed, that
    /// phase or bean still gets one second.
    ///
    /// The returned report lists the handlers that timed out and what happened to their messages.
    /// Cancelling the future stops the application immediately.
    ///
    /// If called from a handler, this method returns immediately, because the handler would
    /// otherwise wait for itself to finish. The shutdown then continues in the background, and the
    /// report has `deferred` set.
    pub async fn stop(mut self) -> StopReport {
        // There is no service to wait for.
        let service_ended = CancellationToken::new();
        service_ended.cancel();
        let deadline = self.begin_stop(&service_ended);

        if self
            .containers
            .all()
            .iter()
            .any(ListenerContainer::is_current)
        {
            // Waiting inside the handler would deadlock, so finish the shutdown in a separate task.
            tokio::spawn(self.finish_stop_boxed(deadline, service_ended));
            return StopReport {
                deferred: true,
                abandoned: Vec::new(),
            };
        }

        self.finish_stop_boxed(deadline, service_ended).await
    }

    /// Begins the shutdown and returns its deadline.
    ///
    /// Each component stops accepting new work immediately, unless it must wait for another
    /// component to stop first.
    fn begin_stop(&mut self, service_ended: &CancellationToken) -> Deadline {
        self.drop_warning.is_due = false;
        self.monitor.set_stopping();
        for extension in &self.extensions.0 {
            extension.application_stopping();
        }
        self.launcher.jobs.stop_all();
        self.containers.seal();

        let containers = self.containers.all();
        let longest = containers
            .iter()
            .map(|container| container.settings().shutdown_timeout)
            .max();
        let deadline = Deadline::starting_now(
            longest.unwrap_or_else(|| longest_shutdown_timeout(&self.listeners)),
        );
        if let Some(phase) = containers.iter().map(ListenerContainer::phase).max()
            && (phase >= SERVICE_PHASE || service_ended.is_cancelled())
        {
            self.close_phase(phase, deadline);
        }

        deadline
    }

    /// Signals all listener containers in the given shutdown `phase` to stop. Does not wait for
    /// them, so that they drain concurrently.
    fn close_phase(&self, phase: i32, deadline: Deadline) {
        for container in self
            .containers
            .all()
            .iter()
            .filter(|container| container.phase() == phase)
        {
            container.close_within(deadline.left_for_phase());
        }
    }

    /// Calls `finish_stop` and boxes its future, so that the shutdown code is compiled once instead
    /// of in every crate that awaits it.
    fn finish_stop_boxed(
        self,
        deadline: Deadline,
        service_ended: CancellationToken,
    ) -> BoxFuture<'static, StopReport> {
        Box::pin(self.finish_stop(deadline, service_ended))
    }

    /// Stops the listeners phase by phase.
    async fn stop_listeners(
        &self,
        deadline: Deadline,
        service_ended: &CancellationToken,
    ) -> StopReport {
        let mut containers = self.containers.all();
        containers.sort_by_key(|container| Reverse(container.phase()));

        for members in containers.chunk_by(|one, other| one.phase() == other.phase()) {
            let phase = members[0].phase();
            if phase < SERVICE_PHASE {
                service_ended.cancelled().await;
            }
            self.close_phase(phase, deadline);
            // Once `shutdown_timeout` has expired, this wait ends immediately, so the remaining
            // phases stop together.
            let stopped = join_all(members.iter().map(ListenerContainer::stop));
            _ = tokio::time::timeout(deadline.left_for_work(), stopped).await;
        }

        let mut report = StopReport::default();
        for container in containers {
            report.abandoned.extend(container.stop().await.abandoned);
        }
        report
    }

    async fn finish_stop(self, deadline: Deadline, service_ended: CancellationToken) -> StopReport {
        let report = self.stop_listeners(deadline, &service_ended).await;
        service_ended.cancelled().await;

        if let Some(check) = self.receiver_check {
            check.stop().await;
        }
        self.service.stop(deadline.left_for_closing()).await;
        tokio::join!(
            self.launcher.membership.leave(deadline.left_for_closing()),
            self.launcher.histories.flush(deadline.left_for_closing()),
        );

        self.beans.close(deadline.left_for_closing()).await;
        let templates: Vec<_> = self.beans.all::<JmsTemplate>().collect();
        join_all(
            templates
                .iter()
                .map(|template| close_template(template, deadline)),
        )
        .await;
        drop(templates);

        let Self {
            containers,
            service,
            launcher,
            listeners,
            beans,
            extensions,
            monitor,
            ..
        } = self;
        drop((containers, service, launcher, listeners, beans));
        extensions.stop().await;
        drop(monitor);

        tracing::info!("application stopped");
        report
    }
}

/// The methods of [`Application`] that only Corriere's own crates call.
#[ext(ApplicationInternals)]
pub impl Application {
    /// Returns the extension of type `T`, if it has started.
    fn extension<T: RunningExtension>(&self) -> Option<&T> {
        self.extensions.get()
    }

    /// Returns the destinations that this process has sent to, for the console.
    fn sends(&self) -> Arc<SendTable> {
        Arc::clone(&self.launcher.sends)
    }
}

async fn close_template(template: &JmsTemplate, deadline: Deadline) {
    // A broker that applies flow control can stop reading from the connection indefinitely.
    match tokio::time::timeout(deadline.left_for_closing(), template.close()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "failed to close the connection of a template"),
        Err(_) => tracing::warn!(
            "a template did not close before the deadline (`shutdown_timeout`); its unconfirmed sends may be lost"
        ),
    }
}

/// Returns the longest `shutdown_timeout` of any listener.
fn longest_shutdown_timeout(listeners: &[PlannedListener]) -> Duration {
    let longest = listeners
        .iter()
        .map(|planned| planned.settings.shutdown_timeout)
        .max();
    longest.unwrap_or_else(|| ListenerContainerConfig::default().shutdown_timeout)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[derive(Debug, Default)]
    struct FailsWhileStopping(CancellationToken);

    #[async_trait::async_trait]
    impl RunningExtension for FailsWhileStopping {
        fn failure(&self) -> BoxFuture<'static, Error> {
            let failed = self.0.clone();
            Box::pin(async move {
                failed.cancelled().await;
                Error::Extension("the last fsync failed".into())
            })
        }

        async fn stop(self: Box<Self>) {
            self.0.cancel();
        }
    }

    #[tokio::test]
    async fn failure_of_an_extension_during_shutdown_is_reported() {
        let app = Application {
            containers: ContainerSet::default(),
            service: RunningService::start(
                &crate::service::Membership::default(),
                &Beans::default(),
                &[],
                None,
            ),
            receiver_check: None,
            drop_warning: DropWarning { is_due: false },
            launcher: Arc::default(),
            listeners: Vec::new(),
            beans: Arc::default(),
            omitted_beans: Vec::new(),
            destinations: Destinations::default(),
            extensions: Extensions(vec![Box::new(FailsWhileStopping::default())]),
            monitor: Monitor::default(),
            signals: None,
        };
        let error = app
            .run_with(|_| async { Ok::<(), Infallible>(()) })
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "the last fsync failed");
    }
}
