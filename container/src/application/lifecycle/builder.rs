//! Builds and starts an application.

use std::any::{Any, type_name};
use std::error::Error as StdError;
use std::fmt;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use corriere_config::internal::DocumentInternals;
use corriere_core::{Clock, ConnectionFactory};
use corriere_templates::internal::JmsTemplateInternals;
use corriere_templates::send_middleware::{SendLayer, SendMiddleware};
use corriere_templates::{JmsTemplate, MessageConverter};
use easy_ext::ext;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::extension::{self, Arguments, Draft, Extensions, Planned, Startup, StartupPhase};
use super::jobs::JobTasks;
use super::registrar::Launcher;
use super::signals::Signals;
use super::{Application, DropWarning, longest_shutdown_timeout};
use crate::application::plan::beans::ProvidedBean;
use crate::application::plan::factories::{NamedFactory, PlannedFactory, StandIn};
use crate::application::plan::worker_beans::worker_beans;
use crate::application::plan::{PRIMARY_DATA_SOURCE, Plan, PlanInputs, check, defaults, factories};
use crate::application::{ConfigNotice, Error, ValidationReport};
use crate::beans::{Bean, BeanInstance, Beans, Upcast, default_bean_name};
use crate::config::{ConfigError, ConfigErrors, ConfigValue, Configuration, Document};
use crate::controls::ServiceStore;
use crate::history::Histories;
use crate::internal::{BeanInternals, BeansInternals, HealthInternals};
use crate::listener::{BoxFuture, ListenerDef};
use crate::listener_container::{ContainerSet, DeliveryObserver, WeakContainerSet};
use crate::middleware::{
    ApplicationMiddleware, DEFAULT_ERROR_HANDLER, ErrorHandler, KeyStore, Middleware,
};
use crate::observability::{Components, Monitor, logging};
use crate::sends::SendTable;
use crate::sends::unreceived::ReceiverCheck;
use crate::service::{LocalBroker, Membership, RunningService};

/// Builds an application from its configuration and from components registered in code.
///
/// A *bean* is a named value that the application shares, such as a database pool. Connection
/// factories, message converters, templates, `[beans.NAME]` tables and values passed to
/// [`bean`](Self::bean) are all beans. Bean names must be unique.
///
/// Beans and listeners declare their dependencies as [`Bean`] arguments. Each bean is a singleton.
/// It is created after its dependencies and dropped before them.
///
/// ```
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let greet =
///         ListenerDef::new("greet", async |name: String, greeting: Bean<String>| {
///             println!("{}, {name}!", *greeting);
///         });
///
///     let app = Application::without_config()
///         .set("listeners.greet.concurrency", "2")
///         .named_bean("greeting", "Hello".to_owned())
///         .add_listener(greet.queue("names"))
///         .start()
///         .await?;
///
///     app.stop().await;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
#[must_use = "an application does nothing until `start` is called"]
pub struct ApplicationBuilder {
    document: Document,
    /// Whether the builder still has to read the configuration file and the environment. Until it
    /// has read them, `document` contains only the keys that were set in code.
    reads_environment: bool,
    /// Whether an embedded broker without a configured store gets the default store.
    allows_default_store: bool,
    factories: Vec<(String, ConnectionFactory)>,
    beans: Vec<ProvidedBean>,
    /// The listeners to start. `None` starts all listeners linked into the program.
    listeners: Option<Vec<ListenerDef>>,
    /// The listeners registered with `add_listener`. They are started in addition to those in the
    /// `listeners` field.
    added_listeners: Vec<ListenerDef>,
    clock: Clock,
    harness: Option<Harness>,
    extension_arguments: Arguments,
    hooks: StartupHooks,
}

/// The test kit's replacement for the application's broker and management endpoint.
///
/// An application with a harness starts neither its own broker nor its management endpoint.
#[derive(Debug)]
pub struct Harness {
    /// The URL of the test's broker. An application that defines no connection factory gets a
    /// default factory with this URL.
    pub url: String,
    /// Creates the replacement for the default connection factory, or for each configured factory.
    pub stand_in: Arc<dyn StandIn>,
    /// The observer that every listener container notifies of its deliveries.
    pub observer: Arc<dyn DeliveryObserver>,
}

impl Harness {
    /// Attaches the harness to `builder`. The beans registered so far become fakes, which replace
    /// the matching beans of the configuration.
    pub fn attach(self, mut builder: ApplicationBuilder) -> ApplicationBuilder {
        for bean in &mut builder.beans {
            bean.is_fake = true;
        }
        ApplicationBuilder {
            harness: Some(self),
            allows_default_store: false,
            ..builder
        }
    }
}

type HookResult = Result<(), Box<dyn StdError + Send + Sync>>;
type Hook = Box<dyn FnOnce(Arc<Beans>) -> BoxFuture<'static, HookResult> + Send>;

/// The functions passed to [`ApplicationBuilder::before_listeners`]. The mutex only makes the
/// builder `Sync`.
#[derive(Default)]
struct StartupHooks(Mutex<Vec<Hook>>);

impl fmt::Debug for StartupHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartupHooks").finish_non_exhaustive()
    }
}

impl ApplicationBuilder {
    pub(crate) fn new(document: Document) -> Self {
        Self {
            document,
            reads_environment: false,
            allows_default_store: true,
            factories: Vec::new(),
            beans: Vec::new(),
            listeners: None,
            added_listeners: Vec::new(),
            clock: Clock::system(),
            harness: None,
            extension_arguments: Arguments::default(),
            hooks: StartupHooks::default(),
        }
    }

    pub(super) fn reading_environment() -> Self {
        Self {
            reads_environment: true,
            ..Self::new(Document::new())
        }
    }

    /// Sets a configuration key. The value overrides the configuration file and environment
    /// variables.
    ///
    /// For example: `.set("templates.order_template.receive_timeout", "5s")`.
    pub fn set(mut self, key: impl Into<String>, value: impl Into<ConfigValue>) -> Self {
        self.document.set(key, value);
        self
    }

    /// Connects the application to the broker at `url`, such as `tcp://localhost:61616`. This
    /// method sets `connection_factories.default.url`.
    pub fn url(self, url: impl Into<String>) -> Self {
        self.set("connection_factories.default.url", url.into())
    }

    /// Runs an embedded broker that stores its messages in `directory`.
    ///
    /// This method sets `broker.data_directory`. Startup fails if the path is not valid Unicode.
    pub fn data_directory(self, directory: impl AsRef<Path>) -> Self {
        self.set("broker.data_directory", directory.as_ref())
    }

    /// Configures this process to only send messages, as a web server or a command-line tool might.
    ///
    /// The process runs no listeners and no jobs, so it does not need the beans that only listeners
    /// use. This method sets `application.send_only`.
    ///
    /// The configuration must say where the messages go, for example with a broker's URL. Startup
    /// fails if they would stay in the default store of an embedded broker that no other process
    /// can reach.
    ///
    /// ```no_run
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let app = Application::builder().send_only().start().await?;
    ///     app.template()?
    ///         .convert_and_send_to("reports", "monthly")
    ///         .await?;
    ///     app.stop().await;
    ///     Ok(())
    /// }
    /// ```
    pub fn send_only(self) -> Self {
        self.set("application.send_only", true)
    }

    /// Registers a bean named after its type in snake case: `SmtpMailer` becomes `smtp_mailer`.
    pub fn bean<T: Send + Sync + 'static>(self, value: T) -> Self {
        self.shared_bean(Bean::new(value))
    }

    /// Registers a bean under the given name.
    pub fn named_bean<T: Send + Sync + 'static>(self, name: &str, value: T) -> Self {
        self.named_shared_bean(name, Bean::new(value))
    }

    /// Like [`ApplicationBuilder::bean`], but takes a value that is already wrapped in a [`Bean`].
    pub(crate) fn shared_bean<T: Send + Sync + 'static>(mut self, bean: Bean<T>) -> Self {
        let bean = ProvidedBean::named(
            &default_bean_name(type_name::<T>()),
            BeanInstance::new(bean),
        );
        self.beans.push(ProvidedBean {
            is_named_after_type: true,
            ..bean
        });
        self
    }

    /// Like [`ApplicationBuilder::named_bean`], but takes a value that is already wrapped in a
    /// [`Bean`].
    pub(crate) fn named_shared_bean<T: Send + Sync + 'static>(
        mut self,
        name: &str,
        bean: Bean<T>,
    ) -> Self {
        self.beans
            .push(ProvidedBean::named(name, BeanInstance::new(bean)));
        self
    }

    /// Registers a message converter bean that templates, containers and listeners can reference by
    /// name.
    pub fn message_converter<C: MessageConverter>(self, name: &str, converter: C) -> Self {
        self.interface_bean::<dyn MessageConverter, C>(name, converter)
    }

    /// Sets the default error handler, which applies to listeners that do not specify their own.
    /// The handler is registered as a bean named `error_handler`.
    pub fn error_handler(self, handler: impl ErrorHandler) -> Self {
        self.named_error_handler(DEFAULT_ERROR_HANDLER, handler)
    }

    /// Registers an error handler that listeners can select with `error_handler = "NAME"`.
    pub fn named_error_handler(self, name: &str, handler: impl ErrorHandler) -> Self {
        self.interface_bean::<dyn ErrorHandler, _>(name, handler)
    }

    /// Adds middleware to every listener. The middleware that is added first runs first.
    pub fn middleware<M: Middleware>(self, middleware: M) -> Self {
        let name = format!(
            "{}#{}",
            default_bean_name(type_name::<M>()),
            self.beans.len()
        );
        self.named_bean(&name, ApplicationMiddleware(Arc::new(middleware)))
    }

    /// Adds middleware that runs whenever one of the application's templates, listeners or sagas
    /// sends a message.
    ///
    /// The middleware that is added first runs first. See [`SendMiddleware`] for an example.
    pub fn send_middleware<M: SendMiddleware>(self, middleware: M) -> Self {
        let name = format!(
            "{}#{}",
            default_bean_name(type_name::<M>()),
            self.beans.len()
        );
        self.named_bean(&name, SendLayer::new(middleware))
    }

    /// Registers middleware that listeners can select with `middleware = ["NAME"]`.
    pub fn named_middleware(self, name: &str, middleware: impl Middleware) -> Self {
        self.interface_bean::<dyn Middleware, _>(name, middleware)
    }

    /// Registers a store for idempotency keys. Listeners select the store with
    /// `idempotent(store = "NAME")`.
    pub fn key_store(self, name: &str, store: impl KeyStore) -> Self {
        self.interface_bean::<dyn KeyStore, _>(name, store)
    }

    /// Registers a bean that can be injected both as `T` and as the trait object `I`.
    fn interface_bean<I: ?Sized + Send + Sync + 'static, T: Upcast<I>>(
        mut self,
        name: &str,
        value: T,
    ) -> Self {
        let bean = Bean::new(value);
        let instance = BeanInstance::new(bean.clone()).and_interface(&bean, Some(T::upcast));
        self.beans.push(ProvidedBean::named(name, instance));
        self
    }

    /// Registers a connection factory that templates and containers can reference by name.
    pub fn connection_factory(mut self, name: &str, factory: ConnectionFactory) -> Self {
        self.factories.push((name.to_owned(), factory));
        self
    }

    /// Selects the listeners to start. By default, the application starts every listener linked
    /// into the program.
    pub fn listeners(mut self, listeners: impl IntoIterator<Item = ListenerDef>) -> Self {
        self.listeners
            .get_or_insert_default()
            .extend(listeners.into_iter().flatten());
        self
    }

    /// Adds a listener, such as a closure wrapped with [`ListenerDef::new`].
    ///
    /// The program's `#[jms_listener]` functions are still started. To replace them instead, use
    /// [`listeners`](Self::listeners).
    pub fn add_listener(mut self, listener: ListenerDef) -> Self {
        self.added_listeners.extend(listener);
        self
    }

    /// Runs `hook` after the beans have been created and before any listener starts.
    ///
    /// Use a hook to migrate a database, for example. Hooks run in the order in which they were
    /// added. If a hook returns an error, startup fails with [`Error::StartupHook`].
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     let builder = Application::without_config().before_listeners(async |beans| {
    ///         beans
    ///             .get::<JmsTemplate>()?
    ///             .convert_and_send_to("audit", "starting")
    ///             .await?;
    ///         Ok(())
    ///     });
    ///
    ///     builder.start().await?.stop().await;
    ///     Ok(())
    /// }
    /// ```
    pub fn before_listeners<F, R>(mut self, hook: F) -> Self
    where
        F: FnOnce(Arc<Beans>) -> R + Send + 'static,
        R: Future<Output = Result<(), Box<dyn StdError + Send + Sync>>> + Send + 'static,
    {
        self.hooks
            .0
            .get_mut()
            .push(Box::new(|beans| Box::pin(hook(beans))));
        self
    }

    /// Sets the clock used by the embedded broker and its clients.
    pub fn clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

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
    fn launch_boxed(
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

    pub(crate) fn document(&self) -> &Document {
        &self.document
    }

    /// Returns the listeners to start.
    pub(crate) fn selected_listeners(&self) -> Vec<ListenerDef> {
        let mut listeners = self.listeners.clone().unwrap_or_else(ListenerDef::all);
        listeners.extend_from_slice(&self.added_listeners);
        listeners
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

/// The methods of [`ApplicationBuilder`] that only Corriere's own crates call.
#[ext(ApplicationBuilderInternals)]
pub impl ApplicationBuilder {
    /// Keeps the messages in memory unless the configuration names a store, as
    /// [`Application::without_config`] does.
    fn without_default_store(mut self) -> Self {
        self.allows_default_store = false;
        self
    }

    /// Supplies a value that an extension looks up by its type.
    fn extension_argument(mut self, argument: impl Any + Send + Sync) -> Self {
        self.extension_arguments.0.push(Arc::new(argument));
        self
    }

    /// Like [`ApplicationBuilder::start`], but returns `None` if the process receives Ctrl-C or
    /// SIGTERM while the broker is a standby (`broker.standby`).
    ///
    /// A standby installs signal handlers, which stay in place after it becomes the master. Call
    /// [`Application::run_until_shutdown`] or [`Application::run_with`] next, or the process will
    /// ignore both signals.
    ///
    /// # Errors
    /// Returns [`Error::Signals`] if the signal handlers cannot be installed. See also
    /// [`ApplicationBuilder::start`].
    async fn start_unless_stopped(self) -> Result<Option<Application>, Error> {
        let standby_entered = CancellationToken::new();
        let mut signals = None;
        let signal = async {
            standby_entered.cancelled().await;
            Ok::<_, Error>(signals.insert(Signals::listen()?).next().await)
        };

        let app = tokio::select! {
            biased;
            signal = signal => {
                let signal = signal?;
                tracing::info!("received {signal}; stopping the standby broker");
                return Ok(None);
            }
            started = self.launch_boxed(standby_entered.clone()) => started?,
        };

        Ok(Some(Application { signals, ..app }))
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
