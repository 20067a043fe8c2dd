//! What the test kit may do to an application beyond the public API.

use std::path::PathBuf;

use corriere_core::Destination;
use tracing::Subscriber;

use crate::application::{ApplicationBuilder, SAGA_DATABASE_KEY, saga_database_url};
pub use crate::application::{Harness, TEST_SCHEME};
use crate::beans::Bean;
use crate::listener_container::ListenerContainer;
use crate::observability::logging;

/// Registers a bean that outlives the application. Without a `name`, it is named after its type.
pub fn share_bean<T: Send + Sync + 'static>(
    builder: ApplicationBuilder,
    name: Option<&str>,
    bean: Bean<T>,
) -> ApplicationBuilder {
    match name {
        Some(name) => builder.named_shared_bean(name, bean),
        None => builder.shared_bean(bean),
    }
}

/// If the application has sagas but no data source, puts their database into the directory that `directory` returns.
pub fn place_saga_database(
    builder: ApplicationBuilder,
    directory: impl FnOnce() -> PathBuf,
) -> ApplicationBuilder {
    if !builder.needs_saga_database() {
        return builder;
    }
    builder.set(SAGA_DATABASE_KEY, saga_database_url(&directory()))
}

/// Installs the global subscriber unless there is one, and warns if `RUST_LOG` is invalid.
pub fn install_logging(subscriber: impl Subscriber + Send + Sync) {
    logging::install(subscriber);
}

/// Simulates a crash: aborts the handlers without releasing their messages. The returned future completes the cleanup.
pub fn kill(container: &ListenerContainer) -> impl Future<Output = ()> + use<> {
    container.kill()
}

/// Returns whether the container is running and no middleware has paused it.
#[must_use]
pub fn is_receiving(container: &ListenerContainer) -> bool {
    container.is_receiving()
}

/// Returns the destination of each request that a running handler is waiting for, at most one for each handler.
#[must_use]
pub fn awaited_requests(container: &ListenerContainer) -> Vec<Destination> {
    container.awaited_requests()
}

/// Claims the due occurrences of a job. Returns whether one must still wait, or `None` if the listener is no job.
pub async fn claim_due_occurrences(container: &ListenerContainer) -> Option<bool> {
    Some(container.settings().job.as_ref()?.tick().await.is_none())
}

/// Lets the sagas fire their due timeouts at once. The listeners must be idle, which the application would conclude only
/// after waiting.
#[cfg(feature = "sql")]
pub fn assume_sagas_caught_up(application: &crate::application::Application) {
    let registry = application.listener_registry();
    for container in registry.all() {
        if container.is_receiving() {
            container.catch_up().reach(corriere_core::Timestamp(u64::MAX));
        } else {
            container.catch_up().fall_behind(container.settings().clock.steady());
        }
    }
    let stores: Vec<_> = application.beans().all().collect();
    crate::application::update_ready_sagas(&stores, &registry);
}
