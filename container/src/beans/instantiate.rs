//! Creates an application's beans in dependency order.

use std::sync::Arc;
use std::time::Duration;

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::panic::{catch_panic, catch_panic_sync};
use futures_core::future::BoxFuture;

use super::{
    ArgumentBeans, BeanBuildError, BeanConstructor, BeanInstance, BeanName, Beans, Wiring,
};
use crate::config::{ConfigError, ConfigErrors, Location};

pub(crate) struct BeanDefinition {
    pub(crate) name: BeanName,
    pub(crate) location: Location,
    pub(crate) source: Source,
}

pub(crate) enum Source {
    /// A bean that has already been constructed.
    Instance(Arc<BeanInstance>),
    Constructor(BeanConstructor),
}

/// Calls the bean constructors sequentially, in dependency order.
///
/// If a constructor fails, the dependents of that bean are skipped. The other constructors still
/// run, so that all failures are reported together. Before the error is returned, the beans that
/// were created are closed and dropped in reverse order. `close_timeout` limits the time spent
/// closing them.
///
/// If the future is cancelled, the beans are dropped without being closed.
pub(crate) async fn instantiate(
    definitions: Vec<BeanDefinition>,
    wiring: &Wiring,
    close_timeout: Duration,
) -> Result<Beans, ConfigError> {
    let mut problems = ConfigErrors::default();
    let mut definitions: Vec<_> = definitions.into_iter().map(Some).collect();
    // Store registry indices rather than handles, so that the registry controls the drop order.
    let mut positions: Vec<Option<usize>> = vec![None; definitions.len()];
    let mut beans = Beans::new();

    for index in &wiring.order {
        let Some(BeanDefinition {
            name,
            location,
            source,
        }) = definitions.get_mut(*index).and_then(Option::take)
        else {
            continue;
        };

        let dependency_indices = wiring
            .dependencies
            .get(*index)
            .map_or(&[][..], Vec::as_slice);
        let dependencies: Option<Vec<_>> = dependency_indices
            .iter()
            .map(|dependencies| beans.at((*positions.get(*dependencies)?)?))
            .collect();
        let Some(dependencies) = dependencies else {
            continue;
        };

        let bean = match source {
            Source::Instance(bean) => Ok(bean),
            Source::Constructor(constructor) => {
                construct(constructor, ArgumentBeans::new(dependencies))
                    .await
                    .map(Arc::new)
            }
        };
        match bean {
            Ok(bean) => {
                if let Some(position) = positions.get_mut(*index) {
                    *position = Some(beans.push(name, bean));
                }
            }
            Err(source) => problems.push(ConfigError::bean(location, source.into())),
        }
    }

    match problems.into_result(()) {
        Ok(()) => Ok(beans),
        Err(error) => {
            beans.close(close_timeout).await;
            Err(error)
        }
    }
}

async fn construct(
    constructor: BeanConstructor,
    dependencies: ArgumentBeans,
) -> Result<BeanInstance, BeanBuildError> {
    type ConstructorFuture = BoxFuture<'static, Result<BeanInstance, BeanBuildError>>;
    catch_panic::<ConstructorFuture>(|| constructor(dependencies))
        .await
        .unwrap_or_else(|panic| Err(BeanBuildError::Panic(panic)))
}

/// Calls `read`, which runs user code to parse a bean's configuration. Converts a panic into an
/// error.
pub(crate) fn prepare(
    read: impl FnOnce() -> Result<BeanConstructor, BeanBuildError>,
) -> Result<BeanConstructor, BeanBuildError> {
    catch_panic_sync(read).unwrap_or_else(|panic| Err(BeanBuildError::Panic(panic)))
}

#[cfg(test)]
mod tests;
