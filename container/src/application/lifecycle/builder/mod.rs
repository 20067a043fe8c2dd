//! Collects the configuration and the components of an application.

mod startup;

use std::any::{Any, type_name};
use std::error::Error as StdError;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use corriere_core::{Clock, ConnectionFactory};
use corriere_templates::MessageConverter;
use corriere_templates::send_middleware::{SendLayer, SendMiddleware};
use easy_ext::ext;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::Application;
use super::extension::Arguments;
use super::signals::Signals;
use crate::application::Error;
use crate::application::plan::beans::ProvidedBean;
use crate::application::plan::factories::StandIn;
use crate::beans::{Bean, BeanInstance, Beans, Upcast, default_bean_name};
use crate::config::{ConfigValue, Document};
use crate::listener::{BoxFuture, ListenerDef};
use crate::listener_container::DeliveryObserver;
use crate::middleware::{
    ApplicationMiddleware, DEFAULT_ERROR_HANDLER, ErrorHandler, KeyStore, Middleware,
};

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

    pub(crate) fn document(&self) -> &Document {
        &self.document
    }

    /// Returns the listeners to start.
    pub(crate) fn selected_listeners(&self) -> Vec<ListenerDef> {
        let mut listeners = self.listeners.clone().unwrap_or_else(ListenerDef::all);
        listeners.extend_from_slice(&self.added_listeners);
        listeners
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
