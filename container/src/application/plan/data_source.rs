//! Defines the bean for a `[data_sources.NAME]` table, which provides connection pools, an outbox and the store of
//! its sagas.

use corriere_core::ConnectionFactory;
use corriere_sql::saga::SagaStore;
use corriere_sql::sqlx::pool::PoolOptions;
use corriere_sql::sqlx::{self, Any, Database, Executor};
use corriere_sql::{DataSource, Dialect, Outbox, OutboxOptions, SqlError};

use super::PlanInputs;
use crate::beans::{Bean, BeanBuildError, BeanConstructor, BeanInstance, BeanRequest, CloseKind};
use crate::config::DataSourceConfig;

/// An `sqlx::Pool` type that a data source bean can be injected as.
struct PoolType {
    request: BeanRequest,
    add_to: fn(BeanInstance, &DataSource, &DataSourceConfig) -> Result<BeanInstance, SqlError>,
}

impl PoolType {
    fn of<DB: Database>() -> Self
    where
        for<'c> &'c mut DB::Connection: Executor<'c>,
    {
        Self {
            request: BeanRequest::of::<sqlx::Pool<DB>>(),
            add_to: |bean, source, table| {
                let options = PoolOptions::<DB>::new().max_connections(table.max_connections);
                Ok(bean.and(Bean::new(source.pool(options.acquire_timeout(table.acquire_timeout))?)))
            },
        }
    }

    /// Returns the `sqlx::Any` pool type, plus the pool type specific to `dialect` if that dialect's Cargo
    /// feature is enabled. Providing both is cheap, because an unused pool opens no connections.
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
        types.into_iter().filter(|(of, _)| *of == dialect).map(|(_, pool)| pool).collect()
    }
}

/// Returns every type that a data source can be injected as. A misconfigured data source is assumed to
/// provide all of these types, so that the beans that depend on it do not cause further errors.
pub(super) fn possible_types() -> Vec<BeanRequest> {
    let pools = [Dialect::Postgres, Dialect::MySql, Dialect::Sqlite].into_iter().flat_map(PoolType::all);
    pools
        .map(|pool| pool.request)
        .chain([BeanRequest::of::<Outbox>(), BeanRequest::of::<SagaStore>()])
        .collect()
}

/// Returns the names of the sagas that select the data source `name`, or none in particular.
fn sagas_in(name: &str, inputs: &PlanInputs<'_>) -> Vec<&'static str> {
    let mut sagas = Vec::new();
    for listener in inputs.listeners {
        if let (Some(saga), Some(step)) = (listener.saga, listener.inbox_arguments().next())
            && step.bean.is_none_or(|selected| selected == name)
            && !sagas.contains(&saga)
        {
            sagas.push(saga);
        }
    }
    sagas
}

/// Validates the database URL. Returns the types that the bean can be injected as, and the bean's
/// constructor.
pub(super) fn define(
    name: &str,
    table: &DataSourceConfig,
    factory: ConnectionFactory,
    inputs: &PlanInputs<'_>,
) -> Result<(Vec<BeanRequest>, BeanConstructor), BeanBuildError> {
    let build_error = |error: SqlError| BeanBuildError::Constructor(error.into());
    let source = DataSource::from_url(&table.url.value.0).map_err(build_error)?;
    let pools = PoolType::all(source.dialect());
    let mut types: Vec<_> =
        pools.iter().map(|pool| pool.request).chain([BeanRequest::of::<Outbox>()]).collect();
    let (sagas, clock) = (sagas_in(name, inputs), inputs.clock.clone());
    if !sagas.is_empty() {
        types.push(BeanRequest::of::<SagaStore>());
    }
    let options = OutboxOptions {
        poll_interval: table.outbox_poll_interval,
        lease: table.outbox_lease,
        inbox_retention: table.inbox_retention,
    };
    let table = table.clone();
    let build = async move {
        let outbox = Outbox::start(source.clone(), factory, options.clone(), clock.clone())
            .await
            .map_err(build_error)?;
        let outbox = Bean::new(outbox);
        let bean = BeanInstance::new(outbox.clone());
        let mut bean = pools
            .iter()
            .try_fold(bean, |bean, pool| (pool.add_to)(bean, &source, &table))
            .map_err(build_error)?;
        let mut store = None;
        if !sagas.is_empty()
            && let Some(pool) = bean.cloned::<sqlx::AnyPool>()
        {
            let started =
                SagaStore::start(source, pool, outbox.clone().into_arc(), options, clock, &sagas).await;
            bean = bean.and(store.insert(Bean::new(started.map_err(build_error)?)).clone());
        }
        Ok(bean.closed_by(Bean::new((outbox, store)), CloseKind::Async, |running| {
            Box::pin(async move {
                let (outbox, store) = &*running;
                if let Some(store) = store {
                    store.stop();
                }
                outbox.stop().await;
                Ok(())
            })
        }))
    };
    Ok((types, Box::new(|_| Box::pin(build))))
}
