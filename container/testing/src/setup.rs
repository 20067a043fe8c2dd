//! Startup code for test applications, used for both the first start and simulated restarts.

use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_host::config::EmbeddedBrokerConfig;
use corriere_broker_host::{broker_settings, journal_options};
use corriere_broker_journal::JournalStore;
use corriere_broker_simulation::SimFileSystem;
use corriere_core::{Clock, ConnectionFactory};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::faults::FaultProvider;
use super::observer::OutcomeRecorder;
use super::probe::CallProbe;
use super::run::TestRun;
use super::stand_in::{Production, StandIns};
use super::supervisor::Supervised;
use super::transport::Transport;
use corriere_broker::internal::BrokerInternals;
use corriere_config::internal::DocumentInternals;
use corriere_container::application::{Application, ApplicationBuilder};
use corriere_container::config::Document;
use corriere_container::extension::vm_name;
use corriere_container::harness::Harness;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener::ListenerDef;
use corriere_container::listener_container::ListenerContainer;

/// The store directory in the simulated file system.
const DIRECTORY: &str = "/test";
/// Default journal segment size in bytes. Small, because most tests store little data.
const MAX_FILE_LENGTH: u64 = 1 << 20;
const DATABASE_HINT: &str = "\nnote: a test replaces each configured database with an empty SQLite database; \
    to use another one, call `.set(\"data_sources.NAME.url\", url)`";
const POLL_INTERVAL: Duration = Duration::from_millis(1);
pub(super) const STOPPED: &str = "the application is stopped; call `start` first";

/// A callback that customizes the application builder each time the test application starts.
pub(super) type Customizer = Box<dyn Fn(ApplicationBuilder) -> ApplicationBuilder + Send + Sync>;

/// The parts of a test application that are preserved across restarts.
pub(super) struct Setup {
    pub(super) document: Document,
    /// Functions that customize the application builder. They are applied in order on every start.
    pub(super) customizers: Vec<Customizer>,
    pub(super) listeners: Vec<ListenerDef>,
    pub(super) transport: Transport,
    pub(super) production: Production,
    /// The queues that the configuration would keep in PostgreSQL.
    pub(super) default_queues: Option<ConnectionFactory>,
    pub(super) run: Arc<TestRun>,
    /// The directory of the databases that replace the configured ones.
    pub(super) databases: OnceLock<TempDir>,
    #[cfg(feature = "sql")]
    pub(super) _schemas: Vec<corriere_sql::harness::TestSchema>,
    pub(super) clock: Clock,
}

/// The state of a test application during one run of its broker.
pub(super) struct TestInstance {
    pub(super) files: SimFileSystem,
    /// The application, or `None` while the test has stopped it.
    pub(super) application: Option<Supervised>,
    pub(super) broker: Broker,
    pub(super) config: BrokerConfig,
    pub(super) outcomes: Arc<OutcomeRecorder>,
    pub(super) faults: Arc<FaultProvider>,
    pub(super) stand_ins: Arc<StandIns>,
    /// The setup, which owns the databases. This field is last, so that the databases are dropped
    /// after the application.
    pub(super) setup: Arc<Setup>,
}

impl TestInstance {
    #[track_caller]
    pub(super) fn application(&self) -> &Application {
        self.application.as_ref().expect(STOPPED).get()
    }

    /// Starts the application on the running broker.
    pub(super) async fn start_application(&mut self, context: &str) {
        let setup = Arc::clone(&self.setup);
        let stand_ins = Arc::clone(&self.stand_ins);
        let outcomes = Arc::clone(&self.outcomes);
        let application = setup
            .start_application(&stand_ins, &outcomes, context)
            .await;
        let restart = async move {
            setup
                .start_application(&stand_ins, &outcomes, " after the crash")
                .await
        };
        self.application = Some(Supervised::new(
            application,
            &self.setup.run,
            &self.faults,
            &self.outcomes,
            restart,
        ));
    }

    /// Takes the application once it has recovered from any fault. Stopping it earlier would amount
    /// to a second fault.
    pub(super) async fn take_application(&mut self) -> Option<Application> {
        self.setup.run.prevent_crash();
        self.setup.run.recovered().await;
        self.application.take().map(Supervised::into_inner)
    }
}

impl Setup {
    /// Starts a broker on the simulated file system `files`, and then starts the application. If
    /// startup fails, the panic message includes `context`, such as " after the crash".
    pub(super) async fn start(
        self: Arc<Self>,
        files: SimFileSystem,
        context: &str,
    ) -> TestInstance {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);

        let ids: Vec<&str> = self.listeners.iter().map(|listener| listener.id).collect();
        let configuration = self
            .document
            .read(&ids)
            .unwrap_or_else(|error| panic!("{error}"));
        let table = EmbeddedBrokerConfig::of(&configuration).unwrap_or_default();
        let config = broker_settings(&table);

        let mut options = journal_options(&table, Path::new(DIRECTORY));
        if table.store.explicit.get("max_file_length").is_none() {
            options.max_file_length = MAX_FILE_LENGTH;
        }

        // Use a unique name, so that clients of an earlier instance cannot reach this broker.
        let name = format!("test-{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let store = JournalStore::open(Arc::new(files.clone()), options)
            .unwrap_or_else(|error| panic!("cannot open the test store{context}: {error}"));
        let broker = Broker::start(&name, config.clone(), Arc::new(store), self.clock.clone())
            .unwrap_or_else(|error| panic!("cannot start the test broker{context}: {error}"));

        let endpoint = self.transport.open(&broker).await;
        let faults = FaultProvider::new(
            broker.clone(),
            endpoint,
            self.clock.clone(),
            Arc::clone(&self.run),
        );
        let stand_ins = Arc::new(StandIns::new(
            broker.clone(),
            Arc::clone(&faults) as _,
            self.production.clone(),
            self.default_queues.clone(),
            Arc::clone(&self.run),
        ));

        let outcomes = OutcomeRecorder::new(&self.run);
        let mut instance = TestInstance {
            files,
            application: None,
            broker,
            config,
            outcomes,
            faults,
            stand_ins,
            setup: self,
        };
        Box::pin(instance.start_application(context)).await;
        instance
    }

    /// Starts the application on the running broker behind `stand_ins`.
    async fn start_application(
        &self,
        stand_ins: &Arc<StandIns>,
        outcomes: &Arc<OutcomeRecorder>,
        context: &str,
    ) -> Application {
        self.run.on_starting();

        let mut builder = Application::from_document(self.document.clone())
            .clock(self.clock.clone())
            .listeners(self.listeners.clone());
        if self.run.is_recording {
            builder = builder.middleware(CallProbe {
                run: Arc::clone(&self.run),
                listeners: self.listeners.clone(),
            });
        }
        for customize in &self.customizers {
            builder = customize(builder);
        }
        #[cfg(feature = "sql")]
        let builder = corriere_sql::harness::place_saga_database(builder, || {
            self.databases
                .get_or_init(super::database_directory)
                .path()
                .to_owned()
        });

        let hint = if self.databases.get().is_some() {
            DATABASE_HINT
        } else {
            ""
        };
        let harness = Harness {
            url: stand_ins.url().to_owned(),
            stand_in: Arc::clone(stand_ins) as _,
            observer: Arc::clone(outcomes) as _,
        };
        let start = harness.attach(builder).start();
        let started = if self.run.is_recording {
            self.run
                .process()
                .spawn(start)
                .await
                .unwrap_or_else(|error| resume_unwind(error.into_panic()))
        } else {
            start.await
        };
        let application = started.unwrap_or_else(|error| {
            panic!("the application did not start{context}: {error:?}{hint}")
        });

        #[cfg(feature = "sql")]
        corriere_sql::harness::adopt_factory(&application, stand_ins.factory_for_test());
        self.run
            .on_started(application.listener_registry(), self.clock.clone());

        for container in application.listener_registry().all() {
            if let Err(error) = wait_for_remote_listener(&container, self.run.wait_timeout).await {
                let listener = container.listener().id;
                panic!(
                    "the application did not start{context}: listener `{listener}` cannot receive: {error}"
                );
            }
        }

        application
    }
}

/// Waits until a listener has subscribed, if the test broker stands in for a remote broker.
///
/// The application's startup does not wait for such a listener, because a remote broker may be down
/// for a long time.
async fn wait_for_remote_listener(
    container: &ListenerContainer,
    wait_timeout: Duration,
) -> Result<(), String> {
    if vm_name(container.settings().factory.url()).is_some() {
        return Ok(());
    }

    let deadline = Instant::now() + wait_timeout;
    loop {
        let status = container.status();
        if let Some(error) = status.connection_error {
            return Err(error);
        }

        if !container.is_unpaused() || status.subscribed + status.busy >= status.workers.max(1) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("it has not subscribed within {wait_timeout:.0?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
