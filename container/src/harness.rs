//! The functions through which the test kit controls an application beyond the public API.

use corriere_core::{Destination, Timestamp};
use tracing::Subscriber;

use crate::application::ApplicationBuilder;
pub use crate::application::{Harness, StandIn, TEST_SCHEME};
use crate::beans::Bean;
use crate::config::Document;
use crate::internal::ListenerContainerInternals;
use crate::listener::{Invocation, ListenerDef};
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

/// Returns the configuration that `builder` has so far.
#[must_use]
pub fn document(builder: &ApplicationBuilder) -> &Document {
    builder.document()
}

/// Returns the listeners that `builder` would start.
#[must_use]
pub fn listeners(builder: &ApplicationBuilder) -> Vec<ListenerDef> {
    builder.selected_listeners()
}

/// Installs the global `tracing` subscriber unless one is already installed, and warns if
/// `RUST_LOG` is invalid.
pub fn install_logging(subscriber: impl Subscriber + Send + Sync) {
    logging::install(subscriber);
}

/// Simulates a crash: aborts the handlers without releasing their messages. The returned future
/// completes the cleanup.
pub fn kill(container: &ListenerContainer) -> impl Future<Output = ()> + use<> {
    container.kill()
}

/// Returns the destinations of the requests for which running handlers await a reply. The list has
/// at most one destination for each handler.
#[must_use]
pub fn awaited_requests(container: &ListenerContainer) -> Vec<Destination> {
    container.awaited_requests()
}

/// Claims the occurrences of a job that are due. Returns whether an occurrence must still wait, or
/// `None` if the listener is not a job.
pub async fn claim_due_occurrences(container: &ListenerContainer) -> Option<bool> {
    Some(container.settings().job.as_ref()?.tick().await.is_none())
}

/// Returns the end of the pause that middleware, such as a rate limit, has imposed on the listener.
/// The value is in steady (monotonic) time.
#[must_use]
pub fn paused_until(container: &ListenerContainer) -> Option<Timestamp> {
    container.paused_until()
}

/// Returns whether the handler was skipped, because its message had already been processed.
#[must_use]
pub fn was_duplicate(invocation: &Invocation) -> bool {
    invocation.was_duplicate()
}
