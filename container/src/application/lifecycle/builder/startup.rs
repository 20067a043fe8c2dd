//! Checks and starts the application that a builder describes.

use std::io::Write;
use std::sync::Arc;

use corriere_config::internal::DocumentInternals;
use corriere_templates::JmsTemplate;
use corriere_templates::internal::JmsTemplateInternals;
use tokio_util::sync::CancellationToken;

use super::{ApplicationBuilder, ApplicationBuilderInternals};
use crate::application::lifecycle::extension::{
    self, Draft, Extensions, Planned, Startup, StartupPhase,
};
use crate::application::lifecycle::jobs::JobTasks;
use crate::application::lifecycle::registrar::Launcher;
use crate::application::lifecycle::{Application, DropWarning, longest_shutdown_timeout};
use crate::application::plan::factories::{NamedFactory, PlannedFactory};
use crate::application::plan::worker_beans::worker_beans;
use crate::application::plan::{PRIMARY_DATA_SOURCE, Plan, PlanInputs, check, defaults, factories};
use crate::application::{ConfigNotice, Error, ValidationReport};
use crate::beans::Beans;
use crate::config::{ConfigError, ConfigErrors, Configuration, Document};
use crate::controls::ServiceStore;
use crate::history::Histories;
use crate::internal::{BeanInternals, BeansInternals, HealthInternals};
use crate::listener::{BoxFuture, ListenerDef};
use crate::listener_container::{ContainerSet, WeakContainerSet};
use crate::middleware::{DEFAULT_ERROR_HANDLER, ErrorHandler};
use crate::observability::{Components, Monitor, logging};
use crate::sends::SendTable;
use crate::sends::unreceived::ReceiverCheck;
use crate::service::{LocalBroker, Membership, RunningService};

impl ApplicationBuilder {
    /// Returns the URL of the test kit's broker, or `None` if the test kit is not in use.
    fn test_url(&self) -> Option<&str> {
        self.harness.as_ref().map(|harness| harness.url.as_str())
    }

    /// Validates the application without creating beans or connections. Returns the effective
    /// configuration, listeners and beans.
    ///
    /// # Errors
    /// Returns all configuration errors, including unresolved references.
    pub fn check(&self) -> Result<ValidationReport, ConfigError> {
        let (
            document,
            parsed,
            Plan {
                factories,
                beans,
                listeners,
                notices,
                ..
            },
        ) = self.plan(&self.load()?)?;

        let mut configuration = document.list(&self.listener_ids())?;
        for factory in &factories {
            factory.update_defaults(&mut configuration, &parsed);
        }

        let connection_factories: Vec<_> = factories.iter().map(NamedFactory::summary).collect();
        Ok(ValidationReport {
            configuration,
            listeners,
            connection_factories,
            beans: beans.summaries(),
            notices,
        })
    }

    /// Starts the embedded broker if one is configured, creates the beans, and then starts the
    /// listeners.
    ///
    /// Beans are created in dependency order, and their constructors can use the broker. If startup
    /// fails, the beans created so far are closed and dropped in reverse order, and the broker
    /// stops. If the returned future is cancelled, the beans are dropped without being closed, and
    /// the broker stops.
    ///
    /// If `broker.standby` is set, this method waits until the embedded broker has become the
    /// master.
    ///
    /// If the environment sets `CORRIERE_CHECK=1`, nothing is started. This method then prints the
    /// result of [`ApplicationBuilder::check`] to standard output and returns [`Error::CheckOnly`].
    ///
    /// # Errors
    /// Fails if the configuration is invalid, the broker cannot start, a bean constructor fails, or
    /// the embedded broker rejects a listener. If several constructors fail, the error lists every
    /// failure.
    pub async fn start(self) -> Result<Application, Error> {
        self.launch_boxed(CancellationToken::new()).await
    }

    /// Calls `launch`, and boxes its future.
    ///
    /// The body of an `async fn` is compiled by each crate that awaits it. With a boxed future, the
    /// startup code is compiled once in this crate, instead of in every application and test.
    pub(super) fn launch_boxed(
        self,
        standby_entered: CancellationToken,
    ) -> BoxFuture<'static, Result<Application, Error>> {
        Box::pin(self.launch(standby_entered))
    }

    async fn launch(mut self, standby_entered: CancellationToken) -> Result<Application, Error> {
        logging::finish_bootstrap();
        self.document = self.load()?;
        self.reads_environment = false;

        if self.document.is_check_requested()? {
            let report = self.check();
            check::record(&report);
            // Ignore a broken pipe.
            _ = writeln!(std::io::stdout(), "{}", report?);
            return Err(Error::CheckOnly);
        }

        let (document, configuration, plan) = self.plan(&self.document)?;
        // Make the startup plan the only owner of the beans, so that they are dropped in reverse
        // creation order.
        self.beans.clear();

        log_wiring(&document, &plan.factories);
        for notice in &plan.notices {
            notice.log();
        }

        let monitor = Monitor::start(&configuration.management);
        let connection_factories: Vec<_> = plan
            .factories
            .iter()
            .map(|named| (named.name.clone(), named.factory.clone()))
            .collect();
        let extensions = self
            .start_extensions(&configuration, &monitor, &standby_entered)
            .await?;
        let local_name = match self.test_url() {
            Some(url) => factories::vm_name(url).map(str::to_owned),
            None => configuration.local_provider.map(|provider| provider.name),
        };

        let Plan {
            factories,
            beans,
            mut listeners,
            disabled_listeners,
            omitted_beans,
            ..
        } = plan;
        let local_broker = local_name.as_deref().and_then(|name| {
            let is_local = |url: &str| factories::vm_name(url) == Some(name);
            LocalBroker::find(&connection_factories, is_local, disabled_listeners)
        });
        let close_timeout = longest_shutdown_timeout(&listeners);
        let beans = Arc::new(beans.instantiate(close_timeout).await?);
        report_asynchronous_failures(&factories, &beans);

        let sends = Arc::<SendTable>::default();
        for template in beans.all::<JmsTemplate>() {
            sends.observe(template.send_chain(), template.connection_factory());
        }

        for hook in std::mem::take(self.hooks.0.get_mut()) {
            if let Err(error) = hook(Arc::clone(&beans)).await {
                beans.close(close_timeout).await;
                return Err(Error::StartupHook(error));
            }
        }

        let containers = ContainerSet::default();
        let launcher = Arc::new(Launcher {
            membership: Membership::new(
                of_primary_data_source::<dyn ServiceStore>(&beans),
                &containers,
                configuration.application.version.clone(),
            ),
            histories: Histories::new(of_primary_data_source(&beans)),
            containers,
            document,
            listener_ids: self.listener_ids(),
            factories,
            beans: Arc::clone(&beans),
            clock: self.clock.clone(),
            observer: self
                .harness
                .as_ref()
                .map(|harness| Arc::clone(&harness.observer)),
            local_name,
            started: CancellationToken::new(),
            jobs: JobTasks::default(),
            sends: Arc::clone(&sends),
        });
        monitor
            .health()
            .add_indicator(launcher.membership.health_indicator());

        if let Err(error) = launcher.start_all(&mut listeners).await {
            // Some listeners may already have started. Stop them before closing the beans that they
            // use.
            drop(launcher);
            beans.close(close_timeout).await;
            return Err(error);
        }

        let containers = launcher.containers.clone();
        let service = RunningService::start(
            &launcher.membership,
            &beans,
            &connection_factories,
            local_broker,
        );
        let mut receiver_check = None;
        // Skip the receiver check under the test kit. A test reads its listeners' output from
        // queues that have no consumer.
        if self.harness.is_none() {
            let accepts_clients = launcher.document.contains(&["broker", "listen"]);
            receiver_check = Some(ReceiverCheck::start(
                sends,
                WeakContainerSet::new(&containers),
                accepts_clients,
            ));
            service.warn_about_abandoned_backlogs();
            service.watch_deleted_retries();
            service.watch_missing_messages();
            #[cfg(feature = "metrics")]
            service.publish_gauges(&monitor.health(), configuration.management.listen.is_some());
        }

        let app = Application {
            service,
            receiver_check,
            drop_warning: DropWarning {
                is_due: self.harness.is_none() && !listeners.is_empty(),
            },
            containers,
            launcher,
            listeners,
            beans,
            omitted_beans,
            destinations: configuration.destinations,
            extensions,
            monitor,
            signals: None,
        };

        if app.listeners.is_empty() {
            tracing::info!("no message listeners are registered");
        }
        for extension in &app.extensions.0 {
            extension.application_started(&app);
        }
        app.monitor.set_running(Components {
            listeners: WeakContainerSet::new(&app.containers),
            factories: connection_factories,
        });

        Ok(app)
    }

    async fn start_extensions(
        &self,
        configuration: &Configuration,
        monitor: &Monitor,
        standby: &CancellationToken,
    ) -> Result<Extensions, Error> {
        let startup = Startup {
            configuration,
            document: &self.document.with_listeners(&self.selected_listeners()),
            listener_ids: &self.listener_ids(),
            uses_local_provider: factories::uses_local_provider(configuration, &self.factories),
            allows_default_store: self.allows_default_store,
            arguments: &self.extension_arguments,
            clock: &self.clock,
            health: &monitor.health(),
            standby,
        };

        // The test kit brings its own broker. Tests run in parallel, so they must not bind the
        // configured ports.
        let first = if self.harness.is_some() {
            StartupPhase::Application
        } else {
            StartupPhase::Management
        };
        Extensions::start(&startup, first).await
    }

    /// Starts the application and runs it until Ctrl-C or SIGTERM. Cancelling the future stops the
    /// application immediately.
    ///
    /// With `CORRIERE_CHECK=1`, this method only validates the configuration and prints the report.
    /// It returns `Ok` if the configuration is valid, so returning the result from `main` makes the
    /// exit code reflect the validation.
    ///
    /// # Errors
    /// See [`ApplicationBuilder::start`] and [`Application::run_until_shutdown`].
    pub async fn run(self) -> Result<(), Error> {
        match self.start_unless_stopped().await {
            Ok(Some(app)) => app.run_until_shutdown().await,
            Ok(None) | Err(Error::CheckOnly) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the listener ids that may be used in a `[listeners.ID]` table.
    fn listener_ids(&self) -> Vec<&'static str> {
        let explicit = self.listeners.iter().flatten().chain(&self.added_listeners);
        ListenerDef::all()
            .iter()
            .chain(explicit)
            .map(|listener| listener.id)
            .collect()
    }

    /// Returns the configuration from all of the builder's sources.
    fn load(&self) -> Result<Document, ConfigError> {
        if self.reads_environment {
            Ok(Document::from_env()?.with_overrides_of(&self.document))
        } else {
            Ok(self.document.clone())
        }
    }

    /// Returns `document` with the extensions' defaults added, the typed form of that document, and
    /// the resulting plan.
    fn plan(&self, document: &Document) -> Result<(Document, Configuration, Plan), ConfigError> {
        let listeners = &self.selected_listeners();
        let listener_ids = &self.listener_ids();
        for warning in document.ignored_variables(listener_ids) {
            tracing::warn!("{warning}");
        }

        let defines_data_source = document.contains(&["data_sources"]);
        let plannings = &extension::plannings();
        let mut draft = Draft {
            document: document.with_listeners(listeners),
            factories: self.factories.clone(),
            listeners,
            listener_ids,
            is_test: self.harness.is_some(),
            notices: Vec::new(),
            problems: ConfigErrors::default(),
        };
        for planning in plannings {
            planning.add_defaults(&mut draft);
        }
        let Draft {
            mut document,
            factories: in_code,
            mut notices,
            problems: in_defaults,
            ..
        } = draft;

        let (mut configuration, mut all_errors) = document.read_partial(listener_ids);
        let mut omitted_beans = Vec::new();
        if configuration.application.send_only {
            omitted_beans = worker_beans(&configuration, listeners);
            let names: Vec<_> = omitted_beans.iter().map(|bean| bean.name.clone()).collect();
            document.omit_beans(names.clone());
            notices.push(ConfigNotice::SendOnly {
                omitted_beans: names,
            });
            (configuration, all_errors) = document.read_partial(listener_ids);
        }
        all_errors.add_later(in_defaults);

        let mut problems = ConfigErrors::default();
        let inputs = PlanInputs {
            factories: &in_code,
            beans: &self.beans,
            url: self.test_url(),
            stand_in: self.harness.as_ref().map(|harness| &*harness.stand_in),
            listeners,
            clock: &self.clock,
            plannings,
            arguments: &self.extension_arguments,
        };
        if defaults::needs_provider(&configuration, &inputs) {
            extension::add_default_provider(&mut configuration, &document, &mut all_errors);
        }
        let mut plan = Plan::new(&configuration, &inputs, &mut problems);

        if self.harness.is_none() && factories::uses_local_provider(&configuration, &self.factories)
        {
            plan.notices.extend(defaults::embedded_broker_notices(
                &configuration,
                &document,
                defines_data_source,
                self.allows_default_store,
            ));
        }
        plan.notices.extend(notices);
        plan.omitted_beans = omitted_beans;

        let planned = Planned {
            configuration: &configuration,
            factories: if self.harness.is_some() {
                &[]
            } else {
                &plan.factories
            },
            uses_local_provider: factories::uses_local_provider(&configuration, &self.factories),
            allows_default_store: self.allows_default_store,
            arguments: &self.extension_arguments,
        };
        extension::check(&planned, &mut problems);

        all_errors.add_later(problems);
        if let Some(path) = document.missing_file() {
            all_errors.add_missing_file(path);
        }
        all_errors.into_result((document, configuration, plan))
    }
}

/// Logs where the configuration came from and where the queues are stored. An embedded broker is
/// left out, because it logs the location of its store itself.
fn log_wiring(document: &Document, factories: &[NamedFactory]) {
    if let Some(path) = document.path() {
        let profiles = document
            .profiles()
            .map(|names| format!(" with the profiles `{names}`"));
        tracing::info!(
            "read the configuration from `{}`{}",
            path.display(),
            profiles.unwrap_or_default()
        );
    } else if let Some(path) = document.missing_file() {
        tracing::info!(
            "there is no configuration file `{}`; using the environment and the defaults",
            path.display()
        );
    }

    for named in factories
        .iter()
        .filter(|named| factories::vm_name(named.factory.url()).is_none())
    {
        let PlannedFactory { name, url } = named.summary();
        tracing::info!(
            "the queues of connection factory `{name}` are at {url}, and outlast this process"
        );
    }
}

/// Installs an exception listener on each connection factory, so that the application's error
/// handler is told when the broker rejects an asynchronous send or acknowledgement. Does nothing if
/// there is no error handler.
fn report_asynchronous_failures(factories: &[NamedFactory], beans: &Beans) {
    let Ok(handler) = beans.named::<dyn ErrorHandler>(DEFAULT_ERROR_HANDLER) else {
        return;
    };

    // A weak reference avoids a cycle: the handler may own a template, and the template owns the
    // factory.
    let handler = Arc::downgrade(&handler.into_arc());
    for named in factories {
        let handler = handler.clone();
        named.factory.set_exception_listener(move |error| {
            if let Some(handler) = handler.upgrade() {
                handler.on_container_error(None, error);
            }
        });
    }
}

/// Returns the interface `T` of the data source that the instances of the service share. If there
/// are several data sources, planning has already checked that one is named `primary`.
fn of_primary_data_source<T: ?Sized + Send + Sync + 'static>(beans: &Beans) -> Option<Arc<T>> {
    let all = beans.all_named::<T>();
    let (_, bean) = all.max_by_key(|(name, _)| *name == PRIMARY_DATA_SOURCE)?;
    Some(bean.into_arc())
}
