//! The operations on the SQL features that the test kit needs beyond the public API.

use std::error::Error as StdError;
use std::path::PathBuf;

use corriere_config::Document;
use corriere_config::internal::DocumentInternals;
use corriere_container::application::{Application, ApplicationBuilder};
use corriere_container::harness;
use corriere_container::internal::BeansInternals;
use corriere_container::listener::{Invocation, ListenerDef};
use corriere_core::{ConnectionFactory, ConnectionId};
use corriere_database::internal::DialectInternals;
use corriere_database::{DEFAULT_SCHEMA, DataSource, Dialect, SqlError};
use sha2::{Digest, Sha256};
use sqlx::{Connection, Executor};

use super::defaults::{
    SAGA_DATABASE_KEY, needs_saga_database, only_postgres_source, saga_database_url,
};
use super::schema::{is_in_url, with_options};
use crate::housekeeper::Housekeeper;
use crate::inbox::{UnitOfWork, transaction_arguments};
use crate::outbox::Outbox;
use crate::saga::{SagaStore, assume_caught_up, forget_instance};

/// A PostgreSQL schema that belongs to one test. Dropping the value drops the schema, and blocks
/// until it is gone.
#[derive(Debug)]
pub struct TestSchema {
    source: DataSource,
    name: String,
}

impl TestSchema {
    /// Creates the test's own schemas for each PostgreSQL data source of `document`.
    ///
    /// Each data source gets one new schema for the application's tables, and another for
    /// Corriere's tables. No schemas are created for a data source whose URL sets
    /// `postgres.schema`. A `search_path` in the URL is kept.
    ///
    /// # Errors
    /// Fails if a database is unreachable, or its user may not create a schema.
    pub async fn create_for(document: &mut Document) -> Result<Vec<Self>, SqlError> {
        let mut schemas = Vec::new();
        for (key, url) in document.text_in_each("data_sources", "url") {
            let Ok(source) = DataSource::of_application(&url) else {
                continue;
            };
            if source.dialect() != Dialect::Postgres {
                continue;
            }
            if is_in_url(&url) {
                let own = source.namespace().schema().unwrap_or(DEFAULT_SCHEMA);
                document.set(
                    key,
                    with_options(&url, &format!("options[corriere_test.schema]={own}")),
                );
                continue;
            }

            let digest = Sha256::digest(ConnectionId::unique().as_str());
            let name = format!("corriere_test_{}", hex::encode(&digest[..8]));
            run(
                &source,
                &format!("CREATE SCHEMA {name}; CREATE SCHEMA {name}_queues"),
            )
            .await?;
            schemas.push(Self {
                source: source.clone(),
                name: name.clone(),
            });

            let configured = document.text_in_each("data_sources", "schema");
            let configured = configured
                .iter()
                .find(|(path, _)| path.strip_suffix("schema") == key.strip_suffix("url"));
            install_send(
                &url,
                configured.map_or(DEFAULT_SCHEMA, |(_, schema)| schema),
            )
            .await?;

            let mut options = format!(
                "postgres.schema={name}_queues&application_name={name}&options[corriere_test.schema]={name}_queues"
            );
            if !url.contains("search_path") {
                // Extensions are usually installed in `public`.
                options.push_str(&format!(
                    "&options[search_path]={name},{name}_queues,public"
                ));
            }
            document.set(key, with_options(&url, &options));
        }

        Ok(schemas)
    }

    fn remove(&self) -> Result<(), Box<dyn StdError + Send + Sync>> {
        let name = &self.name;
        // The test's connections may still have open transactions.
        let drop = format!(
            "SET lock_timeout = '10s'; \
             SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = '{name}'; \
             DROP SCHEMA {name}, {name}_queues CASCADE"
        );

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        // Try twice, because the first attempt can deadlock with a task of the test that has
        // reconnected.
        if runtime.block_on(run(&self.source, &drop)).is_err() {
            runtime.block_on(run(&self.source, &drop))?;
        }
        Ok(())
    }
}

impl Drop for TestSchema {
    fn drop(&mut self) {
        // Use a separate thread with its own runtime. The test's runtime is about to end, and Tokio
        // does not allow `block_on` inside a runtime.
        if let Ok(Err(error)) = std::thread::scope(|scope| scope.spawn(|| self.remove()).join()) {
            tracing::warn!(schema = self.name, %error, "cannot drop the test's schema");
        }
    }
}

/// Makes sure that the application's triggers find the function `send` in `schema`. That function
/// passes a test's messages on to the test's own schema. Queues that exist are left alone, because
/// a running service may use them.
async fn install_send(url: &str, schema: &str) -> Result<(), SqlError> {
    let source =
        DataSource::of_application(&with_options(url, &format!("postgres.schema={schema}")))?;
    let mut connection = source.connect().await?;
    let select =
        sqlx::query("SELECT 1 FROM pg_views WHERE schemaname = $1 AND viewname = 'messages'")
            .bind(schema);
    let is_installed = select
        .fetch_optional(&mut connection)
        .await
        .map_err(source.error("query"))?
        .is_some();

    if !is_installed {
        #[cfg(feature = "postgres")]
        corriere_postgres::SCHEMA
            .migrate_on(&mut connection, &source)
            .await?;
    }

    _ = connection.close().await;
    Ok(())
}

async fn run(source: &DataSource, statements: &str) -> Result<(), SqlError> {
    let mut connection = source.connect().await?;
    let result = connection.execute(Dialect::Postgres.sql(statements)).await;
    _ = connection.close().await;
    result
        .map(drop)
        .map_err(source.error("manage the test's schema in"))
}

/// If the application has sagas but no data source, puts their database into the directory that
/// `directory` returns.
pub fn place_saga_database(
    builder: ApplicationBuilder,
    directory: impl FnOnce() -> PathBuf,
) -> ApplicationBuilder {
    if !needs_saga_database(&harness::listeners(&builder), harness::document(&builder)) {
        return builder;
    }
    builder.set(SAGA_DATABASE_KEY, saga_database_url(&directory()))
}

/// Lets the sagas fire their due timeouts immediately.
///
/// The caller must make sure that the listeners are idle. Without this call, the application would
/// wait for a while before it concludes that they are idle.
pub fn assume_sagas_caught_up(application: &Application) {
    for store in application.beans().all::<SagaStore>() {
        assume_caught_up(&store, &application.listener_registry());
    }
}

/// Fires a batch of due schedules, ends fan-outs and prunes. Returns whether more may be due.
pub async fn keep_house(application: &Application) -> bool {
    let mut has_worked = false;
    for housekeeper in Vec::from_iter(application.beans().all::<Housekeeper>()) {
        has_worked |= housekeeper.work().await.is_none();
    }
    has_worked
}

/// Makes the templates of `factory` write their transactional sends to the tables of `application`,
/// instead of the tables of another test.
pub fn adopt_factory(application: &Application, factory: &ConnectionFactory) {
    for outbox in application.beans().all::<Outbox>() {
        outbox.route().test_factory.get_or_init(|| factory.clone());
    }
}

/// Returns a factory for the queues that an application with this configuration would keep in its
/// PostgreSQL database.
#[must_use]
pub fn default_queues(document: &Document) -> Option<ConnectionFactory> {
    if !document.contains(&["data_sources"])
        || document.contains(&["connection_factories"])
        || document.contains(&["broker"])
    {
        return None;
    }
    let (configuration, _) = document.read_partial(&[]);
    ConnectionFactory::from_url(&only_postgres_source(&configuration)?.url.value.0).ok()
}

/// Ends the leases of a crashed application, because the restarted application would otherwise have
/// to wait in real time until they expire. The relay finishes its batch first, and the pools stay
/// open.
///
/// # Errors
/// Fails if the database is unavailable.
pub async fn release_leases(outbox: &Outbox) -> sqlx::Result<()> {
    outbox.stop_relay().await;
    outbox.database().end_all_leases().await
}

/// Makes the pools of a crashed application connect again, because the test may still use them. The
/// pools' sockets were closed together with the application's runtime.
pub fn replace_connections(outbox: &Outbox) {
    outbox
        .database()
        .failover()
        .replace_connections(std::time::Instant::now());
}

/// Returns whether the listener has an `Inbox` argument or belongs to a saga.
#[must_use]
pub fn begins_transaction(listener: &ListenerDef) -> bool {
    transaction_arguments(listener).next().is_some()
}

/// Returns whether the container will commit a database transaction for this call.
pub fn has_transaction(invocation: &mut Invocation) -> bool {
    UnitOfWork::of(invocation).is_some_and(|work| work.has_transaction())
}

/// Prevents a saga from storing the message if this call is postponed. The message stays with the
/// broker instead, as it would if the saga's database were unreachable.
pub fn leave_to_broker(invocation: &mut Invocation) {
    forget_instance(invocation);
}
