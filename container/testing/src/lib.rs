//! Test harness for listeners. `#[corriere::test]` gives each test its own application, broker and
//! manual clock.
//!
//! The clock moves only with [`RunningTestApp::advance`]. All waits have a timeout, so a hang fails
//! the test.
//!
//! The broker uses the real journal on a simulated file system. Use [`RunningTestApp::crash`] and
//! [`RunningTestApp::power_cut`] to test recovery.
//!
//! A command of the application passes these layers on its way to the test broker:
//!
//! 1. `rules` refuses any command that the production broker would refuse. It also copies each
//!    message for the consumer `groups`.
//! 2. `faults` injects the failures that the test has explicitly asked for.
//! 3. `interceptor` exists only in a `#[corriere::test(faults)]`. It reports the command to the
//!    `run`, and drops the connection at the chosen step.
//!
//! The `explorer` runs a test with `faults` once for each `case`. The `probe` reports each call of
//! a handler to the `run`. A crash can happen at a command, or at one of the `crash_points` inside
//! a handler. After a crash, the `supervisor` replaces the application.

mod advice;
mod case;
mod crash_points;
mod explorer;
mod faults;
mod groups;
mod idle;
mod inspection;
mod interceptor;
#[doc(hidden)]
pub mod internal;
mod observer;
mod probe;
mod registry;
mod replay;
mod report;
mod restart;
mod rules;
mod run;
mod running_app;
#[cfg(feature = "sql")]
mod sagas;
mod setup;
mod stand_in;
mod stats;
mod supervisor;
mod transport;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};

use corriere_broker_simulation::SimFileSystem;
use corriere_container::config::{ConfigValue, Document};
use corriere_core::{Clock, Timestamp};
#[cfg(feature = "sql")]
use corriere_sql::harness::default_queues;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;

use case::FaultKind;
use corriere_config::internal::DocumentInternals;
use corriere_container::application::ApplicationBuilder;
use corriere_container::beans::Bean;
use corriere_container::harness;
use corriere_container::listener::ListenerDef;
use corriere_container::observability::log_filter;
pub use crash_points::outside_call;
#[doc(hidden)]
pub use explorer::run_test_with_faults;
use run::TestRun;
pub use running_app::RunningTestApp;
use setup::{Customizer, Setup};
use stand_in::Production;
pub use stats::{CountAssertion, ListenerStats};
use transport::Transport;

/// Initial time of the test clock: 2026-01-01T00:00:00Z.
const START_TIME: Timestamp = Timestamp(1_767_225_600_000);

/// Builder for a test application with an isolated broker and a manual clock. Only explicitly added
/// listeners are started.
///
/// A function with `#[corriere::test]` receives a `TestApp` as its argument. In any other test,
/// call [`TestApp::new`].
///
/// ```
/// // Needs Corriere's `testing` feature.
/// use corriere::prelude::*;
///
/// async fn number_is_doubled(app: TestApp) {
///     let double = ListenerDef::new("double", async |number: u64| number * 2)
///         .queue("in")
///         .set("send_to", "out");
///     let app = app.listeners([double]).start().await;
///
///     app.send("in", &21).await;
///     assert_eq!(app.take_one::<u64>("out").await, 42);
/// }
/// ```
#[must_use = "a test application does nothing until `start` is called"]
pub struct TestApp {
    document: Document,
    /// Configuration overrides, applied at startup.
    overrides: Vec<(String, ConfigValue)>,
    /// Functions that customize the application builder, in the order in which they were added.
    customizers: Vec<Customizer>,
    listeners: Vec<ListenerDef>,
    transport: Transport,
    production: Production,
    run: Arc<TestRun>,
}

impl std::fmt::Debug for TestApp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the values, which may be secret even in tests.
        let set: Vec<_> = self.overrides.iter().map(|(key, _)| key).collect();
        let ids: Vec<_> = self.listeners.iter().map(|listener| listener.id).collect();
        f.debug_struct("TestApp")
            .field("document", &self.document)
            .field("set", &set)
            .field("listeners", &ids)
            .finish_non_exhaustive()
    }
}

impl TestApp {
    /// Creates a test application with no configuration, listeners or beans.
    #[expect(
        clippy::new_without_default,
        reason = "test applications should be created explicitly"
    )]
    pub fn new() -> Self {
        Self::for_run(TestRun::plain())
    }

    fn for_run(run: Arc<TestRun>) -> Self {
        Self {
            document: Document::new(),
            overrides: Vec::new(),
            customizers: Vec::new(),
            listeners: Vec::new(),
            transport: Transport::Vm,
            production: Production::default(),
            run,
        }
    }

    /// Sets the configuration from a TOML string.
    ///
    /// All connection factories connect to the test broker. For each factory, the test broker
    /// follows the [rules of the broker](Self::provider) that the factory's URL names.
    /// `data_directory` and environment variables are ignored.
    ///
    /// The URL of each `[data_sources.NAME]` table is replaced by an empty SQLite database. This
    /// database survives simulated crashes, and is deleted after the test.
    ///
    /// To use another database, call `.set("data_sources.NAME.url", url)`. In a PostgreSQL
    /// database, the test gets a schema of its own unless the URL sets `postgres.schema`. A schema
    /// that was created for the test is dropped afterwards.
    ///
    /// # Panics
    /// Panics if `text` is not valid TOML.
    #[track_caller]
    pub fn config(mut self, text: &str) -> Self {
        self.document = Document::from_text("test configuration", text)
            .unwrap_or_else(|error| panic!("{error}"));
        self
    }

    /// Overrides a configuration key, for example
    /// `.set("listeners.on_order.redelivery.maximum_redeliveries", 2)`. Overrides take precedence
    /// over [`TestApp::config`], regardless of call order.
    pub fn set(mut self, key: &str, value: impl Into<ConfigValue>) -> Self {
        self.overrides.push((key.to_owned(), value.into()));
        self
    }

    /// Makes the test broker follow the rules of the named broker, regardless of the configuration.
    ///
    /// `name` is `kafka`, `nats`, `rabbitmq`, `postgres`, `activemq` or `corriere`. By default, the
    /// URL of each connection factory decides which rules apply, and a `tcp:` URL means ActiveMQ.
    ///
    /// The rules are the provider's capabilities, its limits for names, and its default limit for a
    /// message's size. In a `#[corriere::test(faults)]`, a commit can also fail between its sends
    /// and its acknowledgements, unless the provider commits atomically. No server is started or
    /// contacted.
    ///
    /// # Panics
    /// Panics if the name is unknown, or if the provider's Cargo feature is not enabled.
    #[track_caller]
    pub fn provider(mut self, name: &str) -> Self {
        match Production::named(name) {
            Ok(production) => self.production = production,
            Err(error) => panic!("{error}"),
        }
        self
    }

    /// Turns off one kind of fault in a `#[corriere::test(faults)]`, for a service that accepts its
    /// consequences.
    ///
    /// | Name | Fault |
    /// | --- | --- |
    /// | `disconnect` | The connection to the broker or the database is lost |
    /// | `crash` | The process ends, and starts again with an empty memory |
    /// | `retry` | An attempt fails, so later messages may overtake the failed message. This includes messages that the test sends after `idle` |
    /// | `repeat` | The answer to a [`call`](RunningTestApp::call) is lost, and the caller repeats the call |
    /// | `error` | An [`outside_call`] is refused |
    /// | `timeout` | An [`outside_call`] times out, before or after its effect |
    ///
    /// Some other faults also make a `call` run again: crashes, and any fault that strikes after
    /// one of the call's steps, such as a send, has taken effect. Turning off `repeat` turns off
    /// these faults for the `call` too.
    ///
    /// # Panics
    /// Panics if the name is unknown.
    #[track_caller]
    pub fn without_fault(self, name: &str) -> Self {
        let Some(kind) = FaultKind::named(name) else {
            panic!(
                "unknown fault `{name}`; expected one of `{}`",
                FaultKind::ALL.map(FaultKind::name).join("`, `")
            );
        };
        self.run.exclude(kind);
        self
    }

    /// Adds listeners that are started with the test application.
    pub fn listeners(mut self, listeners: impl IntoIterator<Item = ListenerDef>) -> Self {
        self.listeners.extend(listeners.into_iter().flatten());
        self
    }

    /// Registers a bean under its type name, like [`ApplicationBuilder::bean`].
    ///
    /// The same instance is reused after a simulated crash. In contrast, beans that are declared in
    /// the configuration are recreated.
    ///
    /// The bean replaces every `[beans.NAME]` table that has the same type or name. The
    /// constructors of the replaced beans are not called.
    pub fn bean<T: Send + Sync + 'static>(mut self, value: T) -> Self {
        let bean = Bean::new(value);
        self.customizers.push(Box::new(move |builder| {
            harness::share_bean(builder, None, bean.clone())
        }));
        self
    }

    /// Like [`TestApp::bean`], but with an explicit name. Replaces only the configured bean with
    /// that name.
    pub fn named_bean<T: Send + Sync + 'static>(mut self, name: &str, value: T) -> Self {
        let name = name.to_owned();
        let bean = Bean::new(value);
        self.customizers.push(Box::new(move |builder| {
            harness::share_bean(builder, Some(&name), bean.clone())
        }));
        self
    }

    /// Customizes the application builder, for example to add middleware or an error handler. The
    /// function is called again after each simulated crash or restart.
    pub fn customize(
        mut self,
        customize: impl Fn(ApplicationBuilder) -> ApplicationBuilder + Send + Sync + 'static,
    ) -> Self {
        self.customizers.push(Box::new(customize));
        self
    }

    /// Connects the application to the test broker over TCP, as it would connect to a server.
    ///
    /// The connection uses the OpenWire protocol on a free port of 127.0.0.1. By default, the
    /// application connects in process, as with a `vm://` URL. The manual clock and the injected
    /// faults work in both cases.
    ///
    /// This method needs the feature `activemq`.
    #[cfg(feature = "openwire")]
    pub fn over_tcp(mut self) -> Self {
        self.transport = Transport::Tcp;
        self
    }

    /// Starts the application.
    ///
    /// # Panics
    /// Panics if startup fails.
    pub async fn start(mut self) -> RunningTestApp {
        // Each query of the document parses it again, and a test with `faults` pays for that in
        // every run.
        let sources = self.document.key_in_each("data_sources", "url");
        let sets_source = self
            .overrides
            .iter()
            .any(|(key, _)| key.starts_with("data_sources"));
        let configured_queues = if sources.is_empty() {
            None
        } else {
            default_queues(&self.document)
        };
        if self.run.is_recording && self.shares_database(&sources) {
            self.run.on_shared_database();
        }

        // The configured databases must be replaced. Otherwise the outbox relay would publish a
        // real database's rows to the test broker, and then delete them.
        let databases = use_temporary_databases(&mut self.document, sources);
        for (key, value) in self.overrides {
            self.document.set(key, value);
        }

        let default_queues =
            configured_queues.or_else(|| sets_source.then(|| default_queues(&self.document))?);
        if !matches!(self.production, Production::Configured) {
            replace_unresolved_urls(&mut self.document);
        }
        if self.run.is_recording {
            reconnect_at_once(&mut self.document);
        }

        #[cfg(feature = "sql")]
        let schemas = if sets_source {
            corriere_sql::harness::TestSchema::create_for(&mut self.document).await
        } else {
            Ok(Vec::new())
        };

        let Self {
            document,
            customizers,
            listeners,
            transport,
            production,
            run,
            ..
        } = self;
        let setup = Setup {
            document,
            customizers,
            listeners,
            transport,
            production,
            default_queues,
            run,
            databases: databases.map_or_default(OnceLock::from),
            #[cfg(feature = "sql")]
            _schemas: schemas.unwrap_or_else(|error| panic!("{error}")),
            clock: Clock::manual(START_TIME),
        };

        RunningTestApp::new(Arc::new(setup).start(SimFileSystem::new(), "").await)
    }

    /// Returns whether the application's queues, if they are in PostgreSQL, share a database with
    /// its data source. Always returns `false` if there are several data `sources`.
    fn shares_database(&self, sources: &[String]) -> bool {
        match (sources.len(), &self.production) {
            (0, _) | (1, Production::Named(_)) => true,
            (1, _) => {
                let mut urls = self.document.text_in_each("data_sources", "url");
                urls.extend(self.document.text_in_each("connection_factories", "url"));
                urls.windows(2)
                    .all(|pair| database_address(&pair[0].1) == database_address(&pair[1].1))
            }
            _ => false,
        }
    }
}

/// Returns `url` without its scheme, login and options.
fn database_address(url: &str) -> &str {
    let url = url.split_once('?').map_or(url, |(address, _)| address);
    let url = url.split_once("://").map_or(url, |(_, address)| address);
    corriere_core::user_info::split_user_info(url, &[]).1
}

#[cfg(not(feature = "sql"))]
fn default_queues(_: &Document) -> Option<corriere_core::ConnectionFactory> {
    None
}

/// Lets a test that names its provider use a configuration whose URLs come from the environment.
fn replace_unresolved_urls(document: &mut Document) {
    for (key, url) in document.text_in_each("connection_factories", "url") {
        if url.contains("${") {
            document.set(key, "vm://unresolved");
        }
    }
}

/// Shortens the recovery interval, so that the listeners that share a lost connection reconnect at
/// once.
fn reconnect_at_once(document: &mut Document) {
    let mut keys = document.key_in_each("listener_containers", "recovery_interval");
    keys.push("listener_containers.default.recovery_interval".to_owned());
    for key in keys {
        document.set(key, "1ms");
    }
}

/// Points each data source's URL in `keys` at a new SQLite file. Returns the directory of the
/// files, if there are any.
fn use_temporary_databases(document: &mut Document, keys: Vec<String>) -> Option<TempDir> {
    if keys.is_empty() {
        return None;
    }
    let directory = database_directory();
    for (index, key) in keys.into_iter().enumerate() {
        document.set(
            key,
            format!(
                "sqlite:{}",
                directory.path().join(format!("{index}.db")).display()
            ),
        );
    }
    Some(directory)
}

fn database_directory() -> TempDir {
    TempDir::with_prefix("corriere-test-")
        .unwrap_or_else(|error| panic!("cannot create a directory for the test databases: {error}"))
}

/// Runs a `#[corriere::test]` function on its own runtime.
#[doc(hidden)]
#[track_caller]
pub fn run_test<F, T>(test: F) -> T::Output
where
    F: FnOnce(TestApp) -> T,
    T: Future,
{
    init_logging();
    let runtime = new_runtime();
    let run = TestRun::plain();

    let output = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(test(TestApp::for_run(Arc::clone(&run))))
    }));
    // Do not wait for stuck blocking handlers, even if the test failed.
    runtime.shutdown_background();

    let notes = report::notes(&run.record());
    match output {
        Ok(output) => {
            // Rust's test harness shows this output if the test has returned an error.
            if !notes.is_empty() {
                eprintln!("{}", notes.trim_start());
            }
            output
        }
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            match text.or_else(|| panic.downcast_ref::<&str>().copied()) {
                Some(text) if !notes.is_empty() => panic!("{text}{notes}"),
                _ => resume_unwind(panic),
            }
        }
    }
}

fn new_runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.unwrap_or_else(|error| panic!("cannot start the test runtime: {error}"))
}

/// Sends logs to the test output if `RUST_LOG` is set.
fn init_logging() {
    if std::env::var_os("RUST_LOG").is_some() {
        let subscriber = tracing_subscriber::fmt()
            .with_test_writer()
            .with_max_level(LevelFilter::TRACE);
        harness::install_logging(subscriber.finish().with(log_filter()));
    }
}
