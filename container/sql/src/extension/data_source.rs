//! Defines the bean for a `[data_sources.NAME]` table, which provides connection pools, an outbox
//! and the store of its sagas.

use std::sync::Arc;
use std::time::Duration;

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, DataSourceConfig};
use corriere_container::beans::{
    Bean, BeanBuildError, BeanConstructor, BeanInstance, BeanRequest, CloseKind,
};
use corriere_container::controls::ServiceStore;
use corriere_container::extension::{DataSourceBean, DataSourcePlan};
use corriere_container::history::HistoryTable;
use corriere_container::internal::BeanInternals;
use corriere_container::job::JobStores;
use corriere_container::listener::ListenerDef;
use corriere_container::service::dead_letters::LetterTable;
use corriere_container::stored_retries::{RetryStore, needs_retry_store, stores_retries};
use corriere_core::ConnectionFactory;
use corriere_database::{DataSource, Dialect, SqlError};
use sqlx::pool::PoolOptions;
use sqlx::{Any, Executor};
use tokio_util::sync::DropGuard;

#[cfg(feature = "postgres")]
use super::own_pool::OwnPool;
use super::{job_features, schema, target};
use crate::database::Database;
use crate::dead_letters::DeadLetterTable;
use crate::history::SqlHistory;
use crate::housekeeper::Housekeeper;
use crate::inbox::transaction_arguments;
use crate::job_tables::JobTables;
use crate::jobs::Jobs;
use crate::outbox::{Outbox, OutboxOptions};
use crate::retries::Retries;
use crate::saga::SagaStore;

/// The default of `outbox_poll_interval` if sends do not pass through the relay.
const DIRECT_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The default of `outbox_poll_interval` for sagas, and for a relay that has had no work for a
/// while.
const RESTING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time for which an unused connection of the application's pools stays open.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// An `sqlx::Pool` type that a data source bean can be injected as.
struct PoolType {
    request: BeanRequest,
    add_to: AddPool,
}

type AddPool =
    fn(BeanInstance, &DataSource, &DataSourceConfig, &Database) -> Result<BeanInstance, SqlError>;

impl PoolType {
    fn of<DB: sqlx::Database>() -> Self
    where
        for<'c> &'c mut DB::Connection: Executor<'c>,
    {
        Self {
            request: BeanRequest::of::<sqlx::Pool<DB>>(),
            add_to: |bean, source, table, database| {
                let options = PoolOptions::<DB>::new()
                    .max_connections(table.max_connections)
                    .acquire_timeout(table.acquire_timeout)
                    .idle_timeout(POOL_IDLE_TIMEOUT);
                let pool = source.pool(database.failover().guard(source, options))?;
                database.watch_pool(&pool);
                Ok(bean.and(Bean::new(pool)))
            },
        }
    }

    /// Returns the `sqlx::Any` pool type, plus the pool type specific to `dialect` if that
    /// dialect's Cargo feature is enabled. Providing both is cheap, because an unused pool opens no
    /// connections.
    fn all(dialect: Dialect) -> Vec<Self> {
        let types = [
            (dialect, Self::of::<Any>()),
            #[cfg(feature = "postgres")]
            (Dialect::Postgres, Self::of::<sqlx::Postgres>()),
            #[cfg(feature = "mysql")]
            (Dialect::MySql, Self::of::<sqlx::MySql>()),
            #[cfg(feature = "sqlite")]
            (Dialect::Sqlite, Self::of::<sqlx::Sqlite>()),
        ];
        types
            .into_iter()
            .filter(|(of, _)| *of == dialect)
            .map(|(_, pool)| pool)
            .collect()
    }
}

/// Returns every type that a data source can be injected as. A misconfigured data source is assumed
/// to provide all of these types, so that the beans that depend on it do not cause further errors.
fn possible_types() -> Vec<BeanRequest> {
    let pools = [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite]
        .into_iter()
        .flat_map(PoolType::all);
    pools
        .map(|pool| pool.request)
        .chain([BeanRequest::of::<Outbox>(), BeanRequest::of::<SagaStore>()])
        .collect()
}

/// Returns the names of the sagas that either select the data source `name` or select no data
/// source.
fn sagas_in(name: &str, listeners: &[ListenerDef]) -> Vec<&'static str> {
    let mut sagas = Vec::new();
    for listener in listeners {
        if let (Some(saga), Some(step)) = (listener.saga, transaction_arguments(listener).next())
            && step.bean.is_none_or(|selected| selected == name)
            && !sagas.contains(&saga)
        {
            sagas.push(saga);
        }
    }
    sagas
}

pub(super) fn define(plan: &DataSourcePlan<'_>, problems: &mut ConfigErrors) -> DataSourceBean {
    match plan
        .factory
        .clone()
        .map(|factory| define_valid(plan, factory))
    {
        Some(Ok((types, constructor))) => {
            return DataSourceBean {
                types,
                constructor: Some(constructor),
            };
        }
        Some(Err(source)) => {
            problems.push(ConfigError::bean(
                plan.table.location.clone(),
                source.into(),
            ));
        }
        None => {}
    }

    DataSourceBean {
        types: possible_types(),
        constructor: None,
    }
}

/// Validates the database URL. Returns the types that the bean can be injected as, and the bean's
/// constructor.
fn define_valid(
    plan: &DataSourcePlan<'_>,
    factory: ConnectionFactory,
) -> Result<(Vec<BeanRequest>, BeanConstructor), BeanBuildError> {
    let table = plan.table;
    let build_error = |error: SqlError| BeanBuildError::Constructor(error.into());
    let source = DataSource::of_application(&schema::url_of(table)).map_err(build_error)?;
    schema::check(plan, &source, &factory)
        .map_err(|reason| BeanBuildError::Constructor(reason.into()))?;

    let pools = PoolType::all(source.dialect());
    let mut types: Vec<_> = pools
        .iter()
        .map(|pool| pool.request)
        .chain([BeanRequest::of::<Outbox>()])
        .collect();
    let sagas = sagas_in(plan.name, plan.listeners);
    let clock = plan.clock.clone();
    if !sagas.is_empty() {
        types.push(BeanRequest::of::<SagaStore>());
    }

    #[cfg(feature = "postgres")]
    let own_pool = OwnPool::of(plan);
    // In a test, the relay would publish the outbox rows of the pool's database to the test broker,
    // and then delete them.
    #[cfg(feature = "postgres")]
    if own_pool.is_some() && plan.is_test {
        let reason = "a test cannot use an existing pool; set the data source's `url`, and it gets a schema of its own";
        return Err(BeanBuildError::Constructor(reason.into()));
    }
    #[cfg(feature = "postgres")]
    let pools: Vec<_> = match own_pool {
        Some(_) => vec![PoolType::of::<Any>()],
        None => pools,
    };

    #[cfg(feature = "postgres")]
    let queue_factory = factory.clone();
    let has_retries = !plan.is_test && needs_retry_store(&factory);
    let table = table.clone();
    let target = target::describe(plan, source.clone(), factory);
    let is_test = plan.is_test;
    let is_send_only = plan.configuration.application.send_only;
    let is_worker = !is_send_only && !plan.listeners.is_empty();

    let build = async move {
        #[cfg(feature = "postgres")]
        let rotation = super::credentials::follow(&source, own_pool.as_ref(), &queue_factory)
            .await
            .map_err(BeanBuildError::Constructor)?;
        let target = target();
        let (database, tasks) = Database::new(source.clone(), table.lease, target.queues.is_some());
        #[cfg(feature = "postgres")]
        if let Some(rotation) = rotation {
            database.spawn(async { _ = rotation.await });
        }
        if !is_test {
            database.wait_until_available().await;
        }

        let options = outbox_options(&table, target.queues.is_some(), is_test);
        let outbox = Outbox::start(database.clone(), target, options.clone(), clock.clone()).await;
        let outbox = Bean::new(outbox.map_err(BeanBuildError::Constructor)?);
        if is_worker {
            database.pin_renewer();
        }

        let jobs = Bean::new(Jobs {
            database: database.clone(),
            route: Arc::clone(outbox.route()),
        });
        let mut bean = BeanInstance::new(outbox.clone())
            .and_interface::<_, dyn JobStores>(&jobs, Some(|it| it));
        // A test gets no shared store and no shared history. It runs only one instance, and its
        // listeners' limits and records must follow the test's manual clock.
        if !is_test {
            let history = Bean::new(SqlHistory::new(&source).map_err(build_error)?);
            bean = bean
                .and_interface::<_, dyn ServiceStore>(&Bean::new(database.clone()), Some(|it| it))
                .and_interface::<_, dyn HistoryTable>(&history, Some(|it| it));
        }

        let pool_source = if is_test {
            source.suspending()
        } else {
            source.clone()
        };
        for pool in &pools {
            bean = (pool.add_to)(bean, &pool_source, &table, &database).map_err(build_error)?;
        }
        #[cfg(feature = "postgres")]
        if let Some(pool) = own_pool {
            bean = pool.add_to(bean, &database).await.map_err(build_error)?;
        }

        if table.collect_dead_letters {
            let letters = DeadLetterTable::open(database.clone())
                .await
                .map_err(build_error)?;
            bean = bean.and_interface::<_, dyn LetterTable>(&Bean::new(letters), Some(|it| it));
        }
        if has_retries && (stores_retries(&table) || Retries::may_exist(&database).await) {
            let retries = Retries::open(database.clone()).await.map_err(build_error)?;
            bean = bean.and_interface::<_, dyn RetryStore>(&Bean::new(retries), Some(|it| it));
        }

        let mut housekeeper = None;
        let job_tables = JobTables::open(&database, &clock, table.tracked_retention).await;
        if let Some(tables) = job_tables.map_err(build_error)?
            && let Some(pool) = bean.cloned::<sqlx::AnyPool>()
        {
            let (extended, added) = job_features::add_to(bean, tables, outbox.route(), pool);
            bean = extended;
            housekeeper = Some(added);
        }

        let mut store = None;
        if !sagas.is_empty()
            && let Some(pool) = bean.cloned::<sqlx::AnyPool>()
        {
            let started =
                SagaStore::start(pool, outbox.clone().into_arc(), options, clock, &sagas).await;
            bean = bean.and(
                store
                    .insert(Bean::new(started.map_err(build_error)?))
                    .clone(),
            );
        }

        let running = Running {
            outbox,
            store,
            housekeeper,
            is_send_only,
            _tasks: tasks,
        };
        Ok(
            bean.closed_by(Bean::new(running), CloseKind::Async, |running| {
                Box::pin(async move {
                    running.stop().await;
                    Ok(())
                })
            }),
        )
    };

    Ok((types, Box::new(|_| Box::pin(build))))
}

/// The components that stop when a data source's bean is closed. Dropping the value ends the
/// database's background tasks at once.
struct Running {
    outbox: Bean<Outbox>,
    store: Option<Bean<SagaStore>>,
    housekeeper: Option<Bean<Housekeeper>>,
    is_send_only: bool,
    _tasks: DropGuard,
}

impl Running {
    async fn stop(&self) {
        if let Some(housekeeper) = &self.housekeeper {
            housekeeper.stop().await;
        }
        if let Some(store) = &self.store {
            store.stop();
        }
        if self.is_send_only {
            self.outbox.flush().await;
        }
        self.outbox.stop().await;
        self.outbox.database().close().await;
    }
}

fn outbox_options(table: &DataSourceConfig, is_direct: bool, is_test: bool) -> OutboxOptions {
    let is_default = table.explicit.get("outbox_poll_interval").is_none();
    let poll_interval = if is_direct && is_default {
        DIRECT_POLL_INTERVAL
    } else {
        table.outbox_poll_interval
    };
    // In a test, the relay never slows its polling, because advancing the test's clock can make a
    // row due at any moment.
    let may_rest = is_default && !is_test;

    OutboxOptions {
        poll_interval,
        resting_poll_interval: if may_rest {
            poll_interval.max(RESTING_POLL_INTERVAL)
        } else {
            poll_interval
        },
        inbox_retention: table.inbox_retention,
    }
}
